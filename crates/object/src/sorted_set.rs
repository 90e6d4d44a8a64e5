//! Queries on an encoded sorted set.
//!
//! Members are stored in order of name, like the fields of a hash, so that a write changes only the entries that it
//! names. There is no index by score. A query by rank or score scans all entries without allocating for each, and
//! sorts only the members that it returns.

use bytes::Bytes;

use crate::Score;
use crate::crdt::layout::{EncodedState, entry_name};

/// A member's score and its index in order of name. The derived order is that of the sorted set.
type Position = (Score, usize);

/// The number of candidates that a selection collects, beyond twice the number that it needs, before it discards
/// the worst.
const SPARE_CANDIDATES: usize = 32;

/// One end of a range of scores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScoreBound {
    Included(Score),
    Excluded(Score),
}

/// One end of a range of member names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NameBound {
    /// A bound that precedes all names.
    Lowest,
    /// A bound that follows all names.
    Highest,
    Included(Bytes),
    Excluded(Bytes),
}

/// A range of the members of a sorted set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberRange {
    /// The members from rank `start` up to and including rank `stop`. The first member has rank 0, and the last -1.
    Ranks { start: i64, stop: i64 },
    /// The members whose scores are between two bounds.
    Scores { min: ScoreBound, max: ScoreBound },
    /// The members whose names are between two bounds.
    Names { min: NameBound, max: NameBound },
}

gramme_base::enums! {
    ScoreBound { Included(score) = 0, Excluded(score) = 1 }
    NameBound { Lowest = 0, Highest = 1, Included(name) = 2, Excluded(name) = 3 }
    MemberRange { Ranks { start, stop } = 0, Scores { min, max } = 1, Names { min, max } = 2 }
}

impl MemberRange {
    /// The range of all members.
    pub const ALL: Self = Self::Ranks { start: 0, stop: -1 };

    /// Returns the total length of the names in the range's bounds, in bytes.
    pub(crate) fn size(&self) -> usize {
        let size = |bound: &NameBound| match bound {
            NameBound::Included(name) | NameBound::Excluded(name) => name.len(),
            NameBound::Lowest | NameBound::Highest => 0,
        };
        if let Self::Names { min, max } = self { size(min) + size(max) } else { 0 }
    }

    /// Returns `true` unless the range excludes a member by its score or name.
    #[inline]
    pub(crate) fn admits<'a>(&self, name: impl FnOnce() -> &'a [u8], score: Score) -> bool {
        match self {
            Self::Ranks { .. } => true,
            Self::Scores { min, max } => {
                let is_above = match *min {
                    ScoreBound::Included(min) => score >= min,
                    ScoreBound::Excluded(min) => score > min,
                };
                is_above
                    && match *max {
                        ScoreBound::Included(max) => score <= max,
                        ScoreBound::Excluded(max) => score < max,
                    }
            }
            Self::Names { min, max } => {
                let name = name();
                let is_above = match min {
                    NameBound::Lowest => true,
                    NameBound::Highest => false,
                    NameBound::Included(min) => name >= &min[..],
                    NameBound::Excluded(min) => name > &min[..],
                };
                is_above
                    && match max {
                        NameBound::Lowest => false,
                        NameBound::Highest => true,
                        NameBound::Included(max) => name <= &max[..],
                        NameBound::Excluded(max) => name < &max[..],
                    }
            }
        }
    }
}

/// Converts inclusive ranks, which may be negative, to a range within `0..len`.
pub(crate) fn resolve_ranks(start: i64, stop: i64, len: usize) -> std::ops::Range<usize> {
    let len = len as i64;
    let absolute = |rank: i64| if rank < 0 { rank + len } else { rank };
    let end = absolute(stop).saturating_add(1).clamp(0, len);
    absolute(start).clamp(0, end) as usize..end as usize
}

/// The encoded members of a sorted set, which are ranked by score and then by name. The default is empty.
///
/// The returned names share the buffer of the whole set, and keep it in memory.
///
/// ```
/// use gramme_object::{MemberRange, Score, Timestamp, Value, ValueView, gramme_vclock::Actor};
/// let scores = Value::SortedSet([("ann".into(), Score::from(7)), ("bob".into(), Score::from(3))].into());
/// let content = scores.into_content(Actor(1), Timestamp(1), None).expect("not empty");
/// let ValueView::SortedSet(set) = content.view() else { panic!("not a sorted set") };
/// assert_eq!(set.rank(b"ann"), Some((1, Score::from(7))));
/// assert_eq!(set.select(&MemberRange::ALL, false, 0, 1)[0].0, "bob");
/// ```
#[derive(Clone, Debug, Default)]
pub struct SortedSet(Option<EncodedState>);

impl SortedSet {
    pub(crate) const fn new(state: Option<EncodedState>) -> Self {
        Self(state)
    }

    /// Returns the number of members in O(1) time.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.as_ref().map_or(0, EncodedState::collection_len)
    }

    /// Returns `true` if there are no members.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the score of a member in O(log n) time.
    #[must_use]
    pub fn score(&self, name: &[u8]) -> Option<Score> {
        let state = self.0.as_ref()?;
        Some(state.score(state.find(name)?))
    }

    /// Returns the member at `index` in order of name, with its score. Takes O(1) time.
    #[must_use]
    pub fn member_at(&self, index: usize) -> Option<(Bytes, Score)> {
        let state = self.0.as_ref()?;
        let entry = state.entry(index)?;
        Some((state.share(entry_name(entry)), state.score(entry)))
    }

    /// Returns an iterator over the members and their scores, in order of name.
    pub fn members(&self) -> impl Iterator<Item = (Bytes, Score)> {
        (0..self.len()).filter_map(|index| self.member_at(index))
    }

    /// Returns the number of members that precede a member, and its score. Takes O(n) time.
    #[must_use]
    pub fn rank(&self, name: &[u8]) -> Option<(usize, Score)> {
        let state = self.0.as_ref()?;
        let score = self.score(name)?;
        let precedes =
            |entry: &&[u8]| state.score(entry).cmp(&score).then_with(|| entry_name(entry).cmp(name)).is_lt();
        Some(((0..state.len()).filter_map(|index| state.entry(index)).filter(precedes).count(), score))
    }

    /// Returns the number of members in `range`. Takes O(n) time.
    #[must_use]
    pub fn count(&self, range: &MemberRange) -> usize {
        match *range {
            MemberRange::Ranks { start, stop } => resolve_ranks(start, stop, self.len()).len(),
            _ => (0..self.len()).filter_map(|index| self.position_in(range, index)).count(),
        }
    }

    /// Returns up to `limit` members of `range` in order, after skipping `offset` of them. If `is_reversed` is set,
    /// the order is descending, and ranks count from the highest score.
    ///
    /// Takes O(n + k log k) time to return k of n members.
    #[must_use]
    pub fn select(
        &self,
        range: &MemberRange,
        is_reversed: bool,
        offset: usize,
        limit: usize,
    ) -> Vec<(Bytes, Score)> {
        let positions = if let MemberRange::Ranks { start, stop } = *range {
            let ranks = resolve_ranks(start, stop, self.len());
            let start = ranks.start.saturating_add(offset).min(ranks.end);
            let count = limit.min(ranks.end - start);
            let following = self.len() - start - count;
            // Selecting from the nearer end keeps fewer candidates.
            if start <= following {
                self.select_positions(range, is_reversed, start, count)
            } else {
                self.select_positions(range, !is_reversed, following, count).into_iter().rev().collect()
            }
        } else {
            self.select_positions(range, is_reversed, offset, limit)
        };
        positions.into_iter().filter_map(|(_, index)| self.member_at(index)).collect()
    }

    #[inline]
    fn position_in(&self, range: &MemberRange, index: usize) -> Option<Position> {
        let state = self.0.as_ref()?;
        let entry = state.entry(index)?;
        let score = state.score(entry);
        range.admits(|| entry_name(entry), score).then_some((score, index))
    }

    /// Returns up to `limit` of the positions that `range` admits in order, after skipping `offset` of them.
    fn select_positions(
        &self,
        range: &MemberRange,
        is_reversed: bool,
        offset: usize,
        limit: usize,
    ) -> Vec<Position> {
        let len = self.len();
        let needed = offset.saturating_add(limit).min(self.len());
        if offset >= needed {
            return Vec::new();
        }
        let order =
            |one: &Position, other: &Position| if is_reversed { other.cmp(one) } else { one.cmp(other) };
        let mut best = Vec::new();
        let mut cutoff = None::<Position>;
        for step in 0..len {
            // Scores often grow with names, and the scan is fastest if it finds the best members first.
            let index = if is_reversed { len - 1 - step } else { step };
            if let Some(position) = self.position_in(range, index)
                && cutoff.is_none_or(|cutoff| order(&position, &cutoff).is_lt())
            {
                best.push(position);
                if best.len() == 2 * needed + SPARE_CANDIDATES {
                    cutoff = Some(*best.select_nth_unstable_by(needed, order).1);
                    best.truncate(needed);
                }
            }
        }
        if best.len() > needed {
            best.select_nth_unstable_by(needed, order);
            best.truncate(needed);
        }
        if best.len() <= offset {
            return Vec::new();
        }
        best.select_nth_unstable_by(offset, order);
        best.drain(..offset);
        best.sort_unstable_by(order);
        best
    }
}

#[cfg(test)]
mod tests {
    use gramme_vclock::Actor;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::{Timestamp, Value, ValueView};

    #[test]
    fn queries_match_a_full_sort() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut sorted: Vec<(Bytes, Score)> = (0..300)
            .map(|number: i32| (Bytes::from(number.to_string()), Score::from(rng.random_range(-20..20_i32))))
            .collect();
        sorted.sort_by_key(|(name, score)| (*score, name.clone()));
        let value = Value::SortedSet(sorted.iter().cloned().collect());
        let content = value.into_content(Actor(1), Timestamp(1), None).expect("not empty");
        let ValueView::SortedSet(set) = content.view() else { panic!("not a sorted set") };
        for (rank, (name, score)) in sorted.iter().enumerate() {
            assert_eq!(set.rank(name), Some((rank, *score)));
        }
        for _ in 0..500 {
            let is_reversed = rng.random_bool(0.5);
            let offset = rng.random_range(0..20_usize);
            let limit = rng.random_range(0..60_usize);
            let mut all = sorted.clone();
            if is_reversed {
                all.reverse();
            }
            let start = rng.random_range(-350..350_i64);
            let stop = rng.random_range(-350..350_i64);
            let absolute = |rank: i64| if rank < 0 { rank + 300 } else { rank };
            let min = Score::from(start as i32 / 15);
            let max = Score::from(stop as i32 / 15);
            let first = Bytes::from(start.abs().to_string());
            let last = Bytes::from(stop.abs().to_string());
            for range in [
                MemberRange::Ranks { start, stop },
                MemberRange::Scores { min: ScoreBound::Excluded(min), max: ScoreBound::Included(max) },
                MemberRange::Names {
                    min: NameBound::Included(first.clone()),
                    max: NameBound::Excluded(last.clone()),
                },
            ] {
                let inside = (0_i64..).zip(&all).filter(|(rank, (name, score))| match range {
                    MemberRange::Ranks { .. } => (absolute(start)..=absolute(stop)).contains(rank),
                    MemberRange::Scores { .. } => min < *score && *score <= max,
                    MemberRange::Names { .. } => first <= *name && *name < last,
                });
                let inside: Vec<_> = inside.map(|(_, member)| member.clone()).collect();
                assert_eq!(set.count(&range), inside.len(), "{range:?}");
                let page: Vec<_> = inside.into_iter().skip(offset).take(limit).collect();
                assert_eq!(set.select(&range, is_reversed, offset, limit), page, "{range:?}");
            }
        }
    }
}
