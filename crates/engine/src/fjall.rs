//! The fjall 3 storage engine.
//!
//! A checkpoint is already a sorted run, so it is ingested directly as a table of fjall's LSM tree, bypassing
//! fjall's journal and memtable. This takes a fraction of the CPU time of individual writes.
//!
//! fjall runs without its worker thread, which would start compactions that do not fit, and stop for good after the first
//! error. The store calls [`Engine::compact`] instead.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};

use bytes::Bytes;
use fjall::compaction::Leveled;
use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, LsmError, SeqNo};
use gramme_log::raw::{create_private_dir, free_gradually, private_options, sync_directory};
use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::{Slice, Table};
use parking_lot::{Mutex, RwLock};

use super::fjall_files::{self, Replacements, TableList};
use super::fjall_pacing::{Pacer, Turn, Writers};
use super::fjall_rewrite::{are_adjacent_runs, drop_garbage, merge_runs};
use super::{Engine, EngineError, EngineOp, EngineSizes, Fault, ScanRange, Supervisor, Usage, Visit};

/// The number of level-0 tables at which writes fail. fjall cannot open a level that has 256 runs.
const MAX_PENDING_TABLES: usize = 250;
const _: () = assert!((MAX_PENDING_TABLES as u64) < super::MAX_COMPACTION_FILES);
/// The estimated maximum number of tables in one compaction below the first two levels.
const MAX_DEEP_COMPACTION_TABLES: u64 = 32;
/// The number of tables at which they start to grow. All of them should fit in the cache of open files.
const PREFERRED_TABLES: u64 = 512;
/// The number of level-0 tables that are merged into the first level, which is also the size of that level in tables.
const FIRST_LEVEL_TABLES: u8 = 4;

pub(crate) struct FjallEngine {
    directory: PathBuf,
    sizes: EngineSizes,
    /// The open tree. It is reopened after tables were rewritten, and is `None` if that failed.
    tree: RwLock<Option<Tree>>,
    writers: Writers,
    /// The lowest ID of a table file that a failed operation may have left.
    first_leftover: Mutex<Option<u64>>,
    /// The IDs of the tables that a merge has failed to read.
    damaged_tables: Mutex<BTreeSet<u64>>,
    /// The number of the table list that was last copied, or `u64::MAX`.
    copied_list: AtomicU64,
}

struct Tree {
    rows: Keyspace,
    _db: Database,
}

impl fmt::Debug for FjallEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FjallEngine")
    }
}

impl FjallEngine {
    pub(crate) fn open(directory: &Path, sizes: EngineSizes) -> Result<Self, EngineError> {
        let engine = Self {
            directory: directory.to_owned(),
            sizes,
            tree: RwLock::default(),
            writers: Writers::default(),
            first_leftover: Mutex::default(),
            damaged_tables: Mutex::default(),
            copied_list: AtomicU64::new(u64::MAX),
        };
        catch_panic("open", || {
            create_private_dir(directory)?;
            fjall_files::repair_version_file(directory)?;
            engine.reopen()?;
            // fjall does not sync this directory, so a power loss could remove the trees.
            Ok(sync_directory(&directory.join("keyspaces"))?)
        })?;
        engine.try_copy_list();
        Ok(engine)
    }

    /// Loads the table list from disk, and deletes the tables that are not in it. Reads wait meanwhile.
    fn reopen(&self) -> fjall::Result<()> {
        let mut tree = self.tree.write();
        *tree = None;
        let filter = Arc::new(self.writers.clone());
        let db = Database::builder(&self.directory)
            .cache_size(self.sizes.cache_bytes)
            .worker_threads_unchecked(0)
            .max_cached_files(Some(super::max_engine_files() as usize))
            .with_compaction_filter_factories(Arc::new(move |_| Some(filter.clone())))
            .open()?;
        *tree = Some(Tree { rows: db.keyspace("rows", KeyspaceCreateOptions::default)?, _db: db });
        Ok(())
    }

    fn with_rows<T>(
        &self,
        action: &'static str,
        call: impl FnOnce(&Keyspace) -> fjall::Result<T>,
    ) -> Result<T, EngineError> {
        let tree = self.tree.read();
        catch_panic(action, || call(&tree.as_ref().ok_or(fjall::Error::Poisoned)?.rows))
    }

    /// Runs an operation that creates tables, and remembers to delete them if it fails.
    fn write<T>(
        &self,
        action: &'static str,
        call: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let first_id = self.with_rows(action, |rows| Ok(fjall_files::table_ids(rows).get()))?;
        call().map_err(|error| {
            self.add_leftovers(first_id);
            if self.writers.check().is_ok() { error } else { EngineError { fault: Fault::Other, ..error } }
        })
    }

    fn add_leftovers(&self, first_id: u64) {
        let mut first = self.first_leftover.lock();
        *first = Some(first.map_or(first_id, |first| first.min(first_id)));
    }

    /// Ends the turn of an operation that may have changed the table list, and returns its result.
    ///
    /// If fjall fails after it has replaced the list, it keeps the old one in memory. Its next write would then truncate
    /// the file of the list that is in effect. After a failure, all writes therefore stop unless the two lists are equal.
    fn end_turn<T>(&self, turn: Turn, result: Result<T, EngineError>) -> Result<T, EngineError> {
        let is_same =
            |rows: &Keyspace| Ok(TableList::read(rows.path())?.number == rows.tree.current_version().id());
        if result.is_err() && !self.with_rows("read", is_same).unwrap_or(false) {
            self.writers.poison();
        }
        drop(turn);
        self.try_copy_list();
        result
    }

    /// Updates the second copy of the table list, if it is out of date.
    fn copy_list(&self) -> Result<(), EngineError> {
        const ACTION: &str = "copy its table list";
        if self.with_rows(ACTION, |rows| Ok(rows.tree.current_version().id()))?
            == self.copied_list.load(Ordering::Acquire)
        {
            return Ok(());
        }
        let _turn = self.take_turn()?;
        self.with_rows(ACTION, |rows| {
            let list = TableList::read(rows.path())?;
            list.save_copy()?;
            self.copied_list.store(list.number, Ordering::Release);
            Ok(())
        })
    }

    /// Calls [`Self::copy_list`] and ignores a failure. [`Engine::clean_up`] retries, and [`Engine::sync`] reports it.
    fn try_copy_list(&self) {
        let _ = self.copy_list();
    }

    /// Puts rewritten tables into effect.
    fn replace_tables(&self, turn: Turn, replacements: &Replacements) -> Result<(), EngineError> {
        if replacements.is_empty() {
            return Ok(());
        }
        let list = self.with_rows("replace tables", |rows| Ok(TableList::read(rows.path())?))?;
        // Freeing a large file is slow. While it is open, that waits until reads have resumed.
        let _files: Vec<_> = replacements.keys().map(|id| File::open(list.path_of(*id))).collect();
        let replace = || {
            list.replace(replacements)?;
            self.reopen()
        };
        self.end_turn(turn, catch_panic("replace tables", replace))
    }

    fn take_turn(&self) -> Result<Turn, EngineError> {
        catch_panic("write", || self.writers.take_turn())
    }

    /// Returns the compaction strategy that suits the current size of the tree.
    ///
    /// Tables have the size of a write until there are too many. If the first level were much larger than the writes that
    /// are merged into it, each row would be rewritten many times before it leaves that level.
    ///
    /// The levels grow by equal factors up to the actual size of the last one. With a fixed factor, the level above it could
    /// be as large, and overwritten rows would double the size of the tree (Dong et al., CIDR 2017).
    fn strategy(&self, rows: &Keyspace) -> Leveled {
        let version = rows.tree.current_version();
        let sizes =
            || version.iter_tables().skip(version.l0().table_count()).map(|table| table.metadata.file_size);
        // fjall skips a compaction of more than 50 times the target, so tables must shrink gradually, or writes would stall.
        let lowest = (sizes().max().unwrap_or(0) / 2).max(sizes().sum::<u64>() / PREFERRED_TABLES);
        let table_bytes = self.sizes.write_bytes.max(lowest).min(self.sizes.table_bytes);
        #[expect(clippy::redundant_closure_for_method_calls, reason = "the type of a level is private")]
        let levels: Vec<u64> =
            version.iter_levels().skip(1).map(|level| level.size()).skip_while(|size| *size == 0).collect();
        let growth =
            levels.last().copied().unwrap_or(0) as f32 / (u64::from(FIRST_LEVEL_TABLES) * table_bytes) as f32;
        // fjall adds a level once all levels exceed their targets. The margin delays that until the factor is at its limit.
        let factor = (1.05 * growth.powf(1.0 / (levels.len().max(2) - 1) as f32)).clamp(2.0, 10.0);
        Leveled::default()
            .with_l0_threshold(FIRST_LEVEL_TABLES)
            .with_table_target_size(table_bytes)
            .with_level_ratio_policy(vec![factor])
    }
}

impl Engine for FjallEngine {
    fn name(&self) -> &'static str {
        "fjall"
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.with_rows("read", |rows| Ok(rows.get(key)?.map(|value| Bytes::copy_from_slice(&value))))
    }

    fn verifies_checksums(&self) -> bool {
        true
    }

    fn apply(&self, mut ops: Vec<EngineOp>) -> Result<(), EngineError> {
        // The sort is stable, so the last operation on a key wins.
        ops.sort_by(|a, b| a.key().cmp(b.key()));
        self.write("write", || {
            self.end_turn(self.take_turn()?, self.with_rows("write", |rows| ingest(rows, &ops)))
        })
    }

    fn scan(&self, range: ScanRange<'_>, visit: Visit<'_>) -> Result<(), EngineError> {
        self.with_rows("scan", |rows| {
            let version = rows.tree.current_version();
            let (from, to) = range.bounds();
            let mut sources = Vec::new();
            for level in version.iter_levels() {
                for run in level.iter() {
                    let tables =
                        run.iter().filter(|table| table.metadata.key_range.overlaps_with_bounds(&(from, to)));
                    sources.push(
                        tables.flat_map(|table| table.range((from.map(Slice::from), to.map(Slice::from)))),
                    );
                }
            }
            let mut rows = MvccStream::new(Merger::new(sources));
            while let Some(row) = range.next(&mut rows).transpose()?
                && visit(&row.key.user_key, (!row.is_tombstone()).then(|| Bytes::copy_from_slice(&row.value)))
            {
            }
            Ok(())
        })
    }

    /// Ingested tables are already durable, but the log must outlast a copy of the table list that lacks them.
    fn sync(&self) -> Result<(), EngineError> {
        self.copy_list()
    }

    fn usage(&self) -> Result<Usage, EngineError> {
        self.with_rows("recover from an error", |rows| {
            self.writers.check()?;
            let version = rows.tree.current_version();
            let mut levels =
                version.iter_levels().skip(1).filter_map(|level| Some(level.size()).filter(|size| *size > 0));
            // A compaction rewrites either all rows of the first two levels, or some rows of deeper levels.
            let first = version.l0().size() + levels.next().unwrap_or(0);
            let deeper = levels.sum::<u64>();
            Ok(Usage {
                bytes: first + deeper,
                table_bytes: version.iter_tables().map(|table| table.metadata.file_size).max().unwrap_or(0),
                compaction_bytes: first.max(deeper.min(MAX_DEEP_COMPACTION_TABLES * self.sizes.table_bytes)),
                pending_tables: version.l0().table_count() as u64,
            })
        })
    }

    fn clean_up(&self) -> Result<(), EngineError> {
        self.try_copy_list();
        let first_leftover = self.first_leftover.lock().take();
        let Some(first_id) = first_leftover else { return Ok(()) };
        self.with_rows("delete a table", |rows| {
            let _turn = self.writers.take_turn()?;
            let listed: BTreeSet<u64> = rows.tree.current_version().iter_tables().map(Table::id).collect();
            for id in (first_id..fjall_files::table_ids(rows).get()).filter(|id| !listed.contains(id)) {
                match fs::remove_file(fjall_files::table_path(rows.path(), id)) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
                    _ => {}
                }
            }
            Ok(())
        })
        .inspect_err(|_| self.add_leftovers(first_id))
    }

    fn compact(&self, supervisor: &Supervisor) -> Result<bool, EngineError> {
        self.write("compact", || {
            let mut replaced = Vec::new();
            let compacted = self.with_rows("compact", |rows| {
                self.writers.start_compaction(Pacer::new(rows, Some(supervisor)))?;
                let before = rows.tree.current_version();
                // Readers keep their tables alive and use no snapshots, so no old version of a row is needed.
                rows.tree.compact(Arc::new(self.strategy(rows)), SeqNo::MAX)?;
                let after = rows.tree.current_version();
                if after.id() != before.id() {
                    let kept: BTreeSet<u64> = after.iter_tables().map(Table::id).collect();
                    replaced
                        .extend(before.iter_tables().filter(|table| !kept.contains(&table.id())).cloned());
                }
                Ok(after.id() != before.id())
            });
            let compacted = match self.writers.end_compaction() {
                Some(turn) if !matches!(compacted, Ok(false)) => self.end_turn(turn, compacted),
                _ => compacted,
            };
            for table in replaced {
                delete_table(table);
            }
            compacted
        })
    }

    fn merge_pending(&self, max_bytes: u64, supervisor: &Supervisor) -> Result<(), EngineError> {
        const ACTION: &str = "merge tables";
        self.write(ACTION, || {
            let merged =
                self.with_rows(ACTION, |rows| merge_runs(rows, max_bytes, &self.damaged_tables, supervisor))?;
            let turn = self.take_turn()?;
            self.with_rows(ACTION, |rows| match are_adjacent_runs(rows, &merged) {
                true => Ok(()),
                false => Err(io::Error::other("a write has regrouped the tables").into()),
            })?;
            self.replace_tables(turn, &merged)
        })
    }

    fn reclaim(
        &self,
        queue: &mut Vec<u64>,
        min_gain: f64,
        supervisor: &Supervisor,
    ) -> Result<(), EngineError> {
        self.write("reclaim space", || {
            let replacements = self.with_rows("reclaim space", |rows| {
                drop_garbage(rows, queue, min_gain, self.sizes.table_bytes, supervisor)
            })?;
            self.replace_tables(self.take_turn()?, &replacements)
        })
    }

    fn is_persistent(&self) -> bool {
        true
    }
}

/// Deletes a table that a compaction has replaced. If a reader still uses it, that reader deletes it.
fn delete_table(table: Table) {
    let file = private_options().open(&*table.path);
    let directory = table.path.with_file_name("");
    drop(table);
    // After an error, closing the file frees the rest.
    let _ = file.and_then(|file| free_gradually(&directory, &file));
}

/// Writes sorted operations as a new run of level 0.
fn ingest(rows: &Keyspace, ops: &[EngineOp]) -> fjall::Result<()> {
    if rows.l0_table_count() >= MAX_PENDING_TABLES {
        return Err(
            io::Error::new(io::ErrorKind::StorageFull, "too many tables wait for a compaction").into()
        );
    }
    let mut pacer = Pacer::new(rows, None);
    let mut run = rows.start_ingestion()?;
    for op in ops.chunk_by(|one, other| one.key() == other.key()).filter_map(<[_]>::last) {
        match op {
            EngineOp::Put(key, value) => {
                run.write(key.as_slice(), value.as_slice())?;
                pacer.advance(key.len() + value.len())?;
            }
            EngineOp::Remove(key) => run.write_tombstone(key.as_slice())?,
        }
    }
    run.finish()
}

/// Classifies an I/O error of fjall.
///
/// A read that reaches an unreadable block returns the bytes before it. fjall reports that as the end of the file, and only
/// the numbers in its message show that the file is long enough.
pub(super) fn io_fault(error: &io::Error) -> Fault {
    let message = error.to_string();
    let numbers =
        message.strip_prefix("read_exact(").unwrap_or_default().split(|c: char| !c.is_ascii_digit());
    match numbers.filter_map(|digits| digits.parse().ok()).collect::<Vec<u128>>()[..] {
        [_, offset, wanted, length] if offset + wanted <= length => Fault::Device,
        _ => Fault::of(error),
    }
}

pub(super) fn catch_panic<T>(
    action: &'static str,
    call: impl FnOnce() -> fjall::Result<T>,
) -> Result<T, EngineError> {
    let fault = |error: &fjall::Error| match error {
        fjall::Error::Io(error) | fjall::Error::Storage(LsmError::Io(error)) => io_fault(error),
        // Another process holds the lock, an earlier write has failed, or another version wrote the files.
        fjall::Error::Locked
        | fjall::Error::Poisoned
        | fjall::Error::InvalidVersion(_)
        | fjall::Error::Storage(LsmError::InvalidVersion(_)) => Fault::Other,
        _ => Fault::Corrupt,
    };
    super::catch_panic("fjall", action, fault, call)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::fjall_files::ROWS_TREE;
    use crate::{Allowance, TableRepair};

    const SIZES: EngineSizes = EngineSizes { cache_bytes: 0, table_bytes: 1 << 20, write_bytes: 1 << 20 };

    fn put(engine: &FjallEngine, key: &str) {
        engine.apply(vec![EngineOp::Put(key.into(), key.into())]).expect("a write");
    }

    const WRITE_BYTES: u64 = 16 << 10;

    fn unlimited() -> Supervisor {
        Arc::new(|_| Allowance { bytes: u64::MAX, is_urgent: true })
    }

    /// Applies `writes` of scattered keys, and compacts after each. Returns the size of all tables that were created.
    fn load(directory: &Path, write_bytes: u64, writes: std::ops::Range<u64>) -> u64 {
        let sizes = EngineSizes { cache_bytes: 0, table_bytes: 64 * WRITE_BYTES, write_bytes };
        let engine = FjallEngine::open(&directory.join("engine"), sizes).expect("an engine");
        let hash = |number: u64| xxhash_rust::xxh3::xxh3_64(&number.to_be_bytes()).to_be_bytes();
        let row =
            |at: u64| EngineOp::Put(hash(at).into(), (at * 128..at * 128 + 128).flat_map(hash).collect());
        let mut tables = BTreeMap::new();
        for write in writes {
            engine.apply((write * 16..write * 16 + 16).map(row).collect()).expect("a write");
            let mut has_changed = true;
            while has_changed {
                let version =
                    engine.with_rows("read", |rows| Ok(rows.tree.current_version())).expect("tables");
                tables.extend(version.iter_tables().map(|table| (table.id(), table.metadata.file_size)));
                has_changed = engine.compact(&unlimited()).expect("a compaction");
            }
            let pending = engine.usage().expect("a size").pending_tables;
            assert!(pending <= 20, "{pending} tables wait after write {write}");
        }
        tables.values().sum()
    }

    #[test]
    #[ignore = "slow; run by `cargo xtask test --full`"]
    fn small_writes_are_not_merged_into_large_level() {
        let directory = tempfile::tempdir().expect("a directory");
        let rewrites = load(directory.path(), WRITE_BYTES, 0..200) / (200 * WRITE_BYTES);
        assert!(rewrites < 12, "each row was written {rewrites} times");
    }

    #[test]
    fn overwritten_rows_do_not_double_size_of_tree() {
        let directory = tempfile::tempdir().expect("a directory");
        for _ in 0..3 {
            load(directory.path(), WRITE_BYTES, 0..48);
        }
        let engine = FjallEngine::open(&directory.path().join("engine"), SIZES).expect("an engine");
        let percent = 100 * engine.usage().expect("a size").bytes / (48 * WRITE_BYTES);
        assert!(percent < 165, "the tables have {percent} % of the size of the rows");
    }

    #[test]
    fn pass_over_small_tables_reopens_tree_rarely() {
        let directory = tempfile::tempdir().expect("a directory");
        load(directory.path(), WRITE_BYTES, 0..24);
        let engine = FjallEngine::open(&directory.path().join("engine"), SIZES).expect("an engine");
        let mut queue = Vec::new();
        engine.reclaim(&mut queue, 0.1, &unlimited()).expect("a step");
        assert_eq!(queue, []);
    }

    #[test]
    fn compactions_continue_after_writes_have_become_smaller() {
        let directory = tempfile::tempdir().expect("a directory");
        load(directory.path(), 16 * WRITE_BYTES, 0..140);
        load(directory.path(), 1, 140..170);
    }

    #[test]
    fn failed_copy_of_table_list_is_reported_and_retried() {
        let directory = tempfile::tempdir().expect("a directory");
        let database = directory.path().join("engine");
        let engine = FjallEngine::open(&database, SIZES).expect("an engine");
        let tree = database.join(ROWS_TREE);
        put(&engine, "first");
        fs::remove_file(tree.join("list-copy")).expect("a copy");
        fs::create_dir(tree.join("list-copy")).expect("an obstacle");
        put(&engine, "second");
        assert!(engine.sync().is_err());
        fs::remove_dir(tree.join("list-copy")).expect("an obstacle");
        engine.clean_up().expect("no leftovers");
        drop(engine);
        fs::write(tree.join("current"), "corrupt").expect("a file");
        assert_eq!(TableRepair::find(&database, &[]).expect("a copy").files().count(), 0);
        assert!(
            FjallEngine::open(&database, SIZES)
                .and_then(|engine| engine.get(b"second"))
                .expect("a read")
                .is_some()
        );
    }

    #[test]
    fn repair_deletes_copy_left_by_earlier_attempt() {
        let directory = tempfile::tempdir().expect("a directory");
        let database = directory.path().join("engine");
        put(&FjallEngine::open(&database, SIZES).expect("an engine"), "key");
        let leftover = fjall_files::table_path(&database.join(ROWS_TREE), 99);
        fs::write(&leftover, "unfinished").expect("a file");
        TableRepair::find(&database, &[]).expect("an intact list");
        assert!(!leftover.exists());
    }
}
