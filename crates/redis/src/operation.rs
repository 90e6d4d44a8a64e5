//! Combines the steps of a batch into operations. [`crate::executor`] defines the terms.
//!
//! Steps on the same key keep their order: consecutive writes become one put, and consecutive reads become one get. A
//! hot counter therefore needs only one put for many increments. Steps arrive in groups, which are never split, so
//! the atomicity of a transaction does not depend on the rules in this module.
//!
//! Steps on different keys run concurrently, unless a *fence* separates them. A fence is a write to a strict key. It may
//! release a lock that protects the earlier steps, or acquire one that protects the later ones, so it runs alone.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use gramme_object::{Command, Key, MutationError, Projection, limits};
use gramme_quorum::PutError;
use gramme_resp::Reply;
use smallvec::SmallVec;

use crate::error::is_disk_full;
use crate::plan::{Action, Step, projection};
use crate::scripts::is_script;

/// One or more pending steps on one key that run in the same get or put.
pub(crate) struct StepGroup<'a> {
    /// The name of the first step's command, for the slow log.
    name: &'static str,
    steps: &'a mut [Step],
    is_atomic: bool,
    is_fence: bool,
}

impl<'a> StepGroup<'a> {
    /// Creates the group of a step outside a transaction.
    pub(crate) fn single(name: &'static str, step: &'a mut Step) -> Self {
        let is_fence = step.is_strict_write();
        Self { name, steps: std::slice::from_mut(step), is_atomic: false, is_fence }
    }

    /// Creates a group of reads that see one value, or of writes that are stored together and separately from all
    /// others. Omits the steps that have run, and returns `None` if all have.
    pub(crate) fn atomic(name: &'static str, steps: &'a mut [Step]) -> Option<Self> {
        let first = steps.iter().position(Step::is_pending)?;
        let is_fence = steps[first].is_strict_write();
        Some(Self { name, steps: &mut steps[first..], is_atomic: true, is_fence })
    }

    /// Lets the group run concurrently with those on other keys, even if it writes a strict key.
    pub(crate) fn unordered(mut self) -> Self {
        self.is_fence = false;
        self
    }

    pub(crate) fn key(&self) -> &Key {
        &self.steps[0].key
    }

    /// Returns the key if the group writes it.
    pub(crate) fn written_key(&self) -> Option<&Key> {
        self.steps[0].action.command().map(|_| self.key())
    }

    /// Returns the key if the group is a fence.
    fn fence(&self) -> Option<&Key> {
        self.is_fence.then(|| self.key())
    }
}

/// The steps of one get or one put.
pub(crate) struct KeyOperation<'a> {
    /// The name of the first step's command, for the slow log.
    pub(crate) name: &'static str,
    pub(crate) steps: SmallVec<&'a mut Step, 1>,
    /// Whether the steps include an atomic group.
    pub(crate) is_atomic: bool,
    /// The positions in `steps` of each group of several reads, in ascending order.
    read_blocks: Vec<Range<usize>>,
    is_fence: bool,
    /// The position in the order of execution. The operations of one round have different keys, and run concurrently.
    pub(crate) round: usize,
    /// Whether the operation releases the lock on its key.
    pub(crate) is_last: bool,
    /// The duration of the get or put.
    pub(crate) duration: Duration,
    /// The size of the value that was read, or of the data that is written, in bytes.
    pub(crate) bytes: usize,
}

/// The pending reads of an operation that share a get.
pub(crate) struct Reads {
    pub(crate) steps: Range<usize>,
    /// The part of the value that they need, or `None` if they need all of it.
    pub(crate) projection: Option<Projection>,
}

impl<'a> KeyOperation<'a> {
    pub(crate) fn new(group: StepGroup<'a>, round: usize) -> Self {
        let name = group.name;
        let is_fence = group.is_fence;
        let duration = Duration::ZERO;
        let mut operation = Self {
            name,
            steps: SmallVec::new(),
            is_atomic: false,
            read_blocks: Vec::new(),
            is_fence,
            round,
            is_last: false,
            duration,
            bytes: 0,
        };
        operation.append(group);
        operation
    }

    pub(crate) fn key(&self) -> &Key {
        &self.steps[0].key
    }

    /// Returns the key if the operation is a fence.
    fn fence(&self) -> Option<&Key> {
        self.is_fence.then(|| self.key())
    }

    pub(crate) fn commands(&self) -> impl Iterator<Item = &Command> {
        self.steps.iter().filter_map(|step| step.action.command())
    }

    pub(crate) fn may_write(&self) -> bool {
        self.steps[0].may_write()
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.steps.iter().any(|step| step.is_pending())
    }

    pub(crate) fn has_scripts(&self) -> bool {
        self.commands().any(is_script)
    }

    /// Returns `true` if a group on the same key can share the get or put, given that a put is limited to about
    /// `max_bytes`.
    fn can_append(&self, group: &StepGroup<'_>, max_bytes: usize) -> bool {
        let last = &self.steps[self.steps.len() - 1];
        let next = &group.steps[0];
        let is_full = self.steps.len() >= limits::MAX_COMMANDS;
        match (&last.action, &next.action) {
            (Action::Read(_), Action::Read(_)) => !is_full || group.is_atomic,
            (Action::Write(previous, _), Action::Write(command, _)) => {
                !(is_full || self.is_atomic || group.is_atomic || previous.returns_string())
                    && last.read_only == next.read_only
                    && (self.bytes <= max_bytes || command.size() == 0)
            }
            (Action::Read(_), Action::Write(..)) | (Action::Write(..), Action::Read(_)) => false,
        }
    }

    fn append(&mut self, group: StepGroup<'a>) {
        self.is_atomic |= group.is_atomic;
        if group.steps.len() > 1 && group.steps[0].action.query().is_some() {
            self.read_blocks.push(self.steps.len()..self.steps.len() + group.steps.len());
        }
        for step in group.steps {
            debug_assert!(step.is_pending(), "a step runs once");
            if let Some(last) = self.steps.last() {
                debug_assert!(last.key == step.key && last.read_only == step.read_only);
                debug_assert_eq!(last.action.query().is_some(), step.action.query().is_some());
                debug_assert!(
                    !last.action.command().is_some_and(Command::returns_string),
                    "a put reserves memory only for its last reply"
                );
            }
            self.bytes += step.action.command().map_or(0, Command::size);
            self.steps.push(step);
        }
    }

    /// Returns all pending reads, or as many groups as fit in a projection if no read needs the whole value by itself.
    pub(crate) fn next_reads(&self) -> Reads {
        let first = self.steps.partition_point(|step| !step.is_pending());
        debug_assert!(first < self.steps.len(), "a get has a pending step");
        let until = |end: usize| Reads {
            steps: first..end,
            projection: projection(self.steps[first..end].iter().filter_map(|step| step.action.query())),
        };
        let all = until(self.steps.len());
        let fits = |reads: &Reads| reads.projection.as_ref().is_some_and(Projection::is_within_budget);
        if fits(&all) || self.steps[first..].iter().any(|step| projection(step.action.query()).is_none()) {
            return all;
        }
        let is_between_groups = |end: &usize| {
            let next = self.read_blocks.partition_point(|block| block.end <= *end);
            self.read_blocks.get(next).is_none_or(|block| *end <= block.start)
        };
        let ends: Vec<usize> = (first + 1..self.steps.len()).filter(is_between_groups).collect();
        let fitting = ends.partition_point(|end| fits(&until(*end)));
        // The first group may select fewer members than estimated.
        ends.get(fitting.saturating_sub(1)).map_or(all, |end| until(*end))
    }

    /// Sets the reply of each pending step.
    pub(crate) fn answer_pending(&mut self, reply: &Reply) {
        for step in &mut self.steps {
            step.reply.get_or_insert_with(|| reply.clone());
        }
    }

    /// Drops all replies and messages, so that the steps are pending again.
    pub(crate) fn drop_replies(&mut self) {
        for step in &mut self.steps {
            step.reply = None;
            step.messages = Bytes::new();
        }
    }

    /// Returns `true` if the operation changed nothing, and some of its commands may succeed by themselves.
    pub(crate) fn should_split(&self, failed: &PutError) -> bool {
        let may_concern_one = match failed {
            PutError::Rejected(
                MutationError::TooLarge { .. }
                | MutationError::ScriptTimeout { .. }
                | MutationError::RepliesTooLarge { .. },
            )
            | PutError::UnverifiedValue => true,
            PutError::ReadOnly => self.has_scripts(),
            other => is_disk_full(other),
        };
        may_concern_one && !self.is_atomic && self.steps.len() > 1
    }
}

/// Combines groups, which are in request order, into gets and puts of about `max_bytes` at most. Sorts them by the
/// round in which they run.
pub(crate) fn combine(mut groups: Vec<StepGroup<'_>>, max_bytes: usize) -> Vec<KeyOperation<'_>> {
    // Sorting must not move a group across a fence.
    for unfenced in groups.chunk_by_mut(|one, next| one.fence() == next.fence()) {
        unfenced.sort_by(|one, other| one.key().cmp(other.key()));
    }
    let mut operations: Vec<KeyOperation<'_>> = Vec::with_capacity(groups.len());
    let mut first_round = 0;
    let mut rounds = 0;
    for group in groups {
        let previous = operations.last_mut().filter(|last| last.fence() == group.fence());
        if previous.is_none() {
            first_round = rounds;
        }
        match previous.filter(|last| last.key() == group.key()) {
            Some(last) if last.can_append(&group, max_bytes) => last.append(group),
            last => {
                let round = last.map_or(first_round, |last| last.round + 1);
                rounds = usize::max(rounds, round + 1);
                operations.push(KeyOperation::new(group, round));
            }
        }
    }
    operations.sort_by_key(|operation| operation.round);
    operations
}
