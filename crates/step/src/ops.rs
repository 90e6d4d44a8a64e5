//! The shard's interface: operations, their waiters, and the reports of finished work.

use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{HashedKey, Namespace, ScanBound, Scope, digest_of};
use gramme_merkle::Digest;
use gramme_object::{Key, Object};
use gramme_quorum::ReplicaPosition;
use gramme_ring::change::LayoutId;
use gramme_ring::{NodeId, PartitionId};
use gramme_vclock::{Context, Dot};
use gramme_wire::peer::{
    KeyRange, Priority, Progress, RangeRows, ReadExtras, ReadReplyExtras, ReplicaStatus, RequestHeader,
    RootsReply,
};
use smallvec::SmallVec;

use crate::ids::{BatchSeq, RequestId};
use crate::io::{LoadFailed, ScanPage, ScanRange};

/// How durable a batch must be before it is acknowledged or shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DurabilityLevel {
    /// It survives the end of the process.
    #[default]
    Written,
    /// It survives a loss of power.
    Synced,
}

/// A key's newest state. Cheap to clone.
#[derive(Clone, Debug)]
pub struct CachedObject {
    pub object: Arc<Object>,
    /// The stored form of `object`; empty if nothing is stored.
    pub stored: Bytes,
    /// The object's digest in its leaf, if computed.
    pub digest: Option<Digest>,
    /// The last batch that changed the key, and how durable that must be before the state may be shown.
    pub staged: Option<(BatchSeq, DurabilityLevel)>,
}

impl CachedObject {
    /// The key's digest in its leaf, or in the sum of its target's hints.
    pub(crate) fn digest(&self, key: &Key) -> Digest {
        self.digest.unwrap_or_else(|| digest_of(key, &self.object))
    }

    /// Digest and size of the state's row, if there is one.
    pub fn row_summary(&self, key: &Key) -> RowSummary {
        match self.stored.is_empty() {
            true => RowSummary::default(),
            false => RowSummary { digest: Some(self.digest(key)), bytes: self.stored.len() as u64 },
        }
    }

    /// A state for readers that is not stored in this form.
    pub fn from_object(object: Object) -> Self {
        let stored = if object.is_empty() { Bytes::new() } else { object.encode().into() };
        Self { object: Arc::new(object), stored, digest: None, staged: None }
    }
}

/// The node that waits for an answer, perhaps this one, and the number of its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplyTo {
    pub node: NodeId,
    pub id: RequestId,
}

/// A coordinator that waits for a read.
#[derive(Clone, Debug)]
pub struct ReadWaiter {
    pub reply_to: ReplyTo,
    /// Size in bytes above which values may be left out. 0 if none may.
    pub omit_above_bytes: u32,
    /// What it asks for beyond the object.
    pub extras: Option<Box<ReadExtras>>,
}

/// A key's state at one moment. Versions seen later are not in it.
#[derive(Clone, Debug)]
pub struct ObjectSnapshot {
    pub object: Arc<Object>,
    /// The stored form of `object`; empty if nothing is stored.
    pub stored: Bytes,
    /// The answer to what was asked beyond the object.
    pub extras: Option<Box<ReadReplyExtras>>,
}

impl ObjectSnapshot {
    pub fn from_cached(cached: CachedObject) -> Self {
        let CachedObject { object, stored, .. } = cached;
        Self { object, stored, extras: None }
    }

    /// Leaves out values of more than `limit` bytes, and notes that. Returns how many.
    pub fn omit_large_values(&mut self, limit: usize) -> u64 {
        if self.stored.len() <= limit {
            return 0;
        }
        let (stripped, omitted) = self.object.omit_large_values(limit);
        let count = omitted.len() as u64;
        if count == 0 {
            return 0;
        }
        self.stored = stripped.encode().into();
        self.object = Arc::new(stripped);
        let empty = || {
            Box::new(ReadReplyExtras {
                range_rows: Default::default(),
                superseded: Vec::new(),
                seen: Context::new(),
                omitted: Vec::new(),
            })
        };
        self.extras.get_or_insert_with(empty).omitted = omitted;
        count
    }
}

/// Who waits for a write.
#[derive(Clone, Debug)]
pub enum WriteWaiter {
    /// A coordinator. `dot` is its new version, if it brings one.
    Peer {
        reply_to: ReplyTo,
        partition: PartitionId,
        position: ReplicaPosition,
        dot: Option<Dot>,
    },
    /// Another node, which delivers a hint.
    Hint {
        reply_to: ReplyTo,
        partition: PartitionId,
    },
    /// A task of an exchange, and its peer.
    Exchange(u64, NodeId),
    /// A replica that compares the shared partitions. `reply` is as of its request.
    Roots {
        reply_to: ReplyTo,
        reply: Box<RootsReply>,
    },
    /// A replica that wants tenures closed.
    RetireActors {
        reply_to: ReplyTo,
        partition: PartitionId,
    },
    /// A record of bucket properties.
    Properties(Scope, (u64, u64)),
    /// A layout.
    Layout(LayoutId),
    /// This node's vote on the next layout.
    Vote,
    /// A node that asks for this node's progress with moving partitions.
    Progress {
        reply_to: ReplyTo,
        progress: Box<Progress>,
    },
    /// A node whose copy of a partition this one takes over.
    Drain {
        reply_to: ReplyTo,
        partition: PartitionId,
    },
    None,
}

/// Rows in one page of a listing.
pub const PAGE_ROWS: usize = 1_000;
/// Rows that are read at once for anything else.
pub(crate) const SCAN_BATCH_ROWS: usize = 128;

/// Who waits for a scan.
#[derive(Clone, Debug)]
pub enum ScanWaiter {
    /// A coordinator.
    ListKeys(Box<KeyScan>),
    /// A coordinator that reads a page of a group.
    RangeRead(Box<RangeReadScan>),
    /// A run of handoff, which delivers the hints for this node.
    Handoff(u64, NodeId),
    /// A leaf that an exchange compares, and its peer.
    Leaf(u64, NodeId),
    /// The scrub, with the number of its read.
    Scrub(u64),
    /// A partition that is being dropped.
    Dropping(PartitionId),
    /// A node that compares.
    CompareRange(Box<CompareScan>),
}

/// A page of keys that a coordinator asks for.
#[derive(Clone, Debug)]
pub struct KeyScan {
    pub reply_to: ReplyTo,
    pub partition: PartitionId,
    pub bucket_type: String,
    /// `None` for all buckets of the type.
    pub bucket: Option<Bytes>,
}

/// Rows of a group that a coordinator asks for.
#[derive(Clone, Debug)]
pub struct RangeReadScan {
    pub reply_to: ReplyTo,
    pub header: RequestHeader,
    pub prefix: HashedKey,
    pub key_range: KeyRange,
    /// The spaces that are still to be read: an owner's data, or a fallback's hints for each node.
    pub namespaces: Vec<Namespace>,
    pub rows: RangeRows,
}

/// A comparison that another node asks for.
#[derive(Clone, Debug)]
pub struct CompareScan {
    pub reply_to: ReplyTo,
    pub partition: PartitionId,
    pub last: ScanBound,
    /// The caller's keys, with their clocks' digests.
    pub keys: Vec<(Key, u128)>,
}

/// A write's recipient, its required durability, and whether it is foreground work.
#[derive(Clone, Debug)]
pub struct WriteOptions {
    pub writer: WriteWaiter,
    pub level: DurabilityLevel,
    pub priority: Priority,
}

/// A row's digest and size in the sums of its partition or hints. Empty if there is no row.
#[derive(Clone, Copy, Debug, Default)]
pub struct RowSummary {
    /// Its part of the leaf.
    pub digest: Option<Digest>,
    pub bytes: u64,
}

/// Dots that are new to a partition: usually one.
pub type NewDots = SmallVec<[Dot; 1]>;

/// A key's new state, to be staged in place of an old one.
#[derive(Debug)]
pub struct StagedUpdate<'a> {
    pub old: &'a CachedObject,
    pub object: Arc<Object>,
    /// Its stored form.
    pub stored: Bytes,
    /// Dots that are new to the partition.
    pub new_dots: NewDots,
    pub level: DurabilityLevel,
    pub priority: Priority,
}

/// A state to merge.
#[derive(Clone, Debug)]
pub struct IncomingObject {
    pub object: Object,
    /// Its stored form.
    pub stored: Bytes,
}

/// An operation on a key's object, done once the object is loaded.
#[derive(Debug)]
pub enum KeyOp {
    /// Tell the reader the state.
    Read(ReadWaiter),
    /// Add the state to a read of several hints.
    ReadHint(u64),
    /// Merge another state, and tell the writer when it is durable to the level.
    Merge { incoming: Box<IncomingObject>, write_options: WriteOptions },
    /// Report the key as loaded, for a put that this node coordinates.
    Coordinate(RequestId),
    /// Drop a hint that was delivered, if it has not changed since.
    DeleteHint(Bytes),
    /// Drop these versions, which another replica has seen replaced, and tell the writer.
    DropSuperseded(Vec<Dot>, WriteWaiter),
    /// Forget what every owner has seen replaced. Given in a last-write-wins bucket: the time up to which all writes reached
    /// an owner, in milliseconds since 1970.
    Gc(Option<u64>),
    /// Drop values that have expired by this time, in milliseconds since 1970. `is_lww` says whether the bucket shows the
    /// last writer.
    Purge { millis: u64, is_lww: bool },
    /// Delete a row of a partition that is being dropped.
    Drop,
}

impl KeyOp {
    /// Whether a request waits for it.
    pub const fn is_foreground(&self) -> bool {
        match self {
            Self::Read(_) | Self::ReadHint(_) | Self::Coordinate(_) => true,
            Self::Merge { write_options, .. } => matches!(write_options.priority, Priority::Foreground),
            Self::DeleteHint(_)
            | Self::DropSuperseded(..)
            | Self::Gc(_)
            | Self::Purge { .. }
            | Self::Drop => false,
        }
    }

    /// The bytes that the operation keeps in memory while it waits. With at least one, it counts as a batch to come.
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Merge { incoming, .. } => incoming.stored.len() as u64,
            Self::DeleteHint(stored) => stored.len() as u64,
            Self::DropSuperseded(..) | Self::Gc(_) | Self::Purge { .. } | Self::Drop => 1,
            Self::Read(_) | Self::ReadHint(_) | Self::Coordinate(_) => 0,
        }
    }
}

impl ScanWaiter {
    /// How many rows it wants at once.
    pub const fn row_limit(&self) -> usize {
        match self {
            Self::ListKeys(_) => PAGE_ROWS,
            Self::RangeRead(scan) => scan.key_range.limit as usize,
            _ => SCAN_BATCH_ROWS,
        }
    }
}

/// Who waits for a batch to be durable.
#[derive(Debug)]
pub enum CommitWaiter {
    Read(ReadWaiter, HashedKey, ObjectSnapshot),
    ReadHint(u64, CachedObject),
    Write(WriteWaiter, ReplicaStatus, Superseded),
    /// A key that may leave the overlay then, if nothing was staged since.
    CacheEntry(HashedKey, BatchSeq),
    /// A scan whose rows include staged ones.
    Scan(u64, ScanRange, Option<HashedKey>, usize),
}

/// The refused versions of a write.
#[derive(Clone, Debug, Default)]
pub struct Superseded {
    /// Versions that were seen here and replaced.
    pub dots: Vec<Dot>,
    /// The state that replaced them, in its stored form. A replica that ends those versions must have it.
    pub object: Bytes,
}

/// What the shard reports as done.
#[derive(Debug)]
pub enum Completion {
    /// The key of a put is loaded, or cannot be read.
    Loaded { put: RequestId, result: Result<(), LoadFailed> },
    /// The result of a read. A crash cannot undo it.
    Read { reader: ReadWaiter, hashed_key: HashedKey, result: Result<ObjectSnapshot, LoadFailed> },
    /// A write is as durable as requested, or was not done. `covered` names its versions that were replaced already.
    Written { writer: WriteWaiter, status: ReplicaStatus, superseded: Superseded },
    /// A page has been read.
    Scanned { scanner: ScanWaiter, result: Result<ScanPage, LoadFailed> },
}

impl Completion {
    /// The partition, if the report goes to a node.
    pub const fn partition(&self) -> Option<PartitionId> {
        match self {
            Self::Read { hashed_key, .. } => Some(hashed_key.partition),
            Self::Written {
                writer:
                    WriteWaiter::Peer { partition, .. }
                    | WriteWaiter::Hint { partition, .. }
                    | WriteWaiter::RetireActors { partition, .. }
                    | WriteWaiter::Drain { partition, .. },
                ..
            } => Some(*partition),
            _ => None,
        }
    }
}

/// The reply to a write that is durable to this level.
pub const fn done_status(level: DurabilityLevel) -> ReplicaStatus {
    match level {
        DurabilityLevel::Written => ReplicaStatus::DoneBuffered,
        DurabilityLevel::Synced => ReplicaStatus::DoneSynced,
    }
}
