//! Decides in which order an exchange compares the partitions that differ.
//!
//! A partition is *awaited* if its recovery or transfer needs the peer's data. Awaited partitions come first, starting
//! with those that have the fewest usable replicas. Among these, one that is almost complete precedes one that must be
//! copied. The rest follow in ring order, so that their rows reach the storage engine sorted. Only the receiver starts
//! such comparisons, with one peer at a time (`Exchange::request_leaves`).
//!
//! The link between sites is the scarcest, so a recovering replica leaves a partition out of its exchanges with other sites until
//! it has the copy of its own site. Those exchanges then transfer only what differs.
//!
//! After an outage, several nodes repair the same replica at once, and none knows of the others' exchanges. Each
//! therefore takes the other partitions in its own random order. Digests are requested just before they are needed, so
//! a row is sent twice only if two exchanges reach it at the same time.

use std::collections::{BTreeMap, BTreeSet};

use gramme_base::planted;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{Ineligible, ShardContext};
use gramme_wire::peer::RootsReply;

use super::partitions::{PartitionTable, Purpose};
use super::recovery::RecoveryProgress;
use super::transfer::{PartitionTransfers, is_new_owner};

/// Queues the `differing` partitions in order, given the Merkle roots in the peer's `reply`.
///
/// Returns `true` if a partition was left out, because the peer is recovering it and fetches the rows itself.
pub(super) fn enqueue_differing(
    partitions: &mut PartitionTable,
    local: &mut ShardContext<'_>,
    peer: NodeId,
    differing: Vec<PartitionId>,
    reply: &RootsReply,
    recovery: &RecoveryProgress,
    transfers: &PartitionTransfers,
) -> bool {
    let recovering = local.store.recovering_partitions().filter(|id| recovery.lacks_sync(local, *id, peer));
    let pending: BTreeSet<_> = recovering.chain(transfers.pending_from(local, peer)).collect();
    let (mut awaited, mut others): (Vec<_>, Vec<_>) =
        differing.into_iter().partition(|id| pending.contains(id));

    let key_counts: BTreeMap<_, _> = reply.roots.iter().map(|(id, root)| (*id, root.count)).collect();
    let theirs = |id: PartitionId| key_counts.get(&id).copied().unwrap_or(0);
    let purpose = |id: PartitionId| match is_almost_complete(local, id, theirs(id)) {
        true => Purpose::CatchUp,
        false => Purpose::Copy { peer_keys: theirs(id) },
    };
    awaited.sort_by_cached_key(|&id| {
        let is_usable =
            |node: &NodeId| local.cluster.peers.is_eligible_for(*node, id, local.cx.now.monotonic);
        let replicas = local.cluster.map.read_owners(id).filter(is_usable).count();
        (replicas, matches!(purpose(id), Purpose::Copy { .. }), id)
    });
    for id in awaited {
        partitions.enqueue(id, purpose(id));
    }

    let ineligible: BTreeSet<_> = reply.ineligible.iter().collect();
    let count = others.len();
    others.retain(|id| !ineligible.contains(id) || theirs(*id) >= local.store.key_count(*id));
    let has_skipped = others.len() < count;
    others.sort_by_cached_key(|_| local.cx.random());
    for id in others {
        partitions.enqueue(id, Purpose::Routine);
    }
    has_skipped
}

/// Returns the partitions that the exchange with `peer` neither compares nor syncs, and removes them from `differing`.
pub(super) fn take_postponed(
    differing: &mut BTreeSet<PartitionId>,
    local: &ShardContext<'_>,
    peer: NodeId,
    reply: &RootsReply,
    recovery: &RecoveryProgress,
    transfers: &PartitionTransfers,
) -> BTreeSet<PartitionId> {
    // A new owner at this site has nothing to pass on before its own copy is complete.
    let is_filling = |id: &PartitionId| is_new_owner(local.cluster.map.layout(), *id, peer);
    let mut postponed: BTreeSet<_> = reply.ineligible.iter().copied().filter(is_filling).collect();
    // If this node became an owner during its exchanges, each of them would copy the partition.
    let comes_later =
        |id: &PartitionId| !local.store.owns(*id) || has_better_source(local, peer, *id, recovery, transfers);
    postponed.extend(differing.iter().copied().filter(comes_later));
    differing.retain(|id| !postponed.contains(id));
    postponed
}

/// Returns `true` if the exchanges with `peer` must leave out `partition` for now, because another node supplies its first copy.
pub(super) fn has_better_source(
    local: &ShardContext<'_>,
    peer: NodeId,
    partition: PartitionId,
    recovery: &RecoveryProgress,
    transfers: &PartitionTransfers,
) -> bool {
    let layout = local.cluster.map.layout();
    let is_at_site = |node: &NodeId| local.cluster.link(*node).is_at_local_site();
    let nearby = || layout.other_owners(partition, local.cx.local_id()).filter(is_at_site);
    let can_supply =
        |owner| transfers.is_available(local, owner, partition) && !is_new_owner(layout, partition, owner);
    let recovers_at_site = layout.has_sites()
        && local.store.check_eligible(partition) == Err(Ineligible::Recovering)
        && !is_at_site(&peer)
        && nearby().any(can_supply)
        && !nearby().any(|owner| recovery.has_copied(partition, owner))
        && !planted!(RecoverFromAnySite);
    recovers_at_site || transfers.copies_from_other(local, peer, partition)
}

/// Returns `true` if the local replica of `partition` has at least half as many keys as the peer's.
pub(super) fn is_almost_complete(local: &ShardContext<'_>, partition: PartitionId, peer_keys: u64) -> bool {
    2 * local.store.key_count(partition) >= peer_keys
}
