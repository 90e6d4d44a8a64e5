//! A member as programs want to see it: by its name.
//!
//! The machine knows ids, and passes details on without reading them. So a member's name travels in its details.

use std::fmt;

use bytes::Bytes;
use gramme_base::Codec;

use crate::io::MemberState;
use crate::record::MemberRecord;

/// What is known of a member. Prints as `worker1 at 10.0.0.1:7000 is alive`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberInfo {
    pub name: String,
    /// Where it takes gossip.
    pub address: String,
    /// What it has said about itself. Empty until that has arrived.
    pub metadata: String,
    /// Alive until a ping has failed. So a member that has just started takes those that died long ago for alive, until it has
    /// pinged them, one after the other. Remove those that are gone for good.
    pub state: MemberState,
}

impl MemberInfo {
    /// A record without a name gets its id for one.
    pub(crate) fn new(record: &MemberRecord, state: MemberState) -> Self {
        let decoded = <(String, String)>::decode_exact(record.metadata.user_data.clone());
        let (name, metadata) = decoded.unwrap_or_else(|_| (record.node.to_string(), String::new()));
        let address = record.metadata.addresses.first().cloned().unwrap_or_default();
        Self { name, address, metadata, state }
    }

    /// The details of a record, from which [`Peer::new`] reads these two.
    pub(crate) fn encode_metadata(name: &str, metadata: &str) -> Bytes {
        (name.to_owned(), metadata.to_owned()).to_bytes()
    }
}

impl fmt::Display for MemberInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.state {
            MemberState::Alive => "alive",
            MemberState::Suspect => "suspect",
            MemberState::Down => "down",
        };
        write!(f, "{} at {} is {state}", self.name, self.address)
    }
}
