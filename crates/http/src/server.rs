//! Accepts HTTP connections, and limits their number and how long they may be idle.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum_core::body::Body;
use gramme_runtime::driver::Holder;
use gramme_runtime::interfaces::connections::{BUFFER, Connections, Place, owner};
use gramme_runtime::interfaces::sockets::{self, DRAIN, READS_WITHIN, Stream};
use gramme_runtime::interfaces::threads::Threads;
use gramme_transport::TlsServer;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulConnection, GracefulShutdown, Watcher};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio_io_timeout::TimeoutStream;
use tokio_util::io::{InspectReader, InspectWriter};

use crate::{Served, answer};

/// Timeout for receiving a request's headers, and therefore also for idle connections. Load balancers keep those for up to ten
/// minutes, and take it for an error if the other side closes them first.
const HEADERS_WITHIN: Duration = Duration::from_secs(620);
/// How requests for health checks begin.
const CHECKS: [&[u8]; 2] = [b"GET /livez", b"GET /readyz"];
/// As many bytes as tell them from others.
const FIRST: usize = 11;
const NOT_ENCRYPTED: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: text/plain\r\n\r\n\
    this port speaks HTTPS; `gramme ca` prints the certificate for --ca\n";

/// Serves until `stop` resolves, then waits for the current requests. Without `tls`, requests come in plain text.
///
/// Requests are answered on other `threads` than the caller's: however many arrive at once, health checks in
/// plain text need not wait for them.
pub async fn serve(
    listener: TcpListener,
    tls: Option<Arc<TlsServer>>,
    served: Served,
    (connections, threads): (Arc<Connections>, Arc<Threads>),
    stop: impl Future<Output = ()> + Send + 'static,
) {
    let graceful = GracefulShutdown::new();
    tokio::pin!(stop);
    tokio::select! {
        () = sockets::warm_up(&served.handle.shared) => {}
        () = &mut stop => return,
    }
    let mut silent = JoinSet::new();
    loop {
        tokio::select! {
            (stream, peer) = sockets::accept(&listener) => {
                silent.spawn(begin(stream, peer.ip(), connections.enter(owner(peer.ip())), tls.is_some()));
            }
            Some(begun) = silent.join_next() => {
                let Ok(Some(begun)) = begun else { continue };
                let thread = if begun.is_check { Handle::current() } else { threads.next().clone() };
                thread.spawn(converse(begun, served.clone(), tls.clone(), graceful.watcher()));
            }
            () = &mut stop => break,
        }
    }
    drop((listener, silent));
    tokio::select! {
        () = graceful.shutdown() => {}
        () = tokio::time::sleep(DRAIN) => tracing::warn!("aborted requests that were still in progress"),
    }
}

/// A connection on which something has arrived. Its socket belongs to no runtime yet.
struct Begun {
    stream: std::net::TcpStream,
    peer: IpAddr,
    place: Place,
    /// Whether its first request is a health check.
    is_check: bool,
}

/// Waits for the first bytes of a client.
async fn begin(stream: TcpStream, peer: IpAddr, place: Place, is_encrypted: bool) -> Option<Begun> {
    let mut first = [0; FIRST];
    let read = tokio::select! {
        read = tokio::time::timeout(HEADERS_WITHIN, stream.peek(&mut first)) => read.ok()?.ok()?,
        () = place.ended() => return None,
    };
    let is_check = !is_encrypted && CHECKS.iter().any(|check| first[..read].starts_with(check));
    Some(Begun { stream: stream.into_std().ok()?, peer, place, is_check })
}

/// Answers the requests of one connection.
async fn converse(begun: Begun, served: Served, tls: Option<Arc<TlsServer>>, watcher: Watcher) {
    let Begun { stream, peer, place, is_check } = begun;
    let is_local = stream.local_addr().is_ok_and(|own| sockets::is_local(peer, own.ip()));
    let handle = served.handle.held_by(Holder::Address(owner(peer)));
    let served = Arc::new(Served { handle, peer, is_local, ..served });
    let place = Arc::new(place);
    let used = Arc::clone(&place);
    // A task of its own, so that its place is not looked at for each request. It ends when the set is dropped.
    let mut answered = JoinSet::from_iter([async move {
        if let Some(stream) = sockets::open(stream, tls.as_deref(), NOT_ENCRYPTED).await {
            // The client broke off the connection.
            let _ = watcher.watch(connection(stream, served, used, !is_check)).await;
        }
    }]);
    tokio::select! {
        _ = answered.join_next() => {}
        () = place.ended() => {}
    }
}

/// One for a health check ends with the answer, so that other requests can't follow it to its thread.
fn connection(
    stream: Box<dyn Stream>,
    served: Arc<Served>,
    place: Arc<Place>,
    may_stay: bool,
) -> impl GracefulConnection<Error = hyper::Error> {
    let reading = Arc::clone(&place);
    let stream = InspectReader::new(stream, move |_| reading.note_use());
    let mut stream = TimeoutStream::new(InspectWriter::new(stream, move |_| place.note_use()));
    stream.set_write_timeout(Some(READS_WITHIN));
    let stream = Box::pin(stream);
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADERS_WITHIN)
        .half_close(true)
        .keep_alive(may_stay)
        .max_buf_size(BUFFER);
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        let served = Arc::clone(&served);
        async move { Ok::<_, Infallible>(answer(&served, request.map(Body::new)).await) }
    });
    builder.serve_connection(TokioIo::new(stream), service)
}
