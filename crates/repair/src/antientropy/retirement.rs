//! Closing dead tenures (`docs/causality.md`, Forgetting).
//!
//! A context may say "every dot of A up to 17 that belongs to this key". It may be forgotten only once every owner has seen
//! all of these dots. Some of A's dots never arrive: their coordinator ended before any replica had them, or a fallback
//! replaced its own version before the hint was delivered. While A's tenure lasts, its node can be asked for them. Once it
//! is over, it is *closed*: marked as over, with all of its dots seen.
//!
//! This is safe only if none of its dots can still arrive. So the steps are:
//!
//! 1. Every member confirms that it does not write under A. Then no node ever will, since no tenure is ever resumed.
//! 2. Every member records that A is closed. From then on it takes no new write of A, not even as a hint.
//! 3. Every member reports that it keeps nothing for the owners: its hints have been delivered, and its copy as a former
//!    owner was taken over.
//! 4. After that, this owner pulls from each other owner.
//!
//! Then this owner has all of A's writes that still exist. An absent member delays this. If it is gone for good, an operator
//! must remove it. Each owner closes the tenures that block its own reclaiming, and those that another owner is about to close.

use std::collections::{BTreeMap, BTreeSet};

use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{MAX_ACTORS_PER_ROUND, ShardContext, request_header, to_replica_error};
use gramme_step::{Instant, RequestId, WriteWaiter};
use gramme_vclock::Actor;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Drain, RetireActors, RetireActorsReply};

use super::full_sync::CompletedSync;

/// Maximum number of concurrent rounds.
const MAX_CONCURRENT_ROUNDS: usize = 16;
/// Interval between repeated requests to silent members, in microseconds.
const RETRY_INTERVAL_US: u64 = 5_000_000;
/// Time limit of a round, in microseconds.
const ROUND_TIMEOUT_US: u64 = 300_000_000;
/// Pause before a partition's next round, in microseconds.
const ROUND_BACKOFF_US: u64 = 30_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Query,
    Retire,
    /// Only exchanges that began at this time or later count.
    FullSync(Instant),
}

/// The closing of one partition's dead tenures.
#[derive(Debug)]
struct RetirementRound {
    actors: Vec<Actor>,
    stage: Stage,
    /// The members that have answered in this stage, or the owners that were pulled from.
    done: BTreeSet<NodeId>,
    retry_at: Instant,
    deadline: Instant,
}

#[derive(Debug, Default)]
pub(super) struct ActorRetirement {
    rounds: BTreeMap<PartitionId, RetirementRound>,
    /// The partition and the stage of each request.
    requests: BTreeMap<RequestId, (PartitionId, Stage)>,
    /// Paused partitions, with the end of each pause.
    backoff_until: BTreeMap<PartitionId, Instant>,
    /// The partition at which the next search for tenures to close begins.
    next: Option<PartitionId>,
}

impl ActorRetirement {
    /// Begins new rounds, and asks members again that have not answered.
    pub(super) fn on_timer(&mut self, local: &mut ShardContext<'_>) {
        let now = local.cx.now.monotonic;
        self.backoff_until.retain(|_, deadline| *deadline > now);
        let expired: Vec<_> =
            self.rounds.iter().filter(|(_, round)| round.deadline <= now).map(|(id, _)| *id).collect();
        expired.into_iter().for_each(|partition| self.back_off(partition, now));
        let (blocking, next) = local.store.gc_blocking_actors(now, self.next);
        self.next = next;
        for (partition, actors) in blocking {
            if self.rounds.len() < MAX_CONCURRENT_ROUNDS
                && local.cluster.map.is_stable(partition)
                && !self.rounds.contains_key(&partition)
                && !self.backoff_until.contains_key(&partition)
            {
                let actors = actors.into_iter().take(MAX_ACTORS_PER_ROUND).collect();
                let (stage, done, deadline) = (Stage::Query, BTreeSet::new(), now + ROUND_TIMEOUT_US);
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

    /// Ends rounds whose partitions have new owners: old answers prove nothing.
    pub(super) fn on_layout(&mut self, now: Instant, changed: &[PartitionId]) {
        for &partition in changed {
            if self.rounds.contains_key(&partition) {
                self.back_off(partition, now);
            }
        }
    }

    /// Ends all rounds: after a data loss they prove nothing.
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

    /// Asks the members that have not answered in this stage.
    fn send_requests(&mut self, local: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(round) = self.rounds.get_mut(&partition) else { return };
        let ShardContext { cx, cluster, .. } = local;
        round.retry_at = cx.now.monotonic + RETRY_INTERVAL_US;
        if let Stage::FullSync(_) = round.stage {
            return;
        }
        self.requests.retain(|_, (other, _)| *other != partition);
        let unresponsive: Vec<_> =
            cluster.map.others(cx.local_id()).filter(|node| !round.done.contains(node)).collect();
        for to in unresponsive {
            let id = cx.next_request_id();
            self.requests.insert(id, (partition, round.stage));
            let header = request_header(cluster, partition);
            let request =
                RetireActors { header, actors: round.actors.clone(), commit: round.stage == Stage::Retire };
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
        local.observe_epoch(from, partition, &reply.header);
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

    /// Records complete pulls from other owners.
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

    /// Goes on to the next stage, if this one is complete.
    fn advance(&mut self, local: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(round) = self.rounds.get_mut(&partition) else { return };
        let (local_id, now) = (local.cx.local_id(), local.cx.now.monotonic);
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
            Stage::FullSync(_)
                if layout.other_owners(partition, local_id).all(|node| round.done.contains(&node)) =>
            {
                local.cx.stats.actors_retired += round.actors.len() as u64;
                local.store.finish_retirement(local.cx, partition, &round.actors);
                self.rounds.remove(&partition);
                return;
            }
            _ => return,
        };
        (round.stage, round.done, round.retry_at) = (next, BTreeSet::new(), now);
        if next == Stage::Retire {
            self.send_requests(local, partition);
        }
        // Without other members, this stage is complete.
        self.advance(local, partition);
    }
}

/// Asks the other owners to pull this partition from this node. The dots that they lack belong to a live tenure, and may
/// be here only in a context. An owner that has nothing to reclaim would never pull them on its own.
fn request_drain(local: &mut ShardContext<'_>, partition: PartitionId) {
    let ShardContext { cx, cluster, .. } = local;
    for to in cluster.map.layout().other_owners(partition, cx.local_id()).collect::<Vec<_>>() {
        let id = cx.next_request_id();
        let header = request_header(cluster, partition);
        cx.send(to, id, RETRY_INTERVAL_US, PeerMessage::Drain(Drain { header }));
    }
}
