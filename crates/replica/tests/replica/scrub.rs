//! Damaged rows are found, dropped, and come back from others.

use bytes::Bytes;
use gramme_object::{Key, Object};
use gramme_quorum::Seat;
use gramme_ring::PartitionId;
use gramme_step::{Input, RequestId};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Leaves, Repair, Roots};

use crate::harness::*;
use crate::peers::*;

#[test]
fn partition_with_damaged_row_becomes_amnesiac() {
    let mut bench = bench(3);
    let dot = Dot::new(Actor(2), 1);
    bench.write_from(B, dot, Context::new());
    bench.commit_all();
    let mut again = restarted(&bench, &[&key()]);
    again.drive(2 * SECOND, |_, _, _| None);
    let stats = again.replica.stats();
    assert_eq!((stats.partitions_damaged, stats.keys), (1, 0));
    assert_eq!(stats.amnesiac_partitions, 1, "the others are whole");
    assert!(!again.objects.contains_key(&key()));
    // What it had seen it takes again.
    again.write_from(B, dot, Context::new());
    again.commit_all();
    assert_eq!(again.objects.get(&key()), bench.objects.get(&key()));
    assert_eq!(again.replica.stats().keys, 1);
    // A start finds a tree that fits.
    assert_eq!(again.disk.partitions[&again.partition()].total.count, 1);
}

/// No store can tell: the row is simply gone.
#[test]
fn scrub_detects_missing_row_without_false_alarms() {
    let mut before = bench(3);
    let other = before.beside();
    put_row(&mut before, &key(), &value(Dot::new(Actor(2), 1)), RequestId(1));
    put_row(&mut before, &other, &value(Dot::new(Actor(3), 1)), RequestId(2));
    let mut bench = restarted(&before, &[]);
    let mut counter = 1;
    while bench.now < 130 * SECOND {
        counter += 1;
        put_row(&mut bench, &other, &value(Dot::new(Actor(3), counter)), RequestId(counter));
        bench.drive(SECOND / 3, |_, _, _| None);
    }
    assert_eq!(bench.damaged, []);
    bench.objects.remove(&key());
    bench.drive(61 * SECOND, |_, _, _| None);
    assert_eq!(bench.damaged.first(), Some(&bench.partition()));
}

/// Its bytes were not known when it went: the next pass counts them.
#[test]
fn object_bytes_are_corrected_after_a_lost_row() {
    let mut before = bench(3);
    put_row(&mut before, &key(), &value(Dot::new(Actor(2), 1)), RequestId(1));
    let mut bench = restarted(&before, &[&key()]);
    bench.drive(65 * SECOND, |_, _, _| None);
    let stats = bench.replica.stats();
    let (live, stored) =
        (stats.object_bytes, started(3, bench.disk.clone(), BOUNDS).replica.stats().object_bytes);
    assert_eq!((live, stored), (0, 0));
}

/// A damaged row in a leaf that is written all the time is found again; the rest is gone through meanwhile.
#[test]
fn a_busy_leaf_does_not_stop_the_scrub() {
    let mut before = bench(3);
    let other = before.beside();
    put_row(&mut before, &key(), &value(Dot::new(Actor(2), 1)), RequestId(1));
    put_row(&mut before, &other, &value(Dot::new(Actor(3), 1)), RequestId(2));
    let partition = before.partition();
    // A key of the damaged one's leaf that is written all the time.
    let mut keys = (0..).map(|n| Key::new("default", "b", format!("y{n}")).expect("valid"));
    let busy = keys
        .find(|busy| {
            before.replica.layout().partition_of(KEYSPACE.hash(busy.as_bytes())) == partition
                && leaf_of(busy, partition) == leaf_of(&key(), partition)
        })
        .expect("a key");
    let mut bench = restarted(&before, &[]);
    bench.objects.remove(&key());
    let mut counter = 0;
    let until = bench.now + 600 * SECOND;
    while bench.now < until {
        bench.now = bench.timer.clamp(bench.now + 1, bench.now + SECOND);
        // Under load something is always staged when the leaf's rows are asked for.
        counter += 1;
        let write = |bench: &mut Bench, counter| {
            let dot = Dot::new(Actor(5), counter);
            let mut read = Context::new();
            read.raise(dot.actor, counter - 1);
            let sibling = value(dot).siblings()[0].1.clone();
            let object: Bytes = Object::from_write(&read, dot, sibling).encode().into();
            let repair = Repair { header: bench.header(), key: busy.clone(), seat: Seat::default(), object };
            bench.step(Input::Message { from: B, id: RequestId(9), message: PeerMessage::Repair(repair) });
        };
        write(&mut bench, counter);
        bench.step(Input::Timer);
        counter += 1;
        write(&mut bench, counter);
        bench.commit_all();
        bench.sent.clear();
    }
    let stats = bench.replica.stats();
    assert!(
        stats.rows_scrubbed > 20 && stats.scrubs > 2,
        "in ten minutes: {} passes, {} rows read",
        stats.scrubs,
        stats.rows_scrubbed
    );
}

#[test]
fn a_row_without_versions_is_not_damaged() {
    let mut bench = bench(3);
    put_row(&mut bench, &key(), &value(Dot::new(Actor(2), 1)).versions_of(|_| false), RequestId(1));
    let (first, last) = (KEYSPACE.hash(key().as_bytes()).0, KEYSPACE.hash(key().as_bytes()).0);
    bench.sent.clear();
    let range = gramme_wire::peer::Range {
        after: None,
        until: None,
        header: bench.header(),
        first,
        last,
        keys: Vec::new(),
    };
    bench.step(Input::Message { from: B, id: RequestId(5), message: PeerMessage::Range(range) });
    bench.commit_all();
    let reply = bench.sent.iter().find_map(|(_, _, message)| match message {
        PeerMessage::RangeReply(reply) => Some(reply.clone()),
        _ => None,
    });
    assert!(!reply.expect("an answer").is_damaged);
}

/// In different partitions: each has two of three copies that count.
#[test]
fn node_stays_ready_while_every_partition_has_a_quorum() {
    let mut bench = bench(3);
    bench.connect();
    for node in [B, C] {
        bench.greet(node, None, WALL + bench.now);
    }
    assert!(bench.replica.is_ready());
    // `counts` is false as soon as one of a node's partitions does not.
    for node in [B, C] {
        let (properties, answers) = (bench.digest(), bench.replica.boot());
        let uncounted = vec![PartitionId { prefix: node.0 as u32, depth: 3 }];
        let hello = gramme_wire::peer::Hello { properties, answers, counts: false, uncounted, ..greeting() };
        bench.step(Input::Message {
            from: node,
            id: RequestId(1),
            message: PeerMessage::Hello(Box::new(hello)),
        });
    }
    assert!(bench.replica.is_ready(), "no node of the cluster is ready");
}

/// They are of another disk life.
#[test]
fn disk_life_changes_after_a_lost_row() {
    let mut before = bench(3);
    let (other, d) = (before.beside(), Dot::new(Actor(9), 1));
    put_row(&mut before, &key(), &value(Dot::new(Actor(2), 1)), RequestId(1));
    put_row(&mut before, &other, &value(d), RequestId(2));
    let mut bench = restarted(&before, &[]);
    let partition = bench.partition();
    bench.drive(2 * SECOND, |_, _, _| None);
    let ask = |bench: &mut Bench, message| {
        bench.sent.clear();
        bench.step(Input::Message { from: B, id: RequestId(5), message });
        bench.commit_all();
        bench
            .sent
            .iter()
            .find(|(to, id, _)| (*to, *id) == (B, RequestId(5)))
            .map(|(.., message)| message.clone())
    };
    let roots = ask(
        &mut bench,
        PeerMessage::Roots(Roots {
            digest: 1,
            seen_of: vec![partition],
            within: PartitionId { prefix: 0, depth: 0 },
        }),
    );
    let Some(PeerMessage::RootsReply(roots)) = roots else { panic!("{roots:?}") };
    assert!(roots.seen[0].dots.contains(d) && roots.uncounted.is_empty());
    let mut bench = restarted(&bench, &[&other]);
    let leaves = ask(&mut bench, PeerMessage::Leaves(Leaves { partitions: vec![partition] }));
    let Some(PeerMessage::LeavesReply(leaves)) = leaves else { panic!("{leaves:?}") };
    assert!(leaves.leaves[0].life != roots.seen[0].life, "{leaves:?} after {roots:?}");
}
