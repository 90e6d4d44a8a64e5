//! Partitions are split while requests are under way.

use gramme_api::{ClientPut, ClientRequest, PlanChange, PlanCommand, PlanError, Response};
use gramme_object::{Key, Object};
use gramme_quorum::{Seat, Tenure};
use gramme_ring::change::Move;
use gramme_ring::{Layout, NodeId};
use gramme_step::{Effect, Input, Instant, Now, RequestId, Ticket};
use gramme_vclock::{Actor, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    Durability, KeysReply, Leaves, NewLayout, PartitionLeaves, ReplyHeader, RequestHeader, Status, Sum,
    Write, WriteReply,
};

use crate::harness::*;

fn split(bench: &Bench) -> Layout {
    bench.after(vec![(0, Move::Split)])
}

/// The leaves that it has of the key's partition.
fn leaves(bench: &mut Bench) -> Vec<(u32, Sum)> {
    let partitions = vec![bench.partition()];
    bench.sent.clear();
    bench.step(Input::Message {
        from: B,
        id: RequestId(5),
        message: PeerMessage::Leaves(Leaves { partitions }),
    });
    let reply = bench.sent.pop().expect("an answer").2;
    let PeerMessage::LeavesReply(reply) = reply else { panic!("{reply:?}") };
    let [PartitionLeaves { leaves, .. }] = &reply.leaves[..] else { panic!("{reply:?}") };
    leaves.clone()
}

/// A put is on its way to the others. It reaches the same owners under the half's name, with the same dot; what is stored is found
/// there after a start.
#[test]
fn put_continues_in_the_right_half_after_a_split() {
    let mut bench = bench(3);
    bench.connect();
    bench.put(1, client_put("x"));
    let first = bench.writes();
    let next = split(&bench);
    bench.tell_layout(B, next);
    let again = bench.writes();
    assert_eq!((first.len(), again.len()), (2, 2));
    bench.commit_all();
    for (from, id, write) in again {
        assert_eq!((write.dot, write.header.partition), (first[0].2.dot, bench.partition()));
        let header = ReplyHeader { epoch: write.header.epoch, ..header(Status::DoneSynced) };
        let reply = WriteReply { header, seat: write.seat, covered: Vec::new(), object: bytes::Bytes::new() };
        bench.step(Input::Message { from, id, message: PeerMessage::WriteReply(reply) });
    }
    assert!(matches!(bench.answer(), Response::Put(Ok(_))));
    let (before, number) = (leaves(&mut bench), {
        let hash = KEYSPACE.hash(key().as_bytes()).0;
        gramme_merkle::leaf_of(hash << bench.partition().depth, 5)
    });
    assert_eq!(before.iter().map(|(leaf, sum)| (*leaf, sum.count)).collect::<Vec<_>>(), [(number, 1)]);
    let objects = bench.objects.clone();
    let mut again = started(3, bench.disk, BOUNDS);
    again.objects = objects;
    assert_eq!((again.replica.layout().splits(), again.replica.stats().keys), (1, 1));
    assert_eq!(leaves(&mut again), before, "the leaf has its name from the whole partition");
}

/// Whoever has not heard of the split is told, and whoever has heard earlier is asked.
#[test]
fn node_unaware_of_a_split_learns_of_it_from_a_request() {
    let mut bench = bench(3);
    bench.connect();
    let (old, next) = (bench.header(), split(&bench));
    let new = RequestHeader { epoch: next.rank(), partition: old.partition.halves()[0], ..old.clone() };
    let write = |header| {
        let dot = Dot::new(Actor(7), 1);
        let object = Object::encode(&crate::peers::value(dot)).into();
        let (seat, durability) = (Seat::default(), Durability::Synced);
        PeerMessage::Write(Write { header, key: key(), seat, durability, dot, object })
    };
    bench.sent.clear();
    bench.step(Input::Message { from: B, id: RequestId(6), message: write(new) });
    let names = |bench: &mut Bench| {
        let sent = std::mem::take(&mut bench.sent);
        sent.into_iter().map(|(_, _, message)| message.name()).collect::<Vec<_>>()
    };
    assert_eq!(names(&mut bench), ["AskLayout"], "it waits");
    bench.tell_layout(C, next);
    bench.commit_all();
    bench.sent.clear();
    bench.step(Input::Message { from: B, id: RequestId(7), message: write(old) });
    let reply = bench.sent.iter().find_map(|(_, _, message)| match message {
        PeerMessage::WriteReply(reply) => Some(reply.header.status),
        _ => None,
    });
    assert_eq!(reply, Some(Status::Stale));
}

/// An owner that hears late is answered with the tenure of one half, and must not take it for the other's: it would count no
/// acknowledgement there any more.
#[test]
fn tenure_of_one_half_does_not_apply_to_the_other() {
    let mut bench = bench(3);
    bench.connect();
    let next = split(&bench);
    let write_reply = |bench: &mut Bench, (from, id, write): (NodeId, RequestId, Write), header| {
        let reply = WriteReply { header, seat: write.seat, covered: Vec::new(), object: bytes::Bytes::new() };
        bench.step(Input::Message { from, id, message: PeerMessage::WriteReply(reply) });
    };
    let tenure = |actor, after| Tenure { actor: Some(Actor(actor)), born: WALL + after };
    bench.put(1, client_put("x"));
    for write in bench.writes() {
        let header = ReplyHeader { epoch: Rank::new(1, 2), tenure: tenure(50, 2), ..header(Status::Stale) };
        write_reply(&mut bench, write, header);
    }
    let mine = bench.partition();
    bench.tell_layout(B, next);
    let mut keys = (0..).map(|number| Key::new("default", "b", format!("{number}")).expect("valid parts"));
    let is_beside = |key: &Key| {
        let partition = bench.partition_of(key);
        partition.before(1) == mine && partition != bench.partition()
    };
    let other = keys.find(is_beside).expect("a key of the other half");
    bench.writes();
    bench.put(2, ClientPut { key: other, ..client_put("y") });
    bench.commit_all();
    for write in bench.writes() {
        let header =
            ReplyHeader { epoch: Rank::new(1, 2), tenure: tenure(51, 1), ..header(Status::DoneSynced) };
        write_reply(&mut bench, write, header);
    }
    let answer = bench.replies.iter().find(|(ticket, _)| *ticket == Ticket(2)).map(|(_, answer)| answer);
    assert!(matches!(answer, Some(Response::Put(Ok(_)))), "{answer:?}");
}

/// A listing that an owner refuses, since it knows of the split already, goes on with the halves.
#[test]
fn listing_continues_in_the_halves_after_a_split() {
    let mut bench = bench(8);
    bench.connect();
    let (bucket_type, bucket, after, timeout) = ("default".to_owned(), None, None, 1_000);
    let request = ClientRequest::Keys(ClientKeys { bucket_type, bucket, after, timeout });
    bench.step(Input::Client { ticket: Ticket(1), request });
    let asked = |bench: &mut Bench| {
        let keys = std::mem::take(&mut bench.sent).into_iter().find_map(|(to, id, message)| match message {
            PeerMessage::Keys(keys) => Some((to, id, keys.header.partition)),
            _ => None,
        });
        keys.expect("a question for keys")
    };
    let (from, id, whole) = asked(&mut bench);
    let header = ReplyHeader { epoch: Rank::new(1, 2), ..header(Status::Stale) };
    let reply = PeerMessage::KeysReply(KeysReply { header, keys: Vec::new(), next: None });
    bench.step(Input::Message { from, id, message: reply });
    assert!(bench.replies.is_empty(), "{:?}", bench.replies);
    let next = split(&bench);
    bench.tell_layout(from, next);
    assert_eq!(asked(&mut bench).2, whole.halves()[0]);
}

/// Members that had not heard of a split went on without others. Whoever had heard cannot go back: whether it was given up by name or
/// not, it ends.
#[test]
fn node_that_adopted_a_discarded_split_is_removed() {
    for lost in [ME, C] {
        let mut bench = bench(3);
        let forced = bench.replica.layout().forced(&[lost].into()).expect("two are left");
        let next = split(&bench);
        bench.tell_layout(B, next);
        let (mut effects, now) = (Vec::new(), Now { monotonic: Instant(bench.now), wall: WALL });
        let message = PeerMessage::NewLayout(Box::new(NewLayout { layout: forced }));
        bench.replica.turn(0).step(now, Input::Message { from: B, id: RequestId(0), message }, &mut effects);
        assert!(matches!(effects[..], [Effect::Removed { is_given_up: true }]), "{effects:?}");
    }
}

/// What was staged when all were there can be forgotten when one is not: another plan is to replace it.
#[test]
fn staged_split_can_be_discarded_while_a_member_is_down() {
    let mut bench = bench(3);
    bench.now += 1;
    bench.connect();
    let plan = |bench: &mut Bench, command| {
        bench.step(Input::Client { ticket: Ticket(9), request: ClientRequest::Plan(command) });
        let Response::Plan(result) = bench.answer() else { panic!("a plan") };
        result.map(|view| view.q)
    };
    let staged = || PlanCommand::Stage(vec![PlanChange::Split]);
    assert_eq!(plan(&mut bench, staged()), Err(PlanError::Silent(B)), "it has not said anything");
    for node in [B, C] {
        bench.step(Input::Message {
            from: node,
            id: RequestId(1),
            message: PeerMessage::Hello(Box::new(greeting())),
        });
    }
    assert_eq!(plan(&mut bench, staged()), Ok((8, 16)));
    bench.step(Input::PeerDown(C));
    assert_eq!(plan(&mut bench, PlanCommand::Commit), Err(PlanError::Silent(C)));
    assert!(plan(&mut bench, PlanCommand::Discard).is_ok());
    assert_eq!(plan(&mut bench, PlanCommand::Show), Err(PlanError::Empty));
}

/// Its ring file knows of the split, as it is not in the store.
#[test]
fn store_from_before_a_split_starts_as_amnesiac() {
    let mut before = bench(3);
    before.connect();
    before.put(1, client_put("x"));
    before.commit_all();
    let next = split(&before);
    let mut bench = started_with(next, before.disk.clone());
    bench.objects = before.objects.clone();
    let stats = bench.replica.stats();
    assert_eq!((stats.keys, stats.amnesiac_partitions), (1, 16));
    assert_eq!(leaves(&mut bench).len(), 1);
    // The next start finds the halves.
    let again = started(3, bench.disk.clone(), BOUNDS);
    assert_eq!((again.replica.stats().keys, again.replica.stats().amnesiac_partitions), (1, 16));
}
