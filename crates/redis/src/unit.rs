//! Units, which are the commands and transactions of a pipeline.
//!
//! A unit owns its steps, and each step owns its reply. The executor only borrows the steps, so a unit can run partly
//! with its batch, and continue alone with the steps that have no reply.

use std::ops::AddAssign;

use gramme_api::LockPurpose;
use gramme_pubsub::Message;
use gramme_resp::{Reply, Version};

use crate::executor::Executor;
use crate::listing::ClientInput;
use crate::memory::STEP_BYTES;
use crate::operation::StepGroup;
use crate::plan::{Plan, Step};
use crate::pubsub::PubSubCommand;
use crate::scripts::is_script;
use crate::session::ConnectionState;
use crate::table::CommandSpec;
use crate::transaction::Transaction;

/// The number of commands that a batch may have before it reserves memory.
pub(crate) const SMALL_BATCH_COMMANDS: usize = 128;

/// The size of a batch, or of a part of it.
#[derive(Clone, Copy, Default)]
pub(crate) struct BatchSize {
    pub(crate) commands: usize,
    /// The memory of the arguments and plans, in bytes.
    pub(crate) bytes: usize,
}

impl AddAssign for BatchSize {
    fn add_assign(&mut self, other: Self) {
        self.commands += other.commands;
        self.bytes += other.bytes;
    }
}

/// The units that run together, in the order of their requests.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) units: Vec<Unit>,
    pub(crate) size: BatchSize,
}

impl Batch {
    pub(crate) fn push(&mut self, unit: Unit) {
        debug_assert!(self.units.last().and_then(Unit::name_after_batch).is_none(), "the batch has ended");
        let queued = match &unit.work {
            Work::Command(_) | Work::Watched(..) => 0,
            Work::Transaction(transaction) => transaction.calls().count(),
        };
        self.size += BatchSize { commands: 1 + queued, bytes: unit.request_bytes };
        self.units.push(unit);
    }
}

/// A command or a transaction, from its plan to its reply.
pub(crate) struct Unit {
    /// The command to count in the statistics, or `None` if the request was queued or rejected.
    pub(crate) spec: Option<&'static CommandSpec>,
    /// The protocol version of the reply.
    pub(crate) version: Version,
    /// The memory of the arguments and plans, in bytes.
    pub(crate) request_bytes: usize,
    pub(crate) work: Work,
}

pub(crate) enum Work {
    Command(Plan),
    Transaction(Transaction),
    /// An `EXEC` after `WATCH` that uses no other key, and whose whole block has one plan.
    Watched(Plan, Box<BlockEffects>),
}

/// The effects of a watched block on its connection.
pub(crate) struct BlockEffects {
    /// The commands to count in the statistics.
    pub(crate) specs: Vec<&'static CommandSpec>,
    /// The state after commands such as `SELECT`, which applies only if the block runs.
    pub(crate) state: ConnectionState,
}

impl Unit {
    /// Creates the unit of a request that could not be planned.
    pub(crate) fn rejected(error: Reply, version: Version) -> Self {
        Self { spec: None, version, request_bytes: 0, work: Work::Command(error.into()) }
    }

    fn name(&self) -> &'static str {
        self.spec.map_or("", CommandSpec::name)
    }

    /// Returns the sum of `measure` over all steps.
    fn sum_steps(&self, measure: impl Fn(&Step) -> usize) -> usize {
        match &self.work {
            Work::Command(plan) | Work::Watched(plan, _) => plan.steps().iter().map(measure).sum(),
            Work::Transaction(transaction) => transaction.steps().map(measure).sum(),
        }
    }

    /// Returns the number of potentially large replies that are still missing.
    pub(crate) fn reads(&self) -> usize {
        let barriers = match &self.work {
            Work::Command(plan) | Work::Watched(plan, _) => usize::from(plan.is_barrier()),
            Work::Transaction(transaction) => transaction.barriers().count(),
        };
        barriers + self.sum_steps(|step| usize::from(step.is_pending() && step.action.returns_data()))
    }

    /// Returns the memory of the steps and their replies, in bytes.
    pub(crate) fn step_bytes(&self) -> usize {
        self.sum_steps(|step| STEP_BYTES + step.result_bytes())
    }

    /// Returns the messages of the `PUBLISH` commands, except in a watched block.
    pub(crate) fn messages(&self) -> impl Iterator<Item = &Message> {
        fn published<S>(plan: &Plan<S>) -> Option<&Message> {
            let Plan::PubSub(command) = plan else { return None };
            if let PubSubCommand::Publish(message) = &**command { Some(message) } else { None }
        }
        let (single, block) = match &self.work {
            Work::Command(plan) | Work::Watched(plan, _) => (published(plan), None),
            Work::Transaction(transaction) => (None, Some(transaction)),
        };
        let calls = block.into_iter().flat_map(Transaction::calls);
        single.into_iter().chain(calls.filter_map(|call| published(&call.plan)))
    }

    /// Returns the name of the first barrier that has not run.
    fn barrier(&self) -> Option<&'static str> {
        match &self.work {
            Work::Command(plan) | Work::Watched(plan, _) => plan.is_barrier().then(|| self.name()),
            Work::Transaction(transaction) => transaction.barriers().next(),
        }
    }

    /// Returns `true` if all steps of the unit run after the rest of its batch. That is necessary if it takes its own locks, or if
    /// it may write a strict key and has other requests, on whose outcome that write depends.
    pub(crate) fn runs_alone(&self) -> bool {
        match &self.work {
            Work::Command(plan) | Work::Watched(plan, _) => {
                plan.steps().len() > 1 && plan.steps().iter().any(Step::is_strict_write)
            }
            Work::Transaction(transaction) => {
                transaction.has_own_locks()
                    || transaction.requests() > 1 && transaction.steps().any(Step::is_strict_write)
            }
        }
    }

    /// Returns the name of the command that must run after the rest of the batch, if any.
    pub(crate) fn name_after_batch(&self) -> Option<&'static str> {
        self.barrier().or_else(|| self.runs_alone().then(|| self.name()))
    }

    /// Returns `true` if a step or a barrier has not run.
    pub(crate) fn is_pending(&self) -> bool {
        matches!(&self.work, Work::Transaction(transaction) if transaction.has_own_locks())
            || self.barrier().is_some()
            || self.sum_steps(|step| usize::from(step.is_pending())) > 0
    }

    pub(crate) fn may_write(&self) -> bool {
        self.sum_steps(|step| usize::from(step.may_write())) > 0
    }

    /// Returns `true` if the unit must be atomic across keys, even in a database with `ordering=relaxed`.
    pub(crate) fn writes_several_keys(&self) -> bool {
        let requests = match &self.work {
            Work::Command(plan) | Work::Watched(plan, _) => plan.steps().len(),
            Work::Transaction(transaction) => transaction.requests(),
        };
        requests > 1 && self.may_write()
    }

    /// Makes all steps pending again. The unit must only read.
    pub(crate) fn drop_replies(&mut self) {
        let drop_reply = |step: &mut Step| {
            step.reply = None;
            step.messages.clear();
        };
        match &mut self.work {
            Work::Command(Plan::Steps(steps, _)) => steps.iter_mut().for_each(drop_reply),
            Work::Command(_) | Work::Watched(..) => {}
            Work::Transaction(transaction) => transaction.steps_mut().for_each(drop_reply),
        }
    }

    /// Returns `true` if no later command may be planned until this unit has run.
    pub(crate) fn ends_batch(&self, is_subscribed: bool) -> bool {
        // Like `PUBLISH`, a script can send a message to its own connection.
        let has_script = |step: &Step| usize::from(step.action.command().is_some_and(is_script));
        if self.runs_alone() || is_subscribed && self.sum_steps(has_script) > 0 {
            return true;
        }
        match &self.work {
            Work::Command(plan) | Work::Watched(plan, _) => plan.ends_batch(is_subscribed),
            Work::Transaction(transaction) => {
                transaction.calls().any(|call| call.plan.ends_batch(is_subscribed))
            }
        }
    }

    /// Fails the commands that did not run while they were planned.
    pub(crate) fn fail(&mut self, error: &Reply) {
        match &mut self.work {
            Work::Command(plan) | Work::Watched(plan, _) => plan.fail(error),
            Work::Transaction(transaction) => transaction.fail(error),
        }
    }

    /// Adds the pending steps that precede the first barrier to `groups`.
    pub(crate) fn lend_steps<'a>(&'a mut self, groups: &mut Vec<StepGroup<'a>>) {
        let name = self.name();
        match &mut self.work {
            Work::Command(Plan::Steps(steps, _)) => {
                let pending = steps.iter_mut().filter(|step| step.is_pending());
                groups.extend(pending.map(|step| StepGroup::single(name, step)));
            }
            Work::Command(Plan::Done(_) | Plan::Barrier(_) | Plan::PubSub(_)) | Work::Watched(..) => {}
            Work::Transaction(transaction) => groups.extend(transaction.first_groups()),
        }
    }

    /// Runs the pending steps and the barriers.
    pub(crate) async fn run(&mut self, executor: &mut Executor<'_>, client: &mut ClientInput<'_>) {
        if let Work::Command(Plan::Steps(..)) = self.work {
            let mut groups = Vec::new();
            self.lend_steps(&mut groups);
            executor.run_in_order(groups, LockPurpose::Block, false).await;
        }
        match &mut self.work {
            Work::Command(plan) | Work::Watched(plan, _) => executor.run_barrier(plan, client).await,
            Work::Transaction(transaction) => transaction.run(executor, client).await,
        }
    }
}
