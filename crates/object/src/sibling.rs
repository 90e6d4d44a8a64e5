//! One version of a key.

use bytes::{Buf, BufMut, Bytes};
use gramme_base::{Codec, DecodeError};
use gramme_vclock::Context;

use crate::{Timestamp, limits};

/// One version: a value with its headers, or a tombstone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    /// When it was written, as its coordinator saw it.
    pub timestamp: Timestamp,
    /// The writer's random id for this write. It tells two writes of equal bytes apart, for `explain`, and for tests that
    /// must not trust the clocks they test. See [`write_id`].
    pub write_id: u64,
    /// From when on the value counts as deleted, in milliseconds since 1970. `None` for never. It stays when the content is
    /// purged.
    pub expires_at_ms: Option<u64>,
    /// What was written. `None` is a tombstone.
    pub content: Option<Content>,
    /// For a delete, what it replaced. For a touch, the write whose value it repeats. Never empty.
    pub origin: Option<Box<Context>>,
}

impl Sibling {
    /// Whether a concurrent touch gives way to this: a delete whose writer had read the touched value.
    pub(crate) fn cancels_touch(&self, touch: &Self) -> bool {
        let is_delete = self.content.is_none() && self.expires_at_ms.is_none();
        let (Some(read), Some(touched)) = (&self.origin, &touch.origin) else { return false };
        is_delete && touch.content.is_some() && read.includes(touched)
    }

    /// Whether this touch repeats the same write as another one, and expires later, or at the same time if `is_greater`.
    pub(crate) fn expires_later_than(&self, touch: &Self, is_greater: bool) -> bool {
        let expires_at = |sibling: &Self| sibling.expires_at_ms.unwrap_or(u64::MAX);
        let are_touches = self.is_touch() && touch.is_touch();
        are_touches
            && self.origin == touch.origin
            && (expires_at(self), is_greater) > (expires_at(touch), false)
    }

    /// A touch has a value, or had one before that expired.
    const fn is_touch(&self) -> bool {
        self.origin.is_some() && (self.content.is_some() || self.expires_at_ms.is_some())
    }

    /// Whether it says that the key was deleted.
    #[must_use]
    pub const fn is_tombstone(&self) -> bool {
        self.content.is_none()
    }

    /// Whether it has a value that counts as deleted at this time, in milliseconds since 1970.
    #[must_use]
    pub fn has_expired(&self, millis: u64) -> bool {
        self.content.is_some() && self.expires_at_ms.is_some_and(|expires| expires <= millis)
    }

    /// Whether nothing has to be remembered of its key once it has expired: any earlier version that may come back has expired, too.
    #[must_use]
    pub const fn needs_no_tombstone(&self) -> bool {
        self.expires_at_ms.is_some() && self.write_id >> 32 == NO_TOMBSTONE_MARKER >> 32
    }

    /// Whether it had a value that expired and was purged.
    #[must_use]
    pub const fn is_purged(&self) -> bool {
        self.content.is_none() && self.expires_at_ms.is_some()
    }
}

/// In the upper half of a write's id: whatever the write has replaced had an expiry, and an earlier one.
const NO_TOMBSTONE_MARKER: u64 = 0x656e_6473 << 32;

/// The id of a write, from a random number. `needs_no_tombstone` says that the value expires, and that nothing that the write has replaced
/// lives longer, see [`Sibling::needs_no_tombstone`].
#[must_use]
pub const fn write_id(random: u64, needs_no_tombstone: bool) -> u64 {
    let low_bits = random & u32::MAX as u64;
    match (needs_no_tombstone, random ^ low_bits == NO_TOMBSTONE_MARKER) {
        (true, _) => NO_TOMBSTONE_MARKER | low_bits,
        (false, true) => low_bits,
        (false, false) => random,
    }
}

/// A value and the headers that are kept with it.
///
/// Encoded as `headers u16 | (name length u16, name, value length u16, value)* | body`. Cheap to clone: all
/// parts share one buffer once it has been encoded.
#[derive(Clone, PartialEq, Eq)]
pub struct Content {
    encoded: Bytes,
    body_offset: u32,
    /// Whether the body is a table. Only a stored object says so, so that no client can write one.
    is_crdt: bool,
}

/// Why bytes or headers are not a content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ContentError {
    /// Over [`limits::MAX_HEADER_BYTES`].
    #[error("the headers have {0} bytes together, the limit is 16,384")]
    HeadersTooLarge(usize),
    /// The bytes are not an encoded content.
    #[error("the bytes are not a value with headers")]
    Malformed,
}

impl Content {
    /// Puts headers (name and value, in order) and a body together.
    ///
    /// # Errors
    /// [`ContentError::HeadersTooLarge`] if the headers are over [`limits::MAX_HEADER_BYTES`].
    pub fn new(headers: &[(&[u8], &[u8])], body: &[u8]) -> Result<Self, ContentError> {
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
        Ok(Self { body_offset: 2 + size as u32, is_crdt: false, encoded: encoded.into() })
    }

    /// A body without headers.
    #[must_use]
    pub fn from_body(body: &[u8]) -> Self {
        let mut encoded = Vec::with_capacity(2 + body.len());
        encoded.put_u16_le(0);
        encoded.extend_from_slice(body);
        Self { body_offset: 2, is_crdt: false, encoded: encoded.into() }
    }

    /// Takes the bytes that [`Content::as_bytes`] gave.
    ///
    /// # Errors
    /// [`ContentError`] if they are not an encoded content.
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
        Ok(Self { body_offset: body_offset as u32, is_crdt: false, encoded })
    }

    pub(crate) fn marked_as_crdt(self) -> Self {
        Self { is_crdt: true, ..self }
    }

    /// Whether its body is the inner form of a data type, which [`Self::value`] reads.
    #[must_use]
    pub const fn is_crdt(&self) -> bool {
        self.is_crdt
    }

    /// The encoded form.
    #[must_use]
    pub const fn as_bytes(&self) -> &Bytes {
        &self.encoded
    }

    /// The value itself.
    #[must_use]
    pub fn body(&self) -> Bytes {
        self.encoded.slice(self.body_offset as usize..)
    }

    /// The same, borrowed.
    #[must_use]
    pub fn as_body(&self) -> &[u8] {
        &self.encoded[self.body_offset as usize..]
    }

    /// The headers, in order.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        // `from_bytes` and `new` have checked that the parts are whole.
        let mut rest = &self.encoded[2..self.body_offset as usize];
        std::iter::from_fn(move || Some((take_part(&mut rest)?, take_part(&mut rest)?)))
    }

    /// The value of the first header of this name (compared without regard to ASCII case).
    #[must_use]
    pub fn header(&self, name: &[u8]) -> Option<&[u8]> {
        self.headers().find(|(candidate, _)| candidate.eq_ignore_ascii_case(name)).map(|(_, value)| value)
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
        };
        assert!(sibling(write_id(u64::MAX, true), Some(1)).needs_no_tombstone());
        assert!(!sibling(write_id(u64::MAX, true), None).needs_no_tombstone());
        assert!(
            !sibling(write_id(write_id(7, true), false), Some(1)).needs_no_tombstone(),
            "a random number like it"
        );
        assert_eq!(write_id(u64::MAX, false), u64::MAX);
    }
}
