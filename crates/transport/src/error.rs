//! Errors of endpoints and links.

use std::io;
use std::net::SocketAddr;

use crate::identity::CredentialError;

/// Why an endpoint could not be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// The address cannot be used.
    #[error("cannot listen on {address}: {error}")]
    Socket { address: SocketAddr, error: io::Error },
    /// The credentials cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialError),
}

/// Why a connection failed. No request was sent, unless the error is [`Self::NoJoinReply`].
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The connection timed out.
    #[error("no answer in time: it is off, or the network lets no UDP datagrams of 1,228 bytes through")]
    TimedOut,
    /// Another node or client answered.
    #[error("the other side is {found}, not {expected}")]
    WrongPeer { expected: String, found: String },
    /// Any other error of the connection.
    #[error("{0}")]
    Failed(String),
    /// The connection failed or timed out after a join request was sent. The request may have been executed.
    #[error("{0}")]
    NoJoinReply(String),
}

/// Why a frame was not sent. No part of it has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The send buffer is full.
    #[error("the connection's send buffer is full")]
    Busy,
    /// The connection is closed.
    #[error("the connection is closed")]
    Closed,
    /// The frame is larger than [`MAX_FRAME_BYTES`](crate::MAX_FRAME_BYTES).
    #[error("the message is too large for a frame")]
    TooLarge,
}
