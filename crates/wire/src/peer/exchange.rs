//! Messages for anti-entropy exchanges and for retiring unused actors.

use gramme_object::{Key, MessageObject};
use gramme_ring::{NodeId, PartitionId, change::LayoutId};
use gramme_vclock::{Actor, Context, SeenSet};

use super::header::{DiskPressure, RangeDigest, ReplyHeader, RequestHeader};
use super::strict::PartitionBallots;
use crate::message::messages;

messages! {
    /// An anti-entropy request that compares the Merkle roots of the partitions that the sender and the
    /// recipient both own.
    pub struct Roots {
        /// A digest of the Merkle roots of all partitions in `shard_range` that both nodes own.
        pub digest: u128,
        /// The partitions for which the sender requests the replica's seen-sets.
        pub seen_set_partitions: Vec<PartitionId>,
        /// The part of the ring to compare, given as a hash prefix like a partition ID.
        pub shard_range: PartitionId,
    }

    /// The reply to [`Roots`].
    pub struct RootsReply {
        pub is_same: bool,
        /// The Merkle roots of the non-empty shared partitions, if `is_same` is `false`. They include the partitions
        /// in `seen` that the replica no longer owns.
        pub roots: Vec<(PartitionId, RangeDigest)>,
        /// The partitions owned by both nodes, across the whole ring, whose replicas on the replying node may
        /// not count toward quorums. Within a site, also those that it has yet to copy as a new owner.
        pub ineligible: Vec<PartitionId>,
        /// The replica's seen-sets for the requested partitions, as of the Merkle root comparison. All of
        /// them are synced to disk.
        pub seen: Vec<PartitionSeenSet>,
        /// The layout that the replica has durably adopted. The replica rejects writes from earlier layouts.
        pub fenced: LayoutId,
    }

    /// A notice that `node` is receiving writes that it has missed, so that exchanges with it should wait. It has no reply.
    pub struct CatchingUp {
        pub node: NodeId,
    }

    /// The set of dots that a replica has seen for one partition.
    pub struct PartitionSeenSet {
        pub partition: PartitionId,
        /// The random ID of the replica's stored data for this partition.
        pub disk_id: u64,
        pub dots: SeenSet,
        /// The partition's epoch as known to the replica.
        pub epoch: LayoutId,
        pub ballots: PartitionBallots,
    }

    /// An anti-entropy request for the Merkle leaves of the given partitions.
    pub struct Leaves {
        pub partitions: Vec<PartitionId>,
    }

    /// The reply to [`Leaves`].
    pub struct LeavesReply {
        pub leaves: Vec<PartitionLeaves>,
    }

    /// The Merkle leaves of one partition on a replica.
    pub struct PartitionLeaves {
        pub partition: PartitionId,
        /// The random ID of the replica's stored data for this partition.
        pub disk_id: u64,
        /// The non-empty leaves, by index.
        pub leaves: Vec<(u32, RangeDigest)>,
    }

    /// An anti-entropy request that compares the sender's keys in a hash range of a partition with the
    /// recipient's keys.
    pub struct CompareRange {
        pub header: RequestHeader,
        /// The first key hash of the range that anti-entropy compares.
        pub first: u64,
        /// The last key hash of the range that anti-entropy compares, inclusive.
        pub last: u64,
        /// If set, keys with the hash `first` are compared only after this key.
        pub after: Option<Key>,
        /// If set, keys with the hash `last` are compared only up to this key.
        pub last_key: Option<Key>,
        pub keys: Vec<ComparedKey>,
        ;
        /// The sender's disk pressure. The reply omits the objects that it would reject.
        pub disk_pressure: DiskPressure => SECOND,
        /// Whether the sender merges the objects into its replica. The reply then omits those that are in transit to it.
        pub is_merged: bool => SECOND,
    }

    /// The sender's state of one key in a [`CompareRange`].
    pub struct ComparedKey {
        pub key: Key,
        /// The digest of the key's live versions.
        pub digest: u128,
        /// The versions that the sender does not need, because it has them or has superseded them.
        pub context: Context,
        ;
        /// The size of the key's data if either node is low on disk space, and otherwise 0.
        pub data_size: u64 => SECOND,
    }

    /// The reply to [`CompareRange`].
    pub struct CompareRangeReply {
        pub header: ReplyHeader,
        /// The objects with versions that the requester lacks, without the layers that [`ComparedKey::context`] covers.
        pub objects: Vec<(Key, MessageObject)>,
        /// The keys for which the replica lacks versions.
        pub missing_keys: Vec<Key>,
        /// The hash up to which the comparison is complete.
        pub through: u64,
        /// The last compared key with the hash `through`, or `None` if all keys with that hash were compared.
        pub last_key: Option<Key>,
        /// Whether the replica's anti-entropy reply may be incomplete, because it could not read some rows or
        /// may not count toward quorums.
        pub is_corrupt: bool,
        ;
        /// Whether `objects` or `missing_keys` omits keys that one of the nodes has no space for, or that are in transit.
        pub has_omissions: bool => SECOND,
    }

    /// A request that asks whether a member still uses any of the given actors, or tells it to retire them
    /// permanently.
    pub struct RetireActors {
        pub header: RequestHeader,
        pub actors: Vec<Actor>,
        /// Whether to retire the requested actors because no member writes as them anymore. If `false`, the
        /// request is only a query.
        pub commit: bool,
        /// The current timeline of each member, as far as the sender knows.
        pub timelines: Vec<(NodeId, u64)>,
    }

    /// The reply to [`RetireActors`].
    pub struct RetireActorsReply {
        /// The header of a replica's reply to a request to retire actors. A `Done` status means that the
        /// actors are durably retired, or that the request was only a query.
        pub header: ReplyHeader,
        /// The requested actors that may still be in use: those of the replica, or all if it knows other timelines.
        pub active: Vec<Actor>,
        /// Whether the replica still has hints for the partition's owners, or data as a former owner.
        pub has_pending_handoff: bool,
    }
}
