//! Tests publish/subscribe across nodes, `CLIENT LIST` and `CLIENT KILL`.

use anyhow::ensure;
use gramme_testkit::redis::{RawClient, concurrently, receive, subscribe};
use gramme_testkit::{Endpoint, TestCluster, supervise, wait_for};
use rustix::process::Signal;

use super::log_in;

/// The steps of the differential test, each with the index of its connection. Connection 0 subscribes.
const STEPS: [(usize, &str); 22] = [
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
    (1, "EVAL redis.call('publish','b','script');redis.call('spublish','a','script') 0"),
    (
        1,
        "MULTI\nPUBLISH b 1\nEVAL redis.call('del',KEYS[2]);redis.call('publish',KEYS[1],2) 2 b published\nEXEC",
    ),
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
    let actual = transcript(node, version)?;
    let expected = transcript(reference, version)?;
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
    let mut publisher = RawClient::connect(dev.redis(0))?;
    let mut named = subscribe(dev.redis(1), "news")?;
    let mut by_pattern = RawClient::connect(dev.redis(2))?;
    by_pattern.query("HELLO 3")?;
    by_pattern.expect("PSUBSCRIBE n*", ">3|$10|psubscribe|$2|n*|:1|")?;
    publisher.expect(
        "PUBSUB NUMSUB news x\nPUBSUB NUMPAT\nPUBSUB CHANNELS",
        "*4|$4|news|:1|$1|x|:0|:1|*1|$4|news|",
    )?;
    publisher.expect("MULTI\nPUBLISH news k\nSET k v\nEXEC", "+OK|+QUEUED|+QUEUED|*2|:1|+OK|")?;
    ensure!(named.reply()? == "*3|$7|message|$4|news|$1|k|");
    ensure!(by_pattern.reply()? == ">4|$8|pmessage|$2|n*|$4|news|$1|k|");
    by_pattern.expect("GET k", "$1|v|")?;
    publisher.expect("PUBLISH nothing x\nPUBLISH other x\nSPUBLISH news x", ":1|:0|:0|")?;
    ensure!(receive(&mut by_pattern)? == "x");
    for (end, reply) in [("UNSUBSCRIBE a", ">3|$11|unsubscribe|"), ("RESET", "+RESET|")] {
        let mut own = RawClient::connect(dev.redis(0))?;
        own.query("HELLO 3")?;
        own.send(&format!("SUBSCRIBE a\nPUBLISH a x\n{end}"))?;
        for expected in [">3|$9|subscribe|", ":1|", ">3|$7|message|$1|a|$1|x|", reply] {
            let received = own.reply()?;
            ensure!(received.starts_with(expected), "before {end}: got {received}, expected {expected}");
        }
    }
    let largest = "0123456789abcdef".repeat(1 << 16);
    publisher.expect(&format!("PUBLISH news {largest}\nPUBLISH news small"), ":1|:1|")?;
    for subscriber in [&mut named, &mut by_pattern] {
        ensure!(receive(subscriber)? == largest && receive(subscriber)? == "small");
    }
    (0..3).try_for_each(|at| scripts_publish(&mut RawClient::connect(dev.redis(at))?, &mut named))?;
    // None of these commands publishes anything.
    publisher.expect(&format!("PUBLISH news {largest}x"), "-TOOLARGE ")?;
    publisher.expect("WATCH k\nSET k w\nMULTI\nPUBLISH news never\nEXEC", "+OK|+OK|+OK|+QUEUED|*-1|")?;
    publisher
        .expect("WATCH k\nMULTI\nPUBLISH news last\nDEL k\nEXEC", "+OK|+OK|+QUEUED|+QUEUED|*2|:1|:1|")?;
    ensure!(receive(&mut named)? == "last");
    let secret = dev.redis(1).secret.as_deref().unwrap_or_default();
    named.expect(&format!("RESET\nAUTH {secret}\nGET k"), "+RESET|+OK|$-1|")
}

/// Checks that the messages of scripts arrive once and in order, unless a script's writes are discarded.
fn scripts_publish(client: &mut RawClient, subscriber: &mut RawClient) -> anyhow::Result<()> {
    let publish = "redis.call('publish','news',ARGV[1])";
    let write = format!("redis.call('incr',KEYS[1]);{publish}");
    client.expect(&format!("EVAL {write};redis.call('get','other') 1 n never"), "-UNSUPPORTED ")?;
    client.expect(&format!("EVAL_RO {publish} 1 n never"), "-ERR Write commands")?;
    let flood = "local_SP_s=('x'):rep(5e4)for_SP_i=1,1e5_SP_do_SP_redis.call('publish','news',s)end";
    client.expect(&format!("EVAL {flood} 1 n"), "-TOOLARGE ")?;
    let aborted = "EVAL redis.call('get',KEYS[1]);redis.call('get','other') 1 n";
    client.query(&format!("MULTI\nEVAL {write} 1 n never\n{aborted}\nEXEC"))?;
    client.query(&format!("WATCH n\nINCR n\nMULTI\nEVAL {write} 1 n never\nEXEC"))?;
    // This script starts again on the thread for slow scripts.
    let slow = "local_SP_t=os.clock()repeat_SP_until_SP_os.clock()>t+0.05";
    for commands in [
        format!("EVAL {write} 1 n 1\nPUBLISH news 2\nEVAL {publish} 0 3"),
        format!("EVAL {publish};{write};{slow} 1 n 4\nEVAL {write};error() 1 n 5"),
        format!("MULTI\nPUBLISH news 6\nEVAL {publish} 0 7\nEVAL {write} 1 n 8\nGET n\nEXEC"),
        format!("WATCH n\nMULTI\nEVAL {write} 1 n 9\nPUBLISH news a\nEVAL {publish} 0 b\nEXEC"),
    ] {
        client.query(&commands)?;
    }
    let received = (0..12).map(|_| receive(subscriber)).collect::<anyhow::Result<String>>()?;
    ensure!(received == "1234456789ab", "{received}");
    Ok(())
}

#[test]
fn killed_client_receives_the_replies_of_applied_commands() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    let mut operator = RawClient::connect(dev.redis(0))?;
    let mut subscriber = subscribe(dev.redis(0), "a")?;
    for command in ["CLIENT KILL TYPE pubsub", "SLOWLOG RESET"] {
        operator.expect(
            &format!("MULTI\n{command}\nDISCARD"),
            "+OK|-ERR Command not allowed inside a transaction|+OK|",
        )?;
    }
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
fn flood_keeps_messages_in_order_and_fails_no_write() -> anyhow::Result<()> {
    const MESSAGES: usize = 1_000;
    supervise!();
    let cluster = TestCluster::start(3)?;
    let subscribers =
        (0..3).map(|at| subscribe(cluster.redis(at), "numbers")).collect::<Result<Vec<_>, _>>()?;
    let _stuck = subscribe(cluster.redis(0), "flood")?;
    let flood = format!("PUBLISH flood {}\n", "x".repeat(1_000)).repeat(100);
    concurrently(0..3, |at| {
        let mut client = RawClient::connect(cluster.redis(at))?;
        for number in 0..MESSAGES {
            client.expect(&format!("PUBLISH numbers {at}-{number}"), ":1|")?;
            if number % 100 == 0 {
                client.expect(&flood, ":")?;
                client.expect("SET k v", "+OK|")?;
            }
        }
        Ok(())
    })?;
    for mut subscriber in subscribers {
        let received = (0..3 * MESSAGES).map(|_| receive(&mut subscriber)).collect::<Result<Vec<_>, _>>()?;
        for prefix in ["0-", "1-", "2-"] {
            let numbers =
                received.iter().filter_map(|message| message.strip_prefix(prefix)?.parse::<usize>().ok());
            ensure!(numbers.eq(0..MESSAGES), "{received:?}");
        }
    }
    Ok(())
}

/// Publishes at node 0 until node 1 disconnects a subscriber that never reads, and checks that its backlog is bounded.
fn overflow_subscriber(dev: &TestCluster) -> anyhow::Result<()> {
    const MAX_BACKLOG_BYTES: u64 = 16 << 20;
    let mut publisher = RawClient::connect(dev.redis(0))?;
    let _stuck = subscribe(dev.redis(1), "stuck")?;
    let batch = format!("PUBLISH stuck {}\n", "x".repeat(10_000)).repeat(25);
    for _ in 0..400 {
        publisher.query(&batch)?;
        let is_closed = publisher.query("PUBSUB NUMSUB stuck")?.ends_with(":0|");
        ensure!(dev.http(1).stat("pubsub_backlog_bytes")? < MAX_BACKLOG_BYTES);
        if is_closed && dev.http(1).stat("client_rejections_total/slow_client")? > 0 {
            return Ok(());
        }
    }
    anyhow::bail!("a subscriber that never reads was not disconnected")
}

#[test]
fn subscriber_that_never_reads_is_disconnected() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    let mut other = subscribe(dev.redis(1), "other")?;
    overflow_subscriber(&dev)?;
    wait_for("the backlog is freed", || {
        dev.http(1).stat("pubsub_backlog_bytes").is_ok_and(|bytes| bytes == 0)
    })?;
    other.expect("PING", "*2|$4|pong|")
}

#[test]
fn subscriber_outlasts_shutdown_of_publisher_but_not_crash() -> anyhow::Result<()> {
    supervise!();
    let mut dev = TestCluster::start(3)?;
    let mut subscriber = subscribe(dev.redis(0), "numbers")?;
    let batch: String = (0..500).map(|number| format!("PUBLISH numbers {number}\n")).collect();
    RawClient::connect(dev.redis(2))?.query(&batch)?;
    dev.stop(2, Signal::TERM)?;
    dev.restart(2)?;
    dev.wait_until_ready()?;
    // The restarted node may not be connected to the subscriber's node yet.
    RawClient::connect(dev.redis(2))?.expect("PUBLISH numbers 500", ":")?;
    for number in 0..=500 {
        ensure!(receive(&mut subscriber)? == number.to_string(), "message {number} is missing");
    }
    dev.kill(2)?;
    subscriber.wait_until_closed()?;
    ensure!(dev.http(0).stat("client_rejections_total/slow_client")? == 0);
    let mut subscriber = subscribe(dev.redis(0), "numbers")?;
    RawClient::connect(dev.redis(1))?.expect("PUBLISH numbers after", ":1|")?;
    ensure!(receive(&mut subscriber)? == "after");
    Ok(())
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
    reader.expect("EVAL redis.call('publish','a','m') 0", "-NOPERM ")?;
    reader.expect("EVAL redis.call('publish','a','m') 1 k", "-NOPERM ")?;
    reader.expect("SUBSCRIBE a", "*3|")?;
    root.expect("EVAL redis.call('publish','a','hidden') 1 k", "$-1|")?;
    root.expect("PUBLISH a hidden\nSELECT 1\nPUBLISH a visible", ":0|+OK|:1|")?;
    ensure!(receive(&mut reader)? == "visible");
    dev.admin(0, &["user", "remove", "reader"])?;
    root.query("PUBLISH a revoked")?;
    ensure!(reader.reply()? == "<CLOSED>");
    Ok(())
}
