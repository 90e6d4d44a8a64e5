#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod buckets;
mod clock;
mod coordination;
mod degradation;
mod layout_sync;
mod link;
mod members;
mod metadata_update;
mod partition_map;
mod peers;
mod rollback;
mod site_quorum;
mod site_reports;

use gramme_api::{BucketProperties, CoordinatorScope, HashedKey};
use gramme_base::planted;
use gramme_gossip::Input as GossipInput;
use gramme_object::Key;
use gramme_ring::change::LayoutId;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Effect, Instant, StepContext};
use gramme_wire::peer::HandoffWatermark;

use degradation::LatencyMonitor;
use metadata_update::PendingUpdates;

pub use buckets::{Buckets, MetadataRecord, PROPERTIES};
pub use clock::ClockMonitor;
pub use coordination::{Coordination, Path, Route};
pub use degradation::LatencySamples;
pub use layout_sync::{LAYOUT, LayoutSync};
pub use link::{Link, Links, ProbeSamples};
pub use members::Members;
pub use partition_map::{PartitionMap, QuorumSpec};
pub use peers::{HEARTBEAT_TTL_US, Peers};
pub use rollback::{PROVISIONAL_DELAY_US, RollbackCheck, RollbackDetector, VERIFY_TIMEOUT_US};
pub use site_quorum::{Outlook, QuorumScope, SiteQuorum, SiteView};
pub use site_reports::SiteReports;

/// The assumed maximum time from a write's timestamp to its arrival at a fallback node, in milliseconds.
///
/// This covers the request duration and clock skew.
pub const MAX_WRITE_DELAY_MS: u64 = 30_000;
/// The age of its timestamp up to which a script or a block can commit its private copy of a key, in milliseconds.
///
/// It leaves time to replicate the commit within [`MAX_WRITE_DELAY_MS`].
pub const MAX_COPY_AGE_MS: u64 = MAX_WRITE_DELAY_MS / 2;

/// Statistics summed over all shards of a node.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeTotals {
    pub keys: u64,
    /// The total size of all objects, in bytes.
    pub bytes: u64,
    /// The number of recovering partitions, which may lack acknowledged writes.
    pub recovering: u64,
    /// The number of partitions whose other owners have not yet confirmed that this node was not rolled back.
    pub unverified: u64,
    /// Whether all local replicas count toward quorums.
    pub all_eligible: bool,
}

/// A node's view of the cluster, shared by all of its shards: layout, membership, bucket properties and peer
/// state.
#[derive(Debug)]
pub struct ClusterState {
    /// Statistics summed over all shards, as of the start of the last node-wide (global) step.
    pub totals: NodeTotals,
    /// The number of node-wide tasks that have run. Nothing else changes this state.
    pub steps: u64,
    pub map: PartitionMap,
    pub buckets: Buckets,
    pub rollback_detector: RollbackDetector,
    pub clock: ClockMonitor,
    pub members: Members,
    pub layouts: LayoutSync,
    pub peers: Peers,
    pub links: Links,
    pub coordination: Coordination,
    pub site_reports: SiteReports,
    latencies: LatencyMonitor,
    updates: PendingUpdates,
}

impl ClusterState {
    /// Creates the cluster state from the components loaded at startup.
    pub fn new(
        local_id: NodeId,
        map: PartitionMap,
        mut buckets: Buckets,
        rollback_detector: RollbackDetector,
        members: Members,
        site_reports: SiteReports,
    ) -> Self {
        buckets.set_has_sites(map.layout().has_sites());
        let clock = ClockMonitor::new(map.layout().members().len() == 1);
        let peers = Peers::default();
        let updates = PendingUpdates::default();
        let layouts = LayoutSync::new(map.layout().id());
        let totals = NodeTotals::default();
        let coordination = Coordination::new(map.layout().id());
        Self {
            totals,
            steps: 0,
            map,
            buckets,
            rollback_detector,
            clock,
            members,
            layouts,
            peers,
            links: Links::new(local_id),
            coordination,
            site_reports,
            latencies: LatencyMonitor::default(),
            updates,
        }
    }

    /// Returns how far and how usable `node` is. It may be the local node.
    pub fn link(&self, node: NodeId) -> Link<'_> {
        Link::new(node, &self.links, &self.peers, self.map.layout())
    }

    /// Returns the round trip to the farthest member that is alive, in microseconds and up to one second.
    pub fn max_round_trip_us(&self) -> u64 {
        let links = self.map.members().iter().map(|member| self.link(member.id)).filter(Link::is_alive);
        links.filter_map(|link| link.round_trip_us()).max().unwrap_or(0).min(1_000_000)
    }

    /// Passes the `strict_keys` properties and the user accounts to the runtime that drives the node's state
    /// machine, if this node has received them.
    pub fn publish_to_runtime(&self, cx: &mut StepContext) {
        cx.out.extend(self.buckets.strict_keys().map(|all| Effect::StrictKeys(Box::new(all.clone()))));
        cx.out.extend(self.buckets.users().map(Effect::Users));
    }

    /// Returns the properties of the key's bucket, or `None` if the bucket type does not exist.
    pub fn properties(&self, key: &Key) -> Option<BucketProperties> {
        self.buckets.get(key.bucket_type(), key.bucket())
    }

    /// Returns `true` if the properties of the key's bucket require only one replica.
    ///
    /// A node that has started alone serves no other keys, whatever quorums a request names. It may run on an old copy of its
    /// directory, with users that were since removed.
    pub fn needs_one_replica(&self, key: &Key) -> bool {
        self.properties(key).is_some_and(|properties| self.is_one_replica_enough(&properties))
    }

    /// Returns `true` if this node's provisional replicas count for its own listings and index queries of one bucket, or of
    /// all buckets of a type.
    pub fn lists_provisionally(&self, bucket_type: &str, bucket: Option<&[u8]>) -> bool {
        let needs_one = |properties: BucketProperties| {
            self.is_site_scoped(&properties) && self.is_one_replica_enough(&properties)
        };
        self.map.layout().has_sites()
            && self.totals.unverified > 0
            && self.rollback_detector.has_provisional_delay_elapsed()
            && match bucket {
                Some(bucket) => self.buckets.get(bucket_type, bucket).is_some_and(needs_one),
                None => self.buckets.all_of_type(bucket_type).all(needs_one),
            }
    }

    /// Returns `true` if the requests of a bucket stay within a site by default.
    pub fn is_site_scoped(&self, properties: &BucketProperties) -> bool {
        let BucketProperties { r, w, pr, pw, zones, coordinator, .. } = *properties;
        coordinator != CoordinatorScope::Cluster
            && zones <= 1
            && [r, w, pr, pw].into_iter().all(|quorum| self.map.fits_site(self.links.local_id, quorum))
    }

    /// Returns `true` if one replica can be the quorums of a bucket at this node.
    pub fn is_one_replica_enough(&self, properties: &BucketProperties) -> bool {
        let local_replicas = self.map.local_replicas(self.links.local_id);
        properties.needs_one_replica(match self.is_site_scoped(properties) {
            // A site of two excuses a failed owner.
            true if local_replicas == 2 => 1,
            true => local_replicas,
            false => self.map.replication_factor(),
        })
    }

    /// Returns `true` if enough members have confirmed that this node's replica of `partition` was not rolled back.
    pub fn is_verified(&self, partition: PartitionId) -> bool {
        let (layout, local_id) = (self.map.layout(), self.links.local_id);
        let is_at_site = |node: &NodeId| layout.has_sites() && self.link(*node).is_at_local_site();
        let at_site = self.map.others(local_id).filter(is_at_site);
        self.rollback_detector.is_verified(layout.other_owners(partition, local_id), at_site)
    }

    /// Returns `false` if this node has reached no peer since it started, unless `key` [needs only one replica](Self::needs_one_replica).
    pub fn may_serve(&self, key: &Key) -> bool {
        self.clock.has_samples() || self.needs_one_replica(key)
    }

    /// Returns the time before which every write to `partition` has reached at least one owner, as Unix time
    /// in milliseconds.
    ///
    /// Later writes may exist only on fallbacks and former owners.
    pub fn stable_before(&self, local_id: NodeId, partition: PartitionId) -> u64 {
        if planted!(GcLwwEarly) {
            return u64::MAX;
        }
        let until = |reported: Option<&HandoffWatermark>| {
            // Without a heartbeat, the node may hold hints of any age.
            let Some(HandoffWatermark { until_ms, exceptions }) = reported else { return 0 };
            let owners = exceptions.iter().filter(|(target, _)| self.map.may_have_owned(partition, *target));
            owners.map(|(_, until)| *until).fold(*until_ms, u64::min)
        };
        let reported = |node| self.peers.heartbeat(node).map(|heartbeat| &heartbeat.handoff_watermark);
        let theirs = self.map.others(local_id).map(|node| until(reported(node)));
        theirs.fold(until(Some(&self.peers.watermark)), u64::min).saturating_sub(MAX_WRITE_DELAY_MS)
    }

    /// Returns `true` if every other member has reported to this run, identified by `boot`, that it holds no
    /// hints for the owners of `partition` and no data as a former owner.
    pub fn is_handoff_complete(&self, local_id: NodeId, boot: u64, partition: PartitionId) -> bool {
        self.map.others(local_id).all(|node| {
            self.peers.heartbeat(node).is_some_and(|heartbeat| {
                let HandoffWatermark { until_ms, exceptions } = &heartbeat.handoff_watermark;
                let has_hints =
                    exceptions.iter().any(|(target, _)| self.map.may_have_owned(partition, *target));
                heartbeat.acked_boot == boot && *until_ms > 0 && !has_hints
            })
        })
    }

    /// Returns the time since which no other member has held hints for any owner of `partition`.
    ///
    /// Returns `None` if a member still holds such hints, or has not reported since this node's last data
    /// loss.
    pub fn hints_drained_since(&self, local_id: NodeId, partition: PartitionId) -> Option<Instant> {
        let owners: Vec<NodeId> =
            self.map.all_known_nodes().filter(|id| self.map.may_have_owned(partition, *id)).collect();
        let mut reported = self.map.others(local_id).map(|node| self.peers.drained_since(node, &owners));
        reported.try_fold(Instant::default(), |latest, reported| Some(latest.max(reported?)))
    }

    /// Returns the other members that hold hints for any of `owners`, or have not reported since this node's
    /// last data loss.
    pub fn hint_holders(&self, local_id: NodeId, owners: &[NodeId]) -> Vec<NodeId> {
        self.map.others(local_id).filter(|node| self.peers.drained_since(*node, owners).is_none()).collect()
    }

    /// Returns the time before which every write to the key's partition has reached an owner, or `None`
    /// unless its bucket is last-write-wins.
    pub fn lww_stable_before(&self, local_id: NodeId, hashed_key: &HashedKey) -> Option<u64> {
        let is_lww = self.properties(&hashed_key.key).is_some_and(|properties| !properties.allow_mult);
        is_lww.then(|| self.stable_before(local_id, hashed_key.partition))
    }

    /// Returns `true` if another member reports a different layout with the same layout ID.
    pub fn has_layout_conflict(&self, local_id: NodeId, now: Instant) -> bool {
        let heartbeat_from = |other| self.peers.recent_heartbeat(other, now);
        self.map
            .others(local_id)
            .any(|other| heartbeat_from(other).is_some_and(|heartbeat| self.map.conflicts_with(heartbeat)))
    }

    /// Sends the current layout to a node that has an older one, unless it was sent recently.
    pub fn send_layout(&mut self, cx: &mut StepContext, to: NodeId) {
        // A removed node exits for good. If this node lost the layout in a crash, it would need that node's vote again.
        let layout = self.map.layout();
        if !layout.is_removed(to) || self.layouts.fenced() == layout.id() {
            self.layouts.send_if_due(cx, &self.map, to);
        }
    }

    /// Handles a peer's request for a layout newer than `known`.
    pub fn on_get_layout(&self, cx: &mut StepContext, from: NodeId, known: LayoutId) {
        if known < self.map.layout().id() {
            self.layouts.send(cx, &self.map, from, known);
        }
    }

    /// Passes an event to the gossip state machine.
    pub fn gossip(&mut self, cx: &mut StepContext, input: GossipInput) {
        self.members.gossip(cx, &mut self.peers, input);
    }
}
