//! Measures publish/subscribe on three nodes: latency at a steady rate, a flood, and a subscriber that never reads.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use gramme_testkit::TestCluster;
use gramme_testkit::processes::rss_bytes;
use gramme_testkit::redis::{RawClient, concurrently, overflow_subscriber, receive, subscribe};
use xtask::run::markdown;

const NODES: usize = 3;
/// The duration of the steady load and of the flood.
const DURATION: Duration = Duration::from_secs(10);
/// The interval at which each publisher sends a batch. Together, they publish 10,000 messages per second.
const BATCH_INTERVAL: Duration = Duration::from_millis(3);
const BATCH_MESSAGES: u32 = 10;
const BATCHES: u32 = (DURATION.as_millis() / BATCH_INTERVAL.as_millis()) as u32;
/// The memory by which a subscriber that never reads may grow its node, in bytes.
const MAX_GROWTH_BYTES: u64 = 16 << 20;

pub(super) fn run(gramme: &Path) -> anyhow::Result<()> {
    let dev = TestCluster::dev(gramme, NODES)?;
    dev.wait_until_ready()?;
    let addresses: Vec<&str> = (0..NODES).map(|at| dev.redis(at).address.as_str()).collect();
    let mut table = markdown(["load", "result"]);
    // This runs first, while the node has no freed memory to reuse.
    let before = rss_bytes(dev.node_pid(1))?;
    let mut growth = 0;
    overflow_subscriber(&dev, || {
        growth = rss_bytes(dev.node_pid(1))?.saturating_sub(before).max(growth);
        Ok(())
    })?;
    let megabytes = growth as f64 / f64::from(1 << 20);
    table.add_row([
        "a subscriber that never reads".to_owned(),
        format!("disconnected; the node grew by {megabytes:.1} MiB"),
    ]);
    table.add_row(["three publishers and three subscribers".to_owned(), steady(&addresses)?]);
    table.add_row(["a flood of 1,000-byte messages".to_owned(), flood(&addresses)?]);
    println!("{}", table.trim_fmt());
    ensure!(growth < MAX_GROWTH_BYTES, "a slow subscriber used too much memory");
    Ok(())
}

/// Publishes numbered messages at each node, and checks that a subscriber at each node receives all of them in order.
fn steady(addresses: &[&str]) -> anyhow::Result<String> {
    let mut clients = Vec::new();
    for (at, address) in addresses.iter().enumerate() {
        clients.extend([(Some(at), RawClient::connect(address)?), (None, subscribe(address, "steady")?)]);
    }
    let started_at = Instant::now();
    let latencies = concurrently(clients, |(publisher, mut client)| match publisher {
        Some(at) => publish(&mut client, at, started_at).map(|()| Vec::new()),
        None => measure(&mut client, started_at),
    })?;
    let mut latencies = latencies.concat();
    let rate = (latencies.len() / NODES) as f64 / started_at.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let [p50, p99] = [50, 99].map(|percent| latencies[latencies.len() * percent / 100]);
    Ok(format!("{rate:.0} messages/s, none missing; p50 {p50} µs, p99 {p99} µs"))
}

fn publish(client: &mut RawClient, at: usize, started_at: Instant) -> anyhow::Result<()> {
    for batch in 0..BATCHES {
        std::thread::sleep((BATCH_INTERVAL * batch).saturating_sub(started_at.elapsed()));
        let (first, now) = (batch * BATCH_MESSAGES, started_at.elapsed().as_micros());
        let commands: Vec<String> = (first..first + BATCH_MESSAGES)
            .map(|number| format!("PUBLISH steady {at}-{number}-{now}"))
            .collect();
        client.expect(&commands.join("\n"), ":1|")?;
    }
    Ok(())
}

/// Receives all messages, and returns their latencies in microseconds.
fn measure(client: &mut RawClient, started_at: Instant) -> anyhow::Result<Vec<u64>> {
    let (mut next, mut latencies) = ([0_u64; NODES], Vec::new());
    while latencies.len() < NODES * (BATCHES * BATCH_MESSAGES) as usize {
        let payload = receive(client)?;
        let parts = payload.split('-').map(str::parse).collect::<Result<Vec<u64>, _>>()?;
        let [at, number, sent_us] = *parts.first_chunk::<3>().context("the message is malformed")?;
        ensure!(
            number == next[at as usize],
            "message {payload} arrived instead of number {}",
            next[at as usize]
        );
        next[at as usize] += 1;
        latencies.push(started_at.elapsed().as_micros() as u64 - sent_us);
    }
    Ok(latencies)
}

/// Publishes as fast as possible at each node, and checks that no concurrent write fails.
fn flood(addresses: &[&str]) -> anyhow::Result<String> {
    let _stuck =
        addresses.iter().map(|address| subscribe(address, "flood")).collect::<anyhow::Result<Vec<_>>>()?;
    let publishes = format!("PUBLISH flood {}\n", "x".repeat(1_000)).repeat(100);
    let loads = addresses
        .iter()
        .flat_map(|address| [(*address, publishes.as_str(), ":"), (*address, "SET k v", "+OK|")]);
    let results = concurrently(loads, |(address, commands, expected)| {
        let (mut client, started_at) = (RawClient::connect(address)?, Instant::now());
        let (mut count, mut slowest) = (0, Duration::ZERO);
        while started_at.elapsed() < DURATION {
            let sent_at = Instant::now();
            client.expect(commands, expected)?;
            slowest = slowest.max(sent_at.elapsed());
            count += commands.lines().count();
        }
        Ok((count, slowest))
    })?;
    let (mut messages, mut puts, mut slowest_ms) = (0, 0, 0);
    for node in results.chunks(2) {
        (messages, puts) = (messages + node[0].0, puts + node[1].0);
        slowest_ms = node[1].1.as_millis().max(slowest_ms);
    }
    let rate = messages / DURATION.as_secs() as usize;
    Ok(format!("{rate} messages/s; none of {puts} puts failed, and the slowest took {slowest_ms} ms"))
}
