//! Runs many seeds in parallel, one thread per core, and reports them in order.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::check::{self, Invariant, Staleness, Violation};
use crate::cluster::{Outcome, run};
use crate::fault::FaultCounts;
use crate::history::History;
use crate::recovery_stats::RecoveryStats;
use crate::settings::Settings;

/// The result of simulating and checking one seed.
#[derive(Clone, Debug)]
pub struct RunResult {
    pub settings: Settings,
    pub violations: Vec<Violation>,
    /// The simulation run's history of operations, if the run violated an invariant and did not panic.
    pub history: Option<History>,
    /// The number of times that each fault was injected.
    pub counts: FaultCounts,
    /// Statistics on stale reads.
    pub staleness: Staleness,
    pub trace: String,
    /// The number of client operations that succeeded.
    pub succeeded: u64,
    /// The number of requests that were retried on another node because the first was slow or failed.
    pub retries: u64,
    pub batches_lost: u64,
    pub recovery: RecoveryStats,
    pub cpu: Duration,
}

/// Runs one seed and checks its history. A panic is reported as an invariant violation.
#[must_use]
pub fn run_and_check(settings: Settings) -> RunResult {
    let started_at = cpu_time();
    let run_result = catch_unwind(AssertUnwindSafe(|| {
        let outcome = run(settings);
        let (violations, staleness) = check::check(&outcome.history);
        (outcome, violations, staleness)
    }));
    let cpu = cpu_time().saturating_sub(started_at);
    match run_result {
        Ok((outcome, violations, staleness)) => {
            let Outcome { history, counts, trace, succeeded, retries, batches_lost, recovery } = outcome;
            let history = (!violations.is_empty()).then_some(history);
            RunResult {
                settings,
                violations,
                history,
                counts,
                staleness,
                trace,
                succeeded,
                retries,
                batches_lost,
                recovery,
                cpu,
            }
        }
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            let description = text.unwrap_or_else(|| "panic without a message".to_owned());
            RunResult {
                settings,
                violations: vec![Violation { invariant: Invariant::Panic, at: None, description }],
                history: None,
                counts: FaultCounts::default(),
                staleness: Staleness::default(),
                trace: String::new(),
                succeeded: 0,
                retries: 0,
                batches_lost: 0,
                recovery: RecoveryStats::default(),
                cpu,
            }
        }
    }
}

/// Runs one cluster simulation for each of `settings` in parallel, and checks each for invariant violations.
/// Passes the results to `on_result` in order, until it returns `false`.
pub fn run_and_check_all(settings: &[Settings], mut on_result: impl FnMut(RunResult) -> bool + Send) {
    let next = AtomicU64::new(0);
    let waiting: Mutex<(u64, BTreeMap<u64, RunResult>)> = Mutex::new((0, BTreeMap::new()));
    let on_result: Mutex<&mut (dyn FnMut(RunResult) -> bool + Send)> = Mutex::new(&mut on_result);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads.min(settings.len()) {
            scope.spawn(|| {
                loop {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    let Some(run_settings) = settings.get(at as usize) else { return };
                    let result = run_and_check(*run_settings);
                    let mut waiting = waiting.lock();
                    waiting.1.insert(at, result);
                    while let (turn, Some(result)) = {
                        let turn = waiting.0;
                        (turn, waiting.1.remove(&turn))
                    } {
                        waiting.0 = turn + 1;
                        let should_continue = on_result.lock()(result);
                        if !should_continue {
                            next.store(settings.len() as u64, Ordering::Relaxed);
                            waiting.0 = u64::MAX;
                        }
                    }
                }
            });
        }
    });
}

/// Returns the CPU time used by the current thread.
fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
}
