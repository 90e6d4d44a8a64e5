//! The local state of one partition: its role, actor epoch, dot counter, seen-set and Merkle tree.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::{HashedKey, origin_partition};
use gramme_base::{DecodeError, planted};
use gramme_merkle::{Leaf, Tree};
use gramme_object::{Ballot, Object};
use gramme_quorum::ActorEpoch;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{BatchOp, BatchSeq, NewDots, RowSummary, StoredPartition};
use gramme_vclock::{Actor, Dot, SeenSet};
use gramme_wire::peer::{PartitionBallots, RangeDigest};
use smallvec::SmallVec;

use super::arrivals::Arrivals;
use super::gc_schedule::row_cost;
use super::record::{PartitionDelta, PartitionRecord, Role};
use super::summary::BucketSummary;

/// The number of writes after which a partition checks whether a new record should replace its deltas.
const WRITES_PER_RECORD_CHECK: usize = 64;

/// The reason why a local replica does not count toward quorums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ineligible {
    /// The replica may lack acknowledged writes.
    Recovering,
    /// The other owners have not yet confirmed that the replica was not rolled back.
    Unverified,
}

/// The metadata of this node's replica of one partition.
#[derive(Clone, Debug)]
pub struct Partition {
    id: PartitionId,
    role: Role,
    actor: Actor,
    started_at_us: u64,
    /// The number of dots that this replica has issued for the partition under its current actor.
    counter: u64,
    /// A random ID for this replica's stored data. It changes after a data loss or rollback, and is 0 once
    /// all rows are dropped.
    disk_id: u64,
    /// The number of write batches that have changed the partition, which is preserved across restarts.
    change_count: u64,
    seen: SeenSet,
    tree: Tree,
    /// The buckets that may have rows in each Merkle leaf.
    pub(crate) buckets: BucketSummary,
    total: Leaf,
    /// The total size of all objects, in bytes. After a split, each half has an estimate, which may be
    /// negative. Only their sum is exact.
    bytes: i64,
    /// The latest known actor epoch of each of the partition's other owners, updated from their replies.
    known_epochs: SmallVec<(NodeId, ActorEpoch), 2>,
    /// The actors whose new writes the partition rejects, but whose existing writes may not all be stored
    /// locally yet.
    retiring: BTreeSet<Actor>,
    is_recovering: bool,
    is_verified: bool,
    /// The promise and the floor for the partition's strict keys.
    pub(super) ballots: PartitionBallots,
    /// The batch that last changed `ballots`.
    pub(super) ballots_batch: BatchSeq,
    /// The size of the last record and of the deltas that follow it. Every run starts with a new record.
    metadata_bytes: usize,
    /// The number of writes since [`Self::is_record_due`] last compared the sizes.
    unchecked_writes: usize,
    /// The `change_count` of the last batch of this run that changed a row in each Merkle leaf.
    leaf_changes: Vec<u64>,
    /// The writes that have arrived from elsewhere during the running full sync from each peer.
    pub(super) arrivals: BTreeMap<NodeId, Arrivals>,
}

/// The actor, start time and spare disk ID with which a replica starts a new actor epoch for a partition.
#[derive(Clone, Copy, Debug)]
pub struct NewEpoch {
    pub actor: Actor,
    /// The random ID to assign to the replica's stored data if the partition is new or has lost data.
    pub disk_id: u64,
    /// The start time of a replica's new actor epoch in microseconds, which must be later than that of every
    /// earlier one.
    pub started_at_us: u64,
}

impl Partition {
    /// Loads a partition's stored metadata at startup, and gives the replica a new actor for its future
    /// writes.
    pub fn open(
        id: PartitionId,
        stored: &StoredPartition,
        tree: Tree,
        new_epoch: NewEpoch,
    ) -> Result<Self, DecodeError> {
        let mut record = match stored.record.is_empty() {
            true => initial_record(new_epoch),
            false => PartitionRecord::decode(stored.record.clone())?,
        };
        let mut actor = new_epoch.actor;
        let mut counter = 0;
        if planted!(KeepActorEpoch) {
            actor = record.actor;
            counter = record.counter;
        }
        for delta in &stored.deltas {
            let delta = PartitionDelta::decode(delta.clone())?;
            if delta.change_count > record.change_count {
                record.change_count = delta.change_count;
                record.bytes = delta.bytes;
            }
            counter = if planted!(KeepActorEpoch) { counter.max(delta.counter) } else { counter };
            for dot in delta.dots {
                record.seen.insert(dot);
            }
        }
        if planted!(KeepActorEpoch) && !stored.record.is_empty() {
            // Leave a margin for dots that a crash may have lost.
            counter += 64;
        }
        let mut created = Self::from_record(id, record, tree, stored.total, NewEpoch { actor, ..new_epoch });
        created.counter = counter;
        if stored.is_corrupt {
            created.on_rows_lost(new_epoch.disk_id);
        }
        Ok(created)
    }

    /// Creates an empty partition.
    pub(crate) fn new(id: PartitionId, leaf_bits: u8, new_epoch: NewEpoch) -> Self {
        let record = initial_record(new_epoch);
        let tree = Tree::new(leaf_bits);
        Self::from_record(id, record, tree, Leaf::default(), new_epoch)
    }

    /// Splits the partition in two. Each half inherits the seen-set and starts a new actor epoch.
    pub(crate) fn split(mut self, new_epoch: [NewEpoch; 2]) -> [Self; 2] {
        let tree = std::mem::replace(&mut self.tree, Tree::new(0));
        let ids = self.id.split();
        let [lower, upper] = tree.split();
        // The size of each half is known only after its rows are scanned. Until then, divide the bytes in
        // proportion to the key count plus one, because a half without keys may still have rows without
        // versions.
        let keys = |count: u64| i128::from(count) + 1;
        let share = i128::from(self.bytes) * keys(lower.total(0, 0).count) / (keys(self.total.count) + 1);
        let bytes = [share as i64, self.bytes - share as i64];
        let half = |at: usize, tree: Tree| Self {
            id: ids[at],
            actor: if planted!(ShareEpochAfterSplit) { self.actor } else { new_epoch[at].actor },
            started_at_us: new_epoch[at].started_at_us.max(self.started_at_us.saturating_add(1)),
            counter: if planted!(ShareEpochAfterSplit) { self.counter } else { 0 },
            total: tree.total(0, 0),
            buckets: BucketSummary::new(&tree),
            leaf_changes: vec![0; 1 << tree.bits()],
            tree,
            bytes: bytes[at],
            arrivals: BTreeMap::new(),
            ..self.clone()
        };
        [half(0, lower), half(1, upper)]
    }

    fn from_record(
        id: PartitionId,
        record: PartitionRecord,
        tree: Tree,
        total: Leaf,
        new_epoch: NewEpoch,
    ) -> Self {
        Self {
            id,
            role: record.role,
            actor: new_epoch.actor,
            // Later than every earlier actor epoch, even if the clock went backward.
            started_at_us: new_epoch.started_at_us.max(record.started_at_us.saturating_add(1)),
            counter: 0,
            disk_id: record.disk_id,
            change_count: record.change_count,
            seen: record.seen,
            buckets: BucketSummary::new(&tree),
            leaf_changes: vec![0; 1 << tree.bits()],
            tree,
            total,
            bytes: record.bytes.cast_signed(),
            known_epochs: record.known_epochs.into_iter().collect(),
            retiring: record.retiring.into_iter().collect(),
            is_recovering: record.is_recovering,
            is_verified: false,
            ballots: record.ballots,
            ballots_batch: BatchSeq::default(),
            metadata_bytes: 0,
            unchecked_writes: 0,
            arrivals: BTreeMap::new(),
        }
    }

    pub(crate) const fn id(&self) -> PartitionId {
        self.id
    }

    /// Returns whether this node is an owner of the partition, a former owner that still has its data, or is
    /// deleting it.
    pub const fn role(&self) -> Role {
        self.role
    }

    /// Returns `true` if this node owns the partition and accepts its writes.
    pub(crate) const fn is_owned(&self) -> bool {
        matches!(self.role, Role::Owner)
    }

    /// Sets whether this node is an owner of the partition, a former owner that still has its data, or is
    /// deleting it. Returns `true` if the role changed.
    pub fn set_role(&mut self, role: Role) -> bool {
        std::mem::replace(&mut self.role, role) != role
    }

    /// Marks a formerly owned partition as being deleted, resets its disk ID and set of seen writes, and
    /// returns the metadata record to store.
    ///
    /// The seen-set is cleared because the rows will no longer match it. The new `disk_id` makes in-progress
    /// full syncs from this replica fail.
    pub(crate) fn start_dropping(&mut self, disk_id: u64) -> BatchOp {
        self.role = Role::Dropping;
        self.disk_id = disk_id;
        self.seen = SeenSet::new();
        self.ballots = PartitionBallots::default();
        self.retiring.clear();
        self.record()
    }

    /// Returns `true` if all rows of the partition have been dropped.
    pub fn is_dropped(&self) -> bool {
        self.role == Role::Dropping && self.disk_id == 0
    }

    /// Returns the rows that clear the Merkle leaves and mark the partition as dropped, once all of its
    /// objects are deleted.
    pub(crate) fn into_dropped_rows(mut self) -> Vec<BatchOp> {
        let full = (0..1 << self.tree.bits()).filter(|number| self.tree.leaf(*number) != Leaf::default());
        let empty = |number| self.leaf_row(number, Leaf::default());
        let mut rows: Vec<BatchOp> = full.map(empty).collect();
        self.disk_id = 0;
        self.total = Leaf::default();
        self.bytes = 0;
        self.known_epochs.clear();
        rows.push(self.record());
        rows
    }

    /// Returns the writer ID under which this node currently issues writes for the partition, with the time
    /// that it started using it.
    pub(crate) const fn actor_epoch(&self) -> ActorEpoch {
        ActorEpoch { actor: Some(self.actor), started_at_us: self.started_at_us }
    }

    pub(crate) const fn disk_id(&self) -> u64 {
        self.disk_id
    }

    /// Returns the partition's Merkle root: its key count and digest sum.
    pub const fn total(&self) -> Leaf {
        self.total
    }

    /// Returns the non-empty Merkle leaves with their indexes.
    pub(crate) fn leaves(&self) -> Vec<(u32, RangeDigest)> {
        let leaves = (0..1 << self.tree.bits()).map(|number| (number, self.tree.leaf(number)));
        leaves
            .filter(|(_, leaf)| leaf.count > 0)
            .map(|(number, leaf)| (number, to_range_digest(leaf)))
            .collect()
    }

    pub(crate) fn leaf(&self, number: u32) -> Leaf {
        self.tree.leaf(number)
    }

    /// Returns the estimated cost of reading all rows of a Merkle leaf, in units of small rows.
    pub(super) fn scan_cost(&self, number: u32) -> u64 {
        self.leaf(number).count.saturating_mul(row_cost(self.mean_row_bytes()))
    }

    /// Returns the estimated cost of reading all rows, in units of small rows.
    pub(super) fn total_scan_cost(&self) -> u64 {
        self.total.count.saturating_mul(row_cost(self.mean_row_bytes()))
    }

    /// Returns the cost of reading as many average rows as have `bytes` bytes together, in units of small rows.
    pub(super) fn average_cost(&self, bytes: u64) -> u64 {
        let mean = self.mean_row_bytes();
        bytes.saturating_mul(row_cost(mean)) / mean.max(1)
    }

    pub(super) fn mean_row_bytes(&self) -> u64 {
        self.bytes.max(0).cast_unsigned() / self.total.count.max(1)
    }

    /// Returns the number of batches that have changed the partition.
    pub(crate) const fn change_count(&self) -> u64 {
        self.change_count
    }

    /// Returns `true` if no row in a Merkle leaf has changed since `marker` was taken.
    pub(super) fn is_leaf_unchanged(&self, number: u32, marker: super::ChangeMarker) -> bool {
        marker.is_some_and(|(disk_id, count)| {
            disk_id == self.disk_id && self.leaf_changes[number as usize] <= count
        })
    }

    /// Sets the total size of the partition's objects to `bytes`. Returns the difference from the previous
    /// value.
    pub(crate) const fn correct_size(&mut self, bytes: u64) -> i64 {
        let bytes = bytes.cast_signed();
        bytes - std::mem::replace(&mut self.bytes, bytes)
    }

    /// Returns the total size of the partition's objects, in bytes. After a split this is an estimate and may
    /// be negative.
    pub const fn bytes(&self) -> i64 {
        self.bytes
    }

    pub(crate) const fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    pub(crate) const fn is_verified(&self) -> bool {
        self.is_verified
    }

    /// Checks whether this replica counts toward R and W.
    pub(crate) const fn check_eligible(&self) -> Result<(), Ineligible> {
        if self.is_recovering {
            Err(Ineligible::Recovering)
        } else if !self.is_verified {
            Err(Ineligible::Unverified)
        } else {
            Ok(())
        }
    }

    pub(crate) const fn mark_verified(&mut self) {
        self.is_verified = true;
    }

    pub(crate) fn has_seen(&self, dot: Dot) -> bool {
        self.seen.contains(dot)
    }

    /// Issues the dot for a new write, which consists of this replica's actor and its next counter value.
    /// The dot is added to the seen-set with the batch that stores the write.
    pub(crate) const fn next_dot(&mut self) -> Dot {
        self.counter += 1;
        Dot::new(self.actor, self.counter)
    }

    pub(super) const fn release_dot(&mut self) {
        self.counter -= 1;
    }

    /// Adds the dots of an object's versions, and its context's individually listed dots, to the partition's
    /// seen writes, and returns the new ones.
    ///
    /// The version vector is never added, because it also covers dots that this replica has not received.
    /// `from` is the peer if the object arrived through anti-entropy.
    pub(crate) fn mark_seen(&mut self, object: &Object, from: Option<NodeId>) -> NewDots {
        if planted!(SeenFromVector) {
            for (actor, counter) in object.context().vector().iter() {
                for counter in counter.saturating_sub(64).max(1)..=counter {
                    self.seen.insert(Dot::new(actor, counter));
                }
            }
        }
        let dots = object.versions().dots().chain(object.context().extra_dots().iter().copied());
        let new_dots: NewDots = dots.filter(|&dot| self.seen.insert(dot)).collect();
        for (peer, arrivals) in &mut self.arrivals {
            if from != Some(*peer) {
                arrivals.record(&new_dots, object.rank().map(|rank| rank.ballot));
            }
        }
        new_dots
    }

    pub(crate) const fn seen(&self) -> &SeenSet {
        &self.seen
    }

    /// Merges another replica's seen-set into the local one. Returns `true` if any dot was new.
    ///
    /// All data that the replica had at that time must already be stored locally.
    pub(crate) fn merge_seen(&mut self, theirs: &SeenSet) -> bool {
        let is_new = !self.seen.includes(theirs);
        if is_new {
            self.seen.join(theirs);
            // The other replica has all writes of the actors that it has retired, so this replica now has
            // them too.
            let seen = &self.seen;
            self.retiring.retain(|actor| !seen.is_retired(*actor));
        }
        is_new
    }

    /// Puts a partition's replica into recovery after a data loss, with a new ID for its stored data and a
    /// new writer ID.
    ///
    /// The actor must change because it is unknown which counters the old one has used.
    pub(crate) fn on_data_loss(&mut self, new_epoch: NewEpoch) {
        self.disk_id = new_epoch.disk_id;
        self.actor = new_epoch.actor;
        self.started_at_us = new_epoch.started_at_us.max(self.started_at_us.saturating_add(1));
        self.counter = 0;
        self.start_recovery();
    }

    /// Puts a partition's replica into recovery after rows were lost, clearing its set of seen writes and
    /// assigning a new ID to its stored data.
    ///
    /// It is unknown which versions the rows held, and which of those are still live on other replicas.
    fn on_rows_lost(&mut self, disk_id: u64) {
        self.disk_id = disk_id;
        self.seen = SeenSet::new();
        self.start_recovery();
    }

    /// Marks the replica as recovering, because it may lack writes that it acknowledged.
    pub(crate) fn start_recovery(&mut self) {
        // The floor would reject the lost versions of strict keys.
        self.ballots.floor = Ballot::default();
        self.is_recovering = true;
    }

    /// Ends replica recovery, and returns the record to store.
    pub(crate) fn finish_recovery(&mut self) -> BatchOp {
        self.is_recovering = false;
        self.record()
    }

    /// Records the actor epoch of another owner of the partition, if it started later than the known one.
    pub(crate) fn record_actor_epoch(&mut self, node: NodeId, actor_epoch: ActorEpoch) {
        match self.known_epochs.iter_mut().find(|(other, _)| *other == node) {
            _ if actor_epoch.actor.is_none() => {}
            Some((_, known_epochs)) if actor_epoch.started_at_us > known_epochs.started_at_us => {
                *known_epochs = actor_epoch;
            }
            Some(_) => {}
            None => self.known_epochs.push((node, actor_epoch)),
        }
    }

    /// Discards the recorded actor epochs of nodes that no longer own the partition.
    pub fn retain_owner_epochs(&mut self, is_owner: impl Fn(NodeId) -> bool) {
        self.known_epochs.retain(|(node, _)| is_owner(*node));
    }

    /// Returns the latest known actor epoch of each of the partition's other owners.
    pub(crate) fn known_epochs(&self) -> Vec<(NodeId, ActorEpoch)> {
        self.known_epochs.to_vec()
    }

    /// Returns `true` if `actor` is the writer ID currently used for the partition by this node or, as far as
    /// is known, by another owner.
    pub(crate) fn is_current_actor(&self, actor: Actor) -> bool {
        self.actor == actor
            || self.known_epochs.iter().any(|(_, actor_epoch)| actor_epoch.actor == Some(actor))
    }

    /// Returns the actors whose new writes the partition rejects, but whose existing writes may not all be
    /// stored locally yet.
    pub(crate) fn retiring(&self) -> impl Iterator<Item = Actor> {
        self.retiring.iter().copied()
    }

    /// Returns `true` if a write must be rejected because its actor is retired, or is being retired and the
    /// write is new.
    ///
    /// Other replicas may discard such a version as outdated, so the write must not be acknowledged.
    pub(crate) fn is_retired(&self, dot: Dot) -> bool {
        self.retiring.contains(&dot.actor) && !self.seen.contains(dot) || self.seen.is_retired(dot.actor)
    }

    /// Starts retiring `actors`, so that the partition rejects their new writes. Returns `true` if any actor
    /// was added.
    pub(crate) fn retire(&mut self, actors: &[Actor]) -> bool {
        let seen = &self.seen;
        let before = self.retiring.len();
        self.retiring.extend(actors.iter().filter(|actor| !seen.is_retired(**actor)));
        self.retiring.len() > before
    }

    /// Finishes retiring `actors` by marking them in the seen-set. All of their writes must be stored locally.
    pub(crate) fn finish_retirement(&mut self, actors: &[Actor]) {
        for actor in actors {
            self.retiring.remove(actor);
            self.seen.retire(*actor);
        }
    }

    /// Updates the Merkle tree and size for a changed key. Returns the leaf's row, which must be committed in
    /// the same batch as the key and [`Self::next_row`].
    pub(crate) fn replace(
        &mut self,
        hashed_key: &HashedKey,
        (old, new): (RowSummary, RowSummary),
    ) -> BatchOp {
        let below = hashed_key.hash.0 << self.id.depth;
        let number = self.tree.replace(below, old.digest, new.digest);
        self.leaf_changes[number as usize] = self.change_count + 1;
        self.buckets.record(number, self.tree.leaf(number).count, &hashed_key.key);
        self.total.replace(old.digest, new.digest);
        self.bytes += new.bytes.cast_signed() - old.bytes.cast_signed();
        self.leaf_row(number, self.tree.leaf(number))
    }

    /// Builds the row that stores a Merkle leaf, keyed by the original partition from before any splits.
    fn leaf_row(&self, number: u32, leaf: Leaf) -> BatchOp {
        let (partition, first) = origin_partition(self.id, self.tree.bits());
        BatchOp::Leaf { partition, number: first + number, leaf }
    }

    /// Asserts the invariants that must hold whenever a batch is built for this partition.
    fn check_invariants(&self) {
        debug_assert_eq!(self.total, self.tree.total(0, 0), "the total must equal the sum of the leaves");
        debug_assert!(
            self.total.count > 0 || self.total.sum == 0,
            "an empty partition must have a zero digest sum"
        );
        debug_assert!(
            !self.retiring.iter().any(|actor| self.seen.is_retired(*actor)),
            "an actor is both retired and retiring"
        );
        debug_assert!(!self.retiring.contains(&self.actor), "the current actor is being retired");
        debug_assert!(
            self.role != Role::Dropping || self.retiring.is_empty() && self.seen.is_empty(),
            "a partition that is being dropped must have an empty seen-set"
        );
    }

    /// Returns the partition metadata to store with the next write batch: usually an incremental update, and
    /// periodically the full record.
    pub(crate) fn next_row(&mut self, dots: NewDots) -> BatchOp {
        self.check_invariants();
        self.change_count += 1;
        if self.is_record_due(dots.len().max(1)) {
            return self.record();
        }
        let actor = self.actor;
        let counter = self.counter;
        let bytes = self.bytes.cast_unsigned();
        let delta = PartitionDelta { actor, counter, change_count: self.change_count, bytes, dots }.encode();
        self.metadata_bytes += delta.len();
        BatchOp::Delta { partition: self.id, total: self.total, delta }
    }

    /// Counts a batch of `writes`, and returns `true` if a new record would about halve the stored metadata.
    ///
    /// During a copy, the seen-set has up to one gap per row, so records at a fixed interval would have a quadratic total
    /// size. With this rule, their total size is linear in that of the deltas.
    fn is_record_due(&mut self, writes: usize) -> bool {
        self.unchecked_writes += writes;
        if self.unchecked_writes <= WRITES_PER_RECORD_CHECK {
            return false;
        }
        self.unchecked_writes = 0;
        self.metadata_bytes >= 2 * self.seen.encoded_len()
    }

    /// Returns the row that stores the partition's full metadata record, which replaces its deltas.
    pub(crate) fn record(&mut self) -> BatchOp {
        self.unchecked_writes = 0;
        let record = PartitionRecord {
            role: self.role,
            actor: self.actor,
            started_at_us: self.started_at_us,
            counter: self.counter,
            disk_id: self.disk_id,
            change_count: self.change_count,
            bytes: self.bytes.cast_unsigned(),
            seen: self.seen.clone(),
            is_recovering: self.is_recovering,
            known_epochs: self.known_epochs(),
            ballots: self.ballots,
            retiring: self.retiring.iter().copied().collect(),
        }
        .encode();
        self.metadata_bytes = record.len();
        BatchOp::Partition { partition: self.id, total: self.total, record }
    }
}

/// Converts a Merkle leaf to its wire format.
pub(crate) const fn to_range_digest(leaf: Leaf) -> RangeDigest {
    RangeDigest { count: leaf.count, sum: leaf.sum }
}

/// Returns the record of a new, empty partition.
fn initial_record(new_epoch: NewEpoch) -> PartitionRecord {
    PartitionRecord {
        role: Role::Owner,
        actor: new_epoch.actor,
        started_at_us: 0,
        counter: 0,
        disk_id: new_epoch.disk_id,
        change_count: 0,
        bytes: 0,
        seen: SeenSet::new(),
        is_recovering: false,
        retiring: Vec::new(),
        known_epochs: Vec::new(),
        ballots: PartitionBallots::default(),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use gramme_api::LEAF_BITS;

    use super::*;

    const ID: PartitionId = PartitionId { prefix: 3, depth: 4 };

    fn open_partition(
        stored: &StoredPartition,
        actor: u64,
        started_at_us: u64,
    ) -> Result<Partition, DecodeError> {
        Partition::open(
            ID,
            stored,
            Tree::new(LEAF_BITS),
            NewEpoch { actor: Actor(actor), disk_id: 8, started_at_us },
        )
    }

    fn partition() -> Partition {
        let mut partition = open_partition(&StoredPartition::default(), 7, 1_000).expect("nothing to decode");
        partition.seen.insert(Dot::new(Actor(9), 2));
        partition.record_actor_epoch(NodeId(5), ActorEpoch { actor: Some(Actor(6)), started_at_us: 4 });
        partition
    }

    fn record(partition: &mut Partition) -> Bytes {
        let BatchOp::Partition { record, .. } = partition.record() else { panic!("a record") };
        record
    }

    fn delta(partition: &mut Partition, dots: NewDots) -> Bytes {
        let BatchOp::Delta { delta, .. } = partition.next_row(dots) else { panic!("a delta") };
        delta
    }

    fn stored(source: &Partition, record: Bytes, deltas: Vec<Bytes>) -> StoredPartition {
        StoredPartition { total: source.total, record, deltas, ..StoredPartition::default() }
    }

    /// Pins the on-disk encoding of partition records and deltas.
    #[test]
    fn record_and_delta_match_golden() {
        let mut partition = partition();
        let ballot = |round| Ballot { round, actor: Actor(6) };
        partition.ballots = PartitionBallots { promise: ballot(3), floor: ballot(2) };
        let dot = partition.next_dot();
        let delta = delta(&mut partition, [dot].into());
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let lines = format!("record {}\nnote {}\n", hex(&record(&mut partition)), hex(&delta));
        let golden = include_str!("../../tests/golden/partition-3.txt");
        assert!(lines == golden, "the format has changed; it is now\n{lines}");
    }

    #[test]
    fn new_actor_epoch_keeps_seen_set_and_resets_counter() {
        let mut old = partition();
        let record = record(&mut old);
        let dot = old.next_dot();
        old.seen.insert(dot);
        old.bytes = 77;
        let delta = delta(&mut old, [dot].into());
        let mut new = open_partition(&stored(&old, record, vec![delta.clone(), delta]), 8, 5)
            .expect("stored record decodes");
        assert_eq!((new.seen.clone(), new.disk_id, new.bytes), (old.seen.clone(), 8, 77));
        assert!(
            new.actor_epoch().started_at_us > old.actor_epoch().started_at_us,
            "actor epochs must advance even if the clock goes backward"
        );
        assert_eq!(new.next_dot(), Dot::new(Actor(8), 1));
        assert_eq!(new.known_epochs(), old.known_epochs());
        assert_eq!(new.check_eligible(), Err(Ineligible::Unverified));
    }

    #[test]
    fn older_delta_does_not_overwrite_newer_record() {
        let mut old = partition();
        old.bytes = 10;
        let early = delta(&mut old, [Dot::new(Actor(7), 1)].into());
        old.bytes = 20;
        let _ = delta(&mut old, NewDots::new());
        let record = record(&mut old);
        let new = open_partition(&stored(&old, record, vec![early]), 8, 5).expect("decodes");
        assert_eq!(new.bytes, 20);
        assert!(new.has_seen(Dot::new(Actor(7), 1)));
    }

    /// After a split, the sizes of the halves are estimates, but their sum is exact.
    #[test]
    fn estimated_sizes_of_halves_add_up() {
        let mut parent = partition();
        parent.bytes = 1_000;
        let new_epoch = NewEpoch { actor: Actor(8), disk_id: 1, started_at_us: 1 };
        let [mut lower, mut upper] = parent.split([new_epoch, new_epoch]);
        assert!(lower.bytes > 0 && upper.bytes > 0 && lower.bytes + upper.bytes == 1_000);
        // Nearly all of the bytes were in one half.
        let key = gramme_object::Key::new("default", "b", "k").expect("valid parts");
        let hashed_key = HashedKey {
            namespace: Default::default(),
            partition: lower.id,
            hash: gramme_ring::KeyHash(3 << 60),
            key,
        };
        let entry = |bytes| RowSummary { digest: None, bytes };
        lower.replace(&hashed_key, (entry(990), entry(0)));
        assert_eq!((lower.correct_size(4) + upper.correct_size(6), lower.bytes + upper.bytes), (0, 10));
    }

    #[test]
    fn metadata_is_linear_in_writes_with_gaps_or_many_actors() {
        const WRITES: u64 = 10_000;
        for actors in [1, WRITES] {
            let mut partition = partition();
            let mut bytes = 0;
            for number in 0..WRITES {
                let dot = Dot::new(Actor(number % actors), 2 * (WRITES - number));
                partition.seen.insert(dot);
                bytes += partition.next_row([dot].into()).size();
                assert!(partition.metadata_bytes < 2 * partition.seen.encoded_len() + 8_192);
            }
            assert!(bytes < 200 * WRITES, "{bytes} bytes with {actors} actors");
        }
    }

    #[test]
    fn vector_entry_is_not_added_to_seen_set() {
        let mut partition = partition();
        let mut object = Object::new();
        object.versions_mut().advance_own_entry(Dot::new(Actor(9), 5));
        assert!(partition.mark_seen(&object, None).is_empty());
        assert!(!partition.has_seen(Dot::new(Actor(9), 4)));
    }

    #[test]
    fn truncated_partition_record_is_rejected() {
        let record = record(&mut partition());
        for end in 1..record.len() {
            assert!(
                open_partition(&stored(&partition(), record.slice(..end), vec![]), 1, 0).is_err(),
                "truncated at {end}"
            );
        }
    }

    #[test]
    fn dropped_partition_gets_new_disk_id_and_empty_seen_set() {
        let mut partition = partition();
        let disk_id = partition.disk_id();
        let row = partition.start_dropping(disk_id + 1);
        let BatchOp::Partition { record, .. } = row else { panic!("a record") };
        let reopened =
            open_partition(&stored(&partition, record, vec![]), 1, 0).expect("stored record decodes");
        assert_eq!(
            (reopened.role(), reopened.disk_id(), reopened.seen.is_empty()),
            (Role::Dropping, disk_id + 1, true)
        );
    }
}
