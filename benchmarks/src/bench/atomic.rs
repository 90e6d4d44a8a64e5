//! Measures what routing and Lua scripts cost, with 50 Redis clients at three nodes.
//!
//! The speed of a shared machine varies from second to second, so the loads take turns in short slices.

use std::path::Path;

use anyhow::{Context, ensure};
use gramme_testkit::TestCluster;
use gramme_testkit::http::JSON;
use gramme_testkit::redis::RawClient;
use xtask::run::markdown;

use super::common::{Sample, median, ratio, take_turns};

const NODES: usize = 3;
const CLIENTS: usize = 50;
/// The number of keys for which `KEY` in a command stands.
const KEYS: usize = 10_000;
/// The number of slices of each load, after one for warm-up.
const ROUNDS: usize = 21;
/// A fixed-window rate limiter that returns the count and the time until the window ends.
const RATE_LIMITER: &str = "local count = redis.call('INCR', KEYS[1]) \
    if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end \
    return {count, redis.call('PTTL', KEYS[1])}";

pub(super) fn run(gramme: &Path, other: Option<&Path>) -> anyhow::Result<()> {
    let dev = TestCluster::dev(gramme, NODES)?;
    // This runs first, so that both clusters have the same history.
    if let Some(other) = other {
        plain_commands(&dev, &TestCluster::dev(other, NODES)?)?;
    }
    let any = br#"{"props": {"coordinator": "any"}}"#;
    dev.http(0).send("PUT", "/types/redis/buckets/2/props", JSON, any)?.assert_status(204)?;
    let loaded = RawClient::connect(dev.redis(0))?
        .query(&format!("SCRIPT LOAD {}", RATE_LIMITER.replace(' ', "_SP_")))?;
    let digest = loaded.strip_prefix("$40|").with_context(|| loaded.clone())?.trim_end_matches('|');
    let script = format!("EVALSHA {digest} 1 limit 60000");
    let names = [
        "`INCR`, one key",
        "rate limiter script, one key",
        "`INCR`, 10,000 keys, `coordinator=cluster`",
        "`INCR`, 10,000 keys, `coordinator=any`",
    ];
    let samples = take_turns(
        &mut [
            Load::new(&dev, 0, "INCR count")?,
            Load::new(&dev, 0, &script)?,
            Load::new(&dev, 1, "INCR KEY")?,
            Load::new(&dev, 2, "INCR KEY")?,
        ],
        ROUNDS,
        Load::run_slice,
    )?;
    let mut table = markdown(["load", "ops/s", "p50 µs", "p99 µs", "CPU µs/op"]);
    for (name, samples) in names.into_iter().zip(&samples) {
        let column =
            |metric: fn(&Sample) -> f64| format!("{:.0}", median(samples.iter().map(metric).collect()));
        table.add_row([
            name.to_owned(),
            column(|sample| sample.rate),
            column(|sample| sample.p50_us),
            column(|sample| sample.p99_us),
            column(|sample| sample.cpu_us),
        ]);
    }
    println!("{}\n", table.trim_fmt());
    println!(
        "rate of the script relative to INCR: {}",
        ratio(&samples[1], &samples[0], |sample| sample.rate)
    );
    println!("CPU of cluster relative to any: {}", ratio(&samples[2], &samples[3], |sample| sample.cpu_us));
    Ok(())
}

/// Compares the CPU time of the commands that are not routed between two builds.
fn plain_commands(ours: &TestCluster, theirs: &TestCluster) -> anyhow::Result<()> {
    let mut table = markdown(["CPU µs/op", "Gramme", "other build", "ratio"]);
    for (name, command) in [("SET", format!("SET KEY {}", "x".repeat(100))), ("GET", "GET KEY".to_owned())] {
        let samples = take_turns(
            &mut [Load::new(ours, 0, &command)?, Load::new(theirs, 0, &command)?],
            ROUNDS,
            Load::run_slice,
        )?;
        let cpu =
            |at: usize| format!("{:.1}", median(samples[at].iter().map(|sample| sample.cpu_us).collect()));
        table.add_row([
            name.to_owned(),
            cpu(0),
            cpu(1),
            ratio(&samples[0], &samples[1], |sample| sample.cpu_us),
        ]);
    }
    println!("{}\n", table.trim_fmt());
    Ok(())
}

/// Clients that each repeat one command, and wait for each reply.
struct Load<'a> {
    command: &'a str,
    clients: Vec<RawClient>,
    processes: Vec<u32>,
}

impl<'a> Load<'a> {
    fn new(dev: &TestCluster, database: u8, command: &'a str) -> anyhow::Result<Self> {
        let mut clients = Vec::new();
        for number in 0..CLIENTS {
            let mut client = RawClient::connect(dev.redis(number % NODES))?;
            client.expect(&format!("SELECT {database}"), "+OK|")?;
            clients.push(client);
        }
        Ok(Self { command, clients, processes: (0..NODES).map(|at| dev.node_pid(at)).collect() })
    }

    fn run_slice(&mut self) -> anyhow::Result<Sample> {
        let command = self.command;
        Sample::measure(&mut self.clients, &self.processes, |client| {
            let request = command.replace("KEY", &rand::random_range(0..KEYS).to_string());
            let reply = client.query(&request)?;
            ensure!(reply.starts_with(['+', ':', '$', '*']), "{request}: {reply}");
            Ok(true)
        })
    }
}
