//! Tests that a node with a slow disk is reported, hands over its keys and its clients, and returns by itself.

use std::time::Duration;

use anyhow::ensure;
use gramme_testkit::disk_faults::Shim;
use gramme_testkit::redis::{RawClient, set_strict_keys};
use gramme_testkit::{TestCluster, supervise, wait_for};
use rustix::process::Signal;

/// The index of n3.
const SLOW_NODE: usize = 2;
/// The number of keys for each command. Without a fault, n3 coordinates about a third of them.
const KEYS: usize = 40;

#[test]
fn node_with_slow_syncs_is_avoided_until_it_recovers() -> anyhow::Result<()> {
    supervise!();
    let shim = Shim::build()?;
    let mut cluster = TestCluster::start(3)?;
    set_strict_keys(&cluster.http(0), "lock:*")?;
    cluster.stop(SLOW_NODE, Signal::TERM)?;
    shim.restart(&mut cluster, SLOW_NODE, &[])?;
    cluster.wait_until_ready()?;
    wait_for("n3 names itself as the master", || names_master(&cluster, SLOW_NODE))?;

    shim.delay(Duration::from_secs(2), Duration::ZERO)?;
    let mut writer = RawClient::connect(cluster.redis(0))?;
    // Each write gives n3 something to sync.
    let mut wait_under_load = |description: &str, condition: &dyn Fn() -> bool| {
        wait_for(description, || writer.query("SET load 1").is_ok() && condition())
    };
    wait_under_load("the status reports n3", &|| status(&cluster).is_ok_and(|text| reports_n3(&text)))?;
    wait_under_load("n3 names another master", &|| (0..SLOW_NODE).any(|at| names_master(&cluster, at)))?;
    write_at(&cluster, 0)?;
    write_at(&cluster, 1)?;
    let text = status(&cluster)?;
    ensure!(reports_n3(&text) && !text.contains("no response from"), "{text}");
    wait_for("n3 logs that it is degraded", || {
        std::fs::read_to_string(cluster.log(SLOW_NODE)).is_ok_and(|log| log.contains("this node is degraded"))
    })?;

    shim.repair_disk();
    wait_for("n3 names itself as the master again", || names_master(&cluster, SLOW_NODE))?;
    wait_for("the status no longer reports n3", || status(&cluster).is_ok_and(|text| !reports_n3(&text)))?;
    write_at(&cluster, SLOW_NODE)
}

/// Sends commands that need a coordinator or a proposer to a node. Each earlier node must have had its turn.
fn write_at(cluster: &TestCluster, at: usize) -> anyhow::Result<()> {
    let mut client = RawClient::connect(cluster.redis(at))?;
    for key in 0..KEYS {
        client.expect(&format!("INCR counter:{key}"), &format!(":{}|", at + 1))?;
        client.expect(&format!("HSET hash:{key} field{at} value"), ":1|")?;
        client.expect(&format!("SET lock:{key} holder{at} NX"), if at == 0 { "+OK|" } else { "$-1|" })?;
    }
    Ok(())
}

/// Returns the output of `gramme status` at n1, whether or not the cluster is healthy.
fn status(cluster: &TestCluster) -> anyhow::Result<String> {
    let output = cluster.command().env("GRAMME_ENDPOINT", cluster.address(0)).arg("status").output()?;
    ensure!(matches!(output.status.code(), Some(0 | 5)), "gramme status failed: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

fn reports_n3(status: &str) -> bool {
    status.lines().any(|line| line.contains("node-degraded") && line.contains("n3"))
}

/// Returns `true` if n3 directs its Sentinel clients to the node at index `master`.
fn names_master(cluster: &TestCluster, master: usize) -> bool {
    let port = cluster.redis(master).address.rsplit(':').next().unwrap_or_default();
    RawClient::connect(cluster.redis(SLOW_NODE))
        .and_then(|mut client| client.query("SENTINEL get-master-addr-by-name any"))
        .is_ok_and(|reply| reply.ends_with(&format!("|{port}|")))
}
