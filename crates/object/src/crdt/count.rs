//! One node's share of a counter, hash field or score.
//!
//! A count is the running total of its writer's increments. Removing it would also remove the increments that the writer makes
//! before it learns of the removal. From cluster version 2 on, another node therefore only records the total that it has *taken*.
//! A count from which everything is taken is *hidden*: reads ignore it, but it stays until its writer no longer adds to it.
//! The multiplication of a score takes only a part of each count.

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

/// The amount of a count that no longer adds to the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Taken<T> {
    pub(crate) amount: T,
    /// The writer's latest write that a removal has taken.
    pub(crate) observed: Timestamp,
    pub(crate) cause: Cause,
    /// The time of the removal, or the writer's latest write that the multiplication has observed.
    pub(crate) at: Timestamp,
}

/// The last operation that has taken from a count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    Removal,
    Multiplication,
}

impl<T: Amount> Taken<T> {
    /// Keeps the one that has observed more, so that two removals of the same increments subtract them once.
    ///
    /// A removal prevails over a concurrent multiplication, unless that has taken more.
    fn merge(self, other: Self) -> Self {
        let order = |taken: &Self| (taken.observed, taken.cause, taken.at);
        let (earlier, later) = if order(&other) > order(&self) { (self, other) } else { (other, self) };
        match (earlier.cause, later.cause) {
            (Cause::Multiplication, Cause::Removal)
                if earlier.at > later.observed && earlier.amount.exceeds(later.amount) =>
            {
                Self { observed: later.observed, ..earlier }
            }
            _ => later,
        }
    }
}

/// The type of a count's total.
pub(crate) trait Amount: Copy + Default + Eq {
    fn plus(self, other: Self) -> Self;
    fn minus(self, other: Self) -> Self;
    /// Returns `true` if `self` is farther from zero than `other`.
    fn exceeds(self, other: Self) -> bool;
}

impl Amount for i128 {
    fn plus(self, other: Self) -> Self {
        self.saturating_add(other)
    }

    fn minus(self, other: Self) -> Self {
        self.saturating_sub(other)
    }

    fn exceeds(self, other: Self) -> bool {
        self.unsigned_abs() > other.unsigned_abs()
    }
}

impl Amount for ScoreSum {
    fn plus(self, other: Self) -> Self {
        Self::plus(self, other)
    }

    fn minus(self, other: Self) -> Self {
        Self::minus(self, other)
    }

    fn exceeds(self, other: Self) -> bool {
        self.rounded.abs() > other.rounded.abs()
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
        self.taken.as_ref().filter(|taken| taken.amount == self.total).map(|taken| taken.at)
    }

    /// Hides the count, whose total includes its writer's increments up to `observed`.
    pub(crate) fn take(&mut self, observed: Timestamp, at: Timestamp) {
        if self.hidden_since().is_none() {
            let observed = self.last_multiplication().map_or(observed, |last| last.at.max(observed));
            self.taken = Some(Box::new(Taken { amount: self.total, observed, cause: Cause::Removal, at }));
        }
    }

    /// Takes so much that `rest` remains, for a multiplication that has observed the count's writer up to `observed`.
    pub(crate) fn leave(&mut self, rest: T, observed: Timestamp) {
        self.taken = Some(Box::new(Taken {
            amount: self.total.minus(rest),
            observed: self.taken.as_ref().map(|taken| taken.observed).unwrap_or_default(),
            cause: Cause::Multiplication,
            at: self.last_multiplication().map_or(observed, |last| last.at.next().max(observed)),
        }));
    }

    /// Returns what is taken, if a multiplication has taken last.
    pub(crate) fn last_multiplication(&self) -> Option<&Taken<T>> {
        self.taken.as_deref().filter(|taken| taken.cause == Cause::Multiplication)
    }

    /// Merges what is taken from `copy`.
    ///
    /// `absorbed` are the counts beside `copy` that a concurrent takeover has added to this one. What the same removal has taken
    /// from them is then taken from this count.
    pub(crate) fn merge_taken<'a>(&mut self, copy: &Self, absorbed: impl Iterator<Item = &'a Self>)
    where
        T: 'a,
    {
        let Some(&taken) = copy.taken.as_deref().filter(|_| !planted!(CrdtTakenFromLatestCopy)) else {
            return;
        };
        let others = absorbed.filter_map(|count| count.taken.as_deref()).filter(|other| other.at == taken.at);
        let theirs =
            Taken { amount: others.fold(taken.amount, |sum, other| sum.plus(other.amount)), ..taken };
        match &mut self.taken {
            Some(ours) => **ours = ours.merge(theirs),
            None => self.taken = Some(Box::new(theirs)),
        }
    }

    /// Continues the count as `writer`, and adds the amount of the counts that it absorbs.
    pub(crate) fn take_over(&mut self, writer: Actor, generation: u64, absorbed: T) {
        (self.writer, self.generation, self.total) = (writer, generation, self.total.plus(absorbed));
    }

    pub(crate) fn clamp_timestamps(&mut self, to: Timestamp) {
        if let Some(taken) = &mut self.taken {
            taken.observed = taken.observed.min(to.prev());
            taken.at = taken.at.min(to);
        }
    }
}
