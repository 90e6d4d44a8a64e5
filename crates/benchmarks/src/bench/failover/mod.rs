//! Measures errors and latency at the healthy nodes while one node is dead, has a slow or full disk, or loses packets.
//!
//! A slow node should cost no more than a dead one, so the row of the killed node sets the target for the others. Delays and
//! packet loss have three severities, because a fault that stays below a threshold can do more harm than one that exceeds it.

mod clients;
mod faults;
mod network;
pub(super) mod saturation;
mod small_disk;
mod systems;

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use xtask::run::{markdown, output, require_program, text};
use xtask::tools::Tool;

use self::clients::{Outcome, Schedule};
use self::faults::Fault;
use self::systems::{GrammeCluster, measure_etcd};

const ALL_FAULTS: &str = "killed,paused,sync=300,sync=2000,sync=hang,read=50,read=500,read=hang,\
                          disk=20,disk=200,disk=2000,loss=10,loss=30,loss=60,\
                          killed-leaderboards,full";
const ETCD_FAULTS: [Fault; 4] = [
    Fault::Killed,
    Fault::Paused,
    Fault::Disk { sync: Duration::from_secs(2), read: Duration::ZERO },
    Fault::Loss { percent: 30 },
];
const ETCD: Tool = Tool::DebianUnpacked { program: "etcd", packages: &["etcd-server"] };
const ETCD_NOTES: &str = "\
etcd has each fault at its leader. It has no rows with slow reads, because it maps its database into memory.
strace delays its syncs, and also slows its other system calls. Connections that it opens during a fault lose no packets.";
/// The p99 that meets the target however fast the cluster is with a killed node.
const MIN_TARGET_MS: f64 = 250.0;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// The faults to measure: killed, paused, sync=MS, read=MS, disk=MS (both), loss=PERCENT, full (a full disk, with
    /// leaderboards) or its control killed-leaderboards. MS can be "hang"
    #[arg(long, value_name = "FAULTS", value_delimiter = ',', default_value = ALL_FAULTS)]
    only: Vec<Fault>,
    /// Cluster sizes to measure, in sequence
    #[arg(long, value_delimiter = ',', default_value = "3,5", value_parser = clap::value_parser!(u8).range(3..))]
    nodes: Vec<u8>,
    /// Duration of the load before each fault, in seconds. For ten seconds after a restart, nodes read from all owners
    #[arg(long, default_value_t = 2)]
    warm_up: u64,
    /// Duration of each measurement after the first eight seconds of the fault, in seconds
    #[arg(long, default_value = "7")]
    seconds: NonZeroU64,
    /// Also measure this `gramme` binary
    #[arg(long, value_name = "PROGRAM")]
    against: Option<PathBuf>,
    /// The etcd server to compare with, instead of that on the PATH or Debian's
    #[arg(long, value_name = "PROGRAM")]
    etcd: Option<PathBuf>,
    /// Do not measure etcd
    #[arg(long, conflicts_with = "etcd")]
    no_etcd: bool,
}

struct Row {
    nodes: usize,
    fault: Fault,
    server: &'static str,
    outcome: Outcome,
}

impl Row {
    fn meets_target(&self, rows: &[Self]) -> bool {
        let control = rows.iter().find(|row| {
            row.fault == self.fault.control() && row.nodes == self.nodes && row.server == self.server
        });
        let target_ms = control.map_or(0.0, |row| 2.0 * row.outcome.p99_ms).max(MIN_TARGET_MS);
        let is_prompt = !matches!(self.fault, Fault::Killed | Fault::Paused)
            || self.outcome.max_plain_ms <= MIN_TARGET_MS;
        is_prompt && self.outcome.errors.is_empty() && self.outcome.p99_ms <= target_ms
    }
}

pub(super) fn run(gramme: &Path, options: &Options) -> anyhow::Result<()> {
    let mut etcd = None;
    if !options.no_etcd {
        require_program("strace", "strace")?;
        etcd = Some(options.etcd.clone().map_or_else(|| ETCD.install(), Ok)?);
    }
    network::enter_namespace(gramme)?;
    let mut rows = Vec::new();
    let result = options
        .nodes
        .iter()
        .try_for_each(|nodes| measure(gramme, etcd.as_deref(), usize::from(*nodes), options, &mut rows));
    // The finished rows took minutes, so they are printed even after an error.
    rows.sort_by_key(|row| (row.nodes, options.only.iter().position(|fault| *fault == row.fault)));
    let mut table = markdown([
        "nodes",
        "fault",
        "server",
        "requests",
        "failed",
        "p99 ms",
        "max ms of reads and SET",
        "target",
    ]);
    for row in &rows {
        table.add_row([
            row.nodes.to_string(),
            row.fault.to_string(),
            row.server.to_owned(),
            row.outcome.requests.to_string(),
            row.outcome.errors.len().to_string(),
            format!("{:.0}", row.outcome.p99_ms),
            format!("{:.0}", row.outcome.max_plain_ms),
            if row.meets_target(&rows) { "met" } else { "missed" }.to_owned(),
        ]);
    }
    println!("{}", table.trim_fmt());
    if let Some(etcd) = etcd {
        let version = output(text(&etcd)?, &["--version"])?;
        println!("\n{}\n{ETCD_NOTES}", version.lines().next().unwrap_or_default());
    }
    result?;
    let missed = rows.iter().filter(|row| row.server == "Gramme" && !row.meets_target(&rows)).count();
    anyhow::ensure!(missed == 0, "Gramme missed the target in {missed} rows");
    Ok(())
}

/// Appends the rows for one cluster size. Only one cluster runs at a time.
fn measure(
    gramme: &Path,
    etcd: Option<&Path>,
    nodes: usize,
    options: &Options,
    rows: &mut Vec<Row>,
) -> anyhow::Result<()> {
    let schedule = Schedule {
        warm_up: Duration::from_secs(options.warm_up),
        measurement: Duration::from_secs(options.seconds.get()),
    };
    for (server, program) in [("Gramme", Some(gramme)), ("other build", options.against.as_deref())] {
        let Some(program) = program else { continue };
        for has_leaderboards in [false, true] {
            let mut faults = options.only.clone();
            faults.retain(|fault| fault.has_leaderboards() == has_leaderboards);
            if faults.is_empty() {
                continue;
            }
            eprintln!("{server}, {nodes} nodes: writing the data");
            let mut cluster = match has_leaderboards {
                true => GrammeCluster::start_with_leaderboards(program, nodes)?,
                false => GrammeCluster::start(program, nodes)?,
            };
            for fault in faults {
                eprintln!("{server}, {nodes} nodes: {fault}");
                let outcome = cluster.measure(fault, schedule)?;
                eprintln!("  {outcome}\n  degradations of each node: {}", cluster.degradations());
                rows.push(Row { nodes, fault, server, outcome });
            }
        }
    }
    let Some(etcd) = etcd else { return Ok(()) };
    for &fault in options.only.iter().filter(|fault| ETCD_FAULTS.contains(fault)) {
        eprintln!("etcd, {nodes} nodes: {fault}");
        let outcome = measure_etcd(etcd, nodes, fault, schedule)?;
        eprintln!("  {outcome}");
        rows.push(Row { nodes, fault, server: "etcd", outcome });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_faults_include_those_of_etcd() {
        let all: Vec<Fault> = ALL_FAULTS.split(',').map(|name| name.parse().unwrap()).collect();
        assert!(ETCD_FAULTS.iter().all(|fault| all.contains(fault)));
    }

    #[test]
    fn target_follows_killed_node_of_same_cluster() {
        let row = |nodes, fault, p99_ms| {
            let outcome = Outcome { requests: 100, errors: Vec::new(), p99_ms, max_plain_ms: 100.0 };
            Row { nodes, fault, server: "Gramme", outcome }
        };
        let controls = [row(3, Fault::Killed, 10.0), row(5, Fault::Killed, 200.0)];
        assert!(row(3, Fault::Paused, 250.0).meets_target(&controls));
        assert!(!row(3, Fault::Paused, 400.0).meets_target(&controls));
        assert!(!row(5, Fault::FullDisk, 400.0).meets_target(&controls));
        assert!(row(5, Fault::FullDisk, 400.0).meets_target(&[row(5, Fault::KilledWithLeaderboards, 200.0)]));
        let mut paused = row(5, Fault::Paused, 400.0);
        assert!(paused.meets_target(&controls));
        paused.outcome.max_plain_ms = 300.0;
        assert!(!paused.meets_target(&controls));
        paused.outcome.max_plain_ms = 100.0;
        paused.outcome.errors.push("timeout".to_owned());
        assert!(!paused.meets_target(&controls));
    }
}
