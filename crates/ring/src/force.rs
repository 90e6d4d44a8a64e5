//! What is lost with members that are gone for good, and how a cluster goes on if they were most of it.
//!
//! A layout is decided by a majority of the members of the one before it. If that majority will never be back, nobody can
//! decide. So an operator may end the old line of layouts. The forced layout has a higher *generation*, which counts for more
//! than any version of a lower one, and nodes that come back from the old line are refused. Otherwise it is the next layout
//! without those members, like that of a majority which lets a dead member go.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::layout::Rank;
use crate::{Layout, LayoutError, NodeId, PartitionId};

/// What is lost with members that are gone for good.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GivenUp {
    /// Partitions with no owner left. They begin anew, empty.
    pub gone: Vec<PartitionId>,
    /// Partitions that have lost so many owners that writes may be lost which nobody else had.
    pub thinned: Vec<PartitionId>,
}

impl Layout {
    /// What is lost with these members, and with owners that were removed before. O(partitions).
    #[must_use]
    pub fn given_up(&self, lost: &BTreeSet<NodeId>) -> GivenUp {
        let mut given_up = GivenUp::default();
        for (partition, held) in self.partitions().zip(&self.partitions) {
            let is_left = |node: &NodeId| self.is_member(*node) && !lost.contains(node);
            let readers = held.entry.read_set();
            if !held.entry.holders().any(|node| is_left(&node)) {
                given_up.gone.push(partition);
            } else if readers.iter().filter(|node| !is_left(node)).count() > readers.len() / 2 {
                given_up.thinned.push(partition);
            }
        }
        given_up
    }

    /// This layout without `lost`, in the next generation. N is at most the number of members that are left. O(partitions).
    ///
    /// # Errors
    /// [`LayoutError`] if nobody is left.
    pub fn forced(&self, lost: &BTreeSet<NodeId>) -> Result<Self, LayoutError> {
        let roster = self.roster.without(lost);
        let replicas = usize::from(self.replicas).min(roster.able()) as u8;
        let rank = Rank::new(self.rank.generation + 1, self.rank.version + 1);
        Self { rank, replicas, roster, ..self.clone() }.checked()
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
    fn partitions_belong_to_who_is_left_and_what_is_lost_is_said() {
        let members: Vec<Member> = (1..=5).map(|id| Member::new(NodeId(id))).collect();
        let request = PlanRequest { members: &members, replicas: 3, depth: 5, previous: None };
        let before = plan(&request).expect("a plan").layout;
        let lost = ids(&[1, 2, 3]);
        let GivenUp { gone, thinned } = before.given_up(&lost);
        let layout = before.forced(&lost).expect("two are left");
        assert_eq!((layout.rank(), layout.replicas()), (Rank::new(2, before.version() + 1), 2));
        assert!(lost.iter().all(|id| layout.is_removed(*id)) && layout.rank() > before.rank());
        for partition in layout.partitions() {
            let lost_here = before.owners(partition).filter(|id| lost.contains(id)).count();
            assert_eq!(gone.contains(&partition), lost_here == 3);
            assert_eq!(thinned.contains(&partition), lost_here == 2);
            assert!(layout.owners(partition).eq(before.owners(partition).filter(|id| !lost.contains(id))));
            assert!(layout.epoch(partition) > before.epoch(partition), "requests begin again");
        }
        assert!(!gone.is_empty() && !thinned.is_empty());
        assert_eq!(before.forced(&ids(&[1, 2, 3, 4, 5])), Err(LayoutError::Counts));
        // And from there it goes on as ever.
        let request =
            PlanRequest { members: layout.members(), replicas: 2, depth: 5, previous: Some(&layout) };
        let target = plan(&request).expect("a plan").layout;
        let step = crate::delta::Step { moves: layout.moves_to(&target), ..layout.step() };
        assert!(layout.after(&step).is_ok_and(|next| next.moving().count() > 0));
    }

    #[test]
    fn those_that_were_to_go_stay_where_nobody_else_is_left() {
        let members =
            (1..=3).map(|id| Member { weight: u32::from(id != 3) * 100, ..Member::new(NodeId(id)) });
        let mut layout = Layout::new(1, 0, 1, members.collect(), &[0]).expect("sound");
        layout.roster.leaving.push(NodeId(3));
        let forced = layout.forced(&ids(&[1, 2])).expect("one is left");
        assert_eq!((forced.members()[0].weight, forced.roster.leaving.len()), (100, 0));
    }
}
