//! Tests for tombstone GC: deleted keys leave no rows and are never resurrected.

use bytes::Bytes;
use gramme_api::{ClientPut, Response};
use gramme_object::{Object, WriteOp};
use gramme_quorum::ReplicaPosition;
use gramme_ring::NodeId;
use gramme_step::{Input, RequestId};
use gramme_vclock::{Actor, Context, Dot, SeenSet};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CompareRange, CompareRangeReply, DiskPressure, Hint, LeavesReply, PartitionLeaves, RangeDigest, Read,
    ReadReplyDecoder, Repair, ReplicaStatus, RetireActors, RetireActorsReply, RootsReply, Write, WriteReply,
};

use crate::harness::*;
use crate::peers::*;

/// Returns a seen-set with `dot` and all earlier dots of its actor.
fn seen(dot: Dot) -> SeenSet {
    seen_up_to(dot.actor, dot.counter)
}

impl Harness {
    /// Advances time by `micros` while the peers in `theirs` report that they are in sync, with the given
    /// seen-sets.
    fn compare_for(&mut self, micros: u64, theirs: &[(NodeId, SeenSet)]) {
        self.drive(micros, |_, to, message| {
            let PeerMessage::Roots(roots) = message else { return None };
            let (_, dots) = theirs.iter().find(|(node, _)| *node == to)?;
            Some(same_roots_reply(roots, dots))
        });
    }

    fn has_row(&self) -> bool {
        self.objects.contains_key(&key())
    }

    pub(crate) fn live(&self) -> Vec<Dot> {
        let stored = self.objects.get(&key()).cloned().unwrap_or_default();
        if stored.is_empty() {
            return Vec::new();
        }
        Object::decode(&stored).expect("an object").versions().dots().collect()
    }

    /// Coordinates a put that both peers acknowledge. Returns the write that was sent and the new context.
    fn put_through(&mut self, put: ClientPut) -> (Write, Bytes) {
        self.replies.clear();
        self.sent.clear();
        self.put(1, put);
        let mut writes = self.take_writes();
        for (to, id, _) in &writes {
            self.acknowledge(*to, *id, ReplicaStatus::DoneSynced);
        }
        self.commit_all();
        let Response::Put(Ok(stored)) = self.take_response() else { panic!("the put should succeed") };
        (writes.pop().expect("a write").2, stored.context)
    }
}

/// A key that was written and deleted through this node, with both writes and the context from before the
/// delete.
struct DeletedKey {
    bench: Harness,
    value: Write,
    tombstone: Write,
    context: Bytes,
}

fn deleted_key() -> DeletedKey {
    let mut harness = harness(3);
    harness.connect();
    let (value, context) = harness.put_through(client_put("v"));
    let delete = ClientPut { change: WriteOp::Delete, context: Some(context.clone()), ..client_put("") };
    let (tombstone, _) = harness.put_through(delete);
    DeletedKey { bench: harness, value, tombstone, context }
}

#[test]
fn tombstone_is_collected_only_after_every_owner_has_seen_it() {
    for is_unresponsive in [false, true] {
        let DeletedKey { bench: mut harness, value, tombstone, .. } = deleted_key();
        let mut theirs = vec![(B, seen(tombstone.dot)), (C, seen(value.dot))];
        theirs.truncate(if is_unresponsive { 1 } else { 2 });
        harness.compare_for(60 * SECOND, &theirs);
        assert_eq!(
            harness.live(),
            [tombstone.dot],
            "one owner has not seen the tombstone or has not reported it"
        );
    }
    let DeletedKey { bench: mut harness, value, tombstone, .. } = deleted_key();
    let both = seen(tombstone.dot);
    harness.compare_for(60 * SECOND, &[(B, both.clone()), (C, both)]);
    assert!(!harness.has_row());
    assert_eq!((harness.replica.stats().keys, harness.replica.stats().object_bytes), (0, 0));
    // After a restart the row is still gone, and the old value is still rejected.
    let mut reopened = start_harness(3, harness.disk.clone(), LIMITS);
    reopened.verify_startup();
    reopened.step(Input::Message { from: B, id: RequestId(7), message: PeerMessage::Write(value) });
    reopened.commit_all();
    assert!(reopened.live().is_empty());
}

/// An owner that has seen a version may still hold it, unless it has also seen the write that superseded it.
#[test]
fn write_shortens_context_only_by_state_that_every_owner_has_seen() {
    for has_seen_successor in [false, true] {
        let mut harness = harness(3);
        harness.connect();
        let mut context = Context::new();
        let mut old_runs = SeenSet::new();
        for actor in (100..110).map(Actor) {
            context.insert(Dot::new(actor, 1));
            old_runs.insert(Dot::new(actor, 1));
        }
        let mut all = old_runs.clone();
        let mut shortest = usize::MAX;
        for dot in (1..=15).map(|counter| Dot::new(Actor(110), counter)) {
            harness.store_rows([(crdt_key(), tombstone(dot, &context))]);
            let stored = Object::decode(&harness.objects[&crdt_key()]).expect("an object");
            shortest = shortest.min(stored.context().len());
            context.advance(dot.actor, dot.counter);
            all.insert(dot);
            let of_c = if has_seen_successor { &all } else { &old_runs };
            harness.compare_for(SECOND, &[(B, all.clone()), (C, of_c.clone())]);
        }
        assert_eq!(shortest, if has_seen_successor { 2 } else { 11 });
    }
}

/// An owner with a shorter context for the key may have nothing to collect, and no other reason for a full sync. Asking
/// every owner would keep the healthy ones syncing for as long as another is down.
#[test]
fn only_owner_that_lacks_dots_of_local_actor_is_asked_to_sync() {
    let DeletedKey { bench: mut harness, value, tombstone, .. } = deleted_key();
    let mut requests = 0;
    harness.drive(90 * SECOND, |_, to, message| {
        if let PeerMessage::Drain(_) = message {
            assert_eq!(to, C);
            requests += 1;
        }
        let PeerMessage::Roots(roots) = message else { return None };
        Some(same_roots_reply(roots, &seen(if to == B { tombstone.dot } else { value.dot })))
    });
    assert!((1..=3).contains(&requests), "{requests} requests");
}

/// The seen-sets that owners reported stay valid for tombstone GC while other partitions are transferred.
#[test]
fn tombstone_is_collected_while_other_partitions_move() {
    let DeletedKey { bench: mut harness, tombstone, .. } = deleted_key();
    let both = seen(tombstone.dot);
    harness.compare_for(5 * SECOND, &[(B, both.clone()), (C, both)]);
    assert!(harness.has_row(), "the tombstone is not due for collection yet");
    let mut all = harness.replica.layout().partitions();
    let other = all.find(|partition| *partition != harness.partition()).expect("another");
    let moving = harness.layout_with_rotated_owners(other);
    harness.receive_layout(B, moving);
    harness.commit_all();
    harness.compare_for(20 * SECOND, &[]);
    assert!(!harness.has_row());
}

/// Anti-entropy does not send a collectable tombstone to an owner that has collected it first.
#[test]
fn tombstone_collected_by_peer_is_not_repaired() {
    for is_seen_by_all in [false, true] {
        let DeletedKey { bench: mut harness, value, tombstone, .. } = deleted_key();
        let of_c = seen(if is_seen_by_all { tombstone.dot } else { value.dot });
        harness.compare_for(5 * SECOND, &[(B, seen(tombstone.dot)), (C, of_c)]);
        assert!(harness.has_row(), "the tombstone is not due for collection yet");
        // The peers do not answer gossip probes, so they are suspect by now.
        harness.connect();
        let header = harness.header();
        let (first, last) = harness.partition().range();
        let range = CompareRange {
            is_merged: false,
            disk_pressure: gramme_wire::peer::DiskPressure::Normal,
            header,
            first,
            last,
            after: None,
            last_key: None,
            keys: Vec::new(),
        };
        harness.step(Input::Message { from: B, id: RequestId(5), message: PeerMessage::CompareRange(range) });
        harness.commit_all();
        let is_sent = harness.sent.iter().find_map(|(_, _, message)| match message {
            PeerMessage::CompareRangeReply(reply) => Some(!reply.objects.is_empty()),
            _ => None,
        });
        assert_eq!((is_sent, harness.has_row()), (Some(!is_seen_by_all), !is_seen_by_all));
    }
}

/// Messages that are delayed past tombstone GC neither resurrect the deleted value nor remove a newer one.
///
/// Covers a write, a hint, a repair, an exchange and a stale client context.
#[test]
fn late_messages_do_not_undo_delete_after_gc() {
    let DeletedKey { bench: mut harness, value, tombstone, context } = deleted_key();
    let both = seen(tombstone.dot);
    harness.compare_for(30 * SECOND, &[(B, both.clone()), (C, both)]);
    assert!(!harness.has_row());
    let (rewrite, _) = harness.put_through(client_put("anew"));
    assert_eq!(harness.live(), [rewrite.dot]);
    let header = harness.header();
    let object = value.object.clone();
    let hint = Hint { header: header.clone(), key: key(), object: object.clone() };
    let repair = Repair { header, key: key(), position: ReplicaPosition::default(), object };
    harness.sent.clear();
    for (id, message) in [
        (10, PeerMessage::Write(value.clone())),
        (11, PeerMessage::Hint(hint)),
        // An exchange sends missing rows as repairs.
        (12, PeerMessage::Repair(repair)),
        (13, PeerMessage::Write(tombstone.clone())),
    ] {
        harness.step(Input::Message { from: B, id: RequestId(id), message });
        harness.commit_all();
        assert_eq!(harness.live(), [rewrite.dot], "after message {id}");
    }
    // The reply reports that the version was superseded.
    let repair_reply = harness.sent.iter().find_map(|(_, id, message)| match message {
        PeerMessage::WriteReply(reply) if *id == RequestId(12) => Some(reply.clone()),
        _ => None,
    });
    let repair_reply = repair_reply.expect("a reply");
    assert_eq!(
        (repair_reply.header.status, repair_reply.superseded),
        (ReplicaStatus::Superseded, vec![value.dot])
    );
    // The reply includes the superseding version, which no other replica may have yet.
    let instead = repair_reply.object.decode().expect("an object");
    assert_eq!(instead.versions().dots().collect::<Vec<_>>(), [rewrite.dot]);
    // The client had read only the old value, so its write becomes a sibling of the new value.
    let (late, _) = harness.put_through(ClientPut { context: Some(context), ..client_put("late") });
    assert_eq!(harness.live(), [rewrite.dot, late.dot]);
}

/// A version is dropped if another owner reports it as superseded, even if the superseding version has been
/// garbage-collected there.
#[test]
fn version_superseded_at_other_owner_is_dropped() {
    let harness = harness_with_superseded_version(&Object::new(), DiskPressure::Normal);
    assert!(harness.live().is_empty(), "{:?}", harness.live());
    assert_eq!((harness.replica.stats().keys, harness.replica.stats().superseded_versions_dropped), (0, 1));
}

/// A superseded version is dropped only after its successor is stored locally.
///
/// The successor may be unacknowledged and on only one owner. Without it, a read would return neither
/// version, and one disk failure could lose it. In this test the successor's context has been pruned and no
/// longer covers the old version.
#[test]
fn superseded_version_is_dropped_only_after_successor_is_stored() {
    let newer = Dot::new(Actor(2), 1);
    let content = Some(gramme_object::Content::from_body(&[7; 2_000]));
    let timestamp = gramme_object::Timestamp::from_millis(WALL_CLOCK_US / 1_000);
    let sibling = gramme_object::Sibling {
        timestamp,
        write_id: 9,
        expires_at_ms: None,
        content,
        origin: Default::default(),
        strict: None,
    };
    let successor = Object::from_write(&Context::new(), newer, sibling);
    assert_eq!(harness_with_superseded_version(&successor, DiskPressure::Normal).live(), [newer]);
    // If the successor does not fit on the disk, the old version stays.
    let live = harness_with_superseded_version(&successor, DiskPressure::Low).live();
    assert!(live.len() == 1 && live != [newer], "{live:?}");
}

/// Returns a node that wrote a value and was then notified in an exchange that `by` superseded the value.
fn harness_with_superseded_version(by: &Object, disk_pressure: DiskPressure) -> Harness {
    let object = if by.is_empty() { Bytes::new() } else { Bytes::from(by.encode()) };
    let mut harness = harness(3);
    harness.connect();
    let (value, _) = harness.put_through(client_put("v"));
    let status = ReplicaStatus::DoneSynced;
    harness.step(Input::DiskPressure(disk_pressure));
    harness.step(Input::PeerUp(B));
    let partition = harness.partition();
    let leaf = leaf_of(&key(), partition);
    let sum = RangeDigest { count: 9, sum: 1 };
    harness.drive(10 * SECOND, |harness, to, message| {
        Some(match message {
            _ if to != B || !harness.live().contains(&value.dot) => return None,
            PeerMessage::Roots(_) => {
                let roots = vec![(partition, sum)];
                let ineligible = Vec::new();
                let seen = Vec::new();
                PeerMessage::RootsReply(RootsReply {
                    is_same: false,
                    roots,
                    ineligible,
                    seen,
                    fenced: LayoutId::new(1, 1),
                })
            }
            PeerMessage::Leaves(_) => {
                let leaves = vec![PartitionLeaves { partition, disk_id: 0, leaves: vec![(leaf, sum)] }];
                PeerMessage::LeavesReply(LeavesReply { leaves })
            }
            PeerMessage::CompareRange(range) => {
                let missing_keys = range.keys.iter().map(|row| row.key.clone()).collect();
                let header = header(status);
                let objects = Vec::new();
                let through = range.last;
                let is_corrupt = false;
                PeerMessage::CompareRangeReply(CompareRangeReply {
                    has_omissions: false,
                    last_key: None,
                    header,
                    objects,
                    missing_keys,
                    through,
                    is_corrupt,
                })
            }
            PeerMessage::Repair(_) => {
                let header = header(status);
                let position = ReplicaPosition::default();
                let superseded = vec![value.dot];
                PeerMessage::WriteReply(WriteReply {
                    header,
                    position,
                    superseded,
                    object: object.clone().into(),
                    missing_layers: Vec::new(),
                })
            }
            _ => return None,
        })
    });
    harness
}

/// A version that arrives while a read waits for its batch is not reported as superseded, because the report
/// must match the returned state.
#[test]
fn version_arriving_during_read_is_not_reported_superseded() {
    let mut harness = harness(3);
    let first = Dot::new(Actor(2), 1);
    let second = Dot::new(Actor(3), 1);
    harness.write_from(B, first, Context::new());
    let read =
        Read { header: harness.header(), key: key(), omit_above_bytes: 0, extras: dot_query(vec![second]) };
    harness.step(Input::Message { from: C, id: RequestId(5), message: PeerMessage::Read(read) });
    harness.write_from(C, second, Context::new());
    harness.commit_all();
    let reply = harness.sent.iter().find_map(|(_, _, message)| match message {
        PeerMessage::ReadReply(reply) => Some(reply.clone()),
        _ => None,
    });
    let reply = reply.expect("a reply");
    let visible = ReadReplyDecoder::default().decode(reply.clone()).0.expect("an object");
    let superseded = reply.extras().expect("the requested extras").superseded.clone();
    assert!(superseded.is_empty() || visible.is_live(second), "{reply:?}");
}

/// If a context covers dots that no replica has, their actor is retired once all members confirm that it is
/// inactive.
#[test]
fn dead_actor_with_missing_dots_is_retired() {
    let (mut harness, dead) = with_gap();
    let mut theirs = SeenSet::new();
    theirs.insert(dead);
    let mut prepares = 0;
    let mut commits = 0;
    let mut done = false;
    for _ in 0..200 {
        if done {
            theirs.retire(dead.actor);
        }
        harness.drive(SECOND, |harness, to, message| match message {
            PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &theirs)),
            PeerMessage::RetireActors(RetireActors { actors, commit, .. }) => {
                assert_eq!(*actors, [dead.actor]);
                assert!(harness.has_row() || commits >= 6, "a write of the actor may still be in flight");
                prepares += u32::from(!commit);
                commits += u32::from(*commit);
                // At first, C still has a pending handoff.
                let active = Vec::new();
                let has_pending_handoff = *commit && to == C && commits < 6;
                Some(PeerMessage::RetireActorsReply(RetireActorsReply {
                    header: header(ReplicaStatus::DoneSynced),
                    active,
                    has_pending_handoff,
                }))
            }
            _ => None,
        });
        assert!(harness.has_row() || commits >= 6, "a write of the actor may still be in flight");
        done = harness.replica.stats().actors_retired > 0;
        if !harness.has_row() {
            break;
        }
    }
    assert!(prepares >= 2 && commits >= 6 && done && !harness.has_row(), "{prepares} {commits} {done}");
}

#[test]
fn writes_of_retired_actor_are_rejected() {
    let mut harness = harness(3);
    let ours = {
        let (write, _) = harness.put_through(client_put("v"));
        write.dot.actor
    };
    let close = |harness: &mut Harness, actor, commit| {
        harness.sent.clear();
        let close =
            RetireActors { header: harness.header(), actors: vec![actor], commit, timelines: Vec::new() };
        harness.step(Input::Message { from: B, id: RequestId(8), message: PeerMessage::RetireActors(close) });
        harness.commit_all();
        let reply = harness.sent.iter().find_map(|(_, _, message)| match message {
            PeerMessage::RetireActorsReply(reply) => Some((reply.header.status, reply.active.clone())),
            _ => None,
        });
        reply.expect("a reply")
    };
    assert_eq!(
        close(&mut harness, ours, true),
        (ReplicaStatus::DoneSynced, vec![ours]),
        "the actor is active"
    );
    assert_eq!(close(&mut harness, Actor(77), false), (ReplicaStatus::DoneSynced, Vec::new()));
    let status = |harness: &mut Harness, counter| {
        harness.sent.clear();
        harness.write_from(B, Dot::new(Actor(77), counter), Context::new());
        harness.commit_all();
        let reply = harness.sent.iter().find_map(|(_, _, message)| match message {
            PeerMessage::WriteReply(reply) => Some(reply.header.status),
            _ => None,
        });
        reply.expect("a reply")
    };
    assert_eq!(status(&mut harness, 1), ReplicaStatus::DoneSynced, "the retirement is not committed yet");
    assert_eq!(close(&mut harness, Actor(77), true), (ReplicaStatus::DoneSynced, Vec::new()));
    assert_eq!(status(&mut harness, 2), ReplicaStatus::ActorRetired);
    assert_eq!(status(&mut harness, 1), ReplicaStatus::DoneSynced, "this dot was seen before the retirement");
    // The retirement survives a restart.
    let mut reopened = start_harness(3, harness.disk.clone(), LIMITS);
    reopened.verify_startup();
    assert_eq!(status(&mut reopened, 3), ReplicaStatus::ActorRetired);
}
