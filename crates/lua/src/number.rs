//! Conversions between numbers and text that match C's `printf` and `strtod`, which Redis uses.

use mlua::Value;

/// The significant digits with which Lua 5.1 converts a number to a string.
pub(crate) const LUA_PRECISION: usize = 14;

/// The significant digits with which Redis writes a number in a command or a reply.
pub(crate) const REDIS_PRECISION: usize = 17;

/// Returns the value if it is a number. Luau has one number type, which `mlua` presents as two variants.
pub(crate) fn of(value: &Value) -> Option<f64> {
    match *value {
        Value::Integer(integer) => Some(integer as f64),
        Value::Number(number) => Some(number),
        _ => None,
    }
}

/// Truncates a number. Like a cast in C on x86-64, returns `i64::MIN` for NaN and for numbers that are out of range.
pub(crate) fn truncate(number: f64) -> i64 {
    if number < -(i64::MIN as f64) { number as i64 } else { i64::MIN }
}

/// Formats a number like `printf("%.*g", precision, number)`. `precision` is between 1 and 17.
pub(crate) fn format(number: f64, precision: usize) -> String {
    if !number.is_finite() {
        let sign = if number.is_sign_negative() { "-" } else { "" };
        return format!("{sign}{}", if number.is_nan() { "nan" } else { "inf" });
    }
    let integer = number as i64;
    if (integer as f64).to_bits() == number.to_bits() && integer.unsigned_abs() < 10_u64.pow(precision as u32)
    {
        return integer.to_string();
    }
    let decimals = precision - 1;
    let scientific = format!("{number:.decimals$e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((scientific.as_str(), "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if (-4..precision as i32).contains(&exponent) {
        let decimals = (decimals as i32 - exponent) as usize;
        trim_zeros(&format!("{number:.decimals$}")).to_owned()
    } else {
        format!("{}e{exponent:+03}", trim_zeros(mantissa))
    }
}

fn trim_zeros(digits: &str) -> &str {
    if digits.contains('.') { digits.trim_end_matches('0').trim_end_matches('.') } else { digits }
}

/// Parses the longest number at the start of `text`, and returns it with its length.
///
/// Accepts the same syntax as `strtod`, except for leading spaces and hexadecimal fractions.
pub(crate) fn parse_prefix(text: &[u8]) -> Option<(f64, usize)> {
    let sign_end = |at: usize| at + usize::from(matches!(text.get(at), Some(b'+' | b'-')));
    let digits_end = |at: usize| at + text[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let start = sign_end(0);
    if let [b'0', b'x' | b'X', digits @ ..] = &text[start..]
        && digits.first().is_some_and(u8::is_ascii_hexdigit)
    {
        let digits = digits.iter().map_while(|&byte| char::from(byte).to_digit(16));
        let (number, end) =
            digits.fold((0.0_f64, start + 2), |(sum, end), digit| (sum * 16.0 + f64::from(digit), end + 1));
        return Some((if text[0] == b'-' { -number } else { number }, end));
    }
    let is_next = |word: &str| {
        text.get(start..start + word.len()).is_some_and(|next| next.eq_ignore_ascii_case(word.as_bytes()))
    };
    let end = if let Some(word) = ["infinity", "inf", "nan"].into_iter().find(|word| is_next(word)) {
        start + word.len()
    } else {
        let mut end = digits_end(start);
        if text.get(end) == Some(&b'.') {
            end = digits_end(end + 1);
        }
        if matches!(text.get(end), Some(b'e' | b'E')) {
            let exponent = sign_end(end + 1);
            if digits_end(exponent) > exponent {
                end = digits_end(exponent);
            }
        }
        end
    };
    Some((std::str::from_utf8(&text[..end]).ok()?.parse().ok()?, end))
}

#[cfg(test)]
mod tests {
    use super::{format, parse_prefix};

    #[test]
    fn formatting_matches_printf() {
        let cases = [
            (0.1 + 0.2, 14, "0.3"),
            (0.1, 17, "0.10000000000000001"),
            (-0.0, 14, "-0"),
            (99_999_999_999_999.0, 14, "99999999999999"),
            (99_999_999_999_999.9, 14, "1e+14"),
            (0.0001, 14, "0.0001"),
            (0.000_015, 14, "1.5e-05"),
            (-1e100, 14, "-1e+100"),
            (f64::NEG_INFINITY, 14, "-inf"),
        ];
        for (number, precision, expected) in cases {
            assert_eq!(format(number, precision), expected);
        }
    }

    #[test]
    fn parsing_stops_after_the_longest_number() {
        assert_eq!(parse_prefix(b"-1.5e3,"), Some((-1500.0, 6)));
        assert_eq!(parse_prefix(b"2e+"), Some((2.0, 1)));
        assert_eq!(parse_prefix(b"0x1fg"), Some((31.0, 4)));
        assert_eq!(parse_prefix(b"0x"), Some((0.0, 1)));
        assert_eq!(parse_prefix(b"Infinite"), Some((f64::INFINITY, 3)));
        assert_eq!(parse_prefix(b"-."), None);
        assert_eq!(parse_prefix(b""), None);
    }
}
