//! Writes an [encoded state](super).

use std::ops::Range;

use bytes::BufMut;
use gramme_vclock::Dot;

use super::{
    CONTENT_PREFIX_BYTES, EncodedState, FORM_EXCERPT, FORM_PATCH, FORM_SPARSE_PATCH, FORM_WHOLE,
    FORM_WHOLE_WITH_HIDDEN, KIND_HASH, KIND_NONE, KIND_SET, KIND_SORTED_SET, NO_RANK, OFFSET_BYTES, Slot,
    TAG_BITMAP, TAG_COUNT, TAG_COUNTER_RESET, TAG_DEADLINE, TAG_EXPIRED, TAG_FIELD, TAG_FRACTION_COUNT,
    TAG_HAS_ANCHOR, TAG_HAS_TAKEN, TAG_HYPERLOGLOG, TAG_IS_HIDDEN, TAG_MARK, TAG_MEMBER,
    TAG_MULTIPLIED_COUNT, TAG_OVERWRITTEN, TAG_SCORE, TAG_SCORE_COUNT, TAG_STRING, Totals, into_content,
    offset,
};
use crate::Content;
use crate::crdt::count::{Amount, Count};
use crate::crdt::element::{Element, ElementValue, Kind, Union, Unit, WriteOrigin, Writer};
use crate::crdt::horizon::Horizon;
use crate::score::ScoreSum;

/// A builder of an encoded CRDT state, to which entries must be added in ascending order of name.
pub(crate) struct Encoder<'a> {
    writers: &'a [Writer],
    omits_writers: bool,
    out: Vec<u8>,
    offsets: Vec<u8>,
    hidden: Totals,
}

impl<'a> Encoder<'a> {
    /// Starts a state of about `capacity` bytes. `writers` must include every actor that an element refers
    /// to.
    pub(crate) fn new(
        horizon: Horizon,
        writers: &'a [Writer],
        key_elements: &[Element],
        capacity: usize,
    ) -> Self {
        Self::listing(horizon, writers, None, key_elements, capacity)
    }

    /// Starts a state as [`Self::new`] does. If `listed` has ascending indexes, it must be a patch, and omits the other writers.
    pub(crate) fn listing(
        horizon: Horizon,
        writers: &'a [Writer],
        listed: Option<&[usize]>,
        key_elements: &[Element],
        capacity: usize,
    ) -> Self {
        let listed = listed.filter(|listed| listed.len() < writers.len());
        let mut out = Vec::with_capacity(capacity);
        // `finish` fills in the form and the kind.
        out.put_bytes(0, CONTENT_PREFIX_BYTES + 2);
        put_origin(&mut out, horizon.deleted);
        let count = listed.map_or(writers.len(), <[_]>::len);
        out.put_u32_le(count as u32);
        for writer in (0..count).map(|at| &writers[listed.map_or(at, |listed| listed[at])]) {
            for part in [writer.actor.0, writer.node, writer.observed.0] {
                out.put_u64_le(part);
            }
        }
        if let Some(listed) = listed {
            out.put_u32_le(writers.len() as u32);
            out.extend(listed.iter().flat_map(|index| (*index as u32).to_le_bytes()));
        }
        put_horizon(&mut out, horizon);
        let mut encoder = Self {
            writers,
            omits_writers: listed.is_some(),
            out,
            offsets: Vec::new(),
            hidden: Totals::default(),
        };
        for element in key_elements {
            encoder.put_element(element);
        }
        encoder
    }

    /// Appends an encoded entry whose writer indexes are valid for this state.
    pub(crate) fn copy_entry(&mut self, entry: &[u8]) {
        self.start_entry();
        self.out.extend_from_slice(entry);
        self.hidden.count_if_hidden(entry);
    }

    /// Appends a non-empty range of the entries of `state`, whose writer indexes must be valid for this state.
    pub(crate) fn copy_entries(&mut self, state: &EncodedState, range: Range<usize>) {
        let [start, end] =
            [range.start, range.end].map(|index| offset(&state.offsets, index).unwrap_or(state.data.len()));
        let shift = ((self.out.len() - CONTENT_PREFIX_BYTES) as u32).wrapping_sub(start as u32);
        let first = self.offsets.len();
        self.offsets.extend_from_slice(&state.offsets[range.start * OFFSET_BYTES..range.end * OFFSET_BYTES]);
        for offset in self.offsets[first..].as_chunks_mut::<OFFSET_BYTES>().0 {
            *offset = u32::from_le_bytes(*offset).wrapping_add(shift).to_le_bytes();
        }
        self.out.extend_from_slice(&state.data[start..end]);
        if state.hidden.length > 0 {
            for entry in range.filter_map(|index| state.entry(index)) {
                self.hidden.count_if_hidden(entry);
            }
        }
    }

    /// Appends an entry, which must have at least one element, and returns its encoding.
    pub(crate) fn put_entry(&mut self, name: &[u8], elements: &[Element]) -> &[u8] {
        self.start_entry();
        let start = self.out.len();
        put_bytes(&mut self.out, name);
        for element in elements.iter().filter(|element| element.is_data()) {
            self.put_element(element);
        }
        for element in elements.iter().filter(|element| !element.is_data()) {
            self.put_element(element);
        }
        self.hidden.count_if_hidden(&self.out[start..]);
        &self.out[start..]
    }

    fn start_entry(&mut self) {
        // The cast cannot truncate, because objects are limited to `MAX_STORED_OBJECT_BYTES`.
        self.offsets.extend_from_slice(&((self.out.len() - CONTENT_PREFIX_BYTES) as u32).to_le_bytes());
    }

    fn put_element(&mut self, Element { origin, anchor, value }: &Element) {
        let Self { writers, out, .. } = self;
        let index = |actor| {
            let index = writers.iter().position(|writer| writer.actor == actor);
            debug_assert!(index.is_some(), "an element's actor is missing from the writers");
            index.unwrap_or_default() as u128
        };
        let tag = match value {
            ElementValue::String(_) => TAG_STRING,
            ElementValue::Extended(Union::Bitmap, _) => TAG_BITMAP,
            ElementValue::Extended(Union::HyperLogLog, _) => TAG_HYPERLOGLOG,
            ElementValue::Count(Unit::One, count) => TAG_COUNT | count_flags(count),
            ElementValue::Count(Unit::Fraction, count) => TAG_FRACTION_COUNT | count_flags(count),
            ElementValue::Field(_) => TAG_FIELD,
            ElementValue::Member => TAG_MEMBER,
            ElementValue::Mark => TAG_MARK,
            ElementValue::Score { .. } => TAG_SCORE,
            ElementValue::ScoreCount(count) if count.last_multiplication().is_some() => {
                TAG_MULTIPLIED_COUNT | count_flags(count)
            }
            ElementValue::ScoreCount(count) => TAG_SCORE_COUNT | count_flags(count),
            ElementValue::CounterReset(_) => TAG_COUNTER_RESET,
            ElementValue::Deadline { .. } => TAG_DEADLINE,
        };
        out.put_u8(if anchor == origin { tag } else { tag | TAG_HAS_ANCHOR });
        put_varint(out, index(origin.actor));
        out.put_u64_le(origin.timestamp.0);
        if anchor != origin {
            put_origin(out, *anchor);
        }
        match value {
            ElementValue::String(content) | ElementValue::Extended(_, content) => {
                put_bytes(out, content.as_bytes());
            }
            ElementValue::Count(_, count) => put_count(out, index(count.writer), count, put_integer),
            ElementValue::Field(bytes) => put_bytes(out, bytes),
            ElementValue::Member | ElementValue::Mark => {}
            ElementValue::Score { score, if_greater } => {
                out.put_u8(if_greater.map_or(0, |greater| if greater { 1 } else { 2 }));
                out.put_f64_le(score.get());
            }
            ElementValue::ScoreCount(count) => put_count(out, index(count.writer), count, put_score_sum),
            ElementValue::CounterReset(expires_at) => out.put_u64_le(*expires_at),
            ElementValue::Deadline { expires_at, since } => {
                out.put_u64_le(*expires_at);
                out.put_u64_le(*since);
            }
        }
    }

    /// Completes a whole state whose entries, if it has any, are of type `kind`.
    pub(crate) fn finish(mut self, kind: Kind) -> Content {
        let kind = if self.offsets.is_empty() { Kind::String } else { kind };
        if self.hidden.length == 0 {
            return into_content(self.end(kind), FORM_WHOLE);
        }
        self.hidden.put(&mut self.out);
        into_content(self.end(kind), FORM_WHOLE_WITH_HIDDEN)
    }

    /// Completes a patch. The slots of its two orders need not be sorted.
    pub(crate) fn finish_patch(
        mut self,
        kind: Kind,
        parent: Dot,
        totals: Totals,
        mut own: Vec<Slot>,
        mut beneath: Vec<Slot>,
    ) -> Content {
        own.sort_unstable();
        beneath.sort_unstable();
        for slot in own.iter().chain(&beneath) {
            self.out.put_f64_le(slot.score.get());
            self.out.put_u32_le(slot.index);
        }
        self.out.put_u32_le(own.len() as u32);
        self.out.put_u32_le(beneath.len() as u32);
        self.out.put_u64_le(parent.actor.0);
        self.out.put_u64_le(parent.counter);
        totals.put(&mut self.out);
        let form = if self.omits_writers { FORM_SPARSE_PATCH } else { FORM_PATCH };
        let mut encoded = self.end(kind);
        // The cache counts only the length of a layer.
        encoded.shrink_to_fit();
        into_content(encoded, form)
    }

    /// Completes an excerpt, given the rank of each entry.
    pub(crate) fn finish_excerpt(mut self, kind: Kind, totals: Totals, ranks: &[Option<usize>]) -> Content {
        for rank in ranks {
            self.out.put_u32_le(rank.map_or(NO_RANK, |rank| rank as u32));
        }
        totals.put(&mut self.out);
        into_content(self.end(kind), FORM_EXCERPT)
    }

    fn end(self, kind: Kind) -> Vec<u8> {
        let Self { mut out, offsets, .. } = self;
        out[CONTENT_PREFIX_BYTES + 1] = match kind {
            Kind::String => KIND_NONE,
            Kind::Hash => KIND_HASH,
            Kind::Set => KIND_SET,
            Kind::SortedSet => KIND_SORTED_SET,
        };
        out.extend_from_slice(&offsets);
        out.put_u32_le((offsets.len() / OFFSET_BYTES) as u32);
        out
    }
}

fn put_origin(out: &mut Vec<u8>, origin: WriteOrigin) {
    out.put_u64_le(origin.timestamp.0);
    out.put_u64_le(origin.actor.0);
}

/// Writes the parts of `horizon` other than the position of its delete.
fn put_horizon(out: &mut Vec<u8>, horizon: Horizon) {
    if horizon.overwritten != horizon.deleted {
        out.put_u8(TAG_OVERWRITTEN);
        put_origin(out, horizon.overwritten);
    }
    if horizon.expired_at > 0 {
        out.put_u8(TAG_EXPIRED);
        out.put_u64_le(horizon.expired_at);
    }
}

fn count_flags<T: Amount>(count: &Count<T>) -> u8 {
    match (&count.taken, count.hidden_since()) {
        (None, _) => 0,
        (Some(_), None) => TAG_HAS_TAKEN,
        (Some(_), Some(_)) => TAG_HAS_TAKEN | TAG_IS_HIDDEN,
    }
}

fn put_count<T: Amount>(out: &mut Vec<u8>, writer: u128, count: &Count<T>, put_amount: fn(&mut Vec<u8>, T)) {
    put_varint(out, writer);
    put_varint(out, count.generation.into());
    put_amount(out, count.total);
    if let Some(taken) = &count.taken {
        out.put_u64_le(taken.observed.0);
        out.put_u64_le(taken.at.0);
        if taken.amount != count.total {
            put_amount(out, taken.amount);
        }
    }
}

fn put_integer(out: &mut Vec<u8>, integer: i128) {
    put_varint(out, (integer << 1 ^ integer >> 127).cast_unsigned());
}

fn put_score_sum(out: &mut Vec<u8>, sum: ScoreSum) {
    out.put_f64_le(sum.rounded);
    out.put_f64_le(sum.error);
}

fn put_varint(out: &mut Vec<u8>, mut value: u128) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u128);
    out.extend_from_slice(bytes);
}
