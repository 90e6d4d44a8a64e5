//! The inputs and effects of the state machine, and its configuration.

use bytes::Bytes;
use gramme_ring::NodeId;

use crate::message::Message;
use crate::record::MemberRecord;

/// The configuration of a member. All times are in microseconds.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's id.
    pub local_id: NodeId,
    /// The number of this start of the node. It must be higher than those of all earlier starts, as far as the node knows.
    pub incarnation: u64,
    /// The time between rounds. In each round, the member sends its table's hash to one other member, and pings some.
    pub probe_interval: u64,
    /// The timeout of a ping. A ping through other members may take twice as long.
    pub probe_timeout: u64,
    /// How many other members are asked to ping one that does not answer.
    pub indirect_checks: usize,
    /// After this many timeouts in a row, a member is considered down.
    pub max_missed_probes: u32,
    /// The limit for synchronising tables, in bytes per second.
    pub bytes_per_second: u32,
    /// The limit for a message with several records, in bytes.
    pub max_message_bytes: usize,
}

impl Config {
    /// One round per second, 300 ms for a ping, three helpers, four timeouts, and 32 KiB per second.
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

/// An event.
#[derive(Clone, Debug)]
pub enum Input {
    /// The time of [`Gossip::next_timer`](crate::Gossip::next_timer) has been reached.
    Timer,
    /// A message from another member.
    Message {
        /// The authenticated sender.
        from: NodeId,
        message: Message,
    },
    /// A member has answered a request that is not part of this protocol.
    RequestSucceeded(NodeId),
    /// A connection to a member was established. The member is told this node's address at once, because either of them may
    /// have moved. If one of them stopped before the next round, they might not find each other again.
    Connected(NodeId),
    /// A request to a member has failed, or the connection was closed.
    RequestFailed(NodeId),
    /// Sets what this node publishes about itself. Needed at each start.
    Publish {
        /// The addresses where other nodes reach this node.
        addresses: Vec<String>,
        /// Additional information, see [`NodeMetadata::user_data`](crate::NodeMetadata::user_data).
        metadata: Bytes,
    },
    /// An administrator admits a node with this record.
    AddMember(MemberRecord),
    /// An administrator removes a node permanently.
    Remove {
        node: NodeId,
        /// The time of the removal, in microseconds since 1970.
        at: u64,
    },
}

/// An action for the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send a message to another member. It may get lost.
    Send { to: NodeId, message: Message },
    /// Store this record for the next start.
    Store(MemberRecord),
    /// The opinion of a member has changed.
    StateChanged { node: NodeId, state: MemberState },
}

/// Whether a member seems to be alive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberState {
    /// The member answers, or has not been pinged yet.
    #[default]
    Alive,
    /// The member has not answered recently, or only other nodes can reach it. Prefer other members.
    Suspect,
    /// The member has not answered for some time, neither us nor the members that pinged it for us. Do not wait for it.
    Down,
}
