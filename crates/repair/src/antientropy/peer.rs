//! When to compare with a node again, and how far the present exchange has come.
//!
//! After an exchange that has repaired something, the next one follows soon. After one without repairs the pause doubles, up to
//! a limit: frequent comparisons cost much when nothing is wrong.

use std::collections::{BTreeMap, VecDeque};

use gramme_admission::Budget;
use gramme_api::Place;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{Local, Shard};
use gramme_step::{Cx, Instant, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Seen, Sum};

use super::hot_leaves::Large;
use super::leaf::{PATIENCE, Task};
use super::full_sync::{Pull, Whole};

/// The pause after an exchange that has repaired something, in microseconds.
const PAUSE: u64 = 1_000_000;
/// The pause before an exchange that something waits for, in microseconds.
const HURRY: u64 = 200_000;
/// The longest pause, in microseconds.
const LONGEST: u64 = 60_000_000;

/// How many leaves of an exchange are compared at the same time.
pub(super) const LEAVES: usize = 4;

/// Differing leaves, with our sum and theirs.
pub(super) type Sums = BTreeMap<(PartitionId, u32), (Sum, Sum)>;

/// Another node that can be reached.
#[derive(Debug)]
pub(super) struct Peer {
    /// When the next exchange begins.
    next: Instant,
    /// The pause after an exchange that repairs nothing.
    pause: u64,
    /// Whether this node must run its own exchange, instead of relying on the peer's.
    is_needed: bool,
    has_failed: bool,
    /// Since when the peer may lack something that no exchange has covered.
    lacks_since: Option<Instant>,
    pub(super) exchange: Option<Exchange>,
    /// The differing leaves of the last exchange.
    pub(super) sums_before: Sums,
    /// The last partition for which the peer has sent its seen-set. The next exchange continues after it.
    pub(super) asked_up_to: Option<PartitionId>,
    /// Seen-sets that could not be taken over because some of their versions were still on their way.
    pub(super) older: BTreeMap<PartitionId, Seen>,
    pub(super) large: Large,
}

/// An exchange that this node has begun.
#[derive(Debug, Default)]
pub(super) struct Exchange {
    pub(super) began: Instant,
    /// Partitions that differ, and whose leaves were not compared yet.
    pub(super) partitions: VecDeque<PartitionId>,
    /// Leaves that differ, and whose keys were not compared yet.
    pub(super) leaves: VecDeque<(PartitionId, u32)>,
    /// The open request for roots or leaves, and its timeout.
    pub(super) question: Option<(RequestId, Instant)>,
    /// The leaves that are being compared, by number.
    pub(super) tasks: BTreeMap<u64, Task>,
    /// The leaf that each open request belongs to, and the key whose state the peer is to store.
    pub(super) requests: BTreeMap<RequestId, (u64, Option<Place>)>,
    pub(super) pulls: BTreeMap<PartitionId, Pull>,
    pub(super) sums: Sums,
    /// Keys that were repaired.
    pub(super) keys: u64,
}

impl Peer {
    /// A peer that may have missed writes until now.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            next: now + PAUSE,
            pause: PAUSE,
            is_needed: false,
            has_failed: false,
            lacks_since: Some(now),
            exchange: None,
            sums_before: BTreeMap::new(),
            asked_up_to: None,
            older: BTreeMap::new(),
            large: Large::default(),
        }
    }

    /// Whether everything was compared since the peer was last unreachable, or known to lack something.
    pub(super) const fn is_level(&self) -> bool {
        self.lacks_since.is_none()
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.exchange.is_none() && self.next <= now
    }

    /// The peer lacks something: compares soon. If the last exchange failed, the peer may be overloaded, and the longer pause
    /// stays.
    pub(super) fn note_lacking(&mut self, now: Instant) {
        self.lacks_since = Some(now);
        if !self.has_failed {
            (self.next, self.pause) = (self.next.min(now + PAUSE), PAUSE);
        }
    }

    /// The peer has refused a repair, so it still lacks something. The next exchange does not hurry: it may be refused as well.
    pub(super) const fn note_refusing(&mut self, now: Instant) {
        self.lacks_since = Some(now);
    }

    /// Something waits for an exchange of this node's own.
    pub(super) fn need(&mut self, now: Instant) {
        self.is_needed = true;
        if !self.has_failed {
            self.next = self.next.min(now + HURRY);
        }
    }

    /// The peer has found no differences in an exchange of its own, which replaces one of ours.
    pub(super) fn on_same(&mut self, now: Instant) {
        self.lacks_since = None;
        if self.exchange.is_none() && !self.is_needed {
            self.pause(now);
        }
    }

    fn pause(&mut self, now: Instant) {
        self.pause = (self.pause * 2).min(LONGEST);
        self.next = now + self.pause;
    }

    pub(super) fn begin(&mut self, exchange: Exchange) {
        self.large.begin(exchange.began);
        (self.is_needed, self.exchange) = (false, Some(exchange));
    }

    /// Ends a complete exchange.
    pub(super) fn end(&mut self, now: Instant, shard: &mut Shard) {
        let Some(Exchange { keys, began, .. }) = self.stop(shard) else { return };
        self.has_failed = false;
        self.lacks_since = self.lacks_since.filter(|since| *since >= began);
        if keys == 0 {
            return self.pause(now);
        }
        (self.pause, self.next) = (PAUSE, now + PAUSE);
    }

    /// Aborts an exchange. The pause doubles with each failure. The first one is short, however long it was between clean
    /// exchanges: partitions that move may wait for the next exchange.
    pub(super) fn fail(&mut self, cx: &mut Cx, shard: &mut Shard) {
        if self.stop(shard).is_some() {
            cx.stats.exchanges_failed += 1;
            if !std::mem::replace(&mut self.has_failed, true) {
                self.pause = PAUSE;
            }
            self.pause(cx.now.monotonic);
        }
    }

    /// Drops an exchange, with the pulls that it has not completed.
    pub(super) fn stop(&mut self, shard: &mut Shard) -> Option<Exchange> {
        let mut exchange = self.exchange.take()?;
        exchange.pulls.keys().for_each(|partition| shard.unwatch(*partition));
        self.sums_before = std::mem::take(&mut exchange.sums);
        Some(exchange)
    }

    /// The exchange, if this answers its question for roots or leaves.
    pub(super) fn on_answer(&mut self, id: RequestId) -> Option<&mut Exchange> {
        let exchange = self.exchange.as_mut()?;
        exchange.question.take_if(|(asked, _)| *asked == id).map(|_| exchange)
    }

    /// Ends the pulls that are complete, and takes over the seen-sets where that is possible.
    pub(super) fn take_whole(&mut self, local: &mut Local<'_>, peer: NodeId) -> Vec<Whole> {
        let Some(exchange) = &mut self.exchange else { return Vec::new() };
        let mut whole = Vec::new();
        for (partition, pull) in exchange.pulls.extract_if(.., |_, pull| pull.is_through()) {
            whole.extend(pull.take(local, peer, partition, &mut self.older));
            local.shard.unwatch(partition);
        }
        whole
    }

    /// This node has lost data: pulls under way prove nothing.
    pub(super) fn forget_pulls(&mut self, shard: &mut Shard) {
        self.older.clear();
        let pulls = self.exchange.as_mut().map(|exchange| std::mem::take(&mut exchange.pulls));
        pulls.iter().flat_map(BTreeMap::keys).for_each(|partition| shard.unwatch(*partition));
    }

    /// When there is something to do next, if nobody answers before.
    pub(super) fn next_timer(&self, budget: &Budget) -> Option<Instant> {
        let Some(exchange) = &self.exchange else { return Some(self.next) };
        let has_work = !exchange.leaves.is_empty() && exchange.tasks.len() < LEAVES
            || exchange.tasks.values().any(|task| task.until.is_none());
        exchange.deadline().into_iter().chain(has_work.then(|| Instant(budget.ready_at()))).min()
    }
}

impl Exchange {
    /// When the peer counts as silent.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let asked = self.question.iter().map(|(_, until)| *until);
        asked.chain(self.tasks.values().filter_map(|task| task.until)).min()
    }

    /// Asks for roots or leaves.
    pub(super) fn ask(&mut self, cx: &mut Cx, peer: NodeId, message: PeerMessage) {
        let id = cx.next_request();
        self.question = Some((id, cx.now.monotonic + PATIENCE));
        cx.send(peer, id, PATIENCE, message);
    }

    /// Whether a request of this exchange is open.
    pub(super) fn awaits(&self, id: RequestId) -> bool {
        self.question.is_some_and(|(asked, _)| asked == id) || self.requests.contains_key(&id)
    }

    pub(super) fn is_over(&self) -> bool {
        let is_idle = self.question.is_none() && self.tasks.is_empty();
        is_idle && self.partitions.is_empty() && self.leaves.is_empty()
    }
}
