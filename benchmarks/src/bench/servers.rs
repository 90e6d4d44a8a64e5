//! The servers that a benchmark compares: this build of Gramme, another build, and Redis or Valkey.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;
use clap::Args;
use gramme_testkit::ports::free_port;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, wait_for};
use xtask::run::{ChildGuard, succeeds, text};

use super::load::Request;

/// Waits until the connection's writes are on the disks of the primary and one replica, as with W = 2.
const WAIT_FOR_TWO_DISKS: &str = "*4\r\n$7\r\nWAITAOF\r\n$1\r\n1\r\n$1\r\n1\r\n$1\r\n0\r\n";

/// Command-line options that select the servers to measure beside this build.
#[derive(Debug, Args)]
pub(super) struct Comparison {
    /// Also measure this `gramme` binary
    #[arg(long, value_name = "PROGRAM")]
    against: Option<PathBuf>,
    /// Also measure this `valkey-server`, with two replicas and WAITAOF
    #[arg(long, value_name = "PROGRAM")]
    valkey: Option<PathBuf>,
}

/// A server program, and its name in tables.
#[derive(Clone, Copy)]
pub(super) struct Program<'a> {
    pub(super) name: &'static str,
    path: &'a Path,
    pub(super) is_gramme: bool,
}

impl Comparison {
    /// Returns the programs to measure. The first is `gramme`.
    pub(super) fn programs<'a>(&'a self, gramme: &'a Path) -> Vec<Program<'a>> {
        let all = [
            ("this build", Some(gramme), true),
            ("other build", self.against.as_deref(), true),
            ("Valkey", self.valkey.as_deref(), false),
        ];
        all.into_iter()
            .filter_map(|(name, path, is_gramme)| Some(Program { name, path: path?, is_gramme }))
            .collect()
    }
}

impl Program<'_> {
    /// Starts a new cluster of `nodes` processes, and waits until it accepts writes.
    pub(super) fn start(&self, nodes: usize) -> anyhow::Result<Cluster> {
        let processes = if self.is_gramme {
            let dev = TestCluster::dev(self.path, nodes)?;
            dev.wait_until_ready()?;
            Processes::Gramme(Box::new(dev))
        } else {
            let servers = RedisServers::start(text(self.path)?, nodes - 1, "always")?;
            let servers = servers.with_context(|| format!("cannot run {}", self.path.display()))?;
            // A replica reports no sync until it has written its first append-only file.
            let first_write = format!("SET ready 1\nWAITAOF 1 {} 0", nodes - 1);
            RawClient::connect(&servers.address)?.expect(&first_write, "+OK|*2|")?;
            Processes::Valkey(servers)
        };
        Ok(Cluster { name: self.name, processes })
    }
}

/// A running cluster that speaks the Redis protocol. It is stopped on drop.
pub(super) struct Cluster {
    pub(super) name: &'static str,
    processes: Processes,
}

enum Processes {
    Gramme(Box<TestCluster>),
    Valkey(RedisServers),
}

impl Cluster {
    /// Returns the nodes, or `None` for Valkey.
    pub(super) fn gramme(&self) -> Option<&TestCluster> {
        match &self.processes {
            Processes::Gramme(dev) => Some(&**dev),
            Processes::Valkey(_) => None,
        }
    }

    /// Returns the addresses that accept writes.
    pub(super) fn addresses(&self) -> Vec<&str> {
        match &self.processes {
            Processes::Gramme(dev) => (0..dev.nodes()).map(|at| dev.redis(at).address.as_str()).collect(),
            Processes::Valkey(servers) => vec![servers.address.as_str()],
        }
    }

    pub(super) fn process_ids(&self) -> Vec<u32> {
        match &self.processes {
            Processes::Gramme(dev) => (0..dev.nodes()).map(|at| dev.node_pid(at)).collect(),
            Processes::Valkey(servers) => servers.processes(),
        }
    }

    /// Encodes a command. The request for a write completes when the write is on two disks.
    pub(super) fn request(&self, words: &[&str], is_write: bool) -> Request {
        let mut encoded = format!("*{}\r\n", words.len());
        for word in words {
            let _ = write!(encoded, "${}\r\n{word}\r\n", word.len());
        }
        let must_wait = is_write && self.gramme().is_none();
        if must_wait {
            encoded += WAIT_FOR_TWO_DISKS;
        }
        Request { encoded, replies: 1 + usize::from(must_wait) }
    }
}

/// A running Redis or Valkey primary and its replicas.
pub(super) struct RedisServers {
    all: Vec<(ChildGuard, tempfile::TempDir)>,
    /// The primary's IP address and port.
    pub(super) address: String,
}

impl RedisServers {
    /// Starts a primary and its replicas. Returns `None` if `program` is not installed.
    pub(super) fn start(program: &str, replicas: usize, sync: &str) -> anyhow::Result<Option<Self>> {
        if !succeeds(program, &["--version"]) {
            return Ok(None);
        }
        let (first, mut all) = (free_port()?.to_string(), Vec::new());
        for at in 0..=replicas {
            let (directory, mut command) = (tempfile::tempdir()?, Command::new(program));
            command.args(["--bind", "127.0.0.1", "--dir", text(directory.path())?, "--save", ""]);
            command.args(["--appendonly", "yes", "--appendfsync", sync]);
            command.args(["--repl-diskless-sync-delay", "0", "--port"]);
            match at {
                0 => command.arg(&first),
                _ => command.args([&free_port()?.to_string(), "--replicaof", "127.0.0.1", &first]),
            };
            all.push((ChildGuard(command.stdout(Stdio::null()).spawn()?), directory));
        }
        let address = format!("127.0.0.1:{first}");
        let info = || RawClient::connect(&address)?.query("INFO");
        wait_for("the replicas are online", || {
            info().is_ok_and(|info| info.matches("state=online").count() == replicas)
        })?;
        Ok(Some(Self { all, address }))
    }

    pub(super) fn processes(&self) -> Vec<u32> {
        self.all.iter().map(|(server, _)| server.0.id()).collect()
    }
}
