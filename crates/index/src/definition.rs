//! The name and definition of an index.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use gramme_object::{BucketType, GROUPED_TYPE, Key, KeyError, REDIS_TYPE, STRICT_TYPE, limits};

/// The maximum number of indexes of one bucket.
pub const MAX_INDEXES_PER_BUCKET: usize = 8;
/// The maximum number of indexes in a cluster.
pub const MAX_INDEXES: usize = 256;
const MAX_NAME_BYTES: usize = 64;
const MAX_FIELD_NAME_BYTES: usize = 256;

/// The bucket of an index, and its name within that bucket.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IndexName {
    pub bucket_type: String,
    pub bucket: Bytes,
    pub name: String,
}

/// The keys and fields that an index covers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Definition {
    /// One or two fields, by which items are ordered.
    pub fields: Vec<Field>,
    /// The start of the names of the covered keys. Empty to cover the whole bucket.
    pub prefix: String,
    /// Whether each key group is indexed separately, so that a query contacts only the owners of one group.
    pub is_per_group: bool,
    /// Whether a JSON value may start with a byte order mark. An index from cluster version 1 has no rows for such values,
    /// so it must go on reporting them as skipped.
    pub accepts_byte_order_mark: bool,
}

/// An indexed field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// A dotted path in a JSON document, or the literal name of a field of a hash.
    pub name: String,
    pub field_type: FieldType,
}

/// The values that a field accepts, and their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FieldType {
    /// Strings, and the text of JSON numbers and booleans, ordered by their bytes.
    #[default]
    String,
    /// JSON numbers, and strings that have that syntax, ordered by value.
    Number,
}

/// A declared index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Index {
    pub name: IndexName,
    /// A number that distinguishes this index from earlier ones with the same name.
    pub id: u64,
    pub definition: Definition,
}

gramme_base::structs! {
    IndexName { bucket_type: String, bucket: Bytes, name: String }
    Definition { fields: Vec<Field>, prefix: String, is_per_group: bool; accepts_byte_order_mark: bool => SECOND }
    Field { name: String, field_type: FieldType; }
    Index { name: IndexName, id: u64, definition: Definition }
}
gramme_base::enums! { FieldType { String = 1, Number = 2 } }

/// Error returned if the name or the definition of an index is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DefinitionError {
    #[error(transparent)]
    Bucket(#[from] KeyError),
    #[error("the name of an index must have 1 to {MAX_NAME_BYTES} letters, digits, hyphens or underscores")]
    Name,
    #[error("an index must have one or two fields, but this one has {0}")]
    FieldCount(usize),
    #[error("the name of a field must be 1 to {MAX_FIELD_NAME_BYTES} bytes long")]
    FieldName,
    #[error("the two fields of an index must differ")]
    SameFields,
    #[error("unknown field type '{0}'; use `string` or `number`")]
    FieldType(String),
    #[error("the key prefix must be at most {} bytes long", limits::MAX_NAME_BYTES)]
    Prefix,
    #[error("only a bucket of the type `{GROUPED_TYPE}` can have an index per group")]
    NotGrouped,
}

impl IndexName {
    /// Creates the name of an index.
    ///
    /// # Errors
    /// Returns [`DefinitionError`] if the bucket type, the bucket or the name is invalid.
    pub fn new(bucket_type: &str, bucket: impl AsRef<[u8]>, name: &str) -> Result<Self, DefinitionError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_allowed) {
            return Err(DefinitionError::Name);
        }
        let bucket = Bytes::copy_from_slice(Key::new(bucket_type, bucket, name)?.bucket());
        Ok(Self { bucket_type: bucket_type.to_owned(), bucket, name: name.to_owned() })
    }

    /// Returns the key with the given name in the index's bucket.
    ///
    /// # Errors
    /// Returns [`KeyError`] if the name is not valid for a key.
    pub fn key(&self, name: &[u8]) -> Result<Key, KeyError> {
        Key::new(&self.bucket_type, &self.bucket, name)
    }

    /// Returns `true` if the bucket is a Redis database.
    #[must_use]
    pub fn is_database(&self) -> bool {
        self.bucket_type == REDIS_TYPE && BucketType::Redis.includes(STRICT_TYPE, &self.bucket)
    }

    /// Returns the bucket types of the covered keys. A Redis database includes its strict keys.
    pub fn stored_types(&self) -> impl Iterator<Item = &str> {
        [self.bucket_type.as_str()].into_iter().chain(self.is_database().then_some(STRICT_TYPE))
    }

    /// Returns each [`bucket_id`] of the covered keys.
    pub fn bucket_ids(&self) -> impl Iterator<Item = Bytes> {
        let keys = self.stored_types().flat_map(|bucket_type| Key::new(bucket_type, &self.bucket, "-"));
        keys.map(|key| Bytes::copy_from_slice(bucket_id(&key)))
    }

    /// Returns `true` if both indexes belong to the same bucket.
    #[must_use]
    pub fn has_bucket_of(&self, other: &Self) -> bool {
        (&self.bucket_type, &self.bucket) == (&other.bucket_type, &other.bucket)
    }
}

/// Returns bytes that identify the bucket type and the bucket of `key`.
#[must_use]
pub fn bucket_id(key: &Key) -> &[u8] {
    &key.as_bytes()[..key.as_bytes().len() - key.key().len()]
}

impl fmt::Display for IndexName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { bucket_type, bucket, name } = self;
        write!(f, "{}/{}/{}", bucket_type.escape_debug(), bucket.escape_ascii(), name.escape_debug())
    }
}

impl Definition {
    /// Returns `true` if a user has declared both definitions in the same way, at any cluster version.
    #[must_use]
    pub fn is_declared_like(&self, other: &Self) -> bool {
        *self == Self { accepts_byte_order_mark: self.accepts_byte_order_mark, ..other.clone() }
    }

    /// Checks that an index of a bucket of the type `bucket_type` can have this definition.
    ///
    /// # Errors
    /// Returns the first violated rule.
    pub fn validate(&self, bucket_type: &str) -> Result<(), DefinitionError> {
        match &self.fields[..] {
            [first, second] if first.name == second.name => return Err(DefinitionError::SameFields),
            [_] | [_, _] => {}
            fields => return Err(DefinitionError::FieldCount(fields.len())),
        }
        if self.fields.iter().any(|field| !(1..=MAX_FIELD_NAME_BYTES).contains(&field.name.len())) {
            Err(DefinitionError::FieldName)
        } else if self.prefix.len() > limits::MAX_NAME_BYTES {
            Err(DefinitionError::Prefix)
        } else if self.is_per_group && bucket_type != GROUPED_TYPE {
            Err(DefinitionError::NotGrouped)
        } else {
            Ok(())
        }
    }
}

impl FieldType {
    /// Returns the name of the type in commands and JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Number => "number",
        }
    }
}

impl FromStr for FieldType {
    type Err = DefinitionError;

    fn from_str(name: &str) -> Result<Self, DefinitionError> {
        let found = [Self::String, Self::Number].into_iter().find(|field_type| field_type.name() == name);
        found.ok_or_else(|| DefinitionError::FieldType(name.to_owned()))
    }
}
