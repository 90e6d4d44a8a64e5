//! Checks that overload is not mistaken for a fault: saturates three healthy nodes, and counts their degradations.
//!
//! The builds run one after the other. If they took turns, each would work off its backlog during the other's turn.

use std::path::Path;
use std::time::{Duration, Instant};

use xtask::run::markdown;

use super::clients::random_command;
use super::systems::GrammeCluster;
use crate::bench::common::total_cpu_time;
use crate::bench::load::{Connections, Request};

const NODES: usize = 3;
const CLIENTS: usize = 240;
const MINUTE: Duration = Duration::from_secs(60);

pub(crate) fn run(gramme: &Path, against: Option<&Path>, minutes: u32) -> anyhow::Result<()> {
    let mut table = markdown(["server", "succeeded/s", "failed", "CPU µs/op", "degradations of each node"]);
    for (server, program) in [("Gramme", Some(gramme)), ("other build", against)] {
        let Some(program) = program else { continue };
        let system = GrammeCluster::start(program, NODES)?;
        let addresses: Vec<&str> = (0..NODES).map(|at| system.cluster.redis(at).address.as_str()).collect();
        let processes: Vec<u32> = (0..NODES).map(|at| system.cluster.node_pid(at)).collect();
        let mut connections = Connections::open(&addresses, CLIENTS)?;
        let mut succeeded = 0_u64;
        let mut failed = 0_u64;
        let cpu_before = total_cpu_time(&processes)?;
        let started_at = Instant::now();
        for minute in 1..=minutes {
            while started_at.elapsed() < MINUTE * minute {
                while connections.has_idle() {
                    let command = random_command(system.hashes);
                    let words: Vec<&str> = command.split(' ').collect();
                    connections.send(&Request::new(&words), Instant::now())?;
                }
                for completion in connections.receive(Duration::from_secs(1))? {
                    match completion.error {
                        None => succeeded += 1,
                        Some(_) => failed += 1,
                    }
                }
            }
            let degradations = system.degradations();
            eprintln!(
                "{server}, {minute} min: {succeeded} succeeded, {failed} failed, degradations {degradations}"
            );
        }
        let cpu = total_cpu_time(&processes)? - cpu_before;
        table.add_row([
            server.to_owned(),
            format!("{:.0}", succeeded as f64 / started_at.elapsed().as_secs_f64()),
            failed.to_string(),
            format!("{:.0}", cpu.as_micros() as f64 / succeeded as f64),
            system.degradations(),
        ]);
    }
    println!("{}", table.trim_fmt());
    Ok(())
}
