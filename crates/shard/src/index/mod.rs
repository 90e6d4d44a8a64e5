//! A shard's part of the node's secondary indexes and of its key directory. `docs/code-map.md` lists the rules that keep them
//! complete.
//!
//! A node stores one *build* of each index: the rows for all of its objects, under a random number. The rows are ordered by
//! term, so they belong to no partition or shard. Each shard maintains the rows of its own keys, and any shard can scan all.
//!
//! - This module changes the rows in the same batch as their object.
//! - `directory.rs` defines the rows of the key directory, which is built like any index.
//! - `pass.rs` adds the rows of the objects that are older than the build, and later checks that no row is missing.
//! - `cleanup.rs` deletes the rows of builds that were dropped or replaced.
//! - `serve.rs` scans a build for a query.
//!
//! Builds start, end and become ready for all shards at once (`replica/src/indexes.rs`).

mod cleanup;
mod directory;
mod pass;
mod serve;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{HashedKey, Job, MAX_SHARDS, Namespace, ring_slice};
use gramme_base::{DecodeError, debug_panic, planted};
use gramme_index::{Index, KeyRows, bucket_id, stored_rows};
use gramme_object::{Key, Object};
use gramme_ring::PartitionId;
use gramme_step::{
    BatchOp, BatchSeq, CommitWaiter, Demand, DurabilityLevel, Effect, IndexPage, IndexRead, IndexRow,
    Instant, KeyScan, LoadFailed, MetaRecords, RecordKind, StepContext,
};
use gramme_wire::peer::{BuildState, DiskPressure, IndexProgress, IndexSize, Priority, ReplicaStatus};

use crate::ShardContext;
use cleanup::Cleanup;
use pass::{Pass, Stage};
use serve::PendingScan;

pub use directory::Directory;
pub(crate) use directory::{BucketRows, lifetime_of};

/// The record of the builds' progress in each ring slice. Unlike partitions and shards, ring slices never change.
const SLICES: RecordKind<SliceRecord> = RecordKind::new("index-slice/");
/// The interval at which changed sizes are stored, in microseconds.
const SIZE_INTERVAL_US: u64 = 10_000_000;

/// This node's copy of an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Build {
    /// The random number under which the rows are stored. It is less than `u64::MAX`.
    pub number: u64,
    pub index: Arc<Index>,
    /// Whether the rows of all ring slices are written.
    pub is_ready: bool,
}

/// The progress and size of the builds in one ring slice, by build number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct SliceRecord {
    /// The builds that have the rows of all objects in the slice.
    finished: Vec<(u64, IndexSize)>,
    pass: Option<Pass>,
}

gramme_base::structs! { SliceRecord { finished: Vec<(u64, IndexSize)>, pass: Option<Pass>; } }

#[derive(Debug, Default)]
struct Slice {
    record: SliceRecord,
    /// Whether a size or the position of a check has changed since the record was stored.
    is_changed: bool,
    is_check_due: bool,
}

/// The work that is waiting for a read of index rows.
#[derive(Debug)]
enum Reader {
    Query(PendingScan),
    /// A listing, with the number of the directory that it reads.
    Listing(u64, Box<KeyScan>),
    Check,
    Cleanup,
}

/// The builds of this node, and one shard's work on them.
#[derive(Debug)]
pub struct ShardIndexes {
    builds: Vec<Build>,
    /// `None` before cluster version 2, whose predecessor would not maintain it.
    directory: Option<Directory>,
    /// The builds that cover each [`bucket_id`].
    builds_by_bucket: BTreeMap<Bytes, Vec<Build>>,
    /// Why the node's data does not count toward the quorum of some partition, if there is a reason.
    refusal: Option<ReplicaStatus>,
    /// The ring slices of this shard, by number.
    slices: BTreeMap<u8, Slice>,
    /// The last batch that has finished a slice of a build.
    finished_by: BatchSeq,
    stage: Stage,
    cleanup: Cleanup,
    readers: BTreeMap<u64, Reader>,
    next_cleanup_at: Instant,
    next_sizes_at: Instant,
}

impl ShardIndexes {
    /// Loads the progress of the shard that covers `shard_range`. It has no builds until [`Self::set_builds`] is called.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if a record cannot be decoded.
    pub fn load(meta: &MetaRecords, shard_range: PartitionId) -> Result<Self, DecodeError> {
        let mut records: BTreeMap<u8, SliceRecord> = SLICES.all(meta)?.into_iter().collect();
        let is_own = |slice: &u8| shard_range.contains(gramme_ring::KeyHash(slice_range(*slice).0));
        let load =
            |slice| (slice, Slice { record: records.remove(&slice).unwrap_or_default(), ..Slice::default() });
        Ok(Self {
            builds: Vec::new(),
            directory: None,
            builds_by_bucket: BTreeMap::new(),
            refusal: Some(ReplicaStatus::Unverified),
            slices: (0..MAX_SHARDS).filter(is_own).map(load).collect(),
            finished_by: BatchSeq::default(),
            stage: Stage::Idle,
            cleanup: Cleanup::Idle,
            readers: BTreeMap::new(),
            next_cleanup_at: Instant(0),
            next_sizes_at: Instant(0),
        })
    }

    /// Returns this node's builds, one for each index.
    pub fn builds(&self) -> impl Iterator<Item = &Build> {
        self.builds.iter()
    }

    /// Returns this node's build of the key directory.
    pub const fn directory(&self) -> Option<Directory> {
        self.directory
    }

    /// Returns the numbers of all builds, including the directory.
    pub fn numbers(&self) -> impl Iterator<Item = u64> {
        self.builds().map(|build| build.number).chain(self.directory.map(|directory| directory.number))
    }

    /// Replaces the builds. From now on, every write maintains their rows.
    pub fn set_builds(&mut self, builds: &[Build], directory: Option<Directory>) {
        self.builds = builds.to_vec();
        self.directory = directory;
        self.builds_by_bucket.clear();
        for build in builds {
            for bucket in build.index.name.bucket_ids() {
                self.builds_by_bucket.entry(bucket).or_default().push(build.clone());
            }
        }
        let numbers: Vec<u64> = self.numbers().collect();
        let is_kept = |(number, _): &(u64, IndexSize)| numbers.contains(number);
        for Slice { record, .. } in self.slices.values_mut() {
            record.finished.retain(is_kept);
            if let Some(pass) = &mut record.pass {
                pass.builds.retain(is_kept);
            }
        }
    }

    /// Returns the ring slices of this shard that some build has finished.
    pub fn built_slices(&self) -> Vec<u8> {
        self.slices
            .iter()
            .filter(|(_, slice)| !slice.record.finished.is_empty())
            .map(|(number, _)| *number)
            .collect()
    }

    /// Schedules a check that no row is missing in one of the [`Self::built_slices`].
    pub fn request_check(&mut self, slice: u8) {
        self.slice_mut(slice).is_check_due = true;
    }

    /// Sets the status with which this node refuses all scans, or lets it answer them.
    pub const fn set_refusal(&mut self, refusal: Option<ReplicaStatus>) {
        self.refusal = refusal;
    }

    /// Returns `true` if the rows of all objects of this shard have been written for the build `number`.
    pub fn is_built(&self, cx: &StepContext, number: u64) -> bool {
        self.slices.values().all(|slice| slice.record.is_finished(number))
            && cx.commits.is_durable(self.finished_by, DurabilityLevel::Written)
    }

    /// Returns this shard's progress with `build`. The percentage refers to the shard's range of the ring.
    pub fn progress(&self, cx: &StepContext, build: &Build) -> IndexProgress {
        let records = || self.slices.values().map(|slice| &slice.record);
        let percent = records().map(|record| record.percent(build.number)).sum::<usize>() / self.slices.len();
        let state = match self.stage {
            _ if build.is_ready => BuildState::Ready,
            _ if cx.disk_pressure != DiskPressure::Normal => BuildState::Paused,
            Stage::Failed { .. } => BuildState::Stalled,
            Stage::Idle | Stage::Reading(_) => BuildState::Building,
        };
        let size = self.size(build.number);
        IndexProgress { index: build.index.id, state, percent: percent as u8, size }
    }

    fn size(&self, number: u64) -> IndexSize {
        self.slices.values().filter_map(|slice| slice.record.size(number)).sum()
    }

    /// Returns the estimated size of this shard's part of all builds, including the directory.
    pub fn total_size(&self) -> IndexSize {
        self.numbers().map(|number| self.size(number)).sum()
    }

    /// Returns the builds that cover the bucket of `key`.
    pub(crate) fn builds_of(&self, key: &Key) -> &[Build] {
        self.builds_by_bucket.get(bucket_id(key)).map_or(&[], Vec::as_slice)
    }

    /// Adds the changes of index rows to `changes`, the batch in which a key's object changes from `old` to `new`.
    #[inline]
    pub(crate) fn on_change(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        (old, new): (&Object, &Object),
        changes: &mut Vec<BatchOp>,
    ) {
        if hashed_key.namespace != Namespace::Data && !(planted!(IndexRemoveForHint) && new.is_empty()) {
            return;
        }
        let is_being_read = self.stage.record_change(hashed_key);
        self.update_directory(hashed_key, (old, new), is_being_read, changes);
        if !self.builds.is_empty() {
            let before = changes.len();
            self.add_differences(hashed_key, (old, new), is_being_read, changes);
            cx.stats.index_rows_written += (changes.len() - before) as u64;
        }
    }

    fn add_differences(
        &mut self,
        hashed_key: &HashedKey,
        (old, new): (&Object, &Object),
        is_being_read: bool,
        changes: &mut Vec<BatchOp>,
    ) {
        let Some(builds) = self.builds_by_bucket.get(bucket_id(&hashed_key.key)) else { return };
        let Some(slice) = self.slices.get_mut(&ring_slice(hashed_key.hash)) else {
            return debug_panic!("the key belongs to another shard");
        };
        let indexes: Vec<_> = builds.iter().map(|build| &*build.index).collect();
        let [old, new] = [old, new].map(|object| stored_rows(&indexes, &hashed_key.key, object));
        for ((build, old), new) in builds.iter().zip(old).zip(new) {
            if planted!(IndexMaintainWhenReady) && !build.is_ready {
                continue;
            }
            let stored = |row: &Bytes| IndexRow { build: build.number, row: row.clone() };
            // The pass skips a key that changes while it is being read, so the rows that stay may not exist yet.
            let adds_all = is_being_read && !slice.record.is_finished(build.number);
            let removed = old.rows.iter().filter(|row| new.rows.binary_search(row).is_err());
            let added = new.rows.iter().filter(|row| adds_all || old.rows.binary_search(row).is_err());
            changes.extend(removed.map(stored).map(BatchOp::IndexRowRemoved));
            changes.extend(added.map(|row| BatchOp::IndexRow(stored(row).into())));
            slice.adjust_size(build.number, hashed_key, size_of(&new), size_of(&old));
        }
    }

    /// Reads rows of the directory with the number `build` for a listing. The read includes the writes that are staged now,
    /// as the Merkle tree does.
    pub(crate) fn read_names(
        &mut self,
        cx: &mut StepContext,
        build: u64,
        rows: IndexRead,
        scan: Box<KeyScan>,
    ) {
        let read = cx.next_id();
        self.readers.insert(read, Reader::Listing(build, scan));
        let staged = cx.barrier(DurabilityLevel::Written);
        match cx.commits.is_durable(staged, DurabilityLevel::Written) {
            true => cx.out.push(Effect::ReadIndex { read, rows }),
            false => cx.commits.wait(
                staged,
                DurabilityLevel::Written,
                CommitWaiter::ReadIndex(read, Box::new(rows)),
            ),
        }
    }

    fn read(&mut self, cx: &mut StepContext, rows: IndexRead, reader: Reader) {
        let read = cx.next_id();
        self.readers.insert(read, reader);
        cx.out.push(Effect::ReadIndex { read, rows });
    }

    /// Updates the metrics, and stores the changed sizes and the positions of checks if that is due.
    fn publish_sizes(&mut self, cx: &mut StepContext) {
        let IndexSize { rows, bytes, skipped } = self.builds().map(|build| self.size(build.number)).sum();
        cx.stats.index_rows = rows;
        cx.stats.index_bytes = bytes;
        cx.stats.index_skipped_values = skipped;
        if cx.now.monotonic >= self.next_sizes_at && cx.disk_pressure != DiskPressure::Full {
            self.next_sizes_at = cx.now.monotonic + SIZE_INTERVAL_US;
            let changed =
                self.slices.iter_mut().filter(|(_, slice)| slice.is_changed || slice.record.is_checking());
            let records: Vec<_> = changed.map(|(number, slice)| slice.row(*number)).collect();
            if !records.is_empty() {
                cx.commit(records, DurabilityLevel::Written, Priority::Background);
            }
        }
    }
}

impl Slice {
    /// Records that the size of a key's rows in `build` has changed from `old` to `new`.
    fn adjust_size(&mut self, build: u64, hashed_key: &HashedKey, new: IndexSize, old: IndexSize) {
        if old != new {
            for size in self.record.sizes_covering(build, hashed_key) {
                size.adjust(new, old);
            }
            self.is_changed = true;
        }
    }

    /// Returns the row that stores the slice's record.
    fn row(&mut self, number: u8) -> BatchOp {
        // The end of a check must be stored too, or every restart would resume it.
        self.is_changed = self.record.is_checking();
        SLICES.keyed_row(&number, &self.record)
    }
}

impl SliceRecord {
    fn is_finished(&self, build: u64) -> bool {
        self.finished.iter().any(|(number, _)| *number == build)
    }

    fn size(&self, build: u64) -> Option<IndexSize> {
        let mut all = self.finished.iter().chain(self.pass.iter().flat_map(|pass| &pass.builds));
        all.find(|(number, _)| *number == build).map(|(_, size)| *size)
    }

    /// Returns the share of the slice that `build` covers, in percent.
    fn percent(&self, build: u64) -> usize {
        match &self.pass {
            _ if self.is_finished(build) => 100,
            Some(pass) if pass.includes(build) => {
                (pass.first << MAX_SHARDS.ilog2()) as usize / (usize::MAX / 100 + 1)
            }
            _ => 0,
        }
    }

    /// Returns the sizes of `build` that include the rows of `hashed_key`.
    fn sizes_covering(&mut self, build: u64, hashed_key: &HashedKey) -> impl Iterator<Item = &mut IndexSize> {
        let measured = self.pass.iter_mut().filter(|pass| hashed_key.hash.0 < pass.first);
        let all = self.finished.iter_mut().chain(measured.flat_map(|pass| &mut pass.builds));
        all.filter(move |(number, _)| *number == build).map(|(_, size)| size)
    }
}

fn size_of(KeyRows { rows, is_skipped }: &KeyRows) -> IndexSize {
    let bytes = rows.iter().map(|row| row.len() as u64).sum();
    IndexSize { rows: rows.len() as u64, bytes, skipped: u64::from(*is_skipped) }
}

/// Returns the first and last hash of a ring slice.
fn slice_range(slice: u8) -> (u64, u64) {
    PartitionId { prefix: slice.into(), depth: MAX_SHARDS.ilog2() as u8 }.range()
}

impl ShardIndexes {
    /// Returns `true` while the shard looks for the rows of dropped indexes and deletes them.
    pub const fn is_cleaning_up(&self) -> bool {
        !matches!(self.cleanup, Cleanup::Idle)
    }

    /// Returns how much of the rate limit the builds, checks and removals need.
    pub fn demand(&self) -> Demand {
        let has_pass = self.slices.values().any(|slice| slice.record.pass.is_some());
        match has_pass || self.is_cleaning_up() {
            false => Demand::Idle,
            true if self.builds().all(|build| build.is_ready)
                && self.directory.is_none_or(|directory| directory.is_ready) =>
            {
                Demand::Low
            }
            true => Demand::High,
        }
    }
}

impl ShardContext<'_> {
    /// Starts the periodic cleanup of the indexes if it is due, and continues the background work.
    pub fn on_index_timer(&mut self) {
        let cx = &mut *self.cx;
        let indexes = &mut self.store.indexes;
        if cx.now.monotonic >= indexes.next_cleanup_at {
            indexes.next_cleanup_at = cx.now.monotonic + cx.config.scrub_interval_us;
            indexes.start_cleanup(cx);
        }
        indexes.publish_sizes(cx);
        self.drive_indexes();
    }

    /// Continues to build, check and delete index rows, as far as the limits allow.
    pub fn drive_indexes(&mut self) {
        let is_busy = self.store.is_overloaded(self.cx) || self.store.is_full(self.cx, Priority::Background);
        if !is_busy && self.cx.balance(Job::Indexes).has_tokens() {
            self.store.indexes.drive_cleanup(self.cx);
            self.drive_index_pass();
        }
    }

    /// Handles the result of a read of index rows.
    pub fn on_index_read(&mut self, read: u64, result: Result<IndexPage, LoadFailed>) {
        match self.store.indexes.readers.remove(&read) {
            Some(Reader::Query(scan)) => return self.respond_index_scan(&scan, result),
            Some(Reader::Listing(build, scan)) => return self.on_names_page(build, scan, result),
            Some(Reader::Check) => {
                self.store.indexes.on_missing_rows(self.cx, &result.unwrap_or_default().rows);
            }
            Some(Reader::Cleanup) => self.store.indexes.on_cleanup_page(self.cx, result),
            None => debug_panic!("a read of index rows finished twice"),
        }
        self.drive_indexes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_record_matches_golden_file() {
        let size = IndexSize { rows: 1, bytes: 2, skipped: 3 };
        let pass = Pass { builds: vec![(8, size)], first: 9, after: Key::new("default", "b", "k").ok() };
        let record = SliceRecord { finished: vec![(7, size)], pass: Some(pass) };
        let golden = include_str!("../../tests/golden/index-slice-1.txt");
        gramme_step::check_golden(&SLICES, SLICES.keyed_row(&5_u8, &record), &record, golden);
    }
}
