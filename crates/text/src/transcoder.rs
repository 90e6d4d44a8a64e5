//! A reader that converts its input to UTF-8.
//!
//! `encoding_rs_io` replaces invalid UTF-16 with U+FFFD, so an import could not tell which lines it has changed.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_8};

/// The byte that stands for an invalid sequence in the output. It never occurs in UTF-8.
const INVALID: u8 = 0xff;

/// A reader that converts UTF-8, or the encoding that a byte order mark names, to UTF-8 without the mark.
pub(crate) struct Transcoder<R> {
    input: BufReader<R>,
    /// `None` after the end of the input.
    decoder: Option<Decoder>,
}

impl<R: Read> Transcoder<R> {
    /// Creates the reader inside a buffer, which guarantees that each read has space for a whole character.
    pub(crate) fn buffered(input: R) -> BufReader<Self> {
        BufReader::new(Self { input: BufReader::new(input), decoder: Some(UTF_8.new_decoder()) })
    }
}

impl<R: Read> Read for Transcoder<R> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        // The last byte is reserved for `INVALID`.
        let space = output.len() - 1;
        while let Some(decoder) = &mut self.decoder {
            let bytes = self.input.fill_buf()?;
            let is_last = bytes.is_empty();
            let (result, read, written) =
                decoder.decode_to_utf8_without_replacement(bytes, &mut output[..space], is_last);
            self.input.consume(read);
            match result {
                DecoderResult::Malformed(..) => {
                    output[written] = INVALID;
                    return Ok(written + 1);
                }
                DecoderResult::InputEmpty if is_last => self.decoder = None,
                DecoderResult::InputEmpty | DecoderResult::OutputFull => {}
            }
            if written > 0 {
                return Ok(written);
            }
        }
        Ok(0)
    }
}
