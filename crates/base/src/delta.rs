//! Deltas, which describe a large byte string by the few blocks in which it differs from an earlier one.
//!
//! ```text
//! delta = run*
//! run   = u32 length, bytes | u32 offset in the base | u32 length of the copy
//! ```
//!
//! A block is looked for in three places only: at its distance from the start, from the end, and from a block near the start that
//! has moved. That finds changes in place, one change of the length, and a new header, at the speed of a comparison.

use alloc::vec::Vec;
use core::ops::Range;

use bytes::{Buf, BufMut};

/// The size of the blocks that are compared.
const BLOCK_BYTES: usize = 256;
/// The number of times that a delta can copy one byte of its base.
pub const MAX_COPIES: usize = 3;
/// The share of a string that may differ for a delta to be worth applying.
pub const USEFUL_PERCENT: usize = 25;

/// Bytes of the new string, followed by a copy of a part of the base.
struct Run {
    new: Range<usize>,
    copied: Range<usize>,
}

/// Returns the delta from `base` to `new`, or `None` if more than `max_percent` of `new` differs. `place` is the part of `new`
/// that corresponds to `base`.
///
/// ```
/// use gramme_base::delta;
/// let base = [7; 4_096];
/// let new = [&base[..], b"more"].concat();
/// let changes = delta::encode(&base, &new, 0..new.len(), delta::USEFUL_PERCENT).expect("a small change");
/// assert!(changes.len() < 50 && delta::apply(&base, &changes, usize::MAX) == Some(new));
/// ```
#[must_use]
pub fn encode(base: &[u8], new: &[u8], place: Range<usize>, max_percent: usize) -> Option<Vec<u8>> {
    let mut runs: Vec<Run> = Vec::new();
    let mut new_bytes = new.len() - place.len();
    let mut covered = 0;
    let shift = find_shift(base, &new[place.clone()]);
    for start in place.clone().step_by(BLOCK_BYTES) {
        let end = place.end.min(start + BLOCK_BYTES);
        let offsets: [_; MAX_COPIES] = [
            Some(start - place.start),
            base.len().checked_sub(place.end - start),
            shift.and_then(|shift| (start - place.start).checked_add_signed(shift)),
        ];
        let mut candidates = offsets.into_iter().flatten().map(|offset| offset..offset + (end - start));
        let Some(copied) = candidates.find(|copied| base.get(copied.clone()) == Some(&new[start..end]))
        else {
            new_bytes += end - start;
            if new_bytes * 100 > new.len() * max_percent {
                return None;
            }
            continue;
        };
        match runs.last_mut().filter(|last| covered == start && last.copied.end == copied.start) {
            Some(last) => last.copied.end = copied.end,
            None => runs.push(Run { new: covered..start, copied }),
        }
        covered = end;
    }
    runs.push(Run { new: covered..new.len(), copied: 0..0 });
    let mut out = Vec::with_capacity(new_bytes + 12 * runs.len());
    for run in runs {
        out.put_u32_le(u32::try_from(run.new.len()).ok()?);
        out.extend_from_slice(&new[run.new]);
        out.put_u32_le(u32::try_from(run.copied.start).ok()?);
        out.put_u32_le(u32::try_from(run.copied.len()).ok()?);
    }
    Some(out)
}

/// Returns the distance, of at most a block, from the second or third block of `new` to the same bytes in `base`.
fn find_shift(base: &[u8], new: &[u8]) -> Option<isize> {
    [1, 2].into_iter().find_map(|number| {
        let block = new.as_chunks::<BLOCK_BYTES>().0.get(number)?;
        let mut nearby =
            base.get((number - 1) * BLOCK_BYTES..)?.windows(BLOCK_BYTES).take(2 * BLOCK_BYTES + 1);
        let position = nearby.position(|other| other[0] == block[0] && other == block)?;
        position.checked_signed_diff(BLOCK_BYTES)
    })
}

/// Returns the string that `delta` describes, or `None` if the delta is malformed, does not fit `base`, or describes more
/// than `max_bytes`.
#[must_use]
pub fn apply(base: &[u8], mut delta: &[u8], max_bytes: usize) -> Option<Vec<u8>> {
    let mut parts = Vec::new();
    let mut bytes = 0;
    while !delta.is_empty() {
        let length = delta.try_get_u32_le().ok()? as usize;
        let new = delta.split_off(..length)?;
        let offset = delta.try_get_u32_le().ok()? as usize;
        let copied = base.get(offset..)?.get(..delta.try_get_u32_le().ok()? as usize)?;
        bytes += new.len() + copied.len();
        if bytes > max_bytes {
            return None;
        }
        parts.extend([new, copied]);
    }
    Some(parts.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(length: usize) -> Vec<u8> {
        (0..length).map(|at| (at * at / 7) as u8).collect()
    }

    #[test]
    fn small_changes_have_small_deltas() {
        let base = text(100_000);
        let mut in_place = base.clone();
        for at in [0, 50_000, 99_999] {
            in_place[at] ^= 1;
        }
        let appended = [&base[..], b"end"].concat();
        let prepended = [b"start", &base[..]].concat();
        for changed in [base.clone(), in_place, appended, prepended, base[..99_000].to_vec()] {
            let new = [b"header", &changed[..], b"sum"].concat();
            let delta = encode(&base, &new, 6..new.len() - 3, USEFUL_PERCENT).expect("a small change");
            assert!(delta.len() < 4 * BLOCK_BYTES, "{}", delta.len());
            assert!(apply(&base, &delta, new.len()) == Some(new));
        }
    }

    #[test]
    fn string_is_found_between_new_header_and_new_trailer() {
        let base = text(100_000);
        let wrapped = [&[1; 45][..], &base, &[2; 70]].concat();
        for (base, new) in [(&base, &wrapped), (&wrapped, &base)] {
            let delta = encode(base, new, 0..new.len(), USEFUL_PERCENT).expect("a small change");
            assert!(delta.len() < 4 * BLOCK_BYTES, "{}", delta.len());
            assert!(apply(base, &delta, new.len()).as_ref() == Some(new));
        }
    }

    #[test]
    fn format_is_stable() {
        let delta = b"\x02\0\0\0ab\x01\0\0\0\x03\0\0\0\x01\0\0\0c\0\0\0\0\0\0\0\0";
        assert_eq!(apply(b"01234", delta, 6).as_deref(), Some(&b"ab123c"[..]));
    }

    #[test]
    fn unrelated_strings_have_no_delta() {
        assert_eq!(encode(&text(10_000), &[1; 10_000], 0..10_000, USEFUL_PERCENT), None);
    }

    #[test]
    fn unfit_delta_is_rejected() {
        let base = text(10_000);
        let delta = encode(&base, &base, 0..base.len(), USEFUL_PERCENT).expect("no change");
        assert_eq!(apply(&base[1..], &delta, usize::MAX), None);
        assert_eq!(apply(&base, &delta[..delta.len() - 1], usize::MAX), None);
        assert_eq!(apply(&base, &delta.repeat(2), base.len()), None);
    }
}
