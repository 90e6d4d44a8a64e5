//! Tests `gramme plan unsafe-recover` after three of five nodes are permanently lost.
//!
//! The two survivors continue with their remaining data, but only after the command is run. The command is
//! rejected while any of the lost nodes is reachable.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use serde_json::{Value, json};

use super::dev::{DevCluster, wait_for};
use super::http::{HttpClient, HttpResponse, JSON};
use super::programs::Programs;

const KEYS: usize = 100;

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    let mut dev = DevCluster::bootstrap(&programs.gramme, 5)?;
    dev.wait_until_ready()?;
    let node = dev.http(0);
    let path = |key: usize| format!("/buckets/b/keys/{key}");
    for key in 0..KEYS {
        node.put(&path(key), &[], b"v")?.assert_status(204)?;
    }
    let lost: Vec<Value> = (2..5).map(|at| dev.node(at)["id"].clone()).collect();
    // A node that has recovered from a lost disk can vote again.
    dev.kill(1)?;
    std::fs::remove_dir_all(dev.node_dir(1).join("data"))?;
    dev.restart_with(1, &["--lost-disk"])?;
    dev.wait_until_ready()?;
    unsafe_recover(&node, &lost, true)?.assert_error(409, "node-still-alive")?;
    dev.kill(2)?;
    let is_rejected = |lost: &[Value], code| {
        unsafe_recover(&node, lost, false).is_ok_and(|response| response.assert_error(409, code).is_ok())
    };
    wait_for("the first lost node is detected as down", || is_rejected(&lost[..1], "majority-available"))?;
    (3..5).try_for_each(|at| dev.kill(at))?;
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
    let other = dev.http(1);
    let found = (0..KEYS).filter(|key| other.get(&path(*key)).is_ok_and(|read| read.status == 200)).count();
    ensure!(found > KEYS / 2, "only {found} of {KEYS} keys remain");
    for key in 0..KEYS {
        other.put(&path(key), &[], b"new")?.assert_status(204)?;
    }
    // A lost node that restarts is notified of its removal, and exits.
    dev.restart(3)?;
    let pid = dev.node_pid(3);
    wait_for("the removed node exits", || super::dev::has_exited(pid))?;
    // The marker file prevents later starts, even if the node cannot reach any peer.
    ensure!(dev.node_dir(3).join("cluster.removed").exists(), "the removal marker file is missing");
    let accepts_cert_of = |at| is_served_as(programs, &dev, at);
    ensure!(
        accepts_cert_of(1)? && !accepts_cert_of(3)?,
        "a member's certificate must be accepted, and a removed node's must be rejected"
    );
    // A client certificate can be revoked too.
    let client = write_cluster_json(&dev, &json!({}))?;
    ensure!(is_served(programs, &client)?, "the cluster's own client was rejected");
    let plan = json!({ "changes": [{ "revoke_client": { "client": "dev" } }] }).to_string();
    node.send("POST", "/admin/plan", JSON, plan.as_bytes())?.assert_status(200)?;
    node.send("POST", "/admin/plan/commit", JSON, b"")?.assert_status(200)?;
    wait_for("the revoked client is rejected", || {
        is_served(programs, &client).is_ok_and(|is_served| !is_served)
    })
}

/// Returns `true` if the cluster serves a native client that uses the certificate of the node at index `at`.
fn is_served_as(programs: &Programs, dev: &DevCluster, at: usize) -> anyhow::Result<bool> {
    let [cert, key] = ["node.pem", "node.key"].map(|file| dev.node_dir(at).join(file));
    is_served(programs, &write_cluster_json(dev, &json!({ "cert": cert, "key": key }))?)
}

/// Writes a `cluster.json` that lists only the first node, and returns its path. Fields in `with` override
/// the client's credential paths.
pub(super) fn write_cluster_json(dev: &DevCluster, with: &Value) -> anyhow::Result<PathBuf> {
    let mut cluster: Value = serde_json::from_slice(&std::fs::read(dev.cluster_json())?)?;
    for (field, file) in with.as_object().into_iter().flatten() {
        cluster["client"][field] = file.clone();
    }
    cluster["nodes"] = json!([dev.node(0)]);
    let described = dev.state.path().join("described.json");
    std::fs::write(&described, cluster.to_string())?;
    Ok(described)
}

/// Returns `true` if the cluster serves a native client that uses the `cluster.json` at `described`.
pub(super) fn is_served(programs: &Programs, described: &Path) -> anyhow::Result<bool> {
    let mut bench = Command::new(&programs.gramme);
    bench.args(["bench", "--once", "--keys", "64", "--cluster"]).arg(described);
    Ok(bench.output()?.status.success())
}

fn unsafe_recover(node: &HttpClient, lost: &[Value], accept: bool) -> anyhow::Result<HttpResponse> {
    let body = json!({ "lost": lost, "accept_data_loss": accept }).to_string();
    node.send("POST", "/admin/plan/unsafe-recover", JSON, body.as_bytes())
}
