//! `cargo xtask soak`: checks that garbage collection keeps up with a steady load of short-lived keys.
//!
//! Each key is written once and then deleted or left to expire, so almost no key is live. The number of stored
//! rows and the disk usage must therefore level off. Both rise and fall in cycles, so the check compares their
//! peaks in the last two thirds of the run.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::ValueEnum;
use gramme_testkit::TestCluster;
use gramme_testkit::processes::{disk_usage, rss_bytes};
use gramme_testkit::redis::set_strict_keys;
use rustix::process::Signal;
use xtask::run::build;

const NODES: usize = 3;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(15);
/// The number of keys in one pipeline of Redis commands.
const BATCH_KEYS: u32 = 100;
/// The maximum ratio of the peak in the last third of a run to the peak in the second third. Linear growth
/// gives 1.5.
const MAX_GROWTH_FACTOR: f64 = 1.2;
/// The size of a commit log segment, by which a node's disk usage varies even without garbage.
const SEGMENT_BYTES: u64 = 32 << 20;
/// The fraction of the requested keys that must be written for a run to count.
const MIN_LOAD_FRACTION: f64 = 0.95;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Duration of each workload, in seconds
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u64).range(240..))]
    seconds: u64,
    /// Number of new keys per second
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Number of connections to each node. Strict keys need many to reach a high rate
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..))]
    connections: u32,
    /// Run only this workload
    #[arg(long, value_enum)]
    workload: Option<Workload>,
    /// Pin the rate limit for background work at its minimum
    #[arg(long)]
    throttled: bool,
    /// Use an unoptimized build, which needs a lower --rate
    #[arg(long)]
    debug: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Workload {
    /// SET followed by DEL
    Delete,
    /// SET with EX 1
    Expire,
    /// SET with NX and EX 1, on strict keys
    StrictExpire,
}

/// The stored rows and the disk usage of all nodes together.
#[derive(Clone, Copy, Default)]
struct Usage {
    rows: u64,
    disk_bytes: u64,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let gramme = build("gramme-node", &["--bin", "gramme"], !args.debug)?;
    for workload in args.workload.map_or_else(|| Workload::value_variants().to_vec(), |only| vec![only]) {
        let mut dev = TestCluster::dev(&gramme, NODES)?;
        if args.throttled {
            // Keep the number of workers that `gramme dev` chose. A restart would otherwise vary it.
            let workers = (std::thread::available_parallelism()?.get() / NODES).max(1);
            let workers = format!("worker_threads={workers}");
            for at in 0..NODES {
                dev.stop(at, Signal::TERM)?;
                dev.restart_with(at, &["--set", "background_max_mib_per_sec=1", "--set", &workers])?;
            }
        }
        dev.wait_until_ready()?;
        if matches!(workload, Workload::StrictExpire) {
            set_strict_keys(&dev.http(0), "soak:*")?;
        }
        println!("soak {workload:?}: {} keys per second for {} s", args.rate, args.seconds);
        soak(&dev, args, workload).with_context(|| format!("soak {workload:?} failed"))?;
        println!("soak {workload:?} passed");
    }
    Ok(())
}

fn soak(dev: &TestCluster, args: &Args, workload: Workload) -> anyhow::Result<()> {
    // A failure to sample would otherwise be reported only when the clients have finished.
    sample(dev, 0)?;
    let started_at = Instant::now();
    let (samples, written) = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..NODES as u32 * args.connections)
            .map(|client| {
                let address = &dev.redis(client as usize % NODES).address;
                scope.spawn(move || write_keys(address, client, args, workload, started_at))
            })
            .collect();
        let samples: anyhow::Result<Vec<Usage>> = (1..=args.seconds / SAMPLE_INTERVAL.as_secs())
            .map(|number| {
                std::thread::sleep((SAMPLE_INTERVAL * number as u32).saturating_sub(started_at.elapsed()));
                sample(dev, started_at.elapsed().as_secs())
            })
            .collect();
        let results = clients
            .into_iter()
            .map(|client| client.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        (samples, results.sum::<anyhow::Result<u64>>())
    });
    let written = written?;
    let requested = u64::from(args.rate) * args.seconds;
    println!("wrote {written} of {requested} keys");
    check_growth(&samples?)?;
    ensure!(
        written as f64 >= requested as f64 * MIN_LOAD_FRACTION,
        "the cluster did not sustain the requested rate; lower --rate or stop other programs"
    );
    Ok(())
}

/// Sends one connection's share of the load until the run ends. Returns the number of keys written without errors.
fn write_keys(
    address: &str,
    client: u32,
    args: &Args,
    workload: Workload,
    started_at: Instant,
) -> anyhow::Result<u64> {
    let mut connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
    connection.set_read_timeout(Some(Duration::from_secs(60)))?;
    let stagger = Duration::from_secs(BATCH_KEYS.into()) / args.rate;
    let interval = stagger * NODES as u32 * args.connections;
    std::thread::sleep(stagger * client);
    let value = "v".repeat(100);
    let mut batch = 0_u32;
    let mut written = 0_u64;
    while started_at.elapsed().as_secs() < args.seconds {
        let mut pipeline = redis::pipe();
        for number in 0..BATCH_KEYS {
            let key = format!("soak:{client}:{batch}:{number}");
            match workload {
                Workload::Delete => pipeline.cmd("SET").arg(&key).arg(&value).cmd("DEL").arg(&key),
                Workload::Expire => pipeline.cmd("SET").arg(&key).arg(&value).arg("EX").arg(1),
                Workload::StrictExpire => {
                    pipeline.cmd("SET").arg(&key).arg(&value).arg("NX").arg("EX").arg(1)
                }
            };
        }
        match pipeline.exec(&mut connection) {
            Ok(()) => written += u64::from(BATCH_KEYS),
            Err(error) if error.is_io_error() => return Err(error.into()),
            Err(error) => println!("{address}: {error}"),
        }
        batch += 1;
        std::thread::sleep((stagger * client + interval * batch).saturating_sub(started_at.elapsed()));
    }
    Ok(written)
}

/// Prints one line for each node, and returns the cluster's usage.
fn sample(dev: &TestCluster, seconds: u64) -> anyhow::Result<Usage> {
    let mut usage = Usage::default();
    for at in 0..NODES {
        let http = dev.http(at);
        let rows = http.stat("keys")?;
        let disk_bytes = disk_usage(&dev.node_dir(at));
        println!(
            "{seconds:4} s  n{}  rows {rows:7}  pending {:7}  lag {:3} s  scanned {:8}  leaves compared {:6}  \
             repairs {:6}  disk {:4} MB  memory {:4} MB",
            at + 1,
            http.stat("gc_keys_pending")?,
            http.metric("gramme_gc_lag_seconds")? as u64,
            http.stat("scrub_rows_total")?,
            http.stat("anti_entropy_leaves_compared_total")?,
            http.stat("anti_entropy_keys_repaired_total")?,
            disk_bytes / 1_000_000,
            rss_bytes(dev.node_pid(at))? / 1_000_000,
        );
        usage = Usage { rows: usage.rows + rows, disk_bytes: usage.disk_bytes + disk_bytes };
    }
    Ok(usage)
}

fn check_growth(samples: &[Usage]) -> anyhow::Result<()> {
    let third = samples.len() / 3;
    let (middle, last) = samples[third..].split_at(third);
    let check = |name: &str, measure: fn(&Usage) -> u64, slack: u64| {
        let [before, after] = [middle, last].map(|part| part.iter().map(measure).max().unwrap_or_default());
        ensure!(
            after as f64 <= before as f64 * MAX_GROWTH_FACTOR + slack as f64,
            "the peak of {name} grew from {before} to {after} in the last third of the run"
        );
        anyhow::Ok(())
    };
    check("stored rows", |usage| usage.rows, u64::from(BATCH_KEYS) * NODES as u64)?;
    check("bytes on disk", |usage| usage.disk_bytes, SEGMENT_BYTES)
}
