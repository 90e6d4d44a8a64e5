//! A node as its driver sees it: lanes, each with its own part of the keys, and what they leave for the whole node.
//!
//! One thread cannot use a machine of sixteen cores. So the ring is cut into equal parts, and each lane (`lane.rs`) does everything
//! for the keys of one part, on a thread of its own. What a node decides, such as its layout, exists once ([`Head`]). Lanes read it,
//! and it changes only while no lane works (`whole.rs`). So a step of the whole node is one step for all lanes, and none ever sees
//! half a layout or half a loss. Such steps are rare: hellos, gossip, layouts, and questions of operators.

use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use gramme_api::{ClientRequest, Stats, lane_of};
use gramme_cluster::Node;
use gramme_object::Key;
use gramme_ring::{Keyspace, Layout, NodeId, PartitionId};
use gramme_step::{Effect, Input, Now, RequestId, lane_for};
use gramme_wire::PeerMessage;

use crate::shard::Lane;
use crate::rebalance::consensus::Deciding;
use crate::rebalance::plan::Planning;
use crate::rebalance::transfers::Transfers;
use crate::global::Whole;

/// A panic may leave half a layout, or a batch that was never handed to the log.
const INTACT: &str = "no lane goes on after one has panicked";

/// What exists once for each node.
#[derive(Debug)]
pub(crate) struct Head {
    pub(crate) node: Node,
    pub(crate) transfers: Transfers,
    pub(crate) planning: Planning,
    pub(crate) deciding: Deciding,
}

/// One node, which the threads of its lanes share. See the crate's documentation.
#[derive(Debug)]
pub struct Replica {
    me: NodeId,
    keyspace: Keyspace,
    /// 2^`bits` lanes share the ring.
    bits: u8,
    head: RwLock<Head>,
    lanes: Vec<Mutex<Lane>>,
}

impl Replica {
    pub(crate) fn new(keyspace: Keyspace, head: Head, lanes: Vec<Lane>) -> Self {
        let (me, bits) = (lanes[0].cx.me(), lanes[0].cx.part.depth);
        let lanes = lanes.into_iter().map(Mutex::new).collect();
        Self { me, keyspace, bits, head: RwLock::new(head), lanes }
    }

    /// How many lanes there are.
    #[must_use]
    pub const fn lanes(&self) -> usize {
        self.lanes.len()
    }

    /// Lets a lane work. The others wait while lane 0 acts for the whole node, so nothing else may be asked of the replica before
    /// the turn ends.
    #[must_use]
    pub const fn turn(&self, lane: usize) -> Turn<'_> {
        Turn { replica: self, lane, held: Held::Nothing }
    }

    /// The lane that a client's request must go to.
    #[must_use]
    pub fn lane_of(&self, request: &ClientRequest) -> usize {
        let at = |partition| lane_of(partition, self.bits);
        let of_key = |key: &Key| at(PartitionId::of(self.keyspace.hash(key.placed_by()), self.bits));
        match request {
            _ if self.bits == 0 => 0,
            ClientRequest::Get(get) => of_key(&get.key),
            ClientRequest::Put(put) => of_key(&put.key),
            ClientRequest::Page(page) => of_key(&page.prefix),
            ClientRequest::Explain { key, .. } => of_key(key),
            ClientRequest::Keys(keys) => {
                keys.after.as_ref().map_or(0, |cursor| at(PartitionId::of(cursor.hash, self.bits)))
            }
            ClientRequest::Leaves { partition, .. } | ClientRequest::Excerpt { partition, .. } => {
                at(*partition)
            }
            _ => 0,
        }
    }

    /// The lane that a message from another node should go to. Any other one passes it on.
    #[must_use]
    pub fn lane_for(&self, id: RequestId, message: &PeerMessage) -> usize {
        lane_for(self.bits, id, message)
    }

    fn read(&self) -> RwLockReadGuard<'_, Head> {
        self.head.read().expect(INTACT)
    }

    fn lane(&self, lane: usize) -> MutexGuard<'_, Lane> {
        self.lanes[lane].lock().expect(INTACT)
    }

    /// Waits until no lane works.
    fn hold(&self) -> All<'_> {
        let head = self.head.write().expect(INTACT);
        All { head, lanes: (0..self.lanes.len()).map(|lane| self.lane(lane)).collect() }
    }

    /// Whether enough owners of each partition can be reached and count for R and W of the type `default`, usually a quorum.
    /// O(partitions).
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.hold().whole().is_ready()
    }

    /// The counters of all lanes.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let each: Vec<Stats> = (0..self.lanes.len()).map(|lane| self.lane(lane).cx.stats).collect();
        let mut all = Stats::default();
        each.iter().for_each(|stats| all.add(stats));
        let slowest = each.iter().map(|stats| stats.foreground_p99_microseconds).max();
        let scrubs = each.iter().map(|stats| stats.scrubs).min().unwrap_or_default();
        Stats { scrubs, foreground_p99_microseconds: slowest.unwrap_or_default(), ..all }
    }

    /// This node.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.me
    }

    /// The layout in force.
    #[must_use]
    pub fn layout(&self) -> Arc<Layout> {
        self.read().node.map.shared_layout()
    }

    /// The layout in force, if it is on the disk.
    #[must_use]
    pub fn stored_layout(&self) -> Option<Arc<Layout>> {
        let head = self.read();
        let layout = head.node.map.shared_layout();
        Some(layout).filter(|layout| head.node.layouts.fenced() == layout.rank())
    }

    /// Which start of this node this is.
    #[must_use]
    pub fn boot(&self) -> u64 {
        self.lane(0).cx.boot
    }

    /// How many client requests are under way, including those that are answered and still listen for late replies.
    #[must_use]
    pub fn requests_under_way(&self) -> usize {
        (0..self.lanes.len()).map(|lane| self.lane(lane).coordinator.under_way()).sum()
    }
}

/// All lanes and what they share, held by one thread.
#[derive(Debug)]
struct All<'a> {
    head: RwLockWriteGuard<'a, Head>,
    lanes: Vec<MutexGuard<'a, Lane>>,
}

impl All<'_> {
    fn whole(&mut self) -> Whole<'_> {
        let Head { node, transfers, planning, deciding } = &mut *self.head;
        let (lane, others) = self.lanes.split_first_mut().unwrap_or_else(|| unreachable!("there is a lane"));
        Whole {
            node,
            transfers,
            planning,
            deciding,
            lane,
            others: others.iter_mut().map(|other| &mut **other).collect(),
        }
    }
}

/// The work of one lane, for as long as this exists.
#[derive(Debug)]
pub struct Turn<'a> {
    replica: &'a Replica,
    lane: usize,
    held: Held<'a>,
}

#[derive(Debug)]
enum Held<'a> {
    Nothing,
    Lane(RwLockReadGuard<'a, Head>, MutexGuard<'a, Lane>),
    All(All<'a>),
}

impl Turn<'_> {
    /// What the last [`Input::Timer`] was for.
    #[must_use]
    pub fn last_timers(&self) -> String {
        match &self.held {
            Held::Nothing => String::new(),
            Held::Lane(_, lane) => lane.cx.timers.last(),
            Held::All(all) => all.lanes[self.lane].cx.timers.last(),
        }
    }

    /// Whether the last step was one of the whole node. No other lane works until the next step, or the end of the turn.
    #[must_use]
    pub const fn holds_all(&self) -> bool {
        matches!(self.held, Held::All(_))
    }

    /// Handles one input at `now`, and appends the effects to `out`. Commits must reach the log in the order of their steps: all of
    /// them before the turn ends, and before the next step if it [holds all](Self::holds_all) lanes.
    ///
    /// Messages may come in at any lane. Clients' requests go to that of [`Replica::lane_of`], and the answers to a lane's effects
    /// to that lane. Everything else is for lane 0.
    pub fn step(&mut self, now: Now, input: Input, out: &mut Vec<Effect>) {
        let replica = self.replica;
        if !matches!(self.held, Held::Lane(..)) {
            // What was held is let go first.
            self.held = Held::Nothing;
            self.held = Held::Lane(replica.read(), replica.lane(self.lane));
        }
        let Held::Lane(head, lane) = &mut self.held else { return };
        lane.step(&head.node, now, input, out);
        if lane.cx.tasks.is_empty() {
            return;
        }
        if self.lane > 0 {
            return lane.pass_tasks(out);
        }
        self.held = Held::Nothing;
        let mut all = replica.hold();
        all.whole().step(now, out);
        self.held = Held::All(all);
    }
}
