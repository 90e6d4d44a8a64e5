//! Checks that nodes respect the cluster version. `upgrade.rs` has the operator and the clients that test this.
//!
//! Two moments divide a run. The upgrade is *decided* when a majority has voted for it, and from then on an old node
//! may stop. The cluster version is *raised* when the first node adopts the decided layout, and only from then on may
//! anything new be sent or stored. An old node can learn of the decision before any node has adopted it, so the
//! simulator counts the votes itself, in the batches that nodes commit.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::{ClientRequest, NodeTooOld, PlanError, PropertiesChange, PropertiesError, Response};
use gramme_base::{ClusterVersion, Codec};
use gramme_object::{Command, Key, Reply, WriteOp};
use gramme_quorum::PutError;
use gramme_replica::{Replica, StartError};
use gramme_ring::change::{LayoutDelta, LayoutId};
use gramme_ring::{Layout, NodeId};
use gramme_step::{BatchOp, Config, Now, RecordKind, record_version};
use gramme_wire::PeerMessage;
use gramme_wire::gramme_paxos::{AcceptorState, Ballot};

use super::Cluster;
use super::pending::{PendingRequest, TEST_NEXT_BUCKET};
use crate::history::RuntimeViolation;

/// The supported version of the old release, and the cluster version at the start of every run.
pub(super) const OLD: ClusterVersion = ClusterVersion::LATEST;
/// The supported version of the new release.
pub(super) const NEW: ClusterVersion = ClusterVersion::TEST_NEXT;

/// The records in which a node stores its layout and its vote on the next one.
const LAYOUT: RecordKind<Layout> = RecordKind::new("layout");
const VOTE: RecordKind<(LayoutId, AcceptorState)> = RecordKind::new(VOTE_NAME);
const VOTE_NAME: &str = "vote";

/// What the simulator has observed of an upgrade.
#[derive(Debug, Default)]
pub(super) struct Versions {
    /// The nodes that a process knows to support the new version, by process and run ID.
    announced: BTreeMap<(usize, u64), BTreeSet<NodeId>>,
    /// The nodes that have voted for the upgrade, by layout ID and ballot.
    votes: BTreeMap<(LayoutId, Ballot), BTreeSet<NodeId>>,
    is_decided: bool,
    /// The first layout with the new version that any node adopted.
    raised_in: Option<LayoutId>,
    /// The keys whose only write was refused because of the new command.
    refused_keys: Vec<Key>,
}

impl Versions {
    /// Returns `true` if any node has ever adopted the new cluster version.
    pub(super) const fn is_raised(&self) -> bool {
        self.raised_in.is_some()
    }
}

impl Cluster {
    fn record_version_violation(&mut self, node: usize, description: &str) {
        self.record_violation(RuntimeViolation::Protocol(format!("node {node} {description}")));
    }

    /// Records that the current process of `node` knows that `announcer` supports the version `supported`.
    pub(super) fn record_announcement(&mut self, node: usize, announcer: NodeId, supported: ClusterVersion) {
        if supported == NEW && !self.versions.is_raised() {
            self.versions.announced.entry((node, self.nodes[node].run_id)).or_default().insert(announcer);
        }
    }

    /// Checks the cluster version of a node's layout. Must be called after each step, before its effects are checked.
    pub(super) fn check_cluster_version(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        let Some(replica) = this.replica.as_ref().filter(|_| self.settings.has_mixed_versions) else {
            return;
        };
        let layout = replica.layout();
        let supported = replica.supported_version();
        let id = layout.id();
        if layout.cluster_version() <= OLD {
            // An unsafe recovery starts a new generation, which may lack an upgrade that its members had missed.
            let follows_upgrade = self.split_brain_node != Some(node)
                && self
                    .versions
                    .raised_in
                    .is_some_and(|raised| raised.generation == id.generation && raised < id);
            if this.raised_at.is_some() || follows_upgrade {
                self.record_version_violation(node, "returned to a lower cluster version");
            }
            return;
        }
        this.raised_at.get_or_insert(self.now);
        if supported < layout.cluster_version() {
            self.record_version_violation(node, "adopted a cluster version that it does not support");
        }
        if !self.versions.is_raised() {
            self.versions.raised_in = Some(id);
            self.recovery.upgrades.raised_under_load += u64::from(self.ops_left > 0);
            if !self.versions.is_decided {
                self.record_version_violation(node, "raised the cluster version without a majority");
            }
        }
    }

    /// Checks that a message and its records have the old formats until the cluster version is raised.
    pub(super) fn check_message_version(&mut self, node: usize, message: &PeerMessage) {
        let has_new_record = matches!(message, PeerMessage::Properties(properties)
            if properties.records.iter().any(|record| record_version(record) > OLD));
        if !self.versions.is_raised() && (has_new_record || message.required_version() > OLD) {
            self.record_version_violation(
                node,
                &format!("sent a new format before the upgrade: {message:?}"),
            );
        }
    }

    /// Checks that a batch's version covers its rows, and is the old one until the cluster version is raised.
    pub(super) fn check_batch_version(&mut self, node: usize, changes: &[BatchOp], version: ClusterVersion) {
        for change in changes {
            let required = match change {
                BatchOp::Meta { name, value } => {
                    if name == VOTE_NAME
                        && let Ok((layout_id, state)) = VOTE.decode(value.clone())
                    {
                        self.check_vote(node, layout_id, state);
                    }
                    record_version(value)
                }
                BatchOp::TestNext => NEW,
                _ => OLD,
            };
            if required > version {
                self.record_version_violation(
                    node,
                    &format!("stored {change:?} in a batch of version {version}"),
                );
            }
        }
        if version > OLD && !self.versions.is_raised() {
            self.record_version_violation(
                node,
                &format!("stored a batch of version {version} before the upgrade"),
            );
        }
    }

    /// Counts a vote for the upgrade. Checks that the voter supports the new version, and that all members have
    /// announced their support to some process that can have proposed it.
    fn check_vote(&mut self, node: usize, layout_id: LayoutId, state: AcceptorState) {
        let (Some((ballot, value)), Some(replica)) = (state.accepted, &self.nodes[node].replica) else {
            return;
        };
        let is_upgrade = LayoutDelta::decode_exact(value).is_ok_and(|delta| delta.cluster_version > OLD);
        if !is_upgrade || self.versions.is_raised() {
            return;
        }
        let voter = self.id(node);
        let layout = replica.layout();
        let supported = replica.supported_version();
        let voters = self.versions.votes.entry((layout_id, ballot)).or_default();
        // A node stores its vote again with each later promise, even if it has been downgraded since.
        if !voters.insert(voter) || layout.id().next() != layout_id {
            return;
        }
        let members = layout.members();
        self.versions.is_decided |= voters.len() > members.len() / 2;
        if supported < NEW {
            self.record_version_violation(node, "voted for a cluster version that it does not support");
        }
        let has_all = |known: &BTreeSet<NodeId>| members.iter().all(|member| known.contains(&member.id));
        if !self.versions.announced.values().any(has_all) {
            self.record_version_violation(node, "voted for an upgrade that not every member had announced");
        }
    }

    /// Handles a node whose store refuses its release, which is correct only after the cluster version was raised.
    ///
    /// If the store has the upgraded layout, the replica must refuse it too, without writing or sending anything.
    pub(super) fn on_start_refused(&mut self, node: usize, config: Config, now: Now) {
        self.recovery.upgrades.starts_refused += 1;
        if !self.versions.is_raised() {
            self.record_version_violation(node, "refused to start before the upgrade");
        }
        let stored = self.nodes[node].disk.recovered().clone();
        if matches!(LAYOUT.find(&stored.meta), Ok(Some(layout)) if layout.cluster_version() > OLD) {
            let mut effects = Vec::new();
            let error = Replica::start(config, stored, [0; 32], now, &mut effects).err();
            if !matches!(error, Some(StartError::TooOld(_) | StartError::NewerFormat(_)))
                || !effects.is_empty()
            {
                self.record_version_violation(
                    node,
                    &format!("did not refuse a newer layout cleanly: {error:?}"),
                );
            }
        }
        self.restart_upgraded(node);
    }

    /// Handles a running node that reports that it is too old, which is correct only after the upgrade was decided.
    pub(super) fn on_too_old(&mut self, node: usize, error: NodeTooOld) {
        if !self.versions.is_decided || error != (NodeTooOld { cluster: NEW, supported: OLD }) {
            self.record_version_violation(node, &format!("stopped without cause: {error}"));
        }
        self.nodes[node].is_too_old = true;
    }

    /// Checks that a node accepts a new feature only after the upgrade, and refuses it only before.
    ///
    /// Returns `true` if the response is a refusal that would be wrong for a request without a new feature.
    pub(super) fn check_feature_response(&mut self, pending: &PendingRequest, response: &Response) -> bool {
        let node = pending.node;
        let request = &pending.request;
        match (request, response) {
            (_, Response::Plan(Err(PlanError::NodesTooOld { .. } | PlanError::VersionUnknown(_)))) => {
                self.recovery.upgrades.plans_refused += 1;
            }
            (ClientRequest::Put(put), Response::Put(Err(PutError::ReadOnly))) => {
                return put.change == WriteOp::Delete && put.key.bucket() == TEST_NEXT_BUCKET.as_bytes();
            }
            _ if !uses_new_feature(request) => {}
            (
                _,
                Response::Put(Err(PutError::NeedsUpgrade(_) | PutError::Unsupported))
                | Response::SetProperties(Err(PropertiesError::Invalid(_))),
            ) => {
                self.check_refusal(pending);
                return true;
            }
            (_, Response::Put(Ok(_)) | Response::SetProperties(Ok(()))) => {
                self.recovery.upgrades.features_used += 1;
                if !self.versions.is_raised() {
                    self.record_version_violation(node, &format!("accepted {request:?} before the upgrade"));
                }
                if let (ClientRequest::Put(put), Response::Put(Ok(stored))) = (request, response)
                    && has_new_command(&put.change)
                    && !matches!(stored.replies.last(), Some(Ok(Reply::Number(number))) if *number == i64::from(NEW.0))
                {
                    self.record_version_violation(node, &format!("replied {stored:?} to the new command"));
                }
            }
            _ => {}
        }
        false
    }

    /// Checks that the node that refused a new feature did not have the new cluster version yet.
    fn check_refusal(&mut self, pending: &PendingRequest) {
        self.recovery.upgrades.features_refused += 1;
        if let ClientRequest::Put(put) = &pending.request {
            // A repeated put gets the response of the first one.
            if put.put_id.is_some() {
                return;
            }
            // The history checkers cover the puts with the new option.
            if has_new_command(&put.change) {
                self.versions.refused_keys.push(put.key.clone());
            }
        }
        if self.nodes[pending.node].raised_at.is_some_and(|at| at < pending.at) {
            let description = format!("refused {:?} after the upgrade", pending.request);
            self.record_version_violation(pending.node, &description);
        }
    }

    /// Checks that no node has stored a write that was refused because of the new command.
    pub(super) fn assert_refused_keys_absent(&mut self) {
        for key in std::mem::take(&mut self.versions.refused_keys) {
            if let Some(node) = self.nodes.iter().position(|node| node.disk.objects().contains_key(&key)) {
                self.record_version_violation(node, &format!("stores {key}, whose write was refused"));
            }
        }
    }
}

fn uses_new_feature(request: &ClientRequest) -> bool {
    match request {
        ClientRequest::Put(put) => put.options.test_next || has_new_command(&put.change),
        ClientRequest::SetProperties { change: PropertiesChange::Set(patch), .. } => {
            patch.test_next.is_some()
        }
        _ => false,
    }
}

fn has_new_command(change: &WriteOp) -> bool {
    matches!(change, WriteOp::Commands(commands) if commands.contains(&Command::TestNext))
}
