//! Measures the CPU time of `GET` and `SET` on random keys of one node, including the background work that they cause.

use std::time::{Duration, Instant};

use gramme_testkit::processes::peak_rss_bytes;
use xtask::run::markdown;

use super::common::{Sample, median, ratio, take_turns, total_cpu_time, wait_until_idle};
use super::dataset::{self, key, random_value};
use super::load::{Connections, Request};
use super::servers::{Cluster, Program};

const CLIENTS: usize = 50;
const SLICE: Duration = Duration::from_millis(500);

/// A server with its clients.
struct Load {
    cluster: Cluster,
    connections: Connections,
    /// The server's CPU time at the end of its previous slice.
    cpu_time: Duration,
}

pub(super) fn run(
    programs: &[Program<'_>],
    keys: usize,
    write_percent: u32,
    rounds: usize,
) -> anyhow::Result<()> {
    let mut clusters = Vec::new();
    for program in programs {
        eprintln!("{}: writing and reading {keys} keys", program.name);
        let cluster = program.start(1)?;
        dataset::write(&cluster.addresses(), 0..keys, dataset::value)?;
        wait_until_idle(&cluster.process_ids())?;
        // This also fills the caches.
        dataset::verify(&cluster.addresses(), 0..keys, dataset::value)?;
        clusters.push(cluster);
    }
    let mut loads = clusters.into_iter().map(Load::new).collect::<anyhow::Result<Vec<_>>>()?;
    let samples = take_turns(&mut loads, rounds, |load| load.run_slice(keys, write_percent))?;
    let mut table = markdown([
        "server",
        "CPU µs/op",
        "Gramme / server",
        "mean CPU µs/op",
        "means, Gramme / server",
        "ops/s",
        "p99 µs",
        "peak MB",
    ]);
    for (load, own) in loads.iter().zip(&samples) {
        let column = |metric: fn(&Sample) -> f64| median(own.iter().map(metric).collect());
        table.add_row([
            load.cluster.name.to_owned(),
            format!("{:.1}", column(|sample| sample.cpu_us)),
            ratio(&samples[0], own, |sample| sample.cpu_us),
            format!("{:.1}", mean_cpu_us(own)),
            format!("{:.2}", mean_cpu_us(&samples[0]) / mean_cpu_us(own)),
            format!("{:.0}", column(|sample| sample.rate)),
            format!("{:.0}", column(|sample| sample.p99_us)),
            format!("{:.0}", peak_rss_bytes(load.cluster.process_ids()[0])? as f64 / 1e6),
        ]);
    }
    println!("{}", table.trim_fmt());
    Ok(())
}

/// Returns the CPU time per operation over all slices. Unlike the median, it includes rare checkpoints and compactions.
fn mean_cpu_us(samples: &[Sample]) -> f64 {
    let cpu: f64 = samples.iter().map(|sample| sample.cpu_us * sample.rate).sum();
    cpu / samples.iter().map(|sample| sample.rate).sum::<f64>()
}

impl Load {
    fn new(cluster: Cluster) -> anyhow::Result<Self> {
        let connections = Connections::open(&cluster.addresses(), CLIENTS)?;
        let cpu_time = total_cpu_time(&cluster.process_ids())?;
        Ok(Self { cluster, connections, cpu_time })
    }

    fn run_slice(&mut self, keys: usize, write_percent: u32) -> anyhow::Result<Sample> {
        let started_at = Instant::now();
        let mut operations = 0;
        let next =
            |sent: usize| (sent == 0 || started_at.elapsed() < SLICE).then(|| request(keys, write_percent));
        let sample = Sample::from_run(&[], || {
            self.connections.run_closed_loop(next).inspect(|latencies| operations = latencies.len())
        })?;
        // Background work continues during the slices of the other servers, so that time counts too.
        let now = total_cpu_time(&self.cluster.process_ids())?;
        let used = now.saturating_sub(std::mem::replace(&mut self.cpu_time, now));
        Ok(Sample { cpu_us: used.as_secs_f64() * 1e6 / operations as f64, ..sample })
    }
}

fn request(keys: usize, write_percent: u32) -> Request {
    let name = key(rand::random_range(0..keys));
    match rand::random_ratio(write_percent, 100) {
        true => Request::new(&["SET", &name, random_value()]),
        false => Request::new(&["GET", &name]),
    }
}
