//! Nodes that cannot hear each other for good, and two histories of one cluster that meet.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::dev::{Dev, ends, wait_for, wait_until_whole};
use super::http::{Http, JSON};
use super::processes::Processes;
use super::programs::Programs;
use super::proxy::Way;
use super::ring::{dev_ring, settle};
use crate::run::output;

const KEYS: usize = 40;

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    one_broken_path(programs).context("a broken path between two nodes")?;
    two_histories(programs).context("an old copy of the founder, changed alone")?;
    both_sides_go_on(programs).context("a cut that two operators took for a loss")
}

fn path(key: usize) -> String {
    format!("/buckets/b/keys/{key}")
}

fn commit(node: &Http, change: &Value) -> anyhow::Result<()> {
    node.send("POST", "/admin/plan", JSON, json!({ "changes": [change] }).to_string().as_bytes())?.is(200)?;
    node.send("POST", "/admin/plan/commit", JSON, b"")?.is(200).map(drop)
}

fn status(node: &Http) -> Value {
    node.get("/admin/status").and_then(|answer| answer.json()).unwrap_or_default()
}

/// The two that do not hear each other have the lowest ids, which are asked first.
fn one_broken_path(programs: &Programs) -> anyhow::Result<()> {
    let nodes = Processes::start(&programs.gramme, 4)?;
    let ids: Vec<String> = (0..4)
        .map(|at| status(&nodes.http(at))["node"].as_str().map(str::to_owned).context("an id"))
        .collect::<anyhow::Result<_>>()?;
    let mut order: Vec<usize> = (0..4).collect();
    order.sort_unstable_by_key(|at| &ids[*at]);
    (0..KEYS).try_for_each(|key| nodes.http(0).put(&path(key), &[], b"v")?.is(204).map(drop))?;
    let cut = Way { is_cut: true, ..Way::default() };
    nodes.proxy.set(order[0], order[1], cut);
    nodes.proxy.set(order[1], order[0], cut);
    let (hears_all, leaves) = (nodes.http(order[2]), &ids[order[3]]);
    let misses = |at: usize, other: usize| {
        let seen = status(&nodes.http(order[at]));
        let mut others = seen["nodes"].as_array().into_iter().flatten();
        others.any(|node| node["id"] == ids[order[other]].as_str() && node["state"] != "alive")
    };
    wait_for("the two miss each other", || misses(0, 1) && misses(1, 0))?;
    commit(&hears_all, &json!({ "remove": { "node": leaves } }))?;
    wait_for("the removed node is empty, and gone", || {
        let ring = hears_all.get("/admin/ring").and_then(|answer| answer.json()).unwrap_or_default();
        ring["moving"] == 0 && ring["members"].as_array().map_or(0, Vec::len) == 3
    })?;
    (0..KEYS).try_for_each(|key| hears_all.get(&path(key))?.is(200).map(drop))
}

/// An old copy of a cluster's only node cannot know that there are others now. Its changes give it the later layout, which the
/// others must not take.
fn two_histories(programs: &Programs) -> anyhow::Result<()> {
    let mut dev = Dev::found(&programs.gramme, 1)?;
    let old = tempfile::tempdir()?;
    dev.stop(0, Signal::TERM)?;
    copy(&dev.node_dir(0), old.path())?;
    dev.restart(0)?;
    wait_until_whole(&dev.http(0))?;
    for _ in 0..2 {
        dev_ring(programs, &dev, &["add"])?.finish(&mut dev)?;
    }
    commit(&dev.http(0), &json!({ "replicas": { "n": 3 } }))?;
    settle(&dev)?;
    (0..KEYS).try_for_each(|key| dev.http(0).put(&path(key), &[], b"v")?.is(204).map(drop))?;
    let version = |node: &Http| status(node)["layout_version"].as_u64().unwrap_or_default();
    let real = version(&dev.http(0));

    (0..3).try_for_each(|at| dev.kill(at))?;
    let (now, lost) = (dev.node_dir(0), old.path().join("now"));
    std::fs::rename(&now, &lost)?;
    copy(old.path(), &now)?;
    dev.restart(0)?;
    let alone = dev.http(0);
    wait_until_whole(&alone)?;
    let id = dev.node(0)["id"].clone();
    for weight in 1.. {
        commit(&alone, &json!({ "weight": { "node": id, "weight": weight } }))?;
        if version(&alone) > real + 1 {
            break;
        }
    }
    (1..3).try_for_each(|at| dev.restart(at))?;
    wait_for("they report it", || (1..3).all(|at| status(&dev.http(at))["conflict"].is_string()))
        .with_context(|| ends((0..3).map(|at| dev.node_dir(at).join("node.log"))))?;
    ensure!(version(&dev.http(1)) == real, "it took the other's layout");
    (0..KEYS).try_for_each(|key| dev.http(1).get(&path(key))?.is(200).map(drop))?;

    // The way out: the old copy is as good as a lost disk.
    dev.kill(0)?;
    std::fs::remove_dir_all(&now)?;
    std::fs::rename(&lost, &now)?;
    dev.restart(0)?;
    (0..3).try_for_each(|at| wait_until_whole(&dev.http(at)))?;
    (0..KEYS).try_for_each(|key| dev.http(0).get(&path(key))?.is(200).map(drop))
}

/// Each gives the nodes of the other side up. When the sides meet again, all nodes say what has happened, and the documented way
/// back brings the writes of both together.
fn both_sides_go_on(programs: &Programs) -> anyhow::Result<()> {
    let mut nodes = Processes::start(&programs.gramme, 5)?;
    let ids: Vec<Value> = (0..5).map(|at| status(&nodes.http(at))["node"].clone()).collect();
    let set = |nodes: &Processes, is_cut: bool| {
        for (one, other) in (0..2).flat_map(|one| (2..5).map(move |other| (one, other))) {
            nodes.proxy.set(one, other, Way { is_cut, ..Way::default() });
            nodes.proxy.set(other, one, Way { is_cut, ..Way::default() });
        }
    };
    set(&nodes, true);
    let (few, many) = (nodes.http(0), nodes.http(2));
    let force = json!({ "lost": ids[2..], "accept": true }).to_string();
    wait_for("the smaller side gives the others up", || {
        let forced = few.send("POST", "/admin/plan/force", JSON, force.as_bytes());
        forced.is_ok_and(|answer| answer.status == 200)
    })?;
    let forget = json!({ "changes": [{ "forget": { "node": ids[0] } }, { "forget": { "node": ids[1] } }] });
    wait_for("so does the larger side", || {
        let staged = many.send("POST", "/admin/plan", JSON, forget.to_string().as_bytes());
        staged.is_ok_and(|answer| answer.status == 200)
    })?;
    many.send("POST", "/admin/plan/commit", JSON, b"")?.is(200)?;
    // At first, some of the new owners have not heard yet that they are.
    let put = |side: &Http, key: usize| {
        wait_for("a write is taken", || {
            side.put(&path(key), &[], b"v").is_ok_and(|answer| answer.status == 204)
        })
    };
    (0..KEYS).try_for_each(|key| put(&few, key))?;
    (KEYS..2 * KEYS).try_for_each(|key| put(&many, key))?;

    set(&nodes, false);
    let tells = |at: usize| {
        let status = status(&nodes.http(at));
        let text = status["remarks"][0]["text"].as_str().unwrap_or_default().to_owned();
        status["well"] == false && text.starts_with("this cluster has become two")
    };
    wait_for("all nodes tell it", || (0..5).all(tells))
        .with_context(|| ends((0..5).map(|at| nodes.log(at))))?;

    let saved = tempfile::tempdir()?;
    let gramme = |command: &str, at: usize| {
        let address = nodes.address(at);
        let output = Command::new(&programs.gramme)
            .arg(command)
            .arg(saved.path().join("few"))
            .args(["--node", address])
            .output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    gramme("backup", 0)?;
    gramme("restore", 2)?;
    (0..2).try_for_each(|at| nodes.kill(at))?;
    (0..2 * KEYS).try_for_each(|key| many.get(&path(key))?.is(200).map(drop))?;
    wait_for("all is well", || status(&many)["well"] == true)
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    output("cp", &["-a", "--", &format!("{}/.", from.display()), &to.display().to_string()]).map(drop)
}
