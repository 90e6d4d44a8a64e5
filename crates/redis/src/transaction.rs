//! `MULTI` blocks and `WATCH`.
//!
//! The commands of a block are first planned like any others, and their steps are then grouped by key. The executor
//! sends each group as one get or put. If a key's steps do not fit in one, they are replaced by a script that the
//! key's coordinator runs. A command with several keys, such as `DEL a b`, contributes one single-key command to each
//! script.
//!
//! The order of the groups matters if one writes a strict key (see `operation`). A strict key's group takes the place of
//! its last write, and a plain key's that of its first, so that a lock's release follows the writes before it.
//!
//! A command such as `ZUNIONSTORE` is a barrier, because it reads other keys. If the next part uses its destination, its
//! writes go in the same put as that part's script. Other clients could change the result before any later use, so a
//! block with such a use is rejected.
//!
//! `WATCH` reads the key and records its version. `EXEC` sends the whole block as one transaction, with that
//! version as its precondition. Both are barriers, so the connection plans no later command until they have run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use gramme_object::{Command, ETag, Key, Precondition, Program, Projection, RequiredVersion, Script, limits};
use gramme_pubsub::Message;
use gramme_redis_data::unsupported::unsupported;
use gramme_resp::{Reply, Version};

use crate::error::{Outcome, coded, error, needs_upgrade, too_large};
use crate::executor::Executor;
use crate::listing::ClientInput;
use crate::memory::RequestMemory;
use crate::operation::StepGroup;
use crate::plan::{Action, BarrierCommand, Derived, Effect, Fold, Plan, Step, as_ok};
use crate::pubsub::{self, PubSubCommand};
use crate::scripts::commands::ScriptCommand;
use crate::scripts::{ReadOnly, is_script, locate, max_job_bytes, messages, script_step};
use crate::session::{Args, Multi, Session};
use crate::table::CommandSpec;
use crate::unit::{BlockEffects, Work};

/// The time for which `EXEC` can verify that an absent key has stayed absent.
///
/// Tombstone GC can remove all traces of a key 30 seconds after its last change. The rest of that time allows for the put's
/// timeout and for clock skew.
const MAX_ABSENCE_AGE: Duration = Duration::from_secs(20);

/// The effect of a connection's `WATCH` commands on its next `EXEC`.
#[derive(Clone)]
pub(crate) enum Watch {
    Key(Arc<WatchedKey>),
    /// A version could not be recorded, so `EXEC` must assume that the key has changed.
    Failed,
    /// The client tried to watch a second key, so `EXEC` fails.
    Rejected,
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

/// A `MULTI` block that runs only if the watched key is unchanged.
pub(crate) struct WatchedBlock {
    watched: Arc<WatchedKey>,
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

pub(crate) fn multi(args: &mut Args<'_>) -> Outcome<Plan> {
    if args.session.state.multi.is_some() {
        return Err(error("MULTI calls can not be nested"));
    }
    args.session.state.multi = Some(Multi::default());
    Ok(Reply::OK.into())
}

pub(crate) fn discard(args: &mut Args<'_>) -> Outcome<Plan> {
    args.session.state.multi.take().ok_or_else(|| error("DISCARD without MULTI"))?;
    unwatch(args)
}

/// Discards the open block, and returns the error for an `EXEC` with arguments.
pub(crate) fn reject_exec(session: &mut Session) -> Reply {
    session.state.multi = None;
    session.state.watch = None;
    coded("EXECABORT", "Transaction discarded because of: wrong number of arguments for 'exec' command")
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
    let earlier = args.session.state.watch.replace(Watch::Failed);
    let key = args.key()?;
    let mut has_second_key = false;
    while args.arguments.len() > 0 {
        has_second_key |= args.key()? != key;
    }
    let watch = match earlier {
        _ if has_second_key => None,
        None => Some(Watch::Key(Arc::new(WatchedKey { key, version: OnceLock::new() }))),
        Some(Watch::Key(watched)) if watched.key == key => Some(Watch::Key(watched)),
        Some(Watch::Key(watched)) if watched.version.get().is_some() => None,
        // Clients do not send `UNWATCH` after a failed `WATCH`. If later ones failed too, a pooled connection
        // would never reach the `EXEC` that clears its state.
        Some(Watch::Key(_)) => Some(Watch::Failed),
        failed @ Some(Watch::Failed | Watch::Rejected) => failed,
    };
    args.session.state.watch = Some(watch.clone().unwrap_or(Watch::Rejected));
    match watch {
        None => Err(second_key(args.session)),
        Some(Watch::Key(watched)) => Ok(BarrierCommand::Watch(watched).into()),
        Some(Watch::Failed | Watch::Rejected) => Ok(Reply::OK.into()),
    }
}

fn second_key(session: &Session) -> Reply {
    let reason = "a connection can watch only one key, and its transaction can access only that key; nothing was changed";
    unsupported(session, "watch|second-key", reason)
}

/// Plans the `EXEC` of the open block.
pub(crate) async fn plan_exec(memory: &mut RequestMemory<'_>) -> Outcome<Work> {
    let state = &mut memory.session.state;
    debug_assert!(state.multi.is_some(), "the command table rejects `EXEC` without `MULTI`");
    let multi = state.multi.take();
    let watch = state.watch.take();
    let aborted = || coded("EXECABORT", "Transaction discarded because of previous errors.");
    let multi = multi.filter(|multi| !multi.has_failed).ok_or_else(aborted)?;
    // Commands such as `SELECT` take effect when they are planned, so they change a copy of the state.
    let before = state.clone();
    let block = plan_block(memory, multi, watch.is_some()).await;
    let session = &mut *memory.session;
    let state = std::mem::replace(&mut session.state, before);
    debug_assert_eq!(state.version, session.state.version, "a block cannot change the protocol");
    let block = block?;
    let version = check_version(session, &block)?;
    if let Some(watch) = watch {
        let specs = block.iter().filter_map(|queued| queued.call.spec).collect();
        return Ok(Work::Watched(
            plan_watched(session, watch, block, version)?,
            Box::new(BlockEffects { specs, state }),
        ));
    }
    let to_script = |key: &Key, commands, read_only| script_steps(session, key, commands, version, read_only);
    let max_bytes = session.server.handle.shared.budget.max_collection_bytes();
    let transaction = Transaction::new(block, max_bytes, &to_script)?;
    if transaction.uses_result_too_late() {
        let reason = "another client could change a stored result before the block uses it; nothing was changed. Put the \
                      commands on a destination directly after the one that stores it. To use it as a source, send the \
                      commands without MULTI, and choose a name that no other client uses";
        return Err(unsupported(&*session, "exec|stored-result", reason));
    }
    session.state = state;
    Ok(Work::Transaction(transaction))
}

/// Returns the cluster version that a block needs, or an error if the cluster has not reached it.
///
/// Each put is checked too, but that would let the block's other keys change.
fn check_version(session: &Session, block: &[QueuedCall]) -> Outcome<RequiredVersion> {
    let versions =
        block.iter().filter_map(|queued| Some(queued.call.spec?.required_version(&queued.call.plan)));
    let required = versions.max().unwrap_or_default();
    if required > session.server.handle.shared.cluster_version() {
        return Err(needs_upgrade(required));
    }
    Ok(RequiredVersion(required))
}

async fn plan_block(
    memory: &mut RequestMemory<'_>,
    multi: Multi,
    is_watched: bool,
) -> Outcome<Vec<QueuedCall>> {
    memory.admit_exec(multi.memory)?;
    memory.session.start_planning();
    let mut block = Vec::with_capacity(multi.commands.len());
    for words in multi.commands {
        // An earlier command in the transaction may have selected another database.
        let mut call = match CommandSpec::lookup_authorized(memory.session, &words) {
            Ok(spec) => Call { spec: Some(spec), plan: spec.plan(memory.session, words.clone()) },
            Err(denied) => Call { spec: None, plan: denied.into() },
        };
        // The scripts of a watched block run on the watched key.
        if !is_watched {
            call.plan = locate(memory, call.plan, true).await?;
        }
        memory.admit(&call.plan, 0)?;
        block.push(QueuedCall { call, words });
    }
    Ok(block)
}

/// A planned command of a block.
pub(crate) struct Call<S = Step> {
    /// The command, or `None` if the client may not run it.
    pub(crate) spec: Option<&'static CommandSpec>,
    pub(crate) plan: Plan<S>,
}

impl<S> Call<S> {
    fn name(&self) -> &'static str {
        self.spec.map_or("", CommandSpec::name)
    }

    fn derived(&self) -> Option<&Arc<Derived>> {
        let Plan::Barrier(barrier) = &self.plan else { return None };
        if let BarrierCommand::Derive(derived) = &**barrier { Some(derived) } else { None }
    }
}

/// A call and its request, which is needed if the call runs in a script.
struct QueuedCall {
    call: Call,
    words: Vec<Bytes>,
}

/// A function that converts commands on one key to the steps of a script.
type ToScript<'a> = dyn Fn(&Key, Vec<Vec<Bytes>>, Option<ReadOnly>) -> Outcome<Vec<Step>> + 'a;

/// A `MULTI` block without `WATCH`. Its barriers divide it into parts that run one after another.
pub(crate) struct Transaction {
    parts: Vec<Part>,
}

/// Consecutive commands of a block, of which only the last can be a barrier.
struct Part {
    calls: Vec<Call<Key>>,
    by_key: BTreeMap<Key, KeySteps>,
}

/// The steps of a part on one key, in the order of their commands. They form one get or one put.
struct KeySteps {
    /// The name of the first command.
    name: &'static str,
    /// The position among the part's steps at which all these steps run.
    position: usize,
    steps: VecDeque<Step>,
}

impl Transaction {
    fn new(mut block: Vec<QueuedCall>, max_bytes: usize, to_script: &ToScript<'_>) -> Outcome<Self> {
        let mut parts: Vec<Part> = Vec::new();
        for calls in block.split_inclusive_mut(|queued| queued.call.plan.is_barrier()) {
            let part = Part::new(calls, parts.last().and_then(Part::destination), max_bytes, to_script)?;
            parts.push(part);
        }
        Ok(Self { parts })
    }

    /// Returns `true` if the destination of a barrier is the source of a later one, or has steps after the next part.
    fn uses_result_too_late(&self) -> bool {
        let mut stored = BTreeSet::<&Key>::new();
        let mut latest = None::<&Key>;
        for part in &self.parts {
            let sources = part.derived().into_iter().flat_map(|derived| &derived.sources);
            if part
                .by_key
                .keys()
                .filter(|key| Some(*key) != latest)
                .chain(sources)
                .any(|key| stored.contains(key))
            {
                return true;
            }
            latest = part.destination();
            stored.extend(latest);
        }
        false
    }

    pub(crate) fn calls(&self) -> impl Iterator<Item = &Call<Key>> {
        self.parts.iter().flat_map(|part| &part.calls)
    }

    /// Returns the names of the barriers that have not run.
    pub(crate) fn barriers(&self) -> impl Iterator<Item = &'static str> {
        self.calls().filter(|call| call.plan.is_barrier()).map(Call::name)
    }

    pub(crate) fn steps(&self) -> impl Iterator<Item = &Step> {
        self.parts.iter().flat_map(|part| part.by_key.values()).flat_map(|own| &own.steps)
    }

    /// Returns the number of gets, puts and barriers.
    pub(crate) fn requests(&self) -> usize {
        self.parts.iter().map(|part| part.by_key.len()).sum::<usize>() + self.barriers().count()
    }

    /// Returns `true` if a step writes a strict key, or a script whose key is not known could do so.
    pub(crate) fn may_write_strict_key(&self) -> bool {
        self.steps().any(Step::is_strict_write)
            || self.calls().any(|call| match &call.plan {
                Plan::Barrier(barrier) => {
                    matches!(**barrier, BarrierCommand::Script(ScriptCommand::Eval { read_only: None, .. }))
                        || matches!(&**barrier, BarrierCommand::Derive(derived)
                            if derived.destination.as_ref().is_some_and(Key::is_strict))
                }
                Plan::Done(_) | Plan::Steps(..) | Plan::PubSub(_) => false,
            })
    }

    /// Returns the pending steps that precede the first barrier.
    pub(crate) fn first_groups(&mut self) -> impl Iterator<Item = StepGroup<'_>> {
        self.parts.iter_mut().take(1).flat_map(Part::groups)
    }

    /// Fails the commands that did not run while they were planned.
    pub(crate) fn fail(&mut self, error: &Reply) {
        debug_assert!(self.steps().all(Step::is_pending), "the transaction has started");
        for part in &mut self.parts {
            part.by_key.clear();
            for call in &mut part.calls {
                call.plan.fail(error);
            }
        }
    }

    /// Runs the pending steps and the barriers.
    pub(crate) async fn run(&mut self, executor: &mut Executor<'_>, client: &mut ClientInput<'_>) {
        let mut rest = &mut self.parts[..];
        while let Some((part, later)) = rest.split_first_mut() {
            let groups = part.groups().collect();
            executor.run_groups(groups, false).await;
            if let Some(last) = part.calls.last_mut() {
                if let Some(next) = later.first_mut() {
                    Box::pin(next.run_with_store(last, executor)).await;
                }
                executor.run_barrier(&mut last.plan, client).await;
            }
            rest = later;
        }
    }

    /// Returns the commands, each with its own steps.
    pub(crate) fn into_calls(self) -> Vec<Call> {
        let mut all = Vec::new();
        for Part { calls, mut by_key } in self.parts {
            for Call { spec, plan } in calls {
                let next_step = |key: &Key| by_key.get_mut(key)?.steps.pop_front();
                let plan = plan.map_steps(|keys, _| {
                    let mut steps = Vec::with_capacity(keys.len());
                    steps.extend(keys.iter().filter_map(next_step));
                    debug_assert_eq!(steps.len(), keys.len(), "each key has a step");
                    steps
                });
                all.push(Call { spec, plan });
            }
        }
        all
    }
}

impl Part {
    /// Takes the plans of `block`, and groups their steps by key. `stored` is the destination of the preceding barrier.
    fn new(
        block: &mut [QueuedCall],
        stored: Option<&Key>,
        max_bytes: usize,
        to_script: &ToScript<'_>,
    ) -> Outcome<Self> {
        let mut calls = Vec::with_capacity(block.len());
        let mut uses = BTreeMap::<Key, Vec<KeyUse<'_>>>::new();
        // Position 0 is that of the write to `stored`.
        let mut position = 1;
        for QueuedCall { call, words } in block {
            let name = call.name();
            let words = &words[..];
            let plan = std::mem::replace(&mut call.plan, Reply::Null.into()).map_steps(|steps, fold| {
                let keys = steps.iter().map(|step| step.key.clone()).collect();
                let count = steps.len();
                for (nth, step) in steps.into_iter().enumerate() {
                    let own = uses.entry(step.key.clone()).or_insert_with(|| Vec::with_capacity(1));
                    own.push(KeyUse { step, position, name, words, fold: fold.clone(), nth, count });
                    position += 1;
                }
                keys
            });
            calls.push(Call { spec: call.spec, plan });
        }
        let mut by_key = BTreeMap::new();
        for (key, uses) in uses {
            let name = uses[0].name;
            let steps: Vec<&Step> = uses.iter().map(|used| &used.step).collect();
            let mut writes = uses.iter().filter(|used| used.step.may_write());
            let write = if key.is_strict() { writes.next_back() } else { writes.next() };
            let is_stored = stored == Some(&key);
            let position = match is_stored {
                true => write.filter(|_| key.is_strict()).map_or(0, |used| used.position),
                false => write.unwrap_or(&uses[0]).position,
            };
            let steps = if is_stored || needs_script(&steps, max_bytes) {
                let read_only = steps.into_iter().fold((!is_stored).then_some(ReadOnly::Script), with_step);
                to_script(&key, uses.iter().map(KeyUse::command).collect(), read_only)?
            } else {
                uses.into_iter().map(|used| used.step).collect()
            };
            by_key.insert(key, KeySteps { name, position, steps: steps.into() });
        }
        Ok(Self { calls, by_key })
    }

    fn derived(&self) -> Option<&Arc<Derived>> {
        self.calls.last()?.derived()
    }

    fn destination(&self) -> Option<&Key> {
        self.derived()?.destination.as_ref()
    }

    /// Runs the preceding barrier together with the steps of this part, if it stores a result in one of their keys.
    async fn run_with_store(&mut self, barrier: &mut Call<Key>, executor: &mut Executor<'_>) {
        let Some(derived) = barrier.derived() else { return };
        let Some(key) = &derived.destination else { return };
        let Some(own) = self.by_key.get_mut(key) else { return };
        let Effect { commands, reply } = executor.compute(derived).await.unwrap_or_else(Effect::from);
        let count = commands.len();
        for command in commands.into_iter().rev() {
            own.steps.push_front(Step::new(key.clone(), Action::Write(command, as_ok)));
        }
        let groups = self.groups().collect();
        executor.run_groups(groups, false).await;
        let writes = self.by_key.get_mut(key).into_iter().flat_map(|own| own.steps.drain(..count));
        let failed = writes.map(Step::into_reply).find(|reply| matches!(reply, Reply::Error(_)));
        barrier.plan = Plan::Done(failed.unwrap_or(reply));
    }

    fn groups(&mut self) -> impl Iterator<Item = StepGroup<'_>> {
        let mut ordered: Vec<&mut KeySteps> = self.by_key.values_mut().collect();
        ordered.sort_by_key(|own| own.position);
        ordered.into_iter().filter_map(|own| StepGroup::atomic(own.name, own.steps.make_contiguous()))
    }
}

/// Step `nth` of a command with `count` steps.
struct KeyUse<'a> {
    step: Step,
    /// The position among all steps of the part.
    position: usize,
    name: &'static str,
    words: &'a [Bytes],
    fold: Fold,
    nth: usize,
    count: usize,
}

impl KeyUse<'_> {
    /// Returns the command that performs only this step.
    fn command(&self) -> Vec<Bytes> {
        match self.fold {
            Fold::Sets(_) => {
                vec![Bytes::from_static(b"smembers"), Bytes::copy_from_slice(self.step.key.key())]
            }
            Fold::First | Fold::Sum | Fold::Array | Fold::Popped(_) => {
                single_key_command(self.words, self.nth, self.count)
            }
        }
    }
}

/// Returns the command for step `nth` of a command with `count` steps, each of which has equally many arguments.
fn single_key_command(words: &[Bytes], nth: usize, count: usize) -> Vec<Bytes> {
    debug_assert!((words.len() - 1).is_multiple_of(count));
    let width = (words.len() - 1) / count;
    [&words[..1], &words[1 + nth * width..][..width]].concat()
}

/// Converts the plans of a block to the single plan of an `EXEC` after `WATCH`.
fn plan_watched(
    session: &Session,
    watch: Watch,
    block: Vec<QueuedCall>,
    version: RequiredVersion,
) -> Outcome<Plan> {
    let watched = match watch {
        // After a change of `strict_keys`, the name may refer to another stored key.
        Watch::Key(watched)
            if watched.version.get().is_some() && session.key_types.refers_to(&watched.key) =>
        {
            watched
        }
        Watch::Key(_) | Watch::Failed => return Ok(Reply::NullArray.into()),
        Watch::Rejected => return Err(second_key(session)),
    };
    let mut replies = Vec::new();
    let mut commands = Vec::new();
    let mut read_only = Some(ReadOnly::Script);
    for QueuedCall { call, words } in block {
        let reply = match call.plan {
            Plan::Done(reply) => WatchedReply::Known(reply),
            Plan::Steps(steps, _) if steps.iter().all(|step| step.key == watched.key) => {
                read_only = steps.iter().fold(read_only, with_step);
                WatchedReply::NextStep
            }
            Plan::Barrier(barrier) => match *barrier {
                BarrierCommand::Script(ScriptCommand::Eval { bucket, read_only: own, .. })
                    if bucket.as_bytes() == watched.key.bucket() =>
                {
                    read_only = combine(read_only, own);
                    WatchedReply::NextStep
                }
                BarrierCommand::Info(report) => WatchedReply::Known(report.finish(&session.server)),
                BarrierCommand::Rename(..)
                | BarrierCommand::Derive(_)
                | BarrierCommand::Scan { .. }
                | BarrierCommand::Keys(..)
                | BarrierCommand::DbSize(_)
                | BarrierCommand::Flush(_)
                | BarrierCommand::Script(_)
                | BarrierCommand::Watch(_)
                | BarrierCommand::Exec(_) => return Err(second_key(session)),
            },
            Plan::Steps(..) => return Err(second_key(session)),
            Plan::PubSub(command) => match *command {
                PubSubCommand::Publish(message) => WatchedReply::Publish(message),
                PubSubCommand::FinishScript { .. }
                | PubSubCommand::Subscribe(..)
                | PubSubCommand::Unsubscribe(..)
                | PubSubCommand::Count(_) => {
                    let reason = "run PUBSUB outside the transaction; nothing was changed";
                    return Err(unsupported(session, "watch|pubsub", reason));
                }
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
    let steps = script_steps(session, &watched.key, commands, version, read_only)?;
    Ok(BarrierCommand::Exec(WatchedBlock { watched, replies, steps }).into())
}

/// Returns one step for each command. The executor sends them as one script.
fn script_steps(
    session: &Session,
    key: &Key,
    commands: Vec<Vec<Bytes>>,
    version: RequiredVersion,
    read_only: Option<ReadOnly>,
) -> Outcome<Vec<Step>> {
    let is_resp3 = session.state.version == Version::Resp3;
    let script = |words| Script {
        program: Program::Transaction { commands: vec![words], version },
        is_resp3,
        client: session.script_client(),
    };
    let scripts: Vec<Script> = commands.into_iter().map(script).collect();
    let limit = max_job_bytes(&session.server);
    if scripts.iter().map(Script::size).sum::<usize>() > limit {
        let text = format!(
            "a transaction's commands on one key must have at most {limit} bytes; nothing was changed"
        );
        return Err(too_large(&session.server, &session.peer.ip(), text));
    }
    Ok(scripts.into_iter().map(|script| script_step(key.clone(), script, read_only)).collect())
}

/// Returns the reason that a transaction cannot write, given the reasons of two of its parts.
const fn combine(one: Option<ReadOnly>, other: Option<ReadOnly>) -> Option<ReadOnly> {
    match (one, other) {
        (None, _) | (_, None) => None,
        (Some(ReadOnly::Script), reason) | (reason, _) => reason,
    }
}

fn with_step(read_only: Option<ReadOnly>, step: &Step) -> Option<ReadOnly> {
    match step.action {
        Action::Read(_) => read_only,
        Action::Write(..) => combine(read_only, step.read_only),
    }
}

/// Returns `true` if a block's steps on one key are neither all reads, nor writes within the limits of a put.
///
/// The commands of a put fail independently, so it cannot hold a Lua script whose abort must discard other steps.
fn needs_script(steps: &[&Step], max_bytes: usize) -> bool {
    let commands = steps.iter().map(|step| step.action.command().filter(|_| step.read_only.is_none()));
    match commands.collect::<Option<Vec<&Command>>>().as_deref() {
        Some(all @ [earlier @ .., _]) => {
            earlier.len() >= limits::MAX_COMMANDS
                || !earlier.is_empty() && all.iter().copied().any(is_script)
                || earlier.iter().copied().any(Command::returns_string)
                || earlier.iter().copied().map(Command::size).sum::<usize>() > max_bytes
        }
        Some([]) | None => steps.len() > 1 && steps.iter().any(|step| step.action.command().is_some()),
    }
}

impl Executor<'_> {
    /// Records the current version of a watched key, unless an earlier `WATCH` has done so.
    pub(crate) async fn watch(&mut self, watched: &WatchedKey) -> Outcome {
        if watched.version.get().is_none() {
            let read_at = Instant::now();
            let found = self.get(&watched.key, Some(&Projection::default())).await;
            let found = found.map_err(|failed| self.fail(&watched.key, &failed))?;
            let condition = Precondition {
                covered_by: Some(found.object.context().clone()),
                // Expiry creates no version.
                if_match: found.object.has_value().then(|| vec![ETag::Any]),
                ..Precondition::default()
            };
            watched.version.get_or_init(|| WatchedVersion { context: found.context, condition, read_at });
        }
        Ok(Reply::OK)
    }

    /// Runs a block if its watched key is unchanged, and returns the reply to `EXEC`.
    pub(crate) async fn exec(&mut self, block: WatchedBlock) -> Outcome {
        let WatchedBlock { watched, replies, mut steps } = block;
        if !watched.version.get().is_some_and(|version| version.is_verifiable(Instant::now())) {
            return Ok(Reply::NullArray);
        }
        debug_assert!(!steps.is_empty() && steps.iter().all(|step| step.key == watched.key));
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
    use gramme_object::{Content, Expiry, REDIS_TYPE, STRICT_TYPE};

    use gramme_redis_data::plan::passthrough;

    use super::*;
    use crate::operation::{self, KeyOperation};
    use crate::plan::{Query, type_reply};
    use crate::scripts::transaction_commands;
    use crate::unit::Unit;

    const MAX_VALUE_BYTES: usize = 8;

    /// Plans a command that is given as a letter for its kind, followed by one letter for each key. Keys in upper
    /// case are strict.
    fn plan(command: &str) -> Plan {
        let step = |name: &u8| {
            let bucket_type = if name.is_ascii_uppercase() { STRICT_TYPE } else { REDIS_TYPE };
            let key = Key::new(bucket_type, "0", [*name]).expect("valid parts");
            let write = |command| Step::new(key.clone(), Action::Write(command, passthrough));
            let eval = |read_only| {
                let program = Program::Lua { source: Bytes::new(), keys: Vec::new(), arguments: Vec::new() };
                script_step(
                    key.clone(),
                    Script { program, is_resp3: false, client: gramme_object::ScriptClient::default() },
                    read_only,
                )
            };
            match &command[..1] {
                "R" => Step::new(key.clone(), Action::Read(Query::summary(type_reply))),
                "D" => write(Command::Delete),
                "G" => write(Command::GetDel),
                "S" => write(Command::set(Content::from_body(b"12345"), Expiry::Never)),
                "E" => eval(None),
                "O" => eval(Some(ReadOnly::Script)),
                _ => eval(Some(ReadOnly::User)),
            }
        };
        match command {
            "|" => BarrierCommand::DbSize("0").into(),
            _ => Plan::Steps(command.as_bytes()[1..].iter().map(step).collect(), Fold::First),
        }
    }

    fn transaction(block: &str) -> Transaction {
        let queued = block.split_whitespace().map(|command| QueuedCall {
            call: Call { spec: None, plan: plan(command) },
            words: command.bytes().map(|letter| vec![letter].into()).collect(),
        });
        let to_script = |key: &Key, commands: Vec<Vec<Bytes>>, read_only| {
            let script = |words| Script {
                program: Program::Transaction { commands: vec![words], version: RequiredVersion::default() },
                is_resp3: false,
                client: gramme_object::ScriptClient::default(),
            };
            Ok(commands.into_iter().map(|words| script_step(key.clone(), script(words), read_only)).collect())
        };
        Transaction::new(queued.collect(), MAX_VALUE_BYTES, &to_script).expect("the block is small")
    }

    /// Describes each request by the commands of its script, or else by its key and its number of steps.
    fn describe(groups: Vec<StepGroup<'_>>, max_bytes: usize) -> Vec<String> {
        let describe = |operation: &KeyOperation<'_>| {
            let script = operation.commands().filter_map(transaction_commands).flatten();
            let script: Vec<_> = script.map(|words| words.concat().escape_ascii().to_string()).collect();
            match script.is_empty() {
                true => format!("{}{}", operation.key().key().escape_ascii(), operation.steps.len()),
                false => script.join(" "),
            }
        };
        operation::combine(groups, max_bytes).iter().map(describe).collect()
    }

    /// Returns the units of a pipeline whose blocks are in brackets.
    fn units(pipeline: &str) -> Vec<Unit> {
        let work = pipeline.split(['[', ']']).enumerate().flat_map(|(nth, text)| match nth % 2 {
            0 => text.split_whitespace().map(plan).map(Work::Command).collect(),
            _ => vec![Work::Transaction(transaction(text))],
        });
        let unit = |work| Unit { spec: None, version: Version::Resp2, request_bytes: 0, work };
        work.map(unit).collect()
    }

    fn requests(pipeline: &str) -> Vec<String> {
        let mut units = units(pipeline);
        let mut groups = Vec::new();
        for unit in &mut units {
            unit.lend_steps(&mut groups);
        }
        describe(groups, MAX_VALUE_BYTES)
    }

    /// Returns one word for each round of a pipeline, with the keys of the requests that run concurrently.
    fn rounds(pipeline: &str) -> String {
        let mut units = units(pipeline);
        let mut groups = Vec::new();
        for unit in &mut units {
            unit.lend_steps(&mut groups);
        }
        let operations = operation::combine(groups, MAX_VALUE_BYTES);
        let rounds = operations.chunk_by(|one, next| one.round == next.round);
        let words: Vec<String> = rounds
            .map(|round| round.iter().map(|operation| char::from(operation.key().key()[0])).collect())
            .collect();
        words.join(" ")
    }

    #[test]
    fn strict_write_runs_between_commands_on_other_keys() {
        for (pipeline, expected) in [
            ("Sa Rb DL Sc Rd", "ab L cd"),
            ("Sa Ra EL Sa", "a a L a"),
            ("SM DL SM", "M L M"),
            ("DabLcd", "ab L cd"),
            ("RL DL RL Sa", "L L aL"),
            ("[Sa] [DL] Sb", "a L b"),
        ] {
            assert_eq!(rounds(pipeline), expected, "{pipeline}");
        }
    }

    #[test]
    fn plain_writes_and_strict_reads_run_concurrently() {
        assert_eq!(rounds("Sa RL Db OM [Sc RN] Ed"), "abcdLMN");
        assert_eq!(requests("DL DL DL"), ["L3"]);
    }

    #[test]
    fn block_releases_lock_after_earlier_writes() {
        for (block, expected) in [
            ("SM DL", "M L"),
            ("RL SM DL", "M L"),
            ("SL SM DL", "M L"),
            ("SL Sa DL", "a L"),
            ("SM DL RM", "M L"),
            ("Sa DL Sa", "a L"),
            ("Ra DL Ra", "a L"),
            ("Ra SL Sa Sb", "L ab"),
            ("DMaL", "M a L"),
        ] {
            assert_eq!(rounds(&format!("[{block}]")), expected, "{block}");
        }
    }

    #[test]
    fn unit_with_strict_write_and_other_requests_ends_batch() {
        let ends_batch = |pipeline| units(pipeline)[0].ends_batch(false);
        for pipeline in ["[Sa DL]", "DaL"] {
            assert!(ends_batch(pipeline), "{pipeline}");
        }
        for pipeline in ["DL", "[RL DL]", "[Sa RL]", "Dab", "RLM"] {
            assert!(!ends_batch(pipeline), "{pipeline}");
        }
    }

    #[test]
    fn pipelined_steps_on_one_key_share_requests() {
        assert_eq!(requests("Da Db Da Ra Rab Da"), ["a2", "b1", "a2", "b1", "a1"]);
        for pipeline in ["Da Ga Da", "Sa Sa Sa", "Oa Oa Ea"] {
            assert_eq!(requests(pipeline), ["a2", "a1"], "{pipeline}");
        }
        assert_eq!(requests("Sa Sa Da"), ["a3"]);
        for command in ["Da ", "Ra "] {
            assert_eq!(requests(&command.repeat(limits::MAX_COMMANDS + 1)), ["a64", "a1"]);
        }
    }

    #[test]
    fn blocks_share_gets_but_not_puts() {
        assert_eq!(requests("Da [Da Da] [Da] Da"), ["a1", "a2", "a1", "a1"]);
        assert_eq!(requests("Ra [Ra Ra] [Ra] Ra"), ["a5"]);
    }

    #[test]
    fn blocks_that_fit_in_one_request_need_no_script() {
        let deletes = "Da ".repeat(limits::MAX_COMMANDS);
        let reads = "Ra ".repeat(200);
        for block in ["Da Ga", "Sa Sa", "Ea", "Oa", "Daa", &deletes, &reads] {
            assert_eq!(requests(&format!("[{block}]")), [format!("a{}", block.matches('a').count())]);
        }
    }

    #[test]
    fn other_blocks_run_as_script() {
        let deletes = ["Da"; limits::MAX_COMMANDS + 1].join(" ");
        for block in ["Ra Da", "Ga Da", "Oa Ea", "Da Ea", "Ea Da", "Sa Sa Sa", &deletes] {
            assert_eq!(requests(&format!("[{block}]")), [block]);
        }
        assert_eq!(requests("[Ra Rb Db Dc Da]"), ["Ra Da", "Rb Db", "c1"]);
    }

    #[test]
    fn block_is_atomic_on_keys_of_multi_key_commands() {
        assert_eq!(requests("[Ra Dab]"), ["Ra Da", "b1"]);
        assert_eq!(requests("[Rba Da]"), ["Ra Da", "b1"]);
        assert_eq!(requests("[Rab Dba]"), ["Ra Da", "Rb Db"]);
    }

    #[test]
    fn block_is_one_request_whatever_the_limit_for_pipelines() {
        let kinds = ["Ra", "Da", "Ga", "Sa", "Ea", "Oa", "Ua", "Daa"];
        for nth in 0..kinds.len().pow(3) {
            let block = [0, 1, 2].map(|digit| kinds[nth / kinds.len().pow(digit) % kinds.len()]).join(" ");
            assert_eq!(describe(transaction(&block).first_groups().collect(), 0).len(), 1, "{block}");
        }
    }

    #[test]
    fn script_does_not_span_barrier() {
        assert_eq!(requests("[Ra | Ra Da]"), ["a1"]);
        assert_eq!(describe(transaction("Ra | Ra Da").parts[1].groups().collect(), 0), ["Ra Da"]);
    }

    #[test]
    fn replies_return_to_their_commands() {
        let mut transaction = transaction("Rba Daab");
        let operations = operation::combine(transaction.first_groups().collect(), 0);
        for (nth, step) in operations.into_iter().flat_map(|operation| operation.steps).enumerate() {
            step.reply = Some(nth.into());
        }
        assert_eq!(transaction.first_groups().count(), 0);
        let calls = transaction.into_calls();
        let replies = calls.iter().flat_map(|call| call.plan.steps()).flat_map(|step| step.reply.clone());
        assert_eq!(replies.collect::<Vec<_>>(), [3, 0, 1, 2, 4].map(Reply::Integer));
    }

    #[test]
    fn transaction_of_reader_never_writes() {
        let reasons = |block| transaction(block).steps().map(|step| step.read_only).collect::<Vec<_>>();
        assert_eq!(reasons("Oa Ea"), [None; 2]);
        assert_eq!(reasons("Ra Oa"), [Some(ReadOnly::Script); 2]);
        for block in ["Ra Ua", "Oa Ua", "Ua Oa"] {
            assert_eq!(reasons(block), [Some(ReadOnly::User); 2], "{block}");
        }
    }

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

    #[test]
    fn commands_are_split_by_key() {
        let words = |line: &'static str| line.split(' ').map(Bytes::from).collect::<Vec<_>>();
        assert_eq!(single_key_command(&words("del a b c"), 2, 3), words("del c"));
        assert_eq!(single_key_command(&words("mset a 1 b 2"), 1, 2), words("mset b 2"));
        assert_eq!(single_key_command(&words("set a 1 nx"), 0, 1), words("set a 1 nx"));
    }
}
