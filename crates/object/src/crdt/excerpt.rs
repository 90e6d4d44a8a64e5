//! Excerpts, which keep the reads of a large collection small.
//!
//! A node that is not an owner should not receive a whole collection to return ten members. A read therefore declares a
//! [`Projection`], and runs on an *excerpt*: the merged state with only the entries that the read needs, and their ranks.
//! It also has the member at each boundary of a range, so that the same code gives the same answers as on all layers.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use gramme_base::{Codec, DecodeError, enums, structs};

use crate::collection::page_ranks;
use crate::crdt::layers::{Layers, MEMBERS_PER_SEARCH, random_ranks};
use crate::crdt::layout::{EncodedState, entry_name};
use crate::crdt::state::CrdtState;
use crate::{Content, MemberRange, Object, PatchPolicy};

/// The maximum number of members that the selectors of an excerpt may select. Excerpts are built on worker threads.
const MAX_SELECTED_MEMBERS: usize = 4_096;
/// The maximum number of entries of concurrent versions that are merged for an excerpt.
const MAX_MERGED_ENTRIES: usize = 2_048;

/// The part of a hash, set or sorted set that a read needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Projection {
    /// The names of the fields or members.
    pub names: Vec<Bytes>,
    /// Whether the read needs the number of fields or members. A selector implies this.
    pub needs_length: bool,
    pub selectors: Vec<Selector>,
}

structs! { Projection { names: Vec<Bytes>, needs_length: bool, selectors: Vec<Selector>; } }

impl Projection {
    /// Returns `false` if the arguments of the selectors ask for more members than an excerpt may have.
    ///
    /// This is an estimate for combining reads. The actual number depends on the collection.
    #[must_use]
    pub fn is_within_budget(&self) -> bool {
        self.selectors.iter().map(Selector::estimated_cost).sum::<usize>() <= MAX_SELECTED_MEMBERS
    }
}

/// A read that depends on the order of a collection. Each variant has the arguments of the method that it makes valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selector {
    /// [`SortedSet::select`](crate::SortedSet::select), and with any limit [`SortedSet::count`](crate::SortedSet::count).
    Range { range: MemberRange, is_reversed: bool, offset: u64, limit: u64 },
    /// [`SortedSet::rank`](crate::SortedSet::rank).
    Rank(Bytes),
    /// [`Collection::sample`](crate::Collection::sample) and [`SortedSet::sample`](crate::SortedSet::sample).
    Sample { count: i64, seed: u64 },
    /// [`Collection::page`](crate::Collection::page).
    Page { cursor: u64, count: u64 },
}

enums! {
    Selector {
        Range { range, is_reversed, offset, limit } = 0,
        Rank(name) = 1,
        Sample { count, seed } = 2,
        Page { cursor, count } = 3
    }
}

impl Selector {
    /// Returns the total length of the names in the selector, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Range { range, .. } => range.size(),
            Self::Rank(name) => name.len(),
            Self::Sample { .. } | Self::Page { .. } => 0,
        }
    }

    /// Returns the number of members that the result of [`Self::ranks`] counts as, as far as the arguments determine it.
    fn estimated_cost(&self) -> usize {
        const SINGLE: usize = MEMBERS_PER_SEARCH + 1;
        // A count beyond the budget usually stands for "all", which may be few.
        const GUESS: usize = MAX_SELECTED_MEMBERS / 16;
        let known = |count: u64| if count <= MAX_SELECTED_MEMBERS as u64 { count as usize } else { GUESS };
        match *self {
            Self::Range { ref range, limit, .. } => {
                let members = match *range {
                    MemberRange::Ranks { start, stop } if start <= stop && (start < 0) == (stop < 0) => {
                        known(limit.min(stop.abs_diff(start) + 1))
                    }
                    MemberRange::Ranks { .. } => known(limit),
                    MemberRange::Scores { .. } => known(limit) + 2 * SINGLE,
                    MemberRange::Names { .. } => known(limit) + 4 * SINGLE,
                };
                MEMBERS_PER_SEARCH + members
            }
            Self::Rank(_) => SINGLE,
            Self::Sample { count, .. } => known(count.unsigned_abs()) * SINGLE,
            Self::Page { count, .. } => known(count) + SINGLE,
        }
    }

    /// Returns the ranks that an excerpt needs for this read, or `None` if they are expensive to find.
    fn ranks(&self, layers: &Layers) -> Option<Vec<Range<usize>>> {
        let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        let mut ranges = Vec::new();
        let mut single = Vec::new();
        match *self {
            Self::Range { ref range, is_reversed, offset, limit } => {
                let ranks = range.ranks(layers, is_reversed)?;
                match range {
                    MemberRange::Ranks { .. } => {}
                    MemberRange::Scores { .. } => single.extend([ranks.start, ranks.end]),
                    MemberRange::Names { .. } => {
                        single.extend([0, ranks.start, ranks.end, layers.len().saturating_sub(1)]);
                    }
                }
                ranges.push(crate::sorted_set::window(ranks, is_reversed, size(offset), size(limit)));
            }
            // The member is found by its name.
            Self::Rank(_) => {}
            Self::Sample { count, .. } if size(count.unsigned_abs()) > MAX_SELECTED_MEMBERS => return None,
            Self::Sample { count, seed } => single = random_ranks(layers.len(), count, seed),
            Self::Page { cursor, count } => {
                let ranks = page_ranks(layers, cursor, size(count));
                ranges.push(ranks.start..ranks.end + 1);
            }
        }
        ranges.extend(single.into_iter().map(|rank| rank..rank + 1));
        Some(ranges)
    }
}

/// The merged state of a collection, with only the entries that a [`Projection`] selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Excerpt(pub(crate) Content);

impl Excerpt {
    /// Returns the encoded size in bytes.
    #[must_use]
    pub const fn size(&self) -> usize {
        self.0.as_bytes().len()
    }
}

impl Codec for Excerpt {
    const MIN_SIZE: usize = Content::MIN_SIZE;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.0.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        EncodedState::validate(Content::decode_from(input)?, true).map(Self)
    }
}

impl Object {
    /// Returns the part of a collection that `projection` selects. The result does not depend on the time.
    ///
    /// Returns `None` if the key is not a collection or is cheap to read whole, or if the excerpt would need thousands of
    /// entries. Takes O(log² n) time per name and O(log³ n) per selector for n entries.
    #[must_use]
    pub fn excerpt(&self, projection: &Projection) -> Option<Excerpt> {
        if !self.has_patch() && self.whole_version_bytes() < PatchPolicy::DEFAULT.min_base_bytes {
            return None;
        }
        let mut state = self.merged_crdt().filter(CrdtState::is_uniform_collection)?;
        let kind = state.kind()?;
        let layers = match projection.needs_length || !projection.selectors.is_empty() {
            true if state.unmerged_entries() > MAX_MERGED_ENTRIES => return None,
            true => state.layers(None),
            false => Layers::default(),
        };
        let mut ranges = Vec::new();
        let mut budget = MAX_SELECTED_MEMBERS;
        for selector in &projection.selectors {
            for range in selector.ranks(&layers)? {
                budget = budget.checked_sub(MEMBERS_PER_SEARCH + range.len())?;
                ranges.push(range);
            }
        }
        let mut entries: BTreeMap<&[u8], _> = projection.names.iter().map(|name| (&name[..], None)).collect();
        for selector in &projection.selectors {
            if let Selector::Rank(name) = selector
                && let Some(((rank, _), member)) = layers.rank(name).zip(layers.find(name))
            {
                entries.insert(name, Some((rank, member.entry)));
            }
        }
        for range in ranges {
            for (rank, member) in range.clone().zip(layers.range(range)) {
                entries.insert(entry_name(member.entry), Some((rank, member.entry)));
            }
        }
        let mut encoder = state.encoder(64 * entries.len());
        let mut ranks = Vec::new();
        for (name, selected) in entries {
            if let Some((rank, entry)) = selected {
                encoder.copy_entry(entry);
                ranks.push(Some(rank));
            } else if let elements @ [_, ..] = &state.elements(Some(name))[..] {
                encoder.put_entry(name, elements);
                ranks.push(None);
            }
        }
        Some(Excerpt(encoder.finish_excerpt(kind, layers.totals(), &ranks)))
    }
}
