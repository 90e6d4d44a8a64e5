//! Injects a fault into one node of Gramme or etcd under load, and checks that it took effect.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use gramme_testkit::disk_faults::Shim;
use gramme_testkit::processes::{freeze, send};
use gramme_testkit::redis::{RawClient, set_strict_keys};
use gramme_testkit::{TestCluster, wait_for};
use rustix::process::Signal;
use xtask::run::ChildGuard;

use super::clients::{LEADERBOARD_MEMBERS, LEADERBOARDS, Outcome, Schedule, Workload, leaderboard_member};
use super::faults::Fault;
use super::network::{end_loss, start_loss};
use super::small_disk::SmallDisk;
use crate::bench::dataset::{pipeline, random_value};
use crate::bench::etcd::Etcd;
use crate::bench::servers::start_configured;

const MEMORY_MIB: usize = 256;
/// The memory at which a leaderboard is within the collection limit, and the cache holds all of them.
const LEADERBOARD_MEMORY_MIB: usize = 1_024;
const MEMBERS_PER_COMMAND: usize = 10_000;
/// With three replicas of 4 kB, each node stores 48 MB, which is more than its caches hold.
const HASHES_PER_NODE: usize = 4_000;

/// A cluster with data, whose last node gets the faults.
pub(super) struct GrammeCluster {
    /// The last node's disk, if the cluster has leaderboards. It must be dropped before the cluster's directory is removed.
    small_disk: Option<SmallDisk>,
    pub(super) cluster: TestCluster,
    pub(super) hashes: usize,
    shim: Shim,
}

impl GrammeCluster {
    pub(super) fn start(gramme: &Path, nodes: usize) -> anyhow::Result<Self> {
        Self::start_with_memory(gramme, nodes, MEMORY_MIB)
    }

    /// Starts a cluster that also has large sorted sets, and whose last node has a disk that can be filled.
    pub(super) fn start_with_leaderboards(gramme: &Path, nodes: usize) -> anyhow::Result<Self> {
        let mut system = Self::start_with_memory(gramme, nodes, LEADERBOARD_MEMORY_MIB)?;
        let mut client = RawClient::connect(system.cluster.redis(0))?;
        for first in (0..LEADERBOARD_MEMBERS).step_by(MEMBERS_PER_COMMAND) {
            let scored =
                |number: usize| format!("{} {}", number * 7_919 % 100_003, leaderboard_member(number));
            let members = (first..first + MEMBERS_PER_COMMAND).map(scored).collect::<Vec<_>>().join(" ");
            for board in 0..LEADERBOARDS {
                client.expect(&format!("ZADD board:{board} {members}"), ":")?;
            }
        }
        let faulty = nodes - 1;
        system.cluster.stop(faulty, Signal::TERM)?;
        system.small_disk = Some(SmallDisk::mount(&system.cluster.node_dir(faulty).join("data"))?);
        Ok(system)
    }

    fn start_with_memory(gramme: &Path, nodes: usize, memory_mib: usize) -> anyhow::Result<Self> {
        let cluster = start_configured(gramme, nodes, Some(memory_mib))?;
        set_strict_keys(&cluster.http(0), "lock:*")?;
        let hashes = HASHES_PER_NODE * nodes;
        let addresses: Vec<&str> = (0..nodes).map(|at| cluster.redis(at).address.as_str()).collect();
        // Unlike that of HSET, the reply to HMSET is the same after a retry.
        let command = |key: usize| {
            let data: String = (0..4).map(|_| random_value()).collect();
            format!("HMSET hash:{key} data {data}\n")
        };
        pipeline(&addresses, 0..hashes, command, |_| "+OK|".to_owned())?;
        Ok(Self { small_disk: None, cluster, hashes, shim: Shim::build()? })
    }

    pub(super) fn measure(&mut self, fault: Fault, schedule: Schedule) -> anyhow::Result<Outcome> {
        let faulty = self.cluster.nodes() - 1;
        self.restart_all(faulty)?;
        let pid = self.cluster.node_pid(faulty);
        let healthy: Vec<String> = (0..faulty).map(|at| self.cluster.redis(at).address.clone()).collect();
        let workload = Workload::Redis { hashes: self.hashes, has_leaderboards: fault.has_leaderboards() };
        let outcome = workload.run(&healthy, schedule, || match fault {
            Fault::Killed | Fault::KilledWithLeaderboards => self.cluster.kill(faulty),
            Fault::Paused => freeze(pid),
            Fault::Disk { sync, read } => self.shim.delay(sync, read),
            Fault::Loss { percent } => start_loss(pid, percent, &healthy),
            Fault::FullDisk => self.fill_disk(faulty),
        })?;
        match fault {
            Fault::Killed | Fault::KilledWithLeaderboards => return Ok(outcome),
            Fault::FullDisk => {
                ensure!(self.is_disk_full(faulty), "the faulty node no longer reports a full disk");
                self.small_disk()?.free()?;
            }
            Fault::Paused => send(pid, Signal::CONT)?,
            Fault::Disk { sync, read } => {
                self.shim.repair_disk();
                ensure!(
                    (sync.is_zero() || self.shim.has_delayed_sync())
                        && (read.is_zero() || self.shim.has_delayed_read()),
                    "the fault did not take effect; check that the binary is dynamically linked"
                );
            }
            Fault::Loss { .. } => ensure!(end_loss()?, "no packet was dropped"),
        }
        ensure!(!self.cluster.has_exited(faulty), "the faulty node has exited");
        Ok(outcome)
    }

    fn small_disk(&self) -> anyhow::Result<&SmallDisk> {
        self.small_disk.as_ref().context("the cluster has no disk that can be filled")
    }

    fn is_disk_full(&self, at: usize) -> bool {
        self.cluster.http(at).stat("disk_full").is_ok_and(|value| value == 1)
    }

    /// Takes a node's free space until the node reports a full disk. The node first frees what it can.
    fn fill_disk(&self, at: usize) -> anyhow::Result<()> {
        let disk = self.small_disk()?;
        let mut filled = Ok(());
        wait_for("the node reports a full disk", || {
            filled = disk.fill();
            filled.is_err() || self.is_disk_full(at)
        })?;
        filled
    }

    /// Restarts all nodes, so that their caches are empty and no earlier fault affects their decisions.
    fn restart_all(&mut self, faulty: usize) -> anyhow::Result<()> {
        for at in (0..=faulty).rev() {
            self.cluster.stop(at, Signal::TERM)?;
        }
        for at in 0..faulty {
            self.cluster.restart(at)?;
        }
        self.shim.restart(&mut self.cluster, faulty, &[])?;
        self.cluster.wait_until_ready()?;
        self.cluster.http(0).wait_for_status("the cluster is healthy, and no node is degraded", |status| {
            status.healthy && !status.checks.iter().any(|check| check.label().ends_with(" node-degraded"))
        })
    }

    /// Lists how often each node has become degraded, with a dash for a node that is down or lacks the metric.
    pub(super) fn degradations(&self) -> String {
        let count = |at: usize| match self.cluster.http(at).metric("gramme_degradations_total") {
            Ok(count) => count.to_string(),
            Err(_) => "-".to_owned(),
        };
        (0..self.cluster.nodes()).map(count).collect::<Vec<_>>().join(", ")
    }
}

/// Measures a new etcd cluster whose leader has the fault. A disk fault delays only syncs.
pub(super) fn measure_etcd(
    program: &Path,
    nodes: usize,
    fault: Fault,
    schedule: Schedule,
) -> anyhow::Result<Outcome> {
    let etcd = Etcd::start(program, nodes)?;
    let leader = etcd.leader()?;
    let pid = etcd.members[leader].0.id();
    let mut followers = etcd.addresses.clone();
    followers.remove(leader);
    let trace = tempfile::NamedTempFile::new()?;
    let mut tracer = None;
    let outcome = Workload::Etcd.run(&followers, schedule, || {
        ensure!(etcd.leader()? == leader, "etcd elected another leader before the fault");
        match fault {
            Fault::Killed => send(pid, Signal::KILL)?,
            Fault::Paused => freeze(pid)?,
            Fault::Disk { sync, .. } => tracer = Some(delay_syncs(pid, sync, trace.path())?),
            Fault::Loss { percent } => start_loss(pid, percent, &followers)?,
            Fault::KilledWithLeaderboards | Fault::FullDisk => bail!("etcd has no leaderboards"),
        }
        Ok(())
    })?;
    drop(tracer);
    match fault {
        Fault::Killed | Fault::Paused | Fault::KilledWithLeaderboards | Fault::FullDisk => {}
        Fault::Disk { .. } => {
            ensure!(std::fs::read_to_string(trace.path())?.contains("DELAYED"), "strace delayed no sync");
        }
        Fault::Loss { .. } => ensure!(end_loss()?, "no packet was dropped"),
    }
    Ok(outcome)
}

/// Delays a process's syncs until the result is dropped. Go programs bypass the C library, and thus the [`Shim`].
fn delay_syncs(pid: u32, delay: Duration, trace: &Path) -> anyhow::Result<ChildGuard> {
    let inject = format!("inject=fsync,fdatasync:delay_enter={}", delay.as_micros());
    let mut strace = Command::new("strace");
    strace.args(["-f", "-qq", "-e", "trace=fsync,fdatasync", "-e", &inject, "-p", &pid.to_string(), "-o"]);
    Ok(ChildGuard(strace.arg(trace).spawn().context("cannot start strace")?))
}
