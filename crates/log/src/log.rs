//! The log alone, for programs that bring their own data structures.
//!
//! A program that keeps its state in memory needs one thing of a disk: that what it acknowledged is there after a crash. Syncing
//! each record alone makes that slow, and reading a file back without checksums makes it wrong. So appending threads share
//! syncs: whoever comes first writes for all that wait, and the others wait for it (group commit).

use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use crate::error::{AppendError, OpenError};
use crate::files::{lock, make_private, sync_directory};
use crate::frame::put_frame;
use crate::recover::{Oldest, oldest, recover};
use crate::writer::LogWriter;

/// A new file begins when the current one reaches this size, in bytes.
const SEGMENT: u64 = 32 << 20;

/// A durable log of records, which are bytes.
#[derive(Debug)]
pub struct Log {
    store: [u8; 16],
    waiting: Mutex<Waiting>,
    written: Condvar,
    /// Locked by the thread that writes, and by [`Log::forget_through`].
    writer: Mutex<LogWriter>,
    _lock: std::fs::File,
}

/// Records that are not on the disk yet, as frames.
#[derive(Debug)]
struct Waiting {
    frames: Vec<u8>,
    last: u64,
    synced: u64,
    is_writing: bool,
    failed: Option<AppendError>,
}

impl Log {
    /// Opens the log in a directory of its own, or creates it. Passes each record with its number to `replay`, in order. What a
    /// crash has cut off was never acknowledged, and is dropped. Damage in the very last write looks the same.
    ///
    /// # Errors
    /// [`OpenError`] if another process uses the log, if other users may enter its directory,
    /// or if an acknowledged record is damaged or missing.
    pub fn open(path: impl AsRef<Path>, mut replay: impl FnMut(u64, &[u8])) -> Result<Self, OpenError> {
        let path = path.as_ref();
        let whole = std::path::absolute(path).map_err(OpenError::io(path))?;
        let new = whole.ancestors().take_while(|directory| !directory.exists()).count();
        make_private(path).map_err(OpenError::io(path))?;
        // Otherwise the whole log could be gone after a loss of power.
        whole.ancestors().skip(1).take(new).try_for_each(sync_directory).map_err(OpenError::io(path))?;
        let lock = lock(path)?;
        let (store, last, writer) = match oldest(path)? {
            None => {
                // Nobody may guess it: a record that looks like a frame of this log would hide damage.
                let store = (u128::from(random()) << 64 | u128::from(random())).to_le_bytes();
                (store, 0, LogWriter::create(path, store, 1, 0).map_err(OpenError::io(path))?)
            }
            Some(Oldest { number, store, first }) => {
                let recovered = recover(path, store, number, first - 1, |frame| {
                    replay(frame.sequence, &frame.batch);
                    Ok(())
                })?;
                (store, recovered.last, recovered.writer)
            }
        };
        let waiting = Waiting { frames: Vec::new(), last, synced: last, is_writing: false, failed: None };
        Ok(Self {
            store,
            waiting: Mutex::new(waiting),
            written: Condvar::new(),
            writer: Mutex::new(writer),
            _lock: lock,
        })
    }

    /// Appends a record, and returns its number when the record survives a loss of power. Records are numbered from 1. Threads
    /// that append at the same time share a sync. A record must be smaller than 4 GiB.
    ///
    /// # Errors
    /// [`AppendError`]. The log must be dropped and opened again, which shows whether the record is there.
    pub fn append(&self, record: &[u8]) -> Result<u64, AppendError> {
        self.append_all([record])
    }

    /// Appends records with one sync, and returns the number of the last one. After a crash in between, the first ones may be
    /// there without the others.
    ///
    /// # Errors
    /// As for [`Log::append`].
    pub fn append_all<'a>(&self, records: impl IntoIterator<Item = &'a [u8]>) -> Result<u64, AppendError> {
        let mut waiting = self.waiting();
        if let Some(error) = waiting.failed {
            return Err(error);
        }
        for record in records {
            waiting.last += 1;
            let (last, synced) = (waiting.last, waiting.synced);
            put_frame(&mut waiting.frames, &self.store, last, synced, |out| out.extend_from_slice(record));
        }
        let last = waiting.last;
        loop {
            match waiting.failed {
                _ if waiting.synced >= last => return Ok(last),
                Some(error) => return Err(error),
                None if waiting.is_writing => {
                    waiting = self.written.wait(waiting).unwrap_or_else(PoisonError::into_inner);
                }
                None => waiting = self.write(waiting),
            }
        }
    }

    /// Writes what all threads have appended by now.
    fn write<'a>(&'a self, mut waiting: MutexGuard<'a, Waiting>) -> MutexGuard<'a, Waiting> {
        waiting.is_writing = true;
        let (frames, last) = (std::mem::take(&mut waiting.frames), waiting.last);
        drop(waiting);
        let result = write_and_sync(&mut self.writer(), &frames, last);
        let mut waiting = self.waiting();
        waiting.is_writing = false;
        match result {
            Ok(()) => waiting.synced = last,
            Err(error) => waiting.failed = Some(error),
        }
        self.written.notify_all();
        waiting
    }

    /// Deletes files that only contain records up to this number. The next replay may begin with some of these records, because
    /// a file is deleted as a whole.
    ///
    /// # Errors
    /// [`std::io::Error`] if a file cannot be deleted. It stays, and no record after `through` is lost.
    pub fn forget_through(&self, through: u64) -> std::io::Result<()> {
        let mut writer = self.writer();
        let needed = writer.first_needed(through);
        writer.drop_before(needed)
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        // The caller's iterator may panic in `append_all`. What it has given until then is complete.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn writer(&self) -> MutexGuard<'_, LogWriter> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Never tries again after a failed sync: the kernel may have dropped the data, and would then report success.
fn write_and_sync(writer: &mut LogWriter, frames: &[u8], last: u64) -> Result<(), AppendError> {
    writer.append(frames, last)?;
    let synced =
        writer.sync().and_then(|()| if writer.open_bytes() > SEGMENT { writer.rotate() } else { Ok(()) });
    synced.map_err(|_| AppendError::Final)
}

/// Each `RandomState` has keys of its own.
fn random() -> u64 {
    RandomState::new().hash_one(0)
}
