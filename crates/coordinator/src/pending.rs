//! The state of each request under way. The other files of this folder process it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{
    BucketProperties, Cursor, GcBlocker, GetResult, HashedKey, ReplicaContent, Response, ScanBound,
};
use gramme_cluster::QuorumSpec;
use gramme_object::{Key, Mutation, Object, Replies, StoredObject};
use gramme_quorum::{DotQuery, GetFsm, GetOptions, PutFsm, PutOptions, Receipt, ReplicaError};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{ClientRequestId, DurabilityLevel, Instant, ReplyTo, RequestId};
use gramme_vclock::{Context, Dot};
use gramme_wire::peer::{self, KeyRange, RangeDigest, RangeRows};

use crate::dedup::{DedupTable, PutId};
use crate::memory::{MemoryPermit, RequestMemory};

/// Time for which a request waits for late replies after its quorum, in microseconds.
pub(crate) const LINGER_US: u64 = 2_000_000;

/// All requests that this node coordinates or forwards, by number.
#[derive(Debug, Default)]
pub struct Coordinator {
    pub(crate) gets: BTreeMap<RequestId, Box<PendingGet>>,
    /// Open questions of gets about versions, by number.
    pub(crate) queries: BTreeMap<RequestId, Reading>,
    pub(crate) puts: BTreeMap<RequestId, Box<PendingPut>>,
    pub(crate) forwards: BTreeMap<RequestId, PendingForward>,
    pub(crate) lists: BTreeMap<RequestId, PendingList>,
    pub(crate) ranges: BTreeMap<RequestId, PendingRange>,
    pub(crate) explains: BTreeMap<RequestId, PendingExplain>,
    pub(crate) exports: BTreeMap<RequestId, PendingExport>,
    /// When the pace of background work allows the next excerpt.
    pub(crate) next_export_at: Instant,
    pub(crate) dedup: DedupTable,
    /// Nodes that have asked for this node's progress, each with the puts that must end first.
    pub(crate) progress_waiters: Vec<(ReplyTo, BTreeSet<PutId>)>,
    pub(crate) memory: RequestMemory,
}

/// A get under way.
#[derive(Debug)]
pub(crate) struct PendingGet {
    pub(crate) requester: GetRequester,
    pub(crate) hashed_key: HashedKey,
    /// Whether a reader sees siblings, or the last writer among them.
    pub(crate) allow_mult: bool,
    /// What the client's session has read or written.
    pub(crate) session: Context,
    pub(crate) r: QuorumSpec,
    pub(crate) pr: u8,
    pub(crate) sloppy: bool,
    /// Whether nodes that may keep hints are asked as well.
    pub(crate) includes_fallbacks: bool,
    /// Pause before all are asked again for versions that the session needs, in microseconds.
    pub(crate) backoff_us: u64,
    pub(crate) fsm: GetFsm,
    /// The last state that a replica has sent.
    pub(crate) last: StoredObject,
    /// For a page: the rows that are asked for in place of the key, and each replica's reply.
    pub(crate) key_range: Option<Box<(KeyRange, Vec<ReplicaRows>)>>,
    pub(crate) deadline: Instant,
    pub(crate) memory: MemoryPermit,
}

/// A replica's rows, and whether it is an owner whose copy counts.
pub(crate) type ReplicaRows = (RangeRows, bool);

/// Who waits for a get.
#[derive(Clone, Copy, Debug)]
pub enum GetRequester {
    Client(ClientRequestId),
    /// A put that depends on the present value.
    PendingPut(RequestId),
    /// A page, for the replicas' rows.
    Range(RequestId),
    /// A page, for a key on which they differ.
    Item(RequestId),
}

/// A page of a group under way.
#[derive(Debug)]
pub(crate) struct PendingRange {
    pub(crate) request_id: ClientRequestId,
    /// The request. Its span begins after the last key that was dealt with.
    pub(crate) query: gramme_wire::client::RangeQuery,
    pub(crate) items: Vec<(Key, GetResult)>,
    /// The bytes of `items`, and how many keys were looked at for them.
    pub(crate) bytes: usize,
    pub(crate) rounds: u32,
    /// The next keys, and the key up to which these are all.
    pub(crate) rows: VecDeque<(Key, RangeRowState)>,
    pub(crate) through: Option<Key>,
    pub(crate) deadline: Instant,
    pub(crate) memory: MemoryPermit,
}

/// What is known of a key of a page.
#[derive(Debug)]
pub(crate) enum RangeRowState {
    Divergent,
    Reading,
    Resolved(GetResult),
}

/// A question of a get about versions.
#[derive(Debug)]
pub(crate) struct Reading {
    pub(crate) get: RequestId,
    pub(crate) query: DotQuery,
    /// Whether it was asked for values, not for the fate of versions.
    pub(crate) is_value_fetch: bool,
}

/// A put under way.
#[derive(Debug)]
pub(crate) struct PendingPut {
    pub(crate) put_id: PutId,
    pub(crate) hashed_key: HashedKey,
    /// The requested change, until it is decided.
    pub(crate) mutation: Option<Mutation>,
    /// The value read from R owners, if the mutation depends on it.
    pub(crate) current: Option<Object>,
    pub(crate) properties: BucketProperties,
    /// Whether fallbacks may stand in.
    pub(crate) sloppy: bool,
    pub(crate) quorum: QuorumSpec,
    pub(crate) options: PutOptions,
    /// How the present value is read.
    pub(crate) read_options: GetOptions,
    pub(crate) fsm: PutFsm,
    pub(crate) durability: PutDurability,
    pub(crate) deadline: Instant,
    /// Earliest possible time of the write, in milliseconds since 1970.
    pub(crate) applied_at_ms: u64,
    /// The write as it was sent. `None` before that.
    pub(crate) write: Option<PreparedWrite>,
    /// The acknowledgements known at the quorum, until the answer is sent.
    pub(crate) receipt: Option<Receipt>,
    pub(crate) memory: MemoryPermit,
}

/// A write, kept to be sent again with the same dot: in a later epoch, or to a fallback.
#[derive(Debug)]
pub(crate) struct PreparedWrite {
    pub(crate) dot: Dot,
    /// The writer's context.
    pub(crate) writer_context: Context,
    pub(crate) object: Bytes,
    /// The state that is stored here.
    pub(crate) state: Arc<Object>,
    /// Whether it is as durable here as requested.
    pub(crate) is_stored: bool,
    pub(crate) replies: Replies,
}

/// A put that this node has forwarded.
#[derive(Debug)]
pub(crate) struct PendingForward {
    pub(crate) hashed_key: HashedKey,
    pub(crate) put_id: PutId,
    pub(crate) put: peer::Put,
    /// Owners not yet tried, the next one last.
    pub(crate) candidates: Vec<NodeId>,
    pub(crate) failed: Vec<(NodeId, ReplicaError)>,
    /// The owner that has it now.
    pub(crate) sent_to: Option<NodeId>,
    pub(crate) deadline: Instant,
    pub(crate) _memory: MemoryPermit,
}

/// A page of a listing under way.
#[derive(Debug)]
pub(crate) struct PendingList {
    pub(crate) request_id: ClientRequestId,
    pub(crate) bucket_type: String,
    pub(crate) bucket: Option<Bytes>,
    /// Where the listing stands.
    pub(crate) cursor: Cursor,
    /// Owners of the present partition that have not been asked, the next one last.
    pub(crate) candidates: Vec<NodeId>,
    pub(crate) sent_to: Option<NodeId>,
    pub(crate) failed: Vec<(NodeId, ReplicaError)>,
    pub(crate) keys: Vec<Key>,
    pub(crate) rows: usize,
    pub(crate) deadline: Instant,
}

/// An explanation under way.
#[derive(Debug)]
pub(crate) struct PendingExplain {
    pub(crate) request_id: ClientRequestId,
    pub(crate) hashed_key: HashedKey,
    /// The nodes asked, in the order of the preference list, and what they have answered.
    pub(crate) queried: Vec<NodeId>,
    pub(crate) contents: BTreeMap<NodeId, ReplicaContent>,
    pub(crate) gc_blockers: Option<Vec<GcBlocker>>,
    pub(crate) deadline: Instant,
}

/// A client's request for an excerpt.
#[derive(Clone, Debug)]
pub struct ClientExport {
    /// Of the first hash, only the keys after this one.
    pub after: Option<Key>,
    pub partition: PartitionId,
    pub kind: ExportKind,
    /// Whether one owner is enough, instead of a quorum.
    pub is_partial: bool,
    /// How long the client waits, in milliseconds.
    pub timeout_ms: u32,
}

/// What an excerpt asks of each owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportKind {
    /// The leaves of its hash tree.
    Leaves,
    /// Its rows between two hashes, both included.
    Rows(u64, u64),
}

/// An owner's part of an excerpt.
#[derive(Debug)]
pub(crate) enum ExportPart {
    Leaves(Vec<(u32, RangeDigest)>),
    Rows { objects: Vec<(Key, Bytes)>, through: ScanBound },
}

/// An excerpt under way.
#[derive(Debug)]
pub(crate) struct PendingExport {
    pub(crate) request_id: ClientRequestId,
    pub(crate) partition: PartitionId,
    pub(crate) kind: ExportKind,
    /// Whether one owner is enough, instead of a quorum.
    pub(crate) is_partial: bool,
    pub(crate) waiting: BTreeSet<NodeId>,
    pub(crate) parts: BTreeMap<NodeId, ExportPart>,
    pub(crate) failed: Vec<(NodeId, ReplicaError)>,
    pub(crate) deadline: Instant,
    /// The response, while the pace of background work holds it back.
    pub(crate) throttled_response: Option<Response>,
}

/// How durable the copies of a put must be before they are acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PutDurability {
    pub(crate) own: DurabilityLevel,
    pub(crate) others: DurabilityLevel,
}

impl PutDurability {
    pub(crate) const fn for_node(self, is_own: bool) -> DurabilityLevel {
        if is_own { self.own } else { self.others }
    }
}
