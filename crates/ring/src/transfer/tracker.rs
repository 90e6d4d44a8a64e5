//! Decides which partition transfers can advance, based on progress reports from all nodes.

use alloc::collections::{BTreeMap, BTreeSet};

use gramme_base::planted;

use crate::assignment::{Assignment, Quorums, TransferProgress};
use crate::delta::{LayoutDelta, PartitionChange};
use crate::layout::LayoutId;
use crate::{Layout, NodeId, PartitionId};

/// How long a node's report of its partition transfer progress remains valid, in microseconds.
const REPORT_TTL_US: u64 = 5_000_000;

/// A node's report of its progress in partition transfers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProgressReport {
    /// The ID of the cluster layout that the reporting node has durably stored. The node rejects requests
    /// from earlier epochs.
    pub layout_id: LayoutId,
    /// The inbound partitions that the node has completely and durably received.
    pub complete: BTreeSet<PartitionId>,
    /// The partitions for which the reporting node's replica does not count toward quorums, for example
    /// because it is recovering lost data.
    pub ineligible: BTreeSet<PartitionId>,
    /// Whether the node still stores data that it must hand off to other nodes.
    pub has_pending_handoff: bool,
}

/// The latest transfer progress report from each node, used to decide the next layout delta.
#[derive(Clone, Debug, Default)]
pub struct TransferTracker {
    reports: BTreeMap<NodeId, (ProgressReport, u64)>,
}

impl TransferTracker {
    /// Records a node's latest report of its partition transfer progress, with the time of receipt.
    pub fn on_report(&mut self, now: u64, node: NodeId, report: ProgressReport) {
        self.reports.insert(node, (report, now));
    }

    /// Returns a layout change that advances ready partition transfers, cancels impossible ones and removes
    /// leaving members without data, or `None` if nothing is ready.
    ///
    /// With majority quorums, the thresholds of the stage rules would suffice. However, a write with a
    /// smaller W may be on a single owner, so a transfer waits for all reachable owners. A read with a
    /// smaller R may use any new owner, so a transfer also waits until every new owner is complete, even an
    /// unreachable one. A new owner that was also an old owner is exempt from the second rule, because it
    /// still has its data.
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
            }) && meets_thresholds(layout, assignment, &progress)
            {
                delta.changes.push((partition.prefix, PartitionChange::Advance));
            }
        }
        if let Some(roster) = self.roster_without_drained_members(now, layout) {
            delta.roster = Some(roster);
        }
        (delta.roster.is_some() || !delta.changes.is_empty()).then_some(delta)
    }

    /// Returns a node's latest report of its partition transfer progress, unless it is 5 seconds old or
    /// older.
    #[must_use]
    pub fn report(&self, now: u64, node: NodeId) -> Option<&ProgressReport> {
        let (report, at) = self.reports.get(&node)?;
        (now.saturating_sub(*at) < REPORT_TTL_US).then_some(report)
    }

    fn is_ineligible(&self, now: u64, node: NodeId, partition: PartitionId) -> bool {
        self.report(now, node).is_some_and(|report| report.ineligible.contains(&partition))
    }

    /// Returns the roster without the leaving members that own no partitions and have handed off all data, if
    /// any.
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

/// Returns `true` if `progress` allows the next stage for the quorums of all owners, and for those within each site.
fn meets_thresholds(layout: &Layout, assignment: &Assignment, progress: &TransferProgress) -> bool {
    let can_advance = |at_site: &Assignment| at_site.next_stage(Quorums::of_site, progress).is_some();
    assignment.next_stage(Quorums::majority, progress).is_some()
        && (layout.site_assignments(assignment).iter().all(can_advance) || planted!(TransferIgnoresSites))
}

/// Returns `true` if all of a transfer's new owners are permanently lost and at least one old owner survives.
fn cannot_complete(assignment: &Assignment, lost: &BTreeSet<NodeId>) -> bool {
    match assignment {
        Assignment::Stable(_) => false,
        Assignment::WriteBothReadOld { from, to } | Assignment::WriteBothReadNew { from, to } => {
            to.iter().all(|node| lost.contains(node)) && !from.iter().all(|node| lost.contains(node))
        }
    }
}

/// Returns `true` if all reachable owners are ready for a partition transfer's next stage, and every
/// surviving added owner has received the data.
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
