//! The messages between members.

use gramme_base::Codec;
use gramme_ring::NodeId;

use crate::record::MemberRecord;

/// The maximum number of rumours in a ping or its answer.
pub(crate) const MAX_SUSPICIONS_PER_MESSAGE: usize = 8;

/// A message. Lost, late and duplicate messages do no harm, because each is complete by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// The hash of the sender's table. It is answered only if it differs.
    Root(u64),
    /// The hashes of the sender's buckets.
    Buckets(Vec<u64>),
    /// The hashes of the sender's records in some buckets, between two ids.
    Digest {
        /// The buckets, one bit for each.
        buckets: u64,
        first: NodeId,
        last: NodeId,
        /// Each node's id with the hash of its record.
        records: Vec<(NodeId, u64)>,
    },
    /// Records that the recipient lacks or has in another version, and requests for records.
    Records {
        /// Records to merge.
        records: Vec<MemberRecord>,
        /// Nodes whose records the sender requests.
        wants: Vec<NodeId>,
    },
    /// Asks whether the recipient is alive.
    Ping {
        /// The number that the answer must repeat.
        seq: u64,
        /// Nodes that are rumoured to be down.
        suspicions: Vec<NodeId>,
    },
    /// The answer to a ping.
    Ack {
        seq: u64,
        /// Nodes that are rumoured to be down.
        suspicions: Vec<NodeId>,
    },
    /// Asks the recipient to ping another node.
    PingReq {
        /// The number that the answer must repeat.
        seq: u64,
        /// The node to ping.
        target: NodeId,
    },
    /// The answer to a probe: the other node is alive.
    IndirectAck { seq: u64 },
    /// An unknown message of a later version, which is ignored.
    Unknown,
}

gramme_base::enums! {
    Message {
        Root(root) = 1,
        Buckets(hashes) = 2,
        Digest { buckets, first, last, records } = 3,
        Records { records, wants } = 4,
        Ping { seq, suspicions } = 5,
        Ack { seq, suspicions } = 6,
        PingReq { seq, target } = 7,
        IndirectAck { seq } = 8,
        Unknown = 255,
    } | Unknown
}

impl Message {
    /// The size of the encoded message in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Root(_) | Self::IndirectAck { .. } => 9,
            Self::Buckets(hashes) => 5 + 8 * hashes.len(),
            Self::Digest { records, .. } => 29 + 16 * records.len(),
            Self::Records { records, wants } => {
                9 + 8 * wants.len() + records.iter().map(|record| record.to_bytes().len()).sum::<usize>()
            }
            Self::Ping { suspicions, .. } | Self::Ack { suspicions, .. } => 13 + 8 * suspicions.len(),
            Self::PingReq { .. } => 17,
            Self::Unknown => 1,
        }
    }
}
