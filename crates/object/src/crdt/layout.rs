//! The binary encoding of a CRDT state.
//!
//! A command usually needs one field of a hash that may have tens of thousands. The fields or members are
//! therefore stored as *entries* that are sorted by name and indexed by offset. A lookup is a binary search,
//! and a write copies the entries that it does not change without decoding them.
//!
//! ```text
//! state   = u8 form | u8 kind | u64 deleted timestamp | u64 deleted actor
//!           | u32 writers | (u64 actor, u64 node, u64 observed)* | with form 4: u32 all writers, u32 index of each writer
//!           | horizon | element* | entry* | order | with forms 5 and 6: totals of the hidden entries
//!           | u32 offset of each entry | u32 entries
//! horizon = optional (u8 12 | u64 overwritten timestamp | u64 overwritten actor) | optional (u8 13 | u64 expiry time)
//! entry   = bytes name | element+
//! element = u8 tag | varint writer index | u64 timestamp | with tag bit 7: (u64, u64) anchor | data
//!           | with tag bit 6: u64 observed, u64 removal time, and without bit 5 the taken amount, encoded as the total is
//! bytes   = varint length | u8*
//! slot    = f64 score | u32 entry index
//! totals  = u32 members | u32 bytes of their entries and offsets
//! ```
//!
//! | Tag | Element | Data |
//! |---|---|---|
//! | 0 | string | `bytes` headers and body |
//! | 1 | count | `varint` writer index, `varint` generation, zigzag `varint` total |
//! | 2 | field | `bytes` value |
//! | 3 | member | |
//! | 4 | counter reset | `u64` expiry time |
//! | 5 | deadline | `u64` expiry time, `u64` start time |
//! | 6 | mark | |
//! | 7 | score | `u8` condition (0 for none, 1 for `GT`, 2 for `LT`), `f64` score |
//! | 8 | score count | `varint` writer index, `varint` generation, `f64` rounded total, `f64` rounding error |
//! | 9 | extended bitmap | As for a string |
//! | 10 | extended HyperLogLog | As for a string |
//! | 11 | count in units of 10^-17, from cluster version 2 on | As for a count |
//! | 14 | score count from which a multiplication has taken last, always with tag bit 6 | As for a score count |
//!
//! From cluster version 2 on, tag bit 6 marks a count from which an amount is [taken](crate::crdt::count), and bit 5 one that is
//! hidden. Hidden counts follow the other data of their entry. An entry that starts with one is no member, and has no slot.
//! Without the first part of the [`Horizon`], the state is overwritten where it is deleted.
//!
//! The kind is that of the entries: 0 if there are none, 1 for a hash, 2 for a set and 3 for a sorted set.
//! A patch or excerpt has a kind even if it has no entries. Each entry of a patch ends with at least one mark.
//!
//! | Form | State | Order (see [`crate::crdt::layers`]) |
//! |---|---|---|
//! | 0 | whole | |
//! | 1 | [patch](crate::crdt::patch) | own `slot`s, `slot`s beneath, `u32` number of each, the parent's dot, `totals` |
//! | 2 | [excerpt](crate::crdt::excerpt) | `u32` rank of each entry, or `u32::MAX` if it is not needed, `totals` |
//! | 3 | base | `u32` entry indexes in order of score |
//! | 4 | patch that omits writers, from cluster version 2 on | As for a patch |
//! | 5, 6 | whole and base with hidden entries, from cluster version 2 on | As for forms 0 and 3 |
//!
//! Fixed-width numbers are little-endian, and varints are LEB128. Writers are in order of first use, so that
//! adding one does not change the indexes in existing entries. From cluster version 2 on, a writer with the actor 0 holds the
//! [floor](crate::crdt::state::floor).

mod encoder;
mod raw;

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use gramme_base::DecodeError;
use gramme_vclock::{Actor, Dot};
use smallvec::SmallVec;

pub(crate) use self::encoder::Encoder;
use self::raw::{RawCount, RawElement, RawValue, get_bytes, get_f64, get_horizon, get_origin};
use crate::crdt::element::{self, EVERY_ACTOR, Element, ElementValue, Kind, NEVER, WriteOrigin, Writer};
use crate::crdt::horizon::Horizon;
use crate::score::ScoreSum;
use crate::{Content, Score, Timestamp, limits};

const TAG_STRING: u8 = 0;
const TAG_COUNT: u8 = 1;
const TAG_FIELD: u8 = 2;
const TAG_MEMBER: u8 = 3;
const TAG_COUNTER_RESET: u8 = 4;
const TAG_DEADLINE: u8 = 5;
const TAG_MARK: u8 = 6;
const TAG_SCORE: u8 = 7;
const TAG_SCORE_COUNT: u8 = 8;
const TAG_BITMAP: u8 = 9;
const TAG_HYPERLOGLOG: u8 = 10;
const TAG_FRACTION_COUNT: u8 = 11;
const TAG_OVERWRITTEN: u8 = 12;
const TAG_EXPIRED: u8 = 13;
const TAG_MULTIPLIED_COUNT: u8 = 14;
const MAX_TAG: u8 = TAG_MULTIPLIED_COUNT;
const TAG_IS_HIDDEN: u8 = 0x20;
const TAG_HAS_TAKEN: u8 = 0x40;
const TAG_HAS_ANCHOR: u8 = 0x80;
const TAG_FLAGS: u8 = TAG_IS_HIDDEN | TAG_HAS_TAKEN | TAG_HAS_ANCHOR;

const FORM_WHOLE: u8 = 0;
const FORM_PATCH: u8 = 1;
const FORM_EXCERPT: u8 = 2;
const FORM_BASE: u8 = 3;
const FORM_SPARSE_PATCH: u8 = 4;
const FORM_WHOLE_WITH_HIDDEN: u8 = 5;
const FORM_BASE_WITH_HIDDEN: u8 = 6;

const KIND_NONE: u8 = 0;
const KIND_HASH: u8 = 1;
const KIND_SET: u8 = 2;
const KIND_SORTED_SET: u8 = 3;

const WRITER_COUNT_OFFSET: usize = 18;
const WRITER_BYTES: usize = 24;
const OFFSET_BYTES: usize = 4;
const SLOT_BYTES: usize = 12;
const TOTALS_BYTES: usize = 8;
const PATCH_TRAILER_BYTES: usize = 24 + TOTALS_BYTES;
const NO_RANK: u32 = u32::MAX;
/// The size of the empty header list that precedes the body of a [`Content`].
const CONTENT_PREFIX_BYTES: usize = 2;
/// The size of a score element that has no anchor and one of the first 128 writers.
const PLAIN_SCORE_BYTES: usize = 19;

/// The part of a collection's entries that an encoded state holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Whole,
    /// A whole state with an order, on which patches can rest.
    Base,
    /// The entries that have changed since the version `parent`.
    Patch {
        parent: Dot,
        totals: Totals,
        own_slots: u32,
    },
    /// The entries that a read has requested.
    Excerpt(Totals),
}

/// The size of the collection that a layer forms with the layers beneath it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) length: u32,
    /// The size that the entries and their offsets would have in a whole state.
    pub(crate) bytes: u32,
}

impl Totals {
    /// Accounts for a change of one encoded entry, without its marks.
    pub(crate) fn replace(&mut self, old: Option<&[u8]>, new: Option<&[u8]>) {
        let bytes = |entry: Option<&[u8]>| entry.map_or(0, |entry| (entry.len() + OFFSET_BYTES) as u32);
        self.length = self.length.saturating_add(new.is_some().into()).saturating_sub(old.is_some().into());
        self.bytes = self.bytes.saturating_add(bytes(new)).saturating_sub(bytes(old));
    }

    fn count_if_hidden(&mut self, entry: &[u8]) {
        if first_section(entry) == Some(Section::HiddenCounts) {
            self.replace(None, Some(entry));
        }
    }

    fn parse(mut input: &[u8]) -> Option<Self> {
        let totals = Self { length: input.try_get_u32_le().ok()?, bytes: input.try_get_u32_le().ok()? };
        // This bounds the memory for a sample of all members.
        (u64::from(totals.length) <= limits::MAX_STORED_OBJECT_BYTES / OFFSET_BYTES as u64).then_some(totals)
    }

    fn put(self, out: &mut Vec<u8>) {
        out.put_u32_le(self.length);
        out.put_u32_le(self.bytes);
    }
}

/// The parts of an entry, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Section {
    Data,
    HiddenCounts,
    Marks,
}

impl Section {
    #[inline]
    const fn of(tag: u8) -> Self {
        match tag & !TAG_HAS_ANCHOR {
            TAG_MARK => Self::Marks,
            _ if tag & TAG_IS_HIDDEN != 0 => Self::HiddenCounts,
            _ => Self::Data,
        }
    }
}

/// One of the two orders of a layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// The entries that are not removals, by their score.
    Own,
    /// The entries of a patch whose names exist in its parent's chain, by their score there.
    Beneath,
}

/// An item of an [`Order`]. Entries are sorted by name, so the derived order is that of the collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Slot {
    pub(crate) score: Score,
    pub(crate) index: u32,
}

/// The writers that a patch lists, if it omits others. Its elements use indexes among all writers.
#[derive(Clone, Debug)]
pub(crate) struct WriterSubset {
    /// The number of all writers.
    total: u32,
    /// The index of each listed writer, in ascending order.
    indexes: Vec<u32>,
}

impl WriterSubset {
    fn parse(input: &mut &[u8], listed: usize) -> Option<Self> {
        let total = input.try_get_u32_le().ok()?;
        let (indexes, _) = input.split_off(..listed * OFFSET_BYTES)?.as_chunks();
        let indexes: Vec<u32> = indexes.iter().copied().map(u32::from_le_bytes).collect();
        let is_valid = indexes.iter().chain([&total]).is_sorted_by(|one, next| one < next)
            && u64::from(total) <= limits::MAX_STORED_OBJECT_BYTES / WRITER_BYTES as u64;
        is_valid.then_some(Self { total, indexes })
    }
}

/// The dot of a state that is not a stored version.
pub(crate) const NO_DOT: Dot = Dot::new(Actor(0), 0);

/// The CRDT state of one version, with a decoded header and encoded entries.
#[derive(Clone, Debug)]
pub(crate) struct EncodedState {
    pub(crate) dot: Dot,
    pub(crate) form: Form,
    pub(crate) horizon: Horizon,
    /// The entries of a whole state or base that have only hidden counts.
    pub(crate) hidden: Totals,
    /// The listed writers, which are all writers unless there is a `subset`.
    pub(crate) writers: Vec<Writer>,
    subset: Option<Box<WriterSubset>>,
    /// The elements of the key itself: its string, counts and deadline.
    pub(crate) key_elements: Vec<Element>,
    /// The data type of the entries, or `None` if a whole state has none.
    pub(crate) kind: Option<Kind>,
    /// The encoded state up to the end of the last entry.
    data: Bytes,
    order: Bytes,
    offsets: Bytes,
}

impl EncodedState {
    /// Creates a state without entries.
    pub(crate) fn new(cleared_before: WriteOrigin, writers: Vec<Writer>, key_elements: Vec<Element>) -> Self {
        Self {
            dot: NO_DOT,
            form: Form::Whole,
            horizon: Horizon::at(cleared_before),
            hidden: Totals::default(),
            writers,
            subset: None,
            key_elements,
            kind: None,
            data: Bytes::new(),
            order: Bytes::new(),
            offsets: Bytes::new(),
        }
    }

    /// Checks that `content` is a well-formed state, and marks it as CRDT state. It must be an excerpt if and only
    /// if `is_excerpt` is set, because an excerpt must never be stored.
    ///
    /// Takes O(n) time for n entries.
    pub(crate) fn validate(content: Content, is_excerpt: bool) -> Result<Content, DecodeError> {
        let body = content.body();
        if let [form, kind, ..] = body[..]
            && (form > FORM_BASE_WITH_HIDDEN || kind > KIND_SORTED_SET)
        {
            return Err(DecodeError::UnsupportedVersion(form.max(kind)));
        }
        let state = Self::parse(&body).filter(|state| state.is_excerpt() == is_excerpt);
        match state.and_then(|state| state.validate_entries().and_then(|()| state.validate_order())) {
            Some(()) => Ok(content.marked_as_crdt()),
            None if Self::has_unknown_tag(&body) => Err(DecodeError::NEWER),
            None => Err(DecodeError::Malformed),
        }
    }

    /// Returns `true` if an encoded state has an element of a type that a later release has added.
    #[cold]
    fn has_unknown_tag(body: &Bytes) -> bool {
        let Some((state, key_elements)) = Self::parse_header(body) else { return false };
        let entries = (0..state.len()).filter_map(|index| {
            let mut entry = state.entry(index)?;
            get_bytes(&mut entry)?;
            Some(entry)
        });
        std::iter::once(key_elements).chain(entries).any(|mut input| {
            while let Some(&tag) = input.first() {
                if (tag & !TAG_FLAGS) > MAX_TAG {
                    return true;
                }
                if RawElement::parse(&mut input).is_none() {
                    break;
                }
            }
            false
        })
    }

    /// Decodes the header of CRDT state in O(writers) time, or returns `None` if `content` is a plain string.
    pub(crate) fn from_content(content: &Content) -> Option<Self> {
        // Only `Encoder` and `validate` mark content as CRDT state.
        content.is_crdt().then(|| Self::parse(&content.body()))?
    }

    fn parse(body: &Bytes) -> Option<Self> {
        let (mut state, mut input) = Self::parse_header(body)?;
        while !input.is_empty() {
            let raw = RawElement::parse(&mut input).filter(|raw| state.is_valid(raw, Kind::String))?;
            state.key_elements.push(state.resolve(&raw)?);
        }
        Some(state)
    }

    /// Decodes a state except for its key elements, which are returned in encoded form.
    #[inline]
    fn parse_header(body: &Bytes) -> Option<(Self, &[u8])> {
        let (mut data, entries) = body.split_last_chunk::<4>()?;
        let offsets = take_last(&mut data, u32::from_le_bytes(*entries) as usize, OFFSET_BYTES)?;
        let [form, kind] = *data.first_chunk()?;
        let is_sparse = form == FORM_SPARSE_PATCH;
        let hidden = match form {
            FORM_WHOLE_WITH_HIDDEN | FORM_BASE_WITH_HIDDEN => {
                Totals::parse(take_last(&mut data, 1, TOTALS_BYTES)?)?
            }
            _ => Totals::default(),
        };
        let members = (offsets.len() / OFFSET_BYTES).checked_sub(hidden.length as usize)?;
        let (form, order) = match form {
            FORM_WHOLE | FORM_WHOLE_WITH_HIDDEN => (Form::Whole, &[][..]),
            FORM_BASE | FORM_BASE_WITH_HIDDEN if offsets.is_empty() => return None,
            _ => parse_order(&mut data, form, members)?,
        };
        let mut input = data.get(2..offset(offsets, 0).unwrap_or(data.len()))?;
        let kind = match (kind, form != Form::Whole || !offsets.is_empty()) {
            (KIND_NONE, false) => None,
            (KIND_HASH, true) => Some(Kind::Hash),
            (KIND_SET, true) => Some(Kind::Set),
            (KIND_SORTED_SET, true) => Some(Kind::SortedSet),
            _ => return None,
        };
        let deleted = get_origin(&mut input)?;
        let writers_len = (input.try_get_u32_le().ok()? as usize).checked_mul(WRITER_BYTES)?;
        let (writers, _) = input.split_off(..writers_len)?.as_chunks::<WRITER_BYTES>();
        let writers = writers.iter().map(<[u8; _]>::as_slice).map(|mut writer| Writer {
            actor: Actor(writer.get_u64_le()),
            node: writer.get_u64_le(),
            observed: Timestamp(writer.get_u64_le()),
        });
        let subset = match is_sparse {
            true => Some(Box::new(WriterSubset::parse(&mut input, writers.len())?)),
            false => None,
        };
        let horizon = get_horizon(&mut input, deleted)?;
        let data = body.slice_ref(data);
        let offsets = body.slice_ref(offsets);
        let state = Self {
            dot: NO_DOT,
            form,
            horizon,
            hidden,
            writers: writers.collect(),
            subset,
            key_elements: Vec::new(),
            kind,
            data,
            order: body.slice_ref(order),
            offsets,
        };
        Some((state, input))
    }

    fn validate_entries(&self) -> Option<()> {
        let mut previous = None;
        let mut hidden = Totals::default();
        for index in 0..self.len() {
            let entry = self.entry(index)?;
            let mut input = entry;
            let name = get_bytes(&mut input)?;
            if input.is_empty() || previous.replace(name).is_some_and(|previous| previous >= name) {
                return None;
            }
            if !self.is_patch() {
                hidden.count_if_hidden(entry);
            }
            let mut section = Section::Data;
            while !input.is_empty() {
                let next = Section::of(input[0]);
                let raw = RawElement::parse(&mut input)?;
                (self.is_valid(&raw, self.kind?) && section <= next).then_some(())?;
                section = next;
            }
            ((section == Section::Marks) == self.is_patch()).then_some(())?;
        }
        (hidden == self.hidden).then_some(())
    }

    /// Checks that both orders are sorted, and that the first has exactly the entries that are not removals.
    fn validate_order(&self) -> Option<()> {
        if matches!(self.form, Form::Whole | Form::Excerpt(_)) {
            return Some(());
        }
        // Reading the entries in sequence is much faster than in order of score.
        let scores: Vec<Option<Score>> = self.scores().collect();
        (scores.iter().flatten().count() == self.slots(Order::Own).len()).then_some(())?;
        for order in [Order::Own, Order::Beneath] {
            let mut previous = None;
            for at in self.slots(order) {
                let slot = self.slot_with(at, |index| *scores.get(index)?)?;
                let score = *scores.get(slot.index as usize)?;
                let is_sorted = previous.replace(slot) < Some(slot);
                (is_sorted && (order == Order::Beneath || score == Some(slot.score))).then_some(())?;
            }
        }
        Some(())
    }

    /// Returns the score of each entry, or `None` for a removal.
    fn scores(&self) -> impl Iterator<Item = Option<Score>> {
        (0..self.len()).map(|index| Some(self.score(self.member(self.entry(index)?)?)))
    }

    /// Returns one of this state's entries without its marks, or `None` if it is removed or hidden.
    #[inline]
    pub(crate) fn member<'a>(&self, entry: &'a [u8]) -> Option<&'a [u8]> {
        match self.is_patch() {
            true => without_marks(entry).filter(|entry| is_member(entry)),
            false => (self.hidden.length == 0 || is_member(entry)).then_some(entry),
        }
    }

    /// Returns `true` if an element's writers exist, and it may appear in a value of type `kind`.
    fn is_valid(&self, raw: &RawElement<'_>, kind: Kind) -> bool {
        self.writer(raw.writer).is_some_and(|writer| raw.timestamp <= writer.observed)
            && match raw.value {
                RawValue::String(_) | RawValue::Extended(..) => kind == Kind::String,
                RawValue::Count(_, RawCount { writer, .. }) => {
                    matches!(kind, Kind::String | Kind::Hash) && self.writer(writer).is_some()
                }
                RawValue::Field(_) => kind == Kind::Hash,
                RawValue::Member => kind == Kind::Set,
                RawValue::Mark => kind != Kind::String,
                RawValue::Score { .. } => kind == Kind::SortedSet,
                RawValue::ScoreCount(RawCount { writer, total, taken, .. }) => {
                    kind == Kind::SortedSet
                        && self.writer(writer).is_some()
                        && total.is_finite()
                        && taken.is_none_or(|taken| total.minus(taken.amount).is_finite())
                }
                RawValue::CounterReset(expires_at) | RawValue::Deadline { expires_at, .. } => {
                    kind == Kind::String && (expires_at <= limits::MAX_EXPIRY_MS || expires_at == NEVER)
                }
            }
    }

    fn resolve(&self, raw: &RawElement<'_>) -> Option<Element> {
        let actor = |index: usize| self.writer(index).map(|writer| writer.actor);
        let value = match raw.value {
            RawValue::String(bytes) => ElementValue::String(Content::from_bytes(self.share(bytes)).ok()?),
            RawValue::Extended(union, bytes) => {
                ElementValue::Extended(union, Content::from_bytes(self.share(bytes)).ok()?)
            }
            RawValue::Count(unit, count) => ElementValue::Count(unit, count.resolve(actor(count.writer)?)),
            RawValue::Field(bytes) => ElementValue::Field(self.share(bytes)),
            RawValue::Member => ElementValue::Member,
            RawValue::Mark => ElementValue::Mark,
            RawValue::Score { score, if_greater } => ElementValue::Score { score, if_greater },
            RawValue::ScoreCount(count) => ElementValue::ScoreCount(count.resolve(actor(count.writer)?)),
            RawValue::CounterReset(expires_at) => ElementValue::CounterReset(expires_at),
            RawValue::Deadline { expires_at, since } => ElementValue::Deadline { expires_at, since },
        };
        let origin = WriteOrigin { timestamp: raw.timestamp, actor: actor(raw.writer)? };
        Some(Element { origin, anchor: raw.anchor.unwrap_or(origin), value })
    }

    /// Returns the writer to which elements refer as `index`, unless this state omits it.
    #[inline]
    fn writer(&self, index: usize) -> Option<&Writer> {
        match &self.subset {
            Some(subset) => self.writers.get(subset.indexes.binary_search(&index.try_into().ok()?).ok()?),
            None => self.writers.get(index),
        }
    }

    /// Returns the number of writers, including those that a patch omits.
    pub(crate) fn total_writers(&self) -> usize {
        self.subset.as_ref().map_or(self.writers.len(), |subset| subset.total as usize)
    }

    /// Returns the size of the listed writers in bytes.
    pub(crate) fn writer_bytes(&self) -> usize {
        let subset_bytes = self.subset.as_ref().map_or(0, |subset| (1 + subset.indexes.len()) * OFFSET_BYTES);
        self.writers.len() * WRITER_BYTES + subset_bytes
    }

    /// Returns the number of entries.
    pub(crate) const fn len(&self) -> usize {
        self.offsets.len() / OFFSET_BYTES
    }

    pub(crate) fn totals(&self) -> Totals {
        match self.form {
            Form::Patch { totals, .. } | Form::Excerpt(totals) => totals,
            Form::Whole | Form::Base => {
                let bytes = (self.entry_bytes() - self.order.len()) as u32;
                Totals {
                    length: self.len() as u32 - self.hidden.length,
                    bytes: bytes.saturating_sub(self.hidden.bytes),
                }
            }
        }
    }

    pub(crate) const fn is_patch(&self) -> bool {
        matches!(self.form, Form::Patch { .. })
    }

    pub(crate) const fn is_excerpt(&self) -> bool {
        matches!(self.form, Form::Excerpt(_))
    }

    /// Returns `true` if this is a patch whose parent is `other`. The writer indexes of `other` are then valid here.
    pub(crate) fn rests_on(&self, other: &Self) -> bool {
        let index = |at: usize| self.subset.as_ref().map_or(at, |subset| subset.indexes[at] as usize);
        let is_same = |(at, ours): (usize, &Writer)| {
            other.writer(index(at)).is_none_or(|theirs| theirs.actor == ours.actor)
        };
        matches!(self.form, Form::Patch { parent, .. } if parent == other.dot)
            && other.total_writers() <= self.total_writers()
            && (other.total_writers()..self.total_writers()).all(|added| self.writer(added).is_some())
            && self.writers.iter().enumerate().all(is_same)
    }

    /// Returns the approximate encoded size in bytes.
    pub(crate) const fn size(&self) -> usize {
        self.data.len() + self.order.len() + self.offsets.len()
    }

    fn header_bytes(&self) -> usize {
        offset(&self.offsets, 0).unwrap_or(self.data.len())
    }

    /// Returns the size of the entries, with their order and offsets, in bytes.
    pub(crate) fn entry_bytes(&self) -> usize {
        self.size() - self.header_bytes()
    }

    /// Returns the size that this layer and those beneath it would have as one whole state, in bytes.
    pub(crate) fn live_bytes(&self) -> usize {
        let writer_bytes = self.total_writers() * WRITER_BYTES;
        self.header_bytes() + writer_bytes + self.totals().bytes as usize + OFFSET_BYTES - self.writer_bytes()
    }

    /// Returns the numbers of the slots of one order.
    pub(crate) const fn slots(&self, order: Order) -> Range<usize> {
        match (self.form, order) {
            (Form::Base, Order::Own) => 0..self.order.len() / OFFSET_BYTES,
            (Form::Patch { own_slots, .. }, Order::Own) => 0..own_slots as usize,
            (Form::Patch { own_slots, .. }, Order::Beneath) => {
                own_slots as usize..self.order.len() / SLOT_BYTES
            }
            _ => 0..0,
        }
    }

    #[inline]
    pub(crate) fn slot(&self, at: usize) -> Option<Slot> {
        self.slot_with(at, |index| Some(self.score(self.entry(index)?)))
    }

    /// Returns a slot. A base saves space by not repeating its scores, which `score_of` supplies for an entry index.
    #[inline]
    fn slot_with(&self, at: usize, score_of: impl FnOnce(usize) -> Option<Score>) -> Option<Slot> {
        if self.is_patch() {
            let mut input = self.order.get(at * SLOT_BYTES..)?;
            return Some(Slot { score: Score::new(get_f64(&mut input)?)?, index: offset(input, 0)? as u32 });
        }
        let index = offset(&self.order, at)?;
        Some(Slot { score: score_of(index)?, index: index as u32 })
    }

    /// Returns the score that each entry's name has beneath this patch.
    pub(crate) fn scores_beneath(&self) -> Vec<Option<Score>> {
        let mut scores = vec![None; self.len()];
        for slot in self.slots(Order::Beneath).filter_map(|at| self.slot(at)) {
            scores[slot.index as usize] = Some(slot.score);
        }
        scores
    }

    /// Returns the rank of an entry of this excerpt in the whole collection, if the read needs it.
    pub(crate) fn excerpt_rank(&self, index: usize) -> Option<usize> {
        offset(&self.order, index).filter(|rank| *rank != NO_RANK as usize)
    }

    /// Returns the names of the entries in ascending order.
    pub(crate) fn names(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len()).filter_map(|index| self.entry(index)).map(entry_name)
    }

    /// Returns the encoded entry at `index`.
    #[inline]
    pub(crate) fn entry(&self, index: usize) -> Option<&[u8]> {
        let end = offset(&self.offsets, index + 1).unwrap_or(self.data.len());
        self.data.get(offset(&self.offsets, index)?..end)
    }

    /// Finds the encoded entry with the given name in O(log n) time.
    pub(crate) fn find(&self, name: &[u8]) -> Option<&[u8]> {
        self.entry(self.position(name, 0)).filter(|entry| entry_name(entry) == name)
    }

    /// Returns the index of the first entry from `low` on whose name does not precede `name`, in O(log n) time.
    pub(crate) fn position(&self, name: &[u8], mut low: usize) -> usize {
        let mut high = self.len();
        while low < high {
            let middle = usize::midpoint(low, high);
            match self.entry(middle).is_some_and(|entry| entry_name(entry) < name) {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        low
    }

    /// Decodes the elements of one of this state's entries.
    pub(crate) fn elements(&self, entry: &[u8]) -> Vec<Element> {
        raw_elements(entry).filter_map(|raw| self.resolve(&raw)).collect()
    }

    /// Returns the score in one of this state's entries. In a hash or set, that is the [`name_score`].
    #[inline]
    pub(crate) fn score(&self, entry: &[u8]) -> Score {
        let mut input = entry;
        let name = get_bytes(&mut input).unwrap_or_default();
        if self.kind != Some(Kind::SortedSet) {
            return name_score(name);
        }
        // Loads call this for every member, and most members have one element.
        if let Ok(&[TAG_SCORE, .., a, b, c, d, e, f, g, h]) = <&[u8; PLAIN_SCORE_BYTES]>::try_from(input)
            && let Some(score) = Score::new(f64::from_le_bytes([a, b, c, d, e, f, g, h]))
        {
            return score;
        }
        match RawElement::parse(&mut input).map(|raw| raw.value) {
            Some(RawValue::ScoreCount(RawCount { total, taken: None, .. })) if input.is_empty() => {
                ScoreSum::default().plus(total).to_score()
            }
            _ => self.combined_score(entry),
        }
    }

    fn combined_score(&self, entry: &[u8]) -> Score {
        let elements: SmallVec<Element, 8> =
            raw_elements(entry).filter_map(|raw| self.resolve(&raw)).collect();
        element::score_sum(&elements).to_score()
    }

    /// Converts a part of one of this state's entries to `Bytes` without copying it.
    pub(crate) fn share(&self, part: &[u8]) -> Bytes {
        self.data.slice_ref(part)
    }

    /// Returns the timestamp of the latest write by `actor` that this state includes.
    pub(crate) fn observed(&self, actor: Actor) -> Option<Timestamp> {
        self.writers.iter().find(|writer| writer.actor == actor).map(|writer| writer.observed)
    }

    /// Returns `true` if this state includes the write `origin`, whose elements it has therefore either stored or removed.
    pub(crate) fn has_observed(&self, origin: WriteOrigin) -> bool {
        let mut writers = self.writers.iter().filter(|writer| writer.observed >= origin.timestamp);
        writers.any(|writer| writer.actor == origin.actor || writer.actor == EVERY_ACTOR)
    }

    /// Returns `true` if this state, which lacks `element`, has removed it. An expiry is no removal, because it can be revoked.
    pub(crate) fn has_removed(&self, element: &Element) -> bool {
        self.has_observed(element.origin)
            && (element.anchor >= self.horizon.expiry() || element.is_deadline())
    }

    /// Returns the size of the hidden entries of a whole state or base, in bytes.
    pub(crate) const fn hidden_bytes(&self) -> usize {
        self.hidden.bytes as usize
    }

    /// Returns the names of the entries that have a count. Takes O(n) time for n entries.
    pub(crate) fn counted_names(&self) -> impl Iterator<Item = Bytes> {
        self.names_where(self.kind != Some(Kind::Set), |entry| {
            raw_elements(entry).any(|raw| matches!(raw.value, RawValue::Count(..) | RawValue::ScoreCount(_)))
        })
    }

    /// Returns the names of the entries that have nothing but hidden counts.
    pub(crate) fn hidden_names(&self) -> impl Iterator<Item = Bytes> {
        let may_have = self.is_patch() || self.hidden.length > 0;
        self.names_where(may_have, |entry| first_section(entry) == Some(Section::HiddenCounts))
    }

    fn names_where(&self, may_have: bool, is_selected: fn(&[u8]) -> bool) -> impl Iterator<Item = Bytes> {
        let entries = (0..if may_have { self.len() } else { 0 }).filter_map(|index| self.entry(index));
        entries.filter(move |entry| is_selected(entry)).map(|entry| self.share(entry_name(entry)))
    }

    pub(crate) fn clear_entries(&mut self) {
        self.kind = None;
        self.hidden = Totals::default();
        self.data = Bytes::new();
        self.order = Bytes::new();
        self.offsets = Bytes::new();
    }
}

/// A position in the entries of a version.
#[derive(Clone, Copy)]
pub(crate) struct Cursor<'a> {
    pub(crate) version: &'a EncodedState,
    pub(crate) index: usize,
    /// The entry at `index`, or `None` at the end.
    pub(crate) entry: Option<&'a [u8]>,
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(version: &'a EncodedState, index: usize) -> Self {
        Self { version, index, entry: version.entry(index) }
    }

    pub(crate) fn name(&self) -> Option<&'a [u8]> {
        self.entry.map(entry_name)
    }

    pub(crate) fn advance(&mut self, count: usize) {
        *self = Self::new(self.version, self.index + count);
    }
}

/// Removes the order from the end of `data`, which is a state without its offsets that has `entries` entries that are not hidden.
fn parse_order<'a>(data: &mut &'a [u8], form: u8, entries: usize) -> Option<(Form, &'a [u8])> {
    match form {
        FORM_BASE | FORM_BASE_WITH_HIDDEN => Some((Form::Base, take_last(data, entries, OFFSET_BYTES)?)),
        FORM_EXCERPT => {
            let totals = Totals::parse(take_last(data, 1, TOTALS_BYTES)?)?;
            Some((Form::Excerpt(totals), take_last(data, entries, OFFSET_BYTES)?))
        }
        FORM_PATCH | FORM_SPARSE_PATCH => {
            let mut trailer = take_last(data, 1, PATCH_TRAILER_BYTES)?;
            let own_slots = trailer.get_u32_le();
            let slots = own_slots.checked_add(trailer.get_u32_le())?;
            let parent = Dot::new(Actor(trailer.get_u64_le()), trailer.get_u64_le());
            let form = Form::Patch { parent, totals: Totals::parse(trailer)?, own_slots };
            Some((form, take_last(data, slots as usize, SLOT_BYTES)?))
        }
        _ => None,
    }
}

#[inline]
fn take_last<'a>(data: &mut &'a [u8], count: usize, item_bytes: usize) -> Option<&'a [u8]> {
    data.split_off(data.len().checked_sub(count.checked_mul(item_bytes)?)?..)
}

/// Returns the score by which a hash field or set member is ordered: a hash of its name, as an integer below 2⁵².
#[inline]
pub(crate) fn name_score(name: &[u8]) -> Score {
    Score::new((xxhash_rust::xxh3::xxh3_64(name) >> 12) as f64).unwrap_or_default()
}

/// Turns a whole state into a base if it is a collection of at least `min_bytes`. Takes O(n log n) time for n entries.
pub(crate) fn ordered_from(whole: Content, min_bytes: usize) -> Content {
    let is_large = whole.as_body().len() >= min_bytes && is_collection(&whole);
    let Some(state) = is_large.then(|| EncodedState::from_content(&whole)).flatten() else { return whole };
    debug_assert_eq!(state.form, Form::Whole);
    let mut slots: Vec<_> =
        state.scores().zip(0..).filter_map(|(score, index)| Some(Slot { score: score?, index })).collect();
    slots.sort_unstable();
    let (entries, offsets) = whole.as_bytes().split_at(CONTENT_PREFIX_BYTES + state.data.len());
    let mut out = Vec::with_capacity(whole.as_bytes().len() + slots.len() * OFFSET_BYTES);
    out.extend_from_slice(entries);
    out.extend(slots.iter().flat_map(|slot| slot.index.to_le_bytes()));
    out.extend_from_slice(offsets);
    into_content(out, if state.hidden.length > 0 { FORM_BASE_WITH_HIDDEN } else { FORM_BASE })
}

fn into_content(mut encoded: Vec<u8>, form: u8) -> Content {
    encoded[CONTENT_PREFIX_BYTES] = form;
    let content = Content::from_bytes(encoded.into()).unwrap_or_else(|_| unreachable!("it has no headers"));
    content.marked_as_crdt()
}

/// Returns the size to which the limit applies: that of a plain value, or the [`EncodedState::live_bytes`].
pub(crate) fn live_bytes(content: &Content) -> usize {
    let is_layer = content.is_crdt() && content.as_body().first() != Some(&FORM_WHOLE);
    let layer = is_layer.then(|| EncodedState::from_content(content)).flatten();
    layer.map_or(content.as_body().len(), |layer| layer.live_bytes())
}

/// Returns the size of the hidden entries of a whole state or base, in bytes.
pub(crate) fn hidden_bytes(content: &Content) -> usize {
    let has_hidden = content.is_crdt()
        && matches!(content.as_body().first(), Some(&(FORM_WHOLE_WITH_HIDDEN | FORM_BASE_WITH_HIDDEN)));
    has_hidden.then(|| EncodedState::from_content(content)).flatten().map_or(0, |state| state.hidden_bytes())
}

/// Returns `true` if an encoded entry has data, and not only hidden counts or marks.
#[inline]
pub(crate) fn is_member(entry: &[u8]) -> bool {
    first_section(entry) == Some(Section::Data)
}

#[inline]
fn first_section(mut entry: &[u8]) -> Option<Section> {
    get_bytes(&mut entry)?;
    entry.first().copied().map(Section::of)
}

/// Returns the name of an encoded entry.
#[inline]
pub(crate) fn entry_name(mut entry: &[u8]) -> &[u8] {
    get_bytes(&mut entry).unwrap_or_default()
}

/// Returns `true` if `content` is a patch.
pub(crate) fn is_patch(content: &Content) -> bool {
    content.is_crdt() && matches!(content.as_body().first(), Some(&(FORM_PATCH | FORM_SPARSE_PATCH)))
}

/// Returns `true` if `content` is the state or a patch of a hash, set or sorted set.
pub(crate) fn is_collection(content: &Content) -> bool {
    content.is_crdt() && content.as_body().get(1).is_some_and(|kind| *kind != KIND_NONE)
}

/// Returns the number of writers of a CRDT state in O(1) time, or `None` if `content` is a plain string.
pub(crate) fn writer_count(content: &Content) -> Option<usize> {
    let body = content.is_crdt().then(|| content.as_body())?;
    let mut input = body.get(WRITER_COUNT_OFFSET..)?;
    let listed = input.try_get_u32_le().ok()? as usize;
    if body[0] == FORM_SPARSE_PATCH { offset(input.get(listed * WRITER_BYTES..)?, 0) } else { Some(listed) }
}

/// Returns an encoded entry of a patch without its marks, or `None` if the patch has removed the entry.
pub(crate) fn without_marks(entry: &[u8]) -> Option<&[u8]> {
    let mut rest = entry;
    get_bytes(&mut rest)?;
    let elements_len = rest.len();
    while *rest.first()? & !TAG_HAS_ANCHOR != TAG_MARK {
        RawElement::parse(&mut rest)?;
    }
    (rest.len() < elements_len).then(|| &entry[..entry.len() - rest.len()])
}

/// Returns the writer indexes to which an encoded entry refers, with repetitions.
pub(crate) fn writer_indexes(entry: &[u8]) -> impl Iterator<Item = usize> {
    raw_elements(entry).flat_map(|raw| raw.writers())
}

fn raw_elements(mut entry: &[u8]) -> impl Iterator<Item = RawElement<'_>> {
    get_bytes(&mut entry);
    std::iter::from_fn(move || RawElement::parse(&mut entry))
}

#[inline]
fn offset(offsets: &[u8], index: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*offsets.get(index * OFFSET_BYTES..)?.first_chunk()?) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::count::Count;
    use crate::crdt::element::Unit;

    const ORIGIN: WriteOrigin = WriteOrigin { timestamp: Timestamp(9), actor: Actor(7) };
    const WRITERS: [Writer; 1] = [Writer { actor: ORIGIN.actor, node: 1, observed: ORIGIN.timestamp }];

    fn encode(kind: Kind, names: &[&str], value: &ElementValue) -> Vec<u8> {
        let mut encoder = Encoder::new(Horizon::at(ORIGIN), &WRITERS, &[], 0);
        for name in names {
            encoder.put_entry(name.as_bytes(), &[Element::new(ORIGIN, value.clone())]);
        }
        encoder.finish(kind).as_body().to_vec()
    }

    fn is_valid(body: &[u8]) -> bool {
        EncodedState::validate(Content::from_body(body), false).is_ok()
    }

    #[test]
    fn entries_must_be_sorted_and_match_the_kind() {
        assert!(is_valid(&encode(Kind::Set, &["", "a", "b"], &ElementValue::Member)));
        assert!(!is_valid(&encode(Kind::Set, &["b", "a"], &ElementValue::Member)));
        assert!(!is_valid(&encode(Kind::Set, &["a", "a"], &ElementValue::Member)));
        assert!(!is_valid(&encode(Kind::Hash, &["a"], &ElementValue::Member)));
    }

    #[test]
    fn order_must_be_sorted_and_complete() {
        let whole =
            Content::from_body(&encode(Kind::Set, &["a", "b"], &ElementValue::Member)).marked_as_crdt();
        let mut body = ordered_from(whole, 0).as_body().to_vec();
        let order = body.len() - 5 * OFFSET_BYTES;
        let first = body[order];
        for indexes in [[0, 1], [1, 0], [0, 0], [1, 1], [first, 2]] {
            [body[order], body[order + OFFSET_BYTES]] = indexes;
            assert_eq!(is_valid(&body), indexes == [first, 1 - first], "{indexes:?}");
        }
    }

    #[test]
    fn wrong_forms_kinds_and_tags_are_rejected() {
        let body = encode(Kind::Set, &["a"], &ElementValue::Member);
        let tag = 22 + WRITER_BYTES + 2;
        assert_eq!(body[tag], TAG_MEMBER);
        for (at, reserved) in [
            (0, FORM_PATCH),
            (0, FORM_EXCERPT),
            (0, FORM_BASE),
            (0, 4),
            (0, 5),
            (1, 4),
            (tag, TAG_MARK),
            (tag, 9),
        ] {
            let mut body = body.clone();
            body[at] = reserved;
            assert!(!is_valid(&body), "byte {at} is {reserved}");
        }
    }

    #[test]
    fn unknown_tags_are_newer_and_misplaced_tags_are_malformed() {
        let key_elements = [Element::new(ORIGIN, ElementValue::CounterReset(NEVER))];
        let string = Encoder::new(Horizon::at(ORIGIN), &WRITERS, &key_elements, 0).finish(Kind::String);
        let set = encode(Kind::Set, &["a"], &ElementValue::Member);
        for (mut body, at) in [(string.as_body().to_vec(), 22 + WRITER_BYTES), (set, 22 + WRITER_BYTES + 2)] {
            assert!(is_valid(&body));
            for (tag, expected) in [(MAX_TAG + 1, DecodeError::NEWER), (TAG_SCORE, DecodeError::Malformed)] {
                body[at] = tag;
                assert_eq!(
                    EncodedState::validate(Content::from_body(&body[..]), false).err(),
                    Some(expected)
                );
            }
        }
    }

    #[test]
    fn scores_must_be_numbers_in_a_sorted_set() {
        let score = ElementValue::Score { score: Score::from(1), if_greater: Some(false) };
        let count = |rounded| {
            let total = ScoreSum { rounded, error: 0.0 };
            ElementValue::ScoreCount(Count::new(ORIGIN.actor, total))
        };
        for value in [&score, &count(1.0)] {
            assert!(is_valid(&encode(Kind::SortedSet, &["a"], value)));
            assert!(!is_valid(&encode(Kind::Hash, &["a"], value)));
        }
        assert!(!is_valid(&encode(Kind::SortedSet, &["a"], &ElementValue::Member)));
        assert!(!is_valid(&encode(Kind::SortedSet, &["a"], &count(f64::INFINITY))));
        let mut body = encode(Kind::SortedSet, &["a"], &score);
        let end = body.len() - 2 * OFFSET_BYTES;
        body[end - 8..end].copy_from_slice(&f64::NAN.to_le_bytes());
        assert!(!is_valid(&body));
    }

    #[test]
    fn patch_must_list_writers_of_its_elements_in_order() {
        let writers = [8, 9, ORIGIN.actor.0].map(|actor| Writer { actor: Actor(actor), ..WRITERS[0] });
        for (listed, expected) in
            [(&[2][..], true), (&[0, 2], true), (&[0, 1], false), (&[2, 0], false), (&[2, 2], false)]
        {
            let mut encoder = Encoder::listing(Horizon::at(ORIGIN), &writers, Some(listed), &[], 0);
            encoder.put_entry(b"a", &[Element::new(ORIGIN, ElementValue::Mark)]);
            let patch = encoder.finish_patch(Kind::Set, NO_DOT, Totals::default(), Vec::new(), Vec::new());
            assert_eq!(is_valid(patch.as_body()), expected, "{listed:?}");
        }
    }

    #[test]
    fn extreme_totals_round_trip() {
        for total in [i128::MIN, -65, -1, 0, 64, i128::MAX] {
            let count = ElementValue::Count(
                Unit::One,
                Count { generation: u64::MAX, ..Count::new(ORIGIN.actor, total) },
            );
            let state = EncodedState::parse(&encode(Kind::Hash, &["a"], &count).into()).expect("valid state");
            assert_eq!(
                state.elements(state.find(b"a").expect("entry exists")),
                [Element::new(ORIGIN, count)]
            );
        }
    }
}
