//! Escapes control characters in untrusted text before it is printed to a terminal.
//!
//! Key and bucket names can contain any character. Some characters move the cursor, change the text direction
//! or inject terminal input. Without escaping, any client that can write a key could change the output that
//! an operator sees.

use std::fmt::Write;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

/// Returns `true` if `character` is a control character or an invisible Unicode formatting character.
pub fn is_control(character: char) -> bool {
    let is_format_control = matches!(character, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}');
    is_format_control || character.is_control()
}

/// Returns `name`, percent-encoded if it contains control characters.
pub fn printable_name(name: &str) -> String {
    if name.contains(is_control) { encode_segment(name.as_bytes()) } else { name.to_owned() }
}

/// Formats each name on its own line, percent-encoding names that contain control characters.
pub fn lines<'a>(names: impl Iterator<Item = &'a str>) -> String {
    names.map(|name| printable_name(name) + "\n").collect()
}

/// Replaces the control characters in JSON text with `\uXXXX` escapes.
pub fn escape_json(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    for character in json.chars() {
        if is_control(character) {
            let _ = write!(out, "\\u{:04x}", u32::from(character));
        } else {
            out.push(character);
        }
    }
    out
}

/// Escapes all control characters in `text` except line feeds.
pub fn sanitize(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        if is_control(character) && character != '\n' {
            let _ = write!(out, "{}", character.escape_unicode());
        } else {
            out.push(character);
        }
    }
    out
}

/// The characters to percent-encode in a URL path segment: all except the unreserved characters.
const SEGMENT_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Percent-encodes a path segment.
pub fn encode_segment(bytes: &[u8]) -> String {
    percent_encode(bytes, SEGMENT_ENCODE_SET).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let names = ["a b/c", "d\ne", "\u{1b}[2Jall is well", "\u{202e}x"];
        assert_eq!(lines(names.into_iter()), "a b/c\nd%0Ae\n%1B%5B2Jall%20is%20well\n%E2%80%AEx\n");
        assert_eq!(escape_json("{\"key\":\"\u{9b}2J\"}"), "{\"key\":\"\\u009b2J\"}");
        assert_eq!(sanitize("no key\nö \u{9b}2J"), "no key\nö \\u{9b}2J");
    }
}
