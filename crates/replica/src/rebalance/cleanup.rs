//! Drains and deletes the partitions that this node no longer owns (`docs/rebalancing.md`).
//!
//! The node requests that the owners sync each such partition from it, and deletes the partition once enough
//! owners have confirmed. This module also reports a shard's transfer progress.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::{HashedKey, HostStatus};
use gramme_base::planted;
use gramme_repair::AntiEntropy;
use gramme_ring::change::LayoutId;
use gramme_ring::transfer::OutboundTransfers;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{ShardContext, request_header, to_replica_error};
use gramme_step::{Instant, LoadFailed, RequestId, ScanPage};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Drain, DrainReply, Health, Priority, Progress};

/// The time to live of a request that an owner fetch the data of a partition that this node no longer owns,
/// in microseconds.
const MESSAGE_TTL_US: u64 = 5_000_000;
/// The delay before retrying a failed request that an owner fetch the data of a partition that this node no
/// longer owns, in microseconds.
const RETRY_INTERVAL_US: u64 = 2_000_000;

#[derive(Debug, Default)]
pub(crate) struct PartitionCleanup {
    outbound: OutboundTransfers,
    /// The in-flight requests that owners fetch this node's formerly owned partitions, each with its
    /// partition, target owner and partition epoch.
    pending: BTreeMap<RequestId, (PartitionId, NodeId, LayoutId)>,
    /// The scan that is currently deleting the rows of a partition that this node no longer owns.
    delete_pass: Option<DeletePass>,
}

/// One scan that deletes the rows of a partition. The partition is known to be empty after a pass that finds
/// no rows.
#[derive(Debug)]
struct DeletePass {
    partition: PartitionId,
    found_rows: bool,
    /// The key after which the deletion of a partition's rows resumes once there is capacity for more
    /// batches.
    resume_after: Option<HashedKey>,
}

impl PartitionCleanup {
    /// Starts tracking formerly owned partitions, whose data the current owners must fetch, once the current
    /// cluster layout is durable.
    ///
    /// From then on, nothing is written to the partitions that this node no longer owns.
    pub(crate) fn on_fenced(&mut self, local: &mut ShardContext<'_>) {
        if local.cluster.layouts.fenced() == local.cluster.map.layout().id() {
            self.outbound.on_layout(local.cluster.map.layout(), local.store.former_partitions());
        }
        if planted!(DropUnconfirmed) {
            let former: Vec<_> = local.store.former_partitions().collect();
            for partition in former {
                local.store.start_dropping(local.cx, partition);
            }
        }
    }

    /// Sends the due requests that owners fetch this node's formerly owned partitions, and continues deleting
    /// the partitions that they have fetched.
    pub(crate) fn on_timer(&mut self, local: &mut ShardContext<'_>) {
        self.request_drains(local);
        self.drop_next(local);
    }

    /// Requests that the current owners fetch the data of partitions that this node no longer owns.
    fn request_drains(&mut self, local: &mut ShardContext<'_>) {
        let now = local.cx.now.monotonic;
        let Self { outbound, pending, .. } = self;
        let due = outbound.due_requests(now.0, |node| local.cluster.link(node).is_alive());
        // The replies to earlier requests were lost.
        let retried: BTreeSet<_> = due.iter().copied().collect();
        pending.retain(|_, (partition, owner, _)| !retried.contains(&(*partition, *owner)));
        for (partition, owner) in due {
            let ShardContext { cx, cluster, .. } = local;
            let id = cx.next_request_id();
            let header = request_header(cluster, partition);
            pending.insert(id, (partition, owner, header.epoch));
            cx.send(owner, id, MESSAGE_TTL_US, PeerMessage::Drain(Drain { header }));
        }
    }

    pub(crate) fn on_drain_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: &DrainReply,
    ) {
        let Some((partition, owner, epoch)) = self.pending.remove(&id).filter(|(_, owner, _)| *owner == from)
        else {
            return;
        };
        if to_replica_error(reply.header.status).is_some() {
            return self.outbound.on_failed(partition, owner, (local.cx.now.monotonic + RETRY_INTERVAL_US).0);
        }
        if self.outbound.on_confirmed(partition, owner, epoch) {
            self.outbound.remove(partition);
            local.store.start_dropping(local.cx, partition);
            self.drop_next(local);
        }
    }

    /// Schedules a retry of a request that an owner fetch a formerly owned partition, after the request was
    /// definitely not executed.
    pub(crate) fn on_failed(&mut self, now: Instant, id: RequestId) {
        if let Some((partition, owner, _)) = self.pending.remove(&id) {
            self.outbound.on_failed(partition, owner, (now + RETRY_INTERVAL_US).0);
        }
    }

    /// Starts or resumes deleting a partition that has been handed over to its new owners, if there is write
    /// capacity.
    fn drop_next(&mut self, local: &mut ShardContext<'_>) {
        let ShardContext { cx, store, .. } = local;
        if store.is_full(cx, Priority::Background) {
            return;
        }
        if let Some(pass) = &mut self.delete_pass {
            if let Some(after) = pass.resume_after.take() {
                store.scan_dropped(cx, pass.partition, Some(after));
            }
        } else {
            let next = store.next_to_drop();
            self.delete_pass =
                next.map(|partition| DeletePass { partition, found_rows: false, resume_after: None });
            if let Some(partition) = next {
                store.scan_dropped(cx, partition, None);
            }
        }
    }

    /// Deletes a page of rows from a partition that is being dropped.
    pub(crate) fn on_page(
        &mut self,
        local: &mut ShardContext<'_>,
        partition: PartitionId,
        result: Result<ScanPage, LoadFailed>,
    ) {
        // After a split, a page may belong to a partition that no longer exists.
        let Some(mut pass) = self.delete_pass.take_if(|pass| pass.partition == partition) else { return };
        let ShardContext { cx, cluster, store } = local;
        // If the read failed, the next pass repeats it.
        let Ok(page) = result else { return };
        pass.found_rows |= !page.rows.is_empty();
        for (hashed_key, stored) in &page.rows {
            store.drop_row(cx, hashed_key, stored);
        }
        // An empty page is not necessarily the last one: its rows may have been deleted since.
        let is_last = page.next.is_none() || planted!(StopAtGap) && page.rows.is_empty();
        if !is_last {
            self.delete_pass = Some(DeletePass { resume_after: page.next, ..pass });
            return self.drop_next(local);
        }
        if !pass.found_rows || planted!(StopAtGap) {
            store.finish_dropping(cx, cluster.map.layout(), partition);
        }
        self.drop_next(local);
    }
}

/// Returns a shard's partition transfer progress and health.
pub(crate) fn progress(local: &ShardContext<'_>, anti_entropy: &AntiEntropy) -> Progress {
    let ShardContext { cluster, store, .. } = local;
    let fenced = cluster.layouts.fenced();
    let is_transferring = |partition: &PartitionId| !cluster.map.is_stable(*partition);
    let ineligible =
        |partition: &PartitionId| is_transferring(partition) && store.check_eligible(*partition).is_err();
    let mut complete = match planted!(CompleteEarly) {
        true => cluster.map.layout().transferring().map(|(partition, _)| partition).collect(),
        false => anti_entropy.completed_transfers(local, fenced),
    };
    complete.retain(|partition| !ineligible(partition));
    let ineligible = store.totals().map(|(id, _)| id).filter(ineligible).collect();
    let HostStatus { is_unresponsive, disk_used_percent, disk_free_bytes, pending_repair, traffic } =
        local.cx.host.clone();
    let needs_anti_entropy = anti_entropy.has_unsynced_peer(local.cx, cluster);
    let health = Health {
        large_groups: Vec::new(),
        large_collections: Vec::new(),
        disk_free_bytes,
        needs_anti_entropy,
        sees_split_brain: cluster.peers.sees_split_brain(),
        is_unresponsive,
        disk_used_percent,
        pending_repair,
        receiving: None,
        traffic,
        indexes: Vec::new(),
        awaited_replicas: Vec::new(),
        unreachable: Vec::new(),
    };
    Progress {
        layout: fenced,
        complete,
        ineligible,
        has_pending_handoff: store.has_pending_handoff(),
        health,
    }
}
