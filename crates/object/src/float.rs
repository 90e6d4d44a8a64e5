//! Decimal addition for `INCRBYFLOAT` and `HINCRBYFLOAT`.
//!
//! Redis on x86-64 adds in 80-bit extended precision and prints 17 decimal places, so that 0.1 + 0.2 is 0.3.
//! Applications compare and parse these strings. This module gives the same results on every platform.

use std::fmt::Write;

use rustc_apfloat::ieee::X87DoubleExtended;
use rustc_apfloat::{Float as _, Round, Status};

/// The length from which Redis rejects a number, in bytes.
const MAX_TEXT_BYTES: usize = 5 << 10;
/// The number of decimal places that are printed.
const PLACES: usize = 17;
/// The number of [fixed-point](to_fixed) units in 1.
pub(crate) const SCALE: i128 = 10i128.pow(PLACES as u32);

/// A floating-point number with a 64-bit significand, which may be infinite.
///
/// ```
/// use gramme_object::Float;
/// let [one, other] = [b"0.1", b"0.2"].map(|text| Float::parse(text).expect("a number"));
/// assert_eq!(one.add_to_text(other).as_deref(), Some("0.3"));
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Float(X87DoubleExtended);

impl Float {
    /// The number zero.
    pub const ZERO: Self = Self(X87DoubleExtended::ZERO);

    /// Parses a decimal number or an infinity. Returns `None` for other text, and for a number that is out of
    /// range.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(bytes).ok().filter(|text| text.len() < MAX_TEXT_BYTES)?;
        // The standard library defines the syntax. The other parser is more lenient.
        let approximation: f64 = text.parse().ok().filter(|number: &f64| !number.is_nan())?;
        if text.ends_with(|last: char| last.is_ascii_alphabetic()) {
            let infinity = X87DoubleExtended::INFINITY;
            return Some(Self(if approximation < 0.0 { -infinity } else { infinity }));
        }
        let parsed = X87DoubleExtended::from_str_r(text, Round::NearestTiesToEven).ok()?;
        let is_lost = parsed.status.contains(Status::UNDERFLOW) && parsed.value.is_zero();
        (parsed.value.is_finite() && !is_lost).then_some(Self(parsed.value))
    }

    /// Returns `true` if the number is not infinite.
    #[must_use]
    pub fn is_finite(self) -> bool {
        self.0.is_finite()
    }

    /// Returns the sum without an exponent or trailing zeros, or `None` if it is not finite.
    #[must_use]
    pub fn add_to_text(self, other: Self) -> Option<String> {
        let sum = Some((self.0 + other.0).value).filter(|sum| sum.is_finite())?;
        let bits = sum.to_bits();
        // The number is `significand` times 2 to the power of `exponent`.
        let significand = bits as u64;
        let exponent = ((bits >> 64) & 0x7fff) as i32 - 16_383 - 63;
        let digits = match u32::try_from(exponent) {
            Ok(exponent) => integer_digits(significand, exponent),
            Err(_) => fraction_digits(significand, exponent.unsigned_abs()),
        };
        Some(if sum.is_negative() && digits != "0" { format!("-{digits}") } else { digits })
    }
}

/// Returns `true` if `text` has the syntax of a number. The time is limited for text of any length.
pub(crate) fn is_number(text: &[u8]) -> bool {
    text.len() < MAX_TEXT_BYTES && std::str::from_utf8(text).is_ok_and(|text| text.parse::<f64>().is_ok())
}

/// Adds 0 to a number, and converts the sum to units of its last place. Returns `None` if the text is no number, or
/// exceeds about 10^21.
pub(crate) fn to_fixed(text: &[u8]) -> Option<i128> {
    parse_fixed(&Float::parse(text)?.add_to_text(Float::ZERO)?)
}

/// Converts the text of a sum to units of its last place, or returns `None` if it is too large.
pub(crate) fn parse_fixed(sum: &str) -> Option<i128> {
    let (whole, fraction) = sum.split_once('.').unwrap_or((sum, ""));
    format!("{whole}{fraction:0<PLACES$}").parse().ok()
}

/// Prints a number of [fixed-point](to_fixed) units without trailing zeros.
pub(crate) fn print_fixed(units: i128) -> String {
    let sign = if units < 0 { "-" } else { "" };
    let digits = format!("{sign}{}.{:0PLACES$}", (units / SCALE).abs(), (units % SCALE).abs());
    digits.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Prints `significand` times 2 to the power of `exponent`.
fn integer_digits(significand: u64, mut exponent: u32) -> String {
    const BASE: u128 = 10u128.pow(18);
    let mut limbs = vec![u128::from(significand) % BASE, u128::from(significand) / BASE];
    while exponent > 0 {
        let shift = exponent.min(59);
        let mut carry = 0;
        for limb in &mut limbs {
            let shifted = (*limb << shift) + carry;
            *limb = shifted % BASE;
            carry = shifted / BASE;
        }
        limbs.extend((carry > 0).then_some(carry));
        exponent -= shift;
    }
    let mut digits = String::new();
    for limb in limbs.iter().rev() {
        let _ = write!(digits, "{limb:018}");
    }
    digits.trim_start_matches('0').to_owned()
}

/// Prints `significand` divided by 2 to the power of `shift`, rounded to the nearest, ties to even.
fn fraction_digits(significand: u64, shift: u32) -> String {
    // The product has at most 121 bits, so any larger shift also gives 0.
    let scaled = u128::from(significand) * SCALE.cast_unsigned();
    let shift = shift.min(127);
    let rounded = (scaled + (1 << (shift - 1)) - 1 + ((scaled >> shift) & 1)) >> shift;
    print_fixed(rounded.cast_signed())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from Redis 7.0 on x86-64.
    #[test]
    fn sums_match_redis() {
        let cases = [
            ("10.5", "0.1", Some("10.6")),
            ("5.0e3", "2.0E2", Some("5200")),
            ("1", "-1", Some("0")),
            ("-0", "-0", Some("0")),
            ("100", "0", Some("100")),
            ("1234.5678", "0.0001", Some("1234.56789999999999996")),
            ("+.5", "5.", Some("5.5")),
            ("1e-20", "-2e-20", Some("0")),
            ("1e30", "1", Some("1000000000000000000024696061952")),
            ("9223372036854775807", "1", Some("9223372036854775808")),
            ("-1.5", "0.25", Some("-1.25")),
            ("1e4932", "1e4932", None),
            ("1", "inf", None),
            ("1", "nan", None),
            ("1", " 1", None),
            ("1", "", None),
            ("1", "1e", None),
            ("1", "1e99999999999999999999", None),
            ("1", "1e-99999", None),
        ];
        for (one, other, expected) in cases {
            let parsed = Float::parse(one.as_bytes()).zip(Float::parse(other.as_bytes()));
            let sum = parsed.and_then(|(one, other)| one.add_to_text(other));
            assert_eq!(sum.as_deref(), expected, "{one} + {other}");
        }
    }
}
