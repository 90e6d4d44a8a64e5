//! Log references, which keep the commit log from repeating the unchanged part of a large row.
//!
//! A write to a large collection changes a few kB of a row of hundreds of kB. The log then stores the changed
//! bytes, and a reference to a range of the key's previous row. The committer finds the range by comparing the
//! rows, so callers need not describe them. The buffer and the engine always hold whole rows.
//!
//! A reference may refer only to a row that was written after the last checkpoint froze the buffer. Replay
//! starts at such a point, so it always includes that row, regardless of segment boundaries. The row is also
//! still in the active memtable, both when the reference is written and when it is replayed, so neither needs
//! extra memory. The committer freezes the buffer itself, and encodes again any batches that are then waiting.
//!
//! A reference includes a checksum of the whole row. If it cannot be resolved, that batch is
//! corrupt. The checksum is not a CRC-32, because an encoded object ends with its own CRC-32, which gives
//! all valid objects the same one.

use std::ops::Range;

use bytes::Bytes;
use foldhash::HashMap;
use memchr::memmem;

use crate::batch::{BatchOp, RowKey, WriteBatch};
use crate::buffer::Buffer;

/// The minimum size of a row that is compared with its previous row.
const MIN_ROW_BYTES: usize = 4 << 10;
/// The size of the part of the new row that is searched for in the previous row.
const ANCHOR_BYTES: usize = 64;
/// The maximum number of occurrences of the anchor that are examined.
const MAX_CANDIDATES: usize = 256;
/// The number of bytes in one slice comparison.
const BLOCK_BYTES: usize = 256;

/// The rows that the large rows in a group of batches may refer to, updated as the batches are encoded.
#[derive(Debug, Default)]
pub(crate) struct PreviousRows(HashMap<RowKey, Option<Bytes>>);

impl PreviousRows {
    /// Looks up the previous row of each key that has a large row in `batches`.
    pub(crate) fn new<'a>(buffer: &Buffer, batches: impl Iterator<Item = &'a WriteBatch>) -> Self {
        let large = batches.flat_map(|batch| &batch.ops).filter_map(|op| match op {
            BatchOp::PutObject { name, value, .. } if value.len() >= MIN_ROW_BYTES => Some(name),
            _ => None,
        });
        Self(large.map(|name| (name.clone(), buffer.active_row(name).cloned())).collect())
    }

    /// Records a write of a key, or a delete if `value` is `None`, and returns the key's previous row if known.
    pub(crate) fn replace(&mut self, name: &RowKey, value: Option<&Bytes>) -> Option<Bytes> {
        std::mem::replace(self.0.get_mut(name)?, value.cloned())
    }
}

/// Finds a long range of `new` that also occurs in `old`. Returns its offset in `old` and its range in `new`.
///
/// Only ranges around the middle of `new` are found, and only if they have moved by at most 64 times the square
/// root of the row size, which exceeds the size of a collection's patches. Rows that share nothing therefore
/// cost one vectorized search of that window.
pub(crate) fn find_shared_range(old: &[u8], new: &[u8]) -> Option<(usize, Range<usize>)> {
    if new.len() < MIN_ROW_BYTES {
        return None;
    }
    let middle = new.len() / 2;
    // An anchor within a run of equal bytes would match anywhere in the run, so it spans the end of the run.
    let run_end = middle + common_prefix(&new[middle..], &new[middle + 1..]);
    let at = (run_end - ANCHOR_BYTES / 2).min(new.len() - ANCHOR_BYTES);
    let radius = 64 * new.len().isqrt();
    let from = at.saturating_sub(radius);
    let window = old.get(from..old.len().min(at + radius)).unwrap_or_default();
    let found = memmem::find_iter(window, &new[at..at + ANCHOR_BYTES]).map(|offset| (from + offset, at));
    // If all changes are on one side of the range, it keeps its distance from the start or the end of the row.
    let aligned = [Some(middle).filter(|_| middle <= old.len()), old.len().checked_sub(new.len() - middle)];
    let aligned = aligned.into_iter().flatten().map(|in_old| (in_old, middle));
    let mut best = (0, 0..0);
    let mut compared = 0;
    for (in_old, in_new) in aligned.chain(found.take(MAX_CANDIDATES)) {
        let before = common_suffix(&old[..in_old], &new[..in_new]);
        let range = in_new - before..in_new + common_prefix(&old[in_old..], &new[in_new..]);
        compared += range.len();
        if range.len() > best.1.len() {
            best = (in_old - before, range);
        }
        // The second condition bounds the work for repetitive rows, which have many partial matches.
        if best.1.len() > middle || compared > 2 * new.len() {
            break;
        }
    }
    // A shorter range saves less than the row's checksum costs.
    (best.1.len() >= new.len() / 4).then_some(best)
}

fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    let blocks = a.chunks_exact(BLOCK_BYTES).zip(b.chunks_exact(BLOCK_BYTES));
    let equal = BLOCK_BYTES * blocks.take_while(|(a, b)| a == b).count();
    equal + a[equal..].iter().zip(&b[equal..]).take_while(|(a, b)| a == b).count()
}

fn common_suffix(a: &[u8], b: &[u8]) -> usize {
    let blocks = a.rchunks_exact(BLOCK_BYTES).zip(b.rchunks_exact(BLOCK_BYTES));
    let equal = BLOCK_BYTES * blocks.take_while(|(a, b)| a == b).count();
    let a = &a[..a.len() - equal];
    let b = &b[..b.len() - equal];
    equal + a.iter().rev().zip(b.iter().rev()).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noise(seed: u8, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut bytes);
        bytes
    }

    #[test]
    fn base_is_found_wherever_patches_move_it() {
        let filled = (0..380_u32).flat_map(|field| [&field.to_le_bytes()[..], &[b'x'; 996][..]].concat());
        for base in [noise(0, 380_000), filled.collect()] {
            let row = |seed, (before, after): (usize, usize)| {
                [noise(seed, before), base.clone(), noise(seed + 1, after)].concat()
            };
            let patches = [(0, 0), (40, 7_000), (7_000, 4), (3_000, 3_100), (22_000, 9_000)];
            for (old, new) in patches.into_iter().flat_map(|old| patches.map(|new| (old, new))) {
                let old = row(1, old);
                let new = row(3, new);
                let (offset, range) = find_shared_range(&old, &new).expect("a shared range");
                assert!(range.len() >= base.len(), "{range:?}");
                assert!(old[offset..offset + range.len()] == new[range]);
            }
        }
    }

    #[test]
    fn unrelated_or_small_rows_share_no_range() {
        for length in [0, 1, 4_096, 100_000, 300_000] {
            assert_eq!(find_shared_range(&noise(1, length), &noise(2, 100_000)), None);
            assert_eq!(find_shared_range(&vec![1; length], &vec![2; 100_000]), None);
        }
        assert_eq!(find_shared_range(&noise(1, 4_095), &noise(1, 4_095)), None);
    }
}
