//! Tests that writes succeed while nodes are unavailable, and that replicas converge afterward without read
//! repair.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use gramme_admin::status::NodeState;
use gramme_testkit::disk_faults::files_below;
use gramme_testkit::http::HttpClient;
use gramme_testkit::proxy::PathFaults;
use gramme_testkit::{TestCluster, supervise, wait_for};
use rustix::process::Signal;

const NODES: usize = 5;
/// The replication factor N.
const REPLICAS: usize = 3;
/// How long the pause test keeps a node stopped with SIGSTOP.
const PAUSE_DURATION: Duration = Duration::from_secs(30);
/// The number of concurrent clients.
const CLIENTS: usize = 8;

/// Checks hinted handoff with two of five nodes down.
///
/// On average, three in ten keys lose two owners, and one in ten loses none.
#[test]
fn hints_are_delivered_after_two_nodes_restart() -> anyhow::Result<()> {
    supervise!();
    const KEYS: usize = 3_000;
    let mut cluster = TestCluster::start(NODES)?;
    let nodes: Vec<HttpClient> = (0..NODES).map(|at| cluster.http(at)).collect();
    cluster.kill(0)?;
    cluster.kill(1)?;
    // Wait for failure detection first, because a put forwarded to a failed node has an unknown outcome.
    nodes[2..].iter().try_for_each(|node| wait_until_peers_down(node, 2))?;
    write_all(&nodes[2..], "away", KEYS)?;
    // A node counts its hints only once per heartbeat.
    wait_for("hints are stored for the nodes that are down", || {
        keys_and_hints(&nodes[2..]).is_ok_and(|(_, hints)| hints > KEYS / 2)
    })?;
    cluster.restart(0)?;
    cluster.restart(1)?;
    cluster.wait_until_ready()?;
    wait_until_converged(&nodes, REPLICAS * KEYS)
}

/// Checks that a node restarted with an empty disk recovers its data automatically and becomes
/// quorum-eligible.
#[test]
fn wiped_node_recovers() -> anyhow::Result<()> {
    supervise!();
    const KEYS: usize = 1_000;
    let mut cluster = TestCluster::start(3)?;
    let nodes: Vec<HttpClient> = (0..3).map(|at| cluster.http(at)).collect();
    write_all(&nodes, "wiped", KEYS)?;
    wait_until_converged(&nodes, REPLICAS * KEYS)?;
    cluster.kill(2)?;
    std::fs::remove_dir_all(cluster.node_dir(2).join("data"))?;
    cluster.restart_with(2, &["--lost-disk"])?;
    // Poll a counter, because recovery can start and finish between two polls of the status.
    wait_for("the node detects its data loss", || {
        nodes[2].stat("data_loss_events_total").is_ok_and(|events| events > 0)
    })?;
    wait_until_converged(&nodes, REPLICAS * KEYS)?;
    wait_for("the node finishes recovery", || recovering_partitions(&nodes[2]) == Some(0))?;
    cluster.wait_until_ready()?;
    nodes[2].get(&format!("{}?r=3&pr=3", path("wiped", 7)))?.assert_status(200).map(drop)
}

/// Checks that a node recovers from corrupt engine files without operator action.
///
/// A running node that finds unreadable rows reopens its store in the same process. A node whose engine
/// cannot be opened starts with an empty engine. In both cases, the missing data is recovered from other
/// replicas.
#[test]
fn corrupt_files_are_repaired() -> anyhow::Result<()> {
    supervise!();
    const KEYS: usize = 3_000;
    let mut cluster = TestCluster::start(3)?;
    let nodes: Vec<HttpClient> = (0..3).map(|at| cluster.http(at)).collect();
    write_all(&nodes, "damaged", KEYS)?;
    wait_until_converged(&nodes, REPLICAS * KEYS)?;
    let corrupt_partitions = || nodes[2].stat("partitions_corrupt_total").ok();
    for is_open in [true, false] {
        cluster.stop(2, Signal::TERM)?;
        let mut tables = Vec::new();
        files_below(&cluster.node_dir(2).join("data"), &mut tables)?;
        tables.retain(|path| {
            path.components().any(|part| part.as_os_str().to_string_lossy().starts_with("engine"))
        });
        if is_open {
            let size = |path: &PathBuf| std::fs::metadata(path).map_or(0, |file| file.len());
            let largest = tables.into_iter().max_by_key(size).context("the engine has no files")?;
            let mut bytes = std::fs::read(&largest)?;
            // The objects fill about half of the table. The records that follow them are read when the store opens.
            let among_objects = bytes.len() / 4;
            bytes[among_objects] ^= 1;
            std::fs::write(&largest, bytes)?;
        } else {
            tables.iter().try_for_each(|path| std::fs::write(path, b"nothing"))?;
        }
        cluster.restart(2)?;
        wait_for("the node detects the corruption", || {
            corrupt_partitions().is_some_and(|partitions| partitions > 0)
        })?;
        wait_until_converged(&nodes, REPLICAS * KEYS)?;
        wait_for("the node finishes recovery", || recovering_partitions(&nodes[2]) == Some(0))?;
        cluster.wait_until_ready()?;
    }
    let log = std::fs::read_to_string(cluster.log(2))?;
    for expected in ["reopening the store", "replacing it with an empty engine"] {
        ensure!(log.contains(expected), "the log does not contain '{expected}': {log}");
    }
    Ok(())
}

/// Returns the number of partitions on a node that may be missing acknowledged writes.
fn recovering_partitions(node: &HttpClient) -> Option<u64> {
    Some(node.status().ok()?.partitions_recovering)
}

/// Checks that a node paused for 30 seconds with open connections does not block writes, and catches up
/// afterward.
#[test]
fn paused_node_catches_up() -> anyhow::Result<()> {
    supervise!();
    const KEYS: usize = 2_000;
    let cluster = TestCluster::builder(NODES).proxy().start()?;
    let nodes: Vec<HttpClient> = (0..NODES).map(|at| cluster.http(at)).collect();
    cluster.signal(0, Signal::STOP)?;
    let stopped = Instant::now();
    // Wait for failure detection first, because a put forwarded to the paused node has an unknown outcome.
    nodes[1..].iter().try_for_each(|node| wait_until_peers_down(node, 1))?;
    write_all(&nodes[1..], "still", KEYS)?;
    while let Some(left) = PAUSE_DURATION.checked_sub(stopped.elapsed()) {
        std::thread::sleep(left);
    }
    cluster.signal(0, Signal::CONT)?;
    cluster.wait_until_ready()?;
    wait_until_converged(&nodes, REPLICAS * KEYS)
}

/// Checks that replicas converge with 10% packet loss in each direction.
#[test]
fn replicas_converge_despite_packet_loss() -> anyhow::Result<()> {
    supervise!();
    const KEYS: usize = 2_000;
    let cluster = TestCluster::builder(NODES).proxy().start()?;
    let nodes: Vec<HttpClient> = (0..NODES).map(|at| cluster.http(at)).collect();
    let lossy = PathFaults { loss: 10, ..PathFaults::default() };
    for (one, other) in (0..NODES).flat_map(|one| (0..NODES).map(move |other| (one, other))) {
        cluster.proxy().set(one, other, lossy);
    }
    write_all(&nodes, "lossy", KEYS)?;
    // Replicas must converge while the packet loss continues.
    wait_until_converged(&nodes, REPLICAS * KEYS)
}

/// Checks that both sides of a network partition accept writes, and that keys written on both sides have
/// siblings afterward.
#[test]
fn replicas_converge_after_network_partition() -> anyhow::Result<()> {
    supervise!();
    const KEYS: usize = 200;
    let cluster = TestCluster::builder(NODES).proxy().start()?;
    let nodes: Vec<HttpClient> = (0..NODES).map(|at| cluster.http(at)).collect();
    let blocked = PathFaults { is_blocked: true, ..PathFaults::default() };
    for (one, other) in [0, 1].into_iter().flat_map(|one| [2, 3, 4].map(|other| (one, other))) {
        cluster.proxy().set(one, other, blocked);
        cluster.proxy().set(other, one, blocked);
    }
    nodes[..2].iter().try_for_each(|node| wait_until_peers_down(node, 3))?;
    nodes[2..].iter().try_for_each(|node| wait_until_peers_down(node, 2))?;
    write_all(&nodes[..2], "both", KEYS)?;
    write_all(&nodes[2..], "both", KEYS)?;
    write_all(&nodes[..2], "few", KEYS)?;
    cluster.proxy().heal();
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

/// Checks that both sides of a network partition send the keys that the other has missed, if there are no fallbacks.
#[test]
fn both_sides_catch_up_after_network_partition() -> anyhow::Result<()> {
    supervise!();
    // On each side, some shard must coordinate enough writes for a delivery, however the keys are distributed.
    const KEYS: usize = 200;
    let cluster = TestCluster::builder(REPLICAS).setting("worker_threads", 2).proxy().start()?;
    let nodes: Vec<HttpClient> = (0..REPLICAS).map(|at| cluster.http(at)).collect();
    let (majority, minority) = nodes.split_at(2);
    cluster.separate(&[2], PathFaults { is_blocked: true, ..PathFaults::default() });
    for node in majority {
        wait_until_peers_down(node, 1)?;
    }
    wait_until_peers_down(&minority[0], 2)?;
    write_all(majority, "majority", KEYS)?;
    for key in 0..KEYS {
        minority[0].put(&format!("{}?w=1&dw=1", path("minority", key)), &[], b"v")?.assert_status(204)?;
    }
    // Writes that are still in flight would arrive by themselves.
    for side in [majority, minority] {
        wait_for("each side records missed keys", || has_positive_stat(side, "catch_up_memory_bytes"))?;
    }
    cluster.proxy().heal();
    wait_until_converged(&nodes, REPLICAS * 2 * KEYS)?;
    // The side that notices the healing first gets no replies at first, and counts its keys only after sending them again.
    for side in [majority, minority] {
        wait_for("each side delivers missed keys", || {
            has_positive_stat(side, "catch_up_keys_delivered_total")
        })?;
    }
    Ok(())
}

fn has_positive_stat(nodes: &[HttpClient], name: &str) -> bool {
    nodes.iter().any(|node| node.stat(name).is_ok_and(|value| value > 0))
}

fn path(bucket: &str, key: usize) -> String {
    format!("/buckets/{bucket}/keys/{key}")
}

/// Writes `keys` keys to a bucket, round-robin through `nodes`. Each write must be acknowledged with W = 2.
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

/// Waits until a node sees exactly `others` peers as not alive.
fn wait_until_peers_down(node: &HttpClient, others: usize) -> anyhow::Result<()> {
    node.wait_for_status("the node detects the unreachable peers", |status| {
        status.nodes.iter().filter(|node| node.state != NodeState::Alive).count() == others
    })
}

/// Returns the total number of keys and the total number of hints stored on `nodes`.
fn keys_and_hints(nodes: &[HttpClient]) -> anyhow::Result<(usize, usize)> {
    let mut all = (0, 0);
    for node in nodes {
        all = (all.0 + node.stat("keys")? as usize, all.1 + node.stat("hints_pending")? as usize);
    }
    Ok(all)
}

/// Waits until `nodes` store `replicas` key replicas in total and no hints remain.
fn wait_until_converged(nodes: &[HttpClient], replicas: usize) -> anyhow::Result<()> {
    let mut last = None;
    wait_for("the replicas converge", || {
        last = keys_and_hints(nodes).ok();
        last == Some((replicas, 0))
    })
    .with_context(|| format!("replicas and hints: {last:?}; expected {replicas} replicas"))
}
