//! The state machine of a member: takes inputs and returns effects.

use bytes::Bytes;
use gramme_ring::NodeId;
use rand::seq::IteratorRandom;
use rand::{RngExt, rngs::StdRng};

use crate::detector::Detector;
use crate::sync::{self, Budget};
use crate::io::{Config, Effect, Input, Opinion};
use crate::message::Message;
use crate::record::{Profile, Record};
use crate::table::{Selection, Table};

/// One in this many rounds goes to a member that is down, because it may be back, or an interrupted network may work again.
/// So any member can reconnect two halves of a cluster.
const TRY_DOWN: u32 = 8;

/// Counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub messages: u64,
    /// Bytes of these messages.
    pub bytes: u64,
    /// Messages that were dropped because the budget was used up.
    pub postponed: u64,
    /// Messages from nodes that are not members.
    pub strangers: u64,
    /// Records that were refused because they or the table are too large.
    pub refused: u64,
}

/// A member's knowledge of the cluster, and its part in spreading that.
#[derive(Debug)]
pub struct Gossip {
    config: Config,
    table: Table,
    detector: Detector,
    budget: Budget,
    rng: StdRng,
    next_round: u64,
    /// The addresses and details that were published in this start.
    published: Option<(Vec<String>, Bytes)>,
    stats: Stats,
}

impl Gossip {
    /// A member with the records that it has stored. At its first start, these are the records that it was given, including
    /// its own.
    #[must_use]
    pub fn new(config: Config, records: Vec<Record>, mut rng: StdRng) -> Self {
        let (mut table, mut stats) = (Table::new(), Stats::default());
        for record in &records {
            stats.refused += u64::from(!table.takes(record));
            table.merge(record);
        }
        let budget = Budget::new(&config);
        let detector = Detector::new(config.clone(), rng.random::<u32>().into());
        Self { config, table, detector, budget, rng, next_round: 0, published: None, stats }
    }

    /// When the next [`Input::Timer`] is due.
    #[must_use]
    pub fn next_timer(&self) -> u64 {
        self.detector.next_due().map_or(self.next_round, |due| due.min(self.next_round))
    }

    /// All records, including those of removed nodes.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.table.records()
    }

    /// The record of a node.
    #[must_use]
    pub fn record(&self, node: NodeId) -> Option<&Record> {
        self.table.get(node)
    }

    /// This node's opinion of another node.
    #[must_use]
    pub fn opinion(&self, node: NodeId) -> Opinion {
        self.detector.opinion(node)
    }

    /// A hash of all records. It is the same on all nodes with the same records.
    #[must_use]
    pub fn root(&self) -> u64 {
        self.table.root()
    }

    /// The counters.
    #[must_use]
    pub const fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Handles an input at `now`. Time must never go back.
    pub fn step(&mut self, now: u64, input: Input, out: &mut Vec<Effect>) {
        let first = out.len();
        match input {
            Input::Timer => self.on_timer(now, out),
            Input::Message { from, message } => self.on_message(now, from, message, out),
            Input::Answered(node) if self.is_other(node) => self.detector.heard(node, out),
            Input::Failed(node) if self.is_other(node) => self.detector.failed(node, out),
            Input::Met(node) if self.is_other(node) => self.introduce(node, out),
            Input::Answered(_) | Input::Failed(_) | Input::Met(_) => {}
            Input::Publish { addresses, details } => {
                self.publish((addresses, details), out);
            }
            Input::Admit(record) => self.merge(&record, out),
            Input::Remove { node, at } => self.remove(node, at, out),
        }
        for effect in &out[first..] {
            if let Effect::Send { message, .. } = effect {
                self.stats.messages += 1;
                self.stats.bytes += message.size() as u64;
            }
        }
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.table.get(node).is_some_and(Record::is_member)
    }

    fn is_other(&self, node: NodeId) -> bool {
        node != self.config.me && self.is_member(node)
    }

    fn on_timer(&mut self, now: u64, out: &mut Vec<Effect>) {
        if self.is_member(self.config.me) {
            self.detector.expire(now, &mut self.rng, out);
        }
        if now < self.next_round {
            return;
        }
        // Vary the period, so that members do not all send at the same time.
        self.next_round = now + (self.config.period * self.rng.random_range(9..=11) / 10).max(1);
        self.budget.fill(now);
        if self.is_member(self.config.me) {
            self.detector.ask(now, self.table.members(), &mut self.rng, out);
            self.start_round(out);
        }
    }

    /// Sends the hash of the table to another member.
    fn start_round(&mut self, out: &mut Vec<Effect>) {
        let wants_down = self.rng.random_ratio(1, TRY_DOWN);
        let others = self.table.members().filter(|node| *node != self.config.me);
        let (down, up): (Vec<_>, Vec<_>) =
            others.partition(|node| self.detector.opinion(*node) == Opinion::Down);
        let from = if up.is_empty() || wants_down && !down.is_empty() { down } else { up };
        if let Some(to) = from.into_iter().choose(&mut self.rng) {
            let root = self.table.root();
            self.send(to, Some(Message::Root(root)), out);
        }
    }

    /// Sends this node's own record to a member.
    fn introduce(&mut self, to: NodeId, out: &mut Vec<Effect>) {
        let records: Vec<Record> = self.table.get(self.config.me).cloned().into_iter().collect();
        self.send(to, Some(Message::Records { records, wants: Vec::new() }), out);
    }

    /// Sends a message if the budget allows it, otherwise drops it.
    fn send(&mut self, to: NodeId, message: Option<Message>, out: &mut Vec<Effect>) {
        let Some(message) = message else { return };
        if self.budget.take(&message) {
            out.push(Effect::Send { to, message });
        } else {
            self.stats.postponed += 1;
        }
    }

    fn on_message(&mut self, now: u64, from: NodeId, message: Message, out: &mut Vec<Effect>) {
        self.budget.fill(now);
        let Some(record) = self.table.get(from).filter(|_| from != self.config.me) else {
            self.stats.strangers += 1;
            return;
        };
        if !record.is_member() {
            // The sender does not know that it was removed, so tell it. Do not answer records: two nodes that have removed
            // each other would never stop.
            if matches!(message, Message::Records { .. }) {
                return;
            }
            let records = vec![record.clone()];
            return self.send(from, Some(Message::Records { records, wants: Vec::new() }), out);
        }
        if !self.may_take_part(from, &message, out) {
            return;
        }
        if self.detector.opinion(from) != Opinion::Alive {
            self.detector.question(from);
        }
        self.dispatch(now, from, message, out);
    }

    /// Whether this node may handle the message as a member. If this node was removed, it tells the sender, because it may
    /// be the only one that knows. If it does not have its own record yet, it only accepts records.
    fn may_take_part(&mut self, from: NodeId, message: &Message, out: &mut Vec<Effect>) -> bool {
        let is_records = matches!(message, Message::Records { .. });
        match self.table.get(self.config.me) {
            Some(mine) if mine.is_member() => true,
            Some(mine) if !is_records => {
                let records = vec![mine.clone()];
                self.send(from, Some(Message::Records { records, wants: Vec::new() }), out);
                false
            }
            Some(_) => false,
            None => is_records,
        }
    }

    fn dispatch(&mut self, now: u64, from: NodeId, message: Message, out: &mut Vec<Effect>) {
        match message {
            Message::Root(root) => self.send(from, sync::on_root(&self.table, root), out),
            Message::Buckets(_) | Message::Digest { .. } if !self.budget.has_room() => {
                self.stats.postponed += 1;
            }
            Message::Buckets(hashes) => {
                let answer = sync::on_buckets(&self.table, &self.budget, &hashes, &mut self.rng);
                self.send(from, answer, out);
            }
            Message::Digest { buckets, first, last, records } => {
                let (table, budget, rng) = (&self.table, &self.budget, &mut self.rng);
                let answer =
                    sync::on_digest(table, budget, Selection { buckets, first, last }, &records, rng);
                self.send(from, answer, out);
            }
            Message::Records { records, wants } => {
                records.iter().for_each(|record| self.merge(record, out));
                let answer = sync::on_wants(&self.table, &self.budget, &wants, &mut self.rng);
                self.send(from, answer, out);
            }
            Message::Ping { number, rumours } => {
                self.detector.on_rumours(now, &rumours);
                self.detector.on_ping(now, from, number, out);
            }
            Message::Ack { number, rumours } => {
                self.detector.on_rumours(now, &rumours);
                self.detector.on_ack(from, number, out);
            }
            Message::Probe { number, target } if self.is_member(target) && target != self.config.me => {
                self.detector.on_probe(now, from, number, target, out);
            }
            Message::Probe { .. } | Message::Unknown => {}
            Message::Reached { number } => self.detector.on_reached(from, number, out),
        }
    }

    /// Merges another member's version of a record.
    fn merge(&mut self, record: &Record, out: &mut Vec<Effect>) {
        if !self.table.takes(record) {
            self.stats.refused += 1;
            return;
        }
        let before = self.table.get(record.node).map(|record| record.profile.clone());
        if !self.table.merge(record) {
            return;
        }
        let Some(merged) = self.table.get(record.node).cloned() else { return };
        if merged.node == self.config.me && !merged.is_member() {
            // This node was removed, so nobody listens to it any more.
            self.detector = Detector::new(self.config.clone(), 0);
        } else if !merged.is_member() {
            self.detector.forget(merged.node);
        } else if before.as_ref().is_some_and(|before| before.incarnation < merged.profile.incarnation) {
            self.detector.restarted(merged.node);
        }
        let contradicts = merged.node == self.config.me && before.as_ref() != Some(&merged.profile);
        let theirs = merged.profile.incarnation;
        out.push(Effect::Store(merged));
        if contradicts {
            self.outdo(theirs, out);
        }
    }

    /// Another member has newer information about this node than this start has published. It comes from an earlier start
    /// whose data was lost, or from a copy of this node. Publishes again with a higher number.
    fn outdo(&mut self, theirs: u64, out: &mut Vec<Effect>) {
        self.config.incarnation = self.config.incarnation.max(theirs.saturating_add(1));
        let mine = self.table.get(self.config.me).map(|record| record.profile.clone()).unwrap_or_default();
        self.publish(self.published.clone().unwrap_or((mine.addresses, mine.details)), out);
    }

    /// Publishes a newer version of this node's own record. Does nothing if it would be too large.
    fn publish(&mut self, said: (Vec<String>, Bytes), out: &mut Vec<Effect>) {
        let Some(mine) = self.table.get(self.config.me) else { return };
        let before = &mine.profile;
        let is_new_start = self.config.incarnation > before.incarnation;
        let (incarnation, revision) = match before.revision.checked_add(1) {
            _ if is_new_start => (self.config.incarnation, 0),
            Some(revision) => (before.incarnation, revision),
            None => (before.incarnation.saturating_add(1), 0),
        };
        let (addresses, details) = said.clone();
        let profile = Profile { incarnation, revision, addresses, details };
        let record = Record { profile, ..mine.clone() };
        if !self.table.takes(&record) {
            self.stats.refused += 1;
            return;
        }
        self.published = Some(said);
        self.table.merge(&record);
        out.push(Effect::Store(record));
    }

    fn remove(&mut self, node: NodeId, at: u64, out: &mut Vec<Effect>) {
        // The node may still be unknown here. If its record arrives later, the removal is kept.
        let record = self.table.get(node).cloned().unwrap_or_else(|| Record::joined(node, at, Vec::new()));
        self.merge(&Record { removed: Some(at), ..record }, out);
    }
}
