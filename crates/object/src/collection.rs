//! Read access to the string, hash, set or sorted set that a read of a CRDT key returns.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;

use crate::crdt::element::Kind;
use crate::crdt::layers::{Layers, Member};
use crate::crdt::layout::EncodedState;
use crate::crdt::state::CrdtState;
use crate::{Content, Score, SortedSet};

/// The limits up to which a scan returns a collection as one page, as Redis does for its compact encodings.
const MAX_SINGLE_PAGE_MEMBERS: u32 = 512;
const MAX_SINGLE_PAGE_BYTES: u32 = 64 << 10;

/// The string, hash, set or sorted set stored under a key in a bucket of type `redis`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A binary-safe string. A counter is a string of decimal digits.
    String(Content),
    /// A non-empty map from fields to values.
    Hash(BTreeMap<Bytes, Bytes>),
    /// A Redis-style set value, which has at least one member.
    Set(BTreeSet<Bytes>),
    /// A non-empty map from the members of a sorted set to their scores.
    SortedSet(BTreeMap<Bytes, Score>),
}

/// A value whose fields or members are decoded on access. Unlike a [`Value`], it needs no
/// memory per field or member.
#[derive(Clone, Debug)]
pub enum ValueView {
    /// A binary-safe string. A counter is a string of decimal digits.
    String(Content),
    /// A hash with at least one field.
    Hash(Collection),
    /// A set with at least one member.
    Set(Collection),
    /// A sorted set with at least one member.
    SortedSet(SortedSet),
}

/// The encoded fields of a hash or members of a set, in ascending order of name. The default is empty.
///
/// The returned names and values share the buffer of the whole collection, and keep it in memory.
///
/// ```
/// use gramme_object::{Timestamp, Value, ValueView, gramme_vclock::Actor};
/// let hash = Value::Hash([("town".into(), "Oslo".into())].into());
/// let content = hash.into_content(Actor(1), Timestamp(1), None).expect("not empty");
/// let ValueView::Hash(fields) = content.view() else { panic!("not a hash") };
/// assert_eq!((fields.len(), fields.get(b"town")), (1, Some("Oslo".into())));
/// ```
#[derive(Clone, Debug, Default)]
pub struct Collection(pub(crate) Layers);

/// A part of a scan of a [`Collection`].
#[derive(Clone, Debug)]
pub struct Page {
    /// The names and values. The value of a set's member is empty.
    pub fields: Vec<(Bytes, Bytes)>,
    /// The cursor of the next page, which is below 2⁵³, or 0 if this is the last page.
    pub next_cursor: u64,
}

impl Collection {
    /// Returns the number of fields or members in O(1) time.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if there are no fields or members.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns `true` if the field or member exists. Takes O(log n) time per layer.
    #[must_use]
    pub fn contains(&self, name: &[u8]) -> bool {
        self.0.find(name).is_some()
    }

    /// Returns the value of a field, or an empty string for a member of a set. Takes O(log n) time per layer.
    #[must_use]
    pub fn get(&self, name: &[u8]) -> Option<Bytes> {
        self.0.find(name).map(Member::value)
    }

    /// Returns an iterator over the names of the fields or members.
    pub fn names(&self) -> impl Iterator<Item = Bytes> {
        self.0.members().map(Member::name)
    }

    /// Returns an iterator over the names and values of the fields.
    pub fn fields(&self) -> impl Iterator<Item = (Bytes, Bytes)> {
        self.0.members().map(field)
    }

    /// Returns up to `count` distinct random names. A negative count allows repetition, and the caller must limit it.
    pub fn sample(&self, count: i64, seed: u64) -> impl Iterator<Item = Bytes> {
        self.0.sample(count, seed).into_iter().map(Member::name)
    }

    /// Returns about `count` fields or members from `cursor` on, or all of a small collection. A scan starts at 0.
    ///
    /// A cursor is a hash of a name, so it is valid on every node and after any write. A scan returns every name that exists
    /// throughout it.
    #[must_use]
    pub fn page(&self, cursor: u64, count: usize) -> Page {
        let ranks = page_ranks(&self.0, cursor, count);
        if ranks.len() == self.len() {
            return Page { fields: self.fields().collect(), next_cursor: 0 };
        }
        let has_more = ranks.end < self.len();
        let members = self.0.range(ranks);
        let next_cursor = members.last().filter(|_| has_more).map_or(0, |last| last.score().get() as u64 + 1);
        Page { fields: members.into_iter().map(field).collect(), next_cursor }
    }
}

fn field(member: Member<'_>) -> (Bytes, Bytes) {
    (member.name(), member.value())
}

/// Returns the ranks of a [page](Collection::page), which never ends between equal hashes.
pub(crate) fn page_ranks(layers: &Layers, cursor: u64, count: usize) -> Range<usize> {
    let totals = layers.totals();
    let start =
        if cursor == 0 { 0 } else { layers.count_before(|position| position.score.get() < cursor as f64) };
    let end = start.saturating_add(count.max(1));
    if totals.length <= MAX_SINGLE_PAGE_MEMBERS && totals.bytes <= MAX_SINGLE_PAGE_BYTES {
        return start..layers.len();
    }
    match layers.range(end - 1..end).pop().map(Member::score) {
        Some(last) => start..layers.count_before(|position| position.score <= last),
        None => start..layers.len(),
    }
}

impl ValueView {
    /// Returns the size of a collection in bytes, without its order and its replaced entries, or `None` for a string.
    ///
    /// An excerpt that has the length of the whole collection also has its size.
    #[must_use]
    pub fn live_bytes(&self) -> Option<usize> {
        match self {
            Self::String(_) => None,
            Self::Hash(Collection(layers))
            | Self::Set(Collection(layers))
            | Self::SortedSet(SortedSet(layers)) => Some(layers.0.last().map_or(0, EncodedState::live_bytes)),
        }
    }

    /// Decodes all fields or members. Takes O(n) time.
    #[must_use]
    pub fn to_value(&self) -> Value {
        match self {
            Self::String(content) => Value::String(content.clone()),
            Self::Hash(hash) => Value::Hash(hash.fields().collect()),
            Self::Set(set) => Value::Set(set.names().collect()),
            Self::SortedSet(set) => Value::SortedSet(set.members().collect()),
        }
    }
}

impl Content {
    /// Returns the value in the content that a read of a key returns, without decoding its
    /// fields or members.
    #[must_use]
    pub fn view(&self) -> ValueView {
        let Some(state) = EncodedState::from_content(self) else { return ValueView::String(self.clone()) };
        match state.kind {
            Some(Kind::Hash) => ValueView::Hash(Collection(Layers(vec![state]))),
            Some(Kind::Set) => ValueView::Set(Collection(Layers(vec![state]))),
            Some(Kind::SortedSet) => ValueView::SortedSet(SortedSet(Layers(vec![state]))),
            _ => {
                let string = CrdtState::merge(vec![state]).and_then(|state| state.string());
                ValueView::String(string.unwrap_or_else(|| self.clone()))
            }
        }
    }

    /// Decodes the value from the content that a read of a key returns.
    ///
    /// Takes O(n) time and memory for n fields or members. Use [`Self::view`] to access only some of them.
    #[must_use]
    pub fn value(&self) -> Value {
        self.view().to_value()
    }
}
