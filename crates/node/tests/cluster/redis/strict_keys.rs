//! Tests of the property `strict_keys`, which makes the matching keys of a Redis database linearizable.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};

use super::raw::RawClient;
use crate::cluster::dev::{wait_for, wait_until_peers_down};
use crate::cluster::processes::ProxiedCluster;
use crate::cluster::programs::Programs;
use crate::cluster::proxy::PathFaults;
use crate::run::{output, text};

const PROPS: &str = "/types/redis/buckets/0/props";

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    let cluster = ProxiedCluster::start_with(&programs.gramme, 3, "fjall")?;
    let (node, gramme) = (cluster.http(0), text(&programs.gramme)?);
    let props = |setting: &str| {
        output(gramme, &["props", "--type", "redis", "0", setting, "--endpoint", cluster.address(0)])
    };
    let rejects = |method: &str, path: &str, body: &str, reason: &str| -> anyhow::Result<()> {
        let response = node.send(method, path, &[], body.as_bytes())?;
        let error = response.json()?.to_string();
        response.assert_status(400)?;
        ensure!(error.contains(reason), "{error}");
        Ok(())
    };
    let (mut one, mut other) = (RawClient::connect(cluster.redis(0))?, RawClient::connect(cluster.redis(1))?);

    let locks = r#"{"props":{"strict_keys":"lock:*"}}"#;
    one.expect("SET lock:old 1", "+OK|")?;
    rejects("PUT", PROPS, locks, "lock:old")?;
    rejects("PUT", "/types/redis/props", locks, "lock:old")?;
    rejects("PUT", "/types/redis/buckets/scripts/props", locks, "databases")?;
    rejects("PUT", "/buckets/0/props", locks, "databases")?;
    one.expect("DEL lock:old", ":1|")?;
    let shown = props("strict_keys=lock:* *_LOCK")?;
    ensure!(shown.contains("strict_keys=lock:* *_LOCK"), "{shown}");

    other.expect("SET a_LOCK 1 NX\nSET a 1", "+OK|+OK|")?;
    one.expect("SET a_LOCK 2 NX\nGET a_LOCK", "$-1|$1|1|")?;
    node.get("/types/strict/buckets/0/keys/a_LOCK")?.assert_status(200)?;
    node.get("/types/redis/buckets/0/keys/a_LOCK")?.assert_status(404)?;
    rejects("PUT", PROPS, locks, "a_LOCK")?;
    rejects("DELETE", PROPS, "", "a_LOCK")?;

    props("read_only=true")?;
    one.expect("GET a_LOCK\nDEL a_LOCK", "$1|1|-REJECTED")?;
    props("read_only=false")?;

    scripts_and_transactions(&mut one, &mut other)?;
    // Neither key is on the side that its name refers to.
    for path in ["/types/redis/buckets/0/keys/lock:hidden", "/types/strict/buckets/0/keys/hidden"] {
        node.put(path, &[], b"1")?.assert_status(204)?;
    }
    listings(&mut one, &mut other)?;

    props("r=1")?;
    props("w=1")?;
    one.expect("SET lock:held 1", "+OK|")?;
    for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0)] {
        cluster.proxy.set(from, to, PathFaults { is_blocked: true, ..PathFaults::default() });
    }
    wait_until_peers_down(&node, 2)?;
    wait_until_peers_down(&cluster.http(1), 1)?;
    one.expect("SET plain 1\nGET plain", "+OK|$1|1|")?;
    one.expect("GET lock:held", "-TRYAGAIN")?;
    one.expect("SET lock:free 1 NX", "-")?;
    wait_for("the majority serves strict keys", || other.expect("GET lock:held", "$1|1|").is_ok())?;
    Ok(())
}

fn scripts_and_transactions(one: &mut RawClient, other: &mut RawClient) -> anyhow::Result<()> {
    one.expect("EVAL return_SP_redis.call('incr',KEYS[1]) 1 lock:n", ":1|")?;
    other.expect("EVAL return_SP_redis.call('incr','lock:n') 0", ":2|")?;
    one.expect("EVAL_RO return_SP_redis.call('get',KEYS[1]) 1 lock:n", "$1|2|")?;
    one.expect("MULTI\nINCR lock:n\nGET lock:n\nEXEC", "+OK|+QUEUED|+QUEUED|*2|:3|$1|3|")?;
    for (command, reply) in
        [("EXISTS", "*1|:1|"), ("DEL", "*1|:1|"), ("EXISTS", "*1|:0|"), ("INCR", "*1|:1|")]
    {
        let block = format!("MULTI\n{command} lock:n\nEXEC");
        one.expect("WATCH lock:n", "+OK|")?;
        other.query("GET lock:n")?;
        one.expect(&block, &format!("+OK|+QUEUED|{reply}"))?;
        one.expect("WATCH lock:w", "+OK|")?;
        other.query("INCR lock:w")?;
        one.expect(&block.replace("lock:n", "lock:w"), "+OK|+QUEUED|*-1|")?;
    }
    Ok(())
}

fn listings(one: &mut RawClient, other: &mut RawClient) -> anyhow::Result<()> {
    one.expect("KEYS *hidden", "*0|")?;
    one.expect("FLUSHDB\nDBSIZE", "+OK|:0|")?;
    let names: BTreeSet<String> = (0..150).flat_map(|at| [format!("k{at}"), format!("lock:{at}")]).collect();
    let sets: Vec<String> = names.iter().map(|name| format!("SET {name} 1")).collect();
    one.expect(&sets.join("\n"), &"+OK|".repeat(names.len()))?;
    other.expect("DBSIZE\nKEYS *149", ":300|*2|")?;
    let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
    for call in 0.. {
        let client = if call % 2 == 0 { &mut *one } else { &mut *other };
        let reply = client.query(&format!("SCAN {cursor}"))?;
        let mut words = reply.split_terminator('|').filter(|word| !word.starts_with(['*', '$']));
        words.next().context("no cursor")?.clone_into(&mut cursor);
        ensure!(cursor.parse::<u64>().is_ok_and(|cursor| cursor < 1 << 53), "{reply}");
        found.extend(words.map(str::to_owned));
        if cursor == "0" {
            break;
        }
    }
    found.sort();
    ensure!(found.iter().eq(&names), "SCAN returned {found:?}");
    other.expect("FLUSHALL\nDBSIZE\nEXISTS lock:1", "+OK|:0|:0|")
}
