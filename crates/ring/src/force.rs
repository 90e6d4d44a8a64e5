//! What is lost with members that are gone for good, and how a cluster goes on if they were most of it.
//!
//! A layout is decided by a majority of the members of the one before it. If that majority will never be back, nobody can
//! decide. So an operator may end the old line of layouts. The forced layout has a higher *generation*, which counts for more
//! than any version of a lower one, and nodes that come back from the old line are refused. Otherwise it is the next layout
//! without those members, like that of a majority which lets a dead member go.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::layout::LayoutId;
use crate::{Layout, LayoutError, NodeId, PartitionId};

/// What is lost with members that are gone for good.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataLossEstimate {
    /// Partitions with no owner left. They begin anew, empty.
    pub lost: Vec<PartitionId>,
    /// Partitions that have lost so many owners that writes may be lost which nobody else had.
    pub quorum_lost: Vec<PartitionId>,
}

impl Layout {
    /// What is lost with these members, and with owners that were removed before. O(partitions).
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

    /// This layout without `lost`, in the next generation. N is at most the number of members that are left. O(partitions).
    ///
    /// # Errors
    /// [`LayoutError`] if nobody is left.
    pub fn force_recover(&self, lost: &BTreeSet<NodeId>) -> Result<Self, LayoutError> {
        let roster = self.roster.without(lost);
        let replication_factor =
            usize::from(self.replication_factor).min(roster.eligible_member_count()) as u8;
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
        let request = PlanRequest { members: &members, replicas: 3, depth: 5, previous: None };
        let before = plan(&request).expect("a plan").layout;
        let lost = ids(&[1, 2, 3]);
        let DataLossEstimate { lost: lost_partitions, quorum_lost } = before.estimate_data_loss(&lost);
        let layout = before.force_recover(&lost).expect("two are left");
        assert_eq!((layout.id(), layout.replication_factor()), (LayoutId::new(2, before.version() + 1), 2));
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
            assert!(layout.epoch(partition) > before.epoch(partition), "requests begin again");
        }
        assert!(!lost_partitions.is_empty() && !quorum_lost.is_empty());
        assert_eq!(before.force_recover(&ids(&[1, 2, 3, 4, 5])), Err(LayoutError::Counts));
        // And from there it goes on as ever.
        let request =
            PlanRequest { members: layout.members(), replicas: 2, depth: 5, previous: Some(&layout) };
        let target = plan(&request).expect("a plan").layout;
        let delta = crate::delta::LayoutDelta { changes: layout.changes_to(&target), ..layout.empty_delta() };
        assert!(layout.apply(&delta).is_ok_and(|next| next.transferring().count() > 0));
    }

    #[test]
    fn unsafe_recovery_keeps_leaving_members_if_no_others_survive() {
        let members =
            (1..=3).map(|id| Member { weight: u32::from(id != 3) * 100, ..Member::new(NodeId(id)) });
        let mut layout = Layout::new(1, 0, 1, members.collect(), &[0]).expect("sound");
        layout.roster.leaving.push(NodeId(3));
        let force_recover = layout.force_recover(&ids(&[1, 2])).expect("one is left");
        assert_eq!((force_recover.members()[0].weight, force_recover.roster.leaving.len()), (100, 0));
    }
}
