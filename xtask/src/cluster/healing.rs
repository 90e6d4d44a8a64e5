//! Writes continue while nodes are away, and reach all replicas once they are back, without any reads.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use rustix::process::Signal;

use super::dev::{DevCluster, wait_for};
use super::http::HttpClient;
use super::processes::ProxiedCluster;
use super::programs::Programs;
use super::proxy::PathFaults;

const NODES: usize = 5;
/// N, with five nodes.
const REPLICAS: usize = 3;
/// How long a process is paused.
const PAUSE_DURATION: Duration = Duration::from_secs(30);
/// Concurrent clients.
const CLIENTS: usize = 8;

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    corrupt_files_are_repaired(programs)?;
    hints_are_delivered_after_two_nodes_restart(programs)?;
    wiped_node_recovers(programs)?;
    paused_node_catches_up(programs)?;
    replicas_converge_despite_packet_loss(programs)?;
    replicas_converge_after_network_partition(programs)
}

/// Three of ten keys lose two owners, one of ten loses none.
fn hints_are_delivered_after_two_nodes_restart(programs: &Programs) -> anyhow::Result<()> {
    const KEYS: usize = 10_000;
    let mut dev = DevCluster::bootstrap(&programs.gramme, NODES)?;
    dev.wait_until_ready()?;
    let nodes: Vec<HttpClient> = (0..NODES).map(|at| dev.http(at)).collect();
    dev.kill(0)?;
    dev.kill(1)?;
    // Wait first: a put that is forwarded to a dying node has an unknown outcome.
    nodes[2..].iter().try_for_each(|node| wait_until_peers_down(node, 2))?;
    write_all(&nodes[2..], "away", KEYS)?;
    let (_, hints) = keys_and_hints(&nodes[2..])?;
    ensure!(hints > KEYS / 2, "only {hints} copies are kept for those that are away");
    dev.restart(0)?;
    dev.restart(1)?;
    dev.wait_until_ready()?;
    wait_until_converged(&nodes, REPLICAS * KEYS)
}

/// A node that comes back with an empty disk gets its data back by itself, and then counts.
fn wiped_node_recovers(programs: &Programs) -> anyhow::Result<()> {
    const KEYS: usize = 1_000;
    let mut dev = DevCluster::bootstrap(&programs.gramme, 3)?;
    dev.wait_until_ready()?;
    let nodes: Vec<HttpClient> = (0..3).map(|at| dev.http(at)).collect();
    write_all(&nodes, "wiped", KEYS)?;
    wait_until_converged(&nodes, REPLICAS * KEYS)?;
    dev.kill(2)?;
    std::fs::remove_dir_all(dev.node_dir(2).join("data"))?;
    dev.restart_with(2, &["--lost-disk"])?;
    // Amnesia can be over between two looks at it.
    wait_for("the loss is noticed", || {
        nodes[2].stat("data_loss_events_total").is_ok_and(|events| events > 0)
    })?;
    wait_until_converged(&nodes, REPLICAS * KEYS)?;
    wait_for("the node counts again", || recovering_partitions(&nodes[2]) == Some(0))?;
    dev.wait_until_ready()?;
    nodes[2].get(&format!("{}?r=3&pr=3", path("wiped", 7)))?.assert_status(200).map(drop)
}

/// A running node finds rows that it cannot read, and begins anew in the same process. One whose engine does not even open
/// starts with an empty one. Both get back what they lack, and nobody has to do anything.
fn corrupt_files_are_repaired(programs: &Programs) -> anyhow::Result<()> {
    const KEYS: usize = 3_000;
    let mut dev = DevCluster::bootstrap(&programs.gramme, 3)?;
    dev.wait_until_ready()?;
    let nodes: Vec<HttpClient> = (0..3).map(|at| dev.http(at)).collect();
    write_all(&nodes, "damaged", KEYS)?;
    wait_until_converged(&nodes, REPLICAS * KEYS)?;
    let corrupt_partitions = || nodes[2].stat("partitions_corrupt_total").ok();
    for is_open in [true, false] {
        dev.stop(2, Signal::TERM)?;
        let mut tables = Vec::new();
        files_below(&dev.node_dir(2).join("data"), &mut tables)?;
        tables.retain(|path| {
            path.components().any(|part| part.as_os_str().to_string_lossy().starts_with("engine"))
        });
        if is_open {
            let size = |path: &PathBuf| std::fs::metadata(path).map_or(0, |file| file.len());
            let largest = tables.into_iter().max_by_key(size).context("no files")?;
            let mut bytes = std::fs::read(&largest)?;
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(&largest, bytes)?;
        } else {
            // Another format is no damage: then the node refuses to start.
            tables.retain(|path| path.file_name().is_none_or(|name| name != "version"));
            tables.iter().try_for_each(|path| std::fs::write(path, b"nothing"))?;
        }
        dev.restart(2)?;
        wait_for("the damage is found", || corrupt_partitions().is_some_and(|partitions| partitions > 0))?;
        wait_until_converged(&nodes, REPLICAS * KEYS)?;
        wait_for("the node counts again", || recovering_partitions(&nodes[2]) == Some(0))?;
        dev.wait_until_ready()?;
    }
    let log = std::fs::read_to_string(dev.node_dir(2).join("node.log"))?;
    for expected in ["the node must begin anew", "an empty one takes its place"] {
        ensure!(log.contains(expected), "its log does not say '{expected}': {log}");
    }
    Ok(())
}

fn files_below(directory: &Path, files: &mut Vec<PathBuf>) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() { files_below(&path, files)? } else { files.push(path) }
    }
    Ok(())
}

/// The number of partitions that may lack acknowledged writes.
fn recovering_partitions(node: &HttpClient) -> Option<u64> {
    node.get("/admin/status").ok()?.json().ok()?["partitions_recovering"].as_u64()
}

/// A process that is paused for half a minute, with open connections, delays nobody, and catches up.
fn paused_node_catches_up(programs: &Programs) -> anyhow::Result<()> {
    const KEYS: usize = 2_000;
    let cluster = ProxiedCluster::start(&programs.gramme, NODES)?;
    let nodes: Vec<HttpClient> = (0..NODES).map(|at| cluster.http(at)).collect();
    cluster.signal(0, Signal::STOP)?;
    let stopped = Instant::now();
    // Wait first: a put that was forwarded to it before the others noticed has an unknown outcome.
    nodes[1..].iter().try_for_each(|node| wait_until_peers_down(node, 1))?;
    write_all(&nodes[1..], "still", KEYS)?;
    while let Some(left) = PAUSE_DURATION.checked_sub(stopped.elapsed()) {
        std::thread::sleep(left);
    }
    cluster.signal(0, Signal::CONT)?;
    cluster.wait_until_ready()?;
    wait_until_converged(&nodes, REPLICAS * KEYS)
}

/// Every tenth datagram is lost in each direction.
fn replicas_converge_despite_packet_loss(programs: &Programs) -> anyhow::Result<()> {
    const KEYS: usize = 2_000;
    let cluster = ProxiedCluster::start(&programs.gramme, NODES)?;
    let nodes: Vec<HttpClient> = (0..NODES).map(|at| cluster.http(at)).collect();
    let lossy = PathFaults { loss: 10, ..PathFaults::default() };
    for (one, other) in (0..NODES).flat_map(|one| (0..NODES).map(move |other| (one, other))) {
        cluster.proxy.set(one, other, lossy);
    }
    write_all(&nodes, "lossy", KEYS)?;
    // The loss continues; replicas must become equal all the same.
    wait_until_converged(&nodes, REPLICAS * KEYS)
}

/// Both sides accept writes, also to the same keys, which then have siblings.
fn replicas_converge_after_network_partition(programs: &Programs) -> anyhow::Result<()> {
    const KEYS: usize = 200;
    let cluster = ProxiedCluster::start(&programs.gramme, NODES)?;
    let nodes: Vec<HttpClient> = (0..NODES).map(|at| cluster.http(at)).collect();
    let blocked = PathFaults { is_blocked: true, ..PathFaults::default() };
    for (one, other) in [0, 1].into_iter().flat_map(|one| [2, 3, 4].map(|other| (one, other))) {
        cluster.proxy.set(one, other, blocked);
        cluster.proxy.set(other, one, blocked);
    }
    nodes[..2].iter().try_for_each(|node| wait_until_peers_down(node, 3))?;
    nodes[2..].iter().try_for_each(|node| wait_until_peers_down(node, 2))?;
    write_all(&nodes[..2], "both", KEYS)?;
    write_all(&nodes[2..], "both", KEYS)?;
    write_all(&nodes[..2], "few", KEYS)?;
    cluster.proxy.heal();
    cluster.wait_until_ready()?;
    wait_until_converged(&nodes, REPLICAS * 2 * KEYS)?;
    for node in &nodes {
        for key in 0..KEYS {
            node.get(&format!("{}?r=3&pr=3&sloppy=false", path("both", key)))?.assert_status(300)?;
            node.get(&format!("{}?r=3&pr=3&sloppy=false", path("few", key)))?.assert_status(200)?;
        }
    }
    Ok(())
}

fn path(bucket: &str, key: usize) -> String {
    format!("/buckets/{bucket}/keys/{key}")
}

/// Writes a number of keys to a bucket through the nodes in turn. Each write must be acknowledged at W = 2.
fn write_all(nodes: &[HttpClient], bucket: &str, keys: usize) -> anyhow::Result<()> {
    let next = AtomicUsize::new(0);
    let client = || {
        loop {
            let key = next.fetch_add(1, Ordering::Relaxed);
            if key >= keys {
                return anyhow::Ok(());
            }
            let put = nodes[key % nodes.len()].put(&path(bucket, key), &[], key.to_string().as_bytes());
            put.and_then(|response| response.assert_status(204)).with_context(|| path(bucket, key))?;
        }
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(client)).collect();
        for client in clients {
            match client.join() {
                Ok(ended) => ended?,
                Err(_) => bail!("a client panicked"),
            }
        }
        Ok(())
    })
}

/// Waits until a node sees that a number of others do not answer.
fn wait_until_peers_down(node: &HttpClient, others: usize) -> anyhow::Result<()> {
    wait_for("a node misses those that are away", || {
        let Ok(status) = node.get("/admin/status").and_then(|response| response.json()) else { return false };
        let is_down = |node: &&serde_json::Value| node["state"] != "alive";
        status["nodes"].as_array().is_some_and(|nodes| nodes.iter().filter(is_down).count() == others)
    })
}

/// The number of keys that the nodes store, and of hints that they keep.
fn keys_and_hints(nodes: &[HttpClient]) -> anyhow::Result<(usize, usize)> {
    let mut all = (0, 0);
    for node in nodes {
        all = (all.0 + node.stat("keys")? as usize, all.1 + node.stat("hints_pending")? as usize);
    }
    Ok(all)
}

/// Waits until the nodes store a number of copies, and no hints are left.
fn wait_until_converged(nodes: &[HttpClient], replicas: usize) -> anyhow::Result<()> {
    let mut last = None;
    wait_for("all replicas are equal", || {
        last = keys_and_hints(nodes).ok();
        last == Some((replicas, 0))
    })
    .with_context(|| format!("copies and hinted copies: {last:?}, and {replicas} are wanted"))
}
