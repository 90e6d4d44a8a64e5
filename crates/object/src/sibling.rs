//! Siblings and their content.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use gramme_base::{Codec, DecodeError};
use gramme_vclock::Context;

use crate::{StrictVersion, Timestamp, limits};

/// A single version of a key, which is either a value with headers or a tombstone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    /// The time of the write, according to its coordinator's clock.
    pub timestamp: Timestamp,
    /// A random ID that distinguishes writes with identical bytes. See [`write_id`].
    ///
    /// Used by `explain`, and by tests that cannot rely on the causal metadata that they verify.
    pub write_id: u64,
    /// The time from which the value is treated as deleted, in Unix milliseconds, or `None` if it never
    /// expires.
    ///
    /// The time is kept when the content is purged.
    pub expires_at_ms: Option<u64>,
    /// The written value, or `None` for a tombstone.
    pub content: Option<Content>,
    /// The earlier versions that this version refers to: those that a delete superseded, or the original
    /// write whose expiry it changes. Never an empty context.
    pub origin: Option<Box<Context>>,
    /// The version's ballot and fencing token, if the key is strict.
    pub strict: Option<Box<StrictVersion>>,
}

impl Sibling {
    /// Returns `true` if this version is a delete that observed the value whose expiry the concurrent version
    /// `touch` changes, and so cancels that change.
    pub(crate) fn cancels_touch(&self, touch: &Self) -> bool {
        let is_delete = self.content.is_none() && self.expires_at_ms.is_none();
        let (Some(read), Some(touched)) = (&self.origin, &touch.origin) else { return false };
        is_delete && touch.content.is_some() && read.includes(touched)
    }

    /// Returns `true` if both versions only change the expiry of the same original write, and this one
    /// expires later or wins the tie.
    ///
    /// `is_greater` breaks a tie.
    pub(crate) fn expires_later_than(&self, touch: &Self, is_greater: bool) -> bool {
        let expires_at = |sibling: &Self| sibling.expires_at_ms.unwrap_or(u64::MAX);
        let are_touches = self.is_touch() && touch.is_touch();
        are_touches
            && self.origin == touch.origin
            && (expires_at(self), is_greater) > (expires_at(touch), false)
    }

    /// Returns `true` if this version was written by a touch, which changes only the expiry of an existing
    /// value.
    const fn is_touch(&self) -> bool {
        self.origin.is_some() && (self.content.is_some() || self.expires_at_ms.is_some())
    }

    /// Returns `true` if this version is a tombstone, that is, it has no content.
    #[must_use]
    pub const fn is_tombstone(&self) -> bool {
        self.content.is_none()
    }

    /// Returns `true` if this version has a value that has expired at `millis` (Unix milliseconds).
    #[must_use]
    pub fn has_expired(&self, millis: u64) -> bool {
        self.content.is_some() && self.expires_at_ms.is_some_and(|expires| expires <= millis)
    }

    /// Returns `true` if the key can be dropped without a tombstone once this version expires.
    ///
    /// This is safe if every earlier version that could reappear has also expired by then.
    #[must_use]
    pub const fn needs_no_tombstone(&self) -> bool {
        self.expires_at_ms.is_some() && self.write_id >> 32 == NO_TOMBSTONE_MARKER >> 32
    }

    /// Returns `true` if this version's value has expired and its bytes were dropped, leaving a tombstone.
    #[must_use]
    pub const fn is_purged(&self) -> bool {
        self.content.is_none() && self.expires_at_ms.is_some()
    }
}

/// A marker in the upper half of a write ID, meaning that no tombstone is needed after expiry because all
/// superseded versions expire no later.
const NO_TOMBSTONE_MARKER: u64 = 0x656e_6473 << 32;

/// Builds a version's write ID from a random number, encoding in it whether the key can be dropped without a
/// tombstone after expiry.
///
/// Set `needs_no_tombstone` if the value expires and no superseded version outlives it. See
/// [`Sibling::needs_no_tombstone`].
#[must_use]
pub const fn write_id(random: u64, needs_no_tombstone: bool) -> u64 {
    let low_bits = random & u32::MAX as u64;
    match (needs_no_tombstone, random ^ low_bits == NO_TOMBSTONE_MARKER) {
        (true, _) => NO_TOMBSTONE_MARKER | low_bits,
        (false, true) => low_bits,
        (false, false) => random,
    }
}

/// A value's body together with its stored headers.
///
/// Encoded as `headers u16 | (name length u16, name, value length u16, value)* | body`. Cloning is cheap
/// because all parts share one buffer.
#[derive(Clone, Eq)]
pub struct Content {
    encoded: Bytes,
    body_offset: u16,
    /// This is stored in the object, so clients cannot forge CRDT state.
    kind: ContentKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ContentKind {
    Plain,
    Crdt,
    /// CRDT state in a buffer that holds little else, so that it can be stored without another pass over it.
    Layer {
        checksum: [u8; 4],
    },
}

/// Error returned if content is malformed or its headers cannot be stored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ContentError {
    /// The headers exceed [`limits::MAX_HEADER_BYTES`].
    #[error("the headers total {0} bytes, but the limit is 16,384")]
    HeadersTooLarge(usize),
    /// A header has a [reserved](crate::headers::is_reserved) name.
    #[error("the header name {0} is reserved; start the names of your own headers with x-gramme-meta-")]
    ReservedHeader(String),
    /// The bytes are not validly encoded content.
    #[error("malformed value or headers")]
    Malformed,
    /// A new write has more than [`limits::MAX_METADATA_HEADERS`] metadata headers.
    #[error("the value has {0} metadata headers, but HTTP clients can read back only {limit}", limit = limits::MAX_METADATA_HEADERS)]
    TooManyMetadataHeaders(usize),
    /// The metadata, content type and content encoding of a new write exceed [`limits::MAX_HTTP_HEADER_BYTES`].
    #[error("the metadata, content type and encoding total {0} bytes, but HTTP clients can read back only {limit}", limit = limits::MAX_HTTP_HEADER_BYTES)]
    MetadataTooLarge(usize),
}

impl Content {
    /// Creates content from an ordered list of header names and values, and a body.
    ///
    /// # Errors
    /// Returns [`ContentError::HeadersTooLarge`] if the headers exceed [`limits::MAX_HEADER_BYTES`], and
    /// [`ContentError::ReservedHeader`] if a name is reserved.
    pub fn new(headers: &[(&[u8], &[u8])], body: &[u8]) -> Result<Self, ContentError> {
        if let Some((name, _)) = headers.iter().find(|(name, _)| crate::headers::is_reserved(name)) {
            return Err(ContentError::ReservedHeader(String::from_utf8_lossy(name).into_owned()));
        }
        let size: usize = headers.iter().map(|(name, value)| 4 + name.len() + value.len()).sum();
        if size > limits::MAX_HEADER_BYTES {
            return Err(ContentError::HeadersTooLarge(size));
        }
        let mut encoded = Vec::with_capacity(2 + size + body.len());
        // The limit keeps every count and length below 65,536.
        encoded.put_u16_le(headers.len() as u16);
        for part in headers.iter().flat_map(|(name, value)| [name, value]) {
            encoded.put_u16_le(part.len() as u16);
            encoded.extend_from_slice(part);
        }
        encoded.extend_from_slice(body);
        Ok(Self { body_offset: 2 + size as u16, kind: ContentKind::Plain, encoded: encoded.into() })
    }

    /// Creates the content of a client's write, whose headers must also fit into a response that common HTTP clients
    /// accept. Values that were stored elsewhere before, such as those of an export, use [`Self::new`].
    ///
    /// # Errors
    /// Returns [`ContentError::TooManyMetadataHeaders`], [`ContentError::MetadataTooLarge`], or an error of [`Self::new`].
    pub fn for_new_write(headers: &[(&[u8], &[u8])], body: &[u8]) -> Result<Self, ContentError> {
        let count = headers.iter().filter(|(name, _)| crate::headers::is_metadata(name)).count();
        if count > limits::MAX_METADATA_HEADERS {
            return Err(ContentError::TooManyMetadataHeaders(count));
        }
        let returned = headers.iter().filter(|(name, _)| crate::headers::is_returned_over_http(name));
        let size = returned.map(|(name, value)| name.len() + value.len()).sum();
        if size > limits::MAX_HTTP_HEADER_BYTES {
            return Err(ContentError::MetadataTooLarge(size));
        }
        Self::new(headers, body)
    }

    /// Creates content with a body and no headers.
    #[must_use]
    pub fn from_body(body: &[u8]) -> Self {
        let mut encoded = Vec::with_capacity(2 + body.len());
        encoded.put_u16_le(0);
        encoded.extend_from_slice(body);
        Self { body_offset: 2, kind: ContentKind::Plain, encoded: encoded.into() }
    }

    /// Drops the headers, pads the body with zeros to `length` bytes, and lets `edit` change it. Copies the body only if
    /// it had headers or its buffer is shared.
    pub(crate) fn edited(self, length: usize, edit: impl FnOnce(&mut [u8])) -> Self {
        let plain = if self.body_offset == 2 { self } else { Self::from_body(self.as_body()) };
        let mut encoded = BytesMut::from(plain.encoded);
        encoded.resize(2 + length, 0);
        edit(&mut encoded[2..]);
        Self { body_offset: 2, kind: ContentKind::Plain, encoded: encoded.freeze() }
    }

    /// Decodes a stored value's headers and body from their binary encoding.
    ///
    /// # Errors
    /// Returns [`ContentError`] if the encoding is invalid.
    pub fn from_bytes(encoded: Bytes) -> Result<Self, ContentError> {
        let mut rest = &encoded[..];
        let headers = rest.try_get_u16_le().map_err(|_| ContentError::Malformed)?;
        for _ in 0..usize::from(headers) * 2 {
            take_part(&mut rest).ok_or(ContentError::Malformed)?;
        }
        let body_offset = encoded.len() - rest.len();
        if body_offset > 2 + limits::MAX_HEADER_BYTES {
            return Err(ContentError::HeadersTooLarge(body_offset - 2));
        }
        Ok(Self { body_offset: body_offset as u16, kind: ContentKind::Plain, encoded })
    }

    /// Uses the memory of `encoded` instead of its own, if both hold the same bytes.
    pub(crate) fn share(&mut self, encoded: Bytes) {
        if encoded == self.encoded {
            self.encoded = encoded;
            if self.is_layer() {
                self.kind = ContentKind::Crdt;
            }
        }
    }

    pub(crate) fn marked_as_crdt(self) -> Self {
        Self { kind: ContentKind::Crdt, ..self }
    }

    /// Marks CRDT state as a layer. Its buffer must hold little else, and have the given [`Self::checksum`].
    pub(crate) fn marked_as_layer(self, checksum: u32) -> Self {
        debug_assert!(self.is_crdt() && checksum == self.checksum());
        Self { kind: ContentKind::Layer { checksum: checksum.to_le_bytes() }, ..self }
    }

    /// Returns CRDT state as a [layer](crate::stored). Copies it unless it already is one, because it may be part of a
    /// message or have spare capacity.
    pub(crate) fn to_layer(&self) -> Self {
        if self.is_layer() {
            return self.clone();
        }
        Self { encoded: Bytes::copy_from_slice(&self.encoded), ..*self }.marked_as_layer(self.checksum())
    }

    pub(crate) const fn is_layer(&self) -> bool {
        matches!(self.kind, ContentKind::Layer { .. })
    }

    /// Returns the CRC-32 of the encoding, in constant time for a layer.
    pub(crate) fn checksum(&self) -> u32 {
        match self.kind {
            ContentKind::Layer { checksum } => u32::from_le_bytes(checksum),
            ContentKind::Plain | ContentKind::Crdt => crc32fast::hash(&self.encoded),
        }
    }

    /// Returns `true` if a stored value's body is encoded CRDT state instead of plain bytes.
    #[must_use]
    pub const fn is_crdt(&self) -> bool {
        !matches!(self.kind, ContentKind::Plain)
    }

    /// Returns the encoded headers and body.
    #[must_use]
    pub const fn as_bytes(&self) -> &Bytes {
        &self.encoded
    }

    /// Returns the body without headers, sharing the underlying buffer.
    #[must_use]
    pub fn body(&self) -> Bytes {
        self.encoded.slice(self.body_offset as usize..)
    }

    /// Returns the body without headers as a borrowed slice.
    #[must_use]
    pub fn as_body(&self) -> &[u8] {
        &self.encoded[self.body_offset as usize..]
    }

    /// Returns an iterator over the header names and values, in stored order.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        // `from_bytes` and `new` have validated the header encoding.
        let mut rest = &self.encoded[2..self.body_offset as usize];
        std::iter::from_fn(move || Some((take_part(&mut rest)?, take_part(&mut rest)?)))
    }

    /// Returns the value of the first header called `name`, ignoring ASCII case.
    #[must_use]
    pub fn header(&self, name: &[u8]) -> Option<&[u8]> {
        self.headers().find(|(candidate, _)| candidate.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }
}

impl PartialEq for Content {
    fn eq(&self, other: &Self) -> bool {
        // Merges mostly compare a large value with a clone of itself.
        self.is_crdt() == other.is_crdt()
            && (std::ptr::eq(self.encoded.as_ref(), other.encoded.as_ref()) || self.encoded == other.encoded)
    }
}

impl std::fmt::Debug for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Content({} bytes)", self.encoded.len() - self.body_offset as usize)
    }
}

impl Codec for Content {
    const MIN_SIZE: usize = 6;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.encoded.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        Self::from_bytes(Bytes::decode_from(input)?).map_err(|_| DecodeError::Malformed)
    }
}

fn take_part<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = rest.try_get_u16_le().ok()?;
    let (part, after) = rest.split_at_checked(usize::from(length))?;
    *rest = after;
    Some(part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_expiring_value_needs_no_tombstone() {
        let sibling = |write_id, expires_at_ms| Sibling {
            timestamp: Timestamp::default(),
            write_id,
            expires_at_ms,
            content: None,
            origin: None,
            strict: None,
        };
        assert!(sibling(write_id(u64::MAX, true), Some(1)).needs_no_tombstone());
        assert!(!sibling(write_id(u64::MAX, true), None).needs_no_tombstone());
        assert!(
            !sibling(write_id(write_id(7, true), false), Some(1)).needs_no_tombstone(),
            "a random number that collides with the marker must not set it"
        );
        assert_eq!(write_id(u64::MAX, false), u64::MAX);
    }
}
