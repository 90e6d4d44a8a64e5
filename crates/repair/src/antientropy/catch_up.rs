//! Sends a peer the keys whose writes it has missed during an outage, if no fallback has stored them as hints.
//!
//! Missed writes are spread over all Merkle leaves, so an exchange would list every key to find them. Hints on the coordinator
//! would double its writes, and tombstone GC, recovery and backups would have to wait for them. But the coordinator is an owner
//! and has the data. It therefore records only the keys, in memory, and later offers their current rows to the
//! [sender](crate::sender).
//! It reads them in disk order and as concurrently as an exchange, so it does a subset of the work of a listing.
//!
//! A peer behind a congested link stays alive, and misses writes continuously. A delivery would only displace newer writes, so
//! it waits until the peer keeps up again. It also waits while the peer is low on disk space.
//!
//! No guarantee depends on this. The peer counts as stale until an exchange has completed, so a backlog can be discarded at any
//! time, and is discarded whenever its delivery has a lasting problem.

use std::collections::{BTreeMap, VecDeque};

use gramme_api::{HashedKey, Job};
use gramme_base::TokenBucket;
use gramme_ring::NodeId;
use gramme_shard::{MAX_REPLY_BYTES, ShardContext};
use gramme_step::{Instant, LoadFailed, RESPONSE_TIMEOUT_US, ScanPage, ScanRange, ScanWaiter, StepContext};

use super::missed_keys::MissedKeys;
use super::pause::{NOTICE_INTERVAL_US, Pace, send_notice};
use super::peer::MAX_COMPARISONS;
use crate::sender::{Outcome, Row, Source};

/// The number of missed writes below which an exchange lists so few leaves that pausing it does not pay.
const MIN_WRITES: u64 = 32;
/// The time without a missed write after which a slow peer is assumed to keep up, in microseconds.
const QUIET_US: u64 = 2_000_000;
/// The number of keys in one read.
const PAGE_KEYS: usize = 32;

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
    number: u64,
    /// The keys that were taken from the backlog and wait for a read.
    unread: VecDeque<HashedKey>,
    /// The keys of the reads in flight, by ID.
    reads: BTreeMap<u64, Vec<HashedKey>>,
    unsent: VecDeque<Row>,
    /// The number of rows that the sender has taken, and that have no outcome.
    in_flight: usize,
    pace: Pace,
    /// The time at which the delivery began to wait or the peer last stored a row.
    progress_at: Instant,
    next_tick_at: Instant,
}

impl CatchUp {
    /// Records that `peer` may have missed a write to a key that this node stores.
    pub(super) fn record(&mut self, local: &mut ShardContext<'_>, peer: NodeId, hashed_key: &HashedKey) {
        let backlog = self.backlogs.entry(peer).or_default();
        if !local.cluster.link(peer).is_alive() {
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
        cx: &mut StepContext,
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
                let source = Source::MissedKey { delivery: delivery.number };
                delivery.unsent.push_back(Row { source, hashed_key, stored, read_at: cx.now.monotonic });
            }
        }
        cx.wake_sender(peer);
    }

    /// Returns the next row for the sender to `peer`.
    pub(super) fn next_row(&mut self, local: &mut ShardContext<'_>, peer: NodeId) -> Option<Row> {
        let delivery = self.delivery_to(peer)?;
        while let Some(row) = delivery.unsent.pop_front() {
            // The layout may have changed since the write.
            let hashed_key = local.cluster.map.hash_key(row.hashed_key.key);
            let is_shared = local.store.owns(hashed_key.partition)
                && local.cluster.map.layout().is_any_owner(hashed_key.partition, peer);
            if is_shared && !local.collect_if_dead(peer, &hashed_key, &row.stored) {
                delivery.in_flight += 1;
                return Some(Row { hashed_key, ..row });
            }
        }
        None
    }

    /// Returns `true` if the sender to `peer` has taken all rows that were read, and there are more keys to read.
    pub(super) fn needs_page(&mut self, peer: NodeId) -> bool {
        self.delivery_to(peer).is_some_and(|delivery| delivery.needs_page())
    }

    /// Handles the outcome of a row of the delivery `number`, which may have ended.
    pub(super) fn on_outcome(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
        number: u64,
        hashed_key: &HashedKey,
        outcome: &Outcome,
    ) {
        if let Some(delivery) = self.delivery_to(peer).filter(|delivery| delivery.number == number) {
            delivery.in_flight -= 1;
        }
        match outcome {
            Outcome::Stored(_) => {
                local.cx.stats.catch_up_keys_delivered += 1;
                if let Some(delivery) = self.delivery_to(peer) {
                    delivery.progress_at = local.cx.now.monotonic;
                    delivery.pace.advance(local, hashed_key.hash, peer);
                }
            }
            Outcome::Rejected | Outcome::Skipped => {}
            Outcome::NoSpace => self.discard(peer),
            Outcome::Failed => {
                if let Some(backlog) = self.backlogs.get_mut(&peer) {
                    backlog.suspend();
                    backlog.keys.insert(hashed_key);
                }
            }
        }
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
            let Delivery { unread, reads, unsent, .. } = *delivery;
            let unsent = unsent.into_iter().map(|row| row.hashed_key);
            for hashed_key in unsent.chain(reads.into_values().flatten()).chain(unread) {
                self.keys.insert(&hashed_key);
            }
        }
    }

    /// Starts or continues the delivery if the peer has returned. Returns `false` if the backlog is no longer needed.
    fn drive(&mut self, local: &mut ShardContext<'_>, peer: NodeId) -> bool {
        let now = local.cx.now.monotonic;
        if !local.cluster.link(peer).is_alive() {
            self.suspend();
            return local.cluster.map.layout().is_member(peer);
        }
        let keeps_up = now.since(self.last_missed_at) >= QUIET_US && !local.cluster.link(peer).is_slow();
        let is_due = match self.stage {
            Stage::Slow | Stage::Congested => keeps_up,
            Stage::Outage => true,
            Stage::Delivering(_) => false,
        };
        if is_due && self.writes >= MIN_WRITES && !local.cluster.link(peer).is_low_on_space() {
            self.stage = Stage::Delivering(Box::new(Delivery {
                number: local.cx.next_id(),
                pace: Pace::new(local.cx),
                ..Delivery::default()
            }));
        }
        let Stage::Delivering(delivery) = &mut self.stage else { return true };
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
            if delivery.has_work() && !delivery.pace.is_behind(now) {
                send_notice(local.cx, peer, peer);
            }
        }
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
        !self.reads.is_empty() || !self.unsent.is_empty() || self.in_flight > 0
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
}
