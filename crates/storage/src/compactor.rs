//! The compactor thread, which compacts the engine and reclaims its garbage as far as the space policy allows.
//!
//! Neither job is needed to store or read a row. If one fails, the store therefore keeps running, and the job is retried.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gramme_engine::{Allowance, EngineError, Fault, Supervisor};

use crate::shared::{SPACE_CHECK_INTERVAL, Shared};
use crate::space::{Sizes, SpacePolicy};
use crate::stats::add;

/// The ratio of the pause after a failed job to the time that it took.
const BACKOFF_FACTOR: u32 = 10;
/// The pause after a compaction has run out of space, unless the sizes show that it has a better chance.
const NO_SPACE_BACKOFF: Duration = Duration::from_secs(600);

pub(crate) struct Compactor {
    shared: Arc<Shared>,
    supervisor: Supervisor,
    /// The time before which no compaction starts.
    retry_at: Instant,
    /// The sizes after the last compaction, if it ran out of space.
    too_large: Option<Sizes>,
    /// The times before which no pending tables are merged, and no pass starts.
    merge_at: Instant,
    pass_at: Instant,
    pass_started_at: Instant,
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
            too_large: None,
            merge_at: retry_at,
            pass_at: retry_at,
            pass_started_at: retry_at,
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
            self.merge_pending();
            if !self.reclaim() && !has_compacted {
                std::thread::park_timeout(SPACE_CHECK_INTERVAL);
            }
        }
    }

    /// Runs one compaction on each engine, if one is due and allowed. Returns `true` if more may be due.
    fn compact(&mut self) -> bool {
        let started_at = Instant::now();
        if self.too_large.take_if(|then| SpacePolicy::may_fit_now(then, &self.shared.sizes())).is_some() {
            self.retry_at = started_at;
        }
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
            // A quota, or a shortage that is already over, does not show in the sizes.
            let sizes = self.shared.sizes();
            self.too_large = (self.last_fault == Some(Fault::NoSpace) && self.shared.policy.is_short(&sizes))
                .then_some(sizes);
            self.retry_at = self
                .too_large
                .map_or_else(|| after_backoff(started_at), |_| Instant::now() + NO_SPACE_BACKOFF);
            self.shared.space().is_compaction_paused = true;
            return false;
        };
        let mut space = self.shared.space();
        space.garbage = space.garbage.saturating_sub(before.engine.bytes.saturating_sub(space.engine.bytes));
        self.last_fault.take_if(|_| has_compacted);
        add(&self.shared.counters.compactions, has_compacted.into());
        has_compacted
    }

    fn merge_pending(&mut self) {
        let started_at = Instant::now();
        if started_at >= self.merge_at
            && self.shared.policy.should_merge_pending(&self.shared.sizes())
            && self.finish(self.shared.engine().merge_pending(&self.supervisor)).is_none()
        {
            self.merge_at = after_backoff(started_at);
        }
    }

    /// Runs one step of a pass over the tables, if a pass is due or in progress. Returns `true` if it did.
    fn reclaim(&mut self) -> bool {
        let (mut sizes, policy) = (self.shared.sizes(), self.shared.policy);
        if self.queue.is_empty() {
            let allowance = policy.allowance(&sizes).bytes;
            sizes.garbage += allowance.min(sizes.engine.table_bytes).saturating_sub(self.last_allowance);
            let min_gain = policy.reclaim(&sizes).filter(|_| Instant::now() >= self.pass_at);
            self.shared.space().is_reclaiming = min_gain.is_some();
            let Some(min_gain) = min_gain else { return false };
            self.pass_started_at = Instant::now();
            tracing::debug!(?sizes, "disk space is short; reclaiming overwritten and deleted rows");
            (self.min_gain, self.last_allowance, self.shared.space().garbage) = (min_gain, allowance, 0);
        }
        let reclaimed = self.shared.engine().reclaim(&mut self.queue, self.min_gain, &self.supervisor);
        if let Err(error) = &reclaimed {
            let since = if error.fault == Fault::NoSpace { Instant::now() } else { self.pass_started_at };
            // The step's garbage is still there.
            (self.shared.space().garbage, self.pass_at) = (SpacePolicy::UNLIMITED, after_backoff(since));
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

/// Returns the time at which to retry a job that started at `started_at` and has just failed.
fn after_backoff(started_at: Instant) -> Instant {
    Instant::now() + SPACE_CHECK_INTERVAL.max(started_at.elapsed() * BACKOFF_FACTOR)
}
