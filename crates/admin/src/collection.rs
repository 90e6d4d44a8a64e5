//! The JSON representation of CRDT hashes, sets and sorted sets, shared by the HTTP API and exports.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use gramme_object::{Content, Score, Value};
use serde::de::{self, Unexpected};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A score as JSON: a number, or the string `"inf"` or `"-inf"`, because JSON has no infinite numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JsonScore(pub Score);

impl Serialize for JsonScore {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let number = self.0.get();
        if number.is_infinite() {
            to.serialize_str(if number > 0.0 { "inf" } else { "-inf" })
        } else if number.fract() == 0.0 && number.abs() < i64::MAX as f64 {
            to.serialize_i64(number as i64)
        } else {
            to.serialize_f64(number)
        }
    }
}

impl<'de> Deserialize<'de> for JsonScore {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(ScoreVisitor)
    }
}

struct ScoreVisitor;

impl de::Visitor<'_> for ScoreVisitor {
    type Value = JsonScore;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(r#"a number, "inf" or "-inf""#)
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<JsonScore, E> {
        Score::new(number).map(JsonScore).ok_or_else(|| E::invalid_value(Unexpected::Float(number), &self))
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<JsonScore, E> {
        self.visit_f64(number as f64)
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<JsonScore, E> {
        self.visit_f64(number as f64)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<JsonScore, E> {
        match text {
            "inf" => self.visit_f64(f64::INFINITY),
            "-inf" => self.visit_f64(f64::NEG_INFINITY),
            _ => Err(E::invalid_value(Unexpected::Str(text), &self)),
        }
    }
}

/// A hash, set or sorted set as JSON: `{"fields": {"name": "ann"}}`, `{"members": ["apple"]}` or
/// `{"scores": {"ann": 1.5}}`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Collection {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    fields: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    members: Vec<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    scores: BTreeMap<String, JsonScore>,
    /// Whether all names and values of a hash or set are base64-encoded because at least one is not valid
    /// UTF-8.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    base64: bool,
}

impl Collection {
    /// Converts the content returned by a read to the JSON representation of a collection. Returns `None`
    /// unless the content is a CRDT hash, set or sorted set.
    pub fn from_content(content: &Content) -> Option<Self> {
        let (fields, members, scores) = match content.is_crdt().then(|| content.value())? {
            Value::String(_) => return None,
            Value::Hash(fields) => (fields, Default::default(), BTreeMap::new()),
            Value::Set(members) => (BTreeMap::new(), members, BTreeMap::new()),
            Value::SortedSet(scores) => (BTreeMap::new(), Default::default(), scores),
        };
        let base64 = fields
            .keys()
            .chain(fields.values())
            .chain(&members)
            .chain(scores.keys())
            .any(|bytes| std::str::from_utf8(bytes).is_err());
        let text = |bytes: &Bytes| {
            if base64 { STANDARD.encode(bytes) } else { String::from_utf8_lossy(bytes).into_owned() }
        };
        let fields = fields.iter().map(|(field, value)| (text(field), text(value))).collect();
        let scores = scores.iter().map(|(member, score)| (text(member), JsonScore(*score))).collect();
        Some(Self { fields, members: members.iter().map(text).collect(), scores, base64 })
    }

    /// Converts the JSON representation to a hash, set or sorted set.
    ///
    /// # Errors
    ///
    /// Fails unless exactly one of `fields`, `members` and `scores` is non-empty, or if the base64 encoding is invalid.
    pub fn to_value(&self) -> anyhow::Result<Value> {
        match (self.fields.is_empty(), self.members.is_empty(), self.scores.is_empty()) {
            (false, true, true) => Ok(Value::Hash(decode_pairs(&self.fields, self.base64)?)),
            (true, false, true) => Ok(Value::Set(decode_names(&self.members, self.base64)?)),
            (true, true, false) => Ok(Value::SortedSet(decode_scores(&self.scores, self.base64)?)),
            _ => anyhow::bail!("expected one of fields, members and scores"),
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

/// Converts the members of a sorted set from JSON strings to bytes, decoding base64 if requested.
pub fn decode_scores<T: FromIterator<(Bytes, Score)>>(
    all: &BTreeMap<String, JsonScore>,
    base64: bool,
) -> anyhow::Result<T> {
    all.iter().map(|(member, score)| Ok((decode_bytes(member, base64)?, score.0))).collect()
}

#[cfg(test)]
mod tests {
    use gramme_object::Timestamp;
    use gramme_object::gramme_vclock::Actor;

    use super::*;

    #[test]
    fn sorted_set_round_trips() {
        let json = r#"{"scores":{"a":-3,"b":0.30000000000000004,"c":"inf","d":"-inf"}}"#;
        let value =
            serde_json::from_str::<Collection>(json).expect("valid JSON").to_value().expect("one type");
        let content = value.into_content(Actor(1), Timestamp(1), None).expect("not empty");
        assert_eq!(serde_json::to_string(&Collection::from_content(&content)).expect("serializable"), json);
        assert!(serde_json::from_str::<Collection>(r#"{"scores":{"a":"nan"}}"#).is_err());
    }
}
