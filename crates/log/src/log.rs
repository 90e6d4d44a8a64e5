//! A standalone write-ahead log for applications that keep their state in memory.
//!
//! Such an application needs acknowledged records to survive a crash. Syncing each record separately is slow,
//! so appending threads share syncs: the first thread writes for all waiting threads (group commit). If each
//! thread then updated the state itself, memory and log could order records differently. The writing thread
//! therefore also applies the records, using the same function as log replay (Birrell, Jones and Wobber, "A
//! simple and efficient implementation for small databases", SOSP 1987).

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError, RwLock};

use crate::batch::Batch;
use crate::error::{AppendError, OpenError};
use crate::files::{create_private_dir, lock, sync_directory};
use crate::frame::encode_frame;
use crate::recover::{FirstSegment, first_segment, resume, scan};
use crate::writer::{LogWriter, Position};

/// The size in bytes at which the log rotates to a new segment file.
const MAX_SEGMENT_BYTES: u64 = 32 << 20;

type Apply<S, R> = Box<dyn Fn(&mut S, &[u8]) -> R + Send + Sync>;

/// A durable log of byte records, together with the in-memory state `S` that results from applying them.
///
/// `R` is the result of applying one record, which [`Log::append`] returns. Threads can share the log if `S` is
/// `Send` and `Sync`, and `R` is `Send`.
pub struct Log<S, R = ()> {
    state: RwLock<S>,
    apply: Apply<S, R>,
    pending: Mutex<PendingBatches<R>>,
    written: Condvar,
    /// The writer of the log's segment files, locked only by the thread that leads the current group commit.
    writer: Mutex<LogWriter>,
    _lock: std::fs::File,
}

/// The queue of batches that are waiting for group commit.
struct PendingBatches<R> {
    batches: Vec<Batch>,
    /// The number of batches appended since the log was opened, which is the number of the next batch.
    appended: u64,
    /// The results of synced and applied batches by batch number, until the appending threads remove them.
    results: BTreeMap<u64, Vec<R>>,
    is_writing: bool,
    /// The number of log compactions that are waiting for their turn to write a snapshot. They have priority,
    /// and also commit the pending batches.
    waiting_compactions: usize,
    failed: Option<AppendError>,
}

impl<S: Default, R> Log<S, R> {
    /// Opens or creates a log in a dedicated directory and replays its records.
    ///
    /// The state starts as `S::default()`. `apply` is called for each record in log order: for existing
    /// records during this call, and for each new record as soon as it is durable. Its results for existing
    /// records are dropped. It may run on any appending thread, must not use the log, and must depend only on
    /// the state and the record. Validate records before appending them, because a record that makes `apply`
    /// panic does so every time the log is opened.
    ///
    /// A torn tail left by a crash was never acknowledged and is discarded. Corruption is indistinguishable
    /// from a torn tail if no later write is readable. This is the case if it affects the last write, if the
    /// newest file is truncated, or if the newest file is missing while older files exist.
    ///
    /// # Errors
    /// Returns [`OpenError`] if another process is using the log, other users can access its directory, a
    /// newer version wrote it, or an acknowledged record is corrupt or missing.
    pub fn open(
        path: impl AsRef<Path>,
        apply: impl Fn(&mut S, &[u8]) -> R + Send + Sync + 'static,
    ) -> Result<Self, OpenError> {
        let path = path.as_ref();
        let absolute = std::path::absolute(path).map_err(OpenError::io(path))?;
        let new = absolute.ancestors().take_while(|directory| !directory.exists()).count();
        create_private_dir(path).map_err(OpenError::io(path))?;
        // Sync the parents of new directories, or the whole log could disappear after a power loss.
        absolute.ancestors().skip(1).take(new).try_for_each(sync_directory).map_err(OpenError::io(path))?;
        let lock = lock(path)?;
        let (state, writer) = match first_segment(path)? {
            Some(oldest) => replay(path, &oldest, &apply)?,
            None if lock.metadata().map_err(OpenError::io(path))?.len() > 0 => {
                return Err(OpenError::corrupt(path, "all log segments are missing"));
            }
            None => {
                // The ID must be unpredictable: a record that imitates a frame of this log could mask
                // corruption.
                let store_id = (u128::from(random()) << 64 | u128::from(random())).to_le_bytes();
                (S::default(), LogWriter::create(path, store_id, 1, 0).map_err(OpenError::io(path))?)
            }
        };
        // A non-empty lock file records that a log has been created in this directory.
        lock.set_len(1).and_then(|()| lock.sync_all()).map_err(OpenError::io(path))?;
        Ok(Self {
            state: RwLock::new(state),
            apply: Box::new(apply),
            pending: Mutex::new(PendingBatches {
                batches: Vec::new(),
                appended: 0,
                results: BTreeMap::new(),
                is_writing: false,
                waiting_compactions: 0,
                failed: None,
            }),
            written: Condvar::new(),
            writer: Mutex::new(writer),
            _lock: lock,
        })
    }

    /// Calls `f` with the state built from the log, which includes all acknowledged records and only durable
    /// records.
    ///
    /// Appends block while `f` runs, so `f` must not use the log.
    ///
    /// # Panics
    /// Panics if `apply` has panicked, because the state may be partially updated.
    pub fn read<T>(&self, f: impl FnOnce(&S) -> T) -> T {
        f(&self.state.read().expect("`apply` has panicked"))
    }

    /// Appends a record to the log, blocks until it is durable and applied, and returns the result of `apply`.
    ///
    /// Concurrent appends share one sync, but their records are applied one at a time. Make decisions that
    /// depend on the state, such as which job to take, in `apply`. After a [`Log::read`], another thread can
    /// change the state before this record is applied.
    ///
    /// # Errors
    /// Returns an [`AppendError`], which indicates whether the record may have been stored.
    pub fn append(&self, record: impl AsRef<[u8]>) -> Result<R, AppendError> {
        Ok(self.append_all([record])?.remove(0))
    }

    /// Appends several records to the log atomically, and returns the result of `apply` for each, in order.
    ///
    /// Readers and crash recovery see either all of the records or none. No other record is applied between
    /// them.
    ///
    /// # Errors
    /// See [`Log::append`].
    pub fn append_all(&self, records: impl IntoIterator<Item: AsRef<[u8]>>) -> Result<Vec<R>, AppendError> {
        let batch = Batch::changes(records)?;
        let mut pending = self.pending();
        pending.failed.map_or(Ok(()), Err)?;
        pending.batches.push(batch);
        let number = pending.appended;
        pending.appended += 1;
        loop {
            if let Some(results) = pending.results.remove(&number) {
                return Ok(results);
            }
            pending.failed.map_or(Ok(()), Err)?;
            pending = if pending.is_writing || pending.waiting_compactions > 0 {
                self.wait(pending)
            } else {
                self.commit_group(pending, |_| Ok(()))
            };
        }
    }

    /// Compacts the log by replacing all records with the snapshot that `records` returns.
    ///
    /// The snapshot's records must rebuild the current state from its default. They must total less than 4
    /// GiB, and are held in memory three times. Appends block during compaction, so `records` must not use
    /// the log. After a crash, the log contains either the old records or the new ones.
    ///
    /// # Errors
    /// Returns an [`AppendError`] if the snapshot cannot be written. No record is lost.
    pub fn compact(&self, records: impl FnOnce(&S) -> Vec<Vec<u8>>) -> Result<(), AppendError> {
        let mut pending = self.pending();
        pending.waiting_compactions += 1;
        while pending.is_writing {
            pending = self.wait(pending);
        }
        pending.waiting_compactions -= 1;
        pending.failed.map_or(Ok(()), Err)?;
        let mut fits = Ok(());
        let pending = self.commit_group(pending, |writer| {
            let snapshot = Batch::snapshot(self.read(records)).inspect_err(|error| fits = Err(*error));
            snapshot.map_or(Ok(()), |snapshot| write_snapshot(writer, snapshot))
        });
        pending.failed.map_or(fits, Err)
    }

    /// Performs one group commit: writes, syncs and applies all queued batches of log records, then runs
    /// `then` before any other thread writes.
    fn commit_group<'a>(
        &'a self,
        mut pending: MutexGuard<'a, PendingBatches<R>>,
        then: impl FnOnce(&mut LogWriter) -> Result<(), AppendError>,
    ) -> MutexGuard<'a, PendingBatches<R>> {
        pending.is_writing = true;
        let batches = std::mem::take(&mut pending.batches);
        let numbers = pending.appended - batches.len() as u64..pending.appended;
        let mut results: Vec<Vec<R>> = Vec::new();
        drop(pending);
        // Catch panics in the caller's closures, so that waiting threads do not block forever.
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let mut writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
            write(&mut writer, &batches)?;
            let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
            results = batches
                .iter()
                .map(|batch| batch.records().map(|record| (self.apply)(&mut state, record)).collect())
                .collect();
            drop(state);
            then(&mut writer)
        }));
        let mut pending = self.pending();
        pending.is_writing = false;
        pending.results.extend(numbers.zip(results));
        pending.failed = outcome.as_ref().map_or(Some(AppendError::Poisoned), |written| written.err());
        self.written.notify_all();
        outcome.map_or_else(|panic| resume_unwind(panic), |_| pending)
    }

    fn wait<'a>(&self, pending: MutexGuard<'a, PendingBatches<R>>) -> MutexGuard<'a, PendingBatches<R>> {
        self.written.wait(pending).unwrap_or_else(PoisonError::into_inner)
    }

    fn pending(&self) -> MutexGuard<'_, PendingBatches<R>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn replay<S: Default, R>(
    path: &Path,
    oldest: &FirstSegment,
    apply: &impl Fn(&mut S, &[u8]) -> R,
) -> Result<(S, LogWriter), OpenError> {
    // A crash during compaction may leave a suffix of the replaced records. Skip those until the snapshot.
    let mut state = (oldest.first_sequence == 1).then(S::default);
    let from = Position { segment: oldest.number, offset: 0 };
    let scan_result = scan(path, oldest.store_id, from, oldest.first_sequence - 1, |frame| {
        // The frame's checksum is valid, so a batch that cannot be decoded is not corrupt.
        let batch = Batch::decode(frame.batch).ok_or_else(|| OpenError::NewerFormat(path.to_owned()))?;
        if batch.is_snapshot() {
            state = Some(S::default());
        }
        if let Some(state) = &mut state {
            for record in batch.records() {
                drop(apply(state, record));
            }
        }
        Ok(())
    })?;
    let state = state
        .ok_or_else(|| OpenError::corrupt(path, "the snapshot is corrupt or earlier segments are missing"))?;
    Ok((state, resume(path, oldest.store_id, scan_result)?.writer))
}

/// Appends batches to the log and syncs them, and rotates the segment if it is full.
fn write(writer: &mut LogWriter, batches: &[Batch]) -> Result<(), AppendError> {
    let mut frames = Vec::new();
    let synced = writer.last_sequence();
    for (sequence, batch) in (synced + 1..).zip(batches) {
        encode_frame(&mut frames, &writer.store_id, sequence, synced, |out| {
            out.extend_from_slice(batch.bytes());
        });
    }
    let appended = writer.append(&frames, synced + batches.len() as u64);
    // Sync even if the disk is full, so that truncated frames cannot reappear after a power loss.
    writer.sync()?;
    appended?;
    if writer.open_bytes() > MAX_SEGMENT_BYTES {
        writer.rotate().map_err(|_| AppendError::Poisoned)
    } else {
        Ok(())
    }
}

/// Writes a snapshot of the state to a new log segment file and deletes all earlier segments.
fn write_snapshot(writer: &mut LogWriter, snapshot: Batch) -> Result<(), AppendError> {
    writer.rotate()?;
    let needed = writer.end().segment;
    write(writer, &[snapshot])?;
    // Delete and sync one segment at a time, so that a power loss cannot leave a gap.
    let mut numbers = writer.first_segment_number() + 1..=needed;
    let dropped = numbers
        .try_for_each(|at| writer.delete_segments_before(at).and_then(|_| sync_directory(&writer.directory)));
    dropped.map_err(|_| AppendError::Poisoned)
}

/// Returns a random number, using the fact that each `RandomState` has different keys.
fn random() -> u64 {
    RandomState::new().hash_one(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{HEADER_BYTES, Header};
    use crate::writer::segment_path;

    #[test]
    fn appends_that_share_one_sync_receive_their_own_results() {
        let directory = tempfile::tempdir().expect("create temporary directory");
        let path = directory.path().join("log");
        let log = Log::open(&path, |_: &mut (), record: &[u8]| record[0]).expect("open log");
        std::thread::scope(|scope| {
            // Block the first append's commit until the other seven are queued.
            let _writer = log.writer.lock().expect("lock writer");
            for thread in 0..8_u8 {
                let log = &log;
                scope.spawn(move || {
                    assert_eq!(log.append_all([[thread], [!thread]]), Ok(vec![thread, !thread]));
                });
            }
            while log.pending().appended < 8 {
                std::thread::yield_now();
            }
        });
        assert!(log.pending().results.is_empty());
        let oldest = first_segment(&path).expect("read log").expect("a segment");
        let bytes = std::fs::read(segment_path(&path, oldest.number)).expect("read segment");
        let headers = bytes.windows(HEADER_BYTES).filter_map(|bytes| Header::decode(&oldest.store_id, bytes));
        let synced: Vec<_> = headers.take(8).map(|header| header.synced).collect();
        assert_eq!(synced, [0, 1, 1, 1, 1, 1, 1, 1], "the last seven frames must be written together");
    }
}
