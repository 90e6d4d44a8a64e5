//! Tests recovery from permanently lost machines, lost disks and changed addresses.
//!
//! The documented commands must always lead back to a stable layout. Every key that a surviving node stores
//! must remain readable and writable.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use gramme_admin::ring_change::Change;
use gramme_testkit::http::{HttpClient, JSON};
use gramme_testkit::ports::free_port;
use gramme_testkit::processes::has_exited;
use gramme_testkit::programs::{gramme, text};
use gramme_testkit::{TestCluster, plan_id, supervise, wait_for, wait_for_transfers};
use serde_json::Value;

const KEYS: usize = 60;

fn path(key: usize) -> String {
    format!("/buckets/b/keys/{key}")
}

/// Starts a cluster and writes all keys.
fn start_with_keys(nodes: usize) -> anyhow::Result<TestCluster> {
    let cluster = TestCluster::start(nodes)?;
    for key in 0..KEYS {
        cluster.http(0).put(&path(key), &[], b"v")?.assert_status(204)?;
    }
    Ok(cluster)
}

#[test]
fn force_removed_node_can_only_rejoin_as_a_new_node() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = start_with_keys(5)?;
    force_remove_two_nodes(&mut cluster).context("two of five nodes permanently lost")?;
    removed_node_cannot_restart(&mut cluster).context("removed node without its data")
}

#[test]
fn cluster_recovers_from_two_lost_disks() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = start_with_keys(3)?;
    initial_member_with_lost_disk_serves_nothing(&mut cluster)
        .context("initial member with a lost disk and all peers down")?;
    two_new_disks(&mut cluster).context("two of three disks lost")
}

fn ring(node: &HttpClient) -> anyhow::Result<Value> {
    node.get("/admin/ring")?.json()
}

fn wait_until_stable(node: &HttpClient, members: usize) -> anyhow::Result<()> {
    wait_for_transfers("the layout is stable", || {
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
#[test]
fn single_node_with_lost_disk_waits_for_its_operator() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(1)?;
    cluster.kill(0)?;
    let disk = cluster.node_dir(0).join("data");
    std::fs::remove_dir_all(&disk)?;
    // The root of a new file system.
    std::fs::create_dir_all(disk.join("lost+found"))?;
    std::fs::set_permissions(&disk, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    cluster.restart_with(0, &["--lost-disk"])?;
    let node = cluster.http(0);
    wait_for("the node responds", || node.get("/livez").is_ok_and(|response| response.status == 200))?;
    node.get(&path(1))?.assert_error(503, "not-ready")?;
    cluster.admin(0, &["accept-data-loss"])?;
    // The users were lost with the disk, but the node still requires credentials.
    wait_for("the old secret is rejected", || {
        node.get(&path(1)).is_ok_and(|response| response.status == 401)
    })?;
    let secret = cluster.admin(0, &["user", "add", "new", "--role", "admin"])?;
    cluster.set_secret(&secret);
    let node = cluster.http(0);
    wait_for("the node accepts writes again", || {
        node.put(&path(1), &[], b"v").is_ok_and(|response| response.status == 204)
    })
}

/// Checks that two dead nodes can be force-removed, but not removed normally.
///
/// The two nodes share some partitions, which are left with a single owner.
fn force_remove_two_nodes(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let node = cluster.http(0);
    let dead = (3..5).map(|at| cluster.node_id(at)).collect::<anyhow::Result<Vec<_>>>()?;
    node.stage(&[Change::ForceRemove { node: dead[0].clone() }])?.assert_error(409, "node-still-alive")?;
    (3..5).try_for_each(|at| cluster.kill(at))?;
    for id in &dead {
        let force_remove = [Change::ForceRemove { node: id.clone() }];
        wait_for("the node is detected as down", || {
            node.stage(&force_remove).is_ok_and(|response| response.status == 200)
        })?;
    }
    node.send("DELETE", "/admin/plan", JSON, b"")?.assert_status(200)?;
    node.stage(&[Change::Remove { node: dead[0].clone() }])?.assert_status(200)?;
    node.commit()?.assert_error(409, "node-unreachable")?;
    node.send("DELETE", "/admin/plan", JSON, b"")?.assert_status(200)?;
    only_reviewed_plan_is_committed(cluster, &dead)?;
    wait_until_stable(&node, 3)?;
    read_all(&node)
}

/// Force-removes both `dead` nodes with commands whose first address is dead, while a second operator changes the plan.
fn only_reviewed_plan_is_committed(cluster: &TestCluster, dead: &[String]) -> anyhow::Result<()> {
    let endpoints = [3, 0, 1].map(|at| cluster.address(at)).join(",");
    let plan = |args: &[&str]| cluster.run(&[&["plan"], args, &["--endpoint", endpoints.as_str()]].concat());
    let rejection =
        |args: &[&str]| plan(args).err().map(|error| error.to_string()).context("a plan was committed");
    let reviewed = plan(&["force-remove", dead[0].as_str()])?;
    cluster.http(0).stage(&[Change::ForceRemove { node: dead[1].clone() }])?.assert_status(200)?;
    let changed = rejection(&["commit", "--id", plan_id(&reviewed)?])?;
    ensure!(changed.contains("plan-changed") && changed.contains("`gramme plan show`"), "{changed}");
    let shown = plan(&["show"])?;
    let without_id = rejection(&["commit"])?;
    ensure!(plan_id(&without_id)? == plan_id(&shown)?, "{shown}{without_id}");
    plan(&["commit", "--id", plan_id(&shown)?]).map(drop)
}

/// Checks that a removed node cannot restart as a member that lost its disk, but can be backed up in rescue
/// mode and rejoin as a new node.
fn removed_node_cannot_restart(cluster: &mut TestCluster) -> anyhow::Result<()> {
    cluster.restart(3)?;
    let pid = cluster.node_pid(3);
    wait_for("the removed node exits", || has_exited(pid))?;
    let config = cluster.config(3);
    // Data that only the removed node stores can still be backed up.
    cluster.restart_with(3, &["--rescue"])?;
    let saved = tempfile::tempdir()?;
    wait_for("the partial backup finishes", || {
        let mut backup = Command::new(gramme());
        backup
            .args(["backup", "--create", "--partial"])
            .arg(saved.path().join("rest"))
            .arg("--config")
            .arg(&config);
        // The backup is incomplete because the other nodes do not respond to a removed node.
        backup.output().is_ok_and(|output| output.status.code() == Some(5))
    })?;
    let health_checks = &cluster.http(3).get("/admin/status")?.json()?["checks"];
    ensure!(
        health_checks[1].is_null() && health_checks.to_string().contains("backup saved --create --partial"),
        "{health_checks}"
    );
    cluster.kill(3)?;
    std::fs::remove_dir_all(cluster.node_dir(3).join("data"))?;
    let gramme = |args: &[&str], config: &Path| {
        let output = Command::new(gramme()).args(args).arg("--config").arg(config).output()?;
        let printed =
            String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
        anyhow::Ok((output.status.success(), printed))
    };
    let (is_started, printed) = gramme(&["node", "--lost-disk"], &config)?;
    ensure!(!is_started && printed.contains("gramme join"), "{printed}");
    let (_, printed) = gramme(&["node", "--rescue"], &cluster.config(0))?;
    ensure!(printed.contains("start this node without --rescue"), "{printed}");
    let (_, token) = gramme(&["token", "create"], &cluster.config(0))?;
    let (has_joined, printed) = gramme(&["join", token.trim()], &config)?;
    ensure!(has_joined && printed.contains("removed-1"), "{printed}");
    cluster.restart(3)?;
    wait_for("the node has joined", || {
        ring(&cluster.http(0))
            .is_ok_and(|ring| ring["unassigned_nodes"].as_array().is_some_and(|joined| joined.len() == 1))
    })?;
    cluster.kill(3)
}

/// Checks that the node that bootstrapped the cluster serves no requests after losing its disk while its
/// peers are down.
///
/// That node's first layout was a single-node cluster, which it must not fall back to.
fn initial_member_with_lost_disk_serves_nothing(cluster: &mut TestCluster) -> anyhow::Result<()> {
    (0..3).try_for_each(|at| cluster.kill(at))?;
    std::fs::remove_dir_all(cluster.node_dir(0).join("data"))?;
    cluster.restart_with(0, &["--lost-disk"])?;
    let node = cluster.http(0);
    wait_for("the node responds", || node.get("/livez").is_ok_and(|response| response.status == 200))?;
    for _ in 0..10 {
        let status = node.get(&path(1))?.status;
        ensure!(status == 503, "a node that lost its data responded with {status}");
        ensure!(
            node.put(&path(1), &[], b"lost")?.status >= 500,
            "a node that lost its data accepted a write"
        );
    }
    (1..3).try_for_each(|at| cluster.restart(at))?;
    cluster.wait_until_ready()?;
    read_all(&node)
}

/// Checks that the layout can still be changed after a second node loses its disk. The first node lost its
/// disk in the previous step.
fn two_new_disks(cluster: &mut TestCluster) -> anyhow::Result<()> {
    cluster.kill(1)?;
    std::fs::remove_dir_all(cluster.node_dir(1).join("data"))?;
    cluster.restart_with(1, &["--lost-disk"])?;
    cluster.wait_until_ready()?;
    let node = cluster.http(2);
    let id = cluster.node_id(1)?;
    let change = [Change::SetWeight { node: id.clone(), weight: 50 }];
    wait_for("a plan is committed", || {
        node.stage(&change).is_ok() && node.commit().is_ok_and(|response| response.status == 200)
    })?;
    wait_until_stable(&node, 3)
}

/// Checks that no data is lost when every disk is replaced in turn, each as soon as `gramme status --wait`
/// reports a healthy cluster.
#[test]
fn rolling_disk_replacement_loses_no_data() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = start_with_keys(3)?;
    for at in 0..3 {
        // The guarantee holds regardless of which node reports the status.
        cluster.run(&["status", "--wait", "--endpoint", cluster.address((at + 1) % 3)])?;
        cluster.kill(at)?;
        std::fs::remove_dir_all(cluster.node_dir(at).join("data"))?;
        cluster.restart_with(at, &["--lost-disk"])?;
    }
    read_all(&cluster.http(1))?;
    cluster.wait_until_ready()
}

/// Checks that a plan whose commit failed without a majority, and that was then aborted, never takes effect.
#[test]
fn commit_in_minority_fails() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = start_with_keys(3)?;
    let node = cluster.http(0);
    let id = cluster.node_id(1)?;
    let before = ring(&node)?;
    let other = cluster.node_id(2)?;
    node.stage(&[Change::SetWeight { node: id, weight: 70 }])?.assert_status(200)?;
    (1..3).try_for_each(|at| cluster.kill(at))?;
    node.commit()?.assert_error(503, "no-majority")?;
    node.send("DELETE", "/admin/plan", JSON, b"")?.assert_status(200)?;
    (1..3).try_for_each(|at| cluster.restart(at))?;
    cluster.wait_until_ready()?;
    // Another change gets the layout version that the aborted plan would have had.
    wait_for("another plan is committed", || {
        let change = [Change::SetWeight { node: other.clone(), weight: 50 }];
        node.stage(&change).is_ok() && node.commit().is_ok_and(|response| response.status == 200)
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

#[test]
fn nodes_reconnect_after_all_addresses_change() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = start_with_keys(3)?;
    (0..3).try_for_each(|at| cluster.kill(at))?;
    let addresses: Vec<String> =
        (0..3).map(|_| Ok(format!("127.0.0.1:{}", free_port()?))).collect::<anyhow::Result<_>>()?;
    for at in 0..3 {
        cluster
            .restart_with(at, &["--set", &format!("quic_addr={}", addresses[at]), "--seed", &addresses[0]])?;
    }
    cluster.wait_until_ready()?;
    read_all(&cluster.http(1))
}

/// Checks that the documented recovery steps turn a cluster that lost all disks into an empty cluster that
/// can restore a backup.
#[test]
fn backup_is_restored_after_losing_all_disks() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = start_with_keys(3)?;
    let saved = text(&cluster.state.path().join("saved"));
    cluster.run(&["backup", "--create", &saved])?;
    (0..3).try_for_each(|at| cluster.kill(at))?;
    for at in 0..3 {
        std::fs::remove_dir_all(cluster.node_dir(at).join("data"))?;
        cluster.restart_with(at, &["--lost-disk"])?;
    }
    wait_for("the nodes are connected", || cluster.admin(0, &["plan", "unsafe-recover"]).is_ok())?;
    (0..3).try_for_each(|at| cluster.admin(at, &["accept-data-loss"]).map(drop))?;
    cluster.admin(0, &["plan", "unsafe-recover", "--accept-data-loss"])?;
    cluster.admin(1, &["status", "--wait"])?;
    cluster.admin(0, &["restore", &saved, "--properties", "--users"])?;
    read_all(&cluster.http(2))
}
