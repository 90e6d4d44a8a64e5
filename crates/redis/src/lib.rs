#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod args;
mod collections;
mod connection;
mod error;
mod executor;
mod handshake;
mod info;
mod keys;
mod listing;
mod plan;
mod unsupported;
mod server;
mod session;
mod strings;
mod table;

use std::sync::Arc;

use gramme_runtime::interfaces::connections::{Connections, owner};
use gramme_runtime::interfaces::sockets::{self, DRAIN};
use gramme_runtime::interfaces::threads::Threads;
use gramme_transport::TlsServer;
use tokio::net::TcpListener;
use tokio::sync::watch;

use connection::Connection;
pub use server::Server;
use session::Session;

const NOT_ENCRYPTED: &[u8] =
    b"-ERR this port speaks TLS: use rediss:// or --tls, with the certificate that `gramme ca` prints\r\n";

/// Serves until `stop` resolves, then waits for the requests under way.
pub async fn serve(
    listener: TcpListener,
    tls: Option<Arc<TlsServer>>,
    server: Arc<Server>,
    (connections, threads): (Arc<Connections>, Arc<Threads>),
    stop: impl Future<Output = ()>,
) {
    let stopping = watch::Sender::new(());
    let accepting = async {
        sockets::warm_up(&server.handle.shared).await;
        loop {
            let (stream, peer) = sockets::accept(&listener).await;
            let (Ok(own), Ok(stream)) = (stream.local_addr(), stream.into_std()) else { continue };
            let (place, session) = (connections.enter(owner(peer.ip())), Session::new(&server, peer, own));
            let (tls, stopping) = (tls.clone(), stopping.subscribe());
            threads.next().spawn(async move {
                let stream = tokio::select! {
                    stream = sockets::open(stream, tls.as_deref(), NOT_ENCRYPTED) => stream?,
                    () = place.ended() => return None,
                };
                // The client broke off the connection.
                Connection::new(session, place).converse(stream, stopping).await.ok()
            });
        }
    };
    tokio::select! {
        () = accepting => {}
        () = stop => {}
    }
    drop(listener);
    stopping.send_replace(());
    if tokio::time::timeout(DRAIN, stopping.closed()).await.is_err() {
        tracing::warn!("aborted Redis commands that were still in progress");
    }
}
