//! The inputs, effects and configuration of the gossip state machine.

use bytes::Bytes;
use gramme_base::NodeId;

use crate::message::Message;
use crate::record::MemberRecord;

/// The configuration of a gossip member. All durations are in microseconds.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The ID of this node.
    pub local_id: NodeId,
    /// The number that distinguishes this start of the node from earlier ones in gossip. It must be higher
    /// than that of every earlier run known to the node.
    pub incarnation: u64,
    /// The interval between gossip rounds.
    ///
    /// In each round, the member sends the root hash of its member table to one peer and pings a few peers.
    pub probe_interval: u64,
    /// The timeout of a direct ping. The timeout of an indirect ping is twice as long.
    pub probe_timeout: u64,
    /// The number of members that ping an unresponsive member on this node's behalf.
    pub indirect_checks: usize,
    /// The number of consecutive failed probes after which a member is marked down.
    pub max_missed_probes: u32,
    /// The rate limit for synchronizing member tables, in bytes per second.
    pub bytes_per_second: u32,
    /// The maximum size of a message that contains several records, in bytes.
    pub max_message_bytes: usize,
}

impl Config {
    /// Creates a gossip configuration with default settings.
    ///
    /// The defaults are one round per second, a ping timeout of 300 ms, three indirect checks, four missed
    /// probes, and a rate limit of 32 KiB per second.
    #[must_use]
    pub const fn new(local_id: NodeId, incarnation: u64) -> Self {
        Self {
            local_id,
            incarnation,
            probe_interval: 1_000_000,
            probe_timeout: 300_000,
            indirect_checks: 3,
            max_missed_probes: 4,
            bytes_per_second: 32 << 10,
            max_message_bytes: 16 << 10,
        }
    }
}

/// An event that advances the gossip state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// The gossip state machine's next timer is due, for a gossip round or a probe timeout.
    Timer,
    /// A message from another member.
    Message {
        /// The authenticated sender of the gossip message.
        from: NodeId,
        message: Message,
    },
    /// A member responded to an application request outside the gossip protocol.
    RequestSucceeded(NodeId),
    /// A connection to a member was established.
    ///
    /// This counts as a response, so pings that were lost before the connection existed cause no suspicion.
    ///
    /// This node's address is sent to the member immediately, because either address may have changed. If one
    /// of the two nodes stopped before the next round, they might otherwise not find each other again.
    Connected(NodeId),
    /// A request to a member has failed, or the connection was closed.
    RequestFailed(NodeId),
    /// Sets the addresses and metadata that this node publishes. Required at the start of each run.
    Publish {
        /// The addresses at which other nodes reach this node.
        addresses: Vec<String>,
        /// The application metadata that this node publishes through gossip. See
        /// [`NodeMetadata::user_data`](crate::NodeMetadata::user_data).
        metadata: Bytes,
    },
    /// An administrator adds a node to the cluster's gossip membership, given its member record.
    AddMember(MemberRecord),
    /// An administrator removes a node permanently.
    Remove {
        node: NodeId,
        /// The time of the node's removal from the cluster, as Unix time in microseconds.
        at: u64,
    },
}

/// An action that the gossip state machine requests from its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send a message to another member. Delivery need not be reliable.
    Send { to: NodeId, message: Message },
    /// A request that the caller persist a gossip member record, so that it survives a restart.
    Store(MemberRecord),
    /// The local failure detector changed a member's state.
    StateChanged { node: NodeId, state: MemberState },
}

/// The liveness of a member according to the local failure detector.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberState {
    /// The member responds to pings, or has not been pinged yet.
    #[default]
    Alive,
    /// The member missed a recent probe, or only other nodes can reach it. Prefer other members.
    Suspect,
    /// The member missed several consecutive direct and indirect probes. Do not wait for it.
    Down,
}
