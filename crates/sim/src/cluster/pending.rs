//! What is under way: requests, listings, and a copied node.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_api::{ClientRequest, Scope};
use gramme_object::Key;
use gramme_step::ClientRequestId;
use gramme_wire::client::RangeQuery;

/// The recipient of an answer.
#[derive(Clone, Copy, Debug)]
pub(super) enum Requester {
    Client(usize),
    /// The simulator itself, which keeps the answer.
    Driver,
    /// Nobody: the request is a duplicate, or one of a crowd.
    None,
}

/// A request that a node has not answered yet.
#[derive(Clone, Debug)]
pub(super) struct PendingRequest {
    pub(super) requester: Requester,
    pub(super) node: usize,
    pub(super) at: u64,
    pub(super) request: ClientRequest,
}

/// A listing under way.
#[derive(Clone, Debug)]
pub(super) struct Listing {
    pub(super) node: usize,
    /// A bucket, or a whole type.
    pub(super) scope: Scope,
    pub(super) keys: BTreeSet<Key>,
    /// Whether it is a last listing, after everything was healed, and must be complete.
    pub(super) is_last: bool,
}

/// A copy that is running.
#[derive(Debug)]
pub(super) struct ClonedNode {
    pub(super) since: u64,
    /// The nodes that are connected to the copy instead of the original.
    pub(super) clone_peers: Vec<usize>,
}

/// The bucket of all sessions.
pub(super) const SESSIONS_BUCKET: &str = "sessions";

/// The people who log in and out (`sessions.rs`).
#[derive(Debug, Default)]
pub(super) struct Sessions {
    pub(super) count: u64,
    /// The session of somebody who logs in or out, with the request that is under way.
    pub(super) current: Option<(Key, ClientRequestId, bool)>,
    pub(super) logged_out: Vec<Key>,
}

/// The keys of one group (`groups.rs`). Each is put once, and perhaps deleted once.
#[derive(Debug, Default)]
pub(super) struct Group {
    /// How many there are to be.
    pub(super) size: u64,
    pub(super) keys: BTreeMap<Key, [WriteState; 2]>,
    /// Writes under way: the key, and 0 for its put or 1 for its delete.
    pub(super) writes: BTreeMap<ClientRequestId, (Key, usize)>,
    pub(super) reader: Option<Reader>,
}

/// The put or the delete of a key of the group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum WriteState {
    #[default]
    None,
    Maybe,
    /// It was acknowledged by this time, with this context.
    Done {
        at: u64,
        is_strict: bool,
        context: Bytes,
    },
}

/// Somebody who pages through the group.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) request_id: ClientRequestId,
    pub(super) sent: u64,
    pub(super) query: RangeQuery,
}
