//! The simulated cluster: nodes, network and clients around one queue of events.
//!
//! First, faults strike at random while clients work (safety). Then all nodes but one are healed, that one keeps a fault for
//! ever, and every client must complete its work in a limited time (liveness). At the end everything that can be healed is
//! healed, every key is read from all its replicas, and replicas are compared.

mod manual;
mod clones;
mod data_types;
mod finish;
mod groups;
mod split_brain;
mod listing;
mod nemesis;
mod nodes;
mod operator;
mod ring;
mod sessions;
mod traffic;
mod pending;
mod views;

use std::collections::{BTreeMap, VecDeque};

use gramme_api::Response;
use gramme_replica::Replica;
use gramme_ring::change::Rank;
use gramme_ring::{Layout, Member, NodeId, PlanRequest, plan};
use gramme_router::Router;
use gramme_step::{Input, Ticket};

use self::pending::{Asked, Group, Listing, Sessions, Twin};
use crate::clients::{self, Client, NamedKey};
use crate::disk::Disk;
use crate::event::{Event, Queue};
use crate::fault::{Counts, Fault};
use crate::recovery_stats::Healed;
use crate::history::{Broken, History, KeyRecord, Kind};
use crate::crdt_model::Ledger;
use crate::network::{Network, Packet};
use crate::random::{Rng, fork};
use crate::settings::{LANES, Settings, keyspace};

/// More events than this at one moment mean that a node never waits.
const AT_ONCE: u64 = 1_000_000;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub history: History,
    pub counts: Counts,
    /// A hash of every event of the run, as 64 hexadecimal digits.
    pub trace: String,
    /// Operations that were answered with success.
    pub succeeded: u64,
    /// Requests that were sent to another node, because the first was slow or unable.
    pub asked_again: u64,
    /// Batches that were lost with the power.
    pub batches_destroyed: u64,

    pub healed: Healed,
}

struct Node {
    replica: Option<Replica>,
    disk: Disk,
    /// The number of the present process. Events of earlier ones are dropped.
    life: u64,
    /// When each lane wants to be woken.
    timers: [Option<u64>; LANES],
    /// While the process is paused, its waiting inputs, with their lanes.
    frozen: Option<VecDeque<(usize, Input)>>,
    /// When the process last woke from a pause.
    woke: u64,
    /// The error of its wall clock, in microseconds.
    clock_offset: i64,
    /// Whether it was ever amnesiac.
    was_amnesiac: bool,
    /// Whether it had owned keys when its disk was lost.
    has_lost_keys: bool,
    is_amnesiac: bool,
    /// Whether it works alone for a while after the next start, before it connects.
    starts_alone: bool,
    /// Whether a commit of this process has failed, so that it must end.
    has_failed: bool,
    /// Whether it is started with `--lost-disk`.
    is_new_disk: bool,
    /// Whether it was removed from the cluster.
    is_removed: bool,
    /// Whether its process has just learnt of that.
    is_told: bool,
    /// The last known rank of its layout.
    rank: Rank,
    /// Why its process asked to be ended, if it has.
    fatal: Option<&'static str>,
}

/// The random generators, one for each purpose.
struct Randomness {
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
    lanes: Rng,
    groups: Rng,
    ledgers: Rng,
}

pub(crate) struct Cluster {
    settings: Settings,
    random: Randomness,
    now: u64,
    queue: Queue,
    /// The first layout, which every start gets. The node's own records have the later ones.
    founding: Layout,
    /// The node that takes itself for the whole cluster (`histories.rs`).
    parted: Option<usize>,
    /// The latest layout that the simulator has looked at.
    layout: Layout,
    /// All layouts that any node has adopted.
    layouts: BTreeMap<Rank, Layout>,
    keys: Vec<NamedKey>,
    nodes: Vec<Node>,
    copy: Option<Twin>,
    network: Network,
    clients: Vec<Client>,
    /// The requests that nodes have not answered yet.
    tickets: BTreeMap<Ticket, Asked>,
    next_ticket: u64,
    /// The node that gets the faults which destroy data or last for ever.
    victim: usize,
    /// The number of operations that clients will still begin.
    left: u64,
    history: History,
    counts: Counts,
    succeeded: u64,
    asked_again: u64,
    batches_destroyed: u64,
    healed: Healed,
    trace: blake3::Hasher,
    /// Inputs that wait for the end of the present step, with their nodes and lanes.
    inputs: VecDeque<(usize, usize, Input)>,
    is_stepping: bool,
    /// The number of starts. Each start writes with new actors.
    starts: u64,
    /// How many events have happened since time last went on.
    at_once: u64,
    /// Reads that must fail because they need an amnesiac node, with that node and the number of its amnesiac partitions.
    probes: BTreeMap<Ticket, (usize, u64)>,
    /// Changes of properties under way: their index in the history.
    changes: BTreeMap<Ticket, usize>,
    /// Listings under way, by the ticket of the requested page.
    listings: BTreeMap<Ticket, Listing>,
    /// Answers to requests of the simulator itself.
    answers: BTreeMap<Ticket, Response>,
    sessions: Sessions,
    group: Group,
    ledgers: Vec<Ledger>,
    /// The last read of a key with a deadline, and when it was sent.
    timed_read: Option<(u64, Ticket)>,
    /// Messages held back by a test.
    held: Vec<Packet>,
    holds: Vec<Hold>,
}

/// Selects messages to hold back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hold {
    pub(crate) name: &'static str,
    pub(crate) from: usize,
    pub(crate) to: usize,
}

/// The largest difference between two clocks that nodes still trust, and the resolution of a clock, in microseconds.
const SKEW: u64 = 12_000_000;
const STEP: u64 = 1_000;

/// Runs a whole simulation, from the founding of the cluster to the comparison of its replicas.
#[must_use]
pub fn run(settings: Settings) -> Outcome {
    let mut cluster = Cluster::new(settings);
    cluster.found();
    cluster.break_things();
    cluster.demand_progress();
    cluster.heal_all();
    cluster.read_all();
    cluster.outcome()
}

impl Cluster {
    pub(crate) fn new(settings: Settings) -> Self {
        let Settings { seed, nodes, replicas, depth, .. } = settings;
        // With ring changes, some nodes have joined and own nothing yet.
        let founders = match settings.faults.has(Fault::RingChange) {
            // A node that lost its disk cannot vote, so the others must be a majority.
            true => rand::RngExt::random_range(
                &mut fork(seed, "founders"),
                usize::from(replicas).max(3.min(nodes))..=nodes,
            ),
            false => nodes,
        };
        let members: Vec<_> = (0..founders).map(|node| Member::new(id_of(node))).collect();
        let request = PlanRequest { members: &members, replicas, depth, previous: None };
        let layout = match plan(&request) {
            Ok(planned) => planned.layout,
            Err(error) => unreachable!("at least N nodes: {error}"),
        };
        let mut random = Randomness {
            disk: fork(seed, "disk"),
            nemesis: fork(seed, "nemesis"),
            clients: fork(seed, "clients"),
            starts: fork(seed, "starts"),
            listings: fork(seed, "listings"),
            ring: fork(seed, "ring"),
            counts: fork(seed, "counts"),
            splits: fork(seed, "splits"),
            sessions: fork(seed, "sessions"),
            lanes: fork(seed, "lanes"),
            groups: fork(seed, "groups"),
            ledgers: fork(seed, "ledgers"),
        };
        let (keys, records) = name_keys(settings.keys, &layout, &mut random.clients);
        let router = Router::new(layout.clone());
        let skew = if settings.faults.has(Fault::ClockJump) { SKEW } else { STEP };
        let client = |number| Client::new(number, settings.keys, router.clone());
        let victim = rand::RngExt::random_range(&mut random.nemesis, 0..nodes);
        Self {
            settings,
            random,
            now: 1_000_000,
            queue: Queue::default(),
            founding: layout.clone(),
            parted: None,
            layout,
            layouts: BTreeMap::new(),
            keys,
            // One more place, for the copy of a node.
            nodes: (0..=nodes).map(|_| Node::new()).collect(),
            copy: None,
            network: Network::new(nodes + 1, settings.faults, fork(seed, "network")),
            clients: (0..settings.clients).map(client).collect(),
            tickets: BTreeMap::new(),
            next_ticket: 0,
            victim,
            left: 0,
            history: History { replicas, skew, keys: records, ..History::default() },
            counts: Counts::default(),
            succeeded: 0,
            asked_again: 0,
            batches_destroyed: 0,
            healed: Healed::default(),
            trace: blake3::Hasher::new(),
            inputs: VecDeque::new(),
            is_stepping: false,
            starts: 0,
            at_once: 0,
            probes: BTreeMap::new(),
            changes: BTreeMap::new(),
            listings: BTreeMap::new(),
            answers: BTreeMap::new(),
            sessions: Sessions::default(),
            group: Group::default(),
            ledgers: Ledger::all(),
            timed_read: None,
            held: Vec::new(),
            holds: Vec::new(),
        }
    }

    fn outcome(mut self) -> Outcome {
        (0..self.members()).for_each(|node| self.note_forgotten(node));
        self.healed.layouts = self.layouts.len().saturating_sub(1) as u64;
        let counts: Vec<u8> = self.layouts.values().map(Layout::replicas).collect();
        self.healed.splits = self.layouts.values().map(Layout::splits).max().unwrap_or_default().into();
        self.healed.counts = counts.windows(2).filter(|pair| pair[0] != pair[1]).count() as u64;
        Outcome {
            history: self.history,
            counts: self.counts,
            trace: self.trace.finalize().to_hex().to_string(),
            succeeded: self.succeeded,
            asked_again: self.asked_again,
            batches_destroyed: self.batches_destroyed,
            healed: self.healed,
        }
    }

    pub(crate) fn turn_until(&mut self, until: u64) {
        while self.queue.next_time().is_some_and(|at| at <= until) {
            self.turn();
        }
        self.now = self.now.max(until);
    }

    /// Handles the next event. Returns whether there was one.
    pub(crate) fn turn(&mut self) -> bool {
        let Some((at, event)) = self.queue.pop() else { return false };
        self.at_once = if at == self.now { self.at_once + 1 } else { 0 };
        assert!(self.at_once < AT_ONCE, "time stands still: something is always due again at once");
        self.now = at;
        self.trace.update(&at.to_le_bytes());
        match event {
            Event::Arrive(packet) => self.arrive(packet),
            Event::Own { node, life, lane, input } => {
                if self.is_alive(node, life) {
                    self.input_at(node, lane, *input);
                }
            }
            Event::Timer { node, life, lane } => self.timer(node, life, lane),
            Event::Written { node, life } => self.written(node, life),
            Event::Synced { node, life, sync } => self.synced(node, life, sync),
            Event::Client(client) => self.client(client),
            Event::Request { client, node, life, ticket, request } => {
                if life.is_none_or(|life| self.is_alive(node, life)) {
                    self.request(client, node, ticket, *request);
                }
            }
            Event::Answer { client, ticket, response } => self.answer(client, ticket, &response),
            Event::Hedge { client, operation } => self.go_on(client, operation),
            Event::Patience { client, operation } => self.patience(client, operation),
            Event::Strike(fault) => self.strike(fault),
            Event::Heal(heal) => self.heal(heal),
            Event::Start(node) => self.start(node),
            Event::Silence { between: (a, b) } => self.silence(a, b),
            Event::Connect { between: (a, b) } => self.connect(a, b),
        }
        true
    }

    fn schedule(&mut self, after: u64, event: Event) {
        self.queue.push(self.now + after, event);
    }

    fn is_alive(&self, node: usize, life: u64) -> bool {
        self.nodes[node].life == life && self.nodes[node].replica.is_some()
    }

    fn broken(&mut self, broken: Broken) {
        // One is enough to fail the run. More than a few do not help.
        if self.history.broken.len() < 20 {
            self.history.broken.push(broken);
        }
    }

    /// The number of client requests that a node accepts at the same time.
    const fn most_requests(&self) -> usize {
        if self.settings.faults.has(Fault::Crowd) { 6 } else { 1_000 }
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
            life: 0,
            timers: [None; LANES],
            frozen: None,
            woke: 0,
            clock_offset: 0,
            was_amnesiac: false,
            has_lost_keys: false,
            is_amnesiac: false,
            starts_alone: false,
            has_failed: false,
            is_new_disk: false,
            rank: Rank::default(),
            is_removed: false,
            is_told: false,
            fatal: None,
        }
    }
}

/// Keys of all kinds, most of them in `fsync` buckets.
fn name_keys(count: usize, layout: &Layout, rng: &mut Rng) -> (Vec<NamedKey>, Vec<KeyRecord>) {
    let name = |number| {
        let kind = match rand::RngExt::random_range(rng, 0..10) {
            0 => Kind::Buffered,
            1 => Kind::OneOfN,
            2 => Kind::Lww,
            _ => Kind::Fsync,
        };
        let key = clients::key(number, kind);
        let hash = keyspace().hash(key.placed_by());
        let owners = layout.owners(layout.partition_of(hash)).map(node_of).collect();
        (NamedKey { key, hash }, KeyRecord { kind, owners, moves: Vec::new() })
    };
    (0..count).map(name).unzip()
}

pub(crate) const fn id_of(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

const fn node_of(id: NodeId) -> usize {
    id.0 as usize - 1
}
