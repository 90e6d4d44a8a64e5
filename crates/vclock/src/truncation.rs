//! Vector clock truncation from the Dynamo paper (section 4.4), for comparison only. Gramme does not use it.
//!
//! The paper bounds a clock by dropping its oldest entry, by wall-clock time, once there are more than about
//! ten. It notes that this can make a descendant appear concurrent. Worse, two replicas that truncate at
//! different times remain permanently unequal, because neither state supersedes the other. In Gramme,
//! contexts stay short because a coordinator advances its own entry instead
//! ([`VersionSet::advance_own_entry`]).
//!
//! [`VersionSet::advance_own_entry`]: crate::VersionSet::advance_own_entry

use alloc::vec::Vec;

use crate::{Actor, VersionVector};

/// The maximum number of vector clock entries that the Dynamo paper suggests ("say 10").
pub const THRESHOLD: usize = 10;

/// A vector clock entry with the wall-clock time of its actor's last write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimestampedEntry {
    /// The actor that the entry belongs to.
    pub actor: Actor,
    /// The write counter of the actor in this vector clock entry.
    pub counter: u64,
    /// The time at which the actor last advanced this entry, in milliseconds on its wall clock.
    pub millis: u64,
}

/// Drops the oldest entries of `clock` until at most `threshold` remain, and returns them as a version
/// vector.
///
/// ```
/// use gramme_vclock::{truncation::{TimestampedEntry, truncate}, Actor};
/// let entry = |actor, millis| TimestampedEntry { actor: Actor(actor), counter: 1, millis };
/// let short = truncate(vec![entry(1, 30), entry(2, 10), entry(3, 20)], 2);
/// assert_eq!(short.iter().map(|(actor, _)| actor.0).collect::<Vec<_>>(), [1, 3]);
/// ```
#[must_use]
pub fn truncate(mut clock: Vec<TimestampedEntry>, threshold: usize) -> VersionVector {
    clock.sort_by_key(|entry| (entry.millis, entry.actor));
    let excess = clock.len().saturating_sub(threshold);
    clock.into_iter().skip(excess).map(|entry| (entry.actor, entry.counter)).collect()
}
