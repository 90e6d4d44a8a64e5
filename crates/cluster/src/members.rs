//! The members of the cluster, their addresses, and this node's opinion of them: gossip, and its effects here.
//!
//! The ring file lists the founders of the cluster and their addresses at that time. From then on, gossip keeps the list. Each
//! record is stored, so the next start continues with it. This node's opinion of a member only affects the order of requests,
//! and the choice of fallbacks.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_base::DecodeError;
use gramme_gossip::{
    Config as GossipConfig, Effect as GossipEffect, Gossip, Input as GossipInput, MemberRecord, MemberState,
};
use gramme_ring::{Layout, NodeId};
use gramme_step::{
    BatchOp, Config, DurabilityLevel, Effect, Instant, MetaRecords, RecordKind, StepContext, Timer,
    WriteWaiter,
};
use gramme_wire::{PeerMessage, peer};
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::peers::Peers;

/// Gossip's record of each member.
const MEMBER: RecordKind<MemberRecord> = RecordKind::new("member/", 1);
/// Time to live of gossip messages, in microseconds. The sender of a ping has given up by then.
const MESSAGE_TTL_US: u64 = 1_000_000;

#[derive(Debug)]
pub struct Members {
    gossip: Gossip,
    /// Gossip's effects. The allocation is reused.
    effects: Vec<GossipEffect>,
    /// When the present timer is due.
    timer: Option<Instant>,
}

impl Members {
    /// Continues with the stored records, or begins with the founders.
    pub fn new(
        config: &Config,
        meta: &MetaRecords,
        incarnation: u64,
        seed: [u8; 32],
    ) -> Result<Self, DecodeError> {
        let initial_member = |node: NodeId| {
            let addresses = config.addresses.get(&node).cloned().unwrap_or_default();
            MemberRecord::joined(node, 0, addresses)
        };
        // Nodes that have an address have joined, whether they own anything yet or not. So has this node.
        let joined = config.addresses.keys().copied().chain([config.node]);
        let all: BTreeSet<NodeId> =
            config.layout.members().iter().map(|member| member.id).chain(joined).collect();
        let is_removed = |node: &NodeId| config.layout.is_removed(*node);
        let mut records: Vec<_> =
            all.into_iter().filter(|node| !is_removed(node)).map(initial_member).collect();
        records.extend(MEMBER.all::<NodeId>(meta)?.into_iter().map(|(_, record)| record));
        let gossip_config = GossipConfig::new(config.node, incarnation);
        let gossip = Gossip::new(gossip_config, records, StdRng::from_seed(seed));
        Ok(Self { gossip, effects: Vec::new(), timer: None })
    }

    pub fn state(&self, node: NodeId) -> MemberState {
        self.gossip.state(node)
    }

    /// How many messages gossip has sent, and their bytes.
    pub fn sent_totals(&self) -> (u64, u64) {
        (self.gossip.stats().messages, self.gossip.stats().bytes)
    }

    /// A digest of the records of all members, equal on nodes with the same.
    pub fn digest(&self) -> u64 {
        self.gossip.root_hash()
    }

    /// A member's addresses, as it sent them last.
    pub(crate) fn addresses(&self, node: NodeId) -> &[String] {
        self.gossip.record(node).map_or(&[], |record| &record.metadata.addresses)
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
    pub fn metadata(&self) -> BTreeMap<NodeId, Bytes> {
        let members = self.gossip.records().filter(|record| record.is_member());
        members.map(|record| (record.node, record.metadata.user_data.clone())).collect()
    }

    /// The addresses of each node that has joined, as far as known.
    pub fn all_addresses(&self) -> Vec<(NodeId, Vec<String>)> {
        self.joined().map(|node| (node, self.addresses(node).to_vec())).collect()
    }

    /// Publishes this node's addresses, and tells the driver those of the others. Returns the rows to store.
    pub fn start_gossip(&mut self, cx: &mut StepContext, peers: &mut Peers) -> Vec<BatchOp> {
        let local_id = cx.local_id();
        for (node, addresses) in self.all_addresses().into_iter().filter(|(node, _)| *node != local_id) {
            cx.out.push(Effect::Addresses { node, addresses });
        }
        let addresses = cx.config.addresses.get(&local_id).cloned().unwrap_or_default();
        self.step_gossip(cx, peers, GossipInput::Publish { addresses, metadata: cx.config.metadata.clone() })
    }

    /// Adds the members of a layout to gossip if it lacks them, and removes the nodes that the layout has removed.
    pub fn on_layout(&mut self, cx: &mut StepContext, peers: &mut Peers, layout: &Layout) {
        let local_id = cx.local_id();
        let is_new = |node: &NodeId| self.gossip.record(*node).is_none();
        let new: Vec<NodeId> = layout.members().iter().map(|member| member.id).filter(is_new).collect();
        let is_member = |node: &NodeId| self.gossip.record(*node).is_none_or(MemberRecord::is_member);
        let removed: Vec<NodeId> = layout.roster().removed.iter().copied().filter(is_member).collect();
        for node in new {
            self.gossip(cx, peers, GossipInput::AddMember(MemberRecord::joined(node, 0, Vec::new())));
        }
        for node in removed {
            self.gossip(cx, peers, GossipInput::Remove { node, at: layout.version() });
        }
        for member in layout.members().iter().filter(|member| member.id != local_id) {
            let (node, addresses) = (member.id, self.addresses(member.id).to_vec());
            cx.out.push(Effect::Addresses { node, addresses });
        }
    }

    pub(crate) fn gossip(&mut self, cx: &mut StepContext, peers: &mut Peers, input: GossipInput) {
        let rows = self.step_gossip(cx, peers, input);
        if !rows.is_empty() {
            cx.commit_and_notify(rows, DurabilityLevel::Written, WriteWaiter::None);
        }
    }

    /// Performs gossip's effects. Returns the rows to store.
    fn step_gossip(&mut self, cx: &mut StepContext, peers: &mut Peers, input: GossipInput) -> Vec<BatchOp> {
        if matches!(input, GossipInput::Timer) {
            self.timer = None;
        }
        let mut effects = std::mem::take(&mut self.effects);
        self.gossip.step(cx.now.monotonic.0, input, &mut effects);
        let rows = effects.drain(..).filter_map(|effect| perform(cx, peers, effect)).collect();
        self.effects = effects;
        cx.timers.set_if_earlier(&mut self.timer, Some(Instant(self.gossip.next_timer())), Timer::Gossip);
        rows
    }
}

fn perform(cx: &mut StepContext, peers: &mut Peers, effect: GossipEffect) -> Option<BatchOp> {
    match effect {
        // Not as background work: a ping behind a transfer would make a busy node look dead.
        GossipEffect::Send { to, message } => {
            let id = cx.next_request_id();
            let gossip = peer::Gossip { message };
            cx.send(to, id, MESSAGE_TTL_US, PeerMessage::Gossip(gossip));
        }
        GossipEffect::Store(record) => {
            let (node, addresses) = (record.node, record.metadata.addresses.clone());
            cx.out.push(Effect::Addresses { node, addresses });
            return Some(MEMBER.keyed_row(&node, &record));
        }
        GossipEffect::StateChanged { node, state } => peers.set_state(node, state, cx.now.monotonic),
    }
    None
}

#[cfg(test)]
mod tests {
    use gramme_step::check_golden;

    use super::*;

    #[test]
    fn member_record_matches_golden() {
        let mut record = MemberRecord::joined(NodeId(7), 9, vec!["127.0.0.1:1".to_owned()]);
        record.metadata.incarnation = 3;
        let row = MEMBER.keyed_row(&NodeId(7), &record);
        check_golden(&MEMBER, row, &record, include_str!("../tests/golden/member-1.txt"));
    }
}
