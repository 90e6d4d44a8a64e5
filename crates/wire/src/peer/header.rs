//! The headers and status codes of replica requests and replies.

use gramme_quorum::ActorEpoch;
use gramme_ring::{NodeId, PartitionId, change::LayoutId};

use crate::message::messages;

messages! {
    /// The header of every request about a partition.
    pub struct RequestHeader {
        /// The partition's epoch as known to the sender, which is the ID of the cluster layout that last
        /// changed the partition's assignment.
        pub epoch: LayoutId,
        pub partition: PartitionId,
        /// The current log position of the sender's data directory, which the recipient records. See
        /// [`SignedPosition`](crate::peer::SignedPosition).
        pub log_position: LogPosition,
    }

    /// The header of every reply about a partition.
    pub struct ReplyHeader {
        pub status: ReplicaStatus,
        /// The partition's epoch as known to the replica, which is the ID of the cluster layout that last
        /// changed the partition's assignment.
        pub epoch: LayoutId,
        /// The replica's current actor epoch for the partition: the period during which it writes under one
        /// writer ID.
        pub actor_epoch: ActorEpoch,
        /// The replica's disk ID, a random number that changes when data is lost or rolled back.
        pub disk_id: u64,
        /// The latest actor epoch that the replica knows for each other member. Set only in the reply to a
        /// write.
        pub known_epochs: Vec<(NodeId, ActorEpoch)>,
        /// The current log position of the replica's data directory, which the recipient records. See
        /// [`SignedPosition`](crate::peer::SignedPosition).
        pub log_position: LogPosition,
    }
}

/// A position in a node's commit log, given as a sequence number and the ID of the timeline that contains it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogPosition {
    /// The ID of the timeline that this log position belongs to, or 0 until that ID is persisted.
    pub timeline: u64,
    /// The sequence number up to which the log is synced.
    pub sequence: u64,
}

gramme_base::structs! { LogPosition { timeline: u64, sequence: u64 } }

/// A Merkle summary of a key range: the number of keys, and the sum of their clock digests modulo 2^128.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeDigest {
    pub count: u64,
    pub sum: u128,
}

gramme_base::structs! { RangeDigest { count: u64, sum: u128 } }

/// The outcome of a request to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaStatus {
    /// The request succeeded, and its effect will survive a power loss.
    DoneSynced,
    /// The request succeeded, and its effect will survive a process crash.
    DoneBuffered,
    /// Nothing was written, because the replica has already seen this version superseded.
    Superseded,
    /// The replica rejected the write because the actor of its version has been permanently retired.
    ActorRetired,
    /// The replica is overloaded. Nothing was changed.
    Overloaded,
    /// The replica is recovering and may lack acknowledged writes.
    Recovering,
    /// The replica rejects writes because its disk is nearly full.
    DiskFull,
    /// The replica rejected the request because the sender's cluster layout is outdated for this partition.
    StaleEpoch,
    /// The replica does not own the partition.
    NotOwner,
    /// The replica's disk failed.
    DiskError,
    /// The replica rejected the write because its version's timestamp is too far ahead of the replica's
    /// clock.
    Rejected,
    /// Other members have not yet confirmed that the replica's data was not rolled back.
    Unverified,
    /// The combined size of the key's versions is too large to store or send.
    TooLarge,
    /// The fallback has reached its limit of hints for the owner.
    HintsFull,
    /// The replica lacks layers that the sender left out of a patched collection. Nothing was changed.
    MissingLayers,
    /// The replica has not finished building the secondary index, or has not received its definition.
    IndexBuilding,
    /// The replica does not coordinate the key, or the read must wait for a lock or for earlier writes.
    Busy,
    /// A replica failure status that was added in a later software version and that this version does not
    /// recognize.
    Failed,
}

/// The durability level at which a replica acknowledges a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Acknowledge when the write will survive a power loss.
    Synced,
    /// Acknowledge when the write will survive a process crash.
    Buffered,
}

/// The priority of a request, which depends on whether a client is waiting for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Priority {
    /// A client is waiting for the request.
    #[default]
    Foreground,
    /// No client is waiting for the request, as with read repair, hinted handoff and partition transfers.
    Background,
}

/// The level of disk pressure on a node, which determines the writes that it accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskPressure {
    /// There is enough free disk space, so all writes are accepted.
    #[default]
    Normal,
    /// Only writes that add no data are accepted.
    Low,
    /// Only writes that free disk space are accepted, such as deletes.
    Critical,
    /// The node's disk is too full for any writes to be accepted.
    Full,
}

gramme_base::enums! {
    ReplicaStatus {
        DoneSynced = 1,
        DoneBuffered = 2,
        Superseded = 3,
        ActorRetired = 4,
        Overloaded = 5,
        Recovering = 6,
        DiskFull = 7,
        StaleEpoch = 8,
        NotOwner = 9,
        DiskError = 10,
        Rejected = 11,
        Unverified = 12,
        TooLarge = 13,
        HintsFull = 14,
        MissingLayers = 15,
        IndexBuilding = 16,
        Busy = 17,
        Failed = 255,
    } | Failed
    Durability { Synced = 1, Buffered = 2 }
    Priority { Foreground = 1, Background = 2 } | Background
    DiskPressure { Normal = 1, Low = 2, Full = 3, Critical = 4 } | Low
}
