//! Test helpers that simulate peers with scripted replies while time advances.

use gramme_api::digest_of;
use gramme_object::{Content, Key, Object, Sibling, Timestamp};
use gramme_quorum::ReplicaPosition;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Input, Limits, RequestId};
use gramme_vclock::{Actor, Context, Dot, SeenSet};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{PartitionSeenSet, RangeDigest, Repair, Roots, RootsReply, WriteReply};

use crate::harness::*;

pub(crate) const SECOND: u64 = 1_000_000;

pub(crate) fn leaf_of(key: &Key, partition: PartitionId) -> u32 {
    gramme_merkle::leaf_of(PARTITIONER.hash(key.as_bytes()).0 << partition.depth, 6)
}

pub(crate) fn value(dot: Dot) -> Object {
    let content = Some(Content::from_body(b"v"));
    let sibling = Sibling {
        timestamp: Timestamp::from_millis(WALL_CLOCK_US / 1_000),
        write_id: 1,
        expires_at_ms: None,
        content,
        origin: Default::default(),
        strict: None,
    };
    Object::from_write(&Context::new(), dot, sibling)
}

pub(crate) fn seen_up_to(actor: Actor, last: u64) -> SeenSet {
    let mut seen = SeenSet::new();
    seen.insert_range(actor, 1, last);
    seen
}

/// Restarts a node from the disk of `before`, without an object cache. The rows of `corrupt_keys` are dropped
/// as corrupt.
pub(crate) fn restarted(before: &Harness, corrupt_keys: &[&Key]) -> Harness {
    let mut disk = before.disk.clone();
    let mut objects = before.objects.clone();
    for key in corrupt_keys {
        let object = Object::decode(&objects.remove(key).expect("a row")).expect("an object");
        let partition = before.partition_of(key);
        let digest = Some(digest_of(key, &object));
        let row = disk.partitions.get_mut(&partition).expect("a partition");
        row.total.replace(digest, None);
        row.leaves.entry(leaf_of(key, partition)).or_default().replace(digest, None);
        row.is_corrupt = true;
    }
    let mut harness = start_harness(3, disk, Limits { cache_bytes: 0, ..LIMITS });
    harness.objects = objects;
    harness.verify_startup();
    harness
}

/// Returns a node with a gap in its seen-set: a key's context covers five dots of an actor, but the node has
/// seen only the last. Also returns that dot.
pub(crate) fn with_gap() -> (Harness, Dot) {
    let mut harness = harness(3);
    harness.connect();
    let dead = Dot::new(Actor(77), 5);
    let mut read = Context::new();
    read.advance(dead.actor, dead.counter);
    harness.write_from(B, dead, read);
    harness.commit_all();
    (harness, dead)
}

impl Harness {
    /// Returns a key in the same partition as the default test key, but in a different Merkle leaf.
    pub(crate) fn key_in_other_leaf(&self) -> Key {
        let partition = self.partition();
        let mut keys = (0..).map(|n| Key::new("default", "b", format!("x{n}")).expect("valid"));
        keys.find(|other| {
            self.replica.layout().partition_of(PARTITIONER.hash(other.as_bytes())) == partition
                && leaf_of(other, partition) != leaf_of(&key(), partition)
        })
        .expect("a key")
    }

    /// Makes the node detect data loss, and asserts that all partitions are recovering.
    pub(crate) fn lose_data(&mut self) {
        self.lose_owned_data();
        assert_eq!(self.replica.stats().partitions_recovering, 8);
    }

    /// Makes the node detect data loss by sending it a log position beyond its own. Also works if the node
    /// owns only some partitions.
    pub(crate) fn lose_owned_data(&mut self) {
        let heartbeat = self.sent_heartbeat(B);
        let beyond = self.signed_position(&heartbeat, 100);
        self.receive_heartbeat(B, Some(beyond), WALL_CLOCK_US + self.now);
        self.commit_all();
    }

    pub(crate) fn state_from(
        &mut self,
        from: NodeId,
        id: RequestId,
        key: &Key,
        object: &Object,
    ) -> Option<WriteReply> {
        self.sent.clear();
        let header = self.header();
        let position = ReplicaPosition::default();
        let repair = Repair { header, key: key.clone(), position, object: object.encode().into() };
        self.step(Input::Message { from, id, message: PeerMessage::Repair(repair) });
        self.commit_all();
        self.sent.iter().find_map(|(_, sent, message)| match message {
            PeerMessage::WriteReply(reply) if *sent == id => Some(reply.clone()),
            _ => None,
        })
    }

    /// Advances time by `micros` while peers reply with the messages that `respond` returns.
    pub(crate) fn drive(
        &mut self,
        micros: u64,
        mut respond: impl FnMut(&Harness, NodeId, &PeerMessage) -> Option<PeerMessage>,
    ) {
        let deadline = self.now + micros;
        while self.now < deadline {
            let mut rounds = 0;
            while !self.sent.is_empty() && rounds < 50 {
                rounds += 1;
                for (to, id, message) in std::mem::take(&mut self.sent) {
                    if let Some(message) = respond(self, to, &message) {
                        self.step(Input::Message { from: to, id, message });
                    }
                }
                self.commit_all();
            }
            self.commit_all();
            self.now = self.timer.clamp(self.now + 1, self.now + SECOND);
            self.step(Input::Timer);
            self.receive_heartbeat(B, None, (WALL_CLOCK_US + self.now) - self.lag);
            self.receive_heartbeat(C, None, WALL_CLOCK_US + self.now);
        }
        self.commit_all();
    }

    pub(crate) fn sums(&self, partition: PartitionId) -> Vec<(u32, RangeDigest)> {
        let leaves = &self.disk.partitions[&partition].leaves;
        let leaves = leaves.iter().filter(|(_, leaf)| leaf.count > 0);
        leaves.map(|(number, leaf)| (*number, RangeDigest { count: leaf.count, sum: leaf.sum })).collect()
    }
}

pub(crate) fn same_roots_reply(roots: &Roots, dots: &SeenSet) -> PeerMessage {
    let seen = |&partition: &_| PartitionSeenSet {
        partition,
        disk_id: 0,
        dots: dots.clone(),
        epoch: Default::default(),
        ballots: Default::default(),
    };
    let seen = roots.seen_set_partitions.iter().map(seen).collect();
    PeerMessage::RootsReply(RootsReply {
        is_same: true,
        roots: Vec::new(),
        ineligible: Vec::new(),
        seen,
        fenced: LayoutId::new(1, 1),
    })
}

pub(crate) fn put_row(harness: &mut Harness, key: &Key, object: &Object, id: RequestId) {
    harness.state_from(B, id, key, object).expect("a reply");
}
