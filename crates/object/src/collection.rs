//! Read access to the string, hash, set or sorted set that a read of a CRDT key returns.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::crdt::element::{Kind, field_value};
use crate::crdt::layout::{EncodedState, entry_name};
use crate::crdt::state::CrdtState;
use crate::{Content, Score, SortedSet};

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
pub struct Collection(Option<EncodedState>);

impl Collection {
    pub(crate) const fn new(state: Option<EncodedState>) -> Self {
        Self(state)
    }

    /// Returns the number of fields or members in O(1) time.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.as_ref().map_or(0, EncodedState::collection_len)
    }

    /// Returns `true` if there are no fields or members.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns `true` if the field or member exists. Takes O(log n) time.
    #[must_use]
    pub fn contains(&self, name: &[u8]) -> bool {
        self.0.as_ref().is_some_and(|state| state.find(name).is_some())
    }

    /// Returns the value of a field, or an empty string for a member of a set. Takes O(log n) time.
    #[must_use]
    pub fn get(&self, name: &[u8]) -> Option<Bytes> {
        let state = self.0.as_ref()?;
        Some(field_value(&state.elements(state.find(name)?)))
    }

    /// Returns the name of the field or member at `index` in O(1) time.
    #[must_use]
    pub fn name_at(&self, index: usize) -> Option<Bytes> {
        let state = self.0.as_ref()?;
        Some(state.share(entry_name(state.entry(index)?)))
    }

    /// Returns an iterator over the names of the fields or members.
    pub fn names(&self) -> impl Iterator<Item = Bytes> {
        (0..self.len()).filter_map(|index| self.name_at(index))
    }

    /// Returns an iterator over the names and values of the fields.
    pub fn fields(&self) -> impl Iterator<Item = (Bytes, Bytes)> {
        (0..self.len()).filter_map(|index| {
            let state = self.0.as_ref()?;
            let entry = state.entry(index)?;
            Some((state.share(entry_name(entry)), field_value(&state.elements(entry))))
        })
    }
}

impl ValueView {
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
            Some(Kind::Hash) => ValueView::Hash(Collection(Some(state))),
            Some(Kind::Set) => ValueView::Set(Collection(Some(state))),
            Some(Kind::SortedSet) => ValueView::SortedSet(SortedSet::new(Some(state))),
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
