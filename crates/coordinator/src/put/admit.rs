//! Whether this node may take a put, and what the put needs. What it cannot do soon and well is left to another owner.

use gramme_api::{BucketDurability, Place, Properties};
use gramme_cluster::Map;
use gramme_quorum::{Failure, PutError, PutNeeds, Shortfall, Threshold};
use gramme_ring::PartitionId;
use gramme_shard::{Local, Uncounted};
use gramme_step::Level;
use gramme_wire::peer::{self, Class};

use super::super::pending::{Coordinator, Levels};

/// How long a batch that somebody waits for may take before new puts are refused, in microseconds.
const DROWNING: u64 = 1_000_000;

impl Coordinator {
    /// Whether this node may coordinate a put, or why another owner should.
    pub fn may_coordinate(&self, local: &Local<'_>, place: &Place, put: &peer::Put) -> Result<(), PutError> {
        let Local { cx, shard, .. } = local;
        let other = |failure| {
            let failed = vec![(cx.me(), failure)];
            PutError::NoCoordinator(Shortfall { needed: 1, answered: Vec::new(), failed })
        };
        if !shard.owns(place.partition) {
            return Err(other(Failure::NotOwner));
        }
        if shard.counts(place.partition) == Err(Uncounted::Amnesiac) {
            return Err(other(Failure::Amnesiac));
        }
        self.may_write(local, put)
    }

    /// Whether this node's disk and clock allow it to coordinate a put.
    pub fn may_write(&self, local: &Local<'_>, put: &peer::Put) -> Result<(), PutError> {
        let Local { cx, node, shard } = local;
        let has_value = !put.mutation.change.is_delete();
        if !cx.has_room_for(has_value) {
            return Err(PutError::WriteStopped);
        }
        // If the disk is more than a second behind, refuse now with `Busy`, so that another owner or a retry can serve the
        // put.
        let is_drowning = cx.owed_since.is_some_and(|since| since + DROWNING <= cx.now.monotonic);
        if is_drowning || shard.is_full(cx, Class::Foreground) {
            return Err(PutError::Busy);
        }
        let properties = node.properties(&put.key);
        let by_clock = properties.is_some_and(|properties| {
            !properties.allow_mult || has_value && put.mutation.expiry.instant(properties.ttl, 0).is_some()
        });
        // A start that has met nobody cannot know. Its copy does not count anyway.
        if by_clock && (!node.clock.is_compared() || node.clock.is_off(cx.now).is_some()) {
            return Err(PutError::Clock);
        }
        Ok(())
    }
}

pub(super) fn put_needs(
    put: &peer::Put,
    properties: &Properties,
    map: &Map,
    partition: PartitionId,
) -> Result<PutNeeds, PutError> {
    let replicas = map.replicas();
    put.options.w.resolve_positive(replicas, properties.w)?;
    let primaries = map.write_primaries(partition, put.options.pw.resolve(replicas, properties.pw)?);
    let synced = put.options.dw.resolve(replicas, Threshold::Count(0))?;
    let least = u8::from(properties.durability == BucketDurability::OneOfN);
    Ok(PutNeeds { primaries, synced: synced.max(least) })
}

impl Levels {
    pub(super) const SYNCED: Self = Self { own: Level::Synced, others: Level::Synced };

    /// The bucket's durability, raised if the request wants `synced` acknowledgements. The first of these is the
    /// coordinator's own, if its copy `counts`.
    pub(super) const fn of(durability: BucketDurability, synced: u8, counts: bool) -> Self {
        let others = synced > if counts { 1 } else { 0 };
        let (own, others) = match durability {
            BucketDurability::Fsync => (true, true),
            BucketDurability::OneOfN => (true, others),
            BucketDurability::Buffered => (synced > 0, others),
        };
        Self { own: level(own), others: level(others) }
    }
}

const fn level(synced: bool) -> Level {
    if synced { Level::Synced } else { Level::Written }
}
