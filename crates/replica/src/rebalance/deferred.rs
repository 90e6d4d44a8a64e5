//! Defers requests from peers that have a newer layout than this node.
//!
//! Nodes adopt a layout at different times, so rejecting such requests would cause failures at every layout
//! change. Instead, they wait briefly while this node fetches the layout.

use std::collections::VecDeque;

use gramme_object::MessageObject;
use gramme_ring::NodeId;
use gramme_step::{Instant, RequestId, StepContext};
use gramme_wire::PeerMessage;
use gramme_wire::peer::Priority;

/// The maximum number of peer requests, across all shards, that are deferred until a newer cluster layout
/// arrives. Requests that exceed the count, size or time limit are dropped, as if lost in the network.
const MAX_REQUESTS: usize = 4_096;
const DEFER_TIMEOUT_US: u64 = 5_000_000;

#[derive(Debug, Default)]
pub(crate) struct DeferredRequests {
    /// The peer requests deferred until a newer cluster layout arrives, with their expiry times, earliest
    /// first.
    waiting: VecDeque<(Instant, NodeId, RequestId, PeerMessage)>,
    bytes: usize,
}

impl DeferredRequests {
    pub(crate) fn push(&mut self, cx: &mut StepContext, from: NodeId, id: RequestId, message: PeerMessage) {
        let now = cx.now.monotonic;
        let added_bytes = size(&message);
        while let Some((.., message)) = self.waiting.pop_front_if(|(expires_at, ..)| *expires_at <= now) {
            self.bytes -= size(&message);
        }
        // Background work may use only half of the limit, so that hints do not crowd out client requests.
        let is_background = message.priority() == Priority::Background;
        let divisor = if is_background { 2 } else { 1 } << cx.shard_range.depth;
        if self.waiting.is_empty()
            || self.waiting.len() < MAX_REQUESTS / divisor
                && self.bytes + added_bytes <= cx.limits.deferred_bytes / divisor
        {
            cx.stats.requests_deferred += 1;
            self.bytes += added_bytes;
            self.waiting.push_back((now + DEFER_TIMEOUT_US, from, id, message));
        }
    }

    /// Removes and returns all peer requests deferred until a newer cluster layout arrives, with their
    /// senders and request IDs.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = (NodeId, RequestId, PeerMessage)> + use<> {
        std::mem::take(self).waiting.into_iter().map(|(_, from, id, message)| (from, id, message))
    }
}

/// Returns the approximate payload size of a peer request in bytes, to limit the memory of requests that wait
/// for a newer cluster layout.
fn size(message: &PeerMessage) -> usize {
    match message {
        PeerMessage::Read(read) => {
            read.extras.as_ref().and_then(|extras| extras.merged.as_ref()).map_or(0, MessageObject::len)
        }
        PeerMessage::Write(write) => write.object.len(),
        PeerMessage::Repair(repair) => repair.object.len(),
        PeerMessage::Hint(hint) => hint.object.len(),
        PeerMessage::Strict(request) => request.write.as_ref().map_or(0, MessageObject::len),
        PeerMessage::Forward(forward) => forward.put.mutation.size(),
        PeerMessage::CompareRange(range) => range
            .keys
            .iter()
            .map(|row| size_of_val(row) + row.key.as_bytes().len() + row.context.encoded_len())
            .sum(),
        PeerMessage::Heartbeat(_)
        | PeerMessage::Lock(_)
        | PeerMessage::LockReply(_)
        | PeerMessage::ReadReply(_)
        | PeerMessage::ReadDigests(_)
        | PeerMessage::ScanIndex(_)
        | PeerMessage::ReadDigestsReply(_)
        | PeerMessage::ScanIndexReply(_)
        | PeerMessage::WriteReply(_)
        | PeerMessage::ForwardReply(_)
        | PeerMessage::Properties(_)
        | PeerMessage::PropertiesReply(_)
        | PeerMessage::Unsupported(_)
        | PeerMessage::ListKeys(_)
        | PeerMessage::ListKeysReply(_)
        | PeerMessage::DuplicateIdentity(_)
        | PeerMessage::Gossip(_)
        | PeerMessage::Coordination(_)
        | PeerMessage::SiteReport(_)
        | PeerMessage::HintReply(_)
        | PeerMessage::Roots(_)
        | PeerMessage::RootsReply(_)
        | PeerMessage::Leaves(_)
        | PeerMessage::LeavesReply(_)
        | PeerMessage::CompareRangeReply(_)
        | PeerMessage::RetireActors(_)
        | PeerMessage::RetireActorsReply(_)
        | PeerMessage::GetLayout(_)
        | PeerMessage::NewLayout(_)
        | PeerMessage::Paxos(_)
        | PeerMessage::GetProgress(_)
        | PeerMessage::Progress(_)
        | PeerMessage::Drain(_)
        | PeerMessage::DrainReply(_)
        | PeerMessage::CatchingUp(_)
        | PeerMessage::LayoutDeltas(_)
        | PeerMessage::Watch(_)
        | PeerMessage::Probe(_)
        | PeerMessage::Changed(_)
        | PeerMessage::StrictReply(_)
        | PeerMessage::Publish(_)
        | PeerMessage::CountSubscribers(_)
        | PeerMessage::CountSubscribersReply(_) => 0,
    }
}
