//! Messages between a node and a process that has no certificate yet.
//!
//! They are sent without frames, so each begins with its number (u16, little-endian).

use bytes::{Buf, BufMut, Bytes};

use crate::WireError;
use crate::client::RingReply;
use crate::message::{message_enum, messages};

messages! {
    /// Asks to join the cluster.
    pub struct Join {
        /// The secret in the token.
        pub secret: [u8; 16],
        /// The public key of the node that is to join (Ed25519).
        pub key: [u8; 32],
        /// Where it can be reached.
        pub addresses: Vec<String>,
    }

    /// Answers [`Join`]: all that a node needs.
    pub struct JoinReply {
        /// The node's certificate, as PEM.
        pub certificate: String,
        /// The authority's certificate, as PEM.
        pub ca_cert: String,
        /// The authority's private key, as PEM, for a node that may let others join. Otherwise empty.
        pub ca_key: String,
        pub ring: RingReply,
        /// Id and value of the secret that seals contexts.
        pub secret: (u8, [u8; 32]),
    }
}

/// Why a node may not join. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The asked node has not made this token.
    #[error("the node does not know this token; make another with `gramme token create`")]
    UnknownToken,
    /// The token has expired.
    #[error("the token has expired; make another with `gramme token create`")]
    Expired,
    /// Another node has joined with the token.
    #[error("another node has joined with this token; make another with `gramme token create`")]
    Used,
    /// The addresses cannot be dialled.
    #[error("the addresses cannot be dialled: {0}")]
    Addresses(String),
    /// The node was removed from the cluster.
    #[error("this node was removed from the cluster, and is refused for ever; let it join with another key")]
    Removed,
    /// The asked node cannot let anybody join.
    #[error("the node cannot let anybody join: {0}")]
    Unavailable(String),
    /// A reason that this version does not know.
    #[error("the node refuses, for a reason that this version does not know")]
    Other,
}

gramme_base::enums! {
    JoinError {
        UnknownToken = 1,
        Expired = 2,
        Used = 3,
        Addresses(reason) = 4,
        Removed = 5,
        Unavailable(reason) = 6,
        Other = 255,
    } | Other
}

message_enum! {
    /// Any message between a node and a process that wants to join.
    pub enum JoinMessage {
        Join(Join) = 1,
        JoinReply(Box<JoinReply>) = 2,
        Rejected(JoinError) = 3,
    }
}

impl JoinMessage {
    /// The whole message.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let mut out = Vec::new();
        out.put_u16_le(self.method());
        self.encode(&mut out);
        out.into()
    }

    /// Decodes bytes of [`JoinMessage::to_bytes`].
    ///
    /// # Errors
    /// [`WireError`] if the bytes are not such a message.
    pub fn from_bytes(mut bytes: Bytes) -> Result<Self, WireError> {
        let method = bytes.try_get_u16_le().map_err(gramme_base::DecodeError::from)?;
        Self::decode(method, bytes)
    }
}
