//! Tests for storing and replicating bucket properties.

use gramme_api::{
    ClientPut, ClientRequest, PropertiesChange, PropertiesError, PropertiesPatch, Response, Scope,
};
use gramme_object::WriteOp;
use gramme_quorum::PutError;
use gramme_step::{ClientRequestId, Effect, Input, Instant, Now, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::Heartbeat;

use crate::harness::*;

#[test]
fn properties_are_sent_to_peer_with_different_digest() {
    let mut harness = harness(3);
    harness.set_max_siblings(1, "b", 7);
    harness.commit_all();
    harness.sent.clear();
    let heartbeat = Heartbeat { properties: 99, ..default_heartbeat() };
    harness.step(Input::Message {
        from: B,
        id: RequestId(1),
        message: PeerMessage::Heartbeat(Box::new(heartbeat)),
    });
    let sent = harness.sent.iter().find(|(_, _, message)| matches!(message, PeerMessage::Properties(_)));
    assert!(
        // One record for the bucket and one for the empty user list.
        matches!(sent, Some((B, _, PeerMessage::Properties(properties))) if properties.records.len() == 2)
    );
}

/// A peer's property change is not undone by a concurrent local change to the same bucket or a different one.
///
/// The peer's change is acknowledged as soon as it is on disk.
#[test]
fn property_change_survives_concurrent_change() {
    for (theirs, ours) in [("b", "c"), ("b", "b")] {
        let mut other = harness(3);
        other.set_max_siblings(1, theirs, 7);
        let (id, message) = other.take_records_to(B).pop().expect("a record");
        let mut harness = harness(3);
        harness.step(Input::Message { from: C, id, message });
        harness.set_max_siblings(1, ours, 8);
        harness.sent.retain(|(_, _, message)| message.name() == "PropertiesReply");
        harness.commit_all();
        let is_acknowledged =
            harness.sent.iter().any(|(to, _, message)| *to == C && message.name() == "PropertiesReply");
        assert!(is_acknowledged, "the change is acknowledged, even if a later change supersedes it");
        assert_eq!(harness.max_siblings(ours), 8);
        if theirs != ours {
            assert_eq!(harness.max_siblings(theirs), 7, "another bucket's change");
        }
    }
}

/// The number of concurrent property changes is bounded, so that a client cannot exhaust the node's memory.
#[test]
fn concurrent_property_changes_are_bounded() {
    let mut harness = harness(3);
    for number in 0..1_000 {
        harness.set_max_siblings(number, &format!("b{number}"), 7);
    }
    let busy = |(_, response): &(ClientRequestId, Response)| {
        matches!(response, Response::SetProperties(Err(PropertiesError::Busy)))
    };
    let rejected = harness.replies.iter().filter(|reply| busy(reply)).count();
    assert!((900..1_000).contains(&rejected), "{rejected} of 1,000 concurrent changes were rejected");
    assert!(harness.pending.len() < 100, "{} batches", harness.pending.len());
}

/// The number of buckets with custom properties is bounded, because every node keeps all properties in
/// memory.
#[test]
fn buckets_with_custom_properties_are_bounded() {
    const MAX_BUCKETS: usize = 65_536;
    let mut harness = harness(3);
    for from in (0..MAX_BUCKETS).step_by(64) {
        for number in from..from + 64 {
            harness.set_max_siblings(number as u64, &format!("b{number}"), 7);
        }
        harness.commit_all();
        harness.now += 1_000_000;
        harness.step(Input::Timer);
        harness.replies.clear();
        harness.sent.clear();
    }
    harness.set_max_siblings(1, "one more", 7);
    assert!(matches!(
        harness.take_response(),
        Response::SetProperties(Err(PropertiesError::TooMany { limit: MAX_BUCKETS }))
    ));
    // The workaround in the error message works: set the properties on the bucket type.
    let scope = Scope { bucket_type: "default".to_owned(), bucket: None };
    let patch = PropertiesPatch { max_siblings: Some(9), ..PropertiesPatch::default() };
    let change = PropertiesChange::Set(patch);
    let request = ClientRequest::SetProperties { scope, change, timeout_ms: 1_000 };
    harness.step(Input::Client { request_id: ClientRequestId(3), request });
    harness.commit_all();
    assert_eq!(harness.max_siblings("one more"), 9);
    // A bucket that already has properties can still be changed.
    harness.set_max_siblings(2, "b5", 8);
    harness.commit_all();
    assert_eq!(harness.max_siblings("b5"), 8);
}

#[test]
fn read_only_bucket_accepts_only_restored_backups() {
    let mut harness = harness(3);
    harness.connect();
    let bucket = String::from_utf8(key().bucket().to_vec()).expect("text");
    let set = |harness: &mut Harness, read_only: bool| {
        let patch = PropertiesPatch { read_only: Some(read_only), ..PropertiesPatch::default() };
        let scope = Harness::scope(&bucket);
        let change = PropertiesChange::Set(patch);
        let request = ClientRequest::SetProperties { scope, change, timeout_ms: 1_000 };
        harness.step(Input::Client { request_id: ClientRequestId(1), request });
        harness.commit_all();
        // No peer acknowledges the change, so let it time out.
        harness.now += 1_000_000;
        harness.step(Input::Timer);
        harness.replies.clear();
        harness.sent.clear();
    };
    set(&mut harness, true);
    for rejected in [client_put("v"), ClientPut { change: WriteOp::Delete, ..client_put("v") }] {
        harness.put(2, rejected);
        assert!(matches!(harness.take_response(), Response::Put(Err(PutError::ReadOnly))));
        assert!(harness.take_writes().is_empty(), "nothing was changed");
        harness.replies.clear();
    }
    harness.get(3);
    assert!(matches!(harness.take_response(), Response::Get(Ok(_))), "reads still work");
    harness.replies.clear();
    harness.put(4, ClientPut { is_restore: true, ..client_put("v") });
    assert!(!harness.take_writes().is_empty(), "a backup can be restored");
    set(&mut harness, false);
    harness.put(5, client_put("w"));
    assert!(!harness.take_writes().is_empty(), "the bucket is writable again");
}

/// A congested connection would refuse them otherwise.
#[test]
fn change_and_retry_are_sent_without_time_to_live() {
    let harness = harness(3);
    let change =
        PropertiesChange::Set(PropertiesPatch { read_only: Some(true), ..PropertiesPatch::default() });
    let request = ClientRequest::SetProperties { scope: Harness::scope("b"), change, timeout_ms: 1_000 };
    let now = Now { monotonic: Instant(harness.now), wall_clock_us: WALL_CLOCK_US + harness.now };
    let ttls = |input| {
        let mut effects = Vec::new();
        harness.replica.lock_shard(0).step(now, input, &mut effects);
        Vec::from_iter(effects.iter().filter_map(|effect| match effect {
            Effect::Send { ttl_us, message: PeerMessage::Properties(_), .. } => Some(*ttl_us),
            _ => None,
        }))
    };
    assert_eq!(ttls(Input::Client { request_id: ClientRequestId(1), request }), [0, 0]);
    let message = PeerMessage::Heartbeat(Box::new(Heartbeat { properties: 1, ..default_heartbeat() }));
    assert_eq!(ttls(Input::Message { from: C, id: RequestId(1), message }), [0]);
}
