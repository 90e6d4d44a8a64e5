//! Compares pipelines of independent commands on strict keys, whose writes run one at a time, and on plain keys.

use std::path::Path;

use anyhow::ensure;
use gramme_testkit::TestCluster;
use gramme_testkit::redis::{RawClient, set_strict_keys};
use xtask::run::markdown;

use super::common::{Sample, median, ratio, take_turns, wait_for_quorum_reads};

const NODES: usize = 3;
/// The number of commands in a pipeline, each of which has its own key.
const DEPTH: usize = 100;
/// The number of slices of each load, after one for warm-up.
const ROUNDS: usize = 9;

/// A connection that sends the same pipeline repeatedly.
struct Client {
    connection: RawClient,
    pipeline: String,
}

impl Client {
    fn connect(dev: &TestCluster, number: usize, command: &str, prefix: &str) -> anyhow::Result<Self> {
        let value = if command == "SET" { format!(" {:0100}", 0) } else { String::new() };
        let lines: Vec<String> =
            (0..DEPTH).map(|key| format!("{command} {prefix}:{number}:{key}{value}")).collect();
        Ok(Self { connection: RawClient::connect(dev.redis(number % NODES))?, pipeline: lines.join("\n") })
    }

    fn send(&mut self) -> anyhow::Result<()> {
        let replies = self.connection.query(&self.pipeline)?;
        ensure!(!replies.contains('-'), "a command failed or found no value: {replies:.400}");
        Ok(())
    }
}

pub(super) fn run(gramme: &Path) -> anyhow::Result<()> {
    let dev = TestCluster::dev(gramme, NODES)?;
    dev.wait_until_ready()?;
    set_strict_keys(&dev.http(0), "strict:*")?;
    wait_for_quorum_reads();
    let processes: Vec<u32> = (0..NODES).map(|at| dev.node_pid(at)).collect();
    let mut table = markdown(["command", "connections", "strict keys/s", "plain keys/s", "strict / plain"]);
    for (command, connections) in [("SET", 1), ("SET", 16), ("GET", 1)] {
        let connect = |prefix: &str| -> anyhow::Result<Vec<Client>> {
            (0..connections).map(|number| Client::connect(&dev, number, command, prefix)).collect()
        };
        let mut loads = [connect("strict")?, connect("plain")?];
        let samples = take_turns(&mut loads, ROUNDS, |clients: &mut Vec<Client>| {
            Sample::measure(clients, &processes, |client: &mut Client| client.send().map(|()| true))
        })?;
        let rate = |slices: &[Sample]| median(slices.iter().map(|slice| slice.rate * DEPTH as f64).collect());
        table.add_row([
            command.to_owned(),
            connections.to_string(),
            format!("{:.0}", rate(&samples[0])),
            format!("{:.0}", rate(&samples[1])),
            ratio(&samples[0], &samples[1], |sample| sample.rate),
        ]);
    }
    println!("{}", table.trim_fmt());
    Ok(())
}
