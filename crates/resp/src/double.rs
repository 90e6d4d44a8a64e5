//! Formats floating-point numbers as Redis 7.2 does.
//!
//! Applications compare scores as strings, so the digits must match. Redis generates them with Grisu2 (Loitsch,
//! "Printing Floating-Point Numbers Quickly and Accurately with Integers", 2010). Its output always parses back to
//! the same number, but unlike that of Rust's formatter it is not always the shortest.

use alloc::format;
use alloc::string::{String, ToString};

/// The largest magnitude that is printed as a 64-bit integer.
const MAX_INTEGER: f64 = (1_u64 << 62) as f64;
/// The decimal exponent of the first of `POWERS_OF_TEN`, and the step to that of the next.
const FIRST_POWER: i32 = -348;
const POWER_STEP: i32 = 8;

/// The rounded 64-bit significands of every eighth power of ten.
#[rustfmt::skip]
const POWERS_OF_TEN: [u64; 87] = [
    0xfa8fd5a0081c0288, 0xbaaee17fa23ebf76, 0x8b16fb203055ac76, 0xcf42894a5dce35ea, 0x9a6bb0aa55653b2d,
    0xe61acf033d1a45df, 0xab70fe17c79ac6ca, 0xff77b1fcbebcdc4f, 0xbe5691ef416bd60c, 0x8dd01fad907ffc3c,
    0xd3515c2831559a83, 0x9d71ac8fada6c9b5, 0xea9c227723ee8bcb, 0xaecc49914078536d, 0x823c12795db6ce57,
    0xc21094364dfb5637, 0x9096ea6f3848984f, 0xd77485cb25823ac7, 0xa086cfcd97bf97f4, 0xef340a98172aace5,
    0xb23867fb2a35b28e, 0x84c8d4dfd2c63f3b, 0xc5dd44271ad3cdba, 0x936b9fcebb25c996, 0xdbac6c247d62a584,
    0xa3ab66580d5fdaf6, 0xf3e2f893dec3f126, 0xb5b5ada8aaff80b8, 0x87625f056c7c4a8b, 0xc9bcff6034c13053,
    0x964e858c91ba2655, 0xdff9772470297ebd, 0xa6dfbd9fb8e5b88f, 0xf8a95fcf88747d94, 0xb94470938fa89bcf,
    0x8a08f0f8bf0f156b, 0xcdb02555653131b6, 0x993fe2c6d07b7fac, 0xe45c10c42a2b3b06, 0xaa242499697392d3,
    0xfd87b5f28300ca0e, 0xbce5086492111aeb, 0x8cbccc096f5088cc, 0xd1b71758e219652c, 0x9c40000000000000,
    0xe8d4a51000000000, 0xad78ebc5ac620000, 0x813f3978f8940984, 0xc097ce7bc90715b3, 0x8f7e32ce7bea5c70,
    0xd5d238a4abe98068, 0x9f4f2726179a2245, 0xed63a231d4c4fb27, 0xb0de65388cc8ada8, 0x83c7088e1aab65db,
    0xc45d1df942711d9a, 0x924d692ca61be758, 0xda01ee641a708dea, 0xa26da3999aef774a, 0xf209787bb47d6b85,
    0xb454e4a179dd1877, 0x865b86925b9bc5c2, 0xc83553c5c8965d3d, 0x952ab45cfa97a0b3, 0xde469fbd99a05fe3,
    0xa59bc234db398c25, 0xf6c69a72a3989f5c, 0xb7dcbf5354e9bece, 0x88fcf317f22241e2, 0xcc20ce9bd35c78a5,
    0x98165af37b2153df, 0xe2a0b5dc971f303a, 0xa8d9d1535ce3b396, 0xfb9b7cd9a4a7443c, 0xbb764c4ca7a44410,
    0x8bab8eefb6409c1a, 0xd01fef10a657842c, 0x9b10a4e5e9913129, 0xe7109bfba19c0c9d, 0xac2820d9623bf429,
    0x80444b5e7aa7cf85, 0xbf21e44003acdd2d, 0x8e679c2f5e44ff8f, 0xd433179d9c8cb841, 0x9e19db92b4e31ba9,
    0xeb96bf6ebadf77d9, 0xaf87023b9bf0ee6b,
];

/// Returns the text of a number in a reply.
pub(crate) fn to_text(number: f64) -> String {
    let sign = if number.is_sign_negative() { "-" } else { "" };
    let magnitude = number.abs();
    if number.is_nan() {
        return "nan".to_string();
    } else if number.is_infinite() {
        return format!("{sign}inf");
    } else if magnitude <= MAX_INTEGER && (magnitude as u64 as f64).to_bits() == magnitude.to_bits() {
        return format!("{sign}{}", magnitude as u64);
    }
    let (digits, scale) = grisu2(magnitude);
    let digits = digits.to_string();
    let places = scale.unsigned_abs() as usize;
    let exponent = scale + digits.len() as i32 - 1;
    if (0..8).contains(&scale) {
        format!("{sign}{digits}{}", "0".repeat(places))
    } else if scale < 0 && (scale > -7 || exponent.abs() < 4) {
        let padded = format!("{digits:0>width$}", width = places + 1);
        let (whole, fraction) = padded.split_at(padded.len() - places);
        format!("{sign}{whole}.{fraction}")
    } else {
        let (first, rest) = digits.split_at(1);
        format!("{sign}{first}{}{rest}e{exponent:+}", if rest.is_empty() { "" } else { "." })
    }
}

/// Converts a positive finite number to decimal digits, and the power of ten by which to multiply them.
fn grisu2(number: f64) -> (u128, i32) {
    const HIDDEN_BIT: u64 = 1 << 52;
    let fraction = number.to_bits() % HIDDEN_BIT;
    let biased = (number.to_bits() / HIDDEN_BIT) as i32;
    let significand = if biased == 0 { fraction } else { fraction + HIDDEN_BIT };
    let zeros = significand.leading_zeros();
    let normalized = significand << zeros;
    let exponent = biased.max(1) - 1_075 - zeros as i32;
    // Choose a power of ten after whose multiplication 32 to 60 bits follow the binary point.
    let fraction_bits =
        |index: i32| -(exponent + (((FIRST_POWER + index * POWER_STEP) * 1_741_647) >> 19) + 1);
    let mut index =
        ((f64::from(-exponent - 87) * core::f64::consts::LOG10_2) as i32 - FIRST_POWER) / POWER_STEP;
    while !(32..=60).contains(&fraction_bits(index)) {
        index += if fraction_bits(index) > 60 { 1 } else { -1 };
    }
    let scaled =
        |value: u64| (u128::from(value) * u128::from(POWERS_OF_TEN[index as usize]) + (1 << 63)) >> 64;
    // All numbers between the bounds parse to `number`.
    let gap = 1_u64 << (zeros - 1);
    let upper = scaled(normalized + gap) - 1;
    let lower = scaled(normalized - if significand == HIDDEN_BIT { gap / 2 } else { gap }) + 1;
    let mut rest = upper;
    let mut width = upper - lower;
    let mut distance = upper - scaled(normalized);
    // Take digits of the upper bound until the remainder is within the bounds.
    let mut digits = 0_u128;
    let mut place = 9_i32;
    let mut unit = 1_000_000_000_u128 << fraction_bits(index);
    loop {
        digits = digits * 10 + rest / unit;
        rest %= unit;
        if rest < width || rest == width && place >= 0 {
            break;
        }
        if place > 0 {
            unit /= 10;
        } else {
            rest *= 10;
            width *= 10;
            distance *= 10;
        }
        place -= 1;
    }
    // Move the last digit toward the number.
    while rest < distance && width - rest >= unit && 2 * rest + unit < 2 * distance {
        digits -= 1;
        rest += unit;
    }
    (digits, place - FIRST_POWER - index * POWER_STEP)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from Valkey, which formats numbers as Redis 7.2 does.
    #[test]
    fn texts_match_redis() {
        let texts = "0 -0 inf -inf 0.1 -2.5 1e-7 1.5e-7 0.000001 1.234567e-5 0.001234 1234567.125 1.234567123456789e+6 \
            1000000000000000000 4.7e+18 12345678901234567000 1e+21 1e-310 5e-324 1.7976931348623157e+308";
        for text in texts.split(' ') {
            assert_eq!(to_text(text.parse().expect("a number")), text);
        }
        assert_eq!(to_text(1e23), "99999999999999990000000");
    }
}
