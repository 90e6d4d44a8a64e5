//! The messages of the gossip protocol.

use gramme_base::{Codec, NodeId};

use crate::record::MemberRecord;

/// The maximum number of suspicions piggybacked on a ping or an ack.
pub(crate) const MAX_SUSPICIONS_PER_MESSAGE: usize = 8;

/// A gossip protocol message. Each message is self-contained, so loss, delay and duplication are harmless.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// The root hash of the sender's member table. The recipient responds only if its own hash differs.
    Root(u64),
    /// A gossip message with the hash of each bucket of the sender's member table, from which the recipient
    /// finds the buckets that differ.
    Buckets(Vec<u64>),
    /// A gossip message with the hashes of the sender's member records in selected hash buckets and an ID
    /// range, used to find differing records.
    Digest {
        /// A bitmask of the selected hash buckets of the gossip member table.
        buckets: u64,
        first: NodeId,
        last: NodeId,
        /// Each node's ID and the hash of its gossip member record.
        records: Vec<(NodeId, u64)>,
    },
    /// A gossip message with member records that the recipient lacks or has in another version, and requests
    /// for records.
    Records {
        /// The gossiped member records that the recipient merges into its member table.
        records: Vec<MemberRecord>,
        /// The nodes whose member records the sender of the gossip message requests.
        wants: Vec<NodeId>,
    },
    /// A probe that checks whether the recipient is alive.
    Ping {
        /// The sequence number of a failure detector ping, which the ack must echo.
        seq: u64,
        /// Nodes that are suspected to be down.
        suspicions: Vec<NodeId>,
    },
    /// The response to a ping.
    Ack {
        seq: u64,
        /// Nodes that are suspected to be down.
        suspicions: Vec<NodeId>,
    },
    /// A request to ping another node on the sender's behalf.
    PingReq {
        /// The sequence number that the indirect ack must echo.
        seq: u64,
        /// The node that the recipient of an indirect probe request should ping on the sender's behalf.
        target: NodeId,
    },
    /// The response to a `PingReq`, confirming that the target is alive.
    IndirectAck { seq: u64 },
    /// A message from a later protocol version, which is ignored.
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
    /// Returns the size of the encoded message in bytes.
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
