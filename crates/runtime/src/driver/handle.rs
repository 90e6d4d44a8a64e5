//! The request handle and shared state through which other threads access the driver.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use gramme_api::{ClientRequest, Response, StrictKeys};
use gramme_base::ClusterVersion;
use gramme_config::config::{AUDIT_TARGET, Config};
use gramme_config::log_names;
use gramme_connections::offload::Offload;
use gramme_connections::registry::{Activity, Connections, Credential};
use gramme_connections::reservation::ClientMemory;
use gramme_connections::{ClientId, PauseSignal, turns};
use gramme_object::REDIS_TYPE;
use gramme_pubsub::Broker;
use gramme_quorum::{GetError, PutError};
use gramme_replica::{ClientRoutes, Replica};
use gramme_ring::NodeId;
use gramme_wire::client::RingReply;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::admission::{Admission, RequestPermit};
use super::disk::Commits;
use super::disk_monitor::DiskMonitor;
use super::erase::Eraser;
use super::frames::MessageQueues;
use super::peers::PeerSnapshot;
use super::read_queue::ReadPools;
use super::request_queue::{RequestQueue, Requests};
use super::scripts::ScriptRunner;
use super::slow_requests::Subject;
use super::stop::StopProgress;
use crate::access::Authorizer;
use crate::clock::ClusterClock;
use crate::history::History;
use crate::memory::MemoryBudget;
use crate::metrics::{ConnectionCounts, Interface, Metrics, Operation, PeerPaths, Rejection, Rejections};
use crate::node_info::NodeInfo;
use crate::slow_log::SlowLog;

/// The node state that the driver, which runs the replica's event loops, shares with other threads.
pub struct Shared {
    pub ring: RingReply,
    pub metrics: Metrics,
    pub rejections: Arc<Rejections>,
    pub clock: ClusterClock,
    pub max_value_bytes: usize,
    pub budget: MemoryBudget,
    pub(super) config: Config,
    pub(super) disk_monitor: DiskMonitor,
    pub(super) eraser: Eraser,
    /// Whether the node is running in rescue mode, in which it keeps running although it was force-removed
    /// from its cluster.
    pub is_rescue_mode: bool,
    pub stopping: AtomicBool,
    pub(super) stop_progress: StopProgress,
    /// Notified when the store must be reopened. The server then shuts down gracefully, and stopping the driver returns
    /// the reason.
    pub reopen_due: Notify,
    /// Whether the node has closed its Redis port, because it cannot serve any database.
    pub is_redis_port_closed: AtomicBool,
    pub pause_signal: Arc<PauseSignal>,
    pub open_connections: Arc<ConnectionCounts>,
    /// The open HTTP and Redis connections.
    pub connections: Arc<Connections>,
    /// The memory for in-flight HTTP and Redis requests and responses.
    pub memory: Arc<ClientMemory>,
    /// The subscriptions at this node, and the messages that wait for them.
    pub pubsub: Arc<Broker>,
    pub(super) read_pools: ReadPools,
    /// The number of HTTP and Redis requests that were not admitted.
    overloads: AtomicU64,
    /// The number of writes to Redis databases that this node has answered, through any interface and with any outcome.
    pub database_writes: AtomicU64,
    /// The expiry of the node's certificate as Unix time in seconds.
    pub cert_expires_at: AtomicU64,
    /// The time at which the threads that serve clients last reported that they are responsive.
    last_served_at: Mutex<std::time::Instant>,
    pub(super) commits: Arc<Commits>,
    peer_snapshot: Mutex<Arc<PeerSnapshot>>,
    /// The number of times that the shared snapshot of peer connections has been replaced, which lets workers
    /// detect an outdated copy.
    snapshot_version: AtomicU64,
    stats: Mutex<StatsSnapshot>,
    /// The time at which the node's driver last reported that the node is ready.
    ready_at: Mutex<Option<std::time::Instant>>,
    /// The members to which clients can connect, with the time at which the driver published them.
    client_routes: Mutex<Option<(std::time::Instant, Arc<ClientRoutes>)>>,
    /// The gossip metadata of each member, as the driver last published it.
    member_metadata: Mutex<BTreeMap<NodeId, Bytes>>,
    identity_conflict: Mutex<Option<(std::time::Instant, String)>>,
    pub history: History,
    pub slow_log: SlowLog,
    /// The queue for the interfaces' work on whole collections.
    pub offload: Offload,
    /// The queue for large writes to collections. They lock their keys, so they must not wait behind reads.
    pub(super) write_offload: Offload,
    pub(super) message_queues: MessageQueues,
    /// The interpreter for scripts. Until it is set, and after it is dropped, scripts fail as if the node were busy.
    pub script_runner: OnceLock<Weak<dyn ScriptRunner>>,
    /// The cluster's users, or `None` until this node has received them.
    users: Mutex<Option<Arc<Authorizer>>>,
    strict_keys: Mutex<Option<Arc<StrictKeys>>>,
}

/// The replica and storage metrics that the driver last published.
#[derive(Clone, Copy, Debug, Default)]
pub struct StatsSnapshot {
    pub replica: gramme_api::Stats,
    pub(crate) storage: gramme_storage::raw::Stats,
}

impl Shared {
    pub(super) fn new(
        ring: RingReply,
        config: &Config,
        budget: MemoryBudget,
        max_connections: usize,
    ) -> Self {
        let Config { max_value_bytes, is_rescue_mode, slow_log_threshold_ms, .. } = *config;
        let layout = Arc::new(ring.layout.clone());
        let snapshot = PeerSnapshot {
            layout,
            nodes: BTreeMap::new(),
            unassigned_nodes: 0,
            addresses: ring.addresses.clone(),
        };
        let counts = Arc::new(ConnectionCounts::default());
        let rejections = Arc::new(Rejections::default());
        let connections = Connections::new(max_connections, Arc::clone(&counts), Arc::clone(&rejections));
        let memory = ClientMemory::new(
            budget.client_requests,
            max_value_bytes,
            Arc::clone(&connections),
            Arc::clone(&rejections),
        );
        Self {
            ring,
            metrics: Metrics::default(),
            rejections,
            clock: ClusterClock::default(),
            max_value_bytes,
            budget,
            config: config.clone(),
            disk_monitor: DiskMonitor::new(),
            eraser: Eraser::new(),
            is_rescue_mode,
            stopping: AtomicBool::new(false),
            stop_progress: StopProgress::default(),
            reopen_due: Notify::new(),
            is_redis_port_closed: AtomicBool::new(false),
            pause_signal: Arc::new(PauseSignal::new(tokio::time::Instant::now())),
            open_connections: counts,
            connections,
            memory,
            pubsub: Broker::new(rand::random(), budget.pubsub),
            read_pools: ReadPools::new(budget.native_clients),
            overloads: AtomicU64::new(0),
            database_writes: AtomicU64::new(0),
            cert_expires_at: AtomicU64::new(0),
            last_served_at: Mutex::new(std::time::Instant::now()),
            commits: Arc::default(),
            peer_snapshot: Mutex::new(Arc::new(snapshot)),
            snapshot_version: AtomicU64::new(0),
            stats: Mutex::default(),
            ready_at: Mutex::default(),
            client_routes: Mutex::default(),
            member_metadata: Mutex::default(),
            identity_conflict: Mutex::default(),
            history: History::default(),
            slow_log: SlowLog::new(Duration::from_millis(slow_log_threshold_ms as u64)),
            offload: Offload::new(config.worker_threads.into()),
            write_offload: Offload::new(config.worker_threads.max(2).into()),
            message_queues: MessageQueues::new(config.worker_threads.max(2).into()),
            script_runner: OnceLock::new(),
            users: Mutex::default(),
            strict_keys: Mutex::default(),
        }
    }

    pub(super) fn publish(
        &self,
        mut replica: gramme_api::Stats,
        storage: gramme_storage::raw::Stats,
        is_ready: bool,
    ) {
        replica.requests_overloaded += self.overloads.load(Ordering::Relaxed);
        *self.stats.lock() = StatsSnapshot { replica, storage };
        let at = is_ready.then(std::time::Instant::now);
        *self.ready_at.lock() = at;
    }

    /// Returns the replica and storage metrics that the driver last published.
    pub fn stats(&self) -> StatsSnapshot {
        *self.stats.lock()
    }

    /// Returns `true` if all of this node's replicas are quorum-eligible, and every key has a quorum of
    /// reachable, eligible owners.
    ///
    /// A hung driver stops reporting, and the node is then not ready. Neither is one that has yet to reopen its Redis port.
    pub fn is_ready(&self) -> bool {
        let at = *self.ready_at.lock();
        at.is_some_and(|at| at.elapsed() < READY_TTL) && self.is_open_to_clients()
    }

    /// Returns `true` if this node is a good place to send requests, even if some keys have no quorum at any node.
    pub fn should_receive_clients(&self) -> bool {
        self.client_routes().is_some_and(|routes| routes.can_serve && !routes.should_shed_clients())
            && self.users().is_some()
            && self.is_open_to_clients()
    }

    fn is_open_to_clients(&self) -> bool {
        !self.stopping.load(Ordering::Acquire)
            && !self.is_departing()
            && !self.is_redis_port_closed.load(Ordering::Relaxed)
    }

    /// Returns `true` if the node is about to be removed from the cluster, and must start no more requests for keys.
    pub fn is_departing(&self) -> bool {
        let routes = self.client_routes.lock();
        routes.as_ref().is_some_and(|(_, routes)| routes.is_departing)
    }

    pub(super) fn set_client_routes(&self, routes: ClientRoutes) {
        let routes = Some((std::time::Instant::now(), Arc::new(routes)));
        *self.client_routes.lock() = routes;
    }

    /// Returns the members to which clients can connect, or `None` if the driver has not reported them recently.
    pub fn client_routes(&self) -> Option<Arc<ClientRoutes>> {
        let routes = self.client_routes.lock().clone();
        routes.filter(|(at, _)| at.elapsed() < READY_TTL).map(|(_, routes)| routes)
    }

    /// Returns `true` unless this node is known to have reached a peer since it started, or to have none.
    pub fn has_started_alone(&self) -> bool {
        self.client_routes.lock().as_ref().is_none_or(|(_, routes)| routes.has_started_alone)
    }

    pub(super) fn set_member_metadata(&self, metadata: BTreeMap<NodeId, Bytes>) {
        let mut known = self.member_metadata.lock();
        for (node, changed) in metadata.iter().filter(|(node, new)| known.get(*node) != Some(*new)) {
            log_names::record(*node, &NodeInfo::from_metadata(changed.clone()).name);
        }
        *known = metadata;
    }

    /// Returns the name of a member, or `None` if this node has not received it.
    pub(super) fn node_name(&self, node: NodeId) -> Option<String> {
        let metadata = self.member_metadata.lock().get(&node).cloned()?;
        Some(NodeInfo::from_metadata(metadata).name).filter(|name| !name.is_empty())
    }

    /// Returns the measurements of the active connection to each peer.
    pub(crate) fn peer_paths(&self) -> PeerPaths {
        let snapshot = self.peer_snapshot();
        PeerPaths(snapshot.nodes.iter().map(|(id, peer)| (*id, peer.connection.path_stats())).collect())
    }

    /// Returns the current snapshot of the connections to other nodes.
    pub(super) fn peer_snapshot(&self) -> Arc<PeerSnapshot> {
        Arc::clone(&self.peer_snapshot.lock())
    }

    /// Returns `true` if clients on this machine need no secret while there are no users.
    pub const fn trusts_local_clients(&self) -> bool {
        self.config.trust_local_clients
    }

    /// Returns the cluster version of this node's layout.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.peer_snapshot().layout.cluster_version()
    }

    /// Returns the number of members in the cluster.
    pub fn members(&self) -> usize {
        self.peer_snapshot().layout.members().len()
    }

    /// Returns the number of nodes that are connected, including this one, but are not members. They serve clients too.
    pub fn unassigned_nodes(&self) -> usize {
        self.peer_snapshot().unassigned_nodes
    }

    /// Updates a worker's copy of the snapshot of peer connections, cluster layout and addresses if a newer
    /// one has been published.
    pub(super) fn refresh(&self, seen_version: &mut u64, snapshot: &mut Arc<PeerSnapshot>) {
        let version = self.snapshot_version.load(Ordering::Acquire);
        if std::mem::replace(seen_version, version) != version {
            *snapshot = self.peer_snapshot();
        }
    }

    pub(super) fn set_peer_snapshot(&self, snapshot: Arc<PeerSnapshot>) {
        let members = snapshot.nodes.iter().filter(|(node, _)| !snapshot.layout.is_removed(**node));
        self.pubsub.set_links(members.map(|(node, peer)| (*node, peer.connection.clone())));
        *self.peer_snapshot.lock() = snapshot;
        self.snapshot_version.fetch_add(1, Ordering::Release);
    }

    /// Records that the threads that serve clients are currently responsive.
    pub fn mark_serving(&self) {
        *self.last_served_at.lock() = std::time::Instant::now();
    }

    /// Returns `true` if a worker thread or the thread that accepts connections is stuck, so that clients
    /// receive no responses.
    pub(super) fn is_unresponsive(&self) -> bool {
        self.last_served_at.lock().elapsed() > UNRESPONSIVE_TIMEOUT
    }

    pub(super) fn set_users(&self, users: Authorizer) {
        if users.requires_auth() {
            gramme_config::auth_marker::record(&self.config.ring_file);
        }
        *self.users.lock() = Some(Arc::new(users));
        // The change is acknowledged only after this.
        self.close_revoked_connections();
    }

    /// Closes the HTTP and Redis connections whose credentials have expired or lost permissions.
    pub fn close_revoked_connections(&self) {
        // Holding the lock keeps a connection of a newer user from being judged by older users.
        let users = self.users.lock();
        let Some(users) = users.as_ref() else { return };
        let mut by_user = BTreeMap::<Arc<str>, usize>::new();
        for credential in self.connections.close_revoked(|credential| users.is_valid(credential)) {
            let name = match credential {
                Credential::Anonymous => "-".into(),
                Credential::Secret(login) => Arc::clone(&login.name),
            };
            *by_user.entry(name).or_default() += 1;
        }
        for (user, count) in by_user {
            tracing::info!(target: AUDIT_TARGET, user = &*user, count, "audit: closed connections whose credential was revoked");
        }
    }

    /// Returns what `node` is waiting for, if it has recently reported that it cannot open its store.
    pub fn reported_repair(&self, node: NodeId) -> Option<gramme_wire::peer::PendingRepair> {
        self.disk_monitor.reported_repair(node)
    }

    /// Returns the cluster's users, or `None` if this node has not received them yet.
    pub fn users(&self) -> Option<Arc<Authorizer>> {
        self.users.lock().clone()
    }

    pub(super) fn set_strict_keys(&self, patterns: Arc<StrictKeys>) {
        *self.strict_keys.lock() = Some(patterns);
    }

    /// Returns the patterns of the strict Redis keys, or `None` if this node has not received them yet.
    pub fn strict_keys(&self) -> Option<Arc<StrictKeys>> {
        self.strict_keys.lock().clone()
    }

    /// Returns the patterns if the bucket is a Redis database, and `None` for any other bucket.
    ///
    /// # Errors
    /// Fails if the patterns are needed, and this node has not received them yet.
    pub fn strict_keys_for(
        &self,
        bucket_type: &str,
        bucket: &[u8],
    ) -> Result<Option<Arc<StrictKeys>>, GetError> {
        if bucket_type != REDIS_TYPE || StrictKeys::database(bucket).is_none() {
            return Ok(None);
        }
        self.strict_keys().ok_or(GetError::Overloaded).map(Some)
    }

    /// Records that two processes or clusters with the same identity were seen.
    pub(super) fn record_identity_conflict(&self, message: String) {
        let now = std::time::Instant::now();
        *self.identity_conflict.lock() = Some((now, message));
    }

    /// Returns a description of a recent observation that two processes or two clusters have the same
    /// identity, if there is one.
    pub fn identity_conflict(&self) -> Option<String> {
        let conflict = self.identity_conflict.lock();
        conflict
            .as_ref()
            .filter(|(at, _)| at.elapsed() < IDENTITY_CONFLICT_TTL)
            .map(|(_, message)| message.clone())
    }
}

/// How long the node counts as ready to serve requests after its driver last reported readiness. The driver
/// renews it several times per second.
const READY_TTL: Duration = Duration::from_secs(3);
/// The time without a report from the threads that serve clients after which the node is unresponsive.
/// They report every two seconds.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the node's status keeps reporting two processes or clusters with the same identity after they
/// were last observed. The duplicate process retries every few seconds.
const IDENTITY_CONFLICT_TTL: Duration = Duration::from_secs(15);

/// The request queues of the worker threads, with the replica that maps requests to shards.
pub(super) struct RequestQueues {
    pub(super) replica: Arc<Replica>,
    pub(super) workers: Vec<RequestQueue>,
    pub(super) admission: Admission,
}

/// A handle for sending client requests to the node's driver. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    queues: Arc<RequestQueues>,
    pub shared: Arc<Shared>,
    /// The client on whose behalf requests are sent.
    pub client_id: ClientId,
    /// The HTTP connection on which the requests arrive, if any.
    pub connection: Option<Arc<Activity>>,
    /// The client protocol under which this handle's requests are counted in the metrics (the `interface`
    /// label). `None` for the node's own requests, whose duration is not recorded.
    interface: Option<Interface>,
}

impl Handle {
    pub(super) fn new(queues: RequestQueues, shared: Arc<Shared>) -> Self {
        Self {
            queues: Arc::new(queues),
            shared,
            client_id: ClientId::Address(Ipv4Addr::LOCALHOST.into()),
            connection: None,
            interface: None,
        }
    }

    /// Returns this request handle with its requests labeled in the metrics by the given client protocol,
    /// such as HTTP or Redis.
    #[must_use]
    pub fn with_interface(self, interface: Interface) -> Self {
        Self { interface: Some(interface), ..self }
    }

    /// Returns the ID of the node.
    pub fn node_id(&self) -> NodeId {
        self.queues.replica.id()
    }

    /// Returns a clone of this handle that sends requests on behalf of `client_id`.
    pub fn for_client(&self, client_id: ClientId) -> Self {
        Self { client_id, ..self.clone() }
    }

    /// Returns the number of `wanted` requests that a pipeline should send together at the node's current load, which is at
    /// least one. Reserves nothing.
    pub fn concurrency(&self, wanted: usize) -> usize {
        self.queues.admission.concurrency(&self.client_id, wanted)
    }

    /// Sends a client request to the local node's worker for the responsible shard, and waits for the
    /// response. Returns `None` if the node is shutting down.
    ///
    /// On a busy node, the request first waits for admission. If it is not admitted in time, it fails as overloaded and has
    /// changed nothing.
    pub async fn request(&self, mut request: ClientRequest) -> Option<Response> {
        let shard = self.queues.replica.shard_of(&request);
        // The Redis interface logs whole commands instead.
        let subject = (self.interface == Some(Interface::Http)).then(|| Subject::of(&request)).flatten();
        let subject = subject.map(|subject| (subject, Instant::now()));
        let is_internal = self.interface.is_none();
        let Some(permit) =
            self.queues.admission.admit(shard, &self.client_id, is_internal, &mut request).await
        else {
            return Some(self.reject(&request));
        };
        if let Some(connection) = &self.connection {
            connection.set_has_started(true);
        }
        let mut requests = self.requests();
        self.send(&mut requests, shard, request, 0, Some(permit));
        let response = requests.next().await.response?;
        if let Some((subject, started_at)) = subject {
            subject.observe(
                &self.shared,
                Interface::Http,
                &self.client_id,
                Some(&self.client_id),
                &response,
                started_at.elapsed(),
            );
        }
        // One task can receive many responses at once, and each may take long to render.
        turns::yield_if_due().await;
        Some(response)
    }

    pub(super) fn admission(&self) -> &Admission {
        &self.queues.admission
    }

    pub(super) fn shard_of(&self, request: &ClientRequest) -> usize {
        self.queues.replica.shard_of(request)
    }

    /// Creates an empty set of requests in flight.
    pub(super) fn requests(&self) -> Requests {
        Requests::new(self.interface)
    }

    /// Queues a request for `shard`, and adds it to `requests`.
    pub(super) fn send(
        &self,
        requests: &mut Requests,
        shard: usize,
        request: ClientRequest,
        position: usize,
        permit: Option<RequestPermit>,
    ) {
        requests.send(&self.queues.workers, shard, request, position, permit);
    }

    /// Returns a handle whose requests arrive in `queue`, instead of at the workers.
    #[cfg(test)]
    pub(super) fn diverted_to(&self, queue: &RequestQueue) -> Self {
        let RequestQueues { replica, workers, admission } = &*self.queues;
        let workers = vec![queue.clone(); workers.len()];
        Self::new(
            RequestQueues { replica: Arc::clone(replica), workers, admission: admission.clone() },
            Arc::clone(&self.shared),
        )
    }

    /// Sends a request that needs no admission, and whose response does not matter.
    pub(super) fn notify(&self, request: ClientRequest) {
        self.send(&mut Requests::new(None), self.shard_of(&request), request, 0, None);
    }

    /// Counts a request that was not admitted, and returns its response.
    pub(super) fn reject(&self, request: &ClientRequest) -> Response {
        let response = match request {
            ClientRequest::ListKeys(_) => {
                self.shared.rejections.record(Rejection::Listings, &self.client_id);
                return Response::ListKeys(Err(GetError::Overloaded));
            }
            ClientRequest::Put(_) => Response::Put(Err(PutError::Overloaded)),
            ClientRequest::Lock(_) => Response::Lock(Err(PutError::Overloaded)),
            ClientRequest::Range(_) => Response::Range(Err(GetError::Overloaded)),
            ClientRequest::IndexQuery(_) => Response::IndexQuery(Err(GetError::Overloaded)),
            _ => Response::Get(Err(GetError::Overloaded)),
        };
        self.shared.overloads.fetch_add(1, Ordering::Relaxed);
        if let Some(interface) = self.interface {
            self.shared.record_request(
                interface,
                Operation::from_request(request),
                &response,
                Duration::ZERO,
            );
        }
        response
    }

    /// Returns `true` if the credential of the handle's connection is no longer valid.
    pub fn is_revoked(&self) -> bool {
        let credential = self.connection.as_ref().and_then(|connection| connection.credential());
        credential.zip(self.shared.users()).is_some_and(|(credential, users)| !users.is_valid(&credential))
    }
}
