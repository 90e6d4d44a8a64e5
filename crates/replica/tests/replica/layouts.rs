//! Other owners come into force while requests, listings and exchanges are under way.

use gramme_api::{
    BucketDurability, ClientPut, ClientRequest, PropertiesChange, PropertiesPatch, Response, Space,
};
use gramme_object::{Key, Object};
use gramme_quorum::Threshold;
use gramme_ring::change::{Move, Step};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Effect, Input, Instant, Now, Recovered, RequestId, Ticket};
use gramme_vclock::{Actor, Dot, SeenSet};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    AskProgress, Durability, LeavesReply, NewLayout, PartitionLeaves, RangeReply, Read, ReplyHeader,
    RequestHeader, RootsReply, Seen, Status, Sum, TakeOverReply, WriteReply,
};

use crate::harness::*;
use crate::peers::{SECOND, put_row, value};

/// A fallback coordinates two puts of one key, none of which has read the other; between them the partition's first slot has
/// another owner. Its second state must not cover its first version, which is in no state that it goes with.
#[test]
fn fallback_keeps_its_own_version_when_first_slot_changes() {
    let (mut bench, key, others) = without_owners();
    let put = ClientPut {
        key: key.clone(),
        options: PutOptions { w: Threshold::One, ..options() },
        ..client_put("x")
    };
    bench.sent.clear();
    bench.put(1, put.clone());
    let first = bench.writes().pop().expect("a write").2.dot;
    bench.commit_all();
    assert!(matches!(bench.answer(), Response::Put(Ok(_))), "acknowledged");
    let partition = bench.partition_of(&key);
    let joining = bench.turned(partition);
    bench.tell_layout(others[0], joining);
    bench.commit_all();
    let leaving = bench.after(vec![(partition.prefix, Move::Next)]);
    bench.tell_layout(others[0], leaving);
    bench.commit_all();
    bench.sent.clear();
    bench.put(2, put);
    let write = bench.writes().pop().expect("a write").2;
    let object = Object::decode(&write.object).expect("an object");
    let is_lost = object.context().covers(first) && !object.versions().is_live(first);
    assert!(!is_lost, "{:?} of {} hints covers the acknowledged {first:?}", write.dot, bench.hints.len());
}

/// A put that a fallback coordinates; while its key is read the fallback becomes an owner.
#[test]
fn put_of_fallback_that_becomes_owner_is_stored_as_own_data() {
    let (mut bench, key, others) = without_owners();
    let owners = bench.owners_of(&key);
    bench.stuck = vec![key.clone()];
    bench.sent.clear();
    bench.put(1, ClientPut { key: key.clone(), ..client_put("x") });
    assert_eq!(bench.waiting.len(), 1);
    let partition = bench.partition_of(&key);
    let joining = bench.moved(partition, vec![ME, owners[1], owners[2]]);
    bench.tell_layout(others[0], joining);
    bench.commit_all();
    bench.stuck.clear();
    bench.sent.clear();
    bench.end_loads();
    bench.commit_all();
    for (to, id, _) in bench.writes() {
        // One old owner and one who stands in for another.
        if to == owners[1] || others.contains(&to) {
            let header = ReplyHeader { epoch: Rank::new(1, 2), ..header(Status::DoneSynced) };
            let reply = WriteReply {
                header,
                seat: gramme_quorum::Seat::default(),
                covered: Vec::new(),
                object: bytes::Bytes::new(),
            };
            bench.step(Input::Message { from: to, id, message: PeerMessage::WriteReply(reply) });
        }
    }
    bench.commit_all();
    let response = bench.answer();
    let Response::Put(Ok(stored)) = response else { panic!("{response:?}") };
    let kept: Vec<Space> = bench.hints.keys().map(|place| place.space).collect();
    assert!(
        bench.objects.contains_key(&key),
        "acknowledged with {:?}, this owner among them, and it has it in {kept:?} alone",
        stored.receipt
    );
}

/// The same, and this node is a former owner that gets the partition back, with a version of its own in it.
#[test]
fn returning_owner_keeps_its_own_version_in_fallback_put() {
    let mut bench = bench(8);
    bench.connect();
    let owners = bench.owners_of(&key());
    let others: Vec<_> = (2..=8).map(NodeId).filter(|node| !owners.contains(node)).collect();
    bench.put(1, ClientPut { options: PutOptions { w: Threshold::One, ..options() }, ..client_put("x") });
    let first = bench.writes().pop().expect("a write").2.dot;
    bench.commit_all();
    assert!(matches!(bench.answer(), Response::Put(Ok(_))), "acknowledged");
    // It hands the partition over to another.
    let partition = bench.partition();
    let to: Vec<_> = owners.iter().map(|&owner| if owner == ME { others[0] } else { owner }).collect();
    for step in [Move::Begin(to.clone()), Move::Next, Move::Next] {
        let next = bench.after(vec![(partition.prefix, step)]);
        bench.tell_layout(others[1], next);
        bench.commit_all();
    }
    // The owners are gone, and it stands in.
    to.iter().for_each(|owner| bench.step(Input::PeerDown(*owner)));
    bench.stuck = vec![key()];
    bench.sent.clear();
    bench.put(2, ClientPut { options: PutOptions { w: Threshold::One, ..options() }, ..client_put("y") });
    assert_eq!(bench.waiting.len(), 1);
    // It is to have it back.
    let back = bench.moved(partition, owners.clone());
    bench.stuck.clear();
    bench.sent.clear();
    bench.tell_layout(others[1], back);
    bench.end_loads();
    bench.commit_all();
    bench.end_loads();
    let write = bench.writes().pop().expect("a write").2;
    let object = Object::decode(&write.object).expect("an object");
    let is_lost = object.context().covers(first) && !object.versions().is_live(first);
    assert!(!is_lost, "{:?} covers the acknowledged {first:?}", write.dot);
}

/// What was admitted before the fence and is merged after it is acknowledged under the later epoch: a copy may have been
/// made meanwhile.
#[test]
fn write_merged_after_fence_is_acknowledged_at_new_epoch() {
    let mut bench = bench(4);
    bench.connect();
    let owners = bench.owners_of(&key());
    assert!(owners.contains(&ME));
    let new = (2..=4).map(NodeId).find(|node| !owners.contains(node)).expect("another");
    bench.stuck = vec![key()];
    let from = owners.iter().copied().find(|owner| *owner != ME).expect("another");
    bench.value_from(from, Dot::new(Actor(9), 1));
    assert_eq!(bench.waiting.len(), 1);
    let to: Vec<_> = owners.iter().map(|&owner| if owner == from { new } else { owner }).collect();
    let joining = bench.moved(bench.partition(), to);
    bench.tell_layout(new, joining);
    // Fenced: from here on a new owner copies what is here, which is nothing.
    bench.commit_all();
    assert!(!bench.objects.contains_key(&key()));
    bench.stuck.clear();
    bench.sent.clear();
    bench.end_loads();
    bench.commit_all();
    let epoch = bench.sent.iter().find_map(|(.., message)| match message {
        PeerMessage::WriteReply(reply) => Some(reply.header.epoch),
        _ => None,
    });
    assert_eq!(epoch, Some(Rank::new(1, 2)));
}

/// Its coordinator, which does not know of the later epoch, must not count it.
#[test]
fn acknowledgement_of_later_epoch_does_not_count() {
    let mut bench = bench(3);
    bench.put(1, client_put("x"));
    bench.commit_all();
    let first = bench.writes();
    let header = ReplyHeader { epoch: Rank::new(1, 2), ..header(Status::DoneSynced) };
    let reply = WriteReply {
        header,
        seat: gramme_quorum::Seat::default(),
        covered: Vec::new(),
        object: bytes::Bytes::new(),
    };
    bench.step(Input::Message { from: B, id: first[0].1, message: PeerMessage::WriteReply(reply) });
    assert!(bench.replies.is_empty(), "{:?}", bench.replies);
}

/// Two of three owners have taken over what a former owner has, and it drops it. The third does not ask for it for ever.
#[test]
fn pull_stops_after_former_owner_dropped_its_data() {
    let mut bench = bench(4);
    bench.connect();
    let layout = gramme_ring::Layout::clone(&bench.replica.layout());
    let partition = layout
        .partitions()
        .find(|id| layout.is_holder(*id, ME) && !layout.is_holder(*id, NodeId(4)))
        .expect("one");
    let former = NodeId(4);
    let header = RequestHeader { partition, ..bench.header() };
    let message = PeerMessage::TakeOver(gramme_wire::peer::TakeOver { header });
    bench.step(Input::Message { from: former, id: RequestId(9), message });
    let (mut asked, mut failed) = (Vec::new(), 0);
    // It shows nothing of it any more.
    bench.drive(600_000_000, |bench, to, message| match message {
        PeerMessage::Roots(roots) if to == former => {
            if roots.seen_of.contains(&partition) {
                asked.push(bench.now);
            }
            Some(PeerMessage::RootsReply(gramme_wire::peer::RootsReply {
                is_same: true,
                roots: Vec::new(),
                uncounted: Vec::new(),
                seen: Vec::new(),
                fenced: Rank::new(1, 1),
            }))
        }
        PeerMessage::TakeOver(_) => {
            failed += 1;
            None
        }
        _ => None,
    });
    assert!(
        asked.last().is_none_or(|at| *at < 60_000_000),
        "asked {} times, last at {:?}",
        asked.len(),
        asked.last()
    );
}

/// A pull goes on while its partition is taken back, dropped, and begun anew: what it brought at first is gone.
#[test]
fn pull_ends_when_its_partition_is_dropped() {
    use crate::peers::*;
    use gramme_wire::peer::*;
    let mut bench = bench(4);
    bench.connect();
    let (partition, late_key) = (bench.partition(), bench.beside());
    let rest: Vec<NodeId> = [2, 3, 4].map(NodeId).to_vec();
    let (first, second) = (Dot::new(Actor(50), 1), Dot::new(Actor(50), 2));
    let leaves_of = |key: &gramme_object::Key| leaf_of(key, partition);
    let other = Sum { count: 9, sum: 1 };
    let mut held: Option<(NodeId, RequestId, u64)> = None;
    let mut taken = 0;
    let answer = |held: &mut Option<(NodeId, RequestId, u64)>,
                  taken: &mut usize,
                  bench: &Bench,
                  to,
                  id,
                  message: &PeerMessage| {
        Some(match message {
            PeerMessage::TakeOver(_) => {
                *taken += 1;
                PeerMessage::TakeOverReply(TakeOverReply { header: header(Status::DoneSynced) })
            }
            PeerMessage::Roots(roots) => PeerMessage::RootsReply(RootsReply {
                is_same: false,
                roots: vec![(partition, other)],
                uncounted: Vec::new(),
                seen: roots
                    .seen_of
                    .iter()
                    .map(|&partition| Seen { partition, life: 0, dots: upto(Actor(50), 2) })
                    .collect(),
                fenced: bench.replica.layout().rank(),
            }),
            PeerMessage::Leaves(_) => {
                let mut leaves = vec![(leaves_of(&key()), other), (leaves_of(&late_key), other)];
                leaves.sort_unstable_by_key(|(leaf, _)| *leaf);
                PeerMessage::LeavesReply(LeavesReply {
                    leaves: vec![PartitionLeaves { partition, life: 0, leaves }],
                })
            }
            PeerMessage::Range(range) => {
                let at = KEYSPACE.hash(key().as_bytes()).0;
                if !(range.first..=range.last).contains(&at) {
                    *held = Some((to, id, range.last));
                    return None;
                }
                PeerMessage::RangeReply(RangeReply {
                    until: None,
                    header: header(Status::DoneSynced),
                    objects: vec![(key(), value(first).encode().into())],
                    wants: Vec::new(),
                    through: range.last,
                    is_damaged: false,
                })
            }
            _ => return None,
        })
    };
    let mut run = |bench: &mut Bench, micros: u64| {
        let until = bench.now + micros;
        while bench.now < until {
            while !bench.sent.is_empty() {
                for (to, id, message) in std::mem::take(&mut bench.sent) {
                    if let Some(message) = answer(&mut held, &mut taken, bench, to, id, &message) {
                        bench.step(Input::Message { from: to, id, message });
                    }
                }
                bench.commit_all();
            }
            bench.now = bench.timer.clamp(bench.now + 1, bench.now + 100_000);
            bench.step(Input::Timer);
            bench.commit_all();
        }
        held
    };
    let go = |bench: &mut Bench, step: Move| {
        let next = bench.after(vec![(partition.prefix, step)]);
        bench.tell_layout(B, next);
        bench.commit_all();
    };
    if bench.replica.layout().is_holder(partition, ME) {
        for step in [Move::Begin(rest.clone()), Move::Next, Move::Next] {
            go(&mut bench, step);
        }
        run(&mut bench, 1_000_000);
    }
    // It is to own it, and takes the first leaf.
    go(&mut bench, Move::Begin(vec![ME, NodeId(2), NodeId(3)]));
    (2..=4).for_each(|node| bench.greet(NodeId(node), None, WALL + bench.now));
    let stuck = run(&mut bench, 3_000_000);
    let stuck = stuck.expect("the second leaf is on its way");
    assert!(bench.objects.contains_key(&key()), "the first leaf is here");
    // That is taken back, and dropped, and begun again.
    go(&mut bench, Move::Abort);
    run(&mut bench, 1_000_000);
    assert!(!bench.objects.contains_key(&key()), "it is dropped");
    go(&mut bench, Move::Begin(vec![ME, NodeId(2), NodeId(3)]));
    let (from, id, through) = stuck;
    let reply = PeerMessage::RangeReply(RangeReply {
        until: None,
        header: header(Status::DoneSynced),
        objects: vec![(late_key.clone(), value(second).encode().into())],
        wants: Vec::new(),
        through,
        is_damaged: false,
    });
    bench.step(Input::Message { from, id, message: reply });
    bench.commit_all();
    // What was in the first leaf comes again.
    bench.sent.clear();
    let request = RequestHeader { epoch: bench.replica.layout().epoch(partition), ..bench.header() };
    let repair = Repair {
        header: request,
        key: key(),
        seat: gramme_quorum::Seat::default(),
        object: value(first).encode().into(),
    };
    bench.step(Input::Message { from: B, id: RequestId(99), message: PeerMessage::Repair(repair) });
    bench.commit_all();
    let status = bench.sent.iter().find_map(|(_, id, message)| match message {
        PeerMessage::WriteReply(reply) if *id == RequestId(99) => Some(reply.header.status),
        _ => None,
    });
    let stored = bench.objects.get(&key()).cloned().unwrap_or_default();
    let live = Object::decode(&stored).map(|object| object.versions().len());
    assert_eq!(status, Some(Status::DoneSynced), "it is refused as replaced; live versions here: {live:?}");
}

/// The others remember when this start began, and not the tenures that it began with layouts since.
#[test]
fn tenures_after_a_lost_disk_are_later_than_those_before() {
    let mut before = bench(8);
    let layout = gramme_ring::Layout::clone(&before.replica.layout());
    let foreign: Vec<_> = layout.partitions().filter(|id| !layout.is_holder(*id, ME)).collect();
    let mut keys = (0..).map(|n| Key::new("default", "b", format!("x{n}")).expect("valid"));
    let key = keys.find(|key| before.partition_of(key) == foreign[0]).expect("a key");
    for some in [&foreign[1..], &foreign[..1]] {
        let begin = |id: &PartitionId| {
            let rest = layout.owners(*id).skip(1);
            (id.prefix, Move::Begin(std::iter::once(ME).chain(rest).collect()))
        };
        let next = before.after(some.iter().map(begin).collect());
        before.tell_layout(B, next);
        before.commit_all();
    }
    let born = |bench: &mut Bench| {
        bench.sent.clear();
        let read = Read { header: bench.header_for(&key), key: key.clone(), withhold: 0, asked: None };
        bench.step(Input::Message { from: B, id: RequestId(8), message: PeerMessage::Read(read) });
        let born = bench.sent.iter().find_map(|(.., message)| match message {
            PeerMessage::ReadReply(reply) => Some(reply.header.tenure.born),
            _ => None,
        });
        born.expect("an answer")
    };
    let (old, told) = (born(&mut before), before.says(B));
    let mut after = started(8, Recovered::default(), BOUNDS);
    after.greet(B, Some(before.remembered(&told, 100)), WALL);
    after.tell_layout(B, gramme_ring::Layout::clone(&before.replica.layout()));
    after.commit_all();
    assert!(born(&mut after) > old);
}

/// A tombstone's row may have no versions left. After a start nobody would have dropped it.
#[test]
fn restarted_former_owner_still_hands_over_empty_rows() {
    let mut before = bench(4);
    let partition = before.partition();
    let dot = Dot::new(Actor(2), 1);
    put_row(&mut before, &key(), &value(dot).versions_of(|_| false), RequestId(1));
    leave(&mut before, partition);
    assert_eq!(keeps(&mut before), Some(true));
    let mut again = started(4, before.disk.clone(), BOUNDS);
    assert_eq!(keeps(&mut again), Some(true));
}

/// A crash would bring the earlier layout back, and with it requests of earlier epochs.
#[test]
fn layout_is_reported_only_after_it_is_durable() {
    let mut bench = bench(4);
    let says = |bench: &mut Bench| {
        bench.sent.clear();
        let asked = AskProgress { layout: bench.replica.layout().rank(), awaits_puts: false };
        bench.step(Input::Message { from: B, id: RequestId(77), message: PeerMessage::AskProgress(asked) });
        // The answer waits for what it speaks of, and not for what came since.
        bench.commit_all();
        bench.sent.iter().find_map(|(.., message)| match message {
            PeerMessage::Progress(progress) => Some(progress.layout),
            _ => None,
        })
    };
    let (before, partition) = (bench.replica.layout().rank(), bench.partition());
    let next = bench.turned(partition);
    let after = next.rank();
    bench.tell_layout(B, next);
    assert_eq!(says(&mut bench), Some(before));
    assert_eq!(says(&mut bench), Some(after));
}

/// An engine goes through removed rows until it drops them, so a page may be empty and not the last.
#[test]
fn former_owner_drops_all_rows_once_taken_over() {
    let mut bench = bench(4);
    bench.connect();
    let partition = bench.partition();
    let keys = (0..).map(|number| Key::new("default", "b", format!("k{number}")).expect("valid"));
    let keys: Vec<Key> = keys.filter(|key| bench.partition_of(key) == partition).take(300).collect();
    for (number, key) in (1..).zip(&keys) {
        put_row(&mut bench, key, &value(Dot::new(Actor(2), number)), RequestId(number));
    }
    assert_eq!((bench.objects.len(), bench.replica.stats().keys), (300, 300));
    leave(&mut bench, partition);
    bench.drive(3 * SECOND, |_, _, message| {
        let reply = TakeOverReply { header: header(Status::DoneSynced) };
        matches!(message, PeerMessage::TakeOver(_)).then_some(PeerMessage::TakeOverReply(reply))
    });
    assert_eq!((bench.objects.len(), bench.replica.stats().keys), (0, 0));
    assert_eq!(bench.replica.stats().object_bytes, 0);
}

/// Earlier versions left rows behind that nothing counts. If the partition came back, they would pass for its data.
#[test]
fn start_drops_leftover_rows_of_partitions_it_does_not_own() {
    let mut before = bench(4);
    let partition = before.partition();
    leave(&mut before, partition);
    let mut after = started(4, before.disk.clone(), BOUNDS);
    after.objects.insert(key(), value(Dot::new(Actor(2), 1)).encode().into());
    assert_eq!(keeps(&mut after), Some(true), "it looks first");
    after.drive(SECOND, |_, _, _| None);
    assert!(after.objects.is_empty());
    let mut again = started(4, after.disk.clone(), BOUNDS);
    assert_eq!(keeps(&mut again), Some(false), "once is enough");
}

/// The partition's owners are all others from now on.
fn leave(bench: &mut Bench, partition: PartitionId) {
    for next in [Move::Begin((2..=4).map(NodeId).collect()), Move::Next, Move::Next] {
        let layout = bench.after(vec![(partition.prefix, next)]);
        bench.tell_layout(B, layout);
        bench.commit_all();
    }
}

/// Whether it says that it has data that is not its own.
fn keeps(bench: &mut Bench) -> Option<bool> {
    bench.sent.clear();
    let asked = AskProgress { layout: bench.replica.layout().rank(), awaits_puts: false };
    bench.step(Input::Message { from: B, id: RequestId(77), message: PeerMessage::AskProgress(asked) });
    bench.commit_all();
    bench.sent.iter().find_map(|(.., message)| match message {
        PeerMessage::Progress(progress) => Some(progress.keeps),
        _ => None,
    })
}

/// It is to own a partition again whose last rows it was just dropping, and ends before that is on the disk.
#[test]
fn partition_regained_while_dropping_is_usable_after_start() {
    let mut bench = bench(4);
    bench.connect();
    let partition = bench.partition();
    leave(&mut bench, partition);
    bench.now += 300_000;
    bench.step(Input::Timer);
    for (from, id, message) in std::mem::take(&mut bench.sent) {
        if matches!(message, PeerMessage::TakeOver(_)) {
            let reply = TakeOverReply { header: header(Status::DoneSynced) };
            bench.step(Input::Message { from, id, message: PeerMessage::TakeOverReply(reply) });
        }
    }
    let back = bench.moved(partition, vec![ME, B, C]);
    bench.tell_layout(B, back);
    bench.commit_all();
    let mut again = started(4, bench.disk.clone(), BOUNDS);
    again.prove();
    again.connect();
    again.drive(3 * SECOND, |_, _, _| None);
    again.sent.clear();
    let epoch = again.replica.layout().epoch(partition);
    let header = RequestHeader { epoch, ..again.header_for(&key()) };
    let read = Read { header, key: key(), withhold: 0, asked: None };
    again.step(Input::Message { from: B, id: RequestId(8), message: PeerMessage::Read(read) });
    let status = again.sent.iter().find_map(|(.., message)| match message {
        PeerMessage::ReadReply(reply) => Some(reply.header.status),
        _ => None,
    });
    assert!(status.is_some_and(|status| status != Status::Busy), "{status:?}");
}

/// Lets time pass in which B, an old owner, has `leaves` that differ, and answers for their rows as `range` says.
fn take_from_b(bench: &mut Bench, micros: u64, leaves: u32, mut range: impl FnMut() -> Option<Status>) {
    let (partition, other) = (bench.partition(), Sum { count: 9, sum: 1 });
    bench.drive(micros, |bench, to, message| {
        Some(match message {
            PeerMessage::Roots(roots) => {
                let seen = |&partition: &_| Seen { partition, life: 0, dots: SeenSet::new() };
                PeerMessage::RootsReply(RootsReply {
                    is_same: false,
                    roots: if to == B { vec![(partition, other)] } else { Vec::new() },
                    uncounted: Vec::new(),
                    seen: roots.seen_of.iter().map(seen).collect(),
                    fenced: bench.replica.layout().rank(),
                })
            }
            PeerMessage::Leaves(_) => {
                let leaves = (0..leaves).map(|leaf| (leaf, other)).collect();
                let leaves = vec![PartitionLeaves { partition, life: 0, leaves }];
                PeerMessage::LeavesReply(LeavesReply { leaves })
            }
            PeerMessage::Range(asked) => PeerMessage::RangeReply(RangeReply {
                until: None,
                header: header(range()?),
                objects: Vec::new(),
                wants: Vec::new(),
                through: asked.last,
                is_damaged: false,
            }),
            _ => return None,
        })
    });
}

/// What one old owner alone acknowledged may be in the leaves that it has not sent yet.
#[test]
fn transfer_waits_for_old_owner_with_a_read_error() {
    let mut bench = bench(3);
    bench.connect();
    let partition = bench.partition();
    for next in [Move::Begin(vec![B, C]), Move::Next, Move::Next, Move::Begin(vec![ME, C])] {
        let layout = bench.after(vec![(partition.prefix, next)]);
        bench.tell_layout(B, layout);
        bench.commit_all();
    }
    let mut answers = vec![Status::DiskError];
    // After longer silence, it would count as gone.
    take_from_b(&mut bench, SECOND, 2, || answers.pop());
    assert!(answers.is_empty());
    bench.sent.clear();
    let asked = AskProgress { layout: bench.replica.layout().rank(), awaits_puts: false };
    bench.step(Input::Message { from: B, id: RequestId(77), message: PeerMessage::AskProgress(asked) });
    bench.commit_all();
    let complete = bench.sent.iter().find_map(|(.., message)| match message {
        PeerMessage::Progress(progress) => Some(progress.complete.clone()),
        _ => None,
    });
    assert_eq!(complete, Some(Vec::new()));
}

#[test]
fn transfer_retries_sole_source_after_read_error() {
    let mut bench = bench(3);
    bench.connect();
    let partition = bench.partition();
    for next in [Move::Begin(vec![B]), Move::Next, Move::Next, Move::Begin(vec![B, ME])] {
        let layout = bench.after(vec![(partition.prefix, next)]);
        bench.tell_layout(B, layout);
        bench.commit_all();
    }
    let mut asked = 0;
    take_from_b(&mut bench, 60 * SECOND, 1, || {
        asked += 1;
        Some(if asked == 1 { Status::DiskError } else { Status::DoneSynced })
    });
    assert!(asked > 1);
}

/// N goes from three to one, and may go back: then readers ask two of the three.
#[test]
fn owner_quorum_is_counted_over_larger_n_while_n_changes() {
    let mut bench = bench(4);
    let (partition, layout) = (bench.partition(), gramme_ring::Layout::clone(&bench.replica.layout()));
    let other = (2..=4).map(NodeId).find(|node| !layout.is_holder(partition, *node)).expect("one");
    bench.step(Input::PeerUp(other));
    let moves = vec![(partition.prefix, Move::Begin(vec![ME]))];
    let step = Step { replicas: 1, moves, ..layout.step() };
    bench.tell_layout(B, layout.after(&step).expect("it follows"));
    bench.commit_all();
    bench.sent.clear();
    bench.put(1, ClientPut { options: PutOptions { pw: Threshold::Quorum, ..options() }, ..client_put("x") });
    bench.commit_all();
    let stands_in = bench.writes().into_iter().find(|(to, ..)| *to == other);
    if let Some((_, id, _)) = stands_in {
        bench.acknowledge(other, id, Status::DoneSynced);
    }
    assert!(bench.replies.is_empty(), "one owner of three is not a quorum: {:?}", bench.replies);
}

/// One synced copy is wanted, and of each set while a partition moves. The coordinator is in one of them alone.
#[test]
fn owner_set_without_coordinator_must_sync_its_own_copy() {
    let mut bench = bench(4);
    let patch = PropertiesPatch { durability: Some(BucketDurability::OneOfN), ..PropertiesPatch::default() };
    let (scope, change) = (Bench::scope("b"), PropertiesChange::Set(patch));
    let request = ClientRequest::SetProperties { scope, change, timeout: 1_000 };
    bench.step(Input::Client { ticket: Ticket(1), request });
    bench.commit_all();
    let partition = bench.partition();
    let moved = bench.moved(partition, (2..=4).map(NodeId).collect());
    for is_moving in [false, true] {
        bench.sent.clear();
        bench.put(u64::from(is_moving) + 10, client_put("x"));
        let durability = if is_moving { Durability::Synced } else { Durability::Buffered };
        let writes = bench.writes();
        assert!(!writes.is_empty() && writes.iter().all(|(.., write)| write.durability == durability));
        bench.tell_layout(B, moved.clone());
        bench.commit_all();
    }
}

/// However late it is: whoever adopted it would hand over what it has, and drop it.
#[test]
fn layout_that_omits_a_known_member_is_refused() {
    let bench = bench(3);
    let before = gramme_ring::Layout::clone(&bench.replica.layout());
    // Somebody has made five plans at a founder that was started with an empty disk.
    let alone = gramme_ring::Layout::clone(&crate::harness::bench(1).replica.layout());
    let alone = (0..5).fold(alone, |alone, _| alone.after(&alone.step()).expect("it follows"));
    let (mut effects, now) = (Vec::new(), Now { monotonic: Instant(bench.now), wall: WALL });
    let message = PeerMessage::NewLayout(Box::new(NewLayout { layout: alone }));
    bench.replica.turn(0).step(now, Input::Message { from: B, id: RequestId(0), message }, &mut effects);
    assert!(matches!(effects[..], [Effect::ForeignLayout]), "{effects:?}");
    assert_eq!(*bench.replica.layout(), before);
}
