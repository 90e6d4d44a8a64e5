//! Measures request latency and errors on two nodes when the third node is killed or paused.
//!
//! The clients alternate between puts and gets over HTTP in a closed loop with R = W = 2. Requests that start more
//! than a second after the fault matter most, because by then no request should wait for the third node.
//! Requests that were in flight to that node have an unknown outcome.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use comfy_table::Table;
use gramme_testkit::TestCluster;
use gramme_testkit::http::HttpClient;
use gramme_testkit::processes::send;
use rustix::process::Signal;
use xtask::run::markdown;

const CLIENTS: usize = 8;
/// The number of keys that gets read. Puts use other keys, because they have no context and create siblings.
const READ_KEYS: usize = 200;
const VALUE: &[u8] = &[b'v'; 100];
/// The durations of the three phases: before the fault, until the fault should no longer affect clients, and
/// after that.
const HEALTHY_DURATION: Duration = Duration::from_secs(5);
const DETECTION_DURATION: Duration = Duration::from_secs(1);
const DEGRADED_DURATION: Duration = Duration::from_secs(9);

/// The timing and outcome of one put or get.
struct Request {
    operation: &'static str,
    started_at: Duration,
    elapsed: Duration,
    failed: bool,
}

pub(super) fn run(gramme: &Path, against: Option<&Path>) -> anyhow::Result<()> {
    for (build, program) in [("Gramme", Some(gramme)), ("other build", against)] {
        let Some(program) = program else { continue };
        let mut table = markdown([
            "third node",
            "operation",
            "started",
            "requests",
            "failed",
            "p50 ms",
            "p99 ms",
            "max ms",
            "p99 / healthy p99",
        ]);
        for (name, signal) in [("killed", Signal::KILL), ("paused", Signal::STOP)] {
            eprintln!("{name}");
            let requests = measure(program, signal)?;
            ["put", "get"]
                .into_iter()
                .try_for_each(|operation| add_rows(&mut table, name, operation, &requests))?;
        }
        println!("{build}:\n\n{}\n", table.trim_fmt());
    }
    Ok(())
}

fn measure(gramme: &Path, signal: Signal) -> anyhow::Result<Vec<Request>> {
    let mut dev = TestCluster::dev(gramme, 3)?;
    dev.wait_until_ready()?;
    let nodes = [dev.http(0), dev.http(1)];
    for number in 0..READ_KEYS {
        nodes[0].put(&read_path(number), &[], VALUE)?.assert_status(204)?;
    }
    super::common::wait_for_quorum_reads();
    let (started_at, is_done) = (Instant::now(), AtomicBool::new(false));
    let requests = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| {
                let (node, is_done) = (&nodes[client % nodes.len()], &is_done);
                scope.spawn(move || send_until(node, client, started_at, is_done))
            })
            .collect();
        std::thread::sleep(HEALTHY_DURATION);
        let sent = match signal {
            Signal::KILL => dev.kill(2),
            signal => send(dev.node_pid(2), signal),
        };
        if sent.is_ok() {
            std::thread::sleep(DETECTION_DURATION + DEGRADED_DURATION);
        }
        // Stop the clients even after an error. Otherwise their threads never exit.
        is_done.store(true, Ordering::Relaxed);
        sent?;
        let mut all = Vec::new();
        for client in clients {
            match client.join() {
                Ok(requests) => all.extend(requests),
                Err(_) => bail!("a client panicked"),
            }
        }
        Ok(all)
    })?;
    if signal == Signal::STOP {
        send(dev.node_pid(2), Signal::CONT)?;
    }
    Ok(requests)
}

/// Adds a row for each phase of one operation.
fn add_rows(table: &mut Table, name: &str, operation: &str, requests: &[Request]) -> anyhow::Result<()> {
    let phases = [
        ("before", Duration::ZERO, HEALTHY_DURATION),
        ("first second", HEALTHY_DURATION, HEALTHY_DURATION + DETECTION_DURATION),
        ("later", HEALTHY_DURATION + DETECTION_DURATION, Duration::MAX),
    ];
    let mut healthy = None;
    for (phase, from, to) in phases {
        let mut of_phase: Vec<&Request> = requests
            .iter()
            .filter(|request| request.operation == operation && (from..to).contains(&request.started_at))
            .collect();
        of_phase.sort_by_key(|request| request.elapsed);
        let p99 = quantile(&of_phase, 0.99)?;
        let failed = of_phase.iter().filter(|request| request.failed).count();
        let ratio = p99 / *healthy.get_or_insert(p99);
        table.add_row([
            name.to_owned(),
            operation.to_owned(),
            phase.to_owned(),
            of_phase.len().to_string(),
            failed.to_string(),
            format!("{:.2}", quantile(&of_phase, 0.5)?),
            format!("{p99:.2}"),
            format!("{:.2}", quantile(&of_phase, 1.0)?),
            format!("{ratio:.2}"),
        ]);
    }
    Ok(())
}

fn read_path(number: usize) -> String {
    format!("/buckets/failover/keys/read-{number}")
}

fn send_until(node: &HttpClient, client: usize, since: Instant, is_done: &AtomicBool) -> Vec<Request> {
    let mut requests: Vec<Request> = Vec::new();
    while !is_done.load(Ordering::Relaxed) {
        let started_at = since.elapsed();
        let (operation, response, status) = if requests.len().is_multiple_of(2) {
            let path = format!("/buckets/failover/keys/{client}-{}", requests.len() / 2 % 1_000);
            ("put", node.put(&path, &[], VALUE), 204)
        } else {
            ("get", node.get(&read_path(rand::random_range(0..READ_KEYS))), 200)
        };
        let failed = response.and_then(|response| response.assert_status(status)).is_err();
        requests.push(Request { operation, started_at, elapsed: since.elapsed() - started_at, failed });
    }
    requests
}

/// Returns a quantile of the latencies in milliseconds. The requests must be sorted by latency.
fn quantile(sorted: &[&Request], quantile: f64) -> anyhow::Result<f64> {
    let at = (sorted.len().saturating_sub(1) as f64 * quantile) as usize;
    Ok(sorted.get(at).context("no request started in this phase")?.elapsed.as_secs_f64() * 1_000.0)
}
