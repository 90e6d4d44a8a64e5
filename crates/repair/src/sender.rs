//! Sends the rows of all background work to a peer: hints, missed keys and the repairs of exchanges.
//!
//! Rows that queue at the peer or on the link delay the requests of clients. Each peer therefore has one *window* of bytes in
//! flight. As in LEDBAT (RFC 6817), it grows only while rows are stored almost as fast as the fastest one was. The sender takes a
//! row from one of its *sources* whenever the window has room, and gives that source one [`Outcome`] for it.
//!
//! A collection is first sent without its large layers, and then again with those that the peer lacks. A row is repeated for a
//! few seconds if the peer is overloaded. It is never repeated because of a timeout: `step/src/transit.rs` proves when it is lost,
//! and keeps out the versions that another mechanism is sending.

use std::collections::{BTreeMap, VecDeque};

use gramme_api::HashedKey;
use gramme_object::{MessageObject, OutgoingObject, StoredObject};
use gramme_quorum::{ReplicaError, ReplicaPosition};
use gramme_ring::NodeId;
use gramme_shard::{ShardContext, request_header};
use gramme_step::{Carrier, Copies, Instant, RESPONSE_TIMEOUT_US, RequestId, StepContext, Timer};
use gramme_vclock::Dot;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Hint, HintReply, Repair, ReplicaStatus, ReplyHeader, WriteReply};

use crate::{AntiEntropy, HintedHandoff};

/// The size that a smaller row counts as, because the peer must look it up and write it.
const MIN_ROW_BYTES: usize = 4 << 10;
/// The largest window. The last row in flight can exceed it.
const MAX_WINDOW_BYTES: usize = 2 << 20;
/// The initial window. Only rejected or lost rows reduce it further, because the peer's syncs vary by more than the target delay.
const BASE_WINDOW_BYTES: usize = 256 << 10;
/// The initial window for a peer that is so far away that its target delay exceeds this variation.
const FAR_BASE_WINDOW_BYTES: usize = 64 << 10;
/// The time for which a small row may queue, or an eighth of the fastest reply if that is longer, in microseconds.
const TARGET_DELAY_US: u64 = 2_000;
/// The interval at which a reduced window regains half of the initial one, in microseconds.
const RECOVERY_INTERVAL_US: u64 = 500_000;

/// The work for which a row is sent, with the ID that this work has given it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Hint { target: NodeId, delivery: u64 },
    MissedKey { delivery: u64 },
    Exchange { comparison: u64 },
}

#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) source: Source,
    pub(crate) hashed_key: HashedKey,
    pub(crate) stored: StoredObject,
    /// The time at which the source found that the peer needs the row in this state.
    pub(crate) read_at: Instant,
}

impl Row {
    const fn is_hint(&self) -> bool {
        matches!(self.source, Source::Hint { .. })
    }

    fn is_old(&self, now: Instant) -> bool {
        now.since(self.read_at) >= RESPONSE_TIMEOUT_US
    }

    /// Returns `true` if the row must no longer be sent.
    ///
    /// Tombstone GC waits for hints, but not for other copies of a row. The peer may also have received it from another owner.
    fn has_expired(&self, now: Instant) -> bool {
        !self.is_hint() && self.is_old(now)
    }
}

/// The result of sending a row.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The peer has merged the row, and has synced it if it is a hint.
    Stored(Superseded),
    /// The peer will never accept the row.
    Rejected,
    /// The row was not stored, for a reason that may pass and need not affect other rows.
    Skipped,
    /// The peer has no disk space for the row.
    NoSpace,
    /// The peer is unreachable, or has stayed overloaded or silent since a hint was first sent.
    Failed,
}

/// The versions of a repair that the peer has superseded.
#[derive(Debug, Default)]
pub(crate) struct Superseded {
    pub(crate) dots: Vec<Dot>,
    /// The peer's state of the key. Empty if no version was superseded, or if it was garbage-collected.
    pub(crate) successors: MessageObject,
}

/// A row that has no outcome yet.
#[derive(Debug)]
struct Attempt {
    row: Row,
    /// The dots of all versions of the row.
    dots: Vec<Dot>,
    outgoing: OutgoingObject,
    sent_at: Instant,
}

impl Attempt {
    /// Returns the size that the window counts. It includes the withheld layers, because the peer may lack them.
    fn bytes(&self) -> usize {
        self.row.stored.len().max(MIN_ROW_BYTES)
    }

    fn sent_dots(&self) -> impl Iterator<Item = Dot> {
        self.dots.iter().copied().filter(|dot| !self.outgoing.is_withheld(*dot))
    }
}

/// The senders of one shard.
#[derive(Debug, Default)]
pub struct Senders {
    senders: BTreeMap<NodeId, Sender>,
    timer: Option<Instant>,
}

/// The rows in flight to one peer.
#[derive(Debug, Default)]
struct Sender {
    in_flight: BTreeMap<RequestId, Attempt>,
    in_flight_bytes: usize,
    window: Window,
    /// The rows that must be sent again.
    repeats: VecDeque<Attempt>,
    /// The outcomes that the sources have not received yet.
    outcomes: VecDeque<(Row, Outcome)>,
    /// Whether hints are offered the next free space before the rows of anti-entropy.
    prefers_hints: bool,
}

#[derive(Debug, Default)]
struct Window {
    window_bytes: usize,
    base_bytes: usize,
    /// The shortest time in which the peer has stored a row, in microseconds.
    fastest_reply_us: Option<u64>,
    /// The time at which the window starts over, unless it is used before.
    stale_at: Instant,
}

impl Senders {
    /// Passes the outcomes of the rows for `peer` to their sources, and sends as many further rows as the window allows.
    pub fn drive(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
        handoff: &mut HintedHandoff,
        anti_entropy: &mut AntiEntropy,
    ) {
        let sender = self.senders.entry(peer).or_default();
        sender.window.prepare(local, peer, sender.in_flight.is_empty());
        loop {
            while let Some((row, outcome)) = sender.outcomes.pop_front() {
                match row.source {
                    Source::Hint { target, delivery } => {
                        handoff.on_outcome(local, target, delivery, &outcome);
                    }
                    Source::MissedKey { delivery } => {
                        anti_entropy.on_missed_key_outcome(local, peer, delivery, &row.hashed_key, &outcome);
                    }
                    Source::Exchange { comparison } => {
                        anti_entropy.on_repair_outcome(local, peer, comparison, &row.hashed_key, outcome);
                    }
                }
            }
            if !sender.has_room(local, peer) {
                break;
            }
            if let Some(attempt) = sender.repeats.pop_front() {
                sender.send(local, peer, attempt);
            } else if let Some(row) = sender.next_row(local, peer, handoff, anti_entropy) {
                sender.start(local, peer, row);
            } else {
                break;
            }
        }
        let due = sender.window.is_reduced().then(|| local.cx.now.monotonic + RECOVERY_INTERVAL_US);
        local.cx.timers.set_if_earlier(&mut self.timer, due, Timer::Sender);
    }

    /// Enlarges the windows that rejected or lost rows have reduced.
    pub fn on_timer(&mut self, cx: &mut StepContext) {
        self.timer = None;
        for (peer, sender) in self.senders.iter_mut().filter(|(_, sender)| sender.window.is_reduced()) {
            sender.window.recover();
            cx.wake_sender(*peer);
        }
    }

    /// Fails all rows for a peer whose connection has ended.
    pub fn on_peer_down(&mut self, cx: &mut StepContext, peer: NodeId) {
        let Some(sender) = self.senders.get_mut(&peer) else { return };
        let Sender { in_flight, repeats, mut outcomes, .. } = std::mem::take(sender);
        outcomes.extend(in_flight.into_values().chain(repeats).map(|attempt| (attempt.row, Outcome::Failed)));
        sender.outcomes = outcomes;
        cx.wake_sender(peer);
    }

    /// Handles the request `id`, which was not sent or is lost.
    pub fn on_failed(&mut self, cx: &mut StepContext, peer: NodeId, id: RequestId, error: ReplicaError) {
        let Some((sender, attempt)) = self.take(cx, peer, id) else { return };
        match error {
            ReplicaError::Overloaded | ReplicaError::Timeout => sender.repeat(attempt, cx.now.monotonic),
            _ => sender.outcomes.push_back((attempt.row, Outcome::Failed)),
        }
    }

    /// Handles the reply to a hint.
    pub fn on_hint_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
        id: RequestId,
        reply: &HintReply,
    ) {
        if let Some((sender, attempt)) = self.take(local.cx, peer, id) {
            sender.on_reply(
                local,
                peer,
                attempt,
                &reply.header,
                &reply.missing_layers,
                Superseded::default(),
            );
        }
    }

    /// Handles the reply to a repair. Returns `false` if no sender has sent the request `id`.
    pub fn on_write_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
        id: RequestId,
        reply: &WriteReply,
    ) -> bool {
        let Some((sender, attempt)) = self.take(local.cx, peer, id) else { return false };
        let superseded = Superseded { dots: reply.superseded.clone(), successors: reply.object.clone() };
        sender.on_reply(local, peer, attempt, &reply.header, &reply.missing_layers, superseded);
        true
    }

    /// Removes the request `id` from the window.
    fn take(&mut self, cx: &mut StepContext, peer: NodeId, id: RequestId) -> Option<(&mut Sender, Attempt)> {
        let sender = self.senders.get_mut(&peer)?;
        let attempt = sender.in_flight.remove(&id)?;
        sender.in_flight_bytes -= attempt.bytes();
        cx.wake_sender(peer);
        Some((sender, attempt))
    }
}

impl Sender {
    fn has_room(&self, local: &ShardContext<'_>, peer: NodeId) -> bool {
        // Only a reply shows whether such a peer has space for a row, and the source stops at the first that it rejects.
        let has_space = self.in_flight.is_empty() || !local.cluster.link(peer).is_low_on_space();
        has_space && self.in_flight_bytes < self.window.window_bytes && !local.cx.transit.is_resuming(peer)
    }

    /// Takes a row from the sources in turn.
    fn next_row(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
        handoff: &mut HintedHandoff,
        anti_entropy: &mut AntiEntropy,
    ) -> Option<Row> {
        self.prefers_hints = !self.prefers_hints;
        match self.prefers_hints {
            true => handoff.next_row(local, peer).or_else(|| anti_entropy.next_row(local, peer)),
            false => anti_entropy.next_row(local, peer).or_else(|| handoff.next_row(local, peer)),
        }
    }

    fn start(&mut self, local: &mut ShardContext<'_>, peer: NodeId, row: Row) {
        let now = local.cx.now.monotonic;
        let dots = row.stored.decode().map(|object| object.versions().dots().collect()).unwrap_or_default();
        let outgoing = OutgoingObject::from_row(&row.stored, local.cx.limits.small_layer_bytes());
        self.send(local, peer, Attempt { row, dots, outgoing, sent_at: now });
    }

    fn send(&mut self, local: &mut ShardContext<'_>, peer: NodeId, mut attempt: Attempt) {
        let ShardContext { cx, cluster, store } = local;
        let now = cx.now.monotonic;
        let HashedKey { hash, ref key, .. } = attempt.row.hashed_key;
        // The partition may have been split since the row was read.
        let partition = cluster.map.layout().partition_of(hash);
        let is_hint = attempt.row.is_hint();
        let is_outdated = attempt.row.has_expired(now) || !is_hint && !store.owns(partition);
        if is_outdated || cx.transit.has_any(peer, hash, attempt.sent_dots(), Copies::Lasting, now) {
            return self.outcomes.push_back((attempt.row, Outcome::Skipped));
        }
        let header = request_header(cluster, partition);
        let key = key.clone();
        let object = attempt.outgoing.to_message();
        let bytes = object.len() as u64;
        match attempt.row.source {
            Source::Hint { .. } => {}
            Source::MissedKey { .. } => cx.stats.catch_up_sent_bytes += bytes,
            Source::Exchange { .. } => cx.stats.anti_entropy_transferred_bytes += bytes,
        }
        let message = match is_hint {
            true => PeerMessage::Hint(Hint { header, key, object }),
            false => {
                PeerMessage::Repair(Repair { header, key, position: ReplicaPosition::default(), object })
            }
        };
        let id = cx.next_request_id();
        cx.record_in_transit(peer, id, Carrier::Request, attempt.sent_dots().map(|dot| (hash, dot)));
        cx.send(peer, id, RESPONSE_TIMEOUT_US, message);
        attempt.sent_at = now;
        self.in_flight_bytes += attempt.bytes();
        self.in_flight.insert(id, attempt);
    }

    fn on_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
        attempt: Attempt,
        header: &ReplyHeader,
        missing_layers: &[Dot],
        superseded: Superseded,
    ) {
        let now = local.cx.now.monotonic;
        local.observe_epoch(
            peer,
            local.cluster.map.layout().partition_of(attempt.row.hashed_key.hash),
            header.epoch,
        );
        if let Some(outgoing) = attempt.outgoing.with_layers(missing_layers) {
            return self.repeats.push_front(Attempt { outgoing, ..attempt });
        }
        if matches!(attempt.row.source, Source::MissedKey { .. }) && !superseded.successors.is_empty() {
            // If this fails, an exchange fetches them again.
            let _ = local.merge_late_row(
                header.epoch,
                attempt.row.hashed_key.key.clone(),
                superseded.successors.clone(),
            );
        }
        let outcome = match header.status {
            ReplicaStatus::DoneSynced | ReplicaStatus::Superseded => Outcome::Stored(superseded),
            // The peer has stored the row, but a hint is deleted only after a sync.
            ReplicaStatus::DoneBuffered | ReplicaStatus::Recovering | ReplicaStatus::Unverified => {
                match attempt.row.source {
                    Source::Hint { .. } => Outcome::Failed,
                    Source::MissedKey { .. } | Source::Exchange { .. } => Outcome::Stored(superseded),
                }
            }
            ReplicaStatus::Rejected | ReplicaStatus::ActorRetired | ReplicaStatus::TooLarge => {
                Outcome::Rejected
            }
            ReplicaStatus::DiskError
            | ReplicaStatus::NotOwner
            | ReplicaStatus::MissingLayers
            | ReplicaStatus::Busy => Outcome::Skipped,
            ReplicaStatus::DiskFull => Outcome::NoSpace,
            ReplicaStatus::Overloaded | ReplicaStatus::StaleEpoch => return self.repeat(attempt, now),
            ReplicaStatus::IndexBuilding | ReplicaStatus::HintsFull | ReplicaStatus::Failed => {
                Outcome::Failed
            }
        };
        if matches!(outcome, Outcome::Stored(_)) {
            self.window.on_stored(attempt.bytes(), now.since(attempt.sent_at), self.in_flight_bytes);
        }
        self.outcomes.push_back((attempt.row, outcome));
    }

    /// Reduces the window, and queues a row that the peer has not stored again, unless it is a hint that has been tried for long enough.
    fn repeat(&mut self, attempt: Attempt, now: Instant) {
        self.window.window_bytes = self.window.window_bytes.min(self.in_flight_bytes);
        if attempt.row.is_hint() && attempt.row.is_old(now) {
            self.outcomes.push_back((attempt.row, Outcome::Failed));
        } else {
            self.repeats.push_back(attempt);
        }
    }
}

impl Window {
    /// Adapts the window to the peer's distance, and resets it if it `is_empty` and has been for long.
    fn prepare(&mut self, local: &ShardContext<'_>, peer: NodeId, is_empty: bool) {
        let now = local.cx.now.monotonic;
        self.base_bytes =
            if local.cluster.link(peer).is_far() { FAR_BASE_WINDOW_BYTES } else { BASE_WINDOW_BYTES };
        if is_empty && self.stale_at <= now {
            self.window_bytes = self.base_bytes;
            self.fastest_reply_us = None;
        }
        self.stale_at = now + RESPONSE_TIMEOUT_US;
    }

    const fn is_reduced(&self) -> bool {
        self.window_bytes < self.base_bytes
    }

    fn recover(&mut self) {
        self.window_bytes = self.base_bytes.min(self.window_bytes + self.base_bytes / 2);
    }

    /// Changes the window by the size of a row that the peer has stored in `elapsed_us`.
    fn on_stored(&mut self, bytes: usize, elapsed_us: u64, in_flight_bytes: usize) {
        let fastest_us = self.fastest_reply_us.unwrap_or(elapsed_us).min(elapsed_us);
        self.fastest_reply_us = Some(fastest_us);
        // A large row takes longer without any queue.
        let target_us = (TARGET_DELAY_US * (bytes / MIN_ROW_BYTES) as u64).max(fastest_us / 8);
        if self.is_reduced() {
            return;
        }
        if elapsed_us - fastest_us > target_us {
            self.window_bytes = self.base_bytes.max(self.window_bytes.saturating_sub(bytes));
        } else if in_flight_bytes + bytes > self.window_bytes / 2 {
            // A window that is not used says nothing about the peer, and would allow a burst later.
            self.window_bytes = MAX_WINDOW_BYTES.min(self.window_bytes + bytes);
        }
    }
}
