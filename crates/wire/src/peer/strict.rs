//! Messages for strict keys (`docs/strict-protocol.md`).

use gramme_object::{Ballot, Key, MessageObject, Rank};

use super::header::{ReplyHeader, RequestHeader};
use crate::message::messages;

messages! {
    /// A proposer's request that an owner promise a ballot, and either return or store a version of a strict key.
    pub struct StrictRequest {
        pub header: RequestHeader,
        pub key: Key,
        pub ballot: Ballot,
        /// The state to store, or `None` for a read.
        pub write: Option<MessageObject>,
    }

    /// The reply to [`StrictRequest`]. A successful reply is sent once the promise and the version are synced.
    pub struct StrictReply {
        pub header: ReplyHeader,
        /// The ballot of the request, or the higher promise because of which the owner rejected it.
        pub promise: Ballot,
        /// For a read, the rank of the owner's version and its state, if it has one.
        pub version: Option<(Rank, MessageObject)>,
    }
}

/// The ballots that a replica stores for the strict keys of a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionBallots {
    /// The ballot below which the replica rejects requests.
    pub promise: Ballot,
    /// The ballot below which the replica rejects versions of keys for which it has none.
    pub floor: Ballot,
}

gramme_base::structs! { PartitionBallots { promise: Ballot, floor: Ballot } }
