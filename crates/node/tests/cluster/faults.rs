//! The faults of the Jepsen-style test and the linearizability test.

use std::time::Duration;

use gramme_admin::ring_change::Change;
use gramme_admin::status::StatusResponse;
use gramme_testkit::http::JSON;
use gramme_testkit::proxy::PathFaults;
use gramme_testkit::{TestCluster, wait_for, wait_for_transfers};
use rand::RngExt;
use rustix::process::Signal;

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
    /// Like a power failure, except that data in the page cache survives.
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

    /// Injects the fault at a random node, and ends it after a random time.
    pub(super) fn inject(self, cluster: &mut TestCluster, rng: &mut impl RngExt) -> anyhow::Result<()> {
        let nodes = cluster.nodes();
        let victim = rng.random_range(0..nodes);
        let other = (victim + rng.random_range(1..nodes)) % nodes;
        let duration = Duration::from_millis(rng.random_range(500..3_000));
        let hold = || std::thread::sleep(duration);
        match self {
            Self::Split => {
                cluster.separate(&[victim, other], BLOCKED);
                cluster.http(victim).wait_until_peers_down(nodes - 2)?;
                hold();
            }
            Self::Kill => {
                cluster.kill(victim)?;
                hold();
                cluster.restart(victim)?;
            }
            Self::DiskLoss => {
                cluster.kill(victim)?;
                std::fs::remove_dir_all(cluster.node_dir(victim).join("data"))?;
                cluster.restart_with(victim, &["--lost-disk"])?;
                let http = cluster.http(victim);
                wait_for("the node detects its data loss", || {
                    http.stat("data_loss_events_total").is_ok_and(|events| events > 0)
                })?;
            }
            Self::Rebalance => {
                change_weight(cluster, victim)?;
                if rng.random() {
                    Self::Kill.inject(cluster, rng)?;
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
                cluster.proxy().set(victim, other, BLOCKED);
                hold();
            }
            Self::PacketLoss => {
                cluster.separate(&[victim], PathFaults { is_blocked: false, loss: 20, delay: 40 });
                hold();
            }
            Self::KillAll => {
                (0..nodes).try_for_each(|at| cluster.kill(at))?;
                (0..nodes).try_for_each(|at| cluster.restart(at))?;
            }
        }
        cluster.proxy().heal();
        Ok(())
    }
}

/// Waits until the cluster has recovered from a fault.
pub(super) fn wait_for_recovery(cluster: &TestCluster) -> anyhow::Result<()> {
    cluster.wait_until_ready()?;
    let is_done =
        |status: StatusResponse| status.partitions_recovering == 0 && status.partitions_transferring == 0;
    wait_for_transfers("recovery and transfers finish", || {
        (0..cluster.nodes()).all(|at| cluster.http(at).status().is_ok_and(is_done))
    })
}

/// Commits a random weight for a node, and waits until all nodes have the new layout.
fn change_weight(cluster: &TestCluster, at: usize) -> anyhow::Result<()> {
    let http = cluster.http(at);
    let before = http.status()?;
    let mut committed = Ok(());
    // A node that has just started cannot commit yet.
    let waited = wait_for("the new weight is committed", || {
        let change = Change::SetWeight { node: before.node.clone(), weight: rand::random_range(50..150) };
        committed = http.change_layout(&[change]);
        if committed.is_err() {
            // The plan may be stale. If there is none to discard, the next attempt is unaffected.
            let _ = http.send("DELETE", "/admin/plan", JSON, b"");
        }
        committed.is_ok()
    });
    committed.and(waited)?;
    wait_for_all(cluster, "the node has the new layout", |status| {
        status.layout_version > before.layout_version
    })
}

/// Waits until the status of each node satisfies `condition`.
fn wait_for_all(
    cluster: &TestCluster,
    description: &str,
    condition: impl Fn(&StatusResponse) -> bool,
) -> anyhow::Result<()> {
    (0..cluster.nodes()).try_for_each(|at| cluster.http(at).wait_for_status(description, &condition))
}
