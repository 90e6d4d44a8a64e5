//! Measures the cost of moving data between nodes, relative to writing it through clients.
//!
//! Traffic is counted at the loopback interface, so the result does not depend on how a build moves the data. Clients send a
//! light load during each step, and its cost is subtracted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use clap::Args;
use gramme_testkit::processes::{cpu_time, log_tails, peak_rss_bytes, reset_peak_rss};
use gramme_testkit::{TestCluster, wait_for};
use rustix::process::Signal;

use super::common::{disk_bytes_written, loopback_bytes, wait_until_idle};
use super::dataset::{self, VALUE_BYTES, key};
use super::load::{Completion, Connections, Request, quantiles};
use super::servers::start_configured;

const REPLICAS: usize = 3;
/// The node that fails and restarts. While it does, clients use the nodes before it.
pub(super) const FAILING: usize = 2;
/// During each outage, one in this many keys is overwritten, and as many keys are created.
const KEYS_PER_OVERWRITE: usize = 20;
/// The number of overwritten keys, and of other keys, whose versions are compared on all owners after each step.
const SAMPLED_KEYS: usize = 200;
const LOAD_RATE: u32 = 500;
const LOAD_CONNECTIONS: usize = 64;
/// The duration of the load without any data movement.
const BASELINE_DURATION: Duration = Duration::from_secs(20);
/// Status requests count toward the CPU time and the traffic, so they must be rare.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const STEP_TIMEOUT: Duration = Duration::from_secs(2 * 3_600);

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Size of the values on each of the three nodes
    #[arg(long, default_value_t = 1.5)]
    gigabytes: f64,
    /// Set `max_memory_mib` on each node
    #[arg(long, value_name = "MIB")]
    max_memory_mib: Option<usize>,
    /// Also measure this `gramme` binary
    #[arg(long, value_name = "PROGRAM")]
    against: Option<PathBuf>,
}

pub(super) fn run(gramme: &Path, options: &Options) -> anyhow::Result<()> {
    ensure!((0.001..=1_000.0).contains(&options.gigabytes), "--gigabytes must be between 0.001 and 1000");
    println!("Gramme:\n");
    measure(gramme, options)?;
    let Some(other) = &options.against else { return Ok(()) };
    println!("other build:\n");
    measure(other, options)
}

fn measure(gramme: &Path, options: &Options) -> anyhow::Result<()> {
    let mut cluster = start_configured(gramme, REPLICAS, options.max_memory_mib)?;
    let keys = (options.gigabytes * 1e9) as usize / VALUE_BYTES;
    let data = Data { keys, overwritten: 0 };
    let written = Step::measure(&mut cluster, data, false, |cluster| {
        dataset::write(&addresses(cluster, REPLICAS), 0..keys, dataset::value)
    })?;
    let baseline = Step::measure(&mut cluster, data, true, |_| {
        std::thread::sleep(BASELINE_DURATION);
        Ok(())
    })?;
    let report = Report::start(written.cpu_seconds / gigabytes(keys), &baseline);
    report.row("write through clients", Keys::Moved(keys), &written);
    report.row("no movement", Keys::Kept(0), &baseline);

    let changed = keys / KEYS_PER_OVERWRITE;
    let data = Data { keys: keys + changed, overwritten: changed };
    fail(&mut cluster)?;
    for range in [0..changed, keys..data.keys] {
        dataset::write(&addresses(&cluster, FAILING), range, |number| data.value(number))?;
    }
    wait_until_idle(&running(&cluster))?;
    let repaired = Step::measure(&mut cluster, data, true, |cluster| cluster.restart(FAILING))?;
    report.row("repair after an outage", Keys::Moved(2 * changed), &repaired);

    fail(&mut cluster)?;
    std::fs::remove_dir_all(cluster.node_dir(FAILING).join("data"))?;
    let mut milestones = [0.0; 2];
    let recovered = Step::measure(&mut cluster, data, true, |cluster| {
        recover(cluster).map(|seconds| milestones = seconds)
    })?;
    let [first, half] = milestones;
    let name = format!("recover a disk (first partition after {first:.1} s, half after {half:.1} s)");
    report.row(&name, Keys::Moved(data.keys), &recovered);

    // The restart precedes the fourth node, so that the node still has all the data.
    let restarted = Step::measure(&mut cluster, data, true, |cluster| {
        cluster.stop(FAILING, Signal::TERM)?;
        cluster.restart(FAILING)
    })?;
    report.row("restart", Keys::Kept(data.keys), &restarted);

    let added = Step::measure(&mut cluster, data, true, |cluster| {
        let change = cluster.join_node()?;
        cluster.http(0).change_layout(&[change])
    })?;
    report.row("add a fourth node", Keys::Moved(data.keys * REPLICAS / cluster.nodes()), &added);

    let before = data;
    let data = Data { keys: before.keys + changed, overwritten: before.overwritten + changed };
    let (handed_off, hints) = measure_handoff(&mut cluster, before, data)?;
    let name = format!("hand off after an outage of one of four nodes ({hints} hints)");
    report.row(&name, Keys::Moved(2 * changed * REPLICAS / cluster.nodes()), &handed_off);

    dataset::verify(&addresses(&cluster, cluster.nodes()), 0..data.keys, |number| data.value(number))?;
    println!("\nAll {} keys have the expected value.\n", data.keys);
    Ok(())
}

/// Changes the data from `before` to `after` during an outage in which another node stores hints, and measures the return of
/// the failed node. Also returns the number of hints that were waiting for it.
fn measure_handoff(cluster: &mut TestCluster, before: Data, after: Data) -> anyhow::Result<(Step, u64)> {
    fail(cluster)?;
    (FAILING + 1..cluster.nodes()).try_for_each(|at| cluster.wait_until_peer_down(at))?;
    let ranges = [before.overwritten..after.overwritten, before.keys..after.keys];
    let written: usize = ranges.iter().map(ExactSizeIterator::len).sum();
    for range in ranges {
        dataset::write(&addresses(cluster, FAILING), range, |number| after.value(number))?;
    }
    wait_until_idle(&running(cluster))?;
    // The failed node owns about three quarters of the keys.
    let hints = cluster.total_stat("hints_pending")?;
    ensure!(2 * hints >= written as u64, "the nodes store only {hints} hints after {written} writes");
    let delivered_before = cluster.total_stat("hints_delivered_total")?;
    let step = Step::measure(cluster, after, true, |cluster| {
        cluster.restart(FAILING)?;
        let cluster = &*cluster;
        poll(cluster, || cluster.total_stat("hints_pending").is_ok_and(|pending| pending == 0))
    })?;
    let delivered = cluster.total_stat("hints_delivered_total")?.saturating_sub(delivered_before);
    ensure!(delivered >= hints, "the nodes have delivered only {delivered} of {hints} hints");
    Ok((step, hints))
}

/// The expected contents of the cluster.
#[derive(Clone, Copy)]
struct Data {
    keys: usize,
    /// The number of keys, starting with the first, that have their second value.
    overwritten: usize,
}

impl Data {
    fn value(self, number: usize) -> &'static str {
        dataset::value(number + usize::from(number < self.overwritten))
    }

    /// Returns a `GET` or a `SET` of a random key. Neither changes the expected contents.
    fn request(self, is_write: bool) -> Request {
        let number = rand::random_range(0..self.keys);
        match is_write {
            true => Request::new(&["SET", &key(number), self.value(number)]),
            false => Request::new(&["GET", &key(number)]),
        }
    }

    /// Checks the replicas without reading through a quorum, which would hide and repair an incomplete one.
    fn check_replicas(self, cluster: &TestCluster) -> anyhow::Result<()> {
        let counts = (0..cluster.nodes()).map(|at| cluster.http(at).stat("keys"));
        let stored = counts.sum::<anyhow::Result<u64>>()?;
        let expected = (REPLICAS * self.keys) as u64;
        ensure!(stored >= expected, "the nodes store {stored} replicas of keys instead of {expected}");
        for end in [self.overwritten.max(1), self.keys].repeat(SAMPLED_KEYS) {
            let name = key(rand::random_range(0..end));
            let path = format!("/admin/explain/types/redis/0/{name}");
            let explain = || cluster.http(0).get(&path)?.assert_status(200)?.json();
            wait_for(&format!("all owners have the same versions of {name}"), || {
                explain().is_ok_and(|explained| explained["in_sync"] == true)
            })?;
        }
        Ok(())
    }
}

/// The cost of one event, such as a recovery.
struct Step {
    /// The time until the cluster was healthy.
    seconds: f64,
    /// The CPU time of all nodes until they were idle again, which includes compactions.
    cpu_seconds: f64,
    sent_bytes: u64,
    /// The bytes that all nodes have written to disk until they were idle again.
    disk_bytes: u64,
    /// The size of the objects that anti-entropy has sent.
    object_bytes: f64,
    /// The highest resident memory of any node.
    peak_rss_bytes: u64,
    /// The requests of the light load, if there was one.
    completions: Vec<Completion>,
}

impl Step {
    /// Measures the event that `start` begins, and then checks that the replicas are complete.
    fn measure(
        cluster: &mut TestCluster,
        data: Data,
        has_load: bool,
        start: impl FnOnce(&mut TestCluster) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let connections = has_load.then(|| Connections::open(&addresses(cluster, FAILING), LOAD_CONNECTIONS));
        let connections = connections.transpose()?;
        let mut cpu_before = BTreeMap::new();
        let mut disk_before = BTreeMap::new();
        let objects_before = object_bytes(cluster)?;
        for process in running(cluster) {
            reset_peak_rss(process)?;
            cpu_before.insert(process, cpu_time(process)?);
            disk_before.insert(process, disk_bytes_written(process)?);
        }
        let sent_before = loopback_bytes()?;
        let started_at = Instant::now();
        let is_done = AtomicBool::new(false);
        let next =
            |number: u32| (!is_done.load(Ordering::Relaxed)).then(|| data.request(number.is_multiple_of(2)));
        let (seconds, completions) = std::thread::scope(|scope| {
            let load = scope.spawn(move || match connections {
                Some(mut connections) => connections.run_open_loop(LOAD_RATE, started_at, next),
                None => Ok(Vec::new()),
            });
            let result = start(cluster).and_then(|()| wait_until_healthy(cluster));
            let seconds = started_at.elapsed().as_secs_f64();
            is_done.store(true, Ordering::Relaxed);
            result?;
            anyhow::Ok((seconds, load.join().map_err(|_| anyhow!("the load panicked"))??))
        })?;
        let processes = running(cluster);
        wait_until_idle(&processes)?;
        let sent_bytes = loopback_bytes()?.saturating_sub(sent_before);
        let increase =
            |(process, bytes): (u32, f64)| bytes - objects_before.get(&process).copied().unwrap_or_default();
        let object_bytes = object_bytes(cluster)?.into_iter().map(increase).sum();
        let mut step = Self {
            seconds,
            cpu_seconds: 0.0,
            sent_bytes,
            disk_bytes: 0,
            object_bytes,
            peak_rss_bytes: 0,
            completions,
        };
        for process in processes {
            let before = cpu_before.get(&process).copied().unwrap_or_default();
            step.cpu_seconds += cpu_time(process)?.saturating_sub(before).as_secs_f64();
            let before = disk_before.get(&process).copied().unwrap_or_default();
            step.disk_bytes += disk_bytes_written(process)?.saturating_sub(before);
            step.peak_rss_bytes = step.peak_rss_bytes.max(peak_rss_bytes(process)?);
        }
        data.check_replicas(cluster)?;
        Ok(step)
    }
}

/// The number of keys of which a step concerns one replica.
#[derive(Clone, Copy)]
enum Keys {
    Moved(usize),
    /// The keys stay on their node, so the step has no transfer rate.
    Kept(usize),
}

/// A Markdown table that is printed row by row, because a step can take many minutes.
struct Report<'a> {
    write_cpu_per_gigabyte: f64,
    /// The cost of the light load by itself.
    baseline: &'a Step,
}

impl<'a> Report<'a> {
    fn start(write_cpu_per_gigabyte: f64, baseline: &'a Step) -> Self {
        let columns = "CPU s/GB | relative to writing | objects / data | sent / data | written / data";
        println!(
            "| step | GB | seconds | MB/s | {columns} | p99 ms | failed | peak MB |\n|{}",
            "---|".repeat(12)
        );
        Self { write_cpu_per_gigabyte, baseline }
    }

    fn row(&self, name: &str, keys: Keys, step: &Step) {
        let (keys, rate) = match keys {
            Keys::Moved(keys) => (keys, format!("{:.1}", gigabytes(keys) * 1e3 / step.seconds)),
            Keys::Kept(keys) => (keys, "-".to_owned()),
        };
        let size = gigabytes(keys);
        let baseline = self.baseline;
        let load = step.completions.len() as f64 / baseline.completions.len() as f64;
        let cpu = (step.cpu_seconds - load * baseline.cpu_seconds).max(0.0) / size;
        let sent = (step.sent_bytes as f64 - load * baseline.sent_bytes as f64).max(0.0) / 1e9 / size;
        let written = (step.disk_bytes as f64 - load * baseline.disk_bytes as f64).max(0.0) / 1e9 / size;
        let relative = cpu / self.write_cpu_per_gigabyte;
        let objects = step.object_bytes / 1e9 / size;
        let cost = match keys {
            0 => "- | - | - | - | - | -".to_owned(),
            _ => format!("{rate} | {cpu:.1} | {relative:.2} | {objects:.2} | {sent:.2} | {written:.2}"),
        };
        let latency = match step.completions.is_empty() {
            true => "- | -".to_owned(),
            false => {
                let [_, p99, ..] = quantiles(step.completions.iter());
                format!("{p99:.1} | {}", step.completions.iter().filter(|done| done.error.is_some()).count())
            }
        };
        let seconds = step.seconds;
        let peak = step.peak_rss_bytes / 1_000_000;
        println!("| {name} | {size:.2} | {seconds:.1} | {cost} | {latency} | {peak} |");
    }
}

/// Returns the size of the objects that each running node has exchanged for anti-entropy, by process ID.
fn object_bytes(cluster: &TestCluster) -> anyhow::Result<BTreeMap<u32, f64>> {
    let bytes = |at: usize| {
        // The build to compare against may lack this metric.
        let caught_up = cluster.http(at).metric("gramme_catch_up_sent_bytes_total").unwrap_or_default();
        cluster
            .http(at)
            .metric("gramme_anti_entropy_transferred_bytes_total")
            .map(|exchanged| exchanged + caught_up)
    };
    let running = (0..cluster.nodes()).filter(|at| !cluster.has_exited(*at));
    running.map(|at| Ok((cluster.node_pid(at), bytes(at)?))).collect()
}

/// Kills a node, and waits until the others have noticed.
pub(super) fn fail(cluster: &mut TestCluster) -> anyhow::Result<()> {
    cluster.kill(FAILING)?;
    (0..FAILING).try_for_each(|at| cluster.wait_until_peer_down(at))
}

/// Starts the node without its store. Returns the seconds until one and half of its partitions count toward quorums.
fn recover(cluster: &mut TestCluster) -> anyhow::Result<[f64; 2]> {
    let started_at = Instant::now();
    cluster.restart_with(FAILING, &["--lost-disk"])?;
    let seconds_until = |is_reached: fn(u64, u64) -> bool| {
        poll(cluster, || {
            cluster.http(FAILING).status().is_ok_and(|status| {
                // A node that is still starting may not have marked its partitions yet.
                let recovering = status.partitions_recovering;
                (recovering > 0 || status.ready) && is_reached(recovering, u64::from(status.partitions))
            })
        })?;
        anyhow::Ok(started_at.elapsed().as_secs_f64())
    };
    Ok([
        seconds_until(|recovering, all| recovering < all)?,
        seconds_until(|recovering, all| 2 * recovering <= all)?,
    ])
}

/// Waits until every node reports that the cluster is healthy and has no data left to move.
pub(super) fn wait_until_healthy(cluster: &TestCluster) -> anyhow::Result<()> {
    let is_healthy = |at: usize| {
        cluster.http(at).status().is_ok_and(|status| {
            status.healthy
                && status.partitions_transferring == 0
                && status.nodes.len() == cluster.nodes()
                && status.nodes.iter().all(|node| !node.pending_handoff && !node.needs_anti_entropy)
        })
    };
    poll(cluster, || (0..cluster.nodes()).all(is_healthy))
}

/// Waits until `condition` returns `true`. Fails if a node exits, or after [`STEP_TIMEOUT`].
pub(super) fn poll(cluster: &TestCluster, condition: impl Fn() -> bool) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let logs = || log_tails((0..cluster.nodes()).map(|at| cluster.log(at)));
    while !condition() {
        ensure!(running(cluster).len() == cluster.nodes(), "a node has exited\n{}", logs());
        ensure!(started_at.elapsed() < STEP_TIMEOUT, "the step took more than {STEP_TIMEOUT:?}\n{}", logs());
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns the process IDs of the running nodes.
pub(super) fn running(cluster: &TestCluster) -> Vec<u32> {
    (0..cluster.nodes()).filter(|at| !cluster.has_exited(*at)).map(|at| cluster.node_pid(at)).collect()
}

/// Returns the Redis addresses of the first `count` nodes.
pub(super) fn addresses(cluster: &TestCluster, count: usize) -> Vec<&str> {
    (0..count).map(|at| cluster.redis(at).address.as_str()).collect()
}

fn gigabytes(keys: usize) -> f64 {
    (keys * VALUE_BYTES) as f64 / 1e9
}
