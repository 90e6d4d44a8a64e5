//! Tests that requests on several keys give the results of one Redis server, and that moves lose nothing when nodes are killed.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use anyhow::{Context, ensure};
use gramme_testkit::processes::freeze;
use gramme_testkit::redis::{RawClient, concurrently};
use gramme_testkit::{TestCluster, supervise, wait_for};
use parking_lot::Mutex;
use rand::rngs::ChaCha8Rng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use todc_utils::{Action, History, Specification, WGLChecker};
use xtask::cluster::parameter;

use super::connect;

const KEYS: usize = 3;
/// Adds the number in the first key to the second, and deletes the first.
const MOVE_SCRIPT: &str =
    "local_SP_n=redis.call('GETDEL',KEYS[1])or(0);redis.call('INCRBY',KEYS[2],n);return(tonumber(n))";

/// A request on keys that store numbers. An absent key counts as 0.
#[derive(Clone, Copy, Debug)]
enum Request {
    Get(usize),
    Set(usize, i64),
    GetAll,
    SetBoth([usize; 2], i64),
    /// A block that increments the first key, and reads the second.
    Block([usize; 2]),
    Rename([usize; 2]),
    Script([usize; 2]),
    SetBothIfAbsent([usize; 2], i64),
}

impl Request {
    fn random(rng: &mut ChaCha8Rng, unique: i64) -> Self {
        let first = rng.random_range(0..KEYS);
        let both = [first, (first + rng.random_range(1..KEYS)) % KEYS];
        let all = [
            Self::Get(first),
            Self::Set(first, unique),
            Self::GetAll,
            Self::SetBoth(both, unique),
            Self::Block(both),
            Self::Rename(both),
            Self::Script(both),
            Self::SetBothIfAbsent(both, unique),
        ];
        *all.choose(rng).unwrap_or(&Self::GetAll)
    }

    /// Runs the request on the keys whose names start with `prefix`, and returns the numbers in its reply.
    fn run(self, client: &mut RawClient, prefix: &str) -> anyhow::Result<Vec<i64>> {
        let commands = match self {
            Self::Get(a) => format!("GET @{a}"),
            Self::Set(a, number) => format!("SET @{a} {number}"),
            Self::GetAll => "MGET @0 @1 @2".to_owned(),
            Self::SetBoth([a, b], number) => format!("MSET @{a} {number} @{b} {number}"),
            Self::Block([a, b]) => format!("MULTI\nINCR @{a}\nGET @{b}\nEXEC"),
            Self::Rename([a, b]) => format!("RENAME @{a} @{b}"),
            Self::Script([a, b]) => format!("EVAL {MOVE_SCRIPT} 2 @{a} @{b}"),
            Self::SetBothIfAbsent([a, b], number) => format!("MSETNX @{a} {number} @{b} {number}"),
        };
        let replies = client.query(&commands.replace('@', prefix))?;
        let number = |line: &str| match line {
            "$-1" | "-ERR no such key" => Some(Ok(0)),
            _ if line.is_empty() || line.starts_with(['+', '*', '$']) => None,
            _ => Some(line.trim_start_matches(':').parse().with_context(|| format!("{self:?}: {replies}"))),
        };
        replies.split('|').filter_map(number).collect()
    }
}

/// The specification of one Redis server.
struct Server;

impl Specification for Server {
    type State = [Option<i64>; KEYS];
    type Operation = (Request, Vec<i64>);

    fn init() -> Self::State {
        [None; KEYS]
    }

    fn apply((request, reply): &Self::Operation, state: &Self::State) -> (bool, Self::State) {
        let mut keys = *state;
        let number = |key: usize| state[key].unwrap_or(0);
        let expected = match *request {
            Request::Get(a) => vec![number(a)],
            Request::GetAll => (0..KEYS).map(number).collect(),
            Request::Set(a, new) => {
                keys[a] = Some(new);
                Vec::new()
            }
            Request::SetBoth([a, b], new) => {
                (keys[a], keys[b]) = (Some(new), Some(new));
                Vec::new()
            }
            Request::Block([a, b]) => {
                keys[a] = Some(number(a) + 1);
                vec![number(a) + 1, number(b)]
            }
            Request::Rename([a, _]) if keys[a].is_none() => vec![0],
            Request::Rename([a, b]) => {
                keys[b] = keys[a].take();
                Vec::new()
            }
            Request::Script([a, b]) => {
                (keys[a], keys[b]) = (None, Some(number(a) + number(b)));
                vec![number(a)]
            }
            Request::SetBothIfAbsent([a, b], _) if keys[a].or(keys[b]).is_some() => vec![0],
            Request::SetBothIfAbsent([a, b], new) => {
                (keys[a], keys[b]) = (Some(new), Some(new));
                vec![1]
            }
        };
        (*reply == expected, keys)
    }
}

fn is_long() -> bool {
    parameter("LONG").unwrap_or(false)
}

#[test]
fn history_across_keys_is_linearizable() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(5)?;
    let mut clients = connect(&dev, 0..5)?;
    let counter = AtomicI64::new(1);
    let next = || counter.fetch_add(1, Ordering::SeqCst);
    for round in 0..if is_long() { 200 } else { 8 } {
        let events = Mutex::new(Vec::new());
        concurrently(clients.iter_mut().enumerate(), |(number, client)| {
            let mut rng = ChaCha8Rng::seed_from_u64(10 * round + number as u64);
            for _ in 0..12 {
                let sent = next();
                let request = Request::random(&mut rng, 1_000 * sent);
                let operation = (request, request.run(client, &format!("{round}:"))?);
                let answered = (next(), number, Action::Response(operation.clone()));
                events.lock().extend([(sent, number, Action::Call(operation)), answered]);
            }
            Ok(())
        })?;
        let mut events = events.into_inner();
        events.sort_by_key(|(at, ..)| *at);
        let description = format!("{events:?}");
        let history =
            History::from_actions(events.into_iter().map(|(_, client, action)| (client, action)).collect());
        ensure!(WGLChecker::<Server>::is_linearizable(history), "no order explains {description}");
    }
    Ok(())
}

#[test]
fn pipelines_and_watched_blocks_keep_their_order() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(5)?;
    let mut clients = connect(&dev, 0..4)?;
    clients[0].expect("MSET data 0 flag 0 left 100 right 0", "+OK|")?;
    concurrently(clients.iter_mut().enumerate(), |(number, client)| {
        let read = |client: &mut RawClient, key: &str| -> anyhow::Result<i64> {
            Ok(client.strings(&format!("GET {key}"))?.concat().parse()?)
        };
        for round in 1..=30 {
            match number {
                0 => client.expect(&format!("SET data {round}\nSET flag {round}"), "+OK|+OK|")?,
                1 => {
                    ensure!(
                        read(client, "flag")? <= read(client, "data")?,
                        "the flag has overtaken its data"
                    );
                }
                _ => loop {
                    client.expect("WATCH left right", "+OK|")?;
                    let (left, right) = (read(client, "left")? - 1, read(client, "right")? + 1);
                    if !client
                        .query(&format!("MULTI\nSET left {left}\nSET right {right}\nEXEC"))?
                        .ends_with("*-1|")
                    {
                        break;
                    }
                },
            }
        }
        Ok(())
    })?;
    clients[1].expect("MGET left right", "*2|$2|40|$2|60|")
}

#[test]
fn commands_on_several_keys_reply_as_redis_does() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(4)?;
    let mut client = RawClient::connect(dev.redis(0))?;
    for (commands, replies) in [
        ("SADD s a b\nSMOVE s t a\nSMOVE s t a\nSMEMBERS t\nSMEMBERS s", ":2|:1|:0|*1|$1|a|*1|$1|b|"),
        ("SET text 1 EXAT 4000000000\nSMOVE none text a\nSMOVE s text b", "+OK|:0|-WRONGTYPE"),
        (
            "SCARD s\nRENAMENX text s\nRENAMENX text new\nEXPIRETIME new\nEXISTS text",
            ":1|:0|:1|:4000000000|:0|",
        ),
        ("RENAMENX none other", "-ERR no such key|"),
        ("MSETNX new 2 free 2\nEXISTS free\nMSETNX free 3 also 3\nMGET free also", ":0|:0|:1|*2|$1|3|$1|3|"),
        (
            "MSETEX 2 free 4 none 4 XX\nMSETEX 2 free 4 also 4 XX EXAT 4000000000\nEXPIRETIME also",
            ":0|:1|:4000000000|",
        ),
        ("COPY s t\nCOPY s copy\nSUNIONSTORE copy copy t\nSCARD copy", ":0|:1|:2|:2|"),
        ("HSET h f v\nRENAME h s\nHGETALL s\nEXISTS h", ":1|+OK|*2|$1|f|$1|v|:0|"),
        ("ZADD z 1 a 2 b\nZMPOP 2 none z MAX\nZCARD z", ":2|*2|$1|z|*1|*2|$1|b|$1|2|:1|"),
        (
            "MULTI\nINCR n\nRENAME n m\nINCR m\nEXISTS n\nEXEC",
            "+OK|+QUEUED|+QUEUED|+QUEUED|+QUEUED|*4|:1|+OK|:2|:0|",
        ),
        ("MULTI\nSREM t a\nSADD u a\nEXEC\nEXISTS t u", "+OK|+QUEUED|+QUEUED|*2|:1|:1|:1|"),
        ("WATCH m other\nINCR other\nMULTI\nINCR m\nEXEC\nGET m", "+OK|:1|+OK|+QUEUED|*-1|$1|2|"),
        ("WATCH other\nMULTI\nINCR m\nEXEC", "+OK|+OK|+QUEUED|*1|:3|"),
        (
            "EVAL redis.call('incr',KEYS[1])return(redis.call('mget',KEYS[1],KEYS[2])) 2 m other",
            "*2|$1|4|$1|1|",
        ),
        (
            "MULTI\nEVAL_RO return(redis.call('mget',KEYS[1],KEYS[2])) 2 m other\nEXEC",
            "+OK|+QUEUED|*1|*2|$1|4|$1|1|",
        ),
        ("MULTI\nEVAL return(redis.call('incr',ARGV[1])) 2 m other undeclared\nEXEC", "+OK|+QUEUED|*1|:1|"),
        // As in Redis, an error keeps the earlier writes, whereas an undeclared key discards them.
        ("EVAL redis.call('incr',KEYS[1])redis.call('incr',KEYS[2]) 2 m s", "-WRONGTYPE"),
        (
            "EVAL redis.call('incr',KEYS[1])redis.call('incr',KEYS[2])redis.call('get','z') 2 m other",
            "-UNSUPPORTED",
        ),
        ("MGET m other", "*2|$1|5|$1|1|"),
    ] {
        client.expect(commands, replies)?;
    }
    Ok(())
}

#[test]
fn key_that_script_extends_is_never_absent_and_then_present() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    let mut clients = connect(&dev, 0..3)?;
    // The script extends the key if it is about to expire.
    let extend = "local_SP_left=redis.call('PTTL',KEYS[1]);if(left>=0)and(left<4)then_SP_redis.call('PEXPIRE',KEYS[1],600000)end;return(left<4)";
    for round in 0..40 {
        clients[0].expect(&format!("SET {round} v PX 40"), "+OK|")?;
        let is_decided = AtomicBool::new(false);
        concurrently(clients.iter_mut().enumerate(), |(number, client)| {
            let mut was_absent = false;
            loop {
                let is_last = is_decided.load(Ordering::SeqCst);
                if number == 0 {
                    let reply = client.query(&format!("EVAL {extend} 1 {round}"));
                    is_decided.fetch_or(!reply.as_ref().is_ok_and(|reply| reply == "$-1|"), Ordering::SeqCst);
                    reply?;
                }
                let is_absent = client.query(&format!("EXISTS {round}"))? == ":0|";
                ensure!(is_absent || !was_absent, "the key has returned in round {round}");
                was_absent = is_absent;
                if is_last {
                    return Ok(());
                }
            }
        })?;
    }
    Ok(())
}

#[test]
fn no_key_expires_during_block_that_moves_it() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    let mut client = RawClient::connect(dev.redis(0))?;
    let outlast = "local_SP_t=redis.call('TIME')[1];repeat_SP_redis.call('MGET',KEYS[1],KEYS[2])until(redis.call('TIME')[1]-t>1)";
    let block =
        format!("MULTI\nEXISTS old\nEVAL {outlast} 2 a b\nRENAMENX old new\nPERSIST new\nEXEC\nGET new");
    let mut replies = String::new();
    // The key expires too early if the machine is very slow.
    while replies.is_empty() || replies.contains("|*4|:0|") {
        client.expect("SET old v PX 900", "+OK|")?;
        replies = client.query(&block)?;
    }
    ensure!(replies.ends_with("|*4|:1|$-1|:1|:1|$1|v|"), "{replies}");
    Ok(())
}

#[test]
fn no_key_expires_during_script_that_waits_for_other_writes() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    let mut clients = connect(&dev, 0..3)?;
    let copy =
        "if(redis.call('COPY',KEYS[1],KEYS[2],'REPLACE')==1)then_SP_return(redis.call('PERSIST',KEYS[2]))end";
    let slow_write =
        "local_SP_t=os.clock();repeat_SP_until(os.clock()-t>0.03);return(redis.call('INCR',KEYS[1]))";
    for round in 0..20 {
        clients[0].expect(&format!("SET old{round} 7 PX {}", 150 + 7 * round), "+OK|")?;
        let has_expired = AtomicBool::new(false);
        concurrently(clients.iter_mut().enumerate(), |(number, client)| {
            while !has_expired.load(Ordering::SeqCst) {
                if number > 0 {
                    client.query(&format!("EVAL {slow_write} 1 new{round}"))?;
                    continue;
                }
                let reply = client.query(&format!("EVAL {copy} 2 old{round} new{round}"));
                has_expired.store(!reply.as_ref().is_ok_and(|reply| reply == ":1|"), Ordering::SeqCst);
                ensure!(reply? != ":0|", "the copy has expired in round {round}");
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn reads_and_sets_do_not_wait_for_frozen_coordinator() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    let mut client = RawClient::connect(dev.redis(0))?;
    let mut set_all = |value: &str| {
        let commands: Vec<String> = (0..20).map(|key| format!("SET {key} {value}")).collect();
        client.expect(&commands.join("\n"), &"+OK|".repeat(20))
    };
    set_all("old")?;
    freeze(dev.node_pid(1))?;
    let outcome = set_all("first").and_then(|()| set_all("second"));
    dev.signal(1, Signal::CONT)?;
    outcome?;
    wait_for("the metric counts the commands", || {
        dev.http(0).metric("gramme_requests_unordered_total").is_ok_and(|count| count > 0.0)
    })?;
    dev.wait_until_ready()?;
    let mut client = RawClient::connect(dev.redis(1))?;
    (0..20).try_for_each(|key| client.expect(&format!("GET {key}"), "$6|second|"))
}

#[test]
fn moves_lose_no_member_when_nodes_are_killed() -> anyhow::Result<()> {
    supervise!(std::time::Duration::from_secs(if is_long() { 3_600 } else { 300 }));
    const SETS: [&str; 4] = ["a", "b", "c", "d"];
    let mut dev = TestCluster::start(4)?;
    let members: BTreeSet<String> = (0..8).map(|member| member.to_string()).collect();
    let endpoints = Vec::from_iter((0..4).map(|at| dev.redis(at).clone()));
    RawClient::connect(dev.redis(0))?
        .expect(&format!("SADD a {}", Vec::from_iter(members.clone()).join(" ")), ":8|")?;
    for round in 0..if is_long() { 200 } else { 3 } {
        let moves = AtomicI64::new(0);
        let is_over = AtomicBool::new(false);
        let move_members = |at: usize| {
            let mut rng = ChaCha8Rng::seed_from_u64((10 * round + at) as u64);
            let Ok(mut client) = RawClient::connect(&endpoints[at]) else { return };
            while !is_over.load(Ordering::SeqCst) {
                let (sets, member) = (SETS.iter().sample(&mut rng, 2), rng.random_range(0..8));
                let (from, to) = if rng.random() { (sets[0], sets[1]) } else { (sets[1], sets[0]) };
                let commands = match rng.random() {
                    true => format!("SMOVE {from} {to} {member}"),
                    false => format!("MULTI\nSREM {from} {member}\nSADD {to} {member}\nEXEC"),
                };
                if client.query(&commands).is_err() {
                    break;
                }
                moves.fetch_add(1, Ordering::SeqCst);
            }
        };
        std::thread::scope(|scope| {
            for at in 0..4 {
                scope.spawn(move || move_members(at));
            }
            let killed = wait_for("some moves have run", || moves.load(Ordering::SeqCst) >= 20)
                .and_then(|()| dev.kill(round % 4));
            is_over.store(true, Ordering::SeqCst);
            killed
        })?;
        dev.restart(round % 4)?;
        dev.wait_until_ready()?;
        // A lock that remains would make this command fail.
        let mut client = RawClient::connect(dev.redis((round + 1) % 4))?;
        client
            .expect("SUNIONSTORE a a b c d\nDEL b c d", ":8|")
            .with_context(|| format!("after kill {round}"))?;
        ensure!(BTreeSet::from_iter(client.strings("SMEMBERS a")?) == members);
    }
    Ok(())
}
