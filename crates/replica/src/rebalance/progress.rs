//! How far this node is with the partitions that move, in all of its lanes.

use gramme_ring::NodeId;
use gramme_ring::change::Step;
use gramme_step::{Caller, RequestId, Writer};
use gramme_wire::peer::{AskProgress, Progress};

use crate::global::Whole;

impl Whole<'_> {
    /// Goes on with the partitions that move. Returns a step to propose, if there is one.
    pub(crate) fn on_transfer_timer(&mut self) -> Option<Step> {
        let mut has_left = false;
        self.each(|node, lane| has_left |= lane.move_partitions(node));
        if !self.transfers.on_timer(&mut self.lane.local(self.node), has_left) {
            return None;
        }
        let own = self.progress();
        self.transfers.next_step(&mut self.lane.local(self.node), &own)
    }

    /// A node asks for this node's progress.
    pub(crate) fn on_ask_progress(&mut self, from: NodeId, id: RequestId, asked: &AskProgress) {
        let caller = Caller { node: from, id };
        if asked.layout > self.node.map.layout().rank() {
            self.node.layouts.need(&mut self.lane.cx, from);
        }
        if !asked.awaits_puts {
            return self.report(caller);
        }
        self.transfers.await_puts(caller, 1 + self.others.len());
        self.each(|_, lane| lane.coordinator.on_ask_progress(&mut lane.cx, caller));
    }

    /// Sends this node's progress, once everything in it is on the disk.
    pub(crate) fn report(&mut self, caller: Caller) {
        let progress = Box::new(self.progress());
        self.confirm(Writer::Progress { caller, progress });
    }

    fn progress(&mut self) -> Progress {
        let mut all = Vec::new();
        self.each(|node, lane| all.push(lane.progress(node)));
        let both = |mut one: Progress, other: Progress| {
            one.complete.extend(other.complete);
            one.uncounted.extend(other.uncounted);
            one.keeps |= other.keeps;
            one.health.is_behind |= other.health.is_behind;
            one.health.large_groups.extend(other.health.large_groups);
            one
        };
        // The first lane knows the machine.
        all.into_iter().reduce(both).unwrap_or_else(|| unreachable!("there is a lane"))
    }
}
