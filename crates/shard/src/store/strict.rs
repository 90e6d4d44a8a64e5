//! The owner's side of strict keys: promises, merges and tombstone GC. The rule numbers are those of
//! `docs/strict-protocol.md`.
//!
//! A partition has one *promise* and one *floor* for all its strict keys, and a key has no state beside its row.
//! Repair, transfer and recovery therefore move strict keys like any others. They only add the two ballots to
//! the seen-set that a full sync adopts.

use std::sync::Arc;

use gramme_api::HashedKey;
use gramme_base::{debug_panic, planted};
use gramme_object::{Ballot, IncomingObject, MessageObject, Object, Rank, WholeObject};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{
    Completion, DurabilityLevel, KeyOp, Rejection, ReplyTo, RequestId, StagedUpdate, StepContext,
    WriteOptions, WriteWaiter,
};
use gramme_wire::peer::{PartitionBallots, Priority, ReplicaStatus, StrictReply, StrictRequest};

use super::ShardStore;
use super::gc::has_garbage;
use super::gc_schedule::{Blocked, RemainingRows, gc_due};
use crate::shard_context::status_if_eligible;
use crate::{ShardContext, empty_header};

const SYNCED: DurabilityLevel = DurabilityLevel::Synced;
/// The number of slots after which every owner scans a key again that waits for a rewrite. This corrects the
/// backlog metrics if the key changed during the previous scan.
const RECOUNT_SLOTS: u64 = 12;

/// Returns `true` if a strict key has expired at `now_ms` (Unix milliseconds), or has a tombstone that rule 14 keeps
/// because its ballot is below `promise`.
pub(super) fn needs_rewrite(object: &Object, promise: Ballot, now_ms: u64) -> bool {
    object.next_expiry().is_some_and(|expires_ms| expires_ms <= now_ms)
        || !object.has_value() && object.rank().is_some_and(|rank| rank.ballot < promise)
}

/// Returns the waiter that sends a proposer the reply to its request.
pub(super) fn strict_waiter(
    reply_to: ReplyTo,
    partition: PartitionId,
    promise: Ballot,
    version: Option<(Rank, MessageObject)>,
) -> WriteWaiter {
    let reply = Box::new(StrictReply { header: empty_header(ReplicaStatus::Failed), promise, version });
    WriteWaiter::Strict { reply_to, partition, reply }
}

impl ShardStore {
    /// Returns the promise and the floor of a partition, which are zero if this node has no replica of it.
    pub fn ballots(&self, partition: PartitionId) -> PartitionBallots {
        self.partitions.get(&partition).map(|entry| entry.ballots).unwrap_or_default()
    }

    /// Raises the promise of an owned partition to at least `promise`.
    pub fn raise_promise(&mut self, cx: &mut StepContext, partition: PartitionId, promise: Ballot) {
        self.raise_ballots(cx, partition, PartitionBallots { promise, floor: Ballot::default() });
    }

    /// Raises the promise and the floor of an owned partition to at least `ballots`.
    pub fn raise_ballots(&mut self, cx: &mut StepContext, partition: PartitionId, ballots: PartitionBallots) {
        let Some(owned) = self.owned_mut(partition) else { return };
        let PartitionBallots { promise, floor } = owned.ballots;
        let raised =
            PartitionBallots { promise: promise.max(ballots.promise), floor: floor.max(ballots.floor) };
        if std::mem::replace(&mut owned.ballots, raised) != raised {
            let row = owned.record();
            owned.ballots_batch = cx.commit(vec![row], SYNCED, Priority::Foreground);
        }
    }

    /// Returns `true` if a version of a strict key with a ballot below `floor` may have reached the partition after
    /// the full sync from `peer` started, other than through anti-entropy with `peer`.
    pub fn has_new_versions_below(&self, partition: PartitionId, floor: Ballot, peer: NodeId) -> bool {
        self.arrivals(partition, peer).is_none_or(|arrivals| arrivals.has_version_below(floor))
    }

    /// Answers a proposer's request for a loaded key (rule 4).
    ///
    /// The promise is checked only now, because it can rise while the key is loading.
    pub(super) fn vote_loaded(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        reply_to: ReplyTo,
        ballot: Ballot,
        write: Option<WholeObject>,
    ) {
        let partition = hashed_key.partition;
        let is_read = write.is_none();
        let promise = self.ballots(partition).promise;
        let fail = |cx: &mut StepContext, status| {
            cx.notify(strict_waiter(reply_to, partition, promise, None), status);
        };
        if ballot < promise && (is_read || !planted!(StrictNoGuard)) {
            return fail(cx, ReplicaStatus::Rejected);
        }
        self.raise_promise(cx, partition, ballot);
        if let Some(incoming) = write {
            if incoming.object.rank().is_some_and(|rank| self.is_retired(partition, rank.dot())) {
                return fail(cx, ReplicaStatus::ActorRetired);
            }
            if let Err(status) =
                self.merge_strict(cx, hashed_key, incoming, &WriteWaiter::None, Priority::Foreground)
            {
                return fail(cx, status);
            }
        }
        let (Some(owned), Some(cached)) = (self.owned(partition), self.cache.cached(hashed_key)) else {
            return fail(cx, ReplicaStatus::NotOwner);
        };
        let row_batch = cached.staged.map(|(sequence, _)| sequence).unwrap_or_default();
        let batch = if is_read && planted!(StrictUnsyncedPromise) {
            row_batch
        } else {
            row_batch.max(owned.ballots_batch)
        };
        let version =
            cached.object.rank().filter(|_| is_read).map(|rank| (rank, cached.stored.clone().into_message()));
        let status = status_if_eligible(self, partition, ReplicaStatus::DoneSynced);
        let waiter = strict_waiter(reply_to, partition, ballot, version);
        cx.notify_when_durable(batch, SYNCED, waiter, status, Rejection::None);
    }

    /// Stores a version of a loaded strict key unless it is out of date (rules 5 and 13). Returns `true` if the
    /// key now has that version.
    ///
    /// This is the only way into the row, for writes and repairs alike. `writer` identifies the source, and is
    /// not notified.
    ///
    /// # Errors
    /// Returns the reason if the version could not be stored although it is not out of date.
    pub fn merge_strict(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        incoming: WholeObject,
        writer: &WriteWaiter,
        priority: Priority,
    ) -> Result<bool, ReplicaStatus> {
        let WholeObject { object, message } = incoming;
        let owned = self.owned(hashed_key.partition).ok_or(ReplicaStatus::NotOwner)?;
        let old = self.cache.cached(hashed_key).cloned().ok_or(ReplicaStatus::DiskError)?;
        let rank = object.rank().filter(|_| object.siblings().len() == 1).ok_or(ReplicaStatus::Rejected)?;
        let is_out_of_date = match old.object.rank() {
            Some(ours) if ours == rank => return Ok(true),
            Some(ours) => rank < ours,
            None => {
                owned.seen().is_settled(rank.dot())
                    || rank.ballot < owned.ballots.floor && !planted!(StrictNoFloor)
            }
        };
        if is_out_of_date {
            cx.stats.superseded_versions_rejected += 1;
            return Ok(false);
        }
        debug_assert!(!old.object.context().covers(rank.dot()), "anti-entropy would withhold this version");
        if priority == Priority::Foreground && cx.commits.is_over_hard_limit(&cx.limits) {
            return Err(ReplicaStatus::Overloaded);
        }
        if !cx.has_disk_space_to_replace(&old.object, &object)
            && !self.take_recovery_space(cx, hashed_key, message.len())
        {
            return Err(ReplicaStatus::DiskFull);
        }
        if !planted!(StrictVersionKeepsPromise) {
            self.raise_promise(cx, hashed_key.partition, rank.ballot);
        }
        let new_dots = self.mark_seen(hashed_key, &object, writer).unwrap_or_default();
        let object = Arc::new(object);
        self.stage(
            cx,
            hashed_key,
            StagedUpdate {
                old: &old,
                object,
                encoded: message.into_encoded(),
                new_dots,
                level: SYNCED,
                priority,
            },
        );
        Ok(true)
    }

    /// Merges a repair of a loaded strict key. Copying a version is not a vote, so it has no ballot to check.
    pub(super) fn repair_strict(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        incoming: IncomingObject,
        WriteOptions { writer, priority, .. }: WriteOptions,
    ) {
        let IncomingObject::Whole(incoming) = incoming else {
            debug_panic!("admitted a patch for a strict key");
            return cx.notify(writer, ReplicaStatus::Rejected);
        };
        let dots = incoming.object.versions().dots().collect();
        let (status, rejection) = match self.merge_strict(cx, hashed_key, incoming, &writer, priority) {
            Ok(true) => (ReplicaStatus::DoneSynced, Rejection::None),
            Ok(false) => {
                let object = self
                    .cache
                    .cached(hashed_key)
                    .map(|cached| cached.stored.clone().into_message())
                    .unwrap_or_default();
                (ReplicaStatus::Superseded, Rejection::Superseded { dots, object })
            }
            Err(status) => return cx.notify(writer, status),
        };
        let sequence = cx.barrier(SYNCED);
        cx.notify_when_durable(sequence, SYNCED, writer, status, rejection);
    }

    /// Returns a strict key's state after tombstone GC, or `None` if collecting it is not safe yet (rule 14).
    pub(super) fn after_strict_gc(&self, partition: PartitionId, object: &Object) -> Option<Object> {
        let owned = self.owned(partition)?;
        let is_seen =
            self.gc.is_seen_by_all(partition, owned.seen(), object.context()) || planted!(StrictGcUnseen);
        let Some(tombstone) = object.rank().filter(|_| !object.has_value()) else {
            return is_seen.then(|| object.after_gc());
        };
        let allows_gc = |ballots: Option<PartitionBallots>| {
            ballots.is_some_and(|PartitionBallots { promise, floor }| {
                (promise == tombstone.ballot || planted!(StrictGcUnpromised))
                    && (floor >= tombstone.ballot || planted!(StrictGcUnfloored))
            })
        };
        let ours = owned.check_eligible().ok().map(|()| owned.ballots);
        let mut theirs = self.gc.reports(partition).map(|report| report?.ballots);
        (is_seen && allows_gc(ours) && theirs.all(allows_gc)).then(Object::new)
    }
}

impl ShardContext<'_> {
    /// Handles a proposer's read or write of a strict key. Only an owner answers (rule 2).
    pub fn on_strict_request(&mut self, from: NodeId, id: RequestId, request: StrictRequest) {
        let StrictRequest { header, key, ballot, write } = request;
        let reply_to = ReplyTo { node: from, id };
        let hashed_key = self.cluster.map.hash_key(key);
        let admit = || {
            self.admit(&header, &hashed_key)?;
            if !self.store.owns(hashed_key.partition) || !hashed_key.key.is_strict() {
                return Err(ReplicaStatus::NotOwner);
            }
            if self.store.is_overloaded(self.cx)
                || write.is_some() && self.store.is_full(self.cx, Priority::Foreground)
            {
                return Err(ReplicaStatus::Overloaded);
            }
            let Some(stored) = write else { return Ok(None) };
            let object = WholeObject::decode(stored).map_err(|_| ReplicaStatus::Rejected)?;
            Ok(Some(Box::new(object)))
        };
        match admit() {
            Ok(write) => self.store.submit(self.cx, &hashed_key, KeyOp::Strict { reply_to, ballot, write }),
            Err(status) => {
                self.respond_write(
                    strict_waiter(reply_to, hashed_key.partition, ballot, None),
                    status,
                    Rejection::None,
                );
            }
        }
    }

    /// Adopts the highest promise that the other owners have reported, and raises the floor to the lowest one
    /// (rule 13).
    ///
    /// Below that ballot, no owner accepts a write anymore, and this node has merged all that they had accepted.
    fn raise_floor(&mut self, partition: PartitionId) {
        let epoch = self.cluster.map.epoch(partition);
        let reported = self
            .store
            .gc
            .reports(partition)
            .map(|report| report.filter(|report| report.epoch == epoch)?.ballots);
        let ours = self.store.check_eligible(partition).ok().map(|()| self.store.ballots(partition));
        let promises: Vec<Option<Ballot>> =
            reported.chain([ours]).map(|ballots| Some(ballots?.promise)).collect();
        // `None` is the minimum.
        let [promise, floor] = [promises.iter().max(), promises.iter().min()]
            .map(|found| found.copied().flatten().unwrap_or_default());
        self.store.raise_ballots(self.cx, partition, PartitionBallots { promise, floor });
    }

    /// Returns the operation that removes the garbage of a scanned strict key now, or records in `remaining` what
    /// the key is waiting for. Asks the proposer to rewrite the key if that is needed first.
    pub(super) fn due_strict_operation(
        &mut self,
        hashed_key: &HashedKey,
        object: &Object,
        bytes: u64,
        remaining: &mut RemainingRows,
    ) -> Option<KeyOp> {
        let partition = hashed_key.partition;
        let now = self.cluster.clock.now_ms(self.cx.now);
        let limits = self.cx.limits;
        let due = |changed_ms| gc_due(&limits, partition, changed_ms, false);
        let other_owners = self.store.gc.partitions.get(&partition)?.other_owners();
        let is_pending = has_garbage(object, other_owners);
        if is_pending {
            self.raise_floor(partition);
            if self.store.after_strict_gc(partition, object).is_some() {
                return Some(KeyOp::Gc(None));
            }
        }
        let changed_ms = object.newest_timestamp().millis().min(now);
        let is_seen =
            self.store.gc.is_seen_by_all(partition, self.store.owned(partition)?.seen(), object.context());
        // While an owner lacks a tombstone, a rewrite would not let it be collected either.
        if needs_rewrite(object, self.store.ballots(partition).promise, now)
            && (is_seen || object.has_value())
        {
            self.cx.completions.push_back(Completion::NeedsRewrite(hashed_key.clone()));
            remaining.pending += 1;
            remaining.rewrites.push(due(object.next_expiry().unwrap_or(changed_ms)));
            remaining.add_due(Some(due(now + RECOUNT_SLOTS * limits.gc_interval_ms)), bytes);
            return None;
        }
        let mut due_ms = object.next_expiry().map(due);
        if is_pending {
            remaining.pending += 1;
            if is_seen || due(changed_ms) > now {
                due_ms = Some(due(if is_seen { now } else { changed_ms }));
            } else {
                let context = object.context().clone();
                let since_ms = due(changed_ms);
                remaining.add_blocked(Blocked {
                    context,
                    changed_ms,
                    is_lww: false,
                    since_ms,
                    expired_ms: None,
                    bytes,
                });
            }
        }
        remaining.add_due(due_ms, bytes);
        None
    }
}
