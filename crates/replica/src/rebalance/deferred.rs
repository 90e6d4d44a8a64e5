//! Requests whose senders have a later layout than this node.
//!
//! Nodes adopt a layout at different times. Refusing requests of a later layout would fail some at each change. So they wait
//! for a moment, while this node asks for that layout.

use std::collections::VecDeque;

use gramme_ring::NodeId;
use gramme_step::{Cx, Instant, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::Class;

/// How many requests may wait in all lanes, with how many bytes, and for how many microseconds. Beyond that they are dropped, as if lost
/// on the way.
const WAITING: usize = 4_096;
const BYTES: usize = 64 << 20;
const PATIENCE: u64 = 5_000_000;

#[derive(Debug, Default)]
pub(crate) struct Early {
    /// Each with its expiry. The first one expires first.
    waiting: VecDeque<(Instant, NodeId, RequestId, PeerMessage)>,
    bytes: usize,
}

impl Early {
    pub(crate) fn keep(&mut self, cx: &mut Cx, from: NodeId, id: RequestId, message: PeerMessage) {
        let (now, more) = (cx.now.monotonic, size(&message));
        while let Some((.., message)) = self.waiting.pop_front_if(|(until, ..)| *until <= now) {
            self.bytes -= size(&message);
        }
        // Background work may use half, so that hints do not crowd out clients' requests.
        let is_background = message.class() == Class::Background;
        let share = if is_background { 2 } else { 1 } << cx.part.depth;
        if self.waiting.is_empty()
            || self.waiting.len() < WAITING / share && self.bytes + more <= BYTES / share
        {
            cx.stats.requests_early += 1;
            self.bytes += more;
            self.waiting.push_back((now + PATIENCE, from, id, message));
        }
    }

    /// Takes all requests that have waited, with their senders and numbers.
    pub(crate) fn take(&mut self) -> impl Iterator<Item = (NodeId, RequestId, PeerMessage)> + use<> {
        std::mem::take(self).waiting.into_iter().map(|(_, from, id, message)| (from, id, message))
    }
}

/// About how many bytes a request holds.
fn size(message: &PeerMessage) -> usize {
    match message {
        PeerMessage::Write(write) => write.object.len(),
        PeerMessage::Repair(repair) => repair.object.len(),
        PeerMessage::Hint(hint) => hint.object.len(),
        PeerMessage::Forward(forward) => forward.put.mutation.size(),
        PeerMessage::Range(range) => range.keys.iter().map(|(key, _)| key.as_bytes().len()).sum(),
        _ => 0,
    }
}
