//! The `cmsgpack` library (lua-cmsgpack 0.4.0). Like the original, it supports neither binary nor extension types.

use mlua::{Table, Value};

use super::{Call, Entry, MAX_NESTING, MAX_RESULTS, Outcome, error};
use crate::number;

pub(super) const FUNCTIONS: &[Entry] = &[
    ("pack", pack),
    ("unpack", |call| unpack(call, 0, 0)),
    ("unpack_one", |call| unpack(call, 1, call.integer_or(2, 0)?)),
    ("unpack_limit", |call| unpack(call, number::truncate(call.number(2)?), call.integer_or(3, 0)?)),
];

/// A table that is nested more deeply is encoded as nil.
const MAX_PACKED_NESTING: usize = 16;

const NIL: u8 = 0xc0;

fn pack(call: &Call<'_>) -> Outcome {
    if call.arguments.is_empty() {
        return Err(call.bad_argument(0, "MessagePack pack needs input."));
    }
    let mut encoder = Encoder { call, output: Vec::new() };
    for value in &call.arguments {
        encoder.value(value, 0)?;
    }
    Ok(vec![call.string(encoder.output)?])
}

struct Encoder<'a> {
    call: &'a Call<'a>,
    output: Vec<u8>,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Outcome<()> {
        self.call.run.poll()?;
        match value {
            Value::Boolean(truth) => self.header(0xc2 + u8::from(*truth), 0, 0),
            Value::String(string) => {
                let string = string.as_bytes();
                match string.len() {
                    length @ 0..32 => self.header(0xa0 | length as u8, 0, 0),
                    length @ 32..256 => self.header(0xd9, length as u64, 1),
                    length => self.long_length(0xda, length),
                }?;
                self.call.append(&mut self.output, &string)
            }
            Value::Table(table) if depth < MAX_PACKED_NESTING => self.table(table, depth + 1),
            _ => match number::of(value) {
                Some(number) => self.number(number),
                None => self.header(NIL, 0, 0),
            },
        }
    }

    fn number(&mut self, number: f64) -> Outcome<()> {
        let integer = number::truncate(number);
        let single = number as f32;
        if integer as f64 == number {
            let (marker, width) = match integer {
                -32..0x80 => (integer as u8, 0),
                0x80..0x100 => (0xcc, 1),
                0x100..0x1_0000 => (0xcd, 2),
                0x1_0000..0x1_0000_0000 => (0xce, 4),
                0x1_0000_0000.. => (0xcf, 8),
                -0x80..-32 => (0xd0, 1),
                -0x8000..-0x80 => (0xd1, 2),
                -0x8000_0000..-0x8000 => (0xd2, 4),
                _ => (0xd3, 8),
            };
            self.header(marker, integer.cast_unsigned(), width)
        } else if f64::from(single) == number {
            self.header(0xca, u64::from(single.to_bits()), 4)
        } else {
            self.header(0xcb, number.to_bits(), 8)
        }
    }

    fn table(&mut self, table: &Table, depth: usize) -> Outcome<()> {
        if let Some((length, _)) = self.call.array_size(table)?.filter(|(count, largest)| count == largest) {
            self.table_length(0x90, 0xdc, length)?;
            for index in 1..=length {
                self.value(&table.raw_get::<Value>(index)?, depth)?;
            }
            return Ok(());
        }
        self.table_length(0x80, 0xde, table.pairs::<Value, Value>().count())?;
        for pair in table.pairs::<Value, Value>() {
            let (key, value) = pair?;
            self.value(&key, depth)?;
            self.value(&value, depth)?;
        }
        Ok(())
    }

    fn table_length(&mut self, short_marker: u8, long_marker: u8, length: usize) -> Outcome<()> {
        if length < 16 {
            self.header(short_marker | length as u8, 0, 0)
        } else {
            self.long_length(long_marker, length)
        }
    }

    /// Writes a 16-bit length after `marker`, or a 32-bit length after the next higher marker.
    fn long_length(&mut self, marker: u8, length: usize) -> Outcome<()> {
        let (marker, width) = if length < 0x1_0000 { (marker, 2) } else { (marker + 1, 4) };
        self.header(marker, length as u64, width)
    }

    /// Writes a marker, followed by the low `width` bytes of `value`.
    fn header(&mut self, marker: u8, value: u64, width: usize) -> Outcome<()> {
        self.output.push(marker);
        self.call.append(&mut self.output, &value.to_be_bytes()[8 - width..])
    }
}

/// Returns the next offset and up to `limit` values. If both arguments are zero, returns all values without an offset.
fn unpack(call: &Call<'_>, limit: i64, offset: i64) -> Outcome {
    let input = call.bytes(1)?;
    let (Ok(count), Ok(start)) = (usize::try_from(limit), usize::try_from(offset)) else {
        return Err(error(format!(
            "Invalid request to unpack with offset of {offset} and limit of {limit}."
        )));
    };
    let Some(rest) = input.get(start..) else {
        return Err(error(format!("Start offset {offset} greater than input length {}.", input.len())));
    };
    let mut decoder = Decoder { call, rest };
    let mut values = Vec::new();
    let is_all = count == 0 && start == 0;
    while !decoder.rest.is_empty() && (is_all || values.len() < count) {
        if values.len() == MAX_RESULTS {
            return Err(error("too many return values at once; use unpack_one or unpack_limit instead."));
        }
        values.push(decoder.value(0)?);
    }
    if !is_all {
        let next = if decoder.rest.is_empty() { -1 } else { (input.len() - decoder.rest.len()) as i64 };
        values.insert(0, Value::Integer(next));
    }
    Ok(values)
}

struct Decoder<'a> {
    call: &'a Call<'a>,
    rest: &'a [u8],
}

impl<'a> Decoder<'a> {
    fn value(&mut self, depth: usize) -> Outcome<Value> {
        self.call.run.poll()?;
        let marker = self.take(1)?[0];
        Ok(match marker {
            0x00..=0x7f | 0xe0..=0xff => Value::Integer(i64::from(marker.cast_signed())),
            NIL => Value::Nil,
            0xc2 | 0xc3 => Value::Boolean(marker == 0xc3),
            0xca => Value::Number(f64::from(f32::from_bits(self.unsigned(4)? as u32))),
            0xcb => Value::Number(f64::from_bits(self.unsigned(8)?)),
            0xcc..=0xcf => Value::Number(self.unsigned(1 << (marker - 0xcc))? as f64),
            0xd0..=0xd3 => {
                let width: usize = 1 << (marker - 0xd0);
                let unused_bits = 64 - 8 * width;
                Value::Integer((self.unsigned(width)? << unused_bits).cast_signed() >> unused_bits)
            }
            0xa0..=0xbf | 0xd9..=0xdb => {
                let length =
                    if marker < 0xd9 { u64::from(marker & 31) } else { self.unsigned(1 << (marker - 0xd9))? };
                self.call.string(self.take(length as usize)?)?
            }
            0x80..=0x9f => self.table(marker < 0x90, u64::from(marker & 15), depth + 1)?,
            0xdc..=0xdf => {
                let length = self.unsigned(2 << (marker & 1))?;
                self.table(marker >= 0xde, length, depth + 1)?
            }
            _ => return Err(error("Bad data format in input.")),
        })
    }

    fn table(&mut self, is_map: bool, length: u64, depth: usize) -> Outcome<Value> {
        if depth > MAX_NESTING {
            return Err(error("Too many nested data structures in input."));
        }
        let table = self.call.lua.create_table()?;
        for index in 1..=length {
            let key = if is_map { self.value(depth)? } else { Value::Number(index as f64) };
            let value = self.value(depth)?;
            match key {
                Value::Nil => return Err(error("table index is nil")),
                Value::Number(number) if number.is_nan() => return Err(error("table index is NaN")),
                key => table.raw_set(key, value)?,
            }
        }
        Ok(Value::Table(table))
    }

    fn unsigned(&mut self, width: usize) -> Outcome<u64> {
        Ok(self.take(width)?.iter().fold(0, |value, &byte| (value << 8) | u64::from(byte)))
    }

    fn take(&mut self, length: usize) -> Outcome<&'a [u8]> {
        let (taken, rest) =
            self.rest.split_at_checked(length).ok_or_else(|| error("Missing bytes in input."))?;
        self.rest = rest;
        Ok(taken)
    }
}
