//! The compactor thread, which compacts the engine and reclaims its garbage as far as the space policy allows.
//!
//! Neither job is needed to store or read a row. If one fails, the store therefore keeps running, and the job is retried.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gramme_engine::{Allowance, EngineError, Fault, Supervisor};
use parking_lot::{Mutex, MutexGuard};

use crate::shared::{SPACE_CHECK_INTERVAL, Shared};
use crate::space::{Sizes, SpacePolicy};
use crate::stats::{add, read};

/// The ratio of the pause after a failed job to the time that it took.
const BACKOFF_FACTOR: u32 = 10;
/// The longest backoff. A job can take arbitrarily long if the disk or the process stalls.
const MAX_BACKOFF: Duration = Duration::from_secs(3_600);
/// The time without commits and reads after which compactions no longer pause.
const IDLE_TIME: Duration = Duration::from_secs(1);

pub(crate) struct Compactor {
    shared: Arc<Shared>,
    supervisor: Supervisor,
    /// The time before which no compaction starts.
    retry_at: Instant,
    /// The amount by which the engine has grown during the current compactions, which they leave as garbage if they fail.
    copied_bytes: u64,
    /// The time before which no pass starts.
    pass_at: Instant,
    /// The cause of the last failure, if no compaction has succeeded since. Only changes are logged.
    last_fault: Option<Fault>,
    pass: Option<Pass>,
    /// Whether any table may hold garbage that the sizes omit, as after a restart or a failed job.
    has_unknown_garbage: bool,
    /// The allowance at the start of the last pass, in bytes. That pass has skipped the tables that needed more.
    last_allowance: u64,
}

/// A pass over the tables, which reclaims their garbage.
struct Pass {
    /// The tables that have yet to be visited, and the fraction by which each must shrink.
    queue: Vec<u64>,
    min_gain: f64,
    /// The start of the pass, or the end of its last step that has freed space.
    progressed_at: Instant,
    has_failed: bool,
}

/// The number of commits and reads, and the time at which it was first seen.
struct Activity {
    operations: u64,
    at: Instant,
}

impl Activity {
    fn is_idle(&mut self, operations: u64, now: Instant) -> bool {
        if operations != self.operations {
            *self = Self { operations, at: now };
        }
        now - self.at >= IDLE_TIME
    }
}

/// Returns the supervisor that applies the space policy to background work, and ends it when the store stops.
pub(crate) fn supervisor(shared: Arc<Shared>) -> Supervisor {
    let activity = Mutex::new(Activity { operations: 0, at: Instant::now() });
    Arc::new(move |unfinished| {
        shared.space().unfinished = unfinished;
        if shared.is_stopping.load(Ordering::Acquire) {
            return Allowance { bytes: 0, is_urgent: true };
        }
        // Pauses leave the disk to commits and reads. Without those, they would only prolong a backlog.
        let operations = read(&shared.disk_operations);
        let is_idle = activity.lock().is_idle(operations, Instant::now());
        let allowance = shared.policy.allowance(&shared.sizes());
        Allowance { is_urgent: allowance.is_urgent || is_idle, ..allowance }
    })
}

impl Compactor {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let supervisor = supervisor(Arc::clone(&shared));
        let retry_at = Instant::now();
        Self {
            shared,
            supervisor,
            retry_at,
            copied_bytes: 0,
            pass_at: retry_at,
            last_fault: None,
            pass: None,
            has_unknown_garbage: true,
            last_allowance: u64::MAX,
        }
    }

    /// Runs until the store stops. Unpark the thread to make it look for work at once.
    pub(crate) fn run(mut self) {
        gramme_engine::lower_thread_priority();
        let shared = Arc::clone(&self.shared);
        while !shared.is_stopping.load(Ordering::Acquire) && !shared.has_failed() {
            shared.adjust_reserve();
            let turn = shared.rewriting.lock();
            let has_compacted = self.compact();
            // A step of a compaction adds a table to the pass, which must still advance.
            if has_compacted && self.pass.is_some() {
                self.reclaim();
            }
            let has_reclaimed = self.reclaim();
            MutexGuard::unlock_fair(turn);
            if !has_reclaimed && !has_compacted {
                std::thread::park_timeout(SPACE_CHECK_INTERVAL);
            }
        }
    }

    /// Runs one step of a compaction, if one is due and fits. Returns `true` if it did.
    fn compact(&mut self) -> bool {
        let started_at = Instant::now();
        if started_at < self.retry_at {
            return false;
        }
        let before = self.shared.sizes();
        let compacted =
            self.shared.engine().compact(self.shared.policy.compaction_space(&before), &self.supervisor);
        let Some(has_compacted) = self.finish(compacted) else {
            self.retry_at = after_backoff(started_at);
            self.has_unknown_garbage |= std::mem::take(&mut self.copied_bytes) > 0;
            self.shared.space().is_compaction_paused = true;
            return false;
        };
        let mut space = self.shared.space();
        space.is_compaction_paused = !has_compacted && before.engine.pending_runs > 0;
        // Only what exceeds the copies of earlier steps was garbage.
        let freed = before.engine.bytes.saturating_sub(space.engine.bytes);
        space.garbage = space.garbage.saturating_sub(freed.saturating_sub(self.copied_bytes));
        self.copied_bytes = match has_compacted {
            true => (self.copied_bytes + space.engine.bytes).saturating_sub(before.engine.bytes),
            false => 0,
        };
        self.last_fault.take_if(|_| has_compacted);
        add(&self.shared.counters.compactions, has_compacted.into());
        has_compacted
    }

    /// Runs one step of a pass over the tables, if a pass is due or in progress. Returns `true` if it did.
    fn reclaim(&mut self) -> bool {
        let before = self.shared.sizes();
        let Some(mut pass) = self.pass.take().or_else(|| self.start_pass(before)) else {
            self.shared.space().is_reclaiming = false;
            return false;
        };
        // Deletes wait only for garbage that is known to exist, because a search for more may read all tables in vain.
        self.shared.space().is_reclaiming |= self.shared.policy.reclaim(&before).is_some();
        let reclaimed = self.shared.engine().reclaim(&mut pass.queue, pass.min_gain, &self.supervisor);
        let has_succeeded = self.finish(reclaimed).is_some();
        pass.has_failed |= !has_succeeded;
        if self.shared.space().engine.bytes < before.engine.bytes {
            pass.progressed_at = Instant::now();
        }
        if pass.queue.is_empty() {
            add(&self.shared.counters.reclaims, 1);
            self.has_unknown_garbage |= pass.has_failed;
            self.pass_at = if pass.has_failed { after_backoff(pass.progressed_at) } else { self.pass_at };
        } else {
            self.pass = Some(pass);
        }
        has_succeeded
    }

    fn start_pass(&mut self, sizes: Sizes) -> Option<Pass> {
        let policy = self.shared.policy;
        let now = Instant::now();
        let allowance = policy.allowance(&sizes).bytes;
        let suspected = match self.has_unknown_garbage {
            true => SpacePolicy::UNLIMITED,
            false => allowance.min(sizes.engine.table_bytes).saturating_sub(self.last_allowance),
        };
        let min_gain = policy
            .reclaim(&Sizes { garbage: sizes.garbage + suspected, ..sizes })
            .filter(|_| now >= self.pass_at)?;
        tracing::debug!(?sizes, "disk space is short; reclaiming overwritten and deleted rows");
        self.last_allowance = allowance;
        self.has_unknown_garbage = false;
        let mut space = self.shared.space();
        space.garbage = 0;
        space.is_reclaiming = policy.reclaim(&sizes).is_some();
        Some(Pass { queue: Vec::new(), min_gain, progressed_at: now, has_failed: false })
    }

    /// Records the outcome of a job, and the engine's new size.
    fn finish<T>(&mut self, result: Result<T, EngineError>) -> Option<T> {
        if let Err(error) = &result {
            self.shared.record_engine_error(error);
            let is_new = self.last_fault.replace(error.fault) != Some(error.fault);
            if is_new && !self.shared.is_stopping.load(Ordering::Acquire) {
                tracing::warn!(%error, "compaction postponed; no data was lost, and it will be retried");
            }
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
    Instant::now() + (started_at.elapsed() * BACKOFF_FACTOR).clamp(SPACE_CHECK_INTERVAL, MAX_BACKOFF)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use gramme_engine::{Engine, EngineOp, ScanRange, Usage, Visit};

    use super::*;
    use crate::buffer::Buffer;
    use crate::directory::Directory;
    use crate::events::{DiskPressure, Hooks};
    use crate::options::Options;

    /// An engine with two tables that are larger than the disk. A step of a pass fails with the fault, if there is one.
    #[derive(Debug)]
    struct LargeTables(Option<Fault>);

    impl Engine for LargeTables {
        fn name(&self) -> &'static str {
            "large"
        }

        fn get(&self, _: &[u8]) -> Result<Option<Bytes>, EngineError> {
            Ok(None)
        }

        fn apply(&self, _: Vec<EngineOp>) -> Result<(), EngineError> {
            Ok(())
        }

        fn scan(&self, _: ScanRange<'_>, _: Visit<'_>) -> Result<(), EngineError> {
            Ok(())
        }

        fn write_space(&self, row_bytes: u64) -> u64 {
            row_bytes
        }

        fn sync(&self) -> Result<(), EngineError> {
            Ok(())
        }

        fn usage(&self) -> Result<Usage, EngineError> {
            Ok(Usage { bytes: 2 << 50, table_bytes: 1 << 50, ..Usage::default() })
        }

        fn reclaim(&self, queue: &mut Vec<u64>, _: f64, _: &Supervisor) -> Result<(), EngineError> {
            *queue = if queue.is_empty() { vec![1] } else { Vec::new() };
            self.0.map_or(Ok(()), |fault| {
                Err(EngineError { fault, ..EngineError::corruption("large", "", "") })
            })
        }

        fn is_persistent(&self) -> bool {
            true
        }
    }

    fn compactor(directory: &tempfile::TempDir, fault: Option<Fault>) -> Compactor {
        let directory = Directory::lock(directory.path()).expect("a lock");
        let engine = crate::shared::OpenEngine { number: 0, rows: Arc::new(LargeTables(fault)) };
        let options = Options::new(None, 0);
        let hooks = Hooks::on_commit(|_| ());
        let shared = Shared::new(directory, options, [0; 16], engine, Buffer::default(), hooks);
        shared.measure_engine().expect("a size");
        Compactor::new(Arc::new(shared))
    }

    /// Runs a pass, and returns `true` if deletes are accepted between its two steps.
    fn accepts_deletes_during_pass(compactor: &mut Compactor) -> bool {
        compactor.pass_at = Instant::now();
        compactor.reclaim();
        let pressure = compactor.shared.policy.pressure(&compactor.shared.sizes());
        compactor.reclaim();
        pressure != DiskPressure::Full
    }

    #[test]
    fn store_is_idle_after_second_without_operations() {
        let start = Instant::now();
        let mut activity = Activity { operations: 0, at: start };
        let is_idle =
            |(operations, millis)| activity.is_idle(operations, start + Duration::from_millis(millis));
        assert_eq!(
            [(0, 900), (0, 1_000), (1, 1_100), (1, 2_000), (1, 2_100)].map(is_idle),
            [false, true, false, false, true]
        );
    }

    #[test]
    fn deletes_wait_only_for_pass_over_known_garbage() {
        for fault in [None, Some(Fault::NoSpace), Some(Fault::Device)] {
            let directory = tempfile::tempdir().expect("a directory");
            let mut compactor = compactor(&directory, fault);
            assert!(accepts_deletes_during_pass(&mut compactor), "after a restart");
            compactor.shared.space().garbage = 1 << 50;
            assert!(!accepts_deletes_during_pass(&mut compactor));
            assert!(accepts_deletes_during_pass(&mut compactor), "after {fault:?}");
            assert_eq!(
                compactor.shared.counters.reclaims.load(Ordering::Relaxed),
                if fault.is_some() { 3 } else { 2 }
            );
        }
    }
}
