//! Causal contexts: what their holders have read.

use gramme_base::planted;

use crate::{Actor, Dot, VersionVector};

/// Sorted. A context often has one for a moment, until a vector entry covers it.
pub(crate) type ExtraDots = smallvec::SmallVec<[Dot; 1]>;

/// A causal context: a version vector, and the dots outside it.
///
/// A reader gets it with the versions it covers and sends it back with the write that replaces them. The
/// outside dots are exact. A vector entry is not: it speaks of the dots of *this key* up to its counter,
/// whichever those are.
///
/// ```
/// use gramme_vclock::{Actor, Context, Dot};
/// let mut context = Context::new();
/// context.insert(Dot::new(Actor(1), 1));
/// context.insert(Dot::new(Actor(1), 2));
/// // 1 and 2 are neighbours, but the gap is not closed: each stays an exact dot.
/// assert_eq!((context.vector().len(), context.extra_dots().len()), (0, 2));
/// context.advance(Actor(1), 2);
/// assert_eq!((context.vector().len(), context.extra_dots().len()), (1, 0));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(from = "Parts"))]
pub struct Context {
    vector: VersionVector,
    /// Sorted; none is covered by `vector`.
    extra_dots: ExtraDots,
}

/// What a context is read from, in any order.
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
    /// The context of someone who has read nothing.
    #[must_use]
    pub const fn new() -> Self {
        Self { vector: VersionVector::new(), extra_dots: ExtraDots::new_const() }
    }

    /// The parts as they are stored: `outside` sorted, without what `vector` covers.
    pub(crate) const fn from_parts(vector: VersionVector, extra_dots: ExtraDots) -> Self {
        Self { vector, extra_dots }
    }

    /// Whether the holder has read `dot`, or something that replaced it.
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        self.vector.covers(dot) || self.extra_dots.binary_search(&dot).is_ok()
    }

    /// Whether it covers `dot` or a later one of the same actor.
    pub(crate) fn covers_or_exceeds(&self, dot: Dot) -> bool {
        let at = self.extra_dots.partition_point(|extra_dots| *extra_dots < dot);
        self.vector.covers(dot)
            || self.extra_dots.get(at).is_some_and(|extra_dots| extra_dots.actor == dot.actor)
    }

    /// Whether everything that `other` covers is covered here too.
    ///
    /// An entry of `other`'s vector counts as covered only by an entry of ours: dots, however many, do not
    /// add up to a prefix.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        self.vector.descends(&other.vector) && other.extra_dots.iter().all(|&dot| self.covers(dot))
    }

    /// The part of `other` that is covered here too: its entries by entries of ours, its dots by anything.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let mut part: Self = other.extra_dots.iter().copied().filter(|&dot| self.covers(dot)).collect();
        let entries = other.vector.iter().filter(|&(actor, counter)| self.vector.get(actor) >= counter);
        entries.for_each(|(actor, counter)| part.advance(actor, counter));
        part
    }

    /// Adds one dot, exactly. Closes no gap.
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

    /// Raises the vector's entry of `actor`, and drops the outside dots that it now covers.
    ///
    /// Sound only where the caller knows every live dot of `actor` on this key up to `counter` to be either
    /// in the state that carries this context or replaced by it.
    pub fn advance(&mut self, actor: Actor, counter: u64) {
        self.vector.advance(actor, counter);
        self.drop_covered();
    }

    /// Adds all that `other` covers. O(n + m).
    pub fn join(&mut self, other: &Self) {
        self.vector.join(&other.vector);
        if !other.extra_dots.is_empty() {
            let ours = core::mem::take(&mut self.extra_dots);
            self.extra_dots = union(&ours, &other.extra_dots);
        }
        self.drop_covered();
    }

    /// Drops the outside dots that `keep` refuses: they are no longer covered.
    pub fn retain_extra_dots(&mut self, mut keep: impl FnMut(Dot) -> bool) {
        self.extra_dots.retain(|dot| keep(*dot));
    }

    /// The part that is about one actor.
    #[must_use]
    pub fn for_actor(&self, actor: Actor) -> Self {
        let extra_dots = self.extra_dots.iter().filter(|dot| dot.actor == actor);
        let mut filtered: Self = extra_dots.copied().collect();
        filtered.advance(actor, self.vector.get(actor));
        filtered
    }

    /// The actors in it. One may come twice.
    pub fn actors(&self) -> impl Iterator<Item = Actor> {
        self.vector.iter().map(|(actor, _)| actor).chain(self.extra_dots.iter().map(|dot| dot.actor))
    }

    /// The inexact part.
    #[must_use]
    pub const fn vector(&self) -> &VersionVector {
        &self.vector
    }

    /// The exact dots that the vector does not cover, sorted.
    #[must_use]
    pub fn extra_dots(&self) -> &[Dot] {
        &self.extra_dots
    }

    /// Vector entries and outside dots together: what the context costs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.vector.len() + self.extra_dots.len()
    }

    /// Whether it covers nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn drop_covered(&mut self) {
        let vector = &self.vector;
        self.extra_dots.retain(|dot| !vector.covers(*dot));
    }
}

/// The dots of two sorted lists, each once, sorted.
fn union(ours: &[Dot], theirs: &[Dot]) -> ExtraDots {
    let mut all = ExtraDots::with_capacity(ours.len() + theirs.len());
    let (mut ours, mut theirs) = (ours, theirs);
    while let (Some((a, after_a)), Some((b, after_b))) = (ours.split_first(), theirs.split_first()) {
        all.push(*a.min(b));
        if a <= b {
            ours = after_a;
        }
        if b <= a {
            theirs = after_b;
        }
    }
    all.extend_from_slice(ours);
    all.extend_from_slice(theirs);
    all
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
