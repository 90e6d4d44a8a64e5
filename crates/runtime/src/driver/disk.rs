//! Connects the replica to the store: turns its changes into rows, and reports the store's progress.
//!
//! The batches of a lane's turn go to the store together, as one. If each went alone, the first would wake the log's thread,
//! which would write and sync it while the others are still being made.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use gramme_api::{MOST_LANES, Place};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Change, Recovered, RecoveredPartition};
use gramme_storage::{Ailment, Batch, Commit, Hooks, Name, Opened, Row, Stats, Store};
use gramme_wire::peer::Room;
use tokio::sync::Notify;

/// The estimated overhead per row in an engine: key, checksums and its part of the tree.
const ROW_BYTES: u64 = 128;
/// So many bytes of batches do not wait for the end of the turn: the store paces and bounds its writes between batches.
const AT_ONCE: u64 = 128 << 10;

/// The progress of commits, with the store's sequence numbers, which continue across restarts.
#[derive(Debug, Default)]
pub(super) struct Commits {
    written: AtomicU64,
    synced: AtomicU64,
    /// The last synced batch for which the store's thread has also woken the lanes.
    told: AtomicU64,
    has_failed: AtomicBool,
    lanes: [OfLane; MOST_LANES as usize],
}

/// A lane's own batches. The replica counts them from 1.
#[derive(Debug, Default)]
struct OfLane {
    staged: Mutex<Staged>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct Staged {
    /// The store's numbers of the batches that are not synced yet. Several may have the same.
    numbers: VecDeque<u64>,
    /// How many are synced.
    synced: u64,
}

impl Commits {
    /// The store does not report as written what it syncs at once.
    fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire).max(self.synced.load(Ordering::Acquire))
    }

    fn staged(&self, lane: usize) -> MutexGuard<'_, Staged> {
        self.lanes[lane].staged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the lanes that have batches up to this one.
    fn tell(&self, through: u64) {
        for lane in 0..self.lanes.len() {
            if self.staged(lane).numbers.front().is_some_and(|first| *first <= through) {
                self.lanes[lane].changed.notify_one();
            }
        }
    }
}

/// An open store. Each thread has a clone.
#[derive(Clone)]
pub struct Disk {
    store: Arc<Store>,
    commits: Arc<Commits>,
    /// The store's number of the last batch before this start.
    base: u64,
    /// Whether `flush` blocks until the batch is synced and the lanes are told. Tests with paused time need this, because no other
    /// thread may work then, or wake a task.
    waits: bool,
    /// What this thread has not handed to the store yet: the rows, their size, the lane of each batch, and whether one must be synced.
    rows: Vec<Row>,
    bytes: u64,
    batches: Vec<usize>,
    sync: bool,
}

/// Notifies the lanes of commits.
pub(super) fn hooks(commits: Arc<Commits>) -> Hooks {
    Hooks::on_commit(move |commit| {
        match commit {
            Commit::Written { through } => {
                commits.written.store(through, Ordering::Release);
                commits.tell(through);
            }
            Commit::Synced { through } => {
                commits.synced.store(through, Ordering::Release);
                commits.tell(through);
                commits.told.store(through, Ordering::Release);
            }
            Commit::Failed { error, .. } => {
                // Set the flag before logging: if the log is on the same disk, logging may fail too.
                commits.has_failed.store(true, Ordering::Release);
                tracing::error!(%error, "a commit failed");
                commits.lanes.iter().for_each(|lane| lane.changed.notify_one());
            }
        }
    })
}

/// The state from which a replica starts.
pub fn recovered(opened: &Opened) -> Recovered {
    let partition = |row: &gramme_storage::PartitionRow| RecoveredPartition {
        total: row.total,
        record: row.record.clone(),
        notes: row.notes.clone(),
        leaves: row.leaves.clone(),
        is_damaged: false,
    };
    let mut partitions: BTreeMap<_, _> =
        opened.partitions.iter().map(|(id, row)| (*id, partition(row))).collect();
    for damaged in opened.damaged.keys() {
        partitions.entry(*damaged).or_default().is_damaged = true;
    }
    let hints = opened.hints.as_ref();
    let hints = hints
        .map(|hints| hints.iter().map(|((target, part), sum)| ((NodeId(*target), *part), *sum)).collect());
    let (meta, is_lost) = (opened.meta.clone(), opened.is_lost);
    Recovered { position: opened.position, partitions, meta, hints, is_lost }
}

impl Disk {
    pub(super) const fn new(store: Arc<Store>, position: u64, commits: Arc<Commits>, waits: bool) -> Self {
        Self {
            store,
            commits,
            base: position,
            waits,
            rows: Vec::new(),
            bytes: 0,
            batches: Vec::new(),
            sync: false,
        }
    }

    /// A row, or its absence, if that is known without reading from disk. Otherwise `None`.
    pub fn load_buffered(&self, place: &Place) -> Option<Option<Bytes>> {
        self.store.get_buffered(&name(place))
    }

    /// Commits a lane's batch, with the next [`Self::flush`] at the latest.
    pub fn commit(&mut self, lane: usize, changes: Vec<Change>, sync: bool) {
        self.bytes += changes.iter().map(Change::size).sum::<u64>();
        self.rows.extend(changes.into_iter().map(row));
        self.batches.push(lane);
        self.sync |= sync;
        if self.bytes >= AT_ONCE {
            self.flush();
        }
    }

    /// Hands all batches to the store. Their lanes must not have been stepped by another thread since.
    pub fn flush(&mut self) {
        if self.batches.is_empty() {
            return;
        }
        let (commits, room) = (&self.commits, Vec::with_capacity(self.rows.len()));
        let batch = Batch { rows: std::mem::replace(&mut self.rows, room) };
        let number = self.store.submit(batch, std::mem::take(&mut self.sync) || self.waits);
        for same in self.batches.chunk_by(usize::eq) {
            commits.staged(same[0]).numbers.extend(same.iter().map(|_| number));
            if commits.written() >= number {
                // The store was faster, and has found nobody to tell.
                commits.lanes[same[0]].changed.notify_one();
            }
        }
        self.batches.clear();
        self.bytes = 0;
        while self.waits && commits.told.load(Ordering::Acquire) < number && !self.has_failed() {
            std::thread::yield_now();
        }
    }

    /// Resolves when [`Self::progress`] may have changed.
    pub async fn changed(&self, lane: usize) {
        self.commits.lanes[lane].changed.notified().await;
    }

    /// A lane's last written and last synced batch, and how many batches of all lanes are synced.
    pub fn progress(&self, lane: usize) -> (u64, u64, u64) {
        let commits = &self.commits;
        // Read `synced` first, because whatever is synced has been written by then.
        let synced = commits.synced.load(Ordering::Acquire);
        let written = commits.written();
        let mut staged = commits.staged(lane);
        while staged.numbers.pop_front_if(|first| *first <= synced).is_some() {
            staged.synced += 1;
        }
        let only_written = staged.numbers.partition_point(|number| *number <= written) as u64;
        (staged.synced + only_written, staged.synced, synced.saturating_sub(self.base))
    }

    /// Whether a commit has failed.
    pub fn has_failed(&self) -> bool {
        self.commits.has_failed.load(Ordering::Acquire)
    }

    /// Rows are missing that the store has not missed.
    pub fn note_damage(&self, partition: PartitionId) {
        self.store.note_damage(&format!("the rows of partition {partition} do not add up"));
    }

    /// What was damaged at the start is recorded.
    pub fn settle(&self) {
        self.store.settle();
    }

    /// Why the node must begin anew to mend its store.
    pub fn ailment(&self) -> Option<Ailment> {
        self.store.ailment()
    }

    pub fn room(&self) -> Room {
        match self.store.room() {
            gramme_storage::Room::Enough => Room::Enough,
            gramme_storage::Room::Low => Room::Low,
            gramme_storage::Room::None => Room::None,
        }
    }

    /// How full the disk is, in percent.
    pub fn used(&self) -> u8 {
        let stats = self.store.stats();
        let free = stats.disk_free_bytes.saturating_mul(100).checked_div(stats.disk_bytes);
        free.map_or(0, |free| 100_u8.saturating_sub(free as u8))
    }

    /// Tells the store how many bytes are live, so that it can compact an engine that takes far more space.
    pub fn note_stored(&self, stats: &gramme_api::Stats) {
        let rows = stats.keys + stats.hints;
        self.store.note_stored(stats.object_bytes + stats.hint_bytes + rows * ROW_BYTES);
    }

    pub fn stats(&self) -> Stats {
        self.store.stats()
    }

    /// Closes the store. No other thread may still use it.
    pub fn close(self) {
        match Arc::into_inner(self.store) {
            Some(store) => store.close(),
            None => tracing::error!(
                "the store is still in use and was not closed cleanly; all data is in the log"
            ),
        }
    }
}

pub(super) const fn space_of(space: gramme_api::Space) -> gramme_storage::Space {
    match space {
        gramme_api::Space::Data => gramme_storage::Space::Data,
        gramme_api::Space::Hints(target) => gramme_storage::Space::Hint(target.0),
    }
}

/// The name of a key's row.
pub(super) fn name(place: &Place) -> Name {
    let space = space_of(place.space);
    Name { space, hash: place.hash.0, key: place.key.as_bytes().clone() }
}

fn row(change: Change) -> Row {
    match change {
        Change::Object { place, digest, object } => Row::Data { name: name(&place), digest, value: object },
        Change::Removed { place } => Row::Removed { name: name(&place) },
        Change::Leaf { partition, number, leaf } => Row::Leaf { partition, number, leaf },
        Change::Partition { partition, total, record } => Row::Partition { partition, total, record },
        Change::Note { partition, total, note } => Row::Note { partition, total, note },
        Change::Meta { name, value } => Row::Meta { name, value },
        Change::Split { partition } => Row::Split { partition },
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

    fn change(bytes: usize) -> Vec<Change> {
        vec![Change::Meta { name: "name".into(), value: vec![0; bytes].into() }]
    }

    #[test]
    fn lane_is_woken_if_the_sync_was_faster_than_it() {
        let (directory, commits) = (tempfile::tempdir().expect("a directory"), Arc::<Commits>::default());
        // All that the store's hook leaves behind if it comes first.
        commits.synced.store(1, Ordering::Release);
        let mut disk = Disk::new(open(&directory, Hooks::on_commit(|_| {})), 0, commits, false);
        disk.commit(0, change(1), true);
        disk.flush();
        assert!(disk.changed(0).now_or_never().is_some());
    }

    #[test]
    fn small_batches_go_together_and_each_lane_counts_its_own() {
        let (directory, commits) = (tempfile::tempdir().expect("a directory"), Arc::<Commits>::default());
        let mut disk = Disk::new(open(&directory, hooks(Arc::clone(&commits))), 0, commits, true);
        [0, 0, 1, 0].into_iter().for_each(|lane| disk.commit(lane, change(1), false));
        disk.flush();
        assert_eq!([disk.progress(0), disk.progress(1)], [(3, 3, 1), (1, 1, 1)]);
        (0..4).for_each(|_| disk.commit(1, change(1 << 20), true));
        assert_eq!(disk.progress(1), (5, 5, 5), "large ones go alone");
    }
}
