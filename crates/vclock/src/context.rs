//! Causal contexts, which record the versions that a reader or replica has observed.

use core::cmp::Ordering;

use gramme_base::planted;

use crate::version_vector::causal_order;
use crate::{Actor, Dot, VersionVector};

/// A sorted list of the individual dots in a causal context that its version vector does not cover.
///
/// One dot is stored inline, because a context often has one briefly, until a vector entry covers it.
pub(crate) type ExtraDots = smallvec::SmallVec<Dot, 1>;

/// A causal context, which records the writes that a client or replica has observed as a version vector plus
/// individual dots.
///
/// A read returns a context with the versions that it covers, and the client sends it back with the write
/// that supersedes them. Extra dots are exact. A vector entry is not: it covers whichever of the actor's dots
/// up to its counter belong to *this key*.
///
/// ```
/// use gramme_vclock::{Actor, Context, Dot};
/// let mut context = Context::new();
/// context.insert(Dot::new(Actor(1), 1));
/// context.insert(Dot::new(Actor(1), 2));
/// // Consecutive dots are not folded into the vector: each remains an exact dot.
/// assert_eq!((context.vector().len(), context.extra_dots().len()), (0, 2));
/// context.advance(Actor(1), 2);
/// assert_eq!((context.vector().len(), context.extra_dots().len()), (1, 0));
/// ```
///
/// # Ordering
///
/// The contexts of one key are partially ordered: `a >= b` if `a` [includes](Self::includes) `b`. `partial_cmp`
/// returns `None` for concurrent contexts, and `Some(Equal)` exactly if `a == b`. It takes
/// O((n + m) log(n + m)) time.
///
/// ```
/// use gramme_vclock::{Actor, DotGenerator, VersionSet};
/// let (mut ours, mut theirs) = (VersionSet::new(), VersionSet::new());
/// ours.overwrite(&mut DotGenerator::new(Actor(1)), "tea")?;
/// theirs.overwrite(&mut DotGenerator::new(Actor(2)), "coffee")?;
/// assert_eq!(ours.context().partial_cmp(theirs.context()), None);
/// ours.merge(&theirs);
/// assert!(ours.context() > theirs.context());
/// # Ok::<(), gramme_vclock::DotReusedError>(())
/// ```
///
/// A vector entry is greater than any set of extra dots that it covers, even if the set has no gaps.
///
/// Removing a version creates no dot, so a set whose context is not greater than yours may still have removed
/// a version that you hold. Do not skip a merge because of the order of two contexts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(from = "Parts"))]
pub struct Context {
    vector: VersionVector,
    /// The sorted dots in a causal context that its version vector does not cover.
    extra_dots: ExtraDots,
}

/// The deserialized fields of a context, before they are sorted and normalized.
#[cfg(feature = "serde")]
#[derive(serde::Deserialize)]
struct Parts {
    vector: VersionVector,
    extra_dots: alloc::vec::Vec<Dot>,
}

#[cfg(feature = "serde")]
impl From<Parts> for Context {
    fn from(Parts { vector, mut extra_dots }: Parts) -> Self {
        extra_dots.sort_unstable();
        extra_dots.dedup();
        let mut context = Self { vector, extra_dots: extra_dots.into() };
        context.drop_covered();
        context
    }
}

impl Context {
    /// Creates an empty context, which covers no versions.
    #[must_use]
    pub const fn new() -> Self {
        Self { vector: VersionVector::new(), extra_dots: ExtraDots::new() }
    }

    /// Creates a causal context from a stored version vector and the extra dots beyond it. `extra_dots` must
    /// be sorted and not covered by `vector`.
    pub(crate) const fn from_parts(vector: VersionVector, extra_dots: ExtraDots) -> Self {
        Self { vector, extra_dots }
    }

    /// Returns `true` if the context covers `dot`: its holder has observed that write or one that superseded
    /// it.
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        self.vector.covers(dot) || self.extra_dots.binary_search(&dot).is_ok()
    }

    /// Returns `true` if the causal context covers the write `dot` or a later write of the same actor.
    pub(crate) fn covers_or_exceeds(&self, dot: Dot) -> bool {
        let at = self.extra_dots.partition_point(|extra_dots| *extra_dots < dot);
        self.vector.covers(dot)
            || self.extra_dots.get(at).is_some_and(|extra_dots| extra_dots.actor == dot.actor)
    }

    /// Returns `true` if this context covers everything that `other` covers.
    ///
    /// A vector entry of `other` is covered only by a vector entry of `self`, never by extra dots.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        self.vector.descends(&other.vector) && other.extra_dots.iter().all(|&dot| self.covers(dot))
    }

    /// Returns a causal context with those version vector entries and individual dots of `other` that this
    /// context fully covers.
    ///
    /// Vector entries must be covered by vector entries. Extra dots may be covered by either entries or dots.
    #[must_use]
    #[doc(hidden)]
    pub fn intersection(&self, other: &Self) -> Self {
        let mut part: Self = other.extra_dots.iter().copied().filter(|&dot| self.covers(dot)).collect();
        let entries = other.vector.iter().filter(|&(actor, counter)| self.vector.get(actor) >= counter);
        for (actor, counter) in entries {
            part.advance(actor, counter);
        }
        part
    }

    /// Adds exactly one dot to the causal context, without advancing the version vector.
    pub fn insert(&mut self, dot: Dot) {
        if planted!(AdvanceToDot) {
            return self.advance(dot.actor, dot.counter);
        }
        if self.vector.covers(dot) {
            return;
        }
        if let Err(at) = self.extra_dots.binary_search(&dot) {
            self.extra_dots.insert(at, dot);
        }
    }

    /// Raises the causal context's version vector entry for the writer `actor` to `counter`, and drops the
    /// individual dots that it now covers.
    ///
    /// This is correct only if every live dot of `actor` on this key, up to `counter`, is either contained in
    /// or superseded by the state that carries this context.
    pub fn advance(&mut self, actor: Actor, counter: u64) {
        self.vector.advance(actor, counter);
        self.drop_covered();
    }

    /// Extends the context to cover everything that `other` covers. Takes O(n + m) time.
    pub fn join(&mut self, other: &Self) {
        self.vector.join(&other.vector);
        if !other.extra_dots.is_empty() {
            let ours = core::mem::take(&mut self.extra_dots);
            self.extra_dots = union(&ours, &other.extra_dots);
        }
        self.drop_covered();
    }

    /// Retains only the causal context's extra dots for which `keep`
    /// returns `true`. The other dots are no longer covered.
    #[doc(hidden)]
    pub fn retain_extra_dots(&mut self, mut keep: impl FnMut(Dot) -> bool) {
        self.extra_dots.retain(|dot| keep(*dot));
    }

    /// Returns the part of the causal context that concerns the writer `actor`: its version vector entry and
    /// its individual dots.
    #[must_use]
    #[doc(hidden)]
    pub fn for_actor(&self, actor: Actor) -> Self {
        let extra_dots = self.extra_dots.iter().filter(|dot| dot.actor == actor);
        let mut filtered: Self = extra_dots.copied().collect();
        filtered.advance(actor, self.vector.get(actor));
        filtered
    }

    /// Returns the actors that appear in the causal context, possibly with duplicates.
    pub fn actors(&self) -> impl Iterator<Item = Actor> {
        self.vector.iter().map(|(actor, _)| actor).chain(self.extra_dots.iter().map(|dot| dot.actor))
    }

    /// Returns the context's version vector.
    #[must_use]
    pub const fn vector(&self) -> &VersionVector {
        &self.vector
    }

    /// Returns the causal context's individual dots that its version vector does not cover, in sorted order.
    #[must_use]
    pub fn extra_dots(&self) -> &[Dot] {
        &self.extra_dots
    }

    /// Returns the size of the causal context, as its number of version vector entries plus individual dots.
    #[must_use]
    pub fn len(&self) -> usize {
        self.vector.len() + self.extra_dots.len()
    }

    /// Returns `true` if the causal context covers no writes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn drop_covered(&mut self) {
        let vector = &self.vector;
        self.extra_dots.retain(|dot| !vector.covers(*dot));
    }
}

/// Returns the sorted union of two sorted lists of dots.
fn union(ours: &[Dot], theirs: &[Dot]) -> ExtraDots {
    let mut all = ExtraDots::with_capacity(ours.len() + theirs.len());
    let mut ours = ours;
    let mut theirs = theirs;
    while let (Some((a, after_a)), Some((b, after_b))) = (ours.split_first(), theirs.split_first()) {
        all.push(*a.min(b));
        if a <= b {
            ours = after_a;
        }
        if b <= a {
            theirs = after_b;
        }
    }
    all.extend(ours);
    all.extend(theirs);
    all
}

impl PartialOrd for Context {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        causal_order(self.includes(other), other.includes(self))
    }
}

impl FromIterator<Dot> for Context {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        let mut context = Self::new();
        for dot in dots {
            context.insert(dot);
        }
        context
    }
}
