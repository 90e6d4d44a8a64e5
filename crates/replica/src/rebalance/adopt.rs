//! Adopting a later layout.
//!
//! The layout is committed before any write of the new epoch is staged. So a node that has such a write on its disk has the
//! layout there, too. Requests under way are restarted, and count from zero, if the owners of their partitions have changed.
//! Requests that arrived before the layout have waited here (`early.rs`), and are handled now.

use gramme_base::planted;
use gramme_cluster::LAYOUT;
use gramme_ring::change::Step;
use gramme_ring::{Layout, NodeId, PartitionId};
use gramme_step::{Effect, Writer};

use crate::shard::Lane;
use crate::global::Whole;

impl Whole<'_> {
    /// Applies the steps to a later layout. If another node has sent them, the result must match its digest.
    pub(crate) fn take_steps(&mut self, steps: Vec<Step>, of: Option<(NodeId, u64)>) {
        let ours = self.node.map.layout();
        let missed: Vec<Step> = steps.into_iter().filter(|step| step.rank > ours.rank()).collect();
        if missed.first().is_none_or(|first| first.rank != ours.rank().next()) {
            return;
        }
        let later = missed.iter().try_fold(ours.clone(), |layout, step| layout.after(step));
        let is_same = |later: &Layout| of.is_none_or(|(_, digest)| self.node.map.digest_of(later) == digest);
        let Some(later) = later.ok().filter(is_same) else {
            if let Some((from, _)) = of {
                self.node.peers.note_rival(from);
            }
            return self.lane.cx.out.push(Effect::ForeignLayout);
        };
        let rank = later.rank();
        self.take_layout(later);
        if self.node.map.layout().rank() == rank {
            missed.into_iter().for_each(|step| self.node.layouts.note_step(step));
        }
    }

    /// Compares another node's layout with ours. If neither can follow from the other, the cluster has two histories: each part
    /// has removed the other's nodes, and has taken writes that the other lacks. Returns whether that was known.
    pub(crate) fn compare_histories(&mut self, from: NodeId, theirs: &Layout) -> bool {
        let ours = self.node.map.layout();
        let is_one = if ours.rank() <= theirs.rank() { follows(ours, theirs) } else { follows(theirs, ours) };
        let is_rival = !is_one && !planted!(TakeAnyLayout);
        if is_rival {
            self.lane.cx.out.push(Effect::ForeignLayout);
        }
        is_rival && !self.node.peers.note_rival(from)
    }

    /// Takes a layout, if it is later than ours.
    pub(crate) fn take_layout(&mut self, layout: Layout) {
        let before = self.node.map.layout();
        if layout.rank() <= before.rank() {
            return;
        }
        if !follows(before, &layout) && !planted!(TakeAnyLayout) {
            return;
        }
        // A layout with fewer partitions was forced by members that had missed a split. A node that has split cannot go back:
        // it must join again.
        let has_fewer = layout.depth() < before.depth();
        if layout.is_removed(self.lane.cx.me()) || has_fewer {
            // A leaving member has handed everything over.
            let is_given_up = has_fewer || !self.node.map.is_leaving(self.lane.cx.me());
            return self.lane.cx.out.push(Effect::Removed { is_given_up });
        }
        let is_split = layout.depth() > before.depth();
        let has_forgotten = layout.roster().removed.len() > before.roster().removed.len();
        let is_changed = |partition: &PartitionId| before.epoch(*partition) != layout.epoch(*partition);
        let changed: Vec<PartitionId> = layout.partitions().filter(is_changed).collect();
        self.lane.cx.stats.layouts += 1;
        self.planning.on_layout(&mut self.lane.cx, before, &layout);
        let mut rows = vec![LAYOUT.row(&layout)];
        self.each(|_, lane| {
            if lane.cx.lane() == 0 || !planted!(HalfLayout) {
                rows.extend(lane.shard.take_layout(&mut lane.cx, &layout, &changed));
            }
        });
        self.commit(rows, Writer::Layout(layout.rank()));
        if planted!(FenceEarly) {
            self.node.layouts.on_stored(layout.rank());
        }
        self.deciding.on_layout();
        let removed = self.tell_node(layout);
        self.prove();
        if is_split {
            self.each(|node, lane| lane.begin_anew(node));
            self.transfers.begin_anew();
        }
        self.each(|node, lane| lane.on_layout(node, &changed, has_forgotten));
        self.transfers.on_layout(&mut self.lane.cx);
        // Only now, when requests no longer count on them.
        removed.into_iter().for_each(|peer| self.on_peer_down(peer));
        self.each(|node, lane| lane.end_waiting(node));
    }

    /// Passes the new layout to the clock, the members and the map. Returns the removed nodes that are still connected.
    fn tell_node(&mut self, layout: Layout) -> Vec<NodeId> {
        let Self { node, lane: Lane { cx, .. }, .. } = self;
        node.clock.retain(|peer| !layout.is_removed(peer), layout.members().len() == 1);
        node.members.on_layout(cx, &mut node.peers, &layout);
        let connected = node.peers.connected();
        let removed = connected.iter().copied().filter(|peer| layout.is_removed(*peer)).collect();
        node.map.set_layout(layout);
        removed
    }
}

/// Whether a later layout can follow from this one. If not, it belongs to another cluster, or to another history of this one.
/// Members leave only by being removed, removed nodes stay removed, and only a forced layout can undo a split.
fn follows(before: &Layout, layout: &Layout) -> bool {
    let founded_with = |layout: &Layout| layout.depth() - layout.splits();
    before.members().iter().all(|member| layout.is_member(member.id) || layout.is_removed(member.id))
        && before.roster().removed.iter().all(|node| layout.is_removed(*node))
        && founded_with(layout) == founded_with(before)
        && (layout.depth() >= before.depth() || layout.generation() > before.generation())
}
