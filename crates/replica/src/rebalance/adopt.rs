//! Adopts a newer cluster layout.
//!
//! The layout is committed before any write of the new partition epoch is staged, so a node that has such a
//! write on disk also has the layout on disk. In-flight requests restart their quorums if their partition's
//! owners have changed. Requests that arrived before the layout were deferred (`deferred.rs`) and are handled
//! now.

use gramme_base::planted;
use gramme_cluster::LAYOUT;
use gramme_ring::change::LayoutDelta;
use gramme_ring::{Layout, NodeId, PartitionId};
use gramme_step::{Effect, WriteWaiter};

use crate::global::GlobalStep;
use crate::shard::Shard;

impl GlobalStep<'_> {
    /// Applies incremental changes to the cluster layout and adopts the result, or reports a split brain if
    /// they conflict with the local layout.
    ///
    /// If the deltas came from a peer, `source` holds the peer and the digest that the result must match.
    pub(crate) fn apply_deltas(&mut self, deltas: Vec<LayoutDelta>, source: Option<(NodeId, u64)>) {
        let ours = self.cluster.map.layout();
        let missed: Vec<LayoutDelta> =
            deltas.into_iter().filter(|delta| delta.layout_id > ours.id()).collect();
        if missed.first().is_none_or(|first| first.layout_id != ours.id().next()) {
            return;
        }
        let next_layout = missed.iter().try_fold(ours.clone(), |layout, delta| layout.apply(delta));
        let is_same = |next_layout: &Layout| {
            source.is_none_or(|(_, digest)| self.cluster.map.digest_of(next_layout) == digest)
        };
        let Some(next_layout) = next_layout.ok().filter(is_same) else {
            if let Some((from, _)) = source {
                self.cluster.peers.mark_split_brain(from);
            }
            return self.shard.cx.out.push(Effect::SplitBrain);
        };
        let layout_id = next_layout.id();
        self.adopt_layout(next_layout);
        if self.cluster.map.layout().id() == layout_id {
            for delta in missed {
                self.cluster.layouts.record_delta(delta);
            }
        }
    }

    /// Reports a split brain if neither the peer's layout nor the local layout can follow from the other.
    ///
    /// In a split brain, each side has removed the other's nodes and accepted writes that the other lacks.
    /// Returns `true` if there is a split brain and it was already known for this peer.
    pub(crate) fn check_split_brain(&mut self, from: NodeId, theirs: &Layout) -> bool {
        let ours = self.cluster.map.layout();
        let is_same_history =
            if ours.id() <= theirs.id() { can_follow(ours, theirs) } else { can_follow(theirs, ours) };
        let is_split_brain = !is_same_history && !planted!(TakeAnyLayout);
        if is_split_brain {
            self.shard.cx.out.push(Effect::SplitBrain);
        }
        is_split_brain && !self.cluster.peers.mark_split_brain(from)
    }

    /// Adopts `layout` if it is newer than the current layout and can follow from it.
    pub(crate) fn adopt_layout(&mut self, layout: Layout) {
        let before = self.cluster.map.layout();
        if layout.id() <= before.id() {
            return;
        }
        if !can_follow(before, &layout) && !planted!(TakeAnyLayout) {
            return;
        }
        // A layout with fewer partitions or a lower cluster version was forced by members that missed a split or
        // an upgrade. A node can undo neither, so it must rejoin.
        let is_reverted = is_reverted(before, &layout);
        if layout.is_removed(self.shard.cx.local_id()) || is_reverted {
            // A leaving member has already transferred all of its data.
            let is_force_removed = is_reverted || !self.cluster.map.is_leaving(self.shard.cx.local_id());
            return self.shard.cx.out.push(Effect::Removed { is_force_removed });
        }
        if self.stop_if_too_old(layout.cluster_version()) {
            return;
        }
        let before = self.cluster.map.layout();
        let is_split = layout.depth() > before.depth();
        let has_removed_node = layout.roster().removed.len() > before.roster().removed.len();
        let is_changed = |partition: &PartitionId| before.epoch(*partition) != layout.epoch(*partition);
        let changed: Vec<PartitionId> = layout.partitions().filter(is_changed).collect();
        self.shard.cx.stats.layout_changes += 1;
        self.plan_manager.on_layout(&mut self.shard.cx, before, &layout);
        let mut rows = vec![LAYOUT.row(&layout)];
        self.for_each_shard(|_, shard| {
            shard.cx.batch_version = layout.cluster_version();
            if shard.cx.shard_index() == 0 || !planted!(LayoutInOneShard) {
                rows.extend(shard.store.apply_layout(&mut shard.cx, &layout, &changed));
            }
        });
        self.commit(rows, WriteWaiter::Layout(layout.id()));
        self.consensus.on_layout();
        let removed = self.update_cluster_state(layout);
        self.verify_partitions();
        self.update_index_readiness();
        self.on_cluster_version();
        if is_split {
            self.for_each_shard(|cluster, shard| shard.reset_after_split(cluster));
            self.transfers.reset_after_split();
        }
        self.for_each_shard(|cluster, shard| shard.on_layout(cluster, &changed, has_removed_node));
        self.transfers.on_layout(&mut self.shard.cx);
        // Disconnect removed nodes only now that no request depends on them.
        for peer in removed {
            self.on_peer_down(peer);
        }
        self.for_each_shard(|cluster, shard| shard.process_deferred(cluster));
    }

    /// Applies a new layout to the clock monitor, member list and partition map. Returns the removed nodes
    /// that are still connected.
    fn update_cluster_state(&mut self, layout: Layout) -> Vec<NodeId> {
        self.for_each_shard(|_, shard| shard.cx.observe_version(layout.cluster_version()));
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        cluster.clock.retain(|peer| !layout.is_removed(peer), layout.members().len() == 1);
        cluster.links.retain(|peer| !layout.is_removed(peer));
        cluster.members.on_layout(cx, &mut cluster.peers, &layout);
        let connected = cluster.peers.connected();
        let removed = connected.iter().copied().filter(|peer| layout.is_removed(*peer)).collect();
        cluster.buckets.set_has_sites(layout.has_sites());
        cluster.map.set_layout(layout);
        removed
    }
}

/// Returns `true` if a cluster layout can be a successor of an earlier one, judging by their members, removed
/// nodes, partition counts and cluster versions.
///
/// If not, it belongs to another cluster or to the other side of a split brain. Members leave only by being
/// removed, removed nodes stay removed, and only a forced layout can undo a partition split or an upgrade.
fn can_follow(before: &Layout, layout: &Layout) -> bool {
    let initial_depth = |layout: &Layout| layout.depth() - layout.splits();
    before.members().iter().all(|member| layout.is_member(member.id) || layout.is_removed(member.id))
        && before.roster().removed.iter().all(|node| layout.is_removed(*node))
        && initial_depth(layout) == initial_depth(before)
        && (!is_reverted(before, layout) || layout.generation() > before.generation())
}

/// Returns `true` if `layout` lacks a partition split or an upgrade that `before` has.
fn is_reverted(before: &Layout, layout: &Layout) -> bool {
    layout.depth() < before.depth() || layout.cluster_version() < before.cluster_version()
}
