//! The on-disk format of partition metadata: a full record that is rewritten periodically, and a small delta
//! in each batch in between.
//!
//! Deltas are additive, so it is harmless to read one twice or to read one that is older than the record.
//!
//! ```text
//! record  u8 format = 3 | role | actor | start time | counter | disk ID | change count | bytes | seen-set
//!         | recovering (0 or 1) | retiring actors | known actor epochs (node ID, actor epoch)
//!         | promise | floor
//! delta   u8 format = 3 | actor | counter | change count | bytes | dots
//! ```
//!
//! The partition's owners and partition epoch are stored in the layout's row (`cluster/src/layout_sync.rs`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_base::{Codec, DecodeError};
use gramme_quorum::ActorEpoch;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{MetaRecords, NewDots, RecordKind};
use gramme_vclock::{Actor, Dot, SeenSet};
use gramme_wire::peer::PartitionBallots;

const FORMAT: u8 = 3;

/// The on-disk record kind for the boot time of this node's latest run.
pub const BOOT: RecordKind<u64> = RecordKind::new("boot");
/// The maximum number of new actor epochs that layout changes create between two restarts of a node.
///
/// Each starts one microsecond after the previous one. Only the run's boot time is recorded, locally and on
/// other nodes, so the next run must skip this range.
pub const MAX_EPOCHS_PER_RUN: u64 = 1 << 20;

/// The on-disk record kind that stores whether this data directory has lost data, and whether Paxos votes may
/// have been lost with it.
pub const DATA_LOSS: RecordKind<DataLossState> = RecordKind::new("lost");
/// The on-disk record kind for the retired actors of a partition that this node does not own.
pub(crate) const RETIRED_ACTORS: RecordKind<Vec<Actor>> = RecordKind::new("closed/");

/// The kind of data loss that a data directory has had, if any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DataLossState {
    #[default]
    None,
    /// Data was lost, possibly including Paxos votes on the next layout.
    DataAndVotes,
    /// The node has lost data in the past, but may vote on cluster layouts again because no lost Paxos vote
    /// can still matter.
    Data,
}

gramme_base::enums! { DataLossState { None = 0, DataAndVotes = 1, Data = 2 } }

/// The retired actors, whose new writes are rejected, for each partition that this node does not own.
pub(crate) type RetiredActors = BTreeMap<PartitionId, BTreeSet<Actor>>;

/// Loads from the stored metadata the retired actors of partitions that this node does not own.
pub fn load_retired_actors(meta: &MetaRecords) -> Result<RetiredActors, DecodeError> {
    let all = RETIRED_ACTORS.all(meta)?;
    Ok(all.into_iter().map(|(partition, actors)| (partition, actors.into_iter().collect())).collect())
}

/// This node's ownership role for a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// This node is an old or new owner of the partition, and accepts its writes.
    Owner,
    /// This node no longer owns the partition, and keeps its data until the current owners have fetched it.
    Former,
    /// This node is a former owner that has handed off the partition's data and is deleting its copy. Its
    /// rows are being deleted and are hidden from other nodes.
    Dropping,
}

gramme_base::enums! { Role { Owner = 1, Former = 2, Dropping = 3 } }

/// The full on-disk metadata record of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PartitionRecord {
    pub(crate) role: Role,
    pub(crate) actor: Actor,
    pub(crate) started_at_us: u64,
    pub(crate) counter: u64,
    pub(crate) disk_id: u64,
    pub(crate) change_count: u64,
    pub(crate) bytes: u64,
    pub(crate) seen: SeenSet,
    pub(crate) is_recovering: bool,
    pub(crate) retiring: Vec<Actor>,
    pub(crate) known_epochs: Vec<(NodeId, ActorEpoch)>,
    pub(crate) ballots: PartitionBallots,
}

gramme_base::structs! {
    PartitionRecord {
        role: Role,
        actor: Actor,
        started_at_us: u64,
        counter: u64,
        disk_id: u64,
        change_count: u64,
        bytes: u64,
        seen: SeenSet,
        is_recovering: bool,
        retiring: Vec<Actor>,
        known_epochs: Vec<(NodeId, ActorEpoch)>,
        ballots: PartitionBallots,
    }
}

/// An incremental update to a partition's stored metadata, saved with one write batch: its counters, size and
/// newly seen dots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PartitionDelta {
    pub(crate) actor: Actor,
    pub(crate) counter: u64,
    pub(crate) change_count: u64,
    pub(crate) bytes: u64,
    pub(crate) dots: NewDots,
}

gramme_base::structs! { PartitionDelta { actor: Actor, counter: u64, change_count: u64, bytes: u64, dots: NewDots } }

impl PartitionRecord {
    pub(crate) fn encode(&self) -> Bytes {
        encode(self, 64)
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        decode(bytes)
    }
}

impl PartitionDelta {
    pub(crate) fn encode(&self) -> Bytes {
        // Every write encodes a delta. A vector of the exact size converts to `Bytes` without another
        // allocation.
        encode(self, 1 + Self::MIN_SIZE + self.dots.len() * Dot::MIN_SIZE)
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        decode(bytes)
    }
}

fn encode(value: &impl Codec, size: usize) -> Bytes {
    let mut out = Vec::with_capacity(size);
    out.push(FORMAT);
    value.encode_to(&mut out);
    out.into()
}

fn decode<T: Codec>(mut bytes: Bytes) -> Result<T, DecodeError> {
    match u8::decode_from(&mut bytes)? {
        FORMAT => T::decode_exact(bytes),
        format => Err(DecodeError::UnsupportedVersion(format)),
    }
}
