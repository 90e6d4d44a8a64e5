//! JSON request and response bodies for secondary indexes.

use std::fmt;

use gramme_index::{Definition, DefinitionError, Field, FieldType};
use serde::{Deserialize, Serialize};

use crate::sanitize::encode_segment;

/// The body of `PUT /buckets/{bucket}/indexes/{name}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DefinitionBody {
    pub fields: Vec<FieldBody>,
    /// The start of the names of the covered keys. Empty to cover the whole bucket.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub per_group: bool,
}

/// An indexed field. It is displayed and parsed as `NAME`, `NAME:string` or `NAME:number`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FieldBody {
    pub name: String,
    #[serde(rename = "type", default, with = "field_type")]
    pub field_type: FieldType,
}

mod field_type {
    use serde::{Deserialize, Deserializer, Serializer, de};

    use super::FieldType;

    pub(super) fn serialize<S: Serializer>(field_type: &FieldType, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(field_type.name())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<FieldType, D::Error> {
        String::deserialize(from)?.parse().map_err(de::Error::custom)
    }
}

impl std::str::FromStr for FieldBody {
    type Err = DefinitionError;

    /// A name that contains a colon must be followed by its type, so that a misspelled type is an error.
    fn from_str(text: &str) -> Result<Self, DefinitionError> {
        let (name, field_type) = text.rsplit_once(':').unwrap_or((text, FieldType::String.name()));
        Ok(Self { name: name.to_owned(), field_type: field_type.parse()? })
    }
}

impl fmt::Display for FieldBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.field_type == FieldType::String && !self.name.contains(':') {
            true => f.write_str(&self.name),
            false => write!(f, "{}:{}", self.name, self.field_type.name()),
        }
    }
}

impl From<DefinitionBody> for Definition {
    fn from(DefinitionBody { fields, prefix, per_group }: DefinitionBody) -> Self {
        let fields = fields.into_iter().map(|FieldBody { name, field_type }| Field { name, field_type });
        Self { fields: fields.collect(), prefix, is_per_group: per_group, ..Self::default() }
    }
}

impl From<Definition> for DefinitionBody {
    fn from(Definition { fields, prefix, is_per_group, .. }: Definition) -> Self {
        let fields = fields.into_iter().map(|Field { name, field_type }| FieldBody { name, field_type });
        Self { fields: fields.collect(), prefix, per_group: is_per_group }
    }
}

/// The response to `GET /admin/indexes` and `GET /buckets/{bucket}/indexes`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IndexesResponse {
    /// The indexes of the buckets that the user may read, ordered by bucket type, bucket and name.
    pub indexes: Vec<IndexInfo>,
}

/// The definition and state of an index, which is also the response to `GET` and `PUT` of one index.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IndexInfo {
    pub bucket_type: String,
    /// The name of the bucket. It is percent-encoded if it is not UTF-8 or contains `%`.
    pub bucket: String,
    pub name: String,
    pub definition: DefinitionBody,
    pub state: IndexState,
    /// The estimated number of keys with a value that is not indexed completely.
    pub skipped: u64,
    /// The members, sorted by name.
    pub nodes: Vec<IndexNode>,
}

impl IndexInfo {
    /// Returns the decoded name of the bucket.
    #[must_use]
    pub fn bucket_bytes(&self) -> Vec<u8> {
        percent_encoding::percent_decode_str(&self.bucket).collect()
    }
}

/// Whether an index can be queried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IndexState {
    /// Enough members have built the index.
    Ready,
    /// Queries fail until more members have built the index.
    Building,
    /// Queries fail because members are unreachable or recovering.
    Unavailable,
}

/// The state of one member's copy of an index.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IndexNode {
    pub id: String,
    pub name: String,
    pub state: BuildState,
    /// The share of its data that the member has indexed.
    pub percent: u8,
    /// The estimated number of rows, and their total length.
    pub rows: u64,
    pub bytes: u64,
}

/// The stage of one member's build of an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BuildState {
    Ready,
    Building,
    /// The member is low on disk space.
    Paused,
    /// The member cannot read some of its data.
    Stalled,
    /// The member has not responded.
    Unknown,
}

impl fmt::Display for IndexState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

impl fmt::Display for BuildState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

/// The response to `GET /buckets/{bucket}/indexes/{name}/keys`. `V` holds the fields that `values=true` adds to an item.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct QueryResponse<V> {
    pub items: Vec<QueryItem<V>>,
    /// The value of `after` for the next page. Only its absence means that there are no more items.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// A key with one of its terms.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct QueryItem<V> {
    /// The key's name. It is percent-encoded if it is not UTF-8 or contains `%`.
    pub key: String,
    /// The value of each indexed field.
    pub term: Vec<TermValue>,
    #[serde(flatten)]
    pub value: V,
}

/// The value of an indexed field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum TermValue {
    /// A string, in which bytes that are not UTF-8 are replaced.
    String(String),
    Number(serde_json::Number),
    /// A second field that is missing, is `null` or cannot be indexed.
    Null,
}

impl fmt::Display for TermValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::String(string) => string.fmt(f),
            Self::Number(number) => number.fmt(f),
            Self::Null => f.write_str("null"),
        }
    }
}

/// Returns the URL path of an index.
#[must_use]
pub fn index_path(bucket_type: &str, bucket: &[u8], name: &str) -> String {
    let [bucket_type, bucket, name] = [bucket_type.as_bytes(), bucket, name.as_bytes()].map(encode_segment);
    format!("/types/{bucket_type}/buckets/{bucket}/indexes/{name}")
}
