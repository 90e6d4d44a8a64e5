//! How far this node is with the partitions that move, in all of its lanes.

use gramme_ring::NodeId;
use gramme_ring::change::LayoutDelta;
use gramme_step::{ReplyTo, RequestId, WriteWaiter};
use gramme_wire::peer::{GetProgress, Progress};

use crate::global::GlobalStep;

impl GlobalStep<'_> {
    /// Goes on with the partitions that move. Returns a step to propose, if there is one.
    pub(crate) fn on_transfer_timer(&mut self) -> Option<LayoutDelta> {
        let mut has_former_partitions = false;
        self.for_each_shard(|cluster, shard| has_former_partitions |= shard.drive_transfers(cluster));
        if !self.transfers.on_timer(&mut self.shard.context(self.cluster), has_former_partitions) {
            return None;
        }
        let own = self.progress();
        self.transfers.next_delta(&mut self.shard.context(self.cluster), &own)
    }

    /// A node asks for this node's progress.
    pub(crate) fn on_get_progress(&mut self, from: NodeId, id: RequestId, request: &GetProgress) {
        let reply_to = ReplyTo { node: from, id };
        if request.layout > self.cluster.map.layout().id() {
            self.cluster.layouts.schedule_request(&mut self.shard.cx, from);
        }
        if !request.awaits_puts {
            return self.send_progress(reply_to);
        }
        self.transfers.await_puts(reply_to, 1 + self.other_shards.len());
        self.for_each_shard(|_, shard| shard.coordinator.on_get_progress(&mut shard.cx, reply_to));
    }

    /// Sends this node's progress, once everything in it is on the disk.
    pub(crate) fn send_progress(&mut self, reply_to: ReplyTo) {
        let progress = Box::new(self.progress());
        self.notify_after_barrier(WriteWaiter::Progress { reply_to, progress });
    }

    fn progress(&mut self) -> Progress {
        let mut all = Vec::new();
        self.for_each_shard(|cluster, shard| all.push(shard.progress(cluster)));
        let merge = |mut one: Progress, other: Progress| {
            one.complete.extend(other.complete);
            one.ineligible.extend(other.ineligible);
            one.has_pending_handoff |= other.has_pending_handoff;
            one.health.needs_anti_entropy |= other.health.needs_anti_entropy;
            one.health.large_groups.extend(other.health.large_groups);
            one
        };
        // The first lane knows the machine.
        all.into_iter().reduce(merge).unwrap_or_else(|| unreachable!("there is a lane"))
    }
}
