//! Measures inserts, reads from disk and node startup with a large data set.
//!
//! The cluster has three nodes, and each stores all keys. The benchmark checks three expectations:
//!
//! - Inserting a key costs little more than overwriting one, although the store must first determine that the
//!   key is new.
//! - Reads from disk do not delay requests that need no disk access, such as pings.
//! - Startup reads only the data needed to verify the store, not every value.

use std::fs::File;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use comfy_table::Table;
use gramme_testkit::http::HttpClient;
use gramme_testkit::{TestCluster, wait_for};
use rustix::fs::Advice;
use rustix::process::Signal;
use xtask::run::markdown;

use super::common::{BenchResult, disk_traffic};

const IN_FLIGHT: &str = "16";
const PING_INTERVAL: Duration = Duration::from_millis(5);

pub(super) fn run(gramme: &Path, keys: u64) -> anyhow::Result<()> {
    let mut dev = TestCluster::dev(gramme, 3)?;
    let keys = keys.to_string();
    let all = ["--once", "--prefix", "stored", "--keys", &keys, "--concurrency", IN_FLIGHT];

    let mut loads = markdown(["load", "ops/s", "p99 µs", "CPU µs/op", "ping p50 µs", "ping p99 µs"]);
    let result = run_load(gramme, &dev, &[&all[..], &["--workload", "insert"]].concat())?;
    loads.add_row(result.row("insert, native"));
    let over_http = ["--interface", "http", "--keys", "50000", "--concurrency", IN_FLIGHT, "--once"];
    for workload in ["insert", "put"] {
        let args = [&over_http[..], &["--workload", workload]].concat();
        loads.add_row(run_load(gramme, &dev, &args)?.row(&format!("{workload}, HTTP")));
    }
    let starts = start_cold(&mut dev)?;
    for name in ["get, cold", "get, warm"] {
        loads.add_row(run_load(gramme, &dev, &[&all[..], &["--workload", "get"]].concat())?.row(name));
    }
    loads.add_row(idle(&dev)?);
    println!("{}\n\n{}", loads.trim_fmt(), starts.trim_fmt());
    Ok(())
}

/// The results of one load run, and the latencies of the pings sent during it.
struct LoadResult {
    metrics: [f64; 3],
    pings: [u128; 2],
}

fn run_load(gramme: &Path, dev: &TestCluster, args: &[&str]) -> anyhow::Result<LoadResult> {
    eprintln!("{}", args.join(" "));
    let is_done = AtomicBool::new(false);
    let http = dev.http(0);
    let (result, pings) = std::thread::scope(|scope| {
        let pings = scope.spawn(|| ping_until(&http, || is_done.load(Ordering::Relaxed)));
        let result = BenchResult::run(gramme, dev, args);
        is_done.store(true, Ordering::Relaxed);
        (result, pings.join())
    });
    let result = result?;
    let metric = |name| result.metric(name);
    Ok(LoadResult {
        metrics: [metric("operations_per_second")?, metric("p99_us")?, result.cpu()?],
        pings: pings.map_err(|_| anyhow::anyhow!("the ping thread panicked"))??,
    })
}

impl LoadResult {
    fn row(&self, name: &str) -> Vec<String> {
        let result = self.metrics.iter().map(|metric| format!("{metric:.0}"));
        let pings = self.pings.iter().map(u128::to_string);
        std::iter::once(name.to_owned()).chain(result).chain(pings).collect()
    }
}

/// Measures ping latency on an idle cluster and returns it as a table row.
fn idle(dev: &TestCluster) -> anyhow::Result<Vec<String>> {
    let end = Instant::now() + Duration::from_secs(2);
    let [p50, p99] = ping_until(&dev.http(0), || Instant::now() > end)?;
    let nothing = || String::from("-");
    Ok(vec!["none".to_owned(), nothing(), nothing(), nothing(), p50.to_string(), p99.to_string()])
}

/// Sends pings until `is_done` returns `true`, and returns the median and p99 latency in microseconds.
fn ping_until(http: &HttpClient, is_done: impl Fn() -> bool) -> anyhow::Result<[u128; 2]> {
    let mut latencies = Vec::new();
    while !is_done() {
        let started_at = Instant::now();
        http.get("/ping")?.assert_status(200)?;
        latencies.push(started_at.elapsed().as_micros());
        std::thread::sleep(PING_INTERVAL);
    }
    latencies.sort_unstable();
    ensure!(!latencies.is_empty(), "no ping was sent");
    Ok([latencies[latencies.len() / 2], latencies[latencies.len() * 99 / 100]])
}

/// Restarts all nodes with their files evicted from the page cache, and returns a table of startup costs.
fn start_cold(dev: &mut TestCluster) -> anyhow::Result<Table> {
    for at in 0..dev.nodes() {
        dev.stop(at, Signal::TERM)?;
    }
    let mut table = markdown(["node", "MiB on disk", "MiB read", "startup ms", "CPU ms"]);
    for at in 0..dev.nodes() {
        let bytes = drop_page_cache(&dev.node_dir(at))?;
        let started_at = Instant::now();
        dev.restart(at)?;
        let http = dev.http(at);
        wait_for("the node responds", || http.get("/ping").is_ok())?;
        let elapsed = started_at.elapsed().as_millis();
        let (read, cpu) = (disk_traffic(dev.node_pid(at))?.read_bytes, cpu_time_ms(&http)?);
        let cells = [(at as u64 + 1), bytes >> 20, read >> 20, elapsed as u64, cpu];
        table.add_row(cells.map(|cell| cell.to_string()));
    }
    dev.wait_until_ready()?;
    Ok(table)
}

/// Evicts a directory's files from the page cache, and returns their total size in bytes.
pub(super) fn drop_page_cache(directory: &Path) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            bytes += drop_page_cache(&entry.path())?;
        } else {
            let file = File::open(entry.path())?;
            // Dirty pages cannot be evicted.
            file.sync_all()?;
            rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
            bytes += file.metadata()?.len();
        }
    }
    Ok(bytes)
}

/// Returns the CPU time that a node has used since it started, in milliseconds.
pub(super) fn cpu_time_ms(http: &HttpClient) -> anyhow::Result<u64> {
    Ok((http.metric("process_cpu_seconds_total")? * 1_000.0) as u64)
}
