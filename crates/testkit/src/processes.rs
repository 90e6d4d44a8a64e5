//! A test cluster whose node processes communicate through a fault-injecting UDP proxy.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::dev::{
    DevCluster, log_tails, next_shard_count, send, wait_for, wait_until_peers_down, wait_until_ready,
};
use super::http::HttpClient;
use super::ports::free_port;
use super::proxy::{PathFaults, Proxy};

pub(crate) struct ProxiedCluster {
    gramme: PathBuf,
    directories: Vec<PathBuf>,
    http: Vec<String>,
    redis: Vec<String>,
    children: Vec<Option<Child>>,
    pub(crate) proxy: Proxy,
    _temporary: TempDir,
}

impl ProxiedCluster {
    /// Bootstraps a cluster with the sled engine. The proxy listens on the addresses in the ring, and the
    /// nodes listen on other ports.
    pub(crate) fn start(gramme: &Path, nodes: usize) -> anyhow::Result<Self> {
        Self::start_with(gramme, nodes, "sled")
    }

    /// Bootstraps a proxied cluster with the given storage engine.
    pub(crate) fn start_with(gramme: &Path, nodes: usize, engine: &str) -> anyhow::Result<Self> {
        let temporary = tempfile::tempdir()?;
        let directory = temporary.path().join("cluster");
        let mut dev =
            DevCluster::start(gramme, &directory, &["--nodes", &nodes.to_string(), "--engine", engine])?;
        let directories: Vec<_> = (0..nodes).map(|at| dev.node_dir(at)).collect();
        let address =
            |at: usize, kind: &Value| kind.as_str().map(str::to_owned).with_context(|| format!("node {at}"));
        let http = (0..nodes).map(|at| address(at, &dev.node(at)["http"])).collect::<anyhow::Result<_>>()?;
        let named: Vec<String> =
            (0..nodes).map(|at| address(at, &dev.node(at)["quic"][0])).collect::<anyhow::Result<_>>()?;
        let redis = (0..nodes).map(|at| dev.redis(at).to_owned()).collect();
        dev.shutdown(Signal::TERM)?;
        drop(dev);
        let moved = directories.iter().zip(&named).map(|(directory, named)| move_node(directory, named));
        let proxy = Proxy::start(&moved.collect::<anyhow::Result<Vec<_>>>()?)?;
        let children = (0..nodes).map(|_| None).collect();
        let gramme = gramme.to_owned();
        let mut this = Self { gramme, directories, http, redis, children, proxy, _temporary: temporary };
        (0..nodes).try_for_each(|at| this.restart(at, &[]))?;
        this.wait_until_ready()?;
        Ok(this)
    }

    pub(crate) fn http(&self, at: usize) -> HttpClient {
        HttpClient::new(&self.http[at])
    }

    pub(crate) fn address(&self, at: usize) -> &str {
        &self.http[at]
    }

    pub(crate) fn redis(&self, at: usize) -> &str {
        &self.redis[at]
    }

    pub(crate) const fn count(&self) -> usize {
        self.children.len()
    }

    pub(crate) fn pid(&self, at: usize) -> anyhow::Result<u32> {
        Ok(self.children[at].as_ref().context("the node is not running")?.id())
    }

    pub(crate) fn directory(&self, at: usize) -> &Path {
        &self.directories[at]
    }

    /// Returns the path of a node's log file.
    pub(crate) fn log(&self, at: usize) -> PathBuf {
        self.directories[at].join("processes.log")
    }

    pub(crate) fn signal(&self, at: usize, signal: Signal) -> anyhow::Result<()> {
        send(self.pid(at)?, signal)
    }

    /// Applies `faults` in both directions between the nodes in `side` and all other nodes.
    pub(crate) fn separate(&self, side: &[usize], faults: PathFaults) {
        for other in (0..self.count()).filter(|other| !side.contains(other)) {
            for &one in side {
                self.proxy.set(one, other, faults);
                self.proxy.set(other, one, faults);
            }
        }
    }

    pub(crate) fn kill(&mut self, at: usize) -> anyhow::Result<()> {
        if let Some(mut child) = self.children[at].take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Starts a node that is not running, with additional environment variables.
    pub(crate) fn restart(&mut self, at: usize, environment: &[(&str, &str)]) -> anyhow::Result<()> {
        self.restart_with(at, environment, &[])
    }

    /// Starts a node that is not running, with additional environment variables and arguments.
    pub(crate) fn restart_with(
        &mut self,
        at: usize,
        environment: &[(&str, &str)],
        more: &[&str],
    ) -> anyhow::Result<()> {
        ensure!(self.children[at].is_none(), "node {at} is already running");
        let log = std::fs::File::options().create(true).append(true).open(self.log(at))?;
        let child = Command::new(&self.gramme)
            .args(["node", "--config"])
            .arg(self.directories[at].join("gramme.toml"))
            .args(more)
            .env("GRAMME_WORKER_THREADS", next_shard_count())
            .envs(environment.iter().copied())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        self.children[at] = Some(child);
        Ok(())
    }

    /// Returns `true` if a node's process is not running.
    pub(crate) fn has_exited(&mut self, at: usize) -> bool {
        let child = self.children[at].as_mut();
        child.is_none_or(|child| child.try_wait().is_ok_and(|status| status.is_some()))
    }

    /// Waits for a node's process to exit without signaling it, and returns its exit code.
    pub(crate) fn wait_for_exit(&mut self, at: usize) -> anyhow::Result<Option<i32>> {
        let mut code = None;
        let child = self.children[at].as_mut().context("the node is not running")?;
        wait_for("the node exits", || {
            code = child.try_wait().ok().flatten();
            code.is_some()
        })?;
        self.children[at] = None;
        Ok(code.and_then(|status| status.code()))
    }

    /// Waits until every node sees all nodes as alive and quorum-eligible.
    pub(crate) fn wait_until_ready(&self) -> anyhow::Result<()> {
        let nodes = 0..self.children.len();
        let logs = nodes.clone().map(|at| self.log(at));
        nodes.clone().try_for_each(|at| wait_until_ready(&self.http(at))).with_context(|| log_tails(logs))
    }

    /// Waits until the node at index `at` detects that a peer is down. Until then, requests that it forwards
    /// to that peer are lost.
    pub(crate) fn wait_until_peer_down(&self, at: usize) -> anyhow::Result<()> {
        wait_until_peers_down(&self.http(at), 1)
    }
}

impl Drop for ProxiedCluster {
    fn drop(&mut self) {
        for child in self.children.iter_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Configures a node to listen on a new port while it advertises its address in the ring. Returns the
/// advertised address and the listen address.
fn move_node(directory: &Path, named: &str) -> anyhow::Result<(SocketAddr, SocketAddr)> {
    let settings = directory.join("gramme.toml");
    let text = std::fs::read_to_string(&settings)?;
    ensure!(text.contains(named), "{named} is missing in gramme.toml");
    let listens = SocketAddr::from(([127, 0, 0, 1], free_port()?));
    let moved = text.replace(named, &listens.to_string());
    std::fs::write(settings, format!("{moved}advertise_addr = \"{named}\"\n"))?;
    Ok((named.parse()?, listens))
}
