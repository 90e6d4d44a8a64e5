//! Messages about layouts, and about partitions that change their owners.

use gramme_ring::{
    Layout, PartitionId,
    change::{LayoutDelta, LayoutId},
};

use super::header::{ReplyHeader, RequestHeader};
use crate::message::messages;

messages! {
    /// Asks for the recipient's layout, if that is later than the sender's.
    pub struct GetLayout {
        /// The rank of the sender's layout.
        pub known: LayoutId,
    }

    /// The sender's layout. Never answered.
    pub struct NewLayout {
        pub layout: Layout,
    }

    /// The latest steps to the sender's layout, for a node that has missed only these. Never answered.
    pub struct LayoutDeltas {
        /// In order.
        pub deltas: Vec<LayoutDelta>,
        /// The digest of the resulting layout, since the steps would also fit another layout of the same rank.
        pub digest: u64,
    }

    /// A message of the vote on the next layout.
    pub struct PaxosMessage {
        /// The rank of the layout that is to be decided.
        pub layout_id: LayoutId,
        pub message: gramme_paxos::Message,
    }

    /// Asks for a node's progress with the partitions that move.
    pub struct GetProgress {
        pub layout: LayoutId,
        /// Whether the answer waits for the puts under way, which the node may have the only copy of.
        pub awaits_puts: bool,
    }

    /// Answers [`GetProgress`].
    pub struct Progress {
        /// The layout that the node has durably adopted. It refuses requests of earlier ones.
        pub layout: LayoutId,
        /// Partitions that it is to own, with all data durable there.
        pub complete: Vec<PartitionId>,
        /// Partitions whose copies there do not count.
        pub ineligible: Vec<PartitionId>,
        /// Whether it still has hints, or data as a former owner.
        pub has_pending_handoff: bool,
        pub health: Health,
    }

    /// Decides whether another member may be taken away now.
    #[derive(Default)]
    pub struct Health {
        /// Whether the sender must still compare its data with a member, since one was away or has lost data.
        pub needs_anti_entropy: bool,
        /// Whether it is connected to a node of another history of the cluster.
        pub sees_split_brain: bool,
        /// Whether its clients get no answers.
        pub is_unresponsive: bool,
        /// How full its disk is, in percent.
        pub disk_used_percent: u8,
        /// Some of its groups that are too large.
        pub large_groups: Vec<GroupSize>,
    }

    /// The size of a group.
    pub struct GroupSize {
        /// One of its keys.
        pub key: gramme_object::Key,
        pub keys: u64,
        pub bytes: u64,
    }

    /// Asks an owner to take over the sender's data and seen-set of a partition. Either the sender no longer owns it, or the
    /// owner has missed something.
    pub struct Drain {
        pub header: RequestHeader,
    }

    /// Answers [`Drain`], once all of that is durable there.
    pub struct DrainReply {
        pub header: ReplyHeader,
    }
}
