//! Redis commands that treat a string as an array of bits.

use std::ops::{BitAnd, BitOr, BitXor, Range};

use bytes::Bytes;
use gramme_object::{BitField, BitOperation, Command, Content, Overflow, Value, parse_integer};
use gramme_resp::Reply;

use crate::args::Args;
use crate::derived::Derived;
use crate::destination::Destination;
use crate::error::{Outcome, error, syntax};
use crate::plan::{Plan, passthrough};
use crate::query::Query;
use crate::strings::{string, string_of};

/// Converts a number of fields of `width` bits to an offset. As in Redis, a string has at most 2³² bits.
fn to_offset(digits: &[u8], width: u8) -> Outcome<u32> {
    let bits = parse_integer(digits).and_then(|count| count.checked_mul(width.into()));
    let offset = bits.and_then(|bits| u32::try_from(bits).ok());
    offset.ok_or_else(|| error("bit offset is not an integer or out of range"))
}

fn single_bit(args: &mut Args<'_>) -> Outcome<BitField> {
    to_offset(&args.bytes()?, 1).map(BitField::bit)
}

pub(crate) fn getbit(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let field = single_bit(args)?;
    let query =
        Query::summary(move |found| Ok(Reply::Integer(field.get(&string(found)?.unwrap_or_default()))));
    Ok(Plan::read(key, query))
}

pub(crate) fn setbit(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let field = single_bit(args)?;
    let value = args.integer().ok().filter(|value| matches!(value, 0 | 1));
    let value = value.ok_or_else(|| error("bit is not an integer or out of range"))?;
    let command = Command::BitFields(vec![BitOperation::Set { field, value, overflow: Overflow::Wrap }]);
    Ok(Plan::write(key, command, |reply| match passthrough(reply) {
        Reply::Array(mut previous) => previous.pop().unwrap_or(Reply::Null),
        other => other,
    }))
}

/// Parses a type such as `u8`, and an offset such as `16` or `#2`.
fn field(args: &mut Args<'_>) -> Outcome<BitField> {
    let kind = args.bytes()?;
    let position = args.bytes()?;
    let (width, is_signed) = match kind.split_first().map(|(sign, digits)| (*sign, parse_integer(digits))) {
        Some((b'i', Some(width @ 1..=64))) => (width as u8, true),
        Some((b'u', Some(width @ 1..=63))) => (width as u8, false),
        _ => {
            return Err(error(
                "Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
            ));
        }
    };
    let offset = match position.strip_prefix(b"#") {
        Some(index) => to_offset(index, width)?,
        None => to_offset(&position, 1)?,
    };
    Ok(BitField { offset, width, is_signed })
}

/// Plans `BITFIELD` or `BITFIELD_RO`.
pub(crate) fn bitfield(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let mut operations = Vec::new();
    let mut overflow = Overflow::Wrap;
    while let Some(word) = args.word() {
        match (&*word.lower, args.arguments.len()) {
            ("get", 2..) => operations.push(BitOperation::Get { field: field(args)? }),
            ("set", 3..) => {
                operations.push(BitOperation::Set { field: field(args)?, value: args.integer()?, overflow });
            }
            ("incrby", 3..) => {
                operations.push(BitOperation::Increment {
                    field: field(args)?,
                    by: args.integer()?,
                    overflow,
                });
            }
            ("overflow", _) => {
                overflow = match &*args.word().ok_or_else(syntax)?.lower {
                    "wrap" => Overflow::Wrap,
                    "sat" => Overflow::Saturate,
                    "fail" => Overflow::Fail,
                    _ => return Err(error("Invalid OVERFLOW type specified")),
                };
            }
            _ => return Err(syntax()),
        }
    }
    let reads = operations.iter().map(|operation| match operation {
        BitOperation::Get { field } => Some(*field),
        BitOperation::Set { .. } | BitOperation::Increment { .. } => None,
    });
    let Some(fields) = reads.collect::<Option<Vec<BitField>>>() else {
        if args.name == "bitfield_ro" {
            return Err(error("BITFIELD_RO only supports the GET subcommand"));
        }
        return Ok(Plan::write(key, Command::BitFields(operations), passthrough));
    };
    let query = Query::summary(move |found| {
        let bytes = string(found)?.unwrap_or_default();
        Ok(Reply::Array(fields.iter().map(|field| Reply::Integer(field.get(&bytes))).collect()))
    });
    Ok(Plan::read(key, query))
}

/// The inclusive range of `BITCOUNT` or `BITPOS`. Negative positions count from the end.
#[derive(Clone, Copy)]
struct BitRange {
    first: i64,
    last: Option<i64>,
    /// The number of bits per position.
    unit: usize,
}

impl BitRange {
    fn parse(args: &mut Args<'_>) -> Outcome<Self> {
        let mut position = || (args.arguments.len() > 0).then(|| args.integer()).transpose();
        let first = position()?.unwrap_or(0);
        let last = position()?;
        let word = args.word();
        match (word.as_ref().map_or("byte", |word| &word.lower), args.arguments.len()) {
            ("byte", 0) => Ok(Self { first, last, unit: 8 }),
            ("bit", 0) => Ok(Self { first, last, unit: 1 }),
            _ => Err(syntax()),
        }
    }

    /// Returns the selected bits of `bytes`.
    fn bits(self, bytes: &[u8]) -> Range<usize> {
        let length = bytes.len() * 8 / self.unit;
        let from_front = |at: i64| (if at < 0 { (at + length as i64).max(0) } else { at }) as usize;
        let end = length.min(from_front(self.last.unwrap_or(-1)) + 1);
        from_front(self.first).min(end) * self.unit..end * self.unit
    }
}

/// Returns the position of each 64-bit word that overlaps `bits`, and a mask of its bits in that range that equal `wanted`.
fn matching_bits(bytes: &[u8], bits: Range<usize>, wanted: bool) -> impl Iterator<Item = (usize, u64)> {
    let Range { start, end } = bits;
    (start / 64..end.div_ceil(64)).map(move |index| {
        let rest = &bytes[index * 8..];
        let padded = || std::array::from_fn(|at| rest.get(at).copied().unwrap_or(0));
        let word = u64::from_be_bytes(rest.first_chunk().copied().unwrap_or_else(padded));
        let skipped = start.saturating_sub(index * 64);
        let kept = (end - index * 64).min(64);
        let mask = (u64::MAX >> skipped) & (u64::MAX << (64 - kept));
        (index * 64, mask & if wanted { word } else { !word })
    })
}

pub(crate) fn bitcount(args: &mut Args<'_>) -> Outcome<Plan> {
    if args.arguments.len() == 2 {
        return Err(syntax());
    }
    let key = args.key()?;
    let range = BitRange::parse(args)?;
    let is_reversed = range.last.is_some_and(|last| last < range.first && range.first < 0);
    let query = Query::summary(move |found| {
        let bytes = string(found)?.filter(|_| !is_reversed).unwrap_or_default();
        let counts = matching_bits(&bytes, range.bits(&bytes), true).map(|(_, mask)| mask.count_ones());
        Ok(Reply::Integer(counts.map(i64::from).sum()))
    });
    Ok(Plan::read(key, query))
}

pub(crate) fn bitpos(args: &mut Args<'_>) -> Outcome<Plan> {
    let (key, wanted) = match (args.key()?, args.integer()?) {
        (key, bit @ (0 | 1)) => (key, bit == 1),
        _ => return Err(error("The bit argument must be 1 or 0.")),
    };
    let range = BitRange::parse(args)?;
    let query = Query::summary(move |found| {
        let Some(bytes) = string(found)? else { return Ok(Reply::Integer(if wanted { -1 } else { 0 })) };
        let bits = range.bits(&bytes);
        // Without an end, the range includes the zeros that follow the string.
        let padding = (!wanted && range.last.is_none() && !bits.is_empty()).then_some(bits.end);
        let first = matching_bits(&bytes, bits, wanted).find(|(_, mask)| *mask != 0);
        let position = first.map(|(at, mask)| at + mask.leading_zeros() as usize).or(padding);
        Ok(position.map_or(Reply::Integer(-1), Reply::from))
    });
    Ok(Plan::read(key, query))
}

/// A function that adds a source to the result of `BITOP`. It takes whole strings, so that its loop is vectorized.
type Combine = fn(&mut [u8], &[u8]);

fn combine_bytes(result: &mut [u8], source: &[u8], operator: impl Fn(u8, u8) -> u8) {
    for (byte, other) in result.iter_mut().zip(source) {
        *byte = operator(*byte, *other);
    }
}

pub(crate) fn bitop(args: &mut Args<'_>) -> Outcome<Derived> {
    let word = args.word().ok_or_else(syntax)?;
    let destination = args.key()?;
    let sources = args.keys(args.arguments.len())?;
    // The value of each byte before the first source, and the function that adds a source.
    let (initial, combine): (u8, Combine) = match &*word.lower {
        "and" => (0xff, |result, source| combine_bytes(result, source, u8::bitand)),
        "or" => (0, |result, source| combine_bytes(result, source, u8::bitor)),
        "xor" => (0, |result, source| combine_bytes(result, source, u8::bitxor)),
        "not" if sources.len() == 1 => (0xff, |result, source| combine_bytes(result, source, u8::bitxor)),
        "not" => return Err(error("BITOP NOT must be called with a single source key.")),
        _ => return Err(syntax()),
    };
    let stored = Destination::among(&sources, &destination);
    Derived::new(args, Some(destination), sources, move |entries| {
        let strings = entries.iter().map(|entry| string_of(*entry).map(Option::unwrap_or_default));
        let strings = strings.collect::<Outcome<Vec<Bytes>>>()?;
        let mut result = vec![initial; strings.iter().map(Bytes::len).max().unwrap_or(0)];
        for source in &strings {
            combine(&mut result, source);
        }
        // Shorter sources are padded with zeros, which affect only `AND`.
        if word.lower == "and" {
            result[strings.iter().map(Bytes::len).min().unwrap_or(0)..].fill(0);
        }
        Ok(stored.store(entries, result.len(), Value::String(Content::from_body(&result))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_have_same_matches_as_single_bits() {
        let bytes: Vec<u8> = (0..19_u8).map(|at| at.wrapping_mul(157)).collect();
        let is_set = |bit: usize| bytes[bit / 8] & (0x80 >> (bit % 8)) != 0;
        for end in 0..=bytes.len() * 8 {
            for (start, wanted) in (0..=end).flat_map(|start| [(start, false), (start, true)]) {
                let found = matching_bits(&bytes, start..end, wanted).flat_map(|(at, mask)| {
                    (0..64).filter(move |bit| mask & (1 << (63 - bit)) != 0).map(move |bit| at + bit)
                });
                assert!(found.eq((start..end).filter(|bit| is_set(*bit) == wanted)), "{start}..{end}");
            }
        }
    }
}
