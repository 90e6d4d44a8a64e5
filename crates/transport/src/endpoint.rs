//! A QUIC endpoint: a UDP socket that accepts and initiates connections.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use gramme_base::NodeId;
use parking_lot::Mutex;
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime};
use quinn_proto::{ConnectionIdGenerator, HashedConnectionIdGenerator};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;

use crate::client_limits::{ClientLimits, ClientPools, ConnectionLimiter};
use crate::connection::{CLOSED, Connection, EventSink, establish};
use crate::error::{BindError, ConnectError};
use crate::fault_socket::FaultSocket;
use crate::frame::MAX_FRAME_BYTES;
use crate::identity::{CredentialError, Credentials, Role, SERVER_NAME, negotiated_protocol, peer_identity};
use crate::join::{self, JoinRequest};
use crate::peer_pools::PeerPools;
use crate::runtime_pool::RuntimePool;
use crate::settings::{
    self, ADDRESS_VALIDATION_THRESHOLD, CLIENT_MEMORY_BYTES, HANDSHAKE_PERMIT_TIMEOUT, HANDSHAKE_TIMEOUT,
    MAX_CONCURRENT_HANDSHAKES, MAX_HANDSHAKES_PER_IP, MAX_INCOMING, PROTOCOL_VIOLATION, Protocol,
    bind_socket,
};

/// The maximum time that closing an endpoint waits for its connections. By then, the peers have timed out anyway.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A bound UDP socket that accepts and initiates QUIC connections under one identity.
#[derive(Clone, Debug)]
pub struct Endpoint {
    endpoint: quinn::Endpoint,
    /// The sockets of [`Self::with_new_port`] that may have connections. `None` if packets must not bypass the first socket.
    other_ports: Option<Arc<Mutex<Vec<quinn::Endpoint>>>>,
    credentials: watch::Sender<Arc<Credentials>>,
    listens: bool,
    max_client_frame: usize,
    runtimes: RuntimePool,
    /// The key from which this endpoint derives its QUIC connection IDs.
    cid_key: u64,
    /// A semaphore that limits the number of concurrent outbound handshakes.
    handshake_permits: Arc<Semaphore>,
    /// The channel that receives join requests from machines without a certificate.
    join_requests: Arc<OnceLock<mpsc::Sender<JoinRequest>>>,
    /// The limiter for the number of join requests served concurrently.
    join_limiter: ConnectionLimiter<IpAddr>,
    client_limits: ClientLimits,
    client_pools: Arc<Mutex<ClientPools>>,
    peer_pools: Arc<OnceLock<PeerPools>>,
}

impl Endpoint {
    /// Binds a QUIC endpoint to the UDP `address`.
    ///
    /// If `listen` is set, the endpoint also accepts connections, and the value is the maximum frame size
    /// that a client may send. Connection events go to the channels of `runtimes`. While a channel is full,
    /// nothing is read from its connections. Must be called within a Tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns [`BindError`] if the address is in use or the credentials are invalid.
    pub fn bind(
        address: SocketAddr,
        credentials: Arc<Credentials>,
        listen: Option<usize>,
        runtimes: impl Into<RuntimePool>,
    ) -> Result<Self, BindError> {
        Self::bind_with_faults(address, credentials, listen, runtimes.into(), None)
    }

    /// Binds an endpoint that drops all outgoing datagrams to the addresses that are currently in `blocked`, to
    /// simulate a network partition. With `None`, it is equivalent to `bind`.
    ///
    /// # Errors
    ///
    /// Returns [`BindError`] if the address is in use or the credentials are invalid.
    #[doc(hidden)]
    pub fn bind_with_faults(
        address: SocketAddr,
        credentials: Arc<Credentials>,
        listen: Option<usize>,
        runtimes: RuntimePool,
        blocked: Option<watch::Receiver<Vec<SocketAddr>>>,
    ) -> Result<Self, BindError> {
        let socket = bind_socket(address).and_then(|socket| TokioRuntime.wrap_udp_socket(socket));
        let mut socket = socket.map_err(|error| BindError::Socket { address, error })?;
        let other_ports = blocked.is_none().then(Arc::default);
        if let Some(blocked) = blocked {
            socket = Arc::new(FaultSocket { socket, blocked });
        }
        Ok(Self { other_ports, ..Self::with_socket(address, socket, credentials, listen, runtimes, None)? })
    }

    /// Binds an endpoint to `address` on a simulated network. Otherwise behaves like `bind`.
    ///
    /// # Errors
    ///
    /// Returns [`BindError`] if the credentials are invalid.
    #[cfg(feature = "sim")]
    pub fn in_memory(
        net: &crate::sim::SimNetwork,
        address: SocketAddr,
        credentials: Arc<Credentials>,
        listen: Option<usize>,
        runtimes: impl Into<RuntimePool>,
        seed: [u8; 32],
    ) -> Result<Self, BindError> {
        Self::with_socket(address, net.bind(address), credentials, listen, runtimes.into(), Some(seed))
    }

    fn with_socket(
        address: SocketAddr,
        socket: Arc<dyn AsyncUdpSocket>,
        credentials: Arc<Credentials>,
        listen: Option<usize>,
        runtimes: RuntimePool,
        seed: Option<[u8; 32]>,
    ) -> Result<Self, BindError> {
        let server = listen.map(|_| server_config(&credentials, false)).transpose()?;
        let mut config = settings::endpoint(credentials.secret());
        config.rng_seed(seed);
        let endpoint =
            quinn::Endpoint::new_with_abstract_socket(config, server, socket, Arc::new(TokioRuntime))
                .map_err(|error| BindError::Socket { address, error })?;
        let cid_key = settings::cid_key(credentials.secret());
        let credentials = watch::Sender::new(credentials);
        let max_client_frame = listen.unwrap_or(0).min(MAX_FRAME_BYTES);
        let listens = listen.is_some();
        let join_limiter = ConnectionLimiter::new();
        let client_limits = ClientLimits::new();
        let bound = Self {
            endpoint,
            other_ports: None,
            credentials,
            listens,
            max_client_frame,
            runtimes,
            cid_key,
            handshake_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_HANDSHAKES)),
            join_requests: Arc::default(),
            join_limiter,
            client_limits,
            client_pools: Arc::new(Mutex::new(ClientPools::new(CLIENT_MEMORY_BYTES))),
            peer_pools: Arc::default(),
        };
        if bound.listens {
            tokio::spawn(accept_loop(bound.clone()));
        }
        Ok(bound)
    }

    /// Returns the current credentials.
    #[must_use]
    pub fn credentials(&self) -> Arc<Credentials> {
        Arc::clone(&self.credentials.borrow())
    }

    /// Returns the current credentials, and a receiver for all later ones.
    fn watch_credentials(&self) -> (Arc<Credentials>, watch::Receiver<Arc<Credentials>>) {
        let later = self.credentials.subscribe();
        (self.credentials(), later)
    }

    /// Replaces the endpoint's credentials, for example after a certificate renewal. The identity must stay the same.
    ///
    /// Inbound connections and connections between nodes are closed if their peer's CA is no longer trusted, the latter
    /// after three seconds. They are also closed when the peer's certificate expires, so an application must replace
    /// its connections after a renewal. See [`Connection::local_not_after`].
    ///
    /// # Errors
    ///
    /// Returns [`CredentialError`] if the credentials are invalid or have a different cluster or role.
    /// Nothing is changed in that case.
    pub fn set_credentials(&self, credentials: Arc<Credentials>) -> Result<(), CredentialError> {
        let current = self.credentials();
        if (credentials.cluster(), credentials.role()) != (current.cluster(), current.role()) {
            return Err(CredentialError::Certificate(
                "is for a different cluster or role than the current certificate",
            ));
        }
        if self.listens {
            self.endpoint
                .set_server_config(Some(server_config(&credentials, self.join_requests.get().is_some())?));
        }
        self.credentials.send_replace(credentials);
        Ok(())
    }

    /// Starts accepting join requests from machines without a certificate, and sends them to `join_requests`.
    ///
    /// Only the first call has an effect.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialError`] if the credentials are invalid, which `bind` has already checked.
    pub fn accept_joins(&self, join_requests: mpsc::Sender<JoinRequest>) -> Result<(), CredentialError> {
        let config = server_config(&self.credentials(), true)?;
        if self.join_requests.set(join_requests).is_ok() {
            self.endpoint.set_server_config(Some(config));
        }
        Ok(())
    }

    /// Sets the maximum number of client connections, which is 10,000 by default. Existing connections are not
    /// affected.
    pub fn set_max_clients(&self, max: usize) {
        self.client_limits.max_connections.store(max, Ordering::Relaxed);
    }

    /// Sets the memory limit in each direction for the frames of all clients, which is 256 MiB by default. Existing
    /// connections are not affected.
    ///
    /// Received frames that wait to be handled may use half as much in addition. A lower limit also reduces the QUIC
    /// windows of client connections.
    pub fn set_client_memory(&self, bytes: usize) {
        *self.client_pools.lock() = ClientPools::new(bytes);
    }

    /// Limits the memory for the frames that are queued for all other nodes. By default, only each connection has a
    /// limit. Only the first call has an effect, and existing connections are not affected.
    ///
    /// Received frames above 64 KiB that wait to be handled may use half of it, up to 64 MiB per peer. Smaller ones may
    /// use a quarter as much in addition. Each connection can hold four more large frames outside these limits.
    pub fn set_peer_memory(&self, bytes: usize) {
        let _ = self.peer_pools.set(PeerPools::new(bytes));
    }

    /// Returns the number of client connections that were rejected because of the connection limit since the
    /// previous call.
    #[must_use]
    pub fn take_rejected_clients(&self) -> u64 {
        self.client_limits.rejected.swap(0, Ordering::Relaxed)
    }

    /// Returns the local address of the socket.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error if the address is unavailable.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// Returns an endpoint that dials from a new source port, or `None` if it cannot bind one.
    ///
    /// Attempts from one port keep a wrong entry in a NAT router alive. The port stays open while it has a connection.
    #[must_use]
    pub fn with_new_port(&self) -> Option<Self> {
        let mut other_ports = self.other_ports.as_ref()?.lock();
        let socket = bind_socket(SocketAddr::new(self.local_address().ok()?.ip(), 0)).ok()?;
        let config = settings::endpoint(self.credentials().secret());
        let endpoint = quinn::Endpoint::new(config, None, socket, Arc::new(TokioRuntime)).ok()?;
        other_ports.retain(|other| other.open_connections() > 0);
        other_ports.push(endpoint.clone());
        Some(Self { endpoint, listens: false, ..self.clone() })
    }

    /// Connects to the node at `address`.
    ///
    /// If `node` is given, the peer must have that ID; otherwise any node of the cluster is accepted. The
    /// connection is also reported as an event, before any of its frames.
    ///
    /// # Errors
    ///
    /// Returns [`ConnectError`] if no node responds or the peer has an unexpected identity.
    pub async fn connect(
        &self,
        address: SocketAddr,
        protocol: Protocol,
        node: Option<NodeId>,
    ) -> Result<Connection, ConnectError> {
        let (runtime, sink) = self.runtimes.acquire();
        // The `JoinSet` aborts the task if this future is dropped.
        let mut task = JoinSet::new();
        let endpoint = self.clone();
        let connect = async move { endpoint.connect_on_current_thread(address, protocol, node, sink).await };
        task.spawn_on(connect, &runtime);
        let ended = || ConnectError::Failed("the connection's runtime has shut down".to_owned());
        task.join_next().await.and_then(Result::ok).unwrap_or_else(|| Err(ended()))
    }

    /// Connects on the current thread, which will run the connection's tasks.
    async fn connect_on_current_thread(
        &self,
        address: SocketAddr,
        protocol: Protocol,
        node: Option<NodeId>,
        sink: EventSink,
    ) -> Result<Connection, ConnectError> {
        let failed = |error: &dyn std::fmt::Display| ConnectError::Failed(error.to_string());
        let (credentials, later) = self.watch_credentials();
        let tls = credentials.client(protocol).map_err(|error| failed(&error))?;
        let mut config = quinn::ClientConfig::new(Arc::new(tls));
        config.transport_config(settings::transport());
        let mut permit = self.handshake_permits.acquire().await.ok();
        let mut connecting =
            self.endpoint.connect_with(config, address, SERVER_NAME).map_err(|error| failed(&error))?;
        if tokio::time::timeout(HANDSHAKE_PERMIT_TIMEOUT, connecting.handshake_data()).await.is_err() {
            // The address may be dead. Waiting for it is cheap and must not block other handshakes.
            permit = None;
        }
        let connected = tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await;
        let quic = connected.map_err(|_| ConnectError::TimedOut)?.map_err(|error| failed(&error))?;
        let peer = peer_identity(&quic).map_err(|error| failed(&error))?;
        let is_expected_peer = peer.cluster == credentials.cluster()
            && match (&peer.role, node) {
                (Role::Node(found), Some(expected)) => *found == expected,
                (Role::Node(_), None) => true,
                (Role::Client(_), _) => false,
            };
        if !is_expected_peer {
            quic.close(PROTOCOL_VIOLATION, b"not who was wanted");
            let expected =
                node.map_or_else(|| "a node".to_owned(), |node| Role::Node(node).uri(credentials.cluster()));
            return Err(ConnectError::WrongPeer { expected, found: peer.role.uri(&peer.cluster) });
        }
        let pools = self.peer_pools.get().filter(|_| protocol == Protocol::Node);
        let connection = establish(quic, &credentials, peer, MAX_FRAME_BYTES, None, pools, sink).await?;
        drop(permit);
        if protocol == Protocol::Node {
            connection.close_when_untrusted(credentials, later, None);
        }
        Ok(connection)
    }

    async fn accept_join(&self, quic: quinn::Connection) -> Result<(), ConnectError> {
        let from = quic.remote_address().ip();
        let permit = self.join_limiter.try_acquire(from, join::MAX_JOINS_PER_IP, join::MAX_CONCURRENT_JOINS);
        match (self.join_requests.get(), permit) {
            (Some(join_requests), Some(_permit)) => join::serve_join(quic, join_requests.clone()).await,
            _ => {
                quic.close(PROTOCOL_VIOLATION, b"busy");
                Err(ConnectError::Failed("too many concurrent join requests".to_owned()))
            }
        }
    }

    /// Closes all connections without waiting until the peers have been notified.
    pub fn close_now(&self) {
        let other_ports = self.other_ports.as_ref().map(|others| others.lock().clone()).unwrap_or_default();
        for endpoint in other_ports.iter().chain([&self.endpoint]) {
            endpoint.close(quinn::VarInt::from_u32(0), b"going away");
        }
    }

    /// Closes all connections and waits until the peers have been notified, for at most five seconds.
    pub async fn close(&self) {
        self.close_now();
        // A closed connection lingers for three round trips, and QUIC can count a pause of the process as a round trip.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle()).await;
    }
}

fn server_config(
    credentials: &Credentials,
    accepts_joins: bool,
) -> Result<quinn::ServerConfig, CredentialError> {
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(credentials.server(accepts_joins)?));
    config
        .transport_config(settings::transport())
        .migration(false)
        .max_incoming(MAX_INCOMING)
        .incoming_buffer_size(64 << 10)
        .incoming_buffer_size_total(16 << 20);
    Ok(config)
}

async fn accept_loop(endpoint: Endpoint) {
    let in_flight = Arc::new(AtomicUsize::new(0));
    let per_ip = ConnectionLimiter::new();
    let ids = HashedConnectionIdGenerator::from_key(endpoint.cid_key);
    while let Some(incoming) = endpoint.endpoint.accept().await {
        let address = incoming.remote_address();
        if ids.validate(&incoming.orig_dst_cid()).is_ok() {
            // A late packet from a handshake that this side has abandoned.
            incoming.ignore();
            continue;
        }
        if in_flight.load(Ordering::Relaxed) >= ADDRESS_VALIDATION_THRESHOLD
            && !incoming.remote_address_validated()
        {
            // Under load, require the peer to prove that its address is not spoofed.
            if let Err(error) = incoming.retry() {
                error.into_incoming().refuse();
            }
            continue;
        }
        let Some(permit) = per_ip.try_acquire(address.ip(), MAX_HANDSHAKES_PER_IP, usize::MAX) else {
            tracing::warn!(%address, "refused a connection: too many concurrent handshakes from this address");
            incoming.refuse();
            continue;
        };
        let endpoint = endpoint.clone();
        let in_flight = Arc::clone(&in_flight);
        in_flight.fetch_add(1, Ordering::Relaxed);
        let (runtime, sink) = endpoint.runtimes.acquire();
        runtime.spawn(async move {
            if let Err(error) = accept_one(&endpoint, incoming, sink).await {
                tracing::warn!(%address, %error, "refused a connection");
            }
            drop(permit);
            in_flight.fetch_sub(1, Ordering::Relaxed);
        });
    }
}

async fn accept_one(
    endpoint: &Endpoint,
    incoming: quinn::Incoming,
    sink: EventSink,
) -> Result<(), ConnectError> {
    let failed = |error: &dyn std::fmt::Display| ConnectError::Failed(error.to_string());
    // The handshake may outlast the trust in a CA.
    let (credentials, later) = endpoint.watch_credentials();
    let accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, incoming).await;
    let quic = accepted.map_err(|_| ConnectError::TimedOut)?.map_err(|error| failed(&error))?;
    match negotiated_protocol(&quic) {
        Some(Protocol::Join) => endpoint.accept_join(quic).await,
        _ => accept_connection(endpoint, quic, credentials, later, sink).await,
    }
}

async fn accept_connection(
    endpoint: &Endpoint,
    quic: quinn::Connection,
    credentials: Arc<Credentials>,
    later: watch::Receiver<Arc<Credentials>>,
    sink: EventSink,
) -> Result<(), ConnectError> {
    let failed = |error: &dyn std::fmt::Display| ConnectError::Failed(error.to_string());
    let peer = peer_identity(&quic).map_err(|error| {
        quic.close(PROTOCOL_VIOLATION, b"bad certificate");
        failed(&error)
    })?;
    let allowed = match (peer.protocol, &peer.role) {
        (Protocol::Node, role) => matches!(role, Role::Node(_)),
        (Protocol::Client, _) => true,
        (Protocol::Join, _) => false,
    };
    if peer.cluster != credentials.cluster() || !allowed {
        quic.close(PROTOCOL_VIOLATION, b"this certificate is not valid for this protocol");
        let expected = format!("{:?} of {}", peer.protocol, credentials.cluster());
        return Err(ConnectError::WrongPeer { expected, found: peer.role.uri(&peer.cluster) });
    }
    if peer.protocol != Protocol::Client {
        let pools = endpoint.peer_pools.get();
        let connection = establish(quic, &credentials, peer, MAX_FRAME_BYTES, None, pools, sink).await?;
        connection.close_when_untrusted(credentials, later, None);
        return Ok(());
    }
    let Some(permit) = endpoint.client_limits.try_acquire_connection(peer.role.id()) else {
        quic.close(CLOSED, b"too many clients are connected to this node");
        // The rejection is counted. Logging each one would flood the log.
        return Ok(());
    };
    let pools = endpoint.client_pools.lock().clone();
    quic.set_send_window(pools.window_bytes.into());
    quic.set_receive_window(pools.window_bytes.into());
    let max_frame = endpoint.max_client_frame;
    let connection = establish(quic, &credentials, peer, max_frame, Some(&pools), None, sink).await?;
    connection.close_when_untrusted(credentials, later, Some(permit));
    Ok(())
}
