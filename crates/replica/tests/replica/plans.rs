//! Tests for validating, committing and distributing cluster plans.

use gramme_api::{ClientRequest, PlanChange, PlanCommand, PlanError, PlanView, PropertiesPatch, Response};
use gramme_quorum::Quorum;
use gramme_ring::change::{LayoutDelta, PartitionChange};
use gramme_ring::{Member, NodeId};
use gramme_step::{ClientRequestId, Effect, Input, Instant, Now, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{GetLayout, LayoutDeltas};

use crate::harness::*;

fn stage(harness: &mut Harness, change: PlanChange) -> Result<PlanView, PlanError> {
    run(harness, PlanCommand::Stage(vec![change]))
}

fn run(harness: &mut Harness, command: PlanCommand) -> Result<PlanView, PlanError> {
    harness.replies.clear();
    let request = ClientRequest::Plan(command);
    harness.step(Input::Client { request_id: ClientRequestId(1), request });
    match harness.take_response() {
        Response::Plan(result) => result,
        other => panic!("{other:?}"),
    }
}

#[test]
fn preview_and_apply_do_not_touch_staged_plan() {
    let mut harness = harness(3);
    let staged = stage(&mut harness, PlanChange::Weight(B, 2)).expect("the plan is valid");
    let changes = vec![PlanChange::Weight(C, 3)];
    let preview = run(&mut harness, PlanCommand::Preview(changes.clone())).expect("the changes are valid");
    assert_eq!(preview.changes, changes);
    let apply = PlanCommand::Apply { layout: preview.layout, changes };
    assert_eq!(run(&mut harness, apply), Err(PlanError::AlreadyStaged));
    assert_eq!(run(&mut harness, PlanCommand::Show), Ok(staged));
}

#[test]
fn conditional_commands_reject_changed_plan() {
    let mut harness = harness(3);
    let reviewed = stage(&mut harness, PlanChange::Weight(B, 2)).expect("the plan is valid").id();
    let current = stage(&mut harness, PlanChange::Weight(C, 3)).expect("the plan is valid");
    for command in [PlanCommand::CommitIf(reviewed.clone()), PlanCommand::DiscardIf(reviewed)] {
        assert_eq!(run(&mut harness, command), Err(PlanError::Changed));
    }
    assert_eq!(run(&mut harness, PlanCommand::DiscardIf(current.id())), Ok(current));
    assert_eq!(run(&mut harness, PlanCommand::Show), Err(PlanError::Empty));
}

/// A commit that is in progress can succeed, whatever happens to the staged plan.
#[test]
fn plan_cannot_be_aborted_or_changed_during_its_commit() {
    let mut harness = harness(3);
    harness.connect();
    let staged = stage(&mut harness, PlanChange::Zone(B, "x".to_owned())).expect("the plan is valid");
    let request = ClientRequest::Plan(PlanCommand::Commit);
    harness.step(Input::Client { request_id: ClientRequestId(2), request });
    assert!(harness.replies.is_empty(), "no peer has voted");
    for command in [
        PlanCommand::Discard,
        PlanCommand::DiscardIf(staged.id()),
        PlanCommand::Stage(vec![PlanChange::Zone(B, String::new())]),
    ] {
        assert_eq!(run(&mut harness, command), Err(PlanError::Busy));
    }
    assert_eq!(run(&mut harness, PlanCommand::Show), Ok(staged));
}

#[test]
fn plan_id_depends_on_outcome_but_not_on_progress() {
    let view = stage(&mut harness(3), PlanChange::Weight(B, 2)).expect("the plan is valid");
    let id_after = |change: fn(&mut PlanView)| {
        let mut view = view.clone();
        change(&mut view);
        view.id()
    };
    assert_eq!(id_after(|view| view.layout.version += 1), view.id());
    assert_eq!(id_after(|view| view.bytes += 1), view.id());
    assert_ne!(id_after(|view| view.partition_count.1 *= 2), view.id());
    assert_ne!(id_after(|view| view.nodes[0].weight += 1), view.id());
    assert_ne!(id_after(|view| view.quorum_lost += 1), view.id());
}

#[test]
fn apply_requires_current_layout() {
    let mut harness = harness(3);
    let changes = vec![PlanChange::Weight(C, 3)];
    let mut layout =
        run(&mut harness, PlanCommand::Preview(changes.clone())).expect("the changes are valid").layout;
    layout.version += 1;
    assert_eq!(run(&mut harness, PlanCommand::Apply { layout, changes }), Err(PlanError::StalePlan));
    assert_eq!(run(&mut harness, PlanCommand::Show), Err(PlanError::Empty));
}

#[test]
fn replicas_stay_at_or_above_stored_quorums() {
    let three = Some(Quorum::Count(3));
    for (name, patch) in [
        ("r", PropertiesPatch { r: three, ..PropertiesPatch::default() }),
        ("w", PropertiesPatch { w: three, r: Some(Quorum::All), ..PropertiesPatch::default() }),
        ("pr", PropertiesPatch { pr: three, w: Some(Quorum::Count(2)), ..PropertiesPatch::default() }),
        ("pw", PropertiesPatch { pw: three, ..PropertiesPatch::default() }),
    ] {
        let mut harness = harness(3);
        let layout = stage(&mut harness, PlanChange::Replicas(2)).expect("no quorum is stored").layout;
        harness.set_properties(&key(), patch);
        let error = run(&mut harness, PlanCommand::Commit).expect_err("the quorum is above 2");
        assert!(error.to_string().contains(&format!(" {name}=2`")), "{error}");
        run(&mut harness, PlanCommand::Discard).expect("the plan is still staged");
        assert_eq!(stage(&mut harness, PlanChange::Replicas(2)), Err(error.clone()));
        let apply = PlanCommand::Apply { layout, changes: vec![PlanChange::Replicas(2)] };
        assert_eq!(run(&mut harness, apply), Err(error));
        // The cluster must be able to continue without a lost node.
        harness.wait_until_down_except(&[B]);
        assert_eq!(stage(&mut harness, PlanChange::ForceRemove(C)).map(|view| view.replicas), Ok((3, 2)));
    }
}

/// Only a node that has joined can be added, so that a typo cannot create a voting member that never
/// responds.
#[test]
fn only_joined_node_can_be_added() {
    let mut harness = harness(3);
    let add = PlanChange::Add(Member::new(NodeId(9)));
    assert_eq!(stage(&mut harness, add.clone()), Err(PlanError::NotJoined(NodeId(9))));
    let replace = PlanChange::Replace { old: B, new: NodeId(9) };
    assert_eq!(stage(&mut harness, replace), Err(PlanError::NotJoined(NodeId(9))));
    let admit = ClientRequest::AddJoinedNode { node: NodeId(9), addresses: vec!["127.0.0.1:9".to_owned()] };
    harness.step(Input::Client { request_id: ClientRequestId(1), request: admit });
    harness.commit_all();
    assert_eq!(stage(&mut harness, add).map(|view| view.changes.len()), Ok(1));
}

#[test]
fn second_successor_cancels_the_first() {
    let mut harness = harness(3);
    for number in [8, 9] {
        let node = NodeId(number);
        let request = ClientRequest::AddJoinedNode { node, addresses: vec![format!("127.0.0.1:{number}")] };
        harness.step(Input::Client { request_id: ClientRequestId(1), request });
        harness.commit_all();
        let replace = PlanChange::Replace { old: B, new: node };
        assert_eq!(stage(&mut harness, replace.clone()).map(|view| view.changes), Ok(vec![replace]));
    }
}

/// Only a member that is down can be force-removed, so that a mistyped ID cannot permanently remove a live
/// node.
#[test]
fn force_remove_requires_member_to_be_down() {
    let mut harness = harness(4);
    let down_node = NodeId(4);
    assert_eq!(
        stage(&mut harness, PlanChange::ForceRemove(down_node)),
        Err(PlanError::NodeStillAlive(down_node))
    );
    assert_eq!(stage(&mut harness, PlanChange::ForceRemove(NodeId(9))), Err(PlanError::NotMember(NodeId(9))));
    harness.wait_until_down_except(&[B, C]);
    let view = stage(&mut harness, PlanChange::ForceRemove(down_node)).expect("the node is down");
    assert!(view.nodes.len() == 3 && view.moved_replicas > 0 && view.lost == 0, "{view:?}");
    // Removing a second node leaves two nodes, so each key can have only two replicas.
    harness.wait_until_down_except(&[B]);
    let view = stage(&mut harness, PlanChange::ForceRemove(C)).expect("the second node is down");
    assert_eq!((view.replicas, view.nodes.len()), ((3, 2), 2));
    assert!(view.quorum_lost > 0 && view.lost == 0, "{view:?}");
}

#[test]
fn only_lost_nodes_lower_n_and_their_successors_raise_it() {
    const NEW: NodeId = NodeId(9);
    let mut harness = harness(3);
    let admit = ClientRequest::AddJoinedNode { node: NEW, addresses: vec!["127.0.0.1:9".to_owned()] };
    harness.step(Input::Client { request_id: ClientRequestId(1), request: admit });
    harness.wait_until_down_except(&[B]);
    let cases = [
        (PlanChange::Add(Member::new(NEW)), Some((3, 3))),
        (PlanChange::Replace { old: C, new: NEW }, Some((3, 3))),
        (PlanChange::Weight(B, 2), Some((2, 3))),
        (PlanChange::Replicas(2), Some((2, 2))),
        (PlanChange::Replicas(3), Some((2, 3))),
        (PlanChange::Replicas(4), None),
        (PlanChange::Remove(B), None),
        (PlanChange::Weight(B, 0), None),
    ];
    for (change, expected) in cases {
        let mut changes = vec![PlanChange::ForceRemove(C), change];
        for _ in 0..2 {
            let view = run(&mut harness, PlanCommand::Preview(changes.clone())).ok();
            assert_eq!(view.map(|view| (view.replicas.1, view.wanted_replicas.1)), expected, "{changes:?}");
            changes.reverse();
        }
    }
}

/// A commit that fails on an isolated node is not retried later, because the error has promised the operator
/// that nothing was changed.
#[test]
fn commit_without_majority_is_withdrawn() {
    let mut harness = harness(3);
    stage(&mut harness, PlanChange::Weight(B, 2)).expect("the plan is valid");
    let plan =
        |command| Input::Client { request_id: ClientRequestId(2), request: ClientRequest::Plan(command) };
    harness.step(plan(PlanCommand::Commit));
    while harness.replies.is_empty() {
        harness.commit_all();
        harness.now = harness.now.max(harness.timer);
        harness.step(Input::Timer);
    }
    assert!(matches!(harness.take_response(), Response::Plan(Err(PlanError::NoMajority))));
    harness.sent.clear();
    for _ in 0..200 {
        harness.commit_all();
        harness.now = harness.now.max(harness.timer);
        harness.step(Input::Timer);
    }
    assert!(
        harness.sent.iter().all(|(.., message)| message.name() != "Paxos"),
        "the proposal continued after the commit failed"
    );
    harness.step(plan(PlanCommand::Discard));
    assert!(matches!(harness.take_response(), Response::Plan(Ok(_))));
}

/// A node that has lost its Paxos state proposes no layout. It could reuse a ballot and cause two layouts to
/// be decided.
#[test]
fn node_without_vote_proposes_no_layout() {
    let mut harness = with_lost_disk(3);
    harness.verify_startup();
    stage(&mut harness, PlanChange::Weight(B, 2)).expect("staging needs no vote");
    harness.sent.clear();
    harness.step(Input::Client {
        request_id: ClientRequestId(2),
        request: ClientRequest::Plan(PlanCommand::Commit),
    });
    assert!(matches!(harness.take_response(), Response::Plan(Err(PlanError::CannotVote))));
    harness.commit_all();
    assert!(harness.sent.iter().all(|(.., message)| message.name() != "Paxos"));
}

/// A proposal is aborted if the proposer detects a rollback and loses its vote. Otherwise the proposal's
/// timer would fire continuously.
#[test]
fn proposal_aborts_when_proposer_loses_vote() {
    let mut harness = harness(3);
    stage(&mut harness, PlanChange::Weight(B, 2)).expect("the plan is valid");
    harness.step(Input::Client {
        request_id: ClientRequestId(2),
        request: ClientRequest::Plan(PlanCommand::Commit),
    });
    harness.commit_all();
    assert!(harness.sent.iter().any(|(.., message)| message.name() == "Paxos"));
    let heartbeat = harness.sent_heartbeat(B);
    let beyond = harness.signed_position(&heartbeat, 100);
    harness.receive_heartbeat(B, Some(beyond), WALL_CLOCK_US + harness.now);
    let started_at = harness.now;
    for _ in 0..1_000 {
        harness.now = harness.now.max(harness.timer);
        harness.step(Input::Timer);
        harness.commit_all();
    }
    assert!(harness.now > started_at + 10_000_000, "{} us", harness.now - started_at);
}

/// Members take turns polling transfer progress, because the first member may be unable to reach some node.
#[test]
fn progress_polling_rotates_among_members() {
    let mut harness = harness(3);
    let layout = harness.layout_with_rotated_owners(harness.partition());
    harness.receive_layout(B, layout);
    harness.commit_all();
    // Four polls per second, and two seconds per turn.
    let turns = (0..32).map(|_| {
        for node in [B, C] {
            harness.step(Input::PeerUp(node));
            harness.heartbeat_from(node, default_heartbeat());
        }
        harness.sent.clear();
        harness.now += 250_000;
        harness.step(Input::Timer);
        harness.sent.iter().any(|(.., message)| message.name() == "GetProgress")
    });
    let turns: Vec<bool> = turns.collect();
    let count = |range: std::ops::Range<usize>| turns[range].iter().filter(|did_poll| **did_poll).count();
    // The bounds are loose because a member that briefly appears down is skipped.
    assert!(count(0..7) > 5 && count(8..23) < 3 && count(24..31) > 5, "{turns:?}");
}

/// A slightly stale node receives layout deltas, because a full layout can be a megabyte and several are
/// decided per second.
#[test]
fn slightly_stale_node_receives_deltas_not_full_layout() {
    let mut harness = harness(3);
    harness.heartbeat_from(C, default_heartbeat());
    let changes = vec![(0, PartitionChange::Start(vec![C, B, NodeId(1)]))];
    let step = LayoutDelta { changes, ..harness.replica.layout().empty_delta() };
    let mut other = crate::harness::harness(3);
    other.receive_layout(B, other.replica.layout().apply(&step).expect("the delta should apply"));
    let new = LayoutDeltas { deltas: vec![step.clone()], digest: other.sent_heartbeat(B).layout_digest };
    // The base layout may differ if the deltas come from a second cluster that started as a copy of this one.
    let foreign = PeerMessage::LayoutDeltas(LayoutDeltas { digest: 1, ..new.clone() });
    let mut effects = Vec::new();
    let now = Now { monotonic: Instant(harness.now), wall_clock_us: WALL_CLOCK_US };
    harness.replica.lock_shard(0).step(
        now,
        Input::Message { from: B, id: RequestId(1), message: foreign },
        &mut effects,
    );
    assert!(matches!(effects[..], [Effect::SplitBrain]), "{effects:?}");
    harness.step(Input::Message {
        from: B,
        id: RequestId(1),
        message: PeerMessage::LayoutDeltas(new.clone()),
    });
    harness.commit_all();
    assert_eq!(harness.replica.layout().id(), step.layout_id);
    let mut reply_to = |known| {
        harness.sent.clear();
        harness.step(Input::Message {
            from: C,
            id: RequestId(2),
            message: PeerMessage::GetLayout(GetLayout { known }),
        });
        harness.sent.pop().expect("a reply").2
    };
    assert_eq!(reply_to(LayoutId::new(1, 1)), PeerMessage::LayoutDeltas(new));
    assert_eq!(reply_to(LayoutId::default()).name(), "NewLayout");
}
