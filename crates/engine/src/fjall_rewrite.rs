//! Replaces single tables of a fjall tree with copies that have fewer rows.
//!
//! A compaction needs space for all of its input tables, and fails at the first corrupt block. Both are obstacles exactly
//! when space must be freed or a table repaired. A table can instead be copied alone, without its garbage
//! ([`drop_garbage`]) or without its corrupt blocks ([`TableRepair`]). The copy takes the place of the original in the
//! table list, so the order of old and new rows is unchanged. Adjacent runs are merged in the same way ([`merge_runs`]).

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::ops::{Bound, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fjall::{AbstractTree, CompressionType, Keyspace, LsmError, SeqNo, Slice};
use gramme_log::raw::{remove_directory, sync_parent};
use lsm_tree::merge::Merger;
use lsm_tree::table::filter::standard_bloom::Builder as BloomFilter;
use lsm_tree::table::{Scanner, Writer};
use lsm_tree::{Cache, Checksum, InternalValue, Table};
use parking_lot::Mutex;
use xxhash_rust::xxh3::Xxh3;

use super::fjall::{FjallEngine, catch_panic, io_fault};
use super::fjall_files::{
    self, ListedTable, NAMES_TREE, ROWS_TREE, Replacements, TableList, table_ids, table_path,
};
use super::fjall_pacing::Pacer;
use super::{EngineError, EngineSizes, Fault, Supervisor};

/// The amount that one step of [`drop_garbage`] reads, in tables of the largest size. Compactions wait for the step, and
/// reads wait while the tree is reopened after it.
const FULL_TABLES_PER_STEP: u64 = 8;
/// The time for which [`suspect_tables`] sleeps per byte that it reads, in nanoseconds. This limits it to 100 MB/s.
const SEARCH_SLEEP_NS_PER_BYTE: u64 = 10;
/// The maximum number of smaller tables in one step. Each needs an open file.
const MAX_TABLES_PER_STEP: usize = 32;
/// The number of tables that [`merge_runs`] combines.
const TABLES_PER_MERGE: RangeInclusive<usize> = 4..=16;
/// The type of an index block in its header.
const INDEX_BLOCK: u8 = 1;

/// Writes the copies for one step of [`Engine::reclaim`](super::Engine::reclaim).
pub(super) fn drop_garbage(
    rows: &Keyspace,
    queue: &mut Vec<u64>,
    min_gain: f64,
    full_table_bytes: u64,
    supervisor: &Supervisor,
) -> fjall::Result<Replacements> {
    // Where tables overlap, the newer one comes first.
    let tables: Vec<Table> = rows.tree.current_version().iter_tables().cloned().collect();
    if queue.is_empty() {
        queue.extend(tables.iter().map(Table::id));
    }
    let mut replacements = Replacements::new();
    let mut pacer = Pacer::new(rows, Some(supervisor));
    let mut room = supervisor(0).bytes;
    let mut read_bytes = 0;
    for _ in 0..MAX_TABLES_PER_STEP {
        if read_bytes >= FULL_TABLES_PER_STEP * full_table_bytes {
            break;
        }
        let Some(at) = queue.pop().and_then(|id| tables.iter().position(|table| table.id() == id)) else {
            continue;
        };
        let table = &tables[at];
        read_bytes += table.metadata.file_size;
        let overlaps =
            |other: &&Table| other.metadata.key_range.overlaps_with_key_range(&table.metadata.key_range);
        let [newer, older] =
            [&tables[..at], &tables[at + 1..]].map(|side| side.iter().filter(overlaps).collect::<Vec<_>>());
        // Once the earlier copies are in effect, there is more space, and fewer tombstones are needed.
        let may_not_fit = !replacements.is_empty() && table.metadata.file_size > room;
        if may_not_fit || older.iter().any(|older| replacements.contains_key(&older.id())) {
            queue.push(table.id());
            break;
        }
        let NeededRows { is_needed, fraction } = match needed_rows(table, &newer, &older) {
            // A damaged table fails in a step of its own, which keeps the other copies.
            Err(_) if !replacements.is_empty() => {
                queue.push(table.id());
                break;
            }
            needed => needed?,
        };
        let bytes = (table.metadata.file_size as f64 * fraction) as u64;
        if fraction >= 1.0 - min_gain || bytes > room {
            continue;
        }
        room -= bytes;
        let mut copy = new_table(rows.path(), table_ids(rows).next(), table.metadata.data_block_compression)?;
        for (row, is_needed) in table.scan()?.zip(is_needed) {
            let row = row?;
            if is_needed {
                pacer.advance(row_bytes(&row))?;
                copy.write(row)?;
            }
        }
        replacements.insert(table.id(), finish(copy)?);
    }
    Ok(replacements)
}

/// Merges the longest sequence of level-0 runs that fits in one table of `max_bytes`.
///
/// Avoids the tables in `damaged`, and adds a table to them if it cannot be read.
pub(super) fn merge_runs(
    rows: &Keyspace,
    max_bytes: u64,
    damaged: &Mutex<BTreeSet<u64>>,
    supervisor: &Supervisor,
) -> fjall::Result<Replacements> {
    let damaged = || damaged.lock();
    let runs: Vec<Vec<Table>> = rows.tree.current_version().l0().iter().map(|run| run.to_vec()).collect();
    let fits = |tables: &Vec<Table>| {
        let bytes: u64 = tables.iter().map(|table| table.metadata.file_size).sum();
        // Each merge at least doubles the size of a row's table, so a row is rewritten O(log n) times.
        let is_suitable =
            |table: &Table| 2 * table.metadata.file_size <= bytes && !damaged().contains(&table.id());
        TABLES_PER_MERGE.contains(&tables.len()) && bytes <= max_bytes && tables.iter().all(is_suitable)
    };
    let mut sequences =
        (1..=*TABLES_PER_MERGE.end()).rev().flat_map(|length| runs.windows(length)).map(<[_]>::concat);
    let Some(tables) = sequences.find(fits) else { return Ok(Replacements::new()) };
    let mut pacer = Pacer::new(rows, Some(supervisor));
    let mut previous = None;
    let mut merged = new_table(rows.path(), table_ids(rows).next(), CompressionType::None)?;
    let scan = |table: &Table| {
        let id = table.id();
        let record = move |_: &LsmError| _ = damaged().insert(id);
        table.scan().inspect_err(record).map(|rows| rows.map(move |row| row.inspect_err(record)))
    };
    // Of the rows with the same key, the newest comes first.
    for row in Merger::new(tables.iter().map(scan).collect::<Result<_, _>>()?) {
        let row = row?;
        if previous.replace(row.key.user_key.clone()).as_ref() != Some(&row.key.user_key) {
            pacer.advance(row_bytes(&row))?;
            merged.write(row)?;
        }
    }
    let mut merged = finish(merged)?;
    Ok(tables.iter().map(|table| (table.id(), merged.take())).collect())
}

/// Returns `true` if the tables that [`merge_runs`] has read still form adjacent runs. A write may regroup the runs.
pub(super) fn are_adjacent_runs(rows: &Keyspace, merged: &Replacements) -> bool {
    let version = rows.tree.current_version();
    let is_merged = |table: &Table| merged.contains_key(&table.id());
    let runs = version.l0().iter().skip_while(|run| !run.iter().any(is_merged));
    runs.take_while(|run| run.iter().all(is_merged)).map(|run| run.len()).sum::<usize>() == merged.len()
}

struct NeededRows {
    /// For each row of a table, whether a read could return something else without it.
    is_needed: Vec<bool>,
    /// The share of those rows in the table's size.
    fraction: f64,
}

fn needed_rows(table: &Table, newer: &[&Table], older: &[&Table]) -> lsm_tree::Result<NeededRows> {
    let mut is_needed = Vec::new();
    let mut needed_bytes = 0;
    let mut all_bytes = 0;
    let mut previous = None;
    for row in table.scan()? {
        let row = row?;
        let key = &row.key.user_key;
        let is_newest = previous.replace(key.clone()).as_ref() != Some(key) && !any_contains(newer, key)?;
        let keep = is_newest && (!row.is_tombstone() || any_contains(older, key)?);
        is_needed.push(keep);
        all_bytes += row_bytes(&row);
        needed_bytes += if keep { row_bytes(&row) } else { 0 };
    }
    Ok(NeededRows { is_needed, fraction: needed_bytes as f64 / all_bytes as f64 })
}

/// Returns `true` if one of the tables has a value or a tombstone for `key`.
fn any_contains(tables: &[&Table], key: &[u8]) -> lsm_tree::Result<bool> {
    let hash = BloomFilter::get_hash(key);
    for table in tables.iter().filter(|table| table.metadata.key_range.contains_key(key)) {
        if table.get(key, SeqNo::MAX, hash)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn row_bytes(row: &InternalValue) -> usize {
    row.key.user_key.len() + row.value.len()
}

fn new_table(tree: &Path, id: u64, compression: CompressionType) -> lsm_tree::Result<Writer> {
    let writer = Writer::new(table_path(tree, id), id, 0)?;
    Ok(writer.use_data_block_compression(compression).use_partitioned_index().use_partitioned_filter())
}

/// Syncs a new table. Returns `None` if it has no rows.
fn finish(table: Writer) -> lsm_tree::Result<Option<ListedTable>> {
    // The rows were copied with their full sequence numbers.
    Ok(table.finish()?.map(|(id, checksum)| ListedTable {
        id,
        checksum: checksum.into_u128(),
        base_seqno: 0,
    }))
}

/// An inclusive range of keys in which a repair has dropped rows. Such a key is absent, or has an earlier value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostKeys {
    pub first: Vec<u8>,
    /// `None` if the range is unbounded.
    pub last: Option<Vec<u8>>,
}

/// The repair of the corrupt tables of a closed fjall database. No row changes before [`Self::commit`].
#[derive(Debug)]
pub struct TableRepair {
    list: TableList,
    corrupt: Vec<ListedTable>,
    replacements: Replacements,
}

impl TableRepair {
    /// Finds the tables that are missing or do not match their checksum. Restores the files that hold no rows if they
    /// are corrupt, and deletes those that an interrupted operation has left.
    ///
    /// Reads the tables whose IDs are in `suspects` first, and all tables only if none of those is corrupt.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if a read fails. [`Fault::Corrupt`] proves damage that this type cannot repair.
    pub fn find(database: &Path, suspects: &[u64]) -> Result<Self, EngineError> {
        let is_corruption = |error: &io::Error| Fault::of(error) == Fault::Corrupt;
        let failed = |error: io::Error| EngineError::io("fjall", "verify its tables", &error);
        let list = match TableList::read(&database.join(ROWS_TREE)) {
            Err(error) if is_corruption(&error) => {
                TableList::read_copy(&database.join(ROWS_TREE)).and_then(|copy| copy.write().map(|()| copy))
            }
            list => list,
        };
        let list = list.map_err(failed)?;
        // They may hold the space that the repair needs.
        list.remove_unlisted_tables().map_err(failed)?;
        match TableList::read(&database.join(NAMES_TREE)).and_then(|names| corrupt_tables(&names)) {
            Ok(corrupt) if corrupt.is_empty() => {}
            Err(error) if !is_corruption(&error) => return Err(failed(error)),
            // A failure to write new files says nothing about the old ones.
            _ => recreate_names(database).map_err(|error| failed(io::Error::other(error)))?,
        }
        let mut corrupt =
            corrupt_among(&list, |id| suspects.contains(&id), device_checksum).map_err(failed)?;
        if corrupt.is_empty() {
            corrupt = corrupt_tables(&list).map_err(failed)?;
        }
        Ok(Self { corrupt, list, replacements: Replacements::new() })
    }

    /// Returns the files of the corrupt tables. Their copies need at most as much space.
    pub fn files(&self) -> impl Iterator<Item = PathBuf> {
        self.corrupt.iter().map(|table| self.list.path_of(table.id))
    }

    /// Copies the intact blocks of the corrupt tables, and returns the keys that the other blocks may have held.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if a read or a write fails.
    pub fn copy_intact_rows(&mut self) -> Result<Vec<LostKeys>, EngineError> {
        catch_panic("repair a table", || {
            let first_id = self.list.tables().map(|table| table.id + 1).max().unwrap_or(0);
            let mut lost = Vec::new();
            for (id, table) in (first_id..).zip(&self.corrupt) {
                self.replacements.insert(table.id, salvage(&self.list, *table, id, &mut lost)?);
            }
            Ok(lost)
        })
    }

    /// Replaces the corrupt tables with their copies. The next open deletes the originals.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if a write fails. Either all tables were replaced, or none.
    pub fn commit(self) -> Result<(), EngineError> {
        self.list
            .replace(&self.replacements)
            .map_err(|error| EngineError::io("fjall", "repair a table", &error))
    }
}

/// Replaces the tree that names the other one. It is the same in every database.
fn recreate_names(database: &Path) -> io::Result<()> {
    let empty = database.join("empty");
    let names = database.join(NAMES_TREE);
    remove_directory(&empty)?;
    drop(
        FjallEngine::open(&empty, EngineSizes { cache_bytes: 0, table_bytes: 0, write_bytes: 0 })
            .map_err(io::Error::other)?,
    );
    remove_directory(&names)?;
    fs::rename(empty.join(NAMES_TREE), &names)?;
    sync_parent(&names)?;
    remove_directory(&empty)
}

/// Reads the tables of a fjall database from the device, and verifies their checksums. The database may be open.
///
/// # Errors
///
/// Returns [`EngineError`] if a table is unreadable or corrupt.
pub fn verify_tables(database: &Path) -> Result<(), EngineError> {
    // A concurrent compaction deletes the list and the tables that it replaces.
    let read_list =
        || TableList::read(&database.join(ROWS_TREE)).or_else(|_| TableList::read(&database.join(ROWS_TREE)));
    catch_panic("verify its tables", || {
        let corrupt = corrupt_tables(&read_list()?)?;
        let list = read_list()?;
        match list.tables().find(|table| corrupt.iter().any(|corrupt| corrupt.checksum == table.checksum)) {
            Some(table) => Err(fjall_files::corrupt(&list.path_of(table.id), "the table is corrupt").into()),
            None => Ok(()),
        }
    })
}

/// Reads the tables of a fjall database, which may be open, and returns the suspects for [`TableRepair::find`].
///
/// The reads are throttled, and do not drop cached pages. Damage that the page cache hides has not failed any read yet.
///
/// # Errors
///
/// Returns [`EngineError`] if a read fails, if the table list is corrupt, or as soon as `stop` is set.
pub fn suspect_tables(database: &Path, stop: &AtomicBool) -> Result<Vec<u64>, EngineError> {
    // A concurrent compaction deletes the list that it replaces.
    let list =
        TableList::read(&database.join(ROWS_TREE)).or_else(|_| TableList::read(&database.join(ROWS_TREE)));
    let checksum = |path: &Path| paced_checksum(path, stop, std::thread::sleep);
    let corrupt = list.and_then(|list| corrupt_among(&list, |_| true, checksum));
    let corrupt = corrupt.map_err(|error| EngineError::io("fjall", "verify its tables", &error))?;
    Ok(corrupt.iter().map(|table| table.id).collect())
}

fn corrupt_tables(list: &TableList) -> io::Result<Vec<ListedTable>> {
    corrupt_among(list, |_| true, device_checksum)
}

fn corrupt_among(
    list: &TableList,
    is_suspect: impl Fn(u64) -> bool,
    checksum_of: impl Fn(&Path) -> io::Result<u128>,
) -> io::Result<Vec<ListedTable>> {
    let mut corrupt = Vec::new();
    for table in list.tables().filter(|table| is_suspect(table.id)) {
        match checksum_of(&list.path_of(table.id)) {
            Ok(checksum) if checksum == table.checksum => {}
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => corrupt.push(table),
        }
    }
    Ok(corrupt)
}

fn device_checksum(path: &Path) -> io::Result<u128> {
    let file = File::open(path)?;
    // The page cache may still have bytes that the device has lost.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    file_checksum(file, |_| Ok(()))
}

fn paced_checksum(path: &Path, stop: &AtomicBool, mut sleep: impl FnMut(Duration)) -> io::Result<u128> {
    let pace = |bytes: usize| {
        sleep(Duration::from_nanos(bytes as u64 * SEARCH_SLEEP_NS_PER_BYTE));
        if stop.load(Ordering::Acquire) { Err(io::Error::other("the search was stopped")) } else { Ok(()) }
    };
    file_checksum(File::open(path)?, pace)
}

/// Returns the checksum of a file, and calls `on_read` with the size of each read.
fn file_checksum(file: File, mut on_read: impl FnMut(usize) -> io::Result<()>) -> io::Result<u128> {
    let mut file = BufReader::with_capacity(1 << 20, file);
    let mut hasher = Xxh3::new();
    while !file.fill_buf()?.is_empty() {
        hasher.update(file.buffer());
        on_read(file.buffer().len())?;
        file.consume(file.buffer().len());
    }
    Ok(hasher.digest128())
}

/// Copies the intact rows of a corrupt table to the new table `id`, and adds the gaps to `lost`.
///
/// Up to the first corrupt block, the rows are read in file order, which needs no index. Later blocks are located through
/// the index. Searching for their headers would be unsafe, because a client's value can imitate a block.
fn salvage(
    list: &TableList,
    listed: ListedTable,
    id: u64,
    lost: &mut Vec<LostKeys>,
) -> lsm_tree::Result<Option<ListedTable>> {
    let path = list.path_of(listed.id);
    let table = unless_corrupt(open_table(&path, listed))?;
    let scan = |compression| Scanner::new(&path, usize::MAX, compression, listed.base_seqno);
    let compression = match &table {
        Some(table) => table.metadata.data_block_compression,
        None => unless_corrupt(scan(CompressionType::Lz4))?
            .map_or(CompressionType::None, |_| CompressionType::Lz4),
    };
    let mut copy = new_table(&list.tree, id, compression)?;
    let mut last = None::<Slice>;
    for row in unless_corrupt(scan(compression))?.into_iter().flatten() {
        // The first intact block that holds no rows is part of the index, which is not compressed.
        if let Err(LsmError::InvalidTag(("BlockType", INDEX_BLOCK)) | LsmError::Decompress(_)) = row
            && table.is_none()
        {
            return finish(copy);
        }
        let Some(row) = unless_corrupt(row)? else { break };
        last = Some(row.key.user_key.clone());
        copy.write(row)?;
    }
    let Some(table) = table else {
        lost.push(LostKeys { first: last.map(|key| key.to_vec()).unwrap_or_default(), last: None });
        return finish(copy);
    };
    let keys = &table.metadata.key_range;
    let gap = |after: Option<&Slice>, before: &Slice| LostKeys {
        first: after.unwrap_or(keys.min()).to_vec(),
        last: Some(before.to_vec()),
    };
    // A corrupt index can fail any number of times.
    let max_results = (table.metadata.item_count + table.metadata.data_block_count) as usize;
    let mut is_after_gap = true;
    for row in table
        .range((last.clone().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
        .take(max_results)
    {
        let Some(row) = unless_corrupt(row)? else {
            is_after_gap = true;
            continue;
        };
        if std::mem::take(&mut is_after_gap) {
            lost.push(gap(last.as_ref(), &row.key.user_key));
        }
        last = Some(row.key.user_key.clone());
        copy.write(row)?;
    }
    if last.as_ref() != Some(keys.max()) {
        lost.push(gap(last.as_ref(), keys.max()));
    }
    finish(copy)
}

fn open_table(path: &Path, listed: ListedTable) -> lsm_tree::Result<Table> {
    fjall_files::check_trailer(path)?;
    let checksum = Checksum::from_raw(listed.checksum);
    let cache = Arc::new(Cache::with_capacity_bytes(1 << 20));
    Table::recover(path.to_owned(), checksum, listed.base_seqno, 0, cache, None, false, false)
}

/// Converts an error that invalid bytes have caused to `None`.
fn unless_corrupt<T>(result: lsm_tree::Result<T>) -> lsm_tree::Result<Option<T>> {
    match result {
        Err(LsmError::Io(error)) if io_fault(&error) != Fault::Corrupt => Err(error.into()),
        result => Ok(result.ok()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_sleeps_in_short_steps_for_ten_seconds_per_gigabyte() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("table");
        fs::write(&path, vec![7_u8; 3_000_000]).expect("a file");
        let mut sleeps = Vec::new();
        let checksum =
            paced_checksum(&path, &AtomicBool::new(false), |time| sleeps.push(time)).expect("a checksum");
        assert_eq!(checksum, device_checksum(&path).expect("a checksum"));
        assert!(sleeps.len() >= 3);
        assert_eq!(sleeps.iter().sum::<Duration>(), Duration::from_millis(30));
    }

    #[test]
    fn stopped_search_reads_no_further() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("table");
        fs::write(&path, vec![7_u8; 3_000_000]).expect("a file");
        let mut reads = 0;
        paced_checksum(&path, &AtomicBool::new(true), |_| reads += 1).expect_err("a stopped search");
        assert_eq!(reads, 1);
    }
}
