//! Binary encoding of IDs, members, layouts and layout deltas.
//!
//! ```text
//! layout   u32 generation | u64 version | u8 cluster version | u8 depth + 32 × splits | u8 replicas
//!          | u8 wanted replicas | members | leaving (IDs) | removed (IDs)
//!          | extension sections of the roster and the layout
//!          | 2^depth × (u64 epoch | u8 stage | owners (| new owners, during a transfer))
//! stage    1 stable, 2 write-both-read-old, 3 write-both-read-new
//! owners   u8 count | count × u16 index: members first, then removed nodes
//! ```

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use gramme_base::{ClusterVersion, Codec, DecodeError};

use crate::assignment::Assignment;
use crate::delta::{LayoutDelta, PartitionChange};
use crate::layout::PartitionEntry;
use crate::layout::{LayoutId, Roster};
use crate::{Layout, MAX_DEPTH, Member, NodeId, PartitionId, Site};

impl Codec for PartitionId {
    const MIN_SIZE: usize = 5;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.prefix.encode_to(out);
        self.depth.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        let prefix = u32::decode_from(input)?;
        let depth = u8::decode_from(input)?;
        let fits = depth <= MAX_DEPTH && prefix >> depth == 0;
        if fits { Ok(Self { prefix, depth }) } else { Err(DecodeError::Malformed) }
    }
}

gramme_base::structs! {
    Member { id: NodeId, weight: u32, zone: String; site: String => SECOND, }
    Roster { members: Vec<Member>, leaving: Vec<NodeId>, removed: Vec<NodeId>; sites: Vec<Site> => SECOND, }
    Site { name: String, replicas: u8; }
    LayoutId { generation: u32, version: u64 }
    LayoutDelta {
        layout_id: LayoutId, cluster_version: ClusterVersion, replicas: u8, wanted_replicas: u8,
        roster: Option<Roster>, changes: Vec<(u32, PartitionChange)>;
    }
}

gramme_base::enums! { PartitionChange { Start(to) = 1, Advance = 2, Cancel = 3, Split = 4 } }

/// The bit offset of the number of partition splits within the encoded layout byte that also holds the base-2
/// logarithm of the partition count.
const SPLITS_SHIFT: u8 = 5;

const STAGE_STABLE: u8 = 1;
const STAGE_WRITE_BOTH_READ_OLD: u8 = 2;
const STAGE_WRITE_BOTH_READ_NEW: u8 = 3;

/// The fields that later releases add to a layout.
struct LayoutExtensions {}

gramme_base::structs! { LayoutExtensions { ; } }

impl Codec for Layout {
    const MIN_SIZE: usize = 36;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.id.encode_to(out);
        self.cluster_version.encode_to(out);
        (self.depth | self.splits << SPLITS_SHIFT).encode_to(out);
        self.replication_factor.encode_to(out);
        self.wanted_replication_factor.encode_to(out);
        self.roster.encode_to(out);
        LayoutExtensions {}.encode_to(out);
        for PartitionEntry { epoch, entry: assignment } in &self.partitions {
            epoch.encode_to(out);
            let stage = match assignment {
                Assignment::Stable(_) => STAGE_STABLE,
                Assignment::WriteBothReadOld { .. } => STAGE_WRITE_BOTH_READ_OLD,
                Assignment::WriteBothReadNew { .. } => STAGE_WRITE_BOTH_READ_NEW,
            };
            out.push(stage);
            for set in assignment.write_sets() {
                self.encode_owners(set, out);
            }
        }
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        let layout_id = LayoutId::decode_from(input)?;
        let cluster_version = u8::decode_from(input)?;
        let depths = u8::decode_from(input)?;
        let replication_factor = u8::decode_from(input)?;
        let wanted_replication_factor = u8::decode_from(input)?;
        let depth = depths & ((1 << SPLITS_SHIFT) - 1);
        let splits = depths >> SPLITS_SHIFT;
        let roster = Roster::decode_from(input)?;
        let LayoutExtensions {} = LayoutExtensions::decode_from(input)?;
        // Each partition takes at least eleven bytes.
        if depth > MAX_DEPTH || input.len() >> depth < 11 {
            return Err(DecodeError::Malformed);
        }
        let decode_entry = |_| decode_partition_entry(&roster, input);
        let partitions = (0..1_u32 << depth).map(decode_entry).collect::<Result<_, _>>()?;
        let layout = Self {
            id: layout_id,
            cluster_version,
            depth,
            splits,
            replication_factor,
            wanted_replication_factor,
            roster,
            partitions,
        };
        layout.validate().map_err(|_| DecodeError::Malformed)
    }

    fn required_version(&self) -> ClusterVersion {
        self.roster.required_version().max(LayoutExtensions {}.required_version())
    }
}

impl Layout {
    fn encode_owners(&self, owners: &[NodeId], out: &mut Vec<u8>) {
        // A validated layout has at most 255 owners per set.
        out.push(owners.len() as u8);
        for owner in owners {
            // Every owner is a member or a removed node, and there are at most 65,535 of those.
            let members = self.members().binary_search_by_key(owner, |member| member.id);
            let removed = || self.members().len() + self.roster.removed.partition_point(|id| id < owner);
            (members.unwrap_or_else(|_| removed()) as u16).encode_to(out);
        }
    }
}

fn decode_partition_entry(roster: &Roster, input: &mut Bytes) -> Result<PartitionEntry, DecodeError> {
    let epoch = u64::decode_from(input)?;
    let owners = |input: &mut Bytes| {
        let count = u8::decode_from(input)?;
        let owner = |_| {
            let at = usize::from(u16::decode_from(input)?);
            let member = roster.members.get(at).map(|member| member.id);
            let removed = || roster.removed.get(at - roster.members.len()).copied();
            member.or_else(removed).ok_or(DecodeError::Malformed)
        };
        (0..count).map(owner).collect::<Result<Vec<_>, _>>()
    };
    let assignment = match u8::decode_from(input)? {
        STAGE_STABLE => Assignment::Stable(owners(input)?),
        STAGE_WRITE_BOTH_READ_OLD => {
            Assignment::WriteBothReadOld { from: owners(input)?, to: owners(input)? }
        }
        STAGE_WRITE_BOTH_READ_NEW => {
            Assignment::WriteBothReadNew { from: owners(input)?, to: owners(input)? }
        }
        _ => return Err(DecodeError::Malformed),
    };
    Ok(PartitionEntry { epoch, entry: assignment })
}
