//! One node's share of a counter, hash field or score.
//!
//! A count is the running total of its writer's increments. Removing it would also remove the increments that the writer makes
//! before it learns of the removal. From cluster version 2 on, another node therefore only records the total that it has *taken*.
//! A count from which everything is taken is *hidden*: reads ignore it, but it stays until its writer no longer adds to it.

use gramme_base::planted;
use gramme_vclock::Actor;

use crate::Timestamp;
use crate::score::ScoreSum;

/// The running total of one node's increments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Count<T = i128> {
    /// The only actor that may update the total.
    pub(crate) writer: Actor,
    /// The number of times that a newer actor of the same node has taken over the count.
    pub(crate) generation: u64,
    /// Wider than a counter, because one node may keep adding while another subtracts.
    pub(crate) total: T,
    pub(crate) taken: Option<Box<Taken<T>>>,
}

/// The part of a count that a removal has observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Taken<T> {
    pub(crate) amount: T,
    /// The writer's latest write that the amount includes.
    pub(crate) observed: Timestamp,
    pub(crate) removed_at: Timestamp,
}

/// The type of a count's total.
pub(crate) trait Amount: Copy + Default + Eq {
    fn plus(self, other: Self) -> Self;
    fn minus(self, other: Self) -> Self;
}

impl Amount for i128 {
    fn plus(self, other: Self) -> Self {
        self.saturating_add(other)
    }

    fn minus(self, other: Self) -> Self {
        self.saturating_sub(other)
    }
}

impl Amount for ScoreSum {
    fn plus(self, other: Self) -> Self {
        Self::plus(self, other)
    }

    fn minus(self, other: Self) -> Self {
        Self::minus(self, other)
    }
}

impl<T: Amount> Count<T> {
    pub(crate) const fn new(writer: Actor, total: T) -> Self {
        Self { writer, generation: 0, total, taken: None }
    }

    /// Returns the amount that the count adds to the value.
    pub(crate) fn rest(&self) -> T {
        self.taken.as_ref().map_or(self.total, |taken| self.total.minus(taken.amount))
    }

    /// Returns the time of the removal that has hidden the count, if it is hidden.
    pub(crate) fn hidden_since(&self) -> Option<Timestamp> {
        self.taken.as_ref().filter(|taken| taken.amount == self.total).map(|taken| taken.removed_at)
    }

    /// Hides the count, whose total includes its writer's increments up to `observed`.
    pub(crate) fn take(&mut self, observed: Timestamp, removed_at: Timestamp) {
        if self.hidden_since().is_none() {
            self.taken = Some(Box::new(Taken { amount: self.total, observed, removed_at }));
        }
    }

    /// Takes so much that `rest` remains, as a write does that has observed the count's writer up to `seen`.
    ///
    /// The result yields to any concurrent removal, and to a concurrent call that has seen more of the writer.
    pub(crate) fn leave(&mut self, rest: T, seen: Timestamp) {
        let (observed, removed_at) = match &self.taken {
            Some(earlier) => (earlier.observed, seen.max(earlier.removed_at.next())),
            None => (Timestamp::default(), seen),
        };
        self.taken = Some(Box::new(Taken { amount: self.total.minus(rest), observed, removed_at }));
    }

    /// Keeps the removal that has observed more, so that two removals of the same increments subtract them once.
    ///
    /// `absorbed` are the counts beside `copy` that a concurrent takeover has added to this one. What the same removal has taken
    /// from them is then taken from this count.
    pub(crate) fn merge_taken<'a>(&mut self, copy: &Self, absorbed: impl Iterator<Item = &'a Self>)
    where
        T: 'a,
    {
        let order = |count: &Self| count.taken.as_ref().map(|taken| (taken.observed, taken.removed_at));
        let Some(&taken) =
            copy.taken.as_deref().filter(|_| order(copy) > order(self) && !planted!(CrdtTakenFromLatestCopy))
        else {
            return;
        };
        let others = absorbed
            .filter_map(|count| count.taken.as_deref())
            .filter(|other| other.removed_at == taken.removed_at);
        let amount = others.fold(taken.amount, |sum, other| sum.plus(other.amount));
        self.taken = Some(Box::new(Taken { amount, ..taken }));
    }

    /// Continues the count as `writer`, and adds the amount of the counts that it absorbs.
    pub(crate) fn take_over(&mut self, writer: Actor, generation: u64, absorbed: T) {
        (self.writer, self.generation, self.total) = (writer, generation, self.total.plus(absorbed));
    }

    pub(crate) fn clamp_timestamps(&mut self, to: Timestamp) {
        if let Some(taken) = &mut self.taken {
            taken.observed = taken.observed.min(to.prev());
            taken.removed_at = taken.removed_at.min(to);
        }
    }
}
