//! The headers of requests to replicas and of their replies, and the outcomes.

use gramme_quorum::ActorEpoch;
use gramme_ring::{NodeId, PartitionId, change::LayoutId};

use crate::message::messages;

messages! {
    /// The header of every request about a partition.
    pub struct RequestHeader {
        /// The partition's epoch as the sender knows it.
        pub epoch: LayoutId,
        pub partition: PartitionId,
        /// The present point of the sender's directory. The recipient records it, see [`SignedPosition`](crate::peer::SignedPosition).
        pub log_position: LogPosition,
    }

    /// The header of every reply about a partition.
    pub struct ReplyHeader {
        pub status: ReplicaStatus,
        /// The partition's epoch as the replica knows it.
        pub epoch: LayoutId,
        /// The replica's tenure on the partition.
        pub actor_epoch: ActorEpoch,
        /// The replica's disk life: a random number that changes when data was lost or rolled back.
        pub disk_id: u64,
        /// In the reply to a write: the other members' tenures, as far as the replica knows them.
        pub known_epochs: Vec<(NodeId, ActorEpoch)>,
        /// The present point of the replica's directory. The recipient records it, see [`SignedPosition`](crate::peer::SignedPosition).
        pub log_position: LogPosition,
    }

    /// A point in a directory's history.
    pub struct LogPosition {
        /// The name of the directory's start. 0 until that is stored.
        pub timeline: u64,
        /// The synced end of its log.
        pub sequence: u64,
    }
}

/// The number of keys, and the sum of their clocks' digests modulo 2^128.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeDigest {
    pub count: u64,
    pub sum: u128,
}

gramme_base::structs! { RangeDigest { count: u64, sum: u128 } }

/// How a request to a replica went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaStatus {
    /// Done, and it will survive a loss of power.
    DoneSynced,
    /// Done, and it will survive the end of the process.
    DoneBuffered,
    /// Nothing to do: the replica has seen the version and what replaced it.
    Superseded,
    /// Refused: the tenure of the version's writer is closed.
    ActorRetired,
    /// The replica has too much to do. Nothing was done.
    Overloaded,
    /// The replica may lack acknowledged writes.
    Recovering,
    /// The replica takes no writes: its disk is nearly full.
    DiskFull,
    /// The sender's epoch is outdated.
    StaleEpoch,
    /// The replica does not own the partition.
    NotOwner,
    /// The replica's disk failed.
    DiskError,
    /// The version's stamp is too far ahead of the replica's clock.
    Rejected,
    /// Other members have not yet confirmed that the replica's data is not outdated.
    Unverified,
    /// The key's versions together are too large to be stored or sent.
    TooLarge,
    /// The fallback's limit of hints for the owner is reached.
    HintsFull,
    /// A failure that this version does not know.
    Failed,
}

/// When a replica acknowledges a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// When it will survive a loss of power.
    Synced,
    /// When it will survive the end of the process.
    Buffered,
}

/// Whether a client waits for a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Priority {
    /// A client does.
    #[default]
    Foreground,
    /// No client does: repair, handoff, transfer.
    Background,
}

/// What a node's disk has room for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskPressure {
    /// Everything.
    #[default]
    Normal,
    /// Only writes that free space: deletes, and repairs without a value.
    Low,
    /// Nothing.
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
        Failed = 255,
    } | Failed
    Durability { Synced = 1, Buffered = 2 }
    Priority { Foreground = 1, Background = 2 } | Background
    DiskPressure { Normal = 1, Low = 2, Full = 3 } | Low
}
