//! Messages between nodes.

mod change;
mod coordination;
mod exchange;
mod header;
mod index;
mod latency;
mod lock;
mod pubsub;
mod read_reply;
mod site;
mod strict;

use bytes::Bytes;
use gramme_base::ClusterVersion;
use gramme_object::{
    CopyView, Excerpt, Flow, Key, MessageObject, MessageView, Mutation, Projection, Rank, Replies, Timestamp,
    UnpreparedObject,
};
use gramme_quorum::{GetOptions, PutError, PutOptions, Receipt, ReplicaPosition};
use gramme_ring::{NodeId, PartitionId, change::LayoutId};
use gramme_vclock::{Context, Dot};

pub use change::{
    CollectionSize, Drain, DrainReply, GetLayout, GetProgress, GroupSize, Health, LayoutDeltas, NewLayout,
    PaxosMessage, PendingRepair, Progress, Receiving, Traffic,
};
pub use coordination::{Claim, Coordination, CoordinationState, CoordinationVersion, Phase};
pub use exchange::{
    CatchingUp, CompareRange, CompareRangeReply, ComparedKey, Leaves, LeavesReply, PartitionLeaves,
    PartitionSeenSet, RetireActors, RetireActorsReply, Roots, RootsReply,
};
pub use header::{
    DiskPressure, Durability, LogPosition, Priority, RangeDigest, ReplicaStatus, ReplyHeader, RequestHeader,
};
pub use index::{BuildState, IndexProgress, IndexSize, ScanIndex, ScanIndexReply};
pub use latency::{Degradation, LatencyReport, Probe, SlowLink};
pub use lock::{
    Lock, LockAction, LockId, LockMode, LockOutcome, LockReply, LockTicket, LockedKey, LockedStep, PutOrder,
};
pub use pubsub::{
    AckStatus, ChannelMessage, CountSubscribers, CountSubscribersReply, Fragment, Position, Publish,
    StreamAck, StreamEvent, SubscriptionFilter, SubscriptionKind,
};
pub use read_reply::{ReadReply, ReadReplyDecoder};
pub use site::SiteReport;
pub use strict::{PartitionBallots, StrictReply, StrictRequest};

use crate::message::{message_enum, messages};

messages! {
    /// A request for a replica's versions of a key.
    pub struct Read {
        pub header: RequestHeader,
        pub key: Key,
        /// The size in bytes above which the replica may omit a value. 0 means that values are never omitted.
        pub omit_above_bytes: u32,
        /// The optional extra queries of a replica read: whether given versions are superseded, which session
        /// writes the replica has seen, and a key range. Usually `None`.
        pub extras: Option<Box<ReadExtras>>,
    }

    /// The optional extra queries of a replica read: whether given versions are superseded, which session
    /// writes the replica has seen, and a key range.
    #[derive(Default)]
    pub struct ReadExtras {
        /// The dots of the versions that the replica being read should check for having been superseded.
        pub dots: Vec<Dot>,
        /// The causal context of the client's session. The reply reports which part of it the replica has
        /// seen.
        pub session: Context,
        /// If set, the request's key is a prefix within a key group, and the replica returns the rows in this
        /// range that start with the prefix.
        pub key_range: Option<KeyRange>,
        /// The versions that the reader knows, if it is fetching values. The reply must then contain the values of `dots`
        /// and of all unknown versions, regardless of their size.
        pub known: Option<Context>,
        /// The merged replies of several replicas, without the layers that the recipient has. If set, the excerpt must
        /// describe their merge with the recipient's versions. Nothing is stored.
        pub merged: Option<MessageObject>,
        /// The part of a collection that the client needs. The replica may send an excerpt in place of its large
        /// values, even if `omit_above_bytes` is 0.
        pub projection: Option<Projection>,
        ;
        /// Whether the sender takes the recipient for the key's coordinator, which may reply with [`ReplicaStatus::Busy`].
        pub is_ordered: bool => SECOND,
    }

    /// A request for the digests of the Merkle leaves that contain some keys, with which a coordinator confirms that its
    /// own replica is current.
    pub struct ReadDigests {
        /// The ID of the sender's layout. A recipient with another layout reports no digests.
        pub layout: LayoutId,
        /// The number of hashes of the original request that other shards of the recipient have answered.
        pub offset: u32,
        /// The hashes of the keys, in ascending order.
        pub hashes: Vec<u64>,
        ;
        /// For each hash, the key if the sender takes the recipient for its coordinator. It may be shorter than `hashes`.
        pub ordered_keys: Vec<Option<Key>> => SECOND,
        /// For each hash, the key if its state must be durable. It may be shorter than `hashes`.
        pub durable_keys: Vec<Option<Key>> => SECOND,
    }

    /// One shard's reply to [`ReadDigests`].
    pub struct ReadDigestsReply {
        /// The index of the first hash that this reply answers.
        pub offset: u32,
        /// The digest of each leaf, or `None` if the sender's replica does not count toward quorums, or the key is
        /// [busy](ReplicaStatus::Busy), or not as durable as requested.
        pub digests: Vec<Option<u128>>,
    }

    /// The start, direction and limit of a range query within a key group.
    pub struct KeyRange {
        /// The key after which the range starts, in iteration order.
        pub after: Option<Key>,
        /// Whether keys are returned in descending order.
        pub is_reversed: bool,
        /// The maximum number of keys to return.
        pub limit: u32,
    }

    /// A replica's rows for a [`KeyRange`], including tombstones.
    #[derive(Default)]
    pub struct RangeRows {
        /// The keys and their stored objects.
        ///
        /// An object is empty if it is not durable yet or is very large. A fallback may return a key twice.
        pub rows: Vec<(Key, MessageObject)>,
        /// The key up to which a replica's rows for a range query are complete, or `None` if there are no
        /// further rows.
        pub through: Option<Key>,
    }

    /// The optional parts of a replica's read reply, in addition to the object.
    #[derive(Default)]
    pub struct ReadReplyExtras {
        /// The dots from the read request whose versions the replica has seen but no longer holds as live
        /// versions.
        pub superseded: Vec<Dot>,
        /// The part of the client session's causal context whose writes the replica has already merged or
        /// overwritten.
        pub seen: Context,
        /// The versions whose values the replica omitted from the reply.
        pub omitted: Vec<Dot>,
        pub range_rows: RangeRows,
        /// The part of the collection that the read's projection selects, taken from the versions in this reply and in
        /// [`ReadExtras::merged`].
        pub excerpt: Option<Excerpt>,
        ;
        /// In the reply to an ordered read, a time for which the key has not changed, in microseconds.
        pub unchanged_us: u64 => SECOND,
    }

    /// The hash of a watched key or key group.
    ///
    /// A coordinator sends it as [`PeerMessage::Watch`] before each read of a watch. The replica sends it back as
    /// [`PeerMessage::Changed`] once a row with that hash has changed. Neither message has a reply, and both may be
    /// lost.
    pub struct WatchedHash {
        pub hash: u64,
    }

    /// A request that a replica store a new version of a key, with the context of the versions that it
    /// supersedes.
    pub struct Write {
        pub header: RequestHeader,
        pub key: Key,
        /// The slot among the key's replicas that the recipient fills for this write, given as a replica set
        /// and an index in it.
        pub position: ReplicaPosition,
        /// The durability level that the write must reach before it is acknowledged.
        pub durability: Durability,
        /// The dot of the new version.
        pub dot: Dot,
        /// The state to merge: the new version, the context that it supersedes,
        /// and possibly its siblings.
        pub object: MessageObject,
        ;
        /// If set, `object` is an [edit](gramme_object::OutgoingObject::edit) of the value of this version.
        pub edited: Option<Dot> => SECOND,
    }

    /// A read repair request, which sends a key's state to a stale replica.
    pub struct Repair {
        pub header: RequestHeader,
        pub key: Key,
        /// The slot among the key's replicas that the recipient fills for this repair, given as a replica set
        /// and an index in it.
        pub position: ReplicaPosition,
        /// The state to merge.
        pub object: MessageObject,
    }

    /// The reply to [`Write`] and [`Repair`].
    pub struct WriteReply {
        pub header: ReplyHeader,
        /// The slot among the key's replicas (replica set and index) that the write filled, echoed from the
        /// request.
        pub position: ReplicaPosition,
        /// The versions in the request that the replica has already seen superseded.
        pub superseded: Vec<Dot>,
        /// The replica's versions that superseded the written ones. Empty if
        /// those were garbage-collected. The layers that the sender of the request has are withheld.
        pub object: MessageObject,
        /// The withheld layers that the replica lacks, if the status is [`ReplicaStatus::MissingLayers`].
        pub missing_layers: Vec<Dot>,
    }

    /// The key, mutation and options that a coordinator needs to execute a put.
    pub struct Put {
        pub key: Key,
        pub mutation: Mutation,
        pub options: PutOptions,
        /// The options for reading the current value, if the mutation depends on it.
        pub read_options: GetOptions,
        ;
        pub order: PutOrder => SECOND,
        /// The latest timestamp that the write may get. Its sender can then repeat it elsewhere with a later one.
        pub timestamp_limit: Option<Timestamp> => SECOND,
    }

    /// A request that forwards a put to an owner of the key, which then coordinates it.
    pub struct Forward {
        pub header: RequestHeader,
        /// The ID of the node that received the put from the client. The put belongs to that node's zone.
        ///
        /// Together with `boot` and `request`, it identifies the put. A duplicate request receives the reply
        /// to the original.
        pub origin: u64,
        /// The boot timestamp that identifies the incarnation of the originating node in which the forwarded
        /// put started.
        pub boot: u64,
        /// The forwarded put's request number, which is unique within one incarnation of the node where the
        /// put originated.
        pub request: u64,
        /// The sender's hybrid logical clock for the key. The write gets a later timestamp.
        pub timestamp: Timestamp,
        /// The owner that is to coordinate the put. Any other recipient relays the put to it.
        pub owner: NodeId,
        /// The owners that cannot coordinate the put, so that the recipient must not defer to them.
        pub skipped: Vec<NodeId>,
        pub put: Put,
        ;
        /// The digest of the key's Merkle leaf at the sender, if its replica counts toward quorums, and the key is durable there.
        /// It can take the place of the put's read.
        pub leaf_digest: Option<u128> => SECOND,
    }

    /// The result of an acknowledged put, before the node that serves the client signs its context.
    #[derive(Default)]
    pub struct PutOutput {
        /// The writer's causal context, including this write. If `return_body` was set, the context of the
        /// returned object.
        pub context: Context,
        /// The replica acknowledgments received by the time of the reply.
        pub receipt: Receipt,
        /// The key as a reader sees it after the put, if `return_body` was set.
        pub object: Option<MessageView>,
        /// The dot of the version that the put created, or `None` if its CRDT commands left the key
        /// unchanged.
        pub dot: Option<Dot>,
        pub replies: Replies,
        /// The fencing token of a strict key after the put, if the key has a version.
        pub token: Option<Rank>,
        ;
        /// The result of [`LockedStep::Read`].
        pub copy: Option<Box<CopyView>> => SECOND,
        /// The effect of all commands that have run on a private copy.
        pub flow: Flow => SECOND,
    }

    /// The reply to [`Forward`].
    pub struct ForwardReply {
        /// The reply header with the status and partition state reported by the owner that coordinated the
        /// forwarded put.
        pub header: ReplyHeader,
        /// The coordinator's hybrid logical clock for the key, which is at least the timestamp of the write.
        pub timestamp: Timestamp,
        pub outcome: Result<PutOutput, PutError>,
    }

    /// A node's status, sent to peers periodically and immediately on a new connection.
    pub struct Heartbeat {
        /// The highest cluster version that the sender supports.
        pub supported_version: ClusterVersion,
        /// The cluster version of the sender's layout. A recipient that does not support it may be unable to
        /// decode the layout itself.
        pub cluster_version: ClusterVersion,
        /// The boot timestamp that identifies the current incarnation of the heartbeat's sender. It is later
        /// than that of every earlier run.
        pub boot: u64,
        /// The ID of the sender's process: its first boot timestamp, plus a random offset of up to about a second.
        /// If a running node's directory is copied, the process of the copy therefore has a larger ID.
        pub process: u64,
        /// The sender's wall clock, as Unix time in microseconds.
        pub wall_clock_us: u64,
        /// The sender's monotonic clock, in microseconds.
        pub monotonic_us: u64,
        /// The echo of the recipient's latest heartbeat, if the sender has received one.
        pub echo: Option<ClockEcho>,
        pub layout: LayoutId,
        /// A digest of the sender's layout, which distinguishes two layouts that have the same layout ID.
        pub layout_digest: u64,
        /// A digest of the sender's bucket properties.
        pub properties: u64,
        pub keys: u64,
        /// The total size of the sender's stored objects, in bytes.
        pub bytes: u64,
        /// The sender's disk pressure.
        pub disk_pressure: DiskPressure,
        /// The timelines of the sender's data directory, one per node start with the log position at which it
        /// ended, the current one last. Empty until the current timeline is persisted.
        pub timelines: Vec<Timeline>,
        /// The current log position of the sender's data directory.
        pub log_position: LogPosition,
        /// The recipient's last log position that the sender has recorded, for rollback detection.
        pub recipient_position: Option<SignedPosition>,
        /// The recipient's latest boot timestamp that the sender has received, echoed as an acknowledgment,
        /// or 0 if there is none.
        ///
        /// If it matches the recipient's current run, this heartbeat acknowledges the heartbeats of that run.
        pub acked_boot: u64,
        /// The number of times that the sender has lost data in its current run.
        pub data_loss_count: u64,
        /// The recipient's latest `data_loss_count` that the sender has received.
        ///
        /// After a data loss, the recipient can rely only on heartbeats that carry the current count.
        pub acked_data_loss_count: u64,
        /// Whether all of the sender's replicas may count toward quorums, because none is recovering lost
        /// data or awaiting confirmation that it was not rolled back.
        pub is_quorum_eligible: bool,
        /// The partitions whose replicas on the sender may not count toward quorums, because they are
        /// recovering or may have been rolled back. Empty if there are too many to list.
        pub ineligible: Vec<PartitionId>,
        /// The nodes for which the sender holds hints that may have been stored before the recipient's
        /// current incarnation started.
        pub hint_targets: Vec<NodeId>,
        /// The sender's progress in delivering hints.
        pub handoff_watermark: HandoffWatermark,
        /// The time at which an operator last paused or resumed partition transfers, and whether they are
        /// paused. The latest timestamp wins.
        pub transfer_pause: (u64, bool),
        /// Whether the sender may have lost its Paxos acceptor state with its data, and therefore abstains
        /// from voting on the next layout.
        pub lost_acceptor_state: bool,
        /// Whether the sender has not yet voted on the next layout.
        pub has_not_voted: bool,
        /// Whether the sender's forced (unsafe) layout recovery overrides the recipient's lost Paxos votes,
        /// because the recipient had already lost its acceptor state by then.
        pub waives_lost_votes: bool,
        /// The sender's measurements of its disk and links, or `None` if it has just started.
        pub latencies: Option<LatencyReport>,
    }

    /// The part of a [`Heartbeat`] that refers to the monotonic clock of its recipient.
    pub struct ClockEcho {
        /// The recipient's [process](Heartbeat::process). Each process has its own monotonic clock.
        pub process: u64,
        /// The earliest time at which the heartbeat may have been sent, in microseconds: the recipient's latest
        /// `monotonic_us`, plus the time since the sender received it.
        pub not_before_us: u64,
        /// A time in microseconds, or 0 if there is none. The sender has delivered to their owners all writes that it
        /// held at that time, as hints or as a former owner.
        pub handoff_confirmed_us: u64,
    }

    /// The time up to which a node has delivered its hints. Times are Unix time in milliseconds.
    #[derive(Default)]
    pub struct HandoffWatermark {
        /// The time before which all hints have been delivered, except those for the nodes in `exceptions`.
        pub until_ms: u64,
        /// Nodes with undelivered hints, each with the time up to which its hints are delivered.
        pub exceptions: Vec<(NodeId, u64)>,
    }

    /// A message that replicates bucket property records to a peer.
    pub struct Properties {
        /// The bucket property records to replicate, in their storage encoding.
        pub records: Vec<Bytes>,
    }

    /// A node's acknowledgment of replicated bucket property records, with the versions of those records that
    /// it has now persisted.
    pub struct PropertiesReply {
        pub versions: Vec<PropertiesVersion>,
    }

    /// The version of the properties of a bucket or bucket type.
    pub struct PropertiesVersion {
        /// The encoded bucket or bucket type.
        pub scope: Bytes,
        pub version: u64,
        /// A random number chosen by the author of a bucket properties record, which breaks ties between
        /// versions. If two records have the same version, the greater number wins.
        pub tiebreaker: u64,
    }

    /// A request for one page of a bucket's rows in a range of hashes, from all partitions that the recipient
    /// owns.
    pub struct ListKeys {
        /// The request header for the partition that contains the hash `first`.
        pub header: RequestHeader,
        /// The ID of the sender's layout. The request is stale if a partition in the range has changed since.
        pub layout: LayoutId,
        /// The bucket type whose keys are listed.
        pub bucket_type: String,
        /// If set, restricts the listing to this bucket.
        pub bucket: Option<Bytes>,
        /// The smallest key hash to list.
        pub first: u64,
        /// The largest key hash to list.
        pub last: u64,
        /// If set, resumes the listing after this key, whose hash is `first`.
        pub after: Option<Key>,
        /// The maximum number of rows to read, including those of other buckets.
        pub limit: u32,
        ;
        pub step: ListStep => SECOND,
    }

    /// A replica's summary of one row for a key listing.
    pub struct ListedRow {
        pub key: Key,
        /// The digest of the row's versions or, after a [`ListStep`] that says so, of its Merkle leaf. It is `None` if the key
        /// must be read, as when the row is corrupt or not durable yet.
        pub digest: Option<u128>,
        /// Whether the row has a value that is neither deleted nor expired.
        pub has_value: bool,
    }

    /// The reply to [`ListKeys`].
    pub struct ListKeysReply {
        /// The reply header, whose epoch is the ID of the replica's layout.
        pub header: ReplyHeader,
        /// The rows that have versions, including deleted and expired keys.
        pub rows: Vec<ListedRow>,
        /// The owned partitions for which this reply does not count toward a quorum, in ascending order, each
        /// with the reason.
        pub unavailable: Vec<(PartitionId, ReplicaStatus)>,
        /// The hash up to which the rows are complete.
        pub through: u64,
        /// If set, the rows with the hash `through` are complete only up to this key.
        pub last_key: Option<Key>,
        ;
        /// The partitions whose rows are those of the draft, in ascending order, each with its Merkle root.
        pub roots: Vec<(PartitionId, u128)> => SECOND,
    }

    /// A notification that another process used the recipient's node identity and was rejected. That process
    /// may run on a copied data directory.
    pub struct DuplicateIdentity {
        /// The ID of the other process that used the recipient's node identity, if it sent one.
        pub process: Option<u64>,
    }

    /// A hinted handoff request, in which a fallback delivers a stored hint to the key's owner.
    pub struct Hint {
        pub header: RequestHeader,
        pub key: Key,
        /// The state to merge.
        pub object: MessageObject,
    }

    /// The reply to [`Hint`].
    ///
    /// A `Done` status means that the object will survive a power loss, whether or not the replica is
    /// quorum-eligible.
    pub struct HintReply {
        pub header: ReplyHeader,
        /// The withheld layers that the replica lacks, if the status is [`ReplicaStatus::MissingLayers`].
        pub missing_layers: Vec<Dot>,
    }

    /// A membership gossip message. It has no reply; any response is another gossip message.
    pub struct Gossip {
        pub message: gramme_gossip::Message,
    }

    /// The reply to a request that the node does not support because it runs an earlier version. Nothing was
    /// changed.
    pub struct Unsupported {
        /// The method number of the unsupported request.
        pub method: u16,
    }
}

/// One period in a data directory's history, from one node start to the next, with a random ID and its
/// last commit log position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timeline {
    pub id: u64,
    /// The last commit log position in this timeline, or `u64::MAX` for the current one.
    pub end: u64,
}

gramme_base::structs! { Timeline { id: u64, end: u64 } }

/// The part that a [`ListKeys`] request plays in a page of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListStep {
    /// The replica reads the objects, and reports the digest of each.
    #[default]
    Objects,
    /// The replica writes the page's *draft* from its key directory. Each row has the digest of its Merkle leaf.
    Draft,
    /// The replica compares the draft's Merkle roots, which are in ascending order, with its own. It lists only the other
    /// partitions. Each row has the digest of its Merkle leaf.
    Confirm(Vec<(PartitionId, u128)>),
}

gramme_base::enums! { ListStep { Objects = 0, Draft = 1, Confirm(roots) = 2 } }

/// A node's authenticated record of a peer's last known log position, used for rollback detection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignedPosition {
    /// The last log position that the peer sent.
    pub log_position: LogPosition,
    /// The boot timestamp of the peer's incarnation whose commit log position this record holds. Actor
    /// epochs of later runs must start after it.
    pub boot: u64,
    /// A MAC that distinguishes a corrupt record of a peer's log position from a valid one.
    pub mac: u64,
}

gramme_base::structs! { SignedPosition { log_position: LogPosition, boot: u64, mac: u64 } }

impl Put {
    /// Creates a put without a lock.
    #[must_use]
    pub const fn new(key: Key, mutation: Mutation, options: PutOptions, read_options: GetOptions) -> Self {
        Self { key, mutation, options, read_options, order: PutOrder::Queued, timestamp_limit: None }
    }
}

impl KeyRange {
    /// Compares two keys in the iteration order of this range.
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
        Progress(Box<Progress>) = 30,
        Drain(Drain) = 31,
        DrainReply(DrainReply) = 32,
        LayoutDeltas(LayoutDeltas) = 33,
        Watch(WatchedHash) = 40,
        Changed(WatchedHash) = 41,
        Strict(Box<StrictRequest>) = 34,
        StrictReply(Box<StrictReply>) = 35,
        Publish(Publish) = 36,
        CountSubscribers(CountSubscribers) = 37,
        CountSubscribersReply(CountSubscribersReply) = 38,
        Coordination(Box<Coordination>) = 39,
        ReadDigests(ReadDigests) = 42,
        ReadDigestsReply(ReadDigestsReply) = 43,
        ScanIndex(ScanIndex) = 44,
        ScanIndexReply(ScanIndexReply) = 45,
        Probe(Probe) = 46,
        CatchingUp(CatchingUp) = 47,
        Lock(Lock) = 48,
        LockReply(LockReply) = 49,
        SiteReport(SiteReport) = 50,
    }
}

/// The attributes that determine how a message is sent and dispatched.
struct Attributes<'a> {
    class: TrafficClass,
    role: Role<'a>,
}

enum TrafficClass {
    Control,
    Foreground,
    Background,
    PubSub,
}

enum Role<'a> {
    /// A request without a header, or a notification.
    Request,
    /// A reply without a header.
    Reply,
    ReplicaRequest(&'a RequestHeader),
    ReplicaReply(&'a ReplyHeader),
}

impl PeerMessage {
    // Inlining lets each accessor compute only the attribute that it returns.
    #[inline(always)]
    const fn attributes(&self) -> Attributes<'_> {
        use Role::{ReplicaReply, ReplicaRequest, Reply, Request};
        use TrafficClass::{Background, Control, Foreground, PubSub};

        let (class, role) = match self {
            Self::Heartbeat(_)
            | Self::DuplicateIdentity(_)
            | Self::Gossip(_)
            | Self::Coordination(_)
            | Self::SiteReport(_) => (Control, Request),
            Self::GetLayout(_)
            | Self::NewLayout(_)
            | Self::LayoutDeltas(_)
            | Self::Paxos(_)
            | Self::CatchingUp(_)
            | Self::GetProgress(_) => (Control, Request),
            Self::Progress(_) => (Control, Reply),
            Self::Read(request) => (Foreground, ReplicaRequest(&request.header)),
            Self::ReadReply(reply) => (Foreground, ReplicaReply(&reply.header)),
            Self::Write(request) => (Foreground, ReplicaRequest(&request.header)),
            Self::WriteReply(reply) => (Foreground, ReplicaReply(&reply.header)),
            Self::Forward(request) => (Foreground, ReplicaRequest(&request.header)),
            Self::ForwardReply(reply) => (Foreground, ReplicaReply(&reply.header)),
            Self::Strict(request) => (Foreground, ReplicaRequest(&request.header)),
            Self::StrictReply(reply) => (Foreground, ReplicaReply(&reply.header)),
            Self::ListKeys(request) => (Foreground, ReplicaRequest(&request.header)),
            Self::ListKeysReply(reply) => (Foreground, ReplicaReply(&reply.header)),
            Self::ReadDigests(_)
            | Self::Lock(_)
            | Self::ScanIndex(_)
            | Self::Properties(_)
            | Self::Watch(_)
            | Self::Changed(_)
            | Self::Probe(_) => (Foreground, Request),
            Self::ReadDigestsReply(_)
            | Self::LockReply(_)
            | Self::ScanIndexReply(_)
            | Self::PropertiesReply(_)
            | Self::Unsupported(_) => (Foreground, Reply),
            Self::Repair(request) => (Background, ReplicaRequest(&request.header)),
            Self::Hint(request) => (Background, ReplicaRequest(&request.header)),
            Self::HintReply(reply) => (Foreground, ReplicaReply(&reply.header)),
            Self::CompareRange(request) => (Background, ReplicaRequest(&request.header)),
            Self::CompareRangeReply(reply) => (Background, ReplicaReply(&reply.header)),
            Self::RetireActors(request) => (Background, ReplicaRequest(&request.header)),
            Self::RetireActorsReply(reply) => (Background, ReplicaReply(&reply.header)),
            Self::Drain(request) => (Background, ReplicaRequest(&request.header)),
            Self::DrainReply(reply) => (Background, ReplicaReply(&reply.header)),
            Self::Roots(_) | Self::Leaves(_) => (Background, Request),
            Self::RootsReply(_) | Self::LeavesReply(_) => (Background, Reply),
            Self::Publish(_) | Self::CountSubscribers(_) => (PubSub, Request),
            Self::CountSubscribersReply(_) => (PubSub, Reply),
        };
        Attributes { class, role }
    }

    /// Returns the number of bytes of collections that [`Self::encode`] has to visit. See [`MessageObject`].
    #[must_use]
    #[inline]
    pub fn deferred_bytes(&self) -> usize {
        let object = match self {
            Self::Write(Write { object, .. })
            | Self::WriteReply(WriteReply { object, .. })
            | Self::Repair(Repair { object, .. })
            | Self::Hint(Hint { object, .. }) => Some(object),
            Self::Read(read) => read.extras.as_ref().and_then(|extras| extras.merged.as_ref()),
            Self::Strict(request) => request.write.as_ref(),
            Self::StrictReply(reply) => reply.version.as_ref().map(|(_, object)| object),
            Self::ReadReply(reply) => return reply.object.deferred_bytes(),
            Self::CompareRangeReply(reply) => {
                return reply.objects.iter().map(|(_, object)| object.deferred_bytes()).sum();
            }
            Self::Forward(forward) => {
                let mutation = &forward.put.mutation;
                let has_members = mutation.commands().iter().any(|command| command.listed_members() > 1);
                return if has_members { mutation.size() } else { 0 };
            }
            Self::ForwardReply(reply) => {
                let Ok(output) = &reply.outcome else { return 0 };
                if let Some(view) = &output.object {
                    return view.deferred_bytes();
                }
                output.copy.as_deref().map(CopyView::object)
            }
            _ => None,
        };
        object.map_or(0, MessageObject::deferred_bytes)
    }

    /// Returns the objects of a received message that may be collections.
    pub fn unprepared_objects(&mut self) -> Vec<UnpreparedObject<'_>> {
        let object = match self {
            Self::Write(Write { object, .. })
            | Self::WriteReply(WriteReply { object, .. })
            | Self::Repair(Repair { object, .. })
            | Self::Hint(Hint { object, .. }) => Some(object),
            Self::Read(read) => read.extras.as_mut().and_then(|extras| extras.merged.as_mut()),
            Self::Strict(request) => request.write.as_mut(),
            Self::StrictReply(reply) => reply.version.as_mut().map(|(_, object)| object),
            Self::ReadReply(reply) => return vec![reply.object.as_unprepared()],
            Self::CompareRangeReply(reply) => {
                return reply.objects.iter_mut().map(|(_, object)| object.as_unprepared()).collect();
            }
            Self::ForwardReply(reply) => {
                let Ok(output) = &mut reply.outcome else { return Vec::new() };
                if let Some(view) = &mut output.object {
                    return Vec::from_iter(view.as_unprepared());
                }
                output.copy.as_deref_mut().map(CopyView::object_mut)
            }
            _ => None,
        };
        Vec::from_iter(object.map(MessageObject::as_unprepared))
    }

    /// Returns the request header if this message is a request to a replica.
    #[must_use]
    #[inline]
    pub const fn request_header(&self) -> Option<&RequestHeader> {
        if let Role::ReplicaRequest(header) = self.attributes().role { Some(header) } else { None }
    }

    /// Returns the reply header if this message is a replica's reply.
    #[must_use]
    #[inline]
    pub const fn reply_header(&self) -> Option<&ReplyHeader> {
        if let Role::ReplicaReply(header) = self.attributes().role { Some(header) } else { None }
    }

    /// Returns `true` if this message belongs to publish/subscribe, which does not involve the replica.
    #[must_use]
    #[inline]
    pub const fn is_pubsub(&self) -> bool {
        matches!(self.attributes().class, TrafficClass::PubSub)
    }

    /// Returns `true` if this is a control message, which must not wait behind data.
    ///
    /// Control messages have their own stream, so they can overtake other messages or be overtaken by them. Bucket
    /// properties count as data, because there can be enough of them to delay heartbeats.
    #[must_use]
    #[inline]
    pub const fn is_control(&self) -> bool {
        matches!(self.attributes().class, TrafficClass::Control)
    }

    /// Returns a request that arrives after all earlier messages, and whose reply does so too.
    ///
    /// It asks for the leaves of no partition, which every release answers.
    #[must_use]
    pub const fn barrier() -> Self {
        Self::Leaves(Leaves { partitions: Vec::new() })
    }

    /// Returns `true` if the message is a [barrier](Self::barrier) or the reply to one, and must overtake no large message.
    #[must_use]
    pub const fn is_barrier(&self) -> bool {
        matches!(self, Self::Leaves(request) if request.partitions.is_empty())
            || matches!(self, Self::LeavesReply(reply) if reply.leaves.is_empty())
    }

    /// Returns the message's priority. Background messages are sent on a separate stream.
    #[must_use]
    #[inline]
    pub const fn priority(&self) -> Priority {
        match self.attributes().class {
            TrafficClass::Control | TrafficClass::Foreground => Priority::Foreground,
            TrafficClass::Background | TrafficClass::PubSub => Priority::Background,
        }
    }

    /// Returns `true` if this message is a reply, which may be dropped together with its request.
    #[must_use]
    #[inline]
    pub const fn is_reply(&self) -> bool {
        matches!(self.attributes().role, Role::Reply | Role::ReplicaReply(_))
    }
}
