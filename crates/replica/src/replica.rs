//! A node as its driver sees it: lanes, each with its own part of the keys, and what they leave for the whole node.
//!
//! One thread cannot use a machine of sixteen cores. So the ring is cut into equal parts, and each lane (`shard.rs`) does everything
//! for the keys of one part, on a thread of its own. What a node decides, such as its layout, exists once ([`GlobalState`]). Lanes read it,
//! and it changes only while no lane works (`global.rs`). So a step of the whole node is one step for all lanes, and none ever sees
//! half a layout or half a loss. Such steps are rare: hellos, gossip, layouts, and questions of operators.

use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use gramme_api::{ClientRequest, Stats, shard_of};
use gramme_cluster::ClusterState;
use gramme_object::Key;
use gramme_ring::{Layout, NodeId, PartitionId, Partitioner};
use gramme_step::{Effect, Input, Now, RequestId, shard_for};
use gramme_wire::PeerMessage;

use crate::global::GlobalStep;
use crate::rebalance::consensus::LayoutConsensus;
use crate::rebalance::plan::PlanManager;
use crate::rebalance::transfers::Transfers;
use crate::shard::Shard;

/// A panic may leave half a layout, or a batch that was never handed to the log.
const POISONED: &str = "no lane goes on after one has panicked";

/// What exists once for each node.
#[derive(Debug)]
pub(crate) struct GlobalState {
    pub(crate) cluster: ClusterState,
    pub(crate) transfers: Transfers,
    pub(crate) plan_manager: PlanManager,
    pub(crate) consensus: LayoutConsensus,
}

/// One node, which the threads of its lanes share. See the crate's documentation.
#[derive(Debug)]
pub struct Replica {
    local_id: NodeId,
    partitioner: Partitioner,
    /// 2^`bits` lanes share the ring.
    shard_bits: u8,
    global_state: RwLock<GlobalState>,
    shards: Vec<Mutex<Shard>>,
}

impl Replica {
    pub(crate) fn new(partitioner: Partitioner, global_state: GlobalState, shards: Vec<Shard>) -> Self {
        let (local_id, shard_bits) = (shards[0].cx.local_id(), shards[0].cx.shard_range.depth);
        let shards = shards.into_iter().map(Mutex::new).collect();
        Self { local_id, partitioner, shard_bits, global_state: RwLock::new(global_state), shards }
    }

    /// How many lanes there are.
    #[must_use]
    pub const fn shards(&self) -> usize {
        self.shards.len()
    }

    /// Lets a lane work. The others wait while lane 0 acts for the whole node, so nothing else may be asked of the replica before
    /// the turn ends.
    #[must_use]
    pub const fn lock_shard(&self, shard: usize) -> ShardGuard<'_> {
        ShardGuard { replica: self, shard_index: shard, lock_state: LockState::Unlocked }
    }

    /// The lane that a client's request must go to.
    #[must_use]
    pub fn shard_of(&self, request: &ClientRequest) -> usize {
        let for_partition = |partition| shard_of(partition, self.shard_bits);
        let for_key = |key: &Key| {
            for_partition(PartitionId::from_hash(self.partitioner.hash(key.partition_key()), self.shard_bits))
        };
        match request {
            _ if self.shard_bits == 0 => 0,
            ClientRequest::Get(get) => for_key(&get.key),
            ClientRequest::Put(put) => for_key(&put.key),
            ClientRequest::Range(page) => for_key(&page.prefix),
            ClientRequest::Explain { key, .. } => for_key(key),
            ClientRequest::ListKeys(keys) => keys
                .after
                .as_ref()
                .map_or(0, |cursor| for_partition(PartitionId::from_hash(cursor.hash, self.shard_bits))),
            ClientRequest::Leaves { partition, .. } | ClientRequest::ExportRange { partition, .. } => {
                for_partition(*partition)
            }
            _ => 0,
        }
    }

    /// The lane that a message from another node should go to. Any other one passes it on.
    #[must_use]
    pub fn shard_for(&self, id: RequestId, message: &PeerMessage) -> usize {
        shard_for(self.shard_bits, id, message)
    }

    fn read(&self) -> RwLockReadGuard<'_, GlobalState> {
        self.global_state.read().expect(POISONED)
    }

    fn shard(&self, shard: usize) -> MutexGuard<'_, Shard> {
        self.shards[shard].lock().expect(POISONED)
    }

    /// Waits until no lane works.
    fn lock_all(&self) -> AllShardsGuard<'_> {
        let global_state = self.global_state.write().expect(POISONED);
        AllShardsGuard {
            global_state,
            shards: (0..self.shards.len()).map(|shard| self.shard(shard)).collect(),
        }
    }

    /// Whether enough owners of each partition can be reached and count for R and W of the type `default`, usually a quorum.
    /// O(partitions).
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.lock_all().global().is_ready()
    }

    /// The counters of all lanes.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let per_shard: Vec<Stats> = (0..self.shards.len()).map(|shard| self.shard(shard).cx.stats).collect();
        let mut all = Stats::default();
        per_shard.iter().for_each(|stats| all.add(stats));
        let slowest = per_shard.iter().map(|stats| stats.disk_latency_p99_us).max();
        let scrubs = per_shard.iter().map(|stats| stats.scrubs).min().unwrap_or_default();
        Stats { scrubs, disk_latency_p99_us: slowest.unwrap_or_default(), ..all }
    }

    /// This node.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.local_id
    }

    /// The layout in force.
    #[must_use]
    pub fn layout(&self) -> Arc<Layout> {
        self.read().cluster.map.shared_layout()
    }

    /// The layout in force, if it is on the disk.
    #[must_use]
    pub fn stored_layout(&self) -> Option<Arc<Layout>> {
        let global_state = self.read();
        let layout = global_state.cluster.map.shared_layout();
        Some(layout).filter(|layout| global_state.cluster.layouts.fenced() == layout.id())
    }

    /// Which start of this node this is.
    #[must_use]
    pub fn boot(&self) -> u64 {
        self.shard(0).cx.boot
    }

    /// How many client requests are under way, including those that are answered and still listen for late replies.
    #[must_use]
    pub fn requests_in_flight(&self) -> usize {
        (0..self.shards.len()).map(|shard| self.shard(shard).coordinator.in_flight()).sum()
    }
}

/// All lanes and what they share, held by one thread.
#[derive(Debug)]
struct AllShardsGuard<'a> {
    global_state: RwLockWriteGuard<'a, GlobalState>,
    shards: Vec<MutexGuard<'a, Shard>>,
}

impl AllShardsGuard<'_> {
    fn global(&mut self) -> GlobalStep<'_> {
        let GlobalState { cluster, transfers, plan_manager, consensus } = &mut *self.global_state;
        let (shard, others) =
            self.shards.split_first_mut().unwrap_or_else(|| unreachable!("there is a lane"));
        GlobalStep {
            cluster,
            transfers,
            plan_manager,
            consensus,
            shard,
            other_shards: others.iter_mut().map(|other| &mut **other).collect(),
        }
    }
}

/// The work of one lane, for as long as this exists.
#[derive(Debug)]
pub struct ShardGuard<'a> {
    replica: &'a Replica,
    shard_index: usize,
    lock_state: LockState<'a>,
}

#[derive(Debug)]
enum LockState<'a> {
    Unlocked,
    Shard(RwLockReadGuard<'a, GlobalState>, MutexGuard<'a, Shard>),
    AllShardsGuard(AllShardsGuard<'a>),
}

impl ShardGuard<'_> {
    /// What the last [`Input::Timer`] was for.
    #[must_use]
    pub fn last_timers(&self) -> String {
        match &self.lock_state {
            LockState::Unlocked => String::new(),
            LockState::Shard(_, shard) => shard.cx.timers.last(),
            LockState::AllShardsGuard(all) => all.shards[self.shard_index].cx.timers.last(),
        }
    }

    /// Whether the last step was one of the whole node. No other lane works until the next step, or the end of the turn.
    #[must_use]
    pub const fn is_global(&self) -> bool {
        matches!(self.lock_state, LockState::AllShardsGuard(_))
    }

    /// Handles one input at `now`, and appends the effects to `out`. Commits must reach the log in the order of their steps: all of
    /// them before the turn ends, and before the next step if it [holds all](Self::is_global) lanes.
    ///
    /// Messages may come in at any lane. Clients' requests go to that of [`Replica::shard_of`], and the answers to a lane's effects
    /// to that lane. Everything else is for lane 0.
    pub fn step(&mut self, now: Now, input: Input, out: &mut Vec<Effect>) {
        let replica = self.replica;
        if !matches!(self.lock_state, LockState::Shard(..)) {
            // What was held is let go first.
            self.lock_state = LockState::Unlocked;
            self.lock_state = LockState::Shard(replica.read(), replica.shard(self.shard_index));
        }
        let LockState::Shard(global_state, shard) = &mut self.lock_state else { return };
        shard.step(&global_state.cluster, now, input, out);
        if shard.cx.tasks.is_empty() {
            return;
        }
        if self.shard_index > 0 {
            return shard.forward_tasks(out);
        }
        self.lock_state = LockState::Unlocked;
        let mut all = replica.lock_all();
        all.global().step(now, out);
        self.lock_state = LockState::AllShardsGuard(all);
    }
}
