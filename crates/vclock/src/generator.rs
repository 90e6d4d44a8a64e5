//! Automatic dot allocation for one writer.
//!
//! Allocating dots by hand invites two silent errors. A writer that counts from 1 again after a restart
//! reuses dots, and the next merge drops both the new and the old value. A writer that never advances its own
//! vector entry keeps a dot for every write that it has made. A [`DotGenerator`] allocates dots, rejects
//! those that it can detect as reused, and keeps its part of a context to one entry.
//!
//! Advancing the entry is safe because all of a writer's writes go to one replica of each set, so everything
//! that the entry covers has already been merged into that replica. The tests below compare this with sets
//! whose entries are never advanced, across any number of crashes.

use crate::{Actor, Context, Dot, VersionSet};

/// A generator of dots for one writer, such as a device, process or replica.
///
/// A generator may write to any number of sets, but always to the same replica of each. There are two ways to
/// handle restarts:
///
/// - Create a generator with a new random [`Actor`] at every restart.
/// - Store the generator in the same transaction as the sets, before any other party can see them. A context
///   then has one entry per device instead of one per restart.
///
/// Create a new generator after copying a stored one, restoring a backup, or discarding a set. Otherwise the
/// generator's earlier writes would be superseded without having been read.
///
/// ```
/// use gramme_vclock::{Actor, VersionSet, DotGenerator};
/// let mut generator = DotGenerator::new(Actor(7));
/// let mut title = VersionSet::new();
/// for draft in 1..=1_000 {
///     let read = title.context().clone();
///     title.write(&mut generator, &read, draft)?;
/// }
/// assert_eq!((title.len(), title.context().len()), (1, 1));
/// # Ok::<(), gramme_vclock::DotReusedError>(())
/// ```
#[derive(Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct DotGenerator {
    actor: Actor,
    last: u64,
}

impl DotGenerator {
    /// Creates a generator of dots for `actor` that has issued none yet. `actor` must never have been used
    /// before, so choose it randomly.
    #[must_use]
    pub const fn new(actor: Actor) -> Self {
        Self { actor, last: 0 }
    }

    /// Returns the generator's actor ID.
    #[must_use]
    pub const fn actor(&self) -> Actor {
        self.actor
    }
}

/// Error returned if a write would reuse a dot because the writer's counter was rolled back, for example by a
/// restore.
///
/// Nothing was changed. Continue with a new generator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("dot {0} was already used, so the generator was rolled back; use a new generator")]
pub struct DotReusedError(pub Dot);

impl<V> VersionSet<V> {
    /// Writes a new version of a key that supersedes exactly the versions that the causal context `read`
    /// covers, and returns its dot.
    ///
    /// `read` is the [`context`](Self::context) of this set or of another replica, read together with all of
    /// its values. Takes O(siblings + entries) time.
    ///
    /// # Errors
    /// Returns [`DotReusedError`] if the generator was rolled back to an older state.
    pub fn write(
        &mut self,
        generator: &mut DotGenerator,
        read: &Context,
        value: V,
    ) -> Result<Dot, DotReusedError> {
        let dot = Dot::new(generator.actor, generator.last + 1);
        if self.context().covers_or_exceeds(dot) || read.covers_or_exceeds(dot) {
            return Err(DotReusedError(dot));
        }
        generator.last = dot.counter;
        self.put(read, dot, value);
        self.advance_own_entry(dot);
        Ok(dot)
    }

    /// Writes a new version of a key that supersedes all versions that this replica currently holds for it.
    ///
    /// # Errors
    /// See [`write`](Self::write).
    pub fn overwrite(&mut self, generator: &mut DotGenerator, value: V) -> Result<Dot, DotReusedError> {
        self.write(generator, &self.context().clone(), value)
    }

    /// Removes the versions of a key that the causal context `read` covers. Concurrent versions are kept, in
    /// this replica and in others.
    ///
    /// ```
    /// use gramme_vclock::{Actor, VersionSet, DotGenerator};
    /// let (mut alice, mut bob) = (DotGenerator::new(Actor(1)), DotGenerator::new(Actor(2)));
    /// let mut note = VersionSet::new();
    /// note.overwrite(&mut alice, "buy milk")?;
    /// let mut replica = note.clone();
    /// replica.overwrite(&mut bob, "buy milk and eggs")?;
    /// note.remove(&note.context().clone());
    /// note.merge(&replica);
    /// assert_eq!(note.values().collect::<Vec<_>>(), [&"buy milk and eggs"]);
    /// # Ok::<(), gramme_vclock::DotReusedError>(())
    /// ```
    pub fn remove(&mut self, read: &Context) {
        self.discard(read);
    }

    /// Removes all versions of a key that this replica currently holds. Concurrent versions in other replicas
    /// survive and arrive with the next merge.
    pub fn clear(&mut self) {
        self.retain(|_, _| false);
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    use alloc::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    const REPLICAS: usize = 3;
    const SETS: usize = 2;

    #[derive(Clone, Copy, Debug)]
    enum Step {
        Read {
            replica: usize,
            set: usize,
        },
        /// Writes with the most recently read context, which may come from any replica.
        Write {
            replica: usize,
            set: usize,
        },
        Remove {
            replica: usize,
            set: usize,
        },
        Merge {
            from: usize,
            to: usize,
        },
        Save {
            replica: usize,
        },
        /// Rolls the replica back to its last saved state.
        Crash {
            replica: usize,
        },
    }

    fn step() -> impl Strategy<Value = Step> {
        let replica = 0..REPLICAS;
        let set = 0..SETS;
        let both = (replica.clone(), set);
        prop_oneof![
            3 => both.clone().prop_map(|(replica, set)| Step::Read { replica, set }),
            6 => both.clone().prop_map(|(replica, set)| Step::Write { replica, set }),
            1 => both.prop_map(|(replica, set)| Step::Remove { replica, set }),
            4 => (replica.clone(), replica.clone()).prop_map(|(from, to)| Step::Merge { from, to }),
            1 => replica.clone().prop_map(|replica| Step::Save { replica }),
            1 => replica.prop_map(|replica| Step::Crash { replica }),
        ]
    }

    /// A replica with two variants of each set: one written with a [`DotGenerator`], and one with only exact
    /// dots.
    #[derive(Clone, Default)]
    struct Replica {
        actor: u64,
        last: u64,
        compact: [VersionSet<u32>; SETS],
        exact: [VersionSet<u32>; SETS],
    }

    struct Model {
        /// Whether the test's dot generators are saved with their version sets before the sets are shared. If
        /// not, each restart uses a new actor.
        persists_generators: bool,
        actors: u64,
        values: u32,
        replicas: [Replica; REPLICAS],
        saved: [Replica; REPLICAS],
        read: [(Context, Context); SETS],
    }

    impl Model {
        fn new(persists_generators: bool) -> Self {
            let replicas: [Replica; REPLICAS] =
                core::array::from_fn(|replica| Replica { actor: replica as u64 + 1, ..Replica::default() });
            let saved = replicas.clone();
            let read = Default::default();
            Self { persists_generators, actors: REPLICAS as u64, values: 0, replicas, saved, read }
        }

        fn step(&mut self, step: Step) {
            match step {
                Step::Read { replica, set } => {
                    self.persist_before_sharing(replica);
                    let Replica { compact, exact, .. } = &self.replicas[replica];
                    self.read[set] = (compact[set].context().clone(), exact[set].context().clone());
                }
                Step::Write { replica, set } => self.write(replica, set),
                Step::Remove { replica, set } => {
                    self.replicas[replica].compact[set].remove(&self.read[set].0);
                    self.replicas[replica].exact[set].remove(&self.read[set].1);
                }
                Step::Merge { from, to } => {
                    self.persist_before_sharing(from);
                    let other = self.replicas[from].clone();
                    for set in 0..SETS {
                        self.replicas[to].compact[set].merge(&other.compact[set]);
                        self.replicas[to].exact[set].merge(&other.exact[set]);
                    }
                }
                Step::Save { replica } => self.saved[replica] = self.replicas[replica].clone(),
                Step::Crash { replica } => {
                    self.replicas[replica] = self.saved[replica].clone();
                    if !self.persists_generators {
                        self.actors += 1;
                        self.replicas[replica].actor = self.actors;
                        self.replicas[replica].last = 0;
                    }
                }
            }
        }

        /// Saves a test replica before its version sets are read or merged elsewhere, if its dot generators
        /// are persisted.
        fn persist_before_sharing(&mut self, replica: usize) {
            if self.persists_generators {
                self.saved[replica] = self.replicas[replica].clone();
            }
        }

        fn write(&mut self, replica: usize, set: usize) {
            self.values += 1;
            let Replica { actor, last, compact, exact } = &mut self.replicas[replica];
            let mut generator = DotGenerator { actor: Actor(*actor), last: *last };
            let (read, exact_read) = &self.read[set];
            let dot = compact[set].write(&mut generator, read, self.values).expect("dot is not reused");
            exact[set].put(exact_read, dot, self.values);
            *last = generator.last;
        }
    }

    proptest! {
        #[test]
        fn compact_context_is_equivalent_to_exact_context(
            persists_generators: bool,
            steps in prop::collection::vec(step(), 1..80),
        ) {
            let mut model = Model::new(persists_generators);
            for step in steps {
                model.step(step);
                for Replica { compact, exact, .. } in &model.replicas {
                    for (compact, exact) in compact.iter().zip(exact) {
                        prop_assert_eq!(compact.versions(), exact.versions(), "after {:?}", step);
                        prop_assert!(compact.context().len() <= model.actors as usize);
                    }
                }
            }
        }
    }

    #[test]
    fn rolled_back_generator_is_rejected() {
        let mut set = VersionSet::new();
        let mut generator = DotGenerator::new(Actor(1));
        for value in 1..=3 {
            set.write(&mut generator, &Context::new(), value).expect("dot is not reused");
        }
        let before = set.clone();
        for last in 0..3 {
            let mut old = DotGenerator { actor: Actor(1), last };
            let reused = DotReusedError(Dot::new(Actor(1), last + 1));
            assert_eq!(set.write(&mut old, &Context::new(), 9), Err(reused));
            assert_eq!((&set, old.last), (&before, last));
            // The reuse is also detected from the `read` context.
            let read = Context::from_iter([Dot::new(Actor(1), 3)]);
            assert_eq!(VersionSet::new().write(&mut old, &read, 9), Err(reused));
        }
        assert_eq!(set.values().collect::<Vec<_>>(), [&1, &2, &3]);
    }
}
