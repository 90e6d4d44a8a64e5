//! Changes bucket properties on every node, and receives other nodes' changes.
//!
//! A change creates the next version of one record. It is stored here, sent to all nodes, and done when every node has synced
//! it. It builds on the newest record, even if that is not durable yet. Built on the stored one, it would undo a change that is
//! acknowledged a moment later. A node that was away receives the records after its next hello.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_api::{PropertiesChange, PropertiesError, Response, Scope, USERS};
use gramme_base::Codec;
use gramme_ring::NodeId;
use gramme_step::{ClientRequestId, DurabilityLevel, Instant, RequestId, StepContext, Timer, WriteWaiter};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{self, DiskPressure, Priority, PropertiesReply, PropertiesVersion};

use crate::ClusterState;
use crate::buckets::{Buckets, MetadataRecord, PROPERTIES};

/// Records in one message.
const MAX_RECORDS_PER_MESSAGE: usize = 256;
/// Time to live of these messages, in microseconds.
const MESSAGE_TTL_US: u64 = 5_000_000;
/// Limit of concurrent changes per node.
const MAX_CONCURRENT_UPDATES: usize = 64;
/// Limit of buckets with properties of their own. Every node keeps all of them in memory. A bucket that was reset to the
/// defaults still counts, since its record is kept.
const MAX_CUSTOM_BUCKETS: usize = 65_536;

/// A change that this node makes.
#[derive(Debug)]
struct PendingUpdate {
    request_id: ClientRequestId,
    precedence: (u64, u64),
    scope: Scope,
    /// Nodes, this one included, that have not acknowledged the record yet.
    missing: BTreeSet<NodeId>,
    deadline: Instant,
}

/// A record that is not durable yet, and the requests to answer then.
#[derive(Debug)]
struct UnsyncedRecord {
    record: MetadataRecord,
    waiters: Vec<(NodeId, RequestId)>,
}

/// The changes of properties that are under way.
#[derive(Debug, Default)]
pub(crate) struct PendingUpdates {
    updates: BTreeMap<RequestId, PendingUpdate>,
    unsynced: BTreeMap<Scope, UnsyncedRecord>,
}

impl ClusterState {
    pub fn start_property_change(
        &mut self,
        cx: &mut StepContext,
        request_id: ClientRequestId,
        scope: Scope,
        change: &PropertiesChange,
        timeout: u32,
    ) {
        let changes = &self.updates.updates;
        let is_busy =
            changes.len() >= MAX_CONCURRENT_UPDATES || changes.values().any(|other| other.scope == scope);
        // If the records may be lost here, a change would build on nothing, and could replace them.
        let is_recovering_alone = self.totals.recovering > 0 && self.map.members().len() == 1;
        if is_busy
            || cx.disk_pressure != DiskPressure::Normal
            || self.totals.unverified > 0
            || is_recovering_alone
        {
            return cx.reply(request_id, Response::SetProperties(Err(PropertiesError::Busy)));
        }
        if scope.bucket.is_some()
            && self.newest(&scope).is_none()
            && self.buckets.count() >= MAX_CUSTOM_BUCKETS
        {
            let error = PropertiesError::TooMany { limit: MAX_CUSTOM_BUCKETS };
            return cx.reply(request_id, Response::SetProperties(Err(error)));
        }
        let (tiebreaker, replicas) = (cx.random(), self.map.replication_factor());
        let record = match self.buckets.next_record(&scope, self.newest(&scope), change, tiebreaker, replicas)
        {
            Ok(record) => record,
            Err(error) => return cx.reply(request_id, Response::SetProperties(Err(error))),
        };
        // Nodes that have joined and own nothing yet serve clients, too.
        let mut missing: BTreeSet<NodeId> = self.map.members().iter().map(|member| member.id).collect();
        missing.extend(self.peers.connected());
        let others: Vec<NodeId> = missing.iter().copied().filter(|node| *node != cx.local_id()).collect();
        let (deadline, id) = (cx.deadline_after(timeout), cx.next_request_id());
        self.updates.updates.insert(
            id,
            PendingUpdate { request_id, precedence: record.precedence(), scope, missing, deadline },
        );
        cx.timers.set(deadline, Timer::Properties(id));
        for node in others {
            send_records(cx, node, vec![PROPERTIES.encode(&record)]);
        }
        self.store_record(cx, record, None);
    }

    /// The newest record of a bucket, stored or on its way to the disk.
    fn newest(&self, scope: &Scope) -> Option<&MetadataRecord> {
        let unsynced = self.updates.unsynced.get(scope).map(|unsynced| &unsynced.record);
        unsynced.or_else(|| self.buckets.record(scope))
    }

    fn store_record(
        &mut self,
        cx: &mut StepContext,
        record: MetadataRecord,
        waiters: Option<(NodeId, RequestId)>,
    ) {
        let (scope, precedence) = (record.scope.clone(), record.precedence());
        let row = PROPERTIES.keyed_row(&scope, &record);
        // Nodes that wait for the replaced record get a reply for the newer one.
        let before = self.updates.unsynced.remove(&scope);
        let waiters =
            before.map(|unsynced| unsynced.waiters).unwrap_or_default().into_iter().chain(waiters).collect();
        self.updates.unsynced.insert(scope.clone(), UnsyncedRecord { record, waiters });
        let writer = WriteWaiter::Properties(scope, precedence);
        cx.commit_and_notify(vec![row], DurabilityLevel::Synced, writer);
    }

    /// An administrator accepts that all members have lost the user records. Ignored if a member is silent or has other
    /// records.
    pub fn accept_lost_users(&mut self, cx: &mut StepContext) {
        let (now, ours) = (cx.now.monotonic, self.buckets.digest());
        let has_same = |other| {
            self.peers.recent_heartbeat(other, now).is_some_and(|heartbeat| heartbeat.properties == ours)
        };
        if self.buckets.users().is_none() && self.map.others(cx.local_id()).all(has_same) {
            self.store_record(cx, Buckets::users_marker(), None);
        }
    }

    pub fn on_record_stored(&mut self, cx: &mut StepContext, scope: &Scope, precedence: (u64, u64)) {
        if self.updates.unsynced.get(scope).is_none_or(|unsynced| unsynced.record.precedence() != precedence)
        {
            return;
        }
        let Some(UnsyncedRecord { record, waiters }) = self.updates.unsynced.remove(scope) else { return };
        let durable = record.to_version();
        self.buckets.apply(record);
        if scope.bucket_type == USERS {
            self.publish_users(cx);
        }
        for (node, id) in waiters {
            send_ack(cx, node, id, vec![durable.clone()]);
        }
        self.on_record_acked(cx, cx.local_id(), scope, precedence);
    }

    /// Another node sends records.
    pub fn on_properties(
        &mut self,
        cx: &mut StepContext,
        from: NodeId,
        id: RequestId,
        properties: peer::Properties,
    ) {
        // An undecodable record is not acknowledged.
        let records = properties.records.into_iter().filter_map(|record| PROPERTIES.decode(record).ok());
        let durable: Vec<_> = records.filter_map(|record| self.on_record(cx, (from, id), record)).collect();
        if !durable.is_empty() {
            send_ack(cx, from, id, durable);
        }
    }

    /// Stores a record, unless a greater one is held. Returns the held version, if it is durable.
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
        // The sender repeats the record after a later hello. User records need no room: revoking is urgent.
        let has_disk_space = cx.disk_pressure == DiskPressure::Normal || scope.bucket_type == USERS;
        if has_disk_space && !cx.commits.is_full(&cx.limits, Priority::Background, 0, 0) {
            self.store_record(cx, record, Some(from));
        }
        None
    }

    pub fn on_properties_reply(&mut self, cx: &mut StepContext, from: NodeId, reply: PropertiesReply) {
        for PropertiesVersion { scope, version, tiebreaker } in reply.versions {
            if let Ok(scope) = Scope::decode_exact(scope) {
                self.on_record_acked(cx, from, &scope, (version, tiebreaker));
            }
        }
    }

    /// A node, perhaps this one, has a record on its disk.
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

    pub fn on_property_change_deadline(&mut self, cx: &mut StepContext, id: RequestId) {
        if let Some(change) = self.updates.updates.get(&id) {
            let missing = change.missing.iter().copied().collect();
            self.complete_update(cx, id, Err(PropertiesError::Unacknowledged { missing }));
        }
    }

    fn complete_update(&mut self, cx: &mut StepContext, id: RequestId, result: Result<(), PropertiesError>) {
        if let Some(change) = self.updates.updates.remove(&id) {
            cx.timers.cancel(change.deadline, Timer::Properties(id));
            cx.reply(change.request_id, Response::SetProperties(result));
        }
    }

    /// Sends all records to a node whose records differ.
    pub fn send_all_records(&self, cx: &mut StepContext, node: NodeId) {
        let records: Vec<_> = self.buckets.records().map(|record| PROPERTIES.encode(record)).collect();
        records.chunks(MAX_RECORDS_PER_MESSAGE).for_each(|records| send_records(cx, node, records.to_vec()));
    }
}

fn send_records(cx: &mut StepContext, node: NodeId, records: Vec<Bytes>) {
    let id = cx.next_request_id();
    cx.send(node, id, MESSAGE_TTL_US, PeerMessage::Properties(peer::Properties { records }));
}

fn send_ack(cx: &mut StepContext, node: NodeId, id: RequestId, durable: Vec<PropertiesVersion>) {
    cx.send(node, id, MESSAGE_TTL_US, PeerMessage::PropertiesReply(PropertiesReply { versions: durable }));
}
