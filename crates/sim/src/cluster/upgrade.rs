//! The operator and the clients of a rolling upgrade to the test-only next version. `versions.rs` has the checks.
//!
//! The cluster starts at the old version, and each node with either release. At first, the operator switches
//! releases at random and tries to raise the cluster version too early. It then upgrades the members one at a time
//! and tries in earnest, but sometimes downgrades a node while the members vote, or afterwards. Clients use the new
//! features throughout. Once the faults are healed, the operator upgrades all nodes and must succeed.
//!
//! The number of client operations paces the operator, because the simulated duration of a run varies widely.

use bytes::Bytes;
use gramme_api::{
    BucketDurability, ClientRequest, PlanChange, PlanCommand, PropertiesChange, PropertiesPatch, Response,
    Scope,
};
use gramme_base::ClusterVersion;
use gramme_object::{Command, Content, DEFAULT_TYPE, Expiry, REDIS_TYPE, WriteOp};
use gramme_quorum::PutError;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::data_types::{key_in, new_put, write_request};
use super::operator::lacks_voting_majority;
use super::pending::TEST_NEXT_BUCKET;
use super::versions::{NEW, OLD};
use super::{Cluster, node_of};
use crate::clients::TIMEOUT_MS;
use crate::crdt_model::Consistency;
use crate::event::Event;
use crate::history::RuntimeViolation;
use crate::random::{Rng, fork};
use crate::settings::Settings;

/// The average number of the operator's steps while clients work.
const STEPS_PER_RUN: u64 = 96;
/// The maximum time between stopping a node and starting another release, in microseconds.
const MAX_DOWNTIME_US: u64 = 200_000;
/// The time that a layout decision takes on a healthy cluster, in microseconds.
const DECISION_US: u64 = 8_000;
/// The time in which each step of the upgrade must succeed after all faults are healed, in microseconds.
const FINISH_TIMEOUT_US: u64 = 60_000_000;

/// The state of the operator that upgrades the cluster.
pub(super) struct Upgrade {
    rng: Rng,
    /// The number of remaining client operations at which the operator starts to upgrade all members.
    rollout_at: u64,
    /// The node on which the operator has staged the upgrade, in order to commit it in a later step.
    staged_on: Option<usize>,
    /// The number of keys that have received the new command.
    keys: u64,
}

impl Upgrade {
    pub(super) fn new(settings: &Settings) -> Self {
        let mut rng = fork(settings.seed, "upgrade");
        // An eighth of the runs stay mixed until the faults end.
        let percent_left: u64 = if rng.random_range(0..8) == 0 { 0 } else { rng.random_range(45..95) };
        Self { rng, rollout_at: settings.operations * percent_left / 100, staged_on: None, keys: 0 }
    }

    /// Chooses the release that a node is first installed with.
    pub(super) fn first_release(&mut self, settings: &Settings) -> ClusterVersion {
        if settings.has_mixed_versions && self.one_in(2) { NEW } else { OLD }
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.rng.random_range(0..count) == 0
    }
}

impl Cluster {
    /// Occasionally takes the operator's next step, and sends a request that uses a new feature.
    pub(super) fn maybe_advance_upgrade(&mut self) {
        let interval = self.settings.operations.div_ceil(STEPS_PER_RUN).max(1);
        if !self.settings.has_mixed_versions || !self.upgrade.one_in(interval) {
            return;
        }
        let Some(&node) = self.live_nodes().choose(&mut self.upgrade.rng) else { return };
        if self.upgrade.one_in(4) {
            let request = if self.upgrade.one_in(3) { set_new_property() } else { self.new_command() };
            self.send_and_ignore(node, request);
        }
        let is_rolling_out = self.ops_left < self.upgrade.rollout_at && !self.versions.is_raised();
        match self.upgrade.rng.random_range(0..24) {
            0..4 => self.try_raise(node),
            _ if is_rolling_out => match self.random_old_member() {
                Some(old) => self.install(old, NEW),
                None => self.try_raise(node),
            },
            4 | 5 => self.install(node, OLD),
            6 | 7 => self.install(node, NEW),
            _ => {}
        }
    }

    /// Returns `true` if a client's next put should use the new option.
    pub(super) fn wants_new_option(&mut self) -> bool {
        self.settings.has_mixed_versions && self.ops_left > 0 && self.upgrade.one_in(16)
    }

    /// Returns a request that sets an unused key and runs the new command on it.
    fn new_command(&mut self) -> ClientRequest {
        self.upgrade.keys += 1;
        let key = key_in(REDIS_TYPE, TEST_NEXT_BUCKET, self.upgrade.keys.to_string());
        let commands = vec![Command::set(Content::from_body(b"new"), Expiry::Never), Command::TestNext];
        write_request(key, WriteOp::Commands(commands), Consistency::Sloppy, TIMEOUT_MS)
    }

    fn member_nodes(&mut self) -> Vec<usize> {
        self.refresh_layout();
        self.layout.members().iter().map(|member| node_of(member.id)).collect()
    }

    /// Chooses a member that has the old release. Other nodes keep theirs, so that plans try to add old nodes.
    fn random_old_member(&mut self) -> Option<usize> {
        let mut nodes = self.member_nodes();
        nodes.retain(|node| self.nodes[*node].release == OLD);
        nodes.choose(&mut self.upgrade.rng).copied()
    }

    /// Installs a release on a node. If the node is running another release, kills or stops it, and restarts it.
    pub(super) fn install(&mut self, node: usize, release: ClusterVersion) {
        let this = &mut self.nodes[node];
        if std::mem::replace(&mut this.release, release) == release {
            return;
        }
        self.recovery.upgrades.downgrades += u64::from(release == OLD);
        if this.replica.is_none() {
            return;
        }
        if self.upgrade.one_in(2) {
            self.kill(node);
        } else {
            self.shut_down(node);
        }
        self.start_soon(node);
    }

    /// Starts a stopped node again with the new release.
    pub(super) fn restart_upgraded(&mut self, node: usize) {
        self.nodes[node].release = NEW;
        self.start_soon(node);
    }

    fn start_soon(&mut self, node: usize) {
        let after = self.upgrade.rng.random_range(1_000..MAX_DOWNTIME_US);
        self.schedule(after, Event::Start(node));
    }

    /// Stages or commits the upgrade, or both, without checking whether the cluster is ready for it.
    fn try_raise(&mut self, node: usize) {
        // Two nodes cannot decide layouts after one of them has lost its vote.
        if self.members() < 3 && self.has_destructive_faults() {
            return;
        }
        let staged_on = self.upgrade.staged_on.take();
        if staged_on.is_none() {
            self.discard_plan(node);
            self.send_and_ignore(node, stage_upgrade());
            if self.upgrade.one_in(6) {
                self.upgrade.staged_on = Some(node);
                return;
            }
        }
        let commit = self.send_request(staged_on.unwrap_or(node), ClientRequest::Plan(PlanCommand::Commit));
        let is_voting = self.pending_requests.contains_key(&commit);
        if is_voting
            && self.upgrade.one_in(3)
            && let Some(&member) = self.member_nodes().choose(&mut self.upgrade.rng)
        {
            let after = self.upgrade.rng.random_range(0..DECISION_US);
            self.schedule(after, Event::Downgrade(member));
        }
    }

    /// Discards the plan that an earlier attempt may have left on a node.
    pub(super) fn discard_plan(&mut self, node: usize) {
        self.send_and_ignore(node, ClientRequest::Plan(PlanCommand::Discard));
    }

    /// Installs the new release on all nodes, in a run with mixed versions.
    pub(super) fn upgrade_all_nodes(&mut self) {
        if self.settings.has_mixed_versions {
            for node in 0..self.members() {
                self.install(node, NEW);
            }
        }
    }

    /// Checks that the cluster version can be raised after all faults are healed, and that the new features work.
    pub(super) fn finish_upgrade(&mut self) {
        if !self.settings.has_mixed_versions || !self.raise_cluster_version() {
            return;
        }
        self.assert_refused_keys_absent();
        self.assert_eventually(&set_new_property(), |response| {
            matches!(response, Response::SetProperties(Ok(())))
        });
        let command = self.new_command();
        self.assert_eventually(&command, |response| matches!(response, Response::Put(Ok(_))));

        let key = key_in(DEFAULT_TYPE, TEST_NEXT_BUCKET, "key".to_owned());
        let change = WriteOp::Put(Content::from_body(b"new"));
        let mut put = new_put(key.clone(), change, Consistency::Sloppy, TIMEOUT_MS);
        put.options.test_next = true;
        // The option syncs the write although the bucket is buffered.
        self.assert_eventually(
            &ClientRequest::Put(Box::new(put)),
            |response| matches!(response, Response::Put(Ok(stored)) if stored.receipt.synced > 0),
        );
        // The property forbids deletes.
        let delete = write_request(key, WriteOp::Delete, Consistency::Sloppy, TIMEOUT_MS);
        self.assert_eventually(&delete, |response| {
            matches!(response, Response::Put(Err(PutError::ReadOnly)))
        });
    }

    /// Repeats `gramme plan upgrade` until every node has the new cluster version. Returns `false` on timeout.
    fn raise_cluster_version(&mut self) -> bool {
        let deadline = self.now + FINISH_TIMEOUT_US;
        let mut last = None;
        while self.live_nodes().into_iter().any(|node| self.nodes[node].raised_at.is_none()) {
            if self.now > deadline {
                self.record_violation(RuntimeViolation::NoProgress(format!(
                    "cannot raise the cluster version although all nodes support it: {last:?}"
                )));
                return false;
            }
            let Some(&node) = self.member_nodes().choose(&mut self.upgrade.rng) else { return false };
            if let Some(Response::Status(status)) = self.call(node, ClientRequest::Status)
                && lacks_voting_majority(&status)
            {
                self.send_and_ignore(node, ClientRequest::Plan(PlanCommand::UnsafeRecover(Vec::new())));
            }
            self.discard_plan(node);
            last = self.call(node, stage_upgrade());
            if matches!(last, Some(Response::Plan(Ok(_)))) {
                last = self.call(node, ClientRequest::Plan(PlanCommand::Commit));
            }
            self.run_until(self.now + 1_000_000);
        }
        self.refresh_layout();
        true
    }

    /// Repeats a request through random nodes until its response is the expected one.
    ///
    /// One attempt is not enough, because corrupt rows can outlast the faults.
    fn assert_eventually(&mut self, request: &ClientRequest, is_expected: fn(&Response) -> bool) {
        let deadline = self.now + FINISH_TIMEOUT_US;
        while let Some(&node) = self.live_nodes().choose(&mut self.upgrade.rng) {
            let response = self.call(node, request.clone());
            if response.as_ref().is_some_and(is_expected) {
                return;
            }
            if self.now > deadline {
                return self.record_violation(RuntimeViolation::NoProgress(format!(
                    "a new feature does not work after the upgrade: {request:?} returns {response:?}"
                )));
            }
            self.run_until(self.now + 1_000_000);
            self.accept_losses();
        }
    }

    fn call(&mut self, node: usize, request: ClientRequest) -> Option<Response> {
        let request_id = self.send_request(node, request);
        self.wait_for(request_id)
    }
}

fn stage_upgrade() -> ClientRequest {
    ClientRequest::Plan(PlanCommand::Stage(vec![PlanChange::Upgrade]))
}

/// Returns a request that sets the new property, on a bucket whose writes are not synced by default.
fn set_new_property() -> ClientRequest {
    let bucket = Some(Bytes::from_static(TEST_NEXT_BUCKET.as_bytes()));
    let durability = Some(BucketDurability::Buffered);
    let patch = PropertiesPatch { test_next: Some(true), durability, ..PropertiesPatch::default() };
    ClientRequest::SetProperties {
        scope: Scope { bucket_type: DEFAULT_TYPE.to_owned(), bucket },
        change: PropertiesChange::Set(patch),
        timeout_ms: TIMEOUT_MS,
    }
}
