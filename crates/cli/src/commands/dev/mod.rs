//! `gramme dev`: bootstraps a local cluster, runs its nodes as child processes, and stops them on exit.

mod cluster;
mod directory;
mod network;
mod ring;
mod topology;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use comfy_table::{Table, presets};
use gramme_admin::status::NodeState;
use gramme_ring::Layout;
use rustix::fs::FlockOperation;
use rustix::process::{Signal, kill_process};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::cluster_file::{ClientFiles, ClusterFile, LOCK_FILE, NodeEntry, clear_last, record_last};
use crate::http_client::{HttpClient, HttpRequest};
pub(crate) use directory::lock;
use gramme_config::bootstrap::{NodeSpec, bootstrap};
use gramme_config::config::{Config, env_configures_node};
use gramme_config::exit::{USAGE, exit_error};
use gramme_config::files::{create_private_dir, write_private};
use gramme_config::network_partition::{self, DEV_PARENT_ENV};
use gramme_config::ring_file::{RingFile, check_supported};
use gramme_config::{certificates, memory, ports};
use gramme_object::BucketType;

use crate::cli::{DevArgs, DevCommand, Endpoint};
use crate::commands::get::write_stdout;
use directory::{KILL_EXTENSION, QUORUM_FILE, REQUEST_EXTENSION, log_tail, node_directories, write_address};
use topology::Topology;

const DEFAULT_HTTP_PORT: u16 = 8098;
const DEFAULT_REDIS_PORT: u16 = 6379;
const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The time between SIGTERM and SIGKILL when nodes are stopped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) fn run(args: &DevArgs) -> anyhow::Result<()> {
    match &args.command {
        None => {}
        Some(DevCommand::Add { dir, zone, site, weight }) => {
            return ring::add(dir.as_deref(), zone, site, *weight);
        }
        Some(DevCommand::Remove(node)) => return ring::remove(node),
        Some(DevCommand::Kill(node)) => return ring::kill(node),
        Some(DevCommand::Start(node)) => return ring::start(node),
        Some(DevCommand::Isolate { names, dir }) => return network::isolate(dir.as_deref(), names),
        Some(DevCommand::Heal { dir }) => return network::heal(dir.as_deref()),
    }
    if let Some(listen) = args.listen
        && let Err(error) = UdpSocket::bind((listen, 0))
    {
        return Err(exit_error(USAGE, format!("--listen {listen}: {error}; use an address of this machine")));
    }
    let temporary = match args.dir {
        Some(_) => None,
        None => Some(tempfile::Builder::new().prefix("gramme-dev-").tempdir()?),
    };
    let directory = match (&args.dir, &temporary) {
        (Some(directory), _) => directory.clone(),
        (None, Some(temporary)) => temporary.path().to_owned(),
        (None, None) => bail!("no cluster directory"),
    };
    create_private_dir(&directory)?;
    let directory = directory.canonicalize()?;
    if directory.metadata()?.uid() != rustix::process::geteuid().as_raw() {
        let message = format!(
            "{} is owned by another user, who could read and modify the cluster's files",
            directory.display()
        );
        return Err(exit_error(USAGE, message));
    }
    // Only one `gramme dev` can run per directory. Other commands hold the lock briefly to test for one.
    let try_lock = || lock(&directory.join(LOCK_FILE), FlockOperation::NonBlockingLockExclusive);
    let _lock = cluster::wait_for("the lock", Duration::from_secs(1), || try_lock().ok())
        .or_else(|_| try_lock())
        .with_context(|| format!("another `gramme dev` is running in {}", directory.display()))?;
    // The files of an earlier run refer to processes that no longer exist.
    let _ = ["cluster.json", network_partition::FILE_NAME].map(|name| fs::remove_file(directory.join(name)));
    // Handle signals from here on, so that an interrupted start still removes the temporary directory.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut interrupt, mut terminate) = {
        let _inside = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    let nodes = node_directories(&directory)?;
    let mut reservations = ports::Reservations::default();
    let nodes = if nodes.is_empty() {
        bootstrap_in(&directory, args, &mut reservations)?
    } else {
        check_existing(nodes, args)?
    };
    let result = runtime.block_on(async {
        let shutdown = async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        };
        run_nodes(&directory, &nodes, args.worker_threads, shutdown).await
    });
    if temporary.is_some() {
        clear_last(&directory.join("cluster.json"));
    }
    result
}

fn check_existing(nodes: Vec<PathBuf>, args: &DevArgs) -> anyhow::Result<Vec<PathBuf>> {
    if args.nodes.is_some_and(|wanted| usize::from(wanted) != nodes.len()) {
        return Err(exit_error(
            USAGE,
            format!("the directory already contains a cluster of {} nodes; omit --nodes", nodes.len()),
        ));
    }
    let named: BTreeSet<_> = args.zones.iter().chain(&args.sites).map(String::as_str).collect();
    if let (Some(node), false) = (nodes.first(), named.is_empty()) {
        let config = Config::load(&node.join("gramme.toml"), &[], |_| None)?;
        let layout = RingFile::read(&config.ring_file)?.ring.layout;
        let zones: BTreeSet<_> = layout.members().iter().map(gramme_ring::Member::site_or_zone).collect();
        if zones != named || layout.has_sites() == args.sites.is_empty() {
            return Err(exit_error(
                USAGE,
                "the directory already contains a cluster with other zones or sites; omit --zones and --sites",
            ));
        }
    }
    change_addresses(&nodes, args)?;
    Ok(nodes)
}

/// Applies `--listen`, `--http-port` and `--redis-port` to the configuration files of an existing cluster.
///
/// Changes nothing if a port is unavailable, or if a node needs a newer version of Gramme.
fn change_addresses(nodes: &[PathBuf], args: &DevArgs) -> anyhow::Result<()> {
    let mut ports_in_use = BTreeSet::new();
    let mut changes = Vec::new();
    for (at, node) in (0_u16..).zip(nodes) {
        let path = node.join("gramme.toml");
        let config = Config::load(&path, &[], |_| None)?;
        check_supported(&config)?;
        let interfaces =
            [("http", args.http_port, Some(config.http_addr)), ("redis", args.redis_port, config.redis_addr)];
        for (interface, first, old) in interfaces {
            let Some(old) = old else { continue };
            let option = format!("--{interface}-port");
            let port = first.map_or(Some(old.port()), |first| first.checked_add(at));
            let port =
                port.with_context(|| format!("the ports would exceed 65535; choose a lower {option}"))?;
            let new = SocketAddr::new(args.listen.unwrap_or(old.ip()), port);
            ensure!(
                ports_in_use.insert(port),
                "port {port} would be used twice; change --http-port or --redis-port"
            );
            ensure!(
                new == old || ports::is_free(new.ip(), port),
                "port {port} is in use; choose another {option}"
            );
            changes.extend((new != old).then(|| (path.clone(), interface, old, new)));
        }
    }
    changes.into_iter().try_for_each(|(path, interface, old, new)| write_address(&path, interface, old, new))
}

fn bootstrap_in(
    directory: &Path,
    args: &DevArgs,
    reservations: &mut ports::Reservations,
) -> anyhow::Result<Vec<PathBuf>> {
    let Topology { placement, quorum } = Topology::new(args.nodes, &args.zones, &args.sites)?;
    let count = u16::try_from(placement.names().len())?;
    let engine =
        args.engine.parse().map_err(|reason: String| exit_error(USAGE, format!("--engine: {reason}")))?;
    let listen = args.listen.unwrap_or(LOOPBACK);
    let named_http =
        args.http_port.map(|first| named_ports("--http-port", listen, first, count)).transpose()?;
    let named_redis =
        args.redis_port.map(|first| named_ports("--redis-port", listen, first, count)).transpose()?;
    let mut http = named_http.unwrap_or_else(|| reservations.reserve(listen, DEFAULT_HTTP_PORT, count));
    let mut redis = named_redis.unwrap_or_else(|| reservations.reserve(listen, DEFAULT_REDIS_PORT, count));
    // A default port gives way to one that the user named.
    let (named, other) = if args.redis_port.is_some() { (&redis, &mut http) } else { (&http, &mut redis) };
    for port in other.iter_mut().filter(|port| port.is_some() && named.contains(port)) {
        ensure!(
            args.http_port.is_none() || args.redis_port.is_none(),
            "--http-port and --redis-port must be at least {count} apart"
        );
        *port = None;
    }
    let taken: Vec<u16> = http.iter().chain(&redis).flatten().copied().collect();
    let mut picked = ports::pick(listen, usize::from(count) * 3, &taken)?.into_iter();
    let mut address =
        |ip, port: Option<u16>| SocketAddr::new(ip, port.or_else(|| picked.next()).unwrap_or_default());
    let spec = |at: usize| NodeSpec {
        name: format!("n{}", at + 1),
        http: address(listen, http[at]),
        redis: address(listen, redis[at]),
        quic: address(LOOPBACK, None),
    };
    let specs: Vec<NodeSpec> = (0..count.into()).map(spec).collect();
    let cluster = format!("dev-{:08x}", rand::random::<u32>());
    if let Some(quorum) = quorum {
        write_private(&directory.join(QUORUM_FILE), quorum.to_string().as_bytes())?;
    }
    bootstrap(directory, &cluster, &specs, &placement, engine)?;
    Ok(specs.iter().map(|spec| directory.join(&spec.name)).collect())
}

/// Returns the `count` consecutive ports from `first`, the value of `option`. Fails unless all are free.
fn named_ports(option: &str, ip: IpAddr, first: u16, count: u16) -> anyhow::Result<Vec<Option<u16>>> {
    let wanted: Vec<u16> = (0..count).filter_map(|at| first.checked_add(at)).collect();
    ensure!(
        wanted.len() == usize::from(count),
        "{option} {first}: the ports for {count} nodes would exceed 65535; choose a lower port"
    );
    match wanted.iter().find(|&&port| !ports::is_free(ip, port)) {
        Some(taken) => bail!("port {taken} is in use; choose another {option}"),
        None => Ok(wanted.into_iter().map(Some).collect()),
    }
}

/// Returns the address at which a client on this machine reaches a port that is bound to `address`.
fn connect_address(address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() { SocketAddr::new(LOOPBACK, address.port()) } else { address }
}

struct NodeProcess {
    child: Child,
    config: Config,
    entry: NodeEntry,
    /// A description of how the process exited, or `None` while it is running.
    exit_status: Option<String>,
}

/// A guard that stops all node processes when dropped.
struct Nodes(Vec<NodeProcess>);

impl Drop for Nodes {
    fn drop(&mut self) {
        for node in &mut self.0 {
            if let Some(pid) = cluster::pid(&node.entry).filter(|_| node.is_alive()) {
                // The process may have exited just now.
                let _ = kill_process(pid, Signal::TERM);
            }
        }
        let signaled_at = Instant::now();
        for node in &mut self.0 {
            while node.is_alive() {
                if signaled_at.elapsed() > SHUTDOWN_TIMEOUT {
                    let _ = node.child.kill();
                    let _ = node.child.wait();
                    break;
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

impl NodeProcess {
    /// Spawns a node with `worker_threads` threads, or by default with its share of the CPU cores.
    fn start(directory: &Path, worker_threads: Option<u8>) -> anyhow::Result<Self> {
        for extension in [REQUEST_EXTENSION, KILL_EXTENSION] {
            let _ = fs::remove_file(directory.with_extension(extension));
        }
        let path = directory.join("gramme.toml");
        let config = Config::load(&path, &[], |_| None)?;
        let id = certificates::node_id(&config)?;
        let nodes = node_directories(directory.parent().unwrap_or(directory))?.len().max(1);
        let worker_threads =
            worker_threads.map_or_else(|| (usize::from(config.worker_threads) / nodes).max(1), usize::from);
        // By default, every node would plan with the whole machine's memory.
        let memory_mib = config
            .max_memory_mib
            .unwrap_or_else(|| memory::share_mib(memory::available(), nodes, config.max_value_bytes));
        let binary = std::env::current_exe()?;
        let command = vec![
            binary.display().to_string(),
            "node".to_owned(),
            "--config".to_owned(),
            path.display().to_string(),
        ];
        let log = File::options().create(true).append(true).open(directory.join("node.log"))?;
        let child = Command::new(&command[0])
            .args(&command[1..])
            // Inherited `GRAMME_*` settings are meant for a different node.
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| !name.to_string_lossy().starts_with("GRAMME_")))
            // The nodes must support the version at which this process has created the cluster.
            .envs(std::env::vars_os().filter(|(name, _)| name == gramme_config::TEST_NEXT_VERSION_ENV))
            // Clients reach a container by names that only its user knows.
            .envs(std::env::vars_os().filter(|(name, _)| name == "GRAMME_HTTP_ALLOWED_HOSTS"))
            // This setting must be the same on all nodes.
            .envs(std::env::vars_os().filter(|(name, _)| name == "GRAMME_REDIS_CLUSTER_MODE"))
            .env(DEV_PARENT_ENV, std::process::id().to_string())
            .env(network_partition::PATH_ENV, directory.with_file_name(network_partition::FILE_NAME))
            .env("GRAMME_WORKER_THREADS", worker_threads.to_string())
            .env("GRAMME_MAX_MEMORY_MIB", memory_mib.to_string())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("cannot start {}", command[0]))?;
        let entry = NodeEntry {
            id: id.to_string(),
            http: connect_address(config.http_addr).to_string(),
            redis: config.redis_addr.map(|address| connect_address(address).to_string()),
            quic: vec![config.quic_addr.to_string()],
            dir: directory.to_owned(),
            pid: child.id(),
            command,
        };
        Ok(Self { child, config, entry, exit_status: None })
    }

    fn is_alive(&mut self) -> bool {
        if self.exit_status.is_none()
            && let Ok(Some(status)) = self.child.try_wait()
        {
            self.exit_status = Some(match (status.code(), status.signal()) {
                (Some(code), _) => format!("exited with code {code}"),
                (None, Some(signal)) => format!("was killed by signal {signal}"),
                (None, None) => "ended".to_owned(),
            });
        }
        self.exit_status.is_none()
    }

    /// Returns `true` if this node is ready and sees every member in `all` as alive.
    fn is_ready(&self, all: &[Self]) -> bool {
        let endpoint = Endpoint::local_admin(self.entry.dir.join("gramme.toml"));
        let status = HttpClient::new(&endpoint, Duration::from_secs(1)).and_then(|client| client.status());
        let Ok(status) = status else { return false };
        let mut ours = status.nodes.iter().filter(|member| all.iter().any(|node| member.id == node.entry.id));
        ours.all(|member| member.state == NodeState::Alive) && status.ready
    }
}

async fn run_nodes(
    directory: &Path,
    nodes: &[PathBuf],
    worker_threads: Option<u8>,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let mut running = Nodes(Vec::new());
    for node in nodes {
        running.0.push(NodeProcess::start(node, worker_threads)?);
    }
    report_missing_members(&running.0);
    tokio::pin!(shutdown);
    tokio::select! {
        ready = wait_until_ready(&mut running.0) => ready?,
        () = &mut shutdown => return Ok(()),
    }
    let first = running.0.first().context("all nodes were removed")?;
    let ring = RingFile::read(&first.config.ring_file)?.ring;
    set_quorum(directory, first)?;
    let mut cluster = ClusterFile {
        cluster: ring.cluster,
        client: ClientFiles {
            ca: directory.join("ca.pem"),
            cert: directory.join("client.pem"),
            key: directory.join("client.key"),
        },
        nodes: Vec::new(),
    };
    let path = directory.join("cluster.json");
    let mut describe = |running: &[NodeProcess]| {
        cluster.nodes = running.iter().map(|node| node.entry.clone()).collect();
        cluster.write(&path)
    };
    describe(&running.0)?;
    print_cluster(&path, &running.0, &ring.layout)?;
    loop {
        tokio::select! {
            () = &mut shutdown => break,
            () = tokio::time::sleep(POLL_INTERVAL) => {
                kill_requested(&mut running.0)?;
                report_exited(&mut running.0);
                if handle_requests(directory, &mut running.0, worker_threads)? {
                    describe(&running.0)?;
                }
            }
        }
    }
    eprintln!("stopping");
    drop(running);
    Ok(())
}

/// Warns about members of the dev cluster that have no node directory. The cluster cannot become ready if the
/// rest lack a quorum.
fn report_missing_members(running: &[NodeProcess]) {
    // A node whose ring file is missing reports the error itself.
    let Some(file) = running.iter().find_map(|node| RingFile::read(&node.config.ring_file).ok()) else {
        return;
    };
    let layout = file.ring.layout;
    let is_here = |id: &String| running.iter().any(|node| node.entry.id == *id);
    for id in layout.members().iter().map(|member| member.id.to_string()).filter(|id| !is_here(id)) {
        eprintln!("gramme: member {id} has no directory here and will not be started");
    }
}

async fn wait_until_ready(running: &mut Vec<NodeProcess>) -> anyhow::Result<()> {
    let started_at = Instant::now();
    while !running.iter().all(|node| node.is_ready(running)) {
        check_all_alive(running)?;
        ensure!(
            started_at.elapsed() < READY_TIMEOUT,
            "the nodes did not find each other in time; see node.log in each node's directory"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // An unrelated process may have responded on one of the ports.
    check_all_alive(running)
}

/// Fails if a node process of the dev cluster has exited. Nodes removed from the cluster are dropped from
/// `running` instead.
fn check_all_alive(running: &mut Vec<NodeProcess>) -> anyhow::Result<()> {
    running.retain_mut(|node| {
        let reason =
            if node.is_alive() { Ok(()) } else { gramme_config::removal::check(&node.config.ring_file) };
        reason.as_ref().inspect_err(|reason| eprintln!("{}: {reason}", node.config.name)).is_ok()
    });
    for node in running {
        if !node.is_alive() {
            let status = node.exit_status.as_deref().unwrap_or_default();
            let log = log_tail(&node.entry.dir);
            let hint = if node.config.redis_addr.into_iter().chain([node.config.http_addr]).any(is_port_taken)
            {
                "\nIf another program has an HTTP or Redis port, move the cluster with --http-port or --redis-port"
            } else {
                ""
            };
            bail!("node {} {status}; {log}{hint}", node.config.name);
        }
    }
    Ok(())
}

fn is_port_taken(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
}

/// Sets R and W for the bucket types of a new two-zone cluster. Strict keys always use a majority.
fn set_quorum(directory: &Path, node: &NodeProcess) -> anyhow::Result<()> {
    let path = directory.join(QUORUM_FILE);
    let Ok(quorum) = fs::read_to_string(&path) else { return Ok(()) };
    let quorum: u8 = quorum.trim().parse().with_context(|| format!("{} is corrupt", path.display()))?;
    let client =
        HttpClient::new(&Endpoint::local_admin(node.entry.dir.join("gramme.toml")), cluster::COMMIT_TIMEOUT)?;
    for name in BucketType::ALL.iter().filter(|name| **name != BucketType::Strict) {
        let body = json!({ "props": { "r": quorum, "w": quorum } }).to_string().into_bytes();
        let response = client.send(&HttpRequest {
            method: "PUT",
            ..HttpRequest::json(&format!("/types/{name}/props"), body)
        })?;
        ensure!(response.status == 204, response.error());
    }
    fs::remove_file(path)?;
    let message = "both zones stay available during `gramme dev isolate`, and a read may miss a recent write from \
         the other zone";
    write_stdout(format!("N = {}, r={quorum} w={quorum}: {message}\n\n", 2 * quorum).as_bytes())
}

fn print_cluster(path: &Path, running: &[NodeProcess], layout: &Layout) -> anyhow::Result<()> {
    let has_zones = layout.members().iter().any(|member| !member.site_or_zone().is_empty());
    let header = ["node", "id", "HTTP", "Redis", "QUIC", "directory", "pid"].into_iter();
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header.chain(has_zones.then_some(if layout.has_sites() {
        "site"
    } else {
        "zone"
    })));
    for NodeProcess { config, entry, .. } in running {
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
        table.add_row(
            row.into_iter()
                .chain(member.filter(|_| has_zones).map(|member| member.site_or_zone().to_owned())),
        );
    }
    if let Err(error) = record_last(path) {
        eprintln!("gramme: cannot record this cluster, so other commands need --endpoint: {error:#}");
    }
    let binary = binary_path_for_display();
    if let Some(node) =
        running.iter().find(|node| !node.config.http_addr.ip().is_loopback() && !node.config.http_tls)
    {
        let address = node.config.http_addr;
        // The variable overrides the configuration file.
        let is_overridden = std::env::var("GRAMME_HTTP_ADDR").is_ok_and(|value| value != address.to_string());
        let variable = if is_overridden { format!("GRAMME_HTTP_ADDR={address} ") } else { String::new() };
        eprintln!(
            "gramme: listening on {} without TLS; anyone who can connect has full access until you add a user: \
             {variable}{binary} user add admin --role admin --config {}",
            address.ip(),
            node.entry.dir.join("gramme.toml").display()
        );
    }
    // Where the environment configures a node, as in the container image, commands look for that node by default.
    let endpoint = match running.first() {
        Some(node) if env_configures_node(|name| std::env::var(name).ok()) => {
            format!(" --endpoint {}", node.entry.http)
        }
        _ => String::new(),
    };
    if cfg!(debug_assertions) {
        eprintln!(
            "note: this build is not optimized; for a fast one, run `cargo install --locked --path crates/node`"
        );
    }
    let try_next = format!("{binary} put fruit/apple red{endpoint} && {binary} get fruit/apple{endpoint}");
    write_stdout(format!("{}\n\ntry: {try_next}\nready\n", table.trim_fmt()).as_bytes())
}

/// Starts or drops dev cluster nodes as requested by `gramme dev start`, `add` and `remove`. Returns `true`
/// if there were any. Node directories without a request are ignored, because the user may be restoring a
/// snapshot.
fn handle_requests(
    directory: &Path,
    running: &mut Vec<NodeProcess>,
    worker_threads: Option<u8>,
) -> anyhow::Result<bool> {
    let files = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    let mut is_changed = false;
    for request_file in files.filter(|file| file.extension() == Some(REQUEST_EXTENSION.as_ref())) {
        let path = request_file.with_extension("");
        let known = running.iter().position(|node| node.entry.dir == path);
        // A node that no longer responds may still be shutting down.
        if known.is_some_and(|at| running[at].is_alive()) || fs::remove_file(request_file).is_err() {
            continue;
        }
        match (path.exists().then(|| NodeProcess::start(&path, worker_threads)), known) {
            (None, _) => running.retain(|node| node.entry.dir != path),
            (Some(Ok(started)), Some(at)) => running[at] = started,
            (Some(Ok(started)), None) => running.push(started),
            // The other nodes keep running.
            (Some(Err(error)), _) => {
                eprintln!("gramme: cannot start the node in {}: {error:#}", path.display());
            }
        }
        is_changed = true;
    }
    Ok(is_changed)
}

/// Kills the nodes that `gramme dev kill` has named, unless they have exited.
fn kill_requested(running: &mut [NodeProcess]) -> anyhow::Result<()> {
    for node in running {
        let request = node.entry.dir.with_extension(KILL_EXTENSION);
        if request.exists() {
            node.child.kill()?;
            node.child.wait()?;
            fs::remove_file(request)?;
        }
    }
    Ok(())
}

/// Returns the command that runs this binary from the current directory.
fn binary_path_for_display() -> String {
    let exe = std::env::current_exe().ok();
    let current_dir = std::env::current_dir().ok();
    let below = exe
        .as_ref()
        .zip(current_dir)
        .and_then(|(exe, current_dir)| exe.strip_prefix(current_dir).ok().map(Path::to_owned));
    match (below, exe) {
        (Some(below), _) => format!("./{}", below.display()),
        (None, Some(exe)) => exe.display().to_string(),
        (None, None) => "gramme".to_owned(),
    }
}

fn report_exited(running: &mut [NodeProcess]) {
    for node in running {
        if node.exit_status.is_none() && !node.is_alive() {
            let status = node.exit_status.as_deref().unwrap_or_default();
            let name = &node.config.name;
            let next = match gramme_config::removal::check(&node.config.ring_file) {
                Ok(()) => format!("restart it with `gramme dev start {name}`"),
                Err(reason) => reason.to_string(),
            };
            eprintln!("node {name} {status}; {next}");
        }
    }
}
