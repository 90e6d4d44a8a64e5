//! What counts as evidence that a partition was taken over, and what does not.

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
    layout.apply(&LayoutDelta { changes: vec![(0, change)], ..layout.empty_delta() }).expect("it follows")
}

/// From A, B, C to B, C, D.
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
    assert!(is_pending(&inbound, A) && !is_pending(&inbound, B), "at first of A alone, which goes");
    assert!(
        inbound.pending_from(B, |node, _| node != A) == [P]
            || inbound.pending_from(C, |node, _| node != A) == [P]
    );
    inbound.on_received(P, A, layout.id());
    assert!(!is_pending(&inbound, A) && is_pending(&inbound, B) && !is_pending(&inbound, D));
    let complete = |inbound: &InboundTransfers, down: &[NodeId]| {
        !inbound.completed(layout.id(), |node, _| !down.contains(&node)).is_empty()
    };
    assert!(!complete(&inbound, &[B, C]), "one of three may miss a write that the other two have");
    inbound.on_received(P, B, layout.id());
    assert!(complete(&inbound, &[C]));
    assert!(!complete(&inbound, &[]), "C is there, and may have what nobody else has");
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
    assert_eq!(inbound.completed(restarted.id(), |_, _| true), [], "it was written in between");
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
    assert_eq!(outbound.due_requests(SECOND_US, |_| true), [(P, C)], "the others were asked a moment ago");
    outbound.on_failed(P, C, 2 * SECOND_US);
    assert_eq!(outbound.due_requests(2 * SECOND_US, |_| true), [(P, C)]);
    let epoch = layout.id();
    assert!(!outbound.on_confirmed(P, B, epoch) && !outbound.on_confirmed(P, B, epoch), "one, twice");
    assert!(!outbound.on_confirmed(P, A, epoch), "A owns nothing of it");
    assert!(!outbound.on_confirmed(P, D, read_new.id()), "asked before it was settled");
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
    assert_eq!(next(&tracker, &[], 0), None, "C is there, and still takes requests of before");
    assert_eq!(next(&tracker, &[C], 0), Some(vec![(0, PartitionChange::Advance)]));
    assert_eq!(next(&tracker, &[C], 5 * SECOND_US), None, "nobody has said anything for a while");
    assert_eq!(
        next(&tracker, &[B, C, D], 0),
        Some(vec![(0, PartitionChange::Advance)]),
        "they are enough, whether they are there or not"
    );
    tracker.on_report(0, B, ProgressReport { ineligible: [P].into(), ..report(&layout, true) });
    assert_eq!(next(&tracker, &[C], 0), None, "A alone is fenced, and D alone complete");
    tracker.on_report(0, C, report(&layout, true));
    assert_eq!(
        next(&tracker, &[], 0),
        Some(vec![(0, PartitionChange::Advance)]),
        "B counts for nothing, and stops nobody"
    );
}

#[test]
fn leaving_member_is_removed_once_drained() {
    let roster = Roster { leaving: vec![D], ..stable_layout().roster().clone() };
    let layout = stable_layout()
        .apply(&LayoutDelta { roster: Some(roster), ..stable_layout().empty_delta() })
        .expect("it follows");
    let mut tracker = TransferTracker::default();
    tracker.on_report(0, D, ProgressReport { has_pending_handoff: true, ..report(&layout, false) });
    assert_eq!(tracker.next_delta(0, &layout, |_| true), None);
    tracker.on_report(0, D, report(&stable_layout(), false));
    assert_eq!(tracker.next_delta(0, &layout, |_| true), None, "it does not know yet that it is to go");
    tracker.on_report(0, D, report(&layout, false));
    let roster = tracker.next_delta(0, &layout, |_| true).and_then(|delta| delta.roster).expect("it may go");
    assert_eq!((roster.members.len(), roster.leaving, roster.removed), (3, vec![], vec![D]));
}

/// A read may ask one owner alone, and that may be the one without data.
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
    assert!(tracker.next_delta(0, &layout, |node| node != C).is_some(), "it has what it had before");
}
