//! Bloom filters of the keys in the engine.
//!
//! The first write of a key must establish that there is no version to merge with. Looking up an absent key
//! is the engine's slowest lookup, because none of the pages involved are cached. An in-memory filter
//! therefore tracks all keys that are or were in the engine. It uses 12 bits per key and has a false positive
//! rate of about 1 in 200. A false positive costs only the engine lookup.
//!
//! The filter is never persisted. It is built after every open by scanning the engine's keys, in the
//! background unless the open has already scanned them. Until then, every lookup queries the engine. Keys
//! committed in the meantime are added immediately, so the filter is never stale. Deleted keys stay in the
//! filter until it is rebuilt, which happens when its key count has doubled.
//!
//! All bits of a key are in one 64-byte block, so a lookup costs one cache miss (Putze, Sanders and Singler,
//! 2007). When the filter is full, a larger layer is added.

use gramme_engine::{Engine, EngineError};

use crate::batch::{Namespace, RowKey};
use crate::buffer::Buffer;
use crate::rows;

const WORDS_PER_BLOCK: usize = 8;
const BITS_PER_KEY: u64 = 12;
const HASHES_PER_KEY: u32 = 6;
/// The number of keys by which a Bloom filter must exceed twice its initial key count before it is rebuilt.
const MIN_REBUILD_KEYS: u64 = 1 << 20;
/// The key capacity of a filter's first layer. Each further layer is four times as large.
const FIRST_LAYER_KEYS: u64 = 4_096;
/// The number of rows read in one step of a filter rebuild.
const ROWS_PER_BATCH: usize = 4_096;

#[derive(Clone, Debug)]
struct Layer {
    blocks: Vec<[u64; WORDS_PER_BLOCK]>,
    /// The number of additional keys that fit in this layer of the Bloom filter.
    remaining: u64,
}

/// The current Bloom filters of the store's keys, and the state of a rebuild in progress.
#[derive(Debug, Default)]
pub(crate) struct Filters {
    /// The Bloom filters of stored keys that lookups currently use. `None` until the first key scan
    /// completes.
    current: Option<KeyFilters>,
    /// The Bloom filters that collect the keys committed while the filters are being rebuilt.
    next: Option<KeyFilters>,
    /// The number of keys in the current Bloom filter when it was built, used to decide when to rebuild it.
    keys_at_build: u64,
}

/// Bloom filters of the keys in the buffer and the engine. They may also contain deleted keys.
#[derive(Debug, Default)]
pub(crate) struct KeyFilters {
    pub(crate) keys: Filter,
    /// The Bloom filter of the keys whose values the storage engine stores in chunks.
    pub(crate) chunked: Filter,
}

impl KeyFilters {
    pub(crate) fn with_capacity(keys: u64) -> Self {
        Self { keys: Filter::with_capacity(keys), chunked: Filter::default() }
    }

    pub(crate) fn add(&mut self, hash: u64, is_chunked: bool) {
        self.keys.insert(hash);
        if is_chunked {
            self.chunked.insert(hash);
        }
    }
}

impl Filters {
    pub(crate) fn may_contain(&self, hash: u64) -> bool {
        self.current.as_ref().is_none_or(|filters| filters.keys.may_contain(hash))
    }

    /// Returns a copy of the filter of chunked keys, or `None` if any key may be chunked.
    pub(crate) fn chunked(&self) -> Option<Filter> {
        self.current.as_ref().map(|filters| filters.chunked.clone())
    }

    pub(crate) fn insert(&mut self, hash: u64) {
        for filters in self.current.iter_mut().chain(&mut self.next) {
            filters.keys.insert(hash);
        }
    }

    pub(crate) fn insert_chunked(&mut self, hash: u64) {
        for filters in self.current.iter_mut().chain(&mut self.next) {
            filters.chunked.insert(hash);
        }
    }

    /// Returns `true` if there is no Bloom filter yet, or its key count has more than doubled, by a fixed
    /// margin, since it was built.
    pub(crate) fn needs_rebuild(&self) -> bool {
        self.current
            .as_ref()
            .is_none_or(|filters| filters.keys.len() > 2 * self.keys_at_build + MIN_REBUILD_KEYS)
    }

    /// Starts rebuilding the Bloom filters of stored keys. `buffered` yields the hashes of buffered keys,
    /// which the engine scan may miss.
    pub(crate) fn start_rebuild(&mut self, buffered: impl Iterator<Item = u64>) {
        let next = self.next.insert(KeyFilters::default());
        for hash in buffered {
            next.keys.insert(hash);
        }
    }

    /// Installs filters that were built from a scan of all engine keys.
    ///
    /// If other threads already use the store, [`Self::start_rebuild`] must have been called before the scan.
    pub(crate) fn finish_rebuild(&mut self, mut rebuilt: KeyFilters) {
        if let Some(next) = self.next.take() {
            rebuilt.keys.layers.extend(next.keys.layers);
            rebuilt.chunked.layers.extend(next.chunked.layers);
        }
        self.keys_at_build = rebuilt.keys.len();
        self.current = Some(rebuilt);
    }
}

/// A scalable blocked Bloom filter of 64-bit hashes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Filter {
    layers: Vec<Layer>,
}

impl Filter {
    /// Creates a filter sized for `keys` keys plus 50% headroom.
    pub(crate) fn with_capacity(keys: u64) -> Self {
        Self { layers: vec![Layer::new((keys + keys / 2).max(FIRST_LAYER_KEYS))] }
    }

    /// Returns `true` if `hash` may have been inserted.
    pub(crate) fn may_contain(&self, hash: u64) -> bool {
        self.layers.iter().any(|layer| layer.may_contain(hash))
    }

    /// Returns the approximate number of hashes inserted into the Bloom filter.
    fn len(&self) -> u64 {
        self.layers.iter().map(|layer| layer.capacity().saturating_sub(layer.remaining)).sum()
    }

    pub(crate) fn insert(&mut self, hash: u64) {
        if self.may_contain(hash) {
            return;
        }
        match self.layers.last_mut() {
            Some(layer) if layer.remaining > 0 => layer.insert(hash),
            last => {
                let keys = last.map_or(FIRST_LAYER_KEYS, |layer| 4 * layer.capacity());
                let mut layer = Layer::new(keys);
                layer.insert(hash);
                self.layers.push(layer);
            }
        }
    }
}

impl Layer {
    fn new(keys: u64) -> Self {
        let blocks = (keys * BITS_PER_KEY).div_ceil(64 * WORDS_PER_BLOCK as u64);
        Self { blocks: vec![[0; WORDS_PER_BLOCK]; blocks as usize], remaining: keys }
    }

    const fn capacity(&self) -> u64 {
        self.blocks.len() as u64 * 64 * WORDS_PER_BLOCK as u64 / BITS_PER_KEY
    }

    fn block_of(&self, mixed: u64) -> usize {
        (((mixed >> 32) * self.blocks.len() as u64) >> 32) as usize
    }

    fn may_contain(&self, hash: u64) -> bool {
        let mixed = mix(hash);
        let block = &self.blocks[self.block_of(mixed)];
        bits(mixed).all(|(word, bit)| block[word] & bit != 0)
    }

    fn insert(&mut self, hash: u64) {
        let mixed = mix(hash);
        let at = self.block_of(mixed);
        let block = &mut self.blocks[at];
        for (word, bit) in bits(mixed) {
            block[word] |= bit;
        }
        self.remaining -= 1;
    }
}

/// Returns the bits of a block that represent a hash, as (word index, mask). Nine bits of a second hash
/// select each bit.
fn bits(mixed: u64) -> impl Iterator<Item = (usize, u64)> {
    let second_hash = mix(mixed ^ 0x9e37_79b9_7f4a_7c15);
    (0..HASHES_PER_KEY).map(move |number| {
        let at = second_hash >> (9 * number) & 511;
        ((at >> 6) as usize, 1 << (at & 63))
    })
}

/// Mixes the bits of `x` with the splitmix64 finalizer.
const fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// An incremental background scan of the engine's keys that builds the Bloom filters.
///
/// Reading all rows at startup would take half a minute for ten million rows. A store whose engine verifies
/// its own checksums therefore opens immediately, and the checkpointer scans the keys while it is idle.
#[derive(Debug)]
pub(crate) struct FilterBuilder {
    filters: KeyFilters,
    next: Vec<u8>,
}

impl FilterBuilder {
    pub(crate) fn start(buffer: &mut Buffer) -> Self {
        buffer.start_filter_rebuild();
        let keys = buffer.partitions.values().map(|state| state.total.count).sum();
        Self { filters: KeyFilters::with_capacity(keys), next: rows::namespace_prefix(Namespace::Data) }
    }

    /// Adds the next batch of keys to the filters. Returns `true` if more keys remain.
    pub(crate) fn read_batch(&mut self, engine: &dyn Engine) -> Result<bool, EngineError> {
        let mut remaining = ROWS_PER_BATCH;
        let mut next = None;
        engine.range(&self.next, None, &mut |key, header| {
            if remaining == 0 {
                next = Some(key.to_vec());
                return false;
            }
            remaining -= 1;
            match RowKey::from_engine_key(key).and_then(|name| name.filter_hash()) {
                Some(hash) => {
                    let is_chunked = rows::read_header(key, &header).is_ok_and(|(_, is_chunked)| is_chunked);
                    self.filters.add(hash, is_chunked);
                }
                // Skip the rows between the data and the hints, and those after the hints.
                None => {
                    next = Some(rows::hint_prefix().to_vec()).filter(|hints| key < &hints[..]);
                    return false;
                }
            }
            true
        })?;
        let has_more = next.is_some();
        self.next = next.unwrap_or_default();
        Ok(has_more)
    }

    pub(crate) fn finish(self, buffer: &mut Buffer) {
        buffer.filters.finish_rebuild(self.filters);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_has_no_false_negatives_and_few_false_positives() {
        for filter in [Filter::with_capacity(50_000), Filter::default()] {
            let mut filter = filter;
            assert!(!filter.may_contain(7));
            for key in 0..50_000 {
                filter.insert(mix(key));
            }
            assert!((0..50_000).all(|key| filter.may_contain(mix(key))));
            let false_positives = (50_000..150_000).filter(|key| filter.may_contain(mix(*key))).count();
            assert!(false_positives < 2_000, "{false_positives} false positives in 100,000");
        }
    }
}
