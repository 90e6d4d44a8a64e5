//! The data types as readers see them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::Content;

/// The value of a key in a bucket of the type `redis`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// Any bytes. A counter is a string of decimal digits.
    String(Content),
    /// Fields with their values. Never empty.
    Hash(BTreeMap<Bytes, Bytes>),
    /// Members. Never empty.
    Set(BTreeSet<Bytes>),
}

/// The number that these bytes spell, in the only way that Redis accepts.
///
/// ```
/// use gramme_object::parse_integer;
/// assert_eq!(parse_integer(b"-12"), Some(-12));
/// assert_eq!([parse_integer(b"+1"), parse_integer(b"01"), parse_integer(b"-0"), parse_integer(b" 1")], [None; 4]);
/// ```
#[must_use]
pub fn parse_integer(bytes: &[u8]) -> Option<i64> {
    match bytes {
        [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] if bytes.len() <= 20 => {
            std::str::from_utf8(bytes).ok()?.parse().ok()
        }
        _ => None,
    }
}
