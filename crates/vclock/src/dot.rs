//! Actors and dots, which uniquely identify writes.

use core::fmt;

/// A random 64-bit ID that identifies a writer. Preferably generate a new one at every restart and never
/// reuse it.
///
/// The Dynamo paper uses the node's name instead. A node that restarts with an old disk would then reissue
/// counters, and two different writes would have the same dot. A new ID prevents this. In Gramme, an actor is
/// one run of one node on one partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Actor(pub u64);

#[cfg(feature = "serde")]
gramme_base::serde_id!(Actor);

impl fmt::Debug for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The unique ID of one write: an actor and that actor's sequence number for the write.
///
/// Sequence numbers start at 1 and are shared across all keys that the actor writes to.
///
/// ```
/// use gramme_vclock::{Actor, Dot};
/// assert_eq!(Dot::new(Actor(0xab), 17).to_string(), "00000000000000ab:17");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Dot {
    /// The actor that issued the write.
    pub actor: Actor,
    /// The write's sequence number, starting at 1.
    pub counter: u64,
}

impl Dot {
    /// Creates a dot, the unique ID of one write, from the writer's ID `actor` and its sequence number
    /// `counter`.
    #[must_use]
    pub const fn new(actor: Actor, counter: u64) -> Self {
        Self { actor, counter }
    }
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.actor, self.counter)
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
