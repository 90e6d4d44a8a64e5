//! Replays the scenarios in `crates/sim/histories/network-partitions.txt` against real processes, using
//! redis-rs and a real network partition.
//!
//! All scenarios run concurrently, each on its own key. Their final assertions must also hold while a node is
//! down, and after it restarts with a stale or empty disk.

use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_testkit::proxy::PathFaults;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{Endpoint, TestCluster, supervise, wait_for};
use redis::Value;
use xtask::run::{output, text};

const LINES: &str = include_str!("../../../../sim/histories/network-partitions.txt");

struct Client {
    node: Endpoint,
    /// The version of RESP.
    protocol: usize,
}

#[test]
fn data_types_converge_after_a_network_partition() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::builder(3).proxy().start()?;
    let clients: Vec<_> =
        (0..3).map(|at| Client { node: cluster.redis(at).clone(), protocol: 2 + at % 2 }).collect();
    let node = cluster.address(1).to_owned();
    let data = cluster.node_dir(0).join("data");
    let old = cluster.node_dir(0).join("old");
    cluster.run(&["props", "--type", "redis", "0", "w=all", "--endpoint", &node])?;
    play(&clients, |side, _| side == "first")?;
    cluster.run(&["props", "--type", "redis", "0", "r=1", "w=1", "--endpoint", &node])?;
    for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0)] {
        cluster.proxy().set(from, to, PathFaults { is_blocked: true, ..PathFaults::default() });
    }
    cluster.http(0).wait_until_peers_down(2)?;
    cluster.http(1).wait_until_peers_down(1)?;
    play(&clients, |side, _| matches!(side, "A" | "B"))?;
    cluster.kill(0)?;
    output("cp", &["-a", text(&data)?, text(&old)?])?;
    cluster.proxy().heal();
    cluster.restart(0)?;
    cluster.wait_until_ready()?;
    cluster.run(&["status", "--wait", "--endpoint", &node])?;
    play(&clients, |side, _| side == "then")?;
    for is_empty in [false, true] {
        cluster.run(&["status", "--wait", "--endpoint", &node])?;
        cluster.kill(0)?;
        play(&clients[1..], |_, step| assertion(step).is_some())?;
        std::fs::remove_dir_all(&data)?;
        if !is_empty {
            std::fs::rename(&old, &data)?;
        }
        cluster.restart_with(0, if is_empty { &["--lost-disk"] } else { &[] })?;
        cluster.wait_until_ready()?;
        play(&clients, |_, step| assertion(step).is_some())?;
    }
    Ok(())
}

/// Checks that a connection's counters do not restart from zero when the only node that stores its last
/// increments is down.
#[test]
fn connection_never_loses_its_own_increments() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::builder(4).proxy().start_dev(&[])?;
    let props =
        ["props", "--type", "redis", "0", "r=1", "w=1", "sloppy=false", "--endpoint", cluster.address(0)];
    cluster.run(&props)?;
    for (from, to) in [(1, 2), (1, 3), (2, 1), (3, 1)] {
        cluster.proxy().set(from, to, PathFaults { is_blocked: true, ..PathFaults::default() });
    }
    // A connection tracks its last 64 writes. Node 1 coordinates about a quarter of the keys.
    let count = |client: usize| (0..60).map(|key| format!("INCR {client}-{key}\n")).collect::<String>();
    let mut clients =
        (0..3).map(|_| RawClient::connect(cluster.redis(0))).collect::<anyhow::Result<Vec<_>>>()?;
    clients
        .iter_mut()
        .enumerate()
        .try_for_each(|(at, client)| client.expect(&count(at), &":1|".repeat(60)))?;
    cluster.kill(1)?;
    cluster.wait_until_peer_down(0)?;
    clients.iter_mut().enumerate().try_for_each(|(at, client)| client.send(&count(at)))?;
    for client in &mut clients {
        let replies = (0..60).map(|_| client.reply()).collect::<anyhow::Result<String>>()?;
        ensure!(!replies.contains(":1|") && replies.contains(":2|"), "{replies}");
    }
    Ok(())
}

/// Runs all scenarios concurrently, executing only the steps for which `is_due(side, step)` returns `true`.
fn play(clients: &[Client], is_due: fn(&str, &str) -> bool) -> anyhow::Result<()> {
    let one = |number: usize, line: &'static str| {
        let mut steps = line
            .split(" | ")
            .filter_map(|step| step.split_once(": "))
            .filter(|(side, step)| is_due(side, step));
        steps
            .try_for_each(|(side, step)| {
                run_step(clients, side, &lengthen_ttl(step).replacen(" k", &format!(" k{number}"), 1))
            })
            .context(line)
    };
    std::thread::scope(|scope| {
        let lines = LINES.lines().filter(|line| !line.starts_with('#')).enumerate();
        let threads: Vec<_> = lines.map(|(number, line)| scope.spawn(move || one(number, line))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().ok().context("a scenario panicked")?)
    })
}

/// Lengthens the five-second TTLs, and the waits for their expiry.
///
/// These keys must still exist when both sides have detected the network partition, which can take longer than five
/// seconds on a busy machine.
fn lengthen_ttl(step: &str) -> String {
    match step.rsplit_once(' ') {
        Some((command, "5")) if command.contains("EX") => format!("{command} 15"),
        Some(("wait", "6")) => "wait 16".to_owned(),
        _ => step.to_owned(),
    }
}

/// Parses an assertion step into its read command and expected reply. Returns `None` if the step is not an
/// assertion.
///
/// An expected reply of `None` means any positive number.
fn assertion(step: &str) -> Option<(&str, Option<&str>)> {
    let equal = step.split_once(" = ").map(|(read, expected)| (read, Some(expected)));
    equal.or_else(|| Some((step.strip_suffix(" > 0")?, None)))
}

fn run_step(clients: &[Client], side: &str, step: &str) -> anyhow::Result<()> {
    if let Some(seconds) = step.strip_prefix("wait ") {
        std::thread::sleep(Duration::from_secs(seconds.parse()?));
    } else if let Some((read, expected)) = assertion(step) {
        let is_right = |replies: &String| {
            expected.map_or_else(
                || replies.parse().is_ok_and(|left: i64| left > 0),
                |expected| replies == expected,
            )
        };
        let mut replies = Vec::new();
        // With W = 1, the last write may still be in flight.
        let agreed = wait_for("all nodes return the same reply", || {
            replies = clients
                .iter()
                .map(|client| query(client, read).unwrap_or_else(|error| error.to_string()))
                .collect();
            replies.iter().all(|one| *one == replies[0] && !one.contains("TryAgain"))
        });
        ensure!(
            agreed.is_ok() && replies.iter().all(is_right),
            "expected {step}, but the nodes returned {replies:?}"
        );
    } else {
        query(&clients[usize::from(side == "B")], step)?;
        // Give the next step a later timestamp, which has millisecond precision.
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}

fn query(client: &Client, command: &str) -> anyhow::Result<String> {
    let words: Vec<&str> = command.split(' ').collect();
    let mut connection = client.node.redis_connection(format!("0?protocol={}", client.protocol))?;
    Ok(format_value(redis::cmd(words[0]).arg(&words[1..]).query(&mut connection)?))
}

fn format_value(value: Value) -> String {
    match value {
        Value::Int(number) => number.to_string(),
        Value::Double(number) => number.to_string(),
        Value::BulkString(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Value::Array(items) | Value::Set(items) => {
            items.into_iter().map(format_value).collect::<Vec<_>>().join(" ")
        }
        Value::Map(pairs) => format_value(Value::Array(pairs.into_iter().flat_map(<[_; 2]>::from).collect())),
        other => format!("{other:?}"),
    }
}
