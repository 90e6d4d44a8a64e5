//! The requests with which a command on several keys gets one place in the order of each key.

use std::sync::Arc;

use gramme_base::planted;
use gramme_object::Key;
use gramme_wire::peer::{LockMode, LockTicket};

/// A client request to lock keys at their coordinators. The client must end it with a [`ClientUnlock`].
#[derive(Clone, Debug)]
pub struct ClientLock {
    /// The keys in ascending order, without repetitions.
    pub keys: Arc<[(Key, LockMode)]>,
    pub purpose: LockPurpose,
    pub timeout_ms: u32,
}

/// The use of some locks, which determines when a request does without them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LockPurpose {
    /// As `Block`, but nothing is locked if all keys have `ordering=relaxed`.
    Ordering,
    /// Requests that do not depend on each other. They run without locks instead of waiting for a failover.
    Block,
    /// Requests that depend on earlier replies. They wait for a failover, and fail unless every key can be locked.
    Program,
}

/// The result of a [`ClientLock`].
#[derive(Clone, Debug)]
pub struct LockGrant {
    pub set: u64,
    pub turn: u8,
    /// The ticket for each key of the request, or `None` if the key is not locked.
    pub tickets: Vec<Option<LockTicket>>,
}

impl LockGrant {
    /// Returns the result of a request for some `keys` that locks none of them, and needs no [`ClientUnlock`].
    #[must_use]
    pub fn none(keys: usize) -> Self {
        Self { set: 0, turn: 0, tickets: vec![None; keys] }
    }
}

/// A client request to release keys of a [`LockGrant`].
#[derive(Clone, Debug)]
pub struct ClientUnlock {
    pub set: u64,
    pub turn: u8,
    /// The positions of the keys in the request.
    pub keys: Vec<usize>,
    /// Whether all other keys were released before, or by a put.
    pub is_last: bool,
}

/// What a get knows about the time at which its result was the key's current value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Validity {
    /// The get did not need the key's coordinator, or could not reach it.
    #[default]
    Unordered,
    /// The result was current at some time during the get.
    Instant,
    /// The result was current at all times after `since_us` and up to `until_us`, on the node's monotonic clock.
    Interval { since_us: u64, until_us: u64 },
}

/// Checks that the results of several gets were current at the same time, so that they need no locks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Snapshot {
    gets: usize,
    common: Validity,
}

impl Snapshot {
    /// Adds the result of a get.
    pub fn add(&mut self, validity: Validity) {
        self.gets += usize::from(validity != Validity::Unordered);
        self.common = match (self.common, validity) {
            (Validity::Unordered, other) | (other, Validity::Unordered) => other,
            (Validity::Instant, _) | (_, Validity::Instant) => Validity::Instant,
            (
                Validity::Interval { since_us, until_us },
                Validity::Interval { since_us: since, until_us: until },
            ) => Validity::Interval { since_us: since_us.max(since), until_us: until_us.min(until) },
        };
    }

    /// Returns `true` if there was a time at which all results were current.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        self.gets <= 1
            || matches!(self.common, Validity::Interval { since_us, until_us } if since_us < until_us)
            || planted!(ConfirmEachKeyAlone)
    }
}
