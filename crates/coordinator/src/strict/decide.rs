//! Decides what an operation on a strict key does, given the proposer's replica and the replies to its read.
//!
//! Deciding and staging the result happen in one step, so each version of a ballot builds on the previous one.

use std::sync::Arc;

use gramme_base::planted;
use gramme_object::{CrdtOutcome, CrdtWrite, MessageObject, Object, Rank, Replies, TimeBounds, WholeObject};
use gramme_quorum::{Interruption, PutError};
use gramme_shard::ShardContext;
use gramme_step::WriteWaiter;
use gramme_wire::peer::{Priority, PutOutput, ReplicaStatus};

use super::{Answer, Proposal, Stage, WritesInFlight, is_majority, is_strict_read};
use crate::put::{Execution, execute};

/// The next stage of an operation.
pub(super) enum Decision {
    /// The operation changes nothing, so it cannot skip the read.
    Read,
    /// Another proposer has a higher ballot.
    Retry,
    RunScripts(Box<CrdtWrite>),
    Answer(Box<Answer>),
    /// The answer is valid once another operation's write of this version has reached a majority.
    AwaitWrite(Rank, Box<Answer>),
    /// The answer is valid once a majority has stored this version, which is already staged locally.
    Write(Rank, MessageObject, Box<Answer>),
}

/// The result of running an operation on a version.
enum Evaluation {
    Deferred(Box<CrdtWrite>),
    Done(Result<CrdtOutcome, PutError>),
}

/// Runs an operation on the proposer's replica of its key, which must be loaded. `has_read` is `false` if the
/// read was skipped.
///
/// An error means that this node cannot continue. A rejection by the key's state is an [`Answer`] instead.
pub(super) fn decide(
    local: &mut ShardContext<'_>,
    proposal: &mut Proposal,
    writing: &WritesInFlight,
    has_read: bool,
) -> Result<Decision, PutError> {
    let partition = proposal.hashed_key.partition;
    let current = if has_read { merge_replies(local, proposal)? } else { stored(local, proposal)? };
    // Rule 6. The actor differs if this node has lost data since the operation started.
    let actor = local.store.actor_epoch(partition).0.actor;
    if local.store.ballots(partition).promise > proposal.ballot || actor != Some(proposal.ballot.actor) {
        return Ok(Decision::Retry);
    }
    let (now_ms, script_outcome) = match std::mem::replace(&mut proposal.stage, Stage::Loading) {
        Stage::Scripts { base, now_ms, outcome: Some(outcome) } if base == current.rank() => {
            (now_ms, Some(*outcome))
        }
        _ => (proposer_time(local, &current)?, None),
    };
    if let Some(result) = earlier_result(proposal, &current)? {
        return confirm(local, proposal, writing, &current, now_ms, has_read, Ok(result));
    }
    let (version, replies) =
        match script_outcome.map_or_else(|| evaluate(local, proposal, &current, now_ms), Evaluation::Done) {
            Evaluation::Deferred(write) => {
                proposal.stage = Stage::Scripts { base: current.rank(), now_ms, outcome: None };
                return Ok(Decision::RunScripts(write));
            }
            Evaluation::Done(Ok(CrdtOutcome::Changed(version, replies))) => (version, replies),
            Evaluation::Done(Ok(CrdtOutcome::Unchanged(replies))) => {
                let result = result(proposal, &current, now_ms, None, replies);
                return confirm(local, proposal, writing, &current, now_ms, has_read, Ok(result));
            }
            Evaluation::Done(Err(rejection @ PutError::Rejected(_))) => {
                return confirm(local, proposal, writing, &current, now_ms, has_read, Err(rejection));
            }
            Evaluation::Done(Ok(CrdtOutcome::WantsCompleteRead { .. } | CrdtOutcome::Open(..))) => {
                unreachable!("a strict key has only one writer, and no copy that stays open")
            }
            Evaluation::Done(Err(error)) => return Err(error),
        };
    // The sender may have given up, and its client may have written the key again.
    if proposal.put.options.start_by_ms.is_some_and(|limit| limit <= local.cx.now.wall_clock_us / 1_000) {
        return Err(PutError::Overloaded);
    }
    let rank = next_rank(local, proposal);
    let state = current.with_strict_write(rank, version, now_ms);
    let result = result(proposal, &state, now_ms, Some(rank), replies);
    let stored = stage(local, proposal, state)?;
    proposal.writes.push((rank, result.clone()));
    Ok(Decision::Write(rank, stored, Box::new(Ok(result))))
}

/// Makes sure that `current`, on which an answer without a change is based, can no longer be lost (rules 7 and 8).
fn confirm(
    local: &mut ShardContext<'_>,
    proposal: &Proposal,
    writing: &WritesInFlight,
    current: &Object,
    now_ms: u64,
    has_read: bool,
    answer: Answer,
) -> Result<Decision, PutError> {
    if !has_read {
        return Ok(Decision::Read);
    }
    let Some(rank) = current.rank() else { return Ok(Decision::Answer(Box::new(answer))) };
    let has_shown = |owner| {
        proposal.accepted.iter().any(|(node, version)| {
            *node == owner && version.as_ref().is_some_and(|(theirs, _)| *theirs == rank)
        })
    };
    // Repair may have copied a version of an older ballot that was never chosen.
    let is_chosen = (is_majority(local, proposal.hashed_key.partition, false, has_shown)
        || planted!(StrictTrustMinority))
        && (rank.ballot == proposal.ballot || planted!(StrictTrustOldBallot));
    let has_expired = current.next_expiry().is_some_and(|expires_ms| expires_ms <= now_ms);
    if is_chosen && (!has_expired || planted!(StrictUnwrittenExpiry)) {
        return Ok(Decision::Answer(Box::new(answer)));
    }
    if !has_expired
        && rank.ballot == proposal.ballot
        && writing.contains_key(&(proposal.put.key.clone(), rank))
    {
        return Ok(Decision::AwaitWrite(rank, Box::new(answer)));
    }
    local.cx.stats.strict_rewrites += 1;
    let rank = next_rank(local, proposal);
    let state = current.with_strict_rewrite(rank, now_ms).unwrap_or_default();
    let answer = answer.map(|earlier| match earlier.dot {
        // An expired value has just received a new token.
        None => result(proposal, &state, now_ms, None, earlier.replies),
        Some(_) => earlier,
    });
    Ok(Decision::Write(rank, stage(local, proposal, state)?, Box::new(answer)))
}

/// Returns the result of the operation's earlier write that has taken effect, or `None` if it must run (rule 9).
///
/// # Errors
/// Fails if the key has changed in a later ballot, which hides whether the write took effect.
fn earlier_result(proposal: &Proposal, current: &Object) -> Result<Option<PutOutput>, PutError> {
    let Some((first, _)) = proposal.writes.first().filter(|_| !planted!(StrictRetryBlindly)) else {
        return Ok(None);
    };
    let unknown = || PutError::Unconfirmed(Interruption::Conflict);
    let token = current.token().ok_or_else(unknown)?;
    // The versions of one ballot form a chain, so a later one includes the operation's write.
    match proposal.writes.iter().find(|(rank, _)| rank.ballot == token.ballot && *rank <= token) {
        Some((_, result)) => Ok(Some(result.clone())),
        None if token < *first => Ok(None),
        None => Err(unknown()),
    }
}

fn evaluate(local: &mut ShardContext<'_>, proposal: &Proposal, current: &Object, now_ms: u64) -> Evaluation {
    let put = &proposal.put;
    if is_strict_read(put) && put.mutation.is_unconditional() {
        return Evaluation::Done(Ok(CrdtOutcome::Unchanged(Replies::new())));
    }
    let ttl = local.cluster.properties(&put.key).map_or(0, |properties| properties.ttl);
    let collection_bytes = local.cx.limits.collection_bytes;
    let string_bytes = local.cx.limits.string_bytes;
    let random = local.cx.random();
    let begin =
        || current.begin_strict_write(&put.mutation, now_ms, ttl, collection_bytes, string_bytes, random);
    match execute(&put.mutation, &local.cx.limits, begin) {
        Ok(Execution::Done(outcome)) => Evaluation::Done(Ok(outcome)),
        Ok(Execution::Deferred(write)) => Evaluation::Deferred(write),
        Err(rejection) => Evaluation::Done(Err(PutError::Rejected(rejection))),
    }
}

/// Returns the wall clock time of this node in Unix milliseconds, unless clock skew makes it uncertain whether
/// the value has expired.
///
/// The hybrid logical clock would follow any peer whose clock is ahead, and end leases early.
fn proposer_time(local: &ShardContext<'_>, current: &Object) -> Result<u64, PutError> {
    let TimeBounds { earliest, now, latest } = local.cluster.clock.time(local.cx.now);
    let is_uncertain =
        current.next_expiry().is_some_and(|expires_ms| earliest < expires_ms && expires_ms <= latest);
    if is_uncertain { Err(PutError::ClockSkew) } else { Ok(now) }
}

/// Builds the result of an operation that leaves the key in `state`. `written` is the rank of its change, if any.
fn result(
    proposal: &Proposal,
    state: &Object,
    now_ms: u64,
    written: Option<Rank>,
    replies: Replies,
) -> PutOutput {
    PutOutput {
        context: state.strict_context(),
        object: proposal.put.options.return_body.then(|| state.strict_view(now_ms).into_message()),
        dot: written.map(Rank::dot),
        replies,
        token: state.token(),
        ..PutOutput::default()
    }
}

/// Merges the versions that the owners returned into this node's replica, and returns the result (rule 6).
fn merge_replies(local: &mut ShardContext<'_>, proposal: &Proposal) -> Result<Arc<Object>, PutError> {
    let mut versions: Vec<&(Rank, MessageObject)> =
        proposal.accepted.iter().filter_map(|(_, version)| version.as_ref()).collect();
    versions.sort_by_key(|(rank, _)| std::cmp::Reverse(*rank));
    for (rank, message) in &versions {
        if stored(local, proposal)?.rank() < Some(*rank) {
            let object = WholeObject::decode(message.clone()).map_err(|_| PutError::Disk)?;
            merge(local, proposal, object)?;
        }
    }
    if planted!(StrictIgnoreOwnCopy) {
        return Ok(Arc::new(
            versions.first().and_then(|(_, message)| message.decode().ok()).unwrap_or_default(),
        ));
    }
    stored(local, proposal)
}

fn stored(local: &ShardContext<'_>, proposal: &Proposal) -> Result<Arc<Object>, PutError> {
    local.store.cached(&proposal.hashed_key).map(|cached| Arc::clone(&cached.object)).ok_or(PutError::Disk)
}

fn next_rank(local: &mut ShardContext<'_>, proposal: &Proposal) -> Rank {
    let dot = local.store.next_dot(local.cx, proposal.hashed_key.partition);
    debug_assert_eq!(dot.actor, proposal.ballot.actor);
    Rank { ballot: proposal.ballot, counter: dot.counter }
}

/// Stages a new version on this node, and returns it for the other owners.
fn stage(
    local: &mut ShardContext<'_>,
    proposal: &Proposal,
    object: Object,
) -> Result<MessageObject, PutError> {
    let stored = MessageObject::new(&object);
    let merged = merge(local, proposal, WholeObject { object, message: stored.clone() });
    debug_assert!(merged != Ok(false) || cfg!(gramme_planted), "a new version must outrank the stored one");
    if merged.is_err() {
        local.store.release_dot(proposal.hashed_key.partition);
    }
    merged.map(|_| stored)
}

fn merge(local: &mut ShardContext<'_>, proposal: &Proposal, incoming: WholeObject) -> Result<bool, PutError> {
    let merged = local.store.merge_strict(
        local.cx,
        &proposal.hashed_key,
        incoming,
        &WriteWaiter::None,
        Priority::Foreground,
    );
    merged.map_err(|status| match status {
        ReplicaStatus::Overloaded => PutError::Overloaded,
        ReplicaStatus::DiskFull => PutError::DiskFull,
        _ => PutError::Disk,
    })
}
