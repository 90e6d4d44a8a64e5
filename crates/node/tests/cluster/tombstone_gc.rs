//! Tests that tombstones are garbage-collected, but not while an owner is down, and that sessions read their
//! own writes.

use anyhow::{Context, ensure};

use super::dev::{DevCluster, wait_for, wait_until_peers_down};
use super::http::HttpClient;
use super::programs::Programs;

const NODES: usize = 3;

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    let mut dev = DevCluster::bootstrap(&programs.gramme, NODES)?;
    dev.wait_until_ready()?;
    let nodes: Vec<HttpClient> = (0..NODES).map(|at| dev.http(at)).collect();
    values_expire(&nodes)?;
    deleted_keys_are_collected(&nodes)?;
    down_owner_blocks_gc(&mut dev, &nodes)?;
    session_reads_own_writes(&nodes)
}

fn path(bucket: &str, key: usize) -> String {
    format!("/buckets/{bucket}/keys/{key}")
}

/// Writes values with a short TTL and waits for them to expire. The next test step checks that they are also
/// garbage-collected.
fn values_expire(nodes: &[HttpClient]) -> anyhow::Result<()> {
    const KEYS: usize = 500;
    for key in 0..KEYS {
        nodes[key % NODES]
            .put(&path("short", key), &[("x-gramme-expires", "1")], b"some value")?
            .assert_status(204)?;
    }
    wait_for("all values expire", || {
        nodes[0].get(&path("short", KEYS - 1)).is_ok_and(|read| read.status == 404)
    })
}

fn deleted_keys_are_collected(nodes: &[HttpClient]) -> anyhow::Result<()> {
    const KEYS: usize = 1_000;
    for key in 0..KEYS {
        let path = path("all", key);
        nodes[key % NODES].put(&path, &[], b"some value")?.assert_status(204)?;
        nodes[(key + 1) % NODES].send("DELETE", &path, &[], &[])?.assert_status(204)?;
    }
    wait_until_empty(nodes)
}

/// Checks that tombstones are kept while an owner is down, and that the status names that owner.
fn down_owner_blocks_gc(dev: &mut DevCluster, nodes: &[HttpClient]) -> anyhow::Result<()> {
    const KEYS: usize = 100;
    for key in 0..KEYS {
        nodes[0].put(&path("away", key), &[], b"some value")?.assert_status(204)?;
    }
    dev.kill(2)?;
    wait_until_peers_down(&nodes[0], 1)?;
    for key in 0..KEYS {
        nodes[0].send("DELETE", &path("away", key), &[], &[])?.assert_status(204)?;
    }
    wait_for("the status names the node that blocks tombstone GC", || {
        let status = nodes[0].get("/admin/status").and_then(|response| response.json());
        status.is_ok_and(|status| {
            status["gc_blocked_by"].as_array().is_some_and(|nodes| nodes.len() == 1)
                && status["gc_keys_pending"].as_u64() >= Some(KEYS as u64)
        })
    })?;
    let explained = nodes[0].get("/admin/explain/away/7")?.json()?;
    ensure!(explained["gc_blocked_by"].as_array().is_some_and(|by| !by.is_empty()), "{explained}");
    nodes[1].get(&path("away", 7))?.assert_status(404)?;
    dev.restart(2)?;
    dev.wait_until_ready()?;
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
fn session_reads_own_writes(nodes: &[HttpClient]) -> anyhow::Result<()> {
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
