//! Tests collections with several layers against a model, at their owners and at a node that is not one.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, ensure};
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, supervise, wait_for};

use super::connect;

const NODES: usize = 4;
const REPLICAS: u64 = 3;
const MEMBERS: usize = 4_000;
/// The numbers of members in the first writes to a key. Each is too small to absorb the one before it.
const BATCHES: [usize; 3] = [MEMBERS, 500, 20];
const NAME_BYTES: usize = 100;
/// A lower bound on the size of each collection.
const VALUE_BYTES: u64 = (MEMBERS * NAME_BYTES) as u64;
/// The limit for the average bytes that all nodes send, or log, for one command.
const MAX_COMMAND_BYTES: u64 = VALUE_BYTES / 20;
const INCREMENTS: usize = 40;

/// The scores of a sorted set, by name.
type Board = BTreeMap<String, usize>;

#[test]
fn commands_on_layers_match_model_and_move_few_bytes() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::builder(NODES).proxy().start()?;
    let mut clients = connect(&cluster, 0..NODES)?;
    let mut board = Board::new();
    for count in BATCHES {
        let batch: Board =
            (0..count).map(|number| (name(number), (number * 7_919 + count) % 1_000)).collect();
        let list = |format: fn(&str, usize) -> String| {
            batch.iter().map(|(name, score)| format(name, *score)).collect::<Vec<_>>().join(" ")
        };
        clients[0].expect(&format!("ZADD board {}", list(|name, score| format!("{score} {name}"))), ":")?;
        clients[1].expect(&format!("HSET hash {}", list(|name, score| format!("{name} {score}"))), ":")?;
        clients[2].expect(&format!("SADD set {}", list(|name, _| name.to_owned())), ":")?;
        board.extend(batch);
    }
    for key in ["board", "hash", "set"] {
        ensure!(count_patches(&cluster, key)? >= 2, "{key} has too few layers");
    }
    increment_scores(&cluster, &mut clients, &mut board)?;
    for (at, client) in clients.iter_mut().enumerate() {
        let before = cluster.proxy().sent_bytes();
        let commands = check_reads(client, &board)?;
        let sent = cluster.proxy().sent_bytes() - before;
        ensure!(sent < commands * MAX_COMMAND_BYTES, "{commands} reads at node {at} sent {sent} bytes");
    }
    check_pipelines_and_scripts(&cluster, &mut clients)?;
    check_first_patch_adds_to_memory_usage(&mut clients[0])?;
    scan_during_changes(&mut clients, "SSCAN set", |old, new| format!("SREM set {old}\nSADD set {new}"))?;

    for at in 0..NODES {
        cluster.kill(at)?;
    }
    for at in 0..NODES {
        cluster.restart(at)?;
    }
    cluster.wait_until_ready()?;
    let mut clients = connect(&cluster, 0..NODES)?;
    check_no_conflict_is_shown(&cluster, &mut clients[0])?;
    for client in &mut clients {
        check_reads(client, &board)?;
    }
    scan_during_changes(&mut clients, "HSCAN hash", |old, new| format!("HDEL hash {old}\nHSET hash {new} 1"))
}

/// Each read of a strict key transfers its whole value, as do some reads after a network partition.
#[test]
fn scan_without_excerpts_takes_few_pages() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    cluster.run(&["props", "--type", "redis", "0", "strict_keys=*"])?;
    let client = &mut connect(&cluster, 0..1)?[0];
    let names: Vec<_> = (0..MEMBERS).map(name).collect();
    for (fill, scan) in [("SADD set", "SSCAN set"), ("HSET hash", "HSCAN hash")] {
        client.expect(&format!("{fill} {}", names.join(" ")), ":")?;
        let mut found = Vec::new();
        let mut cursor = "0".to_owned();
        for _ in 0..8 {
            let mut reply = client.strings(&format!("{scan} {cursor} COUNT 10"))?.into_iter();
            cursor = reply.next().context("the reply has no cursor")?;
            found.extend(reply);
        }
        found.sort();
        ensure!(cursor == "0" && found == names, "eight pages of {scan} have {} strings", found.len());
    }
    Ok(())
}

fn name(number: usize) -> String {
    format!("{number:0NAME_BYTES$}")
}

/// Waits until the owners of a key in database 0 have the same versions, and returns the number of patches among them.
pub(super) fn count_patches(cluster: &TestCluster, key: &str) -> anyhow::Result<usize> {
    let mut explained = serde_json::Value::Null;
    wait_for("the owners have the same versions", || {
        let response = cluster.http(0).get(&format!("/admin/explain/types/redis/0/{key}"));
        explained = response.and_then(|response| response.json()).unwrap_or_default();
        explained["in_sync"] == true
    })?;
    let versions =
        explained["preference_list"][0]["versions"].as_array().context("the owner has no versions")?;
    Ok(versions.iter().filter(|version| version["patch"] == true).count())
}

/// Returns the bytes that all nodes have logged, once their metrics show at least `min_bytes`.
fn logged_bytes(cluster: &TestCluster, min_bytes: u64) -> anyhow::Result<u64> {
    let mut bytes = 0;
    wait_for("the metrics include the writes", || {
        let logged = (0..NODES).map(|at| cluster.http(at).stat("commitlog_written_bytes_total"));
        bytes = logged.sum::<anyhow::Result<u64>>().unwrap_or(0);
        bytes >= min_bytes
    })?;
    Ok(bytes)
}

fn increment_scores(
    cluster: &TestCluster,
    clients: &mut [RawClient],
    board: &mut Board,
) -> anyhow::Result<()> {
    // Each of the three collections also has at least 15 bytes of overhead per member.
    let filled_bytes = 3 * BATCHES.iter().sum::<usize>() * (NAME_BYTES + 15);
    let logged_before = logged_bytes(cluster, REPLICAS * filled_bytes as u64)?;
    let sent_before = cluster.proxy().sent_bytes();
    for number in 0..INCREMENTS {
        let member = name(number * number);
        let reply = clients[number % NODES].strings(&format!("ZINCRBY board 300 {member}"))?;
        let score = board.entry(member).or_default();
        *score += 300;
        ensure!(reply == [score.to_string()], "got {reply:?}, expected {score}");
    }
    let sent = cluster.proxy().sent_bytes() - sent_before;
    let logged =
        logged_bytes(cluster, logged_before + REPLICAS * (INCREMENTS * NAME_BYTES) as u64)? - logged_before;
    let max_bytes = INCREMENTS as u64 * MAX_COMMAND_BYTES;
    ensure!(
        sent < max_bytes && logged < REPLICAS * max_bytes,
        "the writes sent {sent} bytes, and logged {logged}"
    );
    Ok(())
}

/// Compares reads of a few members with the model, and returns their number.
fn check_reads(client: &mut RawClient, board: &Board) -> anyhow::Result<u64> {
    let mut order: Vec<_> = board.iter().map(|(name, score)| (*score, name.as_str())).collect();
    order.sort_unstable();
    order.reverse();
    let mut commands = 0;
    for rank in (0..MEMBERS).step_by(MEMBERS / 8) {
        let (score, member) = order[rank];
        let expected: Vec<_> = order[rank..rank + 10].iter().map(|(_, name)| *name).collect();
        let found = client.strings(&format!("ZREVRANGE board {rank} {}", rank + 9))?;
        ensure!(found == expected, "from rank {rank}: got {found:?}, expected {expected:?}");
        client.expect(&format!("ZREVRANK board {member}"), &format!(":{rank}|"))?;
        let count = order.partition_point(|(other, _)| *other >= score);
        client.expect(&format!("ZCOUNT board {score} +inf"), &format!(":{count}|"))?;
        client.expect("SCARD set", &format!(":{MEMBERS}|"))?;
        client.expect("HSCAN hash 0 COUNT 10", "*2|")?;
        commands += 5;
    }
    Ok(commands)
}

/// Checks that no node moves a whole collection for a pipeline, script or transaction that touches a few members.
fn check_pipelines_and_scripts(cluster: &TestCluster, clients: &mut [RawClient]) -> anyhow::Result<()> {
    let mut failures = Vec::new();
    for (at, client) in clients.iter_mut().enumerate() {
        let ranges = pipeline(20, |rank| format!("ZRANGE board {rank} {}", rank + 199));
        let range_replies =
            ranges.lines().map(|line| client.query(line)).collect::<anyhow::Result<String>>()?;
        let top_ten = client.query("ZREVRANGE board 0 9")?;
        let tens = client.query(&pipeline(40, |rank| format!("ZREVRANGE board {rank} {}", rank + 9)))?;
        let mut check = |commands: &str, expected: &str| -> anyhow::Result<()> {
            let before = cluster.proxy().sent_bytes();
            client.expect(commands, expected)?;
            let sent = cluster.proxy().sent_bytes() - before;
            if sent >= VALUE_BYTES {
                failures.push(format!("{sent} bytes at node {at}: {commands:.200}"));
            }
            Ok(())
        };
        check("MEMORY USAGE set", ":")?;
        check(&ranges, &range_replies)?;
        check(&pipeline(20, |_| "ZRANGE board 0 199".to_owned()), "*200|")?;
        check(&pipeline(23, |_| "SRANDMEMBER set 20".to_owned()), "*20|")?;
        check("ZRANGESTORE top board 0 9 REV\nZREVRANGE top 0 -1", &format!(":10|{top_ten}"))?;
        let ranks = pipeline(100, |number| format!("ZRANK board {}", name(number)));
        check(&format!("MULTI\n{ranks}\nEXEC"), &format!("+OK|{}*100|:", "+QUEUED|".repeat(100)))?;
        check(&pipeline(60, |score| format!("ZRANGEBYSCORE board {score} {}", score + 12)), "*")?;

        let ten = eval_ro("return redis.call('ZREVRANGE', KEYS[1], ARGV[1], ARGV[1] + 9)", "board");
        check(&pipeline(33, |_| format!("{ten} 0")), &top_ten.repeat(33))?;
        check(&pipeline(40, |rank| format!("{ten} {rank}")), &tens)?;
        for (command, key) in [("SRANDMEMBER", "set"), ("HRANDFIELD", "hash"), ("ZRANDMEMBER", "board")] {
            let sample = format!("table.concat(redis.call('{command}', KEYS[1], 4))");
            let samples_differ = eval_ro(&format!("return {sample} ~= {sample}"), key);
            check(&pipeline(20, |_| samples_differ.clone()), &":1|".repeat(20))?;
        }
        let until_now = "return redis.call('ZCOUNT', KEYS[1], 0, table.concat(redis.call('TIME'), '.'))";
        check(&eval_ro(until_now, "board"), &format!(":{MEMBERS}|"))?;
        let wait = "local start = redis.call('TIME')[2] repeat until redis.call('TIME')[2] ~= start \
                    return redis.call('ZCARD', KEYS[1])";
        check(&eval_ro(wait, "board"), &format!(":{MEMBERS}|"))?;

        let field = name(at);
        check(&format!("WATCH hash\nHEXISTS hash {field}"), "+OK|:1|")?;
        check(&format!("MULTI\nHSET hash {field} 1\nHLEN hash\nEXEC"), "+OK|+QUEUED|+QUEUED|*2|:0|")?;
        check(&format!("EVAL return(redis.call('HINCRBY',KEYS[1],ARGV[1],1)) 1 hash {field}"), ":2|")?;
    }
    ensure!(failures.is_empty(), "whole collections were sent: {failures:#?}");
    Ok(())
}

fn pipeline(count: usize, command: impl Fn(usize) -> String) -> String {
    (0..count).map(command).collect::<Vec<_>>().join("\n")
}

fn eval_ro(source: &str, key: &str) -> String {
    format!("EVAL_RO {} 1 {key}", source.replace(' ', "_SP_"))
}

fn check_first_patch_adds_to_memory_usage(client: &mut RawClient) -> anyhow::Result<()> {
    let mut usage_after = |members: &str| -> anyhow::Result<usize> {
        client.expect(&format!("SADD growing {members}"), ":")?;
        Ok(client.query("MEMORY USAGE growing")?.trim_matches([':', '|']).parse()?)
    };
    let base = usage_after(&(0..500).map(name).collect::<Vec<_>>().join(" "))?;
    let patched = usage_after(&name(500))?;
    ensure!(500 * NAME_BYTES < base && base < patched, "the usage went from {base} to {patched} bytes");
    Ok(())
}

/// Reads each page at another node, and replaces a member after it with the commands from `replace`.
fn scan_during_changes(
    clients: &mut [RawClient],
    scan: &str,
    replace: fn(&str, &str) -> String,
) -> anyhow::Result<()> {
    let mut members: BTreeSet<_> = (0..MEMBERS).map(name).collect();
    let mut unseen = members.clone();
    let mut cursor = "0".to_owned();
    for page in 0..MEMBERS {
        let mut reply = clients[page % NODES].strings(&format!("{scan} {cursor} COUNT 200"))?.into_iter();
        cursor = reply.next().context("the reply has no cursor")?;
        ensure!(reply.len() < MEMBERS / 4, "{scan} returned {} strings in one page", reply.len());
        // The values of a hash are shorter than its names.
        for member in reply.filter(|string| string.len() == NAME_BYTES) {
            ensure!(members.contains(&member), "{scan} returned the absent member {member}");
            unseen.remove(&member);
        }
        if cursor == "0" {
            break;
        }
        let old = name(page);
        let new = name(MEMBERS + page);
        clients[(page + 2) % NODES].expect(&replace(&old, &new), ":1|:1|")?;
        members.remove(&old);
        unseen.remove(&old);
        members.insert(new);
    }
    ensure!(cursor == "0" && unseen.is_empty(), "{scan} left out {} members", unseen.len());
    Ok(())
}

/// Reads the whole leaderboard through `client`, which must be the first read at node 0.
fn check_no_conflict_is_shown(cluster: &TestCluster, client: &mut RawClient) -> anyhow::Result<()> {
    client.expect("ZSCAN board 0", "*2|")?;
    wait_for("the read is counted with one sibling", || {
        cluster.http(0).stat("gets_by_siblings_total/1").is_ok_and(|gets| gets > 0)
    })?;
    wait_for("gramme explain shows patches", || {
        cluster.admin(0, &["explain", "0/board"]).is_ok_and(|text| text.contains("+ patch"))
    })
}
