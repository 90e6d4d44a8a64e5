//! The servers that a benchmark compares: this build of Gramme, another build, Redis or Valkey, and Kvrocks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use anyhow::Context;
use clap::Args;
use gramme_testkit::ports::free_port;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{Builder, TestCluster, wait_for};
use rustix::process::Signal;
use xtask::run::{ChildGuard, succeeds, text};

use super::load::Request;

/// Waits until the connection's writes are on the disks of the primary and one replica, as with W = 2.
const WAIT_FOR_TWO_DISKS: [&str; 4] = ["WAITAOF", "1", "1", "0"];
/// The maximum of the setting `worker_threads`.
pub(super) const MAX_WORKER_THREADS: u8 = 16;

/// The value of `--worker-threads`, which applies to every node that this process starts.
pub(super) static WORKER_THREADS: OnceLock<u8> = OnceLock::new();

/// Command-line options that select the servers to measure beside this build.
#[derive(Debug, Args)]
pub(super) struct Comparison {
    /// Also measure this `gramme` binary
    #[arg(long, value_name = "PROGRAM")]
    against: Option<PathBuf>,
    /// Also measure this `valkey-server`, which syncs each write
    #[arg(long, value_name = "PROGRAM")]
    valkey: Option<PathBuf>,
    /// Also measure this `kvrocks`, which syncs each write but does not wait for its replicas
    #[arg(long, value_name = "PROGRAM")]
    kvrocks: Option<PathBuf>,
    /// Set `max_memory_mib` on each Gramme node, and give Kvrocks a block cache of half this size
    #[arg(long, value_name = "MIB")]
    max_memory_mib: Option<usize>,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Gramme,
    Valkey { rewrites_log: bool },
    Kvrocks,
}

/// A server program, and its name in tables.
#[derive(Clone, Copy)]
pub(super) struct Program<'a> {
    pub(super) name: &'static str,
    path: &'a Path,
    kind: Kind,
    max_memory_mib: Option<usize>,
}

impl Comparison {
    /// Returns the programs to measure. The first is `gramme`.
    pub(super) fn programs<'a>(&'a self, gramme: &'a Path) -> Vec<Program<'a>> {
        let all = [
            ("Gramme", Some(gramme), Kind::Gramme),
            ("other build", self.against.as_deref(), Kind::Gramme),
            ("Valkey", self.valkey.as_deref(), Kind::Valkey { rewrites_log: true }),
            ("Kvrocks", self.kvrocks.as_deref(), Kind::Kvrocks),
        ];
        let max_memory_mib = self.max_memory_mib;
        all.into_iter()
            .filter_map(|(name, path, kind)| Some(Program { name, path: path?, kind, max_memory_mib }))
            .collect()
    }
}

impl Program<'_> {
    /// Returns the same program without automatic rewrites of its append-only file, or `None` if it has none.
    pub(super) fn without_log_rewrites(self) -> Option<Self> {
        let kind = Kind::Valkey { rewrites_log: false };
        (self.kind == Kind::Valkey { rewrites_log: true }).then_some(Self {
            name: "Valkey, no log rewrites",
            kind,
            ..self
        })
    }

    /// Starts a new cluster of `nodes` processes, and waits until it accepts writes.
    pub(super) fn start(&self, nodes: usize) -> anyhow::Result<Cluster> {
        let processes = match self.kind {
            Kind::Gramme => {
                let dev = match self.max_memory_mib {
                    None => start_dev(self.path, TestCluster::builder(nodes))?,
                    Some(_) => start_configured(self.path, nodes, self.max_memory_mib)?,
                };
                dev.wait_until_ready()?;
                Processes::Gramme(Box::new(dev))
            }
            Kind::Valkey { rewrites_log } => {
                let servers = RedisServers::start(text(self.path)?, nodes - 1, rewrites_log)?;
                let servers = servers.with_context(|| format!("cannot run {}", self.path.display()))?;
                // A replica reports no sync until it has written its first append-only file.
                let first_write = format!("SET ready 1\nWAITAOF 1 {} 0", nodes - 1);
                RawClient::connect(&servers.address)?.expect(&first_write, "+OK|*2|")?;
                Processes::Valkey(servers)
            }
            Kind::Kvrocks => {
                Processes::Kvrocks(RedisServers::start_kvrocks(self.path, nodes - 1, self.max_memory_mib)?)
            }
        };
        Ok(Cluster { name: self.name, processes })
    }
}

/// Returns the number of worker threads per node. The default is that of production, one per core.
///
/// The number is always passed to the nodes, because `gramme dev` and the test harness have other defaults.
fn worker_threads() -> anyhow::Result<usize> {
    Ok(match WORKER_THREADS.get() {
        Some(threads) => usize::from(*threads),
        None => std::thread::available_parallelism()?.get().min(usize::from(MAX_WORKER_THREADS)),
    })
}

/// Starts `gramme dev`.
pub(super) fn start_dev(gramme: &Path, builder: Builder) -> anyhow::Result<TestCluster> {
    let threads = worker_threads()?.to_string();
    // The variable applies to the nodes that the harness restarts.
    builder
        .binary(gramme)
        .variable("GRAMME_WORKER_THREADS", &threads)
        .start_dev(&["--worker-threads", &threads])
}

/// Starts nodes without `gramme dev`, which does not take settings.
pub(super) fn start_configured(
    gramme: &Path,
    nodes: usize,
    max_memory_mib: Option<usize>,
) -> anyhow::Result<TestCluster> {
    let threads = worker_threads()?;
    let builder = TestCluster::builder(nodes).binary(gramme).plaintext().setting("worker_threads", threads);
    match max_memory_mib {
        Some(mib) => builder.setting("max_memory_mib", mib).start(),
        None => builder.start(),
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
    Kvrocks(RedisServers),
}

impl Cluster {
    /// Returns the nodes, or `None` for other servers.
    pub(super) fn gramme(&self) -> Option<&TestCluster> {
        match &self.processes {
            Processes::Gramme(dev) => Some(&**dev),
            Processes::Valkey(_) | Processes::Kvrocks(_) => None,
        }
    }

    pub(super) const fn is_valkey(&self) -> bool {
        matches!(self.processes, Processes::Valkey(_))
    }

    /// Restarts Gramme's nodes one at a time, which empties their caches and write buffers. Other servers keep running.
    pub(super) fn restart_gramme(&mut self) -> anyhow::Result<()> {
        let Processes::Gramme(dev) = &mut self.processes else { return Ok(()) };
        for at in 0..dev.nodes() {
            dev.stop(at, Signal::TERM)?;
            dev.restart(at)?;
            dev.wait_until_ready()?;
        }
        Ok(())
    }

    /// Returns the addresses that accept writes.
    pub(super) fn addresses(&self) -> Vec<&str> {
        match &self.processes {
            Processes::Gramme(dev) => (0..dev.nodes()).map(|at| dev.redis(at).address.as_str()).collect(),
            Processes::Valkey(servers) | Processes::Kvrocks(servers) => vec![servers.address.as_str()],
        }
    }

    pub(super) fn process_ids(&self) -> Vec<u32> {
        match &self.processes {
            Processes::Gramme(dev) => (0..dev.nodes()).map(|at| dev.node_pid(at)).collect(),
            Processes::Valkey(servers) | Processes::Kvrocks(servers) => servers.processes(),
        }
    }

    /// Encodes a command. If Valkey has replicas, the request for a write completes when the write is on two disks.
    pub(super) fn request(&self, words: &[&str], is_write: bool) -> Request {
        let mut request = Request::new(words);
        if is_write && matches!(&self.processes, Processes::Valkey(servers) if servers.all.len() > 1) {
            request.push(&WAIT_FOR_TWO_DISKS);
        }
        request
    }
}

/// A running Redis, Valkey or Kvrocks primary and its replicas.
pub(super) struct RedisServers {
    all: Vec<(ChildGuard, tempfile::TempDir)>,
    /// The primary's IP address and port.
    pub(super) address: String,
}

impl RedisServers {
    /// Starts a primary and its replicas. Returns `None` if `program` is not installed.
    pub(super) fn start(program: &str, replicas: usize, rewrites_log: bool) -> anyhow::Result<Option<Self>> {
        if !succeeds(program, &["--version"]) {
            return Ok(None);
        }
        let first = free_port()?.to_string();
        let mut all = Vec::new();
        for at in 0..=replicas {
            let directory = tempfile::tempdir()?;
            let mut command = Command::new(program);
            command.args(["--bind", "127.0.0.1", "--dir", text(directory.path())?, "--save", ""]);
            command.args(["--appendonly", "yes", "--appendfsync", "always"]);
            if !rewrites_log {
                command.args(["--auto-aof-rewrite-percentage", "0"]);
            }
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

    fn start_kvrocks(program: &Path, replicas: usize, max_memory_mib: Option<usize>) -> anyhow::Result<Self> {
        let first = free_port()?;
        let mut all = Vec::new();
        let cache = max_memory_mib.map(|mib| format!("rocksdb.block_cache_size {}\n", mib / 2));
        let shared = format!("bind 127.0.0.1\nrocksdb.write_options.sync yes\n{}", cache.unwrap_or_default());
        for at in 0..=replicas {
            let role = match at {
                0 => format!("port {first}"),
                _ => format!("port {}\nslaveof 127.0.0.1 {first}", free_port()?),
            };
            let directory = tempfile::tempdir()?;
            let config = directory.path().join("kvrocks.conf");
            fs::write(&config, format!("{shared}dir {}\n{role}\n", directory.path().display()))?;
            let server = Command::new(program).arg("-c").arg(&config).stdout(Stdio::null()).spawn();
            let server = server.with_context(|| format!("cannot run {}", program.display()))?;
            all.push((ChildGuard(server), directory));
        }
        let address = format!("127.0.0.1:{first}");
        let info = || RawClient::connect(&address)?.query("SET ready 1\nINFO replication");
        wait_for("Kvrocks and its replicas are online", || {
            info().is_ok_and(|info| info.starts_with("+OK") && info.matches(",offset=").count() == replicas)
        })?;
        Ok(Self { all, address })
    }

    pub(super) fn processes(&self) -> Vec<u32> {
        self.all.iter().map(|(server, _)| server.0.id()).collect()
    }
}
