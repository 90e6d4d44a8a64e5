//! The default storage engine: an LSM tree of the table files of the crate `lsm-tree`.
//!
//! The store already has a log and a memtable, and must keep working on a full or damaged disk. The library's own tree
//! cannot pace a compaction, limit its space, or replace a single table. This engine therefore uses the library only to
//! write and read tables (`table.rs`, `read.rs`), and arranges them itself (`tree.rs`).
//!
//! A write adds a run. Compactions merge runs (`schedule.rs`), one table at a time. Every change first writes and syncs its
//! new tables, then replaces the table list (`list.rs`), and then deletes the tables that are no longer listed.

mod erase;
mod list;
mod read;
mod repair;
mod schedule;
mod table;
#[cfg(test)]
mod tests;
mod tree;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;
use std::{fmt, io};

use bytes::Bytes;
use gramme_log::raw::create_private_dir;
use lsm_tree::{CompressionType, InternalValue, Slice, Table, ValueType};
use parking_lot::{Mutex, RwLock};

use self::list::TableList;
pub use self::repair::{LostKeys, TableRepair, suspect_tables, verify_tables};
use self::schedule::{Merge, Purpose, Schedule};
use self::table::{Pacer, TableOpener, TableWriter, file_bytes, row_bytes, stored_bytes};
use self::tree::{Keys, Run, RunId, Span, Tree, successor};
use crate::{
    Engine, EngineError, EngineOp, EngineSizes, Erasable, Fault, ScanRange, Supervisor, Usage, Visit,
};

/// The name of the engine in errors.
const NAME: &str = "LSM";

/// The size of the rows after which a step of a merge ends although its table is not full, in tables.
const MAX_STEP_TABLES: u64 = 16;
/// The number of rows after which a step ends. Building a filter takes eight bytes of memory for each.
const MAX_STEP_ROWS: usize = 1 << 20;

pub(crate) struct LsmEngine {
    directory: PathBuf,
    sizes: EngineSizes,
    opener: TableOpener,
    next_table_id: AtomicU64,
    /// Readers clone the tree, which keeps its files from being deleted.
    tree: RwLock<Arc<Tree>>,
    /// Held while the table list is replaced.
    list_lock: Mutex<()>,
    list_bytes: AtomicU64,
    /// Whether a replacement has failed so late that either list may be in effect. No table may then be deleted.
    is_list_uncertain: AtomicBool,
    schedule: Mutex<Schedule>,
    /// During a pass of [`Engine::reclaim`], the tables that merges have written since its last step.
    merged_tables: Mutex<Option<Vec<u64>>>,
    /// The tables that an erasure has yet to visit.
    unerased: Mutex<BTreeSet<u64>>,
}

/// The rows of a table that reads depend on.
struct NeededRows {
    /// For each row of the table, whether it is needed.
    rows: Vec<bool>,
    /// Their share of the table's size.
    fraction: f64,
}

impl NeededRows {
    /// Reads a table of `run`, and passes the number of bytes so far to `on_row`.
    fn find(
        tree: &Tree,
        run: RunId,
        table: &Table,
        mut on_row: impl FnMut(u64) -> io::Result<()>,
    ) -> lsm_tree::Result<Self> {
        let mut rows = Vec::new();
        let mut needed_bytes = 0;
        let mut all_bytes = 0;
        for row in table.scan()? {
            let row = row?;
            let key = &row.key.user_key;
            let keep = tree.is_current(run, table, key)?
                && (!row.is_tombstone() || tree.get(..run, key)?.is_some_and(|older| !older.is_tombstone()));
            rows.push(keep);
            let bytes = stored_bytes(table, &row);
            all_bytes += bytes;
            needed_bytes += if keep { bytes } else { 0 };
            on_row(all_bytes)?;
        }
        Ok(Self { rows, fraction: needed_bytes as f64 / all_bytes as f64 })
    }

    /// Returns `true` if there is space for a copy of these rows of `table`.
    fn fits(&self, table: &Table, supervisor: &Supervisor) -> bool {
        (file_bytes(table) as f64 * self.fraction) as u64 <= supervisor(0).bytes
    }
}

impl fmt::Debug for LsmEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LsmEngine")
    }
}

impl LsmEngine {
    pub(crate) fn create(directory: &Path, sizes: EngineSizes) -> Result<Self, EngineError> {
        catch_panic("create its files", || {
            create_private_dir(&table::directory(directory))?;
            Ok(TableList::default().write(directory)?)
        })?;
        Self::open(directory, sizes)
    }

    pub(crate) fn open(directory: &Path, sizes: EngineSizes) -> Result<Self, EngineError> {
        catch_panic("open", || {
            let list = TableList::recover(directory)?;
            let opener = TableOpener::new(directory, sizes.cache_bytes);
            Ok(Self {
                directory: directory.to_owned(),
                sizes,
                next_table_id: list.next_table_id().into(),
                tree: Arc::new(Tree::open(&list, &opener)?).into(),
                opener,
                list_lock: Mutex::default(),
                list_bytes: list.disk_bytes().into(),
                is_list_uncertain: AtomicBool::default(),
                schedule: Schedule::new(sizes).into(),
                merged_tables: Mutex::default(),
                unerased: Mutex::default(),
            })
        })
    }

    fn tree(&self) -> Arc<Tree> {
        Arc::clone(&self.tree.read())
    }

    fn new_table(&self, compression: CompressionType) -> lsm_tree::Result<TableWriter> {
        TableWriter::new(&self.directory, self.next_table_id.fetch_add(1, Ordering::Relaxed), compression)
    }

    fn check_list(&self) -> io::Result<()> {
        if self.is_list_uncertain.load(Ordering::Acquire) {
            return Err(io::Error::other("an earlier write of the table list has failed"));
        }
        Ok(())
    }

    /// Makes a change of the tree durable, and then visible.
    fn commit(&self, change: impl FnOnce(&mut Tree)) -> io::Result<()> {
        let lock = self.list_lock.lock();
        self.check_list()?;
        let mut tree = Tree::clone(&self.tree());
        change(&mut tree);
        let list = tree.to_list();
        list.prepare(&self.directory)?;
        self.list_bytes.store(list.disk_bytes(), Ordering::Relaxed);
        let mut listed = BTreeSet::new();
        for table in tree.tables() {
            table::keep(table);
            listed.insert(table.id());
        }
        if let Err(error) = TableList::persist(&self.directory) {
            self.is_list_uncertain.store(true, Ordering::Release);
            // This must not pass for a lack of space, after which the engine would be usable.
            return Err(io::Error::other(error));
        }
        let old = std::mem::replace(&mut *self.tree.write(), Arc::new(tree));
        self.unerased.lock().retain(|id| listed.contains(id));
        drop(lock);
        let unlisted: Vec<Table> =
            old.tables().filter(|table| !listed.contains(&table.id())).cloned().collect();
        drop(old);
        for table in unlisted {
            table::delete(table);
        }
        Ok(())
    }

    /// Merges the first of the remaining keys of `merge` into one table. Returns the rest of the merge, if there is one.
    fn merge_step(&self, merge: &Merge, supervisor: &Supervisor) -> lsm_tree::Result<Option<Merge>> {
        let tree = self.tree();
        let has_older_runs = tree.runs(..*merge.runs.start()).next().is_some();
        let mut writer = self.new_table(CompressionType::Lz4)?;
        let mut pacer = Pacer::new(supervisor);
        let mut merged = merge.keys.clone();
        let read_bytes = &Cell::new(0);
        let is_unerased = Cell::new(false);
        let read = |run, table: &Table, keys| {
            is_unerased.set(is_unerased.get() || self.unerased.lock().contains(&table.id()));
            self.opener.read_uncached(table, keys).inspect(move |row| match row {
                Ok(row) => read_bytes.set(read_bytes.get() + row_bytes(row)),
                Err(error) => self.schedule.lock().on_read_error(run, fault(error), Instant::now()),
            })
        };
        for (count, row) in tree.rows(merge.runs.clone(), &merge.keys, read).enumerate() {
            let row = row?;
            let is_full = writer.bytes() >= merge.table_bytes
                || count >= MAX_STEP_ROWS
                || read_bytes.get() >= MAX_STEP_TABLES * self.sizes.table_bytes;
            if is_full && row.key.user_key > merged.start {
                merged.end = row.key.user_key;
                break;
            }
            pacer.advance(read_bytes.get(), writer.bytes())?;
            if has_older_runs || !row.is_tombstone() {
                writer.write(row)?;
            }
        }
        drop(tree);
        let table = writer.finish(&self.opener)?;
        if let Some(ids) = &mut *self.merged_tables.lock() {
            ids.extend(table.as_ref().map(Table::id));
        }
        let mut space = merge.space;
        self.commit(|tree| {
            let before = tree.bytes();
            if is_unerased.get() {
                self.unerased.lock().extend(table.as_ref().map(Table::id));
            }
            tree.replace_keys(merge.runs.clone(), &merged, table);
            // A purge may free no table, so each of its steps needs new space.
            if merge.purpose != Purpose::Purge {
                tree.mark_merge(merge.runs.clone());
                space = (space + before).saturating_sub(tree.bytes()).min(merge.max_space);
            }
        })?;
        let keys = merged.end..merge.keys.end.clone();
        Ok((!keys.is_empty()).then(|| Merge { keys, space, ..merge.clone() }))
    }

    /// Replaces a table with a copy of its needed rows, if that is small enough.
    fn reclaim_table(&self, id: u64, min_gain: f64, supervisor: &Supervisor) -> lsm_tree::Result<()> {
        let tree = self.tree();
        let Some((run, table)) = tree.locate(id) else { return Ok(()) };
        let needed = NeededRows::find(&tree, run, table, |_| Ok(()))?;
        if needed.fraction >= 1.0 - min_gain || !needed.fits(table, supervisor) {
            return Ok(());
        }
        let writer = self.copy_rows(table, needed, supervisor)?;
        drop(tree);
        let copy = writer.finish(&self.opener)?;
        Ok(self.commit(|tree| {
            // The copy keeps the tombstones of rows in the tables that the pass has skipped.
            let mut unerased = self.unerased.lock();
            if unerased.contains(&id) {
                unerased.extend(copy.as_ref().map(Table::id));
            }
            tree.replace_table(id, copy.as_ref());
        })?)
    }

    fn copy_rows(
        &self,
        table: &Table,
        needed: NeededRows,
        supervisor: &Supervisor,
    ) -> lsm_tree::Result<TableWriter> {
        let mut writer = self.new_table(table.metadata.data_block_compression)?;
        let mut pacer = Pacer::new(supervisor);
        for (row, is_needed) in table.scan()?.zip(needed.rows) {
            let row = row?;
            if is_needed {
                pacer.advance(writer.bytes(), writer.bytes())?;
                writer.write(row)?;
            }
        }
        Ok(writer)
    }
}

impl Engine for LsmEngine {
    fn name(&self) -> &'static str {
        NAME
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        catch_panic("read", || Ok(self.tree().get(.., key)?.as_ref().and_then(value_of)))
    }

    fn may_contain(&self, key: &[u8]) -> bool {
        // Dropping a clone of the tree could delete files.
        self.tree.read().candidates(.., key).next().is_some()
    }

    fn verifies_checksums(&self) -> bool {
        true
    }

    fn apply(&self, mut ops: Vec<EngineOp>) -> Result<(), EngineError> {
        // The sort is stable, so the last operation on a key wins.
        ops.sort_by(|one, other| one.key().cmp(other.key()));
        let mut rest = ops.chunk_by(|one, other| one.key() == other.key()).filter_map(<[_]>::last).peekable();
        catch_panic("write", || {
            let mut spans = Vec::new();
            while rest.peek().is_some() {
                let mut writer = self.new_table(CompressionType::None)?;
                while let Some(op) = rest.next_if(|_| writer.bytes() <= self.sizes.table_bytes) {
                    writer.write(match op {
                        EngineOp::Put(key, value) => {
                            InternalValue::from_components(&key[..], &value[..], 0, ValueType::Value)
                        }
                        EngineOp::Remove(key) => InternalValue::new_tombstone(&key[..], 0),
                    })?;
                }
                spans.extend(writer.finish(&self.opener)?.map(Span::whole));
            }
            Ok(self.commit(|tree| tree.push(Run { spans, is_partly_merged: false }))?)
        })?;
        self.schedule.lock().on_write(ops.len() as u64);
        Ok(())
    }

    fn write_space(&self, row_bytes: u64) -> u64 {
        row_bytes + row_bytes / 8 + self.list_bytes.load(Ordering::Relaxed)
    }

    fn scan(&self, range: ScanRange<'_>, visit: Visit<'_>) -> Result<(), EngineError> {
        catch_panic("scan", || {
            let tree = self.tree();
            let mut keys = Slice::from(range.from)..range.to.map_or_else(|| tree.keys().end, Slice::from);
            let mut rows =
                tree.rows(.., &keys, |_, table, keys: Keys| tree.reader(table, range.is_cached).range(keys));
            let mut visited = 0;
            let mut deleted = 0;
            while let Some(row) = range.next(&mut rows).transpose()? {
                visited += 1;
                deleted += u64::from(row.is_tombstone());
                if !visit(&row.key.user_key, value_of(&row)) {
                    match range.is_reversed {
                        true => keys.start = row.key.user_key,
                        false => keys.end = successor(&row.key.user_key),
                    }
                    break;
                }
            }
            if schedule::is_worth_purge(visited, deleted) {
                self.schedule.lock().request_purge(keys);
            }
            Ok(())
        })
    }

    /// Every write is already durable.
    fn sync(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn usage(&self) -> Result<Usage, EngineError> {
        self.check_list().map_err(|error| EngineError::io(NAME, "recover from an error", &error))?;
        let tree = self.tree();
        let bytes = tree.bytes();
        let table_bytes = tree.tables().map(file_bytes).max().unwrap_or(0);
        let schedule = self.schedule.lock();
        Ok(Usage {
            disk_bytes: bytes,
            repair_bytes: table_bytes,
            bytes,
            table_bytes,
            compaction_bytes: schedule.max_space(&tree),
            pending_runs: schedule.pending_runs(&tree),
        })
    }

    fn compact(&self, space: u64, supervisor: &Supervisor) -> Result<bool, EngineError> {
        let should_sample = self.schedule.lock().take_sampling(&self.tree(), space);
        if should_sample {
            // The tree must include every write that the schedule has just forgotten.
            let tree = self.tree();
            let mut garbage = Vec::new();
            for (run, _) in tree.runs(..) {
                let estimate = catch_panic("compact", || tree.estimate_garbage(run));
                if let Err(error) = &estimate {
                    self.schedule.lock().on_read_error(run, error.fault, Instant::now());
                }
                garbage.push(estimate?);
            }
            self.schedule.lock().on_sampled(&tree, &garbage);
        }
        let Some(merge) = self.schedule.lock().next_step(&self.tree(), space, Instant::now()) else {
            return Ok(false);
        };
        let rest = catch_panic("compact", || {
            if merge.space > space {
                return Err(io::Error::from(io::ErrorKind::StorageFull).into());
            }
            self.merge_step(&merge, supervisor)
        });
        let rest = rest.inspect_err(|_| self.schedule.lock().fail_step())?;
        self.schedule.lock().finish_step(rest);
        Ok(true)
    }

    fn reclaim(
        &self,
        queue: &mut Vec<u64>,
        min_gain: f64,
        supervisor: &Supervisor,
    ) -> Result<(), EngineError> {
        let is_new_pass = queue.is_empty();
        let unvisited: BTreeSet<u64> =
            queue.drain(..).chain(self.merged_tables.lock().take().unwrap_or_default()).collect();
        // The oldest tables go first, because the tombstones of their rows are then no longer needed.
        queue.extend(self.tree().tables().map(Table::id).filter(|id| is_new_pass || unvisited.contains(id)));
        queue.reverse();
        let Some(id) = queue.pop() else { return Ok(()) };
        *self.merged_tables.lock() = (!queue.is_empty()).then(Vec::new);
        catch_panic("reclaim space", || self.reclaim_table(id, min_gain, supervisor))
    }

    fn as_erasable(&self) -> Option<&dyn Erasable> {
        Some(self)
    }

    fn is_persistent(&self) -> bool {
        true
    }
}

fn value_of(row: &InternalValue) -> Option<Bytes> {
    (!row.is_tombstone()).then(|| Bytes::copy_from_slice(&row.value))
}

/// A read that has returned fewer bytes than requested.
#[derive(Debug, PartialEq, Eq)]
struct ShortRead {
    wanted_end: u128,
    file_length: u128,
}

impl ShortRead {
    /// Parses the library's message, which is the only place that has these numbers. A test covers its text.
    fn parse(error: &io::Error) -> Option<Self> {
        let message = error.to_string();
        let words = message.strip_prefix("read_exact(")?.split(|c: char| !c.is_ascii_digit());
        let numbers: Vec<u128> = words.filter_map(|digits| digits.parse().ok()).collect();
        let [_, offset, wanted, file_length] = numbers[..] else { return None };
        Some(Self { wanted_end: offset + wanted, file_length })
    }
}

fn fault(error: &lsm_tree::Error) -> Fault {
    let lsm_tree::Error::Io(error) = error else { return Fault::Corrupt };
    match ShortRead::parse(error) {
        // A read that reaches an unreadable block returns the bytes before it, which looks like the end of the file.
        Some(read) if read.wanted_end <= read.file_length => Fault::Device,
        _ => Fault::of(error),
    }
}

fn catch_panic<T>(
    action: &'static str,
    call: impl FnOnce() -> lsm_tree::Result<T>,
) -> Result<T, EngineError> {
    crate::catch_panic(NAME, action, fault, call)
}

fn corrupt(path: &Path, reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {reason}", path.display()))
}
