//! The values and ranges with which an index query compares a field.

use std::ops::{Bound, Range, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive};

use bytes::Bytes;

use crate::bucket::to_bytes;

/// A value with which an index query compares a field: a string, bytes, a boolean, an integer or a float.
///
/// An operand is sent as text, which the node interprets according to the field's type. `7` and `"7"` are therefore the
/// same operand. A number field rejects NaN and infinity.
#[derive(Clone, Debug)]
pub struct Operand(pub(crate) Bytes);

impl<T: AsRef<[u8]> + ?Sized> From<&T> for Operand {
    fn from(bytes: &T) -> Self {
        Self(to_bytes(bytes))
    }
}

macro_rules! operands {
    ($($source:ty),+ => |$value:ident| $bytes:expr) => {$(
        impl From<$source> for Operand {
            fn from($value: $source) -> Self {
                Self($bytes)
            }
        }
    )+};
}

operands!(String, Vec<u8>, Bytes => |bytes| to_bytes(bytes));
operands!(bool, i8, i16, i32, i64, i128, isize, u8, u16, u32, u64, u128, usize => |value| value.to_string().into());
// `Display` would print a large float as rounded digits, which the node would read as a different integer.
operands!(f32, f64 => |float| format!("{float:?}").into());

// `RangeBounds` would require type annotations for `..` and for ranges of references.
/// A range of [operands](Operand): any Rust range, or a pair of [`Bound`]s, which can also exclude the start.
#[derive(Clone, Debug)]
pub struct OperandRange {
    pub(crate) start: Bound<Operand>,
    pub(crate) end: Bound<Operand>,
}

impl<T: Into<Operand>> From<(Bound<T>, Bound<T>)> for OperandRange {
    fn from((start, end): (Bound<T>, Bound<T>)) -> Self {
        Self { start: start.map(Into::into), end: end.map(Into::into) }
    }
}

impl<T: Into<Operand>> From<Range<T>> for OperandRange {
    fn from(range: Range<T>) -> Self {
        (Bound::Included(range.start), Bound::Excluded(range.end)).into()
    }
}

impl<T: Into<Operand>> From<RangeInclusive<T>> for OperandRange {
    fn from(range: RangeInclusive<T>) -> Self {
        let (start, end) = range.into_inner();
        (Bound::Included(start), Bound::Included(end)).into()
    }
}

impl<T: Into<Operand>> From<RangeFrom<T>> for OperandRange {
    fn from(range: RangeFrom<T>) -> Self {
        Self { start: Bound::Included(range.start.into()), end: Bound::Unbounded }
    }
}

impl<T: Into<Operand>> From<RangeTo<T>> for OperandRange {
    fn from(range: RangeTo<T>) -> Self {
        Self { start: Bound::Unbounded, end: Bound::Excluded(range.end.into()) }
    }
}

impl<T: Into<Operand>> From<RangeToInclusive<T>> for OperandRange {
    fn from(range: RangeToInclusive<T>) -> Self {
        Self { start: Bound::Unbounded, end: Bound::Included(range.end.into()) }
    }
}

impl From<RangeFull> for OperandRange {
    fn from(_: RangeFull) -> Self {
        Self { start: Bound::Unbounded, end: Bound::Unbounded }
    }
}
