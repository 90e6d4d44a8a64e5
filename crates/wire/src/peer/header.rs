//! The headers of requests to replicas and of their replies, and the outcomes.

use gramme_quorum::Tenure;
use gramme_ring::{NodeId, PartitionId, change::Rank};

use crate::message::messages;

messages! {
    /// The header of every request about a partition.
    pub struct RequestHeader {
        /// The partition's epoch as the sender knows it.
        pub epoch: Rank,
        pub partition: PartitionId,
        /// The present point of the sender's directory. The recipient records it, see [`Standing`](crate::peer::Standing).
        pub point: Point,
    }

    /// The header of every reply about a partition.
    pub struct ReplyHeader {
        pub status: Status,
        /// The partition's epoch as the replica knows it.
        pub epoch: Rank,
        /// The replica's tenure on the partition.
        pub tenure: Tenure,
        /// The replica's disk life: a random number that changes when data was lost or rolled back.
        pub life: u64,
        /// In the reply to a write: the other members' tenures, as far as the replica knows them.
        pub known: Vec<(NodeId, Tenure)>,
        /// The present point of the replica's directory. The recipient records it, see [`Standing`](crate::peer::Standing).
        pub point: Point,
    }

    /// A point in a directory's history.
    pub struct Point {
        /// The name of the directory's start. 0 until that is stored.
        pub start: u64,
        /// The synced end of its log.
        pub position: u64,
    }
}

/// The number of keys, and the sum of their clocks' digests modulo 2^128.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sum {
    pub count: u64,
    pub sum: u128,
}

gramme_base::structs! { Sum { count: u64, sum: u128 } }

/// How a request to a replica went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// Done, and it will survive a loss of power.
    DoneSynced,
    /// Done, and it will survive the end of the process.
    DoneBuffered,
    /// Nothing to do: the replica has seen the version and what replaced it.
    Covered,
    /// Refused: the tenure of the version's writer is closed.
    Closed,
    /// The replica has too much to do. Nothing was done.
    Busy,
    /// The replica may lack acknowledged writes.
    Amnesiac,
    /// The replica takes no writes: its disk is nearly full.
    WriteStopped,
    /// The sender's epoch is outdated.
    Stale,
    /// The replica does not own the partition.
    NotOwner,
    /// The replica's disk failed.
    DiskError,
    /// The version's stamp is too far ahead of the replica's clock.
    Refused,
    /// Other members have not yet confirmed that the replica's data is not outdated.
    Unproven,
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
pub enum Class {
    /// A client does.
    #[default]
    Foreground,
    /// No client does: repair, handoff, transfer.
    Background,
}

/// What a node's disk has room for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Room {
    /// Everything.
    #[default]
    Enough,
    /// Only writes that free space: deletes, and repairs without a value.
    Low,
    /// Nothing.
    None,
}

gramme_base::enums! {
    Status {
        DoneSynced = 1,
        DoneBuffered = 2,
        Covered = 3,
        Closed = 4,
        Busy = 5,
        Amnesiac = 6,
        WriteStopped = 7,
        Stale = 8,
        NotOwner = 9,
        DiskError = 10,
        Refused = 11,
        Unproven = 12,
        TooLarge = 13,
        HintsFull = 14,
        Failed = 255,
    } | Failed
    Durability { Synced = 1, Buffered = 2 }
    Class { Foreground = 1, Background = 2 } | Background
    Room { Enough = 1, Low = 2, None = 3 } | Low
}
