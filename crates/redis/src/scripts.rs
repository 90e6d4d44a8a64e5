//! Lua scripts, and the transactions that run like them.
//!
//! A script is a command of an ordinary put. The key's coordinator runs it on a private copy of the key, and
//! replicates only the result. A script that cannot write needs no coordinator, and runs on the client's node
//! against the result of one get.
//!
//! | Module | Purpose |
//! |---|---|
//! | `commands` | plans `EVAL`, `EVALSHA` and `SCRIPT` |
//! | `store` | stores scripts by their SHA-1 hash, for all nodes |
//! | `execute` | sends a connection's scripts to the coordinator, or to this node's script threads |
//! | `threads` | schedules jobs and limits their CPU time |
//! | `sandbox` | runs a job, and the Redis commands that it calls |

pub(crate) mod commands;
mod execute;
mod rate_limit;
mod sandbox;
mod store;
mod threads;

use bytes::Bytes;
use gramme_object::{Command, CommandError, Key, Program, Script};
use gramme_resp::Reply;

use crate::error::{error, from_command_error};
use crate::plan::{Action, Step};
use rate_limit::RateLimit;
use store::ScriptStore;
use threads::ScriptThreads;

/// The number of bytes by which a job's commands, writes or replies may exceed the maximum value size.
const JOB_OVERHEAD_BYTES: usize = 8 << 20;
/// The number of messages that scripts may log at once, and per second.
const LOG_LIMIT: (usize, usize) = (100, 10);

/// The script state of a node.
pub(crate) struct Scripts {
    threads: ScriptThreads,
    store: ScriptStore,
    log_limit: RateLimit,
}

impl Scripts {
    pub(crate) fn new(worker_threads: usize) -> Self {
        Self {
            threads: ScriptThreads::new(worker_threads),
            store: ScriptStore::new(),
            log_limit: RateLimit::new(LOG_LIMIT),
        }
    }
}

/// The reason that a script may not write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadOnly {
    /// The script was sent with `EVAL_RO`, or has the flag `no-writes`.
    Script,
    /// The user may only read the database.
    User,
    /// The bucket's `read_only` property is set.
    Bucket,
}

/// Returns the limit for each of a transaction's commands, a job's writes and a job's replies, in bytes.
pub(crate) const fn max_job_bytes(max_value_bytes: usize) -> usize {
    max_value_bytes + JOB_OVERHEAD_BYTES
}

/// Creates the step that runs a script with one reply.
pub(crate) fn script_step(key: Key, script: Script, read_only: Option<ReadOnly>) -> Step {
    Step { read_only, ..Step::new(key, Action::Write(Command::Script(script), render)) }
}

pub(crate) const fn is_script(command: &Command) -> bool {
    matches!(command, Command::Script(_))
}

/// Returns the commands of a transaction, or `None` if `command` is not a transaction.
pub(crate) fn transaction_commands(command: &Command) -> Option<&[Vec<Bytes>]> {
    match command {
        Command::Script(Script { program: Program::Transaction(commands), .. }) => Some(commands),
        _ => None,
    }
}

fn render(reply: Result<gramme_object::Reply, CommandError>) -> Reply {
    match reply {
        Ok(gramme_object::Reply::Strings(mut replies)) if replies.len() == 1 => {
            Reply::Encoded(replies.swap_remove(0))
        }
        Ok(_) => error("the script's coordinator sent a malformed reply"),
        Err(failed) => from_command_error(failed),
    }
}
