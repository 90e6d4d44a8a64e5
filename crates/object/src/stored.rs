//! An encoded object with a cache of its decoded form.
//!
//! A node sends requests to itself with the same messages that it sends to peers. Local messages carry the
//! decoded object along with its bytes, which avoids decoding data that never left the process.

use std::sync::Arc;

use bytes::Bytes;
use gramme_base::Codec;

use crate::{DecodeError, Object};

/// An encoded object, with its decoded form cached if available.
///
/// The bytes are empty if nothing is stored. Cloning is cheap.
///
/// ```
/// use gramme_object::{Object, StoredObject};
/// assert_eq!(StoredObject::default().object(), Ok(Object::new().into()));
/// ```
#[derive(Clone, Debug, Default)]
pub struct StoredObject {
    bytes: Bytes,
    object: Option<Arc<Object>>,
}

impl StoredObject {
    /// Creates a stored object from an object and its encoding.
    #[must_use]
    pub fn new(object: Arc<Object>, bytes: Bytes) -> Self {
        Self { bytes, object: Some(object) }
    }

    /// Returns the encoded object.
    #[must_use]
    pub const fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the decoded object, decoding and caching it on first use.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the bytes are not a valid object.
    pub fn object(&mut self) -> Result<Arc<Object>, DecodeError> {
        let object = match self.object.take() {
            Some(object) => object,
            None if self.bytes.is_empty() => Arc::default(),
            None => Object::decode(&self.bytes)?.into(),
        };
        self.object = Some(Arc::clone(&object));
        Ok(object)
    }
}

impl From<Bytes> for StoredObject {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, object: None }
    }
}

impl From<Vec<u8>> for StoredObject {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl PartialEq for StoredObject {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for StoredObject {}

impl Codec for StoredObject {
    const MIN_SIZE: usize = Bytes::MIN_SIZE;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.bytes.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, gramme_base::DecodeError> {
        Bytes::decode_from(input).map(Self::from)
    }
}
