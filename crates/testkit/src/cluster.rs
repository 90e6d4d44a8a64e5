//! A cluster of node processes that can be killed, stopped, isolated and restarted.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use gramme_admin::ring::TransfersResponse;
use rustix::process::Signal;
use serde::Deserialize;
use tempfile::TempDir;
use xtask::run::ChildGuard;

use crate::endpoint::TrustedCa;
use crate::http::HttpClient;
use crate::processes::{has_exited, log_tails, send};
use crate::programs::text;
use crate::proxy::{PathFaults, Proxy};
use crate::supervisor::log_directory;
use crate::{Builder, Endpoint, wait_for, wait_for_transfers};

/// The number of TLS connections that stay open to each node, because a handshake costs more than a request.
const IDLE_TLS_CONNECTIONS: usize = 16;

/// A running cluster, whose nodes are identified by their index. All its processes are stopped on drop.
pub struct TestCluster {
    pub(crate) options: Builder,
    pub(crate) directory: PathBuf,
    pub(crate) nodes: Vec<Node>,
    /// The nodes that are configured, but have not joined.
    pub(crate) spare_nodes: VecDeque<Node>,
    /// The process of `gramme dev`, if it created the cluster.
    pub(crate) dev: Option<Child>,
    pub(crate) proxy: Option<Proxy>,
    /// A scratch directory. It is also the `XDG_STATE_HOME` of this cluster's commands, which keeps them separate
    /// from the user's own state.
    pub state: TempDir,
}

pub(crate) struct Node {
    directory: PathBuf,
    http: HttpClient,
    redis: Endpoint,
    quic: String,
    process: Process,
    /// The number of times that this harness has started the node.
    starts: usize,
}

enum Process {
    Stopped,
    Child(ChildGuard),
    /// A child of `gramme dev`.
    Dev {
        pid: u32,
    },
}

/// The part of the `cluster.json` of `gramme dev` that the harness reads.
#[derive(Deserialize)]
struct ClusterFile {
    nodes: Vec<NodeEntry>,
}

#[derive(Deserialize)]
struct NodeEntry {
    dir: PathBuf,
    http: String,
    redis: String,
    quic: [String; 1],
    pid: u32,
}

impl Node {
    pub(crate) fn new(directory: PathBuf, http: &str, redis: &str, quic: String) -> Self {
        Self {
            directory,
            http: HttpClient::new(http),
            redis: redis.into(),
            quic,
            process: Process::Stopped,
            starts: 0,
        }
    }

    pub(crate) fn set_credentials(&mut self, ca: Option<Arc<TrustedCa>>, secret: Option<&str>) {
        let idle = if ca.is_some() { IDLE_TLS_CONNECTIONS } else { 0 };
        self.redis = Endpoint { ca: ca.clone(), ..self.redis.with_secret(secret) };
        self.http = HttpClient::with_pool(Endpoint { ca, ..self.http.endpoint().with_secret(secret) }, idle);
    }
}

impl TestCluster {
    /// Builds a cluster as the production guide does. See [`Builder::start`].
    pub fn start(nodes: usize) -> anyhow::Result<Self> {
        Self::builder(nodes).start()
    }

    /// Starts `gramme dev` with the given binary. See [`Builder::start_dev`].
    pub fn dev(gramme: &Path, nodes: usize) -> anyhow::Result<Self> {
        Self::builder(nodes).binary(gramme).start_dev(&[])
    }

    /// Returns the default options for a cluster of `nodes` nodes.
    pub fn builder(nodes: usize) -> Builder {
        Builder::new(nodes)
    }

    pub(crate) fn empty(options: Builder) -> anyhow::Result<Self> {
        let state = log_directory()?;
        let directory = options.directory.clone().unwrap_or_else(|| state.path().join("cluster"));
        Ok(Self {
            options,
            directory,
            nodes: Vec::new(),
            spare_nodes: VecDeque::new(),
            dev: None,
            proxy: None,
            state,
        })
    }

    /// Returns the path of the file that configures a native client.
    pub fn cluster_json(&self) -> PathBuf {
        self.directory.join("cluster.json")
    }

    /// Returns the path of the cluster's CA certificate.
    pub fn ca_file(&self) -> PathBuf {
        self.directory.join("ca.pem")
    }

    /// Reloads `cluster.json` after `gramme dev` has added or removed nodes.
    pub fn refresh(&mut self) -> anyhow::Result<()> {
        let file: ClusterFile = serde_json::from_slice(&fs::read(self.cluster_json())?)?;
        let mut before = std::mem::take(&mut self.nodes);
        for NodeEntry { dir, http, redis, quic: [quic], pid } in file.nodes {
            let is_restarted =
                |node: &mut Node| node.directory == dir && matches!(node.process, Process::Child(_));
            let restarted = before.extract_if(.., is_restarted).next();
            let process = restarted.map_or(Process::Dev { pid }, |node| node.process);
            self.nodes.push(Node { process, ..Node::new(dir, &http, &redis, quic) });
        }
        Ok(())
    }

    /// Forgets a node that has left the cluster. The indexes of later nodes decrease by one.
    pub fn forget_node(&mut self, at: usize) {
        self.nodes.remove(at);
    }

    /// Returns the number of nodes, including stopped ones.
    pub const fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the ID in a node's certificate.
    pub fn node_id(&self, at: usize) -> anyhow::Result<String> {
        let config = gramme_config::config::load(&self.config(at))?;
        Ok(gramme_config::certificates::node_id(&config)?.to_string())
    }

    /// Returns the process ID of `gramme dev`. Panics if it did not create the cluster.
    pub fn pid(&self) -> u32 {
        self.dev.as_ref().expect("gramme dev created the cluster").id()
    }

    /// Returns the process ID of a node. Panics if the node was stopped.
    pub fn node_pid(&self, at: usize) -> u32 {
        match &self.nodes[at].process {
            Process::Stopped => panic!("node {at} is not running"),
            Process::Child(child) => child.0.id(),
            Process::Dev { pid } => *pid,
        }
    }

    /// Returns the directory of a node's files.
    pub fn node_dir(&self, at: usize) -> PathBuf {
        self.nodes[at].directory.clone()
    }

    /// Returns the path of a node's configuration file.
    pub fn config(&self, at: usize) -> PathBuf {
        self.node_dir(at).join("gramme.toml")
    }

    /// Returns the path of a node's log file.
    pub fn log(&self, at: usize) -> PathBuf {
        self.node_dir(at).join("node.log")
    }

    /// Returns an authenticated HTTP client for a node.
    pub fn http(&self, at: usize) -> HttpClient {
        self.nodes[at].http.clone()
    }

    /// Returns a node's HTTP address.
    pub fn address(&self, at: usize) -> &str {
        &self.nodes[at].http.endpoint().address
    }

    /// Returns a node's Redis port, with its credentials.
    pub fn redis(&self, at: usize) -> &Endpoint {
        &self.nodes[at].redis
    }

    /// Returns the QUIC address that a node advertises.
    pub fn quic_address(&self, at: usize) -> &str {
        &self.nodes[at].quic
    }

    /// Sets the secret of the clients and commands that are returned from now on.
    pub fn set_secret(&mut self, secret: &str) {
        for node in &mut self.nodes {
            node.set_credentials(node.redis.ca.clone(), Some(secret));
        }
    }

    /// Replaces the CA file of the clients and commands that are returned from now on with that of the first node.
    pub fn reload_ca(&mut self) -> anyhow::Result<()> {
        fs::write(self.ca_file(), self.admin(0, &["certificate", "show-ca"])?)?;
        let ca = TrustedCa::read(&self.ca_file())?;
        for node in &mut self.nodes {
            node.set_credentials(Some(Arc::clone(&ca)), node.redis.secret.clone().as_deref());
        }
        Ok(())
    }

    /// Sets an environment variable for all later commands and starts of nodes.
    pub fn set_variable(&mut self, name: &str, value: &str) {
        self.options.environment.insert(name.to_owned(), value.to_owned());
    }

    /// Uses another binary for all later commands and restarts.
    pub fn set_binary(&mut self, gramme: &Path) {
        gramme.clone_into(&mut self.options.gramme);
    }

    /// Returns a `gramme` command that connects to this cluster as an authenticated user.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.options.gramme);
        command.env("XDG_STATE_HOME", self.state.path()).envs(&self.options.environment).stdin(Stdio::null());
        command.env_remove("GRAMME_ENDPOINT").env_remove("GRAMME_CACERT").env_remove("GRAMME_SECRET");
        let Some(Node { redis: Endpoint { ca, secret, .. }, .. }) = self.nodes.first() else {
            return command;
        };
        command.envs(ca.as_ref().map(|_| ("GRAMME_CACERT", self.ca_file())));
        command.envs(secret.as_ref().map(|secret| ("GRAMME_SECRET", secret)));
        // Commands find `gramme dev` through the state directory.
        if self.dev.is_none() || self.proxy.is_some() {
            let addresses: Vec<_> = (0..self.nodes()).map(|at| self.address(at)).collect();
            command.env("GRAMME_ENDPOINT", addresses.join(","));
        }
        command
    }

    /// Runs [`Self::command`] with `args`, and returns its standard output. Fails if the command fails.
    pub fn run(&self, args: &[&str]) -> anyhow::Result<String> {
        stdout_of(self.command().args(args))
    }

    /// Runs a `gramme` command with a node's configuration file, and returns its trimmed output.
    pub fn admin(&self, at: usize, args: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(&self.options.gramme);
        command.args(args).arg("--config").arg(self.config(at)).envs(&self.options.environment);
        Ok(stdout_of(&mut command)?.trim().to_owned())
    }

    /// Returns the proxy between the nodes. Panics if the cluster has none.
    pub const fn proxy(&self) -> &Proxy {
        self.proxy.as_ref().expect("the cluster has a proxy")
    }

    /// Applies `faults` in both directions between the nodes in `side` and all other nodes.
    pub fn separate(&self, side: &[usize], faults: PathFaults) {
        for other in (0..self.nodes()).filter(|other| !side.contains(other)) {
            for &one in side {
                self.proxy().set(one, other, faults);
                self.proxy().set(other, one, faults);
            }
        }
    }

    /// Sends `signal` to a running node.
    pub fn signal(&self, at: usize, signal: Signal) -> anyhow::Result<()> {
        send(self.node_pid(at), signal)
    }

    /// Kills a node with SIGKILL and waits for its process to exit.
    pub fn kill(&mut self, at: usize) -> anyhow::Result<()> {
        self.stop(at, Signal::KILL)
    }

    /// Sends `signal` to a node, unless it was already stopped, and waits for its process to exit.
    pub fn stop(&mut self, at: usize, signal: Signal) -> anyhow::Result<()> {
        match std::mem::replace(&mut self.nodes[at].process, Process::Stopped) {
            Process::Stopped => Ok(()),
            Process::Child(mut child) => {
                send(child.0.id(), signal)?;
                Ok(child.0.wait().map(drop)?)
            }
            Process::Dev { pid } => {
                send(pid, signal)?;
                wait_for("the node exits", || has_exited(pid))
            }
        }
    }

    /// Returns `true` if a node's process is not running.
    pub fn has_exited(&self, at: usize) -> bool {
        matches!(self.nodes[at].process, Process::Stopped) || has_exited(self.node_pid(at))
    }

    /// Waits for a node's process to exit without signaling it, and returns its exit code.
    pub fn wait_for_exit(&mut self, at: usize) -> anyhow::Result<Option<i32>> {
        wait_for("the node exits", || self.has_exited(at))?;
        match std::mem::replace(&mut self.nodes[at].process, Process::Stopped) {
            Process::Child(mut child) => Ok(child.0.wait()?.code()),
            Process::Stopped | Process::Dev { .. } => bail!("node {at} is not a child of this process"),
        }
    }

    /// Starts a node that is not running.
    pub fn restart(&mut self, at: usize) -> anyhow::Result<()> {
        self.restart_with(at, &[])
    }

    /// Restarts a node with additional arguments.
    pub fn restart_with(&mut self, at: usize, more: &[&str]) -> anyhow::Result<()> {
        self.restart_with_environment(at, &self.options.gramme.clone(), more, &[])
    }

    /// Restarts a node with a different `gramme` binary, additional arguments and environment variables.
    pub fn restart_with_environment(
        &mut self,
        at: usize,
        program: &Path,
        more: &[&str],
        environment: &[(&str, &str)],
    ) -> anyhow::Result<()> {
        ensure!(self.has_exited(at), "node {at} is already running");
        // The count cycles through 2, 4 and 1, to test that it can differ between nodes and change on any restart.
        let node = &mut self.nodes[at];
        node.starts += 1;
        let worker_threads = 1 << ((at + node.starts) % 3);
        let is_configured = self.options.settings.contains("worker_threads");
        let mut command = Command::new(program);
        if let Some([launcher, arguments @ ..]) = self.options.launchers.get(&at) {
            command = Command::new(launcher);
            command.args(arguments).arg(program);
        }
        let child = command
            .args(["node", "--config", &text(&self.config(at))])
            .args(more)
            .envs((!is_configured).then(|| ("GRAMME_WORKER_THREADS", worker_threads.to_string())))
            .envs(&self.options.environment)
            .envs(environment.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::options().create(true).append(true).open(self.log(at))?)
            .spawn()?;
        self.nodes[at].process = Process::Child(ChildGuard(child));
        Ok(())
    }

    /// Waits until every node that was not stopped sees all members as alive and quorum-eligible.
    pub fn wait_until_ready(&self) -> anyhow::Result<()> {
        let mut started = (0..self.nodes()).filter(|at| !matches!(self.nodes[*at].process, Process::Stopped));
        started.try_for_each(|at| {
            self.http(at).wait_until_ready().with_context(|| log_tails([self.log(at)].into_iter()))
        })
    }

    /// Waits until no partition is being transferred, and every node has the layout and nothing to hand off.
    pub fn wait_until_stable(&self) -> anyhow::Result<()> {
        let is_stable = |transfers: &TransfersResponse| {
            transfers.write_both_read_old == 0
                && transfers.write_both_read_new == 0
                && transfers
                    .nodes
                    .iter()
                    .all(|node| node.has_layout && !node.pending_handoff && !node.leaving)
        };
        let mut seen = None;
        wait_for_transfers("all transfers finish", || {
            seen.insert(self.http(0).transfers()).as_ref().is_ok_and(is_stable)
        })
        .with_context(|| format!("last transfers: {seen:?}"))
    }

    /// Returns the sum of an integer from `/stats` over the running nodes.
    pub fn total_stat(&self, name: &str) -> anyhow::Result<u64> {
        (0..self.nodes()).filter(|at| !self.has_exited(*at)).map(|at| self.http(at).stat(name)).sum()
    }

    /// Waits until a node detects that a peer is down. Until then, requests that it forwards to that peer are lost.
    pub fn wait_until_peer_down(&self, at: usize) -> anyhow::Result<()> {
        self.http(at).wait_until_peers_down(1)
    }

    /// Sends `signal` to `gramme dev` and waits for it to exit.
    pub fn shutdown(&mut self, signal: Signal) -> anyhow::Result<ExitStatus> {
        let dev = self.dev.as_mut().context("gramme dev did not create the cluster")?;
        // The PID of a reaped process may have been reused.
        ensure!(dev.try_wait()?.is_none(), "gramme dev has already exited");
        send(dev.id(), signal)?;
        Ok(dev.wait()?)
    }
}

/// Runs a command, and returns its standard output. Fails with all its output if the command fails.
fn stdout_of(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output()?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(
        output.status.success(),
        "gramme {:?} failed with {}:\n{stdout}{stderr}",
        command.get_args(),
        output.status
    );
    Ok(stdout.into_owned())
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        self.nodes.clear();
        let _ = self.shutdown(Signal::TERM);
    }
}
