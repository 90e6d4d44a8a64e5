//! One round of a listing, an export or an index query: the same request to several nodes, and each node's outcome.
//!
//! The quorum tracker of a get does not fit these requests. One reply can count toward the quorums of many partitions, and
//! no fallback can replace an owner, because it cannot tell which keys it lacks. A round therefore only records outcomes, and
//! the request checks them against each set of owners that it needs. The request then compares the replies up to the end of
//! the shortest one, and reads the keys that remain in doubt individually.

use std::collections::{BTreeMap, BTreeSet};

use gramme_quorum::{QuorumNotMet, ReplicaError, ReplicaSet};
use gramme_ring::NodeId;

/// The nodes that were asked for a reply of type `T`. Only the first outcome of each node counts.
#[derive(Debug)]
pub(crate) struct Round<T> {
    waiting: BTreeSet<NodeId>,
    replies: BTreeMap<NodeId, T>,
    failed: Vec<(NodeId, ReplicaError)>,
}

impl<T> Round<T> {
    pub(crate) fn new(nodes: &[NodeId]) -> Self {
        Self { waiting: nodes.iter().copied().collect(), replies: BTreeMap::new(), failed: Vec::new() }
    }

    /// Returns the nodes that have neither replied nor failed.
    pub(crate) const fn waiting(&self) -> &BTreeSet<NodeId> {
        &self.waiting
    }

    pub(crate) const fn replies(&self) -> &BTreeMap<NodeId, T> {
        &self.replies
    }

    /// Returns the failures in the order in which they occurred.
    pub(crate) fn failed(&self) -> &[(NodeId, ReplicaError)] {
        &self.failed
    }

    /// Records the outcome of `node`. Returns `false`, and changes nothing, if the round was not waiting for it.
    pub(crate) fn record(&mut self, node: NodeId, outcome: Result<T, ReplicaError>) -> bool {
        if !self.waiting.remove(&node) {
            return false;
        }
        match outcome {
            Ok(reply) => {
                self.replies.insert(node, reply);
            }
            Err(failure) => self.failed.push((node, failure)),
        }
        true
    }

    /// Records a timeout for each node that has no outcome yet.
    pub(crate) fn time_out(&mut self) {
        for node in std::mem::take(&mut self.waiting) {
            self.failed.push((node, ReplicaError::Timeout));
        }
    }

    /// Returns `true` if none of `nodes` has replied, and one of them still may.
    pub(crate) fn awaits_first_of(&self, mut nodes: impl Iterator<Item = NodeId> + Clone) -> bool {
        !nodes.clone().any(|node| self.replies.contains_key(&node))
            && nodes.any(|node| self.waiting.contains(&node))
    }

    /// Returns whether `set` has its quorum, or an error if it can no longer reach it.
    ///
    /// `failure_in` returns the reason why a reply does not count for this set, if any. An owner that was not asked is down.
    pub(crate) fn has_quorum(
        &self,
        set: &ReplicaSet,
        failure_in: impl Fn(&T) -> Option<ReplicaError>,
    ) -> Result<bool, QuorumNotMet> {
        let failure_of = |owner: NodeId| match self.replies.get(&owner) {
            Some(reply) => failure_in(reply),
            None if self.waiting.contains(&owner) => None,
            None => {
                let failed = self.failed.iter().find(|(node, _)| *node == owner);
                Some(failed.map_or(ReplicaError::Down, |(_, failure)| *failure))
            }
        };
        let usable = set.owners.iter().copied().filter(|owner| failure_of(*owner).is_none());
        let responded = usable.clone().filter(|owner| self.replies.contains_key(owner));
        let required = usize::from(set.required);
        if usable.count() >= required {
            return Ok(responded.count() >= required);
        }
        let failed = set.owners.iter().filter_map(|owner| Some((*owner, failure_of(*owner)?))).collect();
        Err(QuorumNotMet::new(set.required, responded.collect(), failed))
    }
}
