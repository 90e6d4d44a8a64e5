//! Lets a machine without a certificate ask for one.
//!
//! # The problem
//!
//! Every connection needs a certificate of the cluster's authority, which a joining machine does not have yet. The machine
//! does not know the authority either, so an impostor at the given address could send it anything.
//!
//! # The idea
//!
//! A separate protocol with one question and one answer. It is available only while the endpoint's owner answers it
//! (`Endpoint::accept_joins`). The new machine has an [`TrustAnchor`]: the authority's public key and the cluster's name, short
//! enough for a person to copy. With this key, TLS can check the certificate of the answering node. The question itself must
//! show that the machine may join, for example by a secret. The endpoint's owner checks that.
//!
//! # What is not here
//!
//! Links: a new machine gets no streams or buffers, and only a few are served at the same time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, TokioRuntime};
use tokio::sync::{mpsc, oneshot};

use crate::error::ConnectError;
use crate::identity::{Role, SERVER_NAME, peer_identity};
use crate::pki::TrustAnchor;
use crate::settings::{self, HANDSHAKE_TIMEOUT, PROTOCOL_VIOLATION, bind_socket};

/// The largest question, in bytes.
const MAX_REQUEST_BYTES: usize = 16 << 10;
/// The largest answer, in bytes. It has room for a ring of 65,536 partitions.
const MAX_REPLY_BYTES: usize = 16 << 20;
/// Timeouts for receiving the question, and for the answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How many new machines are served at the same time, in total and per address. The limit per address prevents one machine
/// from blocking the others.
pub(crate) const MAX_CONCURRENT_JOINS: usize = 64;
pub(crate) const MAX_JOINS_PER_IP: usize = 2;

/// A question from a machine without a certificate.
#[derive(Debug)]
pub struct JoinRequest {
    pub address: SocketAddr,
    pub body: Bytes,
    /// Takes the answer. If it is dropped, the connection closes without one.
    pub reply: oneshot::Sender<Bytes>,
}

/// Receives the question of a new machine, and sends the answer.
pub(crate) async fn serve_join(
    connection: Connection,
    join_requests: mpsc::Sender<JoinRequest>,
) -> Result<(), ConnectError> {
    let result = tokio::time::timeout(REPLY_TIMEOUT, handle_request(&connection, join_requests)).await;
    let result = result.unwrap_or(Err(ConnectError::TimedOut));
    match &result {
        // The new machine closes the connection when it has received the answer.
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
    let (mut send, body) = received.unwrap_or(Err(ConnectError::TimedOut))?;
    let (reply, reply_rx) = oneshot::channel();
    let request = JoinRequest { address: connection.remote_address(), body, reply };
    join_requests
        .try_send(request)
        .map_err(|_| ConnectError::Failed("too many machines are waiting".to_owned()))?;
    let reply =
        reply_rx.await.map_err(|_| ConnectError::Failed("the question was not answered".to_owned()))?;
    send.write_all(&reply).await.map_err(connect_error)?;
    send.finish().map_err(connect_error)
}

/// Asks a node a question without having a certificate. The node must have a certificate from the authority in `anchor`.
///
/// # Errors
/// [`ConnectError`] if no node of this cluster answers. After [`ConnectError::NoJoinReply`], the request may have been
/// executed anyway.
pub async fn send_join_request(
    address: SocketAddr,
    trust_anchor: &TrustAnchor,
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
    let connection = connected.map_err(|_| ConnectError::TimedOut)?.map_err(connect_error)?;
    let peer = peer_identity(&connection).map_err(connect_error)?;
    if !matches!(peer.role, Role::Node(_)) || peer.cluster != trust_anchor.cluster {
        let (expected, found) = (format!("a node of {}", trust_anchor.cluster), peer.role.uri(&peer.cluster));
        return Err(ConnectError::WrongPeer { expected, found });
    }
    let reply = tokio::time::timeout(2 * REPLY_TIMEOUT, exchange(&connection, body)).await;
    let reply = reply.unwrap_or(Err(ConnectError::TimedOut));
    // If the other side closed the connection, its reason is more helpful than the error of the stream.
    let reply = reply.map_err(|error| connection.close_reason().map_or(error, connect_error));
    connection.close(quinn::VarInt::from_u32(0), b"thank you");
    // Wait, so that the other side is told that the connection is closed.
    drop(tokio::time::timeout(HANDSHAKE_TIMEOUT, endpoint.wait_idle()).await);
    reply.map_err(|error| ConnectError::NoJoinReply(error.to_string()))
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
