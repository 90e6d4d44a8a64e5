//! Comparing a differing leaf, one page of rows at a time.
//!
//! This node sends its keys with the digests of their clocks. The peer replies with the objects that this node lacks, and names
//! those that it lacks itself. The leaf goes on once all of them are merged, here and there.

use bytes::Bytes;
use gramme_api::{HashedKey, ScanBound};
use gramme_object::{Key, Object};
use gramme_quorum::ReplicaPosition;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{ShardContext, repair_durability, request_header};
use gramme_step::{IncomingObject, Instant, RequestId, ScanRange, ScanWaiter, WriteOptions, WriteWaiter};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{CompareRangeReply, Priority, Repair};

/// The timeout for answers, in microseconds.
pub(super) const RESPONSE_TIMEOUT_US: u64 = 10_000_000;

/// A leaf that is being compared.
#[derive(Debug)]
pub(super) struct LeafComparison {
    peer: NodeId,
    pub(super) partition: PartitionId,
    /// The first hash that was not compared yet, and the last one of the leaf.
    pub(super) next: u64,
    pub(super) last: u64,
    /// The last key of the hash `next` that was compared.
    pub(super) after: Option<Key>,
    /// The rows being compared. The peer may request some.
    pub(super) rows: Vec<(HashedKey, Bytes)>,
    /// The peer's rows that wait for room.
    received: Vec<(Key, Bytes)>,
    pub(super) keys: u64,
    pub(super) bytes: u64,
    /// How far the present page was compared.
    pub(super) through: ScanBound,
    /// How many rows are still being merged, here or at the peer.
    pub(super) merging: usize,
    /// Whether every state was merged.
    pub(super) is_complete: bool,
    /// Whether both sums of the leaf are as in the last exchange. The difference can then not be repaired, and is no reason to
    /// compare again soon.
    pub(super) is_unchanged: bool,
    /// When the peer counts as silent. `None` while the next page waits for the budget.
    pub(super) deadline: Option<Instant>,
}

impl LeafComparison {
    /// Begins to compare a leaf.
    pub(super) fn start(
        local: &mut ShardContext<'_>,
        peer: NodeId,
        (partition, leaf): (PartitionId, u32),
        is_unchanged: bool,
    ) -> (u64, Self) {
        let (next, last) = local.cluster.map.leaf_range(partition, leaf);
        let mut comparison = Self {
            peer,
            partition,
            next,
            last,
            rows: Vec::new(),
            received: Vec::new(),
            keys: 0,
            bytes: 0,
            after: None,
            through: ScanBound::default(),
            merging: 0,
            is_complete: true,
            is_unchanged,
            deadline: None,
        };
        let comparison_id = local.cx.next_id();
        comparison.read(local, comparison_id);
        (comparison_id, comparison)
    }

    /// Reads the next rows.
    pub(super) fn read(&mut self, local: &mut ShardContext<'_>, comparison_id: u64) {
        self.deadline = Some(local.cx.now.monotonic + RESPONSE_TIMEOUT_US);
        let rows = ScanRange::Range { partition: self.partition, first: self.next, last: self.last };
        local.store.scan(
            local.cx,
            rows,
            self.after.clone().map(|key| local.cluster.map.hash_key(key)),
            ScanWaiter::Leaf(comparison_id, self.peer),
        );
    }

    /// Keeps the received objects for [`Self::merge_received`].
    pub(super) fn on_reply(&mut self, reply: &CompareRangeReply) {
        self.through = ScanBound { hash: reply.through, key: reply.last_key.clone() };
        // The peer may hold acknowledged writes that it cannot read, and that are not here.
        self.is_complete &= !reply.is_corrupt;
        self.received = reply.objects.iter().rev().cloned().collect();
        self.bytes += self.received.iter().map(|(_, stored)| stored.len() as u64).sum::<u64>();
    }

    /// Merges as many as there is room for; the others follow when these are stored. A leaf that is given up begins again at its
    /// first key, so that a large group would hardly ever end. Returns whether the leaf can go on.
    pub(super) fn merge_received(&mut self, local: &mut ShardContext<'_>, comparison_id: u64) -> bool {
        while let Some((key, stored)) = self.received.last().cloned()
            && self.merge(local, comparison_id, &key, &stored, self.merging > 0)
        {
            self.received.pop();
            self.deadline = Some(local.cx.now.monotonic + RESPONSE_TIMEOUT_US);
        }
        self.received.is_empty() || self.merging > 0
    }

    /// The rows that the peer requests, except those that its own reply already includes. They count as being merged until
    /// the peer has answered.
    pub(super) fn take_requested(&mut self, reply: &CompareRangeReply) -> Vec<(HashedKey, Bytes)> {
        let is_known = |(hashed_key, ours): &(HashedKey, Bytes)| {
            let theirs = reply.objects.iter().find(|(key, _)| *key == hashed_key.key);
            theirs.is_some_and(|(_, theirs)| includes(theirs, ours))
        };
        let rows = std::mem::take(&mut self.rows).into_iter();
        let requested = rows.filter(|row| reply.missing_keys.contains(&row.0.key) && !is_known(row));
        let requested: Vec<_> = requested.collect();
        self.merging += requested.len();
        self.bytes += requested.iter().map(|(_, stored)| stored.len() as u64).sum::<u64>();
        requested
    }

    pub(super) fn merge(
        &mut self,
        local: &mut ShardContext<'_>,
        comparison_id: u64,
        key: &Key,
        stored: &Bytes,
        can_wait: bool,
    ) -> bool {
        let hashed_key = local.cluster.map.hash_key(key.clone());
        let decoded = Object::decode(stored).ok().filter(|_| hashed_key.partition == self.partition);
        let Some(object) = decoded else {
            self.is_complete = false;
            return true;
        };
        let ShardContext { cx, cluster, store } = local;
        // Rows that can wait keep the room of background work full.
        let priority = if can_wait { Priority::Background } else { Priority::Foreground };
        if !cx.has_disk_space_for(object.has_value()) || store.is_full(cx, priority) {
            return false;
        }
        self.merging += 1;
        let writer = WriteWaiter::Exchange(comparison_id, self.peer);
        let write_options =
            WriteOptions { writer, level: repair_durability(cluster, key), priority: Priority::Background };
        let incoming = IncomingObject { object, stored: stored.clone() };
        store.merge(cx, &hashed_key, incoming, write_options);
        true
    }
}

/// Whether one stored state includes another.
fn includes(theirs: &Bytes, ours: &Bytes) -> bool {
    let (Ok(theirs), Ok(ours)) = (Object::decode(theirs), Object::decode(ours)) else { return false };
    let mut merged = theirs.clone();
    merged.merge(&ours);
    merged == theirs
}

pub(super) fn send_repair(
    local: &mut ShardContext<'_>,
    to: NodeId,
    hashed_key: &HashedKey,
    object: Bytes,
) -> RequestId {
    let ShardContext { cx, cluster, .. } = local;
    let id = cx.next_request_id();
    let header = request_header(cluster, hashed_key.partition);
    let repair = Repair { header, key: hashed_key.key.clone(), position: ReplicaPosition::default(), object };
    cx.send(to, id, RESPONSE_TIMEOUT_US, PeerMessage::Repair(repair));
    id
}
