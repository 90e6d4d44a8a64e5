//! A Jepsen-style test of real node processes.
//!
//! Clients record their requests and responses while nodes are killed, paused and isolated by network
//! partitions. The simulator's checkers then verify the history.
//!
//! A steady load of expiring values runs at the same time. In the second half of a long run, no process is
//! killed, and memory and disk usage must stop growing.

mod client;
mod growth;
mod history;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use gramme_testkit::http::HttpClient;
use gramme_testkit::{Builder, TestCluster, supervise};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use xtask::cluster::parameter;

use super::faults::Fault;
use client::{Client, parse_values, path};
use growth::Growth;
use history::{HistoryRecorder, KEYS, check_history};

const CLIENTS: usize = 8;
/// The minimum duration of a run that checks resource growth in its second half. In shorter runs, caches are
/// still filling.
const LONG_RUN_DURATION: Duration = Duration::from_secs(3_600);
const FAULTS: [Fault; 6] =
    [Fault::Kill, Fault::KillAll, Fault::Pause, Fault::OneWay, Fault::Isolation, Fault::PacketLoss];
const FAULTS_WITHOUT_KILLS: &[Fault] = FAULTS.split_at(2).1;

#[test]
fn history_is_valid_under_faults() -> anyhow::Result<()> {
    supervise!();
    run(TestCluster::builder(3), Duration::from_secs(15), 1_000, None)
}

#[test]
fn history_is_valid_under_faults_with_sled() -> anyhow::Result<()> {
    supervise!();
    run(TestCluster::builder(3).engine("sled"), Duration::from_secs(15), 1_000, None)
}

#[test]
#[ignore = "run by `cargo xtask cluster --jepsen`"]
fn long_history_is_valid_under_faults() -> anyhow::Result<()> {
    supervise!(Duration::MAX);
    let cluster = TestCluster::builder(parameter("NODES")?).engine(&parameter::<String>("ENGINE")?);
    let keep: Option<PathBuf> = parameter("HISTORY").ok();
    run(cluster, Duration::from_secs(parameter("SECONDS")?), parameter("RATE")?, keep.as_deref())
}

/// Runs the test at `rate` requests per second, and saves the history to `keep` if it is set.
fn run(cluster: Builder, duration: Duration, rate: u32, keep: Option<&Path>) -> anyhow::Result<()> {
    let mut cluster = cluster.proxy().start()?;
    let history = Arc::new(HistoryRecorder::default());
    let stop = Arc::new(AtomicBool::new(false));
    let interval = Duration::from_secs(1) * CLIENTS as u32 / rate.max(1);
    let all: Vec<HttpClient> = (0..cluster.nodes()).map(|at| cluster.http(at)).collect();
    let recording = (0..CLIENTS).map(|number| {
        let mut client = Client::new(number, all.clone(), Arc::clone(&history));
        let stop = Arc::clone(&stop);
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                client.run_op();
                std::thread::sleep(interval.mul_f64(client.rng.random_range(0.5..1.5)));
            }
        })
    });
    let mut clients: Vec<_> = recording.collect();
    clients.push(growth::load(all, interval, Arc::clone(&stop)));
    let seed = rand::random();
    println!("nemesis seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut growth = Growth::default();
    let disturbed = if duration < LONG_RUN_DURATION {
        inject_faults(&mut cluster, duration, &FAULTS, &mut rng, &mut Growth::default())
    } else {
        inject_faults(&mut cluster, duration / 2, &FAULTS, &mut rng, &mut Growth::default()).and_then(
            |first| {
                let second =
                    inject_faults(&mut cluster, duration / 2, FAULTS_WITHOUT_KILLS, &mut rng, &mut growth)?;
                Ok(format!("{first}; then {second}"))
            },
        )
    };
    stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.join().map_err(|_| anyhow::anyhow!("a client panicked"))?;
    }
    println!("{}", disturbed?);
    cluster.wait_until_ready()?;
    last_reads(&cluster, &history)?;
    // Check the history first, so that a failed growth check does not waste a long run.
    check_history(&history, keep)?;
    if duration >= LONG_RUN_DURATION {
        println!("{}", growth.check()?);
    }
    Ok(())
}

/// Injects one of `faults` every few seconds for `duration`, without waiting for recovery. Returns a summary.
fn inject_faults(
    cluster: &mut TestCluster,
    duration: Duration,
    faults: &[Fault],
    rng: &mut StdRng,
    growth: &mut Growth,
) -> anyhow::Result<String> {
    let started_at = Instant::now();
    let mut counts = BTreeMap::<Fault, u32>::new();
    while started_at.elapsed() < duration {
        growth.record(cluster, started_at.elapsed().as_secs_f64() / duration.as_secs_f64())?;
        let fault = faults[rng.random_range(0..faults.len())];
        fault.inject(cluster, rng)?;
        *counts.entry(fault).or_default() += 1;
        std::thread::sleep(Duration::from_millis(rng.random_range(200..1_500)));
    }
    Ok(format!("faults: {counts:?}"))
}

/// Records a final read of every key from all its replicas, through each of the first three nodes. An
/// unrecorded first pass triggers read repair.
fn last_reads(cluster: &TestCluster, history: &HistoryRecorder) -> anyhow::Result<()> {
    for (pass, at) in [0, 0, 1, 2].into_iter().enumerate() {
        for key in 0..history.key(KEYS) {
            let sent = history.now();
            let http = cluster.http(at);
            let response = http.send(
                "GET",
                &path(key, "r=3&sloppy=false&timeout=10000"),
                &[("accept", "multipart/mixed")],
                b"",
            )?;
            let (values, _) = parse_values(&response)
                .with_context(|| format!("the final read of key {key} failed: {response:?}"))?;
            if pass > 0 {
                let responded_at = history.now();
                let read = json!({ "client": at, "key": key, "r": 3, "values": values, "sent": sent, "responded": responded_at });
                history.read(json!({ "final-read": read }));
            }
        }
    }
    Ok(())
}
