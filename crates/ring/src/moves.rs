//! What a new layout costs: the copies that must be made for it.

use crate::{Layout, NodeId, PartitionId};

/// One copy of a partition that moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaMove {
    pub partition: PartitionId,
    /// An owner that has a copy: one that keeps it, if there is one.
    pub from: NodeId,
    /// The new owner.
    pub to: NodeId,
}

impl Layout {
    /// The copies that must be made to get here from `before`, by partition. None if the layouts differ in their numbers of
    /// partitions. O(partitions).
    ///
    /// ```
    /// use gramme_ring::{Member, NodeId, PlanRequest, plan};
    /// let mut members: Vec<_> = ["db1", "db2", "db3"].map(Member::from_name).into();
    /// let before = plan(&PlanRequest { members: &members, replicas: 2, depth: 4, previous: None })?.layout;
    /// members.push(Member::from_name("db4"));
    /// let after = plan(&PlanRequest { members: &members, replicas: 2, depth: 4, previous: Some(&before) })?.layout;
    /// // A quarter of the 2 × 16 copies, all to the new machine.
    /// let moves: Vec<_> = after.moves_since(&before).collect();
    /// assert_eq!(moves.len(), 8);
    /// assert!(moves.iter().all(|moved| moved.to == NodeId::from_name("db4")));
    /// # Ok::<(), gramme_ring::PlanError>(())
    /// ```
    pub fn moves_since<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = ReplicaMove> + 'a {
        self.partitions().flat_map(move |partition| {
            let mut owners = before.read_owners(partition);
            let retained = owners.clone().find(|&owner| self.replica_index(partition, owner).is_some());
            let from = retained.or_else(|| owners.next());
            let added = self
                .read_owners(partition)
                .filter(move |&owner| before.replica_index(partition, owner).is_none());
            from.into_iter()
                .flat_map(move |from| added.clone().map(move |to| ReplicaMove { partition, from, to }))
        })
    }
}
