//! The message with which a member tells the others which of its writes they have (`cluster/src/site_reports.rs`).

use gramme_ring::NodeId;

use crate::message::messages;

messages! {
    /// A member's report on its writes. It follows each heartbeat in a layout with sites.
    #[derive(Default)]
    pub struct SiteReport {
        /// The Unix time in milliseconds until which the recipient's site has the sender's writes, if that is known.
        pub delivered_until_ms: Option<u64>,
        /// The failed members of the sender's site whose writes that time includes, as far as the sender has them.
        pub covered: Vec<NodeId>,
        /// Whether the other members of the sender's site have all writes that the sender has acknowledged.
        pub is_dispensable: bool,
        /// The sender's process if it has no provisional replicas, so that one that is not quorum-eligible serves nothing.
        pub passive_process: Option<u64>,
    }
}
