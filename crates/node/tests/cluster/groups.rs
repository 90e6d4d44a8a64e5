//! Tests that range queries on a large key group return all keys in order.
//!
//! The group is checked while an owner is down, after every owner's disk was replaced, and after a backup and
//! restore.

use std::collections::BTreeSet;

use anyhow::ensure;
use gramme_testkit::{TestCluster, supervise};
use xtask::run::text;

const KEYS: &str = "/types/grouped/buckets/orders/keys";

#[test]
fn range_queries_survive_lost_disks_and_a_restore() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    let mut keys = group_keys();
    import(&cluster, &keys)?;
    // After a restart, existing rows are in the engine and newer rows are in memory. This node misses the
    // deletes until it is repaired.
    cluster.stop(2, rustix::process::Signal::TERM)?;
    cluster.http(0).wait_until_peers_down(1)?;
    for key in keys.extract_if(.., |key| is_deleted(key)) {
        delete(&cluster, &key)?;
    }
    cluster.restart(2)?;
    cluster.wait_until_ready()?;
    check(&cluster, 2, &keys)?;
    for at in 0..3 {
        cluster.run(&["status", "--wait"])?;
        cluster.kill(at)?;
        check(&cluster, (at + 1) % 3, &keys)?;
        std::fs::remove_dir_all(cluster.node_dir(at).join("data"))?;
        cluster.restart_with(at, &["--lost-disk"])?;
        cluster.wait_until_ready()?;
    }
    let backup = cluster.state.path().join("backup");
    let other = TestCluster::start(1)?;
    cluster.run(&["backup", "--create", text(&backup)?])?;
    other.run(&["restore", text(&backup)?])?;
    check(&other, 0, &keys)
}

fn group_keys() -> BTreeSet<String> {
    (0..1_500).map(|number| format!("ann/{number:04}")).collect()
}

fn is_deleted(key: &str) -> bool {
    key.starts_with("ann/07") || key.ends_with("99")
}

fn delete(cluster: &TestCluster, key: &str) -> anyhow::Result<()> {
    cluster
        .http(0)
        .send("DELETE", &format!("{KEYS}/{}", key.replace('/', "%2F")), &[], b"")?
        .assert_status(204)
        .map(drop)
}

/// Imports `keys` and a few keys of other groups into the grouped bucket `orders`, each with a 100-byte value.
fn import(cluster: &TestCluster, keys: &BTreeSet<String>) -> anyhow::Result<()> {
    let keys = keys.iter().map(String::as_str).chain(["ann", "ann0/1", "bob/1", "cem/1 2%", "cem/2"]);
    let line = |key: &str| serde_json::json!({ "type": "grouped", "bucket": "orders", "key": key, "value": format!("{key:100}") });
    let file = cluster.state.path().join("lines");
    std::fs::write(&file, keys.map(|key| format!("{}\n", line(key))).collect::<String>())?;
    cluster.run(&["import", text(&file)?]).map(drop)
}

fn check(cluster: &TestCluster, at: usize, keys: &BTreeSet<String>) -> anyhow::Result<()> {
    let list = |more: &[&str]| {
        cluster.run(
            &[
                &[
                    "keys",
                    "orders",
                    "--type",
                    "grouped",
                    "--prefix",
                    "ann/",
                    "--endpoint",
                    cluster.address(at),
                ],
                more,
            ]
            .concat(),
        )
    };
    let expected = keys.iter().rev().map(|key| format!("{key}\t{key:100}"));
    ensure!(
        list(&["--reverse", "--values"])?.lines().eq(expected),
        "the range query on node {at} returned unexpected keys or values"
    );
    ensure!(list(&[])?.lines().eq(keys), "the listing on node {at} returned unexpected keys");
    Ok(())
}

#[test]
fn range_queries_respect_their_bounds() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    import(&cluster, &group_keys())?;
    group_keys().iter().filter(|key| is_deleted(key)).try_for_each(|key| delete(&cluster, key))?;
    let http = cluster.http(0);
    for (query, keys, next) in [
        ("prefix=ann/&after=ann/0697&limit=2", "ann/0698 ann/0800", Some("ann/0800")),
        ("prefix=ann/&after=ann/1496&limit=2", "ann/1497 ann/1498", None),
        ("prefix=ann/000&reverse=true&after=ann/zoe&limit=1", "ann/0009", Some("ann/0009")),
        ("prefix=ann/0001&after=ann/", "ann/0001", None),
        ("prefix=ann/&after=ann/zoe", "", None),
        ("prefix=cem/&after=cem/1+1&limit=1", "cem%2F1%202%25", Some("cem%2F1%202%25")),
        ("prefix=cem/&after=cem%252F1%25202%2525", "cem/2", None),
        ("prefix=nobody/", "", None),
    ] {
        let page = http.get(&format!("{KEYS}?{query}"))?.assert_status(200)?.json()?;
        let returned = page["items"].as_array().into_iter().flatten().filter_map(|item| item["key"].as_str());
        ensure!(returned.eq(keys.split_whitespace()) && page["next"].as_str() == next, "{query}: {page}");
    }
    for query in [
        "prefix=ann/&after=0001",
        "prefix=ann",
        "prefix=/",
        "",
        "prefix=ann/&limit=0",
        "prefix=ann/&limit=1001",
    ] {
        http.get(&format!("{KEYS}?{query}"))?.assert_error(400, "bad-range")?;
    }
    http.send("POST", &format!("{KEYS}?prefix=ann"), &[("content-type", "text/plain")], b"")?
        .assert_error(400, "bad-key")?;
    // A write with an item's context replaces all its siblings.
    let path = format!("{KEYS}/bob%2F1");
    let page = || http.get(&format!("{KEYS}?prefix=bob/"))?.json();
    http.put(&path, &[], b"\xff")?.assert_status(204)?;
    let item = page()?["items"][0].clone();
    ensure!(
        item["siblings"].as_array().is_some_and(|both| both.iter().any(|one| one["value_base64"] == "/w==")),
        "{item}"
    );
    http.put(&path, &[("x-gramme-context", item["context"].as_str().unwrap_or_default())], b"merged")?
        .assert_status(204)?;
    ensure!(page()?["items"][0]["value"] == "merged");
    Ok(())
}
