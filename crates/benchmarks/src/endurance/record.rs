//! Records the results of operations and the resource usage of the nodes over time.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use gramme_testkit::TestCluster;
use gramme_testkit::http::HttpClient;
use gramme_testkit::processes::{disk_usage, peak_rss_bytes, reset_peak_rss};
use hdrhistogram::Histogram;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;

use super::connections::Failure;
use crate::bench::common::CpuTicks;

pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The name of the periods between events.
pub(super) const NO_EVENT: &str = "No event";
/// The number of failures of each kind that are printed in one period.
const MAX_PRINTED: u64 = 5;
/// An operation is late if it ends at least this long after it was due.
pub(super) const LATE: Duration = Duration::from_secs(1);

/// The failures that clients may see during a period. A wrong reply is never tolerated.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Tolerance {
    Nothing,
    Reconnections,
    /// Only [`Failure::Unsubscribed`].
    LostSubscriptions,
    /// Those, and [`Failure::Remote`].
    RemoteFailures,
    Failures,
}

/// The operations that ended within some time.
pub(super) struct Results {
    /// The time in microseconds from when each operation was due, so that waiting for an earlier one counts.
    pub(super) latencies: Histogram<u64>,
    pub(super) reconnected: u64,
    pub(super) rejected: u64,
    pub(super) unknown: u64,
    pub(super) remote: u64,
    pub(super) unsubscribed: u64,
    pub(super) wrong: u64,
}

impl Default for Results {
    fn default() -> Self {
        let latencies = Histogram::new(2).expect("the precision is valid");
        Self { latencies, reconnected: 0, rejected: 0, unknown: 0, remote: 0, unsubscribed: 0, wrong: 0 }
    }
}

impl Results {
    pub(super) const fn failed(&self) -> u64 {
        self.rejected + self.unknown
    }

    pub(super) fn quantile_ms(&self, quantile: f64) -> f64 {
        self.latencies.value_at_quantile(quantile) as f64 / 1e3
    }

    /// Returns the number of failures of the same kind so far.
    fn count(&mut self, failure: &Failure) -> u64 {
        let count = match failure {
            Failure::Reconnected(_) => &mut self.reconnected,
            Failure::Rejected(_) => &mut self.rejected,
            Failure::Unknown(_) => &mut self.unknown,
            Failure::Remote(_) => &mut self.remote,
            Failure::Unsubscribed(_) => &mut self.unsubscribed,
            Failure::Wrong(_) => &mut self.wrong,
        };
        *count += 1;
        *count
    }
}

/// The consecutive late operations of one client.
///
/// Percentiles of the latency can hide a backlog, because the slowest clients complete the fewest operations.
#[derive(Default)]
pub(super) struct Backlog {
    /// The time at which the first of them was due.
    started_at: Option<Instant>,
}

impl Backlog {
    /// Adds an operation that has ended `now`. Returns for how long the client has been behind, or zero if it is on time.
    pub(super) fn update(&mut self, due: Instant, now: Instant) -> Duration {
        if now - due < LATE {
            self.started_at = None;
            return Duration::ZERO;
        }
        now - *self.started_at.get_or_insert(due)
    }
}

/// An event, or the time without one.
pub(super) struct Period {
    pub(super) name: &'static str,
    pub(super) tolerance: Tolerance,
    pub(super) start: Duration,
    pub(super) results: Results,
    /// The longest duration that a client's [`Backlog`] has reached in this period. It may have started earlier.
    pub(super) backlog: Duration,
    pub(super) replication: Option<Replication>,
}

/// The traffic between two sites during an event.
pub(super) struct Replication {
    /// The time from the end of the fault until both sites had all earlier writes.
    pub(super) catch_up: Duration,
    pub(super) link_bytes: u64,
    pub(super) written_bytes: u64,
}

/// The return of a node for which other nodes have stored hints.
#[derive(Clone, Copy)]
pub(super) struct Handoff {
    /// The number of hints at the end of the outage.
    pub(super) hints: u64,
    /// The time from the node's start until the hints were delivered and the cluster was healthy.
    pub(super) until_healthy: Duration,
}

/// The resources that one node uses.
#[derive(Clone, Copy, Default, Deserialize)]
pub(super) struct Usage {
    /// The peak since the previous sample.
    #[serde(skip)]
    pub(super) memory_bytes: u64,
    #[serde(skip)]
    pub(super) disk_bytes: u64,
    #[serde(skip)]
    pub(super) open_files: u64,
    /// The number of open files that are tables of the engine and have not been deleted. Compactions open tables again.
    #[serde(skip)]
    pub(super) open_tables: u64,
    pub(super) keys: u64,
    pub(super) object_bytes: u64,
    pub(super) engine_bytes: u64,
    pub(super) seen_set_bytes: u64,
    pub(super) background_rate_limit_bytes_per_second: u64,
    pub(super) worker_wait_p90_seconds: f64,
}

pub(super) struct Sample {
    pub(super) end: Duration,
    pub(super) results: Results,
    /// The usage of the nodes that responded.
    pub(super) nodes: Vec<Usage>,
    /// The number of nodes that did not.
    pub(super) silent_nodes: usize,
    /// The share of the CPU time since the previous sample that the hypervisor has withheld from this machine.
    pub(super) steal_percent: f64,
}

impl Sample {
    /// Returns the highest value among the nodes.
    pub(super) fn max(&self, measure: fn(&Usage) -> u64) -> u64 {
        self.nodes.iter().map(measure).max().unwrap_or_default()
    }

    fn each(&self, measure: fn(&Usage) -> u64) -> Vec<u64> {
        self.nodes.iter().map(measure).collect()
    }
}

#[derive(Clone)]
struct ObservedNode {
    pid: u32,
    store: PathBuf,
    http: HttpClient,
}

#[derive(Default)]
pub(super) struct Record {
    pub(super) periods: Vec<Period>,
    pub(super) samples: Vec<Sample>,
    /// The highest disk use of the whole test.
    pub(super) peak_disk_bytes: u64,
    /// The rate at which a node has recovered from a lost disk.
    pub(super) recovery_bytes_per_second: Option<f64>,
    pub(super) handoff: Option<Handoff>,
    /// The errors of events and of the final read.
    pub(super) errors: Vec<anyhow::Error>,
    /// The results since the last sample.
    current: Results,
    /// The CPU time at the last sample.
    cpu: CpuTicks,
    started_at: Option<Instant>,
}

impl Record {
    pub(super) fn elapsed(&self) -> Duration {
        self.started_at.map(|started_at| started_at.elapsed()).unwrap_or_default()
    }
}

#[derive(Default)]
pub(super) struct Recorder {
    record: Mutex<Record>,
    nodes: Mutex<Vec<ObservedNode>>,
}

impl Recorder {
    pub(super) fn lock(&self) -> MutexGuard<'_, Record> {
        self.record.lock()
    }

    /// Samples the current processes of `cluster` from now on.
    pub(super) fn observe(&self, cluster: &TestCluster) {
        let node = |at| {
            let http = HttpClient::new(cluster.http(at).endpoint().with_timeout(SAMPLE_INTERVAL / 3));
            ObservedNode { pid: cluster.node_pid(at), store: cluster.node_dir(at).join("data"), http }
        };
        *self.nodes.lock() = (0..cluster.nodes()).filter(|at| !cluster.has_exited(*at)).map(node).collect();
    }

    /// Starts a period. The first one starts the record.
    pub(super) fn begin(&self, name: &'static str, tolerance: Tolerance) {
        let mut record = self.lock();
        let start = record.started_at.get_or_insert_with(Instant::now).elapsed();
        println!("{:5} s  {name}", start.as_secs());
        record.periods.push(Period {
            name,
            tolerance,
            start,
            results: Results::default(),
            backlog: Duration::ZERO,
            replication: None,
        });
    }

    /// Records the end of an operation, with its latency if it is part of the paced load.
    pub(super) fn record(&self, latency: Option<Duration>, result: &Result<(), Failure>) {
        let mut record = self.lock();
        let now = record.elapsed();
        let Record { periods, current, .. } = &mut *record;
        let Some(period) = periods.last_mut() else { return };
        if let Some(micros) = latency.map(|latency| latency.as_micros() as u64) {
            period.results.latencies += micros;
            current.latencies += micros;
        }
        if let Err(failure) = result {
            current.count(failure);
            if period.results.count(failure) <= MAX_PRINTED {
                println!("{:5} s    {:.400}", now.as_secs(), failure.to_string());
            }
        }
    }

    pub(super) fn record_backlog(&self, duration: Duration) {
        if let Some(period) = self.lock().periods.last_mut() {
            period.backlog = period.backlog.max(duration);
        }
    }

    pub(super) fn record_replication(&self, replication: Replication) {
        if let Some(period) = self.lock().periods.last_mut() {
            period.replication = Some(replication);
        }
    }

    /// Records an error that fails the test without ending it.
    pub(super) fn fail(&self, error: anyhow::Error) {
        println!("{error:#}");
        self.lock().errors.push(error);
    }

    /// Samples the nodes, and the disk use of the test's `directory`.
    pub(super) fn sample(&self, directory: &Path) {
        let nodes = self.nodes.lock().clone();
        // The files on a mounted disk are also part of its image.
        let mounted = nodes.iter().filter(|node| node.store.with_extension("img").exists());
        let mounted_bytes: u64 = mounted.map(|node| disk_usage(&node.store)).sum();
        let disk_bytes = disk_usage(directory).saturating_sub(mounted_bytes);
        let usages: Vec<_> = nodes.iter().filter_map(|node| node.usage().ok()).collect();
        let mut record = self.lock();
        record.peak_disk_bytes = record.peak_disk_bytes.max(disk_bytes);
        let cpu = CpuTicks::read().unwrap_or(record.cpu);
        let steal_percent = cpu.steal_percent_since(std::mem::replace(&mut record.cpu, cpu));
        let sample = Sample {
            end: record.elapsed(),
            results: std::mem::take(&mut record.current),
            silent_nodes: nodes.len() - usages.len(),
            nodes: usages,
            steal_percent,
        };
        println!(
            "{:5} s      {:6} operations  p50 {:7.1} ms  p90 {:7.1} ms  p99 {:7.1} ms  failed {:4}  memory {:4} MB  \
             disk {:?} MB  files {:4}  keys {}  limit {:?} MB/s  wait {:?} ms  steal {steal_percent:.0} %",
            sample.end.as_secs(),
            sample.results.latencies.len(),
            sample.results.quantile_ms(0.5),
            sample.results.quantile_ms(0.9),
            sample.results.quantile_ms(0.99),
            sample.results.failed(),
            sample.max(|usage| usage.memory_bytes) / 1_000_000,
            sample.each(|usage| usage.disk_bytes / 1_000_000),
            sample.max(|usage| usage.open_files),
            sample.max(|usage| usage.keys),
            sample.each(|usage| usage.background_rate_limit_bytes_per_second / 1_000_000),
            sample.each(|usage| (usage.worker_wait_p90_seconds * 1e3) as u64),
        );
        record.samples.push(sample);
    }
}

impl ObservedNode {
    fn usage(&self) -> anyhow::Result<Usage> {
        let stats: Usage = serde_json::from_slice(&self.http.get("/stats")?.assert_status(200)?.body)?;
        let open_files = OpenFiles::count(self.pid, &self.store)?;
        // That directory has the file that fills the disk.
        let files =
            std::fs::read_dir(&self.store)?.flatten().filter(|entry| entry.file_name() != "lost+found");
        let disk_bytes = files.map(|entry| disk_usage(&entry.path())).sum();
        let memory_bytes = peak_rss_bytes(self.pid)?;
        reset_peak_rss(self.pid)?;
        Ok(Usage {
            memory_bytes,
            disk_bytes,
            open_files: open_files.all,
            open_tables: open_files.tables,
            ..stats
        })
    }
}

/// The numbers of a process's file descriptors.
#[derive(Default)]
struct OpenFiles {
    all: u64,
    tables: u64,
}

impl OpenFiles {
    fn count(pid: u32, store: &Path) -> std::io::Result<Self> {
        let store = store.canonicalize()?;
        let mut count = Self::default();
        for descriptor in std::fs::read_dir(format!("/proc/{pid}/fd"))? {
            // The node may have closed it meanwhile.
            let Ok(path) = descriptor?.path().read_link() else { continue };
            count.all += 1;
            // A repair can replace the engine's directory with one of another name.
            let is_table =
                path.starts_with(&store) && path.parent().is_some_and(|parent| parent.ends_with("tables"));
            if is_table && path.exists() {
                count.tables += 1;
            }
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn open_tables_exclude_deleted_ones() -> std::io::Result<()> {
        let store = tempfile::tempdir()?;
        let tables = store.path().join("engine-1/tables");
        std::fs::create_dir_all(&tables)?;
        let _table = std::fs::File::create(tables.join("1"))?;
        let _deleted = std::fs::File::create(tables.join("2"))?;
        let _other = std::fs::File::create(store.path().join("MANIFEST"))?;
        std::fs::remove_file(tables.join("2"))?;
        let count = OpenFiles::count(std::process::id(), store.path())?;
        assert_eq!(count.tables, 1);
        assert!(count.all >= 3);
        Ok(())
    }

    #[test]
    fn backlog_lasts_until_an_operation_is_on_time() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut backlog = Backlog::default();
        for (due_ms, end_ms, expected_ms) in [
            (0, 999, 0),
            (100, 1_100, 1_000),
            (200, 30_000, 29_900),
            (99_000, 100_000, 99_900),
            (99_500, 100_100, 0),
            (99_600, 102_000, 2_400),
        ] {
            assert_eq!(backlog.update(at(due_ms), at(end_ms)).as_millis(), expected_ms);
        }
    }
}
