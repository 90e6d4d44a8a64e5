//! The fjall 3 storage engine.
//!
//! A checkpoint is already a sorted run, so it is ingested directly as a table of fjall's LSM tree, bypassing
//! fjall's journal and memtable. This takes a fraction of the CPU time of individual writes. fjall verifies
//! block checksums and compacts its tables itself.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use bytes::Bytes;
use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, LsmError, PersistMode};
use gramme_log::raw::{create_private_dir, is_corruption, is_nearly_full, sync_directory};

use super::fjall_pacing::Pacing;
use super::{Engine, EngineError, EngineOp};

const CACHE_BYTES: u64 = 64 << 20;
/// The number of level-0 sorted runs in the fjall LSM tree above which a write waits for compaction.
const MAX_PENDING_RUNS: usize = 20;
/// The number of level-0 runs above which compactions no longer sleep.
const MAX_PACED_RUNS: usize = 8;
/// The maximum time that a checkpoint waits for fjall to compact pending runs.
const MERGE_WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of level-0 runs above which a checkpoint waits when disk space is low. fjall starts compacting
/// at this number.
const MAX_PENDING_RUNS_LOW_DISK: usize = 4;
/// The number of level-0 sorted runs in the fjall LSM tree at which writes fail. fjall cannot open a database
/// that has 256 runs.
const MAX_RUNS: usize = 200;
/// The estimated maximum size in bytes of one compaction below the first two levels of the fjall LSM tree:
/// fifteen tables from each level.
const MAX_DEEP_MERGE_BYTES: u64 = 2 << 30;
/// A lower bound on the number of bytes that a write puts in one table before it starts another.
const MIN_FULL_TABLE_BYTES: u64 = 32 << 20;

pub(crate) struct FjallEngine {
    rows: Keyspace,
    pacing: Pacing,
    /// The handle to the fjall database that backs the storage engine. It is dropped last, which waits for
    /// fjall's threads.
    db: Database,
}

impl fmt::Debug for FjallEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FjallEngine")
    }
}

impl Drop for FjallEngine {
    fn drop(&mut self) {
        // Dropping the database waits for the current compaction.
        self.pacing.set_urgent(true);
    }
}

impl FjallEngine {
    pub(crate) fn open(directory: &Path) -> Result<Self, EngineError> {
        let open = || {
            // fjall's compaction thread inherits this priority.
            super::lower_thread_priority();
            create_private_dir(directory)?;
            super::fjall_files::repair_version_file(directory)?;
            let pacing = Pacing::default();
            let filter = Arc::new(pacing.clone());
            let db = Database::builder(directory)
                .cache_size(CACHE_BYTES)
                .worker_threads(1)
                .max_cached_files(Some(super::max_engine_files() as usize))
                .with_compaction_filter_factories(Arc::new(move |_| Some(filter.clone())))
                .open()?;
            let rows = db.keyspace("rows", KeyspaceCreateOptions::default)?;
            pacing.attach(&rows);
            // fjall does not sync this directory, so a power loss could remove the trees.
            sync_directory(&directory.join("keyspaces"))?;
            Ok(Self { rows, pacing, db })
        };
        let opened = thread::scope(|scope| scope.spawn(|| catch_panic("open", open)).join());
        opened.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Waits until no compaction is running and at most `runs` level-0 runs remain, and then deletes the
    /// replaced tables.
    fn finish_merging(&self, runs: usize) -> fjall::Result<()> {
        self.pacing.set_urgent(true);
        wait_while(|| self.rows.l0_table_count() > runs || self.db.active_compactions() > 0);
        self.delete_obsolete_tables()
    }

    /// Returns an error if fjall's compaction thread has failed.
    ///
    /// The thread exits at the first failed compaction, and fjall does not report the cause. This function
    /// therefore reruns the compaction to reproduce the error.
    fn check_merging(&self) -> fjall::Result<()> {
        let Err(poisoned) = self.db.persist(PersistMode::Buffer) else { return Ok(()) };
        self.rows.tree.compact(self.rows.config.compaction_strategy.clone(), 0)?;
        Err(poisoned)
    }

    /// Returns the disk space that the next compaction may need, in bytes.
    ///
    /// A compaction rewrites rows before it deletes the old tables: either all rows of the first two levels,
    /// or some rows of deeper levels. The former includes the newest rows, so it drops overwritten and deleted
    /// ones and writes at most `live_bytes`.
    fn merge_bytes(&self, live_bytes: u64) -> u64 {
        let version = self.rows.tree.current_version();
        let levels: Vec<u64> =
            version.iter_levels().filter_map(|level| Some(level.size()).filter(|size| *size > 0)).collect();
        let (first, deeper) = levels.split_at(levels.len().min(2));
        first.iter().sum::<u64>().min(live_bytes).max(deeper.iter().sum::<u64>().min(MAX_DEEP_MERGE_BYTES))
    }

    /// Returns `true` if the disk has no space for two compactions.
    fn is_low_on_disk(&self) -> bool {
        is_nearly_full(self.rows.path(), 2 * self.merge_bytes(u64::MAX))
    }

    /// Deletes the tables that compactions have replaced, unless a reader still uses them.
    ///
    /// fjall would otherwise keep them on disk until after the next compaction.
    fn delete_obsolete_tables(&self) -> fjall::Result<()> {
        let mut history = self.rows.tree.get_version_history_lock();
        // A table's file is deleted when its last reference is dropped, which is slow for a large file. Every read
        // needs this lock, so a reference to the oldest tables is kept until the lock is released.
        let oldest = history.get_version_for_snapshot(0);
        history.maintenance(self.rows.path(), u64::MAX)?;
        drop(history);
        drop(oldest);
        Ok(())
    }
}

impl Engine for FjallEngine {
    fn name(&self) -> &'static str {
        "fjall"
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        catch_panic("read", || Ok(self.rows.get(key)?.map(|value| Bytes::copy_from_slice(&value))))
    }

    fn verifies_checksums(&self) -> bool {
        true
    }

    fn apply(&self, mut ops: Vec<EngineOp>) -> Result<(), EngineError> {
        // The sort is stable, so the last operation on a key wins.
        ops.sort_by(|a, b| a.key().cmp(b.key()));
        catch_panic("write", || {
            self.pacing.set_urgent(self.rows.l0_table_count() > MAX_PACED_RUNS || self.is_low_on_disk());
            // Pending runs slow down reads and fill the disk, and fjall applies no backpressure to ingestion.
            wait_while(|| self.rows.l0_table_count() > MAX_PENDING_RUNS);
            if self.rows.l0_table_count() >= MAX_RUNS {
                return Err(fjall::Error::Poisoned);
            }
            let mut pacer = self.pacing.start();
            let mut run = self.rows.start_ingestion()?;
            let mut ops = ops.iter().peekable();
            while let Some(op) = ops.next() {
                if ops.peek().is_some_and(|next| next.key() == op.key()) {
                    continue;
                }
                match op {
                    EngineOp::Put(key, value) => {
                        run.write(key.as_slice(), value.as_slice())?;
                        pacer.advance(key.len() + value.len());
                    }
                    EngineOp::Remove(key) => run.write_tombstone(key.as_slice())?,
                }
            }
            run.finish()
        })
    }

    fn range_rev(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(&[u8], Bytes) -> bool,
    ) -> Result<(), EngineError> {
        let mut rows = catch_panic("scan", || Ok(self.rows.range(from..to)))?;
        while let Some((key, value)) =
            catch_panic("scan", || rows.next_back().map(fjall::Guard::into_inner).transpose())?
            && visit(&key, Bytes::copy_from_slice(&value))
        {}
        Ok(())
    }

    fn range(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], Bytes) -> bool,
    ) -> Result<(), EngineError> {
        let mut rows = catch_panic("scan", || Ok(self.rows.range(from..)))?;
        while let Some((key, value)) =
            catch_panic("scan", || rows.next().map(fjall::Guard::into_inner).transpose())?
        {
            if to.is_some_and(|to| &key[..] >= to) || !visit(&key, Bytes::copy_from_slice(&value)) {
                break;
            }
        }
        Ok(())
    }

    /// Checks that fjall's compaction thread has not failed, which would otherwise go unnoticed. Ingested
    /// runs are already durable.
    fn sync(&self) -> Result<(), EngineError> {
        catch_panic("sync", || self.check_merging())
    }

    fn maintain(&self, live_bytes: u64) -> Result<u64, EngineError> {
        catch_panic("merge", || {
            self.check_merging()?;
            self.delete_obsolete_tables()?;
            if self.is_low_on_disk() {
                self.finish_merging(MAX_PENDING_RUNS_LOW_DISK)?;
            }
            Ok(self.merge_bytes(live_bytes))
        })
    }

    fn may_start_merge(&self, bytes: u64) -> bool {
        let version = self.rows.tree.current_version();
        let deeper_levels = version.iter_levels().skip(1).filter(|level| level.size() > 0).count();
        let tables = self.rows.l0_table_count() as u64 + 1 + bytes / MIN_FULL_TABLE_BYTES;
        // Any write can continue the compactions between deeper levels.
        tables >= MAX_PENDING_RUNS_LOW_DISK as u64 || deeper_levels > 1
    }

    fn shrink(&self) -> Result<(), EngineError> {
        catch_panic("merge", || {
            // If this followed a background compaction directly, three copies of the rows would be on disk.
            self.finish_merging(MAX_PENDING_RUNS_LOW_DISK - 1)?;
            self.rows.major_compact()?;
            self.delete_obsolete_tables()
        })
    }

    fn is_persistent(&self) -> bool {
        true
    }
}

/// Blocks while `is_merging` returns `true`, for at most [`MERGE_WAIT_TIMEOUT`].
fn wait_while(is_merging: impl Fn() -> bool) {
    let deadline = Instant::now() + MERGE_WAIT_TIMEOUT;
    while is_merging() && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(10));
    }
}

fn catch_panic<T>(action: &'static str, call: impl FnOnce() -> fjall::Result<T>) -> Result<T, EngineError> {
    let is_corruption = |error: &fjall::Error| match error {
        fjall::Error::Io(error) | fjall::Error::Storage(LsmError::Io(error)) => is_corruption(error),
        // Not corruption: another process holds the lock, another version wrote the files, or a fjall thread
        // failed, for example on a full disk. If corruption caused the failure, the key scan encounters it
        // again.
        fjall::Error::Locked
        | fjall::Error::Poisoned
        | fjall::Error::InvalidVersion(_)
        | fjall::Error::Storage(LsmError::InvalidVersion(_)) => false,
        _ => true,
    };
    super::catch_panic("fjall", action, is_corruption, call)
}
