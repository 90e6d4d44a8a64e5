//! Which partitions may go on to their next stage, by the reports of all nodes.

use alloc::collections::{BTreeMap, BTreeSet};

use gramme_base::planted;

use crate::assignment::{Entry, Evidence, Quorums};
use crate::layout::Rank;
use crate::delta::{Move, Step};
use crate::{Layout, NodeId, PartitionId};

/// How long a report counts, in microseconds.
const STALE: u64 = 5_000_000;

/// A node's progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The layout on its disk: it takes no requests of earlier decisions.
    pub layout: Rank,
    /// Partitions that it is to own, and durably has completely.
    pub complete: BTreeSet<PartitionId>,
    /// Partitions whose copies there do not count.
    pub uncounted: BTreeSet<PartitionId>,
    /// Whether it has something that is not its own.
    pub keeps: bool,
}

/// The last report of each node.
#[derive(Clone, Debug, Default)]
pub struct Stages {
    reports: BTreeMap<NodeId, (Report, u64)>,
}

impl Stages {
    /// A node has reported its progress.
    pub fn on_report(&mut self, now: u64, node: NodeId, report: Report) {
        self.reports.insert(node, (report, now));
    }

    /// What can be decided now: partitions that go on, and members that have left. `None` if nothing can.
    ///
    /// For quorums of more than half, it would do to wait for as many nodes as the rules ask for. But a write with a smaller
    /// W may be at one owner alone, so all owners that can be reached are waited for. And a read with a smaller R may ask
    /// any new owner, so each new owner is waited for until it has everything, wherever it is. One that was an owner before
    /// has what it had then.
    #[must_use]
    pub fn next(&self, now: u64, layout: &Layout, is_there: impl Fn(NodeId) -> bool) -> Option<Step> {
        let mut step = layout.step();
        for (partition, entry) in layout.moving() {
            let epoch = layout.epoch(partition);
            let counts = |node: &NodeId| {
                self.report(now, *node)
                    .is_some_and(|report| report.layout >= epoch && !report.uncounted.contains(&partition))
            };
            let is_complete = |node: &NodeId| {
                self.report(now, *node).is_some_and(|report| report.complete.contains(&partition))
            };
            let fenced: BTreeSet<NodeId> = entry.holders().filter(counts).collect();
            let complete = fenced.iter().copied().filter(is_complete).collect();
            let gone = entry
                .holders()
                .filter(|node| layout.is_removed(*node) && !planted!(WaitForTheDead))
                .collect();
            let evidence = Evidence { fenced, complete, gone };
            if is_hopeless(entry, &evidence.gone) {
                step.moves.push((partition.prefix, Move::Abort));
            } else if is_clear(entry, &evidence, &|node| {
                is_there(node) && !self.is_uncounted(now, node, partition)
            }) && entry.next(Quorums::majority, &evidence).is_some()
            {
                step.moves.push((partition.prefix, Move::Next));
            }
        }
        if let Some(roster) = self.without_those_that_left(now, layout) {
            step.roster = Some(roster);
        }
        (step.roster.is_some() || !step.moves.is_empty()).then_some(step)
    }

    /// A node's report, if it is only seconds old.
    #[must_use]
    pub fn report(&self, now: u64, node: NodeId) -> Option<&Report> {
        let (report, at) = self.reports.get(&node)?;
        (now.saturating_sub(*at) < STALE).then_some(report)
    }

    fn is_uncounted(&self, now: u64, node: NodeId, partition: PartitionId) -> bool {
        self.report(now, node).is_some_and(|report| report.uncounted.contains(&partition))
    }

    /// The roster without the members that were to leave, own nothing any more, and have handed on everything.
    fn without_those_that_left(&self, now: u64, layout: &Layout) -> Option<crate::layout::Roster> {
        let has_left = |node: &NodeId| {
            let is_empty =
                self.report(now, *node).is_some_and(|report| report.layout == layout.rank() && !report.keeps);
            is_empty && layout.is_bare(*node)
        };
        let left: BTreeSet<NodeId> = layout.roster().leaving.iter().copied().filter(has_left).collect();
        (!left.is_empty() && layout.moving().next().is_none()).then(|| layout.roster().without(&left))
    }
}

/// Whether all owners that it moves to are gone for good, and an old one is left.
fn is_hopeless(entry: &Entry, gone: &BTreeSet<NodeId>) -> bool {
    match entry {
        Entry::Settled(_) => false,
        Entry::Joining { from, to } | Entry::Leaving { from, to } => {
            to.iter().all(|node| gone.contains(node)) && !from.iter().all(|node| gone.contains(node))
        }
    }
}

/// Whether all nodes that can be reached have done their part.
fn is_clear(entry: &Entry, evidence: &Evidence, is_there: &dyn Fn(NodeId) -> bool) -> bool {
    let have = |nodes: &[NodeId], done: &BTreeSet<NodeId>| {
        nodes.iter().all(|node| done.contains(node) || !is_there(*node))
    };
    match entry {
        Entry::Settled(_) => false,
        Entry::Joining { from, to } => {
            let is_filled = |node: &NodeId| {
                from.contains(node) || evidence.complete.contains(node) || evidence.gone.contains(node)
            };
            have(from, &evidence.fenced) && have(to, &evidence.complete) && to.iter().all(is_filled)
        }
        Entry::Leaving { from, .. } => have(from, &evidence.fenced),
    }
}
