//! Measures tail latency under an open-loop load of `GET` and `SET`.
//!
//! Requests are due at a fixed rate, and latency counts from the time at which each was due. A closed loop would stop
//! sending during a stall, and so count it only once per connection.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use gramme_testkit::TestCluster;
use gramme_testkit::processes::rss_bytes;
use xtask::run::markdown;

use super::common::{CpuTicks, median, wait_until_idle};
use super::dataset::{self, key, random_value};
use super::load::{Completion, Connections, Request, quantiles};
use super::servers::{Cluster, Program};

const REQUESTS_PER_SECOND: u32 = 4_000;
const CONNECTIONS: usize = 240;
/// The number of keys that never expire. Their values fill a node's write buffer several times.
const KEYS: usize = 200_000;
/// One in this many writes creates a key that expires.
const WRITES_PER_EXPIRING_KEY: u32 = 10;
const TTL_SECONDS: &str = "10";
/// The length of the intervals into which a long run is divided, in seconds.
const WINDOW_SECONDS: u32 = 30;

/// The result of one run on a new cluster.
struct Run {
    /// The median, 99th and 99.9th percentile and the maximum, in milliseconds.
    latencies: [f64; 4],
    failed: usize,
    /// The average resident memory of the server processes at the end.
    megabytes: f64,
    steal_percent: f64,
}

pub(super) fn run(programs: &[Program<'_>], rounds: usize, seconds: u32) -> anyhow::Result<()> {
    // Valkey stalls while it rewrites its log, which would hide its latency at other times.
    let variants = programs.iter().filter_map(|program| program.without_log_rewrites());
    let programs: Vec<_> = programs.iter().copied().chain(variants).collect();
    let mut runs: Vec<Vec<Run>> = programs.iter().map(|_| Vec::new()).collect();
    for round in 1..=rounds {
        for (program, runs) in programs.iter().zip(&mut runs) {
            let run = measure(&program.start(3)?, seconds)?;
            eprintln!(
                "round {round}, {}: p99.9 {:.1} ms, steal {:.1} %",
                program.name, run.latencies[2], run.steal_percent
            );
            runs.push(run);
        }
    }
    let mut table = markdown([
        "server",
        "p50 ms",
        "p99 ms",
        "p99.9 ms",
        "max ms",
        "p99.9, Gramme / server",
        "failed",
        "MB per process",
        "steal %",
    ]);
    for (program, own) in programs.iter().zip(&runs) {
        let column = |metric: fn(&Run) -> f64| format!("{:.1}", median(own.iter().map(metric).collect()));
        let ratios = runs[0].iter().zip(own).map(|(ours, theirs)| ours.latencies[2] / theirs.latencies[2]);
        table.add_row([
            program.name.to_owned(),
            column(|run| run.latencies[0]),
            column(|run| run.latencies[1]),
            column(|run| run.latencies[2]),
            column(|run| run.latencies[3]),
            format!("{:.2}", median(ratios.collect())),
            own.iter().map(|run| run.failed).sum::<usize>().to_string(),
            column(|run| run.megabytes),
            column(|run| run.steal_percent),
        ]);
    }
    println!("{}", table.trim_fmt());
    Ok(())
}

/// Writes all keys, and runs the load once. If it lasts for more than one window, also prints a table of the windows.
fn measure(cluster: &Cluster, seconds: u32) -> anyhow::Result<Run> {
    let total = seconds.checked_mul(REQUESTS_PER_SECOND).context("--seconds is too large")?;
    dataset::write(&cluster.addresses(), 0..KEYS, dataset::value)?;
    wait_until_idle(&cluster.process_ids())?;
    let mut connections = Connections::open(&cluster.addresses(), CONNECTIONS)?;
    let windows = seconds.div_ceil(WINDOW_SECONDS);
    let first = Snapshot::take(cluster)?;
    let started_at = Instant::now();
    let (completions, between) = std::thread::scope(|scope| {
        let (running, stopped) = mpsc::channel::<()>();
        let observer = scope.spawn(move || observe(cluster, started_at, windows, &stopped));
        let next = |number: u32| (number < total).then(|| request(cluster, number));
        let completions = connections.run_open_loop(REQUESTS_PER_SECOND, started_at, next);
        drop(running);
        anyhow::Ok((completions?, observer.join().map_err(|_| anyhow!("the observer panicked"))??))
    })?;
    let last = Snapshot::take(cluster)?;
    let processes = cluster.process_ids();
    let resident = processes.iter().map(|process| rss_bytes(*process)).sum::<anyhow::Result<u64>>()?;
    let errors: Vec<&str> = completions.iter().filter_map(|done| done.error.as_deref()).collect();
    if let Some(error) = errors.first() {
        eprintln!("{} requests failed, the first with {error}", errors.len());
    }
    let run = Run {
        latencies: quantiles(completions.iter()),
        failed: errors.len(),
        megabytes: resident as f64 / 1e6 / processes.len() as f64,
        steal_percent: last.cpu.steal_percent_since(first.cpu),
    };
    if windows > 1 {
        let snapshots: Vec<Snapshot> = [first].into_iter().chain(between).chain([last]).collect();
        print_windows(cluster.name, &completions, started_at, &snapshots);
    }
    Ok(run)
}

/// Returns the request with the given number. Writes cycle through the keys, and reads choose one at random.
fn request(cluster: &Cluster, number: u32) -> Request {
    if !number.is_multiple_of(2) {
        return cluster.request(&["GET", &key(rand::random_range(0..KEYS))], false);
    }
    let writes = number / 2;
    let value = random_value();
    let lasting_writes = (writes - writes / WRITES_PER_EXPIRING_KEY) as usize;
    match (writes + 1).is_multiple_of(WRITES_PER_EXPIRING_KEY) {
        true => cluster.request(&["SET", &format!("expiring{writes}"), value, "EX", TTL_SECONDS], true),
        false => cluster.request(&["SET", &key(lasting_writes % KEYS), value], true),
    }
}

/// Takes a snapshot at each boundary between two windows, until the sender of `stopped` is dropped.
fn observe(
    cluster: &Cluster,
    started_at: Instant,
    windows: u32,
    stopped: &Receiver<()>,
) -> anyhow::Result<Vec<Snapshot>> {
    let mut snapshots = Vec::new();
    for window in 1..windows {
        let remaining = window_start(started_at, window).saturating_duration_since(Instant::now());
        ensure!(stopped.recv_timeout(remaining) == Err(RecvTimeoutError::Timeout), "the load ended early");
        snapshots.push(Snapshot::take(cluster)?);
    }
    Ok(snapshots)
}

fn window_start(started_at: Instant, window: u32) -> Instant {
    started_at + Duration::from_secs(u64::from(window * WINDOW_SECONDS))
}

/// The counters of the machine and of all Gramme nodes at one time.
#[derive(Default)]
struct Snapshot {
    cpu: CpuTicks,
    /// The sum of each series in `/metrics` over all nodes.
    series: BTreeMap<String, f64>,
    /// The table files of the storage engines. Only a compaction removes one.
    tables: BTreeSet<PathBuf>,
}

impl Snapshot {
    fn take(cluster: &Cluster) -> anyhow::Result<Self> {
        let mut snapshot = Self { cpu: CpuTicks::read()?, ..Self::default() };
        if let Some(dev) = cluster.gramme() {
            (0..dev.nodes()).try_for_each(|at| snapshot.add_node(dev, at))?;
        }
        Ok(snapshot)
    }

    fn add_node(&mut self, dev: &TestCluster, at: usize) -> anyhow::Result<()> {
        let metrics = dev.http(at).metrics()?;
        for (name, value) in metrics.lines().filter_map(|line| line.strip_prefix("gramme_")?.rsplit_once(' '))
        {
            *self.series.entry(name.to_owned()).or_default() += value.parse::<f64>()?;
        }
        let tables =
            fs::read_dir(dev.node_dir(at).join("data/engine/tables")).into_iter().flatten().flatten();
        self.tables.extend(tables.map(|table| table.path()));
        Ok(())
    }

    fn increase_since(&self, earlier: &Self, series: &str) -> f64 {
        let value = |snapshot: &Self| snapshot.series.get(series).copied().unwrap_or_default();
        value(self) - value(earlier)
    }

    /// Returns the number of event loop stalls for each cause that has any, the most frequent first.
    fn stalls_since(&self, earlier: &Self) -> Vec<(&str, f64)> {
        let mut stalls = Vec::new();
        for series in self.series.keys() {
            let count = self.increase_since(earlier, series);
            if let Some(cause) = series.strip_prefix("event_loop_stalls_total{cause=\"")
                && count > 0.0
            {
                stalls.push((cause.trim_end_matches("\"}"), count));
            }
        }
        stalls.sort_by(|(_, one), (_, other)| other.total_cmp(one));
        stalls
    }
}

/// Prints the latency and background work of each window, and the stalls of the whole run. A request belongs to the
/// window in which it was due.
fn print_windows(name: &str, completions: &[Completion], started_at: Instant, snapshots: &[Snapshot]) {
    let mut table = markdown([
        "from second",
        "p99 ms",
        "p99.9 ms",
        "max ms",
        "steal %",
        "checkpoints",
        "tables compacted",
        "anti-entropy exchanges",
        "expired keys removed",
        "stalls",
        "most frequent cause",
    ]);
    let mut windows: Vec<Vec<&Completion>> = vec![Vec::new(); snapshots.len() - 1];
    for done in completions {
        windows[((done.started_at - started_at).as_secs() / u64::from(WINDOW_SECONDS)) as usize].push(done);
    }
    for (at, window) in windows.into_iter().enumerate() {
        let before = &snapshots[at];
        let after = &snapshots[at + 1];
        let [_, p99, p999, max] = quantiles(window.into_iter());
        let stalls = after.stalls_since(before);
        let increase = |series: &str| format!("{:.0}", after.increase_since(before, series));
        table.add_row([
            (at as u32 * WINDOW_SECONDS).to_string(),
            format!("{p99:.1}"),
            format!("{p999:.1}"),
            format!("{max:.1}"),
            format!("{:.1}", after.cpu.steal_percent_since(before.cpu)),
            increase("checkpoints_total"),
            before.tables.difference(&after.tables).count().to_string(),
            increase("anti_entropy_exchanges_total"),
            increase("gc_keys_collected_total"),
            stalls.iter().map(|(_, count)| *count as u64).sum::<u64>().to_string(),
            stalls.first().map_or("", |(cause, _)| *cause).to_owned(),
        ]);
    }
    let mut causes = markdown(["cause of event loop stalls", "stalls"]);
    for (cause, count) in snapshots[snapshots.len() - 1].stalls_since(&snapshots[0]) {
        causes.add_row([cause.to_owned(), format!("{count:.0}")]);
    }
    println!("{name}:\n\n{}\n\n{}\n", table.trim_fmt(), causes.trim_fmt());
}
