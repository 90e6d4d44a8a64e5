//! Lua scripts, and the transactions that run like them.
//!
//! A script is a command of an ordinary put. The key's coordinator runs it on a private copy of the key, and
//! replicates only the result. A script that cannot write needs no coordinator, and runs on the client's node
//! against the result of one get.
//!
//! | Module | Purpose |
//! |---|---|
//! | `commands` | plans `EVAL`, `EVALSHA` and `SCRIPT` |
//! | `store` | stores each user's scripts by their SHA-1 hash, for all nodes |
//! | `locate` | finds the key that a script accesses |
//! | `execute` | sends a connection's scripts to the coordinator, or to this node's script threads |
//! | `remote` | runs a script on several keys, under locks |
//! | `excerpt` | finds the part of a collection that a read-only script needs |
//! | `messages` | carries the messages that a script publishes to the client's connection |
//! | `jobs` | submits jobs to the script threads, which limit their CPU time |
//! | `sandbox` | runs a job, and the Redis commands that it calls |

pub(crate) mod commands;
mod excerpt;
mod execute;
mod jobs;
mod locate;
pub(crate) mod messages;
mod rate_limit;
mod remote;
mod sandbox;
mod store;
mod threads;

use crate::scripts::rate_limit::ClientRateLimit;
use crate::scripts::threads::ScriptThreads;
pub(crate) use gramme_redis_data::script::{ReadOnly, is_script, render, script_step, transaction_commands};
use gramme_runtime::memory::MemoryBudget;

pub(crate) use execute::ScriptRun;
pub(crate) use locate::locate;
pub(crate) use remote::declared_keys;
use store::ScriptStore;

use crate::server::Server;

/// The number of bytes by which a job's commands, writes or replies may exceed the maximum size of a collection.
const JOB_OVERHEAD_BYTES: usize = 8 << 20;
/// The number of messages that one user's scripts may log at once, and per second.
const LOG_LIMIT: (usize, usize) = (100, 10);

/// The script state of a node.
pub(crate) struct Scripts {
    threads: ScriptThreads<Server>,
    store: ScriptStore,
    log_limit: ClientRateLimit,
}

impl Scripts {
    pub(crate) fn new(worker_threads: usize, budget: &MemoryBudget) -> Self {
        let max_threads = budget.fast_script_threads as usize;
        Self {
            threads: ScriptThreads::new(
                worker_threads.max(2).min(max_threads),
                budget.blocking_script_threads as usize,
            ),
            store: ScriptStore::new(budget.script_sources as usize),
            log_limit: ClientRateLimit::new(LOG_LIMIT),
        }
    }
}

/// Returns the limit for each of a transaction's commands, a job's writes and a job's replies, in bytes.
pub(crate) fn max_job_bytes(server: &Server) -> usize {
    server.handle.shared.budget.max_collection_bytes() + JOB_OVERHEAD_BYTES
}
