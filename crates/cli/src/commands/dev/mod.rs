//! `gramme dev`: creates a temporary cluster, runs its nodes as child processes, and stops them at the end.

mod cluster;
mod directory;
mod network;
mod ring;
mod topology;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use comfy_table::{Table, presets};
use gramme_ring::Layout;
use rustix::fs::FlockOperation;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

pub(crate) use directory::lock;
use gramme_config::config::Config;
use gramme_config::network_partition::{self, PARENT};
use gramme_config::exit::{USAGE, failure};
use gramme_config::files::{make_private, write_private};
use gramme_config::bootstrap::{Plot, found};
use gramme_config::ring_file::RingFile;
use gramme_config::{certificates, ports};

use crate::cli::{DevArgs, DevWhat, Endpoint};
use crate::commands::buckets::TYPES;
use crate::commands::cluster_file::{ClusterFile, NodeEntry, forget_last, record_last};
use crate::commands::get::write_out;
use crate::commands::http_client::{Call, Remote};
use directory::{ASKED, LOCK, QUORUM, last_words, node_directories};
use topology::Shape;

/// Timeout for all nodes to see each other.
const READY: Duration = Duration::from_secs(60);
/// A node that still runs this long after SIGTERM is killed.
const END: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(50);

pub(crate) fn run(args: &DevArgs) -> anyhow::Result<()> {
    match &args.what {
        None => {}
        Some(DevWhat::Add { dir, zone, weight }) => return ring::add(dir.as_deref(), zone, *weight),
        Some(DevWhat::Remove(node)) => return ring::remove(node),
        Some(DevWhat::Stop(node)) => return ring::stop(node),
        Some(DevWhat::Start(node)) => return ring::start(node),
        Some(DevWhat::Cut { names, dir }) => return network::cut(dir.as_deref(), names),
        Some(DevWhat::Heal { dir }) => return network::heal(dir.as_deref()),
    }
    let temporary = match args.dir {
        Some(_) => None,
        None => Some(tempfile::Builder::new().prefix("gramme-dev-").tempdir()?),
    };
    let directory = match (&args.dir, &temporary) {
        (Some(directory), _) => directory.clone(),
        (None, Some(temporary)) => temporary.path().to_owned(),
        (None, None) => bail!("there is no directory to work in"),
    };
    make_private(&directory)?;
    let directory = directory.canonicalize()?;
    if directory.metadata()?.uid() != rustix::process::geteuid().as_raw() {
        let whose =
            format!("{} belongs to another user, who could read and change everything", directory.display());
        return Err(failure(USAGE, whose));
    }
    // Only one `gramme dev` may run in a directory. Other commands hold the lock for a moment, to see whether one does.
    let take = || lock(&directory.join(LOCK), FlockOperation::NonBlockingLockExclusive);
    let _lock = cluster::wait_for("the lock", Duration::from_secs(1), || take().ok())
        .or_else(|_| take())
        .with_context(|| format!("another gramme dev runs in {}", directory.display()))?;
    // The files of an earlier run speak of processes that are gone.
    let _ = ["cluster.json", network_partition::FILE].map(|name| fs::remove_file(directory.join(name)));
    // Handle signals from here on, so that an interrupted start still removes the temporary directory.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut interrupt, mut terminate) = {
        let _inside = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    let nodes = node_directories(&directory)?;
    let nodes = if nodes.is_empty() { found_in(&directory, args)? } else { check_existing(nodes, args)? };
    let ran = runtime.block_on(async {
        let told_to_end = async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        };
        run_nodes(&directory, &nodes, args.lanes, told_to_end).await
    });
    if temporary.is_some() {
        forget_last(&directory.join("cluster.json"));
    }
    ran
}

fn check_existing(nodes: Vec<PathBuf>, args: &DevArgs) -> anyhow::Result<Vec<PathBuf>> {
    if args.nodes.is_some_and(|wanted| usize::from(wanted) != nodes.len()) {
        return Err(failure(
            USAGE,
            format!("the directory already contains a cluster of {} nodes; omit --nodes", nodes.len()),
        ));
    }
    if let (Some(node), false) = (nodes.first(), args.zones.is_empty()) {
        let config = Config::load(&node.join("gramme.toml"), &[], |_| None)?;
        let layout = RingFile::read(&config.ring)?.ring.layout;
        let zones: BTreeSet<_> = layout.members().iter().map(|member| &member.zone).collect();
        if zones != args.zones.iter().collect() {
            return Err(failure(
                USAGE,
                "the directory already contains a cluster with other zones; omit --zones",
            ));
        }
    }
    if args.http_port.or(args.redis_port).is_some() {
        return Err(failure(
            USAGE,
            "the directory already contains a cluster, which keeps its ports; omit --http-port and --redis-port",
        ));
    }
    Ok(nodes)
}

fn found_in(directory: &Path, args: &DevArgs) -> anyhow::Result<Vec<PathBuf>> {
    let Shape { zones, replicas, quorum } = Shape::new(args.nodes, &args.zones)?;
    let count = u16::try_from(zones.len())?;
    let engine = args.engine.parse().map_err(|why: String| failure(USAGE, format!("--engine: {why}")))?;
    let (http, redis) = (
        named_ports("--http-port", args.http_port, count)?,
        named_ports("--redis-port", args.redis_port, count)?,
    );
    ensure!(
        !http.iter().any(|port| redis.contains(port)),
        "--http-port and --redis-port must be {count} apart"
    );
    let mut picked = ports::pick(usize::from(count) * 3, &[&http[..], &redis].concat())?.into_iter();
    let mut local = |named: Option<&u16>| {
        let port = named.copied().or_else(|| picked.next()).unwrap_or_default();
        std::net::SocketAddr::from(([127, 0, 0, 1], port))
    };
    let plot = |at: usize| Plot {
        name: format!("n{}", at + 1),
        http: local(http.get(at)),
        redis: local(redis.get(at)),
        quic: local(None),
    };
    let plots: Vec<Plot> = (0..zones.len()).map(plot).collect();
    let cluster = format!("dev-{:08x}", rand::random::<u32>());
    if let Some(quorum) = quorum {
        write_private(&directory.join(QUORUM), quorum.to_string().as_bytes())?;
    }
    found(directory, &cluster, &plots, &zones, replicas, engine)?;
    Ok(plots.iter().map(|plot| directory.join(&plot.name)).collect())
}

/// The ports of all nodes if an option names the first one, otherwise none.
fn named_ports(option: &str, first: Option<u16>, count: u16) -> anyhow::Result<Vec<u16>> {
    let Some(first) = first else { return Ok(Vec::new()) };
    let wanted: Vec<u16> = (0..count).filter_map(|at| first.checked_add(at)).collect();
    ensure!(
        wanted.len() == usize::from(count),
        "{option} {first}: {count} nodes need ports up to 65535 at most; choose a lower port"
    );
    match wanted.iter().find(|&&port| !ports::is_free(port)) {
        Some(taken) => bail!("port {taken} is in use; choose another {option}"),
        None => Ok(wanted),
    }
}

/// A node's child process.
struct Running {
    child: Child,
    config: Config,
    entry: NodeEntry,
    /// How the process ended, or `None` while it runs.
    ended: Option<String>,
}

/// Stops all running nodes when it is dropped.
struct Nodes(Vec<Running>);

impl Drop for Nodes {
    fn drop(&mut self) {
        for node in &mut self.0 {
            if let Some(pid) = cluster::pid(&node.entry).filter(|_| node.is_alive()) {
                // The process may have exited just now.
                let _ = kill_process(pid, Signal::TERM);
            }
        }
        let patience = Instant::now();
        for node in &mut self.0 {
            while node.is_alive() {
                if patience.elapsed() > END {
                    let _ = node.child.kill();
                    let _ = node.child.wait();
                    break;
                }
                std::thread::sleep(POLL);
            }
        }
    }
}

impl Running {
    /// Starts a node with so many lanes, or with its share of the processors.
    fn start(directory: &Path, lanes: Option<u8>) -> anyhow::Result<Self> {
        let _ = fs::remove_file(directory.with_extension(ASKED));
        let path = directory.join("gramme.toml");
        let config = Config::load(&path, &[], |_| None)?;
        let id = certificates::node(&config)?;
        let nodes = node_directories(directory.parent().unwrap_or(directory))?.len().max(1);
        let lanes = lanes.map_or_else(|| (usize::from(config.lanes) / nodes).max(1), usize::from);
        let program = std::env::current_exe()?;
        let command = vec![
            program.display().to_string(),
            "node".to_owned(),
            "--config".to_owned(),
            path.display().to_string(),
        ];
        let log = File::options().create(true).append(true).open(directory.join("node.log"))?;
        let child = Command::new(&command[0])
            .args(&command[1..])
            // Settings in our environment are meant for some other node.
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| !name.to_string_lossy().starts_with("GRAMME_")))
            .env(PARENT, std::process::id().to_string())
            .env(network_partition::VARIABLE, directory.with_file_name(network_partition::FILE))
            .env("GRAMME_LANES", lanes.to_string())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("cannot start {}", command[0]))?;
        let entry = NodeEntry {
            id: id.to_string(),
            http: config.http.to_string(),
            redis: config.redis.map(|address| address.to_string()),
            quic: vec![config.quic.to_string()],
            dir: directory.to_owned(),
            pid: child.id(),
            command,
        };
        Ok(Self { child, config, entry, ended: None })
    }

    fn is_alive(&mut self) -> bool {
        if self.ended.is_none()
            && let Ok(Some(status)) = self.child.try_wait()
        {
            self.ended = Some(match (status.code(), status.signal()) {
                (Some(code), _) => format!("ended with code {code}"),
                (None, Some(signal)) => format!("was ended by signal {signal}"),
                (None, None) => "ended".to_owned(),
            });
        }
        self.ended.is_none()
    }

    /// Whether this node is ready and sees these as alive. Members whose directory is gone are not waited for.
    fn is_ready(&self, all: &[Self]) -> bool {
        let call = Call { method: "GET", path: "/admin/status".to_owned(), ..Call::default() };
        let endpoint = Endpoint::operated(self.entry.dir.join("gramme.toml"));
        let answer = Remote::new(&endpoint, Duration::from_secs(1)).and_then(|remote| remote.call(&call));
        let Ok(answer) = answer else { return false };
        let status: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        let members = status["nodes"].as_array().into_iter().flatten();
        let mut ours = members.filter(|member| all.iter().any(|node| member["id"] == *node.entry.id));
        ours.all(|member| member["state"] == "alive") && status["ready"] == true
    }
}

async fn run_nodes(
    directory: &Path,
    nodes: &[PathBuf],
    lanes: Option<u8>,
    told_to_end: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let mut running = Nodes(Vec::new());
    for node in nodes {
        running.0.push(Running::start(node, lanes)?);
    }
    tell_missing(&running.0);
    tokio::pin!(told_to_end);
    tokio::select! {
        ready = wait_until_ready(&mut running.0) => ready?,
        () = &mut told_to_end => return Ok(()),
    }
    let first = running.0.first().context("all nodes were removed")?;
    let ring = RingFile::read(&first.config.ring)?.ring;
    set_quorum(directory, first)?;
    let mut cluster = ClusterFile {
        cluster: ring.cluster,
        ca: directory.join("ca.pem"),
        cert: directory.join("client.pem"),
        key: directory.join("client.key"),
        nodes: Vec::new(),
    };
    let path = directory.join("cluster.json");
    let mut describe = |running: &[Running]| {
        cluster.nodes = running.iter().map(|node| node.entry.clone()).collect();
        cluster.write(&path)
    };
    describe(&running.0)?;
    announce(&path, &running.0, &ring.layout)?;
    loop {
        tokio::select! {
            () = &mut told_to_end => break,
            () = tokio::time::sleep(POLL) => {
                report_ended(&mut running.0);
                if follow(directory, &mut running.0, lanes)? {
                    describe(&running.0)?;
                }
            }
        }
    }
    eprintln!("stopping");
    drop(running);
    Ok(())
}

/// Names the members that are not waited for. Without a quorum, the others do not get ready.
fn tell_missing(running: &[Running]) {
    // A node whose file is missing says so itself.
    let Some(file) = running.iter().find_map(|node| RingFile::read(&node.config.ring).ok()) else { return };
    let layout = file.ring.layout;
    let is_here = |id: &String| running.iter().any(|node| node.entry.id == *id);
    for id in layout.members().iter().map(|member| member.id.to_string()).filter(|id| !is_here(id)) {
        eprintln!("gramme: the member {id} has no directory here, and is not started");
    }
}

async fn wait_until_ready(running: &mut Vec<Running>) -> anyhow::Result<()> {
    let began = Instant::now();
    while !running.iter().all(|node| node.is_ready(running)) {
        all_alive(running)?;
        ensure!(
            began.elapsed() < READY,
            "the nodes did not find each other in time; see node.log in each node's directory"
        );
        tokio::time::sleep(POLL).await;
    }
    // A foreign process may have answered on one of the ports.
    all_alive(running)
}

/// Fails if a node has ended. Those that were removed from the cluster, and learn it now, are left out.
fn all_alive(running: &mut Vec<Running>) -> anyhow::Result<()> {
    running.retain_mut(|node| {
        let why = if node.is_alive() { Ok(()) } else { gramme_config::removal::check(&node.config.ring) };
        why.as_ref().inspect_err(|why| eprintln!("{}: {why}", node.config.name)).is_ok()
    });
    for node in running {
        if !node.is_alive() {
            let how = node.ended.as_deref().unwrap_or_default();
            bail!("node {} {how}; {}", node.config.name, last_words(&node.entry.dir));
        }
    }
    Ok(())
}

/// Gives a new cluster with two zones its R and W, for all types of buckets.
fn set_quorum(directory: &Path, node: &Running) -> anyhow::Result<()> {
    let path = directory.join(QUORUM);
    let Ok(quorum) = fs::read_to_string(&path) else { return Ok(()) };
    let quorum: u8 = quorum.trim().parse().with_context(|| format!("{} is damaged", path.display()))?;
    let remote = Remote::new(&Endpoint::operated(node.entry.dir.join("gramme.toml")), cluster::PATIENCE)?;
    for name in TYPES {
        let body = json!({ "props": { "r": quorum, "w": quorum } }).to_string().into_bytes();
        let answer =
            remote.call(&Call { method: "PUT", ..Call::json(&format!("/types/{name}/props"), body) })?;
        ensure!(answer.status == 204, answer.error());
    }
    fs::remove_file(path)?;
    let what =
        "each zone goes on during `gramme dev cut`, and a read may miss what the other wrote a moment ago";
    write_out(format!("N = {}, r={quorum} w={quorum}: {what}\n\n", 2 * quorum).as_bytes())
}

fn announce(path: &Path, running: &[Running], layout: &Layout) -> anyhow::Result<()> {
    let has_zones = layout.members().iter().any(|member| !member.zone.is_empty());
    let header = ["node", "id", "HTTP", "Redis", "QUIC", "directory", "pid"].into_iter();
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(header.chain(has_zones.then_some("zone")));
    for Running { config, entry, .. } in running {
        let member = layout.members().iter().find(|member| member.id.to_string() == entry.id);
        let row = [
            config.name.clone(),
            entry.id.clone(),
            entry.http.clone(),
            entry.redis.clone().unwrap_or_default(),
            entry.quic.join(" "),
            entry.dir.display().to_string(),
            entry.pid.to_string(),
        ];
        table.add_row(row.into_iter().chain(member.filter(|_| has_zones).map(|member| member.zone.clone())));
    }
    if let Err(error) = record_last(path) {
        eprintln!("gramme: cannot record this cluster, so other commands need --node: {error:#}");
    }
    let program = program_as_typed();
    let try_next = format!("{program} put fruit/apple red && {program} get fruit/apple");
    write_out(format!("{}\n\ntry: {try_next}\nready\n", table.trim_fmt()).as_bytes())
}

/// Does what `gramme dev start`, `add` and `remove` ask for, and returns whether there was anything. Directories that just come and
/// go are left alone: somebody may be restoring a snapshot.
fn follow(directory: &Path, running: &mut Vec<Running>, lanes: Option<u8>) -> anyhow::Result<bool> {
    let files = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    let mut is_changed = false;
    for asked in files.filter(|file| file.extension() == Some(ASKED.as_ref())) {
        let path = asked.with_extension("");
        let known = running.iter().position(|node| node.entry.dir == path);
        // A node that answers no more may still be ending.
        if known.is_some_and(|at| running[at].is_alive()) || fs::remove_file(asked).is_err() {
            continue;
        }
        match (path.exists().then(|| Running::start(&path, lanes)), known) {
            (None, _) => running.retain(|node| node.entry.dir != path),
            (Some(Ok(started)), Some(at)) => running[at] = started,
            (Some(Ok(started)), None) => running.push(started),
            // The other nodes go on.
            (Some(Err(error)), _) => {
                eprintln!("gramme: cannot start the node in {}: {error:#}", path.display());
            }
        }
        is_changed = true;
    }
    Ok(is_changed)
}

/// The command with which the user can run this program again from the current directory.
fn program_as_typed() -> String {
    let exe = std::env::current_exe().ok();
    let here = std::env::current_dir().ok();
    let below =
        exe.as_ref().zip(here).and_then(|(exe, here)| exe.strip_prefix(here).ok().map(Path::to_owned));
    match (below, exe) {
        (Some(below), _) => format!("./{}", below.display()),
        (None, Some(exe)) => exe.display().to_string(),
        (None, None) => "gramme".to_owned(),
    }
}

fn report_ended(running: &mut [Running]) {
    for node in running {
        if node.ended.is_none() && !node.is_alive() {
            let how = node.ended.as_deref().unwrap_or_default();
            let name = &node.config.name;
            let next = match gramme_config::removal::check(&node.config.ring) {
                Ok(()) => format!("`gramme dev start {name}` restarts it"),
                Err(why) => why.to_string(),
            };
            eprintln!("node {name} {how}; {next}");
        }
    }
}
