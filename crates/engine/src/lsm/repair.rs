//! Finds corrupt tables, and replaces them with copies of their intact blocks.
//!
//! A copy takes the place of the original in the table list, so the order of old and new rows is unchanged.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::ops::Bound;
use std::path::{Path, PathBuf};

use lsm_tree::table::Scanner;
use lsm_tree::{CompressionType, Error, Slice, Table};
use xxhash_rust::xxh3::Xxh3;

use super::NAME;
use super::list::{ListedTable, TableList};
use super::table::{self, TableOpener, TableWriter};
use super::{catch_panic, corrupt, fault};
use crate::{EngineError, Fault};

/// The type of an index block in its header.
const INDEX_BLOCK: u8 = 1;

/// An inclusive range of keys in which a repair has dropped rows. Such a key is absent, or has an earlier value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostKeys {
    pub first: Vec<u8>,
    pub last: Vec<u8>,
}

/// The unreadable rows of a table between two intact ones. A key is `None` if the gap reaches that end of the table.
struct Gap {
    after: Option<Slice>,
    before: Option<Slice>,
}

/// The repair of the corrupt tables of a closed engine. No row changes before [`Self::commit`].
#[derive(Debug)]
pub struct TableRepair {
    engine: PathBuf,
    list: TableList,
    corrupt: Vec<ListedTable>,
    copies: BTreeMap<u64, Option<ListedTable>>,
}

impl TableRepair {
    /// Finds the tables that are missing or do not match their checksum, and deletes the files that an interrupted
    /// operation has left.
    ///
    /// Reads the tables whose IDs are in `suspects` first, and all tables only if none of those is corrupt.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if a read fails. [`Fault::Corrupt`] proves damage that this type cannot repair.
    pub fn find(engine: &Path, suspects: &[u64]) -> Result<Self, EngineError> {
        let list = TableList::recover(engine).map_err(verification_error)?;
        let suspects = list.tables().into_iter().filter(|table| suspects.contains(&table.id));
        let checksum_of = |path: &Path| device_checksum(path, |_| Ok(()));
        let mut corrupt = corrupt_among(engine, suspects, checksum_of)?;
        if corrupt.is_empty() {
            corrupt = corrupt_among(engine, list.tables(), checksum_of)?;
        }
        Ok(Self { engine: engine.to_owned(), list, corrupt, copies: BTreeMap::new() })
    }

    /// Returns the files of the corrupt tables. Their copies need at most as much space.
    pub fn files(&self) -> impl Iterator<Item = PathBuf> {
        self.corrupt.iter().map(|table| table::path(&self.engine, table.id))
    }

    /// Copies the intact blocks of the corrupt tables, and returns the keys that the other blocks may have held.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if a read or a write fails.
    pub fn copy_intact_rows(&mut self) -> Result<Vec<LostKeys>, EngineError> {
        let mut lost = Vec::new();
        for (id, original) in (self.list.next_table_id()..).zip(&self.corrupt) {
            let mut gaps = Vec::new();
            let copy = catch_panic("repair a table", || salvage(&self.engine, *original, id, &mut gaps))?;
            self.copies.insert(original.id, copy.inspect(table::keep).as_ref().map(table::listed));
            for span in self.list.spans().filter(|span| span.table == *original) {
                for Gap { after, before } in &gaps {
                    let first = after.as_ref().map_or(&span.keys.start, |key| key.max(&span.keys.start));
                    let last = before.as_ref().map_or(&span.keys.end, |key| key.min(&span.keys.end));
                    if first <= last {
                        lost.push(LostKeys { first: first.to_vec(), last: last.to_vec() });
                    }
                }
            }
        }
        Ok(lost)
    }

    /// Replaces the corrupt tables with their copies. The next open deletes the originals.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if a write fails. Either all tables were replaced, or none.
    pub fn commit(mut self) -> Result<(), EngineError> {
        self.list.replace_tables(&self.copies);
        self.list.write(&self.engine).map_err(|error| EngineError::io(NAME, "repair a table", &error))
    }
}

/// Reads the tables of an engine from the device, and verifies their checksums. The engine may be open.
///
/// Calls `on_read` with the size of each read in bytes, so that the caller can throttle or stop the check.
///
/// # Errors
///
/// Returns [`EngineError`] as soon as a table is unreadable or corrupt, or `on_read` fails.
pub fn verify_tables(
    engine: &Path,
    mut on_read: impl FnMut(usize) -> io::Result<()>,
) -> Result<(), EngineError> {
    let listed = || TableList::read(engine).map(|list| list.tables()).map_err(verification_error);
    for table in listed()? {
        let is_intact =
            corrupt_among(engine, [table], |path| device_checksum(path, &mut on_read))?.is_empty();
        // A concurrent compaction deletes the tables that it replaces.
        if !is_intact && listed()?.contains(&table) {
            return Err(verification_error(corrupt(&table::path(engine, table.id), "the table is corrupt")));
        }
    }
    Ok(())
}

/// Reads the tables of an engine, which may be open, and returns the suspects for [`TableRepair::find`].
///
/// Calls `on_read` like [`verify_tables`], but does not drop cached pages. Damage that the page cache hides has not failed
/// any read yet.
///
/// # Errors
///
/// Returns [`EngineError`] if a read fails, if the table list is corrupt, or as soon as `on_read` fails.
pub fn suspect_tables(
    engine: &Path,
    mut on_read: impl FnMut(usize) -> io::Result<()>,
) -> Result<Vec<u64>, EngineError> {
    let list = TableList::read(engine).map_err(verification_error)?;
    let corrupt =
        corrupt_among(engine, list.tables(), |path| file_checksum(File::open(path)?, &mut on_read))?;
    Ok(corrupt.iter().map(|table| table.id).collect())
}

#[expect(clippy::needless_pass_by_value, reason = "this is an argument of `map_err`")]
fn verification_error(error: io::Error) -> EngineError {
    EngineError::io(NAME, "verify its tables", &error)
}

fn corrupt_among(
    engine: &Path,
    tables: impl IntoIterator<Item = ListedTable>,
    mut checksum_of: impl FnMut(&Path) -> io::Result<u128>,
) -> Result<Vec<ListedTable>, EngineError> {
    let mut corrupt = Vec::new();
    for table in tables {
        match checksum_of(&table::path(engine, table.id)) {
            Ok(checksum) if checksum == table.checksum => {}
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(verification_error(error)),
            _ => corrupt.push(table),
        }
    }
    Ok(corrupt)
}

fn device_checksum(path: &Path, on_read: impl FnMut(usize) -> io::Result<()>) -> io::Result<u128> {
    let file = File::open(path)?;
    // The page cache may still have bytes that the device has lost.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    file_checksum(file, on_read)
}

/// Returns the checksum of a file, and calls `on_read` with the size of each read.
pub(super) fn file_checksum(
    file: File,
    mut on_read: impl FnMut(usize) -> io::Result<()>,
) -> io::Result<u128> {
    // Readahead would keep the device busy while `on_read` pauses.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random);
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
    engine: &Path,
    listed: ListedTable,
    id: u64,
    lost: &mut Vec<Gap>,
) -> lsm_tree::Result<Option<Table>> {
    let path = table::path(engine, listed.id);
    let opener = TableOpener::new(engine, 1 << 20);
    let table = unless_corrupt(opener.open_for_scan(listed))?;
    let scan = |compression| Scanner::new(&path, usize::MAX, compression, 0);
    let compression = match &table {
        Some(table) => table.metadata.data_block_compression,
        None => unless_corrupt(scan(CompressionType::Lz4))?
            .map_or(CompressionType::None, |_| CompressionType::Lz4),
    };
    let mut copy = TableWriter::new(engine, id, compression)?;
    let mut last = None::<Slice>;
    for row in unless_corrupt(scan(compression))?.into_iter().flatten() {
        // The first intact block that holds no rows is part of the index, which is not compressed.
        if let Err(Error::InvalidTag(("BlockType", INDEX_BLOCK)) | Error::Decompress(_)) = row
            && table.is_none()
        {
            return copy.finish(&opener);
        }
        let Some(row) = unless_corrupt(row)? else { break };
        last = Some(row.key.user_key.clone());
        copy.write(row)?;
    }
    let Some(table) = table else {
        lost.push(Gap { after: last, before: None });
        return copy.finish(&opener);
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
            lost.push(Gap { after: last, before: Some(row.key.user_key.clone()) });
        }
        last = Some(row.key.user_key.clone());
        copy.write(row)?;
    }
    if last.as_ref() != Some(table.metadata.key_range.max()) {
        lost.push(Gap { after: last, before: None });
    }
    copy.finish(&opener)
}

/// Converts an error that invalid bytes have caused to `None`.
fn unless_corrupt<T>(result: lsm_tree::Result<T>) -> lsm_tree::Result<Option<T>> {
    match result {
        Err(error) if fault(&error) != Fault::Corrupt => Err(error),
        result => Ok(result.ok()),
    }
}
