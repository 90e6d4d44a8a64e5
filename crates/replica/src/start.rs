//! Starts a replica from its stored state. Every run begins a new actor epoch on each partition.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gramme_api::{HintBacklog, MAX_SHARDS, NodeTooOld, leaf_bits, shard_of};
use gramme_base::{Codec, DecodeError, NewerFormatError, planted};
use gramme_cluster::{
    Buckets, ClusterState, LAYOUT, Members, PROPERTIES, PROVISIONAL_DELAY_US, PartitionMap, RollbackDetector,
    SiteReports,
};
use gramme_coordinator::InFlightMemory;
use gramme_merkle::{Leaf, Tree};
use gramme_quorum::ActorEpoch;
use gramme_repair::Scrub;
use gramme_ring::{KeyHash, Layout, NodeId, PartitionId};
use gramme_shard::{
    BOOT, DATA_LOSS, DataLossState, HINTS, HintTotals, MAX_EPOCHS_PER_RUN, NewEpoch, Partition,
    RecoveredState, Role, ShardIndexes, ShardStore, load_hint_totals, load_retired_actors,
};
use gramme_step::{
    BatchOp, Config, Effect, MetaRecords, Now, StepContext, StoredPartition, StoredState, Timer, WriteWaiter,
    record_version,
};
use gramme_vclock::Actor;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

use crate::global::GlobalStep;
use crate::indexes::load_builds;
use crate::rebalance::consensus::LayoutConsensus;
use crate::rebalance::plan::PlanManager;
use crate::rebalance::transfers::Transfers;
use crate::replica::{GlobalState, Replica};
use crate::shard::Shard;

/// Error returned if a replica cannot start. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// A stored record is intact, but needs a newer version of Gramme.
    #[error(transparent)]
    NewerFormat(#[from] NewerFormatError),
    /// A stored record is corrupt.
    #[error("the stored record of {what} cannot be used: {error}")]
    Record { what: String, error: DecodeError },
    /// The node cannot start because its storage contains a partition that is not in the cluster layout,
    /// which indicates data from another cluster.
    #[error(
        "the store contains partition {0}, which is not in the layout; the data directory and the ring \
         file belong to different clusters"
    )]
    Foreign(PartitionId),
    /// The stored or the configured layout has a cluster version that this node does not support.
    #[error("the node cannot start")]
    TooOld(#[from] NodeTooOld),
}

impl Replica {
    /// Starts a replica from its stored state.
    ///
    /// `seed` must be different for every run, because actor IDs are derived from it.
    ///
    /// # Errors
    ///
    /// Returns [`StartError`] if a stored record cannot be used, or if the node does not support the cluster version.
    pub fn start(
        mut config: Config,
        mut recovered: StoredState,
        seed: [u8; 32],
        now: Now,
        out: &mut Vec<Effect>,
    ) -> Result<Self, StartError> {
        // This includes records of kinds that this version does not know, and would otherwise ignore.
        for (name, value) in &recovered.meta {
            let what = format!("the stored record {}", name.escape_ascii());
            NewerFormatError::check_version(what, record_version(value), config.supported_version)?;
        }
        let mut rng = ChaCha8Rng::from_seed(seed);
        let last =
            BOOT.find(&recovered.meta).map_err(corrupt_record("the last boot time"))?.unwrap_or_default();
        let boot = now.wall_clock_us.max(last + MAX_EPOCHS_PER_RUN);
        let stored = LAYOUT.find(&recovered.meta).map_err(corrupt_record("the layout"))?;
        if let Some(stored) = stored.filter(|stored| stored.id() > config.layout.id()) {
            config.layout = stored;
        }
        NodeTooOld::check(config.layout.cluster_version(), config.supported_version)?;
        let outdated = split_outdated(&config.layout, &mut recovered);
        let is_lost = recovered.is_lost || !outdated.is_empty();
        let meta = &recovered.meta;
        let partitions = open_partitions(&config, &recovered, &mut rng, boot)?;
        let partitioner = config.partitioner.clone();
        let map = PartitionMap::new(config.layout.clone(), partitioner.clone());
        let rollback_detector = RollbackDetector::new(&map, &recovered, rng.random())
            .map_err(corrupt_record("the timeline history"))?;
        let RecoveredHints { hint_backlogs: hints, lost: hints_lost, rows: hint_rows } =
            recover_hints(&recovered)?;
        let retired_actors = load_retired_actors(meta).map_err(corrupt_record("the retired actors"))?;
        let members =
            Members::new(&config, meta, boot, rng.random()).map_err(corrupt_record("the cluster members"))?;
        let consensus = LayoutConsensus::new(meta).map_err(corrupt_record("the Paxos acceptor state"))?;
        let mut buckets = Buckets::from_meta(meta, config.supported_version)
            .map_err(corrupt_record("the bucket properties"))?;
        // An initial member knows that there are no users yet. A node that joins or has lost its disk must
        // receive the users first.
        let is_bootstrap = last == 0 && !is_lost && !config.is_lost && config.layout.is_member(config.node);
        let user_rows = add_user_records(&mut buckets, is_bootstrap, config.has_had_users);
        let site_reports = SiteReports::load(meta).map_err(corrupt_record("the times of other sites"))?;
        let mut cluster =
            ClusterState::new(config.node, map, buckets, rollback_detector, members, site_reports);
        cluster.clock.load_stored_time(meta, last).map_err(corrupt_record("the last known time"))?;
        // If the record is corrupt, assume that votes were lost.
        let data_loss = match DATA_LOSS.find(meta) {
            Err(error @ DecodeError::UnsupportedVersion(_)) => {
                return Err(corrupt_record("the data loss")(error));
            }
            found => found.unwrap_or(Some(DataLossState::DataAndVotes)).unwrap_or_default(),
        };
        let layout = (!outdated.is_empty()).then(|| LAYOUT.row(cluster.map.layout()));
        let split = outdated.into_iter().map(|partition| BatchOp::Split { partition });
        let mut corrections: Vec<_> =
            hint_rows.into_iter().chain(split).chain(layout).chain(user_rows).collect();
        let state = RecoveredState { partitions, hints, retired_actors, data_loss };
        let builds = load_builds(meta).map_err(corrupt_record("the index builds"))?;
        let mut shards = create_shards(config, state, meta, now, boot, seed)?;
        shards[0].cx.stats.hints_lost = hints_lost;
        shards[0].cx.stats.partitions_corrupt =
            recovered.partitions.values().filter(|row| row.is_corrupt).count() as u64;
        let mut transfers = Transfers::default();
        let mut plan_manager = PlanManager::default();
        let mut consensus = consensus;
        let (shard, others) =
            shards.split_first_mut().unwrap_or_else(|| unreachable!("a node has at least one shard"));
        let mut global = GlobalStep {
            cluster: &mut cluster,
            transfers: &mut transfers,
            plan_manager: &mut plan_manager,
            consensus: &mut consensus,
            shard,
            other_shards: others.iter_mut().collect(),
        };
        corrections.extend(global.resume_builds(&builds, recovered.has_losses));
        global.initialize(is_lost, corrections);
        global.step(now, out);
        Ok(Self::new(partitioner, GlobalState { cluster, transfers, plan_manager, consensus }, shards))
    }
}

/// Returns `true` if the stored metadata record `name` is kept when records may be missing or out of date.
///
/// Users and bucket properties have versions, so newer copies on other nodes replace them. The users marker is not kept.
/// The node therefore authorizes nobody until another node has sent its records, or an operator has accepted the loss.
#[must_use]
pub fn tolerates_loss(name: &[u8]) -> bool {
    PROPERTIES.subject_of(name).is_some_and(|scope| scope != Buckets::users_marker().scope.to_bytes())
}

/// Adds the user records that a node creates by itself, and returns their rows.
fn add_user_records(buckets: &mut Buckets, is_bootstrap: bool, has_had_users: bool) -> Vec<BatchOp> {
    let records =
        [buckets.require_credentials().filter(|_| has_had_users), is_bootstrap.then(Buckets::users_marker)];
    for record in records.iter().flatten() {
        buckets.apply(record.clone());
    }
    records.iter().flatten().map(|record| PROPERTIES.keyed_row(&record.scope, record)).collect()
}

/// Creates the shards, each with the recovered state for its range of the ring.
fn create_shards(
    config: Config,
    state: RecoveredState,
    meta: &MetaRecords,
    now: Now,
    boot: u64,
    seed: [u8; 32],
) -> Result<Vec<Shard>, StartError> {
    let initial_depth = config.layout.depth() - config.layout.splits();
    let bits = (config.shard_count.clamp(1, MAX_SHARDS).ilog2() as u8).min(initial_depth);
    // Use separate random streams, because the hash seeds in `secret` must not be exposed.
    let stream = |number| {
        let mut rng = ChaCha8Rng::from_seed(seed);
        rng.set_stream(number);
        rng
    };
    let mut secret = stream(1);
    let memory = InFlightMemory::default();
    let config = Arc::new(config);
    // If the clock is behind, all runs that find the same record have the same boot time. That happens in a copy of the
    // directory, and after a run that ended before its record was durable.
    let process = boot + stream(u64::MAX).random_range(..MAX_EPOCHS_PER_RUN);
    let RecoveredState { mut partitions, mut hints, mut retired_actors, data_loss } = state;
    let open = |prefix| {
        let is_here = |partition: PartitionId| shard_of(partition, bits) == prefix as usize;
        let state = RecoveredState {
            partitions: partitions.extract_if(.., |id, _| is_here(*id)).collect(),
            hints: hints.extract_if(.., |(_, at), _| u32::from(*at >> (4 - bits)) == prefix).collect(),
            retired_actors: retired_actors.extract_if(.., |id, _| is_here(*id)).collect(),
            data_loss,
        };
        let shard_range = PartitionId { prefix, depth: bits };
        let rng = stream(2 + u64::from(prefix));
        let mut cx = StepContext::new(shard_range, Arc::clone(&config), now, boot, process, rng);
        let actor_epoch = ActorEpoch { actor: Some(Actor(cx.random())), started_at_us: boot };
        let indexes =
            ShardIndexes::load(meta, shard_range).map_err(corrupt_record("the progress of index builds"))?;
        let store =
            ShardStore::new(cx.local_id(), &config.layout, state, indexes, actor_epoch, secret.random());
        let scrub = Scrub::load(meta, shard_range).map_err(corrupt_record("the position of the scrub"))?;
        Ok(Shard::new(cx, store, scrub, memory.clone()))
    };
    (0..1 << bits).map(open).collect()
}

impl GlobalStep<'_> {
    fn initialize(&mut self, is_lost: bool, corrections: Vec<BatchOp>) {
        let Self { cluster, shard: Shard { cx, store, .. }, .. } = self;
        cluster.publish_to_runtime(cx);
        let mut rows = vec![BOOT.row(&cx.boot), cluster.rollback_detector.record()];
        rows.extend(cluster.members.start_gossip(cx, &mut cluster.peers));
        rows.extend(corrections);
        let has_lost = is_lost || cx.config.is_lost && !store.has_ever_lost_data() && !planted!(ServeOldRing);
        self.for_each_shard(|_, shard| rows.extend(shard.store.initialize(&mut shard.cx)));
        self.commit(rows, WriteWaiter::None);
        if has_lost {
            let record = self.cluster.rollback_detector.record();
            self.on_data_loss(record, 0);
        }
        // A partition without other owners is verified immediately.
        self.verify_partitions();
        self.propagate_eligibility();
        self.transfers.on_layout(&mut self.shard.cx);
        let now = self.shard.cx.now.monotonic;
        self.shard.cx.timers.set(now, Timer::Heartbeat);
        self.shard.cx.timers.set(now, Timer::Throttle);
        if self.cluster.rollback_detector.has_known_peers() {
            self.shard.cx.timers.set(now + PROVISIONAL_DELAY_US, Timer::Provisional);
        }
        self.for_each_shard(|cluster, shard| {
            shard.on_layout(cluster, &[], false);
            shard.on_fenced(cluster);
            for timer in [Timer::HandoffRound, Timer::Gc] {
                shard.cx.timers.set(now, timer);
            }
        });
    }
}

fn corrupt_record(what: &str) -> impl Fn(DecodeError) -> StartError {
    move |error| match error {
        DecodeError::UnsupportedVersion(_) => {
            NewerFormatError::new(format!("the stored record of {what}")).into()
        }
        _ => StartError::Record { what: what.to_owned(), error },
    }
}

/// The per-target totals of stored hinted-handoff writes, as reconciled with storage at startup.
#[derive(Default)]
struct RecoveredHints {
    hint_backlogs: HintTotals,
    /// The number of hinted-handoff writes that the stored totals count but that were not found in storage at
    /// startup.
    lost: u64,
    /// The storage rows that hold the corrected hint totals, which the node may rely on after its next
    /// restart.
    rows: Vec<BatchOp>,
}

/// Reconciles the stored hint totals with the hints found in storage.
///
/// Missing hints cannot be restored locally, and each was only one of several replicas, so the backlog is
/// reset to the hints that were found.
fn recover_hints(recovered: &StoredState) -> Result<RecoveredHints, StartError> {
    let stored = load_hint_totals(&recovered.meta).map_err(corrupt_record("the hint totals"))?;
    let Some(hints) = &recovered.hints else {
        return Ok(RecoveredHints { hint_backlogs: stored, ..RecoveredHints::default() });
    };
    let found = |target: &(NodeId, u8)| hints.get(target).copied().unwrap_or_default();
    let lost =
        stored.iter().map(|(target, stored)| stored.summary.count.saturating_sub(found(target).count)).sum();
    let bytes = |target: &(NodeId, u8)| stored.get(target).map_or(0, |stored| stored.bytes);
    let all = hints.iter().filter(|(_, found)| found.count > 0);
    let all = all.map(|(target, &summary)| (*target, HintBacklog { summary, bytes: bytes(target) }));
    let hint_backlogs: BTreeMap<_, _> = all.collect();
    let targets: BTreeSet<&(NodeId, u8)> = stored.keys().chain(hint_backlogs.keys()).collect();
    let row = |target: &(NodeId, u8)| {
        HINTS.keyed_row(target, &hint_backlogs.get(target).copied().unwrap_or_default())
    };
    let rows = targets.into_iter().map(row).collect();
    Ok(RecoveredHints { hint_backlogs, lost, rows })
}

/// At startup, splits the stored partitions that the cluster layout has already split, marks their children
/// as corrupt, and returns the parents.
///
/// This happens if the store is an old copy or has lost its most recent writes. The child partitions are
/// marked as corrupt.
fn split_outdated(layout: &Layout, recovered: &mut StoredState) -> Vec<PartitionId> {
    let is_outdated = |(id, row): &(&PartitionId, &StoredPartition)| {
        !row.record.is_empty() && id.depth < layout.depth() && layout.assignment(**id).is_none()
    };
    let outdated: Vec<_> = recovered.partitions.iter().filter(is_outdated).map(|(id, _)| *id).collect();
    for parent in &outdated {
        let row = recovered.partitions.entry(*parent).or_default();
        let record = std::mem::take(&mut row.record);
        let deltas = std::mem::take(&mut row.deltas);
        for child in layout
            .partitions()
            .filter(|child| PartitionId::from_hash(KeyHash(child.range().0), parent.depth) == *parent)
        {
            let mut total = Leaf::default();
            for (_, leaf) in recovered.leaves(child, leaf_bits(layout)) {
                total.add(leaf);
            }
            let row = recovered.partitions.entry(child).or_default();
            row.total = total;
            row.record = record.clone();
            row.deltas = deltas.clone();
            row.is_corrupt = true;
        }
    }
    outdated
}

fn open_partitions(
    config: &Config,
    recovered: &StoredState,
    rng: &mut ChaCha8Rng,
    started_at_us: u64,
) -> Result<BTreeMap<PartitionId, Partition>, StartError> {
    let is_owned = |id: &PartitionId| config.layout.is_any_owner(*id, config.node);
    let leaf_bits = leaf_bits(&config.layout);
    // A partition that was split has no record left, only leaves.
    let is_foreign = |(id, stored): &(&PartitionId, &StoredPartition)| {
        config.layout.assignment(**id).is_none() && !stored.record.is_empty()
    };
    if let Some((foreign, _)) = recovered.partitions.iter().find(is_foreign) {
        return Err(StartError::Foreign(*foreign));
    }
    let empty = StoredPartition::default();
    let open = |id: PartitionId| {
        let stored = recovered.partitions.get(&id).unwrap_or(&empty);
        let new_epoch = NewEpoch { actor: Actor(rng.random()), disk_id: rng.random(), started_at_us };
        let mut tree = Tree::new(leaf_bits);
        for (number, leaf) in recovered.leaves(id, leaf_bits) {
            tree.set_leaf(number, leaf);
        }
        let created = Partition::open(id, stored, tree, new_epoch);
        let mut created = created.map_err(corrupt_record(&format!("partition {id}")))?;
        // Other nodes may have been owners when the record was stored.
        created.retain_owner_epochs(|node| config.layout.is_any_owner(id, node));
        // A row without versions is counted only in the byte total.
        let has_rows = created.total().count > 0 || created.bytes() != 0;
        match (is_owned(&id), created.role()) {
            (true, Role::Former) => created.set_role(Role::Owner),
            (false, Role::Owner | Role::Former) if has_rows => created.set_role(Role::Former),
            // There is nothing to drain.
            (false, _) => created.set_role(Role::Dropping),
            _ => false,
        };
        Ok((id, created))
    };
    let all = config.layout.partitions().filter(|id| is_owned(id) || recovered.partitions.contains_key(id));
    let is_present = |(id, created): &(PartitionId, Partition)| is_owned(id) || !created.is_dropped();
    all.map(open).filter(|created| created.as_ref().map_or(true, is_present)).collect()
}
