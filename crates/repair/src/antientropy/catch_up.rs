//! Sends a peer the keys whose writes it has missed during an outage, if no fallback has stored them as hints.
//!
//! Missed writes are spread over all Merkle leaves, so an exchange would list every key to find them. Hints on the coordinator
//! would double its writes, and tombstone GC, recovery and backups would have to wait for them. But the coordinator is an owner
//! and has the data. It therefore records only the keys, in memory, and later sends their current rows as ordinary repairs.
//!
//! No guarantee depends on this. The peer counts as stale until an exchange has completed, so a backlog can be discarded at any
//! time, and is discarded whenever its delivery has a lasting problem.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use gramme_api::HashedKey;
use gramme_base::TokenBucket;
use gramme_cluster::ClusterState;
use gramme_gossip::MemberState;
use gramme_object::{Key, Object};
use gramme_quorum::ReplicaError;
use gramme_ring::NodeId;
use gramme_shard::ShardContext;
use gramme_step::{Instant, LoadFailed, RequestId, ScanPage, ScanRange, ScanWaiter, StepContext};

use super::leaf::{RESPONSE_TIMEOUT_US, send_repair};
use super::missed_keys::MissedKeys;
use super::pause::{NOTICE_INTERVAL_US, send_notice};

/// The number of missed writes below which an exchange lists so few leaves that pausing it does not pay.
const MIN_WRITES: u64 = 32;
/// The number of keys that are read at a time.
const PAGE_KEYS: usize = 64;
/// The limits for the repairs in flight to one peer. The last row can exceed the size.
const MAX_WINDOW_ROWS: usize = 512;
const MAX_WINDOW_BYTES: usize = 2 << 20;
/// The number of rows by which a reduced window grows with each tick.
const WINDOW_STEP_ROWS: usize = 32;

/// The missed writes of all peers in one shard.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    backlogs: BTreeMap<NodeId, Backlog>,
}

#[derive(Debug, Default)]
struct Backlog {
    keys: MissedKeys,
    writes: u64,
    stage: Stage,
}

#[derive(Debug, Default)]
enum Stage {
    /// The peer seems to be alive. If it is only slow, it probably has the writes, and repeating them would add to its load.
    #[default]
    Undetected,
    /// The peer has been unreachable.
    Outage,
    Delivering(Box<Delivery>),
}

#[derive(Debug, Default)]
struct Delivery {
    /// The keys that were taken from the backlog and whose rows have not arrived.
    unread: VecDeque<Key>,
    /// The ID of the read of the first page of `unread`, while it is in flight.
    read: Option<u64>,
    unsent: VecDeque<Row>,
    in_flight: BTreeMap<RequestId, Row>,
    in_flight_bytes: usize,
    window_rows: usize,
    /// The time at which the last read started or the peer last stored a row.
    progress_at: Instant,
    next_tick_at: Instant,
}

#[derive(Debug)]
struct Row {
    key: Key,
    stored: Bytes,
    read_at: Instant,
}

impl CatchUp {
    /// Records that `peer` may have missed a write to a key that this node stores.
    pub(super) fn record(&mut self, local: &mut ShardContext<'_>, peer: NodeId, hashed_key: &HashedKey) {
        let backlog = self.backlogs.entry(peer).or_default();
        if !is_alive(local.cluster, peer) {
            backlog.suspend(local.cluster);
        }
        // A delivery to an overloaded peer would otherwise never end.
        if matches!(backlog.stage, Stage::Delivering(_)) {
            return;
        }
        backlog.writes += 1;
        local.cx.stats.catch_up_writes_over_limit += u64::from(!backlog.keys.insert(hashed_key));
        self.limit_memory(local.cx);
    }

    /// Keeps the backlogs within half of the object cache's memory, and reports how much of it they use.
    fn limit_memory(&mut self, cx: &mut StepContext) {
        while self.bytes() > cx.cache_memory_bytes() / 2
            && let Some(largest) = self.backlogs.values_mut().max_by_key(|backlog| backlog.keys.bytes())
        {
            largest.keys.give_up_last_slice();
        }
        cx.stats.catch_up_memory_bytes = self.bytes();
    }

    fn bytes(&self) -> u64 {
        self.backlogs.values().map(|backlog| backlog.keys.bytes()).sum()
    }

    pub(super) fn on_peer_down(&mut self, cluster: &ClusterState, peer: NodeId) {
        if let Some(backlog) = self.backlogs.get_mut(&peer) {
            backlog.suspend(cluster);
        }
    }

    /// Leaves the remaining keys of `peer` to the exchanges.
    pub(super) fn discard(&mut self, peer: NodeId) {
        self.backlogs.remove(&peer);
    }

    /// Starts, continues and ends the deliveries.
    pub(super) fn drive(&mut self, local: &mut ShardContext<'_>, token_bucket: &TokenBucket) {
        self.backlogs.retain(|peer, backlog| backlog.drive(local, *peer, token_bucket));
        self.limit_memory(local.cx);
    }

    /// Queues the rows of the read `number` for sending.
    pub(super) fn on_page(
        &mut self,
        now: Instant,
        peer: NodeId,
        number: u64,
        result: Result<ScanPage, LoadFailed>,
    ) {
        let Some(delivery) = self.delivery_to(peer).filter(|delivery| delivery.read == Some(number)) else {
            return;
        };
        let Ok(page) = result else { return self.discard(peer) };
        delivery.read = None;
        let last = page.next.and_then(|last| delivery.unread.iter().position(|key| *key == last.key));
        let count = last.map_or(PAGE_KEYS.min(delivery.unread.len()), |last| last + 1);
        delivery.unread.drain(..count);
        for (hashed_key, stored) in page.rows {
            if Object::decode(&stored).is_ok_and(|object| !object.versions().is_empty()) {
                delivery.unsent.push_back(Row { key: hashed_key.key, stored, read_at: now });
            }
        }
    }

    /// Handles the end of the request `id`. Returns `false` if it is not a repair of a delivery.
    pub(super) fn on_outcome(
        &mut self,
        cx: &mut StepContext,
        peer: NodeId,
        id: RequestId,
        failure: Option<ReplicaError>,
    ) -> bool {
        let Some(delivery) = self.delivery_to(peer) else { return false };
        let Some(row) = delivery.in_flight.remove(&id) else { return false };
        delivery.in_flight_bytes -= row.stored.len();
        match failure {
            None | Some(ReplicaError::Unverified) => {
                cx.stats.catch_up_keys_delivered += 1;
                delivery.progress_at = cx.now.monotonic;
            }
            // These errors may affect only this key.
            Some(ReplicaError::Rejected | ReplicaError::TooLarge | ReplicaError::Disk) => {}
            Some(ReplicaError::Overloaded | ReplicaError::Down | ReplicaError::StaleEpoch) => {
                delivery.window_rows = delivery.window_rows.min(delivery.in_flight.len());
                delivery.unsent.push_front(row);
            }
            // For example, the peer's disk is full, or it is recovering and fetches the rows itself.
            Some(_) => self.discard(peer),
        }
        true
    }

    fn delivery_to(&mut self, peer: NodeId) -> Option<&mut Delivery> {
        match &mut self.backlogs.get_mut(&peer)?.stage {
            Stage::Delivering(delivery) => Some(delivery.as_mut()),
            Stage::Undetected | Stage::Outage => None,
        }
    }

    pub(super) fn is_delivering(&self) -> bool {
        self.backlogs.values().any(|backlog| matches!(backlog.stage, Stage::Delivering(_)))
    }

    /// Returns the time of the next tick, or of the next read that waits for the rate limit.
    pub(super) fn next_timer(&self, token_bucket: &TokenBucket) -> Option<Instant> {
        let due = self.backlogs.values().filter_map(|backlog| match &backlog.stage {
            Stage::Delivering(delivery) if delivery.needs_page() => {
                Some(delivery.next_tick_at.min(Instant(token_bucket.ready_at())))
            }
            Stage::Delivering(delivery) => Some(delivery.next_tick_at),
            Stage::Undetected | Stage::Outage => None,
        });
        due.min()
    }
}

impl Backlog {
    /// Records that the peer is unreachable, and takes back the keys of an unfinished delivery.
    fn suspend(&mut self, cluster: &ClusterState) {
        if let Stage::Delivering(delivery) = std::mem::replace(&mut self.stage, Stage::Outage) {
            let Delivery { unread, unsent, in_flight, .. } = *delivery;
            for key in in_flight.into_values().chain(unsent).map(|row| row.key).chain(unread) {
                self.keys.insert(&cluster.map.hash_key(key));
            }
        }
    }

    /// Starts or continues the delivery if the peer has returned. Returns `false` if the backlog is no longer needed.
    fn drive(&mut self, local: &mut ShardContext<'_>, peer: NodeId, token_bucket: &TokenBucket) -> bool {
        let now = local.cx.now.monotonic;
        if !is_alive(local.cluster, peer) {
            self.suspend(local.cluster);
            return local.cluster.map.layout().is_member(peer);
        }
        if matches!(self.stage, Stage::Outage) && self.writes >= MIN_WRITES {
            self.stage =
                Stage::Delivering(Box::new(Delivery { window_rows: MAX_WINDOW_ROWS, ..Delivery::default() }));
        }
        let Stage::Delivering(delivery) = &mut self.stage else { return true };
        if delivery.is_waiting() && now.since(delivery.progress_at) >= RESPONSE_TIMEOUT_US {
            return false;
        }
        while delivery.read.is_none()
            && delivery.unread.len() < PAGE_KEYS
            && let Some(keys) = self.keys.take_first_slice()
        {
            delivery.unread.extend(keys);
        }
        if delivery.next_tick_at <= now {
            delivery.next_tick_at = now + NOTICE_INTERVAL_US;
            delivery.window_rows = MAX_WINDOW_ROWS.min(delivery.window_rows + WINDOW_STEP_ROWS);
            // Exchanges do not wait for the last replies, which may be lost.
            if !delivery.unread.is_empty() || !delivery.unsent.is_empty() {
                send_notice(local.cx, peer, peer);
            }
        }
        delivery.send_rows(local, peer);
        if delivery.needs_page() && token_bucket.has_tokens() {
            delivery.read_page(local, peer);
        }
        debug_assert!(self.keys.is_empty() || !delivery.unread.is_empty(), "the delivery would end early");
        delivery.is_waiting() || !delivery.unread.is_empty()
    }
}

impl Delivery {
    /// Returns `true` if the delivery is waiting for the disk or the peer.
    fn is_waiting(&self) -> bool {
        self.read.is_some() || !self.unsent.is_empty() || !self.in_flight.is_empty()
    }

    fn needs_page(&self) -> bool {
        self.read.is_none() && self.unsent.is_empty() && !self.unread.is_empty()
    }

    fn read_page(&mut self, local: &mut ShardContext<'_>, peer: NodeId) {
        let number = local.cx.next_id();
        self.read = Some(number);
        self.progress_at = local.cx.now.monotonic;
        let keys =
            self.unread.iter().take(PAGE_KEYS).map(|key| local.cluster.map.hash_key(key.clone())).collect();
        local.store.scan(local.cx, ScanRange::Keys(keys), None, ScanWaiter::CatchUp(number, peer));
    }

    fn send_rows(&mut self, local: &mut ShardContext<'_>, peer: NodeId) {
        while self.in_flight.len() < self.window_rows
            && self.in_flight_bytes < MAX_WINDOW_BYTES
            && let Some(row) = self.unsent.pop_front()
        {
            // Tombstone GC does not wait for this copy, so it must not get older than one in an exchange.
            if local.cx.now.monotonic.since(row.read_at) >= RESPONSE_TIMEOUT_US {
                continue;
            }
            // The layout may have changed since the write.
            let hashed_key = local.cluster.map.hash_key(row.key.clone());
            let is_shared = local.store.owns(hashed_key.partition)
                && local.cluster.map.layout().is_any_owner(hashed_key.partition, peer);
            if is_shared && !local.collect_if_dead(peer, &hashed_key, &row.stored) {
                let id = send_repair(local, peer, &hashed_key, row.stored.clone());
                local.cx.stats.catch_up_sent_bytes += row.stored.len() as u64;
                self.in_flight_bytes += row.stored.len();
                self.in_flight.insert(id, row);
            }
        }
    }
}

fn is_alive(cluster: &ClusterState, peer: NodeId) -> bool {
    cluster.peers.state(peer) == MemberState::Alive
}
