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
use gramme_transport::TlsServer;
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
    let Some(stream) = opened else { return };
    let service = service_fn(|request: hyper::Request<Incoming>| {
        std::future::ready(Ok::<_, Infallible>(respond(&request)))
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
