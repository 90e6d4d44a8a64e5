//! The wire format of frames on a stream.
//!
//! ```text
//! u32 length of the rest | u8 kind | u8 flags = 0 | u16 method | u64 id | u32 time to live, µs | body
//! ```
//!
//! Numbers are little-endian. The length is checked before memory is allocated. The time to live is relative,
//! so clocks need not be synchronized; 0 means no limit.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use tokio::time::Instant;

use crate::settings::LARGE_FRAME_THRESHOLD_BYTES;

/// The maximum length of a frame, in bytes.
pub const MAX_FRAME_BYTES: usize = 64 << 20;

const HEADER_BYTES: usize = 1 + 1 + 2 + 8 + 4;
const ID_OFFSET: usize = 4 + 1 + 1 + 2;

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A request, or a message that needs no reply.
    Request,
    /// The reply to a request.
    Reply,
    /// A cancellation of an earlier request. From a server, it reports that the request was discarded for lack of
    /// memory, and has not been executed.
    Cancel,
    /// A liveness probe.
    Ping,
    /// The response to a ping.
    Pong,
    /// A server's request that the client send no more requests, and close the connection once it has its replies.
    GoAway,
}

impl Kind {
    const ALL: [Self; 6] = [Self::Request, Self::Reply, Self::Cancel, Self::Ping, Self::Pong, Self::GoAway];

    const fn code(self) -> u8 {
        match self {
            Self::Request => 1,
            Self::Reply => 2,
            Self::Cancel => 3,
            Self::Ping => 4,
            Self::Pong => 5,
            Self::GoAway => 6,
        }
    }
}

/// A message on a connection, consisting of header fields and a body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    pub kind: Kind,
    /// The type of the message in the body.
    pub method: u16,
    /// The request ID, which the reply echoes.
    pub id: u64,
    /// The request's time to live in microseconds, or 0 for no limit.
    pub ttl: u32,
    pub body: Bytes,
}

/// The fields of a frame other than its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    pub kind: Kind,
    pub method: u16,
    pub id: u64,
    pub ttl: u32,
}

impl FrameHeader {
    /// Creates a frame from this header and `body`.
    #[must_use]
    pub const fn with_body(self, body: Bytes) -> Frame {
        let Self { kind, method, id, ttl } = self;
        Frame { kind, method, id, ttl, body }
    }

    /// Appends the frame header to `out` with a placeholder for the frame's length. Returns the offset at
    /// which the body starts.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) -> usize {
        out.put_u32_le(0);
        out.put_u8(self.kind.code());
        out.put_u8(0);
        out.put_u16_le(self.method);
        out.put_u64_le(self.id);
        out.put_u32_le(self.ttl);
        out.len()
    }

    /// Writes the length of the frame at offset `start`, after its body has been appended.
    pub(crate) fn patch_length(&self, out: &mut [u8], start: usize) {
        // Connections reject larger bodies, so the length fits.
        let length = (out.len() - start - 4) as u32;
        out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    }
}

/// Error returned if received bytes are not a valid frame. The connection is then closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The received frame's length is above the limit or smaller than a header.
    #[error("invalid frame length: {0} bytes")]
    Length(u32),
    /// The received frame's type or flags are unknown.
    #[error("frame has unknown kind {0} or flags {1}")]
    Kind(u8, u8),
}

impl Frame {
    /// Creates a frame with an empty body, such as a ping or a cancellation.
    #[must_use]
    pub const fn control(kind: Kind, id: u64) -> Self {
        Self { kind, method: 0, id, ttl: 0, body: Bytes::new() }
    }

    /// Returns the end of the time to live that began at `start`, if this is a request that has one.
    #[must_use]
    pub fn expires_at(&self, start: Instant) -> Option<Instant> {
        (self.kind == Kind::Request && self.ttl > 0).then(|| start + Duration::from_micros(self.ttl.into()))
    }

    /// Returns the size of the encoded frame in bytes.
    #[must_use]
    pub const fn size(&self) -> usize {
        4 + HEADER_BYTES + self.body.len()
    }

    /// Returns the frame's header fields.
    #[must_use]
    pub const fn header(&self) -> FrameHeader {
        FrameHeader { kind: self.kind, method: self.method, id: self.id, ttl: self.ttl }
    }

    /// Returns the encoded frame in two parts, without copying the body.
    pub(crate) fn into_chunks(self) -> [Bytes; 2] {
        let mut header = Vec::with_capacity(4 + HEADER_BYTES);
        self.header().encode(&mut header);
        header[..4].copy_from_slice(&((self.size() - 4) as u32).to_le_bytes());
        [header.into(), self.body]
    }

    /// Appends the encoded frame to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.reserve(self.size());
        self.header().encode(out);
        out.extend_from_slice(&self.body);
        self.header().patch_length(out, start);
    }
}

/// A decoder that reassembles frames from received chunks.
#[derive(Debug)]
pub(crate) struct Decoder {
    buffer: Vec<u8>,
    max_frame_bytes: usize,
}

impl Decoder {
    /// Creates a decoder for frames of at most `max_frame_bytes`.
    pub(crate) const fn new(max_frame_bytes: usize) -> Self {
        Self { buffer: Vec::new(), max_frame_bytes }
    }

    /// Consumes received bytes and appends all completed frames to `frames`.
    ///
    /// Each body is copied, so that a retained body does not keep the whole buffer in memory. A large frame that
    /// is alone in the buffer takes over its allocation instead.
    pub(crate) fn feed(&mut self, bytes: &[u8], frames: &mut Vec<Frame>) -> Result<(), FrameError> {
        self.buffer.extend_from_slice(bytes);
        let mut rest = &self.buffer[..];
        while let Some((header, body)) = decode_frame(&mut rest, self.max_frame_bytes)? {
            if body.len() > LARGE_FRAME_THRESHOLD_BYTES && self.buffer.len() == 4 + HEADER_BYTES + body.len()
            {
                let mut whole = std::mem::take(&mut self.buffer);
                whole.shrink_to_fit();
                frames.push(header.with_body(Bytes::from(whole).slice(4 + HEADER_BYTES..)));
                return Ok(());
            }
            frames.push(header.with_body(Bytes::copy_from_slice(body)));
        }
        let used = self.buffer.len() - rest.len();
        self.buffer.drain(..used);
        Ok(())
    }

    /// Allocates memory for the rest of the partial frame, so that it is not moved as it grows.
    pub(crate) fn reserve_frame(&mut self) {
        if let Some(length) = self.buffer.first_chunk().copied().map(u32::from_le_bytes) {
            let size = 4 + self.max_frame_bytes.min(length as usize);
            self.buffer.reserve_exact(size.saturating_sub(self.buffer.len()));
        }
    }

    /// Returns the ID of the partial frame, if that part of its header has arrived.
    pub(crate) fn partial_id(&self) -> Option<u64> {
        self.buffer.get(ID_OFFSET..)?.first_chunk().copied().map(u64::from_le_bytes)
    }

    /// Returns `true` if no partial frame is buffered.
    pub(crate) fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }
}

fn decode_frame<'a>(
    rest: &mut &'a [u8],
    max_frame_bytes: usize,
) -> Result<Option<(FrameHeader, &'a [u8])>, FrameError> {
    let Some((length, after)) = rest.split_first_chunk::<4>() else { return Ok(None) };
    let length = u32::from_le_bytes(*length);
    if !(HEADER_BYTES..=max_frame_bytes).contains(&(length as usize)) {
        return Err(FrameError::Length(length));
    }
    let Some((mut frame, after)) = after.split_at_checked(length as usize) else { return Ok(None) };
    let code = frame.get_u8();
    let flags = frame.get_u8();
    let kind = Kind::ALL.into_iter().find(|kind| kind.code() == code && flags == 0);
    let kind = kind.ok_or(FrameError::Kind(code, flags))?;
    let method = frame.get_u16_le();
    let id = frame.get_u64_le();
    let ttl = frame.get_u32_le();
    *rest = after;
    Ok(Some((FrameHeader { kind, method, id, ttl }, frame)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(body: &'static [u8]) -> Frame {
        Frame { kind: Kind::Request, method: 3, id: 4, ttl: 5, body: Bytes::from_static(body) }
    }

    /// Pins the wire format of frames.
    #[test]
    fn frame_format_matches_golden_bytes() {
        let mut bytes = Vec::new();
        frame(b"hi").encode(&mut bytes);
        let golden = b"\x12\0\0\0\x01\0\x03\0\x04\0\0\0\0\0\0\0\x05\0\0\0hi";
        assert_eq!(bytes, golden);
    }

    #[test]
    fn decoder_reassembles_frames_from_any_chunk_size() {
        let mut bytes = Vec::new();
        let sent = [frame(b""), frame(b"hello"), Frame::control(Kind::Ping, 9)];
        for frame in &sent {
            frame.encode(&mut bytes);
        }
        for size in 1..bytes.len() {
            let mut decoder = Decoder::new(100);
            let mut frames = Vec::new();
            for piece in bytes.chunks(size) {
                decoder.feed(piece, &mut frames).expect("frames");
            }
            assert!(frames == sent && decoder.is_empty(), "pieces of {size}");
        }
    }

    #[test]
    fn decoder_rejects_invalid_length_or_kind_immediately() {
        let mut decoder = Decoder::new(100);
        assert_eq!(decoder.feed(&101_u32.to_le_bytes(), &mut Vec::new()), Err(FrameError::Length(101)));
        let mut decoder = Decoder::new(100);
        assert_eq!(decoder.feed(&3_u32.to_le_bytes(), &mut Vec::new()), Err(FrameError::Length(3)));
        let mut bytes = Vec::new();
        frame(b"").encode(&mut bytes);
        bytes[4] = 77;
        assert_eq!(Decoder::new(100).feed(&bytes, &mut Vec::new()), Err(FrameError::Kind(77, 0)));
    }

    #[test]
    fn large_body_is_copied_only_into_decoder() {
        let sent = Frame { body: vec![7; 100_000].into(), ..frame(b"") };
        let [header, body] = sent.clone().into_chunks();
        assert_eq!(body.as_ptr(), sent.body.as_ptr());
        let mut decoder = Decoder::new(MAX_FRAME_BYTES);
        let mut frames = Vec::new();
        decoder.feed(&header, &mut frames).expect("a header");
        decoder.reserve_frame();
        let address = decoder.buffer.as_ptr_range().end;
        for piece in body.chunks(1_200) {
            decoder.feed(piece, &mut frames).expect("a body");
        }
        assert!(frames == [sent] && decoder.is_empty());
        assert_eq!(frames[0].body.as_ptr(), address);
    }
}
