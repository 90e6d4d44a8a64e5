//! Large values travel once.

use bytes::Bytes;
use gramme_api::{ClientPut, Response};
use gramme_object::{Change, Content, Object};
use gramme_quorum::Threshold;
use gramme_ring::NodeId;
use gramme_step::{Input, RequestId, Ticket};
use gramme_vclock::Dot;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Read, ReadReply, Status};

use crate::harness::*;

const LARGE: usize = 20_000;

fn large() -> ClientPut {
    ClientPut { change: Change::Put(Content::from_body(&[7; LARGE])), ..client_put("") }
}

/// Whom the last get has asked, and whether for values of any size.
fn asked(bench: &Bench) -> Vec<(NodeId, bool)> {
    let read = |(to, _, message): &(NodeId, RequestId, PeerMessage)| match message {
        PeerMessage::Read(read) => Some((*to, read.withhold == 0)),
        _ => None,
    };
    bench.sent.iter().filter_map(read).collect()
}

#[test]
fn one_owner_is_asked_for_a_large_value() {
    let mut bench = bench(5);
    bench.connect();
    bench.get(1);
    let owners = bench.owners_of(&key());
    let full: Vec<_> = asked(&bench).into_iter().filter(|(_, full)| *full).collect();
    assert_eq!(full.len(), usize::from(!owners.contains(&ME)));
    bench.sent.clear();
    let foreign = bench.foreign_key();
    bench.step(Input::Client { ticket: Ticket(2), request: get_of(foreign) });
    let full: Vec<_> = asked(&bench).into_iter().map(|(_, full)| full).collect();
    assert_eq!(full, [true, false, false]);
}

/// A node that stands in for an owner holds nothing to speak of.
#[test]
fn fallback_requests_large_value_from_reachable_owner() {
    let mut bench = bench(4);
    bench.connect();
    let foreign = bench.foreign_key();
    let owners = bench.owners_of(&foreign);
    bench.step(Input::PeerSuspect(owners[2]));
    bench.sent.clear();
    bench.step(Input::Client { ticket: Ticket(2), request: get_of(foreign) });
    let full: Vec<_> = asked(&bench).into_iter().filter(|(_, full)| *full).collect();
    assert_eq!(full.len(), 1, "{full:?}");
    assert!(full[0].0 != owners[2], "it does not answer");
}

#[test]
fn only_values_over_the_withhold_limit_are_left_out() {
    let mut bench = bench(3);
    let read = |bench: &mut Bench, withhold| {
        bench.commit_all();
        bench.sent.clear();
        let read = Read { header: bench.header(), key: key(), withhold, asked: None };
        bench.step(Input::Message { from: B, id: RequestId(9), message: PeerMessage::Read(read) });
        match bench.sent.pop() {
            Some((B, RequestId(9), PeerMessage::ReadReply(reply))) => reply,
            other => panic!("{other:?}"),
        }
    };
    bench.put(1, large());
    let hollow = read(&mut bench, 8_192);
    let object = hollow.object.clone().object().expect("an object");
    assert_eq!(hollow.told.expect("which").withheld, object.versions().dots().collect::<Vec<_>>());
    assert!(hollow.object.as_bytes().len() < 200 && object.siblings().len() == 1);
    for withhold in [0, LARGE as u32 * 2] {
        let whole = read(&mut bench, withhold);
        assert!(whole.told.is_none() && whole.object.as_bytes().len() > LARGE);
    }
    assert_eq!(bench.replica.stats().values_withheld, 1);
}

/// The others have what this node lacks, and leave out its value: it is asked for, once, and shown, and stored here.
#[test]
fn value_withheld_by_all_owners_is_requested() {
    let shown = asked_for(2);
    assert!(shown.has_value());
    // It is not shown to a reader who needed none of them, and is repaired all the same.
    assert!(asked_for(1).is_empty());
}

/// What a reader at this R is shown.
fn asked_for(r: u8) -> Object {
    let mut bench = bench(3);
    bench.connect();
    bench.sent.clear();
    let request = get_at(key(), Threshold::Count(r));
    bench.step(Input::Client { ticket: Ticket(1), request });
    let dot = Dot::new(gramme_vclock::Actor(2), 1);
    let sibling = gramme_object::Sibling {
        stamp: gramme_object::Stamp::at_millis(WALL / 1_000),
        write_id: 7,
        expires: None,
        content: Some(Content::from_body(&[7; LARGE])),
        past: Default::default(),
    };
    let whole = Object::from_write(&gramme_vclock::Context::new(), dot, sibling);
    let (hollow, withheld) = whole.withhold(8_192);
    let first = bench.last_id("Read");
    let told = gramme_wire::peer::Told { withheld, ..Default::default() };
    let reply = |object: &Object, told: Option<gramme_wire::peer::Told>| {
        let object = Bytes::from(object.encode());
        PeerMessage::ReadReply(ReadReply {
            header: header(Status::DoneSynced),
            object: object.into(),
            told: told.map(Box::new),
        })
    };
    for from in [B, C] {
        bench.step(Input::Message { from, id: first, message: reply(&hollow, Some(told.clone())) });
    }
    // What became of it here is asked of this node itself. Then its value, of one of the others.
    let (holder, question) = bench.sent.last().map(|(to, id, _)| (*to, *id)).expect("a question");
    assert_ne!(question, first);
    bench.step(Input::Message { from: holder, id: question, message: reply(&whole, None) });
    let Response::Get(Ok(found)) = bench.answer() else { panic!("no value") };
    bench.commit_all();
    assert_eq!(Object::decode(&bench.objects[&key()]).expect("an object").siblings(), whole.siblings());
    assert!(found.object.is_empty() || found.object.siblings() == whole.siblings());
    found.object
}
