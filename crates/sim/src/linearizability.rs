//! Checks whether the operations on one key are linearizable.
//!
//! A history is *linearizable* if its operations can be put in an order that respects real time, and in which a
//! sequential [`Model`] gives the same responses. An operation with an unknown outcome may take effect at any
//! time after it was sent, or never. An operation that definitely had no effect is left out of the history.
//!
//! The checker searches depth first for such an order (Wing and Gong, 1993). It visits each combination of
//! ordered operations and model state only once (Lowe, 2017). The cost is therefore polynomial in the length of
//! the history, but exponential in the number of operations that overlap. An unknown outcome overlaps all later
//! operations, so a history should have few of them.

use std::collections::BTreeSet;

/// A client's request, and its response if the outcome is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation<I, O> {
    pub input: I,
    /// The time at which the request was sent.
    pub sent: u64,
    /// The time and the content of the response, or `None` if the outcome is unknown.
    pub response: Option<(u64, O)>,
}

/// The state of a key in a sequential specification.
pub trait Model: Clone + Ord {
    /// A request.
    type Input;
    /// A response.
    type Output;

    /// Returns the states that are possible after `operation` has taken effect in this state. Returns none if
    /// the operation could not have received its response.
    ///
    /// A model may return several states, and may use the operation's times, for example to let a value expire.
    fn step(&self, operation: &Operation<Self::Input, Self::Output>) -> Vec<Self>;
}

/// The result of a linearizability check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    NotLinearizable {
        /// The index of the first operation, in order of response, that no order can include.
        operation: usize,
    },
    /// The search reached its limit.
    Undecided,
}

/// Checks whether `history` is linearizable, starting from the state `initial`. Gives up after `max_states`
/// partial orders.
///
/// The operations may be in any order. One that was sent at the time of another's response overlaps it.
#[must_use]
pub fn check<M: Model>(initial: M, history: &[Operation<M::Input, M::Output>], max_states: usize) -> Verdict {
    let responded = |index: usize| history[index].response.as_ref().map(|(at, _)| *at);
    // Sorted by the time of the response, with unknown outcomes last.
    let mut indexes: Vec<usize> = (0..history.len()).collect();
    indexes.sort_by_key(|&index| responded(index).unwrap_or(u64::MAX));
    // The bit set of the positions in `indexes` that have been ordered, and the state after those operations.
    let mut stack = vec![(vec![0_u64; history.len().div_ceil(64)], initial)];
    let mut visited = BTreeSet::new();
    let mut furthest = 0_usize;
    while let Some((ordered, state)) = stack.pop() {
        let is_open = |position: &usize| (ordered[position / 64] >> (position % 64)) & 1 == 0;
        let Some(first) = (0..indexes.len()).find(is_open) else { return Verdict::Linearizable };
        // Only operations that were sent before the earliest open response can be next.
        let Some(horizon) = responded(indexes[first]) else { return Verdict::Linearizable };
        if visited.len() > max_states {
            return Verdict::Undecided;
        }
        furthest = furthest.max(first);
        // Reversed, so that the most likely candidate is on top of the stack.
        for position in (first..indexes.len()).rev().filter(is_open) {
            let operation = &history[indexes[position]];
            if operation.sent > horizon {
                continue;
            }
            // An unknown outcome without an effect can just as well be left out.
            let is_useful = |next: &M| operation.response.is_some() || *next != state;
            for next in state.step(operation).into_iter().filter(is_useful) {
                let mut ordered = ordered.clone();
                ordered[position / 64] |= 1 << (position % 64);
                if visited.insert((ordered.clone(), next.clone())) {
                    stack.push((ordered, next));
                }
            }
        }
    }
    Verdict::NotLinearizable { operation: indexes[furthest] }
}

#[cfg(test)]
mod tests {
    use rand::RngExt;

    use super::*;
    use crate::random::fork;

    #[derive(Clone, Copy, Debug)]
    enum Input {
        Read,
        Write(i64),
        /// Writes a value that becomes 0 after the given time.
        WriteWithTtl(i64, u64),
        CompareAndSet(i64, i64),
        Increment,
    }
    use Input::{CompareAndSet, Increment, Read, Write, WriteWithTtl};

    /// A number with the earliest and latest time at which it expires. Each operation returns the old number.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    struct Register(i64, Option<(u64, u64)>);

    type Op = Operation<Input, i64>;

    impl Model for Register {
        type Input = Input;
        type Output = i64;

        fn step(&self, operation: &Op) -> Vec<Self> {
            let sent = operation.sent;
            let responded = operation.response.map_or(u64::MAX, |(at, _)| at);
            let live = self.1.is_none_or(|(_, latest)| sent <= latest).then_some(*self);
            let expired = self.1.is_some_and(|(earliest, _)| earliest <= responded).then(Self::default);
            let matches = |old: &Self| operation.response.is_none_or(|(_, output)| output == old.0);
            let apply = |old: Self| match operation.input {
                Write(new) => Self(new, None),
                WriteWithTtl(new, ttl) => Self(new, Some((sent + ttl, responded.saturating_add(ttl)))),
                CompareAndSet(expected, new) if expected == old.0 => Self(new, None),
                Read | CompareAndSet(..) => old,
                Increment => Self(old.0 + 1, old.1),
            };
            live.into_iter().chain(expired).filter(matches).map(apply).collect()
        }
    }

    fn done(input: Input, sent: u64, responded: u64, output: i64) -> Op {
        Operation { input, sent, response: Some((responded, output)) }
    }

    fn unknown(input: Input, sent: u64) -> Op {
        Operation { input, sent, response: None }
    }

    /// Returns the index of the operation that the checker rejects, if any.
    fn rejected(history: &[Op]) -> Option<usize> {
        match check(Register::default(), history, 100_000) {
            Verdict::Linearizable => None,
            Verdict::NotLinearizable { operation } => Some(operation),
            Verdict::Undecided => panic!("undecided: {history:?}"),
        }
    }

    #[test]
    fn order_must_respect_real_time() {
        assert_eq!(rejected(&[]), None);
        assert_eq!(rejected(&[done(Write(1), 0, 5, 0), done(Read, 5, 9, 0)]), None);
        assert_eq!(rejected(&[done(Write(1), 0, 5, 0), done(Read, 6, 9, 0)]), Some(1));
        assert_eq!(rejected(&[done(Write(1), 5, 9, 0), done(Read, 0, 4, 1)]), Some(1));
        // A read must not return an older value than an earlier read, even during the write.
        assert_eq!(rejected(&[done(Write(1), 0, 9, 0), done(Read, 1, 2, 1), done(Read, 3, 4, 0)]), Some(2));
    }

    #[test]
    fn race_has_one_winner() {
        let first = || done(CompareAndSet(0, 1), 0, 5, 0);
        assert_eq!(rejected(&[first(), done(CompareAndSet(0, 2), 0, 6, 1)]), None);
        assert_eq!(rejected(&[first(), done(CompareAndSet(0, 2), 0, 6, 0)]), Some(1));
        assert_eq!(rejected(&[done(Increment, 0, 5, 1), done(Increment, 0, 6, 0)]), None);
        assert_eq!(rejected(&[done(Increment, 0, 5, 0), done(Increment, 0, 6, 0)]), Some(1));
    }

    #[test]
    fn unknown_outcome_takes_effect_at_most_once_after_it_was_sent() {
        let reads = |values: [i64; 3]| {
            let reads = [0, 10, 20].into_iter().zip(values).map(|(at, value)| done(Read, at, at + 1, value));
            rejected(&reads.chain([unknown(Increment, 5)]).collect::<Vec<_>>())
        };
        assert_eq!([[0, 0, 0], [0, 0, 1], [0, 1, 1]].map(reads), [None; 3]);
        assert_eq!([[1, 1, 1], [0, 1, 0], [0, 1, 2]].map(reads), [Some(0), Some(2), Some(2)]);
    }

    #[test]
    fn value_expires_neither_early_nor_late() {
        let read = |(at, value)| rejected(&[done(WriteWithTtl(1, 10), 0, 5, 0), done(Read, at, at, value)]);
        assert_eq!([(9, 1), (12, 1), (12, 0), (16, 0)].map(read), [None; 4]);
        assert_eq!([(9, 0), (16, 1)].map(read), [Some(1); 2]);
    }

    #[test]
    fn search_is_memoized_and_bounded() {
        // Each round has 720 valid orders, all of which lead to the same state.
        let mut history: Vec<_> = (0..180).map(|n| done(Read, n / 6 * 10, n / 6 * 10 + 5, 0)).collect();
        assert_eq!(rejected(&history), None);
        history.push(done(Read, 1_000, 1_001, 1));
        assert_eq!(rejected(&history), Some(180));
        assert_eq!(check(Register::default(), &history, 100), Verdict::Undecided);
    }

    /// Tries every order of `open`.
    fn is_linearizable(state: Register, open: &[Op]) -> bool {
        let precedes = |one: &Op, other: &Op| one.response.is_some_and(|(at, _)| at < other.sent);
        open.iter().all(|operation| operation.response.is_none())
            || (0..open.len()).any(|index| {
                let mut rest = open.to_vec();
                let next = rest.remove(index);
                !rest.iter().any(|other| precedes(other, &next))
                    && state.step(&next).into_iter().any(|state| is_linearizable(state, &rest))
            })
    }

    #[test]
    fn verdict_matches_exhaustive_search() {
        let mut rng = fork(0, "histories");
        let mut accepted = 0;
        for _ in 0..2_000 {
            let mut history = Vec::new();
            for _ in 0..rng.random_range(1..7) {
                let inputs = [Read, Write(0), WriteWithTtl(1, 3), CompareAndSet(0, 1), Increment];
                let input = inputs[rng.random_range(0..5)];
                let sent = rng.random_range(0..10);
                history.push(match rng.random_range(0..4) {
                    0 => unknown(input, sent),
                    _ => done(input, sent, sent + rng.random_range(0..6_u64), rng.random_range(0..2)),
                });
            }
            let expected = is_linearizable(Register::default(), &history);
            assert_eq!(rejected(&history).is_none(), expected, "{history:?}");
            accepted += u32::from(expected);
        }
        assert!((100..1_900).contains(&accepted), "{accepted} histories are linearizable");
    }
}
