//! Writes, opens and deletes table files. These are undocumented interfaces of `lsm-tree`, whose version is therefore pinned.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Buf;
use gramme_log::raw::{free_gradually, private_options};
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::filter::BloomConstructionPolicy;
use lsm_tree::table::{Block, BlockHandle, DataBlock, IndexBlock, Writer};
use lsm_tree::{BoxedIterator, Cache, Checksum, CompressionType, DescriptorTable, InternalValue, Table};
use xxhash_rust::xxh3::xxh3_128;

use super::corrupt;
use super::list::ListedTable;
use super::read::{BlockCache, new_block_cache};
use super::repair::file_checksum;
use super::tree::Keys;
use crate::Supervisor;

/// The size of the rows after which a block ends.
pub(super) const BLOCK_BYTES: u64 = 4 << 10;
/// The size of a table's Bloom filter, which stays in memory. It has 0.05 % false positives, and a read consults one per run.
const FILTER_BITS_PER_KEY: f32 = 16.0;
/// The size below which a value barely shrinks if it is compressed alone.
const MIN_COMPRESSIBLE_BYTES: usize = 128;
/// The size of the rows between two measurements of a new table, and between two pauses.
const STEP_BYTES: u64 = 256 << 10;
/// The number of bytes by which a table may grow before it is synced.
const BYTES_PER_SYNC: u64 = 1 << 20;
/// The ratio of sleep time to work time for background work that is not urgent.
const SLEEP_FACTOR: u32 = 3;
/// The longest sleep. A step can take arbitrarily long if the disk or the process stalls.
const MAX_SLEEP: Duration = Duration::from_millis(50);

pub(super) fn directory(engine: &Path) -> PathBuf {
    engine.join("tables")
}

pub(super) fn path(engine: &Path, id: u64) -> PathBuf {
    directory(engine).join(id.to_string())
}

pub(super) fn listed(table: &Table) -> ListedTable {
    ListedTable { id: table.id(), checksum: table.checksum().into_u128() }
}

/// Returns the size of a table, without its short trailer.
pub(super) fn file_bytes(table: &Table) -> u64 {
    *table.regions.metadata.offset() + u64::from(table.regions.metadata.size())
}

pub(super) fn row_bytes(row: &InternalValue) -> u64 {
    (row.key.user_key.len() + row.value.len()) as u64
}

/// Estimates the space that a row takes in `table`.
pub(super) fn stored_bytes(table: &Table, row: &InternalValue) -> u64 {
    if table.metadata.data_block_compression == CompressionType::None
        || row.value.len() < MIN_COMPRESSIBLE_BYTES
    {
        return row_bytes(row);
    }
    (row.key.user_key.len() + lz4_flex::block::compress(&row.value).len()) as u64
}

/// Keeps the file of a new table when the table is dropped.
pub(super) fn keep(table: &Table) {
    table.is_deleted.store(false, Ordering::Release);
}

/// Deletes the file of a table. If a reader still uses it, that reader deletes it.
pub(super) fn delete(table: Table) {
    let file = private_options().open(&*table.path);
    let directory = table.path.with_file_name("");
    table.is_deleted.store(true, Ordering::Release);
    drop(table);
    // After an error, closing the file frees the rest.
    let _ = file.and_then(|file| free_gradually(&directory, &file));
}

/// Opens the tables of one engine, which share their caches of blocks and open files.
pub(super) struct TableOpener {
    engine: PathBuf,
    pub(super) blocks: Arc<BlockCache>,
    /// The library's cache, which has no capacity.
    no_blocks: Arc<Cache>,
    pub(super) files: Arc<DescriptorTable>,
}

impl TableOpener {
    pub(super) fn new(engine: &Path, cache_bytes: u64) -> Self {
        Self {
            engine: engine.to_owned(),
            blocks: Arc::new(new_block_cache(cache_bytes)),
            no_blocks: Arc::new(Cache::with_capacity_bytes(0)),
            files: Arc::new(DescriptorTable::new(crate::max_engine_files() as usize)),
        }
    }

    pub(super) fn open(&self, table: ListedTable) -> lsm_tree::Result<Table> {
        self.open_with(table, Some(Arc::clone(&self.files)))
    }

    /// Opens a table without reading its filter.
    pub(super) fn open_for_scan(&self, table: ListedTable) -> lsm_tree::Result<Table> {
        self.open_with(table, None)
    }

    /// Reads rows without displacing the blocks that clients use, and with a descriptor that has its own readahead.
    pub(super) fn read_uncached(&self, table: &Table, keys: Keys) -> BoxedIterator<'static> {
        match self.open_for_scan(listed(table)) {
            Ok(table) => Box::new(table.range(keys)),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }

    fn open_with(
        &self,
        ListedTable { id, checksum }: ListedTable,
        files: Option<Arc<DescriptorTable>>,
    ) -> lsm_tree::Result<Table> {
        let path = path(&self.engine, id);
        check_trailer(&path)?;
        // A table with its own descriptor is only scanned.
        let keeps_filter = files.is_some();
        let table = Table::recover(
            path,
            Checksum::from_raw(checksum),
            0,
            0,
            Arc::clone(&self.no_blocks),
            files,
            keeps_filter,
            false,
        )?;
        if table.id() != id {
            return Err(corrupt(&table.path, "the file holds another table").into());
        }
        Ok(table)
    }
}

/// Verifies the table of contents at the end of a table, whose offsets and lengths the library uses before it verifies them.
///
/// ```text
/// contents | magic and versions (6) | u128 XXH3 of the contents | u64 their offset | u64 their length
/// ```
fn check_trailer(table: &Path) -> io::Result<()> {
    const TRAILER_BYTES: usize = 38;
    const MAX_TAIL_BYTES: u64 = 1 << 10;
    let file = File::open(table)?;
    let length = file.metadata()?.len();
    let start = length.saturating_sub(MAX_TAIL_BYTES);
    let mut tail = vec![0; (length - start) as usize];
    file.read_exact_at(&mut tail, start)?;
    let is_intact = tail.split_last_chunk::<TRAILER_BYTES>().is_some_and(|(before, trailer)| {
        let mut trailer = &trailer[6..];
        let checksum = trailer.get_u128_le();
        let offset = trailer.get_u64_le();
        offset.checked_sub(start).and_then(|at| before.get(at as usize..)).map(xxh3_128) == Some(checksum)
    });
    if is_intact { Ok(()) } else { Err(corrupt(table, "the table's trailer is corrupt")) }
}

/// Returns the row at approximately `offset` in the file, or `None` if no block of rows is there.
pub(super) fn row_at(table: &Table, offset: u64) -> lsm_tree::Result<Option<InternalValue>> {
    let file = File::open(&*table.path)?;
    let Some(handle) = block_at(&file, table, offset)? else { return Ok(None) };
    let block = DataBlock::new(Block::from_file(&file, handle, table.metadata.data_block_compression)?);
    let rows: Vec<InternalValue> = block.iter().map(|row| row.materialize(block.as_slice())).collect();
    let mut ends = Vec::new();
    let mut total = 0;
    for row in &rows {
        total += stored_bytes(table, row);
        ends.push(total);
    }
    let position = total * (offset - *handle.offset()) / u64::from(handle.size());
    Ok(rows.into_iter().nth(ends.partition_point(|end| *end <= position)))
}

/// Searches the partitions of a table's index for the block that contains `offset`.
fn block_at(file: &File, table: &Table, offset: u64) -> lsm_tree::Result<Option<BlockHandle>> {
    let partitions = read_index(file, table.regions.tli)?;
    let mut candidates = &partitions[..];
    while let Some(partition) = candidates.get(candidates.len() / 2) {
        let blocks = read_index(file, *partition)?;
        match blocks.iter().find(|block| offset < *block.offset() + u64::from(block.size())) {
            Some(block) if *block.offset() <= offset => return Ok(Some(*block)),
            Some(_) => candidates = &candidates[..candidates.len() / 2],
            None => candidates = &candidates[candidates.len() / 2 + 1..],
        }
    }
    Ok(None)
}

fn read_index(file: &File, handle: BlockHandle) -> lsm_tree::Result<Vec<BlockHandle>> {
    let block = IndexBlock::new(Block::from_file(file, handle, CompressionType::None)?);
    Ok(block.iter().map(|entry| entry.materialize(block.as_slice()).into_inner()).collect())
}

/// Writes one table, and deletes it unless it is finished.
///
/// The library syncs a table only when it is complete, and the commit log's next sync would wait behind all of it. The file
/// is therefore synced in small steps, like with RocksDB's `bytes_per_sync`.
pub(super) struct TableWriter {
    writer: Writer,
    file: File,
    unfinished: Unfinished,
    measured_bytes: u64,
    /// The size of the rows that were written since the file was measured.
    step_bytes: u64,
    synced_bytes: u64,
}

/// Deletes a file when dropped. If that fails, the next open of the engine deletes it.
struct Unfinished(Option<PathBuf>);

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            let _ = fs::remove_file(path);
        }
    }
}

impl TableWriter {
    pub(super) fn new(engine: &Path, id: u64, compression: CompressionType) -> lsm_tree::Result<Self> {
        let path = path(engine, id);
        let writer = Writer::new(path.clone(), id, 0)?
            .use_data_block_size(BLOCK_BYTES as u32)
            .use_data_block_compression(compression)
            .use_bloom_policy(BloomConstructionPolicy::BitsPerKey(FILTER_BITS_PER_KEY))
            // A whole index would make every miss of the cache expensive.
            .use_partitioned_index();
        let unfinished = Unfinished(Some(path.clone()));
        Ok(Self {
            writer,
            file: File::open(path)?,
            unfinished,
            measured_bytes: 0,
            step_bytes: 0,
            synced_bytes: 0,
        })
    }

    /// Returns the approximate size of the table so far.
    pub(super) const fn bytes(&self) -> u64 {
        self.measured_bytes + self.step_bytes
    }

    /// Appends a row, whose key must be greater than all earlier ones.
    pub(super) fn write(&mut self, mut row: InternalValue) -> lsm_tree::Result<()> {
        // The order of the runs determines which row is the newest.
        row.key.seqno = 0;
        self.step_bytes += row_bytes(&row);
        self.writer.write(row)?;
        if self.step_bytes >= STEP_BYTES {
            self.step_bytes = 0;
            self.measured_bytes = self.file.metadata()?.len();
        }
        if self.measured_bytes >= self.synced_bytes + BYTES_PER_SYNC {
            self.file.sync_data()?;
            self.synced_bytes = self.measured_bytes;
        }
        Ok(())
    }

    /// Syncs and opens the table. Returns `None` if it has no rows. Until [`keep`], dropping the table deletes its file.
    pub(super) fn finish(mut self, opener: &TableOpener) -> lsm_tree::Result<Option<Table>> {
        let Some((id, _)) = self.writer.finish()? else { return Ok(None) };
        // The library's checksum is wrong after a short write, because it counts the bytes that it writes again twice.
        let checksum = file_checksum(self.file, |_| Ok(()))?;
        let table = opener.open(ListedTable { id, checksum })?;
        table.is_deleted.store(true, Ordering::Release);
        self.unfinished.0 = None;
        Ok(Some(table))
    }
}

/// Spreads background work over time, and ends it if its supervisor allows no more.
pub(super) struct Pacer<'a> {
    supervisor: &'a Supervisor,
    step_end: u64,
    step_started_at: Instant,
}

impl<'a> Pacer<'a> {
    pub(super) fn new(supervisor: &'a Supervisor) -> Self {
        Self { supervisor, step_end: STEP_BYTES, step_started_at: Instant::now() }
    }

    /// Records that `done_bytes` have been processed in total, into a table of `unfinished_bytes`.
    pub(super) fn advance(&mut self, done_bytes: u64, unfinished_bytes: u64) -> io::Result<()> {
        if done_bytes < self.step_end {
            return Ok(());
        }
        let allowance = (self.supervisor)(unfinished_bytes);
        if allowance.bytes == 0 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if !allowance.is_urgent {
            std::thread::sleep(MAX_SLEEP.min(self.step_started_at.elapsed() * SLEEP_FACTOR));
        }
        self.step_end = done_bytes + STEP_BYTES;
        self.step_started_at = Instant::now();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_synced_while_it_is_written_and_deleted_unless_kept() {
        let engine = tempfile::tempdir().expect("a directory");
        fs::create_dir(directory(engine.path())).expect("a directory");
        for is_finished in [false, true] {
            let mut writer = TableWriter::new(engine.path(), 1, CompressionType::None).expect("a table");
            for key in 0..64_u8 {
                let row =
                    InternalValue::from_components([key], vec![0; 64 << 10], 0, lsm_tree::ValueType::Value);
                writer.write(row).expect("a write");
            }
            assert!(writer.synced_bytes > 2 * BYTES_PER_SYNC);
            if is_finished {
                writer.finish(&TableOpener::new(engine.path(), 0)).expect("a table");
            } else {
                drop(writer);
            }
            assert!(!path(engine.path(), 1).exists());
        }
    }
}
