//! The whole node: what concerns several lanes, and what is decided once for all of them. No lane works meanwhile.
//!
//! Lane 0 lends its environment to the node: its journal, its timers and its random numbers.

use std::collections::BTreeSet;

use gramme_api::{ClientRequest, PlanCommand, PropertiesError, Response, Stats, lane_of};
use gramme_base::planted;
use gramme_cluster::{Census, Node};
use gramme_gossip::{Input as Heard, Record};
use gramme_ring::change::Step;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{BOOT, BORN_LATER, LOST, Loss};
use gramme_step::{Change, Done, Effect, Input, Level, Notice, Now, RequestId, Task, Ticket, Timer, Writer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::Class;

use crate::shard::Lane;
use crate::rebalance::consensus::Deciding;
use crate::rebalance::plan::Planning;
use crate::rebalance::transfers::Transfers;

#[derive(Debug)]
pub(crate) struct Whole<'a> {
    pub(crate) node: &'a mut Node,
    pub(crate) transfers: &'a mut Transfers,
    pub(crate) planning: &'a mut Planning,
    pub(crate) deciding: &'a mut Deciding,
    /// Lane 0.
    pub(crate) lane: &'a mut Lane,
    pub(crate) others: Vec<&'a mut Lane>,
}

impl Whole<'_> {
    /// Does what the lanes have left, until there is no more of that.
    pub(crate) fn step(&mut self, now: Now, out: &mut Vec<Effect>) {
        out.append(&mut self.lane.cx.out);
        std::mem::swap(&mut self.lane.cx.out, out);
        // Other lanes may have worked since `now` was read, and this step comes after all that they did.
        let monotonic = self.lanes().map(|lane| lane.cx.now.monotonic).fold(now.monotonic, Ord::max);
        let now = Now { monotonic, ..now };
        self.node.census = self.census();
        self.each(|node, lane| {
            lane.cx.begin(now);
            for ((from, start), position) in std::mem::take(&mut lane.cx.heard) {
                node.lineage.hear_point(from, start, position);
            }
        });
        loop {
            self.each(|node, lane| lane.settle(node));
            match self.next_task() {
                Some(Task::Input(input)) => self.on_input(input),
                Some(Task::Done(done)) => self.on_done(done),
                Some(Task::Timer(timer)) => self.on_timer(timer),
                None => break,
            }
        }
        self.end_step();
        std::mem::swap(&mut self.lane.cx.out, out);
    }

    fn next_task(&mut self) -> Option<Task> {
        let Self { lane, others, .. } = self;
        let next = lane.cx.tasks.pop_front();
        next.or_else(|| others.iter_mut().find_map(|other| other.cx.tasks.pop_front()))
    }

    /// Hands the other lanes' batches to the log, before any that are staged later.
    fn gather_commits(&mut self) {
        for other in &mut self.others {
            self.lane
                .cx
                .out
                .extend(other.cx.out.extract_if(.., |effect| matches!(effect, Effect::Commit { .. })));
        }
    }

    /// Effects of other lanes are left to them, except for commits.
    fn end_step(&mut self) {
        self.gather_commits();
        let Self { lane, others, .. } = self;
        lane.end_step();
        for (number, other) in (1..).zip(others) {
            other.end_step();
            if !other.cx.out.is_empty() {
                // A timer that comes early does no harm.
                lane.cx.out.push(Effect::Pass { lane: number, input: Box::new(Input::Timer) });
            }
        }
    }

    // All lanes.

    pub(crate) fn each(&mut self, mut act: impl FnMut(&mut Node, &mut Lane)) {
        let Self { node, lane, others, .. } = self;
        act(node, lane);
        others.iter_mut().for_each(|other| act(node, other));
    }

    /// What all lanes have together.
    pub(crate) fn census(&self) -> Census {
        let sum = |of: fn(&Stats) -> u64| self.lanes().map(|lane| of(&lane.cx.stats)).sum();
        Census {
            keys: sum(|stats| stats.keys),
            bytes: sum(|stats| stats.object_bytes),
            amnesiac: sum(|stats| stats.amnesiac_partitions),
            unproven: sum(|stats| stats.unproven_partitions),
            counts: self.all_count(),
        }
    }

    /// The nodes that any lane keeps hints for.
    pub(crate) fn targets(&self) -> BTreeSet<NodeId> {
        self.lanes().flat_map(|lane| lane.shard.backlogs().keys().copied()).collect()
    }

    pub(crate) fn lanes(&self) -> impl Iterator<Item = &Lane> {
        std::iter::once(&*self.lane).chain(self.others.iter().map(|other| &**other))
    }

    /// The lane of a partition.
    pub(crate) fn of(&self, partition: PartitionId) -> &Lane {
        match lane_of(partition, self.lane.cx.part.depth) {
            0 => self.lane,
            other => self.others[other - 1],
        }
    }

    /// Commits rows of several lanes as one batch. The others add an empty one, which is durable when this is.
    pub(crate) fn commit(&mut self, rows: Vec<Change>, writer: Writer) {
        self.gather_commits();
        self.lane.cx.commit_and_tell(rows, Level::Synced, writer);
        for other in &mut self.others {
            other.cx.commit(Vec::new(), Level::Synced, Class::Foreground);
        }
    }

    /// Tells the writer when all that any lane has staged survives a loss of power.
    pub(crate) fn confirm(&mut self, writer: Writer) {
        self.gather_commits();
        if self.others.iter().any(|other| !other.cx.journal.last(Level::Synced).1) {
            // What the others have staged is in the log, so an empty batch comes after it.
            self.lane.cx.commit(Vec::new(), Level::Synced, Class::Foreground);
        }
        self.lane.cx.confirm(writer, Level::Synced);
    }

    // Losses.

    /// Data was lost: no partition counts any more. `record` concedes the loss. Another node remembers a start of this one that was
    /// born at `born`.
    pub(crate) fn lose(&mut self, record: Change, born: u64) {
        // New tenures must be younger than every acknowledged write, as after a start. A fallback knows only when an owner
        // started, and uses that to discard earlier acknowledgements.
        let youngest = self.lanes().map(|lane| lane.shard.born().max(lane.cx.boot)).max().unwrap_or_default();
        let boot = youngest.max(born.saturating_add(BORN_LATER)).saturating_add(1);
        self.lane.cx.stats.losses += 1;
        let mut rows = vec![record, BOOT.row(&boot), LOST.row(&Loss::Votes)];
        self.each(|_, lane| {
            if lane.cx.lane() == 0 || !planted!(HalfLoss) {
                rows.extend(lane.shard.lose(&mut lane.cx, boot));
            }
        });
        self.commit(rows, Writer::Nobody);
        self.share_uncounted();
    }

    /// No lost vote was on the next layout, or on a later one.
    pub(crate) fn regain_votes(&mut self) {
        self.each(|_, lane| lane.shard.regain_votes());
        self.lane.cx.commit(vec![LOST.row(&Loss::Data)], Level::Synced, Class::Background);
    }

    /// Whether all partitions count.
    pub(crate) fn all_count(&self) -> bool {
        self.lanes().all(|lane| lane.shard.all_count())
    }

    /// Tells each lane whether the partitions of the others count.
    pub(crate) fn share_uncounted(&mut self) {
        let why: Vec<_> = self.lanes().map(|lane| lane.shard.first_uncounted()).collect();
        self.each(|_, lane| {
            let of_others = (0..).zip(&why).filter(|(other, _)| *other != lane.cx.lane());
            lane.shard.note_uncounted_elsewhere(of_others.filter_map(|(_, why)| *why).next());
        });
    }

    // Events.

    fn on_input(&mut self, input: Input) {
        match input {
            Input::Client { ticket, request } => self.on_client(ticket, request),
            Input::Message { from, id, message } => self.on_message(from, id, message),
            Input::Notice(notice) => self.on_notice(notice),
            Input::PeerUp(peer) => self.on_peer_up(peer),
            Input::PeerSuspect(peer) => {
                self.node.gossip(&mut self.lane.cx, Heard::Failed(peer));
                self.each(|node, lane| lane.on_peer_suspect(node, peer));
            }
            Input::PeerDown(peer) => self.on_peer_down(peer),
            Input::Room(room) => self.each(|_, lane| lane.cx.room = room),
            Input::Machine(machine) => self.lane.cx.machine = machine,
            Input::Undelivered { .. }
            | Input::Loaded { .. }
            | Input::Scanned { .. }
            | Input::Committed { .. }
            | Input::CommitFailed
            | Input::Timer => debug_assert!(false, "an input for one lane"),
        }
    }

    fn on_notice(&mut self, notice: Notice) {
        let Self { node, lane, .. } = self;
        match notice {
            Notice::AskLayout(from) => node.layouts.ask(&mut lane.cx, node.map.layout(), from),
            Notice::TellLayout(to) => node.tell_layout(&mut lane.cx, to),
            Notice::Answered(from) => self.note_answer(from),
            Notice::Delivered(to) => self.note_delivered(to),
            Notice::PutsEnded(from, id) => {
                if let Some(caller) = self.transfers.on_puts_ended(from, id) {
                    self.report(caller);
                }
            }
            Notice::Decided(step) => self.take_steps(vec![step], None),
        }
    }

    /// All hints for a node have been delivered that any lane kept at one time.
    fn note_delivered(&mut self, target: NodeId) {
        let keeps = self.lanes().filter(|lane| lane.shard.backlogs().contains_key(&target));
        let delivered = keeps.map(|lane| lane.handing_on.delivered(target));
        // A lane without hints has delivered all.
        let now = self.lane.cx.now.monotonic;
        let at = delivered.chain([Some(now)]).min().flatten();
        if let Some(at) = at {
            self.node.peers.note_delivered(target, at);
        }
    }

    fn on_done(&mut self, done: Done) {
        let Self { node, deciding, lane, .. } = self;
        match done {
            Done::Written { writer: Writer::Properties(scope, rank), .. } => {
                node.on_record_stored(&mut lane.cx, &scope, rank);
            }
            Done::Written { writer: Writer::Vote, .. } => deciding.on_stored(&mut lane.local(node)),
            Done::Written { writer: Writer::Layout(rank), .. } => {
                node.layouts.on_stored(rank);
                self.each(|node, lane| lane.on_fenced(node));
            }
            _ => debug_assert!(false, "work for one lane"),
        }
    }

    fn on_client(&mut self, ticket: Ticket, request: ClientRequest) {
        let Self { node, lane, transfers, planning, .. } = self;
        let cx = &mut lane.cx;
        match request {
            ClientRequest::Properties(scope) => {
                let found = node.buckets.of_scope(&scope);
                let result = found.ok_or(PropertiesError::UnknownType(scope.bucket_type));
                cx.reply(ticket, Response::Properties(result));
            }
            ClientRequest::SetProperties { scope, change, timeout } => {
                node.start_property_change(cx, ticket, scope, &change, timeout);
            }
            ClientRequest::AllProperties => {
                cx.reply(ticket, Response::AllProperties(node.buckets.all_set()));
            }
            ClientRequest::Losses => {
                let mut losses = Vec::new();
                self.each(|node, lane| losses.extend(lane.losses(node)));
                self.lane.cx.reply(ticket, Response::Losses(losses));
            }
            ClientRequest::AcceptLoss => {
                let mut losses = Vec::new();
                self.each(|node, lane| losses.extend(lane.accept_loss(node)));
                self.node.accept_lost_users(&mut self.lane.cx);
                self.share_uncounted();
                self.lane.cx.reply(ticket, Response::Losses(losses));
            }
            ClientRequest::Admit { node: joined, addresses } => {
                node.gossip(cx, Heard::Admit(Record::joined(joined, 0, addresses)));
                cx.reply(ticket, Response::Admitted);
            }
            ClientRequest::Describe(details) => {
                let addresses = cx.config.addresses.get(&cx.me()).cloned().unwrap_or_default();
                node.gossip(cx, Heard::Publish { addresses, details });
                cx.reply(ticket, Response::Admitted);
            }
            ClientRequest::Ring => {
                let (layout, addresses) = (node.map.layout().clone(), node.members.all_addresses());
                cx.reply(ticket, Response::Ring { layout: Box::new(layout), addresses });
            }
            ClientRequest::HoldTransfers(is_held) => {
                self.hold_transfers(is_held);
                self.on_client(ticket, ClientRequest::Transfers);
            }
            ClientRequest::Transfers => transfers.on_question(&mut lane.local(node), ticket),
            ClientRequest::Forfeits(lost) => self.forfeits(ticket, &lost),
            ClientRequest::Plan(PlanCommand::Force(lost)) => self.force(ticket, &lost),
            ClientRequest::Plan(command) => {
                let step = planning.on_command(&mut lane.local(node), ticket, command);
                self.propose(step);
            }
            ClientRequest::Status => {
                let status = self.status();
                self.lane.cx.reply(ticket, Response::Status(status));
            }
            ClientRequest::Get(_)
            | ClientRequest::Put(_)
            | ClientRequest::Keys(_)
            | ClientRequest::Page(_)
            | ClientRequest::Explain { .. }
            | ClientRequest::Leaves { .. }
            | ClientRequest::Excerpt { .. } => debug_assert!(false, "a request for one lane"),
        }
    }

    /// Hands a message to the part that it is for. It may come from this node itself.
    fn on_message(&mut self, from: NodeId, id: RequestId, message: PeerMessage) {
        let Self { node, transfers, deciding, lane, .. } = self;
        match message {
            PeerMessage::Hello(hello) => {
                self.on_hello(from, *hello);
                self.each(|node, lane| lane.on_hello(node));
            }
            PeerMessage::Gossip(gossip) => {
                node.gossip(&mut lane.cx, Heard::Message { from, message: gossip.said });
            }
            PeerMessage::Properties(properties) => node.on_properties(&mut lane.cx, from, id, properties),
            PeerMessage::PropertiesReply(reply) => node.on_properties_reply(&mut lane.cx, from, reply),
            PeerMessage::NewLayout(new) => {
                let is_known = self.compare_histories(from, &new.layout);
                if !self.node.map.layout().is_removed(from) || planted!(HearRemoved) {
                    self.take_layout(new.layout);
                } else if !is_known {
                    // The removed node may not know that it was removed.
                    self.node.tell_layout(&mut self.lane.cx, from);
                }
            }
            PeerMessage::NewSteps(new) => self.take_steps(new.steps, Some((from, new.digest))),
            PeerMessage::AskLayout(asked) => node.on_ask_layout(&mut lane.cx, from, asked.known),
            PeerMessage::Ballot(ballot) => deciding.on_ballot(&mut lane.local(node), from, ballot),
            PeerMessage::AskProgress(asked) => self.on_ask_progress(from, id, &asked),
            PeerMessage::Progress(progress) => {
                transfers.on_progress(&mut lane.local(node), from, id, &progress);
            }
            PeerMessage::Roots(roots) => self.on_roots(from, id, &roots),
            PeerMessage::Leaves(leaves) => self.on_leaves(from, id, &leaves),
            // It has waited for what its sender is taken for.
            message => lane.handle(node, from, id, message),
        }
    }

    pub(crate) fn propose(&mut self, step: Option<Step>) {
        let Self { node, deciding, lane, .. } = self;
        if let Some(step) = step {
            deciding.propose(&mut lane.local(node), &step);
        }
    }

    fn on_peer_up(&mut self, peer: NodeId) {
        if self.node.map.layout().is_removed(peer) {
            // The removed node may not know that it was removed.
            return self.node.tell_layout(&mut self.lane.cx, peer);
        }
        self.meet(peer);
        self.each(|node, lane| lane.on_peer_up(node, peer));
    }

    pub(crate) fn on_peer_down(&mut self, peer: NodeId) {
        let Self { node, lane, .. } = self;
        node.peers.connect(peer, false, lane.cx.now.monotonic);
        node.clock.note_down(peer);
        node.gossip(&mut lane.cx, Heard::Failed(peer));
        self.each(|node, lane| lane.on_peer_down(node, peer));
    }

    fn on_timer(&mut self, timer: Timer) {
        let Self { node, transfers, planning, deciding, lane, .. } = self;
        match timer {
            Timer::Hello => self.on_hello_timer(),
            Timer::Pace => {
                let others = self.others.iter_mut().map(|other| other.paced());
                gramme_step::adapt(&mut std::iter::once(lane.paced()).chain(others).collect::<Vec<_>>());
            }
            Timer::Prove => self.on_prove_timer(),
            Timer::Gossip => node.gossip(&mut lane.cx, Heard::Timer),
            Timer::Properties(id) => node.on_property_change_deadline(&mut lane.cx, id),
            Timer::Plan => {
                let step = planning.on_timer(&mut lane.local(node), deciding);
                self.propose(step);
            }
            Timer::Transfer => {
                let step = self.on_transfer_timer().filter(|_| !self.deciding.is_under_way());
                self.propose(step);
            }
            Timer::Deciding => deciding.on_timer(&mut lane.local(node)),
            Timer::Asked => transfers.on_asked_timer(&mut lane.local(node)),
            _ => debug_assert!(false, "a timer of one lane"),
        }
    }
}
