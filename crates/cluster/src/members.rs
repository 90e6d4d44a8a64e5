//! Cluster membership: runs gossip to track the members, their addresses and their liveness.
//!
//! The initial configuration lists the initial members and their addresses. After that, gossip maintains the
//! list. Each member record is persisted and loaded after a restart. A member's state as seen by this node
//! only affects the order of requests and the choice of fallbacks.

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

/// The on-disk record kind for gossip's member records.
const MEMBER: RecordKind<MemberRecord> = RecordKind::new("member/");
/// The time to live of gossip messages, in microseconds. A ping has timed out by then.
const MESSAGE_TTL_US: u64 = 1_000_000;

/// The cluster's member list, maintained by gossip.
#[derive(Debug)]
pub struct Members {
    gossip: Gossip,
    /// A reusable buffer for gossip's effects.
    effects: Vec<GossipEffect>,
    /// The time at which the pending gossip timer fires.
    timer: Option<Instant>,
}

impl Members {
    /// Creates the member list from the stored records and the members in the configuration.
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
        // This node and every node with an address have joined, even if they own no partitions yet.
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

    /// Returns whether gossip considers `node` alive, suspect or down.
    pub fn state(&self, node: NodeId) -> MemberState {
        self.gossip.state(node)
    }

    /// Returns the number of gossip messages sent and their total size in bytes.
    pub fn sent_totals(&self) -> (u64, u64) {
        (self.gossip.stats().messages, self.gossip.stats().bytes)
    }

    /// Returns a digest of all member records, which is equal on nodes that have the same records.
    pub fn digest(&self) -> u64 {
        self.gossip.root_hash()
    }

    /// Returns the addresses that a member last published.
    pub(crate) fn addresses(&self, node: NodeId) -> &[String] {
        self.gossip.record(node).map_or(&[], |record| &record.metadata.addresses)
    }

    /// Returns `true` if `node` has joined the cluster, meaning that gossip knows an address for it.
    pub fn has_joined(&self, node: NodeId) -> bool {
        !self.addresses(node).is_empty()
    }

    /// Returns all nodes that have joined and have not been removed.
    pub fn joined(&self) -> impl Iterator<Item = NodeId> {
        self.gossip.records().filter(|record| record.is_member()).map(|record| record.node)
    }

    /// Returns the gossip metadata published by each node that has joined the cluster.
    pub fn metadata(&self) -> BTreeMap<NodeId, Bytes> {
        let members = self.gossip.records().filter(|record| record.is_member());
        members.map(|record| (record.node, record.metadata.user_data.clone())).collect()
    }

    /// Returns the gossip metadata that each removed node published last.
    pub fn removed_metadata(&self) -> Vec<Bytes> {
        let removed = self.gossip.records().filter(|record| !record.is_member());
        removed.map(|record| record.metadata.user_data.clone()).collect()
    }

    /// Returns the known addresses of each joined node.
    pub fn all_addresses(&self) -> Vec<(NodeId, Vec<String>)> {
        self.joined().map(|node| (node, self.addresses(node).to_vec())).collect()
    }

    /// Starts gossip by publishing this node's addresses, and passes the other members' addresses to the
    /// runtime.
    ///
    /// Returns the rows to store.
    pub fn start_gossip(&mut self, cx: &mut StepContext, peers: &mut Peers) -> Vec<BatchOp> {
        let local_id = cx.local_id();
        for (node, addresses) in self.all_addresses().into_iter().filter(|(node, _)| *node != local_id) {
            cx.out.push(Effect::Addresses { node, addresses });
        }
        let addresses = cx.config.addresses.get(&local_id).cloned().unwrap_or_default();
        self.step_gossip(cx, peers, GossipInput::Publish { addresses, metadata: cx.config.metadata.clone() })
    }

    /// Updates gossip for a new layout: adds the missing members and removes the nodes that the layout has
    /// removed.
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
            let node = member.id;
            let addresses = self.addresses(member.id).to_vec();
            cx.out.push(Effect::Addresses { node, addresses });
        }
    }

    pub(crate) fn gossip(&mut self, cx: &mut StepContext, peers: &mut Peers, input: GossipInput) {
        let rows = self.step_gossip(cx, peers, input);
        if !rows.is_empty() {
            cx.commit_and_notify(rows, DurabilityLevel::Written, WriteWaiter::None);
        }
    }

    /// Steps the gossip state machine and performs its effects. Returns the rows to store.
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
        // Not sent at background priority: a ping queued behind a transfer would make a busy node look down.
        GossipEffect::Send { to, message } => {
            let id = cx.next_request_id();
            let gossip = peer::Gossip { message };
            cx.send(to, id, MESSAGE_TTL_US, PeerMessage::Gossip(gossip));
        }
        GossipEffect::Store(record) => {
            let node = record.node;
            let addresses = record.metadata.addresses.clone();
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
