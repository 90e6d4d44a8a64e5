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
use gramme_shard::{ACTORS, Local, failure, request_header};
use gramme_step::{Instant, RequestId, Writer};
use gramme_vclock::Actor;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Close, CloseReply, TakeOver};

use super::full_sync::Whole;

/// Maximum number of concurrent rounds.
const ROUNDS: usize = 16;
/// Interval between repeated requests to silent members, in microseconds.
const AGAIN: u64 = 5_000_000;
/// Time limit of a round, in microseconds.
const GIVE_UP: u64 = 300_000_000;
/// Pause before a partition's next round, in microseconds.
const PAUSE: u64 = 30_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Ask,
    Close,
    /// Only exchanges that began at this time or later count.
    Pull(Instant),
}

/// The closing of one partition's dead tenures.
#[derive(Debug)]
struct Round {
    actors: Vec<Actor>,
    stage: Stage,
    /// The members that have answered in this stage, or the owners that were pulled from.
    done: BTreeSet<NodeId>,
    ask_at: Instant,
    until: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Closing {
    rounds: BTreeMap<PartitionId, Round>,
    /// The partition and the stage of each request.
    requests: BTreeMap<RequestId, (PartitionId, Stage)>,
    /// Paused partitions, with the end of each pause.
    resting: BTreeMap<PartitionId, Instant>,
    /// The partition at which the next search for tenures to close begins.
    next: Option<PartitionId>,
}

impl Closing {
    /// Begins new rounds, and asks members again that have not answered.
    pub(super) fn on_time(&mut self, local: &mut Local<'_>) {
        let now = local.cx.now.monotonic;
        self.resting.retain(|_, until| *until > now);
        let over: Vec<_> =
            self.rounds.iter().filter(|(_, round)| round.until <= now).map(|(id, _)| *id).collect();
        over.into_iter().for_each(|partition| self.rest(partition, now));
        let (obstructing, next) = local.shard.obstructing(now, self.next);
        self.next = next;
        for (partition, actors) in obstructing {
            if self.rounds.len() < ROUNDS
                && local.node.map.is_settled(partition)
                && !self.rounds.contains_key(&partition)
                && !self.resting.contains_key(&partition)
            {
                let actors = actors.into_iter().take(ACTORS).collect();
                let (stage, done, until) = (Stage::Ask, BTreeSet::new(), now + GIVE_UP);
                self.rounds.insert(partition, Round { actors, stage, done, ask_at: now, until });
            }
        }
        let due = self.rounds.iter().filter(|(_, round)| round.ask_at <= now);
        for partition in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.ask(local, partition);
            self.advance(local, partition);
        }
        local.cx.stats.partitions_closing = self.rounds.len() as u64;
    }

    /// Ends rounds whose partitions have new owners: old answers prove nothing.
    pub(super) fn on_layout(&mut self, now: Instant, changed: &[PartitionId]) {
        for &partition in changed {
            if self.rounds.contains_key(&partition) {
                self.rest(partition, now);
            }
        }
    }

    /// Ends all rounds: after a data loss they prove nothing.
    pub(super) fn lose(&mut self, now: Instant) {
        for partition in self.rounds.keys().copied().collect::<Vec<_>>() {
            self.rest(partition, now);
        }
    }

    fn rest(&mut self, partition: PartitionId, now: Instant) {
        self.rounds.remove(&partition);
        self.requests.retain(|_, (of, _)| *of != partition);
        self.resting.insert(partition, now + PAUSE);
    }

    /// Asks the members that have not answered in this stage.
    fn ask(&mut self, local: &mut Local<'_>, partition: PartitionId) {
        let Some(round) = self.rounds.get_mut(&partition) else { return };
        let Local { cx, node, .. } = local;
        round.ask_at = cx.now.monotonic + AGAIN;
        if let Stage::Pull(_) = round.stage {
            return;
        }
        self.requests.retain(|_, (of, _)| *of != partition);
        let silent: Vec<_> = node.map.others(cx.me()).filter(|node| !round.done.contains(node)).collect();
        for to in silent {
            let id = cx.next_request();
            self.requests.insert(id, (partition, round.stage));
            let header = request_header(node, partition);
            let close = Close { header, actors: round.actors.clone(), is_final: round.stage == Stage::Close };
            cx.send(to, id, AGAIN, PeerMessage::Close(close));
        }
    }

    pub(super) fn on_reply(
        &mut self,
        local: &mut Local<'_>,
        from: NodeId,
        id: RequestId,
        reply: &CloseReply,
    ) {
        let Some((partition, stage)) = self.requests.remove(&id) else { return };
        local.hear_epoch(from, partition, &reply.header);
        let Some(round) = self.rounds.get_mut(&partition).filter(|round| round.stage == stage) else {
            return;
        };
        if failure(reply.header.status).is_some() {
            return;
        }
        if !reply.alive.is_empty() {
            round.actors.retain(|actor| !reply.alive.contains(actor));
            if round.actors.is_empty() || stage != Stage::Ask {
                ask_to_take_over(local, partition);
                return self.rest(partition, local.cx.now.monotonic);
            }
        }
        if !reply.keeps || stage == Stage::Ask {
            round.done.insert(from);
            self.advance(local, partition);
        }
    }

    /// Records complete pulls from other owners.
    pub(super) fn on_whole(&mut self, local: &mut Local<'_>, whole: &[Whole]) {
        for whole in whole {
            let Some(round) = self.rounds.get_mut(&whole.partition) else { continue };
            if let Stage::Pull(since) = round.stage
                && whole.began >= since
            {
                round.done.insert(whole.peer);
                self.advance(local, whole.partition);
            }
        }
    }

    /// Goes on to the next stage, if this one is complete.
    fn advance(&mut self, local: &mut Local<'_>, partition: PartitionId) {
        let Some(round) = self.rounds.get_mut(&partition) else { return };
        let (me, now) = (local.cx.me(), local.cx.now.monotonic);
        let layout = local.node.map.layout();
        let all_said = local.node.map.others(me).all(|node| round.done.contains(&node));
        let next = match round.stage {
            Stage::Ask if all_said => {
                let alive = local.shard.alive(partition, &round.actors);
                round.actors.retain(|actor| !alive.contains(actor));
                if round.actors.is_empty() {
                    ask_to_take_over(local, partition);
                    return self.rest(partition, now);
                }
                let actors = round.actors.clone();
                local.shard.close(local.cx, partition, &actors, Writer::Nobody);
                Stage::Close
            }
            Stage::Close if all_said && !local.keeps_for_owners(partition) => Stage::Pull(now),
            Stage::Pull(_) if layout.holders_but(partition, me).all(|node| round.done.contains(&node)) => {
                local.cx.stats.tenures_closed += round.actors.len() as u64;
                local.shard.finish(local.cx, partition, &round.actors);
                self.rounds.remove(&partition);
                return;
            }
            _ => return,
        };
        (round.stage, round.done, round.ask_at) = (next, BTreeSet::new(), now);
        if next == Stage::Close {
            self.ask(local, partition);
        }
        // Without other members, this stage is complete.
        self.advance(local, partition);
    }
}

/// Asks the other owners to pull this partition from this node. The dots that they lack belong to a live tenure, and may
/// be here only in a context. An owner that has nothing to reclaim would never pull them on its own.
fn ask_to_take_over(local: &mut Local<'_>, partition: PartitionId) {
    let Local { cx, node, .. } = local;
    for to in node.map.layout().holders_but(partition, cx.me()).collect::<Vec<_>>() {
        let id = cx.next_request();
        let header = request_header(node, partition);
        cx.send(to, id, AGAIN, PeerMessage::TakeOver(TakeOver { header }));
    }
}
