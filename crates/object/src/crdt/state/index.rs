//! An index that keeps a script's loop over a collection from taking quadratic time.
//!
//! Without it, reading a range or removing the lowest or a random member scans all entries, and finding the length or the
//! first entry walks the changes so far. That is the cheapest way to run a few commands. A write therefore counts this
//! work, and builds the index only when it has done about as much as building takes.

use std::collections::{BTreeSet, btree_set};
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;

use super::CrdtState;
use crate::crdt::element::{self, Element, Kind};
use crate::crdt::layout::EncodedState;
use crate::sorted_set::resolve_ranks;
use crate::{MemberRange, Score, ScoreBound};

/// The number of scans of a collection that take about as long as building its index.
const SCANS_PER_BUILD: usize = 16;
/// The number of entries that a write may scan without an index, however small the collection.
const FREE_WORK: usize = 4_096;
/// The number of changes that a command walks in the time of scanning one entry.
const CHANGES_PER_ENTRY: usize = 4;

/// The names of all entries, in order of score. The score of a field or of a set's member is pseudorandom.
type Ranking = BTreeSet<(Score, Bytes)>;

#[derive(Debug)]
pub(super) enum Index {
    /// `work` is the estimated number of entries that the write has scanned.
    Absent { work: usize },
    /// `ranking` lacks the `changed` entries. `seed` determines the pseudorandom scores.
    Built { ranking: Ranking, changed: Vec<Bytes>, seed: u64 },
}

/// A copy has no index, because most copies are made for an undo that never happens.
impl Clone for Index {
    fn clone(&self) -> Self {
        Self::NONE
    }
}

impl Index {
    pub(super) const NONE: Self = Self::Absent { work: 0 };

    /// Records that an entry with these elements is about to change.
    pub(super) fn will_change(&mut self, kind: Kind, name: &Bytes, elements: &[Element]) {
        if let Self::Built { ranking, changed, seed } = self {
            ranking.remove(&(rank(kind, name, elements, *seed), name.clone()));
            changed.push(name.clone());
        }
    }

    /// Returns the ranking if it is complete.
    pub(super) fn ranking(&self) -> Option<&Ranking> {
        match self {
            Self::Built { ranking, changed, .. } => changed.is_empty().then_some(ranking),
            Self::Absent { .. } => None,
        }
    }
}

fn rank(kind: Kind, name: &[u8], elements: &[Element], seed: u64) -> Score {
    if kind == Kind::SortedSet {
        element::score(elements).unwrap_or_default()
    } else {
        random_score(name, seed)
    }
}

fn random_score(name: &[u8], seed: u64) -> Score {
    let mut hasher = DefaultHasher::new();
    (name, seed).hash(&mut hasher);
    Score::from(hasher.finish() as i32)
}

impl CrdtState {
    /// Completes the index before a command or read, or builds it if that is due. `is_scan` is whether the operation
    /// otherwise visits all entries.
    pub(crate) fn update_index(&mut self, is_scan: bool, new_seed: u64) {
        let kind = self.entry_kind;
        match &mut self.index {
            Index::Built { ranking, changed, seed } => {
                for name in changed.drain(..) {
                    if let Some(elements) = self.changes.get(&name).filter(|elements| !elements.is_empty()) {
                        ranking.insert((rank(kind, &name, elements, *seed), name));
                    }
                }
            }
            Index::Absent { work } => {
                let entries = self.versions.iter().map(EncodedState::len).sum::<usize>() + self.changes.len();
                *work += if is_scan { entries } else { self.changes.len() / CHANGES_PER_ENTRY };
                if *work > SCANS_PER_BUILD * entries + FREE_WORK {
                    let ranking: Ranking = self
                        .decoded_entries()
                        .map(|(name, elements)| {
                            (rank(kind, name, &elements, new_seed), Bytes::copy_from_slice(name))
                        })
                        .collect();
                    self.index = Index::Built { ranking, changed: Vec::new(), seed: new_seed };
                }
            }
        }
    }

    /// Returns up to `count` random members of a set, or `None` if there is no index.
    pub(crate) fn indexed_sample(&self, count: usize, seed: u64) -> Option<Vec<Bytes>> {
        let ranking = self.index.ranking()?;
        let start = (random_score(&[], seed), Bytes::new());
        let from_start = ranking.range(start.clone()..).chain(ranking.range(..start));
        Some(from_start.take(count).map(|(_, name)| name.clone()).collect())
    }

    /// Returns up to `limit` members of a sorted set's range in order, or `None` if there is no index.
    pub(crate) fn indexed_range(
        &self,
        range: &MemberRange,
        is_reversed: bool,
        limit: usize,
    ) -> Option<Vec<(Bytes, Score)>> {
        let ranking = self.index.ranking()?;
        Some(match *range {
            MemberRange::Ranks { start, stop } => {
                let ranks = resolve_ranks(start, stop, ranking.len());
                let count = ranks.len().min(limit);
                let following = ranking.len() - ranks.start - count;
                if ranks.start <= following {
                    take(ranking.iter(), is_reversed, ranks.start, count)
                } else {
                    take(ranking.iter(), !is_reversed, following, count).into_iter().rev().collect()
                }
            }
            MemberRange::Scores { min, max } => take(between(ranking, min, max), is_reversed, 0, limit),
            MemberRange::Names { .. } => {
                let inside = ranking.iter().filter(|(score, name)| range.admits(|| &name[..], *score));
                take(inside, is_reversed, 0, limit)
            }
        })
    }
}

/// Returns the members whose scores are between two bounds.
fn between(ranking: &Ranking, min: ScoreBound, max: ScoreBound) -> btree_set::Range<'_, (Score, Bytes)> {
    let after = |score: Score| Score::new(score.get().next_up()).filter(|next| *next > score);
    let start = match min {
        ScoreBound::Included(score) => Some(score),
        ScoreBound::Excluded(score) => after(score),
    };
    let end = match max {
        ScoreBound::Included(score) => after(score),
        ScoreBound::Excluded(score) => Some(score),
    };
    match (start, end) {
        (Some(start), None) => ranking.range((start, Bytes::new())..),
        (Some(start), Some(end)) if start < end => ranking.range((start, Bytes::new())..(end, Bytes::new())),
        _ => btree_set::Range::default(),
    }
}

/// Returns up to `count` members from one end, after skipping `skipped` of them.
fn take<'a>(
    members: impl DoubleEndedIterator<Item = &'a (Score, Bytes)>,
    is_reversed: bool,
    skipped: usize,
    count: usize,
) -> Vec<(Bytes, Score)> {
    let member = |(score, name): &(Score, Bytes)| (name.clone(), *score);
    match is_reversed {
        true => members.rev().skip(skipped).take(count).map(member).collect(),
        false => members.skip(skipped).take(count).map(member).collect(),
    }
}
