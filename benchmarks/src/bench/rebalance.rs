//! Measures the cost of adding a node (bytes transferred, CPU time and client latency), and then the cost of
//! planning a large simulated ring.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use gramme_testkit::TestCluster;

use super::admission::{MetricTotals, bench, compare, metric_totals};
use super::common::example;

const LOAD: [&str; 8] = ["--workload", "insert", "--concurrency", "64", "--rate", "1000", "--duration", "5s"];

pub(super) fn run(gramme: &Path, keys: u64) -> anyhow::Result<()> {
    let mut dev = TestCluster::dev(gramme, 3)?;
    dev.wait_until_ready()?;
    let insert = ["--workload", "insert", "--once", "--value-size", "1000", "--keys", &keys.to_string()];
    bench(gramme, &dev, &insert)?;
    let before_puts = bench(gramme, &dev, &LOAD)?;
    let before = metric_totals(&dev)?;
    let (started_at, mut during_puts) = (Instant::now(), Vec::new());
    let mut adding = Command::new(gramme)
        .args(["dev", "add", "--dir"])
        .arg(dev.cluster_json().parent().context("cluster.json has no parent directory")?)
        .stdout(Stdio::null())
        .spawn()?;
    while adding.try_wait()?.is_none() {
        ensure!(
            started_at.elapsed() < Duration::from_secs(600),
            "the transfer to the new node did not finish"
        );
        during_puts.push(bench(gramme, &dev, &LOAD)?);
    }
    ensure!(adding.wait()?.success(), "gramme dev add failed");
    let elapsed = started_at.elapsed();
    dev.refresh()?;
    let after = metric_totals(&dev)?;
    let after_puts = bench(gramme, &dev, &LOAD)?;
    let during = "during the transfer to a fourth node";
    let puts = compare("puts at 1,000/s", &before_puts, during, &during_puts, &after_puts);
    let share = dev.http(3).metric("gramme_object_bytes")?;
    let (moved, cpu) = (after.bytes - before.bytes, after.cpu - before.cpu);
    println!(
        "\n{:.0} s; {:.1} MiB compared and sent; the new node stores {:.1} MiB, including concurrent \
         puts; {cpu:.1} s of CPU time across all nodes, about {:.1} s of it for the puts\n",
        elapsed.as_secs_f64(),
        moved / MetricTotals::MIB,
        share / MetricTotals::MIB,
        puts,
    );
    example("gramme-ring", "scale")
}
