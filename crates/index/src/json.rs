//! Finds fields in a JSON object without building a tree of the whole value.
//!
//! The object is parsed once for all indexes of a bucket. That pass checks only the syntax, and keeps the wanted members as
//! text. A member that cannot be converted, such as the number `1e999`, thus affects only the indexes on that member.
//! Otherwise, declaring one index could change the terms of another.

use std::fmt;

use serde::de::{Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

/// The text of the wanted members of a JSON object.
pub(crate) struct Members<'a> {
    names: &'a [&'a str],
    values: Vec<Option<&'a RawValue>>,
}

impl<'a> Members<'a> {
    /// Parses `body`, and keeps the members with the given names. Returns `None` unless `body` is a JSON object.
    pub(crate) fn parse(body: &'a [u8], names: &'a [&'a str]) -> Option<Self> {
        // The parser would check the encoding only of the members that are kept.
        let values = find_members(std::str::from_utf8(body).ok()?, names)?;
        Some(Self { names, values })
    }

    /// Returns the value at a dotted `path`, unless it is missing or `null`. Its [`member_name`] must have been wanted.
    pub(crate) fn find(&self, path: &str) -> Option<&'a RawValue> {
        let position = self.names.iter().position(|name| *name == member_name(path));
        debug_assert!(position.is_some(), "the member of {path} was not kept");
        let mut value = self.values[position?]?;
        for name in path.split('.').skip(1) {
            value = find_members(value.get(), &[name])?[0]?;
        }
        Some(value).filter(|value| value.get() != "null")
    }
}

/// Returns the member of the outermost object that contains a dotted `path`.
pub(crate) fn member_name(path: &str) -> &str {
    path.split_once('.').map_or(path, |(name, _)| name)
}

/// Returns the first `limit` elements of an array, or `None` if `value` is not an array.
pub(crate) fn elements(value: &RawValue, limit: usize) -> Option<Vec<&RawValue>> {
    value.get().starts_with('[').then(|| value.deserialize_seq(FirstElements(limit)).ok())?
}

/// Returns the text of a string or a boolean, or `None` for any other value.
pub(crate) fn string(value: &RawValue) -> Option<String> {
    match value.get() {
        text @ ("true" | "false") => Some(text.to_owned()),
        _ => String::deserialize(value).ok(),
    }
}

fn find_members<'a>(text: &'a str, names: &[&str]) -> Option<Vec<Option<&'a RawValue>>> {
    let mut parser = serde_json::Deserializer::from_str(text);
    let values = parser.deserialize_map(WantedMembers(names)).ok()?;
    parser.end().ok().map(|()| values)
}

/// Visits an object, and returns the last member with each of the names.
struct WantedMembers<'a>(&'a [&'a str]);

impl<'de> Visitor<'de> for WantedMembers<'_> {
    type Value = Vec<Option<&'de RawValue>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut values = vec![None; self.0.len()];
        while let Some(position) = map.next_key_seed(PositionIn(self.0))? {
            match position {
                Some(position) => values[position] = Some(map.next_value()?),
                None => drop(map.next_value::<IgnoredAny>()?),
            }
        }
        Ok(values)
    }
}

/// Visits the name of a member, and returns its position in a list.
struct PositionIn<'a>(&'a [&'a str]);

impl<'de> DeserializeSeed<'de> for PositionIn<'_> {
    type Value = Option<usize>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for PositionIn<'_> {
    type Value = Option<usize>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        Ok(self.0.iter().position(|wanted| *wanted == name))
    }
}

/// Visits an array, and returns at most this many elements.
struct FirstElements(usize);

impl<'de> Visitor<'de> for FirstElements {
    type Value = Vec<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Self::Value, A::Error> {
        let mut elements = Vec::new();
        while let Some(element) = array.next_element()? {
            elements.extend((elements.len() < self.0).then_some::<&RawValue>(element));
        }
        Ok(elements)
    }
}
