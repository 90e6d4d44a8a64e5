//! Compares adjacent differing Merkle leaves with a peer, one page of rows at a time.
//!
//! This node sends its keys with the digests of their versions. The peer replies with the objects that this
//! node lacks, and lists the keys that it lacks itself. The comparison continues once all of them are merged
//! on both sides. The peer withholds the layers of a collection that this node's context covers. This node withholds all large
//! layers until the peer asks for them.
//!
//! If this node has few rows of a partition, all leaves differ and it has almost no keys to send. One comparison
//! then copies the whole partition in key order, with a full reply and one write batch for each round trip.

use std::ops::Range;

use gramme_api::{HashedKey, ScanBound, digest_of};
use gramme_object::{IncomingObject, Key, MessageObject, Sibling, StoredObject};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{ChangeMarker, ShardContext, decode_incoming, repair_durability};
use gramme_step::{Instant, SCAN_BATCH_ROWS, ScanRange, ScanWaiter, SpaceUse, WriteOptions, WriteWaiter};
use gramme_vclock::Context;
use gramme_wire::peer::{CompareRangeReply, ComparedKey, Priority};

use crate::sender::{Row, Source};

/// The time after which a page that has made no progress ends its exchange, in microseconds. Lost requests are detected long
/// before, unless the link needs that long for them.
const STALL_TIMEOUT_US: u64 = 600_000_000;
/// The number of local rows that a page may have, even if the peer has compared none of the previous one.
const MIN_PAGE_ROWS: usize = 8;

/// Adjacent Merkle leaves that differ from a peer's, or are empty on both nodes.
#[derive(Clone, Debug)]
pub(super) struct LeafRange {
    pub(super) partition: PartitionId,
    pub(super) leaves: Range<u32>,
    /// Whether the local and remote digests are all the same as in the previous anti-entropy exchange. If so, the
    /// difference cannot be repaired and must not trigger an early exchange.
    pub(super) is_unchanged: bool,
}

/// An in-progress comparison of adjacent Merkle leaves with a peer.
#[derive(Debug)]
pub(super) struct LeafComparison {
    peer: NodeId,
    pub(super) range: LeafRange,
    /// The first key hash that has not been compared with the peer yet. The last leaf ends at `last`.
    pub(super) next: u64,
    pub(super) last: u64,
    /// The last key compared with the peer among the keys with the hash at which the Merkle leaf comparison
    /// resumes.
    pub(super) after: Option<Key>,
    /// The current page of local rows in a Merkle leaf comparison, which the peer may request.
    pub(super) rows: Vec<(HashedKey, StoredObject)>,
    /// The maximum length of `rows`. Those beyond the end of the peer's page are read and sent again for the next one.
    row_limit: usize,
    /// The position up to which `rows` is complete.
    pub(super) scanned_through: ScanBound,
    /// The state of the partition when the scan for `rows` started.
    scanned_at: ChangeMarker,
    /// The time at which the scan for `rows` started.
    read_at: Instant,
    /// The rows received from the peer in a Merkle leaf comparison that are waiting for local write capacity.
    received: Vec<(Key, MessageObject)>,
    pub(super) keys: u64,
    pub(super) bytes: u64,
    /// The total size of the objects that the peer has sent.
    pub(super) received_bytes: u64,
    /// The key position up to which the current page of a Merkle leaf's rows was compared with the peer.
    pub(super) through: ScanBound,
    /// The number of rows of a Merkle leaf comparison that are still being merged, locally or on the peer.
    pub(super) merging: usize,
    /// Whether nothing in this Merkle leaf was missed so far: no merge failed, no rows were skipped or
    /// unreadable, and the peer was quorum-eligible.
    pub(super) is_complete: bool,
    /// The time at which a Merkle leaf comparison times out, or `None` while its next page is waiting for the
    /// rate limit.
    pub(super) deadline: Option<Instant>,
}

impl LeafComparison {
    /// Starts comparing the keys in `range` with `peer`. Returns the comparison and its ID.
    pub(super) fn start(local: &mut ShardContext<'_>, peer: NodeId, range: LeafRange) -> (u64, Self) {
        let hashes = |leaf| local.cluster.map.leaf_range(range.partition, leaf);
        let next = hashes(range.leaves.start).0;
        let last = hashes(range.leaves.end - 1).1;
        let mut comparison = Self {
            peer,
            range,
            next,
            last,
            rows: Vec::new(),
            row_limit: SCAN_BATCH_ROWS,
            scanned_through: ScanBound::default(),
            scanned_at: None,
            read_at: local.cx.now.monotonic,
            received: Vec::new(),
            keys: 0,
            bytes: 0,
            received_bytes: 0,
            after: None,
            through: ScanBound::default(),
            merging: 0,
            is_complete: true,
            deadline: None,
        };
        let comparison_id = local.cx.next_id();
        comparison.read(local, comparison_id);
        (comparison_id, comparison)
    }

    /// Starts reading the next page of local rows for a Merkle leaf comparison.
    pub(super) fn read(&mut self, local: &mut ShardContext<'_>, comparison_id: u64) {
        self.deadline = Some(local.cx.now.monotonic + STALL_TIMEOUT_US);
        self.read_at = local.cx.now.monotonic;
        self.scanned_at = local.store.change_marker(self.range.partition);
        let rows = ScanRange::Range { partition: self.range.partition, first: self.next, last: self.last };
        local.store.scan(
            local.cx,
            rows,
            self.after.clone().map(|key| local.cluster.map.hash_key(key)),
            ScanWaiter::Leaf { comparison_id, peer: self.peer, limit: self.row_limit },
        );
    }

    /// Ends the comparison because a page is unreadable, and returns the leaves that must be compared one by one to
    /// find out which of them is.
    pub(super) fn skip(&mut self, local: &ShardContext<'_>) -> Vec<LeafRange> {
        self.through = ScanBound::end_of(self.last);
        let LeafRange { partition, leaves, .. } = self.range.clone();
        let is_pending = |leaf: &u32| local.cluster.map.leaf_range(partition, *leaf).1 >= self.next;
        let pending: Vec<_> = leaves.filter(is_pending).collect();
        if pending.len() == 1 {
            self.is_complete = false;
            return Vec::new();
        }
        self.range.leaves.end -= pending.len() as u32;
        pending.into_iter().map(|leaf| LeafRange { leaves: leaf..leaf + 1, ..self.range.clone() }).collect()
    }

    /// Records the peer's reply in a Merkle leaf comparison. Stores the objects of new keys together, and queues
    /// the others to be merged one by one.
    pub(super) fn on_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        comparison_id: u64,
        reply: &CompareRangeReply,
    ) {
        self.through = ScanBound { hash: reply.through, key: reply.last_key.clone() };
        self.deadline = Some(local.cx.now.monotonic + STALL_TIMEOUT_US);
        self.adapt_row_limit();
        // The peer may hold acknowledged writes that it cannot read and that this node lacks.
        self.is_complete &= !reply.is_corrupt && !reply.has_omissions;
        let bytes = reply.objects.iter().map(|(_, stored)| stored.len() as u64).sum::<u64>();
        self.bytes += bytes;
        self.received_bytes += bytes;

        let rows = reply
            .objects
            .iter()
            .map(|(key, stored)| (local.cluster.map.hash_key(key.clone()), stored.clone()));
        let (absent, mut others): (Vec<_>, Vec<_>) =
            rows.partition(|(hashed_key, _)| self.was_absent(hashed_key));
        let level =
            absent.iter().map(|(hashed_key, _)| repair_durability(local.cluster, &hashed_key.key)).max();
        if let Some(level) = level {
            let writer = WriteWaiter::Exchange(comparison_id, self.peer);
            let write_options = WriteOptions { writer, level, priority: Priority::Background };
            others.extend(local.store.merge_page(
                local.cx,
                self.range.partition,
                self.scanned_at,
                absent,
                write_options,
            ));
        }
        let staged = reply.objects.len() - others.len();
        if staged > 0 {
            // The batch completes like a single row, which counts the remaining key.
            self.merging += 1;
            self.keys += staged as u64 - 1;
        }
        self.received =
            others.into_iter().rev().map(|(hashed_key, stored)| (hashed_key.key, stored)).collect();
    }

    /// Limits the next page to about twice the local rows that the peer has just compared.
    ///
    /// Clients write to a partition while it waits for its copy. Without this limit, every page would list all those rows.
    fn adapt_row_limit(&mut self) {
        let compared = if self.through < self.scanned_through {
            self.rows.partition_point(|(hashed_key, _)| self.through.covers(hashed_key))
        } else {
            // Deleted rows count toward the limit too.
            self.row_limit
        };
        self.row_limit = SCAN_BATCH_ROWS.min(MIN_PAGE_ROWS + 2 * compared);
    }

    /// Returns `true` if the scan of the current page has covered the key and found no row.
    fn was_absent(&self, hashed_key: &HashedKey) -> bool {
        (hashed_key.hash.0, Some(&hashed_key.key)) > (self.next, self.after.as_ref())
            && self.scanned_through.covers(hashed_key)
            && self.rows.binary_search_by(|(ours, _)| ours.cmp(hashed_key)).is_err()
    }

    /// Merges as many of the rows that a peer sent in a Merkle leaf comparison as there is local write
    /// capacity for. Returns `false` if the comparison cannot make progress.
    ///
    /// The remaining rows are merged once these are stored. Aborting instead would restart the leaf at its
    /// first key, so a large key group would rarely finish.
    pub(super) fn merge_received(&mut self, local: &mut ShardContext<'_>, comparison_id: u64) -> bool {
        while let Some((key, stored)) = self.received.last().cloned()
            && self.merge(local, comparison_id, &key, &stored, self.merging > 0)
        {
            self.received.pop();
            self.deadline = Some(local.cx.now.monotonic + STALL_TIMEOUT_US);
        }
        self.received.is_empty() || self.merging > 0
    }

    /// Takes the local rows that the peer requested in a Merkle leaf comparison, except rows whose versions
    /// the peer's own objects already include, and rows that the peer has garbage-collected.
    ///
    /// The rows count toward `merging` until they have an outcome.
    pub(super) fn take_requested(
        &mut self,
        local: &mut ShardContext<'_>,
        comparison: u64,
        reply: &CompareRangeReply,
    ) -> Vec<Row> {
        let mut requested = std::mem::take(&mut self.rows);
        requested.retain(|(hashed_key, ours)| {
            reply.missing_keys.contains(&hashed_key.key)
                && match reply.objects.iter().find(|(key, _)| *key == hashed_key.key) {
                    Some((_, theirs)) => !includes(theirs, ours),
                    None => !local.collect_if_dead(self.peer, hashed_key, ours),
                }
        });
        self.merging += requested.len();
        let source = Source::Exchange { comparison };
        let read_at = self.read_at;
        requested
            .into_iter()
            .map(|(hashed_key, stored)| Row { source, hashed_key, stored, read_at })
            .collect()
    }

    pub(super) fn merge(
        &mut self,
        local: &mut ShardContext<'_>,
        comparison_id: u64,
        key: &Key,
        stored: &MessageObject,
        can_wait: bool,
    ) -> bool {
        let hashed_key = local.cluster.map.hash_key(key.clone());
        let decoded = decode_incoming(key, stored.clone())
            .ok()
            .filter(|_| hashed_key.partition == self.range.partition);
        let Some(incoming) = decoded else {
            self.is_complete = false;
            return true;
        };
        let ShardContext { cx, cluster, store } = local;
        // Rows that can wait keep the background write queue full, so a row that cannot wait uses the
        // foreground limit.
        let priority = if can_wait { Priority::Background } else { Priority::Foreground };
        if !cx.has_disk_space_for(SpaceUse::Frees) || store.is_full(cx, priority) {
            return false;
        }
        self.merging += 1;
        let writer = WriteWaiter::Exchange(comparison_id, self.peer);
        let write_options =
            WriteOptions { writer, level: repair_durability(cluster, key), priority: Priority::Background };
        store.merge(cx, &hashed_key, incoming, write_options);
        true
    }
}

/// Summarizes a local row for a peer. Returns `None` if it has no versions or cannot be decoded.
pub(super) fn compared_key(
    (hashed_key, stored): &(HashedKey, StoredObject),
    has_size: bool,
) -> Option<ComparedKey> {
    let object = stored.decode().ok().filter(|object| !object.versions().is_empty())?;
    let key = hashed_key.key.clone();
    // The peer must not withhold a purged layer, which looks like any tombstone if it had no expiry of its own.
    let may_lack_layer =
        object.versions().len() > 1 && key.is_crdt() && object.versions().values().any(Sibling::is_tombstone);
    let context =
        if object.is_restorable(&key) || may_lack_layer { Context::new() } else { object.context().clone() };
    let data_size = if has_size { SpaceUse::data_size(&object) } else { 0 };
    Some(ComparedKey { digest: digest_of(&key, &object).0, context, key, data_size })
}

/// Returns `true` if merging `ours` into the encoded object `theirs` changes nothing.
fn includes(theirs: &MessageObject, ours: &StoredObject) -> bool {
    let (Ok(theirs), Ok(ours)) = (IncomingObject::decode(theirs.clone()), ours.decode()) else {
        return false;
    };
    // If `ours` has superseded a withheld layer, the merge removes that layer.
    let Ok(theirs) = theirs.complete(&ours, |_| false) else { return false };
    let mut merged = theirs.clone();
    merged.merge(&ours);
    merged == theirs
}
