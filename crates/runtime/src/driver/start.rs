//! Starting a driver: its store, its replica, its socket and its thread.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use bytes::Bytes;
use gramme_api::{LEAF_BITS, Machine};
use gramme_config::certificates;
use gramme_config::config::Config;
use gramme_config::network_partition::Cut;
use gramme_config::bootstrap::LOST;
use gramme_config::ring_file::RingFile;
use gramme_object::DecodeError::{Checksum, Malformed};
use gramme_object::{Object, limits};
use gramme_replica::Replica;
use gramme_ring::{Keyspace, NodeId};
use gramme_step::{Bounds, Now};
use gramme_storage::{Options, Store};
use gramme_transport::{Credentials, Endpoint, Homes, LinkEvent, Newcomer, Role};
use gramme_wire::client::RingReply;
use gramme_wire::peer::Room;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::runtime;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::main_worker::{Core, Crew, Ended, run};
use super::reconnect::{Dialling, Target};
use super::disk::{self, Disk};
use super::handle::{Asks, Handle, Shared};
use super::worker::{Inbox, Lane, News, Passed, Sources, Wall};
use super::ring_file_writer::Memory;
use super::peers::Peers;
use super::readers::Readers;
use crate::node_info::About;
use crate::memory::{self, Budget};
use crate::startup_wait;

/// A running driver.
pub struct Driver {
    pub handle: Handle,
    pub endpoint: Endpoint,
    stop: Option<oneshot::Sender<()>>,
    /// Resolves when the driver has ended.
    pub ended: oneshot::Receiver<()>,
    thread: JoinHandle<Result<(), Ended>>,
}

impl Driver {
    /// Reloads the node's certificates. If they are invalid, the current ones stay in use.
    pub fn renew(&self, config: &Config) {
        let renewed = certificates::read(config)
            .and_then(|credentials| Ok(self.endpoint.renew(Arc::new(credentials))?));
        match renewed {
            Ok(()) => tracing::info!("reloaded the certificates; new connections use them"),
            Err(error) => {
                tracing::error!("cannot reload the certificates; still using the old ones: {error:#}");
            }
        }
    }

    /// The address on which other nodes and native clients reach this node.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.endpoint.local_address()
    }

    /// Lets nodes with a token join from now on.
    pub fn open_door(&self, newcomers: mpsc::Sender<Newcomer>) -> anyhow::Result<()> {
        Ok(self.endpoint.answer_at_door(newcomers)?)
    }

    /// Stops the driver, and waits until its store is closed.
    ///
    /// # Errors
    /// [`Ended`] if it had ended by itself.
    pub fn stop(mut self) -> anyhow::Result<()> {
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(());
        }
        self.thread.join().map_or_else(|_| bail!("the node's thread panicked"), |ended| Ok(ended?))
    }
}

/// Opens the store, and starts the replica and its thread. `memory_bytes` overrides the detected amount of memory.
pub fn start(config: &Config, memory_bytes: Option<u64>) -> anyhow::Result<Driver> {
    // Wait before opening the store, because every opening counts as a start, of which the other nodes are told.
    startup_wait::wait_until_gone(config)?;
    let Prepared { core, parts, asks, stop, shared } = prepare(config, World::real(memory_bytes)?)?;
    let (ending, ended) = oneshot::channel();
    let (bound, is_bound) = std::sync::mpsc::channel();
    let quic = config.quic;
    let thread = std::thread::Builder::new().name("lane-0".to_owned()).spawn(move || {
        let result = live(core, parts, quic, &bound);
        // The receiver may be gone.
        let _ = ending.send(());
        result
    })?;
    match is_bound.recv_timeout(START) {
        Ok(Ok(endpoint)) => {
            Ok(Driver { handle: Handle::new(asks, shared), endpoint, stop: Some(stop), ended, thread })
        }
        Ok(Err(error)) => bail!("{error}"),
        Err(_) => bail!("the node's thread did not start"),
    }
}

/// The clock and the randomness of a driver, which tests replace.
pub(super) struct World {
    pub(super) seed: [u8; 32],
    pub(super) wall: Wall,
    /// Whether commits block until they are synced.
    pub(super) waits: bool,
    /// Overrides the detected amount of memory.
    pub(super) memory_bytes: Option<u64>,
}

impl World {
    fn real(memory_bytes: Option<u64>) -> anyhow::Result<Self> {
        let wall = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        wall().context("the clock is before 1970")?;
        let wall = move || wall().unwrap_or_default().as_micros() as u64;
        Ok(Self { seed: rand::random(), wall: Arc::new(wall), waits: false, memory_bytes })
    }
}

/// A driver without its socket and its thread.
pub(super) struct Prepared {
    pub(super) core: Core,
    pub(super) parts: Parts,
    pub(super) asks: Asks,
    pub(super) stop: oneshot::Sender<()>,
    pub(super) shared: Arc<Shared>,
}

/// Opens the store and starts the replica.
pub(super) fn prepare(config: &Config, world: World) -> anyhow::Result<Prepared> {
    let file = RingFile::read(&config.ring)?;
    let memory = Memory::new(config.ring.clone(), &file);
    let RingFile { ring, secrets } = file;
    let credentials = certificates::read(config)?;
    let node = node_of(config, &credentials, &ring)?;
    let budget = Budget::of(world.memory_bytes.unwrap_or_else(memory::available));
    let shared = Arc::new(Shared::new(ring.clone(), config.max_value_bytes, budget.http, config.is_apart));
    let has_copies = ring.layout.replicas() > 1;
    let founding_depth = Some(ring.layout.depth() - ring.layout.splits());
    // A row written by a later version is whole.
    let is_whole: fn(&Bytes) -> bool = |stored| !matches!(Object::decode(stored), Err(Checksum | Malformed));
    let options = Options::new(config.engine, LEAF_BITS);
    let (buffer_bytes, checkpoint_bytes) = (budget.buffer, budget.buffer / 4);
    let options = Options { has_copies, founding_depth, is_whole, buffer_bytes, checkpoint_bytes, ..options };
    if !config.is_apart {
        gramme_config::removal::check(&config.ring)?;
    }
    let opened = open(&config.data_dir, options, &shared)?;
    let replica_config = gramme_step::Config {
        node,
        addresses: addresses(config, node, &ring),
        layout: ring.layout.clone(),
        keyspace: Keyspace::new(ring.placement_key),
        lanes: config.lanes,
        secrets,
        max_requests: config.max_requests,
        bounds: Bounds {
            bytes: budget.staged,
            under_way: budget.under_way,
            cached: budget.cached,
            collection: config.max_value_bytes,
            ..Bounds::USUAL
        },
        background: config.background,
        details: About::this(config).to_details(),
        scrub_every: config.scrub_hours as u64 * 3_600_000_000,
        is_lost: config.data_dir.join(LOST).exists(),
    };
    let rng = StdRng::from_seed(world.seed);
    let started = Core::start(replica_config, opened, Arc::clone(&shared), world, config, memory)?;
    let Started { core, inbox, others, asks } = started;
    let (stop, stopped) = oneshot::channel();
    // Larger than this node's limit, so that a value above the limit gets an error response instead of a closed connection.
    let max_client_frame = limits::MAX_VALUE + CLIENT_FRAME;
    let credentials = Arc::new(credentials);
    let parts = Parts { rng, node, credentials, max_client_frame, inbox, others, stopped };
    Ok(Prepared { core, parts, asks, stop, shared })
}

/// The length of a lane's queue of requests. When it is full, senders wait.
const ASKS: usize = 4_096;

/// How much larger than its value a client's message may be, for names, headers and a context.
const CLIENT_FRAME: usize = 1 << 20;

pub(super) const EVENTS: usize = 1_024;

/// Timeout for the thread to bind its socket.
const START: Duration = Duration::from_secs(10);

/// The node that the certificate names. The ring must contain it: as a member, or with addresses if it joined later.
fn node_of(config: &Config, credentials: &Credentials, ring: &RingReply) -> anyhow::Result<NodeId> {
    let Role::Node(node) = *credentials.role() else {
        bail!("{} is a client's certificate, not a node's", config.cert.display());
    };
    let is_known = ring.layout.is_member(node) || ring.addresses.iter().any(|(id, _)| *id == node);
    if !is_known {
        let (cert, ring) = (config.cert.display(), config.ring.display());
        bail!("{cert} names node {node}, which is not in the ring {ring}");
    }
    Ok(node)
}

/// The addresses in the ring file, with this node's current one.
fn addresses(config: &Config, node: NodeId, ring: &RingReply) -> BTreeMap<NodeId, Vec<String>> {
    let mut addresses: BTreeMap<_, _> = ring.addresses.iter().cloned().collect();
    match &config.advertise {
        Some(advertised) => drop(addresses.insert(node, advertised.clone())),
        // A node that listens on all interfaces keeps its address in the ring file.
        None if config.quic.ip().is_unspecified() => {}
        None => drop(addresses.insert(node, vec![config.quic.to_string()])),
    }
    addresses
}

impl Core {
    /// Starts the replica with the state that the store contains.
    fn start(
        config: gramme_step::Config,
        opened: gramme_storage::Opened,
        shared: Arc<Shared>,
        world: World,
        settings: &Config,
        memory: Memory,
    ) -> anyhow::Result<Started> {
        let (recovered, me) = (disk::recovered(&opened), config.node);
        let (position, store) = (opened.position, Arc::new(opened.store));
        let began = Instant::now();
        let World { seed, wall, waits, .. } = world;
        let others = config.layout.members().iter().map(|member| member.id).filter(|id| *id != config.node);
        let targets = others.map(|node| (node, watch::Sender::new(Target::default()))).collect();
        let ring = shared.ring.clone();
        let is_plain = |address: &&String| address.parse::<SocketAddr>().is_ok();
        let last = |(node, addresses): &(NodeId, Vec<String>)| {
            Some((*node, addresses.iter().rfind(is_plain)?.clone()))
        };
        let reached = ring.addresses.iter().filter_map(last).collect();
        let mut effects = Vec::new();
        let now = Now { monotonic: gramme_step::Instant(0), wall: wall() };
        let replica = Arc::new(Replica::start(config, recovered, seed, now, &mut effects)?);
        let queue = |_| {
            let ((pass, passed), (ask, asks)) = (mpsc::unbounded_channel(), mpsc::channel(ASKS));
            ((pass, ask), Inbox { passed, asks })
        };
        let (queues, mut inboxes): (Vec<_>, VecDeque<_>) = (0..replica.lanes()).map(queue).unzip();
        let (queues, asks): (Vec<_>, Vec<_>) = queues.into_iter().unzip();
        let (queues, asks) = (queues.into(), Asks { replica: Arc::clone(&replica), lanes: asks.into() });
        let disk = Disk::new(Arc::clone(&store), position, Arc::clone(&shared.commits), waits);
        let (readers, reads) = Readers::start(&store, replica.lanes(), waits)?;
        drop(store);
        let (reads, works): (Arc<[_]>, Arc<[_]>) =
            (reads.into(), (0..replica.lanes()).map(|_| Mutex::default()).collect());
        let lane = |number| {
            let (replica, disk, shared) = (Arc::clone(&replica), disk.clone(), Arc::clone(&shared));
            let (reads, works, clocks) = (Arc::clone(&reads), Arc::clone(&works), (began, Arc::clone(&wall)));
            Lane::new(number, replica, disk, reads, works, shared, clocks, Arc::clone(&queues))
        };
        let mut lanes = (0..replica.lanes()).map(lane);
        let mut core = Self {
            lane: lanes.next().context("there is a lane")?,
            ring_path: settings.ring.clone(),
            seeds: settings.peers.clone(),
            memory,
            readers,
            peers: Peers::new(me),
            targets,
            dialling: None,
            reached,
            addresses: ring.addresses,
            fatal: None,
            ailment: None,
            ailing_since: None,
            removed: None,
            room: Room::Enough,
            machine: Machine::default(),
            is_amnesiac: false,
            is_clock_off: false,
            crew: Crew::default(),
        };
        core.lane.begin(effects);
        core.take_news();
        core.lane.disk.settle();
        let inbox = inboxes.pop_front().context("there is a lane")?;
        Ok(Started { core, inbox, others: lanes.zip(inboxes).collect(), asks })
    }
}

/// What a start makes: lane 0 with its core, the other lanes, and the way to all of them.
struct Started {
    core: Core,
    inbox: Inbox,
    others: Vec<(Lane, Inbox)>,
    asks: Asks,
}

/// What the driver's thread needs besides its core.
pub(super) struct Parts {
    rng: StdRng,
    node: NodeId,
    pub(super) credentials: Arc<Credentials>,
    pub(super) max_client_frame: usize,
    inbox: Inbox,
    /// The other lanes.
    others: Vec<(Lane, Inbox)>,
    stopped: oneshot::Receiver<()>,
}

type Home = (runtime::Handle, mpsc::Sender<LinkEvent>);

/// Starts the thread of another lane than 0. Returns it, and where its links live.
fn start_lane(
    lane: Lane,
    inbox: Inbox,
    stop: watch::Receiver<bool>,
) -> std::io::Result<(JoinHandle<()>, Home)> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let (events, links) = mpsc::channel(EVENTS);
    let home = (runtime.handle().clone(), events);
    let (core, name) = (lane.queues[0].clone(), format!("lane-{}", lane.number));
    let work = move || {
        let run =
            std::panic::AssertUnwindSafe(|| runtime.block_on(lane.run(Sources::new(links, inbox), stop)));
        if std::panic::catch_unwind(run).is_err() {
            // The others cannot go on without its keys.
            let _ = core.send(Passed::News(News::Fatal("a lane's thread has panicked")));
        }
    };
    Ok((std::thread::Builder::new().name(name).spawn(work)?, home))
}

/// Runs the driver's thread, from binding the socket to closing the store.
fn live(
    mut core: Core,
    mut parts: Parts,
    quic: SocketAddr,
    bound: &std::sync::mpsc::Sender<Result<Endpoint, String>>,
) -> Result<(), Ended> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Ended::Failed(error.to_string()))?;
    let ended = runtime.block_on(async {
        let (links, link_queue) = mpsc::channel(EVENTS);
        let mut homes = vec![(runtime::Handle::current(), links)];
        for (lane, inbox) in std::mem::take(&mut parts.others) {
            let started = start_lane(lane, inbox, core.crew.stop.subscribe());
            let (thread, home) = started.map_err(|error| Ended::Failed(error.to_string()))?;
            core.crew.threads.push(thread);
            homes.push(home);
        }
        let homes = Homes::from_iter(homes);
        let endpoint =
            Endpoint::bind(quic, Arc::clone(&parts.credentials), Some(parts.max_client_frame), homes);
        let told = endpoint.as_ref().map(Endpoint::clone).map_err(ToString::to_string);
        // If the receiver is gone, `stop` follows.
        let _ = bound.send(told);
        let endpoint = endpoint.map_err(|error| Ended::Failed(error.to_string()))?;
        endpoint.block(Cut::present().beyond(quic));
        drive(core, parts, endpoint, link_queue).await
    });
    // A resolver that does not answer holds a thread for longer.
    runtime.shutdown_timeout(Duration::from_millis(100));
    ended
}

/// Runs a driver until it is stopped or cannot continue.
pub(super) async fn drive(
    mut core: Core,
    parts: Parts,
    endpoint: Endpoint,
    links: mpsc::Receiver<LinkEvent>,
) -> Result<(), Ended> {
    let Parts { node: me, inbox, stopped, rng, .. } = parts;
    let mut dialling = Dialling {
        endpoint: endpoint.clone(),
        me,
        rng,
        tasks: tokio::task::JoinSet::new(),
        peers: Arc::default(),
    };
    core.targets.iter().for_each(|(peer, target)| dialling.keep_connected(*peer, target));
    core.dialling = Some(dialling);
    run(core, endpoint, Sources::new(links, inbox), stopped).await
}

/// Opens the store, and says what is missing in it.
fn open(directory: &Path, options: Options, shared: &Arc<Shared>) -> anyhow::Result<gramme_storage::Opened> {
    let began = Instant::now();
    let opened = Store::open(directory, options, disk::hooks(Arc::clone(&shared.commits)))?;
    // One line, however many partitions there are.
    if let Some((partition, damage)) = opened.damaged.first_key_value() {
        let count = opened.damaged.len();
        tracing::error!(count, first = %partition, ?damage, "partitions may lack acknowledged writes");
    }
    let keys: u64 = opened.partitions.values().map(|row| row.total.count).sum();
    let (millis, damaged) = (began.elapsed().as_millis() as u64, opened.damaged.len());
    tracing::info!(keys, millis, damaged, "opened the store");
    Ok(opened)
}
