//! The faults of the linearizability test. The cluster recovers from each before the next one begins.

use std::time::Duration;

use anyhow::Context;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::cluster::dev::{wait_for, wait_until_peers_down};
use crate::cluster::http::{HttpClient, JSON};
use crate::cluster::processes::ProxiedCluster;
use crate::cluster::proxy::PathFaults;

const BLOCKED: PathFaults = PathFaults { is_blocked: true, loss: 0, delay: 0 };

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// A network partition between two nodes and the others, which lasts until both sides have detected it.
    Split,
    Kill,
    DiskLoss,
    /// A change of one node's weight. Half of the time, a node is killed right after the commit.
    Rebalance,
    Pause,
    Isolation,
    /// A network partition between two nodes in one direction, after which they may both propose.
    OneWay,
    PacketLoss,
    KillAll,
}

impl Fault {
    /// All faults. `Split` is first because plain keys accept writes on both of its sides.
    pub(super) const ALL: [Self; 9] = [
        Self::Split,
        Self::Kill,
        Self::DiskLoss,
        Self::Rebalance,
        Self::Pause,
        Self::Isolation,
        Self::OneWay,
        Self::PacketLoss,
        Self::KillAll,
    ];

    /// Injects the fault at a random node, and waits until the cluster has recovered.
    pub(super) fn inject(self, cluster: &mut ProxiedCluster) -> anyhow::Result<()> {
        let nodes = cluster.count();
        let victim = rand::random_range(0..nodes);
        let other = (victim + rand::random_range(1..nodes)) % nodes;
        let hold = || std::thread::sleep(Duration::from_millis(rand::random_range(500..3_000)));
        match self {
            Self::Split => {
                cluster.separate(&[victim, other], BLOCKED);
                wait_until_peers_down(&cluster.http(victim), nodes - 2)?;
                hold();
            }
            Self::Kill => {
                cluster.kill(victim)?;
                hold();
                cluster.restart(victim, &[])?;
            }
            Self::DiskLoss => {
                cluster.kill(victim)?;
                std::fs::remove_dir_all(cluster.directory(victim).join("data"))?;
                cluster.restart_with(victim, &[], &["--lost-disk"])?;
                let http = cluster.http(victim);
                wait_for("the node detects its data loss", || {
                    http.stat("data_loss_events_total").is_ok_and(|events| events > 0)
                })?;
            }
            Self::Rebalance => {
                change_weight(cluster, victim)?;
                if rand::random() {
                    Self::Kill.inject(cluster)?;
                }
            }
            Self::Pause => {
                cluster.signal(victim, Signal::STOP)?;
                hold();
                cluster.signal(victim, Signal::CONT)?;
            }
            Self::Isolation => {
                cluster.separate(&[victim], BLOCKED);
                hold();
            }
            Self::OneWay => {
                cluster.proxy.set(victim, other, BLOCKED);
                hold();
            }
            Self::PacketLoss => {
                cluster.separate(&[victim], PathFaults { is_blocked: false, loss: 20, delay: 40 });
                hold();
            }
            Self::KillAll => {
                (0..nodes).try_for_each(|at| cluster.kill(at))?;
                (0..nodes).try_for_each(|at| cluster.restart(at, &[]))?;
            }
        }
        cluster.proxy.heal();
        cluster.wait_until_ready()?;
        wait_for_all(cluster, "recovery and transfers finish", |status| {
            status["partitions_recovering"] == 0 && status["partitions_transferring"] == 0
        })
    }
}

/// Commits a random weight for a node, and waits until all nodes have the new layout.
fn change_weight(cluster: &ProxiedCluster, at: usize) -> anyhow::Result<()> {
    let http = cluster.http(at);
    let before = status(&http);
    let version = before["layout_version"].as_u64().context("the status has no layout version")?;
    let post =
        |path: &str, body: &str| http.send("POST", path, JSON, body.as_bytes())?.assert_status(200).map(drop);
    let mut committed = Ok(());
    // A node that has just started cannot commit yet.
    let waited = wait_for("the new weight is committed", || {
        let change =
            json!({ "set_weight": { "node": before["node"], "weight": rand::random_range(50..150_u32) } });
        committed = post("/admin/plan", &json!({ "changes": [change] }).to_string())
            .and_then(|()| post("/admin/plan/commit", ""));
        if committed.is_err() {
            // The plan may be stale. If there is none to discard, the next attempt is unaffected.
            let _ = http.send("DELETE", "/admin/plan", JSON, b"");
        }
        committed.is_ok()
    });
    committed.and(waited)?;
    wait_for_all(cluster, "the node has the new layout", |status| {
        status["layout_version"].as_u64() > Some(version)
    })
}

/// Waits until the status of each node satisfies `condition`.
fn wait_for_all(
    cluster: &ProxiedCluster,
    description: &str,
    condition: impl Fn(&Value) -> bool,
) -> anyhow::Result<()> {
    (0..cluster.count()).map(|at| cluster.http(at)).try_for_each(|http| {
        wait_for(description, || condition(&status(&http)))
            .with_context(|| format!("status: {}", status(&http)))
    })
}

fn status(http: &HttpClient) -> Value {
    http.get("/admin/status").and_then(|response| response.json()).unwrap_or_default()
}
