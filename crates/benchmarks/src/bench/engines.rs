//! Compares the storage engines on one node: inserts new keys at full speed, restarts the node, and reads the
//! keys.

use std::path::Path;
use std::time::Instant;

use anyhow::Context;
use gramme_testkit::{TestCluster, wait_for};
use rustix::process::Signal;
use serde_json::Value;
use xtask::run::markdown;

use super::common::BenchResult;
use super::common::{cpu_time_ms, wait_until_idle};
use super::servers::start_dev;

/// The name of each engine, and the value of the setting that selects it.
const ENGINES: [(&str, &str); 2] = [("sled", "sled"), ("lsm", "fjall")];
/// The maximum number of keys to read. These keys are spread across the whole store.
const KEYS_TO_READ: u64 = 1_000_000;

pub(super) fn run(gramme: &Path, keys: u64, only: Option<&str>) -> anyhow::Result<()> {
    let mut table = markdown([
        "engine",
        "puts/s",
        "slowest second",
        "p99.9 ms",
        "CPU µs/put",
        "get, cold, CPU µs",
        "get, warm, CPU µs",
        "MB of memory",
        "MB on disk",
        "start ms",
        "start CPU ms",
    ]);
    for (name, setting) in ENGINES {
        if only.is_none_or(|only| [name, setting].contains(&only)) {
            eprintln!("{name}: {keys} keys");
            table.add_row(std::iter::once(name.to_owned()).chain(measure(gramme, setting, keys)?));
        }
    }
    println!("{}", table.trim_fmt());
    Ok(())
}

fn measure(gramme: &Path, engine: &str, keys: u64) -> anyhow::Result<Vec<String>> {
    let temporary = tempfile::tempdir()?;
    let mut dev = start_dev(
        gramme,
        TestCluster::builder(1).directory(&temporary.path().join("cluster")).engine(engine),
    )?;
    let load = |dev: &TestCluster, workload, keys: u64| {
        let all = ["--once", "--prefix", "stored", "--concurrency", "64", "--workload", workload, "--keys"];
        BenchResult::run(gramme, dev, &[&all[..], &[&keys.to_string()]].concat())
    };
    let puts = load(&dev, "insert", keys)?;
    // Skip the first and last seconds, which are incomplete.
    let seconds = puts.by_second()?;
    let slowest =
        seconds.get(1..seconds.len().saturating_sub(1)).and_then(|whole| whole.iter().min()).copied();

    dev.stop(0, Signal::TERM)?;
    let disk = drop_page_cache(&dev.node_dir(0))?;
    let started_at = Instant::now();
    dev.restart(0)?;
    let http = dev.http(0);
    wait_for("the node is ready", || http.get("/readyz").is_ok_and(|response| response.status == 200))?;
    let start = started_at.elapsed().as_millis();
    let start_cpu = cpu_time_ms(&http)?;
    // The CPU time of the work after a start must not be attributed to the gets.
    wait_until_idle(&[dev.node_pid(0)])?;
    drop_page_cache(&dev.node_dir(0))?;
    let cold = load(&dev, "get", keys.min(KEYS_TO_READ))?.cpu()?;
    let warm = load(&dev, "get", keys.min(KEYS_TO_READ))?.cpu()?;
    Ok(vec![
        format!("{:.0}", puts.metric("operations_per_second")?),
        slowest.unwrap_or_default().to_string(),
        format!("{:.1}", puts.metric("p999_us")? / 1_000.0),
        format!("{:.0}", puts.cpu()?),
        format!("{cold:.0}"),
        format!("{warm:.0}"),
        (peak_memory_kb(dev.node_pid(0))? / 1_000).to_string(),
        (disk / 1_000_000).to_string(),
        start.to_string(),
        start_cpu.to_string(),
    ])
}

/// Returns the peak resident memory of a process since it started, in kilobytes.
fn peak_memory_kb(pid: u32) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    Ok(peak
        .and_then(|peak| peak.split_whitespace().next())
        .context("the process status has no VmHWM")?
        .parse()?)
}

impl BenchResult {
    fn by_second(&self) -> anyhow::Result<Vec<u64>> {
        let seconds =
            self.value()["by_second"].as_array().context("the output of gramme bench has no by_second")?;
        Ok(seconds.iter().filter_map(Value::as_u64).collect())
    }
}

/// Evicts a directory's files from the page cache, and returns their total size in bytes.
fn drop_page_cache(directory: &Path) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            bytes += drop_page_cache(&entry.path())?;
        } else {
            let file = std::fs::File::open(entry.path())?;
            // Dirty pages cannot be evicted.
            file.sync_all()?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
            bytes += file.metadata()?.len();
        }
    }
    Ok(bytes)
}
