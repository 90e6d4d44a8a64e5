//! The gossip state machine of one member. It consumes inputs and returns effects, without I/O.

use bytes::Bytes;
use gramme_base::NodeId;
use rand::seq::IteratorRandom;
use rand::{RngExt, rngs::StdRng};

use crate::detector::FailureDetector;
use crate::io::{Config, Effect, Input, MemberState};
use crate::message::Message;
use crate::record::{MemberRecord, NodeMetadata};
use crate::sync::{self, SendBudget};
use crate::table::{MemberTable, Selection};

/// The inverse of the fraction of gossip rounds that target a member marked down instead of a live one.
///
/// The member may have recovered, or a network partition may have healed. This lets any member reconnect the
/// two sides of a network partition.
const DOWN_MEMBER_ROUND_RATIO: u32 = 8;

/// Message and error counters of a gossip member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub messages: u64,
    /// The total size of the sent gossip messages, in bytes.
    pub bytes: u64,
    /// The number of gossip messages dropped by the rate limit.
    pub throttled: u64,
    /// The number of messages received from nodes that are not members.
    pub non_member_messages: u64,
    /// The number of records rejected because they were too large or the member table was full.
    pub rejected: u64,
}

/// The gossip state machine of one member: its member table and its failure detector.
#[derive(Debug)]
pub struct Gossip {
    config: Config,
    table: MemberTable,
    detector: FailureDetector,
    budget: SendBudget,
    rng: StdRng,
    next_round: u64,
    /// The addresses and metadata that this node has published through gossip since it last started.
    published: Option<(Vec<String>, Bytes)>,
    stats: Stats,
}

impl Gossip {
    /// Creates the gossip state machine of one member from its persisted member records.
    ///
    /// On the first run, pass the initial records, including the member's own.
    #[must_use]
    pub fn new(config: Config, records: Vec<MemberRecord>, mut rng: StdRng) -> Self {
        let mut table = MemberTable::new();
        let mut stats = Stats::default();
        for record in &records {
            stats.rejected += u64::from(!table.can_accept(record));
            table.merge(record);
        }
        let budget = SendBudget::new(&config);
        let detector = FailureDetector::new(config.clone(), rng.random::<u32>().into());
        Self { config, table, detector, budget, rng, next_round: 0, published: None, stats }
    }

    /// Returns the time at which the next [`Input::Timer`] is due.
    #[must_use]
    pub fn next_timer(&self) -> u64 {
        self.detector.next_deadline().map_or(self.next_round, |due| due.min(self.next_round))
    }

    /// Returns all member records, including those of removed nodes.
    pub fn records(&self) -> impl Iterator<Item = &MemberRecord> {
        self.table.records()
    }

    /// Returns the member record of `node`.
    #[must_use]
    pub fn record(&self, node: NodeId) -> Option<&MemberRecord> {
        self.table.get(node)
    }

    /// Returns the state of `node` according to the local failure detector.
    #[must_use]
    pub fn state(&self, node: NodeId) -> MemberState {
        self.detector.state(node)
    }

    /// Returns a hash of all member records. Nodes with the same records have the same hash.
    #[must_use]
    pub fn root_hash(&self) -> u64 {
        self.table.root_hash()
    }

    /// Returns the message and error counters.
    #[must_use]
    pub const fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Advances the gossip state machine with an input at time `now` and appends the resulting effects to
    /// `out`. `now` must never decrease.
    pub fn step(&mut self, now: u64, input: Input, out: &mut Vec<Effect>) {
        let first = out.len();
        match input {
            Input::Timer => self.on_timer(now, out),
            Input::Message { from, message } => self.on_message(now, from, message, out),
            Input::RequestSucceeded(node) if self.is_peer(node) => self.detector.on_response(node, out),
            Input::RequestFailed(node) if self.is_peer(node) => self.detector.on_request_failed(node, out),
            Input::Connected(node) if self.is_peer(node) => {
                self.detector.on_response(node, out);
                self.send_own_record(node, out);
            }
            Input::RequestSucceeded(_) | Input::RequestFailed(_) | Input::Connected(_) => {}
            Input::Publish { addresses, metadata } => {
                self.publish((addresses, metadata), out);
            }
            Input::AddMember(record) => self.merge(&record, out),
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
        self.table.get(node).is_some_and(MemberRecord::is_member)
    }

    fn is_peer(&self, node: NodeId) -> bool {
        node != self.config.local_id && self.is_member(node)
    }

    fn on_timer(&mut self, now: u64, out: &mut Vec<Effect>) {
        if self.is_member(self.config.local_id) {
            self.detector.handle_timeouts(now, &mut self.rng, out);
        }
        if now < self.next_round {
            return;
        }
        // Add jitter so that members do not all send at the same time.
        self.next_round = now + (self.config.probe_interval * self.rng.random_range(9..=11) / 10).max(1);
        self.budget.refill(now);
        if self.is_member(self.config.local_id) {
            self.detector.send_probes(now, self.table.members(), &mut self.rng, out);
            self.start_round(out);
        }
    }

    /// Starts a gossip round by sending the member table's root hash to a random member.
    fn start_round(&mut self, out: &mut Vec<Effect>) {
        let wants_down = self.rng.random_ratio(1, DOWN_MEMBER_ROUND_RATIO);
        let others = self.table.members().filter(|node| *node != self.config.local_id);
        let (down, up): (Vec<_>, Vec<_>) =
            others.partition(|node| self.detector.state(*node) == MemberState::Down);
        let from = if up.is_empty() || wants_down && !down.is_empty() { down } else { up };
        if let Some(to) = from.into_iter().choose(&mut self.rng) {
            let root_hash = self.table.root_hash();
            self.send(to, Some(Message::Root(root_hash)), out);
        }
    }

    /// Sends this node's own record to `to`, if that is another member.
    pub(crate) fn send_own_record(&mut self, to: NodeId, out: &mut Vec<Effect>) {
        if !self.is_peer(to) {
            return;
        }
        let records: Vec<MemberRecord> = self.table.get(self.config.local_id).cloned().into_iter().collect();
        self.send(to, Some(Message::Records { records, wants: Vec::new() }), out);
    }

    /// Sends a gossip message, or drops it if it would exceed the rate limit.
    fn send(&mut self, to: NodeId, message: Option<Message>, out: &mut Vec<Effect>) {
        let Some(message) = message else { return };
        if self.budget.try_consume(&message) {
            out.push(Effect::Send { to, message });
        } else {
            self.stats.throttled += 1;
        }
    }

    fn on_message(&mut self, now: u64, from: NodeId, message: Message, out: &mut Vec<Effect>) {
        self.budget.refill(now);
        let Some(record) = self.table.get(from).filter(|_| from != self.config.local_id) else {
            self.stats.non_member_messages += 1;
            return;
        };
        if !record.is_member() {
            // Notify the sender that it was removed. Do not respond to records, or two nodes that have
            // removed each other would reply to each other forever.
            if matches!(message, Message::Records { .. }) {
                return;
            }
            let records = vec![record.clone()];
            return self.send(from, Some(Message::Records { records, wants: Vec::new() }), out);
        }
        if !self.can_participate(from, &message, out) {
            return;
        }
        if self.detector.state(from) != MemberState::Alive {
            self.detector.schedule_probe(from);
        }
        self.dispatch(now, from, message, out);
    }

    /// Returns `true` if this node is still a cluster member, or has no record of itself yet and the gossip
    /// message carries member records.
    ///
    /// If this node was removed, it notifies the sender, because no other node may have the removal yet. If
    /// this node does not have its own record yet, it accepts only `Records` messages.
    fn can_participate(&mut self, from: NodeId, message: &Message, out: &mut Vec<Effect>) -> bool {
        let is_records = matches!(message, Message::Records { .. });
        match self.table.get(self.config.local_id) {
            Some(local) if local.is_member() => true,
            Some(local) if !is_records => {
                let records = vec![local.clone()];
                self.send(from, Some(Message::Records { records, wants: Vec::new() }), out);
                false
            }
            Some(_) => false,
            None => is_records,
        }
    }

    fn dispatch(&mut self, now: u64, from: NodeId, message: Message, out: &mut Vec<Effect>) {
        match message {
            Message::Root(root_hash) => self.send(from, sync::on_root(&self.table, root_hash), out),
            Message::Buckets(_) | Message::Digest { .. } if !self.budget.has_capacity() => {
                self.stats.throttled += 1;
            }
            Message::Buckets(hashes) => {
                let response = sync::on_buckets(&self.table, &self.budget, &hashes, &mut self.rng);
                self.send(from, response, out);
            }
            Message::Digest { buckets, first, last, records } => {
                let table = &self.table;
                let budget = &self.budget;
                let rng = &mut self.rng;
                let response =
                    sync::on_digest(table, budget, Selection { buckets, first, last }, &records, rng);
                self.send(from, response, out);
            }
            Message::Records { records, wants } => {
                for record in &records {
                    self.merge(record, out);
                }
                let response = sync::on_wants(&self.table, &self.budget, &wants, &mut self.rng);
                self.send(from, response, out);
            }
            Message::Ping { seq, suspicions } => {
                self.detector.on_suspicions(now, &suspicions);
                self.detector.on_ping(now, from, seq, out);
            }
            Message::Ack { seq, suspicions } => {
                self.detector.on_suspicions(now, &suspicions);
                self.detector.on_ack(from, seq, out);
            }
            Message::PingReq { seq, target } if self.is_member(target) && target != self.config.local_id => {
                self.detector.on_ping_req(now, from, seq, target, out);
            }
            Message::PingReq { .. } | Message::Unknown => {}
            Message::IndirectAck { seq } => self.detector.on_indirect_ack(from, seq, out),
        }
    }

    /// Merges a gossiped member record into the local member table.
    fn merge(&mut self, record: &MemberRecord, out: &mut Vec<Effect>) {
        if !self.table.can_accept(record) {
            self.stats.rejected += 1;
            return;
        }
        let before = self.table.get(record.node).map(|record| record.metadata.clone());
        if !self.table.merge(record) {
            return;
        }
        let Some(merged) = self.table.get(record.node).cloned() else { return };
        if merged.node == self.config.local_id && !merged.is_member() {
            // This node was removed, so other members no longer respond to its probes.
            self.detector = FailureDetector::new(self.config.clone(), 0);
        } else if !merged.is_member() {
            self.detector.remove_member(merged.node);
        } else if before.as_ref().is_some_and(|before| before.incarnation < merged.metadata.incarnation) {
            self.detector.on_restart(merged.node);
        }
        let contradicts = merged.node == self.config.local_id && before.as_ref() != Some(&merged.metadata);
        let theirs = merged.metadata.incarnation;
        out.push(Effect::Store(merged));
        if contradicts {
            self.refute(theirs, out);
        }
    }

    /// Overrides a conflicting gossip record about this node by republishing its metadata with an incarnation
    /// number higher than the record's, `theirs`.
    ///
    /// Called when a peer has newer metadata for this node than the current run has published. That metadata
    /// comes from an earlier run whose data was lost, or from another process with the same identity.
    fn refute(&mut self, theirs: u64, out: &mut Vec<Effect>) {
        self.config.incarnation = self.config.incarnation.max(theirs.saturating_add(1));
        let local =
            self.table.get(self.config.local_id).map(|record| record.metadata.clone()).unwrap_or_default();
        self.publish(self.published.clone().unwrap_or((local.addresses, local.user_data)), out);
    }

    /// Publishes a newer version of this node's own record. Does nothing if the record would be too large.
    fn publish(&mut self, update: (Vec<String>, Bytes), out: &mut Vec<Effect>) {
        let Some(local) = self.table.get(self.config.local_id) else { return };
        let before = &local.metadata;
        let is_new_incarnation = self.config.incarnation > before.incarnation;
        let (incarnation, revision) = match before.revision.checked_add(1) {
            _ if is_new_incarnation => (self.config.incarnation, 0),
            Some(revision) => (before.incarnation, revision),
            None => (before.incarnation.saturating_add(1), 0),
        };
        let (addresses, metadata) = update.clone();
        let metadata = NodeMetadata { incarnation, revision, addresses, user_data: metadata };
        let record = MemberRecord { metadata, ..local.clone() };
        if !self.table.can_accept(&record) {
            self.stats.rejected += 1;
            return;
        }
        self.published = Some(update);
        self.table.merge(&record);
        out.push(Effect::Store(record));
    }

    fn remove(&mut self, node: NodeId, at: u64, out: &mut Vec<Effect>) {
        // The node may still be unknown here. If its record arrives later, the removal is kept.
        let record =
            self.table.get(node).cloned().unwrap_or_else(|| MemberRecord::joined(node, at, Vec::new()));
        self.merge(&MemberRecord { removed: Some(at), ..record }, out);
    }
}
