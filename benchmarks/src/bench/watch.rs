//! Measures the delay of watches, the CPU time of idle watches, and the cost of watches for puts that nobody watches.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use gramme_testkit::{TestCluster, wait_for};
use xtask::run::{build, markdown};

use super::common::{RowSelection, thread_cpu_times};
use super::compare;

const IDLE_WATCHES: u64 = 10_000;
/// The duration of a CPU measurement. It covers two periodic reads of each watch.
const IDLE_DURATION: Duration = Duration::from_secs(18);
/// The row of the throughput table that is compared with another build. Each row takes about 20 seconds.
const COMPARED_ROW: &str = "native put fsync 100 64";

pub(super) fn run(gramme: &Path, against: Option<&Path>) -> anyhow::Result<()> {
    let program = build("gramme-client", &["--example", "watch_load"], true)?;
    let dev = TestCluster::dev(gramme, 3)?;
    let baseline = cpu_percent(&dev)?;
    let mut load = Command::new(program)
        .arg(dev.cluster_json())
        .arg(IDLE_WATCHES.to_string())
        .stdout(Stdio::piped())
        .spawn()?;
    let measured = measure(&dev, &mut load);
    load.kill()?;
    load.wait()?;
    let (delays, idle) = measured?;
    drop(dev);

    let mut table = markdown(["three nodes, native client", "result"]);
    for (name, per_mille) in [("median", 500), ("p99", 990), ("p99.9", 999)] {
        let millis = delays[delays.len() * per_mille / 1_000] as f64 / 1_000.0;
        table.add_row([format!("delay after the put's response, {name}"), format!("{millis:.1} ms")]);
    }
    for (watches, percent) in [(0, baseline), (IDLE_WATCHES, idle)] {
        table.add_row([
            format!("CPU of all nodes with {watches} idle watches"),
            format!("{percent:.1} % of one core"),
        ]);
    }
    println!("{}\n", table.trim_fmt());
    let puts = RowSelection { seconds: 3, only: Some(COMPARED_ROW.to_owned()) };
    against.map_or(Ok(()), |other| compare::run(gramme, other, false, 5, &puts))
}

/// Returns the sorted delays in microseconds, and the CPU usage while the idle watches wait.
fn measure(dev: &TestCluster, load: &mut Child) -> anyhow::Result<(Vec<u64>, f64)> {
    let mut lines = BufReader::new(load.stdout.take().context("no output")?).lines();
    let mut delays: Vec<u64> = serde_json::from_str(&lines.next().context("the load has failed")??)?;
    ensure!(!delays.is_empty(), "the load has measured nothing");
    delays.sort_unstable();
    lines.next().context("the load has failed")??;
    let waiting = || (0..3).map(|at| dev.http(at).stat("watches")).sum::<anyhow::Result<u64>>();
    wait_for("all watches are waiting", || waiting().is_ok_and(|waiting| waiting == IDLE_WATCHES))?;
    let percent = cpu_percent(dev)?;
    ensure!(load.try_wait()?.is_none(), "the load has failed");
    Ok((delays, percent))
}

/// Returns the CPU usage of all nodes, in percent of one core.
fn cpu_percent(dev: &TestCluster) -> anyhow::Result<f64> {
    let nodes = [0, 1, 2].map(|at| dev.node_pid(at));
    let nanos = || anyhow::Ok(thread_cpu_times(&nodes)?.values().sum::<u64>());
    let (before, started_at) = (nanos()?, Instant::now());
    std::thread::sleep(IDLE_DURATION);
    Ok(nanos()?.saturating_sub(before) as f64 / started_at.elapsed().as_nanos() as f64 * 100.0)
}
