//! The addresses of the data page.
//!
//! Names are query parameters, because browsers resolve the path segments `.` and `..` even if they are percent-encoded.

use std::collections::BTreeMap;
use std::str::FromStr;

use gramme_admin::sanitize::encode_segment;
use gramme_api::{Cursor, LWW_TYPE};
use gramme_index::IndexName;
use gramme_object::{DEFAULT_TYPE, GROUPED_TYPE, Key, REDIS_TYPE, STRICT_TYPE};
use gramme_ring::KeyHash;
use percent_encoding::percent_decode_str;

use super::Tab;
use super::text::{escape, unescape};
use crate::error::HttpError;

/// The bucket types, each with its description.
pub(super) const BUCKET_TYPES: [(&str, &str); 5] = [
    (DEFAULT_TYPE, "Values whose concurrent writes are kept as siblings"),
    (LWW_TYPE, "Values of which the last write wins"),
    (GROUPED_TYPE, "Values whose keys are stored in sorted groups"),
    (REDIS_TYPE, "Strings, counters, hashes, sets and sorted sets, including the Redis databases"),
    (STRICT_TYPE, "The same data types, with linearizable operations"),
];

/// What the data page shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Location {
    /// The Redis databases and the bucket types.
    Home,
    /// A search for a key, with the text as the user has entered it.
    Find(Vec<u8>),
    /// A page of the buckets of a type.
    Buckets { bucket_type: String, start: KeyHash },
    /// A page of the keys of a bucket.
    Keys { bucket_type: String, bucket: Vec<u8>, prefix: Vec<u8>, start: Cursor },
    /// A key, with a page of its elements if it is a collection.
    Key { key: Key, window: Window },
    /// A page of the items of a secondary index.
    Index(IndexSearch),
}

/// The part of a collection that a page shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Window {
    /// The start of the names of the elements.
    pub(super) prefix: Vec<u8>,
    /// The number of elements with that prefix that precede the page.
    pub(super) offset: usize,
}

/// The values of the form that queries an index. An empty value means that the input was left empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct IndexSearch {
    pub(super) index: IndexName,
    pub(super) group: Vec<u8>,
    /// The values of the first and the second field.
    pub(super) eq: Vec<u8>,
    pub(super) eq2: Vec<u8>,
    pub(super) gte: Vec<u8>,
    pub(super) lte: Vec<u8>,
    pub(super) starts_with: Vec<u8>,
    pub(super) is_reversed: bool,
    /// The cursor, encoded as in the HTTP API.
    pub(super) after: Vec<u8>,
}

impl IndexSearch {
    /// Returns the empty form of an index.
    pub(super) fn new(index: IndexName) -> Self {
        Self::from_values(index, |_| Vec::new())
    }

    fn from_values(index: IndexName, mut value: impl FnMut(&'static str) -> Vec<u8>) -> Self {
        Self {
            index,
            group: value("group"),
            eq: value("eq"),
            eq2: value("eq2"),
            gte: value("gte"),
            lte: value("lte"),
            starts_with: value("starts_with"),
            is_reversed: value("reverse") == b"true",
            after: value("after"),
        }
    }
}

impl Location {
    /// Returns the first page of a type's buckets.
    pub(super) fn buckets(bucket_type: &str) -> Self {
        Self::Buckets { bucket_type: bucket_type.to_owned(), start: KeyHash(0) }
    }

    /// Returns the first page of a bucket's keys that start with `prefix`.
    pub(super) fn keys(bucket_type: &str, bucket: &[u8], prefix: &[u8]) -> Self {
        let bucket_type = bucket_type.to_owned();
        let start = Cursor::at(KeyHash(0));
        Self::Keys { bucket_type, bucket: bucket.to_vec(), prefix: prefix.to_vec(), start }
    }

    pub(super) fn key(key: &Key) -> Self {
        Self::Key { key: key.clone(), window: Window::default() }
    }

    /// Returns the bucket that the user must be allowed to read. A search checks its buckets itself.
    pub(super) fn bucket(&self) -> Option<&[u8]> {
        match self {
            Self::Home | Self::Find(_) | Self::Buckets { .. } => None,
            Self::Keys { bucket, .. } => Some(bucket.as_slice()),
            Self::Key { key, .. } => Some(key.bucket()),
            Self::Index(search) => Some(&search.index.bucket[..]),
        }
    }

    pub(super) fn parse(query: &str) -> Result<Self, HttpError> {
        let mut values = BTreeMap::new();
        for (name, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
            // Forms encode a space as `+`.
            let decoded: Vec<u8> = percent_decode_str(&value.replace('+', " ")).collect();
            values.insert(name, decoded);
        }
        if let Some(input) = values.remove("find") {
            return Ok(Self::Find(input));
        }
        let mut take = |name: &'static str| values.remove(name).map(|value| unescape(&value));
        let Some(bucket_type) = take("type") else { return Ok(Self::Home) };
        let bucket_type = escape(&bucket_type);
        let hash = KeyHash(number(take("from"))?);
        let Some(bucket) = take("bucket") else { return Ok(Self::Buckets { bucket_type, start: hash }) };
        if let Some(name) = take("index") {
            let index = IndexName::new(&bucket_type, &bucket, &escape(&name))
                .map_err(|error| HttpError::bad_request("bad-index", error.to_string()))?;
            return Ok(Self::Index(IndexSearch::from_values(index, |name| take(name).unwrap_or_default())));
        }
        let key = |name: Vec<u8>| Key::new(&bucket_type, &bucket, name);
        let prefix = take("prefix").unwrap_or_default();
        if let Some(name) = take("key") {
            return Ok(Self::Key {
                key: key(name)?,
                window: Window { prefix, offset: number(take("offset"))? },
            });
        }
        // This validates the names of the type and the bucket.
        key(b"-".to_vec())?;
        let start = Cursor { hash, after: take("after").map(key).transpose()? };
        Ok(Self::Keys { bucket_type, bucket, prefix, start })
    }

    pub(super) fn href(&self) -> String {
        let mut pairs = Vec::new();
        let mut add = |name: &str, value: &[u8]| {
            if !value.is_empty() {
                pairs.push(format!("{name}={}", encode_segment(escape(value).as_bytes())));
            }
        };
        let digits = |number: u64| if number == 0 { Vec::new() } else { number.to_string().into_bytes() };
        match self {
            Self::Home => return Tab::Data.path().to_owned(),
            Self::Find(input) => return format!("{}?find={}", Tab::Data.path(), encode_segment(input)),
            Self::Buckets { bucket_type, start } => {
                add("type", bucket_type.as_bytes());
                add("from", &digits(start.0));
            }
            Self::Keys { bucket_type, bucket, prefix, start } => {
                add("type", bucket_type.as_bytes());
                add("bucket", bucket);
                add("prefix", prefix);
                add("from", &digits(start.hash.0));
                add("after", start.after.as_ref().map(Key::key).unwrap_or_default());
            }
            Self::Key { key, window: Window { prefix, offset } } => {
                add("type", key.bucket_type().as_bytes());
                add("bucket", key.bucket());
                add("key", key.key());
                add("prefix", prefix);
                add("offset", &digits(*offset as u64));
            }
            Self::Index(IndexSearch { index, group, eq, eq2, gte, lte, starts_with, is_reversed, after }) => {
                add("type", index.bucket_type.as_bytes());
                add("bucket", &index.bucket);
                add("index", index.name.as_bytes());
                add("group", group);
                add("eq", eq);
                add("eq2", eq2);
                add("gte", gte);
                add("lte", lte);
                add("starts_with", starts_with);
                add("reverse", if *is_reversed { "true" } else { "" }.as_bytes());
                add("after", after);
            }
        }
        format!("{}?{}", Tab::Data.path(), pairs.join("&"))
    }
}

/// Parses a numeric parameter, which is 0 if it is absent.
fn number<T: FromStr + Default>(digits: Option<Vec<u8>>) -> Result<T, HttpError> {
    let Some(digits) = digits else { return Ok(T::default()) };
    let parsed = String::from_utf8_lossy(&digits).parse().ok();
    parsed.ok_or_else(|| HttpError::bad_request("bad-parameter", "`from` and `offset` must be numbers"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_names_round_trip() {
        let names: [&[u8]; 6] = [b"..", b"a/b", b"%41 +&key=#", b"\r\n\xff\0", br"\x41", &[0xff; 1_024]];
        for name in names {
            let key = Key::new(LWW_TYPE, name, name).expect("valid parts");
            let start = Cursor { hash: KeyHash(u64::MAX), after: Some(key.clone()) };
            let index = IndexName::new(LWW_TYPE, name, "by-name").expect("valid parts");
            let search = IndexSearch::from_values(index, |input| [input.as_bytes(), name].concat());
            for location in [
                Location::Home,
                Location::Find(name.to_vec()),
                Location::buckets(LWW_TYPE),
                Location::Keys {
                    bucket_type: LWW_TYPE.into(),
                    bucket: name.into(),
                    prefix: name.into(),
                    start,
                },
                Location::Key { key, window: Window { prefix: name.into(), offset: 7 } },
                Location::Index(IndexSearch { is_reversed: true, ..search }),
            ] {
                let href = location.href();
                let query = href.split_once('?').map_or("", |(_, query)| query);
                assert_eq!(Location::parse(query).expect("valid"), location);
            }
        }
    }
}
