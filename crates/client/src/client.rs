//! The client and its configuration. Routes each request to a node, and retries on another node if that is
//! safe.

mod put;
mod wait;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use gramme_base::{Backoff, ClusterVersion, NodeId};
use gramme_object::Key;
use gramme_quorum::{GetError, RetryClass};
use gramme_ring::{Layout, Partitioner};
use gramme_router::{Action, AttemptResult, Operation, RequestResult, RequestState, Router};
use gramme_transport::raw::{RpcClient, ServerMessage};
use gramme_transport::{CallError, CredentialError, Credentials, Role, SendError};
use gramme_wire::ClientMessage;
use gramme_wire::client::{GetRing, RingReply};
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::put::{NodeClocks, depends_on_value};
use crate::BucketType;
use crate::bucket::Bucket;
use crate::connections::Connections;
use crate::error::{ConnectError, Error};

/// The time that the client waits beyond the node's timeout, so that the node's response can still arrive.
const TIMEOUT_GRACE: Duration = Duration::from_millis(250);
/// The initial and the maximum delay before a request starts over because the nodes or connections were busy.
const BUSY_BACKOFF: Backoff<Duration> = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
/// The maximum number of seed nodes that are contacted concurrently.
const MAX_CONCURRENT_SEEDS: usize = 16;
/// The default port of a node's `quic_addr`.
const DEFAULT_PORT: u16 = 7098;

/// The configuration of a native client: its credentials, seed node addresses, default timeout and zone.
#[derive(Debug)]
pub struct Config {
    credentials: Arc<Credentials>,
    /// Each seed as `HOST:PORT`.
    seeds: Vec<String>,
    timeout: Duration,
    zone: Option<String>,
}

impl Config {
    /// Creates a configuration that authenticates with `credentials` and discovers the cluster through any of
    /// `seeds`.
    ///
    /// A seed is a node's host name or IP address, optionally followed by the port of its `quic_addr`, which is 7098 by
    /// default. [`Client::connect`] resolves the names asynchronously. From then on, the client uses the addresses that
    /// the nodes advertise, and resolves them again for each new connection.
    #[must_use]
    pub fn new(credentials: Credentials, seeds: impl IntoIterator<Item = impl ToString>) -> Self {
        let seeds = seeds.into_iter().map(|seed| with_port(seed.to_string())).collect();
        Self { credentials: Arc::new(credentials), seeds, timeout: Duration::from_secs(5), zone: None }
    }

    /// Loads the credentials from a directory that `gramme certificate issue-client` has written, which contains `ca.pem`,
    /// `client.pem` and `client.key`. `seeds` are as in [`Config::new`].
    ///
    /// ```no_run
    /// let config = gramme_client::Config::from_dir("/etc/cart/gramme", ["n1.example.com", "n2.example.com:7098"])?;
    /// # Ok::<(), gramme_client::ConfigError>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ConfigError`] if a file cannot be read or is invalid.
    pub fn from_dir(
        dir: impl AsRef<Path>,
        seeds: impl IntoIterator<Item = impl ToString>,
    ) -> Result<Self, ConfigError> {
        let file = |name: &str| read(&dir.as_ref().join(name));
        let credentials =
            Credentials::from_pem(&file("ca.pem")?, &file("client.pem")?, &file("client.key")?)?;
        Ok(Self::new(credentials, seeds))
    }

    /// Sets the client's site, or its zone if the cluster has no sites. The client uses other nodes only if those there fail.
    ///
    /// By default, the client stays at the site of the seed that responds first. Without sites, it prefers that seed's zone,
    /// unless other zones are much faster. If all nodes run on one machine, that seed is arbitrary.
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// Sets the default request timeout. The default is 5 seconds.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Loads the credentials and seeds from a `cluster.json` file written by `gramme dev`.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if a file cannot be read or is invalid.
    pub fn from_cluster_json(path: &Path) -> Result<Self, ConfigError> {
        let invalid =
            |reason: &str| ConfigError::Invalid { path: path.to_owned(), reason: reason.to_owned() };
        let cluster: Value =
            serde_json::from_slice(&read(path)?).map_err(|error| invalid(&error.to_string()))?;
        let file = |name: &str| {
            let file = cluster["client"][name]
                .as_str()
                .ok_or_else(|| invalid("the paths of the client credentials are missing"))?;
            read(Path::new(file))
        };
        let credentials = Credentials::from_pem(&file("ca")?, &file("cert")?, &file("key")?)?;
        let nodes = cluster["nodes"].as_array().ok_or_else(|| invalid("the list of nodes is missing"))?;
        let addresses = nodes.iter().filter_map(|node| node["quic"].as_array()).flatten();
        let seeds: Vec<SocketAddr> = addresses.filter_map(|text| text.as_str()?.parse().ok()).collect();
        if seeds.is_empty() {
            return Err(invalid("no node addresses"));
        }
        Ok(Self::new(credentials, seeds))
    }
}

/// Error returned when the client configuration cannot be loaded from its files.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    #[error("cannot read {path}: {error}")]
    Read { path: PathBuf, error: std::io::Error },
    #[error("{path} is not a valid cluster.json: {reason}")]
    Invalid { path: PathBuf, reason: String },
    #[error(transparent)]
    Credentials(#[from] CredentialError),
}

/// Appends the default port to a seed that has none.
fn with_port(seed: String) -> String {
    match seed.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, DEFAULT_PORT).to_string(),
        Err(_) if seed.contains(':') && !seed.ends_with(']') => seed,
        Err(_) => format!("{seed}:{DEFAULT_PORT}"),
    }
}

fn read(path: &Path) -> Result<Vec<u8>, ConfigError> {
    let text = gramme_text::read_credentials(path);
    text.map(String::into_bytes).map_err(|error| ConfigError::Read { path: path.to_owned(), error })
}

/// A client for a Gramme cluster, which sends each request directly to an owner of the key.
///
/// Cloning a client is cheap. All clones share their connections.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
    /// The only node to send requests to, if any.
    pinned: Option<NodeId>,
}

#[derive(Debug)]
struct Inner {
    connections: Arc<Connections>,
    state: Mutex<State>,
    clocks: NodeClocks,
    timeout: Duration,
    /// The random ID of this client, which is part of the unique ID of each put. Together with a sequence
    /// number, it uniquely identifies a put.
    origin: u64,
    next_put_id: AtomicU64,
    started_at: Instant,
}

#[derive(Debug)]
struct State {
    router: Router,
    partitioner: Partitioner,
    cluster: String,
    refreshing: bool,
    /// The time at which the client last requested the ring (the cluster layout and node addresses).
    last_fetch: Instant,
}

impl Client {
    /// Connects to a seed node and fetches the ring. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// Returns [`ConnectError`] if no seed responds, if the certificate was revoked or its role may not read keys, or if
    /// no node is in the configured zone.
    pub async fn connect(config: Config) -> Result<Self, ConnectError> {
        let connections = Arc::new(Connections::new(Arc::clone(&config.credentials)));
        let (nearest, ring) = fetch_initial_ring(&connections, &config).await?;
        connections.set_addresses(&ring.addresses);
        let router = router(ring.layout, config.zone, &nearest)?;
        let state = State {
            router,
            partitioner: Partitioner::new(ring.placement_key),
            cluster: ring.cluster,
            refreshing: false,
            last_fetch: Instant::now(),
        };
        let inner = Inner {
            connections,
            state: Mutex::new(state),
            clocks: NodeClocks::default(),
            timeout: config.timeout,
            origin: rand::random(),
            next_put_id: AtomicU64::new(0),
            started_at: Instant::now(),
        };
        Ok(Self { inner: Arc::new(inner), pinned: None })
    }

    /// Returns a client that sends all requests to `node`. Only `LocalCluster` uses this method.
    #[doc(hidden)]
    #[must_use]
    pub fn pinned_to(self, node: NodeId) -> Self {
        Self { pinned: Some(node), ..self }
    }

    /// Returns a handle to a bucket of type `default`, which keeps concurrent writes as siblings.
    ///
    /// Its requests fail if `name` is `0` to `15`, because these are also Redis databases. Use [`Self::typed_bucket`] for them.
    #[must_use]
    pub fn bucket(&self, name: impl AsRef<[u8]>) -> Bucket {
        Bucket::new(self.clone(), None, Bytes::copy_from_slice(name.as_ref()))
    }

    /// Returns a handle to a bucket of the given type.
    ///
    /// The strict keys of a Redis database need [`BucketType::Strict`]. With [`BucketType::Redis`], requests for them fail.
    #[must_use]
    pub fn typed_bucket(&self, bucket_type: BucketType, name: impl AsRef<[u8]>) -> Bucket {
        Bucket::new(self.clone(), Some(bucket_type), Bytes::copy_from_slice(name.as_ref()))
    }

    /// Returns the name of the cluster.
    #[must_use]
    pub fn cluster(&self) -> String {
        self.state().cluster.clone()
    }

    /// Returns the nodes that a read or an unconditional put of `key` would currently try, in order.
    #[must_use]
    pub fn route(&self, key: &Key) -> Vec<NodeId> {
        self.route_request(key, false)
    }

    /// Returns the nodes to try for a request. One owner coordinates all requests for strict and Redis keys
    /// and the puts that depend on the current value, so sending them there saves a hop.
    fn route_request(&self, key: &Key, depends_on_value: bool) -> Vec<NodeId> {
        if let Some(node) = self.pinned {
            return vec![node];
        }
        let state = self.state();
        let hash = state.partitioner.hash(key.partition_key());
        let nodes = match depends_on_value || key.is_strict() || key.is_crdt() {
            true => state.router.coordinators(key, hash, self.now()),
            false => state.router.candidates(hash, self.now()),
        };
        drop(state);
        self.inner.connections.order_disconnected_last(nodes)
    }

    /// Closes all connections, and waits until the nodes have been notified.
    pub async fn close(&self) {
        self.inner.connections.close().await;
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.inner.timeout
    }

    /// Returns a unique ID for a put: the client ID and a sequence number.
    pub(crate) fn next_request_id(&self) -> (u64, u64) {
        (self.inner.origin, self.inner.next_put_id.fetch_add(1, Ordering::Relaxed))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.inner.state.lock()
    }

    fn now(&self) -> u64 {
        self.inner.started_at.elapsed().as_micros() as u64
    }

    /// Sends a request to the replicas of `key` in routing order, trying further nodes when that is safe, and
    /// returns the reply.
    ///
    /// Many concurrent requests for large values fill the send buffers in either direction. A read, or a write
    /// that was not sent, then starts over until its timeout. A rejected write does not, because a node
    /// remembers its outcome.
    pub(crate) async fn request(
        &self,
        operation: Operation,
        key: &Key,
        message: &ClientMessage,
        timeout: Duration,
    ) -> Result<ClientMessage, Error> {
        self.refresh_topology();
        let deadline = Instant::now() + timeout + TIMEOUT_GRACE;
        let depends_on_value = matches!(message, ClientMessage::Put(put) if depends_on_value(put));
        let mut call = RequestState::new(operation, self.route_request(key, depends_on_value));
        let mut in_flight: Vec<PendingAttempt<'_>> = Vec::with_capacity(2);
        let mut last_error = "the cluster has no nodes".to_owned();
        let mut replies = Vec::new();
        let mut was_busy = false;
        let mut backoff = BUSY_BACKOFF;
        let result = loop {
            // Release the lock before waiting.
            let action = call.next(&mut self.state().router, self.now());
            match action {
                Action::Send(node) => {
                    in_flight.push(Box::pin(self.send_to_node(node, message, deadline)));
                }
                Action::Wait { deadline: wake_at } => {
                    let wake_at =
                        wake_at.map_or(deadline, |at| self.inner.started_at + Duration::from_micros(at));
                    tokio::select! {
                        response = next_response(&mut in_flight) => {
                            let NodeResponse { node, outcome, is_busy, reply } = response;
                            was_busy |= is_busy;
                            match reply {
                                Ok(reply) => replies.push((node, reply)),
                                Err(reason) => last_error = reason,
                            }
                            call.on_outcome(&mut self.state().router, node, outcome, self.now());
                        }
                        () = tokio::time::sleep_until(wake_at.min(deadline)) => {
                            if Instant::now() >= deadline {
                                break call.abort(&mut self.state().router, self.now());
                            }
                        }
                    }
                }
                Action::Done(result) => {
                    let may_restart = matches!(
                        (result, operation),
                        (RequestResult::Unreachable, _) | (RequestResult::Rejected(_), Operation::Read)
                    );
                    if !was_busy
                        || !may_restart
                        || Instant::now() + backoff.delay() + TIMEOUT_GRACE >= deadline
                    {
                        break result;
                    }
                    tokio::time::sleep(backoff.advance().mul_f64(rand::random_range(0.5..1.0))).await;
                    was_busy = false;
                    call = RequestState::new(operation, self.route_request(key, depends_on_value));
                    replies.clear();
                }
            }
        };
        let reply_index = |node| replies.iter().rposition(|(from, _)| *from == node);
        match (result, operation) {
            (RequestResult::Success(node) | RequestResult::Rejected(node), _) => match reply_index(node) {
                Some(at) => {
                    let (_, (method, body)) = replies.swap_remove(at);
                    self.decode_reply(node, method, body)
                }
                None => Err(Error::Unreachable(last_error)),
            },
            (RequestResult::Unreachable, _) => Err(Error::Unreachable(last_error)),
            (RequestResult::OutcomeUnknown, Operation::Read) => Err(Error::TimedOut),
            // A node's report of an unknown outcome is a more precise error than a timeout.
            (RequestResult::OutcomeUnknown, Operation::Write) => match replies.pop() {
                Some((node, (method, body)))
                    if classify_error(method, &body) == Some(AttemptResult::Unknown) =>
                {
                    self.decode_reply(node, method, body)
                }
                _ => Err(Error::OutcomeUnknown),
            },
        }
    }

    async fn send_to_node(&self, node: NodeId, message: &ClientMessage, deadline: Instant) -> NodeResponse {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let connected = tokio::time::timeout(timeout, self.inner.connections.rpc_client(node)).await;
        let rpc = match connected.unwrap_or_else(|_| Err("timed out while connecting".to_owned())) {
            Ok(rpc) => rpc,
            Err(reason) => {
                return NodeResponse {
                    node,
                    outcome: AttemptResult::NotSent,
                    is_busy: false,
                    reply: Err(reason),
                };
            }
        };
        let result = match message {
            ClientMessage::Put(put) => self.send_put(&rpc, put, deadline).await,
            _ => call_node(&rpc, message, deadline).await,
        };
        match result {
            Ok(((method, body), latency)) => {
                let latency_us = latency.as_micros() as u64;
                let outcome = classify_error(method, &body).unwrap_or(AttemptResult::Success(latency_us));
                let is_busy = outcome == AttemptResult::Overloaded;
                NodeResponse { node, outcome, is_busy, reply: Ok((method, body)) }
            }
            Err(error) => {
                let outcome = match error {
                    CallError::NotSent(_) => AttemptResult::NotSent,
                    _ => AttemptResult::Unknown,
                };
                let is_busy = error == CallError::NotSent(SendError::Busy);
                NodeResponse { node, outcome, is_busy, reply: Err(error.to_string()) }
            }
        }
    }

    fn decode_reply(&self, node: NodeId, method: u16, body: Bytes) -> Result<ClientMessage, Error> {
        let reply = ClientMessage::decode(method, body, ClusterVersion::LATEST)
            .map_err(|error| Error::Protocol(error.to_string()))?;
        let ring = match &reply {
            ClientMessage::GetReply(reply) => reply.ring,
            ClientMessage::RangeQueryReply(reply) => reply.ring,
            ClientMessage::IndexQueryReply(reply) => reply.ring,
            ClientMessage::PutReply(reply) => reply.ring,
            ClientMessage::Unsupported(_) => return Err(Error::Unsupported),
            ClientMessage::Denied(denied) => return Err(Error::Denied(denied.reason.clone())),
            _ => 0,
        };
        self.refresh_ring(node, ring);
        Ok(reply)
    }

    /// Fetches the ring from `node` in the background if `version` is newer than the client's layout.
    fn refresh_ring(&self, node: NodeId, version: u64) {
        if version > self.state().router.layout().version() {
            self.fetch_from(node);
        }
    }

    /// Periodically fetches the ring from a random node, because the nodes that this client uses may have a
    /// stale ring.
    fn refresh_topology(&self) {
        let node = {
            let state = self.state();
            let members = state.router.layout().members();
            if state.last_fetch.elapsed() < TOPOLOGY_REFRESH_INTERVAL || members.is_empty() {
                return;
            }
            members[rand::random_range(0..members.len())].id
        };
        self.fetch_from(node);
    }

    fn fetch_from(&self, node: NodeId) {
        {
            let mut state = self.state();
            if state.refreshing {
                return;
            }
            state.refreshing = true;
            state.last_fetch = Instant::now();
        }
        let client = self.clone();
        tokio::spawn(async move {
            let fetched = match client.inner.connections.rpc_client(node).await {
                Ok(rpc) => fetch_ring(&rpc, client.inner.timeout).await,
                Err(last_error) => Err(ConnectError::Unreachable(last_error)),
            };
            match fetched {
                Ok(ring) => {
                    let mut state = client.state();
                    // An older ring does not have the addresses of new nodes.
                    if ring.layout.id() >= state.router.layout().id() {
                        client.inner.connections.set_addresses(&ring.addresses);
                        state.router.set_layout(ring.layout);
                    }
                }
                Err(error) => tracing::debug!(%error, "cannot fetch the ring"),
            }
            client.state().refreshing = false;
        });
    }
}

/// Creates the client's request router, pinned to the configured `zone` or else preferring the zone of the
/// first seed to respond.
fn router(layout: Layout, zone: Option<String>, nearest: &Role) -> Result<Router, ConnectError> {
    let nearest = layout.members().iter().find(|member| Role::Node(member.id) == *nearest).cloned();
    let zones: BTreeSet<_> = layout.members().iter().map(|member| member.site_or_zone().to_owned()).collect();
    let mut router = Router::new(layout);
    match zone {
        Some(zone) if !zones.contains(&zone) => return Err(ConnectError::Zone { zone, zones }),
        Some(zone) => router.pin_zone(zone),
        None => {
            if let Some(member) = nearest {
                router.stay_near(member.id);
            }
        }
    }
    Ok(router)
}

/// The interval at which an active client fetches the ring even if no reply reports a newer version.
///
/// See section 6.4 of the Dynamo paper.
const TOPOLOGY_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The result of sending a request to one node: its reply, or the reason why there is none.
struct NodeResponse {
    node: NodeId,
    outcome: AttemptResult,
    /// Whether the attempt failed because a node was overloaded or a send buffer was full.
    is_busy: bool,
    reply: Result<(u16, Bytes), String>,
}

type PendingAttempt<'a> = Pin<Box<dyn Future<Output = NodeResponse> + Send + 'a>>;

/// Sends a request on a connection, and returns the reply and its latency.
async fn call_node(
    rpc: &RpcClient,
    message: &ClientMessage,
    deadline: Instant,
) -> Result<(ServerMessage, Duration), CallError> {
    let mut body = Vec::new();
    message.encode(&mut body);
    let sent_at = Instant::now();
    let reply = rpc.call(message.method(), body.into(), deadline.saturating_duration_since(sent_at)).await?;
    Ok((reply, sent_at.elapsed()))
}

/// Waits for the first of a request's in-flight attempts on different nodes to complete. Never resolves if
/// `in_flight` is empty.
async fn next_response(in_flight: &mut Vec<PendingAttempt<'_>>) -> NodeResponse {
    let (at, response) = std::future::poll_fn(|cx| {
        let polled =
            in_flight.iter_mut().enumerate().find_map(|(at, attempt)| match attempt.as_mut().poll(cx) {
                Poll::Ready(response) => Some((at, response)),
                Poll::Pending => None,
            });
        polled.map_or(Poll::Pending, Poll::Ready)
    })
    .await;
    drop(in_flight.swap_remove(at));
    response
}

/// The maximum size of a reply that is checked for a retryable error.
///
/// The limit avoids decoding large replies twice. Error replies are rarely larger, unless they list many
/// nodes.
const MAX_ERROR_REPLY_BYTES: usize = 256;

/// Classifies a node's error reply as overloaded, failed or outcome unknown, or returns `None` for a success
/// or an invalid request.
///
/// Returns `None` for successful replies and for invalid requests.
fn classify_error(method: u16, body: &Bytes) -> Option<AttemptResult> {
    if body.len() > MAX_ERROR_REPLY_BYTES {
        return None;
    }
    let of_read =
        |error: GetError| if error.is_overload() { RetryClass::Overloaded } else { error.retry_class() };
    let retry_class = match ClientMessage::decode(method, body.clone(), ClusterVersion::LATEST).ok()? {
        ClientMessage::GetReply(reply) => of_read(reply.outcome.err()?),
        ClientMessage::RangeQueryReply(reply) => of_read(reply.outcome.err()?),
        ClientMessage::IndexQueryReply(reply) => match reply.outcome.err()? {
            // Every node depends on the same builds, and a failure would make other requests avoid a healthy node.
            GetError::IndexBuilding(_) => return None,
            error => of_read(error),
        },
        ClientMessage::PutReply(reply) => reply.outcome.err()?.retry_class(),
        // The node runs an older version. Nothing was changed, and another node may support the request.
        ClientMessage::Unsupported(_) => return Some(AttemptResult::Failed),
        // All nodes would deny the request.
        ClientMessage::Denied(..)
        | ClientMessage::GetRing(..)
        | ClientMessage::RingReply(..)
        | ClientMessage::Get(..)
        | ClientMessage::Put(..)
        | ClientMessage::RangeQuery(..)
        | ClientMessage::IndexQuery(..)
        | ClientMessage::GetTime(..)
        | ClientMessage::TimeReply(..)
        | ClientMessage::CheckDisk(..)
        | ClientMessage::CheckDiskReply(..)
        | ClientMessage::ReportRepair(..)
        | ClientMessage::Erase(..)
        | ClientMessage::EraseReply(..)
        | ClientMessage::Watch(..) => return None,
    };
    match retry_class {
        RetryClass::Overloaded => Some(AttemptResult::Overloaded),
        RetryClass::Retryable => Some(AttemptResult::Failed),
        RetryClass::Indeterminate => Some(AttemptResult::Unknown),
        RetryClass::InvalidRequest => None,
    }
}

/// Fetches the ring from the first seed to respond.
///
/// The seeds are queried concurrently, so the nearest one responds first and seeds that are down cause no
/// delay.
async fn fetch_initial_ring(
    connections: &Arc<Connections>,
    config: &Config,
) -> Result<(Role, RingReply), ConnectError> {
    let mut last_error = "no seeds are configured".to_owned();
    for seeds in config.seeds.chunks(MAX_CONCURRENT_SEEDS) {
        let query = |seed: &String| query_seed(Arc::clone(connections), seed.clone(), config.timeout);
        let mut in_flight: JoinSet<_> = seeds.iter().map(query).collect();
        while let Some(Ok(response)) = in_flight.join_next().await {
            match response {
                Err(ConnectError::Unreachable(error)) => last_error = error,
                response => return response,
            }
        }
    }
    Err(ConnectError::Unreachable(last_error))
}

async fn query_seed(
    connections: Arc<Connections>,
    seed: String,
    timeout: Duration,
) -> Result<(Role, RingReply), ConnectError> {
    let client = connections.seed(&seed);
    let rpc = client.rpc().await.map_err(|error| ConnectError::Unreachable(format!("{seed}: {error}")))?;
    Ok((rpc.connection().role().clone(), fetch_ring(&rpc, timeout).await?))
}

/// Fetches the ring, and fetches it again with its sites if its zones may be sites. An old node would reject that request.
async fn fetch_ring(rpc: &RpcClient, timeout: Duration) -> Result<RingReply, ConnectError> {
    let ring = request_ring(rpc, timeout, false).await?;
    let may_have_sites = ring.layout.cluster_version() >= ClusterVersion::SECOND
        && ring.layout.members().iter().any(|member| !member.zone.is_empty());
    if may_have_sites { request_ring(rpc, timeout, true).await } else { Ok(ring) }
}

async fn request_ring(
    rpc: &RpcClient,
    timeout: Duration,
    knows_sites: bool,
) -> Result<RingReply, ConnectError> {
    let message = ClientMessage::GetRing(GetRing { version: 0, knows_sites });
    let mut body = Vec::new();
    message.encode(&mut body);
    let result = rpc.call(message.method(), body.into(), timeout).await;
    let (method, body) = result.map_err(|error| ConnectError::Unreachable(error.to_string()))?;
    match ClientMessage::decode(method, body, ClusterVersion::LATEST) {
        Ok(ClientMessage::RingReply(ring)) => Ok(ring),
        Ok(ClientMessage::Denied(denied)) => Err(ConnectError::Denied(denied.reason)),
        Ok(other) => Err(ConnectError::Unreachable(format!("expected a ring, got {}", other.name()))),
        Err(error) => Err(ConnectError::Unreachable(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use gramme_ring::{KeyHash, Member};

    use super::*;

    #[test]
    fn seed_without_port_gets_default_port() {
        let seeds = ["n1", "n1:1", "10.0.0.1", "10.0.0.1:1", "::1", "[::1]", "[::1]:1"];
        assert_eq!(
            seeds.map(|seed| with_port(seed.to_owned())),
            ["n1:7098", "n1:1", "10.0.0.1:7098", "10.0.0.1:1", "[::1]:7098", "[::1]:7098", "[::1]:1"]
        );
    }

    #[test]
    fn preferred_zone_is_configured_zone_or_nearest_node_zone() {
        let members =
            [(1, "a"), (2, "b"), (3, "c")].map(|(id, zone)| Member::new(NodeId(id)).with_zone(zone));
        let layout = Layout::new(1, 0, 3, members.into(), &[0, 1, 2]).expect("a layout");
        let first = |zone: Option<&str>| {
            let router = router(layout.clone(), zone.map(Into::into), &Role::Node(NodeId(3))).ok()?;
            Some(router.candidates(KeyHash(0), 0)[0].0)
        };
        assert_eq!([None, Some("b"), Some("B")].map(first), [Some(3), Some(2), None]);
    }
}
