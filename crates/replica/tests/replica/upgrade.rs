//! Tests for raising the cluster version, and for nodes that do not support it.

use gramme_api::{
    ClientPut, ClientRequest, NodeTooOld, PlanChange, PlanCommand, PlanError, PlanView, Response,
};
use gramme_base::{ClusterVersion, Codec};
use gramme_paxos::{Ballot, Message};
use gramme_quorum::{PutError, PutOptions};
use gramme_replica::{Replica, StartError};
use gramme_ring::change::LayoutDelta;
use gramme_ring::{Layout, Member, NodeId};
use gramme_step::{ClientRequestId, Config, Effect, Input, Instant, Now, RequestId, StoredState};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Heartbeat, NewLayout, PaxosMessage};

use crate::harness::*;

const OLD: ClusterVersion = ClusterVersion::FIRST;
const NEW: ClusterVersion = ClusterVersion::TEST_NEXT;
const TOO_OLD: NodeTooOld = NodeTooOld { cluster: NEW, supported: OLD };

fn config_supporting(supported_version: ClusterVersion) -> Config {
    Config { supported_version, ..config(3, LIMITS) }
}

/// Returns a connected node of a three-node cluster at the old version, given the version that each node supports.
fn cluster_supporting([local, b, c]: [ClusterVersion; 3]) -> Harness {
    let mut harness = start_with_config(config_supporting(local), StoredState::default());
    harness.verify_startup();
    announce(&mut harness, B, b);
    announce(&mut harness, C, c);
    harness
}

/// Connects `node` and delivers its heartbeat.
fn announce(harness: &mut Harness, node: NodeId, supported_version: ClusterVersion) {
    harness.step(Input::PeerUp(node));
    harness.heartbeat_from(node, Heartbeat { supported_version, ..default_heartbeat() });
    harness.commit_all();
}

fn send_command(harness: &mut Harness, command: PlanCommand) {
    harness.replies.clear();
    harness.step(Input::Client { request_id: ClientRequestId(1), request: ClientRequest::Plan(command) });
}

fn plan_response(harness: &mut Harness) -> Result<PlanView, PlanError> {
    let Response::Plan(result) = harness.take_response() else { panic!("a plan") };
    result
}

fn run(harness: &mut Harness, command: PlanCommand) -> Result<PlanView, PlanError> {
    send_command(harness, command);
    plan_response(harness)
}

fn stage_upgrade(harness: &mut Harness) -> Result<(ClusterVersion, ClusterVersion), PlanError> {
    run(harness, PlanCommand::Stage(vec![PlanChange::Upgrade])).map(|view| view.cluster_version)
}

fn upgrade_delta(layout: &Layout) -> LayoutDelta {
    LayoutDelta { cluster_version: NEW, ..layout.empty_delta() }
}

fn upgraded(layout: &Layout) -> Layout {
    layout.apply(&upgrade_delta(layout)).expect("the delta applies")
}

/// Makes all votes durable, and drains the Paxos messages that were sent to B.
fn take_paxos_messages(harness: &mut Harness) -> Vec<Message> {
    while !harness.pending.is_empty() {
        harness.commit_all();
    }
    let messages = harness.sent.drain(..).filter_map(|(to, _, message)| match message {
        PeerMessage::Paxos(paxos) if to == B => Some(paxos.message),
        _ => None,
    });
    messages.collect()
}

/// Delivers a Paxos message from B, and returns the messages that B is sent in response.
pub(crate) fn receive_paxos(harness: &mut Harness, message: Message) -> Vec<Message> {
    let message =
        PeerMessage::Paxos(PaxosMessage { layout_id: harness.replica.layout().id().next(), message });
    harness.step(Input::Message { from: B, id: RequestId(0), message });
    take_paxos_messages(harness)
}

fn start_error(config: Config, stored: StoredState) -> Option<StartError> {
    Replica::start(config, stored, [1; 32], Now::default(), &mut Vec::new()).err()
}

#[test]
fn upgrade_is_decided_by_majority_and_announced() {
    let mut harness = cluster_supporting([NEW, NEW, ClusterVersion(NEW.0 + 1)]);
    assert_eq!(stage_upgrade(&mut harness), Ok((OLD, NEW)), "the target is the version that all support");
    assert_eq!(harness.replica.layout().cluster_version(), OLD);
    send_command(&mut harness, PlanCommand::Commit);
    let [Message::Prepare(ballot)] = take_paxos_messages(&mut harness)[..] else { panic!("a proposal") };
    receive_paxos(&mut harness, Message::Promise { ballot, accepted: None });
    receive_paxos(&mut harness, Message::Accepted(ballot));
    assert_eq!(plan_response(&mut harness).map(|view| view.moved_replicas), Ok(0));
    assert_eq!(harness.replica.layout().cluster_version(), NEW);
    let heartbeat = harness.sent_heartbeat(B);
    assert_eq!((heartbeat.supported_version, heartbeat.cluster_version), (NEW, NEW));
    assert_eq!(heartbeat.required_version(), ClusterVersion::FIRST, "every release can read a heartbeat");
}

#[test]
fn upgrade_is_refused_unless_every_member_supports_newer_version() {
    assert_eq!(stage_upgrade(&mut cluster_supporting([OLD; 3])), Err(PlanError::NoUpgrade(OLD)));
    let nodes = vec![(LOCAL_ID, OLD), (C, OLD)];
    let error = PlanError::NodesTooOld { required: NEW, nodes };
    assert!(error.to_string().contains(&format!("{C} supports only version {OLD}")), "{error}");
    assert_eq!(stage_upgrade(&mut cluster_supporting([OLD, NEW, OLD])), Err(error));
}

#[test]
fn upgrade_must_be_only_change() {
    let mut harness = cluster_supporting([NEW; 3]);
    let changes = vec![PlanChange::Upgrade, PlanChange::Weight(B, 2)];
    assert_eq!(run(&mut harness, PlanCommand::Stage(changes)), Err(PlanError::UpgradeNotExclusive));
}

#[test]
fn commit_is_refused_if_member_may_have_been_downgraded() {
    let mut harness = cluster_supporting([NEW; 3]);
    assert_eq!(stage_upgrade(&mut harness), Ok((OLD, NEW)));
    // A new connection may lead to a new process, even if the old connection was never reported as lost.
    for input in [Input::PeerUp(C), Input::PeerDown(C)] {
        announce(&mut harness, C, NEW);
        harness.step(input);
        assert_eq!(run(&mut harness, PlanCommand::Commit), Err(PlanError::VersionUnknown(vec![C])));
    }
    announce(&mut harness, C, OLD);
    let error = PlanError::NodesTooOld { required: NEW, nodes: vec![(C, OLD)] };
    assert_eq!(run(&mut harness, PlanCommand::Commit), Err(error));
    assert_eq!(take_paxos_messages(&mut harness), []);
}

#[test]
fn proposal_is_withdrawn_if_member_is_downgraded_before_vote() {
    let mut harness = cluster_supporting([NEW; 3]);
    assert_eq!(stage_upgrade(&mut harness), Ok((OLD, NEW)));
    send_command(&mut harness, PlanCommand::Commit);
    announce(&mut harness, C, OLD);
    harness.now += 250_000;
    harness.step(Input::Timer);
    let error = PlanError::NodesTooOld { required: NEW, nodes: vec![(C, OLD)] };
    assert_eq!(plan_response(&mut harness), Err(error));
}

#[test]
fn member_votes_only_for_version_that_it_supports() {
    let ballot = Ballot { round: 1, node: B };
    for (supported, expected) in [(OLD, vec![]), (NEW, vec![Message::Accepted(ballot)])] {
        let mut harness = cluster_supporting([supported, NEW, NEW]);
        let value = upgrade_delta(&harness.replica.layout()).to_bytes();
        assert_eq!(receive_paxos(&mut harness, Message::Accept { ballot, value }), expected);
    }
}

#[test]
fn duplicate_of_refused_put_is_refused_after_upgrade() {
    let mut harness = cluster_supporting([NEW; 3]);
    let options = PutOptions { test_next: true, ..options() };
    let put = ClientPut { options, put_id: Some((9, 1)), ..client_put("v") };
    let layout = upgraded(&harness.replica.layout());
    for request_id in [1, 2] {
        harness.put(request_id, put.clone());
        let response = harness.take_response();
        assert!(matches!(response, Response::Put(Err(PutError::NeedsUpgrade(NEW)))), "{response:?}");
        harness.receive_layout(B, layout.clone());
        assert_eq!(harness.replica.layout().cluster_version(), NEW);
    }
}

#[test]
fn old_node_stops_instead_of_adopting_newer_version() {
    let triggers: [fn(&mut Harness, &Layout); 3] = [
        |harness, layout| harness.receive_layout(B, upgraded(layout)),
        |harness, layout| {
            receive_paxos(harness, Message::Decided(upgrade_delta(layout).to_bytes()));
        },
        |harness, layout| {
            let heartbeat =
                Heartbeat { layout: layout.id().next(), cluster_version: NEW, ..default_heartbeat() };
            harness.heartbeat_from(B, heartbeat);
        },
    ];
    for trigger in triggers {
        let mut harness = cluster_supporting([OLD, NEW, NEW]);
        let layout = harness.replica.layout();
        trigger(&mut harness, &layout);
        assert_eq!((harness.too_old, harness.replica.layout()), (Some(TOO_OLD), layout));
    }
}

#[test]
fn old_node_does_not_start_with_newer_version_in_ring_file_or_store() {
    let old = config_supporting(OLD);
    let layout = upgraded(&old.layout);
    let expected = Some(StartError::TooOld(TOO_OLD));
    assert_eq!(
        start_error(Config { layout: layout.clone(), ..old.clone() }, StoredState::default()),
        expected
    );
    let mut harness = cluster_supporting([NEW; 3]);
    harness.receive_layout(B, layout);
    harness.commit_all();
    assert_eq!(start_error(old, harness.disk.clone()), expected);
    assert_eq!(start_error(config_supporting(NEW), harness.disk), None);
}

#[test]
fn old_node_cannot_be_added() {
    let mut harness = cluster_supporting([NEW; 3]);
    let joined = NodeId(9);
    let layout = upgraded(&harness.replica.layout());
    harness.receive_layout(B, layout);
    let request = ClientRequest::AddJoinedNode { node: joined, addresses: vec!["127.0.0.1:9".to_owned()] };
    harness.step(Input::Client { request_id: ClientRequestId(1), request });
    let add = PlanChange::Add(Member::new(joined));
    run(&mut harness, PlanCommand::Stage(vec![add.clone()])).expect("the version is not known yet");
    harness.commit_all();
    assert_eq!(run(&mut harness, PlanCommand::Commit), Err(PlanError::VersionUnknown(vec![joined])));
    announce(&mut harness, joined, OLD);
    harness.step(Input::PeerDown(joined));
    let error = Err(PlanError::NodesTooOld { required: NEW, nodes: vec![(joined, OLD)] });
    assert_eq!(run(&mut harness, PlanCommand::Commit), error);
    run(&mut harness, PlanCommand::Discard).expect("a plan is staged");
    for change in [add, PlanChange::Replace { old: B, new: joined }] {
        assert_eq!(run(&mut harness, PlanCommand::Stage(vec![change])), error);
    }
}

/// The node may hold data in the newer formats, so it must not continue in a cluster that allows downgrades.
#[test]
fn node_does_not_adopt_forced_layout_with_lower_version() {
    let mut harness = cluster_supporting([NEW; 3]);
    let before = harness.replica.layout();
    harness.receive_layout(B, upgraded(&before));
    let layout = before.force_recover(&[C].into()).expect("two members remain");
    let message = PeerMessage::NewLayout(Box::new(NewLayout { layout }));
    let mut effects = Vec::new();
    let now = Now { monotonic: Instant(harness.now), wall_clock_us: WALL_CLOCK_US };
    harness.replica.lock_shard(0).step(
        now,
        Input::Message { from: B, id: RequestId(0), message },
        &mut effects,
    );
    assert!(matches!(effects[..], [Effect::Removed { is_force_removed: true }]), "{effects:?}");
    assert_eq!(harness.replica.layout().cluster_version(), NEW);
}

#[test]
fn unreadable_delta_is_neither_accepted_nor_replaced() {
    let mut harness = cluster_supporting([OLD, NEW, NEW]);
    let layout = harness.replica.layout();
    // Replace the empty extension section with one that has an unknown field.
    let known = layout.empty_delta().to_bytes();
    let value = [&known[..known.len() - 1], &[1, 1]].concat();
    let accept = Message::Accept { ballot: Ballot { round: 1, node: B }, value: value.clone().into() };
    assert_eq!(receive_paxos(&mut harness, accept), []);
    receive_paxos(&mut harness, Message::Decided(value.into()));
    assert_eq!(harness.replica.layout(), layout);
}

#[test]
fn connected_old_node_without_partitions_blocks_upgrade() {
    let mut harness = cluster_supporting([NEW; 3]);
    let joined = NodeId(9);
    let request = ClientRequest::AddJoinedNode { node: joined, addresses: vec!["127.0.0.1:9".to_owned()] };
    harness.step(Input::Client { request_id: ClientRequestId(1), request });
    assert_eq!(stage_upgrade(&mut harness), Ok((OLD, NEW)), "an unreachable node does not block the upgrade");
    announce(&mut harness, joined, OLD);
    let error = PlanError::NodesTooOld { required: NEW, nodes: vec![(joined, OLD)] };
    assert_eq!(run(&mut harness, PlanCommand::Commit), Err(error.clone()));
    run(&mut harness, PlanCommand::Discard).expect("a plan is staged");
    assert_eq!(stage_upgrade(&mut harness), Err(error));
}

#[test]
fn upgrade_can_be_staged_twice() {
    let mut harness = cluster_supporting([NEW; 3]);
    for _ in 0..2 {
        assert_eq!(stage_upgrade(&mut harness), Ok((OLD, NEW)));
    }
}
