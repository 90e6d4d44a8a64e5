//! Reads the engine's keys in the background, for the filters (`filter.rs`).
//!
//! A start that read all rows first would take half a minute for ten million of them. So a store whose engine proves itself
//! opens at once, and the checkpointer reads the keys while it has nothing else to do.

use crate::batch::{Namespace, RowKey};
use crate::buffer::Buffer;
use crate::engine::{Engine, EngineError};
use crate::filter::KeyFilters;
use crate::rows;

/// How many rows are read at once.
const ROWS_PER_BATCH: usize = 4_096;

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

    /// Reads the next keys. Returns whether there are more.
    pub(crate) fn read_batch(&mut self, engine: &dyn Engine) -> Result<bool, EngineError> {
        let (mut remaining, mut next) = (ROWS_PER_BATCH, None);
        engine.range(&self.next, None, &mut |key, header| {
            if remaining == 0 {
                next = Some(key.to_vec());
                return false;
            }
            remaining -= 1;
            match RowKey::from_engine_key(key) {
                Some(name) => {
                    let is_chunked = rows::read_header(key, &header).is_ok_and(|(_, is_chunked)| is_chunked);
                    self.filters.add(name.filter_hash(), is_chunked);
                }
                // Neither data nor hints: skip what is between them.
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
