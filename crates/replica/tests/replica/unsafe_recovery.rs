//! Tests for the preconditions and effects of unsafe recovery.

use gramme_api::{ClientRequest, PlanChange, PlanCommand, PlanError, PlanView, Response};
use gramme_gossip::MemberState;
use gramme_ring::NodeId;
use gramme_step::{ClientRequestId, Effect, Input, Instant, Now, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Heartbeat, Read, RequestHeader};

use crate::harness::*;
use crate::peers::SECOND;

const LOST: [NodeId; 3] = [NodeId(3), NodeId(4), NodeId(5)];

impl Harness {
    pub(crate) fn unsafe_recover(&mut self, lost: &[NodeId]) -> Result<PlanView, PlanError> {
        self.replies.clear();
        let request = ClientRequest::Plan(PlanCommand::UnsafeRecover(lost.to_vec()));
        self.step(Input::Client { request_id: ClientRequestId(1), request });
        match self.replies.pop() {
            Some((_, Response::Plan(result))) => result,
            // The recovery was applied, and the remaining members decide the next layout.
            other => panic!("{other:?}"),
        }
    }

    /// Delivers a heartbeat from B.
    fn heartbeat_from_b(&mut self, heartbeat: Heartbeat) {
        self.heartbeat_from(B, heartbeat);
    }

    pub(crate) fn heartbeat_from(&mut self, from: NodeId, heartbeat: Heartbeat) {
        let acked_boot = self.replica.boot();
        let properties = self.replica.properties_digest();
        let wall_clock_us = WALL_CLOCK_US + self.now;
        let heartbeat =
            Heartbeat { acked_boot, properties, wall_clock_us, echo: Some(self.echo()), ..heartbeat };
        self.step(Input::Message {
            from,
            id: RequestId(1),
            message: PeerMessage::Heartbeat(Box::new(heartbeat)),
        });
    }

    /// Advances time until the three lost members are marked down, while B keeps responding.
    fn wait_until_only_b_is_up(&mut self) {
        self.wait_until_down_except(&[B]);
    }

    pub(crate) fn wait_until_down_except(&mut self, alive: &[NodeId]) {
        let is_down = |harness: &mut Self| {
            harness.replies.clear();
            harness.step(Input::Client { request_id: ClientRequestId(1), request: ClientRequest::Status });
            let Response::Status(status) = harness.take_response() else { panic!("a status") };
            let down = status.nodes.iter().filter(|node| node.state == MemberState::Down);
            down.count() == status.nodes.len() - 1 - alive.len()
        };
        while !is_down(self) {
            assert!(self.now < 100 * SECOND, "the nodes were never marked down");
            self.now = self.timer.max(self.now + 1);
            self.step(Input::Timer);
            for node in alive {
                self.step(Input::PeerUp(*node));
                self.heartbeat_from(*node, default_heartbeat());
            }
        }
    }
}

/// Unsafe recovery is rejected until the lost members are marked down. A node that has just started cannot
/// know whether they are healthy.
#[test]
fn unsafe_recovery_requires_lost_members_confirmed_down() {
    let mut harness = harness(5);
    harness.step(Input::PeerUp(B));
    harness.heartbeat_from_b(default_heartbeat());
    assert_eq!(harness.unsafe_recover(&LOST), Err(PlanError::NodeStillAlive(LOST[0])));
}

#[test]
fn unsafe_recovery_requires_survivors_up_with_equal_layout() {
    let mut harness = harness(5);
    harness.wait_until_only_b_is_up();
    assert_eq!(harness.unsafe_recover(&[]), Err(PlanError::SurvivorUnavailable(LOST[0])));
    assert_eq!(harness.unsafe_recover(&LOST[1..]), Err(PlanError::SurvivorUnavailable(LOST[0])));
    harness.heartbeat_from_b(Heartbeat { layout: LayoutId::new(1, 2), ..default_heartbeat() });
    assert_eq!(harness.unsafe_recover(&LOST), Err(PlanError::SurvivorUnavailable(B)), "B has a later layout");
    assert_eq!(harness.replica.layout().id(), LayoutId::new(1, 1));
    // After a power failure, B stays ineligible until other owners verify it, and those owners are lost.
    harness.heartbeat_from_b(Heartbeat { is_quorum_eligible: false, ..default_heartbeat() });
    let view = harness.unsafe_recover(&LOST).expect("the two survivors can recover");
    assert_eq!((harness.replica.layout().id(), view.nodes.len()), (LayoutId::new(2, 2), 2));
}

/// A removed node receives only the current layout in reply. It may be unaware of its removal and must not
/// change any state.
#[test]
fn removed_node_receives_only_layout() {
    let mut harness = harness(5);
    harness.wait_until_only_b_is_up();
    harness.heartbeat_from_b(default_heartbeat());
    harness.unsafe_recover(&LOST).expect("the two survivors can recover");
    harness.commit_all();
    let from = LOST[0];
    let id = RequestId(7);
    let header = RequestHeader { epoch: harness.replica.layout().id(), ..harness.header() };
    let message = PeerMessage::Read(Read { header, key: key(), omit_above_bytes: 0, extras: None });
    harness.sent.clear();
    harness.step(Input::Message { from, id, message });
    harness.commit_all();
    let is_layout_message =
        |(to, _, message): &(NodeId, _, _)| *to == from && matches!(message, PeerMessage::NewLayout(_));
    assert!(harness.sent.len() == 1 && harness.sent.iter().all(is_layout_message), "{:?}", harness.sent);
}

/// A removed node exits for good, but this node would need its vote again if it lost the layout in a crash.
#[test]
fn removed_node_receives_layout_only_once_durable() {
    let mut harness = harness(5);
    harness.wait_until_only_b_is_up();
    harness.heartbeat_from_b(default_heartbeat());
    let layout = harness.replica.layout().force_recover(&LOST.into()).expect("two members remain");
    harness.receive_layout(B, layout);
    for is_durable in [false, true] {
        harness.sent.clear();
        harness.step(Input::PeerUp(LOST[0]));
        let is_sent = harness.sent.iter().any(|(.., message)| matches!(message, PeerMessage::NewLayout(_)));
        assert_eq!(is_sent, is_durable);
        harness.commit_all();
    }
}

/// Members that lost their Paxos state count as lost for unsafe recovery.
///
/// Two of three disks were replaced in a healthy cluster. Those two members may have decided a layout that
/// the third has not received.
#[test]
fn lost_votes_count_as_lost_members() {
    let mut harness = harness(3);
    for node in [B, C] {
        harness.step(Input::PeerUp(node));
    }
    for node in [B, C] {
        harness.heartbeat_from(node, default_heartbeat());
    }
    assert_eq!(harness.unsafe_recover(&[]), Err(PlanError::MajorityAvailable));
    for node in [B, C] {
        harness.heartbeat_from(node, Heartbeat { lost_acceptor_state: true, ..default_heartbeat() });
    }
    assert!(harness.unsafe_recover(&[]).is_ok());
    assert_eq!(
        (harness.replica.layout().id(), harness.replica.layout().members().len()),
        (LayoutId::new(2, 2), 3)
    );
    // The members may vote again, but the waiver does not cover a later loss.
    harness.heartbeat_from(B, default_heartbeat());
    assert!(harness.sent_heartbeat(B).waives_lost_votes);
    harness.heartbeat_from(
        B,
        Heartbeat { boot: default_heartbeat().boot + 1, lost_acceptor_state: true, ..default_heartbeat() },
    );
    assert!(!harness.sent_heartbeat(B).waives_lost_votes);
}

/// A node that lost its Paxos state resumes voting only when all members report that they have never voted. A
/// silent member may have requested a vote.
#[test]
fn node_resumes_voting_if_no_member_has_voted() {
    let mut harness = with_lost_disk(3);
    harness.commit_all();
    for node in [B, C] {
        harness.step(Input::PeerUp(node));
    }
    harness.step(Input::Client { request_id: ClientRequestId(2), request: ClientRequest::AcceptDataLoss });
    harness.commit_all();
    let votes = |harness: &mut Harness, senders: &[NodeId], has_not_voted| {
        for _ in 0..5 {
            let layout = harness.replica.layout().id();
            let acked_data_loss_count = harness.replica.stats().data_loss_events;
            for node in senders {
                let heartbeat =
                    Heartbeat { layout, acked_data_loss_count, has_not_voted, ..default_heartbeat() };
                harness.heartbeat_from(*node, heartbeat);
            }
            harness.now += SECOND;
            harness.step(Input::Timer);
            harness.commit_all();
        }
        !harness.sent_heartbeat(B).lost_acceptor_state
    };
    assert!(!votes(&mut harness, &[B], true), "C may have requested a vote");
    assert!(!votes(&mut harness, &[B, C], false), "B and C have voted");
    assert!(votes(&mut harness, &[B, C], true));
}

/// If all members have lost their disks, an unsafe recovery on one member lets this node vote again.
#[test]
fn unsafe_recovery_restores_previously_lost_votes() {
    let mut harness = with_lost_disk(3);
    harness.commit_all();
    for node in [B, C] {
        harness.step(Input::PeerUp(node));
    }
    harness.step(Input::Client { request_id: ClientRequestId(2), request: ClientRequest::AcceptDataLoss });
    harness.commit_all();
    for waives_lost_votes in [false, true] {
        let layout = harness.replica.layout().id();
        let acked_data_loss_count = harness.replica.stats().data_loss_events;
        let lost =
            Heartbeat { layout, acked_data_loss_count, lost_acceptor_state: true, ..default_heartbeat() };
        harness.heartbeat_from(B, lost.clone());
        harness.heartbeat_from(C, Heartbeat { waives_lost_votes, ..lost });
        harness.now += SECOND;
        harness.step(Input::Timer);
        harness.commit_all();
        assert_ne!(harness.sent_heartbeat(B).lost_acceptor_state, waives_lost_votes);
    }
}

/// Two different layouts with the same ID block further changes. This happens if two nodes are restored from
/// snapshots and decide a version again.
#[test]
fn conflicting_layouts_with_same_id_block_further_changes() {
    let mut harness = harness(3);
    let mut effects = Vec::new();
    let digest = harness.sent_heartbeat(B).layout_digest;
    let mut detects_foreign_layout = |harness: &mut Harness, digest| {
        let message = PeerMessage::Heartbeat(Box::new(Heartbeat {
            layout_digest: digest,
            boot: 8,
            ..default_heartbeat()
        }));
        let now = Now { monotonic: Instant(harness.now), wall_clock_us: WALL_CLOCK_US };
        harness.replica.lock_shard(0).step(
            now,
            Input::Message { from: B, id: RequestId(1), message },
            &mut effects,
        );
        effects.drain(..).any(|effect| matches!(effect, Effect::SplitBrain))
    };
    assert!(
        digest != 0
            && !detects_foreign_layout(&mut harness, digest)
            && !detects_foreign_layout(&mut harness, 0)
    );
    assert!(detects_foreign_layout(&mut harness, digest ^ 1));
    let plan =
        |command| Input::Client { request_id: ClientRequestId(1), request: ClientRequest::Plan(command) };
    harness.step(plan(PlanCommand::Stage(vec![PlanChange::Weight(B, 2)])));
    harness.replies.clear();
    harness.step(plan(PlanCommand::Commit));
    assert!(matches!(harness.take_response(), Response::Plan(Err(PlanError::CannotVote))));
}
