//! Tests with peers that fail silently or stop reading, on a simulated network with a paused clock.

use std::net::SocketAddr;
use std::time::Duration;

use gramme_transport::raw::{
    Connection, ConnectionEvent, Endpoint, Frame, FrameHeader, Kind, MAX_FRAME_BYTES, Priority, Protocol,
    RpcClient,
};
use gramme_transport::sim::{Bottleneck, Conditions, SimNetwork};
use gramme_transport::{CertificateAuthority, Credentials, IssuedCertificate, SendError};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

type Events = mpsc::Receiver<ConnectionEvent>;

fn side(
    net: &SimNetwork,
    port: u16,
    ca: &CertificateAuthority,
    issued: &IssuedCertificate,
) -> (Endpoint, Events) {
    let [trusted, certificate, key] = [ca.certificate(), &issued.certificate, &issued.key].map(str::as_bytes);
    let credentials = Credentials::from_pem(trusted, certificate, key).expect("credentials").into();
    let (sender, events) = mpsc::channel(64);
    let address = address(port);
    let listen = issued.node.map(|_| MAX_FRAME_BYTES);
    let endpoint = Endpoint::in_memory(net, address, credentials, listen, sender, [port as u8; 32]);
    (endpoint.expect("an endpoint"), events)
}

fn address(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

async fn wait_for(events: &mut Events, predicate: fn(&ConnectionEvent) -> bool) {
    while !predicate(&events.recv().await.expect("an event")) {}
}

/// A peer that fails during a call is reported within two seconds, whether or not it acknowledged the last
/// request.
#[tokio::test(start_paused = true)]
async fn peer_lost_during_call_is_detected_within_two_seconds() {
    let ca = CertificateAuthority::create("test").expect("a CA");
    let node = ca.issue_node(&[]).expect("a node");
    let client = ca.issue_client("c").expect("a client");
    let calls = [(1, 30), (1, 0), (1 << 20, 0)];
    // Fail at different offsets between two liveness checks.
    for (at, (size, delay_ms)) in (0..).zip(calls.into_iter().cycle().take(12)) {
        let net = SimNetwork::new(1, Conditions::default());
        let (_server, mut received) = side(&net, 1, &ca, &node);
        let (connector, mut events) = side(&net, 2, &ca, &client);
        let connection = connector.connect(address(1), Protocol::Client, None).await.expect("a connection");
        sleep(Duration::from_millis(3_000 + 17 * at)).await;
        connection.send(Frame::control(Kind::Request, 1)).expect("room");
        wait_for(&mut received, |event| matches!(event, ConnectionEvent::Frames { .. })).await;
        sleep(Duration::from_millis(10)).await;
        let rpc = RpcClient::new(connection);
        let detection = async {
            sleep(Duration::from_millis(delay_ms)).await;
            net.disconnect(address(1));
            let since = Instant::now();
            wait_for(&mut events, |event| matches!(event, ConnectionEvent::Unresponsive(_))).await;
            since.elapsed()
        };
        tokio::select! {
            biased;
            reply = rpc.call(7, vec![0; size].into(), Duration::from_secs(60)) => panic!("{reply:?}"),
            after = detection => assert!(after < Duration::from_secs(2), "{size} bytes, {delay_ms} ms: {after:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn connection_survives_timeout_of_large_frame() {
    let ca = CertificateAuthority::create("test").expect("a CA");
    let net = SimNetwork::new(1, Conditions::default());
    let [(receiver, mut received), (sender, _events)] =
        [1, 2].map(|port| side(&net, port, &ca, &ca.issue_node(&[]).expect("a node")));
    receiver.set_peer_memory(1 << 20);
    let connection = sender.connect(address(1), Protocol::Node, None).await.expect("a connection");
    let send = |id, size| {
        let frame = Frame { body: vec![0; size].into(), ..Frame::control(Kind::Request, id) };
        connection.send(frame).expect("an open connection");
    };
    // These frames wait for memory, so the receiver does not start to read the next one.
    for id in 0..5 {
        send(id, 600 << 10);
    }
    send(5, 3 << 20);
    sleep(Duration::from_secs(190)).await;
    for _ in 0..5 {
        wait_for(&mut received, |event| matches!(event, ConnectionEvent::Frames { .. })).await;
    }
    sleep(Duration::from_secs(1)).await;
    assert!(received.is_empty() && !connection.is_closed());
}

/// Queues a request with a body of `size` bytes. Returns `false` if there is no room for it.
fn try_send(connection: &Connection, priority: Priority, id: u64, size: usize) -> bool {
    let header = FrameHeader { kind: Kind::Request, method: 1, id, ttl: 0 };
    connection.send_with(priority, header, |out| out.extend_from_slice(&vec![0; size])).is_ok()
}

#[tokio::test(start_paused = true)]
async fn control_frame_arrives_while_data_fills_all_buffers_and_windows() {
    const CONTROL_ID: u64 = 7;
    let ca = CertificateAuthority::create("test").expect("a CA");
    let net = SimNetwork::new(1, Conditions::default());
    let [(receiver, mut received), (sender, _events)] =
        [1, 2].map(|port| side(&net, port, &ca, &ca.issue_node(&[]).expect("a node")));
    receiver.set_peer_memory(1 << 20);
    sender.set_peer_memory(8 << 20);
    let connection = sender.connect(address(1), Protocol::Node, None).await.expect("a connection");
    // These events keep the receiver's pool full.
    let mut unhandled = Vec::new();
    for _ in 0..10 {
        for size in [900 << 10, 20 << 10] {
            while try_send(&connection, Priority::Foreground, 0, size) {}
            while try_send(&connection, Priority::Background, 0, size) {}
        }
        sleep(Duration::from_secs(1)).await;
        unhandled.extend(std::iter::from_fn(|| received.try_recv().ok()));
    }
    assert!(!try_send(&connection, Priority::Foreground, 0, 20 << 10));

    assert!(try_send(&connection, Priority::Control, CONTROL_ID, 20 << 10));
    let event = tokio::time::timeout(Duration::from_secs(1), received.recv()).await.expect("an event");
    assert!(matches!(event, Some(ConnectionEvent::Frames { frames, .. }) if frames[0].id == CONTROL_ID));
    drop(unhandled);
}

#[tokio::test(start_paused = true)]
async fn frames_overtake_large_background_frames() {
    for backlog_frame_bytes in [300_000, 3 << 20] {
        let ca = CertificateAuthority::create("test").expect("a CA");
        let net = SimNetwork::new(1, Conditions::default());
        let [(_receiver, mut received), (sender, _events)] =
            [1, 2].map(|port| side(&net, port, &ca, &ca.issue_node(&[]).expect("a node")));
        let connection = sender.connect(address(1), Protocol::Node, None).await.expect("a connection");
        let bottleneck = Bottleneck { bytes_per_second: 100_000, max_delay: Duration::from_millis(200) };
        net.add_bottleneck(&[address(2)], bottleneck);
        for id in 10..18 {
            assert!(try_send(&connection, Priority::Background, id, backlog_frame_bytes));
        }
        sleep(Duration::from_millis(500)).await;
        assert!(try_send(&connection, Priority::Background, 2, 50_000));
        assert!(try_send(&connection, Priority::Foreground, 1, 200_000));

        let mut ids = Vec::new();
        while ids.len() < 4 {
            if let ConnectionEvent::Frames { frames, .. } = received.recv().await.expect("an event") {
                ids.extend(frames.iter().map(|frame| frame.id));
            }
        }
        assert_eq!(ids, [1, 2, 10, 11], "{backlog_frame_bytes} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn barrier_overtakes_no_frame() {
    const BARRIER_ID: u64 = 99;
    // Above 1 MiB, flow control stops a frame's stream while the link has room.
    for (bytes, bytes_per_second) in [(300_000, 100_000), (3 << 20, 100_000_000)] {
        for priority in [Priority::Foreground, Priority::Background] {
            let ca = CertificateAuthority::create("test").expect("a CA");
            let net = SimNetwork::new(1, Conditions::default());
            let [(_receiver, mut received), (sender, _events)] =
                [1, 2].map(|port| side(&net, port, &ca, &ca.issue_node(&[]).expect("a node")));
            let connection = sender.connect(address(1), Protocol::Node, None).await.expect("a connection");
            net.add_bottleneck(
                &[address(2)],
                Bottleneck { bytes_per_second, max_delay: Duration::from_millis(200) },
            );
            for id in 0..6 {
                assert!(try_send(&connection, priority, id, bytes));
            }
            connection.send_barrier(Frame::control(Kind::Request, BARRIER_ID)).expect("an open connection");

            let mut ids = Vec::new();
            while ids.len() < 7 {
                if let ConnectionEvent::Frames { frames, .. } = received.recv().await.expect("an event") {
                    ids.extend(frames.iter().map(|frame| frame.id));
                }
            }
            assert_eq!(ids.last(), Some(&BARRIER_ID), "{ids:?} with {bytes} bytes at {priority:?}");
        }
    }
}

/// What the nodes of two sites observe while they saturate the link between them.
#[derive(Debug)]
struct Saturation {
    /// The share of the link's capacity that arrived in complete frames.
    useful_percent: usize,
    /// The number of times that a peer was reported as unresponsive or disconnected.
    outages: usize,
    max_control_delay_ms: u64,
}

/// Connects two sites with two nodes each, which all send more than the link carries.
async fn saturate(bottleneck: Bottleneck) -> Saturation {
    const SECONDS: usize = 60;
    const CONTROL_BYTES: usize = 40;
    let ca = CertificateAuthority::create("test").expect("a CA");
    let net = SimNetwork::new(1, Conditions::default());
    let mut nodes = [1, 2, 3, 4].map(|port| side(&net, port, &ca, &ca.issue_node(&[]).expect("a node")));
    for (node, _) in &nodes[..2] {
        for port in [3, 4] {
            node.connect(address(port), Protocol::Node, None).await.expect("a connection");
        }
    }
    net.add_bottleneck(&[address(1), address(2)], bottleneck);
    net.add_bottleneck(&[address(3), address(4)], bottleneck);
    let mut connections = Vec::new();
    let mut received_bytes = 0;
    let mut outages = 0;
    let mut max_control_delay_ms = 0;
    for now_ms in (0..1_000 * SECONDS as u64).step_by(100) {
        for (_, events) in &mut nodes {
            while let Ok(event) = events.try_recv() {
                match event {
                    ConnectionEvent::Established(connection) => connections.push(connection),
                    ConnectionEvent::Frames { frames, .. } => {
                        received_bytes += frames.iter().map(|frame| frame.body.len()).sum::<usize>();
                        for frame in frames.iter().filter(|frame| frame.body.len() == CONTROL_BYTES) {
                            max_control_delay_ms = max_control_delay_ms.max(now_ms - frame.id);
                        }
                    }
                    ConnectionEvent::Unresponsive(_) | ConnectionEvent::Closed { .. } => outages += 1,
                    ConnectionEvent::Suspect(_) | ConnectionEvent::Recovered(_) => {}
                }
            }
        }
        for connection in &connections {
            try_send(connection, Priority::Control, now_ms, CONTROL_BYTES);
            if now_ms % 1_000 == 0 {
                try_send(connection, Priority::Background, 0, 200_000);
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
    let capacity = 2 * SECONDS * bottleneck.bytes_per_second as usize;
    Saturation { useful_percent: 100 * received_bytes / capacity, outages, max_control_delay_ms }
}

#[tokio::test(start_paused = true)]
async fn saturated_link_carries_data_and_causes_no_outage() {
    for (queue_ms, min_useful_percent) in [(50, 55), (200, 75)] {
        let bottleneck = Bottleneck { bytes_per_second: 100_000, max_delay: Duration::from_millis(queue_ms) };
        let result = saturate(bottleneck).await;
        assert!(result.max_control_delay_ms < 3_000, "{bottleneck:?}: {result:?}");
        assert!(
            result.outages == 0 && result.useful_percent >= min_useful_percent,
            "{bottleneck:?}: {result:?}"
        );
    }
}

/// The fate of the requests on a narrow link.
#[derive(Debug, Default)]
struct Queueing {
    refused: usize,
    received: usize,
    /// The highest number of requests that were accepted and had not arrived.
    max_queued: usize,
    max_delay_ms: u64,
}

/// Sends a request of `size` bytes every `interval_ms` for two minutes, over a link that carries 100 kB per second.
async fn send_over_narrow_link(size: usize, interval_ms: u64, ttl_seconds: u32) -> Queueing {
    let ca = CertificateAuthority::create("test").expect("a CA");
    let net = SimNetwork::new(1, Conditions { delay: Duration::from_millis(40), ..Conditions::default() });
    let [(_receiver, mut received), (sender, _events)] =
        [1, 2].map(|port| side(&net, port, &ca, &ca.issue_node(&[]).expect("a node")));
    let connection = sender.connect(address(1), Protocol::Node, None).await.expect("a connection");
    let bottleneck = Bottleneck { bytes_per_second: 100_000, max_delay: Duration::from_millis(200) };
    net.add_bottleneck(&[address(2)], bottleneck);
    let mut result = Queueing::default();
    let mut queued = 0;
    for now_ms in (0..120_000).step_by(interval_ms as usize) {
        let header = FrameHeader { kind: Kind::Request, method: 1, id: now_ms, ttl: ttl_seconds * 1_000_000 };
        match connection.send(header.with_body(vec![0; size].into())) {
            Ok(()) => queued += 1,
            Err(error) => {
                assert_eq!(error, SendError::Busy);
                result.refused += 1;
                connection
                    .send(Frame { ttl: 1, ..Frame::control(Kind::Reply, 0) })
                    .expect("room for a reply");
            }
        }
        while let Ok(event) = received.try_recv() {
            let ConnectionEvent::Frames { frames, .. } = event else { continue };
            for request in frames.iter().filter(|frame| frame.kind == Kind::Request) {
                queued -= 1;
                result.received += 1;
                result.max_delay_ms = result.max_delay_ms.max(now_ms - request.id);
            }
        }
        result.max_queued = result.max_queued.max(queued);
        sleep(Duration::from_millis(interval_ms)).await;
    }
    result
}

#[tokio::test(start_paused = true)]
async fn congested_link_queues_only_recent_requests() {
    for size in [2_400, 4_000, 16_000] {
        let result = send_over_narrow_link(size, 20, 5).await;
        assert!(result.max_queued <= 150, "{size} bytes: {result:?}");
        assert!(result.received * size >= 10_000_000, "{size} bytes: {result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn request_with_enough_time_is_not_refused() {
    for (size, ttl_seconds) in [(1_500, 1), (2_400, 120), (2_400, 0)] {
        let result = send_over_narrow_link(size, 20, ttl_seconds).await;
        assert_eq!(result.refused, 0, "{size} bytes, {ttl_seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn expired_large_request_is_not_sent() {
    let result = send_over_narrow_link(100_000, 400, 5).await;
    // QUIC has already accepted four requests, and another waits for a stream.
    assert!(result.max_delay_ms <= 12_000 && result.received >= 100, "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn connection_after_outage_is_fast() {
    let ca = CertificateAuthority::create("test").expect("a CA");
    for (from, to) in [(1, 2), (2, 1)] {
        for outage_ms in [0, 100, 700, 2_000] {
            let net =
                SimNetwork::new(1, Conditions { delay: Duration::from_millis(40), ..Conditions::default() });
            let [(_listener, mut accepted), (dialer, mut dialed)] =
                [1, 2].map(|port| side(&net, port, &ca, &ca.issue_node(&[]).expect("a node")));
            net.partition_one_way(address(from), address(to), outage_ms > 0);
            let heal = async {
                sleep(Duration::from_millis(outage_ms)).await;
                net.partition_one_way(address(from), address(to), false);
            };
            tokio::join!(dialer.connect(address(1), Protocol::Node, None), heal).0.expect("a connection");
            let started_at = Instant::now();
            for events in [&mut accepted, &mut dialed] {
                let Some(ConnectionEvent::Established(connection)) = events.recv().await else {
                    panic!("no connection");
                };
                assert!(try_send(&connection, Priority::Foreground, 1, 1 << 20));
            }
            for events in [&mut accepted, &mut dialed] {
                wait_for(events, |event| matches!(event, ConnectionEvent::Frames { .. })).await;
            }
            let elapsed = started_at.elapsed();
            assert!(
                elapsed < Duration::from_secs(2),
                "{elapsed:?} after {outage_ms} ms without packets from {from}"
            );
        }
    }
}

/// Connects two nodes, and pauses both for `seconds`, `offset_ms` after a request.
///
/// If its acknowledgment arrives after the pause, QUIC counts the pause as a round trip.
async fn pause_after_request(offset_ms: u64, seconds: u64) -> ([(Endpoint, Events); 2], Connection) {
    let ca = CertificateAuthority::create("test").expect("a CA");
    let net = SimNetwork::new(1, Conditions { delay: Duration::from_millis(10), ..Conditions::default() });
    let sides = [1, 2].map(|port| side(&net, port, &ca, &ca.issue_node(&[]).expect("a node")));
    let connection = sides[1].0.connect(address(1), Protocol::Node, None).await.expect("a connection");
    sleep(Duration::from_secs(1)).await;
    connection.send(Frame::control(Kind::Request, 1)).expect("an open connection");
    sleep(Duration::from_millis(offset_ms)).await;
    tokio::time::advance(Duration::from_secs(seconds)).await;
    sleep(Duration::from_millis(100)).await;
    (sides, connection)
}

/// A closed connection lingers for three round trips.
#[tokio::test(start_paused = true)]
async fn endpoint_closes_promptly_after_a_pause() {
    for offset_ms in (0..60).step_by(5) {
        let ([_receiver, (sender, _events)], _connection) = pause_after_request(offset_ms, 86_400).await;
        let closed = tokio::time::timeout(Duration::from_secs(60), sender.close()).await;
        assert!(closed.is_ok(), "the pause began {offset_ms} ms after a request");
    }
}

/// QUIC spreads each congestion window over a round trip.
#[tokio::test(start_paused = true)]
async fn connection_is_usable_or_closed_after_a_pause() {
    let offsets = (0..60).step_by(5);
    for (offset_ms, seconds) in offsets.flat_map(|offset_ms| [(offset_ms, 30), (offset_ms, 86_400)]) {
        let ([(_receiver, mut received), _sender], connection) =
            pause_after_request(offset_ms, seconds).await;
        sleep(Duration::from_secs(1)).await;
        while received.try_recv().is_ok() {}
        let _ = connection.send(Frame { body: vec![0; 1 << 20].into(), ..Frame::control(Kind::Request, 2) });
        let delivery = wait_for(&mut received, |event| matches!(event, ConnectionEvent::Frames { .. }));
        let is_usable_or_closed =
            connection.is_closed() || tokio::time::timeout(Duration::from_secs(5), delivery).await.is_ok();
        assert!(is_usable_or_closed, "a pause of {seconds} s began {offset_ms} ms after a request");
    }
}
