//! Retires actors whose actor epoch has ended, so that tombstone GC can proceed (`docs/causality.md`).
//!
//! A context entry can mean "every dot of actor A up to 17 that belongs to this key". It can be
//! garbage-collected only once every owner has seen all of these dots. Some of A's dots never arrive: their
//! coordinator crashed before any replica had them, or a fallback superseded its own version before the hint
//! was delivered. While A's actor epoch lasts, its node can supply them. Afterward, A is *retired*: it is
//! marked as ended, and tombstone GC no longer waits for its missing dots.
//!
//! This is safe only if none of A's dots can still arrive, so retirement takes four steps:
//!
//! 1. Every member confirms that it does not write as A. No node ever will again, because an actor epoch is
//!    never resumed. The members must agree on each other's timelines, because a second process that was started
//!    from a copy of a node's directory would give this confirmation for the first.
//! 2. Every member records that A is retired. From then on it accepts no new write from A, not even as a
//!    hint.
//! 3. Every member reports that it holds no data for the owners: its hints are delivered and, if it is a
//!    former owner, its replica is drained.
//! 4. This owner then runs a full sync from each other owner.
//!
//! This owner then has all of A's writes that still exist. An unreachable member delays retirement. If the
//! member is permanently lost, an operator must remove it. Each owner retires the actors that block its own
//! tombstone GC, and the actors that another owner is about to retire.

use std::collections::{BTreeMap, BTreeSet};

use gramme_base::debug_panic;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{MAX_ACTORS_PER_ROUND, ShardContext, request_header, to_replica_error};
use gramme_step::{Instant, RequestId, WriteWaiter};
use gramme_vclock::Actor;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Drain, RetireActors, RetireActorsReply};

use super::full_sync::CompletedSync;

/// The maximum number of partitions that concurrently retire unused actors, which tombstone GC requires.
const MAX_CONCURRENT_ROUNDS: usize = 16;
/// The interval for resending requests to retire unused actors to members that have not responded, in
/// microseconds.
const RETRY_INTERVAL_US: u64 = 5_000_000;
/// The timeout of one attempt to retire a partition's unused actors, in microseconds.
const ROUND_TIMEOUT_US: u64 = 300_000_000;
/// The delay after an aborted attempt to retire a partition's unused actors before the next one, in
/// microseconds.
const ROUND_BACKOFF_US: u64 = 30_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Query,
    Retire,
    /// The stage of retiring unused actors that waits until this node has merged all the partition's data
    /// from the other owners. Only syncs that started at or after this time count.
    FullSync(Instant),
}

/// One attempt to retire a partition's inactive actors, so that tombstone GC can proceed.
#[derive(Debug)]
struct RetirementRound {
    actors: Vec<Actor>,
    stage: Stage,
    /// The members that have responded in the current stage of retiring unused writer IDs or, in the last
    /// stage, the owners that were fully synced.
    done: BTreeSet<NodeId>,
    retry_at: Instant,
    deadline: Instant,
}

#[derive(Debug, Default)]
pub(super) struct ActorRetirement {
    rounds: BTreeMap<PartitionId, RetirementRound>,
    /// The partition and stage of each in-flight request to retire inactive actors.
    requests: BTreeMap<RequestId, (PartitionId, Stage)>,
    /// The time until which each partition must wait before its next attempt to retire unused actors.
    backoff_until: BTreeMap<PartitionId, Instant>,
    /// The partition at which the next search for unused actors that block tombstone GC starts.
    next: Option<PartitionId>,
}

impl ActorRetirement {
    /// Starts new attempts to retire unused actors, aborts those that timed out, and resends requests to
    /// members that have not responded.
    pub(super) fn on_timer(&mut self, local: &mut ShardContext<'_>) {
        let now = local.cx.now.monotonic;
        self.backoff_until.retain(|_, deadline| *deadline > now);
        let expired: Vec<_> =
            self.rounds.iter().filter(|(_, round)| round.deadline <= now).map(|(id, _)| *id).collect();
        for partition in expired {
            self.back_off(partition, now);
        }
        let (blocking, next) = local.store.gc_blocking_actors(self.next);
        self.next = next;
        if next.is_none() {
            local.cx.stats.seen_set_bytes = local.store.seen_set_bytes();
        }
        for (partition, actors) in blocking {
            if self.rounds.len() < MAX_CONCURRENT_ROUNDS
                && local.cluster.map.is_stable(partition)
                && !self.rounds.contains_key(&partition)
                && !self.backoff_until.contains_key(&partition)
            {
                if actors.is_empty() {
                    request_drain(local, partition);
                    self.back_off(partition, now);
                    continue;
                }
                let actors = actors.into_iter().take(MAX_ACTORS_PER_ROUND).collect();
                let stage = Stage::Query;
                let done = BTreeSet::new();
                let deadline = now + ROUND_TIMEOUT_US;
                self.rounds
                    .insert(partition, RetirementRound { actors, stage, done, retry_at: now, deadline });
            }
        }
        let due = self.rounds.iter().filter(|(_, round)| round.retry_at <= now);
        for partition in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.send_requests(local, partition);
            self.advance(local, partition);
        }
        local.cx.stats.partitions_retiring_actors = self.rounds.len() as u64;
    }

    /// Aborts the retirement of unused actors in partitions whose owners changed, because earlier responses
    /// are no longer valid.
    pub(super) fn on_layout(&mut self, now: Instant, changed: &[PartitionId]) {
        for &partition in changed {
            if self.rounds.contains_key(&partition) {
                self.back_off(partition, now);
            }
        }
    }

    /// Aborts all attempts to retire unused actors, which a local data loss has invalidated.
    pub(super) fn on_data_loss(&mut self, now: Instant) {
        for partition in self.rounds.keys().copied().collect::<Vec<_>>() {
            self.back_off(partition, now);
        }
    }

    fn back_off(&mut self, partition: PartitionId, now: Instant) {
        self.rounds.remove(&partition);
        self.requests.retain(|_, (other, _)| *other != partition);
        self.backoff_until.insert(partition, now + ROUND_BACKOFF_US);
    }

    /// Sends the request for the current stage of retiring a partition's unused actors to the members that
    /// have not responded.
    fn send_requests(&mut self, local: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(round) = self.rounds.get_mut(&partition) else { return debug_panic!("the round has ended") };
        let ShardContext { cx, cluster, .. } = local;
        round.retry_at = cx.now.monotonic + RETRY_INTERVAL_US;
        if let Stage::FullSync(_) = round.stage {
            return;
        }
        self.requests.retain(|_, (other, _)| *other != partition);
        let unresponsive: Vec<_> =
            cluster.map.others(cx.local_id()).filter(|node| !round.done.contains(node)).collect();
        let timeline_of = |node| Some((node, cluster.rollback_detector.timeline_of(cx.local_id(), node)?));
        let timelines: Vec<_> = cluster.map.others(cx.local_id()).filter_map(timeline_of).collect();
        for to in unresponsive {
            let id = cx.next_request_id();
            self.requests.insert(id, (partition, round.stage));
            let header = request_header(cluster, partition);
            let actors = round.actors.clone();
            let commit = round.stage == Stage::Retire;
            let request = RetireActors { header, actors, commit, timelines: timelines.clone() };
            cx.send(to, id, RETRY_INTERVAL_US, PeerMessage::RetireActors(request));
        }
    }

    pub(super) fn on_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: &RetireActorsReply,
    ) {
        let Some((partition, stage)) = self.requests.remove(&id) else { return };
        local.observe_epoch(from, partition, reply.header.epoch);
        let Some(round) = self.rounds.get_mut(&partition).filter(|round| round.stage == stage) else {
            return;
        };
        if to_replica_error(reply.header.status).is_some() {
            return;
        }
        if !reply.active.is_empty() {
            round.actors.retain(|actor| !reply.active.contains(actor));
            if round.actors.is_empty() || stage != Stage::Query {
                request_drain(local, partition);
                return self.back_off(partition, local.cx.now.monotonic);
            }
        }
        if !reply.has_pending_handoff || stage == Stage::Query {
            round.done.insert(from);
            self.advance(local, partition);
        }
    }

    /// Records completed full syncs from other owners as progress toward retiring inactive actors.
    pub(super) fn on_full_sync(&mut self, local: &mut ShardContext<'_>, completed: &[CompletedSync]) {
        for completed in completed {
            let Some(round) = self.rounds.get_mut(&completed.partition) else { continue };
            if let Stage::FullSync(since) = round.stage
                && completed.started_at >= since
            {
                round.done.insert(completed.peer);
                self.advance(local, completed.partition);
            }
        }
    }

    /// Advances the retirement of a partition's unused actors to its next stage if the current stage is
    /// complete.
    fn advance(&mut self, local: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(round) = self.rounds.get_mut(&partition) else { return debug_panic!("the round has ended") };
        let local_id = local.cx.local_id();
        let now = local.cx.now.monotonic;
        let layout = local.cluster.map.layout();
        let all_responded = local.cluster.map.others(local_id).all(|node| round.done.contains(&node));
        let next = match round.stage {
            Stage::Query if all_responded => {
                let active = local.store.active_actors(partition, &round.actors);
                round.actors.retain(|actor| !active.contains(actor));
                if round.actors.is_empty() {
                    request_drain(local, partition);
                    return self.back_off(partition, now);
                }
                let actors = round.actors.clone();
                local.store.retire_actors(local.cx, partition, &actors, WriteWaiter::None);
                Stage::Retire
            }
            Stage::Retire if all_responded && !local.has_pending_handoff(partition) => Stage::FullSync(now),
            // A replica that lost data and has no other owner in its layout would report the lost versions as
            // superseded. If that layout is the result of a split brain, the real owners would then drop them.
            Stage::FullSync(_)
                if layout.other_owners(partition, local_id).all(|node| round.done.contains(&node))
                    && local.store.check_eligible(partition).is_ok() =>
            {
                local.cx.stats.actors_retired += round.actors.len() as u64;
                local.store.finish_retirement(local.cx, partition, &round.actors);
                self.rounds.remove(&partition);
                return;
            }
            _ => return,
        };
        round.stage = next;
        round.done = BTreeSet::new();
        round.retry_at = now;
        if next == Stage::Retire {
            self.send_requests(local, partition);
        }
        // If there are no other members, the new stage is already complete.
        self.advance(local, partition);
    }
}

/// Requests that the owners that block tombstone GC of `partition` run a full sync from this node.
///
/// The dots that they lack belong to an actor that is active or already retired here, and may exist here only in a
/// context. An owner that has no garbage of its own would never sync them otherwise.
fn request_drain(local: &mut ShardContext<'_>, partition: PartitionId) {
    let ShardContext { cx, cluster, store, .. } = local;
    for to in store.gc_blocking_owners(partition) {
        let id = cx.next_request_id();
        let header = request_header(cluster, partition);
        cx.send(to, id, RETRY_INTERVAL_US, PeerMessage::Drain(Drain { header }));
    }
}
