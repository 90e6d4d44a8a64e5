//! Values that expire: what readers see, when the bytes go, and that no two replicas differ because of that.

use gramme_api::{ClientPut, ClientRequest, Found, LWW_TYPE, Response};
use gramme_object::{Change, Content, Expiry, Key, Object, Refusal, Sibling, Stamp, write_id};
use gramme_quorum::{GetError, PutError};
use gramme_step::{Input, Recovered, RequestId, Ticket};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ReadReply, Status};

use crate::harness::*;
use crate::peers::*;

const MILLIS: u64 = WALL / 1_000;

fn put_for(seconds: u64) -> ClientPut {
    ClientPut { expiry: Expiry::After(seconds * 1_000), ..client_put("v") }
}

fn version(stamp: u64, expires: Option<u64>) -> Sibling {
    let content = Some(Content::from_body(b"v"));
    Sibling {
        stamp: Stamp::at_millis(MILLIS + stamp),
        write_id: 1,
        expires,
        content,
        past: Default::default(),
    }
}

/// Lets time pass; all owners find everything the same, and have seen this.
fn pass(bench: &mut Bench, micros: u64, dot: Dot) {
    bench.drive(micros, |_, _, message| match message {
        PeerMessage::Roots(roots) => Some(same(roots, &upto(dot.actor, dot.counter))),
        _ => None,
    });
}

fn written(bench: &mut Bench, put: ClientPut) -> Dot {
    bench.replies.clear();
    bench.sent.clear();
    bench.put(1, put);
    let writes = bench.writes();
    writes.iter().for_each(|(to, id, _)| bench.acknowledge(*to, *id, Status::DoneSynced));
    bench.commit_all();
    assert!(matches!(bench.answer(), Response::Put(Ok(_))));
    writes[0].2.dot
}

fn stored(bench: &Bench) -> Option<Object> {
    bench.objects.get(&key()).map(|stored| Object::decode(stored).expect("an object"))
}

fn read(bench: &mut Bench) -> Result<Object, GetError> {
    bench.replies.clear();
    bench.get(2);
    let Response::Get(found) = bench.answer() else { panic!("a get is answered") };
    found.map(|found| found.object)
}

#[test]
fn expired_value_reads_as_deleted_and_is_purged_later() {
    let mut bench = bench(3);
    bench.connect();
    let dot = written(&mut bench, put_for(40));
    assert!(read(&mut bench).expect("a value").has_value());
    // It leaves nothing behind, also while an owner is away.
    bench.step(Input::PeerDown(C));
    bench.drive(39 * SECOND, |_, _, _| None);
    assert!(read(&mut bench).expect("a value").has_value());
    bench.drive(2 * SECOND, |_, _, _| None);
    // It reads as a delete, with the context that the next write needs.
    let found = read(&mut bench).expect("a tombstone");
    assert!(!found.has_value() && found.versions().is_live(dot) && found.context().covers(dot));
    bench.drive(60 * SECOND, |_, _, _| None);
    assert_eq!(stored(&bench), None);
    let stats = bench.replica.stats();
    assert_eq!((stats.values_purged, stats.keys, stats.object_bytes), (1, 0, 0));
}

#[test]
fn value_is_purged_when_every_owners_clock_is_past_expiry() {
    let mut bench = bench(3);
    bench.connect();
    let dot = written(&mut bench, put_for(10));
    // B's clock is four minutes behind.
    bench.lag = 240 * SECOND;
    pass(&mut bench, 200 * SECOND, dot);
    assert!(!read(&mut bench).expect("an answer").has_value());
    assert!(stored(&bench).is_some_and(|object| object.has_value()), "B still shows it");
    pass(&mut bench, 150 * SECOND, dot);
    assert_eq!(stored(&bench), None);
}

#[test]
fn fast_clock_neither_hides_nor_purges_a_value() {
    let mut bench = bench(3);
    bench.connect();
    let dot = written(&mut bench, put_for(600));
    bench.skew = 3_600_000_000;
    pass(&mut bench, 120 * SECOND, dot);
    assert!(read(&mut bench).expect("an answer").has_value(), "most clocks are not there yet");
    assert!(stored(&bench).is_some_and(|object| object.has_value()));
}

#[test]
fn values_expired_during_downtime_are_purged_after_start() {
    let mut before = bench(3);
    before.connect();
    let dot = written(&mut before, put_for(5));
    let mut bench = restarted(&before, &[]);
    bench.connect();
    pass(&mut bench, 120 * SECOND, dot);
    assert_eq!(stored(&bench), None);
}

#[test]
fn stale_copy_does_not_bring_back_purged_value() {
    let mut bench = bench(3);
    bench.connect();
    let dot = Dot::new(Actor(2), 1);
    let session = Sibling { write_id: write_id(1, true), ..version(0, Some(MILLIS + 1_000)) };
    let object = Object::from_write(&Context::new(), dot, session);
    bench.state_from(B, RequestId(500), &key(), &object);
    bench.drive(60 * SECOND, |_, _, _| None);
    assert_eq!(stored(&bench), None);
    bench.state_from(C, RequestId(501), &key(), &object);
    assert_eq!(stored(&bench), None);
    // Nor does one that knows more beside it, of which the rest is new.
    let (mut more, new) = (object.clone(), Dot::new(Actor(3), 1));
    more.merge(&Object::from_write(&Context::new(), new, version(1, None)));
    bench.state_from(C, RequestId(502), &key(), &more);
    let merged = stored(&bench).expect("a row");
    assert!(merged.versions().is_live(new) && merged.versions().len() == 1, "{merged:?}");
}

/// Each touch of a session replaces one that ends earlier. A value without an expiry may come back with C, so that it was
/// replaced must be remembered, and not only in a seen-set: that is lost with a damaged row.
#[test]
fn tombstone_stays_only_if_replaced_value_lives_longer() {
    for (first, is_left) in
        [(ClientPut { ..client_put("v") }, true), (put_for(5), false), (put_for(50), true)]
    {
        let mut bench = bench(3);
        bench.connect();
        written(&mut bench, first);
        bench.replies.clear();
        bench.get(2);
        let Response::Get(Ok(Found { context, .. })) = bench.answer() else { panic!("a value") };
        bench.step(Input::PeerDown(C));
        written(&mut bench, ClientPut { context: Some(context), ..put_for(20) });
        bench.drive(100 * SECOND, |_, _, _| None);
        assert_eq!(stored(&bench).is_some(), is_left);
    }
}

/// B has purged a session, and answers that it has seen it.
#[test]
fn purged_row_of_another_owner_leaves_no_context() {
    let mut bench = bench(3);
    bench.connect();
    written(&mut bench, put_for(10));
    let bare = stored(&bench).expect("a row").versions_of(|_| false);
    bench.step(Input::PeerDown(C));
    bench.drive(11 * SECOND, |_, _, _| None);
    bench.state_from(B, RequestId(500), &key(), &bare);
    assert_eq!(stored(&bench), None);
}

#[test]
fn get_fails_if_the_only_two_clocks_disagree_about_expiry() {
    let mut first = bench(3);
    first.connect();
    written(&mut first, put_for(600));
    let mut bench = started(3, first.disk.clone(), BOUNDS);
    bench.objects = first.objects.clone();
    // The only other one that has spoken since the start is an hour ahead.
    bench.greet(B, None, WALL + 3_600_000_000);
    bench.now = 3 * SECOND;
    bench.step(gramme_step::Input::Timer);
    bench.commit_all();
    assert_eq!(read(&mut bench), Err(GetError::Clock));
    bench.greet(C, None, WALL + bench.now);
    assert!(read(&mut bench).expect("two of three clocks").has_value());
}

#[test]
fn put_with_past_expiry_is_refused() {
    let mut bench = bench(3);
    bench.connect();
    for expiry in [Expiry::At(MILLIS), Expiry::At(0), Expiry::After(0)] {
        bench.replies.clear();
        bench.put(1, ClientPut { expiry, ..client_put("v") });
        let Response::Put(Err(PutError::Refused(Refusal::ExpiresAtOnce))) = bench.answer() else {
            panic!("{expiry:?}")
        };
    }
    assert!(bench.writes().is_empty() && stored(&bench).is_none());
    // A delete does not expire.
    written(&mut bench, ClientPut { expiry: Expiry::After(5_000), ..client_delete(key()) });
    assert!(stored(&bench).is_some_and(|object| object.siblings()[0].1.expires.is_none()));
    // The end of time is not too late.
    written(&mut bench, ClientPut { expiry: Expiry::After(u64::MAX), ..client_put("v") });
}

/// Of two concurrent writes the later one is shown. When that is a delete, or has expired, and is forgotten, the earlier
/// one must not come back.
#[test]
fn last_write_wins_loser_does_not_reappear_after_reclaim() {
    for winner in [Sibling { content: None, ..version(2, None) }, version(2, Some(MILLIS + 5_000))] {
        let mut bench = bench(3);
        bench.connect();
        let key = lww_key(&bench);
        let dots = [Dot::new(Actor(2), 1), Dot::new(Actor(2), 2)];
        let mut object = Object::from_write(&Context::new(), dots[0], version(1, None));
        object.merge(&Object::from_write(&Context::new(), dots[1], winner));
        bench.state_from(B, RequestId(500), &key, &object);
        assert!(bench.objects.contains_key(&key));
        pass(&mut bench, 120 * SECOND, dots[1]);
        assert_eq!(bench.objects.get(&key), None);
    }
}

/// A key of a last-write-wins bucket in the partition of the usual one.
fn lww_key(bench: &Bench) -> Key {
    let mut keys = (0..).map(|n| Key::new(LWW_TYPE, "b", format!("x{n}")).expect("valid"));
    let is_there =
        |key: &Key| bench.replica.layout().partition_of(KEYSPACE.hash(key.as_bytes())) == bench.partition();
    keys.find(is_there).expect("a key")
}

/// Clocks differ always, if only by what a hello takes.
#[test]
fn small_clock_lag_does_not_delay_purge() {
    for lag in [50_000, 1_500_000, 4_000_000] {
        let mut bench = bench_of_a_day();
        bench.connect();
        let dot = written(&mut bench, put_for(10));
        bench.lag = lag;
        pass(&mut bench, 120 * SECOND, dot);
        assert_eq!(stored(&bench), None, "{lag} behind");
    }
}

#[test]
fn expired_leaf_is_scanned_once() {
    let mut bench = bench_of_a_day();
    bench.connect();
    written(&mut bench, put_for(20));
    bench.drive(5 * SECOND, |_, _, _| None);
    // The first pass is over.
    bench.range_scans = 0;

    bench.drive(60 * SECOND, |_, _, _| None);
    assert_eq!((stored(&bench), bench.range_scans), (None, 1));
}

/// One leaf a second would take hours.
#[test]
fn values_expiring_in_many_leaves_are_purged_together() {
    let mut bench = bench_of_a_day();
    bench.connect();
    for number in 0..90 {
        let key = Key::new("default", "b", format!("m{number}")).expect("valid parts");
        bench.put(1, ClientPut { key, ..put_for(20) });
        bench.commit_all();
    }
    bench.drive(65 * SECOND, |_, _, _| None);
    assert_eq!(bench.replica.stats().values_purged, 90);
}

#[test]
fn maximal_expiry_keeps_value_and_causes_no_scans() {
    let mut bench = bench(3);
    bench.connect();
    let object = Object::from_write(&Context::new(), Dot::new(Actor(2), 1), version(0, Some(u64::MAX)));
    bench.state_from(B, RequestId(500), &key(), &object);
    bench.range_scans = 0;

    bench.drive(5 * SECOND, |_, _, _| None);
    assert!(bench.range_scans < 10);
    assert!(stored(&bench).is_some_and(|object| object.has_value()));
}

#[test]
fn conflicting_expiries_of_one_dot_converge() {
    let dot = Dot::new(Actor(2), 1);
    let of = |expires| Object::from_write(&Context::new(), dot, version(0, Some(MILLIS + expires)));
    let ends = [[600_000, 900_000], [900_000, 600_000]].map(|[first, second]| {
        let mut bench = bench(3);
        bench.connect();
        bench.state_from(B, RequestId(500), &key(), &of(first));
        bench.state_from(B, RequestId(501), &key(), &of(second));
        (stored(&bench), bench.sums(bench.partition()))
    });
    assert_eq!(ends[0], ends[1]);
}

#[test]
fn get_of_expiring_value_fails_before_any_clock_is_heard() {
    let mut bench = started(3, Recovered::default(), BOUNDS);
    bench.skew = 3_600_000_000;
    [B, C].into_iter().for_each(|node| bench.step(Input::PeerUp(node)));
    bench.commit_all();
    bench.sent.clear();
    bench.replies.clear();
    bench.get(2);
    let expires = Some(MILLIS + 600_000);
    let object = Object::from_write(&Context::new(), Dot::new(Actor(2), 1), version(0, expires));
    let asked: Vec<_> = bench.sent.iter().filter(|(.., message)| message.name() == "Read").cloned().collect();
    for (to, id, _) in asked {
        let (header, object) = (header(Status::DoneSynced), object.encode().into());
        let reply = gramme_wire::peer::ReadReply { header, object, told: None };
        bench.step(Input::Message { from: to, id, message: PeerMessage::ReadReply(reply) });
    }
    assert!(matches!(bench.answer(), Response::Get(Err(GetError::Clock))));
}

#[test]
fn listing_shows_keys_whose_expiry_is_uncertain() {
    let mut bench = bench(3);
    bench.connect();
    written(&mut bench, put_for(600));
    // Of the others it has heard one, which is an hour ahead.
    let mut alone = started(3, bench.disk.clone(), BOUNDS);
    alone.objects = bench.objects.clone();
    alone.greet(B, None, WALL + 3_600_000_000);
    alone.now = 3 * SECOND;
    alone.step(Input::Timer);
    alone.commit_all();
    alone.replies.clear();
    let (bucket_type, bucket) = ("default".to_owned(), Some(bytes::Bytes::from_static(b"b")));
    let request = ClientRequest::Keys(ClientKeys { bucket_type, bucket, after: None, timeout: 1_000 });
    alone.step(Input::Client { ticket: Ticket(3), request });
    let Response::Keys(page) = alone.answer() else { panic!("a page") };
    assert!(page.as_ref().is_ok_and(|page| page.keys.contains(&key())), "{page:?}");
}

#[test]
fn extreme_clock_of_a_peer_does_not_break_puts() {
    let mut bench = bench(3);
    bench.connect();
    (0..3).for_each(|_| bench.greet(B, None, WALL + (1 << 63)));
    written(&mut bench, put_for(60));
}

/// A touch of what this node's own copy shows.
fn touch(key: &Key) -> ClientPut {
    ClientPut { change: Change::Touch, expiry: Expiry::After(60_000), ..client_delete(key.clone()) }
}

#[test]
fn a_touch_repeats_the_present_value_or_is_refused() {
    for case in ["nothing", "written", "deleted", "forgotten", "expired"] {
        let mut bench = bench(3);
        bench.connect();
        let key = lww_key(&bench);
        let lived = if case == "expired" { Expiry::After(2_000) } else { Expiry::AsBucket };
        let put = |text: &str| ClientPut { key: key.clone(), ..client_put(text) };
        written(&mut bench, ClientPut { expiry: lived, ..put("first") });
        match case {
            "written" => drop(written(&mut bench, put("second"))),
            "deleted" | "forgotten" => {
                let dot = written(&mut bench, client_delete(key.clone()));
                if case == "forgotten" {
                    pass(&mut bench, 120 * SECOND, dot);
                    assert_eq!(bench.objects.get(&key), None);
                }
            }
            "expired" => bench.drive(3 * SECOND, |_, _, _| None),
            _ => {}
        }
        let before = bench.objects.get(&key).cloned();
        bench.replies.clear();
        bench.sent.clear();
        bench.put(3, touch(&key));
        if let "nothing" | "written" = case {
            let (_, _, write) = bench.writes().pop().expect("a write");
            let sent = Object::decode(&write.object).expect("an object");
            let content = Content::from_body(if case == "written" { b"second" } else { b"first" });
            assert_eq!(sent.siblings()[0].1.content, Some(content));
            continue;
        }
        assert!(matches!(bench.answer(), Response::Put(Err(PutError::Refused(Refusal::Absent)))), "{case}");
        assert!(bench.writes().is_empty() && bench.objects.get(&key).cloned() == before, "{case}");
    }
}

/// Two sites are cut from each other. At one the key is written anew, or deleted; at the other the old value is only touched, and later.
#[test]
fn touch_never_beats_a_concurrent_write() {
    for content in [Some(Content::from_body(b"new")), None] {
        let mut bench = bench(3);
        bench.connect();
        let key = lww_key(&bench);
        let put = |text: &str| ClientPut { key: key.clone(), ..client_put(text) };
        let first = written(&mut bench, put("old"));
        let (_, old) = Object::decode(&bench.objects[&key]).expect("one").siblings()[0].clone();
        let newer =
            Sibling { stamp: Stamp::at_millis(old.stamp.millis() + 1), content: content.clone(), ..old };
        let other = Object::from_write(&[first].into_iter().collect(), Dot::new(Actor(2), 1), newer);
        bench.now += SECOND;
        written(&mut bench, touch(&key));
        bench.state_from(B, RequestId(500), &key, &other);
        bench.commit_all();
        bench.replies.clear();
        bench.step(Input::Client { ticket: Ticket(3), request: get_of(key.clone()) });
        let Response::Get(Ok(found)) = bench.answer() else { panic!("an answer") };
        let shown = found.object.siblings().iter().map(|(_, sibling)| sibling.content.clone());
        assert_eq!(shown.collect::<Vec<_>>(), [content]);
    }
}

/// While a partition moves, readers ask its old owners, and a new one may coordinate a touch of what it does not have yet.
#[test]
fn new_owner_touches_value_that_only_old_owners_have() {
    let mut bench = bench(4);
    bench.connect();
    let key = bench.foreign_key();
    let moved = bench.moved(bench.partition_of(&key), vec![ME, B, C]);
    bench.tell_layout(B, moved);
    bench.commit_all();
    let object = Object::from_write(&Context::new(), Dot::new(Actor(2), 1), version(0, None));
    bench.sent.clear();
    bench.replies.clear();
    bench.put(2, touch(&key));
    for (from, id, message) in std::mem::take(&mut bench.sent) {
        if let PeerMessage::Read(_) = message {
            let (header, object) = (header(Status::DoneSynced), object.encode().into());
            let message = PeerMessage::ReadReply(ReadReply { header, object, told: None });
            bench.step(Input::Message { from, id, message });
        }
    }
    let writes = bench.writes();
    assert!(!writes.is_empty(), "{:?}", bench.replies);
    for (_, _, write) in writes {
        let sent = Object::decode(&write.object).expect("an object");
        assert_eq!(sent.newest_stamp(), Stamp::at_millis(MILLIS), "it keeps the time of its value");
    }
}

/// Two hours ago it was deleted, half an hour ago written by somebody who did not know; then this clock goes back an hour.
#[test]
fn clock_set_back_does_not_drop_last_writer() {
    let mut bench = bench(3);
    bench.connect();
    let key = lww_key(&bench);
    let (deleted, wrote) = (Dot::new(Actor(2), 1), Dot::new(Actor(2), 2));
    let at = |minutes: u64| Stamp::at_millis(MILLIS - minutes * 60_000);
    let delete = Sibling { stamp: at(120), content: None, ..version(0, None) };
    let write = Sibling { stamp: at(30), ..version(0, None) };
    let mut object = Object::from_write(&Context::new(), deleted, delete);
    object.merge(&Object::from_write(&Context::new(), wrote, write));
    bench.state_from(B, RequestId(500), &key, &object);
    // All clocks but C's go back.
    bench.skew = -3_600_000_000;
    bench.lag = 3_600_000_000;
    pass(&mut bench, 30 * SECOND, wrote);
    let object = bench.objects.get(&key).map(|stored| Object::decode(stored).expect("an object"));
    assert!(object.is_some_and(|object| object.versions().is_live(wrote)), "an acknowledged value is lost");
}

/// One owner believes a stamp that another does not yet: neither forgets what the other keeps.
#[test]
fn owners_with_skewed_clocks_drop_the_same_losers() {
    let dots = [1, 2, 3].map(|counter| Dot::new(Actor(2), counter));
    let kept = [0, -4_900_000].map(|skew| {
        let mut bench = bench(3);
        bench.connect();
        bench.skew = skew;
        let key = lww_key(&bench);
        let mut object = Object::from_write(&Context::new(), dots[0], version(1, None));
        object.merge(&Object::from_write(&Context::new(), dots[1], version(11_000, None)));
        let delete = Sibling { content: None, ..version(0, None) };
        object.merge(&Object::from_write(&Context::new(), dots[2], delete));
        bench.state_from(B, RequestId(500), &key, &object);
        pass(&mut bench, 5 * SECOND, dots[2]);
        let object = bench.objects.get(&key).map(|stored| Object::decode(stored).expect("an object"));
        object.map(|object| object.versions().dots().collect::<Vec<_>>()).unwrap_or_default()
    });
    assert_eq!(kept[0], kept[1], "each owner refuses, and ends, what the other keeps");
}

/// It could deliver the touch after a concurrent delete is forgotten, and a user who has logged out would be logged in again.
#[test]
fn fallback_takes_no_touch() {
    let (mut bench, key, _) = without_owners();
    let expiry = gramme_object::Expiry::Never;
    let touch = ClientPut { change: gramme_object::Change::Touch, expiry, ..ClientPut::new(key, None) };
    bench.sent.clear();
    bench.put(1, touch);
    bench.commit_all();
    let sent: Vec<_> = bench.sent.iter().map(|(.., message)| message.name()).collect();
    assert_eq!((&sent[..], bench.hints.len()), (&["Forward"][..], 0), "only an owner may take it");
}
