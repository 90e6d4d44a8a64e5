//! The sequential specification of a strict key that holds a number, and the rules for its fencing tokens.
//!
//! The commands of one batch share a token, so overlapping operations can have equal tokens and different replies.
//! The [model](StrictState) therefore relates a token to a value only if the response contains the key's state.
//! [`find_token_violation`] checks the order of all tokens.

use gramme_object::Rank;

use crate::linearizability::{Model, Operation};

/// An operation on a strict key. Unless noted, its reply is 1 if it changed the key and 0 otherwise.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Op {
    /// Replies with the number.
    Get,
    /// Deletes the key, and replies with the number.
    GetDel,
    Set(i64),
    /// Sets an absent key. By the simulator's clock, the value lasts for `ttl_us` plus or minus `skew_us`.
    Lock {
        new: i64,
        ttl_us: u64,
        skew_us: u64,
    },
    SetIfEqual {
        expected: i64,
        new: i64,
    },
    /// Sets the key if it still has `token`, which was returned with the number `read`.
    SetIfMatch {
        read: i64,
        token: Rank,
        new: i64,
    },
    /// Replies with the new number.
    Increment {
        keeps_ttl: bool,
    },
    Delete,
    DeleteIf(i64),
}

/// What a response reveals.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Observation {
    pub(crate) reply: Option<i64>,
    pub(crate) token: Option<Rank>,
    /// Whether the operation, or its batch, wrote the version that has `token`.
    pub(crate) is_written: bool,
    /// Whether the response contains the key's state after the operation, whose number is then `value`.
    pub(crate) has_state: bool,
    pub(crate) value: Option<i64>,
}

pub(crate) type StrictOperation = Operation<Op, Observation>;

/// The state of a strict key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StrictState {
    value: Option<i64>,
    /// The earliest and the latest time at which the value expires.
    expiry: Option<(u64, u64)>,
    /// The token of the value, if a response has revealed it.
    token: Option<Rank>,
}

impl StrictState {
    /// Returns the state after `operation`, or `None` if its response is impossible in this state.
    fn apply(self, operation: &StrictOperation, responded: u64) -> Option<Self> {
        let seen = operation.response.map(|(_, seen)| seen);
        let holding = |number| Self { value: Some(number), ..Self::default() };
        let change_if = |holds: bool, next: Self| if holds { (next, Some(1)) } else { (self, Some(0)) };
        let (mut next, reply) = match operation.input {
            Op::Get => (self, self.value),
            Op::GetDel => (Self::default(), self.value),
            Op::Set(new) => change_if(true, holding(new)),
            Op::Lock { new, ttl_us, skew_us } => {
                let earliest = (operation.sent + ttl_us).saturating_sub(skew_us);
                let expiry = Some((earliest, responded.saturating_add(ttl_us + skew_us)));
                change_if(self.value.is_none(), Self { expiry, ..holding(new) })
            }
            Op::SetIfEqual { expected, new } => change_if(self.value == Some(expected), holding(new)),
            Op::SetIfMatch { read, token, new } => {
                // If the current token is not known, the number may have been written again.
                let has_failed = seen.is_some_and(|seen| seen.reply == Some(0));
                let matches = self.token.map_or(!has_failed, |current| current == token);
                change_if(matches && self.value == Some(read), holding(new))
            }
            Op::Increment { keeps_ttl } => {
                let sum = self.value.unwrap_or(0) + 1;
                (Self { expiry: self.expiry.filter(|_| keeps_ttl), ..holding(sum) }, Some(sum))
            }
            Op::Delete => change_if(self.value.is_some(), Self::default()),
            Op::DeleteIf(expected) => change_if(self.value == Some(expected), Self::default()),
        };
        let Some(seen) = seen else { return Some(next) };
        if seen.has_state {
            if seen.value != next.value || next.token.is_some_and(|token| Some(token) != seen.token) {
                return None;
            }
            next.token = seen.token.filter(|_| seen.value.is_some());
        }
        (seen.reply == reply).then_some(next)
    }
}

impl Model for StrictState {
    type Input = Op;
    type Output = Observation;

    fn step(&self, operation: &StrictOperation) -> Vec<Self> {
        let responded = operation.response.map_or(u64::MAX, |(at, _)| at);
        let live = self.expiry.is_none_or(|(_, latest)| operation.sent <= latest).then_some(*self);
        // An expired value is not part of the next state, so it cannot return.
        let expired = self.expiry.is_some_and(|(earliest, _)| earliest <= responded).then(Self::default);
        live.into_iter().chain(expired).filter_map(|state| state.apply(operation, responded)).collect()
    }
}

/// Describes the first violation of the rules for fencing tokens in the history of one key, if there is one.
pub(crate) fn find_token_violation(history: &[StrictOperation]) -> Option<String> {
    let answered = || history.iter().filter_map(|operation| Some((operation, operation.response?)));
    for (one, (responded, first)) in answered() {
        if first.token.is_none() && (first.is_written || first.value.is_some()) {
            return Some(format!("{one:?} has no token"));
        }
        let Some(token) = first.token else { continue };
        for (other, (_, second)) in answered() {
            let is_later = responded < other.sent;
            let has_not_grown = |later: Rank| later < token || later == token && second.is_written;
            let has_matched_older = second.is_written
                && matches!(other.input, Op::SetIfMatch { token: wanted, .. } if wanted < token);
            let is_same_version = first.has_state && second.has_state && second.token == first.token;
            if is_later && (second.token.is_some_and(has_not_grown) || has_matched_older) {
                return Some(format!("{other:?} has an outdated token after {one:?}"));
            }
            if is_same_version && first.value != second.value {
                return Some(format!("{one:?} and {other:?} have the same token but different values"));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use gramme_object::Ballot;

    use super::*;
    use crate::linearizability::{Verdict, check};

    fn rank(counter: u64) -> Rank {
        Rank { ballot: Ballot::default(), counter }
    }

    fn read(sent: u64, value: Option<i64>, token: u64) -> StrictOperation {
        let token = Some(rank(token));
        let seen = Observation { reply: value, token, is_written: false, has_state: true, value };
        Operation { input: Op::Get, sent, response: Some((sent + 1, seen)) }
    }

    fn write(input: Op, sent: u64, token: u64) -> StrictOperation {
        let token = Some(rank(token));
        let seen = Observation { reply: Some(1), token, is_written: true, ..Observation::default() };
        Operation { input, sent, response: Some((sent + 1, seen)) }
    }

    fn is_linearizable(history: &[StrictOperation]) -> bool {
        check(StrictState::default(), history, 1_000) == Verdict::Linearizable
    }

    #[test]
    fn expiry_is_final_and_within_the_skew() {
        let lock = || write(Op::Lock { new: 7, ttl_us: 100, skew_us: 20 }, 0, 1);
        assert!(is_linearizable(&[lock(), read(110, Some(7), 1), read(115, None, 2)]));
        assert!(!is_linearizable(&[lock(), read(90, None, 2), read(95, Some(7), 1)]));
        assert!(!is_linearizable(&[lock(), read(70, None, 2)]));
        assert!(!is_linearizable(&[lock(), read(130, Some(7), 1)]));
    }

    #[test]
    fn token_changes_only_with_the_value() {
        let after_read = |last| is_linearizable(&[write(Op::Set(7), 0, 1), read(10, Some(7), 1), last]);
        let replace = Op::SetIfMatch { read: 7, token: rank(1), new: 8 };
        let failure = Observation { reply: Some(0), ..Observation::default() };
        assert!(after_read(write(replace, 20, 2)));
        assert!(!after_read(Operation { input: replace, sent: 20, response: Some((21, failure)) }));
        assert!(!after_read(read(20, Some(7), 2)));
    }

    #[test]
    fn tokens_grow_in_real_time_order() {
        let after_delete = |next| find_token_violation(&[write(Op::Delete, 0, 5), next]).is_none();
        assert!(after_delete(write(Op::Set(7), 10, 6)));
        assert!(after_delete(write(Op::Set(7), 0, 5)));
        assert!(!after_delete(write(Op::Set(7), 10, 5)));
        assert!(!after_delete(read(10, None, 4)));
        assert!(!after_delete(write(Op::SetIfMatch { read: 7, token: rank(4), new: 8 }, 10, 6)));
        assert!(find_token_violation(&[read(0, Some(7), 5), read(0, Some(8), 5)]).is_some());
    }
}
