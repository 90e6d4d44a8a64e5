//! Layout deltas: the changes from one layout to the next, which members vote on.
//!
//! The layout of a large cluster is about a megabyte, and usually little of it changes. Members therefore
//! decide on a delta, which lists the roster and the partitions whose transfers start, advance or are
//! canceled. A node that has the preceding layout computes the next one from the delta. Any other node
//! receives the full layout.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use gramme_base::ClusterVersion;

use crate::assignment::Assignment;
use crate::layout::PartitionEntry;
use crate::layout::{LayoutId, Roster};
use crate::{Layout, LayoutError, Member, NodeId, Site};

/// One change to partition ownership within a cluster layout change: starting, advancing or canceling a
/// transfer, or splitting all partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartitionChange {
    /// Starts transferring the partition to these owners.
    Start(Vec<NodeId>),
    /// Advances the partition's transfer to its next stage.
    Advance,
    /// Cancels the partition's transfer to new owners.
    Cancel,
    /// Splits every partition in two.
    ///
    /// This must be the delta's only change, listed for partition 0, and no transfer may be in progress.
    Split,
}

/// The changes that turn one layout into the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayoutDelta {
    /// The ID of the resulting layout, one version after the layout that the delta applies to.
    pub layout_id: LayoutId,
    /// The cluster version of the resulting layout. It must not be lower than the current one.
    pub cluster_version: ClusterVersion,
    /// The replication factor (N) of the resulting layout.
    pub replicas: u8,
    /// The [wanted N](Layout::wanted_replication_factor) of the resulting layout, unless `replicas` is higher.
    pub wanted_replicas: u8,
    /// The cluster's new lists of members, leaving members and removed nodes, or `None` if the layout change
    /// leaves membership unchanged.
    pub roster: Option<Roster>,
    /// The layout delta's changes to partition assignments, each with its partition's hash prefix.
    pub changes: Vec<(u32, PartitionChange)>,
}

/// Error returned if a delta cannot be applied to a layout. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DeltaError {
    /// The layout delta is based on a different layout than the one it is applied to.
    #[error("the change is based on a different layout")]
    WrongBase,
    /// The layout change for the partition with this hash prefix is not valid, for example in the partition's
    /// current transfer stage.
    #[error("invalid stage transition for partition {0:x}")]
    InvalidTransition(u32),
    /// Applying the delta would produce an invalid cluster layout.
    #[error("the resulting layout is invalid: {0}")]
    Layout(#[from] LayoutError),
}

impl Layout {
    /// Returns a delta that is based on this layout and contains no changes.
    #[must_use]
    pub const fn empty_delta(&self) -> LayoutDelta {
        LayoutDelta {
            layout_id: self.id.next(),
            cluster_version: self.cluster_version(),
            replicas: self.replication_factor,
            wanted_replicas: self.wanted_replication_factor,
            roster: None,
            changes: Vec::new(),
        }
    }

    /// Returns the layout that results from applying `delta`. Takes O(partitions) time.
    ///
    /// # Errors
    /// Returns [`DeltaError`] if the delta is not valid for this layout.
    pub fn apply(&self, delta: &LayoutDelta) -> Result<Self, DeltaError> {
        if delta.layout_id != self.id.next() {
            return Err(DeltaError::WrongBase);
        }
        if delta.cluster_version < self.cluster_version() {
            return Err(LayoutError::ClusterVersion.into());
        }
        let mut next = self.clone().with_cluster_version(delta.cluster_version);
        next.id = delta.layout_id;
        next.replication_factor = delta.replicas;
        next.wanted_replication_factor = delta.wanted_replicas.max(delta.replicas);
        if let Some(roster) = &delta.roster {
            next.roster = roster.clone();
        }
        if let [(0, PartitionChange::Split)] = delta.changes[..] {
            return next.split();
        }
        for (prefix, change) in &delta.changes {
            let error = DeltaError::InvalidTransition(*prefix);
            let partition_entry = next.partitions.get_mut(*prefix as usize).ok_or(error)?;
            if partition_entry.epoch == delta.layout_id.version {
                return Err(error);
            }
            partition_entry.entry = match change {
                PartitionChange::Start(to) => partition_entry.entry.start_transfer(to.clone()),
                PartitionChange::Advance => partition_entry.entry.advanced(),
                PartitionChange::Cancel => partition_entry.entry.cancel(),
                PartitionChange::Split => None,
            }
            .ok_or(error)?;
            partition_entry.epoch = delta.layout_id.version;
        }
        next.remove_lost(&self.roster);
        let has_moved = |member: &Member| next.member(member.id).is_some_and(|next| next.site != member.site);
        if self.members().iter().any(has_moved) {
            // Requests now need other quorums, and keys have other coordinators.
            for partition_entry in &mut next.partitions {
                partition_entry.epoch = delta.layout_id.version;
            }
        }
        Ok(next.validate()?)
    }

    /// Sets the epoch of each partition with a newly removed owner to the current version, because fewer
    /// owners must now respond.
    fn remove_lost(&mut self, before: &Roster) {
        let removed = &self.roster.removed;
        let lost: Vec<NodeId> =
            removed.iter().copied().filter(|id| before.removed.binary_search(id).is_err()).collect();
        let has_lost_owner = |partition_entry: &&mut PartitionEntry| {
            lost.iter().any(|node| partition_entry.entry.is_owner(*node))
        };
        for partition_entry in self.partitions.iter_mut().filter(has_lost_owner) {
            partition_entry.epoch = self.id.version;
        }
    }

    /// Doubles the partition count. Both halves of a partition keep its owners.
    fn split(mut self) -> Result<Self, DeltaError> {
        if let Some((partition, _)) = self.transferring().next() {
            return Err(DeltaError::InvalidTransition(partition.prefix));
        }
        self.depth += 1;
        self.splits += 1;
        let halves = |partition_entry: PartitionEntry| {
            let half = PartitionEntry { epoch: self.id.version, ..partition_entry };
            [half.clone(), half]
        };
        self.partitions = self.partitions.into_iter().flat_map(halves).collect();
        Ok(self.validate()?)
    }

    /// Returns a delta that cancels all transfers that are still copying data, or `None` if there are none.
    ///
    /// The delta also keeps any leaving members in the cluster. Transfers whose reads have already switched
    /// to the new owners continue, so partitions may end up with different numbers of owners. N is set to at
    /// least the largest of these, because a request to all owners of a partition contacts at most N.
    #[must_use]
    pub fn cancel_transfers(&self) -> Option<LayoutDelta> {
        let is_copying = |assignment: &Assignment| matches!(assignment, Assignment::WriteBothReadOld { .. });
        let copying = self.transferring().filter(|(_, assignment)| is_copying(assignment));
        let changes: Vec<_> =
            copying.map(|(partition, _)| (partition.prefix, PartitionChange::Cancel)).collect();
        if changes.is_empty() {
            return None;
        }
        // A partition has at most 255 owners.
        let owners = |partition| self.read_owners(partition).count();
        let max_owners = self.partitions().map(owners).max().unwrap_or_default() as u8;
        let without_leaving = || Roster { leaving: Vec::new(), ..self.roster.clone() };
        let roster = (!self.roster.leaving.is_empty()).then(without_leaving);
        Some(LayoutDelta {
            changes,
            roster,
            replicas: max_owners.max(self.replication_factor),
            ..self.empty_delta()
        })
    }

    /// Returns the changes that start a transfer for each partition whose owners differ in `target`.
    #[must_use]
    pub fn changes_to(&self, target: &Self) -> Vec<(u32, PartitionChange)> {
        let pairs = self.partitions.iter().zip(&target.partitions).enumerate();
        let differing = pairs.filter(|(_, (now, then))| now.entry.read_set() != then.entry.read_set());
        // There are at most 65,536 partitions.
        differing
            .map(|(prefix, (_, then))| {
                (prefix as u32, PartitionChange::Start(then.entry.read_set().to_vec()))
            })
            .collect()
    }

    /// Returns a copy of this layout in which `new` owns the partitions of `old`.
    ///
    /// A plan that replaces a node starts from the result, so that no other replicas move.
    #[must_use]
    pub fn with_node_replaced(&self, old: NodeId, new: NodeId) -> Self {
        let mut next = self.clone();
        for partition_entry in &mut next.partitions {
            let owners =
                partition_entry.entry.read_set().iter().map(|&owner| if owner == old { new } else { owner });
            partition_entry.entry = Assignment::Stable(owners.collect());
        }
        next
    }

    /// Returns `true` if `node` is neither a current nor a future owner of any partition.
    #[must_use]
    pub fn owns_nothing(&self, node: NodeId) -> bool {
        !self.partitions.iter().any(|partition_entry| partition_entry.entry.is_owner(node))
    }
}

impl Roster {
    /// Returns the number of members that may own partitions.
    #[must_use]
    pub fn eligible_member_count(&self) -> usize {
        self.members.iter().filter(|member| self.as_planned(member).weight > 0).count()
    }

    /// Returns the number of replicas that the members can hold, up to `wanted` or to the replicas of each site.
    #[must_use]
    pub fn limit_replicas(&self, wanted: u8) -> u8 {
        match self.sites.is_empty() {
            true => self.eligible_member_count().min(wanted.into()) as u8,
            false => Site::total_replicas(&self.limited_sites()),
        }
    }

    /// Returns a copy of `member` as input for replica placement, with weight 0 if it is leaving the cluster.
    ///
    /// The roster keeps the real weight in case the member stays.
    #[must_use]
    pub fn as_planned(&self, member: &Member) -> Member {
        let weight = if self.leaving.contains(&member.id) { 0 } else { member.weight };
        Member { weight, ..member.clone() }
    }

    /// Returns a copy of the roster in which the permanently `lost` members are removed.
    ///
    /// If only leaving members would remain, they stay in the cluster.
    #[must_use]
    pub fn without(&self, lost: &BTreeSet<NodeId>) -> Self {
        let mut roster = self.clone();
        roster.members.retain(|member| !lost.contains(&member.id));
        roster.leaving.retain(|node| !lost.contains(node));
        if roster.eligible_member_count() == 0 {
            roster.leaving.clear();
        }
        if roster.eligible_member_count() == 0 {
            for member in &mut roster.members {
                member.weight = Member::DEFAULT_WEIGHT;
            }
        }
        if !roster.sites.is_empty() && Site::total_replicas(&roster.limited_sites()) == 0 {
            // Only members that vote remain.
            let owners = roster.members.iter().filter(|member| roster.as_planned(member).weight > 0);
            let names: BTreeSet<_> = owners.map(|member| member.site.clone()).collect();
            roster.sites.retain(|site| !names.contains(&site.name));
            roster.sites.extend(names.into_iter().map(|name| Site::new(name, 1)));
            roster.sites.sort_by(|one, other| one.name.cmp(&other.name));
        }
        roster.removed.extend(lost);
        roster.removed.sort_unstable();
        roster.removed.dedup();
        roster
    }
}

impl Assignment {
    /// Returns the partition's assignment at the next stage of its transfer, without checking the transfer's
    /// progress.
    pub(crate) fn advanced(&self) -> Option<Self> {
        match self {
            Self::Stable(_) => None,
            Self::WriteBothReadOld { from, to } => {
                Some(Self::WriteBothReadNew { from: from.clone(), to: to.clone() })
            }
            Self::WriteBothReadNew { to, .. } => Some(Self::Stable(to.clone())),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::PartitionId;

    const FIRST: PartitionId = PartitionId { prefix: 0, depth: 1 };

    fn list(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn layout() -> Layout {
        let members = (1..=4).map(|id| Member::new(NodeId(id))).collect();
        Layout::new(1, 1, 3, members, &[0, 1, 2, 1, 2, 3]).expect("sound")
    }

    fn apply_changes(layout: &Layout, changes: Vec<(u32, PartitionChange)>) -> Result<Layout, DeltaError> {
        layout.apply(&LayoutDelta { changes, ..layout.empty_delta() })
    }

    #[test]
    fn partition_epoch_advances_with_each_stage() {
        let before = layout();
        let read_old = apply_changes(&before, vec![(0, PartitionChange::Start(list(&[1, 2, 4])))])
            .expect("start transfer");
        assert_eq!(
            (read_old.epoch(FIRST).version, read_old.version(), read_old.transferring().count()),
            (2, 2, 1)
        );
        assert!(read_old.read_owners(FIRST).eq(list(&[1, 2, 3])) && read_old.is_any_owner(FIRST, NodeId(4)));
        assert_eq!(read_old.preference_list(FIRST), list(&[1, 2, 3, 4]));
        let other = PartitionId { prefix: 1, depth: 1 };
        assert_eq!(read_old.epoch(other).version, 1, "other partitions keep their epoch");
        let read_new =
            apply_changes(&read_old, vec![(0, PartitionChange::Advance)]).expect("advance transfer");
        assert!(read_new.read_owners(FIRST).eq(list(&[1, 2, 4])));
        let stable = apply_changes(&read_new, vec![(0, PartitionChange::Advance)]).expect("advance transfer");
        assert_eq!((stable.epoch(FIRST).version, stable.transferring().count()), (4, 0));
        assert!(stable.is_any_owner(FIRST, NodeId(4)) && !stable.is_any_owner(FIRST, NodeId(3)));
        let cancel = apply_changes(&read_old, vec![(0, PartitionChange::Cancel)]).expect("cancel transfer");
        assert!(
            cancel.read_owners(FIRST).eq(before.read_owners(FIRST)) && !cancel.is_any_owner(FIRST, NodeId(4))
        );
    }

    #[test]
    fn replication_factor_is_at_least_owner_count_after_cancel() {
        let before = layout();
        let all = |to: &[u64], changes: &[u32]| {
            changes.iter().map(|prefix| (*prefix, PartitionChange::Start(list(to)))).collect::<Vec<_>>()
        };
        let cancel = |layout: &Layout| {
            layout
                .apply(&layout.cancel_transfers().expect("a transfer is in progress"))
                .expect("cancel transfers")
        };
        assert_eq!(before.cancel_transfers(), None);
        for (replicas, to) in [(4, &[1, 2, 3, 4][..]), (2, &[2, 3])] {
            let changed = LayoutDelta { replicas, changes: all(to, &[0, 1]), ..before.empty_delta() };
            let transferring = before.apply(&changed).expect("start transfers");
            assert_eq!(
                (transferring.replication_factor(), cancel(&transferring).replication_factor()),
                (replicas, replicas.max(3))
            );
            // A finished transfer is not canceled, and neither is one whose reads have switched.
            let next = |layout: &Layout| {
                apply_changes(layout, vec![(0, PartitionChange::Advance)]).expect("advance transfer")
            };
            assert_eq!(cancel(&next(&next(&transferring))).replication_factor(), replicas.max(3));
            assert_eq!(cancel(&next(&transferring)).transferring().count(), 1);
        }
    }

    #[test]
    fn split_keeps_key_ownership() {
        let unsplit = layout();
        let split = apply_changes(&unsplit, vec![(0, PartitionChange::Split)]).expect("split stable layout");
        assert_eq!((split.depth(), split.splits()), (unsplit.depth() + 1, 1));
        for hash in (0..64).map(|part| crate::KeyHash(part << 58)) {
            let before = unsplit.partition_of(hash);
            let after = split.partition_of(hash);
            assert!(unsplit.read_owners(before).eq(split.read_owners(after)) && after.ancestor(1) == before);
            assert!(before.split().contains(&after) && after.contains(hash));
            assert_eq!(
                split.epoch(after),
                split.id(),
                "a split must advance the epoch to reject stale requests"
            );
        }
        let transferring = apply_changes(&unsplit, vec![(0, PartitionChange::Start(list(&[1, 2, 4])))])
            .expect("start transfer");
        assert_eq!(
            apply_changes(&transferring, vec![(0, PartitionChange::Split)]),
            Err(DeltaError::InvalidTransition(0))
        );
        assert_eq!(
            apply_changes(&unsplit, vec![(1, PartitionChange::Split)]),
            Err(DeltaError::InvalidTransition(1))
        );
        let mut deepest = split;
        while let Ok(next) = apply_changes(&deepest, vec![(0, PartitionChange::Split)]) {
            deepest = next;
        }
        assert_eq!(deepest.splits(), crate::partitioner::MAX_SPLITS);
    }

    #[test]
    fn invalid_delta_is_rejected() {
        let layout = layout();
        let rejected = |changes| apply_changes(&layout, changes).expect_err("delta is invalid");
        assert_eq!(rejected(vec![(0, PartitionChange::Advance)]), DeltaError::InvalidTransition(0));
        assert_eq!(rejected(vec![(2, PartitionChange::Advance)]), DeltaError::InvalidTransition(2));
        assert_eq!(rejected(vec![(0, PartitionChange::Start(list(&[1, 2, 9])))]), LayoutError::Owners.into());
        assert_eq!(rejected(vec![(0, PartitionChange::Start(list(&[1, 1, 2])))]), LayoutError::Owners.into());
        assert_eq!(rejected(vec![(0, PartitionChange::Start(vec![]))]), LayoutError::Owners.into());
        let twice = vec![(0, PartitionChange::Start(list(&[1, 2, 4]))), (0, PartitionChange::Advance)];
        assert_eq!(rejected(twice), DeltaError::InvalidTransition(0));
        let late = LayoutDelta { layout_id: layout.id().next().next(), ..layout.empty_delta() };
        assert_eq!(layout.apply(&late), Err(DeltaError::WrongBase));
        assert_eq!(
            layout.apply(&LayoutDelta { layout_id: LayoutId::new(2, 2), ..layout.empty_delta() }),
            Err(DeltaError::WrongBase)
        );
    }

    /// A removed owner stays in the assignment so that quorum sizes do not change, but owner queries omit it.
    #[test]
    fn removed_owner_stays_in_assignment_until_replaced() {
        let before = layout();
        let roster = before.roster().without(&[NodeId(1)].into());
        let after = before
            .apply(&LayoutDelta { roster: Some(roster), ..before.empty_delta() })
            .expect("remove member");
        let other = PartitionId { prefix: 1, depth: 1 };
        assert_eq!(after.assignment(FIRST).map(Assignment::read_set), Some(&list(&[1, 2, 3])[..]));
        assert!(after.read_owners(FIRST).eq(list(&[2, 3])) && !after.is_any_owner(FIRST, NodeId(1)));
        assert_eq!(after.preference_list(FIRST), list(&[2, 3, 4]));
        assert_eq!((after.epoch(FIRST).version, after.epoch(other).version), (2, 1));
        let bytes = gramme_base::Codec::to_bytes(&after);
        assert_eq!(gramme_base::Codec::decode_exact(bytes), Ok(after.clone()));
        assert!(after.is_under_replicated() && !before.is_under_replicated());
        let moved = apply_changes(&after, vec![(0, PartitionChange::Start(list(&[4, 2, 3])))])
            .expect("start transfer");
        let moved = apply_changes(&moved, vec![(0, PartitionChange::Advance)]).expect("advance transfer");
        let moved = apply_changes(&moved, vec![(0, PartitionChange::Advance)]).expect("advance transfer");
        assert!(!moved.is_under_replicated());
    }

    #[test]
    fn member_without_partitions_can_be_removed_permanently() {
        let stable = Layout::new(1, 1, 1, (1..=2).map(|id| Member::new(NodeId(id))).collect(), &[0, 0])
            .expect("sound");
        assert!(stable.owns_nothing(NodeId(2)) && !stable.owns_nothing(NodeId(1)));
        let mut roster = stable.roster().clone();
        roster.removed = vec![roster.members.remove(1).id];
        let removed = stable
            .apply(&LayoutDelta { roster: Some(roster), ..stable.empty_delta() })
            .expect("remove member");
        assert!(removed.is_removed(NodeId(2)) && !removed.is_member(NodeId(2)));
        let mut both = removed.roster().clone();
        both.members.push(Member::new(NodeId(2)));
        let delta = LayoutDelta { roster: Some(both), ..removed.empty_delta() };
        assert_eq!(removed.apply(&delta), Err(LayoutError::Members.into()), "removal is permanent");
    }
}
