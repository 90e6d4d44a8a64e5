//! Sends a peer the keys whose writes it has missed during an outage, if no fallback has stored them as hints.
//!
//! Missed writes are spread over all Merkle leaves, so an exchange would list every key to find them. Hints on the coordinator
//! would double its writes, and tombstone GC, recovery and backups would have to wait for them. But the coordinator is an owner
//! and has the data. It therefore records only the keys, in memory, and later sends their current rows as ordinary repairs.
//! It reads them in disk order and as concurrently as an exchange, so it does a subset of the work of a listing.
//!
//! Rows that queue at the peer or on the link delay the requests of clients. As in LEDBAT (RFC 6817), the number of rows in flight
//! therefore grows only while they are stored almost as fast as the fastest one was.
//!
//! A peer behind a congested link stays alive, and misses writes continuously. A delivery would only displace newer writes, so
//! it waits until the peer keeps up again.
//!
//! No guarantee depends on this. The peer counts as stale until an exchange has completed, so a backlog can be discarded at any
//! time, and is discarded whenever its delivery has a lasting problem.

use std::collections::{BTreeMap, VecDeque};

use gramme_api::{HashedKey, Job};
use gramme_base::TokenBucket;
use gramme_cluster::ClusterState;
use gramme_gossip::MemberState;
use gramme_object::{OutgoingObject, StoredObject};
use gramme_quorum::ReplicaError;
use gramme_ring::NodeId;
use gramme_shard::{MAX_REPLY_BYTES, ShardContext};
use gramme_step::{Instant, LoadFailed, RequestId, ScanPage, ScanRange, ScanWaiter, StepContext};
use gramme_vclock::Dot;

use super::leaf::{RESPONSE_TIMEOUT_US, send_repair};
use super::missed_keys::MissedKeys;
use super::pause::{NOTICE_INTERVAL_US, Pace, send_notice};
use super::peer::MAX_COMPARISONS;

/// The number of missed writes below which an exchange lists so few leaves that pausing it does not pay.
const MIN_WRITES: u64 = 32;
/// The time without a missed write after which a slow peer is assumed to keep up, in microseconds.
const QUIET_US: u64 = 2_000_000;
/// The number of keys in one read.
const PAGE_KEYS: usize = 32;
/// The limits for the repairs in flight to one peer. The last row can exceed the size.
const MAX_WINDOW_ROWS: usize = 512;
const MAX_WINDOW_BYTES: usize = 2 << 20;
/// The initial window. Only rejected or lost rows reduce it further, because the peer's syncs vary by more than the target delay.
const BASE_WINDOW_ROWS: usize = 64;
/// The initial window for a peer that is so far away that its target delay exceeds this variation.
const FAR_BASE_WINDOW_ROWS: usize = 16;
/// The network's round trip from which that applies, in microseconds.
const FAR_ROUND_TRIP_US: u64 = 40_000;
/// The time for which a row may queue, or an eighth of the fastest reply if that is longer, in microseconds.
const TARGET_DELAY_US: u64 = 2_000;
/// The time after which an unanswered row may count as lost, in microseconds.
const RESEND_AFTER_US: u64 = 1_000_000;

/// The missed writes of all peers in one shard.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    backlogs: BTreeMap<NodeId, Backlog>,
}

#[derive(Debug, Default)]
struct Backlog {
    keys: MissedKeys,
    writes: u64,
    last_missed_at: Instant,
    stage: Stage,
}

#[derive(Debug, Default)]
enum Stage {
    /// The peer seems to be alive. The delivery starts when it keeps up.
    #[default]
    Slow,
    /// The peer has been unreachable. The delivery starts when it returns.
    Outage,
    /// A delivery has stalled while the peer missed more writes. The next one starts when it keeps up, even after an outage.
    Congested,
    Delivering(Box<Delivery>),
}

#[derive(Debug, Default)]
struct Delivery {
    /// The keys that were taken from the backlog and wait for a read.
    unread: VecDeque<HashedKey>,
    /// The keys of the reads in flight, by ID.
    reads: BTreeMap<u64, Vec<HashedKey>>,
    unsent: VecDeque<Row>,
    in_flight: BTreeMap<RequestId, SentRow>,
    in_flight_bytes: usize,
    window_rows: usize,
    /// The shortest time in which the peer has stored a row, in microseconds.
    fastest_reply_us: Option<u64>,
    /// The network's round trip, in microseconds.
    round_trip_us: u64,
    /// The newest request whose row the peer has stored or rejected.
    newest_answered: Option<RequestId>,
    /// The time without progress after which a probe is sent, in microseconds.
    probe_after_us: u64,
    pace: Pace,
    /// The time at which the delivery began to wait or the peer last stored a row.
    progress_at: Instant,
    next_tick_at: Instant,
}

#[derive(Clone, Debug)]
struct Row {
    hashed_key: HashedKey,
    stored: StoredObject,
    /// The form in which the row is sent. The window counts `stored`, because the peer may lack all of it.
    outgoing: OutgoingObject,
    read_at: Instant,
}

#[derive(Debug)]
struct SentRow {
    row: Row,
    sent_at: Instant,
}

impl CatchUp {
    /// Records that `peer` may have missed a write to a key that this node stores.
    pub(super) fn record(&mut self, local: &mut ShardContext<'_>, peer: NodeId, hashed_key: &HashedKey) {
        let backlog = self.backlogs.entry(peer).or_default();
        if !is_alive(local.cluster, peer) {
            backlog.suspend();
        }
        backlog.writes += 1;
        backlog.last_missed_at = local.cx.now.monotonic;
        local.cx.stats.catch_up_writes_over_limit += u64::from(!backlog.keys.insert(hashed_key));
        self.limit_memory(local);
    }

    /// Keeps the backlogs within half of the object cache's memory, and reports how much of it they use.
    fn limit_memory(&mut self, local: &mut ShardContext<'_>) {
        while self.bytes() > local.cx.cache_memory_bytes() / 2
            && let Some(largest) = self.backlogs.values_mut().max_by_key(|backlog| backlog.keys.bytes())
        {
            largest.keys.give_up_last_slice();
        }
        local.store.missed_keys_bytes = self.bytes();
        local.cx.stats.catch_up_memory_bytes = self.bytes();
    }

    fn bytes(&self) -> u64 {
        self.backlogs.values().map(|backlog| backlog.keys.bytes()).sum()
    }

    pub(super) fn on_peer_down(&mut self, peer: NodeId) {
        if let Some(backlog) = self.backlogs.get_mut(&peer) {
            backlog.suspend();
        }
    }

    /// Discards the keys of `peer` unless their delivery is due or keeps pace, or the exchange started long before their
    /// writes. It may also have skipped the partitions of a peer that has just restarted.
    pub(super) fn on_exchange_completed(&mut self, peer: NodeId, started_at: Instant, now: Instant) {
        let is_needed = self.backlogs.get(&peer).is_some_and(|backlog| match &backlog.stage {
            Stage::Slow | Stage::Congested => backlog.last_missed_at >= started_at + RESPONSE_TIMEOUT_US,
            Stage::Outage => backlog.writes >= MIN_WRITES,
            Stage::Delivering(delivery) => !delivery.pace.is_behind(now),
        });
        if !is_needed {
            self.discard(peer);
        }
    }

    /// Leaves the remaining keys of `peer` to the exchanges.
    fn discard(&mut self, peer: NodeId) {
        self.backlogs.remove(&peer);
    }

    /// Starts, continues and ends the deliveries.
    pub(super) fn drive(&mut self, local: &mut ShardContext<'_>) {
        self.backlogs.retain(|peer, backlog| backlog.drive(local, *peer));
        self.limit_memory(local);
    }

    /// Queues the rows of the read `number` for sending.
    pub(super) fn on_page(
        &mut self,
        cx: &StepContext,
        peer: NodeId,
        number: u64,
        result: Result<ScanPage, LoadFailed>,
    ) {
        let Some(delivery) = self.delivery_to(peer) else { return };
        let Some(keys) = delivery.reads.remove(&number) else { return };
        let Ok(page) = result else { return self.discard(peer) };
        if let Some(last) = page.next {
            for hashed_key in keys.into_iter().rev().take_while(|hashed_key| *hashed_key != last) {
                delivery.unread.push_front(hashed_key);
            }
        }
        for (hashed_key, stored) in page.rows {
            if stored.decode().is_ok_and(|object| !object.versions().is_empty()) {
                let outgoing = OutgoingObject::from_row(&stored, cx.limits.small_layer_bytes());
                delivery.unsent.push_back(Row { hashed_key, stored, outgoing, read_at: cx.now.monotonic });
            }
        }
    }

    /// Handles the end of the request `id`. Returns `false` if it is not a repair of a delivery.
    pub(super) fn on_outcome(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
        id: RequestId,
        failure: Option<ReplicaError>,
        missing_layers: &[Dot],
    ) -> bool {
        let Some(delivery) = self.delivery_to(peer) else { return false };
        let Some(SentRow { row, sent_at }) = delivery.in_flight.remove(&id) else { return false };
        delivery.in_flight_bytes -= row.stored.len();
        if let Some(outgoing) = row.outgoing.with_layers(missing_layers) {
            delivery.unsent.push_front(Row { outgoing, ..row });
            return true;
        }
        match failure {
            // The peer stored the row, whether or not its replica is quorum-eligible.
            None | Some(ReplicaError::Recovering | ReplicaError::Unverified) => {
                let now = local.cx.now.monotonic;
                local.cx.stats.catch_up_keys_delivered += 1;
                delivery.progress_at = now;
                delivery.newest_answered = delivery.newest_answered.max(Some(id));
                // The next silence needs a probe before it ends the delivery.
                delivery.probe_after_us = delivery.probe_after_us.min(RESPONSE_TIMEOUT_US / 2);
                delivery.pace.advance(local, row.hashed_key.hash, delivery.round_trip_us);
                delivery.adapt_window(now.since(sent_at));
            }
            // These errors may affect only this key or its partition.
            Some(
                ReplicaError::Rejected | ReplicaError::TooLarge | ReplicaError::Disk | ReplicaError::NotOwner,
            ) => delivery.newest_answered = delivery.newest_answered.max(Some(id)),
            Some(ReplicaError::Overloaded | ReplicaError::Down | ReplicaError::StaleEpoch) => {
                delivery.retry(row);
            }
            // For example, the peer's disk is full.
            Some(_) => self.discard(peer),
        }
        true
    }

    fn delivery_to(&mut self, peer: NodeId) -> Option<&mut Delivery> {
        match &mut self.backlogs.get_mut(&peer)?.stage {
            Stage::Delivering(delivery) => Some(delivery.as_mut()),
            Stage::Slow | Stage::Outage | Stage::Congested => None,
        }
    }

    pub(super) fn is_delivering(&self) -> bool {
        self.backlogs.values().any(|backlog| matches!(backlog.stage, Stage::Delivering(_)))
    }

    /// Returns the time of the next tick, or of the next read that waits for the rate limit.
    pub(super) fn next_timer(&self, balance: &TokenBucket) -> Option<Instant> {
        let due = self.backlogs.values().filter_map(|backlog| match &backlog.stage {
            Stage::Delivering(delivery) if delivery.needs_page() && delivery.reads.is_empty() => {
                Some(delivery.next_tick_at.min(Instant(balance.ready_at())))
            }
            Stage::Delivering(delivery) => Some(delivery.next_tick_at),
            Stage::Slow | Stage::Outage | Stage::Congested => None,
        });
        due.min()
    }
}

impl Backlog {
    /// Records that the peer is unreachable.
    fn suspend(&mut self) {
        if !matches!(self.stage, Stage::Congested) {
            self.wait_in(Stage::Outage);
        }
    }

    /// Changes the stage, and takes back the keys of an unfinished delivery.
    fn wait_in(&mut self, stage: Stage) {
        if let Stage::Delivering(delivery) = std::mem::replace(&mut self.stage, stage) {
            let Delivery { unread, reads, unsent, in_flight, .. } = *delivery;
            let rows = in_flight.into_values().map(|sent| sent.row).chain(unsent);
            for hashed_key in
                rows.map(|row| row.hashed_key).chain(reads.into_values().flatten()).chain(unread)
            {
                self.keys.insert(&hashed_key);
            }
        }
    }

    /// Starts or continues the delivery if the peer has returned. Returns `false` if the backlog is no longer needed.
    fn drive(&mut self, local: &mut ShardContext<'_>, peer: NodeId) -> bool {
        let now = local.cx.now.monotonic;
        if !is_alive(local.cluster, peer) {
            self.suspend();
            return local.cluster.map.layout().is_member(peer);
        }
        let keeps_up = now.since(self.last_missed_at) >= QUIET_US && !local.cluster.peers.is_degraded(peer);
        let is_due = match self.stage {
            Stage::Slow | Stage::Congested => keeps_up,
            Stage::Outage => true,
            Stage::Delivering(_) => false,
        };
        let round_trip_us = local.cluster.clock.round_trip_us(peer);
        let base_rows = base_window_rows(round_trip_us);
        if is_due && self.writes >= MIN_WRITES {
            self.stage = Stage::Delivering(Box::new(Delivery {
                window_rows: base_rows,
                probe_after_us: RESEND_AFTER_US,
                pace: Pace::new(local.cx),
                ..Delivery::default()
            }));
        }
        let Stage::Delivering(delivery) = &mut self.stage else { return true };
        delivery.round_trip_us = round_trip_us;
        let is_stalled = delivery.is_waiting() && now.since(delivery.progress_at) >= RESPONSE_TIMEOUT_US;
        if !keeps_up && (is_stalled || delivery.pace.is_behind(now)) {
            self.wait_in(Stage::Congested);
            return true;
        }
        if is_stalled {
            return false;
        }
        // Some keys must remain after the reads below have started.
        while delivery.unread.len() <= MAX_COMPARISONS * PAGE_KEYS
            && let Some(keys) = self.keys.take_first_slice(local.cluster)
        {
            delivery.unread.extend(keys);
        }
        if delivery.next_tick_at <= now {
            delivery.next_tick_at = now + NOTICE_INTERVAL_US;
            delivery.retry_unanswered(local, peer);
            if delivery.window_rows < base_rows {
                delivery.window_rows = base_rows.min(delivery.window_rows + base_rows / 2);
            }
            if delivery.has_work() && !delivery.pace.is_behind(now) {
                send_notice(local.cx, peer, peer);
            }
        }
        delivery.send_rows(local, peer);
        let balance = local.cx.balance(Job::AntiEntropy);
        // As in an exchange, each read in flight reserves the tokens for a full page.
        while delivery.needs_page()
            && balance.has_tokens()
            && balance.available() >= (delivery.reads.len() * MAX_REPLY_BYTES) as u64
        {
            delivery.read_page(local, peer);
        }
        debug_assert!(self.keys.is_empty() || !delivery.unread.is_empty(), "the delivery would end early");
        delivery.has_work()
    }
}

impl Delivery {
    /// Returns `true` if the delivery is waiting for the disk or the peer.
    fn is_waiting(&self) -> bool {
        !self.reads.is_empty() || !self.unsent.is_empty() || !self.in_flight.is_empty()
    }

    fn has_work(&self) -> bool {
        self.is_waiting() || !self.unread.is_empty()
    }

    fn needs_page(&self) -> bool {
        self.reads.len() < MAX_COMPARISONS && self.unsent.is_empty() && !self.unread.is_empty()
    }

    fn read_page(&mut self, local: &mut ShardContext<'_>, peer: NodeId) {
        let number = local.cx.next_id();
        if !self.is_waiting() {
            self.progress_at = local.cx.now.monotonic;
        }
        let count = PAGE_KEYS.min(self.unread.len());
        let keys: Vec<_> = self.unread.drain(..count).collect();
        self.reads.insert(number, keys.clone());
        local.store.scan(local.cx, ScanRange::Keys(keys), None, ScanWaiter::CatchUp(number, peer));
    }

    /// Changes the window by one row, after the peer has stored a row in `elapsed_us`.
    fn adapt_window(&mut self, elapsed_us: u64) {
        let fastest_us = self.fastest_reply_us.unwrap_or(elapsed_us).min(elapsed_us);
        self.fastest_reply_us = Some(fastest_us);
        let base_rows = base_window_rows(self.round_trip_us);
        if elapsed_us - fastest_us > TARGET_DELAY_US.max(fastest_us / 8) {
            self.window_rows -= usize::from(self.window_rows > base_rows);
        } else if self.window_rows >= base_rows && self.in_flight.len() >= self.window_rows / 2 {
            // A window that is not used says nothing about the peer, and would allow a burst later.
            self.window_rows = MAX_WINDOW_ROWS.min(self.window_rows + 1);
        }
    }

    /// Queues a row that is no longer in flight again, and reduces the window.
    fn retry(&mut self, row: Row) {
        self.window_rows = self.window_rows.min(self.in_flight.len());
        self.unsent.push_front(row);
    }

    /// Retries the rows whose replies were lost.
    ///
    /// The two ends of a connection notice the end of a network partition at different times. Until the peer does, it
    /// cannot reply, so the whole first window often stays unanswered. Silence may also mean a narrow link, so a row counts as
    /// lost only if a later one was answered, and only one is repeated as a probe, as in QUIC (RFC 9002, section 6).
    fn retry_unanswered(&mut self, local: &mut ShardContext<'_>, peer: NodeId) {
        let now = local.cx.now.monotonic;
        while let Some(oldest) = self.in_flight.first_entry()
            && Some(*oldest.key()) < self.newest_answered
            && now.since(oldest.get().sent_at) >= RESEND_AFTER_US
        {
            let row = oldest.remove().row;
            self.in_flight_bytes -= row.stored.len();
            self.retry(row);
        }
        if now.since(self.progress_at) >= self.probe_after_us
            && let Some(smallest) = self.in_flight.values().min_by_key(|sent| sent.row.stored.len())
        {
            self.probe_after_us *= 2;
            self.send_row(local, peer, smallest.row.clone());
        }
    }

    fn send_rows(&mut self, local: &mut ShardContext<'_>, peer: NodeId) {
        while self.in_flight.len() < self.window_rows
            && self.in_flight_bytes < MAX_WINDOW_BYTES
            && let Some(row) = self.unsent.pop_front()
        {
            self.send_row(local, peer, row);
        }
    }

    fn send_row(&mut self, local: &mut ShardContext<'_>, peer: NodeId, row: Row) {
        // Tombstone GC does not wait for this copy, so it must not get older than one in an exchange.
        if local.cx.now.monotonic.since(row.read_at) >= RESPONSE_TIMEOUT_US {
            return;
        }
        // The layout may have changed since the write.
        let hashed_key = local.cluster.map.hash_key(row.hashed_key.key.clone());
        let is_shared = local.store.owns(hashed_key.partition)
            && local.cluster.map.layout().is_any_owner(hashed_key.partition, peer);
        if is_shared && !local.collect_if_dead(peer, &hashed_key, &row.stored) {
            let id = send_repair(local, peer, &hashed_key, row.outgoing.to_message());
            local.cx.stats.catch_up_sent_bytes += row.outgoing.size() as u64;
            self.in_flight_bytes += row.stored.len();
            self.in_flight.insert(id, SentRow { row, sent_at: local.cx.now.monotonic });
        }
    }
}

const fn base_window_rows(round_trip_us: u64) -> usize {
    if round_trip_us >= FAR_ROUND_TRIP_US { FAR_BASE_WINDOW_ROWS } else { BASE_WINDOW_ROWS }
}

fn is_alive(cluster: &ClusterState, peer: NodeId) -> bool {
    cluster.peers.state(peer) == MemberState::Alive
}
