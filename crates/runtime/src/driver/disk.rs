//! The adapter between the replica and the storage engine, which submits write batches and reports commit
//! progress.
//!
//! All batches from one iteration of a worker's event loop are submitted together. If each were submitted
//! alone, the first would wake the commit log thread, which would write and sync it while the remaining
//! batches are still being built.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use gramme_api::{HashedKey, MAX_SHARDS};
use gramme_base::ClusterVersion;
use gramme_object::StoredObject;
use gramme_replica::LiveData;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{BatchOp, IndexEntry, IndexRow, StoredPartition, StoredState};
use gramme_storage::raw::{
    CommitEvent, Hooks, Layer, OpenedStore, ReopenReason, RepairNeed, Row, RowKey, Stats, Store, WriteBatch,
};
use gramme_wire::peer::DiskPressure;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// The estimated storage overhead per row in bytes, for its key, checksums and share of the engine's tree.
const ROW_OVERHEAD_BYTES: u64 = 128;
/// The same estimate for an index row, whose key is already counted.
const INDEX_ROW_OVERHEAD_BYTES: u64 = 48;
/// The size at which buffered batches are submitted before the end of the loop iteration.
///
/// The store can throttle and bound its writes only between batches.
const FLUSH_THRESHOLD_BYTES: u64 = 128 << 10;

/// The commit progress of the store, as store sequence numbers, which continue across restarts.
#[derive(Debug, Default)]
pub(super) struct Commits {
    written: AtomicU64,
    synced: AtomicU64,
    /// The sequence number of the last write batch that was synced to disk and whose waiting shards have been
    /// woken.
    notified: AtomicU64,
    has_failed: AtomicBool,
    shards: [ShardCommits; MAX_SHARDS as usize],
}

/// The commit progress of one shard. The replica numbers each shard's batches from 1.
#[derive(Debug, Default)]
struct ShardCommits {
    unsynced: Mutex<UnsyncedBatches>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct UnsyncedBatches {
    /// The store sequence number of each unsynced batch. Batches that were submitted together have the same
    /// number.
    sequences: VecDeque<u64>,
    /// The number of the shard's batches that have been synced.
    synced: u64,
}

impl Commits {
    /// Returns the sequence number of the last write batch that the store has written.
    ///
    /// Includes synced batches, because the store sends no `Written` event for a batch that it syncs
    /// immediately.
    fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire).max(self.synced.load(Ordering::Acquire))
    }

    fn unsynced(&self, shard: usize) -> MutexGuard<'_, UnsyncedBatches> {
        self.shards[shard].unsynced.lock()
    }

    /// Wakes every shard that is waiting on a write batch with a sequence number of at most `through`, so
    /// that it checks its commit progress.
    fn notify_shards(&self, through: u64) {
        for shard in 0..self.shards.len() {
            if self.unsynced(shard).sequences.front().is_some_and(|first| *first <= through) {
                self.shards[shard].changed.notify_one();
            }
        }
    }
}

/// A handle to the open store that buffers write batches. Each worker thread has its own clone.
#[derive(Clone)]
pub(super) struct Disk {
    store: Arc<Store>,
    commits: Arc<Commits>,
    /// The sequence number of the last write batch that the storage engine had stored before this process
    /// opened it.
    base: u64,
    /// Whether submitting buffered write batches to the storage engine blocks until they are synced to disk
    /// and the shards have been notified.
    ///
    /// Tests with paused time need this, because no other thread may run or wake a task while they advance.
    blocks_until_synced: bool,
    /// The operations that this thread has buffered but not yet submitted to the store.
    ///
    /// The following fields hold their size, their highest version, the shard of each batch, and whether any batch
    /// must be synced.
    rows: Vec<gramme_storage::raw::BatchOp>,
    bytes: u64,
    version: ClusterVersion,
    batches: Vec<usize>,
    sync: bool,
}

/// Returns store hooks that record commit progress and wake the affected shards.
pub(super) fn hooks(commits: Arc<Commits>) -> Hooks {
    Hooks::on_commit(move |commit| {
        match commit {
            CommitEvent::Written { through } => {
                commits.written.store(through, Ordering::Release);
                commits.notify_shards(through);
            }
            CommitEvent::Synced { through } => {
                commits.synced.store(through, Ordering::Release);
                commits.notify_shards(through);
                commits.notified.store(through, Ordering::Release);
            }
            CommitEvent::Failed { error, .. } => {
                // Set the flag before logging: if the log is on the same disk, logging may fail too.
                commits.has_failed.store(true, Ordering::Release);
                tracing::error!(%error, "a commit failed");
                for shard in &commits.shards {
                    shard.changed.notify_one();
                }
            }
        }
    })
}

/// Converts the contents of a newly opened store to the replica's initial state.
pub(crate) fn stored_state(opened: &OpenedStore) -> StoredState {
    let partition = |row: &gramme_storage::raw::PartitionRow| StoredPartition {
        total: row.total,
        record: row.record.clone(),
        deltas: row.deltas.clone(),
        leaves: row.leaves.clone(),
        is_corrupt: false,
    };
    let mut partitions: BTreeMap<_, _> =
        opened.partitions.iter().map(|(id, row)| (*id, partition(row))).collect();
    for corrupt in opened.corrupt_partitions.keys() {
        partitions.entry(*corrupt).or_default().is_corrupt = true;
    }
    let hints = opened.hints.as_ref();
    let hints = hints
        .map(|hints| hints.iter().map(|((target, part), sum)| ((NodeId(*target), *part), *sum)).collect());
    let meta = opened.meta.clone();
    let is_lost = opened.lost_metadata;
    StoredState {
        position: opened.last_sequence,
        partitions,
        meta,
        hints,
        is_lost,
        has_losses: opened.has_losses,
    }
}

impl Disk {
    pub(super) const fn new(
        store: Arc<Store>,
        position: u64,
        commits: Arc<Commits>,
        blocks_until_synced: bool,
    ) -> Self {
        Self {
            store,
            commits,
            base: position,
            blocks_until_synced,
            rows: Vec::new(),
            bytes: 0,
            version: ClusterVersion::FIRST,
            batches: Vec::new(),
            sync: false,
        }
    }

    /// Looks up a row in the storage engine's in-memory buffer, and returns `None` if answering requires a
    /// disk read.
    ///
    /// Returns `Some(None)` if the row is known not to exist, and `None` if a disk read is needed.
    pub(crate) fn load_buffered(&self, hashed_key: &HashedKey) -> Option<Option<StoredObject>> {
        self.store.get_buffered(&row_key(hashed_key)).map(|row| row.map(StoredObject::from))
    }

    /// Buffers a shard's write batch, which is submitted to the store no later than the next [`Self::flush`].
    pub(crate) fn commit(
        &mut self,
        shard: usize,
        changes: Vec<BatchOp>,
        version: ClusterVersion,
        sync: bool,
    ) {
        self.version = self.version.max(version);
        self.bytes += changes.iter().map(BatchOp::size).sum::<u64>();
        self.rows.extend(changes.into_iter().map(batch_op));
        self.batches.push(shard);
        self.sync |= sync;
        if self.bytes >= FLUSH_THRESHOLD_BYTES {
            self.flush();
        }
    }

    /// Submits all write batches that this worker thread has buffered to the storage engine, as one combined
    /// batch.
    ///
    /// No other thread may have stepped the batches' shards since the batches were buffered.
    pub(crate) fn flush(&mut self) {
        if self.batches.is_empty() {
            return;
        }
        let commits = &self.commits;
        let next_rows = Vec::with_capacity(self.rows.len());
        let ops = std::mem::replace(&mut self.rows, next_rows);
        let batch = WriteBatch { version: std::mem::take(&mut self.version), ops };
        let number = self.store.submit(batch, std::mem::take(&mut self.sync) || self.blocks_until_synced);
        for same in self.batches.chunk_by(usize::eq) {
            commits.unsynced(same[0]).sequences.extend(same.iter().map(|_| number));
            if commits.written() >= number {
                // The store committed the batch before it was registered, so its hook did not wake the shard.
                commits.shards[same[0]].changed.notify_one();
            }
        }
        self.batches.clear();
        self.bytes = 0;
        while self.blocks_until_synced
            && commits.notified.load(Ordering::Acquire) < number
            && !self.has_failed()
        {
            std::thread::yield_now();
        }
    }

    /// Waits until more of a shard's write batches may have been written or synced to disk, or a commit has
    /// failed.
    pub(crate) async fn changed(&self, shard: usize) {
        self.commits.shards[shard].changed.notified().await;
    }

    /// Returns the numbers of a shard's last written and last synced write batch, and how many batches the
    /// store has synced since it was opened.
    pub(crate) fn progress(&self, shard: usize) -> (u64, u64, u64) {
        let commits = &self.commits;
        // Read `synced` first, because every synced batch has already been written.
        let synced = commits.synced.load(Ordering::Acquire);
        let written = commits.written();
        let mut unsynced = commits.unsynced(shard);
        while unsynced.sequences.pop_front_if(|first| *first <= synced).is_some() {
            unsynced.synced += 1;
        }
        let only_written = unsynced.sequences.partition_point(|number| *number <= written) as u64;
        (unsynced.synced + only_written, unsynced.synced, synced.saturating_sub(self.base))
    }

    /// Returns `true` if a commit has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.commits.has_failed.load(Ordering::Acquire)
    }

    /// Reports to the store that a partition is missing rows, which the store did not detect itself.
    pub(crate) fn report_corruption(&self, partition: PartitionId) {
        self.store
            .report_corruption(&format!("the rows of partition {partition} do not match its Merkle tree"));
    }

    pub(crate) fn report_corrupt_file(&self, reason: &str) {
        self.store.report_corrupt_file(reason);
    }

    /// Clears the store's corruption marker after the replica has recorded the corruption found at startup.
    pub(crate) fn ack_startup_corruption(&self) {
        self.store.clear_corruption_marker();
    }

    /// Returns the reason that the store must be reopened for repair, if any.
    pub(crate) fn reopen_reason(&self) -> Option<ReopenReason> {
        self.store.reopen_reason()
    }

    pub(crate) fn repair_need(&self) -> Option<RepairNeed> {
        self.store.repair_need()
    }

    pub(crate) fn checkpoint(&self) {
        self.store.checkpoint();
    }

    pub(crate) fn gc_urgency(&self) -> NonZeroU64 {
        self.store.gc_urgency()
    }

    pub(crate) fn disk_pressure(&self) -> DiskPressure {
        match self.store.disk_pressure() {
            gramme_storage::raw::DiskPressure::Normal => DiskPressure::Normal,
            gramme_storage::raw::DiskPressure::Low => DiskPressure::Low,
            gramme_storage::raw::DiskPressure::Critical => DiskPressure::Critical,
            gramme_storage::raw::DiskPressure::Full => DiskPressure::Full,
        }
    }

    /// Reports the size of the live data to the store, which estimates from it how much space it can reclaim.
    pub(crate) fn set_live_bytes(&self, live: LiveData) {
        let objects = live.object_bytes + live.objects * ROW_OVERHEAD_BYTES;
        self.store.set_stored_bytes(objects + live.index_bytes + live.index_rows * INDEX_ROW_OVERHEAD_BYTES);
    }

    pub(crate) fn errors(&self) -> u64 {
        self.store.disk_errors()
    }

    pub(crate) fn stats(&self) -> Stats {
        self.store.stats()
    }

    /// Returns a reference to the store that does not keep it from being closed.
    pub(super) fn weak_store(&self) -> Weak<Store> {
        Arc::downgrade(&self.store)
    }

    /// Closes the store. No other thread may still use it.
    pub(crate) fn close(self) {
        match Arc::into_inner(self.store) {
            Some(store) => store.close(),
            None => tracing::error!(
                "the store is still in use and was not closed cleanly; all data is in the commit log"
            ),
        }
    }
}

pub(super) const fn storage_namespace(namespace: gramme_api::Namespace) -> gramme_storage::raw::Namespace {
    match namespace {
        gramme_api::Namespace::Data => gramme_storage::raw::Namespace::Data,
        gramme_api::Namespace::Hints(target) => gramme_storage::raw::Namespace::Hint(target.0),
    }
}

/// Converts a hashed key to the storage key of its row.
pub(super) fn row_key(hashed_key: &HashedKey) -> RowKey {
    let namespace = storage_namespace(hashed_key.namespace);
    RowKey { namespace, hash: hashed_key.hash.0, key: hashed_key.key.as_bytes().clone() }
}

/// Converts an index row to its storage key.
pub(super) fn index_row_key(IndexRow { build, row }: IndexRow) -> RowKey {
    RowKey { namespace: gramme_storage::raw::Namespace::Index, hash: build, key: row }
}

/// Returns the number in an index row, which is stored in little-endian order without trailing zeros.
pub(super) fn index_value(row: &Row) -> u64 {
    row.value.iter().rfold(0, |value, byte| (value << 8) | u64::from(*byte))
}

/// Converts a row of the store to an object. This validates its layers, which takes too long for a worker thread.
pub(super) fn stored_object(row: Row) -> StoredObject {
    StoredObject::from_rows(row.value, row.layers)
}

fn batch_op(change: BatchOp) -> gramme_storage::raw::BatchOp {
    match change {
        BatchOp::Object { hashed_key, digest, object, old_layers } => {
            let layers = object.layers().iter().map(|layer| match old_layers.contains(&layer.id) {
                true => Layer::kept(layer.id, layer.bytes.len()),
                false => Layer::new(layer.id, layer.bytes.clone()),
            });
            gramme_storage::raw::BatchOp::PutObject {
                name: row_key(&hashed_key),
                digest,
                value: object.head().clone(),
                layers: layers.collect(),
            }
        }
        BatchOp::Removed { hashed_key } => {
            gramme_storage::raw::BatchOp::DeleteObject { name: row_key(&hashed_key) }
        }
        BatchOp::IndexRow(IndexEntry { row, value }) => gramme_storage::raw::BatchOp::PutObject {
            name: index_row_key(row),
            digest: gramme_storage::gramme_merkle::Digest::EMPTY,
            value: Bytes::copy_from_slice(
                &value.to_le_bytes()[..size_of::<u64>() - value.leading_zeros() as usize / 8],
            ),
            layers: Box::default(),
        },
        BatchOp::IndexRowRemoved(row) => {
            gramme_storage::raw::BatchOp::DeleteObject { name: index_row_key(row) }
        }
        BatchOp::Leaf { partition, number, leaf } => {
            gramme_storage::raw::BatchOp::Leaf { partition, number, leaf }
        }
        BatchOp::Partition { partition, total, record } => {
            gramme_storage::raw::BatchOp::Partition { partition, total, record }
        }
        BatchOp::Delta { partition, total, delta } => {
            gramme_storage::raw::BatchOp::PartitionDelta { partition, total, delta }
        }
        BatchOp::Meta { name, value } => gramme_storage::raw::BatchOp::Meta { name, value },
        BatchOp::Split { partition } => gramme_storage::raw::BatchOp::Split { partition },
        BatchOp::TestNext => gramme_storage::raw::BatchOp::TestNext,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use gramme_storage::raw::{EngineKind, Options};

    use super::*;

    fn open(directory: &tempfile::TempDir, hooks: Hooks) -> Arc<Store> {
        let path = directory.path().join("data");
        let options = Options::new(Some(EngineKind::Memory), 4);
        Store::create(&path, [1; 16], &options).expect("a new store");
        Store::open(&path, options, hooks).expect("an intact store").store.into()
    }

    fn change(bytes: usize) -> Vec<BatchOp> {
        vec![BatchOp::Meta { name: "name".into(), value: vec![0; bytes].into() }]
    }

    #[test]
    fn shard_is_woken_if_sync_completes_before_registration() {
        let directory = tempfile::tempdir().expect("a directory");
        let commits = Arc::<Commits>::default();
        // Simulate the store's hook running before the batch is registered.
        commits.synced.store(1, Ordering::Release);
        let mut disk = Disk::new(open(&directory, Hooks::on_commit(|_| {})), 0, commits, false);
        disk.commit(0, change(1), ClusterVersion::FIRST, true);
        disk.flush();
        assert!(disk.changed(0).now_or_never().is_some());
    }

    #[test]
    fn small_batches_are_merged_and_counted_per_shard() {
        let directory = tempfile::tempdir().expect("a directory");
        let commits = Arc::<Commits>::default();
        let mut disk = Disk::new(open(&directory, hooks(Arc::clone(&commits))), 0, commits, true);
        for shard in [0, 0, 1, 0] {
            disk.commit(shard, change(1), ClusterVersion::FIRST, false);
        }
        disk.flush();
        assert_eq!([disk.progress(0), disk.progress(1)], [(3, 3, 1), (1, 1, 1)]);
        for _ in 0..4 {
            disk.commit(1, change(1 << 20), ClusterVersion::FIRST, true);
        }
        assert_eq!(disk.progress(1), (5, 5, 5), "large batches are submitted separately");
    }

    #[test]
    fn merged_batch_has_highest_version() {
        let directory = tempfile::tempdir().expect("a directory");
        let commits = Arc::<Commits>::default();
        let mut disk = Disk::new(open(&directory, hooks(Arc::clone(&commits))), 0, commits, true);
        disk.commit(0, change(1), ClusterVersion::TEST_NEXT, false);
        disk.commit(1, change(1), ClusterVersion::FIRST, false);
        disk.flush();
        assert!(Store::check_version(&directory.path().join("data"), ClusterVersion::LATEST).is_err());
    }
}
