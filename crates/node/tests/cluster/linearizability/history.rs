//! The history of one key, and the model of a register against which it is checked.
//!
//! A history stores the order of requests and responses, so it needs no clock. Every written value is unique.

use std::fmt;

use todc_utils::{Action, Specification, WGLChecker};

/// The number of operations after which a key is retired.
const MAX_OPERATIONS: usize = 60;
/// The number of running or unknown operations at which a key is retired early. The checker's time is
/// exponential in this number.
const MAX_OPEN_OPERATIONS: usize = 8;

/// An operation on a register. The value `None` is a missing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Read,
    Write(u64),
    Delete,
    /// A compare-and-set. A lock is acquired by a swap from `None`, and released by a swap to `None`.
    Swap {
        expected: Option<u64>,
        new: Option<u64>,
    },
}

/// What a response says about its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The key had this value, and was not changed.
    Found(Option<u64>),
    Applied,
    /// The key did not have the expected value.
    Mismatch,
    /// The request failed, and must never take effect.
    Rejected,
    /// The request may take effect once, at any later time.
    Unknown,
}

/// The operations on one key.
pub(super) struct History {
    pub(super) key: String,
    /// Whether the key has had enough operations. Clients must not start any more.
    pub(super) is_retired: bool,
    /// The requests, each with its outcome unless it is still running.
    operations: Vec<(Request, Option<Outcome>)>,
    events: Vec<Event>,
}

/// The start or the end of the operation with the given index.
#[derive(Clone, Copy)]
enum Event {
    Sent(usize),
    Answered(usize),
}

impl History {
    pub(super) const fn new(key: String) -> Self {
        Self { key, is_retired: false, operations: Vec::new(), events: Vec::new() }
    }

    /// Records a request before it is sent, and returns the index to pass to [`Self::end`].
    pub(super) fn begin(&mut self, request: Request) -> usize {
        let index = self.operations.len();
        self.operations.push((request, None));
        self.events.push(Event::Sent(index));
        let outcomes = self.operations.iter().map(|(_, outcome)| *outcome);
        let open =
            outcomes.clone().filter(|outcome| matches!(outcome, None | Some(Outcome::Unknown))).count();
        let accepted = outcomes.filter(|outcome| *outcome != Some(Outcome::Rejected)).count();
        self.is_retired |= accepted >= MAX_OPERATIONS || open >= MAX_OPEN_OPERATIONS;
        index
    }

    /// Records the outcome of an operation after its response has arrived.
    pub(super) fn end(&mut self, index: usize, outcome: Outcome) {
        self.operations[index].1 = Some(outcome);
        self.events.push(Event::Answered(index));
    }

    /// Returns `true` if every request has an outcome.
    pub(super) fn is_complete(&self) -> bool {
        self.operations.iter().all(|(_, outcome)| outcome.is_some())
    }

    /// Returns `true` if a single register could have produced the history.
    pub(super) fn is_linearizable(&self) -> bool {
        let mut actions = Vec::new();
        let mut unknown = Vec::new();
        for &event in &self.events {
            let (Event::Sent(index) | Event::Answered(index)) = event;
            let (request, outcome) = self.operations[index];
            let operation = (request, outcome.unwrap_or(Outcome::Unknown));
            match (event, operation.1) {
                (_, Outcome::Rejected) | (Event::Answered(_), Outcome::Unknown) => {}
                // An operation that never took effect is equivalent to one that did so after all others.
                (Event::Sent(_), Outcome::Unknown) => {
                    actions.push((index, Action::Call(operation)));
                    unknown.push((index, Action::Response(operation)));
                }
                (Event::Sent(_), _) => actions.push((index, Action::Call(operation))),
                (Event::Answered(_), _) => actions.push((index, Action::Response(operation))),
            }
        }
        actions.append(&mut unknown);
        actions.is_empty()
            || WGLChecker::<Register>::is_linearizable(todc_utils::History::from_actions(actions))
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.events.iter().try_for_each(|&event| match event {
            Event::Sent(index) => writeln!(f, "{index:3} sent {:?}", self.operations[index].0),
            Event::Answered(index) => {
                writeln!(f, "{index:3}     got {:?}", self.operations[index].1.unwrap_or(Outcome::Unknown))
            }
        })
    }
}

/// The sequential specification of a key.
struct Register;

impl Specification for Register {
    type State = Option<u64>;
    type Operation = (Request, Outcome);

    fn init() -> Self::State {
        None
    }

    fn apply(&(request, outcome): &Self::Operation, &state: &Self::State) -> (bool, Self::State) {
        let (holds, new) = match request {
            Request::Read => (true, state),
            Request::Write(value) => (true, Some(value)),
            Request::Delete => (true, None),
            Request::Swap { expected, new } => (state == expected, new),
        };
        match outcome {
            Outcome::Found(value) => (state == value, state),
            Outcome::Applied => (holds, new),
            Outcome::Mismatch => (!holds, state),
            Outcome::Rejected => (true, state),
            Outcome::Unknown => (true, if holds { new } else { state }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Applied, Found, Mismatch, Rejected, Unknown};
    use super::Request::{Read, Swap, Write};
    use super::{History, Outcome, Request};

    fn is_linearizable(operations: &[(Request, Outcome)]) -> bool {
        let mut history = History::new(String::new());
        for &(request, outcome) in operations {
            let index = history.begin(request);
            history.end(index, outcome);
        }
        history.is_linearizable()
    }

    #[test]
    fn unknown_write_takes_effect_at_most_once() {
        let unknown = (Write(1), Unknown);
        let seen = (Read, Found(Some(1)));
        assert!(is_linearizable(&[unknown, (Read, Found(None))]));
        assert!(is_linearizable(&[unknown, (Write(2), Applied), seen]));
        assert!(!is_linearizable(&[unknown, seen, (Write(2), Applied), seen]));
        assert!(!is_linearizable(&[(Write(1), Rejected), seen]));
    }

    #[test]
    fn lock_has_one_holder() {
        let acquire = |token| Swap { expected: None, new: Some(token) };
        assert!(is_linearizable(&[(acquire(1), Applied), (acquire(2), Mismatch)]));
        assert!(!is_linearizable(&[(acquire(1), Applied), (acquire(2), Applied)]));
        assert!(!is_linearizable(&[(acquire(1), Mismatch)]));
    }
}
