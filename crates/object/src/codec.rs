//! The binary encoding of an object, used on disk and on the wire.
//!
//! ```text
//! u8 version = 1 | u8 flags: 1 = partial
//! context (see gramme-vclock)
//! u32 siblings | (u64 actor, u64 counter, u8 flags: 1 = tombstone, 2 = expires, 4 = origin, 8 = CRDT,
//!                 16 = strict, u64 timestamp, u64 write ID, with flag 2: u64 expiry in Unix milliseconds,
//!                 with flag 4: a context, with flag 16: u64 round and a token (u64 round, u64 actor, u64 counter),
//!                 u32 length, content)*
//! if partial: u32 withheld | (u64 actor, u64 counter, u32 length)*
//! u32 CRC-32 of all preceding bytes
//! ```
//!
//! A partial object lists the versions that the recipient must supply, and appears only in messages.
//!
//! Integers are little-endian. The decoder accepts exactly the byte strings that the encoder produces.

use bytes::{Buf, BufMut, Bytes, TryGetError};
use gramme_vclock::{Actor, Context, Dot, VersionSet};

use crate::crdt::layout::{EncodedState, is_collection};
use crate::transfer::WithheldLayer;
use crate::{Ballot, Content, ContentError, Object, Rank, Sibling, StrictVersion, Timestamp};

/// The version of the object encoding. No other version exists yet.
pub const FORMAT_VERSION: u8 = 1;

const FLAG_PARTIAL: u8 = 1;

const FLAG_TOMBSTONE: u8 = 1;
const FLAG_EXPIRES: u8 = 2;
const FLAG_PAST: u8 = 4;
const FLAG_CRDT: u8 = 8;
const FLAG_STRICT: u8 = 16;
const SIBLING_HEADER_BYTES: usize = 8 + 8 + 1 + 8 + 8 + 4;
const WITHHELD_LAYER_BYTES: usize = 8 + 8 + 4;

/// Error returned if bytes are not a valid encoded object.
///
/// For bytes read from disk, this must never be treated as "not found". See [`Self::is_corruption`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The checksum does not match the data.
    #[error("object checksum mismatch")]
    Checksum,
    /// The object was written by a newer release.
    #[error("the object was written by a newer version of Gramme, in format {0}; run the newer version")]
    UnsupportedVersion(u8),
    /// The object has a flag or a data type that a newer release added.
    #[error("the object was written by a newer version of Gramme; run the newer version")]
    UnsupportedFeature,
    /// The stored object's encoding is truncated or not canonical.
    #[error("malformed object")]
    Malformed,
}

impl DecodeError {
    /// Returns `true` if the bytes are damaged. Otherwise, a newer release wrote them, and they must be kept.
    #[must_use]
    pub const fn is_corruption(self) -> bool {
        match self {
            Self::Checksum | Self::Malformed => true,
            Self::UnsupportedVersion(_) | Self::UnsupportedFeature => false,
        }
    }
}

impl From<TryGetError> for DecodeError {
    fn from(_: TryGetError) -> Self {
        Self::Malformed
    }
}

impl From<gramme_base::DecodeError> for DecodeError {
    fn from(error: gramme_base::DecodeError) -> Self {
        let is_newer = matches!(error, gramme_base::DecodeError::UnsupportedVersion(_));
        if is_newer { Self::UnsupportedFeature } else { Self::Malformed }
    }
}

impl From<ContentError> for DecodeError {
    fn from(_: ContentError) -> Self {
        Self::Malformed
    }
}

impl Object {
    /// Encodes the object for storage or transmission.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.encoded_len());
        self.encode_withholding(&[], &mut out);
        out
    }

    /// Returns the size of the result of [`Self::encode`] in bytes, without reading the values.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let siblings =
            self.versions().values().map(|sibling| header_len(sibling) + encoded_content(sibling).len());
        2 + self.context().encoded_len() + 4 + siblings.sum::<usize>() + 4
    }

    /// Returns the number of bytes that [`Self::encode_withholding`] appends.
    pub(crate) fn encoded_len_withholding(&self, withheld: &[WithheldLayer]) -> usize {
        self.encoded_len() + if withheld.is_empty() { 0 } else { 4 + withheld.len() * WITHHELD_LAYER_BYTES }
    }

    /// Appends the object to `out`, and lists the versions that were removed from it for transmission.
    pub(crate) fn encode_withholding(&self, withheld: &[WithheldLayer], out: &mut Vec<u8>) {
        let start = out.len();
        out.put_u8(FORMAT_VERSION);
        out.put_u8(if withheld.is_empty() { 0 } else { FLAG_PARTIAL });
        self.context().encode(out);
        // The casts cannot truncate: the sibling count and content size (`MAX_VALUE_BYTES`) are limited.
        out.put_u32_le(self.siblings().len() as u32);
        for (dot, sibling) in self.siblings() {
            let content = encoded_content(sibling);
            out.put_u64_le(dot.actor.0);
            out.put_u64_le(dot.counter);
            let form = sibling
                .content
                .as_ref()
                .map_or(FLAG_TOMBSTONE, |content| if content.is_crdt() { FLAG_CRDT } else { 0 });
            let past = if sibling.origin.is_some() { FLAG_PAST } else { 0 };
            let strict = if sibling.strict.is_some() { FLAG_STRICT } else { 0 };
            out.put_u8(form | past | strict | if sibling.expires_at_ms.is_some() { FLAG_EXPIRES } else { 0 });
            out.put_u64_le(sibling.timestamp.0);
            out.put_u64_le(sibling.write_id);
            if let Some(expires) = sibling.expires_at_ms {
                out.put_u64_le(expires);
            }
            if let Some(past) = &sibling.origin {
                past.encode(out);
            }
            if let Some(StrictVersion { round, token }) = sibling.strict.as_deref() {
                for part in [*round, token.ballot.round, token.ballot.actor.0, token.counter] {
                    out.put_u64_le(part);
                }
            }
            out.put_u32_le(content.len() as u32);
            out.extend_from_slice(content);
        }
        if !withheld.is_empty() {
            out.put_u32_le(withheld.len() as u32);
            for layer in withheld {
                out.put_u64_le(layer.dot.actor.0);
                out.put_u64_le(layer.dot.counter);
                out.put_u32_le(layer.bytes);
            }
        }
        let checksum = crc32fast::hash(&out[start..]);
        out.put_u32_le(checksum);
        debug_assert_eq!(out.len() - start, self.encoded_len_withholding(withheld));
    }

    /// Decodes a key's stored state from bytes, and verifies its checksum. Its values share the memory of
    /// `bytes`.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the checksum does not match, the version is unknown or the encoding is not
    /// canonical.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let (object, withheld) = Self::decode_withholding(bytes)?;
        if withheld.is_empty() { Ok(object) } else { Err(DecodeError::Malformed) }
    }

    /// Like [`Self::decode`], for bytes that this process has decoded or encoded before. It verifies their checksum, but does
    /// not visit the members of a collection again.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the bytes have changed.
    pub fn decode_again(bytes: &Bytes) -> Result<Self, DecodeError> {
        let (object, _) = Self::decode_with(bytes, |content| Ok(content.marked_as_crdt()))?;
        debug_assert!(Self::decode(bytes).is_ok(), "the bytes were never valid");
        Ok(object)
    }

    /// Returns a copy of the object whose values share the memory of `encoded`, its encoding.
    ///
    /// This is cheaper than [`Self::decode`], which validates the values. A value that is not where the current format
    /// puts it keeps its own memory.
    #[must_use]
    pub fn sharing(&self, encoded: &Bytes) -> Self {
        let mut live = self.siblings().to_vec();
        let mut end = 2 + self.context().encoded_len() + 4;
        for (_, sibling) in &mut live {
            let start = end + header_len(sibling);
            end = start + encoded_content(sibling).len();
            if let Some(content) = sibling.content.as_mut().filter(|_| end <= encoded.len()) {
                content.share(encoded.slice(start..end));
            }
        }
        Self::from_versions(VersionSet::from_parts(self.context().clone(), live))
    }

    /// Decodes an object that may lack some of its layers, and returns it with their dots and sizes.
    pub(crate) fn decode_withholding(bytes: &Bytes) -> Result<(Self, Vec<WithheldLayer>), DecodeError> {
        Self::decode_with(bytes, |content| EncodedState::validate(content, false))
    }

    fn decode_with(
        bytes: &Bytes,
        validate: fn(Content) -> Result<Content, gramme_base::DecodeError>,
    ) -> Result<(Self, Vec<WithheldLayer>), DecodeError> {
        let (body, checksum) = bytes.split_last_chunk::<4>().ok_or(DecodeError::Malformed)?;
        if crc32fast::hash(body) != u32::from_le_bytes(*checksum) {
            return Err(DecodeError::Checksum);
        }
        let mut rest = body;
        let version = rest.try_get_u8()?;
        if version != FORMAT_VERSION {
            return Err(DecodeError::UnsupportedVersion(version));
        }
        let flags = rest.try_get_u8()?;
        if flags & !FLAG_PARTIAL != 0 {
            return Err(DecodeError::UnsupportedFeature);
        }
        let context = Context::decode(&mut rest)?;
        let count = rest.try_get_u32_le()? as usize;
        if count.saturating_mul(SIBLING_HEADER_BYTES) > rest.len() {
            return Err(DecodeError::Malformed);
        }
        let mut live: Vec<(Dot, Sibling)> = Vec::with_capacity(count);
        for _ in 0..count {
            let (dot, sibling) = decode_sibling(bytes, &mut rest, validate)?;
            let sorted = live.last().is_none_or(|(previous, _)| *previous < dot);
            if !sorted || !context.covers(dot) {
                return Err(DecodeError::Malformed);
            }
            live.push((dot, sibling));
        }
        let mut withheld = Vec::new();
        for _ in 0..if flags == FLAG_PARTIAL { rest.try_get_u32_le()? } else { 0 } {
            let dot = Dot::new(Actor(rest.try_get_u64_le()?), rest.try_get_u64_le()?);
            withheld.push(WithheldLayer { dot, bytes: rest.try_get_u32_le()? });
        }
        if !rest.is_empty()
            || (flags == FLAG_PARTIAL) == withheld.is_empty()
            || !withheld.iter().all(|layer| context.covers(layer.dot))
        {
            return Err(DecodeError::Malformed);
        }
        Ok((Self::from_versions(VersionSet::from_parts(context, live)), withheld))
    }
}

fn header_len(sibling: &Sibling) -> usize {
    SIBLING_HEADER_BYTES
        + sibling.expires_at_ms.map_or(0, |_| 8)
        + sibling.origin.as_deref().map_or(0, Context::encoded_len)
        + sibling.strict.as_ref().map_or(0, |_| 32)
}

fn encoded_content(sibling: &Sibling) -> &[u8] {
    sibling.content.as_ref().map_or(&[], |content| content.as_bytes())
}

/// Returns whether an encoded object has a collection, without reading its values, or `None` if it is malformed.
#[must_use]
pub fn has_collection(bytes: &Bytes) -> Option<bool> {
    let mut rest = bytes.get(2..)?;
    Context::decode(&mut rest).ok()?;
    for _ in 0..rest.try_get_u32_le().ok()? {
        let (_, sibling) = decode_sibling(bytes, &mut rest, |content| Ok(content.marked_as_crdt())).ok()?;
        if sibling.content.as_ref().is_some_and(is_collection) {
            return Some(true);
        }
    }
    Some(false)
}

fn decode_sibling(
    bytes: &Bytes,
    rest: &mut &[u8],
    validate: impl FnOnce(Content) -> Result<Content, gramme_base::DecodeError>,
) -> Result<(Dot, Sibling), DecodeError> {
    let dot = Dot::new(Actor(rest.try_get_u64_le()?), rest.try_get_u64_le()?);
    let flags = rest.try_get_u8()?;
    // An unknown flag may add fields, so check this before reading any.
    if flags & !(FLAG_TOMBSTONE | FLAG_EXPIRES | FLAG_PAST | FLAG_CRDT | FLAG_STRICT) != 0 {
        return Err(DecodeError::UnsupportedFeature);
    }
    let timestamp = Timestamp(rest.try_get_u64_le()?);
    let write_id = rest.try_get_u64_le()?;
    let expires_at_ms = (flags & FLAG_EXPIRES != 0).then(|| rest.try_get_u64_le()).transpose()?;
    let past = (flags & FLAG_PAST != 0).then(|| Context::decode(rest)).transpose()?;
    if past.as_ref().is_some_and(Context::is_empty) {
        return Err(DecodeError::Malformed);
    }
    let origin = past.map(Box::new);
    let strict = (flags & FLAG_STRICT != 0).then(|| decode_strict(rest)).transpose()?;
    let length = rest.try_get_u32_le()? as usize;
    let (content, after) = rest.split_at_checked(length).ok_or(DecodeError::Malformed)?;
    *rest = after;
    let content = match flags & !(FLAG_EXPIRES | FLAG_PAST | FLAG_STRICT) {
        0 => Some(Content::from_bytes(bytes.slice_ref(content))?),
        FLAG_CRDT => Some(validate(Content::from_bytes(bytes.slice_ref(content))?)?),
        FLAG_TOMBSTONE if content.is_empty() => None,
        _ => return Err(DecodeError::Malformed),
    };
    Ok((dot, Sibling { timestamp, write_id, expires_at_ms, content, origin, strict }))
}

fn decode_strict(rest: &mut &[u8]) -> Result<Box<StrictVersion>, DecodeError> {
    let round = rest.try_get_u64_le()?;
    let ballot = Ballot { round: rest.try_get_u64_le()?, actor: Actor(rest.try_get_u64_le()?) };
    Ok(Box::new(StrictVersion { round, token: Rank { ballot, counter: rest.try_get_u64_le()? } }))
}
