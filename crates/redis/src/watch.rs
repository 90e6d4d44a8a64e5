//! `WATCH`, which makes a `MULTI` block depend on the versions of some keys.
//!
//! `WATCH` reads its keys and records their versions. If there is one key and the block uses no other, `EXEC` sends the whole block
//! to that key's coordinator, with the version as its precondition. Any other block locks its keys, and then compares the versions.
//! Both commands are barriers, so the connection plans no later command until they have run.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use gramme_api::GetResult;
use gramme_object::{ETag, Key, Precondition, Program, Projection, RequiredVersion, Script};
use gramme_pubsub::Message;
use gramme_resp::Reply;

use crate::error::{Outcome, error, too_large};
use crate::executor::Executor;
use crate::plan::{BarrierCommand, Plan, Step};
use crate::pubsub::{self, PubSubCommand};
use crate::scripts::commands::ScriptCommand;
use crate::scripts::{ReadOnly, messages};
use crate::session::{Args, Session};
use crate::transaction::{QueuedCall, combine, script_steps, with_step};

/// The time for which `EXEC` can verify that an absent key has stayed absent.
///
/// Tombstone GC can remove all traces of a key 30 seconds after its last change. The rest of that time allows for the put's
/// timeout and for clock skew.
const MAX_ABSENCE_AGE: Duration = Duration::from_secs(20);

/// The maximum number of keys that a connection can watch.
const MAX_WATCHED_KEYS: usize = 1_024;
/// The maximum number of watched keys that are read together.
const MAX_CONCURRENT_READS: usize = 16;

/// The effect of a connection's `WATCH` commands on its next `EXEC`.
#[derive(Clone)]
pub(crate) enum Watch {
    Keys(WatchedKeys),
    /// A key could not be recorded, so `EXEC` must assume that it has changed.
    Failed,
}

pub(crate) type WatchedKeys = Arc<BTreeMap<Key, Arc<WatchedKey>>>;

impl Watch {
    /// Returns the keys, or `None` if `EXEC` cannot verify one of them.
    pub(crate) fn into_keys(self, session: &Session) -> Option<WatchedKeys> {
        let Self::Keys(keys) = self else { return None };
        // After a change of `strict_keys`, a name may refer to another stored key.
        let is_known = |watched: &Arc<WatchedKey>| {
            watched.version.get().is_some() && session.key_types.refers_to(&watched.key)
        };
        keys.values().all(is_known).then_some(keys)
    }
}

pub(crate) struct WatchedKey {
    pub(crate) key: Key,
    /// The version that the first successful `WATCH` has read.
    pub(crate) version: OnceLock<WatchedVersion>,
}

pub(crate) struct WatchedVersion {
    /// The signed causal context of the read.
    pub(crate) context: Bytes,
    /// The condition that holds as long as the key is unchanged.
    pub(crate) condition: Precondition,
    /// The time before the read started.
    read_at: Instant,
}

impl WatchedVersion {
    /// Returns `true` if the condition still detects every write since the read.
    ///
    /// It always does if the key had a value, because it then requires one.
    fn is_verifiable(&self, now: Instant) -> bool {
        self.condition.if_match.is_some() || now.duration_since(self.read_at) <= MAX_ABSENCE_AGE
    }
}

/// A `MULTI` block that runs only if its only key is unchanged.
pub(crate) struct WatchedBlock {
    watched: WatchedKeys,
    replies: Vec<WatchedReply>,
    steps: Vec<Step>,
}

/// The source of the reply to a command of a watched block.
enum WatchedReply {
    Known(Reply),
    NextStep,
    /// A message that is published if the block runs.
    Publish(Message),
}

pub(crate) fn unwatch(args: &mut Args<'_>) -> Outcome<Plan> {
    args.session.state.watch = None;
    Ok(Reply::OK.into())
}

pub(crate) fn watch(args: &mut Args<'_>) -> Outcome<Plan> {
    if args.session.state.multi.is_some() {
        return Err(error("WATCH inside MULTI is not allowed"));
    }
    // If this command fails, `EXEC` must not run unguarded.
    let mut all = match args.session.state.watch.replace(Watch::Failed) {
        None => WatchedKeys::default(),
        Some(Watch::Keys(all)) => all,
        // Clients do not send `UNWATCH` after a failed `WATCH`. If later ones failed too, a pooled connection
        // would never reach the `EXEC` that clears its state.
        Some(Watch::Failed) => return Ok(Reply::OK.into()),
    };
    let mut named = Vec::new();
    while args.arguments.len() > 0 {
        // The key must not keep the buffer of its request alive.
        let key = args.key()?.detached();
        let new = || Arc::new(WatchedKey { key: key.clone(), version: OnceLock::new() });
        named.push(Arc::clone(Arc::make_mut(&mut all).entry(key.clone()).or_insert_with(new)));
        if all.len() > MAX_WATCHED_KEYS {
            let text = format!(
                "a connection can watch at most {MAX_WATCHED_KEYS} keys; the next EXEC will change nothing"
            );
            return Err(too_large(&args.session.server, &args.session.peer.ip(), text));
        }
    }
    args.session.state.watch = Some(Watch::Keys(all));
    Ok(BarrierCommand::Watch(named).into())
}

/// Returns `true` if a command of a block can run at the coordinator of `key`.
pub(crate) fn stays_on_key(plan: &Plan, key: &Key) -> bool {
    match plan {
        Plan::Done(_) => true,
        Plan::Steps(steps, _) => steps.iter().all(|step| step.key == *key),
        Plan::PubSub(command) => matches!(**command, PubSubCommand::Publish(_)),
        Plan::Barrier(barrier) => match &**barrier {
            BarrierCommand::Script(ScriptCommand::Eval { script, bucket, .. }) => {
                bucket.as_bytes() == key.bucket()
                    && !script.can_lock
                    && (key.is_strict() || declares_no_other(script, key))
            }
            other => matches!(other, BarrierCommand::Info(_)),
        },
    }
}

/// Returns `true` unless a script declares keys, and `key` is not among them.
fn declares_no_other(script: &Script, key: &Key) -> bool {
    let Program::Lua { keys, .. } = &script.program else { return true };
    keys.is_empty() || keys.iter().any(|name| name == key.key())
}

/// Converts a block whose commands all [stay](stays_on_key) on the only watched key, `key`, to the plan of its `EXEC`.
pub(crate) fn plan_on_one_key(
    session: &Session,
    watched: &WatchedKeys,
    key: &Key,
    block: Vec<QueuedCall>,
    version: RequiredVersion,
) -> Outcome<Plan> {
    let mut replies = Vec::new();
    let mut commands = Vec::new();
    let mut read_only = Some(ReadOnly::Script);
    for QueuedCall { call, words } in block {
        let reply = match call.plan {
            Plan::Done(reply) => WatchedReply::Known(reply),
            Plan::Steps(steps, _) => {
                read_only = steps.iter().fold(read_only, with_step);
                WatchedReply::NextStep
            }
            Plan::Barrier(barrier) => match *barrier {
                BarrierCommand::Script(ScriptCommand::Eval { read_only: own, .. }) => {
                    read_only = combine(read_only, own);
                    WatchedReply::NextStep
                }
                BarrierCommand::Info(report) => WatchedReply::Known(report.finish(&session.server)),
                _ => unreachable!("other barriers use other keys"),
            },
            Plan::PubSub(command) => match *command {
                PubSubCommand::Publish(message) => WatchedReply::Publish(message),
                _ => unreachable!("other commands use the connection"),
            },
        };
        if let WatchedReply::NextStep = reply {
            commands.push(words);
        }
        replies.push(reply);
    }
    if commands.is_empty() {
        // The version is checked together with a step.
        commands.push(vec![Bytes::from_static(b"ping")]);
    }
    let steps = script_steps(session, key, commands, version, read_only)?;
    Ok(BarrierCommand::Exec(WatchedBlock { watched: Arc::clone(watched), replies, steps }).into())
}

fn are_verifiable(watched: &WatchedKeys) -> bool {
    let now = Instant::now();
    watched.values().all(|watched| watched.version.get().is_some_and(|version| version.is_verifiable(now)))
}

impl Executor<'_> {
    /// Reads the versions of some keys, and passes each to `visit`.
    async fn read_versions(
        &mut self,
        keys: &[&WatchedKey],
        mut visit: impl FnMut(&WatchedKey, GetResult) -> Outcome<()>,
    ) -> Outcome<()> {
        let summary = Projection::default();
        for keys in keys.chunks(MAX_CONCURRENT_READS) {
            let results =
                join_all(keys.iter().map(|watched| self.get_stored(&watched.key, Some(&summary)))).await;
            for (watched, found) in keys.iter().zip(results) {
                visit(watched, found.map_err(|failed| self.fail(&watched.key, &failed))?)?;
            }
        }
        Ok(())
    }

    /// Records the current version of each key, unless an earlier `WATCH` has done so.
    pub(crate) async fn watch(&mut self, keys: &[Arc<WatchedKey>]) -> Outcome {
        let read_at = Instant::now();
        let unread: Vec<&WatchedKey> =
            keys.iter().map(Arc::as_ref).filter(|watched| watched.version.get().is_none()).collect();
        let record = |watched: &WatchedKey, found: GetResult| {
            let condition = Precondition {
                covered_by: Some(found.object.context().clone()),
                // Expiry creates no version.
                if_match: found.object.has_value().then(|| vec![ETag::Any]),
                ..Precondition::default()
            };
            watched.version.get_or_init(|| WatchedVersion { context: found.context, condition, read_at });
            Ok(())
        };
        self.read_versions(&unread, record).await.map(|()| Reply::OK)
    }

    /// Fails with the reply to `EXEC` if a watched key has changed. The keys must be locked.
    pub(crate) async fn check_watched(&mut self, watched: &WatchedKeys) -> Outcome<()> {
        self.watched = Some(Arc::clone(watched));
        let check = |watched: &WatchedKey, found: GetResult| {
            let is_unchanged = watched
                .version
                .get()
                .is_some_and(|version| version.condition.check_write(&found.object).is_ok());
            if is_unchanged { Ok(()) } else { Err(Reply::NullArray) }
        };
        self.read_versions(&watched.values().map(Arc::as_ref).collect::<Vec<_>>(), check).await?;
        if are_verifiable(watched) { Ok(()) } else { Err(Reply::NullArray) }
    }

    /// Runs a block if its watched key is unchanged, and returns the reply to `EXEC`.
    pub(crate) async fn exec(&mut self, block: WatchedBlock) -> Outcome {
        let WatchedBlock { watched, replies, mut steps } = block;
        if !are_verifiable(&watched) {
            return Ok(Reply::NullArray);
        }
        debug_assert!(!steps.is_empty() && steps.iter().all(|step| watched.contains_key(&step.key)));
        self.watched = Some(watched);
        self.is_guarded = true;
        self.run_steps(&mut steps).await;
        // The replies of a transaction that has run are encoded, including its errors.
        if let Some(failed) = steps.iter().position(|step| !matches!(step.reply, Some(Reply::Encoded(_)))) {
            return Err(steps.swap_remove(failed).into_reply());
        }
        let mut steps = steps.into_iter();
        let mut array = Vec::with_capacity(replies.len());
        for reply in replies {
            match reply {
                WatchedReply::Known(reply) => array.push(reply),
                WatchedReply::NextStep => {
                    let Some(mut step) = steps.next() else { continue };
                    messages::publish(self.server, self.state, std::mem::take(&mut step.messages)).await;
                    array.push(step.into_reply());
                }
                WatchedReply::Publish(message) => {
                    array.push(pubsub::send_and_count(self.server, self.state, message).await);
                }
            }
        }
        Ok(Reply::Array(array))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_watch_of_absent_key_expires_before_tombstone_gc() {
        let read_at = Instant::now();
        let is_verifiable = |if_match, seconds| {
            let condition = Precondition { if_match, ..Precondition::default() };
            let version = WatchedVersion { context: Bytes::new(), condition, read_at };
            version.is_verifiable(read_at + Duration::from_secs(seconds))
        };
        assert!(is_verifiable(None, 20) && !is_verifiable(None, 21));
        assert!(is_verifiable(Some(vec![ETag::Any]), 3_600));
    }
}
