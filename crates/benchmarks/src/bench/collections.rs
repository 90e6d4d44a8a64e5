//! Measures commands on a few members of a leaderboard, and of hashes that do not fit in the cache together.
//!
//! One request is in flight, so that each needs its own quorum read or replicated write. One cluster runs at a time, because
//! the traffic is that of the whole loopback interface.

use std::time::{Duration, Instant};

use anyhow::Context;
use gramme_testkit::{TestCluster, wait_for};
use rand::random_range;
use serde_json::Value;
use xtask::run::markdown;

use super::common::{
    disk_bytes_written, loopback_bytes, total_cpu_time, wait_for_quorum_reads, wait_until_idle_within,
};
use super::load::{Connections, Request, random_letters};
use super::servers::{Cluster, Program};

const NODES: usize = 3;
const BOARD_MEMORY_MIB: usize = 4_096;
const BOARD_SIZES: [usize; 3] = [10, 100_000, 400_000];
/// The number of members that one command adds while a leaderboard is filled.
const FILL_MEMBERS: usize = 40_000;
const HASH_MEMORY_MIB: usize = 512;
const HASHES: usize = 300;
const FIELDS: usize = 3_000;
const VALUE_BYTES: usize = 96;
/// The longest wait for checkpoints and compactions.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq)]
enum Load {
    Commands,
    /// Writes that cause checkpoints, so that the compactions that follow them must be counted too.
    WritesWithCompactions,
}

impl Load {
    const fn duration(self) -> Duration {
        Duration::from_secs(match self {
            Self::Commands => 4,
            Self::WritesWithCompactions => 8,
        })
    }
}

/// The resources that all servers of a cluster have used.
struct Usage {
    cpu: Duration,
    disk_bytes: u64,
    network_bytes: u64,
}

impl Usage {
    fn read(processes: &[u32]) -> anyhow::Result<Self> {
        Ok(Self {
            cpu: total_cpu_time(processes)?,
            disk_bytes: processes.iter().copied().map(disk_bytes_written).sum::<anyhow::Result<u64>>()?,
            network_bytes: loopback_bytes()?,
        })
    }
}

/// The cells of a table's row.
type Row = [String; 6];

pub(super) fn run(programs: &[Program<'_>]) -> anyhow::Result<()> {
    compare("leaderboard", programs, BOARD_MEMORY_MIB, leaderboards)?;
    compare("warm hashes", programs, HASH_MEMORY_MIB, warm_hashes)
}

/// Runs `workload` on a new cluster of each program, and prints the rows of each command together.
fn compare(
    title: &str,
    programs: &[Program<'_>],
    memory_mib: usize,
    workload: fn(&Cluster) -> anyhow::Result<Vec<Row>>,
) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    for program in programs {
        let cluster = program.with_memory(memory_mib).start(NODES)?;
        rows.extend(workload(&cluster)?.into_iter().enumerate());
    }
    rows.sort_by_key(|(position, _)| *position);
    let mut table = markdown([title, "server", "CPU µs", "disk kB per replica", "network kB", "operations"]);
    for (_, row) in rows {
        table.add_row(row);
    }
    println!("{}\n", table.trim_fmt());
    Ok(())
}

fn leaderboards(cluster: &Cluster) -> anyhow::Result<Vec<Row>> {
    let user = |number: usize| format!("user:{number:06}");
    let mut addresses = Vec::new();
    for size in BOARD_SIZES {
        // Once the key has a value, this would transfer it.
        addresses.push(coordinator_address(cluster, &format!("board{size}"))?);
        let members: Vec<_> =
            (0..size).map(|number| format!("{} {}", random_range(0..1_000_000_u32), user(number))).collect();
        for batch in members.chunks(FILL_MEMBERS) {
            let command = format!("ZADD board{size} {}", batch.join(" "));
            fill(cluster, &Vec::from_iter(command.split(' ')))?;
        }
    }
    if cluster.gramme().is_some() {
        wait_for_quorum_reads();
    }
    wait_until_idle_within(&cluster.process_ids(), IDLE_TIMEOUT)?;
    let mut rows = Vec::new();
    for (size, address) in BOARD_SIZES.into_iter().zip(addresses) {
        let key = format!("board{size}");
        let member = || user(random_range(0..size));
        let increment = || format!("ZINCRBY {key} {} {}", random_range(1..50_000_u32), member());
        let top_ten = || format!("ZREVRANGE {key} 0 9 WITHSCORES");
        let rank = || format!("ZREVRANK {key} {}", member());
        rows.push(measure(
            cluster,
            address,
            &format!("`ZINCRBY`, {size} members"),
            Load::Commands,
            increment,
        )?);
        rows.push(measure(cluster, address, &format!("top ten, {size} members"), Load::Commands, top_ten)?);
        rows.push(measure(cluster, address, &format!("`ZREVRANK`, {size} members"), Load::Commands, rank)?);
    }
    Ok(rows)
}

fn warm_hashes(cluster: &Cluster) -> anyhow::Result<Vec<Row>> {
    let names: Vec<_> = (0..FIELDS).map(|number| format!("f{number:09}")).collect();
    let values: Vec<_> = (0..FIELDS).map(|_| random_letters(VALUE_BYTES)).collect();
    for hash in 0..HASHES {
        let key = format!("hash{hash}");
        let mut words = vec!["HSET", key.as_str()];
        words.extend(names.iter().zip(&values).flat_map(|(name, value)| [name.as_str(), value.as_str()]));
        fill(cluster, &words)?;
    }
    wait_until_idle_within(&cluster.process_ids(), IDLE_TIMEOUT)?;
    let address = cluster.addresses()[0];
    let field = || format!("hash{} {}", random_range(0..HASHES), names[random_range(0..FIELDS)]);
    let write = || format!("HSET {} {}", field(), values[random_range(0..FIELDS)]);
    Ok(vec![
        measure(cluster, address, "`HSET`", Load::WritesWithCompactions, write)?,
        measure(cluster, address, "`HGET`", Load::Commands, || format!("HGET {}", field()))?,
    ])
}

/// Sends an idempotent write, and repeats it while the cluster is overloaded.
fn fill(cluster: &Cluster, words: &[&str]) -> anyhow::Result<()> {
    let request = Request::new(words);
    let mut connections = Connections::open(&cluster.addresses(), 1)?;
    let mut error = None;
    wait_for("the cluster accepts a write", || {
        error = connections.run_closed_loop(|sent| (sent == 0).then_some(&request)).err();
        error.is_none()
    })
    .with_context(|| format!("last error: {error:?}"))
}

/// Sends the commands from `next` to `address`, and returns their average cost.
fn measure(
    cluster: &Cluster,
    address: &str,
    name: &str,
    load: Load,
    next: impl Fn() -> String,
) -> anyhow::Result<Row> {
    let processes = cluster.process_ids();
    let mut connections = Connections::open(&[address], 1)?;
    // Valkey does not wait for its replicas: a single client's `WAITAOF` takes so long that idle time would dominate the cost.
    let request = || Request::new(&Vec::from_iter(next().split(' ')));
    // The first command loads a leaderboard into the cache.
    connections.run_closed_loop(|sent| (sent == 0).then(request))?;
    let before = Usage::read(&processes)?;
    let deadline = Instant::now() + load.duration();
    let operations =
        connections.run_closed_loop(|sent| (sent == 0 || Instant::now() < deadline).then(request))?.len();
    if load == Load::WritesWithCompactions {
        wait_until_idle_within(&processes, IDLE_TIMEOUT)?;
    }
    let after = Usage::read(&processes)?;
    let kilobytes = |bytes: u64| format!("{:.1}", bytes as f64 / 1e3 / operations as f64);
    Ok([
        name.to_owned(),
        cluster.name.to_owned(),
        (after.cpu.saturating_sub(before.cpu).as_micros() / operations as u128).to_string(),
        kilobytes((after.disk_bytes - before.disk_bytes) / NODES as u64),
        kilobytes(after.network_bytes - before.network_bytes),
        operations.to_string(),
    ])
}

/// Returns a key's coordinator, and the nodes in order of preference, each with the versions that it stores.
pub(super) fn explain(dev: &TestCluster, key: &str) -> anyhow::Result<Value> {
    dev.http(0).get(&format!("/admin/explain/types/redis/0/{key}"))?.assert_status(200)?.json()
}

/// Returns the address of the coordinator of `key`, so that requests take the same path for every key.
fn coordinator_address<'a>(cluster: &'a Cluster, key: &str) -> anyhow::Result<&'a str> {
    let Some(dev) = cluster.gramme() else { return Ok(cluster.addresses()[0]) };
    let explained = explain(dev, key)?;
    let id = &explained["coordinator"];
    let at = (0..dev.nodes()).find(|at| dev.node_id(*at).is_ok_and(|node| *id == node));
    Ok(&dev.redis(at.with_context(|| format!("the cluster has no node {id}"))?).address)
}
