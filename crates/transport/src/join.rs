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
//! (`Endpoint::answer_at_door`). The new machine has an [`Anchor`]: the authority's public key and the cluster's name, short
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
use crate::identity::peer_of;
use crate::pki::Anchor;
use crate::role::{Role, SERVER_NAME};
use crate::settings::{self, HANDSHAKE, VIOLATION, bind_socket};

/// The largest question, in bytes.
const QUESTION: usize = 16 << 10;
/// The largest answer, in bytes. It has room for a ring of 65,536 partitions.
const ANSWER: usize = 16 << 20;
/// Timeouts for receiving the question, and for the answer.
const ASKED_WITHIN: Duration = Duration::from_secs(2);
const WITHIN: Duration = Duration::from_secs(10);
/// How many new machines are served at the same time, in total and per address. The limit per address prevents one machine
/// from blocking the others.
pub(crate) const AT_ONCE: usize = 64;
pub(crate) const PER_ADDRESS: usize = 2;

/// A question from a machine without a certificate.
#[derive(Debug)]
pub struct Newcomer {
    pub address: SocketAddr,
    pub question: Bytes,
    /// Takes the answer. If it is dropped, the connection closes without one.
    pub answer: oneshot::Sender<Bytes>,
}

/// Receives the question of a new machine, and sends the answer.
pub(crate) async fn hear(connection: Connection, door: mpsc::Sender<Newcomer>) -> Result<(), ConnectError> {
    let heard = tokio::time::timeout(WITHIN, hear_one(&connection, door)).await;
    let heard = heard.unwrap_or(Err(ConnectError::TimedOut));
    match &heard {
        // The new machine closes the connection when it has received the answer.
        Ok(()) => drop(tokio::time::timeout(WITHIN, connection.closed()).await),
        Err(_) => connection.close(VIOLATION, b"no answer"),
    }
    heard
}

async fn hear_one(connection: &Connection, door: mpsc::Sender<Newcomer>) -> Result<(), ConnectError> {
    let asked = async {
        let (send, mut receive) = connection.accept_bi().await.map_err(failed)?;
        Ok((send, Bytes::from(receive.read_to_end(QUESTION).await.map_err(failed)?)))
    };
    let asked = tokio::time::timeout(ASKED_WITHIN, asked).await;
    let (mut send, question) = asked.unwrap_or(Err(ConnectError::TimedOut))?;
    let (answer, answered) = oneshot::channel();
    let newcomer = Newcomer { address: connection.remote_address(), question, answer };
    door.try_send(newcomer).map_err(|_| ConnectError::Failed("too many machines are waiting".to_owned()))?;
    let answer =
        answered.await.map_err(|_| ConnectError::Failed("the question was not answered".to_owned()))?;
    send.write_all(&answer).await.map_err(failed)?;
    send.finish().map_err(failed)
}

/// Asks a node a question without having a certificate. The node must have a certificate from the authority in `anchor`.
///
/// # Errors
/// [`ConnectError`] if no node of this cluster answers. The request may have been executed anyway.
pub async fn ask_at_door(
    address: SocketAddr,
    anchor: &Anchor,
    question: &[u8],
) -> Result<Bytes, ConnectError> {
    let any = SocketAddr::new(if address.is_ipv4() { [0; 4].into() } else { [0; 16].into() }, 0);
    let socket = bind_socket(any).map_err(failed)?;
    let config = quinn::EndpointConfig::default();
    let endpoint = quinn::Endpoint::new(config, None, socket, Arc::new(TokioRuntime)).map_err(failed)?;
    let mut config = quinn::ClientConfig::new(Arc::new(anchor.client().map_err(failed)?));
    config.transport_config(settings::transport());
    let connecting = endpoint.connect_with(config, address, SERVER_NAME).map_err(failed)?;
    let connected = tokio::time::timeout(HANDSHAKE, connecting).await;
    let connection = connected.map_err(|_| ConnectError::TimedOut)?.map_err(failed)?;
    let peer = peer_of(&connection).map_err(failed)?;
    if !matches!(peer.role, Role::Node(_)) || peer.cluster != anchor.cluster {
        let (wanted, found) = (format!("a node of {}", anchor.cluster), peer.role.uri(&peer.cluster));
        return Err(ConnectError::WrongPeer { wanted, found });
    }
    let answer = tokio::time::timeout(2 * WITHIN, converse(&connection, question)).await;
    let answer = answer.unwrap_or(Err(ConnectError::TimedOut));
    // If the other side closed the connection, its reason is more helpful than the error of the stream.
    let answer = answer.map_err(|error| connection.close_reason().map_or(error, failed));
    connection.close(quinn::VarInt::from_u32(0), b"thank you");
    // Wait, so that the other side is told that the connection is closed.
    drop(tokio::time::timeout(HANDSHAKE, endpoint.wait_idle()).await);
    answer
}

async fn converse(connection: &Connection, question: &[u8]) -> Result<Bytes, ConnectError> {
    let (mut send, mut receive) = connection.open_bi().await.map_err(failed)?;
    send.write_all(question).await.map_err(failed)?;
    send.finish().map_err(failed)?;
    Ok(receive.read_to_end(ANSWER).await.map_err(failed)?.into())
}

fn failed(error: impl std::fmt::Display) -> ConnectError {
    ConnectError::Failed(error.to_string())
}
