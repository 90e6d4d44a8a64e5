//! Error types of endpoints and connections.

use std::io;
use std::net::SocketAddr;

use crate::identity::CredentialError;

/// Error returned if an endpoint cannot be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// The socket cannot be bound to the address.
    #[error("cannot listen on {address}: {error}")]
    Socket { address: SocketAddr, error: io::Error },
    /// The credentials are invalid.
    #[error(transparent)]
    Credentials(#[from] CredentialError),
}

/// Error returned if a connection attempt failed. A request that needed the connection was not sent.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The connection timed out.
    #[error("connection timed out: the peer is down, or the network drops UDP datagrams of 1,228 bytes")]
    TimedOut,
    /// The peer is not the expected node or does not have the expected role.
    #[error("the peer is {found}, not {expected}")]
    WrongPeer { expected: String, found: String },
    /// The connection failed for another reason.
    #[error("{0}")]
    Failed(String),
    /// The connection failed or timed out after a join request was sent. Unlike after the other errors, the
    /// request may have been executed. Only `raw::send_join_request` returns this error.
    #[doc(hidden)]
    #[error("{0}")]
    NoJoinReply(String),
}

/// Error returned if a frame cannot be queued. No part of the frame was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The send buffer is full, or so slow that a request to a node would wait for more than a second and more than half of
    /// its time to live.
    #[error("the connection's send buffer is full or drains too slowly")]
    Busy,
    /// The connection is closed.
    #[error("the connection is closed")]
    Closed,
    /// The frame cannot be sent because it exceeds the maximum frame size of 64 MiB.
    #[error("the message is too large for a frame")]
    TooLarge,
}
