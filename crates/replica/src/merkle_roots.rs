//! Answers to replicas that compare many partitions at once, perhaps of several lanes.

use gramme_api::is_within;
use gramme_base::planted;
use gramme_repair::combined_digest;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{MAX_PARTITIONS_PER_REQUEST, MAX_REPLY_BYTES};
use gramme_step::{ReplyTo, RequestId, WriteWaiter};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Leaves, LeavesReply, PartitionSeenSet, Roots, RootsReply};

use crate::global::GlobalStep;

impl GlobalStep<'_> {
    /// Another node compares the digest of the partitions that it shares with this one in a part of the ring.
    pub(crate) fn on_roots(&mut self, from: NodeId, id: RequestId, request: &Roots) {
        let (mut shared, mut ineligible) = (Vec::new(), Vec::new());
        self.for_each_shard(|cluster, shard| {
            let local = shard.context(cluster);
            if is_within(local.cx.shard_range, request.shard_range) || local.cx.contains(request.shard_range)
            {
                shared.extend(local.shared_with(from));
            }
            ineligible.extend(local.ineligible_shared_with(from));
        });
        shared.retain(|(partition, _)| is_within(*partition, request.shard_range));
        let is_same = combined_digest(&shared) == request.digest || planted!(AlwaysInSync);
        let roots = if is_same { Vec::new() } else { shared };
        let (reply_to, fenced) = (ReplyTo { node: from, id }, self.cluster.layouts.fenced());
        let seen = self.seen_sets_for(from, &request.seen_set_partitions);
        let reply = RootsReply { is_same, roots, ineligible, seen, fenced };
        if reply.seen.is_empty() {
            self.shard.cx.respond(reply_to, PeerMessage::RootsReply(reply));
        } else {
            // The seen-sets in the reply must survive a crash.
            self.notify_after_barrier(WriteWaiter::Roots { reply_to, reply: Box::new(reply) });
        }
        if is_same {
            // Some lanes may not have been compared as a whole.
            self.for_each_shard(|_, shard| {
                if shard.cx.shard_range.depth >= request.shard_range.depth
                    && is_within(shard.cx.shard_range, request.shard_range)
                {
                    shard.anti_entropy.on_in_sync(from, shard.cx.now.monotonic);
                }
            });
        }
    }

    /// This node's seen-sets of partitions that `peer` owns, as many as fit in one reply.
    fn seen_sets_for(&self, peer: NodeId, partitions: &[PartitionId]) -> Vec<PartitionSeenSet> {
        let (mut all, mut bytes) = (Vec::new(), 0);
        for &partition in partitions {
            let is_shared = self.cluster.map.layout().is_any_owner(partition, peer);
            let Some((disk_id, dots)) = self.shard_of(partition).store.seen(partition).filter(|_| is_shared)
            else {
                continue;
            };
            bytes += 64 + 32 * dots.len() + 16 * dots.gap_count();
            // A single one that is too large is sent alone.
            if !all.is_empty() && bytes > MAX_REPLY_BYTES {
                break;
            }
            all.push(PartitionSeenSet { partition, disk_id, dots: dots.clone() });
        }
        all
    }

    /// Another node asks for the leaves of partitions.
    pub(crate) fn on_leaves(&mut self, from: NodeId, id: RequestId, request: &Leaves) {
        let leaves_for = |partition: &PartitionId| self.shard_of(*partition).store.leaves_of(*partition);
        let leaves =
            request.partitions.iter().filter_map(leaves_for).take(MAX_PARTITIONS_PER_REQUEST).collect();
        self.shard.cx.respond(ReplyTo { node: from, id }, PeerMessage::LeavesReply(LeavesReply { leaves }));
    }
}
