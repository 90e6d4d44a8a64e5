//! The simulated cluster: nodes, network and clients around one queue of events.
//!
//! First, faults strike at random while clients work (safety). Then all nodes but one are healed, that one keeps a fault for
//! ever, and every client must complete its work in a limited time (liveness). At the end everything that can be healed is
//! healed, every key is read from all its replicas, and replicas are compared.

mod clones;
mod data_types;
mod finish;
mod groups;
mod listing;
mod manual;
mod nemesis;
mod nodes;
mod operator;
mod pending;
mod ring;
mod sessions;
mod split_brain;
mod traffic;
mod views;

use std::collections::{BTreeMap, VecDeque};

use gramme_api::Response;
use gramme_replica::Replica;
use gramme_ring::change::LayoutId;
use gramme_ring::{Layout, Member, NodeId, PlanRequest, plan};
use gramme_router::Router;
use gramme_step::{ClientRequestId, Input};

use self::pending::{ClonedNode, Group, Listing, PendingRequest, Sessions};
use crate::clients::{self, Client, NamedKey};
use crate::crdt_model::CrdtModel;
use crate::disk::Disk;
use crate::event::{Event, Queue};
use crate::fault::{Fault, FaultCounts};
use crate::history::{BucketKind, History, KeyRecord, RuntimeViolation};
use crate::network::{Network, Packet};
use crate::random::{Rng, fork};
use crate::recovery_stats::RecoveryStats;
use crate::settings::{MAX_SHARDS, Settings, partitioner};

/// More events than this at one moment mean that a node never waits.
const MAX_EVENTS_PER_INSTANT: u64 = 1_000_000;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub history: History,
    pub counts: FaultCounts,
    /// A hash of every event of the run, as 64 hexadecimal digits.
    pub trace: String,
    /// Operations that were answered with success.
    pub succeeded: u64,
    /// Requests that were sent to another node, because the first was slow or unable.
    pub retries: u64,
    /// Batches that were lost with the power.
    pub batches_lost: u64,

    pub recovery: RecoveryStats,
}

struct Node {
    replica: Option<Replica>,
    disk: Disk,
    /// The number of the present process. Events of earlier ones are dropped.
    run_id: u64,
    /// When each lane wants to be woken.
    timers: [Option<u64>; MAX_SHARDS],
    /// While the process is paused, its waiting inputs, with their lanes.
    frozen: Option<VecDeque<(usize, Input)>>,
    /// When the process last woke from a pause.
    resumed_at: u64,
    /// The error of its wall clock, in microseconds.
    clock_offset: i64,
    /// Whether it was ever amnesiac.
    was_recovering: bool,
    /// Whether it had owned keys when its disk was lost.
    has_lost_keys: bool,
    is_recovering: bool,
    /// Whether it works alone for a while after the next start, before it connects.
    starts_alone: bool,
    /// Whether a commit of this process has failed, so that it must end.
    has_failed: bool,
    /// Whether it is started with `--lost-disk`.
    is_new_disk: bool,
    /// Whether it was removed from the cluster.
    is_removed: bool,
    /// Whether its process has just learnt of that.
    saw_removal: bool,
    /// The last known rank of its layout.
    layout_id: LayoutId,
    /// Why its process asked to be ended, if it has.
    fatal: Option<&'static str>,
}

/// The random generators, one for each purpose.
struct Rngs {
    disk: Rng,
    nemesis: Rng,
    clients: Rng,
    starts: Rng,
    listings: Rng,
    ring: Rng,
    /// For changes of N.
    counts: Rng,
    /// For splits.
    splits: Rng,
    sessions: Rng,
    shards: Rng,
    groups: Rng,
    crdts: Rng,
}

pub(crate) struct Cluster {
    settings: Settings,
    random: Rngs,
    now: u64,
    queue: Queue,
    /// The first layout, which every start gets. The node's own records have the later ones.
    initial_layout: Layout,
    /// The node that takes itself for the whole cluster (`split_brain.rs`).
    split_brain_node: Option<usize>,
    /// The latest layout that the simulator has looked at.
    layout: Layout,
    /// All layouts that any node has adopted.
    layouts: BTreeMap<LayoutId, Layout>,
    keys: Vec<NamedKey>,
    nodes: Vec<Node>,
    cloned_node: Option<ClonedNode>,
    network: Network,
    clients: Vec<Client>,
    /// The requests that nodes have not answered yet.
    pending_requests: BTreeMap<ClientRequestId, PendingRequest>,
    next_request_id: u64,
    /// The node that gets the faults which destroy data or last for ever.
    victim: usize,
    /// The number of operations that clients will still begin.
    ops_left: u64,
    history: History,
    counts: FaultCounts,
    succeeded: u64,
    retries: u64,
    batches_lost: u64,
    recovery: RecoveryStats,
    trace: blake3::Hasher,
    /// Inputs that wait for the end of the present step, with their nodes and lanes.
    inputs: VecDeque<(usize, usize, Input)>,
    is_stepping: bool,
    /// The number of starts. Each start writes with new actors.
    starts: u64,
    /// How many events have happened since time last went on.
    events_this_instant: u64,
    /// Reads that must fail because they need an amnesiac node, with that node and the number of its amnesiac partitions.
    probes: BTreeMap<ClientRequestId, (usize, u64)>,
    /// Changes of properties under way: their index in the history.
    changes: BTreeMap<ClientRequestId, usize>,
    /// Listings under way, by the ticket of the requested page.
    listings: BTreeMap<ClientRequestId, Listing>,
    /// Answers to requests of the simulator itself.
    responses: BTreeMap<ClientRequestId, Response>,
    sessions: Sessions,
    group: Group,
    crdt_models: Vec<CrdtModel>,
    /// The last read of a key with a deadline, and when it was sent.
    timed_read: Option<(u64, ClientRequestId)>,
    /// Messages held back by a test.
    held: Vec<Packet>,
    holds: Vec<HoldRule>,
}

/// Selects messages to hold back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HoldRule {
    pub(crate) name: &'static str,
    pub(crate) from: usize,
    pub(crate) to: usize,
}

/// The largest difference between two clocks that nodes still trust, and the resolution of a clock, in microseconds.
const MAX_CLOCK_SKEW_US: u64 = 12_000_000;
const CLOCK_RESOLUTION_US: u64 = 1_000;

/// Runs a whole simulation, from the founding of the cluster to the comparison of its replicas.
#[must_use]
pub fn run(settings: Settings) -> Outcome {
    let mut cluster = Cluster::new(settings);
    cluster.bootstrap();
    cluster.inject_faults();
    cluster.assert_progress();
    cluster.heal_all();
    cluster.read_all();
    cluster.outcome()
}

impl Cluster {
    pub(crate) fn new(settings: Settings) -> Self {
        let Settings { seed, nodes, replicas, depth, .. } = settings;
        // With ring changes, some nodes have joined and own nothing yet.
        let initial_members = match settings.faults.has(Fault::RingChange) {
            // A node that lost its disk cannot vote, so the others must be a majority.
            true => rand::RngExt::random_range(
                &mut fork(seed, "founders"),
                usize::from(replicas).max(3.min(nodes))..=nodes,
            ),
            false => nodes,
        };
        let members: Vec<_> = (0..initial_members).map(|node| Member::new(id_of(node))).collect();
        let request = PlanRequest { members: &members, replicas, depth, previous: None };
        let layout = match plan(&request) {
            Ok(planned) => planned.layout,
            Err(error) => unreachable!("at least N nodes: {error}"),
        };
        let mut random = Rngs {
            disk: fork(seed, "disk"),
            nemesis: fork(seed, "nemesis"),
            clients: fork(seed, "clients"),
            starts: fork(seed, "starts"),
            listings: fork(seed, "listings"),
            ring: fork(seed, "ring"),
            counts: fork(seed, "counts"),
            splits: fork(seed, "splits"),
            sessions: fork(seed, "sessions"),
            shards: fork(seed, "lanes"),
            groups: fork(seed, "groups"),
            crdts: fork(seed, "ledgers"),
        };
        let (keys, records) = name_keys(settings.keys, &layout, &mut random.clients);
        let router = Router::new(layout.clone());
        let skew =
            if settings.faults.has(Fault::ClockJump) { MAX_CLOCK_SKEW_US } else { CLOCK_RESOLUTION_US };
        let client = |number| Client::new(number, settings.keys, router.clone());
        let victim = rand::RngExt::random_range(&mut random.nemesis, 0..nodes);
        Self {
            settings,
            random,
            now: 1_000_000,
            queue: Queue::default(),
            initial_layout: layout.clone(),
            split_brain_node: None,
            layout,
            layouts: BTreeMap::new(),
            keys,
            // One more place, for the copy of a node.
            nodes: (0..=nodes).map(|_| Node::new()).collect(),
            cloned_node: None,
            network: Network::new(nodes + 1, settings.faults, fork(seed, "network")),
            clients: (0..settings.clients).map(client).collect(),
            pending_requests: BTreeMap::new(),
            next_request_id: 0,
            victim,
            ops_left: 0,
            history: History { replicas, skew, keys: records, ..History::default() },
            counts: FaultCounts::default(),
            succeeded: 0,
            retries: 0,
            batches_lost: 0,
            recovery: RecoveryStats::default(),
            trace: blake3::Hasher::new(),
            inputs: VecDeque::new(),
            is_stepping: false,
            starts: 0,
            events_this_instant: 0,
            probes: BTreeMap::new(),
            changes: BTreeMap::new(),
            listings: BTreeMap::new(),
            responses: BTreeMap::new(),
            sessions: Sessions::default(),
            group: Group::default(),
            crdt_models: CrdtModel::all(),
            timed_read: None,
            held: Vec::new(),
            holds: Vec::new(),
        }
    }

    fn outcome(mut self) -> Outcome {
        (0..self.members()).for_each(|node| self.accumulate_stats(node));
        self.recovery.layouts = self.layouts.len().saturating_sub(1) as u64;
        let counts: Vec<u8> = self.layouts.values().map(Layout::replication_factor).collect();
        self.recovery.splits = self.layouts.values().map(Layout::splits).max().unwrap_or_default().into();
        self.recovery.replica_count_changes =
            counts.windows(2).filter(|pair| pair[0] != pair[1]).count() as u64;
        Outcome {
            history: self.history,
            counts: self.counts,
            trace: self.trace.finalize().to_hex().to_string(),
            succeeded: self.succeeded,
            retries: self.retries,
            batches_lost: self.batches_lost,
            recovery: self.recovery,
        }
    }

    pub(crate) fn run_until(&mut self, deadline: u64) {
        while self.queue.next_time().is_some_and(|at| at <= deadline) {
            self.step();
        }
        self.now = self.now.max(deadline);
    }

    /// Handles the next event. Returns whether there was one.
    pub(crate) fn step(&mut self) -> bool {
        let Some((at, event)) = self.queue.pop() else { return false };
        self.events_this_instant = if at == self.now { self.events_this_instant + 1 } else { 0 };
        assert!(
            self.events_this_instant < MAX_EVENTS_PER_INSTANT,
            "time stands still: something is always due again at once"
        );
        self.now = at;
        self.trace.update(&at.to_le_bytes());
        match event {
            Event::Arrive(packet) => self.arrive(packet),
            Event::Local { node, run_id, shard, input } => {
                if self.is_alive(node, run_id) {
                    self.input_at(node, shard, *input);
                }
            }
            Event::Timer { node, run_id, shard } => self.timer(node, run_id, shard),
            Event::Written { node, run_id } => self.written(node, run_id),
            Event::Synced { node, run_id, sync } => self.synced(node, run_id, sync),
            Event::Client(client) => self.client(client),
            Event::Request { client, node, run_id, request_id, request } => {
                if run_id.is_none_or(|run_id| self.is_alive(node, run_id)) {
                    self.request(client, node, request_id, *request);
                }
            }
            Event::Response { client, request_id, response } => {
                self.on_response(client, request_id, &response);
            }
            Event::Hedge { client, operation } => self.advance_op(client, operation),
            Event::ClientTimeout { client, operation } => self.on_client_timeout(client, operation),
            Event::InjectFault(fault) => self.inject(fault),
            Event::Heal(heal) => self.heal(heal),
            Event::Start(node) => self.start(node),
            Event::DetectDisconnect { between: (a, b) } => self.detect_disconnect(a, b),
            Event::Connect { between: (a, b) } => self.connect(a, b),
        }
        true
    }

    fn schedule(&mut self, after: u64, event: Event) {
        self.queue.push(self.now + after, event);
    }

    fn is_alive(&self, node: usize, run_id: u64) -> bool {
        self.nodes[node].run_id == run_id && self.nodes[node].replica.is_some()
    }

    fn record_violation(&mut self, violation: RuntimeViolation) {
        // One is enough to fail the run. More than a few do not help.
        if self.history.violations.len() < 20 {
            self.history.violations.push(violation);
        }
    }

    /// The number of client requests that a node accepts at the same time.
    const fn max_requests(&self) -> usize {
        if self.settings.faults.has(Fault::Overload) { 6 } else { 1_000 }
    }

    fn has(&self, fault: Fault) -> bool {
        self.settings.faults.has(fault)
    }
}

impl Node {
    fn new() -> Self {
        Self {
            replica: None,
            disk: Disk::default(),
            run_id: 0,
            timers: [None; MAX_SHARDS],
            frozen: None,
            resumed_at: 0,
            clock_offset: 0,
            was_recovering: false,
            has_lost_keys: false,
            is_recovering: false,
            starts_alone: false,
            has_failed: false,
            is_new_disk: false,
            layout_id: LayoutId::default(),
            is_removed: false,
            saw_removal: false,
            fatal: None,
        }
    }
}

/// Keys of all kinds, most of them in `fsync` buckets.
fn name_keys(count: usize, layout: &Layout, rng: &mut Rng) -> (Vec<NamedKey>, Vec<KeyRecord>) {
    let name = |number| {
        let kind = match rand::RngExt::random_range(rng, 0..10) {
            0 => BucketKind::Buffered,
            1 => BucketKind::OneOfN,
            2 => BucketKind::Lww,
            _ => BucketKind::Fsync,
        };
        let key = clients::key(number, kind);
        let hash = partitioner().hash(key.partition_key());
        let owners = layout.read_owners(layout.partition_of(hash)).map(node_of).collect();
        (NamedKey { key, hash }, KeyRecord { kind, owners, transfers: Vec::new() })
    };
    (0..count).map(name).unzip()
}

pub(crate) const fn id_of(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

const fn node_of(id: NodeId) -> usize {
    id.0 as usize - 1
}
