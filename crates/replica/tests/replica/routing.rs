//! Tests for the choice of the owner that coordinates a put that depends on the current value.

use gramme_api::{ClientPut, CoordinatorScope, Response};
use gramme_object::{Command, Content, Expiry, Object, Timestamp};
use gramme_quorum::PutError;
use gramme_ring::NodeId;
use gramme_step::{Input, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ForwardReply, ReadReply, ReplicaStatus};

use crate::harness::*;

impl Harness {
    /// Sends an increment, and returns the node to which it went.
    fn route_increment(&mut self) -> NodeId {
        self.put(1, commands(vec![INCREMENT]));
        self.take_destination().0
    }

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
    for owners in [[LOCAL_ID, B, C], [B, LOCAL_ID, C], [C, B, LOCAL_ID]] {
        assert_eq!(with_owners(owners).route_increment(), owners[0]);
        let mut harness = with_owners(owners);
        harness.put(1, client_delete(key()));
        assert_eq!(harness.take_destination().0, owners[0], "a delete without a context");
    }
}

#[test]
fn independent_put_is_not_forwarded() {
    let set = Command::set(Content::from_body(b"v"), Expiry::Never);
    for put in [commands(vec![set]), client_put("v")] {
        let mut harness = with_owners([B, C, LOCAL_ID]);
        harness.put(1, put);
        assert_eq!(harness.take_destination().0, LOCAL_ID);
    }
}

#[test]
fn bucket_property_selects_coordinator() {
    // This node shares its zone with B.
    for (owners, scope, expected) in [
        ([C, B, LOCAL_ID], CoordinatorScope::Cluster, C),
        ([C, B, LOCAL_ID], CoordinatorScope::Zone, B),
        ([C, LOCAL_ID, B], CoordinatorScope::Zone, LOCAL_ID),
        ([C, B, LOCAL_ID], CoordinatorScope::Any, LOCAL_ID),
    ] {
        let mut harness = with_owners(owners);
        harness.set_coordinator(&crdt_key(), scope);
        assert_eq!(harness.route_increment(), expected, "{scope:?} with the owners {owners:?}");
    }
}

#[test]
fn unreachable_first_owner_is_skipped() {
    for owners in [[B, C, LOCAL_ID], [B, LOCAL_ID, C]] {
        for failure in [Input::PeerSuspect(B), Input::PeerDown(B)] {
            let mut harness = with_owners(owners);
            harness.step(failure);
            assert_eq!(harness.route_increment(), owners[1]);
        }
    }
}

#[test]
fn put_that_was_not_started_goes_to_next_owner() {
    let mut harness = with_owners([B, C, LOCAL_ID]);
    harness.put(1, commands(vec![INCREMENT]));
    let (to, id) = harness.take_destination();
    harness.step(Input::Undelivered { to, id, busy: false });
    let (next, id) = harness.take_destination();
    harness.reject_forward(next, id, PutError::DiskFull);
    assert_eq!([to, next, harness.take_destination().0], [B, C, LOCAL_ID]);
}

#[test]
fn sent_put_is_not_resent_after_lost_connection() {
    let mut harness = with_owners([B, LOCAL_ID, C]);
    assert_eq!(harness.route_increment(), B);
    harness.step(Input::PeerDown(B));
    harness.now += 1_000_000;
    harness.step(Input::Timer);
    assert!(harness.take_forwards().is_empty() && harness.take_writes().is_empty());
    assert!(
        matches!(harness.take_response(), Response::Put(Err(PutError::OutcomeUnknown(node))) if node.id == B)
    );
}

#[test]
fn overload_causes_no_failover() {
    for owners in [[B, C, LOCAL_ID], [B, LOCAL_ID, C]] {
        let mut harness = with_owners(owners);
        harness.put(1, commands(vec![INCREMENT]));
        let (to, id) = harness.take_destination();
        harness.reject_forward(to, id, PutError::Overloaded);
        harness.assert_overloaded();

        harness.put(2, commands(vec![INCREMENT]));
        let (to, id) = harness.take_destination();
        harness.step(Input::Undelivered { to, id, busy: true });
        harness.assert_overloaded();
    }
}

#[test]
fn first_owner_with_lagging_disk_does_not_forward() {
    let mut harness = with_owners([LOCAL_ID, B, C]);
    harness.put(1, ClientPut { options: PutOptions { timeout_ms: 5_000, ..options() }, ..client_put("v") });
    harness.sent.clear();
    harness.now += 1_000_000;
    harness.put(2, commands(vec![INCREMENT]));
    harness.assert_overloaded();
}

/// A disk error would make the forwarding node try the next owner, while this node still coordinates the key.
#[test]
fn slow_load_is_reported_as_overload() {
    let mut harness = with_owners([LOCAL_ID, B, C]);
    harness.blocked_keys.push(crdt_key());
    harness.put(1, commands(vec![INCREMENT]));
    let (header, object) = (header(ReplicaStatus::DoneSynced), Object::new().encode().into());
    let message = PeerMessage::ReadReply(ReadReply::new(header, object, None));
    harness.step(Input::Message { from: B, id: harness.last_id("Read"), message });
    harness.now += 1_000_000;
    harness.step(Input::Timer);
    harness.assert_overloaded();
}
