//! Data loss estimates for permanently lost members, and unsafe recovery after losing a majority.
//!
//! A layout is decided by a majority of the previous layout's members. If that majority is permanently lost,
//! no further layout can be decided, so an operator may force one. The forced layout has a higher
//! *generation*, which takes precedence over every version of a lower generation, and nodes that return from
//! the old generation are rejected. In all other respects it is the next layout without the lost members, as
//! if a majority had force-removed them.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::layout::LayoutId;
use crate::{Layout, LayoutError, NodeId, PartitionId};

/// The partitions that lose data, or may lose data, if some members are permanently lost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataLossEstimate {
    /// The partitions with no surviving owner. They restart empty.
    pub lost: Vec<PartitionId>,
    /// The partitions that have lost a majority of their owners, and so may have lost acknowledged writes.
    pub quorum_lost: Vec<PartitionId>,
}

impl Layout {
    /// Estimates the data loss from losing the members `lost`, in addition to previously removed owners.
    ///
    /// Takes O(partitions) time.
    #[must_use]
    pub fn estimate_data_loss(&self, lost: &BTreeSet<NodeId>) -> DataLossEstimate {
        let mut estimate = DataLossEstimate::default();
        for (partition, partition_entry) in self.partitions().zip(&self.partitions) {
            let survives = |node: &NodeId| self.is_member(*node) && !lost.contains(node);
            let readers = partition_entry.entry.read_set();
            if !partition_entry.entry.all_owners().any(|node| survives(&node)) {
                estimate.lost.push(partition);
            } else if readers.iter().filter(|node| !survives(node)).count() > readers.len() / 2 {
                estimate.quorum_lost.push(partition);
            }
        }
        estimate
    }

    /// Returns a cluster layout without the members `lost`, with a higher generation so that it overrides
    /// older layouts without a majority vote.
    ///
    /// N is capped at the number of remaining members, and the wanted N stays. Takes O(partitions) time.
    ///
    /// # Errors
    /// Returns [`LayoutError`] if no members remain.
    pub fn force_recover(&self, lost: &BTreeSet<NodeId>) -> Result<Self, LayoutError> {
        let roster = self.roster.without(lost);
        let replication_factor =
            roster.limit_replicas(self.replication_factor).min(self.wanted_replication_factor);
        let layout_id = LayoutId::new(self.id.generation + 1, self.id.version + 1);
        Self { id: layout_id, replication_factor, roster, ..self.clone() }.validate()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Member, PlanRequest, plan};

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn unsafe_recovery_keeps_surviving_owners_and_reports_data_loss() {
        let members: Vec<Member> = (1..=5).map(|id| Member::new(NodeId(id))).collect();
        let request = PlanRequest::new(&members, 3, 5);
        let before = plan(&request).expect("plan layout").layout;
        let lost = ids(&[1, 2, 3]);
        let DataLossEstimate { lost: lost_partitions, quorum_lost } = before.estimate_data_loss(&lost);
        let layout = before.force_recover(&lost).expect("two members remain");
        assert_eq!((layout.id(), layout.replication_factor()), (LayoutId::new(2, before.version() + 1), 2));
        assert_eq!(layout.wanted_replication_factor(), 3);
        assert!(lost.iter().all(|id| layout.is_removed(*id)) && layout.id() > before.id());
        for partition in layout.partitions() {
            let lost_here = before.read_owners(partition).filter(|id| lost.contains(id)).count();
            assert_eq!(lost_partitions.contains(&partition), lost_here == 3);
            assert_eq!(quorum_lost.contains(&partition), lost_here == 2);
            assert!(
                layout
                    .read_owners(partition)
                    .eq(before.read_owners(partition).filter(|id| !lost.contains(id)))
            );
            assert!(
                layout.epoch(partition) > before.epoch(partition),
                "the epoch must advance so that requests restart"
            );
        }
        assert!(!lost_partitions.is_empty() && !quorum_lost.is_empty());
        assert_eq!(before.force_recover(&ids(&[1, 2, 3, 4, 5])), Err(LayoutError::Counts));
        // Normal layout changes work after the recovery.
        let request = PlanRequest::new(layout.members(), 2, 5).with_previous(Some(&layout));
        let target = plan(&request).expect("plan layout").layout;
        let delta = crate::delta::LayoutDelta { changes: layout.changes_to(&target), ..layout.empty_delta() };
        assert!(layout.apply(&delta).is_ok_and(|next| next.transferring().count() > 0));
    }

    #[test]
    fn unsafe_recovery_keeps_leaving_members_if_no_others_survive() {
        let members =
            (1..=3).map(|id| Member { weight: u32::from(id != 3) * 100, ..Member::new(NodeId(id)) });
        let mut layout = Layout::new(1, 0, 1, members.collect(), &[0]).expect("sound");
        layout.roster.leaving.push(NodeId(3));
        let recovered = layout.force_recover(&ids(&[1, 2])).expect("one member remains");
        assert_eq!((recovered.members()[0].weight, recovered.roster.leaving.len()), (100, 0));
    }
}
