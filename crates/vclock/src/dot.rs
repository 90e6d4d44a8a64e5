//! The name of one write.

use core::fmt;

/// Who writes: a random 64-bit id. Best drawn anew at every start, and never resumed.
///
/// The paper uses the node's name here. A node that comes back with an old disk would then issue counters
/// that it has issued before, and two different writes would carry one name; a new id cannot. In the store, an actor is one
/// start of one node on one partition.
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

/// One write: the `counter`-th of its `actor`, counted from 1 over all that the actor writes to.
///
/// ```
/// use gramme_vclock::{Actor, Dot};
/// assert_eq!(Dot::new(Actor(0xab), 17).to_string(), "00000000000000ab:17");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Dot {
    /// Who wrote.
    pub actor: Actor,
    /// The write's sequence number, from 1.
    pub counter: u64,
}

impl Dot {
    /// Names write number `counter` of `actor`.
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
