//! The execution plans of all Redis commands: the steps of a data command, or work that involves the node.

use std::sync::Arc;

use gramme_object::Key;
use gramme_redis_data::plan as data;
pub(crate) use gramme_redis_data::plan::{Action, Entry, Fold, Render, ScanOptions, Step, as_ok};
pub(crate) use gramme_redis_data::query::{Query, projection, type_reply};
use gramme_resp::{Pattern, Reply};

use crate::info::InfoReport;
use crate::pubsub::PubSubCommand;
use crate::scripts::commands::ScriptCommand;
use crate::scripts::is_script;
use crate::transaction::{WatchedBlock, WatchedKey};

/// The estimated memory for one single-key read or write of a Redis command and its small reply, in bytes.
pub(crate) const STEP_BYTES: usize = 512;

pub(crate) enum Plan {
    /// The execution plan of a Redis command whose reply is already known and needs no key access.
    Done(Reply),
    /// The execution plan of a Redis command as single-key reads or writes, and the rule that combines their
    /// replies.
    Steps(Vec<Step>, Fold),
    /// A Redis command, such as `RENAME` or `SCAN`, that runs after all earlier commands in the pipeline and
    /// before all later ones.
    Barrier(Box<BarrierCommand>),
    /// A publish/subscribe command, which runs after all earlier commands and after the rest of its `MULTI` block.
    PubSub(Box<PubSubCommand>),
}

pub(crate) enum BarrierCommand {
    Rename(Key, Key),
    Scan { bucket: &'static str, cursor: u64, options: ScanOptions },
    Keys(&'static str, Pattern),
    DbSize(&'static str),
    Flush(&'static [&'static str]),
    Info(InfoReport),
    Script(ScriptCommand),
    Watch(Arc<WatchedKey>),
    Exec(WatchedBlock),
}

impl Plan {
    pub(crate) fn read(key: Key, query: Query) -> Self {
        data::Plan::read(key, query).into()
    }

    pub(crate) const fn is_barrier(&self) -> bool {
        matches!(self, Self::Barrier(_))
    }

    /// Returns `true` if no later command may be planned until this one has run. `is_subscribed` is whether
    /// the connection has subscriptions.
    pub(crate) fn ends_batch(&self, is_subscribed: bool) -> bool {
        match self {
            // Subscriptions determine which commands are allowed, and a count can have a large reply. A
            // subscriber must receive its own message before a later command can end the subscription.
            Self::PubSub(command) => is_subscribed || !matches!(**command, PubSubCommand::Publish(_)),
            other => other.is_barrier(),
        }
    }

    /// Returns the memory used by a Redis command's execution plan in bytes, excluding the command's
    /// arguments.
    pub(crate) fn memory(&self) -> usize {
        match self {
            Self::Done(reply) => reply.size(),
            Self::Steps(steps, _) => steps.len() * STEP_BYTES,
            Self::Barrier(_) | Self::PubSub(_) => STEP_BYTES,
        }
    }

    /// Returns the number of potentially large replies in a Redis command's execution plan.
    pub(crate) fn reads(&self) -> usize {
        let is_small = |step: &&Step| match &step.action {
            Action::Write(command, _) => !command.returns_string() && !is_script(command),
            Action::Read(_) => false,
        };
        match self {
            Self::Done(_) | Self::PubSub(_) => 0,
            Self::Steps(steps, _) => steps.len() - steps.iter().filter(is_small).count(),
            Self::Barrier(_) => 1,
        }
    }
}

impl From<Reply> for Plan {
    fn from(reply: Reply) -> Self {
        Self::Done(reply)
    }
}

impl From<BarrierCommand> for Plan {
    fn from(barrier: BarrierCommand) -> Self {
        Self::Barrier(Box::new(barrier))
    }
}

impl From<data::Plan> for Plan {
    fn from(plan: data::Plan) -> Self {
        Self::Steps(plan.steps, plan.fold)
    }
}
