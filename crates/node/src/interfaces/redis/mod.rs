//! The Redis interface (`docs/redis.md`): any Redis client reads and writes at any node.
//!
//! A request goes three steps. The `table` of commands turns it into a `plan` without touching a key. The `executor` runs the
//! plans of all requests that have arrived together, through the same door as HTTP. The `connection` sends their replies in order.
//!
//! | part | what it does |
//! |---|---|
//! | `session`, `call` | what a connection has chosen; one request's arguments |
//! | `strings`, `keys`, `collections` | the commands about keys |
//! | `handshake`, `info` | the commands about the connection and the server |
//! | `refusals` | the reasons for commands that Gramme does not have |
//! | `listing` | commands that go through a whole database |
//! | `error` | failures, in the words on which clients act |

mod call;
mod collections;
mod connection;
mod error;
mod executor;
mod handshake;
mod info;
mod keys;
mod listing;
mod plan;
mod refusals;
mod server;
mod session;
mod strings;
mod table;

use std::sync::Arc;

use gramme_transport::TlsServer;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::interfaces::connections::{Connections, owner};
use crate::interfaces::sockets::{self, DRAIN};
use crate::interfaces::threads::Threads;
use connection::Connection;
pub(crate) use server::Server;
use session::Session;

const NOT_ENCRYPTED: &[u8] =
    b"-ERR this port speaks TLS: use rediss:// or --tls, with the certificate that `gramme ca` prints\r\n";

/// Serves until `stop` resolves, then waits for the requests under way.
pub(crate) async fn serve(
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
