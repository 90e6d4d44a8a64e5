//! The cluster of a running `gramme dev`, as the commands that change it see it from another process.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use gramme_config::network_partition::{self, Cut};
use gramme_config::exit::{NOT_FOUND, REFUSED, UNREACHABLE, failure};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, test_kill_process};
use serde_json::Value;

use super::directory::{ASKED, LOCK, last_words, lock};
use crate::cli::Endpoint;
use crate::commands::cluster_file::{ClusterFile, NodeEntry};
use crate::commands::http_client::Remote;

/// Timeout for a node to start or exit.
pub(super) const START: Duration = Duration::from_secs(30);
/// How long to wait until a start is proven. That takes two seconds if some owners are down.
const PROVEN: Duration = Duration::from_secs(10);
pub(super) const POLL: Duration = Duration::from_millis(100);
/// Committing a plan may take ten seconds.
pub(super) const PATIENCE: Duration = Duration::from_secs(12);

/// A running cluster of `gramme dev`.
pub(super) struct Dev {
    pub(super) path: PathBuf,
    pub(super) directory: PathBuf,
    pub(super) cluster: ClusterFile,
    pub(super) cut: Cut,
}

impl Dev {
    pub(super) fn open(directory: Option<&Path>) -> anyhow::Result<Self> {
        let none =
            |_| failure(UNREACHABLE, "no `gramme dev` runs: start one, or name its directory with --dir");
        let path = directory.map_or_else(
            || ClusterFile::last_path().map_err(none),
            |directory| Ok(directory.join("cluster.json")),
        )?;
        let directory = path.parent().context("a file lies in a directory")?.to_owned();
        // The description in a copy of the directory names the processes and files of the original.
        let is_held = |file: File| flock(file, FlockOperation::NonBlockingLockShared).is_err();
        if !File::open(directory.join(LOCK)).is_ok_and(is_held) {
            let what = format!(
                "no `gramme dev` runs in {0}: `gramme dev --dir {0}` starts one",
                directory.display()
            );
            return Err(failure(UNREACHABLE, what));
        }
        let cluster = ClusterFile::read(&path).context("`gramme dev` is not ready yet")?;
        let cut = Cut::read(&directory.join(network_partition::FILE));
        Ok(Self { path, directory, cluster, cut })
    }

    /// The same, and nobody else adds a node or changes the cut until the file is dropped.
    pub(super) fn lock(directory: Option<&Path>) -> anyhow::Result<(Self, File)> {
        let directory = Self::open(directory)?.directory;
        let take = || lock(&directory.join("CHANGING"), FlockOperation::NonBlockingLockExclusive).ok();
        let held = wait_for("another `gramme dev add`, `cut` or `heal` to end", 4 * START, take)?;
        Ok((Self::open(Some(&directory))?, held))
    }

    pub(super) fn check_whole(&self) -> anyhow::Result<()> {
        match self.cut.sides.is_empty() {
            true => Ok(()),
            false => Err(failure(REFUSED, "the network is cut: `gramme dev heal` first")),
        }
    }

    /// Whether no cut is between two nodes.
    pub(super) fn reaches(&self, one: &NodeEntry, other: &NodeEntry) -> bool {
        address(one).zip(address(other)).is_none_or(|(one, other)| !self.cut.beyond(one).contains(&other))
    }

    /// The ids that a node takes for alive in the list `among`: those that have `joined`, or the members (`nodes`). `None` if it
    /// does not answer.
    pub(super) fn seen_by(&self, node: &NodeEntry, among: &str) -> Option<Vec<String>> {
        let status = self.remote(node).and_then(|remote| remote.admin("GET", "/admin/status")).ok()?;
        let status: Value = serde_json::from_slice(&status).ok()?;
        let alive = status[among].as_array().into_iter().flatten().filter(|node| node["state"] == "alive");
        Some(alive.filter_map(|node| node["id"].as_str().map(str::to_owned)).collect())
    }

    pub(super) fn remote(&self, entry: &NodeEntry) -> anyhow::Result<Remote> {
        Remote::new(&Endpoint::operated(entry.dir.join("gramme.toml")), PATIENCE)
    }

    pub(super) fn find(&self, wanted: &str) -> anyhow::Result<&NodeEntry> {
        let is_it = |node: &&NodeEntry| node.id == wanted || name(node) == wanted;
        let none = || failure(NOT_FOUND, format!("no node of this cluster is called {wanted}"));
        self.cluster.nodes.iter().find(is_it).ok_or_else(none)
    }

    pub(super) fn answers(&self, node: &NodeEntry) -> bool {
        self.remote(node).and_then(|remote| remote.admin("GET", "/livez")).is_ok()
    }

    /// Has the node with this directory and id started, and waits until it answers.
    pub(super) fn launch(&self, directory: &Path, id: &str) -> anyhow::Result<()> {
        let before = self.find(id).ok().map(|node| node.pid);
        fs::write(directory.with_extension(ASKED), "")?;
        wait_for("the node to start", START, || {
            let node = ClusterFile::read(&self.path).ok()?.nodes.into_iter().find(|node| node.id == id)?;
            if Some(node.pid) != before && pid(&node).is_none_or(|pid| test_kill_process(pid).is_err()) {
                return Some(Err(failure(
                    REFUSED,
                    format!("{} has ended; {}", name(&node), last_words(directory)),
                )));
            }
            self.answers(&node).then_some(Ok(()))
        })?
    }

    /// Waits until all other nodes on its side see this one as alive. Nodes send no requests to one that they consider down.
    pub(super) fn wait_until_seen(&self, id: &str, among: &str) -> anyhow::Result<()> {
        let is_near = |other: &NodeEntry| self.find(id).ok().is_none_or(|node| self.reaches(node, other));
        wait_for("the other nodes to see it", START, || {
            let others = self.cluster.nodes.iter().filter(|other| other.id != id && is_near(other));
            // Skip nodes that are down themselves.
            let mut seen = others.filter_map(|other| self.seen_by(other, among));
            seen.all(|alive| alive.iter().any(|alive| alive == id)).then_some(())
        })
    }

    /// Waits a moment until the copies of all running nodes count. Returns whether they do.
    pub(super) fn wait_until_proven(&self) -> bool {
        let unproven = |entry: &NodeEntry| {
            let stats = self.remote(entry).and_then(|remote| remote.admin("GET", "/stats")).ok()?;
            serde_json::from_slice::<Value>(&stats).ok()?["unproven_partitions"].as_u64()
        };
        let mut running = Vec::new();
        let is_proven = |running: &[u64]| running.iter().all(|unproven| *unproven == 0);
        let _ = wait_for("copies to count", PROVEN, || {
            running = self.cluster.nodes.iter().filter_map(unproven).collect();
            // A node that is alone has nobody to prove its start.
            (running.len() < 2 || is_proven(&running)).then_some(())
        });
        is_proven(&running)
    }

    /// The zone of each member, by its id.
    pub(super) fn zones(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let ring: Value = serde_json::from_slice(&self.another("")?.admin("GET", "/admin/ring")?)?;
        let zone =
            |member: &Value| Some((member["id"].as_str()?.to_owned(), member["zone"].as_str()?.to_owned()));
        Ok(ring["members"].as_array().into_iter().flatten().filter_map(zone).collect())
    }

    /// Any node that answers, except `but`.
    pub(super) fn another(&self, but: &str) -> anyhow::Result<Remote> {
        let others = self.cluster.nodes.iter().filter(|node| node.id != but);
        let answers = |node: &&NodeEntry| {
            self.remote(node).and_then(|remote| remote.admin("GET", "/admin/ring")).is_ok()
        };
        let node = others.into_iter().find(answers).context("no other node answers")?;
        self.remote(node)
    }
}

pub(super) fn wait_for<T>(
    what: &str,
    patience: Duration,
    mut look: impl FnMut() -> Option<T>,
) -> anyhow::Result<T> {
    let began = Instant::now();
    loop {
        if let Some(found) = look() {
            return Ok(found);
        }
        if began.elapsed() > patience {
            bail!("timed out after {} seconds waiting for {what}", patience.as_secs());
        }
        std::thread::sleep(POLL);
    }
}

/// The address by which a cut knows a node.
pub(super) fn address(node: &NodeEntry) -> Option<SocketAddr> {
    node.quic.first()?.parse().ok()
}

/// The name of a node's directory, such as n1.
pub(super) fn name(node: &NodeEntry) -> &str {
    node.dir.file_name().and_then(|name| name.to_str()).unwrap_or(&node.id)
}

pub(super) fn pid(node: &NodeEntry) -> Option<Pid> {
    i32::try_from(node.pid).ok().and_then(Pid::from_raw)
}
