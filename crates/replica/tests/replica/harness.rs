//! A test harness that runs one replica with a fake clock and disk, and records its messages.

use bytes::Bytes;
use gramme_admission::ThrottleConfig;
use gramme_api::{
    ClientGet, ClientPut, ClientRequest, CoordinatorScope, HashedKey, Namespace, NodeTooOld,
    PropertiesChange, PropertiesPatch, Response, Scope, SigningKeys,
};
use gramme_base::ClusterVersion;
use gramme_object::{Command, Content, Key, Object, REDIS_TYPE, Sibling, StoredObject, Timestamp, WriteOp};
use gramme_quorum::{ActorEpoch, GetOptions, PutError, Quorum, ReplicaPosition};
use gramme_replica::Replica;
use gramme_ring::change::{LayoutDelta, PartitionChange};
use gramme_ring::{Layout, Member, NodeId, PartitionId, Partitioner, PlanRequest, plan};
use gramme_step::{
    BatchOp, BatchSeq, ClientRequestId, Config, Effect, IndexEntry, IndexPage, IndexRead, IndexRow, Input,
    Instant, Limits, Now, RequestId, ScanPage, ScanRange, ScriptJob, StoredPartition, StoredState,
};
use gramme_vclock::{Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    ClockEcho, Coordination, CoordinationState, CoordinationVersion, DiskPressure, Durability,
    HandoffWatermark, Heartbeat, LeavesReply, LogPosition, NewLayout, Phase, ReadExtras, Repair,
    ReplicaStatus, ReplyHeader, RequestHeader, SignedPosition, Timeline, Write, WriteReply,
};

pub(crate) const LOCAL_ID: NodeId = NodeId(1);
pub(crate) const B: NodeId = NodeId(2);
pub(crate) const C: NodeId = NodeId(3);
pub(crate) const D: NodeId = NodeId(4);
pub(crate) const WALL_CLOCK_US: u64 = 1_700_000_000_000_000;

/// A replica under test, with an in-memory disk that commits only when the test requests it.
pub(crate) struct Harness {
    pub(crate) replica: Replica,
    pub(crate) nodes: u64,
    pub(crate) now: u64,
    /// The offset of the local wall clock, in microseconds.
    pub(crate) skew: i64,
    /// The lag of node B's clock, in microseconds.
    pub(crate) lag: u64,
    /// The round trip that the heartbeats of peers show, in microseconds. It must not exceed `now`.
    pub(crate) round_trip_us: u64,
    /// The number of hash range scans so far.
    pub(crate) range_scans: u32,
    /// The number of scans so far that had the priority of clients.
    pub(crate) foreground_scans: u32,
    /// The number of rows that scans have returned so far.
    pub(crate) scanned_rows: u64,
    pub(crate) objects: std::collections::BTreeMap<Key, Bytes>,
    /// Deleted rows that the storage engine has not dropped yet. A scan page may contain only such rows.
    pub(crate) removed: std::collections::BTreeSet<Key>,
    /// The hints stored for other nodes.
    pub(crate) hints: std::collections::BTreeMap<HashedKey, Bytes>,
    /// The stored form of the objects and hints that were written with layers.
    pub(crate) layered: std::collections::BTreeMap<HashedKey, StoredObject>,
    /// The rows of secondary indexes.
    pub(crate) index_rows: std::collections::BTreeMap<IndexRow, u64>,
    /// Whether the test removes rows of an index, or damages them.
    pub(crate) may_damage_index: bool,
    /// The results of scans and index reads that have not been delivered, while the test holds them back.
    pub(crate) held_reads: Option<Vec<Input>>,
    /// The durable state other than objects and hints.
    pub(crate) disk: StoredState,
    /// The number of batches committed by earlier runs.
    pub(crate) base: u64,
    pub(crate) pending: Vec<Vec<BatchOp>>,
    pub(crate) committed: u64,
    pub(crate) sent: Vec<(NodeId, RequestId, PeerMessage)>,
    pub(crate) replies: Vec<(ClientRequestId, Response)>,
    pub(crate) syncs: Vec<bool>,
    pub(crate) timer: u64,
    /// Whether the replica is waiting for [`Input::Flush`].
    pub(crate) is_flush_due: bool,
    /// The partitions that the replica has reported as corrupt.
    pub(crate) corrupt_partitions: Vec<PartitionId>,
    /// Keys whose loads block until `complete_loads` is called.
    pub(crate) blocked_keys: Vec<Key>,
    /// The pending loads of `blocked_keys`.
    pub(crate) blocked_loads: Vec<(u64, HashedKey)>,
    /// The scripts that the replica has started. They finish only when the test delivers their result.
    pub(crate) script_jobs: Vec<ScriptJob>,
    /// The error with which the replica has stopped, if it does not support the cluster version.
    pub(crate) too_old: Option<NodeTooOld>,
    /// The states with which peers answer the node's coordination messages. A peer without one reaches the same nodes as
    /// this node, and leaves all keys to it.
    pub(crate) peer_states: std::collections::BTreeMap<NodeId, CoordinationState>,
    /// The node's latest coordination message to each peer.
    pub(crate) announced: std::collections::BTreeMap<NodeId, Coordination>,
    /// The peers that do not answer coordination messages by themselves.
    pub(crate) silent_peers: Vec<NodeId>,
    /// The number of coordination messages that peers have sent.
    pub(crate) peer_sequence: u64,
    /// The replies to barriers that have not been delivered, while the test holds them back like a narrow link.
    pub(crate) held_barriers: Option<Vec<Input>>,
}

pub(crate) const LIMITS: Limits = Limits {
    collection_bytes: 1 << 20,
    string_bytes: 1 << 20,
    patch_base_bytes: Limits::DEFAULT.patch_base_bytes,
    absorb_percent: Limits::DEFAULT.absorb_percent,
    edit_percent: Limits::DEFAULT.edit_percent,
    staged_bytes: 1 << 20,
    in_flight_bytes: 1 << 26,
    script_value_bytes: 1 << 25,
    watch_bytes: Limits::DEFAULT.watch_bytes,
    deferred_bytes: Limits::DEFAULT.deferred_bytes,
    staged_batches: 1_000,
    pending_reads: 1_000,
    cache_bytes: 1 << 20,
    hint_bytes: 10_000,
    large_value_bytes: 8_192,
    read_repair_window_ms: 10_000,
    // Most tests script the replies to ordinary reads.
    read_path: gramme_step::ReadPath::Quorum,
    witnesses: Limits::DEFAULT.witnesses,
    gc_interval_ms: 10_000,
};

/// Returns a verified node in a cluster of `nodes` nodes. With more than three nodes, the node does not own
/// every key.
pub(crate) fn harness(nodes: u64) -> Harness {
    let mut harness = start_harness(nodes, StoredState::default(), LIMITS);
    harness.verify_startup();
    harness
}

/// Returns a node in an eight-node cluster, a key whose three owners are down, and the four remaining nodes,
/// which are connected.
pub(crate) fn without_owners() -> (Harness, Key, Vec<NodeId>) {
    let mut harness = harness(8);
    let key = harness.foreign_key();
    let owners = harness.owners_of(&key);
    let others: Vec<_> = (2..=8).map(NodeId).filter(|node| !owners.contains(node)).collect();
    for node in &others {
        harness.step(Input::PeerUp(*node));
    }
    (harness, key, others)
}

/// Returns a connected node in a three-node cluster in which every key has the preference list `owners`. The
/// node shares its zone with B, and coordinates all keys.
pub(crate) fn with_owners(owners: [NodeId; 3]) -> Harness {
    let members = [(LOCAL_ID, "a"), (B, "a"), (C, "b")].map(|(id, zone)| Member::new(id).with_zone(zone));
    let positions = owners.map(|owner| owner.0 as u16 - 1).repeat(8);
    let layout = Layout::new(1, 3, 3, members.to_vec(), &positions).expect("a valid layout");
    let mut harness = start_with_layout(layout, StoredState::default());
    harness.verify_startup();
    harness.connect();
    harness
}

/// Returns a connected node of two sites with zone coordinators, N = 4 and R = 2. The node shares its site with B.
pub(crate) fn at_two_sites(w: u8) -> Harness {
    let members =
        [(LOCAL_ID, "a"), (B, "a"), (C, "b"), (D, "b")].map(|(id, zone)| Member::new(id).with_zone(zone));
    let layout = Layout::new(1, 3, 4, members.to_vec(), &[0, 1, 2, 3].repeat(8)).expect("a valid layout");
    let mut harness = start_with_layout(layout, StoredState::default());
    harness.verify_startup();
    harness.connect();
    let patch = PropertiesPatch {
        r: Some(Quorum::Count(2)),
        w: Some(Quorum::Count(w)),
        coordinator: Some(CoordinatorScope::Zone),
        ..PropertiesPatch::default()
    };
    harness.set_properties(&key(), patch);
    harness
}

/// Returns a connected node in a three-node cluster that has not been upgraded to `supported_version` yet.
pub(crate) fn harness_supporting(supported_version: gramme_base::ClusterVersion) -> Harness {
    let mut harness =
        start_with_config(Config { supported_version, ..config(3, LIMITS) }, StoredState::default());
    harness.verify_startup();
    harness.connect();
    harness.commit_all();
    harness.sent.clear();
    harness
}

/// Returns a node in a three-node cluster that scrubs once a day and has no object cache.
pub(crate) fn harness_with_daily_scrub() -> Harness {
    let limits = Limits { cache_bytes: 0, ..LIMITS };
    let config = Config { scrub_interval_us: 86_400_000_000, ..config(3, limits) };
    let mut harness = start_with_config(config, StoredState::default());
    harness.verify_startup();
    harness
}

/// Returns a node in a cluster of `nodes` nodes whose background work is throttled by `background`.
pub(crate) fn harness_with_throttle(nodes: u64, background: ThrottleConfig) -> Harness {
    let config = Config { background, scrub_interval_us: 86_400_000_000, ..config(nodes, LIMITS) };
    let mut harness = start_with_config(config, StoredState::default());
    harness.verify_startup();
    harness
}

/// Returns a node in a cluster of `nodes` nodes whose empty store replaces a lost disk.
pub(crate) fn with_lost_disk(nodes: u64) -> Harness {
    start_with_config(Config { is_lost: true, ..config(nodes, LIMITS) }, StoredState::default())
}

/// Returns the configuration of the first node of a cluster of `nodes` nodes.
pub(crate) fn config(nodes: u64, limits: Limits) -> Config {
    let members: Vec<_> = (1..=nodes).map(|id| Member::new(NodeId(id))).collect();
    let layout = plan(&PlanRequest::new(&members, nodes.min(3) as u8, 3));
    Config {
        node: LOCAL_ID,
        supported_version: ClusterVersion::LATEST,
        layout: layout.expect("a plan").layout,
        partitioner: PARTITIONER,
        shard_count: 1,
        signing_keys: SigningKeys { current: (1, [1; 32]), previous: None },
        addresses: std::collections::BTreeMap::new(),
        max_requests: 100,
        limits,
        background: ThrottleConfig::DEFAULT,
        scrub_interval_us: 60_000_000,
        metadata: Default::default(),
        is_lost: false,
        has_had_users: false,
        allow_provisional_updates: false,
    }
}

/// Starts a node from `recovered`, without any heartbeats from peers.
pub(crate) fn start_harness(nodes: u64, recovered: StoredState, limits: Limits) -> Harness {
    start_with_config(config(nodes, limits), recovered)
}

/// Starts a node from `recovered`, with `layout` in its ring file.
pub(crate) fn start_with_layout(layout: Layout, recovered: StoredState) -> Harness {
    start_with_config(Config { layout, ..config(3, LIMITS) }, recovered)
}

/// Starts a node from `recovered` with `config`, without any heartbeats from peers.
pub(crate) fn start_with_config(config: Config, recovered: StoredState) -> Harness {
    let nodes = config.layout.members().len() as u64;
    let mut effects = Vec::new();
    let now = Now { monotonic: Instant(0), wall_clock_us: WALL_CLOCK_US };
    let seed = [(9 + recovered.position) as u8; 32];
    let replica =
        Replica::start(config, recovered.clone(), seed, now, &mut effects).expect("the replica should start");
    let mut harness = Harness {
        replica,
        nodes,
        now: 0,
        skew: 0,
        lag: 0,
        round_trip_us: 0,
        range_scans: 0,
        foreground_scans: 0,
        scanned_rows: 0,
        objects: std::collections::BTreeMap::new(),
        removed: std::collections::BTreeSet::new(),
        hints: std::collections::BTreeMap::new(),
        layered: std::collections::BTreeMap::new(),
        index_rows: std::collections::BTreeMap::new(),
        may_damage_index: false,
        held_reads: None,
        base: recovered.position,
        disk: recovered.clone(),
        pending: Vec::new(),
        committed: 0,
        sent: Vec::new(),
        replies: Vec::new(),
        syncs: Vec::new(),
        is_flush_due: false,
        timer: 0,
        corrupt_partitions: Vec::new(),
        blocked_keys: Vec::new(),
        blocked_loads: Vec::new(),
        script_jobs: Vec::new(),
        too_old: None,
        peer_states: std::collections::BTreeMap::new(),
        announced: std::collections::BTreeMap::new(),
        silent_peers: Vec::new(),
        peer_sequence: 0,
        held_barriers: None,
    };
    harness.apply_effects(effects);
    harness.commit_all();
    harness.sent.clear();
    harness.syncs.clear();
    harness
}

pub(crate) use gramme_api::ClientListKeys;
pub(crate) use gramme_quorum::PutOptions;
pub(crate) use gramme_ring::change::LayoutId;

pub(crate) const PARTITIONER: Partitioner = Partitioner::new([5; 32]);

impl Harness {
    /// Verifies the current run with a heartbeat from every peer. The heartbeats carry no log position for
    /// this node.
    pub(crate) fn verify_startup(&mut self) {
        for node in 2..=self.nodes {
            self.receive_heartbeat(NodeId(node), None, WALL_CLOCK_US + self.now);
        }
        self.commit_all();
        self.sent.clear();
        self.syncs.clear();
    }

    /// Delivers a heartbeat that acknowledges the current run.
    pub(crate) fn receive_heartbeat(
        &mut self,
        from: NodeId,
        recipient_position: Option<SignedPosition>,
        wall_clock_us: u64,
    ) {
        let properties = self.replica.properties_digest();
        let acked_boot = self.replica.boot();
        let acked_data_loss_count = self.replica.stats().data_loss_events;
        let handoff_watermark = HandoffWatermark { until_ms: wall_clock_us / 1_000, exceptions: Vec::new() };
        let heartbeat = Heartbeat {
            properties,
            recipient_position,
            acked_boot,
            acked_data_loss_count,
            wall_clock_us,
            echo: Some(self.echo()),
            handoff_watermark,
            ..default_heartbeat()
        };
        self.step(Input::Message {
            from,
            id: RequestId(1),
            message: PeerMessage::Heartbeat(Box::new(heartbeat)),
        });
    }

    /// Returns the echo in a heartbeat that a peer sends now.
    pub(crate) fn echo(&self) -> ClockEcho {
        let not_before_us = self.now - self.round_trip_us;
        ClockEcho { process: self.replica.process(), not_before_us, handoff_confirmed_us: 0 }
    }

    /// Delivers a heartbeat from `peer` that shows a round trip of `round_trip_us`.
    pub(crate) fn heartbeat_with_round_trip(&mut self, peer: NodeId, round_trip_us: u64) {
        let usual_us = std::mem::replace(&mut self.round_trip_us, round_trip_us);
        self.heartbeat_from(peer, default_heartbeat());
        self.round_trip_us = usual_us;
    }

    /// Returns the latest heartbeat that this node sends to `node`.
    pub(crate) fn sent_heartbeat(&mut self, node: NodeId) -> Heartbeat {
        self.step(Input::PeerUp(node));
        let sent = std::mem::take(&mut self.sent);
        let heartbeat = sent.into_iter().rev().find_map(|(to, _, message)| match message {
            PeerMessage::Heartbeat(heartbeat) if to == node => Some(*heartbeat),
            _ => None,
        });
        heartbeat.expect("a heartbeat")
    }

    /// Returns the signed position that a peer stores after receiving `heartbeat`, advanced by `more`
    /// batches.
    pub(crate) fn signed_position(&self, heartbeat: &Heartbeat, more: u64) -> SignedPosition {
        let timeline = heartbeat.log_position.timeline;
        let sequence = heartbeat.log_position.sequence + more;
        let boot = heartbeat.boot;
        let mut bytes = b"standing".to_vec();
        for number in &[LOCAL_ID.0, timeline, sequence, boot] {
            bytes.extend(number.to_le_bytes());
        }
        SignedPosition {
            log_position: LogPosition { timeline, sequence },
            boot,
            mac: PARTITIONER.hash(&bytes).0,
        }
    }

    pub(crate) fn step(&mut self, input: Input) {
        let mut effects = Vec::new();
        let now = Now {
            monotonic: Instant(self.now),
            wall_clock_us: (WALL_CLOCK_US + self.now).saturating_add_signed(self.skew),
        };
        self.replica.lock_shard(0).step(now, input, &mut effects);
        self.apply_effects(effects);
    }

    /// Delivers a peer's coordination state, which acknowledges the node's latest one.
    pub(crate) fn receive_state(&mut self, from: NodeId) {
        let Some(announced) = self.announced.get(&from) else { return };
        let unreachable = announced.state.unreachable.clone();
        let yielding =
            CoordinationState { phase: Phase::Starting, unreachable, ..CoordinationState::default() };
        self.peer_sequence += 1;
        let message = Coordination {
            version: CoordinationVersion { process: 1, sequence: self.peer_sequence },
            acked: announced.version,
            needs_ack: false,
            state: self.peer_states.get(&from).cloned().unwrap_or(yielding),
        };
        self.step(Input::Message {
            from,
            id: RequestId(1),
            message: PeerMessage::Coordination(Box::new(message)),
        });
    }

    pub(crate) fn apply_effects(&mut self, mut effects: Vec<Effect>) {
        // Other effects step the replica again, and the timers of those later steps must prevail.
        effects.sort_by_key(|effect| !matches!(effect, Effect::SetTimer(_)));
        let mut informed = Vec::new();
        let mut barriers = Vec::new();
        for effect in effects {
            match effect {
                // Gossip has its own tests, and the simulator covers probes.
                Effect::Send { message: PeerMessage::Gossip(_) | PeerMessage::Probe(_), .. }
                | Effect::ProbeLink(_)
                | Effect::Addresses { .. }
                | Effect::StrictKeys(_)
                | Effect::Users(_) => {}
                // The node would build the index again, which hides the fault that has damaged it.
                Effect::DirectoryDamaged => assert!(self.may_damage_index, "the directory lacks rows"),
                Effect::IndexDamaged(index) => assert!(self.may_damage_index, "{index:?} lacks rows"),
                Effect::Send { to, message: PeerMessage::Coordination(message), .. } => {
                    self.announced.insert(to, *message);
                    informed.push(to);
                }
                Effect::Send { to, id, message, .. } if message == PeerMessage::barrier() => {
                    let message = PeerMessage::LeavesReply(LeavesReply { leaves: Vec::new() });
                    self.held_barriers.as_mut().unwrap_or(&mut barriers).push(Input::Message {
                        from: to,
                        id,
                        message,
                    });
                }
                Effect::Send { to, id, message, .. } => self.sent.push((to, id, message)),
                Effect::Reply { request_id, response } => self.replies.push((request_id, response)),
                Effect::Load { load, hashed_key } if self.blocked_keys.contains(&hashed_key.key) => {
                    self.blocked_loads.push((load, hashed_key));
                }
                Effect::Load { load, hashed_key } => {
                    let result = Ok(self.stored(&hashed_key));
                    self.step(Input::Loaded { load, result });
                }
                Effect::Scan { scan, rows, after, limit, priority } => {
                    self.foreground_scans += u32::from(priority == gramme_wire::peer::Priority::Foreground);
                    self.range_scans += u32::from(matches!(rows, ScanRange::Range { .. }));
                    let page = self.page(rows, after.as_ref(), limit);
                    self.scanned_rows += page.rows.len() as u64;
                    self.complete_read(Input::Scanned { scan, result: Ok(page) });
                }
                Effect::ReadIndex { read, rows } => {
                    self.complete_read(Input::IndexRead { read, result: Ok(self.index_page(rows)) });
                }
                Effect::RunScripts(job) => self.script_jobs.push(*job),
                Effect::Commit { changes, sync, .. } => {
                    self.pending.push(changes);
                    self.syncs.push(sync);
                }
                Effect::ForwardToShard { .. } => panic!("there is only one shard"),
                Effect::Flush => self.is_flush_due = true,
                Effect::SetTimer(at) => self.timer = at.0,
                Effect::Corruption(partition) => self.corrupt_partitions.push(partition),
                Effect::Fatal(why) => panic!("{why}"),
                Effect::Removed { .. } => panic!("the node was unexpectedly removed"),
                Effect::TooOld(error) => self.too_old = Some(error),
                Effect::SplitBrain => panic!("unexpected split brain"),
            }
        }
        informed.retain(|peer| !self.silent_peers.contains(peer));
        for peer in informed {
            self.receive_state(peer);
        }
        for reply in barriers {
            self.step(reply);
        }
    }

    /// Delivers the replies to the held barriers, and holds no further ones.
    pub(crate) fn release_barriers(&mut self) {
        for reply in self.held_barriers.take().unwrap_or_default() {
            self.step(reply);
        }
    }

    fn complete_read(&mut self, result: Input) {
        match &mut self.held_reads {
            Some(held) => held.push(result),
            None => self.step(result),
        }
    }

    fn index_page(&self, read: IndexRead) -> IndexPage {
        match read {
            IndexRead::Missing(mut rows) => {
                rows.retain(|entry| self.index_rows.get(&entry.row) != Some(&entry.value));
                IndexPage { rows, through: None }
            }
            IndexRead::Range { from, to, is_reversed, limit, .. } => {
                let mut rows: Vec<_> = self
                    .index_rows
                    .range(from..to)
                    .map(|(row, value)| IndexEntry { row: row.clone(), value: *value })
                    .collect();
                if is_reversed {
                    rows.reverse();
                }
                let through = (rows.len() > limit).then(|| rows[limit - 1].row.clone());
                rows.truncate(limit);
                IndexPage { rows, through }
            }
        }
    }

    /// Completes all blocked loads.
    pub(crate) fn complete_loads(&mut self) {
        for (load, hashed_key) in std::mem::take(&mut self.blocked_loads) {
            let result = Ok(self.stored(&hashed_key));
            self.step(Input::Loaded { load, result });
        }
    }

    /// Returns the row stored on disk for `hashed_key`.
    fn stored(&self, hashed_key: &HashedKey) -> Option<StoredObject> {
        let whole = match hashed_key.namespace {
            Namespace::Data => self.objects.get(&hashed_key.key),
            Namespace::Hints(_) => self.hints.get(hashed_key),
        };
        Some(self.stored_form(hashed_key, whole?))
    }

    /// Returns an encoded object in the form in which it was written. One that a test has inserted has no layers.
    fn stored_form(&self, hashed_key: &HashedKey, whole: &Bytes) -> StoredObject {
        let layered = self.layered.get(hashed_key).filter(|stored| **stored == whole.clone().into());
        layered.cloned().unwrap_or_else(|| whole.clone().into())
    }

    /// Returns one page of rows from the disk, in key order.
    fn page(&self, rows: ScanRange, after: Option<&HashedKey>, limit: usize) -> ScanPage {
        let (partition, hashes) = match rows {
            ScanRange::Range { partition, first, last } => (partition, first..=last),
            ScanRange::Hints(target, _) => return self.hint_page(target, after),
            ScanRange::Keys(keys) => {
                return ScanPage::from_keys(&keys, |key| Ok::<_, ()>(self.stored(key))).expect("a page");
            }
            ScanRange::Group { .. } => panic!("range queries of key groups are tested in the simulator"),
        };
        let existing = self.objects.iter().map(|(key, stored)| (key, Some(stored.clone())));
        let rows = existing.chain(self.removed.iter().map(|key| (key, None))).map(|(key, stored)| {
            let hash = PARTITIONER.hash(key.partition_key());
            let partition = self.replica.layout().partition_of(hash);
            (HashedKey { namespace: Namespace::Data, partition, hash, key: key.clone() }, stored)
        });
        let is_in_range = |hashed_key: &HashedKey| {
            let is_after = after.is_none_or(|after| hashed_key > after);
            partition.contains(hashed_key.hash) && hashes.contains(&hashed_key.hash.0) && is_after
        };
        let mut rows: Vec<_> = rows.filter(|(hashed_key, _)| is_in_range(hashed_key)).collect();
        rows.sort_by(|(one, _), (other, _)| one.cmp(other));
        let has_more = rows.len() > limit;
        rows.truncate(limit);
        let next = rows.last().filter(|_| has_more).map(|(hashed_key, _)| hashed_key.clone());
        ScanPage {
            rows: rows
                .into_iter()
                .filter_map(|(hashed_key, stored)| {
                    Some((hashed_key.clone(), self.stored_form(&hashed_key, &stored?)))
                })
                .collect(),
            next,
        }
    }

    /// Returns all hints for `target` as a single page.
    fn hint_page(&self, target: NodeId, after: Option<&HashedKey>) -> ScanPage {
        let rows =
            self.hints.iter().filter(|(hashed_key, _)| hashed_key.namespace == Namespace::Hints(target));
        let rows = rows.filter(|(hashed_key, _)| after.is_none_or(|after| *hashed_key > after));
        ScanPage {
            rows: rows
                .map(|(hashed_key, stored)| (hashed_key.clone(), self.stored_form(hashed_key, stored)))
                .collect(),
            next: None,
        }
    }

    /// Makes all pending batches durable.
    pub(crate) fn commit_all(&mut self) {
        for change in std::mem::take(&mut self.pending).into_iter().inspect(|_| self.committed += 1).flatten()
        {
            if let BatchOp::Object { hashed_key, object, .. } = &change
                && object.has_layers()
            {
                self.layered.insert(hashed_key.clone(), object.clone());
            }
            match change {
                BatchOp::Object { hashed_key, object, .. } if hashed_key.namespace == Namespace::Data => {
                    self.removed.remove(&hashed_key.key);
                    self.objects.insert(hashed_key.key, object.into_message().to_bytes());
                }
                BatchOp::Object { hashed_key, object, .. } => {
                    self.hints.insert(hashed_key, object.into_message().to_bytes());
                }
                BatchOp::Removed { hashed_key } if hashed_key.namespace == Namespace::Data => {
                    self.objects.remove(&hashed_key.key);
                    self.removed.insert(hashed_key.key);
                }
                BatchOp::Removed { hashed_key } => drop(self.hints.remove(&hashed_key)),
                BatchOp::IndexRow(IndexEntry { row, value }) => drop(self.index_rows.insert(row, value)),
                BatchOp::IndexRowRemoved(row) => drop(self.index_rows.remove(&row)),
                BatchOp::TestNext => {}
                BatchOp::Meta { name, value } => drop(self.disk.meta.insert(name, value)),
                BatchOp::Partition { partition, total, record } => {
                    let row = self.disk.partitions.entry(partition).or_default();
                    let leaves = std::mem::take(&mut row.leaves);
                    *row = StoredPartition { total, record, leaves, ..StoredPartition::default() };
                }
                BatchOp::Split { partition } => {
                    let row = self.disk.partitions.entry(partition).or_default();
                    let leaves = std::mem::take(&mut row.leaves);
                    *row = StoredPartition { leaves, ..StoredPartition::default() };
                }
                BatchOp::Delta { partition, total, delta } => {
                    let row = self.disk.partitions.entry(partition).or_default();
                    row.total = total;
                    row.deltas.push(delta);
                }
                BatchOp::Leaf { partition, number, leaf } => {
                    self.disk.partitions.entry(partition).or_default().leaves.insert(number, leaf);
                }
            }
        }
        self.disk.position = self.base + self.committed;
        self.step(Input::Committed {
            written: BatchSeq(self.committed),
            synced: BatchSeq(self.committed),
            log: self.committed,
        });
    }

    /// Returns the request ID of the last sent message of the type `name`.
    pub(crate) fn last_id(&self, name: &str) -> RequestId {
        let of_name = self.sent.iter().rev().find(|(.., message)| message.name() == name);
        of_name.map(|(_, id, _)| *id).expect("a sent message of this type")
    }

    /// Connects the node to all peers.
    pub(crate) fn connect(&mut self) {
        for node in 2..=self.nodes {
            self.step(Input::PeerUp(NodeId(node)));
        }
        self.sent.clear();
    }

    /// Reports all pending batches as written but not synced.
    pub(crate) fn write_all(&mut self) {
        let written = self.committed + self.pending.len() as u64;
        self.step(Input::Committed {
            written: BatchSeq(written),
            synced: BatchSeq(self.committed),
            log: self.committed,
        });
    }

    pub(crate) fn put(&mut self, request_id: u64, put: ClientPut) {
        self.step(Input::Client {
            request_id: ClientRequestId(request_id),
            request: ClientRequest::Put(Box::new(put)),
        });
    }

    pub(crate) fn get(&mut self, request_id: u64) {
        let request = get_request(key());
        self.step(Input::Client { request_id: ClientRequestId(request_id), request });
    }

    /// Delivers a tombstone write from a remote coordinator.
    pub(crate) fn write_from(&mut self, from: NodeId, dot: Dot, read: Context) {
        self.write_at(Durability::Synced, from, dot, read);
    }

    pub(crate) fn write_at(&mut self, durability: Durability, from: NodeId, dot: Dot, read: Context) {
        let header = self.header();
        let position = ReplicaPosition::default();
        let object = tombstone(dot, &read);
        let write =
            Write { edited: None, header, key: key(), position, durability, dot, object: object.into() };
        self.step(Input::Message { from, id: RequestId(77), message: PeerMessage::Write(write) });
    }

    /// Delivers a read repair, which no client is waiting for.
    pub(crate) fn repair_from(&mut self, from: NodeId, dot: Dot) {
        let header = self.header();
        let position = ReplicaPosition::default();
        let object = tombstone(dot, &Context::new());
        let repair = Repair { header, key: key(), position, object: object.into() };
        self.step(Input::Message { from, id: RequestId(78), message: PeerMessage::Repair(repair) });
    }

    pub(crate) fn partition_of(&self, key: &Key) -> PartitionId {
        self.replica.layout().partition_of(PARTITIONER.hash(key.partition_key()))
    }

    /// Returns the next layout, in which `partition` starts a transfer to the owners `to`.
    pub(crate) fn layout_with_move(&self, partition: PartitionId, to: Vec<NodeId>) -> Layout {
        self.layout_after(vec![(partition.prefix, PartitionChange::Start(to))])
    }

    /// Returns the next layout, in which `partition` starts a transfer to its current owners in rotated
    /// order.
    pub(crate) fn layout_with_rotated_owners(&self, partition: PartitionId) -> Layout {
        let mut to: Vec<NodeId> = self.replica.layout().read_owners(partition).collect();
        to.rotate_left(1);
        self.layout_with_move(partition, to)
    }

    pub(crate) fn layout_after(&self, changes: Vec<(u32, PartitionChange)>) -> Layout {
        let layout = self.replica.layout();
        layout.apply(&LayoutDelta { changes, ..layout.empty_delta() }).expect("the delta should apply")
    }

    pub(crate) fn receive_layout(&mut self, from: NodeId, layout: Layout) {
        let message = PeerMessage::NewLayout(Box::new(NewLayout { layout }));
        self.step(Input::Message { from, id: RequestId(0), message });
    }

    /// Returns the request header that a remote coordinator would send.
    pub(crate) fn header(&self) -> RequestHeader {
        RequestHeader {
            epoch: LayoutId::new(1, 1),
            partition: self.partition(),
            log_position: LogPosition { timeline: 0, sequence: 0 },
        }
    }

    pub(crate) fn partition(&self) -> PartitionId {
        self.partition_of(&key())
    }

    /// Drains the sent messages and returns the writes, each with its recipient and request ID.
    pub(crate) fn take_writes(&mut self) -> Vec<(NodeId, RequestId, Write)> {
        let sent = std::mem::take(&mut self.sent);
        let writes = sent.into_iter().filter_map(|(to, id, message)| match message {
            PeerMessage::Write(write) => Some((to, id, write)),
            _ => None,
        });
        writes.collect()
    }

    /// Removes the forwarded puts from the sent messages, and returns their recipients and request IDs.
    pub(crate) fn take_forwards(&mut self) -> Vec<(NodeId, RequestId)> {
        let forwards = self.sent.extract_if(.., |(.., message)| matches!(message, PeerMessage::Forward(_)));
        forwards.map(|(to, id, _)| (to, id)).collect()
    }

    /// Asserts that a put was rejected as overloaded, and was neither written nor forwarded.
    pub(crate) fn assert_overloaded(&mut self) {
        assert!(self.take_forwards().is_empty() && self.take_writes().is_empty());
        let response = self.take_response();
        assert!(matches!(response, Response::Put(Err(PutError::Overloaded))), "{response:?}");
    }

    pub(crate) fn acknowledge(&mut self, from: NodeId, id: RequestId, status: ReplicaStatus) {
        let reply = WriteReply {
            header: header(status),
            position: ReplicaPosition::default(),
            superseded: Vec::new(),
            object: Default::default(),
            missing_layers: Vec::new(),
        };
        self.step(Input::Message { from, id, message: PeerMessage::WriteReply(reply) });
    }

    /// Replies to a write or repair that `from` lacks the withheld `layers`.
    pub(crate) fn request_layers(&mut self, from: NodeId, id: RequestId, layers: &[Dot]) {
        let reply = WriteReply {
            header: header(ReplicaStatus::MissingLayers),
            position: ReplicaPosition::default(),
            superseded: Vec::new(),
            object: Default::default(),
            missing_layers: layers.to_vec(),
        };
        self.step(Input::Message { from, id, message: PeerMessage::WriteReply(reply) });
    }

    pub(crate) fn owners_of(&self, key: &Key) -> Vec<NodeId> {
        let layout = self.replica.layout();
        layout.read_owners(layout.partition_of(PARTITIONER.hash(key.partition_key()))).collect()
    }

    /// Returns a key that this node does not own.
    pub(crate) fn foreign_key(&self) -> Key {
        let mut keys =
            (0..).map(|number| Key::new("default", "b", format!("{number}")).expect("valid parts"));
        keys.find(|key| !self.owners_of(key).contains(&LOCAL_ID)).expect("a key that this node does not own")
    }

    /// Removes and returns the pending client response, asserting that there is exactly one.
    pub(crate) fn take_response(&mut self) -> Response {
        assert_eq!(self.replies.len(), 1, "{:?}", self.replies);
        self.replies.pop().expect("a response").1
    }
}

pub(crate) fn tombstone(dot: Dot, read: &Context) -> Bytes {
    let sibling = Sibling {
        timestamp: Timestamp::from_millis(WALL_CLOCK_US / 1_000),
        write_id: 1,
        expires_at_ms: None,
        content: None,
        origin: Default::default(),
        strict: None,
    };
    Object::from_write(read, dot, sibling).encode().into()
}

pub(crate) fn header(status: ReplicaStatus) -> ReplyHeader {
    ReplyHeader {
        status,
        epoch: LayoutId::new(1, 1),
        actor_epoch: ActorEpoch::default(),
        disk_id: 0,
        known_epochs: Vec::new(),
        log_position: LogPosition { timeline: 0, sequence: 0 },
    }
}

/// Returns the read extras that query the status of the versions `dots`.
pub(crate) fn dot_query(dots: Vec<Dot>) -> Option<Box<ReadExtras>> {
    Some(Box::new(ReadExtras { dots, ..ReadExtras::default() }))
}

pub(crate) fn key() -> Key {
    Key::new("default", "b", "k").expect("valid parts")
}

/// Returns a get request with a read quorum of one.
pub(crate) fn get_request(key: Key) -> ClientRequest {
    get_request_with_r(key, Quorum::One)
}

pub(crate) fn get_request_with_r(key: Key, r: Quorum) -> ClientRequest {
    let options = GetOptions { r, timeout_ms: 1_000, ..GetOptions::default() };
    ClientRequest::Get(ClientGet::new(key, options))
}

pub(crate) fn client_put(value: &str) -> ClientPut {
    let content = Some(Content::from_body(value.as_bytes()));
    ClientPut { options: options(), ..ClientPut::new(key(), content) }
}

/// Returns a request that deletes the versions in the local replica.
pub(crate) fn client_delete(key: Key) -> ClientPut {
    let read_options = GetOptions { r: Quorum::One, timeout_ms: 1_000, ..GetOptions::default() };
    ClientPut { read_options, options: options(), ..ClientPut::new(key, None) }
}

pub(crate) const INCREMENT: Command = Command::Increment { field: None, by: 1 };

pub(crate) fn crdt_key() -> Key {
    Key::new(REDIS_TYPE, "0", "k").expect("valid parts")
}

/// Returns a request that runs `commands` on the CRDT key after a read from one replica.
pub(crate) fn commands(commands: Vec<Command>) -> ClientPut {
    ClientPut { change: WriteOp::Commands(commands), ..client_delete(crdt_key()) }
}

/// Returns the default put options for tests.
pub(crate) fn options() -> PutOptions {
    PutOptions { timeout_ms: 1_000, ..PutOptions::default() }
}

pub(crate) fn default_heartbeat() -> Heartbeat {
    Heartbeat {
        supported_version: ClusterVersion::LATEST,
        cluster_version: ClusterVersion::FIRST,
        boot: 7,
        process: 7,
        wall_clock_us: WALL_CLOCK_US,
        monotonic_us: 0,
        echo: None,
        layout: LayoutId::new(1, 1),
        layout_digest: 0,
        properties: 0,
        keys: 0,
        bytes: 0,
        disk_pressure: DiskPressure::Normal,
        timelines: vec![Timeline { id: 77, end: u64::MAX }],
        log_position: LogPosition { timeline: 77, sequence: 5 },
        recipient_position: None,
        acked_boot: 0,
        data_loss_count: 0,
        acked_data_loss_count: 0,
        is_quorum_eligible: true,
        ineligible: Vec::new(),
        hint_targets: Vec::new(),
        handoff_watermark: HandoffWatermark::default(),
        transfer_pause: (0, false),
        lost_acceptor_state: false,
        has_not_voted: true,
        waives_lost_votes: false,
        latencies: None,
    }
}

impl Harness {
    /// Delivers `object` by read repair and makes it durable.
    pub(crate) fn repair(&mut self, object: Bytes) {
        let repair = Repair {
            header: self.header(),
            key: key(),
            position: ReplicaPosition::default(),
            object: object.into(),
        };
        self.step(Input::Message { from: B, id: RequestId(78), message: PeerMessage::Repair(repair) });
        self.commit_all();
    }

    /// Delivers a value write from a remote coordinator.
    pub(crate) fn value_from(&mut self, from: NodeId, dot: Dot) {
        let object = crate::peers::value(dot).encode().into();
        let header = self.header();
        let position = ReplicaPosition::default();
        let write =
            Write { edited: None, header, key: key(), position, durability: Durability::Synced, dot, object };
        self.step(Input::Message { from, id: RequestId(77), message: PeerMessage::Write(write) });
    }

    pub(crate) fn scope(bucket: &str) -> Scope {
        Scope { bucket_type: "default".to_owned(), bucket: Some(Bytes::copy_from_slice(bucket.as_bytes())) }
    }

    /// Sends a client request that sets a bucket's `max_siblings` property.
    pub(crate) fn set_max_siblings(&mut self, request_id: u64, bucket: &str, max_siblings: u32) {
        let patch = PropertiesPatch { max_siblings: Some(max_siblings), ..PropertiesPatch::default() };
        let scope = Self::scope(bucket);
        let change = PropertiesChange::Set(patch);
        let request = ClientRequest::SetProperties { scope, change, timeout_ms: 1_000 };
        self.step(Input::Client { request_id: ClientRequestId(request_id), request });
    }

    /// Delivers a peer's change to the property `coordinator` of the bucket that contains `key`.
    pub(crate) fn set_coordinator(&mut self, key: &Key, coordinator: CoordinatorScope) {
        self.set_properties(
            key,
            PropertiesPatch { coordinator: Some(coordinator), ..PropertiesPatch::default() },
        );
    }

    /// Delivers a peer's change to the properties of the bucket that contains `key`.
    pub(crate) fn set_properties(&mut self, key: &Key, patch: PropertiesPatch) {
        let bucket = Some(Bytes::copy_from_slice(key.bucket()));
        let scope = Scope { bucket_type: key.bucket_type().to_owned(), bucket };
        let request =
            ClientRequest::SetProperties { scope, change: PropertiesChange::Set(patch), timeout_ms: 1_000 };
        let mut peer = harness(3);
        peer.step(Input::Client { request_id: ClientRequestId(1), request });
        let (id, message) = peer.take_records_to(B).pop().expect("a record");
        self.step(Input::Message { from: C, id, message });
        self.commit_all();
        self.sent.clear();
    }

    pub(crate) fn max_siblings(&mut self, bucket: &str) -> u32 {
        self.replies.clear();
        self.step(Input::Client {
            request_id: ClientRequestId(90),
            request: ClientRequest::Properties(Self::scope(bucket)),
        });
        let Response::Properties(Ok(properties)) = self.take_response() else { panic!("no properties") };
        properties.max_siblings
    }

    /// Drains the sent messages and returns the bucket property records addressed to `node`.
    pub(crate) fn take_records_to(&mut self, node: NodeId) -> Vec<(RequestId, PeerMessage)> {
        let sent = std::mem::take(&mut self.sent);
        let records =
            sent.into_iter().filter(|(to, _, message)| *to == node && message.name() == "Properties");
        records.map(|(_, id, message)| (id, message)).collect()
    }
}

pub(crate) fn message_rows(rows: Vec<(Key, Bytes)>) -> Vec<(Key, gramme_object::MessageObject)> {
    rows.into_iter().map(|(key, object)| (key, object.into())).collect()
}
