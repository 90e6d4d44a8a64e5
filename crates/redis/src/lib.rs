#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod clients;
mod cluster;
mod command_stats;
mod connection;
mod database;
mod derive;
mod diagnostics;
mod error;
mod executor;
mod failover;
mod handshake;
mod info;
mod keyspace;
mod listing;
mod locks;
mod memory;
mod operation;
mod plan;
mod pubsub;
mod recent_writes;
mod scripts;
mod sentinel;
mod server;
mod session;
mod table;
mod topology;
mod transaction;
mod unit;
mod watch;

use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use gramme_connections::registry::{Connections, client_network};
use gramme_connections::sockets::{self, DRAIN_TIMEOUT, Opened};
use gramme_runtime::interfaces::threads::WorkerRuntimes;
use gramme_runtime::interfaces::warm_up;
use gramme_runtime::metrics::Interface;
use gramme_runtime::node_info::NodeInfo;
use gramme_transport::raw::TlsServer;
use tokio::net::TcpListener;
use tokio::time::Interval;

use clients::Registration;
use connection::Connection;
use failover::Monitor;
pub use server::Server;
use session::Session;
use topology::ServerName;

const PLAINTEXT_ERROR_REPLY: &[u8] =
    b"-ERR this port speaks TLS: use rediss:// or --tls; unless tls_cert_file is set, \
      `gramme certificate show-ca` prints the CA certificate\r\n";

/// Serves the Redis protocol until `stop` resolves, and then waits for in-flight commands.
///
/// While the node cannot serve any database, its port is closed. `address` is the address of `listener`.
pub async fn serve(
    listener: TcpListener,
    address: SocketAddr,
    tls: Option<Arc<TlsServer>>,
    server: Arc<Server>,
    (connections, workers): (Arc<Connections>, Arc<WorkerRuntimes>),
    stop: impl Future<Output = ()>,
) {
    let stopping = tokio::sync::watch::Sender::new(());
    let broker = Arc::clone(&server.handle.shared.pubsub);
    let mut stopped = stopping.subscribe();
    let measuring = info::measure_command_rate(Arc::clone(&server));
    workers.spawn_client(async move {
        tokio::select! {
            () = broker.run() => {}
            () = measuring => {}
            _ = stopped.changed() => {}
        }
    });
    let port =
        Port { address, tls, server, connections, workers, closing: tokio::sync::watch::Sender::new(()) };
    tokio::select! {
        () = port.run(listener) => {}
        () = stop => {}
    }
    stopping.send_replace(());
    port.closing.send_replace(());
    if tokio::time::timeout(DRAIN_TIMEOUT, port.closing.closed()).await.is_err() {
        tracing::warn!("aborted Redis commands that were still in progress");
    }
}

/// A node's Redis port.
struct Port {
    address: SocketAddr,
    tls: Option<Arc<TlsServer>>,
    server: Arc<Server>,
    connections: Arc<Connections>,
    workers: Arc<WorkerRuntimes>,
    /// The signal for the open connections to close after their current commands.
    closing: tokio::sync::watch::Sender<()>,
}

impl Port {
    /// Accepts connections whenever the node can serve them. Never completes.
    async fn run(&self, mut listener: TcpListener) {
        let shared = &self.server.handle.shared;
        warm_up(shared).await;
        let mut monitor = Monitor::default();
        let mut timer = gramme_runtime::clock::interval(failover::POLL_INTERVAL);
        loop {
            tokio::select! {
                () = self.accept(&listener) => {}
                () = self.wait_until(false, &mut monitor, &mut timer) => {}
            }
            drop(listener);
            self.closing.send_replace(());
            if monitor.is_departing() {
                tracing::info!("closed the Redis port, because this node is about to be removed");
            } else {
                shared.is_redis_port_closed.store(true, Ordering::Relaxed);
                tracing::error!(
                    "closed the Redis port, so that clients use other nodes: this node cannot serve any database. It \
                     opens the port again when it reaches enough members; `gramme status` shows which are unreachable"
                );
            }
            listener = loop {
                self.wait_until(true, &mut monitor, &mut timer).await;
                match sockets::bind("redis_addr", self.address) {
                    Ok(listener) => break listener,
                    Err(error) => tracing::error!("{error:#}; trying again"),
                }
                tokio::time::sleep(failover::REBIND_INTERVAL).await;
            };
            shared.is_redis_port_closed.store(false, Ordering::Relaxed);
            tracing::info!("opened the Redis port again");
        }
    }

    /// Announces the failures of other members until the port should be open, or closed if `is_open` is not set.
    async fn wait_until(&self, is_open: bool, monitor: &mut Monitor, timer: &mut Interval) {
        loop {
            timer.tick().await;
            if let Some(failed) = monitor.poll(topology::usable_routes(&self.server)) {
                self.server.failovers.send_replace(NodeInfo::from_metadata(failed.metadata));
            }
            if monitor.should_be_open() == is_open {
                return;
            }
        }
    }

    /// Starts a task for each new connection. Never completes.
    async fn accept(&self, listener: &TcpListener) {
        loop {
            let (stream, peer) = sockets::accept(listener).await;
            let (Ok(local_addr), Ok(stream)) = (stream.local_addr(), stream.into_std()) else { continue };
            let local_addr = SocketAddr::new(local_addr.ip().to_canonical(), local_addr.port());
            let permit = self.connections.admit(client_network(peer.ip()), Interface::Redis);
            let mut session = Session::new(&self.server, peer, local_addr);
            session.registration =
                Some(Registration::new(&session, stream.as_raw_fd(), Arc::clone(permit.activity())));
            let tls = self.tls.clone();
            let closing = self.closing.subscribe();
            let pause_signal = Arc::clone(&self.server.handle.shared.pause_signal);
            self.workers.spawn_client(async move {
                let open = sockets::open(stream, tls.as_deref(), PLAINTEXT_ERROR_REPLY, pause_signal);
                let Opened { stream, server_name } = tokio::select! {
                    opened = open => opened?,
                    () = permit.evicted() => return None,
                };
                session.server_name = server_name.zip(tls).map(|(host, tls)| ServerName { host, tls });
                // An error means that the client aborted the connection.
                let activity = Arc::clone(permit.activity());
                activity
                    .until_revoked(pin!(Connection::new(session, permit).serve(stream, closing)))
                    .await?
                    .ok()
            });
        }
    }
}
