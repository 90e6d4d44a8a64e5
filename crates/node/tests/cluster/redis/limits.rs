//! Tests the Redis interface with oversized requests, clients that read late, missing permissions and lost
//! quorums.

use std::io::{Read, Write};

use anyhow::{Context, ensure};
use gramme_testkit::programs::gramme;
use gramme_testkit::redis::{RawClient, set_strict_keys};
use gramme_testkit::{TestCluster, supervise, wait_for};
use xtask::run::text;

#[test]
fn lost_quorum_allows_a_retry_only_if_nothing_changed() -> anyhow::Result<()> {
    supervise!();
    let mut dev = TestCluster::start(3)?;
    // The node keeps its Redis port open for this database.
    dev.run(&["props", "--type", "redis", "5", "r=1", "w=1"])?;
    let mut client = RawClient::connect(dev.redis(2))?;
    client.expect("SET k v", "+OK|")?;
    // `TRYAGAIN` is allowed only if nothing was changed, so that a retry is safe.
    (0..2).try_for_each(|at| dev.kill(at))?;
    client.expect("GET k", "-TRYAGAIN ")?;
    // The node has now detected that the other owners are down, and no longer forwards commands to them.
    client.expect("DEL k", "-TRYAGAIN ")?;
    client.expect("INCR n", "-TRYAGAIN ")?;
    client.expect("SET n 1", "-UNAVAILABLE ")?;
    client.expect("GET k\nSET n 2", "-UNAVAILABLE ")
}

#[test]
fn connections_beyond_the_limit_are_rejected() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::builder(1).plaintext().setting("max_connections", 20).start()?;
    let mut pool = Vec::new();
    let rejection = loop {
        let mut client = RawClient::connect(dev.redis(0))?;
        match client.query("PING")? {
            reply if reply == "+PONG|" && pool.len() < 20 => pool.push(client),
            reply => break reply,
        }
    };
    ensure!(rejection == "-ERR max number of clients reached|", "{rejection}");
    // The test's HTTP connections may also count toward the limit.
    ensure!(pool.len() > 15, "only {} connections were accepted", pool.len());
    let unauthenticated = (0..100).map(|_| dev.redis(0).connect()).collect::<Result<Vec<_>, _>>()?;
    wait_for("unauthenticated connections are evicted", || {
        pool[0].query("INFO stats").is_ok_and(|info| !info.contains("evicted_clients:0|"))
    })?;
    drop(unauthenticated);
    pool.iter_mut()
        .try_for_each(|client| client.expect("CONFIG GET maxclients", "*2|$10|maxclients|$2|20|"))?;
    ensure!(pool[0].query("INFO stats")?.contains("|rejected_connections:1|"));
    // An HTTP connection that closed late may have freed a slot.
    for _ in 0..5 {
        pool.push(RawClient::connect(dev.redis(0))?);
        pool.last_mut().context("the pool is empty")?.query("PING")?;
    }
    dev.http(0).get("/livez")?.assert_status(200)?;
    dev.http(0).get("/buckets/b/keys/k")?.assert_error(503, "too-many-connections").map(drop)
}

/// Checks that connections that do not read their replies do not fail the same client's other requests.
#[test]
fn slow_readers_do_not_fail_other_requests() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(1)?;
    let mut client = RawClient::connect(dev.redis(0))?;
    client.expect(&format!("SET large {}", "x".repeat(1_000_000)), "+OK|")?;
    let mut stuck = Vec::new();
    for _ in 0..12 {
        let mut reader = RawClient::connect(dev.redis(0))?;
        reader.send(&"GET large\n".repeat(32))?;
        ensure!(reader.reply()?.starts_with("$1000000|"), "a pipelined read failed");
        stuck.push(reader);
    }
    client.expect(&format!("MGET{}", " large".repeat(70)), "*70|$1000000|")?;
    client.expect(&format!("MGET{}", " large".repeat(200)), "-TOOLARGE ")?;
    dev.http(0).get("/types/redis/buckets/0/keys/large")?.assert_status(200)?;
    ensure!(dev.http(0).stat("client_rejections_total/too_large")? == 1);
    Ok(())
}

/// Checks that the memory limit applies to each command of a pipeline separately.
#[test]
fn memory_limit_applies_to_each_pipelined_command() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(1)?;
    let mut client = RawClient::connect(dev.redis(0))?;
    let limit = reply_limit(&mut client)?;
    // After a small reply, the node runs the following reads as one batch.
    client.expect("HLEN wide", ":1|")?;
    let count = limit / 1_000_000 / 2 + 1;
    client.send(&format!("{}DEL wide", format!("HMGET wide{}\n", " f".repeat(count)).repeat(3)))?;
    for _ in 0..3 {
        let reply = client.reply()?;
        ensure!(reply.len() > count * 1_000_000, "{reply:.200}");
    }
    ensure!(client.reply()? == ":1|");
    small_reads_run_as_one_batch(&mut client)?;
    large_replies_pause_batch(&mut client, &mut RawClient::connect(dev.redis(0))?)
}

/// Checks that a batch that expected small replies does not hold all the large ones at once.
fn large_replies_pause_batch(client: &mut RawClient, observer: &mut RawClient) -> anyhow::Result<()> {
    let id = client.query("CLIENT ID")?.replace([':', '|'], "");
    client.expect(&format!("SET large {}\nGET missing", "x".repeat(500_000)), "+OK|$-1|")?;
    let replies = client.query(&format!("{}DEL large\nGET large", "GET large\n".repeat(40)))?;
    ensure!(replies.matches("$500000|").count() == 40 && replies.ends_with("|:1|$-1|"), "{replies:.200}");
    let listed = observer.query(&format!("CLIENT LIST ID {id}"))?;
    let charged = listed.split(' ').find_map(|field| field.strip_prefix("tot-mem=")?.parse::<usize>().ok());
    ensure!(charged.is_some_and(|bytes| bytes < 8 << 20), "{listed}");
    Ok(())
}

/// `INFO stats` runs before the reads of its own batch, so it shows how many reads belonged to earlier batches.
fn small_reads_run_as_one_batch(client: &mut RawClient) -> anyhow::Result<()> {
    let misses = |replies: String| -> Option<u64> {
        replies.split('|').find_map(|field| field.strip_prefix("keyspace_misses:")?.parse().ok())
    };
    client.expect("GET missing", "$-1|")?;
    let before = misses(client.query("INFO stats")?);
    let reads: Vec<String> = (0..300).map(|number| format!("GET k{number}")).collect();
    let during = misses(client.query(&format!("{}\nINFO stats", reads.join("\n")))?);
    ensure!(before.is_some() && during == before, "the misses went from {before:?} to {during:?}");
    // An attempt fails if the node reads faster than the client sends.
    let long_reads = format!("GET {}\n", "k".repeat(1_000)).repeat(40) + "INFO stats";
    wait_for("one batch spans several socket reads", || {
        let mut count = |commands: &str| client.query(commands).ok().and_then(misses);
        let before = count("INFO stats");
        before.is_some() && count(&long_reads) == before
    })
}

#[test]
fn block_reads_one_value_although_its_replies_wait_for_memory() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    set_strict_keys(&cluster.http(0), "strict")?;
    let mut reader = RawClient::connect(cluster.redis(0))?;
    let mut writer = RawClient::connect(cluster.redis(0))?;
    let values = reply_limit(&mut writer)? / 1_000_000;
    for key in ["plain", "strict"] {
        writer.expect(
            &format!("SET {key} {}\nSET other {}", "x".repeat(1_000_000), "x".repeat(5_000)),
            "+OK|+OK|",
        )?;
        // After a small reply, the node runs the following reads as one batch. They exceed the limit only together.
        reader.expect("GET missing", "$-1|")?;
        let [before, within] = [values / 5, values * 9 / 10].map(|count| format!(" {key}").repeat(count));
        reader.send(&format!("PING\nMGET{before}\nPERSIST other\nGET other\nMULTI\nMGET{within}\nEXEC"))?;
        // The block continues only after the client has read the earlier replies.
        ensure!(reader.reply()? == "+PONG|");
        writer.expect(&format!("SET {key} new"), "+OK|")?;
        (0..5).try_for_each(|_| reader.reply().map(drop))?;
        let reply = reader.reply()?;
        ensure!(
            reply.contains("|new|") != reply.contains("|xxx"),
            "the block saw two values of {key}, or none"
        );
    }
    Ok(())
}

#[test]
fn info_replies_of_a_block_count_as_memory() -> anyhow::Result<()> {
    supervise!();
    const COUNT: usize = 500;
    let cluster = TestCluster::start(1)?;
    let mut client = RawClient::connect(cluster.redis(0))?;
    let id = client.query("CLIENT ID")?.replace([':', '|'], "");
    let replies = client.query(&format!("MULTI\n{}EXEC", "INFO all\n".repeat(COUNT)))?;
    let listed = RawClient::connect(cluster.redis(0))?.query(&format!("CLIENT LIST ID {id}"))?;
    let charged = listed.split(' ').find_map(|field| field.strip_prefix("tot-mem=")?.parse::<usize>().ok());
    ensure!(charged >= Some(replies.len()), "the replies have {} bytes: {listed}", replies.len());
    Ok(())
}

/// Writes the hash `wide`, and returns the maximum size of a reply in bytes.
fn reply_limit(client: &mut RawClient) -> anyhow::Result<usize> {
    client.expect(&format!("HSET wide f {}", "x".repeat(1_000_000)), ":1|")?;
    let rejection = client.query(&format!("HMGET wide{}", " f".repeat(1_000)))?;
    rejection.split(' ').find_map(|word| word.parse().ok()).context(rejection.clone())
}

/// Checks that small requests do not wait while stalled uploads hold the client's share of the pool, and that
/// a large request evicts one of them.
#[test]
fn small_requests_do_not_wait_for_exhausted_memory() -> anyhow::Result<()> {
    supervise!();
    const UNTRACKED_BYTES: usize = 8 << 10;
    const UPLOAD_BYTES: usize = 1_000_000;
    let dev = TestCluster::start(1)?;
    let mut client = RawClient::connect(dev.redis(0))?;
    client.expect(&format!("SET large {}", "x".repeat(1_000_000)), "+OK|")?;
    let pool_bytes = 2 * reply_limit(&mut client)?;
    drop(client);
    let http = dev.http(0);
    let share = pool_bytes - pool_bytes / 4;
    let evicted = http.stat("client_rejections_total/slow_client")?;
    let mut uploads = Vec::new();
    // The last upload continues outside the pool.
    let sizes = (0..share).step_by(UPLOAD_BYTES).map(|at| UPLOAD_BYTES.min(share - at));
    for bytes in sizes.chain([UPLOAD_BYTES]) {
        let mut upload = http.endpoint().connect()?;
        let head = format!(
            "PUT /buckets/b/keys/k HTTP/1.1\r\nHost: localhost\r\nContent-Type: text/plain\r\n\
             {}Expect: 100-continue\r\nContent-Length: {}\r\n\r\n",
            http.endpoint().authorization_line(),
            bytes + UNTRACKED_BYTES
        );
        upload.write_all(head.as_bytes())?;
        // The node sends `100 Continue` once it has reserved the memory.
        upload.read_exact(&mut [0; 25])?;
        uploads.push(upload);
    }
    for (command, reply) in [("SET t x GET", "$-1|"), ("MGET t t", "*2|$1|x|$1|x|"), ("GETDEL t", "$1|x|")] {
        RawClient::connect(dev.redis(0))?.expect(command, reply)?;
    }
    ensure!(http.stat("client_rejections_total/slow_client")? == evicted, "a small request waited");
    RawClient::connect(dev.redis(0))?.expect("GETDEL large", "$1000000|")?;
    drop(uploads);
    Ok(())
}

/// Checks that native reads succeed even if their replies together exceed the connection's send buffer.
#[test]
fn native_replies_may_exceed_the_send_buffer() -> anyhow::Result<()> {
    supervise!();
    // `gramme bench` reads the `cluster.json` of `gramme dev`.
    let dev = TestCluster::dev(gramme(), 1)?;
    let cluster = dev.cluster_json();
    let common =
        ["bench", "--once", "--keys=600", "--value-size=50000", "--prefix=p", "--cluster", text(&cluster)?];
    for workload in [["--workload=insert", "--concurrency=16"], ["--workload=get", "--concurrency=600"]] {
        let summary = dev.run(&[&common[..], &workload[..]].concat())?;
        ensure!(summary.contains(" 0 errors"), "{summary}");
    }
    Ok(())
}

/// Checks that unsupported commands have their own error code, and are counted and logged.
#[test]
fn unsupported_commands_are_counted_and_logged() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    let mut client = RawClient::connect(dev.redis(0))?;
    for command in [
        "FCALL x 0",
        "FCALL y 0",
        "FCALL_RO x 0",
        "CONFIG SET a b",
        "CONFIG REWRITE",
        "CLIENT PAUSE 1",
        "SET k v IFNE w",
        "HTTL h FIELDS 1 f",
    ] {
        client.expect(command, "-UNSUPPORTED ")?;
    }
    client.expect("JSON.GET k", "-ERR unknown command")?;
    client.expect("ZRANDMEMBER k 9223372036854775807 WITHSCORES", "-ERR value is out of range|")?;
    client.expect("CLIENT MAINT_NOTIFICATIONS ON", "-ERR unknown subcommand")?;
    let info = client.query("INFO unsupported")?;
    ensure!(!info.contains("maint_notifications"), "{info}");
    ensure!(
        info.contains("|unsupported_fcall:calls=2|") && info.contains("|unsupported_json.get:calls=1|"),
        "{info}"
    );
    ensure!(dev.http(0).metric(r#"gramme_redis_unsupported_commands_total{command="fcall"}"#)? >= 2.0);
    let log = dev.log(0);
    wait_for("the first use of each command is logged", || {
        std::fs::read_to_string(&log).is_ok_and(|log| log.matches("unsupported Redis command").count() == 8)
    })
}

#[test]
fn only_oversized_commands_are_rejected() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    let mut client = RawClient::connect(dev.redis(0))?;
    let half = "x".repeat(1 << 19);
    client.expect(
        &format!("SET k {half}{half}x\nPING"),
        "-TOOLARGE a value must have at most 1048576 bytes (max_value_bytes)|+PONG|",
    )?;
    client.expect(
        &format!("SET {half:.1025} v\nSET k {half}{half}"),
        "-TOOLARGE a key must have 1 to 1024 bytes|+OK|",
    )?;
    client.expect(&format!("HSET h f {half}"), ":1|")?;
    client.expect("APPEND k x", "-")?;
    client.expect(&format!("HMGET h{}", " f".repeat(1_000)), "-TOOLARGE ")?;
    for pipeline in [
        format!("MULTI\n{}EXEC", "HGET h a\n".repeat(200)),
        format!("INCR c\n{}HMGET h{}", "GET no\n".repeat(32), " f".repeat(1_000)),
    ] {
        ensure!(!client.query(&pipeline)?.contains("TRYAGAIN"), "{pipeline:.40}");
    }
    // Send more data than the socket buffers in both directions can hold before reading any reply.
    let replies = client.query(&format!("ECHO {half}\n").repeat(40))?;
    ensure!(replies.len() > 40 << 19, "{replies:.200}");
    collection_may_have_16_mib(&dev)
}

fn collection_may_have_16_mib(dev: &TestCluster) -> anyhow::Result<()> {
    let mut writer = RawClient::connect(dev.redis(0))?;
    let mut reader = RawClient::connect(dev.redis(1))?;
    let value = "x".repeat(1_000_000);
    let fields: Vec<String> = (0..16).map(|number| format!("f{number} {value}")).collect();
    // These are the commands of an import.
    writer.expect(
        &format!("MULTI\nDEL wide\nHSET wide {}\nEXPIRE wide 1000\nEXEC", fields.join(" ")),
        "+OK|+QUEUED|+QUEUED|+QUEUED|*3|:0|:16|:1|",
    )?;
    writer.expect("HSET wide small 1", ":1|")?;
    writer.expect(
        &format!("HSET wide more {value}"),
        "-TOOLARGE the hash or set would exceed the limit of 16777216 bytes",
    )?;
    reader.expect("HGETALL wide", "*34|")?;
    reader.expect("MULTI\nHGETALL wide\nDEL wide\nEXEC", "+OK|+QUEUED|+QUEUED|*2|*34|")
}

/// Checks that only an oversized write fails, together with the rest of its `MULTI`, however many writes precede it.
#[test]
fn full_collection_works_on_smallest_node() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::builder(1).setting("max_memory_mib", 256).start()?;
    let mut client = RawClient::connect(dev.redis(0))?;
    let value = "x".repeat(1 << 20);
    // About 1,200 bytes of the 2 MiB remain.
    client.expect(&format!("HSET t e {value} f {}", &value[1_300..]), ":2|")?;
    client.expect(&format!("HSET t a 1\nHSET t g {value:.2000}"), ":1|-TOOLARGE ")?;
    client.query(&format!("{}MULTI\nHSET t b 1\nHSET t g {value:.2000}\nEXEC", "HSET t a 1\n".repeat(63)))?;
    client.expect("HEXISTS t b", ":0|")?;
    client.expect("RENAME t moved\nHGETALL moved", "+OK|*6|")
}

#[test]
fn http_request_runs_no_commands() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::builder(1).plaintext().start()?;
    let mut client = RawClient::connect(dev.redis(0))?;
    client.expect("HSET h f v", ":1|")?;
    let mut browser = dev.redis(0).connect()?;
    browser.write_all(b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nDEL h\r\nQUIT\r\n")?;
    ensure!(std::io::read_to_string(browser)?.contains("not HTTP"));
    client.expect("EXISTS h", ":1|")
}

#[test]
fn users_are_limited_to_their_databases() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::builder(3).plaintext().start()?;
    let add = |args: &[&str]| dev.admin(0, &[&["user", "add"], args].concat());
    let mut client = RawClient::connect(dev.redis(0))?;
    client.expect("PING", "+PONG|")?;
    let root = add(&["root", "--role", "admin"])?;
    let web = add(&["web", "--role", "write", "--bucket", "1"])?;
    client.wait_until_closed()?;
    let mut client = RawClient::connect(dev.redis(0))?;
    client.expect("GET k\nHELLO 3", "-NOAUTH Authentication required.|-NOAUTH HELLO must")?;
    client.expect("AUTH guess", "-WRONGPASS ")?;
    client.expect(&format!("AUTH web {web}\nGET k"), "+OK|-NOPERM ")?;
    client.expect("SELECT 1\nSET k v\nFLUSHALL", "+OK|+OK|-NOPERM ")?;
    client.expect("MULTI\nSELECT 0\nDEL h\nEXEC", "+OK|+QUEUED|+QUEUED|*2|+OK|-NOPERM ")?;
    client.expect("MULTI\nSELECT 1\nSET k w\nEXEC", "+OK|+QUEUED|+QUEUED|*2|+OK|+OK|")?;
    // The commands that Spring Session and ASP.NET's distributed cache send over the lifetime of a session.
    client.expect(
        "HMSET s creationTime 1 lastAccessedTime 1\nPEXPIREAT s 99999999999999\nEXISTS s",
        "+OK|:1|:1|",
    )?;
    client.expect("RENAME s t\nHMGET t creationTime data\nEXPIRE t 60\nDEL t", "+OK|*2|$1|1|$-1|:1|:1|")?;
    dev.admin(0, &["user", "remove", "web"])?;
    client.wait_until_closed()?;
    RawClient::connect(dev.redis(0))?
        .expect("MGET 1 2 3 4 5 6 7 8 9 10", "-ERR Protocol error: unauthenticated multibulk length|")?;
    RawClient::connect(dev.redis(0))?.expect(&format!("HELLO 2 AUTH default {root}"), "*14|")
}

#[test]
fn full_collection_is_cached_on_smallest_node_with_most_workers() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::builder(1).setting("max_memory_mib", 256).setting("worker_threads", 16).start()?;
    let mut client = RawClient::connect(dev.redis(0))?;
    let value = "x".repeat(1_040_000);
    client.expect(&format!("HSET t e {value} f {value}"), ":2|")?;
    wait_for("the hash is cached", || {
        client.expect("HLEN t", ":2|").is_ok()
            && dev.http(0).stat("object_cache_bytes").is_ok_and(|bytes| bytes > 2 * value.len() as u64)
    })
}
