//! The `bit` library (LuaBitOp): operations on 32-bit integers, with signed results.

use mlua::Value;

use super::{Call, Entry, Outcome};

pub(super) const FUNCTIONS: &[Entry] = &[
    ("tobit", |call| Ok(signed(bits(call, 1)?))),
    ("bnot", |call| Ok(signed(!bits(call, 1)?))),
    ("bswap", |call| Ok(signed(bits(call, 1)?.swap_bytes()))),
    ("band", |call| fold(call, |left, right| left & right)),
    ("bor", |call| fold(call, |left, right| left | right)),
    ("bxor", |call| fold(call, |left, right| left ^ right)),
    ("lshift", |call| shift(call, u32::wrapping_shl)),
    ("rshift", |call| shift(call, u32::wrapping_shr)),
    ("arshift", |call| shift(call, |value, count| value.cast_signed().wrapping_shr(count).cast_unsigned())),
    ("rol", |call| shift(call, u32::rotate_left)),
    ("ror", |call| shift(call, u32::rotate_right)),
    ("tohex", tohex),
];

/// Adding 2^52 + 2^51 rounds a number to an integer, and moves it to the low bits of the representation.
const ROUNDING_OFFSET: f64 = 6_755_399_441_055_744.0;

fn bits(call: &Call<'_>, position: usize) -> Outcome<u32> {
    Ok((call.number(position)? + ROUNDING_OFFSET).to_bits() as u32)
}

fn signed(bits: u32) -> Vec<Value> {
    vec![Value::Integer(i64::from(bits.cast_signed()))]
}

fn fold(call: &Call<'_>, operation: fn(u32, u32) -> u32) -> Outcome {
    let mut result = bits(call, 1)?;
    for position in 2..=call.arguments.len() {
        result = operation(result, bits(call, position)?);
    }
    Ok(signed(result))
}

fn shift(call: &Call<'_>, operation: fn(u32, u32) -> u32) -> Outcome {
    Ok(signed(operation(bits(call, 1)?, bits(call, 2)?)))
}

fn tohex(call: &Call<'_>) -> Outcome {
    let value = bits(call, 1)?;
    let width = if call.arguments.len() > 1 { bits(call, 2)?.cast_signed() } else { 8 };
    let digits = if width < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
    Ok(vec![call.string(&digits[8 - width.unsigned_abs().min(8) as usize..])?])
}
