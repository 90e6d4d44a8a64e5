//! One partition on this node: its role, tenure, counter, seen-set and hash tree.

use std::collections::BTreeSet;

use gramme_api::{HashedKey, origin_partition};
use gramme_base::{DecodeError, planted};
use gramme_merkle::{Leaf, Tree};
use gramme_object::Object;
use gramme_quorum::ActorEpoch;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{BatchOp, NewDots, RowSummary, StoredPartition};
use gramme_vclock::{Actor, Dot, SeenSet};
use gramme_wire::peer::RangeDigest;
use smallvec::SmallVec;

use super::record::{PartitionDelta, PartitionRecord, Role};

/// A record is rewritten after this many notes, so that a start reads few.
const DELTAS_PER_RECORD: u32 = 64;

/// Why a partition's copy here does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ineligible {
    /// It may lack acknowledged writes.
    Recovering,
    /// Not yet confirmed by the other owners.
    Unverified,
}

/// A partition that this node has.
#[derive(Clone, Debug)]
pub struct Partition {
    id: PartitionId,
    role: Role,
    actor: Actor,
    started_at_us: u64,
    /// Dots minted in this tenure.
    counter: u64,
    /// Random number of the disk's life. Replaced when data was lost or rolled back, 0 once all rows are dropped.
    disk_id: u64,
    /// Batches that changed the partition, over all tenures.
    change_count: u64,
    seen: SeenSet,
    tree: Tree,
    total: Leaf,
    /// Size of all objects, in bytes. After a split each half has an estimate, which may be negative. Only their sum is exact.
    bytes: i64,
    /// The other owners' tenures. Each reply is compared with them.
    known_epochs: SmallVec<[(NodeId, ActorEpoch); 2]>,
    /// Dead tenures whose writes may not all be here yet.
    retiring: BTreeSet<Actor>,
    is_recovering: bool,
    is_verified: bool,
    delta_count: u32,
    /// Dots recorded as new during pulls, see [`Self::watch`].
    dot_log: DotLog,
}

/// New dots, each with the peer if an exchange brought it.
#[derive(Clone, Debug, Default)]
struct DotLog {
    watchers: usize,
    dots: Vec<(Dot, Option<NodeId>)>,
}

/// Maximum number of recorded gains. A pull during which more arrive must be repeated.
const MAX_DOT_LOG_LEN: usize = 65_536;

/// Values for a new tenure.
#[derive(Clone, Copy, Debug)]
pub struct NewEpoch {
    pub actor: Actor,
    /// The disk's life, if it has none yet.
    pub disk_id: u64,
    /// Later than the birth of any earlier tenure.
    pub started_at_us: u64,
}

impl Partition {
    /// Begins a new tenure on what is stored.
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
        let (mut actor, mut counter) = (new_epoch.actor, 0);
        if planted!(KeepActorEpoch) {
            (actor, counter) = (record.actor, record.counter);
        }
        for delta in &stored.deltas {
            let delta = PartitionDelta::decode(delta.clone())?;
            if delta.change_count > record.change_count {
                (record.change_count, record.bytes) = (delta.change_count, delta.bytes);
            }
            counter = if planted!(KeepActorEpoch) { counter.max(delta.counter) } else { counter };
            for dot in delta.dots {
                record.seen.insert(dot);
            }
        }
        if planted!(KeepActorEpoch) && !stored.record.is_empty() {
            // A margin for what a crash may have taken.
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
        let (record, tree) = (initial_record(new_epoch), Tree::new(leaf_bits));
        Self::from_record(id, record, tree, Leaf::default(), new_epoch)
    }

    /// Splits the partition. Each half keeps the seen-set, and begins a new tenure.
    pub(crate) fn split(mut self, new_epoch: [NewEpoch; 2]) -> [Self; 2] {
        let tree = std::mem::replace(&mut self.tree, Tree::new(0));
        let (ids, [lower, upper]) = (self.id.split(), tree.split());
        // The size of each half is known only once its rows are read. Until then the bytes are split in proportion to the
        // number of keys plus one, as a half without keys may still have rows without versions.
        let keys = |count: u64| i128::from(count) + 1;
        let share = i128::from(self.bytes) * keys(lower.total(0, 0).count) / (keys(self.total.count) + 1);
        let bytes = [share as i64, self.bytes - share as i64];
        let half = |at: usize, tree: Tree| Self {
            id: ids[at],
            actor: if planted!(ShareEpochAfterSplit) { self.actor } else { new_epoch[at].actor },
            started_at_us: new_epoch[at].started_at_us.max(self.started_at_us + 1),
            counter: if planted!(ShareEpochAfterSplit) { self.counter } else { 0 },
            total: tree.total(0, 0),
            tree,
            bytes: bytes[at],
            dot_log: DotLog::default(),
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
            // Later than any earlier one, even if the clock went back.
            started_at_us: new_epoch.started_at_us.max(record.started_at_us + 1),
            counter: 0,
            disk_id: record.disk_id,
            change_count: record.change_count,
            seen: record.seen,
            tree,
            total,
            bytes: record.bytes.cast_signed(),
            known_epochs: record.known_epochs.into_iter().collect(),
            retiring: record.retiring.into_iter().collect(),
            is_recovering: record.is_recovering,
            is_verified: false,
            delta_count: 0,
            dot_log: DotLog::default(),
        }
    }

    pub(crate) const fn id(&self) -> PartitionId {
        self.id
    }

    pub const fn role(&self) -> Role {
        self.role
    }

    /// Whether this node takes the partition's writes.
    pub(crate) const fn is_owned(&self) -> bool {
        matches!(self.role, Role::Owner)
    }

    /// Sets the role. Returns whether it has changed.
    pub fn set_role(&mut self, role: Role) -> bool {
        std::mem::replace(&mut self.role, role) != role
    }

    /// Marks the partition as being dropped. Its rows no longer match its seen-set, so that is emptied. Pulls from the old
    /// disk life fail.
    pub(crate) fn start_dropping(&mut self, disk_id: u64) -> BatchOp {
        if planted!(ServeWhileDropping) {
            self.role = Role::Dropping;
            return self.record();
        }
        (self.role, self.disk_id, self.seen) = (Role::Dropping, disk_id, SeenSet::new());
        self.retiring.clear();
        self.record()
    }

    /// Whether all rows were dropped.
    pub fn is_dropped(&self) -> bool {
        self.role == Role::Dropping && self.disk_id == 0
    }

    /// No row of it is left. Returns the rows to store.
    pub(crate) fn into_dropped_rows(mut self) -> Vec<BatchOp> {
        let full = (0..1 << self.tree.bits()).filter(|number| self.tree.leaf(*number) != Leaf::default());
        let empty = |number| self.leaf_row(number, Leaf::default());
        let mut rows: Vec<BatchOp> = full.map(empty).collect();
        (self.disk_id, self.total, self.bytes) = (0, Leaf::default(), 0);
        self.known_epochs.clear();
        rows.push(self.record());
        rows
    }

    /// This node's tenure.
    pub(crate) const fn actor_epoch(&self) -> ActorEpoch {
        ActorEpoch { actor: Some(self.actor), started_at_us: self.started_at_us }
    }

    pub(crate) const fn disk_id(&self) -> u64 {
        self.disk_id
    }

    pub const fn total(&self) -> Leaf {
        self.total
    }

    /// The leaves that are not empty, by number.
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

    /// How often it has changed.
    pub(crate) const fn change_count(&self) -> u64 {
        self.change_count
    }

    /// Corrects the size of its objects. Returns by how much it was wrong.
    pub(crate) const fn correct_size(&mut self, bytes: u64) -> i64 {
        let bytes = bytes.cast_signed();
        bytes - std::mem::replace(&mut self.bytes, bytes)
    }

    pub const fn bytes(&self) -> i64 {
        self.bytes
    }

    pub(crate) const fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    pub(crate) const fn is_verified(&self) -> bool {
        self.is_verified
    }

    /// Whether its copy here counts towards R and W.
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

    /// Mints a dot for a new write. The dot counts as seen with the batch that carries it.
    pub(crate) const fn next_dot(&mut self) -> Dot {
        self.counter += 1;
        Dot::new(self.actor, self.counter)
    }

    pub(super) const fn release_dot(&mut self) {
        self.counter -= 1;
    }

    /// Marks an object's live dots and the dots outside its vector as seen. Never its vector, which also covers dots that
    /// this replica has not received. Returns the new dots. `from` is the peer if an exchange brought the object.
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
        if self.dot_log.watchers > 0 && self.dot_log.dots.len() < MAX_DOT_LOG_LEN {
            self.dot_log.dots.extend(new_dots.iter().map(|dot| (*dot, from)));
        }
        new_dots
    }

    pub(crate) const fn seen(&self) -> &SeenSet {
        &self.seen
    }

    /// Takes over another replica's seen-set. All data that the replica had then is here. Returns whether any dot was new.
    pub(crate) fn merge_seen(&mut self, theirs: &SeenSet) -> bool {
        let is_new = !self.seen.includes(theirs);
        if is_new {
            self.seen.join(theirs);
            // That replica has all writes of these, and so has this one.
            let seen = &self.seen;
            self.retiring.retain(|actor| !seen.is_retired(*actor));
        }
        is_new
    }

    /// Starts to record new dots, and returns their start index. Ended by [`Self::unwatch`].
    pub(crate) const fn watch(&mut self) -> usize {
        self.dot_log.watchers += 1;
        self.dot_log.dots.len()
    }

    pub(crate) fn unwatch(&mut self) {
        self.dot_log.watchers = self.dot_log.watchers.saturating_sub(1);
        if self.dot_log.watchers == 0 {
            self.dot_log.dots = Vec::new();
        }
    }

    /// Whether one of `dots` arrived after `since`, and not in an exchange with `peer`. Also true if too many are new.
    pub(crate) fn has_new_dots(&self, since: usize, dots: &SeenSet, peer: NodeId) -> bool {
        let mut added = self.dot_log.dots.iter().skip(since);
        self.dot_log.dots.len() >= MAX_DOT_LOG_LEN
            || added.any(|(dot, from)| *from != Some(peer) && dots.contains(*dot))
    }

    /// Records a data loss: the copy does not count, and gets a new disk life. It also gets a new actor, since the counters
    /// that the old one has used are unknown.
    pub(crate) fn on_data_loss(&mut self, new_epoch: NewEpoch) {
        self.disk_id = new_epoch.disk_id;
        (self.actor, self.started_at_us, self.counter) =
            (new_epoch.actor, new_epoch.started_at_us.max(self.started_at_us + 1), 0);
        self.is_recovering = true;
    }

    /// Rows are missing. It is unknown which versions they held, and which of those live on at other replicas. So the
    /// seen-set is emptied.
    fn on_rows_lost(&mut self, disk_id: u64) {
        (self.disk_id, self.seen, self.is_recovering) = (disk_id, SeenSet::new(), true);
    }

    /// The copy may lack writes that it acknowledged.
    pub(crate) const fn start_recovery(&mut self) {
        self.is_recovering = true;
    }

    /// Ends amnesia. Returns the record to store.
    pub(crate) fn finish_recovery(&mut self) -> BatchOp {
        self.is_recovering = false;
        self.record()
    }

    /// Records another member's tenure, if it is younger than the known one.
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

    /// Forgets the tenures of nodes that do not own the partition any more.
    pub fn retain_owner_epochs(&mut self, is_owner: impl Fn(NodeId) -> bool) {
        self.known_epochs.retain(|(node, _)| is_owner(*node));
    }

    /// The other members' tenures.
    pub(crate) fn known_epochs(&self) -> Vec<(NodeId, ActorEpoch)> {
        self.known_epochs.to_vec()
    }

    /// Whether an actor is that of a known present tenure, of this node or another.
    pub(crate) fn is_current_actor(&self, actor: Actor) -> bool {
        self.actor == actor
            || self.known_epochs.iter().any(|(_, actor_epoch)| actor_epoch.actor == Some(actor))
    }

    /// Tenures that are being closed.
    pub(crate) fn retiring(&self) -> impl Iterator<Item = Actor> {
        self.retiring.iter().copied()
    }

    /// Whether a write must be refused: its tenure is closed, or is being closed and the write was not taken before. All
    /// dots of a closed tenure count as seen, even those that never came, so the write must not be acknowledged.
    pub(crate) fn is_retired(&self, dot: Dot) -> bool {
        self.retiring.contains(&dot.actor) && !self.seen.contains(dot) || self.seen.is_retired(dot.actor)
    }

    /// Refuses new writes of these actors. Returns whether any was added.
    pub(crate) fn retire(&mut self, actors: &[Actor]) -> bool {
        let seen = &self.seen;
        let before = self.retiring.len();
        self.retiring.extend(actors.iter().filter(|actor| !seen.is_retired(**actor)));
        self.retiring.len() > before
    }

    /// All writes of these actors are here, and count as seen.
    pub(crate) fn finish_retirement(&mut self, actors: &[Actor]) {
        for actor in actors {
            self.retiring.remove(actor);
            self.seen.retire(*actor);
        }
    }

    /// Replaces a key's digest and size. Returns the row of its leaf, which must be committed in the same batch.
    pub(crate) fn replace(
        &mut self,
        hashed_key: &HashedKey,
        (old, new): (RowSummary, RowSummary),
    ) -> BatchOp {
        let below = hashed_key.hash.0 << self.id.depth;
        let number = self.tree.replace(below, old.digest, new.digest);
        self.total.replace(old.digest, new.digest);
        self.bytes += new.bytes.cast_signed() - old.bytes.cast_signed();
        self.leaf_row(number, self.tree.leaf(number))
    }

    /// The row of a leaf, under the name that the leaf was made with.
    fn leaf_row(&self, number: u32, leaf: Leaf) -> BatchOp {
        let (partition, first) = origin_partition(self.id, self.tree.bits());
        BatchOp::Leaf { partition, number: first + number, leaf }
    }

    /// What must hold whenever a batch of this partition is made.
    fn check_invariants(&self) {
        debug_assert_eq!(self.total, self.tree.total(0, 0), "the total is the sum of the leaves");
        debug_assert!(self.total.count > 0 || self.total.sum == 0, "no keys have no digests");
        debug_assert!(!self.retiring.iter().any(|actor| self.seen.is_retired(*actor)), "closed, and closing");
        debug_assert!(!self.retiring.contains(&self.actor), "this tenure is closing, and writes");
        debug_assert!(
            self.role != Role::Dropping
                || self.retiring.is_empty() && self.seen.is_empty()
                || planted!(ServeWhileDropping),
            "a partition that is dropped has seen nothing"
        );
    }

    /// The next batch's row for this partition: a note, or now and then the whole record.
    pub(crate) fn next_row(&mut self, dots: NewDots) -> BatchOp {
        self.check_invariants();
        self.change_count += 1;
        self.delta_count += 1;
        if self.delta_count > DELTAS_PER_RECORD {
            return self.record();
        }
        let (actor, counter) = (self.actor, self.counter);
        let bytes = self.bytes.cast_unsigned();
        let delta = PartitionDelta { actor, counter, change_count: self.change_count, bytes, dots };
        BatchOp::Delta { partition: self.id, total: self.total, delta: delta.encode() }
    }

    /// The whole record. Resets the count of notes.
    pub(crate) fn record(&mut self) -> BatchOp {
        self.delta_count = 0;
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
            retiring: self.retiring.iter().copied().collect(),
        };
        BatchOp::Partition { partition: self.id, total: self.total, record: record.encode() }
    }
}

/// A leaf as it is sent.
pub(crate) const fn to_range_digest(leaf: Leaf) -> RangeDigest {
    RangeDigest { count: leaf.count, sum: leaf.sum }
}

/// The record of an empty partition.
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
        let BatchOp::Delta { delta, .. } = partition.next_row(dots) else { panic!("a note") };
        delta
    }

    fn stored(source: &Partition, record: Bytes, deltas: Vec<Bytes>) -> StoredPartition {
        StoredPartition { total: source.total, record, deltas, ..StoredPartition::default() }
    }

    /// The bytes on every disk.
    #[test]
    fn record_and_delta_match_golden() {
        let mut partition = partition();
        let dot = partition.next_dot();
        let delta = delta(&mut partition, [dot].into());
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let lines = format!("record {}\nnote {}\n", hex(&record(&mut partition)), hex(&delta));
        let record_and_delta_match_golden = include_str!("../../tests/golden/partition-2.txt");
        assert!(lines == record_and_delta_match_golden, "the format has changed; it is now\n{lines}");
    }

    #[test]
    fn new_actor_epoch_keeps_seen_set_and_resets_counter() {
        let mut old = partition();
        let record = record(&mut old);
        let dot = old.next_dot();
        old.seen.insert(dot);
        old.bytes = 77;
        let delta = delta(&mut old, [dot].into());
        let mut new =
            open_partition(&stored(&old, record, vec![delta.clone(), delta]), 8, 5).expect("its own record");
        assert_eq!((new.seen.clone(), new.disk_id, new.bytes), (old.seen.clone(), 8, 77));
        assert!(
            new.actor_epoch().started_at_us > old.actor_epoch().started_at_us,
            "the clock went back, births do not"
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

    /// The sizes of the halves are guesses, but their sum is exact.
    #[test]
    fn estimated_sizes_of_halves_add_up() {
        let mut parent = partition();
        parent.bytes = 1_000;
        let new_epoch = NewEpoch { actor: Actor(8), disk_id: 1, started_at_us: 1 };
        let [mut lower, mut upper] = parent.split([new_epoch, new_epoch]);
        assert!(lower.bytes > 0 && upper.bytes > 0 && lower.bytes + upper.bytes == 1_000);
        // Nearly all was in one.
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
                "cut at {end}"
            );
        }
    }

    #[test]
    fn dropped_partition_gets_new_disk_id_and_empty_seen_set() {
        let mut partition = partition();
        let disk_id = partition.disk_id();
        let row = partition.start_dropping(disk_id + 1);
        let BatchOp::Partition { record, .. } = row else { panic!("a record") };
        let reopened = open_partition(&stored(&partition, record, vec![]), 1, 0).expect("its own record");
        assert_eq!(
            (reopened.role(), reopened.disk_id(), reopened.seen.is_empty()),
            (Role::Dropping, disk_id + 1, true)
        );
    }
}
