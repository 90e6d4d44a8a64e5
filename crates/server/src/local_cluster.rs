//! A cluster that runs inside the calling process, for an application's own tests.
//!
//! Each node is the same [`Server`] that `gramme node` runs, with real files and loopback sockets. It has its own threads and
//! tokio runtime, so it keeps serving while the test blocks its own thread, for example in a synchronous Redis client.
//!
//! A network partition drops datagrams at the sender's socket, below QUIC. All traffic between nodes uses that socket,
//! including gossip, and the nodes are not notified, so they must detect the failure as they would in production.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use gramme_api::{ClientRequest, ClusterStatus, Response};
use gramme_client::{Client, NodeId};
use gramme_config::bootstrap::{DEFAULT_REPLICAS, NodeSpec, Placement, bootstrap};
use gramme_config::config::Config;
use gramme_config::files::create_private_dir;
use gramme_config::network_partition::NetworkPartition;
use gramme_config::{certificates, ports};
use gramme_gossip::MemberState;
use gramme_runtime::driver::Handle;
use gramme_storage::raw::EngineKind;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use crate::server::{Control, Server, StartOptions};

const MAX_NODES: usize = 16;
/// The amount of memory, in MiB, from which each node of an in-process test cluster sizes its buffers. By
/// default, every node would plan with the whole machine's memory.
const NODE_MEMORY_MIB: usize = 1_024;
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time for which a node must have suspected a peer on another side of a network partition, in microseconds. At first,
/// it still sends requests to that peer, which would time out, or arrive late after a quick heal.
const SUSPICION_SETTLE_US: u64 = 1_000_000;

/// Error returned when an operation on an in-process test cluster or one of its nodes fails.
/// Its message names the operation that failed and the cause.
#[derive(Debug, thiserror::Error)]
#[error("{inner:#}")]
pub struct Error {
    inner: anyhow::Error,
}

/// A Gramme cluster that runs in the current process and listens on free loopback ports.
///
/// Every key has three replicas, or one on each node if there are fewer nodes. Reads and writes use majority quorums.
/// Authentication and TLS are off for HTTP and Redis. Nodes are identified by their index, starting at 0.
///
/// Dropping the cluster stops all nodes and blocks until they have closed their files. See the
/// [crate documentation](crate) for an example.
#[derive(Debug)]
pub struct LocalCluster {
    directory: PathBuf,
    nodes: Vec<LocalNode>,
    network_partition: NetworkPartition,
    /// The reservation of an in-process test cluster's ports, which is released only after its nodes have
    /// stopped.
    _ports: PortReservation,
}

impl LocalCluster {
    /// Creates a cluster of `nodes` nodes in `directory`, and waits until all of them serve requests.
    ///
    /// The directory is created if it does not exist. It must outlive the cluster, and is not deleted afterwards.
    ///
    /// # Errors
    /// Fails if `nodes` is not between 1 and 16, if the directory is not empty, or if the nodes are not ready within
    /// 60 seconds. No node keeps running after an error.
    ///
    /// # Panics
    /// Panics if it is not called on a tokio runtime with the time driver enabled.
    pub async fn start(directory: impl AsRef<Path>, nodes: usize) -> Result<Self, Error> {
        Self::start_placed(directory.as_ref(), nodes, || Placement::plain(nodes)).await
    }

    /// Like [`start`](Self::start), with one node for each entry of `sites`, such as `["north", "north", "south"]`.
    ///
    /// Each site has as many replicas as nodes, up to three, and keeps serving while it is isolated.
    ///
    /// # Errors
    /// Fails as `start` does, or if a name is empty.
    ///
    /// # Panics
    /// Panics as `start` does.
    pub async fn start_with_sites(directory: impl AsRef<Path>, sites: &[&str]) -> Result<Self, Error> {
        let placement = || Placement::Sites(sites.iter().map(|site| (*site).to_owned()).collect());
        Self::start_placed(directory.as_ref(), sites.len(), placement).await
    }

    async fn start_placed(
        directory: &Path,
        nodes: usize,
        placement: impl FnOnce() -> Placement,
    ) -> Result<Self, Error> {
        let start = async {
            ensure!((1..=MAX_NODES).contains(&nodes), "expected 1 to {MAX_NODES} nodes, not {nodes}");
            let mut cluster = Self::create(directory, &placement())?;
            for node in &mut cluster.nodes {
                node.start().await?;
            }
            cluster.wait_until_ready().await?;
            anyhow::Ok(cluster)
        };
        start
            .await
            .with_context(|| format!("cannot start a cluster in {}", directory.display()))
            .map_err(|inner| Error { inner })
    }

    /// Returns the node with the given index.
    ///
    /// # Panics
    /// Panics if `index` is out of bounds.
    #[must_use]
    pub fn node(&self, index: usize) -> &LocalNode {
        &self.nodes[index]
    }

    /// Returns all nodes in index order, including stopped ones.
    #[must_use]
    pub fn nodes(&self) -> &[LocalNode] {
        &self.nodes
    }

    /// Connects a native client, which discovers all nodes and sends each request to an owner of its key.
    ///
    /// The client reaches all sides of a network partition, so any side may serve a request. To choose the side, use
    /// [`client_via`](Self::client_via).
    ///
    /// # Errors
    /// Fails if no node is running.
    pub async fn client(&self) -> Result<Client, Error> {
        let connect = async {
            let seeds: Vec<_> = self.running().map(|(node, _)| node.config.quic_addr).collect();
            ensure!(!seeds.is_empty(), "all nodes are stopped; call `start_node` first");
            Ok(Client::connect(gramme_client::Config::from_dir(&self.directory, seeds)?).await?)
        };
        connect.await.context("cannot connect a client").map_err(|inner| Error { inner })
    }

    /// Connects a native client that sends every request to one node, as an HTTP or Redis client does.
    ///
    /// During a network partition, the client sees only that node's side. Its requests fail while that node is stopped.
    ///
    /// # Errors
    /// Fails if no node is running.
    ///
    /// # Panics
    /// Panics if `index` is out of bounds.
    pub async fn client_via(&self, index: usize) -> Result<Client, Error> {
        let id = self.nodes[index].id;
        Ok(self.client().await?.pinned_to(id))
    }

    /// Shuts a node down cleanly, and waits until it has closed its ports and files. Does nothing if it is already stopped.
    ///
    /// # Errors
    /// Returns the error with which the node failed, if it did. The node is stopped in either case.
    ///
    /// # Panics
    /// Panics if `index` is out of bounds.
    pub async fn stop_node(&mut self, index: usize) -> Result<(), Error> {
        let Some(running) = self.nodes[index].running.take() else { return Ok(()) };
        running.stop().await.with_context(|| format!("node {index} failed")).map_err(|inner| Error { inner })
    }

    /// Restarts a stopped node with its data and ports, and waits until the running nodes are connected to each other.
    ///
    /// The node receives the writes that it missed in the background. It counts toward quorums once it has reached another
    /// replica, so requests can fail while several nodes are stopped. If it is already running, this method only waits.
    ///
    /// During a network partition, the node returns to its side, and this method waits only for connections within each
    /// side. A node that is alone on its side then serves only quorums of one, after three seconds.
    ///
    /// # Errors
    /// Fails if another process has taken one of the node's ports, or if the nodes are not ready within 60 seconds.
    ///
    /// # Panics
    /// Panics if `index` is out of bounds.
    pub async fn start_node(&mut self, index: usize) -> Result<(), Error> {
        let start = async {
            self.nodes[index].start().await?;
            self.wait_until_ready().await
        };
        start.await.with_context(|| format!("cannot start node {index}")).map_err(|inner| Error { inner })
    }

    /// Creates a network partition between the nodes with the given indexes and all others, and waits until the running
    /// nodes have detected it, which takes up to a few seconds.
    ///
    /// The given nodes stay connected to each other: in a cluster of five, `isolate([3, 4])` creates sides of three and two
    /// nodes. Another call splits the existing sides further. All datagrams between the sides are silently dropped until you
    /// call [`heal`](Self::heal), also if nodes restart. Clients still reach every node, but one that has no quorum for any
    /// Redis database closes its Redis port until shortly after the network partition.
    ///
    /// # Errors
    /// Fails without changing anything if `indexes` contains no node or all nodes. Also fails if the nodes have not detected
    /// the network partition within 60 seconds, in which case it remains in effect.
    ///
    /// # Panics
    /// Panics if an index is out of bounds.
    pub async fn isolate(&mut self, indexes: impl IntoIterator<Item = usize>) -> Result<(), Error> {
        let isolated: Vec<_> = indexes.into_iter().map(|index| self.nodes[index].config.quic_addr).collect();
        let all: Vec<_> = self.nodes.iter().map(|node| node.config.quic_addr).collect();
        let isolate = async {
            ensure!(
                !isolated.is_empty() && all.iter().any(|node| !isolated.contains(node)),
                "each side needs at least one node; nothing was changed. Pass the nodes of one side"
            );
            self.set_network_partition(self.network_partition.with_isolated(&isolated, all));
            self.wait_until_ready().await
        };
        isolate.await.context("cannot isolate the nodes").map_err(|inner| Error { inner })
    }

    /// Ends all network partitions, and waits until the running nodes are connected to each other.
    ///
    /// If no node is stopped, this method also waits until the replicas have exchanged the writes that they missed. A read
    /// at any node then returns the writes of all sides. If there is no network partition, this method only waits.
    ///
    /// # Errors
    /// Fails if either wait takes more than 60 seconds. The network partition has ended in that case too.
    pub async fn heal(&mut self) -> Result<(), Error> {
        self.set_network_partition(NetworkPartition::default());
        let wait = async {
            self.wait_until_ready().await?;
            self.wait_until_caught_up().await
        };
        wait.await
            .context("the nodes did not recover from the network partition")
            .map_err(|inner| Error { inner })
    }

    fn set_network_partition(&mut self, network_partition: NetworkPartition) {
        for node in &self.nodes {
            node.blocked.send_replace(network_partition.unreachable_from(node.config.quic_addr));
        }
        self.network_partition = network_partition;
    }

    /// Writes the configuration, certificates and other files of a new in-process test cluster, and reserves
    /// its ports. Starts no node.
    fn create(directory: &Path, placement: &Placement) -> anyhow::Result<Self> {
        let count = placement.names().len();
        // Tests may change the working directory while the nodes run.
        let directory = std::path::absolute(directory)?;
        create_private_dir(&directory)?;
        ensure!(directory.read_dir()?.next().is_none(), "the directory is not empty; use a new one");
        let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let spec = |(ports, number): (&[u16], usize)| NodeSpec {
            name: format!("n{number}"),
            http: address(ports[0]),
            redis: address(ports[1]),
            quic: address(ports[2]),
        };
        let reservation = PortReservation::new(3 * count)?;
        let specs: Vec<_> = reservation.0.chunks(3).zip(0..).map(spec).collect();
        bootstrap(&directory, "local", &specs, placement, EngineKind::default())?;
        let load = |spec: &NodeSpec| {
            // The application's own `GRAMME_*` variables must not reconfigure the nodes.
            let mut config = Config::load(&directory.join(&spec.name).join("gramme.toml"), &[], |_| None)?;
            config.is_embedded = true;
            config.worker_threads = 1;
            config.max_memory_mib = Some(NODE_MEMORY_MIB);
            Ok(LocalNode {
                id: certificates::node_id(&config)?,
                config,
                redis_addr: spec.redis,
                blocked: watch::Sender::new(Vec::new()),
                running: None,
            })
        };
        let nodes = specs.iter().map(load).collect::<anyhow::Result<_>>()?;
        Ok(Self { directory, nodes, network_partition: NetworkPartition::default(), _ports: reservation })
    }

    fn running(&self) -> impl Iterator<Item = (&LocalNode, &RunningNode)> {
        self.nodes.iter().filter_map(|node| Some((node, node.running.as_ref()?)))
    }

    /// Waits until the view of every running node is up to date.
    async fn wait_until_ready(&self) -> anyhow::Result<()> {
        let deadline = tokio::time::Instant::now() + READY_TIMEOUT;
        for (node, running) in self.running() {
            let poll = async {
                while !self.is_up_to_date(node, &running.status().await?) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                anyhow::Ok(())
            };
            // The deadline also covers the status request, which a stuck node never completes.
            let name = &node.config.name;
            let result = tokio::time::timeout_at(deadline, poll).await;
            let result = result.map_err(|_| anyhow!("{name} was not ready within {READY_TIMEOUT:?}"))?;
            result.with_context(|| format!("{name} is not ready"))?;
        }
        Ok(())
    }

    /// Returns `true` if the `status` of `node` shows the running nodes on its side as alive and, if that is possible,
    /// quorum-eligible, and those on other sides as unreachable.
    fn is_up_to_date(&self, node: &LocalNode, status: &ClusterStatus) -> bool {
        // A restarted replica becomes eligible only after another owner of its partition has verified it.
        let missing = self.nodes.len() - self.running().filter(|(peer, _)| node.can_reach(peer)).count();
        let can_verify = missing == 0 || (missing == 1 && self.nodes.len() >= DEFAULT_REPLICAS.into());
        self.running().all(|(peer, _)| {
            let Some(seen) = status.nodes.iter().find(|seen| seen.id == peer.id) else { return false };
            match (node.can_reach(peer), seen.state) {
                (true, MemberState::Alive) => seen.is_quorum_eligible || !can_verify,
                (false, MemberState::Suspect) => seen.state_age_us >= SUSPICION_SETTLE_US,
                (false, MemberState::Down) => true,
                (true, MemberState::Suspect | MemberState::Down) | (false, MemberState::Alive) => false,
            }
        })
    }

    /// Waits until no hinted handoff or repair is pending. Returns at once if a node is stopped, because the other nodes
    /// then cannot finish either.
    async fn wait_until_caught_up(&self) -> anyhow::Result<()> {
        let all_running = self.running().count() == self.nodes.len();
        let Some(first) = self.nodes[0].running.as_ref().filter(|_| all_running) else { return Ok(()) };
        let poll = async {
            loop {
                // This request refreshes the other nodes' reports, on which the status depends.
                first.handle.request(ClientRequest::Transfers).await;
                if first.status().await?.is_healthy() {
                    return anyhow::Ok(());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let result = tokio::time::timeout(READY_TIMEOUT, poll).await;
        result.map_err(|_| anyhow!("the replicas did not converge within {READY_TIMEOUT:?}"))?
    }
}

/// One node of a cluster that runs inside the calling process for tests. Its addresses stay the same across
/// restarts.
#[derive(Debug)]
pub struct LocalNode {
    id: NodeId,
    config: Config,
    redis_addr: SocketAddr,
    /// The addresses to which the node drops all datagrams. The list outlasts restarts of the node.
    blocked: watch::Sender<Vec<SocketAddr>>,
    running: Option<RunningNode>,
}

impl LocalNode {
    /// Returns the ID of a node in an in-process test cluster, which is the ID by which clients route
    /// requests to it.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.id
    }

    /// Returns the URL for Redis clients, such as `redis://127.0.0.1:16379`.
    #[must_use]
    pub fn redis_url(&self) -> String {
        format!("redis://{}", self.redis_addr)
    }

    /// Returns the base URL of the HTTP API, such as `http://127.0.0.1:18098`.
    #[must_use]
    pub fn http_url(&self) -> String {
        format!("http://{}", self.config.http_addr)
    }

    fn can_reach(&self, other: &Self) -> bool {
        !self.blocked.borrow().contains(&other.config.quic_addr)
    }

    /// Starts the node unless it is running, and waits until its ports accept connections.
    async fn start(&mut self) -> anyhow::Result<()> {
        if self.running.is_some() {
            return Ok(());
        }
        let config = self.config.clone();
        let options = StartOptions { lost_disk: false, blocked: Some(self.blocked.subscribe()) };
        let (controls, control_rx) = mpsc::channel(1);
        let (ready_tx, ready) = oneshot::channel();
        let (result_tx, result) = oneshot::channel();
        let run = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let server = Server::open(config, options)?;
            let handle = server.handle();
            runtime.block_on(server.serve(control_rx, || drop(ready_tx.send(handle))))
        };
        let name = format!("gramme-{}", self.config.name);
        let join = std::thread::Builder::new().name(name).spawn(move || drop(result_tx.send(run())))?;
        let thread = NodeThread { controls, result, join: Some(join) };
        match ready.await {
            Ok(handle) => self.running = Some(RunningNode { handle, thread }),
            Err(_) => return thread.stop().await.and(Err(anyhow!("the node exited while it started"))),
        }
        Ok(())
    }
}

/// The network ports reserved by all in-process test clusters, so that a stopped node's ports are not given
/// to another cluster. The port of a node that is not running looks free to the operating system.
static RESERVED_PORTS: Mutex<Vec<u16>> = Mutex::new(Vec::new());

/// Free ports that no other cluster in this process picks until the reservation is dropped.
#[derive(Debug)]
struct PortReservation(Vec<u16>);

impl PortReservation {
    fn new(count: usize) -> anyhow::Result<Self> {
        let mut reserved = RESERVED_PORTS.lock();
        let picked = ports::pick([127, 0, 0, 1].into(), count, &reserved)?;
        reserved.extend(&picked);
        Ok(Self(picked))
    }
}

impl Drop for PortReservation {
    fn drop(&mut self) {
        RESERVED_PORTS.lock().retain(|port| !self.0.contains(port));
    }
}

struct RunningNode {
    handle: Handle,
    thread: NodeThread,
}

impl RunningNode {
    async fn status(&self) -> anyhow::Result<ClusterStatus> {
        match self.handle.request(ClientRequest::Status).await {
            Some(Response::Status(status)) => Ok(*status),
            _ => bail!("the node has exited"),
        }
    }

    async fn stop(self) -> anyhow::Result<()> {
        drop(self.handle);
        self.thread.stop().await
    }
}

impl std::fmt::Debug for RunningNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RunningNode").finish_non_exhaustive()
    }
}

/// The thread that runs a node's [`Server`]. Dropping it stops the node and joins the thread.
struct NodeThread {
    controls: mpsc::Sender<Control>,
    result: oneshot::Receiver<anyhow::Result<()>>,
    join: Option<JoinHandle<()>>,
}

impl NodeThread {
    /// Stops the node without blocking the caller's runtime.
    async fn stop(mut self) -> anyhow::Result<()> {
        self.request_stop();
        (&mut self.result).await.context("the node's thread panicked")?
    }

    fn request_stop(&self) {
        // This fails only if the node has exited or a stop is already pending.
        let _ = self.controls.try_send(Control::Stop("stopped by the test"));
    }
}

impl Drop for NodeThread {
    fn drop(&mut self) {
        self.request_stop();
        // The panic hook has already reported a panic of the thread.
        let _ = self.join.take().map(JoinHandle::join);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_embedded() {
        let directory = tempfile::tempdir().expect("a directory");
        let cluster = LocalCluster::create(directory.path(), &Placement::plain(1)).expect("a cluster");
        assert!(cluster.node(0).config.is_embedded);
    }
}
