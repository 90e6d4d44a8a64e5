//! The interface types of the shard store: key operations, their waiters, and completions.

use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{HashedKey, Namespace, ScanBound, Scope, digest_of};
use gramme_merkle::Digest;
use gramme_object::{
    Ballot, IncomingObject, Key, MessageObject, Object, PartialObject, StoredObject, WholeObject,
};
use gramme_quorum::ReplicaPosition;
use gramme_ring::change::LayoutId;
use gramme_ring::{NodeId, PartitionId};
use gramme_vclock::Dot;
use gramme_wire::peer::{
    ComparedKey, DiskPressure, KeyRange, ListKeys, ListedRow, Priority, Progress, RangeRows, ReadExtras,
    ReadReplyExtras, ReplicaStatus, RequestHeader, RootsReply, StrictReply,
};
use smallvec::SmallVec;

use crate::config::Limits;
use crate::ids::{BatchSeq, RequestId};
use crate::io::{LoadFailed, ScanPage, ScanRange};
use crate::step_context::StepContext;

/// The durability that a batch must reach before it is acknowledged or becomes visible to reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DurabilityLevel {
    /// The batch survives a process crash.
    #[default]
    Written,
    /// The batch survives a power failure.
    Synced,
}

/// The newest state of a key in the object cache. Cheap to clone.
#[derive(Clone, Debug)]
pub struct CachedObject {
    pub object: Arc<Object>,
    /// The stored form of `object`, which is empty if the key has no row.
    pub stored: StoredObject,
    /// The object's contribution to its Merkle leaf, if it has been computed.
    pub digest: Option<Digest>,
    /// The last write batch submitted for this cached key, and the durability that the batch must reach
    /// before readers may see this state.
    pub staged: Option<(BatchSeq, DurabilityLevel)>,
}

impl CachedObject {
    /// Returns the object's digest, as added to its Merkle leaf or to its target's hint totals.
    pub fn digest(&self, key: &Key) -> Digest {
        self.digest.unwrap_or_else(|| digest_of(key, &self.object))
    }

    /// Returns `true` if this state is not durable yet, so that a crash could undo it.
    pub fn is_staged(&self, cx: &StepContext) -> bool {
        self.staged.is_some_and(|(sequence, level)| !cx.commits.is_durable(sequence, level))
    }

    /// Returns the digest and size of the key's row, or an empty summary if there is no row.
    pub fn row_summary(&self, key: &Key) -> RowSummary {
        match self.stored.is_empty() {
            true => RowSummary::default(),
            false => RowSummary { digest: Some(self.digest(key)), bytes: self.stored.len() as u64 },
        }
    }

    /// Creates a cache entry for an object that is only returned to readers and is not stored in this form.
    pub fn from_object(object: Object) -> Self {
        let stored = if object.is_empty() { Bytes::new() } else { object.encode().into() };
        Self { object: Arc::new(object), stored: stored.into(), digest: None, staged: None }
    }

    /// Returns the entry for the key's next state. `encoded` is the encoding of `object`, if the caller has it.
    #[must_use]
    pub fn replaced_by(&self, mut object: Arc<Object>, encoded: Option<Bytes>, limits: &Limits) -> Self {
        let stored = self.stored.replaced_by(&mut object, encoded, limits.patch_base_bytes);
        Self { object, stored, digest: None, staged: None }
    }
}

/// The destination of a reply: the requesting node, which may be this node, and its request ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplyTo {
    pub node: NodeId,
    pub id: RequestId,
}

/// A coordinator's read request that is waiting for the store.
#[derive(Clone, Debug)]
pub struct ReadWaiter {
    pub reply_to: ReplyTo,
    /// The size in bytes above which values may be omitted, or 0 to omit none.
    pub omit_above_bytes: u32,
    /// The additional information that the coordinator requested along with the object.
    pub extras: Option<Box<ReadExtras>>,
}

/// A point-in-time snapshot of a key's state. It does not include versions that are seen later.
#[derive(Clone, Debug)]
pub struct ObjectSnapshot {
    pub object: Arc<Object>,
    /// The stored form of `object`, which is empty if the key has no row.
    pub stored: StoredObject,
    /// The additional information that the reader requested along with the object.
    pub extras: Option<Box<ReadReplyExtras>>,
}

impl ObjectSnapshot {
    /// Creates a snapshot of a cached object, without extras.
    pub fn from_cached(cached: CachedObject) -> Self {
        let CachedObject { object, stored, .. } = cached;
        Self { object, stored, extras: None }
    }

    /// Returns the object without the values that are larger than `limit` bytes, except those that `request` fetches, or
    /// `None` if nothing is omitted.
    ///
    /// A fetch includes the versions that the reader does not know yet. If the reader had to ask again, it might never catch
    /// up with a key that is written often.
    pub fn omit_large_values(&self, limit: usize, request: Option<&ReadExtras>) -> Option<PartialObject> {
        if self.stored.len() <= limit {
            return None;
        }
        let mut kept = Vec::new();
        if let Some(ReadExtras { dots, known: Some(known), .. }) = request {
            kept.extend(
                self.object.versions().dots().filter(|dot| dots.contains(dot) || !known.covers(*dot)),
            );
        }
        self.object.omit_large_values(limit, &kept)
    }

    /// Adds the excerpt that `request` asks for to the extras, and returns the object without the values that are larger than
    /// `limit` bytes. Does nothing if there is no such value or the object has no excerpt.
    pub fn add_excerpt(&mut self, limit: usize, request: &ReadExtras) -> Option<PartialObject> {
        let projection = request.projection.as_ref()?;
        if self.stored.len() <= limit {
            return None;
        }
        let excerpt = match &request.merged {
            Some(replies) => self.merged_with(replies)?.excerpt(projection)?,
            None => self.object.excerpt(projection)?,
        };
        let partial = self.omit_large_values(limit, None)?;
        self.extras.get_or_insert_default().excerpt = Some(excerpt);
        Some(partial)
    }

    /// Returns the merge of the object with the encoded `replies` of other replicas, or `None` if a layer is missing.
    fn merged_with(&self, replies: &MessageObject) -> Option<Object> {
        let superseded = &self.extras.as_ref()?.superseded;
        let replies = IncomingObject::decode(replies.clone()).ok()?;
        let mut merged = replies.complete(&self.object, |dot| superseded.contains(&dot)).ok()?;
        merged.merge(&self.object);
        Some(merged.filter_versions(|dot| !superseded.contains(dot)))
    }
}

/// The requester to notify when a write is durable or has failed.
#[derive(Clone, Debug)]
pub enum WriteWaiter {
    /// A node that is waiting for a write or repair that it sent to become durable on this replica. `dot` is
    /// the new version, or `None` for a repair.
    Peer {
        reply_to: ReplyTo,
        partition: PartitionId,
        position: ReplicaPosition,
        dot: Option<Dot>,
    },
    /// A proposer whose request for a strict key is answered with `reply` once the state in it is durable.
    Strict {
        reply_to: ReplyTo,
        partition: PartitionId,
        reply: Box<StrictReply>,
    },
    /// A peer that is delivering a hint.
    Hint {
        reply_to: ReplyTo,
        partition: PartitionId,
    },
    /// An anti-entropy comparison of Merkle leaves that is waiting for a write to become durable, identified
    /// by its ID and peer.
    Exchange(u64, NodeId),
    /// A peer whose anti-entropy request for Merkle roots is answered once the pending writes are durable.
    /// `reply` reflects the state at the time of its request.
    Roots {
        reply_to: ReplyTo,
        reply: Box<RootsReply>,
    },
    /// A peer that is waiting for this node to durably retire actors, the writer IDs in version vectors that
    /// are no longer in use.
    RetireActors {
        reply_to: ReplyTo,
        partition: PartitionId,
    },
    /// A bucket properties record that is waiting to become durable, identified by its bucket or bucket type
    /// and its precedence over other changes.
    Properties(Scope, (u64, u64)),
    /// A newly adopted layout that is being persisted.
    Layout(LayoutId),
    /// This node's Paxos vote on the next layout, which is waiting to become durable.
    Vote,
    /// An index build that has finished a ring slice, which counts once its rows are written.
    IndexSlice,
    /// A node that requested this node's partition transfer progress, and is answered once a write is
    /// durable.
    Progress {
        reply_to: ReplyTo,
        progress: Box<Progress>,
    },
    /// A node that is handing its copy of a partition over to this node and is waiting for that data to
    /// become durable.
    Drain {
        reply_to: ReplyTo,
        partition: PartitionId,
    },
    None,
}

/// The maximum number of rows that a replica reads for one page of a key listing.
pub const PAGE_ROWS: usize = 1_000;
/// The number of rows per page for scans other than key listings, range reads and a peer's comparisons.
pub const SCAN_BATCH_ROWS: usize = 128;

/// The requester that is waiting for a page of scanned rows.
#[derive(Clone, Debug)]
pub enum ScanWaiter {
    /// A coordinator's key listing.
    ListKeys(Box<KeyScan>),
    /// A coordinator's range read on a key group.
    RangeRead(Box<RangeReadScan>),
    /// A round of hint delivery that is waiting for scanned hints, identified by its ID and target node.
    Handoff(u64, NodeId),
    /// An anti-entropy comparison of Merkle leaves that is waiting for scanned rows.
    Leaf { comparison_id: u64, peer: NodeId, limit: usize },
    /// A read of rows that a peer has missed, identified by its ID and the peer.
    CatchUp(u64, NodeId),
    /// The background scrub that is waiting for a page of scanned rows, with the ID of its cursor.
    Scrub(u64, Priority),
    /// The deletion of a partition that this node no longer owns, which is waiting for the next page of rows
    /// to delete.
    Dropping(PartitionId),
    /// The pass that builds or checks secondary indexes.
    IndexPass,
    /// A peer's request to compare a hash range.
    CompareRange(Box<CompareScan>),
}

/// A coordinator's pending request for a page of a key listing.
#[derive(Clone, Debug)]
pub struct KeyScan {
    pub reply_to: ReplyTo,
    pub request: ListKeys,
    /// The key after which the page starts.
    pub after: Option<HashedKey>,
    /// The inclusive range of hashes that is being scanned.
    pub hashes: (u64, u64),
    /// The partitions that are being scanned, each with its change count at the start of the scan.
    pub partitions: Vec<(PartitionId, u64)>,
    /// The number of rows that may still be read for the page.
    pub rows_left: u64,
    pub rows: Vec<ListedRow>,
    /// The owned partitions for which the reply does not count toward a quorum, each with the reason.
    pub unavailable: Vec<(PartitionId, ReplicaStatus)>,
    /// The partitions whose rows are those of the draft, in ascending order, each with its Merkle root.
    pub roots: Vec<(PartitionId, u128)>,
}

/// A coordinator's pending request for a range of keys within one key group.
#[derive(Clone, Debug)]
pub struct RangeReadScan {
    pub reply_to: ReplyTo,
    pub header: RequestHeader,
    pub prefix: HashedKey,
    pub key_range: KeyRange,
    /// The namespaces that remain to be read: an owner's data, or a fallback's hints for each target node.
    pub namespaces: Vec<Namespace>,
    pub rows: RangeRows,
}

/// A peer's pending request to compare a hash range for anti-entropy.
#[derive(Clone, Debug)]
pub struct CompareScan {
    pub reply_to: ReplyTo,
    pub partition: PartitionId,
    pub last: ScanBound,
    pub keys: Vec<ComparedKey>,
    /// The disk pressure of the requester.
    pub disk_pressure: DiskPressure,
    /// Whether the requester merges the rows, like those that are in transit to it.
    pub is_merged: bool,
    /// The maximum number of rows to read.
    pub limit: usize,
}

/// The options for a write: the waiter to notify, the required durability and the priority.
#[derive(Clone, Debug)]
pub struct WriteOptions {
    pub writer: WriteWaiter,
    pub level: DurabilityLevel,
    pub priority: Priority,
}

/// The digest and size that a row contributes to its partition's or hints' totals. Empty if there is no row.
#[derive(Clone, Copy, Debug, Default)]
pub struct RowSummary {
    /// The row's contribution to its Merkle leaf.
    pub digest: Option<Digest>,
    pub bytes: u64,
}

/// The dots that a write adds to a partition's set of seen writes. There is usually only one.
pub type NewDots = SmallVec<Dot, 1>;

/// A key's old and new state, with the durability and priority at which the new state is to be written to
/// disk.
#[derive(Debug)]
pub struct StagedUpdate<'a> {
    pub old: &'a CachedObject,
    pub object: Arc<Object>,
    /// The encoding of `object`, if the writer already has it.
    pub encoded: Option<Bytes>,
    /// The dots that this update adds to the partition's set of seen writes.
    pub new_dots: NewDots,
    pub level: DurabilityLevel,
    pub priority: Priority,
}

/// A coordinator's write that a replica has not validated yet.
#[derive(Debug)]
pub struct ReceivedWrite {
    pub object: MessageObject,
    /// The version that the write adds.
    pub dot: Dot,
    /// The replica's Unix time at the arrival, in milliseconds.
    pub received_at_ms: u64,
}

/// An operation on a key's object, which runs once the object is loaded.
#[derive(Debug)]
pub enum KeyOp {
    /// Return the key's state to a reader.
    Read(ReadWaiter),
    /// Merges one stored hint for the key into the pending read with this ID, which combines the hints held
    /// for several nodes.
    ReadHint(u64),
    /// Merge an incoming object, and notify the writer once the result has the requested durability.
    Merge { incoming: Box<IncomingObject>, write_options: WriteOptions },
    /// Merge a write whose object is an edit of the version `base`.
    Edit { write: Box<ReceivedWrite>, base: Dot, write_options: WriteOptions },
    /// Loads the key's object and reports that it is ready, so that the request that this node coordinates can
    /// proceed.
    Coordinate(RequestId),
    /// Promise a proposer's ballot, and return the version of a strict key or store `write`.
    Strict { reply_to: ReplyTo, ballot: Ballot, write: Option<Box<WholeObject>> },
    /// Delete a delivered hint, unless it no longer has this [head](StoredObject::head).
    DeleteHint(Bytes),
    /// Drop the versions that another replica has seen superseded, if its current versions (`successors`) have been
    /// merged, and notify the writer.
    DropSuperseded { dots: Vec<Dot>, successors: Vec<Dot>, writer: WriteWaiter },
    /// Garbage-collect the tombstones and context that every owner has seen.
    ///
    /// For a last-write-wins bucket, the value is the time before which all writes have reached an owner, as
    /// Unix time in milliseconds.
    Gc(Option<u64>),
    /// Purge the values that have expired by `millis` (Unix time in milliseconds). `is_lww` is set for a
    /// last-write-wins bucket.
    Purge { millis: u64, is_lww: bool },
    /// Purge the value of a CRDT key whose only version has expired by this Unix time in milliseconds.
    PurgeCrdt(u64),
    /// Deletes the key's row because this node is discarding its copy of the key's partition.
    Drop,
}

impl KeyOp {
    /// Returns `true` if a foreground request is waiting for this operation.
    pub const fn is_foreground(&self) -> bool {
        match self {
            Self::Read(_) | Self::ReadHint(_) | Self::Coordinate(_) | Self::Strict { .. } => true,
            Self::Merge { write_options, .. } | Self::Edit { write_options, .. } => {
                matches!(write_options.priority, Priority::Foreground)
            }
            Self::DeleteHint(_)
            | Self::DropSuperseded { .. }
            | Self::Gc(_)
            | Self::Purge { .. }
            | Self::PurgeCrdt(_)
            | Self::Drop => false,
        }
    }

    /// Returns the number of bytes that the operation holds in memory while it is queued.
    ///
    /// A nonzero result also marks the operation as one that will commit a batch.
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Strict { write: None, .. } => 0,
            Self::Strict { write: Some(incoming), .. } => incoming.message.len() as u64,
            Self::Merge { incoming, .. } => incoming.size() as u64,
            Self::Edit { write, .. } => write.object.len() as u64,
            Self::DeleteHint(stored) => stored.len() as u64,
            Self::DropSuperseded { .. }
            | Self::Gc(_)
            | Self::Purge { .. }
            | Self::PurgeCrdt(_)
            | Self::Drop => 1,
            Self::Read(_) | Self::ReadHint(_) | Self::Coordinate(_) => 0,
        }
    }
}

impl ScanWaiter {
    /// Returns the maximum number of rows per page for this scan.
    pub const fn row_limit(&self) -> usize {
        match self {
            Self::ListKeys(scan) => scan.rows_left as usize,
            Self::RangeRead(scan) => scan.key_range.limit as usize,
            Self::CompareRange(scan) => scan.limit,
            Self::Leaf { limit, .. } => *limit,
            _ => SCAN_BATCH_ROWS,
        }
    }

    /// Returns the priority of this scan. Backups and exports compare ranges, and so are background work too.
    pub const fn priority(&self) -> Priority {
        match self {
            Self::ListKeys(_) | Self::RangeRead(_) => Priority::Foreground,
            Self::Scrub(_, priority) => *priority,
            Self::Handoff(..)
            | Self::Leaf { .. }
            | Self::CatchUp(..)
            | Self::Dropping(_)
            | Self::IndexPass
            | Self::CompareRange(_) => Priority::Background,
        }
    }
}

/// An operation that is waiting for a batch to become durable.
#[derive(Debug)]
pub enum CommitWaiter {
    Read(ReadWaiter, HashedKey, ObjectSnapshot),
    ReadHint(u64, CachedObject),
    Write(WriteWaiter, ReplicaStatus, Rejection),
    /// An object cache entry that may be evicted once the given write batch is durable, unless a later batch
    /// has changed its key.
    CacheEntry(HashedKey, BatchSeq),
    /// A scan that waits for a write batch to become durable, because it must include that batch's rows.
    Scan(u64, ScanRange, Option<HashedKey>, usize, Priority),
    /// A read of index rows that waits for the same reason.
    ReadIndex(u64, Box<crate::IndexRead>),
}

/// The versions because of which a replica has rejected a write, or a part of it.
#[derive(Clone, Debug)]
pub enum Rejection {
    None,
    /// The replica has already seen the versions `dots` superseded. In the reply to a repair, `object` is the encoded
    /// object that superseded them, which the sender must merge before dropping them.
    Superseded {
        dots: Vec<Dot>,
        object: MessageObject,
    },
    /// The replica lacks these withheld layers, and has stored nothing.
    MissingLayers(Vec<Dot>),
}

/// A finished operation reported by the shard store.
#[derive(Debug)]
pub enum Completion {
    /// Loading the key for a put succeeded or failed.
    Loaded { put: RequestId, result: Result<(), LoadFailed> },
    /// A local read of a key has finished, either with an error or with a state that a crash cannot undo.
    Read { reader: ReadWaiter, hashed_key: HashedKey, result: Result<ObjectSnapshot, LoadFailed> },
    /// A write reached the requested durability or failed.
    Written { writer: WriteWaiter, status: ReplicaStatus, rejection: Rejection },
    /// A sweep found a strict key that can be collected only after its proposer has written it again.
    NeedsRewrite(HashedKey),
    /// A page of rows has been scanned.
    Scanned { scanner: ScanWaiter, result: Result<ScanPage, LoadFailed> },
}

impl Completion {
    /// Returns the partition that this completion concerns, if it produces a reply to a replica request.
    pub const fn partition(&self) -> Option<PartitionId> {
        match self {
            Self::Read { hashed_key, .. } => Some(hashed_key.partition),
            Self::Written {
                writer:
                    WriteWaiter::Peer { partition, .. }
                    | WriteWaiter::Strict { partition, .. }
                    | WriteWaiter::Hint { partition, .. }
                    | WriteWaiter::RetireActors { partition, .. }
                    | WriteWaiter::Drain { partition, .. },
                ..
            } => Some(*partition),
            Self::Written {
                writer:
                    WriteWaiter::Exchange(..)
                    | WriteWaiter::Roots { .. }
                    | WriteWaiter::Properties(..)
                    | WriteWaiter::Layout(_)
                    | WriteWaiter::Vote
                    | WriteWaiter::IndexSlice
                    | WriteWaiter::Progress { .. }
                    | WriteWaiter::None,
                ..
            }
            | Self::Loaded { .. }
            | Self::NeedsRewrite(_)
            | Self::Scanned { .. } => None,
        }
    }
}

/// Returns the success status for a write that has reached the durability `level`.
pub const fn done_status(level: DurabilityLevel) -> ReplicaStatus {
    match level {
        DurabilityLevel::Written => ReplicaStatus::DoneBuffered,
        DurabilityLevel::Synced => ReplicaStatus::DoneSynced,
    }
}
