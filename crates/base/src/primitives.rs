//! `Codec` implementations for integers, byte strings, lists, options and tuples.

use alloc::borrow::ToOwned;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use bytes::{Buf, Bytes};
use smallvec::SmallVec;

use crate::{ClusterVersion, Codec, DecodeError, encode_length};

macro_rules! integers {
    ($($type:ty, $take:ident;)*) => {$(
        impl Codec for $type {
            const MIN_SIZE: usize = size_of::<$type>();
            #[inline]
            fn encode_to(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_le_bytes());
            }
            #[inline]
            fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
                Ok(input.$take()?)
            }
        }
    )*};
}

integers! {
    u8, try_get_u8;
    u16, try_get_u16_le;
    u32, try_get_u32_le;
    u64, try_get_u64_le;
    u128, try_get_u128_le;
    i64, try_get_i64_le;
    i128, try_get_i128_le;
}

impl Codec for bool {
    const MIN_SIZE: usize = 1;

    fn encode_to(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        match input.try_get_u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Malformed),
        }
    }
}

impl Codec for Bytes {
    const MIN_SIZE: usize = 4;

    fn encode_to(&self, out: &mut Vec<u8>) {
        const LARGE_VALUE_BYTES: usize = 64 << 10;
        const SPARE_BYTES: usize = 1 << 10;
        encode_length(self.len(), out);
        if self.len() >= LARGE_VALUE_BYTES {
            // The value would fill the vector exactly, and the next field would move it to a larger allocation.
            out.reserve(self.len() + SPARE_BYTES);
        }
        out.extend_from_slice(self);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        let length = input.try_get_u32_le()? as usize;
        if length > input.len() {
            return Err(DecodeError::Truncated);
        }
        Ok(input.split_to(length))
    }
}

impl Codec for String {
    const MIN_SIZE: usize = 4;

    fn encode_to(&self, out: &mut Vec<u8>) {
        encode_length(self.len(), out);
        out.extend_from_slice(self.as_bytes());
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        let bytes = Bytes::decode_from(input)?;
        core::str::from_utf8(&bytes).map(ToOwned::to_owned).map_err(|_| DecodeError::Malformed)
    }
}

impl<T: Codec> Codec for Vec<T> {
    const MIN_SIZE: usize = 4;

    fn encode_to(&self, out: &mut Vec<u8>) {
        encode_length(self.len(), out);
        for item in self {
            item.encode_to(out);
        }
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        let count = input.try_get_u32_le()? as usize;
        if count.saturating_mul(T::MIN_SIZE.max(1)) > input.len() {
            return Err(DecodeError::Truncated);
        }
        // Limit preallocation: an item can be far larger in memory than its minimum encoded size.
        let mut items = Self::with_capacity(count.min(16));
        for _ in 0..count {
            items.push(T::decode_from(input)?);
        }
        Ok(items)
    }

    #[inline]
    fn required_version(&self) -> ClusterVersion {
        self.iter().map(Codec::required_version).fold(ClusterVersion::FIRST, Ord::max)
    }
}

/// Encodes a shared slice like a `Vec`.
impl<T: Codec> Codec for Arc<[T]> {
    const MIN_SIZE: usize = 4;

    fn encode_to(&self, out: &mut Vec<u8>) {
        encode_length(self.len(), out);
        for item in self.iter() {
            item.encode_to(out);
        }
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        Vec::decode_from(input).map(Self::from)
    }

    #[inline]
    fn required_version(&self) -> ClusterVersion {
        self.iter().map(Codec::required_version).fold(ClusterVersion::FIRST, Ord::max)
    }
}

/// Encodes a `SmallVec` like a `Vec`: a `u32` item count followed by the items.
impl<T: Codec, const N: usize> Codec for SmallVec<T, N> {
    const MIN_SIZE: usize = 4;

    fn encode_to(&self, out: &mut Vec<u8>) {
        encode_length(self.len(), out);
        for item in self {
            item.encode_to(out);
        }
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        Vec::decode_from(input).map(Self::from_vec)
    }

    #[inline]
    fn required_version(&self) -> ClusterVersion {
        self.iter().map(Codec::required_version).fold(ClusterVersion::FIRST, Ord::max)
    }
}

impl<T: Codec> Codec for Option<T> {
    const MIN_SIZE: usize = 1;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.is_some().encode_to(out);
        if let Some(value) = self {
            value.encode_to(out);
        }
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        if bool::decode_from(input)? { T::decode_from(input).map(Some) } else { Ok(None) }
    }

    #[inline]
    fn required_version(&self) -> ClusterVersion {
        self.as_ref().map_or(ClusterVersion::FIRST, T::required_version)
    }
}

impl<T: Codec, E: Codec> Codec for Result<T, E> {
    const MIN_SIZE: usize = 1;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.is_ok().encode_to(out);
        match self {
            Ok(value) => value.encode_to(out),
            Err(error) => error.encode_to(out),
        }
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        Ok(if bool::decode_from(input)? { Ok(T::decode_from(input)?) } else { Err(E::decode_from(input)?) })
    }

    #[inline]
    fn required_version(&self) -> ClusterVersion {
        self.as_ref().map_or_else(E::required_version, T::required_version)
    }
}

impl<T: Codec> Codec for Box<T> {
    const MIN_SIZE: usize = T::MIN_SIZE;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.as_ref().encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        T::decode_from(input).map(Self::new)
    }

    #[inline]
    fn required_version(&self) -> ClusterVersion {
        T::required_version(self)
    }
}

impl<A: Codec, B: Codec> Codec for (A, B) {
    const MIN_SIZE: usize = A::MIN_SIZE + B::MIN_SIZE;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.0.encode_to(out);
        self.1.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        Ok((A::decode_from(input)?, B::decode_from(input)?))
    }

    #[inline]
    fn required_version(&self) -> ClusterVersion {
        self.0.required_version().max(self.1.required_version())
    }
}

impl<const N: usize> Codec for [u8; N] {
    const MIN_SIZE: usize = N;

    fn encode_to(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        let mut bytes = [0; N];
        input.try_copy_to_slice(&mut bytes)?;
        Ok(bytes)
    }
}
