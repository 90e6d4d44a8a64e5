//! The order-preserving encoding of field values. The crate documentation shows the format.
//!
//! No encoded value is a prefix of another, so the bytes that follow a value do not affect its order.

use std::fmt;

use bytes::Bytes;
use gramme_base::{Codec, DecodeError};

use crate::FieldType;

/// The length to which a string is cut in a term, in bytes.
pub const MAX_STRING_BYTES: usize = 256;

pub(crate) const NULL_TAG: u8 = 0;
const STRING_TAG: u8 = 1;
const NUMBER_TAG: u8 = 2;
const ESCAPED_ZERO: [u8; 2] = [0, 0xff];
const STRING_END: [u8; 2] = [0, 1];
const SIGN_BIT: u64 = 1 << 63;

/// The value of one indexed field.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum FieldValue {
    /// A second field that is missing, is `null` or cannot be indexed. It precedes all other values.
    Null,
    /// The first 256 bytes of a string, which need not be UTF-8.
    String(Vec<u8>),
    /// A number without a fraction, from `i64::MIN` to `u64::MAX`.
    Integer(i128),
    /// Any other number. It is finite.
    Float(f64),
}

/// The values of the indexed fields of one item. Terms of the same index are ordered like their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Term(Bytes);

impl Term {
    /// Splits the term of `field_count` fields from the start of `bytes`. Returns `None` if it is malformed.
    pub(crate) fn split_from(bytes: &mut Bytes, field_count: usize) -> Option<Self> {
        let mut rest = &bytes[..];
        (0..field_count).try_for_each(|_| decode(&mut rest).map(drop))?;
        Some(Self(bytes.split_to(bytes.len() - rest.len())))
    }

    /// Returns the encoded size in bytes.
    #[must_use]
    pub const fn size(&self) -> usize {
        self.0.len()
    }

    /// Returns the value of each field.
    pub fn values(&self) -> impl Iterator<Item = FieldValue> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || decode(&mut rest))
    }
}

impl Codec for Term {
    const MIN_SIZE: usize = Bytes::MIN_SIZE;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.0.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        Bytes::decode_from(input).map(Self)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.values().map(|value| value.to_string()).collect::<Vec<_>>().join(", "))
    }
}

impl fmt::Display for FieldValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("null"),
            Self::String(bytes) => String::from_utf8_lossy(bytes).fmt(f),
            Self::Integer(integer) => integer.fmt(f),
            Self::Float(float) => write!(f, "{float:?}"),
        }
    }
}

impl FieldType {
    /// Returns the byte with which every encoded value of this type starts.
    pub(crate) const fn tag(self) -> u8 {
        match self {
            Self::String => STRING_TAG,
            Self::Number => NUMBER_TAG,
        }
    }

    /// Encodes a value that is given as text. Returns `None` if a number does not have the syntax of JSON, or is too large
    /// for an `f64`.
    pub(crate) fn encode(self, text: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::String => Some([&encode_string_prefix(text)[..], &STRING_END].concat()),
            Self::Number => encode_number(&serde_json::from_slice(text).ok()?),
        }
    }
}

/// Returns the bytes with which the encodings of all strings that start with `prefix` start.
pub(crate) fn encode_string_prefix(prefix: &[u8]) -> Vec<u8> {
    let prefix = &prefix[..prefix.len().min(MAX_STRING_BYTES)];
    let mut out = Vec::with_capacity(1 + prefix.len());
    out.push(STRING_TAG);
    for &byte in prefix {
        if byte == 0 { out.extend(ESCAPED_ZERO) } else { out.push(byte) }
    }
    out
}

fn encode_number(number: &serde_json::Number) -> Option<Vec<u8>> {
    // The addition turns -0 into 0.
    let nearest = number.as_f64()? + 0.0;
    // A 64-bit integer differs from the nearest `f64` by at most 1,024.
    let remainder = number.as_i128().map_or(0, |integer| (integer - nearest as i128) as i16);
    let bits = if nearest < 0.0 { !nearest.to_bits() } else { nearest.to_bits() | SIGN_BIT };
    Some([&[NUMBER_TAG][..], &bits.to_be_bytes(), &(remainder ^ i16::MIN).to_be_bytes()].concat())
}

/// Decodes the value at the start of `input`, and advances `input` past it.
fn decode(input: &mut &[u8]) -> Option<FieldValue> {
    match *input.split_off_first()? {
        NULL_TAG => Some(FieldValue::Null),
        STRING_TAG => decode_string(input),
        NUMBER_TAG => decode_number(input),
        _ => None,
    }
}

fn decode_string(input: &mut &[u8]) -> Option<FieldValue> {
    let mut string = Vec::new();
    loop {
        string.extend_from_slice(input.split_off(..input.iter().position(|byte| *byte == 0)?)?);
        match input.split_off(..2)?.try_into().ok()? {
            ESCAPED_ZERO => string.push(0),
            STRING_END => return Some(FieldValue::String(string)),
            _ => return None,
        }
    }
}

fn decode_number(input: &mut &[u8]) -> Option<FieldValue> {
    let bits = u64::from_be_bytes(input.split_off(..8)?.try_into().ok()?);
    let remainder = i16::from_be_bytes(input.split_off(..2)?.try_into().ok()?) ^ i16::MIN;
    let nearest = f64::from_bits(if bits & SIGN_BIT == 0 { !bits } else { bits ^ SIGN_BIT });
    let integer = (nearest as i128).saturating_add(remainder.into());
    if nearest.fract() == 0.0 && (i64::MIN.into()..=u64::MAX.into()).contains(&integer) {
        Some(FieldValue::Integer(integer))
    } else {
        nearest.is_finite().then_some(FieldValue::Float(nearest))
    }
}
