//! A lane: partitions of this node, and all that works on them: the requests for their keys, and the background work.
//!
//! It reads what the whole node has decided ([`Node`]), and never changes it. What it learns for the node, and whatever is not for
//! one lane, it leaves as tasks. So several lanes can work at the same time, each with its own part of the ring.

use gramme_api::{ClientRequest, Loss, Response};
use gramme_base::planted;
use gramme_cluster::Node;
use gramme_coordinator::{ClientExcerpt, Coordinator, Memory, PutEvent, Wanted, within};
use gramme_gossip::Opinion;
use gramme_quorum::{Failure, GetError};
use gramme_repair::{Exchanges, HandingOn, Scrub};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{Local, Shard, failure};
use gramme_step::{
    Cx, Done, Effect, Input, LoadFailed, Notice, Now, Paced, Page, RequestId, Scanner, Task, Ticket, Timer,
    Writer, lane_for,
};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Progress, RequestHeader};

use crate::rebalance::deferred::Early;
use crate::rebalance::cleanup::{Leaving, progress};

#[derive(Debug)]
pub(crate) struct Lane {
    pub(crate) cx: Cx,
    pub(crate) shard: Shard,
    pub(crate) coordinator: Coordinator,
    pub(crate) handing_on: HandingOn,
    pub(crate) exchanges: Exchanges,
    pub(crate) leaving: Leaving,
    pub(crate) scrub: Scrub,
    pub(crate) early: Early,
}

impl Lane {
    /// A lane that has nothing to do yet.
    pub(crate) fn new(cx: Cx, shard: Shard, memory: Memory) -> Self {
        Self {
            cx,
            shard,
            coordinator: Coordinator::new(memory),
            handing_on: HandingOn::new(),
            exchanges: Exchanges::new(),
            leaving: Leaving::default(),
            scrub: Scrub::new(),
            early: Early::default(),
        }
    }

    pub(crate) const fn local<'a>(&'a mut self, node: &'a Node) -> Local<'a> {
        Local { cx: &mut self.cx, node, shard: &mut self.shard }
    }

    pub(crate) fn paced(&mut self) -> Paced<'_> {
        (&mut self.cx, [&mut self.handing_on, &mut self.exchanges, &mut self.scrub])
    }

    // Steps.

    /// Handles an input, as far as it is for this lane.
    pub(crate) fn step(&mut self, node: &Node, now: Now, input: Input, out: &mut Vec<Effect>) {
        // A step of the whole node may have left some here.
        out.append(&mut self.cx.out);
        std::mem::swap(&mut self.cx.out, out);
        self.cx.begin(now);
        self.route(node, input);
        self.settle(node);
        self.end_step();
        std::mem::swap(&mut self.cx.out, out);
    }

    fn route(&mut self, node: &Node, input: Input) {
        let cx = &mut self.cx;
        match input {
            Input::Client { ticket, request } => {
                cx.open_tickets += 1;
                self.on_client(node, ticket, request);
            }
            Input::Message { from, id, message } => self.on_message(node, from, id, message),
            Input::Undelivered { to, id, busy } => {
                self.on_failed(node, to, id, if busy { Failure::Busy } else { Failure::Down });
            }
            Input::Loaded { load, result } => self.shard.on_loaded(cx, load, result),
            Input::Scanned { scan, result } => self.shard.on_scanned(cx, scan, result),
            Input::Committed { written, synced, log } => {
                node.lineage.synced(log);
                self.shard.on_committed(cx, written, synced);
            }
            Input::CommitFailed => cx.out.push(Effect::Fatal("a commit failed")),
            Input::Timer => {
                let due = cx.timers.due(cx.now.monotonic);
                due.into_iter().for_each(|timer| self.on_timer(node, timer));
            }
            Input::PeerUp(_)
            | Input::PeerSuspect(_)
            | Input::PeerDown(_)
            | Input::Room(_)
            | Input::Machine(_)
            | Input::Notice(_) => cx.leave(input),
        }
    }

    /// Hands over finished work, and takes this node's messages to itself, until there is no more of these.
    pub(crate) fn settle(&mut self, node: &Node) {
        loop {
            if let Some(peer) = self.cx.lacking.pop() {
                self.on_lacking(node, peer);
            } else if let Some(done) = self.cx.done.pop_front() {
                self.hand_over(node, done);
            } else if let Some((id, message)) = self.cx.own.pop_front() {
                self.handle(node, self.cx.me(), id, message);
            } else {
                break;
            }
        }
    }

    /// Passes what was left for the whole node on to lane 0, which acts for it.
    pub(crate) fn pass_tasks(&mut self, out: &mut Vec<Effect>) {
        for task in self.cx.tasks.drain(..) {
            match task {
                Task::Input(input) => out.push(Effect::Pass { lane: 0, input: Box::new(input) }),
                Task::Done(_) | Task::Timer(_) => debug_assert!(false, "only lane 0 works for the node"),
            }
        }
    }

    pub(crate) fn end_step(&mut self) {
        self.shard.end_step(&self.cx);
        if let Some(at) = self.cx.timers.take_change() {
            self.cx.out.push(Effect::SetTimer(at));
        }
    }

    // Requests and messages.

    /// A client asks for keys or partitions, or something of the whole node.
    fn on_client(&mut self, node: &Node, ticket: Ticket, request: ClientRequest) {
        let Self { cx, shard, coordinator, .. } = self;
        let local = &mut Local { cx, node, shard };
        match request {
            ClientRequest::Get(get) => coordinator.start_client_get(local, ticket, get),
            ClientRequest::Put(put) => coordinator.start_client_put(local, ticket, *put),
            ClientRequest::Page(page) => coordinator.start_page(local, ticket, *page),
            ClientRequest::Keys(keys) => coordinator.start_list(local, ticket, keys),
            ClientRequest::Explain { key, timeout } => {
                coordinator.start_explain(local, ticket, key, timeout);
            }
            ClientRequest::Leaves { partition, is_partial, timeout } => {
                let asked =
                    ClientExcerpt { partition, wanted: Wanted::Leaves, after: None, is_partial, timeout };
                coordinator.start_excerpt(local, ticket, asked);
            }
            ClientRequest::Excerpt { partition, first, last, after, is_partial, timeout } => {
                match within(partition, first, last) {
                    Some((first, last)) => {
                        let wanted = Wanted::Rows(first, last);
                        let asked = ClientExcerpt { partition, wanted, after, is_partial, timeout };
                        coordinator.start_excerpt(local, ticket, asked);
                    }
                    None => cx.reply(ticket, Response::Excerpt(Err(GetError::Other))),
                }
            }
            ClientRequest::Properties(_)
            | ClientRequest::SetProperties { .. }
            | ClientRequest::AllProperties
            | ClientRequest::Status
            | ClientRequest::Losses
            | ClientRequest::AcceptLoss
            | ClientRequest::Admit { .. }
            | ClientRequest::Describe(_)
            | ClientRequest::Plan(_)
            | ClientRequest::Forfeits(_)
            | ClientRequest::Ring
            | ClientRequest::HoldTransfers(_)
            | ClientRequest::Transfers => cx.leave(Input::Client { ticket, request }),
        }
    }

    fn on_message(&mut self, node: &Node, from: NodeId, id: RequestId, message: PeerMessage) {
        let is_removed = node.map.layout().is_removed(from) && !planted!(HearRemoved);
        if is_removed && !matches!(message, PeerMessage::NewLayout(_)) {
            // The removed node may not know that it was removed.
            return self.cx.notice(Notice::TellLayout(from));
        }
        self.hear(from, &message);
        if !is_removed && message.is_reply() && node.members.opinion(from) != Opinion::Alive {
            // Who answers is alive, and must pass for that before the answer is acted on.
            self.cx.notice(Notice::Answered(from));
            return self.cx.leave(Input::Message { from, id, message });
        }
        if let Some(message) = self.admit(node, from, id, message) {
            self.handle(node, from, id, message);
        }
    }

    /// Notes how far a message says that its sender's log is.
    fn hear(&mut self, from: NodeId, message: &PeerMessage) {
        let of_request = message.request().map(|header| &header.point);
        if let Some(point) = of_request.or_else(|| message.reply().map(|header| &header.point)) {
            let position = self.cx.heard.entry((from, point.start)).or_default();
            *position = point.position.max(*position);
        }
    }

    /// Keeps a request of a later layout until this node has that, too. Returns any other message.
    fn admit(
        &mut self,
        node: &Node,
        from: NodeId,
        id: RequestId,
        message: PeerMessage,
    ) -> Option<PeerMessage> {
        // If it is of an earlier one, the refusal names our epoch.
        let is_later = |header: &RequestHeader| header.epoch > node.map.epoch(header.partition);
        if !message.request().is_some_and(is_later) {
            return Some(message);
        }
        node.layouts.need(&mut self.cx, from);
        self.early.keep(&mut self.cx, from, id, message);
        None
    }

    /// Hands a message to the part that it is for. It may come from this node itself.
    pub(crate) fn handle(&mut self, node: &Node, from: NodeId, id: RequestId, message: PeerMessage) {
        let lane = lane_for(self.cx.part.depth, id, &message);
        if lane != self.cx.lane() {
            let input = Box::new(Input::Message { from, id, message });
            return self.cx.out.push(Effect::Pass { lane, input });
        }
        let Self { cx, shard, coordinator, handing_on, exchanges, leaving, .. } = self;
        let local = &mut Local { cx, node, shard };
        match message {
            PeerMessage::Read(read) => local.on_read(from, id, read),
            PeerMessage::ReadReply(reply) => coordinator.on_read_reply(local, from, id, reply),
            PeerMessage::Write(write) => local.on_write(from, id, write),
            PeerMessage::WriteReply(reply) => {
                if !exchanges.on_write_reply(local, from, id, &reply) {
                    coordinator.on_write_reply(local, from, id, reply);
                }
            }
            PeerMessage::Repair(repair) => local.on_repair(from, id, repair),
            PeerMessage::Forward(forward) => coordinator.on_forward(local, from, id, *forward),
            PeerMessage::ForwardReply(reply) => coordinator.on_forward_reply(local, from, id, *reply),
            PeerMessage::Keys(keys) => local.on_keys(from, id, keys),
            PeerMessage::KeysReply(reply) => coordinator.on_keys_reply(local, from, id, reply),
            PeerMessage::Hint(hint) => local.on_hint(from, id, hint),
            PeerMessage::HintReply(reply) => handing_on.on_reply(local, from, id, &reply),
            PeerMessage::RootsReply(reply) => exchanges.on_roots_reply(local, from, id, &reply),
            PeerMessage::LeavesReply(reply) => {
                if !coordinator.on_excerpt_leaves(local, from, id, &reply) {
                    exchanges.on_leaves_reply(local, from, id, &reply);
                }
            }
            PeerMessage::Range(range) => local.on_range(from, id, range),
            PeerMessage::RangeReply(mut reply) => {
                if !coordinator.on_excerpt_rows(local, from, id, &mut reply) {
                    exchanges.on_range_reply(local, from, id, &reply);
                }
            }
            PeerMessage::Close(close) => local.on_close(from, id, &close),
            PeerMessage::CloseReply(reply) => exchanges.on_close_reply(local, from, id, &reply),
            PeerMessage::TakeOver(asked) => exchanges.on_take_over(local, from, id, &asked),
            PeerMessage::TakeOverReply(reply) => leaving.on_take_over_reply(local, from, id, &reply),
            PeerMessage::Unsupported(_) => self.on_failed(node, from, id, Failure::Unsupported),
            PeerMessage::Hello(_)
            | PeerMessage::Gossip(_)
            | PeerMessage::Properties(_)
            | PeerMessage::PropertiesReply(_)
            | PeerMessage::NewLayout(_)
            | PeerMessage::NewSteps(_)
            | PeerMessage::AskLayout(_)
            | PeerMessage::Ballot(_)
            | PeerMessage::AskProgress(_)
            | PeerMessage::Progress(_)
            | PeerMessage::Roots(_)
            | PeerMessage::Leaves(_) => cx.leave(Input::Message { from, id, message }),
            // The driver's business, as it holds the connections.
            PeerMessage::Claimed(_) => {}
        }
    }

    /// A request has certainly not been done by `to`.
    fn on_failed(&mut self, node: &Node, to: NodeId, id: RequestId, failure: Failure) {
        let Self { cx, shard, coordinator, handing_on, exchanges, leaving, .. } = self;
        let local = &mut Local { cx, node, shard };
        coordinator.on_undelivered(local, to, id, failure);
        handing_on.on_failed(local, id);
        exchanges.on_failed(local, to, id);
        leaving.on_failed(local.cx.now.monotonic, id);
    }

    // Finished work.

    /// Hands finished work to the request that waits for it.
    fn hand_over(&mut self, node: &Node, done: Done) {
        if done.partition().is_some_and(|partition| !node.map.has(partition)) {
            // The partition was split. The requester asks again when it has heard of that.
            return;
        }
        let Self { cx, shard, coordinator, exchanges, .. } = self;
        let local = &mut Local { cx, node, shard };
        match done {
            Done::Loaded { put, result } => coordinator.on_put(local, put, PutEvent::Loaded(result)),
            Done::Read { reader, place, result } => local.answer_read(&reader, &place, result),
            Done::Scanned { scanner, result } => self.hand_over_page(node, scanner, result),
            Done::Written { writer: Writer::Exchange(leaf, peer), status, .. } => {
                exchanges.on_merged(local, peer, leaf, failure(status).is_none());
            }
            Done::Written { writer: Writer::Progress { caller, progress }, .. } => {
                local.cx.answer(caller, PeerMessage::Progress(*progress));
            }
            Done::Written { writer: Writer::TakeOver { caller, partition }, status, .. } => {
                local.answer_take_over(caller, partition, status);
            }
            Done::Written { writer: Writer::Properties(..) | Writer::Vote | Writer::Layout(_), .. } => {
                cx.tasks.push_back(Task::Done(done));
            }
            Done::Written { writer, status, covered } => local.answer_write(writer, status, covered),
        }
    }

    fn hand_over_page(&mut self, node: &Node, scanner: Scanner, result: Result<Page, LoadFailed>) {
        let Self { cx, shard, handing_on, exchanges, leaving, scrub, .. } = self;
        let local = &mut Local { cx, node, shard };
        match scanner {
            Scanner::Keys(scan) => local.answer_keys(&scan, result),
            Scanner::Span(scan) => local.on_span_page(scan, result),
            Scanner::Handoff(run, target) => handing_on.on_page(local, run, target, result),
            Scanner::Scrub(reading) => scrub.on_page(local, reading, result),
            Scanner::Leaf(leaf, peer) => exchanges.on_leaf_page(local, peer, leaf, result),
            Scanner::Range(scan) => local.on_range_page(&scan, result),
            Scanner::Dropping(partition) => leaving.on_page(local, partition, result),
        }
    }

    // Events of the node.

    pub(crate) fn on_peer_up(&mut self, node: &Node, peer: NodeId) {
        let Self { cx, shard, handing_on, exchanges, .. } = self;
        let local = &mut Local { cx, node, shard };
        handing_on.on_back(local, peer);
        exchanges.on_reachable(local, peer);
    }

    pub(crate) fn on_peer_suspect(&mut self, node: &Node, peer: NodeId) {
        let Self { cx, shard, coordinator, .. } = self;
        coordinator.on_peer_suspect(&mut Local { cx, node, shard }, peer);
    }

    pub(crate) fn on_peer_down(&mut self, node: &Node, peer: NodeId) {
        let Self { cx, shard, coordinator, handing_on, exchanges, .. } = self;
        let local = &mut Local { cx, node, shard };
        coordinator.on_peer_down(local, peer);
        exchanges.on_gone(local, peer);
        handing_on.on_gone(local, peer);
    }

    /// Another node has sent its hello.
    pub(crate) fn on_hello(&mut self, node: &Node) {
        let Self { cx, shard, exchanges, .. } = self;
        exchanges.on_hello(&mut Local { cx, node, shard });
    }

    /// A replica lacks something that is here.
    fn on_lacking(&mut self, node: &Node, peer: NodeId) {
        let Self { cx, shard, exchanges, .. } = self;
        if peer != cx.me() {
            exchanges.on_lacking(&mut Local { cx, node, shard }, peer);
        }
    }

    /// Another node has lost data, or was removed.
    pub(crate) fn on_lost_elsewhere(&mut self, node: &Node) {
        let Self { cx, shard, exchanges, .. } = self;
        exchanges.on_lost_elsewhere(&mut Local { cx, node, shard });
    }

    /// Data was lost here.
    pub(crate) fn on_loss(&mut self, node: &Node) {
        let Self { cx, shard, coordinator, exchanges, .. } = self;
        let local = &mut Local { cx, node, shard };
        coordinator.discount_own(local);
        exchanges.on_lost(local);
    }

    /// An operator gives up what amnesiac partitions lack. Returns what that may be.
    pub(crate) fn accept_loss(&mut self, node: &Node) -> Vec<Loss> {
        let Self { cx, shard, exchanges, .. } = self;
        let losses = exchanges.losses(&Local { cx, node, shard });
        let lost: Vec<_> = losses.iter().map(|loss| loss.partition).collect();
        if !lost.is_empty() {
            shard.remember(cx, &lost);
        }
        losses
    }

    /// A layout is on the disk.
    pub(crate) fn on_fenced(&mut self, node: &Node) {
        let Self { cx, shard, leaving, .. } = self;
        leaving.on_fenced(&mut Local { cx, node, shard });
    }

    /// What amnesiac partitions may lack.
    pub(crate) fn losses(&mut self, node: &Node) -> Vec<Loss> {
        let Self { cx, shard, exchanges, .. } = self;
        exchanges.losses(&Local { cx, node, shard })
    }

    /// How far the partitions are that move.
    pub(crate) fn progress(&mut self, node: &Node) -> Progress {
        let Self { cx, shard, exchanges, .. } = self;
        let mut progress = progress(&Local { cx, node, shard }, exchanges);
        progress.health.large_groups = self.scrub.large_groups(shard);
        progress
    }

    /// A layout is in force that changes the owners of the partitions `changed`. `has_forgotten` says whether it removes a node.
    pub(crate) fn on_layout(&mut self, node: &Node, changed: &[PartitionId], has_forgotten: bool) {
        let Self { cx, shard, coordinator, exchanges, .. } = self;
        let local = &mut Local { cx, node, shard };
        exchanges.on_layout(local, changed);
        if has_forgotten {
            exchanges.on_lost_elsewhere(local);
        }
        coordinator.on_layout(local, changed);
    }

    /// Partitions were split: background work restarts with the halves.
    pub(crate) fn begin_anew(&mut self, node: &Node) {
        let Self { cx, shard, exchanges, leaving, scrub, .. } = self;
        exchanges.begin_anew(&mut Local { cx, node, shard });
        *leaving = Leaving::default();
        scrub.begin_anew();
    }

    /// Handles the requests that have waited for the present layout.
    pub(crate) fn end_waiting(&mut self, node: &Node) {
        for (from, id, message) in self.early.take() {
            self.on_message(node, from, id, message);
        }
    }

    /// Goes on with the partitions that move. Returns whether some are left here, or are being dropped.
    pub(crate) fn move_partitions(&mut self, node: &Node) -> bool {
        let Self { cx, shard, exchanges, leaving, .. } = self;
        let local = &mut Local { cx, node, shard };
        exchanges.pull_what_moves(local);
        let has_left = local.shard.next_to_drop().is_some() || local.shard.left().next().is_some();
        leaving.on_timer(local);
        has_left
    }

    fn on_timer(&mut self, node: &Node, timer: Timer) {
        let Self { cx, shard, coordinator, handing_on, exchanges, scrub, .. } = self;
        let local = &mut Local { cx, node, shard };
        match timer {
            Timer::HandoffRound => handing_on.on_round(local),
            Timer::Reclaim => {
                exchanges.on_closing_timer(local);
                scrub.on_time(local);
            }
            Timer::AntiEntropy => exchanges.on_timer(local),
            Timer::Handoff => handing_on.on_timer(local),
            Timer::GetValue(id) => coordinator.on_get_value(local, id),
            Timer::GetAgain(id) => coordinator.on_get_again(local, id),
            Timer::Get(id) => coordinator.on_get_deadline(local, id),
            Timer::Put(id) => coordinator.on_put_deadline(local, id),
            Timer::Forward(id) => coordinator.on_forward_deadline(local.cx, id),
            Timer::Explain(id) => coordinator.on_explain_deadline(local, id),
            Timer::Excerpt(id) => coordinator.on_excerpt_timer(local, id),
            Timer::List(id) => coordinator.on_list_deadline(local.cx, id),
            Timer::Hello
            | Timer::Pace
            | Timer::Prove
            | Timer::Gossip
            | Timer::Properties(_)
            | Timer::Plan
            | Timer::Transfer
            | Timer::Deciding
            | Timer::Asked => cx.tasks.push_back(Task::Timer(timer)),
        }
    }
}
