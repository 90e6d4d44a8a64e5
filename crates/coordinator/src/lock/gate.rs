//! Grants the locks on the keys that this shard coordinates, and makes other puts wait for them.
//!
//! The puts that wait for a lock all enter the key's queue at its release, and only then is the next lock granted. Neither puts nor
//! locks can therefore starve.
//!
//! The holder's last write releases the key. If the key was busy, it does so as it enters the queue, so that the next holder's
//! write can join the same batch. Otherwise it does so when it has succeeded, which allows it to be repeated after an overload.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gramme_api::PutResult;
use gramme_base::planted;
use gramme_object::{Key, Timestamp};
use gramme_quorum::PutError;
use gramme_ring::{KeyHash, NodeId};
use gramme_shard::ShardContext;
use gramme_step::{Input, Instant, RequestId, StepContext, Table, shard_for};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    Degradation, Lock, LockAction, LockId, LockMode, LockOutcome, LockReply, LockTicket, LockedKey,
    LockedStep, Put, PutOrder, PutOutput,
};
use smallvec::SmallVec;

use super::{LOCK_LOST, MESSAGE_TTL_US, PrivateCopy};
use crate::Coordinator;
use crate::dedup::PutId;
use crate::key_read::KeyReader;
use crate::memory::MemoryPermit;
use crate::put::WaitingPut;
use crate::route::is_coordinator;
use crate::silence::{AwaitedPeers, SILENCE_US};
use crate::strict::is_strict_read;

/// The interval at which the grant of a lock is repeated, in microseconds.
const REMINDER_US: u64 = 250_000;
/// The longest time for which a grant waits for the earlier puts of its key, in milliseconds.
const BARRIER_TIMEOUT_MS: u32 = 5_000;
/// The size in bytes above which a put waits for a lock only while half of the request memory is free. The holder needs the rest.
const SMALL_PUT_BYTES: usize = 4 << 10;

/// The locked keys of one shard.
#[derive(Debug, Default)]
pub(crate) struct Gates {
    gates: BTreeMap<Key, Gate>,
    /// The puts whose wait has ended.
    ready: VecDeque<RequestId>,
    /// The keys that have lost their last holder.
    released: VecDeque<Key>,
    /// The locks that need a barrier before they are granted.
    unsettled: VecDeque<(Key, LockId)>,
    /// The puts that end a holder's turn.
    last_writes: Table<PutId, LastWrite>,
}

#[derive(Debug)]
enum LastWrite {
    Holding(Key, LockTicket),
    Released,
}

#[derive(Debug)]
struct Gate {
    hash: KeyHash,
    /// One writer, or any number of readers.
    holders: SmallVec<Holder, 1>,
    waiters: VecDeque<Holder>,
    /// The puts that wait until the key has no holder, including those that have timed out.
    parked: Vec<RequestId>,
}

/// A granted or requested lock on one key.
#[derive(Debug)]
struct Holder {
    lock: LockId,
    mode: LockMode,
    /// The turns that have not ended, one per bit.
    turns: u64,
    /// Whether the grant is withheld until the key's earlier puts have ended.
    awaits_writes: bool,
    /// The node through which replies reach the holder.
    via: NodeId,
    granted_at: Instant,
    reminded_at: Instant,
    /// The puts that have arrived before their turn.
    early: Vec<(u8, RequestId)>,
    copy: Option<Box<PrivateCopy>>,
    /// The memory of the commands that have run on the copy.
    copy_memory: Vec<MemoryPermit>,
}

impl Holder {
    fn has_turn(&self, ticket: LockTicket) -> bool {
        self.lock == ticket.lock && self.turns & turn_bit(ticket.turn) != 0
    }

    /// Returns `true` if the client with `turn` need not wait for the others that share the lock.
    fn is_due(&self, turn: u8) -> bool {
        self.mode == LockMode::Read || u32::from(turn) <= self.turns.trailing_zeros() || planted!(IgnoreTurns)
    }

    /// Returns the outcome of a lock that has just got its key, or adds it to `unsettled` if the outcome must wait.
    fn grant(
        &mut self,
        key: &Key,
        is_settled: bool,
        unsettled: &mut VecDeque<(Key, LockId)>,
    ) -> Option<LockOutcome> {
        self.awaits_writes &= !is_settled;
        if self.awaits_writes {
            unsettled.push_back((key.clone(), self.lock));
            return None;
        }
        Some(LockOutcome::Granted { is_settled })
    }

    /// Sends the holder's node the outcomes of its requests.
    fn reply(cx: &mut StepContext, lock: LockId, via: NodeId, outcomes: Vec<(LockedKey, LockOutcome)>) {
        let reply = LockReply { lock, coordinator: cx.local_id(), outcomes };
        cx.send(via, RequestId(lock.set), MESSAGE_TTL_US, PeerMessage::LockReply(reply));
    }

    fn notify(&self, cx: &mut StepContext, key: &Key, hash: KeyHash, outcome: LockOutcome) {
        let locked = LockedKey { hash: hash.0, key: key.clone(), mode: self.mode };
        Self::reply(cx, self.lock, self.via, vec![(locked, outcome)]);
    }
}

pub(super) fn turn_bit(turn: u8) -> u64 {
    1_u64.unbounded_shl(turn.into())
}

impl Gate {
    fn is_locked_for_writing(&self) -> bool {
        self.holders.first().is_some_and(|holder| holder.mode == LockMode::Write)
    }

    /// Returns `true` if a lock in `mode` is compatible with those that are held.
    fn allows(&self, mode: LockMode) -> bool {
        self.holders.is_empty() || mode == LockMode::Read && !self.is_locked_for_writing()
    }
}

impl Gates {
    pub(crate) fn is_empty(&self) -> bool {
        self.gates.is_empty() && self.last_writes.is_empty()
    }

    pub(crate) fn is_locked_for_writing(&self, key: &Key) -> bool {
        self.gates.get(key).is_some_and(Gate::is_locked_for_writing)
    }

    /// Returns each locked key with the node of one of its holders.
    pub(crate) fn locked_keys(&self) -> impl Iterator<Item = (&Key, NodeId)> {
        self.gates
            .iter()
            .flat_map(|(key, gate)| gate.holders.iter().map(move |holder| (key, holder.lock.node)))
    }

    fn holder(&self, key: &Key, ticket: LockTicket) -> Option<&Holder> {
        self.gates.get(key)?.holders.iter().find(|holder| holder.has_turn(ticket))
    }

    fn holder_mut(&mut self, key: &Key, ticket: LockTicket) -> Option<&mut Holder> {
        self.gates.get_mut(key)?.holders.iter_mut().find(|holder| holder.has_turn(ticket))
    }

    pub(super) fn is_held(&self, key: &Key, ticket: LockTicket) -> bool {
        self.holder(key, ticket).is_some()
    }

    pub(super) fn copy(&self, key: &Key, ticket: LockTicket) -> Option<&PrivateCopy> {
        self.holder(key, ticket)?.copy.as_deref()
    }

    /// Replaces a holder's copy. Returns `false` if the lock has ended.
    pub(super) fn set_copy(
        &mut self,
        key: &Key,
        ticket: LockTicket,
        copy: PrivateCopy,
        memory: MemoryPermit,
    ) -> bool {
        let Some(holder) = self.holder_mut(key, ticket) else { return false };
        holder.copy = Some(Box::new(copy));
        holder.copy_memory.push(memory);
        true
    }

    fn must_wait(&self, put: &Put) -> bool {
        let Some(gate) = self.gates.get(&put.key) else { return false };
        match put.order.ticket() {
            Some(ticket) => self.holder(&put.key, ticket).is_some_and(|holder| !holder.is_due(ticket.turn)),
            None if put.order.is_barrier() || is_strict_read(put) || planted!(WriteIgnoresReadLock) => {
                gate.is_locked_for_writing()
            }
            None => !gate.holders.is_empty(),
        }
    }

    fn park(&mut self, key: &Key, ticket: Option<LockTicket>, id: RequestId) {
        match ticket {
            Some(ticket) => self.holder_mut(key, ticket).map(|holder| holder.early.push((ticket.turn, id))),
            None => self.gates.get_mut(key).map(|gate| gate.parked.push(id)),
        };
    }

    /// Ends some `turns` of a lock that is held, or cancels a lock that is awaited.
    fn release(&mut self, key: &Key, lock: LockId, turns: u64) {
        let Some(gate) = self.gates.get_mut(key) else { return };
        let Some(at) = gate.holders.iter().position(|holder| holder.lock == lock) else {
            return gate.waiters.retain(|waiter| waiter.lock != lock);
        };
        let holder = &mut gate.holders[at];
        holder.turns &= !turns;
        let mut early = std::mem::take(&mut holder.early);
        self.ready.extend(early.extract_if(.., |(turn, _)| holder.is_due(*turn)).map(|(_, id)| id));
        holder.early = early;
        if holder.turns == 0 {
            gate.holders.remove(at);
        }
        if gate.holders.is_empty() {
            self.ready.extend(gate.parked.drain(..));
            self.released.push_back(key.clone());
        }
    }

    /// Releases the key of a holder's last write that has ended with `outcome`, and returns the outcome for the client.
    pub(crate) fn end_put(
        &mut self,
        put_id: PutId,
        outcome: Result<PutOutput, PutError>,
    ) -> Result<PutOutput, PutError> {
        match (self.last_writes.remove(&put_id), &outcome) {
            (Some(LastWrite::Holding(key, ticket)), Ok(_)) => {
                self.release(&key, ticket.lock, turn_bit(ticket.turn));
            }
            // The sender would repeat the put, which would then follow later ones.
            (Some(LastWrite::Released), Err(PutError::Overloaded)) => return Err(LOCK_LOST),
            _ => {}
        }
        outcome
    }
}

impl Coordinator {
    /// Returns a put if it may enter its key's queue now, and otherwise keeps it until it may.
    pub(crate) fn pass_gate(&mut self, cx: &mut StepContext, put_id: PutId, put: Put) -> Option<Put> {
        if self.gates.must_wait(&put) {
            let ticket = put.order.ticket();
            if ticket.is_none()
                && put.mutation.size() > SMALL_PUT_BYTES
                && self.memory.is_full(cx.limits.in_flight_bytes / 2)
            {
                cx.stats.requests_overloaded += 1;
                self.complete(cx, put_id, Err(PutError::Overloaded));
                return None;
            }
            let key = put.key.clone();
            let id = self.put_queues.hold(cx, &self.memory, put_id, put);
            self.gates.park(&key, ticket, id);
            return None;
        }
        match put.order {
            PutOrder::Locked(ticket, LockedStep::LastWrite) if !ticket.is_settled => {
                self.gates.release(&put.key, ticket.lock, turn_bit(ticket.turn));
                self.gates.last_writes.insert(put_id, LastWrite::Released);
            }
            PutOrder::Locked(ticket, LockedStep::LastWrite | LockedStep::Commit) => {
                self.gates.last_writes.insert(put_id, LastWrite::Holding(put.key.clone(), ticket));
            }
            _ => {}
        }
        Some(put)
    }

    /// Handles the part of a request for locks that concerns this shard, and passes on the rest.
    pub fn on_lock(&mut self, local: &mut ShardContext<'_>, from: NodeId, mut request: Lock) {
        let Lock { lock, coordinator, action, turns, awaits_writes, .. } = request;
        let id = RequestId(lock.set);
        if coordinator != local.cx.local_id() {
            return local.cx.send(coordinator, id, MESSAGE_TTL_US, PeerMessage::Lock(request));
        }
        let (first, last) = local.cx.shard_range.range();
        let own = request.keys.iter().take_while(|locked| (first..=last).contains(&locked.hash)).count();
        let keys = request.keys.split_off(own);
        if !keys.is_empty() {
            let message = PeerMessage::Lock(Lock { keys, ..request });
            let shard = shard_for(local.cx.shard_range.depth, id, &message);
            local.cx.forward_to_shard(shard, Input::Message { from, id, message });
        }
        let mut outcomes = Vec::new();
        for locked in request.keys {
            if action == LockAction::Release {
                self.gates.release(&locked.key, lock, turns);
                continue;
            }
            let now = local.cx.now.monotonic;
            let holder = Holder {
                lock,
                mode: locked.mode,
                turns,
                awaits_writes,
                via: from,
                granted_at: now,
                reminded_at: now,
                early: Vec::new(),
                copy: None,
                copy_memory: Vec::new(),
            };
            let outcome = self.try_lock(local, &locked, holder, action);
            outcomes.extend(outcome.map(|outcome| (locked, outcome)));
        }
        if !outcomes.is_empty() {
            Holder::reply(local.cx, lock, from, outcomes);
            self.silence.set_timer(local.cx);
        }
    }

    /// Locks a key if it is free. Returns `None` if the request waits for it.
    fn try_lock(
        &mut self,
        local: &ShardContext<'_>,
        locked: &LockedKey,
        mut holder: Holder,
        action: LockAction,
    ) -> Option<LockOutcome> {
        let LockedKey { hash, key, mode } = locked;
        let hash = KeyHash(*hash);
        if !is_coordinator(local, holder.lock.node, hash, key) {
            return Some(LockOutcome::Moved);
        }
        let new_gate =
            || Gate { hash, holders: SmallVec::new(), waiters: VecDeque::new(), parked: Vec::new() };
        let gate = self.gates.gates.entry(key.clone()).or_insert_with(new_gate);
        let is_repeated = |other: &Holder| other.lock == holder.lock;
        if let Some(known) = gate.holders.iter().find(|other| is_repeated(other)) {
            return (!known.awaits_writes).then_some(LockOutcome::Granted { is_settled: false });
        }
        if gate.allows(*mode) && gate.waiters.is_empty() && gate.parked.is_empty() {
            let outcome = holder.grant(key, self.put_queues.order(key), &mut self.gates.unsettled);
            gate.holders.push(holder);
            return outcome;
        }
        if action == LockAction::Try {
            return Some(LockOutcome::Taken);
        }
        if !gate.waiters.iter().any(is_repeated) {
            gate.waiters.push_back(holder);
        }
        None
    }

    /// Returns `true` if [`Self::continue_released_keys`] has work to do.
    pub fn has_released_keys(&self) -> bool {
        !self.gates.ready.is_empty() || !self.gates.released.is_empty() || !self.gates.unsettled.is_empty()
    }

    /// Continues the puts that have waited for a lock, and then grants the next locks.
    pub fn continue_released_keys(&mut self, local: &mut ShardContext<'_>) {
        while let Some(id) = self.gates.ready.pop_front() {
            let Some(WaitingPut { put_id, put, .. }) = self.put_queues.take(local.cx, id) else { continue };
            // The key may have another coordinator by now.
            let hashed_key = local.cluster.map.hash_key(put.key.clone());
            match self.dedup.is_forwarded(put_id) {
                true => self.accept_forward(local, put_id, hashed_key, put, &[], None),
                false => self.route_put(local, put_id, hashed_key, put),
            }
        }
        while let Some(key) = self.gates.released.pop_front() {
            self.grant_next(local, &key);
        }
        while let Some((key, lock)) = self.gates.unsettled.pop_front() {
            let coordinator = local.cx.local_id();
            let ticket =
                LockTicket { lock, coordinator, turn: 0, is_settled: false, locked_at: Timestamp(0) };
            let order = PutOrder::Locked(ticket, LockedStep::Barrier);
            self.start_barrier(local, KeyReader::Grant(key.clone(), lock), key, order, BARRIER_TIMEOUT_MS);
        }
    }

    /// Grants a lock whose key has no earlier puts left. If the barrier has failed, its node tries again instead.
    pub(crate) fn on_grant_barrier(
        &mut self,
        cx: &mut StepContext,
        key: &Key,
        lock: LockId,
        outcome: &Result<PutResult, PutError>,
    ) {
        let Some(gate) = self.gates.gates.get_mut(key) else { return };
        let Some(holder) = gate.holders.iter_mut().find(|holder| holder.lock == lock) else { return };
        if outcome.is_ok() {
            holder.awaits_writes = false;
            holder.notify(cx, key, gate.hash, LockOutcome::Granted { is_settled: true });
        } else {
            holder.notify(cx, key, gate.hash, LockOutcome::Moved);
            self.gates.release(key, lock, u64::MAX);
        }
    }

    fn grant_next(&mut self, local: &mut ShardContext<'_>, key: &Key) {
        let Some(gate) = self.gates.gates.get_mut(key) else { return };
        while gate.waiters.front().is_some_and(|waiter| gate.allows(waiter.mode))
            && let Some(mut waiter) = gate.waiters.pop_front()
        {
            if !is_coordinator(local, waiter.lock.node, gate.hash, key)
                || self.silence.has_failed(local, waiter.lock.node)
            {
                waiter.notify(local.cx, key, gate.hash, LockOutcome::Moved);
                continue;
            }
            if let Some(outcome) = waiter.grant(key, self.put_queues.order(key), &mut self.gates.unsettled) {
                waiter.notify(local.cx, key, gate.hash, outcome);
            }
            let now = local.cx.now.monotonic;
            gate.holders.push(Holder { granted_at: now, reminded_at: now, ..waiter });
        }
        if gate.holders.is_empty() {
            self.gates.gates.remove(key);
        }
    }

    /// Ends the locks of failed nodes, and repeats the grants of old locks.
    pub(crate) fn check_holders(&mut self, local: &mut ShardContext<'_>, awaited: &mut AwaitedPeers) {
        let now = local.cx.now.monotonic;
        let mut revoked = Vec::new();
        let mut reminders = BTreeMap::<(LockId, NodeId), Vec<_>>::new();
        for (key, gate) in &mut self.gates.gates {
            let is_wanted = !gate.waiters.is_empty() || !gate.parked.is_empty();
            for holder in &mut gate.holders {
                let node = holder.lock.node;
                // The messages of such a node are delayed by retransmissions, and would delay all users of the key.
                let is_lossy = is_wanted
                    && node != local.cx.local_id()
                    && local.cluster.peers.degradation(node) == Some(Degradation::Network)
                    && now.since(holder.granted_at) >= SILENCE_US;
                if (is_lossy || self.silence.has_failed(local, node)) && !planted!(KeepLocksOfDead) {
                    revoked.push((key.clone(), holder.lock));
                    continue;
                }
                awaited.add(local, node, holder.granted_at);
                if now.since(holder.reminded_at) >= REMINDER_US && !holder.awaits_writes {
                    holder.reminded_at = now;
                    let locked = LockedKey { hash: gate.hash.0, key: key.clone(), mode: holder.mode };
                    let outcomes = reminders.entry((holder.lock, holder.via)).or_default();
                    outcomes.push((locked, LockOutcome::Granted { is_settled: false }));
                }
            }
        }
        for ((lock, via), outcomes) in reminders {
            for chunk in outcomes.chunks(super::set::MAX_MESSAGE_KEYS) {
                Holder::reply(local.cx, lock, via, chunk.to_vec());
            }
        }
        local.cx.stats.locks_revoked +=
            revoked.iter().map(|(_, lock)| lock).collect::<BTreeSet<_>>().len() as u64;
        for (key, lock) in revoked {
            self.gates.release(&key, lock, u64::MAX);
        }
    }
}
