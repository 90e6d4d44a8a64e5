//! Commands that compute a result from the values of one or more keys, and may store it.
//!
//! Such a command is described once, and runs in the way that its keys allow. On a single key, it is an ordinary read,
//! or runs atomically at the key's coordinator. Otherwise, the client's node locks the keys, reads each source, and then writes
//! the destinations.

use std::collections::BTreeSet;

use gramme_object::{Command, Key, Projection};
use gramme_resp::Reply;

use crate::args::Args;
use crate::error::{Outcome, too_large};
use crate::plan::{Entry, Plan};
use crate::query::Query;
use crate::set_algebra::{Combination, SetOperation};
use crate::set_steps;
use crate::unsupported::unsupported;

/// The maximum number of sources that repeat an earlier one. Each costs a pass over the value, but only a few bytes of
/// the request.
const MAX_REPEATED_SOURCES: usize = 16;

/// The value of each source, or `None` if it is absent.
pub(crate) type Sources<'a> = &'a [Option<&'a Entry>];
type Compute = dyn Fn(Sources<'_>) -> Outcome<Effect> + Send + Sync;

/// A command whose [`Effect`] is derived from the values of its sources.
pub struct Derived {
    pub sources: Vec<Source>,
    /// The keys that the command may write. A key that gains data precedes the one that loses it.
    pub destinations: Vec<Key>,
    /// The name under which the command is rejected if its keys cannot be locked, or `None` if it then runs without locks.
    pub required_by: Option<String>,
    combination: Option<Combination>,
    compute: Box<Compute>,
}

/// A key that a [`Derived`] command reads.
pub struct Source {
    pub key: Key,
    /// The part of the value that the command needs, or `None` for all of it.
    pub projection: Option<Projection>,
}

impl Source {
    pub(crate) const fn whole(key: Key) -> Self {
        Self { key, projection: None }
    }

    /// Returns a source of which the command needs no field or member.
    pub(crate) fn summary(key: Key) -> Self {
        Self { key, projection: Some(Projection::default()) }
    }
}

/// The writes of a [`Derived`] command, and its reply if they succeed.
pub struct Effect {
    /// The commands for each destination. The last destinations may be omitted.
    pub writes: Vec<Vec<Command>>,
    pub reply: Reply,
}

impl Effect {
    /// Creates the effect of a command with one destination.
    pub(crate) fn new(commands: Vec<Command>, reply: Reply) -> Self {
        Self { writes: vec![commands], reply }
    }
}

impl From<Reply> for Effect {
    fn from(reply: Reply) -> Self {
        Self { writes: Vec::new(), reply }
    }
}

impl Derived {
    /// Creates a command that reads whole values, or returns an error if it cannot run on these keys.
    pub(crate) fn new(
        args: &Args<'_>,
        destination: Option<Key>,
        sources: Vec<Key>,
        compute: impl Fn(Sources<'_>) -> Outcome<Effect> + Send + Sync + 'static,
    ) -> Outcome<Self> {
        let distinct: BTreeSet<&Key> = sources.iter().collect();
        if sources.len() - distinct.len() > MAX_REPEATED_SOURCES {
            let text = format!("a command can repeat its keys at most {MAX_REPEATED_SOURCES} times");
            return Err(too_large(&*args.session, text));
        }
        let is_update = distinct.len() > 1 && destination.as_ref().is_some_and(|key| distinct.contains(key));
        let derived = Self::with_sources(
            Vec::from_iter(destination),
            sources.into_iter().map(Source::whole).collect(),
            compute,
        );
        if is_update { derived.require_locks(args, "destination-is-source") } else { Ok(derived) }
    }

    pub(crate) fn with_sources(
        destinations: Vec<Key>,
        sources: Vec<Source>,
        compute: impl Fn(Sources<'_>) -> Outcome<Effect> + Send + Sync + 'static,
    ) -> Self {
        Self { sources, destinations, required_by: None, combination: None, compute: Box::new(compute) }
    }

    /// Marks a command that would lose concurrent writes without locks. `form` names the reason.
    ///
    /// Returns an error if it has a strict key, whose guarantee must not depend on a lock.
    pub(crate) fn require_locks(self, args: &Args<'_>, form: &str) -> Outcome<Self> {
        let name = format!("{}|{form}", args.name);
        if self.keys().any(Key::is_strict) {
            let reason = "a strict key cannot be combined atomically with other keys; nothing was changed";
            return Err(unsupported(&*args.session, &name, reason));
        }
        Ok(Self { required_by: Some(name), ..self })
    }

    pub(crate) fn combining(self, combination: Combination) -> Self {
        // The changes to a destination follow from all of its members.
        let is_update = self.sources.iter().any(|source| self.destinations.contains(&source.key));
        Self { combination: (!is_update).then_some(combination), ..self }
    }

    /// Returns the operation, if the command combines sets or sorted sets. It then needs only the candidates of most sources.
    pub fn set_operation(&self) -> Option<SetOperation> {
        let (Combination::Sets(operation) | Combination::SortedSets(operation)) = self.combination?;
        Some(operation)
    }

    /// Returns the same command as independent steps, if it can run that way.
    pub fn to_steps(&self) -> Option<Plan> {
        let Combination::Sets(operation) = self.combination? else { return None };
        self.destinations.is_empty().then(|| set_steps::plan(&self.sources, operation))
    }

    /// Creates a command that reads and writes one key.
    pub(crate) fn update(
        key: Key,
        compute: impl Fn(Option<&Entry>) -> Outcome<Effect> + Send + Sync + 'static,
    ) -> Self {
        Self::with_sources(vec![key.clone()], vec![Source::whole(key)], move |entries| compute(entries[0]))
    }

    /// Returns the sources and the destinations.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.sources.iter().map(|source| &source.key).chain(&self.destinations)
    }

    /// Returns the command's key if it touches no other.
    pub fn only_key(&self) -> Option<&Key> {
        self.keys().next().filter(|first| self.keys().all(|key| key == *first))
    }

    /// Returns the key that the command may write, if there is exactly one.
    pub fn only_destination(&self) -> Option<&Key> {
        if let [key] = &self.destinations[..] { Some(key) } else { None }
    }

    /// Computes the effect from the whole value of each source, or its excerpt for [`Source::projection`].
    pub fn run(&self, entries: &[Option<&Entry>]) -> Outcome<Effect> {
        debug_assert_eq!(entries.len(), self.sources.len());
        (self.compute)(entries)
    }

    /// Computes the effect of a command on [one key](Self::only_key) from that key's value.
    pub fn run_on_one(&self, entry: Option<&Entry>) -> Outcome<Effect> {
        debug_assert!(self.only_key().is_some());
        self.run(&vec![entry; self.sources.len()])
    }

    /// Converts a command that reads one key, and writes none, to a query.
    pub fn into_query(self) -> Query {
        debug_assert!(self.destinations.is_empty());
        Query::whole(move |entry| self.run_on_one(entry).map(|effect| effect.reply))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use gramme_object::{Content, Expiry, ValueView};

    use super::*;
    use crate::Caller;
    use crate::query::tests::TestCaller;
    use crate::table::DERIVED_COMMANDS;

    fn plan(name: &'static str, arguments: &str) -> Derived {
        let words: Vec<Bytes> = arguments.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let spec = DERIVED_COMMANDS.iter().find(|spec| spec.0 == name).expect("the command exists");
        let session: &mut (dyn Caller + 'static) = &mut TestCaller;
        (spec.3)(&mut Args { session, name, arguments: words.into_iter() }).expect("the command is valid")
    }

    /// A pass over the result for each source would take many minutes.
    #[test]
    fn bitop_does_no_work_for_absent_sources() {
        let string = |byte: u8| Content::from_body(&vec![byte; 1 << 20]);
        let large =
            Entry { value: ValueView::String(string(7)), expires: None, bytes: 0, is_fetched_whole: true };
        let names: Vec<String> = (0..20_000_u32).map(|number| number.to_string()).collect();
        let mut entries = vec![None; names.len()];
        entries[0] = Some(&large);
        for (operator, byte) in [("or", 7), ("and", 0)] {
            let derived = plan("bitop", &format!("{operator} out {}", names.join(" ")));
            let effect = derived.run(&entries).expect("the sources are strings");
            assert_eq!(effect.writes, [[Command::set(string(byte), Expiry::BucketDefault)]]);
        }
    }
}
