//! Accepts HTTP connections, and limits their number and how long they may be idle.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum_core::body::Body;
use gramme_connections::registry::{
    Activity, ConnectionPermit, Connections, READ_BUFFER_BYTES, client_network,
};
use gramme_connections::sockets::{self, DRAIN_TIMEOUT, WRITE_TIMEOUT};
use gramme_connections::turns;
use gramme_runtime::driver::ClientId;
use gramme_runtime::interfaces::threads::WorkerRuntimes;
use gramme_runtime::interfaces::warm_up;
use gramme_runtime::metrics::{Interface, Rejection};
use gramme_transport::raw::TlsServer;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulConnection, GracefulShutdown, Watcher};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_io_timeout::TimeoutStream;
use tokio_util::io::{InspectReader, InspectWriter};

use crate::give_up::{OpenRequest, RESPONSE_TIMEOUT, Reason};
use crate::watch::SharedStream;
use crate::{RequestContext, handle_request};

/// The timeout for receiving a request's headers, which is also the idle timeout of a connection.
///
/// Load balancers keep idle connections for up to ten minutes, and treat it as an error if the server closes
/// them first.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(620);
/// The request line prefixes that identify health checks.
const HEALTH_CHECK_PREFIXES: [&[u8]; 2] = [b"GET /livez", b"GET /readyz"];
/// The number of bytes to inspect at the start of an HTTP connection to distinguish a health check from other
/// requests.
const PEEK_BYTES: usize = 11;
/// The response to a plaintext request on a port that requires TLS.
pub(crate) const PLAINTEXT_ERROR_RESPONSE: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: text/plain\r\n\r\n\
    this port speaks HTTPS; unless tls_cert_file is set, \
    `gramme certificate show-ca` prints the certificate for --cacert\n";

/// Serves HTTP until `stop` resolves, and then waits for in-flight requests. Serves plaintext if `tls` is
/// `None`.
///
/// Requests run on `workers`, while plaintext health checks run on the caller's thread, so that load does not
/// delay them.
pub async fn serve(
    listener: TcpListener,
    tls: Option<Arc<TlsServer>>,
    mut context: RequestContext,
    (connections, workers): (Arc<Connections>, Arc<WorkerRuntimes>),
    stop: impl Future<Output = ()> + Send + 'static,
) {
    let graceful = GracefulShutdown::new();
    let stop_waiting = watch::Sender::new(());
    let abort = watch::Sender::new(());
    context.interrupts.stop = Some(stop_waiting.subscribe());
    tokio::pin!(stop);
    tokio::select! {
        () = warm_up(&context.handle.shared) => {}
        () = &mut stop => return,
    }
    let mut idle = JoinSet::new();
    loop {
        tokio::select! {
            (stream, peer) = sockets::accept(&listener) => {
                let permit = connections.admit(client_network(peer.ip()), Interface::Http);
                idle.spawn(peek_first_bytes(stream, peer.ip(), permit, tls.is_some()));
            }
            Some(accepted) = idle.join_next() => {
                let Ok(Some(accepted)) = accepted else { continue };
                let is_health_check = accepted.is_health_check;
                let watcher = graceful.watcher();
                let abort = abort.subscribe();
                let task = serve_connection(accepted, context.clone(), tls.clone(), watcher, abort);
                if is_health_check {
                    tokio::spawn(task);
                } else {
                    workers.spawn_client(task);
                }
            }
            () = &mut stop => break,
        }
    }
    drop((listener, idle, stop_waiting));
    tokio::select! {
        () = graceful.shutdown() => {}
        () = tokio::time::sleep(DRAIN_TIMEOUT) => tracing::warn!("aborted requests that were still in progress"),
    }
    abort.send_replace(());
    // Each connection drops its receiver after its last response. A stuck worker thread must not delay the shutdown.
    let _ = tokio::time::timeout(4 * RESPONSE_TIMEOUT, abort.closed()).await;
}

/// A connection that has received its first bytes. Its socket is not yet registered with a runtime.
struct AcceptedConnection {
    stream: std::net::TcpStream,
    peer: IpAddr,
    permit: ConnectionPermit,
    /// Whether the connection's first request is a health check.
    is_health_check: bool,
}

/// Waits for a client's first bytes without consuming them, and detects plaintext health checks.
async fn peek_first_bytes(
    stream: TcpStream,
    peer: IpAddr,
    permit: ConnectionPermit,
    is_encrypted: bool,
) -> Option<AcceptedConnection> {
    let mut first = [0; PEEK_BYTES];
    let read = tokio::select! {
        read = tokio::time::timeout(HEADER_READ_TIMEOUT, stream.peek(&mut first)) => read.ok()?.ok()?,
        () = permit.evicted() => return None,
    };
    let is_health_check =
        !is_encrypted && HEALTH_CHECK_PREFIXES.iter().any(|check| first[..read].starts_with(check));
    Some(AcceptedConnection { stream: stream.into_std().ok()?, peer, permit, is_health_check })
}

/// Serves the HTTP requests of one connection until it is closed, evicted or revoked, or until `abort` changes.
async fn serve_connection(
    accepted: AcceptedConnection,
    context: RequestContext,
    tls: Option<Arc<TlsServer>>,
    watcher: Watcher,
    mut abort: watch::Receiver<()>,
) {
    let AcceptedConnection { stream, peer, permit, is_health_check } = accepted;
    let is_local = stream.local_addr().is_ok_and(|own| sockets::is_local(peer, own.ip()));
    let mut handle =
        context.handle.for_client(ClientId::Address(client_network(peer))).with_interface(Interface::Http);
    handle.connection = Some(Arc::clone(permit.activity()));
    let mut context = RequestContext { handle, peer, is_local, backup_user: Arc::default(), ..context };
    let pause_signal = Arc::clone(&context.handle.shared.pause_signal);
    let opened = tokio::select! {
        opened = sockets::open(stream, tls.as_deref(), PLAINTEXT_ERROR_RESPONSE, pause_signal) => opened,
        () = permit.evicted() => None,
        _ = abort.changed() => None,
    };
    let Some(stream) = opened.map(|opened| SharedStream::new(opened.stream)) else { return };
    context.interrupts.stream = Some(stream.clone());
    let activity = Arc::clone(permit.activity());
    let open_request = Arc::new(OpenRequest::default());
    let task_stream = stream.clone();
    let task_request = Arc::clone(&open_request);
    // Use a separate task, so that eviction is not polled for each request. Dropping the set aborts the task.
    let mut task = JoinSet::from_iter([turns::client_task(async move {
        let serve =
            connection(task_stream, Arc::new(context), Arc::clone(&activity), task_request, !is_health_check);
        // An error means that the client aborted the connection.
        let ended = activity.until_revoked(std::pin::pin!(watcher.watch(serve))).await;
        ended.is_none().then_some(Reason::Revoked)
    })]);
    let reason = tokio::select! {
        ended = task.join_next() => ended.and_then(Result::ok).flatten(),
        () = permit.evicted() => match permit.activity().eviction() {
            Some(Rejection::SlowClient) => Some(Reason::SlowClient),
            _ => Some(Reason::ConnectionLimit),
        },
        _ = abort.changed() => Some(Reason::ShuttingDown),
    };
    if let Some(reason) = reason {
        task.shutdown().await;
        open_request.give_up(reason, permit.activity(), stream).await;
    }
}

/// Creates the hyper HTTP/1 connection for `stream`.
///
/// `keep_alive` is `false` for health checks, so that later requests cannot run on the health check thread.
fn connection(
    stream: SharedStream,
    context: Arc<RequestContext>,
    activity: Arc<Activity>,
    open_request: Arc<OpenRequest>,
    keep_alive: bool,
) -> impl GracefulConnection<Error = hyper::Error> {
    let read_activity = Arc::clone(&activity);
    let write_activity = Arc::clone(&activity);
    let stream = InspectReader::new(stream, move |bytes: &[u8]| read_activity.record_io(bytes.len()));
    let stream = InspectWriter::new(stream, move |bytes: &[u8]| write_activity.record_io(bytes.len()));
    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(WRITE_TIMEOUT));
    let stream = Box::pin(stream);
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .half_close(true)
        .keep_alive(keep_alive)
        .max_buf_size(READ_BUFFER_BYTES);
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        open_request.begin(&request, &activity);
        let context = Arc::clone(&context);
        let open_request = Arc::clone(&open_request);
        async move {
            let response = handle_request(&context, request.map(Body::new)).await;
            open_request.end();
            Ok::<_, Infallible>(response)
        }
    });
    builder.serve_connection(TokioIo::new(stream), service)
}
