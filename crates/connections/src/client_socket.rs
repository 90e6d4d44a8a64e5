//! Discards the requests that a client abandoned while the node was paused.
//!
//! The kernel accepts data for a paused process. An HTTP or Redis client that gets no response closes its
//! connection, and may write the same key through another node. If this node then resumed and ran the buffered
//! request, the old write would get the newest timestamp and undo the new one.
//!
//! Right after a pause, a socket therefore fails instead of returning data if its client has closed it.
//! This is safe, because a request without a response has an unknown outcome. At other times the data is
//! returned, because a client may close its sending side and still wait for the response.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

use crate::{PauseSignal, turns};

/// The socket of an HTTP or Redis client, whose reads fail if the client closed it during a pause.
pub(super) struct ClientSocket {
    stream: TcpStream,
    pause_signal: Arc<PauseSignal>,
    is_abandoned: bool,
}

impl ClientSocket {
    pub(super) const fn new(stream: TcpStream, pause_signal: Arc<PauseSignal>) -> Self {
        Self { stream, pause_signal, is_abandoned: false }
    }

    /// Returns `true` if the client has closed its sending side, even if unread data remains.
    fn is_read_closed(&self, cx: &mut Context<'_>) -> bool {
        let readiness = pin!(self.stream.ready(Interest::READABLE)).poll(cx);
        matches!(readiness, Poll::Ready(Ok(readiness)) if readiness.is_read_closed())
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(turns::poll_proceed(cx));
        ready!(this.stream.poll_read_ready(cx))?;
        if this.is_abandoned || this.pause_signal.is_resuming() && this.is_read_closed(cx) {
            this.is_abandoned = true;
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut this.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(turns::poll_proceed(cx));
        Pin::new(&mut self.get_mut().stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(turns::poll_proceed(cx));
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::time::Instant;

    use super::*;

    /// Sends one byte, optionally closes the client's sending side, and returns the result of the node's read.
    async fn read_after(pause: Duration, is_closed: bool) -> Result<u8, io::ErrorKind> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a listener");
        let address = listener.local_addr().expect("an address");
        let mut client = TcpStream::connect(address).await.expect("a connection");
        let (stream, _) = listener.accept().await.expect("a connection");
        client.write_u8(7).await.expect("a write");
        if is_closed {
            client.shutdown().await.expect("a shutdown");
            while !stream.ready(Interest::READABLE).await.expect("readiness").is_read_closed() {
                tokio::task::yield_now().await;
            }
        }
        let pause_signal = Arc::new(PauseSignal::new(Instant::now()));
        pause_signal.renew(Instant::now());
        tokio::time::advance(pause).await;
        let mut socket = ClientSocket::new(stream, pause_signal);
        socket.read_u8().await.map_err(|error| error.kind())
    }

    #[tokio::test(start_paused = true)]
    async fn request_is_discarded_only_if_client_left_during_pause() {
        let pause = Duration::from_secs(3);
        assert_eq!(read_after(pause, true).await, Err(io::ErrorKind::ConnectionAborted));
        assert_eq!(read_after(pause, false).await, Ok(7));
        assert_eq!(read_after(Duration::ZERO, true).await, Ok(7));
    }
}
