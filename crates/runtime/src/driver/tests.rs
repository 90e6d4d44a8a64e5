//! Integration tests that run real drivers, stores and QUIC on a simulated network with paused time.
//!
//! A minute of silence takes no real time, and tests control the delivery of each datagram.
//!
//! No other thread may run while time is paused, because the clock may skip minutes while that thread takes a
//! millisecond. Commits therefore block until they are synced ([`Environment::blocks_until_synced`]).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use gramme_api::{Access, ClientGet, ClientPut, ClientRequest, PlanChange, PlanCommand, Response, Role};
use gramme_base::ClusterVersion;
use gramme_config::bootstrap::{Identity, NodeSpec, bootstrap, create_node_dir, write_node_files};
use gramme_config::config::Config;
use gramme_config::ring_file::RingFile;
use gramme_index::{IndexName, Query};
use gramme_object::{Command, Content, Expiry, Key, WriteOp};
use gramme_quorum::{GetError, GetOptions, PutError, PutOptions, Quorum};
use gramme_ring::NodeId;
use gramme_storage::raw::EngineKind;
use gramme_transport::raw::{Connection, ConnectionEvent, Endpoint, Frame, Kind, Protocol};
use gramme_transport::sim::{Conditions, SimNetwork, TraceEntry};
use gramme_transport::{CertificateAuthority, Credentials};
use gramme_wire::ClientMessage;
use gramme_wire::client::{
    CheckDisk, Get, GetRing, GetTime, IndexQuery, Put, RangeQuery, ReportRepair, Watch,
};
use gramme_wire::peer::{KeyRange, PendingRepair, Priority};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::disk_monitor::DiskState;
use super::handle::Handle;
use super::main_worker::ExitReason;
use super::reconnect::{Reconnector, Target};
use super::start::{EVENT_QUEUE_CAPACITY, Environment, PreparedDriver, drive, prepare};
use crate::history::SAMPLE_INTERVAL;
use crate::metrics::{Interface, Rejection};

const START_TIME_US: u64 = 1_700_000_000_000_000;
const SECOND: Duration = Duration::from_secs(1);

struct Node {
    handle: Handle,
    endpoint: Endpoint,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), ExitReason>>,
}

struct Cluster {
    directory: PathBuf,
    net: SimNetwork,
    started_at: Instant,
    nodes: BTreeMap<u8, Node>,
}

fn address(node: u8) -> SocketAddr {
    ([10, 0, 0, node], 4_000).into()
}

fn spec(node: u8) -> NodeSpec {
    NodeSpec {
        name: format!("n{node}"),
        http: ([127, 0, 0, 1], 1).into(),
        redis: ([127, 0, 0, 1], 2).into(),
        quic: address(node),
    }
}

fn load_ca(directory: &Path) -> CertificateAuthority {
    let read = |name: &str| std::fs::read_to_string(directory.join(name)).expect("a file");
    CertificateAuthority::load("test", read("ca.pem"), read("n1/ca.key")).expect("the cluster's CA")
}

/// Bootstraps a three-node cluster in a temporary directory, without starting the nodes.
fn bootstrap_cluster() -> tempfile::TempDir {
    let directory = tempfile::tempdir().expect("a directory");
    bootstrap(
        directory.path(),
        "test",
        &[spec(1), spec(2), spec(3)],
        &gramme_config::bootstrap::Placement::plain(3),
        EngineKind::Memory,
    )
    .expect("a cluster");
    directory
}

impl Cluster {
    async fn start(directory: &Path, seed: u64) -> Self {
        let net = SimNetwork::new(seed, Conditions::default());
        let directory = directory.to_owned();
        let mut cluster = Self { directory, net, started_at: Instant::now(), nodes: BTreeMap::new() };
        for node in 1..=3 {
            cluster.start_node(node);
        }
        cluster.wait_until_ready().await;
        cluster
    }

    fn start_node(&mut self, node: u8) {
        self.start_node_with(node, |_| {});
    }

    fn start_node_with(&mut self, node: u8, configure: impl FnOnce(&mut Config)) {
        let file = self.directory.join(format!("n{node}/gramme.toml"));
        let mut config = Config::load(&file, &[], |_| None).expect("settings");
        // A copied directory is started at another address.
        config.quic_addr = address(node);
        // No other thread may work while time is paused.
        config.worker_threads = 1;
        configure(&mut config);
        let started_at = self.started_at;
        let wall_clock = Arc::new(move || START_TIME_US + started_at.elapsed().as_micros() as u64);
        // Each run needs its own seed, because actor epochs must be unique.
        let start = self.started_at.elapsed().as_micros() as u64;
        let mut seed = [node; 32];
        seed[..8].copy_from_slice(&start.to_le_bytes());
        let env = Environment { seed, wall_clock, blocks_until_synced: true };
        let PreparedDriver { main_worker, resources, request_queues, stop, shared } =
            prepare(&config, env).expect("a driver");
        let (events_tx, events_rx) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let credentials = Arc::clone(&resources.credentials);
        let endpoint = Endpoint::in_memory(
            &self.net,
            config.quic_addr,
            credentials,
            Some(resources.max_client_frame),
            events_tx,
            seed,
        );
        let endpoint = endpoint.expect("an endpoint");
        let driver = drive(main_worker, resources, endpoint.clone(), events_rx);
        let task = tokio::spawn(async { driver.await?.close() });
        self.nodes.insert(node, Node { handle: Handle::new(request_queues, shared), endpoint, stop, task });
    }

    /// Stops a node abruptly, without notifying its peers.
    async fn kill(&mut self, node: u8) {
        self.net.disconnect(address(node));
        let node = self.nodes.remove(&node).expect("a node");
        node.task.abort();
        let _ = node.task.await;
        node.endpoint.close_now();
        drop(node.stop);
    }

    async fn put(&self, node: u8, key: &str, value: &[u8], w: Quorum) -> Response {
        let options = PutOptions { w, timeout_ms: 2_000, ..PutOptions::default() };
        let put = ClientPut { options, ..ClientPut::new(key_of(key), Some(Content::from_body(value))) };
        self.nodes[&node].handle.request(ClientRequest::Put(Box::new(put))).await.expect("a response")
    }

    async fn get(&self, node: u8, key: &str, r: Quorum) -> Response {
        let options = GetOptions { r, timeout_ms: 2_000, ..GetOptions::default() };
        let get = ClientRequest::Get(ClientGet::new(key_of(key), options));
        self.nodes[&node].handle.request(get).await.expect("a response")
    }

    async fn wait_until_ready(&self) {
        while !self.nodes.values().all(|node| node.handle.shared.is_ready()) {
            sleep(Duration::from_millis(10)).await;
        }
    }

    async fn id(&self, node: u8) -> NodeId {
        self.status(node).await.node
    }

    async fn status(&self, node: u8) -> gramme_api::ClusterStatus {
        let Some(Response::Status(status)) = self.nodes[&node].handle.request(ClientRequest::Status).await
        else {
            panic!("a status")
        };
        *status
    }

    /// Returns how long `node` has considered `peer` alive without interruption.
    async fn alive_for(&self, node: u8, peer: NodeId) -> Option<Duration> {
        let peer = self.status(node).await.nodes.into_iter().find(|other| other.id == peer)?;
        (peer.state == gramme_gossip::MemberState::Alive).then(|| Duration::from_micros(peer.state_age_us))
    }

    /// Isolates node 3 from the other nodes, or heals that network partition.
    fn set_node3_isolated(&self, is_isolated: bool) {
        for other in [1, 2] {
            self.net.partition(address(3), address(other), is_isolated);
        }
    }

    async fn stop(self) {
        for (_, Node { stop, task, .. }) in self.nodes {
            let _ = stop.send(());
            task.await.expect("no panic").expect("a clean exit");
        }
    }
}

fn key_of(name: &str) -> Key {
    Key::new("default", "b", name).expect("a key")
}

fn is_ok(response: &Response) -> bool {
    matches!(response, Response::Put(Ok(_)) | Response::Get(Ok(_)))
}

fn values(response: &Response) -> Vec<Bytes> {
    let Response::Get(Ok(found)) = response else { panic!("{response:?}") };
    found.object.contents().map(Content::body).collect()
}

#[tokio::test(start_paused = true)]
async fn network_partition_is_detected_tolerated_and_healed() {
    let directory = bootstrap_cluster();
    let cluster = Cluster::start(directory.path(), 1).await;
    assert!(is_ok(&cluster.put(1, "key", b"before", Quorum::All).await));
    cluster.set_node3_isolated(true);
    // Before the failure is detected, two of three replicas are enough.
    assert!(is_ok(&cluster.put(1, "key", b"unnoticed", Quorum::Majority).await));
    sleep(3 * SECOND).await;
    let started_at = Instant::now();
    assert!(is_ok(&cluster.put(2, "key", b"noticed", Quorum::Majority).await));
    let Response::Put(Err(PutError::Unavailable(_))) =
        cluster.put(3, "key", b"alone", Quorum::Majority).await
    else {
        panic!("a single node must not reach a quorum")
    };
    assert!(
        started_at.elapsed() < SECOND,
        "requests must not wait for a node that is known to be down: {:?}",
        started_at.elapsed()
    );
    cluster.set_node3_isolated(false);
    sleep(3 * SECOND).await;
    // The failed write may still be stored, as a sibling.
    let found = values(&cluster.get(3, "key", Quorum::All).await);
    assert_eq!(found.len(), 4, "{found:?}");
    cluster.stop().await;
}

/// Time is not paused here, because it would not advance while a blocking thread is busy.
#[tokio::test]
async fn workers_neither_encode_nor_decode_large_collection() {
    let directory = bootstrap_cluster();
    let cluster = Cluster::start(directory.path(), 1).await;
    let options = PutOptions { w: Quorum::All, timeout_ms: 30_000, ..PutOptions::default() };
    let put = async |put| {
        let request = ClientRequest::Put(Box::new(ClientPut { options, ..put }));
        is_ok(&cluster.nodes[&1].handle.request(request).await.expect("a response"))
    };
    let write = async |name: &str, fields: Range<u8>| {
        let key = Key::new(gramme_object::REDIS_TYPE, "0", name).expect("a key");
        let fields = fields.map(|n| (vec![n].into(), vec![n; 10_000].into())).collect();
        let change = WriteOp::Commands(vec![Command::SetFields(fields)]);
        put(ClientPut { change, ..ClientPut::new(key, None) }).await
    };
    while !write("small", 0..1).await {
        sleep(Duration::from_millis(10)).await;
    }
    assert!(write("large", 0..20).await);
    // Each node is either the sender or a receiver of the new base. Only that is large, and not the forwarded put.
    for (number, node) in &cluster.nodes {
        let mut busy_threads = Vec::new();
        for _ in 0..2 {
            let (finish, finished) = oneshot::channel::<()>();
            let job = node
                .handle
                .shared
                .message_queues
                .for_collections(Priority::Foreground)
                .spawn(|| finished.blocking_recv());
            assert!(job.now_or_never().is_none());
            busy_threads.push(finish);
        }
        let mut fold = std::pin::pin!(write("large", 20..40));
        assert!(timeout(SECOND / 2, &mut fold).await.is_err(), "node {number}");
        assert!(write("small", 0..1).await);
        let string = ClientPut::new(key_of("string"), Some(Content::from_body(&vec![0; 300_000])));
        assert!(put(string).await);
        drop(busy_threads);
        assert!(fold.await);
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn one_way_network_partition_is_treated_as_disconnect() {
    let directory = bootstrap_cluster();
    let cluster = Cluster::start(directory.path(), 2).await;
    cluster.net.partition_one_way(address(3), address(1), true);
    sleep(3 * SECOND).await;
    // Node 3 receives from node 1 but cannot send to it. Requests through node 2 still work.
    assert!(is_ok(&cluster.put(1, "key", b"x", Quorum::Majority).await));
    assert!(is_ok(&cluster.put(3, "key", b"y", Quorum::Majority).await));
    assert!(is_ok(&cluster.put(2, "key", b"z", Quorum::All).await));
    assert!(!is_ok(&cluster.get(1, "key", Quorum::All).await));
    cluster.net.partition_one_way(address(3), address(1), false);
    sleep(3 * SECOND).await;
    assert_eq!(values(&cluster.get(1, "key", Quorum::All).await).len(), 3);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn embedded_node_restarts_after_stop_while_repair_is_due() {
    let directory = bootstrap_cluster();
    let mut cluster = Cluster::start(directory.path(), 3).await;
    cluster.kill(2).await;
    cluster.start_node_with(2, |config| config.is_embedded = true);
    cluster.wait_until_ready().await;
    let Node { handle, stop, task, .. } = cluster.nodes.remove(&2).expect("a node");
    *handle.shared.disk_monitor.state() = DiskState::MayDiscard(Vec::new());
    handle.shared.reopen_due.notified().await;
    stop.send(()).expect("a running node");
    assert!(matches!(task.await.expect("no panic"), Err(ExitReason::DiscardUnreadable(_))));
    cluster.net.disconnect(address(2));
    cluster.start_node(2);
    cluster.wait_until_ready().await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn killed_node_reconnects_after_restart() {
    let directory = bootstrap_cluster();
    let mut cluster = Cluster::start(directory.path(), 3).await;
    for number in 0..20 {
        assert!(is_ok(&cluster.put(1, &format!("k{number}"), b"x", Quorum::All).await));
        if number % 5 == 4 {
            cluster.kill(2).await;
            assert!(is_ok(&cluster.put(3, "meanwhile", b"x", Quorum::Majority).await));
            cluster.start_node(2);
            // Nodes are ready with a quorum, but this test needs all three.
            cluster.wait_until_ready().await;
            sleep(2 * SECOND).await;
        }
    }
    for number in 0..20 {
        assert_eq!(values(&cluster.get(2, &format!("k{number}"), Quorum::All).await), ["x"]);
    }
    cluster.stop().await;
}

/// Checks that two nodes that dial each other simultaneously are not reported as an identity conflict, and stay
/// connected while they choose one connection.
///
/// Each node sees its own connection first and its peer's connection second.
#[tokio::test(start_paused = true)]
async fn simultaneous_connect_is_not_identity_conflict() {
    let directory = bootstrap_cluster();
    let cluster = Cluster::start(directory.path(), 7).await;
    let one = cluster.id(1).await;
    let three = cluster.id(3).await;
    for _ in 0..gramme_base::test_size!(quick: 1, full: 5) {
        cluster.set_node3_isolated(true);
        sleep(3 * SECOND).await;
        cluster.set_node3_isolated(false);
        let dial = |from: u8, to: u8, peer| {
            cluster.nodes[&from].endpoint.connect(address(to), Protocol::Node, Some(peer))
        };
        let (forward, back) = tokio::join!(dial(1, 3, three), dial(3, 1, one));
        assert!(forward.is_ok() && back.is_ok());
        while cluster.alive_for(1, three).await.is_none() || cluster.alive_for(3, one).await.is_none() {
            sleep(Duration::from_millis(1)).await;
        }
        let alive_at = Instant::now();
        for _ in 0..20 {
            sleep(SECOND).await;
            for node in [1, 3] {
                assert_eq!(cluster.nodes[&node].handle.shared.identity_conflict(), None);
            }
        }
        // A peer that counts as down for a moment fails the puts that were forwarded to it.
        for (node, peer) in [(1, three), (3, one)] {
            let elapsed = alive_at.elapsed();
            let alive_for = cluster.alive_for(node, peer).await;
            assert!(alive_for >= Some(elapsed), "{alive_for:?} of {elapsed:?}");
        }
        assert!(is_ok(&cluster.put(1, "key", b"x", Quorum::All).await));
    }
    cluster.stop().await;
}

/// Checks that a member does not dial a new node that has connected before the member learned its address.
///
/// Each further connection would make both nodes treat the other as a replica that has missed writes.
#[tokio::test(start_paused = true)]
async fn new_node_is_not_dialed_while_connected() {
    let directory = bootstrap_cluster();
    let mut cluster = Cluster::start(directory.path(), 8).await;
    let ca = load_ca(directory.path());
    let mut file = RingFile::read(&directory.path().join("n1/cluster.ring")).expect("a ring file");
    // Both ends keep the connection that the smaller ID has dialed, so a member with a larger ID would dial again and again.
    let largest = file.ring.layout.members().iter().map(|member| member.id).max();
    let mut candidates = std::iter::repeat_with(|| ca.issue_node(&[]).expect("a certificate"));
    let issued = candidates.find(|issued| issued.node < largest).expect("a smaller ID");
    let new = issued.node.expect("a node ID");
    let addresses = vec![address(4).to_string()];
    file.ring.addresses.push((new, addresses.clone()));
    let write_files = |config: &Config| write_node_files(config, &Identity::new(&ca, &issued), &file);
    create_node_dir(directory.path(), &spec(4), EngineKind::Memory, write_files).expect("a directory");
    cluster.start_node(4);
    let peers_of = |member: u8| cluster.nodes[&member].handle.shared.peer_snapshot();
    while (1..=3).any(|member| peers_of(member).connection(new).is_none()) {
        sleep(SECOND / 10).await;
    }
    let added = cluster.nodes[&1].handle.request(ClientRequest::AddJoinedNode { node: new, addresses }).await;
    assert!(matches!(added, Some(Response::Accepted)));
    for _ in 0..300 {
        sleep(SECOND / 10).await;
        for member in 1..=3 {
            assert!(peers_of(member).duplicate(new).is_none(), "node {member} has a second connection");
        }
    }
    for member in 1..=3 {
        assert!(peers_of(member).addresses.iter().any(|(node, _)| *node == new), "gossip has spread");
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn former_address_of_node_is_not_dialed() {
    // The new connection either replaces the old one, or arrives when that has ended.
    for downtime in [Duration::ZERO, 10 * SECOND] {
        let directory = bootstrap_cluster();
        let mut cluster = Cluster::start(directory.path(), 9).await;
        cluster.kill(3).await;
        copy_all(&directory.path().join("n3"), &directory.path().join("n33"));
        sleep(downtime).await;
        cluster.start_node(33);
        sleep(60 * SECOND).await;
        let earlier = cluster.net.trace().len();
        cluster.kill(33).await;
        sleep(20 * SECOND).await;
        assert!(cluster.net.trace()[earlier..].iter().all(|(_, _, to, _)| *to != address(3)));
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_has_left_is_not_dialed() {
    let directory = bootstrap_cluster();
    let mut cluster = Cluster::start(directory.path(), 11).await;
    let handle = cluster.nodes[&1].handle.clone();
    let changes = vec![PlanChange::Replicas(2), PlanChange::Remove(cluster.id(3).await)];
    let apply = PlanCommand::Apply { layout: handle.shared.peer_snapshot().layout.id(), changes };
    let response = handle.request(ClientRequest::Plan(apply)).await;
    assert!(matches!(response, Some(Response::Plan(Ok(_)))), "{response:?}");
    let removed = cluster.nodes.remove(&3).expect("a node");
    assert!(timeout(300 * SECOND, removed.task).await.is_ok(), "the removed node exits");
    removed.endpoint.close_now();
    sleep(30 * SECOND).await;
    let earlier = cluster.net.trace().len();
    sleep(60 * SECOND).await;
    assert!(cluster.net.trace()[earlier..].iter().all(|(_, _, to, _)| *to != address(3)));
    cluster.stop().await;
}

/// Checks that a removed node is still dialed if a seed responds to an attempt that started before the removal.
#[tokio::test(start_paused = true)]
async fn seed_is_not_mistaken_for_successor_of_removed_node() {
    let directory = bootstrap_cluster();
    let mut cluster = Cluster::start(directory.path(), 10).await;
    let peer = cluster.id(3).await;
    cluster.kill(3).await;
    let addresses = vec![address(3).to_string(), address(2).to_string()];
    let target = watch::Sender::new(Target { addresses, ..Target::default() });
    let endpoint = cluster.nodes[&1].endpoint.clone();
    let reconnector = Reconnector { endpoint, peer, is_initiator: true, peer_count: Arc::default() };
    let task =
        tokio::spawn(reconnector.keep_connected(target.subscribe(), rand::SeedableRng::seed_from_u64(1)));
    sleep(SECOND).await;
    target.send_replace(Target {
        addresses: vec![address(3).to_string()],
        is_connected: false,
        is_removed: true,
        has_left: false,
    });
    sleep(60 * SECOND).await;
    assert!(!task.is_finished());
    task.abort();
    cluster.stop().await;
}

fn copy_all(from: &Path, to: &Path) {
    let status = std::process::Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(status.expect("cp").success());
}

/// Checks that a clone of node 3, started during a network partition, is rejected once the original
/// reconnects.
///
/// All nodes reject the clone, although they have newer state for the clone than node 3 has for itself.
#[tokio::test(start_paused = true)]
async fn cloned_node_is_rejected_when_original_reconnects() {
    for seed in 0..gramme_base::test_size!(quick: 1, full: 4) {
        let directory = bootstrap_cluster();
        copy_all(&directory.path().join("n3"), &directory.path().join("n33"));
        let mut cluster = Cluster::start(directory.path(), 20 + seed).await;
        sleep(5 * SECOND).await;
        cluster.set_node3_isolated(true);
        sleep(5 * SECOND).await;
        cluster.start_node(33);
        sleep(10 * SECOND).await;
        assert!(is_ok(&cluster.put(33, "key", b"x", Quorum::Majority).await));
        cluster.set_node3_isolated(false);
        sleep(30 * SECOND).await;
        assert!(is_ok(&cluster.put(3, "key", b"x", Quorum::All).await), "the older process is kept");
        assert!(!is_ok(&cluster.put(33, "key", b"x", Quorum::Majority).await), "the clone is rejected");
        cluster.stop().await;
    }
}

/// Checks that a connection whose process does not identify itself is closed without reporting an identity
/// conflict.
#[tokio::test(start_paused = true)]
async fn unidentified_connection_is_closed_without_identity_conflict() {
    let directory = bootstrap_cluster();
    let cluster = Cluster::start(directory.path(), 7).await;
    sleep(5 * SECOND).await;
    let one = cluster.id(1).await;
    let read = |name: &str| std::fs::read(directory.path().join("n3").join(name)).expect("a file");
    let ca = read("ca.pem");
    let certificate = read("node.pem");
    let key = read("node.key");
    let credentials = Arc::new(Credentials::from_pem(&ca, &certificate, &key).expect("credentials"));
    let (events, mut queue) = mpsc::channel::<ConnectionEvent>(1_000);
    tokio::spawn(async move { while queue.recv().await.is_some() {} });
    let endpoint =
        Endpoint::in_memory(&cluster.net, address(98), credentials, Some(1 << 20), events, [9; 32]);
    let connection = endpoint.expect("an endpoint").connect(address(1), Protocol::Node, Some(one)).await;
    let connection = connection.expect("a connection");
    sleep(8 * SECOND).await;
    assert!(connection.is_closed());
    assert_eq!(cluster.nodes[&1].handle.shared.identity_conflict(), None);
    assert!(is_ok(&cluster.put(3, "key", b"x", Quorum::All).await));
    cluster.stop().await;
}

/// Checks that requests continue while each node's certificate is renewed, and that new connections use the
/// new certificates.
#[tokio::test(start_paused = true)]
async fn certificate_renewal_does_not_interrupt_requests() {
    let directory = bootstrap_cluster();
    let mut cluster = Cluster::start(directory.path(), 6).await;
    let read = |name: &str| std::fs::read_to_string(directory.path().join(name)).expect("a file");
    let ca = load_ca(directory.path());
    for node in 1..=3 {
        let key = read(&format!("n{node}/node.key"));
        let renewed = ca.renew_node(&key, &[]).expect("a certificate");
        assert_ne!(renewed.certificate, read(&format!("n{node}/node.pem")));
        let ca = ca.certificate().as_bytes();
        let certificate = renewed.certificate.as_bytes();
        let credentials = Credentials::from_pem(ca, certificate, key.as_bytes()).expect("credentials");
        cluster.nodes[&node].endpoint.set_credentials(Arc::new(credentials)).expect("the same node");
        assert!(is_ok(&cluster.put(node, "key", b"x", Quorum::All).await));
    }
    cluster.set_node3_isolated(true);
    sleep(3 * SECOND).await;
    cluster.set_node3_isolated(false);
    sleep(3 * SECOND).await;
    assert_eq!(values(&cluster.get(3, "key", Quorum::All).await).len(), 3);
    // A node that starts with its old certificate is still accepted.
    cluster.kill(2).await;
    cluster.start_node(2);
    cluster.wait_until_ready().await;
    sleep(2 * SECOND).await;
    assert_eq!(values(&cluster.get(2, "key", Quorum::All).await).len(), 3);
    cluster.stop().await;
}

/// Checks that a client that sends many requests but reads no replies does not affect other clients.
///
/// The node stays within its limits and keeps responding.
#[tokio::test(start_paused = true)]
async fn slow_reader_does_not_block_other_clients() {
    let directory = bootstrap_cluster();
    let cluster = Cluster::start(directory.path(), 4).await;
    assert!(is_ok(&cluster.put(1, "large", &vec![7; 900_000], Quorum::All).await));
    // The queue holds one event and is never drained, so the client stops reading.
    let (events, _unread) = mpsc::channel::<ConnectionEvent>(1);
    let client = Arc::new(client_credentials(directory.path()));
    let endpoint = Endpoint::in_memory(&cluster.net, address(99), client, None, events, [9; 32]);
    let connection = endpoint.expect("an endpoint").connect(address(1), Protocol::Client, None).await;
    let connection = connection.expect("a connection");
    let options = GetOptions { r: Quorum::One, timeout_ms: 60_000, ..GetOptions::default() };
    let get = Get { key: key_of("large"), options };
    let mut body = Vec::new();
    let message = ClientMessage::Get(get);
    message.encode(&mut body);
    for id in 0..500 {
        let method = message.method();
        let body = body.clone().into();
        let frame = Frame { kind: Kind::Request, method, id, ttl: 60_000_000, body };
        // A full send queue rejects frames, which is the limit under test.
        let _ = connection.send(frame);
    }
    sleep(5 * SECOND).await;
    for number in 0..50 {
        let response = timeout(SECOND, cluster.put(1, &format!("k{number}"), b"x", Quorum::All)).await;
        assert!(is_ok(&response.expect("within a second")));
    }
    cluster.stop().await;
}

/// Connects a client that receives nothing until the returned queue is read, and sends one read for each ID.
async fn send_reads(
    cluster: &Cluster,
    host: u8,
    ids: Range<u64>,
) -> (Endpoint, Connection, mpsc::Receiver<ConnectionEvent>) {
    let (events, events_rx) = mpsc::channel::<ConnectionEvent>(1);
    let client = Arc::new(client_credentials(&cluster.directory));
    let endpoint = Endpoint::in_memory(&cluster.net, address(host), client, None, events, [host; 32])
        .expect("an endpoint");
    let connection = endpoint.connect(address(1), Protocol::Client, None).await.expect("a connection");
    let options = GetOptions { r: Quorum::One, timeout_ms: 60_000, ..GetOptions::default() };
    let message = ClientMessage::Get(Get { key: key_of("large"), options });
    let mut body = Vec::new();
    message.encode(&mut body);
    for id in ids {
        let frame =
            Frame { kind: Kind::Request, method: message.method(), id, ttl: 0, body: body.clone().into() };
        connection.send(frame).expect("an open connection");
    }
    (endpoint, connection, events_rx)
}

/// Receives successful replies to reads until none has arrived for a second, and returns their sorted IDs.
async fn receive_reads(events: &mut mpsc::Receiver<ConnectionEvent>) -> Vec<u64> {
    let mut ids = Vec::new();
    while let Ok(Some(event)) = timeout(SECOND, events.recv()).await {
        let ConnectionEvent::Frames { frames, .. } = event else { continue };
        for Frame { method, id, body, .. } in frames {
            let reply = ClientMessage::decode(method, body, ClusterVersion::LATEST);
            assert!(
                matches!(&reply, Ok(ClientMessage::GetReply(reply)) if reply.outcome.is_ok()),
                "{reply:?}"
            );
            ids.push(id);
        }
    }
    ids.sort_unstable();
    ids
}

#[tokio::test(start_paused = true)]
async fn native_reads_wait_until_client_receives_replies() {
    let directory = bootstrap_cluster();
    let cluster = Cluster::start(directory.path(), 10).await;
    assert!(is_ok(&cluster.put(1, "large", &vec![7; 50_000], Quorum::All).await));
    // These replies exceed the send buffer and QUIC's window together.
    let (_slow_endpoint, slow, mut slow_events) = send_reads(&cluster, 98, 0..400).await;
    sleep(SECOND).await;
    let (_other_endpoint, _other, mut other_events) = send_reads(&cluster, 99, 0..20).await;
    assert_eq!(receive_reads(&mut other_events).await, Vec::from_iter(0..20));
    // The last reads have not started, so they can be canceled.
    for id in 390..400 {
        slow.send(Frame::control(Kind::Cancel, id)).expect("an open connection");
    }
    sleep(SECOND).await;
    assert_eq!(receive_reads(&mut slow_events).await, Vec::from_iter(0..390));
    assert_eq!(cluster.nodes[&1].handle.shared.rejections.count(Rejection::Memory), 0);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn connections_with_one_certificate_have_one_share_of_read_memory() {
    let directory = bootstrap_cluster();
    let cluster = Cluster::start(directory.path(), 10).await;
    assert!(is_ok(&cluster.put(1, "large", &vec![7; 50_000], Quorum::All).await));
    let _clients = [send_reads(&cluster, 98, 0..400).await, send_reads(&cluster, 99, 0..400).await];
    sleep(SECOND).await;
    let client = client_credentials(directory.path()).role().id();
    let pools = &cluster.nodes[&1].handle.shared.read_pools;
    for pool in [&pools.windows, &pools.waiting] {
        assert!(pool.used() > 0);
        assert_eq!(pool.used_by(&client), pool.used());
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn requests_beyond_limit_wait_instead_of_failing() {
    let directory = bootstrap_cluster();
    let mut cluster = Cluster::start(directory.path(), 11).await;
    cluster.kill(3).await;
    cluster.start_node_with(3, |config| config.max_concurrent_requests = 8);
    cluster.wait_until_ready().await;
    // Nodes are ready with a quorum, but a put may be forwarded to any owner.
    sleep(2 * SECOND).await;
    let handle = cluster.nodes[&3].handle.clone().with_interface(Interface::Http);
    let puts = (0..40).map(|number| {
        let put =
            ClientPut::new(key_of(&format!("key{number}")), Some(Content::from_body(b"value".as_slice())));
        handle.request(ClientRequest::Put(Box::new(put)))
    });
    for response in futures_util::future::join_all(puts).await {
        assert!(matches!(response, Some(Response::Put(Ok(_)))), "{response:?}");
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn overloaded_request_is_repeated_while_another_of_its_batch_hangs() {
    let directory = bootstrap_cluster();
    let cluster = Cluster::start(directory.path(), 11).await;
    let (queue, mut worker) = mpsc::unbounded_channel();
    let handle = cluster.nodes[&1].handle.diverted_to(&queue);
    let mut batch = super::Batch::new(&handle, 2);
    let get =
        |at: usize, _| ClientRequest::Get(ClientGet::new(key_of(&at.to_string()), GetOptions::default()));
    let serve = async {
        let hanging = worker.recv().await.expect("a request");
        for error in [GetError::Overloaded, GetError::ClockSkew] {
            let repeated = timeout(SECOND, worker.recv()).await.expect("no wait for the other request");
            repeated.expect("a request").reply.send(Response::Get(Err(error)));
        }
        hanging
    };
    let (ended, _hanging) = tokio::join!(batch.next(get), serve);
    assert!(matches!(ended, Some((1, Some(Response::Get(Err(GetError::ClockSkew)))))), "{ended:?}");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn history_counts_failed_requests() {
    let directory = bootstrap_cluster();
    let cluster = Cluster::start(directory.path(), 11).await;
    let handle = cluster.nodes[&3].handle.clone().with_interface(Interface::Http);
    let history = &handle.shared.history;
    let started_at = std::time::Instant::now();
    history.record(started_at, &gramme_api::Stats::default());
    cluster.set_node3_isolated(true);
    // The limit 0 is invalid, which is not a failure of the cluster.
    for limit in [0, 10] {
        let query = RangeQuery {
            prefix: Key::new("grouped", "b", "group/").expect("a key"),
            key_range: KeyRange { after: None, is_reversed: false, limit },
            options: GetOptions::default(),
        };
        let response = handle.request(ClientRequest::Range(Box::new(query))).await;
        assert!(matches!(response, Some(Response::Range(Err(_)))), "{response:?}");
    }
    let put = ClientPut::new(key_of("key"), Some(Content::from_body(b"value".as_slice())));
    let response = handle.request(ClientRequest::Put(Box::new(put))).await;
    assert!(matches!(response, Some(Response::Put(Err(_)))), "{response:?}");
    history.record(started_at + SAMPLE_INTERVAL, &gramme_api::Stats::default());
    let traffic = history.traffic().expect("an interval");
    assert_eq!((traffic.reads, traffic.writes, traffic.failures), (2, 1, 2));
    cluster.set_node3_isolated(false);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn native_connection_is_counted_until_closed() {
    let directory = bootstrap_cluster();
    let cluster = Cluster::start(directory.path(), 5).await;
    let (events, _events_rx) = mpsc::channel::<ConnectionEvent>(16);
    let client = Arc::new(client_credentials(directory.path()));
    let endpoint =
        Endpoint::in_memory(&cluster.net, address(99), client, None, events, [9; 32]).expect("an endpoint");
    let connection = endpoint.connect(address(1), Protocol::Client, None).await.expect("a connection");
    sleep(SECOND).await;
    assert_eq!(cluster.nodes[&1].handle.shared.open_connections.snapshot(), [0, 0, 1]);
    connection.close("done");
    sleep(SECOND).await;
    assert_eq!(cluster.nodes[&1].handle.shared.open_connections.snapshot(), [0, 0, 0]);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unknown_command_fails_its_request_and_leaves_connection_open() {
    let directory = bootstrap_cluster();
    let cluster = Cluster::start(directory.path(), 8).await;
    let (events, mut events_rx) = mpsc::channel::<ConnectionEvent>(16);
    let client = Arc::new(client_credentials(directory.path()));
    let endpoint =
        Endpoint::in_memory(&cluster.net, address(99), client, None, events, [9; 32]).expect("an endpoint");
    let connection = endpoint.connect(address(1), Protocol::Client, None).await.expect("a connection");
    let encode = |message: ClientMessage| {
        let mut body = Vec::new();
        message.encode(&mut body);
        (message.method(), body)
    };
    let put = |command| {
        encode(ClientMessage::Put(Put {
            origin: 1,
            request: 1,
            key: key_of("key"),
            context: Bytes::new(),
            change: WriteOp::Commands(vec![command]),
            expiry: Expiry::Never,
            options: PutOptions::default(),
            if_match: None,
            if_absent: false,
        }))
    };
    let (method, mut unknown) = put(Command::Delete);
    let (_, other) = put(Command::GetDel);
    let tag = unknown.iter().zip(&other).position(|(one, other)| one != other).expect("different tags");
    unknown[tag] = 200;
    let requests = [
        ((method, unknown), "Unsupported"),
        (put(Command::TestNext), "Unsupported"),
        (encode(ClientMessage::GetTime(GetTime {})), "TimeReply"),
    ];
    for (id, ((method, body), expected)) in (1_u64..).zip(requests) {
        let frame = Frame { kind: Kind::Request, method, id, ttl: 0, body: body.into() };
        connection.send(frame).expect("an open connection");
        let frame = loop {
            let event = timeout(SECOND, events_rx.recv()).await.expect("a reply");
            if let Some(ConnectionEvent::Frames { mut frames, .. }) = event
                && let Some(frame) = frames.pop()
            {
                break frame;
            }
        };
        let reply = ClientMessage::decode(frame.method, frame.body, ClusterVersion::LATEST);
        assert_eq!((frame.id, reply.expect("a valid reply").name()), (id, expected));
    }
    assert_eq!(cluster.nodes[&1].handle.shared.rejections.count(Rejection::Unsupported), 2);
    cluster.stop().await;
}

/// Returns one of each request of the native protocol, with those for data addressed to `bucket`.
fn native_requests(bucket: &str) -> Vec<ClientMessage> {
    let key = || Key::new("grouped", bucket, "group/").expect("a key");
    let key_range = KeyRange { after: None, is_reversed: false, limit: 1 };
    let index = IndexName::new("default", bucket, "index").expect("a name");
    vec![
        ClientMessage::GetRing(GetRing { version: 0, knows_sites: false }),
        ClientMessage::GetTime(GetTime {}),
        ClientMessage::Get(Get { key: key(), options: GetOptions::default() }),
        ClientMessage::RangeQuery(RangeQuery { prefix: key(), key_range, options: GetOptions::default() }),
        ClientMessage::IndexQuery(IndexQuery { query: Query::new(index) }),
        ClientMessage::Watch(Watch {
            key: key(),
            key_range: None,
            options: GetOptions::default(),
            tag: None,
            wait_ms: 1,
        }),
        ClientMessage::Put(Put {
            origin: rand::random(),
            request: 1,
            key: key(),
            context: Bytes::new(),
            change: WriteOp::Delete,
            expiry: Expiry::BucketDefault,
            options: PutOptions::default(),
            if_match: None,
            if_absent: false,
        }),
        ClientMessage::CheckDisk(CheckDisk {}),
        ClientMessage::Erase(gramme_wire::client::Erase {
            action: gramme_wire::client::ErasureAction::Start,
        }),
        ClientMessage::ReportRepair(ReportRepair { repair: PendingRepair::Failed }),
    ]
}

/// Sends `requests` with a certificate that has `attribute`, and returns the names of those that are not denied.
async fn permitted_requests(
    cluster: &Cluster,
    host: u8,
    attribute: &[u8],
    requests: Vec<ClientMessage>,
) -> String {
    let config = Config::load(&cluster.directory.join("n1/gramme.toml"), &[], |_| None).expect("settings");
    let ca = gramme_config::certificates::load_ca(&config).expect("a CA");
    let issued = ca.issue_client_with("app", 86_400 * SECOND, attribute).expect("a certificate");
    let client = Credentials::from_pem(
        ca.certificate().as_bytes(),
        issued.certificate.as_bytes(),
        issued.key.as_bytes(),
    );
    let client = Arc::new(client.expect("credentials"));
    let (events, mut events_rx) = mpsc::channel::<ConnectionEvent>(16);
    let endpoint = Endpoint::in_memory(&cluster.net, address(host), client, None, events, [host; 32])
        .expect("an endpoint");
    let connection = endpoint.connect(address(1), Protocol::Client, None).await.expect("a connection");
    let mut permitted = Vec::new();
    for (id, request) in (1_u64..).zip(requests) {
        let mut body = Vec::new();
        request.encode(&mut body);
        let frame = Frame { kind: Kind::Request, method: request.method(), id, ttl: 0, body: body.into() };
        connection.send(frame).expect("an open connection");
        let frame = loop {
            let event = timeout(60 * SECOND, events_rx.recv()).await.expect("a reply");
            if let Some(ConnectionEvent::Frames { mut frames, .. }) = event
                && let Some(frame) = frames.pop()
            {
                break frame;
            }
        };
        let reply =
            ClientMessage::decode(frame.method, frame.body, ClusterVersion::LATEST).expect("a valid reply");
        if !matches!(reply, ClientMessage::Denied(_)) {
            permitted.push(request.name());
        }
    }
    permitted.join(" ")
}

#[tokio::test(start_paused = true)]
async fn native_requests_are_limited_to_access_in_certificate() {
    const CLUSTER: &str = "GetRing GetTime";
    const READS: &str = "GetRing GetTime Get RangeQuery IndexQuery Watch";
    const WRITES: &str = "GetRing GetTime Get RangeQuery IndexQuery Watch Put";
    let directory = bootstrap_cluster();
    let cluster = Cluster::start(directory.path(), 12).await;
    let all = |role| Access::all_buckets(role).to_attribute();
    let carts = |role| Access { role, buckets: vec!["carts*".to_owned()] }.to_attribute();
    let cases = [
        (carts(Role::Write), "carts-eu", WRITES),
        (carts(Role::Write), "orders", CLUSTER),
        (carts(Role::Read), "carts-eu", READS),
        (all(Role::Backup), "orders", READS),
        (all(Role::Write), "gramme:scripts", CLUSTER),
        (all(Role::Admin), "gramme:scripts", WRITES),
        (all(Role::Monitor), "orders", ""),
        (Vec::new(), "orders", ""),
        (b"admin".to_vec(), "orders", ""),
    ];
    for (host, (attribute, bucket, expected)) in (50_u8..).zip(cases) {
        let permitted = permitted_requests(&cluster, host, &attribute, native_requests(bucket)).await;
        assert_eq!(permitted, expected, "{:?} in {bucket}", Access::from_attribute(&attribute));
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn newer_peer_message_leaves_connection_open() {
    let directory = bootstrap_cluster();
    let cluster = Cluster::start(directory.path(), 9).await;
    sleep(5 * SECOND).await;
    let one = cluster.id(1).await;
    let read = |name: &str| std::fs::read(directory.path().join("n3").join(name)).expect("a file");
    let ca = read("ca.pem");
    let certificate = read("node.pem");
    let key = read("node.key");
    let credentials = Arc::new(Credentials::from_pem(&ca, &certificate, &key).expect("credentials"));
    let (events, _events_rx) = mpsc::channel::<ConnectionEvent>(1_000);
    let endpoint =
        Endpoint::in_memory(&cluster.net, address(98), credentials, Some(1 << 20), events, [9; 32])
            .expect("an endpoint");
    let connection = endpoint.connect(address(1), Protocol::Node, Some(one)).await;
    let connection = connection.expect("a connection");
    let rejections = &cluster.nodes[&1].handle.shared.rejections;
    for kind in [Kind::Request, Kind::Reply] {
        let frame = Frame { kind, method: 7, id: 1, ttl: 0, body: Bytes::from_static(&[200]) };
        connection.send(frame).expect("an open connection");
    }
    // The node closes the connection later, because it receives no heartbeat on it.
    sleep(SECOND / 4).await;
    assert_eq!(rejections.count(Rejection::Unsupported), 2);
    assert!(!connection.is_closed());
    cluster.stop().await;
}

fn client_credentials(directory: &Path) -> Credentials {
    let read = |name: &str| std::fs::read(directory.join(name)).expect("a file created by the bootstrap");
    let ca = read("ca.pem");
    let certificate = read("client.pem");
    let key = read("client.key");
    Credentials::from_pem(&ca, &certificate, &key).expect("credentials")
}

/// Sends many concurrent requests over a network that loses, duplicates and reorders datagrams.
async fn run_on_lossy_network(directory: &Path) -> (Vec<TraceEntry>, usize) {
    let cluster = Arc::new(Cluster::start(directory, 5).await);
    for (from, to) in (1..=3).flat_map(|from| (1..=3).map(move |to| (from, to))) {
        let jitter = Duration::from_millis(3);
        let lossy = Conditions { loss: 300, duplication: 50, jitter, ..Conditions::default() };
        cluster.net.set_conditions(address(from), address(to), lossy);
    }
    let mut all = tokio::task::JoinSet::new();
    for worker in 0..12_u8 {
        let cluster = Arc::clone(&cluster);
        all.spawn(async move {
            let mut successes = 0;
            for number in 0..10 {
                let node = 1 + worker % 3;
                let key = format!("w{worker}-{number}");
                successes += usize::from(is_ok(&cluster.put(node, &key, b"x", Quorum::Majority).await));
                successes += usize::from(is_ok(&cluster.get(node, &key, Quorum::Majority).await));
            }
            successes
        });
    }
    let successes = all.join_all().await.into_iter().sum();
    let trace = cluster.net.trace();
    (trace, successes)
}

/// Checks that two runs with the same certificates and seed are identical, down to the time and size of each
/// datagram.
#[test]
fn lossy_network_run_succeeds_deterministically() {
    let directory = bootstrap_cluster();
    let run = || {
        let temp = tempfile::tempdir().expect("a directory");
        let copied = temp.path().join("cluster");
        let status = std::process::Command::new("cp").arg("-a").arg(directory.path()).arg(&copied).status();
        assert!(status.expect("cp").success());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.expect("a runtime").block_on(run_on_lossy_network(&copied))
    };
    let (trace, successes) = run();
    assert_eq!(successes, 240, "the transport recovers from loss");
    let (second_trace, _) = run();
    let same = trace.iter().zip(&second_trace).take_while(|(one, other)| one == other).count();
    let [next, other] = [&trace, &second_trace].map(|trace| trace[same..].iter().take(5).collect::<Vec<_>>());
    assert_eq!(next, other, "the runs diverge after {same} of {} datagrams", trace.len());
}
