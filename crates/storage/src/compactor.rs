//! The compactor thread, which compacts the engine and reclaims its garbage as far as the space policy allows.
//!
//! Neither job is needed to store or read a row. If one fails, the store therefore keeps running, and the job is retried.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gramme_engine::{Allowance, EngineError, Fault, Supervisor};

use crate::shared::{SPACE_CHECK_INTERVAL, Shared};
use crate::stats::add;

/// The ratio of the pause after a failed compaction to the time that it took.
const BACKOFF_FACTOR: u32 = 10;

pub(crate) struct Compactor {
    shared: Arc<Shared>,
    supervisor: Supervisor,
    /// The time before which no compaction starts.
    retry_at: Instant,
    /// The cause of the last failure, if no compaction has succeeded since. Only changes are logged.
    last_fault: Option<Fault>,
    /// The tables that the current pass has yet to visit, and the fraction by which each must shrink.
    queue: Vec<u64>,
    min_gain: f64,
    /// The allowance at the start of the last pass, in bytes. That pass has skipped the tables that needed more.
    last_allowance: u64,
}

impl Compactor {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let supervised = Arc::clone(&shared);
        let supervisor = Arc::new(move |unfinished| {
            supervised.space().unfinished = unfinished;
            match supervised.is_stopping.load(Ordering::Acquire) {
                true => Allowance { bytes: 0, is_urgent: true },
                false => supervised.policy.allowance(&supervised.sizes()),
            }
        });
        let retry_at = Instant::now();
        Self {
            shared,
            supervisor,
            retry_at,
            last_fault: None,
            queue: Vec::new(),
            min_gain: 0.0,
            last_allowance: u64::MAX,
        }
    }

    /// Runs until the store stops. Unpark the thread to make it look for work at once.
    pub(crate) fn run(mut self) {
        gramme_engine::lower_thread_priority();
        while !self.shared.is_stopping.load(Ordering::Acquire) && !self.shared.has_failed() {
            self.shared.adjust_reserve();
            let has_compacted = self.compact();
            if !self.reclaim() && !has_compacted {
                std::thread::park_timeout(SPACE_CHECK_INTERVAL);
            }
        }
    }

    /// Runs one compaction on each engine, if one is due and allowed. Returns `true` if more may be due.
    fn compact(&mut self) -> bool {
        let started_at = Instant::now();
        self.shared.space().is_compaction_paused = started_at < self.retry_at;
        let (before, engine) = (self.shared.sizes(), self.shared.engine());
        let target = self.shared.defrag_target().as_ref().and_then(std::sync::Weak::upgrade);
        let compact = || {
            let mut has_compacted = false;
            for engine in [Some(&engine), target.as_ref()].into_iter().flatten() {
                engine.remove_leftovers()?;
                has_compacted |=
                    self.shared.policy.may_compact(&before) && engine.compact(&self.supervisor)?;
            }
            Ok(has_compacted)
        };
        let Some(has_compacted) = self.finish(compact()) else {
            self.retry_at =
                Instant::now() + Duration::from_secs(1).max(started_at.elapsed() * BACKOFF_FACTOR);
            self.shared.space().is_compaction_paused = true;
            return false;
        };
        let mut space = self.shared.space();
        space.garbage = space.garbage.saturating_sub(before.engine.bytes.saturating_sub(space.engine.bytes));
        self.last_fault.take_if(|_| has_compacted);
        add(&self.shared.counters.compactions, has_compacted.into());
        has_compacted
    }

    /// Runs one step of a pass over the tables, if a pass is due or in progress. Returns `true` if it did.
    fn reclaim(&mut self) -> bool {
        let (mut sizes, policy) = (self.shared.sizes(), self.shared.policy);
        if self.queue.is_empty() {
            let allowance = policy.allowance(&sizes).bytes;
            sizes.garbage += allowance.min(sizes.engine.table_bytes).saturating_sub(self.last_allowance);
            let Some(min_gain) = policy.reclaim(&sizes) else { return false };
            tracing::debug!(?sizes, "disk space is short; reclaiming overwritten and deleted rows");
            (self.min_gain, self.last_allowance, self.shared.space().garbage) = (min_gain, allowance, 0);
        }
        let reclaimed = self.shared.engine().reclaim(&mut self.queue, self.min_gain, &self.supervisor);
        if reclaimed.as_ref().is_err_and(|error| error.fault == Fault::NoSpace) {
            // The garbage is still there, so try again when there is space.
            self.last_allowance = 0;
        }
        add(&self.shared.counters.reclaims, self.queue.is_empty().into());
        self.finish(reclaimed).is_some()
    }

    /// Records the outcome of a job, and the engine's new size.
    fn finish<T>(&mut self, result: Result<T, EngineError>) -> Option<T> {
        if let Err(error) = &result {
            self.shared.record_engine_error(error);
            let is_new = self.last_fault.replace(error.fault) != Some(error.fault);
            if is_new && !self.shared.is_stopping.load(Ordering::Acquire) {
                tracing::warn!(%error, "compaction postponed; no data was lost, and it will be retried");
            }
            // Otherwise the next open deletes them.
            let _ = self.shared.engine().remove_leftovers();
        }
        if let Err(error) = self.shared.measure_engine() {
            self.shared.fail_engine(&error);
        }
        self.shared.space().unfinished = 0;
        result.ok()
    }
}
