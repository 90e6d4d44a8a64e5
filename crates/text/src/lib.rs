#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod transcoder;

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use crate::transcoder::Transcoder;

/// The maximum size of a file with settings or credentials. A bundle of all public root certificates has less than 1 MiB.
pub const MAX_FILE_BYTES: usize = 4 << 20;

/// The reason why input is not accepted as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    #[error("the text is longer than the limit of {max_bytes} bytes")]
    TooLong { max_bytes: usize },
    #[error("the text is not valid UTF-8 or UTF-16; save it as UTF-8")]
    InvalidEncoding,
    #[error(
        "the text contains NUL bytes, so it is binary data or UTF-16 without a byte order mark; save it as UTF-8"
    )]
    Nul,
}

impl From<TextError> for io::Error {
    fn from(error: TextError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Removes white space and byte order marks from both ends of `text`, such as the value of an environment variable.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|character: char| character.is_whitespace() || character == '\u{feff}')
}

/// Decodes input whose size is already limited, and replaces CRLF with LF.
pub fn decode(bytes: &[u8]) -> Result<String, TextError> {
    let mut utf8 = Vec::with_capacity(bytes.len());
    // `read_to_end` would bypass the buffer. Nothing after a NUL byte is needed, because that byte is an error.
    Transcoder::buffered(bytes).read_until(0, &mut utf8).expect("a slice is always readable");
    Ok(validate(utf8)?.replace("\r\n", "\n"))
}

/// Reads at most `max_bytes` of `input`, and [decodes](decode) them. Longer input is an error.
pub fn read(input: impl Read, max_bytes: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    if input.take(max_bytes as u64 + 1).read_to_end(&mut bytes)? > max_bytes {
        return Err(TextError::TooLong { max_bytes }.into());
    }
    Ok(decode(&bytes)?)
}

/// Reads and [decodes](decode) a file of at most [`MAX_FILE_BYTES`]. Indentation and line numbers are unchanged.
pub fn read_file(path: &Path) -> io::Result<String> {
    read(File::open(path)?, MAX_FILE_BYTES)
}

/// Reads a file of certificates, keys or tokens, like [`read_file`]. Every returned line is [trimmed](trim), and ends
/// with LF.
///
/// PEM parsers skip a certificate whose first line is indented, or has the byte order mark of a concatenated file.
pub fn read_credentials(path: &Path) -> io::Result<String> {
    Ok(read_file(path)?.lines().flat_map(|line| [trim(line), "\n"]).collect())
}

/// An iterator over the [trimmed](trim) lines of input of any size, including blank lines.
///
/// An item is `Err` if the input cannot be read, and `Ok(Err(_))` if only that line is invalid.
pub struct Lines<R> {
    input: BufReader<Transcoder<R>>,
    max_bytes: usize,
    /// Whether the last line was too long. Its rest may be endless, so it is skipped only when the next line is requested.
    is_inside_line: bool,
}

impl<R: Read> Lines<R> {
    /// Creates an iterator that rejects each line with more than `max_bytes` of UTF-8.
    pub fn new(input: R, max_bytes: usize) -> Self {
        Self { input: Transcoder::buffered(input), max_bytes, is_inside_line: false }
    }

    fn read_line(&mut self) -> io::Result<Option<Result<String, TextError>>> {
        if self.is_inside_line {
            self.input.skip_until(b'\n')?;
        }
        let mut line = Vec::new();
        let length = self.input.by_ref().take(self.max_bytes as u64 + 1).read_until(b'\n', &mut line)?;
        self.is_inside_line = length > self.max_bytes && !line.ends_with(b"\n");
        if self.is_inside_line {
            return Ok(Some(Err(TextError::TooLong { max_bytes: self.max_bytes })));
        }
        Ok((length > 0).then(|| Ok(trim(&validate(line)?).to_owned())))
    }
}

impl<R: Read> Iterator for Lines<R> {
    type Item = io::Result<Result<String, TextError>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read_line().transpose()
    }
}

fn validate(utf8: Vec<u8>) -> Result<String, TextError> {
    if utf8.contains(&0) {
        return Err(TextError::Nul);
    }
    String::from_utf8(utf8).map_err(|_| TextError::InvalidEncoding)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    fn lines(input: impl Read, max_bytes: usize) -> Vec<Result<String, TextError>> {
        Lines::new(input, max_bytes).collect::<io::Result<_>>().unwrap()
    }

    #[test]
    fn all_encodings_decode_to_same_text_wherever_input_is_split() {
        let marked = "\u{feff}é = 1\r\n 🦀\r\n";
        let little_endian = utf16(marked, u16::to_le_bytes);
        let big_endian = utf16(marked, u16::to_be_bytes);
        for bytes in [marked.as_bytes(), &marked.as_bytes()[3..], &little_endian[..], &big_endian[..]] {
            assert_eq!(decode(bytes).unwrap(), "é = 1\n 🦀\n");
            for split in 0..bytes.len() {
                let (first, second) = bytes.split_at(split);
                assert_eq!(lines(first.chain(second), 10), [Ok("é = 1".into()), Ok("🦀".into())]);
            }
        }
    }

    #[test]
    fn text_longer_than_buffers_is_complete() {
        let text = "€".repeat(50_000);
        assert_eq!(decode(&utf16(&format!("\u{feff}{text}"), u16::to_le_bytes)), Ok(text));
    }

    #[test]
    fn invalid_characters_are_never_replaced() {
        let lone_surrogate = b"\xff\xfe\x00\xd8a\x00";
        let truncated = b"\xff\xfea\x00b";
        for bytes in [&b"caf\xe9"[..], b"\xef\xbb", lone_surrogate, truncated] {
            assert_eq!(decode(bytes), Err(TextError::InvalidEncoding), "{bytes:?}");
        }
        assert_eq!(decode(&utf16("unmarked", u16::to_le_bytes)), Err(TextError::Nul));
    }

    #[test]
    fn invalid_line_does_not_affect_later_lines() {
        let expected = [
            Err(TextError::InvalidEncoding),
            Ok(String::new()),
            Err(TextError::TooLong { max_bytes: 4 }),
            Ok("four".into()),
            Ok("last".into()),
        ];
        assert_eq!(lines(&b"caf\xe9\n\ntoo long\nfour\nlast"[..], 4), expected);
    }

    #[test]
    fn endless_input_is_rejected() {
        let too_long = TextError::TooLong { max_bytes: 100 };
        assert_eq!(read(io::repeat(b'a'), 100).unwrap_err().downcast::<TextError>().unwrap(), too_long);
        assert_eq!(Lines::new(io::repeat(b'a'), 100).next().unwrap().unwrap(), Err(too_long));
    }
}
