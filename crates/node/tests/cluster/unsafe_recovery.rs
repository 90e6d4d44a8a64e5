//! Tests `gramme plan unsafe-recover` after three of five nodes are permanently lost.
//!
//! The two survivors continue with their remaining data, but only after the command is run. The command is
//! rejected while any of the lost nodes is reachable.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use gramme_testkit::http::{HttpClient, HttpResponse, JSON};
use gramme_testkit::processes::has_exited;
use gramme_testkit::programs::{example, text};
use gramme_testkit::{TestCluster, supervise, wait_for};
use serde_json::{Value, json};

const KEYS: usize = 100;

#[test]
fn survivors_continue_after_losing_the_majority() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(5)?;
    let node = cluster.http(0);
    let path = |key: usize| format!("/buckets/b/keys/{key}");
    for key in 0..KEYS {
        node.put(&path(key), &[], b"v")?.assert_status(204)?;
    }
    cluster.admin(0, &["props", "wide", "w=3"])?;
    let lost = (2..5).map(|at| cluster.node_id(at)).collect::<anyhow::Result<Vec<_>>>()?;
    // A node that has recovered from a lost disk can vote again.
    cluster.kill(1)?;
    std::fs::remove_dir_all(cluster.node_dir(1).join("data"))?;
    cluster.restart_with(1, &["--lost-disk"])?;
    cluster.wait_until_ready()?;
    unsafe_recover(&node, &lost, true)?.assert_error(409, "node-still-alive")?;
    cluster.kill(2)?;
    let is_rejected = |lost: &[String], code| {
        unsafe_recover(&node, lost, false).is_ok_and(|response| response.assert_error(409, code).is_ok())
    };
    wait_for("the first lost node is detected as down", || is_rejected(&lost[..1], "majority-available"))?;
    (3..5).try_for_each(|at| cluster.kill(at))?;
    wait_for("all lost nodes are detected as down", || {
        unsafe_recover(&node, &lost, false).is_ok_and(|response| response.status == 200)
    })?;
    unsafe_recover(&node, &lost[..2], false)?.assert_error(409, "survivor-unavailable")?;
    let report = unsafe_recover(&node, &lost, false)?.assert_status(200)?.json()?;
    let lost_partitions = report["partitions_lost"].as_u64().unwrap_or_default();
    // One in ten partitions was owned by exactly the three lost nodes.
    ensure!((1..300).contains(&lost_partitions) && report["n"] == 2, "{report}");
    unsafe_recover(&node, &lost, true)?.assert_status(200)?;
    wait_for("the remaining data is replicated", || {
        let moving = node.get("/admin/transfers").and_then(|response| response.json()).unwrap_or_default();
        moving["write_both_read_old"] == 0
            && moving["write_both_read_new"] == 0
            && moving["under_replicated"] == false
    })?;
    let other = cluster.http(1);
    let found = (0..KEYS).filter(|key| other.get(&path(*key)).is_ok_and(|read| read.status == 200)).count();
    ensure!(found > KEYS / 2, "only {found} of {KEYS} keys remain");
    for key in 0..KEYS {
        other.put(&path(key), &[], b"new")?.assert_status(204)?;
    }
    excessive_quorum_is_reported(&cluster)?;
    // A lost node that restarts is notified of its removal, and exits.
    cluster.restart(3)?;
    let pid = cluster.node_pid(3);
    wait_for("the removed node exits", || has_exited(pid))?;
    // The marker file prevents later starts, even if the node cannot reach any peer.
    ensure!(cluster.node_dir(3).join("cluster.removed").exists(), "the removal marker file is missing");
    let accepts_cert_of = |at| is_served_as(&cluster, at);
    ensure!(
        accepts_cert_of(1)? && !accepts_cert_of(3)?,
        "a member's certificate must be accepted, and a removed node's must be rejected"
    );
    Ok(())
}

/// Checks the error about the bucket whose W exceeds the lowered N, and follows its advice.
fn excessive_quorum_is_reported(cluster: &TestCluster) -> anyhow::Result<()> {
    let node = cluster.http(0);
    let message = || -> anyhow::Result<Option<String>> {
        let mut checks = node.status()?.checks.into_iter().map(|check| check.to_string());
        Ok(checks.find(|check| check.starts_with("ERROR quorum-exceeds-replicas")))
    };
    let reported = message()?.unwrap_or_default();
    ensure!(reported.contains("`gramme props --type default wide`"), "{reported}");
    cluster.admin(0, &["props", "--type", "default", "wide", "w=quorum"])?;
    ensure!(message()?.is_none());
    node.put("/buckets/wide/keys/k", &[], b"v")?.assert_status(204).map(drop)
}

#[test]
fn revoked_client_is_rejected() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let node = cluster.http(0);
    let client = write_cluster_json(&cluster, &json!({}))?;
    ensure!(is_served(&client)?, "the cluster's own client was rejected");
    let plan = json!({ "changes": [{ "revoke_client": { "client": "test" } }] }).to_string();
    node.send("POST", "/admin/plan", JSON, plan.as_bytes())?.assert_status(200)?;
    node.send("POST", "/admin/plan/commit", JSON, b"")?.assert_status(200)?;
    wait_for("the revoked client is rejected", || is_served(&client).is_ok_and(|is_served| !is_served))
}

/// Returns `true` if the cluster serves a native client that uses the certificate of the node at index `at`.
fn is_served_as(cluster: &TestCluster, at: usize) -> anyhow::Result<bool> {
    let [cert, key] = ["node.pem", "node.key"].map(|file| cluster.node_dir(at).join(file));
    is_served(&write_cluster_json(cluster, &json!({ "cert": cert, "key": key }))?)
}

/// Writes a `cluster.json` that lists only the first node, and returns its path. Fields in `with` override
/// the client's credential paths.
pub(super) fn write_cluster_json(cluster: &TestCluster, with: &Value) -> anyhow::Result<PathBuf> {
    let mut file: Value = serde_json::from_slice(&std::fs::read(cluster.cluster_json())?)?;
    for (field, path) in with.as_object().into_iter().flatten() {
        file["client"][field] = path.clone();
    }
    file["nodes"] = json!([file["nodes"][0]]);
    let described = cluster.state.path().join("described.json");
    std::fs::write(&described, file.to_string())?;
    Ok(described)
}

/// Returns `true` if the cluster serves a native client that uses the `cluster.json` at `described`.
pub(super) fn is_served(described: &Path) -> anyhow::Result<bool> {
    // The client stores one file.
    let list = described.with_extension("list");
    std::fs::write(&list, text(described))?;
    let mut client = Command::new(example("files"));
    client.args(["store", &text(described), "files"]).stdin(std::fs::File::open(&list)?);
    Ok(client.output()?.status.success())
}

fn unsafe_recover(node: &HttpClient, lost: &[String], accept: bool) -> anyhow::Result<HttpResponse> {
    let body = json!({ "lost": lost, "accept_data_loss": accept }).to_string();
    node.send("POST", "/admin/plan/unsafe-recover", JSON, body.as_bytes())
}
