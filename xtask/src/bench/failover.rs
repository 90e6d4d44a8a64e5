//! Measures put latency and errors on two nodes when the third node is killed or paused.
//!
//! The clients send puts over HTTP in a closed loop with W = 2. Requests that start more than a second after
//! the fault matter most, because by then no request should wait for the third node. Requests that were in
//! flight to that node have an unknown outcome.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use comfy_table::Table;
use rustix::process::Signal;

use crate::cluster::dev::{DevCluster, send};
use crate::cluster::http::HttpClient;
use crate::run::markdown;

const CLIENTS: usize = 8;
/// The durations of the three phases: before the fault, until the fault should no longer affect clients, and
/// after that.
const HEALTHY_DURATION: Duration = Duration::from_secs(5);
const DETECTION_DURATION: Duration = Duration::from_secs(1);
const DEGRADED_DURATION: Duration = Duration::from_secs(9);

/// The timing and outcome of one put.
struct Put {
    started_at: Duration,
    elapsed: Duration,
    failed: bool,
}

pub(super) fn run(gramme: &Path) -> anyhow::Result<()> {
    let mut table =
        markdown(["third node", "started", "puts", "failed", "p50 ms", "p99 ms", "p99 / healthy p99"]);
    for (name, signal) in [("killed", Signal::KILL), ("paused", Signal::STOP)] {
        measure(gramme, name, signal, &mut table)?;
    }
    println!("{}", table.trim_fmt());
    Ok(())
}

fn measure(gramme: &Path, name: &str, signal: Signal, table: &mut Table) -> anyhow::Result<()> {
    eprintln!("{name}");
    let mut dev = DevCluster::bootstrap(gramme, 3)?;
    dev.wait_until_ready()?;
    let nodes = [dev.http(0), dev.http(1)];
    let (started_at, is_done) = (Instant::now(), AtomicBool::new(false));
    let puts = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| {
                let (node, is_done) = (&nodes[client % nodes.len()], &is_done);
                scope.spawn(move || put_until(node, client, started_at, is_done))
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
                Ok(puts) => all.extend(puts),
                Err(_) => bail!("a client panicked"),
            }
        }
        Ok(all)
    })?;
    if signal == Signal::STOP {
        send(dev.node_pid(2), Signal::CONT)?;
    }
    let phases = [
        ("before", Duration::ZERO, HEALTHY_DURATION),
        ("first second", HEALTHY_DURATION, HEALTHY_DURATION + DETECTION_DURATION),
        ("later", HEALTHY_DURATION + DETECTION_DURATION, Duration::MAX),
    ];
    let mut healthy = None;
    for (phase, from, to) in phases {
        let mut of_phase: Vec<&Put> =
            puts.iter().filter(|put| put.started_at >= from && put.started_at < to).collect();
        of_phase.sort_by_key(|put| put.elapsed);
        let p99 = quantile(&of_phase, 0.99)?;
        let failed = of_phase.iter().filter(|put| put.failed).count();
        let ratio = p99 / *healthy.get_or_insert(p99);
        table.add_row([
            name.to_owned(),
            phase.to_owned(),
            of_phase.len().to_string(),
            failed.to_string(),
            format!("{:.2}", quantile(&of_phase, 0.5)?),
            format!("{p99:.2}"),
            format!("{ratio:.2}"),
        ]);
    }
    Ok(())
}

fn put_until(node: &HttpClient, client: usize, since: Instant, is_done: &AtomicBool) -> Vec<Put> {
    let mut puts = Vec::new();
    while !is_done.load(Ordering::Relaxed) {
        let path = format!("/buckets/failover/keys/{client}-{}", puts.len() % 1_000);
        let started_at = since.elapsed();
        let failed =
            node.put(&path, &[], &[b'v'; 100]).and_then(|response| response.assert_status(204)).is_err();
        puts.push(Put { started_at, elapsed: since.elapsed() - started_at, failed });
    }
    puts
}

/// Returns a quantile of the latencies in milliseconds. The puts must be sorted by latency.
fn quantile(sorted: &[&Put], quantile: f64) -> anyhow::Result<f64> {
    let at = (sorted.len().saturating_sub(1) as f64 * quantile) as usize;
    Ok(sorted.get(at).context("no put started in this phase")?.elapsed.as_secs_f64() * 1_000.0)
}
