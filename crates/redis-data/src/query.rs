//! The reads of Redis commands, and the part of a value that each one needs.
//!
//! Merging and sending a large collection takes O(n) time, which a read of one field must not. Such a read declares a
//! [`Projection`], and runs on an excerpt of the collection. An excerpt gives wrong answers about everything outside
//! its projection, so a command chooses a kind of [`Query`], which determines both the projection and what the command
//! can see. Only a read that depends on the order passes its own [`Selector`].

use bytes::Bytes;
use gramme_object::{Projection, Selector, ValueView};
use gramme_resp::Reply;

use crate::args::Args;
use crate::error::{Outcome, wrong_type};
use crate::plan::{Entry, Plan};
use crate::sorted::score_reply;

/// The maximum number of names in a projection. Reads of more names use the whole value.
const MAX_PROJECTED_NAMES: usize = 256;
/// The maximum number of selectors in a projection. No excerpt has room for more.
const MAX_SELECTORS: usize = 128;
/// The maximum total length of the names in a projection, in bytes. Each replica that is read receives them.
const MAX_PROJECTED_BYTES: usize = 16 << 10;

/// A read of one key, which computes a reply from the key's value.
pub struct Query(Kind);

type WholeFn = dyn Fn(Option<&Entry>) -> Outcome + Send;
type SummaryFn = dyn Fn(Option<Summary<'_>>) -> Outcome + Send;

enum Kind {
    Whole(Box<WholeFn>),
    Selected(Box<Selector>, Box<WholeFn>),
    Summary(Box<SummaryFn>),
    Length(CollectionType),
    Size { name_bytes: usize },
    One(Lookup, Bytes),
    Many(Lookup, Vec<Bytes>),
}

/// The type and expiry of an existing key, and its value if that is a string.
#[derive(Clone, Copy)]
pub struct Summary<'a>(pub(crate) &'a Entry);

impl Summary<'_> {
    /// Returns the key's expiry as Unix time in milliseconds.
    pub(crate) const fn expires(self) -> Option<u64> {
        self.0.expires
    }

    /// Returns the key's string, or a `WRONGTYPE` error if it holds a collection.
    pub(crate) fn string(self) -> Outcome<Bytes> {
        match &self.0.value {
            ValueView::String(content) => Ok(content.body()),
            _ => Err(wrong_type()),
        }
    }
}

/// Returns the reply to the `TYPE` command.
pub fn type_reply(summary: Option<Summary<'_>>) -> Outcome {
    Ok(Reply::SimpleString(summary.map_or("none", |summary| match summary.0.value {
        ValueView::String(_) => "string",
        ValueView::Hash(_) => "hash",
        ValueView::Set(_) => "set",
        ValueView::SortedSet(_) => "zset",
    })))
}

/// The type of collection that a command requires.
#[derive(Clone, Copy)]
pub(crate) enum CollectionType {
    Hash,
    Set,
    SortedSet,
}

impl CollectionType {
    /// Plans a command that returns the number of fields or members.
    pub(crate) fn length(self, args: &mut Args<'_>) -> Outcome<Plan> {
        Ok(Plan::read(args.key()?, Query(Kind::Length(self))))
    }

    fn length_reply(self, value: Option<&ValueView>) -> Outcome {
        match (self, value) {
            (Self::Hash, Some(ValueView::Hash(all))) | (Self::Set, Some(ValueView::Set(all))) => {
                Ok(all.len().into())
            }
            (Self::SortedSet, Some(ValueView::SortedSet(all))) => Ok(all.len().into()),
            (_, Some(_)) => Err(wrong_type()),
            (_, None) => Ok(Reply::Integer(0)),
        }
    }
}

/// What a command returns for each field or member that it names.
#[derive(Clone, Copy)]
pub(crate) enum Lookup {
    FieldValue,
    FieldLength,
    HasField,
    HasMember,
    Score,
}

impl Lookup {
    /// Plans a command that names one field or member.
    pub(crate) fn one(self, args: &mut Args<'_>) -> Outcome<Plan> {
        Ok(Plan::read(args.key()?, self.query(args.bytes()?)))
    }

    /// Returns the query for one field or member.
    pub(crate) const fn query(self, name: Bytes) -> Query {
        Query(Kind::One(self, name))
    }

    /// Plans a command that names one or more fields or members, and returns an array.
    pub(crate) fn many(self, args: &mut Args<'_>) -> Outcome<Plan> {
        Ok(Plan::read(args.key()?, self.query_many(args.rest())))
    }

    /// Returns the query for several fields or members.
    pub(crate) const fn query_many(self, names: Vec<Bytes>) -> Query {
        Query(Kind::Many(self, names))
    }

    pub(crate) fn reply(self, value: Option<&ValueView>, name: &[u8]) -> Outcome {
        Ok(match (self, value) {
            (Self::FieldValue, Some(ValueView::Hash(hash))) => hash.get(name).into(),
            (Self::FieldLength, Some(ValueView::Hash(hash))) => {
                hash.get(name).map_or(0, |value| value.len()).into()
            }
            (Self::HasField, Some(ValueView::Hash(all))) | (Self::HasMember, Some(ValueView::Set(all))) => {
                all.contains(name).into()
            }
            (Self::Score, Some(ValueView::SortedSet(set))) => score_reply(set.score(name)),
            (_, Some(_)) => return Err(wrong_type()),
            (Self::FieldValue | Self::Score, None) => Reply::Null,
            (Self::FieldLength | Self::HasField | Self::HasMember, None) => Reply::Integer(0),
        })
    }
}

impl Query {
    /// Creates a query that needs the key's whole value.
    pub fn whole(reply: impl Fn(Option<&Entry>) -> Outcome + Send + 'static) -> Self {
        Self(Kind::Whole(Box::new(reply)))
    }

    /// Creates a query that needs no field or member of a collection.
    pub fn summary(reply: impl Fn(Option<Summary<'_>>) -> Outcome + Send + 'static) -> Self {
        Self(Kind::Summary(Box::new(reply)))
    }

    /// Creates a query for the size of a key's value in bytes, plus `name_bytes`.
    pub const fn size(name_bytes: usize) -> Self {
        Self(Kind::Size { name_bytes })
    }

    /// Creates a query whose `reply` uses only the length of a collection, and the method that `selector` describes.
    pub(crate) fn selected(
        selector: Selector,
        reply: impl Fn(Option<&Entry>) -> Outcome + Send + 'static,
    ) -> Self {
        Self(Kind::Selected(Box::new(selector), Box::new(reply)))
    }

    /// Computes the reply, which is an error if the key has the wrong type. A query can run any number of times.
    ///
    /// `entry` must be the key's whole value, or the excerpt for a [`projection`] that includes this query.
    pub fn run(&self, entry: Option<&Entry>) -> Reply {
        let value = entry.map(|entry| &entry.value);
        let (Ok(reply) | Err(reply)) = match &self.0 {
            Kind::Whole(reply) | Kind::Selected(_, reply) => reply(entry),
            Kind::Summary(reply) => reply(entry.map(Summary)),
            Kind::Length(expected) => expected.length_reply(value),
            Kind::Size { name_bytes } => Ok(entry.map_or(Reply::Null, |entry| {
                Reply::from(*name_bytes + entry.value.live_bytes().unwrap_or(entry.bytes))
            })),
            Kind::One(lookup, name) => lookup.reply(value, name),
            Kind::Many(lookup, names) => names
                .iter()
                .map(|name| lookup.reply(value, name))
                .collect::<Outcome<Vec<Reply>>>()
                .map(Reply::Array),
        };
        reply
    }
}

/// Returns the projection for one selector, or `None` if its names are too long.
pub(crate) fn projection_of_selector(selector: Selector) -> Option<Projection> {
    (selector.size() <= MAX_PROJECTED_BYTES)
        .then(|| Projection { selectors: vec![selector], ..Projection::default() })
}

/// Returns the projection for the length and for some names in ascending order, or `None` if they are too many or too long.
pub(crate) fn projection_of_names(names: impl Iterator<Item = Bytes>) -> Option<Projection> {
    let names: Vec<Bytes> = names.take(MAX_PROJECTED_NAMES + 1).collect();
    (names.len() <= MAX_PROJECTED_NAMES && names.iter().map(Bytes::len).sum::<usize>() <= MAX_PROJECTED_BYTES)
        .then(|| Projection { names, needs_length: true, ..Projection::default() })
}

/// Returns the part of a key's value that answers all `queries`, or `None` if they need the whole value.
///
/// Allocates only if a query names or selects a field or member.
pub fn projection<'a>(queries: impl IntoIterator<Item = &'a Query>) -> Option<Projection> {
    let mut projection = Projection::default();
    for query in queries {
        let names: &[Bytes] = match &query.0 {
            Kind::Selected(selector, _) if projection.selectors.contains(selector) => &[],
            Kind::Selected(selector, _) if projection.selectors.len() < MAX_SELECTORS => {
                projection.selectors.push(Selector::clone(selector));
                &[]
            }
            Kind::Whole(_) | Kind::Selected(..) => return None,
            Kind::Summary(_) | Kind::Length(_) | Kind::Size { .. } => &[],
            Kind::One(_, name) => std::slice::from_ref(name),
            Kind::Many(_, names) => names,
        };
        if projection.names.len() + names.len() > MAX_PROJECTED_NAMES {
            return None;
        }
        projection.names.extend_from_slice(names);
        projection.needs_length |= matches!(query.0, Kind::Length(_) | Kind::Size { .. });
    }
    projection.names.sort_unstable();
    projection.names.dedup();
    let sizes =
        projection.names.iter().map(Bytes::len).chain(projection.selectors.iter().map(Selector::size));
    (sizes.sum::<usize>() <= MAX_PROJECTED_BYTES).then_some(projection)
}

#[cfg(test)]
pub(crate) mod tests {
    use gramme_object::REDIS_TYPE;

    use super::*;
    use crate::plan::Action;
    use crate::table::{COLLECTION_COMMANDS, KEY_COMMANDS};
    use crate::{Caller, Clock};

    pub(crate) struct TestCaller;

    impl Caller for TestCaller {
        fn locate(&self, _: &[u8]) -> Outcome<(&'static str, &'static str)> {
            Ok((REDIS_TYPE, "0"))
        }

        fn now_ms(&self) -> u64 {
            0
        }

        fn clock(&self) -> Clock {
            Box::new(|| 0)
        }

        fn next_sample_seed(&mut self) -> u64 {
            rand::random()
        }

        fn count_too_large(&self) {}

        fn count_unsupported(&self, _: &str, _: bool) {}
    }

    /// Returns the projection of read commands that are separated by commas.
    fn projection_of(commands: &str) -> Option<Projection> {
        let mut queries = Vec::new();
        for command in commands.split(", ") {
            let mut words: Vec<Bytes> = command.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
            let name = words.remove(0);
            let mut specs = KEY_COMMANDS.iter().chain(COLLECTION_COMMANDS);
            let spec = specs.find(|spec| name == spec.0).expect("the command exists");
            let session: &mut (dyn Caller + 'static) = &mut TestCaller;
            let mut args = Args { session, name: spec.0, arguments: words.into_iter() };
            for step in (spec.3)(&mut args).expect("the command is valid").steps {
                let Action::Read(query) = step.action else { panic!("{command} writes") };
                queries.push(query);
            }
        }
        projection(&queries)
    }

    #[test]
    fn point_reads_share_one_projection() {
        let summaries = "get k, mget k, strlen k, getrange k 0 1, type k, exists k, ttl k";
        assert_eq!(projection_of(summaries), Some(Projection::default()));
        for length in ["hlen k, get k", "scard k", "zcard k"] {
            assert_eq!(
                projection_of(length),
                Some(Projection { needs_length: true, ..Projection::default() })
            );
        }
        let lookups = "hget k h, hmget k g h, hexists k f, hstrlen k e, sismember k d, smismember k c, zscore k b, \
                       zmscore k a b";
        let names = ["a", "b", "c", "d", "e", "f", "g", "h"].map(Bytes::from).to_vec();
        assert_eq!(projection_of(lookups), Some(Projection { names, ..Projection::default() }));
        let ordered = "zrank k a, zcount k 0 1, zrange k 0 9, zrandmember k, srandmember k, hrandfield k, hscan k 0, sscan k 1";
        assert_eq!(projection_of(ordered).map(|projection| projection.selectors.len()), Some(8));
    }

    #[test]
    fn other_reads_and_large_projections_need_the_whole_value() {
        for other in ["hgetall k", "hkeys k", "smembers k", "zscan k 0"] {
            assert_eq!(projection_of(&format!("hget k a, {other}")), None, "{other}");
        }
        let most = format!("hmget k{}", " a".repeat(MAX_PROJECTED_NAMES));
        assert!(projection_of(&most).is_some());
        assert_eq!(projection_of(&format!("{most}, hget k b")), None);
        assert_eq!(projection_of(&format!("hget k {}", "a".repeat(MAX_PROJECTED_BYTES + 1))), None);
    }
}
