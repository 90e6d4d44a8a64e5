//! Excerpts: the rows of a partition's owners between two hashes. Backups and exports are made of them.
//!
//! One owner's copy is not enough, since it may lack acknowledged writes. Copies that were read at different moments cannot
//! be merged: if one owner has already forgotten that a version was replaced, that version would reappear. So all owners are
//! asked, as in an exchange ([`CompareRange`] without keys). Rows on which they agree are returned. Of the others only the keys are
//! returned, and the requester reads them as any client would. Without concurrent writes there are none. A backup matters
//! most when most owners are down. So the requester may accept the copy of a single owner, and is told which owners are
//! missing.
//!
//! The leaves of the owners' hash trees can be requested first. Those that have not changed since the last backup need not
//! be read.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_api::{ExportPage, LeafDigests, Response, ScanBound};
use gramme_gossip::MemberState;
use gramme_object::Key;
use gramme_quorum::{GetError, QuorumNotMet, ReplicaError};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{ShardContext, digest, request_header, to_replica_error};
use gramme_step::{ClientRequestId, Instant, RequestId, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{CompareRange, CompareRangeReply, Leaves, LeavesReply, RangeDigest};

use crate::Coordinator;

/// Limit of concurrent excerpts.
const MAX_CONCURRENT_EXPORTS: usize = 64;

/// An owner's copy of a key, with the digest of its versions.
type ReplicaRow = (Option<u128>, Bytes);

/// A client's request for an excerpt.
#[derive(Clone, Debug)]
pub struct ClientExport {
    /// Of the first hash, only the keys after this one.
    pub after: Option<Key>,
    pub partition: PartitionId,
    pub kind: ExportKind,
    /// Whether one owner is enough, instead of a quorum.
    pub is_partial: bool,
    /// How long the client waits, in milliseconds.
    pub timeout_ms: u32,
}

/// What an excerpt asks of each owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportKind {
    /// The leaves of its hash tree.
    Leaves,
    /// Its rows between two hashes, both included.
    Rows(u64, u64),
}

impl Coordinator {
    pub fn start_export(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        request: ClientExport,
    ) {
        let ClientExport { partition, kind, is_partial, timeout_ms, .. } = request;
        let exists = local.cluster.map.layout().assignment(partition).is_some();
        // Refused if the pace would hold the response back for more than half of the timeout.
        let is_late = self.next_export_at > local.cx.now.monotonic + u64::from(timeout_ms) * 500;
        if !exists || is_late || self.exports.len() >= MAX_CONCURRENT_EXPORTS {
            let error = if exists { GetError::Overloaded } else { GetError::Other };
            return local.cx.reply(request_id, error_response(kind, error));
        }
        let owners: Vec<NodeId> = local.cluster.map.read_owners(partition).collect();
        let (id, deadline) = (local.cx.next_request_id(), local.cx.deadline_after(timeout_ms));
        let export = PendingExport {
            request_id,
            partition,
            kind,
            is_partial,
            waiting: owners.iter().copied().collect(),
            parts: BTreeMap::new(),
            failed: Vec::new(),
            deadline,
            throttled_response: None,
        };
        self.exports.insert(id, export);
        local.cx.timers.set(deadline, Timer::Export(id));
        for owner in owners {
            if owner == local.cx.local_id() || local.cluster.peers.state(owner) == MemberState::Alive {
                send_request(local, owner, id, request.clone());
            } else {
                self.on_export_failure(local, id, owner, ReplicaError::Down);
            }
        }
    }

    /// Takes a reply if it belongs to an excerpt. Returns whether it does.
    pub fn on_export_rows(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: &mut CompareRangeReply,
    ) -> bool {
        let Some(export) = self.exports.get(&id) else { return false };
        // A node that was given up never learns whether its data is complete.
        let is_accepted = !reply.is_corrupt || export.is_partial && from == local.cx.local_id();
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

    /// The same for leaves.
    pub fn on_export_leaves(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: &LeavesReply,
    ) -> bool {
        let Some(export) = self.exports.get(&id) else { return false };
        let found = reply.leaves.iter().find(|leaves| leaves.partition == export.partition);
        // An owner with a new disk would report no leaves.
        let is_eligible = match from == local.cx.local_id() {
            true => export.is_partial || local.store.check_eligible(export.partition).is_ok(),
            false => local.cluster.peers.is_eligible_for(from, export.partition, local.cx.now.monotonic),
        };
        match found.filter(|_| is_eligible) {
            Some(found) => self.on_part(local, id, from, ExportPart::Leaves(found.leaves.clone())),
            None => self.on_export_failure(local, id, from, ReplicaError::NotOwner),
        }
        true
    }

    fn on_part(&mut self, local: &mut ShardContext<'_>, id: RequestId, from: NodeId, part: ExportPart) {
        let Some(export) = self.exports.get_mut(&id) else { return };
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
        let Some(export) = self.exports.get_mut(&id) else { return };
        if export.waiting.remove(&node) {
            export.failed.push((node, reason));
        }
        self.complete_export(local, id);
    }

    /// An excerpt of a partition that was split is aborted.
    pub(crate) fn on_export_layout(&mut self, local: &mut ShardContext<'_>) {
        let is_obsolete = |export: &PendingExport| {
            !local.cluster.map.contains(export.partition) && export.throttled_response.is_none()
        };
        let obsolete: Vec<RequestId> =
            self.exports.iter().filter(|(_, export)| is_obsolete(export)).map(|(id, _)| *id).collect();
        for export in obsolete.into_iter().filter_map(|id| self.exports.remove(&id)) {
            local.cx.reply(export.request_id, error_response(export.kind, GetError::Other));
        }
    }

    /// The deadline has come, or the pace allows the response.
    pub fn on_export_timer(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(export) = self.exports.get_mut(&id) else { return };
        if let Some(response) = export.throttled_response.take() {
            let request_id = export.request_id;
            self.exports.remove(&id);
            return local.cx.reply(request_id, response);
        }
        let unresponsive = std::mem::take(&mut export.waiting);
        export.failed.extend(unresponsive.into_iter().map(|node| (node, ReplicaError::Timeout)));
        self.complete_export(local, id);
    }

    /// Responds once all owners answered or failed, at the rate of background work.
    fn complete_export(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(export) = self.exports.get_mut(&id).filter(|export| export.waiting.is_empty()) else {
            return;
        };
        if export.throttled_response.is_some() {
            return;
        }
        // The owners read at the same time, so only the largest part counts.
        let bytes = export.parts.values().map(ExportPart::bytes).max().unwrap_or_default();
        let response = export.response(local);
        let ShardContext { cx, .. } = local;
        cx.timers.cancel(export.deadline, Timer::Export(id));
        let rate = cx.throttle.rate().max(1);
        let now = cx.now.monotonic;
        let ready_at = self.next_export_at.max(now);
        self.next_export_at = ready_at + bytes as u64 * 1_000_000 / rate;
        if ready_at == now {
            let request_id = export.request_id;
            self.exports.remove(&id);
            return cx.reply(request_id, response);
        }
        export.throttled_response = Some(response);
        cx.timers.set(ready_at, Timer::Export(id));
    }
}

/// An owner's part of an excerpt.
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

/// An excerpt under way.
#[derive(Debug)]
pub(crate) struct PendingExport {
    request_id: ClientRequestId,
    partition: PartitionId,
    kind: ExportKind,
    /// Whether one owner is enough, instead of a quorum.
    is_partial: bool,
    pub(crate) waiting: BTreeSet<NodeId>,
    parts: BTreeMap<NodeId, ExportPart>,
    failed: Vec<(NodeId, ReplicaError)>,
    deadline: Instant,
    /// The response, while the pace of background work holds it back.
    throttled_response: Option<Response>,
}

impl PendingExport {
    fn response(&mut self, local: &ShardContext<'_>) -> Response {
        let required = local.cluster.map.quorum(self.partition);
        let responded: Vec<NodeId> = self.parts.keys().copied().collect();
        let missing: Vec<NodeId> = self.failed.iter().map(|(node, _)| *node).collect();
        if responded.len() < if self.is_partial { 1 } else { required } {
            let failed = std::mem::take(&mut self.failed);
            let required = u8::try_from(required).unwrap_or(u8::MAX);
            return error_response(
                self.kind,
                GetError::Unavailable(QuorumNotMet { required, responded, failed }),
            );
        }
        match self.kind {
            ExportKind::Leaves => Response::Leaves(Ok(LeafDigests { leaves: self.agreed_leaves(), missing })),
            ExportKind::Rows(_, last) => Response::ExportRange(Ok(self.agreed_rows(local, last, missing))),
        }
    }

    /// The sums of the leaves that are not empty. `None` where the owners that answered differ.
    fn agreed_leaves(&self) -> Vec<(u32, Option<RangeDigest>)> {
        let mut found: BTreeMap<u32, Vec<RangeDigest>> = BTreeMap::new();
        for part in self.parts.values() {
            let ExportPart::Leaves(leaves) = part else { continue };
            leaves.iter().for_each(|(number, sum)| found.entry(*number).or_default().push(*sum));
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
        // At most as many as there are slots.
        let responded = count as u8;
        let mut page = ExportPage { rows: Vec::new(), divergent: Vec::new(), through, responded, missing };
        for ((hash, key), mut replicas) in found {
            let digest = replicas[0].0;
            let is_same = digest.is_some() && replicas.iter().all(|(other, _)| *other == digest);
            match replicas.pop().filter(|_| is_same && replicas.len() + 1 == count) {
                Some((_, object)) => page.rows.push((hash, key, object)),
                None => page.divergent.push((hash, key)),
            }
        }
        page
    }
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

/// The hash range of a request, if it lies within the partition.
pub fn hash_range_in(partition: PartitionId, first: Option<u64>, last: Option<u64>) -> Option<(u64, u64)> {
    let (begin, end) = partition.range();
    let (first, last) = (first.unwrap_or(begin), last.unwrap_or(end));
    (begin <= first && first <= last && last <= end).then_some((first, last))
}
