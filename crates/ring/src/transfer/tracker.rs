//! Which partitions may go on to their next stage, by the reports of all nodes.

use alloc::collections::{BTreeMap, BTreeSet};

use gramme_base::planted;

use crate::assignment::{Assignment, Quorums, TransferProgress};
use crate::delta::{LayoutDelta, PartitionChange};
use crate::layout::LayoutId;
use crate::{Layout, NodeId, PartitionId};

/// How long a report counts, in microseconds.
const REPORT_TTL_US: u64 = 5_000_000;

/// A node's progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProgressReport {
    /// The layout on its disk: it takes no requests of earlier decisions.
    pub layout_id: LayoutId,
    /// Partitions that it is to own, and durably has completely.
    pub complete: BTreeSet<PartitionId>,
    /// Partitions whose copies there do not count.
    pub ineligible: BTreeSet<PartitionId>,
    /// Whether it has something that is not its own.
    pub has_pending_handoff: bool,
}

/// The last report of each node.
#[derive(Clone, Debug, Default)]
pub struct TransferTracker {
    reports: BTreeMap<NodeId, (ProgressReport, u64)>,
}

impl TransferTracker {
    /// A node has reported its progress.
    pub fn on_report(&mut self, now: u64, node: NodeId, report: ProgressReport) {
        self.reports.insert(node, (report, now));
    }

    /// What can be decided now: partitions that go on, and members that have left. `None` if nothing can.
    ///
    /// For quorums of more than half, it would do to wait for as many nodes as the rules ask for. But a write with a smaller
    /// W may be at one owner alone, so all owners that can be reached are waited for. And a read with a smaller R may ask
    /// any new owner, so each new owner is waited for until it has everything, wherever it is. One that was an owner before
    /// has what it had then.
    #[must_use]
    pub fn next_delta(
        &self,
        now: u64,
        layout: &Layout,
        is_available: impl Fn(NodeId) -> bool,
    ) -> Option<LayoutDelta> {
        let mut delta = layout.empty_delta();
        for (partition, assignment) in layout.transferring() {
            let epoch = layout.epoch(partition);
            let is_fenced = |node: &NodeId| {
                self.report(now, *node).is_some_and(|report| {
                    report.layout_id >= epoch && !report.ineligible.contains(&partition)
                })
            };
            let is_complete = |node: &NodeId| {
                self.report(now, *node).is_some_and(|report| report.complete.contains(&partition))
            };
            let fenced: BTreeSet<NodeId> = assignment.all_owners().filter(is_fenced).collect();
            let complete = fenced.iter().copied().filter(is_complete).collect();
            let lost = assignment
                .all_owners()
                .filter(|node| layout.is_removed(*node) && !planted!(WaitForLostOwners))
                .collect();
            let progress = TransferProgress { fenced, complete, lost };
            if cannot_complete(assignment, &progress.lost) {
                delta.changes.push((partition.prefix, PartitionChange::Cancel));
            } else if all_available_nodes_ready(assignment, &progress, &|node| {
                is_available(node) && !self.is_ineligible(now, node, partition)
            }) && assignment.next_stage(Quorums::majority, &progress).is_some()
            {
                delta.changes.push((partition.prefix, PartitionChange::Advance));
            }
        }
        if let Some(roster) = self.roster_without_drained_members(now, layout) {
            delta.roster = Some(roster);
        }
        (delta.roster.is_some() || !delta.changes.is_empty()).then_some(delta)
    }

    /// A node's report, if it is only seconds old.
    #[must_use]
    pub fn report(&self, now: u64, node: NodeId) -> Option<&ProgressReport> {
        let (report, at) = self.reports.get(&node)?;
        (now.saturating_sub(*at) < REPORT_TTL_US).then_some(report)
    }

    fn is_ineligible(&self, now: u64, node: NodeId, partition: PartitionId) -> bool {
        self.report(now, node).is_some_and(|report| report.ineligible.contains(&partition))
    }

    /// The roster without the members that were to leave, own nothing any more, and have handed on everything.
    fn roster_without_drained_members(&self, now: u64, layout: &Layout) -> Option<crate::layout::Roster> {
        let is_drained = |node: &NodeId| {
            let is_empty = self
                .report(now, *node)
                .is_some_and(|report| report.layout_id == layout.id() && !report.has_pending_handoff);
            is_empty && layout.owns_nothing(*node)
        };
        let drained: BTreeSet<NodeId> = layout.roster().leaving.iter().copied().filter(is_drained).collect();
        (!drained.is_empty() && layout.transferring().next().is_none())
            .then(|| layout.roster().without(&drained))
    }
}

/// Whether all owners that it moves to are gone for good, and an old one is left.
fn cannot_complete(assignment: &Assignment, lost: &BTreeSet<NodeId>) -> bool {
    match assignment {
        Assignment::Stable(_) => false,
        Assignment::WriteBothReadOld { from, to } | Assignment::WriteBothReadNew { from, to } => {
            to.iter().all(|node| lost.contains(node)) && !from.iter().all(|node| lost.contains(node))
        }
    }
}

/// Whether all nodes that can be reached have done their part.
fn all_available_nodes_ready(
    assignment: &Assignment,
    progress: &TransferProgress,
    is_available: &dyn Fn(NodeId) -> bool,
) -> bool {
    let all_done = |nodes: &[NodeId], done: &BTreeSet<NodeId>| {
        nodes.iter().all(|node| done.contains(node) || !is_available(*node))
    };
    match assignment {
        Assignment::Stable(_) => false,
        Assignment::WriteBothReadOld { from, to } => {
            let is_filled = |node: &NodeId| {
                from.contains(node) || progress.complete.contains(node) || progress.lost.contains(node)
            };
            all_done(from, &progress.fenced) && all_done(to, &progress.complete) && to.iter().all(is_filled)
        }
        Assignment::WriteBothReadNew { from, .. } => all_done(from, &progress.fenced),
    }
}
