//! A member as programs want to see it: by its name.
//!
//! The machine knows ids, and passes details on without reading them. So a member's name travels in its details.

use std::fmt;

use bytes::Bytes;
use gramme_base::Codec;

use crate::io::Opinion;
use crate::record::Record;

/// What is known of a member. Prints as `worker1 at 10.0.0.1:7000 is alive`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Peer {
    pub name: String,
    /// Where it takes gossip.
    pub address: String,
    /// What it has said about itself. Empty until that has arrived.
    pub details: String,
    /// Alive until a ping has failed. So a member that has just started takes those that died long ago for alive, until it has
    /// pinged them, one after the other. Remove those that are gone for good.
    pub opinion: Opinion,
}

impl Peer {
    /// A record without a name gets its id for one.
    pub(crate) fn new(record: &Record, opinion: Opinion) -> Self {
        let said = <(String, String)>::parse_all(record.profile.details.clone());
        let (name, details) = said.unwrap_or_else(|_| (record.node.to_string(), String::new()));
        let address = record.profile.addresses.first().cloned().unwrap_or_default();
        Self { name, address, details, opinion }
    }

    /// The details of a record, from which [`Peer::new`] reads these two.
    pub(crate) fn pack(name: &str, details: &str) -> Bytes {
        (name.to_owned(), details.to_owned()).to_bytes()
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let opinion = match self.opinion {
            Opinion::Alive => "alive",
            Opinion::Suspect => "suspect",
            Opinion::Down => "down",
        };
        write!(f, "{} at {} is {opinion}", self.name, self.address)
    }
}
