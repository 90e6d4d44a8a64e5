//! Propagates cluster layouts to nodes that have an outdated one.
//!
//! A layout can be a megabyte in size, and several are committed per second while partitions move, so layouts
//! are not broadcast. A node learns from a heartbeat or reply that a newer layout exists, requests it from
//! the sender, and receives the deltas that it missed. Only a node that is far behind receives the full
//! layout.

use std::collections::{BTreeMap, VecDeque};

use gramme_ring::change::{LayoutDelta, LayoutId};
use gramme_ring::{Layout, NodeId};
use gramme_step::{Instant, RecordKind, ShardEvent, StepContext};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{GetLayout, LayoutDeltas, NewLayout};

use crate::PartitionMap;

/// The on-disk record kind for the current layout.
pub const LAYOUT: RecordKind<Layout> = RecordKind::new("layout");
/// The minimum interval between layout requests, or repeated sends of a layout, to one node, in microseconds.
const RESEND_INTERVAL_US: u64 = 200_000;
/// The time to live of layout messages, in microseconds.
const MESSAGE_TTL_US: u64 = 5_000_000;
/// The maximum total number of partition changes in the retained layout deltas.
const MAX_RETAINED_CHANGES: usize = 65_536;

/// State for fetching newer layouts from peers and sending the current layout to outdated peers.
#[derive(Debug, Default)]
pub struct LayoutSync {
    /// The ID of the latest cluster layout that this node has stored durably.
    fenced: LayoutId,
    /// The time of the last layout request to each node.
    requested_at: BTreeMap<NodeId, Instant>,
    /// The ID of the layout last sent to each node, and the time it was sent.
    last_sent: BTreeMap<NodeId, (LayoutId, Instant)>,
    /// The most recent differences between consecutive cluster layouts, in order, kept to update outdated
    /// peers.
    deltas: VecDeque<LayoutDelta>,
}

impl LayoutSync {
    /// Creates the layout synchronization state for a node whose stored layout has the ID `fenced`.
    pub(crate) fn new(fenced: LayoutId) -> Self {
        Self { fenced, ..Self::default() }
    }

    /// Returns the ID of the latest cluster layout that this node has stored durably.
    ///
    /// This node rejects requests from earlier layouts, even after a crash.
    pub const fn fenced(&self) -> LayoutId {
        self.fenced
    }

    /// Records that the layout with ID `layout_id` is durable.
    pub fn on_stored(&mut self, layout_id: LayoutId) {
        self.fenced = self.fenced.max(layout_id);
    }

    /// Retains the delta that produced the current layout, so that it can be sent to outdated peers.
    pub fn record_delta(&mut self, delta: LayoutDelta) {
        if self.deltas.back().is_some_and(|last| last.layout_id.next() != delta.layout_id) {
            self.deltas.clear();
        }
        self.deltas.push_back(delta);
        while self.deltas.iter().map(|delta| delta.changes.len() + 1).sum::<usize>() > MAX_RETAINED_CHANGES {
            self.deltas.pop_front();
        }
    }

    /// Returns the incremental changes that lead from cluster layout `known` to layout `ours`, or `None` if
    /// any of them is not retained.
    fn deltas_after(&self, known: LayoutId, ours: LayoutId) -> Option<Vec<LayoutDelta>> {
        let first = self.deltas.iter().position(|delta| delta.layout_id == known.next())?;
        let is_last = self.deltas.back().is_some_and(|last| last.layout_id == ours);
        is_last.then(|| self.deltas.range(first..).cloned().collect())
    }

    fn was_recently_requested(&self, cx: &StepContext, node: NodeId) -> bool {
        self.requested_at.get(&node).is_some_and(|at| cx.now.monotonic < *at + RESEND_INTERVAL_US)
    }

    /// Schedules a node-wide (cross-shard) step that requests a newer cluster layout from `from`, unless one
    /// was requested recently.
    pub fn schedule_request(&self, cx: &mut StepContext, from: NodeId) {
        if !self.was_recently_requested(cx, from) {
            cx.notify_global(ShardEvent::RequestLayout(from));
        }
    }

    /// Requests a layout newer than `ours` from `from`, unless one was requested recently.
    pub fn request_from(&mut self, cx: &mut StepContext, ours: &Layout, from: NodeId) {
        if self.was_recently_requested(cx, from) {
            return;
        }
        self.requested_at.insert(from, cx.now.monotonic);
        let id = cx.next_request_id();
        cx.send(from, id, MESSAGE_TTL_US, PeerMessage::GetLayout(GetLayout { known: ours.id() }));
    }

    /// Sends the current layout to `to`, unless it was sent recently.
    pub(crate) fn send_if_due(&mut self, cx: &mut StepContext, map: &PartitionMap, to: NodeId) {
        let now = cx.now.monotonic;
        let layout_id = map.layout().id();
        let was_sent =
            |(sent, at): &(LayoutId, Instant)| *sent == layout_id && now < *at + RESEND_INTERVAL_US;
        if !self.last_sent.get(&to).is_some_and(was_sent) {
            self.last_sent.insert(to, (layout_id, now));
            // The peer's layout ID is unknown: the peer may be running on an older data directory.
            self.send(cx, map, to, LayoutId::default());
        }
    }

    /// Sends the current layout to a node that has layout `known`, as deltas if possible.
    pub(crate) fn send(&self, cx: &mut StepContext, map: &PartitionMap, to: NodeId, known: LayoutId) {
        let message = match self.deltas_after(known, map.layout().id()) {
            Some(deltas) => PeerMessage::LayoutDeltas(LayoutDeltas { deltas, digest: map.digest() }),
            None => PeerMessage::NewLayout(Box::new(NewLayout { layout: map.layout().clone() })),
        };
        let id = cx.next_request_id();
        cx.send(to, id, MESSAGE_TTL_US, message);
    }
}

#[cfg(test)]
mod tests {
    use gramme_ring::Member;
    use gramme_step::BatchOp;

    use super::*;

    /// Pins the name and format byte of the on-disk layout record. The golden file in `gramme-wire` covers
    /// the encoding of the layout itself.
    #[test]
    fn layout_record_matches_golden() {
        let layout = Layout::new(7, 0, 1, vec![Member::new(NodeId(3))], &[0]).expect("sound");
        let BatchOp::Meta { name, value } = LAYOUT.row(&layout) else { panic!("a row") };
        assert_eq!((&name[..], value[0]), (&b"layout"[..], 1));
        assert_eq!(LAYOUT.find(&[(name, value)].into()), Ok(Some(layout)));
    }
}
