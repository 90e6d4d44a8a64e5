//! The client: sends each request to a node, and retries at another if that is safe.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use gramme_object::Key;
use gramme_quorum::RetryClass;
use gramme_ring::{Layout, NodeId, Partitioner};
use gramme_router::{Action, AttemptResult, Operation, RequestResult, RequestState, Router};
use gramme_transport::{CallError, CredentialError, Credentials, Role, RpcClient};
use gramme_wire::ClientMessage;
use gramme_wire::client::{GetRing, RingReply};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::bucket::Bucket;
use crate::connections::Connections;
use crate::error::{ConnectError, Error};

/// How much longer than the node's timeout we wait, so that its answer can still arrive.
const TIMEOUT_GRACE: Duration = Duration::from_millis(250);
/// How many seeds are asked at once.
const MAX_CONCURRENT_SEEDS: usize = 16;

/// The settings of a client.
#[derive(Debug)]
pub struct Config {
    credentials: Arc<Credentials>,
    seeds: Vec<SocketAddr>,
    timeout: Duration,
    zone: Option<String>,
}

impl Config {
    /// A client with these credentials, which finds the cluster through any of the addresses in `seeds`.
    #[must_use]
    pub fn new(credentials: Credentials, seeds: impl IntoIterator<Item = SocketAddr>) -> Self {
        let seeds = seeds.into_iter().collect();
        Self { credentials: Arc::new(credentials), seeds, timeout: Duration::from_secs(5), zone: None }
    }

    /// The client's zone. Owners in other zones are then asked only if those in this one fail. Without it, the client prefers the
    /// zone of the seed that answers first, unless others are much faster. On one machine that is any zone.
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// The timeout of requests. The default is 5 seconds.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Configures a client for the cluster that `path` describes.
    ///
    /// # Errors
    /// [`ConfigError`] if a file cannot be read or has the wrong content.
    pub fn from_cluster_json(path: &Path) -> Result<Self, ConfigError> {
        let invalid =
            |reason: &str| ConfigError::Invalid { path: path.to_owned(), reason: reason.to_owned() };
        let cluster: Value =
            serde_json::from_slice(&read(path)?).map_err(|error| invalid(&error.to_string()))?;
        let file = |name: &str| {
            let file =
                cluster["client"][name].as_str().ok_or_else(|| invalid("the client's files are missing"))?;
            read(Path::new(file))
        };
        let credentials = Credentials::from_pem(&file("ca")?, &file("cert")?, &file("key")?)?;
        let nodes = cluster["nodes"].as_array().ok_or_else(|| invalid("the list of nodes is missing"))?;
        let addresses = nodes.iter().filter_map(|node| node["quic"].as_array()).flatten();
        let seeds: Vec<SocketAddr> = addresses.filter_map(|text| text.as_str()?.parse().ok()).collect();
        if seeds.is_empty() {
            return Err(invalid("there are no addresses of nodes"));
        }
        Ok(Self::new(credentials, seeds))
    }
}

/// Why a client cannot be configured from a `cluster.json`.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read {path}: {error}")]
    Read { path: PathBuf, error: std::io::Error },
    #[error("{path} does not describe a cluster: {reason}")]
    Invalid { path: PathBuf, reason: String },
    #[error(transparent)]
    Credentials(#[from] CredentialError),
}

fn read(path: &Path) -> Result<Vec<u8>, ConfigError> {
    std::fs::read(path).map_err(|error| ConfigError::Read { path: path.to_owned(), error })
}

/// A connection to a cluster. Cheap to clone; all clones share their links.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    connections: Arc<Connections>,
    state: Mutex<State>,
    timeout: Duration,
    /// The random id of this client. With the number of a put, it identifies that put.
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
    /// When the ring was last requested.
    last_fetch: Instant,
}

impl Client {
    /// Finds the cluster and fetches its ring. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// [`ConnectError`] if no seed answers, or no node is in the zone that was named.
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
            timeout: config.timeout,
            origin: rand::random(),
            next_put_id: AtomicU64::new(0),
            started_at: Instant::now(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// A bucket of the type `default`, which keeps siblings.
    #[must_use]
    pub fn bucket(&self, name: impl AsRef<[u8]>) -> Bucket {
        self.typed_bucket("default", name)
    }

    /// A bucket of another type, such as `lww`.
    #[must_use]
    pub fn typed_bucket(&self, bucket_type: &str, name: impl AsRef<[u8]>) -> Bucket {
        Bucket::new(self.clone(), bucket_type.to_owned(), Bytes::copy_from_slice(name.as_ref()))
    }

    /// The cluster's name.
    #[must_use]
    pub fn cluster(&self) -> String {
        self.state().cluster.clone()
    }

    /// The nodes for a key's requests, in the order in which they would be asked now.
    #[must_use]
    pub fn route(&self, key: &Key) -> Vec<NodeId> {
        let state = self.state();
        let nodes = state.router.candidates(state.partitioner.hash(key.partition_key()), self.now());
        drop(state);
        self.inner.connections.order_disconnected_last(nodes)
    }

    /// Closes all links. Returns when the nodes have been notified.
    pub async fn close(&self) {
        self.inner.connections.close().await;
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.inner.timeout
    }

    /// A unique identifier for a put.
    pub(crate) fn next_request_id(&self) -> (u64, u64) {
        (self.inner.origin, self.inner.next_put_id.fetch_add(1, Ordering::Relaxed))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // No code panics while it holds the lock.
        self.inner.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> u64 {
        self.inner.started_at.elapsed().as_micros() as u64
    }

    /// Sends a request to the nodes of `key`, in the order that [`RequestState`] decides.
    pub(crate) async fn request(
        &self,
        operation: Operation,
        key: &Key,
        message: &ClientMessage,
        timeout: Duration,
    ) -> Result<ClientMessage, Error> {
        self.refresh_topology();
        let mut body = Vec::new();
        message.encode(&mut body);
        let (method, body) = (message.method(), Bytes::from(body));
        let deadline = Instant::now() + timeout + TIMEOUT_GRACE;
        let mut call = RequestState::new(operation, self.route(key));
        let mut in_flight: Vec<PendingAttempt<'_>> = Vec::with_capacity(2);
        let (mut last_error, mut replies) = ("the cluster has no nodes".to_owned(), Vec::new());
        let result = loop {
            // Release the lock before waiting.
            let action = call.next(&mut self.state().router, self.now());
            match action {
                Action::Send(node) => {
                    in_flight.push(Box::pin(self.send_to_node(node, method, body.clone(), deadline)));
                }
                Action::Wait { deadline: wake_at } => {
                    let wake_at =
                        wake_at.map_or(deadline, |at| self.inner.started_at + Duration::from_micros(at));
                    tokio::select! {
                        response = next_response(&mut in_flight) => {
                            let NodeResponse { node, outcome, reply } = response;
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
                Action::Done(result) => break result,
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
            // A node that reports an unknown outcome gives a more precise error than no answer at all.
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

    async fn send_to_node(&self, node: NodeId, method: u16, body: Bytes, deadline: Instant) -> NodeResponse {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let connected = tokio::time::timeout(timeout, self.inner.connections.rpc_client(node)).await;
        let rpc = match connected.unwrap_or_else(|_| Err("no connection in time".to_owned())) {
            Ok(rpc) => rpc,
            Err(reason) => return NodeResponse { node, outcome: AttemptResult::NotSent, reply: Err(reason) },
        };
        let sent_at = Instant::now();
        let timeout = deadline.saturating_duration_since(sent_at);
        match rpc.call(method, body, timeout).await {
            Ok((method, body)) => {
                let latency_us = sent_at.elapsed().as_micros() as u64;
                let outcome = classify_error(method, &body).unwrap_or(AttemptResult::Success(latency_us));
                NodeResponse { node, outcome, reply: Ok((method, body)) }
            }
            Err(error) => {
                let outcome = match error {
                    CallError::NotSent(_) => AttemptResult::NotSent,
                    CallError::Unknown => AttemptResult::Unknown,
                };
                NodeResponse { node, outcome, reply: Err(error.to_string()) }
            }
        }
    }

    fn decode_reply(&self, node: NodeId, method: u16, body: Bytes) -> Result<ClientMessage, Error> {
        let reply =
            ClientMessage::decode(method, body).map_err(|error| Error::Protocol(error.to_string()))?;
        let ring = match &reply {
            ClientMessage::GetReply(reply) => reply.ring,
            ClientMessage::RangeQueryReply(reply) => reply.ring,
            ClientMessage::PutReply(reply) => reply.ring,
            _ => 0,
        };
        self.refresh_ring(node, ring);
        Ok(reply)
    }

    /// Fetches the ring from `node` if that node has a newer one.
    fn refresh_ring(&self, node: NodeId, version: u64) {
        if version > self.state().router.layout().version() {
            self.fetch_from(node);
        }
    }

    /// Fetches the ring from a random node from time to time, because the nodes that this client uses may have an old one.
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
            (state.refreshing, state.last_fetch) = (true, Instant::now());
        }
        let client = self.clone();
        tokio::spawn(async move {
            let fetched = match client.inner.connections.rpc_client(node).await {
                Ok(rpc) => fetch_ring(&rpc, client.inner.timeout).await,
                Err(last_error) => Err(last_error),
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

/// A router that stays in this zone, or else prefers that of the node that has answered first.
fn router(layout: Layout, zone: Option<String>, nearest: &Role) -> Result<Router, ConnectError> {
    let nearest = layout.members().iter().find(|member| Role::Node(member.id) == *nearest).cloned();
    let zones: BTreeSet<_> = layout.members().iter().map(|member| member.zone.clone()).collect();
    let mut router = Router::new(layout);
    match zone {
        Some(zone) if !zones.contains(&zone) => return Err(ConnectError::Zone { zone, zones }),
        Some(zone) => router.pin_zone(zone),
        None => nearest.into_iter().for_each(|member| router.prefer_zone(member.zone)),
    }
    Ok(router)
}

/// How often the ring is fetched while there are requests, even if no reply mentions a newer one (section 6.4 of the paper).
const TOPOLOGY_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The result of asking one node: its reply, or why there is none.
struct NodeResponse {
    node: NodeId,
    outcome: AttemptResult,
    reply: Result<(u16, Bytes), String>,
}

type PendingAttempt<'a> = Pin<Box<dyn Future<Output = NodeResponse> + Send + 'a>>;

/// Waits for the first answer. Never resolves if no node was asked.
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

/// Larger replies are not checked for refusals, so that they are not decoded twice. Refusals are rarely larger, unless they
/// list many nodes.
const MAX_ERROR_REPLY_BYTES: usize = 256;

/// The outcome if the reply is a refusal for which the node is responsible, so that another node may succeed.
fn classify_error(method: u16, body: &Bytes) -> Option<AttemptResult> {
    if body.len() > MAX_ERROR_REPLY_BYTES {
        return None;
    }
    let retry_class = match ClientMessage::decode(method, body.clone()).ok()? {
        ClientMessage::GetReply(reply) => reply.outcome.err()?.retry_class(),
        ClientMessage::RangeQueryReply(reply) => reply.outcome.err()?.retry_class(),
        ClientMessage::PutReply(reply) => reply.outcome.err()?.retry_class(),
        // An older version of the node. Nothing was changed, and another node may be newer.
        ClientMessage::Unsupported(_) => return Some(AttemptResult::Failed),
        _ => return None,
    };
    match retry_class {
        RetryClass::Overloaded => Some(AttemptResult::Overloaded),
        RetryClass::Retryable => Some(AttemptResult::Failed),
        RetryClass::Indeterminate => Some(AttemptResult::Unknown),
        RetryClass::InvalidRequest => None,
    }
}

/// Asks the seeds at once, so that the nearest answers first, and none that is down costs time.
async fn fetch_initial_ring(
    connections: &Arc<Connections>,
    config: &Config,
) -> Result<(Role, RingReply), ConnectError> {
    let mut last_error = "there are no seeds".to_owned();
    for seeds in config.seeds.chunks(MAX_CONCURRENT_SEEDS) {
        let query = |seed: &SocketAddr| query_seed(Arc::clone(connections), *seed, config.timeout);
        let mut in_flight: JoinSet<_> = seeds.iter().map(query).collect();
        while let Some(Ok(response)) = in_flight.join_next().await {
            match response {
                Ok(response) => return Ok(response),
                Err(error) => last_error = error,
            }
        }
    }
    Err(ConnectError::Unreachable(last_error))
}

async fn query_seed(
    connections: Arc<Connections>,
    seed: SocketAddr,
    timeout: Duration,
) -> Result<(Role, RingReply), String> {
    let client = connections.seed(seed);
    let rpc = client.rpc().await.map_err(|error| format!("{seed}: {error}"))?;
    Ok((rpc.connection().role().clone(), fetch_ring(&rpc, timeout).await?))
}

async fn fetch_ring(rpc: &RpcClient, timeout: Duration) -> Result<RingReply, String> {
    let message = ClientMessage::GetRing(GetRing { version: 0 });
    let mut body = Vec::new();
    message.encode(&mut body);
    let result = rpc.call(message.method(), body.into(), timeout).await;
    let (method, body) = result.map_err(|error| error.to_string())?;
    match ClientMessage::decode(method, body) {
        Ok(ClientMessage::RingReply(ring)) => Ok(ring),
        Ok(other) => Err(format!("a {} instead of a ring", other.name())),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use gramme_ring::{KeyHash, Member};

    use super::*;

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
