//! Deletes that leave nothing, and that nothing undoes.

use bytes::Bytes;
use gramme_api::{ClientPut, Response};
use gramme_object::{Object, WriteOp};
use gramme_quorum::ReplicaPosition;
use gramme_ring::NodeId;
use gramme_step::{Input, RequestId};
use gramme_vclock::{Actor, Context, Dot, SeenSet};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CompareRangeReply, Hint, LeavesReply, PartitionLeaves, RangeDigest, Read, Repair, ReplicaStatus,
    RetireActors, RetireActorsReply, RootsReply, Write, WriteReply,
};

use crate::harness::*;
use crate::peers::*;

/// The dot, and all before it.
fn seen(dot: Dot) -> SeenSet {
    seen_up_to(dot.actor, dot.counter)
}

impl Harness {
    /// Lets time pass in which both others find everything the same, and say that they have seen this.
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

    fn live(&self) -> Vec<Dot> {
        let stored = self.objects.get(&key()).cloned().unwrap_or_default();
        if stored.is_empty() {
            return Vec::new();
        }
        Object::decode(&stored).expect("an object").versions().dots().collect()
    }

    /// Writes through this node, acknowledged by both others; says what was sent and the new context.
    fn put_through(&mut self, put: ClientPut) -> (Write, Bytes) {
        self.replies.clear();
        self.sent.clear();
        self.put(1, put);
        let mut writes = self.take_writes();
        writes.iter().for_each(|(to, id, _)| self.acknowledge(*to, *id, ReplicaStatus::DoneSynced));
        self.commit_all();
        let Response::Put(Ok(stored)) = self.take_response() else { panic!("it is stored") };
        (writes.pop().expect("a write").2, stored.context)
    }
}

/// A key that was written and deleted through this node, with the two writes and the context before the delete.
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
        assert_eq!(harness.live(), [tombstone.dot], "one owner has not seen it, or does not say so");
    }
    let DeletedKey { bench: mut harness, value, tombstone, .. } = deleted_key();
    let both = seen(tombstone.dot);
    harness.compare_for(60 * SECOND, &[(B, both.clone()), (C, both)]);
    assert!(!harness.has_row());
    assert_eq!((harness.replica.stats().keys, harness.replica.stats().object_bytes), (0, 0));
    // A start finds nothing either, and refuses it all the same.
    let mut reopened = start_harness(3, harness.disk.clone(), LIMITS);
    reopened.verify_startup();
    reopened.step(Input::Message { from: B, id: RequestId(7), message: PeerMessage::Write(value) });
    reopened.commit_all();
    assert!(reopened.live().is_empty());
}

/// What owners have said that they have seen holds while other partitions move.
#[test]
fn tombstone_is_collected_while_other_partitions_move() {
    let DeletedKey { bench: mut harness, tombstone, .. } = deleted_key();
    let both = seen(tombstone.dot);
    harness.compare_for(2 * SECOND, &[(B, both.clone()), (C, both)]);
    assert!(harness.has_row(), "it rests");
    let mut all = harness.replica.layout().partitions();
    let other = all.find(|partition| *partition != harness.partition()).expect("another");
    let moving = harness.layout_with_rotated_owners(other);
    harness.receive_layout(B, moving);
    harness.commit_all();
    harness.compare_for(10 * SECOND, &[]);
    assert!(!harness.has_row());
}

/// A put, a hint, a repair, an exchange and a client's context from before are held past the reclaim, and the key is
/// written anew: none of them brings the old value back, and none takes the new one.
#[test]
fn late_messages_do_not_undo_delete_after_gc() {
    let DeletedKey { bench: mut harness, value, tombstone, context } = deleted_key();
    let both = seen(tombstone.dot);
    harness.compare_for(30 * SECOND, &[(B, both.clone()), (C, both)]);
    assert!(!harness.has_row());
    let (rewrite, _) = harness.put_through(client_put("anew"));
    assert_eq!(harness.live(), [rewrite.dot]);
    let (header, object) = (harness.header(), value.object.clone());
    let hint = Hint { header: header.clone(), key: key(), object: object.clone() };
    let repair = Repair { header, key: key(), position: ReplicaPosition::default(), object };
    harness.sent.clear();
    for (id, message) in [
        (10, PeerMessage::Write(value.clone())),
        (11, PeerMessage::Hint(hint)),
        // An exchange brings what its other side lacks as a repair.
        (12, PeerMessage::Repair(repair)),
        (13, PeerMessage::Write(tombstone.clone())),
    ] {
        harness.step(Input::Message { from: B, id: RequestId(id), message });
        harness.commit_all();
        assert_eq!(harness.live(), [rewrite.dot], "after message {id}");
    }
    // Whoever brought it is told that it was replaced.
    let repair_reply = harness.sent.iter().find_map(|(_, id, message)| match message {
        PeerMessage::WriteReply(reply) if *id == RequestId(12) => Some(reply.clone()),
        _ => None,
    });
    let repair_reply = repair_reply.expect("an answer");
    assert_eq!(
        (repair_reply.header.status, repair_reply.superseded),
        (ReplicaStatus::Superseded, vec![value.dot])
    );
    // By what, too: it may be nowhere else yet.
    let instead = Object::decode(&repair_reply.object).expect("an object");
    assert_eq!(instead.versions().dots().collect::<Vec<_>>(), [rewrite.dot]);
    // The client had read the old value: its write stands beside the new one, and ends nothing.
    let (late, _) = harness.put_through(ClientPut { context: Some(context), ..client_put("late") });
    assert_eq!(harness.live(), [rewrite.dot, late.dot]);
}

/// What replaced a version may be forgotten where the version is not yet: it ends there too.
#[test]
fn version_superseded_at_other_owner_is_dropped() {
    let harness = harness_with_superseded_version(&Object::new());
    assert!(harness.live().is_empty(), "{:?}", harness.live());
    assert_eq!((harness.replica.stats().keys, harness.replica.stats().superseded_versions_dropped), (0, 1));
}

/// What replaced a version may be at one owner alone, and not acknowledged: without it a reader would find neither, and it
/// could be lost with one disk. Forgotten context, as here, says nothing of the version that it replaced.
#[test]
fn superseded_version_is_dropped_only_after_successor_is_stored() {
    let newer = Dot::new(Actor(2), 1);
    let content = Some(gramme_object::Content::from_body(b"newer"));
    let timestamp = gramme_object::Timestamp::from_millis(WALL_CLOCK_US / 1_000);
    let sibling = gramme_object::Sibling {
        timestamp,
        write_id: 9,
        expires_at_ms: None,
        content,
        origin: Default::default(),
    };
    let harness = harness_with_superseded_version(&Object::from_write(&Context::new(), newer, sibling));
    assert_eq!(harness.live(), [newer]);
}

/// A node that has a value of its own, and is told in an exchange that it was replaced, by this.
fn harness_with_superseded_version(by: &Object) -> Harness {
    let object = if by.is_empty() { Bytes::new() } else { Bytes::from(by.encode()) };
    let mut harness = harness(3);
    harness.connect();
    let (value, _) = harness.put_through(client_put("v"));
    let status = ReplicaStatus::DoneSynced;
    harness.step(Input::PeerUp(B));
    let partition = harness.partition();
    let (leaf, sum) = (leaf_of(&key(), partition), RangeDigest { count: 9, sum: 1 });
    harness.drive(10 * SECOND, |harness, to, message| {
        Some(match message {
            _ if to != B || !harness.live().contains(&value.dot) => return None,
            PeerMessage::Roots(_) => {
                let (roots, ineligible, seen) = (vec![(partition, sum)], Vec::new(), Vec::new());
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
                let missing_keys = range.keys.iter().map(|(key, _)| key.clone()).collect();
                let (header, objects, through) = (header(status), Vec::new(), range.last);
                let is_corrupt = false;
                PeerMessage::CompareRangeReply(CompareRangeReply {
                    last_key: None,
                    header,
                    objects,
                    missing_keys,
                    through,
                    is_corrupt,
                })
            }
            PeerMessage::Repair(_) => {
                let (header, position, superseded) =
                    (header(status), ReplicaPosition::default(), vec![value.dot]);
                PeerMessage::WriteReply(WriteReply { header, position, superseded, object: object.clone() })
            }
            _ => return None,
        })
    });
    harness
}

/// What became of a version is said as of the state that is shown: one that came while that waited for its batch is not
/// taken for replaced.
#[test]
fn version_arriving_during_read_is_not_reported_superseded() {
    let mut harness = harness(3);
    let (first, second) = (Dot::new(Actor(2), 1), Dot::new(Actor(3), 1));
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
    let reply = reply.expect("an answer");
    let visible = reply.object.clone().object().expect("an object");
    let superseded = reply.extras.as_ref().expect("what was asked").superseded.clone();
    assert!(superseded.is_empty() || visible.versions().is_live(second), "{reply:?}");
}

/// A context speaks of dots that nobody has: those of a tenure that is over, once everybody has said so.
#[test]
fn dead_actor_with_missing_dots_is_retired() {
    let (mut harness, dead) = with_gap();
    let mut theirs = SeenSet::new();
    theirs.insert(dead);
    let (mut prepares, mut commits, mut done) = (0, 0, false);
    for _ in 0..200 {
        if done {
            theirs.retire(dead.actor);
        }
        harness.drive(SECOND, |harness, to, message| match message {
            PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &theirs)),
            PeerMessage::RetireActors(RetireActors { actors, commit, .. }) => {
                assert_eq!(*actors, [dead.actor]);
                assert!(harness.has_row() || commits >= 6, "something of it may be on its way");
                (prepares, commits) = (prepares + u32::from(!commit), commits + u32::from(*commit));
                // One of them still keeps something at first.
                let (active, has_pending_handoff) = (Vec::new(), *commit && to == C && commits < 6);
                Some(PeerMessage::RetireActorsReply(RetireActorsReply {
                    header: header(ReplicaStatus::DoneSynced),
                    active,
                    has_pending_handoff,
                }))
            }
            _ => None,
        });
        assert!(harness.has_row() || commits >= 6, "something of it may be on its way");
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
        let close = RetireActors { header: harness.header(), actors: vec![actor], commit };
        harness.step(Input::Message { from: B, id: RequestId(8), message: PeerMessage::RetireActors(close) });
        harness.commit_all();
        let reply = harness.sent.iter().find_map(|(_, _, message)| match message {
            PeerMessage::RetireActorsReply(reply) => Some((reply.header.status, reply.active.clone())),
            _ => None,
        });
        reply.expect("an answer")
    };
    assert_eq!(close(&mut harness, ours, true), (ReplicaStatus::DoneSynced, vec![ours]), "it is alive");
    assert_eq!(close(&mut harness, Actor(77), false), (ReplicaStatus::DoneSynced, Vec::new()));
    let status = |harness: &mut Harness, counter| {
        harness.sent.clear();
        harness.write_from(B, Dot::new(Actor(77), counter), Context::new());
        harness.commit_all();
        let reply = harness.sent.iter().find_map(|(_, _, message)| match message {
            PeerMessage::WriteReply(reply) => Some(reply.header.status),
            _ => None,
        });
        reply.expect("an answer")
    };
    assert_eq!(status(&mut harness, 1), ReplicaStatus::DoneSynced, "it was only asked about");
    assert_eq!(close(&mut harness, Actor(77), true), (ReplicaStatus::DoneSynced, Vec::new()));
    assert_eq!(status(&mut harness, 2), ReplicaStatus::ActorRetired);
    assert_eq!(status(&mut harness, 1), ReplicaStatus::DoneSynced, "this one it had before");
    // And so it is after the next start, for a partition that is another's too.
    let mut reopened = start_harness(3, harness.disk.clone(), LIMITS);
    reopened.verify_startup();
    assert_eq!(status(&mut reopened, 3), ReplicaStatus::ActorRetired);
}
