//! The measurements from which nodes decide that one of them is degraded (`cluster/src/degradation.rs`).

use gramme_ring::NodeId;

use crate::message::messages;

messages! {
    /// A request for an immediate echo, or that echo. It shares a stream with reads and writes, and measures their delay.
    pub struct Probe {
        /// The time of the request on its sender's monotonic clock, in microseconds.
        pub sent_at_us: u64,
        pub is_echo: bool,
    }

    /// A node's recent measurements of its disk and its links.
    #[derive(Default)]
    pub struct LatencyReport {
        /// The longest recent commit, in microseconds.
        pub write_us: u64,
        /// The longest recent read, in microseconds.
        pub read_us: u64,
        /// The result of comparing these latencies with those of the other members.
        pub disk: Option<Degradation>,
        /// The peers to which the link is much slower than the sender's other links, or recently was.
        pub slow_links: Vec<SlowLink>,
        /// Whether the sender has recently served requests. Nodes probe their links while any of them has.
        pub is_active: bool,
    }
}

/// The far end of a slow link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowLink {
    pub node: NodeId,
    /// The [ID](super::Heartbeat::process) of the node's process. The measurement does not apply to a later one.
    pub process: u64,
}

/// The reason that a node is much slower than its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Degradation {
    DiskWrites,
    DiskReads,
    /// Its messages are late, because of packet loss, congestion or pauses of its process.
    Network,
}

impl std::fmt::Display for Degradation {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::DiskWrites => "disk writes",
            Self::DiskReads => "disk reads",
            Self::Network => "network responses",
        })
    }
}

gramme_base::structs! { SlowLink { node: NodeId, process: u64 } }
gramme_base::enums! { Degradation { DiskWrites = 0, DiskReads = 1, Network = 2 } }
