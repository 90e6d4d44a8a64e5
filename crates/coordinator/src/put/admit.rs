//! Whether this node may take a put, and what the put needs. What it cannot do soon and well is left to another owner.

use gramme_api::{BucketDurability, BucketProperties, HashedKey};
use gramme_cluster::PartitionMap;
use gramme_quorum::{PutError, PutRequirements, Quorum, QuorumNotMet, ReplicaError};
use gramme_ring::PartitionId;
use gramme_shard::{Ineligible, ShardContext};
use gramme_step::DurabilityLevel;
use gramme_wire::peer::{self, Priority};

use super::super::pending::{Coordinator, PutDurability};

/// How long a batch that somebody waits for may take before new puts are refused, in microseconds.
const MAX_DISK_LAG_US: u64 = 1_000_000;

impl Coordinator {
    /// Whether this node may coordinate a put, or why another owner should.
    pub fn check_can_coordinate(
        &self,
        local: &ShardContext<'_>,
        hashed_key: &HashedKey,
        put: &peer::Put,
    ) -> Result<(), PutError> {
        let ShardContext { cx, store, .. } = local;
        let no_coordinator = |failure| {
            let failed = vec![(cx.local_id(), failure)];
            PutError::NoCoordinator(QuorumNotMet { required: 1, responded: Vec::new(), failed })
        };
        if !store.owns(hashed_key.partition) {
            return Err(no_coordinator(ReplicaError::NotOwner));
        }
        if store.check_eligible(hashed_key.partition) == Err(Ineligible::Recovering) {
            return Err(no_coordinator(ReplicaError::Recovering));
        }
        self.check_can_write(local, put)
    }

    /// Whether this node's disk and clock allow it to coordinate a put.
    pub fn check_can_write(&self, local: &ShardContext<'_>, put: &peer::Put) -> Result<(), PutError> {
        let ShardContext { cx, cluster, store } = local;
        let has_value = !put.mutation.op.is_delete();
        if !cx.has_disk_space_for(has_value) {
            return Err(PutError::DiskFull);
        }
        // If the disk is more than a second behind, refuse now with `Overloaded`, so that another owner or a retry can serve the
        // put.
        let is_disk_lagging =
            cx.oldest_unsynced_at.is_some_and(|since| since + MAX_DISK_LAG_US <= cx.now.monotonic);
        if is_disk_lagging || store.is_full(cx, Priority::Foreground) {
            return Err(PutError::Overloaded);
        }
        let properties = cluster.properties(&put.key);
        let depends_on_clock = properties.is_some_and(|properties| {
            !properties.allow_mult || has_value && put.mutation.expiry.expires_at(properties.ttl, 0).is_some()
        });
        // A start that has met nobody cannot know. Its copy does not count anyway.
        if depends_on_clock && (!cluster.clock.has_samples() || cluster.clock.skew(cx.now).is_some()) {
            return Err(PutError::ClockSkew);
        }
        Ok(())
    }
}

pub(super) fn put_requirements(
    put: &peer::Put,
    properties: &BucketProperties,
    map: &PartitionMap,
    partition: PartitionId,
) -> Result<PutRequirements, PutError> {
    let replicas = map.replication_factor();
    put.options.w.resolve_positive(replicas, properties.w)?;
    let pw = map.write_primaries(partition, put.options.pw.resolve(replicas, properties.pw)?);
    let synced = put.options.dw.resolve(replicas, Quorum::Count(0))?;
    let min = u8::from(properties.durability == BucketDurability::OneOfN);
    Ok(PutRequirements { pw, dw: synced.max(min) })
}

impl PutDurability {
    pub(super) const SYNCED: Self = Self { own: DurabilityLevel::Synced, others: DurabilityLevel::Synced };

    /// The bucket's durability, raised if the request wants `synced` acknowledgements. The first of these is the
    /// coordinator's own, if its copy `counts`.
    pub(super) const fn for_bucket(durability: BucketDurability, synced: u8, is_eligible: bool) -> Self {
        let others = synced > if is_eligible { 1 } else { 0 };
        let (own, others) = match durability {
            BucketDurability::Fsync => (true, true),
            BucketDurability::OneOfN => (true, others),
            BucketDurability::Buffered => (synced > 0, others),
        };
        Self { own: level(own), others: level(others) }
    }
}

const fn level(synced: bool) -> DurabilityLevel {
    if synced { DurabilityLevel::Synced } else { DurabilityLevel::Written }
}
