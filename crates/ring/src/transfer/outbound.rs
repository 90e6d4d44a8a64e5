//! The partitions that this node no longer owns, and who has taken them over.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::assignment::Entry;
use crate::layout::Rank;
use crate::{Layout, NodeId, PartitionId};

/// How many partitions are handed over at once.
const AT_ONCE: usize = 1_024;
/// How long an owner may take before it is asked again, in microseconds.
const AGAIN: u64 = 15_000_000;

/// A partition that this node no longer owns.
#[derive(Clone, Debug)]
struct Departure {
    epoch: Rank,
    owners: Vec<NodeId>,
    /// The owners that durably have all that is here.
    done: BTreeSet<NodeId>,
    /// When each owner that was asked is asked again.
    asked: BTreeMap<NodeId, u64>,
}

impl Departure {
    fn is_over(&self) -> bool {
        self.done.len() > self.owners.len() / 2
    }
}

/// The partitions that this node is handing over.
#[derive(Clone, Debug, Default)]
pub struct Departures {
    of: BTreeMap<PartitionId, Departure>,
}

impl Departures {
    /// A layout is in force, and on this node's disk. `left` are the partitions that the node has and does not own. Those
    /// that still move must wait.
    pub fn on_layout(&mut self, layout: &Layout, left: impl Iterator<Item = PartitionId>) {
        let mut before = core::mem::take(&mut self.of);
        for partition in left {
            // More than half of all owners, not of those that are left: others may still have to take the place of some.
            let Some(Entry::Settled(owners)) = layout.entry(partition) else { continue };
            let epoch = layout.epoch(partition);
            let same = before.remove(&partition).filter(|departure| departure.epoch == epoch);
            let new =
                || Departure { epoch, owners: owners.clone(), done: BTreeSet::new(), asked: BTreeMap::new() };
            self.of.insert(partition, same.unwrap_or_else(new));
        }
    }

    /// The owners to ask now, each with the partition that it should take over.
    pub fn due(&mut self, now: u64, is_there: impl Fn(NodeId) -> bool) -> Vec<(PartitionId, NodeId)> {
        let mut due = Vec::new();
        for (partition, departure) in self.of.iter_mut().filter(|(_, of)| !of.is_over()).take(AT_ONCE) {
            for &owner in &departure.owners {
                let is_due = departure.asked.get(&owner).is_none_or(|again| *again <= now);
                if is_due && is_there(owner) && !departure.done.contains(&owner) {
                    departure.asked.insert(owner, now + AGAIN);
                    due.push((*partition, owner));
                }
            }
        }
        due
    }

    /// A request to an owner has failed.
    pub fn on_failed(&mut self, partition: PartitionId, owner: NodeId, again: u64) {
        if let Some(asked) = self.of.get_mut(&partition).and_then(|of| of.asked.get_mut(&owner)) {
            *asked = again;
        }
    }

    /// An owner has all that was here when it was asked. Says whether enough owners have, so that the partition can be
    /// dropped.
    pub fn on_done(&mut self, partition: PartitionId, owner: NodeId, epoch: Rank) -> bool {
        let Some(departure) = self.of.get_mut(&partition).filter(|of| of.epoch == epoch) else {
            return false;
        };
        if departure.owners.contains(&owner) {
            departure.done.insert(owner);
        }
        departure.is_over()
    }

    /// The partition is being dropped.
    pub fn forget(&mut self, partition: PartitionId) {
        self.of.remove(&partition);
    }
}
