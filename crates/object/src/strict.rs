//! Versions of strict keys, whose operations are linearizable (`docs/strict-protocol.md`).
//!
//! A strict key has at most one version. Versions are totally ordered by their [`Rank`], and a merge keeps the
//! highest one.
//!
//! The value is a string, hash or set in the same format as that of a CRDT key. There are no concurrent writes
//! to merge, so all commands run as if they belonged to one endless write, with a constant actor and timestamp.
//! That keeps the clocks of earlier proposers out of the state: a value expires only by the clock of the current
//! one.

use std::fmt;

use gramme_vclock::{Actor, Context, Dot, VersionSet};

use crate::crdt::element::WriteOrigin;
use crate::crdt::layout::EncodedState;
use crate::crdt::state::CrdtState;
use crate::{ConflictResolution, CrdtVersion, Object, Sibling, TimeBounds, Timestamp, VisibleObject};

/// The actor and timestamp of all commands on strict keys.
pub(crate) const ENDLESS_WRITE: WriteOrigin = WriteOrigin { timestamp: Timestamp(1), actor: Actor(1) };

/// A dot of no version, which marks the context of a read that found a value. A condition on that context must
/// fail once the value is gone, even after its tombstone has been collected.
pub(crate) const HAD_VALUE: Dot = Dot::new(Actor(0), 1);

/// A Paxos ballot, which entitles one owner to propose versions for the strict keys of a partition.
///
/// The default precedes every ballot that a proposer uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ballot {
    pub round: u64,
    /// The proposer's actor, which changes when the proposer restarts or loses data.
    pub actor: Actor,
}

impl Default for Ballot {
    fn default() -> Self {
        Self { round: 0, actor: Actor(0) }
    }
}

/// The position of a version in the total order of a strict key's versions.
///
/// It is displayed as 48 hexadecimal digits, which sort in the same order.
///
/// ```
/// use gramme_object::{Ballot, Rank, gramme_vclock::Actor};
/// let rank = |round, counter| Rank { ballot: Ballot { round, actor: Actor(7) }, counter };
/// assert!(rank(9, 300) < rank(10, 2) && rank(9, 300).to_string() < rank(10, 2).to_string());
/// assert_eq!(Rank::parse(&rank(9, 300).to_string()), Some(rank(9, 300)));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    pub ballot: Ballot,
    /// The counter of the version's dot, whose actor is that of the ballot.
    pub counter: u64,
}

/// The part of a version that only strict keys have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StrictVersion {
    /// The round of the ballot in which the version was proposed.
    pub round: u64,
    /// The rank of the write that produced the value. A rewrite of the value keeps it, so it grows exactly when
    /// the key changes.
    pub token: Rank,
}

gramme_base::structs! {
    Ballot { round: u64, actor: Actor }
    Rank { ballot: Ballot, counter: u64 }
}

impl Rank {
    /// Returns the dot of the version that has this rank.
    #[must_use]
    pub const fn dot(self) -> Dot {
        Dot::new(self.ballot.actor, self.counter)
    }

    /// Parses the displayed form of a rank.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let part = |at: usize| u64::from_str_radix(text.get(16 * at..16 * (at + 1))?, 16).ok();
        let rank = Self { ballot: Ballot { round: part(0)?, actor: Actor(part(1)?) }, counter: part(2)? };
        (rank.to_string() == text).then_some(rank)
    }
}

impl fmt::Display for Rank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}{:016x}", self.ballot.round, self.ballot.actor.0, self.counter)
    }
}

fn rank_of((dot, sibling): &(Dot, Sibling)) -> Option<Rank> {
    let ballot = Ballot { round: sibling.strict.as_ref()?.round, actor: dot.actor };
    Some(Rank { ballot, counter: dot.counter })
}

impl Object {
    /// Returns the rank of a strict key's version, or `None` if the key has no version or is not strict.
    #[must_use]
    pub fn rank(&self) -> Option<Rank> {
        rank_of(self.siblings().first()?)
    }

    /// Returns the fencing token of a strict key's version: the rank of the write that produced its value.
    #[must_use]
    pub fn token(&self) -> Option<Rank> {
        Some(self.siblings().first()?.1.strict.as_ref()?.token)
    }

    /// Returns the state of a strict key after a write has produced `version` at `now_ms` (Unix milliseconds).
    #[must_use]
    pub fn with_strict_write(&self, rank: Rank, version: CrdtVersion, now_ms: u64) -> Self {
        self.with_strict_sibling(
            rank,
            rank,
            Sibling { timestamp: Timestamp::from_millis(now_ms), ..version.sibling },
        )
    }

    /// Returns the state of a strict key after its version is written again with the higher `rank`, or `None` if
    /// it has no version. A value that has expired at `now_ms` (Unix milliseconds) becomes a tombstone.
    #[must_use]
    pub fn with_strict_rewrite(&self, rank: Rank, now_ms: u64) -> Option<Self> {
        let sibling = self.siblings().first()?.1.clone();
        let token = self.token()?;
        Some(if sibling.has_expired(now_ms) {
            let timestamp = Timestamp::from_millis(now_ms);
            self.with_strict_sibling(
                rank,
                rank,
                Sibling { timestamp, content: None, expires_at_ms: None, ..sibling },
            )
        } else {
            self.with_strict_sibling(rank, token, sibling)
        })
    }

    fn with_strict_sibling(&self, rank: Rank, token: Rank, sibling: Sibling) -> Self {
        let strict = Some(Box::new(StrictVersion { round: rank.ballot.round, token }));
        self.apply_version(self.context(), rank.dot(), Sibling { strict, ..sibling }).0
    }

    /// Returns the context that a client gets for a strict key. It covers the write that produced the value, so that
    /// it still matches after a rewrite.
    #[must_use]
    pub fn strict_context(&self) -> Context {
        let mut context: Context =
            self.token().map(Rank::dot).into_iter().chain(self.has_value().then_some(HAD_VALUE)).collect();
        for dot in self.versions().dots() {
            context.insert(dot);
        }
        context
    }

    /// Returns a strict key as a client sees it at `now_ms` (Unix milliseconds), with its [`Self::strict_context`].
    #[must_use]
    pub fn strict_view(&self, now_ms: u64) -> VisibleObject {
        let view =
            Self::from_versions(VersionSet::from_parts(self.strict_context(), self.siblings().to_vec()));
        view.visible(ConflictResolution::CrdtMerge, TimeBounds::exact(now_ms)).unwrap_or_default()
    }

    /// Returns the value of a strict key at `now_ms` (Unix milliseconds), for commands to run on.
    pub(crate) fn strict_state(&self, now_ms: u64) -> CrdtState {
        let live =
            self.versions().values().find(|sibling| !sibling.is_tombstone() && !sibling.has_expired(now_ms));
        let state = live.map(|sibling| {
            let sibling = Sibling { timestamp: ENDLESS_WRITE.timestamp, ..sibling.clone() };
            EncodedState::from_sibling(Dot::new(ENDLESS_WRITE.actor, 0), &sibling)
        });
        CrdtState::merge(state.into_iter().collect()).unwrap_or(CrdtState::cleared(ENDLESS_WRITE))
    }

    /// Removes all versions of a strict key except the one with the highest rank. Does nothing to other keys.
    pub(crate) fn keep_highest_rank(&mut self) {
        if self.siblings().len() > 1
            && let Some(highest) = self.siblings().iter().filter_map(rank_of).max()
        {
            self.versions_mut().retain(|dot, _| dot == highest.dot());
        }
    }
}
