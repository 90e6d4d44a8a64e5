//! Tests of connections over real sockets on the loopback interface.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gramme_base::NodeId;
use gramme_transport::raw::{
    Connection, ConnectionEvent, Endpoint, Frame, Kind, MAX_FRAME_BYTES, Protocol, RpcClient,
};
use gramme_transport::{
    CallError, CertificateAuthority, ConnectError, Credentials, IssuedCertificate, Role, SendError,
};
use tokio::sync::mpsc;

struct Side {
    endpoint: Endpoint,
    events: mpsc::Receiver<ConnectionEvent>,
    node: Option<NodeId>,
}

impl Side {
    fn address(&self) -> SocketAddr {
        self.endpoint.local_address().expect("a bound socket")
    }

    async fn next(&mut self) -> ConnectionEvent {
        tokio::time::timeout(Duration::from_secs(10), self.events.recv())
            .await
            .expect("in time")
            .expect("an event")
    }

    async fn wait_established(&mut self) -> Connection {
        loop {
            if let ConnectionEvent::Established(connection) = self.next().await {
                return connection;
            }
        }
    }

    async fn frames(&mut self) -> (Connection, Vec<Frame>) {
        loop {
            if let ConnectionEvent::Frames { connection, frames, .. } = self.next().await {
                return (connection, frames);
            }
        }
    }

    async fn wait_closed(&mut self) -> String {
        loop {
            if let ConnectionEvent::Closed { reason, .. } = self.next().await {
                return reason;
            }
        }
    }
}

fn side(ca: &CertificateAuthority, issued: &IssuedCertificate, listen: bool) -> Side {
    let credentials = Credentials::from_pem(
        ca.certificate().as_bytes(),
        issued.certificate.as_bytes(),
        issued.key.as_bytes(),
    );
    let (sender, events) = mpsc::channel(64);
    let address = SocketAddr::from(([127, 0, 0, 1], 0));
    let endpoint = Endpoint::bind(
        address,
        Arc::new(credentials.expect("credentials")),
        listen.then_some(gramme_transport::raw::MAX_FRAME_BYTES),
        sender,
    );
    Side { endpoint: endpoint.expect("an endpoint"), events, node: issued.node }
}

fn create_ca() -> CertificateAuthority {
    CertificateAuthority::create("test").expect("a CA")
}

fn node(ca: &CertificateAuthority) -> Side {
    side(ca, &ca.issue_node(&[]).expect("a node"), true)
}

fn client(ca: &CertificateAuthority) -> Side {
    side(ca, &ca.issue_client("tester").expect("a client"), false)
}

fn request(id: u64, size: usize) -> Frame {
    let body = (0..size).map(|at| at as u8 ^ id as u8).collect::<Vec<_>>().into();
    Frame { kind: Kind::Request, method: 7, id, ttl: u32::MAX, body }
}

#[tokio::test]
async fn frames_of_any_size_arrive_in_both_directions() {
    let ca = create_ca();
    let mut a = node(&ca);
    let mut b = node(&ca);
    let connection = a.endpoint.connect(b.address(), Protocol::Node, b.node).await.expect("a connection");
    let back = b.wait_established().await;
    assert_eq!(
        (connection.role(), back.role()),
        (&Role::Node(b.node.unwrap()), &Role::Node(a.node.unwrap()))
    );
    for (from, to) in [(&connection, &mut b), (&back, &mut a)] {
        let sizes = [0, 1, 150, 65_536, 65_537, 1 << 20, 5 << 20];
        for (id, size) in sizes.into_iter().enumerate() {
            from.send(request(id as u64, size)).expect("room");
        }
        let mut received = Vec::new();
        while received.len() < sizes.len() {
            received.extend(to.frames().await.1);
        }
        received.sort_by_key(|frame| frame.id);
        for (frame, (id, size)) in received.iter().zip(sizes.into_iter().enumerate()) {
            assert!(*frame == request(id as u64, size), "frame {id} of {size} bytes");
        }
    }
}

#[tokio::test]
async fn connection_requires_matching_ca_role_and_node_id() {
    let ours = create_ca();
    let theirs = create_ca();
    let mut server = node(&ours);
    let address = server.address();
    // A node of another cluster with the same name.
    let foreign = node(&theirs);
    assert!(foreign.endpoint.connect(address, Protocol::Node, server.node).await.is_err());
    // A client that uses the nodes' protocol.
    let outsider = client(&ours);
    assert!(outsider.endpoint.connect(address, Protocol::Node, server.node).await.is_err());
    // A node that is not the expected one.
    let friend = node(&ours);
    let wrong = friend.endpoint.connect(address, Protocol::Node, Some(NodeId(1))).await;
    assert!(matches!(wrong, Err(ConnectError::WrongPeer { .. })), "{wrong:?}");
    // A client with a valid certificate and the client protocol succeeds.
    outsider.endpoint.connect(address, Protocol::Client, server.node).await.expect("a connection");
    assert_eq!(server.wait_established().await.role(), &Role::Client("tester".into()));
}

#[tokio::test]
async fn server_receives_attribute_of_client_certificate() {
    let ca = create_ca();
    let mut server = node(&ca);
    for attribute in [Vec::new(), (0..=u8::MAX).cycle().take(8 << 10).collect()] {
        let issued = ca
            .issue_client_with("tester", std::time::Duration::from_secs(3600), &attribute)
            .expect("a client");
        let client = side(&ca, &issued, false);
        let _connection =
            client.endpoint.connect(server.address(), Protocol::Client, None).await.expect("a connection");
        let accepted = server.wait_established().await;
        assert_eq!(accepted.role(), &Role::Client("tester".into()));
        assert_eq!(accepted.attribute(), &attribute);
    }
}

#[test]
fn ca_issues_only_usable_certificates() {
    assert!(["a/b", "é"].iter().all(|cluster| CertificateAuthority::create(cluster).is_err()));
    let ca = create_ca();
    let issued = ca.issue_client_with("tester", Duration::MAX, b"").expect("a client");
    assert_eq!(ca.credentials(&issued).expect("credentials").role(), &Role::Client("tester".into()));
}

#[tokio::test]
async fn client_cannot_impersonate_node() {
    let ca = create_ca();
    let mut pretender = side(&ca, &ca.issue_client("pretender").expect("a client"), true);
    let honest = client(&ca);
    assert!(honest.endpoint.connect(pretender.address(), Protocol::Client, None).await.is_err());
    let mut a = node(&ca);
    let b = node(&ca);
    // The client may see the connection as open until the peer has checked its certificate.
    if pretender.endpoint.connect(a.address(), Protocol::Node, a.node).await.is_ok() {
        pretender.wait_closed().await;
    }
    b.endpoint.connect(a.address(), Protocol::Node, a.node).await.expect("a connection");
    let connection = a.wait_established().await;
    assert_eq!(
        (connection.role(), connection.protocol()),
        (&Role::Node(b.node.expect("an id")), Protocol::Node)
    );
}

#[tokio::test]
async fn peer_shutdown_is_detected() {
    let ca = create_ca();
    let a = node(&ca);
    let b = node(&ca);
    let mut a = a;
    a.endpoint.connect(b.address(), Protocol::Node, b.node).await.expect("a connection");
    b.endpoint.close().await;
    assert!(a.wait_closed().await.contains("going away"));
    assert!(matches!(
        a.endpoint.connect(b.address(), Protocol::Node, b.node).await,
        Err(ConnectError::TimedOut | ConnectError::Failed(_))
    ));
}

/// Echoes each request, except for method 2, which gets no reply.
async fn echo(mut server: Side) {
    loop {
        let (connection, frames) = server.frames().await;
        for frame in frames {
            if frame.kind == Kind::Request && frame.method != 2 {
                let _ = connection.send(Frame { kind: Kind::Reply, ..frame });
            }
        }
    }
}

async fn dispatch_replies(mut client: Side, rpc: RpcClient) {
    loop {
        match client.next().await {
            ConnectionEvent::Frames { frames, .. } => rpc.handle_frames(frames),
            ConnectionEvent::Closed { .. } => rpc.close(),
            _ => {}
        }
    }
}

#[tokio::test]
async fn call_returns_at_most_one_reply() {
    let ca = create_ca();
    let server = node(&ca);
    let client = client(&ca);
    let connection =
        client.endpoint.connect(server.address(), Protocol::Client, server.node).await.expect("a connection");
    let server_endpoint = server.endpoint.clone();
    let rpc = RpcClient::new(connection);
    tokio::spawn(echo(server));
    tokio::spawn(dispatch_replies(client, rpc.clone()));
    let timeout = Duration::from_secs(5);
    for size in [0, 100, 200_000] {
        let body = Bytes::from(vec![size as u8; size]);
        assert_eq!(rpc.call(1, body.clone(), timeout).await, Ok((1, body)));
    }
    let silence = rpc.call(2, Bytes::new(), Duration::from_millis(50)).await;
    assert_eq!(silence, Err(CallError::Unknown));
    let waiting = rpc.call(2, Bytes::new(), timeout);
    let closing = async { server_endpoint.close().await };
    assert_eq!(tokio::join!(waiting, closing).0, Err(CallError::Unknown));
    assert_eq!(rpc.call(1, Bytes::new(), timeout).await, Err(CallError::NotSent(SendError::Closed)));
}

#[tokio::test]
async fn send_fails_immediately_when_buffer_is_full() {
    let ca = create_ca();
    let a = node(&ca);
    let b = node(&ca);
    let connection = a.endpoint.connect(b.address(), Protocol::Node, b.node).await.expect("a connection");
    // `b` does not read, so its queue of events is soon full.
    let mut sent = 0_usize;
    let full = loop {
        match connection.send(request(1, 60_000)) {
            Ok(()) => sent += 60_000,
            Err(error) => break error,
        }
        assert!(sent < 64 << 20, "{sent} bytes are queued and the buffer is still not full");
    };
    assert_eq!(full, SendError::Busy);
    assert_eq!(connection.send(request(1, MAX_FRAME_BYTES)), Err(SendError::TooLarge));
}

#[tokio::test]
async fn connection_survives_renewal_but_not_ca_removal() {
    let ca = create_ca();
    let issued = ca.issue_node(&[]).expect("a node");
    let mut server = side(&ca, &issued, true);
    let first = client(&ca);
    let existing =
        first.endpoint.connect(server.address(), Protocol::Client, server.node).await.expect("a connection");
    server.wait_established().await;
    let credentials = |ca: &CertificateAuthority, issued: &IssuedCertificate| {
        let certificate = issued.certificate.as_bytes();
        let key = issued.key.as_bytes();
        Arc::new(Credentials::from_pem(ca.certificate().as_bytes(), certificate, key).expect("credentials"))
    };
    // Credentials of another node are rejected, and nothing is changed.
    let foreign = ca.issue_node(&[]).expect("a node");
    assert!(server.endpoint.set_credentials(credentials(&ca, &foreign)).is_err());
    let renewed = ca.renew_node(&issued.key, &[]).expect("a certificate");
    server.endpoint.set_credentials(credentials(&ca, &renewed)).expect("the same identity");
    existing.send(request(1, 10)).expect("an open connection");
    assert_eq!(server.frames().await.1, [request(1, 10)]);
    // Renew the same key under a new CA. Handshakes with peers that trust only the old CA now fail.
    let next = self::create_ca();
    let renewed = next.renew_node(&issued.key, &[]).expect("a certificate");
    assert_eq!(renewed.node, issued.node);
    server.endpoint.set_credentials(credentials(&next, &renewed)).expect("the same identity");
    assert_eq!(server.wait_closed().await, "the certificate's CA is no longer trusted");
    let behind = client(&ca);
    assert!(behind.endpoint.connect(server.address(), Protocol::Client, server.node).await.is_err());
    let ahead = client(&next);
    ahead.endpoint.connect(server.address(), Protocol::Client, server.node).await.expect("a connection");
}

/// If the peer stops reading, the full send buffer still accepts small replies, such as an error for a large
/// reply that did not fit.
#[tokio::test]
async fn full_send_buffer_still_accepts_small_replies() {
    let ca = create_ca();
    let mut node = node(&ca);
    let client = client(&ca);
    client.endpoint.connect(node.address(), Protocol::Client, None).await.expect("a connection");
    let connection = node.wait_established().await;
    let reply =
        |id, size| Frame { kind: Kind::Reply, method: 1, id, ttl: 0, body: Bytes::from(vec![7; size]) };
    let sent = (0..1_000).take_while(|id| connection.send(reply(*id, 50_000)) == Ok(())).count() as u64;
    assert_eq!(connection.send(reply(sent, 50_000)), Err(SendError::Busy));
    assert!((0..1_000).all(|more| connection.send(reply(sent + more, 100)) == Ok(())));
}

#[tokio::test]
async fn request_without_receive_memory_fails_as_busy() {
    let ca = create_ca();
    let node = node(&ca);
    let mut client = client(&ca);
    node.endpoint.set_client_memory(256 << 10);
    let connection = client.endpoint.connect(node.address(), Protocol::Client, None).await;
    let rpc = RpcClient::new(connection.expect("a connection"));
    let call = rpc.call(1, vec![7; 1 << 20].into(), Duration::from_secs(10));
    let (result, ()) = tokio::join!(call, async { rpc.handle_frames(client.frames().await.1) });
    assert_eq!(result, Err(CallError::NotSent(SendError::Busy)));
    assert!(!rpc.connection().is_closed());
}

#[tokio::test]
async fn peers_share_send_memory_without_blocking_each_other() {
    let ca = create_ca();
    let sender = node(&ca);
    let peers = [node(&ca), node(&ca), node(&ca)];
    sender.endpoint.set_peer_memory(1 << 20);
    let mut connections = Vec::new();
    for peer in &peers {
        let connection = sender.endpoint.connect(peer.address(), Protocol::Node, peer.node).await;
        connections.push(connection.expect("a connection"));
    }
    // No queue drains, because this task does not yield.
    let fill = |size| -> Vec<usize> {
        let count = |to: &Connection| (0..100).take_while(|id| to.send(request(*id, size)).is_ok()).count();
        connections.iter().map(count).collect()
    };
    assert_eq!(fill(127 << 10), [4, 2, 1], "each queue leaves half of the free memory");
    // The pool is nearly full, but an empty buffer still accepts a frame.
    assert_eq!(fill(60 << 10), [1, 1, 1]);
}

#[tokio::test]
async fn unhandled_frames_of_peers_wait_for_memory() {
    let ca = create_ca();
    let a = node(&ca);
    let mut b = node(&ca);
    b.endpoint.set_peer_memory(1 << 20);
    let connection = a.endpoint.connect(b.address(), Protocol::Node, b.node).await.expect("a connection");
    b.wait_established().await;
    // Four frames of either size fit, so large ones take no memory from small ones.
    let mut unhandled = Vec::new();
    for size in [1 << 20, 60 << 10] {
        for id in 0..4 {
            connection.send(request(id, size)).expect("room");
            unhandled.push(b.next().await);
        }
        connection.send(request(4, size)).expect("room");
        assert!(tokio::time::timeout(Duration::from_millis(200), b.frames()).await.is_err());
        unhandled.pop();
        unhandled.push(b.next().await);
    }
}

#[tokio::test]
async fn unhandled_large_frames_delay_no_others_until_they_use_half_of_the_pool() {
    let ca = create_ca();
    let a = node(&ca);
    let mut b = node(&ca);
    b.endpoint.set_peer_memory(21 << 20);
    let connection = a.endpoint.connect(b.address(), Protocol::Node, b.node).await.expect("a connection");
    let reverse = b.wait_established().await;
    // Ten frames fit in the pool, and four more keep the connection's slots.
    let mut unhandled = Vec::new();
    for id in 0..14 {
        connection.send(request(id, 1 << 20)).expect("room");
        unhandled.push(b.next().await);
    }
    connection.send(request(14, 1 << 20)).expect("room");
    assert!(tokio::time::timeout(Duration::from_millis(200), b.frames()).await.is_err());
    for id in 0..4 {
        reverse.send(request(id, 1 << 20)).expect("room for sending");
    }
    drop(unhandled);
    b.frames().await;
}

#[tokio::test]
async fn unhandled_large_frames_of_one_peer_leave_room_for_others() {
    let ca = create_ca();
    let mut receiver = node(&ca);
    receiver.endpoint.set_peer_memory(1 << 30);
    let mut unhandled = Vec::new();
    for sender in &[node(&ca), node(&ca)] {
        let connecting = sender.endpoint.connect(receiver.address(), Protocol::Node, receiver.node);
        let connection = connecting.await.expect("a connection");
        receiver.wait_established().await;
        // With their headers, 63 frames fit in a connection's share, and four more keep its slots.
        for id in 0..67 {
            connection.send(request(id, 1 << 20)).expect("room");
            unhandled.push(receiver.next().await);
        }
        connection.send(request(67, 100 << 10)).expect("room");
        assert!(tokio::time::timeout(Duration::from_millis(200), receiver.frames()).await.is_err());
    }
}
