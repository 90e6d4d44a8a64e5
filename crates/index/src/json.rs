//! Finds the values at dotted paths in a JSON document, without building a tree of the whole document.
//!
//! The path of a value is the names of the members that contain it, joined with dots. A name may itself contain dots. An array
//! either adds nothing to the path, or the position of the element. A path can therefore have several values.
//!
//! The document is parsed once for all indexes of a bucket. That pass checks only the syntax, and keeps the wanted members as
//! text. A member that cannot be converted, such as the number `1e999`, thus affects only the indexes on that member.
//! Otherwise, declaring one index could change the terms of another.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::MAX_VALUE_TERMS;

/// The maximum number of nested arrays that a path passes through. Each level parses its text again.
const MAX_ARRAY_DEPTH: usize = 8;

/// A JSON object or array with a valid syntax.
pub(crate) enum Document<'a> {
    Object(Members<'a>),
    Array(&'a RawValue),
}

/// The wanted members of an object. Of several members with one name, the last counts.
type Members<'a> = BTreeMap<&'a str, &'a RawValue>;

/// The values at one path, except for `null`.
#[derive(Default)]
pub(crate) struct Matches<'a> {
    pub(crate) values: Vec<Match<'a>>,
    /// Whether further values may exist beyond a limit.
    pub(crate) is_cut: bool,
}

/// A value that is neither an array nor `null`.
pub(crate) struct Match<'a> {
    value: &'a RawValue,
    /// The array elements that contain the value, unless the path has selected them by position.
    elements: Vec<Element>,
}

#[derive(Clone, Copy)]
struct Element {
    /// The address of the array's text, which identifies the array within its document.
    array: *const u8,
    position: usize,
}

impl<'a> Document<'a> {
    /// Parses `body` for later searches of `paths`. Returns `None` unless it is a JSON object or array.
    pub(crate) fn parse(body: &'a [u8], paths: &[&'a str]) -> Option<Self> {
        // The parser would check the encoding only of the members that are kept.
        let text = std::str::from_utf8(body).ok()?;
        if text.trim_ascii_start().starts_with('[') {
            serde_json::from_str(text).ok().map(Self::Array)
        } else {
            find_members(text, paths).map(Self::Object)
        }
    }

    /// Returns the values at one of the paths that were passed to [`Self::parse`].
    pub(crate) fn find(&self, path: &'a str) -> Matches<'a> {
        let mut search = Search::default();
        match self {
            Self::Object(members) => search.visit_members(members, path),
            Self::Array(array) => search.visit(array, Rest::Path(path)),
        }
        search.matches
    }
}

impl<'a> Match<'a> {
    /// Returns the content of a string, or the text of a number or boolean. Returns `None` for an object, and for a string
    /// that is not valid Unicode.
    pub(crate) fn text(&self) -> Option<Cow<'a, str>> {
        match self.value.get().as_bytes().first()? {
            b'{' => None,
            b'"' => String::deserialize(self.value).ok().map(Cow::Owned),
            _ => Some(Cow::Borrowed(self.value.get())),
        }
    }

    /// Returns `false` if the two values are in different elements of one array, such as two lines of an order.
    pub(crate) fn belongs_with(&self, other: &Self) -> bool {
        self.elements.iter().all(|ours| {
            other.elements.iter().all(|theirs| ours.array != theirs.array || ours.position == theirs.position)
        })
    }
}

/// The part of a path that remains to be matched. The empty path names a member with an empty name.
#[derive(Clone, Copy)]
enum Rest<'a> {
    Path(&'a str),
    End,
}

/// Returns the rest of `path` after the member `name`, or `None` if the path does not lead through that member.
fn strip_name<'a>(path: &'a str, name: &str) -> Option<Rest<'a>> {
    match path.strip_prefix(name)? {
        "" => Some(Rest::End),
        rest => rest.strip_prefix('.').map(Rest::Path),
    }
}

/// Splits a leading array position from `path`.
fn split_position(path: &str) -> Option<(usize, Rest<'_>)> {
    let name = path.split('.').next()?;
    let position: usize = name.parse().ok()?;
    // This rejects other spellings, such as `01`.
    Some((position, strip_name(path, &position.to_string())?))
}

/// Returns `true` if `value` is an object, and `rest` leads through one of its members.
fn has_member(value: &RawValue, rest: Rest<'_>) -> bool {
    let Rest::Path(path) = rest else { return false };
    value.get().starts_with('{')
        && find_members(value.get(), &[path]).is_some_and(|members| !members.is_empty())
}

/// A depth-first search for the values at a path.
#[derive(Default)]
struct Search<'a> {
    matches: Matches<'a>,
    elements: Vec<Element>,
    array_depth: usize,
}

impl<'a> Search<'a> {
    fn visit(&mut self, value: &'a RawValue, rest: Rest<'a>) {
        match (value.get().as_bytes().first(), rest) {
            (Some(b'n'), _) => {}
            (Some(b'['), _) if self.array_depth == MAX_ARRAY_DEPTH => self.matches.is_cut = true,
            (Some(b'['), _) => self.visit_array(value, rest),
            (Some(b'{'), Rest::Path(path)) => match find_members(value.get(), &[path]) {
                Some(members) => self.visit_members(&members, path),
                None => self.matches.is_cut = true,
            },
            (_, Rest::Path(_)) => {}
            (_, Rest::End) if self.matches.values.len() == MAX_VALUE_TERMS => self.matches.is_cut = true,
            (_, Rest::End) => self.matches.values.push(Match { value, elements: self.elements.clone() }),
        }
    }

    fn visit_members(&mut self, members: &Members<'a>, path: &'a str) {
        for (name, value) in members {
            if let Some(rest) = strip_name(path, name) {
                self.visit(value, rest);
            }
        }
    }

    fn visit_array(&mut self, array: &'a RawValue, rest: Rest<'a>) {
        let selected = match rest {
            Rest::Path(path) => split_position(path),
            Rest::End => None,
        };
        self.array_depth += 1;
        let result = array.deserialize_seq(EachElement(|position, element: &'a RawValue| {
            // A number can also be the name of a member, such as a year. Trying both would take exponential time.
            if let Some((wanted, after_position)) = selected
                && !has_member(element, rest)
            {
                if position == wanted {
                    self.visit(element, after_position);
                }
                return;
            }
            self.elements.push(Element { array: array.get().as_ptr(), position });
            self.visit(element, rest);
            self.elements.pop();
        }));
        debug_assert!(result.is_ok(), "the syntax was checked");
        self.array_depth -= 1;
    }
}

/// Returns the members through which any of the `paths` leads, or `None` unless `text` is an object with valid names.
fn find_members<'a>(text: &'a str, paths: &[&'a str]) -> Option<Members<'a>> {
    let mut parser = serde_json::Deserializer::from_str(text);
    let members = parser.deserialize_map(WantedMembers(paths)).ok()?;
    parser.end().ok().map(|()| members)
}

/// Visits an object, and returns the members through which any of these paths leads.
struct WantedMembers<'a, 'de>(&'a [&'de str]);

impl<'de> Visitor<'de> for WantedMembers<'_, 'de> {
    type Value = Members<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut members = Members::new();
        while let Some(name) = map.next_key_seed(WantedName(self.0))? {
            if let Some(name) = name {
                members.insert(name, map.next_value()?);
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(members)
    }
}

/// Visits the name of a member, and returns it if any of these paths leads through the member.
struct WantedName<'a, 'de>(&'a [&'de str]);

impl<'de> DeserializeSeed<'de> for WantedName<'_, 'de> {
    type Value = Option<&'de str>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'de> Visitor<'de> for WantedName<'_, 'de> {
    type Value = Option<&'de str>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        let path = self.0.iter().copied().find(|path| strip_name(path, name).is_some());
        Ok(path.map(|path| &path[..name.len()]))
    }
}

/// Visits an array, and calls a function with each position and element.
struct EachElement<F>(F);

impl<'de, F: FnMut(usize, &'de RawValue)> Visitor<'de> for EachElement<F> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut array: A) -> Result<(), A::Error> {
        let mut position = 0;
        while let Some(element) = array.next_element()? {
            self.0(position, element);
            position += 1;
        }
        Ok(())
    }
}
