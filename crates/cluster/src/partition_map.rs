//! Maps keys to partitions, and partitions to their owners, epochs and quorums under the current layout.
//!
//! Every request for a partition carries the partition epoch. A replica that has a later epoch rejects the
//! request as stale. A replica that has an earlier epoch first fetches the missing layout (`layout_sync.rs`).

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use gramme_api::{HashedKey, Namespace, leaf_bits, leaf_range};
use gramme_base::{Codec, planted};
use gramme_object::Key;
use gramme_quorum::{
    Quorum, QuorumError, QuorumSets, ReplicaPosition, ReplicaSet, SiteRequirement, ZoneRequirement,
};
use gramme_ring::change::{Assignment, LayoutId};
use gramme_ring::{Layout, Member, NodeId, PartitionId, Partitioner};
use gramme_wire::peer::Heartbeat;

use crate::site_quorum::QuorumScope;

/// The replies that a request needs, such as a majority, not yet resolved to a number of replicas.
///
/// It is resolved per owner set, because the old and new owner sets of a moving partition can differ in size.
#[derive(Clone, Copy, Debug)]
pub struct QuorumSpec {
    /// The quorum given in the request, or the bucket's default.
    pub(crate) quorum: Quorum,
    /// The part of the quorum that must consist of owners.
    pub(crate) primaries: Quorum,
    /// The minimum number of sites or zones that the responding owners must span.
    pub(crate) zones: u8,
    /// The owners to which the quorums refer.
    pub scope: QuorumScope,
}

impl QuorumSpec {
    /// A majority of all owners.
    pub const CLUSTER_MAJORITY: Self = Self::new(Quorum::Majority, QuorumScope::Cluster);

    /// Creates a specification that needs no primaries or zones.
    pub const fn new(quorum: Quorum, scope: QuorumScope) -> Self {
        Self { quorum, primaries: Quorum::Count(0), zones: 0, scope }
    }

    /// Requires `primaries` of the replies to come from owners.
    pub const fn with_primaries(self, primaries: Quorum) -> Self {
        Self { primaries, ..self }
    }

    /// Requires the quorum to span at least `zones` sites or zones.
    pub const fn with_zones(self, zones: u8) -> Self {
        Self { zones, ..self }
    }

    /// Returns the quorum size for a set of `owners` nodes, capped at the size of the set.
    fn resolve(self, owners: usize) -> u8 {
        // N is at most 255.
        let owners = owners as u8;
        self.quorum.resolve_positive(owners, Quorum::Majority).unwrap_or(owners)
    }

    /// Returns the read quorum size for a set of `owners` nodes, increased by one for each owner beyond the
    /// replication factor.
    ///
    /// While N is being decreased, there are more than N old owners, but a write may require only W of them.
    /// A read therefore needs one extra response for each owner beyond N, or it could miss the write.
    fn resolve_for_read(self, owners: usize, replicas: u8) -> u8 {
        let more = owners.saturating_sub(usize::from(replicas));
        if more == 0 {
            self.resolve(owners)
        } else {
            (usize::from(self.resolve(replicas.into())) + more) as u8
        }
    }

    /// Returns the write quorum size for a set of `owners` nodes, keeping a majority quorum a majority when
    /// there are more than N owners.
    fn resolve_for_write(self, owners: usize, replicas: u8) -> u8 {
        // N is at most 255.
        preserve_majority(self.resolve(owners), self.resolve(replicas.into()), owners as u8, replicas)
    }
}

/// Raises the write quorum `required` to a majority of `count` owners if `wanted` is a majority of N and
/// `count` exceeds N.
///
/// If a decrease of N is canceled, reads only require a majority of `count`, and must still overlap the
/// write.
fn preserve_majority(required: u8, wanted: u8, count: u8, replicas: u8) -> u8 {
    let needs_majority = count > replicas && 2 * u16::from(wanted) > replicas.into();
    if needs_majority { required.max(count / 2 + 1) } else { required }
}

/// The current layout, with the lookups that route a request to its replicas.
#[derive(Clone, Debug)]
pub struct PartitionMap {
    layout: Arc<Layout>,
    /// A hash of the layout, which distinguishes two layouts with the same ID.
    digest: u64,
    partitioner: Partitioner,
    /// The fallback nodes of each partition, computed on first use.
    fallbacks: Box<[OnceLock<Box<[NodeId]>>]>,
    /// One partition for each distinct set of read owners, computed on first use.
    representatives: OnceLock<Box<[PartitionId]>>,
}

/// The maximum number of fallback nodes per partition.
const MAX_FALLBACKS: usize = 32;

impl PartitionMap {
    /// Creates a partition map for `layout`.
    pub fn new(layout: Layout, partitioner: Partitioner) -> Self {
        let fallbacks = layout.partitions().map(|_| OnceLock::new()).collect();
        let digest = partitioner.hash(&layout.to_bytes()).0;
        Self { layout: Arc::new(layout), digest, partitioner, fallbacks, representatives: OnceLock::new() }
    }

    /// Returns the hash of the given cluster layout, which distinguishes it from other layouts with the same
    /// ID.
    pub fn digest_of(&self, layout: &Layout) -> u64 {
        self.partitioner.hash(&layout.to_bytes()).0
    }

    /// Returns a hash of the current layout, which distinguishes two layouts with the same ID.
    pub const fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns `true` if `heartbeat` reports a different layout with the same layout ID.
    pub fn conflicts_with(&self, heartbeat: &Heartbeat) -> bool {
        heartbeat.layout == self.layout.id() && ![0, self.digest].contains(&heartbeat.layout_digest)
    }

    /// Returns all current members and all removed nodes.
    pub fn all_known_nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        let removed = self.layout.roster().removed.iter().copied();
        self.members().iter().map(|member| member.id).chain(removed)
    }

    /// Replaces the current layout with a newer one.
    pub fn set_layout(&mut self, layout: Layout) {
        *self = Self::new(layout, self.partitioner.clone());
    }

    /// Hashes `key` and returns it together with its hash and its partition in the current layout. This is
    /// the only place where keys are hashed.
    #[inline]
    pub fn hash_key(&self, key: Key) -> HashedKey {
        let hash = self.partitioner.hash(key.partition_key());
        HashedKey { namespace: Namespace::Data, partition: self.layout.partition_of(hash), hash, key }
    }

    /// Returns a hash of `bytes` that cannot be computed without the cluster's placement key.
    pub(crate) fn keyed_digest(&self, bytes: &[u8]) -> u64 {
        self.partitioner.hash(bytes).0
    }

    /// Returns the current layout.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns a reference-counted handle to the current layout.
    pub fn shared_layout(&self) -> Arc<Layout> {
        Arc::clone(&self.layout)
    }

    /// Returns the first and last key hash covered by a Merkle tree leaf.
    pub fn leaf_range(&self, partition: PartitionId, leaf: u32) -> (u64, u64) {
        leaf_range(partition, leaf_bits(&self.layout), leaf)
    }

    /// Returns `true` if `partition` exists in the current layout.
    pub fn contains(&self, partition: PartitionId) -> bool {
        self.layout.assignment(partition).is_some()
    }

    /// Returns the members in the current layout.
    pub fn members(&self) -> &[Member] {
        self.layout.members()
    }

    /// Returns `true` if `node` is being removed from the cluster.
    ///
    /// A leaving member accepts no new hints: once it has reported that all its hints are delivered, that
    /// must remain true until it is removed.
    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.layout.roster().leaving.contains(&node)
    }

    /// Returns all members except `local_id`.
    pub fn others(&self, local_id: NodeId) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.members().iter().map(|member| member.id).filter(move |id| *id != local_id)
    }

    /// Returns a numeric ID for the node's site or zone: the index of its first member.
    pub fn zone(&self, node: NodeId) -> u16 {
        let site = self.layout.site_of(node);
        let first = self.members().iter().position(|member| Some(member.site_or_zone()) == site);
        // At most 65,535 members.
        first.unwrap_or(0) as u16
    }

    /// Returns the replication factor, N.
    pub fn replication_factor(&self) -> u8 {
        self.layout.replication_factor()
    }

    /// Returns the owners that serve reads of `partition`.
    pub fn read_owners(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        self.layout.read_owners(partition)
    }

    /// Returns all owners of `partition`, including both old and new owners during a transfer.
    pub fn all_owners(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        self.layout.all_owners(partition)
    }

    /// Returns `true` if `node` owns `partition`, or if the partition's assignment has changed so that any
    /// node may have owned it earlier.
    ///
    /// Former owners are not recorded, so this is `true` for every node once the partition epoch has changed.
    pub fn may_have_owned(&self, partition: PartitionId, node: NodeId) -> bool {
        self.layout.is_any_owner(partition, node) || self.layout.epoch(partition).version > 1
    }

    /// Returns `true` if `partition` exists and is not being transferred.
    pub fn is_stable(&self, partition: PartitionId) -> bool {
        self.layout.assignment(partition).is_some_and(Assignment::is_stable)
    }

    /// Returns the partition's candidate fallbacks, in preference list order.
    pub fn fallbacks(&self, partition: PartitionId) -> &[NodeId] {
        let layout = &self.layout;
        let listed = || {
            let list = layout.preference_list(partition).into_iter();
            list.filter(|node| !layout.is_any_owner(partition, *node)).take(MAX_FALLBACKS).collect()
        };
        let known = self.fallbacks.get(partition.prefix as usize).filter(|_| self.contains(partition));
        known.map_or(&[], |known| known.get_or_init(listed))
    }

    /// Returns the storage key under which a fallback node stores a hint for the owner at replica `position`,
    /// or `None` if there is no such owner.
    pub fn hint_key(&self, hashed_key: &HashedKey, position: ReplicaPosition) -> Option<HashedKey> {
        let (first, second) = self.owner_sets(hashed_key.partition);
        let set = if position.set == 0 { Some(first) } else { second.filter(|_| position.set == 1) };
        let owner = self.surviving(set?).nth(usize::from(position.index))?;
        Some(HashedKey { namespace: Namespace::Hints(owner), ..hashed_key.clone() })
    }

    /// Returns the position of the one owner whose hint holds the puts that `fallback` coordinates: the first at its site.
    pub fn coordinating_position(&self, partition: PartitionId, fallback: NodeId) -> ReplicaPosition {
        let site = self.layout.site_of(fallback).filter(|_| self.layout.has_sites());
        let index =
            self.surviving(self.owner_sets(partition).0).position(|owner| self.layout.site_of(owner) == site);
        ReplicaPosition { set: 0, index: index.unwrap_or(0) as u8 }
    }

    /// Returns the owner set that serves reads and, during a transfer, the other owner set.
    ///
    /// Replica positions index into these sets. If all owners in one set have been removed, only the other
    /// set is returned.
    pub(crate) fn owner_sets(&self, partition: PartitionId) -> (&[NodeId], Option<&[NodeId]>) {
        let (current, pending) = match self.layout.assignment(partition) {
            None => return (&[], None),
            Some(Assignment::Stable(owners)) => return (owners, None),
            Some(Assignment::WriteBothReadOld { from, to }) => (from, to),
            Some(Assignment::WriteBothReadNew { from, to }) => (to, from),
        };
        let has_any = |set: &[NodeId]| self.surviving(set).next().is_some();
        match (has_any(current), has_any(pending)) {
            (false, true) => (pending, None),
            (true, false) => (current, None),
            _ => (current, Some(pending)),
        }
    }

    /// Returns the owners to query for a read of `partition`, and the required quorum.
    pub fn read_sets(&self, partition: PartitionId, r: QuorumSpec) -> QuorumSets {
        if let QuorumScope::Site(site) = r.scope {
            return self.site_read_sets(partition, r, site);
        }
        let owners = match self.layout.assignment(partition) {
            Some(Assignment::WriteBothReadOld { to, .. }) if planted!(ReadNewEarly) => to,
            _ => self.owner_sets(partition).0,
        };
        let current = self.replica_set(owners, r.resolve_for_read(owners.len(), self.replication_factor()));
        QuorumSets { current, pending: None, zones: self.zone_requirement(r), site: None }
    }

    /// Returns one partition for each distinct set of read owners. Nodes that form a read quorum for each of these
    /// partitions form one for all partitions.
    pub fn representative_partitions(&self) -> &[PartitionId] {
        self.representatives.get_or_init(|| {
            let mut seen = BTreeSet::<BTreeSet<NodeId>>::new();
            let is_new = |id: &PartitionId| seen.insert(self.owner_sets(*id).0.iter().copied().collect());
            self.layout.partitions().filter(is_new).collect()
        })
    }

    /// Builds a replica set from the `owners` that have not been removed.
    ///
    /// The quorum is `required`, capped at the number of remaining owners, and at least one. Removed owners
    /// get no fallbacks: one old owner plus such fallbacks would form a write quorum that no read overlaps.
    fn replica_set(&self, owners: &[NodeId], required: u8) -> ReplicaSet {
        let owners: Vec<NodeId> = self.surviving(owners).collect();
        let required = required.min(owners.len() as u8).max(1);
        ReplicaSet { owners, required }
    }

    /// Returns the nodes in `owners` that have not been removed from the cluster.
    pub(crate) fn surviving<'a>(&'a self, owners: &'a [NodeId]) -> impl Iterator<Item = NodeId> + 'a {
        owners.iter().copied().filter(|owner| !self.layout.is_removed(*owner))
    }

    /// Returns the number of owners that must respond to observe every write acknowledged by a majority.
    pub fn quorum(&self, partition: PartitionId) -> usize {
        let (owners, _) = self.owner_sets(partition);
        (owners.len() / 2 + 1).min(self.surviving(owners).count()).max(1)
    }

    /// Returns the number of owners (not fallbacks) that must respond to a read,
    /// adjusted for extra or removed owners.
    pub fn read_primaries(&self, partition: PartitionId, r: QuorumSpec) -> u8 {
        if let QuorumScope::Site(site) = r.scope {
            return self.site_share(partition, r.primaries, site).required[0];
        }
        let pr = self.cluster_primaries(r);
        let (set, _) = self.owner_sets(partition);
        let owners = set.len();
        let more = if pr == 0 { 0 } else { owners.saturating_sub(usize::from(self.replication_factor())) };
        (usize::from(pr) + more).min(self.surviving(set).count()) as u8
    }

    /// Returns `true` if `node` is in every owner set of `partition`: both the old and the new set during a
    /// transfer.
    pub fn is_in_all_sets(&self, partition: PartitionId, node: NodeId) -> bool {
        let (current, pending) = self.owner_sets(partition);
        current.contains(&node) && pending.is_none_or(|pending| pending.contains(&node))
    }

    /// Returns the number of owners in each owner set that must acknowledge a write.
    pub fn write_primaries(&self, partition: PartitionId, w: QuorumSpec) -> [u8; 2] {
        if let QuorumScope::Site(site) = w.scope {
            return self.site_share(partition, w.primaries, site).required;
        }
        let pw = self.cluster_primaries(w);
        let (current, pending) = self.owner_sets(partition);
        let replicas = self.replication_factor();
        [current, pending.unwrap_or(current)].map(|owners| {
            let count = owners.len() as u8;
            let required = if pw == replicas { pw.max(count) } else { pw };
            preserve_majority(required, pw, count, replicas).min(self.surviving(owners).count() as u8)
        })
    }

    fn cluster_primaries(&self, spec: QuorumSpec) -> u8 {
        let replicas = self.replication_factor();
        spec.primaries.resolve(replicas, Quorum::Count(0)).unwrap_or(replicas)
    }

    /// Returns the owners that receive a write to `partition`, and the required quorums. During a transfer,
    /// both old and new owners receive it.
    pub fn write_sets(&self, partition: PartitionId, w: QuorumSpec) -> QuorumSets {
        let (current, pending) = self.owner_sets(partition);
        let site = match w.scope {
            QuorumScope::Cluster => None,
            QuorumScope::Site(site) => Some(self.site_share(partition, w.quorum, site)),
            QuorumScope::ClusterAndSite(site) => Some(SiteRequirement {
                is_exclusive: false,
                ..self.site_share(partition, Quorum::Majority, site)
            }),
        };
        let set = |at: usize, owners: &[NodeId]| {
            let required = match site.filter(|site| site.is_exclusive) {
                Some(site) => site.required[at],
                None => w.resolve_for_write(owners.len(), self.replication_factor()),
            };
            self.replica_set(owners, required)
        };
        let pending = pending.map(|pending| set(1, pending));
        QuorumSets { current: set(0, current), pending, zones: self.zone_requirement(w), site }
    }

    /// Builds the requirement on how many zones the replicas of the quorum `spec` must span. The members'
    /// zones are listed only if more than one zone is required.
    fn zone_requirement(&self, spec: QuorumSpec) -> ZoneRequirement {
        let zone = |member: &Member| (member.id, self.zone(member.id));
        let node_zones = if spec.zones > 1 { self.members().iter().map(zone).collect() } else { Vec::new() };
        ZoneRequirement { required: spec.zones, node_zones }
    }

    /// Checks that the replicas of a key can span the `requested` number of zones.
    pub fn check_zones(&self, requested: u8) -> Result<(), QuorumError> {
        if requested <= 1 {
            return Ok(());
        }
        let zones: BTreeSet<&str> = self.members().iter().map(Member::site_or_zone).collect();
        let zones = u8::try_from(zones.len()).unwrap_or(u8::MAX).min(self.layout.replication_factor());
        if requested > zones { Err(QuorumError::Zones { count: requested, zones }) } else { Ok(()) }
    }

    /// Returns the partition's epoch: the layout ID that requests carry so that replicas can detect a stale
    /// view of its owners.
    ///
    /// A partition that has been split gets the current layout ID as its epoch, so that requests for it are
    /// rejected as stale.
    pub fn epoch(&self, partition: PartitionId) -> LayoutId {
        let is_split = partition.depth < self.layout.depth();
        if is_split { self.layout.id() } else { self.layout.epoch(partition) }
    }
}

#[cfg(test)]
mod tests {
    use gramme_ring::change::{LayoutDelta, PartitionChange};

    use super::*;

    const P: PartitionId = PartitionId { prefix: 0, depth: 0 };

    /// Builds a five-node cluster whose only partition has started a transfer that changes N from `from` to
    /// `to`.
    fn map_changing_n(from: u8, to: u8) -> PartitionMap {
        let members = (1..=5).map(|id| Member::new(NodeId(id))).collect();
        let indexes: Vec<u16> = (0..from.into()).collect();
        let layout = Layout::new(1, 0, from, members, &indexes).expect("sound");
        let owners = (1..=u64::from(to)).map(NodeId).collect();
        let delta = LayoutDelta {
            replicas: to,
            changes: vec![(0, PartitionChange::Start(owners))],
            ..layout.empty_delta()
        };
        PartitionMap::new(layout.apply(&delta).expect("delta applies"), Partitioner::new([0; 32]))
    }

    /// After a change of N from 5 to 3 is canceled, a majority read still overlaps a write that was made with
    /// W = 2.
    #[test]
    fn quorums_overlap_after_n_change_is_reverted() {
        let map = map_changing_n(5, 3);
        let written =
            map.write_sets(P, QuorumSpec::new(Quorum::Count(2), QuorumScope::Cluster)).current.required;
        let reverted = map
            .layout
            .apply(&map.layout.cancel_transfers().expect("a transfer is in progress"))
            .expect("delta applies");
        let reverted = PartitionMap::new(reverted, Partitioner::new([0; 32]));
        let read = reverted.read_sets(P, QuorumSpec::CLUSTER_MAJORITY).current;
        assert!(usize::from(read.required + written) > read.owners.len());
    }

    /// If R + W > N, read and write quorums among the old owners overlap while N changes.
    #[test]
    fn readers_and_writers_overlap_while_n_changes() {
        for (from, to) in [(5, 3), (3, 5), (5, 1), (1, 3), (3, 2), (2, 3)] {
            let map = map_changing_n(from, to);
            for r in 1..=to {
                for w in to + 1 - r..=to {
                    let required = |count| QuorumSpec::new(Quorum::Count(count), QuorumScope::Cluster);
                    let read = map.read_sets(P, required(r)).current;
                    let written = map.write_sets(P, required(w)).current;
                    let sum = usize::from(read.required) + usize::from(written.required);
                    assert!(sum > read.owners.len(), "N from {from} to {to}, R = {r}, W = {w}");
                    let primaries = map.read_primaries(P, required(r).with_primaries(Quorum::Count(r)));
                    let old_count = usize::from(from);
                    assert!(
                        usize::from(primaries) + usize::from(w.min(from)) > old_count,
                        "PR = {r}, PW = {w}"
                    );
                }
            }
            assert_eq!(map.read_primaries(P, QuorumSpec::CLUSTER_MAJORITY), 0);
        }
    }
}
