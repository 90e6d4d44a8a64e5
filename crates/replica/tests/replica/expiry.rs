//! Tests for expiring values: visibility to readers, purging, and convergence of replicas.

use gramme_api::{ClientPut, CoordinatorScope, GetResult, LWW_TYPE, Response};
use gramme_object::{
    Content, Expiry, Key, MutationError, Object, Sibling, Timestamp, VisibleObject, WriteOp, write_id,
};
use gramme_quorum::{GetError, PutError};
use gramme_step::{ClientRequestId, Input, RequestId, StoredState};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ReadReply, ReplicaStatus};

use crate::harness::*;
use crate::peers::*;

const WALL_CLOCK_MS: u64 = WALL_CLOCK_US / 1_000;

fn put_with_ttl(seconds: u64) -> ClientPut {
    ClientPut { expiry: Expiry::After(seconds * 1_000), ..client_put("v") }
}

fn version(timestamp: u64, expires_at_ms: Option<u64>) -> Sibling {
    let content = Some(Content::from_body(b"v"));
    Sibling {
        timestamp: Timestamp::from_millis(WALL_CLOCK_MS + timestamp),
        write_id: 1,
        expires_at_ms,
        content,
        origin: Default::default(),
        strict: None,
    }
}

/// Advances time by `micros` while all owners report that they are in sync and have seen `dot`.
fn advance_in_sync(harness: &mut Harness, micros: u64, dot: Dot) {
    harness.drive(micros, |_, _, message| match message {
        PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &seen_up_to(dot.actor, dot.counter))),
        _ => None,
    });
}

fn put_acknowledged(harness: &mut Harness, put: ClientPut) -> Dot {
    harness.replies.clear();
    harness.sent.clear();
    harness.put(1, put);
    let writes = harness.take_writes();
    for (to, id, _) in &writes {
        harness.acknowledge(*to, *id, ReplicaStatus::DoneSynced);
    }
    harness.commit_all();
    assert!(matches!(harness.take_response(), Response::Put(Ok(_))));
    writes[0].2.dot
}

fn stored(harness: &Harness) -> Option<Object> {
    harness.objects.get(&key()).map(|stored| Object::decode(stored).expect("an object"))
}

fn read(harness: &mut Harness) -> Result<VisibleObject, GetError> {
    harness.replies.clear();
    harness.get(2);
    let Response::Get(found) = harness.take_response() else { panic!("expected a get response") };
    found.map(|found| found.object)
}

#[test]
fn expired_value_reads_as_deleted_and_is_purged_later() {
    let mut harness = harness(3);
    harness.connect();
    let dot = put_acknowledged(&mut harness, put_with_ttl(40));
    assert!(read(&mut harness).expect("a value").has_value());
    // The value is purged without a tombstone, even while an owner is down.
    harness.step(Input::PeerDown(C));
    harness.drive(39 * SECOND, |_, _, _| None);
    assert!(read(&mut harness).expect("a value").has_value());
    harness.drive(2 * SECOND, |_, _, _| None);
    // An expired value reads as deleted, with the context that the next write needs.
    let found = read(&mut harness).expect("a tombstone");
    assert!(
        !found.has_value()
            && found.siblings().any(|sibling| sibling.dot == dot)
            && found.context().covers(dot)
    );
    harness.drive(60 * SECOND, |_, _, _| None);
    assert_eq!(stored(&harness), None);
    let stats = harness.replica.stats();
    assert_eq!((stats.values_expired, stats.keys, stats.object_bytes), (1, 0, 0));
}

#[test]
fn value_is_purged_once_all_owner_clocks_pass_expiry() {
    let mut harness = harness(3);
    harness.connect();
    let dot = put_acknowledged(&mut harness, put_with_ttl(10));
    // B's clock is four minutes behind.
    harness.lag = 240 * SECOND;
    advance_in_sync(&mut harness, 200 * SECOND, dot);
    assert!(!read(&mut harness).expect("a response").has_value());
    assert!(stored(&harness).is_some_and(|object| object.has_value()), "the value has not expired on B yet");
    advance_in_sync(&mut harness, 150 * SECOND, dot);
    assert_eq!(stored(&harness), None);
}

#[test]
fn fast_clock_neither_hides_nor_purges_value() {
    let mut harness = harness(3);
    harness.connect();
    let dot = put_acknowledged(&mut harness, put_with_ttl(600));
    harness.skew = 3_600_000_000;
    advance_in_sync(&mut harness, 120 * SECOND, dot);
    assert!(read(&mut harness).expect("a response").has_value(), "the value has not expired on most clocks");
    assert!(stored(&harness).is_some_and(|object| object.has_value()));
}

#[test]
fn values_expired_during_downtime_are_purged_after_restart() {
    let mut before = harness(3);
    before.connect();
    let dot = put_acknowledged(&mut before, put_with_ttl(5));
    let mut harness = restarted(&before, &[]);
    harness.connect();
    advance_in_sync(&mut harness, 120 * SECOND, dot);
    assert_eq!(stored(&harness), None);
}

#[test]
fn stale_replica_does_not_resurrect_purged_value() {
    let mut harness = harness(3);
    harness.connect();
    let dot = Dot::new(Actor(2), 1);
    let session = Sibling { write_id: write_id(1, true), ..version(0, Some(WALL_CLOCK_MS + 1_000)) };
    let object = Object::from_write(&Context::new(), dot, session);
    harness.state_from(B, RequestId(500), &key(), &object);
    harness.drive(60 * SECOND, |_, _, _| None);
    assert_eq!(stored(&harness), None);
    harness.state_from(C, RequestId(501), &key(), &object);
    assert_eq!(stored(&harness), None);
    // If a stale replica also has a new sibling, only the new sibling is stored.
    let mut more = object.clone();
    let new = Dot::new(Actor(3), 1);
    more.merge(&Object::from_write(&Context::new(), new, version(1, None)));
    harness.state_from(C, RequestId(502), &key(), &more);
    let merged = stored(&harness).expect("a row");
    assert!(merged.versions().is_live(new) && merged.versions().len() == 1, "{merged:?}");
}

/// An expired value leaves a tombstone only if the value that it superseded expires later or never.
///
/// Each touch of a session supersedes a value that expires earlier, so no tombstone is needed. A longer-lived
/// value may return when C reconnects, so the overwrite must be recorded. The seen-set is not enough, because
/// it is lost if a row is corrupt.
#[test]
fn tombstone_stays_only_if_superseded_value_expires_later() {
    for (first, has_tombstone) in
        [(ClientPut { ..client_put("v") }, true), (put_with_ttl(5), false), (put_with_ttl(50), true)]
    {
        let mut harness = harness(3);
        harness.connect();
        put_acknowledged(&mut harness, first);
        harness.replies.clear();
        harness.get(2);
        let Response::Get(Ok(GetResult { context, .. })) = harness.take_response() else { panic!("a value") };
        harness.step(Input::PeerDown(C));
        put_acknowledged(&mut harness, ClientPut { context: Some(context), ..put_with_ttl(20) });
        harness.drive(100 * SECOND, |_, _, _| None);
        assert_eq!(stored(&harness).is_some(), has_tombstone);
    }
}

/// No context-only row remains if B has purged an expired value and reports only that it has seen the value.
#[test]
fn purged_row_of_another_owner_leaves_no_context() {
    let mut harness = harness(3);
    harness.connect();
    put_acknowledged(&mut harness, put_with_ttl(10));
    let bare = stored(&harness).expect("a row").filter_versions(|_| false);
    harness.step(Input::PeerDown(C));
    harness.drive(11 * SECOND, |_, _, _| None);
    harness.state_from(B, RequestId(500), &key(), &bare);
    assert_eq!(stored(&harness), None);
}

#[test]
fn get_fails_if_only_two_known_clocks_disagree_on_expiry() {
    let mut first = harness(3);
    first.connect();
    put_acknowledged(&mut first, put_with_ttl(600));
    let mut harness = start_harness(3, first.disk.clone(), LIMITS);
    harness.objects = first.objects.clone();
    // The only peer that has sent a heartbeat since the restart is an hour ahead.
    harness.receive_heartbeat(B, None, WALL_CLOCK_US + 3_600_000_000);
    harness.now = 3 * SECOND;
    harness.step(gramme_step::Input::Timer);
    harness.commit_all();
    assert_eq!(read(&mut harness), Err(GetError::ClockSkew));
    harness.receive_heartbeat(C, None, WALL_CLOCK_US + harness.now);
    assert!(read(&mut harness).expect("two of three clocks").has_value());
}

#[test]
fn put_with_past_expiry_is_rejected() {
    let mut harness = harness(3);
    harness.connect();
    for expiry in [Expiry::At(WALL_CLOCK_MS), Expiry::At(0), Expiry::After(0)] {
        harness.replies.clear();
        harness.put(1, ClientPut { expiry, ..client_put("v") });
        let Response::Put(Err(PutError::Rejected(MutationError::ExpiryInPast))) = harness.take_response()
        else {
            panic!("{expiry:?}")
        };
    }
    assert!(harness.take_writes().is_empty() && stored(&harness).is_none());
    // A delete does not expire.
    harness.set_coordinator(&key(), CoordinatorScope::Any);
    put_acknowledged(&mut harness, ClientPut { expiry: Expiry::After(5_000), ..client_delete(key()) });
    assert!(stored(&harness).is_some_and(|object| object.siblings()[0].1.expires_at_ms.is_none()));
    // The maximum expiry time is accepted.
    put_acknowledged(&mut harness, ClientPut { expiry: Expiry::After(u64::MAX), ..client_put("v") });
}

/// The loser of two concurrent last-write-wins writes does not reappear after a deleted or expired winner is
/// garbage-collected.
#[test]
fn last_write_wins_loser_does_not_reappear_after_gc() {
    for winner in [Sibling { content: None, ..version(2, None) }, version(2, Some(WALL_CLOCK_MS + 5_000))] {
        let mut harness = harness(3);
        harness.connect();
        let key = lww_key(&harness);
        let dots = [Dot::new(Actor(2), 1), Dot::new(Actor(2), 2)];
        let mut object = Object::from_write(&Context::new(), dots[0], version(1, None));
        object.merge(&Object::from_write(&Context::new(), dots[1], winner));
        harness.state_from(B, RequestId(500), &key, &object);
        assert!(harness.objects.contains_key(&key));
        advance_in_sync(&mut harness, 120 * SECOND, dots[1]);
        assert_eq!(harness.objects.get(&key), None);
    }
}

/// Returns a key in a last-write-wins bucket that is in the same partition as the default test key.
fn lww_key(harness: &Harness) -> Key {
    let mut keys = (0..).map(|n| Key::new(LWW_TYPE, "b", format!("x{n}")).expect("valid"));
    let is_in_partition = |key: &Key| {
        harness.replica.layout().partition_of(PARTITIONER.hash(key.as_bytes())) == harness.partition()
    };
    keys.find(is_in_partition).expect("a key")
}

/// A small clock offset does not delay purging. Clocks always appear to differ by at least the heartbeat
/// latency.
#[test]
fn small_clock_lag_does_not_delay_purge() {
    for lag in [50_000, 1_500_000, 4_000_000] {
        let mut harness = harness_with_daily_scrub();
        harness.connect();
        let dot = put_acknowledged(&mut harness, put_with_ttl(10));
        harness.lag = lag;
        advance_in_sync(&mut harness, 120 * SECOND, dot);
        assert_eq!(stored(&harness), None, "{lag} behind");
    }
}

#[test]
fn expired_leaf_is_scanned_once() {
    let mut harness = harness_with_daily_scrub();
    harness.connect();
    put_acknowledged(&mut harness, put_with_ttl(20));
    harness.drive(5 * SECOND, |_, _, _| None);
    // The first scrub pass has finished.
    harness.range_scans = 0;

    harness.drive(60 * SECOND, |_, _, _| None);
    assert_eq!((stored(&harness), harness.range_scans), (None, 1));
}

/// Expired values in many Merkle leaves are purged in one pass. Scanning one leaf per second would take
/// hours.
#[test]
fn values_expiring_in_many_leaves_are_purged_together() {
    let mut harness = harness_with_daily_scrub();
    harness.connect();
    for number in 0..90 {
        let key = Key::new("default", "b", format!("m{number}")).expect("valid parts");
        harness.put(1, ClientPut { key, ..put_with_ttl(20) });
        harness.commit_all();
    }
    harness.drive(65 * SECOND, |_, _, _| None);
    assert_eq!(harness.replica.stats().values_expired, 90);
}

#[test]
fn maximal_expiry_keeps_value_and_causes_no_scans() {
    let mut harness = harness(3);
    harness.connect();
    let object = Object::from_write(&Context::new(), Dot::new(Actor(2), 1), version(0, Some(u64::MAX)));
    harness.state_from(B, RequestId(500), &key(), &object);
    harness.range_scans = 0;

    harness.drive(5 * SECOND, |_, _, _| None);
    assert!(harness.range_scans < 10);
    assert!(stored(&harness).is_some_and(|object| object.has_value()));
}

#[test]
fn conflicting_expiries_of_one_dot_converge() {
    let dot = Dot::new(Actor(2), 1);
    let expiring_at =
        |expires| Object::from_write(&Context::new(), dot, version(0, Some(WALL_CLOCK_MS + expires)));
    let ends = [[600_000, 900_000], [900_000, 600_000]].map(|[first, second]| {
        let mut harness = harness(3);
        harness.connect();
        harness.state_from(B, RequestId(500), &key(), &expiring_at(first));
        harness.state_from(B, RequestId(501), &key(), &expiring_at(second));
        (stored(&harness), harness.sums(harness.partition()))
    });
    assert_eq!(ends[0], ends[1]);
}

#[test]
fn get_of_expiring_value_fails_without_peer_clock_samples() {
    let mut harness = start_harness(3, StoredState::default(), LIMITS);
    harness.skew = 3_600_000_000;
    for node in [B, C] {
        harness.step(Input::PeerUp(node));
    }
    harness.commit_all();
    harness.sent.clear();
    harness.replies.clear();
    harness.get(2);
    let expires = Some(WALL_CLOCK_MS + 600_000);
    let object = Object::from_write(&Context::new(), Dot::new(Actor(2), 1), version(0, expires));
    let reads: Vec<_> =
        harness.sent.iter().filter(|(.., message)| message.name() == "Read").cloned().collect();
    for (to, id, _) in reads {
        let header = header(ReplicaStatus::DoneSynced);
        let object = object.encode().into();
        let reply = gramme_wire::peer::ReadReply::new(header, object, None);
        harness.step(Input::Message { from: to, id, message: PeerMessage::ReadReply(reply) });
    }
    assert!(matches!(harness.take_response(), Response::Get(Err(GetError::ClockSkew))));
}

#[test]
fn listing_includes_keys_with_uncertain_expiry() {
    let mut harness = harness(3);
    harness.connect();
    put_acknowledged(&mut harness, put_with_ttl(600));
    // The only peer that has sent a heartbeat is an hour ahead.
    let mut alone = start_harness(3, harness.disk.clone(), LIMITS);
    alone.objects = harness.objects.clone();
    alone.receive_heartbeat(B, None, WALL_CLOCK_US + 3_600_000_000);
    alone.now = 3 * SECOND;
    alone.step(Input::Timer);
    alone.commit_all();
    alone.replies.clear();
    alone.list("default", Some("b"), None);
    // The owners disagree on whether the key has expired, so this node reads it and decides.
    harness.skew = 3_600_000_000;
    harness.receive_heartbeat(B, None, WALL_CLOCK_US + 3_600_000_000);
    harness.receive_heartbeat(C, None, WALL_CLOCK_US + 3_600_000_000);
    alone.serve_reads_from(&mut harness);
    assert_eq!(alone.take_page().keys, [key()]);
}

#[test]
fn extreme_peer_clock_does_not_break_puts() {
    let mut harness = harness(3);
    harness.connect();
    harness.receive_heartbeat(B, None, WALL_CLOCK_US + (1 << 63));
    put_acknowledged(&mut harness, put_with_ttl(60));
}

/// Returns a request that touches the value in the local replica.
fn touch(key: &Key) -> ClientPut {
    ClientPut { change: WriteOp::Touch, expiry: Expiry::After(60_000), ..client_delete(key.clone()) }
}

#[test]
fn touch_rewrites_current_value_or_is_rejected() {
    for case in ["nothing", "written", "deleted", "forgotten", "expired"] {
        let mut harness = harness(3);
        harness.connect();
        let key = lww_key(&harness);
        harness.set_coordinator(&key, CoordinatorScope::Any);
        let expiry = if case == "expired" { Expiry::After(2_000) } else { Expiry::BucketDefault };
        let put = |text: &str| ClientPut { key: key.clone(), ..client_put(text) };
        put_acknowledged(&mut harness, ClientPut { expiry, ..put("first") });
        match case {
            "written" => drop(put_acknowledged(&mut harness, put("second"))),
            "deleted" | "forgotten" => {
                let dot = put_acknowledged(&mut harness, client_delete(key.clone()));
                if case == "forgotten" {
                    advance_in_sync(&mut harness, 120 * SECOND, dot);
                    assert_eq!(harness.objects.get(&key), None);
                }
            }
            "expired" => harness.drive(3 * SECOND, |_, _, _| None),
            _ => {}
        }
        let before = harness.objects.get(&key).cloned();
        harness.replies.clear();
        harness.sent.clear();
        harness.put(3, touch(&key));
        if let "nothing" | "written" = case {
            let (_, _, write) = harness.take_writes().pop().expect("a write");
            let sent = write.object.decode().expect("an object");
            let content = Content::from_body(if case == "written" { b"second" } else { b"first" });
            assert_eq!(sent.siblings()[0].1.content, Some(content));
            continue;
        }
        assert!(
            matches!(
                harness.take_response(),
                Response::Put(Err(PutError::Rejected(MutationError::NotFound)))
            ),
            "{case}"
        );
        assert!(harness.take_writes().is_empty() && harness.objects.get(&key).cloned() == before, "{case}");
    }
}

/// During a network partition, a write or delete on one side wins over a later touch of the old value on the
/// opposite side.
#[test]
fn touch_never_beats_concurrent_write() {
    for content in [Some(Content::from_body(b"new")), None] {
        let mut harness = harness(3);
        harness.connect();
        let key = lww_key(&harness);
        harness.set_coordinator(&key, CoordinatorScope::Any);
        let put = |text: &str| ClientPut { key: key.clone(), ..client_put(text) };
        let first = put_acknowledged(&mut harness, put("old"));
        let (_, old) = Object::decode(&harness.objects[&key]).expect("one").siblings()[0].clone();
        let newer = Sibling {
            timestamp: Timestamp::from_millis(old.timestamp.millis() + 1),
            content: content.clone(),
            ..old
        };
        let other = Object::from_write(&[first].into_iter().collect(), Dot::new(Actor(2), 1), newer);
        harness.now += SECOND;
        put_acknowledged(&mut harness, touch(&key));
        harness.state_from(B, RequestId(500), &key, &other);
        harness.commit_all();
        harness.replies.clear();
        harness.step(Input::Client { request_id: ClientRequestId(3), request: get_request(key.clone()) });
        let Response::Get(Ok(found)) = harness.take_response() else { panic!("a response") };
        let visible = found.object.siblings().map(|sibling| sibling.content.cloned());
        assert_eq!(visible.collect::<Vec<_>>(), [content]);
    }
}

/// During a partition transfer, a new owner can coordinate a touch of a value that it does not have yet,
/// because reads go to the old owners.
#[test]
fn new_owner_touches_value_stored_only_on_old_owners() {
    let mut harness = harness(4);
    harness.connect();
    let key = harness.foreign_key();
    harness.set_coordinator(&key, CoordinatorScope::Any);
    let moved = harness.layout_with_move(harness.partition_of(&key), vec![LOCAL_ID, B, C]);
    harness.receive_layout(B, moved);
    harness.commit_all();
    let object = Object::from_write(&Context::new(), Dot::new(Actor(2), 1), version(0, None));
    harness.sent.clear();
    harness.replies.clear();
    harness.put(2, touch(&key));
    for (from, id, message) in std::mem::take(&mut harness.sent) {
        if let PeerMessage::Read(_) = message {
            let header = header(ReplicaStatus::DoneSynced);
            let object = object.encode().into();
            let message = PeerMessage::ReadReply(ReadReply::new(header, object, None));
            harness.step(Input::Message { from, id, message });
        }
    }
    let writes = harness.take_writes();
    assert!(!writes.is_empty(), "{:?}", harness.replies);
    for (_, _, write) in writes {
        let sent = write.object.decode().expect("an object");
        assert_eq!(
            sent.newest_timestamp(),
            Timestamp::from_millis(WALL_CLOCK_MS),
            "a touch keeps the timestamp of the value"
        );
    }
}

/// The last write survives if the clock is set back past its timestamp.
///
/// The key was deleted two hours ago and written concurrently half an hour ago. Then the local clock is set
/// back by an hour.
#[test]
fn clock_set_back_does_not_drop_last_writer() {
    let mut harness = harness(3);
    harness.connect();
    let key = lww_key(&harness);
    let deleted = Dot::new(Actor(2), 1);
    let wrote = Dot::new(Actor(2), 2);
    let at = |minutes: u64| Timestamp::from_millis(WALL_CLOCK_MS - minutes * 60_000);
    let delete = Sibling { timestamp: at(120), content: None, ..version(0, None) };
    let write = Sibling { timestamp: at(30), ..version(0, None) };
    let mut object = Object::from_write(&Context::new(), deleted, delete);
    object.merge(&Object::from_write(&Context::new(), wrote, write));
    harness.state_from(B, RequestId(500), &key, &object);
    // All clocks but C's go back.
    harness.skew = -3_600_000_000;
    harness.lag = 3_600_000_000;
    advance_in_sync(&mut harness, 30 * SECOND, wrote);
    let object = harness.objects.get(&key).map(|stored| Object::decode(stored).expect("an object"));
    assert!(object.is_some_and(|object| object.versions().is_live(wrote)), "an acknowledged value is lost");
}

/// Two owners keep the same versions even if clock skew puts a timestamp too far in the future for only one
/// of them.
#[test]
fn owners_with_skewed_clocks_drop_same_losers() {
    let dots = [1, 2, 3].map(|counter| Dot::new(Actor(2), counter));
    let kept = [0, -4_900_000].map(|skew| {
        let mut harness = harness(3);
        harness.connect();
        harness.skew = skew;
        let key = lww_key(&harness);
        let mut object = Object::from_write(&Context::new(), dots[0], version(1, None));
        object.merge(&Object::from_write(&Context::new(), dots[1], version(11_000, None)));
        let delete = Sibling { content: None, ..version(0, None) };
        object.merge(&Object::from_write(&Context::new(), dots[2], delete));
        harness.state_from(B, RequestId(500), &key, &object);
        advance_in_sync(&mut harness, 5 * SECOND, dots[2]);
        let object = harness.objects.get(&key).map(|stored| Object::decode(stored).expect("an object"));
        object.map(|object| object.versions().dots().collect::<Vec<_>>()).unwrap_or_default()
    });
    assert_eq!(kept[0], kept[1], "each owner rejects and drops a version that its peer keeps");
}

/// A fallback forwards a touch instead of coordinating it.
///
/// Otherwise the fallback could deliver the touch after a concurrent delete has been garbage-collected, which
/// would restore the session of a user who has logged out.
#[test]
fn fallback_does_not_coordinate_touch() {
    let (mut harness, key, _) = without_owners();
    // Until then, the node waits for the owners to connect.
    harness.now += 2 * SECOND;
    harness.step(Input::Timer);
    let expiry = gramme_object::Expiry::Never;
    let touch = ClientPut { change: gramme_object::WriteOp::Touch, expiry, ..ClientPut::new(key, None) };
    harness.sent.clear();
    harness.put(1, touch);
    harness.commit_all();
    let sent: Vec<_> = harness.sent.iter().map(|(.., message)| message.name()).collect();
    assert_eq!(
        (&sent[..], harness.hints.len()),
        (&["Forward"][..], 0),
        "only an owner may coordinate a touch"
    );
}
