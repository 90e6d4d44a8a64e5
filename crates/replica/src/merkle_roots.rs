//! Answers to replicas that compare many partitions at once, perhaps of several lanes.

use gramme_api::is_within;
use gramme_base::planted;
use gramme_repair::digest_of_all;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{ANSWER, PARTITIONS};
use gramme_step::{Caller, RequestId, Writer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Leaves, LeavesReply, Roots, RootsReply, Seen};

use crate::global::Whole;

impl Whole<'_> {
    /// Another node compares the digest of the partitions that it shares with this one in a part of the ring.
    pub(crate) fn on_roots(&mut self, from: NodeId, id: RequestId, asked: &Roots) {
        let (mut shared, mut uncounted) = (Vec::new(), Vec::new());
        self.each(|node, lane| {
            let local = lane.local(node);
            if is_within(local.cx.part, asked.within) || local.cx.has(asked.within) {
                shared.extend(local.shared_with(from));
            }
            uncounted.extend(local.uncounted_with(from));
        });
        shared.retain(|(partition, _)| is_within(*partition, asked.within));
        let is_same = digest_of_all(&shared) == asked.digest || planted!(AllTheSame);
        let roots = if is_same { Vec::new() } else { shared };
        let (caller, fenced) = (Caller { node: from, id }, self.node.layouts.fenced());
        let seen = self.seen_of(from, &asked.seen_of);
        let reply = RootsReply { is_same, roots, uncounted, seen, fenced };
        if reply.seen.is_empty() {
            self.lane.cx.answer(caller, PeerMessage::RootsReply(reply));
        } else {
            // The seen-sets in the reply must survive a crash.
            self.confirm(Writer::Roots { caller, reply: Box::new(reply) });
        }
        if is_same {
            // Some lanes may not have been compared as a whole.
            self.each(|_, lane| {
                if lane.cx.part.depth >= asked.within.depth && is_within(lane.cx.part, asked.within) {
                    lane.exchanges.on_same(from, lane.cx.now.monotonic);
                }
            });
        }
    }

    /// This node's seen-sets of partitions that `peer` owns, as many as fit in one reply.
    fn seen_of(&self, peer: NodeId, partitions: &[PartitionId]) -> Vec<Seen> {
        let (mut all, mut bytes) = (Vec::new(), 0);
        for &partition in partitions {
            let is_shared = self.node.map.layout().is_holder(partition, peer);
            let Some((life, dots)) = self.of(partition).shard.seen(partition).filter(|_| is_shared) else {
                continue;
            };
            bytes += 64 + 32 * dots.len() + 16 * dots.gaps();
            // A single one that is too large is sent alone.
            if !all.is_empty() && bytes > ANSWER {
                break;
            }
            all.push(Seen { partition, life, dots: dots.clone() });
        }
        all
    }

    /// Another node asks for the leaves of partitions.
    pub(crate) fn on_leaves(&mut self, from: NodeId, id: RequestId, asked: &Leaves) {
        let of = |partition: &PartitionId| self.of(*partition).shard.leaves_of(*partition);
        let leaves = asked.partitions.iter().filter_map(of).take(PARTITIONS).collect();
        self.lane.cx.answer(Caller { node: from, id }, PeerMessage::LeavesReply(LeavesReply { leaves }));
    }
}
