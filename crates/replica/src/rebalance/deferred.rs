//! Requests whose senders have a later layout than this node.
//!
//! Nodes adopt a layout at different times. Refusing requests of a later layout would fail some at each change. So they wait
//! for a moment, while this node asks for that layout.

use std::collections::VecDeque;

use gramme_ring::NodeId;
use gramme_step::{Instant, RequestId, StepContext};
use gramme_wire::PeerMessage;
use gramme_wire::peer::Priority;

/// How many requests may wait in all lanes, with how many bytes, and for how many microseconds. Beyond that they are dropped, as if lost
/// on the way.
const MAX_REQUESTS: usize = 4_096;
const MAX_BYTES: usize = 64 << 20;
const DEFER_TIMEOUT_US: u64 = 5_000_000;

#[derive(Debug, Default)]
pub(crate) struct DeferredRequests {
    /// Each with its expiry. The first one expires first.
    waiting: VecDeque<(Instant, NodeId, RequestId, PeerMessage)>,
    bytes: usize,
}

impl DeferredRequests {
    pub(crate) fn push(&mut self, cx: &mut StepContext, from: NodeId, id: RequestId, message: PeerMessage) {
        let (now, added_bytes) = (cx.now.monotonic, size(&message));
        while let Some((.., message)) = self.waiting.pop_front_if(|(expires_at, ..)| *expires_at <= now) {
            self.bytes -= size(&message);
        }
        // Background work may use half, so that hints do not crowd out clients' requests.
        let is_background = message.priority() == Priority::Background;
        let divisor = if is_background { 2 } else { 1 } << cx.shard_range.depth;
        if self.waiting.is_empty()
            || self.waiting.len() < MAX_REQUESTS / divisor && self.bytes + added_bytes <= MAX_BYTES / divisor
        {
            cx.stats.requests_deferred += 1;
            self.bytes += added_bytes;
            self.waiting.push_back((now + DEFER_TIMEOUT_US, from, id, message));
        }
    }

    /// Takes all requests that have waited, with their senders and numbers.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = (NodeId, RequestId, PeerMessage)> + use<> {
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
        PeerMessage::CompareRange(range) => range.keys.iter().map(|(key, _)| key.as_bytes().len()).sum(),
        _ => 0,
    }
}
