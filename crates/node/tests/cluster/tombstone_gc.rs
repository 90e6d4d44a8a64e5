//! Tests that tombstones are garbage-collected, but not while an owner is down, and that sessions read their
//! own writes.

use anyhow::{Context, ensure};
use gramme_testkit::http::HttpClient;
use gramme_testkit::{TestCluster, supervise, wait_for};

const NODES: usize = 3;

fn clients(cluster: &TestCluster) -> Vec<HttpClient> {
    (0..NODES).map(|at| cluster.http(at)).collect()
}

fn path(bucket: &str, key: usize) -> String {
    format!("/buckets/{bucket}/keys/{key}")
}

#[test]
fn expired_values_are_collected() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(NODES)?;
    let nodes = &clients(&cluster);
    const KEYS: usize = 500;
    for key in 0..KEYS {
        nodes[key % NODES]
            .put(&path("short", key), &[("x-gramme-expires", "1")], b"some value")?
            .assert_status(204)?;
    }
    wait_for("all values expire", || {
        nodes[0].get(&path("short", KEYS - 1)).is_ok_and(|read| read.status == 404)
    })?;
    wait_until_empty(nodes)
}

#[test]
fn deleted_keys_are_collected() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(NODES)?;
    let nodes = &clients(&cluster);
    const KEYS: usize = 1_000;
    for key in 0..KEYS {
        let path = path("all", key);
        nodes[key % NODES].put(&path, &[], b"some value")?.assert_status(204)?;
        nodes[(key + 1) % NODES].send("DELETE", &path, &[], &[])?.assert_status(204)?;
    }
    wait_until_empty(nodes)
}

/// Checks that tombstones are kept while an owner is down, and that the status names that owner.
#[test]
fn down_owner_blocks_gc() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(NODES)?;
    let nodes = &clients(&cluster);
    const KEYS: usize = 100;
    for key in 0..KEYS {
        nodes[0].put(&path("away", key), &[], b"some value")?.assert_status(204)?;
    }
    cluster.kill(2)?;
    nodes[0].wait_until_peers_down(1)?;
    for key in 0..KEYS {
        nodes[0].send("DELETE", &path("away", key), &[], &[])?.assert_status(204)?;
    }
    nodes[0].wait_for_status("the status names the node that blocks tombstone GC", |status| {
        status.gc_blocked_by.len() == 1 && status.gc_keys_pending >= KEYS as u64
    })?;
    let explained = nodes[0].get("/admin/explain/away/7")?.json()?;
    ensure!(explained["gc_blocked_by"].as_array().is_some_and(|by| !by.is_empty()), "{explained}");
    nodes[1].get(&path("away", 7))?.assert_status(404)?;
    cluster.restart(2)?;
    cluster.wait_until_ready()?;
    wait_until_empty(nodes)
}

fn wait_until_empty(nodes: &[HttpClient]) -> anyhow::Result<()> {
    let mut last = Vec::new();
    wait_for("all tombstones are collected", || {
        last = nodes.iter().filter_map(|node| stored_keys_and_bytes(node).ok()).collect();
        last == vec![(0, 0); nodes.len()]
    })
    .with_context(|| format!("keys and bytes: {last:?}"))
}

/// Returns the number of keys and the number of object bytes that a node stores.
fn stored_keys_and_bytes(node: &HttpClient) -> anyhow::Result<(u64, u64)> {
    Ok((node.stat("keys")?, node.stat("object_bytes")?))
}

/// Checks that a session reads its own writes with R = W = 1, where quorums alone do not guarantee that.
#[test]
fn session_reads_own_writes() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(NODES)?;
    let nodes = &clients(&cluster);
    for key in 0..500 {
        let path = format!("{}?w=1&r=1", path("session", key));
        let put = nodes[key % NODES].put(&path, &[], b"mine")?.assert_status(204)?;
        let context = put.header("x-gramme-context").context("the response has no context")?.to_owned();
        let get = nodes[(key + 1) % NODES].send("GET", &path, &[("x-gramme-session", &context)], &[])?;
        ensure!(get.body == b"mine", "key {key}: {}", get.status);
    }
    let forged = nodes[0].send("GET", &path("session", 1), &[("x-gramme-session", "AAAA")], &[])?;
    forged.assert_status(400).map(drop)
}
