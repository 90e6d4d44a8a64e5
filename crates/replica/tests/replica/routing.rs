//! Tests for the choice of the owner that coordinates a put that depends on the current value.

use std::ops::{Deref, DerefMut};

use gramme_api::{ClientPut, CoordinatorScope, Response};
use gramme_object::{Command, Content, Expiry, Key, Mutation, Object, REDIS_TYPE, Timestamp, WriteOp};
use gramme_quorum::{GetOptions, PutError, Quorum, QuorumNotMet, ReplicaError};
use gramme_ring::{Member, NodeId, PlanRequest, plan};
use gramme_router::RoutingGroup;
use gramme_step::{Input, LoadFailed, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    Claim, CoordinationState, Forward, ForwardReply, Phase, Put, ReadReply, ReplicaStatus,
};

use crate::harness::*;
use crate::peers::SECOND;

/// The longest time for which a waiting put is not routed again, in microseconds.
const MAX_BACKOFF_US: u64 = 32_000;

/// A node whose peers are serving, and a key.
struct Owner {
    harness: Harness,
    key: Key,
}

impl Deref for Owner {
    type Target = Harness;

    fn deref(&self) -> &Harness {
        &self.harness
    }
}

impl DerefMut for Owner {
    fn deref_mut(&mut self) -> &mut Harness {
        &mut self.harness
    }
}

/// Returns a node, and a key that the owners coordinate in the given order.
fn ranked(order: [NodeId; 3]) -> Owner {
    let harness = with_owners([LOCAL_ID, B, C]);
    let mut keys = (0..).map(|number| Key::new(REDIS_TYPE, "0", format!("{number}")).expect("valid parts"));
    let has_order =
        |key: &Key| order.is_sorted_by_key(|node| RoutingGroup::of(key, harness.partition()).rank(*node));
    let key = keys.find(has_order).expect("a key");
    let mut owner = Owner { harness, key };
    for peer in [B, C] {
        owner.receive(peer, |_| {});
    }
    owner
}

impl Owner {
    /// Delivers the state of a serving peer that reaches all nodes, after `change` has been applied to it.
    fn receive(&mut self, from: NodeId, change: impl FnOnce(&mut CoordinationState)) {
        let layout = self.replica.layout().id();
        let mut state = CoordinationState { claim: Claim::Share, layout, ..CoordinationState::default() };
        change(&mut state);
        self.peer_states.insert(from, state);
        self.receive_state(from);
    }

    fn start_increment(&mut self) {
        let put = ClientPut { key: self.key.clone(), ..commands(vec![INCREMENT]) };
        self.put(1, ClientPut { options: PutOptions { timeout_ms: 9_000, ..options() }, ..put });
    }

    /// Sends an increment, and returns the node to which it went.
    fn route_increment(&mut self) -> NodeId {
        self.start_increment();
        self.take_destination().0
    }

    /// Delivers an increment that `from` has forwarded for `owner` to coordinate.
    fn receive_forward(&mut self, from: NodeId, owner: NodeId) {
        let key = self.key.clone();
        let mutation = Mutation::new(WriteOp::Commands(vec![INCREMENT]));
        let read_options = GetOptions { r: Quorum::One, ..GetOptions::default() };
        let put = Put::new(key, mutation, options(), read_options);
        let header = self.header();
        let request = self.now;
        let timestamp = Timestamp(0);
        let forward = Forward {
            leaf_digest: None,
            header,
            origin: from.0,
            boot: 1,
            request,
            timestamp,
            owner,
            skipped: Vec::new(),
            put,
        };
        self.step(Input::Message {
            from,
            id: RequestId(5),
            message: PeerMessage::Forward(Box::new(forward)),
        });
    }

    /// Returns the outcome of the forwarded put that the node has answered.
    fn take_forward_error(&mut self) -> Option<PutError> {
        self.sent.drain(..).find_map(|(.., message)| match message {
            PeerMessage::ForwardReply(reply) => reply.outcome.err(),
            _ => None,
        })
    }

    fn wait(&mut self, micros: u64) {
        self.now += micros;
        self.step(Input::Timer);
    }

    /// Asserts that a put is neither started, forwarded nor answered, even after it was routed again.
    fn assert_waiting(&mut self) {
        self.wait(MAX_BACKOFF_US);
        assert!(self.take_forwards().is_empty() && self.take_writes().is_empty() && self.replies.is_empty());
    }

    /// Returns the node that gets a waiting put, and the request ID.
    fn take_later_destination(&mut self) -> (NodeId, RequestId) {
        self.wait(MAX_BACKOFF_US);
        self.take_destination()
    }

    fn assert_overloaded_at(&mut self, node: NodeId) {
        assert!(self.take_forwards().is_empty() && self.take_writes().is_empty());
        let Response::Put(Err(error)) = self.take_response() else { panic!("the put has not failed") };
        assert_eq!(error, PutError::CoordinatorOverloaded(node.into()));
    }

    fn claim_toward(&mut self, peer: NodeId) -> Claim {
        self.wait(MAX_BACKOFF_US);
        self.announced[&peer].state.claim
    }
}

fn not_coordinator(node: NodeId) -> PutError {
    PutError::NoCoordinator(QuorumNotMet::new(1, Vec::new(), vec![(node, ReplicaError::NotCoordinator)]))
}

impl Harness {
    /// Drains the sent messages. Returns the node to which a put was forwarded, or this node if it coordinated
    /// the put, and the request ID.
    fn take_destination(&mut self) -> (NodeId, RequestId) {
        let forwards = self.take_forwards();
        match (&forwards[..], &self.take_writes()[..]) {
            ([forward], []) => *forward,
            ([], [(_, id, _), _]) => (LOCAL_ID, *id),
            other => panic!("expected one coordinator: {other:?}, {:?}", self.replies),
        }
    }

    fn reject_forward(&mut self, from: NodeId, id: RequestId, error: PutError) {
        let header = header(ReplicaStatus::Rejected);
        let reply = ForwardReply { header, timestamp: Timestamp(0), outcome: Err(error) };
        self.step(Input::Message { from, id, message: PeerMessage::ForwardReply(Box::new(reply)) });
    }
}

#[test]
fn dependent_put_runs_at_first_owner() {
    for order in [[LOCAL_ID, B, C], [B, LOCAL_ID, C], [C, B, LOCAL_ID]] {
        assert_eq!(ranked(order).route_increment(), order[0]);
    }
}

#[test]
fn independent_put_is_not_forwarded() {
    let mut owner = ranked([B, C, LOCAL_ID]);
    let set = commands(vec![Command::set(Content::from_body(b"v"), Expiry::Never)]);
    for put in [ClientPut { key: owner.key.clone(), ..set }, client_put("v")] {
        owner.put(1, put);
        assert_eq!(owner.take_destination().0, LOCAL_ID);
    }
}

#[test]
fn bucket_property_selects_coordinator() {
    // This node shares its zone with B.
    for (order, scope, expected) in [
        ([C, B, LOCAL_ID], CoordinatorScope::Cluster, C),
        ([C, B, LOCAL_ID], CoordinatorScope::Zone, B),
        ([C, LOCAL_ID, B], CoordinatorScope::Zone, LOCAL_ID),
        ([C, B, LOCAL_ID], CoordinatorScope::Any, LOCAL_ID),
    ] {
        let mut owner = ranked(order);
        owner.set_coordinator(&crdt_key(), scope);
        assert_eq!(owner.route_increment(), expected, "{scope:?} with the order {order:?}");
    }
}

#[test]
fn first_owner_is_skipped_once_no_peer_reaches_it() {
    for order in [[B, C, LOCAL_ID], [B, LOCAL_ID, C]] {
        for failure in [Input::PeerSuspect(B), Input::PeerDown(B)] {
            let mut owner = ranked(order);
            owner.step(failure);
            owner.start_increment();
            owner.assert_waiting();
            owner.receive(C, |state| state.unreachable = vec![B]);
            assert_eq!(owner.take_later_destination().0, order[1]);
        }
    }
}

#[test]
fn silent_peer_delays_failover_only_briefly() {
    let mut owner = ranked([B, LOCAL_ID, C]);
    owner.step(Input::PeerDown(B));
    owner.start_increment();
    owner.wait(2 * SECOND);
    assert_eq!(owner.take_later_destination().0, LOCAL_ID);
}

#[test]
fn put_goes_through_peer_that_reaches_first_owner() {
    let mut owner = ranked([B, LOCAL_ID, C]);
    owner.step(Input::PeerDown(B));
    owner.receive(C, |state| state.relays = vec![(B, Phase::Serving)]);
    owner.start_increment();
    assert!(matches!(&owner.sent.last(), Some((C, _, PeerMessage::Forward(forward))) if forward.owner == B));
}

#[test]
fn relay_passes_put_and_rejection_on() {
    let mut owner = ranked([B, LOCAL_ID, C]);
    owner.receive(C, |state| {
        state.unreachable = vec![B];
        state.is_asking = true;
    });
    assert_eq!(owner.announced[&C].state.relays, [(B, Phase::Serving)]);
    owner.receive_forward(C, B);
    let (to, id) = owner.take_destination();
    owner.reject_forward(to, id, PutError::DiskFull);
    assert_eq!((to, owner.take_forward_error()), (B, Some(PutError::DiskFull)));
}

/// The first owner may have crashed, which this node notices only when it sends something.
#[test]
fn relay_is_offered_only_after_fresh_response() {
    let mut owner = ranked([B, LOCAL_ID, C]);
    owner.silent_peers.push(B);
    owner.receive(C, |state| {
        state.unreachable = vec![B];
        state.is_asking = true;
    });
    assert_eq!(owner.announced[&C].state.relays, []);
    owner.receive_state(B);
    assert_eq!(owner.announced[&C].state.relays, [(B, Phase::Serving)]);
}

#[test]
fn relay_is_used_until_healed_link_has_carried_round_trip() {
    let mut owner = ranked([B, LOCAL_ID, C]);
    owner.step(Input::PeerDown(B));
    owner.receive(C, |state| state.relays = vec![(B, Phase::Serving)]);
    owner.silent_peers.push(B);
    owner.step(Input::PeerUp(B));
    assert_eq!(owner.route_increment(), C);
    owner.receive_state(B);
    assert_eq!(owner.route_increment(), B);
}

/// C reaches B through a relay, which this node cannot use.
#[test]
fn owner_that_keeps_deferring_to_unreachable_one_is_told_to_skip_it() {
    let mut sender = ranked([B, C, LOCAL_ID]);
    sender.step(Input::PeerDown(B));
    sender.receive(C, |state| state.unreachable = vec![B]);
    sender.start_increment();
    let mut skipped = Vec::new();
    for _ in 0..8 {
        let Some((C, id, PeerMessage::Forward(forward))) = sender.sent.pop() else { panic!("no forward") };
        skipped.push(forward.skipped);
        sender.reject_forward(C, id, not_coordinator(C));
        sender.wait(MAX_BACKOFF_US);
        sender.sent.retain(|(.., message)| message.name() == "Forward");
    }
    assert_eq!([&skipped[1][..], &skipped[7]], [&[][..], &[B]]);
}

#[test]
fn waiting_puts_do_not_delay_handover() {
    let mut owner = ranked([LOCAL_ID, B, C]);
    owner.start_increment();
    let (_, id) = owner.take_destination();
    owner.start_increment();
    owner.step(Input::Stop);
    owner.commit_all();
    for peer in [B, C] {
        owner.acknowledge(peer, id, ReplicaStatus::DoneSynced);
    }
    assert_eq!((owner.take_later_destination().0, owner.claim_toward(B)), (B, Claim::Nothing));
}

#[test]
fn put_waits_until_stopping_owner_releases_key() {
    let mut owner = ranked([B, LOCAL_ID, C]);
    owner.receive(B, |state| state.phase = Phase::Stopping);
    owner.start_increment();
    owner.assert_waiting();
    owner.receive(B, |state| {
        state.phase = Phase::Stopping;
        state.claim = Claim::Nothing;
    });
    assert_eq!(owner.take_later_destination().0, LOCAL_ID);
}

#[test]
fn peer_is_in_shutdown_during_and_after_handover() {
    let mut owner = ranked([B, LOCAL_ID, C]);
    assert!(!owner.replica.has_peer_in_shutdown());
    owner.receive(B, |state| state.phase = Phase::Stopping);
    assert!(owner.replica.has_peer_in_shutdown());
    owner.receive(B, |state| state.phase = Phase::Starting);
    assert!(!owner.replica.has_peer_in_shutdown());
    owner.receive(C, |state| state.phase = Phase::Stopping);
    owner.step(Input::PeerDown(C));
    assert!(owner.replica.has_peer_in_shutdown());
}

#[test]
fn stopping_node_finishes_started_puts_and_rejects_others() {
    let mut owner = ranked([LOCAL_ID, B, C]);
    owner.start_increment();
    let (_, id) = owner.take_destination();
    owner.step(Input::Stop);
    owner.receive_forward(B, LOCAL_ID);
    assert_eq!(owner.take_forward_error(), Some(not_coordinator(LOCAL_ID)));
    owner.commit_all();
    owner.acknowledge(B, id, ReplicaStatus::DoneSynced);
    assert!(matches!(owner.take_response(), Response::Put(Ok(_))));
    assert_eq!(owner.claim_toward(B), Claim::Share, "the next coordinator may read from C");
    owner.receive(C, |state| state.awaits_reply = true);
    owner.acknowledge(C, id, ReplicaStatus::DoneSynced);
    assert_eq!(owner.claim_toward(B), Claim::Nothing);
    // The put's read no longer waits for late replies.
    owner.wait(2 * SECOND);
    assert!(!owner.replica.has_handed_over(), "a put of C is on its way");
    owner.receive(C, |_| {});
    assert!(owner.replica.has_handed_over());
}

#[test]
fn rejected_put_follows_key_to_next_coordinator() {
    let mut owner = ranked([B, C, LOCAL_ID]);
    owner.start_increment();
    let (_, id) = owner.take_destination();
    owner.receive(B, |state| state.phase = Phase::Stopping);
    assert!(owner.announced[&B].state.awaits_reply);
    owner.reject_forward(B, id, not_coordinator(B));
    let (next, id) = owner.take_later_destination();
    assert!(!owner.announced[&B].state.awaits_reply);
    owner.reject_forward(next, id, not_coordinator(next));
    assert_eq!([next, owner.take_later_destination().0], [C, C]);
}

#[test]
fn starting_owner_gets_keys_back_after_running_puts_end() {
    let mut owner = ranked([B, LOCAL_ID, C]);
    owner.receive(B, |state| {
        state.phase = Phase::Starting;
        state.claim = Claim::Nothing;
    });
    owner.start_increment();
    let (_, id) = owner.take_destination();
    owner.receive(B, |_| {});
    assert_eq!((owner.route_increment(), owner.claim_toward(B)), (B, Claim::Everything));
    owner.commit_all();
    for peer in [B, C] {
        owner.acknowledge(peer, id, ReplicaStatus::DoneSynced);
    }
    assert_eq!(owner.claim_toward(B), Claim::Share);
}

/// A put that skipped an owner would run at the next one, which would ignore the skipped owner's claim.
#[test]
fn starting_node_holds_put_until_connected() {
    for connects in [true, false] {
        let harness = start_harness(3, gramme_step::StoredState::default(), LIMITS);
        let mut owner = Owner { harness, key: crdt_key() };
        owner.start_increment();
        owner.assert_waiting();
        if connects {
            owner.connect();
            owner.verify_startup();
            assert_eq!(owner.take_later_destination().0, LOCAL_ID);
        } else {
            owner.wait(2 * SECOND);
            owner.wait(MAX_BACKOFF_US);
            assert_eq!(owner.take_forwards().len(), 1, "the peers now count as failed");
        }
    }
}

#[test]
fn starting_node_does_not_rely_on_peer_that_is_starting_or_stopping() {
    for phase in [Phase::Starting, Phase::Stopping] {
        let harness = start_harness(3, gramme_step::StoredState::default(), LIMITS);
        let mut owner = Owner { harness, key: crdt_key() };
        let state = CoordinationState { phase, unreachable: vec![C], ..CoordinationState::default() };
        owner.peer_states.insert(B, state);
        owner.step(Input::PeerUp(B));
        owner.start_increment();
        owner.assert_waiting();
    }
}

#[test]
fn starting_node_waits_for_report_of_witness_that_connects_late() {
    let harness = start_harness(3, gramme_step::StoredState::default(), LIMITS);
    let mut owner = Owner { harness, key: ranked([C, B, LOCAL_ID]).key };
    owner.wait(3 * SECOND);
    owner.peer_states.insert(B, CoordinationState::default());
    owner.step(Input::PeerUp(B));
    owner.start_increment();
    owner.assert_waiting();
    owner.receive(B, |state| state.unreachable = vec![C]);
    assert_eq!(owner.take_later_destination().0, B);
}

#[test]
fn node_serves_only_once_connected_to_all_that_peers_reach() {
    for is_link_broken in [false, true] {
        let mut harness = start_harness(3, gramme_step::StoredState::default(), LIMITS);
        let relaying =
            CoordinationState { relays: vec![(C, Phase::Serving)], ..CoordinationState::default() };
        harness.peer_states.insert(B, relaying);
        harness.step(Input::PeerUp(B));
        harness.verify_startup();
        assert_eq!(harness.announced[&B].state.phase, Phase::Starting);
        if is_link_broken {
            harness.now += 10 * SECOND;
            harness.step(Input::Timer);
        } else {
            harness.step(Input::PeerUp(C));
        }
        assert_eq!(harness.announced[&B].state.phase, Phase::Serving);
    }
}

#[test]
fn put_waits_for_owners_to_adopt_layout_but_not_forever() {
    let mut owner = ranked([LOCAL_ID, B, C]);
    let layout = owner.layout_with_rotated_owners(owner.partition_of(&owner.key));
    owner.receive_layout(B, layout);
    owner.commit_all();
    owner.receive(B, |_| {});
    owner.start_increment();
    owner.assert_waiting();
    owner.wait(5 * SECOND);
    assert_eq!(owner.take_later_destination().0, LOCAL_ID);
}

#[test]
fn put_that_waits_until_deadline_has_changed_nothing() {
    let mut owner = ranked([LOCAL_ID, B, C]);
    owner.receive(B, |state| state.claim = Claim::Everything);
    let put = ClientPut { key: owner.key.clone(), ..commands(vec![INCREMENT]) };
    owner.put(1, ClientPut { options: PutOptions { timeout_ms: 100, ..options() }, ..put });
    for _ in 0..100 {
        owner.wait(1_000);
    }
    assert!(matches!(owner.take_response(), Response::Put(Err(error)) if error == not_coordinator(B)));
}

#[test]
fn put_that_was_not_started_goes_to_next_owner() {
    let mut owner = ranked([B, C, LOCAL_ID]);
    owner.start_increment();
    let (to, id) = owner.take_destination();
    owner.reject_forward(to, id, PutError::ClockSkew);
    let (next, id) = owner.take_destination();
    owner.reject_forward(next, id, PutError::DiskFull);
    assert_eq!([to, next, owner.take_destination().0], [B, C, LOCAL_ID]);
}

#[test]
fn put_goes_to_another_owner_if_local_read_fails() {
    let mut owner = ranked([LOCAL_ID, B, C]);
    owner.blocked_keys.push(key());
    owner.put(1, client_put("value"));
    let (load, _) = owner.blocked_loads.pop().expect("a load");
    owner.step(Input::Loaded { load, result: Err(LoadFailed) });
    assert_ne!(owner.take_destination().0, LOCAL_ID);
    assert!(owner.replies.is_empty(), "{:?}", owner.replies);
}

#[test]
fn sent_put_is_not_resent_after_lost_connection() {
    let mut owner = ranked([B, LOCAL_ID, C]);
    assert_eq!(owner.route_increment(), B);
    owner.step(Input::PeerDown(B));
    owner.wait(SECOND);
    assert!(owner.take_forwards().is_empty() && owner.take_writes().is_empty());
    assert!(
        matches!(owner.take_response(), Response::Put(Err(PutError::OutcomeUnknown(node))) if node.id == B)
    );
}

#[test]
fn put_waits_for_overloaded_owner_until_deadline() {
    for order in [[B, C, LOCAL_ID], [B, LOCAL_ID, C]] {
        let mut owner = ranked(order);
        let started_at = owner.now;
        let key = owner.key.clone();
        owner.put(1, ClientPut { key, ..commands(vec![INCREMENT]) });
        let (to, id) = owner.take_destination();
        owner.step(Input::Undelivered { to, id, busy: true });
        let mut attempts = 1;
        while owner.replies.is_empty() {
            owner.wait(25_000);
            for (to, id) in owner.take_forwards() {
                assert_eq!(to, B, "an overload must not cause a failover");
                owner.reject_forward(to, id, PutError::Overloaded);
                attempts += 1;
            }
        }
        owner.assert_overloaded_at(B);
        assert!((SECOND / 2..SECOND).contains(&(owner.now - started_at)));
        assert!(attempts < 10, "{attempts} attempts would add to the overload");
    }
}

#[test]
fn waiting_puts_leave_half_of_requests_to_others() {
    let mut owner = ranked([B, C, LOCAL_ID]);
    for number in 1..=51 {
        assert!(owner.replies.is_empty(), "put {number}");
        let put = ClientPut { key: owner.key.clone(), ..commands(vec![INCREMENT]) };
        owner.put(number, put);
        let (to, id) = owner.take_destination();
        owner.reject_forward(to, id, PutError::Overloaded);
    }
    owner.assert_overloaded_at(B);
}

#[test]
fn put_waits_until_first_owner_has_caught_up_with_its_disk() {
    let mut owner = ranked([LOCAL_ID, B, C]);
    owner.put(2, ClientPut { options: PutOptions { timeout_ms: 5_000, ..options() }, ..client_put("v") });
    owner.sent.clear();
    owner.now += SECOND;
    owner.start_increment();
    owner.assert_waiting();
    owner.commit_all();
    owner.wait(MAX_BACKOFF_US);
    assert_eq!(owner.take_later_destination().0, LOCAL_ID);
}

/// A disk error would make the forwarding node try the next owner, while this node still coordinates the key.
#[test]
fn slow_load_is_reported_as_overload() {
    let mut harness = with_owners([LOCAL_ID, B, C]);
    harness.blocked_keys.push(crdt_key());
    harness.put(1, commands(vec![INCREMENT]));
    let header = header(ReplicaStatus::DoneSynced);
    let object = Object::new().encode().into();
    let message = PeerMessage::ReadReply(ReadReply::new(header, object, None));
    harness.step(Input::Message { from: B, id: harness.last_id("Read"), message });
    harness.now += 1_000_000;
    harness.step(Input::Timer);
    harness.assert_overloaded();
}

#[test]
fn next_owner_waits_for_claim_of_node_with_degraded_disk() {
    let mut owner = ranked([B, LOCAL_ID, C]);
    owner.receive(B, |state| state.phase = Phase::Degraded);
    owner.start_increment();
    owner.assert_waiting();
    owner.receive(B, |state| {
        state.phase = Phase::Degraded;
        state.claim = Claim::Nothing;
    });
    assert_eq!(owner.take_later_destination().0, LOCAL_ID);
}

#[test]
fn degraded_node_hands_over_put_that_waits_for_its_disk() {
    let mut owner = ranked([LOCAL_ID, B, C]);
    owner.harness.blocked_keys.push(owner.key.clone());
    owner.start_increment();
    owner.run_beside_peers(3, 0);
    assert_eq!(owner.announced[&B].state.phase, Phase::Degraded);
    owner.wait(1);
    let (to, _, forward) = crate::start_limits::take_forward(&mut owner).expect("a forward");
    assert_eq!((to, forward.skipped), (B, Vec::new()), "B must still wait for this node's claim");
    assert_eq!(owner.claim_toward(B), Claim::Nothing);
    owner.put(2, client_put("v"));
    assert_ne!(owner.take_destination().0, LOCAL_ID, "a plain put needs the disk too");
}

#[test]
fn claim_of_other_site_blocks_zone_only_if_it_covers_zone() {
    // The claim of an earlier phase, and one that refers to an older layout.
    for claim in [Claim::Everything, Claim::Share] {
        let mut owner = ranked([C, LOCAL_ID, B]);
        owner.set_coordinator(&crdt_key(), CoordinatorScope::Zone);
        let state = CoordinationState { claim, ..CoordinationState::default() };
        owner.receive(C, |sent| *sent = CoordinationState { covers_zone: true, ..state.clone() });
        owner.start_increment();
        owner.assert_waiting();
        owner.receive(C, |sent| *sent = state);
        assert_eq!(owner.take_later_destination().0, LOCAL_ID);
    }
}

#[test]
fn claim_covers_other_site_only_while_no_owner_there_is_preferred() {
    let mut owner = Owner { harness: at_two_sites(2), key: crdt_key() };
    let covers_zone = |owner: &Owner, peer| owner.announced[&peer].state.covers_zone;
    for peer in [B, C, D] {
        owner.receive(peer, |_| {});
    }
    assert_eq!([B, C, D].map(|peer| covers_zone(&owner, peer)), [true, false, false]);
    owner.receive(C, |state| state.phase = Phase::Starting);
    assert_eq!((owner.claim_toward(C), covers_zone(&owner, C)), (Claim::Everything, false));
    owner.receive(D, |state| state.phase = Phase::Degraded);
    assert_eq!([C, D].map(|peer| covers_zone(&owner, peer)), [true, true]);

    owner.receive(C, |state| state.phase = Phase::Starting);
    owner.step(Input::PeerSuspect(D));
    owner.receive(B, |state| state.unreachable = vec![D]);
    owner.receive(C, |state| {
        state.phase = Phase::Starting;
        state.unreachable = vec![D];
    });
    assert_eq!([C, D].map(|peer| covers_zone(&owner, peer)), [true, true], "D may be restarting");
    owner.step(Input::PeerSuspect(C));
    owner.receive(B, |state| state.unreachable = vec![C, D]);
    owner.wait(SECOND);
    assert_eq!([C, D].map(|peer| covers_zone(&owner, peer)), [false, false]);
}

/// C has restarted, and ignores this node's claim, which does not cover a zone that this node does not reach.
#[test]
fn put_of_unreachable_site_is_rejected() {
    let mut owner = ranked([C, LOCAL_ID, B]);
    owner.set_coordinator(&crdt_key(), CoordinatorScope::Zone);
    owner.step(Input::PeerSuspect(C));
    owner.receive(B, |state| state.unreachable = vec![C]);
    owner.receive_forward(C, LOCAL_ID);
    assert_eq!(owner.take_forward_error(), Some(not_coordinator(LOCAL_ID)));
}

/// The recipient would otherwise take the put for one from its own zone, and ignore the owners in this node's zone.
#[test]
fn forwarded_put_of_native_client_names_entry_node() {
    let mut owner = ranked([C, LOCAL_ID, B]);
    let put = ClientPut { key: owner.key.clone(), put_id: Some((1_000, 1)), ..commands(vec![INCREMENT]) };
    owner.put(1, put);
    let origin = owner.sent.iter().find_map(|(.., message)| match message {
        PeerMessage::Forward(forward) => Some(forward.origin),
        _ => None,
    });
    assert_eq!(origin, Some(LOCAL_ID.0));
}

/// C may have begun to serve, and ignores this node's claim until it learns that the claim covers its zone.
#[test]
fn put_of_other_site_waits_for_acknowledgment_of_claim() {
    let mut owner = ranked([C, LOCAL_ID, B]);
    owner.set_coordinator(&crdt_key(), CoordinatorScope::Zone);
    owner.silent_peers.push(C);
    owner.receive(C, |state| {
        state.phase = Phase::Starting;
        state.claim = Claim::Nothing;
    });
    owner.receive_forward(C, LOCAL_ID);
    assert_eq!(owner.take_forward_error(), Some(not_coordinator(LOCAL_ID)));
    owner.receive_state(C);
    owner.wait(1);
    owner.receive_forward(C, LOCAL_ID);
    assert_eq!(owner.take_destination().0, LOCAL_ID);
}

#[test]
fn handover_within_site_does_not_wait_for_replicas_at_other_site() {
    for (scope, claim) in
        [(CoordinatorScope::Zone, Claim::Share), (CoordinatorScope::Cluster, Claim::Everything)]
    {
        let mut owner = ranked([B, LOCAL_ID, C]);
        owner.set_coordinator(&crdt_key(), scope);
        owner.receive(B, |state| {
            state.phase = Phase::Starting;
            state.claim = Claim::Nothing;
        });
        owner.start_increment();
        let (_, id) = owner.take_destination();
        owner.commit_all();
        owner.receive(B, |_| {});
        assert_eq!(owner.claim_toward(B), Claim::Everything);
        owner.acknowledge(B, id, ReplicaStatus::DoneSynced);
        assert_eq!(owner.claim_toward(B), claim);
        owner.step(Input::Stop);
        assert_eq!(owner.claim_toward(B), claim, "the put must reach C before the node exits");
    }
}

#[test]
fn claim_covers_other_site_until_running_puts_end() {
    let mut owner = ranked([C, LOCAL_ID, B]);
    owner.set_coordinator(&crdt_key(), CoordinatorScope::Zone);
    owner.receive(C, |state| {
        state.phase = Phase::Starting;
        state.claim = Claim::Nothing;
    });
    owner.receive_forward(C, LOCAL_ID);
    let (_, id) = owner.take_destination();
    owner.receive(C, |_| {});
    owner.wait(MAX_BACKOFF_US);
    assert!(owner.announced[&C].state.covers_zone);
    owner.commit_all();
    for peer in [B, C] {
        owner.acknowledge(peer, id, ReplicaStatus::DoneSynced);
    }
    owner.wait(MAX_BACKOFF_US);
    assert!(!owner.announced[&C].state.covers_zone);
}

#[test]
fn unknown_claim_of_other_site_blocks_only_coordinator_of_cluster() {
    let mut owner = ranked([LOCAL_ID, C, B]);
    // C has not heard from this process.
    owner.silent_peers.push(C);
    owner.announced.get_mut(&C).expect("a state").version.process ^= 1;
    owner.receive_state(C);
    owner.start_increment();
    owner.assert_waiting();
    owner.set_coordinator(&crdt_key(), CoordinatorScope::Zone);
    assert_eq!(owner.take_later_destination().0, LOCAL_ID);
}

#[test]
fn forwarded_plain_put_stays_in_zone() {
    let mut owner = ranked([C, LOCAL_ID, B]);
    owner.set_coordinator(&crdt_key(), CoordinatorScope::Zone);
    owner.put(1, client_put("v"));
    owner.run_beside_peers(4, 0);
    owner.sent.clear();
    let key = owner.key.clone();
    owner.put(2, ClientPut { key, ..client_put("v") });
    assert_eq!(owner.take_destination().0, B);
}

/// Returns a node of a cluster of 40 that is connected to no peer. The last member is alone in its zone.
fn in_large_cluster() -> Harness {
    let zone = |id| if id == 40 { "south" } else { "north" }.to_owned();
    let members: Vec<_> = (1..=40).map(|id| Member { zone: zone(id), ..Member::new(NodeId(id)) }).collect();
    let layout = plan(&PlanRequest::new(&members, 3, 6)).expect("a plan").layout;
    start_with_layout(layout, gramme_step::StoredState::default())
}

#[test]
fn start_of_large_cluster_takes_few_messages_per_peer() {
    let mut harness = in_large_cluster();
    harness.connect();
    assert!(harness.peer_sequence < 40 * 12, "the peers have answered {} messages", harness.peer_sequence);
}

#[test]
fn eight_witnesses_from_all_zones_decide_that_member_has_failed() {
    let mut harness = in_large_cluster();
    harness.peer_states.insert(C, CoordinationState { unreachable: vec![B], ..CoordinationState::default() });
    for node in 3..=40 {
        harness.step(Input::PeerUp(NodeId(node)));
    }
    harness.verify_startup();
    let informed = harness.announced.iter().filter(|(_, message)| message.state.unreachable == [B]);
    assert_eq!(Vec::from_iter(informed.map(|(node, _)| node.0)), [3, 4, 5, 6, 7, 8, 9, 40]);
    assert_eq!(harness.announced[&C].state.phase, Phase::Serving);
}

#[test]
fn witness_responds_to_peer_that_is_not_its_own_witness() {
    let mut harness = in_large_cluster();
    let peer = NodeId(20);
    harness.connect();
    for node in [B, C] {
        harness.step(Input::PeerDown(node));
    }
    let asking = CoordinationState {
        unreachable: vec![B, NodeId(30)],
        is_asking: true,
        phase: Phase::Starting,
        ..CoordinationState::default()
    };
    harness.peer_states.insert(peer, asking);
    harness.receive_state(peer);
    let CoordinationState { unreachable, relays, .. } = &harness.announced[&peer].state;
    assert_eq!((&unreachable[..], &relays[..]), (&[B][..], &[(NodeId(30), Phase::Starting)][..]));
}

/// Two nodes that took each other's responses for questions could exchange them forever.
#[test]
fn response_of_former_witness_is_not_answered() {
    let mut harness = in_large_cluster();
    let peer = NodeId(20);
    harness.connect();
    harness.step(Input::PeerDown(B));
    let before = harness.announced[&peer].version;
    harness.peer_states.insert(
        peer,
        CoordinationState { unreachable: vec![B], phase: Phase::Starting, ..CoordinationState::default() },
    );
    harness.receive_state(peer);
    assert_eq!(harness.announced[&peer].version, before);
}

#[test]
fn starting_node_asks_serving_peer_although_eight_others_are_connected() {
    let mut harness = in_large_cluster();
    let serving = NodeId(20);
    let relaying = CoordinationState { relays: vec![(B, Phase::Serving)], ..CoordinationState::default() };
    harness.peer_states.insert(serving, relaying);
    for node in 3..=40 {
        harness.step(Input::PeerUp(NodeId(node)));
    }
    harness.verify_startup();
    assert_eq!(harness.announced[&serving].state.phase, Phase::Starting);
}

#[test]
fn unacknowledged_state_is_sent_again_at_growing_intervals() {
    let mut owner = ranked([LOCAL_ID, B, C]);
    owner.silent_peers.push(B);
    owner.step(Input::Stop);
    let is_resent = |_: &u64| {
        owner.announced.clear();
        owner.now += 100_000;
        owner.step(Input::Timer);
        owner.announced.contains_key(&B)
    };
    assert_eq!(Vec::from_iter((1..=8).filter(is_resent)), [1, 3, 7]);
}

/// If each response asked for another one, every change would add a message that circulates between slow peers.
#[test]
fn changes_wait_for_acknowledgment_of_previous_state() {
    let mut owner = ranked([LOCAL_ID, B, C]);
    owner.silent_peers.push(B);
    owner.step(Input::PeerDown(C));
    owner.step(Input::Stop);
    assert_eq!(owner.announced[&B].state.phase, Phase::Serving);
    owner.receive_state(B);
    assert_eq!(owner.announced[&B].state.phase, Phase::Stopping);
}

#[test]
fn healed_link_to_peer_that_is_no_witness_needs_round_trip() {
    let mut harness = in_large_cluster();
    harness.connect();
    let relays = vec![(B, Phase::Starting)];
    harness
        .peer_states
        .insert(C, CoordinationState { phase: Phase::Starting, relays, ..CoordinationState::default() });
    harness.step(Input::PeerDown(B));
    harness.silent_peers.push(B);
    harness.step(Input::PeerUp(B));
    assert_eq!(harness.announced[&C].state.unreachable, [B]);
    harness.receive_state(B);
    assert_eq!(harness.announced[&C].state.unreachable, []);
}

/// The peer may only be paused, and should find the claim when it resumes.
#[test]
fn raised_claim_does_not_wait_for_acknowledgment_of_previous_state() {
    let mut owner = ranked([B, LOCAL_ID, C]);
    owner.silent_peers.push(B);
    owner.step(Input::PeerSuspect(B));
    owner.receive(C, |state| state.unreachable = vec![B]);
    assert_eq!(owner.announced[&B].state.claim, Claim::Everything);
}

/// The peer ignores states with lower numbers than one that the process sent before it was reverted.
#[test]
fn process_reverted_to_memory_snapshot_skips_used_sequence_numbers() {
    let mut owner = ranked([LOCAL_ID, B, C]);
    let known = &mut owner.announced.get_mut(&B).expect("a message to B").version;
    known.sequence += 100;
    let used = known.sequence;
    owner.receive_state(B);
    assert!(owner.announced[&B].version.sequence > used);
}

/// The node would otherwise wait for keys that its peer claims.
#[test]
fn node_that_lacks_reports_accepts_verdict_of_peer() {
    let mut owner = ranked([LOCAL_ID, B, C]);
    let process = owner.replica.process();
    for (lossy_process, phase) in [(Some(process), Phase::Degraded), (Some(1), Phase::Serving)] {
        owner.receive(B, |state| state.lossy_process = lossy_process);
        assert_eq!(owner.announced[&B].state.phase, phase);
    }
}
