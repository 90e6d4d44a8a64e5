//! The simulated cluster: nodes, network and clients driven by one event queue.
//!
//! A run has three phases. First, faults are injected at random while clients work (safety). Then all nodes
//! but one are healed, that node keeps a permanent fault, and every client must complete its work within a
//! time limit (liveness). Finally all faults that can be healed are healed, every key is read from all its
//! replicas, and the replicas are compared. Half of the runs end with a race on a new cluster (`race.rs`).
//! Every run also checks transactions and availability on new clusters (`transactions.rs`, `availability.rs`).

mod availability;
mod backlog;
mod clones;
mod coordinators;
mod crash_loop;
mod data_types;
mod finish;
mod groups;
mod indexes;
mod leaderboard;
mod listing;
mod manual;
mod nemesis;
mod nodes;
mod operator;
mod pending;
mod race;
mod ring;
mod sequential;
mod sessions;
mod sites;
mod slowdown;
mod split_brain;
mod strict;
mod traffic;
mod transactions;
mod upgrade;
mod versions;
mod views;
mod watchers;

use std::collections::{BTreeMap, VecDeque};

use gramme_api::Response;
use gramme_base::ClusterVersion;
use gramme_replica::Replica;
use gramme_ring::change::LayoutId;
use gramme_ring::{Layout, Member, NodeId, PlanRequest, plan};
use gramme_router::Router;
use gramme_step::{ClientRequestId, Input, Limits};

use self::indexes::IndexWorkload;
use self::pending::{
    ClonedNode, CrashLoop, ExpiringCounter, Group, Listing, PendingRequest, Register, Sessions,
};
use self::slowdown::{ReaderPool, Slowdown};
use self::strict::StrictWorkload;
use self::upgrade::Upgrade;
use self::versions::Versions;
use self::watchers::Watchers;
use crate::clients::{self, Client, NamedKey};
use crate::crdt_model::CrdtModel;
use crate::disk::Disk;
use crate::event::{Event, Queue};
use crate::fault::{Fault, FaultCounts};
use crate::history::{BucketKind, History, KeyRecord, RuntimeViolation};
use crate::network::{Network, Packet};
use crate::random::{Rng, fork};
use crate::recovery_stats::RecoveryStats;
use crate::settings::{MAX_SHARDS, Phase, Settings, partitioner};

/// The maximum number of events at one simulated instant. Exceeding it indicates a busy loop in a node.
const MAX_EVENTS_PER_INSTANT: u64 = 1_000_000;

/// The result of a simulation run, before its history is checked.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub history: History,
    pub counts: FaultCounts,
    /// A hash of all events in a simulation run, as 64 hexadecimal digits, which identifies the exact
    /// execution.
    pub trace: String,
    /// The number of client operations that succeeded.
    pub succeeded: u64,
    /// The number of requests that were retried on another node because the first was slow or failed.
    pub retries: u64,
    /// The number of unsynced batches lost in power failures.
    pub batches_lost: u64,

    pub recovery: RecoveryStats,
}

struct Node {
    replica: Option<Replica>,
    disk: Disk,
    slowdown: Option<Slowdown>,
    readers: [ReaderPool; 2],
    /// A number that identifies a simulated node's current process and changes whenever the node starts or
    /// stops. Events for earlier processes are dropped.
    run_id: u64,
    /// The next timer deadline of each shard.
    timers: [Option<u64>; MAX_SHARDS],
    /// The inputs queued for a simulated node, each with its shard, if its process is paused.
    frozen: Option<VecDeque<(usize, Input)>>,
    /// The time at which the process last resumed from a pause.
    resumed_at: u64,
    /// The longest round trip that the node had measured when it began a status poll, in microseconds.
    poll_round_trip_us: u64,
    /// The offset of the node's wall clock, in microseconds.
    clock_offset: i64,
    /// Whether the node has ever been recovering.
    was_recovering: bool,
    is_recovering: bool,
    /// Whether a simulated node's connections to its peers are delayed, by up to 5 seconds, after its next
    /// start.
    starts_alone: bool,
    /// Whether the node starts with `allow_provisional_updates` even if its disk can be rolled back.
    accepts_rollback_risk: bool,
    /// Whether a disk operation of the current process has failed, so that the process must exit.
    has_failed: bool,
    /// Whether a simulated node starts with the `--lost-disk` flag, which declares that its disk was replaced
    /// with an empty one.
    is_new_disk: bool,
    /// Whether the node was removed from the cluster.
    is_removed: bool,
    /// Whether the process has just been notified of its removal and must exit.
    saw_removal: bool,
    /// The last observed ID of the node's layout.
    layout_id: LayoutId,
    /// The fatal error that the process reported, if any.
    fatal: Option<&'static str>,
    /// The supported version of the release that is installed on the node.
    release: ClusterVersion,
    /// The time since which the current process has had the new cluster version.
    raised_at: Option<u64>,
    /// Whether the process has just learned of a cluster version that it does not support, and must exit.
    is_too_old: bool,
    /// Whether the process has been asked to stop, and is handing over its keys.
    is_stopping: bool,
}

/// The simulation's random number generators, one per purpose.
struct Rngs {
    disk: Rng,
    nemesis: Rng,
    clients: Rng,
    starts: Rng,
    listings: Rng,
    ring: Rng,
    /// The random number generator for simulated changes of the replication factor N.
    counts: Rng,
    /// The random number generator for simulated partition splits.
    splits: Rng,
    sessions: Rng,
    shards: Rng,
    groups: Rng,
    crdts: Rng,
    sequential: Rng,
    scripts: Rng,
    strict: Rng,
    links: Rng,
}

pub(crate) struct Cluster {
    settings: Settings,
    limits: Limits,
    random: Rngs,
    now: u64,
    queue: Queue,
    /// The initial layout, passed to every node at startup. Later layouts come from the node's own store.
    initial_layout: Layout,
    /// The node that has formed a separate cluster, if any (see `split_brain.rs`).
    split_brain_node: Option<usize>,
    /// The latest layout that the simulator has observed.
    layout: Layout,
    /// All layouts that any node has adopted.
    layouts: BTreeMap<LayoutId, Layout>,
    keys: Vec<NamedKey>,
    nodes: Vec<Node>,
    cloned_node: Option<ClonedNode>,
    network: Network,
    clients: Vec<Client>,
    /// The client requests that nodes have not responded to yet.
    pending_requests: BTreeMap<ClientRequestId, PendingRequest>,
    next_request_id: u64,
    /// The simulated node chosen to suffer the faults that destroy data or are never healed.
    victim: usize,
    /// The number of client operations that remain to be started.
    ops_left: u64,
    /// The time until which the clients save their operations for a node that restarts in isolation.
    clients_paused_until: u64,
    history: History,
    counts: FaultCounts,
    succeeded: u64,
    retries: u64,
    batches_lost: u64,
    recovery: RecoveryStats,
    trace: blake3::Hasher,
    /// The input events that wait for the simulator's current step to finish, each with its target node and
    /// shard.
    inputs: VecDeque<(usize, usize, Input)>,
    is_stepping: bool,
    /// Whether faults, low limits or failing scripts can make a request fail.
    pub(crate) requests_may_fail: bool,
    /// The duration of the next script in microseconds, if a scenario has chosen it.
    pub(crate) next_script_us: Option<u64>,
    /// The longest time for which a node stays down in a planned restart, in microseconds.
    max_downtime_us: u64,
    /// The total number of times that any node has started during the simulation. Each run of a node writes
    /// with new actors.
    starts: u64,
    /// The number of events since simulated time last advanced.
    events_this_instant: u64,
    /// The pending test reads that must fail because they need a node that lost data, each with that node and
    /// its number of recovering partitions.
    probes: BTreeMap<ClientRequestId, (usize, u64)>,
    /// The bucket property changes that await a response, each with its index in the simulation's recorded
    /// history.
    changes: BTreeMap<ClientRequestId, usize>,
    /// The simulated key listings in progress, indexed by the request ID of the page that each is waiting
    /// for.
    listings: BTreeMap<ClientRequestId, Listing>,
    /// The responses to requests that the simulator itself sent.
    responses: BTreeMap<ClientRequestId, Response>,
    sessions: Sessions,
    group: Group,
    indexes: IndexWorkload,
    strict: StrictWorkload,
    watchers: Watchers,
    upgrade: Upgrade,
    versions: Versions,
    registers: Vec<Register>,
    expiring_counters: Vec<ExpiringCounter>,
    crash_loop: Option<CrashLoop>,
    /// The models of the CRDT keys, indexed by workload.
    crdt_models: Vec<CrdtModel>,
    /// The send time and request ID of the simulator's last read of the CRDT key that tests expiry.
    timed_read: Option<(u64, ClientRequestId)>,
    /// The time at which any node last sent its state as a coordinator.
    last_coordination_at: u64,
    /// The peer messages whose delivery a test is holding back in the simulated network.
    held: Vec<Packet>,
    holds: Vec<HoldRule>,
}

/// A rule that selects peer messages to hold back, by type, sender and recipient.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HoldRule {
    pub(crate) name: &'static str,
    pub(crate) from: usize,
    pub(crate) to: usize,
}

/// The maximum difference between two clocks that nodes still trust, in microseconds.
const MAX_CLOCK_SKEW_US: u64 = 12_000_000;
const CLOCK_RESOLUTION_US: u64 = 1_000;

/// Runs a complete simulation, from cluster bootstrap to the final comparison of replicas.
///
/// A run without client operations consists only of the availability phase.
#[must_use]
pub fn run(settings: Settings) -> Outcome {
    let mut cluster = Cluster::new(settings);
    if let Some(phase) = settings.only_phase {
        match phase {
            Phase::Transactions => cluster.assert_transactions(),
            Phase::Backlog => cluster.assert_backlog_is_sent_once(),
            Phase::Sites => cluster.assert_sites_serve_alone(),
        }
        return cluster.outcome();
    }
    if settings.operations > 0 {
        cluster.bootstrap();
        cluster.choose_coordinators();
        cluster.set_quorums_of_one(&BucketKind::ALL.map(clients::bucket_of));
        cluster.maybe_enable_watchers();
        cluster.inject_faults();
        cluster.assert_progress();
        cluster.heal_all();
        cluster.read_all();
        cluster.assert_routed_puts_atomic();
        cluster.assert_routed_puts_atomic_per_site();
        cluster.assert_transactions();
        cluster.assert_concurrent_layers_merge();
        cluster.assert_backlog_is_sent_once();
        cluster.assert_sites_serve_alone();
        cluster.assert_watchers_are_woken();
    }
    cluster.assert_available();
    cluster.outcome()
}

impl Rngs {
    fn new(seed: u64) -> Self {
        Self {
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
            sequential: fork(seed, "sequential"),
            scripts: fork(seed, "scripts"),
            strict: fork(seed, "strict"),
            links: fork(seed, "links"),
        }
    }
}

impl Cluster {
    pub(crate) fn new(settings: Settings) -> Self {
        let Settings { seed, nodes, replicas, .. } = settings;
        let layout = initial_layout(&settings);
        let mut random = Rngs::new(seed);
        let (keys, records) = name_keys(settings.keys, &layout, &mut random.clients);
        let router = Router::new(layout.clone());
        let skew =
            if settings.faults.has(Fault::ClockJump) { MAX_CLOCK_SKEW_US } else { CLOCK_RESOLUTION_US };
        let client = |number| Client::new(number, settings.keys, router.clone());
        let victim = rand::RngExt::random_range(&mut random.nemesis, 0..nodes);
        let mut upgrade = Upgrade::new(&settings);
        Self {
            settings,
            limits: settings.limits(),
            random,
            now: 1_000_000,
            queue: Queue::default(),
            initial_layout: layout.clone(),
            split_brain_node: None,
            layout,
            layouts: BTreeMap::new(),
            keys,
            // One extra entry for the clone of a node.
            nodes: (0..=nodes).map(|_| Node::new(upgrade.first_release(&settings))).collect(),
            cloned_node: None,
            network: Network::new(nodes + 1, settings.faults, fork(seed, "network")),
            clients: (0..settings.clients).map(client).collect(),
            pending_requests: BTreeMap::new(),
            next_request_id: 0,
            victim,
            ops_left: 0,
            clients_paused_until: 0,
            history: History { replicas, skew, keys: records, ..History::default() },
            counts: FaultCounts::default(),
            succeeded: 0,
            retries: 0,
            batches_lost: 0,
            recovery: RecoveryStats::default(),
            trace: blake3::Hasher::new(),
            inputs: VecDeque::new(),
            is_stepping: false,
            requests_may_fail: true,
            next_script_us: None,
            max_downtime_us: 50_000,
            starts: 0,
            events_this_instant: 0,
            probes: BTreeMap::new(),
            changes: BTreeMap::new(),
            listings: BTreeMap::new(),
            responses: BTreeMap::new(),
            sessions: Sessions::default(),
            group: Group::default(),
            indexes: IndexWorkload::new(seed),
            strict: StrictWorkload::default(),
            watchers: Watchers::new(seed),
            upgrade,
            versions: Versions::default(),
            registers: Vec::new(),
            expiring_counters: Vec::new(),
            crash_loop: None,
            crdt_models: CrdtModel::all(settings.has_mixed_versions),
            timed_read: None,
            last_coordination_at: 0,
            held: Vec::new(),
            holds: Vec::new(),
        }
    }

    fn outcome(mut self) -> Outcome {
        for node in 0..self.members() {
            self.accumulate_stats(node);
        }
        self.recovery.upgrades.runs = self.settings.has_mixed_versions.into();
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

    /// Handles the next event in the simulation's event queue. Returns `false` if the queue is empty.
    pub(crate) fn step(&mut self) -> bool {
        let Some((at, event)) = self.queue.pop() else { return false };
        self.events_this_instant = if at == self.now { self.events_this_instant + 1 } else { 0 };
        assert!(
            self.events_this_instant < MAX_EVENTS_PER_INSTANT,
            "simulated time is not advancing: events keep being scheduled for the current instant"
        );
        self.now = at;
        self.trace.update(&at.to_le_bytes());
        match event {
            Event::Arrive(packet) => self.arrive(packet),
            Event::Transmit { from, to } => self.transmit(from, to),
            Event::ReaderIdle { node, run_id, pool } => self.on_reader_idle(node, run_id, pool),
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
            Event::Register(number) => self.advance_register(number),
            Event::ExpiringCounter(number) => self.advance_expiring_counter(number),
            Event::Watcher(index) => self.advance_watcher(index),
            Event::CrashLoop => self.advance_crash_loop(),
            Event::StrictOperation => self.start_strict_op(),
            Event::InjectFault(fault) => {
                self.inject(fault);
                self.maybe_start_strict_burst();
            }
            Event::Heal(heal) => {
                self.heal(heal);
                self.maybe_start_strict_burst();
            }
            Event::Start(node) => {
                self.start(node);
                self.maybe_start_strict_burst();
            }
            Event::Exit { node, run_id, deadline } => self.exit_if_handed_over(node, run_id, deadline),
            Event::Downgrade(node) => self.install(node, versions::OLD),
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
        // One violation fails the run, so keep only the first few.
        if self.history.violations.len() < 20 {
            self.history.violations.push(violation);
        }
    }

    /// Returns the maximum number of concurrent client requests per node.
    const fn max_requests(&self) -> usize {
        if self.settings.faults.has(Fault::Overload) { 6 } else { 1_000 }
    }

    fn has(&self, fault: Fault) -> bool {
        self.settings.faults.has(fault)
    }
}

impl Node {
    fn new(release: ClusterVersion) -> Self {
        Self {
            replica: None,
            disk: Disk::default(),
            slowdown: None,
            readers: Default::default(),
            run_id: 0,
            timers: [None; MAX_SHARDS],
            frozen: None,
            resumed_at: 0,
            poll_round_trip_us: 0,
            clock_offset: 0,
            was_recovering: false,
            is_recovering: false,
            starts_alone: false,
            accepts_rollback_risk: false,
            has_failed: false,
            is_new_disk: false,
            layout_id: LayoutId::default(),
            is_removed: false,
            saw_removal: false,
            fatal: None,
            release,
            raised_at: None,
            is_too_old: false,
            is_stopping: false,
        }
    }
}

fn initial_layout(&Settings { seed, nodes, replicas, depth, faults, .. }: &Settings) -> Layout {
    // With ring changes, some nodes have joined and own nothing yet.
    let initial_members = match faults.has(Fault::RingChange) {
        // A node that lost its disk cannot vote, so the remaining members must form a majority.
        true => rand::RngExt::random_range(
            &mut fork(seed, "founders"),
            usize::from(replicas).max(3.min(nodes))..=nodes,
        ),
        false => nodes,
    };
    let members: Vec<_> = (0..initial_members).map(|node| Member::new(id_of(node))).collect();
    match plan(&PlanRequest::new(&members, replicas, depth)) {
        Ok(planned) => planned.layout.with_cluster_version(versions::OLD),
        Err(error) => unreachable!("there are at least N nodes: {error}"),
    }
}

/// Generates the workload keys in buckets of all kinds, mostly in the `fsync` bucket.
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

pub(crate) const fn node_of(id: NodeId) -> usize {
    id.0 as usize - 1
}
