//! Tests that a read transfers a large value only once.

use gramme_api::{ClientPut, Response};
use gramme_object::{Content, Object, VisibleSibling, WriteOp};
use gramme_quorum::Quorum;
use gramme_ring::NodeId;
use gramme_step::{ClientRequestId, Input, RequestId};
use gramme_vclock::Dot;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Read, ReadExtras, ReadReply, ReadReplyDecoder, ReplicaStatus};

use crate::harness::*;

const LARGE_VALUE_BYTES: usize = 20_000;

fn large() -> ClientPut {
    ClientPut { change: WriteOp::Put(Content::from_body(&[7; LARGE_VALUE_BYTES])), ..client_put("") }
}

fn large_object() -> Object {
    let dot = Dot::new(gramme_vclock::Actor(2), 1);
    let sibling = gramme_object::Sibling {
        timestamp: gramme_object::Timestamp::from_millis(WALL_CLOCK_US / 1_000),
        write_id: 7,
        expires_at_ms: None,
        content: Some(Content::from_body(&[7; LARGE_VALUE_BYTES])),
        origin: Default::default(),
        strict: None,
    };
    Object::from_write(&gramme_vclock::Context::new(), dot, sibling)
}

/// Returns the recipient of each sent read, and whether the read requests large values.
fn sent_reads(harness: &Harness) -> Vec<(NodeId, bool)> {
    let read = |(to, _, message): &(NodeId, RequestId, PeerMessage)| match message {
        PeerMessage::Read(read) => Some((*to, read.omit_above_bytes != LIMITS.large_value_bytes)),
        _ => None,
    };
    harness.sent.iter().filter_map(read).collect()
}

#[test]
fn large_value_is_requested_from_one_owner() {
    let mut harness = harness(5);
    harness.connect();
    harness.get(1);
    let owners = harness.owners_of(&key());
    let full: Vec<_> = sent_reads(&harness).into_iter().filter(|(_, full)| *full).collect();
    assert_eq!(full.len(), usize::from(!owners.contains(&LOCAL_ID)));
    harness.sent.clear();
    let foreign = harness.foreign_key();
    harness.step(Input::Client { request_id: ClientRequestId(2), request: get_request(foreign) });
    let full: Vec<_> = sent_reads(&harness).into_iter().map(|(_, full)| full).collect();
    assert_eq!(full, [true, false, false]);
}

#[test]
fn silent_value_source_is_replaced_after_hedge_delay() {
    let mut harness = harness(5);
    harness.connect();
    let foreign = harness.foreign_key();
    let start_get = |harness: &mut Harness, number: u64| {
        harness.sent.clear();
        let request = get_request_with_r(foreign.clone(), Quorum::Majority);
        harness.step(Input::Client { request_id: ClientRequestId(number), request });
        sent_reads(harness)
    };
    let reads = start_get(&mut harness, 1);
    let id = harness.last_id("Read");
    assert!(reads.len() == 3 && reads[0].1, "{reads:?}");
    for &(from, _) in &reads[1..] {
        let object = large_object().omit_large_values(8_192, &[]).expect("a large value");
        let reply = ReadReply::partial(header(ReplicaStatus::DoneSynced), object, None);
        harness.step(Input::Message { from, id, message: PeerMessage::ReadReply(reply) });
    }
    harness.sent.clear();
    harness.now += 5_000;
    harness.step(Input::Timer);
    assert_eq!(sent_reads(&harness).len(), 1, "the value is fetched from another owner");
    assert!(start_get(&mut harness, 2).contains(&(reads[0].0, false)));
}

/// A fallback requests the full value from a reachable owner, because the fallback itself is unlikely to have
/// it.
#[test]
fn fallback_requests_large_value_from_reachable_owner() {
    let mut harness = harness(4);
    harness.connect();
    let foreign = harness.foreign_key();
    let owners = harness.owners_of(&foreign);
    harness.step(Input::PeerSuspect(owners[2]));
    harness.sent.clear();
    harness.step(Input::Client { request_id: ClientRequestId(2), request: get_request(foreign) });
    let full: Vec<_> = sent_reads(&harness).into_iter().filter(|(_, full)| *full).collect();
    assert_eq!(full.len(), 1, "{full:?}");
    assert!(full[0].0 != owners[2], "a suspect owner is not chosen");
}

#[test]
fn only_values_over_size_limit_are_omitted() {
    let mut harness = harness(3);
    let read = |harness: &mut Harness, omit_threshold| {
        harness.commit_all();
        harness.sent.clear();
        let read =
            Read { header: harness.header(), key: key(), omit_above_bytes: omit_threshold, extras: None };
        harness.step(Input::Message { from: B, id: RequestId(9), message: PeerMessage::Read(read) });
        match harness.sent.pop() {
            Some((B, RequestId(9), PeerMessage::ReadReply(reply))) => reply,
            other => panic!("{other:?}"),
        }
    };
    harness.put(1, large());
    let without_values = read(&mut harness, 8_192);
    let object = ReadReplyDecoder::default().decode(without_values.clone()).0.expect("an object");
    assert_eq!(object.missing(), object.dots().collect::<Vec<_>>());
    assert!(without_values.object_size() < 200 && object.dots().len() == 1);
    for omit_threshold in [0, LARGE_VALUE_BYTES as u32 * 2] {
        let complete = read(&mut harness, omit_threshold);
        assert!(complete.extras().is_none() && complete.object_size() > LARGE_VALUE_BYTES);
    }
    assert_eq!(harness.replica.stats().values_omitted, 1);
}

#[test]
fn follow_up_query_omits_values_that_it_does_not_need() {
    let mut harness = harness(3);
    for request_id in 1..=2 {
        harness.put(request_id, large());
        harness.commit_all();
    }
    let dots: Vec<Dot> =
        Object::decode(&harness.objects[&key()]).expect("an object").versions().dots().collect();
    assert_eq!(dots.len(), 2);
    let mut omitted = |dot: Dot, known: Option<&[Dot]>| {
        let known = known.map(|known| known.iter().copied().collect());
        let extras = Some(Box::new(ReadExtras { dots: vec![dot], known, ..ReadExtras::default() }));
        let read = Read { header: harness.header(), key: key(), omit_above_bytes: 8_192, extras };
        harness.step(Input::Message { from: B, id: RequestId(9), message: PeerMessage::Read(read) });
        match harness.sent.pop() {
            Some((B, RequestId(9), PeerMessage::ReadReply(reply))) => {
                reply.extras().expect("extras").omitted.clone()
            }
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(omitted(dots[0], None), dots);
    assert_eq!(omitted(dots[0], Some(&dots[..])), [dots[1]]);
    let superseded = Dot::new(gramme_vclock::Actor(2), 1);
    assert!(
        omitted(superseded, Some(&[superseded][..])).is_empty(),
        "any unknown version may be the successor"
    );
    assert_eq!(omitted(superseded, Some(&[superseded, dots[0]][..])), [dots[0]]);
}

/// If the local replica lacks a value that all peers omitted, the value is fetched once, returned and stored
/// locally.
#[test]
fn value_omitted_by_all_owners_is_fetched() {
    let mut harness = harness(3);
    harness.connect();
    harness.sent.clear();
    let request = get_request_with_r(key(), Quorum::Count(2));
    harness.step(Input::Client { request_id: ClientRequestId(1), request });
    let complete = large_object();
    let without_values = complete.omit_large_values(8_192, &[]).expect("a large value");
    let first = harness.last_id("Read");
    for from in [B, C] {
        let reply = ReadReply::partial(header(ReplicaStatus::DoneSynced), without_values.clone(), None);
        harness.step(Input::Message { from, id: first, message: PeerMessage::ReadReply(reply) });
    }
    // The coordinator first queries its own replica for the version's status, then fetches the value from one
    // peer.
    let (holder, query_id) = harness.sent.last().map(|(to, id, _)| (*to, *id)).expect("a follow-up read");
    assert_ne!(query_id, first);
    let reply = ReadReply::new(header(ReplicaStatus::DoneSynced), complete.encode().into(), None);
    harness.step(Input::Message { from: holder, id: query_id, message: PeerMessage::ReadReply(reply) });
    let Response::Get(Ok(found)) = harness.take_response() else { panic!("no value") };
    harness.commit_all();
    assert_eq!(Object::decode(&harness.objects[&key()]).expect("an object").siblings(), complete.siblings());
    assert!(found.object.siblings().eq(complete.siblings().iter().map(VisibleSibling::from)));
}
