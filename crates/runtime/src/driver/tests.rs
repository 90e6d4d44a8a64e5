//! Tests with real drivers, stores and QUIC on a simulated network with paused time. A minute of silence takes no time, and
//! tests control what happens to each datagram.
//!
//! No other thread may work while time is paused: if one takes a millisecond, the clock may skip minutes. So commits block
//! until they are synced ([`World::waits`]).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, ClientRequest, Response};
use gramme_config::config::Config;
use gramme_config::bootstrap::{Plot, found};
use gramme_object::{Content, Key};
use gramme_quorum::{GetOptions, PutError, PutOptions, Threshold};
use gramme_ring::NodeId;
use gramme_storage::EngineKind;
use gramme_transport::sim::{Conditions, Net, Traced};
use gramme_transport::{Authority, Credentials, Endpoint, Frame, Kind, LinkEvent, Protocol};
use gramme_wire::ClientMessage;
use gramme_wire::client::Get;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::main_worker::Ended;
use super::handle::Handle;
use super::start::{EVENTS, Prepared, World, drive, prepare};

const WALL: u64 = 1_700_000_000_000_000;
const SECOND: Duration = Duration::from_secs(1);

struct Node {
    handle: Handle,
    endpoint: Endpoint,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), Ended>>,
}

struct Cluster {
    directory: PathBuf,
    net: Net,
    began: Instant,
    nodes: BTreeMap<u8, Node>,
}

fn address(node: u8) -> SocketAddr {
    ([10, 0, 0, node], 4_000).into()
}

/// Creates three nodes that have never been started, in a temporary directory.
fn founded() -> tempfile::TempDir {
    let directory = tempfile::tempdir().expect("a directory");
    let plot = |node: u8| Plot {
        name: format!("n{node}"),
        http: ([127, 0, 0, 1], 1).into(),
        redis: ([127, 0, 0, 1], 2).into(),
        quic: address(node),
    };
    let zones = vec![String::new(); 3];
    found(directory.path(), "test", &[plot(1), plot(2), plot(3)], &zones, 3, EngineKind::Memory)
        .expect("a cluster");
    directory
}

impl Cluster {
    async fn start(directory: &Path, seed: u64) -> Self {
        let net = Net::new(seed, Conditions::default());
        let directory = directory.to_owned();
        let mut cluster = Self { directory, net, began: Instant::now(), nodes: BTreeMap::new() };
        (1..=3).for_each(|node| cluster.raise(node));
        cluster.until_ready().await;
        cluster
    }

    fn raise(&mut self, node: u8) {
        let file = self.directory.join(format!("n{node}/gramme.toml"));
        let mut config = Config::load(&file, &[], |_| None).expect("settings");
        // A copied directory is started at another address.
        config.quic = address(node);
        // No other thread may work while time is paused.
        config.lanes = 1;
        let began = self.began;
        let wall = Arc::new(move || WALL + began.elapsed().as_micros() as u64);
        // Each start needs its own seed, because tenures must be unique.
        let start = self.began.elapsed().as_micros() as u64;
        let mut seed = [node; 32];
        seed[..8].copy_from_slice(&start.to_le_bytes());
        let world = World { seed, wall, waits: true, memory_bytes: None };
        let Prepared { core, parts, asks, stop, shared } = prepare(&config, world).expect("a driver");
        let (links, link_queue) = mpsc::channel(EVENTS);
        let credentials = Arc::clone(&parts.credentials);
        let endpoint = Endpoint::in_memory(
            &self.net,
            config.quic,
            credentials,
            Some(parts.max_client_frame),
            links,
            seed,
        );
        let endpoint = endpoint.expect("an endpoint");
        let task = tokio::spawn(drive(core, parts, endpoint.clone(), link_queue));
        self.nodes.insert(node, Node { handle: Handle::new(asks, shared), endpoint, stop, task });
    }

    /// Stops a node without notifying the others.
    async fn kill(&mut self, node: u8) {
        self.net.unplug(address(node));
        let node = self.nodes.remove(&node).expect("a node");
        node.task.abort();
        let _ = node.task.await;
        node.endpoint.close_now();
        drop(node.stop);
    }

    async fn put(&self, node: u8, key: &str, value: &[u8], w: Threshold) -> Response {
        let options = PutOptions { w, timeout: 2_000, ..PutOptions::default() };
        let put = ClientPut { options, ..ClientPut::new(key_of(key), Some(Content::from_body(value))) };
        self.nodes[&node].handle.ask(ClientRequest::Put(Box::new(put))).await.expect("an answer")
    }

    async fn get(&self, node: u8, key: &str, r: Threshold) -> Response {
        let options = GetOptions { r, timeout: 2_000, ..GetOptions::default() };
        let get = ClientRequest::Get(ClientGet::new(key_of(key), options));
        self.nodes[&node].handle.ask(get).await.expect("an answer")
    }

    async fn until_ready(&self) {
        while !self.nodes.values().all(|node| node.handle.shared.is_ready()) {
            sleep(Duration::from_millis(10)).await;
        }
    }

    async fn id(&self, node: u8) -> NodeId {
        let Some(Response::Status(status)) = self.nodes[&node].handle.ask(ClientRequest::Status).await else {
            panic!("a status")
        };
        status.node
    }

    /// Disconnects node 3 from the others, or reconnects it.
    fn part(&self, cut: bool) {
        for other in [1, 2] {
            self.net.part(address(3), address(other), cut);
        }
    }

    async fn stop(self) {
        for (_, Node { stop, task, .. }) in self.nodes {
            let _ = stop.send(());
            task.await.expect("no panic").expect("a clean end");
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
    found.object.versions().values().filter_map(|sibling| Some(sibling.content.as_ref()?.body())).collect()
}

#[tokio::test(start_paused = true)]
async fn a_cut_is_noticed_survived_and_healed() {
    let directory = founded();
    let cluster = Cluster::start(directory.path(), 1).await;
    assert!(is_ok(&cluster.put(1, "key", b"before", Threshold::All).await));
    cluster.part(true);
    // Before the failure is detected, two of three replicas are enough.
    assert!(is_ok(&cluster.put(1, "key", b"unnoticed", Threshold::Quorum).await));
    sleep(3 * SECOND).await;
    let began = Instant::now();
    assert!(is_ok(&cluster.put(2, "key", b"noticed", Threshold::Quorum).await));
    let Response::Put(Err(PutError::Unavailable(_))) =
        cluster.put(3, "key", b"alone", Threshold::Quorum).await
    else {
        panic!("one node is no quorum")
    };
    assert!(
        began.elapsed() < SECOND,
        "no waiting for a node that is known to be down: {:?}",
        began.elapsed()
    );
    cluster.part(false);
    sleep(3 * SECOND).await;
    // The failed write may still be stored, as a sibling.
    let found = values(&cluster.get(3, "key", Threshold::All).await);
    assert_eq!(found.len(), 4, "{found:?}");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn one_direction_is_as_good_as_none() {
    let directory = founded();
    let cluster = Cluster::start(directory.path(), 2).await;
    cluster.net.cut(address(3), address(1), true);
    sleep(3 * SECOND).await;
    // Node 3 receives from node 1 but cannot send to it. Requests through node 2 still work.
    assert!(is_ok(&cluster.put(1, "key", b"x", Threshold::Quorum).await));
    assert!(is_ok(&cluster.put(3, "key", b"y", Threshold::Quorum).await));
    assert!(is_ok(&cluster.put(2, "key", b"z", Threshold::All).await));
    assert!(!is_ok(&cluster.get(1, "key", Threshold::All).await));
    cluster.net.cut(address(3), address(1), false);
    sleep(3 * SECOND).await;
    assert_eq!(values(&cluster.get(1, "key", Threshold::All).await).len(), 3);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_dies_and_comes_back_is_found_again() {
    let directory = founded();
    let mut cluster = Cluster::start(directory.path(), 3).await;
    for number in 0..20 {
        assert!(is_ok(&cluster.put(1, &format!("k{number}"), b"x", Threshold::All).await));
        if number % 5 == 4 {
            cluster.kill(2).await;
            assert!(is_ok(&cluster.put(3, "meanwhile", b"x", Threshold::Quorum).await));
            cluster.raise(2);
            // Nodes are ready with a quorum, but this test needs all three.
            cluster.until_ready().await;
            sleep(2 * SECOND).await;
        }
    }
    for number in 0..20 {
        assert_eq!(values(&cluster.get(2, &format!("k{number}"), Threshold::All).await), ["x"]);
    }
    cluster.stop().await;
}

/// Each node sees its own link first and the other's second. This must not look like two processes.
#[tokio::test(start_paused = true)]
async fn two_nodes_that_dial_each_other_at_once_stay_connected() {
    let directory = founded();
    let cluster = Cluster::start(directory.path(), 7).await;
    let (one, three) = (cluster.id(1).await, cluster.id(3).await);
    for _ in 0..5 {
        cluster.part(true);
        sleep(3 * SECOND).await;
        cluster.part(false);
        let dial = |from: u8, to: u8, peer| {
            cluster.nodes[&from].endpoint.connect(address(to), Protocol::Node, Some(peer))
        };
        let (there, back) = tokio::join!(dial(1, 3, three), dial(3, 1, one));
        assert!(there.is_ok() && back.is_ok());
        for _ in 0..20 {
            sleep(SECOND).await;
            for node in [1, 3] {
                assert_eq!(cluster.nodes[&node].handle.shared.conflict(), None);
            }
        }
        assert!(is_ok(&cluster.put(1, "key", b"x", Threshold::All).await));
    }
    cluster.stop().await;
}

fn copy_all(from: &Path, to: &Path) {
    let status = std::process::Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(status.expect("cp").success());
}

/// While node 3 is cut off, a copy of its directory is started and takes its place. When node 3 is back, the copy is
/// rejected by all nodes, although they remember newer things about the copy than node 3 knows about itself.
#[tokio::test(start_paused = true)]
async fn a_copy_that_was_taken_for_a_node_is_turned_away_when_that_is_back() {
    for seed in 0..4 {
        let directory = founded();
        copy_all(&directory.path().join("n3"), &directory.path().join("n33"));
        let mut cluster = Cluster::start(directory.path(), 20 + seed).await;
        sleep(5 * SECOND).await;
        cluster.part(true);
        sleep(5 * SECOND).await;
        cluster.raise(33);
        sleep(10 * SECOND).await;
        assert!(is_ok(&cluster.put(33, "key", b"x", Threshold::Quorum).await));
        cluster.part(false);
        sleep(30 * SECOND).await;
        assert!(is_ok(&cluster.put(3, "key", b"x", Threshold::All).await), "the elder stays");
        assert!(!is_ok(&cluster.put(33, "key", b"x", Threshold::Quorum).await), "the copy is cut off");
        cluster.stop().await;
    }
}

/// If the process behind a link does not identify itself, the link is dropped, but no conflict is reported.
#[tokio::test(start_paused = true)]
async fn silence_accuses_nobody() {
    let directory = founded();
    let cluster = Cluster::start(directory.path(), 7).await;
    sleep(5 * SECOND).await;
    let one = cluster.id(1).await;
    let read = |name: &str| std::fs::read(directory.path().join("n3").join(name)).expect("a file");
    let (authority, certificate, key) = (read("ca.pem"), read("node.pem"), read("node.key"));
    let credentials = Arc::new(Credentials::from_pem(&authority, &certificate, &key).expect("credentials"));
    let (events, mut queue) = mpsc::channel::<LinkEvent>(1_000);
    tokio::spawn(async move { while queue.recv().await.is_some() {} });
    let endpoint =
        Endpoint::in_memory(&cluster.net, address(98), credentials, Some(1 << 20), events, [9; 32]);
    let link = endpoint.expect("an endpoint").connect(address(1), Protocol::Node, Some(one)).await;
    let link = link.expect("a link");
    sleep(8 * SECOND).await;
    assert!(link.is_closed());
    assert_eq!(cluster.nodes[&1].handle.shared.conflict(), None);
    assert!(is_ok(&cluster.put(3, "key", b"x", Threshold::All).await));
    cluster.stop().await;
}

/// Renews each node's certificate while requests continue. New links use the new certificates.
#[tokio::test(start_paused = true)]
async fn certificates_are_renewed_in_passing() {
    let directory = founded();
    let mut cluster = Cluster::start(directory.path(), 6).await;
    let read = |name: &str| std::fs::read_to_string(directory.path().join(name)).expect("a file");
    let authority =
        Authority::load("test", read("ca.pem"), read("n1/ca.key")).expect("the cluster's authority");
    for node in 1..=3 {
        let key = read(&format!("n{node}/node.key"));
        let renewed = authority.renew_node(&key, &[]).expect("a certificate");
        assert_ne!(renewed.certificate, read(&format!("n{node}/node.pem")));
        let (authority, certificate) = (authority.certificate().as_bytes(), renewed.certificate.as_bytes());
        let credentials = Credentials::from_pem(authority, certificate, key.as_bytes()).expect("credentials");
        cluster.nodes[&node].endpoint.renew(Arc::new(credentials)).expect("the same node");
        assert!(is_ok(&cluster.put(node, "key", b"x", Threshold::All).await));
    }
    cluster.part(true);
    sleep(3 * SECOND).await;
    cluster.part(false);
    sleep(3 * SECOND).await;
    assert_eq!(values(&cluster.get(3, "key", Threshold::All).await).len(), 3);
    // A node that starts with its old certificate is still accepted.
    cluster.kill(2).await;
    cluster.raise(2);
    cluster.until_ready().await;
    sleep(2 * SECOND).await;
    assert_eq!(values(&cluster.get(2, "key", Threshold::All).await).len(), 3);
    cluster.stop().await;
}

/// A client that sends many requests but reads no replies only harms itself: its node stays within its limits, and answers
/// others as before.
#[tokio::test(start_paused = true)]
async fn a_slow_reader_harms_nobody_else() {
    let directory = founded();
    let cluster = Cluster::start(directory.path(), 4).await;
    assert!(is_ok(&cluster.put(1, "large", &vec![7; 900_000], Threshold::All).await));
    // The queue holds one event and nobody takes it, so the client's side stops reading.
    let (events, _unread) = mpsc::channel::<LinkEvent>(1);
    let client = Arc::new(client_credentials(directory.path()));
    let endpoint = Endpoint::in_memory(&cluster.net, address(99), client, None, events, [9; 32]);
    let link = endpoint.expect("an endpoint").connect(address(1), Protocol::Client, None).await;
    let link = link.expect("a link");
    let options = GetOptions { r: Threshold::One, timeout: 60_000, ..GetOptions::default() };
    let get = Get { key: key_of("large"), options };
    let mut body = Vec::new();
    let message = ClientMessage::Get(get);
    message.encode(&mut body);
    for id in 0..500 {
        let (method, body) = (message.method(), body.clone().into());
        let frame = Frame { kind: Kind::Request, method, id, ttl: 60_000_000, body };
        // A full outbox refuses frames: that is the limit being tested.
        let _ = link.send(frame);
    }
    sleep(5 * SECOND).await;
    for number in 0..50 {
        let answer = timeout(SECOND, cluster.put(1, &format!("k{number}"), b"x", Threshold::All)).await;
        assert!(is_ok(&answer.expect("within a second")));
    }
    cluster.stop().await;
}

fn client_credentials(directory: &Path) -> Credentials {
    let read = |name: &str| std::fs::read(directory.join(name)).expect("what the founding made");
    let (authority, certificate, key) = (read("ca.pem"), read("client.pem"), read("client.key"));
    Credentials::from_pem(&authority, &certificate, &key).expect("credentials")
}

/// Sends many requests at once over a network that loses, duplicates and reorders datagrams.
async fn rough(directory: &Path) -> (Vec<Traced>, usize) {
    let cluster = Arc::new(Cluster::start(directory, 5).await);
    for (from, to) in (1..=3).flat_map(|from| (1..=3).map(move |to| (from, to))) {
        let jitter = Duration::from_millis(3);
        let wild = Conditions { loss: 300, twice: 50, jitter, ..Conditions::default() };
        cluster.net.set(address(from), address(to), wild);
    }
    let mut all = tokio::task::JoinSet::new();
    for worker in 0..12_u8 {
        let cluster = Arc::clone(&cluster);
        all.spawn(async move {
            let mut good = 0;
            for number in 0..10 {
                let (node, key) = (1 + worker % 3, format!("w{worker}-{number}"));
                good += usize::from(is_ok(&cluster.put(node, &key, b"x", Threshold::Quorum).await));
                good += usize::from(is_ok(&cluster.get(node, &key, Threshold::Quorum).await));
            }
            good
        });
    }
    let good = all.join_all().await.into_iter().sum();
    let trace = cluster.net.trace();
    (trace, good)
}

/// With the same certificates and seed, two runs are identical, down to the time and size of each datagram.
#[test]
fn a_rough_network_is_survived_the_same_way_each_time() {
    let directory = founded();
    let run = || {
        let place = tempfile::tempdir().expect("a directory");
        let copied = place.path().join("cluster");
        let status = std::process::Command::new("cp").arg("-a").arg(directory.path()).arg(&copied).status();
        assert!(status.expect("cp").success());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.expect("a runtime").block_on(rough(&copied))
    };
    let (trace, good) = run();
    assert_eq!(good, 240, "the transport recovers from loss");
    let (again, _) = run();
    let same = trace.iter().zip(&again).take_while(|(one, other)| one == other).count();
    let [next, other] = [&trace, &again].map(|trace| trace[same..].iter().take(5).collect::<Vec<_>>());
    assert_eq!(next, other, "the same for {same} datagrams of {}", trace.len());
}
