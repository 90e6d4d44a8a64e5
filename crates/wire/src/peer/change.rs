//! Messages about layouts, and about partitions that change their owners.

use gramme_ring::{
    Layout, PartitionId,
    change::{Rank, Step},
};

use super::header::{ReplyHeader, RequestHeader};
use crate::message::messages;

messages! {
    /// Asks for the recipient's layout, if that is later than the sender's.
    pub struct AskLayout {
        /// The rank of the sender's layout.
        pub known: Rank,
    }

    /// The sender's layout. Never answered.
    pub struct NewLayout {
        pub layout: Layout,
    }

    /// The latest steps to the sender's layout, for a node that has missed only these. Never answered.
    pub struct NewSteps {
        /// In order.
        pub steps: Vec<Step>,
        /// The digest of the resulting layout, since the steps would also fit another layout of the same rank.
        pub digest: u64,
    }

    /// A message of the vote on the next layout.
    pub struct Ballot {
        /// The rank of the layout that is to be decided.
        pub of: Rank,
        pub said: gramme_paxos::Message,
    }

    /// Asks for a node's progress with the partitions that move.
    pub struct AskProgress {
        pub layout: Rank,
        /// Whether the answer waits for the puts under way, which the node may have the only copy of.
        pub awaits_puts: bool,
    }

    /// Answers [`AskProgress`].
    pub struct Progress {
        /// The layout that the node has durably adopted. It refuses requests of earlier ones.
        pub layout: Rank,
        /// Partitions that it is to own, with all data durable there.
        pub complete: Vec<PartitionId>,
        /// Partitions whose copies there do not count.
        pub uncounted: Vec<PartitionId>,
        /// Whether it still has hints, or data as a former owner.
        pub keeps: bool,
        pub health: Health,
    }

    /// Decides whether another member may be taken away now.
    #[derive(Default)]
    pub struct Health {
        /// Whether the sender must still compare its data with a member, since one was away or has lost data.
        pub is_behind: bool,
        /// Whether it is connected to a node of another history of the cluster.
        pub has_rival: bool,
        /// Whether its clients get no answers.
        pub is_mute: bool,
        /// How full its disk is, in percent.
        pub disk_used: u8,
        /// Some of its groups that are too large.
        pub large_groups: Vec<Group>,
    }

    /// The size of a group.
    pub struct Group {
        /// One of its keys.
        pub key: gramme_object::Key,
        pub keys: u64,
        pub bytes: u64,
    }

    /// Asks an owner to take over the sender's data and seen-set of a partition. Either the sender no longer owns it, or the
    /// owner has missed something.
    pub struct TakeOver {
        pub header: RequestHeader,
    }

    /// Answers [`TakeOver`], once all of that is durable there.
    pub struct TakeOverReply {
        pub header: ReplyHeader,
    }
}
