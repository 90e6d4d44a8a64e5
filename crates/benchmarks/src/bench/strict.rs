//! Compares compare-and-set on strict keys with a plain put and with etcd's transaction, on three nodes each.
//!
//! Both clusters run at the same time and sync every write. The speed of a shared machine varies from second to
//! second, so the loads take turns in short slices. Only the servers' CPU time is counted.

use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use gramme_testkit::redis::{RawClient, set_strict_keys};
use gramme_testkit::{TestCluster, WAIT_TIMEOUT, wait_for};
use xtask::run::{markdown, output, text};

use super::common::{Sample, median, ratio, take_turns};
use super::etcd::Etcd;
use super::grpc::EtcdClient;
use super::servers::start_dev;

const NODES: usize = 3;
const CLIENTS: usize = 48;
/// The number of keys that each client overwrites in turn.
const KEYS_PER_CLIENT: usize = 16;
/// The number of slices of each load, after one for warm-up.
const ROUNDS: usize = 9;
/// The number of times that the proposer and the leader are killed.
const KILLS: usize = 3;
/// The time between attempts to write after a kill.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, PartialEq, Eq)]
enum System {
    Plain,
    Strict,
    Etcd,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Keys {
    /// Each client replaces the values of its own keys.
    Existing,
    /// Each operation creates a key.
    New,
    /// All clients read one key and try to replace its value. Only successful attempts count as operations.
    Contended,
}

/// The rows of the table. Each is measured with every system to which it applies.
const LOADS: [(&str, Keys, usize); 4] = [
    ("existing keys", Keys::Existing, CLIENTS),
    ("new keys", Keys::New, CLIENTS),
    ("one client", Keys::Existing, 1),
    ("one contended key", Keys::Contended, 6),
];
const SYSTEMS: [(&str, System); 3] =
    [("Gramme, strict", System::Strict), ("etcd", System::Etcd), ("Gramme, plain put", System::Plain)];

pub(super) fn run(gramme: &Path, etcd: &Path) -> anyhow::Result<()> {
    let version =
        output(text(etcd)?, &["--version"]).context("install etcd, or pass its path with --etcd")?;
    println!("{}\n", version.lines().next().unwrap_or_default());
    let mut etcd = Etcd::start(etcd, NODES)?;
    let mut dev = start_dev(gramme, TestCluster::builder(NODES))?;
    dev.wait_until_ready()?;
    set_strict_keys(&dev.http(0), "strict:*")?;
    let mut table =
        markdown(["load", "system", "ops/s", "p50 µs", "p99 µs", "CPU µs/op", "CPU of strict / this"]);
    for (load, keys, clients) in LOADS {
        eprintln!("{load}");
        let systems = if keys == Keys::Contended { &SYSTEMS[..2] } else { &SYSTEMS[..] };
        let mut loads = Vec::new();
        for &(_, system) in systems {
            let (addresses, processes) = servers(system, &dev, &etcd);
            let name = rand::random::<u32>();
            let clients = (0..clients).map(|number| {
                let prefix =
                    if keys == Keys::Contended { name.to_string() } else { format!("{name}:{number}") };
                Client::connect(system, &addresses[number % NODES], &prefix)
            });
            loads.push((clients.collect::<anyhow::Result<Vec<_>>>()?, processes));
        }
        if keys == Keys::Existing {
            for client in loads.iter_mut().flat_map(|(clients, _)| clients) {
                (0..KEYS_PER_CLIENT).try_for_each(|_| client.operate(keys).map(drop))?;
            }
        }
        let samples = take_turns(&mut loads, ROUNDS, |(clients, processes)| {
            Sample::measure(clients, processes, |client| client.operate(keys))
        })?;
        for (&(system, _), of_system) in systems.iter().zip(&samples) {
            let column =
                |metric: fn(&Sample) -> f64| format!("{:.0}", median(of_system.iter().map(metric).collect()));
            table.add_row([
                load.to_owned(),
                system.to_owned(),
                column(|sample| sample.rate),
                column(|sample| sample.p50_us),
                column(|sample| sample.p99_us),
                column(|sample| sample.cpu_us),
                ratio(&samples[0], of_system, |sample| sample.cpu_us),
            ]);
        }
    }
    println!("{}\n", table.trim_fmt());
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for _ in 0..KILLS {
        ours.push(kill_proposer(&mut dev)?.as_millis());
        theirs.push(kill_leader(&mut etcd)?.as_millis());
    }
    println!("pause after killing Gramme's proposer, in ms: {ours:?}");
    println!("pause after killing etcd's leader, in ms: {theirs:?}");
    Ok(())
}

/// Returns the client addresses and the process IDs of a system's nodes.
fn servers(system: System, dev: &TestCluster, etcd: &Etcd) -> (Vec<String>, Vec<u32>) {
    if system == System::Etcd {
        (etcd.addresses.clone(), etcd.members.iter().map(|member| member.0.id()).collect())
    } else {
        (0..NODES).map(|at| (dev.redis(at).to_string(), dev.node_pid(at))).unzip()
    }
}

/// Kills the proposer of a new key, and returns the time until the key can be written again.
fn kill_proposer(dev: &mut TestCluster) -> anyhow::Result<Duration> {
    let key = rand::random::<u32>().to_string();
    let proposed = || -> anyhow::Result<Vec<f64>> {
        (0..NODES).map(|at| dev.http(at).metric("gramme_strict_operations_total")).collect()
    };
    let before = proposed()?;
    let mut client = Client::connect(System::Strict, &dev.redis(0).address, &key)?;
    (0..100).try_for_each(|_| client.operate(Keys::Contended).map(drop))?;
    let mut proposer = None;
    // A node publishes its metrics periodically.
    wait_for("a node reports that it proposed the writes", || {
        proposer = proposed().ok().and_then(|after| (0..NODES).find(|&at| after[at] - before[at] >= 100.0));
        proposer.is_some()
    })?;
    let proposer = proposer.context("no node proposed the writes")?;
    let killed_at = Instant::now();
    dev.kill(proposer)?;
    let pause = first_write(System::Strict, &dev.redis((proposer + 1) % NODES).address, &key)? - killed_at;
    dev.restart(proposer)?;
    dev.wait_until_ready()?;
    Ok(pause)
}

/// Kills etcd's leader, and returns the time until a key can be written again.
fn kill_leader(etcd: &mut Etcd) -> anyhow::Result<Duration> {
    let leader = etcd.leader()?;
    let killed_at = Instant::now();
    etcd.members[leader].0.kill()?;
    etcd.members[leader].0.wait()?;
    let pause = first_write(System::Etcd, &etcd.addresses[(leader + 1) % NODES], "failover")? - killed_at;
    etcd.members[leader] = etcd.spawn(leader)?;
    etcd.wait_until_ready()?;
    Ok(pause)
}

/// Returns the time at which a read and a compare-and-set of `key` first succeed.
///
/// Each attempt has its own thread and connection. A single client would measure the timeout of a lost request.
fn first_write(system: System, address: &str, key: &str) -> anyhow::Result<Instant> {
    let (succeeded, successes) = mpsc::channel();
    let started_at = Instant::now();
    while started_at.elapsed() < WAIT_TIMEOUT {
        let mut client = Client::connect(system, address, key)?;
        let succeeded = succeeded.clone();
        std::thread::spawn(move || {
            if matches!(client.operate(Keys::Contended), Ok(true)) {
                // Only the first success is received.
                let _ = succeeded.send(Instant::now());
            }
        });
        if let Ok(at) = successes.recv_timeout(PROBE_INTERVAL) {
            return Ok(at);
        }
    }
    bail!("no write succeeded after the kill")
}

enum Connection {
    Plain(RawClient),
    Strict(RawClient),
    Etcd(EtcdClient),
}

/// A client of one node that waits for each reply.
struct Client {
    connection: Connection,
    /// The start of the names of the client's keys.
    prefix: String,
    /// The number of operations so far.
    count: usize,
}

impl Client {
    fn connect(system: System, address: &str, name: &str) -> anyhow::Result<Self> {
        let (connection, kind) = match system {
            System::Plain => (Connection::Plain(RawClient::connect(address)?), "plain"),
            System::Strict => (Connection::Strict(RawClient::connect(address)?), "strict"),
            System::Etcd => (Connection::Etcd(EtcdClient::connect(address)?), "etcd"),
        };
        Ok(Self { connection, prefix: format!("{kind}:{name}"), count: 0 })
    }

    /// Attempts one write of 100 bytes. Returns `false` if another client changed a contended key first.
    fn operate(&mut self, keys: Keys) -> anyhow::Result<bool> {
        let value = |number: usize| format!("{number:0100}");
        let count = self.count;
        let prefix = &self.prefix;
        self.count += 1;
        let (key, expected) = match keys {
            Keys::Existing => (
                format!("{prefix}:{}", count % KEYS_PER_CLIENT),
                count.checked_sub(KEYS_PER_CLIENT).map(value),
            ),
            Keys::New => (format!("{prefix}:{count}"), None),
            Keys::Contended => {
                let old = self.connection.get(prefix)?;
                let new = value(old.as_deref().map_or(Ok(0), str::parse::<usize>)? + 1);
                return self.connection.swap(prefix, old.as_deref(), &new);
            }
        };
        ensure!(
            self.connection.swap(&key, expected.as_deref(), &value(count))?,
            "{key} has an unexpected value"
        );
        Ok(true)
    }
}

impl Connection {
    fn get(&mut self, key: &str) -> anyhow::Result<Option<String>> {
        match self {
            Self::Plain(redis) | Self::Strict(redis) => {
                let reply = redis.query(&format!("GET {key}"))?;
                ensure!(reply.starts_with('$'), "GET {key}: {reply}");
                Ok(reply.split_terminator('|').nth(1).map(str::to_owned))
            }
            Self::Etcd(etcd) => etcd.get(key),
        }
    }

    /// Stores `new` if the key has the value `expected`, and returns whether it did. A plain put has no condition.
    fn swap(&mut self, key: &str, expected: Option<&str>, new: &str) -> anyhow::Result<bool> {
        let reply = match (self, expected) {
            (Self::Plain(redis), _) => redis.query(&format!("SET {key} {new}"))?,
            (Self::Strict(redis), None) => redis.query(&format!("SET {key} {new} NX"))?,
            (Self::Strict(redis), Some(old)) => redis.query(&format!("SET {key} {new} IFEQ {old}"))?,
            (Self::Etcd(etcd), _) => return etcd.swap(key, expected, new),
        };
        ensure!(reply == "+OK|" || reply == "$-1|", "SET {key}: {reply}");
        Ok(reply == "+OK|")
    }
}
