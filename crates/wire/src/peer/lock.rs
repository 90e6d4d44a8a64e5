//! The locks that order requests on several keys, and the place of a put among the other requests for its key.

use gramme_object::{Key, Projection, Timestamp};
use gramme_ring::NodeId;

use crate::message::messages;

/// One attempt to lock some keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockId {
    /// The node whose clients hold the lock.
    pub node: NodeId,
    /// The ID of the set of keys at that node. It is also the request ID of the messages.
    pub set: u64,
    pub attempt: u32,
}

/// The right of one client to use a locked key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockTicket {
    pub lock: LockId,
    /// The node that has granted the lock.
    pub coordinator: NodeId,
    /// The position among the clients that share the lock, and use it one after another.
    pub turn: u8,
    /// Whether all earlier writes of the key have ended, so that any quorum has its current value.
    pub is_settled: bool,
    /// The time at which the client had all its locks. Its private copies begin then, so that no key expires between two commands.
    pub locked_at: Timestamp,
}

/// A key, and the access that a lock gives to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockedKey {
    /// The key's position on the ring, which selects the shard.
    pub hash: u64,
    pub key: Key,
    pub mode: LockMode,
}

/// The access that a lock gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LockMode {
    /// The key does not change, and other readers can lock it too.
    Read,
    /// No other request sees or changes the key.
    Write,
}

/// The purpose of a [`Lock`] message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockAction {
    /// Locks the keys that are free.
    Try,
    /// Locks each key as soon as it is free.
    Wait,
    /// Ends some turns, or cancels a wait. There is no reply.
    Release,
}

/// A coordinator's answer for one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockOutcome {
    /// The key is locked. This answer is repeated while the lock lasts, in case a release was lost.
    Granted {
        is_settled: bool,
    },
    Taken,
    /// The recipient does not coordinate the key.
    Moved,
}

messages! {
    /// A request to lock or release keys that have one coordinator. Each shard passes the other shards' keys on.
    pub struct Lock {
        pub lock: LockId,
        /// The coordinator. Any other recipient relays the message to it.
        pub coordinator: NodeId,
        pub action: LockAction,
        /// The turns that the action concerns, one per bit.
        pub turns: u64,
        /// Whether a key is granted only once its earlier puts have ended.
        pub awaits_writes: bool,
        pub keys: Vec<LockedKey>,
    }

    /// One shard's reply to [`Lock`]. A recipient other than the lock's node relays it.
    pub struct LockReply {
        pub lock: LockId,
        pub coordinator: NodeId,
        pub outcomes: Vec<(LockedKey, LockOutcome)>,
    }
}

/// The place of a put among the other requests for its key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum PutOrder {
    /// The put waits until the key is not locked.
    #[default]
    Queued,
    /// The put runs at any owner, because the key's coordinator seems to have failed.
    Unordered,
    /// The put writes nothing, and ends when all earlier puts have.
    Barrier,
    Locked(LockTicket, LockedStep),
}

/// The purpose of a put by the holder of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockedStep {
    /// As [`PutOrder::Barrier`].
    Barrier,
    Write,
    /// A write that also ends the holder's turn.
    LastWrite,
    /// Runs the commands on a private copy of the key, which the coordinator keeps until the lock ends.
    Run {
        is_first: bool,
    },
    /// Returns the value of the private copy, or an excerpt.
    Read {
        is_first: bool,
        projection: Option<Box<Projection>>,
    },
    /// Stores the private copy.
    Commit,
}

gramme_base::structs! {
    LockId { node: NodeId, set: u64, attempt: u32 }
    LockTicket { lock: LockId, coordinator: NodeId, turn: u8, is_settled: bool, locked_at: Timestamp }
    LockedKey { hash: u64, key: Key, mode: LockMode }
}

gramme_base::enums! {
    LockMode { Read = 0, Write = 1 }
    LockAction { Try = 0 => SECOND, Wait = 1 => SECOND, Release = 2 => SECOND }
    LockOutcome { Granted { is_settled } = 0 => SECOND, Taken = 1 => SECOND, Moved = 2 => SECOND }
    PutOrder { Queued = 0, Unordered = 1, Barrier = 2, Locked(ticket, step) = 3 }
    LockedStep {
        Barrier = 0, Write = 1, LastWrite = 2, Run { is_first } = 3, Read { is_first, projection } = 4, Commit = 5,
    }
}

impl PutOrder {
    /// Returns the ticket of a put by the holder of a lock.
    #[must_use]
    pub const fn ticket(&self) -> Option<LockTicket> {
        if let Self::Locked(ticket, _) = self { Some(*ticket) } else { None }
    }

    /// Returns `true` if the put only waits for earlier ones.
    #[must_use]
    pub const fn is_barrier(&self) -> bool {
        matches!(self, Self::Barrier | Self::Locked(_, LockedStep::Barrier))
    }

    /// Returns `true` if the put uses a private copy, and therefore fails without its lock.
    #[must_use]
    pub const fn uses_copy(&self) -> bool {
        matches!(self, Self::Locked(_, LockedStep::Run { .. } | LockedStep::Read { .. } | LockedStep::Commit))
    }

    /// Returns `true` if the put creates a private copy.
    #[must_use]
    pub const fn begins_copy(&self) -> bool {
        matches!(
            self,
            Self::Locked(_, LockedStep::Run { is_first: true } | LockedStep::Read { is_first: true, .. })
        )
    }

    /// Makes a put continue like one without a lock.
    pub fn drop_ticket(&mut self) {
        if self.ticket().is_some() {
            *self = if self.is_barrier() { Self::Barrier } else { Self::Queued };
        }
    }
}
