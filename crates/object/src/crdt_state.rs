//! Strings, counters, hashes and sets that merge (`docs/data-types.md`).
//!
//! Two nodes may change one key without hearing of each other. If the last writer won, an increment or a member would be lost. So
//! each version holds the whole value as a *table* of elements, each with its writer and its stamp, and concurrent tables are joined.
//! A table contains everything that it replaces. So the store may deliver, replace or forget a version without looking into it.
//!
//! The join is that of an observed-remove set without tombstones (Bieniusa and others, 2012), with stamps for counters. The `floor`
//! is ours: it lets a delete end writes that it has not heard of, as a log-out must.
//!
//! ```text
//! u64 floor | u32 actors | (u64 actor, u64 heard, u32 elements, (name, u64 stamp, data)*)*
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_base::{Codec, DecodeError, planted};
use gramme_vclock::Actor;

use crate::{Content, Sibling, Stamp, Value, integer, limits};

/// The deadline of a key that does not expire.
pub(crate) const NEVER: u64 = u64::MAX;
/// How many actors without an element a table remembers.
const IDLE_ACTORS: usize = 32;

/// The whole value of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Table {
    /// Every element up to this stamp has ended, heard of or not.
    floor: Stamp,
    /// Every element that an actor wrote up to this stamp is here, or has ended.
    heard: BTreeMap<Actor, Stamp>,
    /// Each actor's last element of each name.
    elements: BTreeMap<(Name, Actor), Element>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Name {
    /// The bytes of a string.
    Value,
    /// The sum of an actor's increments of the string.
    Count,
    Field(Bytes),
    FieldCount(Bytes),
    Member(Bytes),
    /// A counter was collected, so a sum of 0 is no key. Its instant is the deadline unless there is another.
    Taken,
    Deadline,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Element {
    /// The time of the write. For a count, that of its first increment.
    stamp: Stamp,
    data: Data,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Data {
    Nothing,
    Content(Content),
    Bytes(Bytes),
    /// Wider than a counter: one actor may add for ever while another subtracts.
    Total(i128),
    /// Milliseconds since 1970.
    Instant(u64),
}

gramme_base::enums! {
    Name { Value = 0, Count = 1, Field(name) = 2, FieldCount(name) = 3, Member(name) = 4, Taken = 5, Deadline = 6 }
    Data { Nothing = 0, Content(content) = 1, Bytes(bytes) = 2, Total(total) = 3, Instant(millis) = 4 }
}
gramme_base::structs! { Element { stamp: Stamp, data: Data } }

/// The stored form: the floor, and each actor with its elements.
type Stored = (Stamp, Vec<((Actor, Stamp), Vec<(Name, Element)>)>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    String,
    Hash,
    Set,
}

/// The writer of a new version.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Author {
    pub(crate) actor: Actor,
    pub(crate) stamp: Stamp,
}

impl Name {
    const fn kind(&self) -> Option<Kind> {
        match self {
            Self::Value | Self::Count | Self::Taken => Some(Kind::String),
            Self::Field(_) | Self::FieldCount(_) => Some(Kind::Hash),
            Self::Member(_) => Some(Kind::Set),
            Self::Deadline => None,
        }
    }

    const fn fits(&self, data: &Data) -> bool {
        matches!(
            (self, data),
            (Self::Value, Data::Content(_))
                | (Self::Field(_), Data::Bytes(_))
                | (Self::Count | Self::FieldCount(_), Data::Total(_))
                | (Self::Member(_), Data::Nothing)
                | (Self::Taken | Self::Deadline, Data::Instant(..=limits::LATEST_EXPIRY | NEVER))
        )
    }
}

impl Table {
    /// A table in which everything up to `floor` has ended.
    pub(crate) fn above(floor: Stamp) -> Self {
        Self { floor, ..Self::default() }
    }

    // Merging.

    /// Both of two concurrent tables. An element of one side stays unless the other has heard of it. An element of both sides is
    /// taken from the side that has heard more of its actor.
    pub(crate) fn join(mut self, mut other: Self) -> Self {
        let is_news = |heard: &BTreeMap<Actor, Stamp>, actor: &Actor, element: &Element| {
            heard.get(actor).is_none_or(|heard| *heard < element.stamp) || planted!(TableUnheard)
        };
        self.elements.retain(|id, ours| match other.elements.remove(id) {
            Some(theirs) => {
                if other.heard.get(&id.1) > self.heard.get(&id.1) {
                    *ours = theirs;
                }
                true
            }
            None => is_news(&other.heard, &id.1, ours),
        });
        let news = other.elements.into_iter().filter(|(id, theirs)| is_news(&self.heard, &id.1, theirs));
        self.elements.extend(news);
        for (actor, theirs) in other.heard {
            let ours = self.heard.entry(actor).or_default();
            *ours = theirs.max(*ours);
        }
        self.floor = self.floor.max(other.floor);
        self.elements.retain(|_, element| element.stamp > self.floor || planted!(TableNoFloor));
        self
    }

    /// Drops what has ended at a time, in milliseconds since 1970. Readers and commands begin with this.
    pub(crate) fn pass(&mut self, now: u64) {
        if self.has_lapsed(now) {
            // As if the key had been deleted at that instant.
            let end = Stamp::at_millis(self.deadline()).before();
            self.elements.retain(|(name, _), element| *name != Name::Deadline && element.stamp > end);
            self.floor = if planted!(TableNoLapse) { self.floor } else { self.floor.max(end) };
        }
        // Only concurrent writes leave several kinds.
        let (newest, is_there) = (self.newest(), self.kind().is_some() || planted!(TableKeepDeadline));
        self.elements.retain(|(name, _), _| name.kind().map_or(is_there, |kind| Some(kind) == newest));
    }

    /// Whether it says anything beside a table with that one's floor.
    pub(crate) fn matters_beside(&self, other: &Self) -> bool {
        self.heard.values().any(|heard| *heard > other.floor)
    }

    // Reading.

    fn named(&self, name: &Name) -> impl Iterator<Item = (Actor, &Element)> + use<'_> {
        let all = self.elements.range((name.clone(), Actor(0))..=(name.clone(), Actor(u64::MAX)));
        all.map(|((_, actor), element)| (*actor, element))
    }

    pub(crate) fn has(&self, name: &Name) -> bool {
        self.named(name).next().is_some()
    }

    /// The last writer's data.
    fn last(&self, name: &Name) -> Option<&Data> {
        self.named(name).max_by_key(|(_, element)| element.stamp).map(|(_, element)| &element.data)
    }

    /// The kind of the newest element.
    fn newest(&self) -> Option<Kind> {
        let kinds =
            self.elements.iter().filter_map(|((name, _), element)| Some((element.stamp, name.kind()?)));
        kinds.max().map(|(_, kind)| kind)
    }

    /// The key's kind. `None` if there is no key. O(elements).
    pub(crate) fn kind(&self) -> Option<Kind> {
        let is_taken = || self.has(&Name::Taken) && self.number(None) == Some(0);
        self.newest().filter(|kind| *kind != Kind::String || !is_taken())
    }

    /// The latest of concurrent instants, in milliseconds since 1970.
    pub(crate) fn longest(&self, name: &Name) -> Option<u64> {
        let instant = |(_, element): (_, &Element)| match element.data {
            Data::Instant(millis) => Some(millis),
            _ => None,
        };
        self.named(name).filter_map(instant).max()
    }

    /// When the key expires, in milliseconds since 1970.
    pub(crate) fn deadline(&self) -> u64 {
        let of_taken = || self.longest(&Name::Taken).filter(|_| self.newest() == Some(Kind::String));
        self.longest(&Name::Deadline).or_else(of_taken).unwrap_or(NEVER)
    }

    pub(crate) fn has_lapsed(&self, now: u64) -> bool {
        self.deadline() <= now.min(limits::LATEST_EXPIRY)
    }

    /// From when on nothing is left of it, in milliseconds since 1970. 0 if nothing is left already.
    pub(crate) fn end(&self) -> Option<u64> {
        let of_value = self.elements.iter().filter(|((name, _), _)| name.kind().is_some());
        let Some(written) = of_value.map(|(_, element)| element.stamp.millis()).max() else { return Some(0) };
        Some(self.deadline()).filter(|deadline| *deadline != NEVER && written < *deadline)
    }

    /// The string or a field as a number, with its counts. 0 if it is absent, `None` if it is other text.
    pub(crate) fn number(&self, field: Option<&Bytes>) -> Option<i64> {
        let [written, count] = names(field);
        let written = match self.last(&written) {
            Some(Data::Content(content)) => integer(&content.body())?,
            Some(Data::Bytes(bytes)) => integer(bytes)?,
            _ => 0,
        };
        let total = |(_, count): (_, &Element)| if let Data::Total(total) = count.data { total } else { 0 };
        let sum = self.named(&count).map(total).fold(i128::from(written), i128::saturating_add);
        Some(sum.clamp(i64::MIN.into(), i64::MAX.into()) as i64)
    }

    /// The digits of the string or of a field, if it was counted.
    fn counted(&self, field: Option<&Bytes>) -> Option<String> {
        let [_, count] = names(field);
        self.has(&count).then(|| self.number(field))?.map(|number| number.to_string())
    }

    pub(crate) fn string(&self) -> Option<Content> {
        match (self.kind()?, self.counted(None), self.last(&Name::Value)) {
            (Kind::String, Some(digits), _) => {
                Content::new(&[(b"content-type", b"application/json")], digits.as_bytes()).ok()
            }
            (Kind::String, None, Some(Data::Content(content))) => Some(content.clone()),
            _ => None,
        }
    }

    fn field(&self, field: &Bytes) -> Option<Bytes> {
        match (self.counted(Some(field)), self.last(&Name::Field(field.clone()))) {
            (Some(digits), _) => Some(digits.into()),
            (None, Some(Data::Bytes(bytes))) => Some(bytes.clone()),
            _ => None,
        }
    }

    fn value(&self) -> Option<Value> {
        let names = self.elements.keys().filter_map(|(name, _)| match name {
            Name::Field(name) | Name::FieldCount(name) | Name::Member(name) => Some(name),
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

    /// Ends everything older than this write, heard of or not.
    pub(crate) fn clear(&mut self, by: Author) {
        *self = Self::above(by.stamp.before());
    }

    /// Removes all actors' elements of a name. Returns whether there were any.
    pub(crate) fn remove(&mut self, name: &Name) -> bool {
        let all = (name.clone(), Actor(0))..=(name.clone(), Actor(u64::MAX));
        self.elements.extract_if(all, |_, _| true).count() > 0
    }

    /// Replaces all actors' elements of a name. Returns whether there were any.
    pub(crate) fn write(&mut self, name: Name, data: Data, by: Author) -> bool {
        let had = self.remove(&name);
        self.elements.insert((name, by.actor), Element { stamp: by.stamp, data });
        had
    }

    /// Adds to the author's own count. That keeps its first stamp, so that a reset elsewhere ends all of it.
    pub(crate) fn add(&mut self, field: Option<&Bytes>, more: i128, by: Author) {
        let [_, count] = names(field);
        let first = Element { stamp: by.stamp, data: Data::Total(0) };
        let count = self.elements.entry((count, by.actor)).or_insert(first);
        if let Data::Total(total) = &mut count.data {
            *total = total.saturating_add(more);
        }
        if planted!(TableRestamp) {
            count.stamp = by.stamp;
        }
    }

    /// Lowers all stamps to that of a new write. Only clocks that were set back leave later ones, which would outlive any delete.
    pub(crate) fn lower(&mut self, to: Stamp) {
        self.floor = self.floor.min(to.before());
        let stamps = self.elements.values_mut().map(|element| &mut element.stamp);
        stamps.chain(self.heard.values_mut()).for_each(|stamp| *stamp = to.min(*stamp));
    }

    // Versions.

    /// The table that a version holds. A plain value or tombstone stands for the table that its write leaves.
    pub(crate) fn of(actor: Actor, sibling: &Sibling) -> Self {
        if let Some(table) = sibling.content.as_ref().and_then(Self::within) {
            return table;
        }
        let (by, mut table) = (Author { actor, stamp: sibling.stamp }, Self::above(sibling.stamp.before()));
        table.heard.insert(actor, by.stamp);
        if let Some(content) = &sibling.content {
            table.write(Name::Value, Data::Content(content.clone()), by);
        }
        if let Some(expires) = sibling.expires {
            table.write(Name::Deadline, Data::Instant(expires.min(limits::LATEST_EXPIRY)), by);
        }
        table
    }

    /// The content and the expiry of the author's version. It is plain if it can be, and otherwise expires at [`Self::end`].
    pub(crate) fn into_version(mut self, by: Author) -> (Option<Content>, Option<u64>) {
        self.heard.insert(by.actor, by.stamp);
        self.heard.retain(|_, heard| *heard > self.floor || planted!(TableNoFloor));
        let is_plain = |(name, _): &(Name, Actor)| matches!(name, Name::Value | Name::Deadline);
        if self.floor == by.stamp.before() && self.heard.len() == 1 && self.elements.keys().all(is_plain) {
            return (self.string(), Some(self.deadline()).filter(|deadline| *deadline != NEVER));
        }
        (Some(self.encode()), self.end())
    }

    pub(crate) fn encode(&self) -> Content {
        let mut actors: Vec<_> =
            self.heard.iter().map(|(actor, heard)| ((*actor, *heard), Vec::new())).collect();
        for ((name, actor), element) in &self.elements {
            match actors.binary_search_by_key(actor, |((actor, _), _)| *actor) {
                Ok(at) => actors[at].1.push((name.clone(), element.clone())),
                Err(_) => debug_assert!(false, "a table has not heard of its own element"),
            }
        }
        actors.sort_by_key(|((_, heard), elements)| (elements.is_empty(), std::cmp::Reverse(*heard)));
        actors.truncate(actors.partition_point(|(_, elements)| !elements.is_empty()) + IDLE_ACTORS);
        let stored: Stored = (self.floor, actors);
        Content::from_body(&stored.to_bytes()).marked_as_table()
    }

    /// Marks a stored content as a table, if it is one.
    pub(crate) fn checked(content: Content) -> Result<Content, DecodeError> {
        let (_, actors) = Stored::parse_all(content.body())?;
        let is_sound = actors.iter().all(|((_, heard), elements)| {
            elements.iter().all(|(name, Element { stamp, data })| name.fits(data) && stamp <= heard)
        });
        if is_sound { Ok(content.marked_as_table()) } else { Err(DecodeError::Malformed) }
    }

    fn within(content: &Content) -> Option<Self> {
        // A content is marked as a table only by `encode`, or by `checked`.
        let (floor, actors) = content.is_table().then(|| Stored::parse_all(content.body()))?.ok()?;
        let heard = actors.iter().map(|(heard, _)| *heard).collect();
        let elements = actors.into_iter().flat_map(|((actor, _), elements)| {
            elements.into_iter().map(move |(name, element)| ((name, actor), element))
        });
        Some(Self { floor, heard, elements: elements.collect() })
    }
}

/// The names of the written value and of the counts, for a field or for the string.
pub(crate) fn names(field: Option<&Bytes>) -> [Name; 2] {
    field.map_or([Name::Value, Name::Count], |field| {
        [Name::Field(field.clone()), Name::FieldCount(field.clone())]
    })
}

impl Content {
    /// The value in a content that a reader was [shown](crate::Object::shown). O(n log n) for n fields or members.
    #[must_use]
    pub fn value(&self) -> Value {
        Table::within(self).and_then(|table| table.value()).unwrap_or_else(|| Value::String(self.clone()))
    }
}
