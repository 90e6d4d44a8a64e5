//! Commands are answered as Redis 7.0.15 answered them (`replies.txt`, with RESP3 after `[3]`), and the same keys are there over
//! HTTP, in exports and in backups.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use serde_json::json;

use super::raw::Raw;
use crate::cluster::dev::Dev;
use crate::cluster::programs::Programs;
use crate::run::{output, text};

const REFUSED: &str = "is not supported by Gramme";
/// Commands that are answered otherwise, with a part of the reply. `docs/redis.md` names them.
const OTHERWISE: [(&str, &str); 16] = [
    ("CLIENT ID", ":"),
    ("CLIENT INFO", " name=a "),
    ("CLIENT SETINFO", "+OK"),
    ("CLIENT NO-TOUCH", "+OK"),
    ("COMMAND COUNT", ":"),
    ("COMMAND DOCS", "0|"),
    ("COMMAND INFO get", "|+readonly|:1|:1|:1|"),
    ("TIME", "*2|$10|"),
    ("EVAL ", REFUSED),
    ("SCRIPT", REFUSED),
    ("SUBSCRIBE", REFUSED),
    ("PSUBSCRIBE", REFUSED),
    ("PU", REFUSED),
    ("OBJECT", REFUSED),
    ("DEBUG", REFUSED),
    ("WAIT", REFUSED),
];
/// Redis promises no order in the replies of these.
const UNORDERED: [&str; 4] = ["KEYS", "SCAN", "SMEMBERS", "HSCAN"];

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    let dev = Dev::found(&programs.gramme, 3)?;
    [2, 3].into_iter().try_for_each(|version| as_redis(&dev, version))?;
    pipelines(&dev)?;
    scans(&dev)?;
    over_http(&dev)?;
    copies(programs, &dev)
}

fn as_redis(dev: &Dev, version: u8) -> anyhow::Result<()> {
    let mut client = Raw::connect(dev.redis(0))?;
    client.expect(&format!("HELLO {version}"), if version == 2 { "*14|" } else { "%7|" })?;
    let mut lines = include_str!("replies.txt").lines();
    while let Some((command, replies)) = lines.next().and_then(|line| line.split_once(" => ")) {
        let (two, three) = replies.split_once("    [3] ").unwrap_or((replies, replies));
        let (wanted, mut reply) = (if version == 2 { two } else { three }, client.ask(command)?);
        match command {
            "QUIT" => reply += &client.reply()?,
            // What a subscriber is answered.
            "SUBSCRIBE ch" => drop(lines.find(|line| line.starts_with("UNSUBSCRIBE"))),
            _ => {}
        }
        let is_right = match OTHERWISE.iter().find(|(other, _)| command.starts_with(other)) {
            Some((_, part)) => reply.contains(part),
            None if UNORDERED.iter().any(|name| command.starts_with(name)) => {
                sorted(&reply) == sorted(wanted)
            }
            // Time has passed.
            None if wanted == ":100|" => (1..=100).any(|left| reply == format!(":{left}|")),
            None => reply == wanted,
        };
        ensure!(is_right, "RESP{version} {command}: {reply}, and not {wanted}");
    }
    Ok(())
}

fn sorted(reply: &str) -> Vec<&str> {
    let mut lines: Vec<_> = reply.split('|').collect();
    lines.sort_unstable();
    lines
}

fn pipelines(dev: &Dev) -> anyhow::Result<()> {
    let mut client = Raw::connect(dev.redis(1))?;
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

/// A cursor holds at every node, and each key comes once.
fn scans(dev: &Dev) -> anyhow::Result<()> {
    let all = br#"{"props": {"w": "all"}}"#;
    dev.http(0)
        .send("PUT", "/types/redis/buckets/2/props", &[("content-type", "application/json")], all)?
        .is(204)?;
    let pairs: String = (0..500).map(|number| format!(" k{number} v")).collect();
    Raw::connect(dev.redis(0))?
        .expect(&format!("SELECT 2\nMSET{pairs}\nSADD ks m\nDBSIZE"), "+OK|+OK|:1|:501|")?;
    let (mut cursor, mut seen) = ("0".to_owned(), BTreeSet::new());
    for page in 0.. {
        let reply = Raw::connect(dev.redis(page % 3))?
            .ask(&format!("SELECT 2\nSCAN {cursor} COUNT 50 TYPE string"))?;
        ensure!(
            reply.split('|').filter(|line| line.starts_with('k')).all(|key| seen.insert(key.to_owned())),
            "a key comes twice"
        );
        reply.split('|').nth(3).context("a cursor")?.clone_into(&mut cursor);
        if cursor == "0" {
            ensure!(seen.len() == 500 && page > 3, "{} keys in {page} pages", seen.len());
            break;
        }
    }
    Raw::connect(dev.redis(1))?.expect("SELECT 2\nFLUSHDB\nDBSIZE\nSELECT 1\nEXISTS n", "+OK|+OK|:0|+OK|:1|")
}

fn over_http(dev: &Dev) -> anyhow::Result<()> {
    let (http, mut client) = (dev.http(0), Raw::connect(dev.redis(0))?);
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
    post("ann", r#"{"set": {"Zg==": "/w=="}, "increment_fields": {"bg==": 2}, "base64": true}"#)?.is(200)?;
    post("cart", r#"{"increment": 1}"#)?.fails(409, "wrong-type")?;
    post("cart", r#"{"increment": 1, "add": ["a"]}"#)?.fails(400, "bad-operation")?;
    client.expect("SADD cart c\nINCR views\nHGET ann n\nSET plain x", ":1|:6|$1|2|+OK|")?;
    http.get(&path("cart"))?
        .header_is("content-type", "application/json")?
        .body_is(br#"{"members":["a","b","c"]}"#)?;
    http.get(&path("views"))?.body_is(b"6")?;
    ensure!(
        http.get(&path("ann"))?.json()?
            == json!({ "fields": { "Zg==": "/w==", "bg==": "Mg==" }, "base64": true })
    );
    http.get(&path("plain"))?.header_is("content-type", "application/octet-stream")?.body_is(b"x")?;
    http.put(&path("plain"), &[], b"7")?.is(204)?;
    client.expect("INCR plain", ":8|")?;
    http.send("DELETE", &path("plain"), &[], b"")?.is(204)?;
    client.expect("EXISTS plain", ":0|")
}

/// Values and deadlines come back from a backup, and from an export.
fn copies(programs: &Programs, dev: &Dev) -> anyhow::Result<()> {
    let node = dev.node(0)["http"].as_str().context("an address")?;
    let gramme = |args: &[&str]| output(text(&programs.gramme)?, &[args, &["--node", node]].concat());
    let (backup, export) = (dev.state.path().join("backup"), dev.state.path().join("export"));
    gramme(&["backup", text(&backup)?])?;
    std::fs::write(&export, gramme(&["export"])?)?;
    let (mut client, reads) = (
        Raw::connect(dev.redis(0))?,
        "SMEMBERS cart\nPEXPIRETIME cart\nGET views\nHSTRLEN ann f\nHGET ann n",
    );
    let before = client.ask(reads)?;
    for back in [["restore", text(&backup)?], ["import", text(&export)?]] {
        client.expect("DEL cart views ann", ":3|")?;
        gramme(&back)?;
        client.expect(reads, &before)?;
    }
    Ok(())
}
