//! The `interface` label, and the number of open client connections for each of its values.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::encoding::{EncodeLabelValue, LabelValueEncoder};

/// The protocol that a client uses to talk to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Interface {
    Http,
    Redis,
    Native,
}

impl Interface {
    /// Returns the client protocol's name, as used in the `interface` metric label.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Redis => "redis",
            Self::Native => "native",
        }
    }
}

impl EncodeLabelValue for Interface {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        EncodeLabelValue::encode(&self.name(), encoder)
    }
}

/// The number of open client connections on each [`Interface`].
#[derive(Debug, Default)]
pub struct ConnectionCounts([AtomicU64; 3]);

impl ConnectionCounts {
    /// Records that a client has connected.
    pub fn record_open(&self, interface: Interface) {
        self.0[interface as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Decrements the count of open client connections for a protocol, because one has closed.
    pub fn record_close(&self, interface: Interface) {
        self.0[interface as usize].fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the current number of open client connections per protocol, in the order of the variants of
    /// [`Interface`].
    pub fn snapshot(&self) -> [u64; 3] {
        self.0.each_ref().map(|count| count.load(Ordering::Relaxed))
    }
}
