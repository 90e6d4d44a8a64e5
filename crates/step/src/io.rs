//! A replica's inputs and effects: plain data, so that a run can be recorded and replayed.

use std::collections::BTreeMap;
use std::hash::Hash;

use bytes::Bytes;
use gramme_api::Users;
use gramme_merkle::{Digest, Leaf};
use gramme_ring::change::LayoutDelta;
use gramme_ring::{NodeId, PartitionId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{DiskPressure, Priority};

use crate::ids::{BatchSeq, Instant, RequestId};
use gramme_api::{ClientRequest, HashedKey, HostStatus, Response, origin_partition};

/// The time of an input, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Never goes back. Deadlines are counted on it.
    pub monotonic: Instant,
    /// Since 1970. May jump either way, so no deadline is counted on it.
    pub wall_clock_us: u64,
}

/// Names a client's request until it is answered; chosen by the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientRequestId(pub u64);

/// An event: the input of a step.
#[derive(Clone, Debug)]
pub enum Input {
    /// A client's request.
    Client {
        /// Names the request in its one reply.
        request_id: ClientRequestId,
        request: ClientRequest,
    },
    /// A message from another node.
    Message {
        /// The sender, as its certificate says.
        from: NodeId,
        /// The number of the request that this message is, or answers.
        id: RequestId,
        message: PeerMessage,
    },
    /// A message was not sent, not even in part.
    Undelivered {
        to: NodeId,
        id: RequestId,
        /// Whether there is a connection, but with too much waiting on it.
        busy: bool,
    },
    /// There is a connection to this node.
    PeerUp(NodeId),
    /// This node has been silent for a while, though its connection still stands. Others are asked first.
    PeerSuspect(NodeId),
    /// The connection to this node is gone. Its open requests may or may not have been done.
    PeerDown(NodeId),
    /// A row has been read.
    Loaded {
        load: u64,
        /// The stored object, if there is one. A failure never reads as an absent object.
        result: Result<Option<Bytes>, LoadFailed>,
    },
    /// A page of rows has been read.
    Scanned {
        scan: u64,
        /// A failure never reads as an empty page.
        result: Result<ScanPage, LoadFailed>,
    },
    /// All batches up to these have become durable.
    Committed {
        /// The last batch that survives the end of the process.
        written: BatchSeq,
        /// The last batch that survives a loss of power.
        synced: BatchSeq,
        /// How many batches of all lanes survive it, since this start.
        log: u64,
    },
    /// A batch was not committed, or its fate is unknown.
    CommitFailed,
    /// What the disk has room for.
    DiskPressure(DiskPressure),
    /// A change of the machine that only matters to its operator.
    HostStatus(HostStatus),
    /// The time asked for by [`Effect::SetTimer`] has come.
    Timer,
    /// What another lane has learned, for the whole node.
    ShardEvent(ShardEvent),
}

/// What a lane learns for the whole node.
#[derive(Clone, Debug, PartialEq)]
pub enum ShardEvent {
    /// A node has a later layout.
    RequestLayout(NodeId),
    /// A node has an earlier layout.
    SendLayout(NodeId),
    /// A node has answered that did not pass for alive.
    PeerResponded(NodeId),
    /// All hints that a lane kept for a node at one time have been delivered.
    HintsDelivered(NodeId),
    /// The puts that a node's question for progress waits for have ended in one lane.
    PutsEnded(NodeId, RequestId),
    /// The next layout was decided: the step to it.
    Decided(LayoutDelta),
}

/// A row could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadFailed;

/// Which rows to go through.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScanRange {
    /// The rows of a hash whose keys begin with that of `prefix`.
    Group { prefix: Box<HashedKey>, is_reversed: bool },
    /// The data of a partition between two hashes.
    Range {
        partition: PartitionId,
        /// The first hash.
        first: u64,
        /// The last hash, included.
        last: u64,
    },
    /// The hints for this node in a part of the ring. The places found do not say their partitions.
    Hints(NodeId, PartitionId),
}

/// Rows in the order of their places.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPage {
    pub rows: Vec<(HashedKey, Bytes)>,
    /// The last row that was looked at, whether it still exists or not, if there are more after it.
    pub next: Option<HashedKey>,
}

/// An action for the driver.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Send a message. If there is no connection, say so with [`Input::Undelivered`].
    Send {
        to: NodeId,
        /// The number of the request that this message is, or answers.
        id: RequestId,
        /// Time to live of the message, in microseconds. 0 for no limit.
        ttl_us: u64,
        message: PeerMessage,
    },
    /// Answer a client.
    Reply { request_id: ClientRequestId, response: Response },
    /// Read a row, as of the last committed batch.
    Load {
        /// Comes back in [`Input::Loaded`].
        load: u64,
        hashed_key: HashedKey,
    },
    /// Read rows in the order of their places, as of the last committed batch.
    Scan {
        /// Comes back in [`Input::Scanned`].
        scan: u64,
        rows: ScanRange,
        /// Only rows after this one.
        after: Option<HashedKey>,
        limit: usize,
    },
    /// Commit changes together. Each lane's numbers count up from 1 without a gap.
    Commit {
        /// The lane that counts the batch, and is told when it is durable.
        shard: usize,
        sequence: BatchSeq,
        changes: Vec<BatchOp>,
        /// Whether the batch must survive a loss of power.
        sync: bool,
        /// Foreground if a request waits for the batch.
        priority: Priority,
    },
    /// Hand this to another lane. It may take a while.
    ForwardToShard { shard: usize, input: Box<Input> },
    /// The addresses of a node, perhaps this one, as it has published them last.
    Addresses {
        node: NodeId,
        /// The node can be reached at any of these.
        addresses: Vec<String>,
    },
    /// All users of the cluster, at the start and whenever they change.
    Users(Users),
    /// Rows of this partition are missing, and the store has not noticed. Check the whole store for damage, and restart.
    Corruption(PartitionId),
    /// Call with [`Input::Timer`] at this monotonic time. Replaces the time asked for before.
    SetTimer(Instant),
    /// This node was removed from the cluster, which refuses it from now on. The process ends.
    Removed {
        /// Whether the node was given up. It has then handed nothing over, and may hold data that no other node has.
        is_force_removed: bool,
    },
    /// Another node has a layout that cannot follow from ours, nor ours from that one. It was not adopted. Two clusters with the
    /// same identity have met: an operator must look.
    SplitBrain,
    /// The replica cannot go on, and the process must end. Unanswered requests have an unknown outcome.
    Fatal(&'static str),
}

/// One change of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BatchOp {
    /// The new object of a key.
    Object {
        hashed_key: HashedKey,
        /// What the object adds to its leaf.
        digest: Digest,
        /// The object in its stored form.
        object: Bytes,
    },
    /// A key's row is deleted.
    Removed { hashed_key: HashedKey },
    /// The new content of a leaf of a partition's hash tree.
    Leaf {
        /// The partition that the leaf was made in: this one, or one that was split since.
        partition: PartitionId,
        /// The leaf's number in that partition.
        number: u32,
        leaf: Leaf,
    },
    /// A partition's whole record.
    Partition {
        partition: PartitionId,
        /// The sum over all its keys.
        total: Leaf,
        record: Bytes,
    },
    /// An addition to a partition's record.
    Delta {
        partition: PartitionId,
        /// The sum over all its keys.
        total: Leaf,
        delta: Bytes,
    },
    /// One of the node's small records.
    Meta { name: Bytes, value: Bytes },
    /// A partition was split. Its record and notes are deleted, as its halves have records of their own.
    Split { partition: PartitionId },
}

impl BatchOp {
    /// About how many bytes it keeps in memory.
    #[must_use]
    pub fn size(&self) -> u64 {
        let bytes = match self {
            Self::Object { hashed_key, object, .. } => hashed_key.key.as_bytes().len() + object.len(),
            Self::Removed { hashed_key } => hashed_key.key.as_bytes().len(),
            Self::Partition { record, .. } => record.len(),
            Self::Delta { delta, .. } => delta.len(),
            Self::Meta { name, value } => name.len() + value.len(),
            Self::Leaf { .. } | Self::Split { .. } => 0,
        };
        64 + bytes as u64
    }
}

/// What a replica had committed before it started.
#[derive(Clone, Debug, Default)]
pub struct StoredState {
    /// The number of the last batch found in the log, counted from the log's very first.
    pub position: u64,
    pub partitions: BTreeMap<PartitionId, StoredPartition>,
    /// The node's small records.
    pub meta: BTreeMap<Bytes, Bytes>,
    /// The sum over the hints that were found for each node in each sixteenth of the ring ([`ring_slice`](gramme_api::ring_slice)). `None` if they were not counted, as
    /// none is missing.
    pub hints: Option<BTreeMap<(NodeId, u8), Leaf>>,
    /// Whether the last batches or records may be missing.
    pub is_lost: bool,
}

/// One partition's record, with its additions.
#[derive(Clone, Debug, Default)]
pub struct StoredPartition {
    /// The sum over all its keys.
    pub total: Leaf,
    /// The last whole record.
    pub record: Bytes,
    /// What was added since. Some notes may be older than the record.
    pub deltas: Vec<Bytes>,
    /// The leaves that were made in this partition and are not empty, by number, even if it was split since.
    pub leaves: BTreeMap<u32, Leaf>,
    /// Whether objects or the record are missing. The total and the leaves are those of what is left.
    pub is_corrupt: bool,
}

impl StoredState {
    /// The leaves of a partition, numbered as in its tree of 2^`bits` leaves.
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
