//! Requests layouts that this node has missed, and sends them to other nodes.
//!
//! A layout can have a megabyte, and several are decided each second while partitions move. So layouts are not broadcast. A
//! node learns from hellos and replies that there is a later one, asks their sender, and receives the steps that it has missed.
//! Only a node that has missed many gets the whole layout.

use std::collections::{BTreeMap, VecDeque};

use gramme_ring::change::{Rank, Step};
use gramme_ring::{Layout, NodeId};
use gramme_step::{Cx, Instant, Kind, Notice};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{AskLayout, NewLayout, NewSteps};

use crate::Map;

/// The record of the layout in force.
pub const LAYOUT: Kind<Layout> = Kind::new("layout", 1);
/// Pause before a node is asked again, or sent a layout again, in microseconds.
const PAUSE: u64 = 200_000;
/// Time to live of these messages, in microseconds.
const TTL: u64 = 5_000_000;
/// Limit of moves in all remembered steps together.
const MOVES: usize = 65_536;

#[derive(Debug, Default)]
pub struct Layouts {
    /// The layout that is on the disk.
    fenced: Rank,
    /// When each node was asked last.
    asked: BTreeMap<NodeId, Instant>,
    /// The rank last sent to each node, and when.
    told: BTreeMap<NodeId, (Rank, Instant)>,
    /// The latest steps up to the layout in force, in order.
    steps: VecDeque<Step>,
}

impl Layouts {
    /// Begins with the stored layout.
    pub fn stored(fenced: Rank) -> Self {
        Self { fenced, ..Self::default() }
    }

    /// The durable layout. Even after a crash, this node refuses requests of earlier ones.
    pub const fn fenced(&self) -> Rank {
        self.fenced
    }

    pub fn on_stored(&mut self, rank: Rank) {
        self.fenced = self.fenced.max(rank);
    }

    /// This step has led to the layout in force.
    pub fn note_step(&mut self, step: Step) {
        if self.steps.back().is_some_and(|last| last.rank.next() != step.rank) {
            self.steps.clear();
        }
        self.steps.push_back(step);
        while self.steps.iter().map(|step| step.moves.len() + 1).sum::<usize>() > MOVES {
            self.steps.pop_front();
        }
    }

    /// The steps from layout `known` to ours, if all are remembered.
    fn steps_after(&self, known: Rank, ours: Rank) -> Option<Vec<Step>> {
        let first = self.steps.iter().position(|step| step.rank == known.next())?;
        let is_last = self.steps.back().is_some_and(|last| last.rank == ours);
        is_last.then(|| self.steps.range(first..).cloned().collect())
    }

    fn was_asked(&self, cx: &Cx, node: NodeId) -> bool {
        self.asked.get(&node).is_some_and(|at| cx.now.monotonic < *at + PAUSE)
    }

    /// A node has a later layout than ours.
    pub fn need(&self, cx: &mut Cx, from: NodeId) {
        if !self.was_asked(cx, from) {
            cx.notice(Notice::AskLayout(from));
        }
    }

    /// Asks a node for a later layout than ours, unless it was asked a moment ago.
    pub fn ask(&mut self, cx: &mut Cx, ours: &Layout, from: NodeId) {
        if self.was_asked(cx, from) {
            return;
        }
        self.asked.insert(from, cx.now.monotonic);
        let id = cx.next_request();
        cx.send(from, id, TTL, PeerMessage::AskLayout(AskLayout { known: ours.rank() }));
    }

    /// Sends a node our layout, unless it was sent a moment ago.
    pub fn tell(&mut self, cx: &mut Cx, map: &Map, to: NodeId) {
        let (now, rank) = (cx.now.monotonic, map.layout().rank());
        let is_told = |(told, at): &(Rank, Instant)| *told == rank && now < *at + PAUSE;
        if !self.told.get(&to).is_some_and(is_told) {
            self.told.insert(to, (rank, now));
            // Its rank is unknown: it may run on an older directory.
            self.send(cx, map, to, Rank::default());
        }
    }

    /// Sends our layout to a node that knows an earlier one.
    pub fn send(&self, cx: &mut Cx, map: &Map, to: NodeId, known: Rank) {
        let message = match self.steps_after(known, map.layout().rank()) {
            Some(steps) => PeerMessage::NewSteps(NewSteps { steps, digest: map.digest() }),
            None => PeerMessage::NewLayout(Box::new(NewLayout { layout: map.layout().clone() })),
        };
        let id = cx.next_request();
        cx.send(to, id, TTL, message);
    }
}

#[cfg(test)]
mod tests {
    use gramme_ring::Member;
    use gramme_step::Change;

    use super::*;

    /// The bytes on every disk. Those of the layout itself are checked by gramme-wire's golden file.
    #[test]
    fn golden() {
        let layout = Layout::new(7, 0, 1, vec![Member::new(NodeId(3))], &[0]).expect("sound");
        let Change::Meta { name, value } = LAYOUT.row(&layout) else { panic!("a row") };
        assert_eq!((&name[..], value[0]), (&b"layout"[..], 1));
        assert_eq!(LAYOUT.find(&[(name, value)].into()), Ok(Some(layout)));
    }
}
