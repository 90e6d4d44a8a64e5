//! Three of five nodes are gone for good. The other two go on with the data that they have, but only after `plan force`,
//! which is refused while one of the lost nodes answers.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use serde_json::{Value, json};

use super::dev::{Dev, wait_for};
use super::http::{Answer, Http, JSON};
use super::programs::Programs;

const KEYS: usize = 100;

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    let mut dev = Dev::found(&programs.gramme, 5)?;
    dev.wait_until_whole()?;
    let node = dev.http(0);
    let path = |key: usize| format!("/buckets/b/keys/{key}");
    for key in 0..KEYS {
        node.put(&path(key), &[], b"v")?.is(204)?;
    }
    let lost: Vec<Value> = (2..5).map(|at| dev.node(at)["id"].clone()).collect();
    // A node that once lost its disk may vote again.
    dev.kill(1)?;
    std::fs::remove_dir_all(dev.node_dir(1).join("data"))?;
    dev.restart_with(1, &["--lost-disk"])?;
    dev.wait_until_whole()?;
    force(&node, &lost, true)?.fails(409, "answers")?;
    dev.kill(2)?;
    let is_refused =
        |lost: &[Value], code| force(&node, lost, false).is_ok_and(|answer| answer.fails(409, code).is_ok());
    wait_for("it is missed", || is_refused(&lost[..1], "majority"))?;
    (3..5).try_for_each(|at| dev.kill(at))?;
    wait_for("they are missed", || force(&node, &lost, false).is_ok_and(|answer| answer.status == 200))?;
    force(&node, &lost[..2], false)?.fails(409, "apart")?;
    let forfeits = force(&node, &lost, false)?.is(200)?.json()?;
    let gone = forfeits["gone"].as_u64().unwrap_or_default();
    // One in ten partitions was owned by exactly the three lost nodes.
    ensure!((1..300).contains(&gone) && forfeits["n"] == 2, "{forfeits}");
    force(&node, &lost, true)?.is(200)?;
    wait_for("what is left is copied", || {
        let moving = node.get("/admin/transfers").and_then(|answer| answer.json()).unwrap_or_default();
        moving["joining"] == 0 && moving["leaving"] == 0 && moving["lacks_owners"] == false
    })?;
    let other = dev.http(1);
    let found = (0..KEYS).filter(|key| other.get(&path(*key)).is_ok_and(|read| read.status == 200)).count();
    ensure!(found > KEYS / 2, "only {found} of {KEYS} are left");
    for key in 0..KEYS {
        other.put(&path(key), &[], b"new")?.is(204)?;
    }
    // A lost node that comes back is told that it was removed, and ends.
    dev.restart(3)?;
    let pid = dev.node_pid(3);
    wait_for("it ends by itself", || super::dev::is_gone(pid))?;
    // It also refuses to serve when it is started again and meets nobody.
    ensure!(dev.node_dir(3).join("cluster.removed").exists(), "nothing keeps it from starting");
    let answers_as = |at| is_served_as(programs, &dev, at);
    ensure!(
        answers_as(1)? && !answers_as(3)?,
        "clients may use the certificate of a member, not of a removed node"
    );
    // A client's certificate can be taken back, too.
    let client = describe(&dev, &json!({}))?;
    ensure!(is_served(programs, &client)?, "the cluster's own client is served");
    let plan = json!({ "changes": [{ "revoke": { "client": "dev" } }] }).to_string();
    node.send("POST", "/admin/plan", JSON, plan.as_bytes())?.is(200)?;
    node.send("POST", "/admin/plan/commit", JSON, b"")?.is(200)?;
    wait_for("it is refused", || is_served(programs, &client).is_ok_and(|is_served| !is_served))
}

/// Whether a client gets answers that uses the certificate of this node.
fn is_served_as(programs: &Programs, dev: &Dev, at: usize) -> anyhow::Result<bool> {
    let [cert, key] = ["node.pem", "node.key"].map(|file| dev.node_dir(at).join(file));
    is_served(programs, &describe(dev, &json!({ "cert": cert, "key": key }))?)
}

/// Writes a description of the cluster for a client that asks the first node, perhaps with another certificate.
pub(super) fn describe(dev: &Dev, with: &Value) -> anyhow::Result<PathBuf> {
    let mut cluster: Value = serde_json::from_slice(&std::fs::read(dev.cluster_json())?)?;
    for (what, file) in with.as_object().into_iter().flatten() {
        cluster["client"][what] = file.clone();
    }
    cluster["nodes"] = json!([dev.node(0)]);
    let described = dev.state.path().join("described.json");
    std::fs::write(&described, cluster.to_string())?;
    Ok(described)
}

/// Whether the client of this description gets answers.
pub(super) fn is_served(programs: &Programs, described: &Path) -> anyhow::Result<bool> {
    let mut bench = Command::new(&programs.gramme);
    bench.args(["bench", "--once", "--keys", "64", "--cluster"]).arg(described);
    Ok(bench.output()?.status.success())
}

fn force(node: &Http, lost: &[Value], accept: bool) -> anyhow::Result<Answer> {
    let body = json!({ "lost": lost, "accept": accept }).to_string();
    node.send("POST", "/admin/plan/force", JSON, body.as_bytes())
}
