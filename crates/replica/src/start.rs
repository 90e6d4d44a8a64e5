//! Starts a replica from what was stored. Each start begins a new tenure on every partition.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gramme_api::{Backlog, MOST_LANES, lane_of, leaf_bits};
use gramme_base::{DecodeError, planted};
use gramme_cluster::{Buckets, LAYOUT, Lineage, Map, Members, Node, PROPERTIES};
use gramme_coordinator::Memory;
use gramme_merkle::{Leaf, Tree};
use gramme_quorum::Tenure;
use gramme_ring::{KeyHash, Layout, NodeId, PartitionId};
use gramme_shard::{
    BOOT, BORN_LATER, Found, Fresh, HINTS, LOST, Loss, Partition, Role, Shard, Sums, recovered_closed,
    recovered_hints,
};
use gramme_step::{Change, Config, Cx, Effect, Now, Recovered, RecoveredPartition, Timer, Writer};
use gramme_vclock::Actor;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

use crate::shard::Lane;
use crate::rebalance::consensus::Deciding;
use crate::rebalance::plan::Planning;
use crate::rebalance::transfers::Transfers;
use crate::replica::{Head, Replica};
use crate::global::Whole;

/// Why a replica does not start. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// A stored record is damaged, or of a later version.
    #[error("the stored record of {what} cannot be used: {error}")]
    Record { what: String, error: DecodeError },
    /// The store holds a partition that the layout does not know.
    #[error(
        "the store holds partition {0}, which the ring does not know: the directory and the ring file are not of one cluster"
    )]
    Foreign(PartitionId),
}

impl Replica {
    /// Starts on what was stored. `seed` must be different at every start: tenures are drawn from it.
    ///
    /// # Errors
    /// [`StartError`] if a stored record cannot be used.
    pub fn start(
        mut config: Config,
        mut recovered: Recovered,
        seed: [u8; 32],
        now: Now,
        out: &mut Vec<Effect>,
    ) -> Result<Self, StartError> {
        let mut rng = ChaCha8Rng::from_seed(seed);
        let last = BOOT.find(&recovered.meta).map_err(damaged("the last start"))?.unwrap_or_default();
        let boot = now.wall.max(last + BORN_LATER);
        let stored = LAYOUT.find(&recovered.meta).map_err(damaged("the layout"))?;
        if let Some(stored) = stored.filter(|stored| stored.rank() > config.layout.rank()) {
            config.layout = stored;
        }
        let outdated = split_outdated(&config.layout, &mut recovered);
        let is_lost = recovered.is_lost || !outdated.is_empty();
        let meta = &recovered.meta;
        let partitions = begin_partitions(&config, &recovered, &mut rng, boot)?;
        let keyspace = config.keyspace.clone();
        let map = Map::new(config.layout.clone(), keyspace.clone());
        let lineage =
            Lineage::begin(&map, &recovered, rng.random()).map_err(damaged("the directory's starts"))?;
        let FoundHints { backlogs: hints, lost: hints_lost, rows: hint_rows } = find_hints(&recovered)?;
        let closed = recovered_closed(meta).map_err(damaged("closed tenures"))?;
        let members =
            Members::begin(&config, meta, boot, rng.random()).map_err(damaged("the cluster's members"))?;
        let deciding = Deciding::begin(meta).map_err(damaged("its vote"))?;
        let mut buckets = Buckets::recovered(meta).map_err(damaged("the bucket properties"))?;
        // A founder knows that there are no users. A node that joins, or has lost its disk, must receive the users first.
        let founds = last == 0 && !is_lost && !config.is_lost && config.layout.is_member(config.node);
        let first_user = founds.then(Buckets::first_user);
        first_user.iter().cloned().for_each(|first| buckets.apply(first));
        let first_user = first_user.map(|first| PROPERTIES.row_of(&first.scope, &first));
        let mut node = Node::new(map, buckets, lineage, members);
        // If the record is damaged, any vote may be lost.
        let lost = LOST.find(meta).unwrap_or(Some(Loss::Votes)).unwrap_or_default();
        let layout = (!outdated.is_empty()).then(|| LAYOUT.row(node.map.layout()));
        let split = outdated.into_iter().map(|partition| Change::Split { partition });
        let corrections = hint_rows.into_iter().chain(split).chain(layout).chain(first_user).collect();
        let found = Found { partitions, hints, closed, lost };
        let mut lanes = begin_lanes(config, found, now, boot, seed);
        lanes[0].cx.stats.hints_lost = hints_lost;
        lanes[0].cx.stats.partitions_damaged =
            recovered.partitions.values().filter(|row| row.is_damaged).count() as u64;
        let (mut transfers, mut planning, mut deciding) =
            (Transfers::default(), Planning::default(), deciding);
        let (lane, others) = lanes.split_first_mut().unwrap_or_else(|| unreachable!("there is a lane"));
        let mut whole = Whole {
            node: &mut node,
            transfers: &mut transfers,
            planning: &mut planning,
            deciding: &mut deciding,
            lane,
            others: others.iter_mut().collect(),
        };
        whole.begin(is_lost, corrections);
        whole.step(now, out);
        Ok(Self::new(keyspace, Head { node, transfers, planning, deciding }, lanes))
    }
}

/// Begins the lanes, each with what was found in its part of the ring.
fn begin_lanes(config: Config, found: Found, now: Now, boot: u64, seed: [u8; 32]) -> Vec<Lane> {
    let founded = config.layout.depth() - config.layout.splits();
    let bits = (config.lanes.clamp(1, MOST_LANES).ilog2() as u8).min(founded);
    // Drawn from streams of their own. The first numbers must stay secret.
    let stream = |number| {
        let mut rng = ChaCha8Rng::from_seed(seed);
        rng.set_stream(number);
        rng
    };
    let (mut secret, memory, config) = (stream(1), Memory::default(), Arc::new(config));
    let Found { mut partitions, mut hints, mut closed, lost } = found;
    let begin = |prefix| {
        let is_here = |partition: PartitionId| lane_of(partition, bits) == prefix as usize;
        let found = Found {
            partitions: partitions.extract_if(.., |id, _| is_here(*id)).collect(),
            hints: hints.extract_if(.., |(_, at), _| u32::from(*at >> (4 - bits)) == prefix).collect(),
            closed: closed.extract_if(.., |id, _| is_here(*id)).collect(),
            lost,
        };
        let part = PartitionId { prefix, depth: bits };
        let mut cx = Cx::new(part, Arc::clone(&config), now, boot, stream(2 + u64::from(prefix)));
        let tenure = Tenure { actor: Some(Actor(cx.random())), born: boot };
        let shard = Shard::new(cx.me(), &config.layout, found, tenure, secret.random());
        Lane::new(cx, shard, memory.clone())
    };
    (0..1 << bits).map(begin).collect()
}

impl Whole<'_> {
    fn begin(&mut self, is_lost: bool, corrections: Vec<Change>) {
        let Self { node, lane: Lane { cx, shard, .. }, .. } = self;
        node.tell_users(cx);
        let mut rows = vec![BOOT.row(&cx.boot), node.lineage.record()];
        rows.extend(node.members.begin_gossip(cx, &mut node.peers));
        rows.extend(corrections);
        let has_lost = is_lost || cx.config.is_lost && !shard.has_ever_lost() && !planted!(ServeOldRing);
        self.each(|_, lane| rows.extend(lane.shard.begin_counting(&mut lane.cx)));
        self.commit(rows, Writer::Nobody);
        if has_lost {
            let record = self.node.lineage.record();
            self.lose(record, 0);
        }
        // Without other nodes there is nobody to wait for.
        self.prove();
        self.share_uncounted();
        self.transfers.on_layout(&mut self.lane.cx);
        let now = self.lane.cx.now.monotonic;
        self.lane.cx.timers.set(now, Timer::Hello);
        self.lane.cx.timers.set(now, Timer::Pace);
        self.each(|node, lane| {
            lane.on_layout(node, &[], false);
            lane.on_fenced(node);
            for timer in [Timer::HandoffRound, Timer::Reclaim] {
                lane.cx.timers.set(now, timer);
            }
        });
    }
}

fn damaged(what: &str) -> impl Fn(DecodeError) -> StartError {
    move |error| StartError::Record { what: what.to_owned(), error }
}

/// The hints that are kept for others.
#[derive(Default)]
struct FoundHints {
    backlogs: Sums,
    /// How many have gone missing.
    lost: u64,
    /// The corrected sums, to be stored: the next start may rely on them.
    rows: Vec<Change>,
}

/// Missing hints cannot be restored here, and each was one of several copies. So the backlog begins with what was found.
fn find_hints(recovered: &Recovered) -> Result<FoundHints, StartError> {
    let kept = recovered_hints(&recovered.meta).map_err(damaged("what is kept for others"))?;
    let Some(hints) = &recovered.hints else {
        return Ok(FoundHints { backlogs: kept, ..FoundHints::default() });
    };
    let found = |target: &(NodeId, u8)| hints.get(target).copied().unwrap_or_default();
    let lost = kept.iter().map(|(target, kept)| kept.copies.count.saturating_sub(found(target).count)).sum();
    let bytes = |target: &(NodeId, u8)| kept.get(target).map_or(0, |kept| kept.bytes);
    let all = hints.iter().filter(|(_, found)| found.count > 0);
    let all = all.map(|(target, &copies)| (*target, Backlog { copies, bytes: bytes(target) }));
    let backlogs: BTreeMap<_, _> = all.collect();
    let targets: BTreeSet<&(NodeId, u8)> = kept.keys().chain(backlogs.keys()).collect();
    let row =
        |target: &(NodeId, u8)| HINTS.row_of(target, &backlogs.get(target).copied().unwrap_or_default());
    let rows = targets.into_iter().map(row).collect();
    Ok(FoundHints { backlogs, lost, rows })
}

/// Splits stored partitions that the layout has already split: the store is an old copy, or has lost its end. The halves count
/// as damaged. Returns the partitions that were split.
fn split_outdated(layout: &Layout, recovered: &mut Recovered) -> Vec<PartitionId> {
    let is_outdated = |(id, row): &(&PartitionId, &RecoveredPartition)| {
        !row.record.is_empty() && id.depth < layout.depth() && layout.entry(**id).is_none()
    };
    let outdated: Vec<_> = recovered.partitions.iter().filter(is_outdated).map(|(id, _)| *id).collect();
    for whole in &outdated {
        let row = recovered.partitions.entry(*whole).or_default();
        let (record, notes) = (std::mem::take(&mut row.record), std::mem::take(&mut row.notes));
        for part in
            layout.partitions().filter(|part| PartitionId::of(KeyHash(part.range().0), whole.depth) == *whole)
        {
            let mut total = Leaf::default();
            recovered.leaves(part, leaf_bits(layout)).for_each(|(_, leaf)| total.add(leaf));
            let row = recovered.partitions.entry(part).or_default();
            (row.total, row.record, row.notes) = (total, record.clone(), notes.clone());
            row.is_damaged = true;
        }
    }
    outdated
}

fn begin_partitions(
    config: &Config,
    recovered: &Recovered,
    rng: &mut ChaCha8Rng,
    born: u64,
) -> Result<BTreeMap<PartitionId, Partition>, StartError> {
    let is_owned = |id: &PartitionId| config.layout.is_holder(*id, config.node);
    let leaf_bits = leaf_bits(&config.layout);
    // Of a partition that was split, only the leaves are left.
    let is_foreign = |(id, stored): &(&PartitionId, &RecoveredPartition)| {
        config.layout.entry(**id).is_none() && !stored.record.is_empty()
    };
    if let Some((foreign, _)) = recovered.partitions.iter().find(is_foreign) {
        return Err(StartError::Foreign(*foreign));
    }
    let nothing = RecoveredPartition::default();
    let begin = |id: PartitionId| {
        let stored = recovered.partitions.get(&id).unwrap_or(&nothing);
        let fresh = Fresh { actor: Actor(rng.random()), life: rng.random(), born };
        let mut tree = Tree::new(leaf_bits);
        recovered.leaves(id, leaf_bits).for_each(|(number, leaf)| tree.set_leaf(number, leaf));
        let begun = Partition::begin(id, stored, tree, fresh);
        let mut begun = begun.map_err(damaged(&format!("partition {id}")))?;
        // Other nodes may have been owners when the record was stored.
        begun.forget_others(|node| config.layout.is_holder(id, node));
        // A row without versions shows in the bytes alone.
        let has_rows = begun.total().count > 0 || begun.bytes() != 0;
        match (is_owned(&id), begun.role()) {
            (true, Role::Former) => begun.become_role(Role::Owner),
            (false, Role::Owner | Role::Former) if has_rows => begun.become_role(Role::Former),
            // There is nothing to hand over.
            (false, _) => begun.become_role(Role::Dropping),
            _ => false,
        };
        Ok((id, begun))
    };
    let all = config.layout.partitions().filter(|id| is_owned(id) || recovered.partitions.contains_key(id));
    let is_there = |(id, begun): &(PartitionId, Partition)| is_owned(id) || !begun.is_gone();
    all.map(begin).filter(|begun| begun.as_ref().map_or(true, is_there)).collect()
}
