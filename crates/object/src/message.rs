//! Objects as parts of messages.
//!
//! Encoding or validating a large collection takes tens of milliseconds, which is too long for a step of a shard. In a
//! message, an object with [layers](crate::stored) is therefore *deferred*: it is encoded only when the message is. The
//! receiver can [prepare](UnpreparedObject::prepare) it before the step. For large messages, the driver does both on other threads.
//! A message that a node sends to itself needs neither.

use std::sync::Arc;

use bytes::Bytes;
use gramme_base::{Codec, encode_length};
use gramme_vclock::Dot;

use crate::codec::has_collection;
use crate::crdt::layout::is_collection;
use crate::transfer::WithheldLayer;
use crate::{Content, DecodeError, Object, PartialObject, Sibling};

/// Room for the fields that follow an object, which would otherwise move the message to a larger allocation.
const SPARE_BYTES: usize = 1 << 10;

/// An object in a message, which may withhold layers. The default value stands for no object. Cloning is cheap.
///
/// ```
/// use gramme_object::{MessageObject, Object};
/// let message = MessageObject::new(&Object::new());
/// assert_eq!(message.to_bytes(), Object::new().encode());
/// assert_eq!(message.decode(), Ok(Object::new()));
/// ```
#[derive(Clone, Debug)]
pub struct MessageObject(Form);

#[derive(Clone, Debug)]
enum Form {
    Encoded(Bytes),
    Deferred(Arc<Deferred>),
}

#[derive(Debug, PartialEq, Eq)]
struct Deferred {
    object: Arc<Object>,
    withheld: Vec<WithheldLayer>,
}

fn has_layer(object: &Object) -> bool {
    object.versions().values().any(|sibling| sibling.content.as_ref().is_some_and(Content::is_layer))
}

fn encode(object: &Object, withheld: &[WithheldLayer]) -> Bytes {
    let mut out = Vec::with_capacity(object.encoded_len_withholding(withheld));
    object.encode_withholding(withheld, &mut out);
    out.into()
}

/// Appends an object to a message, in the same format as its encoding would have as `Bytes`.
pub(crate) fn append(object: &Object, withheld: &[WithheldLayer], out: &mut Vec<u8>) {
    let length = object.encoded_len_withholding(withheld);
    encode_length(length, out);
    out.reserve(length + SPARE_BYTES);
    object.encode_withholding(withheld, out);
}

impl MessageObject {
    /// Prepares a complete object for a message. This reads none of its layers.
    #[must_use]
    pub fn new(object: &Object) -> Self {
        Self::withholding(object, Vec::new())
    }

    #[inline]
    pub(crate) fn withholding(object: &Object, withheld: Vec<WithheldLayer>) -> Self {
        match has_layer(object) {
            true => Self::deferred(Arc::new(object.clone()), withheld),
            false => encode(object, &withheld).into(),
        }
    }

    pub(crate) fn deferred(object: Arc<Object>, withheld: Vec<WithheldLayer>) -> Self {
        Self(Form::Deferred(Arc::new(Deferred { object, withheld })))
    }

    /// Returns the size of the encoding in bytes.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::Encoded(bytes) => bytes.len(),
            Form::Deferred(deferred) => deferred.object.encoded_len_withholding(&deferred.withheld),
        }
    }

    /// Returns `true` if this stands for no object.
    #[inline]
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        matches!(&self.0, Form::Encoded(bytes) if bytes.is_empty())
    }

    /// Returns the number of bytes that have yet to be encoded.
    #[inline]
    #[must_use]
    pub fn deferred_bytes(&self) -> usize {
        if matches!(self.0, Form::Deferred(_)) { self.len() } else { 0 }
    }

    /// Returns the object for its preparation.
    pub const fn as_unprepared(&mut self) -> UnpreparedObject<'_> {
        UnpreparedObject(self)
    }

    /// Returns the encoding, unless it is deferred.
    #[inline]
    #[must_use]
    pub fn into_encoded(self) -> Option<Bytes> {
        if let Form::Encoded(bytes) = self.0 { Some(bytes) } else { None }
    }

    /// Returns the encoding. Copies all layers if it is deferred.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        match &self.0 {
            Form::Encoded(bytes) => bytes.clone(),
            Form::Deferred(deferred) => encode(&deferred.object, &deferred.withheld),
        }
    }

    /// Returns the object, which must be complete. See [`IncomingObject`](crate::IncomingObject) for any other.
    ///
    /// # Errors
    /// Returns [`DecodeError`] as [`Object::decode`] does.
    #[inline]
    pub fn decode(&self) -> Result<Object, DecodeError> {
        let (object, withheld) = self.decode_withholding()?;
        if withheld.is_empty() { Ok(object) } else { Err(DecodeError::Malformed) }
    }

    #[inline]
    pub(crate) fn decode_withholding(&self) -> Result<(Object, Vec<WithheldLayer>), DecodeError> {
        match &self.0 {
            Form::Encoded(bytes) => Object::decode_withholding(bytes),
            Form::Deferred(deferred) => Ok((Object::clone(&deferred.object), deferred.withheld.clone())),
        }
    }
}

impl Default for MessageObject {
    fn default() -> Self {
        Bytes::new().into()
    }
}

impl From<Bytes> for MessageObject {
    #[inline]
    fn from(bytes: Bytes) -> Self {
        Self(Form::Encoded(bytes))
    }
}

impl From<Vec<u8>> for MessageObject {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl PartialEq for MessageObject {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Form::Encoded(ours), Form::Encoded(theirs)) => ours == theirs,
            (Form::Deferred(ours), Form::Deferred(theirs)) => ours == theirs,
            _ => self.len() == other.len() && self.to_bytes() == other.to_bytes(),
        }
    }
}

impl Eq for MessageObject {}

impl Codec for MessageObject {
    const MIN_SIZE: usize = Bytes::MIN_SIZE;

    #[inline]
    fn encode_to(&self, out: &mut Vec<u8>) {
        match &self.0 {
            Form::Encoded(bytes) => bytes.encode_to(out),
            Form::Deferred(deferred) => append(&deferred.object, &deferred.withheld, out),
        }
    }

    #[inline]
    fn decode_from(input: &mut Bytes) -> Result<Self, gramme_base::DecodeError> {
        Bytes::decode_from(input).map(Self::from)
    }
}

/// An object in a received message. It may be a view or lack values, so this gives no access to its contents.
#[derive(Debug)]
pub struct UnpreparedObject<'a>(&'a mut MessageObject);

impl UnpreparedObject<'_> {
    /// Returns the number of bytes that [`Self::prepare`] would visit, which is 0 unless this is an encoded collection.
    #[must_use]
    pub fn collection_bytes(&self) -> usize {
        match &self.0.0 {
            Form::Encoded(bytes) if has_collection(bytes) == Some(true) => bytes.len(),
            Form::Encoded(_) | Form::Deferred(_) => 0,
        }
    }

    /// Validates a collection that has arrived in a frame of `frame_bytes`, so that decoding and storing it read none of its
    /// layers. An invalid object stays as it is, and fails to decode.
    pub fn prepare(self, frame_bytes: usize) {
        if self.collection_bytes() == 0 {
            return;
        }
        let Ok((mut object, withheld)) = self.0.decode_withholding() else { return };
        for (dot, sibling) in object.siblings().to_vec() {
            let Some(content) = sibling.content.as_ref().filter(|content| is_collection(content)) else {
                continue;
            };
            let fills_frame = content.as_bytes().len() >= frame_bytes - frame_bytes / 16;
            let layer = if fills_frame {
                content.clone().marked_as_layer(content.checksum())
            } else {
                content.to_layer()
            };
            object.versions_mut().replace(dot, Sibling { content: Some(layer), ..sibling });
        }
        *self.0 = MessageObject::deferred(Arc::new(object), withheld);
    }
}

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
    message: MessageObject,
    object: Option<Arc<Object>>,
}

impl ReplyObject {
    /// Creates a reply's object from an object and its form in a message.
    #[must_use]
    pub const fn new(object: Arc<Object>, message: MessageObject) -> Self {
        Self { message, object: Some(object) }
    }

    /// Returns the number of bytes that have yet to be encoded.
    #[inline]
    #[must_use]
    pub fn deferred_bytes(&self) -> usize {
        self.message.deferred_bytes()
    }

    /// Returns the object for its preparation.
    pub const fn as_unprepared(&mut self) -> UnpreparedObject<'_> {
        self.message.as_unprepared()
    }

    /// Returns the encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.message.len()
    }

    /// Returns the object, given the versions that the reply lists as `omitted`. Decodes and caches it on first use.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the bytes are not a valid object.
    pub fn decode(&mut self, omitted: Vec<Dot>) -> Result<PartialObject, DecodeError> {
        let object = match self.object.take() {
            Some(object) => object,
            None if self.message.is_empty() => Arc::default(),
            None => self.message.decode()?.into(),
        };
        self.object = Some(Arc::clone(&object));
        Ok(PartialObject::new(object, omitted))
    }
}

impl From<Bytes> for ReplyObject {
    fn from(bytes: Bytes) -> Self {
        Self { message: bytes.into(), object: None }
    }
}

impl From<Vec<u8>> for ReplyObject {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl PartialEq for ReplyObject {
    fn eq(&self, other: &Self) -> bool {
        self.message == other.message
    }
}

impl Eq for ReplyObject {}

impl Codec for ReplyObject {
    const MIN_SIZE: usize = Bytes::MIN_SIZE;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.message.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, gramme_base::DecodeError> {
        Ok(Self { message: MessageObject::decode_from(input)?, object: None })
    }
}
