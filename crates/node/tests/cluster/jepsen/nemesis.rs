//! Fault injection for the Jepsen-style test: node kills, pauses, network partitions, packet loss and delay.

use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;

use super::growth::Growth;
use crate::cluster::processes::ProxiedCluster;
use crate::cluster::proxy::PathFaults;

/// Injects a random fault every few seconds for `duration`, and returns a summary of the faults.
///
/// Each fault is healed before the next one. Processes are killed only if `kills` is `true`.
pub(super) fn inject_faults(
    cluster: &mut ProxiedCluster,
    duration: Duration,
    kills: bool,
    rng: &mut StdRng,
    growth: &mut Growth,
) -> anyhow::Result<String> {
    let (started_at, nodes) = (Instant::now(), cluster.count());
    let mut counts = [0_u32; 6];
    while started_at.elapsed() < duration {
        growth.record(cluster, started_at.elapsed().as_secs_f64() / duration.as_secs_f64())?;
        let kind = rng.random_range(if kills { 0 } else { 2 }..counts.len());
        counts[kind] += 1;
        let victim = rng.random_range(0..nodes);
        let others = (0..nodes).filter(|other| *other != victim);
        let pause = Duration::from_millis(rng.random_range(500..3_000));
        let faults = |is_blocked, loss, delay| PathFaults { is_blocked, loss, delay };
        match kind {
            0 => {
                cluster.kill(victim)?;
                std::thread::sleep(pause);
                cluster.restart(victim, &[])?;
            }
            1 => {
                // Kill all nodes, like a power failure, except that data in the page cache survives.
                (0..nodes).try_for_each(|at| cluster.kill(at))?;
                (0..nodes).try_for_each(|at| cluster.restart(at, &[]))?;
            }
            2 => {
                cluster.signal(victim, Signal::STOP)?;
                std::thread::sleep(pause);
                cluster.signal(victim, Signal::CONT)?;
            }
            3 => {
                let other = (victim + 1) % nodes;
                cluster.proxy.set(victim, other, faults(true, 0, 0));
                std::thread::sleep(pause);
            }
            4 => {
                for other in others {
                    cluster.proxy.set(victim, other, faults(true, 0, 0));
                    cluster.proxy.set(other, victim, faults(true, 0, 0));
                }
                std::thread::sleep(pause);
            }
            _ => {
                for other in others {
                    cluster.proxy.set(victim, other, faults(false, 20, 40));
                    cluster.proxy.set(other, victim, faults(false, 20, 40));
                }
                std::thread::sleep(pause);
            }
        }
        cluster.proxy.heal();
        std::thread::sleep(Duration::from_millis(rng.random_range(200..1_500)));
    }
    let [kills, all, pauses, one_way, isolations, rough] = counts;
    Ok(format!(
        "{kills} single-node kills, {all} whole-cluster kills, {pauses} pauses, {one_way} one-way \
         network partitions, {isolations} node isolations, {rough} periods of packet loss and delay"
    ))
}
