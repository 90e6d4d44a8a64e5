//! Keeps the node connected to every peer. In each pair of nodes, the one with the smaller ID dials.
//!
//! If a node restarts at another address, peers that dial its old address cannot reach it. They receive the
//! new address through gossip, which needs a connection. After some time without a connection, the node with
//! the larger ID therefore also dials.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use gramme_ring::NodeId;
use gramme_transport::ConnectError;
use gramme_transport::raw::{ConnectionId, Endpoint, Protocol};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::peers::PeerSnapshot;

/// The range of the random delay between connection attempts, in milliseconds.
const RETRY_INTERVAL_MS: std::ops::Range<u64> = 100..300;
/// After this many failed attempts, the next one uses a new source port.
const ATTEMPTS_PER_PORT: u32 = 3;
/// How soon after connecting a peer connection must close to be treated as rejected by the peer, which
/// triggers a longer backoff.
const REJECTION_WINDOW: Duration = Duration::from_secs(2);
const REJECTED_BACKOFF: Duration = Duration::from_secs(1);
/// The delay before dialing a peer again after a different node responded at its address, so that the wrong
/// node is not dialed continuously.
const WRONG_NODE_BACKOFF: Duration = Duration::from_secs(5);
/// The timeout for DNS resolution.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which a removed node is dialed, until a different node responds at its address.
const REMOVED_NODE_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The range of the random delay, in milliseconds, before the node with the larger ID dials a disconnected
/// peer that normally dials it.
const NON_INITIATOR_DELAY_MS: std::ops::Range<u64> = 2_000..4_000;
/// The number of peers per increase in the multiplier of the delay before a node dials a disconnected peer
/// that normally dials it.
///
/// When all nodes of a large cluster start together, the initiator may take longer to dial each peer.
const PEERS_PER_DELAY_FACTOR: usize = 10;
const MAX_DELAY_FACTOR: usize = 8;
/// The time that the node with the larger ID leaves to the other one for replacing their connection after a renewal.
const NON_INITIATOR_RENEWAL_DELAY: Duration = Duration::from_millis(1_500);
/// The range of the delay between attempts to replace a connection.
const RENEWAL_BACKOFF: std::ops::Range<Duration> = Duration::from_millis(250)..Duration::from_secs(10);

/// The result of dialing a peer's addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ConnectOutcome {
    NoResponse,
    WrongNode,
    Connected,
}

/// The addresses and connection status of a peer to stay connected to.
#[derive(Clone, Debug, Default)]
pub(super) struct Target {
    pub(crate) addresses: Vec<String>,
    pub(crate) is_connected: bool,
    /// Whether the peer was removed from the cluster. The peer may be unaware of this, or may have continued
    /// as a separate cluster.
    pub(crate) is_removed: bool,
    /// Whether the peer was connected when it was removed, and therefore knows that.
    pub(crate) has_left: bool,
}

/// The owner of one dialing task per peer. Dropping the manager aborts the tasks.
pub(super) struct ConnectionManager {
    pub(crate) endpoint: Endpoint,
    pub(crate) local_id: NodeId,
    pub(crate) rng: StdRng,
    pub(crate) tasks: JoinSet<()>,
    /// The tasks that replace connections with an outdated certificate.
    pub(crate) renewals: BTreeMap<ConnectionId, JoinSet<()>>,
    /// The number of peers that have a dialing task.
    pub(crate) peer_count: Arc<AtomicUsize>,
}

impl ConnectionManager {
    pub(crate) fn keep_connected(&mut self, peer: NodeId, target: &watch::Sender<Target>) {
        self.peer_count.fetch_add(1, Ordering::Relaxed);
        let endpoint = self.endpoint.clone();
        let peer_count = Arc::clone(&self.peer_count);
        let reconnector = Reconnector { endpoint, peer, is_initiator: self.local_id < peer, peer_count };
        let rng = StdRng::from_seed(self.rng.random());
        self.tasks.spawn(reconnector.keep_connected(target.subscribe(), rng));
    }

    /// Dials each peer whose connection has a certificate that this node has renewed since, until it is replaced.
    pub(crate) fn renew_connections(&mut self, peers: &PeerSnapshot) {
        let not_after = self.endpoint.credentials().not_after();
        let mut before = std::mem::take(&mut self.renewals);
        for (&peer, connections) in &peers.nodes {
            let old = &connections.connection;
            if old.local_not_after() >= not_after || peers.layout.is_removed(peer) {
                continue;
            }
            let endpoint = self.endpoint.clone();
            // A peer that has dialed from a new port does not listen there.
            let advertised = peers.addresses.iter().filter(|(node, _)| *node == peer && !old.is_outbound());
            let addresses: Vec<String> = [old.remote_address().to_string()]
                .into_iter()
                .chain(advertised.flat_map(|(_, at)| at.clone()))
                .collect();
            let mut delay = if self.local_id < peer { Duration::ZERO } else { NON_INITIATOR_RENEWAL_DELAY };
            let dial = async move {
                for text in addresses.iter().cycle() {
                    tokio::time::sleep(delay).await;
                    let Some(address) = resolve(text).await.into_iter().flatten().next() else { continue };
                    let result = endpoint.connect(address, Protocol::Node, Some(peer)).await;
                    delay = (2 * delay).clamp(RENEWAL_BACKOFF.start, RENEWAL_BACKOFF.end);
                    match result {
                        Ok(_) => delay = RENEWAL_BACKOFF.end,
                        Err(error) if delay == RENEWAL_BACKOFF.end => {
                            tracing::warn!(%peer, %error, "cannot connect with the renewed certificate; still trying");
                        }
                        Err(_) => {}
                    }
                }
            };
            self.renewals
                .insert(old.id(), before.remove(&old.id()).unwrap_or_else(|| JoinSet::from_iter([dial])));
        }
    }
}

/// The task that maintains the connection to one peer.
pub(super) struct Reconnector {
    pub(crate) endpoint: Endpoint,
    pub(crate) peer: NodeId,
    /// Whether the local node has a smaller ID than the peer, and therefore dials the peer without first
    /// waiting to be dialed.
    pub(crate) is_initiator: bool,
    /// The number of peers of the local node.
    pub(crate) peer_count: Arc<AtomicUsize>,
}

impl Reconnector {
    /// Dials the peer whenever there is no connection.
    ///
    /// Runs until the driver stops or the peer has left. A peer that was removed while it was unreachable is dialed until a
    /// different node responds at its address.
    pub(crate) async fn keep_connected(self, mut target: watch::Receiver<Target>, mut rng: StdRng) {
        let mut warned = false;
        let mut failures = 0;
        loop {
            if !self.wait_until_needed(&mut target, &mut rng).await || target.borrow().has_left {
                return;
            }
            // A removed node has no seeds among its addresses, so both must be from the same moment.
            let Target { addresses, is_removed, .. } = target.borrow_and_update().clone();
            let mut outcome = ConnectOutcome::NoResponse;
            let new_port = (failures == ATTEMPTS_PER_PORT).then(|| self.endpoint.with_new_port()).flatten();
            let endpoint = new_port.as_ref().unwrap_or(&self.endpoint);
            for text in &addresses {
                // The peer may have connected to this node during the previous attempt.
                if !target.borrow().is_connected {
                    outcome = outcome.max(self.connect(endpoint, text, &mut warned).await);
                }
            }
            failures = if outcome == ConnectOutcome::NoResponse {
                (failures + 1) % (ATTEMPTS_PER_PORT + 1)
            } else {
                0
            };
            let backoff = match (outcome, is_removed) {
                (ConnectOutcome::WrongNode, true) => return,
                (_, true) => REMOVED_NODE_RETRY_INTERVAL,
                (ConnectOutcome::WrongNode, false) => WRONG_NODE_BACKOFF,
                (ConnectOutcome::NoResponse | ConnectOutcome::Connected, false) => {
                    Duration::from_millis(rng.random_range(RETRY_INTERVAL_MS))
                }
            };
            tokio::time::sleep(backoff).await;
        }
    }

    /// Waits until this node should dial the peer. Returns `false` if the driver has stopped.
    async fn wait_until_needed(&self, target: &mut watch::Receiver<Target>, rng: &mut StdRng) -> bool {
        loop {
            if target.wait_for(|target| !target.is_connected).await.is_err() {
                return false;
            }
            if self.is_initiator {
                return true;
            }
            let delay_factor = self.peer_count.load(Ordering::Relaxed) / PEERS_PER_DELAY_FACTOR;
            let delay = Duration::from_millis(rng.random_range(NON_INITIATOR_DELAY_MS))
                * delay_factor.clamp(1, MAX_DELAY_FACTOR) as u32;
            let connected = target.wait_for(|target| target.is_connected);
            match tokio::time::timeout(delay, connected).await {
                Err(_) => return true,
                Ok(Ok(_)) => {}
                Ok(Err(_)) => return false,
            }
        }
    }

    /// Dials a peer at each socket address that the host name or IP address `text` resolves to. Returns when
    /// the connections have closed or all attempts have failed.
    async fn connect(&self, endpoint: &Endpoint, text: &str, warned: &mut bool) -> ConnectOutcome {
        let mut outcome = ConnectOutcome::NoResponse;
        let peer = self.peer;
        let resolved = match resolve(text).await {
            Ok(resolved) => resolved,
            Err(error) => {
                if !std::mem::replace(warned, true) {
                    tracing::warn!(%peer, address = %text, %error, "cannot resolve this address; still trying");
                }
                return outcome;
            }
        };
        for address in resolved {
            let connection = endpoint.connect(address, Protocol::Node, Some(peer)).await;
            match connection {
                Ok(connection) => {
                    let connected = Instant::now();
                    connection.closed().await;
                    outcome = ConnectOutcome::Connected;
                    *warned = false;
                    if connected.elapsed() < REJECTION_WINDOW {
                        tokio::time::sleep(REJECTED_BACKOFF).await;
                    }
                }
                Err(error) => {
                    if matches!(error, ConnectError::WrongPeer { .. }) {
                        outcome = outcome.max(ConnectOutcome::WrongNode);
                    }
                    if !std::mem::replace(warned, true) {
                        tracing::warn!(%peer, %address, %error, "cannot connect; still trying");
                    }
                }
            }
        }
        outcome
    }
}

/// Parses an IP address or resolves a host name.
pub(super) async fn resolve(text: &str) -> std::io::Result<Vec<SocketAddr>> {
    if let Ok(address) = text.parse() {
        return Ok(vec![address]);
    }
    // An unresponsive resolver must not prevent attempts on the peer's other addresses.
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(text)).await;
    let mut found: Vec<SocketAddr> =
        found.map_err(|_| std::io::Error::from(std::io::ErrorKind::TimedOut))??.collect();
    // Each unreachable address costs a handshake timeout, and a peer that listens on `0.0.0.0` has no IPv6 port.
    found.sort_by_key(SocketAddr::is_ipv6);
    Ok(found)
}
