//! A reference model for one CRDT key: the commands sent to the key, and the values that it may have
//! afterward.
//!
//! The model is independent of the CRDT implementation. Command number i adds 4^i to a counter, or the member
//! i to a set. The final value therefore shows whether each command was lost or applied twice, and the
//! reply to an increment shows which earlier increments its coordinator had observed.

use bytes::Bytes;
use gramme_object::{Command, Content, Expiry, MemberRange, Reply, Score, ScoreBound, Value, parse_integer};
use gramme_step::ClientRequestId;
use rand::RngExt;

use crate::random::Rng;
use crate::settings::START_TIME_US;

/// The maximum number of CRDT commands that the simulator sends to one key, limited because each is tracked
/// in two bits of a counter.
pub(crate) const MAX_COMMANDS: usize = 30;
/// The TTL that each simulated CRDT command sets on the key that tests expiry, in microseconds.
const TTL_US: u64 = 1_500_000;
/// The name of the hash field that simulated clients increment.
const COUNTER_FIELD: &[u8] = b"count";
/// The number of scores that pairs of commands increment in turn, so that a write absorbs scores that it does not change.
const SCORES: usize = 3;
/// The numbers of untracked members that successive commands also write. Patches stack only if their sizes differ.
const PADDING: [usize; 17] = [24, 24, 8, 0, 0, 2, 0, 0, 0, 4, 1, 0, 0, 0, 2, 0, 0];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    Counter,
    /// A CRDT workload on a counter that is occasionally read and reset to 0.
    Collected,
    CountingField,
    /// A CRDT workload on a hash field that is occasionally read and removed.
    CollectedField,
    Set,
    Hash,
    /// A CRDT workload on a set that is occasionally deleted.
    Cart,
    /// A CRDT workload on a set whose expiry is renewed with each added member.
    Timed,
    /// A CRDT workload that adds members to a sorted set, and removes them by name or by score.
    SortedSet,
    /// A CRDT workload that increments the scores of a sorted set.
    Scores,
    /// A CRDT workload on the hash that a node writes during a crash loop. The first command sets a field, the
    /// second removes it, and all others increment another field.
    CrashLoop,
}

impl Workload {
    /// The workloads whose commands are sent to random nodes at random times.
    pub(crate) const RANDOM: [Self; 10] = [
        Self::Counter,
        Self::Collected,
        Self::CountingField,
        Self::CollectedField,
        Self::Set,
        Self::Hash,
        Self::Cart,
        Self::Timed,
        Self::SortedSet,
        Self::Scores,
    ];
}

/// The read and write quorums of a simulated command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// One replica, so that both sides of a network partition accept writes.
    One,
    /// A majority of replicas, which may include fallbacks.
    Sloppy,
    /// A majority of owners.
    Primary,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ModelOp {
    Add,
    /// A simulated CRDT operation that removes the element added by the earlier command with this number.
    Remove(usize),
    Collect,
    Delete,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OpOutcome {
    /// The command may take effect at any time, or never.
    Unknown,
    Rejected,
    /// The simulated CRDT command was acknowledged no later than the given time, by enough replicas to
    /// survive the injected faults.
    Done(u64, Reply),
}

#[derive(Debug)]
pub(crate) struct Entry {
    op: ModelOp,
    sent: u64,
    pub(crate) request_id: ClientRequestId,
    pub(crate) consistency: Consistency,
    pub(crate) outcome: OpOutcome,
}

#[derive(Debug)]
pub(crate) struct CrdtModel {
    pub(crate) workload: Workload,
    pub(crate) entries: Vec<Entry>,
    /// Whether commands may run in cluster version 1, in which only a reset of a counter keeps concurrent increments.
    has_mixed_versions: bool,
}

fn name(number: usize) -> Bytes {
    number.to_string().into()
}

fn score(number: usize) -> Score {
    Score::from(number as i32)
}

/// Returns the member whose score the command `number` increments.
fn incremented_member(number: usize) -> Bytes {
    name(number / 2 % SCORES)
}

/// Returns the position of the two bits that track the command `number` in its score.
const fn score_shift(number: usize) -> usize {
    2 * (number / (2 * SCORES) * 2 + number % 2)
}

fn digits(bytes: Option<&Bytes>) -> i64 {
    bytes.map_or(0, |bytes| parse_integer(bytes).unwrap_or(-1))
}

/// Returns the command that adds `by` to the hash field that simulated clients count in.
pub(crate) fn increment_field(by: i64) -> Command {
    Command::Increment { field: Some(Bytes::from_static(COUNTER_FIELD)), by }
}

/// Returns the value of the hash field that simulated clients count in, or 0 if it is absent.
pub(crate) fn counted_field(value: &Value) -> i64 {
    if let Value::Hash(fields) = value { digits(fields.get(COUNTER_FIELD)) } else { 0 }
}

impl CrdtModel {
    /// Returns an empty model for each workload, in the order in which the workloads are declared.
    pub(crate) fn all(has_mixed_versions: bool) -> Vec<Self> {
        let all = Workload::RANDOM.into_iter().chain([Workload::CrashLoop]);
        all.map(|workload| Self { workload, entries: Vec::new(), has_mixed_versions }).collect()
    }

    /// Randomly chooses the next CRDT write, records it in the simulator's model, and returns its commands.
    pub(crate) fn next(
        &mut self,
        now: u64,
        request_id: ClientRequestId,
        consistency: Consistency,
        rng: &mut Rng,
    ) -> Vec<Command> {
        let number = self.entries.len();
        let op = match (self.workload, rng.random_range(0..12)) {
            (Workload::Collected, 0) => ModelOp::Collect,
            (Workload::CollectedField, 0..3) if !self.has_mixed_versions => ModelOp::Collect,
            (Workload::Cart, 0) => ModelOp::Delete,
            (Workload::Set | Workload::Hash | Workload::SortedSet, 0..4) if number > 0 => {
                ModelOp::Remove(rng.random_range(0..number))
            }
            (Workload::CrashLoop, _) if number == 1 => ModelOp::Remove(0),
            _ => ModelOp::Add,
        };
        self.entries.push(Entry { op, sent: now, request_id, consistency, outcome: OpOutcome::Unknown });
        let by = 1 << (2 * number);
        let command = match (op, self.workload) {
            (ModelOp::Add, Workload::Counter | Workload::Collected) => Command::Increment { field: None, by },
            (ModelOp::Add, _) if self.sets_field(number) => {
                Command::SetFields([(name(number), name(0))].into())
            }
            (ModelOp::Add, Workload::CountingField | Workload::CollectedField | Workload::CrashLoop) => {
                increment_field(by)
            }
            (ModelOp::Add, Workload::SortedSet) => Command::set_scores(vec![(name(number), score(number))]),
            (ModelOp::Add, Workload::Scores) => {
                Command::increment_score(incremented_member(number), score(1 << score_shift(number)))
            }
            (ModelOp::Remove(other), Workload::SortedSet) if number.is_multiple_of(2) => {
                let bound = ScoreBound::Included(score(other));
                Command::RemoveScoreRange(MemberRange::Scores { min: bound, max: bound })
            }
            (ModelOp::Remove(other), Workload::SortedSet) => Command::RemoveScores([name(other)].into()),
            (ModelOp::Add, _) => Command::AddMembers([name(number)].into()),
            (ModelOp::Remove(other), Workload::Hash | Workload::CrashLoop) => {
                Command::RemoveFields([name(other)].into())
            }
            (ModelOp::Remove(other), _) => Command::RemoveMembers([name(other)].into()),
            (ModelOp::Collect, Workload::CollectedField) => {
                let removal =
                    [Command::Delete, Command::RemoveFields([Bytes::from_static(COUNTER_FIELD)].into())];
                return vec![increment_field(0), removal[number % 2].clone()];
            }
            (ModelOp::Collect, _) if number.is_multiple_of(2) => Command::GetDel,
            (ModelOp::Collect, _) => Command::Set {
                content: Content::from_body(b"0"),
                expiry: None,
                if_exists: None,
                return_previous: true,
            },
            (ModelOp::Delete, _) => Command::Delete,
        };
        let deadline = (self.workload == Workload::Timed)
            .then_some(Command::expire(Expiry::At((START_TIME_US + now + TTL_US) / 1_000)));
        std::iter::once(command).chain(deadline).chain(self.padding(number)).collect()
    }

    /// Returns the command that writes the [`PADDING`] of the command `number`.
    fn padding(&self, number: usize) -> Option<Command> {
        let count = PADDING[number % PADDING.len()];
        let members = (0..count).map(|member| Bytes::from(format!("p{member}")));
        match self.workload {
            _ if count == 0 => None,
            Workload::Hash | Workload::CollectedField => {
                Some(Command::SetFields(members.map(|member| (member, name(number))).collect()))
            }
            // No range removal includes these scores.
            Workload::SortedSet | Workload::Scores => Some(Command::set_scores(
                members.map(|member| (member, score(MAX_COMMANDS + number))).collect(),
            )),
            _ => None,
        }
    }

    /// Returns `true` if the command `number` adds to the key by setting a hash field.
    fn sets_field(&self, number: usize) -> bool {
        self.workload == Workload::Hash || self.workload == Workload::CrashLoop && number == 0
    }

    /// Finds an increment with primary quorums whose reply omits an increment that a majority of owners had
    /// acknowledged before it was sent. Returns the numbers of both commands.
    pub(crate) fn first_stale_reply(&self) -> Option<(usize, usize)> {
        if !matches!(self.workload, Workload::Counter | Workload::CountingField | Workload::CrashLoop) {
            return None;
        }
        let increments = self.entries.iter().enumerate().filter_map(|(number, entry)| {
            let OpOutcome::Done(at, Reply::Number(sum)) = entry.outcome else { return None };
            let is_increment = entry.op == ModelOp::Add && !self.sets_field(number);
            (is_increment && entry.consistency == Consistency::Primary)
                .then_some((number, entry.sent, at, sum))
        });
        increments.clone().find_map(|(later, sent, _, sum)| {
            let mut acknowledged =
                increments.clone().filter(|&(number, _, at, _)| number < later && at <= sent);
            let (omitted, ..) = acknowledged.find(|&(number, ..)| (sum >> (2 * number)) & 3 != 1)?;
            Some((later, omitted))
        })
    }

    /// Returns `true` if the simulated CRDT key with a TTL may not have expired at `now`, given clocks up to
    /// `skew` microseconds apart.
    pub(crate) fn may_live(&self, now: u64, skew: u64) -> bool {
        self.entries
            .iter()
            .any(|entry| entry.outcome != OpOutcome::Rejected && now <= entry.sent + TTL_US + skew)
    }

    /// Returns the number of the first simulated CRDT command that the key's final value shows was applied
    /// too many or too few times.
    pub(crate) fn first_mismatch(&self, value: Option<&Value>, skew: u64) -> Option<usize> {
        let stored = match value {
            Some(Value::String(content)) => digits(Some(&content.body())),
            other => other.map_or(0, counted_field),
        };
        let mut collected = Vec::new();
        for collect in self.entries.iter().filter(|entry| entry.op == ModelOp::Collect) {
            match &collect.outcome {
                OpOutcome::Done(_, Reply::String(taken)) => collected.push(digits(taken.as_ref())),
                OpOutcome::Done(_, Reply::Number(taken)) => collected.push(*taken),
                OpOutcome::Rejected => {}
                // The amount that the reset removed is unknown.
                _ => return None,
            }
        }
        // Concurrent collectors can read the same increment, and remove it once. In cluster version 1, each subtracts it.
        let mismatch =
            self.mismatch_of_sum(value, stored + collected.iter().fold(0, |all, taken| all | taken), skew)?;
        let is_subtracted = self.has_mixed_versions
            && self.mismatch_of_sum(value, stored + collected.iter().sum::<i64>(), skew).is_none();
        (!is_subtracted).then_some(mismatch)
    }

    /// Does the work of [`Self::first_mismatch`], given the sum of the stored and the collected increments.
    fn mismatch_of_sum(&self, value: Option<&Value>, sum: i64, skew: u64) -> Option<usize> {
        let times = |number: usize| match value {
            Some(Value::Hash(fields)) if self.sets_field(number) => fields.contains_key(&name(number)).into(),
            Some(Value::Set(members)) => members.contains(&name(number)).into(),
            Some(Value::SortedSet(scores)) if self.workload == Workload::Scores => {
                let sum = scores.get(&incremented_member(number)).map_or(0, |score| score.get() as i64);
                sum >> score_shift(number) & 3
            }
            // No command may be applied twice, so 2 reports a wrong score.
            Some(Value::SortedSet(scores)) => {
                scores.get(&name(number)).map_or(0, |found| if *found == score(number) { 1 } else { 2 })
            }
            _ => sum >> (2 * number) & 3,
        };
        (0..=MAX_COMMANDS).find(|number| !self.allowed(*number, skew).contains(&times(*number)))
    }

    /// Returns the range of how many times the CRDT command `number` may be reflected in the key's final
    /// value.
    fn allowed(&self, number: usize, skew: u64) -> std::ops::RangeInclusive<i64> {
        let is_added = |entry: &&Entry| {
            entry.op == ModelOp::Add
                && entry.outcome != OpOutcome::Rejected
                && self.workload != Workload::Timed
        };
        let Some(added) = self.entries.get(number).filter(is_added) else { return 0..=0 };
        let is_before = |one: &Entry, other: &Entry| matches!(one.outcome, OpOutcome::Done(at, _) if at + skew < other.sent);
        let may_end = |other: &Entry| match (other.op, &other.outcome) {
            (_, OpOutcome::Rejected) | (ModelOp::Remove(_), OpOutcome::Done(_, Reply::Number(0))) => false,
            (ModelOp::Delete, _) => !is_before(other, added),
            (op, _) => op == ModelOp::Remove(number),
        };
        let ends = |other: &Entry| match (other.op, &other.outcome) {
            (ModelOp::Delete, OpOutcome::Done(..)) => is_before(added, other),
            (op, outcome) => {
                op == ModelOp::Remove(number) && matches!(outcome, OpOutcome::Done(_, Reply::Number(1)))
            }
        };
        let must = added.outcome != OpOutcome::Unknown && !self.entries.iter().any(may_end);
        must.into()..=(!self.entries.iter().any(ends)).into()
    }
}
