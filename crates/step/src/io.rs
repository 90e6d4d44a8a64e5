//! The inputs and effects of the replica state machine. They are plain data, so that a run can be recorded
//! and replayed.

use std::collections::BTreeMap;
use std::hash::Hash;
use std::num::NonZeroU64;

use bytes::Bytes;
use gramme_api::Users;
use gramme_base::ClusterVersion;
use gramme_merkle::{Digest, Leaf};
use gramme_object::{CrdtOutcome, CrdtWrite, Key, Mutation, StoredObject};
use gramme_quorum::PutError;
use gramme_ring::change::LayoutDelta;
use gramme_ring::{NodeId, PartitionId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{DiskPressure, Priority};

use crate::ids::{BatchSeq, Instant, RequestId};
use crate::index::{Candidate, IndexEntry, IndexPage, IndexRead, IndexRow, Verdict};
use crate::meta::record_version;
use gramme_api::{ClientRequest, HashedKey, HostStatus, NodeTooOld, Response, origin_partition};

/// The monotonic and wall clock times at which an input is handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The monotonic time, which never goes backward and is used for all deadlines.
    pub monotonic: Instant,
    /// The Unix time in microseconds. It may jump in either direction, so it is never used for deadlines.
    pub wall_clock_us: u64,
}

impl Now {
    /// The maximum tolerated skew of the wall clock, in microseconds. This is half the skew at which replicas
    /// reject a timestamp.
    pub const MAX_SKEW_US: u64 = 5_000_000;

    /// Advances both clocks to `other` if that is a later reading.
    ///
    /// Advancing only the monotonic clock would make a delayed thread's wall clock appear slow.
    ///
    /// ```
    /// use gramme_step::{Instant, Now};
    /// let delayed = Now { monotonic: Instant(1), wall_clock_us: 101 };
    /// let later = Now { monotonic: Instant(7), wall_clock_us: 107 };
    /// assert_eq!(delayed.advance_to(later), later);
    /// let set_back = Now { monotonic: Instant(8), wall_clock_us: 50 };
    /// assert_eq!(set_back.advance_to(later), set_back);
    /// ```
    #[must_use]
    pub fn advance_to(self, other: Self) -> Self {
        if other.monotonic <= self.monotonic {
            return self;
        }
        Self { wall_clock_us: self.wall_clock_us.max(other.wall_clock_us), ..other }
    }
}

/// The ID of a client request, chosen by the I/O layer that drives the replica state machine and valid until
/// the response is sent. The upper half of the range is reserved for the reads of watches, exports and index queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientRequestId(pub u64);

/// An event that the driver passes to the replica state machine in one step.
#[derive(Clone, Debug)]
pub enum Input {
    /// A request from a client.
    Client {
        /// The ID that identifies the request in its single reply.
        request_id: ClientRequestId,
        request: ClientRequest,
    },
    /// The client of a watch no longer waits for it. The watch ends early, with a response that may be an error.
    CancelWatch(ClientRequestId),
    /// The inputs that were ready at the time of [`Effect::Flush`] have been handled.
    Flush,
    /// A message from another node.
    Message {
        /// The sender, as authenticated by its certificate.
        from: NodeId,
        /// The ID of this request, or of the request that this message replies to.
        id: RequestId,
        message: PeerMessage,
    },
    /// A message was not sent, not even in part.
    Undelivered {
        to: NodeId,
        id: RequestId,
        /// Whether the undelivered message's destination node is connected but its send queue is full or too slow.
        busy: bool,
    },
    /// A connection to the given peer was established.
    PeerUp(NodeId),
    /// The given peer has been unresponsive for a while, although it is still connected. Other nodes are
    /// preferred for requests.
    PeerSuspect(NodeId),
    /// The connection to the given peer was lost. Pending requests to the peer may or may not have been
    /// executed.
    PeerDown(NodeId),
    /// The answer to [`Effect::ProbeLink`]: a counter that changes with each packet from `peer`, and the link's usual delay.
    LinkProbed { peer: NodeId, packets: u64, round_trip_us: u64 },
    /// Another shard has found that the counter of [`Input::LinkProbed`] stays at `packets`.
    PeerSilent { peer: NodeId, packets: u64 },
    /// A row read that was requested by [`Effect::Load`] has finished.
    Loaded {
        load: u64,
        /// The stored object, if there is one. A read error is never reported as a missing object.
        result: Result<Option<StoredObject>, LoadFailed>,
    },
    /// A scan that was requested by [`Effect::Scan`] has finished.
    Scanned {
        scan: u64,
        /// The page of rows that the storage scan read, or the failure to read it. A read error is never
        /// reported as an empty page.
        result: Result<ScanPage, LoadFailed>,
    },
    /// A read that was requested by [`Effect::ReadIndex`] has finished. A read error is never reported as an empty page.
    IndexRead { read: u64, result: Result<IndexPage, LoadFailed> },
    /// An index query on another shard needs to know whether a key of this shard has a term.
    Candidate(Box<Candidate>),
    /// The answer to [`Input::Candidate`].
    Verdict(Box<Verdict>),
    /// The scripts that were passed to [`Effect::RunScripts`] have finished, failed or been skipped.
    ScriptsFinished(Box<ScriptResult>),
    /// A notification from the disk that all write batches up to the given sequence numbers have been written
    /// or synced, respectively.
    Committed {
        /// The last batch that would survive a process crash.
        written: BatchSeq,
        /// The last batch that would survive a power failure.
        synced: BatchSeq,
        /// The number of write batches from all shards that have been synced to disk since the node started.
        log: u64,
    },
    /// A batch failed to commit, or its outcome is unknown.
    CommitFailed,
    /// The level of free disk space has changed.
    DiskPressure(DiskPressure),
    /// The factor has changed by which garbage must be collected earlier than usual, because the disk is filling up.
    GcUrgency(NonZeroU64),
    /// The status of the host machine has changed. It is only reported to operators.
    HostStatus(HostStatus),
    /// The memory that the object caches may use in addition to their limit has changed.
    SpareMemory { bytes: u64 },
    /// A check of the store's files has read this many more bytes.
    FilesChecked { bytes: u64 },
    /// The process is about to exit, and hands over the keys that it coordinates. It still serves requests.
    Stop,
    /// A notification that the wakeup time requested by the replica state machine has been reached.
    Timer,
    /// An input that carries an event from one shard that must be handled for the whole node rather than by
    /// that shard alone.
    ShardEvent(ShardEvent),
}

/// An event that one shard observes but that must be handled for the whole node, such as a peer having a
/// newer layout.
#[derive(Clone, Debug, PartialEq)]
pub enum ShardEvent {
    /// The given node has a newer layout, which must be requested.
    RequestLayout(NodeId),
    /// The given node has an older layout and must be sent the current one.
    SendLayout(NodeId),
    /// The given node responded although it was not considered alive.
    PeerResponded(NodeId),
    /// A peer that was not considered near has answered a read fast enough to be near.
    FastReply { peer: NodeId, latency_us: u64 },
    /// A shard has delivered all hints that it held for the given node at the start of a handoff pass.
    HintsDelivered(NodeId),
    /// One shard has finished the in-flight puts that must end before this node answers the given node's
    /// request for partition transfer progress.
    PutsEnded(NodeId, RequestId),
    /// Paxos has reached consensus on the given change, which turns the current cluster layout into the next
    /// one.
    Decided(LayoutDelta),
    /// A shard has cached large collections, for which all shards must make room.
    CacheGrew,
    /// A shard has written the rows of an index build for a ring slice.
    IndexSliceBuilt,
    /// The rows of the index build with this number do not match the objects, so it must be replaced.
    IndexDamaged(u64),
}

/// A write that contains scripts or processes much of a collection, with the private copy of the key on which it runs.
#[derive(Clone, Debug)]
pub struct ScriptJob {
    pub put: RequestId,
    pub key: Key,
    /// The time after which the result is no longer needed, in microseconds from now.
    pub ttl_us: u64,
    pub mutation: Mutation,
    /// The cluster version. The driver must refuse a script's commands that need a higher one.
    pub cluster_version: ClusterVersion,
    /// The copy on which the driver calls [`CrdtWrite::run_all`].
    pub write: CrdtWrite,
}

/// The result of a [`ScriptJob`].
#[derive(Clone, Debug)]
pub struct ScriptResult {
    pub put: RequestId,
    pub key: Key,
    /// The changed copy, or [`PutError::Overloaded`] if the job could not run in time.
    pub outcome: Result<CrdtOutcome, PutError>,
}

/// Error returned if a row or page could not be read from storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadFailed;

/// The set of rows that a scan reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScanRange {
    /// A scan of the rows in one key group whose keys start with `prefix`, optionally in reverse order.
    Group { prefix: Box<HashedKey>, is_reversed: bool },
    /// The rows in an inclusive hash range, which lies within `partition`: a partition or a shard's range of the
    /// ring.
    Range {
        partition: PartitionId,
        /// The first key hash of the range to scan, inclusive.
        first: u64,
        /// The last key hash of the range to scan, inclusive.
        last: u64,
    },
    /// The hints for the given target node in one range of the ring. The partitions in the returned keys are
    /// not valid.
    Hints(NodeId, PartitionId),
    /// The rows of these keys, in the given order. The scan has no cursor and no row limit ([`ScanPage::from_keys`]).
    Keys(Vec<HashedKey>),
}

/// One page of scanned rows, in hashed key order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPage {
    pub rows: Vec<(HashedKey, StoredObject)>,
    /// The key to resume after, if more rows follow. This is the last row that was examined, whether or not
    /// it still exists.
    pub next: Option<HashedKey>,
}

impl ScanPage {
    /// Reads the page for [`ScanRange::Keys`] with `load`. The page ends early if its rows are large.
    ///
    /// # Errors
    ///
    /// Returns the first error of `load`.
    pub fn from_keys<E>(
        keys: &[HashedKey],
        load: impl Fn(&HashedKey) -> Result<Option<StoredObject>, E>,
    ) -> Result<Self, E> {
        const MAX_BYTES: usize = 1 << 20;
        let mut rows = Vec::new();
        let mut bytes = 0;
        for hashed_key in keys {
            let Some(stored) = load(hashed_key)? else { continue };
            bytes += stored.len();
            rows.push((hashed_key.clone(), stored));
            if bytes >= MAX_BYTES {
                return Ok(Self { rows, next: Some(hashed_key.clone()) });
            }
        }
        Ok(Self { rows, next: None })
    }
}

/// An action that the replica state machine requests from the driver.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Send a message to a peer. If there is no connection, report [`Input::Undelivered`].
    Send {
        to: NodeId,
        /// The ID of this request, or of the request that this message replies to.
        id: RequestId,
        /// The time to live of the message in microseconds, or 0 for no limit.
        ttl_us: u64,
        message: PeerMessage,
    },
    /// Send a packet that the peer's transport acknowledges however busy the peer is, and report [`Input::LinkProbed`] at once.
    /// Without a connection, do nothing.
    ProbeLink(NodeId),
    /// Send a response to a client.
    Reply { request_id: ClientRequestId, response: Response },
    /// Read a row, as of the last committed batch.
    Load {
        /// The ID of this row read, which is returned with its result in [`Input::Loaded`].
        load: u64,
        hashed_key: HashedKey,
    },
    /// Read a page of rows in hashed key order, as of the last committed batch.
    Scan {
        /// The ID of this scan, which is returned with its page of rows in [`Input::Scanned`].
        scan: u64,
        rows: ScanRange,
        /// The key after which the scan starts.
        after: Option<HashedKey>,
        limit: usize,
        /// Background scans must not delay other reads.
        priority: Priority,
    },
    /// Read rows of secondary indexes, as of the last committed batch. The result is passed to [`Input::IndexRead`].
    ReadIndex { read: u64, rows: IndexRead },
    /// Report that this node builds a secondary index again, because its rows do not match the objects.
    IndexDamaged(Box<gramme_index::IndexName>),
    /// Reports that the key directory does not match the stored objects, and is being built again.
    DirectoryDamaged,
    /// Run scripts outside the state machine. Other puts of the key wait for [`Input::ScriptsFinished`], which
    /// must always follow.
    RunScripts(Box<ScriptJob>),
    /// Commit a batch of changes atomically. Each shard numbers its batches consecutively from 1.
    Commit {
        /// The shard that numbered the batch and must be notified when it is durable.
        shard: usize,
        sequence: BatchSeq,
        changes: Vec<BatchOp>,
        /// The cluster version of the batch. The disk must record it durably before it writes the batch, and must
        /// from then on refuse to start a node that supports only lower versions.
        version: ClusterVersion,
        /// Whether the batch must be synced, so that it survives a power failure.
        sync: bool,
        /// The batch's priority, which is foreground if a request is waiting for it.
        priority: Priority,
    },
    /// An effect that asks for an input to be passed to another shard of the same node. Delivery may be
    /// delayed.
    ForwardToShard { shard: usize, input: Box<Input> },
    /// Report the latest published addresses of a node, which may be this node.
    Addresses {
        node: NodeId,
        /// The addresses, any of which can be used to reach the node.
        addresses: Vec<String>,
    },
    /// Update the cluster's user accounts. Emitted at startup and whenever they change.
    Users(Users),
    /// Update the patterns of the strict Redis keys. Emitted at startup, and before a change is acknowledged.
    StrictKeys(Box<gramme_api::StrictKeys>),
    /// Check the whole store for corruption and restart, because rows of this partition are missing and the
    /// store has not detected it.
    Corruption(PartitionId),
    /// Deliver [`Input::Flush`] to this shard after the inputs that are ready now, so that their work can share a message.
    Flush,
    /// Deliver [`Input::Timer`] at this monotonic time. Replaces any previously requested time.
    SetTimer(Instant),
    /// Exit the process, because this node was removed and the cluster now rejects it.
    Removed {
        /// Whether the node was force-removed. If so, it has not transferred its data and may hold data that
        /// no other node has.
        is_force_removed: bool,
    },
    /// Exit the process, because the cluster has a version that this node does not support.
    ///
    /// The newer layout was not adopted, so the node must handle no further input. A restart of the same release
    /// ends in the same way.
    TooOld(NodeTooOld),
    /// Report a split brain, which an operator must resolve.
    ///
    /// Another node has a layout that neither follows from nor precedes the local one, so two clusters share
    /// the same identity. The layout was not adopted.
    SplitBrain,
    /// Exit the process because of an unrecoverable error. The outcome of pending requests is unknown.
    Fatal(&'static str),
}

/// One change in a write batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BatchOp {
    /// Stores the new object of a key.
    Object {
        hashed_key: HashedKey,
        /// The object's contribution to its Merkle leaf.
        digest: Digest,
        object: StoredObject,
        /// The IDs of the layers that the key has had so far. The disk keeps those that `object` has, and deletes the others.
        old_layers: Vec<u128>,
    },
    /// Deletes the row of a key, with its layers.
    Removed { hashed_key: HashedKey },
    /// Stores a row of a secondary index.
    IndexRow(IndexEntry),
    /// Deletes a row of a secondary index.
    IndexRowRemoved(IndexRow),
    /// Stores the new value of a leaf of a partition's Merkle tree.
    Leaf {
        /// The partition in which the leaf was created, which may since have been split.
        partition: PartitionId,
        /// The index of the Merkle leaf in the partition in which it was created.
        number: u32,
        leaf: Leaf,
    },
    /// Stores the full metadata record of a partition.
    Partition {
        partition: PartitionId,
        /// The key count and digest sum of the whole partition.
        total: Leaf,
        record: Bytes,
    },
    /// Appends an incremental change to a partition's stored metadata record, instead of rewriting the whole
    /// record.
    Delta {
        partition: PartitionId,
        /// The key count and digest sum of the whole partition.
        total: Leaf,
        delta: Bytes,
    },
    /// Stores a node-level metadata record.
    Meta { name: Bytes, value: Bytes },
    /// Deletes the stored metadata record, and its incremental changes, of a partition that was split in two.
    /// Its halves have their own records.
    Split { partition: PartitionId },
    /// The row that every non-empty batch has in [`ClusterVersion::TEST_NEXT`].
    #[doc(hidden)]
    TestNext,
}

impl BatchOp {
    /// Returns the lowest cluster version that can read this change.
    pub(crate) fn required_version(&self) -> ClusterVersion {
        match self {
            Self::Meta { value, .. } => record_version(value),
            Self::TestNext => ClusterVersion::TEST_NEXT,
            Self::Object { .. }
            | Self::Removed { .. }
            | Self::IndexRow(_)
            | Self::IndexRowRemoved(_)
            | Self::Leaf { .. }
            | Self::Partition { .. }
            | Self::Delta { .. }
            | Self::Split { .. } => ClusterVersion::FIRST,
        }
    }

    /// Returns the approximate memory used by this change, in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        let bytes = match self {
            Self::Object { hashed_key, object, old_layers, .. } => {
                let added = object.layers().iter().filter(|layer| !old_layers.contains(&layer.id));
                hashed_key.key.as_bytes().len()
                    + object.head().len()
                    + added.map(|layer| layer.bytes.len()).sum::<usize>()
            }
            Self::Removed { hashed_key } => hashed_key.key.as_bytes().len(),
            Self::IndexRow(IndexEntry { row, .. }) | Self::IndexRowRemoved(row) => row.row.len(),
            Self::Partition { record, .. } => record.len(),
            Self::Delta { delta, .. } => delta.len(),
            Self::Meta { name, value } => name.len() + value.len(),
            Self::Leaf { .. } | Self::Split { .. } | Self::TestNext => 0,
        };
        64 + bytes as u64
    }
}

/// The committed state that a replica loads from storage at startup.
#[derive(Clone, Debug, Default)]
pub struct StoredState {
    /// The sequence number of the last batch in the log, counted from the creation of the log.
    pub position: u64,
    pub partitions: BTreeMap<PartitionId, StoredPartition>,
    /// The node-level metadata records, by name.
    pub meta: BTreeMap<Bytes, Bytes>,
    /// The count and digest sum of the hints found for each node in each sixteenth of the ring
    /// ([`ring_slice`](gramme_api::ring_slice)).
    ///
    /// `None` if the hints were not counted because none are missing.
    pub hints: Option<BTreeMap<(NodeId, u8), Leaf>>,
    /// Whether the store may have lost its most recent write batches or metadata records before this startup.
    pub is_lost: bool,
    /// Whether a repair of the store has lost anything, so that the secondary indexes may not match the objects.
    pub has_losses: bool,
}

/// The stored metadata of one partition: its record, deltas and Merkle leaves.
#[derive(Clone, Debug, Default)]
pub struct StoredPartition {
    /// The key count and digest sum of the whole partition.
    pub total: Leaf,
    /// The partition's most recently stored full metadata record.
    pub record: Bytes,
    /// The incremental changes to apply to the partition's stored metadata record. Some may be older than the
    /// record.
    pub deltas: Vec<Bytes>,
    /// The non-empty Merkle leaves that were created in this partition, by index, even if the partition has
    /// since been split.
    pub leaves: BTreeMap<u32, Leaf>,
    /// Whether any of the partition's objects or its metadata record are missing from storage. If so, `total`
    /// and `leaves` describe only the remaining objects.
    pub is_corrupt: bool,
}

impl StoredState {
    /// Returns the stored Merkle leaves of `partition`, indexed as in its tree of 2^`bits` leaves.
    pub fn leaves(&self, partition: PartitionId, bits: u8) -> impl Iterator<Item = (u32, Leaf)> {
        let (origin, first) = origin_partition(partition, bits);
        let leaves = self
            .partitions
            .get(&origin)
            .into_iter()
            .flat_map(move |row| row.leaves.range(first..first + (1 << bits)));
        leaves.map(move |(number, leaf)| (number - first, *leaf))
    }
}
