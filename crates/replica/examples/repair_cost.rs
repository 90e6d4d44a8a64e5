//! Measures the cost of anti-entropy between two replicas that differ in a few of many keys.
//!
//! Reports the encoded size of all messages in the exchange and the number of rows that both replicas read.
//! Also compares the time spent updating the Merkle tree with the time of the whole write.
//!
//! A second table measures the leaf sizes of much larger nodes, using fewer partitions.
//!
//! `repair_cost KEYS…` overrides the default key counts of 10,000, 100,000 and 1,000,000.
//! `repair_cost --large-leaves` prints only the second table.
#![allow(clippy::print_stdout, reason = "command-line tool")]
#![allow(clippy::disallowed_types, reason = "measures elapsed time")]

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::hint::black_box;
use std::time::Instant;

use bytes::Bytes;
use gramme_admission::ThrottleConfig;
use gramme_api::{HashedKey, LEAF_BITS, SigningKeys};
use gramme_merkle::{Digest, Tree};
use gramme_object::{Content, Key, Object, Sibling, Timestamp, clock_bytes};
use gramme_quorum::ReplicaPosition;
use gramme_replica::Replica;
use gramme_ring::change::LayoutId;
use gramme_ring::{Layout, Member, NodeId, PartitionId, Partitioner, PlanRequest, plan};
use gramme_step::{BatchOp, Config, Effect, Input, Limits, Now, RequestId, ScanPage, ScanRange, StoredState};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Durability, LogPosition, RequestHeader, Write};

const PARTITIONER: Partitioner = Partitioner::new([5; 32]);
const WALL_CLOCK_US: u64 = 1_700_000_000_000_000;
/// The ring depth for 1,024 partitions, the default of a new cluster.
const DEPTH: u8 = 10;
/// The maximum simulated time for the replicas to converge, in microseconds.
const CONVERGENCE_TIMEOUT_US: u64 = 600_000_000;

fn main() -> Result<(), Box<dyn Error>> {
    if std::env::args().nth(1).is_some_and(|argument| argument == "--large-leaves") {
        return large_leaves();
    }
    let mut sizes: Vec<u64> = std::env::args().skip(1).map(|text| text.parse()).collect::<Result<_, _>>()?;
    if sizes.is_empty() {
        sizes = vec![10_000, 100_000, 1_000_000];
    }
    println!("| keys | differing | bytes exchanged | rows read |\n|---|---|---|---|");
    for keys in sizes {
        let mut pair = Pair::new(keys, DEPTH)?;
        for differing in [0, 1, 10, 100, 1_000] {
            let RepairCost { bytes, rows, .. } = pair.repair(differing)?;
            println!("| {keys} | {differing} | {bytes} | {rows} |");
        }
    }
    println!("\n{}\n", tree_overhead()?);
    large_leaves()
}

/// Measures the repair of 1,000 keys at the leaf sizes of nodes with 17, 68 and 273 million keys.
///
/// The trees have fewer leaves than such nodes, so several differing keys share a leaf.
fn large_leaves() -> Result<(), Box<dyn Error>> {
    println!(
        "| keys per leaf | as with keys | leaves | requests per leaf digest | digest bytes | bytes exchanged \
         | rows read |\n|---|---|---|---|---|---|---|"
    );
    for (leaf_keys, depth) in [(260_u64, 4_u8), (1_040, 2), (4_160, 0)] {
        let (leaves, keys) = (1_u64 << (depth + LEAF_BITS), leaf_keys << (DEPTH + LEAF_BITS));
        let RepairCost { bytes, rows, digest_bytes, max_requests } =
            Pair::new(leaf_keys * leaves, depth)?.repair(1_000)?;
        println!("| {leaf_keys} | {keys} | {leaves} | {max_requests} | {digest_bytes} | {bytes} | {rows} |");
    }
    Ok(())
}

struct Node {
    replica: Replica,
    rows: BTreeMap<HashedKey, Bytes>,
    timer: u64,
    /// The number of requests for each partition's leaf digests in this node's current exchange.
    requests: BTreeMap<PartitionId, usize>,
}

#[derive(Clone, Copy, Debug, Default)]
struct RepairCost {
    bytes: usize,
    rows: usize,
    /// The size of the replies that contain leaf digests.
    digest_bytes: usize,
    /// The highest number of times that one exchange requested the same leaf digest.
    max_requests: usize,
}

struct Pair {
    nodes: Vec<Node>,
    layout: Layout,
    now: u64,
    cost: RepairCost,
    inputs: VecDeque<(usize, Input)>,
    next: u64,
}

impl Pair {
    fn new(keys: u64, depth: u8) -> Result<Self, Box<dyn Error>> {
        let members: Vec<_> = (1..=2).map(|id| Member::new(NodeId(id))).collect();
        let request = PlanRequest::new(&members, 2, depth);
        let layout = plan(&request)?.layout;
        let cost = RepairCost::default();
        let mut pair = Self { nodes: Vec::new(), layout, now: 1, cost, inputs: VecDeque::new(), next: 0 };
        for at in 0..2_u8 {
            let config = Config {
                node: NodeId(u64::from(at) + 1),
                layout: pair.layout.clone(),
                supported_version: gramme_base::ClusterVersion::LATEST,
                partitioner: PARTITIONER,
                shard_count: 1,
                signing_keys: SigningKeys { current: (1, [1; 32]), previous: None },
                addresses: BTreeMap::new(),
                max_requests: 100,
                limits: Limits { cache_bytes: 0, ..Limits::DEFAULT },
                background: ThrottleConfig::DEFAULT,
                scrub_interval_us: u64::MAX >> 1,
                metadata: Default::default(),
                is_lost: false,
                has_had_users: false,
                allow_provisional_updates: false,
            };
            let mut effects = Vec::new();
            let replica =
                Replica::start(config, StoredState::default(), [at; 32], pair.time(), &mut effects)?;
            pair.nodes.push(Node {
                replica,
                rows: BTreeMap::new(),
                timer: u64::MAX,
                requests: BTreeMap::new(),
            });
            effects.into_iter().for_each(|effect| pair.apply_effect(usize::from(at), effect));
        }
        for _ in 0..keys {
            let (name, write) = pair.write();
            (0..2).for_each(|at| pair.send(at, &write));
            debug_assert!(!name.is_empty());
        }
        pair.connect();
        pair.wait_until_converged()?;
        Ok(pair)
    }

    const fn time(&self) -> Now {
        Now { monotonic: gramme_step::Instant(self.now), wall_clock_us: WALL_CLOCK_US + self.now }
    }

    fn connect(&mut self) {
        for (at, other) in [(0, 2), (1, 1)] {
            self.inputs.push_back((at, Input::PeerUp(NodeId(other))));
        }
        self.run();
    }

    /// Returns the next key's name and a write for that key, as a remote coordinator would send it.
    fn write(&mut self) -> (String, PeerMessage) {
        self.next += 1;
        let name = self.next.to_string();
        let key = Key::new("default", "bucket", name.as_bytes())
            .unwrap_or_else(|_| unreachable!("the key is valid"));
        let partition = self.layout.partition_of(PARTITIONER.hash(key.as_bytes()));
        let dot = Dot::new(Actor(9), self.next);
        let header = RequestHeader {
            epoch: LayoutId::new(1, 1),
            partition,
            log_position: LogPosition { timeline: 0, sequence: 0 },
        };
        let object = Object::from_write(&Context::new(), dot, sibling()).encode().into();
        let (position, durability) = (ReplicaPosition::default(), Durability::Buffered);
        (name, PeerMessage::Write(Write { header, key, position, durability, dot, object }))
    }

    fn send(&mut self, at: usize, message: &PeerMessage) {
        let from = NodeId(2 - at as u64);
        self.inputs.push_back((at, Input::Message { from, id: RequestId(1), message: message.clone() }));
        self.run();
    }

    /// Writes `differing` keys to one replica only, and returns the cost of syncing them to the second
    /// replica.
    fn repair(&mut self, differing: u64) -> Result<RepairCost, Box<dyn Error>> {
        for _ in 0..differing {
            let (_, write) = self.write();
            self.send(0, &write);
        }
        self.cost = RepairCost::default();
        // Reconnect the nodes, as after a network partition.
        self.connect();
        if differing == 0 {
            self.wait(2_000_000);
        }
        self.wait_until_converged()?;
        Ok(self.cost)
    }

    fn wait_until_converged(&mut self) -> Result<(), Box<dyn Error>> {
        let deadline = self.now + CONVERGENCE_TIMEOUT_US;
        while self.nodes[0].rows.len() != self.nodes[1].rows.len() {
            if self.now > deadline {
                return Err("the replicas did not converge".into());
            }
            self.wait(100_000);
        }
        Ok(())
    }

    fn wait(&mut self, micros: u64) {
        let deadline = self.now + micros;
        while let Some(at) =
            (0..2).filter(|at| self.nodes[*at].timer <= deadline).min_by_key(|at| self.nodes[*at].timer)
        {
            self.now = self.now.max(self.nodes[at].timer);
            self.nodes[at].timer = u64::MAX;
            self.inputs.push_back((at, Input::Timer));
            self.run();
        }
        self.now = deadline;
    }

    /// Processes queued inputs until the queue is empty.
    fn run(&mut self) {
        while let Some((at, input)) = self.inputs.pop_front() {
            let (now, mut effects) = (self.time(), Vec::new());
            self.nodes[at].replica.lock_shard(0).step(now, input, &mut effects);
            effects.into_iter().for_each(|effect| self.apply_effect(at, effect));
        }
    }

    fn apply_effect(&mut self, at: usize, effect: Effect) {
        match effect {
            Effect::Send { id, message, .. } => self.deliver(at, id, &message),
            Effect::Load { load, hashed_key } => {
                let result = Ok(self.nodes[at].rows.get(&hashed_key).cloned());
                self.inputs.push_back((at, Input::Loaded { load, result }));
            }
            Effect::Scan { scan, rows, limit, .. } => {
                let page = self.page(at, rows, limit);
                self.inputs.push_back((at, Input::Scanned { scan, result: Ok(page) }));
            }
            Effect::Commit { sequence, changes, .. } => {
                for change in changes {
                    if let BatchOp::Object { hashed_key, object, .. } = change {
                        self.nodes[at].rows.insert(hashed_key, object);
                    }
                }
                let committed = Input::Committed { written: sequence, synced: sequence, log: sequence.0 };
                self.inputs.push_back((at, committed));
            }
            Effect::SetTimer(due) => self.nodes[at].timer = due.0,
            Effect::Reply { .. }
            | Effect::ReadIndex { .. }
            | Effect::Addresses { .. }
            | Effect::StrictKeys(_)
            | Effect::Users(_) => {}
            Effect::ForwardToShard { .. } => unreachable!("there is only one shard"),
            Effect::Flush => unreachable!("no get needs a confirmation"),
            Effect::RunScripts(_) => unreachable!("no put has a script"),
            Effect::Fatal(why) => unreachable!("{why}"),
            Effect::Corruption(_)
            | Effect::IndexDamaged(_)
            | Effect::Removed { .. }
            | Effect::TooOld(_)
            | Effect::SplitBrain => {
                unreachable!("the layout never changes")
            }
        }
    }

    /// Encodes and decodes a message, then queues it for the peer. Only anti-entropy messages count toward
    /// the cost.
    fn deliver(&mut self, from: usize, id: RequestId, message: &PeerMessage) {
        let mut body = Vec::new();
        message.encode(&mut body);
        let is_counted = matches!(
            message,
            PeerMessage::Roots(_)
                | PeerMessage::RootsReply(_)
                | PeerMessage::Leaves(_)
                | PeerMessage::LeavesReply(_)
                | PeerMessage::CompareRange(_)
                | PeerMessage::CompareRangeReply(_)
                | PeerMessage::Repair(_)
        );
        self.cost.bytes += if is_counted { body.len() } else { 0 };
        match message {
            PeerMessage::Roots(_) => self.nodes[from].requests.clear(),
            PeerMessage::Leaves(request) => {
                for partition in &request.partitions {
                    let requests = self.nodes[from].requests.entry(*partition).or_default();
                    *requests += 1;
                    self.cost.max_requests = self.cost.max_requests.max(*requests);
                }
            }
            PeerMessage::LeavesReply(_) => self.cost.digest_bytes += body.len(),
            _ => {}
        }
        let message = PeerMessage::decode(message.method(), body.into(), gramme_base::ClusterVersion::LATEST);
        let message =
            message.unwrap_or_else(|error| unreachable!("cannot decode an encoded message: {error}"));
        self.inputs.push_back((1 - from, Input::Message { from: NodeId(from as u64 + 1), id, message }));
    }

    fn page(&mut self, at: usize, rows: ScanRange, limit: usize) -> ScanPage {
        let ScanRange::Range { partition, first, last } = rows else { return ScanPage::default() };
        let from = lower_bound(partition, first);
        let found: Vec<_> = self.nodes[at]
            .rows
            .range(from..)
            .take_while(|(hashed_key, _)| hashed_key.hash.0 <= last)
            .take(limit + 1)
            .map(|(hashed_key, object)| (hashed_key.clone(), object.clone()))
            .collect();
        let has_more = found.len() > limit;
        let rows: Vec<_> = found.into_iter().take(limit).collect();
        self.cost.rows += rows.len();
        let next = rows.last().filter(|_| has_more).map(|(hashed_key, _)| hashed_key.clone());
        ScanPage { rows, next }
    }
}

/// Returns a hashed key that sorts before every row with the hash `first`.
fn lower_bound(partition: PartitionId, first: u64) -> HashedKey {
    let key = Key::new("a", "\0", "\0").unwrap_or_else(|_| unreachable!("the key is valid"));
    HashedKey { namespace: gramme_api::Namespace::Data, partition, hash: gramme_ring::KeyHash(first), key }
}

fn sibling() -> Sibling {
    let content = Some(Content::from_body(&[7; 100]));
    Sibling {
        timestamp: Timestamp::from_millis(WALL_CLOCK_US / 1_000),
        write_id: 1,
        expires_at_ms: None,
        content,
        origin: Default::default(),
        strict: None,
    }
}

/// Measures one replica's time per write, and the share of that time spent updating the Merkle tree.
fn tree_overhead() -> Result<String, Box<dyn Error>> {
    const ITERATIONS: u32 = 100_000;
    let mut pair = Pair::new(1, DEPTH)?;
    let writes: Vec<_> = (0..ITERATIONS).map(|_| pair.write().1).collect();
    let started_at = Instant::now();
    writes.iter().for_each(|write| pair.send(0, write));
    let write = started_at.elapsed() / ITERATIONS;
    let mut tree = Tree::new(LEAF_BITS);
    let objects: Vec<_> = (0..u64::from(ITERATIONS))
        .map(|number| {
            (
                number.to_le_bytes(),
                Object::from_write(&Context::new(), Dot::new(Actor(9), number + 1), sibling()),
            )
        })
        .collect();
    let started_at = Instant::now();
    for (key, object) in &objects {
        let digest = Digest::new(key, &clock_bytes(object));
        let number = tree.replace(u64::from_le_bytes(*key) << 40, None, Some(digest));
        black_box(tree.leaf(number));
    }
    let tree = started_at.elapsed() / ITERATIONS;
    let share = tree.as_nanos() as f64 * 100.0 / write.as_nanos() as f64;
    Ok(format!(
        "Time per put on one replica, excluding network and disk: {write:?}. Merkle tree update: \
         {tree:?} ({share:.1}%)."
    ))
}
