//! Tests of the property `strict_keys`, which makes the matching keys of a Redis database linearizable.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use gramme_testkit::http::HttpClient;
use gramme_testkit::proxy::PathFaults;
use gramme_testkit::redis::{RawClient, concurrently};
use gramme_testkit::{TestCluster, supervise, wait_for};

const PROPS: &str = "/types/redis/buckets/0/props";

/// Sets a property of database 0, and returns all its properties.
fn props(cluster: &TestCluster, setting: &str) -> anyhow::Result<String> {
    cluster.run(&["props", "--type", "redis", "0", setting])
}

/// Makes locks strict, and connects to two nodes.
fn strict_clients(cluster: &TestCluster) -> anyhow::Result<[RawClient; 2]> {
    props(cluster, "strict_keys=lock:* *_LOCK")?;
    Ok([RawClient::connect(cluster.redis(0))?, RawClient::connect(cluster.redis(1))?])
}

#[test]
fn patterns_cannot_change_for_existing_keys() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let node = cluster.http(0);
    let rejects = |method: &str, path: &str, body: &str, reason: &str| -> anyhow::Result<()> {
        let response = node.send(method, path, &[], body.as_bytes())?;
        let error = response.json()?.to_string();
        response.assert_status(400)?;
        ensure!(error.contains(reason), "{error}");
        Ok(())
    };
    let mut one = RawClient::connect(cluster.redis(0))?;
    let mut other = RawClient::connect(cluster.redis(1))?;

    let locks = r#"{"props":{"strict_keys":"lock:*"}}"#;
    one.expect("SET lock:old 1", "+OK|")?;
    rejects("PUT", PROPS, locks, "lock:old")?;
    rejects("PUT", "/types/redis/props", locks, "lock:old")?;
    rejects("PUT", "/types/redis/buckets/scripts/props", locks, "databases")?;
    rejects("PUT", "/types/default/buckets/0/props", locks, "databases")?;
    one.expect("DEL lock:old", ":1|")?;
    let shown = props(&cluster, "strict_keys=lock:* *_LOCK")?;
    ensure!(shown.contains("strict_keys=lock:* *_LOCK"), "{shown}");

    other.expect("SET a_LOCK 1 NX\nSET a 1", "+OK|+OK|")?;
    one.expect("SET a_LOCK 2 NX\nGET a_LOCK", "$-1|$1|1|")?;
    node.get("/types/strict/buckets/0/keys/a_LOCK")?.assert_status(200)?;
    node.get("/types/redis/buckets/0/keys/a_LOCK?hidden=true")?.assert_status(404)?;
    rejects("PUT", PROPS, locks, "a_LOCK")?;
    rejects("DELETE", PROPS, "", "a_LOCK")
}

#[test]
fn change_of_patterns_hides_no_concurrent_write() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    let change = |node: &HttpClient, database: usize, patterns: &str| {
        let body = format!(r#"{{"props":{{"strict_keys":"{patterns}"}}}}"#);
        node.send("PUT", &format!("/types/redis/buckets/{database}/props?timeout=2000"), &[], body.as_bytes())
    };
    let node = cluster.http(0);
    let mut client = RawClient::connect(cluster.redis(1))?;
    for database in 0..15 {
        client.expect(&format!("SELECT {database}"), "+OK|")?;
        let written = std::thread::scope(|scope| {
            let changing = scope.spawn(|| change(&node, database, "lock"));
            // In each database, the write meets another stage of the change.
            (0..database).try_for_each(|_| client.expect("GET other", "$-1|"))?;
            let written = client.query("SET lock held")?;
            changing.join().expect("no panic").map(|_| written)
        })?;
        if written == "+OK|" {
            client.expect("GET lock", "$4|held|").with_context(|| format!("database {database}"))?;
        }
    }
    // A node that does not respond could still accept writes to the affected names.
    cluster.kill(2)?;
    client.expect("SELECT 15", "+OK|")?;
    change(&node, 15, "more")?.assert_error(503, "unavailable")?;
    wait_for("the name is writable again", || client.expect("SET more 1", "+OK|").is_ok())?;
    node.get("/types/strict/buckets/15/keys/more")?.assert_status(404).map(drop)
}

#[test]
fn read_only_database_rejects_strict_writes() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let [mut one, mut other] = strict_clients(&cluster)?;
    other.expect("SET a_LOCK 1 NX", "+OK|")?;
    props(&cluster, "read_only=true")?;
    one.expect("GET a_LOCK\nDEL a_LOCK", "$1|1|-REJECTED")?;
    props(&cluster, "read_only=false")?;
    one.expect("DEL a_LOCK", ":1|")
}

#[test]
fn only_the_majority_serves_strict_keys() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(3).proxy().start()?;
    let [mut one, mut other] = strict_clients(&cluster)?;
    props(&cluster, "r=1")?;
    props(&cluster, "w=1")?;
    cluster.run(&["props", "--type", "redis", "1", "w=3"])?;
    one.expect("SET lock:held 1", "+OK|")?;
    for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0)] {
        cluster.proxy().set(from, to, PathFaults { is_blocked: true, ..PathFaults::default() });
    }
    cluster.http(0).wait_until_peers_down(2)?;
    cluster.http(1).wait_until_peers_down(1)?;
    one.expect("SET plain 1\nGET plain", "+OK|$1|1|")?;
    one.expect("GET lock:held", "-TRYAGAIN")?;
    one.expect("SET lock:free 1 NX", "-")?;
    wait_for("the majority serves strict keys", || other.expect("GET lock:held", "$1|1|").is_ok())?;
    unknown_outcome_keeps_lock(&mut other)
}

/// Checks that a block does not release `lock:held` after a write to database 1, which cannot reach its quorum.
fn unknown_outcome_keeps_lock(client: &mut RawClient) -> anyhow::Result<()> {
    for release in ["DEL lock:held", "EVAL return_SP_redis.call('del','lock:held') 0"] {
        let replies = client.query(&format!("MULTI\nSELECT 1\nSET data 1\nSELECT 0\n{release}\nEXEC"))?;
        ensure!(replies.matches("-UNAVAILABLE ").count() == 2, "{replies}");
        ensure!(replies.contains("was not started"), "{replies}");
        client.expect("GET lock:held", "$1|1|")?;
    }
    client.expect("SELECT 1\nGET data\nSELECT 0\nDEL lock:held", "+OK|$1|1|+OK|:1|")
}

#[test]
fn scripts_and_transactions_use_strict_keys() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let [mut one, mut other] = strict_clients(&cluster)?;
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
    for key in ["lock:one", "one"] {
        commands_on_one_key_work(&mut one, key)?;
    }
    commands_on_several_keys_work(&mut one)?;
    for key in ["lock:tmp", "tmp"] {
        concurrently([&mut one, &mut other], |client| stored_result_is_private(client, key))?;
    }
    stored_result_does_not_cross_barrier(&mut one)?;
    rename_is_rejected(&mut one)
}

#[test]
fn set_operation_does_not_divide_block_without_locks() -> anyhow::Result<()> {
    let cluster = TestCluster::start(3)?;
    props(&cluster, "coordinator=any")?;
    let [mut one, mut other] = strict_clients(&cluster)?;
    let block = "MULTI\nSADD lock:set a\nSINTER lock:set none\nSREM lock:set a\nEXEC";
    concurrently([&mut one, &mut other], |client| {
        (0..50).try_for_each(|_| client.expect(block, "+OK|+QUEUED|+QUEUED|+QUEUED|*3|:1|*0|:1|"))
    })
    .map(drop)
}

/// Runs the commands that can name several keys, and those for bitmaps and HyperLogLogs, in each possible way.
fn commands_on_one_key_work(client: &mut RawClient, key: &str) -> anyhow::Result<()> {
    let popped = format!("*2|${}|{key}|*1|*2|$1|5|$1|6|", key.len());
    let steps = [
        ("MSETNX @ a", ":1|"),
        ("RENAMENX @ @", ":0|"),
        ("SETBIT @ 6 1", ":0|"),
        ("BITCOUNT @", ":4|"),
        ("BITFIELD @ INCRBY u8 #0 1 OVERFLOW FAIL INCRBY u8 0 200", "*2|:100|$-1|"),
        ("BITOP XOR @ @ @", ":1|"),
        ("BITPOS @ 1", ":-1|"),
        ("PFADD @ a", "-WRONGTYPE Key is not a valid HyperLogLog string value.|"),
        ("DEL @", ":1|"),
        ("PFADD @ a b c", ":1|"),
        ("PFMERGE @ @", "+OK|"),
        ("PFCOUNT @", ":3|"),
        ("APPEND @ x", ":28|"),
        ("PFCOUNT @", "-INVALIDOBJ Corrupted HLL object detected|"),
        ("DEL @", ":1|"),
        ("HSET @ f v", ":1|"),
        ("HSCAN @ 0 NOVALUES", "*2|$1|0|*1|$1|f|"),
        ("HGETDEL @ FIELDS 2 f f", "*2|$1|v|$-1|"),
        ("HSETEX @ FXX FIELDS 1 f v", ":0|"),
        ("HSETEX @ FNX KEEPTTL FIELDS 2 f v g w", ":1|"),
        ("HGETEX @ PERSIST FIELDS 2 g h", "*2|$1|w|$-1|"),
        ("DELEX @", ":1|"),
        ("MSETEX 1 @ a NX EX 99", ":1|"),
        ("MSETEX 1 @ b NX", ":0|"),
        ("DELEX @ IFNE a", ":0|"),
        ("DELEX @ IFEQ a", ":1|"),
        ("ZADD @ 1 7 2 5", ":2|"),
        ("SORT @ GET #", "*2|$1|5|$1|7|"),
        ("ZUNIONSTORE @ 1 @ WEIGHTS 3", ":2|"),
        ("ZMPOP 1 @ MAX", popped.as_str()),
        ("ZDIFFSTORE @ 2 @ @", ":0|"),
        ("EXISTS @", ":0|"),
    ];
    let lines = |prefix: &str| -> String {
        steps.iter().map(|(command, _)| format!("{prefix}{}\n", command.replace('@', key))).collect()
    };
    let replies: String = steps.iter().map(|(_, reply)| *reply).collect();
    client.expect(&lines(""), &replies)?;
    client.expect(&lines(&format!("EVAL return_SP_redis.pcall(unpack(ARGV)) 1 {key} ")), &replies)?;
    let queued = "+QUEUED|".repeat(steps.len());
    client.expect(&format!("MULTI\n{}EXEC", lines("")), &format!("+OK|{queued}*{}|{replies}", steps.len()))
}

fn commands_on_several_keys_work(client: &mut RawClient) -> anyhow::Result<()> {
    for (commands, replies) in [
        ("PFADD p a b\nPFADD lock:p b c\nPFCOUNT p lock:p none", ":1|:1|:3|"),
        ("PFMERGE p p lock:p\nPFCOUNT p", "+OK|:3|"),
        ("ZADD z 1 a 5 b\nSADD s b c", ":2|:2|"),
        ("ZUNION 2 z s WEIGHTS 1 2 WITHSCORES", "*6|$1|a|$1|1|$1|c|$1|2|$1|b|$1|7|"),
        ("ZINTER 2 z s AGGREGATE MIN WITHSCORES", "*2|$1|b|$1|1|"),
        ("ZDIFF 2 z s\nZINTERCARD 2 z s\nZUNION 2 z p", "*1|$1|a|:1|-WRONGTYPE"),
        ("ZDIFF 2 none z\nZDIFF 3 z none s\nZINTERCARD 3 z s none", "*0|*1|$1|a|:0|"),
        ("ZINTER 2 z z WEIGHTS 2 3 WITHSCORES", "*4|$1|a|$1|5|$1|b|$2|25|"),
        ("SUNIONSTORE s s lock:none", "-UNSUPPORTED 'sunionstore|destination-is-source'"),
        ("SUNIONSTORE lock:s s none\nSCARD lock:s", ":2|:2|"),
        ("MULTI\nZINTERSTORE out 2 z s\nZSCORE out b\nEXEC", "+OK|+QUEUED|+QUEUED|*2|:1|$1|6|"),
        ("COPY s lock:out", "-UNSUPPORTED 'copy|without-replace'"),
        ("COPY s out REPLACE\nSCARD out", ":1|:2|"),
        ("SINTERSTORE out s none\nEXISTS out", ":0|:0|"),
        ("MSETEX 2 a 1 lock:b 2", "-UNSUPPORTED 'msetex|second-key'"),
        ("HSETEX h EX 9 FIELDS 1 f v", "-UNSUPPORTED 'hsetex|ex'"),
        ("SMOVE s lock:out b", "-UNSUPPORTED 'smove|second-key'"),
        ("EVAL return_SP_redis.call('zunion',2,'z','s') 1 z", "-UNSUPPORTED 'eval|second-key'"),
        ("COMMAND GETKEYS ZUNIONSTORE a 2 b c WEIGHTS 1 2", "*3|$1|a|$1|b|$1|c|"),
    ] {
        client.expect(commands, replies)?;
    }
    client.expect(&format!("PFCOUNT{}", " p".repeat(18)), "-TOOLARGE")
}

/// Uses a temporary key in blocks, while another client does the same.
fn stored_result_is_private(client: &mut RawClient, key: &str) -> anyhow::Result<()> {
    let block = format!("MULTI\nZINTERSTORE {key} 2 z s\nZRANGE {key} 0 -1\nDEL {key}\nEXEC");
    (0..30).try_for_each(|_| client.expect(&block, "+OK|+QUEUED|+QUEUED|+QUEUED|*3|:1|*1|$1|b|:1|"))
}

fn stored_result_does_not_cross_barrier(client: &mut RawClient) -> anyhow::Result<()> {
    let first = "SUNIONSTORE first s none";
    let second = "SUNIONSTORE second s none";
    let mut block = |commands: &[&str], replies: &str| {
        let queued = "+QUEUED|".repeat(commands.len());
        client.expect(&format!("MULTI\n{}\nEXEC", commands.join("\n")), &format!("+OK|{queued}{replies}"))
    };
    block(&[first, second, "EXPIRE first 99", "DEL lock:x"], "-UNSUPPORTED 'exec|stored-result'")?;
    block(&[first, "SINTERSTORE lock:second first s"], "-UNSUPPORTED 'exec|stored-result'")?;
    block(&["EXISTS first second"], "*1|:0|")?;
    block(&[first, "SINTERSTORE second first s", "EXPIRE first 99"], "*3|:2|:2|:1|")?;
    block(&[first, "EXPIRE first 99", second, "PERSIST second"], "*4|:2|:1|:2|:0|")?;
    block(&["SUNIONSTORE first z none", "DEL first"], "*2|-WRONGTYPE")?;
    // An aborted script discards the commands after the STORE.
    block(&[first, "DEL first", "EVAL redis.call('type',KEYS[1])redis.call('get','z') 1 first"], "*3|:2|-")?;
    block(&["SCARD first"], "*1|:2|")
}

fn rename_is_rejected(client: &mut RawClient) -> anyhow::Result<()> {
    client.expect("MSET lock:old 1 old 2", "+OK|")?;
    for keys in ["lock:old lock:new", "lock:old new", "old lock:new"] {
        client.expect(&format!("RENAME {keys}"), "-UNSUPPORTED 'rename|strict-key'")?;
    }
    client.expect("MGET lock:old old lock:new new", "*4|$1|1|$1|2|$-1|$-1|")?;
    client.expect("GETDEL lock:old\nSET lock:new 1 NX", "$1|1|+OK|")
}

#[test]
fn listings_include_strict_and_plain_keys() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let [mut one, mut other] = strict_clients(&cluster)?;
    // Neither path is the side that the name refers to.
    let node = cluster.http(0);
    let twin = "/types/redis/buckets/0/keys/lock:hidden?hidden=true";
    node.put("/types/strict/buckets/0/keys/hidden", &[], b"1")?.assert_status(204)?;
    node.put(twin, &[], b"1")?.assert_error(400, "key-is-strict")?;
    node.send("DELETE", twin, &[], &[])?.assert_status(204)?;
    node.put("/types/strict/buckets/0/keys/lock:shown", &[], b"1")?.assert_status(204)?;
    one.expect("GET lock:shown", "$1|1|")?;
    one.expect("KEYS *hidden", "*0|")?;
    one.expect("FLUSHDB\nDBSIZE", "+OK|:0|")?;
    let names: BTreeSet<String> = (0..150).flat_map(|at| [format!("k{at}"), format!("lock:{at}")]).collect();
    let sets: Vec<String> = names.iter().map(|name| format!("SET {name} 1")).collect();
    one.expect(&sets.join("\n"), &"+OK|".repeat(names.len()))?;
    other.expect("DBSIZE\nKEYS *149", ":300|*2|")?;
    let mut cursor = "0".to_owned();
    let mut found = Vec::new();
    for call in 0.. {
        let client = if call % 2 == 0 { &mut one } else { &mut other };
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
