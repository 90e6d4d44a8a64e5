//! An object together with its stored form.
//!
//! A node answers its own questions with the same messages as those of others. There the object itself travels with its bytes, so
//! that nothing is decoded that was never sent.

use std::sync::Arc;

use bytes::Bytes;
use gramme_base::Codec;

use crate::{DecodeError, Object};

/// The stored form of an object, which is empty if nothing is stored, and the object itself if that is at hand. Cheap to clone.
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
    /// An object whose stored form is known.
    #[must_use]
    pub fn new(object: Arc<Object>, bytes: Bytes) -> Self {
        Self { bytes, object: Some(object) }
    }

    /// The stored form.
    #[must_use]
    pub const fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The object itself. It is decoded once.
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are not an object.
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
