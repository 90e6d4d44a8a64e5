//! Measures how the cost of commands on one field or member depends on the size of the collection.
//!
//! One request is in flight, so that each needs its own quorum read or replicated write.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use gramme_testkit::TestCluster;
use gramme_testkit::http::JSON;
use gramme_testkit::redis::{RawClient, concurrently};
use serde_json::Value;
use xtask::run::markdown;

use super::common::{Sample, disk_bytes_written, loopback_bytes, median, ratio, take_turns, wait_until_idle};
use super::load::{ClosedLoop, Connections, Request};
use super::servers::{Cluster, Kind, Program};

const LARGE: usize = 10_000;
const SIZES: [usize; 2] = [10, LARGE];
/// The number of members that change before reads are measured. Their patch has about half its maximum size.
const PATCHED_MEMBERS: usize = 60;
/// The number of different requests in a load. They name several times as many members as a patch can hold.
const REQUESTS: usize = 512;
const READ_SLICE: Duration = Duration::from_millis(60);
/// The duration of a slice of writes, which must be long enough to include the folding of a patch into its base.
const WRITE_SLICE: Duration = Duration::from_millis(150);
/// The time after which a node's metrics include a write.
const METRICS_DELAY: Duration = Duration::from_millis(500);
const CONTENTION_DURATION: Duration = Duration::from_millis(1_500);
/// The number of large hashes in the measurement of disk writes.
const HASHES: usize = 32;
/// The number of writes to those hashes per second, and their duration, which exceeds the longest checkpoint interval.
const HASH_WRITE_RATE: u32 = 20;
const HASH_WRITE_SECONDS: u32 = 90;
const SCRIPT: &str =
    "redis.call('HGET', KEYS[1], ARGV[1]) return redis.call('HSET', KEYS[1], ARGV[1], ARGV[2])";

/// A command's name in tables, its key without the size, and its words.
///
/// `KEY` stands for the key, `NAME` for a random member, `NUMBER` for ten random digits and `DIGEST` for the script.
struct Row(&'static str, &'static str, &'static str);

/// The number of point reads at the start of [`READS`]. The last of them is `ZSCORE`, and the top ten follow it.
const POINT_READS: usize = 4;
const READS: [Row; 6] = [
    Row("`HGET`", "hash", "HGET KEY NAME"),
    Row("`HLEN`", "hash", "HLEN KEY"),
    Row("`SISMEMBER`", "set", "SISMEMBER KEY NAME"),
    Row("`ZSCORE`", "zset", "ZSCORE KEY NAME"),
    Row("top ten", "zset", "ZREVRANGE KEY 0 9 WITHSCORES"),
    Row("`ZRANK`", "zset", "ZRANK KEY NAME"),
];
const WRITES: [Row; 5] = [
    Row("`HSET`", "hash", "HSET KEY NAME NUMBER"),
    Row("`SADD`", "set", "SADD KEY NAME"),
    Row("`ZADD`", "zset", "ZADD KEY NUMBER NAME"),
    Row("`EXPIRE`", "hash", "EXPIRE KEY NUMBER"),
    Row("script with `HGET` and `HSET`", "hash", "EVALSHA DIGEST 1 KEY NAME NUMBER"),
];

pub(super) fn run(programs: &[Program<'_>], rounds: usize) -> anyhow::Result<()> {
    let clusters = programs.iter().map(|program| start(program, 3)).collect::<anyhow::Result<Vec<_>>>()?;
    super::common::wait_for_quorum_reads();
    let dev = clusters[0].gramme().context("the first cluster is not Gramme")?;
    let explained = explain(dev, &format!("hash{LARGE}"))?;
    let versions = explained["preference_list"][0]["versions"].as_array().into_iter().flatten();
    let sizes: Vec<String> = versions.map(|version| version["bytes"].to_string()).collect();
    println!("bytes in the versions of the large hash during reads: {}\n", sizes.join(", "));

    let reads = compare_sizes("reads", &clusters, &READS, false, rounds)?;
    let large = |row: usize| &reads[(row * SIZES.len() + 1) * clusters.len()];
    let top_ten = ratio(large(POINT_READS), large(POINT_READS - 1), |sample| sample.cpu_us);
    println!("CPU of the top ten relative to ZSCORE, at 10,000 members: {top_ten}\n");
    compare_sizes("writes", &clusters, &WRITES, true, rounds)?;
    logged_bytes(&clusters)?;
    contention(&clusters)?;
    drop(clusters);

    let builds = programs.iter().filter(|program| program.kind == Kind::Gramme);
    disk_writes(builds.clone())?;
    let clusters = builds.map(|program| start(program, 5)).collect::<anyhow::Result<Vec<_>>>()?;
    super::common::wait_for_quorum_reads();
    compare_sizes("reads at a non-owner, five nodes", &clusters, &READS[..POINT_READS], false, rounds)
        .map(drop)
}

/// Starts a cluster with a hash, a set and a sorted set of each size.
fn start(program: &Program<'_>, nodes: usize) -> anyhow::Result<Cluster> {
    let cluster = program.start(nodes)?;
    let mut client = RawClient::connect(cluster.addresses()[0])?;
    for size in SIZES {
        for (command, key, words) in
            [("HSET", "hash", "NAME NUMBER"), ("SADD", "set", "NAME"), ("ZADD", "zset", "NUMBER NAME")]
        {
            fill(&mut client, &format!("{command} {key}{size}"), words, size)?;
        }
    }
    Ok(cluster)
}

/// Sends `command` with `words` for each of `size` members, and then again for a few members, to leave a patch.
fn fill(client: &mut RawClient, command: &str, words: &str, size: usize) -> anyhow::Result<()> {
    for step in [1, size.div_ceil(PATCHED_MEMBERS)] {
        let arguments: Vec<String> =
            (0..size).step_by(step).map(|member| substitute(words, member)).collect();
        client.expect(&format!("{command} {}", arguments.join(" ")), ":")?;
    }
    Ok(())
}

/// Replaces `NAME` and `NUMBER` in `words` with ten bytes each.
fn substitute(words: &str, member: usize) -> String {
    let number = rand::random_range(1_000_000_000..2_000_000_000_u32);
    words.replace("NAME", &format!("m{member:09}")).replace("NUMBER", &number.to_string())
}

/// Returns a key's coordinator, and the nodes in order of preference, each with the versions that it stores.
pub(super) fn explain(dev: &TestCluster, key: &str) -> anyhow::Result<Value> {
    dev.http(0).get(&format!("/admin/explain/types/redis/0/{key}"))?.assert_status(200)?.json()
}

/// Returns the address to which the commands for `key` are sent: that of a node that is not an owner if there is one,
/// and otherwise that of the coordinator. Requests thus take the same path for every key.
fn address<'a>(cluster: &'a Cluster, key: &str) -> anyhow::Result<&'a str> {
    let Some(dev) = cluster.gramme() else { return Ok(cluster.addresses()[0]) };
    let explained = explain(dev, key)?;
    let mut nodes = explained["preference_list"].as_array().into_iter().flatten();
    let id = nodes
        .find(|node| node["replica_index"].is_null())
        .map_or(&explained["coordinator"], |node| &node["node"]);
    let at = (0..dev.nodes()).find(|at| dev.node_id(*at).is_ok_and(|node| *id == node));
    Ok(&dev.redis(at.with_context(|| format!("the cluster has no node {id}"))?).address)
}

fn load(cluster: &Cluster, row: &Row, size: usize, is_write: bool) -> anyhow::Result<ClosedLoop> {
    let key = format!("{}{size}", row.1);
    let address = address(cluster, &key)?;
    let mut words = row.2.replace("KEY", &key);
    if words.contains("DIGEST") {
        let loaded =
            RawClient::connect(address)?.query(&format!("SCRIPT LOAD {}", SCRIPT.replace(' ', "_SP_")))?;
        let digest = loaded.strip_prefix("$40|").with_context(|| loaded.clone())?.trim_end_matches('|');
        words = words.replace("DIGEST", digest);
    }
    let requests = (0..REQUESTS).map(|_| {
        let command = substitute(&words, rand::random_range(0..size));
        cluster.request(&command.split(' ').collect::<Vec<_>>(), is_write)
    });
    Ok(ClosedLoop::new(cluster, Connections::open(&[address], 1)?, requests.collect()))
}

/// Prints the CPU time of each command at both sizes. Returns the samples in order of row, size and cluster.
fn compare_sizes(
    title: &str,
    clusters: &[Cluster],
    rows: &[Row],
    is_write: bool,
    rounds: usize,
) -> anyhow::Result<Vec<Vec<Sample>>> {
    let mut loads = Vec::new();
    for row in rows {
        for size in SIZES {
            for cluster in clusters {
                loads.push(load(cluster, row, size, is_write)?);
            }
        }
    }
    let slice = if is_write { WRITE_SLICE } else { READ_SLICE };
    let samples = take_turns(&mut loads, rounds, |load| load.measure(slice))?;
    let mut table = markdown([
        title,
        "server",
        "CPU µs at 10",
        "CPU µs at 10,000",
        "10,000 / 10",
        "Gramme / server, at 10",
    ]);
    let cpu =
        |samples: &[Sample]| format!("{:.0}", median(samples.iter().map(|sample| sample.cpu_us).collect()));
    for (row, samples) in rows.iter().zip(samples.chunks(SIZES.len() * clusters.len())) {
        let (small, large) = samples.split_at(clusters.len());
        for (at, cluster) in clusters.iter().enumerate() {
            table.add_row([
                row.0.to_owned(),
                cluster.name.to_owned(),
                cpu(&small[at]),
                cpu(&large[at]),
                ratio(&large[at], &small[at], |sample| sample.cpu_us),
                if at == 0 { String::new() } else { ratio(&small[0], &small[at], |sample| sample.cpu_us) },
            ]);
        }
    }
    println!("{}\n", table.trim_fmt());
    Ok(samples)
}

/// Returns the sum of a counter over all nodes, including all writes so far.
fn counter(dev: &TestCluster, series: &str) -> anyhow::Result<f64> {
    std::thread::sleep(METRICS_DELAY);
    (0..dev.nodes()).map(|at| dev.http(at).metric(series)).sum()
}

/// Prints the bytes that all nodes append to their commit logs for a write to a large collection.
fn logged_bytes(clusters: &[Cluster]) -> anyhow::Result<()> {
    const SERIES: &str = "gramme_commitlog_written_bytes_total";
    let mut table = markdown(["write at 10,000 members", "server", "kB logged per write, all nodes"]);
    for cluster in clusters {
        let Some(dev) = cluster.gramme() else { continue };
        let mut before = counter(dev, SERIES)?;
        for row in &WRITES {
            let writes = load(cluster, row, LARGE, true)?.run_for(WRITE_SLICE * 3)?.len();
            let after = counter(dev, SERIES)?;
            let kilobytes = (after - before) / 1e3 / writes as f64;
            table.add_row([row.0.to_owned(), cluster.name.to_owned(), format!("{kilobytes:.1}")]);
            before = after;
        }
    }
    println!("{}\n", table.trim_fmt());
    Ok(())
}

/// Prints the bytes that one replica writes to its disk for a write to one of many large hashes, with two memory budgets.
fn disk_writes<'a>(builds: impl Iterator<Item = &'a Program<'a>>) -> anyhow::Result<()> {
    let mut table = markdown(["MiB per node", "server", "kB per hash", "kB to disk per write and replica"]);
    for program in builds {
        for memory_mib in [512, 4_096] {
            let cluster = program.with_memory(memory_mib).start(3)?;
            let mut client = RawClient::connect(cluster.addresses()[0])?;
            for hash in 0..HASHES {
                fill(&mut client, &format!("HSET hash{hash}"), "NAME NUMBER", LARGE)?;
            }
            let dev = cluster.gramme().context("the cluster is not Gramme")?;
            let hash_bytes = counter(dev, "gramme_object_bytes")? / (HASHES * dev.nodes()) as f64;
            table.add_row([
                memory_mib.to_string(),
                cluster.name.to_owned(),
                format!("{:.0}", hash_bytes / 1e3),
                format!("{:.0}", disk_bytes_per_write(&cluster)? / 1e3),
            ]);
        }
    }
    println!("{}\n", table.trim_fmt());
    Ok(())
}

/// Changes single fields of random hashes, and returns one node's disk writes per change, including its compactions.
fn disk_bytes_per_write(cluster: &Cluster) -> anyhow::Result<f64> {
    let processes = cluster.process_ids();
    let count = HASH_WRITE_RATE * HASH_WRITE_SECONDS;
    let written_bytes = || {
        wait_until_idle(&processes)?;
        disk_bytes_written(processes[0])
    };
    let next = |number| {
        let words = format!("HSET hash{} NAME NUMBER", rand::random_range(0..HASHES));
        let command = substitute(&words, rand::random_range(0..LARGE));
        (number < count).then(|| Request::new(&Vec::from_iter(command.split(' '))))
    };
    let before = written_bytes()?;
    let mut connections = Connections::open(&cluster.addresses(), processes.len())?;
    let completions = connections.run_open_loop(HASH_WRITE_RATE, Instant::now(), next)?;
    if let Some(error) = completions.into_iter().find_map(|completion| completion.error) {
        bail!("a write failed: {error}");
    }
    Ok((written_bytes()? - before) as f64 / f64::from(count))
}

/// Prints the network traffic when a writer and a reader at each node use the same large hash.
fn contention(clusters: &[Cluster]) -> anyhow::Result<()> {
    let mut table = markdown([
        "three writers and three readers",
        "server",
        "writes",
        "reads",
        "kB sent per write and replica",
    ]);
    for (database, coordinator) in [(1, "cluster"), (2, "any")] {
        for cluster in clusters {
            let Some(dev) = cluster.gramme() else { continue };
            let properties = format!(r#"{{"props": {{"coordinator": "{coordinator}"}}}}"#);
            let path = format!("/types/redis/buckets/{database}/props");
            dev.http(0).send("PUT", &path, JSON, properties.as_bytes())?.assert_status(204)?;
            let (writes, reads, bytes) = contend(dev, database)?;
            table.add_row([
                format!("`coordinator={coordinator}`"),
                cluster.name.to_owned(),
                writes.to_string(),
                reads.to_string(),
                format!("{:.1}", bytes as f64 / 1e3 / writes as f64 / (dev.nodes() - 1) as f64),
            ]);
        }
    }
    println!("{}\n", table.trim_fmt());
    Ok(())
}

/// Returns the number of writes, the number of reads, and the bytes that were sent meanwhile.
fn contend(dev: &TestCluster, database: u8) -> anyhow::Result<(usize, usize, u64)> {
    let mut clients = Vec::new();
    for words in ["HSET shared NAME NUMBER", "HGET shared NAME"] {
        for at in 0..dev.nodes() {
            let mut client = RawClient::connect(dev.redis(at))?;
            client.expect(&format!("SELECT {database}"), "+OK|")?;
            clients.push((client, words));
        }
    }
    fill(&mut clients[0].0, "HSET shared", "NAME NUMBER", LARGE)?;
    let before = loopback_bytes()?;
    let started_at = Instant::now();
    let counts = concurrently(clients, |(mut client, words)| {
        let mut count = 0_usize;
        while started_at.elapsed() < CONTENTION_DURATION {
            let reply = client.query(&substitute(words, rand::random_range(0..LARGE)))?;
            ensure!(reply.starts_with([':', '$']), "{words}: {reply}");
            count += 1;
        }
        Ok(count)
    })?;
    let (writes, reads) = counts.split_at(dev.nodes());
    Ok((writes.iter().sum(), reads.iter().sum(), loopback_bytes()?.saturating_sub(before)))
}
