//! Numbers the writes of one writer, so that nobody has to do it by hand.
//!
//! Two mistakes are easy with bare dots, and both are silent. A writer that counts from 1 again after a restart reuses dots:
//! the next merge drops both the new and the old value. And a writer that never raises its own entry keeps a dot for every
//! write that it has ever made. A [`Writer`] counts, refuses what it can see to be a reused dot, and keeps its part of a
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
/// use gramme_vclock::{Actor, VersionSet, Writer};
/// let mut writer = Writer::new(Actor(7));
/// let mut title = VersionSet::new();
/// for draft in 1..=1_000 {
///     let read = title.context().clone();
///     title.write(&mut writer, &read, draft)?;
/// }
/// assert_eq!((title.len(), title.context().len()), (1, 1));
/// # Ok::<(), gramme_vclock::Reused>(())
/// ```
#[derive(Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Writer {
    actor: Actor,
    last: u64,
}

impl Writer {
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
pub struct Reused(pub Dot);

impl<V> VersionSet<V> {
    /// Writes a value, which replaces the versions that `read` covers and nothing else. Returns the name of the write.
    ///
    /// `read` is the context of what the author had seen: [`context`](Self::context) of this set or of another copy, together
    /// with all of its values. O(siblings + entries).
    ///
    /// # Errors
    /// [`Reused`] if the writer was set back to an older state.
    pub fn write(&mut self, writer: &mut Writer, read: &Context, value: V) -> Result<Dot, Reused> {
        let dot = Dot::new(writer.actor, writer.last + 1);
        if self.context().reaches(dot) || read.reaches(dot) {
            return Err(Reused(dot));
        }
        writer.last = dot.counter;
        self.put(read, dot, value);
        self.raise_own_entry(dot);
        Ok(dot)
    }

    /// Writes a value in place of all that this copy has.
    ///
    /// # Errors
    /// As for [`write`](Self::write).
    pub fn write_over(&mut self, writer: &mut Writer, value: V) -> Result<Dot, Reused> {
        self.write(writer, &self.context().clone(), value)
    }

    /// Removes the versions that `read` covers. Versions that the author had not seen stay, here and in other copies.
    ///
    /// ```
    /// use gramme_vclock::{Actor, VersionSet, Writer};
    /// let (mut ann, mut bob) = (Writer::new(Actor(1)), Writer::new(Actor(2)));
    /// let mut note = VersionSet::new();
    /// note.write_over(&mut ann, "buy milk")?;
    /// let mut copy = note.clone();
    /// copy.write_over(&mut bob, "buy milk and eggs")?;
    /// note.remove(&note.context().clone());
    /// note.merge(&copy);
    /// assert_eq!(note.values().collect::<Vec<_>>(), [&"buy milk and eggs"]);
    /// # Ok::<(), gramme_vclock::Reused>(())
    /// ```
    pub fn remove(&mut self, read: &Context) {
        self.replace_read(read);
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

    const COPIES: usize = 3;
    const SETS: usize = 2;

    #[derive(Clone, Copy, Debug)]
    enum Step {
        Read {
            copy: usize,
            set: usize,
        },
        /// With the context that was read last, at whichever copy.
        Write {
            copy: usize,
            set: usize,
        },
        Remove {
            copy: usize,
            set: usize,
        },
        Merge {
            from: usize,
            to: usize,
        },
        Save {
            copy: usize,
        },
        /// The copy goes back to what it saved last.
        Crash {
            copy: usize,
        },
    }

    fn step() -> impl Strategy<Value = Step> {
        let (copy, set) = (0..COPIES, 0..SETS);
        let both = (copy.clone(), set);
        prop_oneof![
            3 => both.clone().prop_map(|(copy, set)| Step::Read { copy, set }),
            6 => both.clone().prop_map(|(copy, set)| Step::Write { copy, set }),
            1 => both.prop_map(|(copy, set)| Step::Remove { copy, set }),
            4 => (copy.clone(), copy.clone()).prop_map(|(from, to)| Step::Merge { from, to }),
            1 => copy.clone().prop_map(|copy| Step::Save { copy }),
            1 => copy.prop_map(|copy| Step::Crash { copy }),
        ]
    }

    /// The same sets twice: written with a [`Writer`], and with exact dots that are never raised.
    #[derive(Clone, Default)]
    struct Copy {
        actor: u64,
        last: u64,
        raised: [VersionSet<u32>; SETS],
        exact: [VersionSet<u32>; SETS],
    }

    struct World {
        /// Whether writers are stored with their sets, before another copy sees these. Otherwise each start has a new one.
        stores_writers: bool,
        actors: u64,
        values: u32,
        copies: [Copy; COPIES],
        saved: [Copy; COPIES],
        read: [(Context, Context); SETS],
    }

    impl World {
        fn new(stores_writers: bool) -> Self {
            let copies: [Copy; COPIES] =
                core::array::from_fn(|copy| Copy { actor: copy as u64 + 1, ..Copy::default() });
            let (saved, read) = (copies.clone(), Default::default());
            Self { stores_writers, actors: COPIES as u64, values: 0, copies, saved, read }
        }

        fn step(&mut self, step: Step) {
            match step {
                Step::Read { copy, set } => {
                    self.show(copy);
                    let Copy { raised, exact, .. } = &self.copies[copy];
                    self.read[set] = (raised[set].context().clone(), exact[set].context().clone());
                }
                Step::Write { copy, set } => self.write(copy, set),
                Step::Remove { copy, set } => {
                    self.copies[copy].raised[set].remove(&self.read[set].0);
                    self.copies[copy].exact[set].remove(&self.read[set].1);
                }
                Step::Merge { from, to } => {
                    self.show(from);
                    let other = self.copies[from].clone();
                    for set in 0..SETS {
                        self.copies[to].raised[set].merge(&other.raised[set]);
                        self.copies[to].exact[set].merge(&other.exact[set]);
                    }
                }
                Step::Save { copy } => self.saved[copy] = self.copies[copy].clone(),
                Step::Crash { copy } => {
                    self.copies[copy] = self.saved[copy].clone();
                    if !self.stores_writers {
                        self.actors += 1;
                        (self.copies[copy].actor, self.copies[copy].last) = (self.actors, 0);
                    }
                }
            }
        }

        /// Somebody is about to see the copy's sets.
        fn show(&mut self, copy: usize) {
            if self.stores_writers {
                self.saved[copy] = self.copies[copy].clone();
            }
        }

        fn write(&mut self, copy: usize, set: usize) {
            self.values += 1;
            let Copy { actor, last, raised, exact } = &mut self.copies[copy];
            let mut writer = Writer { actor: Actor(*actor), last: *last };
            let (read, exact_read) = &self.read[set];
            let dot = raised[set].write(&mut writer, read, self.values).expect("a new dot");
            exact[set].put(exact_read, dot, self.values);
            *last = writer.last;
        }
    }

    proptest! {
        #[test]
        fn a_short_context_covers_what_an_exact_one_does(
            stores_writers: bool,
            steps in prop::collection::vec(step(), 1..80),
        ) {
            let mut world = World::new(stores_writers);
            for step in steps {
                world.step(step);
                for Copy { raised, exact, .. } in &world.copies {
                    for (raised, exact) in raised.iter().zip(exact) {
                        prop_assert_eq!(raised.versions(), exact.versions(), "after {:?}", step);
                        prop_assert!(raised.context().len() <= world.actors as usize);
                    }
                }
            }
        }
    }

    #[test]
    fn a_writer_that_was_set_back_is_refused() {
        let mut set = VersionSet::new();
        let mut writer = Writer::new(Actor(1));
        for value in 1..=3 {
            set.write(&mut writer, &Context::new(), value).expect("a new dot");
        }
        let before = set.clone();
        for last in 0..3 {
            let mut old = Writer { actor: Actor(1), last };
            let reused = Reused(Dot::new(Actor(1), last + 1));
            assert_eq!(set.write(&mut old, &Context::new(), 9), Err(reused));
            assert_eq!((&set, old.last), (&before, last));
            // The author's context shows it, too.
            let read = Context::from_iter([Dot::new(Actor(1), 3)]);
            assert_eq!(VersionSet::new().write(&mut old, &read, 9), Err(reused));
        }
        assert_eq!(set.values().collect::<Vec<_>>(), [&1, &2, &3]);
    }
}
