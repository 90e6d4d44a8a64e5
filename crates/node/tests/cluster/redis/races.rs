//! Tests that commands which depend on a key's value are atomic, although their clients use different nodes.

use anyhow::{Context, ensure};
use gramme_testkit::processes::{freeze, send};
use gramme_testkit::redis::{RawClient, concurrently};
use gramme_testkit::{TestCluster, supervise, wait_for};
use rustix::process::Signal;
use xtask::cluster::parameter;

use super::connect;

/// Each race is a setup command, the commands that all clients then send at the same time, and the part of the
/// replies that exactly one client must receive. `KEY` stands for a new key, and `ME` for the client's number.
const RACES: [(&str, &str, &str); 11] = [
    ("PING", "SET KEY ME NX EX 600", "+OK|"),
    ("SET KEY token EX 600", "GETDEL KEY", "|token|"),
    ("SET KEY token EX 600", "DEL KEY", ":1|"),
    ("PING", "SADD KEY member", ":1|"),
    ("PING", "HSETNX KEY field ME", ":1|"),
    ("SET KEY token", "MULTI\nGET KEY\nDEL KEY\nEXEC", "|token|"),
    ("SET KEY token", "SET KEY ME IFEQ token", "+OK|"),
    ("SET KEY token", "DELIFEQ KEY token", ":1|"),
    ("SADD KEY token", "SPOP KEY", "|token|"),
    ("PING", "APPEND KEY ME", ":1|"),
    ("PING", "EVAL return(redis.call('EXISTS',KEYS[1])<1)and(redis.call('SET',KEYS[1],1)) 1 KEY", "+OK|"),
];

/// The commands that all clients send at the same time, each of which adds 1 to the reply of the read that
/// follows it.
const ACCUMULATIONS: [(&str, &str); 5] = [
    ("SET KEY 0 NX EX 600\nINCR KEY", "GET KEY"),
    ("APPEND KEY x", "STRLEN KEY"),
    ("INCRBYFLOAT KEY 1.0", "GET KEY"),
    ("HINCRBYFLOAT KEY field 1.0", "HGET KEY field"),
    ("EVAL return(redis.call('SET',KEYS[1],(redis.call('GET',KEYS[1])or(0))+1)) 1 KEY", "GET KEY"),
];

/// Commands with their replies. Each is sent to the next node after the previous reply has arrived.
const SEQUENCES: [&[(&str, &str)]; 6] = [
    &[("INCR KEY", ":1|"), ("INCR KEY", ":2|"), ("INCR KEY", ":3|")],
    &[("SET KEY 10", "+OK|"), ("INCR KEY", ":11|"), ("GET KEY", "$2|11|")],
    &[("SET KEY 0 EXAT 4000000000", "+OK|"), ("INCR KEY", ":1|"), ("EXPIRETIME KEY", ":4000000000|")],
    &[("INCR KEY", ":1|"), ("DEL KEY", ":1|"), ("INCR KEY", ":1|"), ("GET KEY", "$1|1|")],
    &[
        ("HSET KEY f old", ":1|"),
        ("DEL KEY", ":1|"),
        ("HSET KEY g new", ":1|"),
        ("HGETALL KEY", "*2|$1|g|$3|new|"),
    ],
    &[("SET KEY x", "+OK|"), ("GET KEY", "$1|x|")],
];

#[test]
fn concurrent_commands_are_atomic() -> anyhow::Result<()> {
    supervise!();
    on_clusters(|dev, rounds| {
        let mut clients = connect(dev, 0..dev.nodes())?;
        (0..rounds).try_for_each(|round| commands(&mut clients, round).context(format!("in round {round}")))
    })
}

#[test]
fn concurrent_conditional_puts_have_one_winner() -> anyhow::Result<()> {
    supervise!();
    on_clusters(|dev, rounds| {
        (0..rounds).try_for_each(|round| conditional_puts(dev, round).context(format!("in round {round}")))
    })
}

#[test]
fn watched_transactions_lose_no_increment() -> anyhow::Result<()> {
    supervise!();
    on_clusters(watched_increments)
}

/// Calls `race` with a cluster and a number of rounds, for three and for five nodes.
fn on_clusters(race: fn(&TestCluster, usize) -> anyhow::Result<()>) -> anyhow::Result<()> {
    // Without routing, more than half of all races have several winners.
    let rounds = if parameter("LONG").unwrap_or(false) { 300 } else { 15 };
    for nodes in [3, 5] {
        race(&TestCluster::start(nodes)?, rounds).with_context(|| format!("with {nodes} nodes"))?;
    }
    Ok(())
}

/// Checks that the next owner takes over when a key's first owner is frozen or killed.
#[test]
fn next_owner_takes_over_from_a_failed_coordinator() -> anyhow::Result<()> {
    supervise!();
    let mut dev = TestCluster::start(3)?;
    let explained = dev.http(0).get("/admin/explain/types/redis/0/k")?.assert_status(200)?.json()?;
    let is_first = |at: &usize| dev.node_id(*at).is_ok_and(|id| explained["coordinator"] == id);
    let owner = (0..3).find(is_first).context("the key has no owner")?;
    let mut clients = connect(&dev, (0..3).filter(|at| *at != owner))?;
    clients[0].expect("SET k 0\nINCR k", "+OK|:1|")?;

    freeze(dev.node_pid(owner))?;
    let result = continue_counting(&mut clients, 1).and_then(|()| clients[0].expect("SET k 100 XX", "+OK|"));
    send(dev.node_pid(owner), Signal::CONT)?;
    result.context("while the owner was frozen")?;
    // The owner now receives the increments that failed, and must not apply them to the new value.
    dev.wait_until_ready()?;
    RawClient::connect(dev.redis(owner))?.expect("INCR k", ":101|")?;
    clients[1].expect("INCR k", ":102|")?;

    dev.kill(owner)?;
    continue_counting(&mut clients, 102).context("after the owner was killed")
}

/// Sends `commands` from all clients before reading any reply. Returns the replies of each client.
fn at_once(clients: &mut [RawClient], commands: &str) -> anyhow::Result<Vec<String>> {
    for (number, client) in clients.iter_mut().enumerate() {
        client.send(&commands.replace(" ME", &format!(" {number}")))?;
    }
    let read =
        |client: &mut RawClient| commands.lines().map(|_| client.reply()).collect::<anyhow::Result<String>>();
    let replies = clients.iter_mut().map(read).collect::<anyhow::Result<Vec<String>>>()?;
    ensure!(
        !replies.iter().any(|reply| reply.starts_with('-') || reply.contains("|-")),
        "{commands}: {replies:?}"
    );
    Ok(replies)
}

fn commands(clients: &mut [RawClient], round: usize) -> anyhow::Result<()> {
    let count = clients.len();
    for (number, (setup, commands, prize)) in RACES.into_iter().enumerate() {
        let key = format!(" race-{round}-{number}");
        clients[round % count].query(&setup.replace(" KEY", &key))?;
        let replies = at_once(clients, &commands.replace(" KEY", &key))?;
        let winners = replies.iter().filter(|reply| reply.contains(prize)).count();
        ensure!(winners == 1, "{commands} had {winners} winners: {replies:?}");
    }
    for (number, (commands, read)) in ACCUMULATIONS.into_iter().enumerate() {
        let key = format!(" sum-{round}-{number}");
        at_once(clients, &commands.replace(" KEY", &key))?;
        let sum = clients[round % count].query(&read.replace(" KEY", &key))?;
        ensure!(
            [format!(":{count}|"), format!("$1|{count}|")].contains(&sum),
            "{commands} added up to {sum}"
        );
    }
    for (number, sequence) in SEQUENCES.into_iter().enumerate() {
        let key = format!(" sequence-{round}-{number}");
        for (step, (command, reply)) in sequence.iter().enumerate() {
            clients[(round + step) % count].expect(&command.replace(" KEY", &key), reply)?;
        }
    }
    Ok(())
}

/// Checks that exactly one of the concurrent HTTP requests with the same precondition succeeds.
fn conditional_puts(dev: &TestCluster, round: usize) -> anyhow::Result<()> {
    let path = format!("/buckets/races/keys/{round}");
    let race = |headers: &[(&str, &str)]| -> anyhow::Result<()> {
        let nodes = (0..dev.nodes()).map(|at| dev.http(at));
        let statuses = concurrently(nodes, |http| Ok(http.put(&path, headers, b"x")?.status))?;
        let count = |status: u16| statuses.iter().filter(|other| **other == status).count();
        ensure!(count(204) == 1 && count(412) == dev.nodes() - 1, "{headers:?}: {statuses:?}");
        Ok(())
    };
    race(&[("if-none-match", "*")])?;
    let read = dev.http(0).get(&path)?.assert_status(200)?;
    let tag = read.header("etag").context("the response has no ETag")?;
    race(&[("if-match", tag), ("x-gramme-context", read.context()?)])
}

/// Checks that no increment is lost when each node's client reads a number and writes it back under `WATCH`.
fn watched_increments(dev: &TestCluster, increments: usize) -> anyhow::Result<()> {
    let mut client = RawClient::connect(dev.redis(0))?;
    client.expect("SET watched 0", "+OK|")?;
    let total = increments * dev.nodes();
    concurrently(connect(dev, 0..dev.nodes())?, |mut client| {
        let mut remaining = increments;
        // An attempt fails only because of another client's write. The bound leaves room for a write that is
        // still being replicated.
        for _ in 0..10 * total {
            let read = client.query("WATCH watched\nGET watched")?;
            let value: usize = read.split('|').nth(2).unwrap_or_default().parse().context(read.clone())?;
            match client.query(&format!("MULTI\nSET watched {}\nEXEC", value + 1))?.as_str() {
                "+OK|+QUEUED|*1|+OK|" => remaining -= 1,
                replies => ensure!(replies == "+OK|+QUEUED|*-1|", "{replies}"),
            }
            if remaining == 0 {
                break;
            }
        }
        ensure!(remaining == 0, "transactions were aborted without a conflict");
        Ok(())
    })?;
    client.expect("INCRBY watched 0", &format!(":{total}|"))
}

/// Increments the key `k`, whose value is `value`, until every client succeeds. Then checks that concurrent
/// increments are atomic again.
fn continue_counting(clients: &mut [RawClient], mut value: usize) -> anyhow::Result<()> {
    for client in &mut *clients {
        let mut reply = String::new();
        wait_for("the next owner coordinates the key", || {
            reply = client.query("INCR k").unwrap_or_else(|error| error.to_string());
            !reply.starts_with("-UNAVAILABLE ") && !reply.starts_with("-TRYAGAIN ")
        })?;
        // The first owner never ran the failed increments, so they count only if they were resent.
        value += 1;
        ensure!(reply == format!(":{value}|"), "expected {value}, got {reply}");
    }
    for _ in 0..15 {
        let replies = at_once(clients, "INCR k")?;
        for _ in &replies {
            value += 1;
            ensure!(replies.contains(&format!(":{value}|")), "expected {value} among {replies:?}");
        }
    }
    Ok(())
}
