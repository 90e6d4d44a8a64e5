//! Binary encoding of causal contexts and seen-sets.
//!
//! All integers are little-endian. Neither encoding has its own version, because the records that embed them
//! are versioned (stored objects, partition records, client contexts and messages). A decoder accepts only
//! the sorted, minimal form that the encoder writes, so equal values have equal bytes. Allocations are
//! bounded by the length of the input.
//!
//! ```text
//! context   u32 vector entries | (u64 actor, u64 counter)* | u32 extra dots | (u64 actor, u64 counter)*
//! seen-set  u32 actors | (u64 actor, u8 flags: 1 = retired, u64 base, u32 ranges, (u64 first, u64 last)*)*
//! ```

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::{Buf, BufMut, Bytes};
use gramme_base::{Codec, DecodeError, encode_length};

use crate::context::ExtraDots;
use crate::seen::ActorRanges;
use crate::version_vector::Entries;
use crate::{Actor, Context, Dot, SeenSet, VersionVector};

const FLAG_RETIRED: u8 = 1;

impl Context {
    /// Returns the encoded size of the context in bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        8 + 16 * (self.vector().len() + self.extra_dots().len())
    }

    /// Appends the encoded causal context to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        encode_length(self.vector().len(), out);
        for (actor, counter) in self.vector().iter() {
            put_dot(out, Dot::new(actor, counter));
        }
        encode_length(self.extra_dots().len(), out);
        for &dot in self.extra_dots() {
            put_dot(out, dot);
        }
    }

    /// Decodes a causal context from the front of `input` and advances past it.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the input is truncated or not in the form that [`Context::encode`] writes.
    pub fn decode(input: &mut &[u8]) -> Result<Self, DecodeError> {
        let mut entries = Entries::new();
        for _ in 0..get_len(input, 16)? {
            let actor = Actor(input.try_get_u64_le()?);
            let counter = input.try_get_u64_le()?;
            if counter == 0 || entries.last().is_some_and(|last| last.0 >= actor) {
                return Err(DecodeError::Malformed);
            }
            entries.push((actor, counter));
        }
        let vector = VersionVector::from_sorted(entries);
        let extra_dots = get_dots(input)?;
        let unsorted = extra_dots.windows(2).any(|pair| pair[0] >= pair[1]);
        if unsorted || extra_dots.iter().any(|&dot| vector.covers(dot)) {
            return Err(DecodeError::Malformed);
        }
        Ok(Self::from_parts(vector, extra_dots))
    }
}

impl SeenSet {
    /// Returns the encoded size of the seen-set in bytes. Takes time linear in the number of actors.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        4 + 21 * self.len() + 16 * self.gap_count()
    }

    /// Appends the encoded seen-set to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        encode_length(self.len(), out);
        for (actor, seen) in self.actors() {
            out.put_u64_le(actor.0);
            out.put_u8(if seen.is_retired { FLAG_RETIRED } else { 0 });
            out.put_u64_le(seen.base);
            encode_length(seen.ranges.len(), out);
            for (&first, &last) in &seen.ranges {
                out.put_u64_le(first);
                out.put_u64_le(last);
            }
        }
    }

    /// Decodes a replica's seen-set from the front of `input` and advances past it.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the input is truncated or not in the form that [`SeenSet::encode`] writes.
    pub fn decode(input: &mut &[u8]) -> Result<Self, DecodeError> {
        let mut set = Self::new();
        let mut previous = None;
        for _ in 0..get_len(input, 21)? {
            let actor = Actor(input.try_get_u64_le()?);
            let flags = input.try_get_u8()?;
            let base = input.try_get_u64_le()?;
            let ranges = get_ranges(input, base)?;
            if flags > FLAG_RETIRED || previous.is_some_and(|previous| previous >= actor) {
                return Err(DecodeError::Malformed);
            }
            previous = Some(actor);
            set.restore(actor, ActorRanges { base, ranges, is_retired: flags == FLAG_RETIRED });
        }
        Ok(set)
    }
}

fn get_ranges(input: &mut &[u8], base: u64) -> Result<BTreeMap<u64, u64>, DecodeError> {
    let mut ranges = Vec::new();
    let mut end = base;
    for _ in 0..get_len(input, 16)? {
        let first = input.try_get_u64_le()?;
        let last = input.try_get_u64_le()?;
        // Adjacent ranges are not canonical, because they would have been merged.
        if first > last || first <= end.saturating_add(1) {
            return Err(DecodeError::Malformed);
        }
        end = last;
        ranges.push((first, last));
    }
    Ok(ranges.into_iter().collect())
}

fn get_dots(input: &mut &[u8]) -> Result<ExtraDots, DecodeError> {
    let count = get_len(input, 16)?;
    let mut dots = ExtraDots::with_capacity(count);
    for _ in 0..count {
        let dot = Dot::new(Actor(input.try_get_u64_le()?), input.try_get_u64_le()?);
        if dot.counter == 0 {
            return Err(DecodeError::Malformed);
        }
        dots.push(dot);
    }
    Ok(dots)
}

fn put_dot(out: &mut Vec<u8>, dot: Dot) {
    out.extend_from_slice(&dot.actor.0.to_le_bytes());
    out.extend_from_slice(&dot.counter.to_le_bytes());
}

/// Reads an item count and checks that the remaining input can hold that many items of `item` bytes each.
fn get_len(input: &mut &[u8], item: usize) -> Result<usize, DecodeError> {
    let count = input.try_get_u32_le()? as usize;
    if count.saturating_mul(item) > input.remaining() {
        return Err(DecodeError::Truncated);
    }
    Ok(count)
}

impl Codec for Actor {
    const MIN_SIZE: usize = 8;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.0.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        u64::decode_from(input).map(Self)
    }
}

gramme_base::structs! { Dot { actor: Actor, counter: u64 } }

/// Runs a slice-based decoder on `input` and advances `input` past the bytes that it consumed.
fn decode_with<T>(
    input: &mut Bytes,
    decode: impl FnOnce(&mut &[u8]) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let mut rest = &input[..];
    let value = decode(&mut rest)?;
    let read = input.len() - rest.len();
    input.advance(read);
    Ok(value)
}

impl Codec for Context {
    const MIN_SIZE: usize = 8;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.encode(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        decode_with(input, Self::decode)
    }
}

impl Codec for SeenSet {
    const MIN_SIZE: usize = 4;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.encode(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        decode_with(input, Self::decode)
    }
}
