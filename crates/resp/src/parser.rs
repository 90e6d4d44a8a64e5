//! Reads requests: arrays of bulk strings as programs send them, and lines as people type them.
//!
//! A parser that waits for a whole request needs a buffer as large as the client likes. This one consumes every byte that it is
//! given, and keeps only arguments within the limits. Errors have the texts of Redis 7, which some clients compare.

use alloc::vec::Vec;
use core::mem::take;

use bytes::Bytes;

use crate::inline;

/// The longest line, in bytes.
const LINE: usize = 64 << 10;
/// The most arguments, and the bytes of the longest one, that are read at all.
const MOST: (i64, i64) = (1 << 20, 128 << 20);
/// The same for a client that has not logged in.
const MOST_OF_STRANGERS: (i64, i64) = (10, 16 << 10);
/// The memory of an argument beside its bytes.
const OVERHEAD: usize = 2 * size_of::<Bytes>();

/// How much of a request is kept.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The longest argument, in bytes.
    pub argument: usize,
    /// The most [memory](Parser::memory) of all arguments together, in bytes.
    pub request: usize,
    /// Whether the client has yet to log in. Its requests are limited to 10 arguments of 16 KiB.
    pub is_stranger: bool,
}

/// A request that has been read to its end. Each needs exactly one reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// The command's name and its arguments. Never empty.
    Command(Vec<Bytes>),
    /// It was over [`Limits::argument`].
    LongArgument,
    /// It was over [`Limits::request`].
    Long,
    /// It was [discarded](Parser::discard).
    Discarded,
}

/// Why bytes are not a request. Nobody knows where the next one begins, so send the error and close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error("invalid multibulk length")]
    Count,
    #[error("invalid bulk length")]
    Length,
    #[error("expected '$', got '{}'", .0.escape_ascii())]
    NoBulk(u8),
    #[error("too big mbulk count string")]
    LongCount,
    #[error("too big bulk count string")]
    LongLength,
    #[error("too big inline request")]
    LongLine,
    #[error("unbalanced quotes in request")]
    Quotes,
    #[error("unauthenticated multibulk length")]
    StrangersCount,
    #[error("unauthenticated bulk length")]
    StrangersLength,
}

/// The state of one connection's input. See the crate's documentation for an example.
#[derive(Debug, Default)]
pub struct Parser {
    /// The beginning of a line, or of an argument.
    partial: Vec<u8>,
    arguments: Vec<Bytes>,
    /// The memory of `arguments`, in bytes.
    memory: usize,
    /// Arguments that have yet to end.
    missing: usize,
    /// Bytes that the present argument lacks, its line end included.
    lacking: usize,
    /// Why the present request is not kept.
    dropped: Option<Request>,
}

impl Parser {
    /// Takes bytes from `input` up to the end of the next request. `None` if all were taken, and it needs more. O(bytes).
    ///
    /// # Errors
    /// [`ProtocolError`], after which the parser must not be used.
    pub fn parse(&mut self, input: &mut &[u8], limits: Limits) -> Result<Option<Request>, ProtocolError> {
        while !input.is_empty() {
            let is_whole =
                if self.lacking > 0 { self.read_argument(input)? } else { self.read_line(input, limits)? };
            if is_whole {
                let Self { arguments, dropped, .. } = take(self);
                return Ok(Some(dropped.unwrap_or(Request::Command(arguments))));
            }
        }
        Ok(None)
    }

    /// The bytes that are allocated for the unfinished request.
    #[must_use]
    pub const fn memory(&self) -> usize {
        self.memory + self.partial.capacity()
    }

    /// Frees the arguments of the unfinished request, which will end as [`Request::Discarded`]. At most a line of 64 KiB stays.
    pub fn discard(&mut self) {
        if self.missing > 0 {
            self.drop_as(Request::Discarded);
        }
    }

    fn drop_as(&mut self, why: Request) {
        self.dropped.get_or_insert(why);
        (self.arguments, self.memory) = (Vec::new(), 0);
        if self.lacking > 0 {
            self.partial = Vec::new();
        }
    }

    /// Returns whether the request is whole.
    fn read_line(&mut self, input: &mut &[u8], limits: Limits) -> Result<bool, ProtocolError> {
        let end = input.iter().position(|byte| *byte == b'\n');
        let (piece, rest) = input.split_at(end.map_or(input.len(), |end| end + 1));
        if self.partial.len() + piece.len() > LINE {
            return Err(match self.partial.first().or(piece.first()) {
                _ if self.missing > 0 => ProtocolError::LongLength,
                Some(b'*') => ProtocolError::LongCount,
                _ => ProtocolError::LongLine,
            });
        }
        *input = rest;
        if end.is_some() && self.partial.is_empty() {
            return self.on_line(piece, limits);
        }
        self.keep(piece, LINE);
        if end.is_none() {
            return Ok(false);
        }
        let line = take(&mut self.partial);
        self.on_line(&line, limits)
    }

    fn on_line(&mut self, line: &[u8], limits: Limits) -> Result<bool, ProtocolError> {
        match (line[0], self.missing) {
            (b'*', 0) => {
                let count = number(line).filter(|count| *count <= MOST.0).ok_or(ProtocolError::Count)?;
                if limits.is_stranger && count > MOST_OF_STRANGERS.0 {
                    return Err(ProtocolError::StrangersCount);
                }
                self.missing = count.max(0) as usize;
                Ok(false)
            }
            (_, 0) => {
                self.arguments = inline::split(line).ok_or(ProtocolError::Quotes)?;
                let is_long = self.arguments.iter().any(|argument| argument.len() > limits.argument);
                self.dropped = is_long.then_some(Request::LongArgument);
                Ok(!self.arguments.is_empty())
            }
            (b'$', _) => {
                let length = number(line)
                    .filter(|length| (0..=MOST.1).contains(length))
                    .ok_or(ProtocolError::Length)?;
                if limits.is_stranger && length > MOST_OF_STRANGERS.1 {
                    return Err(ProtocolError::StrangersLength);
                }
                let length = length as usize;
                self.lacking = length + 2;
                if length > limits.argument {
                    self.drop_as(Request::LongArgument);
                } else if self.memory + length + OVERHEAD > limits.request {
                    self.drop_as(Request::Long);
                }
                Ok(false)
            }
            (other, _) => Err(ProtocolError::NoBulk(other)),
        }
    }

    /// Returns whether the request is whole.
    fn read_argument(&mut self, input: &mut &[u8]) -> Result<bool, ProtocolError> {
        let (piece, rest) = input.split_at(self.lacking.min(input.len()));
        let own = self.lacking.saturating_sub(2);
        let (bytes, end) = piece.split_at(own.min(piece.len()));
        if !b"\r\n"[2 - self.lacking.min(2)..].starts_with(end) {
            return Err(ProtocolError::Length);
        }
        (*input, self.lacking) = (rest, self.lacking - piece.len());
        if self.dropped.is_none() {
            self.keep(bytes, self.partial.len() + own);
        }
        if self.lacking > 0 {
            return Ok(false);
        }
        if self.dropped.is_none() {
            self.memory += self.partial.len() + OVERHEAD;
            self.arguments.push(take(&mut self.partial).into());
        }
        self.missing -= 1;
        Ok(self.missing == 0)
    }

    /// Appends to `partial`, whose memory doubles up to `most` bytes.
    fn keep(&mut self, bytes: &[u8], most: usize) {
        let (had, needed) = (self.partial.len(), self.partial.len() + bytes.len());
        if needed > self.partial.capacity() {
            self.partial.reserve_exact((2 * needed).min(most) - had);
        }
        self.partial.extend_from_slice(bytes);
    }
}

/// The number behind a line's first byte.
fn number(line: &[u8]) -> Option<i64> {
    core::str::from_utf8(line[1..].strip_suffix(b"\r\n")?).ok()?.parse().ok()
}
