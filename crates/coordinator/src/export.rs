//! Export requests, which read a hash range of a partition from its owners for backups and exports.
//!
//! One replica is not enough, because it may lack acknowledged writes. Replicas that were read at different
//! times cannot be merged: if one owner has already garbage-collected the record that a version was
//! superseded, that version would reappear. All owners are therefore queried, as in an anti-entropy exchange
//! ([`CompareRange`] without keys). Rows on which they agree are returned. For the other rows only the keys
//! are returned, and the requester fetches them with ordinary reads. Without concurrent writes there are no
//! such rows.
//!
//! A backup matters most when most owners are down. The requester may therefore accept a single replica, and
//! the response lists the missing owners.
//!
//! The leaves of the owners' Merkle trees can be requested first. Leaves that have not changed since the last
//! backup need not be read.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_api::{ExportPage, ExportSources, LeafDigests, Response, ScanBound};
use gramme_base::debug_panic;
use gramme_gossip::MemberState;
use gramme_object::{Key, Object};
use gramme_quorum::{GetError, QuorumNotMet, ReplicaError};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{ShardContext, digest, request_header, to_replica_error};
use gramme_step::{ClientRequestId, RequestId, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{CompareRange, CompareRangeReply, Leaves, LeavesReply, RangeDigest};

use crate::Coordinator;
use crate::table::Request;

/// The maximum number of concurrent export requests.
const MAX_CONCURRENT_EXPORTS: usize = 64;

/// One owner's row for a key: the digest of its versions and the encoded object.
type ReplicaRow = (Option<u128>, Bytes);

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
        // Reject the request if throttling would delay the response by more than half of the timeout.
        let is_late = self.next_export_at > local.cx.now.monotonic + u64::from(timeout_ms) * 500;
        if !exists || is_late || self.exports.len() >= MAX_CONCURRENT_EXPORTS {
            let error = if exists { GetError::Overloaded } else { GetError::Other };
            return local.cx.reply(request_id, error_response(kind, error));
        }
        let owners: Vec<NodeId> = local.cluster.map.read_owners(partition).collect();
        let deadline = local.cx.deadline_after(timeout_ms);
        let export = PendingExport {
            request_id,
            partition,
            kind,
            sources,
            waiting: owners.iter().copied().collect(),
            parts: BTreeMap::new(),
            failed: Vec::new(),
            throttled_response: None,
        };
        let id = self.exports.insert(local.cx, deadline, self.memory.acquire(0), export).id();
        for owner in owners {
            if owner == local.cx.local_id() || local.cluster.peers.state(owner) == MemberState::Alive {
                send_request(local, owner, id, request.clone());
            } else {
                self.on_export_failure(local, id, owner, ReplicaError::Down);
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
        match to_replica_error(reply.header.status) {
            Some(reason) => self.on_export_failure(local, id, from, reason),
            None if !is_accepted => self.on_export_failure(local, id, from, ReplicaError::Recovering),
            None => {
                let part = ExportPart::Rows {
                    objects: std::mem::take(&mut reply.objects),
                    through: ScanBound { hash: reply.through, key: reply.last_key.take() },
                };
                self.on_part(local, id, from, part);
            }
        }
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
        match found.filter(|_| is_eligible) {
            Some(found) => self.on_part(local, id, from, ExportPart::Leaves(found.leaves.clone())),
            None => self.on_export_failure(local, id, from, ReplicaError::NotOwner),
        }
        true
    }

    fn on_part(&mut self, local: &mut ShardContext<'_>, id: RequestId, from: NodeId, part: ExportPart) {
        let Some(export) = self.exports.get_mut(id) else { return debug_panic!("the export has ended") };
        if export.waiting.remove(&from) {
            export.parts.insert(from, part);
        }
        self.complete_export(local, id);
    }

    pub(crate) fn on_export_failure(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        reason: ReplicaError,
    ) {
        let Some(export) = self.exports.get_mut(id) else { return };
        if export.waiting.remove(&node) {
            export.failed.push((node, reason));
        }
        self.complete_export(local, id);
    }

    /// Aborts the exports of partitions that a new layout has split.
    pub(crate) fn on_export_layout(&mut self, local: &mut ShardContext<'_>) {
        let is_obsolete = |export: &PendingExport| {
            !local.cluster.map.contains(export.partition) && export.throttled_response.is_none()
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
        if let Some(response) = export.throttled_response.take() {
            let request_id = export.request_id;
            self.exports.remove(local.cx, id);
            return local.cx.reply(request_id, response);
        }
        export.give_up_waiting();
        self.complete_export(local, id);
    }

    /// Responds to an export once its sources have responded or failed, throttled to the background rate
    /// limit.
    pub(crate) fn complete_export(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(export) = self.exports.get_mut(id) else { return debug_panic!("the export has ended") };
        if export.throttled_response.is_some() || export.must_wait(local) {
            return;
        }
        export.give_up_waiting();
        // The owners read concurrently, so only the largest part is charged.
        let bytes = export.parts.values().map(ExportPart::bytes).max().unwrap_or_default();
        let response = export.response(local);
        let ShardContext { cx, .. } = local;
        let rate = cx.throttle.rate().max(1);
        let now = cx.now.monotonic;
        let ready_at = self.next_export_at.max(now);
        self.next_export_at = ready_at + bytes as u64 * 1_000_000 / rate;
        if ready_at == now {
            let request_id = export.request_id;
            self.exports.remove(cx, id);
            return cx.reply(request_id, response);
        }
        export.throttled_response = Some(response);
        export.set_deadline(cx, ready_at);
    }
}

/// One owner's response to an export request.
#[derive(Debug)]
enum ExportPart {
    Leaves(Vec<(u32, RangeDigest)>),
    Rows { objects: Vec<(Key, Bytes)>, through: ScanBound },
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
    pub(crate) waiting: BTreeSet<NodeId>,
    parts: BTreeMap<NodeId, ExportPart>,
    failed: Vec<(NodeId, ReplicaError)>,
    /// The finished response to an export request, while the background throttle delays it.
    throttled_response: Option<Response>,
}

impl Request for PendingExport {
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer> = Some(Timer::Export);
}

impl PendingExport {
    /// Returns `true` if an owner has not responded, unless it is degraded and the export can do without it.
    fn must_wait(&self, local: &ShardContext<'_>) -> bool {
        let has_enough = match self.sources {
            ExportSources::All => false,
            ExportSources::Healthy => self.parts.len() >= local.cluster.map.quorum(self.partition),
            ExportSources::Partial => !self.parts.is_empty(),
        };
        self.waiting.iter().any(|owner| !has_enough || !local.cluster.peers.is_degraded(*owner))
    }

    fn give_up_waiting(&mut self) {
        let unresponsive = std::mem::take(&mut self.waiting);
        self.failed.extend(unresponsive.into_iter().map(|node| (node, ReplicaError::Timeout)));
    }

    fn response(&mut self, local: &ShardContext<'_>) -> Response {
        let required = local.cluster.map.quorum(self.partition);
        let responded: Vec<NodeId> = self.parts.keys().copied().collect();
        let missing: Vec<NodeId> = self.failed.iter().map(|(node, _)| *node).collect();
        if responded.len() < if self.sources == ExportSources::Partial { 1 } else { required } {
            let failed = std::mem::take(&mut self.failed);
            let required = u8::try_from(required).unwrap_or(u8::MAX);
            return error_response(
                self.kind,
                GetError::Unavailable(QuorumNotMet::new(required, responded, failed)),
            );
        }
        match self.kind {
            ExportKind::Leaves => Response::Leaves(Ok(LeafDigests { leaves: self.agreed_leaves(), missing })),
            ExportKind::Rows(_, last) => Response::ExportRange(Ok(self.agreed_rows(local, last, missing))),
        }
    }

    /// Returns the digest of each non-empty Merkle leaf, with `None` for leaves on which the responding
    /// owners disagree.
    fn agreed_leaves(&self) -> Vec<(u32, Option<RangeDigest>)> {
        let mut found: BTreeMap<u32, Vec<RangeDigest>> = BTreeMap::new();
        for part in self.parts.values() {
            let ExportPart::Leaves(leaves) = part else { continue };
            for (number, sum) in leaves {
                found.entry(*number).or_default().push(*sum);
            }
        }
        let agreed = |sums: &[RangeDigest]| {
            let is_same = sums.len() == self.parts.len() && sums.windows(2).all(|pair| pair[0] == pair[1]);
            sums.first().copied().filter(|_| is_same)
        };
        found.into_iter().map(|(number, sums)| (number, agreed(&sums))).collect()
    }

    fn agreed_rows(&mut self, local: &ShardContext<'_>, last: u64, missing: Vec<NodeId>) -> ExportPage {
        let parts = std::mem::take(&mut self.parts);
        let count = parts.len();
        let through = |part: &ExportPart| {
            if let ExportPart::Rows { through, .. } = part { Some(through.clone()) } else { None }
        };
        let through = parts.values().filter_map(through).min().unwrap_or(ScanBound::end_of(last));
        let mut found: BTreeMap<(u64, Key), Vec<ReplicaRow>> = BTreeMap::new();
        for part in parts.into_values() {
            let ExportPart::Rows { objects, .. } = part else { continue };
            for (key, object) in objects {
                let hashed_key = local.cluster.map.hash_key(key);
                let digest = digest(&hashed_key, &object).ok().flatten();
                if through.covers(&hashed_key) {
                    found.entry((hashed_key.hash.0, hashed_key.key)).or_default().push((digest, object));
                }
            }
        }
        // A partition has at most 255 owners.
        let responded = count as u8;
        let mut page = ExportPage { rows: Vec::new(), divergent: Vec::new(), through, responded, missing };
        for ((hash, key), mut replicas) in found {
            let digest = replicas[0].0;
            let is_same = digest.is_some() && replicas.iter().all(|(other, _)| *other == digest);
            // The digest is the same if an owner has purged a value whose expiry a concurrent write has extended.
            let is_same = is_same && !replicas.iter().any(|(_, object)| is_restorable(&key, object));
            match replicas.pop().filter(|_| is_same && replicas.len() + 1 == count) {
                Some((_, object)) => page.rows.push((hash, key, object)),
                None => page.divergent.push((hash, key)),
            }
        }
        page
    }
}

/// Returns `true` if merging the row with that of another owner may bring back a value.
fn is_restorable(key: &Key, row: &Bytes) -> bool {
    key.is_crdt()
        && Object::decode(row).is_ok_and(|object| object.siblings().len() > 1 && object.is_restorable(key))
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
