//! The extension section, which lets a struct gain fields wherever it is nested.
//!
//! ```text
//! u8 count | the first `count` extension fields
//! ```
//!
//! The section ends with the last field that differs from its default, so a value that uses no new field keeps its
//! encoding. A field that is present therefore matters, and a reader that does not know it must fail instead of
//! skipping it. This is why the prefix can count fields rather than bytes.

use alloc::vec::Vec;

use bytes::Bytes;

use crate::{ClusterVersion, Codec, DecodeError};

/// Encodes the extension section of one struct.
#[derive(Debug)]
pub struct ExtensionWriter<'a> {
    out: &'a mut Vec<u8>,
    /// The position of the count in `out`.
    start: usize,
    /// The end of the last field that differs from its default.
    end: usize,
    written: u8,
}

impl<'a> ExtensionWriter<'a> {
    /// Starts a section at the end of `out`.
    #[inline]
    pub fn new(out: &'a mut Vec<u8>) -> Self {
        let start = out.len();
        out.push(0);
        Self { out, start, end: start + 1, written: 0 }
    }

    /// Appends the next field.
    #[inline]
    #[must_use]
    pub fn field<T: Codec + Default + PartialEq>(mut self, value: &T) -> Self {
        value.encode_to(self.out);
        self.written += 1;
        if *value != T::default() {
            self.out[self.start] = self.written;
            self.end = self.out.len();
        }
        self
    }

    /// Ends the section, and removes the trailing fields that have their default values.
    #[inline]
    pub fn finish(self) {
        self.out.truncate(self.end);
    }
}

/// Decodes the extension section of one struct.
#[derive(Debug)]
pub struct ExtensionReader<'a> {
    input: &'a mut Bytes,
    remaining: u8,
}

impl<'a> ExtensionReader<'a> {
    /// Starts to read the section at the front of `input`.
    ///
    /// # Errors
    /// Returns [`DecodeError::Truncated`] if `input` is empty.
    #[inline]
    pub fn new(input: &'a mut Bytes) -> Result<Self, DecodeError> {
        Ok(Self { remaining: u8::decode_from(input)?, input })
    }

    /// Decodes the next field, or returns its default if the section has ended.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the field is invalid, or should have been omitted.
    #[inline]
    pub fn field<T: Codec + Default + PartialEq>(&mut self) -> Result<T, DecodeError> {
        if self.remaining == 0 {
            return Ok(T::default());
        }
        self.remaining -= 1;
        let value = T::decode_from(self.input)?;
        if self.remaining == 0 && value == T::default() { Err(DecodeError::Malformed) } else { Ok(value) }
    }

    /// Checks that the section has no further fields.
    ///
    /// # Errors
    /// Returns [`DecodeError::NEWER`] if it has.
    #[inline]
    pub const fn finish(&self) -> Result<(), DecodeError> {
        if self.remaining == 0 { Ok(()) } else { Err(DecodeError::NEWER) }
    }
}

/// Returns the lowest cluster version that can read an extension field that was added in version `since`.
#[inline]
pub fn extension_version<T: Codec + Default + PartialEq>(value: &T, since: ClusterVersion) -> ClusterVersion {
    if *value == T::default() { ClusterVersion::FIRST } else { since.max(value.required_version()) }
}
