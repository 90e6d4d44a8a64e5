//! Hashes and sets as JSON, the same over HTTP and in exports.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use gramme_object::{Content, Value};
use serde::{Deserialize, Serialize};

/// `{"fields": {"name": "ann"}}` or `{"members": ["apple"]}`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Collection {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    fields: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    members: Vec<String>,
    /// Whether all names and values are in base64, since one of them is not UTF-8.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    base64: bool,
}

impl Collection {
    /// The hash or the set in a content that a reader was shown.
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

    pub fn to_value(&self) -> anyhow::Result<Value> {
        match (self.fields.is_empty(), self.members.is_empty()) {
            (false, true) => Ok(Value::Hash(decode_pairs(&self.fields, self.base64)?)),
            (true, false) => Ok(Value::Set(decode_names(&self.members, self.base64)?)),
            _ => anyhow::bail!("expected either fields or members"),
        }
    }
}

pub fn decode_bytes(text: &str, base64: bool) -> anyhow::Result<Bytes> {
    let decoded = if base64 { STANDARD.decode(text) } else { Ok(text.into()) };
    decoded.map(Bytes::from).map_err(|error| anyhow::anyhow!("base64: {error}"))
}

pub fn decode_names<T: FromIterator<Bytes>>(all: &[String], base64: bool) -> anyhow::Result<T> {
    all.iter().map(|name| decode_bytes(name, base64)).collect()
}

pub fn decode_pairs<T: FromIterator<(Bytes, Bytes)>>(
    all: &BTreeMap<String, String>,
    base64: bool,
) -> anyhow::Result<T> {
    all.iter()
        .map(|(field, value)| Ok((decode_bytes(field, base64)?, decode_bytes(value, base64)?)))
        .collect()
}
