//! Driver startup, which opens the store, creates the replica, binds the socket and spawns the worker
//! threads.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use gramme_api::{HostStatus, NodeTooOld};
use gramme_config::bootstrap::{LOST_DISK_MARKER, storage_options};
use gramme_config::certificates;
use gramme_config::config::Config;
use gramme_config::ring_file::RingFile;
use gramme_connections::registry::max_connections;
use gramme_connections::turns;
use gramme_object::{DecodeError, limits};
use gramme_replica::{Replica, StartError};
use gramme_ring::{NodeId, Partitioner};
use gramme_step::{Limits, Now};
use gramme_storage::raw::Options;
use gramme_transport::raw::{ConnectionEvent, Endpoint, JoinRequest, RuntimePool};
use gramme_transport::{Credentials, Role};
use gramme_wire::client::RingReply;
use gramme_wire::peer::DiskPressure;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::runtime;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::admission::Admission;
use super::disk::{self, Disk};
use super::handle::{Handle, RequestQueues, Shared};
use super::main_worker::{ExitReason, MainWorker, ReopenTimer, UnusedStore, run};
use super::peers::Peers;
use super::readers::ReaderPool;
use super::reconnect::{ConnectionManager, Target};
use super::request_queue;
use super::ring_file_writer::RingFileWriter;
use super::stop::STOP_TIMEOUT;
use super::worker::{ControlEvent, Inbox, Sources, WallClock, Worker, WorkerMessage};
use super::{disk_monitor, erase};
use crate::interfaces::threads::WorkerRuntimes;
use crate::memory::MemoryBudget;
use crate::node_info::NodeInfo;
use crate::startup_wait;

/// A running replica with its store, QUIC endpoint and worker threads.
pub struct Driver {
    pub handle: Handle,
    pub endpoint: Endpoint,
    pub runtimes: Arc<WorkerRuntimes>,
    stop: oneshot::Sender<()>,
    /// Keeps the worker threads serving clients until it is dropped. If the event loop exits on its own, the
    /// requests in progress therefore still receive an error.
    serving: watch::Sender<()>,
    /// A channel that resolves when the node's main event loop has exited.
    pub exited: oneshot::Receiver<()>,
    thread: JoinHandle<Result<(), ExitReason>>,
}

impl Driver {
    /// Returns the local address of the QUIC endpoint used by other nodes and native clients.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.endpoint.local_address()
    }

    /// Starts accepting requests from nodes that present a join token, and sends them to `join_requests`.
    pub fn accept_joins(&self, join_requests: mpsc::Sender<JoinRequest>) -> anyhow::Result<()> {
        Ok(self.endpoint.accept_joins(join_requests)?)
    }

    /// Hands over the node's keys, stops its event loop and worker threads, and waits until its store is closed.
    ///
    /// # Errors
    /// Returns an [`ExitReason`] if the driver had already exited on its own, if the store must be reopened, or if the
    /// stop that began at `started_at` takes too long.
    pub fn stop(self, started_at: std::time::Instant) -> anyhow::Result<()> {
        let _ = self.stop.send(());
        drop(self.serving);
        if let Err(stage) = self.handle.shared.stop_progress.wait(&self.thread, started_at + STOP_TIMEOUT) {
            tracing::error!("the node is still waiting for {stage}; stopping without closing the store");
            return Err(ExitReason::StopTimedOut(stage).into());
        }
        self.thread.join().map_or_else(|_| bail!("the node's thread panicked"), |exit| Ok(exit?))
    }
}

/// Opens the store, and starts the replica and its worker threads.
///
/// `blocked` simulates network partitions: the node drops all datagrams to the addresses that it currently lists.
pub fn start(config: &Config, blocked: Option<watch::Receiver<Vec<SocketAddr>>>) -> anyhow::Result<Driver> {
    // Wait before opening the store, because every open counts as a new run, which is reported to the other
    // nodes.
    startup_wait::wait_for_previous_process(config)?;
    let PreparedDriver { main_worker, resources, request_queues, stop, shared } =
        prepare(config, Environment::real()?)?;
    let (exited_tx, exit) = oneshot::channel();
    let (bound, is_bound) = std::sync::mpsc::channel();
    let quic = config.quic_addr;
    let store = main_worker.worker.disk.weak_store();
    let (serving, serving_rx) = watch::channel(());
    let thread = std::thread::Builder::new().name("worker-0".to_owned()).spawn(move || {
        run_main_thread(main_worker, resources, quic, blocked, &bound, exited_tx, serving_rx)
    })?;
    match is_bound.recv_timeout(BIND_TIMEOUT) {
        Ok(Ok((endpoint, runtimes))) => {
            let handle = Handle::new(request_queues, Arc::clone(&shared));
            let runtimes = Arc::new(runtimes);
            std::thread::Builder::new()
                .name("disk-monitor".to_owned())
                .spawn(move || disk_monitor::run(&shared))?;
            let for_eraser = handle.clone();
            std::thread::Builder::new()
                .name("eraser".to_owned())
                .spawn(move || erase::run(&for_eraser, &store))?;
            Ok(Driver { handle, endpoint, runtimes, stop, serving, exited: exit, thread })
        }
        Ok(Err(error)) => bail!("{error}"),
        Err(_) => bail!("the node's thread did not start"),
    }
}

/// The wall clock, random seed and commit blocking with which a node's event loop runs, which tests replace.
pub(super) struct Environment {
    pub(super) seed: [u8; 32],
    pub(super) wall_clock: WallClock,
    /// Whether commits to the store block until they are synced to disk.
    pub(super) blocks_until_synced: bool,
}

impl Environment {
    fn real() -> anyhow::Result<Self> {
        let wall_clock = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        wall_clock().context("the clock is before 1970")?;
        let wall_clock = move || wall_clock().unwrap_or_default().as_micros() as u64;
        Ok(Self { seed: rand::random(), wall_clock: Arc::new(wall_clock), blocks_until_synced: false })
    }
}

/// A node whose store is open and whose replica is initialized, but whose socket is not bound and whose
/// worker threads are not started.
pub(super) struct PreparedDriver {
    pub(super) main_worker: MainWorker,
    pub(super) resources: ThreadResources,
    pub(super) request_queues: RequestQueues,
    pub(super) stop: oneshot::Sender<()>,
    pub(super) shared: Arc<Shared>,
}

/// Opens a node's store and initializes its replica and workers, without binding the socket or starting the
/// worker threads.
pub(super) fn prepare(config: &Config, env: Environment) -> anyhow::Result<PreparedDriver> {
    let file = RingFile::read(&config.ring_file)?;
    // The replica checks this too, but only after the store has been opened.
    NodeTooOld::check(file.ring.layout.cluster_version(), gramme_config::supported_version())?;
    let ring_file_writer = RingFileWriter::new(config.ring_file.clone(), &file);
    let RingFile { ring, signing_keys } = file;
    let credentials = certificates::read(config)?;
    let node = node_id_from_cert(config, &credentials, &ring)?;
    let budget = MemoryBudget::from_config(config)?;
    let store_files = gramme_storage::raw::max_engine_files() + gramme_storage::raw::MAX_COMPACTION_FILES;
    let connections = max_connections(config.max_connections, budget.connections, store_files);
    let shared = Arc::new(Shared::new(ring.clone(), config, budget, connections));
    let initial_depth = Some(ring.layout.depth() - ring.layout.splits());
    // A row in the format of a later version is not corrupt.
    let is_intact: fn(gramme_storage::raw::Row) -> bool =
        |row| !disk::stored_object(row).decode().is_err_and(DecodeError::is_corruption);
    let options = storage_options(config);
    let buffer_bytes = budget.buffer;
    let checkpoint_bytes = budget.buffer / 4;
    let options = Options {
        tolerates_loss: gramme_replica::tolerates_loss,
        initial_depth,
        validate_object: is_intact,
        buffer_bytes,
        checkpoint_bytes,
        has_checkpoint_jitter: true,
        cache_bytes: budget.engine_cache,
        ..options
    };
    if !config.is_rescue_mode {
        gramme_config::removal::check(&config.ring_file)?;
    }
    let opened = open(options.fit_to_disk(&config.data_dir), &shared)?;
    let replica_config = gramme_step::Config {
        node,
        supported_version: gramme_config::supported_version(),
        addresses: addresses(config, node, &ring),
        layout: ring.layout.clone(),
        partitioner: Partitioner::new(ring.placement_key),
        shard_count: config.worker_threads,
        signing_keys,
        max_requests: config.max_concurrent_requests,
        limits: Limits { string_bytes: config.max_value_bytes, ..budget.replica_limits() },
        background: config.background,
        metadata: NodeInfo::from_config(config).to_metadata(),
        scrub_interval_us: config.scrub_interval_hours as u64 * 3_600_000_000,
        is_lost: config.data_dir.join(LOST_DISK_MARKER).try_exists()?,
        has_had_users: gramme_config::auth_marker::exists(&config.ring_file)?,
        allow_provisional_updates: config.allow_provisional_updates,
    };
    let rng = StdRng::from_seed(env.seed);
    let started =
        MainWorker::start(replica_config, opened, Arc::clone(&shared), env, config, ring_file_writer)?;
    let StartedWorkers { main_worker, inbox, other_workers, request_queues } = started;
    let (stop, stopped) = oneshot::channel();
    // Larger than this node's limit, so that a value above the limit gets an error response instead of a closed connection.
    let max_client_frame = limits::MAX_VALUE_BYTES + CLIENT_FRAME_OVERHEAD_BYTES;
    let credentials = Arc::new(credentials);
    let resources =
        ThreadResources { rng, node, credentials, max_client_frame, inbox, other_workers, stopped };
    Ok(PreparedDriver { main_worker, resources, request_queues, stop, shared })
}

/// The number of bytes by which a native client's message may exceed the maximum value size, for names,
/// headers and the causal context.
const CLIENT_FRAME_OVERHEAD_BYTES: usize = 1 << 20;

pub(super) const EVENT_QUEUE_CAPACITY: usize = 1_024;

/// The timeout for the main worker thread to bind its socket.
const BIND_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the node ID in this node's certificate.
///
/// The ring must contain that ID, either as a member or in the address list if the node joined later.
fn node_id_from_cert(config: &Config, credentials: &Credentials, ring: &RingReply) -> anyhow::Result<NodeId> {
    let Role::Node(node) = *credentials.role() else {
        bail!("{} is a client's certificate, not a node's", config.cert_file.display());
    };
    let is_known = ring.layout.is_member(node) || ring.addresses.iter().any(|(id, _)| *id == node);
    if !is_known {
        let cert = config.cert_file.display();
        let ring = config.ring_file.display();
        bail!("{cert} names node {node}, which is not in the ring {ring}");
    }
    Ok(node)
}

/// Returns the node addresses from the ring file, updated with this node's current address.
fn addresses(config: &Config, node: NodeId, ring: &RingReply) -> BTreeMap<NodeId, Vec<String>> {
    let mut addresses: BTreeMap<_, _> = ring.addresses.iter().cloned().collect();
    match &config.advertise_addr {
        Some(advertised) => drop(addresses.insert(node, advertised.clone())),
        // A node that listens on all interfaces keeps its address in the ring file.
        None if config.quic_addr.ip().is_unspecified() => {}
        None => drop(addresses.insert(node, vec![config.quic_addr.to_string()])),
    }
    addresses
}

/// Returns the last of each node's addresses that needs no name resolution.
fn last_socket_addresses(addresses: &[(NodeId, Vec<String>)]) -> impl Iterator<Item = (NodeId, String)> {
    let is_plain = |address: &&String| address.parse::<SocketAddr>().is_ok();
    let last = move |(node, addresses): &(NodeId, Vec<String>)| {
        Some((*node, addresses.iter().rfind(is_plain)?.clone()))
    };
    addresses.iter().filter_map(last)
}

impl MainWorker {
    /// Creates the node's replica from the state in the opened store, along with its per-shard workers,
    /// request queues and disk readers.
    fn start(
        config: gramme_step::Config,
        opened: gramme_storage::raw::OpenedStore,
        shared: Arc<Shared>,
        env: Environment,
        settings: &Config,
        ring_file_writer: RingFileWriter,
    ) -> anyhow::Result<StartedWorkers> {
        let recovered = disk::stored_state(&opened);
        let local_id = config.node;
        let position = opened.last_sequence;
        let store = Arc::new(opened.store);
        let started_at = Instant::now();
        let Environment { seed, wall_clock, blocks_until_synced } = env;
        let others = config.layout.members().iter().map(|member| member.id).filter(|id| *id != config.node);
        let targets = others.map(|node| (node, watch::Sender::new(Target::default()))).collect();
        let ring = shared.ring.clone();
        let last_reached = last_socket_addresses(&ring.addresses).collect();
        let mut effects = Vec::new();
        let now = Now { monotonic: gramme_step::Instant(0), wall_clock_us: wall_clock() };
        let replica = match Replica::start(config, recovered, seed, now, &mut effects) {
            // The inner error determines the exit code.
            Err(StartError::NewerFormat(error)) => return Err(error.into()),
            started => Arc::new(started?),
        };
        let admission =
            Admission::new(settings.max_concurrent_requests, settings.max_connections, replica.shards());
        let queue = |_| {
            let (message_tx, messages) = mpsc::unbounded_channel();
            let (request_tx, requests) = mpsc::unbounded_channel();
            ((message_tx, request_tx), Inbox { messages, requests })
        };
        let (queues, mut inboxes): (Vec<_>, VecDeque<_>) = (0..replica.shards()).map(queue).unzip();
        let (queues, request_queues): (Vec<_>, Vec<_>) = queues.into_iter().unzip();
        let queues = queues.into();
        let request_queues =
            RequestQueues { replica: Arc::clone(&replica), workers: request_queues, admission };
        let disk = Disk::new(Arc::clone(&store), position, Arc::clone(&shared.commits), blocks_until_synced);
        let (readers, reads) = ReaderPool::start(&store, replica.shards(), blocks_until_synced)?;
        drop(store);
        let reads: Arc<[_]> = reads.into();
        let io_states: Arc<[_]> = (0..replica.shards()).map(|_| Mutex::default()).collect();
        let worker = |index| {
            let replica = Arc::clone(&replica);
            let disk = disk.clone();
            let shared = Arc::clone(&shared);
            let reads = Arc::clone(&reads);
            let io_states = Arc::clone(&io_states);
            let clocks = (started_at, Arc::clone(&wall_clock));
            Worker::new(index, replica, disk, reads, io_states, shared, clocks, Arc::clone(&queues))
        };
        let mut workers = (0..replica.shards()).map(worker);
        let mut main_worker = Self {
            worker: workers.next().context("the replica has no shards")?,
            ring_path: settings.ring_file.clone(),
            seeds: settings.seeds.clone(),
            ring_file_writer,
            readers,
            peers: Peers::new(local_id),
            targets,
            connection_manager: None,
            clients: BTreeMap::new(),
            last_reached,
            addresses: ring.addresses,
            fatal: None,
            reopen_reason: None,
            reopen_timer: ReopenTimer::default(),
            removed: None,
            too_old: None,
            disk_pressure: DiskPressure::Normal,
            gc_urgency: NonZeroU64::MIN,
            host_status: HostStatus::default(),
            spare_memory_bytes: 0,
            is_recovering: false,
            degradation: None,
            has_clock_skew: false,
            is_provisional: false,
            stop_workers: watch::Sender::new(false),
        };
        main_worker.worker.perform_startup_effects(effects);
        main_worker.handle_control_events();
        main_worker.worker.disk.ack_startup_corruption();
        let inbox = inboxes.pop_front().context("the replica has no shards")?;
        let other_workers = workers.zip(inboxes).collect();
        Ok(StartedWorkers { main_worker, inbox, other_workers, request_queues })
    }
}

/// The workers created at startup, with their inboxes and request queues.
struct StartedWorkers {
    main_worker: MainWorker,
    inbox: Inbox,
    other_workers: Vec<(Worker, Inbox)>,
    request_queues: RequestQueues,
}

/// The credentials, inbox, stop signal and other workers that a node's main worker thread needs to bind its
/// socket and start running.
pub(super) struct ThreadResources {
    rng: StdRng,
    node: NodeId,
    pub(super) credentials: Arc<Credentials>,
    pub(super) max_client_frame: usize,
    inbox: Inbox,
    /// The workers for all shards other than shard 0, with their inboxes.
    other_workers: Vec<(Worker, Inbox)>,
    stopped: oneshot::Receiver<()>,
}

type WorkerRuntime = (runtime::Handle, mpsc::Sender<ConnectionEvent>);

const WORKER_PANICKED: &str = "a worker thread panicked";

/// Prepares the current thread to serve clients, and runs the event loop of the worker with `index` on it.
/// Returns `None` if the loop panics.
async fn run_event_loop<T: Send + 'static>(
    index: usize,
    event_loop: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    turns::enable();
    request_queue::attach_thread(index);
    // Waking the future that `block_on` runs costs a system call, while waking a task does not.
    tokio::spawn(event_loop).await.ok()
}

/// Spawns the thread of a worker other than the main worker. The worker runs until `stop` is signaled, and the
/// thread until `serving` closes.
///
/// Returns the thread, and the runtime and event channel for the worker's connections.
fn start_worker(
    worker: Worker,
    inbox: Inbox,
    stop: watch::Receiver<bool>,
    mut serving: watch::Receiver<()>,
) -> std::io::Result<(JoinHandle<()>, WorkerRuntime)> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let (events, connection_events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
    let slot = (runtime.handle().clone(), events);
    let main_worker = worker.queues[0].clone();
    let index = worker.index;
    let work = move || {
        let event_loop = worker.run(Sources::new(connection_events, inbox), stop.clone());
        if runtime.block_on(run_event_loop(index, event_loop)).is_none() {
            // The node cannot continue without this shard's keys.
            let _ = main_worker.send(WorkerMessage::Control(ControlEvent::Fatal(WORKER_PANICKED)));
        }
        // The worker has been dropped, so the main worker can close the store.
        drop(stop);
        let _ = runtime.block_on(serving.changed());
    };
    Ok((std::thread::Builder::new().name(format!("worker-{index}")).spawn(work)?, slot))
}

/// Runs the main worker thread. After the event loop has ended, signals `exited`, serves the remaining clients until
/// `serving` closes, and only then closes the store.
fn run_main_thread(
    main_worker: MainWorker,
    mut resources: ThreadResources,
    quic: SocketAddr,
    blocked: Option<watch::Receiver<Vec<SocketAddr>>>,
    bound: &std::sync::mpsc::Sender<Result<(Endpoint, WorkerRuntimes), String>>,
    exited: oneshot::Sender<()>,
    mut serving: watch::Receiver<()>,
) -> Result<(), ExitReason> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| ExitReason::Failed(error.to_string()))?;
    let mut threads = Vec::new();
    let exit = runtime.block_on(async {
        let (connection_events, event_rx) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let mut runtimes = vec![(runtime::Handle::current(), connection_events)];
        for (worker, inbox) in std::mem::take(&mut resources.other_workers) {
            let started = start_worker(worker, inbox, main_worker.stop_workers.subscribe(), serving.clone());
            let (thread, slot) = started.map_err(|error| ExitReason::Failed(error.to_string()))?;
            threads.push(thread);
            runtimes.push(slot);
        }
        let for_clients = WorkerRuntimes::new(runtimes.iter().map(|(runtime, _)| runtime.clone()).collect());
        let runtimes = RuntimePool::from_iter(runtimes);
        let endpoint = Endpoint::bind_with_faults(
            quic,
            Arc::clone(&resources.credentials),
            Some(resources.max_client_frame),
            runtimes,
            blocked,
        );
        let bind_result = endpoint.as_ref().map(|endpoint| (endpoint.clone(), for_clients));
        // If the receiver was dropped, the stop signal follows.
        let _ = bound.send(bind_result.map_err(ToString::to_string));
        let endpoint = endpoint.map_err(|error| ExitReason::Failed(error.to_string()))?;
        // The endpoint accepts no connection until this task yields.
        endpoint.set_client_memory(main_worker.worker.shared.budget.native_clients as usize);
        endpoint.set_peer_memory(main_worker.worker.shared.budget.peers as usize);
        let exit = run_event_loop(0, drive(main_worker, resources, endpoint, event_rx)).await;
        exit.unwrap_or_else(|| Err(ExitReason::Failed(WORKER_PANICKED.to_owned())))
    });
    // The receiver may be gone.
    let _ = exited.send(());
    let _ = runtime.block_on(serving.changed());
    for thread in threads {
        // A thread that panicked has already reported the panic.
        let _ = thread.join();
    }
    // Do not wait for an unresponsive DNS resolver, which can block a thread for longer.
    runtime.shutdown_timeout(Duration::from_millis(100));
    exit?.close()
}

/// Runs the node's driver until it is stopped or cannot continue.
pub(super) async fn drive(
    mut main_worker: MainWorker,
    resources: ThreadResources,
    endpoint: Endpoint,
    connection_events: mpsc::Receiver<ConnectionEvent>,
) -> Result<UnusedStore, ExitReason> {
    let ThreadResources { node: local_id, inbox, stopped, rng, .. } = resources;
    let mut manager = ConnectionManager {
        endpoint: endpoint.clone(),
        local_id,
        rng,
        tasks: tokio::task::JoinSet::new(),
        renewals: BTreeMap::new(),
        peer_count: Arc::default(),
    };
    for (peer, target) in &main_worker.targets {
        manager.keep_connected(*peer, target);
    }
    main_worker.connection_manager = Some(manager);
    run(main_worker, endpoint, Sources::new(connection_events, inbox), stopped).await
}

/// Opens the store, and logs any corrupt partitions.
fn open(options: Options, shared: &Arc<Shared>) -> anyhow::Result<gramme_storage::raw::OpenedStore> {
    let started_at = Instant::now();
    let opened = disk_monitor::open_store(shared, options)?;
    // Log one line regardless of the number of partitions.
    if let Some((partition, corruption)) = opened.corrupt_partitions.first_key_value() {
        let count = opened.corrupt_partitions.len();
        tracing::error!(count, first = %partition, ?corruption, "partitions may lack acknowledged writes");
    }
    let keys: u64 = opened.partitions.values().map(|row| row.total.count).sum();
    let elapsed_ms = started_at.elapsed().as_millis() as u64;
    let corrupt = opened.corrupt_partitions.len();
    tracing::info!(keys, elapsed_ms, corrupt, "opened the store");
    if opened.store.engine() == gramme_storage::raw::EngineKind::Sled {
        tracing::warn!(
            "the engine sled can lose this node's data after a read error at startup, can hang after a failed write, and \
             never shrinks its files; use the default engine in production"
        );
    }
    Ok(opened)
}
