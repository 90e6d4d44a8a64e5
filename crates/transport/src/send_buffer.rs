//! The send buffer of a stream. Callers append frames, and one task writes all accumulated frames together.

use std::any::Any;
use std::mem;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::client_limits::{BytePermit, ByteSemaphore};
use crate::error::SendError;
use crate::frame::{Frame, FrameHeader, Kind};
use crate::peer_pools::PeerPools;
use crate::settings::{LARGE_FRAME_THRESHOLD_BYTES, SEND_BUFFER_FRAMES};

/// A caller's value that is dropped when its frame no longer waits to be sent.
pub(crate) type SendGuard = Box<dyn Any + Send + Sync>;

/// The resources that buffered frames hold until they are written.
#[derive(Debug, Default)]
pub(crate) struct Held {
    /// The reservation in the shared memory pool.
    permit: Option<BytePermit>,
    guards: Vec<SendGuard>,
}

#[derive(Debug, Default)]
struct Buffer {
    bytes: Vec<u8>,
    frames: usize,
    held: Held,
    closed: bool,
}

impl Buffer {
    /// Removes the last frame, which begins at `start`, and returns its body, which begins at `body_at`.
    fn take_last_body(&mut self, start: usize, body_at: usize) -> Bytes {
        // Memory limits count only the body, so it takes over the allocation only if that contains little else.
        if start <= self.bytes.len() / 8 {
            let earlier = self.bytes[..start].to_vec();
            let mut bytes = mem::replace(&mut self.bytes, earlier);
            bytes.shrink_to_fit();
            return Bytes::from(bytes).slice(body_at..);
        }
        let body = Bytes::from(self.bytes.split_off(body_at));
        self.bytes.truncate(start);
        // Do not retain the memory of one large message for the lifetime of the connection.
        self.bytes.shrink_to(4 * LARGE_FRAME_THRESHOLD_BYTES);
        body
    }
}

/// The memory pool that a send buffer shares with others.
#[derive(Debug)]
enum SharedPool {
    Clients(ByteSemaphore),
    Peers(ByteSemaphore),
}

/// A bounded buffer that one task writes to a stream.
#[derive(Debug)]
pub(crate) struct SendBuffer {
    buffer: Mutex<Buffer>,
    filled: Notify,
    max_bytes: usize,
    max_frames: usize,
    /// The memory pool shared with other send buffers, if any.
    shared: Option<SharedPool>,
}

/// The size in bytes up to which a reply counts as small and is still queued until the send buffer reaches
/// twice its normal limits.
///
/// This leaves space to acknowledge a write, or to report that a large reply does not fit.
const MAX_SMALL_REPLY_BYTES: usize = 1 << 10;
/// The maximum capacity that an empty send buffer retains, in bytes.
const MAX_IDLE_CAPACITY_BYTES: usize = 1 << 20;

impl SendBuffer {
    pub(crate) fn new(max_bytes: usize, max_frames: usize, shared: Option<ByteSemaphore>) -> Self {
        Self {
            buffer: Mutex::default(),
            filled: Notify::new(),
            max_bytes,
            max_frames,
            shared: shared.map(SharedPool::Clients),
        }
    }

    /// Creates a buffer for a connection to another node, which accepts some frames even if the pool is full.
    pub(crate) fn for_peer(pools: &PeerPools) -> Self {
        let buffer = Self::new(pools.buffer_bytes, SEND_BUFFER_FRAMES, None);
        Self { shared: Some(SharedPool::Peers(pools.send_memory.clone())), ..buffer }
    }

    fn buffer(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock()
    }

    /// Returns `true` if the buffer holds at least half of its maximum number of bytes or frames.
    pub(crate) fn is_half_full(&self) -> bool {
        let buffer = self.buffer();
        buffer.bytes.len() >= self.max_bytes / 2 || buffer.frames >= self.max_frames / 2
    }

    /// Appends a frame to the stream's send buffer. If this fails, no part of the frame is sent.
    pub(crate) fn push(&self, frame: &Frame) -> Result<(), SendError> {
        self.push_with(frame.header(), &mut None, |out| out.extend_from_slice(&frame.body)).map(drop)
    }

    /// Appends a frame whose body `encode` writes directly into the send buffer, or returns the frame if it
    /// is large enough to need its own stream.
    ///
    /// If the body is larger than `LARGE_FRAME_THRESHOLD_BYTES`, the frame is removed from the buffer and
    /// returned, because it needs its own stream. `guard` is taken only if the frame stays in the buffer.
    pub(crate) fn push_with(
        &self,
        header: FrameHeader,
        guard: &mut Option<SendGuard>,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Option<Frame>, SendError> {
        let mut buffer = self.buffer();
        if buffer.closed {
            return Err(SendError::Closed);
        }
        let start = buffer.bytes.len();
        let frames = buffer.frames;
        let body_at = header.encode(&mut buffer.bytes);
        encode(&mut buffer.bytes);
        let length = buffer.bytes.len() - body_at;
        if length > LARGE_FRAME_THRESHOLD_BYTES {
            return Ok(Some(header.with_body(buffer.take_last_body(start, body_at))));
        }
        let is_small = header.kind == Kind::Reply && length <= MAX_SMALL_REPLY_BYTES;
        let times = if is_small { 2 } else { 1 };
        let is_full = buffer.bytes.len() > times * self.max_bytes || frames >= times * self.max_frames;
        // An empty buffer accepts a frame of any size.
        let acquired = match self.shared.as_ref().filter(|_| length > MAX_SMALL_REPLY_BYTES) {
            Some(SharedPool::Clients(pool)) => Some(pool.try_acquire(length)),
            Some(SharedPool::Peers(pool)) if start >= LARGE_FRAME_THRESHOLD_BYTES => {
                Some(pool.try_acquire_share(length, start))
            }
            Some(SharedPool::Peers(_)) | None => None,
        };
        if is_full && frames > 0 || matches!(acquired, Some(None)) {
            buffer.bytes.truncate(start);
            return Err(SendError::Busy);
        }
        if let Some(acquired) = acquired.flatten() {
            match &mut buffer.held.permit {
                Some(permit) => permit.merge(acquired),
                permit => *permit = Some(acquired),
            }
        }
        header.patch_length(&mut buffer.bytes, start);
        buffer.frames += 1;
        buffer.held.guards.extend(guard.take());
        drop(buffer);
        self.filled.notify_one();
        Ok(None)
    }

    /// Waits for frames and returns all buffered bytes with their resources, or `None` if the buffer is
    /// closed.
    ///
    /// The buffer reuses the allocation of `spare`.
    pub(crate) async fn take(&self, mut spare: Vec<u8>) -> Option<(Vec<u8>, Held)> {
        loop {
            {
                let mut buffer = self.buffer();
                if !buffer.bytes.is_empty() {
                    buffer.frames = 0;
                    spare.clear();
                    spare.shrink_to(MAX_IDLE_CAPACITY_BYTES);
                    mem::swap(&mut buffer.bytes, &mut spare);
                    return Some((spare, mem::take(&mut buffer.held)));
                }
                if buffer.closed {
                    return None;
                }
            }
            self.filled.notified().await;
        }
    }

    /// Closes the stream's send buffer and drops its unsent frames.
    pub(crate) fn close(&self) {
        let mut buffer = self.buffer();
        buffer.closed = true;
        buffer.bytes = Vec::new();
        let held = mem::take(&mut buffer.held);
        // A guard's destructor may use the connection.
        drop(buffer);
        drop(held);
        self.filled.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn client_buffers_share_memory_limit_and_accept_small_replies() {
        let semaphore = ByteSemaphore::new(100 << 10);
        let buffers = [(); 2].map(|()| SendBuffer::new(1 << 20, 100, Some(semaphore.clone())));
        let reply = |bytes: usize| Frame { body: vec![7; bytes].into(), ..Frame::control(Kind::Reply, 1) };
        buffers[0].push(&reply(60 << 10)).expect("one large reply fits");
        assert_eq!(buffers[1].push(&reply(60 << 10)), Err(SendError::Busy));
        buffers[1].push(&reply(MAX_SMALL_REPLY_BYTES)).expect("small replies always fit");
        let sent = buffers[0].take(Vec::new()).await.expect("a frame");
        assert_eq!(
            buffers[1].push(&reply(60 << 10)),
            Err(SendError::Busy),
            "the permit is held during the write"
        );
        drop(sent);
        buffers[1].push(&reply(60 << 10)).expect("the permit was released");
        buffers[1].close();
        buffers[0].push(&reply(60 << 10)).expect("closing releases the permit");
    }

    #[tokio::test]
    async fn guard_is_held_until_frame_is_written_or_dropped() {
        let buffer = SendBuffer::new(1 << 20, 100, None);
        let guard = Arc::new(());
        let push = || {
            let guard: SendGuard = Box::new(Arc::clone(&guard));
            buffer
                .push_with(Frame::control(Kind::Reply, 1).header(), &mut Some(guard), |_| {})
                .expect("space");
        };
        let held = || Arc::strong_count(&guard) - 1;
        push();
        let writing = buffer.take(Vec::new()).await;
        push();
        assert_eq!(held(), 2);
        drop(writing);
        assert_eq!(held(), 1);
        buffer.close();
        assert_eq!(held(), 0);
    }

    #[test]
    fn large_body_is_copied_only_after_many_buffered_bytes() {
        for (start, is_copied) in [(0, false), (100, false), (50_000, true)] {
            let bytes = [vec![1_u8; start], vec![2; 20], vec![3; 100_000]].concat();
            let address = bytes[start + 20..].as_ptr();
            let mut buffer = Buffer { bytes, ..Buffer::default() };
            let body = buffer.take_last_body(start, start + 20);
            assert!(body == vec![3_u8; 100_000] && buffer.bytes == vec![1_u8; start]);
            assert_eq!(body.as_ptr() != address, is_copied);
        }
    }
}
