//! The responses to reads and writes.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use gramme_object::limits::MAX_EXPIRY_MS;
use gramme_object::{CommandError, Rank, Replies, Reply, Value, VisibleObject, VisibleSibling, object_etag};
use gramme_quorum::Receipt;
use serde::de::DeserializeOwned;

use crate::condition::Tag;
use crate::error::Error;

/// A causal context, which identifies the versions of a key that a client has seen.
///
/// A context is opaque and valid only for its key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Context(pub(crate) Bytes);

impl Context {
    /// Returns the causal context as opaque bytes, for storage or transmission.
    #[must_use]
    pub const fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Restores a causal context from the bytes that `as_bytes` returned.
    #[must_use]
    pub const fn from_bytes(bytes: Bytes) -> Self {
        Self(bytes)
    }
}

/// The result of a read: all versions of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetResponse {
    pub(crate) context: Context,
    pub(crate) siblings: Vec<Sibling>,
    /// The CRDT hash or set, if the key holds one.
    pub(crate) collection: Option<Value>,
    /// The versions as the node sent them. Most reads need no tag, so it is computed from these on demand.
    pub(crate) object: VisibleObject,
}

/// One of the concurrent versions of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    body: Option<Bytes>,
    headers: Vec<(Bytes, Bytes)>,
    last_modified: SystemTime,
    expires_at: Option<SystemTime>,
}

impl Sibling {
    /// Returns the value, or `None` if this version is a tombstone. The value is empty for a hash or set.
    #[must_use]
    pub const fn body(&self) -> Option<&Bytes> {
        self.body.as_ref()
    }

    /// Returns `true` if this version is a tombstone, which records a delete.
    #[must_use]
    pub const fn is_tombstone(&self) -> bool {
        self.body.is_none()
    }

    /// Returns the names and values of the headers that were stored with the value.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.headers.iter().map(|(name, value)| (&name[..], &value[..]))
    }

    /// Returns the time of the write according to its coordinator's clock. Do not use it to order versions.
    #[must_use]
    pub const fn last_modified(&self) -> SystemTime {
        self.last_modified
    }

    /// Returns the time at which the value expires, or `None` if it never expires.
    #[must_use]
    pub const fn expires_at(&self) -> Option<SystemTime> {
        self.expires_at
    }
}

fn from_unix_millis(millis: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(millis)
}

impl GetResponse {
    pub(crate) fn new(context: Bytes, object: VisibleObject) -> Self {
        let sibling = |sibling: VisibleSibling<'_>| Sibling {
            body: sibling
                .content
                .map(|content| if content.is_crdt() { Bytes::new() } else { content.body() }),
            headers: sibling
                .content
                .into_iter()
                .flat_map(gramme_object::Content::headers)
                .map(|(name, value)| (Bytes::copy_from_slice(name), Bytes::copy_from_slice(value)))
                .collect(),
            last_modified: from_unix_millis(sibling.timestamp.millis()),
            expires_at: sibling.expires_at_ms.map(|expires| from_unix_millis(expires.min(MAX_EXPIRY_MS))),
        };
        let collection =
            object.contents().find(|content| content.is_crdt()).map(gramme_object::Content::value);
        let siblings = object.siblings().map(sibling).collect();
        Self { context: Context(context), siblings, collection, object }
    }

    /// Returns the tag of the key's current state, or `None` if the key has no value.
    #[must_use]
    pub fn tag(&self) -> Option<Tag> {
        self.object.has_value().then(|| Tag(object_etag(&self.object)))
    }

    /// Returns the causal context of this read, for the next write to the key. A write with this context
    /// replaces all versions in this response.
    #[must_use]
    pub const fn context(&self) -> &Context {
        &self.context
    }

    /// Returns all versions of the key, including tombstones.
    #[must_use]
    pub fn siblings(&self) -> &[Sibling] {
        &self.siblings
    }

    /// Returns the values of all siblings. There are none if the key does not exist or was deleted.
    pub fn values(&self) -> impl Iterator<Item = &Bytes> {
        self.siblings.iter().filter_map(Sibling::body)
    }

    /// Deserializes the values of all siblings from JSON.
    ///
    /// # Errors
    /// Returns [`Error::Json`] if a value is not valid JSON for `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<Vec<T>, Error> {
        self.values().map(|body| Ok(serde_json::from_slice(body)?)).collect()
    }
}

/// The response to an acknowledged write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutResponse {
    pub(crate) context: Context,
    pub(crate) receipt: Receipt,
    pub(crate) read: Option<GetResponse>,
    pub(crate) replies: Replies,
    pub(crate) token: Option<Rank>,
}

impl PutResponse {
    /// Returns the tag of the key after the write. For a strict key, it is the fencing token.
    ///
    /// Returns `None` for a strict key that did not exist and was not created. Other keys have a tag only if they
    /// have a value and the request used [`return_body`](crate::Put::return_body).
    #[must_use]
    pub fn tag(&self) -> Option<Tag> {
        self.token.map(|token| Tag(token.to_string())).or_else(|| self.read.as_ref()?.tag())
    }

    /// Returns the replies to the CRDT commands that this write executed, in order.
    pub fn replies(&self) -> &[Result<Reply, CommandError>] {
        &self.replies
    }

    /// Returns the causal context for the next write to the key.
    ///
    /// It covers this write and the versions that the writer had read, so no further read is needed.
    #[must_use]
    pub const fn context(&self) -> &Context {
        &self.context
    }

    /// Returns the write receipt, which reports how many replicas acknowledged the write, and where.
    #[must_use]
    pub const fn receipt(&self) -> &Receipt {
        &self.receipt
    }

    /// Returns the key's stored versions after the write, if the request asked for them with `return_body`.
    #[must_use]
    pub const fn read(&self) -> Option<&GetResponse> {
        self.read.as_ref()
    }
}
