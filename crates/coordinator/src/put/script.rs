//! Runs the scripts of a put outside the state machine.
//!
//! A script can take much longer than a step may. The driver therefore runs it on another thread, on a private
//! copy of the key. The key is locked in the meantime: this node's other puts of the key wait, and then see the
//! script's result. Writes from other nodes are not delayed. They become concurrent with the script's write,
//! which has the timestamp of the moment at which the copy was made.

use std::collections::BTreeMap;

use gramme_base::planted;
use gramme_object::{CrdtWrite, Key, Mutation};
use gramme_shard::ShardContext;
use gramme_step::{Effect, Instant, RequestId, ScriptJob, ScriptResult, StepContext};

use super::PutEvent;
use crate::Coordinator;
use crate::strict::ProposalEvent;

/// The keys on which scripts are running, each with the time at which they started and the puts that wait for them.
#[derive(Debug, Default)]
pub(crate) struct ScriptLocks(BTreeMap<Key, (Instant, Vec<RequestId>)>);

impl ScriptLocks {
    pub(crate) fn is_locked(&self, key: &Key) -> bool {
        self.0.contains_key(key)
    }

    /// Makes put `id` wait and returns `true` if scripts are running on `key`.
    pub(crate) fn wait_if_locked(&mut self, key: &Key, id: RequestId) -> bool {
        self.0.get_mut(key).filter(|_| !planted!(NoScriptLock)).map(|(_, waiting)| waiting.push(id)).is_some()
    }

    /// Locks a key, and asks the driver to run the commands of put `id` on `write`.
    pub(crate) fn run_scripts(
        &mut self,
        cx: &mut StepContext,
        id: RequestId,
        key: Key,
        mutation: Mutation,
        deadline: Instant,
        write: CrdtWrite,
    ) {
        let ttl_us = deadline.since(cx.now.monotonic);
        self.0.insert(key.clone(), (cx.now.monotonic, Vec::new()));
        cx.stats.script_batches += 1;
        cx.out.push(Effect::RunScripts(Box::new(ScriptJob { put: id, key, ttl_us, mutation, write })));
    }
}

impl Coordinator {
    /// Continues a put whose scripts have finished, and then the puts that were waiting for its key.
    pub fn on_scripts_finished(&mut self, local: &mut ShardContext<'_>, result: ScriptResult) {
        let ScriptResult { put: id, key, outcome } = result;
        let (started_at, waiting) = self.script_locks.0.remove(&key).unwrap_or_default();
        if let Some(put_id) =
            self.puts.get(&id).map(|put| put.put_id).or_else(|| self.proposals.put_id_of(id))
        {
            self.put_queues.record_scripts(put_id, local.cx.now.monotonic.since(started_at));
        }
        match key.is_strict() {
            true => self.on_proposal(local, id, ProposalEvent::ScriptsFinished(outcome)),
            false => self.on_put(local, id, PutEvent::ScriptsFinished(outcome)),
        }
        for id in waiting {
            if let Some(hashed_key) =
                self.puts.get(&id).map(|put| &put.hashed_key).or_else(|| self.proposals.key_of(id))
            {
                local.store.load_for_put(local.cx, hashed_key, id);
            }
        }
    }
}
