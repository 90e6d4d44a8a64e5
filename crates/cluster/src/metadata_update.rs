//! Replicates changes of bucket properties and users to all nodes.
//!
//! A change creates the next version of one record. The record is stored locally and sent to all nodes, and
//! the change completes when every node has synced it. A change builds on the newest record, even if that
//! record is not durable yet. Building on the durable record could undo a change that is about to be
//! acknowledged. A node that was unreachable receives the records after its next heartbeat.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_api::{
    INDEXES, PATTERN_CHANGE, PropertiesChange, PropertiesError, Response, Role, Scope, StrictKeys, USERS,
};
use gramme_base::{Codec, debug_panic};
use gramme_ring::NodeId;
use gramme_step::{ClientRequestId, DurabilityLevel, Instant, RequestId, StepContext, Timer, WriteWaiter};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{self, DiskPressure, Priority, PropertiesReply, PropertiesVersion};

use crate::ClusterState;
use crate::buckets::{Buckets, MetadataRecord, PROPERTIES, version_step};

/// The maximum number of bucket property and user records in one message.
const MAX_RECORDS_PER_MESSAGE: usize = 256;
/// The time to live of messages that replicate bucket properties and users, in microseconds.
const MESSAGE_TTL_US: u64 = 5_000_000;
/// The maximum number of changes of bucket properties or users that a node coordinates at once.
const MAX_CONCURRENT_UPDATES: usize = 64;
/// The maximum number of buckets with their own properties.
///
/// Every node keeps all of them in memory. A bucket that was reset to the defaults still counts toward the
/// limit, because its record is retained.
const MAX_CUSTOM_BUCKETS: usize = 65_536;

/// An in-flight change of bucket properties or of a user account, coordinated by this node.
#[derive(Debug)]
struct PendingUpdate {
    request_id: ClientRequestId,
    precedence: (u64, u64),
    /// The [`version_step`] of the change. A change with a larger one does not wait for it.
    step: u64,
    scope: Scope,
    /// The nodes that have not acknowledged this property change yet, including this node.
    missing: BTreeSet<NodeId>,
    deadline: Instant,
}

/// A bucket properties or user record that is not durable yet, with the peer requests to acknowledge once it
/// is.
#[derive(Debug)]
struct UnsyncedRecord {
    record: MetadataRecord,
    waiters: Vec<(NodeId, RequestId)>,
}

/// The changes of bucket properties and users that are in progress on this node.
#[derive(Debug, Default)]
pub(crate) struct PendingUpdates {
    updates: BTreeMap<RequestId, PendingUpdate>,
    unsynced: BTreeMap<Scope, UnsyncedRecord>,
}

impl ClusterState {
    /// Starts a client's change of bucket properties or of a user account. `timeout` is in milliseconds.
    pub fn start_property_change(
        &mut self,
        cx: &mut StepContext,
        request_id: ClientRequestId,
        scope: Scope,
        change: &PropertiesChange,
        timeout: u32,
    ) {
        if let Err(error) = self.check_may_change(cx, &scope, change) {
            return cx.reply(request_id, Response::SetProperties(Err(error)));
        }
        if matches!(change, PropertiesChange::Set(_) | PropertiesChange::Reset)
            && scope.bucket.is_some()
            && self.newest(&scope).is_none()
            && self.buckets.count() >= MAX_CUSTOM_BUCKETS
        {
            let error = PropertiesError::TooMany { limit: MAX_CUSTOM_BUCKETS };
            return cx.reply(request_id, Response::SetProperties(Err(error)));
        }
        let tiebreaker = cx.random();
        let replicas = self.map.replication_factor();
        let record = match self.buckets.next_record(&scope, self.newest(&scope), change, tiebreaker, replicas)
        {
            Ok(record) => record,
            Err(error) => return cx.reply(request_id, Response::SetProperties(Err(error))),
        };
        let required = record.required_version();
        if required > self.map.layout().cluster_version() {
            let reason = match required > cx.config.supported_version {
                true => "unknown property; nothing was changed".to_owned(),
                false => format!(
                    "the change needs cluster version {required}; nothing was changed. Upgrade all nodes, then run \
                     `gramme plan upgrade`"
                ),
            };
            return cx.reply(request_id, Response::SetProperties(Err(PropertiesError::Invalid(reason))));
        }
        if let Some((&superseded, _)) = self.updates.updates.iter().find(|(_, other)| other.scope == scope) {
            self.complete_update(cx, superseded, Err(PropertiesError::Conflict));
        }
        // Nodes that have joined but own no partitions yet also serve clients.
        let mut missing: BTreeSet<NodeId> = self.map.members().iter().map(|member| member.id).collect();
        missing.extend(self.peers.connected());
        if scope.bucket_type == INDEXES && self.reaches_majority(cx) {
            // The others catch up after a heartbeat, and do not answer queries until then.
            missing.retain(|node| *node == cx.local_id() || self.can_confirm(*node));
        }
        let others: Vec<NodeId> = missing.iter().copied().filter(|node| *node != cx.local_id()).collect();
        let deadline = cx.deadline_after(timeout);
        let id = cx.next_request_id();
        let step = version_step(&scope, change);
        self.updates.updates.insert(
            id,
            PendingUpdate { request_id, precedence: record.precedence(), step, scope, missing, deadline },
        );
        cx.timers.set(deadline, Timer::Properties(id));
        for node in others {
            send_records(cx, node, vec![PROPERTIES.encode(&record)]);
        }
        self.store_record(cx, record, None);
    }

    /// Checks that this node can start a change now, and that the author of a user's change is still an admin.
    fn check_may_change(
        &self,
        cx: &StepContext,
        scope: &Scope,
        change: &PropertiesChange,
    ) -> Result<(), PropertiesError> {
        if let PropertiesChange::User { author: Some(author), .. }
        | PropertiesChange::Permissions { author: Some(author), .. } = change
        {
            // The interface has authorized the request without the records that are not durable yet.
            let own = Scope { bucket_type: USERS.to_owned(), bucket: Some(author.name.to_string().into()) };
            let admin = self
                .newest(&own)
                .and_then(MetadataRecord::user)
                .filter(|user| user.access.role == Role::Admin);
            if !admin.is_some_and(|admin| admin.secrets().any(|secret| secret.hash == author.secret.hash)) {
                return Err(PropertiesError::Revoked);
            }
        }
        // A user must not be able to delay its revocation, with changes of its own or by filling the disk.
        let changes = &self.updates.updates;
        let step = version_step(scope, change);
        let is_busy = changes.values().filter(|other| other.step >= step).count() >= MAX_CONCURRENT_UPDATES
            || changes.values().any(|other| other.scope == *scope && other.step >= step);
        // Dropping an index frees space, and a new one is not built until there is enough.
        let has_space =
            cx.disk_pressure == DiskPressure::Normal || [USERS, INDEXES].contains(&&*scope.bucket_type);
        // A new index is checked against the stored ones, so those must be complete.
        let is_new_index = matches!(change, PropertiesChange::CreateIndex(_));
        let lacks_indexes = scope.bucket_type == INDEXES && !self.buckets.has_records()
            || is_new_index && self.updates.unsynced.keys().any(|other| other.bucket_type == INDEXES);
        if is_new_index && !self.reaches_majority(cx) {
            return Err(PropertiesError::NoMajority);
        }
        // If this node may have lost its records, a change would be built without them and could overwrite
        // them.
        let is_recovering_alone = self.totals.recovering > 0 && self.map.members().len() == 1;
        match is_busy || !has_space || self.totals.unverified > 0 || is_recovering_alone || lacks_indexes {
            true => Err(PropertiesError::Busy),
            false => Ok(()),
        }
    }

    /// Returns the newest bucket properties or user record for `scope`, even if it is not durable yet.
    fn newest(&self, scope: &Scope) -> Option<&MetadataRecord> {
        let unsynced = self.updates.unsynced.get(scope).map(|unsynced| &unsynced.record);
        unsynced.or_else(|| self.buckets.record(scope))
    }

    fn reaches_majority(&self, cx: &StepContext) -> bool {
        let reached = self.map.others(cx.local_id()).filter(|other| self.can_confirm(*other)).count();
        2 * (reached + usize::from(self.map.layout().is_member(cx.local_id()))) > self.map.members().len()
    }

    /// Returns `true` if a peer is likely to store a record promptly.
    fn can_confirm(&self, node: NodeId) -> bool {
        self.peers.is_connected(node) && !self.peers.is_degraded(node)
    }

    fn store_record(
        &mut self,
        cx: &mut StepContext,
        record: MetadataRecord,
        waiters: Option<(NodeId, RequestId)>,
    ) {
        let scope = record.scope.clone();
        let precedence = record.precedence();
        let row = PROPERTIES.keyed_row(&scope, &record);
        // Nodes waiting for the superseded record are acknowledged with the newer one.
        let before = self.updates.unsynced.remove(&scope);
        let waiters =
            before.map(|unsynced| unsynced.waiters).unwrap_or_default().into_iter().chain(waiters).collect();
        self.updates.unsynced.insert(scope.clone(), UnsyncedRecord { record, waiters });
        let writer = WriteWaiter::Properties(scope, precedence);
        cx.commit_and_notify(vec![row], DurabilityLevel::Synced, writer);
    }

    /// Accepts an operator's confirmation that the user accounts are lost on all members, so that this node
    /// stops waiting for them.
    ///
    /// Does nothing if any member has no recent heartbeat or has different records.
    pub fn accept_lost_users(&mut self, cx: &mut StepContext) {
        let now = cx.now.monotonic;
        let ours = self.buckets.digest();
        let has_same = |other| {
            self.peers.recent_heartbeat(other, now).is_some_and(|heartbeat| heartbeat.properties == ours)
        };
        if self.buckets.users().is_none() && self.map.others(cx.local_id()).all(has_same) {
            self.store_record(cx, Buckets::users_marker(), None);
        }
    }

    /// Applies a bucket properties or user record that has become durable, and acknowledges it to the waiting
    /// nodes.
    pub fn on_record_stored(&mut self, cx: &mut StepContext, scope: &Scope, precedence: (u64, u64)) {
        if self.updates.unsynced.get(scope).is_none_or(|unsynced| unsynced.record.precedence() != precedence)
        {
            return;
        }
        let Some(UnsyncedRecord { record, waiters }) = self.updates.unsynced.remove(scope) else {
            return debug_panic!("the record is not waiting for a sync");
        };
        let durable = record.to_version();
        self.buckets.apply(record);
        // Clients must see the change before any node learns that it is stored here.
        if is_published(scope) {
            self.publish_to_runtime(cx);
        }
        for (node, id) in waiters {
            send_ack(cx, node, id, vec![durable.clone()]);
        }
        self.on_record_acked(cx, cx.local_id(), scope, precedence);
    }

    /// Stores the newer bucket property and user records that a peer sent, and acknowledges those that are
    /// already durable.
    pub fn on_properties(
        &mut self,
        cx: &mut StepContext,
        from: NodeId,
        id: RequestId,
        properties: peer::Properties,
    ) {
        // An undecodable record is not acknowledged.
        let kind = PROPERTIES.with_supported_version(cx.config.supported_version);
        let records = properties.records.into_iter().filter_map(|record| kind.decode(record).ok());
        let durable: Vec<_> = records.filter_map(|record| self.on_record(cx, (from, id), record)).collect();
        if !durable.is_empty() {
            send_ack(cx, from, id, durable);
        }
    }

    /// Stores a peer's bucket properties or user record unless an equal or newer one exists locally.
    ///
    /// Returns the local version if it is at least as new and already durable.
    fn on_record(
        &mut self,
        cx: &mut StepContext,
        from: (NodeId, RequestId),
        record: MetadataRecord,
    ) -> Option<PropertiesVersion> {
        let scope = record.scope.clone();
        if let Some(unsynced) = self.updates.unsynced.get_mut(&scope)
            && unsynced.record.precedence() >= record.precedence()
        {
            unsynced.waiters.push(from);
            return None;
        }
        if let Some(durable) =
            self.buckets.record(&scope).filter(|durable| durable.precedence() >= record.precedence())
        {
            return Some(durable.to_version());
        }
        // If the record is skipped, the sender repeats it after a later heartbeat. User records ignore disk
        // pressure, because revoking access is urgent. So do the records of Redis databases, which must not
        // be missing once the users marker is stored, and those of indexes.
        let has_disk_space =
            cx.disk_pressure == DiskPressure::Normal || is_published(&scope) || scope.bucket_type == INDEXES;
        if has_disk_space && !cx.commits.is_full(&cx.limits, Priority::Background, 0, 0) {
            self.store_record(cx, record, Some(from));
        }
        None
    }

    /// Handles a peer's acknowledgment that it has durably stored bucket property or user records.
    pub fn on_properties_reply(&mut self, cx: &mut StepContext, from: NodeId, reply: PropertiesReply) {
        for PropertiesVersion { scope, version, tiebreaker } in reply.versions {
            if let Ok(scope) = Scope::decode_exact(scope) {
                self.on_record_acked(cx, from, &scope, (version, tiebreaker));
            }
        }
    }

    /// Records that `node`, which may be this node, has durably stored a bucket properties or user record.
    fn on_record_acked(&mut self, cx: &mut StepContext, node: NodeId, scope: &Scope, precedence: (u64, u64)) {
        let ours = self.updates.updates.iter_mut().find(|(_, change)| change.scope == *scope);
        let Some((&id, change)) = ours else { return };
        if precedence > change.precedence {
            return self.complete_update(cx, id, Err(PropertiesError::Conflict));
        }
        if precedence == change.precedence {
            change.missing.remove(&node);
        }
        if change.missing.is_empty() {
            self.complete_update(cx, id, Ok(()));
        }
    }

    /// Fails a property change that some nodes did not acknowledge before its deadline.
    pub fn on_property_change_deadline(&mut self, cx: &mut StepContext, id: RequestId) {
        if let Some(change) = self.updates.updates.get(&id) {
            let missing = change.missing.iter().map(|&node| node.into()).collect();
            self.complete_update(cx, id, Err(PropertiesError::Unacknowledged { missing }));
        }
    }

    fn complete_update(&mut self, cx: &mut StepContext, id: RequestId, result: Result<(), PropertiesError>) {
        if let Some(change) = self.updates.updates.remove(&id) {
            cx.timers.cancel(change.deadline, Timer::Properties(id));
            cx.reply(change.request_id, Response::SetProperties(result));
        }
    }

    /// Sends all bucket property and user records to a node whose digest of those records differs from this
    /// node's.
    pub fn send_all_records(&self, cx: &mut StepContext, node: NodeId) {
        // A node serves Redis keys once it has the marker. Messages can be lost, so the records with patterns
        // precede the marker in the same message, which is the last one.
        let marker = Buckets::users_marker().scope;
        let mut records = self.buckets.records().collect::<Vec<_>>();
        records.sort_by_key(|record| (record.scope == marker, StrictKeys::applies_to(&record.scope)));
        for records in records.rchunks(MAX_RECORDS_PER_MESSAGE).rev() {
            send_records(cx, node, records.iter().copied().map(|record| PROPERTIES.encode(record)).collect());
        }
    }
}

/// Returns `true` if the client interfaces have their own copy of the record for `scope`.
fn is_published(scope: &Scope) -> bool {
    [USERS, PATTERN_CHANGE].contains(&scope.bucket_type.as_str()) || StrictKeys::applies_to(scope)
}

fn send_records(cx: &mut StepContext, node: NodeId, records: Vec<Bytes>) {
    let id = cx.next_request_id();
    // A congested connection refuses requests with a time to live, and load must not hold back a revocation.
    cx.send(node, id, 0, PeerMessage::Properties(peer::Properties { records }));
}

fn send_ack(cx: &mut StepContext, node: NodeId, id: RequestId, durable: Vec<PropertiesVersion>) {
    cx.send(node, id, MESSAGE_TTL_US, PeerMessage::PropertiesReply(PropertiesReply { versions: durable }));
}
