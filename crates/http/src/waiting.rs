//! Responds to health checks while a node waits for a cluster.
//!
//! The wait can last indefinitely, and an orchestrator must not mistake it for a hung process. The node has no
//! store and no users yet, so every request other than `/livez` fails with 503.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_connections::{PauseSignal, sockets};
use gramme_transport::raw::TlsServer;
use hyper::body::Incoming;
use hyper::http::StatusCode;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};

use crate::error::{self, HttpError};
use crate::server::PLAINTEXT_ERROR_RESPONSE;

/// The maximum number of open connections. A further connection replaces the oldest one, so that idle
/// clients cannot delay a health check.
const MAX_CONNECTIONS: usize = 64;
/// The time after which a connection is closed.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the HTTP port of a node that belongs to no cluster yet, until the future is dropped. Serves plaintext if
/// `tls` is `None`.
///
/// `/livez` succeeds. All other requests, including `/readyz`, fail with 503.
pub async fn serve_while_waiting(listener: TcpListener, tls: Option<Arc<TlsServer>>) -> Infallible {
    let mut connections = JoinSet::new();
    let mut oldest_first: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        let (stream, _) = sockets::accept(&listener).await;
        // Finished connections stay in the set until they are joined here.
        while connections.try_join_next().is_some() {}
        oldest_first.retain(|connection| !connection.is_finished());
        if oldest_first.len() >= MAX_CONNECTIONS
            && let Some(oldest) = oldest_first.pop_front()
        {
            oldest.abort();
        }
        let connection = tokio::time::timeout(CONNECTION_TIMEOUT, serve_connection(stream, tls.clone()));
        oldest_first.push_back(connections.spawn(connection));
    }
}

async fn serve_connection(stream: TcpStream, tls: Option<Arc<TlsServer>>) {
    let Ok(stream) = stream.into_std() else { return };
    let pause_signal = Arc::new(PauseSignal::new(tokio::time::Instant::now()));
    let opened = sockets::open(stream, tls.as_deref(), PLAINTEXT_ERROR_RESPONSE, pause_signal).await;
    let Some(sockets::Opened { stream, .. }) = opened else { return };
    let service = service_fn(|request: hyper::Request<Incoming>| {
        let mut response = respond(&request);
        crate::render::add_common_headers(response.headers_mut());
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
    // An error means that the client aborted the connection.
    let _ = connection.await;
}

fn respond(request: &hyper::Request<Incoming>) -> Response {
    if request.uri().path() == "/livez" {
        return Response::new(Body::from("OK\n"));
    }
    let message =
        "this node belongs to no cluster yet; it is waiting for `gramme init` or a valid join token";
    HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "not-ready", message)
        .render(error::wants_text(request.headers()))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn health_check_replaces_oldest_idle_connection() -> std::io::Result<()> {
        // A running blocking task keeps the paused clock from advancing, so no connection can time out.
        tokio::time::pause();
        let (_keep_paused, done) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || done.recv_timeout(Duration::from_secs(60)));
        let started_at = tokio::time::Instant::now();
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        tokio::spawn(serve_while_waiting(listener, None));
        let mut idle = Vec::new();
        for _ in 0..MAX_CONNECTIONS {
            idle.push(TcpStream::connect(address).await?);
        }
        for (path, status) in [("/livez", "200"), ("/readyz", "503")] {
            let mut probe = TcpStream::connect(address).await?;
            let mut response = String::new();
            probe.write_all(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n").as_bytes()).await?;
            probe.read_to_string(&mut response).await?;
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
        }
        assert_eq!(idle[0].read(&mut [0]).await?, 0);
        assert_eq!(started_at.elapsed(), Duration::ZERO);
        Ok(())
    }
}
