//! A test harness for a `gramme dev` cluster whose nodes can be killed, stopped and restarted.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::Value;
use tempfile::TempDir;

use super::http::HttpClient;
use super::ports;

/// The maximum time that a test waits for a condition.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of lines from the end of a node's log to include in error messages.
const LOG_TAIL_LINES: usize = 12;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running `gramme dev` cluster. All its processes are stopped on drop.
pub(crate) struct DevCluster {
    child: Child,
    directory: PathBuf,
    _temporary: Option<TempDir>,
    cluster: Value,
    /// The processes of nodes that this harness restarted, by node index. `gramme dev` does not manage them.
    restarted: Vec<Option<Child>>,
    /// The `XDG_STATE_HOME` for this cluster's commands, which keeps them separate from the user's own state.
    pub(crate) state: TempDir,
}

impl DevCluster {
    /// Bootstraps a cluster in a temporary directory.
    pub(crate) fn bootstrap(gramme: &Path, nodes: usize) -> anyhow::Result<Self> {
        Self::bootstrap_with(gramme, &["--nodes", &nodes.to_string()])
    }

    pub(crate) fn bootstrap_with(gramme: &Path, args: &[&str]) -> anyhow::Result<Self> {
        let temporary = tempfile::tempdir()?;
        let directory = temporary.path().join("cluster");
        let mut dev = Self::start(gramme, &directory, args)?;
        dev._temporary = Some(temporary);
        Ok(dev)
    }

    /// Starts `gramme dev --dir DIRECTORY` and waits until it prints `ready`.
    pub(crate) fn start(gramme: &Path, directory: &Path, args: &[&str]) -> anyhow::Result<Self> {
        let state = tempfile::tempdir()?;
        let nodes = args.iter().skip_while(|arg| **arg != "--nodes").nth(1).unwrap_or(&"3").parse()?;
        let mut child = Command::new(gramme)
            .arg("dev")
            .args(["--dir".as_ref(), directory.as_os_str()])
            .args(args)
            .env("XDG_STATE_HOME", state.path())
            .envs(ports::environment(nodes))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start gramme dev")?;
        let out = child.stdout.take().context("stdout is not piped")?;
        let mut lines = BufReader::new(out).lines();
        loop {
            match lines.next() {
                Some(Ok(line)) if line == "ready" => break,
                Some(Ok(_)) => {}
                _ => bail!("gramme dev exited before it was ready: {:?}", child.wait()?),
            }
        }
        // Keep draining the pipe so that `gramme dev` does not block on output.
        std::thread::spawn(move || lines.for_each(drop));
        let mut dev = Self {
            child,
            directory: directory.to_owned(),
            _temporary: None,
            cluster: Value::Null,
            restarted: Vec::new(),
            state,
        };
        // `ready` is printed before `cluster.json` is written, which happens atomically.
        let started_at = Instant::now();
        while dev.cluster.is_null() {
            ensure!(started_at.elapsed() < WAIT_TIMEOUT, "cluster.json was not written");
            let described = std::fs::read(dev.cluster_json()).ok();
            let described = described.and_then(|text| serde_json::from_slice::<Value>(&text).ok());
            // A file left by an earlier run lists processes that have exited.
            let current =
                described.filter(|cluster| cluster["nodes"][0]["pid"].as_u64().is_some_and(is_alive));
            dev.cluster = current.unwrap_or_default();
            std::thread::sleep(POLL_INTERVAL);
        }
        dev.restarted = (0..dev.nodes()).map(|_| None).collect();
        Ok(dev)
    }

    pub(crate) fn cluster_json(&self) -> PathBuf {
        self.directory.join("cluster.json")
    }

    /// Reloads `cluster.json` after nodes were added or removed.
    pub(crate) fn refresh(&mut self) -> anyhow::Result<()> {
        let before: Vec<Value> = self.cluster["nodes"].as_array().cloned().unwrap_or_default();
        let mut restarted: Vec<_> =
            before.iter().map(|node| node["id"].clone()).zip(std::mem::take(&mut self.restarted)).collect();
        self.cluster = serde_json::from_slice(&std::fs::read(self.cluster_json())?)?;
        for at in 0..self.nodes() {
            let of_it = restarted.iter().position(|(id, _)| *id == self.node(at)["id"]);
            self.restarted.push(of_it.and_then(|at| restarted.swap_remove(at).1));
        }
        // Removed nodes exit automatically. Reap their processes.
        restarted
            .into_iter()
            .filter_map(|(_, child)| child)
            .try_for_each(|mut child| child.wait().map(drop))?;
        Ok(())
    }

    pub(crate) fn nodes(&self) -> usize {
        self.cluster["nodes"].as_array().map_or(0, Vec::len)
    }

    pub(crate) fn node(&self, at: usize) -> &Value {
        &self.cluster["nodes"][at]
    }

    /// Returns the process ID of `gramme dev`.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the process ID of the node at index `at`.
    pub(crate) fn node_pid(&self, at: usize) -> u32 {
        match &self.restarted[at] {
            Some(child) => child.id(),
            None => self.node(at)["pid"].as_u64().and_then(|pid| u32::try_from(pid).ok()).unwrap_or_default(),
        }
    }

    pub(crate) fn node_dir(&self, at: usize) -> PathBuf {
        PathBuf::from(self.node(at)["dir"].as_str().unwrap_or_default())
    }

    pub(crate) fn http(&self, at: usize) -> HttpClient {
        HttpClient::new(self.node(at)["http"].as_str().unwrap_or_default())
    }

    pub(crate) fn redis(&self, at: usize) -> &str {
        self.node(at)["redis"].as_str().unwrap_or_default()
    }

    /// Kills a node with SIGKILL and waits for its process to exit.
    pub(crate) fn kill(&mut self, at: usize) -> anyhow::Result<()> {
        self.stop(at, Signal::KILL)
    }

    /// Sends `signal` to a node and waits for its process to exit.
    pub(crate) fn stop(&mut self, at: usize, signal: Signal) -> anyhow::Result<()> {
        let pid = self.node_pid(at);
        send(pid, signal)?;
        if let Some(mut child) = self.restarted[at].take() {
            child.wait()?;
        }
        wait_for("the node exits", || has_exited(pid))
    }

    /// Restarts a killed node with the command in `cluster.json`.
    pub(crate) fn restart(&mut self, at: usize) -> anyhow::Result<()> {
        self.restart_with(at, &[])
    }

    /// Restarts a node with additional arguments.
    pub(crate) fn restart_with(&mut self, at: usize, more: &[&str]) -> anyhow::Result<()> {
        let program = self.node(at)["command"][0]
            .as_str()
            .context("cluster.json has no command for the node")?
            .to_owned();
        self.restart_as(at, Path::new(&program), more)
    }

    /// Restarts a node with a different `gramme` binary and additional arguments.
    pub(crate) fn restart_as(&mut self, at: usize, program: &Path, more: &[&str]) -> anyhow::Result<()> {
        self.restart_with_environment(at, program, more, &[])
    }

    /// Restarts a node with a different `gramme` binary, additional arguments and environment variables.
    pub(crate) fn restart_with_environment(
        &mut self,
        at: usize,
        program: &Path,
        more: &[&str],
        environment: &[(&str, &str)],
    ) -> anyhow::Result<()> {
        let command = self.node(at)["command"].as_array().cloned().unwrap_or_default();
        let args = command.iter().skip(1).filter_map(Value::as_str);
        let log = std::fs::File::options().append(true).open(self.node_dir(at).join("node.log"))?;
        let child = Command::new(program)
            .args(args)
            .args(more)
            .env("GRAMME_WORKER_THREADS", next_shard_count())
            .envs(environment.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()?;
        self.restarted[at] = Some(child);
        Ok(())
    }

    /// Waits until every node sees all nodes as alive and quorum-eligible.
    pub(crate) fn wait_until_ready(&self) -> anyhow::Result<()> {
        let logs = (0..self.nodes()).map(|at| self.node_dir(at).join("node.log"));
        (0..self.nodes()).try_for_each(|at| wait_until_ready(&self.http(at))).with_context(|| log_tails(logs))
    }

    /// Sends `signal` to `gramme dev` and waits for it to exit.
    pub(crate) fn shutdown(&mut self, signal: Signal) -> anyhow::Result<std::process::ExitStatus> {
        send(self.child.id(), signal)?;
        Ok(self.child.wait()?)
    }
}

/// Returns the worker thread count for the next node start.
///
/// The count cycles through 1, 2 and 4, to test that it can change on any restart.
pub(super) fn next_shard_count() -> String {
    static STARTS: AtomicU32 = AtomicU32::new(0);
    (1 << (STARTS.fetch_add(1, Ordering::Relaxed) % 3)).to_string()
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        for child in self.restarted.iter_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
        // The PID of a reaped process may have been reused.
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = send(self.child.id(), Signal::TERM);
        }
        let _ = self.child.wait();
    }
}

pub(crate) fn send(pid: u32, signal: Signal) -> anyhow::Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).context("invalid process ID")?;
    Ok(kill_process(pid, signal)?)
}

/// Sends SIGSTOP to a process, and waits until all its threads have stopped.
///
/// SIGSTOP is asynchronous. Other threads keep serving requests until the thread that received the signal is
/// scheduled.
pub(crate) fn freeze(pid: u32) -> anyhow::Result<()> {
    send(pid, Signal::STOP)?;
    wait_for("all threads of the process are stopped", || {
        let mut threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        threads.all(|thread| task_state(&thread.path()).is_none_or(|state| matches!(state, 'T' | 't')))
    })
}

/// Returns the state letter of the process or thread with the given `/proc` directory, or `None` if it is gone.
fn task_state(directory: &Path) -> Option<char> {
    let stat = std::fs::read_to_string(directory.join("stat")).ok()?;
    stat.rsplit_once(')')?.1.trim_start().chars().next()
}

/// Returns the resident memory of a process, in bytes.
pub(crate) fn rss_bytes(pid: u32) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let used = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes: u64 = used.and_then(|used| used.split_whitespace().next()).context("no VmRSS")?.parse()?;
    Ok(kilobytes * 1_000)
}

fn is_alive(pid: u64) -> bool {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| test_kill_process(pid).is_ok())
}

/// Returns `true` if a process has exited, even if its parent has not reaped it yet.
///
/// Some of its threads may still be exiting. The same happens when a supervisor restarts a node, so a
/// starting node waits for them.
pub(crate) fn has_exited(pid: u32) -> bool {
    task_state(Path::new(&format!("/proc/{pid}"))).is_none_or(|state| state == 'Z')
}

/// Waits until a node is ready and sees all nodes as alive and quorum-eligible. On timeout, the error
/// includes the node's last status.
pub(crate) fn wait_until_ready(http: &HttpClient) -> anyhow::Result<()> {
    let mut seen = Value::Null;
    wait_for("the node sees all nodes as alive and quorum-eligible", || {
        seen = http.get("/admin/status").and_then(|response| response.json()).unwrap_or_default();
        let is_eligible = |node: &Value| node["state"] == "alive" && node["quorum_eligible"] == true;
        seen["ready"] == true && seen["nodes"].as_array().is_some_and(|nodes| nodes.iter().all(is_eligible))
    })
    .with_context(|| format!("last status: {seen}"))
}

/// Waits until a node detects that at least `count` peers are down.
///
/// Until then, a write that it forwards to one of them fails with an unknown outcome. This includes every write
/// that depends on the current value, such as a delete without a context.
pub(crate) fn wait_until_peers_down(http: &HttpClient, count: usize) -> anyhow::Result<()> {
    wait_for("the node detects that its peers are down", || {
        let status = http.get("/admin/status").and_then(|response| response.json()).unwrap_or_default();
        let nodes = status["nodes"].as_array().into_iter().flatten();
        nodes.filter(|node| node["state"] != "alive").count() >= count
    })
}

/// Returns the last lines of each log file, for use in error messages.
pub(crate) fn log_tails(logs: impl Iterator<Item = PathBuf>) -> String {
    let end = |path: PathBuf| {
        let log = std::fs::read_to_string(&path).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let end = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
        format!("last lines of {}:\n{}\n", path.display(), end.join("\n"))
    };
    logs.map(end).collect()
}

/// Polls `condition` until it returns `true`. Fails after [`WAIT_TIMEOUT`].
pub(crate) fn wait_for(description: &str, mut condition: impl FnMut() -> bool) -> anyhow::Result<()> {
    let started_at = Instant::now();
    while !condition() {
        ensure!(started_at.elapsed() < WAIT_TIMEOUT, "timed out waiting for condition: {description}");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns the disk space allocated to all files under `directory`, in bytes.
///
/// File lengths would be misleading because fjall's journal is a large sparse file. Files that are deleted
/// during the scan are ignored.
pub(crate) fn disk_usage(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.blocks() * 512),
    };
    entries.map(size).sum()
}
