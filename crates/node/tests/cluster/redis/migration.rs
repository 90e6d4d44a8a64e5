//! Tests `gramme import --from` and `gramme export --to`.
//!
//! The short test uses a second Gramme cluster in place of Redis, so it needs no other program. The long test
//! copies keys from a real Redis server to Gramme and back.

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};
use gramme_admin::status::NodeState;
use gramme_testkit::ports::free_port;
use gramme_testkit::processes::rss_bytes;
use gramme_testkit::proxy::PathFaults;
use gramme_testkit::redis::{RawClient, set_strict_keys};
use gramme_testkit::{Endpoint, TestCluster, supervise, wait_for};
use redis::{Value, cmd};
use xtask::cluster::parameter;
use xtask::run::ChildGuard;

/// The databases that receive keys.
const DATABASES: [usize; 2] = [0, 5];
/// The expiry time of the first key, in the year 2096.
const FIRST_EXPIRY_MS: i64 = 4_000_000_000_000;
const PIPELINE_KEYS: usize = 200;
const MAX_MEMORY_BYTES: u64 = 256 << 20;

/// A generated key, whose name, type, contents and expiry time follow from its number.
struct Sample {
    name: Vec<u8>,
    write: (&'static str, Vec<Vec<u8>>),
    read: Vec<&'static str>,
    expires_at_ms: i64,
}

impl Sample {
    fn new(number: usize) -> Self {
        let words = |text: String| -> Vec<Vec<u8>> { text.split(' ').map(Vec::from).collect() };
        let (write, read) = match number % 5 {
            0 => (("SET", vec![[&number.to_le_bytes()[..], &[0xfe; 92]].concat()]), vec!["GET"]),
            1 => (("INCRBY", words(number.to_string())), vec!["GET"]),
            2 => (("HSET", words(format!("id {number} name user-{number} empty "))), vec!["HGETALL"]),
            3 if number % 20 == 13 => (("PFADD", words("a b c".to_owned())), vec!["PFCOUNT"]),
            3 => (("SADD", words(format!("a b {number}"))), vec!["SMEMBERS"]),
            _ => (
                ("ZADD", words(format!("-inf low {number}.5 high"))),
                vec!["ZRANGE", "0", "-1", "WITHSCORES"],
            ),
        };
        let prefix = if number.is_multiple_of(101) { "lock" } else { "key" };
        let name = [format!("{prefix}:{number}:").as_bytes(), &b"\xff\0\r\n"[..]].concat();
        let expires_at_ms = if number.is_multiple_of(3) { FIRST_EXPIRY_MS + number as i64 } else { -1 };
        Self { name, write, read, expires_at_ms }
    }
}

#[test]
fn import_reaches_node_that_listens_on_all_interfaces() -> anyhow::Result<()> {
    supervise!();
    let source = TestCluster::builder(1).plaintext().start()?;
    source.run(&["put", "0/key", "value"])?;
    let target = TestCluster::builder(1).start_dev(&["--listen", "0.0.0.0"])?;
    target.run(&["import", "--from", &format!("redis://{}", source.redis(0).address)])?;
    ensure!(target.run(&["get", "0/key"])?.trim() == "value");
    Ok(())
}

/// Sends the commands that `append` generates for each sample, and passes each pipeline's replies to `check`.
fn for_samples(
    address: &Endpoint,
    keys: usize,
    append: impl Fn(&Sample, &mut redis::Pipeline),
    mut check: impl FnMut(&[Sample], Vec<Value>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    for (at, database) in DATABASES.into_iter().enumerate() {
        let mut connection = address.redis_connection(database)?;
        let numbers: Vec<usize> = (at..keys).step_by(DATABASES.len()).collect();
        for numbers in numbers.chunks(PIPELINE_KEYS) {
            let samples: Vec<Sample> = numbers.iter().copied().map(Sample::new).collect();
            let mut pipeline = redis::pipe();
            for sample in &samples {
                append(sample, &mut pipeline);
            }
            check(&samples, pipeline.query(&mut connection)?)?;
        }
    }
    Ok(())
}

fn fill(address: &Endpoint, keys: usize) -> anyhow::Result<()> {
    let append = |sample: &Sample, pipeline: &mut redis::Pipeline| {
        pipeline.cmd(sample.write.0).arg(&sample.name).arg(&sample.write.1);
        if sample.expires_at_ms > 0 {
            pipeline.cmd("PEXPIREAT").arg(&sample.name).arg(sample.expires_at_ms);
        }
    };
    for_samples(address, keys, append, |_, _| Ok(()))
}

/// Checks that a server has exactly the samples, with their contents and expiry times.
fn verify(address: &Endpoint, keys: usize) -> anyhow::Result<()> {
    let append = |sample: &Sample, pipeline: &mut redis::Pipeline| {
        pipeline.cmd(sample.read[0]).arg(&sample.name).arg(&sample.read[1..]);
        pipeline.cmd("PEXPIRETIME").arg(&sample.name);
    };
    for_samples(address, keys, append, |samples, replies| {
        for (sample, replies) in samples.iter().zip(replies.chunks(2)) {
            let items = if let Value::Array(items) = &replies[0] { &items[..] } else { &replies[..1] };
            let mut expected: Vec<Value> = sample.write.1.iter().cloned().map(Value::BulkString).collect();
            match sample.write.0 {
                "ZADD" => expected.reverse(),
                "PFADD" => expected = vec![Value::Int(expected.len() as i64)],
                _ => {}
            }
            let width = if matches!(sample.write.0, "HSET" | "ZADD") { 2 } else { 1 };
            let is_equal = items.len() == expected.len()
                && expected.chunks(width).all(|element| items.chunks(width).any(|found| found == element));
            ensure!(
                is_equal && replies[1] == Value::Int(sample.expires_at_ms),
                "{} at {address} is {replies:?}",
                sample.name.escape_ascii()
            );
        }
        Ok(())
    })?;
    let mut count = 0;
    for database in DATABASES {
        count += cmd("DBSIZE").query::<usize>(&mut address.redis_connection(database)?)?;
    }
    ensure!(count == keys, "{address} has {count} keys instead of {keys}");
    Ok(())
}

/// Returns a `gramme` command that connects to `dev`.
fn command(dev: &TestCluster, args: &[&str]) -> Command {
    let mut command = dev.command();
    command.args(args);
    command
}

/// Runs a command, checks its exit code, and returns all its output.
fn expect_exit(command: &mut Command, code: i32) -> anyhow::Result<String> {
    let result = command.output()?;
    let printed = String::from_utf8_lossy(&[result.stdout, result.stderr].concat()).into_owned();
    ensure!(result.status.code() == Some(code), "{command:?} ended with {}:\n{printed}", result.status);
    Ok(printed)
}

#[test]
fn keys_survive_an_import_and_an_export() -> anyhow::Result<()> {
    supervise!();
    const KEYS: usize = 320;
    let old = TestCluster::builder(1).plaintext().start()?;
    let new =
        TestCluster::builder(1).setting("max_value_bytes", 2000).setting("max_memory_mib", 256).start()?;
    set_strict_keys(&new.http(0), "lock:*")?;
    fill(old.redis(0), KEYS)?;
    let mut source = RawClient::connect(old.redis(0))?;
    let mut destination = RawClient::connect(new.redis(0))?;
    let large = "x".repeat(1_500);
    source.expect(&format!("SET string {large}{large}\nHSET hash a {large}{large}"), "+OK|:1|")?;
    let url = format!("redis://{}", old.redis(0));
    let import = |more: &[&str]| command(&new, &[&["import", "--from", url.as_str()][..], more].concat());

    let printed = expect_exit(&mut import(&["--dry-run"]), 4)?;
    for line in
        ["key \"string\": it needs at least 3000 bytes", "key \"hash\": it needs", "would copy 320 keys"]
    {
        ensure!(printed.contains(line), "{printed}");
    }
    destination.expect("DBSIZE", ":0|")?;
    expect_exit(&mut import(&[]), 6)?;
    verify(new.redis(0), KEYS)?;

    // A second import replaces keys that have changed, also if they have another type or an expiry time.
    source.expect("DEL string hash", ":2|")?;
    let mut changes = redis::pipe();
    changes.cmd("INCR").arg(Sample::new(6).name).cmd("HSET").arg(Sample::new(2).name).arg("extra").arg(1);
    changes.cmd("SET").arg(Sample::new(8).name).arg("string").arg("EX").arg(1_000);
    let (incremented, ..): (i64, Value, Value) = changes.query(&mut new.redis(0).redis_connection(0)?)?;
    ensure!(incremented == 7, "an imported counter was incremented to {incremented}");
    expect_exit(&mut import(&[]), 0)?;
    verify(new.redis(0), KEYS)?;

    source.expect("FLUSHALL", "+OK|")?;
    expect_exit(&mut command(&new, &["export", "--to", &url, "--db", "5"]), 0)?;
    source.expect("DBSIZE", ":0|")?;
    expect_exit(&mut command(&new, &["export", "--to", &url]), 0)?;
    verify(old.redis(0), KEYS)?;

    // A collection may be larger than a value.
    source.expect(&format!("SELECT 1\nHSET wide a {large} b {large}\nEXPIRE wide 1000"), "+OK|:2|:1|")?;
    expect_exit(&mut import(&["--db", "1"]), 0)?;
    destination.expect("SELECT 1\nHLEN wide", "+OK|:2|")?;

    // This hash is within the limit for a collection, but the command that writes it is too large.
    for start in (0..70_000).step_by(35_000) {
        let fields: Vec<String> = (start..start + 35_000).map(|number| format!("{number} 1")).collect();
        source.expect(&format!("HSET dense {}", fields.join(" ")), ":35000|")?;
    }
    let printed = expect_exit(&mut import(&["--db", "1", "--dry-run"]), 4)?;
    ensure!(printed.contains("key \"dense\": writing it needs"), "{printed}");
    Ok(())
}

#[test]
fn import_rejects_invalid_sources() -> anyhow::Result<()> {
    supervise!();
    let old = TestCluster::builder(1).plaintext().start()?;
    let new = TestCluster::builder(1).plaintext().start()?;
    fill(old.redis(0), 10)?;
    let url = format!("redis://{}", old.redis(0));
    let dry_run = || command(&new, &["import", "--from", &url, "--dry-run"]);
    let secret = old.admin(0, &["user", "add", "ada", "--role", "admin"])?;
    let printed = expect_exit(dry_run().env("GRAMME_REDIS_PASSWORD", "hunter2"), 4)?;
    ensure!(!printed.contains("hunter2"), "{printed}");
    expect_exit(dry_run().env("GRAMME_REDIS_PASSWORD", secret), 0)?;
    expect_exit(&mut command(&new, &["import", "--from", &format!("redis://{}", new.redis(0))]), 2)?;
    expect_exit(&mut command(&new, &["import", "--from", "redis://127.0.0.1:1"]), 3)?;
    expect_exit(&mut command(&new, &["import", "file", "--dry-run"]), 2)?;
    server_state_decides_exit_code(&new)
}

#[test]
fn export_detects_writes_through_other_interfaces_and_nodes() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(2).plaintext().start()?;
    let export = |url: &str, options: &[&str], code| {
        expect_exit(command(&cluster, &["export", "--to", url]).args(options), code)
    };
    let url = start_fake_redis("", "", || ())?;
    let [first, second] = [0, 1].map(|at| format!("--via=redis://{}", cluster.redis(at)));
    ensure!(export(&url, &[&first, &first], 4)?.contains("name each with --via"));
    export(&url, &[&first, &second], 0)?;
    export(&url, &[&first, "--allow-writes"], 0)?;

    // The export observes its destination after its source.
    let http = cluster.http(1);
    let url = start_fake_redis("", "", move || {
        drop(http.send("DELETE", "/types/redis/buckets/0/keys/k", &[], b""));
    })?;
    ensure!(export(&url, &[], 4)?.contains("received writes"));
    Ok(())
}

#[test]
fn export_detects_writes_through_node_that_is_not_member() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::builder(1).plaintext().start()?;
    cluster.join_node()?;
    let http = cluster.http(1);
    let delete = move || http.send("DELETE", "/types/redis/buckets/0/keys/k", &[], b"");
    wait_for("the new node serves clients", || delete().is_ok_and(|response| response.status < 500))?;
    let export = |url: &str, options: &[&str], code| {
        expect_exit(command(&cluster, &["export", "--to", url]).args(options), code)
    };
    let url = start_fake_redis("", "", || ())?;
    export(&url, &[], 0)?;
    ensure!(
        export(&url, &[&format!("--via=redis://{}", cluster.redis(0))], 4)?.contains("name each with --via")
    );
    let url = start_fake_redis("", "", move || drop(delete()))?;
    ensure!(export(&url, &[], 4)?.contains("received writes"));
    Ok(())
}

/// `SCAN` repairs only the keys on which a majority disagrees, and the export then reads them through all nodes.
#[test]
fn export_fails_until_members_have_caught_up() -> anyhow::Result<()> {
    supervise!();
    const KEYS: usize = 2_500;
    let cluster = TestCluster::builder(3).plaintext().proxy().start()?;
    let destination = TestCluster::builder(1).plaintext().start()?;
    cluster.run(&["props", "--type", "redis", "r=1"])?;
    cluster.run(&["transfers", "--limit", "1"])?;
    cluster.run(&["status", "--wait"])?;

    cluster.separate(&[2], PathFaults { is_blocked: true, ..PathFaults::default() });
    cluster.wait_until_peer_down(0)?;
    let mut writes = redis::pipe();
    for key in 0..KEYS {
        writes.cmd("SET").arg(key).arg("value");
    }
    writes.exec(&mut cluster.redis(0).redis_connection(0)?)?;
    // Writes that are still in flight would arrive by themselves.
    wait_for("the node records missed keys", || {
        cluster.http(0).stat("catch_up_memory_bytes").ok() > Some(0)
    })?;
    cluster.proxy().heal();
    for http in (0..3).map(|at| cluster.http(at)) {
        http.wait_for_status("the nodes reach each other", |status| {
            status.nodes.iter().all(|node| node.state == NodeState::Alive)
        })?;
        wait_for("`INFO` shows that", || http.stat("members_down").ok() == Some(0))?;
    }

    // At this rate limit, catching up takes 20 seconds. A slow machine may start the export only afterward.
    let url = format!("redis://{}", destination.redis(0));
    let export = || command(&cluster, &["export", "--to", &url]);
    let first = export().output()?;
    if !first.status.success() {
        let printed = String::from_utf8_lossy(&first.stderr);
        ensure!(first.status.code() == Some(4) && printed.contains("`gramme status --wait`"), "{printed}");
        cluster.run(&["transfers", "--limit", "default"])?;
        cluster.run(&["status", "--wait"])?;
        expect_exit(&mut export(), 0)?;
    }
    RawClient::connect(destination.redis(0))?.expect("DBSIZE", &format!(":{KEYS}|"))
}

#[test]
fn import_omits_field_that_expires_while_hash_is_read() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(1).plaintext().start()?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("redis://{}", listener.local_addr()?);
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || serve_expiring_field(stream));
        }
    });
    expect_exit(&mut command(&cluster, &["import", "--from", &url]), 0)?;
    RawClient::connect(cluster.redis(0))?.expect("HGETALL otp", "*2|$4|user|$1|7|")
}

/// Serves the hash `otp`, whose field `code` expires right after the first read.
fn serve_expiring_field(mut stream: TcpStream) -> anyhow::Result<()> {
    let mut parser = redis::Parser::new();
    let mut next_read = "*2|*4|$4|code|$1|1|$4|user|$1|7|:-1|";
    loop {
        let words: Vec<String> = redis::from_redis_value(parser.parse_value(&mut stream)?)?;
        let reply = match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["INFO", ..] => "$22|# Keyspace|db0:keys=1|",
            ["TIME"] => "*2|$10|1800000000|$1|0|",
            ["SCAN", ..] => "*2|$1|0|*1|$3|otp|",
            ["TYPE", _] => "+hash|",
            ["HLEN" | "MEMORY", ..] => ":2|",
            ["EXEC"] => std::mem::replace(&mut next_read, "*2|*2|$4|user|$1|7|:-1|"),
            ["HPTTL", .., "code", "user"] => "*2|:-2|:-1|",
            ["HPTTL", ..] => "*1|:-1|",
            _ => "+OK|",
        };
        stream.write_all(reply.replace('|', "\r\n").as_bytes())?;
    }
}

/// Starts a server without keys, and returns its URL. Its first `INFO all` has the fields `before`, and later ones `after`.
fn start_fake_redis(
    before: &'static str,
    after: &'static str,
    on_info: impl Fn() + Send + 'static,
) -> anyhow::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("redis://{}", listener.local_addr()?);
    // A migration without keys uses one connection at a time.
    std::thread::spawn(move || {
        let mut next_fields = before;
        for mut stream in listener.incoming().map_while(Result::ok) {
            let mut parser = redis::Parser::new();
            while let Ok(request) = parser.parse_value(&mut stream) {
                let words: Vec<String> = redis::from_redis_value(request).unwrap_or_default();
                let reply = match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
                    ["INFO", ref sections @ ..] => {
                        let fields = if sections == ["all"] {
                            on_info();
                            std::mem::replace(&mut next_fields, after)
                        } else {
                            before
                        };
                        let info = format!("# Keyspace\r\n{}\r\n", fields.replace(' ', "\r\n"));
                        format!("${}\r\n{info}\r\n", info.len())
                    }
                    ["TIME"] => "*2\r\n$10\r\n1800000000\r\n$1\r\n0\r\n".to_owned(),
                    ["SCAN", ..] => "*2\r\n$1\r\n0\r\n*0\r\n".to_owned(),
                    _ => "+OK\r\n".to_owned(),
                };
                // The next read fails if the client has left.
                let _ = stream.write_all(reply.as_bytes());
            }
        }
    });
    Ok(url)
}

/// Checks that a doubt about either server fails a copy, unless the option that the error names is set.
fn server_state_decides_exit_code(empty: &TestCluster) -> anyhow::Result<()> {
    const LINK_DOWN: &str = "role:slave master_link_status:down";
    const LINK_UP: &str = "role:slave master_link_status:up";
    let import = ["import", "--from"];
    let export = ["export", "--to"];
    let run = |direction: [&str; 2], before, after, options: &[&str], code| {
        let url = start_fake_redis(before, after, || ())?;
        expect_exit(command(empty, &direction).arg(url).args(options), code)
    };
    for (direction, before, after, reason) in [
        (import, LINK_DOWN, LINK_UP, "not synchronized"),
        (import, LINK_UP, LINK_DOWN, "not synchronized"),
        (export, LINK_UP, LINK_UP, "is a replica"),
        (export, "evicted_keys:1", "evicted_keys:2", "evicted"),
    ] {
        let printed = run(direction, before, after, &[], 4)?;
        ensure!(printed.contains(reason) && printed.contains("--skip-server-checks"), "{printed}");
        run(direction, before, after, &["--allow-writes"], 4)?;
        run(direction, before, after, &["--skip-server-checks"], 0)?;
    }
    for (before, after, reason) in [
        ("db0:keys=5,expires=2", "db0:keys=5,expires=2", "3 keys without"),
        ("cmdstat_set:calls=1", "cmdstat_set:calls=2", "received writes"),
    ] {
        let printed = run(import, before, after, &[], 4)?;
        ensure!(printed.contains(reason) && printed.contains("--allow-writes"), "{printed}");
        run(import, before, after, &["--allow-writes"], 0)?;
    }
    run(import, LINK_UP, LINK_UP, &[], 0).map(drop)
}

/// Copies `keys` keys from the Redis server `reference` to three nodes and back, and reports rates and memory.
fn long(reference: &str, keys: usize) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let start_redis = || {
        let port = free_port()?.to_string();
        let mut server = Command::new(reference);
        server.args(["--bind", "127.0.0.1", "--port", &port, "--save", ""]).current_dir(directory.path());
        let server =
            server.stdout(Stdio::null()).spawn().with_context(|| format!("cannot start {reference}"))?;
        let server = ChildGuard(server);
        let address = Endpoint::from(&format!("127.0.0.1:{port}"));
        wait_for("Redis accepts connections", || RawClient::connect(&address).is_ok())?;
        anyhow::Ok((server, address))
    };
    let (_source, source) = start_redis()?;
    let (_destination, destination) = start_redis()?;
    let dev = TestCluster::start(3)?;
    set_strict_keys(&dev.http(0), "lock:*")?;
    let from = format!("redis://{source}");
    let to = format!("redis://{destination}");

    let mut client = RawClient::connect(&source)?;
    client.expect("RPUSH list a\nSETRANGE string 400000000 x\nSET  empty", ":1|:400000001|+OK|")?;
    // Only Redis 7.4, Valkey 9 and later versions have `HEXPIRE`.
    let has_field_expiry = client.query("HSET fields a 1\nHEXPIRE fields 1000 FIELDS 1 a")? == ":1|*1|:1|";
    let printed = expect_exit(&mut command(&dev, &["import", "--from", &from, "--dry-run"]), 4)?;
    ensure!(printed.contains(&format!("\n{} cannot be copied", 3 + u8::from(has_field_expiry))), "{printed}");
    client.expect("FLUSHALL", "+OK|")?;

    fill(&source, keys)?;
    let mut interrupted = ChildGuard(command(&dev, &["import", "--from", &from]).spawn()?);
    let mut node = dev.redis(0).redis_connection(0)?;
    let names: Vec<Vec<u8>> = (0..keys.min(400)).step_by(2).map(|number| Sample::new(number).name).collect();
    wait_for("the import has copied some keys", || {
        cmd("EXISTS").arg(&names).query::<usize>(&mut node).is_ok_and(|found| found > names.len() / 20)
    })?;
    ensure!(interrupted.0.try_wait()?.is_none(), "the import finished before it was killed; use more keys");
    drop(interrupted);
    measure("import", keys, &mut command(&dev, &["import", "--from", &from]))?;
    measure("export", keys, &mut command(&dev, &["export", "--to", &to]))?;
    verify(&destination, keys)?;
    for at in 0..dev.nodes() {
        println!("node {at} uses {} MB", rss_bytes(dev.node_pid(at))? / 1_000_000);
    }
    println!("{keys} keys have the same contents and expiry times after the round trip");
    Ok(())
}

/// Runs a migration, and prints its rate and its peak memory use.
fn measure(label: &str, keys: usize, command: &mut Command) -> anyhow::Result<()> {
    let mut child = ChildGuard(command.spawn()?);
    let started_at = Instant::now();
    let mut peak = 0;
    while child.0.try_wait()?.is_none() {
        // The process may have just exited.
        peak = rss_bytes(child.0.id()).unwrap_or(0).max(peak);
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    ensure!(child.0.wait()?.success() && peak < MAX_MEMORY_BYTES, "the {label} failed, or used {peak} bytes");
    let rate = keys as f64 / started_at.elapsed().as_secs_f64();
    println!("{label}: {rate:.0} keys/s, peak memory {} MB", peak / 1_000_000);
    Ok(())
}

#[test]
#[ignore = "run by `cargo xtask cluster --migration`"]
fn keys_survive_a_round_trip_from_redis() -> anyhow::Result<()> {
    supervise!(std::time::Duration::MAX);
    long(&parameter::<String>("REFERENCE")?, parameter("KEYS")?)
}
