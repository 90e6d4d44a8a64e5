//! Displays untrusted bytes.
//!
//! Escaping HTML is not enough: control characters can hide or reorder text, names need not be UTF-8, and a value can
//! have megabytes. Bytes that are not printable are therefore written as `\xNN`. Links and forms use the same notation,
//! because browsers submit only text, and change the line breaks in it. Any name can thus be copied into a form.

use std::fmt::Write;

use gramme_admin::sanitize::is_control;
use maud::{Markup, html};
use serde::de::IgnoredAny;

use super::page::format_bytes;

/// The number of bytes that are shown of a field, a member or a header.
const MAX_CELL_BYTES: usize = 512;
/// The number of bytes that are shown of a value that is not text.
const MAX_BINARY_BYTES: usize = 512;
const HEX_LINE_BYTES: usize = 16;

/// Converts a name to printable text, from which [`unescape`] restores it.
pub(super) fn escape(bytes: &[u8]) -> String {
    escape_except(bytes, &[])
}

fn escape_except(bytes: &[u8], allowed: &[char]) -> String {
    let mut out = String::new();
    let push_escaped = |out: &mut String, bytes: &[u8]| {
        for byte in bytes {
            let _ = write!(out, "\\x{byte:02x}");
        }
    };
    for chunk in bytes.utf8_chunks() {
        let text = chunk.valid();
        for (at, character) in text.char_indices() {
            let is_printable = !is_control(character)
                || allowed.contains(&character)
                || is_joiner(character) && text[..at].ends_with(can_be_joined);
            if !is_printable || text[at..].starts_with("\\x") {
                push_escaped(&mut out, &text.as_bytes()[at..at + character.len_utf8()]);
            } else {
                out.push(character);
            }
        }
        push_escaped(&mut out, chunk.invalid());
    }
    out
}

/// Returns `true` for the zero-width non-joiner and joiner, which are part of the spelling of Persian words and of emoji.
const fn is_joiner(character: char) -> bool {
    matches!(character, '\u{200c}' | '\u{200d}')
}

/// Returns `true` if a joiner after `character` can be visible. Otherwise it would only make two names look the same.
fn can_be_joined(character: char) -> bool {
    !character.is_ascii() && !is_control(character)
}

/// Replaces each `\xNN` with its byte. Any other backslash stands for itself.
pub(super) fn unescape(mut text: &[u8]) -> Vec<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let mut out = Vec::new();
    while let [first, rest @ ..] = text {
        if let [b'\\', b'x', high, low, after @ ..] = text
            && let Some((high, low)) = digit(*high).zip(digit(*low))
        {
            out.push((high * 16 + low) as u8);
            text = after;
        } else {
            out.push(*first);
            text = rest;
        }
    }
    out
}

/// Renders a whole name. The element keeps right-to-left letters from reordering the text around it.
pub(super) fn name(bytes: &[u8]) -> Markup {
    html! { bdi { (escape(bytes)) } }
}

/// Renders the start of a string that can be long.
pub(super) fn clipped(bytes: &[u8]) -> Markup {
    let shown = head(bytes, MAX_CELL_BYTES);
    html! { (name(shown)) @if shown.len() < bytes.len() { small { "… (" (format_bytes(bytes.len() as u64)) ")" } } }
}

/// Returns at most `limit` bytes from the start of `bytes`, without splitting a UTF-8 character.
fn head(bytes: &[u8], limit: usize) -> &[u8] {
    let is_boundary = |at: &usize| bytes.get(*at).is_none_or(|byte| byte & 0xc0 != 0x80);
    let end = (limit.saturating_sub(3)..=limit).rfind(is_boundary).unwrap_or(limit);
    &bytes[..end.min(bytes.len())]
}

/// Renders at most `limit` bytes of a value as JSON, text or hexadecimal numbers. The format depends only on the bytes,
/// because Redis values have no content type.
pub(super) fn value(bytes: &[u8], limit: usize) -> Markup {
    let start = head(bytes, limit);
    let text = std::str::from_utf8(start).ok().filter(|text| !text.contains('\0'));
    let shown = if text.is_some() { start } else { &bytes[..bytes.len().min(MAX_BINARY_BYTES)] };
    html! {
        @if let Some(text) = text {
            @let json = indent_json(text, limit).filter(|_| shown.len() == bytes.len());
            // Browsers drop a line break that directly follows `<pre>`.
            pre.value tabindex="0" { code { (escape_except(json.as_deref().unwrap_or(text).as_bytes(), &['\n', '\t'])) } }
        } @else {
            pre.value tabindex="0" { code { (hex_dump(shown)) } }
        }
        @if shown.len() < bytes.len() { p.hint { "Only the first " (format_bytes(shown.len() as u64)) " are shown." } }
    }
}

fn hex_dump(bytes: &[u8]) -> String {
    let line = |bytes: &[u8]| {
        let numbers: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let letter = |byte: &u8| if byte.is_ascii_graphic() { char::from(*byte) } else { '.' };
        let letters: String = bytes.iter().map(letter).collect();
        format!("{:width$} {letters}", numbers.join(" "), width = 3 * HEX_LINE_BYTES)
    };
    bytes.chunks(HEX_LINE_BYTES).map(line).collect::<Vec<_>>().join("\n")
}

/// Indents a JSON object or array. Returns `None` for other text, or if the result would exceed `limit` bytes.
///
/// Only whitespace changes. Parsing and printing would round large numbers, sort the fields and drop repeated ones.
fn indent_json(json: &str, limit: usize) -> Option<String> {
    if !json.starts_with(['{', '[']) || serde_json::from_str::<IgnoredAny>(json).is_err() {
        return None;
    }
    let mut out = String::new();
    let mut depth = 0_usize;
    let mut is_string = false;
    let mut is_escaped = false;
    let new_line = |depth: usize| format!("\n{}", "  ".repeat(depth));
    for character in json.chars() {
        match character {
            _ if is_string => {
                is_string = is_escaped || character != '"';
                is_escaped = !is_escaped && character == '\\';
                out.push(character);
            }
            '{' | '[' | ',' => {
                depth += usize::from(character != ',');
                out.push(character);
                out += &new_line(depth);
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                out.truncate(out.trim_end().len());
                if !out.ends_with(['{', '[']) {
                    out += &new_line(depth);
                }
                out.push(character);
            }
            ':' => out += ": ",
            ' ' | '\t' | '\r' | '\n' => {}
            _ => {
                is_string = character == '"';
                out.push(character);
            }
        }
        if out.len() > limit {
            return None;
        }
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_names_are_printable_and_round_trip() {
        assert_eq!(escape("App\\Job ö\n\u{202e}".as_bytes()), r"App\Job ö\x0a\xe2\x80\xae");
        let alphabet = [b'\\', b'x', b'4', b'\n', 0xc2, 0x9b];
        for number in 0..alphabet.len().pow(5) {
            let name = [0, 1, 2, 3, 4].map(|at| alphabet[number / alphabet.len().pow(at) % alphabet.len()]);
            let text = escape(&name);
            assert!(!text.contains(is_control), "{text}");
            assert_eq!(unescape(text.as_bytes()), name, "{text}");
        }
    }

    #[test]
    fn joiners_are_escaped_only_if_they_join_nothing() {
        for text in ["می\u{200c}خواهم", "👩\u{200d}💻"] {
            assert_eq!(escape(text.as_bytes()), text);
        }
        assert_eq!(escape("ad\u{200d}min".as_bytes()), r"ad\xe2\x80\x8dmin");
    }

    #[test]
    fn indented_json_keeps_numbers_order_and_strings() {
        let indented = indent_json(r#"{"b":12345678901234567890123, "a":["\\","\",{"],"c":{ }}"#, 1_000);
        let expected = r#"{|  "b": 12345678901234567890123,|  "a": [|    "\\",|    "\",{"|  ],|  "c": {}|}"#;
        assert_eq!(indented, Some(expected.replace('|', "\n")));
        assert_eq!(indent_json("{not json}", 1_000), None);
    }

    #[test]
    fn rendered_values_are_bounded() {
        let nested = "[".repeat(400) + &"]".repeat(400);
        for bytes in [vec![b'"'; 1 << 20], vec![0xff; 1 << 20], "€".repeat(1 << 18).into(), nested.into()] {
            assert!(value(&bytes, 1_000).into_string().len() < 7_000);
            assert!(clipped(&bytes).into_string().len() < 4_000);
        }
        assert!(value("€€".as_bytes(), 4).into_string().contains("<code>€</code>"));
    }
}
