//! One partition on this node: its role, tenure, counter, seen-set and hash tree.

use std::collections::BTreeSet;

use gramme_api::{Place, made_in};
use gramme_base::{DecodeError, planted};
use gramme_merkle::{Leaf, Tree};
use gramme_object::Object;
use gramme_quorum::Tenure;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Change, Entry, News, RecoveredPartition};
use gramme_vclock::{Actor, Dot, SeenSet};
use gramme_wire::peer::Sum;
use smallvec::SmallVec;

use super::record::{Note, Record, Role};

/// A record is rewritten after this many notes, so that a start reads few.
const NOTES_PER_RECORD: u32 = 64;

/// Why a partition's copy here does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Uncounted {
    /// It may lack acknowledged writes.
    Amnesiac,
    /// Not yet confirmed by the other owners.
    Unproven,
}

/// A partition that this node has.
#[derive(Clone, Debug)]
pub struct Partition {
    id: PartitionId,
    role: Role,
    actor: Actor,
    born: u64,
    /// Dots minted in this tenure.
    counter: u64,
    /// Random number of the disk's life. Replaced when data was lost or rolled back, 0 once all rows are dropped.
    life: u64,
    /// Batches that changed the partition, over all tenures.
    changes: u64,
    seen: SeenSet,
    tree: Tree,
    total: Leaf,
    /// Size of all objects, in bytes. After a split each half has an estimate, which may be negative. Only their sum is exact.
    bytes: i64,
    /// The other owners' tenures. Each reply is compared with them.
    known: SmallVec<[(NodeId, Tenure); 2]>,
    /// Dead tenures whose writes may not all be here yet.
    closing: BTreeSet<Actor>,
    is_amnesiac: bool,
    is_proven: bool,
    notes: u32,
    /// Dots recorded as new during pulls, see [`Self::watch`].
    gains: Gains,
}

/// New dots, each with the peer if an exchange brought it.
#[derive(Clone, Debug, Default)]
struct Gains {
    watchers: usize,
    dots: Vec<(Dot, Option<NodeId>)>,
}

/// Maximum number of recorded gains. A pull during which more arrive must be repeated.
const GAINS: usize = 65_536;

/// Values for a new tenure.
#[derive(Clone, Copy, Debug)]
pub struct Fresh {
    pub actor: Actor,
    /// The disk's life, if it has none yet.
    pub life: u64,
    /// Later than the birth of any earlier tenure.
    pub born: u64,
}

impl Partition {
    /// Begins a new tenure on what is stored.
    pub fn begin(
        id: PartitionId,
        stored: &RecoveredPartition,
        tree: Tree,
        fresh: Fresh,
    ) -> Result<Self, DecodeError> {
        let mut record = match stored.record.is_empty() {
            true => founding(fresh),
            false => Record::decode(stored.record.clone())?,
        };
        let (mut actor, mut counter) = (fresh.actor, 0);
        if planted!(KeepTenure) {
            (actor, counter) = (record.actor, record.counter);
        }
        for note in &stored.notes {
            let note = Note::decode(note.clone())?;
            if note.changes > record.changes {
                (record.changes, record.bytes) = (note.changes, note.bytes);
            }
            counter = if planted!(KeepTenure) { counter.max(note.counter) } else { counter };
            for dot in note.dots {
                record.seen.insert(dot);
            }
        }
        if planted!(KeepTenure) && !stored.record.is_empty() {
            // A margin for what a crash may have taken.
            counter += 64;
        }
        let mut begun = Self::of(id, record, tree, stored.total, Fresh { actor, ..fresh });
        begun.counter = counter;
        if stored.is_damaged {
            begun.lose_rows(fresh.life);
        }
        Ok(begun)
    }

    /// Creates an empty partition.
    pub fn new(id: PartitionId, leaf_bits: u8, fresh: Fresh) -> Self {
        let (record, tree) = (founding(fresh), Tree::new(leaf_bits));
        Self::of(id, record, tree, Leaf::default(), fresh)
    }

    /// Splits the partition. Each half keeps the seen-set, and begins a new tenure.
    pub fn halves(mut self, fresh: [Fresh; 2]) -> [Self; 2] {
        let tree = std::mem::replace(&mut self.tree, Tree::new(0));
        let (ids, [lower, upper]) = (self.id.halves(), tree.halves());
        // The size of each half is known only once its rows are read. Until then the bytes are split in proportion to the
        // number of keys plus one, as a half without keys may still have rows without versions.
        let keys = |count: u64| i128::from(count) + 1;
        let share = i128::from(self.bytes) * keys(lower.total(0, 0).count) / (keys(self.total.count) + 1);
        let bytes = [share as i64, self.bytes - share as i64];
        let half = |at: usize, tree: Tree| Self {
            id: ids[at],
            actor: if planted!(SplitTenure) { self.actor } else { fresh[at].actor },
            born: fresh[at].born.max(self.born + 1),
            counter: if planted!(SplitTenure) { self.counter } else { 0 },
            total: tree.total(0, 0),
            tree,
            bytes: bytes[at],
            gains: Gains::default(),
            ..self.clone()
        };
        [half(0, lower), half(1, upper)]
    }

    fn of(id: PartitionId, record: Record, tree: Tree, total: Leaf, fresh: Fresh) -> Self {
        Self {
            id,
            role: record.role,
            actor: fresh.actor,
            // Later than any earlier one, even if the clock went back.
            born: fresh.born.max(record.born + 1),
            counter: 0,
            life: record.life,
            changes: record.changes,
            seen: record.seen,
            tree,
            total,
            bytes: record.bytes.cast_signed(),
            known: record.known.into_iter().collect(),
            closing: record.closing.into_iter().collect(),
            is_amnesiac: record.is_amnesiac,
            is_proven: false,
            notes: 0,
            gains: Gains::default(),
        }
    }

    pub const fn id(&self) -> PartitionId {
        self.id
    }

    pub const fn role(&self) -> Role {
        self.role
    }

    /// Whether this node takes the partition's writes.
    pub const fn is_owned(&self) -> bool {
        matches!(self.role, Role::Owner)
    }

    /// Sets the role. Returns whether it has changed.
    pub fn become_role(&mut self, role: Role) -> bool {
        std::mem::replace(&mut self.role, role) != role
    }

    /// Marks the partition as being dropped. Its rows no longer match its seen-set, so that is emptied. Pulls from the old
    /// disk life fail.
    pub fn begin_dropping(&mut self, life: u64) -> Change {
        if planted!(ShowDropping) {
            self.role = Role::Dropping;
            return self.record();
        }
        (self.role, self.life, self.seen) = (Role::Dropping, life, SeenSet::new());
        self.closing.clear();
        self.record()
    }

    /// Whether all rows were dropped.
    pub fn is_gone(&self) -> bool {
        self.role == Role::Dropping && self.life == 0
    }

    /// No row of it is left. Returns the rows to store.
    pub fn emptied(mut self) -> Vec<Change> {
        let full = (0..1 << self.tree.bits()).filter(|number| self.tree.leaf(*number) != Leaf::default());
        let empty = |number| self.leaf_row(number, Leaf::default());
        let mut rows: Vec<Change> = full.map(empty).collect();
        (self.life, self.total, self.bytes) = (0, Leaf::default(), 0);
        self.known.clear();
        rows.push(self.record());
        rows
    }

    /// This node's tenure.
    pub const fn tenure(&self) -> Tenure {
        Tenure { actor: Some(self.actor), born: self.born }
    }

    pub const fn life(&self) -> u64 {
        self.life
    }

    pub const fn total(&self) -> Leaf {
        self.total
    }

    /// The leaves that are not empty, by number.
    pub fn leaves(&self) -> Vec<(u32, Sum)> {
        let leaves = (0..1 << self.tree.bits()).map(|number| (number, self.tree.leaf(number)));
        leaves.filter(|(_, leaf)| leaf.count > 0).map(|(number, leaf)| (number, sum_of(leaf))).collect()
    }

    pub fn leaf(&self, number: u32) -> Leaf {
        self.tree.leaf(number)
    }

    /// How often it has changed.
    pub const fn changes(&self) -> u64 {
        self.changes
    }

    /// Corrects the size of its objects. Returns by how much it was wrong.
    pub const fn recount(&mut self, bytes: u64) -> i64 {
        let bytes = bytes.cast_signed();
        bytes - std::mem::replace(&mut self.bytes, bytes)
    }

    pub const fn bytes(&self) -> i64 {
        self.bytes
    }

    pub const fn is_amnesiac(&self) -> bool {
        self.is_amnesiac
    }

    pub const fn is_proven(&self) -> bool {
        self.is_proven
    }

    /// Whether its copy here counts towards R and W.
    pub const fn counts(&self) -> Result<(), Uncounted> {
        if self.is_amnesiac {
            Err(Uncounted::Amnesiac)
        } else if !self.is_proven {
            Err(Uncounted::Unproven)
        } else {
            Ok(())
        }
    }

    pub const fn prove(&mut self) {
        self.is_proven = true;
    }

    pub fn has_seen(&self, dot: Dot) -> bool {
        self.seen.contains(dot)
    }

    /// Mints a dot for a new write. The dot counts as seen with the batch that carries it.
    pub const fn mint(&mut self) -> Dot {
        self.counter += 1;
        Dot::new(self.actor, self.counter)
    }

    pub(super) const fn unmint(&mut self) {
        self.counter -= 1;
    }

    /// Marks an object's live dots and the dots outside its vector as seen. Never its vector, which also covers dots that
    /// this replica has not received. Returns the new dots. `from` is the peer if an exchange brought the object.
    pub fn see(&mut self, object: &Object, from: Option<NodeId>) -> News {
        if planted!(SeenFromVector) {
            for (actor, counter) in object.context().vector().iter() {
                for counter in counter.saturating_sub(64).max(1)..=counter {
                    self.seen.insert(Dot::new(actor, counter));
                }
            }
        }
        let shown = object.versions().dots().chain(object.context().outside().iter().copied());
        let news: News = shown.filter(|&dot| self.seen.insert(dot)).collect();
        if self.gains.watchers > 0 && self.gains.dots.len() < GAINS {
            self.gains.dots.extend(news.iter().map(|dot| (*dot, from)));
        }
        news
    }

    pub const fn seen(&self) -> &SeenSet {
        &self.seen
    }

    /// Takes over another replica's seen-set. All data that the replica had then is here. Returns whether any dot was new.
    pub fn take_seen(&mut self, theirs: &SeenSet) -> bool {
        let is_news = !self.seen.includes(theirs);
        if is_news {
            self.seen.join(theirs);
            // That replica has all writes of these, and so has this one.
            let seen = &self.seen;
            self.closing.retain(|actor| !seen.is_finished(*actor));
        }
        is_news
    }

    /// Starts to record new dots, and returns their start index. Ended by [`Self::unwatch`].
    pub const fn watch(&mut self) -> usize {
        self.gains.watchers += 1;
        self.gains.dots.len()
    }

    pub fn unwatch(&mut self) {
        self.gains.watchers = self.gains.watchers.saturating_sub(1);
        if self.gains.watchers == 0 {
            self.gains.dots = Vec::new();
        }
    }

    /// Whether one of `dots` arrived after `since`, and not in an exchange with `peer`. Also true if too many are new.
    pub fn has_gained(&self, since: usize, dots: &SeenSet, peer: NodeId) -> bool {
        let mut gained = self.gains.dots.iter().skip(since);
        self.gains.dots.len() >= GAINS || gained.any(|(dot, from)| *from != Some(peer) && dots.contains(*dot))
    }

    /// Records a data loss: the copy does not count, and gets a new disk life. It also gets a new actor, since the counters
    /// that the old one has used are unknown.
    pub fn lose(&mut self, fresh: Fresh) {
        self.life = fresh.life;
        (self.actor, self.born, self.counter) = (fresh.actor, fresh.born.max(self.born + 1), 0);
        self.is_amnesiac = true;
    }

    /// Rows are missing. It is unknown which versions they held, and which of those live on at other replicas. So the
    /// seen-set is emptied.
    fn lose_rows(&mut self, life: u64) {
        (self.life, self.seen, self.is_amnesiac) = (life, SeenSet::new(), true);
    }

    /// The copy may lack writes that it acknowledged.
    pub const fn doubt(&mut self) {
        self.is_amnesiac = true;
    }

    /// Ends amnesia. Returns the record to store.
    pub fn remember(&mut self) -> Change {
        self.is_amnesiac = false;
        self.record()
    }

    /// Records another member's tenure, if it is younger than the known one.
    pub fn learn(&mut self, node: NodeId, tenure: Tenure) {
        match self.known.iter_mut().find(|(other, _)| *other == node) {
            _ if tenure.actor.is_none() => {}
            Some((_, known)) if tenure.born > known.born => *known = tenure,
            Some(_) => {}
            None => self.known.push((node, tenure)),
        }
    }

    /// Forgets the tenures of nodes that do not own the partition any more.
    pub fn forget_others(&mut self, is_owner: impl Fn(NodeId) -> bool) {
        self.known.retain(|(node, _)| is_owner(*node));
    }

    /// The other members' tenures.
    pub fn known(&self) -> Vec<(NodeId, Tenure)> {
        self.known.to_vec()
    }

    /// Whether an actor is that of a known present tenure, of this node or another.
    pub fn is_known(&self, actor: Actor) -> bool {
        self.actor == actor || self.known.iter().any(|(_, tenure)| tenure.actor == Some(actor))
    }

    /// Tenures that are being closed.
    pub fn closing(&self) -> impl Iterator<Item = Actor> {
        self.closing.iter().copied()
    }

    /// Whether a write must be refused: its tenure is closed, or is being closed and the write was not taken before. All
    /// dots of a closed tenure count as seen, even those that never came, so the write must not be acknowledged.
    pub fn is_closed(&self, dot: Dot) -> bool {
        self.closing.contains(&dot.actor) && !self.seen.contains(dot) || self.seen.is_finished(dot.actor)
    }

    /// Refuses new writes of these actors. Returns whether any was added.
    pub fn close(&mut self, actors: &[Actor]) -> bool {
        let seen = &self.seen;
        let before = self.closing.len();
        self.closing.extend(actors.iter().filter(|actor| !seen.is_finished(**actor)));
        self.closing.len() > before
    }

    /// All writes of these actors are here, and count as seen.
    pub fn finish(&mut self, actors: &[Actor]) {
        for actor in actors {
            self.closing.remove(actor);
            self.seen.finish(*actor);
        }
    }

    /// Replaces a key's digest and size. Returns the row of its leaf, which must be committed in the same batch.
    pub fn replace(&mut self, place: &Place, (old, new): (Entry, Entry)) -> Change {
        let below = place.hash.0 << self.id.depth;
        let number = self.tree.replace(below, old.digest, new.digest);
        self.total.replace(old.digest, new.digest);
        self.bytes += new.bytes.cast_signed() - old.bytes.cast_signed();
        self.leaf_row(number, self.tree.leaf(number))
    }

    /// The row of a leaf, under the name that the leaf was made with.
    fn leaf_row(&self, number: u32, leaf: Leaf) -> Change {
        let (partition, first) = made_in(self.id, self.tree.bits());
        Change::Leaf { partition, number: first + number, leaf }
    }

    /// What must hold whenever a batch of this partition is made.
    fn check(&self) {
        debug_assert_eq!(self.total, self.tree.total(0, 0), "the total is the sum of the leaves");
        debug_assert!(self.total.count > 0 || self.total.sum == 0, "no keys have no digests");
        debug_assert!(!self.closing.iter().any(|actor| self.seen.is_finished(*actor)), "closed, and closing");
        debug_assert!(!self.closing.contains(&self.actor), "this tenure is closing, and writes");
        debug_assert!(
            self.role != Role::Dropping
                || self.closing.is_empty() && self.seen.is_empty()
                || planted!(ShowDropping),
            "a partition that is dropped has seen nothing"
        );
    }

    /// The next batch's row for this partition: a note, or now and then the whole record.
    pub fn next_entry(&mut self, dots: News) -> Change {
        self.check();
        self.changes += 1;
        self.notes += 1;
        if self.notes > NOTES_PER_RECORD {
            return self.record();
        }
        let (actor, counter) = (self.actor, self.counter);
        let bytes = self.bytes.cast_unsigned();
        let note = Note { actor, counter, changes: self.changes, bytes, dots };
        Change::Note { partition: self.id, total: self.total, note: note.encode() }
    }

    /// The whole record. Resets the count of notes.
    pub fn record(&mut self) -> Change {
        self.notes = 0;
        let record = Record {
            role: self.role,
            actor: self.actor,
            born: self.born,
            counter: self.counter,
            life: self.life,
            changes: self.changes,
            bytes: self.bytes.cast_unsigned(),
            seen: self.seen.clone(),
            is_amnesiac: self.is_amnesiac,
            known: self.known(),
            closing: self.closing.iter().copied().collect(),
        };
        Change::Partition { partition: self.id, total: self.total, record: record.encode() }
    }
}

/// A leaf as it is sent.
pub const fn sum_of(leaf: Leaf) -> Sum {
    Sum { count: leaf.count, sum: leaf.sum }
}

/// The record of an empty partition.
fn founding(fresh: Fresh) -> Record {
    Record {
        role: Role::Owner,
        actor: fresh.actor,
        born: 0,
        counter: 0,
        life: fresh.life,
        changes: 0,
        bytes: 0,
        seen: SeenSet::new(),
        is_amnesiac: false,
        closing: Vec::new(),
        known: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use gramme_api::LEAF_BITS;

    use super::*;

    const ID: PartitionId = PartitionId { prefix: 3, depth: 4 };

    fn begin(stored: &RecoveredPartition, actor: u64, born: u64) -> Result<Partition, DecodeError> {
        Partition::begin(ID, stored, Tree::new(LEAF_BITS), Fresh { actor: Actor(actor), life: 8, born })
    }

    fn partition() -> Partition {
        let mut partition = begin(&RecoveredPartition::default(), 7, 1_000).expect("nothing to decode");
        partition.seen.insert(Dot::new(Actor(9), 2));
        partition.learn(NodeId(5), Tenure { actor: Some(Actor(6)), born: 4 });
        partition
    }

    fn record(partition: &mut Partition) -> Bytes {
        let Change::Partition { record, .. } = partition.record() else { panic!("a record") };
        record
    }

    fn note(partition: &mut Partition, dots: News) -> Bytes {
        let Change::Note { note, .. } = partition.next_entry(dots) else { panic!("a note") };
        note
    }

    fn stored(of: &Partition, record: Bytes, notes: Vec<Bytes>) -> RecoveredPartition {
        RecoveredPartition { total: of.total, record, notes, ..RecoveredPartition::default() }
    }

    /// The bytes on every disk.
    #[test]
    fn golden() {
        let mut partition = partition();
        let dot = partition.mint();
        let note = note(&mut partition, [dot].into());
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let lines = format!("record {}\nnote {}\n", hex(&record(&mut partition)), hex(&note));
        let golden = include_str!("../../tests/golden/partition-2.txt");
        assert!(lines == golden, "the format has changed; it is now\n{lines}");
    }

    #[test]
    fn new_tenure_keeps_seen_set_but_restarts_its_counter() {
        let mut old = partition();
        let record = record(&mut old);
        let dot = old.mint();
        old.seen.insert(dot);
        old.bytes = 77;
        let note = note(&mut old, [dot].into());
        let mut new = begin(&stored(&old, record, vec![note.clone(), note]), 8, 5).expect("its own record");
        assert_eq!((new.seen.clone(), new.life, new.bytes), (old.seen.clone(), 8, 77));
        assert!(new.tenure().born > old.tenure().born, "the clock went back, births do not");
        assert_eq!(new.mint(), Dot::new(Actor(8), 1));
        assert_eq!(new.known(), old.known());
        assert_eq!(new.counts(), Err(Uncounted::Unproven));
    }

    #[test]
    fn older_note_does_not_overwrite_newer_record() {
        let mut old = partition();
        old.bytes = 10;
        let early = note(&mut old, [Dot::new(Actor(7), 1)].into());
        old.bytes = 20;
        let _ = note(&mut old, News::new());
        let record = record(&mut old);
        let new = begin(&stored(&old, record, vec![early]), 8, 5).expect("decodes");
        assert_eq!(new.bytes, 20);
        assert!(new.has_seen(Dot::new(Actor(7), 1)));
    }

    /// The sizes of the halves are guesses, but their sum is exact.
    #[test]
    fn estimated_sizes_of_halves_add_up() {
        let mut whole = partition();
        whole.bytes = 1_000;
        let fresh = Fresh { actor: Actor(8), life: 1, born: 1 };
        let [mut lower, mut upper] = whole.halves([fresh, fresh]);
        assert!(lower.bytes > 0 && upper.bytes > 0 && lower.bytes + upper.bytes == 1_000);
        // Nearly all was in one.
        let key = gramme_object::Key::new("default", "b", "k").expect("valid parts");
        let place = Place {
            space: Default::default(),
            partition: lower.id,
            hash: gramme_ring::KeyHash(3 << 60),
            key,
        };
        let entry = |bytes| Entry { digest: None, bytes };
        lower.replace(&place, (entry(990), entry(0)));
        assert_eq!((lower.recount(4) + upper.recount(6), lower.bytes + upper.bytes), (0, 10));
    }

    #[test]
    fn vector_entry_is_not_added_to_seen_set() {
        let mut partition = partition();
        let mut object = Object::new();
        object.versions_mut().raise_own_entry(Dot::new(Actor(9), 5));
        assert!(partition.see(&object, None).is_empty());
        assert!(!partition.has_seen(Dot::new(Actor(9), 4)));
    }

    #[test]
    fn truncated_partition_record_is_refused() {
        let record = record(&mut partition());
        for end in 1..record.len() {
            assert!(begin(&stored(&partition(), record.slice(..end), vec![]), 1, 0).is_err(), "cut at {end}");
        }
    }

    #[test]
    fn dropped_partition_gets_new_disk_life_and_empty_seen_set() {
        let mut partition = partition();
        let life = partition.life();
        let row = partition.begin_dropping(life + 1);
        let Change::Partition { record, .. } = row else { panic!("a record") };
        let again = begin(&stored(&partition, record, vec![]), 1, 0).expect("its own record");
        assert_eq!((again.role(), again.life(), again.seen.is_empty()), (Role::Dropping, life + 1, true));
    }
}
