//! A pass over the objects of one ring slice, which either builds indexes or checks that no row is missing.
//!
//! One pass serves all builds that lack the slice, so a node that must rebuild eight indexes reads its data once. It covers
//! former partitions too, because a later layout can make them owned again without copying them.
//!
//! A key can change between the read of its object and the use of that object. Loading it again would cost a disk read per
//! key. The pass instead records the keys that change while a page is being read, and skips them. The write of such a key
//! stores all of its rows. A row that is missing for any other key is therefore proof of damage.

use std::collections::BTreeSet;

use gramme_api::{HashedKey, Job, ScanBound};
use gramme_base::{debug_panic, planted};
use gramme_index::stored_rows;
use gramme_object::{Key, StoredObject};
use gramme_step::{
    BatchOp, Cost, DurabilityLevel, IndexEntry, IndexRead, IndexRow, Instant, LoadFailed, ScanPage,
    ScanRange, ScanWaiter, ShardEvent, StepContext, WriteWaiter,
};
use gramme_wire::peer::{DiskPressure, IndexSize, Priority};

use super::directory::{is_row_of, size_of_row};
use super::{Reader, ShardIndexes, Slice, SliceRecord, size_of, slice_range};
use crate::ShardContext;
use crate::store::BucketFilter;

/// The size of the index rows at which a page ends. One object can have hundreds of rows.
const PAGE_BYTES: u64 = 1 << 20;
/// The delay before a build reads a page again after an error, in microseconds.
const RETRY_DELAY_US: u64 = 5_000_000;

/// The position of a pass. Its builds have either all finished the slice, so that it is a check, or none has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pass {
    /// The numbers of the builds, each with the size of its rows before the position.
    pub(super) builds: Vec<(u64, IndexSize)>,
    /// The first hash that remains.
    pub(super) first: u64,
    /// The last key with the hash `first` that is done.
    pub(super) after: Option<Key>,
}

gramme_base::structs! { Pass { builds: Vec<(u64, IndexSize)>, first: u64, after: Option<Key> } }

impl Pass {
    pub(super) fn includes(&self, build: u64) -> bool {
        self.builds.iter().any(|(number, _)| *number == build)
    }
}

/// What a shard's passes are waiting for. They read one page at a time.
#[derive(Debug)]
pub(super) enum Stage {
    Idle,
    /// A page of objects is being read or, in a check, the index rows of those objects.
    Reading(Window),
    /// A build could not read a page.
    Failed {
        retry_at: Instant,
    },
}

/// The hashes that a pass is reading.
#[derive(Debug)]
pub(super) struct Window {
    slice: u8,
    first: u64,
    last: u64,
    /// The keys in the window that have changed since the read started.
    changed: BTreeSet<Key>,
}

/// The rows of one object in one build.
struct DerivedRows {
    build: u64,
    size: IndexSize,
    entries: Vec<IndexEntry>,
}

impl Stage {
    /// Records that a key changes. Returns `true` if the pass will therefore skip it.
    pub(super) fn record_change(&mut self, hashed_key: &HashedKey) -> bool {
        let Self::Reading(window) = self else { return false };
        let is_within =
            (window.first..=window.last).contains(&hashed_key.hash.0) && !planted!(IndexBuildFromScan);
        if is_within {
            window.changed.insert(hashed_key.key.detached());
        }
        is_within
    }
}

impl SliceRecord {
    /// Returns `true` if a pass is in progress that checks indexes.
    pub(super) fn is_checking(&self) -> bool {
        self.pass.is_some() && !self.is_building()
    }

    /// Returns `true` if a pass is in progress that builds indexes.
    fn is_building(&self) -> bool {
        self.pass.iter().flat_map(|pass| &pass.builds).any(|(number, _)| !self.is_finished(*number))
    }
}

impl ShardContext<'_> {
    /// Starts to read the next page of a pass, if one is due.
    pub(super) fn drive_index_pass(&mut self) {
        let Self { cx, cluster, store } = self;
        match store.indexes.stage {
            Stage::Idle => {}
            Stage::Failed { retry_at } if retry_at <= cx.now.monotonic => store.indexes.stage = Stage::Idle,
            Stage::Failed { .. } | Stage::Reading(_) => return,
        }
        while let Some((slice, pass)) = store.indexes.next_pass(cx) {
            let has_directory =
                store.indexes.directory.is_some_and(|directory| pass.includes(directory.number));
            let mut filters = Vec::from_iter(has_directory.then_some(BucketFilter::ANY));
            for build in store.indexes.builds().filter(|build| pass.includes(build.number)) {
                let name = &build.index.name;
                filters.extend(
                    name.stored_types().map(|bucket_type| BucketFilter::new(bucket_type, Some(&name.bucket))),
                );
            }
            let Some((first, last)) = store.next_rows_of(&filters, pass.first, slice_range(slice).1) else {
                store.indexes.advance(cx, slice, None, Vec::new());
                continue;
            };
            let after = pass.after.filter(|_| first == pass.first).map(|key| cluster.map.hash_key(key));
            store.indexes.stage = Stage::Reading(Window { slice, first, last, changed: BTreeSet::new() });
            if planted!(IndexPositionFirst)
                && let Some(Slice { record, .. }) = store.indexes.slices.get(&slice)
            {
                let pass = record.pass.clone().map(|pass| Pass { first: last, after: None, ..pass });
                let row = super::SLICES.keyed_row(&slice, &SliceRecord { pass, ..record.clone() });
                cx.commit(vec![row], DurabilityLevel::Written, Priority::Background);
            }
            let rows = ScanRange::Range { partition: cx.shard_range, first, last };
            return store.scan(cx, rows, after, ScanWaiter::IndexPass);
        }
    }

    /// Handles a page of objects that a pass has read.
    pub fn on_index_pass_page(&mut self, result: Result<ScanPage, LoadFailed>) {
        let cx = &mut *self.cx;
        let indexes = &mut self.store.indexes;
        let Stage::Reading(window) = std::mem::replace(&mut indexes.stage, Stage::Idle) else {
            return debug_panic!("no pass is reading");
        };
        let is_building = indexes.slices[&window.slice].record.is_building();
        match result.and_then(|page| indexes.derive_rows(cx, &window, &page)) {
            Ok((rows, through)) if is_building => {
                let directory = indexes.directory.map(|directory| directory.number);
                cx.stats.index_rows_written +=
                    rows.iter().filter(|entry| Some(entry.row.build) != directory).count() as u64;
                indexes.advance(cx, window.slice, Some(through), rows);
            }
            Ok((rows, through)) => {
                indexes.advance(cx, window.slice, Some(through), Vec::new());
                if !rows.is_empty() {
                    indexes.stage = Stage::Reading(window);
                    indexes.read(cx, IndexRead::Missing(rows), Reader::Check);
                }
            }
            Err(LoadFailed) if is_building => {
                indexes.stage = Stage::Failed { retry_at: cx.now.monotonic + RETRY_DELAY_US };
            }
            // The next check returns to this slice.
            Err(LoadFailed) => indexes.slice_mut(window.slice).record.pass = None,
        }
        self.drive_indexes();
    }
}

impl ShardIndexes {
    pub(super) fn slice_mut(&mut self, slice: u8) -> &mut Slice {
        self.slices
            .get_mut(&slice)
            .unwrap_or_else(|| unreachable!("a shard has passes only for its own slices"))
    }

    /// Returns the pass to continue and its slice, after starting one if necessary. Builds take precedence over checks.
    fn next_pass(&mut self, cx: &StepContext) -> Option<(u8, Pass)> {
        let numbers: Vec<u64> = self.numbers().collect();
        let unfinished = |slice: &Slice| -> Vec<u64> {
            numbers.iter().copied().filter(|number| !slice.record.is_finished(*number)).collect()
        };
        for Slice { record, .. } in self.slices.values_mut() {
            record.pass.take_if(|pass| pass.builds.is_empty());
        }
        // A slice that lacks more builds comes first, so that a new index does not delay one that is nearly ready.
        let urgency = |slice: &Slice| {
            (
                slice.record.is_building(),
                unfinished(slice).len(),
                slice.record.pass.is_some(),
                slice.is_check_due,
            )
        };
        let (&number, slice) = self.slices.iter_mut().max_by_key(|(_, slice)| urgency(slice))?;
        let start = |builds: Vec<u64>| {
            let builds = builds.into_iter().map(|number| (number, IndexSize::default())).collect();
            Some(Pass { builds, first: slice_range(number).0, after: None })
        };
        match urgency(slice) {
            (_, 1.., ..) if cx.disk_pressure != DiskPressure::Normal => return None,
            (false, 1.., has_check, _) => {
                slice.is_check_due |= has_check;
                slice.record.pass = start(unfinished(slice));
            }
            (false, 0, false, true) => {
                slice.is_check_due = false;
                slice.record.pass = start(numbers.clone()).filter(|_| !numbers.is_empty());
            }
            _ => {}
        }
        Some((number, slice.record.pass.clone()?))
    }

    /// Returns the index rows of the unchanged keys in a page, and the last key that they cover. Adds their size to the pass.
    fn derive_rows(
        &mut self,
        cx: &mut StepContext,
        window: &Window,
        page: &ScanPage,
    ) -> Result<(Vec<IndexEntry>, ScanBound), LoadFailed> {
        let Some(mut pass) = self.slices[&window.slice].record.pass.clone() else {
            debug_panic!("the pass has ended");
            return Err(LoadFailed);
        };
        let mut through = page.next.as_ref().map_or(ScanBound::end_of(window.last), ScanBound::at);
        let mut rows = Vec::new();
        let mut read = Cost::of_rows(1, 0);
        let mut written = Cost::default();
        for (hashed_key, stored) in &page.rows {
            read += Cost::of_rows(1, stored.len() as u64);
            let is_changed = window.changed.contains(&hashed_key.key);
            for DerivedRows { build, size, entries } in self.rows_of(&pass, hashed_key, stored)? {
                let measured = pass.builds.iter_mut().filter(|(number, _)| *number == build);
                for (_, total) in measured {
                    total.adjust(size, IndexSize::default());
                }
                written += Cost::of_rows(size.rows, size.bytes);
                rows.extend(entries.into_iter().filter(|_| !is_changed));
            }
            if written >= Cost::of_bytes(PAGE_BYTES) {
                through = ScanBound::at(hashed_key);
                break;
            }
        }
        cx.charge(Job::Indexes, read + written);
        self.slice_mut(window.slice).record.pass = Some(pass);
        Ok((rows, through))
    }

    /// Returns the rows of a stored object in each build of `pass` that covers its bucket.
    fn rows_of(
        &self,
        pass: &Pass,
        hashed_key: &HashedKey,
        stored: &StoredObject,
    ) -> Result<Vec<DerivedRows>, LoadFailed> {
        let key = &hashed_key.key;
        let builds = self.builds_of(key).iter().filter(|build| pass.includes(build.number));
        let (numbers, indexes): (Vec<_>, Vec<_>) = builds.map(|build| (build.number, &*build.index)).unzip();
        let directory = self.directory.filter(|directory| pass.includes(directory.number));
        if numbers.is_empty() && directory.is_none() {
            return Ok(Vec::new());
        }
        // The scrub reports a corrupt object, and the repair starts new builds.
        let object = stored.decode().map_err(|_| LoadFailed)?;
        let terms =
            numbers.into_iter().zip(stored_rows(&indexes, key, &object)).map(|(build, rows)| DerivedRows {
                build,
                size: size_of(&rows),
                entries: rows.rows.into_iter().map(|row| IndexRow { build, row }.into()).collect(),
            });
        let name = directory.and_then(|directory| directory.entry(hashed_key.hash, key, &object));
        let name = name.map(|entry| DerivedRows {
            build: entry.row.build,
            size: size_of_row(key),
            entries: vec![entry],
        });
        Ok(terms.chain(name).collect())
    }

    /// Moves a slice's pass behind `through`, or to its end. A build stores the position in one batch with its `rows`.
    fn advance(
        &mut self,
        cx: &mut StepContext,
        number: u8,
        through: Option<ScanBound>,
        rows: Vec<IndexEntry>,
    ) {
        let slice = self.slice_mut(number);
        let is_building = slice.record.is_building();
        let Some(pass) = slice.record.pass.take() else { return debug_panic!("the pass has ended") };
        match through.and_then(|through| through.next(slice_range(number).1)) {
            Some((first, after)) => slice.record.pass = Some(Pass { first, after, ..pass }),
            None => {
                let mut finished = slice.record.finished.clone();
                finished.retain(|(build, _)| !pass.includes(*build));
                finished.extend(pass.builds);
                finished.sort_by_key(|(build, _)| *build);
                slice.is_changed |= finished != slice.record.finished;
                slice.record.finished = finished;
            }
        }
        if !is_building {
            return;
        }
        let is_finished = slice.record.pass.is_none();
        let changes = rows.into_iter().map(BatchOp::IndexRow).chain([slice.row(number)]).collect();
        let sequence = cx.commit(changes, DurabilityLevel::Written, Priority::Background);
        if is_finished {
            self.finished_by = sequence;
            cx.notify_after_barrier(WriteWaiter::IndexSlice, DurabilityLevel::Written);
        }
    }

    /// Ends the check of a page, and has the builds replaced that lack a row of an unchanged key.
    pub(super) fn on_missing_rows(&mut self, cx: &mut StepContext, missing: &[IndexEntry]) {
        let Stage::Reading(window) = std::mem::replace(&mut self.stage, Stage::Idle) else {
            return debug_panic!("no pass is reading");
        };
        for IndexEntry { row, .. } in missing {
            let is_damaged = match self.builds().find(|build| build.number == row.build) {
                Some(build) => {
                    build.index.split_row(&row.row).is_some_and(|(_, key)| !window.changed.contains(&key))
                }
                None => !window.changed.iter().any(|key| is_row_of(row, key)),
            };
            if is_damaged {
                cx.notify_global(ShardEvent::IndexDamaged(row.build));
            }
        }
    }
}
