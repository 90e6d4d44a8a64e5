//! Reads the engine's keys in the background, for the filters (`filter.rs`).
//!
//! A start that read all rows first would take half a minute for ten million of them. So a store whose engine proves itself
//! opens at once, and the checkpointer reads the keys while it has nothing else to do.

use crate::batch::{Name, Space};
use crate::buffer::Buffer;
use crate::engine::{Engine, EngineError};
use crate::filter::Keys;
use crate::rows;

/// How many rows are read at once.
const ROWS: usize = 4_096;

#[derive(Debug)]
pub(crate) struct KeyScan {
    found: Keys,
    next: Vec<u8>,
}

impl KeyScan {
    pub(crate) fn begin(buffer: &mut Buffer) -> Self {
        buffer.begin_filters();
        let keys = buffer.partitions.values().map(|state| state.total.count).sum();
        Self { found: Keys::for_keys(keys), next: rows::space_prefix(Space::Data) }
    }

    /// Reads the next keys. Returns whether there are more.
    pub(crate) fn read_some(&mut self, engine: &dyn Engine) -> Result<bool, EngineError> {
        let (mut left, mut next) = (ROWS, None);
        engine.range(&self.next, None, &mut |key, head| {
            if left == 0 {
                next = Some(key.to_vec());
                return false;
            }
            left -= 1;
            match Name::of_key(key) {
                Some(name) => {
                    let is_chunked = rows::read_head(key, &head).is_ok_and(|(_, is_chunked)| is_chunked);
                    self.found.add(name.filter_hash(), is_chunked);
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

    pub(crate) fn end(self, buffer: &mut Buffer) {
        buffer.filters.complete(self.found);
    }
}
