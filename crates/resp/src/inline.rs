//! Parses inline commands, which are single lines of words as sent by telnet users and health checks.

use alloc::vec::Vec;

use bytes::Bytes;

/// Splits a Redis inline command, which is one line of plain text, into its arguments, decoding quoted
/// strings. Returns `None` if a quote is unclosed or is not followed by whitespace after it closes.
pub(crate) fn split(line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii();
    while !rest.is_empty() {
        words.push(word(&mut rest)?.into());
        rest = rest.trim_ascii_start();
    }
    Some(words)
}

fn word(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let mut word = Vec::new();
    while let Some(&byte) = rest.split_off_first().filter(|byte| !byte.is_ascii_whitespace()) {
        if byte == b'"' || byte == b'\'' {
            while rest.first() != Some(&byte) {
                word.push(quoted(rest, byte)?);
            }
            *rest = &rest[1..];
            return rest.first().is_none_or(u8::is_ascii_whitespace).then_some(word);
        }
        word.push(byte);
    }
    Some(word)
}

/// Consumes the next byte of a quoted string, decoding escape sequences.
fn quoted(rest: &mut &[u8], quote: u8) -> Option<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16).map(|digit| digit as u8);
    let (byte, length) = match (quote, *rest) {
        (b'"', &[b'\\', b'x', high, low, ..]) if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
            (digit(high)? << 4 | digit(low)?, 4)
        }
        (b'"', &[b'\\', letter, ..]) => {
            (b"nrtba".iter().position(|known| *known == letter).map_or(letter, |at| b"\n\r\t\x08\x07"[at]), 2)
        }
        (_, [b'\\', b'\'', ..]) => (b'\'', 2),
        _ => (*rest.first()?, 1),
    };
    *rest = &rest[length..];
    Some(byte)
}
