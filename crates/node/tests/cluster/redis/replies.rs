//! Tests that Gramme's replies match those of Redis 7.0.15, and that Redis keys are accessible over HTTP, in
//! exports and in backups.
//!
//! `replies.txt` contains the recorded replies. A RESP3 reply follows `[3]` if it differs from the RESP2
//! reply.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, supervise};
use serde_json::json;
use xtask::run::text;

const UNSUPPORTED: &str = "is not supported by Gramme";
/// The commands whose replies differ from Redis, each with a substring of the expected reply.
/// `docs/redis-clients.md` lists the differences.
const DIFFERENT_REPLIES: [(&str, &str); 12] = [
    ("CLIENT ID", ":"),
    ("CLIENT INFO", " name=a "),
    ("CLIENT SETINFO", "+OK"),
    ("CLIENT NO-TOUCH", "+OK"),
    ("COMMAND COUNT", ":"),
    ("COMMAND DOCS", "0|"),
    ("COMMAND INFO get", "|+readonly|:1|:1|:1|"),
    ("TIME", "*2|$10|"),
    ("SCRIPT LOAD", "-ERR Error compiling script"),
    ("OBJECT", UNSUPPORTED),
    ("DEBUG", UNSUPPORTED),
    ("WAIT", UNSUPPORTED),
];
/// The commands for which Redis does not guarantee the order of the reply's elements.
const UNORDERED: [&str; 4] = ["KEYS", "SCAN", "SMEMBERS", "HSCAN"];

#[test]
fn resp2_replies_match_redis() -> anyhow::Result<()> {
    supervise!();
    as_redis(2)
}

#[test]
fn resp3_replies_match_redis() -> anyhow::Result<()> {
    supervise!();
    as_redis(3)
}

fn as_redis(version: u8) -> anyhow::Result<()> {
    // The replies were recorded from a server without a password.
    let dev = TestCluster::builder(3).plaintext().start()?;
    // Each version uses another node, so at least one of them forwards each command to its coordinator.
    let at = usize::from(version - 2);
    let mut client = RawClient::connect(dev.redis(at))?;
    client.expect(&format!("HELLO {version}"), if version == 2 { "*14|" } else { "%7|" })?;
    for (command, replies) in include_str!("replies.txt").lines().map_while(|line| line.split_once(" => ")) {
        let (two, three) = replies.split_once("    [3] ").unwrap_or((replies, replies));
        let expected = if version == 2 { two } else { three };
        let mut reply = client.query(command)?;
        if command == "QUIT" {
            reply += &client.reply()?;
        }
        let is_right = match DIFFERENT_REPLIES.iter().find(|(other, _)| command.starts_with(other)) {
            Some((_, part)) => reply.contains(part),
            None if UNORDERED.iter().any(|name| command.starts_with(name)) => {
                sorted(&reply) == sorted(expected)
            }
            // The TTL may have decreased since it was set.
            None if expected == ":100|" => (1..=100).any(|left| reply == format!(":{left}|")),
            None => reply == expected,
        };
        ensure!(is_right, "RESP{version} {command}: got {reply}, expected {expected}");
    }
    let mut client = RawClient::connect(dev.redis(at))?;
    let aborted =
        "-EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command|";
    client.expect("MULTI\nEXEC x\nEXEC", &format!("+OK|{aborted}-ERR EXEC without MULTI|"))?;
    dev.http(at)
        .metric(r#"gramme_request_duration_seconds_count{interface="redis",operation="get",result="ok"}"#)?;
    Ok(())
}

fn sorted(reply: &str) -> Vec<&str> {
    let mut lines: Vec<_> = reply.split('|').collect();
    lines.sort_unstable();
    lines
}

#[test]
fn pipelined_commands_run_in_order() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    let mut client = RawClient::connect(dev.redis(1))?;
    client.expect(
        "SET p 1\nINCR p\nSET o 9\nGET p\nRENAME p o\nMGET p o",
        "+OK|:2|+OK|$1|2|+OK|*2|$-1|$1|2|",
    )?;
    client.expect(
        "MULTI\nSELECT 1\nHSET p f v\nEXPIRE p 999\nEXEC",
        "+OK|+QUEUED|+QUEUED|+QUEUED|*3|+OK|:1|:1|",
    )?;
    client.expect("RENAME p o\nHGETALL o\nPERSIST o", "+OK|*2|$1|f|$1|v|:1|")?;
    client.expect(&"INCR n\n".repeat(1_000), &(1..=1_000).map(|sum| format!(":{sum}|")).collect::<String>())
}

/// Checks that a `SCAN` cursor fits in 53 bits and is valid on every node, and that a scan returns each key exactly once.
#[test]
fn scan_continues_on_any_node() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    RawClient::connect(dev.redis(1))?.expect("SELECT 1\nINCR n", "+OK|:1|")?;
    let all = br#"{"props": {"w": "all"}}"#;
    dev.http(0)
        .send("PUT", "/types/redis/buckets/2/props", &[("content-type", "application/json")], all)?
        .assert_status(204)?;
    let pairs: String = (0..500).map(|number| format!(" k{number} v")).collect();
    RawClient::connect(dev.redis(0))?
        .expect(&format!("SELECT 2\nMSET{pairs}\nSADD ks m\nDBSIZE"), "+OK|+OK|:1|:501|")?;
    let mut cursor = "0".to_owned();
    let mut seen = BTreeSet::new();
    for page in 0.. {
        let reply = RawClient::connect(dev.redis(page % 3))?
            .query(&format!("SELECT 2\nSCAN {cursor} COUNT 50 TYPE string"))?;
        ensure!(
            reply.split('|').filter(|line| line.starts_with('k')).all(|key| seen.insert(key.to_owned())),
            "SCAN returned a key twice"
        );
        reply.split('|').nth(3).context("the reply has no cursor")?.clone_into(&mut cursor);
        ensure!(cursor.parse::<u64>()? < 1 << 53, "the cursor {cursor} does not fit in a double");
        if cursor == "0" {
            ensure!(seen.len() == 500 && page > 3, "{} keys in {page} pages", seen.len());
            break;
        }
    }
    RawClient::connect(dev.redis(1))?
        .expect("SELECT 2\nFLUSHDB\nDBSIZE\nSELECT 1\nEXISTS n", "+OK|+OK|:0|+OK|:1|")
}

#[test]
fn keys_are_accessible_over_http_and_in_backups() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    over_http(&dev)?;
    backup_and_export(&dev)
}

fn over_http(dev: &TestCluster) -> anyhow::Result<()> {
    let http = dev.http(0);
    let mut client = RawClient::connect(dev.redis(0))?;
    let path = |key: &str| format!("/types/redis/buckets/0/keys/{key}");
    let post = |key, body: &str| {
        http.send(
            "POST",
            &path(key),
            &[("content-type", "application/json"), ("x-gramme-expires", "999")],
            body.as_bytes(),
        )
    };
    ensure!(
        post("cart", r#"{"add": ["a", "b"], "remove": ["c"]}"#)?.json()? == json!({ "add": 2, "remove": 0 })
    );
    ensure!(post("views", r#"{"increment": 5}"#)?.json()? == json!({ "increment": 5 }));
    post("ann", r#"{"set": {"Zg==": "/w=="}, "increment_fields": {"bg==": 2}, "base64": true}"#)?
        .assert_status(200)?;
    post("cart", r#"{"increment": 1}"#)?.assert_error(409, "wrong-type")?;
    post("cart", r#"{"increment": 1, "add": ["a"]}"#)?.assert_error(400, "bad-operation")?;
    client.expect("SADD cart c\nINCR views\nHGET ann n\nSET plain x", ":1|:6|$1|2|+OK|")?;
    http.get(&path("cart"))?
        .assert_header("content-type", "application/json")?
        .assert_body(br#"{"members":["a","b","c"]}"#)?;
    http.get(&path("views"))?.assert_body(b"6")?;
    let scores = r#"{"set_scores": {"a": 1, "b": "inf", "c": 0}, "increment_scores": {"a": 0.5}, "remove_scores": ["c"]}"#;
    ensure!(
        post("board", scores)?.json()?
            == json!({ "set_scores": 3, "increment_scores": { "a": 1.5 }, "remove_scores": 1 })
    );
    client
        .expect("ZINCRBY board 0.1 c\nZRANGE board 0 1 WITHSCORES", "$3|0.1|*4|$1|c|$3|0.1|$1|a|$3|1.5|")?;
    http.get(&path("board"))?.assert_body(br#"{"scores":{"a":1.5,"b":"inf","c":0.1}}"#)?;
    client.expect(
        "SADD basket b d\nSINTER cart basket\nSDIFF cart basket absent\nSUNION absent basket\nSINTER cart board",
        ":2|*1|$1|b|*2|$1|a|$1|c|*2|$1|b|$1|d|-WRONGTYPE Operation against a key holding the wrong kind of value|",
    )?;
    client.expect(
        "MULTI\nSADD basket a\nSINTERCARD 2 cart basket\nDEL basket\nEXEC",
        "+OK|+QUEUED|+QUEUED|+QUEUED|*3|:1|:2|:1|",
    )?;
    ensure!(
        http.get(&path("ann"))?.json()?
            == json!({ "fields": { "Zg==": "/w==", "bg==": "Mg==" }, "base64": true })
    );
    http.get(&path("plain"))?.assert_header("content-type", "application/octet-stream")?.assert_body(b"x")?;
    http.put(&path("plain"), &[], b"7")?.assert_status(204)?;
    client.expect("INCR plain", ":8|")?;
    http.send("DELETE", &path("plain"), &[], b"")?.assert_status(204)?;
    client.expect("EXISTS plain", ":0|")
}

/// Checks that values and expiry times are restored from a backup and from an export.
fn backup_and_export(dev: &TestCluster) -> anyhow::Result<()> {
    let backup = dev.state.path().join("backup");
    let export = dev.state.path().join("export");
    dev.run(&["backup", "--create", text(&backup)?])?;
    std::fs::write(&export, dev.run(&["export"])?)?;
    let mut client = RawClient::connect(dev.redis(0))?;
    let reads =
        "SMEMBERS cart\nPEXPIRETIME cart\nGET views\nHSTRLEN ann f\nHGET ann n\nZRANGE board 0 -1 WITHSCORES";
    let before = client.query(reads)?;
    for back in [&["restore", text(&backup)?, "--db", "0"][..], &["import", text(&export)?]] {
        client.expect("DEL cart views ann board", ":4|")?;
        dev.run(back)?;
        client.expect(reads, &before)?;
    }
    Ok(())
}
