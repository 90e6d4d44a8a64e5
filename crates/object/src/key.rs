//! Object keys, which consist of a bucket type, a bucket and a key.

use std::fmt;

use bytes::Bytes;
use gramme_base::{Codec, DecodeError};

use crate::limits;

/// The bucket type whose keys hold CRDT strings, counters, hashes and sets.
pub const REDIS_TYPE: &str = "redis";

/// The bucket type whose operations are linearizable. Its keys hold the same data types as those of [`REDIS_TYPE`].
pub const STRICT_TYPE: &str = "strict";

/// The default bucket type, which keeps concurrent writes as siblings.
pub const DEFAULT_TYPE: &str = "default";
/// The bucket type with key groups: keys that share the prefix before their first `/` are stored together, in
/// order.
pub const GROUPED_TYPE: &str = "grouped";

/// The fully qualified name of an object: bucket type, bucket and key.
///
/// The bucket and key are arbitrary bytes. The bucket type is UTF-8.
///
/// ```
/// use gramme_object::Key;
/// let key = Key::new("default", "carts", "alice")?;
/// assert_eq!(key.to_string(), "carts/alice");
/// assert!(Key::new("default", "", "alice").is_err());
/// # Ok::<(), gramme_object::KeyError>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The bucket type, bucket and key as one unambiguous byte string that is safe to hash:
    /// `type length u8 | type | bucket length u16 | bucket | key`.
    encoded: Bytes,
}

/// Error returned if a bucket type, bucket or key is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The bucket name is empty or longer than [`limits::MAX_NAME_BYTES`].
    #[error("a bucket name must be 1 to 1,024 bytes long, got {0}")]
    Bucket(usize),
    /// The key is empty or longer than [`limits::MAX_NAME_BYTES`].
    #[error("a key must be 1 to 1,024 bytes long, got {0}")]
    Key(usize),
    /// The bucket type name is empty or longer than [`limits::MAX_BUCKET_TYPE_BYTES`].
    #[error("a bucket type name must be 1 to 255 bytes long, got {0}")]
    Type(usize),
    /// The key is invalid because it starts with `/` in the `grouped` bucket type, which leaves its group
    /// name empty.
    #[error("a key of type `grouped` must not start with /; start it with the group name, as in alice/17")]
    Group,
    /// The bucket has the name of a Redis database, and its type was omitted.
    #[error(
        "the buckets 0 to 15 need an explicit bucket type: `redis` for the Redis database, or `default` for a separate bucket"
    )]
    AmbiguousBucket,
    /// The bytes are not a valid encoded key.
    #[error("malformed key encoding")]
    Malformed,
}

impl Key {
    /// Creates a key from a bucket type, bucket and key.
    ///
    /// # Errors
    /// Returns a [`KeyError`] that identifies the invalid part.
    pub fn new(bucket_type: &str, bucket: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Result<Self, KeyError> {
        let bucket = bucket.as_ref();
        let key = key.as_ref();
        validate_parts(bucket_type.as_bytes(), bucket, key)?;
        let mut encoded = Vec::with_capacity(3 + bucket_type.len() + bucket.len() + key.len());
        // Both lengths were checked to fit.
        encoded.push(bucket_type.len() as u8);
        encoded.extend_from_slice(bucket_type.as_bytes());
        encoded.extend_from_slice(&(bucket.len() as u16).to_le_bytes());
        encoded.extend_from_slice(bucket);
        encoded.extend_from_slice(key);
        Ok(Self { encoded: encoded.into() })
    }

    /// Decodes and validates a fully qualified key (bucket type, bucket and key) from its stored encoding.
    ///
    /// # Errors
    /// Returns [`KeyError`] if the encoding is malformed or a part is invalid.
    pub fn from_bytes(encoded: Bytes) -> Result<Self, KeyError> {
        let (bucket_type, bucket, key) = split(&encoded).ok_or(KeyError::Malformed)?;
        if bucket_type != REDIS_TYPE.as_bytes() && bucket_type != DEFAULT_TYPE.as_bytes() {
            std::str::from_utf8(bucket_type).map_err(|_| KeyError::Malformed)?;
        }
        validate_parts(bucket_type, bucket, key)?;
        Ok(Self { encoded })
    }

    /// Returns a copy that does not keep the buffer alive from which this key was decoded.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self { encoded: Bytes::copy_from_slice(&self.encoded) }
    }

    /// Returns the encoded key as it is stored.
    #[must_use]
    pub const fn as_bytes(&self) -> &Bytes {
        &self.encoded
    }

    /// Returns the name of the bucket type.
    #[must_use]
    pub fn bucket_type(&self) -> &str {
        // Fast path: this is called several times per request, and comparing is cheaper than UTF-8
        // validation.
        if self.has_type(REDIS_TYPE) {
            REDIS_TYPE
        } else if self.has_type(DEFAULT_TYPE) {
            DEFAULT_TYPE
        } else {
            std::str::from_utf8(self.parts().0).unwrap_or_default()
        }
    }

    /// Returns the bucket name.
    #[must_use]
    pub fn bucket(&self) -> &[u8] {
        self.parts().1
    }

    /// Returns the key within its bucket.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.parts().2
    }

    /// Returns `true` if the key holds a string, counter, hash or set, that is, its bucket type is
    /// [`REDIS_TYPE`] or [`STRICT_TYPE`].
    #[must_use]
    pub fn is_crdt(&self) -> bool {
        self.has_type(REDIS_TYPE) || self.is_strict()
    }

    /// Returns `true` if the key's bucket type is [`STRICT_TYPE`].
    #[must_use]
    #[inline]
    pub fn is_strict(&self) -> bool {
        self.has_type(STRICT_TYPE)
    }

    /// Returns the prefix before the first `/` of a key in the `grouped` bucket type, which names the keys
    /// that are stored together.
    ///
    /// Returns `None` if the key has no `/` or is not of the [`GROUPED_TYPE`].
    #[must_use]
    #[inline]
    pub fn group(&self) -> Option<&[u8]> {
        let key = self.has_type(GROUPED_TYPE).then(|| self.key())?;
        Some(&key[..key.iter().position(|byte| *byte == b'/')?])
    }

    /// Returns the bytes that are hashed to determine the key's position on the ring.
    ///
    /// ```
    /// use gramme_object::Key;
    /// let [one, other] = ["alice/1", "alice/2/3"].map(|key| Key::new("grouped", "orders", key));
    /// assert_eq!(one?.partition_key(), other?.partition_key());
    /// # Ok::<(), gramme_object::KeyError>(())
    /// ```
    #[must_use]
    #[inline]
    pub fn partition_key(&self) -> &[u8] {
        let suffix_len = self.group().map_or(0, |group| self.key().len() - group.len());
        &self.encoded[..self.encoded.len() - suffix_len]
    }

    #[inline]
    fn has_type(&self, bucket_type: &str) -> bool {
        usize::from(self.encoded[0]) == bucket_type.len()
            && self.encoded[1..].starts_with(bucket_type.as_bytes())
    }

    fn parts(&self) -> (&[u8], &[u8], &[u8]) {
        // Both constructors validate the encoding.
        split(&self.encoded).unwrap_or_default()
    }
}

/// The maximum remaining input size at which a decoded key shares the input buffer instead of being copied.
const MAX_SHARED_BUFFER_BYTES: usize = 1 << 10;

fn validate_parts(bucket_type: &[u8], bucket: &[u8], key: &[u8]) -> Result<(), KeyError> {
    if !(1..=limits::MAX_BUCKET_TYPE_BYTES).contains(&bucket_type.len()) {
        return Err(KeyError::Type(bucket_type.len()));
    }
    if !(1..=limits::MAX_NAME_BYTES).contains(&bucket.len()) {
        return Err(KeyError::Bucket(bucket.len()));
    }
    if !(1..=limits::MAX_NAME_BYTES).contains(&key.len()) {
        return Err(KeyError::Key(key.len()));
    }
    if key[0] == b'/' && bucket_type == GROUPED_TYPE.as_bytes() {
        return Err(KeyError::Group);
    }
    Ok(())
}

fn split(encoded: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (&type_len, rest) = encoded.split_first()?;
    let (bucket_type, rest) = rest.split_at_checked(usize::from(type_len))?;
    let (bucket_len, rest) = rest.split_first_chunk::<2>()?;
    let (bucket, key) = rest.split_at_checked(usize::from(u16::from_le_bytes(*bucket_len)))?;
    Some((bucket_type, bucket, key))
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.bucket().escape_ascii(), self.key().escape_ascii())
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{self}", self.bucket_type())
    }
}

impl Codec for Key {
    const MIN_SIZE: usize = 4;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.encoded.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        let mut encoded = Bytes::decode_from(input)?;
        if input.len() > MAX_SHARED_BUFFER_BYTES {
            // Keys are long-lived, and sharing the buffer would keep a large message in memory.
            encoded = Bytes::copy_from_slice(&encoded);
        }
        Self::from_bytes(encoded).map_err(|_| DecodeError::Malformed)
    }
}
