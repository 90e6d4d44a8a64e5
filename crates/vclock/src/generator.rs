//! Numbers the writes of one writer, so that nobody has to do it by hand.
//!
//! Two mistakes are easy with bare dots, and both are silent. A writer that counts from 1 again after a restart reuses dots:
//! the next merge drops both the new and the old value. And a writer that never raises its own entry keeps a dot for every
//! write that it has ever made. A [`DotGenerator`] counts, refuses what it can see to be a reused dot, and keeps its part of a
//! context at one entry.
//!
//! Raising the entry is safe because all writes of a writer go to one copy of each set: what the entry covers was merged into
//! that copy before. The tests below compare this with sets whose entries are never raised, through any
//! number of crashes.

use crate::{Actor, Context, Dot, VersionSet};

/// Somebody who writes to [`VersionSet`]s: one device, one process, one replica.
///
/// It may write to any number of sets, but always to the same copy of each. Give every start of a program a new random
/// [`Actor`]. Or store the writer in the same transaction as the sets, before anybody else sees these; then a context has one
/// entry for each device instead of one for each start. Make a new writer for a copy of a stored one, after restoring a
/// backup, and after throwing a set away: what it wrote there would be replaced unseen.
///
/// ```
/// use gramme_vclock::{Actor, VersionSet, DotGenerator};
/// let mut writer = DotGenerator::new(Actor(7));
/// let mut title = VersionSet::new();
/// for draft in 1..=1_000 {
///     let read = title.context().clone();
///     title.write(&mut writer, &read, draft)?;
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
    /// A writer that has not written yet. No other writer may ever have had this actor, so draw it at random.
    #[must_use]
    pub const fn new(actor: Actor) -> Self {
        Self { actor, last: 0 }
    }

    /// Who it is.
    #[must_use]
    pub const fn actor(&self) -> Actor {
        self.actor
    }
}

/// The set contains later writes of this writer, so the writer was set back, perhaps by a backup. Nothing was changed. Go on
/// with a new writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the writer was set back: {0} was used before; use a new writer")]
pub struct DotReusedError(pub Dot);

impl<V> VersionSet<V> {
    /// Writes a value, which replaces the versions that `read` covers and nothing else. Returns the name of the write.
    ///
    /// `read` is the context of what the author had seen: [`context`](Self::context) of this set or of another copy, together
    /// with all of its values. O(siblings + entries).
    ///
    /// # Errors
    /// [`DotReusedError`] if the writer was set back to an older state.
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

    /// Writes a value in place of all that this copy has.
    ///
    /// # Errors
    /// As for [`write`](Self::write).
    pub fn overwrite(&mut self, generator: &mut DotGenerator, value: V) -> Result<Dot, DotReusedError> {
        self.write(generator, &self.context().clone(), value)
    }

    /// Removes the versions that `read` covers. Versions that the author had not seen stay, here and in other copies.
    ///
    /// ```
    /// use gramme_vclock::{Actor, VersionSet, DotGenerator};
    /// let (mut ann, mut bob) = (DotGenerator::new(Actor(1)), DotGenerator::new(Actor(2)));
    /// let mut note = VersionSet::new();
    /// note.overwrite(&mut ann, "buy milk")?;
    /// let mut copy = note.clone();
    /// copy.overwrite(&mut bob, "buy milk and eggs")?;
    /// note.remove(&note.context().clone());
    /// note.merge(&copy);
    /// assert_eq!(note.values().collect::<Vec<_>>(), [&"buy milk and eggs"]);
    /// # Ok::<(), gramme_vclock::DotReusedError>(())
    /// ```
    pub fn remove(&mut self, read: &Context) {
        self.discard(read);
    }

    /// Removes all that this copy has. Versions that it has not seen stay in other copies, and come with the next merge.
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
        /// With the context that was read last, at whichever copy.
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
        /// The copy goes back to what it saved last.
        Crash {
            replica: usize,
        },
    }

    fn step() -> impl Strategy<Value = Step> {
        let (replica, set) = (0..REPLICAS, 0..SETS);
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

    /// The same sets twice: written with a [`DotGenerator`], and with exact dots that are never raised.
    #[derive(Clone, Default)]
    struct Replica {
        actor: u64,
        last: u64,
        compact: [VersionSet<u32>; SETS],
        exact: [VersionSet<u32>; SETS],
    }

    struct Model {
        /// Whether writers are stored with their sets, before another copy sees these. Otherwise each start has a new one.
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
            let (saved, read) = (replicas.clone(), Default::default());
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
                        (self.replicas[replica].actor, self.replicas[replica].last) = (self.actors, 0);
                    }
                }
            }
        }

        /// Somebody is about to see the copy's sets.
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
            let dot = compact[set].write(&mut generator, read, self.values).expect("a new dot");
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
            set.write(&mut generator, &Context::new(), value).expect("a new dot");
        }
        let before = set.clone();
        for last in 0..3 {
            let mut old = DotGenerator { actor: Actor(1), last };
            let reused = DotReusedError(Dot::new(Actor(1), last + 1));
            assert_eq!(set.write(&mut old, &Context::new(), 9), Err(reused));
            assert_eq!((&set, old.last), (&before, last));
            // The author's context shows it, too.
            let read = Context::from_iter([Dot::new(Actor(1), 3)]);
            assert_eq!(VersionSet::new().write(&mut old, &read, 9), Err(reused));
        }
        assert_eq!(set.values().collect::<Vec<_>>(), [&1, &2, &3]);
    }
}
