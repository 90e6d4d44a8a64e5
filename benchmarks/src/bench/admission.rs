//! Measures how node recovery and overload affect clients.
//!
//! The recovery benchmark fills a cluster, wipes one node's disk, and applies load while that node recovers
//! its data. It reports client latency and the cost of recovery. The overload benchmark offers three times
//! the cluster's capacity and then 0.7 times, to measure how soon the cluster completes all requests again.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use comfy_table::Table;
use gramme_testkit::programs::text;
use gramme_testkit::{TestCluster, wait_for};
use serde_json::Value;
use xtask::run::{markdown, succeeds};

const NODES: usize = 3;
/// The concurrency of the load during recovery. This load is well below the cluster's capacity.
const REPAIR_LOAD_IN_FLIGHT: &str = "64";
const REPAIR_LOAD_RATE: &str = "1500";
/// The maximum number of requests in flight during the overload benchmark.
const OVERLOAD_IN_FLIGHT: &str = "2048";

pub(super) fn run(gramme: &Path, keys: u64) -> anyhow::Result<()> {
    repair(gramme, keys)?;
    overload(gramme)
}

fn repair(gramme: &Path, keys: u64) -> anyhow::Result<()> {
    eprintln!("recovery");
    let mut dev = TestCluster::dev(gramme, NODES)?;
    dev.wait_until_ready()?;
    // Keep a copy of the node's store while it is empty.
    let (data, empty_store) = (dev.node_dir(2).join("data"), dev.node_dir(2).join("kept"));
    dev.stop(2, rustix::process::Signal::TERM)?;
    ensure!(succeeds("cp", &["-r", "-p", &text(&data), &text(&empty_store)]), "cannot copy the empty store");
    dev.restart(2)?;
    dev.wait_until_ready()?;
    let keys = keys.to_string();
    let insert = ["--workload", "insert", "--once", "--value-size", "1000"];
    bench(gramme, &dev, &[&insert[..], &["--keys", &keys]].concat())?;
    let load = [
        "--workload",
        "insert",
        "--concurrency",
        REPAIR_LOAD_IN_FLIGHT,
        "--rate",
        REPAIR_LOAD_RATE,
        "--duration",
        "8s",
    ];
    let healthy = bench(gramme, &dev, &load)?;
    dev.kill(2)?;
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&empty_store, &data)?;
    dev.restart(2)?;
    wait_for("the node detects its data loss", || {
        recovering_partitions(&dev).is_some_and(|partitions| partitions > 0)
    })?;
    let (before, started_at) = (metric_totals(&dev)?, Instant::now());
    let mut during = Vec::new();
    while recovering_partitions(&dev) != Some(0) {
        ensure!(started_at.elapsed() < Duration::from_secs(300), "the node did not finish recovery");
        during.push(bench(gramme, &dev, &load)?);
    }
    let (after, elapsed) = (metric_totals(&dev)?, started_at.elapsed());
    let after_all = bench(gramme, &dev, &load)?;
    let puts = compare("puts at 1,500/s", &healthy, "during recovery", &during, &after_all);
    println!(
        "\nrecovery: {:.0} s; {} keys repaired, {:.1} MiB compared and sent; {:.1} s of CPU time \
         across all nodes, about {:.1} s of it for the puts; background work was throttled for {} s",
        elapsed.as_secs_f64(),
        after.repaired - before.repaired,
        (after.bytes - before.bytes) / MetricTotals::MIB,
        after.cpu - before.cpu,
        puts,
        after.throttled - before.throttled,
    );
    println!("steps that blocked a worker thread for more than 5 ms of CPU time: {}", stalls(&dev)?);
    Ok(())
}

fn overload(gramme: &Path) -> anyhow::Result<()> {
    eprintln!("overload");
    let dev = TestCluster::dev(gramme, NODES)?;
    dev.wait_until_ready()?;
    let insert = ["--workload", "insert"];
    let closed = bench(gramme, &dev, &[&insert[..], &["--concurrency", "64", "--duration", "5s"]].concat())?;
    let capacity =
        closed["operations_per_second"].as_f64().context("the result has no operations_per_second")?;
    let mut table =
        markdown(["offered", "seconds", "completed/s", "rejected or failed", "not sent", "p50 ms", "p99 ms"]);
    let mut measure = |name: &str, factor: f64, seconds: &str| {
        let rate = (capacity * factor).round().to_string();
        let args =
            ["--concurrency", OVERLOAD_IN_FLIGHT, "--rate", &rate, "--duration", &format!("{seconds}s")];
        let result = bench(gramme, &dev, &[&insert[..], &args].concat())?;
        let cells = [millis(&result, "p50_us"), millis(&result, "p99_us")];
        table.add_row([
            format!("{name} ({rate}/s)"),
            seconds.to_owned(),
            format!("{:.0}", result["operations_per_second"].as_f64().unwrap_or_default()),
            result["errors"].to_string(),
            result["unsent"].to_string(),
            cells[0].clone(),
            cells[1].clone(),
        ]);
        anyhow::Ok((result, hints(&dev)?))
    };
    let (_, hints_during) = measure("3 × capacity", 3.0, "30")?;
    let (recovered, hints_after) = measure("0.7 × capacity", 0.7, "12")?;
    println!("\n{}", table.trim_fmt());
    let by_second: Vec<u64> =
        recovered["by_second"].as_array().into_iter().flatten().filter_map(Value::as_u64).collect();
    println!(
        "\ncompleted in each second at 0.7 × capacity: {by_second:?}; hints stored: {hints_during} \
         after the overload, {hints_after} at the end"
    );
    Ok(())
}

/// Runs `gramme bench` and returns its JSON output.
pub(super) fn bench(gramme: &Path, dev: &TestCluster, args: &[&str]) -> anyhow::Result<Value> {
    let output = Command::new(gramme)
        .args(["bench", "--json", "--cluster"])
        .arg(dev.cluster_json())
        .args(args)
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(output.status.success(), "gramme bench {args:?} failed");
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Prints a table of put latencies before, during and after an event such as a recovery.
///
/// Returns the estimated CPU time, in seconds, that the puts used during the event.
pub(super) fn compare(title: &str, before: &Value, name: &str, during: &[Value], after: &Value) -> f64 {
    let mut table = markdown([title, "succeeded", "failed", "p50 ms", "p99 ms"]);
    row(&mut table, "before", before);
    during.iter().for_each(|result| row(&mut table, name, result));
    row(&mut table, "after", after);
    println!("{}", table.trim_fmt());
    let puts: u64 = during.iter().filter_map(|result| result["operations"].as_u64()).sum();
    puts as f64 * before["server_cpu_us_per_operation"].as_f64().unwrap_or_default() / 1e6
}

fn row(table: &mut Table, name: &str, result: &Value) {
    let (succeeded, failed) = (result["operations"].to_string(), result["errors"].to_string());
    table.add_row([name.to_owned(), succeeded, failed, millis(result, "p50_us"), millis(result, "p99_us")]);
}

fn millis(result: &Value, name: &str) -> String {
    format!("{:.2}", result[name].as_f64().unwrap_or_default() / 1_000.0)
}

fn recovering_partitions(dev: &TestCluster) -> Option<u64> {
    dev.http(2).get("/admin/status").ok()?.json().ok()?["partitions_recovering"].as_u64()
}

/// CPU and anti-entropy metrics, summed over all nodes.
#[derive(Default)]
pub(super) struct MetricTotals {
    pub(super) cpu: f64,
    pub(super) bytes: f64,
    repaired: f64,
    throttled: f64,
}

impl MetricTotals {
    pub(super) const MIB: f64 = 1_048_576.0;
}

pub(super) fn metric_totals(dev: &TestCluster) -> anyhow::Result<MetricTotals> {
    let mut totals = MetricTotals::default();
    for at in 0..dev.nodes() {
        let http = dev.http(at);
        totals.cpu += http.metric("process_cpu_seconds_total")?;
        totals.bytes += http.metric("gramme_anti_entropy_transferred_bytes_total")?;
        totals.repaired += http.metric("gramme_anti_entropy_keys_repaired_total")?;
        totals.throttled += http.metric("gramme_background_throttled_seconds_total")?;
    }
    Ok(totals)
}

fn stalls(dev: &TestCluster) -> anyhow::Result<String> {
    let mut stalls = Vec::new();
    for at in 0..NODES {
        let metrics = dev.http(at).metrics()?;
        let lines =
            metrics.lines().filter_map(|line| line.strip_prefix("gramme_event_loop_stalls_total{cause="));
        let own = lines.filter(|line| !line.contains("waiting in "));
        stalls.extend(own.map(|line| line.replace(['}', '"'], "")));
    }
    Ok(if stalls.is_empty() { "none".to_owned() } else { stalls.join(", ") })
}

fn hints(dev: &TestCluster) -> anyhow::Result<u64> {
    (0..NODES).map(|at| dev.http(at).stat("hints_pending")).sum()
}
