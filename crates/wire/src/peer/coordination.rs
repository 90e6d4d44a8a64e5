//! The message with which two nodes agree on which of them coordinates a key (`cluster/src/coordination.rs`).

use gramme_ring::{NodeId, change::LayoutId};

use crate::message::messages;

messages! {
    /// A node's state toward one peer. It is sent when it changes, and repeated until the peer acknowledges it.
    pub struct Coordination {
        pub version: CoordinationVersion,
        /// The version of the recipient's state that the sender has taken into account.
        pub acked: CoordinationVersion,
        /// Whether the recipient must respond with its own state, which acknowledges this one.
        pub needs_ack: bool,
        pub state: CoordinationState,
    }

    /// What a node tells a peer about its own coordination, and about the members that it reaches.
    #[derive(Default)]
    pub struct CoordinationState {
        pub phase: Phase,
        pub claim: Claim,
        /// The layout to which the claim refers.
        pub layout: LayoutId,
        /// Whether the claim includes the puts from the recipient's zone, if that zone has its own coordinators.
        pub covers_zone: bool,
        /// The members that the sender does not reach directly, sorted. Unless `is_asking`, only those that the recipient
        /// asks about.
        pub unreachable: Vec<NodeId>,
        /// Whether the sender asks the recipient, as one of its witnesses, about the `unreachable` members.
        pub is_asking: bool,
        /// The members that the recipient asks about, and that have responded to the sender since it asked, sorted.
        pub relays: Vec<(NodeId, Phase)>,
        /// Whether the recipient is stopping, and the sender still waits for a put that it has forwarded there.
        pub awaits_reply: bool,
        /// The recipient's process, if the sender considers its network degraded and assumes that phase for it.
        pub lossy_process: Option<u64>,
    }
}

/// Identifies one [`CoordinationState`] of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoordinationVersion {
    /// The [ID](super::Heartbeat::process) of the node's process.
    pub process: u64,
    /// A number that grows with every change of the state in that process.
    pub sequence: u64,
}

gramme_base::structs! { CoordinationVersion { process: u64, sequence: u64 } }

/// A node's ability to coordinate. An owner in a phase that sorts earlier is preferred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    #[default]
    Serving,
    /// The node has not connected to all its peers yet, or some of its replicas are not quorum-eligible.
    Starting,
    /// The node is much slower than its peers.
    Degraded,
    /// The node is about to exit.
    Stopping,
}

/// The keys, among those that two nodes both own, for which one of them may be running routed puts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claim {
    #[default]
    Nothing,
    /// The keys for which the node ranks before the other one while both are in the same phase.
    Share,
    /// All keys, because the node is in an earlier phase or does not reach the other one.
    Everything,
}

gramme_base::enums! {
    Phase { Serving = 0, Starting = 1, Stopping = 2, Degraded = 3 }
    Claim { Nothing = 0, Share = 1, Everything = 2 }
}
