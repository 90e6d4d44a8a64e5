//! The identity by which clients share limited resources.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

/// The identity to which a client's request memory and key listings are charged: the user if authenticated,
/// otherwise the IP address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientId {
    Address(IpAddr),
    User(Arc<str>),
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "{address}"),
            Self::User(name) => f.write_str(name),
        }
    }
}
