//! Measures how overload affects clients.
//!
//! The benchmark offers three times the cluster's capacity and then 0.7 times, to measure how soon the cluster
//! completes all requests again.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use gramme_testkit::TestCluster;
use serde_json::Value;
use xtask::run::markdown;

use super::servers::start_dev;

const NODES: usize = 3;
/// The maximum number of requests in flight during the overload benchmark.
const OVERLOAD_IN_FLIGHT: &str = "2048";

pub(super) fn run(gramme: &Path) -> anyhow::Result<()> {
    let dev = start_dev(gramme, TestCluster::builder(NODES))?;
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
fn bench(gramme: &Path, dev: &TestCluster, args: &[&str]) -> anyhow::Result<Value> {
    let output = Command::new(gramme)
        .args(["bench", "--json", "--cluster"])
        .arg(dev.cluster_json())
        .args(args)
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(output.status.success(), "gramme bench {args:?} failed");
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn millis(result: &Value, name: &str) -> String {
    format!("{:.2}", result[name].as_f64().unwrap_or_default() / 1_000.0)
}

fn hints(dev: &TestCluster) -> anyhow::Result<u64> {
    (0..NODES).map(|at| dev.http(at).stat("hints_pending")).sum()
}
