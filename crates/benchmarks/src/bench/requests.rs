//! Measures the CPU time and thread wake-ups of `GET` and `SET` for clients that do not pipeline.

use std::fs;
use std::time::Duration;

use anyhow::Context;
use xtask::run::markdown;

use super::common::{median, ratio, take_turns};
use super::load::{ClosedLoop, Connections, random_letters};
use super::servers::{Cluster, Program};

const SLICE: Duration = Duration::from_millis(200);
const KEYS: usize = 10_000;
const VALUE_BYTES: usize = 100;

/// The parameters of one load.
struct Row {
    name: &'static str,
    clients: usize,
    keys: usize,
    /// The size of the values to set, or `None` for gets.
    value_bytes: Option<usize>,
}

const FILL: Row = Row { name: "`SET`, 50 clients", clients: 50, keys: KEYS, value_bytes: Some(VALUE_BYTES) };
/// Reads come first and large values last, so that the checkpoints of one load do not count for the next.
const ROWS: [Row; 5] = [
    Row { name: "`GET`, 1 client", clients: 1, keys: KEYS, value_bytes: None },
    Row { name: "`GET`, 50 clients", clients: 50, keys: KEYS, value_bytes: None },
    Row { name: "`SET`, 1 client", clients: 1, ..FILL },
    FILL,
    Row { name: "`SET` of 100 kB, 8 clients", clients: 8, keys: 200, value_bytes: Some(100_000) },
];

pub(super) fn run(programs: &[Program<'_>], rounds: usize) -> anyhow::Result<()> {
    let clusters = programs.iter().map(|program| program.start(3)).collect::<anyhow::Result<Vec<_>>>()?;
    clusters.iter().try_for_each(|cluster| FILL.load(cluster)?.run_once())?;
    super::common::wait_for_quorum_reads();
    let mut table = markdown(["load", "server", "CPU µs/op", "Gramme / server", "p50 µs", "wake-ups/op"]);
    for row in &ROWS {
        eprintln!("{}", row.name);
        let mut loads =
            clusters.iter().map(|cluster| row.load(cluster)).collect::<anyhow::Result<Vec<_>>>()?;
        let samples = take_turns(&mut loads, rounds, |load| load.measure(SLICE))?;
        for (at, (cluster, load)) in clusters.iter().zip(&mut loads).enumerate() {
            let before = wake_ups(cluster)?;
            let operations = load.run_for(SLICE)?.len();
            let per_operation = wake_ups(cluster)?.saturating_sub(before) as f64 / operations as f64;
            table.add_row([
                row.name.to_owned(),
                cluster.name.to_owned(),
                format!("{:.1}", median(samples[at].iter().map(|sample| sample.cpu_us).collect())),
                if at == 0 {
                    String::new()
                } else {
                    ratio(&samples[0], &samples[at], |sample| sample.cpu_us)
                },
                format!("{:.0}", median(samples[at].iter().map(|sample| sample.p50_us).collect())),
                format!("{per_operation:.1}"),
            ]);
        }
    }
    println!("{}", table.trim_fmt());
    Ok(())
}

impl Row {
    fn load(&self, cluster: &Cluster) -> anyhow::Result<ClosedLoop> {
        // The commit log omits bytes that equal the key's previous value, so each key alternates between two.
        let values = self.value_bytes.map(|bytes| [bytes; 2].map(random_letters));
        let request = |number: usize| {
            let key = format!("key{}", number % self.keys);
            match &values {
                Some(values) => cluster.request(&["SET", &key, &values[number / self.keys]], true),
                None => cluster.request(&["GET", &key], false),
            }
        };
        let connections = Connections::open(&cluster.addresses(), self.clients)?;
        Ok(ClosedLoop::new(cluster, connections, (0..2 * self.keys).map(request).collect()))
    }
}

/// Returns the number of voluntary context switches of all threads. Each one is a sleep that ends in a wake-up.
fn wake_ups(cluster: &Cluster) -> anyhow::Result<u64> {
    let mut total = 0;
    for process in cluster.process_ids() {
        for thread in fs::read_dir(format!("/proc/{process}/task"))? {
            let status = fs::read_to_string(thread?.path().join("status"))?;
            let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
            total += count.context("a thread's status has no context switches")?.trim().parse::<u64>()?;
        }
    }
    Ok(total)
}
