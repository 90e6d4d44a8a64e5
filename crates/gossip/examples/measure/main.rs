//! Measures gossip bandwidth and convergence time with 10, 100 and 1,000 members. The simulation is
//! deterministic.
#![allow(clippy::print_stdout, reason = "command-line program")]

mod cluster;

use std::collections::BTreeMap;

use bytes::Bytes;
use cluster::{Cluster, SECOND_US, ids};
use gramme_base::NodeId;
use gramme_gossip::{Input, MemberState};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The number of times each measurement is repeated.
const REPETITIONS: u64 = 5;
/// The duration over which the failure detector's false positives are counted, in seconds.
const OBSERVATION_SECS: u64 = 300;

fn main() {
    println!("| Members | 10 | 100 | 1,000 |\n|---|---|---|---|");
    print_row("Change reaches all members, mean (s)", |nodes| mean(&propagation_secs(nodes)));
    print_row("Change reaches all members, slowest of five (s)", |nodes| {
        propagation_secs(nodes).into_iter().fold(0.0, f64::max)
    });
    print_row("Convergence after all members restart (s)", |nodes| measure_restart(nodes).0);
    print_row("Traffic per member during that convergence (bytes/s)", |nodes| measure_restart(nodes).1);
    print_row("Idle traffic per member (bytes/s)", idle_bytes_per_second);
    print_row("Failure detected by one member (s)", |nodes| measure_failure_detection(nodes).0);
    print_row("Failure detected by all members (s)", |nodes| measure_failure_detection(nodes).1);
    print_row("20% message loss: false `suspect` (% of pairs)", |nodes| measure_packet_loss(nodes).0);
    print_row("20% message loss: false `down` per member-hour", |nodes| measure_packet_loss(nodes).1);
    print_row("Pauses: false `down` per member-hour", measure_pauses);
}

fn print_row(label: &str, measure: impl Fn(u64) -> f64) {
    let cells: Vec<String> =
        [10, 100, 1_000].map(measure).iter().map(|value| format!("{value:.1}")).collect();
    println!("| {label} | {} |", cells.join(" | "));
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

fn seconds(time: u64) -> f64 {
    time as f64 / SECOND_US as f64
}

fn publish(address: String) -> Input {
    Input::Publish { addresses: vec![address], metadata: Bytes::new() }
}

fn warmed_up_cluster(nodes: u64, seed: u64) -> Cluster {
    let mut cluster = Cluster::new(nodes, seed);
    cluster.run_for(3 * SECOND_US);
    cluster
}

/// Returns the seconds that an address change takes to reach all members, once per repetition.
fn propagation_secs(nodes: u64) -> Vec<f64> {
    let once = |seed| {
        let mut cluster = warmed_up_cluster(nodes, seed);
        let started_at = cluster.now;
        cluster.step(NodeId(1), publish("elsewhere:1".to_owned()));
        cluster.run_until(started_at + 600 * SECOND_US, Cluster::is_converged);
        seconds(cluster.now - started_at)
    };
    (0..REPETITIONS).map(once).collect()
}

/// Measures convergence after all members publish a new address at the same time. Returns the duration in
/// seconds and the bytes sent per member per second.
fn measure_restart(nodes: u64) -> (f64, f64) {
    let mut cluster = warmed_up_cluster(nodes, 1);
    let (started_at, before) = (cluster.now, cluster.bytes_sent());
    for id in ids(nodes) {
        cluster.step(id, publish(format!("restarted-{id}:1")));
    }
    cluster.run_until(started_at + 600 * SECOND_US, Cluster::is_converged);
    let elapsed = seconds(cluster.now - started_at);
    (elapsed, (cluster.bytes_sent() - before) as f64 / nodes as f64 / elapsed)
}

fn idle_bytes_per_second(nodes: u64) -> f64 {
    let mut cluster = warmed_up_cluster(nodes, 1);
    let before = cluster.bytes_sent();
    cluster.run_for(60 * SECOND_US);
    (cluster.bytes_sent() - before) as f64 / nodes as f64 / 60.0
}

fn measure_failure_detection(nodes: u64) -> (f64, f64) {
    let once = |seed| {
        let mut cluster = warmed_up_cluster(nodes, seed);
        let (victim, started_at) = (NodeId(2), cluster.now);
        cluster.stop(victim);
        cluster.run_until(started_at + 1_200 * SECOND_US, |cluster| {
            cluster.all_see_state(victim, MemberState::Down)
        });
        let first = cluster.state_changes.iter().find(|(.., state)| *state == MemberState::Down);
        (first.map_or(f64::NAN, |(at, ..)| seconds(at - started_at)), seconds(cluster.now - started_at))
    };
    let (first, all): (Vec<_>, Vec<_>) = (0..REPETITIONS).map(once).unzip();
    (mean(&first), mean(&all))
}

fn measure_packet_loss(nodes: u64) -> (f64, f64) {
    let mut cluster = warmed_up_cluster(nodes, 1);
    cluster.loss_percent = 20;
    let started_at = cluster.now;
    cluster.run_for(OBSERVATION_SECS * SECOND_US);
    // Sum the time that members were considered suspect or down.
    let mut suspected = 0;
    let mut since = BTreeMap::new();
    for &(at, observer, subject, state) in &cluster.state_changes {
        let from: Option<u64> = since.remove(&(observer, subject));
        suspected += from.map_or(0, |from| at - from);
        if state != MemberState::Alive {
            since.insert((observer, subject), at);
        }
    }
    suspected += since.values().map(|from| cluster.now - from).sum::<u64>();
    let all = (nodes * (nodes - 1) * (cluster.now - started_at)) as f64;
    (100.0 * suspected as f64 / all, false_down_rate(&cluster, nodes))
}

/// Measures the false-down rate when members pause at random for up to two seconds, with 10% paused at any
/// time.
fn measure_pauses(nodes: u64) -> f64 {
    let mut cluster = warmed_up_cluster(nodes, 1);
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..OBSERVATION_SECS {
        for id in ids(nodes) {
            if rng.random_ratio(1, 10) {
                let until = cluster.now + rng.random_range(0..2 * SECOND_US);
                cluster.paused_until.insert(id, until);
            }
        }
        cluster.run_for(SECOND_US);
    }
    false_down_rate(&cluster, nodes)
}

/// Returns the number of times a live member was marked down, per member per hour.
fn false_down_rate(cluster: &Cluster, nodes: u64) -> f64 {
    let down_count = cluster.state_changes.iter().filter(|(.., state)| *state == MemberState::Down).count();
    down_count as f64 / nodes as f64 * 3_600.0 / OBSERVATION_SECS as f64
}
