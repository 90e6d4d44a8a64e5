//! Builds the status report for this node and its view of the cluster.

use std::collections::BTreeMap;

use gramme_api::{
    BackgroundStatus, BucketProperties, ClusterStatus, DEFAULT_TYPE, ExchangeProgress, HintBacklog,
    HostStatus, Job, NodeStatus, ScrubProgress, leaf_bits,
};
use gramme_coordinator::coordinator_shares;
use gramme_gossip::MemberState;
use gramme_quorum::Quorum;
use gramme_ring::{NodeId, PartitionId};
use gramme_wire::peer::DiskPressure;

use crate::global::GlobalStep;
use crate::shard::Shard;

impl GlobalStep<'_> {
    /// Returns `true` if every partition has enough reachable, quorum-eligible owners for the default read
    /// and write quorums. See [`Replica::is_ready`](crate::Replica::is_ready).
    pub(crate) fn is_ready(&self) -> bool {
        self.partitions_with_quorum() == self.cluster.map.layout().partitions().len()
    }

    /// Returns the number of partitions that have enough reachable, quorum-eligible owners for the default quorums.
    pub(crate) fn partitions_with_quorum(&self) -> usize {
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        let layout = cluster.map.layout();
        let now = cx.now.monotonic;
        let properties = cluster.buckets.get(DEFAULT_TYPE, b"").unwrap_or_default();
        let BucketProperties { r, w, .. } = properties;
        let ineligible_by_node =
            cluster.map.others(cx.local_id()).filter_map(|id| Some((id, cluster.peers.ineligible(id, now)?)));
        let ineligible_by_node: BTreeMap<NodeId, &[PartitionId]> = ineligible_by_node.collect();
        let is_default_quorum =
            [r, w].iter().all(|required| matches!(required, Quorum::Default | Quorum::Majority));
        let n = layout.replication_factor();
        let required = [r, w].map(|required| required.resolve(n, Quorum::Majority).unwrap_or(u8::MAX));
        let required = required.into_iter().max().map(usize::from).filter(|_| !is_default_quorum);
        let all_eligible = self.all_eligible() && self.are_peers_eligible();
        if all_eligible && required.is_none() {
            return layout.partitions().len();
        }
        if let Some(partitions) = self.partitions_served_by_site(&properties) {
            return partitions;
        }
        let has_quorum = |&partition: &PartitionId| {
            let owners = layout.read_owners(partition);
            let required = required.unwrap_or_else(|| cluster.map.quorum(partition));
            let is_eligible = |owner: &NodeId| match *owner == cx.local_id() {
                true => self.can_count(partition, required),
                false => {
                    ineligible_by_node.get(owner).is_some_and(|exceptions| !exceptions.contains(&partition))
                }
            };
            owners.filter(is_eligible).count() >= required
        };
        layout.partitions().filter(has_quorum).count()
    }

    pub(crate) fn are_peers_eligible(&self) -> bool {
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        let now = cx.now.monotonic;
        cluster.map.others(cx.local_id()).all(|other| cluster.peers.is_quorum_eligible(other, now))
    }

    pub(crate) fn status(&self) -> ClusterStatus {
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        let layout = cluster.map.layout();
        let now = cx.now.monotonic;
        let recovering = self.shards().flat_map(|shard| shard.store.recovering_partitions());
        let scrubs = self.shards().filter_map(|shard| shard.scrub.progress(now));
        // The default bucket type always exists.
        let default = cluster.buckets.get(DEFAULT_TYPE, b"");
        let joined = cluster.members.joined().filter(|joined| !layout.is_member(*joined));
        let partitions = layout.partitions_per_node();
        let shares = coordinator_shares(cluster, cx.local_id());
        let node_status = |id| {
            self.node_status(
                id,
                partitions.get(&id).copied().unwrap_or(0),
                shares.get(&id).copied().unwrap_or(0.0),
            )
        };
        let partitions_below = |owners: u8| {
            layout.partitions().filter(|id| layout.read_owners(*id).count() < owners.into()).count()
        };
        let nodes: Vec<_> = layout.members().iter().map(|member| node_status(member.id)).collect();
        ClusterStatus {
            is_cleaning_indexes: self.shards().any(|shard| shard.store.indexes.is_cleaning_up()),
            node: cx.local_id(),
            monotonic_us: now.0,
            time: cluster.clock.cluster_time(cx.now),
            replicas: layout.replication_factor(),
            wanted_replicas: layout.wanted_replication_factor(),
            partitions_below_n: partitions_below(layout.replication_factor()),
            r: default.map(|properties| properties.r).unwrap_or_default(),
            w: default.map(|properties| properties.w).unwrap_or_default(),
            layout: layout.version(),
            cluster_version: layout.cluster_version(),
            properties: cluster.buckets.digest(),
            members: cluster.members.digest(),
            partitions: 1 << layout.depth(),
            transferring: layout.transferring().count(),
            is_under_replicated: layout.is_under_replicated(),
            single_owner_partitions: partitions_below(2),
            has_quorums: self.is_ready(),
            excessive_quorum: cluster
                .buckets
                .excessive_quorum(layout.replication_factor())
                .cloned()
                .map(Box::new),
            is_paused: cluster.peers.transfer_pause.1,
            leaves: 1 << leaf_bits(layout),
            recovering: self.totals().recovering,
            background: self.background_status(),
            last_backup_ms: cluster.buckets.last_backup_ms(),
            backup_max_age_secs: cluster.buckets.backup_max_age_secs(),
            backup_locations: cluster.buckets.backup_locations(),
            scrub: scrubs.reduce(ScrubProgress::merge),
            gc_pending: self.shards().map(|shard| shard.store.gc_pending_keys()).sum(),
            gc_lag_us: self.shards().map(|shard| shard.store.gc_lag_us()).max().unwrap_or_default(),
            gc_blocked_by: self.gc_blockers(),
            recovery_blocked_by: cluster.hint_holders(
                cx.local_id(),
                &distinct(recovering.flat_map(|partition| cluster.map.all_owners(partition))),
            ),
            joined: joined.map(|joined| (joined, cluster.peers.state(joined))).collect(),
            metadata: cluster.members.metadata(),
            removed_metadata: cluster.members.removed_metadata(),
            indexes: self.index_statuses(&nodes),
            sites: self.site_statuses(),
            nodes,
        }
    }

    fn background_status(&self) -> BackgroundStatus {
        let throttle = &self.shard.cx.budget.throttle;
        let shares = Job::ALL.map(|job| (job, self.shards().map(|shard| shard.cx.budget.share(job)).sum()));
        let shares = shares.into_iter().filter(|(_, share)| *share > 0).collect();
        BackgroundStatus { rate: throttle.rate(), max_rate: throttle.max_rate(), shares }
    }

    /// Returns the unreachable or degraded members that are blocking tombstone GC.
    fn gc_blockers(&self) -> Vec<NodeId> {
        let owners =
            self.shards().flat_map(|shard| shard.store.gc_partitions()).flat_map(|(_, others)| others);
        let waits_for_all = self.shards().any(|shard| shard.store.is_lww_gc_blocked());
        let members = self.cluster.map.others(self.shard.cx.local_id()).filter(|_| waits_for_all);
        distinct(owners.chain(members).filter(|node| !self.cluster.link(*node).is_responsive()))
    }

    /// Returns [`NodeStatus::replication_lag_us`] for `peer`.
    pub(crate) fn replication_lag_us(&self, peer: NodeId) -> Option<u64> {
        let now = self.shard.cx.now.monotonic;
        let mut oldest = now;
        for shard in self.shards() {
            oldest = oldest.min(shard.anti_entropy.synced_until(peer, now)?);
            oldest = oldest.min(shard.coordinator.oldest_pending_write(peer).unwrap_or(now));
            if shard.store.hint_backlogs().contains_key(&peer) {
                oldest = oldest.min(self.cluster.peers.hints_delivered_until(peer)?);
            }
        }
        Some(now.since(oldest))
    }

    fn node_status(&self, id: NodeId, partitions: u32, coordinator_share: f64) -> NodeStatus {
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        let now = cx.now.monotonic;
        let state = if id == cx.local_id() { MemberState::Alive } else { cluster.peers.state(id) };
        let heartbeat = cluster.peers.heartbeat(id);
        let (since, heartbeat_at) = cluster.peers.times(id);
        let health =
            self.transfers.status_poll.health(id, since, now).filter(|_| state == MemberState::Alive);
        let passes = self.shards().filter_map(|shard| shard.handoff.pass(id));
        let pass = passes.map(|pass| (pass.delivered, now.since(pass.started_at)));
        let exchanges = self.shards().filter_map(|shard| shard.anti_entropy.exchange_progress(id, now));
        let hints = self.shards().filter_map(|shard| shard.store.hint_backlogs().get(&id).copied());
        let reported = NodeStatus {
            id,
            state,
            state_age_us: now.since(since),
            heartbeat_age_us: heartbeat_at.map(|at| now.since(at)),
            supported_version: heartbeat.map(|heartbeat| heartbeat.supported_version),
            keys: heartbeat.map_or(0, |heartbeat| heartbeat.keys),
            bytes: heartbeat.map_or(0, |heartbeat| heartbeat.bytes),
            disk_pressure: heartbeat.map_or(DiskPressure::Full, |heartbeat| heartbeat.disk_pressure),
            has_reported: health.is_some(),
            has_pending_handoff: health.is_some_and(|(has_pending_handoff, _)| *has_pending_handoff),
            handoff_confirmed_us: cluster.peers.handoff_confirmed_at(id, cx).map_or(0, |at| at.0),
            needs_anti_entropy: health.is_some_and(|(_, health)| health.needs_anti_entropy),
            unreachable: health.map(|(_, health)| health.unreachable.clone()).unwrap_or_default(),
            sees_split_brain: health.is_some_and(|(_, health)| health.sees_split_brain),
            degradation: cluster.peers.degradation(id),
            has_unacknowledged_writes: self.transfers.status_poll.is_awaited(id),
            host: health.map_or_else(HostStatus::default, |(_, health)| HostStatus {
                is_unresponsive: health.is_unresponsive,
                disk_used_percent: health.disk_used_percent,
                disk_free_bytes: health.disk_free_bytes,
                pending_repair: health.pending_repair,
                traffic: health.traffic.clone(),
            }),
            receiving: health.and_then(|(_, health)| health.receiving.clone()),
            large_groups: health.map(|(_, health)| health.large_groups.clone()).unwrap_or_default(),
            large_collections: health.map(|(_, health)| health.large_collections.clone()).unwrap_or_default(),
            indexes: health.map(|(_, health)| health.indexes.clone()).unwrap_or_default(),
            zone: cluster.map.layout().member(id).map(|member| member.zone.clone()).unwrap_or_default(),
            site: cluster.map.layout().member(id).map(|member| member.site.clone()).unwrap_or_default(),
            is_quorum_eligible: cluster.peers.is_quorum_eligible(id, now),
            lost_acceptor_state: heartbeat.is_some_and(|heartbeat| heartbeat.lost_acceptor_state),
            clock_offset_us: cluster.clock.peer_offset(id, cx.now),
            clock_skew_us: cluster.clock.peer_skew(id, cx.now).map(i64::unsigned_abs),
            partitions,
            coordinator_share,
            hints: hints.fold(HintBacklog::default(), HintBacklog::merge),
            handoff: pass.reduce(|one, other| (one.0 + other.0, one.1.max(other.1))),
            exchange: exchanges.reduce(ExchangeProgress::merge),
            replication_lag_us: self.replication_lag_us(id),
        };
        if id == cx.local_id() { self.with_local_state(reported) } else { reported }
    }

    /// Completes this node's own entry, for which it has no heartbeat.
    fn with_local_state(&self, reported: NodeStatus) -> NodeStatus {
        let Self { cluster, shard: Shard { cx, store, .. }, .. } = self;
        let (now, totals) = (cx.now.monotonic, self.totals());
        NodeStatus {
            replication_lag_us: Some(0),
            state_age_us: now.0,
            heartbeat_age_us: Some(0),
            supported_version: Some(cx.config.supported_version),
            keys: totals.keys,
            bytes: totals.bytes,
            disk_pressure: cx.disk_pressure,
            sees_split_brain: cluster.peers.sees_split_brain(),
            is_quorum_eligible: totals.all_eligible,
            lost_acceptor_state: store.has_lost_acceptor_state(),
            clock_offset_us: cluster.clock.local_offset(cx.now),
            clock_skew_us: cluster.clock.skew(cx.now).map(i64::unsigned_abs),
            ..reported
        }
    }
}

fn distinct(nodes: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
    nodes.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}
