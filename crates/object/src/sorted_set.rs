//! Queries on an encoded sorted set.
//!
//! A query converts its range to ranks, and takes those members from the [layers](crate::crdt::layers). It scans all members
//! only if the set is too small to store an order, or for a range of names whose scores differ.

use std::ops::Range;

use bytes::Bytes;

use crate::Score;
use crate::crdt::layers::{self, Layers, Member, Position};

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

    /// Returns `true` if the lower bound of a range of scores or names excludes `position`.
    #[inline]
    fn starts_after(&self, Position { score, name }: Position<'_>) -> bool {
        match self {
            Self::Ranks { .. } | Self::Names { min: NameBound::Lowest, .. } => false,
            Self::Scores { min: ScoreBound::Included(min), .. } => score < *min,
            Self::Scores { min: ScoreBound::Excluded(min), .. } => score <= *min,
            Self::Names { min: NameBound::Highest, .. } => true,
            Self::Names { min: NameBound::Included(min), .. } => name < &min[..],
            Self::Names { min: NameBound::Excluded(min), .. } => name <= &min[..],
        }
    }

    /// Returns `true` if the upper bound of a range of scores or names excludes `position`.
    #[inline]
    fn ends_before(&self, Position { score, name }: Position<'_>) -> bool {
        match self {
            Self::Ranks { .. } | Self::Names { max: NameBound::Highest, .. } => false,
            Self::Scores { max: ScoreBound::Included(max), .. } => score > *max,
            Self::Scores { max: ScoreBound::Excluded(max), .. } => score >= *max,
            Self::Names { max: NameBound::Lowest, .. } => true,
            Self::Names { max: NameBound::Included(max), .. } => name > &max[..],
            Self::Names { max: NameBound::Excluded(max), .. } => name >= &max[..],
        }
    }

    /// Returns the ascending ranks of the members in the range, or `None` if finding them needs a scan.
    pub(crate) fn ranks(&self, layers: &Layers, is_reversed: bool) -> Option<Range<usize>> {
        let len = layers.len();
        if let Self::Ranks { start, stop } = *self {
            let ranks = resolve_ranks(start, stop, len);
            return Some(window(0..len, is_reversed, ranks.start, ranks.len()));
        }
        let score_at = |rank: usize| layers.range(rank..rank + 1).pop().map(Member::score);
        if !layers.is_ordered()
            || matches!(self, Self::Names { .. }) && score_at(0) != score_at(len.saturating_sub(1))
        {
            return None;
        }
        let start = layers.count_before(|position| self.starts_after(position));
        Some(start..layers.count_before(|position| !self.ends_before(position)).max(start))
    }
}

/// Returns up to `limit` of `ranks`, after skipping `offset` of them at the start or, if `is_reversed` is set, at the end.
pub(crate) fn window(ranks: Range<usize>, is_reversed: bool, offset: usize, limit: usize) -> Range<usize> {
    let offset = offset.min(ranks.len());
    let count = limit.min(ranks.len() - offset);
    let start = if is_reversed { ranks.end - offset - count } else { ranks.start + offset };
    start..start + count
}

/// Converts inclusive ranks, which may be negative, to a range within `0..len`.
fn resolve_ranks(start: i64, stop: i64, len: usize) -> Range<usize> {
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
pub struct SortedSet(pub(crate) Layers);

impl SortedSet {
    /// Returns the number of members in O(1) time.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if there are no members.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the score of a member in O(log n) time per layer.
    #[must_use]
    pub fn score(&self, name: &[u8]) -> Option<Score> {
        self.0.find(name).map(Member::score)
    }

    /// Returns an iterator over the members and their scores, in order of name.
    pub fn members(&self) -> impl Iterator<Item = (Bytes, Score)> {
        self.0.members().map(scored)
    }

    /// Returns up to `count` distinct random members. A negative count allows repetition, and the caller must limit it.
    pub fn sample(&self, count: i64, seed: u64) -> impl Iterator<Item = (Bytes, Score)> {
        self.0.sample(count, seed).into_iter().map(scored)
    }

    /// Returns the number of members that precede a member, and its score. Takes O(log n) time per layer.
    #[must_use]
    pub fn rank(&self, name: &[u8]) -> Option<(usize, Score)> {
        self.0.rank(name)
    }

    /// Returns the number of members in `range`. Takes O(log n) time per layer, or O(n) for names whose scores differ.
    #[must_use]
    pub fn count(&self, range: &MemberRange) -> usize {
        range.ranks(&self.0, false).map_or_else(|| self.scan(range).count(), |ranks| ranks.len())
    }

    /// Returns up to `limit` members of `range` in order, after skipping `offset` of them. If `is_reversed` is set,
    /// the order is descending, and ranks count from the highest score.
    ///
    /// Takes O(log² n + k) time per layer to return k of n members, or O(n) for names whose scores differ.
    #[must_use]
    pub fn select(
        &self,
        range: &MemberRange,
        is_reversed: bool,
        offset: usize,
        limit: usize,
    ) -> Vec<(Bytes, Score)> {
        let mut members = if let Some(ranks) = range.ranks(&self.0, is_reversed) {
            self.0.range(window(ranks, is_reversed, offset, limit))
        } else {
            let candidates: Vec<_> = self.scan(range).collect();
            let ranks = window(0..candidates.len(), is_reversed, offset, limit);
            layers::select(candidates, ranks)
        };
        if is_reversed {
            members.reverse();
        }
        members.into_iter().map(scored).collect()
    }

    fn scan(&self, range: &MemberRange) -> impl Iterator<Item = (Score, Member<'_>)> {
        self.0.members().filter_map(|member| {
            let position = member.position();
            (!range.starts_after(position) && !range.ends_before(position))
                .then_some((position.score, member))
        })
    }
}

fn scored(member: Member<'_>) -> (Bytes, Score) {
    (member.name(), member.score())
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
