//! How a partition is stored: a record that is rewritten now and then, and small notes in between, one in each batch. Notes
//! only ever add, so reading one twice, or one that is older than the record, does no harm.
//!
//! ```text
//! record  u8 format = 2 | role | actor | born | counter | life | changes | bytes | seen-set | amnesia (0 or 1)
//!         | tenures being closed (actors) | known tenures (id, tenure)
//! note    u8 format = 2 | actor | counter | changes | bytes | dots
//! ```
//!
//! The partition's owners and its epoch are in the layout's own row (`cluster/src/layout_sync.rs`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_base::{Codec, DecodeError};
use gramme_quorum::ActorEpoch;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{MetaRecords, NewDots, RecordKind};
use gramme_vclock::{Actor, Dot, SeenSet};

const FORMAT: u8 = 2;

/// This node's last start, by its `boot`.
pub const BOOT: RecordKind<u64> = RecordKind::new("boot", 0);
/// The most tenures that one start begins with later layouts, each born one later than the last. Only the birth of the start itself
/// is remembered, here and at other nodes.
pub const MAX_EPOCHS_PER_RUN: u64 = 1 << 20;

pub const DATA_LOSS: RecordKind<DataLossState> = RecordKind::new("lost", 1);
/// Closed tenures of a partition that this node does not own.
pub(crate) const RETIRED_ACTORS: RecordKind<Vec<Actor>> = RecordKind::new("closed/", 1);

/// What this directory has ever lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DataLossState {
    #[default]
    None,
    /// Data, and perhaps votes on the next layout.
    DataAndVotes,
    /// Data. If votes were lost with it, those decisions are over.
    Data,
}

gramme_base::enums! { DataLossState { None = 0, DataAndVotes = 1, Data = 2 } }

/// Closed tenures of partitions that this node does not own.
pub(crate) type RetiredActors = BTreeMap<PartitionId, BTreeSet<Actor>>;

/// Restores the stored ones.
pub fn load_retired_actors(meta: &MetaRecords) -> Result<RetiredActors, DecodeError> {
    let all = RETIRED_ACTORS.all(meta)?;
    Ok(all.into_iter().map(|(partition, actors)| (partition, actors.into_iter().collect())).collect())
}

/// This node's role in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// An owner, old or new: it takes writes.
    Owner,
    /// A former owner: it keeps its data until the owners have all of it.
    Former,
    /// The owners have all of it: the rows are being deleted, and hidden from other nodes.
    Dropping,
}

gramme_base::enums! { Role { Owner = 1, Former = 2, Dropping = 3 } }

/// A partition's record.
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
    }
}

/// What a batch adds to a partition's record.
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
        // Each write has one. A vector of the right size becomes `Bytes` without another allocation.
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
