//! Injects a fault into one node of Gramme or etcd under load, and checks that it took effect.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_testkit::TestCluster;
use gramme_testkit::disk_faults::Shim;
use gramme_testkit::processes::{freeze, send};
use gramme_testkit::redis::set_strict_keys;
use rustix::process::Signal;
use xtask::run::ChildGuard;

use super::clients::{Outcome, Schedule, Workload};
use super::faults::Fault;
use super::network::{end_loss, start_loss};
use crate::bench::dataset::{pipeline, random_value};
use crate::bench::etcd::Etcd;
use crate::bench::servers::start_configured;

const MEMORY_MIB: usize = 256;
/// With three replicas of 4 kB, each node stores 48 MB, which is more than its caches hold.
const HASHES_PER_NODE: usize = 4_000;

/// A cluster with data, whose last node gets the faults.
pub(super) struct GrammeCluster {
    pub(super) cluster: TestCluster,
    pub(super) hashes: usize,
    shim: Shim,
}

impl GrammeCluster {
    pub(super) fn start(gramme: &Path, nodes: usize) -> anyhow::Result<Self> {
        let cluster = start_configured(gramme, nodes, Some(MEMORY_MIB))?;
        set_strict_keys(&cluster.http(0), "lock:*")?;
        let hashes = HASHES_PER_NODE * nodes;
        let addresses: Vec<&str> = (0..nodes).map(|at| cluster.redis(at).address.as_str()).collect();
        // Unlike that of HSET, the reply to HMSET is the same after a retry.
        let command = |key: usize| {
            let data: String = (0..4).map(|_| random_value()).collect();
            format!("HMSET hash:{key} data {data}\n")
        };
        pipeline(&addresses, 0..hashes, command, |_| "+OK|".to_owned())?;
        Ok(Self { cluster, hashes, shim: Shim::build()? })
    }

    pub(super) fn measure(&mut self, fault: Fault, schedule: Schedule) -> anyhow::Result<Outcome> {
        let faulty = self.cluster.nodes() - 1;
        self.restart_all(faulty)?;
        let pid = self.cluster.node_pid(faulty);
        let healthy: Vec<String> = (0..faulty).map(|at| self.cluster.redis(at).address.clone()).collect();
        let outcome = Workload::Redis { hashes: self.hashes }.run(&healthy, schedule, || match fault {
            Fault::Killed => self.cluster.kill(faulty),
            Fault::Paused => freeze(pid),
            Fault::Disk { sync, read } => self.shim.delay(sync, read),
            Fault::Loss { percent } => start_loss(pid, percent, &healthy),
        })?;
        match fault {
            Fault::Killed => return Ok(outcome),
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
        }
        Ok(())
    })?;
    drop(tracer);
    match fault {
        Fault::Killed | Fault::Paused => {}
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
