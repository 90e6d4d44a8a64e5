//! The sled 0.34.7 storage engine.
//!
//! Tests have shown that sled needs four workarounds:
//!
//! - `flush` only starts the write-back, so [`Engine::sync`] syncs every file in the directory itself.
//! - Corrupt files can make sled panic, so every call catches panics.
//! - After corruption, sled may omit rows without an error, so the store verifies the contents at every open.
//! - After sled is dropped, its threads still write and hold its lock, so dropping this engine waits for
//!   them.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use bytes::Bytes;

use super::{Engine, EngineError, EngineOp, Fault, ScanRange, Usage, Visit, disk_bytes};

/// The size of sled's log segments, chosen so that no page exceeds a quarter of a segment.
///
/// sled writes larger pages to separate files, which it does not sync and deletes before the next sync when
/// they are replaced. The store's largest page has 26 rows of one chunk each.
const SEGMENT_BYTES: usize = 2 << 20;
/// The limits of one batch. sled blocks readers while it applies a batch.
const MAX_BATCH_ROWS: usize = 64;
const MAX_BATCH_BYTES: usize = 256 << 10;
/// The maximum time that dropping the engine waits for sled's threads. Only a hung disk takes this long.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct SledEngine {
    db: sled::Db,
    directory: PathBuf,
    /// A lock file guard that waits for the sled storage engine's remaining threads when dropped. It must be
    /// dropped after `db`.
    _lock: LockFile,
}

/// A guard that, when dropped, waits until sled's last thread has released the lock on this file.
#[derive(Debug)]
struct LockFile(PathBuf);

impl Drop for LockFile {
    fn drop(&mut self) {
        let Ok(file) = File::open(&self.0) else { return };
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        while file.try_lock().is_err() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
    }
}

impl SledEngine {
    pub(crate) fn open(directory: &Path, cache_bytes: u64) -> Result<Self, EngineError> {
        let config = sled::Config::new()
            .path(directory)
            .mode(sled::Mode::HighThroughput)
            .cache_capacity(cache_bytes)
            .segment_size(SEGMENT_BYTES)
            .flush_every_ms(None);
        remove_unfinished_snapshots(directory).map_err(|error| EngineError::io("sled", "open", &error))?;
        check_readable(directory).map_err(|error| EngineError::io("sled", "open", &error))?;
        let db = catch_panic("open", || config.open())?;
        Ok(Self { db, directory: directory.to_owned(), _lock: LockFile(directory.join("db")) })
    }
}

impl Engine for SledEngine {
    fn name(&self) -> &'static str {
        "sled"
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let value = catch_panic("read", || self.db.get(key))?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn apply(&self, ops: Vec<EngineOp>) -> Result<(), EngineError> {
        let mut ops = ops.into_iter();
        while ops.len() > 0 {
            let mut batch = sled::Batch::default();
            let mut bytes = 0;
            for op in ops.by_ref().take(MAX_BATCH_ROWS) {
                match op {
                    EngineOp::Put(key, value) => {
                        bytes += value.len();
                        batch.insert(key, value);
                    }
                    EngineOp::Remove(key) => batch.remove(key),
                }
                if bytes >= MAX_BATCH_BYTES {
                    break;
                }
            }
            catch_panic("write", || self.db.apply_batch(batch))?;
        }
        Ok(())
    }

    /// sled also rewrites the pages around the rows.
    fn write_space(&self, row_bytes: u64) -> u64 {
        2 * row_bytes
    }

    fn usage(&self) -> Result<Usage, EngineError> {
        // An unknown size is no reason to reopen the engine.
        let disk_bytes = disk_bytes(&self.directory).unwrap_or(0);
        Ok(Usage { disk_bytes, repair_bytes: disk_bytes, ..Usage::default() })
    }

    fn scan(&self, range: ScanRange<'_>, visit: Visit<'_>) -> Result<(), EngineError> {
        let mut rows = self.db.range::<&[u8], _>(range.bounds());
        while let Some((key, value)) = catch_panic("scan", || range.next(&mut rows).transpose())?
            && visit(&key, Some(Bytes::copy_from_slice(&value)))
        {}
        Ok(())
    }

    fn sync(&self) -> Result<(), EngineError> {
        catch_panic("flush", || self.db.flush())?;
        catch_panic("sync", || Ok(sync_tree(&self.directory)?))
    }

    fn is_persistent(&self) -> bool {
        true
    }
}

/// The maximum number of attempts to sync a directory while sled is renaming files in it.
const MAX_SYNC_PASSES: usize = 16;

/// Syncs every file and directory under `directory`.
///
/// sled may rename its snapshots concurrently, so the directory is read again if a file has disappeared.
fn sync_tree(directory: &Path) -> io::Result<()> {
    for _ in 1..MAX_SYNC_PASSES {
        match sync_pass(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return result,
        }
    }
    sync_pass(directory)
}

fn sync_pass(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_pass(&entry.path())?;
        } else {
            File::open(entry.path())?.sync_all()?;
        }
    }
    File::open(directory)?.sync_all()
}

/// Deletes the snapshots that sled has failed to write. It would read them, and then report corruption.
fn remove_unfinished_snapshots(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "generating") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Reads every file below `path`. sled takes a read error for the end of its log, and then overwrites the rest.
fn check_readable(path: &Path) -> io::Result<()> {
    if fs::metadata(path)?.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| check_readable(&entry?.path()));
    }
    io::copy(&mut io::BufReader::with_capacity(SEGMENT_BYTES, File::open(path)?), &mut io::sink()).map(drop)
}

fn catch_panic<T>(action: &'static str, call: impl FnOnce() -> sled::Result<T>) -> Result<T, EngineError> {
    let fault = |error: &sled::Error| match error {
        // sled keeps failing after it has run out of space, until it is reopened.
        sled::Error::Io(error) if Fault::of(error) == Fault::NoSpace => Fault::Other,
        sled::Error::Io(error) => Fault::of(error),
        _ => Fault::Corrupt,
    };
    super::catch_panic("sled", action, fault, call)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn unfinished_snapshot_is_not_corruption() {
        let directory = tempfile::tempdir().expect("a directory");
        drop(SledEngine::open(directory.path(), 1 << 20).expect("an engine"));
        fs::write(directory.path().join("snap.00000000000FFFFF.generating"), "part").expect("a file");
        SledEngine::open(directory.path(), 1 << 20).expect("an engine");
    }

    /// A dropped engine can be reopened immediately, even if CPU contention often preempts sled's threads.
    #[test]
    fn dropped_engine_reopens_immediately() {
        let directory = tempfile::tempdir().expect("a directory");
        let done = AtomicBool::new(false);
        thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    while !done.load(Ordering::Relaxed) {
                        std::hint::spin_loop();
                    }
                });
            }
            let reopened = (0..gramme_base::test_size!(quick: 10_u32, full: 200)).try_for_each(|round| {
                let rows = (0..300).map(|_| EngineOp::Put(round.to_be_bytes().into(), vec![7; 2_000]));
                SledEngine::open(directory.path(), 1 << 20)?.apply(rows.collect())
            });
            done.store(true, Ordering::Relaxed);
            reopened.expect("the lock is released");
        });
    }
}
