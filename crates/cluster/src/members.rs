//! The members of the cluster, their addresses, and this node's opinion of them: gossip, and its effects here.
//!
//! The ring file lists the founders of the cluster and their addresses at that time. From then on, gossip keeps the list. Each
//! record is stored, so the next start continues with it. This node's opinion of a member only affects the order of requests,
//! and the choice of fallbacks.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_base::DecodeError;
use gramme_gossip::{Config as GossipConfig, Effect as Said, Gossip, Input as Heard, Opinion, Record};
use gramme_ring::{Layout, NodeId};
use gramme_step::{Change, Config, Cx, Effect, Instant, Kind, Level, Meta, Timer, Writer};
use gramme_wire::{PeerMessage, peer};
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::peers::Peers;

/// Gossip's record of each member.
const MEMBER: Kind<Record> = Kind::new("member/", 1);
/// Time to live of gossip messages, in microseconds. The sender of a ping has given up by then.
const TTL: u64 = 1_000_000;

#[derive(Debug)]
pub struct Members {
    gossip: Gossip,
    /// Gossip's effects. The allocation is reused.
    said: Vec<Said>,
    /// When the present timer is due.
    timer: Option<Instant>,
}

impl Members {
    /// Continues with the stored records, or begins with the founders.
    pub fn begin(
        config: &Config,
        meta: &Meta,
        incarnation: u64,
        seed: [u8; 32],
    ) -> Result<Self, DecodeError> {
        let founder = |node: NodeId| {
            let addresses = config.addresses.get(&node).cloned().unwrap_or_default();
            Record::joined(node, 0, addresses)
        };
        // Nodes that have an address have joined, whether they own anything yet or not. So has this node.
        let joined = config.addresses.keys().copied().chain([config.node]);
        let all: BTreeSet<NodeId> =
            config.layout.members().iter().map(|member| member.id).chain(joined).collect();
        let gone = |node: &NodeId| config.layout.is_removed(*node);
        let mut records: Vec<_> = all.into_iter().filter(|node| !gone(node)).map(founder).collect();
        records.extend(MEMBER.all::<NodeId>(meta)?.into_iter().map(|(_, record)| record));
        let usual = GossipConfig::usual(config.node, incarnation);
        let gossip = Gossip::new(usual, records, StdRng::from_seed(seed));
        Ok(Self { gossip, said: Vec::new(), timer: None })
    }

    pub fn opinion(&self, node: NodeId) -> Opinion {
        self.gossip.opinion(node)
    }

    /// How many messages gossip has sent, and their bytes.
    pub fn sent(&self) -> (u64, u64) {
        (self.gossip.stats().messages, self.gossip.stats().bytes)
    }

    /// A digest of the records of all members, equal on nodes with the same.
    pub fn root(&self) -> u64 {
        self.gossip.root()
    }

    /// A member's addresses, as it sent them last.
    pub fn addresses(&self, node: NodeId) -> &[String] {
        self.gossip.record(node).map_or(&[], |record| &record.profile.addresses)
    }

    /// Whether a node's address is known.
    pub fn has_joined(&self, node: NodeId) -> bool {
        !self.addresses(node).is_empty()
    }

    /// Every node that has joined and was not removed.
    pub fn joined(&self) -> impl Iterator<Item = NodeId> {
        self.gossip.records().filter(|record| record.is_member()).map(|record| record.node)
    }

    /// The details that each joined node publishes.
    pub fn details(&self) -> BTreeMap<NodeId, Bytes> {
        let there = self.gossip.records().filter(|record| record.is_member());
        there.map(|record| (record.node, record.profile.details.clone())).collect()
    }

    /// The addresses of each node that has joined, as far as known.
    pub fn all_addresses(&self) -> Vec<(NodeId, Vec<String>)> {
        self.joined().map(|node| (node, self.addresses(node).to_vec())).collect()
    }

    /// Publishes this node's addresses, and tells the driver those of the others. Returns the rows to store.
    pub fn begin_gossip(&mut self, cx: &mut Cx, peers: &mut Peers) -> Vec<Change> {
        let me = cx.me();
        for (node, addresses) in self.all_addresses().into_iter().filter(|(node, _)| *node != me) {
            cx.out.push(Effect::Addresses { node, addresses });
        }
        let addresses = cx.config.addresses.get(&me).cloned().unwrap_or_default();
        self.hear(cx, peers, Heard::Publish { addresses, details: cx.config.details.clone() })
    }

    /// Adds the members of a layout to gossip if it lacks them, and removes the nodes that the layout has removed.
    pub fn on_layout(&mut self, cx: &mut Cx, peers: &mut Peers, layout: &Layout) {
        let me = cx.me();
        let is_new = |node: &NodeId| self.gossip.record(*node).is_none();
        let new: Vec<NodeId> = layout.members().iter().map(|member| member.id).filter(is_new).collect();
        let is_there = |node: &NodeId| self.gossip.record(*node).is_none_or(Record::is_member);
        let removed: Vec<NodeId> = layout.roster().removed.iter().copied().filter(is_there).collect();
        for node in new {
            self.gossip(cx, peers, Heard::Admit(Record::joined(node, 0, Vec::new())));
        }
        for node in removed {
            self.gossip(cx, peers, Heard::Remove { node, at: layout.version() });
        }
        for member in layout.members().iter().filter(|member| member.id != me) {
            let (node, addresses) = (member.id, self.addresses(member.id).to_vec());
            cx.out.push(Effect::Addresses { node, addresses });
        }
    }

    pub(crate) fn gossip(&mut self, cx: &mut Cx, peers: &mut Peers, heard: Heard) {
        let rows = self.hear(cx, peers, heard);
        if !rows.is_empty() {
            cx.commit_and_tell(rows, Level::Written, Writer::Nobody);
        }
    }

    /// Performs gossip's effects. Returns the rows to store.
    fn hear(&mut self, cx: &mut Cx, peers: &mut Peers, heard: Heard) -> Vec<Change> {
        if matches!(heard, Heard::Timer) {
            self.timer = None;
        }
        let mut said = std::mem::take(&mut self.said);
        self.gossip.step(cx.now.monotonic.0, heard, &mut said);
        let rows = said.drain(..).filter_map(|effect| perform(cx, peers, effect)).collect();
        self.said = said;
        cx.timers.hurry(&mut self.timer, Some(Instant(self.gossip.next_timer())), Timer::Gossip);
        rows
    }
}

fn perform(cx: &mut Cx, peers: &mut Peers, effect: Said) -> Option<Change> {
    match effect {
        // Not as background work: a ping behind a transfer would make a busy node look dead.
        Said::Send { to, message } => {
            let id = cx.next_request();
            let gossip = peer::Gossip { said: message };
            cx.send(to, id, TTL, PeerMessage::Gossip(gossip));
        }
        Said::Store(record) => {
            let (node, addresses) = (record.node, record.profile.addresses.clone());
            cx.out.push(Effect::Addresses { node, addresses });
            return Some(MEMBER.row_of(&node, &record));
        }
        Said::Opinion { node, opinion } => peers.judge(node, opinion, cx.now.monotonic),
    }
    None
}

#[cfg(test)]
mod tests {
    use gramme_step::check_golden;

    use super::*;

    #[test]
    fn golden() {
        let mut record = Record::joined(NodeId(7), 9, vec!["127.0.0.1:1".to_owned()]);
        record.profile.incarnation = 3;
        let row = MEMBER.row_of(&NodeId(7), &record);
        check_golden(&MEMBER, row, &record, include_str!("../tests/golden/member-1.txt"));
    }
}
