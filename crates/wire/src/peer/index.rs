//! Messages about secondary indexes.

use bytes::Bytes;
use gramme_index::RowRange;
use gramme_ring::change::LayoutId;

use super::ReplicaStatus;
use crate::message::messages;

messages! {
    /// A request for the first rows in a range of the recipient's copy of a secondary index.
    pub struct ScanIndex {
        /// The ID of the sender's layout. A recipient with another layout returns no rows.
        pub layout: LayoutId,
        /// The ID of the index.
        pub index: u64,
        pub range: RowRange,
        /// Whether to start at the end of the range.
        pub is_reversed: bool,
        pub limit: u32,
        /// The time for which the sender waits for the reply.
        pub timeout_ms: u32,
    }

    /// The reply to [`ScanIndex`].
    pub struct ScanIndexReply {
        /// `DoneSynced` if the reply counts toward the read quorum of all partitions that the sender owns.
        pub status: ReplicaStatus,
        /// The ID of the sender's layout.
        pub layout: LayoutId,
        pub rows: Vec<Bytes>,
        /// The row up to which the reply is complete, or `None` if it covers the whole range.
        pub through: Option<Bytes>,
    }

    /// The state of one node's copy of a secondary index.
    pub struct IndexProgress {
        /// The ID of the index.
        pub index: u64,
        pub state: BuildState,
        /// The share of the ring that the node has indexed, in percent.
        pub percent: u8,
        pub size: IndexSize,
    }

    /// The estimated size of a secondary index, or of a part of it. Each scrub corrects it.
    #[derive(Copy, Default)]
    pub struct IndexSize {
        pub rows: u64,
        /// The total length of the rows, without the engine's overhead.
        pub bytes: u64,
        /// The number of keys with a value that is not indexed completely.
        pub skipped: u64,
    }
}

/// The stage of one node's build of a secondary index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BuildState {
    /// The node has indexed all of its data, and answers queries.
    Ready,
    Building,
    /// The build waits until the node has more free disk space.
    Paused,
    /// The build cannot read some of the node's data, and keeps trying.
    Stalled,
}

gramme_base::enums! { BuildState { Ready = 1, Building = 2, Paused = 3, Stalled = 4 } | Building }

impl IndexSize {
    /// Adds `added` and subtracts `removed`. The result is at least zero, because the size is an estimate.
    pub const fn adjust(&mut self, added: Self, removed: Self) {
        self.rows = (self.rows + added.rows).saturating_sub(removed.rows);
        self.bytes = (self.bytes + added.bytes).saturating_sub(removed.bytes);
        self.skipped = (self.skipped + added.skipped).saturating_sub(removed.skipped);
    }
}

impl std::iter::Sum for IndexSize {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        let mut total = Self::default();
        for part in parts {
            total.adjust(part, Self::default());
        }
        total
    }
}
