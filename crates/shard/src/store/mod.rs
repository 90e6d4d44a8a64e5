//! The shard stores the data. It is the only part that changes objects and partitions. It holds the partitions with their
//! seen-sets, and the staged objects.
//!
//! All writes take one path (`merge.rs`), and build on the newest staged state. A read of a key with a batch in flight waits
//! for that batch, so that no reader sees a state that a crash could undo.
//!
//! The shard calls no other part. It reports finished work as [`Done`] values, which `lane.rs` passes to the waiting
//! requests. Each lane has one shard, with the partitions of its part of the ring.

mod by_partition;
mod retired;
mod eligibility;
mod expiry_index;
mod delete;
mod hints;
mod ownership;
mod merge;
mod cache;
mod partition;
mod gc;
mod record;
mod split;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{Backlog, Place, Space, leaf_bits};
use gramme_base::planted;
use gramme_merkle::Leaf;
use gramme_object::Object;
use gramme_quorum::Tenure;
use gramme_ring::{Layout, NodeId, PartitionId};
use gramme_step::{
    Cx, Demand, Done, Effect, Level, LoadFailed, Operation, Page, Reader, Ready, RequestId, Rows, Scanner,
    Sequence, View, Waiter,
};
use gramme_vclock::Dot;
use gramme_wire::peer::{Class, PartitionLeaves, Status, Sum, Told};

use by_partition::ByPartition;
use expiry_index::Expiring;
use hints::Hints;
use cache::Overlay;
use gc::Reclaim;

pub use delete::Changes;
pub use hints::{HINTS, Sums, recovered as recovered_hints};
pub use partition::{Fresh, Partition, Uncounted, sum_of};
pub use gc::Said;
pub use record::{BOOT, BORN_LATER, Closed, LOST, Loss, Role, closed as recovered_closed};

#[derive(Debug)]
pub struct Shard {
    /// Owned partitions, and former ones that are not dropped yet.
    partitions: ByPartition<Partition>,
    /// Bits of the hash that name a partition, and the next ones that name a leaf.
    depth: u8,
    leaf_bits: u8,
    /// What this directory has ever lost.
    lost: Loss,
    /// Birth of the youngest tenure.
    born: u64,
    /// Why the first uncounted partition does not count.
    uncounted: Option<Uncounted>,
    /// The same for the other lanes' partitions.
    uncounted_elsewhere: Option<Uncounted>,
    hints: Hints,
    reclaim: Reclaim,
    expiring: Expiring,
    closed: Closed,
    /// This start's tenure as a fallback.
    tenure: Tenure,
    /// Bytes of all objects in partitions. After a split some of these are guesses.
    bytes: i64,
    overlay: Overlay,
    scans: BTreeMap<u64, Scanner>,
    next_scan: u64,
}

/// The state recovered from disk.
pub struct Found {
    pub partitions: BTreeMap<PartitionId, Partition>,
    pub hints: Sums,
    pub closed: Closed,
    pub lost: Loss,
}

impl Shard {
    pub fn new(me: NodeId, layout: &Layout, found: Found, tenure: Tenure, seed: u64) -> Self {
        let Found { partitions, hints, closed, lost } = found;
        let owned = partitions.iter().filter(|(_, partition)| partition.is_owned());
        let others = |id| layout.holders_but(id, me).collect();
        Self {
            reclaim: Reclaim::new(owned.map(|(id, _)| (*id, others(*id)))),
            partitions: partitions.into_iter().collect(),
            depth: layout.depth(),
            leaf_bits: leaf_bits(layout),
            lost,
            born: tenure.born,
            uncounted: None,
            uncounted_elsewhere: None,
            expiring: Expiring::default(),
            hints: Hints::new(hints),
            closed,
            tenure,
            bytes: 0,
            overlay: Overlay::new(seed),
            scans: BTreeMap::new(),
            next_scan: 0,
        }
    }

    // Contents.

    /// Whether this node takes a partition's writes.
    pub fn owns(&self, partition: PartitionId) -> bool {
        self.owned(partition).is_some()
    }

    fn owned(&self, partition: PartitionId) -> Option<&Partition> {
        self.partitions.get(&partition).filter(|partition| partition.is_owned())
    }

    fn owned_mut(&mut self, partition: PartitionId) -> Option<&mut Partition> {
        self.partitions.get_mut(&partition).filter(|partition| partition.is_owned())
    }

    /// This node's tenure on a partition, and its disk's life there.
    pub fn tenure(&self, partition: PartitionId) -> (Tenure, u64) {
        match self.partitions.get(&partition) {
            Some(had) if had.is_owned() => (had.tenure(), had.life()),
            // This node writes as a fallback, but its former copy has a disk life.
            Some(had) => (self.tenure, had.life()),
            None => (self.tenure, 0),
        }
    }

    /// The other owners' tenures, if this node is one.
    pub fn known_tenures(&self, partition: PartitionId) -> Option<Vec<(NodeId, Tenure)>> {
        self.owned(partition).map(Partition::known)
    }

    /// The sum over the keys of each partition that this node owns.
    pub fn totals(&self) -> impl Iterator<Item = (PartitionId, Leaf)> {
        let owned = self.partitions.iter().filter(|(_, partition)| partition.is_owned());
        owned.map(|(id, owned)| (*id, owned.total()))
    }

    /// The non-empty leaves of a partition that other nodes may read.
    pub fn leaves(&self, partition: PartitionId) -> Vec<(u32, Sum)> {
        self.shown(partition).map(Partition::leaves).unwrap_or_default()
    }

    /// The same with the disk's life there.
    pub fn leaves_of(&self, partition: PartitionId) -> Option<PartitionLeaves> {
        let shown = self.shown(partition)?;
        Some(PartitionLeaves { partition, life: shown.life(), leaves: shown.leaves() })
    }

    /// The number of a key's leaf in its partition.
    pub fn leaf_of(&self, place: &Place) -> u32 {
        place.leaf(self.leaf_bits)
    }

    /// How many leaves each partition has.
    pub const fn leaves_each(&self) -> u32 {
        1 << self.leaf_bits
    }

    /// One leaf of a partition.
    pub fn leaf(&self, partition: PartitionId, number: u32) -> Option<Leaf> {
        self.shown(partition).map(|shown| shown.leaf(number))
    }

    /// The hints for others, summed up by target.
    pub const fn backlogs(&self) -> &BTreeMap<NodeId, Backlog> {
        self.hints.backlogs()
    }

    /// Whether an owned partition has merged or overwritten a version.
    pub fn has_seen(&self, partition: PartitionId, dot: Dot) -> bool {
        self.owned(partition).is_some_and(|owned| owned.has_seen(dot))
    }

    /// Whether too many writes wait for a row or for the disk to accept another.
    pub fn is_full(&self, cx: &Cx, class: Class) -> bool {
        let (writes, bytes) = self.overlay.queued_writes();
        cx.journal.is_full(&cx.bounds, class, writes, bytes)
    }

    /// Whether too many requests wait for a row or a batch to accept another.
    pub fn is_crowded(&self, cx: &Cx) -> bool {
        self.overlay.queued() + cx.journal.waiting() + self.scans.len() >= cx.bounds.reads
    }

    /// The newest state of a key that was loaded in this step.
    pub fn ready(&self, place: &Place) -> Option<&Ready> {
        self.overlay.ready(place)
    }

    /// Whether a crash could take back a key's newest state.
    pub fn is_staged(&self, cx: &Cx, place: &Place) -> bool {
        let staged = self.overlay.ready(place).and_then(|ready| ready.staged);
        staged.is_some_and(|(sequence, level)| !cx.journal.is_durable(sequence, level))
    }

    // Events.

    pub fn on_loaded(&mut self, cx: &mut Cx, load: u64, result: Result<Option<Bytes>, LoadFailed>) {
        let Some((place, began, first, others)) = self.overlay.end_load(load) else { return };
        let place = self.placed(place);
        if std::iter::once(&first).chain(&others).any(Operation::is_waited_for) {
            cx.pace.note(cx.now.monotonic.since(began));
        }
        let operations = std::iter::once(first).chain(others);
        match result.and_then(|stored| decoded(stored.unwrap_or_default())) {
            Ok(ready) => {
                self.overlay.set(&place, ready);
                operations.for_each(|operation| self.run(cx, &place, operation));
            }
            Err(LoadFailed) => {
                cx.stats.load_failures += 1;
                operations.for_each(|operation| self.fail(cx, &place, operation));
            }
        }
    }

    pub fn on_scanned(&mut self, cx: &mut Cx, scan: u64, result: Result<Page, LoadFailed>) {
        if let Some(scanner) = self.scans.remove(&scan) {
            cx.done.push_back(Done::Scanned { scanner, result });
        }
    }

    pub fn on_committed(&mut self, cx: &mut Cx, written: Sequence, synced: Sequence) {
        cx.on_committed(written, synced);
        while let Some(waiter) = cx.journal.next_ready() {
            match waiter {
                Waiter::Read(reader, place, view) => {
                    cx.done.push_back(Done::Read { reader, place, result: Ok(view) });
                }
                Waiter::ReadHint(read, ready) => self.add_hint(cx, read, Ok(ready)),
                Waiter::Write(writer, status, covered) => cx.tell_covered(writer, status, covered),
                Waiter::Slot(place, sequence) => self.overlay.rest(&place, sequence),
                Waiter::Scan(scan, rows, after, limit) => {
                    cx.out.push(Effect::Scan { scan, rows, after, limit });
                }
            }
        }
    }

    /// Ends the step: idle keys may leave the overlay.
    pub fn end_step(&mut self, cx: &Cx) {
        self.overlay.trim(cx.bounds.cached);
        let count_all =
            || self.all_shown().filter_map(|id| self.shown(id)).map(|shown| shown.total().count).sum::<u64>();
        // Real clusters have thousands of partitions, and would spend most of each step on this.
        debug_assert!(self.depth > 6 || cx.stats.keys == count_all(), "keys are not counted right");
    }

    // Requests.

    pub fn read(&mut self, cx: &mut Cx, place: &Place, reader: Reader) {
        self.with(cx, place, Operation::Read(reader));
    }

    /// Reads the hints of a key whose partition this node does not own. A hint may also be for a former owner.
    pub fn read_hints(&mut self, cx: &mut Cx, place: &Place, reader: Reader) {
        let spaces: Vec<Space> = self.hints.backlogs().keys().copied().map(Space::Hints).collect();
        let Some(read) = self.hints.begin_read(place, &reader, spaces.len()) else {
            let result = Ok(View::of(Ready::of(Object::new())));
            return cx.done.push_back(Done::Read { reader, place: place.clone(), result });
        };
        for space in spaces {
            self.with(cx, &Place { space, ..place.clone() }, Operation::ReadHint(read));
        }
    }

    fn add_hint(&mut self, cx: &mut Cx, read: u64, result: Result<Ready, LoadFailed>) {
        if let Some((reader, place, result)) = self.hints.add(read, result) {
            cx.done.push_back(Done::Read { reader, place, result: result.map(View::of) });
        }
    }

    /// Loads the key of a put that this node coordinates.
    pub fn load_for_put(&mut self, cx: &mut Cx, place: &Place, put: RequestId) {
        self.with(cx, place, Operation::Coordinate(put));
    }

    /// Reads the next rows after a place. Those of a partition include what is staged now: a staged write may be acknowledged a
    /// moment later.
    pub fn scan(&mut self, cx: &mut Cx, rows: Rows, after: Option<Place>, scanner: Scanner) {
        self.next_scan += 1;
        let (scan, limit) = (self.next_scan, scanner.rows());
        self.scans.insert(scan, scanner);
        let staged = cx.barrier(Level::Written);
        match !matches!(rows, Rows::Range { .. }) || cx.journal.is_durable(staged, Level::Written) {
            true => cx.out.push(Effect::Scan { scan, rows, after, limit }),
            false => cx.journal.wait(staged, Level::Written, Waiter::Scan(scan, rows, after, limit)),
        }
    }

    /// Mints a dot for a new write, as an owner or as a fallback.
    pub fn mint(&mut self, cx: &mut Cx, partition: PartitionId) -> Dot {
        match self.owned_mut(partition) {
            Some(owned) => owned.mint(),
            None => self.hints.mint(cx, partition),
        }
    }

    /// Takes back the dot that was just minted, as nothing was written. A gap would keep contexts from being forgotten.
    pub fn unmint(&mut self, partition: PartitionId) {
        match self.owned_mut(partition) {
            Some(owned) => owned.unmint(),
            None => self.hints.unmint(partition),
        }
    }

    /// Records the sender's tenure from a reply.
    pub fn learn(&mut self, partition: PartitionId, node: NodeId, tenure: Tenure) {
        if let Some(owned) = self.owned_mut(partition) {
            owned.learn(node, tenure);
        }
    }

    /// A key's place as it is now: its partition may have been split meanwhile.
    fn placed(&self, place: Place) -> Place {
        Place { partition: PartitionId::of(place.hash, self.depth), ..place }
    }

    /// Runs an operation on a key's object, now or once it is loaded.
    fn with(&mut self, cx: &mut Cx, place: &Place, operation: Operation) {
        match self.overlay.begin(cx.now.monotonic, place, operation) {
            Ok(operation) if place.partition.depth != self.depth => {
                self.run(cx, &self.placed(place.clone()), operation);
            }
            Ok(operation) => self.run(cx, place, operation),
            Err(Some(load)) => cx.out.push(Effect::Load { load, place: place.clone() }),
            Err(None) => {}
        }
    }

    fn run(&mut self, cx: &mut Cx, place: &Place, operation: Operation) {
        match operation {
            Operation::Read(reader) => self.show(cx, place, Shown::To(reader)),
            Operation::ReadHint(read) => self.show(cx, place, Shown::With(read)),
            Operation::Merge { brought, demand } => self.merge_ready(cx, place, *brought, demand),
            Operation::Coordinate(put) => cx.done.push_back(Done::Loaded { put, result: Ok(()) }),
            Operation::Forget(stored) => self.forget(cx, place, &stored),
            Operation::Bury(dots, writer) => self.bury_ready(cx, place, &dots, writer),
            Operation::Reclaim(by_clock) => self.reclaim_ready(cx, place, by_clock),
            Operation::Purge { millis, is_by_clock } => self.purge_ready(cx, place, millis, is_by_clock),
            Operation::Drop => self.drop_ready(cx, place),
        }
    }

    /// The disk failed. No requester may take that for an absent key.
    fn fail(&mut self, cx: &mut Cx, place: &Place, operation: Operation) {
        match operation {
            Operation::Read(reader) => {
                let place = place.clone();
                cx.done.push_back(Done::Read { reader, place, result: Err(LoadFailed) });
            }
            Operation::ReadHint(read) => self.add_hint(cx, read, Err(LoadFailed)),
            Operation::Merge { demand: Demand { writer, .. }, .. } | Operation::Bury(_, writer) => {
                cx.tell(writer, Status::DiskError);
            }
            Operation::Coordinate(put) => cx.done.push_back(Done::Loaded { put, result: Err(LoadFailed) }),
            Operation::Purge { millis, .. } => {
                self.expire_later(place.partition, place.leaf(self.leaf_bits), millis);
            }
            // Handoff or the scrub will repeat it.
            Operation::Forget(_) | Operation::Reclaim(_) => {}
            // The row is deleted unread, since no node needs it.
            Operation::Drop => self.drop_unread(cx, place),
        }
    }

    fn show(&mut self, cx: &mut Cx, place: &Place, shown: Shown) {
        let Some(ready) = self.overlay.ready(place).cloned() else {
            debug_assert!(false, "a key is shown that is not loaded");
            return self.fail(
                cx,
                place,
                match shown {
                    Shown::To(reader) => Operation::Read(reader),
                    Shown::With(read) => Operation::ReadHint(read),
                },
            );
        };
        let staged = ready.staged.filter(|&(sequence, level)| !cx.journal.is_durable(sequence, level));
        match (staged.filter(|_| !planted!(ShowStaged)), shown) {
            (Some((sequence, level)), Shown::To(reader)) => {
                let view = self.view(place, ready, &reader);
                cx.journal.wait(sequence, level, Waiter::Read(reader, place.clone(), view));
            }
            (Some((sequence, level)), Shown::With(read)) => {
                cx.journal.wait(sequence, level, Waiter::ReadHint(read, ready));
            }
            (None, Shown::To(reader)) => {
                let view = self.view(place, ready, &reader);
                cx.done.push_back(Done::Read { reader, place: place.clone(), result: Ok(view) });
            }
            (None, Shown::With(read)) => self.add_hint(cx, read, Ok(ready)),
        }
    }

    /// A key's present state, with the answers to the reader's questions about other versions.
    fn view(&self, place: &Place, ready: Ready, reader: &Reader) -> View {
        let told = reader.asked.as_deref().map(|asked| {
            let versions = ready.object.versions();
            let is_seen = |dot| self.has_seen(place.partition, dot) || versions.context().covers(dot);
            let is_covered = |dot: &Dot| is_seen(*dot) && !versions.is_live(*dot);
            let covered = asked.dots.iter().copied().filter(is_covered).collect();
            let owned = self.owned(place.partition);
            let seen = owned.map(|owned| owned.seen().part_of(&asked.session)).unwrap_or_default();
            Box::new(Told { slice: Default::default(), covered, seen, withheld: Vec::new() })
        });
        View { told, ..View::of(ready) }
    }
}

/// The recipient of a key's state.
enum Shown {
    To(Reader),
    /// Merged with other hints.
    With(u64),
}

fn decoded(stored: Bytes) -> Result<Ready, LoadFailed> {
    let object = match stored.is_empty() {
        true => Object::new(),
        false => Object::decode(&stored).map_err(|_| LoadFailed)?,
    };
    Ok(Ready { object: Arc::new(object), stored, digest: None, staged: None })
}
