//! The join protocol, through which a machine without a certificate requests one.
//!
//! # Problem
//!
//! Every connection requires a certificate from the cluster's CA, which a joining machine does not have yet.
//! The machine does not have the CA certificate either, so it could not detect an impostor at the given
//! address.
//!
//! # Design
//!
//! Joining uses a separate protocol with one request and one reply. It is available only after the
//! application enables it (`Endpoint::accept_joins`). The joining machine has a [`TrustAnchor`], which
//! consists of the CA's public key and the cluster name and is short enough to copy by hand. With this key,
//! TLS can verify the responding node's certificate. The request itself must prove that the machine may join,
//! for example with a secret. The application checks that proof.
//!
//! A node's public key is no secret, so the sender must also prove that it has the private key. It signs keying
//! material of the TLS session (RFC 8446, section 7.5), and the signature is therefore useless on any other connection.
//! A request consists of the public key, the length of the signature in one byte, the signature, and the body.
//!
//! A joining machine gets no `Connection` with long-lived streams or buffers, and only a few join requests
//! are served concurrently.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use quinn::{Connection, ConnectionError, TokioRuntime, TransportErrorCode};
use rustls::AlertDescription;
use tokio::sync::{mpsc, oneshot};

use crate::error::ConnectError;
use crate::identity::{Role, SERVER_NAME, is_valid_signature, peer_identity};
use crate::pki::{NodeKey, TrustAnchor};
use crate::settings::{self, HANDSHAKE_TIMEOUT, PROTOCOL_VIOLATION, bind_socket};

/// The maximum size of a join request, in bytes.
const MAX_REQUEST_BYTES: usize = 16 << 10;
/// The maximum size of a join reply, in bytes. A ring of 65,536 partitions fits.
const MAX_REPLY_BYTES: usize = 16 << 20;
/// How long a node waits to receive the join request from a machine that has connected in order to join the
/// cluster.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of join requests served concurrently. `MAX_JOINS_PER_IP` prevents one machine from
/// blocking the others.
pub(crate) const MAX_CONCURRENT_JOINS: usize = 64;
pub(crate) const MAX_JOINS_PER_IP: usize = 2;

/// A request from a machine that has no certificate and wants to join the cluster.
#[derive(Debug)]
pub struct JoinRequest {
    pub address: SocketAddr,
    /// The P-256 public key, as an uncompressed point, whose private key the sender has proved to have.
    pub key: [u8; 65],
    pub body: Bytes,
    /// The channel for the reply to the machine that requested to join the cluster. If it is dropped, the
    /// connection closes without a reply.
    pub reply: oneshot::Sender<Bytes>,
}

/// Receives one join request, passes it to the application, and sends the reply.
pub(crate) async fn serve_join(
    connection: Connection,
    join_requests: mpsc::Sender<JoinRequest>,
) -> Result<(), ConnectError> {
    let result = tokio::time::timeout(REPLY_TIMEOUT, handle_request(&connection, join_requests)).await;
    let result = result.unwrap_or(Err(ConnectError::TimedOut));
    match &result {
        // The joining machine closes the connection after it has received the reply.
        Ok(()) => drop(tokio::time::timeout(REPLY_TIMEOUT, connection.closed()).await),
        Err(_) => connection.close(PROTOCOL_VIOLATION, b"no answer"),
    }
    result
}

async fn handle_request(
    connection: &Connection,
    join_requests: mpsc::Sender<JoinRequest>,
) -> Result<(), ConnectError> {
    let received = async {
        let (send, mut receive) = connection.accept_bi().await.map_err(connect_error)?;
        Ok((send, Bytes::from(receive.read_to_end(MAX_REQUEST_BYTES).await.map_err(connect_error)?)))
    };
    let received = tokio::time::timeout(REQUEST_TIMEOUT, received).await;
    let (mut send, mut body) = received.unwrap_or(Err(ConnectError::TimedOut))?;
    let key = take_proven_key(&mut body, &challenge(connection)?)
        .ok_or_else(|| connect_error("the joining node has not proved that it has its private key"))?;
    let (reply, reply_rx) = oneshot::channel();
    let request = JoinRequest { address: connection.remote_address(), key, body, reply };
    join_requests
        .try_send(request)
        .map_err(|_| ConnectError::Failed("too many pending join requests".to_owned()))?;
    let reply = reply_rx
        .await
        .map_err(|_| ConnectError::Failed("the join request was dropped without a reply".to_owned()))?;
    send.write_all(&reply).await.map_err(connect_error)?;
    send.finish().map_err(connect_error)
}

/// Returns the bytes that the joining machine signs. Both ends derive them, and they differ for each connection.
fn challenge(connection: &Connection) -> Result<[u8; 32], ConnectError> {
    let mut challenge = [0; 32];
    let exported = connection.export_keying_material(&mut challenge, b"EXPORTER-gramme-join", b"");
    exported.map(|()| challenge).map_err(|_| connect_error("cannot export keying material"))
}

/// Removes the public key and the signature from the start of a request. Returns the key if the signature is valid.
fn take_proven_key(request: &mut Bytes, challenge: &[u8]) -> Option<[u8; 65]> {
    let (key, rest) = request.split_first_chunk::<65>()?;
    let (length, rest) = rest.split_first()?;
    let (signature, body) = rest.split_at_checked((*length).into())?;
    let key = is_valid_signature(key, challenge, signature).then_some(*key)?;
    request.advance(request.len() - body.len());
    Some(key)
}

/// Sends a join request to a node without a client certificate, and returns the reply.
///
/// The node must have a certificate from the CA that `trust_anchor` identifies. It receives the public part of `key`.
///
/// # Errors
///
/// Returns [`ConnectError`] if no node of this cluster responds. After [`ConnectError::NoJoinReply`], the
/// request may still have been executed.
pub async fn send_join_request(
    address: SocketAddr,
    trust_anchor: &TrustAnchor,
    key: &NodeKey,
    body: &[u8],
) -> Result<Bytes, ConnectError> {
    let any = SocketAddr::new(if address.is_ipv4() { [0; 4].into() } else { [0; 16].into() }, 0);
    let socket = bind_socket(any).map_err(connect_error)?;
    let config = quinn::EndpointConfig::default();
    let endpoint =
        quinn::Endpoint::new(config, None, socket, Arc::new(TokioRuntime)).map_err(connect_error)?;
    let mut config = quinn::ClientConfig::new(Arc::new(trust_anchor.client().map_err(connect_error)?));
    config.transport_config(settings::transport());
    let connecting = endpoint.connect_with(config, address, SERVER_NAME).map_err(connect_error)?;
    let connected = tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await;
    let expected = format!("a node of {}", trust_anchor.cluster);
    let connection = match connected.map_err(|_| ConnectError::TimedOut)? {
        Err(error) if is_from_other_ca(&error) => {
            let found = "a node of another cluster or CA".to_owned();
            return Err(ConnectError::WrongPeer { expected, found });
        }
        connected => connected.map_err(connect_error)?,
    };
    let peer = peer_identity(&connection).map_err(connect_error)?;
    if !matches!(peer.role, Role::Node(_)) || peer.cluster != trust_anchor.cluster {
        let found = peer.role.uri(&peer.cluster);
        return Err(ConnectError::WrongPeer { expected, found });
    }
    let signature = key.sign(&challenge(&connection)?).map_err(connect_error)?;
    let request = [&key.public()[..], &[signature.len() as u8], &signature, body].concat();
    let reply = tokio::time::timeout(2 * REPLY_TIMEOUT, exchange(&connection, &request)).await;
    let reply = reply.unwrap_or(Err(ConnectError::TimedOut));
    // If the peer closed the connection, its close reason is more informative than the stream error.
    let reply = reply.map_err(|error| connection.close_reason().map_or(error, connect_error));
    connection.close(quinn::VarInt::from_u32(0), b"thank you");
    // Wait until the peer has been notified of the close.
    drop(tokio::time::timeout(HANDSHAKE_TIMEOUT, endpoint.wait_idle()).await);
    reply.map_err(|error| ConnectError::NoJoinReply(error.to_string()))
}

/// Returns `true` if this end has rejected the peer's certificate for its issuer's name or key.
fn is_from_other_ca(error: &ConnectionError) -> bool {
    let alerts = [AlertDescription::UnknownCA, AlertDescription::DecryptError];
    let codes = alerts.map(|alert| TransportErrorCode::crypto(alert.into()));
    matches!(error, ConnectionError::TransportError(error) if codes.contains(&error.code))
}

async fn exchange(connection: &Connection, body: &[u8]) -> Result<Bytes, ConnectError> {
    let (mut send, mut receive) = connection.open_bi().await.map_err(connect_error)?;
    send.write_all(body).await.map_err(connect_error)?;
    send.finish().map_err(connect_error)?;
    Ok(receive.read_to_end(MAX_REPLY_BYTES).await.map_err(connect_error)?.into())
}

fn connect_error(error: impl std::fmt::Display) -> ConnectError {
    ConnectError::Failed(error.to_string())
}
