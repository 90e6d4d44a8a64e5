//! Golden tests of the exact encoding of every message. Any difference requires a new protocol version.

use bytes::Bytes;
use gramme_base::{ClusterVersion, Codec, DecodeError};
use gramme_index::{Condition, IndexName, Query, RowRange, Term};
use gramme_object::{
    Ballot, Command, CommandError, Content, ETag, Expiry, Key, Mutation, Precondition, Rank, Replies, Reply,
    WriteOp,
};
use gramme_quorum::{
    ActorEpoch, ContextError, GetError, GetOptions, Interruption, NamedNode, PutError, PutOptions, Quorum,
    QuorumError, QuorumNotMet, Receipt, ReplicaError, ReplicaPosition,
};
use gramme_ring::{
    Layout, Member, NodeId, PartitionId, PlanRequest,
    change::{LayoutDelta, LayoutId, PartitionChange},
    plan,
};
use gramme_vclock::{Actor, Context, Dot, SeenSet};
use gramme_wire::client::{
    CheckDisk, CheckDiskReply, Denied, Get, GetReply, GetResult, GetRing, GetTime, IndexItem, IndexQuery,
    IndexQueryReply, IndexResult, Put as ClientPut, PutReply, PutResult, RangeQuery, RangeQueryReply,
    RangeResult, ReportRepair, RingReply, TimeReply, Unsupported as ClientUnsupported, Watch,
};
use gramme_wire::join::{Join, JoinError, JoinReply};
use gramme_wire::peer::{
    AckStatus, ChannelMessage, ClockEcho, CompareRange, CompareRangeReply, ComparedKey, Degradation,
    DiskPressure, Drain, DrainReply, DuplicateIdentity, Durability, Forward, ForwardReply, Fragment,
    GetLayout, GetProgress, Gossip, HandoffWatermark, Health, Heartbeat, Hint, HintReply, LatencyReport,
    LayoutDeltas, Leaves, LeavesReply, ListKeys, ListKeysReply, ListStep, ListedRow, LogPosition, NewLayout,
    PartitionLeaves, PartitionSeenSet, PaxosMessage, Position, Probe, Progress, Properties, PropertiesReply,
    PropertiesVersion, Put, PutOutput, RangeDigest, Read, ReadDigests, ReadDigestsReply, ReadExtras,
    ReadReply, ReadReplyExtras, Repair, ReplicaStatus, ReplyHeader, RequestHeader, RetireActors,
    RetireActorsReply, Roots, RootsReply, ScanIndex, ScanIndexReply, SignedPosition, SlowLink, StreamAck,
    StreamEvent, StrictReply, StrictRequest, Timeline, Unsupported, WatchedHash, Write, WriteReply,
};
use gramme_wire::{ClientMessage, JoinMessage, PeerMessage, WireError};
use proptest::prelude::*;

const LATEST: ClusterVersion = ClusterVersion::LATEST;
const NEXT: ClusterVersion = ClusterVersion::TEST_NEXT;

fn key() -> Key {
    Key::new("default", "b", "k").expect("valid parts")
}

fn context() -> Context {
    let mut context: Context = [Dot::new(Actor(2), 9)].into_iter().collect();
    context.advance(Actor(1), 5);
    context
}

fn seen() -> SeenSet {
    let mut seen = SeenSet::new();
    seen.insert_range(Actor(4), 1, 5);
    seen.insert_range(Actor(4), 8, 9);
    seen.retire(Actor(5));
    seen
}

fn header() -> RequestHeader {
    let partition = PartitionId { prefix: 0x2a, depth: 10 };
    RequestHeader {
        epoch: LayoutId::new(1, 2),
        partition,
        log_position: LogPosition { timeline: 16, sequence: 15 },
    }
}

fn reply(status: ReplicaStatus) -> ReplyHeader {
    let actor_epoch = ActorEpoch { actor: Some(Actor(7)), started_at_us: 8 };
    ReplyHeader {
        status,
        epoch: LayoutId::new(1, 2),
        actor_epoch,
        disk_id: 9,
        known_epochs: vec![(NodeId(11), ActorEpoch { actor: None, started_at_us: 12 })],
        log_position: LogPosition { timeline: 17, sequence: 14 },
    }
}

const fn sum() -> RangeDigest {
    RangeDigest { count: 2, sum: 1 << 90 }
}

fn gossip_message() -> gramme_gossip::Message {
    let record = gramme_gossip::MemberRecord::joined(NodeId(1), 2, vec!["127.0.0.1:3".into()]);
    gramme_gossip::Message::Records { records: vec![record], wants: vec![NodeId(4)] }
}

fn position(index: u8) -> ReplicaPosition {
    ReplicaPosition { set: 0, index }
}

fn content() -> Content {
    Content::new(&[(b"content-type", b"text/plain")], b"c").expect("short headers")
}

fn quorum_not_met() -> QuorumNotMet {
    let names = vec![NamedNode { id: NodeId(2), name: Some("n2".into()) }];
    QuorumNotMet {
        required: 2,
        responded: vec![NodeId(1)],
        failed: vec![(NodeId(2), ReplicaError::Down)],
        names,
    }
}

fn get_options() -> GetOptions {
    GetOptions {
        r: Quorum::One,
        pr: Quorum::Majority,
        timeout_ms: 1,
        sloppy: Some(true),
        session: vec!["s".into()],
        zones: 2,
    }
}

const fn put_options() -> PutOptions {
    let w = Quorum::Count(2);
    let pw = Quorum::Default;
    let dw = Quorum::All;
    PutOptions {
        may_share_token: true,
        w,
        pw,
        dw,
        timeout_ms: 5_000,
        return_body: true,
        sloppy: None,
        zones: 2,
        start_by_ms: Some(7),
        backdate_to_ms: Some(6),
        test_next: false,
    }
}

fn put() -> Put {
    Put {
        order: gramme_wire::peer::PutOrder::Queued,
        timestamp_limit: None,
        key: key(),
        mutation: Mutation {
            op: WriteOp::Put(content()),
            expiry: Expiry::After(60_000),
            context: Some(context()),
            condition: Precondition {
                if_match: Some(vec![ETag::Strong("t".into())]),
                if_none_match: Some(vec![ETag::Any, ETag::Weak("w".into())]),
                unmodified_since: Some(1),
                modified_since: Some(2),
                covered_by: Some(context()),
            },
        },
        options: put_options(),
        read_options: get_options(),
    }
}

fn commands() -> Vec<Command> {
    vec![
        Command::set(content(), Expiry::Never),
        Command::Delete,
        Command::GetDel,
        Command::expire(Expiry::At(1)),
        Command::GetEx(Expiry::After(2)),
        Command::Increment { field: Some("f".into()), by: -3 },
        Command::SetFields([("f".into(), "v".into())].into()),
        Command::SetFieldIfAbsent("f".into(), "v".into()),
        Command::RemoveFields(["f".into()].into()),
        Command::AddMembers(["m".into()].into()),
        Command::RemoveMembers(["m".into()].into()),
    ]
}

fn key_range() -> gramme_wire::peer::KeyRange {
    gramme_wire::peer::KeyRange { after: Some(key()), is_reversed: true, limit: 50 }
}

fn replies() -> Replies {
    vec![Ok(Reply::Number(-1)), Ok(Reply::String(Some("s".into()))), Err(CommandError::Overflow)]
}

fn coordination() -> PeerMessage {
    use gramme_wire::peer::{Claim, Coordination, CoordinationState, CoordinationVersion, Phase};
    let state = CoordinationState {
        phase: Phase::Starting,
        claim: Claim::Share,
        layout: LayoutId::new(1, 9),
        covers_zone: true,
        unreachable: vec![NodeId(2)],
        is_asking: true,
        relays: vec![(NodeId(3), Phase::Stopping)],
        awaits_reply: true,
        lossy_process: Some(9),
    };
    let [version, acked] = [4, 5].map(|sequence| CoordinationVersion { process: 6, sequence });
    PeerMessage::Coordination(Box::new(Coordination { version, acked, needs_ack: true, state }))
}

#[expect(clippy::too_many_lines, reason = "a table with one example per message")]
fn peer_messages() -> Vec<PeerMessage> {
    let receipt = Receipt { acks: 3, primaries: 3, fallbacks: 0, zones: 1, synced: 2 };
    let promise = Ballot { round: 3, actor: Actor(4) };
    let rank = Rank { ballot: promise, counter: 5 };
    let done = PutOutput {
        token: Some(rank),
        context: context(),
        receipt,
        object: Some(Bytes::from("o").into()),
        dot: Some(Dot::new(Actor(1), 2)),
        replies: replies(),
        ..PutOutput::default()
    };
    let forward_reply = |outcome| {
        PeerMessage::ForwardReply(Box::new(ForwardReply {
            header: reply(ReplicaStatus::DoneBuffered),
            timestamp: gramme_object::Timestamp(8),
            outcome,
        }))
    };
    vec![
        PeerMessage::Strict(Box::new(StrictRequest {
            header: header(),
            key: key(),
            ballot: promise,
            write: Some(b"o".to_vec().into()),
        })),
        PeerMessage::Watch(WatchedHash { hash: 7 }),
        PeerMessage::Changed(WatchedHash { hash: 7 }),
        PeerMessage::StrictReply(Box::new(StrictReply {
            header: reply(ReplicaStatus::DoneSynced),
            promise,
            version: Some((rank, b"o".to_vec().into())),
        })),
        PeerMessage::Heartbeat(Box::new(Heartbeat {
            supported_version: ClusterVersion::FIRST,
            cluster_version: ClusterVersion::FIRST,
            boot: 1,
            process: 1,
            wall_clock_us: 12,
            monotonic_us: 21,
            echo: Some(ClockEcho { process: 22, not_before_us: 23, handoff_confirmed_us: 19 }),
            layout: LayoutId::new(1, 2),
            layout_digest: 20,
            properties: 3,
            keys: 5,
            bytes: 6,
            disk_pressure: DiskPressure::Low,
            timelines: vec![Timeline { id: 7, end: 8 }, Timeline { id: 13, end: u64::MAX }],
            log_position: LogPosition { timeline: 13, sequence: 9 },
            recipient_position: Some(SignedPosition {
                log_position: LogPosition { timeline: 10, sequence: 11 },
                boot: 12,
                mac: 13,
            }),
            acked_boot: 14,
            data_loss_count: 16,
            acked_data_loss_count: 17,
            is_quorum_eligible: true,
            ineligible: vec![header().partition],
            hint_targets: vec![NodeId(15)],
            handoff_watermark: HandoffWatermark { until_ms: 17, exceptions: vec![(NodeId(18), 19)] },
            transfer_pause: (5, true),
            lost_acceptor_state: true,
            has_not_voted: false,
            waives_lost_votes: true,
            latencies: Some(LatencyReport {
                write_us: 1,
                read_us: 2,
                disk: Some(Degradation::DiskReads),
                slow_links: vec![SlowLink { node: NodeId(3), process: 4 }],
                is_active: true,
            }),
        })),
        PeerMessage::Read(Read {
            header: header(),
            key: key(),
            omit_above_bytes: 8_192,
            extras: Some(Box::new(ReadExtras {
                is_ordered: false,
                key_range: Some(key_range()),
                dots: vec![Dot::new(Actor(1), 2)],
                session: context(),
                known: Some(context()),
                merged: Some(b"o".to_vec().into()),
                projection: Some(gramme_object::Projection {
                    names: vec!["f".into()],
                    needs_length: true,
                    selectors: vec![
                        gramme_object::Selector::Range {
                            range: gramme_object::MemberRange::ALL,
                            is_reversed: true,
                            offset: 1,
                            limit: 2,
                        },
                        gramme_object::Selector::Rank("m".into()),
                        gramme_object::Selector::Sample { count: -3, seed: 4 },
                        gramme_object::Selector::Page { cursor: 5, count: 6 },
                    ],
                }),
            })),
        }),
        PeerMessage::ReadReply(ReadReply::new(
            reply(ReplicaStatus::DoneSynced),
            Bytes::from("o").into(),
            Some(Box::new(ReadReplyExtras {
                range_rows: gramme_wire::peer::RangeRows {
                    rows: vec![(key(), b"o".to_vec().into())],
                    through: Some(key()),
                },
                superseded: vec![Dot::new(Actor(1), 2)],
                seen: context(),
                omitted: vec![Dot::new(Actor(2), 3)],
                excerpt: None,
                unchanged_us: 0,
            })),
        )),
        PeerMessage::Write(Write {
            edited: None,
            header: header(),
            key: key(),
            position: position(2),
            durability: Durability::Synced,
            dot: Dot::new(Actor(1), 2),
            object: b"o".to_vec().into(),
        }),
        PeerMessage::WriteReply(WriteReply {
            header: reply(ReplicaStatus::Superseded),
            position: position(2),
            superseded: vec![Dot::new(Actor(4), 5)],
            object: b"o".to_vec().into(),
            missing_layers: vec![Dot::new(Actor(6), 7)],
        }),
        PeerMessage::Repair(Repair {
            header: header(),
            key: key(),
            position: position(1),
            object: b"o".to_vec().into(),
        }),
        PeerMessage::Forward(Box::new(Forward {
            leaf_digest: None,
            header: header(),
            timestamp: gramme_object::Timestamp(8),
            origin: 4,
            boot: 5,
            request: 6,
            owner: NodeId(7),
            skipped: vec![NodeId(2)],
            put: put(),
        })),
        coordination(),
        PeerMessage::Probe(Probe { sent_at_us: 7, is_echo: true }),
        forward_reply(Ok(done)),
        forward_reply(Err(PutError::Unavailable(quorum_not_met()))),
        PeerMessage::Properties(Properties { records: vec!["p".into(), "q".into()] }),
        PeerMessage::PropertiesReply(PropertiesReply {
            versions: vec![PropertiesVersion { scope: "b".into(), version: 3, tiebreaker: 4 }],
        }),
        PeerMessage::Unsupported(Unsupported { method: 99 }),
        PeerMessage::DuplicateIdentity(DuplicateIdentity { process: Some(9) }),
        publish(StreamEvent::Fragment(Fragment {
            sequence: 8,
            age_ms: 9,
            length: Some(3),
            part: channel_message(),
        })),
        publish(StreamEvent::Position(Position {
            first: 2,
            sent: 3,
            is_finished: true,
            run_age_ms: 4,
            discarded_age_ms: 5,
            listed_from: 1,
            channels: vec![channel_message()],
        })),
        publish(StreamEvent::Ack(StreamAck { next: 8, status: AckStatus::Resend })),
        PeerMessage::CountSubscribers(gramme_wire::peer::CountSubscribers {
            id: 9,
            filter: gramme_wire::peer::SubscriptionFilter {
                kind: gramme_wire::peer::SubscriptionKind::Pattern,
                databases: 5,
                names: vec!["c".into()],
                pattern: "*".into(),
            },
            counts_receivers: false,
        }),
        PeerMessage::CountSubscribersReply(gramme_wire::peer::CountSubscribersReply {
            id: 9,
            counts: Some(vec![("c".into(), 3)]),
        }),
        PeerMessage::Gossip(Gossip { message: gossip_message() }),
        PeerMessage::Hint(Hint { header: header(), key: key(), object: b"o".to_vec().into() }),
        PeerMessage::HintReply(HintReply {
            header: reply(ReplicaStatus::HintsFull),
            missing_layers: vec![Dot::new(Actor(6), 7)],
        }),
        PeerMessage::CatchingUp(gramme_wire::peer::CatchingUp { node: NodeId(7) }),
        PeerMessage::Roots(Roots {
            digest: 1,
            seen_set_partitions: vec![header().partition],
            shard_range: header().partition,
        }),
        PeerMessage::RootsReply(RootsReply {
            is_same: false,
            roots: vec![(header().partition, sum())],
            ineligible: vec![header().partition],
            seen: vec![PartitionSeenSet {
                partition: header().partition,
                disk_id: 3,
                dots: seen(),
                epoch: Default::default(),
                ballots: Default::default(),
            }],
            fenced: LayoutId::new(1, 4),
        }),
        PeerMessage::RetireActors(RetireActors {
            header: header(),
            actors: vec![Actor(6)],
            commit: true,
            timelines: vec![(NodeId(2), 9)],
        }),
        PeerMessage::RetireActorsReply(RetireActorsReply {
            header: reply(ReplicaStatus::DoneSynced),
            active: vec![Actor(6)],
            has_pending_handoff: true,
        }),
        PeerMessage::Leaves(Leaves { partitions: vec![header().partition] }),
        PeerMessage::LeavesReply(LeavesReply {
            leaves: vec![PartitionLeaves {
                partition: header().partition,
                disk_id: 4,
                leaves: vec![(63, sum())],
            }],
        }),
        PeerMessage::ReadDigests(ReadDigests {
            durable_keys: Vec::new(),
            layout: LayoutId::new(1, 2),
            offset: 3,
            hashes: vec![4, 5],
            ordered_keys: Vec::new(),
        }),
        PeerMessage::ReadDigestsReply(ReadDigestsReply { offset: 3, digests: vec![Some(6), None] }),
        PeerMessage::CompareRange(CompareRange {
            is_merged: false,
            disk_pressure: gramme_wire::peer::DiskPressure::Normal,
            after: Some(key()),
            last_key: Some(key()),
            header: header(),
            first: 1,
            last: 2,
            keys: vec![ComparedKey { data_size: 0, key: key(), digest: 3, context: context() }],
        }),
        PeerMessage::CompareRangeReply(CompareRangeReply {
            has_omissions: false,
            last_key: Some(key()),
            header: reply(ReplicaStatus::DoneSynced),
            objects: vec![(key(), b"o".to_vec().into())],
            missing_keys: vec![key()],
            through: 2,
            is_corrupt: true,
        }),
        PeerMessage::ListKeys(ListKeys {
            header: header(),
            layout: LayoutId::new(1, 2),
            bucket_type: "default".into(),
            bucket: Some("b".into()),
            first: 5,
            last: 6,
            after: Some(key()),
            limit: 7,
            step: ListStep::Objects,
        }),
        PeerMessage::ListKeysReply(ListKeysReply {
            header: reply(ReplicaStatus::DoneSynced),
            rows: vec![ListedRow { key: key(), digest: Some(3), has_value: true }],
            unavailable: vec![(header().partition, ReplicaStatus::Recovering)],
            through: 6,
            last_key: Some(key()),
            roots: Vec::new(),
        }),
        PeerMessage::GetLayout(GetLayout { known: LayoutId::new(1, 2) }),
        PeerMessage::NewLayout(Box::new(NewLayout { layout: transferring_layout() })),
        PeerMessage::NewLayout(Box::new(NewLayout { layout: split_layout() })),
        PeerMessage::NewLayout(Box::new(NewLayout { layout: layout_with_lost_owner() })),
        PeerMessage::LayoutDeltas(LayoutDeltas { deltas: vec![layout_delta()], digest: 9 }),
        PeerMessage::Paxos(PaxosMessage {
            layout_id: LayoutId::new(1, 3),
            message: gramme_paxos::Message::Prepare(ballot()),
        }),
        PeerMessage::Paxos(PaxosMessage {
            layout_id: LayoutId::new(1, 3),
            message: gramme_paxos::Message::Accept { ballot: ballot(), value: layout_delta().to_bytes() },
        }),
        PeerMessage::GetProgress(GetProgress { layout: LayoutId::new(1, 2), awaits_puts: false }),
        PeerMessage::Progress(Box::new(Progress {
            layout: LayoutId::new(1, 2),
            complete: vec![header().partition],
            ineligible: vec![header().partition],
            has_pending_handoff: true,
            health: Health {
                large_groups: vec![gramme_wire::peer::GroupSize { key: key(), keys: 1, bytes: 2 }],
                indexes: vec![gramme_wire::peer::IndexProgress {
                    index: 1,
                    state: gramme_wire::peer::BuildState::Paused,
                    percent: 2,
                    size: gramme_wire::peer::IndexSize { rows: 3, bytes: 4, skipped: 5 },
                }],
                needs_anti_entropy: true,
                sees_split_brain: true,
                is_unresponsive: true,
                awaited_replicas: vec![NodeId(3)],
                unreachable: Vec::new(),
                disk_used_percent: 70,
                large_collections: vec![gramme_wire::peer::CollectionSize { key: key(), bytes: 3, limit: 4 }],
                disk_free_bytes: 5,
                pending_repair: Some(gramme_wire::peer::PendingRepair::NeedsSpace(6)),
                receiving: Some(gramme_wire::peer::Receiving {
                    bytes_per_second: 7,
                    remaining_bytes: Some(63),
                    remaining_secs: Some(9),
                }),
                traffic: Some(traffic()),
            },
        })),
        PeerMessage::Drain(Drain { header: header() }),
        PeerMessage::DrainReply(DrainReply { header: reply(ReplicaStatus::DoneSynced) }),
    ]
}

fn traffic() -> gramme_wire::peer::Traffic {
    gramme_wire::peer::Traffic { elapsed_ms: 10, reads: 11, writes: 12, failures: 13, latencies: vec![14] }
}

fn publish(event: StreamEvent) -> PeerMessage {
    PeerMessage::Publish(gramme_wire::peer::Publish { run: 7, event })
}

fn channel_message() -> ChannelMessage {
    ChannelMessage { database: 2, is_sharded: true, channel: "c".into(), payload: "m".into() }
}

fn ballot() -> gramme_paxos::Ballot {
    gramme_paxos::Ballot { round: 5, node: NodeId(6) }
}

/// Returns a layout in which one owner has been force-removed.
fn layout_with_lost_owner() -> Layout {
    let layout = transferring_layout();
    let roster = layout.roster().without(&[layout.members()[0].id].into());
    layout
        .apply(&LayoutDelta { roster: Some(roster), ..layout.empty_delta() })
        .expect("the member can be removed")
}

fn layout_delta() -> LayoutDelta {
    let layout = layout();
    let mut roster = layout.roster().clone();
    roster.leaving.push(NodeId(3));
    let changes = vec![
        (0, PartitionChange::Start(vec![NodeId(1), NodeId(2), NodeId(4)])),
        (1, PartitionChange::Advance),
        (2, PartitionChange::Cancel),
        (3, PartitionChange::Split),
    ];
    LayoutDelta { roster: Some(roster), changes, ..layout.empty_delta() }
}

/// Returns a layout with one partition in the write-both-read-old stage, one in write-both-read-new, and the
/// rest stable.
fn transferring_layout() -> Layout {
    let layout = layout();
    let to = || PartitionChange::Start([1, 2, 4].map(NodeId).to_vec());
    let moving = LayoutDelta { changes: vec![(0, to()), (1, to())], ..layout.empty_delta() };
    let moving = layout.apply(&moving).expect("a valid delta");
    moving
        .apply(&LayoutDelta { changes: vec![(1, PartitionChange::Advance)], ..moving.empty_delta() })
        .expect("a valid delta")
}

fn split_layout() -> Layout {
    let layout = layout();
    layout
        .apply(&LayoutDelta { changes: vec![(0, PartitionChange::Split)], ..layout.empty_delta() })
        .expect("no transfer is in progress")
}

fn layout() -> Layout {
    let members: Vec<_> = (1..=4).map(|id| Member::new(NodeId(id))).collect();
    let request = PlanRequest::new(&members, 3, 2);
    plan(&request).expect("a plan").layout
}

fn put_errors() -> Vec<PutError> {
    vec![
        PutError::InvalidQuorum(QuorumError::TooMany { count: 4, replicas: 3 }),
        PutError::UnknownType("t".into()),
        PutError::Context(ContextError::InvalidSignature),
        PutError::Rejected(gramme_object::MutationError::TooManySiblings { siblings: 101, limit: 100 }),
        PutError::Unavailable(quorum_not_met()),
        PutError::OutcomeUnknown(NodeId(1).into()),
        PutError::NoCoordinator(quorum_not_met()),
        PutError::Overloaded,
        PutError::CoordinatorOverloaded(NodeId(2).into()),
        PutError::DiskFull,
        PutError::Disk,
        PutError::Rejected(gramme_object::MutationError::SiblingsTooLarge { bytes: 1, limit: 2 }),
        PutError::ValueTooLarge { limit: 3 },
        PutError::RequestReused,
        PutError::Content,
        PutError::ClockSkew,
        PutError::Unsupported,
        PutError::NeedsUpgrade(ClusterVersion(7)),
        PutError::KeyIsStrict,
        PutError::UnverifiedValue,
        PutError::Interrupted(Interruption::Proposer(ReplicaError::Disk)),
        PutError::Unconfirmed(Interruption::Conflict),
        PutError::Other,
    ]
}

fn client_messages() -> Vec<ClientMessage> {
    let members: Vec<_> = (1..=3).map(|id| Member::new(NodeId(id))).collect();
    let request = PlanRequest::new(&members, 3, 1);
    let layout = plan(&request).expect("a plan").layout;
    let addresses = vec![(NodeId(1), vec!["127.0.0.1:1".to_owned()])];
    let receipt = Receipt { acks: 2, primaries: 2, fallbacks: 0, zones: 1, synced: 2 };
    let put_reply = |outcome| ClientMessage::PutReply(PutReply { ring: 1, outcome });
    let mut messages = vec![
        ClientMessage::GetRing(GetRing { version: 1, knows_sites: false }),
        ClientMessage::RingReply(RingReply {
            cluster: "c".into(),
            placement_key: [7; 32],
            addresses,
            layout,
        }),
        ClientMessage::Get(Get { key: key(), options: get_options() }),
        ClientMessage::GetReply(GetReply {
            ring: 1,
            outcome: Ok(GetResult { context: "c".into(), object: Bytes::from("o").into() }),
        }),
        ClientMessage::GetReply(GetReply { ring: 1, outcome: Err(GetError::Unavailable(quorum_not_met())) }),
        ClientMessage::GetReply(GetReply {
            ring: 1,
            outcome: Err(GetError::InvalidQuorum(QuorumError::Zero)),
        }),
        ClientMessage::GetReply(GetReply { ring: 1, outcome: Err(GetError::UnknownType("t".into())) }),
        ClientMessage::GetReply(GetReply { ring: 1, outcome: Err(GetError::Overloaded) }),
        ClientMessage::GetReply(GetReply { ring: 1, outcome: Err(GetError::SessionNotSatisfied) }),
        ClientMessage::Put(ClientPut {
            origin: 1,
            request: 2,
            key: key(),
            context: "c".into(),
            change: WriteOp::Commands(commands()),
            expiry: Expiry::At(1_700_000_000_000),
            options: PutOptions {
                pw: Quorum::Count(1),
                timeout_ms: 3,
                sloppy: Some(false),
                zones: 2,
                ..PutOptions::default()
            },
            if_match: Some("t".into()),
            if_absent: true,
        }),
        put_reply(Ok(PutResult {
            context: "c".into(),
            receipt,
            object: None,
            replies: replies(),
            token: gramme_object::Rank::parse(&"1".repeat(48)),
        })),
        ClientMessage::RangeQuery(RangeQuery {
            prefix: key(),
            key_range: key_range(),
            options: GetOptions::default(),
        }),
        ClientMessage::RangeQueryReply(RangeQueryReply {
            ring: 1,
            outcome: Ok(RangeResult {
                items: vec![(key(), GetResult { context: "c".into(), object: Bytes::from("o").into() })],
                next: Some(key()),
            }),
        }),
        ClientMessage::Unsupported(ClientUnsupported { method: 99 }),
        ClientMessage::Watch(Watch {
            key: key(),
            key_range: None,
            options: GetOptions::default(),
            tag: Some("t".into()),
            wait_ms: 60_000,
        }),
        ClientMessage::GetTime(GetTime {}),
        ClientMessage::TimeReply(TimeReply { wall_clock_ms: 1_700_000_000_000 }),
        ClientMessage::CheckDisk(CheckDisk {}),
        ClientMessage::CheckDiskReply(CheckDiskReply { is_intact: true }),
        ClientMessage::ReportRepair(ReportRepair { repair: gramme_wire::peer::PendingRepair::Failed }),
    ];
    messages.extend(put_errors().into_iter().map(|error| put_reply(Err(error))));
    messages
}

fn join_messages() -> Vec<JoinMessage> {
    let ring = client_messages().into_iter().find_map(|message| match message {
        ClientMessage::RingReply(ring) => Some(ring),
        _ => None,
    });
    let joined = JoinReply {
        certificate: "c".into(),
        ca_cert: "a".into(),
        ca_key: "k".into(),
        ring: ring.expect("a ring"),
        secret: (1, [2; 32]),
        previous_secret: Some((3, [4; 32])),
    };
    let errors = [
        JoinError::UnknownToken,
        JoinError::Expired,
        JoinError::Used,
        JoinError::Addresses("w".into()),
        JoinError::Removed,
        JoinError::Unavailable("w".into()),
        JoinError::TooOld { cluster: ClusterVersion(2), supported: ClusterVersion::FIRST },
        JoinError::Unsupported,
        JoinError::Other,
    ];
    let mut messages = vec![
        JoinMessage::Join(Join {
            secret: [1; 16],
            addresses: vec!["n:1".into()],
            hosts: vec!["n".into()],
            supported_version: ClusterVersion::FIRST,
        }),
        JoinMessage::JoinReply(Box::new(joined)),
    ];
    messages.extend(errors.map(JoinMessage::Rejected));
    messages
}

fn index_scans() -> [PeerMessage; 2] {
    let layout = LayoutId::new(1, 2);
    let range = RowRange { from: "a".into(), to: "b".into() };
    let status = ReplicaStatus::IndexBuilding;
    let rows = vec!["a".into()];
    let through = Some("b".into());
    [
        PeerMessage::ScanIndex(ScanIndex {
            layout,
            index: 3,
            range,
            is_reversed: true,
            limit: 4,
            timeout_ms: 5,
        }),
        PeerMessage::ScanIndexReply(ScanIndexReply { status, layout, rows, through }),
    ]
}

fn index_queries() -> Vec<ClientMessage> {
    use Condition::{Above, AtLeast, AtMost, Below, Equal, StartsWith};
    let query = Query {
        conditions: [Equal, Above, AtLeast, Below, AtMost, StartsWith]
            .map(|condition| condition("o".into()))
            .into(),
        group: Some("g".into()),
        is_reversed: true,
        after: Some("c".into()),
        ..Query::new(IndexName::new("default", "b", "i").expect("valid parts"))
    };
    let term = Term::decode_exact(Bytes::from("\x01t\0\x01").to_bytes()).expect("a term");
    let value = Some(GetResult { context: "c".into(), object: Bytes::from("o").into() });
    let outcomes = [
        Ok(IndexResult { items: vec![IndexItem { key: key(), term, value }], next: Some("c".into()) }),
        Err(GetError::UnknownIndex("i".into())),
        Err(GetError::IndexBuilding(QuorumNotMet::new(2, Vec::new(), Vec::new()))),
        Err(GetError::InvalidQuery("q".into())),
        Err(GetError::StaleCursor),
        Err(GetError::KeyIsStrict),
    ];
    let replies =
        outcomes.map(|outcome| ClientMessage::IndexQueryReply(IndexQueryReply { ring: 1, outcome }));
    [ClientMessage::IndexQuery(IndexQuery { query })].into_iter().chain(replies).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn message_encodings_match_golden() {
    let mut lines = String::new();
    for message in peer_messages().into_iter().chain(index_scans()) {
        let mut body = Vec::new();
        message.encode(&mut body);
        lines += &format!("peer {} {} {}\n", message.method(), message.name(), hex(&body));
        assert_eq!(PeerMessage::decode(message.method(), body.into(), LATEST), Ok(message));
    }
    let denied = ClientMessage::Denied(Denied { reason: "r".into() });
    for message in client_messages().into_iter().chain(index_queries()).chain([denied]) {
        let mut body = Vec::new();
        message.encode(&mut body);
        lines += &format!("client {} {} {}\n", message.method(), message.name(), hex(&body));
        assert_eq!(ClientMessage::decode(message.method(), body.into(), LATEST), Ok(message));
    }
    for message in join_messages() {
        let bytes = message.to_bytes();
        lines += &format!("join {} {} {}\n", message.method(), message.name(), hex(&bytes));
        for end in 0..bytes.len() {
            assert!(
                JoinMessage::from_bytes(bytes.slice(..end), LATEST).is_err(),
                "{} truncated at {end}",
                message.name()
            );
        }
        assert_eq!(JoinMessage::from_bytes(bytes, LATEST), Ok(message));
    }
    let golden = include_str!("golden/messages-1.txt");
    assert!(lines == golden, "the format has changed; it is now\n{lines}");
}

/// Returns examples of the messages and fields that cluster version 2 has added.
fn second_version_messages() -> Vec<PeerMessage> {
    use gramme_wire::peer::{
        Lock, LockAction, LockId, LockMode, LockOutcome, LockReply, LockTicket, LockedKey, LockedStep,
        PutOrder,
    };

    let lock = LockId { node: NodeId(1), set: 2, attempt: 3 };
    let coordinator = NodeId(4);
    let locked = |mode| LockedKey { hash: 5, key: key(), mode };
    let request = |action| Lock {
        lock,
        coordinator,
        action,
        turns: 6,
        awaits_writes: true,
        keys: vec![locked(LockMode::Write)],
    };
    let mut messages = Vec::from(
        [LockAction::Try, LockAction::Wait, LockAction::Release].map(request).map(PeerMessage::Lock),
    );
    let outcomes = [LockOutcome::Granted { is_settled: true }, LockOutcome::Taken, LockOutcome::Moved];
    let outcomes = outcomes.map(|outcome| (locked(LockMode::Read), outcome)).into();
    messages.push(PeerMessage::LockReply(LockReply { lock, coordinator, outcomes }));
    let steps = [
        LockedStep::Barrier,
        LockedStep::Write,
        LockedStep::LastWrite,
        LockedStep::Run { is_first: true },
        LockedStep::Read { is_first: false, projection: Some(Box::default()) },
        LockedStep::Commit,
    ];
    let ticket =
        LockTicket { lock, coordinator, turn: 7, is_settled: true, locked_at: gramme_object::Timestamp(10) };
    let orders = [PutOrder::Unordered, PutOrder::Barrier]
        .into_iter()
        .chain(steps.map(|step| PutOrder::Locked(ticket, step)));
    for mut message in peer_messages() {
        match &mut message {
            PeerMessage::Forward(forward) => {
                let with_order = |order| Forward { put: Put { order, ..put() }, ..*forward.clone() };
                messages.extend(orders.clone().map(with_order).map(Box::new).map(PeerMessage::Forward));
                forward.put.timestamp_limit = Some(gramme_object::Timestamp(8));
            }
            PeerMessage::ForwardReply(reply) => {
                let Ok(output) = &mut reply.outcome else { continue };
                output.flow = gramme_object::Flow::InAndOut;
            }
            PeerMessage::CompareRange(range) => {
                range.disk_pressure = gramme_wire::peer::DiskPressure::Low;
                range.keys[0].data_size = 11;
                range.is_merged = true;
            }
            PeerMessage::CompareRangeReply(reply) => reply.has_omissions = true,
            PeerMessage::CountSubscribers(query) => query.counts_receivers = true,
            PeerMessage::ReadDigests(request) => request.ordered_keys = vec![None, Some(key())],
            PeerMessage::Read(Read { extras: Some(extras), .. }) => extras.is_ordered = true,
            PeerMessage::ReadReply(read) => {
                let Some(extras) = read.extras() else { continue };
                let extras = Box::new(ReadReplyExtras { unchanged_us: 9, ..extras.clone() });
                *read =
                    ReadReply::new(reply(ReplicaStatus::DoneSynced), Bytes::from("o").into(), Some(extras));
            }
            _ => continue,
        }
        messages.push(message);
    }
    for mut message in peer_messages() {
        let roots = vec![(header().partition, 8)];
        match &mut message {
            PeerMessage::ListKeys(request) => {
                messages.push(PeerMessage::ListKeys(ListKeys { step: ListStep::Draft, ..request.clone() }));
                request.step = ListStep::Confirm(roots);
            }
            PeerMessage::ListKeysReply(reply) => reply.roots = roots,
            PeerMessage::ReadDigests(request) => request.durable_keys = vec![None, Some(key())],
            PeerMessage::Forward(forward) => forward.leaf_digest = Some(9),
            PeerMessage::Write(write) => write.edited = Some(write.dot),
            PeerMessage::Progress(progress) => progress.health.unreachable = vec![NodeId(4)],
            _ => continue,
        }
        messages.push(message);
    }
    messages
}

#[test]
fn second_version_encodings_match_golden() {
    let mut lines = String::new();
    for message in second_version_messages() {
        let mut body = Vec::new();
        message.encode(&mut body);
        lines += &format!("peer {} {} {}\n", message.method(), message.name(), hex(&body));
        let old = PeerMessage::decode(message.method(), body.clone().into(), ClusterVersion::FIRST);
        assert!(old.is_err_and(WireError::is_unsupported), "{}", message.name());
        assert_eq!(PeerMessage::decode(message.method(), body.into(), LATEST), Ok(message));
    }
    assert!(lines == include_str!("golden/messages-2.txt"), "the format has changed; it is now\n{lines}");
}

#[test]
fn erasure_encodings_match_golden() {
    use gramme_wire::client::{Erase, EraseReply, ErasureAction, ErasureStage};

    let fold = Command::Fold { removed_by_ms: 9 };
    let mut lines = format!("command Fold {}\n", hex(&fold.to_bytes()));
    assert_eq!(fold.required_version(), ClusterVersion::SECOND);
    let reply = EraseReply { stage: ErasureStage::Failed, percent: 7, problems: vec!["p".into()] };
    for message in
        [ClientMessage::Erase(Erase { action: ErasureAction::Show }), ClientMessage::EraseReply(reply)]
    {
        let mut body = Vec::new();
        message.encode(&mut body);
        lines += &format!("client {} {} {}\n", message.method(), message.name(), hex(&body));
        assert_eq!(ClientMessage::decode(message.method(), body.into(), LATEST), Ok(message));
    }
    assert!(lines == include_str!("golden/erasure-2.txt"), "the format has changed; it is now\n{lines}");
}

#[test]
fn site_encodings_match_golden() {
    let member = |id, site| Member::new(NodeId(id)).with_site(site);
    let members = [member(1, "a"), member(2, "a").with_zone("z"), member(3, "b")];
    let sites = [gramme_ring::Site::new("a", 2), gramme_ring::Site::new("b", 1)];
    let layout = plan(&PlanRequest::new(&members, 0, 1).with_sites(&sites)).expect("a plan").layout;
    let mut lines = format!("layout {}\n", hex(&layout.to_bytes()));
    assert_eq!(Layout::decode_exact(layout.to_bytes()), Ok(layout));

    let merge = Command::MergeBitmap("b".into());
    lines += &format!("command MergeBitmap {}\n", hex(&merge.to_bytes()));
    assert_eq!(merge.required_version(), ClusterVersion::SECOND);
    let weigh = Command::WeighScores { weight: 2.into(), members: [("m".into(), 3.into())].into() };
    lines += &format!("command WeighScores {}\n", hex(&weigh.to_bytes()));
    assert_eq!(weigh.required_version(), ClusterVersion::SECOND);

    let report = PeerMessage::SiteReport(gramme_wire::peer::SiteReport {
        delivered_until_ms: Some(7),
        covered: vec![NodeId(2)],
        is_dispensable: true,
        passive_process: None,
    });
    let mut body = Vec::new();
    report.encode(&mut body);
    lines += &format!("peer {} {} {}\n", report.method(), report.name(), hex(&body));
    assert_eq!(PeerMessage::decode(report.method(), body.into(), LATEST), Ok(report));

    let request = ClientMessage::GetRing(GetRing { version: 1, knows_sites: true });
    let mut body = Vec::new();
    request.encode(&mut body);
    lines += &format!("client {} {} {}\n", request.method(), request.name(), hex(&body));
    assert_eq!(ClientMessage::decode(request.method(), body.into(), LATEST), Ok(request));
    assert!(lines == include_str!("golden/sites-2.txt"), "the format has changed; it is now\n{lines}");
}

#[test]
fn truncated_or_extended_message_is_rejected() {
    for message in peer_messages() {
        let mut body = Vec::new();
        message.encode(&mut body);
        let full = Bytes::from(body.clone());
        for end in 0..full.len() {
            assert!(
                PeerMessage::decode(message.method(), full.slice(..end), LATEST).is_err(),
                "{} truncated at {end}",
                message.name()
            );
        }
        body.push(0);
        assert_eq!(
            PeerMessage::decode(message.method(), body.into(), LATEST),
            Err(WireError::Body(DecodeError::Malformed))
        );
    }
}

#[test]
fn newer_version_and_unknown_method_or_field_are_unsupported() {
    let unsupported = |method, body: Vec<u8>| {
        PeerMessage::decode(method, body.into(), LATEST).is_err_and(WireError::is_unsupported)
    };
    assert!(unsupported(999, vec![1]));
    assert!(!unsupported(1, vec![0]), "there is no version 0");
    for message in peer_messages() {
        let mut body = Vec::new();
        message.encode(&mut body);
        assert_eq!(body[0], ClusterVersion::FIRST.0);
        assert!(unsupported(message.method(), [&[NEXT.0], &body[1..]].concat()), "{}", message.name());
        // Every message ends with its extension section.
        assert_eq!(body.pop(), Some(0));
        body.extend([[9].as_slice(), &[0; 8], &[42]].concat());
        assert!(unsupported(message.method(), body), "{}", message.name());
    }
}

#[test]
fn features_of_next_version_raise_message_version() {
    let with_option = Put { options: PutOptions { test_next: true, ..put_options() }, ..put() };
    let with_command = Put { mutation: Mutation::new(WriteOp::Commands(vec![Command::TestNext])), ..put() };
    for put in [with_option, with_command] {
        let timestamp = gramme_object::Timestamp(8);
        let owner = NodeId(7);
        let skipped = Vec::new();
        let forward = Forward {
            leaf_digest: None,
            header: header(),
            timestamp,
            origin: 4,
            boot: 5,
            request: 6,
            owner,
            skipped,
            put,
        };
        let message = PeerMessage::Forward(Box::new(forward));
        let method = message.method();
        let mut body = Vec::new();
        message.encode(&mut body);
        assert_eq!(body[0], NEXT.0);
        assert_eq!(PeerMessage::decode(method, body.clone().into(), NEXT), Ok(message));
        for stamp in [NEXT, LATEST] {
            body[0] = stamp.0;
            let error = WireError::Body(DecodeError::UnsupportedVersion(NEXT.0));
            assert_eq!(PeerMessage::decode(method, body.clone().into(), LATEST), Err(error));
        }
    }
}

#[test]
fn unknown_status_or_error_decodes_as_generic_failure() {
    let mut body = Vec::new();
    PeerMessage::HintReply(HintReply {
        header: reply(ReplicaStatus::Superseded),
        missing_layers: Vec::new(),
    })
    .encode(&mut body);
    body[1] = 77;
    let failed = PeerMessage::HintReply(HintReply {
        header: reply(ReplicaStatus::Failed),
        missing_layers: Vec::new(),
    });
    assert_eq!(PeerMessage::decode(failed.method(), body.into(), LATEST), Ok(failed));
    let decoded = ClientMessage::decode(6, vec![1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 99, 0].into(), LATEST);
    assert_eq!(decoded, Ok(ClientMessage::PutReply(PutReply { ring: 1, outcome: Err(PutError::Other) })));
}

proptest! {
    /// Arbitrary bytes are either rejected or decode to a message that survives a round trip.
    #[test]
    fn arbitrary_bytes_are_rejected_or_round_trip(method in 0..48_u16, bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let body = Bytes::from([&[1], &bytes[..]].concat());
        if let Ok(message) = PeerMessage::decode(method, body.clone(), LATEST) {
            let mut reencoded = Vec::new();
            message.encode(&mut reencoded);
            prop_assert_eq!(PeerMessage::decode(method, reencoded.into(), LATEST), Ok(message));
        }
        if let Ok(message) = ClientMessage::decode(method, body.clone(), LATEST) {
            let mut reencoded = Vec::new();
            message.encode(&mut reencoded);
            prop_assert_eq!(ClientMessage::decode(method, reencoded.into(), LATEST), Ok(message));
        }
    }

    /// Changing one byte of a valid message causes no panic and no large allocation.
    #[test]
    fn decode_does_not_panic_on_changed_byte(pick in 0..14_usize, at in 0..400_usize, byte in any::<u8>()) {
        let message = &peer_messages()[pick];
        let mut body = Vec::new();
        message.encode(&mut body);
        let at = at % body.len();
        body[at] = byte;
        let _ = PeerMessage::decode(message.method(), body.into(), LATEST);
    }
}
