//! Tests for put coordination: forwarding, write quorums and deduplication.

use gramme_api::{ClientPut, Response};
use gramme_object::{Content, Key, Mutation, Object, Sibling, Timestamp, WriteOp};
use gramme_quorum::{GetOptions, PutError, Quorum, ReplicaPosition};
use gramme_step::{ClientRequestId, Input, RequestId};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    Durability, Forward, ForwardReply, Put, Read, ReplicaStatus, ReplyHeader, RequestHeader, Write,
    WriteReply,
};

use crate::harness::*;

#[test]
fn duplicate_put_is_not_forwarded_twice() {
    let mut harness = harness(4);
    harness.connect();
    let put_id = Some((9, 1));
    let key = harness.foreign_key();
    let put = ClientPut { key, put_id, ..client_put("x") };
    let forwarded = |harness: &Harness| {
        let forwards =
            harness.sent.iter().filter(|(_, _, message)| matches!(message, PeerMessage::Forward(_)));
        forwards.map(|(to, id, _)| (*to, *id)).collect::<Vec<_>>()
    };
    harness.put(1, put.clone());
    harness.step(Input::PeerSuspect(forwarded(&harness)[0].0));
    harness.put(2, put);
    let [(owner, id)] = forwarded(&harness)[..] else {
        panic!("forwarded to two owners: {:?}", harness.sent)
    };
    let outcome = Err(PutError::Overloaded);
    let reply = ForwardReply {
        timestamp: gramme_object::Timestamp(0),
        header: header(ReplicaStatus::Rejected),
        outcome,
    };
    harness.sent.clear();
    harness.step(Input::Message { from: owner, id, message: PeerMessage::ForwardReply(Box::new(reply)) });
    assert_eq!(forwarded(&harness).len(), 1, "the put is forwarded once to the next owner");
}

/// An acknowledgement includes the replica's actor epoch, which the coordinator needs in order to count it.
#[test]
fn acknowledgement_includes_actor_epoch() {
    let mut harness = harness(3);
    harness.put(1, client_put("x"));
    let dot = harness.take_writes()[0].2.dot;
    harness.write_from(B, Dot::new(Actor(2), 1), Context::new());
    harness.commit_all();
    let replies = harness.sent.iter().filter_map(|(_, _, message)| match message {
        PeerMessage::WriteReply(reply) => Some(reply.header.clone()),
        _ => None,
    });
    let replies: Vec<_> = replies.collect();
    assert_eq!(replies.len(), 1);
    assert_eq!(replies[0].actor_epoch.actor, Some(dot.actor));
    assert_ne!(replies[0].disk_id, 0);
}

#[test]
fn put_succeeds_at_w_durable_acknowledgements() {
    let mut harness = harness(3);
    harness.put(1, client_put("x"));
    let writes = harness.take_writes();
    assert_eq!(writes.iter().map(|(to, ..)| *to).collect::<Vec<_>>().len(), 2);
    harness.acknowledge(writes[0].0, writes[0].1, ReplicaStatus::DoneSynced);
    harness.acknowledge(writes[0].0, writes[0].1, ReplicaStatus::DoneSynced);
    assert!(harness.replies.is_empty(), "duplicate acknowledgements count once");
    harness.commit_all();
    let Response::Put(Ok(stored)) = harness.take_response() else { panic!("not stored") };
    assert_eq!((stored.receipt.acks, stored.receipt.synced), (2, 2));
    // A late acknowledgement completes the request without a second response.
    harness.acknowledge(writes[1].0, writes[1].1, ReplicaStatus::DoneSynced);
    assert_eq!((harness.replies.len(), harness.replica.requests_in_flight()), (0, 0));
}

/// If two peers form the quorum, a put waits for the local disk only if the client requested the stored
/// object.
#[test]
fn put_waits_for_own_disk_only_if_body_is_requested() {
    for return_body in [false, true] {
        let mut harness = harness(3);
        harness.put(1, ClientPut { options: PutOptions { return_body, ..options() }, ..client_put("x") });
        for (to, id, _) in harness.take_writes() {
            harness.acknowledge(to, id, ReplicaStatus::DoneSynced);
        }
        assert_eq!(harness.replies.is_empty(), return_body);
        harness.commit_all();
        let Response::Put(Ok(stored)) = harness.take_response() else { panic!("not stored") };
        assert_eq!(stored.object.map(|object| object.siblings().len()), return_body.then_some(1));
    }
}

#[test]
fn duplicate_put_gets_first_response() {
    let mut harness = harness(3);
    let named = || ClientPut { put_id: Some((7, 8)), ..client_put("x") };
    harness.put(1, named());
    harness.put(2, named());
    let writes = harness.take_writes();
    assert_eq!(writes.len(), 2, "one write to each of the two peers");
    harness.commit_all();
    harness.acknowledge(writes[0].0, writes[0].1, ReplicaStatus::DoneSynced);
    assert_eq!(harness.replies.len(), 2);
    harness.put(3, named());
    assert_eq!((harness.replies.len(), harness.take_writes().len()), (3, 0));
    let other = Key::new("default", "b", "other").expect("valid parts");
    harness.put(4, ClientPut { key: other, ..named() });
    assert!(matches!(
        harness.replies.last(),
        Some((ClientRequestId(4), Response::Put(Err(PutError::RequestReused))))
    ));
}

#[test]
fn put_with_dw_requests_synced_acknowledgements() {
    let mut harness = harness(3);
    harness.put(1, ClientPut { options: PutOptions { dw: Quorum::All, ..options() }, ..client_put("x") });
    assert!(harness.take_writes().iter().all(|(_, _, write)| write.durability == Durability::Synced));
    assert_eq!(harness.syncs, [true]);
}

#[test]
fn put_is_forwarded_to_owners_sequentially() {
    let mut harness = harness(8);
    harness.connect();
    let foreign = harness.foreign_key();
    let owners = harness.owners_of(&foreign);
    harness.put(1, ClientPut { key: foreign, ..client_put("x") });
    let forwarded = |harness: &mut Harness| {
        let sent = std::mem::take(&mut harness.sent);
        let forwards = sent.into_iter().filter(|(_, _, message)| matches!(message, PeerMessage::Forward(_)));
        forwards.map(|(to, id, _)| (to, id)).collect::<Vec<_>>()
    };
    let first = forwarded(&mut harness);
    assert_eq!(first.len(), 1);
    // The first forward is never sent and the second is rejected before it starts, so each moves on to the
    // next owner. Then the connection to the third owner fails.
    harness.step(Input::Undelivered { to: first[0].0, id: first[0].1, busy: false });
    let second = forwarded(&mut harness);
    let busy = ForwardReply {
        timestamp: gramme_object::Timestamp(0),
        header: header(ReplicaStatus::Overloaded),
        outcome: Err(PutError::Overloaded),
    };
    let message = PeerMessage::ForwardReply(Box::new(busy));
    harness.step(Input::Message { from: second[0].0, id: second[0].1, message });
    let third = forwarded(&mut harness);
    let mut targets = [first[0].0, second[0].0, third[0].0];
    targets.sort_unstable();
    let mut all = owners.clone();
    all.sort_unstable();
    assert_eq!(targets[..], all[..]);
    harness.step(Input::PeerDown(third[0].0));
    assert!(harness.replies.is_empty(), "the owner may still start the put");
    harness.now += 1_000_000;
    harness.step(Input::Timer);
    assert_eq!(forwarded(&mut harness), []);
    let Response::Put(Err(PutError::OutcomeUnknown(node))) = harness.take_response() else {
        panic!("the outcome should be unknown")
    };
    assert_eq!(node.id, third[0].0);
}

/// A put that is rejected for a stale epoch is resent with the same dot once the new layout arrives, and its
/// quorum count restarts.
#[test]
fn put_is_resent_with_same_dot_at_later_epoch() {
    let mut harness = harness(3);
    harness.put(1, client_put("x"));
    harness.commit_all();
    let first = harness.take_writes();
    let later = |status| ReplyHeader { epoch: LayoutId::new(1, 2), ..header(status) };
    let reply = |header| {
        PeerMessage::WriteReply(WriteReply {
            header,
            position: ReplicaPosition::default(),
            superseded: Vec::new(),
            object: Default::default(),
            missing_layers: Vec::new(),
        })
    };
    harness.step(Input::Message {
        from: B,
        id: first[0].1,
        message: reply(later(ReplicaStatus::StaleEpoch)),
    });
    assert!(harness.take_writes().is_empty(), "the epoch alone does not identify the owners");
    let partition = harness.partition();
    let rotated = harness.layout_with_rotated_owners(partition);
    harness.receive_layout(B, rotated);
    let resent = harness.take_writes();
    assert_eq!(resent.len(), 2);
    assert!(
        resent
            .iter()
            .all(|(_, _, write)| write.dot == first[0].2.dot && write.header.epoch == LayoutId::new(1, 2))
    );
    // An acknowledgement of the request from the old epoch does not count at the new epoch.
    harness.step(Input::Message {
        from: C,
        id: first[0].1,
        message: reply(later(ReplicaStatus::DoneSynced)),
    });
    harness.commit_all();
    assert!(harness.replies.is_empty(), "{:?}", harness.replies);
    harness.step(Input::Message {
        from: C,
        id: resent[0].1,
        message: reply(later(ReplicaStatus::DoneSynced)),
    });
    assert!(matches!(harness.take_response(), Response::Put(Ok(stored)) if stored.receipt.acks == 2));
    // The later epoch is durable and survives a restart.
    let mut next = start_harness(3, harness.disk.clone(), LIMITS);
    let read = Read {
        header: RequestHeader { epoch: LayoutId::new(1, 1), ..next.header() },
        key: key(),
        omit_above_bytes: 0,
        extras: None,
    };
    next.step(Input::Message { from: C, id: RequestId(1), message: PeerMessage::Read(read) });
    let stale = |message: &PeerMessage| matches!(message, PeerMessage::ReadReply(reply) if reply.header.status == ReplicaStatus::StaleEpoch);
    assert!(next.sent.iter().any(|(_, _, message)| stale(message)), "{:?}", next.sent);
}

/// An owner coordinates a forwarded put once and returns the same result for every duplicate.
#[test]
fn owner_coordinates_forwarded_put_once() {
    let mut harness = harness(3);
    let put = Put::new(
        key(),
        Mutation::new(WriteOp::Put(Content::from_body(b"x"))),
        options(),
        GetOptions::default(),
    );
    let forward = Forward {
        leaf_digest: None,
        header: harness.header(),
        origin: 2,
        boot: 1,
        request: 1,
        timestamp: gramme_object::Timestamp(0),
        owner: LOCAL_ID,
        skipped: Vec::new(),
        put,
    };
    let send_forward = |harness: &mut Harness, id| {
        let message = PeerMessage::Forward(Box::new(forward.clone()));
        harness.step(Input::Message { from: B, id, message });
    };
    let result_of = |harness: &Harness, id: RequestId| {
        let reply = harness.sent.iter().find_map(|(to, reply, message)| match message {
            PeerMessage::ForwardReply(result_of) if (*to, *reply) == (B, id) => {
                Some(result_of.outcome.clone())
            }
            _ => None,
        });
        reply.map(|outcome| outcome.expect("the put should succeed"))
    };
    send_forward(&mut harness, RequestId(5));
    send_forward(&mut harness, RequestId(6));
    let writes = harness.take_writes();
    assert_eq!(writes.len(), 2, "one write to each other owner");
    harness.commit_all();
    harness.acknowledge(writes[0].0, writes[0].1, ReplicaStatus::DoneSynced);
    let done = result_of(&harness, RequestId(5)).expect("a reply");
    assert_eq!((done.dot, done.receipt.acks), (Some(writes[0].2.dot), 2));
    assert!(done.context.covers(writes[0].2.dot));
    send_forward(&mut harness, RequestId(7));
    assert_eq!(
        (result_of(&harness, RequestId(6)), result_of(&harness, RequestId(7))),
        (Some(done.clone()), Some(done))
    );
    assert!(harness.take_writes().is_empty());
}

/// Each write has its own coordinator, which has not received the other writes.
#[test]
fn writes_within_one_millisecond_are_ordered_by_clock() {
    let set = gramme_object::Command::set(Content::from_body(b"x"), gramme_object::Expiry::Never);
    let writes = [("lww", WriteOp::Put(Content::from_body(b"x"))), ("redis", WriteOp::Commands(vec![set]))];
    for (bucket_type, change) in writes {
        let timestamps = [100, 101, 999, 1_000].map(|micros| {
            let mut harness = harness(3);
            let key = Key::new(bucket_type, "b", "k").expect("valid parts");
            harness.now = harness.now.next_multiple_of(1_000) + micros;
            harness.put(1, ClientPut { key, change: change.clone(), ..client_put("x") });
            let (_, _, write) = harness.take_writes().pop().expect("a write");
            write.object.decode().expect("an object").newest_timestamp()
        });
        assert!(timestamps.is_sorted_by(|earlier, later| earlier < later), "{bucket_type}: {timestamps:?}");
        assert_eq!(timestamps[0].millis(), timestamps[2].millis());
    }
}

/// The later of two last-write-wins puts has the greater timestamp, even if the clock was set back between
/// them.
#[test]
fn timestamps_stay_monotonic_when_clock_goes_back() {
    let mut harness = harness(3);
    let timestamp = |harness: &mut Harness, request_id| {
        let key = Key::new("lww", "b", "k").expect("valid parts");
        harness.put(request_id, ClientPut { key, ..client_put("x") });
        let (_, _, write) = harness.take_writes().pop().expect("a write");
        harness.commit_all();
        write.object.decode().expect("an object").newest_timestamp()
    };
    let first = timestamp(&mut harness, 1);
    harness.skew = -2_000_000;
    let second = timestamp(&mut harness, 2);
    assert!(second > first && second.millis() == first.millis());
    // A peer's clock is ahead. A put that follows the peer's version still gets a later timestamp.
    let key = Key::new("lww", "b", "k").expect("valid parts");
    let ahead = Timestamp::from_millis(WALL_CLOCK_US / 1_000 + 1_500);
    let sibling = Sibling {
        timestamp: ahead,
        write_id: 1,
        expires_at_ms: None,
        content: None,
        origin: Default::default(),
        strict: None,
    };
    let dot = Dot::new(Actor(5), 1);
    let object = Object::from_write(&Context::new(), dot, sibling).encode().into();
    let partition = harness.replica.layout().partition_of(PARTITIONER.hash(key.as_bytes()));
    let header = RequestHeader { partition, ..harness.header() };
    let position = ReplicaPosition::default();
    let write = Write { edited: None, header, key, position, durability: Durability::Synced, dot, object };
    harness.step(Input::Message { from: B, id: RequestId(9), message: PeerMessage::Write(write) });
    harness.commit_all();
    assert!(timestamp(&mut harness, 3) > ahead);
}
