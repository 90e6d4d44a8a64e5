//! The JSON representation of CRDT hashes and sets, shared by the HTTP API and exports.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use gramme_object::{Content, Value};
use serde::{Deserialize, Serialize};

/// A hash or set as JSON: `{"fields": {"name": "ann"}}` or `{"members": ["apple"]}`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Collection {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    fields: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    members: Vec<String>,
    /// Whether all names and values of a hash or set are base64-encoded because at least one is not valid
    /// UTF-8.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    base64: bool,
}

impl Collection {
    /// Converts the content returned by a read to the JSON representation of a hash or set. Returns `None`
    /// unless the content is a CRDT hash or set.
    pub fn from_content(content: &Content) -> Option<Self> {
        let (fields, members) = match content.is_crdt().then(|| content.value())? {
            Value::String(_) => return None,
            Value::Hash(fields) => (fields, Default::default()),
            Value::Set(members) => (BTreeMap::new(), members),
        };
        let base64 = fields
            .keys()
            .chain(fields.values())
            .chain(&members)
            .any(|bytes| std::str::from_utf8(bytes).is_err());
        let text = |bytes: &Bytes| {
            if base64 { STANDARD.encode(bytes) } else { String::from_utf8_lossy(bytes).into_owned() }
        };
        let fields = fields.iter().map(|(field, value)| (text(field), text(value))).collect();
        Some(Self { fields, members: members.iter().map(text).collect(), base64 })
    }

    /// Converts the JSON representation to a hash or set value.
    ///
    /// # Errors
    ///
    /// Fails unless exactly one of `fields` and `members` is non-empty, or if the base64 encoding is invalid.
    pub fn to_value(&self) -> anyhow::Result<Value> {
        match (self.fields.is_empty(), self.members.is_empty()) {
            (false, true) => Ok(Value::Hash(decode_pairs(&self.fields, self.base64)?)),
            (true, false) => Ok(Value::Set(decode_names(&self.members, self.base64)?)),
            _ => anyhow::bail!("expected either fields or members"),
        }
    }
}

/// Converts a JSON string to bytes, decoding it as base64 if `base64` is `true`.
pub fn decode_bytes(text: &str, base64: bool) -> anyhow::Result<Bytes> {
    let decoded = if base64 { STANDARD.decode(text) } else { Ok(text.into()) };
    decoded.map(Bytes::from).map_err(|error| anyhow::anyhow!("base64: {error}"))
}

/// Converts hash field names or set members from JSON strings to bytes, decoding base64 if requested.
pub fn decode_names<T: FromIterator<Bytes>>(all: &[String], base64: bool) -> anyhow::Result<T> {
    all.iter().map(|name| decode_bytes(name, base64)).collect()
}

/// Converts the field names and values of a CRDT hash from JSON strings to bytes, decoding base64 if
/// requested.
pub fn decode_pairs<T: FromIterator<(Bytes, Bytes)>>(
    all: &BTreeMap<String, String>,
    base64: bool,
) -> anyhow::Result<T> {
    all.iter()
        .map(|(field, value)| Ok((decode_bytes(field, base64)?, decode_bytes(value, base64)?)))
        .collect()
}
