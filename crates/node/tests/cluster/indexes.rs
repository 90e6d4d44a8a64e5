//! Tests of secondary indexes through each interface, with nodes down, after a restore, and on a corrupt disk.

use std::fs;

use anyhow::{Context, ensure};
use gramme_client::{Client, Config};
use gramme_testkit::disk_faults::files_below;
use gramme_testkit::http::{HttpClient, JSON};
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, supervise, wait_for};
use rustix::process::Signal;
use serde_json::json;
use xtask::run::text;

use crate::damage::flip;

const ORDERS: usize = 200;
const BY_STATUS: &str = "/buckets/orders/indexes/by-status";
const CREATE: &str = "index create orders by-status --field status --field price.total:number";

fn run(cluster: &TestCluster, command: &str) -> anyhow::Result<String> {
    cluster.run(&Vec::from_iter(command.split(' ')))
}

/// Imports orders whose total is their key. Those with an even key are open.
fn import_orders(cluster: &TestCluster) -> anyhow::Result<()> {
    let line = |number: usize| {
        let status = ["open", "paid"][number % 2];
        let value = json!({ "status": status, "price": { "total": number } }).to_string();
        format!("{}\n", json!({ "bucket": "orders", "key": number.to_string(), "value": value }))
    };
    let file = cluster.state.path().join("lines");
    fs::write(&file, (0..ORDERS).map(line).collect::<String>())?;
    cluster.run(&["import", text(&file)?]).map(drop)
}

/// Returns the keys of all pages of a query, which it requests from the `nodes` in turn.
fn all_keys(nodes: &[HttpClient], query: &str) -> anyhow::Result<Vec<String>> {
    let mut keys = Vec::new();
    let mut after = String::new();
    for node in nodes.iter().cycle() {
        let page = node.index_page(&format!("{query}{after}"))?;
        keys.extend(page.items.into_iter().map(|item| item.key));
        let Some(next) = page.next else { break };
        after = format!("&after={next}");
    }
    Ok(keys)
}

fn check_open_orders(cluster: &TestCluster, nodes: &[usize]) -> anyhow::Result<()> {
    let nodes: Vec<_> = nodes.iter().map(|at| cluster.http(*at)).collect();
    let keys = all_keys(&nodes, &format!("{BY_STATUS}/keys?eq=open&limit=30&timeout=19000"))?;
    ensure!(keys == Vec::from_iter((0..ORDERS).step_by(2).map(|number| number.to_string())), "{keys:?}");
    Ok(())
}

fn total(cluster: &TestCluster, name: &str) -> anyhow::Result<u64> {
    (0..cluster.nodes()).map(|at| counter(&cluster.http(at), name)).sum()
}

fn counter(node: &HttpClient, name: &str) -> anyhow::Result<u64> {
    node.metric(&format!("gramme_{name}_total")).map(|count| count as u64)
}

#[test]
fn index_is_queried_through_every_interface() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    import_orders(&cluster)?;
    ensure!(run(&cluster, CREATE)? == "index by-status is ready\n");
    wait_for("all nodes have built the index", || cluster.http(0).is_index_built(BY_STATUS))?;
    check_open_orders(&cluster, &[0, 1, 2])?;
    // The other hundred keys cause neither rows to be read nor gets.
    wait_for("all scans have ended", || total(&cluster, "index_scans").is_ok_and(|scans| scans == 4 * 3))?;
    ensure!((total(&cluster, "index_rows_read")?, total(&cluster, "index_candidates")?) == (3 * 100, 100));
    let printed =
        run(&cluster, "index query orders by-status --eq paid --lt 9 --reverse --limit 2 --values")?;
    let line = |key: u32| {
        format!("paid\t{key}\t{key}\t{}\n", json!({ "status": "paid", "price": { "total": key } }))
    };
    ensure!(printed == line(7) + &line(5), "{printed}");
    let page =
        cluster.http(1).get("/console/data?type=default&bucket=orders&index=by-status&eq=paid&gte=199")?;
    ensure!(String::from_utf8(page.assert_status(200)?.body)?.contains("paid</bdi>, 199"));
    query_with_rust_client(&cluster)?;
    query_hashes_and_groups(&cluster)?;
    reject_invalid_requests(&cluster)?;
    check_permissions(&mut cluster)
}

fn query_with_rust_client(cluster: &TestCluster) -> anyhow::Result<()> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let client = Client::connect(Config::from_cluster_json(&cluster.cluster_json())?).await?;
        let mut items =
            client.bucket("orders").index("by-status").eq("open").range(193.5..).values().limit(2).items();
        for key in ["194", "196", "198"] {
            let item = items.next().await?.context("an item is missing")?;
            ensure!(item.key == key && item.term[1].to_string() == key && item.value.is_some(), "{item:?}");
        }
        ensure!(items.next().await?.is_none());
        Ok(())
    })
}

fn query_hashes_and_groups(cluster: &TestCluster) -> anyhow::Result<()> {
    run(cluster, "index create --type redis 0 by-age --prefix user: --field age:number")?;
    let commands =
        "HSET user:7 age 34\nHSET user:8 age 29\nHINCRBY user:8 age 2\nHSET pet:1 age 35\nHSET user:9 age x";
    RawClient::connect(cluster.redis(0))?.expect(commands, ":1|:1|:31|:1|:1|")?;
    let printed = run(cluster, "index query --type redis 0 by-age --gte 30 --lt 40")?;
    ensure!(printed == "31\tuser:8\n34\tuser:7\n", "{printed}");
    for (key, total) in [("ann%2F1", 9), ("ann%2F2", 10), ("bob%2F1", 11)] {
        let path = format!("/types/grouped/buckets/purchases/keys/{key}");
        let body = json!({ "total": total });
        cluster.http(0).put(&path, &[], body.to_string().as_bytes())?.assert_status(204)?;
    }
    run(cluster, "index create --type grouped purchases by-total --field total:number --per-group")?;
    let printed = run(cluster, "index query --type grouped purchases by-total --group ann --reverse")?;
    ensure!(printed == "10\tann/2\n9\tann/1\n", "{printed}");
    Ok(())
}

#[test]
fn irregular_documents_and_strict_keys_are_found_or_named() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let mut redis = RawClient::connect(cluster.redis(0))?;
    run(&cluster, "props 0 strict_keys=s:*")?;
    run(&cluster, r#"put 0/hidden {"id":7} --type strict"#)?;
    redis.expect("HSET a id 7 rank 1\nHSET s:before id 7\nHSET wrong id 7 rank x", ":2|:1|:2|")?;
    let create = cluster
        .command()
        .args(["index", "create", "0", "by-id", "--field", "id", "--field", "rank:number"])
        .output()?;
    let warning = String::from_utf8(create.stderr)?;
    ensure!(warning.contains("such as 'wrong'"), "{warning}");
    let advice =
        warning.split('`').find_map(|part| part.strip_prefix("gramme index")).context("no advice")?;
    ensure!(run(&cluster, &format!("index{advice}"))? == "wrong\n");

    redis.expect("HSET s:after id 7 rank 2\nHDEL wrong rank", ":2|:1|")?;
    ensure!(run(&cluster, "index query 0 by-id --skipped")?.is_empty());
    let printed = run(&cluster, "index query 0 by-id --eq 7")?;
    ensure!(printed == "7\tnull\ts:before\n7\tnull\twrong\n7\t1\ta\n7\t2\ts:after\n", "{printed}");

    let long = "x".repeat(300);
    for key in ["1", "2"] {
        run(&cluster, &format!(r#"put 0/{key} [{{"id":"{long}{key}"}}]"#))?;
    }
    let keys =
        all_keys(&[cluster.http(0)], &format!("/types/redis/buckets/0/indexes/by-id/keys?eq={long}2"))?;
    ensure!(keys == ["2"], "{keys:?}");

    redis.expect("SET marked \u{feff}{\"id\":8}", "+OK|")?;
    ensure!(run(&cluster, "index query 0 by-id --eq 8")? == "8\tnull\tmarked\n");
    Ok(())
}

fn reject_invalid_requests(cluster: &TestCluster) -> anyhow::Result<()> {
    let per_group = "/types/grouped/buckets/purchases/indexes/by-total/keys";
    for (method, path, body, status, code) in [
        ("PUT", BY_STATUS, r#"{"fields":[{"name":"other"}]}"#, 409, "index-exists"),
        ("PUT", "/buckets/b/indexes/i", r#"{"fields":[]}"#, 400, "bad-index"),
        ("PUT", "/buckets/b/indexes/i", r#"{"fields":[{"name":"a","type":"date"}]}"#, 400, "bad-index"),
        ("PUT", "/buckets/b/indexes/i", r#"{"fields":[{"name":"a"}],"per_group":true}"#, 400, "bad-index"),
        ("PUT", "/buckets/gramme:b/indexes/i", r#"{"fields":[{"name":"a"}]}"#, 400, "bad-index"),
        ("DELETE", "/buckets/b/indexes/i", "", 404, "unknown-index"),
        ("GET", "/buckets/b/indexes/i/keys", "", 404, "unknown-index"),
        ("GET", &format!("{BY_STATUS}/keys?eq=open&gt=ten"), "", 400, "bad-query"),
        ("GET", &format!("{BY_STATUS}/keys?greater=1"), "", 400, "bad-parameter"),
        ("GET", per_group, "", 400, "bad-query"),
    ] {
        cluster
            .http(0)
            .send(method, path, JSON, body.as_bytes())?
            .assert_error(status, code)
            .context(path.to_owned())?;
    }
    Ok(())
}

fn check_permissions(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let secret = cluster.admin(0, &["user", "add", "shop", "--role", "write", "--bucket", "orders"])?;
    cluster.set_secret(&secret);
    check_open_orders(cluster, &[0])?;
    let listed = run(cluster, "index list")?;
    ensure!(listed.contains("by-status") && !listed.contains("by-age"), "{listed}");
    for (method, path) in [
        ("PUT", BY_STATUS),
        ("DELETE", BY_STATUS),
        ("GET", "/types/redis/buckets/0/indexes"),
        ("GET", "/types/redis/buckets/0/indexes/by-age"),
        ("GET", "/types/redis/buckets/0/indexes/by-age/keys"),
        ("GET", "/console/data?type=redis&bucket=0&index=by-age"),
    ] {
        cluster.http(0).send(method, path, JSON, b"")?.assert_status(403).context(path)?;
    }
    Ok(())
}

#[test]
fn index_survives_outages_and_a_restore() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    import_orders(&cluster)?;
    cluster.stop(2, Signal::TERM)?;
    cluster.wait_until_peer_down(0)?;
    run(&cluster, CREATE)?;
    check_open_orders(&cluster, &[0, 1])?;
    cluster.kill(1)?;
    cluster.http(0).get(&format!("{BY_STATUS}/keys?timeout=200"))?.assert_error(503, "unavailable")?;
    [1, 2].into_iter().try_for_each(|at| cluster.restart(at))?;
    cluster.run(&["status", "--wait"])?;
    ensure!(
        (counter(&cluster.http(1), "index_builds")?, counter(&cluster.http(2), "index_builds")?) == (0, 1)
    );

    let backup = cluster.state.path().join("backup");
    let other = TestCluster::start(1)?;
    cluster.run(&["backup", "--create", text(&backup)?])?;
    other.run(&["restore", "--properties", text(&backup)?])?;
    wait_for("the restored index is built", || other.http(0).is_index_built(BY_STATUS))?;
    check_open_orders(&other, &[0])?;

    let cursor = other.http(0).index_page(&format!("{BY_STATUS}/keys?limit=1"))?.next.context("no cursor")?;
    ensure!(run(&other, "index drop orders by-status")? == "dropped index by-status\n");
    run(&other, CREATE)?;
    other.http(0).get(&format!("{BY_STATUS}/keys?after={cursor}"))?.assert_error(400, "stale-cursor")?;

    cluster.stop(0, Signal::TERM)?;
    check_open_orders(&cluster, &[1, 2])
}

#[test]
fn corrupt_index_is_built_again_with_lsm() -> anyhow::Result<()> {
    supervise!();
    corrupt_index_is_built_again("fjall")
}

#[test]
fn corrupt_index_is_built_again_with_sled() -> anyhow::Result<()> {
    supervise!();
    corrupt_index_is_built_again("sled")
}

fn corrupt_index_is_built_again(engine: &str) -> anyhow::Result<()> {
    let mut cluster = TestCluster::builder(3).engine(engine).start()?;
    import_orders(&cluster)?;
    run(&cluster, CREATE)?;
    // The value has an escape sequence, so this status occurs only in the index.
    let value = br#"{"status":"sole-in-\u0074he-index","price":{"total":1}}"#;
    cluster.http(0).put("/buckets/orders/keys/marked?w=all", &[], value)?.assert_status(204)?;
    wait_for("all nodes have built the index", || cluster.http(0).is_index_built(BY_STATUS))?;
    cluster.stop(0, Signal::TERM)?;
    let mut files = Vec::new();
    let mut flipped = 0;
    files_below(&cluster.node_dir(0).join("data/engine"), &mut files)?;
    for file in files {
        let bytes = fs::read(&file)?;
        for (at, _) in bytes.windows(6).enumerate().filter(|(_, bytes)| *bytes == b"in-the") {
            flip(&file, at)?;
            flipped += 1;
        }
    }
    ensure!(flipped > 0, "the row is not in the engine's files");
    cluster.restart(0)?;
    wait_for("the node builds the index again", || {
        counter(&cluster.http(0), "index_builds").is_ok_and(|builds| builds > 0)
    })?;
    cluster.run(&["status", "--wait"])?;
    let node = cluster.http(0);
    wait_for("the node has all rows", || {
        node.metric("gramme_index_rows").is_ok_and(|rows| rows as usize == ORDERS + 1)
    })?;
    cluster.stop(1, Signal::TERM)?;
    ensure!(all_keys(&[node], &format!("{BY_STATUS}/keys?eq=sole-in-the-index"))? == ["marked"]);
    check_open_orders(&cluster, &[0, 2])
}
