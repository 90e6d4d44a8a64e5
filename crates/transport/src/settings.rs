//! Transport limits and timeouts, chosen by measuring loopback round trips on two busy cores.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::{AckFrequencyConfig, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};
use quinn_proto::HashedConnectionIdGenerator;
use socket2::{Domain, Protocol as SocketProtocol, Socket, Type};

use crate::congestion::MinRateCubicFactory;

/// The QUIC error code with which a connection is closed if the peer violates the protocol.
pub(crate) const PROTOCOL_VIOLATION: VarInt = VarInt::from_u32(1);

/// The application protocol of a connection, negotiated through ALPN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The protocol between nodes.
    Node,
    /// The protocol from a client to a node.
    Client,
    /// The protocol from a joining machine without a certificate to a node.
    Join,
}

impl Protocol {
    const ALL: [Self; 3] = [Self::Node, Self::Client, Self::Join];

    pub(crate) const fn alpn(self) -> &'static [u8] {
        match self {
            Self::Node => b"gramme-node/1",
            Self::Client => b"gramme-client/1",
            Self::Join => b"gramme-join/1",
        }
    }

    /// Returns the ALPN identifiers that a node accepts. `accepts_joins` adds [`Self::Join`].
    pub(crate) fn accepted_alpns(accepts_joins: bool) -> Vec<Vec<u8>> {
        let served = Self::ALL.into_iter().filter(|protocol| accepts_joins || *protocol != Self::Join);
        served.map(|protocol| protocol.alpn().to_vec()).collect()
    }

    pub(crate) fn from_alpn(alpn: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| protocol.alpn() == alpn)
    }
}

/// The timeout for a QUIC connection's handshake. A timeout that is too short wastes work, because the
/// handshake has to start over.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(6);
/// The maximum number of concurrent outbound handshakes per endpoint. A handshake without any response
/// releases its permit after `HANDSHAKE_PERMIT_TIMEOUT`.
pub(crate) const MAX_CONCURRENT_HANDSHAKES: usize = 4;
pub(crate) const HANDSHAKE_PERMIT_TIMEOUT: Duration = Duration::from_millis(250);
/// The interval at which each connection checks whether its peer has acknowledged sent data.
pub(crate) const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The time without acknowledgments after which a peer is reported as suspect.
pub(crate) const SUSPECT_TIMEOUT: Duration = Duration::from_millis(600);
pub(crate) const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of consecutive liveness checks with nothing sent or awaited after which a connection is
/// considered idle. By then, QUIC has retransmitted any unacknowledged data.
pub(crate) const IDLE_TICKS: usize = 3;
/// The maximum body size of a frame on a shared stream. Larger frames get their own stream.
pub(crate) const LARGE_FRAME_THRESHOLD_BYTES: usize = 64 << 10;
/// The maximum number of large frames per connection that are being received, or that wait outside the memory pools.
pub(crate) const MAX_CONCURRENT_LARGE_FRAMES: usize = 4;
/// Timeout for sending a large frame to a client, or receiving one from it.
pub(crate) const CLIENT_FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// The same timeout for a node, whose connection may share a narrow link between sites with many others.
pub(crate) const NODE_FRAME_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a connection between nodes outlasts the trust in its CA, so that a node can replace it first.
pub(crate) const RETIRED_CA_GRACE: Duration = Duration::from_secs(3);
/// The capacity of a stream's send buffer, in bytes.
pub(crate) const SEND_BUFFER_BYTES: usize = 8 << 20;
pub(crate) const SEND_BUFFER_FRAMES: usize = 8_192;
/// The limit on a connection's queued control frames, in bytes per direction.
pub(crate) const CONTROL_BUFFER_BYTES: usize = 1 << 20;
/// The maximum total size of the large frames queued for sending on one connection, in bytes.
pub(crate) const MAX_QUEUED_LARGE_BYTES: usize = 64 << 20;
/// The limit on received but unhandled frames, in bytes per connection. It fits one frame of the maximum size
/// and some small frames.
pub(crate) const RECV_BUFFER_BYTES: usize = crate::frame::MAX_FRAME_BYTES + (4 << 20);
/// The default memory limit in each direction for the frames of all clients of a node, in bytes.
pub(crate) const CLIENT_MEMORY_BYTES: usize = 256 << 20;
/// The default maximum number of client connections per node.
pub(crate) const MAX_CLIENTS: usize = 10_000;
/// The maximum number of incoming connections waiting to be accepted.
pub(crate) const MAX_INCOMING: usize = 256;
pub(crate) const MAX_HANDSHAKES_PER_IP: usize = 1_024;
/// The number of concurrent inbound QUIC handshakes at which new peers must first prove that their source
/// address is not spoofed.
pub(crate) const ADDRESS_VALIDATION_THRESHOLD: usize = 64;
pub(crate) const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// QUIC's idle timeout. A silent peer is reported as suspect much earlier.
///
/// On an overloaded machine, a short timeout closes healthy connections, and the resulting handshakes add
/// more load.
const IDLE_TIMEOUT_MS: u32 = 5_000;
/// The pause of the process after which its connections are closed, so that new ones replace them.
///
/// A peer that was running has timed out by then. If it was paused too, QUIC can count the pause as a round trip, and then
/// sends so slowly that its estimate may never recover.
pub(crate) const MAX_PAUSE: Duration = Duration::from_millis(IDLE_TIMEOUT_MS as u64);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The largest UDP payload size, in bytes, that QUIC's path MTU discovery tries.
///
/// Discovery is a binary search, so it needs five probes if all sizes pass. On standard Ethernet, it ends at
/// 1,452 bytes.
const MTU_BOUND: u16 = 5_246;
const MTU_STEP: u16 = 200;
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
// QUIC's flow control ignores priorities, so the control stream needs room while all other streams have filled their
// windows. quinn may also withhold an eighth of the connection's window before it announces more.
const _: () = assert!(
    (3 + MAX_CONCURRENT_LARGE_FRAMES as u32) * STREAM_WINDOW_BYTES <= CONNECTION_WINDOW_BYTES / 8 * 7
);

pub(crate) fn transport() -> Arc<TransportConfig> {
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(VarInt::from_u32(10)).max_ack_delay(Some(Duration::from_millis(5)));
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(MTU_BOUND).minimum_change(MTU_STEP);
    let mut transport = TransportConfig::default();
    transport
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(IDLE_TIMEOUT_MS))))
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
        // With the default of 333 ms, a connection attempt would take three seconds to time out.
        .initial_rtt(Duration::from_millis(50))
        // Only time declares a packet lost, because quinn cannot undo its response to one that was merely late.
        .packet_threshold(1_000)
        .time_threshold(1.25)
        .ack_frequency_config(Some(acks))
        .mtu_discovery_config(Some(mtu))
        .enable_segmentation_offload(true)
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .send_window(u64::from(CONNECTION_WINDOW_BYTES))
        .max_concurrent_bidi_streams(VarInt::from_u32(16))
        .max_concurrent_uni_streams(VarInt::from_u32(MAX_CONCURRENT_LARGE_FRAMES as u32))
        .datagram_receive_buffer_size(None)
        .datagram_send_buffer_size(0)
        .congestion_controller_factory(Arc::new(MinRateCubicFactory));
    Arc::new(transport)
}

/// Builds an endpoint configuration whose stateless reset key and connection ID key are stable across
/// restarts.
///
/// Peers need both to detect a restart immediately.
pub(crate) fn endpoint(secret: &[u8]) -> EndpointConfig {
    let reset = blake3::derive_key("gramme 2026 quic stateless reset", secret);
    let ids = cid_key(secret);
    let mut config = EndpointConfig::new(Arc::new(ResetKey(reset)));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(ids)));
    // Allows the peer's MTU discovery to reach the same size. The value is a valid payload size, so this cannot fail.
    if config.max_udp_payload_size(MTU_BOUND).is_err() {
        tracing::warn!("cannot set the maximum datagram size");
    }
    config
}

/// Derives the key from which an endpoint generates its QUIC connection IDs.
pub(crate) fn cid_key(secret: &[u8]) -> u64 {
    let ids = blake3::derive_key("gramme 2026 quic connection ids", secret);
    ids.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

struct ResetKey([u8; 32]);

impl quinn::crypto::HmacKey for ResetKey {
    fn sign(&self, data: &[u8], out: &mut [u8]) {
        out.copy_from_slice(blake3::keyed_hash(&self.0, data).as_bytes());
    }

    fn signature_len(&self) -> usize {
        32
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), quinn::crypto::CryptoError> {
        if blake3::keyed_hash(&self.0, data) == *signature { Ok(()) } else { Err(quinn::crypto::CryptoError) }
    }
}

pub(crate) fn bind_socket(address: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(SocketProtocol::UDP))?;
    // Smaller buffers are not an error. Linux reduces a size above its limit, and macOS rejects it.
    for set_size in [Socket::set_recv_buffer_size, Socket::set_send_buffer_size] {
        let _ = (0..4).find(|halvings| set_size(&socket, SOCKET_BUFFER_BYTES >> halvings).is_ok());
    }
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.bind(&address.into())?;
    Ok(socket.into())
}
