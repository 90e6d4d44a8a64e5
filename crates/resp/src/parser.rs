//! An incremental parser for RESP requests, both arrays of bulk strings and inline commands.
//!
//! A parser that waits for a complete request needs a buffer whose size the client controls. This parser
//! consumes every byte that it is given, and retains only arguments that are within the limits. Errors use
//! the texts of Redis 7, because some clients compare them.

use alloc::vec::Vec;
use core::mem::take;

use bytes::Bytes;

use crate::inline;

/// The maximum length of an inline command or header line, in bytes.
const MAX_LINE_BYTES: usize = 64 << 10;
/// The maximum argument count and argument length in bytes. Exceeding either is a protocol error.
const PROTOCOL_LIMITS: (i64, i64) = (i32::MAX as i64, 128 << 20);
/// The maximum argument count and argument length in bytes for an unauthenticated client.
const UNAUTHENTICATED_LIMITS: (i64, i64) = (10, 16 << 10);
/// The memory used by an argument in addition to its content, in bytes.
const ARGUMENT_OVERHEAD_BYTES: usize = 2 * size_of::<Bytes>();

/// Size limits for the requests that a [`Parser`] retains.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum length of one argument, in bytes.
    pub max_argument_bytes: usize,
    /// The maximum total [memory](Parser::memory) of a request's arguments, in bytes.
    pub max_request_bytes: usize,
    /// Whether the client is unauthenticated, which limits its requests to 10 arguments of 16 KiB each.
    pub is_unauthenticated: bool,
}

/// The result of parsing one complete Redis request: a command with its arguments, or the reason that the
/// request was dropped. Each request needs exactly one reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// The command name followed by its arguments. Never empty.
    Command(Vec<Bytes>),
    /// The request was dropped because an argument exceeded [`Limits::max_argument_bytes`].
    ArgumentTooLarge,
    /// The request was dropped because it exceeded [`Limits::max_request_bytes`].
    TooLarge,
    /// The Redis request was dropped on the caller's instruction while it was still being received, which
    /// freed its buffered arguments.
    Discarded,
}

/// Error returned when the input is not valid RESP.
///
/// The start of the next request is unknown, so the caller should send the error and close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error("invalid multibulk length")]
    InvalidMultibulkLength,
    #[error("invalid bulk length")]
    InvalidBulkLength,
    #[error("expected '$', got '{}'", .0.escape_ascii())]
    ExpectedBulk(u8),
    #[error("too big mbulk count string")]
    MultibulkCountTooLong,
    #[error("too big bulk count string")]
    BulkCountTooLong,
    #[error("too big inline request")]
    InlineTooLong,
    #[error("unbalanced quotes in request")]
    UnbalancedQuotes,
    #[error("unauthenticated multibulk length")]
    UnauthenticatedMultibulkLength,
    #[error("unauthenticated bulk length")]
    UnauthenticatedBulkLength,
}

/// An incremental RESP request parser for one connection. See the crate documentation for an example.
#[derive(Debug, Default)]
pub struct Parser {
    /// The bytes received so far of an incomplete line or argument.
    partial: Vec<u8>,
    arguments: Vec<Bytes>,
    /// The memory used by the arguments parsed so far for the current RESP request, in bytes.
    memory: usize,
    /// The number of arguments of the current request that are not complete yet.
    remaining_arguments: usize,
    /// The number of bytes still missing from the current argument, including its CRLF.
    remaining_bytes: usize,
    /// The reason that the current request is being dropped, if any.
    dropped: Option<Request>,
}

impl Parser {
    /// Consumes bytes from `input` up to the end of the next Redis request and returns it, or returns `None`
    /// if more input is needed.
    ///
    /// Returns `None` if all of `input` was consumed and more is needed. Takes time linear in the number of
    /// bytes.
    ///
    /// # Errors
    /// Returns [`ProtocolError`] if the input is malformed. The parser must not be used afterward.
    pub fn parse(&mut self, input: &mut &[u8], limits: Limits) -> Result<Option<Request>, ProtocolError> {
        while !input.is_empty() {
            let is_complete = if self.remaining_bytes > 0 {
                self.read_argument(input)?
            } else {
                self.read_line(input, limits)?
            };
            if is_complete {
                let Self { arguments, dropped, .. } = take(self);
                return Ok(Some(dropped.unwrap_or(Request::Command(arguments))));
            }
        }
        Ok(None)
    }

    /// Returns the number of bytes allocated for the Redis request that has been only partly received.
    #[must_use]
    pub const fn memory(&self) -> usize {
        self.memory + self.partial.capacity()
    }

    /// Frees the buffered arguments of a partly received Redis request, which is reported as discarded once
    /// the rest has arrived.
    ///
    /// At most one line of 64 KiB remains buffered.
    pub fn discard(&mut self) {
        if self.remaining_arguments > 0 {
            self.drop_as(Request::Discarded);
        }
    }

    fn drop_as(&mut self, reason: Request) {
        self.dropped.get_or_insert(reason);
        self.arguments = Vec::new();
        self.memory = 0;
        if self.remaining_bytes > 0 {
            self.partial = Vec::new();
        }
    }

    /// Consumes input up to the end of a line. Returns `true` if this completes the request.
    fn read_line(&mut self, input: &mut &[u8], limits: Limits) -> Result<bool, ProtocolError> {
        let end = input.iter().position(|byte| *byte == b'\n');
        let (chunk, rest) = input.split_at(end.map_or(input.len(), |end| end + 1));
        if self.partial.len() + chunk.len() > MAX_LINE_BYTES {
            return Err(match self.partial.first().or(chunk.first()) {
                _ if self.remaining_arguments > 0 => ProtocolError::BulkCountTooLong,
                Some(b'*') => ProtocolError::MultibulkCountTooLong,
                _ => ProtocolError::InlineTooLong,
            });
        }
        *input = rest;
        if end.is_some() && self.partial.is_empty() {
            return self.on_line(chunk, limits);
        }
        self.append_partial(chunk, MAX_LINE_BYTES);
        if end.is_none() {
            return Ok(false);
        }
        let line = take(&mut self.partial);
        self.on_line(&line, limits)
    }

    fn on_line(&mut self, line: &[u8], limits: Limits) -> Result<bool, ProtocolError> {
        match (line[0], self.remaining_arguments) {
            (b'*', 0) => {
                let count = number(line)
                    .filter(|count| *count <= PROTOCOL_LIMITS.0)
                    .ok_or(ProtocolError::InvalidMultibulkLength)?;
                if limits.is_unauthenticated && count > UNAUTHENTICATED_LIMITS.0 {
                    return Err(ProtocolError::UnauthenticatedMultibulkLength);
                }
                self.remaining_arguments = count.max(0) as usize;
                Ok(false)
            }
            (_, 0) => {
                self.arguments = inline::split(line).ok_or(ProtocolError::UnbalancedQuotes)?;
                let is_long =
                    self.arguments.iter().any(|argument| argument.len() > limits.max_argument_bytes);
                self.dropped = is_long.then_some(Request::ArgumentTooLarge);
                Ok(!self.arguments.is_empty())
            }
            (b'$', _) => {
                let length = number(line)
                    .filter(|length| (0..=PROTOCOL_LIMITS.1).contains(length))
                    .ok_or(ProtocolError::InvalidBulkLength)?;
                if limits.is_unauthenticated && length > UNAUTHENTICATED_LIMITS.1 {
                    return Err(ProtocolError::UnauthenticatedBulkLength);
                }
                let length = length as usize;
                self.remaining_bytes = length + 2;
                if length > limits.max_argument_bytes {
                    self.drop_as(Request::ArgumentTooLarge);
                } else if self.memory + length + ARGUMENT_OVERHEAD_BYTES > limits.max_request_bytes {
                    self.drop_as(Request::TooLarge);
                }
                Ok(false)
            }
            (other, _) => Err(ProtocolError::ExpectedBulk(other)),
        }
    }

    /// Consumes input up to the end of the current argument. Returns `true` if this completes the request.
    fn read_argument(&mut self, input: &mut &[u8]) -> Result<bool, ProtocolError> {
        let (chunk, rest) = input.split_at(self.remaining_bytes.min(input.len()));
        let own = self.remaining_bytes.saturating_sub(2);
        let (bytes, end) = chunk.split_at(own.min(chunk.len()));
        if !b"\r\n"[2 - self.remaining_bytes.min(2)..].starts_with(end) {
            return Err(ProtocolError::InvalidBulkLength);
        }
        *input = rest;
        self.remaining_bytes -= chunk.len();
        if self.dropped.is_none() {
            self.append_partial(bytes, self.partial.len() + own);
        }
        if self.remaining_bytes > 0 {
            return Ok(false);
        }
        if self.dropped.is_none() {
            self.memory += self.partial.len() + ARGUMENT_OVERHEAD_BYTES;
            self.arguments.push(take(&mut self.partial).into());
        }
        self.remaining_arguments -= 1;
        Ok(self.remaining_arguments == 0)
    }

    /// Appends `bytes` to the buffer for an incomplete RESP line or argument, doubling its capacity as needed
    /// up to `max_capacity`.
    fn append_partial(&mut self, bytes: &[u8], max_capacity: usize) {
        let had = self.partial.len();
        let needed = self.partial.len() + bytes.len();
        if needed > self.partial.capacity() {
            self.partial.reserve_exact((2 * needed).min(max_capacity) - had);
        }
        self.partial.extend_from_slice(bytes);
    }
}

/// Parses the array length or string length that follows the type byte in a RESP header line.
fn number(line: &[u8]) -> Option<i64> {
    core::str::from_utf8(line[1..].strip_suffix(b"\r\n")?).ok()?.parse().ok()
}
