//! Tests how Lua scripts are shared between nodes, and what they are not allowed to do.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, ensure};
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, supervise, wait_for};

use super::connect;

const READ: &str = "return redis.call('GET', KEYS[1])";
const WRITE: &str = "redis.call('SET', KEYS[1], 'changed')";
/// Scripts that run until their time limit.
const ENDLESS: [&str; 3] = [
    "while true do end",
    "while true do pcall(function() while true do end end) end",
    "return string.find(string.rep('a', 10000), string.rep('a-', 20) .. 'b')",
];
/// Scripts that run until their memory limit, or whose reply is exponentially larger than their memory.
const GREEDY: [&str; 3] = [
    "local text = 'x' while true do text = text .. text end",
    "local all = {} for i = 1, 1e9 do all[i] = string.rep('x', 100000) .. i end",
    "local tree = {string.rep('x', 10000)} for _ = 1, 40 do tree = {tree, tree} end return tree",
];

#[test]
fn second_key_fails_and_changes_nothing() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    let mut clients = connect(&dev, 0..3)?;
    clients.iter_mut().try_for_each(second_key)?;
    clients.iter_mut().try_for_each(any_key)?;
    clients.iter_mut().try_for_each(computed_key)
}

#[test]
fn script_has_the_permissions_of_its_caller() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    (0..3).try_for_each(|at| permissions(&dev, at))
}

/// Checks that runaway scripts are stopped, change nothing, and do not block their node.
#[test]
fn runaway_scripts_are_stopped_on_idle_machine() -> anyhow::Result<()> {
    supervise!();
    // With one node, the other keys have the same coordinator.
    let dev = TestCluster::start(1)?;
    let mut hostile = RawClient::connect(dev.redis(0))?;
    let mut other = RawClient::connect(dev.redis(0))?;
    hostile.expect("SET k kept", "+OK|")?;
    let mut most_rounds = 0;
    for source in ENDLESS.into_iter().chain(GREEDY) {
        let is_stopped = AtomicBool::new(false);
        let (reply, rounds) = std::thread::scope(|scope| {
            let rounds = scope.spawn(|| use_other_keys(&mut other, &is_stopped));
            let reply = hostile.query(&eval(&format!("{WRITE} {source}"), "1 k"));
            is_stopped.store(true, Ordering::Relaxed);
            (reply, rounds.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        let reply = reply.context(source)?;
        ensure!(reply.starts_with("-REJECTED ") || reply.starts_with("-TOOLARGE "), "{source}: {reply:.200}");
        most_rounds = most_rounds.max(rounds.context(source)?);
        hostile.expect(&eval(READ, "1 k"), "$4|kept|").context(source)?;
    }
    // A blocked client would complete about one round before each script, and one after it.
    ensure!(most_rounds > 5, "other keys were served only {most_rounds} times during a script");
    // A script without keys runs on the node that receives it.
    hostile.expect(&eval(ENDLESS[0], "0"), "-REJECTED ")?;
    hostile.expect(&eval("return 1", "0"), ":1|")
}

/// Runs commands and scripts on another key until `is_stopped` is set. Returns the number of rounds.
fn use_other_keys(client: &mut RawClient, is_stopped: &AtomicBool) -> anyhow::Result<usize> {
    let mut rounds = 0;
    while !is_stopped.load(Ordering::Relaxed) {
        client.expect("INCR other", ":")?;
        client.expect(&eval("return redis.call('DECR', KEYS[1])", "1 other"), ":0|")?;
        rounds += 1;
    }
    Ok(rounds)
}

fn escape(source: &str) -> String {
    source.replace(' ', "_SP_")
}

/// Returns an `EVAL` command for a [`RawClient`]. `rest` is the number of keys, the keys and the arguments.
fn eval(source: &str, rest: &str) -> String {
    format!("EVAL {} {rest}", escape(source))
}

/// Checks that a script that one node has loaded or flushed is loaded or flushed on all nodes.
#[test]
fn script_cache_is_shared_by_all_nodes() -> anyhow::Result<()> {
    supervise!();
    const SOURCE: &str = "return redis.call('INCR', KEYS[1])";
    const DIGEST: &str = "61636018f4e6b5817b89791bbed242f93fa089e3";
    let dev = TestCluster::start(3)?;
    let mut clients = connect(&dev, 0..3)?;
    let exists = format!("SCRIPT EXISTS {DIGEST}");
    let call = format!("EVALSHA {DIGEST} 1 calls");
    // The second round loads a script that was flushed.
    for round in 0..2 {
        // A node must not remember that the script was missing.
        clients.iter_mut().try_for_each(|client| client.expect(&call, "-NOSCRIPT "))?;
        clients[round].expect(&format!("SCRIPT LOAD {}", escape(SOURCE)), &format!("$40|{DIGEST}|"))?;
        for (at, client) in clients.iter_mut().enumerate() {
            client.expect(&call, &format!(":{}|", 3 * round + at + 1))?;
            client.expect(&exists, "*1|:1|")?;
            client.expect(&format!("EVALSHA_RO {DIGEST} 1 calls"), "-")?;
        }
        clients[2].expect("SCRIPT FLUSH", "+OK|")?;
        clients.iter_mut().try_for_each(|client| client.expect(&exists, "*1|:0|"))?;
    }
    used_script_stays_known(&dev, &mut clients, SOURCE, DIGEST)?;
    used_script_is_stored_despite_flood(&mut clients)
}

/// Checks that a script reaches other nodes once it is used again, although one-off scripts exhaust the client's quota.
fn used_script_is_stored_despite_flood(clients: &mut [RawClient]) -> anyhow::Result<()> {
    let source = |number: u32, bytes: usize| format!("return({number})--{}", "x".repeat(bytes));
    let used = source(0, 100_000);
    let mut number = 0;
    let mut one_off = |client: &mut RawClient| {
        number += 1;
        client.expect(&eval(&source(number, 60_000), "0"), ":")
    };
    let digest = clients[0].query(&eval("return redis.sha1hex(ARGV[1])", &format!("0 {used}")))?;
    let call = format!("EVALSHA {} 0", &digest["$40|".len()..][..40]);
    (0..80).try_for_each(|_| one_off(&mut clients[0]))?;
    clients[0].expect(&eval(&used, "0"), ":0|")?;
    wait_for("another node knows the script", || {
        one_off(&mut clients[0]).is_ok()
            && clients[..2].iter_mut().all(|client| client.expect(&call, ":0|").is_ok())
    })
}

/// Checks that `EVALSHA` at any node extends the life of a script that `EVAL` has stored. Shortening the script's expiry
/// stands in for the passing of a day.
fn used_script_stays_known(
    dev: &TestCluster,
    clients: &mut [RawClient],
    source: &str,
    digest: &str,
) -> anyhow::Result<()> {
    clients[0].expect(&eval(source, "1 calls"), ":")?;
    let user = if dev.redis(0).secret.is_some() { "admin" } else { "" };
    let user_hash = clients[0].query(&eval(&format!("return redis.sha1hex('{user}')"), "0"))?;
    let path =
        format!("/types/redis/buckets/gramme:scripts:{}/keys/{digest}", &user_hash["$40|".len()..][..40]);
    let expiry = || httpdate::parse_http_date(dev.http(0).get(&path).ok()?.header("x-gramme-expires")?).ok();
    wait_for("the script is stored", || expiry().is_some())?;
    let first_expiry = expiry();
    let call = format!("EVALSHA {digest} 1 calls");
    for client in clients.iter_mut() {
        dev.http(0)
            .send("PUT", &format!("{path}?touch=true"), &[("x-gramme-expires", "600")], b"")?
            .assert_status(204)?;
        wait_for("the expiry is extended", || client.expect(&call, ":").is_ok() && expiry() >= first_expiry)?;
    }
    clients[0].expect("SCRIPT FLUSH", "+OK|")?;
    clients.iter_mut().try_for_each(|client| client.expect(&call, "-NOSCRIPT "))
}

/// Checks that a script that uses an undeclared second key fails and changes nothing.
fn second_key(client: &mut RawClient) -> anyhow::Result<()> {
    let unchanged = |client: &mut RawClient| client.expect("MGET first second", "*2|$1|1|$1|2|");
    client.expect("MSET first 1 second 2", "+OK|")?;
    for (access, keys) in [
        ("redis.call('SET', KEYS[2], 'changed') redis.call('GET', 'third')", "2 first second"),
        ("redis.call('GET', 'second')", "1 first"),
        ("redis.call('DEL', KEYS[1], 'second')", "1 first"),
        ("redis.call('RENAME', KEYS[1], 'second')", "1 first"),
        ("redis.pcall('DEL', 'second')", "1 first"),
        ("pcall(redis.call, 'DEL', 'second')", "1 first"),
    ] {
        client.expect(&eval(&format!("{WRITE} {access}"), keys), "-UNSUPPORTED ")?;
        unchanged(client).context(access)?;
    }
    client.expect(&eval("redis.call('DEL', 'first') redis.call('DEL', 'second')", "0"), "-UNSUPPORTED ")?;
    let aborted = eval("redis.call('GET', KEYS[1]) redis.call('GET', 'second')", "1 first");
    let replies = client.query(&format!("MULTI\nDEL first\n{aborted}\nINCR first\nEXEC"))?;
    ensure!(replies.matches("|-UNSUPPORTED ").count() == 3, "{replies}");
    let block = format!("WATCH first\nMULTI\nDEL first\n{aborted}\nEXEC");
    client.expect(&block, "+OK|+OK|+QUEUED|+QUEUED|-UNSUPPORTED ")?;
    unchanged(client)?;
    // The reply to a command with several keys must not claim that none of them has changed.
    let replies = client.query(&format!("MULTI\nMSET first 7 third 7\n{aborted}\nEXEC\nGET third"))?;
    ensure!(replies.contains("other keys may have been written") && replies.ends_with("|7|"), "{replies}");
    unchanged(client)?;
    // A script can probe for a command, as in Redis.
    client.expect(&eval("redis.pcall('NOSUCH') return 7", "1 first"), ":7|")?;
    // A key that is declared but not used is harmless.
    client.expect(&eval(READ, "2 first second"), "$1|1|")
}

/// Checks that a script runs on the one key that it accesses, in order with the other commands on that key.
fn any_key(client: &mut RawClient) -> anyhow::Result<()> {
    for (name, keys) in [
        ("KEYS[2]", "2 unused used"),
        ("ARGV[1]", "1 unused used"),
        ("KEYS[1] .. 'ed'", "1 us"),
        ("'used'", "0"),
    ] {
        let double = eval(&format!("return redis.call('INCRBY', {name}, redis.call('GET', {name}))"), keys);
        client
            .expect(&format!("SET used 1\n{double}\nINCR used\n{double}\nGET used"), "+OK|:2|:3|:6|$1|6|")?;
        client.expect(&format!("MULTI\n{double}\nINCR used\nEXEC"), "+OK|+QUEUED|+QUEUED|*2|:12|:13|")?;
        client.expect(&format!("WATCH used\nMULTI\n{double}\nEXEC"), "+OK|+OK|+QUEUED|*1|:26|")?;
        // The script is part of the block's transaction on the key, so its abort discards the other command.
        let aborted = eval(&format!("redis.call('GET', {name}) redis.call('GET', 'second')"), keys);
        // With several declared keys, it discards the whole block.
        let reply = if keys.starts_with('2') { "-UNSUPPORTED " } else { "*2|-UNSUPPORTED " };
        client
            .expect(&format!("MULTI\nDEL used\n{aborted}\nEXEC"), &format!("+OK|+QUEUED|+QUEUED|{reply}"))?;
        client.expect("GET used", "$2|26|")?;
    }
    let keyless = eval("return 7", "1 unused");
    client.expect(&format!("WATCH used\nMULTI\n{keyless}\nEXEC"), "+OK|+OK|+QUEUED|*1|:7|")
}

/// Checks that the name of a script's key may depend on the time and on random numbers.
fn computed_key(client: &mut RawClient) -> anyhow::Result<()> {
    for suffix in ["table.concat(redis.call('TIME'), '.')", "math.random(1e9)"] {
        let source = format!("return redis.call('INCR', 'computed:' .. {suffix})");
        let declared = eval(&source, "1 unused");
        let keyless = eval(&source, "0");
        client.expect(&format!("{declared}\n{keyless}\n{declared}"), ":1|:1|:1|")?;
        // Both calls get the same key, and therefore run as one transaction.
        client.expect(&format!("MULTI\n{declared}\n{declared}\nEXEC"), "+OK|+QUEUED|+QUEUED|*2|:1|:2|")?;
    }
    let wait = "local start = redis.call('TIME')[2] repeat until redis.call('TIME')[2] ~= start return 1";
    client.expect(&eval(wait, "0"), ":1|")
}

/// Checks that a script has the permissions of its caller, whichever node runs it.
fn permissions(dev: &TestCluster, at: usize) -> anyhow::Result<()> {
    let log_in = |name: &str, options: &[&str]| -> anyhow::Result<RawClient> {
        let mut client = super::log_in(dev, at, &[&[format!("{name}{at}").as_str()], options].concat())?;
        client.expect("SELECT 1", "+OK|")?;
        Ok(client)
    };
    let mut admin = log_in("root", &["--role", "admin"])?;
    let mut writer = log_in("writer", &["--role", "write", "--bucket", "1"])?;
    let mut reader = log_in("reader", &["--role", "read", "--bucket", "1"])?;
    for key in 0..10 {
        let keys = format!("1 {key}");
        writer.expect(&eval("return redis.call('SET', KEYS[1], 'kept')", &keys), "+OK|")?;
        reader.expect(&format!("EVAL_RO {} {keys}", escape(READ)), "$4|kept|")?;
        reader.expect(&eval(WRITE, &keys), "-")?;
        reader.expect(&eval("redis.call('DEL', KEYS[2])", &format!("2 unused {key}")), "-NOPERM ")?;
        reader.expect(&format!("EVAL_RO {} {keys}", escape(WRITE)), "-")?;
        writer.expect(&format!("EVAL_RO {} {keys}", escape(WRITE)), "-")?;
        writer.expect(&eval(&format!("redis.call('SELECT', 2) {WRITE}"), &keys), "-")?;
        writer.expect(&eval("redis.call('FLUSHALL')", &keys), "-")?;
        admin.expect(&format!("GET {key}"), "$4|kept|")?;
    }
    writer.expect(&format!("SELECT 2\n{}", eval(WRITE, "1 k")), "+OK|-NOPERM ")?;
    reader.expect(&format!("SELECT 2\nEVAL_RO {} 1 k", escape(READ)), "+OK|-NOPERM ")?;
    admin.expect("SELECT 2\nDBSIZE", "+OK|:0|")
}

/// Checks the reads that run on excerpts, on several gets, or on another thread.
#[test]
fn reads_of_large_set_see_all_members() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::builder(1).start()?;
    let mut client = RawClient::connect(dev.redis(0))?;
    let members: Vec<String> = (0..20_000).map(|number| format!("m{number}")).collect();
    client.expect(&format!("SADD s {}", members.join(" ")), ":20000|")?;
    client.expect("SREM s m0", ":1|")?;
    for (source, expected) in [
        ("return redis.call('SISMEMBER', KEYS[1], 'm' .. redis.call('SCARD', KEYS[1]))", ":1|"),
        (
            "local n = 1 while n < 20 and redis.call('SISMEMBER', KEYS[1], 'm' .. n) == 1 do n = n + 1 end return n",
            ":20|",
        ),
        ("return #redis.call('SMEMBERS', KEYS[1])", ":19999|"),
    ] {
        client.expect(&format!("EVAL_RO {} 1 s", escape(source)), expected)?;
    }
    let reads: Vec<String> =
        members[1..=600].chunks(100).map(|names| format!("SMISMEMBER s {}", names.join(" "))).collect();
    client.expect(&reads.join("\n"), &format!("*100|{}", ":1|".repeat(100)).repeat(6))?;
    client.expect("COPY s t REPLACE\nSINTERCARD 2 s t", ":1|:19999|")?;
    client.expect("WATCH s\nMULTI\nSCARD s\nEXEC", "+OK|+OK|+QUEUED|*1|:19999|")?;
    client.expect("WATCH s\nSADD s new\nMULTI\nSCARD s\nEXEC", "+OK|:1|+OK|+QUEUED|*-1|")
}
