//! The encoded object in the reply to a read, with a cache of its decoded form.
//!
//! A node sends requests to itself with the same messages that it sends to peers. Local messages carry the
//! decoded object along with its bytes, which avoids decoding data that never left the process.

use std::sync::Arc;

use bytes::Bytes;
use gramme_base::Codec;
use gramme_vclock::Dot;

use crate::{DecodeError, Object, PartialObject, StoredObject};

/// An encoded [`PartialObject`] without its missing dots, with its decoded form cached if available.
///
/// The bytes are empty if nothing is stored. Cloning is cheap.
///
/// ```
/// use gramme_object::{Object, ReplyObject};
/// assert_eq!(ReplyObject::default().decode(Vec::new()), Ok(Object::new().into()));
/// ```
#[derive(Clone, Debug, Default)]
pub struct ReplyObject {
    stored: StoredObject,
    object: Option<Arc<Object>>,
}

impl ReplyObject {
    /// Creates a reply's object from an object and its encoding.
    #[must_use]
    pub fn new(object: Arc<Object>, bytes: Bytes) -> Self {
        Self::from_stored(object, bytes.into())
    }

    /// Creates a reply's object from an object and its stored form, whose layers are copied only if the reply leaves the node.
    #[must_use]
    pub const fn from_stored(object: Arc<Object>, stored: StoredObject) -> Self {
        Self { stored, object: Some(object) }
    }

    /// Returns the encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.stored.len()
    }

    /// Returns the object, given the versions that the reply lists as `omitted`. Decodes and caches it on first use.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the bytes are not a valid object.
    pub fn decode(&mut self, omitted: Vec<Dot>) -> Result<PartialObject, DecodeError> {
        let object = match self.object.take() {
            Some(object) => object,
            None if self.stored.is_empty() => Arc::default(),
            None => self.stored.decode()?.into(),
        };
        self.object = Some(Arc::clone(&object));
        Ok(PartialObject::new(object, omitted))
    }
}

impl From<Bytes> for ReplyObject {
    fn from(bytes: Bytes) -> Self {
        Self { stored: bytes.into(), object: None }
    }
}

impl From<Vec<u8>> for ReplyObject {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl PartialEq for ReplyObject {
    fn eq(&self, other: &Self) -> bool {
        self.stored == other.stored
    }
}

impl Eq for ReplyObject {}

impl Codec for ReplyObject {
    const MIN_SIZE: usize = Bytes::MIN_SIZE;

    fn encode_to(&self, out: &mut Vec<u8>) {
        match self.stored.has_layers() {
            true => self.stored.encoded().encode_to(out),
            false => self.stored.head().encode_to(out),
        }
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, gramme_base::DecodeError> {
        Bytes::decode_from(input).map(Self::from)
    }
}
