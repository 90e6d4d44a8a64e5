//! Runs the scripts of a put outside the state machine.
//!
//! A script can take much longer than a step may. The driver therefore runs it on another thread, on a private
//! copy of the key. The key is locked in the meantime: this node's other puts of the key wait, and then see the
//! script's result. Writes from other nodes are not delayed. They become concurrent with the script's write,
//! which has the timestamp of the moment at which the copy was made.
//!
//! A copy keeps its value in memory while the script waits for a thread. Copies have their own limit, because
//! slow scripts that used up the memory for requests would make other requests fail. The copy of a collection
//! shares its memory with the cache, so such copies may be as large as the cache.
//!
//! A put without scripts takes the same path if it processes much of a collection. It never waits for a script on another
//! key, so its copy counts as the memory of a request.

use std::collections::BTreeMap;

use gramme_api::HashedKey;
use gramme_base::planted;
use gramme_object::{CrdtOutcome, CrdtWrite, Key, Mutation, MutationError};
use gramme_quorum::PutError;
use gramme_shard::ShardContext;
use gramme_step::{Effect, Instant, Limits, RequestId, ScriptJob, ScriptResult};

use super::PutEvent;
use crate::Coordinator;
use crate::memory::{InFlightMemory, MemoryPermit};
use crate::strict::ProposalEvent;

/// The maximum size in bytes of a value whose scripts run even if the copies have reached their memory limit.
const SMALL_COPY_BYTES: usize = 4 << 10;

/// The result of [`execute`].
#[allow(clippy::large_enum_variant, reason = "the large variant is the common case")]
pub(crate) enum Execution {
    Done(CrdtOutcome),
    /// The mutation must run on this copy, through [`ScriptLocks::run_scripts`].
    Deferred(Box<CrdtWrite>),
}

/// Runs `mutation` on a private copy from `begin`, unless that could take too long for a step.
#[inline]
pub(crate) fn execute(
    mutation: &Mutation,
    limits: &Limits,
    begin: impl Fn() -> Result<CrdtWrite, MutationError>,
) -> Result<Execution, MutationError> {
    if !mutation.has_scripts()
        && let Some(outcome) = begin()?.try_run_all(mutation, limits.inline_write_bytes())
    {
        return outcome.map(Execution::Done);
    }
    Ok(Execution::Deferred(Box::new(begin()?)))
}

/// The keys of one shard on which scripts are running.
#[derive(Debug, Default)]
pub(crate) struct ScriptLocks {
    locks: BTreeMap<Key, ScriptLock>,
    /// The total size of the strings in those keys.
    strings: InFlightMemory,
    /// The total size of the collections in those keys.
    collections: InFlightMemory,
}

#[derive(Debug)]
struct ScriptLock {
    /// The start of the scripts, or `None` if the put has none.
    started_at: Option<Instant>,
    /// The puts that wait for the key.
    waiting: Vec<RequestId>,
    _copy: MemoryPermit,
}

impl ScriptLocks {
    pub(crate) fn is_empty(&self) -> bool {
        self.locks.is_empty() && self.strings.is_unused() && self.collections.is_unused()
    }

    pub(crate) fn is_locked(&self, key: &Key) -> bool {
        self.locks.contains_key(key)
    }

    /// Makes put `id` wait and returns `true` if scripts are running on `key`.
    pub(crate) fn wait_if_locked(&mut self, key: &Key, id: RequestId) -> bool {
        self.locks
            .get_mut(key)
            .filter(|_| !planted!(NoScriptLock))
            .map(|lock| lock.waiting.push(id))
            .is_some()
    }

    /// Locks a loaded key, and asks the driver to run the commands of put `id` on `write`.
    ///
    /// # Errors
    /// Returns [`PutError::Overloaded`] if the value is not small and the copies have reached their memory limit.
    pub(crate) fn run_scripts(
        &mut self,
        local: &mut ShardContext<'_>,
        requests: &InFlightMemory,
        id: RequestId,
        hashed_key: &HashedKey,
        mutation: Mutation,
        deadline: Instant,
        write: CrdtWrite,
    ) -> Result<(), PutError> {
        let bytes = local.store.cached(hashed_key).map_or(0, |cached| cached.stored.len());
        let cluster_version = local.cluster.map.layout().cluster_version();
        let is_collection =
            local.store.cached(hashed_key).is_some_and(|cached| cached.object.collection_bytes() > 0);
        let has_scripts = mutation.has_scripts();
        let cx = &mut *local.cx;
        let script_bytes = cx.limits.script_value_bytes / u64::from(cx.config.shard_count.max(1));
        let (copies, max_bytes) = match (has_scripts, is_collection) {
            (true, false) => (&self.strings, script_bytes),
            (true, true) => (&self.collections, script_bytes.max(cx.limits.cache_bytes)),
            (false, _) => (requests, cx.limits.in_flight_bytes),
        };
        if bytes > SMALL_COPY_BYTES && copies.is_full(max_bytes) {
            cx.stats.requests_overloaded += 1;
            return Err(PutError::Overloaded);
        }
        let key = hashed_key.key.clone();
        let ttl_us = deadline.since(cx.now.monotonic);
        let lock = ScriptLock {
            started_at: has_scripts.then_some(cx.now.monotonic),
            waiting: Vec::new(),
            _copy: copies.acquire(bytes),
        };
        let previous = self.locks.insert(key.clone(), lock);
        debug_assert!(previous.is_none() || planted!(NoScriptLock), "the key is already locked");
        cx.stats.script_batches += u64::from(has_scripts);
        cx.out.push(Effect::RunScripts(Box::new(ScriptJob {
            put: id,
            key,
            ttl_us,
            mutation,
            cluster_version,
            write,
        })));
        Ok(())
    }
}

impl Coordinator {
    /// Continues a put whose scripts have finished, and then the puts that were waiting for its key.
    pub fn on_scripts_finished(&mut self, local: &mut ShardContext<'_>, result: ScriptResult) {
        let ScriptResult { put: id, key, outcome } = result;
        debug_assert!(self.script_locks.is_locked(&key) || planted!(NoScriptLock), "the key is not locked");
        let (started_at, waiting) = self
            .script_locks
            .locks
            .remove(&key)
            .map(|lock| (lock.started_at, lock.waiting))
            .unwrap_or_default();
        if let Some(started_at) = started_at
            && let Some(put_id) =
                self.puts.get(id).map(|put| put.put_id).or_else(|| self.proposals.put_id_of(id))
        {
            self.put_queues.record_scripts(put_id, local.cx.now.monotonic.since(started_at));
        }
        match key.is_strict() {
            true => self.on_proposal(local, id, ProposalEvent::ScriptsFinished(outcome)),
            false => self.on_put(local, id, PutEvent::ScriptsFinished(outcome)),
        }
        for id in waiting {
            if let Some(hashed_key) =
                self.puts.get(id).map(|put| &put.hashed_key).or_else(|| self.proposals.key_of(id))
            {
                local.store.load_for_request(local.cx, hashed_key, id);
            }
        }
    }
}
