//! An application's connections, which fail over as `docs/redis-failover.md` describes, and the ways in which requests fail.

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use gramme_testkit::http::{Headers, HttpClient, HttpResponse};
use gramme_testkit::redis::{Frame, RawClient};
use gramme_testkit::{Endpoint, TestCluster};
use parking_lot::RwLock;
use rand::seq::SliceRandom;
use serde::Deserialize;

/// The timeout of HTTP clients, which is above the request timeout, as `docs/consistency-and-durability.md` advises.
const HTTP_TIMEOUT: Duration = Duration::from_secs(6);
/// The socket timeout of the examples in `docs/redis-failover.md`.
const REDIS_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_ATTEMPTS: u32 = 10;

/// The reason that an operation did not succeed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The node closed or refused the connection, and the client continues at another one. A write may have been stored.
    #[error("reconnected: {0}")]
    Reconnected(String),
    /// The node reported that nothing was changed.
    #[error("rejected: {0}")]
    Rejected(String),
    /// The node reported an unknown outcome, or did not respond in time.
    #[error("unknown outcome: {0}")]
    Unknown(String),
    /// A request has failed that needs the other site, or whose own site was killed.
    #[error("needs a lost site: {0}")]
    Remote(Box<Failure>),
    /// A subscriber was disconnected, because it may have missed messages from another site.
    #[error("unsubscribed: {0}")]
    Unsubscribed(String),
    /// The reply contradicts what was acknowledged, or is invalid.
    #[error("WRONG: {0}")]
    Wrong(String),
}

impl Failure {
    pub(super) const fn may_be_stored(&self) -> bool {
        !matches!(self, Self::Rejected(_))
    }

    /// Attributes a failure to a site that is unreachable or down. That does not excuse a wrong reply.
    pub(super) fn remote(self) -> Self {
        if matches!(self, Self::Wrong(_) | Self::Remote(_)) { self } else { Self::Remote(Box::new(self)) }
    }

    /// Classifies the failure of a subscriber in a cluster with sites.
    pub(super) fn of_subscriber(self) -> Self {
        if let Self::Reconnected(cause) = self { Self::Unsubscribed(cause) } else { self.remote() }
    }

    /// Classifies an error of a connection.
    pub(super) fn from_io(error: &anyhow::Error) -> Self {
        let is_timeout = error.chain().any(|cause| {
            let kind = cause.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
            matches!(kind, Some(ErrorKind::WouldBlock | ErrorKind::TimedOut))
                || matches!(cause.downcast_ref(), Some(ureq::Error::Timeout(_)))
        });
        if is_timeout { Self::Unknown(format!("{error:#}")) } else { Self::Reconnected(format!("{error:#}")) }
    }
}

/// Returns [`Failure::Wrong`] with a message unless a condition holds.
macro_rules! require {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(Failure::Wrong(format!($($message)+)));
        }
    };
}
pub(super) use require;

/// Repeats an operation until it succeeds or its reply is wrong. Clients that never pause can overload the nodes.
pub(super) fn retry<T>(mut operation: impl FnMut() -> Result<T, Failure>) -> Result<T, Failure> {
    for _ in 1..MAX_ATTEMPTS {
        match operation() {
            result @ (Ok(_) | Err(Failure::Wrong(_))) => return result,
            Err(failure) => println!("{failure}"),
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    operation()
}

/// The addresses and credentials of one node.
struct NodePorts {
    redis: Endpoint,
    http: Endpoint,
}

/// The application's configuration. When it changes, every client reconnects, as after a deployment.
#[derive(Default)]
pub(super) struct Deployment {
    nodes: RwLock<Arc<[NodePorts]>>,
    /// The total size of the keys and values that the clients have written or published.
    pub(super) written_bytes: AtomicU64,
}

impl Deployment {
    pub(super) fn update(&self, cluster: &TestCluster, nodes: Range<usize>, secret: &str) {
        let ports = |at| NodePorts {
            redis: cluster.redis(at).with_secret(Some(secret)).with_timeout(REDIS_TIMEOUT),
            http: cluster.http(at).endpoint().with_secret(Some(secret)).with_timeout(HTTP_TIMEOUT),
        };
        *self.nodes.write() = nodes.map(ports).collect();
    }

    fn nodes(&self) -> Arc<[NodePorts]> {
        Arc::clone(&self.nodes.read())
    }
}

#[derive(Deserialize)]
struct ErrorBody {
    error: String,
    detail: ErrorDetail,
}

#[derive(Deserialize)]
struct ErrorDetail {
    #[serde(default)]
    may_be_stored: bool,
}

/// One Redis and one HTTP connection, which are opened on demand.
pub(super) struct Connections<'a> {
    deployment: &'a Deployment,
    nodes: Arc<[NodePorts]>,
    /// The indexes of the nodes, in the order in which they are asked for the master.
    sentinels: Vec<usize>,
    redis: Option<RawClient>,
    /// The number of Redis connections that have been opened.
    redis_count: u64,
    http: Option<HttpClient>,
    /// The index of the node that HTTP requests go to, modulo the number of nodes.
    http_node: usize,
    /// The index of the only node to use, if the connections do not fail over.
    only_node: Option<usize>,
}

impl<'a> Connections<'a> {
    pub(super) fn new(deployment: &'a Deployment) -> Self {
        let nodes = deployment.nodes();
        let http_node = rand::random_range(0..12);
        let mut sentinels = Vec::from_iter(0..nodes.len());
        sentinels.shuffle(&mut rand::rng());
        Self {
            deployment,
            nodes,
            sentinels,
            redis: None,
            redis_count: 0,
            http: None,
            http_node,
            only_node: None,
        }
    }

    /// Creates connections that always use the node with the given index in the deployment, whichever is the master.
    pub(super) fn to_node(deployment: &'a Deployment, node: usize) -> Self {
        Self { only_node: Some(node), ..Self::new(deployment) }
    }

    /// Closes the connections and returns `true` if the deployment has changed. Call this between operations.
    pub(super) fn follow_deployment(&mut self) -> bool {
        let has_changed = !Arc::ptr_eq(&self.deployment.nodes(), &self.nodes);
        if has_changed {
            *self = Self {
                redis_count: self.redis_count,
                only_node: self.only_node,
                ..Self::new(self.deployment)
            };
        }
        has_changed
    }

    /// Connects to the master that the first responding node names. Like redis-py, asks that node first from then on.
    fn connect_to_master(&mut self) -> Result<RawClient, Failure> {
        let mut errors = Vec::new();
        for position in 0..self.sentinels.len() {
            let sentinel = &self.nodes[self.sentinels[position]];
            let connect = || {
                let command = ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"].map(Vec::from);
                let reply = RawClient::connect(&sentinel.redis)?.call(&command)?;
                anyhow::ensure!(reply.strings().len() == 2, "{reply}");
                let mut master = sentinel.redis.clone();
                master.address = String::from_utf8(reply.strings().join(&b':'))?;
                RawClient::connect(master)
            };
            match connect() {
                Ok(client) => {
                    self.sentinels.swap(0, position);
                    return Ok(client);
                }
                Err(error) => errors.push(format!("{error:#}")),
            }
        }
        Err(Failure::Rejected(format!("no Sentinel names a reachable master: {errors:?}")))
    }

    /// Runs `request` on the Redis connection. After an error, the next request uses a new connection.
    pub(super) fn with_redis<T>(
        &mut self,
        request: impl FnOnce(&mut RawClient) -> anyhow::Result<T>,
    ) -> Result<T, Failure> {
        let mut client = self.take_redis()?;
        let reply = request(&mut client).map_err(|error| Failure::from_io(&error))?;
        self.redis = Some(client);
        Ok(reply)
    }

    /// Opens the Redis connection if necessary, and returns a number that identifies it.
    pub(super) fn redis_id(&mut self) -> Result<u64, Failure> {
        self.redis = Some(self.take_redis()?);
        Ok(self.redis_count)
    }

    fn take_redis(&mut self) -> Result<RawClient, Failure> {
        if let Some(client) = self.redis.take() {
            return Ok(client);
        }
        self.redis_count += 1;
        match self.only_node {
            Some(node) => {
                RawClient::connect(&self.nodes[node].redis).map_err(|error| Failure::from_io(&error))
            }
            None => self.connect_to_master(),
        }
    }

    fn count_written(&self, bytes: usize) {
        self.deployment.written_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Sends a Redis command. Returns an error reply only if it is `NOSCRIPT`.
    pub(super) fn redis(&mut self, words: &[&str]) -> Result<Frame, Failure> {
        let command: Vec<Vec<u8>> = words.iter().map(|word| Vec::from(*word)).collect();
        let reply = self.with_redis(|client| client.call(&command))?;
        if !["GET", "HGET", "ZSCORE", "SUBSCRIBE"].contains(&words[0]) {
            self.count_written(words[1..].iter().map(|word| word.len()).sum());
        }
        let Frame::Scalar(b'-', error) = &reply else { return Ok(reply) };
        let message = format!("{} {:.40}: {reply}", words[0], words[1]);
        match error.split(|byte| *byte == b' ').next() {
            Some(b"NOSCRIPT") => Ok(reply),
            Some(b"TRYAGAIN") => Err(Failure::Rejected(message)),
            Some(b"UNAVAILABLE") => Err(Failure::Unknown(message)),
            _ => Err(Failure::Wrong(message)),
        }
    }

    /// Sends an HTTP request, and returns a response with a status below 400, or 404. After a failure, the next request goes
    /// to another node.
    pub(super) fn http(
        &mut self,
        method: &str,
        path: &str,
        headers: Headers<'_>,
        body: &str,
    ) -> Result<HttpResponse, Failure> {
        if method != "GET" {
            self.count_written(path.len() + body.len());
        }
        let endpoint = &self.nodes[self.only_node.unwrap_or(self.http_node % self.nodes.len())].http;
        let client = self.http.get_or_insert_with(|| HttpClient::new(endpoint).with_keep_alive());
        let failure = match client.send(method, path, headers, body.as_bytes()) {
            Ok(response) if response.status < 400 || response.status == 404 => return Ok(response),
            Ok(response) => {
                let message = format!("{method} {path}: {}", String::from_utf8_lossy(&response.body));
                match serde_json::from_slice::<ErrorBody>(&response.body) {
                    Ok(body) if body.error == "shutting-down" => Failure::Reconnected(message),
                    Ok(body) if body.error == "outcome-unknown" || body.detail.may_be_stored => {
                        Failure::Unknown(message)
                    }
                    Ok(_) if matches!(response.status, 429 | 503 | 507) => Failure::Rejected(message),
                    _ => Failure::Wrong(message),
                }
            }
            Err(error) => Failure::from_io(&error),
        };
        self.http = None;
        self.http_node += 1;
        Err(failure)
    }
}
