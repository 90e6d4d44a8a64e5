//! Lookups, ranks and ranges in a chain of layers.
//!
//! # Problem
//!
//! A large collection is a base and several [patches](crate::crdt::patch). Merging them for a read would take O(n) time.
//!
//! # Design
//!
//! In a chain, each layer has observed those below it, so the topmost entry with a name is the current one. Each layer
//! stores its members in order of score. A patch also stores the scores that its names have beneath it, in a second order.
//! If a member of the first order counts as 1 and one of the second as -1, all outdated positions cancel out, and a rank
//! is a sum of binary searches. This is the logarithmic method with deletions (Bentley and Saxe, 1980).
//!
//! The score of a hash field or set member is a hash of its name, which gives scans a stable cursor.
//!
//! The scores beneath a patch cannot be validated without the other layers. Wrong ones give wrong ranks, but every
//! search still ends.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use gramme_base::planted;

use crate::crdt::element::{self, Element, Kind};
use crate::crdt::layout::{
    Cursor, EncodedState, Encoder, Form, Order, Slot, Totals, entry_name, is_member, name_score,
    without_marks,
};
use crate::{Content, Score};

/// The number of consecutive outdated positions after which a search is faster than walking on.
const MAX_SKIPPED: usize = 32;
/// The number of members that a walk visits in the time of one search for a rank.
pub(crate) const MEMBERS_PER_SEARCH: usize = 32;

/// A chain of layers from the base upward, or one whole state or excerpt. The default has no members.
#[derive(Clone, Debug, Default)]
pub(crate) struct Layers(pub(crate) Vec<EncodedState>);

/// The place of a member in the order of its collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position<'a> {
    pub(crate) score: Score,
    pub(crate) name: &'a [u8],
}

/// An existing field or member.
#[derive(Clone, Copy)]
pub(crate) struct Member<'a> {
    layer: &'a EncodedState,
    /// The encoded entry, without marks.
    pub(crate) entry: &'a [u8],
}

impl<'a> Member<'a> {
    /// Returns the member in an entry of `layer`, or `None` if the entry records a removal or is hidden.
    #[inline]
    fn new(layer: &'a EncodedState, entry: &'a [u8]) -> Option<Self> {
        Some(Self { layer, entry: layer.member(entry)? })
    }

    #[inline]
    pub(crate) fn name(self) -> Bytes {
        self.layer.share(entry_name(self.entry))
    }

    pub(crate) fn value(self) -> Bytes {
        element::field_value(&self.layer.elements(self.entry))
    }

    #[inline]
    pub(crate) fn score(self) -> Score {
        self.layer.score(self.entry)
    }

    #[inline]
    pub(crate) fn position(self) -> Position<'a> {
        Position { score: self.score(), name: entry_name(self.entry) }
    }
}

/// Finds a member of a chain in O(log n) time per layer.
pub(crate) fn find<'a>(chain: &'a [EncodedState], name: &[u8]) -> Option<Member<'a>> {
    let (layer, entry) = chain.iter().rev().find_map(|layer| Some((layer, layer.find(name)?)))?;
    Member::new(layer, entry)
}

/// The entries of several layers that have the same name.
struct Column<'a> {
    name: &'a [u8],
    top_layer: &'a EncodedState,
    top_entry: &'a [u8],
    /// The number of the lowest layer that has the name, and the index of its entry.
    bottom_layer: usize,
    bottom_index: usize,
}

/// Returns the entries of `layers` in ascending order of name.
fn columns(layers: &[EncodedState]) -> impl Iterator<Item = Column<'_>> {
    let mut cursors: Vec<_> = layers.iter().map(|layer| Cursor::new(layer, 0)).collect();
    std::iter::from_fn(move || {
        let names = cursors.iter().enumerate().filter_map(|(layer, cursor)| Some((cursor.name()?, layer)));
        let (name, bottom_layer) = names.min()?;
        let mut top = cursors[bottom_layer];
        let bottom_index = top.index;
        for cursor in cursors.iter_mut().filter(|cursor| cursor.name() == Some(name)) {
            top = *cursor;
            cursor.advance(1);
        }
        Some(Column { name, top_layer: top.version, top_entry: top.entry?, bottom_layer, bottom_index })
    })
}

/// Returns the next member that is not removed. Inlining this would slow down the loops over small collections.
#[inline(never)]
fn next_member<'a>(columns: &mut impl Iterator<Item = Column<'a>>) -> Option<Member<'a>> {
    columns.find_map(|column| Member::new(column.top_layer, column.top_entry))
}

/// Encodes a patch that applies `updates` to `chain`, and takes the place of all but its first `kept` layers.
///
/// The elements of each update must end with a mark, and the writers of `encoder` must start with those of the chain.
/// It must list those of the absorbed layers and of the updates.
/// Takes O(p log p + u log n) time for p absorbed entries and u updates.
pub(crate) fn encode_patch(
    mut encoder: Encoder<'_>,
    kind: Kind,
    chain: &[EncodedState],
    kept: usize,
    updates: &BTreeMap<&[u8], Vec<Element>>,
) -> Content {
    debug_assert!(kept > 0 && chain[0].form == Form::Base, "a patch needs an ordered base");
    let (lower, absorbed) = chain.split_at(kept);
    let scores_beneath: Vec<_> = absorbed.iter().map(EncodedState::scores_beneath).collect();
    let mut totals = chain[chain.len() - 1].totals();
    let mut own = Vec::new();
    let mut beneath = Vec::new();
    let mut columns = columns(if planted!(PatchDropEarlier) { &[] } else { absorbed }).peekable();
    let mut updates = updates.iter().map(|(name, elements)| (*name, elements)).peekable();
    for index in 0.. {
        let next = [columns.peek().map(|column| column.name), updates.peek().map(|(name, _)| *name)];
        let Some(name) = next.into_iter().flatten().min() else { break };
        let column = columns.next_if(|column| column.name == name);
        let old = match &column {
            Some(column) => Member::new(column.top_layer, column.top_entry),
            None => find(lower, name),
        };
        let score_beneath = match column.as_ref().filter(|_| !planted!(PatchBeneathFromMerged)) {
            Some(column) => scores_beneath[column.bottom_layer][column.bottom_index],
            None => old.map(Member::score),
        };
        beneath.extend(score_beneath.map(|score| Slot { score, index }));
        if let Some((_, elements)) = updates.next_if(|(updated, _)| *updated == name) {
            let new = without_marks(encoder.put_entry(name, elements)).filter(|entry| is_member(entry));
            totals.replace(old.map(|old| old.entry), new);
            let score = match kind {
                Kind::SortedSet => element::score_sum(elements).to_score(),
                _ => name_score(name),
            };
            own.extend(new.map(|_| Slot { score, index }));
        } else if let Some(column) = column {
            encoder.copy_entry(column.top_entry);
            own.extend(old.map(|member| Slot { score: member.score(), index }));
        }
    }
    encoder.finish_patch(kind, lower[kept - 1].dot, totals, own, beneath)
}

/// The remaining part of one order of one layer.
#[derive(Clone)]
struct Run<'a> {
    layer: &'a EncodedState,
    order: Order,
    slots: Range<usize>,
}

impl<'a> Run<'a> {
    /// Returns the position and the entry in a slot, or `None` if the slot is outside the run.
    fn get(&self, slot: usize) -> Option<(Position<'a>, &'a [u8])> {
        let Slot { score, index } = self.slots.contains(&slot).then(|| self.layer.slot(slot))??;
        let entry = self.layer.entry(index as usize)?;
        Some((Position { score, name: entry_name(entry) }, entry))
    }

    /// Returns the number of leading slots for which `precedes` returns `true`.
    fn count(&self, precedes: impl Fn(Position<'_>) -> bool) -> usize {
        let Range { mut start, mut end } = self.slots;
        while start < end {
            let middle = usize::midpoint(start, end);
            match self.get(middle).is_some_and(|(position, _)| precedes(position)) {
                true => start = middle + 1,
                false => end = middle,
            }
        }
        start - self.slots.start
    }

    /// Returns what `count` slots add to a rank.
    const fn weight(&self, count: usize) -> isize {
        match self.order {
            Order::Own => count.cast_signed(),
            Order::Beneath => -count.cast_signed(),
        }
    }

    fn pop(&mut self, is_descending: bool) -> Option<(Position<'a>, &'a [u8])> {
        let whole = self.clone();
        whole.get(if is_descending { self.slots.next_back()? } else { self.slots.next()? })
    }
}

impl Layers {
    pub(crate) fn totals(&self) -> Totals {
        self.0.last().map(EncodedState::totals).unwrap_or_default()
    }

    /// Returns the number of members in O(1) time.
    pub(crate) fn len(&self) -> usize {
        self.totals().length as usize
    }

    /// Returns `true` if ranks can be found without visiting all members. A small collection stores no order.
    pub(crate) fn is_ordered(&self) -> bool {
        self.0.first().is_some_and(|base| base.form != Form::Whole)
    }

    fn excerpt(&self) -> Option<&EncodedState> {
        self.0.first().filter(|layer| layer.is_excerpt())
    }

    pub(crate) fn find(&self, name: &[u8]) -> Option<Member<'_>> {
        find(&self.0, name)
    }

    /// Returns the members in ascending order of name.
    #[inline]
    pub(crate) fn members(&self) -> impl Iterator<Item = Member<'_>> {
        let mut columns = (self.0.len() > 1).then(|| columns(&self.0));
        let mut indexes = 0..;
        std::iter::from_fn(move || {
            if let Some(columns) = &mut columns {
                return next_member(columns);
            }
            let layer = self.0.first()?;
            indexes.by_ref().map_while(|index| layer.entry(index)).find_map(|entry| Member::new(layer, entry))
        })
    }

    /// Returns the members of a collection that stores no order, and therefore has no patches.
    fn unordered_members(&self) -> impl Iterator<Item = Member<'_>> {
        debug_assert!(!self.is_ordered() && self.0.len() <= 1);
        let layer = self.0.first();
        let indexes = 0..layer.map_or(0, EncodedState::len);
        indexes.filter_map(move |index| Member::new(layer?, layer?.entry(index)?))
    }

    fn runs(&self) -> impl Iterator<Item = Run<'_>> {
        let orders = [Order::Own, Order::Beneath];
        self.0
            .iter()
            .flat_map(move |layer| orders.map(|order| Run { layer, order, slots: layer.slots(order) }))
    }

    /// Returns the number of members for which `precedes` returns `true`, which must be the first ones. Takes O(log n)
    /// time per layer. An excerpt must have the member that follows them.
    pub(crate) fn count_before(&self, precedes: impl Fn(Position<'_>) -> bool) -> usize {
        let count = if let Some(excerpt) = self.excerpt() {
            let following = ranked_members(excerpt).filter(|(_, member)| !precedes(member.position()));
            following.map(|(rank, _)| rank).min().unwrap_or(usize::MAX)
        } else if self.is_ordered() {
            let sum: isize = self.runs().map(|run| run.weight(run.count(&precedes))).sum();
            usize::try_from(sum).unwrap_or(0)
        } else {
            self.unordered_members().filter(|member| precedes(member.position())).count()
        };
        count.min(self.len())
    }

    /// Returns the number of members that precede a member, and its score.
    pub(crate) fn rank(&self, name: &[u8]) -> Option<(usize, Score)> {
        let position = self.find(name)?.position();
        let rank = self.count_before(|other| other < position);
        (rank < self.len()).then_some((rank, position.score))
    }

    /// Returns the members that have the given ranks, in order. Takes O(log² n + k) time per layer for k members.
    pub(crate) fn range(&self, ranks: Range<usize>) -> Vec<Member<'_>> {
        let ranks = ranks.start..ranks.end.min(self.len());
        if ranks.is_empty() {
            return Vec::new();
        }
        if let Some(excerpt) = self.excerpt() {
            let inside = ranked_members(excerpt).filter(|(rank, _)| ranks.contains(rank));
            return inside.collect::<BTreeMap<_, _>>().into_values().collect();
        }
        if !self.is_ordered() {
            return select(self.unordered_members().map(|member| (member.score(), member)).collect(), ranks);
        }
        // A walk from either end needs no search, and leaderboards mostly read the last members.
        let is_descending = ranks.end == self.len();
        let mut found = Vec::new();
        if is_descending || ranks.start == 0 {
            self.walk(None, is_descending, ranks.len(), &mut found);
        }
        while found.len() < ranks.len() {
            let rank = if is_descending { ranks.end - 1 - found.len() } else { ranks.start + found.len() };
            let Some(first) = self.search(rank) else { break };
            let before = found.len();
            self.walk(Some(first), is_descending, ranks.len(), &mut found);
            assert!(found.len() > before, "a search returns a position whose weight is positive");
        }
        if is_descending {
            found.reverse();
        }
        found
    }

    /// Finds the position with a rank by bisecting all runs together, so that removed members cost nothing.
    fn search(&self, rank: usize) -> Option<Position<'_>> {
        let mut runs: Vec<_> = self.runs().collect();
        let mut rank = rank.cast_signed();
        let mut matches = Vec::with_capacity(runs.len());
        loop {
            let longest = runs.iter().max_by_key(|run| run.slots.len())?;
            let (pivot, _) = longest.get(usize::midpoint(longest.slots.start, longest.slots.end))?;
            let mut before = 0;
            let mut through = 0;
            for run in &runs {
                let less = run.count(|other| other < pivot);
                let slot = run.slots.start + less;
                let equal = usize::from(run.get(slot).is_some_and(|(other, _)| other == pivot));
                before += run.weight(less);
                through += run.weight(less + equal);
                matches.push(slot..slot + equal);
            }
            if (before..through).contains(&rank) {
                return Some(pivot);
            }
            for (run, equal) in runs.iter_mut().zip(matches.drain(..)) {
                match rank < before {
                    true => run.slots.end = equal.start,
                    false => run.slots.start = equal.end,
                }
            }
            if rank >= before {
                rank -= through;
            }
        }
    }

    /// Appends members from `first` on, or from one end, until `found` has `limit` or many positions are outdated.
    fn walk<'a>(
        &'a self,
        first: Option<Position<'_>>,
        is_descending: bool,
        limit: usize,
        found: &mut Vec<Member<'a>>,
    ) {
        let mut runs: Vec<_> = self.runs().collect();
        if let Some(first) = first {
            for run in &mut runs {
                match is_descending {
                    true => run.slots.end = run.slots.start + run.count(|other| other <= first),
                    false => run.slots.start += run.count(|other| other < first),
                }
            }
        }
        let mut heads: Vec<_> = runs.iter_mut().map(|run| run.pop(is_descending)).collect();
        let mut skipped = 0;
        while found.len() < limit && skipped < MAX_SKIPPED {
            let positions = heads.iter().flatten().map(|(position, _)| *position);
            let Some(next) = (if is_descending { positions.max() } else { positions.min() }) else { return };
            let mut weight = 0;
            let mut topmost = None;
            for (run, head) in runs.iter_mut().zip(&mut heads) {
                if let Some((_, entry)) = head.filter(|(position, _)| *position == next) {
                    weight += run.weight(1);
                    if run.order == Order::Own {
                        topmost = Member::new(run.layer, entry);
                    }
                    *head = run.pop(is_descending);
                }
            }
            skipped = if weight > 0 { 0 } else { skipped + 1 };
            found.extend(topmost.filter(|_| weight > 0));
        }
    }

    /// Returns up to `count` distinct random members. A negative count allows repetition.
    pub(crate) fn sample(&self, count: i64, seed: u64) -> Vec<Member<'_>> {
        let ranks = random_ranks(self.len(), count, seed).into_iter();
        match &self.0[..] {
            // Any order gives the same distribution.
            [layer] if !layer.is_excerpt() && layer.hidden.length == 0 => {
                ranks.filter_map(|index| Member::new(layer, layer.entry(index)?)).collect()
            }
            [base, ..] if !base.is_excerpt() && ranks.len() > self.len() / MEMBERS_PER_SEARCH => {
                let all: Vec<_> = self.members().collect();
                ranks.filter_map(|index| all.get(index).copied()).collect()
            }
            _ => ranks.flat_map(|rank| self.range(rank..rank + 1)).collect(),
        }
    }
}

fn ranked_members(excerpt: &EncodedState) -> impl Iterator<Item = (usize, Member<'_>)> {
    (0..excerpt.len()).filter_map(|index| {
        Some((excerpt.excerpt_rank(index)?, Member::new(excerpt, excerpt.entry(index)?)?))
    })
}

/// Returns the members that have the given ranks among `candidates`, in O(n + k log k) time.
pub(crate) fn select(mut candidates: Vec<(Score, Member<'_>)>, ranks: Range<usize>) -> Vec<Member<'_>> {
    let order = |(score, member): &(Score, Member<'_>), (other_score, other): &(Score, Member<'_>)| {
        score.cmp(other_score).then_with(|| entry_name(member.entry).cmp(entry_name(other.entry)))
    };
    if ranks.end < candidates.len() {
        candidates.select_nth_unstable_by(ranks.end, order);
        candidates.truncate(ranks.end);
    }
    if (1..candidates.len()).contains(&ranks.start) {
        candidates.select_nth_unstable_by(ranks.start, order);
    }
    let selected = candidates.get_mut(ranks.start..).unwrap_or_default();
    selected.sort_unstable_by(order);
    selected.iter().map(|(_, member)| *member).collect()
}

/// Chooses up to `count` distinct ranks below `len`, in the same way on every node. A negative count allows repetition.
pub(crate) fn random_ranks(len: usize, count: i64, seed: u64) -> Vec<usize> {
    let random = |draw: usize, below: usize| {
        (xxhash_rust::xxh3::xxh3_64(&(u128::from(seed) << 64 | draw as u128).to_le_bytes()) % below as u64)
            as usize
    };
    let draws = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    if count < 0 && len > 0 {
        return (0..draws).map(|draw| random(draw, len)).collect();
    }
    // A Fisher-Yates shuffle that stores only the moved ranks.
    let mut moved = BTreeMap::new();
    let mut ranks = Vec::new();
    for last in (0..len).rev().take(draws) {
        let chosen = random(last, last + 1);
        ranks.push(moved.insert(chosen, moved.get(&last).copied().unwrap_or(last)).unwrap_or(chosen));
    }
    ranks
}
