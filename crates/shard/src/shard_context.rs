//! The state that a request works with: it reads the node, writes to the shard, and leaves notices for the whole node. Also the
//! headers of all requests and replies.

use gramme_api::{BucketDurability, GetResult};
use gramme_base::planted;
use gramme_cluster::ClusterState;
use gramme_object::{ConflictResolution, Key, Object};
use gramme_quorum::{ActorEpoch, GetError, ReplicaError};
use gramme_ring::change::LayoutId;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{DurabilityLevel, StepContext};
use gramme_wire::peer::{LogPosition, ReplicaStatus, ReplyHeader, RequestHeader};

use crate::store::{Ineligible, ShardStore};

pub struct ShardContext<'a> {
    pub cx: &'a mut StepContext,
    pub cluster: &'a ClusterState,
    pub store: &'a mut ShardStore,
}

impl ShardContext<'_> {
    /// What a client is shown of an object that so many owners have answered with.
    #[inline]
    pub fn get_result(
        &self,
        key: &Key,
        object: Object,
        allow_mult: bool,
        owners: u8,
    ) -> Result<GetResult, GetError> {
        let object = object
            .visible(ConflictResolution::for_key(key, allow_mult), self.cluster.clock.time(self.cx.now))
            .ok_or(GetError::ClockSkew)?;
        Ok(GetResult { context: self.cx.config.signing_keys.sign(key, object.context()), object, owners })
    }

    /// Whether this node may be a partition's fallback: a member that is neither an owner nor leaving.
    pub fn is_fallback(&self, partition: PartitionId) -> bool {
        let (layout, local_id) = (self.cluster.map.layout(), self.cx.local_id());
        layout.is_member(local_id)
            && !layout.is_any_owner(partition, local_id)
            && !self.cluster.map.is_leaving(local_id)
    }

    /// Whether this node may take part in the decision on the next layout. Other members must have answered this start, and it
    /// must have lost no vote. A node without its votes may not even propose: it no longer knows which ballots it used, and two
    /// layouts could be decided under one ballot. Nothing is decided where two layouts of one rank have met.
    pub fn can_vote(&self) -> bool {
        let Self { cx, cluster, store } = self;
        (!store.has_lost_acceptor_state() || planted!(VoteTwice))
            && !cluster.has_layout_conflict(cx.local_id(), cx.now.monotonic)
            && cluster
                .rollback_detector
                .is_verified(cluster.map.others(cx.local_id()).collect::<Vec<_>>().into_iter())
    }

    /// Records an owner's tenure from its reply, or asks for its layout if that is later. Returns whether it is.
    pub fn observe_reply(&mut self, from: NodeId, partition: PartitionId, header: &ReplyHeader) -> bool {
        let has_newer_layout = self.observe_epoch(from, partition, header);
        // After a split the reply names the tenure of one half, which must not be taken for the whole partition's.
        if !has_newer_layout
            && from != self.cx.local_id()
            && self.cluster.map.layout().is_any_owner(partition, from)
        {
            self.store.record_actor_epoch(partition, from, header.actor_epoch);
        }
        has_newer_layout
    }

    /// Asks the sender of a reply for its layout if that is later. Returns whether it is.
    pub fn observe_epoch(&mut self, from: NodeId, partition: PartitionId, header: &ReplyHeader) -> bool {
        let has_newer_layout = header.epoch > self.cluster.map.epoch(partition);
        if has_newer_layout {
            self.cluster.layouts.schedule_request(self.cx, from);
        }
        has_newer_layout
    }

    /// Time that the owners' known clocks have reached, in milliseconds since 1970, if most are known.
    pub fn slowest_clock(&self, partition: PartitionId) -> Option<u64> {
        let Self { cx, cluster, .. } = self;
        if planted!(PurgeByOneClock) {
            return Some(cx.now.wall_clock_us / 1_000);
        }
        cluster.clock.slowest_ms(cluster.map.layout().other_owners(partition, cx.local_id()), cx.now)
    }
}

/// The header of a request that this node sends.
pub fn request_header(cluster: &ClusterState, partition: PartitionId) -> RequestHeader {
    RequestHeader {
        epoch: cluster.map.epoch(partition),
        partition,
        log_position: cluster.rollback_detector.log_position(),
    }
}

#[inline]
pub(crate) fn reply_header(
    cluster: &ClusterState,
    store: &ShardStore,
    partition: PartitionId,
    status: ReplicaStatus,
) -> ReplyHeader {
    let (actor_epoch, disk_id) = store.actor_epoch(partition);
    let (epoch, log_position) = (cluster.map.epoch(partition), cluster.rollback_detector.log_position());
    ReplyHeader { epoch, actor_epoch, disk_id, log_position, ..empty_header(status) }
}

/// The owners' tenures as far as known, for an acknowledgement. A fallback only knows when each owner started. Acknowledgements of
/// an owner from before that start do not count together with this node's.
pub(crate) fn known_actor_epochs(
    cluster: &ClusterState,
    store: &ShardStore,
    partition: PartitionId,
) -> Vec<(NodeId, ActorEpoch)> {
    store
        .known_actor_epochs(partition)
        .unwrap_or_else(|| cluster.peers.run_epochs(cluster.map.all_owners(partition)))
}

/// The status `done` if this replica's copy counts, else why it does not.
pub(crate) fn status_if_eligible(
    store: &ShardStore,
    partition: PartitionId,
    done: ReplicaStatus,
) -> ReplicaStatus {
    match store.check_eligible(partition) {
        Ok(()) => done,
        Err(Ineligible::Recovering) => ReplicaStatus::Recovering,
        Err(Ineligible::Unverified) => ReplicaStatus::Unverified,
    }
}

/// How durable a repaired state must be before it may be shown: as durable as its bucket wants a write.
pub fn repair_durability(cluster: &ClusterState, key: &Key) -> DurabilityLevel {
    match cluster.properties(key).map(|properties| properties.durability) {
        Some(BucketDurability::Buffered | BucketDurability::OneOfN) => DurabilityLevel::Written,
        Some(BucketDurability::Fsync) | None => DurabilityLevel::Synced,
    }
}

/// The header of a reply that says nothing about a partition.
pub fn empty_header(status: ReplicaStatus) -> ReplyHeader {
    ReplyHeader {
        status,
        epoch: LayoutId::default(),
        actor_epoch: ActorEpoch::default(),
        disk_id: 0,
        known_epochs: Vec::new(),
        log_position: LogPosition { timeline: 0, sequence: 0 },
    }
}

/// Why the request failed, if the status means failure.
pub const fn to_replica_error(status: ReplicaStatus) -> Option<ReplicaError> {
    Some(match status {
        ReplicaStatus::DoneSynced | ReplicaStatus::DoneBuffered | ReplicaStatus::Superseded => return None,
        ReplicaStatus::ActorRetired | ReplicaStatus::Rejected => ReplicaError::Rejected,
        ReplicaStatus::Overloaded => ReplicaError::Overloaded,
        ReplicaStatus::Recovering => ReplicaError::Recovering,
        ReplicaStatus::Unverified => ReplicaError::Unverified,
        ReplicaStatus::DiskFull => ReplicaError::DiskFull,
        ReplicaStatus::StaleEpoch => ReplicaError::StaleEpoch,
        ReplicaStatus::NotOwner => ReplicaError::NotOwner,
        ReplicaStatus::DiskError => ReplicaError::Disk,
        ReplicaStatus::TooLarge => ReplicaError::TooLarge,
        ReplicaStatus::HintsFull => ReplicaError::HintsFull,
        ReplicaStatus::Failed => ReplicaError::Other,
    })
}

impl From<Ineligible> for ReplicaError {
    fn from(reason: Ineligible) -> Self {
        match reason {
            Ineligible::Recovering => Self::Recovering,
            Ineligible::Unverified => Self::Unverified,
        }
    }
}
