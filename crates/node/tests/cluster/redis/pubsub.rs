//! Tests publish/subscribe across nodes, `CLIENT LIST` and `CLIENT KILL`.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use gramme_testkit::redis::{RawClient, overflow_subscriber, receive, subscribe};
use gramme_testkit::{Endpoint, TestCluster, supervise, wait_for};

use super::log_in;

/// The steps of the differential test, each with the index of its connection. Connection 0 subscribes.
const STEPS: [(usize, &str); 20] = [
    (0, "UNSUBSCRIBE\nPUNSUBSCRIBE\nSUNSUBSCRIBE\nUNSUBSCRIBE a b\nSUBSCRIBE"),
    (0, "PUBLISH a early\nSUBSCRIBE a b a\nPSUBSCRIBE a*\nSSUBSCRIBE a"),
    (0, "PING\nGET missing\nCLIENT GETNAME\nGET\nNOSUCH"),
    (1, "PUBLISH a one\nPUBLISH ab two\nPUBLISH c three\nSPUBLISH a four\nPUBLISH a"),
    (1, "PUBSUB NUMSUB a c a\nPUBSUB NUMSUB\nPUBSUB NUMPAT\nPUBSUB CHANNELS b*\nPUBSUB CHANNELS x"),
    (1, "PUBSUB SHARDCHANNELS\nPUBSUB SHARDNUMSUB a b"),
    (1, "PUBSUB\nPUBSUB NUMPAT x\nPUBSUB CHANNELS a b\nPUBSUB NOSUCH"),
    (1, "MULTI\nINCR published\nPUBLISH b five\nDEL published\nEXEC"),
    (1, "MULTI\nPUBLISH b never\nDISCARD"),
    (1, "WATCH published\nMULTI\nPUBLISH b six\nGET published\nEXEC"),
    (1, "WATCH published\nSET published 1\nMULTI\nPUBLISH b never\nEXEC\nDEL published"),
    (1, "SELECT 1\nPUBLISH b seven"),
    (0, "UNSUBSCRIBE a c\nUNSUBSCRIBE\nUNSUBSCRIBE"),
    (1, "PUBLISH a eight\nCLIENT KILL ID 0\nCLIENT KILL 192.0.2.1:1\nCLIENT KILL TYPE master"),
    (1, "CLIENT KILL TYPE x\nCLIENT KILL a b\nCLIENT KILL\nCLIENT LIST TYPE x"),
    (0, "PUNSUBSCRIBE\nGET missing"),
    (0, "SUNSUBSCRIBE\nGET missing"),
    (0, "SUBSCRIBE a\nRESET"),
    (1, "PUBLISH a nine\nPUBSUB CHANNELS\nPUBSUB NUMPAT"),
    (0, "GET missing"),
];

/// Checks that a node and a Redis server have the same replies and messages.
pub(super) fn compare(node: &Endpoint, reference: &Endpoint, version: u8) -> anyhow::Result<()> {
    let (actual, expected) = (transcript(node, version)?, transcript(reference, version)?);
    for (((_, commands), actual), expected) in STEPS.iter().zip(actual).zip(expected) {
        ensure!(actual == expected, "RESP{version} {commands:?}: got {actual}, expected {expected}");
    }
    Ok(())
}

/// Runs `STEPS`, and returns everything that each step's connection received.
fn transcript(address: &Endpoint, version: u8) -> anyhow::Result<Vec<String>> {
    let mut clients = [RawClient::connect(address)?, RawClient::connect(address)?];
    for client in &mut clients {
        client.query(&format!("HELLO {version}"))?;
    }
    let mut transcript = Vec::new();
    for (at, commands) in STEPS {
        clients[at].send(&format!("{commands}\nPING end"))?;
        let mut received = String::new();
        while !received.ends_with("|end|") && !received.ends_with("<CLOSED>") {
            received += &clients[at].reply()?;
        }
        transcript.push(received);
    }
    Ok(transcript)
}

#[test]
fn messages_reach_subscribers_on_other_nodes() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    let (mut publisher, mut named) = (RawClient::connect(dev.redis(0))?, subscribe(dev.redis(1), "news")?);
    let mut by_pattern = RawClient::connect(dev.redis(2))?;
    by_pattern.query("HELLO 3")?;
    by_pattern.expect("PSUBSCRIBE n*", ">3|$10|psubscribe|$2|n*|:1|")?;
    publisher.expect(
        "PUBSUB NUMSUB news x\nPUBSUB NUMPAT\nPUBSUB CHANNELS",
        "*4|$4|news|:1|$1|x|:0|:1|*1|$4|news|",
    )?;
    publisher.expect("MULTI\nPUBLISH news k\nSET k v\nEXEC", "+OK|+QUEUED|+QUEUED|*2|:0|+OK|")?;
    ensure!(named.reply()? == "*3|$7|message|$4|news|$1|k|");
    ensure!(by_pattern.reply()? == ">4|$8|pmessage|$2|n*|$4|news|$1|k|");
    by_pattern.expect("GET k", "$1|v|")?;
    for (end, reply) in [("UNSUBSCRIBE a", ">3|$11|unsubscribe|"), ("RESET", "+RESET|")] {
        let mut own = RawClient::connect(dev.redis(0))?;
        own.query("HELLO 3")?;
        own.send(&format!("SUBSCRIBE a\nPUBLISH a x\n{end}"))?;
        for expected in [">3|$9|subscribe|", ":1|", ">3|$7|message|$1|a|$1|x|", reply] {
            let received = own.reply()?;
            ensure!(received.starts_with(expected), "before {end}: got {received}, expected {expected}");
        }
    }
    // None of these commands publishes anything.
    publisher.expect("EVAL redis.call('publish','news','never') 0", "-UNSUPPORTED 'eval|publish'")?;
    publisher.expect(&format!("PUBLISH news {}", "x".repeat(60 << 10)), "-TOOLARGE ")?;
    publisher.expect("WATCH k\nSET k w\nMULTI\nPUBLISH news never\nEXEC", "+OK|+OK|+OK|+QUEUED|*-1|")?;
    publisher
        .expect("WATCH k\nMULTI\nPUBLISH news last\nDEL k\nEXEC", "+OK|+OK|+QUEUED|+QUEUED|*2|:0|:1|")?;
    ensure!(receive(&mut named)? == "last");
    let secret = dev.redis(1).secret.as_deref().unwrap_or_default();
    named.expect(&format!("RESET\nAUTH {secret}\nGET k"), "+RESET|+OK|$-1|")
}

#[test]
fn killed_client_receives_the_replies_of_applied_commands() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    let (mut operator, mut subscriber) = (RawClient::connect(dev.redis(0))?, subscribe(dev.redis(0), "a")?);
    let list = operator.query("CLIENT LIST TYPE pubsub")?;
    ensure!(list.matches("addr=").count() == 2 && list.contains(" flags=P db=0 sub=1 "), "{list}");
    operator.expect("CLIENT KILL TYPE pubsub\nCLIENT KILL 192.0.2.1:1", ":1|-ERR No such client|")?;
    ensure!(subscriber.reply()? == "<CLOSED>");
    // Every increment that is applied has a reply.
    let mut writer = RawClient::connect(dev.redis(0))?;
    let id = writer.query("CLIENT ID")?;
    writer.send(&"INCR killed\n".repeat(2_000))?;
    ensure!(writer.reply()? == ":1|");
    operator.expect(&format!("CLIENT KILL ID {}", id.trim_matches([':', '|'])), ":1|")?;
    let mut replies = 1;
    while writer.reply()? != "<CLOSED>" {
        replies += 1;
    }
    operator.expect("INCRBY killed 0", &format!(":{replies}|"))
}

#[test]
fn subscriber_that_never_reads_is_disconnected() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    let mut other = subscribe(dev.redis(1), "other")?;
    overflow_subscriber(&dev, || Ok(()))?;
    wait_for("the backlog is freed", || {
        dev.http(1).stat("pubsub_backlog_bytes").is_ok_and(|bytes| bytes == 0)
    })?;
    other.expect("PING", "*2|$4|pong|")
}

/// Checks that the numbered messages of three publishers arrive in order and at most once while a node restarts.
#[test]
fn messages_stay_in_order_during_a_restart() -> anyhow::Result<()> {
    supervise!();
    let mut dev = TestCluster::start(3)?;
    let addresses = [0, 1, 2].map(|at| dev.redis(at).to_owned());
    let (mut subscriber, is_done) = (subscribe(&addresses[0], "numbers")?, AtomicBool::new(false));
    let publish = |at: usize| {
        let mut client = RawClient::connect(&addresses[at]).ok();
        for number in (1_u64..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            let reply = client.as_mut().map(|client| client.query(&format!("PUBLISH numbers {at}-{number}")));
            if !matches!(reply, Some(Ok(reply)) if reply.starts_with(':')) {
                client = RawClient::connect(&addresses[at]).ok();
            }
            // This limits the load.
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
    };
    let mut last = [0_u64; 3];
    // Receives messages up to the first one that node 2 publishes after `marker`.
    let mut receive_past = |marker: &str| -> anyhow::Result<()> {
        let (mut is_sent, mut is_past) = (false, false);
        loop {
            let payload = receive(&mut subscriber)?;
            let Some((at, number)) = payload.split_once('-') else {
                is_past |= payload == marker;
                continue;
            };
            let (at, number) = (at.parse::<usize>()?, number.parse::<u64>()?);
            ensure!(number > last[at], "message {payload} arrived after number {}", last[at]);
            last[at] = number;
            if at == 2 && is_past {
                return Ok(());
            }
            if !std::mem::replace(&mut is_sent, true) {
                RawClient::connect(&addresses[2])?.expect(&format!("PUBLISH numbers {marker}"), ":")?;
            }
        }
    };
    std::thread::scope(|scope| {
        for at in 0..3 {
            let publish = &publish;
            scope.spawn(move || publish(at));
        }
        let result = receive_past("before")
            .and_then(|()| dev.kill(2))
            .and_then(|()| dev.restart(2))
            .and_then(|()| dev.wait_until_ready())
            .and_then(|()| receive_past("after"));
        is_done.store(true, Ordering::Relaxed);
        result
    })
}

#[test]
fn subscribers_and_publishers_need_permission() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    let mut root = log_in(&dev, 0, &["root", "--role", "admin"])?;
    let mut reader = log_in(&dev, 0, &["reader", "--role", "read", "--bucket", "1"])?;
    let list = reader.query("CLIENT LIST")?;
    ensure!(!list.contains("user=root") && root.query("CLIENT LIST")?.contains("user=reader"), "{list}");
    reader.expect("CLIENT KILL USER root\nSELECT 1\nPUBLISH a m", ":0|+OK|-NOPERM ")?;
    reader.expect("SUBSCRIBE a", "*3|")?;
    root.expect("PUBLISH a hidden\nSELECT 1\nPUBLISH a visible", ":0|+OK|:1|")?;
    ensure!(receive(&mut reader)? == "visible");
    dev.admin(0, &["user", "remove", "reader"])?;
    root.query("PUBLISH a revoked")?;
    ensure!(reader.reply()? == "<CLOSED>");
    Ok(())
}
