//! Comparing with other replicas: what is looked at, what is left alone, and what a peer may ask.

use bytes::Bytes;
use gramme_object::{Content, Key, Object, Sibling, Stamp};
use gramme_quorum::Seat;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Bounds, Input, Recovered, RequestId};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    Durability, LeavesReply, PartitionLeaves, Range, RangeReply, Roots, RootsReply, Status, Sum, Write,
    WriteReply,
};

use crate::harness::*;
use crate::peers::*;
use crate::health::{compare, status};

const MINUTE: u64 = 60_000_000;
/// A sum that no leaf here has.
const OTHER: Sum = Sum { count: 9, sum: 1 };

fn large(actor: u64, bytes: usize) -> (Dot, Bytes) {
    let dot = Dot::new(Actor(actor), 1);
    let content = Some(Content::from_body(&vec![7; bytes]));
    let sibling = Sibling {
        stamp: Stamp::at_millis(WALL / 1_000),
        write_id: actor,
        expires: None,
        content,
        past: Default::default(),
    };
    (dot, Object::from_write(&Context::new(), dot, sibling).encode().into())
}

/// A peer whose leaves always differ.
#[derive(Default)]
struct Peer {
    /// What it has.
    objects: Vec<(Key, Bytes)>,
    /// Whether it says that it lacks what it is told of.
    wants: bool,
    /// The keys whose leaves differ.
    keys: Vec<Key>,
    /// What it cannot read.
    unreadable: Option<Key>,
}

#[derive(Debug, Default)]
struct Seen {
    ranges: usize,
    /// The keys that were sent to mend.
    repaired: Vec<Key>,
}

impl Bench {
    fn write_here(&mut self, key: &Key, (dot, object): (Dot, Bytes)) {
        let (header, seat, durability) = (self.header(), Seat::default(), Durability::Synced);
        let write = Write { header, key: key.clone(), seat, durability, dot, object };
        self.step(Input::Message { from: B, id: RequestId(7), message: PeerMessage::Write(write) });
        self.commit_all();
    }

    /// What a peer says to a message.
    fn answer_of(&self, peer: &Peer, message: &PeerMessage) -> Option<PeerMessage> {
        let partition = self.partition();
        Some(match message {
            PeerMessage::Roots(_) => PeerMessage::RootsReply(RootsReply {
                is_same: false,
                roots: vec![(partition, OTHER)],
                uncounted: Vec::new(),
                seen: Vec::new(),
                fenced: Rank::new(1, 1),
            }),
            PeerMessage::Leaves(_) => {
                let mut leaves: Vec<_> =
                    peer.keys.iter().map(|key| (leaf_of(key, partition), OTHER)).collect();
                leaves.sort_unstable_by_key(|(leaf, _)| *leaf);
                PeerMessage::LeavesReply(LeavesReply {
                    leaves: vec![PartitionLeaves { partition, life: 0, leaves }],
                })
            }
            PeerMessage::Range(range) => {
                let at = peer.unreadable.as_ref().map(|key| KEYSPACE.hash(key.as_bytes()).0);
                let is_read = at.is_none_or(|at| !(range.first..=range.last).contains(&at));
                let keys = range.keys.iter().map(|(key, _)| key.clone());
                PeerMessage::RangeReply(RangeReply {
                    until: None,
                    header: header(if is_read { Status::DoneSynced } else { Status::DiskError }),
                    objects: peer.objects.clone(),
                    wants: if peer.wants { keys.collect() } else { Vec::new() },
                    through: range.last,
                    is_damaged: false,
                })
            }
            PeerMessage::Repair(_) => PeerMessage::WriteReply(WriteReply {
                header: header(Status::WriteStopped),
                seat: Seat::default(),
                covered: Vec::new(),
                object: Bytes::new(),
            }),
            _ => return None,
        })
    }

    /// Lets time pass in which the peer answers at once.
    fn exchange_for(&mut self, peer: &Peer, micros: u64) -> Seen {
        let (end, mut seen) = (self.now + micros, Seen::default());
        self.step(Input::PeerUp(B));
        while self.now < end {
            for (to, id, message) in std::mem::take(&mut self.sent) {
                seen.ranges += usize::from(message.name() == "Range");
                if let PeerMessage::Repair(repair) = &message {
                    seen.repaired.push(repair.key.clone());
                }
                if let Some(message) = self.answer_of(peer, &message).filter(|_| to == B) {
                    self.step(Input::Message { from: B, id, message });
                }
            }
            self.commit_all();
            if self.sent.is_empty() {
                self.now = self.now.max(self.timer);
                self.step(Input::Timer);
            }
        }
        seen
    }
}

const SECOND: u64 = 1_000_000;

impl Bench {
    /// Lets time pass until an exchange with B begins. Returns the pause before it, in seconds, and its number.
    fn wait_for_exchange(&mut self) -> (u64, RequestId) {
        let before = self.now;
        loop {
            self.now = self.now.max(self.timer);
            self.step(Input::Timer);
            self.commit_all();
            let sent = std::mem::take(&mut self.sent);
            let begun = sent.into_iter().find(|(to, _, message)| *to == B && message.name() == "Roots");
            if let Some((_, id, _)) = begun {
                return ((self.now - before) / SECOND, id);
            }
        }
    }

    fn answer_exchange(&mut self, id: RequestId, roots: Vec<(PartitionId, Sum)>) {
        let (uncounted, seen, fenced) = (Vec::new(), Vec::new(), Rank::new(1, 1));
        let reply = RootsReply { is_same: roots.is_empty(), roots, uncounted, seen, fenced };
        self.step(Input::Message { from: B, id, message: PeerMessage::RootsReply(reply) });
    }
}

/// Partitions that move may wait for the exchange after a failed one, so a failure must not prolong the longest pause.
#[test]
fn pause_between_exchanges_doubles_while_they_find_nothing_and_restarts_after_a_failure() {
    let mut bench = bench(3);
    bench.step(Input::PeerUp(B));
    let pauses = [0; 8].map(|_| {
        let (pause, id) = bench.wait_for_exchange();
        bench.answer_exchange(id, Vec::new());
        pause
    });
    assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 60]);
    let (_, id) = bench.wait_for_exchange();
    bench.step(Input::Undelivered { to: B, id, busy: true });
    assert_eq!((bench.wait_for_exchange().0, bench.replica.stats().exchanges_failed), (2, 1));
}

#[test]
fn exchange_with_silent_peer_ends_and_late_replies_are_ignored() {
    let mut bench = bench(3);
    bench.step(Input::PeerUp(B));
    let (_, id) = bench.wait_for_exchange();
    // Ten seconds of silence, and the pause after a failure.
    assert_eq!(bench.wait_for_exchange().0, 12);
    let partition = bench.partition();
    bench.answer_exchange(id, vec![(partition, OTHER)]);
    assert!(bench.sent.is_empty(), "{:?}", bench.sent);
}

#[test]
fn exchange_compares_few_leaves_at_once_and_all_in_the_end() {
    let mut bench = bench(3);
    bench.step(Input::PeerUp(B));
    let (partition, (_, id)) = (bench.partition(), bench.wait_for_exchange());
    bench.answer_exchange(id, vec![(partition, OTHER)]);
    let id = bench.last_id("Leaves");
    let leaves =
        vec![PartitionLeaves { partition, life: 0, leaves: (0..20).map(|leaf| (leaf, OTHER)).collect() }];
    bench.sent.clear();
    bench.step(Input::Message { from: B, id, message: PeerMessage::LeavesReply(LeavesReply { leaves }) });
    let (mut open, mut compared) = (Vec::new(), 0);
    while bench.replica.stats().exchanges == 0 {
        bench.commit_all();
        open.extend(std::mem::take(&mut bench.sent));
        assert!((1..=4).contains(&open.len()), "{open:?}");
        let (_, id, message) = open.remove(0);
        let answer = bench.answer_of(&Peer::default(), &message).expect("a page of a leaf");
        bench.step(Input::Message { from: B, id, message: answer });
        compared += 1;
    }
    assert_eq!((compared, bench.replica.stats().leaves_compared), (20, 20));
}

/// What cannot be mended is looked at again, and more and more seldom.
#[test]
fn repair_of_refusing_replica_backs_off() {
    let mut bench = bench(3);
    bench.write_here(&key(), large(9, 1));
    let peer = Peer { wants: true, keys: vec![key()], ..Peer::default() };
    let seen = bench.exchange_for(&peer, 2 * MINUTE);
    assert!((2..12).contains(&seen.repaired.len()), "{seen:?}");
}

#[test]
fn replica_that_refuses_a_repair_still_lacks_it() {
    let mut bench = bench(3);
    bench.connect();
    compare(&mut bench);
    assert!(!status(&mut bench, None).nodes[0].is_behind);
    bench.write_here(&key(), large(9, 1));
    let peer = Peer { wants: true, keys: vec![key()], ..Peer::default() };
    bench.exchange_for(&peer, 2 * MINUTE);
    assert!(status(&mut bench, None).nodes[0].is_behind);
}

#[test]
fn exchange_of_object_too_large_to_merge_backs_off() {
    let mut bench = started(3, Recovered::default(), Bounds { bytes: 1 << 30, ..BOUNDS });
    bench.prove();
    bench.write_here(&key(), large(9, 30 << 20));
    let objects = vec![(key(), large(10, 30 << 20).1)];
    let seen =
        bench.exchange_for(&Peer { objects, wants: true, keys: vec![key()], ..Peer::default() }, 2 * MINUTE);
    assert!((2..12).contains(&seen.ranges), "{seen:?}");
}

#[test]
fn damaged_row_does_not_block_repair_of_others() {
    let mut bench = bench(3);
    let bad = key();
    let good = bench.beside();
    bench.write_here(&bad, large(9, 1));
    bench.write_here(&good, large(10, 1));
    let mut again = restarted(&bench, &[&bad]);
    let peer = Peer { wants: true, keys: vec![bad, good.clone()], ..Peer::default() };
    let seen = again.exchange_for(&peer, MINUTE);
    assert!(seen.repaired.contains(&good) && again.replica.stats().exchanges_failed == 0, "{seen:?}");
}

/// Its peer cannot read a page of its disk, and says so each time.
#[test]
fn unreadable_leaf_does_not_block_repair_of_others() {
    let mut bench = bench(3);
    let mut keys = vec![key(), bench.beside()];
    keys.sort_by_key(|key| KEYSPACE.hash(key.as_bytes()).0);
    keys.iter().zip([9, 10]).for_each(|(key, actor)| bench.write_here(key, large(actor, 1)));
    let peer = Peer { wants: true, keys: keys.clone(), unreadable: Some(keys[0].clone()), ..Peer::default() };
    let seen = bench.exchange_for(&peer, MINUTE);
    assert!(seen.repaired.contains(&keys[1]) && bench.replica.stats().exchanges_failed == 0, "{seen:?}");
}

#[test]
fn exchange_of_damaged_row_backs_off() {
    let mut bench = bench(3);
    bench.write_here(&key(), large(9, 1));
    let mut again = restarted(&bench, &[&key()]);
    let peer = Peer { objects: vec![(key(), large(10, 1).1)], keys: vec![key()], ..Peer::default() };
    let seen = again.exchange_for(&peer, 2 * MINUTE);
    assert!((2..12).contains(&seen.ranges), "{seen:?}");
}

#[test]
fn empty_replica_is_not_reported_as_equal() {
    let mut empty = bench(3);
    empty.step(Input::Message {
        from: B,
        id: RequestId(5),
        message: PeerMessage::Roots(Roots {
            digest: 1,
            seen_of: Vec::new(),
            within: PartitionId { prefix: 0, depth: 0 },
        }),
    });
    let Some((.., PeerMessage::RootsReply(reply))) = empty.sent.pop() else { panic!("a reply") };
    let mut full = bench(3);
    full.write_here(&key(), large(9, 1));
    full.step(Input::PeerUp(C));
    full.sent.clear();
    full.now = 2_000_000;
    full.step(Input::Timer);
    let id = full.last_id("Roots");
    full.step(Input::Message { from: C, id, message: PeerMessage::RootsReply(reply) });
    full.last_id("Leaves");
}

#[test]
fn replica_that_missed_a_write_is_compared_soon() {
    let mut bench = bench(3);
    bench.connect();
    // All is equal for long, and pauses are long.
    while bench.now < 5 * MINUTE {
        for (from, id, message) in std::mem::take(&mut bench.sent) {
            if message.name() == "Roots" {
                let reply = RootsReply {
                    is_same: true,
                    roots: Vec::new(),
                    uncounted: Vec::new(),
                    seen: Vec::new(),
                    fenced: Rank::new(1, 1),
                };
                bench.step(Input::Message { from, id, message: PeerMessage::RootsReply(reply) });
            }
        }
        bench.now = bench.now.max(bench.timer);
        bench.step(Input::Timer);
    }
    bench.sent.clear();
    bench.put(1, client_put("x"));
    let writes = bench.writes();
    bench.commit_all();
    for (to, id, _) in writes {
        bench.acknowledge(to, id, if to == B { Status::Busy } else { Status::DoneSynced });
    }
    let until = bench.now + 2_000_000;
    while bench.timer <= until {
        bench.now = bench.now.max(bench.timer);
        bench.step(Input::Timer);
    }
    let asked: Vec<NodeId> =
        bench.sent.iter().filter(|(.., message)| message.name() == "Roots").map(|(to, ..)| *to).collect();
    assert!(asked.contains(&B), "{asked:?}");
}

/// Whatever a peer asks, it gets nothing that it should not have, and nobody is held up.
#[test]
fn invalid_hash_range_is_refused() {
    let mut bench = bench(3);
    bench.write_here(&key(), large(9, 1));
    let at = KEYSPACE.hash(key().as_bytes()).0;
    for (first, last) in [(at, at - 1), (0, u64::MAX), (u64::MAX, 0)] {
        bench.sent.clear();
        let range = Range { after: None, until: None, header: bench.header(), first, last, keys: Vec::new() };
        bench.step(Input::Message { from: B, id: RequestId(5), message: PeerMessage::Range(range) });
        let Some((.., PeerMessage::RangeReply(reply))) = bench.sent.pop() else { panic!("a reply") };
        assert_eq!((reply.header.status, reply.objects.len()), (Status::Refused, 0), "{first} {last}");
    }
    let range =
        Range { after: None, until: None, header: bench.header(), first: at, last: at, keys: Vec::new() };
    bench.step(Input::Message { from: B, id: RequestId(5), message: PeerMessage::Range(range) });
    let Some((.., PeerMessage::RangeReply(reply))) = bench.sent.pop() else { panic!("a reply") };
    assert_eq!(reply.objects.len(), 1);
}
