//! Export requests, which read a hash range of a partition from its owners for backups and exports.
//!
//! One replica is not enough, because it may lack acknowledged writes. Replicas that were read at different
//! times cannot be merged: if one owner has already garbage-collected the record that a version was
//! superseded, that version would reappear. All owners are therefore queried, as in an anti-entropy exchange
//! ([`CompareRange`] without keys). Rows on which they agree are returned. The other keys are read with
//! ordinary gets, one at a time. Without concurrent writes there are no such keys.
//!
//! A backup matters most when most owners are down. The requester may therefore accept a single replica, and
//! the response lists the missing owners.
//!
//! The leaves of the owners' Merkle trees can be requested first. Leaves that have not changed since the last
//! backup need not be read. The others can be read from the nearest owner alone, and checked against their digests.

use std::collections::{BTreeMap, VecDeque};

use gramme_api::{
    ClientGet, CoordinatorScope, ExportPage, ExportSources, GetResult, HashedKey, Job, LeafDigests, Response,
    ScanBound,
};
use gramme_base::debug_panic;
use gramme_object::{Key, MessageObject};
use gramme_quorum::{GetError, GetOptions, Quorum, QuorumNotMet, ReplicaError};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{ShardContext, digest, request_header, to_replica_error};
use gramme_step::{ClientRequestId, Cost, Demand, Instant, RequestId, StepContext, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{CompareRange, CompareRangeReply, DiskPressure, Leaves, LeavesReply, RangeDigest};

use crate::Coordinator;
use crate::key_read::KeyReader;
use crate::list::{BucketReads, UnverifiedReplicas};
use crate::round::Round;
use crate::site::RangeQuorum;
use crate::table::Request;

/// The maximum number of concurrent export requests.
const MAX_CONCURRENT_EXPORTS: usize = 64;
/// The interval at which a response that waits for the rate limit checks whether its share has grown, in microseconds.
const RECHECK_US: u64 = 100_000;

/// One owner's row for a key: the digest of its versions and the encoded object.
type ReplicaRow = (Option<u128>, MessageObject);

/// A client request to export part of a partition.
#[derive(Clone, Debug)]
pub struct ClientExport {
    /// The key after which the partition export resumes. It applies only to keys that have the first hash of
    /// the range.
    pub after: Option<Key>,
    pub partition: PartitionId,
    pub kind: ExportKind,
    pub sources: ExportSources,
    /// The client's timeout, in milliseconds.
    pub timeout_ms: u32,
}

/// The kind of data that a backup or export request reads from a partition's owners: Merkle leaf digests or
/// rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportKind {
    /// An export of the leaf digests of the partition's Merkle tree.
    Leaves,
    /// An export of a partition's rows in an inclusive range of key hashes.
    Rows(u64, u64),
}

impl Coordinator {
    /// Starts an export request by querying the partition's owners.
    pub fn start_export(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        request: ClientExport,
    ) {
        let ClientExport { partition, kind, sources, timeout_ms, .. } = request;
        let exists = local.cluster.map.layout().assignment(partition).is_some();
        // No response waits for more than half of its timeout, so the debt could otherwise grow without limit.
        let debt = Cost::of_bytes(local.cx.balance(Job::Export).debt());
        let is_late = debt.duration_us(local.cx.budget.throttle.rate()) > u64::from(timeout_ms) * 500;
        if !exists || is_late || self.exports.len() >= MAX_CONCURRENT_EXPORTS {
            let error = if exists { GetError::Overloaded } else { GetError::Other };
            return local.cx.reply(request_id, error_response(kind, error));
        }
        let mut owners: Vec<NodeId> = local.cluster.map.read_owners(partition).collect();
        if sources == ExportSources::Nearest {
            owners = nearest_owner(local, partition).into_iter().collect();
        }
        let deadline = local.cx.deadline_after(timeout_ms);
        let export = PendingExport {
            request_id,
            partition,
            kind,
            sources,
            timeout_ms,
            cost: Cost::default(),
            responds_by: local.cx.deadline_after(timeout_ms / 2),
            stage: Stage::Collecting(Round::new(&owners)),
        };
        let id = self.exports.insert(local.cx, deadline, self.memory.acquire(0), export).id();
        for owner in owners {
            if local.cluster.link(owner).is_alive() {
                send_request(local, owner, id, request.clone());
            } else {
                self.on_export_outcome(local, id, owner, Err(ReplicaError::Down));
            }
        }
    }

    /// Handles an owner's rows for an export request. Returns `false` if `id` is not a pending export.
    pub fn on_export_rows(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: &mut CompareRangeReply,
    ) -> bool {
        let Some(export) = self.exports.get(id) else { return false };
        // A force-removed node can never verify that its data is complete.
        let is_accepted =
            !reply.is_corrupt || export.sources == ExportSources::Partial && from == local.cx.local_id();
        let outcome = match to_replica_error(reply.header.status) {
            Some(reason) => Err(reason),
            None if !is_accepted => Err(ReplicaError::Recovering),
            None => Ok(ExportPart::Rows {
                objects: std::mem::take(&mut reply.objects),
                through: ScanBound { hash: reply.through, key: reply.last_key.take() },
            }),
        };
        self.on_export_outcome(local, id, from, outcome);
        true
    }

    /// Handles an owner's Merkle leaves for an export request. Returns `false` if `id` is not a pending
    /// export.
    pub fn on_export_leaves(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: &LeavesReply,
    ) -> bool {
        let Some(export) = self.exports.get(id) else { return false };
        let found = reply.leaves.iter().find(|leaves| leaves.partition == export.partition);
        // An owner with a new disk would report no leaves.
        let is_eligible = match from == local.cx.local_id() {
            true => {
                export.sources == ExportSources::Partial
                    || local.store.check_eligible(export.partition).is_ok()
            }
            false => local.cluster.peers.is_eligible_for(from, export.partition, local.cx.now.monotonic),
        };
        let part = found.filter(|_| is_eligible).map(|found| ExportPart::Leaves(found.leaves.clone()));
        self.on_export_outcome(local, id, from, part.ok_or(ReplicaError::NotOwner));
        true
    }

    /// Records an owner's reply or failure, and ends the round if that decides it.
    pub(crate) fn on_export_outcome(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        outcome: Result<ExportPart, ReplicaError>,
    ) {
        if let Some(export) = self.exports.get_mut(id)
            && let Stage::Collecting(round) = &mut export.stage
        {
            round.record(node, outcome);
            self.try_end_export_round(local, id);
        }
    }

    /// Aborts the exports of partitions that a new layout has split.
    pub(crate) fn on_export_layout(&mut self, local: &mut ShardContext<'_>) {
        let is_obsolete = |export: &PendingExport| {
            !local.cluster.map.contains(export.partition) && matches!(export.stage, Stage::Collecting(_))
        };
        for id in self.exports.ids_where(is_obsolete) {
            let Some(export) = self.exports.remove(local.cx, id) else { continue };
            local.cx.reply(export.request_id, error_response(export.kind, GetError::Other));
        }
    }

    /// Handles an export's timer: sends the throttled response, or times out the owners that have not
    /// responded.
    pub fn on_export_timer(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(export) = self.exports.get_mut(id) else { return debug_panic!("the export has ended") };
        match &mut export.stage {
            Stage::Collecting(round) => {
                round.time_out();
                self.try_end_export_round(local, id);
            }
            // The page ends with the get in flight.
            Stage::Reading(_) => {}
            Stage::Throttled(_) => self.release_export(local.cx, id),
        }
    }

    /// Ends an export's round once its sources have responded or failed.
    pub(crate) fn try_end_export_round(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(export) = self.exports.get_mut(id) else { return debug_panic!("the export has ended") };
        let PendingExport { partition, kind, sources, .. } = export.state;
        let Stage::Collecting(round) = &mut export.state.stage else { return };
        let reads = BucketReads {
            r: Quorum::Majority,
            coordinator: CoordinatorScope::Site,
            unverified: UnverifiedReplicas::Replace,
        };
        let owners = RangeQuorum::new(local, reads).owner_set(local, partition);
        let quorum = local.cluster.map.quorum(partition).min(owners.required.into());
        if round.must_wait(local, sources, quorum) {
            return;
        }
        round.time_out();
        // The owners read concurrently, so only the largest part is charged.
        let bytes = round.replies().values().map(ExportPart::bytes).max().unwrap_or_default();
        export.state.cost = Cost::of_bytes(bytes as u64);
        let response = match (round.missing_owners(sources, quorum), kind) {
            (Err(not_met), _) => error_response(kind, GetError::Unavailable(not_met)),
            (Ok(missing), ExportKind::Leaves) => {
                Response::Leaves(Ok(LeafDigests { leaves: round.agreed_leaves(), missing }))
            }
            (Ok(missing), ExportKind::Rows(_, last)) => {
                let draft = round.compare_rows(local, last, missing);
                export.stage = Stage::Reading(draft);
                return self.read_next_export_key(local, id);
            }
        };
        self.respond_export(local.cx, id, response);
    }

    /// Starts the get of the next key on which the owners disagree, or responds if none remains.
    fn read_next_export_key(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(export) = self.exports.get_mut(id) else { return debug_panic!("the export has ended") };
        let timeout_ms = export.timeout_ms;
        let Stage::Reading(draft) = &mut export.stage else { return debug_panic!("the export has no rows") };
        if let Some(next) = draft.divergent.front() {
            let options = GetOptions { r: draft.r, timeout_ms, ..GetOptions::default() };
            let get = ClientGet::new(next.key.clone(), options);
            return self.start_key_read(local, KeyReader::Export(id), get);
        }
        let page = std::mem::take(&mut draft.page);
        self.respond_export(local.cx, id, Response::ExportRange(Ok(page)));
    }

    /// Adds the result of an export's get to its page.
    pub(crate) fn on_export_read(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        result: Result<GetResult, GetError>,
    ) {
        let found = match result {
            Ok(found) => found,
            Err(error) => return self.respond_export(local.cx, id, Response::ExportRange(Err(error))),
        };
        let Some(export) = self.exports.get_mut(id) else { return debug_panic!("the export has ended") };
        let is_late = export.remaining_ms(local.cx) <= export.timeout_ms / 2;
        let Stage::Reading(DraftPage { page, divergent, .. }) = &mut export.stage else {
            return debug_panic!("the export has no rows");
        };
        let Some(read) = divergent.pop_front() else { return debug_panic!("the export has no get") };
        let at = page.rows.partition_point(|(hash, key, _)| (*hash, key) < (read.hash.0, &read.key));
        if is_late && !divergent.is_empty() {
            // A short page lets the client continue, whereas a timeout would discard the work.
            divergent.clear();
            page.rows.truncate(at);
            page.through = ScanBound::at(&read);
        }
        page.rows.insert(at, (read.hash.0, read.key, found.object.to_backup_row()));
        self.read_next_export_key(local, id);
    }

    /// Sends the response to an export as soon as the rate limit allows.
    fn respond_export(&mut self, cx: &mut StepContext, id: RequestId, response: Response) {
        let Some(export) = self.exports.get_mut(id) else { return debug_panic!("the export has ended") };
        export.stage = Stage::Throttled(Box::new(response));
        self.release_export(cx, id);
    }

    /// Sends a throttled response, or sets its timer if it must still wait.
    fn release_export(&mut self, cx: &mut StepContext, id: RequestId) {
        let Some(export) = self.exports.get_mut(id) else { return debug_panic!("the export has ended") };
        let now = cx.now.monotonic;
        let due_at = Instant(cx.balance(Job::Export).ready_at()).min(export.responds_by);
        if now < due_at {
            return export.set_deadline(cx, due_at.min(now + RECHECK_US));
        }
        if let Some(PendingExport { request_id, cost, stage: Stage::Throttled(response), .. }) =
            self.exports.remove(cx, id).map(|export| export.state)
        {
            cx.charge(Job::Export, cost);
            cx.reply(request_id, *response);
        }
    }

    /// Returns how much of the rate limit the exports need. A backup has no request here while it stores a page.
    pub fn export_demand(&self, cx: &StepContext) -> Demand {
        if self.exports.len() > 0 || cx.budget.has_spent(Job::Export) { Demand::High } else { Demand::Idle }
    }
}

/// One owner's response to an export request.
#[derive(Debug)]
pub(crate) enum ExportPart {
    Leaves(Vec<(u32, RangeDigest)>),
    Rows { objects: Vec<(Key, MessageObject)>, through: ScanBound },
}

impl ExportPart {
    fn bytes(&self) -> usize {
        match self {
            Self::Leaves(leaves) => leaves.len() * size_of::<(u32, RangeDigest)>(),
            Self::Rows { objects, .. } => {
                objects.iter().map(|(key, object)| key.as_bytes().len() + object.len()).sum()
            }
        }
    }
}

/// An in-flight request that reads a partition's rows or Merkle leaf digests from its owners, for a backup or
/// export.
#[derive(Debug)]
pub(crate) struct PendingExport {
    request_id: ClientRequestId,
    partition: PartitionId,
    kind: ExportKind,
    sources: ExportSources,
    /// The timeout of the round, and of each get.
    timeout_ms: u32,
    /// The work of the round, which is charged with the response.
    cost: Cost,
    /// The time after which the response no longer waits for the rate limit.
    responds_by: Instant,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Collecting(Round<ExportPart>),
    Reading(DraftPage),
    /// The rate limit delays the finished response.
    Throttled(Box<Response>),
}

/// A page that lacks the rows on which the owners disagree.
#[derive(Debug)]
struct DraftPage {
    page: ExportPage,
    /// The keys of the missing rows, in the order of the page. The first one is being read.
    divergent: VecDeque<HashedKey>,
    r: Quorum,
}

impl Request for PendingExport {
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer> = Some(Timer::Export);
}

impl PendingExport {
    pub(crate) fn is_waiting_for(&self, node: NodeId) -> bool {
        matches!(&self.stage, Stage::Collecting(round) if round.waiting().contains(&node))
    }
}

impl Round<ExportPart> {
    /// Returns `true` if an owner has not responded, unless it is degraded and the export can do without it.
    fn must_wait(&self, local: &ShardContext<'_>, sources: ExportSources, quorum: usize) -> bool {
        let has_enough = match sources {
            ExportSources::All | ExportSources::Nearest => false,
            ExportSources::Healthy => self.replies().len() >= quorum,
            ExportSources::Partial => !self.replies().is_empty(),
        };
        self.waiting().iter().any(|owner| !has_enough || !local.cluster.peers.is_degraded(*owner))
    }

    /// Returns the owners that have failed, or an error if the export cannot do without them.
    fn missing_owners(&self, sources: ExportSources, quorum: usize) -> Result<Vec<NodeId>, QuorumNotMet> {
        let needed = match sources {
            ExportSources::All | ExportSources::Healthy => quorum,
            ExportSources::Partial | ExportSources::Nearest => 1,
        };
        if self.replies().len() < needed {
            let required = u8::try_from(quorum).unwrap_or(u8::MAX);
            let responded = self.replies().keys().copied().collect();
            return Err(QuorumNotMet::new(required, responded, self.failed().to_vec()));
        }
        Ok(self.failed().iter().map(|(node, _)| *node).collect())
    }

    /// Returns the digest of each non-empty Merkle leaf, with `None` for leaves on which the responding
    /// owners disagree.
    fn agreed_leaves(&self) -> Vec<(u32, Option<RangeDigest>)> {
        let mut found: BTreeMap<u32, Vec<RangeDigest>> = BTreeMap::new();
        for part in self.replies().values() {
            let ExportPart::Leaves(leaves) = part else { continue };
            for (number, sum) in leaves {
                found.entry(*number).or_default().push(*sum);
            }
        }
        let agreed = |sums: &[RangeDigest]| {
            let is_same =
                sums.len() == self.replies().len() && sums.windows(2).all(|pair| pair[0] == pair[1]);
            sums.first().copied().filter(|_| is_same)
        };
        found.into_iter().map(|(number, sums)| (number, agreed(&sums))).collect()
    }

    fn compare_rows(&self, local: &ShardContext<'_>, last: u64, missing: Vec<NodeId>) -> DraftPage {
        let parts = self.replies();
        let count = parts.len();
        let through = |part: &ExportPart| {
            if let ExportPart::Rows { through, .. } = part { Some(through.clone()) } else { None }
        };
        let through = parts.values().filter_map(through).min().unwrap_or(ScanBound::end_of(last));
        let mut found: BTreeMap<(u64, Key), Vec<ReplicaRow>> = BTreeMap::new();
        for part in parts.values() {
            let ExportPart::Rows { objects, .. } = part else { continue };
            for (key, object) in objects {
                let hashed_key = local.cluster.map.hash_key(key.clone());
                let digest = digest(&hashed_key, object).ok().flatten();
                if through.covers(&hashed_key) {
                    found
                        .entry((hashed_key.hash.0, hashed_key.key))
                        .or_default()
                        .push((digest, object.clone()));
                }
            }
        }
        // A write may exist on only one owner, so read from every owner that responded. There are at most 255.
        let r = if missing.is_empty() { Quorum::All } else { Quorum::Count(count as u8) };
        let mut page = ExportPage { rows: Vec::new(), through, missing };
        let mut divergent = VecDeque::new();
        for ((hash, key), mut replicas) in found {
            let digest = replicas[0].0;
            let is_same = digest.is_some() && replicas.iter().all(|(other, _)| *other == digest);
            // The digest is the same if an owner has purged a value whose expiry a concurrent write has extended.
            let is_same = is_same && !replicas.iter().any(|(_, object)| is_restorable(&key, object));
            match replicas.pop().filter(|_| is_same && replicas.len() + 1 == count) {
                Some((_, object)) => page.rows.push((hash, key, object)),
                None => divergent.push_back(local.cluster.map.hash_key(key)),
            }
        }
        DraftPage { page, divergent, r }
    }
}

fn nearest_owner(local: &ShardContext<'_>, partition: PartitionId) -> Option<NodeId> {
    let ShardContext { cx, cluster, store } = local;
    cluster.map.read_owners(partition).min_by_key(|owner| {
        let link = cluster.link(*owner);
        let is_eligible = match link.is_local() {
            true => store.check_eligible(partition).is_ok(),
            false => cluster.peers.is_eligible_for(*owner, partition, cx.now.monotonic),
        };
        (!is_eligible, link.is_slow(), !link.is_at_local_site(), link.round_trip_us().unwrap_or(u64::MAX))
    })
}

/// Returns `true` if merging the row with that of another owner may bring back a value.
fn is_restorable(key: &Key, row: &MessageObject) -> bool {
    key.is_crdt() && row.decode().is_ok_and(|object| object.siblings().len() > 1 && object.is_restorable(key))
}

fn error_response(kind: ExportKind, error: GetError) -> Response {
    match kind {
        ExportKind::Leaves => Response::Leaves(Err(error)),
        ExportKind::Rows(..) => Response::ExportRange(Err(error)),
    }
}

fn send_request(local: &mut ShardContext<'_>, owner: NodeId, id: RequestId, request: ClientExport) {
    let ClientExport { partition, kind, after, timeout_ms, .. } = request;
    let ShardContext { cx, cluster, .. } = local;
    let message = match kind {
        ExportKind::Leaves => PeerMessage::Leaves(Leaves { partitions: vec![partition] }),
        ExportKind::Rows(first, last) => {
            let header = request_header(cluster, partition);
            PeerMessage::CompareRange(CompareRange {
                header,
                first,
                last,
                after,
                last_key: None,
                keys: Vec::new(),
                disk_pressure: DiskPressure::Normal,
                is_merged: false,
            })
        }
    };
    cx.send(owner, id, u64::from(timeout_ms) * 1_000, message);
}

/// Returns the inclusive hash range `first..=last`, or `None` if it is empty or not within `partition`.
///
/// The bounds default to those of the partition.
pub fn hash_range_in(partition: PartitionId, first: Option<u64>, last: Option<u64>) -> Option<(u64, u64)> {
    let (begin, end) = partition.range();
    let first = first.unwrap_or(begin);
    let last = last.unwrap_or(end);
    (begin <= first && first <= last && last <= end).then_some((first, last))
}
