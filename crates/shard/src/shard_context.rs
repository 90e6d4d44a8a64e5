//! The context in which a shard handles a request, and helpers that build request and reply headers.

use gramme_api::{BucketDurability, GetResult, Validity};
use gramme_base::planted;
use gramme_cluster::ClusterState;
use gramme_object::{ConflictResolution, Key, ReadObject, VisibleObject};
use gramme_quorum::{ActorEpoch, GetError, ReplicaError};
use gramme_ring::change::LayoutId;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{DurabilityLevel, StepContext};
use gramme_wire::peer::{LogPosition, ReplicaStatus, ReplyHeader, RequestHeader};

use crate::store::{Ineligible, ShardStore};

/// The state available while a shard handles an input: its clock, timers and outgoing effects, the read-only
/// cluster state, and its store.
pub struct ShardContext<'a> {
    pub cx: &'a mut StepContext,
    pub cluster: &'a ClusterState,
    pub store: &'a mut ShardStore,
}

impl ShardContext<'_> {
    /// Builds the client-visible result of a get from the merged object and the number of `owners` that
    /// responded. It includes the values that had not expired `age_us` microseconds ago.
    #[inline]
    pub fn get_result(
        &self,
        key: &Key,
        object: ReadObject,
        allow_mult: bool,
        owners: u8,
        age_us: u64,
    ) -> Result<GetResult, GetError> {
        let object = self.visible(key, object, allow_mult, age_us)?;
        let context = self.cx.config.signing_keys.sign(key, object.context());
        Ok(GetResult { context, object, owners, validity: Validity::Unordered })
    }

    /// Returns a key as a reader saw it `age_us` microseconds ago.
    #[inline]
    pub fn visible(
        &self,
        key: &Key,
        object: ReadObject,
        allow_mult: bool,
        age_us: u64,
    ) -> Result<VisibleObject, GetError> {
        let now_us = self.cx.now.wall_clock_us;
        let time = self
            .cluster
            .clock
            .time(self.cx.now)
            .earlier_by(now_us / 1_000 - now_us.saturating_sub(age_us) / 1_000);
        object.visible(ConflictResolution::for_key(key, allow_mult), time).ok_or(GetError::ClockSkew)
    }

    /// Returns `true` if this node can be a fallback for `partition`: it is a member, not an owner, and not
    /// leaving.
    pub fn is_fallback(&self, partition: PartitionId) -> bool {
        let layout = self.cluster.map.layout();
        let local_id = self.cx.local_id();
        layout.is_member(local_id)
            && !layout.is_any_owner(partition, local_id)
            && !self.cluster.map.is_leaving(local_id)
    }

    /// Returns `true` if the local replica of `partition` is [provisional](ShardStore::is_provisional), and the bucket of
    /// `key` allows it to serve alone.
    pub fn serves_provisionally(&self, partition: PartitionId, key: &Key) -> bool {
        self.store.is_provisional(self.cluster, self.cx.local_id(), partition)
            && self.cluster.needs_one_replica(key)
    }

    /// Returns `true` if this node's rows count for a listing or index query by `coordinator`, although they have `status`.
    pub(crate) fn counts_provisionally(
        &self,
        status: ReplicaStatus,
        coordinator: NodeId,
        bucket_type: &str,
        bucket: Option<&[u8]>,
    ) -> bool {
        status == ReplicaStatus::Unverified
            && coordinator == self.cx.local_id()
            && self.cluster.lists_provisionally(bucket_type, bucket)
    }

    /// Returns `true` if this node may take part in deciding the next layout.
    ///
    /// Other members must have confirmed this run, and this node must not have lost any votes. A node that
    /// lost its votes may not even propose: it no longer knows which ballots it used, so two layouts could be
    /// decided under one ballot. It also does not vote while a peer reports a different layout with the same
    /// ID.
    pub fn can_vote(&self) -> bool {
        let Self { cx, cluster, store } = self;
        !store.has_lost_acceptor_state()
            && !cluster.has_layout_conflict(cx.local_id(), cx.now.monotonic)
            && cluster.rollback_detector.is_verified(cluster.map.others(cx.local_id()), std::iter::empty())
    }

    /// Records the current actor epoch that a partition's owner reports in a reply, or requests the sender's
    /// layout if it is newer.
    ///
    /// Returns `true` if the sender's layout is newer.
    pub fn observe_reply(&mut self, from: NodeId, partition: PartitionId, header: &ReplyHeader) -> bool {
        let has_newer_layout = self.observe_epoch(from, partition, header.epoch);
        // After a split, the reply carries the actor epoch of one child partition, which must not be recorded
        // for the parent.
        if !has_newer_layout
            && from != self.cx.local_id()
            && self.cluster.map.layout().is_any_owner(partition, from)
        {
            self.store.record_actor_epoch(partition, from, header.actor_epoch);
        }
        has_newer_layout
    }

    /// Requests the cluster layout from a reply's sender if the reply shows a newer epoch for the partition.
    /// Returns `true` in that case.
    pub fn observe_epoch(&mut self, from: NodeId, partition: PartitionId, epoch: LayoutId) -> bool {
        let has_newer_layout = epoch > self.cluster.map.epoch(partition);
        if has_newer_layout {
            self.cluster.layouts.schedule_request(self.cx, from);
        }
        has_newer_layout
    }

    /// Returns the slowest known clock among the partition's owners, as Unix time in milliseconds.
    ///
    /// Returns `None` unless the clocks of a majority are known.
    pub fn slowest_clock(&self, partition: PartitionId) -> Option<u64> {
        let Self { cx, cluster, .. } = self;
        if planted!(PurgeByOneClock) {
            return Some(cx.now.wall_clock_us / 1_000);
        }
        cluster.clock.slowest_ms(cluster.map.layout().other_owners(partition, cx.local_id()), cx.now)
    }
}

/// Builds the header for an outgoing request about `partition`.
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
    let epoch = cluster.map.epoch(partition);
    let log_position = cluster.rollback_detector.log_position();
    ReplyHeader { epoch, actor_epoch, disk_id, log_position, ..empty_header(status) }
}

/// Returns the latest known actor epoch of each of a partition's owners, for inclusion in a write
/// acknowledgment.
///
/// A fallback knows only each owner's boot time. An owner's acknowledgment from before that time does not
/// count together with this node's.
pub(crate) fn known_actor_epochs(
    cluster: &ClusterState,
    store: &ShardStore,
    partition: PartitionId,
) -> Vec<(NodeId, ActorEpoch)> {
    store
        .known_actor_epochs(partition)
        .unwrap_or_else(|| cluster.peers.run_epochs(cluster.map.all_owners(partition)))
}

/// Returns the success status `done` if the local replica counts toward quorums, and otherwise a status
/// saying that it is recovering or unverified.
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

/// Returns the durability that a repaired object must reach before it is visible, which is the write
/// durability of its bucket.
pub fn repair_durability(cluster: &ClusterState, key: &Key) -> DurabilityLevel {
    match cluster.properties(key).map(|properties| properties.durability) {
        Some(BucketDurability::Buffered | BucketDurability::OneOfN) => DurabilityLevel::Written,
        Some(BucketDurability::Fsync) | None => DurabilityLevel::Synced,
    }
}

/// Builds a reply header that has only a status and no partition state.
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

/// Converts a replica status into an error, or returns `None` if the status indicates success.
pub const fn to_replica_error(status: ReplicaStatus) -> Option<ReplicaError> {
    Some(match status {
        ReplicaStatus::DoneSynced | ReplicaStatus::DoneBuffered | ReplicaStatus::Superseded => return None,
        ReplicaStatus::ActorRetired | ReplicaStatus::Rejected => ReplicaError::Rejected,
        ReplicaStatus::Overloaded | ReplicaStatus::Busy => ReplicaError::Overloaded,
        ReplicaStatus::Recovering => ReplicaError::Recovering,
        ReplicaStatus::Unverified => ReplicaError::Unverified,
        ReplicaStatus::DiskFull => ReplicaError::DiskFull,
        ReplicaStatus::StaleEpoch => ReplicaError::StaleEpoch,
        ReplicaStatus::NotOwner => ReplicaError::NotOwner,
        ReplicaStatus::DiskError => ReplicaError::Disk,
        ReplicaStatus::TooLarge => ReplicaError::TooLarge,
        ReplicaStatus::HintsFull => ReplicaError::HintsFull,
        ReplicaStatus::IndexBuilding => ReplicaError::IndexBuilding,
        ReplicaStatus::MissingLayers | ReplicaStatus::Failed => ReplicaError::Other,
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
