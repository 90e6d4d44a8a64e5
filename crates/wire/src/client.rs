//! Messages between native clients and nodes.

use bytes::Bytes;
use gramme_index::{Query, Term};
use gramme_object::{Expiry, Key, MessageView, Rank, Replies, WriteOp};
use gramme_quorum::{GetError, GetOptions, PutError, PutOptions, Receipt};
use gramme_ring::{Layout, NodeId};

use crate::message::{message_enum, messages};
use crate::peer::{KeyRange, PendingRepair};

/// The purpose of an [`Erase`] request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErasureAction {
    /// Starts an erasure, which replaces a running one.
    Start,
    /// Only requests the state of the last erasure.
    Show,
}

/// The stage of a node's erasure of deleted values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErasureStage {
    Idle,
    CatchingUp,
    RewritingKeys,
    RewritingFiles,
    Done,
    Failed,
}

gramme_base::enums! {
    ErasureAction { Start = 0 => SECOND, Show = 1 => SECOND }
    ErasureStage {
        Idle = 0 => SECOND, CatchingUp = 1 => SECOND, RewritingKeys = 2 => SECOND, RewritingFiles = 3 => SECOND,
        Done = 4 => SECOND, Failed = 5 => SECOND,
    }
}

messages! {
    /// A request for the cluster's ring layout and node addresses.
    pub struct GetRing {
        /// The version of the client's current layout, or 0 if it has none.
        pub version: u64,
        ;
        /// Whether the client can read sites. Otherwise, the layout has each member's site as its zone.
        pub knows_sites: bool => SECOND,
    }

    /// A node's reply to a client's ring request, with the cluster layout, node addresses and hashing key
    /// needed to route requests.
    pub struct RingReply {
        pub cluster: String,
        /// The key for the keyed hash that maps keys to partitions.
        pub placement_key: [u8; 32],
        /// Each node's addresses.
        pub addresses: Vec<(NodeId, Vec<String>)>,
        pub layout: Layout,
    }

    /// A client's request to read a key.
    pub struct Get {
        pub key: Key,
        pub options: GetOptions,
    }

    /// The result of a successful read: the key's versions and causal context.
    pub struct GetResult {
        /// The opaque causal context to pass to a later put of this key.
        pub context: Bytes,
        /// The key's versions, encoded as a stored object.
        pub object: MessageView,
    }

    /// The reply to [`Get`].
    pub struct GetReply {
        /// The version of the replying node's cluster layout.
        pub ring: u64,
        /// The result of the client's read: the key's versions and causal context, or an error. The object of
        /// a key that was never written has no versions.
        pub outcome: Result<GetResult, GetError>,
    }

    /// A request to read a range of keys and their values, in key order, from a key group.
    pub struct RangeQuery {
        /// The common prefix of the keys, which must include at least the key group's name and a `/`.
        pub prefix: Key,
        pub key_range: KeyRange,
        pub options: GetOptions,
    }

    /// One page of results of a range query.
    pub struct RangeResult {
        /// The keys that have a value, each with its versions and context.
        pub items: Vec<(Key, GetResult)>,
        /// The key after which the next page starts, or `None` if this is the last page.
        pub next: Option<Key>,
    }

    /// The reply to [`RangeQuery`].
    pub struct RangeQueryReply {
        /// The version of the replying node's cluster layout.
        pub ring: u64,
        pub outcome: Result<RangeResult, GetError>,
    }

    /// A request for one page of the items of a secondary index.
    pub struct IndexQuery {
        pub query: Query,
    }

    /// A key whose value has a term that an index query has asked for.
    pub struct IndexItem {
        pub key: Key,
        pub term: Term,
        /// The read that confirmed the term, if the query has asked for values.
        pub value: Option<GetResult>,
    }

    /// One page of results of an index query.
    pub struct IndexResult {
        pub items: Vec<IndexItem>,
        /// The cursor for the next page, or `None` if this is the last page.
        pub next: Option<Bytes>,
    }

    /// The reply to [`IndexQuery`].
    pub struct IndexQueryReply {
        /// The version of the replying node's cluster layout.
        pub ring: u64,
        pub outcome: Result<IndexResult, GetError>,
    }

    /// A read that waits until a key, or a page of a key group, differs from the state that the client has.
    ///
    /// The reply is a [`GetReply`] for a key, and a [`RangeQueryReply`] for a page.
    pub struct Watch {
        /// The key, or the prefix of the page.
        pub key: Key,
        /// The range of the page, or `None` to watch a single key.
        pub key_range: Option<KeyRange>,
        pub options: GetOptions,
        /// The ETag of the client's state. If `None`, the read waits until there is a value.
        pub tag: Option<String>,
        /// The time after which the node replies even if nothing has changed, in milliseconds.
        pub wait_ms: u32,
    }

    /// A client's request to write or delete a key.
    pub struct Put {
        /// The random ID that the client chose for itself.
        pub origin: u64,
        /// The client's request number for this put. A duplicate request receives the reply to the original.
        pub request: u64,
        pub key: Key,
        /// The causal context from an earlier reply, or empty if there is none.
        pub context: Bytes,
        pub change: WriteOp,
        pub expiry: Expiry,
        pub options: PutOptions,
        /// The ETag that the key's value must have. Without a context, a conditional put replaces the versions
        /// that it checked.
        pub if_match: Option<String>,
        /// Whether the key must have no value.
        pub if_absent: bool,
    }

    /// The result of an acknowledged put.
    pub struct PutResult {
        /// The opaque causal context to pass to a later put of this key. It covers the client's reads and
        /// this write.
        pub context: Bytes,
        /// The replica acknowledgments received by the time of the reply.
        pub receipt: Receipt,
        /// The key's versions, encoded as a stored object, if `return_body` was set.
        pub object: Option<MessageView>,
        pub replies: Replies,
        /// The fencing token of a strict key after the put, if the key has a version.
        pub token: Option<Rank>,
    }

    /// The reply to [`Put`].
    pub struct PutReply {
        /// The version of the replying node's cluster layout.
        pub ring: u64,
        pub outcome: Result<PutResult, PutError>,
    }

    /// A request for the node's wall clock, from which a client derives [`PutOptions::start_by_ms`].
    pub struct GetTime {}

    /// The reply to [`GetTime`].
    pub struct TimeReply {
        /// The node's wall clock without any correction for skew, as Unix time in milliseconds.
        pub wall_clock_ms: u64,
    }

    /// A request to read all of the node's files. Only another node may send it, before it discards unreadable data.
    pub struct CheckDisk {}

    /// The reply to [`CheckDisk`].
    pub struct CheckDiskReply {
        /// Whether all files are readable, no repair is pending, and all of the node's replicas are quorum-eligible.
        pub is_intact: bool,
    }

    /// A report from a node that cannot open its store. The recipient closes the connection instead of replying.
    pub struct ReportRepair {
        pub repair: PendingRepair,
    }

    /// An operator's request to erase deleted values from the node's files. Only another node may send it.
    pub struct Erase {
        pub action: ErasureAction,
    }

    /// The reply to [`Erase`], which is sent at once and describes the node's last erasure.
    pub struct EraseReply {
        pub stage: ErasureStage,
        /// The progress within the stage.
        pub percent: u8,
        /// After a failure, the reasons that deleted values may remain.
        pub problems: Vec<String>,
    }

    /// The reply to a request that the node does not support because it runs an earlier version. Nothing was
    /// changed.
    pub struct Unsupported {
        /// The method number of the unsupported message.
        pub method: u16,
    }

    /// The reply to a request that the client's certificate does not permit. Nothing was changed.
    pub struct Denied {
        /// A message for the application's developer or operator.
        pub reason: String,
    }
}

message_enum! {
    /// Any message between a native client and a node.
    pub enum ClientMessage {
        GetRing(GetRing) = 1,
        RingReply(RingReply) = 2,
        Get(Get) = 3,
        GetReply(GetReply) = 4,
        Put(Put) = 5,
        PutReply(PutReply) = 6,
        Unsupported(Unsupported) = 7,
        RangeQuery(RangeQuery) = 8,
        RangeQueryReply(RangeQueryReply) = 9,
        GetTime(GetTime) = 10,
        TimeReply(TimeReply) = 11,
        Watch(Watch) = 12,
        CheckDisk(CheckDisk) = 13,
        CheckDiskReply(CheckDiskReply) = 14,
        ReportRepair(ReportRepair) = 15,
        IndexQuery(IndexQuery) = 16,
        IndexQueryReply(IndexQueryReply) = 17,
        Denied(Denied) = 18,
        Erase(Erase) = 19,
        EraseReply(EraseReply) = 20,
    }
}
