//! Acquires and releases the locks of this node's clients.
//!
//! Locking keys one by one in their order would take a round trip for each. A request therefore tries all keys at once. If some are
//! taken, it keeps those that sort before the first of these, releases the others, waits for that key, and repeats. It thus never
//! waits for a key while it holds a later one, which rules out a deadlock. A handover waits for locks, so a request that meets one
//! first releases everything.
//!
//! Passing a lock from node to node takes round trips, which would limit hot keys to a few hundred blocks per second. The clients
//! that ask for the same keys while another request is acquiring them therefore share the next lock, and use it in *turns*.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use gramme_api::{ClientLock, ClientUnlock, CommandOrdering, LockGrant, LockPurpose, Response};
use gramme_base::{Backoff, ClusterVersion, debug_panic, planted};
use gramme_object::{Key, Timestamp};
use gramme_quorum::{PutError, ReplicaError};
use gramme_ring::{KeyHash, NodeId};
use gramme_shard::ShardContext;
use gramme_step::{ClientRequestId, Instant, RequestId, StepContext, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Lock, LockAction, LockId, LockMode, LockOutcome, LockReply, LockTicket, LockedKey};

use super::MESSAGE_TTL_US;
use super::gate::turn_bit;
use crate::forward::not_coordinator;
use crate::route::{Choice, Ranking};
use crate::silence::{AwaitedPeers, has_handed_over, next_hop};
use crate::table::{Entry, Request, RequestTable};
use crate::{Coordinator, failed_at};

/// The maximum number of keys in one message.
pub(super) const MAX_MESSAGE_KEYS: usize = 1_024;
/// The maximum number of clients that share a lock.
const MAX_TURNS: usize = u64::BITS as usize;
/// The time after which the locks of a client end, in microseconds.
const MAX_HOLD_US: u64 = 60_000_000;
/// The time after which a request without a reply is sent again, in microseconds.
const RESEND_US: u64 = 500_000;
/// The delay before keys are tried again while one of them changes its coordinator, in microseconds.
const BACKOFF_US: Backoff<u64> = Backoff::new(500, 32_000);

/// The requests for locks that have entered at one shard. The keys may belong to any shard.
#[derive(Debug, Default)]
pub(crate) struct LockSets {
    sets: RequestTable<LockSet>,
    /// The sets that are not held yet. Of those with the same name, only the first is being acquired.
    lines: BTreeMap<SetName, VecDeque<RequestId>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SetName {
    purpose: LockPurpose,
    keys: Arc<[(Key, LockMode)]>,
}

/// The keys that some clients lock together.
#[derive(Debug)]
struct LockSet {
    name: SetName,
    /// The hash and the state of each key.
    keys: Vec<(KeyHash, KeyState)>,
    /// The clients in the order of their turns.
    clients: Vec<ClientRequestId>,
    stage: Stage,
    attempt: u32,
    started_at: Instant,
    backoff_us: Backoff<u64>,
}

impl Request for LockSet {
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer> = Some(Timer::Lock);
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// Another set with the same name is being acquired, and further clients can join this one.
    Forming,
    /// `requested` keys have no reply to `action`.
    Acquiring { action: LockAction, requested: usize, sent_at: Instant },
    /// No key is held, because the given owner is changing or has failed.
    Paused(NodeId),
    /// The clients whose bits are set in `turns` are using the keys.
    Held { turns: u64, since: Instant },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyState {
    Free,
    /// Any owner coordinates the key, so it has no lock.
    Unlockable,
    Requested(Target),
    Taken,
    Held {
        target: Target,
        is_settled: bool,
    },
}

/// The recipient and the attempt of a request for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    coordinator: NodeId,
    attempt: u32,
}

/// The reason that a key cannot be locked now.
#[derive(Clone, Copy)]
enum Obstacle {
    /// The key is changing its coordinator from or to this owner.
    Handover(NodeId),
    Silent(NodeId),
    /// No owner is reachable, including this one.
    NoOwner(NodeId),
}

impl KeyState {
    const fn target(self) -> Option<Target> {
        match self {
            Self::Requested(target) | Self::Held { target, .. } => Some(target),
            Self::Free | Self::Unlockable | Self::Taken => None,
        }
    }
}

impl LockSets {
    pub(crate) fn len(&self) -> usize {
        self.sets.len()
    }

    pub(crate) fn contains(&self, id: RequestId) -> bool {
        self.sets.contains(id)
    }
}

impl Entry<LockSet> {
    fn all_turns(&self) -> u64 {
        u64::MAX >> (MAX_TURNS - self.clients.len())
    }

    fn lock_id(&self, cx: &StepContext, target: Target) -> LockId {
        LockId { node: cx.local_id(), set: self.id().0, attempt: target.attempt }
    }

    /// Sends `action` for those of the keys at `positions` that are requested or held.
    fn send(
        &self,
        local: &mut ShardContext<'_>,
        action: LockAction,
        turns: u64,
        positions: impl Iterator<Item = usize>,
    ) {
        let mut by_target = BTreeMap::<Target, Vec<LockedKey>>::new();
        for at in positions {
            if let (Some((hash, state)), Some((key, mode))) = (self.keys.get(at), self.name.keys.get(at))
                && let Some(target) = state.target()
            {
                by_target.entry(target).or_default().push(LockedKey {
                    hash: hash.0,
                    key: key.clone(),
                    mode: *mode,
                });
            }
        }
        for (target, keys) in by_target {
            let lock = self.lock_id(local.cx, target);
            // The copies of a program begin at one instant, which must follow all earlier puts of its keys.
            let awaits_writes = self.name.purpose == LockPurpose::Program;
            send(local, Lock { lock, coordinator: target.coordinator, action, turns, awaits_writes, keys });
        }
    }

    fn send_requests(&self, local: &mut ShardContext<'_>, action: LockAction) {
        let requested = (0..self.keys.len()).filter(|at| matches!(self.keys[*at].1, KeyState::Requested(_)));
        self.send(local, action, self.all_turns(), requested);
    }

    /// Releases the keys from the position `first` on.
    fn release_from(&mut self, local: &mut ShardContext<'_>, first: usize) {
        self.send(local, LockAction::Release, u64::MAX, first..self.keys.len());
        for (_, state) in &mut self.keys[first..] {
            *state = KeyState::Free;
        }
    }

    fn tickets(&self, cx: &StepContext, turn: u8, locked_at: Timestamp) -> Vec<Option<LockTicket>> {
        let ticket = |(_, state): &(KeyHash, KeyState)| {
            let KeyState::Held { target, is_settled } = *state else { return None };
            let lock = self.lock_id(cx, target);
            Some(LockTicket {
                lock,
                coordinator: target.coordinator,
                turn,
                is_settled: is_settled && turn == 0,
                locked_at,
            })
        };
        self.keys.iter().map(ticket).collect()
    }
}

fn send(local: &mut ShardContext<'_>, mut request: Lock) {
    // Each of the coordinator's shards then handles one part of the list.
    request.keys.sort_unstable_by_key(|locked| locked.hash);
    let to = next_hop(local, request.coordinator);
    while !request.keys.is_empty() {
        let keys = request.keys.split_off(request.keys.len().saturating_sub(MAX_MESSAGE_KEYS));
        let message = PeerMessage::Lock(Lock { keys, ..request });
        local.cx.send(to, RequestId(request.lock.set), MESSAGE_TTL_US, message);
    }
}

/// Returns the response to a request that needs no locks, or cannot have any.
fn response_without_locks(
    local: &ShardContext<'_>,
    request: &ClientLock,
) -> Option<Result<LockGrant, PutError>> {
    let is_relaxed = |(key, _): &(Key, LockMode)| {
        local.cluster.properties(key).is_none_or(|properties| properties.ordering == CommandOrdering::Relaxed)
    };
    let is_upgraded = local.cluster.map.layout().cluster_version() >= ClusterVersion::SECOND;
    match request.purpose {
        LockPurpose::Program if !is_upgraded => Some(Err(PutError::NeedsUpgrade(ClusterVersion::SECOND))),
        LockPurpose::Program => None,
        LockPurpose::Ordering if request.keys.iter().all(is_relaxed) => {
            Some(Ok(LockGrant::none(request.keys.len())))
        }
        LockPurpose::Ordering | LockPurpose::Block => {
            (!is_upgraded || planted!(NoLocks)).then(|| Ok(LockGrant::none(request.keys.len())))
        }
    }
}

impl Coordinator {
    /// Starts acquiring locks for a client of this node.
    pub fn start_lock(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        request: ClientLock,
    ) {
        debug_assert!(
            request.keys.is_sorted_by(|one, next| one.0 < next.0),
            "the keys must be in ascending order"
        );
        if let Some(response) = response_without_locks(local, &request) {
            return local.cx.reply(request_id, Response::Lock(response));
        }
        if self.is_overloaded(local.cx) {
            local.cx.stats.requests_overloaded += 1;
            return local.cx.reply(request_id, Response::Lock(Err(PutError::Overloaded)));
        }
        let name = SetName { purpose: request.purpose, keys: request.keys };
        let LockSets { sets, lines } = &mut self.lock_sets;
        // A private copy takes several round trips, so its client gains little from sharing a lock.
        let mut line = (name.purpose != LockPurpose::Program).then(|| lines.entry(name.clone()).or_default());
        if let Some(last) = line.as_ref().and_then(|line| sets.get_mut(*line.back()?))
            && matches!(last.stage, Stage::Forming)
            && last.clients.len() < MAX_TURNS
        {
            return last.clients.push(request_id);
        }
        let hash =
            |(key, _): &(Key, LockMode)| (local.cluster.map.hash_key(key.clone()).hash, KeyState::Free);
        let keys = name.keys.iter().map(hash).collect();
        let memory = self.memory.acquire(name.keys.iter().map(|(key, _)| key.as_bytes().len()).sum());
        let deadline = local.cx.deadline_after(request.timeout_ms);
        let started_at = local.cx.now.monotonic;
        let clients = vec![request_id];
        let set = LockSet {
            name,
            keys,
            clients,
            stage: Stage::Forming,
            attempt: 0,
            started_at,
            backoff_us: BACKOFF_US,
        };
        let id = sets.insert(local.cx, deadline, memory, set).id();
        if let Some(line) = &mut line {
            line.push_back(id);
        }
        if line.is_none_or(|line| line.len() == 1) {
            self.continue_set(local, id);
        }
    }

    /// Takes the next step of a set that awaits no reply: waits for the first taken key, tries the free ones, or responds.
    fn continue_set(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(set) = self.lock_sets.sets.get_mut(id) else { return debug_panic!("the set has ended") };
        let (action, positions) = match set.keys.iter().position(|(_, state)| *state == KeyState::Taken) {
            Some(first) => {
                if !planted!(KeepLaterKeys) {
                    set.release_from(local, first);
                }
                local.cx.stats.locks_awaited += 1;
                (LockAction::Wait, first..first + 1)
            }
            None => (LockAction::Try, 0..set.keys.len()),
        };
        set.attempt += 1;
        let mut targets = Vec::new();
        for at in positions.filter(|at| matches!(set.keys[*at].1, KeyState::Free | KeyState::Taken)) {
            let hash = set.keys[at].0;
            let partition = local.cluster.map.layout().partition_of(hash);
            let ranking = Ranking::of_key(local, local.cx.local_id().0, partition, &set.name.keys[at].0);
            let request = |coordinator| KeyState::Requested(Target { coordinator, attempt: set.attempt });
            let obstacle = match ranking.choose(&[]) {
                _ if !ranking.is_routed && set.name.purpose == LockPurpose::Program => {
                    return self.fail_set(local, id, &PutError::Unsupported);
                }
                _ if !ranking.is_routed => Ok(KeyState::Unlockable),
                Choice::Local => Ok(request(local.cx.local_id())),
                Choice::Remote { owner, next_hop } if self.silence.is_silent(next_hop) => {
                    Err(Obstacle::Silent(owner))
                }
                Choice::Remote { owner, .. } => Ok(request(owner)),
                Choice::Wait(owner) => Err(Obstacle::Handover(owner)),
                Choice::Unavailable(owner) => Err(Obstacle::NoOwner(owner)),
                Choice::None => Err(Obstacle::NoOwner(local.cx.local_id())),
            };
            match obstacle {
                Ok(state) => targets.push((at, state)),
                Err(obstacle) => return self.on_obstacle(local, id, hash, obstacle),
            }
        }
        let requested = targets.iter().filter(|(_, state)| state.target().is_some()).count();
        for (at, state) in targets {
            set.keys[at].1 = state;
        }
        if requested == 0 {
            return self.grant_set(local, id);
        }
        set.stage = Stage::Acquiring { action, requested, sent_at: local.cx.now.monotonic };
        set.send_requests(local, action);
        self.silence.set_timer(local.cx);
    }

    /// Releases all keys, and then tries again after a delay, or continues without locks if that would wait for a failover.
    fn on_obstacle(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        hash: KeyHash,
        obstacle: Obstacle,
    ) {
        let Some(set) = self.lock_sets.sets.get_mut(id) else { return debug_panic!("the set has ended") };
        match planted!(WaitForHandover) {
            true => set
                .keys
                .iter_mut()
                .filter(|(_, state)| matches!(state, KeyState::Requested(_)))
                .for_each(|(_, state)| *state = KeyState::Free),
            false => set.release_from(local, 0),
        }
        let partition = local.cluster.map.layout().partition_of(hash);
        let is_program = set.name.purpose == LockPurpose::Program;
        let (owner, is_failover) = match obstacle {
            Obstacle::NoOwner(owner) if is_program => {
                return self.fail_set(
                    local,
                    id,
                    &PutError::NoCoordinator(failed_at(owner, ReplicaError::Down)),
                );
            }
            Obstacle::Handover(owner) => (owner, self.silence.is_failover(local, partition, set.started_at)),
            Obstacle::Silent(owner) | Obstacle::NoOwner(owner) => (owner, true),
        };
        if is_failover && !is_program {
            local.cx.stats.requests_unordered += set.clients.len() as u64;
            return self.grant_set(local, id);
        }
        set.stage = Stage::Paused(owner);
        local.cx.timers.set(local.cx.now.monotonic + set.backoff_us.advance(), Timer::LockRetry(id));
        self.silence.set_timer(local.cx);
    }

    /// Tries the keys of a paused set again.
    pub fn on_lock_retry(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        if self.lock_sets.sets.get(id).is_some_and(|set| matches!(set.stage, Stage::Paused(_))) {
            self.continue_set(local, id);
        }
    }

    /// Gives the clients of a set the locks that it holds, if any.
    fn grant_set(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(set) = self.lock_sets.sets.get_mut(id) else { return debug_panic!("the set has ended") };
        let cx = &mut *local.cx;
        let locked_at = Timestamp::from_micros(local.cluster.clock.write_time_us(cx.now));
        for (turn, client) in (0..).zip(&set.clients) {
            cx.reply(
                *client,
                Response::Lock(Ok(LockGrant { set: id.0, turn, tickets: set.tickets(cx, turn, locked_at) })),
            );
        }
        let name = set.name.clone();
        if set.keys.iter().any(|(_, state)| state.target().is_some()) {
            cx.stats.locks_acquired += set.clients.len() as u64;
            set.stage = Stage::Held { turns: set.all_turns(), since: cx.now.monotonic };
            set.set_deadline(cx, cx.now.monotonic + MAX_HOLD_US);
        } else {
            self.lock_sets.sets.remove(cx, id);
        }
        self.leave_line(local, &name, id);
    }

    /// Ends a set that is not held, with an error for each of its clients.
    fn fail_set(&mut self, local: &mut ShardContext<'_>, id: RequestId, error: &PutError) {
        let Some(mut set) = self.lock_sets.sets.remove(local.cx, id) else {
            return debug_panic!("the set has ended");
        };
        set.release_from(local, 0);
        for client in &set.clients {
            local.cx.reply(*client, Response::Lock(Err(error.clone())));
        }
        self.leave_line(local, &set.name, id);
    }

    /// Starts acquiring the next set with the same name, if `id` was the first.
    fn leave_line(&mut self, local: &mut ShardContext<'_>, name: &SetName, id: RequestId) {
        let Some(line) = self.lock_sets.lines.get_mut(name) else { return };
        let was_first = line.front() == Some(&id);
        line.retain(|other| *other != id);
        match line.front().copied() {
            None => drop(self.lock_sets.lines.remove(name)),
            Some(next) if was_first => self.continue_set(local, next),
            Some(_) => {}
        }
    }

    /// Fails a set that is not held by its deadline, or ends the locks of one that has been held for too long.
    pub fn on_lock_deadline(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(set) = self.lock_sets.sets.get_mut(id) else { return };
        match set.stage {
            Stage::Forming | Stage::Acquiring { .. } => {
                local.cx.stats.requests_overloaded += set.clients.len() as u64;
                self.fail_set(local, id, &PutError::Overloaded);
            }
            Stage::Paused(owner) => self.fail_set(local, id, &not_coordinator(owner)),
            Stage::Held { .. } => self.abandon_set(local, id),
        }
    }

    /// Releases the keys of a set whose clients are still running.
    fn abandon_set(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        if let Some(mut set) = self.lock_sets.sets.remove(local.cx, id) {
            local.cx.stats.locks_revoked += 1;
            set.release_from(local, 0);
        }
    }

    /// Ends a client's turn on some of its keys.
    pub fn unlock(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        request: &ClientUnlock,
    ) {
        local.cx.reply(request_id, Response::Accepted);
        let id = RequestId(request.set);
        let Some(set) = self.lock_sets.sets.get_mut(id) else { return };
        set.send(local, LockAction::Release, turn_bit(request.turn), request.keys.iter().copied());
        if let Stage::Held { turns, .. } = &mut set.stage
            && request.is_last
        {
            *turns &= !turn_bit(request.turn);
            if *turns == 0 {
                self.lock_sets.sets.remove(local.cx, id);
            }
        }
    }

    /// Handles a coordinator's outcomes, and releases the granted locks that no client needs.
    pub fn on_lock_reply(&mut self, local: &mut ShardContext<'_>, reply: LockReply) {
        let LockReply { lock, coordinator, .. } = reply;
        let id = RequestId(lock.set);
        if lock.node != local.cx.local_id() {
            return local.cx.send(lock.node, id, MESSAGE_TTL_US, PeerMessage::LockReply(reply));
        }
        let target = Target { coordinator, attempt: lock.attempt };
        let mut set = self.lock_sets.sets.get_mut(id).map(|set| &mut set.state);
        let mut unneeded = BTreeMap::<u64, Vec<LockedKey>>::new();
        let mut moved = None;
        for (locked, outcome) in reply.outcomes {
            let known = set.as_deref_mut().and_then(|LockSet { name, keys, stage, .. }| {
                let at = name.keys.binary_search_by(|(key, _)| key.cmp(&locked.key)).ok()?;
                (keys[at].1.target() == Some(target)).then(|| (&mut keys[at].1, stage))
            });
            match (known, outcome) {
                (Some((KeyState::Requested(_), _)), LockOutcome::Moved) => moved = Some(KeyHash(locked.hash)),
                (Some((state @ KeyState::Requested(_), Stage::Acquiring { requested, .. })), _) => {
                    *requested -= 1;
                    *state = match outcome {
                        LockOutcome::Granted { is_settled } => KeyState::Held { target, is_settled },
                        LockOutcome::Taken | LockOutcome::Moved => KeyState::Taken,
                    };
                }
                (Some((_, Stage::Held { turns, .. })), LockOutcome::Granted { .. }) => {
                    unneeded.entry(!*turns).or_default().push(locked);
                }
                (None, LockOutcome::Granted { .. }) => unneeded.entry(u64::MAX).or_default().push(locked),
                (Some(_) | None, _) => {}
            }
        }
        let is_complete = set.is_some_and(|set| matches!(set.stage, Stage::Acquiring { requested: 0, .. }));
        for (turns, keys) in unneeded {
            send(
                local,
                Lock { lock, coordinator, action: LockAction::Release, turns, awaits_writes: false, keys },
            );
        }
        if let Some(hash) = moved {
            self.on_obstacle(local, id, hash, Obstacle::Handover(coordinator));
        } else if is_complete {
            self.continue_set(local, id);
        }
    }

    /// Starts again with a set whose request could not be sent to `node`.
    pub(crate) fn on_lock_undelivered(&mut self, local: &mut ShardContext<'_>, id: RequestId, node: NodeId) {
        let Some(set) = self.lock_sets.sets.get(id) else { return };
        let is_affected = |state| matches!(state, KeyState::Requested(target) if next_hop(local, target.coordinator) == node);
        if let Some(&(hash, _)) = set.keys.iter().find(|(_, state)| is_affected(*state)) {
            self.on_obstacle(local, id, hash, Obstacle::Handover(node));
        }
    }

    /// Releases the sets that have a key at a failed node, so that their other keys do not wait for the failover. Repeats the
    /// requests that may have been lost.
    pub(crate) fn check_lock_sets(&mut self, local: &mut ShardContext<'_>, awaited: &mut AwaitedPeers) {
        let now = local.cx.now.monotonic;
        for id in self.lock_sets.sets.ids_where(|_| true) {
            let Some(set) = self.lock_sets.sets.get_mut(id) else { continue };
            let mut coordinators =
                set.keys.iter().filter_map(|(hash, state)| Some((*hash, state.target()?.coordinator)));
            // The set may still need its other keys after a node has handed over.
            let is_held = matches!(set.stage, Stage::Held { .. });
            let is_lost =
                |node| self.silence.has_failed(local, node) && !(is_held && has_handed_over(local, node));
            let failed = coordinators.clone().find(|(_, node)| is_lost(*node));
            match (set.stage, failed) {
                (Stage::Forming, _) => {}
                (Stage::Paused(owner), _) => awaited.add(local, owner, set.started_at),
                (Stage::Acquiring { .. }, Some((hash, node))) => {
                    let obstacle = if has_handed_over(local, node) {
                        Obstacle::Handover(node)
                    } else {
                        Obstacle::Silent(node)
                    };
                    self.on_obstacle(local, id, hash, obstacle);
                }
                (Stage::Held { .. }, Some(_)) => self.abandon_set(local, id),
                (Stage::Acquiring { sent_at: since, .. } | Stage::Held { since, .. }, None) => {
                    for (_, node) in &mut coordinators {
                        awaited.add(local, node, since);
                    }
                    if let Stage::Acquiring { action, requested, .. } = set.stage
                        && now.since(since) >= RESEND_US
                    {
                        set.stage = Stage::Acquiring { action, requested, sent_at: now };
                        set.send_requests(local, action);
                    }
                }
            }
        }
    }
}
