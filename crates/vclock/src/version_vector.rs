//! Version vectors, which store the highest counter of each actor.

#[cfg(feature = "serde")]
use alloc::vec::Vec;
use core::cmp::Ordering;

use crate::{Actor, Dot};

/// A version vector, which maps each actor to the counter up to which all of its writes to one key are
/// covered.
///
/// Entries are sorted by actor and are never 0. Lookups take O(log n) time, and joins O(n + m).
///
/// Vectors are partially ordered: `a >= b` if `a` [descends](Self::descends) from `b`. `partial_cmp` returns
/// `None` for concurrent vectors, and takes O((n + m) log(n + m)) time.
///
/// ```
/// use gramme_vclock::{Actor, VersionVector};
/// let vector = |a, b| VersionVector::from_iter([(Actor(1), a), (Actor(2), b)]);
/// assert!(vector(1, 0) < vector(1, 1));
/// assert_eq!(vector(2, 0).partial_cmp(&vector(1, 1)), None);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(from = "Vec<(Actor, u64)>", into = "Vec<(Actor, u64)>"))]
pub struct VersionVector {
    entries: Entries,
}

/// The entries of a version vector. Two are stored inline, because most keys are written through one or two
/// nodes.
pub(crate) type Entries = smallvec::SmallVec<(Actor, u64), 2>;

impl VersionVector {
    /// Creates an empty version vector, which covers no dots.
    #[must_use]
    pub const fn new() -> Self {
        Self { entries: Entries::new() }
    }

    /// Creates a vector from entries that are sorted by actor, with no duplicate actors and no zero counters.
    pub(crate) const fn from_sorted(entries: Entries) -> Self {
        Self { entries }
    }

    /// Returns the counter of `actor`, or 0 if it has no entry.
    #[must_use]
    pub fn get(&self, actor: Actor) -> u64 {
        self.position(actor).map_or(0, |at| self.entries[at].1)
    }

    /// Returns `true` if the version vector covers the write `dot`, meaning that its entry for that writer is
    /// at least the write's counter.
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        self.get(dot.actor) >= dot.counter
    }

    /// Advances the entry of `actor` to `counter`, if it is lower.
    pub fn advance(&mut self, actor: Actor, counter: u64) {
        if counter == 0 {
            return;
        }
        match self.position(actor) {
            Ok(at) => self.entries[at].1 = self.entries[at].1.max(counter),
            Err(at) => self.entries.insert(at, (actor, counter)),
        }
    }

    /// Sets each entry to the maximum of this vector's and `other`'s.
    pub fn join(&mut self, other: &Self) {
        if other.entries.iter().all(|&(actor, _)| self.position(actor).is_ok()) {
            // Fast path: there are usually no new actors to insert.
            for &(actor, counter) in &other.entries {
                self.advance(actor, counter);
            }
            return;
        }
        let mut joined = Entries::with_capacity(self.entries.len() + other.entries.len());
        let mut ours = self.entries.as_slice();
        let mut theirs = other.entries.as_slice();
        while let (Some((a, after_a)), Some((b, after_b))) = (ours.split_first(), theirs.split_first()) {
            joined.push(match a.0.cmp(&b.0) {
                Ordering::Less => *a,
                Ordering::Equal => *a.max(b),
                Ordering::Greater => *b,
            });
            if a.0 <= b.0 {
                ours = after_a;
            }
            if b.0 <= a.0 {
                theirs = after_b;
            }
        }
        joined.extend(ours);
        joined.extend(theirs);
        self.entries = joined;
    }

    /// Returns `true` if every entry of `other` is at most the corresponding entry of `self`.
    ///
    /// This is the ancestry test of the Dynamo paper (section 4.4). If it holds, the version with clock
    /// `other` may be discarded.
    #[must_use]
    pub fn descends(&self, other: &Self) -> bool {
        other.entries.iter().all(|&(actor, counter)| self.get(actor) >= counter)
    }

    /// Returns an iterator over the entries, sorted by actor.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Actor, u64)> + '_ {
        self.entries.iter().copied()
    }

    /// Returns the number of actors that have an entry.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns `true` if the vector has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn position(&self, actor: Actor) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&actor, |&(actor, _)| actor)
    }
}

impl PartialOrd for VersionVector {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        causal_order(self.descends(other), other.descends(self))
    }
}

/// Returns the order of two clocks, given whether each includes the other.
///
/// The result agrees with the derived `PartialEq` because clocks are always normalized: entries and dots are
/// sorted and distinct, no entry is 0, and no extra dot is covered by an entry. Clocks that include each other
/// therefore have the same fields.
pub(crate) const fn causal_order(includes: bool, is_included: bool) -> Option<Ordering> {
    match (includes, is_included) {
        (true, true) => Some(Ordering::Equal),
        (true, false) => Some(Ordering::Greater),
        (false, true) => Some(Ordering::Less),
        (false, false) => None,
    }
}

#[cfg(feature = "serde")]
impl From<Vec<(Actor, u64)>> for VersionVector {
    fn from(mut entries: Vec<(Actor, u64)>) -> Self {
        // Sort by actor, with each actor's highest counter first.
        entries.sort_unstable_by(|a, b| (a.0, b.1).cmp(&(b.0, a.1)));
        entries.dedup_by_key(|(actor, _)| *actor);
        entries.retain(|(_, counter)| *counter > 0);
        Self { entries: entries.into() }
    }
}

#[cfg(feature = "serde")]
impl From<VersionVector> for Vec<(Actor, u64)> {
    fn from(vector: VersionVector) -> Self {
        vector.entries.into_vec()
    }
}

impl FromIterator<(Actor, u64)> for VersionVector {
    fn from_iter<I: IntoIterator<Item = (Actor, u64)>>(entries: I) -> Self {
        let mut vector = Self::new();
        for (actor, counter) in entries {
            vector.advance(actor, counter);
        }
        vector
    }
}
