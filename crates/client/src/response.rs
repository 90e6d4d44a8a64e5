//! The results of reads and writes.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use gramme_object::limits::LATEST_EXPIRY;
use gramme_object::{CommandError, Object, Replies, Reply, Value};
use gramme_quorum::Receipt;
use serde::de::DeserializeOwned;

use crate::error::Error;

/// Identifies the versions of a key that were read. Opaque, and valid only for that key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Context(pub(crate) Bytes);

impl Context {
    /// The bytes of the context, to store or pass on.
    #[must_use]
    pub const fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Restores a context from the bytes of [`Context::as_bytes`].
    #[must_use]
    pub const fn from_bytes(bytes: Bytes) -> Self {
        Self(bytes)
    }
}

/// The result of a read: all versions of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    pub(crate) context: Context,
    pub(crate) siblings: Vec<Sibling>,
    /// The hash or the set, if the key holds one.
    pub(crate) collection: Option<Value>,
}

/// One of the concurrent versions of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    body: Option<Bytes>,
    headers: Vec<(Bytes, Bytes)>,
    written: SystemTime,
    expires: Option<SystemTime>,
}

impl Sibling {
    /// The value, or `None` if this version is a delete. Empty for a hash or a set.
    #[must_use]
    pub const fn body(&self) -> Option<&Bytes> {
        self.body.as_ref()
    }

    /// Whether this version is a delete.
    #[must_use]
    pub const fn is_tombstone(&self) -> bool {
        self.body.is_none()
    }

    /// The headers that were stored with the value, by name and value.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.headers.iter().map(|(name, value)| (&name[..], &value[..]))
    }

    /// When the version was written, by its coordinator's clock. Do not use this to order versions.
    #[must_use]
    pub const fn written(&self) -> SystemTime {
        self.written
    }

    /// When the value expires, if it does.
    #[must_use]
    pub const fn expires(&self) -> Option<SystemTime> {
        self.expires
    }
}

fn at_millis(millis: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(millis)
}

impl Read {
    pub(crate) fn new(context: Bytes, object: &Object) -> Self {
        let sibling = |sibling: &gramme_object::Sibling| Sibling {
            body: sibling
                .content
                .as_ref()
                .map(|content| if content.is_table() { Bytes::new() } else { content.body() }),
            headers: sibling
                .content
                .iter()
                .flat_map(gramme_object::Content::headers)
                .map(|(name, value)| (Bytes::copy_from_slice(name), Bytes::copy_from_slice(value)))
                .collect(),
            written: at_millis(sibling.stamp.millis()),
            expires: sibling.expires.map(|expires| at_millis(expires.min(LATEST_EXPIRY))),
        };
        let mut contents = object.versions().values().flat_map(|sibling| &sibling.content);
        let collection = contents.find(|content| content.is_table()).map(gramme_object::Content::value);
        Self {
            context: Context(context),
            collection,
            siblings: object.versions().values().map(sibling).collect(),
        }
    }

    /// The context with which a write replaces all versions of this read.
    #[must_use]
    pub const fn context(&self) -> &Context {
        &self.context
    }

    /// All versions, including deletes.
    #[must_use]
    pub fn siblings(&self) -> &[Sibling] {
        &self.siblings
    }

    /// All values. There are none if the key does not exist or was deleted.
    pub fn values(&self) -> impl Iterator<Item = &Bytes> {
        self.siblings.iter().filter_map(Sibling::body)
    }

    /// All values, decoded from JSON.
    ///
    /// # Errors
    /// [`Error::Json`].
    pub fn json<T: DeserializeOwned>(&self) -> Result<Vec<T>, Error> {
        self.values().map(|body| Ok(serde_json::from_slice(body)?)).collect()
    }
}

/// A write that was acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    pub(crate) context: Context,
    pub(crate) receipt: Receipt,
    pub(crate) read: Option<Read>,
    pub(crate) replies: Replies,
}

impl Written {
    /// The replies to the commands of [`Bucket::run`](crate::Bucket::run), in their order.
    pub fn replies(&self) -> &[Result<Reply, CommandError>] {
        &self.replies
    }

    /// The context for the next write. It covers this write and what its writer had read, so no further read is needed.
    #[must_use]
    pub const fn context(&self) -> &Context {
        &self.context
    }

    /// How many replicas acknowledged the write, and where.
    #[must_use]
    pub const fn receipt(&self) -> &Receipt {
        &self.receipt
    }

    /// The stored versions, if [`Put::return_body`](crate::Put::return_body) was used.
    #[must_use]
    pub const fn read(&self) -> Option<&Read> {
        self.read.as_ref()
    }
}
