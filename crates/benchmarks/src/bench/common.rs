//! Helpers shared by the benchmarks.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use gramme_testkit::TestCluster;
use gramme_testkit::http::HttpClient;
use gramme_testkit::processes::cpu_time;
use gramme_testkit::redis::concurrently;
use serde_json::Value;

/// The time for which a load runs before the next one takes its turn.
const SLICE: Duration = Duration::from_millis(300);
/// Servers are idle if they use less than [`IDLE_CPU_TIME`] in this time.
const IDLE_WINDOW: Duration = Duration::from_secs(3);
const IDLE_CPU_TIME: Duration = Duration::from_millis(250);
/// Compactions are paced, and continue for many minutes after gigabytes were written.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Command-line options that select which rows of the throughput table to measure, and for how long.
#[derive(Debug, Args)]
pub(super) struct RowSelection {
    /// Duration of each row's measurement, in seconds
    #[arg(long, default_value_t = 3)]
    pub(super) seconds: u64,
    /// Measure only rows whose name contains these words, such as "http put"
    #[arg(long)]
    pub(super) only: Option<String>,
}

/// Returns the CPU time that a node has used since it started, in milliseconds.
pub(super) fn cpu_time_ms(http: &HttpClient) -> anyhow::Result<u64> {
    Ok((http.metric("process_cpu_seconds_total")? * 1_000.0) as u64)
}

/// The JSON result of one `gramme bench` run.
pub(crate) struct BenchResult(Value);

impl BenchResult {
    /// Runs `gramme bench` against a cluster. Fails if any operation fails.
    pub(crate) fn run(gramme: &Path, dev: &TestCluster, args: &[&str]) -> anyhow::Result<Self> {
        Self::from_child(Self::spawn(gramme, dev, args)?)
    }

    pub(super) fn spawn(gramme: &Path, dev: &TestCluster, args: &[&str]) -> anyhow::Result<Child> {
        Command::new(gramme)
            .args(["bench", "--json"])
            .args(["--cluster".as_ref(), dev.cluster_json().as_os_str()])
            .args(args)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("cannot start gramme bench")
    }

    /// Waits for a running `gramme bench` process and parses its result. Fails if any operation failed.
    pub(super) fn from_child(load: Child) -> anyhow::Result<Self> {
        let output = load.wait_with_output()?;
        ensure!(output.status.success(), "gramme bench failed: {}", String::from_utf8_lossy(&output.stderr));
        let result: Value = serde_json::from_slice(&output.stdout)?;
        ensure!(result["errors"] == 0, "{} operations failed", result["errors"]);
        Ok(Self(result))
    }

    pub(super) const fn value(&self) -> &Value {
        &self.0
    }

    pub(crate) fn metric(&self, name: &str) -> anyhow::Result<f64> {
        self.0[name].as_f64().with_context(|| format!("the output of gramme bench has no {name}"))
    }

    /// Returns the CPU time per operation, summed over all nodes, in microseconds.
    pub(super) fn cpu(&self) -> anyhow::Result<f64> {
        self.metric("server_cpu_us_per_operation")
    }
}

/// Returns the CPU time of every thread of `processes` in nanoseconds, keyed by process ID and the thread's
/// `/proc` path.
pub(super) fn thread_cpu_times(processes: &[u32]) -> anyhow::Result<BTreeMap<(u32, String), u64>> {
    let mut all = BTreeMap::new();
    for &process in processes {
        for thread in fs::read_dir(format!("/proc/{process}/task"))? {
            let path = thread?.path();
            // The thread may have exited since the directory was read.
            let Ok(times) = fs::read_to_string(path.join("schedstat")) else { continue };
            let used = times.split_whitespace().next().context("schedstat has no CPU time")?.parse()?;
            all.insert((process, path.display().to_string()), used);
        }
    }
    ensure!(processes.is_empty() || !all.is_empty(), "the kernel does not report the CPU time of threads");
    Ok(all)
}

/// Returns the CPU time that `processes` have used together.
pub(super) fn total_cpu_time(processes: &[u32]) -> anyhow::Result<Duration> {
    processes.iter().copied().map(cpu_time).sum()
}

/// Waits until `processes` have finished their background work, such as compactions. Only warns on a timeout.
pub(super) fn wait_until_idle(processes: &[u32]) -> anyhow::Result<()> {
    wait_until_idle_within(processes, IDLE_TIMEOUT)
}

/// Waits up to `timeout` until `processes` have finished their background work. Only warns on a timeout.
pub(crate) fn wait_until_idle_within(processes: &[u32], timeout: Duration) -> anyhow::Result<()> {
    let started_at = Instant::now();
    while started_at.elapsed() < timeout {
        let before = total_cpu_time(processes)?;
        std::thread::sleep(IDLE_WINDOW);
        if total_cpu_time(processes)? < before + IDLE_CPU_TIME {
            return Ok(());
        }
    }
    eprintln!("warning: the servers are still busy after {timeout:?} without requests");
    Ok(())
}

/// The CPU time of all cores of this machine since it has started, in clock ticks.
#[derive(Clone, Copy, Default)]
pub(crate) struct CpuTicks {
    /// The time that the hypervisor has withheld.
    stolen: u64,
    total: u64,
}

impl CpuTicks {
    pub(crate) fn read() -> anyhow::Result<Self> {
        let stat = fs::read_to_string("/proc/stat")?;
        let ticks = stat.split_whitespace().skip(1).take(8).map(str::parse::<u64>);
        let ticks = ticks.collect::<Result<Vec<u64>, _>>()?;
        let stolen = *ticks.get(7).context("/proc/stat has no steal time")?;
        Ok(Self { stolen, total: ticks.iter().sum() })
    }

    pub(crate) fn steal_percent_since(self, earlier: Self) -> f64 {
        let total = self.total.saturating_sub(earlier.total).max(1);
        self.stolen.saturating_sub(earlier.stolen) as f64 * 100.0 / total as f64
    }
}

/// Returns the bytes that all processes have sent over the loopback interface, including packet headers.
pub(super) fn loopback_bytes() -> anyhow::Result<u64> {
    let interfaces = fs::read_to_string("/proc/net/dev")?;
    let counters = interfaces.lines().find_map(|line| line.trim_start().strip_prefix("lo:"));
    let bytes = counters.and_then(|counters| counters.split_whitespace().next());
    Ok(bytes.context("/proc/net/dev has no loopback interface")?.parse()?)
}

/// Returns the bytes that a process has written to storage devices.
pub(super) fn disk_bytes_written(process: u32) -> anyhow::Result<u64> {
    let io = fs::read_to_string(format!("/proc/{process}/io"))?;
    let bytes = io.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
    bytes.context("the process I/O statistics have no write_bytes")
}

pub(super) fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}

/// Formats the median and the quartiles of the ratio between the samples of the same round.
pub(super) fn ratio(first: &[Sample], second: &[Sample], metric: fn(&Sample) -> f64) -> String {
    let mut ratios: Vec<f64> =
        first.iter().zip(second).map(|(one, other)| metric(one) / metric(other)).collect();
    ratios.sort_by(f64::total_cmp);
    let [low, middle, high] = [1, 2, 3].map(|quarter: usize| ratios[ratios.len() * quarter / 4]);
    format!("{middle:.2} (quartiles {low:.2} and {high:.2})")
}

/// Waits until new clusters read from R owners. For ten seconds after a node has connected, they read from all.
pub(super) fn wait_for_quorum_reads() {
    std::thread::sleep(std::time::Duration::from_secs(10));
}

/// Runs the loads in turn, once for warm-up and then `rounds` times, and returns the samples of each.
pub(super) fn take_turns<L, S>(
    loads: &mut [L],
    rounds: usize,
    run_slice: impl Fn(&mut L) -> anyhow::Result<S>,
) -> anyhow::Result<Vec<Vec<S>>> {
    loads.iter_mut().try_for_each(|load| run_slice(load).map(drop))?;
    let mut samples: Vec<Vec<S>> = loads.iter().map(|_| Vec::new()).collect();
    for _ in 0..rounds {
        for (load, samples) in loads.iter_mut().zip(&mut samples) {
            samples.push(run_slice(load)?);
        }
    }
    Ok(samples)
}

/// The measurements of one slice.
pub(super) struct Sample {
    /// Operations per second.
    pub(super) rate: f64,
    pub(super) p50_us: f64,
    pub(super) p99_us: f64,
    /// The CPU time of all nodes per operation.
    pub(super) cpu_us: f64,
}

impl Sample {
    /// Repeats `attempt` with all clients for one slice. An operation ends with the first attempt that returns
    /// `true`, and each client finishes its last operation.
    pub(super) fn measure<C: Send>(
        clients: &mut [C],
        processes: &[u32],
        attempt: impl Fn(&mut C) -> anyhow::Result<bool> + Sync,
    ) -> anyhow::Result<Self> {
        Self::from_run(processes, || {
            let started_at = Instant::now();
            let latencies = concurrently(clients, |client| {
                let mut latencies = Vec::new();
                while latencies.is_empty() || started_at.elapsed() < SLICE {
                    let sent_at = Instant::now();
                    while !attempt(client)? {}
                    latencies.push(sent_at.elapsed());
                }
                Ok(latencies)
            })?;
            Ok(latencies.concat())
        })
    }

    /// Measures `run`, which performs at least one operation and returns the latency of each.
    pub(super) fn from_run(
        processes: &[u32],
        run: impl FnOnce() -> anyhow::Result<Vec<Duration>>,
    ) -> anyhow::Result<Self> {
        let cpu_ns = || anyhow::Ok(thread_cpu_times(processes)?.values().sum::<u64>());
        let cpu_before = cpu_ns()?;
        let started_at = Instant::now();
        let mut latencies = run()?;
        let elapsed = started_at.elapsed();
        let cpu_used = cpu_ns()?.saturating_sub(cpu_before);
        latencies.sort_unstable();
        let percentile = |percent: usize| latencies[latencies.len() * percent / 100].as_secs_f64() * 1e6;
        let operations = latencies.len() as f64;
        Ok(Self {
            rate: operations / elapsed.as_secs_f64(),
            p50_us: percentile(50),
            p99_us: percentile(99),
            cpu_us: cpu_used as f64 / 1_000.0 / operations,
        })
    }
}
