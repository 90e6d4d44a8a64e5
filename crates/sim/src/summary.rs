//! Prints failed runs and a summary of all runs.

use std::collections::BTreeMap;
use std::time::Duration;

use gramme_sim::check::{Invariant, Staleness};
use gramme_sim::{Fault, FaultCounts, FaultSet, RecoveryStats, RunResult, report, run_and_check, shrink};

/// The maximum number of violations printed per run.
pub(crate) const MAX_PRINTED_VIOLATIONS: usize = 5;
/// The number of failed runs after which the simulator stops.
const MAX_FAILED_RUNS: u64 = 20;

/// Prints a run's invariant violations and the command that replays it.
///
/// If `shorten` is set, also shrinks the run and prints the timeline of the affected key.
pub(crate) fn print_violations(result: &RunResult, shorten: bool) {
    let Some(first) = result.violations.first() else { return };
    println!("seed {}: {} invariant violations", result.settings.seed, result.violations.len());
    for violation in result.violations.iter().take(MAX_PRINTED_VIOLATIONS) {
        println!("  {violation}");
    }
    println!("  replay: {}", result.settings.command());
    if !shorten {
        return;
    }
    let first_violation =
        |settings| run_and_check(settings).violations.first().map(|violation| violation.invariant);
    let short = run_and_check(shrink(result.settings, first.invariant, first_violation));
    println!("  shorter: {}", short.settings.command());
    println!("  {}", short.settings);
    for violation in short.violations.iter().take(MAX_PRINTED_VIOLATIONS) {
        println!("  {violation}");
    }
    let at = short.violations.iter().find_map(|violation| violation.at);
    if let (Some((key, at)), Some(history)) = (at, &short.history) {
        println!("{}", report::key_timeline(history, key, at));
    }
}

/// Aggregate statistics over all runs.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    runs: u64,
    operations: u64,
    succeeded: u64,
    retries: u64,
    batches_lost: u64,
    recovery: RecoveryStats,
    cpu: Duration,
    counts: FaultCounts,
    enabled: BTreeMap<Fault, (u64, u64)>,
    staleness: Staleness,
    traces: blake3::Hasher,
    failed_runs: u64,
    first: Option<Invariant>,
}

impl Summary {
    pub(crate) fn add(&mut self, result: &RunResult) {
        self.runs += 1;
        self.operations += result.settings.operations;
        self.succeeded += result.succeeded;
        self.retries += result.retries;
        self.batches_lost += result.batches_lost;
        self.recovery.add(&result.recovery);
        self.cpu += result.cpu;
        self.counts.add(&result.counts);
        for fault in result.settings.faults.iter() {
            let (on, idle) = self.enabled.entry(fault).or_default();
            *on += 1;
            *idle += u64::from(result.counts.get(fault) == 0);
        }
        self.staleness.add(&result.staleness);
        self.traces.update(result.trace.as_bytes());
        self.failed_runs += u64::from(!result.violations.is_empty());
        self.first = self.first.or(result.violations.first().map(|violation| violation.invariant));
    }

    pub(crate) const fn has_failures(&self) -> bool {
        self.failed_runs > 0
    }

    pub(crate) const fn should_continue(&self) -> bool {
        self.failed_runs < MAX_FAILED_RUNS
    }

    pub(crate) fn exit_code(&self) -> u8 {
        self.first.map_or(0, Invariant::exit_code)
    }

    pub(crate) fn trace(&self) -> String {
        self.traces.finalize().to_hex().to_string()
    }

    pub(crate) fn render(&self, elapsed: Duration) -> String {
        let idle = self.enabled.iter().filter(|(_, (_, idle))| *idle > 0);
        let idle: Vec<_> = idle.map(|(fault, (on, idle))| format!("{fault} in {idle} of {on}")).collect();
        let never: FaultSet = Fault::ALL.into_iter().filter(|fault| self.counts.get(*fault) == 0).collect();
        let per_second = self.operations as f64 / self.cpu.as_secs_f64().max(f64::MIN_POSITIVE);
        [
            format!("fired: {}; batches lost: {}", self.counts, self.batches_lost),
            format!(
                "enabled but never fired: {}",
                if idle.is_empty() { "none".to_owned() } else { idle.join(", ") }
            ),
            format!("never fired in any run: {never}"),
            self.staleness.to_string(),
            self.recovery.to_string(),
            format!(
                "{} runs, {} failed; {} of {} operations succeeded, {} requests sent to another node; \
                 {per_second:.0} operations per second of CPU time, {:.0} s",
                self.runs,
                self.failed_runs,
                self.succeeded,
                self.operations,
                self.retries,
                elapsed.as_secs_f64()
            ),
        ]
        .join("\n")
    }
}
