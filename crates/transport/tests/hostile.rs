//! Tests that hostile or broken peers are rejected, memory stays bounded, and other clients are still served.
//!
//! The tests use raw QUIC over loopback. Certificates of other clusters, and clients that use the node
//! protocol, are tested in `connections.rs`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gramme_transport::raw::{ConnectionEvent, Endpoint, Frame, Kind, Protocol, RpcClient};
use gramme_transport::{CertificateAuthority, Credentials, IssuedCertificate};
use parking_lot::{Mutex, MutexGuard};
use quinn::crypto::rustls::QuicClientConfig;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::sync::mpsc;

/// The magic bytes that start a stream, before the stream's type byte.
const PREFACE: &[u8] = b"GRM1";
/// The allowed growth of resident memory, in bytes. It is far below the amount of data that the tests send.
const MAX_MEMORY_GROWTH_BYTES: u64 = 64 << 20;

/// An echo server under attack, with a channel of the close reasons of its connections.
struct Victim {
    ca: CertificateAuthority,
    address: SocketAddr,
    close_reasons: mpsc::UnboundedReceiver<String>,
    _exclusive: MutexGuard<'static, ()>,
}

fn credentials(ca: &CertificateAuthority, issued: &IssuedCertificate) -> Arc<Credentials> {
    let certificate = issued.certificate.as_bytes();
    let key = issued.key.as_bytes();
    Arc::new(Credentials::from_pem(ca.certificate().as_bytes(), certificate, key).expect("credentials"))
}

/// Starts an echo server, after the servers of other tests in this process have been dropped.
fn victim() -> Victim {
    // Several tests measure the memory of the whole process, which `cargo test` shares between tests.
    static EXCLUSIVE: Mutex<()> = Mutex::new(());
    let exclusive = EXCLUSIVE.lock();
    let ca = CertificateAuthority::create("test").expect("a CA");
    let own = credentials(&ca, &ca.issue_node(&[]).expect("a node"));
    let (sender, mut events) = mpsc::channel(64);
    let endpoint =
        Endpoint::bind(([127, 0, 0, 1], 0).into(), own, Some(gramme_transport::raw::MAX_FRAME_BYTES), sender)
            .expect("an endpoint");
    let address = endpoint.local_address().expect("an address");
    let (reason_tx, close_reasons) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Some(event) = events.recv().await {
            match event {
                ConnectionEvent::Frames { connection, frames, .. } => {
                    for frame in frames.into_iter().filter(|frame| frame.kind == Kind::Request) {
                        let _ = connection.send(Frame { kind: Kind::Reply, ..frame });
                    }
                }
                ConnectionEvent::Closed { reason, .. } => drop(reason_tx.send(reason)),
                _ => {}
            }
        }
        drop(endpoint);
    });
    Victim { ca, address, close_reasons, _exclusive: exclusive }
}

impl Victim {
    /// Asserts that a well-behaved client is served.
    async fn assert_serves_clients(&self) {
        let own = credentials(&self.ca, &self.ca.issue_client("honest").expect("a client"));
        let (sender, mut events) = mpsc::channel(64);
        let endpoint = Endpoint::bind(([127, 0, 0, 1], 0).into(), own, None, sender).expect("an endpoint");
        let connection = endpoint.connect(self.address, Protocol::Client, None).await.expect("a connection");
        let rpc = RpcClient::new(connection);
        let receiver = rpc.clone();
        tokio::spawn(async move {
            while let Some(event) = events.recv().await {
                if let ConnectionEvent::Frames { frames, .. } = event {
                    receiver.handle_frames(frames);
                }
            }
        });
        let body = Bytes::from_static(b"hello");
        assert_eq!(rpc.call(1, body.clone(), Duration::from_secs(5)).await, Ok((1, body)));
        endpoint.close().await;
    }

    /// Opens a raw QUIC connection with a valid certificate and the given ALPN protocols.
    async fn connect_raw(&self, protocols: &[&[u8]]) -> Result<quinn::Connection, String> {
        let (_endpoint, connecting) = self.start_handshake(self.address, protocols)?;
        connecting.await.map_err(|error| error.to_string())
    }

    /// Starts a raw QUIC handshake with `address`.
    fn start_handshake(
        &self,
        address: SocketAddr,
        protocols: &[&[u8]],
    ) -> Result<(quinn::Endpoint, quinn::Connecting), String> {
        let issued = self.ca.issue_client("hostile").expect("a client");
        let mut roots = RootCertStore::empty();
        let root = CertificateDer::from_pem_slice(self.ca.certificate().as_bytes()).expect("PEM");
        roots.add(root).expect("a root");
        let chain = vec![CertificateDer::from_pem_slice(issued.certificate.as_bytes()).expect("PEM")];
        let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).expect("PEM");
        let provider = Arc::new(gramme_transport::ring_provider());
        let mut tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("TLS 1.3")
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)
            .expect("a certificate");
        tls.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).expect("QUIC")));
        let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).expect("an endpoint");
        let connecting =
            endpoint.connect_with(config, address, "node.gramme").map_err(|error| error.to_string())?;
        Ok((endpoint, connecting))
    }
}

async fn wait_closed(connection: &quinn::Connection) -> String {
    let closed = tokio::time::timeout(Duration::from_secs(20), connection.closed()).await;
    closed.expect("the server closes the connection").to_string()
}

/// Opens both streams like a real client.
async fn open_streams(connection: &quinn::Connection) -> Vec<(quinn::SendStream, quinn::RecvStream)> {
    let mut streams = Vec::new();
    for stream in [1_u8, 2] {
        let (mut send, mut receive) = connection.open_bi().await.expect("a stream");
        send.write_all(&[PREFACE, &[stream]].concat()).await.expect("written");
        let mut response = [0; 5];
        receive.read_exact(&mut response).await.expect("a preface");
        streams.push((send, receive));
    }
    streams
}

fn resident_bytes() -> u64 {
    if !cfg!(target_os = "linux") {
        let pid = std::process::id().to_string();
        let printed = std::process::Command::new("ps").args(["-o", "rss=", "-p", &pid]).output().expect("ps");
        return String::from_utf8_lossy(&printed.stdout).trim().parse::<u64>().expect("a number") * 1_024;
    }
    let status = std::fs::read_to_string("/proc/self/statm").expect("Linux");
    let pages: u64 = status.split(' ').nth(1).expect("a number").parse().expect("a number");
    pages * 4_096
}

#[tokio::test]
async fn unknown_alpn_protocol_is_rejected() {
    let victim = victim();
    for protocols in [&[][..], &[&b"h3"[..]], &[&b"gramme-node/2"[..]]] {
        assert!(victim.connect_raw(protocols).await.is_err(), "{protocols:?}");
    }
    victim.assert_serves_clients().await;
}

/// The server disconnects clients that send nothing after the handshake, an incomplete preface, or another
/// protocol.
#[tokio::test]
async fn connection_without_valid_preface_is_closed() {
    let victim = victim();
    let silent = victim.connect_raw(&[b"gramme-client/1"]).await.expect("a connection");
    let half = victim.connect_raw(&[b"gramme-client/1"]).await.expect("a connection");
    let (mut send, _receive) = half.open_bi().await.expect("a stream");
    send.write_all(&PREFACE[..2]).await.expect("written");
    let other = victim.connect_raw(&[b"gramme-client/1"]).await.expect("a connection");
    let (mut http, _receive) = other.open_bi().await.expect("a stream");
    http.write_all(b"GET / HTTP/1.1\r\n\r\n").await.expect("written");
    victim.assert_serves_clients().await;
    for connection in [&silent, &half, &other] {
        wait_closed(connection).await;
    }
    victim.assert_serves_clients().await;
}

#[tokio::test]
async fn invalid_frame_closes_connection_with_reason() {
    let mut victim = victim();
    let frames: [(&str, &[u8]); 4] = [
        ("4294967295 bytes", &[0xff; 64]),
        ("0 bytes", &[0; 64]),
        ("1073741824 bytes", &[0, 0, 0, 0x40, 1, 0, 0, 0]),
        ("unknown kind", &[16, 0, 0, 0, 99, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
    ];
    for (reason, bytes) in frames {
        let connection = victim.connect_raw(&[b"gramme-client/1"]).await.expect("a connection");
        let mut streams = open_streams(&connection).await;
        streams[1].0.write_all(bytes).await.expect("written");
        wait_closed(&connection).await;
        let close_reason = victim.close_reasons.recv().await.expect("a reason");
        assert!(close_reason.contains(reason), "{reason} was expected: {close_reason}");
        victim.assert_serves_clients().await;
        // The well-behaved client's connection closes too.
        victim.close_reasons.recv().await.expect("a reason");
    }
}

#[tokio::test]
async fn client_is_disconnected_when_certificate_expires() {
    let mut victim = victim();
    let issued = victim.ca.issue_client_with("short", Duration::from_secs(5), &[]).expect("a client");
    let own = credentials(&victim.ca, &issued);
    let (sender, _events) = mpsc::channel(64);
    let endpoint = Endpoint::bind(([127, 0, 0, 1], 0).into(), own, None, sender).expect("an endpoint");
    let connection = endpoint.connect(victim.address, Protocol::Client, None).await.expect("a connection");
    let reason = victim.close_reasons.recv().await.expect("a close reason");
    assert!(reason.contains("expired"), "{reason}");
    connection.closed().await;
}

/// No memory is reserved for the rest of a large frame whose sender announces its length but sends only the
/// start.
#[tokio::test]
async fn announced_frame_length_allocates_no_memory() {
    let victim = victim();
    let before = resident_bytes();
    let mut held = Vec::new();
    for _ in 0..64 {
        let connection = victim.connect_raw(&[b"gramme-client/1"]).await.expect("a connection");
        let streams = open_streams(&connection).await;
        if let Ok(mut large) = connection.open_uni().await {
            // A frame of 60 MiB, of which only 20 bytes are sent.
            let _ = large.write_all(&[0, 0, 0xc0, 3, 1, 0, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]).await;
            held.push((connection, streams, large));
        }
    }
    victim.assert_serves_clients().await;
    let grown = resident_bytes().saturating_sub(before);
    assert!(grown < MAX_MEMORY_GROWTH_BYTES, "{grown} bytes for 64 announced frames of 60 MiB");
}

/// Memory stays bounded under a flood of random datagrams and fake initial packets.
#[tokio::test]
async fn datagram_flood_uses_bounded_memory() {
    let victim = victim();
    victim.assert_serves_clients().await;
    let before = resident_bytes();
    let mut state = 7_u64;
    let mut random = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as u8
    };
    for round in 0..50 {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
        for number in 0..200 {
            let mut datagram: Vec<u8> = (0..1_200).map(|_| random()).collect();
            if number % 2 == 0 {
                // A long header of a version 1 initial packet, with eight-byte connection IDs.
                datagram[..6].copy_from_slice(&[0xc3, 0, 0, 0, 1, 8]);
                datagram[14] = 8;
                datagram[23] = 0;
            }
            let _ = socket.send_to(&datagram, victim.address);
        }
        if round % 10 == 9 {
            victim.assert_serves_clients().await;
        }
        tokio::task::yield_now().await;
    }
    let grown = resident_bytes().saturating_sub(before);
    assert!(grown < MAX_MEMORY_GROWTH_BYTES, "{grown} bytes for 12 MB of junk datagrams");
}

/// Memory stays bounded under a flood of valid handshakes that are never continued.
#[tokio::test]
async fn handshake_flood_uses_bounded_memory() {
    const COUNT: usize = 600;
    let victim = victim();
    victim.assert_serves_clients().await;
    // The client sends to this socket, which forwards only the first datagram.
    let sink = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
    let own = sink.local_addr().expect("an address");
    let mut first = vec![0; 65_536];
    let mut datagrams = Vec::new();
    for _ in 0..COUNT {
        let handshake = victim.start_handshake(own, &[b"gramme-client/1"]).expect("a handshake");
        let length = sink.recv(&mut first).await.expect("a first datagram");
        datagrams.push(first[..length].to_vec());
        drop(handshake);
        // Drop the client's closing datagram, so that it is not mistaken for the next handshake.
        tokio::task::yield_now().await;
        while sink.try_recv(&mut first).is_ok() {}
    }
    let before = resident_bytes();
    for chunk in datagrams.chunks(50) {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
        for datagram in chunk {
            socket.send_to(datagram, victim.address).expect("sent");
        }
        tokio::task::yield_now().await;
    }
    victim.assert_serves_clients().await;
    let grown = resident_bytes().saturating_sub(before);
    // Without address validation, memory grows by 23 MB, and with it by 3 MB.
    assert!(grown < 12 << 20, "{grown} bytes for {COUNT} handshakes");
}

/// Queued replies use bounded memory if clients send many requests and read no replies.
#[tokio::test]
#[ignore = "slow; run by `cargo xtask test --full`"]
async fn non_reading_client_uses_bounded_memory() {
    const BODY: usize = 32 << 10;
    let victim = victim();
    let header = [1, 0, 7, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let length = (header.len() + BODY) as u32;
    let request = [&length.to_le_bytes()[..], &header, &[5; BODY]].concat();
    let before = resident_bytes();
    let mut held = Vec::new();
    for _ in 0..4 {
        let connection = victim.connect_raw(&[b"gramme-client/1"]).await.expect("a connection");
        let mut streams = open_streams(&connection).await;
        // 128 MiB, all of which would be echoed. The node may stop reading earlier, because of its limits.
        for _ in 0..4_096 {
            // With a timeout for the whole loop, a slow machine would send too little to exceed the bound.
            let sent = tokio::time::timeout(Duration::from_secs(2), streams[1].0.write_all(&request)).await;
            if !matches!(sent, Ok(Ok(()))) {
                break;
            }
        }
        held.push((connection, streams));
    }
    let grown = resident_bytes().saturating_sub(before);

    assert!(grown < 2 * MAX_MEMORY_GROWTH_BYTES, "{grown} bytes for unread replies");
    victim.assert_serves_clients().await;
}
