//! The node state machine that the driver runs: a set of shards, each with its own key range, and the
//! node-wide state.
//!
//! One thread cannot use a sixteen-core machine. The ring is therefore divided into equal ranges, and each
//! shard (`shard.rs`) does all the work for the keys in one range, in parallel with the other shards.
//! Node-wide state, such as the layout, exists once ([`GlobalState`]). Shards read it, and it changes only
//! while all shards are locked (`global.rs`). A global step is thus atomic for all shards, and no shard ever
//! sees a partially applied layout or data loss. Global steps are rare: they handle heartbeats, gossip,
//! layouts and operator requests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use gramme_api::{ClientRequest, Stats, shard_of};
use gramme_base::{ClusterVersion, debug_panic};
use gramme_cluster::ClusterState;
use gramme_cluster::NodeTotals;
use gramme_object::Key;
use gramme_ring::{Layout, NodeId, PartitionId, Partitioner};
use gramme_shard::{Build, Directory};
use gramme_step::{Effect, Input, Now, RequestId, shard_for};
use gramme_wire::PeerMessage;

use crate::global::GlobalStep;
use crate::rebalance::consensus::LayoutConsensus;
use crate::rebalance::plan::PlanManager;
use crate::rebalance::transfers::Transfers;
use crate::shard::Shard;

/// The maximum time for which a node that is stopping or being removed waits for its requests, in microseconds.
pub const HANDOVER_TIMEOUT_US: u64 = 10_000_000;

/// The message for a poisoned lock. A panic may leave a partially applied layout, or a batch that never
/// reached the log.
const POISONED: &str = "lock poisoned by a panic in another shard";

/// Node-wide state that is shared by all shards.
#[derive(Debug)]
pub(crate) struct GlobalState {
    pub(crate) cluster: ClusterState,
    pub(crate) transfers: Transfers,
    pub(crate) plan_manager: PlanManager,
    pub(crate) consensus: LayoutConsensus,
}

/// The state machine of one node, shared by the worker threads that run its shards.
///
/// See the crate documentation for an overview.
#[derive(Debug)]
pub struct Replica {
    local_id: NodeId,
    supported_version: ClusterVersion,
    partitioner: Partitioner,
    /// The base-2 logarithm of the number of shards.
    shard_bits: u8,
    global_state: RwLock<GlobalState>,
    shards: Vec<Mutex<Shard>>,
}

impl Replica {
    pub(crate) fn new(partitioner: Partitioner, global_state: GlobalState, shards: Vec<Shard>) -> Self {
        let local_id = shards[0].cx.local_id();
        let shard_bits = shards[0].cx.shard_range.depth;
        let supported_version = shards[0].cx.config.supported_version;
        let shards = shards.into_iter().map(Mutex::new).collect();
        Self {
            local_id,
            supported_version,
            partitioner,
            shard_bits,
            global_state: RwLock::new(global_state),
            shards,
        }
    }

    /// Returns the highest cluster version whose messages this node can read.
    #[must_use]
    pub const fn supported_version(&self) -> ClusterVersion {
        self.supported_version
    }

    /// Returns the number of shards.
    #[must_use]
    pub const fn shards(&self) -> usize {
        self.shards.len()
    }

    /// Returns a guard for running state machine steps on one of the node's shards, which acquires its locks
    /// when a step runs.
    ///
    /// The guard may hold the locks of all shards after a global step, so do not call other methods of the
    /// replica until it is dropped.
    #[must_use]
    pub const fn lock_shard(&self, shard: usize) -> ShardGuard<'_> {
        ShardGuard { replica: self, shard_index: shard, lock_state: LockState::Unlocked }
    }

    /// Returns the index of the shard that must handle a client request.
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
            ClientRequest::Lock(lock) => lock.keys.first().map_or(0, |(key, _)| for_key(key)),
            ClientRequest::Unlock(unlock) => RequestId(unlock.set).shard(self.shard_bits),
            ClientRequest::Range(page) => for_key(&page.prefix),
            ClientRequest::Watch(watch) => for_key(&watch.key),
            ClientRequest::Explain { key, .. } => for_key(key),
            ClientRequest::ListKeys(keys) => keys
                .after
                .as_ref()
                .map_or(0, |cursor| for_partition(PartitionId::from_hash(cursor.hash, self.shard_bits))),
            ClientRequest::IndexQuery(query) => {
                // Any shard can coordinate a query, but that of a key group reads all of its candidates itself.
                let name = query.group.as_ref().or(query.after.as_ref());
                let name = name.or_else(|| query.conditions.first().map(gramme_index::Condition::operand));
                name.and_then(|name| query.index.key(name).ok()).map_or(0, |key| for_key(&key))
            }
            ClientRequest::Leaves { partition, .. } | ClientRequest::ExportRange { partition, .. } => {
                for_partition(*partition)
            }
            ClientRequest::Properties(..)
            | ClientRequest::SetProperties { .. }
            | ClientRequest::AllProperties
            | ClientRequest::Status
            | ClientRequest::RecoveryStatus
            | ClientRequest::AcceptDataLoss
            | ClientRequest::AddJoinedNode { .. }
            | ClientRequest::SetMetadata(..)
            | ClientRequest::Plan(..)
            | ClientRequest::EstimateDataLoss(..)
            | ClientRequest::Ring
            | ClientRequest::PauseTransfers(..)
            | ClientRequest::Transfers => 0,
        }
    }

    /// Returns the index of the shard that should handle a peer message. Any other shard forwards the
    /// message.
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

    /// Locks all shards and the global state, waiting for running steps to finish.
    fn lock_all(&self) -> AllShardsGuard<'_> {
        let global_state = self.global_state.write().expect(POISONED);
        AllShardsGuard {
            global_state,
            shards: (0..self.shards.len()).map(|shard| self.shard(shard)).collect(),
        }
    }

    /// Returns `true` if every partition has enough reachable, quorum-eligible owners to serve requests.
    ///
    /// The threshold is the R and W of the `default` bucket type, usually a majority. If it is 1, a provisional
    /// replica is enough. Takes O(partitions) time.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.lock_all().global().is_ready()
    }

    /// Returns `true` if unverified replicas serve requests by themselves, because no other owner has responded.
    #[must_use]
    pub fn has_provisional_replicas(&self) -> bool {
        self.lock_all().global().has_provisional_replicas()
    }

    /// Returns `true` if every other member has recently reported that all its partitions count toward quorums.
    #[must_use]
    pub fn are_peers_eligible(&self) -> bool {
        self.lock_all().global().are_peers_eligible()
    }

    /// Returns `true` if another node is stopping, or has stopped and has not reported a new phase since.
    #[must_use]
    pub fn has_peer_in_shutdown(&self) -> bool {
        self.read().cluster.coordination.has_peer_in_shutdown()
    }

    /// Returns `true` if this node considers all other members alive.
    #[must_use]
    pub fn are_peers_alive(&self) -> bool {
        let cluster = &self.read().cluster;
        cluster.map.others(self.id()).all(|other| cluster.link(other).is_alive())
    }

    /// Returns the sums over all shards.
    #[must_use]
    pub fn totals(&self) -> NodeTotals {
        self.lock_all().global().totals()
    }

    /// Returns the amount of data that the node's store must keep.
    #[must_use]
    pub fn live_data(&self) -> LiveData {
        let mut live = LiveData::default();
        for shard in (0..self.shards.len()).map(|shard| self.shard(shard)) {
            let counts = shard.store.counts();
            live.objects += counts.keys;
            live.object_bytes += counts.object_bytes();
            for backlog in shard.store.hint_backlogs().values() {
                live.objects += backlog.summary.count;
                live.object_bytes += backlog.bytes;
            }
            let indexes = shard.store.indexes.total_size();
            live.index_rows += indexes.rows;
            live.index_bytes += indexes.bytes;
        }
        live
    }

    /// Returns the highest rate of background work that the operator allows, in bytes per second.
    #[must_use]
    pub fn max_background_rate(&self) -> u64 {
        self.shard(0).cx.budget.throttle.max_rate()
    }

    /// Returns the members to which clients can connect, and their health.
    #[must_use]
    pub fn client_routes(&self) -> crate::ClientRoutes {
        self.lock_all().global().client_routes()
    }

    /// Returns the metadata that each member has published through gossip.
    #[must_use]
    pub fn member_metadata(&self) -> BTreeMap<NodeId, Bytes> {
        self.read().cluster.members.metadata()
    }

    /// Returns the statistics aggregated over all shards.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let per_shard: Vec<Stats> = (0..self.shards.len()).map(|shard| self.shard(shard).cx.stats).collect();
        let mut all = Stats::default();
        for stats in &per_shard {
            all.add(stats);
        }
        let scrubs = per_shard.iter().map(|stats| stats.scrubs).min().unwrap_or_default();
        let gc_lag_us = per_shard.iter().map(|stats| stats.gc_lag_us).max().unwrap_or_default();
        Stats { scrubs, gc_lag_us, ..all }
    }

    /// Returns the number of milliseconds to add to this node's clock to get the cluster's time. This is 0
    /// unless the clock is skewed against most other nodes.
    #[must_use]
    pub fn clock_correction_ms(&self, now: Now) -> i64 {
        self.read().cluster.clock.now_ms(now).wrapping_sub(now.wall_clock_us / 1_000).cast_signed()
    }

    /// Returns the difference between this node's clock and the median of its peers' clocks in microseconds, or 0 before
    /// the first heartbeat.
    #[must_use]
    pub fn clock_skew_us(&self, now: Now) -> u64 {
        self.read().cluster.clock.local_offset(now).map_or(0, i64::unsigned_abs)
    }

    /// Returns the round trip to the farthest member that is alive, in microseconds and up to one second.
    #[must_use]
    pub fn max_round_trip_us(&self) -> u64 {
        self.read().cluster.max_round_trip_us()
    }

    /// Returns this node's ID.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.local_id
    }

    /// Returns the current cluster layout, which lists the members and the owners of each partition.
    #[must_use]
    pub fn layout(&self) -> Arc<Layout> {
        self.read().cluster.map.shared_layout()
    }

    /// Returns this node's builds of secondary indexes.
    #[must_use]
    pub fn index_builds(&self) -> Vec<Build> {
        self.shard(0).store.indexes.builds().cloned().collect()
    }

    /// Returns this node's build of the key directory.
    #[must_use]
    pub fn directory(&self) -> Option<Directory> {
        self.shard(0).store.indexes.directory()
    }

    /// Returns the current layout, or `None` if it is not durable yet.
    #[must_use]
    pub fn stored_layout(&self) -> Option<Arc<Layout>> {
        let global_state = self.read();
        let layout = global_state.cluster.map.shared_layout();
        Some(layout).filter(|layout| global_state.cluster.layouts.fenced() == layout.id())
    }

    /// Returns the boot time that identifies this node's current run.
    #[must_use]
    pub fn boot(&self) -> u64 {
        self.shard(0).cx.boot
    }

    /// Returns the digest of the bucket properties, which nodes compare in their heartbeats.
    #[must_use]
    pub fn properties_digest(&self) -> u64 {
        self.read().cluster.buckets.digest()
    }

    /// Returns the ID of this process, which peers echo in their heartbeats.
    #[must_use]
    pub fn process(&self) -> u64 {
        self.shard(0).cx.process
    }

    /// Returns the number of in-flight client requests, including requests that have responded and are
    /// waiting for late replies.
    #[must_use]
    pub fn requests_in_flight(&self) -> usize {
        (0..self.shards.len()).map(|shard| self.shard(shard).coordinator.in_flight()).sum()
    }

    /// Returns `true` if the node has received [`Input::Stop`], and can now exit without failing a request.
    #[must_use]
    pub fn has_handed_over(&self) -> bool {
        let mut all = self.lock_all();
        let global = all.global();
        global.cluster.coordination.has_handed_over(&global.shard.cx)
            && global.shards().all(|shard| shard.coordinator.in_flight() == 0)
    }

    /// Asserts that the node is idle. Tests call this once the deadlines of all requests have passed.
    ///
    /// # Panics
    /// Panics if a request, or a request's timer, lock or memory, remains.
    pub fn assert_idle(&self) {
        for shard in (0..self.shards.len()).map(|shard| self.shard(shard)) {
            shard.coordinator.assert_idle(&shard.cx);
        }
    }
}

/// The amount of data that a node's store must keep, without the overhead of its engine.
#[derive(Clone, Copy, Debug, Default)]
pub struct LiveData {
    /// The number of keys and hints.
    pub objects: u64,
    pub object_bytes: u64,
    /// The estimated number of rows of secondary indexes.
    pub index_rows: u64,
    pub index_bytes: u64,
}

/// A guard that holds the locks of all shards and of the global state.
#[derive(Debug)]
struct AllShardsGuard<'a> {
    global_state: RwLockWriteGuard<'a, GlobalState>,
    shards: Vec<MutexGuard<'a, Shard>>,
}

impl AllShardsGuard<'_> {
    fn global(&mut self) -> GlobalStep<'_> {
        let GlobalState { cluster, transfers, plan_manager, consensus } = &mut *self.global_state;
        let (shard, others) =
            self.shards.split_first_mut().unwrap_or_else(|| unreachable!("a node has at least one shard"));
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

/// A guard for running the state machine steps of one of the node's shards. Its locks are released when it is
/// dropped.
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
    /// Returns a text description of the timers that fired when this shard last handled a timer input.
    #[must_use]
    pub fn last_timers(&self) -> String {
        match &self.lock_state {
            LockState::Unlocked => String::new(),
            LockState::Shard(_, shard) => shard.cx.timers.last(),
            LockState::AllShardsGuard(all) => all.shards[self.shard_index].cx.timers.last(),
        }
    }

    /// Returns `true` if the last state machine step did node-wide work across all shards (a global step).
    ///
    /// In that case all shards stay locked until the next step or until this guard is dropped.
    #[must_use]
    pub const fn is_global(&self) -> bool {
        matches!(self.lock_state, LockState::AllShardsGuard(_))
    }

    /// Handles one input at time `now` and appends the resulting effects to `out`.
    ///
    /// Commits must reach the log in the order of their steps. The caller must submit all of them before
    /// dropping this guard, and before the next step if this step was [global](Self::is_global).
    ///
    /// Peer messages may be passed to any shard. Client requests and their cancellations must go to the shard
    /// given by [`Replica::shard_of`], and the results of a shard's effects must go to that shard. All other
    /// inputs go to shard 0.
    pub fn step(&mut self, now: Now, input: Input, out: &mut Vec<Effect>) {
        let replica = self.replica;
        if !matches!(self.lock_state, LockState::Shard(..)) {
            // Release the held locks first.
            self.lock_state = LockState::Unlocked;
            self.lock_state = LockState::Shard(replica.read(), replica.shard(self.shard_index));
        }
        let LockState::Shard(global_state, shard) = &mut self.lock_state else {
            return debug_panic!("the shard is not locked");
        };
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
