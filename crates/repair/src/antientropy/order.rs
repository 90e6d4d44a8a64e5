//! Decides in which order an exchange compares the partitions that differ.
//!
//! A partition is *awaited* if its recovery or transfer needs the peer's data. Awaited partitions come first, starting
//! with those that have the fewest usable replicas. Among these, one that is almost complete precedes one that must be
//! copied. The rest follow in ring order, so that their rows reach the storage engine sorted. Only the receiver starts
//! such comparisons, with one peer at a time (`Exchange::request_leaves`).
//!
//! After an outage, several nodes repair the same replica at once, and none knows of the others' exchanges. Each
//! therefore takes the other partitions in its own random order. Digests are requested just before they are needed, so
//! a row is sent twice only if two exchanges reach it at the same time.

use std::collections::{BTreeMap, BTreeSet};

use gramme_ring::{NodeId, PartitionId};
use gramme_shard::ShardContext;
use gramme_wire::peer::RootsReply;

use super::partitions::{PartitionTable, Purpose};
use super::recovery::RecoveryProgress;
use super::transfer::PartitionTransfers;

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

/// Returns `true` if the local replica of `partition` has at least half as many keys as the peer's.
pub(super) fn is_almost_complete(local: &ShardContext<'_>, partition: PartitionId, peer_keys: u64) -> bool {
    2 * local.store.key_count(partition) >= peer_keys
}
