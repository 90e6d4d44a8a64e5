//! Gives a client's read of a Redis key a place among the key's writes.
//!
//! Any quorum has the acknowledged writes. That is not enough: one read could see a write in flight that the next one misses, or
//! see one key of a transaction while another still waits in its queue. An *ordered* read therefore includes the key's coordinator,
//! which has every write that any replica has. It costs no further message.
//!
//! The coordinator rejects the read while the key is *busy*. The reader then sends it a [barrier](PutOrder::Barrier), and afterward
//! reads any quorum. It does the same if the coordinator is late, because a barrier needs no disk. If the coordinator is
//! [silent](crate::silence), the read does without it.

use gramme_api::{CommandOrdering, HashedKey, PutResult, Response, Validity};
use gramme_base::{ClusterVersion, planted};
use gramme_object::{Key, Mutation, VisibleObject, WriteOp};
use gramme_quorum::{GetError, GetOptions, PutError, PutOptions};
use gramme_ring::NodeId;
use gramme_shard::ShardContext;
use gramme_step::{ClientRequestId, Instant};
use gramme_wire::peer::{LockTicket, LockedStep, Put, PutOrder};

use crate::Coordinator;
use crate::dedup::{PutId, PutRequester};
use crate::get::{CheckedGet, GetRequester};
use crate::key_read::KeyReader;
use crate::local_get::LocalReader;
use crate::route::{Choice, Ranking, is_coordinator};

/// The time before a key's expiry from which reads wait for its running scripts, in milliseconds. It allows for clock skew.
const EXPIRY_MARGIN_MS: u64 = 1_000;

/// The way in which a get is ordered among the writes of its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReadOrder {
    #[default]
    Unordered,
    /// The get includes the key's coordinator, and began at `started_at`.
    Through { coordinator: NodeId, started_at: Instant },
    /// The get follows a barrier that was sent at the given time.
    AfterBarrier(Instant),
    /// The get's client has had a read lock on the key since the given time.
    Locked(Instant),
}

impl ReadOrder {
    /// Returns the order of a get under the read lock that `ticket` describes.
    pub(crate) fn locked(local: &ShardContext<'_>, ticket: LockTicket) -> Self {
        let now = local.cx.now;
        let age_us = local.cluster.clock.write_time_us(now).saturating_sub(ticket.locked_at.micros());
        Self::Locked(Instant(now.monotonic.0.saturating_sub(age_us)))
    }

    pub(crate) const fn coordinator(self) -> Option<NodeId> {
        if let Self::Through { coordinator, .. } = self { Some(coordinator) } else { None }
    }

    /// Returns the age of the instant at which the get decides whether a value has expired.
    ///
    /// A write that follows the get at the coordinator may extend a value that expires before the reply arrives.
    pub(crate) fn age_us(self, now: Instant) -> u64 {
        match self {
            Self::Unordered => 0,
            Self::Through { started_at, .. } | Self::AfterBarrier(started_at) | Self::Locked(started_at) => {
                now.since(started_at)
            }
        }
    }

    /// Returns the validity of the result `found`, whose key is known to have had no write since `unchanged_since`, if at all.
    pub(crate) fn validity(self, found: &VisibleObject, unchanged_since: Option<Instant>) -> Validity {
        match (self, unchanged_since) {
            (Self::Unordered | Self::Locked(_), _) => Validity::Unordered,
            (Self::Through { started_at, .. }, Some(since)) => {
                let expired_at = |age_ms: u64| started_at.0.saturating_sub(age_ms.saturating_mul(1_000));
                let since_us = since.0.max(found.expired_for_ms().map_or(0, expired_at));
                Validity::Interval { since_us, until_us: started_at.0 }
            }
            (Self::Through { .. } | Self::AfterBarrier(_), _) => Validity::Instant,
        }
    }
}

impl Coordinator {
    /// Starts a client's get in the way that its key and its lock, if any, require.
    pub(crate) fn start_ordered_get(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        mut get: CheckedGet,
        ticket: Option<LockTicket>,
    ) {
        if let Some(ticket) = ticket.filter(|ticket| !ticket.is_settled) {
            return self.send_barrier(local, request_id, get, PutOrder::Locked(ticket, LockedStep::Barrier));
        }
        let HashedKey { partition, ref key, .. } = get.hashed_key;
        let is_ordered = key.is_crdt()
            && ticket.is_none()
            && get.ordering == CommandOrdering::Serial
            && local.cluster.map.layout().cluster_version() >= ClusterVersion::SECOND
            && !planted!(ReadAnyOwners);
        let ranking = is_ordered.then(|| Ranking::of_key(local, local.cx.local_id().0, partition, key));
        let through = |coordinator| ReadOrder::Through { coordinator, started_at: local.cx.now.monotonic };
        get.order = match ranking.filter(|ranking| ranking.is_routed).map(|ranking| ranking.choose(&[])) {
            None => get.order,
            Some(Choice::Local) => through(local.cx.local_id()),
            Some(_) if get.prefers_any_replica => ReadOrder::Unordered,
            Some(Choice::Remote { owner, next_hop })
                if owner == next_hop && !self.silence.is_silent(owner) =>
            {
                through(owner)
            }
            Some(Choice::Remote { owner, next_hop }) if owner != next_hop => {
                return self.send_barrier(local, request_id, get, PutOrder::Barrier);
            }
            Some(Choice::Wait(_)) => return self.send_barrier(local, request_id, get, PutOrder::Barrier),
            Some(Choice::Remote { .. } | Choice::Unavailable(_) | Choice::None) => {
                local.cx.stats.requests_unordered += 1;
                ReadOrder::Unordered
            }
        };
        if let Some(coordinator) = get.order.coordinator() {
            get.quorum.follow(local, &get.hashed_key, coordinator);
        }
        self.start_local_get(local, LocalReader::Client(request_id), get);
    }

    /// Returns `true` if this node must not answer an ordered read that has entered at the node `from`.
    pub fn is_busy(&self, local: &ShardContext<'_>, from: NodeId, hashed_key: &HashedKey) -> bool {
        let key = &hashed_key.key;
        self.gates.is_locked_for_writing(key)
            || self.put_queues.is_ordered(key) && !planted!(ReadPastQueue)
            // A script that began before the expiry may extend the key, which must not appear absent in between.
            || self.script_locks.is_locked(key) && expires_soon(local, hashed_key)
            || !is_coordinator(local, from, hashed_key.hash, key) && !planted!(ReadAtFormerCoordinator)
    }

    /// Makes a get wait until its key's coordinator has finished the earlier writes.
    pub(crate) fn send_barrier(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        mut get: CheckedGet,
        order: PutOrder,
    ) {
        let cx = &mut *local.cx;
        cx.stats.gets_awaited_writes += 1;
        let key = get.hashed_key.key.clone();
        // The get needs the rest of its time.
        let timeout_ms = (get.deadline.since(cx.now.monotonic) * 3 / 4_000) as u32;
        if !matches!(get.order, ReadOrder::Locked(_)) {
            get.order = ReadOrder::AfterBarrier(cx.now.monotonic);
        }
        self.start_barrier(local, KeyReader::Barrier(request_id, Box::new(get)), key, order, timeout_ms);
    }

    /// Sends a barrier to the coordinator of `key`. `reader` receives the outcome only after this call has returned.
    pub(crate) fn start_barrier(
        &mut self,
        local: &mut ShardContext<'_>,
        reader: KeyReader,
        key: Key,
        order: PutOrder,
        timeout_ms: u32,
    ) {
        let cx = &mut *local.cx;
        let options = PutOptions { timeout_ms, ..PutOptions::default() };
        let mutation = Mutation::new(WriteOp::Commands(Vec::new()));
        let put = Put { order, ..Put::new(key.clone(), mutation, options, GetOptions::default()) };
        let put_id = PutId { origin: cx.local_id().0, boot: cx.boot, request: cx.next_id() };
        let own_id = self.key_reads.capture(cx, reader);
        if self.register_put(cx, put_id, &put, PutRequester::Client(own_id, key.clone())) {
            self.route_put(local, put_id, local.cluster.map.hash_key(key), put);
        }
    }

    /// Reads any quorum for a get whose barrier has ended.
    pub(crate) fn on_barrier(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        mut get: CheckedGet,
        outcome: &Result<PutResult, PutError>,
    ) {
        match outcome {
            Ok(_) => {}
            Err(PutError::Overloaded | PutError::CoordinatorOverloaded(_)) => {
                local.cx.stats.gets_failed += 1;
                return local.cx.reply(request_id, Response::Get(Err(GetError::Overloaded)));
            }
            // The coordinator may only be slow, so a read of several keys must still try to lock them.
            Err(_) => local.cx.stats.requests_unordered += 1,
        }
        // The partition may have been split.
        get.hashed_key.partition = local.cluster.map.layout().partition_of(get.hashed_key.hash);
        self.start_quorum_get(local, GetRequester::Client(request_id), get);
    }
}

fn expires_soon(local: &ShardContext<'_>, hashed_key: &HashedKey) -> bool {
    let soon_ms = local.cluster.clock.now_ms(local.cx.now) + EXPIRY_MARGIN_MS;
    local.store.cached(hashed_key).is_none_or(|cached| {
        cached
            .object
            .siblings()
            .iter()
            .any(|(_, sibling)| sibling.expires_at_ms.is_some_and(|at_ms| at_ms <= soon_ms))
    })
}
