//! Tests for actor retirement and for the conditions under which a peer's seen-set may be merged.

use std::collections::BTreeSet;

use gramme_api::Response;
use gramme_object::{Key, Object};
use gramme_quorum::ReplicaPosition;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Input, RequestId};
use gramme_vclock::{Actor, Context, Dot, SeenSet};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    Leaves, LeavesReply, PartitionSeenSet, RangeDigest, Read, Repair, ReplicaStatus, RetireActors,
    RetireActorsReply, Roots, RootsReply,
};

use crate::harness::*;
use crate::peers::*;
use crate::recovery::recovering_harness;

/// A peer's seen-set is not merged if the peer's disk ID changes between its roots reply and its leaves
/// reply, as after losing a corrupt row.
#[test]
fn seen_set_with_earlier_disk_id_is_not_merged() {
    let mut harness = harness(3);
    harness.connect();
    // Create a tombstone, so that tombstone GC requests a full sync of the partition.
    let t = Dot::new(Actor(2), 1);
    harness.write_from(B, t, Context::new());
    harness.commit_all();
    let partition = harness.partition();
    let other = harness.key_in_other_leaf();
    // B and C have this version, and together reached W = 2.
    let d = Dot::new(Actor(9), 1);
    harness.sent.clear();
    harness.drive(20 * SECOND, |harness, to, message| match message {
        // C responds, but without a seen-set.
        PeerMessage::Roots(_) if to != B => {
            let roots = Vec::new();
            let ineligible = Vec::new();
            let seen = Vec::new();
            Some(PeerMessage::RootsReply(RootsReply {
                is_same: true,
                roots,
                ineligible,
                seen,
                fenced: LayoutId::new(1, 1),
            }))
        }
        _ if to != B => None,
        PeerMessage::Roots(Roots { seen_set_partitions, .. }) => {
            let mut dots = SeenSet::new();
            dots.insert(t);
            dots.insert(d);
            // Under the first disk ID, B has both rows.
            let seen = seen_set_partitions
                .iter()
                .map(|&partition| PartitionSeenSet {
                    partition,
                    disk_id: 1,
                    dots: dots.clone(),
                    epoch: Default::default(),
                    ballots: Default::default(),
                })
                .collect();
            let roots = vec![(partition, RangeDigest { count: 2, sum: 99 })];
            Some(PeerMessage::RootsReply(RootsReply {
                is_same: false,
                roots,
                ineligible: Vec::new(),
                seen,
                fenced: LayoutId::new(1, 1),
            }))
        }
        // Under the second disk ID, B has lost the corrupt row of `other`.
        PeerMessage::Leaves(Leaves { partitions }) => {
            assert_eq!(*partitions, [partition]);
            let leaves = vec![gramme_wire::peer::PartitionLeaves {
                partition,
                disk_id: 2,
                leaves: harness.sums(partition),
            }];
            Some(PeerMessage::LeavesReply(LeavesReply { leaves }))
        }
        _ => None,
    });
    println!(
        "full syncs: {}, raced: {}",
        harness.replica.stats().anti_entropy_full_syncs,
        harness.replica.stats().anti_entropy_full_syncs_raced
    );
    // C sends the version.
    let reply = harness.state_from(C, RequestId(500), &other, &value(d)).expect("a reply");
    assert!(
        reply.superseded.is_empty() && harness.objects.contains_key(&other),
        "C was instructed to drop an acknowledged value that this node never had: {:?} {:?}",
        reply.header.status,
        reply.superseded
    );
}

fn retire_reply(message: &PeerMessage) -> Option<PeerMessage> {
    let PeerMessage::RetireActors(RetireActors { .. }) = message else { return None };
    let active = Vec::new();
    let has_pending_handoff = false;
    Some(PeerMessage::RetireActorsReply(RetireActorsReply {
        header: header(ReplicaStatus::DoneSynced),
        active,
        has_pending_handoff,
    }))
}

/// Actor retirement restarts if the node loses rows between the first and the second full sync of a round.
#[test]
fn data_loss_restarts_actor_retirement() {
    let (before, dead) = with_gap();
    let x = Dot::new(Actor(77), 2);
    let other = before.key_in_other_leaf();
    let mut harness = restarted(&before, &[]);
    harness.connect();
    // B has both dots, and C has only one.
    let mut of_c = SeenSet::new();
    of_c.insert(dead);
    let mut of_b = of_c.clone();
    of_b.insert(x);
    // All replicas are in sync until a retirement round starts.
    let mut is_requested = false;
    while !is_requested {
        assert!(harness.now < 60 * SECOND);
        harness.drive(SECOND, |_, _, message| match message {
            PeerMessage::RetireActors(_) => {
                is_requested = true;
                None
            }
            PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &of_c)),
            _ => None,
        });
    }
    // A late write of the dead actor reaches this node through B before the actor is retired.
    harness.state_from(B, RequestId(400), &other, &value(x));
    assert!(harness.objects.contains_key(&other));
    let mut final_seen = false;
    let mut b_full_syncs = 0;
    harness.drive(30 * SECOND, |_, to, message| {
        if let PeerMessage::RetireActors(close) = message {
            final_seen |= close.commit;
        }
        match message {
            PeerMessage::RetireActors(_) => retire_reply(message),
            PeerMessage::Roots(roots) if to == B => {
                b_full_syncs += u32::from(final_seen && !roots.seen_set_partitions.is_empty());
                Some(same_roots_reply(roots, &of_b))
            }
            _ => None,
        }
    });
    assert!(final_seen && b_full_syncs > 0, "{final_seen} {b_full_syncs}");
    assert_eq!(harness.replica.stats().actors_retired, 0);
    // The local replica of the row that B also has becomes corrupt. B is isolated from now on.
    let mut harness = restarted(&harness, &[&other]);
    assert_eq!(harness.replica.stats().partitions_recovering, 1);
    harness.drive(70 * SECOND, |_, to, message| match message {
        // C never had the row, so C and this node are in sync.
        PeerMessage::Roots(roots) if to == C => Some(same_roots_reply(roots, &of_c)),
        _ => None,
    });
    let retired = harness.replica.stats().actors_retired;
    // B sends its replica of the acknowledged value.
    let reply = harness.state_from(B, RequestId(500), &other, &value(x)).expect("a reply");
    assert!(
        reply.superseded.is_empty() && harness.objects.contains_key(&other),
        "B was instructed to drop the only replica: {:?} {:?}; actors retired: {retired}",
        reply.header.status,
        reply.superseded
    );
}

/// An actor is not retired while one member (C) objects or does not respond, even though B agrees.
#[test]
fn actor_retirement_waits_for_every_member() {
    let silent = |_: &RetireActors| None;
    let keeps =
        |close: &RetireActors| close.commit.then_some((Vec::new(), true)).or(Some((Vec::new(), false)));
    let alive = |close: &RetireActors| Some((close.actors.clone(), false));
    let half = |close: &RetireActors| (!close.commit).then(|| (Vec::new(), false));
    type Responder = dyn Fn(&RetireActors) -> Option<(Vec<Actor>, bool)>;
    let cases: [(&str, &Responder); 4] = [
        ("C does not report whether the actor is active", &silent),
        ("the actor is active on C", &alive),
        ("C does not confirm the commit", &half),
        ("C has a pending handoff", &keeps),
    ];
    for (case, of_c) in cases {
        let (mut harness, dead) = with_gap();
        let mut theirs = SeenSet::new();
        theirs.insert(dead);
        let mut requests = 0;
        harness.drive(90 * SECOND, |_, to, message| match message {
            PeerMessage::RetireActors(_) if to == B => retire_reply(message),
            PeerMessage::RetireActors(close) => {
                requests += 1;
                let (active, has_pending_handoff) = of_c(close)?;
                let header = header(ReplicaStatus::DoneSynced);
                Some(PeerMessage::RetireActorsReply(RetireActorsReply {
                    header,
                    active,
                    has_pending_handoff,
                }))
            }
            PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &theirs)),
            _ => None,
        });
        assert!(requests > 0 && harness.replica.stats().actors_retired == 0, "{case}");
    }
}

/// A write of a retired actor is not acknowledged, because other replicas may discard it as outdated.
#[test]
fn write_of_retired_actor_is_not_acknowledged() {
    let (mut harness, dead) = with_gap();
    let mut theirs = SeenSet::new();
    theirs.insert(dead);
    harness.drive(90 * SECOND, |_, _, message| match message {
        PeerMessage::RetireActors(_) => retire_reply(message),
        PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &theirs)),
        _ => None,
    });
    assert!(harness.replica.stats().actors_retired > 0);
    println!("actors retired: {}", harness.replica.stats().actors_retired);
    harness.sent.clear();
    harness.write_from(B, Dot::new(dead.actor, 9), Context::new());
    harness.commit_all();
    let status = harness.sent.iter().find_map(|(_, _, message)| match message {
        PeerMessage::WriteReply(reply) => Some(reply.header.status),
        _ => None,
    });
    assert_eq!(status, Some(ReplicaStatus::ActorRetired), "the write is not stored on any replica");
}

/// An acknowledged version.
const OLD: Dot = Dot::new(Actor(2), 1);
/// A version that is concurrent with all others.
const SIBLING: Dot = Dot::new(Actor(3), 1);
/// A version of the retired actor that the owners have seen, deleted and collected.
const COLLECTED: Dot = Dot::new(Actor(77), 3);
/// Versions of the retired actor that no owner has seen, below and above the highest counter that they know.
const MISSING: [Dot; 2] = [Dot::new(Actor(77), 2), Dot::new(Actor(77), 9)];

/// Returns a node that has retired an actor, a key without a row, and the seen-set of the other owners.
fn after_retirement() -> (Harness, Key, SeenSet) {
    let (mut harness, dead) = with_gap();
    let mut theirs = SeenSet::new();
    theirs.insert(dead);
    theirs.insert(COLLECTED);
    harness.drive(90 * SECOND, |_, _, message| match message {
        PeerMessage::RetireActors(_) => retire_reply(message),
        PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &theirs)),
        _ => None,
    });
    assert_eq!(harness.replica.stats().actors_retired, 1);
    theirs.retire(dead.actor);
    let other = harness.key_in_other_leaf();
    (harness, other, theirs)
}

/// Returns an object with the versions `dots`, whose context also covers [`OLD`].
fn replacing_old(dots: &[Dot]) -> Object {
    let mut object = value(OLD).filter_versions(|_| false);
    for dot in dots {
        object.merge(&value(*dot));
    }
    object
}

fn stored_dots(harness: &Harness, key: &Key) -> Vec<Dot> {
    Object::decode(&harness.objects[key]).expect("an object").versions().dots().collect()
}

/// A copy of a node's directory can confirm that an actor has ended while the original still writes with it. Rejecting
/// such a version, but merging its context, would delete its predecessor. A replica that lacks the predecessor would
/// make the sender drop the version.
#[test]
fn version_of_retired_actor_replaces_its_predecessor() {
    let [gap, later] = MISSING;
    for dots in [&[gap][..], &[later], &[SIBLING, gap], &[SIBLING, later]] {
        for has_predecessor in [true, false] {
            let (mut harness, other, _) = after_retirement();
            if has_predecessor {
                put_row(&mut harness, &other, &value(OLD), RequestId(400));
            }
            let reply = harness.state_from(C, RequestId(401), &other, &replacing_old(dots)).expect("a reply");
            assert_eq!((stored_dots(&harness, &other), reply.superseded), (dots.to_vec(), vec![]));
        }
    }
}

/// A missing version may have been deleted and collected, and rejecting it is harmless if its object has nothing new.
#[test]
fn outdated_version_of_retired_actor_is_rejected() {
    let (mut harness, other, _) = after_retirement();
    put_row(&mut harness, &other, &value(OLD), RequestId(400));
    for dot in MISSING {
        let reply =
            harness.state_from(C, RequestId(400 + dot.counter), &other, &value(dot)).expect("a reply");
        assert_eq!((stored_dots(&harness, &other), reply.superseded), (vec![OLD], vec![dot]));
    }
}

#[test]
fn collected_version_of_retired_actor_does_not_return_with_missing_one() {
    let (mut harness, other, _) = after_retirement();
    put_row(&mut harness, &other, &value(OLD), RequestId(400));
    let object = replacing_old(&[COLLECTED, MISSING[1]]);
    let reply = harness.state_from(C, RequestId(401), &other, &object).expect("a reply");
    assert_eq!((stored_dots(&harness, &other), reply.superseded), (vec![MISSING[1]], vec![COLLECTED]));
}

/// A read would drop a reported version, and read repair would delete its predecessor.
#[test]
fn missing_version_of_retired_actor_is_not_reported_superseded() {
    let (mut harness, other, _) = after_retirement();
    let extras = dot_query(vec![MISSING[0], COLLECTED, MISSING[1]]);
    let read = Read { header: harness.header(), key: other, omit_above_bytes: 0, extras };
    harness.sent.clear();
    harness.step(Input::Message { from: C, id: RequestId(5), message: PeerMessage::Read(read) });
    harness.commit_all();
    let reply = harness.sent.iter().find_map(|(_, _, message)| match message {
        PeerMessage::ReadReply(reply) => Some(reply.clone()),
        _ => None,
    });
    let reply = reply.expect("a reply");
    assert_eq!(reply.extras().expect("the requested extras").superseded, [COLLECTED]);
}

/// Without its context, the other owners would reject the version as outdated, and still drop its predecessor.
#[test]
fn context_is_kept_until_every_owner_has_version_of_retired_actor() {
    let (mut harness, other, mut theirs) = after_retirement();
    put_row(&mut harness, &other, &value(OLD), RequestId(400));
    let mut object = Object::decode(&tombstone(SIBLING, &Context::new())).expect("an object");
    object.merge(&replacing_old(&[MISSING[0]]));
    put_row(&mut harness, &other, &object, RequestId(401));
    theirs.insert(OLD);
    for (seen, stored) in [(SIBLING, vec![SIBLING, MISSING[0]]), (MISSING[0], vec![MISSING[0]])] {
        theirs.insert(seen);
        harness.drive(120 * SECOND, |_, _, message| match message {
            PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &theirs)),
            _ => None,
        });
        assert_eq!(stored_dots(&harness, &other), stored);
    }
}

/// If two members know different processes of a third, one of those may still write as the actor.
#[test]
fn members_that_know_different_timelines_do_not_retire_actors() {
    let (mut harness, dead) = with_gap();
    let known = default_heartbeat().log_position.timeline;
    let mut sent = Vec::new();
    harness.drive(60 * SECOND, |_, _, message| match message {
        PeerMessage::RetireActors(request) => {
            sent.clone_from(&request.timelines);
            None
        }
        PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &SeenSet::new())),
        _ => None,
    });
    assert_eq!(sent, [(B, known), (C, known)]);

    let header = harness.header();
    let actors = vec![dead.actor];
    let local = NodeId(1);
    for (node, timeline, active) in [(C, known, &[][..]), (C, known + 1, &actors), (local, known, &actors)] {
        let timelines = vec![(node, timeline)];
        let request =
            RetireActors { header: header.clone(), actors: actors.clone(), commit: false, timelines };
        harness.step(Input::Message {
            from: B,
            id: RequestId(8),
            message: PeerMessage::RetireActors(request),
        });
        let Some((_, _, PeerMessage::RetireActorsReply(reply))) = harness.sent.last() else {
            panic!("no reply")
        };
        assert_eq!(reply.active, active);
    }
}

/// An actor is retired only once, however long the peers take to finish retiring it.
#[test]
fn actor_is_retired_once() {
    let (mut harness, dead) = with_gap();
    let mut theirs = SeenSet::new();
    theirs.insert(dead);
    let mut requests = 0;
    harness.drive(300 * SECOND, |_, _, message| match message {
        PeerMessage::RetireActors(_) => {
            requests += 1;
            retire_reply(message)
        }
        PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &theirs)),
        _ => None,
    });
    assert_eq!(harness.replica.stats().actors_retired, 1, "{requests} requests");
}

/// A node that detects a rollback while running does not reuse dots after it becomes quorum-eligible again.
#[test]
fn node_restored_from_snapshot_never_reuses_dots() {
    let mut harness = harness(3);
    harness.connect();
    harness.replies.clear();
    harness.sent.clear();
    harness.put(1, client_put("v"));
    let writes = harness.take_writes();
    for (to, id, _) in &writes {
        harness.acknowledge(*to, *id, ReplicaStatus::DoneSynced);
    }
    harness.commit_all();
    let dot = writes[0].2.dot;
    harness.lose_data();
    // The peers have seen 50 of the node's dots, and the node has lost 49 of them.
    let theirs = seen_up_to(dot.actor, 50);
    harness.drive(30 * SECOND, |_, _, message| match message {
        PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &theirs)),
        _ => None,
    });
    assert_eq!(harness.replica.stats().partitions_recovering, 0, "recovery has finished");
    harness.replies.clear();
    harness.sent.clear();
    harness.put(2, client_put("another"));
    let writes = harness.take_writes();
    let again = writes[0].2.dot;
    // Reply as real owners would: they have seen the dot and no longer store it.
    for (to, id, _) in &writes {
        harness.acknowledge(*to, *id, ReplicaStatus::Superseded);
    }
    harness.commit_all();
    let is_ok = matches!(harness.take_response(), Response::Put(Ok(_)));
    assert!(
        !theirs.contains(again),
        "{again:?} already identifies a different write on the peers; acknowledged: {is_ok}"
    );
}

/// Seen-sets that do not fit into one reply are requested in rotation.
#[test]
fn full_sync_rotates_through_all_partitions() {
    let mut harness = recovering_harness();
    let mut reported = std::collections::BTreeSet::new();
    let mut rounds = 0;
    harness.drive(120 * SECOND, |_, to, message| match message {
        PeerMessage::Roots(roots) => {
            rounds += 1;
            // Like a real peer, return as many seen-sets as fit, from the front. No partition can finish
            // recovery yet.
            let batch: Vec<_> = roots.seen_set_partitions.iter().copied().take(4).collect();
            if to == B {
                reported.extend(batch.iter().copied());
            }
            let seen = batch
                .iter()
                .map(|&partition| PartitionSeenSet {
                    partition,
                    disk_id: 0,
                    dots: SeenSet::new(),
                    epoch: Default::default(),
                    ballots: Default::default(),
                })
                .collect();
            Some(PeerMessage::RootsReply(RootsReply {
                is_same: true,
                roots: Vec::new(),
                ineligible: batch,
                seen,
                fenced: LayoutId::new(1, 1),
            }))
        }
        _ => None,
    });
    assert!(rounds > 10, "{rounds}");
    assert_eq!(reported.len(), 8, "some partitions are never requested first");
}

#[test]
fn retire_request_for_unknown_partition_stores_nothing() {
    let mut harness = harness(5);
    let before = harness.disk.meta.len();
    let mut statuses = Vec::new();
    for (n, depth) in [(0_u32, 255_u8), (u32::MAX, 3), (9, 3), (0, 0), (7, 64), (1, 31)].into_iter() {
        let partition = PartitionId { prefix: n, depth };
        let header = gramme_wire::peer::RequestHeader { partition, ..harness.header() };
        let seen_set_partitions = vec![partition; 3];
        let close = RetireActors {
            header: header.clone(),
            actors: vec![Actor(1)],
            commit: true,
            timelines: Vec::new(),
        };
        for message in [
            PeerMessage::RetireActors(close),
            PeerMessage::Roots(Roots {
                digest: 1,
                seen_set_partitions,
                shard_range: PartitionId { prefix: 0, depth: 0 },
            }),
            PeerMessage::Leaves(Leaves { partitions: vec![partition] }),
            PeerMessage::CompareRange(gramme_wire::peer::CompareRange {
                is_merged: false,
                disk_pressure: gramme_wire::peer::DiskPressure::Normal,
                after: None,
                last_key: None,
                header,
                first: 0,
                last: u64::MAX,
                keys: Vec::new(),
            }),
        ] {
            harness.sent.clear();
            harness.step(Input::Message { from: B, id: RequestId(5), message });
            harness.commit_all();
            statuses.extend(harness.sent.iter().filter_map(|(_, _, message)| match message {
                PeerMessage::RetireActorsReply(reply) => Some(reply.header.status),
                _ => None,
            }));
        }
    }
    let rows = harness.disk.meta.keys().filter(|name| name.starts_with(b"closed/")).count();
    assert_eq!(rows, 0, "rows were stored permanently for nonexistent partitions: {statuses:?} {before}");
}

/// An actor that is still active, such as a fallback's actor or an unknown actor epoch, does not block the
/// retirement of dead actors.
#[test]
fn live_actor_does_not_block_retirement_of_dead_actors() {
    let mut harness = harness(3);
    harness.connect();
    let dead = Dot::new(Actor(77), 5);
    let live = Dot::new(Actor(78), 5);
    for dot in [dead, live] {
        let mut read = Context::new();
        read.advance(dot.actor, dot.counter);
        harness.write_from(B, dot, read);
    }
    harness.commit_all();
    let mut theirs = SeenSet::new();
    theirs.insert(dead);
    theirs.insert(live);
    let mut rounds = 0;
    harness.drive(600 * SECOND, |_, to, message| match message {
        PeerMessage::RetireActors(close) => {
            rounds += u32::from(to == C);
            let active =
                close.actors.iter().copied().filter(|actor| to == C && *actor == live.actor).collect();
            let header = header(ReplicaStatus::DoneSynced);
            Some(PeerMessage::RetireActorsReply(RetireActorsReply {
                header,
                active,
                has_pending_handoff: false,
            }))
        }
        PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &theirs)),
        _ => None,
    });
    assert!(harness.replica.stats().actors_retired > 0, "{rounds} rounds in ten minutes");
}

/// A gap in an active actor's dots triggers drain requests, because an owner that missed a write and has no
/// tombstones would never request a full sync.
#[test]
fn gap_in_live_actor_triggers_drain_requests_to_owners() {
    let (mut harness, live) = with_gap();
    let partition = harness.partition();
    let mut theirs = SeenSet::new();
    theirs.insert(live);
    let mut requests = BTreeSet::new();
    harness.drive(600 * SECOND, |_, to, message| match message {
        PeerMessage::RetireActors(close) => {
            let header = header(ReplicaStatus::DoneSynced);
            let active = close.actors.clone();
            Some(PeerMessage::RetireActorsReply(RetireActorsReply {
                header,
                active,
                has_pending_handoff: false,
            }))
        }
        PeerMessage::Drain(drain) => {
            assert_eq!(drain.header.partition, partition);
            requests.insert(to);
            None
        }
        PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &theirs)),
        _ => None,
    });
    assert_eq!(requests, [B, C].into());
    assert_eq!(harness.replica.stats().actors_retired, 0);
}

#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn tombstone_gc_reaches_every_partition_despite_many_deletes() {
    let mut harness = harness(3);
    harness.connect();
    let lowest = PartitionId { prefix: 0, depth: 3 };
    let highest = PartitionId { prefix: 7, depth: 3 };
    let layout = gramme_ring::Layout::clone(&harness.replica.layout());
    let keys_in = |partition| {
        let keys = (0..).map(|n| Key::new("default", "b", format!("w{n}")).expect("valid"));
        let layout = &layout;
        keys.filter(move |key| layout.partition_of(PARTITIONER.hash(key.as_bytes())) == partition)
    };
    let delete = |harness: &mut Harness, key: Key, partition, counter| {
        let header = gramme_wire::peer::RequestHeader { partition, ..harness.header() };
        let object = tombstone(Dot::new(Actor(2), counter), &Context::new());
        let repair = Repair { header, key, position: ReplicaPosition::default(), object: object.into() };
        harness.step(Input::Message { from: B, id: RequestId(5), message: PeerMessage::Repair(repair) });
        harness.commit_all();
    };
    let theirs = seen_up_to(Actor(2), 1_000_000);
    let one = keys_in(highest).next().expect("a key");
    let mut keys = keys_in(lowest);
    for second in 0..180_u64 {
        if second == 60 {
            delete(&mut harness, one.clone(), highest, 1);
        }
        for n in 0..300 {
            let key = keys.next().expect("a key");
            delete(&mut harness, key, lowest, 2 + second * 300 + n);
        }
        // The storage engine drops deleted rows in the meantime.
        harness.removed.clear();
        // Discard the occasional messages about these keys, which are irrelevant here.
        harness.sent.retain(|(_, _, message)| matches!(message, PeerMessage::Roots(_)));
        harness.drive(SECOND, |_, _, message| match message {
            PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &theirs)),
            _ => None,
        });
    }
    let reclaimed = harness.replica.stats().gc_keys_collected;
    let waiting = harness.replica.stats().gc_keys_pending;
    assert!(
        !harness.objects.contains_key(&one),
        "not collected after two minutes; {reclaimed} collected, {waiting} pending"
    );
}

/// A peer's seen-set is merged once all its data is stored locally, unless a version that it covers arrived
/// late from a different peer.
///
/// That version may be live locally but superseded on the first peer.
#[test]
fn seen_set_is_not_merged_if_version_arrived_from_other_peer() {
    for is_late in [false, true] {
        let mut harness = harness(3);
        harness.connect();
        let first = Dot::new(Actor(2), 1);
        let late = Dot::new(Actor(9), 1);
        let other = Dot::new(Actor(9), 2);
        // Recovery makes the next exchange a full sync.
        harness.lose_data();
        harness.value_from(B, first);
        harness.commit_all();
        let mut seen = SeenSet::new();
        for dot in [first, late, other] {
            assert!(seen.insert(dot));
        }
        let mut requests = Vec::new();
        while requests.is_empty() {
            harness.now = harness.timer.clamp(harness.now + 1, harness.now + SECOND);
            harness.step(Input::Timer);
            requests = std::mem::take(&mut harness.sent);
            requests.retain(|(to, _, message)| *to == B && matches!(message, PeerMessage::Roots(_)));
        }
        let (_, id, _) = requests[0];
        if is_late {
            harness.write_from(C, late, Context::new());
            harness.commit_all();
        }
        let partition = harness.partition();
        let seen = vec![PartitionSeenSet {
            partition,
            disk_id: 1,
            dots: seen,
            epoch: Default::default(),
            ballots: Default::default(),
        }];
        let roots = Vec::new();
        let ineligible = Vec::new();
        let reply = RootsReply { is_same: true, roots, ineligible, seen, fenced: LayoutId::new(1, 1) };
        harness.step(Input::Message { from: B, id, message: PeerMessage::RootsReply(reply) });
        harness.commit_all();
        harness.write_from(C, other, Context::new());
        harness.commit_all();
        let stored = harness.objects.get(&key()).expect("a row");
        let is_accepted = Object::decode(stored).expect("an object").versions().is_live(other);
        assert_eq!(is_accepted, is_late, "a dot in the merged seen-set is rejected");
    }
}
