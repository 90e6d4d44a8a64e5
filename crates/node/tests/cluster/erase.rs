//! Tests `gramme erase-deleted` by searching the nodes' files for random values.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use gramme_admin::erase::{ErasureResponse, ErasureStage};
use gramme_testkit::disk_faults::files_below;
use gramme_testkit::redis::{RawClient, concurrently};
use gramme_testkit::{Endpoint, TestCluster, supervise, wait_for};
use rand::RngExt;
use rand::distr::Alphanumeric;
use rustix::process::Signal;

const NODES: usize = 3;
const LOSER_PATH: &str = "/types/lww/buckets/contests/keys/contested";

/// A script that counts to its argument, and then changes a field.
const SLOW_SCRIPT: &str =
    "for _ = 1, tonumber(ARGV[1]) do end return redis.call('HINCRBY', KEYS[1], 'runs', 1)";

/// Returns a value that compression leaves as it is.
fn marker() -> String {
    rand::rng().sample_iter(Alphanumeric).take(32).map(char::from).collect()
}

fn path(key: &str) -> String {
    format!("/buckets/people/keys/{key}?w=all")
}

/// Returns those `markers` that are in a file of the node `at`.
fn found_in_files<'a>(
    cluster: &TestCluster,
    at: usize,
    markers: &'a [String],
) -> anyhow::Result<Vec<&'a String>> {
    let mut files = Vec::new();
    files_below(&cluster.node_dir(at), &mut files)?;
    // The reserve holds only zeros, and is large. The node may delete a file before it is read.
    files.retain(|file| !file.ends_with("RESERVE"));
    let contents: Vec<String> = files
        .iter()
        .filter_map(|file| fs::read(file).ok())
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .collect();
    Ok(markers.iter().filter(|marker| contents.iter().any(|text| text.contains(marker.as_str()))).collect())
}

/// Writes two concurrent versions of a last-write-wins key, a string and a hash field. One owner has each version at first.
fn write_concurrently(cluster: &mut TestCluster, values: [[&String; 3]; 2]) -> anyhow::Result<()> {
    cluster.run(&["props", "--type", "lww", "contests", "r=1", "w=1"])?;
    cluster.run(&["props", "--type", "redis", "1", "r=1", "w=1"])?;
    cluster.stop(2, Signal::TERM)?;
    for (at, other) in [(0, 1), (1, 0)] {
        cluster.stop(other, Signal::TERM)?;
        if at == 1 {
            cluster.restart(at)?;
        }
        let [value, string, field] = values[at];
        let write = || cluster.http(at).put(LOSER_PATH, &[], value.as_bytes());
        wait_for("the node accepts a write by itself", || write().is_ok_and(|put| put.status == 204))?;
        RawClient::connect(cluster.redis(at))?
            .expect(&format!("SELECT 1\nSET string {string}\nHSET hash field {field}"), "+OK|+OK|:1")?;
    }
    cluster.restart(0)?;
    cluster.restart(2)?;
    cluster.wait_until_ready()
}

#[test]
fn erasure_leaves_no_deleted_value_in_any_file() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(NODES)?;
    let secrets: [String; 8] = std::array::from_fn(|_| marker());
    let [deleted, overwritten, field, loser, lost_string, lost_field, expired, expired_string] = &secrets;
    let kept = [marker()];
    let http = cluster.http(0);
    http.put(&path("deleted"), &[], deleted.as_bytes())?.assert_status(204)?;
    let first = http.put(&path("overwritten"), &[], overwritten.as_bytes())?.assert_status(204)?;
    let others: Vec<String> = (0..300).map(|number| format!("field-{number} value-{number}")).collect();
    RawClient::connect(cluster.redis(0))?
        .expect(&format!("HSET profile secret {field} {}", others.join(" ")), ":301")?;
    // The restarts also move these values from the log to tables.
    write_concurrently(&mut cluster, [[loser, lost_string, lost_field], [&kept[0]; 3]])?;

    http.send("DELETE", &path("deleted"), &[], &[])?.assert_status(204)?;
    http.put(&path("overwritten"), &[("x-gramme-context", first.context()?)], kept[0].as_bytes())?
        .assert_status(204)?;
    http.put(&path("expired"), &[("x-gramme-expires", "1")], expired.as_bytes())?.assert_status(204)?;
    let mut redis = RawClient::connect(cluster.redis(0))?;
    redis.expect(&format!("HDEL profile secret\nSET session {expired_string} EX 1"), ":1|+OK")?;
    wait_for("the values expire", || {
        http.get(&path("expired")).is_ok_and(|read| read.status == 404)
            && redis.expect("EXISTS session", ":0").is_ok()
    })?;
    for at in 0..NODES {
        wait_for("the node has all values in its files", || {
            found_in_files(&cluster, at, &secrets).is_ok_and(|found| found.len() == secrets.len())
        })?;
    }

    let response: ErasureResponse = serde_json::from_str(&cluster.run(&["erase-deleted", "--json"])?)?;
    let stages: Vec<_> = response.nodes.iter().map(|node| node.stage).collect();
    ensure!(stages == [ErasureStage::Done; NODES], "{response:?}");
    for at in 0..NODES {
        let found = found_in_files(&cluster, at, &secrets)?;
        ensure!(found.is_empty(), "node {at} still has {found:?} of {secrets:?}");
        ensure!(!found_in_files(&cluster, at, &kept)?.is_empty(), "node {at} has lost a value");
    }
    http.get(&path("overwritten"))?.assert_body(kept[0].as_bytes())?;
    http.get(LOSER_PATH)?.assert_body(kept[0].as_bytes())?;
    redis.expect("HLEN profile\nHGET profile field-7", ":300|$7|value-7")?;
    redis.expect("SELECT 1\nGET string\nHGET hash field", &format!("+OK|$32|{0}|$32|{0}", kept[0]))?;

    let output = cluster.admin(0, &["erase-deleted", "--node", &cluster.node_id(1)?])?;
    ensure!(output.lines().count() == 1 && output.ends_with(": erased"), "{output}");
    cluster.kill(2)?;
    http.wait_until_peers_down(1)?;
    let refused = cluster.command().arg("erase-deleted").output()?;
    // The erasure does not start if the node is already declared down.
    let message = String::from_utf8([refused.stdout, refused.stderr].concat())?;
    ensure!(matches!(refused.status.code(), Some(4 | 5)) && message.contains("is down"), "{message}");
    Ok(())
}

/// Runs scripts on `key` that take as long as the time limits allow on this machine, until `should_stop` is set. Returns how many
/// have succeeded.
fn run_slow_scripts(node: &Endpoint, key: &str, should_stop: &AtomicBool) -> anyhow::Result<i64> {
    let mut redis = RawClient::connect(node)?;
    redis.expect("SELECT 1", "+OK|")?;
    let script = SLOW_SCRIPT.replace(' ', "_SP_");
    let mut steps = 2_000_000;
    let mut runs = 0;
    while !should_stop.load(Ordering::Relaxed) {
        if redis.query(&format!("EVAL {script} 1 {key} {steps}"))?.starts_with(':') {
            runs += 1;
        } else {
            steps /= 2;
        }
    }
    Ok(runs)
}

/// A script works on a private copy of the hash. One that starts before the fold copies the loser, and commits afterward.
#[test]
fn erasure_removes_loser_copied_by_running_script_on_idle_machine() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(NODES)?;
    cluster.run(&["props", "--type", "redis", "1", "coordinator=any"])?;
    let (loser, kept) = ([marker()], marker());
    write_concurrently(&mut cluster, [[&loser[0]; 3], [&kept; 3]])?;
    for at in 0..NODES {
        wait_for("the node has the loser in its files", || {
            found_in_files(&cluster, at, &loser).is_ok_and(|found| !found.is_empty())
        })?;
    }
    let is_erased = AtomicBool::new(false);
    let (erased, runs) = std::thread::scope(|scope| {
        // The scripts on other keys delay the commit.
        let runs = scope.spawn(|| {
            concurrently(["hash", "a", "b", "c"], |key| run_slow_scripts(cluster.redis(2), key, &is_erased))
        });
        let erased = cluster.run(&["erase-deleted"]);
        is_erased.store(true, Ordering::Relaxed);
        (erased, runs.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });
    erased?;
    let runs = runs?[0];
    ensure!(runs > 0, "no script has succeeded during the erasure");
    for at in 0..NODES {
        ensure!(found_in_files(&cluster, at, &loser)?.is_empty(), "node {at} still has the loser");
    }
    let mut redis = RawClient::connect(cluster.redis(2))?;
    redis.expect("SELECT 1\nHGET hash field", &format!("+OK|$32|{kept}"))?;
    let stored = redis.call(&["HINCRBY", "hash", "runs", "0"].map(Vec::from))?.integer();
    ensure!(stored.is_some_and(|stored| stored >= runs), "{stored:?} of {runs} increments remain");
    Ok(())
}
