//! Tests for layout changes that happen while requests, listings and exchanges are in flight.

use gramme_api::{
    BucketDurability, ClientGet, ClientPut, ClientRequest, Namespace, PropertiesChange, PropertiesPatch,
    Response,
};
use gramme_base::Codec;
use gramme_object::{Key, Object};
use gramme_paxos::{Ballot, Message};
use gramme_quorum::{GetOptions, Quorum};
use gramme_ring::change::{LayoutDelta, PartitionChange, Roster};
use gramme_ring::{Member, NodeId, PartitionId};
use gramme_step::{ClientRequestId, Effect, Input, Instant, Now, RequestId, StoredState};
use gramme_vclock::{Actor, Dot, SeenSet};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CompareRangeReply, DrainReply, Durability, GetProgress, LeavesReply, NewLayout, PartitionLeaves,
    PartitionSeenSet, RangeDigest, Read, Repair, ReplicaStatus, ReplyHeader, RequestHeader, Roots,
    RootsReply, WriteReply,
};

use crate::harness::*;
use crate::peers::{SECOND, put_row, same_roots_reply, seen_up_to, value};
use crate::upgrade::receive_paxos;

/// A fallback does not lose its first write if the partition's first owner changes between two concurrent
/// puts of a key.
///
/// The second write does not carry the first version, so its context must not cover that version.
#[test]
fn fallback_keeps_own_version_when_first_owner_changes() {
    let (mut harness, key, others) = without_owners();
    let put = ClientPut {
        key: key.clone(),
        options: PutOptions { w: Quorum::One, ..options() },
        ..client_put("x")
    };
    harness.sent.clear();
    harness.put(1, put.clone());
    let first = harness.take_writes().pop().expect("a write").2.dot;
    harness.commit_all();
    assert!(matches!(harness.take_response(), Response::Put(Ok(_))), "acknowledged");
    let partition = harness.partition_of(&key);
    let joining = harness.layout_with_rotated_owners(partition);
    harness.receive_layout(others[0], joining);
    harness.commit_all();
    let leaving = harness.layout_after(vec![(partition.prefix, PartitionChange::Advance)]);
    harness.receive_layout(others[0], leaving);
    harness.commit_all();
    harness.sent.clear();
    harness.put(2, put);
    let write = harness.take_writes().pop().expect("a write").2;
    let object = write.object.decode().expect("an object");
    let is_lost = object.context().covers(first) && !object.versions().is_live(first);
    assert!(!is_lost, "{:?} of {} hints covers the acknowledged {first:?}", write.dot, harness.hints.len());
}

/// A put that a fallback coordinates is stored as data, not as a hint, if the fallback becomes an owner while
/// it loads the key.
#[test]
fn fallback_put_is_stored_as_data_if_node_becomes_owner() {
    let (mut harness, key, others) = without_owners();
    let owners = harness.owners_of(&key);
    harness.blocked_keys = vec![key.clone()];
    harness.sent.clear();
    harness.put(1, ClientPut { key: key.clone(), ..client_put("x") });
    assert_eq!(harness.blocked_loads.len(), 1);
    let partition = harness.partition_of(&key);
    let joining = harness.layout_with_move(partition, vec![LOCAL_ID, owners[1], owners[2]]);
    harness.receive_layout(others[0], joining);
    harness.commit_all();
    harness.blocked_keys.clear();
    harness.sent.clear();
    harness.complete_loads();
    harness.commit_all();
    for (to, id, _) in harness.take_writes() {
        // One old owner and one fallback acknowledge the write.
        if to == owners[1] || others.contains(&to) {
            let header = ReplyHeader { epoch: LayoutId::new(1, 2), ..header(ReplicaStatus::DoneSynced) };
            let reply = WriteReply {
                header,
                position: gramme_quorum::ReplicaPosition::default(),
                superseded: Vec::new(),
                object: bytes::Bytes::new().into(),
                missing_layers: Vec::new(),
            };
            harness.step(Input::Message { from: to, id, message: PeerMessage::WriteReply(reply) });
        }
    }
    harness.commit_all();
    let response = harness.take_response();
    let Response::Put(Ok(stored)) = response else { panic!("{response:?}") };
    let namespaces: Vec<Namespace> = harness.hints.keys().map(|hashed_key| hashed_key.namespace).collect();
    assert!(
        harness.objects.contains_key(&key),
        "acknowledged with {:?}, counting this owner, but stored only in {namespaces:?}",
        stored.receipt
    );
}

/// A former owner that regains a partition while it coordinates a put as a fallback keeps its own earlier
/// version.
#[test]
fn returning_owner_keeps_own_version_in_fallback_put() {
    let mut harness = harness(8);
    harness.connect();
    let owners = harness.owners_of(&key());
    let others: Vec<_> = (2..=8).map(NodeId).filter(|node| !owners.contains(node)).collect();
    harness.put(1, ClientPut { options: PutOptions { w: Quorum::One, ..options() }, ..client_put("x") });
    let first = harness.take_writes().pop().expect("a write").2.dot;
    harness.commit_all();
    assert!(matches!(harness.take_response(), Response::Put(Ok(_))), "acknowledged");
    // Transfer the partition to another node.
    let partition = harness.partition();
    let to: Vec<_> = owners.iter().map(|&owner| if owner == LOCAL_ID { others[0] } else { owner }).collect();
    for step in [PartitionChange::Start(to.clone()), PartitionChange::Advance, PartitionChange::Advance] {
        let next = harness.layout_after(vec![(partition.prefix, step)]);
        harness.receive_layout(others[1], next);
        harness.commit_all();
    }
    // The owners are down, so this node acts as fallback.
    for owner in &to {
        harness.step(Input::PeerDown(*owner));
    }
    harness.blocked_keys = vec![key()];
    harness.sent.clear();
    harness.put(2, ClientPut { options: PutOptions { w: Quorum::One, ..options() }, ..client_put("y") });
    assert_eq!(harness.blocked_loads.len(), 1);
    // Start transferring the partition back.
    let back = harness.layout_with_move(partition, owners.clone());
    harness.blocked_keys.clear();
    harness.sent.clear();
    harness.receive_layout(others[1], back);
    harness.complete_loads();
    harness.commit_all();
    harness.complete_loads();
    let write = harness.take_writes().pop().expect("a write").2;
    let object = write.object.decode().expect("an object");
    let is_lost = object.context().covers(first) && !object.versions().is_live(first);
    assert!(!is_lost, "{:?} covers the acknowledged {first:?}", write.dot);
}

/// A write that is admitted before the fence but merged after it is acknowledged at the new partition epoch,
/// because a new owner may have synced in between.
#[test]
fn write_merged_after_fence_is_acknowledged_at_new_epoch() {
    let mut harness = harness(4);
    harness.connect();
    let owners = harness.owners_of(&key());
    assert!(owners.contains(&LOCAL_ID));
    let new = (2..=4).map(NodeId).find(|node| !owners.contains(node)).expect("another");
    harness.blocked_keys = vec![key()];
    let from = owners.iter().copied().find(|owner| *owner != LOCAL_ID).expect("another");
    harness.value_from(from, Dot::new(Actor(9), 1));
    assert_eq!(harness.blocked_loads.len(), 1);
    let to: Vec<_> = owners.iter().map(|&owner| if owner == from { new } else { owner }).collect();
    let joining = harness.layout_with_move(harness.partition(), to);
    harness.receive_layout(new, joining);
    // The partition is fenced. A new owner may now sync the current data, which is empty.
    harness.commit_all();
    assert!(!harness.objects.contains_key(&key()));
    harness.blocked_keys.clear();
    harness.sent.clear();
    harness.complete_loads();
    harness.commit_all();
    let epoch = harness.sent.iter().find_map(|(.., message)| match message {
        PeerMessage::WriteReply(reply) => Some(reply.header.epoch),
        _ => None,
    });
    assert_eq!(epoch, Some(LayoutId::new(1, 2)));
}

/// A coordinator does not count an acknowledgement from a later partition epoch than its own.
#[test]
fn acknowledgement_of_later_epoch_does_not_count() {
    let mut harness = harness(3);
    harness.put(1, client_put("x"));
    harness.commit_all();
    let first = harness.take_writes();
    let header = ReplyHeader { epoch: LayoutId::new(1, 2), ..header(ReplicaStatus::DoneSynced) };
    let reply = WriteReply {
        header,
        position: gramme_quorum::ReplicaPosition::default(),
        superseded: Vec::new(),
        object: bytes::Bytes::new().into(),
        missing_layers: Vec::new(),
    };
    harness.step(Input::Message { from: B, id: first[0].1, message: PeerMessage::WriteReply(reply) });
    assert!(harness.replies.is_empty(), "{:?}", harness.replies);
}

/// An owner stops requesting a full sync from a former owner that has dropped the partition after the other
/// two owners drained it.
#[test]
fn full_sync_stops_after_former_owner_drops_data() {
    let mut harness = harness(4);
    harness.connect();
    let layout = gramme_ring::Layout::clone(&harness.replica.layout());
    let partition = layout
        .partitions()
        .find(|id| layout.is_any_owner(*id, LOCAL_ID) && !layout.is_any_owner(*id, NodeId(4)))
        .expect("one");
    let former = NodeId(4);
    let header = RequestHeader { partition, ..harness.header() };
    let message = PeerMessage::Drain(gramme_wire::peer::Drain { header });
    harness.step(Input::Message { from: former, id: RequestId(9), message });
    let mut request_times = Vec::new();
    let mut failed = 0;
    // The former owner no longer reports the partition.
    harness.drive(600_000_000, |harness, to, message| match message {
        PeerMessage::Roots(roots) if to == former => {
            if roots.seen_set_partitions.contains(&partition) {
                request_times.push(harness.now);
            }
            Some(PeerMessage::RootsReply(gramme_wire::peer::RootsReply {
                is_same: true,
                roots: Vec::new(),
                ineligible: Vec::new(),
                seen: Vec::new(),
                fenced: LayoutId::new(1, 1),
            }))
        }
        PeerMessage::Drain(_) => {
            failed += 1;
            None
        }
        _ => None,
    });
    assert!(
        request_times.last().is_none_or(|at| *at < 60_000_000),
        "requested {} times, last at {:?}",
        request_times.len(),
        request_times.last()
    );
}

/// A full sync is aborted if its transfer is canceled and restarted, because the rows that it had fetched
/// were dropped.
#[test]
#[expect(clippy::too_many_lines, reason = "one interleaving, with the table of its peers' replies")]
fn full_sync_aborts_when_partition_is_dropped() {
    use crate::peers::*;
    use gramme_wire::peer::*;
    let mut harness = harness(4);
    harness.connect();
    let partition = harness.partition();
    let late_key = harness.key_in_other_leaf();
    let rest: Vec<NodeId> = [2, 3, 4].map(NodeId).to_vec();
    let first = Dot::new(Actor(50), 1);
    let second = Dot::new(Actor(50), 2);
    let leaves_of = |key: &gramme_object::Key| leaf_of(key, partition);
    let other = RangeDigest { count: 9, sum: 1 };
    let mut held: Option<(NodeId, RequestId, u64)> = None;
    let mut drains = 0;
    let respond = |held: &mut Option<(NodeId, RequestId, u64)>,
                   drains: &mut usize,
                   harness: &Harness,
                   to,
                   id,
                   message: &PeerMessage| {
        Some(match message {
            PeerMessage::Drain(_) => {
                *drains += 1;
                PeerMessage::DrainReply(DrainReply { header: header(ReplicaStatus::DoneSynced) })
            }
            PeerMessage::Roots(roots) => PeerMessage::RootsReply(RootsReply {
                is_same: false,
                roots: vec![(partition, other)],
                ineligible: Vec::new(),
                seen: roots
                    .seen_set_partitions
                    .iter()
                    .map(|&partition| PartitionSeenSet {
                        partition,
                        disk_id: 0,
                        dots: seen_up_to(Actor(50), 2),
                        epoch: Default::default(),
                        ballots: Default::default(),
                    })
                    .collect(),
                fenced: harness.replica.layout().id(),
            }),
            PeerMessage::Leaves(_) => {
                let mut leaves = vec![(leaves_of(&key()), other), (leaves_of(&late_key), other)];
                leaves.sort_unstable_by_key(|(leaf, _)| *leaf);
                PeerMessage::LeavesReply(LeavesReply {
                    leaves: vec![PartitionLeaves { partition, disk_id: 0, leaves }],
                })
            }
            PeerMessage::CompareRange(range) => {
                let at = PARTITIONER.hash(key().as_bytes()).0;
                if !(range.first..=range.last).contains(&at) {
                    *held = Some((to, id, range.last));
                    return None;
                }
                PeerMessage::CompareRangeReply(CompareRangeReply {
                    has_omissions: false,
                    last_key: None,
                    header: header(ReplicaStatus::DoneSynced),
                    objects: vec![(key(), value(first).encode().into())],
                    missing_keys: Vec::new(),
                    through: range.last,
                    is_corrupt: false,
                })
            }
            _ => return None,
        })
    };
    let mut run = |harness: &mut Harness, micros: u64| {
        let deadline = harness.now + micros;
        while harness.now < deadline {
            while !harness.sent.is_empty() {
                for (to, id, message) in std::mem::take(&mut harness.sent) {
                    if let Some(message) = respond(&mut held, &mut drains, harness, to, id, &message) {
                        harness.step(Input::Message { from: to, id, message });
                    }
                }
                harness.commit_all();
            }
            harness.now = harness.timer.clamp(harness.now + 1, harness.now + 100_000);
            harness.step(Input::Timer);
            harness.commit_all();
        }
        held
    };
    let apply_change = |harness: &mut Harness, step: PartitionChange| {
        let next = harness.layout_after(vec![(partition.prefix, step)]);
        harness.receive_layout(B, next);
        harness.commit_all();
    };
    if harness.replica.layout().is_any_owner(partition, LOCAL_ID) {
        for step in [PartitionChange::Start(rest.clone()), PartitionChange::Advance, PartitionChange::Advance]
        {
            apply_change(&mut harness, step);
        }
        run(&mut harness, 1_000_000);
    }
    // The node becomes a new owner and fetches the first leaf.
    apply_change(&mut harness, PartitionChange::Start(vec![LOCAL_ID, NodeId(2), NodeId(3)]));
    for node in 2..=4 {
        harness.receive_heartbeat(NodeId(node), None, WALL_CLOCK_US + harness.now);
    }
    let stuck = run(&mut harness, 3_000_000);
    let stuck = stuck.expect("the second leaf is in flight");
    assert!(harness.objects.contains_key(&key()), "the first leaf is stored");
    // Cancel the transfer, let the node drop the data, and restart the transfer.
    apply_change(&mut harness, PartitionChange::Cancel);
    run(&mut harness, 1_000_000);
    assert!(!harness.objects.contains_key(&key()), "the first leaf is dropped");
    apply_change(&mut harness, PartitionChange::Start(vec![LOCAL_ID, NodeId(2), NodeId(3)]));
    let (from, id, through) = stuck;
    let reply = PeerMessage::CompareRangeReply(CompareRangeReply {
        has_omissions: false,
        last_key: None,
        header: header(ReplicaStatus::DoneSynced),
        objects: vec![(late_key.clone(), value(second).encode().into())],
        missing_keys: Vec::new(),
        through,
        is_corrupt: false,
    });
    harness.step(Input::Message { from, id, message: reply });
    harness.commit_all();
    // The row of the first leaf arrives again.
    harness.sent.clear();
    let request = RequestHeader { epoch: harness.replica.layout().epoch(partition), ..harness.header() };
    let repair = Repair {
        header: request,
        key: key(),
        position: gramme_quorum::ReplicaPosition::default(),
        object: value(first).encode().into(),
    };
    harness.step(Input::Message { from: B, id: RequestId(99), message: PeerMessage::Repair(repair) });
    harness.commit_all();
    let status = harness.sent.iter().find_map(|(_, id, message)| match message {
        PeerMessage::WriteReply(reply) if *id == RequestId(99) => Some(reply.header.status),
        _ => None,
    });
    let stored = harness.objects.get(&key()).cloned().unwrap_or_default();
    let live = Object::decode(&stored).map(|object| object.versions().len());
    assert_eq!(
        status,
        Some(ReplicaStatus::DoneSynced),
        "the row was rejected as superseded; local live versions: {live:?}"
    );
}

/// The end of a full sync from before the partition was dropped must not stop a later sync from recording the
/// versions that arrive late.
#[test]
fn full_sync_of_dropped_partition_does_not_affect_later_sync() {
    let mut harness = harness(4);
    harness.connect();
    let partition = harness.partition();
    let apply_change = |harness: &mut Harness, step: PartitionChange| {
        let next = harness.layout_after(vec![(partition.prefix, step)]);
        harness.receive_layout(B, next);
        harness.commit_all();
    };
    // Advances time, and returns the full syncs that start. Their requests remain unanswered.
    let run = |harness: &mut Harness| {
        let deadline = harness.now + 2 * SECOND;
        let mut syncs = Vec::new();
        for node in 2..=4 {
            harness.receive_heartbeat(NodeId(node), None, WALL_CLOCK_US + harness.now);
        }
        while harness.now < deadline {
            harness.now = harness.timer.clamp(harness.now + 1, harness.now + SECOND / 10);
            harness.step(Input::Timer);
            harness.commit_all();
            for (from, id, message) in std::mem::take(&mut harness.sent) {
                let message = match message {
                    PeerMessage::Roots(roots) if roots.seen_set_partitions.is_empty() => {
                        same_roots_reply(&roots, &SeenSet::new())
                    }
                    PeerMessage::Drain(_) => {
                        PeerMessage::DrainReply(DrainReply { header: header(ReplicaStatus::DoneSynced) })
                    }
                    PeerMessage::Roots(roots) => {
                        syncs.push((from, id, roots));
                        continue;
                    }
                    _ => continue,
                };
                harness.step(Input::Message { from, id, message });
            }
        }
        syncs
    };
    transfer_away(&mut harness, partition);
    run(&mut harness);
    apply_change(&mut harness, PartitionChange::Start(vec![LOCAL_ID, C, NodeId(4)]));
    let earlier = run(&mut harness);
    assert_eq!(earlier.iter().map(|(from, ..)| *from).collect::<Vec<_>>(), [B]);
    let dropped = harness.replica.stats().partitions_dropped;
    apply_change(&mut harness, PartitionChange::Cancel);
    run(&mut harness);
    assert_eq!(harness.replica.stats().partitions_dropped, dropped + 1);
    apply_change(&mut harness, PartitionChange::Start(vec![LOCAL_ID, B, NodeId(4)]));
    let (from, id, roots) = run(&mut harness).into_iter().find(|(from, ..)| *from == C).expect("a full sync");
    // End all other syncs, including the earlier one.
    for node in [B, NodeId(4)] {
        harness.step(Input::PeerDown(node));
    }

    let repair = |harness: &mut Harness, counter| {
        let header = RequestHeader { epoch: harness.replica.layout().epoch(partition), ..harness.header() };
        let object = value(Dot::new(Actor(50), counter)).encode().into();
        let repair = Repair { header, key: key(), position: Default::default(), object };
        let message = PeerMessage::Repair(repair);
        harness.step(Input::Message { from: NodeId(4), id: RequestId(counter), message });
        harness.commit_all();
    };
    repair(&mut harness, 1);
    harness.step(Input::Message { from, id, message: same_roots_reply(&roots, &seen_up_to(Actor(50), 2)) });
    repair(&mut harness, 2);
    let stored = Object::decode(&harness.objects[&key()]).expect("an object");
    assert_eq!(
        stored.versions().len(),
        2,
        "the seen-set was adopted although one of its versions arrived late"
    );
}

/// Actor epochs keep increasing after a disk loss, although peers store only the start time of a run and not
/// the actor epochs that later layouts began.
#[test]
fn actor_epochs_increase_across_disk_loss() {
    let mut before = harness(8);
    let layout = gramme_ring::Layout::clone(&before.replica.layout());
    let foreign: Vec<_> = layout.partitions().filter(|id| !layout.is_any_owner(*id, LOCAL_ID)).collect();
    let mut keys = (0..).map(|n| Key::new("default", "b", format!("x{n}")).expect("valid"));
    let key = keys.find(|key| before.partition_of(key) == foreign[0]).expect("a key");
    for some in [&foreign[1..], &foreign[..1]] {
        let begin = |id: &PartitionId| {
            let rest = layout.read_owners(*id).skip(1);
            (id.prefix, PartitionChange::Start(std::iter::once(LOCAL_ID).chain(rest).collect()))
        };
        let next = before.layout_after(some.iter().map(begin).collect());
        before.receive_layout(B, next);
        before.commit_all();
    }
    let epoch_start = |harness: &mut Harness| {
        harness.sent.clear();
        let read =
            Read { header: harness.header_for(&key), key: key.clone(), omit_above_bytes: 0, extras: None };
        harness.step(Input::Message { from: B, id: RequestId(8), message: PeerMessage::Read(read) });
        let epoch_start = harness.sent.iter().find_map(|(.., message)| match message {
            PeerMessage::ReadReply(reply) => Some(reply.header.actor_epoch.started_at_us),
            _ => None,
        });
        epoch_start.expect("a reply")
    };
    let old = epoch_start(&mut before);
    let heartbeat = before.sent_heartbeat(B);
    let mut after = start_harness(8, StoredState::default(), LIMITS);
    after.receive_heartbeat(B, Some(before.signed_position(&heartbeat, 100)), WALL_CLOCK_US);
    after.receive_layout(B, gramme_ring::Layout::clone(&before.replica.layout()));
    after.commit_all();
    assert!(epoch_start(&mut after) > old);
}

/// A restarted former owner still hands off tombstone rows that have no versions. Otherwise those rows would
/// never be dropped.
#[test]
fn restarted_former_owner_still_transfers_empty_rows() {
    let mut before = harness(4);
    let partition = before.partition();
    let dot = Dot::new(Actor(2), 1);
    put_row(&mut before, &key(), &value(dot).filter_versions(|_| false), RequestId(1));
    transfer_away(&mut before, partition);
    assert_eq!(has_pending_handoff(&mut before), Some(true));
    let mut reopened = start_harness(4, before.disk.clone(), LIMITS);
    assert_eq!(has_pending_handoff(&mut reopened), Some(true));
}

/// A peer with an empty replica and an outdated layout would otherwise adopt the seen-set without the rows, and
/// then treat them as superseded.
#[test]
fn former_owner_sends_merkle_root_with_seen_set() {
    let mut harness = harness(4);
    let partition = harness.partition();
    put_row(&mut harness, &key(), &value(Dot::new(Actor(2), 1)), RequestId(1));
    transfer_away(&mut harness, partition);
    let digest = gramme_repair::combined_digest(&[]);
    let roots = Roots {
        digest,
        seen_set_partitions: vec![partition],
        shard_range: PartitionId { prefix: 0, depth: 0 },
    };
    harness.step(Input::Message { from: B, id: RequestId(9), message: PeerMessage::Roots(roots) });
    harness.commit_all();
    let reply = harness.sent.iter().find_map(|(.., message)| match message {
        PeerMessage::RootsReply(reply) => Some(reply),
        _ => None,
    });
    let reply = reply.expect("a reply");
    assert_eq!((reply.is_same, reply.seen.len()), (false, 1));
    assert!(reply.roots.iter().any(|(id, root)| *id == partition && root.count == 1), "{reply:?}");
}

/// A node reports a layout only once the layout is durable. A crash would otherwise restore the earlier
/// layout and admit requests of earlier epochs.
#[test]
fn layout_is_reported_only_after_it_is_durable() {
    let mut harness = harness(4);
    let reported_layout = |harness: &mut Harness| {
        harness.sent.clear();
        let request = GetProgress { layout: harness.replica.layout().id(), awaits_puts: false };
        harness.step(Input::Message {
            from: B,
            id: RequestId(77),
            message: PeerMessage::GetProgress(request),
        });
        // The reply waits for the state that it reports, not for later commits.
        harness.commit_all();
        harness.sent.iter().find_map(|(.., message)| match message {
            PeerMessage::Progress(progress) => Some(progress.layout),
            _ => None,
        })
    };
    let before = harness.replica.layout().id();
    let partition = harness.partition();
    let next = harness.layout_with_rotated_owners(partition);
    let after = next.id();
    harness.receive_layout(B, next);
    assert_eq!(reported_layout(&mut harness), Some(before));
    assert_eq!(reported_layout(&mut harness), Some(after));
}

/// A drained former owner drops all rows, even though deleted rows in the storage engine can make a scan page
/// empty before the end.
#[test]
fn former_owner_drops_all_rows_once_drained() {
    let mut harness = harness(4);
    harness.connect();
    let partition = harness.partition();
    let keys = (0..).map(|number| Key::new("default", "b", format!("k{number}")).expect("valid"));
    let keys: Vec<Key> = keys.filter(|key| harness.partition_of(key) == partition).take(300).collect();
    for (number, key) in (1..).zip(&keys) {
        put_row(&mut harness, key, &value(Dot::new(Actor(2), number)), RequestId(number));
    }
    assert_eq!((harness.objects.len(), harness.replica.stats().keys), (300, 300));
    transfer_away(&mut harness, partition);
    harness.drive(3 * SECOND, |_, _, message| {
        let reply = DrainReply { header: header(ReplicaStatus::DoneSynced) };
        matches!(message, PeerMessage::Drain(_)).then_some(PeerMessage::DrainReply(reply))
    });
    assert_eq!((harness.objects.len(), harness.replica.stats().keys), (0, 0));
    assert_eq!(harness.replica.stats().object_bytes, 0);
}

/// Startup drops leftover rows of partitions that the node does not own. If such a partition returned, the
/// rows would be treated as its data.
#[test]
fn startup_drops_leftover_rows_of_unowned_partitions() {
    let mut before = harness(4);
    let partition = before.partition();
    transfer_away(&mut before, partition);
    let mut after = start_harness(4, before.disk.clone(), LIMITS);
    after.objects.insert(key(), value(Dot::new(Actor(2), 1)).encode().into());
    assert_eq!(has_pending_handoff(&mut after), Some(true), "the node scans for leftover rows first");
    after.drive(SECOND, |_, _, _| None);
    assert!(after.objects.is_empty());
    let mut reopened = start_harness(4, after.disk.clone(), LIMITS);
    assert_eq!(has_pending_handoff(&mut reopened), Some(false), "the scan runs only once");
}

#[test]
fn departing_node_delays_its_removal_for_requests_up_to_handover_timeout() {
    let members = Vec::from_iter((1..=4).map(|id| Member::new(NodeId(id))));
    let layout = gramme_ring::Layout::new(1, 3, 3, members, &[1, 2, 3].repeat(8)).expect("a valid layout");
    let mut harness = start_with_layout(layout.clone(), StoredState::default());
    harness.verify_startup();
    harness.drive(SECOND, |_, _, _| None);
    let roster = Some(Roster { leaving: vec![LOCAL_ID], ..layout.roster().clone() });
    let leaving = layout.apply(&LayoutDelta { roster, ..layout.empty_delta() }).expect("a valid delta");
    harness.receive_layout(B, leaving);
    harness.commit_all();
    assert_eq!(has_pending_handoff(&mut harness), Some(true), "the clients have not been sent away");
    harness.now += 3 * SECOND;
    assert_eq!(has_pending_handoff(&mut harness), Some(false), "an idle node does not wait longer");

    harness.connect();
    let options = GetOptions { timeout_ms: 60_000, ..GetOptions::default() };
    let request = ClientRequest::Get(ClientGet::new(key(), options));
    harness.step(Input::Client { request_id: ClientRequestId(1), request });
    assert_eq!(has_pending_handoff(&mut harness), Some(true), "a request is in progress");
    harness.now += 8 * SECOND;
    assert_eq!((has_pending_handoff(&mut harness), harness.replica.requests_in_flight()), (Some(false), 1));
}

/// The other members may have missed the decision, and need this node's vote or reply to learn it.
#[test]
fn leaving_node_exits_only_once_another_member_has_removed_it() {
    let members = Vec::from_iter((1..=4).map(|id| Member::new(NodeId(id))));
    let layout = gramme_ring::Layout::new(1, 3, 3, members, &[1, 2, 3].repeat(8)).expect("a valid layout");
    let mut harness = start_with_layout(layout.clone(), StoredState::default());
    harness.verify_startup();
    let roster = Some(Roster { leaving: vec![LOCAL_ID], ..layout.roster().clone() });
    let leaving = layout.apply(&LayoutDelta { roster, ..layout.empty_delta() }).expect("a valid delta");
    harness.receive_layout(B, leaving.clone());
    let roster = Some(leaving.roster().without(&[LOCAL_ID].into()));
    let removal = LayoutDelta { roster, ..leaving.empty_delta() };
    let decided = Message::Decided(removal.to_bytes());
    receive_paxos(&mut harness, decided.clone());
    assert_eq!(receive_paxos(&mut harness, Message::Prepare(Ballot { round: 1, node: B })), [decided]);

    let layout = leaving.apply(&removal).expect("a valid delta");
    let message = PeerMessage::NewLayout(Box::new(NewLayout { layout }));
    let now = Now { monotonic: Instant(harness.now), wall_clock_us: WALL_CLOCK_US };
    let mut effects = Vec::new();
    harness.replica.lock_shard(0).step(
        now,
        Input::Message { from: B, id: RequestId(0), message },
        &mut effects,
    );
    assert!(matches!(effects[..], [Effect::Removed { is_force_removed: false }]), "{effects:?}");
}

/// Completes a transfer of `partition` to the other three nodes.
pub(crate) fn transfer_away(harness: &mut Harness, partition: PartitionId) {
    for next in [
        PartitionChange::Start((2..=4).map(NodeId).collect()),
        PartitionChange::Advance,
        PartitionChange::Advance,
    ] {
        let layout = harness.layout_after(vec![(partition.prefix, next)]);
        harness.receive_layout(B, layout);
        harness.commit_all();
    }
}

/// Returns whether the node reports that it holds data for partitions that it does not own.
fn has_pending_handoff(harness: &mut Harness) -> Option<bool> {
    harness.sent.clear();
    let request = GetProgress { layout: harness.replica.layout().id(), awaits_puts: false };
    harness.step(Input::Message { from: B, id: RequestId(77), message: PeerMessage::GetProgress(request) });
    harness.commit_all();
    harness.sent.iter().find_map(|(.., message)| match message {
        PeerMessage::Progress(progress) => Some(progress.has_pending_handoff),
        _ => None,
    })
}

/// A node that regains a partition while dropping its last rows, and crashes before that is durable, can
/// serve the partition after a restart.
#[test]
fn partition_regained_while_dropping_is_usable_after_restart() {
    let mut harness = harness(4);
    harness.connect();
    let partition = harness.partition();
    transfer_away(&mut harness, partition);
    harness.now += 300_000;
    harness.step(Input::Timer);
    for (from, id, message) in std::mem::take(&mut harness.sent) {
        if matches!(message, PeerMessage::Drain(_)) {
            let reply = DrainReply { header: header(ReplicaStatus::DoneSynced) };
            harness.step(Input::Message { from, id, message: PeerMessage::DrainReply(reply) });
        }
    }
    let back = harness.layout_with_move(partition, vec![LOCAL_ID, B, C]);
    harness.receive_layout(B, back);
    harness.commit_all();
    let mut reopened = start_harness(4, harness.disk.clone(), LIMITS);
    reopened.verify_startup();
    reopened.connect();
    reopened.drive(3 * SECOND, |_, _, _| None);
    reopened.sent.clear();
    let epoch = reopened.replica.layout().epoch(partition);
    let header = RequestHeader { epoch, ..reopened.header_for(&key()) };
    let read = Read { header, key: key(), omit_above_bytes: 0, extras: None };
    reopened.step(Input::Message { from: B, id: RequestId(8), message: PeerMessage::Read(read) });
    let status = reopened.sent.iter().find_map(|(.., message)| match message {
        PeerMessage::ReadReply(reply) => Some(reply.header.status),
        _ => None,
    });
    assert!(status.is_some_and(|status| status != ReplicaStatus::Overloaded), "{status:?}");
}

/// Advances time by `micros` while B, an old owner, reports `leaves` differing leaves and replies to range
/// requests with the status from `range`.
fn transfer_from_b(
    harness: &mut Harness,
    micros: u64,
    leaves: u32,
    mut range: impl FnMut() -> Option<ReplicaStatus>,
) {
    let partition = harness.partition();
    let other = RangeDigest { count: 9, sum: 1 };
    harness.drive(micros, |harness, to, message| {
        Some(match message {
            PeerMessage::Roots(roots) => {
                let seen = |&partition: &_| PartitionSeenSet {
                    partition,
                    disk_id: 0,
                    dots: SeenSet::new(),
                    epoch: Default::default(),
                    ballots: Default::default(),
                };
                PeerMessage::RootsReply(RootsReply {
                    is_same: false,
                    roots: if to == B { vec![(partition, other)] } else { Vec::new() },
                    ineligible: Vec::new(),
                    seen: roots.seen_set_partitions.iter().map(seen).collect(),
                    fenced: harness.replica.layout().id(),
                })
            }
            PeerMessage::Leaves(_) => {
                let leaves = (0..leaves).map(|leaf| (leaf, other)).collect();
                let leaves = vec![PartitionLeaves { partition, disk_id: 0, leaves }];
                PeerMessage::LeavesReply(LeavesReply { leaves })
            }
            PeerMessage::CompareRange(request) => PeerMessage::CompareRangeReply(CompareRangeReply {
                has_omissions: false,
                last_key: None,
                header: header(range()?),
                objects: Vec::new(),
                missing_keys: Vec::new(),
                through: request.last,
                is_corrupt: false,
            }),
            _ => return None,
        })
    });
}

/// A transfer waits for an old owner with a read error, because its unsent leaves may hold writes that only
/// that owner acknowledged.
#[test]
fn transfer_waits_for_old_owner_with_read_error_unless_it_is_degraded() {
    let mut harness = harness(3);
    harness.connect();
    let partition = harness.partition();
    for next in [
        PartitionChange::Start(vec![B, C]),
        PartitionChange::Advance,
        PartitionChange::Advance,
        PartitionChange::Start(vec![LOCAL_ID, C]),
    ] {
        let layout = harness.layout_after(vec![(partition.prefix, next)]);
        harness.receive_layout(B, layout);
        harness.commit_all();
    }
    let mut statuses = vec![ReplicaStatus::DiskError];
    // Keep this short, or B would be marked down.
    transfer_from_b(&mut harness, SECOND, 2, || statuses.pop());
    assert!(statuses.is_empty());
    assert_eq!(completed_transfers(&mut harness), Some(Vec::new()));
    // This ends before B would be abandoned for its read error.
    for _ in 0..80 {
        harness.step(Input::PeerUp(B));
        harness.step(Input::PeerUp(C));
        harness.degrade_peer(B);
        harness.commit_all();
        harness.now += SECOND / 4;
        harness.step(Input::Timer);
        for (to, id, message) in std::mem::take(&mut harness.sent) {
            if let (C, PeerMessage::Roots(roots)) = (to, message)
                && let PeerMessage::RootsReply(mut reply) = same_roots_reply(&roots, &SeenSet::new())
            {
                reply.fenced = harness.replica.layout().id();
                harness.step(Input::Message { from: C, id, message: PeerMessage::RootsReply(reply) });
            }
        }
    }
    assert_eq!(completed_transfers(&mut harness), Some(vec![partition]));
}

fn completed_transfers(harness: &mut Harness) -> Option<Vec<gramme_ring::PartitionId>> {
    harness.sent.clear();
    let request = GetProgress { layout: harness.replica.layout().id(), awaits_puts: false };
    harness.step(Input::Message { from: B, id: RequestId(77), message: PeerMessage::GetProgress(request) });
    harness.commit_all();
    harness.sent.iter().find_map(|(.., message)| match message {
        PeerMessage::Progress(progress) => Some(progress.complete.clone()),
        _ => None,
    })
}

#[test]
fn transfer_retries_sole_source_after_read_error() {
    let mut harness = harness(3);
    harness.connect();
    let partition = harness.partition();
    for next in [
        PartitionChange::Start(vec![B]),
        PartitionChange::Advance,
        PartitionChange::Advance,
        PartitionChange::Start(vec![B, LOCAL_ID]),
    ] {
        let layout = harness.layout_after(vec![(partition.prefix, next)]);
        harness.receive_layout(B, layout);
        harness.commit_all();
    }
    let mut request_count = 0;
    transfer_from_b(&mut harness, 60 * SECOND, 1, || {
        request_count += 1;
        Some(if request_count == 1 { ReplicaStatus::DiskError } else { ReplicaStatus::DoneSynced })
    });
    assert!(request_count > 1);
}

/// While N changes from three to one, a quorum of owners is still two, because the change may be canceled and
/// reads would then use two of three.
#[test]
fn owner_quorum_is_counted_over_larger_n_while_n_changes() {
    let mut harness = harness(4);
    let partition = harness.partition();
    let layout = gramme_ring::Layout::clone(&harness.replica.layout());
    let other = (2..=4).map(NodeId).find(|node| !layout.is_any_owner(partition, *node)).expect("one");
    harness.step(Input::PeerUp(other));
    let changes = vec![(partition.prefix, PartitionChange::Start(vec![LOCAL_ID]))];
    let step = LayoutDelta { replicas: 1, changes, ..layout.empty_delta() };
    harness.receive_layout(B, layout.apply(&step).expect("the delta should apply"));
    harness.commit_all();
    harness.sent.clear();
    harness
        .put(1, ClientPut { options: PutOptions { pw: Quorum::Majority, ..options() }, ..client_put("x") });
    harness.commit_all();
    let fallback_write = harness.take_writes().into_iter().find(|(to, ..)| *to == other);
    if let Some((_, id, _)) = fallback_write {
        harness.acknowledge(other, id, ReplicaStatus::DoneSynced);
    }
    assert!(harness.replies.is_empty(), "one owner of three is not a quorum: {:?}", harness.replies);
}

/// During a transfer, `OneOfN` durability needs one synced replica in each owner set, and the coordinator
/// belongs to only one set.
#[test]
fn owner_set_without_coordinator_needs_own_synced_replica() {
    let mut harness = harness(4);
    let patch = PropertiesPatch { durability: Some(BucketDurability::OneOfN), ..PropertiesPatch::default() };
    let scope = Harness::scope("b");
    let change = PropertiesChange::Set(patch);
    let request = ClientRequest::SetProperties { scope, change, timeout_ms: 1_000 };
    harness.step(Input::Client { request_id: ClientRequestId(1), request });
    harness.commit_all();
    let partition = harness.partition();
    let moved = harness.layout_with_move(partition, (2..=4).map(NodeId).collect());
    for is_moving in [false, true] {
        harness.sent.clear();
        harness.put(u64::from(is_moving) + 10, client_put("x"));
        let durability = if is_moving { Durability::Synced } else { Durability::Buffered };
        let writes = harness.take_writes();
        assert!(!writes.is_empty() && writes.iter().all(|(.., write)| write.durability == durability));
        harness.receive_layout(B, moved.clone());
        harness.commit_all();
    }
}

/// A layout that omits a known member is rejected even if its ID is higher. A node that adopted the layout
/// would transfer its data and drop it.
#[test]
fn layout_omitting_known_member_is_rejected() {
    let harness = harness(3);
    let before = gramme_ring::Layout::clone(&harness.replica.layout());
    // An operator committed five plans on an initial member that was started with an empty disk.
    let alone = gramme_ring::Layout::clone(&crate::harness::harness(1).replica.layout());
    let alone =
        (0..5).fold(alone, |alone, _| alone.apply(&alone.empty_delta()).expect("the delta should apply"));
    let mut effects = Vec::new();
    let now = Now { monotonic: Instant(harness.now), wall_clock_us: WALL_CLOCK_US };
    let message = PeerMessage::NewLayout(Box::new(NewLayout { layout: alone }));
    harness.replica.lock_shard(0).step(
        now,
        Input::Message { from: B, id: RequestId(0), message },
        &mut effects,
    );
    assert!(matches!(effects[..], [Effect::SplitBrain]), "{effects:?}");
    assert_eq!(*harness.replica.layout(), before);
}
