//! Tests for the time limit within which a put must start, as set by a native client or a forwarding node.

use gramme_api::{ClientPut, Response};
use gramme_object::{Key, Timestamp};
use gramme_quorum::PutError;
use gramme_ring::NodeId;
use gramme_step::{Input, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Forward, ForwardReply, ReplicaStatus};

use crate::harness::*;

const WALL_CLOCK_MS: u64 = WALL_CLOCK_US / 1_000;

fn limited_put(key: Key, start_by_ms: Option<u64>) -> ClientPut {
    let options = PutOptions { timeout_ms: 5_000, start_by_ms, ..options() };
    ClientPut { key, options, ..client_put("x") }
}

/// Drains the sent messages and returns the forwarded put, if there is one.
pub(crate) fn take_forward(harness: &mut Harness) -> Option<(NodeId, RequestId, Forward)> {
    std::mem::take(&mut harness.sent).into_iter().find_map(|(to, id, message)| match message {
        PeerMessage::Forward(forward) => Some((to, id, *forward)),
        _ => None,
    })
}

fn reject_forward(harness: &mut Harness, from: NodeId, id: RequestId) {
    let header = header(ReplicaStatus::Rejected);
    let outcome = Err(PutError::Overloaded);
    let reply = ForwardReply { header, timestamp: Timestamp(0), outcome };
    harness.step(Input::Message { from, id, message: PeerMessage::ForwardReply(Box::new(reply)) });
}

#[test]
fn owner_rejects_put_after_client_limit() {
    let mut harness = harness(3);
    harness.put(1, limited_put(key(), Some(WALL_CLOCK_MS)));
    assert!(matches!(harness.take_response(), Response::Put(Err(PutError::Overloaded))));
    assert!(harness.take_writes().is_empty());
}

#[test]
fn forwarded_put_keeps_client_limit() {
    let mut harness = harness(8);
    harness.connect();
    // The owners' clocks are two seconds behind this node's.
    harness.skew = 2_000_000;
    harness.put(1, limited_put(harness.foreign_key(), Some(WALL_CLOCK_MS + 2_300)));
    let (owner, id, forward) = take_forward(&mut harness).expect("a forward");
    assert_eq!(forward.put.options.start_by_ms, Some(WALL_CLOCK_MS + 300));
    harness.now += 300_000;
    reject_forward(&mut harness, owner, id);
    assert!(take_forward(&mut harness).is_none(), "the client may have given up");
    let Response::Put(Err(PutError::CoordinatorOverloaded(origin))) = harness.take_response() else {
        panic!("the error names the owner");
    };
    assert_eq!(origin.id, owner);
}

#[test]
fn second_attempt_of_late_forward_is_not_a_duplicate() {
    let mut harness = harness(8);
    harness.connect();
    harness.put(1, limited_put(harness.foreign_key(), None));
    let (owner, id, first) = take_forward(&mut harness).expect("a forward");
    harness.now += 1_000_000;
    reject_forward(&mut harness, owner, id);
    let (to, _, second) = take_forward(&mut harness).expect("a second attempt");
    assert_eq!((to, second.put.options.start_by_ms), (owner, Some(WALL_CLOCK_MS + 5_000)));
    assert_ne!(second.request, first.request);
    // A repeated rejection of the first attempt does not mean that the second one was not started.
    reject_forward(&mut harness, owner, id);
    assert!(take_forward(&mut harness).is_none() && harness.replies.is_empty());
}
