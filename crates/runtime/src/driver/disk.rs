//! Connects the replica to the store: turns its changes into rows, and reports the store's progress.
//!
//! The batches of a lane's turn go to the store together, as one. If each went alone, the first would wake the log's thread,
//! which would write and sync it while the others are still being made.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use gramme_api::{HashedKey, MAX_SHARDS};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{BatchOp, StoredPartition, StoredState};
use gramme_storage::{CommitEvent, Hooks, OpenedStore, ReopenReason, RowKey, Stats, Store, WriteBatch};
use gramme_wire::peer::DiskPressure;
use tokio::sync::Notify;

/// The estimated overhead per row in an engine: key, checksums and its part of the tree.
const ROW_OVERHEAD_BYTES: u64 = 128;
/// So many bytes of batches do not wait for the end of the turn: the store paces and bounds its writes between batches.
const FLUSH_THRESHOLD_BYTES: u64 = 128 << 10;

/// The progress of commits, with the store's sequence numbers, which continue across restarts.
#[derive(Debug, Default)]
pub(super) struct Commits {
    written: AtomicU64,
    synced: AtomicU64,
    /// The last synced batch for which the store's thread has also woken the lanes.
    notified: AtomicU64,
    has_failed: AtomicBool,
    shards: [ShardCommits; MAX_SHARDS as usize],
}

/// A lane's own batches. The replica counts them from 1.
#[derive(Debug, Default)]
struct ShardCommits {
    unsynced: Mutex<UnsyncedBatches>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct UnsyncedBatches {
    /// The store's numbers of the batches that are not synced yet. Several may have the same.
    sequences: VecDeque<u64>,
    /// How many are synced.
    synced: u64,
}

impl Commits {
    /// The store does not report as written what it syncs at once.
    fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire).max(self.synced.load(Ordering::Acquire))
    }

    fn unsynced(&self, shard: usize) -> MutexGuard<'_, UnsyncedBatches> {
        self.shards[shard].unsynced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the lanes that have batches up to this one.
    fn notify_shards(&self, through: u64) {
        for shard in 0..self.shards.len() {
            if self.unsynced(shard).sequences.front().is_some_and(|first| *first <= through) {
                self.shards[shard].changed.notify_one();
            }
        }
    }
}

/// An open store. Each thread has a clone.
#[derive(Clone)]
pub(super) struct Disk {
    store: Arc<Store>,
    commits: Arc<Commits>,
    /// The store's number of the last batch before this start.
    base: u64,
    /// Whether `flush` blocks until the batch is synced and the lanes are told. Tests with paused time need this, because no other
    /// thread may work then, or wake a task.
    blocks_until_synced: bool,
    /// What this thread has not handed to the store yet: the rows, their size, the lane of each batch, and whether one must be synced.
    rows: Vec<gramme_storage::BatchOp>,
    bytes: u64,
    batches: Vec<usize>,
    sync: bool,
}

/// Notifies the lanes of commits.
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
                commits.shards.iter().for_each(|shard| shard.changed.notify_one());
            }
        }
    })
}

/// The state from which a replica starts.
pub(crate) fn stored_state(opened: &OpenedStore) -> StoredState {
    let partition = |row: &gramme_storage::PartitionRow| StoredPartition {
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
    let (meta, is_lost) = (opened.meta.clone(), opened.lost_metadata);
    StoredState { position: opened.last_sequence, partitions, meta, hints, is_lost }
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
            batches: Vec::new(),
            sync: false,
        }
    }

    /// A row, or its absence, if that is known without reading from disk. Otherwise `None`.
    pub(crate) fn load_buffered(&self, hashed_key: &HashedKey) -> Option<Option<Bytes>> {
        self.store.get_buffered(&row_key(hashed_key))
    }

    /// Commits a lane's batch, with the next [`Self::flush`] at the latest.
    pub(crate) fn commit(&mut self, shard: usize, changes: Vec<BatchOp>, sync: bool) {
        self.bytes += changes.iter().map(BatchOp::size).sum::<u64>();
        self.rows.extend(changes.into_iter().map(batch_op));
        self.batches.push(shard);
        self.sync |= sync;
        if self.bytes >= FLUSH_THRESHOLD_BYTES {
            self.flush();
        }
    }

    /// Hands all batches to the store. Their lanes must not have been stepped by another thread since.
    pub(crate) fn flush(&mut self) {
        if self.batches.is_empty() {
            return;
        }
        let (commits, next_rows) = (&self.commits, Vec::with_capacity(self.rows.len()));
        let batch = WriteBatch { ops: std::mem::replace(&mut self.rows, next_rows) };
        let number = self.store.submit(batch, std::mem::take(&mut self.sync) || self.blocks_until_synced);
        for same in self.batches.chunk_by(usize::eq) {
            commits.unsynced(same[0]).sequences.extend(same.iter().map(|_| number));
            if commits.written() >= number {
                // The store was faster, and has found nobody to tell.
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

    /// Resolves when [`Self::progress`] may have changed.
    pub(crate) async fn changed(&self, shard: usize) {
        self.commits.shards[shard].changed.notified().await;
    }

    /// A lane's last written and last synced batch, and how many batches of all lanes are synced.
    pub(crate) fn progress(&self, shard: usize) -> (u64, u64, u64) {
        let commits = &self.commits;
        // Read `synced` first, because whatever is synced has been written by then.
        let synced = commits.synced.load(Ordering::Acquire);
        let written = commits.written();
        let mut unsynced = commits.unsynced(shard);
        while unsynced.sequences.pop_front_if(|first| *first <= synced).is_some() {
            unsynced.synced += 1;
        }
        let only_written = unsynced.sequences.partition_point(|number| *number <= written) as u64;
        (unsynced.synced + only_written, unsynced.synced, synced.saturating_sub(self.base))
    }

    /// Whether a commit has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.commits.has_failed.load(Ordering::Acquire)
    }

    /// Rows are missing that the store has not missed.
    pub(crate) fn report_corruption(&self, partition: PartitionId) {
        self.store.report_corruption(&format!("the rows of partition {partition} do not add up"));
    }

    /// What was damaged at the start is recorded.
    pub(crate) fn ack_startup_corruption(&self) {
        self.store.clear_corruption_marker();
    }

    /// Why the node must begin anew to mend its store.
    pub(crate) fn reopen_reason(&self) -> Option<ReopenReason> {
        self.store.reopen_reason()
    }

    pub(crate) fn disk_pressure(&self) -> DiskPressure {
        match self.store.disk_pressure() {
            gramme_storage::DiskPressure::Normal => DiskPressure::Normal,
            gramme_storage::DiskPressure::Low => DiskPressure::Low,
            gramme_storage::DiskPressure::Full => DiskPressure::Full,
        }
    }

    /// How full the disk is, in percent.
    pub(crate) fn used_percent(&self) -> u8 {
        let stats = self.store.stats();
        let free = stats.disk_free_bytes.saturating_mul(100).checked_div(stats.disk_size_bytes);
        free.map_or(0, |free| 100_u8.saturating_sub(free as u8))
    }

    /// Tells the store how many bytes are live, so that it can compact an engine that takes far more space.
    pub(crate) fn set_live_bytes(&self, stats: &gramme_api::Stats) {
        let rows = stats.keys + stats.hints_pending;
        self.store
            .set_stored_bytes(stats.object_bytes + stats.hints_pending_bytes + rows * ROW_OVERHEAD_BYTES);
    }

    pub(crate) fn stats(&self) -> Stats {
        self.store.stats()
    }

    /// Closes the store. No other thread may still use it.
    pub(crate) fn close(self) {
        match Arc::into_inner(self.store) {
            Some(store) => store.close(),
            None => tracing::error!(
                "the store is still in use and was not closed cleanly; all data is in the log"
            ),
        }
    }
}

pub(super) const fn storage_namespace(namespace: gramme_api::Namespace) -> gramme_storage::Namespace {
    match namespace {
        gramme_api::Namespace::Data => gramme_storage::Namespace::Data,
        gramme_api::Namespace::Hints(target) => gramme_storage::Namespace::Hint(target.0),
    }
}

/// The name of a key's row.
pub(super) fn row_key(hashed_key: &HashedKey) -> RowKey {
    let namespace = storage_namespace(hashed_key.namespace);
    RowKey { namespace, hash: hashed_key.hash.0, key: hashed_key.key.as_bytes().clone() }
}

fn batch_op(change: BatchOp) -> gramme_storage::BatchOp {
    match change {
        BatchOp::Object { hashed_key, digest, object } => {
            gramme_storage::BatchOp::PutObject { name: row_key(&hashed_key), digest, value: object }
        }
        BatchOp::Removed { hashed_key } => {
            gramme_storage::BatchOp::DeleteObject { name: row_key(&hashed_key) }
        }
        BatchOp::Leaf { partition, number, leaf } => {
            gramme_storage::BatchOp::Leaf { partition, number, leaf }
        }
        BatchOp::Partition { partition, total, record } => {
            gramme_storage::BatchOp::Partition { partition, total, record }
        }
        BatchOp::Delta { partition, total, delta } => {
            gramme_storage::BatchOp::PartitionDelta { partition, total, delta }
        }
        BatchOp::Meta { name, value } => gramme_storage::BatchOp::Meta { name, value },
        BatchOp::Split { partition } => gramme_storage::BatchOp::Split { partition },
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use gramme_storage::{EngineKind, Options};

    use super::*;

    fn open(directory: &tempfile::TempDir, hooks: Hooks) -> Arc<Store> {
        let (path, options) = (directory.path().join("data"), Options::new(Some(EngineKind::Memory), 4));
        Store::create(&path, [1; 16], &options).expect("a new store");
        Store::open(&path, options, hooks).expect("a whole store").store.into()
    }

    fn change(bytes: usize) -> Vec<BatchOp> {
        vec![BatchOp::Meta { name: "name".into(), value: vec![0; bytes].into() }]
    }

    #[test]
    fn shard_is_woken_if_sync_completes_before_registration() {
        let (directory, commits) = (tempfile::tempdir().expect("a directory"), Arc::<Commits>::default());
        // All that the store's hook leaves behind if it comes first.
        commits.synced.store(1, Ordering::Release);
        let mut disk = Disk::new(open(&directory, Hooks::on_commit(|_| {})), 0, commits, false);
        disk.commit(0, change(1), true);
        disk.flush();
        assert!(disk.changed(0).now_or_never().is_some());
    }

    #[test]
    fn small_batches_are_merged_and_counted_per_shard() {
        let (directory, commits) = (tempfile::tempdir().expect("a directory"), Arc::<Commits>::default());
        let mut disk = Disk::new(open(&directory, hooks(Arc::clone(&commits))), 0, commits, true);
        [0, 0, 1, 0].into_iter().for_each(|shard| disk.commit(shard, change(1), false));
        disk.flush();
        assert_eq!([disk.progress(0), disk.progress(1)], [(3, 3, 1), (1, 1, 1)]);
        (0..4).for_each(|_| disk.commit(1, change(1 << 20), true));
        assert_eq!(disk.progress(1), (5, 5, 5), "large ones go alone");
    }
}
