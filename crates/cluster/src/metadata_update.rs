//! Changes bucket properties on every node, and receives other nodes' changes.
//!
//! A change creates the next version of one record. It is stored here, sent to all nodes, and done when every node has synced
//! it. It builds on the newest record, even if that is not durable yet. Built on the stored one, it would undo a change that is
//! acknowledged a moment later. A node that was away receives the records after its next hello.

use std::collections::BTreeSet;

use bytes::Bytes;
use gramme_api::{PropertiesChange, PropertiesError, Response, Scope, USERS};
use gramme_base::Codec;
use gramme_ring::NodeId;
use gramme_step::{Cx, Level, RequestId, Ticket, Timer, Writer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{self, Class, PropertiesHeld, PropertiesReply, Room};

use crate::Node;
use crate::buckets::{Buckets, PROPERTIES, Record};
use crate::metadata_pending::{Change, Storing};

/// Records in one message.
const RECORDS: usize = 256;
/// Time to live of these messages, in microseconds.
const TTL: u64 = 5_000_000;
/// Limit of concurrent changes per node.
const UNDER_WAY: usize = 64;
/// Limit of buckets with properties of their own. Every node keeps all of them in memory. A bucket that was reset to the
/// defaults still counts, since its record is kept.
const OF_THEIR_OWN: usize = 65_536;

impl Node {
    pub fn start_property_change(
        &mut self,
        cx: &mut Cx,
        ticket: Ticket,
        scope: Scope,
        change: &PropertiesChange,
        timeout: u32,
    ) {
        let changes = &self.changes.changes;
        let is_busy = changes.len() >= UNDER_WAY || changes.values().any(|other| other.scope == scope);
        // If the records may be lost here, a change would build on nothing, and could replace them.
        let is_lost_founder = self.census.amnesiac > 0 && self.map.members().len() == 1;
        if is_busy || cx.room != Room::Enough || self.census.unproven > 0 || is_lost_founder {
            return cx.reply(ticket, Response::SetProperties(Err(PropertiesError::Busy)));
        }
        if scope.bucket.is_some() && self.newest(&scope).is_none() && self.buckets.count() >= OF_THEIR_OWN {
            let error = PropertiesError::TooMany { limit: OF_THEIR_OWN };
            return cx.reply(ticket, Response::SetProperties(Err(error)));
        }
        let (lot, replicas) = (cx.random(), self.map.replicas());
        let record = match self.buckets.changed(&scope, self.newest(&scope), change, lot, replicas) {
            Ok(record) => record,
            Err(error) => return cx.reply(ticket, Response::SetProperties(Err(error))),
        };
        // Nodes that have joined and own nothing yet serve clients, too.
        let mut missing: BTreeSet<NodeId> = self.map.members().iter().map(|member| member.id).collect();
        missing.extend(self.peers.connected());
        let others: Vec<NodeId> = missing.iter().copied().filter(|node| *node != cx.me()).collect();
        let (deadline, id) = (cx.after(timeout), cx.next_request());
        self.changes.changes.insert(id, Change { ticket, rank: record.rank(), scope, missing, deadline });
        cx.timers.set(deadline, Timer::Properties(id));
        for node in others {
            send_records(cx, node, vec![PROPERTIES.encode(&record)]);
        }
        self.store_record(cx, record, None);
    }

    /// The newest record of a bucket, stored or on its way to the disk.
    fn newest(&self, scope: &Scope) -> Option<&Record> {
        let storing = self.changes.storing.get(scope).map(|storing| &storing.record);
        storing.or_else(|| self.buckets.record(scope))
    }

    fn store_record(&mut self, cx: &mut Cx, record: Record, tell: Option<(NodeId, RequestId)>) {
        let (scope, rank) = (record.scope.clone(), record.rank());
        let row = PROPERTIES.row_of(&scope, &record);
        // Nodes that wait for the replaced record get a reply for the newer one.
        let before = self.changes.storing.remove(&scope);
        let tell = before.map(|storing| storing.tell).unwrap_or_default().into_iter().chain(tell).collect();
        self.changes.storing.insert(scope.clone(), Storing { record, tell });
        let writer = Writer::Properties(scope, rank);
        cx.commit_and_tell(vec![row], Level::Synced, writer);
    }

    /// An administrator accepts that all members have lost the user records. Ignored if a member is silent or has other
    /// records.
    pub fn accept_lost_users(&mut self, cx: &mut Cx) {
        let (now, ours) = (cx.now.monotonic, self.buckets.digest());
        let has_same =
            |other| self.peers.said_lately(other, now).is_some_and(|hello| hello.properties == ours);
        if self.buckets.accounts().is_none() && self.map.others(cx.me()).all(has_same) {
            self.store_record(cx, Buckets::first_user(), None);
        }
    }

    pub fn on_record_stored(&mut self, cx: &mut Cx, scope: &Scope, rank: (u64, u64)) {
        if self.changes.storing.get(scope).is_none_or(|storing| storing.record.rank() != rank) {
            return;
        }
        let Some(Storing { record, tell }) = self.changes.storing.remove(scope) else { return };
        let held = record.held();
        self.buckets.apply(record);
        if scope.bucket_type == USERS {
            self.tell_users(cx);
        }
        for (node, id) in tell {
            send_held(cx, node, id, vec![held.clone()]);
        }
        self.on_record_held(cx, cx.me(), scope, rank);
    }

    /// Another node sends records.
    pub fn on_properties(&mut self, cx: &mut Cx, from: NodeId, id: RequestId, properties: peer::Properties) {
        // An undecodable record is not acknowledged.
        let records = properties.records.into_iter().filter_map(|record| PROPERTIES.decode(record).ok());
        let held: Vec<_> = records.filter_map(|record| self.on_record(cx, (from, id), record)).collect();
        if !held.is_empty() {
            send_held(cx, from, id, held);
        }
    }

    /// Stores a record, unless a greater one is held. Returns the held version, if it is durable.
    fn on_record(
        &mut self,
        cx: &mut Cx,
        from: (NodeId, RequestId),
        record: Record,
    ) -> Option<PropertiesHeld> {
        let scope = record.scope.clone();
        if let Some(storing) = self.changes.storing.get_mut(&scope)
            && storing.record.rank() >= record.rank()
        {
            storing.tell.push(from);
            return None;
        }
        if let Some(held) = self.buckets.record(&scope).filter(|held| held.rank() >= record.rank()) {
            return Some(held.held());
        }
        // The sender repeats the record after a later hello. User records need no room: revoking is urgent.
        let has_room = cx.room == Room::Enough || scope.bucket_type == USERS;
        if has_room && !cx.journal.is_full(&cx.bounds, Class::Background, 0, 0) {
            self.store_record(cx, record, Some(from));
        }
        None
    }

    pub fn on_properties_reply(&mut self, cx: &mut Cx, from: NodeId, reply: PropertiesReply) {
        for PropertiesHeld { of, version, lot } in reply.held {
            if let Ok(scope) = Scope::parse_all(of) {
                self.on_record_held(cx, from, &scope, (version, lot));
            }
        }
    }

    /// A node, perhaps this one, has a record on its disk.
    fn on_record_held(&mut self, cx: &mut Cx, node: NodeId, scope: &Scope, rank: (u64, u64)) {
        let ours = self.changes.changes.iter_mut().find(|(_, change)| change.scope == *scope);
        let Some((&id, change)) = ours else { return };
        if rank > change.rank {
            return self.conclude_change(cx, id, Err(PropertiesError::Conflict));
        }
        if rank == change.rank {
            change.missing.remove(&node);
        }
        if change.missing.is_empty() {
            self.conclude_change(cx, id, Ok(()));
        }
    }

    pub fn on_property_change_deadline(&mut self, cx: &mut Cx, id: RequestId) {
        if let Some(change) = self.changes.changes.get(&id) {
            let missing = change.missing.iter().copied().collect();
            self.conclude_change(cx, id, Err(PropertiesError::Unacknowledged { missing }));
        }
    }

    fn conclude_change(&mut self, cx: &mut Cx, id: RequestId, result: Result<(), PropertiesError>) {
        if let Some(change) = self.changes.changes.remove(&id) {
            cx.timers.cancel(change.deadline, Timer::Properties(id));
            cx.reply(change.ticket, Response::SetProperties(result));
        }
    }

    /// Sends all records to a node whose records differ.
    pub fn send_all_records(&self, cx: &mut Cx, node: NodeId) {
        let records: Vec<_> = self.buckets.records().map(|record| PROPERTIES.encode(record)).collect();
        records.chunks(RECORDS).for_each(|records| send_records(cx, node, records.to_vec()));
    }
}

fn send_records(cx: &mut Cx, node: NodeId, records: Vec<Bytes>) {
    let id = cx.next_request();
    cx.send(node, id, TTL, PeerMessage::Properties(peer::Properties { records }));
}

fn send_held(cx: &mut Cx, node: NodeId, id: RequestId, held: Vec<PropertiesHeld>) {
    cx.send(node, id, TTL, PeerMessage::PropertiesReply(PropertiesReply { held }));
}
