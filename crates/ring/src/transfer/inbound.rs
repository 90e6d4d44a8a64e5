//! The partitions that this node is to own, and from whom it has taken them over.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::assignment::{Entry, Quorums};
use crate::layout::Rank;
use crate::{Layout, NodeId, PartitionId};
use gramme_base::planted;

/// A partition that this node is to own.
#[derive(Clone, Debug)]
struct Arrival {
    /// The decision under which it moves.
    epoch: Rank,
    /// The old owners. This node may be one of them.
    from: Vec<NodeId>,
    to: Vec<NodeId>,
    /// From how many old owners this node must have everything.
    needed: usize,
    /// The old owners whose data is all here, durably.
    taken: BTreeSet<NodeId>,
}

impl Arrival {
    /// The old owner that a new one without any data asks first.
    fn first(&self, partition: PartitionId, is_there: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let there: Vec<NodeId> = self.from.iter().copied().filter(|node| is_there(*node)).collect();
        let goes = there.iter().copied().find(|node| !self.to.contains(node));
        let other = || there.get(partition.prefix as usize % there.len().max(1)).copied();
        goes.or_else(other)
    }
}

/// The partitions that this node is to own, and how far it has taken them over.
#[derive(Clone, Debug, Default)]
pub struct Arrivals {
    me: Option<NodeId>,
    of: BTreeMap<PartitionId, Arrival>,
}

impl Arrivals {
    /// A layout is in force. What was taken under an earlier decision of a partition does not count for a later one.
    pub fn on_layout(&mut self, me: NodeId, layout: &Layout) {
        self.me = Some(me);
        let mut before = core::mem::take(&mut self.of);
        for (partition, entry) in layout.moving() {
            let Entry::Joining { from, to } = entry else { continue };
            let epoch = layout.epoch(partition);
            if to.contains(&me) {
                let before = before.remove(&partition);
                let same = before.filter(|arrival| arrival.epoch == epoch || planted!(KeepTaken));
                // Of those that are gone for good, nothing can be taken.
                let left = from.iter().filter(|node| !layout.is_removed(**node)).count();
                let needed = Entry::sources(from.len(), Quorums::majority(from.len())).min(left);
                let new =
                    || Arrival { epoch, from: from.clone(), to: to.clone(), needed, taken: BTreeSet::new() };
                self.of.insert(partition, same.unwrap_or_else(new));
            }
        }
    }

    /// Data was lost here, perhaps some of what was taken over.
    pub fn on_lost(&mut self) {
        self.of.values_mut().for_each(|arrival| arrival.taken.clear());
    }

    /// The partitions to take over from a peer now. A node that has nothing of a partition takes it from one old owner
    /// first, since otherwise all of them would send everything. It prefers one that gives the partition up, if that
    /// `is_there` and its copy counts.
    pub fn wanted(&self, peer: NodeId, is_there: impl Fn(NodeId, PartitionId) -> bool) -> Vec<PartitionId> {
        let wants = |(partition, arrival): &(&PartitionId, &Arrival)| {
            let is_source =
                Some(peer) != self.me && arrival.from.contains(&peer) && !arrival.taken.contains(&peer);
            let has_some = !arrival.taken.is_empty() || self.me.is_some_and(|me| arrival.from.contains(&me));
            let is_there = |node| is_there(node, **partition);
            is_source && (has_some || arrival.first(**partition, is_there) == Some(peer))
        };
        self.of.iter().filter(wants).map(|(partition, _)| *partition).collect()
    }

    /// Whether everything that a peer had of a partition is here.
    #[must_use]
    pub fn has_taken(&self, partition: PartitionId, peer: NodeId) -> bool {
        self.of.get(&partition).is_some_and(|arrival| arrival.taken.contains(&peer))
    }

    /// Whether anything is to be taken from anybody.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.of.is_empty()
    }

    /// Everything that a peer had of a partition is here. `fenced` is the layout that the peer had on its disk before the
    /// copy began. If that is of an earlier decision, later writes may have come to the peer behind the copy.
    pub fn on_taken(&mut self, partition: PartitionId, peer: NodeId, fenced: Rank) {
        if let Some(arrival) = self.of.get_mut(&partition)
            && arrival.from.contains(&peer)
            && (fenced >= arrival.epoch || planted!(CountUnfenced))
        {
            arrival.taken.insert(peer);
        }
    }

    /// The partitions of which this node has everything: from so many old owners that every write is among them, and from
    /// all that are there and count. The node counts itself if it is an old owner and has the layout on its disk (`fenced`).
    pub fn complete(&self, fenced: Rank, is_there: impl Fn(NodeId, PartitionId) -> bool) -> Vec<PartitionId> {
        let is_complete = |partition: PartitionId, arrival: &Arrival| {
            let has = |node: &NodeId| {
                arrival.taken.contains(node) || Some(*node) == self.me && fenced >= arrival.epoch
            };
            let taken = arrival.from.iter().filter(|node| has(node)).count();
            if planted!(OneSource) {
                return taken > 0;
            }
            taken >= arrival.needed
                && arrival.from.iter().all(|node| has(node) || !is_there(*node, partition))
        };
        let complete = self.of.iter().filter(|(partition, arrival)| is_complete(**partition, arrival));
        complete.map(|(partition, _)| *partition).collect()
    }
}
