//! Messages between nodes.

mod change;
mod exchange;
mod header;

use bytes::Bytes;
use gramme_object::{Key, Mutation, Replies, StoredObject};
use gramme_quorum::{GetOptions, PutError, PutOptions, Receipt, ReplicaPosition};
use gramme_ring::{NodeId, PartitionId, change::LayoutId};
use gramme_vclock::{Context, Dot};

pub use change::{
    Drain, DrainReply, GetLayout, GetProgress, GroupSize, Health, LayoutDeltas, NewLayout, PaxosMessage,
    Progress,
};
pub use exchange::{
    CompareRange, CompareRangeReply, Leaves, LeavesReply, PartitionLeaves, PartitionSeenSet, RetireActors,
    RetireActorsReply, Roots, RootsReply,
};
pub use header::{
    DiskPressure, Durability, LogPosition, Priority, RangeDigest, ReplicaStatus, ReplyHeader, RequestHeader,
};

use crate::message::{message_enum, messages};

messages! {
    /// Asks a replica for its versions of a key.
    pub struct Read {
        pub header: RequestHeader,
        pub key: Key,
        /// Size in bytes above which a value may be left out. 0 for never.
        pub omit_above_bytes: u32,
        /// Additional questions of the reader. Usually none.
        pub extras: Option<Box<ReadExtras>>,
    }

    /// A reader's questions beyond the object that a replica holds.
    pub struct ReadExtras {
        /// Dots whose fate the reader needs to know.
        pub dots: Vec<Dot>,
        /// The context of the client's session. The reply says which part of it the replica has seen.
        pub session: Context,
        /// If set, the key is a prefix within a group, and the reader wants the rows that begin with it.
        pub key_range: Option<KeyRange>,
    }

    /// Keys of a group that follow each other.
    pub struct KeyRange {
        /// Only keys that come after this one.
        pub after: Option<Key>,
        /// Whether the greatest key comes first.
        pub is_reversed: bool,
        /// The most keys.
        pub limit: u32,
    }

    /// A replica's rows of a [`KeyRange`], tombstones included.
    #[derive(Default)]
    pub struct RangeRows {
        /// Keys and stored objects. An object is empty if it is not durable yet, or very large. A fallback may have a key twice.
        pub rows: Vec<(Key, Bytes)>,
        /// The key up to which these are all. `None` if there are no more.
        pub through: Option<Key>,
    }

    /// Answers [`Read`].
    pub struct ReadReply {
        pub header: ReplyHeader,
        /// The replica's versions.
        pub object: StoredObject,
        /// The answer to `asked`.
        pub extras: Option<Box<ReadReplyExtras>>,
    }

    /// A replica's answers beyond its object.
    #[derive(Default)]
    pub struct ReadReplyExtras {
        /// The dots in question that it has seen, and does not hold live.
        pub superseded: Vec<Dot>,
        /// The part of the session that it has merged or overwritten.
        pub seen: Context,
        /// Versions that it sent without their values.
        pub omitted: Vec<Dot>,
        pub range_rows: RangeRows,
    }

    /// A new version for a replica, with what it replaces.
    pub struct Write {
        pub header: RequestHeader,
        pub key: Key,
        /// The seat that the recipient takes.
        pub position: ReplicaPosition,
        /// When to acknowledge.
        pub durability: Durability,
        /// The new version's dot.
        pub dot: Dot,
        /// The state to merge, as a stored object: the version with what it replaces, and perhaps its siblings.
        pub object: Bytes,
    }

    /// A whole state that a replica lacks: read repair.
    pub struct Repair {
        pub header: RequestHeader,
        pub key: Key,
        /// The seat that the recipient takes.
        pub position: ReplicaPosition,
        /// The state to merge, as a stored object.
        pub object: Bytes,
    }

    /// Answers [`Write`] and [`Repair`].
    pub struct WriteReply {
        pub header: ReplyHeader,
        /// The seat that the write was for.
        pub position: ReplicaPosition,
        /// Versions in the message that the replica has seen and does not hold: they were replaced.
        pub superseded: Vec<Dot>,
        /// Their replacements, as a stored object. Empty if those were forgotten.
        pub object: Bytes,
    }

    /// A put as its coordinator needs it.
    pub struct Put {
        pub key: Key,
        pub mutation: Mutation,
        pub options: PutOptions,
        /// How the present value is read, if the mutation depends on it.
        pub read_options: GetOptions,
    }

    /// Forwards a put to an owner, which coordinates it.
    pub struct Forward {
        pub header: RequestHeader,
        /// The origin of the put: a node, or a client's own random id. It identifies the put together with the next two
        /// fields. A duplicate gets the first one's answer.
        pub origin: u64,
        /// The node's start in which it began.
        pub boot: u64,
        /// Its number in that start.
        pub request: u64,
        pub put: Put,
    }

    /// A put that was acknowledged.
    #[derive(Default)]
    pub struct ForwardResult {
        /// The writer's context with its own write. With `return_body`, the context of the returned object.
        pub context: Context,
        /// The acknowledgements known by then.
        pub receipt: Receipt,
        /// With `return_body`, the stored object.
        pub object: Option<Bytes>,
        /// The new version's dot. `None` if commands have left the key as it was.
        pub dot: Option<Dot>,
        pub replies: Replies,
    }

    /// Answers [`Forward`].
    pub struct ForwardReply {
        /// What the owner knows of the partition.
        pub header: ReplyHeader,
        pub outcome: Result<ForwardResult, PutError>,
    }

    /// A node's state, sent regularly, and at once on a new connection.
    pub struct Heartbeat {
        /// The oldest version that the sender understands, and the one that it writes.
        pub versions: (u8, u8),
        /// The present start of the node: a time, later than that of any earlier start.
        pub boot: u64,
        /// The `boot` that the process started with. Of two processes of one node, the older has the smaller one.
        pub first_boot: u64,
        /// Its clock: microseconds since 1970.
        pub wall_clock_us: u64,
        pub layout: LayoutId,
        /// A digest of the layout, which differs for two layouts of one rank.
        pub layout_digest: u64,
        /// A digest of its bucket properties.
        pub properties: u64,
        pub keys: u64,
        /// Bytes of its stored objects.
        pub bytes: u64,
        /// What its disk has room for.
        pub disk_pressure: DiskPressure,
        /// The starts of its directory, the present one last. Empty until that one is stored.
        pub timelines: Vec<Timeline>,
        /// How far its directory has come.
        pub log_position: LogPosition,
        /// Its record of the recipient.
        pub recipient_position: Option<SignedPosition>,
        /// The last start of the recipient that the sender knows. 0 for none. If that is the present one, this hello answers
        /// the hellos of that start.
        pub acked_boot: u64,
        /// How often this start has lost data.
        pub data_loss_count: u64,
        /// The recipient's last `data_loss_count` that the sender knows. Only a hello with the present number is valid for the time
        /// after the loss.
        pub acked_data_loss_count: u64,
        /// Whether all of its partitions count: none is amnesiac or unproven.
        pub is_quorum_eligible: bool,
        /// The partitions that do not count. Empty if there are many.
        pub ineligible: Vec<PartitionId>,
        /// Targets of its hints that may predate the recipient's present start.
        pub hint_targets: Vec<NodeId>,
        /// How far its hints have been delivered.
        pub handoff_watermark: HandoffWatermark,
        /// When an operator last paused or resumed copying to new owners, and whether it is paused. The later order counts.
        pub transfer_pause: (u64, bool),
        /// Whether it may have lost a vote with its data, and takes no part in the decision on the next layout.
        pub lost_acceptor_state: bool,
        /// Whether it has not voted on the next layout yet.
        pub has_not_voted: bool,
        /// Whether the recipient had lost its votes already when the sender forced its layout.
        pub waives_lost_votes: bool,
    }

    /// How far a node has delivered its hints. Times are milliseconds since 1970.
    #[derive(Default)]
    pub struct HandoffWatermark {
        /// All hints from before this time have been delivered, except for the nodes in `but`.
        pub until_ms: u64,
        /// Nodes with undelivered hints, each with the time up to which its hints are delivered.
        pub exceptions: Vec<(NodeId, u64)>,
    }

    /// One start of a directory: a random name, and the position in the log where the next one began. The last start has no
    /// end yet.
    pub struct Timeline {
        pub id: u64,
        /// The last position that belongs to it. `u64::MAX` while it runs.
        pub end: u64,
    }

    /// A node's record of how far another one's directory had come.
    pub struct SignedPosition {
        /// The last point that the node has sent.
        pub log_position: LogPosition,
        /// The start's number, which is a time. Tenures of later starts must begin later.
        pub boot: u64,
        /// A keyed digest that tells a damaged standing from a valid one.
        pub mac: u64,
    }

    /// Records of bucket properties.
    pub struct Properties {
        /// The records, as they are stored.
        pub records: Vec<Bytes>,
    }

    /// Answers [`Properties`]: the versions of those records that the node now has on its disk.
    pub struct PropertiesReply {
        pub versions: Vec<PropertiesVersion>,
    }

    /// A version of a bucket's or a type's properties.
    pub struct PropertiesVersion {
        /// The bucket or type, encoded.
        pub scope: Bytes,
        pub version: u64,
        /// A random number, drawn by the author. Of two records of one version the one with the greater number counts.
        pub tiebreaker: u64,
    }

    /// Asks an owner for a page of a partition's keys.
    pub struct ListKeys {
        /// Also names the partition.
        pub header: RequestHeader,
        /// Only keys of this bucket type.
        pub bucket_type: String,
        /// Only keys of this bucket.
        pub bucket: Option<Bytes>,
        /// Only keys from this hash on.
        pub first: u64,
        /// Only keys that are placed after this one.
        pub after: Option<Key>,
    }

    /// Answers [`ListKeys`].
    pub struct ListKeysReply {
        pub header: ReplyHeader,
        /// Keys that have a value.
        pub keys: Vec<Key>,
        /// The key after which the next page begins. `None` after the last page.
        pub next: Option<Key>,
    }

    /// Tells a node that another process used its identity, perhaps from a copied directory, and was turned away.
    pub struct DuplicateIdentity {
        /// The `boot` of the other process, if it sent one.
        pub boot: Option<u64>,
    }

    /// A hint, delivered by the fallback that has kept it.
    pub struct Hint {
        pub header: RequestHeader,
        pub key: Key,
        /// The state to merge, as a stored object.
        pub object: Bytes,
    }

    /// Answers [`Hint`]. Done means that the object will survive a loss of power, whether or not the replica's copy counts.
    pub struct HintReply {
        pub header: ReplyHeader,
    }

    /// Gossip between members, about the cluster and each other. It is no request: an answer is another gossip message.
    pub struct Gossip {
        pub message: gramme_gossip::Message,
    }

    /// Answers a request that the node does not know, because it runs an earlier version.
    pub struct Unsupported {
        /// The number of the unknown request.
        pub method: u16,
    }
}

impl KeyRange {
    /// The order in which keys come.
    #[must_use]
    pub fn order(&self, one: &Key, other: &Key) -> std::cmp::Ordering {
        if self.is_reversed { other.cmp(one) } else { one.cmp(other) }
    }
}

message_enum! {
    /// Any message between nodes.
    pub enum PeerMessage {
        Heartbeat(Box<Heartbeat>) = 1,
        Read(Read) = 2,
        ReadReply(ReadReply) = 3,
        Write(Write) = 4,
        WriteReply(WriteReply) = 5,
        Repair(Repair) = 6,
        Forward(Box<Forward>) = 7,
        ForwardReply(Box<ForwardReply>) = 8,
        Properties(Properties) = 9,
        PropertiesReply(PropertiesReply) = 10,
        Unsupported(Unsupported) = 11,
        ListKeys(ListKeys) = 12,
        ListKeysReply(ListKeysReply) = 13,
        DuplicateIdentity(DuplicateIdentity) = 14,
        Gossip(Gossip) = 15,
        Hint(Hint) = 16,
        HintReply(HintReply) = 17,
        Roots(Roots) = 18,
        RootsReply(RootsReply) = 19,
        Leaves(Leaves) = 20,
        LeavesReply(LeavesReply) = 21,
        CompareRange(CompareRange) = 22,
        CompareRangeReply(CompareRangeReply) = 23,
        RetireActors(RetireActors) = 24,
        RetireActorsReply(RetireActorsReply) = 25,
        GetLayout(GetLayout) = 26,
        NewLayout(Box<NewLayout>) = 27,
        Paxos(PaxosMessage) = 28,
        GetProgress(GetProgress) = 29,
        Progress(Progress) = 30,
        Drain(Drain) = 31,
        DrainReply(DrainReply) = 32,
        LayoutDeltas(LayoutDeltas) = 33,
    }
}

impl PeerMessage {
    /// The header, if this is a request to a replica.
    #[must_use]
    pub const fn request_header(&self) -> Option<&RequestHeader> {
        match self {
            Self::Forward(forward) => Some(&forward.header),
            Self::Read(Read { header, .. })
            | Self::Write(Write { header, .. })
            | Self::Repair(Repair { header, .. })
            | Self::ListKeys(ListKeys { header, .. })
            | Self::Hint(Hint { header, .. })
            | Self::CompareRange(CompareRange { header, .. })
            | Self::RetireActors(RetireActors { header, .. })
            | Self::Drain(Drain { header, .. }) => Some(header),
            _ => None,
        }
    }

    /// The header, if this is a replica's reply.
    #[must_use]
    pub const fn reply_header(&self) -> Option<&ReplyHeader> {
        match self {
            Self::ForwardReply(reply_header) => Some(&reply_header.header),
            Self::ReadReply(ReadReply { header, .. })
            | Self::WriteReply(WriteReply { header, .. })
            | Self::ListKeysReply(ListKeysReply { header, .. })
            | Self::HintReply(HintReply { header, .. })
            | Self::CompareRangeReply(CompareRangeReply { header, .. })
            | Self::RetireActorsReply(RetireActorsReply { header, .. })
            | Self::DrainReply(DrainReply { header, .. }) => Some(header),
            _ => None,
        }
    }

    /// The message's priority. Background messages are sent over a connection of their own.
    #[must_use]
    pub const fn priority(&self) -> Priority {
        match self {
            Self::Repair(_)
            | Self::Hint(_)
            | Self::Roots(_)
            | Self::RootsReply(_)
            | Self::Leaves(_)
            | Self::LeavesReply(_)
            | Self::CompareRange(_)
            | Self::CompareRangeReply(_)
            | Self::RetireActors(_)
            | Self::RetireActorsReply(_)
            | Self::GetProgress(_)
            | Self::Progress(_)
            | Self::Drain(_)
            | Self::DrainReply(_) => Priority::Background,
            _ => Priority::Foreground,
        }
    }

    /// Whether it answers a request, so that it may be dropped with it.
    #[must_use]
    pub const fn is_reply(&self) -> bool {
        matches!(
            self,
            Self::ReadReply(_)
                | Self::WriteReply(_)
                | Self::ForwardReply(_)
                | Self::PropertiesReply(_)
                | Self::Unsupported(_)
                | Self::ListKeysReply(_)
                | Self::HintReply(_)
                | Self::RootsReply(_)
                | Self::LeavesReply(_)
                | Self::CompareRangeReply(_)
                | Self::RetireActorsReply(_)
                | Self::Progress(_)
                | Self::DrainReply(_)
        )
    }
}
