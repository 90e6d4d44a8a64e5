//! The `struct` library: packs and unpacks C structures, with the sizes and byte order of x86-64.

use mlua::Value;

use super::{Call, Entry, MAX_RESULTS, Outcome, error};
use crate::number;

pub(super) const FUNCTIONS: &[Entry] = &[("pack", pack), ("unpack", unpack), ("size", size)];

const MAX_INTEGER_BYTES: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// A string of fixed size. If the size is 0, it is that of the argument, or the value that was unpacked last.
    Characters,
    /// A string that ends with a zero byte.
    Terminated,
}

struct Field {
    kind: Kind,
    size: usize,
    /// The number of bytes before the field that align it.
    gap: usize,
}

/// The unread part of a format string, and the options that the part before it has set.
struct Format<'a> {
    call: &'a Call<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(call: &'a Call<'a>, rest: &'a [u8]) -> Self {
        Self { call, rest, is_big_endian: false, alignment: 1 }
    }

    /// Returns the next field, given the offset at which the previous one ends.
    fn next_field(&mut self, offset: usize) -> Outcome<Option<Field>> {
        while let Some((&option, rest)) = self.rest.split_first() {
            self.call.run.poll()?;
            self.rest = rest;
            let integer = if option.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
            let (kind, size) = match option {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => (integer, self.count(4)?),
                b'f' => (Kind::Float, 4),
                b'd' => (Kind::Float, 8),
                b'x' => (Kind::Padding, 1),
                b'c' => (Kind::Characters, self.count(1)?),
                b's' => (Kind::Terminated, 0),
                _ => {
                    self.set_option(option)?;
                    continue;
                }
            };
            if kind == integer && size > MAX_INTEGER_BYTES {
                return Err(error(format!(
                    "integral size {size} is larger than limit of {MAX_INTEGER_BYTES}"
                )));
            }
            let alignment = if kind == Kind::Characters { 1 } else { size.clamp(1, self.alignment) };
            let mask = alignment - 1;
            return Ok(Some(Field { kind, size, gap: (alignment - (offset & mask)) & mask }));
        }
        Ok(None)
    }

    fn set_option(&mut self, option: u8) -> Outcome<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = option == b'>',
            b'!' => {
                self.alignment = self.count(8)?;
                if !self.alignment.is_power_of_two() {
                    return Err(error(format!("alignment {} is not a power of 2", self.alignment)));
                }
            }
            _ => {
                return Err(self
                    .call
                    .bad_argument(1, &format!("invalid format option '{}'", char::from(option))));
            }
        }
        Ok(())
    }

    /// Reads the number after an option, or returns `default` if there is none.
    fn count(&mut self, default: usize) -> Outcome<usize> {
        let (digits, rest) =
            self.rest.split_at(self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
        self.rest = rest;
        if digits.is_empty() {
            return Ok(default);
        }
        let count =
            String::from_utf8_lossy(digits).parse::<i32>().map_err(|_| error("integral size overflow"))?;
        Ok(count as usize)
    }
}

fn pack(call: &Call<'_>) -> Outcome {
    let template = call.bytes(1)?;
    let mut format = Format::new(call, &template);
    let mut output = Vec::new();
    let mut position = 1;
    while let Some(Field { kind, size, gap }) = format.next_field(output.len())? {
        output.resize(output.len() + gap, 0);
        position += usize::from(kind != Kind::Padding);
        match kind {
            Kind::Padding => call.append(&mut output, &[0])?,
            Kind::Characters | Kind::Terminated => {
                let string = call.bytes(position)?;
                let string = string.get(..if size == 0 { string.len() } else { size });
                call.append(
                    &mut output,
                    string.ok_or_else(|| call.bad_argument(position + 1, "string too short"))?,
                )?;
                if kind == Kind::Terminated {
                    output.push(0);
                }
            }
            Kind::Signed | Kind::Unsigned | Kind::Float => {
                let number = call.number(position)?;
                let bits = match (kind, size) {
                    (Kind::Float, 4) => u64::from((number as f32).to_bits()),
                    (Kind::Float, _) => number.to_bits(),
                    _ if number < 0.0 => number::truncate(number).cast_unsigned(),
                    _ => number as u64,
                };
                let mut bytes = [0; MAX_INTEGER_BYTES];
                bytes[..8].copy_from_slice(&bits.to_le_bytes());
                if format.is_big_endian {
                    bytes[..size].reverse();
                }
                call.append(&mut output, &bytes[..size])?;
            }
        }
    }
    Ok(vec![call.string(output)?])
}

fn unpack(call: &Call<'_>) -> Outcome {
    let template = call.bytes(1)?;
    let data = call.bytes(2)?;
    let start = usize::try_from(call.integer_or(3, 1)?).ok().and_then(|start| start.checked_sub(1));
    let mut offset = start.ok_or_else(|| call.bad_argument(3, "offset must be 1 or greater"))?;
    let mut format = Format::new(call, &template);
    let mut values = Vec::<Value>::new();
    let too_short = || call.bad_argument(2, "data string too short");
    while let Some(Field { kind, mut size, gap }) = format.next_field(offset)? {
        if values.len() == MAX_RESULTS {
            return Err(error("stack overflow (too many results)"));
        }
        let rest = data.get(offset + gap..).ok_or_else(too_short)?;
        if kind == Kind::Terminated {
            size = 1 + rest
                .iter()
                .position(|&byte| byte == 0)
                .ok_or_else(|| error("unfinished string in data"))?;
        } else if kind == Kind::Characters && size == 0 {
            let previous = call.lua.coerce_number(values.pop().unwrap_or_default())?;
            let previous = previous.ok_or_else(|| error("format 'c0' needs a previous size"))?;
            size = usize::try_from(number::truncate(previous)).map_err(|_| too_short())?;
        }
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        offset += gap + size;
        match kind {
            Kind::Padding => {}
            Kind::Characters => values.push(call.string(bytes)?),
            Kind::Terminated => values.push(call.string(&bytes[..size - 1])?),
            Kind::Signed | Kind::Unsigned | Kind::Float => {
                values.push(Value::Number(decode_number(kind, bytes, format.is_big_endian)));
            }
        }
    }
    values.push(Value::Integer(offset as i64 + 1));
    Ok(values)
}

fn decode_number(kind: Kind, bytes: &[u8], is_big_endian: bool) -> f64 {
    let push = |bits: u64, byte: &u8| (bits << 8) | u64::from(*byte);
    let bits = if is_big_endian { bytes.iter().fold(0, push) } else { bytes.iter().rfold(0, push) };
    match (kind, bytes.len()) {
        (Kind::Float, 4) => f64::from(f32::from_bits(bits as u32)),
        (Kind::Float, _) => f64::from_bits(bits),
        (Kind::Signed, size) => {
            let unused_bits = 64 - 8 * size.clamp(1, 8);
            ((bits << unused_bits).cast_signed() >> unused_bits) as f64
        }
        _ => bits as f64,
    }
}

fn size(call: &Call<'_>) -> Outcome {
    let template = call.bytes(1)?;
    let mut format = Format::new(call, &template);
    let mut total = 0;
    while let Some(field) = format.next_field(total)? {
        match (field.kind, field.size) {
            (Kind::Terminated, _) => return Err(call.bad_argument(1, "option 's' has no fixed size")),
            (Kind::Characters, 0) => return Err(call.bad_argument(1, "option 'c0' has no fixed size")),
            _ => total += field.gap + field.size,
        }
    }
    Ok(vec![Value::Integer(total as i64)])
}
