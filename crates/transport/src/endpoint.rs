//! An endpoint: a socket that accepts and dials links.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use gramme_ring::NodeId;
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime};
use quinn_proto::{ConnectionIdGenerator, HashedConnectionIdGenerator};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use crate::client_limits::Clients;
use crate::join::{self, Newcomer};
use crate::error::{BindError, ConnectError};
use crate::fault_socket::Firewall;
use crate::frame::MAX_FRAME;
use crate::runtime_pool::Homes;
use crate::identity::{CredentialError, Credentials, peer_of, protocol_of};
use crate::connection::{CLOSED, Link, Observer, Side, establish};
use crate::ip_limit::PerAddress;
use crate::pki::since_1970;
use crate::role::{Role, SERVER_NAME};
use crate::settings::{
    self, DIALS, HANDSHAKE, MAX_INCOMING, MAX_OF_ADDRESS, Protocol, RETRY_FROM, UNANSWERED, VIOLATION,
    bind_socket,
};

/// A bound socket with one identity.
#[derive(Clone, Debug)]
pub struct Endpoint {
    endpoint: quinn::Endpoint,
    firewall: Arc<Firewall>,
    credentials: Arc<RwLock<Arc<Credentials>>>,
    listens: bool,
    max_client_frame: usize,
    homes: Homes,
    /// The key of this endpoint's connection ids.
    ids_key: u64,
    /// Limits the handshakes that are begun at the same time.
    dials: Arc<Semaphore>,
    /// Where questions of machines without a certificate go.
    door: Arc<OnceLock<mpsc::Sender<Newcomer>>>,
    /// Limits how many of them are served at the same time.
    newcomers: Arc<Semaphore>,
    newcomers_of: Arc<PerAddress>,
    clients: Clients,
}

impl Endpoint {
    /// Binds `address`. If `listen` is set, links are accepted too; it is the size of the largest frame that a client may
    /// send. Events of the links go to `homes`. While such a queue is full, nothing is read from its links. Must be called in
    /// a tokio runtime.
    ///
    /// # Errors
    /// [`BindError`] if the address is in use or the credentials are invalid.
    pub fn bind(
        address: SocketAddr,
        credentials: Arc<Credentials>,
        listen: Option<usize>,
        homes: impl Into<Homes>,
    ) -> Result<Self, BindError> {
        let homes = homes.into();
        let socket = bind_socket(address).and_then(|socket| TokioRuntime.wrap_udp_socket(socket));
        let socket = socket.map_err(|error| BindError::Socket { address, error })?;
        Self::over(address, socket, credentials, listen, homes, None)
    }

    /// The same on a simulated network.
    ///
    /// # Errors
    /// [`BindError`] if the credentials are invalid.
    #[cfg(feature = "memory")]
    pub fn in_memory(
        net: &crate::sim::Net,
        address: SocketAddr,
        credentials: Arc<Credentials>,
        listen: Option<usize>,
        homes: impl Into<Homes>,
        seed: [u8; 32],
    ) -> Result<Self, BindError> {
        Self::over(address, net.bind(address), credentials, listen, homes.into(), Some(seed))
    }

    fn over(
        address: SocketAddr,
        socket: Arc<dyn AsyncUdpSocket>,
        credentials: Arc<Credentials>,
        listen: Option<usize>,
        homes: Homes,
        seed: Option<[u8; 32]>,
    ) -> Result<Self, BindError> {
        let server = listen.map(|_| server_config(&credentials, false)).transpose()?;
        let mut config = settings::endpoint(credentials.secret());
        config.rng_seed(seed);
        let firewall = Firewall::new(socket);
        let socket = Arc::<Firewall>::clone(&firewall);
        let endpoint =
            quinn::Endpoint::new_with_abstract_socket(config, server, socket, Arc::new(TokioRuntime))
                .map_err(|error| BindError::Socket { address, error })?;
        let ids_key = settings::ids_key(credentials.secret());
        let credentials = Arc::new(RwLock::new(credentials));
        let max_client_frame = listen.unwrap_or(0).min(MAX_FRAME);
        let listens = listen.is_some();
        let (door, newcomers) = (Arc::default(), Arc::new(Semaphore::new(join::AT_ONCE)));
        let (newcomers_of, clients) = (Arc::default(), Clients::new());
        let bound = Self {
            endpoint,
            firewall,
            credentials,
            listens,
            max_client_frame,
            homes,
            ids_key,
            dials: Arc::new(Semaphore::new(DIALS)),
            door,
            newcomers,
            newcomers_of,
            clients,
        };
        if bound.listens {
            tokio::spawn(accept_all(bound.clone()));
        }
        Ok(bound)
    }

    fn credentials(&self) -> Arc<Credentials> {
        Arc::clone(&self.credentials.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Replaces the credentials, for example after a renewal. The identity must be the same. Existing links continue
    /// unchanged.
    ///
    /// # Errors
    /// [`CredentialError`] if the credentials are invalid, or have another cluster or role. Then nothing is changed.
    pub fn renew(&self, credentials: Arc<Credentials>) -> Result<(), CredentialError> {
        let now = self.credentials();
        if (credentials.cluster(), credentials.role()) != (now.cluster(), now.role()) {
            return Err(CredentialError::Certificate("is for another cluster or role than the current one"));
        }
        if self.listens {
            self.endpoint.set_server_config(Some(server_config(&credentials, self.door.get().is_some())?));
        }
        *self.credentials.write().unwrap_or_else(PoisonError::into_inner) = credentials;
        Ok(())
    }

    /// Lets machines without a certificate ask questions from now on, which go to `newcomers`. Only the first call has an
    /// effect.
    ///
    /// # Errors
    /// [`CredentialError`] if the credentials are invalid, which `bind` has already checked.
    pub fn answer_at_door(&self, newcomers: mpsc::Sender<Newcomer>) -> Result<(), CredentialError> {
        let config = server_config(&self.credentials(), true)?;
        if self.door.set(newcomers).is_ok() {
            self.endpoint.set_server_config(Some(config));
        }
        Ok(())
    }

    /// Drops all datagrams to these addresses from now on, and to no others: to see what a cut in the network does.
    pub fn block(&self, addresses: Vec<SocketAddr>) {
        self.firewall.block(addresses);
    }

    /// The local address of the socket.
    ///
    /// # Errors
    /// The error of the operating system.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// Connects to a node. If `node` is given, that node must answer, otherwise any node of the cluster. The link is also
    /// reported as an event, before any of its frames.
    ///
    /// # Errors
    /// [`ConnectError`] if no node or the wrong one answers.
    pub async fn connect(
        &self,
        address: SocketAddr,
        protocol: Protocol,
        node: Option<NodeId>,
    ) -> Result<Link, ConnectError> {
        let (runtime, observer) = self.homes.take();
        // It ends if this does.
        let mut task = JoinSet::new();
        let endpoint = self.clone();
        let connect = async move { endpoint.connect_here(address, protocol, node, observer).await };
        task.spawn_on(connect, &runtime);
        let ended = || ConnectError::Failed("the thread has ended".to_owned());
        task.join_next().await.and_then(Result::ok).unwrap_or_else(|| Err(ended()))
    }

    /// Connects on this thread, where the link will live.
    async fn connect_here(
        &self,
        address: SocketAddr,
        protocol: Protocol,
        node: Option<NodeId>,
        observer: Observer,
    ) -> Result<Link, ConnectError> {
        let failed = |error: &dyn std::fmt::Display| ConnectError::Failed(error.to_string());
        let credentials = self.credentials();
        let tls = credentials.client(protocol).map_err(|error| failed(&error))?;
        let mut config = quinn::ClientConfig::new(Arc::new(tls));
        config.transport_config(settings::transport());
        let mut turn = self.dials.acquire().await.ok();
        let mut connecting =
            self.endpoint.connect_with(config, address, SERVER_NAME).map_err(|error| failed(&error))?;
        if tokio::time::timeout(UNANSWERED, connecting.handshake_data()).await.is_err() {
            // Perhaps nobody is there. That costs little, and must not keep the others waiting.
            turn = None;
        }
        let connected = tokio::time::timeout(HANDSHAKE, connecting).await;
        let connection = connected.map_err(|_| ConnectError::TimedOut)?.map_err(|error| failed(&error))?;
        let peer = peer_of(&connection).map_err(|error| failed(&error))?;
        let right = peer.cluster == credentials.cluster()
            && match (&peer.role, node) {
                (Role::Node(found), Some(wanted)) => *found == wanted,
                (Role::Node(_), None) => true,
                (Role::Client(_), _) => false,
            };
        if !right {
            connection.close(VIOLATION, b"not who was wanted");
            let wanted =
                node.map_or_else(|| "a node".to_owned(), |node| Role::Node(node).uri(credentials.cluster()));
            return Err(ConnectError::WrongPeer { wanted, found: peer.role.uri(&peer.cluster) });
        }
        let peer = (protocol, peer.role);
        let link = establish(connection, Side::Dialer, peer, MAX_FRAME, None, observer).await;
        drop(turn);
        link
    }

    async fn hear_newcomer(&self, connection: quinn::Connection) -> Result<(), ConnectError> {
        let (most, from) = (join::PER_ADDRESS, connection.remote_address().ip());
        match (self.door.get(), self.newcomers.try_acquire(), self.newcomers_of.enter(from, most)) {
            (Some(door), Ok(_place), Some(_of_address)) => join::hear(connection, door.clone()).await,
            _ => {
                connection.close(VIOLATION, b"busy");
                Err(ConnectError::Failed("too many machines want to join".to_owned()))
            }
        }
    }

    /// Closes all links without waiting until the other sides have been notified.
    pub fn close_now(&self) {
        self.endpoint.close(quinn::VarInt::from_u32(0), b"going away");
    }

    /// Closes all links. Returns when the other sides have been notified.
    pub async fn close(&self) {
        self.endpoint.close(quinn::VarInt::from_u32(0), b"going away");
        self.endpoint.wait_idle().await;
    }
}

fn server_config(credentials: &Credentials, has_door: bool) -> Result<quinn::ServerConfig, CredentialError> {
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(credentials.server(has_door)?));
    config
        .transport_config(settings::transport())
        .migration(false)
        .max_incoming(MAX_INCOMING)
        .incoming_buffer_size(64 << 10)
        .incoming_buffer_size_total(16 << 20);
    Ok(config)
}

async fn accept_all(endpoint: Endpoint) {
    let under_way = Arc::new(AtomicUsize::new(0));
    let per_address = Arc::new(PerAddress::default());
    let ids = HashedConnectionIdGenerator::from_key(endpoint.ids_key);
    while let Some(incoming) = endpoint.endpoint.accept().await {
        let address = incoming.remote_address();
        if ids.validate(&incoming.orig_dst_cid()).is_ok() {
            // A late packet of a handshake that this side has given up.
            incoming.ignore();
            continue;
        }
        if under_way.load(Ordering::Relaxed) >= RETRY_FROM && !incoming.remote_address_validated() {
            // Under load, the other side must first prove that its address is not forged.
            if let Err(error) = incoming.retry() {
                error.into_incoming().refuse();
            }
            continue;
        }
        let Some(place) = per_address.enter(address.ip(), MAX_OF_ADDRESS) else {
            tracing::warn!(%address, "refused a connection: too many handshakes with this address");
            incoming.refuse();
            continue;
        };
        let (endpoint, under_way) = (endpoint.clone(), Arc::clone(&under_way));
        under_way.fetch_add(1, Ordering::Relaxed);
        let (runtime, observer) = endpoint.homes.take();
        runtime.spawn(async move {
            if let Err(error) = accept_one(&endpoint, incoming, observer).await {
                tracing::warn!(%address, %error, "refused a connection");
            }
            drop(place);
            under_way.fetch_sub(1, Ordering::Relaxed);
        });
    }
}

async fn accept_one(
    endpoint: &Endpoint,
    incoming: quinn::Incoming,
    observer: Observer,
) -> Result<(), ConnectError> {
    let failed = |error: &dyn std::fmt::Display| ConnectError::Failed(error.to_string());
    let accepted = tokio::time::timeout(HANDSHAKE, incoming).await;
    let connection = accepted.map_err(|_| ConnectError::TimedOut)?.map_err(|error| failed(&error))?;
    match protocol_of(&connection) {
        Some(Protocol::Join) => endpoint.hear_newcomer(connection).await,
        _ => begin_link(endpoint, connection, observer).await,
    }
}

async fn begin_link(
    endpoint: &Endpoint,
    connection: quinn::Connection,
    observer: Observer,
) -> Result<(), ConnectError> {
    let failed = |error: &dyn std::fmt::Display| ConnectError::Failed(error.to_string());
    let peer = peer_of(&connection).map_err(|error| {
        connection.close(VIOLATION, b"bad certificate");
        failed(&error)
    })?;
    let allowed = match (peer.protocol, &peer.role) {
        (Protocol::Node, role) => matches!(role, Role::Node(_)),
        (Protocol::Client, _) => true,
        (Protocol::Join, _) => false,
    };
    let credentials = endpoint.credentials();
    if peer.cluster != credentials.cluster() || !allowed {
        connection.close(VIOLATION, b"this certificate does not open this protocol");
        let wanted = format!("{:?} of {}", peer.protocol, credentials.cluster());
        return Err(ConnectError::WrongPeer { wanted, found: peer.role.uri(&peer.cluster) });
    }
    let left = Duration::from_secs(peer.until).saturating_sub(since_1970());
    let peer = (peer.protocol, peer.role);
    if peer.0 != Protocol::Client {
        return establish(connection, Side::Acceptor, peer, MAX_FRAME, None, observer).await.map(drop);
    }
    let clients = &endpoint.clients;
    let Some(place) = clients.enter() else {
        const FULL: &str = "too many clients are connected to this node";
        connection.close(CLOSED, FULL.as_bytes());
        return Err(ConnectError::Failed(FULL.to_owned()));
    };
    let max_frame = endpoint.max_client_frame;
    let link = establish(connection, Side::Acceptor, peer, max_frame, Some(clients), observer).await?;
    link.hold(place, left);
    Ok(())
}
