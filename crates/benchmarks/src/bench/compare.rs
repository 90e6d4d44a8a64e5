//! Compares the performance of two `gramme` builds.
//!
//! The speed of a shared machine varies from second to second, so the benchmark alternates between the two
//! loads several times per second.
//!
//! The current build's `gramme bench` generates both loads, because another version might do different work
//! for the same options. A build with an older native protocol needs its own load generator (`--own-load`).

use std::path::Path;
use std::process::Child;
use std::time::Duration;

use anyhow::ensure;
use gramme_testkit::TestCluster;
use gramme_testkit::processes::{rss_bytes, send};
use rustix::process::Signal;
use xtask::run::markdown;

use super::common::{BenchResult, RowSelection, median};
use super::servers::start_dev;

/// How long one load runs while the other is paused.
const TIME_SLICE: Duration = Duration::from_millis(100);
/// The time that a node needs to finish its background work after startup.
const WARMUP: Duration = Duration::from_secs(5);
/// The compared metrics, as pairs of table label and field name in the output of `gramme bench`.
const METRICS: [(&str, &str); 2] = [("CPU µs/op", "server_cpu_us_per_operation"), ("p50 µs", "p50_us")];

pub(super) fn run(
    ours: &Path,
    theirs: &Path,
    own_load: bool,
    rounds: usize,
    selection: &RowSelection,
) -> anyhow::Result<()> {
    ensure!(rounds > 0, "--rounds must be at least 1");
    let rows = selection.rows()?;
    // Both clusters run throughout, because an idle cluster has almost no effect on the measured cluster.
    let clusters = [start_dev(ours, TestCluster::builder(3))?, start_dev(theirs, TestCluster::builder(3))?];
    let mut table = markdown(["row", "metric", "Gramme", "other build", "ratio", "min", "max"]);
    let mut add = |row: &str, metric: &str, pairs: Vec<[f64; 2]>| {
        let column = |part: fn([f64; 2]) -> f64| pairs.iter().copied().map(part);
        let ratios = column(|[ours, theirs]| ours / theirs);
        let min = ratios.clone().fold(f64::MAX, f64::min);
        let max = ratios.clone().fold(0.0, f64::max);
        let both = [column(|pair| pair[0]), column(|pair| pair[1])]
            .map(|all| format!("{:.0}", median(all.collect())));
        let ratios = [median(ratios.collect()), min, max].map(|ratio| format!("{ratio:.2}"));
        table.add_row([row.to_owned(), metric.to_owned()].into_iter().chain(both).chain(ratios));
    };
    std::thread::sleep(WARMUP);
    let megabytes =
        |cluster: usize, node| anyhow::Ok(rss_bytes(clusters[cluster].node_pid(node))? as f64 / 1e6);
    let memory = (0..3).map(|node| Ok([megabytes(0, node)?, megabytes(1, node)?]));
    add("idle node", "MB of memory", memory.collect::<anyhow::Result<_>>()?);
    for row in rows {
        eprintln!("{}", row.name());
        let mut runs = Vec::new();
        for _ in 0..rounds {
            let other = row.spawn(if own_load { theirs } else { ours }, &clusters[1], selection.seconds)?;
            runs.push(run_interleaved([row.spawn(ours, &clusters[0], selection.seconds)?, other])?);
        }
        for (metric, name) in METRICS {
            let pair =
                |[ours, theirs]: &[BenchResult; 2]| anyhow::Ok([ours.metric(name)?, theirs.metric(name)?]);
            add(&row.name(), metric, runs.iter().map(pair).collect::<Result<_, _>>()?);
        }
    }
    println!("{}", table.trim_fmt());
    Ok(())
}

fn run_interleaved(mut loads: [Child; 2]) -> anyhow::Result<[BenchResult; 2]> {
    let mut turn = 0;
    while loads.iter_mut().all(|load| matches!(load.try_wait(), Ok(None))) {
        send(loads[turn].id(), Signal::STOP)?;
        std::thread::sleep(TIME_SLICE);
        send(loads[turn].id(), Signal::CONT)?;
        turn = 1 - turn;
    }
    let [ours, theirs] = loads.map(BenchResult::from_child);
    Ok([ours?, theirs?])
}
