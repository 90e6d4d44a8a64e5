//! The CRDT state for strings, counters, hashes and sets (`docs/crdts.md`).
//!
//! Two nodes may update one key concurrently. With last-write-wins, an increment or a set member would be
//! lost. Each version therefore holds the whole value as a map of elements, each with its actor and
//! timestamp, and concurrent states are merged. A state includes everything that it supersedes, so the store
//! can replicate, replace or collect a version without inspecting it.
//!
//! The merge is that of an observed-remove set without tombstones (Bieniusa et al., 2012), with timestamps in
//! place of counters. `cleared_at` is an extension: it lets a delete remove writes that it has not observed,
//! as a logout requires.
//!
//! ```text
//! u64 cleared_at | u32 actors | (u64 actor, u64 observed, u32 elements, (key, u64 timestamp, value)*)*
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_base::{Codec, DecodeError, planted};
use gramme_vclock::Actor;

use crate::{Content, Sibling, Timestamp, Value, limits, parse_integer};

/// The expiry time of a key that never expires.
pub(crate) const NEVER: u64 = u64::MAX;
/// The maximum number of past writers (actors) that an encoded CRDT state remembers although it no longer
/// holds any of their data.
const MAX_IDLE_ACTORS: usize = 32;

/// The mergeable state of a CRDT key: its elements and the causal metadata needed to merge them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CrdtState {
    /// The timestamp up to which all data in a CRDT value is deleted, including writes that this replica has
    /// not observed.
    cleared_at: Timestamp,
    /// The latest write timestamp that this CRDT state has observed from each writer (actor). Its elements up
    /// to that timestamp are either stored or removed.
    observed: BTreeMap<Actor, Timestamp>,
    /// The elements of a CRDT value, holding the latest one from each writer (actor) for each element key.
    elements: BTreeMap<(ElementKey, Actor), Element>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ElementKey {
    /// The contents of a string value.
    Value,
    /// The CRDT element that holds the sum of one writer's increments to a counter.
    Count,
    Field(Bytes),
    FieldCount(Bytes),
    Member(Bytes),
    /// A CRDT element that marks a counter as deleted by subtracting its value, so that a sum of 0 means that
    /// the key is absent.
    ///
    /// The marker's instant is the key's deadline unless a `Deadline` element exists.
    CounterReset,
    Deadline,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Element {
    /// The timestamp of the write that stored this CRDT element. For a count, the timestamp of its first
    /// increment.
    timestamp: Timestamp,
    value: ElementValue,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ElementValue {
    Empty,
    Content(Content),
    Bytes(Bytes),
    /// The running total of one writer's (actor's) increments to a CRDT counter. Wider than a counter,
    /// because one actor may keep adding while another subtracts.
    Total(i128),
    /// A time stored in a CRDT element, in Unix milliseconds.
    Instant(u64),
}

gramme_base::enums! {
    ElementKey { Value = 0, Count = 1, Field(name) = 2, FieldCount(name) = 3, Member(name) = 4, CounterReset = 5, Deadline = 6 }
    ElementValue { Empty = 0, Content(content) = 1, Bytes(bytes) = 2, Total(total) = 3, Instant(millis) = 4 }
}
gramme_base::structs! { Element { timestamp: Timestamp, value: ElementValue } }

/// The encoded form of a CRDT state: the time of its last delete, then each writer with its latest observed
/// timestamp and its elements.
type EncodedState = (Timestamp, Vec<((Actor, Timestamp), Vec<(ElementKey, Element)>)>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    String,
    Hash,
    Set,
}

/// The writer ID (actor) and timestamp of a new CRDT write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteOrigin {
    pub(crate) actor: Actor,
    pub(crate) timestamp: Timestamp,
}

impl ElementKey {
    const fn kind(&self) -> Option<Kind> {
        match self {
            Self::Value | Self::Count | Self::CounterReset => Some(Kind::String),
            Self::Field(_) | Self::FieldCount(_) => Some(Kind::Hash),
            Self::Member(_) => Some(Kind::Set),
            Self::Deadline => None,
        }
    }

    const fn accepts(&self, data: &ElementValue) -> bool {
        matches!(
            (self, data),
            (Self::Value, ElementValue::Content(_))
                | (Self::Field(_), ElementValue::Bytes(_))
                | (Self::Count | Self::FieldCount(_), ElementValue::Total(_))
                | (Self::Member(_), ElementValue::Empty)
                | (
                    Self::CounterReset | Self::Deadline,
                    ElementValue::Instant(..=limits::MAX_EXPIRY_MS | NEVER)
                )
        )
    }
}

impl CrdtState {
    /// Creates an empty CRDT state that treats all writes with a timestamp up to `cleared_at` as deleted.
    pub(crate) fn with_cleared_at(cleared_at: Timestamp) -> Self {
        Self { cleared_at, ..Self::default() }
    }

    // Merging.

    /// Merges two concurrent CRDT states.
    ///
    /// An element on only one side is kept unless the other side has observed it. An element on both sides is
    /// taken from the side with the later observed timestamp for its actor.
    pub(crate) fn merge(mut self, mut other: Self) -> Self {
        let is_unobserved = |observed: &BTreeMap<Actor, Timestamp>, actor: &Actor, element: &Element| {
            observed.get(actor).is_none_or(|observed| *observed < element.timestamp)
                || planted!(CrdtKeepRemoved)
        };
        self.elements.retain(|id, ours| match other.elements.remove(id) {
            Some(theirs) => {
                if other.observed.get(&id.1) > self.observed.get(&id.1) {
                    *ours = theirs;
                }
                true
            }
            None => is_unobserved(&other.observed, &id.1, ours),
        });
        let unobserved =
            other.elements.into_iter().filter(|(id, theirs)| is_unobserved(&self.observed, &id.1, theirs));
        self.elements.extend(unobserved);
        for (actor, theirs) in other.observed {
            let ours = self.observed.entry(actor).or_default();
            *ours = theirs.max(*ours);
        }
        self.cleared_at = self.cleared_at.max(other.cleared_at);
        self.elements
            .retain(|_, element| element.timestamp > self.cleared_at || planted!(CrdtDeleteObservedOnly));
        self
    }

    /// Removes the CRDT elements that have expired at `now` (in Unix milliseconds). Runs before every read
    /// and command.
    pub(crate) fn expire(&mut self, now: u64) {
        if self.has_expired(now) {
            // Treat expiry as a delete at the deadline.
            let end = Timestamp::from_millis(self.deadline()).prev();
            self.elements
                .retain(|(name, _), element| *name != ElementKey::Deadline && element.timestamp > end);
            self.cleared_at =
                if planted!(CrdtExpireObservedOnly) { self.cleared_at } else { self.cleared_at.max(end) };
        }
        // Keep only the newest data type. Several types can coexist only after concurrent writes.
        let (newest, exists) = (self.newest_kind(), self.kind().is_some() || planted!(CrdtKeepDeadline));
        self.elements.retain(|(name, _), _| name.kind().map_or(exists, |kind| Some(kind) == newest));
    }

    /// Returns `true` if this CRDT state has observed a write later than the time at which `other` was
    /// cleared.
    pub(crate) fn has_writes_after_clear(&self, other: &Self) -> bool {
        self.observed.values().any(|observed| *observed > other.cleared_at)
    }

    // Reading.

    fn elements_for(&self, name: &ElementKey) -> impl Iterator<Item = (Actor, &Element)> + use<'_> {
        let all = self.elements.range((name.clone(), Actor(0))..=(name.clone(), Actor(u64::MAX)));
        all.map(|((_, actor), element)| (*actor, element))
    }

    pub(crate) fn has(&self, name: &ElementKey) -> bool {
        self.elements_for(name).next().is_some()
    }

    /// Returns the most recently written value of the CRDT element `name`, such as a hash field, among all
    /// writers.
    fn latest_value(&self, name: &ElementKey) -> Option<&ElementValue> {
        self.elements_for(name)
            .max_by_key(|(_, element)| element.timestamp)
            .map(|(_, element)| &element.value)
    }

    /// Returns the data type (string, hash or set) of the newest element in the CRDT state.
    fn newest_kind(&self) -> Option<Kind> {
        let kinds =
            self.elements.iter().filter_map(|((name, _), element)| Some((element.timestamp, name.kind()?)));
        kinds.max().map(|(_, kind)| kind)
    }

    /// Returns a CRDT key's data type (string, hash or set), or `None` if the key is absent. Takes
    /// O(elements) time.
    pub(crate) fn kind(&self) -> Option<Kind> {
        let is_reset = || self.has(&ElementKey::CounterReset) && self.number(None) == Some(0);
        self.newest_kind().filter(|kind| *kind != Kind::String || !is_reset())
    }

    /// Returns the latest time that any writer stored in the CRDT element `name`, in Unix milliseconds.
    pub(crate) fn latest_instant(&self, name: &ElementKey) -> Option<u64> {
        let instant = |(_, element): (_, &Element)| match element.value {
            ElementValue::Instant(millis) => Some(millis),
            _ => None,
        };
        self.elements_for(name).filter_map(instant).max()
    }

    /// Returns the key's expiry time in Unix milliseconds, or `NEVER`.
    pub(crate) fn deadline(&self) -> u64 {
        let reset_deadline = || {
            self.latest_instant(&ElementKey::CounterReset)
                .filter(|_| self.newest_kind() == Some(Kind::String))
        };
        self.latest_instant(&ElementKey::Deadline).or_else(reset_deadline).unwrap_or(NEVER)
    }

    pub(crate) fn has_expired(&self, now: u64) -> bool {
        self.deadline() <= now.min(limits::MAX_EXPIRY_MS)
    }

    /// Returns the time at which all data in a CRDT state has expired, in Unix milliseconds, or 0 if it holds
    /// no data.
    pub(crate) fn fully_expires_at(&self) -> Option<u64> {
        let value_elements = self.elements.iter().filter(|((name, _), _)| name.kind().is_some());
        let Some(written) = value_elements.map(|(_, element)| element.timestamp.millis()).max() else {
            return Some(0);
        };
        Some(self.deadline()).filter(|deadline| *deadline != NEVER && written < *deadline)
    }

    /// Returns the integer value of a CRDT counter or hash field, including all writers' increments, or
    /// `None` if it is not an integer.
    ///
    /// Returns 0 if the value is absent, and `None` if it is not an integer.
    pub(crate) fn number(&self, field: Option<&Bytes>) -> Option<i64> {
        let [written, count] = value_and_count_keys(field);
        let written = match self.latest_value(&written) {
            Some(ElementValue::Content(content)) => parse_integer(&content.body())?,
            Some(ElementValue::Bytes(bytes)) => parse_integer(bytes)?,
            _ => 0,
        };
        let total =
            |(_, count): (_, &Element)| if let ElementValue::Total(total) = count.value { total } else { 0 };
        let sum = self.elements_for(&count).map(total).fold(i128::from(written), i128::saturating_add);
        Some(sum.clamp(i64::MIN.into(), i64::MAX.into()) as i64)
    }

    /// Returns the value of a CRDT counter or hash field as decimal text, or `None` if it has no increments
    /// or is not an integer.
    fn counter_digits(&self, field: Option<&Bytes>) -> Option<String> {
        let [_, count] = value_and_count_keys(field);
        self.has(&count).then(|| self.number(field))?.map(|number| number.to_string())
    }

    pub(crate) fn string(&self) -> Option<Content> {
        match (self.kind()?, self.counter_digits(None), self.latest_value(&ElementKey::Value)) {
            (Kind::String, Some(digits), _) => {
                Content::new(&[(b"content-type", b"application/json")], digits.as_bytes()).ok()
            }
            (Kind::String, None, Some(ElementValue::Content(content))) => Some(content.clone()),
            _ => None,
        }
    }

    fn field(&self, field: &Bytes) -> Option<Bytes> {
        match (self.counter_digits(Some(field)), self.latest_value(&ElementKey::Field(field.clone()))) {
            (Some(digits), _) => Some(digits.into()),
            (None, Some(ElementValue::Bytes(bytes))) => Some(bytes.clone()),
            _ => None,
        }
    }

    fn value(&self) -> Option<Value> {
        let names = self.elements.keys().filter_map(|(name, _)| match name {
            ElementKey::Field(name) | ElementKey::FieldCount(name) | ElementKey::Member(name) => Some(name),
            _ => None,
        });
        Some(match self.kind()? {
            Kind::String => Value::String(self.string()?),
            Kind::Hash => {
                Value::Hash(names.filter_map(|name| Some((name.clone(), self.field(name)?))).collect())
            }
            Kind::Set => Value::Set(names.cloned().collect()),
        })
    }

    // Writing.

    /// Deletes all CRDT elements older than this write, including elements that have not been observed.
    pub(crate) fn clear(&mut self, origin: WriteOrigin) {
        *self = Self::with_cleared_at(origin.timestamp.prev());
    }

    /// Removes the element `name` from the CRDT state, whichever writers (actors) stored it. Returns `true`
    /// if any existed.
    pub(crate) fn remove(&mut self, name: &ElementKey) -> bool {
        let all = (name.clone(), Actor(0))..=(name.clone(), Actor(u64::MAX));
        self.elements.extract_if(all, |_, _| true).count() > 0
    }

    /// Sets the CRDT element `name` to `value`, replacing what every writer (actor) stored for it. Returns
    /// `true` if any existed.
    pub(crate) fn write(&mut self, name: ElementKey, value: ElementValue, origin: WriteOrigin) -> bool {
        let existed = self.remove(&name);
        self.elements.insert((name, origin.actor), Element { timestamp: origin.timestamp, value });
        existed
    }

    /// Adds `delta` to the writing actor's share of a CRDT counter.
    ///
    /// The count keeps its first timestamp, so that a reset on another node removes the entire count.
    pub(crate) fn add(&mut self, field: Option<&Bytes>, delta: i128, origin: WriteOrigin) {
        let [_, count] = value_and_count_keys(field);
        let first = Element { timestamp: origin.timestamp, value: ElementValue::Total(0) };
        let count = self.elements.entry((count, origin.actor)).or_insert(first);
        if let ElementValue::Total(total) = &mut count.value {
            *total = total.saturating_add(delta);
        }
        if planted!(CrdtCounterTimestamp) {
            count.timestamp = origin.timestamp;
        }
    }

    /// Caps all timestamps in a CRDT state at `to`, the timestamp of a new write.
    ///
    /// Later timestamps exist only after a clock was set back, and their elements would survive every delete.
    pub(crate) fn clamp_timestamps(&mut self, to: Timestamp) {
        self.cleared_at = self.cleared_at.min(to.prev());
        let timestamps = self.elements.values_mut().map(|element| &mut element.timestamp);
        timestamps.chain(self.observed.values_mut()).for_each(|timestamp| *timestamp = to.min(*timestamp));
    }

    // Versions.

    /// Returns the CRDT state of a version. A plain value or tombstone converts to the state that its write
    /// produces.
    pub(crate) fn from_sibling(actor: Actor, sibling: &Sibling) -> Self {
        if let Some(state) = sibling.content.as_ref().and_then(Self::from_content) {
            return state;
        }
        let (origin, mut state) = (
            WriteOrigin { actor, timestamp: sibling.timestamp },
            Self::with_cleared_at(sibling.timestamp.prev()),
        );
        state.observed.insert(actor, origin.timestamp);
        if let Some(content) = &sibling.content {
            state.write(ElementKey::Value, ElementValue::Content(content.clone()), origin);
        }
        if let Some(expires) = sibling.expires_at_ms {
            state.write(
                ElementKey::Deadline,
                ElementValue::Instant(expires.min(limits::MAX_EXPIRY_MS)),
                origin,
            );
        }
        state
    }

    /// Converts a CRDT state to the stored content and expiry time of the new version that a write creates.
    ///
    /// The content is a plain value if possible. Otherwise it is the encoded state, which expires at
    /// [`Self::fully_expires_at`].
    pub(crate) fn into_version(mut self, origin: WriteOrigin) -> (Option<Content>, Option<u64>) {
        self.observed.insert(origin.actor, origin.timestamp);
        self.observed.retain(|_, observed| *observed > self.cleared_at || planted!(CrdtDeleteObservedOnly));
        let is_plain =
            |(name, _): &(ElementKey, Actor)| matches!(name, ElementKey::Value | ElementKey::Deadline);
        if self.cleared_at == origin.timestamp.prev()
            && self.observed.len() == 1
            && self.elements.keys().all(is_plain)
        {
            return (self.string(), Some(self.deadline()).filter(|deadline| *deadline != NEVER));
        }
        (Some(self.encode()), self.fully_expires_at())
    }

    pub(crate) fn encode(&self) -> Content {
        let mut actors: Vec<_> =
            self.observed.iter().map(|(actor, observed)| ((*actor, *observed), Vec::new())).collect();
        for ((name, actor), element) in &self.elements {
            match actors.binary_search_by_key(actor, |((actor, _), _)| *actor) {
                Ok(at) => actors[at].1.push((name.clone(), element.clone())),
                Err(_) => debug_assert!(false, "an element's actor is missing from `observed`"),
            }
        }
        actors.sort_by_key(|((_, observed), elements)| (elements.is_empty(), std::cmp::Reverse(*observed)));
        actors.truncate(actors.partition_point(|(_, elements)| !elements.is_empty()) + MAX_IDLE_ACTORS);
        let stored: EncodedState = (self.cleared_at, actors);
        Content::from_body(&stored.to_bytes()).marked_as_crdt()
    }

    /// Validates stored content as an encoded CRDT state and marks it as such.
    pub(crate) fn validate(content: Content) -> Result<Content, DecodeError> {
        let (_, actors) = EncodedState::decode_exact(content.body())?;
        let is_valid = actors.iter().all(|((_, observed), elements)| {
            elements
                .iter()
                .all(|(name, Element { timestamp, value })| name.accepts(value) && timestamp <= observed)
        });
        if is_valid { Ok(content.marked_as_crdt()) } else { Err(DecodeError::Malformed) }
    }

    fn from_content(content: &Content) -> Option<Self> {
        // Only `encode` and `validate` mark content as CRDT state.
        let (cleared_at, actors) =
            content.is_crdt().then(|| EncodedState::decode_exact(content.body()))?.ok()?;
        let observed = actors.iter().map(|(observed, _)| *observed).collect();
        let elements = actors.into_iter().flat_map(|((actor, _), elements)| {
            elements.into_iter().map(move |(name, element)| ((name, actor), element))
        });
        Some(Self { cleared_at, observed, elements: elements.collect() })
    }
}

/// Returns the two identifiers under which a CRDT state stores the assigned value and the increments of a
/// hash field or string.
pub(crate) fn value_and_count_keys(field: Option<&Bytes>) -> [ElementKey; 2] {
    field.map_or([ElementKey::Value, ElementKey::Count], |field| {
        [ElementKey::Field(field.clone()), ElementKey::FieldCount(field.clone())]
    })
}

impl Content {
    /// Decodes the CRDT string, hash or set from the content that a read of a key returns.
    ///
    /// Takes O(n log n) time for n fields or members.
    #[must_use]
    pub fn value(&self) -> Value {
        CrdtState::from_content(self)
            .and_then(|state| state.value())
            .unwrap_or_else(|| Value::String(self.clone()))
    }
}
