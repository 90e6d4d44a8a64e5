//! Requests layouts that this node has missed, and sends them to other nodes.
//!
//! A layout can have a megabyte, and several are decided each second while partitions move. So layouts are not broadcast. A
//! node learns from hellos and replies that there is a later one, asks their sender, and receives the steps that it has missed.
//! Only a node that has missed many gets the whole layout.

use std::collections::{BTreeMap, VecDeque};

use gramme_ring::change::{LayoutDelta, LayoutId};
use gramme_ring::{Layout, NodeId};
use gramme_step::{Instant, RecordKind, ShardEvent, StepContext};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{GetLayout, LayoutDeltas, NewLayout};

use crate::PartitionMap;

/// The record of the layout in force.
pub const LAYOUT: RecordKind<Layout> = RecordKind::new("layout", 1);
/// Pause before a node is asked again, or sent a layout again, in microseconds.
const RESEND_INTERVAL_US: u64 = 200_000;
/// Time to live of these messages, in microseconds.
const MESSAGE_TTL_US: u64 = 5_000_000;
/// Limit of moves in all remembered steps together.
const MAX_RETAINED_CHANGES: usize = 65_536;

#[derive(Debug, Default)]
pub struct LayoutSync {
    /// The layout that is on the disk.
    fenced: LayoutId,
    /// When each node was asked last.
    requested_at: BTreeMap<NodeId, Instant>,
    /// The rank last sent to each node, and when.
    last_sent: BTreeMap<NodeId, (LayoutId, Instant)>,
    /// The latest steps up to the layout in force, in order.
    deltas: VecDeque<LayoutDelta>,
}

impl LayoutSync {
    /// Begins with the stored layout.
    pub(crate) fn new(fenced: LayoutId) -> Self {
        Self { fenced, ..Self::default() }
    }

    /// The durable layout. Even after a crash, this node refuses requests of earlier ones.
    pub const fn fenced(&self) -> LayoutId {
        self.fenced
    }

    pub fn on_stored(&mut self, layout_id: LayoutId) {
        self.fenced = self.fenced.max(layout_id);
    }

    /// This step has led to the layout in force.
    pub fn record_delta(&mut self, delta: LayoutDelta) {
        if self.deltas.back().is_some_and(|last| last.layout_id.next() != delta.layout_id) {
            self.deltas.clear();
        }
        self.deltas.push_back(delta);
        while self.deltas.iter().map(|delta| delta.changes.len() + 1).sum::<usize>() > MAX_RETAINED_CHANGES {
            self.deltas.pop_front();
        }
    }

    /// The steps from layout `known` to ours, if all are remembered.
    fn deltas_after(&self, known: LayoutId, ours: LayoutId) -> Option<Vec<LayoutDelta>> {
        let first = self.deltas.iter().position(|delta| delta.layout_id == known.next())?;
        let is_last = self.deltas.back().is_some_and(|last| last.layout_id == ours);
        is_last.then(|| self.deltas.range(first..).cloned().collect())
    }

    fn was_recently_requested(&self, cx: &StepContext, node: NodeId) -> bool {
        self.requested_at.get(&node).is_some_and(|at| cx.now.monotonic < *at + RESEND_INTERVAL_US)
    }

    /// A node has a later layout than ours.
    pub fn schedule_request(&self, cx: &mut StepContext, from: NodeId) {
        if !self.was_recently_requested(cx, from) {
            cx.notify_global(ShardEvent::RequestLayout(from));
        }
    }

    /// Asks a node for a later layout than ours, unless it was asked a moment ago.
    pub fn request_from(&mut self, cx: &mut StepContext, ours: &Layout, from: NodeId) {
        if self.was_recently_requested(cx, from) {
            return;
        }
        self.requested_at.insert(from, cx.now.monotonic);
        let id = cx.next_request_id();
        cx.send(from, id, MESSAGE_TTL_US, PeerMessage::GetLayout(GetLayout { known: ours.id() }));
    }

    /// Sends a node our layout, unless it was sent a moment ago.
    pub(crate) fn send_if_due(&mut self, cx: &mut StepContext, map: &PartitionMap, to: NodeId) {
        let (now, layout_id) = (cx.now.monotonic, map.layout().id());
        let was_sent =
            |(sent, at): &(LayoutId, Instant)| *sent == layout_id && now < *at + RESEND_INTERVAL_US;
        if !self.last_sent.get(&to).is_some_and(was_sent) {
            self.last_sent.insert(to, (layout_id, now));
            // Its rank is unknown: it may run on an older directory.
            self.send(cx, map, to, LayoutId::default());
        }
    }

    /// Sends our layout to a node that knows an earlier one.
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

    /// The bytes on every disk. Those of the layout itself are checked by gramme-wire's golden file.
    #[test]
    fn layout_record_matches_golden() {
        let layout = Layout::new(7, 0, 1, vec![Member::new(NodeId(3))], &[0]).expect("sound");
        let BatchOp::Meta { name, value } = LAYOUT.row(&layout) else { panic!("a row") };
        assert_eq!((&name[..], value[0]), (&b"layout"[..], 1));
        assert_eq!(LAYOUT.find(&[(name, value)].into()), Ok(Some(layout)));
    }
}
