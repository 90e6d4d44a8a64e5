//! Messages for layout changes and partition transfers.

use gramme_ring::{
    Layout, NodeId, PartitionId,
    change::{LayoutDelta, LayoutId},
};

use super::header::{ReplyHeader, RequestHeader};
use crate::message::messages;

/// What the repair of a node's store is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PendingRepair {
    /// The disk has returned an error, and the node is reading all of its files.
    Checking,
    /// A block is unreadable. The node waits for the disk, or for the other owners to read their copies.
    Unreadable,
    /// The repair needs this many more bytes of free disk space.
    NeedsSpace(u64),
    /// The store is corrupt. The node restarts to repair it when all other members are up.
    NeedsRestart,
    /// An attempt has failed because of a disk error. The node tries again later.
    Failed,
}

gramme_base::enums! {
    PendingRepair { Checking = 1, Unreadable = 2, NeedsSpace(bytes) = 3, NeedsRestart = 4, Failed = 5 }
}

messages! {
    /// A request for the recipient's layout, if that layout is newer than the sender's.
    pub struct GetLayout {
        /// The ID of the sender's layout.
        pub known: LayoutId,
    }

    /// A one-way message that carries the sender's full layout.
    pub struct NewLayout {
        pub layout: Layout,
    }

    /// A one-way message with the latest layout deltas, for a node that has missed only these deltas.
    pub struct LayoutDeltas {
        /// The changes from each cluster layout to the next, oldest first.
        pub deltas: Vec<LayoutDelta>,
        /// The digest of the cluster layout that results from applying the deltas. It is needed because the
        /// deltas would also apply to a different layout with the same ID.
        pub digest: u64,
    }

    /// A Paxos message for agreeing on the next layout.
    pub struct PaxosMessage {
        /// The ID of the layout that is being decided.
        pub layout_id: LayoutId,
        pub message: gramme_paxos::Message,
    }

    /// A request for a node's progress with partition transfers.
    pub struct GetProgress {
        pub layout: LayoutId,
        /// Whether the reply to a transfer progress request must wait for the recipient's in-flight puts,
        /// whose data may so far be stored only there.
        pub awaits_puts: bool,
    }

    /// The reply to [`GetProgress`].
    pub struct Progress {
        /// The layout that the node has durably adopted. The node rejects requests from earlier layouts.
        pub layout: LayoutId,
        /// The incoming partitions whose data the node has completely and durably received.
        pub complete: Vec<PartitionId>,
        /// The partitions whose replicas on the node may not count toward quorums, because they are
        /// recovering or may have been rolled back.
        pub ineligible: Vec<PartitionId>,
        /// Whether the node still holds hints, or data as a former owner.
        pub has_pending_handoff: bool,
        pub health: Health,
    }

    /// A node's health report, used to decide whether another member can safely be stopped.
    #[derive(Default)]
    pub struct Health {
        /// Whether the sender still has to run anti-entropy with a member, because one of them was
        /// unreachable or lost data.
        pub needs_anti_entropy: bool,
        /// Whether the sender is connected to a node with a diverged cluster history (split brain).
        pub sees_split_brain: bool,
        /// Whether the sender is failing to respond to its clients.
        pub is_unresponsive: bool,
        /// The sender's disk usage, in percent.
        pub disk_used_percent: u8,
        /// A sample of the sender's key groups that are too large.
        pub large_groups: Vec<GroupSize>,
        /// A sample of the sender's collections that approach the size limit.
        pub large_collections: Vec<CollectionSize>,
        /// The free space on the sender's disk, in bytes.
        pub disk_free_bytes: u64,
        /// What the repair of the sender's store is waiting for, if it needs one.
        pub pending_repair: Option<PendingRepair>,
        /// The sender's progress, if it is recovering or partitions are being transferred to it.
        pub receiving: Option<Receiving>,
        /// The sender's latest client requests, or `None` if it has just started.
        pub traffic: Option<Traffic>,
        /// The state of each secondary index that the sender knows.
        pub indexes: Vec<super::IndexProgress>,
        /// The replicas that have not acknowledged the sender's earlier writes in time for this report.
        pub awaited_replicas: Vec<NodeId>,
        ;
        /// The members that the sender has not reached for some time.
        pub unreachable: Vec<NodeId> => SECOND,
    }

    /// The client requests of one node in one sampling interval.
    pub struct Traffic {
        pub elapsed_ms: u64,
        pub reads: u64,
        pub writes: u64,
        pub failures: u64,
        /// A histogram, because percentiles of several nodes cannot be combined. Entry `i` counts the requests that
        /// took at most 2^(i/4) microseconds, and that no earlier entry counts.
        pub latencies: Vec<u32>,
    }

    /// The progress of a node that receives partitions from other owners.
    pub struct Receiving {
        /// The recent rate at which the missing data shrinks.
        pub bytes_per_second: u64,
        /// An estimate of the missing data, or `None` if no other node has reported its size.
        pub remaining_bytes: Option<u64>,
        /// An estimate of the remaining time, or `None` if the node makes no measurable progress.
        pub remaining_secs: Option<u64>,
    }

    /// The size of a hash, set or sorted set.
    pub struct CollectionSize {
        pub key: gramme_object::Key,
        pub bytes: u64,
        /// The size beyond which the sender rejects additions, in bytes.
        pub limit: u64,
    }

    /// The key count and byte size of a key group.
    pub struct GroupSize {
        /// One key of the key group, which identifies the group.
        pub key: gramme_object::Key,
        pub keys: u64,
        pub bytes: u64,
    }

    /// A former owner's request that a current owner copy its data and set of seen writes for a partition.
    ///
    /// It is sent if the sender no longer owns the partition, or if the owner has missed writes.
    pub struct Drain {
        pub header: RequestHeader,
    }

    /// A current owner's confirmation that it has durably copied a former owner's data and set of seen writes
    /// for a partition.
    pub struct DrainReply {
        pub header: ReplyHeader,
    }
}
