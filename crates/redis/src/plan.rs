//! The execution plans of all Redis commands: the steps of a data command, or work that involves the node.

use std::sync::Arc;

use gramme_object::Key;
pub(crate) use gramme_redis_data::derived::{Derived, Effect};
use gramme_redis_data::plan as data;
pub(crate) use gramme_redis_data::plan::{Action, Entry, Fold, ScanOptions, Step, as_ok, member_bytes};
pub(crate) use gramme_redis_data::query::{Query, projection, type_reply};
use gramme_resp::{Pattern, Reply};

use crate::info::InfoReport;
use crate::pubsub::PubSubCommand;
use crate::scripts::commands::ScriptCommand;
use crate::watch::{WatchedBlock, WatchedKey};

/// The plan of a command. A transaction stores its steps by key, so its plans hold keys in place of steps.
pub(crate) enum Plan<S = Step> {
    /// The execution plan of a Redis command whose reply is already known and needs no key access.
    Done(Reply),
    /// The execution plan of a Redis command as single-key reads or writes, and the rule that combines their
    /// replies.
    Steps(Vec<S>, Fold),
    /// A Redis command, such as `RENAME` or `SCAN`, that runs after all earlier commands in the pipeline and
    /// before all later ones.
    Barrier(Box<BarrierCommand>),
    /// A publish/subscribe command, which runs after all earlier commands and after the rest of its `MULTI` block.
    PubSub(Box<PubSubCommand>),
}

pub(crate) enum BarrierCommand {
    Derive(Arc<Derived>),
    Scan { bucket: &'static str, cursor: u64, options: ScanOptions },
    Keys(&'static str, Pattern),
    DbSize(&'static str),
    Flush(&'static [&'static str]),
    Info(InfoReport),
    Script(ScriptCommand),
    Watch(Vec<Arc<WatchedKey>>),
    Exec(WatchedBlock),
}

impl BarrierCommand {
    /// Returns the size of the part of the reply that the plan already holds, in bytes.
    pub(crate) fn reply_bytes(&self) -> usize {
        match self {
            Self::Info(report) => report.size(),
            Self::Derive(_)
            | Self::Scan { .. }
            | Self::Keys(..)
            | Self::DbSize(_)
            | Self::Flush(_)
            | Self::Script(_)
            | Self::Watch(_)
            | Self::Exec(_) => 0,
        }
    }

    /// Returns `true` if the command iterates over a database.
    pub(crate) const fn is_listing(&self) -> bool {
        match self {
            Self::Scan { .. } | Self::Keys(..) | Self::DbSize(_) | Self::Flush(_) => true,
            Self::Derive(_) | Self::Info(_) | Self::Script(_) | Self::Watch(_) | Self::Exec(_) => false,
        }
    }
}

impl Plan {
    pub(crate) fn read(key: Key, query: Query) -> Self {
        data::Plan::read(key, query).into()
    }

    /// Replaces a barrier with steps if the command allows that, so that it can run together with other commands.
    pub(crate) fn among_others(self) -> Self {
        if let Self::Barrier(barrier) = &self
            && let BarrierCommand::Derive(derived) = &**barrier
            && let Some(steps) = derived.to_steps()
        {
            return steps.into();
        }
        self
    }
}

impl<S> Plan<S> {
    pub(crate) const fn is_barrier(&self) -> bool {
        matches!(self, Self::Barrier(_))
    }

    /// Returns `true` if no later command may be planned until this one has run. `is_subscribed` is whether
    /// the connection has subscriptions.
    pub(crate) fn ends_batch(&self, is_subscribed: bool) -> bool {
        match self {
            // Subscriptions determine which commands are allowed, and a count can have a large reply. A
            // subscriber must receive its own message before a later command can end the subscription.
            Self::PubSub(command) => match **command {
                PubSubCommand::Publish(_) | PubSubCommand::FinishScript { .. } => is_subscribed,
                PubSubCommand::Subscribe(..) | PubSubCommand::Unsubscribe(..) | PubSubCommand::Count(_) => {
                    true
                }
            },
            Self::Barrier(_) => true,
            Self::Done(_) | Self::Steps(..) => false,
        }
    }

    pub(crate) fn steps(&self) -> &[S] {
        match self {
            Self::Steps(steps, _) => steps,
            Self::Done(_) | Self::Barrier(_) | Self::PubSub(_) => &[],
        }
    }

    /// Replaces the steps, if the plan has any.
    pub(crate) fn map_steps<T>(self, map: impl FnOnce(Vec<S>, &Fold) -> Vec<T>) -> Plan<T> {
        match self {
            Self::Done(reply) => Plan::Done(reply),
            Self::Steps(steps, fold) => Plan::Steps(map(steps, &fold), fold),
            Self::Barrier(barrier) => Plan::Barrier(barrier),
            Self::PubSub(command) => Plan::PubSub(command),
        }
    }

    /// Replaces the plan with `error`, unless its reply is known.
    pub(crate) fn fail(&mut self, error: &Reply) {
        match self {
            Self::Done(_) => {}
            Self::Steps(..) | Self::Barrier(_) | Self::PubSub(_) => *self = Self::Done(error.clone()),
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
