//! Requests the other owners' seen-sets for tombstone GC, without comparing any rows.
//!
//! Tombstone GC may use an owner's report only once all writes in it have been merged locally. A full sync
//! ensures that, but it is throttled, and takes longer the more the replicas differ. If collection depended on
//! it, a slow exchange would stop collection.
//!
//! Replicas normally receive every write directly. If the local seen-set includes the reported one, a full sync
//! would bring no new write, so the report is valid as it is. Under load, a report may contain writes that are
//! still in transit, and is checked again when the next one arrives. Only if they are still missing then does
//! the partition need a full sync.
//!
//! The request is an ordinary `Roots` message. It does not wait for a running exchange, and is not throttled,
//! because its size does not depend on the amount of data.

use std::collections::{BTreeMap, BTreeSet};

use gramme_base::planted;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{OwnerReport, ShardContext};
use gramme_step::{Instant, RESPONSE_TIMEOUT_US, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Roots, RootsReply};

use super::transfer::is_new_owner;
use super::{MAX_FULL_SYNCS_PER_EXCHANGE, combined_digest};

/// The interval between requests for a partition's report, in microseconds. Two intervals must be shorter than
/// the delay after which the owners collect a tombstone.
const POLL_INTERVAL_US: u64 = 2_500_000;

/// Requests one peer's seen-sets for the partitions that have garbage to collect.
#[derive(Debug, Default)]
pub(super) struct ReportPoll {
    next_at: Instant,
    /// The in-flight request, and each partition's `stable_before` time from when it was sent.
    request: Option<(RequestId, BTreeMap<PartitionId, u64>)>,
    /// The partition after which the next request continues, if the last reply did not cover all partitions.
    cursor: Option<PartitionId>,
    /// The reports that contained writes that this node had not seen.
    early: BTreeMap<PartitionId, OwnerReport>,
    /// The partitions in which the peer has writes that did not arrive between two reports.
    pub(super) incomplete: BTreeSet<PartitionId>,
}

impl ReportPoll {
    /// Returns `true` if the next request should be sent.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.next_at <= now
    }

    /// Requests the reports for those of `partitions` that `peer` owns.
    pub(super) fn send(&mut self, local: &mut ShardContext<'_>, peer: NodeId, partitions: &[PartitionId]) {
        let layout = local.cluster.map.layout();
        let local_id = local.cx.local_id();
        let now = local.cx.now.monotonic;
        let cursor = self.cursor.take();
        let is_wanted = |id: &PartitionId| {
            cursor.is_none_or(|cursor| *id > cursor)
                && layout.is_any_owner(*id, peer)
                && !is_new_owner(layout, *id, peer)
        };
        let requested: BTreeMap<PartitionId, u64> = partitions
            .iter()
            .copied()
            .filter(is_wanted)
            .take(MAX_FULL_SYNCS_PER_EXCHANGE)
            .map(|id| (id, local.cluster.stable_before(local_id, id)))
            .collect();
        if requested.is_empty() {
            // The first request for new garbage is not delayed, so a restarted node soon shortens its contexts.
            self.next_at = if cursor.is_some() { now + POLL_INTERVAL_US } else { now };
            return;
        }
        let roots = Roots {
            digest: combined_digest(&local.shared_with(peer)),
            seen_set_partitions: requested.keys().copied().collect(),
            shard_range: local.cx.shard_range,
        };
        let id = local.cx.next_request_id();
        local.cx.send(peer, id, RESPONSE_TIMEOUT_US, PeerMessage::Roots(roots));
        self.request = Some((id, requested));
        self.next_at = now + RESPONSE_TIMEOUT_US;
    }

    /// Passes the valid reports in a reply to tombstone GC. Returns `false` if the reply belongs to another
    /// request.
    pub(super) fn on_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
        id: RequestId,
        reply: &RootsReply,
    ) -> bool {
        let Some((_, requested)) = self.request.take_if(|(pending, _)| *pending == id) else { return false };
        for seen in &reply.seen {
            let partition = seen.partition;
            let Some(&stable_before_ms) = requested.get(&partition) else { continue };
            let earlier = self.early.remove(&partition);
            // The seen-set of a recovering replica proves nothing about the writes that it once had.
            if reply.ineligible.contains(&partition) && !planted!(StrictFloorFromRecovering)
                || local.store.check_eligible(partition).is_err()
            {
                continue;
            }
            let is_missing = earlier
                .is_some_and(|earlier| local.store.try_record_report(partition, peer, earlier).is_err());
            let report = OwnerReport {
                seen: seen.dots.clone(),
                stable_before_ms,
                epoch: seen.epoch,
                ballots: Some(seen.ballots),
            };
            if let Err(report) = local.store.try_record_report(partition, peer, report) {
                self.early.insert(partition, report);
                self.incomplete.extend(is_missing.then_some(partition));
            }
        }
        let last = reply.seen.last().map(|seen| seen.partition);
        let is_partial =
            requested.len() == MAX_FULL_SYNCS_PER_EXCHANGE || last != requested.keys().next_back().copied();
        self.cursor = last.filter(|_| is_partial);
        self.next_at = local.cx.now.monotonic + if self.cursor.is_some() { 0 } else { POLL_INTERVAL_US };
        true
    }
}
