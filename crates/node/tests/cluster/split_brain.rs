//! Tests permanent connectivity failures, and split brain between two diverged layouts of one cluster.

use std::path::Path;

use anyhow::ensure;
use gramme_admin::health_check::CheckCode;
use gramme_admin::ring_change::Change;
use gramme_admin::status::NodeState;
use gramme_testkit::http::{HttpClient, JSON};
use gramme_testkit::programs::text;
use gramme_testkit::proxy::PathFaults;
use gramme_testkit::{TestCluster, supervise, wait_for, wait_for_transfers};
use rustix::process::Signal;
use serde_json::json;
use xtask::run::output;

const KEYS: usize = 40;

fn path(key: usize) -> String {
    format!("/buckets/b/keys/{key}")
}

/// Checks that a node can be removed while two other nodes cannot reach each other.
///
/// The two disconnected nodes have the lowest IDs, because those nodes are contacted first.
#[test]
fn node_is_removed_despite_a_broken_path() -> anyhow::Result<()> {
    supervise!();
    let nodes = TestCluster::builder(4).proxy().start()?;
    let ids: Vec<String> = (0..4).map(|at| nodes.node_id(at)).collect::<anyhow::Result<_>>()?;
    let mut order: Vec<usize> = (0..4).collect();
    order.sort_unstable_by_key(|at| &ids[*at]);
    (0..KEYS).try_for_each(|key| nodes.http(0).put(&path(key), &[], b"v")?.assert_status(204).map(drop))?;
    let blocked = PathFaults { is_blocked: true, ..PathFaults::default() };
    nodes.proxy().set(order[0], order[1], blocked);
    nodes.proxy().set(order[1], order[0], blocked);
    let connected_node = nodes.http(order[2]);
    let leaves = &ids[order[3]];
    let sees_down = |at: usize, other: usize| {
        nodes.http(order[at]).status().is_ok_and(|seen| {
            seen.nodes.iter().any(|node| node.id == ids[order[other]] && node.state != NodeState::Alive)
        })
    };
    wait_for("the two nodes see each other as down", || sees_down(0, 1) && sees_down(1, 0))?;
    connected_node.change_layout(&[Change::Remove { node: leaves.clone() }])?;
    wait_for_transfers("the removed node is drained and has left", || {
        connected_node.ring().is_ok_and(|ring| ring.partitions_transferring == 0 && ring.members.len() == 3)
    })?;
    (0..KEYS).try_for_each(|key| connected_node.get(&path(key))?.assert_status(200).map(drop))
}

/// Checks that members reject the layout of a node that was started from a copy made when it was the only
/// member.
///
/// The stale node's layout does not contain the newer members. Its own changes give it a higher layout
/// version, which those members must not adopt.
#[test]
fn stale_initial_member_layout_is_rejected() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(1)?;
    let old = tempfile::tempdir()?;
    cluster.stop(0, Signal::TERM)?;
    copy(&cluster.node_dir(0), old.path())?;
    cluster.restart(0)?;
    cluster.http(0).wait_until_ready()?;
    let plan = [cluster.join_node()?, cluster.join_node()?, Change::SetReplicas { n: 3 }];
    cluster.http(0).change_layout(&plan)?;
    cluster.wait_until_stable()?;
    (0..KEYS).try_for_each(|key| cluster.http(0).put(&path(key), &[], b"v")?.assert_status(204).map(drop))?;
    let version = |node: &HttpClient| node.status().map(|status| status.layout_version);
    let real = version(&cluster.http(0))?;

    (0..3).try_for_each(|at| cluster.kill(at))?;
    let now = cluster.node_dir(0);
    let lost = old.path().join("now");
    std::fs::rename(&now, &lost)?;
    copy(old.path(), &now)?;
    cluster.restart(0)?;
    let alone = cluster.http(0);
    alone.wait_until_ready()?;
    let id = cluster.node_id(0)?;
    for weight in 1.. {
        alone.change_layout(&[Change::SetWeight { node: id.clone(), weight }])?;
        if version(&alone)? > real + 1 {
            break;
        }
    }
    (1..3).try_for_each(|at| cluster.restart(at))?;
    wait_for("the other nodes report the conflict", || {
        (1..3).all(|at| cluster.http(at).status().is_ok_and(|status| status.identity_conflict.is_some()))
    })?;
    ensure!(version(&cluster.http(1))? == real, "a member adopted the stale node's layout");
    (0..KEYS).try_for_each(|key| cluster.http(1).get(&path(key))?.assert_status(200).map(drop))?;

    // To recover, replace the stale copy with the node's current directory.
    cluster.kill(0)?;
    std::fs::remove_dir_all(&now)?;
    std::fs::rename(&lost, &now)?;
    cluster.restart(0)?;
    cluster.wait_until_ready()?;
    (0..KEYS).try_for_each(|key| cluster.http(0).get(&path(key))?.assert_status(200).map(drop))
}

/// Checks that all nodes report split brain after each side of a network partition has removed the other.
///
/// The documented recovery procedure must then merge the writes of both sides.
#[test]
fn split_brain_is_reported_and_merged() -> anyhow::Result<()> {
    supervise!();
    let mut nodes = TestCluster::builder(5).proxy().start()?;
    let ids = (0..5).map(|at| nodes.node_id(at)).collect::<anyhow::Result<Vec<_>>>()?;
    let set = |nodes: &TestCluster, is_blocked: bool| {
        for (one, other) in (0..2).flat_map(|one| (2..5).map(move |other| (one, other))) {
            nodes.proxy().set(one, other, PathFaults { is_blocked, ..PathFaults::default() });
            nodes.proxy().set(other, one, PathFaults { is_blocked, ..PathFaults::default() });
        }
    };
    set(&nodes, true);
    check_apply_needs_majority(&nodes)?;
    let minority = nodes.http(0);
    let majority = nodes.http(2);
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
        nodes.http(at).status().is_ok_and(|status| {
            !status.healthy && status.checks.first().is_some_and(|check| check.code == CheckCode::SplitBrain)
        })
    };
    wait_for("all nodes report split brain", || (0..5).all(reports_split_brain))?;

    let saved = text(&nodes.state.path().join("few"));
    nodes.run(&["backup", "--create", &saved, "--endpoint", nodes.address(0)])?;
    nodes.run(&["restore", &saved, "--all", "--existing", "keep-both", "--endpoint", nodes.address(2)])?;
    (0..2).try_for_each(|at| nodes.kill(at))?;
    (0..2 * KEYS).try_for_each(|key| majority.get(&path(key))?.assert_status(200).map(drop))?;
    majority.wait_for_status("the cluster is healthy", |status| status.healthy)
}

/// Checks that `gramme plan apply` does not trust the layout of node 0, which is isolated, but continues at node 2.
fn check_apply_needs_majority(nodes: &TestCluster) -> anyhow::Result<()> {
    let file = text(&nodes.state.path().join("layout.toml"));
    let ring = nodes.http(0).ring()?;
    let members: String = ring
        .members
        .iter()
        .map(|member| format!("{} = {{ zone = '{}', weight = {} }}\n", member.id, member.zone, member.weight))
        .collect();
    std::fs::write(&file, format!("replicas = 3\n[members]\n{members}"))?;
    let apply = |endpoint: &str, timeout: &str| {
        nodes.run(&["plan", "apply", &file, "--dry-run", "--endpoint", endpoint, "--timeout", timeout])
    };
    let isolated = apply(nodes.address(0), "1s");
    ensure!(isolated.as_ref().is_err_and(|error| error.to_string().contains("no majority")), "{isolated:?}");
    let printed = apply(&format!("{},{}", nodes.address(0), nodes.address(2)), "60s")?;
    ensure!(printed.contains("the cluster matches the file"), "{printed}");
    Ok(())
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    output("cp", &["-a", "--", &format!("{}/.", from.display()), &to.display().to_string()]).map(drop)
}
