//! Seen-sets, which record exactly the dots that a replica has observed.

use alloc::collections::BTreeMap;

use crate::{Actor, Context, Dot};

/// The maximum number of gaps of a retired actor. A fallback that overwrites its own writes leaves up to one per key.
const MAX_RETIRED_GAPS: usize = 64;

/// The exact set of dots that a replica has observed, across all of its keys.
///
/// For each dot in the set, the replica has durably merged a state of the dot's key that contains or
/// supersedes the dot. The literature calls this structure a node clock or bitmapped version vector.
///
/// The store rejects a dot that is in the set but no longer live: the version was superseded, even if an old
/// message, hint or disk brings it back. The set must therefore be exact. It grows only from live dots and
/// extra dots, never from a vector entry, which covers dots that the replica has not received. If that rule
/// is violated, two puts are enough to lose an acknowledged value.
///
/// For each actor, the set stores a base (all dots up to it) and the ranges beyond it. A replica that misses
/// no messages encodes 21 bytes per actor, and each gap adds 16.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeenSet {
    actors: BTreeMap<Actor, ActorRanges>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ActorRanges {
    /// The counter up to which a replica has seen all of one actor's writes, without gaps.
    pub(crate) base: u64,
    /// The inclusive ranges of an actor's seen write counters beyond its contiguous prefix (the base).
    /// They map the first counter to the last, and are disjoint and not adjacent to each other or the base. A copy of
    /// a partition adds its dots in random order, which would take quadratic time with a vector.
    pub(crate) ranges: BTreeMap<u64, u64>,
    /// Whether the actor is retired. Its gaps then no longer keep a context from being included.
    pub(crate) is_retired: bool,
}

impl SeenSet {
    /// Creates an empty set of the dots that a replica has seen.
    #[must_use]
    pub const fn new() -> Self {
        Self { actors: BTreeMap::new() }
    }

    /// Returns `true` if the replica has seen the write with the ID `dot`. See [`Self::retire`] for one exception.
    #[must_use]
    pub fn contains(&self, dot: Dot) -> bool {
        self.actors.get(&dot.actor).is_some_and(|seen| seen.contains(dot.counter))
    }

    /// Returns `true` if the replica has seen the write with the ID `dot`, or if its actor is retired.
    #[must_use]
    pub fn is_settled(&self, dot: Dot) -> bool {
        self.is_range_settled(dot.actor, dot.counter, dot.counter)
    }

    /// Adds one dot to the replica's set of seen writes. Returns `true` if it was not already in the set.
    pub fn insert(&mut self, dot: Dot) -> bool {
        self.insert_range(dot.actor, dot.counter, dot.counter)
    }

    /// Adds the writes of `actor` with counters `first..=last` to the replica's set of seen writes. Returns
    /// `true` if any of them was not already in the set.
    pub fn insert_range(&mut self, actor: Actor, first: u64, last: u64) -> bool {
        if first == 0 || first > last {
            return false;
        }
        self.actors.entry(actor).or_default().insert(first, last)
    }

    /// Marks `actor` as retired, so that the replica no longer waits for its missing dots.
    ///
    /// Its gaps are permanent from then on. If there are more than 64, they are filled, so that their dots count as seen.
    pub fn retire(&mut self, actor: Actor) {
        let seen = self.actors.entry(actor).or_default();
        seen.is_retired = true;
        if let Some((_, &last)) = seen.ranges.last_key_value()
            && seen.ranges.len() > MAX_RETIRED_GAPS
        {
            seen.base = last;
            seen.ranges.clear();
        }
    }

    /// Adds the dots between each actor's lowest and highest one. The result is not exact, so it must not serve as a
    /// replica's seen-set.
    pub fn fill_gaps(&mut self) {
        for seen in self.actors.values_mut() {
            if let Some((&first, _)) = seen.ranges.first_key_value()
                && let Some((_, &last)) = seen.ranges.last_key_value()
            {
                seen.insert(if seen.base > 0 { 1 } else { first }, last);
            }
        }
    }

    /// Returns `true` if any dot of `other` is [settled](Self::is_settled) in this set.
    #[must_use]
    pub fn is_any_settled(&self, other: &Self) -> bool {
        other.actors.iter().any(|(actor, theirs)| {
            let Some(ours) = self.actors.get(actor) else { return false };
            let overlaps = |first: u64, last: u64| {
                first <= last && (ours.is_retired || first <= ours.end_of_range_at(last))
            };
            overlaps(1, theirs.base) || theirs.ranges.iter().any(|(&first, &last)| overlaps(first, last))
        })
    }

    /// Adds all dots and retired writers of `other` to this set of seen writes.
    pub fn join(&mut self, other: &Self) {
        for (&actor, seen) in &other.actors {
            self.insert_range(actor, 1, seen.base);
            for (&first, &last) in &seen.ranges {
                self.insert_range(actor, first, last);
            }
            if seen.is_retired {
                self.retire(actor);
            }
        }
    }

    /// Returns `true` if this set of seen writes contains all dots and retired writers of `other`.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        other.actors.iter().all(|(actor, theirs)| {
            let ours = self.actors.get(actor);
            let has = |first: u64, last: u64| {
                first > last || ours.is_some_and(|ours| ours.contains_range(first, last))
            };
            let has_all = has(1, theirs.base) && theirs.ranges.iter().all(|(&first, &last)| has(first, last));
            has_all && (!theirs.is_retired || ours.is_some_and(|ours| ours.is_retired))
        })
    }

    /// Returns `true` if the replica has seen every write that the causal context `context` may cover.
    ///
    /// A vector entry gives only an upper bound, so all of that actor's dots up to the bound must have been
    /// seen. The missing dots of retired actors are ignored.
    ///
    /// ```
    /// use gramme_vclock::{Actor, Context, SeenSet};
    /// let mut context = Context::new();
    /// context.advance(Actor(1), 3);
    /// let mut seen = SeenSet::new();
    /// seen.insert_range(Actor(1), 2, 3);
    /// assert!(!seen.includes_context(&context), "dot 1 may belong to this key");
    /// seen.insert_range(Actor(1), 1, 1);
    /// assert!(seen.includes_context(&context));
    /// ```
    #[must_use]
    pub fn includes_context(&self, context: &Context) -> bool {
        context.vector().iter().all(|(actor, counter)| self.is_range_settled(actor, 1, counter))
            && context.extra_dots().iter().all(|&dot| self.is_settled(dot))
    }

    /// Returns the part of a causal context that the replica has seen: its seen individual dots and its fully
    /// seen version vector entries.
    #[must_use]
    pub fn intersection(&self, context: &Context) -> Context {
        let dots = context.extra_dots().iter().copied().filter(|&dot| self.is_settled(dot));
        let mut part: Context = dots.collect();
        let entries =
            context.vector().iter().filter(|&(actor, counter)| self.is_range_settled(actor, 1, counter));
        for (actor, counter) in entries {
            part.advance(actor, counter);
        }
        part
    }

    /// Returns `true` if `actor` is retired.
    #[must_use]
    pub fn is_retired(&self, actor: Actor) -> bool {
        self.actors.get(&actor).is_some_and(|seen| seen.is_retired)
    }

    fn is_range_settled(&self, actor: Actor, first: u64, last: u64) -> bool {
        first > last
            || self.actors.get(&actor).is_some_and(|seen| seen.is_retired || seen.contains_range(first, last))
    }

    /// Returns the number of actors in the replica's set of seen writes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.actors.len()
    }

    /// Returns `true` if the replica's set of seen writes contains no actors.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.actors.is_empty()
    }

    /// Returns the number of gaps, such as those left by lost messages, in the write counters that a replica
    /// has seen from all writers.
    #[must_use]
    pub fn gap_count(&self) -> usize {
        self.actors.values().map(|seen| seen.ranges.len()).sum()
    }

    pub(crate) fn actors(&self) -> impl ExactSizeIterator<Item = (&Actor, &ActorRanges)> {
        self.actors.iter()
    }

    pub(crate) fn restore(&mut self, actor: Actor, seen: ActorRanges) {
        self.actors.insert(actor, seen);
    }
}

impl ActorRanges {
    /// Returns the end of the last range that starts at or before `counter`, or the base if there is none.
    fn end_of_range_at(&self, counter: u64) -> u64 {
        self.ranges.range(..=counter).next_back().map_or(self.base, |(_, &last)| last)
    }

    fn contains(&self, counter: u64) -> bool {
        self.contains_range(counter, counter)
    }

    /// Returns `true` if all counters in `first..=last`, which is not empty, have been seen.
    fn contains_range(&self, first: u64, last: u64) -> bool {
        last <= self.base || last <= self.end_of_range_at(first)
    }

    fn insert(&mut self, mut first: u64, mut last: u64) -> bool {
        if self.contains_range(first, last) {
            return false;
        }
        // Absorb the ranges that overlap or are adjacent to the new one.
        while let Some((&start, &end)) = self.ranges.range(..=last.saturating_add(1)).next_back()
            && first <= end.saturating_add(1)
        {
            self.ranges.remove(&start);
            first = first.min(start);
            last = last.max(end);
        }
        if first <= self.base.saturating_add(1) {
            self.base = last;
        } else {
            self.ranges.insert(first, last);
        }
        true
    }
}
