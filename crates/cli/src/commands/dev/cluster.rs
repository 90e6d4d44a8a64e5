//! A handle through which `gramme dev` subcommands control a cluster that another process runs.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use gramme_admin::ring::RingResponse;
use gramme_admin::status::NodeState;
use gramme_config::exit::{NOT_FOUND, REJECTED, UNREACHABLE, exit_error};
use gramme_config::network_partition::{self, NetworkPartition};
use rustix::fs::FlockOperation;
use rustix::process::{Pid, test_kill_process};
use serde::Deserialize;

use super::directory::{REQUEST_EXTENSION, lock, log_tail};
use crate::cli::Endpoint;
use crate::cluster_file::{ClusterFile, NodeEntry, is_running};
use crate::http_client::HttpClient;

/// Timeout for a node to start or exit.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a restarted node to confirm with peers that its data was not rolled back.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for admin requests. Committing a plan can take ten seconds.
pub(super) const COMMIT_TIMEOUT: Duration = Duration::from_secs(12);

/// Selects either the members or the unassigned nodes in the status response.
#[derive(Clone, Copy)]
pub(super) enum NodeList {
    Members,
    Unassigned,
}

/// The part of the `/stats` response that `gramme dev` reads.
#[derive(Deserialize)]
struct Stats {
    partitions_unverified: u64,
}

pub(super) struct DevCluster {
    pub(super) path: PathBuf,
    pub(super) directory: PathBuf,
    pub(super) cluster: ClusterFile,
    pub(super) network_partition: NetworkPartition,
}

impl DevCluster {
    pub(super) fn open(directory: Option<&Path>) -> anyhow::Result<Self> {
        let not_found = |_| {
            exit_error(
                UNREACHABLE,
                "`gramme dev` is not running; start it, or specify its directory with --dir",
            )
        };
        let path = directory.map_or_else(
            || ClusterFile::last_path().map_err(not_found),
            |directory| Ok(directory.join("cluster.json")),
        )?;
        let directory = path.parent().context("cluster.json has no parent directory")?.to_owned();
        // In a copy of the directory, `cluster.json` refers to the processes and files of the original.
        if !is_running(&directory) {
            let message = format!(
                "`gramme dev` is not running in {0}; start it with `gramme dev --dir {0}`",
                directory.display()
            );
            return Err(exit_error(UNREACHABLE, message));
        }
        let cluster = ClusterFile::read(&path).context("`gramme dev` is not ready yet")?;
        let network_partition = NetworkPartition::read(&directory.join(network_partition::FILE_NAME));
        Ok(Self { path, directory, cluster, network_partition })
    }

    /// Opens the dev cluster and locks out other `add`, `isolate` and `heal` runs until the file is dropped.
    pub(super) fn lock(directory: Option<&Path>) -> anyhow::Result<(Self, File)> {
        let directory = Self::open(directory)?.directory;
        let try_lock = || lock(&directory.join("CHANGING"), FlockOperation::NonBlockingLockExclusive).ok();
        let guard =
            wait_for("another `gramme dev add`, `isolate` or `heal` to finish", 4 * START_TIMEOUT, try_lock)?;
        Ok((Self::open(Some(&directory))?, guard))
    }

    pub(super) fn check_not_partitioned(&self) -> anyhow::Result<()> {
        match self.network_partition.sides.is_empty() {
            true => Ok(()),
            false => Err(exit_error(REJECTED, "a network partition is active; run `gramme dev heal` first")),
        }
    }

    /// Returns `true` if no network partition separates the two nodes.
    pub(super) fn can_reach(&self, one: &NodeEntry, other: &NodeEntry) -> bool {
        address(one)
            .zip(address(other))
            .is_none_or(|(one, other)| !self.network_partition.unreachable_from(one).contains(&other))
    }

    /// Returns the IDs in `list` that `node` considers alive, or `None` if `node` does not respond.
    pub(super) fn alive_according_to(&self, node: &NodeEntry, list: NodeList) -> Option<Vec<String>> {
        let status = self.client(node).and_then(|client| client.status()).ok()?;
        let states: Vec<_> = match list {
            NodeList::Members => status.nodes.into_iter().map(|node| (node.id, node.state)).collect(),
            NodeList::Unassigned => {
                status.unassigned_nodes.into_iter().map(|node| (node.id, node.state)).collect()
            }
        };
        Some(states.into_iter().filter(|(_, state)| *state == NodeState::Alive).map(|(id, _)| id).collect())
    }

    pub(super) fn client(&self, entry: &NodeEntry) -> anyhow::Result<HttpClient> {
        HttpClient::new(&Endpoint::local_admin(entry.dir.join("gramme.toml")), COMMIT_TIMEOUT)
    }

    pub(super) fn find(&self, name_or_id: &str) -> anyhow::Result<&NodeEntry> {
        let is_match = |node: &&NodeEntry| node.id == name_or_id || name(node) == name_or_id;
        let not_found = || exit_error(NOT_FOUND, format!("unknown node '{name_or_id}'"));
        self.cluster.nodes.iter().find(is_match).ok_or_else(not_found)
    }

    pub(super) fn is_responding(&self, node: &NodeEntry) -> bool {
        self.client(node).and_then(|client| client.admin("GET", "/livez")).is_ok()
    }

    /// Asks the `gramme dev` process to start the node in `directory`, and waits until it responds.
    pub(super) fn launch(&self, directory: &Path, id: &str) -> anyhow::Result<()> {
        let before = self.find(id).ok().map(|node| node.pid);
        fs::write(directory.with_extension(REQUEST_EXTENSION), "")?;
        wait_for("the node to start", START_TIMEOUT, || {
            let node = ClusterFile::read(&self.path).ok()?.nodes.into_iter().find(|node| node.id == id)?;
            if Some(node.pid) != before && has_exited(&node) {
                return Some(Err(exit_error(
                    REJECTED,
                    format!("{} exited; {}", name(&node), log_tail(directory)),
                )));
            }
            self.is_responding(&node).then_some(Ok(()))
        })?
    }

    /// Waits until all nodes that can reach node `id` see it as alive, and therefore send requests to it.
    pub(super) fn wait_until_seen(&self, id: &str, list: NodeList) -> anyhow::Result<()> {
        let is_reachable =
            |other: &NodeEntry| self.find(id).ok().is_none_or(|node| self.can_reach(node, other));
        wait_for("the other nodes to see the node as alive", START_TIMEOUT, || {
            let others = self.cluster.nodes.iter().filter(|other| other.id != id && is_reachable(other));
            // Skip nodes that are down themselves.
            let mut seen = others.filter_map(|other| self.alive_according_to(other, list));
            seen.all(|alive| alive.iter().any(|alive| alive == id)).then_some(())
        })
    }

    /// Waits briefly until all running nodes have confirmed that their data was not rolled back. Returns
    /// `true` if they have.
    pub(super) fn wait_until_verified(&self) -> bool {
        let unverified = |entry: &NodeEntry| {
            let stats = self.client(entry).and_then(|client| client.get_json::<Stats>("/stats")).ok()?;
            Some(stats.partitions_unverified)
        };
        let mut running = Vec::new();
        let is_verified = |running: &[u64]| running.iter().all(|unverified| *unverified == 0);
        let _ = wait_for("replicas to be verified", VERIFY_TIMEOUT, || {
            running = self.cluster.nodes.iter().filter_map(unverified).collect();
            // A node that runs alone has no peer to verify its replicas against.
            (running.len() < 2 || is_verified(&running)).then_some(())
        });
        is_verified(&running)
    }

    /// Returns the site of each member, or else its zone, keyed by node ID.
    pub(super) fn zones(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let ring: RingResponse = self.client_for_other_node("")?.get_json("/admin/ring")?;
        Ok(ring
            .members
            .into_iter()
            .map(|member| (member.id, if member.site.is_empty() { member.zone } else { member.site }))
            .collect())
    }

    /// Returns a client for any responsive node other than `excluded`.
    pub(super) fn client_for_other_node(&self, excluded: &str) -> anyhow::Result<HttpClient> {
        let others = self.cluster.nodes.iter().filter(|node| node.id != excluded);
        let responds = |node: &&NodeEntry| {
            self.client(node).and_then(|client| client.admin("GET", "/admin/ring")).is_ok()
        };
        let node = others.into_iter().find(responds).context("no other node is reachable")?;
        self.client(node)
    }
}

pub(super) fn wait_for<T>(
    description: &str,
    timeout: Duration,
    mut check: impl FnMut() -> Option<T>,
) -> anyhow::Result<T> {
    let started_at = Instant::now();
    loop {
        if let Some(found) = check() {
            return Ok(found);
        }
        if started_at.elapsed() > timeout {
            bail!("timed out after {} seconds waiting for {description}", timeout.as_secs());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the QUIC address that identifies a node in a simulated network partition.
pub(super) fn address(node: &NodeEntry) -> Option<SocketAddr> {
    node.quic.first()?.parse().ok()
}

/// Returns the node's name, such as `n1`, which is the name of its directory.
pub(super) fn name(node: &NodeEntry) -> &str {
    node.dir.file_name().and_then(|name| name.to_str()).unwrap_or(&node.id)
}

pub(super) fn pid(node: &NodeEntry) -> Option<Pid> {
    i32::try_from(node.pid).ok().and_then(Pid::from_raw)
}

/// Returns `true` if the process that `gramme dev` has just started for a node is gone.
fn has_exited(node: &NodeEntry) -> bool {
    pid(node).is_none_or(|pid| test_kill_process(pid).is_err())
}
