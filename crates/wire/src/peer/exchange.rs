//! Messages for comparing replicas, and for closing dead tenures.

use bytes::Bytes;
use gramme_object::Key;
use gramme_ring::{PartitionId, change::LayoutId};
use gramme_vclock::{Actor, SeenSet};

use super::header::{RangeDigest, ReplyHeader, RequestHeader};
use crate::message::messages;

messages! {
    /// Asks whether the data that sender and recipient share is the same.
    pub struct Roots {
        /// A digest of the sums of all partitions that both own in a part of the ring.
        pub digest: u128,
        /// Partitions whose seen-sets the sender wants.
        pub seen_set_partitions: Vec<PartitionId>,
        /// The part, named like a partition.
        pub shard_range: PartitionId,
    }

    /// Answers [`Roots`].
    pub struct RootsReply {
        pub is_same: bool,
        /// If not, the sums of the shared partitions that are not empty.
        pub roots: Vec<(PartitionId, RangeDigest)>,
        /// The shared partitions, in the whole ring, whose copies at the replying node do not count.
        pub ineligible: Vec<PartitionId>,
        /// The requested seen-sets, as of the comparison. All of them are synced.
        pub seen: Vec<PartitionSeenSet>,
        /// The layout that the replica has durably adopted. It refuses writes of earlier ones.
        pub fenced: LayoutId,
    }

    /// A replica's seen-set of a partition.
    pub struct PartitionSeenSet {
        pub partition: PartitionId,
        /// The replica's disk life there.
        pub disk_id: u64,
        pub dots: SeenSet,
    }

    /// Asks for the leaves of partitions.
    pub struct Leaves {
        pub partitions: Vec<PartitionId>,
    }

    /// Answers [`Leaves`].
    pub struct LeavesReply {
        pub leaves: Vec<PartitionLeaves>,
    }

    /// The leaves of a partition.
    pub struct PartitionLeaves {
        pub partition: PartitionId,
        /// The replica's disk life there.
        pub disk_id: u64,
        /// The leaves that are not empty, by number.
        pub leaves: Vec<(u32, RangeDigest)>,
    }

    /// Asks to compare the keys of a partition between two hashes with those of the sender.
    pub struct CompareRange {
        pub header: RequestHeader,
        /// The first hash.
        pub first: u64,
        /// The last hash, included.
        pub last: u64,
        /// Of the first hash, only the keys after this one.
        pub after: Option<Key>,
        /// Of the last hash, only the keys up to this one.
        pub last_key: Option<Key>,
        /// The sender's keys, with the digests of their clocks.
        pub keys: Vec<(Key, u128)>,
    }

    /// Answers [`CompareRange`].
    pub struct CompareRangeReply {
        pub header: ReplyHeader,
        /// Objects that the sender of the request lacks, or has in another state.
        pub objects: Vec<(Key, Bytes)>,
        /// Keys of which the replica lacks versions.
        pub missing_keys: Vec<Key>,
        /// The last hash up to which all was compared.
        pub through: u64,
        /// The last key of that hash that was compared. `None` for all.
        pub last_key: Option<Key>,
        /// Whether the replica could not read some of these rows, or its copy does not count.
        pub is_corrupt: bool,
    }

    /// Asks a member whether it writes as any of these actors, or asks it to close them.
    pub struct RetireActors {
        pub header: RequestHeader,
        pub actors: Vec<Actor>,
        /// Whether to close them, since no member writes as them any more.
        pub commit: bool,
    }

    /// Answers [`RetireActors`].
    pub struct RetireActorsReply {
        /// Done means that the actors are closed durably, or that they were only asked about.
        pub header: ReplyHeader,
        /// The actors under which the replica writes.
        pub active: Vec<Actor>,
        /// Whether the replica still has hints for the partition's owners, or data as a former owner.
        pub has_pending_handoff: bool,
    }
}
