//! Measures the delay of watches, the CPU time of idle watches, and the cost of watches for puts that nobody watches.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use gramme_testkit::{TestCluster, wait_for};
use xtask::run::{ChildGuard, build, markdown};

use super::common::{RowSelection, median, thread_cpu_times};
use super::compare;

const IDLE_WATCHES: u64 = 10_000;
/// The duration of a CPU measurement. It covers two periodic reads of each watch.
const IDLE_DURATION: Duration = Duration::from_secs(18);
const IDLE_WINDOWS: usize = 3;
/// The row of the throughput table that is compared with another build. Each row takes about 20 seconds.
const COMPARED_ROW: &str = "native put fsync 100 64";

pub(super) fn run(gramme: &Path, against: Option<&Path>) -> anyhow::Result<()> {
    let program = build("gramme-client", &["--example", "watch_load"], true)?;
    let builds = [gramme].into_iter().chain(against);
    let clusters = builds.map(|binary| TestCluster::dev(binary, 3)).collect::<anyhow::Result<Vec<_>>>()?;
    let baseline = cpu_percent(&clusters)?[0];
    let mut loads =
        clusters.iter().map(|dev| Load::start(&program, dev)).collect::<anyhow::Result<Vec<_>>>()?;
    let windows = (0..IDLE_WINDOWS).map(|_| cpu_percent(&clusters)).collect::<anyhow::Result<Vec<_>>>()?;
    for load in &mut loads {
        ensure!(load.process.0.try_wait()?.is_none(), "the load has failed");
    }

    let mut table = markdown(["three nodes, native client", "result"]);
    for (name, per_mille) in [("median", 500), ("p99", 990), ("p99.9", 999)] {
        let delays = &loads[0].delays;
        let millis = delays[delays.len() * per_mille / 1_000] as f64 / 1_000.0;
        table.add_row([format!("delay after the put's response, {name}"), format!("{millis:.1} ms")]);
    }
    let idle = |at: usize| median(windows.iter().map(|window| window[at]).collect());
    for (watches, percent) in [(0, baseline), (IDLE_WATCHES, idle(0))] {
        table.add_row([
            format!("CPU of all nodes with {watches} idle watches"),
            format!("{percent:.1} % of one core"),
        ]);
    }
    if against.is_some() {
        let ratio = median(windows.iter().map(|window| window[0] / window[1]).collect());
        table.add_row(["the same for the other build".to_owned(), format!("{:.1} % of one core", idle(1))]);
        table.add_row(["CPU with idle watches, Gramme / other build".to_owned(), format!("{ratio:.2}")]);
    }
    println!("{}\n", table.trim_fmt());
    drop(loads);
    drop(clusters);
    let puts = RowSelection { seconds: 3, only: Some(COMPARED_ROW.to_owned()) };
    against.map_or(Ok(()), |other| compare::run(gramme, other, false, 5, &puts))
}

/// A client that has measured the delay of watches, and holds idle watches until it is dropped.
struct Load {
    process: ChildGuard,
    /// The sorted delays in microseconds.
    delays: Vec<u64>,
}

impl Load {
    fn start(program: &Path, dev: &TestCluster) -> anyhow::Result<Self> {
        let mut command = Command::new(program);
        command.arg(dev.cluster_json()).arg(IDLE_WATCHES.to_string()).stdout(Stdio::piped());
        let mut process = ChildGuard(command.spawn()?);
        let mut lines = BufReader::new(process.0.stdout.take().context("no output")?).lines();
        let mut delays: Vec<u64> = serde_json::from_str(&lines.next().context("the load has failed")??)?;
        ensure!(!delays.is_empty(), "the load has measured nothing");
        delays.sort_unstable();
        lines.next().context("the load has failed")??;
        let waiting = || (0..3).map(|at| dev.http(at).stat("watches")).sum::<anyhow::Result<u64>>();
        wait_for("all watches are waiting", || waiting().is_ok_and(|waiting| waiting == IDLE_WATCHES))?;
        Ok(Self { process, delays })
    }
}

/// Returns the CPU usage of each cluster during the same period, in percent of one core.
fn cpu_percent(clusters: &[TestCluster]) -> anyhow::Result<Vec<f64>> {
    let nanos = |dev: &TestCluster| {
        anyhow::Ok(thread_cpu_times(&[0, 1, 2].map(|at| dev.node_pid(at)))?.values().sum::<u64>())
    };
    let before = clusters.iter().map(nanos).collect::<anyhow::Result<Vec<_>>>()?;
    let started_at = Instant::now();
    std::thread::sleep(IDLE_DURATION);
    let percent = |used: u64| used as f64 / started_at.elapsed().as_nanos() as f64 * 100.0;
    clusters.iter().zip(before).map(|(dev, before)| Ok(percent(nanos(dev)?.saturating_sub(before)))).collect()
}
