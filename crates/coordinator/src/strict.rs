//! Proposes the operations on strict keys, which are linearizable. The rule numbers are those of
//! `docs/strict-protocol.md`.
//!
//! The protocol is CASPaxos (Rystsov, 2018) with one promise per partition. An operation reads the key from a
//! majority of the owners under a ballot, [decides](decide) on the proposer's replica, and writes the result to
//! a majority under the same ballot. [`Coordinator::on_proposal`] contains all stages.
//!
//! Every operation, including a read, arrives here as a put, so routing, deduplication and batching are those of
//! other keys. Routing affects only speed: any number of owners may propose at the same time.

mod decide;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gramme_api::{ClientGet, GetResult, HashedKey, Response, Validity};
use gramme_base::{Backoff, debug_panic, planted};
use gramme_cluster::QuorumSpec;
use gramme_object::{Ballot, CrdtOutcome, Key, MessageObject, Mutation, Rank, WriteOp};
use gramme_quorum::{
    GetError, GetOptions, Interruption, PutError, PutOptions, QuorumNotMet, Receipt, ReplicaError, ReplicaSet,
};
use gramme_ring::{NodeId, PartitionId, change::Assignment};
use gramme_shard::{ShardContext, request_header, to_replica_error};
use gramme_step::{ClientRequestId, LoadFailed, MissedWrite, RequestId, StepContext, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{LockedStep, Put, PutOrder, PutOutput, StrictReply, StrictRequest};

use self::decide::{Decision, decide};
use crate::dedup::{PutId, PutRequester};
use crate::forward::not_coordinator;
use crate::route::is_proposer;
use crate::table::{Entry, Request, RequestTable};
use crate::{Coordinator, failed_at};

/// The longest wait after an operation's first conflict, in microseconds. It doubles with each further one.
const BACKOFF_US: Backoff<u64> = Backoff::new(4_000, 250_000);
/// The number of rewrites for garbage collection that run at a time, apart from those that writes pay for.
const BACKGROUND_REWRITES: usize = 32;
/// The number of waiting rewrites that each write starts. A write leaves at most one key to rewrite, so a backlog
/// shrinks however many clients there are.
const REWRITES_PER_WRITE: usize = 2;
/// The maximum number of keys that wait for a rewrite. The others are found again when there is room.
const MAX_WAITING_REWRITES: usize = 8_192;
/// The number of unanswered writes beyond which the oldest one counts as missed.
const MAX_UNANSWERED_WRITES: usize = 1_024;

/// What the client is told once a majority has confirmed it: a result, or a rejection such as a failed condition.
type Answer = Result<PutOutput, PutError>;

/// The versions that are being written to a majority, each with the operations that wait for it.
type WritesInFlight = BTreeMap<(Key, Rank), Vec<RequestId>>;

/// The operations that one shard is proposing.
#[derive(Debug, Default)]
pub(crate) struct Proposals {
    /// The operations by the request ID of their current stage, so that replies to earlier stages are ignored.
    running: RequestTable<Proposal>,
    writing: WritesInFlight,
    /// The writes of ended operations that an owner has not answered. An operation waits only for a majority.
    unanswered: BTreeMap<(RequestId, NodeId), HashedKey>,
    waiting_rewrites: RewriteQueue,
    running_rewrites: usize,
    is_starting_rewrites: bool,
}

/// The keys that wait for a rewrite for garbage collection, in order and without duplicates.
#[derive(Debug, Default)]
struct RewriteQueue {
    order: VecDeque<Key>,
    keys: BTreeSet<Key>,
}

impl RewriteQueue {
    fn len(&self) -> usize {
        self.order.len()
    }

    /// Adds `key` unless the queue is full or has it.
    fn push(&mut self, key: Key) {
        if self.len() < MAX_WAITING_REWRITES && self.keys.insert(key.clone()) {
            self.order.push_back(key);
        }
    }

    fn pop(&mut self) -> Option<Key> {
        let key = self.order.pop_front()?;
        self.keys.remove(&key);
        Some(key)
    }
}

/// An in-flight operation on a strict key.
#[derive(Debug)]
struct Proposal {
    /// The ID under which a client waits, or `None` for a rewrite for garbage collection.
    put_id: Option<PutId>,
    hashed_key: HashedKey,
    put: Put,
    ballot: Ballot,
    stage: Stage,
    /// The owners that have accepted the current request, each with the version that it returned for a read.
    accepted: Vec<(NodeId, Option<(Rank, MessageObject)>)>,
    failed: Vec<(NodeId, ReplicaError)>,
    /// The versions in which the operation has changed the key, oldest first. Any of them may take effect.
    writes: Vec<(Rank, PutOutput)>,
    /// Whether an owner has rejected the current ballot, so that a retry is scheduled.
    is_preempted: bool,
    backoff_us: Backoff<u64>,
}

impl Request for Proposal {
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer> = Some(Timer::Strict);
}

#[derive(Debug)]
enum Stage {
    Reading,
    /// A majority has answered the read, and the operation waits for its key.
    Loading,
    /// The operation's scripts run on the version `base` at the Unix time `now_ms`, or have produced `outcome`.
    Scripts {
        base: Option<Rank>,
        now_ms: u64,
        outcome: Option<Box<Result<CrdtOutcome, PutError>>>,
    },
    Writing(Rank, Box<Answer>),
    /// The answer is valid once another operation's write of this version has reached a majority (rule 7).
    AwaitingWrite(Rank, Box<Answer>),
}

/// An event that advances an operation on a strict key.
pub(crate) enum ProposalEvent {
    /// The operation has started, or starts again after a conflict or a change of owners.
    Started,
    /// An owner has accepted or failed the current request.
    Responded,
    Loaded(Result<(), LoadFailed>),
    ScriptsFinished(Result<CrdtOutcome, PutError>),
}

impl Proposals {
    pub(crate) fn len(&self) -> usize {
        self.running.len()
    }

    /// Returns the key of operation `id`, if it is running.
    pub(crate) fn key_of(&self, id: RequestId) -> Option<&HashedKey> {
        self.running.get(id).map(|proposal| &proposal.hashed_key)
    }

    /// Returns the ID under which a client waits for operation `id`.
    pub(crate) fn put_id_of(&self, id: RequestId) -> Option<PutId> {
        self.running.get(id)?.put_id
    }

    /// Returns the key of each running operation, with the ID under which a client waits for it.
    pub(crate) fn operations(&self) -> impl Iterator<Item = (Option<PutId>, &Key)> {
        self.running.iter().map(|proposal| (proposal.put_id, &proposal.put.key))
    }

    /// Returns the IDs of all running operations.
    pub(crate) fn ids(&self) -> Vec<RequestId> {
        self.running.ids_where(|_| true)
    }

    /// Records the owners that have not accepted the write of an operation that has ended.
    fn record_missed(&mut self, local: &mut ShardContext<'_>, id: RequestId, proposal: &Entry<Proposal>) {
        let cluster = local.cluster;
        for owner in cluster
            .map
            .all_owners(proposal.hashed_key.partition)
            .filter(|owner| !proposal.has_accepted(*owner))
        {
            // The key must not keep the buffer of its request alive.
            let hashed_key = HashedKey { key: proposal.hashed_key.key.detached(), ..proposal.hashed_key };
            if proposal.has_failed(owner) || !local.cluster.link(owner).is_alive() {
                local.cx.missed_writes.push(MissedWrite { owner, hashed_key });
            } else {
                self.unanswered.insert((id, owner), hashed_key);
            }
        }
        while self.unanswered.len() > MAX_UNANSWERED_WRITES
            && let Some(((_, owner), hashed_key)) = self.unanswered.pop_first()
        {
            local.cx.missed_writes.push(MissedWrite { owner, hashed_key });
        }
    }

    /// Reports the writes that `owner` had not answered when its connection was lost as missed.
    pub(crate) fn report_unanswered(&mut self, cx: &mut StepContext, owner: NodeId) {
        self.unanswered.retain(|(_, node), hashed_key| {
            if *node == owner {
                cx.missed_writes.push(MissedWrite { owner, hashed_key: hashed_key.clone() });
            }
            *node != owner
        });
    }

    /// Returns `true` if no operation is running or waiting.
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
            && self.writing.is_empty()
            && self.running_rewrites == 0
            && self.waiting_rewrites.len() == 0
    }
}

/// Ends the write of an operation, if it has one in flight, and wakes the operations that waited for it in vain.
///
/// They start again from a timer, because a change of the layout may not have been applied to them yet.
fn abandon_write(cx: &mut StepContext, writing: &mut WritesInFlight, proposal: &Proposal) {
    if let Stage::Writing(rank, _) = proposal.stage {
        for id in writing.remove(&(proposal.put.key.clone(), rank)).unwrap_or_default() {
            cx.timers.set(cx.now.monotonic, Timer::Strict(id));
        }
    }
}

/// Returns `true` if the put only reads a strict key.
pub(crate) fn is_strict_read(put: &Put) -> bool {
    matches!(&put.mutation.op, WriteOp::Commands(commands) if commands.is_empty()) && put.key.is_strict()
}

/// Returns the put that reads a strict key.
fn read_as_put(key: Key, options: PutOptions) -> Put {
    Put::new(key, Mutation::new(WriteOp::Commands(Vec::new())), options, GetOptions::default())
}

/// Checks that this node is an owner that has received the partition, and has not lost data (rules 3 and 12).
///
/// An old owner may propose until the transfer ends, so that it can finish its operations when the reads switch.
pub(crate) fn check_can_propose(
    local: &ShardContext<'_>,
    partition: PartitionId,
) -> Result<(), ReplicaError> {
    let map = &local.cluster.map;
    let has_data = map.read_owners(partition).any(|owner| owner == local.cx.local_id())
        || matches!(map.layout().assignment(partition), Some(Assignment::WriteBothReadNew { .. }));
    if !local.store.owns(partition) || !has_data {
        return Err(ReplicaError::NotOwner);
    }
    Ok(local.store.check_eligible(partition)?)
}

/// Returns `true` if the owners that match `counts` are a majority of each owner set (rules 2 and 11).
fn is_majority(
    local: &ShardContext<'_>,
    partition: PartitionId,
    is_write: bool,
    counts: impl Fn(NodeId) -> bool,
) -> bool {
    let sets = local.cluster.map.write_sets(partition, QuorumSpec::CLUSTER_MAJORITY);
    let is_joint = if is_write { !planted!(StrictWriteOneSet) } else { !planted!(StrictReadOneSet) };
    let counts = |owner: &&NodeId| {
        counts(**owner) || planted!(StrictSloppyQuorum) && !local.cluster.link(**owner).is_alive()
    };
    let mut sets = std::iter::once(&sets.current).chain(sets.pending.as_ref().filter(|_| is_joint));
    sets.all(|set| set.owners.iter().filter(counts).count() >= set.required.into())
}

/// Returns `true` if this node should rewrite the partition's keys for garbage collection, and is likely to succeed.
fn can_rewrite(local: &ShardContext<'_>, partition: PartitionId) -> bool {
    is_proposer(local, partition)
        && check_can_propose(local, partition).is_ok()
        && is_majority(local, partition, true, |owner| local.cluster.link(owner).is_alive())
}

impl Entry<Proposal> {
    fn has_accepted(&self, owner: NodeId) -> bool {
        self.accepted.iter().any(|(node, _)| *node == owner)
    }

    /// Records that `owner` has accepted the current request, or that it has failed if keeping its `version` would
    /// exceed the node's request memory of `max_bytes`. Owners that return the same version share one copy.
    fn accept(&mut self, owner: NodeId, version: Option<(Rank, MessageObject)>, max_bytes: u64) {
        let Some((rank, bytes)) = version else { return self.accepted.push((owner, None)) };
        let mut versions = self.accepted.iter().filter_map(|(_, version)| version.as_ref());
        let same = versions.find(|(other, _)| *other == rank).cloned();
        if same.is_some() || self.memory.try_grow(bytes.len(), max_bytes) {
            self.accepted.push((owner, Some(same.unwrap_or((rank, bytes)))));
        } else {
            self.failed.push((owner, ReplicaError::Overloaded));
        }
    }

    fn has_failed(&self, owner: NodeId) -> bool {
        self.failed.iter().any(|(node, _)| *node == owner)
    }

    fn is_awaiting(&self, owner: NodeId) -> bool {
        matches!(self.stage, Stage::Reading | Stage::Writing(..))
            && !self.has_accepted(owner)
            && !self.has_failed(owner)
    }

    /// Returns `true` if the operation may decide without a read, because this node's version has the current
    /// ballot (rule 6). Scripts always read, or one that changes nothing would run twice.
    fn can_skip_read(&self, local: &mut ShardContext<'_>) -> bool {
        let rank = local.store.load_if_cached(&self.hashed_key).and_then(|cached| cached.object.rank());
        rank.is_some_and(|rank| rank.ballot == self.ballot || planted!(StrictSkipReadAlways))
            && !is_strict_read(&self.put)
            && !self.put.mutation.has_scripts()
            // Without a majority, a read fails with a definite outcome.
            && is_majority(local, self.hashed_key.partition, true, |owner| local.cluster.link(owner).is_alive())
    }

    fn not_met(&self, local: &ShardContext<'_>) -> QuorumNotMet {
        let mut failed = self.failed.clone();
        if self.deadline() <= local.cx.now.monotonic {
            let owners = local.cluster.map.all_owners(self.hashed_key.partition);
            failed.extend(
                owners.filter(|owner| self.is_awaiting(*owner)).map(|owner| (owner, ReplicaError::Timeout)),
            );
        }
        // During a transfer, report the owner set that is furthest from its majority.
        let sets = local.cluster.map.write_sets(self.hashed_key.partition, QuorumSpec::CLUSTER_MAJORITY);
        let responded = |set: &ReplicaSet| -> Vec<NodeId> {
            set.owners.iter().copied().filter(|owner| self.has_accepted(*owner)).collect()
        };
        let missing = |set: &ReplicaSet| usize::from(set.required).saturating_sub(responded(set).len());
        let set = sets
            .pending
            .as_ref()
            .filter(|set| missing(set) > missing(&sets.current))
            .unwrap_or(&sets.current);
        QuorumNotMet::new(set.required, responded(set), failed)
    }

    /// Returns what has kept the operation from finishing, or `None` if too few owners have responded.
    /// `has_scripts` tells whether scripts are running on its key.
    fn interruption(&self, has_scripts: bool) -> Option<Interruption> {
        match self.stage {
            _ if self.is_preempted => Some(Interruption::Conflict),
            Stage::Reading | Stage::Writing(..) => None,
            Stage::AwaitingWrite(..) => Some(Interruption::OtherWrite),
            Stage::Loading if !has_scripts => Some(Interruption::Proposer(ReplicaError::Disk)),
            Stage::Loading | Stage::Scripts { .. } => Some(Interruption::Scripts),
        }
    }

    fn receipt(&self, local: &ShardContext<'_>) -> Receipt {
        let mut zones: Vec<u16> =
            self.accepted.iter().map(|(node, _)| local.cluster.map.zone(*node)).collect();
        zones.sort_unstable();
        zones.dedup();
        let acks = self.accepted.len() as u8;
        Receipt { acks, primaries: acks, fallbacks: 0, zones: zones.len() as u8, synced: acks }
    }
}

impl Coordinator {
    /// Advances an operation on a strict key with `event`.
    pub(crate) fn on_proposal(&mut self, local: &mut ShardContext<'_>, id: RequestId, event: ProposalEvent) {
        let Some(proposal) = self.proposals.running.get_mut(id) else { return };
        let partition = proposal.hashed_key.partition;
        let local_id = local.cx.local_id();
        if let Err(failure) = check_can_propose(local, partition) {
            return self.fail_proposal(
                local,
                id,
                Some(PutError::NoCoordinator(failed_at(local_id, failure))),
            );
        }
        let has_read = match event {
            ProposalEvent::Started => {
                abandon_write(local.cx, &mut self.proposals.writing, proposal);
                proposal.ballot = own_ballot(local, partition);
                proposal.is_preempted = false;
                if !proposal.can_skip_read(local) || self.script_locks.is_locked(&proposal.put.key) {
                    return self.send_requests(local, id, Stage::Reading, None);
                }
                false
            }
            ProposalEvent::Responded => {
                debug_assert!(
                    matches!(proposal.stage, Stage::Reading | Stage::Writing(..)),
                    "no request is in flight"
                );
                let is_write = matches!(proposal.stage, Stage::Writing(..));
                if !is_majority(local, partition, is_write, |owner| proposal.has_accepted(owner)) {
                    let is_possible =
                        is_majority(local, partition, is_write, |owner| !proposal.has_failed(owner));
                    if !is_possible && !proposal.is_preempted {
                        self.fail_proposal(local, id, None);
                    }
                    return;
                }
                return match std::mem::replace(&mut proposal.stage, Stage::Loading) {
                    Stage::Writing(rank, answer) => {
                        let key = proposal.put.key.clone();
                        self.answer_proposal(local, id, *answer);
                        self.answer_waiters(local, key, rank);
                    }
                    _ => local.store.load_for_request(local.cx, &proposal.hashed_key, id),
                };
            }
            ProposalEvent::ScriptsFinished(result) => {
                let Stage::Scripts { outcome, .. } = &mut proposal.stage else {
                    return debug_panic!("the operation runs no scripts");
                };
                *outcome = Some(Box::new(result));
                return local.store.load_for_request(local.cx, &proposal.hashed_key, id);
            }
            ProposalEvent::Loaded(Err(LoadFailed)) => {
                return self.fail_proposal(local, id, Some(PutError::Disk));
            }
            ProposalEvent::Loaded(Ok(())) if self.script_locks.wait_if_locked(&proposal.put.key, id) => {
                return;
            }
            ProposalEvent::Loaded(Ok(())) => true,
        };
        self.decide_proposal(local, id, has_read);
    }

    /// Runs an operation on this node's replica, and starts the stage that follows from the result.
    fn decide_proposal(&mut self, local: &mut ShardContext<'_>, id: RequestId, has_read: bool) {
        let Some(proposal) = self.proposals.running.get_mut(id) else {
            return debug_panic!("the operation has ended");
        };
        match decide(local, proposal, &self.proposals.writing, has_read) {
            Ok(Decision::Read) => self.send_requests(local, id, Stage::Reading, None),
            Ok(Decision::Retry) => self.preempt(local.cx, id),
            Ok(Decision::RunScripts(write)) => {
                let mutation = proposal.put.mutation.clone();
                let deadline = proposal.deadline();
                let started = self.script_locks.run_scripts(
                    local,
                    &self.memory,
                    id,
                    &proposal.hashed_key,
                    mutation,
                    deadline,
                    *write,
                );
                if let Err(error) = started {
                    self.fail_proposal(local, id, Some(error));
                }
            }
            Ok(Decision::Answer(answer)) => self.answer_proposal(local, id, *answer),
            Ok(Decision::AwaitWrite(rank, answer)) => {
                // The answer may contain the value, and takes the place of the owners' versions.
                for (_, version) in &mut proposal.accepted {
                    *version = None;
                }
                let bytes = local.store.cached(&proposal.hashed_key).map_or(0, |cached| cached.stored.len());
                proposal.memory = self.memory.acquire(proposal.put.mutation.size() + bytes);
                proposal.stage = Stage::AwaitingWrite(rank, answer);
                let waiters = self.proposals.writing.get_mut(&(proposal.put.key.clone(), rank));
                if let Some(waiters) = waiters {
                    waiters.push(id);
                }
            }
            Ok(Decision::Write(rank, stored, answer)) => {
                self.proposals.writing.insert((proposal.put.key.clone(), rank), Vec::new());
                let put_id = proposal.put_id;
                let bytes = stored.len();
                self.send_requests(local, id, Stage::Writing(rank, answer), Some(stored));
                if let Some(put_id) = put_id {
                    self.put_queues.record_write(put_id, bytes);
                    self.start_rewrites(local, REWRITES_PER_WRITE);
                }
            }
            Err(error) => self.fail_proposal(local, id, Some(error)),
        }
    }

    /// Starts a client's read of a strict key, which takes the path of a put.
    pub(crate) fn start_strict_get(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        get: ClientGet,
    ) {
        let options =
            PutOptions { timeout_ms: get.options.timeout_ms, return_body: true, ..PutOptions::default() };
        let put_id =
            PutId { origin: local.cx.local_id().0, boot: local.cx.boot, request: local.cx.next_id() };
        let order = get.ticket.map_or(PutOrder::Queued, |ticket| PutOrder::Locked(ticket, LockedStep::Write));
        let put = Put { order, ..read_as_put(get.key.clone(), options) };
        local.cx.stats.gets_coordinated += 1;
        if self.register_put(local.cx, put_id, &put, PutRequester::StrictReader(request_id, get.key)) {
            self.route_put(local, put_id, local.cluster.map.hash_key(put.key.clone()), put);
        }
    }

    /// Starts proposing an operation on this node.
    pub(crate) fn start_proposal(
        &mut self,
        local: &mut ShardContext<'_>,
        put_id: Option<PutId>,
        hashed_key: HashedKey,
        put: Put,
    ) {
        if let Some(put_id) = put_id.filter(|_| self.is_overloaded_for(local.cx, &put.order)) {
            local.cx.stats.requests_overloaded += 1;
            return self.complete(local.cx, put_id, Err(PutError::Overloaded));
        }
        local.cx.stats.strict_operations += u64::from(put_id.is_some());
        let deadline = local.cx.deadline_after(put.options.timeout_ms);
        let memory = self.memory.acquire(put.mutation.size());
        let proposal = Proposal {
            put_id,
            hashed_key,
            put,
            ballot: Ballot::default(),
            stage: Stage::Loading,
            accepted: Vec::new(),
            failed: Vec::new(),
            writes: Vec::new(),
            is_preempted: false,
            backoff_us: BACKOFF_US,
        };
        let id = self.proposals.running.insert(local.cx, deadline, memory, proposal).id();
        self.on_proposal(local, id, ProposalEvent::Started);
    }

    /// Sends an operation's read, or the encoded state `write`, to all owners under a new request ID.
    fn send_requests(
        &mut self,
        local: &mut ShardContext<'_>,
        old: RequestId,
        stage: Stage,
        write: Option<MessageObject>,
    ) {
        let Some(proposal) = self.proposals.running.renumber(local.cx, old) else {
            return debug_panic!("the operation has ended");
        };
        let ShardContext { cx, cluster, .. } = local;
        let id = proposal.id();
        let partition = proposal.hashed_key.partition;
        debug_assert_eq!(matches!(stage, Stage::Writing(..)), write.is_some());
        proposal.stage = stage;
        proposal.is_preempted = false;
        proposal.accepted.clear();
        proposal.failed.clear();
        proposal.memory =
            self.memory.acquire(proposal.put.mutation.size() + write.as_ref().map_or(0, MessageObject::len));
        let header = request_header(cluster, partition);
        let key = proposal.put.key.clone();
        let request = StrictRequest { header, key, ballot: proposal.ballot, write };
        let ttl_us = proposal.remaining_us(cx).max(1);
        for owner in cluster.map.all_owners(partition) {
            cx.send(owner, id, ttl_us, PeerMessage::Strict(Box::new(request.clone())));
        }
    }

    /// Handles an owner's reply to a read or write of a strict key.
    pub fn on_strict_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: StrictReply,
    ) {
        self.proposals.unanswered.remove(&(id, from));
        let Some(proposal) = self.proposals.running.get_mut(id).filter(|proposal| proposal.is_awaiting(from))
        else {
            return;
        };
        let partition = proposal.hashed_key.partition;
        if local.observe_reply(from, partition, &reply.header) {
            // The operation starts again once this node has the newer layout.
            return;
        }
        let failure = to_replica_error(reply.header.status)
            .filter(|failure| *failure != ReplicaError::Recovering || !planted!(StrictCountRecovering));
        match failure {
            None => proposal.accept(from, reply.version, local.cx.limits.in_flight_bytes),
            Some(failure) => proposal.failed.push((from, failure)),
        }
        if reply.promise > proposal.ballot {
            local.store.raise_promise(local.cx, partition, reply.promise);
            // The other owners may still form a majority for a write.
            self.preempt(local.cx, id);
        }
        self.on_proposal(local, id, ProposalEvent::Responded);
    }

    /// Records that `node` did not answer the current request of operation `id`, and will not.
    pub(crate) fn on_strict_failure(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        failure: ReplicaError,
    ) {
        if let Some(proposal) =
            self.proposals.running.get_mut(id).filter(|proposal| proposal.is_awaiting(node))
            && local.cluster.map.layout().is_any_owner(proposal.hashed_key.partition, node)
        {
            proposal.failed.push((node, failure));
            self.on_proposal(local, id, ProposalEvent::Responded);
        }
    }

    /// Schedules a retry with a higher ballot. The delay is random, so that two proposers stop interrupting each
    /// other.
    fn preempt(&mut self, cx: &mut StepContext, id: RequestId) {
        let Some(proposal) = self.proposals.running.get_mut(id).filter(|proposal| !proposal.is_preempted)
        else {
            return;
        };
        cx.stats.strict_conflicts += 1;
        let retry_at = cx.now.monotonic + cx.random() % proposal.backoff_us.advance();
        cx.timers.set(retry_at.min(proposal.deadline()), Timer::Strict(id));
        proposal.is_preempted = true;
    }

    /// Fails an operation at its deadline, or retries it after a conflict or the failure of the write that it awaited.
    pub fn on_strict_timer(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        match self.proposals.running.get(id) {
            Some(proposal) if proposal.deadline() <= local.cx.now.monotonic => {
                self.fail_proposal(local, id, None);
            }
            Some(proposal) if proposal.is_preempted => self.on_proposal(local, id, ProposalEvent::Started),
            Some(proposal) => {
                if let Stage::AwaitingWrite(rank, _) = proposal.stage
                    && !self.proposals.writing.contains_key(&(proposal.put.key.clone(), rank))
                {
                    self.on_proposal(local, id, ProposalEvent::Started);
                }
            }
            None => {}
        }
    }

    /// Starts the operations again whose partition matches `is_affected`, because it changed owners or lost data.
    pub(crate) fn restart_proposals(
        &mut self,
        local: &mut ShardContext<'_>,
        is_affected: impl Fn(&ShardContext<'_>, PartitionId) -> bool,
    ) {
        for id in self.proposals.ids() {
            let Some(Proposal { hashed_key, .. }) =
                self.proposals.running.get_mut(id).map(|proposal| &mut proposal.state)
            else {
                continue;
            };
            hashed_key.partition = local.cluster.map.layout().partition_of(hashed_key.hash);
            if is_affected(local, hashed_key.partition) {
                self.on_proposal(local, id, ProposalEvent::Started);
            }
        }
    }

    /// Leaves the operations that are still reading to their keys' new proposers, which wait for them.
    pub(crate) fn hand_over_reading_proposals(&mut self, local: &mut ShardContext<'_>) {
        let is_reading = |proposal: &Proposal| {
            matches!(proposal.stage, Stage::Reading | Stage::Loading)
                && proposal.writes.is_empty()
                && self.draining.contains(&proposal.put_id)
        };
        for id in self.proposals.running.ids_where(is_reading) {
            self.fail_proposal(local, id, Some(not_coordinator(local.cx.local_id())));
        }
    }

    fn answer_proposal(&mut self, local: &mut ShardContext<'_>, id: RequestId, answer: Answer) {
        let Some(proposal) = self.remove_proposal(local, id) else {
            return debug_panic!("the operation has ended");
        };
        let Some(put_id) = proposal.put_id else { return };
        let with_receipt = |result: PutOutput| match result.dot {
            Some(_) => PutOutput { receipt: proposal.receipt(local), ..result },
            None => result,
        };
        let outcome = answer.map(with_receipt);
        self.complete(local.cx, put_id, outcome);
    }

    /// Answers the operations that waited for the version `rank` of `key`, which a majority has stored.
    fn answer_waiters(&mut self, local: &mut ShardContext<'_>, key: Key, rank: Rank) {
        for id in self.proposals.writing.remove(&(key, rank)).unwrap_or_default() {
            if let Some(waiter) = self.proposals.running.get_mut(id)
                && matches!(waiter.stage, Stage::AwaitingWrite(awaited, _) if awaited == rank)
                && let Stage::AwaitingWrite(_, answer) = std::mem::replace(&mut waiter.stage, Stage::Loading)
            {
                self.answer_proposal(local, id, *answer);
            }
        }
    }

    /// Ends an operation that no majority has confirmed. `rejection` is the reason if it lies with this node, in
    /// which case another owner may still take the operation.
    fn fail_proposal(&mut self, local: &mut ShardContext<'_>, id: RequestId, rejection: Option<PutError>) {
        let Some(mut proposal) = self.remove_proposal(local, id) else {
            return debug_panic!("the operation has ended");
        };
        let Some(put_id) = proposal.put_id else { return };
        let interruption = proposal.interruption(self.script_locks.is_locked(&proposal.put.key));
        // Rule 10.
        let has_written = !proposal.writes.is_empty() && !planted!(StrictFailAfterWrite);
        let error = match (rejection, interruption) {
            (Some(rejection), _) if has_written => PutError::Unconfirmed(to_interruption(&rejection)),
            (Some(rejection), _) => {
                proposal.put.options.timeout_ms = proposal.remaining_ms(local.cx);
                return self.start_again(local, put_id, proposal.state.put, Some(rejection));
            }
            (None, Some(reason)) if has_written => PutError::Unconfirmed(reason),
            (None, Some(reason)) => PutError::Interrupted(reason),
            (None, None) if has_written => PutError::Unavailable(proposal.not_met(local)),
            (None, None) => PutError::ReadQuorumNotMet(proposal.not_met(local)),
        };
        local.cx.stats.strict_failed += 1;
        self.complete(local.cx, put_id, Err(error));
    }

    fn remove_proposal(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
    ) -> Option<Box<Entry<Proposal>>> {
        let proposal = self.proposals.running.remove(local.cx, id)?;
        abandon_write(local.cx, &mut self.proposals.writing, &proposal);
        if matches!(proposal.stage, Stage::Writing(..)) || !proposal.writes.is_empty() {
            for (node, _) in &proposal.failed {
                local.cx.mark_stale(*node);
            }
            self.proposals.record_missed(local, id, &proposal);
        }
        if proposal.put_id.is_none() {
            self.proposals.running_rewrites -= 1;
            self.start_rewrites(local, 0);
        }
        Some(proposal)
    }

    /// Reads a strict key that has expired or whose tombstone has an old ballot, if this node is its proposer. By
    /// rules 7 and 8, the read leaves a tombstone that can be collected.
    pub fn queue_rewrite(&mut self, local: &mut ShardContext<'_>, hashed_key: HashedKey) {
        if is_proposer(local, hashed_key.partition) {
            self.proposals.waiting_rewrites.push(hashed_key.key);
            self.start_rewrites(local, 0);
        }
    }

    /// Has sweeps find the keys again that were not rewritten, because the queue was full, the rewrite failed or
    /// another node was the proposer.
    pub fn refill_rewrites(&self, local: &mut ShardContext<'_>) {
        let waiting = self.proposals.waiting_rewrites.len();
        if waiting <= MAX_WAITING_REWRITES / 2 {
            local.queue_rewrite_sweeps((MAX_WAITING_REWRITES - waiting) as u64, can_rewrite);
        }
    }

    /// Starts waiting rewrites until [`BACKGROUND_REWRITES`] are running, and at least `paid` of them unless the
    /// node is overloaded.
    fn start_rewrites(&mut self, local: &mut ShardContext<'_>, paid: usize) {
        // A rewrite that fails at once calls this function again.
        if std::mem::replace(&mut self.proposals.is_starting_rewrites, true) {
            return;
        }
        let paid = if self.is_overloaded(local.cx) { 0 } else { paid };
        let limit =
            (self.proposals.running_rewrites + paid).min(local.cx.max_requests()).max(BACKGROUND_REWRITES);
        while self.proposals.running_rewrites < limit
            && let Some(key) = self.proposals.waiting_rewrites.pop()
        {
            let hashed_key = local.cluster.map.hash_key(key.clone());
            let put = read_as_put(key, PutOptions::default());
            if can_rewrite(local, hashed_key.partition)
                && self.check_can_coordinate(local, &hashed_key, &put).is_ok()
            {
                self.proposals.running_rewrites += 1;
                self.start_proposal(local, None, hashed_key, put);
            }
        }
        self.proposals.is_starting_rewrites = false;
    }
}

/// Returns this node's ballot for a partition, and starts a new one if the promise is not its own (rule 3).
///
/// The actor changes when the node restarts or loses data, so no ballot is used in two runs.
fn own_ballot(local: &mut ShardContext<'_>, partition: PartitionId) -> Ballot {
    let promise = local.store.ballots(partition).promise;
    let actor = local.store.actor_epoch(partition).0.actor.unwrap_or(promise.actor);
    if actor == promise.actor {
        return promise;
    }
    // Starting at the time keeps fencing tokens growing in a cluster that is restored from a backup. The lower bound
    // keeps one node whose clock is ahead from raising the rounds for good.
    let now_ms = local.cluster.clock.time(local.cx.now).earliest;
    let ballot = Ballot { round: promise.round.saturating_add(1).max(now_ms), actor };
    local.cx.stats.strict_ballots += 1;
    if !planted!(StrictOwnPromiseLate) {
        local.store.raise_promise(local.cx, partition, ballot);
    }
    ballot
}

/// Converts the outcome of the put that read a strict key to the response to a get.
pub(crate) fn get_response(cx: &mut StepContext, key: &Key, outcome: Answer) -> Response {
    let found = outcome.map_err(read_error).and_then(|result| {
        let object = result.object.and_then(|object| object.decode().ok()).ok_or(GetError::Other)?;
        Ok(GetResult {
            context: cx.config.signing_keys.sign(key, object.context()),
            object,
            owners: 1,
            validity: Validity::Instant,
        })
    });
    cx.stats.gets_failed += u64::from(found.is_err());
    Response::Get(found)
}

fn read_error(error: PutError) -> GetError {
    match error {
        PutError::Overloaded => GetError::Overloaded,
        PutError::CoordinatorOverloaded(node) => {
            GetError::Unavailable(failed_at(node.id, ReplicaError::Overloaded))
        }
        PutError::ClockSkew => GetError::ClockSkew,
        PutError::NoCoordinator(not_met)
        | PutError::ReadQuorumNotMet(not_met)
        | PutError::Unavailable(not_met) => GetError::Unavailable(not_met),
        PutError::OutcomeUnknown(node) => GetError::Unavailable(failed_at(node.id, ReplicaError::Timeout)),
        other => GetError::Interrupted(to_interruption(&other)),
    }
}

/// Returns the reason that `error` gives for the failure of a proposer.
fn to_interruption(error: &PutError) -> Interruption {
    Interruption::Proposer(match error {
        PutError::Interrupted(reason) | PutError::Unconfirmed(reason) => return *reason,
        PutError::NoCoordinator(not_met) => {
            not_met.failed.first().map_or(ReplicaError::NotOwner, |(_, failure)| *failure)
        }
        PutError::Overloaded => ReplicaError::Overloaded,
        PutError::Disk => ReplicaError::Disk,
        PutError::DiskFull => ReplicaError::DiskFull,
        PutError::ClockSkew => ReplicaError::ClockSkew,
        _ => ReplicaError::Other,
    })
}
