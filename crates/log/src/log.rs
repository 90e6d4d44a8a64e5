//! The log alone, for programs that keep their state in memory.
//!
//! Such a program needs one thing of a disk: that what it acknowledged is there after a crash. Syncing each record alone makes
//! that slow. So appending threads share syncs: whoever comes first writes for all that wait (group commit). And if each thread
//! changed the state itself, memory and log could have different orders. So whoever writes also applies, with the function that
//! replays (Birrell, Jones and Wobber, "A simple and efficient implementation for small databases", SOSP 1987).

use std::hash::{BuildHasher, RandomState};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError, RwLock};

use crate::batch::Batch;
use crate::error::{AppendError, OpenError};
use crate::files::{create_private_dir, lock, sync_directory};
use crate::frame::encode_frame;
use crate::recover::{FirstSegment, first_segment, resume, scan};
use crate::writer::LogWriter;

/// A new file begins when the current one reaches this size, in bytes.
const MAX_SEGMENT_BYTES: u64 = 32 << 20;

type Apply<S> = Box<dyn Fn(&mut S, &[u8]) + Send + Sync>;

/// A durable log of records, which are bytes, and the state `S` that they add up to.
pub struct Log<S> {
    state: RwLock<S>,
    apply: Apply<S>,
    pending: Mutex<PendingBatches>,
    written: Condvar,
    /// Only locked by the thread whose turn it is.
    writer: Mutex<LogWriter>,
    _lock: std::fs::File,
}

/// Batches that are not on the disk yet.
#[derive(Default)]
struct PendingBatches {
    batches: Vec<Batch>,
    /// How many batches there have been since the log was opened, and how many of them are synced and applied.
    appended: u64,
    applied: u64,
    is_writing: bool,
    /// Compactions that wait for their turn. They go first, and write for the others too.
    waiting_compactions: usize,
    failed: Option<AppendError>,
}

impl<S: Default> Log<S> {
    /// Opens the log in a directory of its own, or creates it. The state begins as its default. `apply` gets each record, in the
    /// order of the log: now those that are there, and later each new one as soon as it is durable. It must not panic, or will
    /// do so at each opening: check a record before you append it.
    ///
    /// What a crash has cut off was never acknowledged, and is dropped. Damage looks the same if it leaves no later write
    /// readable: in the very last write, or if the newest file has lost its end, or is gone while older ones are there.
    ///
    /// # Errors
    /// [`OpenError`] if another process uses the log, if other users may enter its directory,
    /// or if an acknowledged record is damaged or missing.
    pub fn open(
        path: impl AsRef<Path>,
        apply: impl Fn(&mut S, &[u8]) + Send + Sync + 'static,
    ) -> Result<Self, OpenError> {
        let path = path.as_ref();
        let absolute = std::path::absolute(path).map_err(OpenError::io(path))?;
        let new = absolute.ancestors().take_while(|directory| !directory.exists()).count();
        create_private_dir(path).map_err(OpenError::io(path))?;
        // Otherwise the whole log could be gone after a loss of power.
        absolute.ancestors().skip(1).take(new).try_for_each(sync_directory).map_err(OpenError::io(path))?;
        let lock = lock(path)?;
        let (state, writer) = match first_segment(path)? {
            Some(oldest) => replay(path, &oldest, &apply)?,
            None if lock.metadata().map_err(OpenError::io(path))?.len() > 0 => {
                return Err(OpenError::corrupt(path, "its files are missing"));
            }
            None => {
                // Nobody may guess it: a record that looks like a frame of this log would hide damage.
                let store_id = (u128::from(random()) << 64 | u128::from(random())).to_le_bytes();
                (S::default(), LogWriter::create(path, store_id, 1, 0).map_err(OpenError::io(path))?)
            }
        };
        // A lock file that is not empty says that there has been a log.
        lock.set_len(1).and_then(|()| lock.sync_all()).map_err(OpenError::io(path))?;
        Ok(Self {
            state: RwLock::new(state),
            apply: Box::new(apply),
            pending: Mutex::default(),
            written: Condvar::new(),
            writer: Mutex::new(writer),
            _lock: lock,
        })
    }

    /// Looks at the state, which has all acknowledged records and only durable ones. Appends wait meanwhile, so `look` must not use
    /// the log.
    ///
    /// # Panics
    /// If `apply` has panicked, and so left the state half changed.
    pub fn read<T>(&self, f: impl FnOnce(&S) -> T) -> T {
        f(&self.state.read().expect("`apply` has panicked"))
    }

    /// Returns when the record survives a loss of power, and is applied. Threads that append at the same time share a sync.
    ///
    /// # Errors
    /// [`AppendError`], which says whether the record may be there.
    pub fn append(&self, record: impl AsRef<[u8]>) -> Result<(), AppendError> {
        self.append_all([record])
    }

    /// Appends records as one: readers, and a start after a crash, find all of them or none.
    ///
    /// # Errors
    /// As for [`Log::append`].
    pub fn append_all(&self, records: impl IntoIterator<Item: AsRef<[u8]>>) -> Result<(), AppendError> {
        let batch = Batch::changes(records)?;
        let mut pending = self.pending();
        pending.failed.map_or(Ok(()), Err)?;
        pending.batches.push(batch);
        pending.appended += 1;
        let sequence = pending.appended;
        while pending.applied < sequence {
            pending.failed.map_or(Ok(()), Err)?;
            pending = if pending.is_writing || pending.waiting_compactions > 0 {
                self.wait(pending)
            } else {
                self.commit_group(pending, |_| Ok(()))
            };
        }
        Ok(())
    }

    /// Makes the log short: replaces all records by those that `records` returns, which must build the same state from its default.
    /// They must be smaller than 4 GiB together, and are in memory three times. Appends wait meanwhile, so `records` must not use
    /// the log. After a crash the log has the old records or the new ones.
    ///
    /// # Errors
    /// [`AppendError`]. No record is lost.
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

    /// Writes and applies what all threads have appended by now, and does `then` before anybody else writes.
    fn commit_group<'a>(
        &'a self,
        mut pending: MutexGuard<'a, PendingBatches>,
        then: impl FnOnce(&mut LogWriter) -> Result<(), AppendError>,
    ) -> MutexGuard<'a, PendingBatches> {
        pending.is_writing = true;
        let (batches, mut applied) = (std::mem::take(&mut pending.batches), 0);
        drop(pending);
        // The caller's functions may panic, and the other threads must not wait for ever then.
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let mut writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
            write(&mut writer, &batches)?;
            let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
            batches.iter().flat_map(Batch::records).for_each(|record| (self.apply)(&mut state, record));
            drop(state);
            applied = batches.len() as u64;
            then(&mut writer)
        }));
        let mut pending = self.pending();
        pending.is_writing = false;
        pending.applied += applied;
        pending.failed = outcome.as_ref().map_or(Some(AppendError::Poisoned), |written| written.err());
        self.written.notify_all();
        outcome.map_or_else(|panic| resume_unwind(panic), |_| pending)
    }

    fn wait<'a>(&self, pending: MutexGuard<'a, PendingBatches>) -> MutexGuard<'a, PendingBatches> {
        self.written.wait(pending).unwrap_or_else(PoisonError::into_inner)
    }

    fn pending(&self) -> MutexGuard<'_, PendingBatches> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn replay<S: Default>(
    path: &Path,
    oldest: &FirstSegment,
    apply: &impl Fn(&mut S, &[u8]),
) -> Result<(S, LogWriter), OpenError> {
    // A crash may leave the later part of the records that a snapshot replaces. They mean nothing without the earlier part.
    let mut state = (oldest.first_sequence == 1).then(S::default);
    let scan_result = scan(path, oldest.store_id, oldest.number, oldest.first_sequence - 1, |frame| {
        let unknown =
            || OpenError::corrupt(path, "another program, or a later version, has written this log");
        let batch = Batch::decode(frame.batch).ok_or_else(unknown)?;
        if batch.is_snapshot() {
            state = Some(S::default());
        }
        state.iter_mut().for_each(|state| batch.records().for_each(|record| apply(state, record)));
        Ok(())
    })?;
    let state = state
        .ok_or_else(|| OpenError::corrupt(path, "its snapshot is damaged, or earlier files are missing"))?;
    Ok((state, resume(path, oldest.store_id, scan_result)?.writer))
}

/// Never tries again after a failed sync: the kernel may have dropped the data, and would then report success.
fn write(writer: &mut LogWriter, batches: &[Batch]) -> Result<(), AppendError> {
    let (mut frames, synced) = (Vec::new(), writer.last_sequence());
    for (sequence, batch) in (synced + 1..).zip(batches) {
        encode_frame(&mut frames, &writer.store_id, sequence, synced, |out| {
            out.extend_from_slice(batch.bytes());
        });
    }
    let appended = writer.append(&frames, synced + batches.len() as u64);
    // Also if the disk is full: what was taken back must not be there after a loss of power.
    writer.sync().map_err(|_| AppendError::Poisoned)?;
    appended?;
    if writer.open_bytes() > MAX_SEGMENT_BYTES {
        writer.rotate().map_err(|_| AppendError::Poisoned)
    } else {
        Ok(())
    }
}

/// Writes a snapshot into a new file, and deletes the files before it.
fn write_snapshot(writer: &mut LogWriter, snapshot: Batch) -> Result<(), AppendError> {
    let is_full = |error: &std::io::Error| error.kind() == std::io::ErrorKind::StorageFull;
    writer
        .rotate()
        .map_err(|error| if is_full(&error) { AppendError::DiskFull } else { AppendError::Poisoned })?;
    let needed = writer.first_needed_segment(writer.last_sequence());
    write(writer, &[snapshot])?;
    // One by one, so that a loss of power leaves no gap.
    let mut numbers = writer.first_segment_number() + 1..=needed;
    let dropped = numbers.try_for_each(|at| {
        writer.delete_segments_before(at).and_then(|()| sync_directory(&writer.directory))
    });
    dropped.map_err(|_| AppendError::Poisoned)
}

/// Each `RandomState` has keys of its own.
fn random() -> u64 {
    RandomState::new().hash_one(0)
}
