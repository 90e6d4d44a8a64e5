//! The identity by which clients share limited resources.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

/// The identity to which a client's request memory and key listings are charged: the user if authenticated,
/// otherwise the IP address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ClientId {
    Address(IpAddr),
    User(Arc<str>),
}

impl ClientId {
    /// Returns a number that stands for the client where only its share of a resource matters.
    #[must_use]
    pub fn number(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "{address}"),
            Self::User(name) => f.write_str(name),
        }
    }
}
