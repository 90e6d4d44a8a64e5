//! Limits the number of open HTTP and Redis connections, and closes connections that block others.
//!
//! Behind a load balancer, all clients have one address and often one user, so no share applies below the
//! limit. A connection counts toward the limit once it has *authenticated*, which means that it has been
//! authorized to use the cluster. If the limit is reached, a connection is rejected at that point, unless
//! another client has more connections and loses one instead.
//!
//! A new connection is always accepted, so that health checks work and a rejected client receives an error.
//! Unauthenticated connections can use the free part of the limit and a few spare slots. Beyond that they
//! evict each other, and never an authenticated connection.
//!
//! A connection also records its client's credential, and is closed as soon as that is revoked.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use gramme_api::Login;
use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::{ClientId, ConnectionCounts, Interface, Rejection, Rejections};

/// The size of a connection's read buffer. The headers of a request must fit in it.
///
/// Any client can fill it without authenticating, so it must leave room for the rest of the connection's state.
pub const READ_BUFFER_BYTES: usize = CONNECTION_BYTES / 2;
/// The memory that a connection may use without a reservation, in bytes.
pub const CONNECTION_BYTES: usize = 64 << 10;
/// The number of unauthenticated connections that may be open in addition to the limit.
const SPARE_CONNECTIONS: usize = 64;
/// The number of file descriptors reserved for the commit log, sockets and other uses besides the storage
/// engine's data files.
const RESERVED_FDS: u64 = 96;
/// The time for which a client may make the node wait without transferring anything, in microseconds.
pub(super) const MAX_CREDIT_US: u64 = 5_000_000;
/// The waiting time that a client earns with each byte, in microseconds. It corresponds to 16 kB/s.
const CREDIT_US_PER_BYTE: u64 = 62;

/// Returns the address to which per-client limits apply: an IPv4 address unchanged, or the /64 prefix of an
/// IPv6 address.
///
/// A single machine can own a whole IPv6 /64 network.
pub fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// Raises the process's limit on open files to the hard limit, because the store needs many files.
pub fn raise_fd_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // macOS reports no hard limit, but rejects a value above `kern.maxfilesperproc`. If every attempt fails,
    // the connection limit is lower.
    let _ = std::iter::successors(Some(maximum.unwrap_or(1 << 20)), |files| Some(files / 2))
        .take_while(|files| current.is_some_and(|current| *files > current))
        .find(|files| setrlimit(Resource::Nofile, Rlimit { current: Some(*files), maximum }).is_ok());
}

/// Returns the `configured` connection limit, or logs and returns a lower one if there are too few file
/// descriptors or the connections could use more than `memory_bytes`.
///
/// `store_files` descriptors are reserved, because the process would exit if the store could not open a file.
pub fn max_connections(configured: usize, memory_bytes: u64, store_files: u64) -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let by_files = files.saturating_sub(store_files + RESERVED_FDS + SPARE_CONNECTIONS as u64);
    let by_memory = memory_bytes / CONNECTION_BYTES as u64;
    let limit = (configured as u64).min(by_files.min(by_memory).max(64)) as usize;
    if limit < configured {
        let remedy = if by_files < by_memory {
            "raise the hard limit on open files (`ulimit -Hn`)"
        } else {
            "give the node more memory"
        };
        tracing::warn!("lowered max_connections from {configured} to {limit}; to allow more, {remedy}");
    }
    limit
}

/// The registry of open HTTP and Redis connections, which enforces the connection limit.
#[derive(Debug)]
pub struct Connections {
    limit: usize,
    /// The counts of open client connections per protocol, which the `open_connections` metric reports.
    counts: Arc<ConnectionCounts>,
    rejections: Arc<Rejections>,
    started_at: Instant,
    open: Mutex<OpenConnections>,
}

#[derive(Debug, Default)]
struct OpenConnections {
    last_id: u64,
    unauthenticated: ConnectionSet,
    authenticated: ConnectionSet,
}

/// A set of connections that are grouped by client.
#[derive(Debug, Default)]
struct ConnectionSet {
    client_by_id: BTreeMap<u64, ClientId>,
    by_client: BTreeMap<ClientId, BTreeMap<u64, Arc<Activity>>>,
}

impl ConnectionSet {
    fn len(&self) -> usize {
        self.client_by_id.len()
    }

    fn insert(&mut self, client: ClientId, activity: Arc<Activity>) {
        self.client_by_id.insert(activity.id, client.clone());
        self.by_client.entry(client).or_default().insert(activity.id, activity);
    }

    fn remove(&mut self, id: u64) -> Option<Arc<Activity>> {
        let client = self.client_by_id.remove(&id)?;
        let own = self.by_client.get_mut(&client)?;
        let removed = own.remove(&id);
        if own.is_empty() {
            self.by_client.remove(&client);
        }
        removed
    }

    /// Removes the longest-idle connection of the client with the most connections, if that client has more
    /// than `threshold`. Subscribers are chosen last, because they are idle while in use. Takes time linear in the
    /// number of connections.
    fn remove_idlest(&mut self, threshold: usize) -> Option<Arc<Activity>> {
        let heaviest =
            self.by_client.values().max_by_key(|own| own.len()).filter(|own| own.len() > threshold)?;
        let id = heaviest
            .values()
            .min_by_key(|activity| {
                (
                    activity.is_subscribed.load(Ordering::Relaxed),
                    activity.last_used_us.load(Ordering::Relaxed),
                )
            })?
            .id;
        self.remove(id)
    }
}

impl Connections {
    /// Creates an empty registry that allows `limit` authenticated connections.
    pub fn new(limit: usize, counts: Arc<ConnectionCounts>, rejections: Arc<Rejections>) -> Arc<Self> {
        Arc::new(Self { limit, counts, rejections, started_at: Instant::now(), open: Mutex::default() })
    }

    /// Returns the maximum number of authenticated connections.
    pub const fn limit(&self) -> usize {
        self.limit
    }

    /// Registers a new, unauthenticated connection. Evicts another unauthenticated connection if too many
    /// connections are open.
    pub fn admit(self: &Arc<Self>, peer: IpAddr, interface: Interface) -> ConnectionPermit {
        let mut open = self.lock();
        let is_full = open.authenticated.len() + open.unauthenticated.len() >= self.limit + SPARE_CONNECTIONS;
        let evicted = if is_full { open.unauthenticated.remove_idlest(0) } else { None };
        open.last_id += 1;
        let activity = Arc::new(Activity {
            id: open.last_id,
            peer,
            started_at: self.started_at,
            last_used_us: AtomicU64::new(0),
            is_authenticated: AtomicBool::new(false),
            is_subscribed: AtomicBool::new(false),
            slow_at_us: AtomicU64::new(0),
            has_started: AtomicBool::new(false),
            eviction: OnceLock::new(),
            evict: Notify::new(),
            credentials: Mutex::default(),
            revoke: Notify::new(),
        });
        activity.record_io(0);
        open.unauthenticated.insert(ClientId::Address(peer), Arc::clone(&activity));
        drop(open);
        self.evict(evicted, Rejection::Evicted);
        self.counts.record_open(interface);
        ConnectionPermit { connections: Arc::clone(self), interface, activity }
    }

    /// Counts a connection toward the limit, because `client` has been authorized on it. Does nothing if it is
    /// already counted.
    ///
    /// Returns `false` if the limit is reached. The caller must then send an error and close the connection.
    #[must_use]
    pub fn authenticate(&self, activity: &Activity, client: &ClientId) -> bool {
        if activity.is_authenticated() {
            return true;
        }
        let mut open = self.lock();
        // Otherwise, the connection has been evicted and is about to close.
        if !open.unauthenticated.client_by_id.contains_key(&activity.id) {
            return false;
        }
        let mut evicted = None;
        if open.authenticated.len() >= self.limit {
            let own = open.authenticated.by_client.get(client).map_or(0, BTreeMap::len);
            evicted = open.authenticated.remove_idlest(own + 1);
            if evicted.is_none() {
                drop(open);
                self.rejections.record(Rejection::MaxConnections, &ClientId::Address(activity.peer));
                return false;
            }
        }
        if let Some(moved) = open.unauthenticated.remove(activity.id) {
            open.authenticated.insert(client.clone(), moved);
        }
        drop(open);
        activity.is_authenticated.store(true, Ordering::Relaxed);
        self.evict(evicted, Rejection::Evicted);
        true
    }

    /// Closes the connections whose credential is not valid, and returns their credentials. Takes time linear in the
    /// number of connections.
    pub fn close_revoked(&self, is_valid: impl Fn(&Credential) -> bool) -> Vec<Credential> {
        let open = self.lock();
        let all =
            [&open.authenticated, &open.unauthenticated].into_iter().flat_map(|set| set.by_client.values());
        let revoke = |activity: &Arc<Activity>| {
            let revoked = activity.credentials().iter().find(|credential| !is_valid(credential)).cloned();
            revoked.inspect(|_| activity.revoke.notify_one())
        };
        all.flat_map(BTreeMap::values).filter_map(revoke).collect()
    }

    /// Evicts a connection whose client is slow. Does nothing if it is already evicted or closed.
    pub(super) fn evict_slow(&self, activity: &Activity) {
        let mut open = self.lock();
        let evicted =
            open.authenticated.remove(activity.id).or_else(|| open.unauthenticated.remove(activity.id));
        drop(open);
        self.evict(evicted, Rejection::SlowClient);
    }

    fn evict(&self, evicted: Option<Arc<Activity>>, reason: Rejection) {
        if let Some(activity) = evicted {
            activity.eviction.get_or_init(|| reason);
            activity.evict.notify_one();
            self.rejections.record(reason, &ClientId::Address(activity.peer));
        }
    }

    fn lock(&self) -> MutexGuard<'_, OpenConnections> {
        self.open.lock()
    }
}

/// The reason that a client was allowed to use the cluster.
#[derive(Clone, Debug)]
pub enum Credential {
    /// The cluster had no users.
    Anonymous,
    Secret(Arc<Login>),
}

impl From<Option<Arc<Login>>> for Credential {
    fn from(login: Option<Arc<Login>>) -> Self {
        login.map_or(Self::Anonymous, Self::Secret)
    }
}

/// The state of one client connection that determines whether it is evicted.
#[derive(Debug)]
pub struct Activity {
    id: u64,
    peer: IpAddr,
    /// The origin of the times in this struct.
    started_at: Instant,
    /// The time of the last read or write, in microseconds.
    last_used_us: AtomicU64,
    is_authenticated: AtomicBool,
    is_subscribed: AtomicBool,
    /// The time at which the credit of the current transfer runs out, in microseconds.
    slow_at_us: AtomicU64,
    has_started: AtomicBool,
    eviction: OnceLock<Rejection>,
    evict: Notify,
    /// The credentials of the requests in progress, or that of the last request.
    credentials: Mutex<Vec<Credential>>,
    revoke: Notify,
}

impl Activity {
    /// Returns the credential that the client has used last.
    pub fn credential(&self) -> Option<Credential> {
        self.credentials().last().cloned()
    }

    /// Sets the only credential whose revocation closes the connection, and returns the last one.
    pub fn replace_credential(&self, credential: Option<Credential>) -> Option<Credential> {
        let mut credentials = self.credentials();
        let last = credentials.pop();
        credentials.clear();
        credentials.extend(credential);
        last
    }

    /// Adds a credential whose revocation closes the connection, while requests of earlier ones may still be running.
    pub fn add_credential(&self, credential: Credential) {
        self.credentials().push(credential);
    }

    /// Records that all requests of earlier credentials have finished.
    pub fn keep_last_credential(&self) {
        let mut credentials = self.credentials();
        let earlier = credentials.len().saturating_sub(1);
        credentials.drain(..earlier);
    }

    fn credentials(&self) -> MutexGuard<'_, Vec<Credential>> {
        self.credentials.lock()
    }

    /// Runs `serve`, which must be all work for the connection, until it ends or the credential is revoked.
    ///
    /// `serve` is not polled again after [`Connections::close_revoked`] has returned.
    pub async fn until_revoked<T>(&self, serve: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.revoke.notified() => None,
            output = serve => Some(output),
        }
    }

    /// Records that `bytes` were sent or received, which resets the connection's idle time.
    pub fn record_io(&self, bytes: usize) {
        let now = self.now_us();
        self.last_used_us.store(now, Ordering::Relaxed);
        let earned = self.slow_at_us.load(Ordering::Relaxed) + bytes as u64 * CREDIT_US_PER_BYTE;
        self.slow_at_us.store(earned.min(now + MAX_CREDIT_US), Ordering::Relaxed);
    }

    /// Returns `true` if the connection counts toward the connection limit.
    pub fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Ordering::Relaxed)
    }

    /// Sets whether the connection waits for pub/sub messages. Such connections are evicted last.
    pub fn set_subscribed(&self, is_subscribed: bool) {
        self.is_subscribed.store(is_subscribed, Ordering::Relaxed);
    }

    /// Sets whether the connection's current request has passed anything to the replica.
    pub fn set_has_started(&self, has_started: bool) {
        self.has_started.store(has_started, Ordering::Relaxed);
    }

    /// Returns `true` if the connection's current request has passed anything to the replica.
    pub fn has_started(&self) -> bool {
        self.has_started.load(Ordering::Relaxed)
    }

    /// Returns the reason that the connection was evicted, if it was.
    pub fn eviction(&self) -> Option<Rejection> {
        self.eviction.get().copied()
    }

    /// Makes [`ConnectionPermit::evicted`] complete. The connection counts toward the limit until it closes.
    pub fn interrupt(&self) {
        self.evict.notify_one();
    }

    /// Sets the time for which the client may make the node wait from now on, in microseconds.
    pub(super) fn set_credit_us(&self, credit_us: u64) {
        self.slow_at_us.store(self.now_us() + credit_us, Ordering::Relaxed);
    }

    /// Returns the time for which the client may still make the node wait, in microseconds.
    pub(super) fn credit_us(&self) -> u64 {
        self.slow_at_us.load(Ordering::Relaxed).saturating_sub(self.now_us())
    }

    /// Returns the time since the last read or write, in microseconds.
    pub fn idle_us(&self) -> u64 {
        self.now_us().saturating_sub(self.last_used_us.load(Ordering::Relaxed))
    }

    fn now_us(&self) -> u64 {
        self.started_at.elapsed().as_micros() as u64
    }
}

/// A permit for one open client connection, released when the permit is dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    connections: Arc<Connections>,
    interface: Interface,
    activity: Arc<Activity>,
}

impl ConnectionPermit {
    /// Returns the state that determines whether the connection is evicted.
    pub const fn activity(&self) -> &Arc<Activity> {
        &self.activity
    }

    /// Waits until the connection is evicted in favor of another connection.
    pub async fn evicted(&self) {
        self.activity.evict.notified().await;
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut open = self.connections.lock();
        open.authenticated.remove(self.activity.id);
        open.unauthenticated.remove(self.activity.id);
        self.connections.counts.record_close(self.interface);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use futures_util::FutureExt;

    use super::*;

    fn peer(last: u8) -> IpAddr {
        Ipv4Addr::new(10, 0, 0, last).into()
    }

    fn is_evicted(permit: &ConnectionPermit) -> bool {
        permit.evicted().now_or_never().is_some()
    }

    fn log_in(connections: &Arc<Connections>, user: &str) -> Option<ConnectionPermit> {
        let permit = connections.admit(peer(1), Interface::Redis);
        connections.authenticate(permit.activity(), &ClientId::User(user.into())).then_some(permit)
    }

    #[test]
    fn one_user_can_use_all_connections_until_another_needs_some() {
        let rejections = Arc::new(Rejections::default());
        let connections = Connections::new(16, Arc::default(), Arc::clone(&rejections));
        let first: Vec<_> = std::iter::from_fn(|| log_in(&connections, "first")).collect();
        assert!(first.len() == 16 && !first.iter().any(is_evicted));
        assert_eq!(rejections.count(Rejection::MaxConnections), 1);
        let second: Vec<_> = std::iter::from_fn(|| log_in(&connections, "second")).collect();
        assert_eq!((second.len(), first.iter().filter(|permit| is_evicted(permit)).count()), (8, 8));
    }

    #[test]
    fn unauthenticated_connections_evict_only_those_of_heaviest_address() {
        let connections = Connections::new(16, Arc::default(), Arc::default());
        let users: Vec<_> = std::iter::from_fn(|| log_in(&connections, "user")).collect();
        let probe = connections.admit(peer(2), Interface::Http);
        let flood: Vec<_> =
            (0..SPARE_CONNECTIONS + 9).map(|_| connections.admit(peer(1), Interface::Http)).collect();
        assert!(!users.iter().chain([&probe]).any(is_evicted));
        assert!(flood[..10].iter().all(is_evicted) && !flood[10..].iter().any(is_evicted));
        drop((users, probe, flood));
        let open = connections.lock();
        assert!(open.authenticated.by_client.is_empty() && open.unauthenticated.by_client.is_empty());
    }

    #[test]
    fn subscribers_are_evicted_last() {
        let connections = Connections::new(4, Arc::default(), Arc::default());
        let first: Vec<_> = std::iter::from_fn(|| log_in(&connections, "first")).collect();
        for permit in &first[..3] {
            permit.activity().set_subscribed(true);
        }
        assert!(log_in(&connections, "second").is_some());
        assert_eq!(first.iter().map(is_evicted).collect::<Vec<_>>(), [false, false, false, true]);
    }

    #[test]
    fn open_connections_are_counted_by_interface() {
        let counts = Arc::new(ConnectionCounts::default());
        let connections = Connections::new(16, Arc::clone(&counts), Arc::default());
        let permits = [Interface::Http, Interface::Redis, Interface::Redis]
            .map(|interface| connections.admit(peer(1), interface));
        assert_eq!(counts.snapshot(), [1, 2, 0]);
        drop(permits);
        assert_eq!(counts.snapshot(), [0, 0, 0]);
    }
}
