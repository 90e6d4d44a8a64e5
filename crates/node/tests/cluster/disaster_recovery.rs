//! Tests recovery from permanently lost machines, lost disks and changed addresses.
//!
//! The documented commands must always lead back to a stable layout. Every key that a surviving node stores
//! must remain readable and writable.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::dev::{DevCluster, has_exited, wait_for};
use super::http::{HttpClient, JSON};
use super::ports::free_port;
use super::programs::Programs;

const KEYS: usize = 60;

fn path(key: usize) -> String {
    format!("/buckets/b/keys/{key}")
}

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    single_node_with_lost_disk(programs).context("single node with a lost disk")?;
    let mut dev = DevCluster::bootstrap(&programs.gramme, 5)?;
    dev.wait_until_ready()?;
    for key in 0..KEYS {
        dev.http(0).put(&path(key), &[], b"v")?.assert_status(204)?;
    }
    force_remove_two_nodes(&mut dev).context("two of five nodes permanently lost")?;
    removed_node_cannot_restart(programs, &mut dev).context("removed node without its data")?;
    initial_member_with_lost_disk_serves_nothing(&mut dev)
        .context("initial member with a lost disk and all peers down")?;
    two_new_disks(&mut dev).context("two of three disks lost")?;
    rolling_disk_replacement(programs, &mut dev).context("rolling disk replacement")?;
    commit_in_minority_fails(&mut dev).context("commit without a majority")?;
    restore_after_losing_all_disks(programs, &mut dev).context("all disks lost at the same time")?;
    new_addresses(&mut dev).context("all addresses changed")
}

fn stage(node: &HttpClient, change: &Value) -> anyhow::Result<super::http::HttpResponse> {
    node.send("POST", "/admin/plan", JSON, json!({ "changes": [change] }).to_string().as_bytes())
}

fn commit(node: &HttpClient) -> anyhow::Result<super::http::HttpResponse> {
    node.send("POST", "/admin/plan/commit", JSON, b"")
}

fn ring(node: &HttpClient) -> anyhow::Result<Value> {
    node.get("/admin/ring")?.json()
}

fn wait_until_stable(node: &HttpClient, members: usize) -> anyhow::Result<()> {
    wait_for("the layout is stable", || {
        let Ok(ring) = ring(node) else { return false };
        let at = node.get("/admin/transfers").and_then(|response| response.json()).unwrap_or_default();
        let is_draining =
            at["nodes"].as_array().into_iter().flatten().any(|node| node["pending_handoff"] == true);
        ring["partitions_transferring"] == 0
            && at["under_replicated"] == false
            && ring["members"].as_array().map_or(0, Vec::len) == members
            && !is_draining
    })
}

fn read_all(node: &HttpClient) -> anyhow::Result<()> {
    (0..KEYS).try_for_each(|key| {
        let found = node.get(&path(key))?;
        ensure!([200, 300].contains(&found.status), "key {key}: {found:?}");
        let context = found.context()?.to_owned();
        node.put(&path(key), &[("x-gramme-context", &context)], b"again")?.assert_status(204).map(drop)
    })
}

/// Checks that a single node that lost its disk serves only its operator until `gramme accept-data-loss` is
/// run.
///
/// Without a peer, the node cannot determine whether the cluster had users.
fn single_node_with_lost_disk(programs: &Programs) -> anyhow::Result<()> {
    let mut dev = DevCluster::bootstrap(&programs.gramme, 1)?;
    dev.kill(0)?;
    std::fs::remove_dir_all(dev.node_dir(0).join("data"))?;
    dev.restart_with(0, &["--lost-disk"])?;
    let node = dev.http(0);
    wait_for("the node responds", || node.get("/livez").is_ok_and(|response| response.status == 200))?;
    node.get(&path(1))?.assert_error(503, "not-ready")?;
    let config = dev.node_dir(0).join("gramme.toml");
    let accepted =
        Command::new(&programs.gramme).args(["accept-data-loss", "--config"]).arg(config).status()?;
    ensure!(accepted.success(), "gramme accept-data-loss failed");
    wait_for("the node accepts writes again", || {
        node.put(&path(1), &[], b"v").is_ok_and(|response| response.status == 204)
    })
}

/// Checks that two dead nodes can be force-removed, but not removed normally.
///
/// The two nodes share some partitions, which are left with a single owner.
fn force_remove_two_nodes(dev: &mut DevCluster) -> anyhow::Result<()> {
    let node = dev.http(0);
    let dead: Vec<Value> = (3..5).map(|at| dev.node(at)["id"].clone()).collect();
    stage(&node, &json!({ "force_remove": { "node": dead[0] } }))?.assert_error(409, "node-still-alive")?;
    (3..5).try_for_each(|at| dev.kill(at))?;
    for id in &dead {
        let force_remove = json!({ "force_remove": { "node": id } });
        wait_for("the node is detected as down", || {
            stage(&node, &force_remove).is_ok_and(|response| response.status == 200)
        })?;
    }
    node.send("DELETE", "/admin/plan", JSON, b"")?.assert_status(200)?;
    stage(&node, &json!({ "remove": { "node": dead[0] } }))?.assert_status(200)?;
    commit(&node)?.assert_error(409, "node-unreachable")?;
    node.send("DELETE", "/admin/plan", JSON, b"")?.assert_status(200)?;
    for id in &dead {
        stage(&node, &json!({ "force_remove": { "node": id } }))?.assert_status(200)?;
    }
    commit(&node)?.assert_status(200)?;
    wait_until_stable(&node, 3)?;
    read_all(&node)
}

/// Checks that a removed node cannot restart as a member that lost its disk, but can be backed up in rescue
/// mode and rejoin as a new node.
fn removed_node_cannot_restart(programs: &Programs, dev: &mut DevCluster) -> anyhow::Result<()> {
    dev.restart(3)?;
    let pid = dev.node_pid(3);
    wait_for("the removed node exits", || has_exited(pid))?;
    let config = dev.node_dir(3).join("gramme.toml");
    // Data that only the removed node stores can still be backed up.
    dev.restart_with(3, &["--rescue"])?;
    let saved = tempfile::tempdir()?;
    wait_for("the partial backup finishes", || {
        let mut backup = Command::new(&programs.gramme);
        backup.args(["backup", "--partial"]).arg(saved.path().join("rest")).arg("--config").arg(&config);
        // The backup is incomplete because the other nodes do not respond to a removed node.
        backup.output().is_ok_and(|output| output.status.code() == Some(5))
    })?;
    let health_checks = &dev.http(3).get("/admin/status")?.json()?["checks"];
    ensure!(
        health_checks[1].is_null() && health_checks.to_string().contains("backup saved --partial"),
        "{health_checks}"
    );
    dev.kill(3)?;
    std::fs::remove_dir_all(dev.node_dir(3).join("data"))?;
    let gramme = |args: &[&str], config: &Path| {
        let output = Command::new(&programs.gramme).args(args).arg("--config").arg(config).output()?;
        let printed =
            String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
        anyhow::Ok((output.status.success(), printed))
    };
    let (is_started, printed) = gramme(&["node", "--lost-disk"], &config)?;
    ensure!(!is_started && printed.contains("gramme join"), "{printed}");
    let (_, printed) = gramme(&["node", "--rescue"], &dev.node_dir(0).join("gramme.toml"))?;
    ensure!(printed.contains("start this node without --rescue"), "{printed}");
    let (_, token) = gramme(&["token", "create"], &dev.node_dir(0).join("gramme.toml"))?;
    let (has_joined, printed) = gramme(&["join", token.trim()], &config)?;
    ensure!(has_joined && printed.contains("removed-1"), "{printed}");
    dev.restart(3)?;
    wait_for("the node has joined", || {
        ring(&dev.http(0))
            .is_ok_and(|ring| ring["unassigned_nodes"].as_array().is_some_and(|joined| joined.len() == 1))
    })?;
    dev.kill(3)
}

/// Checks that the node that bootstrapped the cluster serves no requests after losing its disk while its
/// peers are down.
///
/// That node's first layout was a single-node cluster, which it must not fall back to.
fn initial_member_with_lost_disk_serves_nothing(dev: &mut DevCluster) -> anyhow::Result<()> {
    (0..3).try_for_each(|at| dev.kill(at))?;
    std::fs::remove_dir_all(dev.node_dir(0).join("data"))?;
    dev.restart_with(0, &["--lost-disk"])?;
    let node = dev.http(0);
    wait_for("the node responds", || node.get("/livez").is_ok_and(|response| response.status == 200))?;
    for _ in 0..10 {
        let status = node.get(&path(1))?.status;
        ensure!(status == 503, "a node that lost its data responded with {status}");
        ensure!(
            node.put(&path(1), &[], b"lost")?.status >= 500,
            "a node that lost its data accepted a write"
        );
    }
    (1..3).try_for_each(|at| dev.restart(at))?;
    (0..3).try_for_each(|at| super::dev::wait_until_ready(&dev.http(at)))?;
    read_all(&node)
}

/// Checks that the layout can still be changed after a second node loses its disk. The first node lost its
/// disk in the previous step.
fn two_new_disks(dev: &mut DevCluster) -> anyhow::Result<()> {
    dev.kill(1)?;
    std::fs::remove_dir_all(dev.node_dir(1).join("data"))?;
    dev.restart_with(1, &["--lost-disk"])?;
    (0..3).try_for_each(|at| super::dev::wait_until_ready(&dev.http(at)))?;
    let (node, id) = (dev.http(2), dev.node(1)["id"].clone());
    let change = json!({ "set_weight": { "node": id, "weight": 50 } });
    wait_for("a plan is committed", || {
        stage(&node, &change).is_ok() && commit(&node).is_ok_and(|response| response.status == 200)
    })?;
    wait_until_stable(&node, 3)
}

/// Checks that no data is lost when every disk is replaced in turn, each as soon as `gramme status --wait`
/// reports a healthy cluster.
fn rolling_disk_replacement(programs: &Programs, dev: &mut DevCluster) -> anyhow::Result<()> {
    for at in 0..3 {
        // The guarantee holds regardless of which node reports the status.
        let address = dev.node((at + 1) % 3)["http"].as_str().unwrap_or_default().to_owned();
        let waited =
            Command::new(&programs.gramme).args(["status", "--wait", "--endpoint", &address]).status()?;
        ensure!(waited.success(), "gramme status --wait failed");
        dev.kill(at)?;
        std::fs::remove_dir_all(dev.node_dir(at).join("data"))?;
        dev.restart_with(at, &["--lost-disk"])?;
    }
    read_all(&dev.http(1))?;
    // The next test kills nodes. A node that is killed before it has created its new store cannot restart.
    (0..3).try_for_each(|at| super::dev::wait_until_ready(&dev.http(at)))
}

/// Checks that a plan whose commit failed without a majority, and that was then aborted, never takes effect.
fn commit_in_minority_fails(dev: &mut DevCluster) -> anyhow::Result<()> {
    let (node, id) = (dev.http(0), dev.node(1)["id"].clone());
    let before = ring(&node)?;
    stage(&node, &json!({ "set_weight": { "node": id, "weight": 70 } }))?.assert_status(200)?;
    (1..3).try_for_each(|at| dev.kill(at))?;
    commit(&node)?.assert_error(503, "no-majority")?;
    node.send("DELETE", "/admin/plan", JSON, b"")?.assert_status(200)?;
    (1..3).try_for_each(|at| dev.restart(at))?;
    (0..3).try_for_each(|at| super::dev::wait_until_ready(&dev.http(at)))?;
    // Another change gets the layout version that the aborted plan would have had.
    wait_for("another plan is committed", || {
        let change = json!({ "set_weight": { "node": id, "weight": 100 } });
        stage(&node, &change).is_ok() && commit(&node).is_ok_and(|response| response.status == 200)
    })?;
    let after = ring(&node)?;
    ensure!(after["version"].as_u64() > before["version"].as_u64(), "{after}");
    let is_seventy = |member: &Value| member["weight"] == 70;
    ensure!(
        !after["members"].as_array().into_iter().flatten().any(is_seventy),
        "the aborted plan took effect: {after}"
    );
    wait_until_stable(&node, 3)
}

fn new_addresses(dev: &mut DevCluster) -> anyhow::Result<()> {
    (0..3).try_for_each(|at| dev.kill(at))?;
    let addresses: Vec<String> =
        (0..3).map(|_| Ok(format!("127.0.0.1:{}", free_port()?))).collect::<anyhow::Result<_>>()?;
    for at in 0..3 {
        dev.restart_with(at, &["--set", &format!("quic_addr={}", addresses[at]), "--seed", &addresses[0]])?;
    }
    (0..3).try_for_each(|at| super::dev::wait_until_ready(&dev.http(at)))?;
    read_all(&dev.http(1))
}

/// Checks that the documented recovery steps turn a cluster that lost all disks into an empty cluster that
/// can restore a backup.
fn restore_after_losing_all_disks(programs: &Programs, dev: &mut DevCluster) -> anyhow::Result<()> {
    let saved = tempfile::tempdir()?;
    let address = |at: usize| dev.node(at)["http"].as_str().unwrap_or_default().to_owned();
    let node = address(0);
    let gramme = |args: &[&str]| {
        let output = Command::new(&programs.gramme).args(args).current_dir(saved.path()).output()?;
        ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    gramme(&["backup", "saved", "--endpoint", &node])?;
    (0..3).try_for_each(|at| dev.kill(at))?;
    for at in 0..3 {
        std::fs::remove_dir_all(dev.node_dir(at).join("data"))?;
        dev.restart_with(at, &["--lost-disk"])?;
    }
    let config = |at: usize| dev.node_dir(at).join("gramme.toml").display().to_string();
    wait_for("the nodes are connected", || {
        gramme(&["plan", "unsafe-recover", "--config", &config(0)]).is_ok()
    })?;
    (0..3).try_for_each(|at| gramme(&["accept-data-loss", "--config", &config(at)]))?;
    gramme(&["plan", "unsafe-recover", "--accept-data-loss", "--config", &config(0)])?;
    gramme(&["status", "--wait", "--config", &config(1)])?;
    gramme(&["restore", "saved", "--endpoint", &node])?;
    read_all(&dev.http(2))
}
