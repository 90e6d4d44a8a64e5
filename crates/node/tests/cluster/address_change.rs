//! Tests that nodes learn their peers' new addresses and keep them across restarts.

use anyhow::{Context, ensure};
use gramme_testkit::ports::free_port;
use gramme_testkit::{TestCluster, supervise};
use rustix::process::Signal;

#[test]
fn new_addresses_are_learned_and_survive_restarts() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    // Move the nodes one at a time until every address in the ring file is stale, and then move the first
    // node again.
    for at in [0, 1, 2, 0] {
        cluster.stop(at, Signal::TERM)?;
        change_port(&cluster, at)?;
        cluster.restart(at)?;
        cluster.wait_until_ready()?;
        cluster.http(at).put("/buckets/b/keys/k?w=3", &[], b"x")?.assert_status(204)?;
    }
    // The new addresses survive restarts.
    for at in 0..3 {
        cluster.kill(at)?;
    }
    for at in 0..3 {
        cluster.restart(at)?;
    }
    cluster.wait_until_ready()?;
    cluster.http(1).get("/buckets/b/keys/k?r=3")?.assert_status(300).map(drop)
}

/// Changes a node's QUIC address in its configuration file to a port that its peers do not know.
fn change_port(cluster: &TestCluster, at: usize) -> anyhow::Result<()> {
    let path = cluster.config(at);
    let text = std::fs::read_to_string(&path)?;
    let line = text
        .lines()
        .find(|line| line.starts_with("quic_addr = "))
        .context("the configuration has no quic_addr")?;
    let address = format!("127.0.0.1:{}", free_port()?);
    ensure!(!line.contains(&address), "the new address equals the old one");
    Ok(std::fs::write(&path, text.replace(line, &format!("quic_addr = \"{address}\"")))?)
}
