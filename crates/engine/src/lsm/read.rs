//! Reads rows from tables, and caches only the blocks that pay for their memory.
//!
//! The library caches every block that it reads. Objects already have a cache above the store, and their blocks are in the
//! page cache, so a third copy would only displace the blocks of the tables' indexes.
//!
//! The library's cache also waits for its locks. A thread with a low priority can be preempted for hundreds of milliseconds while
//! it holds one, which would stall the reads of clients. A block whose part of the cache is locked is therefore read from its file.

use std::fs::File;
use std::sync::Arc;

use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, BlockHandle, DataBlock, IndexBlock};
use lsm_tree::{CompressionType, DescriptorTable, GlobalTableId, InternalValue, SeqNo, Table};
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};

use super::corrupt;
use super::tree::Keys;

/// The number of cached blocks, which determines how many evicted ones the cache remembers.
const ESTIMATED_BLOCKS: usize = 10_000;
/// The part of the cache for blocks that were read repeatedly.
const HOT_FRACTION: f64 = 0.8;

pub(super) type BlockCache = Cache<BlockId, Block, BlockSize>;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct BlockId {
    table: u64,
    offset: u64,
}

#[derive(Clone)]
pub(super) struct BlockSize;

impl Weighter<BlockId, Block> for BlockSize {
    fn weight(&self, _: &BlockId, block: &Block) -> u64 {
        Header::serialized_len() as u64 + u64::from(block.header.uncompressed_length)
    }
}

pub(super) fn new_block_cache(bytes: u64) -> BlockCache {
    let options = OptionsBuilder::new()
        .weight_capacity(bytes)
        .estimated_items_capacity(ESTIMATED_BLOCKS)
        .hot_allocation(HOT_FRACTION)
        .build()
        .unwrap_or_else(|_| unreachable!("both capacities are set"));
    Cache::with_options(options, BlockSize, DefaultHashBuilder::default(), DefaultLifecycle::default())
}

/// Returns `false` if the table has no row for the key with this hash. Does not read from the disk.
pub(super) fn may_contain(table: &Table, hash: u64) -> bool {
    table.pinned_filter_block.as_ref().is_none_or(|filter| filter.maybe_contains_hash(hash).unwrap_or(true))
}

#[derive(Clone, Copy)]
pub(super) struct TableReader<'a> {
    pub(super) table: &'a Table,
    pub(super) files: &'a DescriptorTable,
    pub(super) blocks: &'a BlockCache,
    /// Whether blocks of rows are cached too.
    pub(super) caches_rows: bool,
}

impl<'a> TableReader<'a> {
    pub(super) fn get(self, key: &[u8]) -> lsm_tree::Result<Option<InternalValue>> {
        let Some(&partition) = self.search(self.table.regions.tli, key, key)?.first() else {
            return Ok(None);
        };
        let Some(&block) = self.search(partition, key, key)?.first() else { return Ok(None) };
        Ok(DataBlock::new(self.block(block, BlockType::Data)?).point_read(key, SeqNo::MAX))
    }

    /// Returns the rows with `keys`, and reads their blocks on demand.
    pub(super) fn range(
        self,
        keys: Keys,
    ) -> impl DoubleEndedIterator<Item = lsm_tree::Result<InternalValue>> + use<'a> {
        let Keys { start, end } = keys.clone();
        items(self.search(self.table.regions.tli, &start, &end))
            .flat_map(move |partition| {
                items(partition.and_then(|partition| self.search(partition, &start, &end)))
            })
            .flat_map(move |block| items(block.and_then(|block| self.rows(block, &keys))))
    }

    /// Returns the entries of an index block that may have keys in `first..=last`.
    fn search(self, index: BlockHandle, first: &[u8], last: &[u8]) -> lsm_tree::Result<Vec<BlockHandle>> {
        let index = IndexBlock::new(self.block(index, BlockType::Index)?);
        let mut entries = index.iter();
        let mut found = Vec::new();
        if entries.seek(first, SeqNo::MAX) {
            for entry in entries {
                let entry = entry.materialize(index.as_slice());
                let is_last = **entry.end_key() >= *last;
                found.push(entry.into_inner());
                if is_last {
                    break;
                }
            }
        }
        Ok(found)
    }

    fn rows(self, block: BlockHandle, keys: &Keys) -> lsm_tree::Result<Vec<InternalValue>> {
        let block = DataBlock::new(self.block(block, BlockType::Data)?);
        let mut rows = block.iter();
        // The result only tells whether that key exists.
        rows.seek(&keys.start);
        Ok(rows
            .map(|row| row.materialize(block.as_slice()))
            .take_while(|row| row.key.user_key < keys.end)
            .collect())
    }

    fn block(self, handle: BlockHandle, kind: BlockType) -> lsm_tree::Result<Block> {
        let table = self.table;
        let id = GlobalTableId::from((0, table.id()));
        let is_cached = self.caches_rows || kind == BlockType::Index;
        let block_id = BlockId { table: table.id(), offset: *handle.offset() };
        if is_cached && let Ok(Some(block)) = self.blocks.try_get(&block_id) {
            return Ok(block);
        }
        let file = if let Some(file) = self.files.access_for_table(&id) {
            file
        } else {
            let file = Arc::new(File::open(&*table.path)?);
            self.files.insert_for_table(id, Arc::clone(&file));
            file
        };
        let compression = if kind == BlockType::Data {
            table.metadata.data_block_compression
        } else {
            CompressionType::None
        };
        let block = Block::from_file(&file, handle, compression)?;
        if block.header.block_type != kind {
            return Err(corrupt(&table.path, "a block has the wrong type").into());
        }
        if is_cached {
            let _ = self.blocks.try_insert(block_id, block.clone());
        }
        Ok(block)
    }
}

/// Returns the items of a successful read, or else its error.
fn items<T>(read: lsm_tree::Result<Vec<T>>) -> impl DoubleEndedIterator<Item = lsm_tree::Result<T>> {
    let (items, error) = match read {
        Ok(items) => (items, None),
        Err(error) => (Vec::new(), Some(error)),
    };
    items.into_iter().map(Ok).chain(error.map(Err))
}
