//! Listening for clients that speak TCP, and greeting them.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use gramme_transport::TlsServer;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::connections::MAX_CONNECTIONS;
use crate::driver::Shared;
use crate::startup_wait::cannot_listen;

/// Timeout for the greeting of a client that encrypts.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a client that does not read its response.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The first byte of a client's greeting in TLS.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;
/// How long requests may continue after the node begins to shut down.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the first requests wait for a node that has just started. Without its peers it would refuse requests that succeed a
/// moment later.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// How often to look whether it is ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The pause after a connection could not be accepted, usually for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Binds the address of a setting.
pub fn bind(setting: &str, address: SocketAddr) -> anyhow::Result<TcpListener> {
    let listen = || {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(MAX_CONNECTIONS as u32)
    };
    listen().with_context(|| cannot_listen(setting, address))
}

/// Waits a moment for a node that has just started. Meanwhile, connections wait to be accepted.
pub async fn warm_up(shared: &Shared) {
    let started_at = tokio::time::Instant::now();
    while !shared.is_ready() && started_at.elapsed() < WARM_UP_TIMEOUT {
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
}

/// The next connection, and its client.
pub async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => return (stream, SocketAddr::new(peer.ip().to_canonical(), peer.port())),
            Err(error) => tracing::warn!(%error, "cannot accept a connection"),
        }
        tokio::time::sleep(ACCEPT_BACKOFF).await;
    }
}

/// Whether a client is on this machine. A node that listens at one address only is reached from there, too.
pub fn is_local(peer: IpAddr, own: IpAddr) -> bool {
    peer.is_loopback() || peer == own
}

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Greets a client, if connections are encrypted. One that does not encrypt is sent the `refusal`.
pub async fn open(
    stream: std::net::TcpStream,
    tls: Option<&TlsServer>,
    plaintext_error: &[u8],
) -> Option<Box<dyn Stream>> {
    let mut stream = TcpStream::from_std(stream).ok()?;
    // Without this, small responses would be delayed. An error only means that they are slower.
    let _ = stream.set_nodelay(true);
    let Some(tls) = tls else { return Some(Box::new(stream)) };
    let handshake = async {
        let mut first = [0];
        if stream.peek(&mut first).await.ok()? == 1 && first != [TLS_HANDSHAKE_BYTE] {
            let _ = stream.write_all(plaintext_error).await;
            return None;
        }
        tls.accept(stream).await.ok()
    };
    let stream = tokio::time::timeout(TLS_HANDSHAKE_TIMEOUT, handshake).await.ok()??;
    Some(Box::new(stream))
}
