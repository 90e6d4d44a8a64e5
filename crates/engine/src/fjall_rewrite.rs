//! Replaces single tables of a fjall tree with copies that have fewer rows.
//!
//! A compaction needs space for all of its input tables, and fails at the first corrupt block. Both are obstacles exactly
//! when space must be freed or a table repaired. A table can instead be copied alone, without its garbage
//! ([`drop_garbage`]) or without its corrupt blocks ([`TableRepair`]). The copy takes the place of the original in the
//! table list, so the order of old and new rows is unchanged.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fjall::{AbstractTree, CompressionType, Keyspace, LsmError, SeqNo, Slice};
use lsm_tree::table::filter::standard_bloom::Builder as BloomFilter;
use lsm_tree::table::{Scanner, Writer};
use lsm_tree::{Cache, Checksum, InternalValue, Table};
use xxhash_rust::xxh3::Xxh3;

use super::fjall::catch_panic;
use super::fjall_files::{self, ListedTable, Replacements, TableList, Trees, table_ids, table_path};
use super::fjall_pacing::Pacer;
use super::{EngineError, Fault, Supervisor};

/// The maximum number of tables that one step of [`drop_garbage`] reads. Compactions wait for the step, and reads wait
/// while the tree is reopened after it.
const TABLES_PER_STEP: usize = 8;
/// The type of an index block in its header.
const INDEX_BLOCK: u8 = 1;

/// Writes the copies for one step of [`Engine::reclaim`](super::Engine::reclaim).
pub(super) fn drop_garbage(
    rows: &Keyspace,
    queue: &mut Vec<u64>,
    min_gain: f64,
    supervisor: &Supervisor,
) -> fjall::Result<Replacements> {
    // Where tables overlap, the newer one comes first.
    let tables: Vec<Table> = rows.tree.current_version().iter_tables().cloned().collect();
    if queue.is_empty() {
        queue.extend(tables.iter().map(Table::id));
    }
    let (mut replacements, mut pacer) = (Replacements::new(), Pacer::new(rows, Some(supervisor)));
    let mut room = supervisor(0).bytes;
    for _ in 0..TABLES_PER_STEP {
        let Some(at) = queue.pop().and_then(|id| tables.iter().position(|table| table.id() == id)) else {
            continue;
        };
        let table = &tables[at];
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
        let NeededRows { is_needed, fraction } = needed_rows(table, &newer, &older)?;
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

struct NeededRows {
    /// For each row of a table, whether a read could return something else without it.
    is_needed: Vec<bool>,
    /// The share of those rows in the table's size.
    fraction: f64,
}

fn needed_rows(table: &Table, newer: &[&Table], older: &[&Table]) -> lsm_tree::Result<NeededRows> {
    let (mut is_needed, mut needed_bytes, mut all_bytes) = (Vec::new(), 0, 0);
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
    /// Reads every table, and finds those that are missing or do not match their checksum.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if a read fails. [`Fault::Corrupt`] proves damage that this type cannot repair.
    pub fn find(database: &Path) -> Result<Self, EngineError> {
        let find = || {
            let Trees { names, rows } = Trees::read(database)?;
            if !corrupt_tables(&names)?.is_empty() {
                return Err(fjall_files::corrupt(&names.tree, "a table is corrupt"));
            }
            Ok(Self { corrupt: corrupt_tables(&rows)?, list: rows, replacements: Replacements::new() })
        };
        find().map_err(|error| EngineError::io("fjall", "verify its tables", &error))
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
            // An earlier attempt may have left copies.
            let first_id = self.list.tables().map(|table| table.id + 1).max().unwrap_or(0);
            let tables = self.list.tree.join("tables");
            fs::create_dir_all(&tables)?;
            let is_leftover =
                |file: &&PathBuf| fjall_files::file_number(file).is_some_and(|id| id >= first_id);
            fjall_files::entries(&tables)?.iter().filter(is_leftover).try_for_each(fs::remove_file)?;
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

fn corrupt_tables(list: &TableList) -> io::Result<Vec<ListedTable>> {
    let mut corrupt = Vec::new();
    for table in list.tables() {
        match file_checksum(&list.path_of(table.id)) {
            Ok(checksum) if checksum == table.checksum => {}
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => corrupt.push(table),
        }
    }
    Ok(corrupt)
}

fn file_checksum(path: &Path) -> io::Result<u128> {
    let (mut file, mut hasher) = (BufReader::with_capacity(1 << 20, File::open(path)?), Xxh3::new());
    while !file.fill_buf()?.is_empty() {
        hasher.update(file.buffer());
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
    let (mut copy, mut last) = (new_table(&list.tree, id, compression)?, None::<Slice>);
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
    let (checksum, cache) =
        (Checksum::from_raw(listed.checksum), Arc::new(Cache::with_capacity_bytes(1 << 20)));
    Table::recover(path.to_owned(), checksum, listed.base_seqno, 0, cache, None, false, false)
}

/// Converts an error that invalid bytes have caused to `None`.
fn unless_corrupt<T>(result: lsm_tree::Result<T>) -> lsm_tree::Result<Option<T>> {
    match result {
        Err(LsmError::Io(error)) if Fault::of(&error) != Fault::Corrupt => Err(error.into()),
        result => Ok(result.ok()),
    }
}
