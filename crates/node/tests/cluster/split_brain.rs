//! Tests permanent connectivity failures, and split brain between two diverged layouts of one cluster.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::dev::{DevCluster, log_tails, wait_for, wait_until_ready};
use super::http::{HttpClient, JSON};
use super::processes::ProxiedCluster;
use super::programs::Programs;
use super::proxy::PathFaults;
use super::ring::{dev_ring, wait_until_stable};
use crate::run::output;

const KEYS: usize = 40;

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    one_broken_path(programs).context("broken network path between two nodes")?;
    stale_initial_member_layout_is_rejected(programs)
        .context("stale copy of the initial member with a diverged layout")?;
    split_brain_is_reported_and_merged(programs)
        .context("network partition in which each side removed the other")
}

fn path(key: usize) -> String {
    format!("/buckets/b/keys/{key}")
}

fn commit(node: &HttpClient, change: &Value) -> anyhow::Result<()> {
    node.send("POST", "/admin/plan", JSON, json!({ "changes": [change] }).to_string().as_bytes())?
        .assert_status(200)?;
    node.send("POST", "/admin/plan/commit", JSON, b"")?.assert_status(200).map(drop)
}

fn status(node: &HttpClient) -> Value {
    node.get("/admin/status").and_then(|response| response.json()).unwrap_or_default()
}

/// Checks that a node can be removed while two other nodes cannot reach each other.
///
/// The two disconnected nodes have the lowest IDs, because those nodes are contacted first.
fn one_broken_path(programs: &Programs) -> anyhow::Result<()> {
    let nodes = ProxiedCluster::start(&programs.gramme, 4)?;
    let ids: Vec<String> = (0..4)
        .map(|at| {
            status(&nodes.http(at))["node"].as_str().map(str::to_owned).context("the status has no node ID")
        })
        .collect::<anyhow::Result<_>>()?;
    let mut order: Vec<usize> = (0..4).collect();
    order.sort_unstable_by_key(|at| &ids[*at]);
    (0..KEYS).try_for_each(|key| nodes.http(0).put(&path(key), &[], b"v")?.assert_status(204).map(drop))?;
    let blocked = PathFaults { is_blocked: true, ..PathFaults::default() };
    nodes.proxy.set(order[0], order[1], blocked);
    nodes.proxy.set(order[1], order[0], blocked);
    let (connected_node, leaves) = (nodes.http(order[2]), &ids[order[3]]);
    let sees_down = |at: usize, other: usize| {
        let seen = status(&nodes.http(order[at]));
        let mut others = seen["nodes"].as_array().into_iter().flatten();
        others.any(|node| node["id"] == ids[order[other]].as_str() && node["state"] != "alive")
    };
    wait_for("the two nodes see each other as down", || sees_down(0, 1) && sees_down(1, 0))?;
    commit(&connected_node, &json!({ "remove": { "node": leaves } }))?;
    wait_for("the removed node is drained and has left", || {
        let ring = connected_node.get("/admin/ring").and_then(|response| response.json()).unwrap_or_default();
        ring["partitions_transferring"] == 0 && ring["members"].as_array().map_or(0, Vec::len) == 3
    })?;
    (0..KEYS).try_for_each(|key| connected_node.get(&path(key))?.assert_status(200).map(drop))
}

/// Checks that members reject the layout of a node that was started from a copy made when it was the only
/// member.
///
/// The stale node's layout does not contain the newer members. Its own changes give it a higher layout
/// version, which those members must not adopt.
fn stale_initial_member_layout_is_rejected(programs: &Programs) -> anyhow::Result<()> {
    let mut dev = DevCluster::bootstrap(&programs.gramme, 1)?;
    let old = tempfile::tempdir()?;
    dev.stop(0, Signal::TERM)?;
    copy(&dev.node_dir(0), old.path())?;
    dev.restart(0)?;
    wait_until_ready(&dev.http(0))?;
    for _ in 0..2 {
        dev_ring(programs, &dev, &["add"])?.finish(&mut dev)?;
    }
    commit(&dev.http(0), &json!({ "set_replicas": { "n": 3 } }))?;
    wait_until_stable(&dev)?;
    (0..KEYS).try_for_each(|key| dev.http(0).put(&path(key), &[], b"v")?.assert_status(204).map(drop))?;
    let version = |node: &HttpClient| status(node)["layout_version"].as_u64().unwrap_or_default();
    let real = version(&dev.http(0));

    (0..3).try_for_each(|at| dev.kill(at))?;
    let (now, lost) = (dev.node_dir(0), old.path().join("now"));
    std::fs::rename(&now, &lost)?;
    copy(old.path(), &now)?;
    dev.restart(0)?;
    let alone = dev.http(0);
    wait_until_ready(&alone)?;
    let id = dev.node(0)["id"].clone();
    for weight in 1.. {
        commit(&alone, &json!({ "set_weight": { "node": id, "weight": weight } }))?;
        if version(&alone) > real + 1 {
            break;
        }
    }
    (1..3).try_for_each(|at| dev.restart(at))?;
    wait_for("the other nodes report the conflict", || {
        (1..3).all(|at| status(&dev.http(at))["identity_conflict"].is_string())
    })
    .with_context(|| log_tails((0..3).map(|at| dev.node_dir(at).join("node.log"))))?;
    ensure!(version(&dev.http(1)) == real, "a member adopted the stale node's layout");
    (0..KEYS).try_for_each(|key| dev.http(1).get(&path(key))?.assert_status(200).map(drop))?;

    // To recover, replace the stale copy with the node's current directory.
    dev.kill(0)?;
    std::fs::remove_dir_all(&now)?;
    std::fs::rename(&lost, &now)?;
    dev.restart(0)?;
    (0..3).try_for_each(|at| wait_until_ready(&dev.http(at)))?;
    (0..KEYS).try_for_each(|key| dev.http(0).get(&path(key))?.assert_status(200).map(drop))
}

/// Checks that all nodes report split brain after each side of a network partition has removed the other.
///
/// The documented recovery procedure must then merge the writes of both sides.
fn split_brain_is_reported_and_merged(programs: &Programs) -> anyhow::Result<()> {
    let mut nodes = ProxiedCluster::start(&programs.gramme, 5)?;
    let ids: Vec<Value> = (0..5).map(|at| status(&nodes.http(at))["node"].clone()).collect();
    let set = |nodes: &ProxiedCluster, is_blocked: bool| {
        for (one, other) in (0..2).flat_map(|one| (2..5).map(move |other| (one, other))) {
            nodes.proxy.set(one, other, PathFaults { is_blocked, ..PathFaults::default() });
            nodes.proxy.set(other, one, PathFaults { is_blocked, ..PathFaults::default() });
        }
    };
    set(&nodes, true);
    let (minority, majority) = (nodes.http(0), nodes.http(2));
    let force = json!({ "lost": ids[2..], "accept_data_loss": true }).to_string();
    wait_for("the minority removes the other nodes", || {
        let forced = minority.send("POST", "/admin/plan/unsafe-recover", JSON, force.as_bytes());
        forced.is_ok_and(|response| response.status == 200)
    })?;
    let force_remove = json!({ "changes": [{ "force_remove": { "node": ids[0] } }, { "force_remove": { "node": ids[1] } }] });
    wait_for("the majority can force-remove the other nodes", || {
        let staged = majority.send("POST", "/admin/plan", JSON, force_remove.to_string().as_bytes());
        staged.is_ok_and(|response| response.status == 200)
    })?;
    majority.send("POST", "/admin/plan/commit", JSON, b"")?.assert_status(200)?;
    // At first, some of the new owners have not received the new layout.
    let put = |side: &HttpClient, key: usize| {
        wait_for("a write is accepted", || {
            side.put(&path(key), &[], b"v").is_ok_and(|response| response.status == 204)
        })
    };
    (0..KEYS).try_for_each(|key| put(&minority, key))?;
    (KEYS..2 * KEYS).try_for_each(|key| put(&majority, key))?;

    set(&nodes, false);
    let reports_split_brain = |at: usize| {
        let status = status(&nodes.http(at));
        status["healthy"] == false && status["checks"][0]["code"] == "split-brain"
    };
    wait_for("all nodes report split brain", || (0..5).all(reports_split_brain))
        .with_context(|| log_tails((0..5).map(|at| nodes.log(at))))?;

    let saved = tempfile::tempdir()?;
    let gramme = |command: &str, at: usize| {
        let address = nodes.address(at);
        let output = Command::new(&programs.gramme)
            .arg(command)
            .arg(saved.path().join("few"))
            .args(["--endpoint", address])
            .output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    gramme("backup", 0)?;
    gramme("restore", 2)?;
    (0..2).try_for_each(|at| nodes.kill(at))?;
    (0..2 * KEYS).try_for_each(|key| majority.get(&path(key))?.assert_status(200).map(drop))?;
    wait_for("the cluster is healthy", || status(&majority)["healthy"] == true)
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    output("cp", &["-a", "--", &format!("{}/.", from.display()), &to.display().to_string()]).map(drop)
}
