//! Reads with the `wait` parameter, which wait until a key or a page changes (`docs/watches.md`).
//!
//! The coordinator does the waiting. This module handles what can happen to a request that lasts for minutes: the
//! client leaves, or the node shuts down.
//!
//! A client may close its sending side and still expect a response, so hyper does not read from a connection while a
//! request is in progress. A waiting request therefore reads from the connection itself to notice the end.

use std::collections::VecDeque;
use std::future::{pending, poll_fn};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum_core::response::Response;
use gramme_connections::sockets::Stream;
use gramme_runtime::driver::Handle;
use hyper::http::Method;
use hyper::http::request::Parts;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch::Receiver;

use crate::context::RequestContext;
use crate::error::HttpError;
use crate::params::Params;
use crate::path::Resource;
use crate::{listing, object};

/// The interval at which a waiting request marks its connection as used.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The number of bytes that a client may send behind a waiting request before that request stops waiting.
const MAX_PEEKED_BYTES: usize = 8 << 10;

/// The sources of the events that end a waiting request early. The default has none.
#[derive(Clone, Default)]
pub struct Interrupts {
    /// A channel that closes when the node begins to shut down.
    pub(crate) stop: Option<Receiver<()>>,
    pub(crate) stream: Option<SharedStream>,
}

impl Interrupts {
    async fn stopped(&self) {
        match self.stop.clone() {
            Some(mut stop) => stop.changed().await.unwrap_or(()),
            None => pending().await,
        }
    }

    async fn disconnected(&self) {
        match &self.stream {
            Some(stream) => poll_fn(|cx| stream.poll_closed(cx)).await,
            None => pending().await,
        }
    }
}

/// Returns the time in milliseconds for which a request asks to wait, or `None` if it is not a waiting read.
pub(crate) fn wait_ms(parts: &Parts, resource: &Resource) -> Result<Option<u32>, HttpError> {
    // Avoid parsing the parameters of other requests twice.
    if !parts.uri.query().is_some_and(|query| query.contains("wait="))
        || !matches!(parts.method, Method::GET | Method::HEAD)
        || !matches!(resource, Resource::Object(_) | Resource::Keys(_))
    {
        return Ok(None);
    }
    Ok(Some(Params::parse(&parts.uri)?.wait_ms).filter(|wait_ms| *wait_ms > 0))
}

/// Handles a read of a key or a page that waits for up to `wait_ms` milliseconds.
pub(crate) async fn get(
    context: &RequestContext,
    handle: &Handle,
    resource: &Resource,
    parts: &Parts,
    wait_ms: u32,
) -> Result<Response, HttpError> {
    let mut waiting = Box::pin(read(handle, resource, parts, wait_ms));
    loop {
        tokio::select! {
            response = &mut waiting => break response,
            () = context.interrupts.stopped() => return Err(HttpError::shutting_down(false)),
            // The client may have closed only its sending side.
            () = context.interrupts.disconnected() => {
                // The first read may be queued for memory, which it would receive and never release.
                drop(waiting);
                break read(handle, resource, parts, 0).await;
            }
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
        // At the connection limit, the longest-idle connection is closed.
        if let Some(activity) = &handle.connection {
            activity.record_io(0);
        }
    }
}

async fn read(
    handle: &Handle,
    resource: &Resource,
    parts: &Parts,
    wait_ms: u32,
) -> Result<Response, HttpError> {
    match resource {
        Resource::Object(name) => object::get(handle, name, parts, wait_ms).await,
        Resource::Keys(bucket) => listing::keys(handle, bucket, parts, wait_ms).await,
        _ => Err(HttpError::no_such_resource(parts.uri.path())),
    }
}

/// A client's byte stream that both hyper and a waiting request read. Both run in the same task.
#[derive(Clone)]
pub(crate) struct SharedStream(Arc<Mutex<Peekable>>);

struct Peekable {
    stream: Box<dyn Stream>,
    /// The bytes that a waiting request has read, and that hyper has not received yet.
    peeked: VecDeque<u8>,
    /// Whether a flush has followed the last attempt to write. hyper flushes only once its own buffer is empty.
    is_flushed: bool,
}

impl SharedStream {
    pub(crate) fn new(stream: Box<dyn Stream>) -> Self {
        Self(Arc::new(Mutex::new(Peekable { stream, peeked: VecDeque::new(), is_flushed: true })))
    }

    /// Returns `false` if only a part of a response may have been written.
    pub(crate) fn is_flushed(&self) -> bool {
        self.lock().is_flushed
    }

    fn lock_for_write(&self) -> MutexGuard<'_, Peekable> {
        let mut this = self.lock();
        this.is_flushed = false;
        this
    }

    /// Checks whether the client has closed the stream, or has sent so much data that a close would go unnoticed.
    fn poll_closed(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut this = self.lock();
        let mut chunk = [0; 512];
        while this.peeked.len() < MAX_PEEKED_BYTES {
            let mut buf = ReadBuf::new(&mut chunk);
            let result = ready!(Pin::new(&mut this.stream).poll_read(cx, &mut buf));
            if result.is_err() || buf.filled().is_empty() {
                break;
            }
            this.peeked.extend(buf.filled());
        }
        Poll::Ready(())
    }

    fn lock(&self) -> MutexGuard<'_, Peekable> {
        self.0.lock()
    }
}

impl AsyncRead for SharedStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut this = self.lock();
        if !this.peeked.is_empty() {
            let (front, _) = this.peeked.as_slices();
            let count = front.len().min(buf.remaining());
            buf.put_slice(&front[..count]);
            this.peeked.drain(..count);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut this.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for SharedStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.lock_for_write().stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.lock_for_write().stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.lock().stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut this = self.lock();
        ready!(Pin::new(&mut this.stream).poll_flush(cx))?;
        this.is_flushed = true;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.lock().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn check_for_closed_stream_keeps_pipelined_bytes() {
        let (mut client, server) = tokio::io::duplex(16);
        let mut stream = SharedStream::new(Box::new(server));
        client.write_all(b"GET").await.expect("a write");
        assert!(poll_fn(|cx| Poll::Ready(stream.poll_closed(cx))).await.is_pending());
        drop(client);
        assert!(poll_fn(|cx| Poll::Ready(stream.poll_closed(cx))).await.is_ready());
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await.expect("a read");
        assert_eq!(received, b"GET");
        poll_fn(|cx| stream.poll_closed(cx)).await;
    }

    #[tokio::test]
    async fn too_many_pipelined_bytes_end_the_wait() {
        let (mut client, server) = tokio::io::duplex(4 * MAX_PEEKED_BYTES);
        let stream = SharedStream::new(Box::new(server));
        client.write_all(&vec![0; 2 * MAX_PEEKED_BYTES]).await.expect("a write");
        poll_fn(|cx| stream.poll_closed(cx)).await;
        assert_eq!(stream.lock().peeked.len(), MAX_PEEKED_BYTES);
    }
}
