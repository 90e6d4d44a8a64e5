//! Measures how many nodes can run on two cores.
//!
//! For each cluster size, it reports the time until the cluster is ready, the idle CPU usage, and the time
//! until the cluster is ready again after all nodes are killed.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use gramme_testkit::TestCluster;
use gramme_testkit::processes::send;
use rustix::process::Signal;
use xtask::run::markdown;

use super::common::cpu_time_ms;
use super::servers::start_dev;

/// The duration of the settling period and of the idle measurement.
const IDLE_DURATION: Duration = Duration::from_secs(10);

pub(super) fn run(gramme: &Path, counts: &[usize]) -> anyhow::Result<()> {
    let mut table = markdown(["nodes", "ready", "idle, % of one core", "ready after all were killed"]);
    for &count in counts {
        eprintln!("{count} nodes");
        let directory = tempfile::tempdir()?;
        let cluster = directory.path().join("cluster");
        let started_at = Instant::now();
        let mut dev = start_dev(gramme, TestCluster::builder(count).directory(&cluster))?;
        let ready = started_at.elapsed();
        let keys = (0..count).map(|node| format!("/types/default/buckets/nodes/keys/{node}"));
        for (at, key) in keys.clone().enumerate() {
            dev.http(at).put(&key, &[], b"here")?.assert_status(204)?;
        }
        // Wait for the background work after startup to finish.
        std::thread::sleep(IDLE_DURATION);
        let cpu = || (0..count).map(|at| cpu_time_ms(&dev.http(at))).sum::<anyhow::Result<u64>>();
        let before = cpu()?;
        let since = Instant::now();
        std::thread::sleep(IDLE_DURATION);
        let idle = (cpu()? - before) as f64 / since.elapsed().as_secs_f64() / 10.0;
        (0..count).try_for_each(|at| send(dev.node_pid(at), Signal::KILL))?;
        dev.shutdown(Signal::KILL)?;
        drop(dev);
        let started_at = Instant::now();
        let dev = start_dev(gramme, TestCluster::builder(0).directory(&cluster))?;
        let restart_time = started_at.elapsed();
        for (at, key) in keys.enumerate() {
            let found = dev.http(count - 1 - at).get(&key)?;
            ensure!(found.status == 200, "the key written through node {at} was lost: {found:?}");
        }
        let seconds = |time: Duration| format!("{:.1} s", time.as_secs_f64());
        table.add_row([count.to_string(), seconds(ready), format!("{idle:.0}"), seconds(restart_time)]);
    }
    println!("{}", table.trim_fmt());
    Ok(())
}
