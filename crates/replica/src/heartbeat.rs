//! Sends this node's hellos, and handles those of other nodes.
//!
//! A node sends a hello every second, or less often in a large cluster, and at once on a new connection. It also returns the last point that the recipient has
//! sent. If that is not in the recipient's history, the recipient's directory has lost data (`node/lineage.rs`).

use gramme_base::planted;
use gramme_cluster::{PROVE_WITHIN, STALE, Verdict};
use gramme_gossip::{Input as Heard, Opinion};
use gramme_ring::NodeId;
use gramme_step::{Effect, Level, Notice, Timer, Writer};
use gramme_wire::peer::{Class, Hello, Standing};
use gramme_wire::{OLDEST, PeerMessage, VERSION};

use crate::shard::Lane;
use crate::global::Whole;

/// Limit of uncounted partitions that a hello lists.
const FEW: usize = 256;
/// How often a node sends hellos, in microseconds. It is less often with more than `FEW_MEMBERS`, so that idle nodes cost little, but
/// one may always be lost.
const HELLO_INTERVAL: u64 = 1_000_000;
const FEW_MEMBERS: u64 = 20;
const LONGEST_INTERVAL: u64 = STALE * 2 / 5;

impl Whole<'_> {
    /// A node has just answered on a new connection.
    pub(crate) fn meet(&mut self, node: NodeId) {
        self.node.peers.connect(node, true, self.lane.cx.now.monotonic);
        self.note_answer(node);
        self.node.gossip(&mut self.lane.cx, Heard::Met(node));
        self.say_hello(node);
    }

    /// A node has answered a request, so it is alive, whatever the opinion of it was.
    pub(crate) fn note_answer(&mut self, from: NodeId) {
        if self.node.members.opinion(from) != Opinion::Alive {
            self.node.gossip(&mut self.lane.cx, Heard::Answered(from));
        }
    }

    pub(crate) fn on_hello_timer(&mut self) {
        self.store_heard(Level::Written);
        if self.node.peers.has_rival() {
            self.lane.cx.out.push(Effect::ForeignLayout);
        }
        self.try_to_vote();
        self.make_way();
        self.count();
        self.share_uncounted();
        let (targets, now) = (self.targets(), self.lane.cx.now);
        // Data that a former owner has not handed over yet may be of any age.
        let has_left = self.lanes().any(|lane| lane.shard.left().next().is_some());
        let until = if has_left { 0 } else { self.node.clock.range(now).0 };
        self.node.peers.note_backlogs(&targets, now.monotonic, until);
        self.say_hello_to_connected();
        let members = self.node.map.members().len() as u64;
        let interval = (HELLO_INTERVAL * members / FEW_MEMBERS).clamp(HELLO_INTERVAL, LONGEST_INTERVAL);
        self.lane.cx.timers.set(self.lane.cx.now.monotonic + interval, Timer::Hello);
    }

    fn count(&mut self) {
        self.each(|_, Lane { cx, shard, .. }| {
            cx.stats.hints = shard.backlogs().values().map(|backlog| backlog.copies.count).sum();
            cx.stats.hint_bytes = shard.backlogs().values().map(|backlog| backlog.bytes).sum();
        });
        let Self { node, lane: Lane { cx, .. }, .. } = self;
        let others: Vec<Opinion> = node.map.others(cx.me()).map(|other| node.peers.state(other)).collect();
        let count = |state| others.iter().filter(|other| **other == state).count() as u64;
        (cx.stats.members_suspect, cx.stats.members_down) = (count(Opinion::Suspect), count(Opinion::Down));
        (cx.stats.gossip_messages, cx.stats.gossip_bytes) = node.members.sent();
        cx.stats.clock_off_microseconds = node.clock.is_off(cx.now).map_or(0, i64::unsigned_abs);
    }

    fn say_hello_to_connected(&mut self) {
        // Also to nodes that have joined and own nothing yet.
        for node in self.node.peers.connected() {
            self.say_hello(node);
        }
    }

    fn say_hello(&mut self, to: NodeId) {
        let (census, targets) = (self.census(), self.targets());
        let mut uncounted: Vec<_> =
            self.lanes().flat_map(|lane| lane.shard.uncounted()).take(FEW + 1).collect();
        if uncounted.len() > FEW {
            uncounted.clear();
        }
        let Self { node, deciding, lane: Lane { cx, shard, .. }, .. } = self;
        // While a layout is adopted, nodes that it removes are still connected.
        if node.map.layout().is_removed(to) {
            return;
        }
        let theirs = node.peers.hello(to);
        let remembered = theirs.and_then(|hello| hello.heard.as_ref());
        let hello = Hello {
            versions: (OLDEST, VERSION),
            boot: cx.boot,
            process: cx.process,
            wall: cx.now.wall,
            layout: node.map.layout().rank(),
            layout_digest: node.map.digest(),
            properties: node.buckets.digest(),
            keys: census.keys,
            bytes: census.bytes,
            room: cx.room,
            lineage: node.lineage.claim(remembered.map(|standing| standing.point.start)),
            point: node.lineage.point(),
            heard: node.lineage.remembered(&node.map, to),
            answers: theirs.map_or(0, |hello| hello.boot),
            losses: cx.stats.losses,
            answers_losses: theirs.map_or(0, |hello| hello.losses),
            counts: census.counts,
            uncounted,
            keeps_for: node.peers.kept_before(to, targets.into_iter()),
            delivered: node.peers.delivered.clone(),
            hold: node.peers.hold,
            has_lost_votes: shard.has_lost_votes(),
            is_open: !deciding.has_voted(node.map.layout()),
            pardons: node.peers.is_pardoned(to),
        };
        // A hello never expires: what it says about the recipient must arrive, however late.
        let id = cx.next_request();
        cx.send(to, id, 0, PeerMessage::Hello(Box::new(hello)));
    }

    /// Another node has sent its hello.
    pub(crate) fn on_hello(&mut self, from: NodeId, hello: Hello) {
        if hello.versions.0 > VERSION || hello.versions.1 < OLDEST {
            // The two nodes have no protocol version in common. The other one is sent no requests, and its connection is
            // left alone.
            return self.node.peers.connect(from, false, self.lane.cx.now.monotonic);
        }
        let known = self.node.peers.hello(from);
        let is_new = known.is_none_or(|known| known.boot != hello.boot);
        let is_overtaken = known.is_some_and(|known| {
            known.process == hello.process && (known.boot, known.losses) > (hello.boot, hello.losses)
        });
        if is_overtaken {
            return;
        }
        let is_answer = hello.answers == self.lane.cx.boot;
        self.compare_with(from, &hello);
        let has_lost = hello.heard.as_ref().is_some_and(|heard| self.is_lost(from, heard));
        if self.node.lineage.hear(from, &hello) || has_lost {
            // Synced, since only this record of the other node's start reveals it if the other loses its disk.
            self.store_heard(Level::Synced);
        }
        let life = |hello: &Hello| (hello.process, hello.losses);
        let known = self.node.peers.hello(from);
        let has_lost_there = hello.losses > 0 && known.is_some_and(|known| life(known) != life(&hello));
        self.take_hello(from, hello);
        if has_lost_there {
            self.each(|node, lane| lane.on_lost_elsewhere(node));
        }
        if has_lost {
            // Nothing that this node has said lately counts any more, and nothing is proven.
            self.node.peers.forget_drained();
            self.each(|node, lane| lane.on_loss(node));
        }
        if is_new {
            self.say_hello(from);
        }
        if is_answer {
            if self.node.lineage.note_told(from) {
                // The wait begins with the first answer, since a node that was cut off at first has met nobody.
                self.lane.cx.timers.set(self.lane.cx.now.monotonic + PROVE_WITHIN, Timer::Prove);
            }
            self.prove();
        }
    }

    /// Compares clocks, properties and layouts with another node, and sends or requests what differs.
    fn compare_with(&mut self, from: NodeId, hello: &Hello) {
        let Self { node, lane: Lane { cx, .. }, .. } = self;
        node.clock.hear(from, hello.wall, cx.now);
        if hello.properties != node.buckets.digest() {
            node.send_all_records(cx, from);
        }
        let ours = node.map.layout().rank();
        match hello.layout.cmp(&ours) {
            // Our hello makes it ask for ours.
            std::cmp::Ordering::Less => {}
            std::cmp::Ordering::Greater => cx.notice(Notice::AskLayout(from)),
            std::cmp::Ordering::Equal => {
                if node.map.is_contested_by(hello) {
                    node.peers.note_rival(from);
                    cx.out.push(Effect::ForeignLayout);
                }
            }
        }
        node.peers.hold = node.peers.hold.max(hello.hold);
    }

    fn take_hello(&mut self, from: NodeId, hello: Hello) {
        let Self { node, lane: Lane { cx, .. }, .. } = self;
        // A hello that was under way when data was lost says nothing about the time after.
        let is_heard = hello.answers == cx.boot && hello.answers_losses == cx.stats.losses;
        let answered: Vec<NodeId> =
            node.map.known().filter(|_| is_heard && node.census.amnesiac > 0).collect();
        node.peers.take_hello(from, hello, cx.now.monotonic, &answered);
    }

    /// Whether the point that another node has returned proves that data was lost here.
    fn is_lost(&mut self, from: NodeId, heard: &Standing) -> bool {
        let Self { node, lane: Lane { cx, .. }, .. } = self;
        match node.lineage.judge(&node.map, cx.me(), from, heard) {
            Verdict::Consistent => false,
            Verdict::Forged => {
                cx.stats.standings_refused += 1;
                false
            }
            // While amnesia lasts, a copy of this directory may still have acknowledged writes to that node.
            Verdict::Outdated if node.census.amnesiac == 0 && !planted!(OldWitness) => {
                node.lineage.write_off(heard);
                cx.commit(vec![node.lineage.record()], Level::Synced, Class::Background);
                false
            }
            Verdict::Contradicted | Verdict::Outdated => {
                node.lineage.concede(cx.me(), heard, cx.random());
                let record = node.lineage.record();
                self.lose(record, heard.boot);
                true
            }
        }
    }

    /// A node that lost its disk may have lost a vote on the next layout. A second, different vote could decide another layout.
    /// So it votes again only when every other member has reported, since the loss, that it has taken no part in that decision:
    /// then no member has asked for this node's vote. Members that have lost votes themselves cannot know this. At least one
    /// member of every majority must still have its vote. Alternatively, an operator has forced this layout since the loss
    /// (`ring/force.rs`).
    fn try_to_vote(&mut self) {
        let Self { node, lane: Lane { cx, shard, .. }, .. } = self;
        let rank = node.map.layout().rank();
        let has_lost = |hello: &Hello| hello.has_lost_votes;
        let is_open =
            |hello: &Hello| has_lost(hello) || hello.layout < rank || hello.layout == rank && hello.is_open;
        let said = |other| node.peers.answers(other, cx);
        let lost = node.map.others(cx.me()).filter(|other| said(*other).is_some_and(has_lost)).count() + 1;
        let is_known = lost <= node.map.members().len() / 2
            && node.map.others(cx.me()).all(|other| said(other).is_some_and(is_open));
        let pardons = |hello: &Hello| hello.pardons && hello.layout == rank;
        let is_pardoned = node.map.others(cx.me()).any(|other| said(other).is_some_and(pardons));
        if shard.has_lost_votes() && (is_known || is_pardoned) {
            self.regain_votes();
        }
    }

    /// Completes a decision that keeps another member from voting again.
    fn make_way(&mut self) {
        let Self { node, deciding, lane: Lane { cx, .. }, .. } = self;
        let layout = node.map.layout();
        let waits =
            |other| node.peers.said_lately(other, cx.now.monotonic).is_some_and(|hello| hello.has_lost_votes);
        if deciding.has_voted(layout) && !deciding.is_under_way() && node.map.others(cx.me()).any(waits) {
            let step = layout.step();
            self.propose(Some(step));
        }
    }

    /// The wait for other owners is over.
    pub(crate) fn on_prove_timer(&mut self) {
        self.node.lineage.end_waiting();
        self.prove();
    }

    /// Lets those partitions count for which enough other owners have answered this start.
    pub(crate) fn prove(&mut self) {
        if self.lanes().all(|lane| lane.shard.all_proven()) {
            return;
        }
        self.each(|node, Lane { cx, shard, .. }| {
            let (me, layout) = (cx.me(), node.map.layout());
            shard.prove(cx, |partition| node.lineage.is_proven(layout.holders_but(partition, me)));
        });
        self.share_uncounted();
        if self.all_count() {
            // Requests that wait for a quorum need not wait for the next hello.
            self.say_hello_to_connected();
        }
    }

    /// Stores the last points of other nodes, if they have changed.
    fn store_heard(&mut self, level: Level) {
        if let Some(row) = self.node.lineage.take_news(&self.node.map) {
            self.lane.cx.commit_and_tell(vec![row], level, Writer::Nobody);
        }
    }

    /// An operator pauses or resumes copying to new owners. The other nodes hear of it in the next hello.
    pub(crate) fn hold_transfers(&mut self, is_held: bool) {
        // Later than the previous order, whatever this node's clock says.
        let hold = &mut self.node.peers.hold;
        *hold = (self.lane.cx.now.wall.max(hold.0 + 1), is_held);
        self.say_hello_to_connected();
    }
}
