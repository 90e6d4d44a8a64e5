//! Tests that a node's resident memory stays below `max_memory_mib`.

use std::io::{Read, Write};

use anyhow::{Context, ensure};
use gramme_testkit::processes::peak_rss_bytes;
use gramme_testkit::programs::{gramme, text};
use gramme_testkit::redis::{RawClient, concurrently, subscribe};
use gramme_testkit::{Stream, TestCluster, supervise, wait_for};
use rustix::process::Signal;

const LIMIT_MIB: u64 = 512;
const WATCHES: u64 = 100;
const CHANNELS: usize = 4;
/// A script without keys whose reply of 8 MB exceeds the socket buffers.
const LARGE_REPLY: &str = "EVAL_RO local_SP_s=string.rep('x',1e6);return{s,s,s,s,s,s,s,s} 0";

#[test]
fn replies_of_keyless_scripts_count_as_memory() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(1).plaintext().setting("max_memory_mib", LIMIT_MIB).start()?;
    // Closing the other connections frees the memory for which the last one waits.
    let mut last = send_without_reading(&cluster, LARGE_REPLY, 100)?.pop().context("no connections")?;
    let reply = last.reply()?;
    ensure!(reply.starts_with("*8|$1000000|"), "{reply:.200}");
    check_evicted_upload_gets_response(&cluster)?;
    check_peak(&cluster)
}

/// Stalls more uploads than fit in memory, so that the node evicts the first.
fn check_evicted_upload_gets_response(cluster: &TestCluster) -> anyhow::Result<()> {
    let upload = |_| -> anyhow::Result<Stream> {
        let mut stream = cluster.http(0).endpoint().connect()?;
        stream.write_all(
            b"PUT /buckets/b/keys/stalled HTTP/1.1\r\nHost: localhost\r\nContent-Type: a/b\r\n\
              Content-Length: 1000000\r\nExpect: 100-continue\r\n\r\n",
        )?;
        Ok(stream)
    };
    let mut first = upload(0)?;
    let mut response = String::new();
    // The node asks for the body once it has reserved the memory.
    first.read_exact(&mut [0; b"HTTP/1.1 100 Continue\r\n\r\n".len()])?;
    let others = (1..80).map(upload).collect::<anyhow::Result<Vec<_>>>()?;
    first.read_to_string(&mut response)?;
    let expected = ["HTTP/1.1 408 ", "connection: close\r\n", "request-timeout", "\"may_be_stored\":false"];
    ensure!(expected.iter().all(|part| response.contains(part)), "{response:?}");
    drop(others);
    cluster.http(0).get("/buckets/b/keys/stalled")?.assert_status(404)?;
    cluster.http(0).put("/buckets/b/keys/stalled", &[], &vec![0; 1_000_000])?.assert_status(204).map(drop)
}

#[test]
fn mixed_load_stays_below_the_memory_limit() -> anyhow::Result<()> {
    supervise!();
    // `gramme bench` reads the `cluster.json` of `gramme dev`.
    let mut cluster = TestCluster::dev(gramme(), 1)?;
    cluster.stop(0, Signal::TERM)?;
    cluster.restart_with(0, &["--set", &format!("max_memory_mib={LIMIT_MIB}")])?;
    cluster.wait_until_ready()?;
    let http = cluster.http(0);
    let mut client = RawClient::connect(cluster.redis(0))?;
    let set_large = format!("SET large {}", "x".repeat(1_000_000));
    client.expect(&set_large, "+OK|")?;

    let watches = (0..WATCHES).map(|_| watch(&cluster)).collect::<anyhow::Result<Vec<_>>>()?;
    wait_for("the watches are waiting", || http.stat("watches").is_ok_and(|count| count == WATCHES))?;
    let mut stalled = send_without_reading(&cluster, LARGE_REPLY, 60)?;
    for command in ["GET large\n", "EVAL_RO return_SP_redis.call('GET',KEYS[1]) 1 large\n"] {
        stalled.extend(send_without_reading(&cluster, &command.repeat(8), 20)?);
    }
    let loads: [fn(&TestCluster) -> anyhow::Result<()>; 3] =
        [run_native_clients, write_with_scripts, flood_subscribers];
    concurrently(loads, |load| load(&cluster))?;

    let timeouts = || http.stat("client_rejections_total/memory");
    let before = timeouts()?;
    // The watches are closed while their responses wait for memory.
    drop((watches, stalled));
    client.expect(&format!("{set_large}\nGET large"), "+OK|$1000000|")?;
    ensure!(timeouts()? == before, "closed connections kept their memory");
    http.get("/types/redis/buckets/0/keys/script0")?.assert_status(200)?;
    check_peak(&cluster)
}

fn check_peak(cluster: &TestCluster) -> anyhow::Result<()> {
    let peak_mib = peak_rss_bytes(cluster.node_pid(0))? >> 20;
    println!("peak resident memory: {peak_mib} MiB");
    ensure!(peak_mib < LIMIT_MIB, "the node used {peak_mib} MiB, but its limit is {LIMIT_MIB} MiB");
    Ok(())
}

/// Sends `commands` on each of `count` new connections.
fn send_without_reading(
    cluster: &TestCluster,
    commands: &str,
    count: usize,
) -> anyhow::Result<Vec<RawClient>> {
    let mut pacer = RawClient::connect(cluster.redis(0))?;
    let mut clients = Vec::new();
    for _ in 0..count {
        let mut client = RawClient::connect(cluster.redis(0))?;
        client.send(commands)?;
        clients.push(client);
        // Keep the script queue short, so that no script times out on a slow machine.
        pacer.expect("EVAL_RO return_SP_1 0", ":1|")?;
    }
    Ok(clients)
}

/// Starts to watch the first key of [`write_with_scripts`].
fn watch(cluster: &TestCluster) -> anyhow::Result<Stream> {
    let mut stream = cluster.http(0).endpoint().connect()?;
    stream.write_all(
        b"GET /types/redis/buckets/0/keys/script0?wait=300000 HTTP/1.1\r\nHost: localhost\r\n\r\n",
    )?;
    Ok(stream)
}

/// Writes and reads large values. The node may reject some of them as busy.
fn run_native_clients(cluster: &TestCluster) -> anyhow::Result<()> {
    let file = text(&cluster.cluster_json());
    let common = ["bench", "--once", "--keys=64", "--value-size=1000000", "--prefix=p", "--clients=4"];
    for workload in [["--workload=insert", "--concurrency=4"], ["--workload=get", "--concurrency=64"]] {
        cluster.run(&[&common[..], &workload[..], &["--cluster", file.as_str()]].concat())?;
    }
    Ok(())
}

/// Writes large values with requests that are too small to wait for memory.
fn write_with_scripts(cluster: &TestCluster) -> anyhow::Result<()> {
    let mut client = RawClient::connect(cluster.redis(0))?;
    (0..40).try_for_each(|key| {
        let command = format!("EVAL return_SP_redis.call('SET',KEYS[1],string.rep('x',1e6)) 1 script{key}");
        wait_for("a script writes its key", || client.expect(&command, "+OK|").is_ok())
    })
}

/// Publishes 8 MB to each of several subscribers that never read.
fn flood_subscribers(cluster: &TestCluster) -> anyhow::Result<()> {
    let subscribers = (0..CHANNELS).map(|channel| subscribe(cluster.redis(0), &channel.to_string()));
    let _subscribers = subscribers.collect::<anyhow::Result<Vec<_>>>()?;
    let mut client = RawClient::connect(cluster.redis(0))?;
    let message = "x".repeat(8_000);
    (0..1_000 * CHANNELS)
        .try_for_each(|at| client.expect(&format!("PUBLISH {} {message}", at % CHANNELS), ":"))
}
