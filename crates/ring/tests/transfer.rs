//! Tests of the conditions under which a partition transfer is complete.

use gramme_ring::transfer::{InboundTransfers, OutboundTransfers, ProgressReport, TransferTracker};
use gramme_ring::{
    Layout, Member, NodeId, PartitionId,
    change::{LayoutDelta, PartitionChange, Roster},
};

const P: PartitionId = PartitionId { prefix: 0, depth: 0 };
const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const D: NodeId = NodeId(4);
const SECOND_US: u64 = 1_000_000;

fn stable_layout() -> Layout {
    let members = (1..=4).map(|id| Member::new(NodeId(id))).collect();
    Layout::new(1, 0, 3, members, &[0, 1, 2]).expect("sound")
}

fn apply_change(layout: &Layout, change: PartitionChange) -> Layout {
    layout.apply(&LayoutDelta { changes: vec![(0, change)], ..layout.empty_delta() }).expect("apply delta")
}

/// Returns a layout in which the partition is being transferred from A, B, C to B, C, D.
fn read_old_layout() -> Layout {
    apply_change(&stable_layout(), PartitionChange::Start(vec![B, C, D]))
}

fn inbound_transfers(local_id: NodeId, layout: &Layout) -> InboundTransfers {
    let mut inbound = InboundTransfers::default();
    inbound.on_layout(local_id, layout);
    inbound
}

#[test]
fn new_owner_needs_required_sources_and_all_available_old_owners() {
    let layout = read_old_layout();
    let mut inbound = inbound_transfers(D, &layout);
    let is_pending =
        |inbound: &InboundTransfers, peer: NodeId| inbound.pending_from(peer, |node, _| node != C) == [P];
    assert!(
        is_pending(&inbound, A) && !is_pending(&inbound, B),
        "the first sync is only from A, which is losing the partition"
    );
    assert!(
        inbound.pending_from(B, |node, _| node != A) == [P]
            || inbound.pending_from(C, |node, _| node != A) == [P]
    );
    inbound.on_received(P, A, layout.id());
    assert!(!is_pending(&inbound, A) && is_pending(&inbound, B) && !is_pending(&inbound, D));
    let complete = |inbound: &InboundTransfers, down: &[NodeId]| {
        !inbound.completed(layout.id(), |node, _| !down.contains(&node)).is_empty()
    };
    assert!(!complete(&inbound, &[B, C]), "one of three sources may lack a write that the other two have");
    inbound.on_received(P, B, layout.id());
    assert!(complete(&inbound, &[C]));
    assert!(!complete(&inbound, &[]), "C is available and may hold the only replica of a write");
    inbound.on_received(P, C, layout.id());
    assert!(complete(&inbound, &[]));
    inbound.on_data_loss();
    assert!(!complete(&inbound, &[A, B, C]));
}

#[test]
fn retained_owner_counts_itself_once_fenced() {
    let layout = read_old_layout();
    let mut inbound = inbound_transfers(B, &layout);
    assert!(inbound.pending_from(B, |_, _| true).is_empty() && inbound.pending_from(C, |_, _| true) == [P]);
    inbound.on_received(P, A, layout.id());
    assert_eq!(inbound.completed(stable_layout().id(), |node, _| node != C), []);
    assert_eq!(inbound.completed(layout.id(), |node, _| node != C), [P]);
}

#[test]
fn transfer_before_fence_or_from_other_epoch_is_ignored() {
    let layout = read_old_layout();
    let mut inbound = inbound_transfers(D, &layout);
    for source in [A, B, C] {
        inbound.on_received(P, source, stable_layout().id());
    }
    assert_eq!(inbound.completed(layout.id(), |_, _| true), []);
    for source in [A, B, C] {
        inbound.on_received(P, source, layout.id());
    }
    let restarted =
        apply_change(&apply_change(&layout, PartitionChange::Cancel), PartitionChange::Start(vec![B, C, D]));
    inbound.on_layout(D, &restarted);
    assert_eq!(
        inbound.completed(restarted.id(), |_, _| true),
        [],
        "the partition may have been written between the transfers"
    );
    assert_eq!(inbound.pending_from(A, |_, _| true), [P]);
}

#[test]
fn former_owner_drains_to_majority_only_when_stable() {
    let read_new = apply_change(&read_old_layout(), PartitionChange::Advance);
    let mut outbound = OutboundTransfers::default();
    outbound.on_layout(&read_new, [P].into_iter());
    assert_eq!(outbound.due_requests(0, |_| true), []);
    let layout = apply_change(&read_new, PartitionChange::Advance);
    outbound.on_layout(&layout, [P].into_iter());
    assert_eq!(outbound.due_requests(0, |node| node != C), [(P, B), (P, D)]);
    assert_eq!(
        outbound.due_requests(SECOND_US, |_| true),
        [(P, C)],
        "the other owners were contacted recently"
    );
    outbound.on_failed(P, C, 2 * SECOND_US);
    assert_eq!(outbound.due_requests(2 * SECOND_US, |_| true), [(P, C)]);
    let epoch = layout.id();
    assert!(
        !outbound.on_confirmed(P, B, epoch) && !outbound.on_confirmed(P, B, epoch),
        "a duplicate confirmation counts once"
    );
    assert!(!outbound.on_confirmed(P, A, epoch), "A is not an owner");
    assert!(!outbound.on_confirmed(P, D, read_new.id()), "the request predates the stable epoch");
    assert!(outbound.on_confirmed(P, D, epoch));
    assert_eq!(outbound.due_requests(1_000 * SECOND_US, |_| true), []);
}

fn report(layout: &Layout, is_complete: bool) -> ProgressReport {
    let complete = is_complete.then_some(P).into_iter().collect();
    ProgressReport { layout_id: layout.id(), complete, ..ProgressReport::default() }
}

#[test]
fn partition_advances_when_all_available_owners_are_ready() {
    let layout = read_old_layout();
    let mut tracker = TransferTracker::default();
    let next = |tracker: &TransferTracker, down: &[NodeId], now| {
        let delta = tracker.next_delta(now, &layout, |node| !down.contains(&node))?;
        Some(delta.changes)
    };
    tracker.on_report(0, A, report(&layout, false));
    tracker.on_report(0, B, report(&layout, true));
    tracker.on_report(0, C, report(&stable_layout(), false));
    tracker.on_report(0, D, report(&layout, true));
    assert_eq!(next(&tracker, &[], 0), None, "C is available and not yet fenced");
    assert_eq!(next(&tracker, &[C], 0), Some(vec![(0, PartitionChange::Advance)]));
    assert_eq!(next(&tracker, &[C], 5 * SECOND_US), None, "all reports have expired");
    assert_eq!(
        next(&tracker, &[B, C, D], 0),
        Some(vec![(0, PartitionChange::Advance)]),
        "the reports suffice even if their senders are now unreachable"
    );
    tracker.on_report(0, B, ProgressReport { ineligible: [P].into(), ..report(&layout, true) });
    assert_eq!(next(&tracker, &[C], 0), None, "only A is fenced, and only D is complete");
    tracker.on_report(0, C, report(&layout, true));
    assert_eq!(
        next(&tracker, &[], 0),
        Some(vec![(0, PartitionChange::Advance)]),
        "an ineligible owner neither counts toward nor blocks the transfer"
    );
}

#[test]
fn leaving_member_is_removed_once_drained() {
    let roster = Roster { leaving: vec![D], ..stable_layout().roster().clone() };
    let layout = stable_layout()
        .apply(&LayoutDelta { roster: Some(roster), ..stable_layout().empty_delta() })
        .expect("apply delta");
    let mut tracker = TransferTracker::default();
    tracker.on_report(0, D, ProgressReport { has_pending_handoff: true, ..report(&layout, false) });
    assert_eq!(tracker.next_delta(0, &layout, |_| true), None);
    tracker.on_report(0, D, report(&stable_layout(), false));
    assert_eq!(
        tracker.next_delta(0, &layout, |_| true),
        None,
        "D has not adopted the layout in which it is leaving"
    );
    tracker.on_report(0, D, report(&layout, false));
    let roster =
        tracker.next_delta(0, &layout, |_| true).and_then(|delta| delta.roster).expect("D is drained");
    assert_eq!((roster.members.len(), roster.leaving, roster.removed), (3, vec![], vec![D]));
}

/// A transfer waits for every added owner, because a read with R = 1 may use only the owner that has no data.
#[test]
fn transfer_waits_for_unavailable_new_owner_but_not_old_owner() {
    let layout = read_old_layout();
    let mut tracker = TransferTracker::default();
    for node in [A, B, C] {
        tracker.on_report(0, node, report(&layout, true));
    }
    assert_eq!(tracker.next_delta(0, &layout, |node| node != D), None);
    tracker.on_report(0, D, report(&layout, true));
    assert!(tracker.next_delta(0, &layout, |_| true).is_some());
    let mut tracker = TransferTracker::default();
    for node in [A, B, D] {
        tracker.on_report(0, node, report(&layout, true));
    }
    assert!(
        tracker.next_delta(0, &layout, |node| node != C).is_some(),
        "C was an old owner and still has its data"
    );
}
