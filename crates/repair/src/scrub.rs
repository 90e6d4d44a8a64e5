//! Background scan of all rows: detects damage, purges expired values, reclaims tombstones.
//!
//! Rows that no request reads still need care. Damage shows only when a row is read, so each must be read now and then.
//! Expired values must free their space, and so must keys whose tombstone or context every owner has seen. Three separate
//! scans would read the same rows, so one reader does all three. It reads the leaves with expired values, the partitions
//! with more keys to reclaim than memory has room for, and from time to time everything.
//!
//! # Damage
//!
//! The store reports unreadable rows, and repairs itself at the next start, which finds out what is missing (`gramme_storage`).
//! It cannot notice a row that has vanished. So the scrub adds up the rows of each leaf. If the sum differs from the leaf, the
//! leaf is read again, as it may have changed meanwhile. If it has not, the store must look for damage.
//!
//! # Expired values
//!
//! Readers no longer see an expired value. The scrub drops the row if nothing in it ever lived longer, and otherwise leaves
//! a tombstone with the same dot, which is forgotten like any other (`Shard::purge_ready`). A node whose clock runs ahead
//! would destroy values that other nodes still show. So a value is purged only when all reported clocks of the owners have
//! passed the expiry. Most owners must have reported since this node's start. Readers do not notice the delay.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_admission::Budget;
use gramme_api::{Place, Scrubbing, digest_of};
use gramme_merkle::Leaf;
use gramme_object::{DecodeError, Object, limits};
use gramme_ring::PartitionId;
use gramme_shard::{Changes, Local, Shard};
use gramme_step::{Background, Cx, Effect, Instant, LoadFailed, Page, Rows, Scanner, Timer};
use gramme_wire::peer::{Class, Group};

/// Interval between checks, in microseconds.
const PAUSE: u64 = 1_000_000;
/// The same while there are many.
const SOON: u64 = 50_000;
/// What a row costs the budget in addition to its bytes.
const ROW: u64 = 256;
/// What looking up a single key costs the budget: an engine reads a page for it.
const LOOKUP: u64 = 4_096;
/// How many keys are looked up at once.
const LOOKUPS: usize = 256;
/// Maximum number of expired leaves skipped at once because the owners' clocks are unknown.
const LEAVES: usize = 256;
/// Limit of leaves waiting for a second read. The next pass finds the others.
const DOUBTFUL: usize = 1_024;
/// Retries after the second read of a leaf that keeps changing. The next pass returns to it.
const TRIES: u8 = 8;
/// A leaf is read again when one in `PART` of its rows has expired, not for each of them.
const PART: usize = 8;

/// How many groups that are too large are remembered.
const GROUPS: usize = 8;

/// A pass over partitions.
#[derive(Debug)]
struct Pass {
    began: Instant,
    /// Number of its partitions, and whether these are all.
    total: usize,
    is_full: bool,
    left: BTreeSet<PartitionId>,
    /// The first partition. It is random, so that a node with frequent restarts does not always read the same ones.
    first: PartitionId,
}

/// The present read: a range of leaves of one partition.
#[derive(Debug)]
struct Reading {
    partition: PartitionId,
    /// The leaf that is being read, and the last one.
    leaf: u32,
    last: u32,
    after: Option<Place>,
    /// The partition's change count when the pending page was requested. `None` if no page is pending.
    asked: Option<Changes>,
    /// Time that the owners' known clocks have reached, in milliseconds since 1970, if most are known.
    millis: Option<u64>,
    /// Sum of the leaf's rows so far. `None` if one of them could not be decoded.
    sum: Option<Leaf>,
    rows: usize,
    /// Next expiry of each row that has one.
    expiries: Vec<u64>,
    /// For a repeated read of a leaf: the partition's change count at the beginning, and the number of earlier repeats. If
    /// the count stays the same, the rows must add up.
    doubted: Option<(Changes, u8)>,
    /// Bytes of all rows read, and the partition's change count at the beginning if the whole partition is read.
    bytes: u64,
    changes: Option<u64>,
    /// The groups of the leaf that are too large, and the one that is being read.
    groups: Vec<Group>,
}

#[derive(Debug)]
pub struct Scrub {
    budget: Budget,
    pass: Option<Pass>,
    /// When the next full pass begins.
    next: Instant,
    reading: Option<Reading>,
    /// How many readings have begun. A page of an earlier one is ignored.
    readings: u64,
    /// Leaves whose rows did not add up, by partition and number, with the number of repeated reads.
    doubtful: BTreeMap<(PartitionId, u32), u8>,
    /// Whether the pass continues next. It alternates with single leaves, so that neither delays the other.
    is_pass_next: bool,
    /// Groups that were too large when they were last read.
    large: Vec<(Place, Group)>,
}

impl Scrub {
    pub fn new() -> Self {
        Self {
            budget: Budget::new(0),
            pass: None,
            next: Instant(0),
            reading: None,
            readings: 0,
            doubtful: BTreeMap::new(),
            is_pass_next: false,
            large: Vec::new(),
        }
    }

    /// Restarts after a split.
    pub fn begin_anew(&mut self) {
        *self = Self { readings: self.readings, ..Self::new() };
    }

    /// How far the present pass has come.
    pub fn progress(&self, now: Instant) -> Option<Scrubbing> {
        let pass = self.pass.as_ref()?;
        let (done, age) = (pass.total.saturating_sub(pass.left.len() + 1), now.since(pass.began));
        Some(Scrubbing { done: done as u64, total: pass.total as u64, age })
    }

    /// Groups that are too large, as far as their leaves still are.
    pub fn large_groups(&self, shard: &Shard) -> Vec<Group> {
        let now = |(place, group): &(Place, Group)| {
            let keys = shard.leaf(place.partition, shard.leaf_of(place))?.count.min(group.keys);
            Some(Group { keys, bytes: group.bytes / group.keys * keys, ..group.clone() })
        };
        self.large.iter().filter_map(now).filter(is_large).collect()
    }

    /// Goes on as far as the budget allows.
    pub fn on_time(&mut self, local: &mut Local<'_>) {
        let now = local.cx.now.monotonic;
        self.budget.fill(now.0);
        let pause = if self.forget(local) { SOON } else { PAUSE };
        local.cx.timers.set(now + pause, Timer::Reclaim);
        if self.pass.is_none() {
            self.begin_pass(local);
        }
        self.go_on(local);
    }

    /// Reclaims keys that wait in memory. Returns whether there may be more.
    fn forget(&mut self, local: &mut Local<'_>) -> bool {
        if !self.may_read(local) {
            return false;
        }
        let Local { cx, node, shard } = local;
        let me = cx.me();
        let count = shard.reclaim(cx, LOOKUPS, |place| node.last_writer_by(me, place));
        self.budget.take(LOOKUP * count as u64);
        count == LOOKUPS
    }

    /// Begins a full pass if one is due, else a pass over partitions with more keys to reclaim than memory lists.
    fn begin_pass(&mut self, local: &mut Local<'_>) {
        let now = local.cx.now.monotonic;
        let is_full = now >= self.next;
        let mut left = local.shard.take_forgetful();
        if is_full {
            left.extend(local.shard.all_shown());
            self.next = now + local.cx.config.scrub_every;
        }
        let first = local.cx.random() as usize % left.len().max(1);
        let first = left.iter().nth(first).copied();
        self.pass = first.map(|first| Pass { began: now, total: left.len(), is_full, left, first });
    }

    fn may_read(&self, local: &Local<'_>) -> bool {
        let Local { cx, shard, .. } = local;
        self.budget.has_some() && !shard.is_crowded(cx) && !shard.is_full(cx, Class::Background)
    }

    /// Reads the next rows, if there are any and the budget allows it.
    fn go_on(&mut self, local: &mut Local<'_>) {
        if self.reading.as_ref().is_some_and(|reading| reading.asked.is_some()) || !self.may_read(local) {
            return;
        }
        if self.reading.is_none() {
            self.readings += 1;
            self.reading = self.next_reading(local);
        }
        if let Some(Reading { partition, leaf, last, after, asked, .. }) = &mut self.reading {
            *asked = Some(local.shard.staged_changes(*partition));
            let (map, shard) = (&local.node.map, &mut *local.shard);
            let (first, last) = (map.leaf_range(*partition, *leaf).0, map.leaf_range(*partition, *last).1);
            let rows = Rows::Range { partition: *partition, first, last };
            shard.scan(local.cx, rows, after.clone(), Scanner::Scrub(self.readings));
        }
    }

    fn next_reading(&mut self, local: &mut Local<'_>) -> Option<Reading> {
        self.is_pass_next = !self.is_pass_next;
        if self.is_pass_next {
            self.next_partition(local).or_else(|| self.next_leaf(local))
        } else {
            self.next_leaf(local).or_else(|| self.next_partition(local))
        }
    }

    /// The next partition of the pass.
    fn next_partition(&mut self, local: &mut Local<'_>) -> Option<Reading> {
        let pass = self.pass.as_mut()?;
        let next = pass.left.range(pass.first..).next().or_else(|| pass.left.first()).copied();
        let Some(partition) = next.and_then(|next| pass.left.take(&next)) else {
            local.cx.stats.scrubs += u64::from(pass.is_full);
            self.pass = None;
            return None;
        };
        let changes = local.shard.changes(local.cx, partition);
        Some(Reading { changes, ..Reading::of(local, partition, 0, local.shard.leaves_each() - 1) })
    }

    /// The next leaves to read: one whose rows did not add up, or some with expired values.
    fn next_leaf(&mut self, local: &mut Local<'_>) -> Option<Reading> {
        if let Some(((partition, leaf), tries)) = self.doubtful.pop_first() {
            let doubted = Some((local.shard.staged_changes(partition), tries));
            return Some(Reading { doubted, ..Reading::of(local, partition, leaf, leaf) });
        }
        let now = local.node.clock.millis(local.cx.now);
        for _ in 0..LEAVES {
            let (partition, first, last) = local.shard.take_expired(now)?;
            let reading = Reading::of(local, partition, first, last);
            match reading.millis {
                Some(_) => return Some(reading),
                None if local.shard.owns(partition) => {
                    (first..=last).for_each(|leaf| local.shard.expire_later(partition, leaf, now));
                }
                None => {}
            }
        }
        None
    }

    /// Rows were read.
    pub fn on_page(&mut self, local: &mut Local<'_>, number: u64, result: Result<Page, LoadFailed>) {
        let Some(mut reading) = self.reading.take_if(|_| number == self.readings) else { return };
        // The rest is read in the next pass.
        let Ok(page) = result else { return };
        self.budget.take(cost(&page));
        local.cx.stats.rows_scrubbed += page.rows.len() as u64;
        let is_newest = reading.asked.take() == Some(local.shard.staged_changes(reading.partition));
        for (place, stored) in &page.rows {
            let leaf = local.shard.leaf_of(place);
            while reading.leaf < leaf {
                self.end_leaf(local, &mut reading);
            }
            reading.tend(local, place, stored, is_newest);
            reading.weigh(place, stored.len() as u64);
        }
        if page.next.is_some() {
            reading.after = page.next;
            self.reading = Some(reading);
        } else {
            while reading.leaf <= reading.last {
                self.end_leaf(local, &mut reading);
            }
            reading.count(local);
        }
        self.go_on(local);
    }

    /// All rows of a leaf were read.
    fn end_leaf(&mut self, local: &mut Local<'_>, reading: &mut Reading) {
        let (partition, number) = (reading.partition, reading.leaf);
        let leaf = local.shard.leaf(partition, number);
        match (leaf, reading.sum) {
            (Some(leaf), Some(sum)) if leaf != sum => match reading.doubted {
                Some((changes, _)) if changes == local.shard.staged_changes(partition) => {
                    local.cx.out.push(Effect::Damaged(partition));
                }
                Some((_, TRIES)) => {}
                doubted if self.doubtful.len() < DOUBTFUL => {
                    self.doubtful.insert((partition, number), doubted.map_or(0, |(_, tries)| tries + 1));
                }
                _ => {}
            },
            _ => {}
        }
        self.large.retain(|(place, _)| (place.partition, local.shard.leaf_of(place)) != (partition, number));
        let large = reading.groups.drain(..).filter(is_large);
        self.large.splice(..0, large.map(|group| (local.node.map.place(group.key.clone()), group)));
        self.large.truncate(GROUPS);
        reading.expiries.sort_unstable();
        let most = reading.expiries.len().checked_sub(1);
        if let Some(expires) = most.map(|most| reading.expiries[most.min(reading.rows / PART)]) {
            // The slowest clock gets there later than this one.
            let now = local.node.clock.millis(local.cx.now);
            let behind = now.saturating_sub(reading.millis.unwrap_or(now));
            local.shard.expire_later(partition, number, expires.saturating_add(behind));
        }
        reading.begin_leaf(number + 1);
    }
}

impl Reading {
    fn of(local: &Local<'_>, partition: PartitionId, leaf: u32, last: u32) -> Self {
        let millis = local.slowest_clock(partition);
        let (sum, expiries) = (Some(Leaf::default()), Vec::new());
        Self {
            partition,
            leaf,
            last,
            after: None,
            asked: None,
            millis,
            sum,
            rows: 0,
            expiries,
            doubted: None,
            bytes: 0,
            changes: None,
            groups: Vec::new(),
        }
    }

    fn begin_leaf(&mut self, leaf: u32) {
        (self.leaf, self.sum, self.rows) = (leaf, Some(Leaf::default()), 0);
        self.expiries.clear();
    }

    /// Checks a row, purges its expired values, and reclaims it if possible. If `is_newest`, it need not be read again for
    /// that.
    fn tend(&mut self, local: &mut Local<'_>, place: &Place, stored: &Bytes, is_newest: bool) {
        self.rows += 1;
        self.bytes += stored.len() as u64;
        let object = match Object::decode(stored) {
            Ok(object) => object,
            // A row written by a later version is left alone.
            Err(DecodeError::Version(_)) => return self.sum = None,
            Err(DecodeError::Checksum | DecodeError::Malformed) => {
                self.sum = None;
                return local.cx.out.push(Effect::Damaged(place.partition));
            }
        };
        let digest = digest_of(&place.key, &object);
        if let Some(sum) = &mut self.sum {
            sum.replace(None, Some(digest));
        }
        let millis = self.millis.unwrap_or(0);
        let has_expired = object.purged_at(&place.key).is_some_and(|expires| expires <= millis);
        if is_newest && (has_expired || local.shard.may_forget(local.cx, place, &object)) {
            local.shard.take_found(place, &object, stored);
        }
        let Local { cx, node, shard } = local;
        let me = cx.me();
        self.expiries.extend(object.next_due(&place.key, millis));
        if has_expired {
            let before = shard.leaf(place.partition, self.leaf);
            shard.purge(cx, place, millis, node.last_writer_by(me, place).is_some());
            let is_dropped = shard.leaf(place.partition, self.leaf) != before;
            if let Some(sum) = self.sum.as_mut().filter(|_| is_dropped) {
                sum.replace(Some(digest), None);
            }
        } else {
            shard.note_found(cx, place, &object, || node.last_writer_by(me, place));
        }
    }

    /// Adds a row to its group, if it has one.
    fn weigh(&mut self, Place { key, .. }: &Place, bytes: u64) {
        match self.groups.last_mut() {
            Some(group) if group.key.placed_by() == key.placed_by() => {
                (group.keys, group.bytes) = (group.keys + 1, group.bytes + bytes);
            }
            _ => {
                self.groups.retain(is_large);
                self.groups.extend(key.group().map(|_| Group { key: key.clone(), keys: 1, bytes }));
            }
        }
    }

    /// All rows were read. If nothing has changed meanwhile, their bytes are the partition's size.
    fn count(&self, local: &mut Local<'_>) {
        if self.changes.is_some() && local.shard.changes(local.cx, self.partition) == self.changes {
            local.shard.recount(local.cx, self.partition, self.bytes);
        }
    }
}

impl Background for Scrub {
    fn is_busy(&self) -> bool {
        self.pass.is_some() || self.reading.is_some()
    }

    fn set_rate(&mut self, cx: &mut Cx, bytes_per_second: u64) {
        self.budget.set_rate(cx.now.monotonic.0, bytes_per_second);
    }
}

const fn is_large(group: &Group) -> bool {
    group.keys > limits::GROUP.0 || group.bytes > limits::GROUP.1
}

/// What reading a page costs the budget.
fn cost(page: &Page) -> u64 {
    page.rows.iter().map(|(_, stored)| ROW + stored.len() as u64).sum::<u64>() + ROW
}
