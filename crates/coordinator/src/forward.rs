//! Puts that this node forwards to an owner, because it is no owner itself or cannot take them.
//!
//! A put must be forwarded until an owner accepts it, but never be coordinated by two. So it goes to the next owner only if
//! the last one has certainly not begun: the message was not sent, or the owner reported that. If the message was sent and
//! no reply arrives, the client is told that the outcome is unknown.

use gramme_api::Place;
use gramme_cluster::Node;
use gramme_gossip::Opinion;
use gramme_quorum::{Failure, PutError, Seat, Shortfall};
use gramme_ring::NodeId;
use gramme_shard::{Local, Uncounted, request_header};
use gramme_step::{Cx, RequestId, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{self, ForwardReply};

use crate::dedup::{Asker, Identity};
use crate::pending::{Coordinator, Forward};

/// Whether fallbacks may stand in for a put's owners.
fn is_sloppy(node: &Node, put: &peer::Put) -> bool {
    // The coordinator refuses unknown bucket types.
    let by_bucket = || node.properties(&put.key).is_some_and(|properties| properties.sloppy);
    put.options.sloppy.unwrap_or_else(by_bucket)
}

impl Coordinator {
    pub(crate) fn start_forward(
        &mut self,
        local: &mut Local<'_>,
        identity: Identity,
        place: Place,
        put: peer::Put,
    ) {
        let Local { cx, node, shard } = local;
        if self.is_overloaded(cx) {
            cx.stats.requests_busy += 1;
            return self.conclude(cx, identity, Err(PutError::Busy));
        }
        cx.stats.puts_forwarded += 1;
        let mut candidates: Vec<NodeId> = node.map.layout().holders_but(place.partition, cx.me()).collect();
        if is_sloppy(node, &put) && !shard.owns(place.partition) {
            // Skip owners that do not answer: they could hold the put until its deadline, and this node can act as a
            // fallback now.
            candidates.retain(|&owner| node.peers.state(owner) == Opinion::Alive);
        }
        // Taken from the end: owners that answer come first, in the order of their slots.
        candidates.reverse();
        candidates.sort_by_key(|&owner| std::cmp::Reverse(node.peers.state(owner)));
        let (id, deadline) = (cx.next_request(), cx.after(put.options.timeout));
        let _memory = self.memory.take(put.mutation.size());
        let (failed, sent_to) = (Vec::new(), None);
        let forward = Forward { place, identity, put, candidates, failed, sent_to, deadline, _memory };
        self.forwards.insert(id, forward);
        cx.timers.set(deadline, Timer::Forward(id));
        self.forward_to_next(local, id);
    }

    fn forward_to_next(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(forward) = self.forwards.get_mut(&id) else { return };
        let Some(owner) = forward.candidates.pop() else {
            if self.may_stand_in(local, id) {
                return self.stand_in(local, id);
            }
            let Some(forward) = self.forwards.get(&id) else { return };
            let refusal = self.may_coordinate(local, &forward.place, &forward.put).err();
            let is_busy = refusal == Some(PutError::Busy);
            if is_busy && forward.failed.iter().all(|(_, failure)| *failure == Failure::Busy) {
                local.cx.stats.requests_busy += 1;
                return self.conclude_forward(local.cx, id, Err(PutError::Busy));
            }
            if let Some(refusal) = refusal.filter(|_| forward.failed.is_empty()) {
                // No owner was asked, so the reason is this node's own.
                return self.conclude_forward(local.cx, id, Err(refusal));
            }
            let shortfall = Shortfall { needed: 1, answered: Vec::new(), failed: forward.failed.clone() };
            return self.conclude_forward(local.cx, id, Err(PutError::NoCoordinator(shortfall)));
        };
        let Local { cx, node, .. } = local;
        forward.sent_to = Some(owner);
        let ttl = forward.deadline.since(cx.now.monotonic);
        let mut put = forward.put.clone();
        // The owner gives up a tenth earlier than we do, so that its reply still arrives in time.
        put.options.timeout = (ttl * 9 / 10_000) as u32;
        let Identity { origin, boot, request } = forward.identity;
        let header = request_header(node, forward.place.partition);
        let forward = peer::Forward { header, origin, boot, request, put };
        cx.send(owner, id, ttl, PeerMessage::Forward(Box::new(forward)));
    }

    /// Whether this node may coordinate a put that no owner can take.
    fn may_stand_in(&self, local: &mut Local<'_>, id: RequestId) -> bool {
        let Some(Forward { place, put, failed, .. }) = self.forwards.get(&id) else { return false };
        let is_gone = failed.iter().all(|(_, failure)| failure.vacates());
        let is_fallback = is_sloppy(local.node, put) && local.is_fallback(place.partition);
        // An amnesiac node does not coordinate, since it may lack versions that it has written. The same holds for owners.
        let is_whole = local.shard.counts(place.partition) != Err(Uncounted::Amnesiac);
        let hinted = local.node.map.hint_place(place, Seat::default());
        let bytes = put.mutation.size() as u64;
        let has_room = hinted.is_some_and(|hinted| local.admit_hint(&hinted, bytes).is_ok());
        is_gone && is_fallback && is_whole && has_room && self.may_write(local, put).is_ok()
    }

    fn stand_in(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(forward) = self.forwards.remove(&id) else { return };
        let Forward { place, identity, mut put, deadline, .. } = forward;
        local.cx.timers.cancel(deadline, Timer::Forward(id));
        put.options.timeout = (deadline.since(local.cx.now.monotonic) / 1_000) as u32;
        self.start_put(local, identity, place, put);
    }

    /// Another node forwards a put to this one.
    pub fn on_forward(&mut self, local: &mut Local<'_>, from: NodeId, id: RequestId, forward: peer::Forward) {
        let peer::Forward { origin, boot, request, put, .. } = forward;
        let place = local.node.map.place(put.key.clone());
        let asker = Asker::Peer(from, id);
        let identity = Identity { origin, boot, request };
        // Check for duplicates first. Answering a duplicate `Busy` would say that nothing was written, which may be false.
        if !self.is_first(local.cx, identity, &put, asker) {
            return;
        }
        match self.may_coordinate(local, &place, &put) {
            Ok(()) => self.start_put(local, identity, place, put),
            Err(error) => self.conclude(local.cx, identity, Err(error)),
        }
    }

    pub fn on_forward_reply(
        &mut self,
        local: &mut Local<'_>,
        from: NodeId,
        id: RequestId,
        reply: ForwardReply,
    ) {
        if self.forwards.get(&id).is_none_or(|forward| forward.sent_to != Some(from)) {
            return;
        }
        let not_begun = match &reply.outcome {
            Err(PutError::Busy) => Some(Failure::Busy),
            Err(PutError::WriteStopped) => Some(Failure::WriteStopped),
            Err(PutError::Disk) => Some(Failure::Disk),
            Err(PutError::Clock) => Some(Failure::Clock),
            Err(PutError::NoCoordinator(shortfall)) => {
                Some(shortfall.failed.first().map_or(Failure::NotOwner, |(_, failure)| *failure))
            }
            _ => None,
        };
        match (not_begun, reply.outcome) {
            (Some(failure), _) => self.on_forward_not_begun(local, id, from, failure),
            (None, outcome) => self.conclude_forward(local.cx, id, outcome),
        }
    }

    /// The owner has certainly not begun: try the next one.
    pub(crate) fn on_forward_not_begun(
        &mut self,
        local: &mut Local<'_>,
        id: RequestId,
        node: NodeId,
        failure: Failure,
    ) {
        if let Some(forward) = self.forwards.get_mut(&id)
            && forward.sent_to == Some(node)
        {
            forward.failed.push((node, failure));
            forward.sent_to = None;
            self.forward_to_next(local, id);
        }
    }

    fn conclude_forward(&mut self, cx: &mut Cx, id: RequestId, outcome: Result<peer::PutDone, PutError>) {
        if let Some(forward) = self.forwards.remove(&id) {
            cx.timers.cancel(forward.deadline, Timer::Forward(id));
            self.conclude(cx, forward.identity, outcome);
        }
    }

    fn lose_forward(&mut self, cx: &mut Cx, id: RequestId, node: NodeId) {
        cx.stats.puts_forwarded_unknown += 1;
        self.conclude_forward(cx, id, Err(PutError::Unknown(node)));
    }

    pub fn on_forward_deadline(&mut self, cx: &mut Cx, id: RequestId) {
        if let Some(node) = self.forwards.get(&id).and_then(|forward| forward.sent_to) {
            self.lose_forward(cx, id, node);
        }
    }

    pub(crate) fn on_forward_peer_down(&mut self, local: &mut Local<'_>, node: NodeId) {
        let with_it = self.forwards.iter().filter(|(_, forward)| forward.sent_to == Some(node));
        for id in with_it.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.lose_forward(local.cx, id, node);
        }
    }
}
