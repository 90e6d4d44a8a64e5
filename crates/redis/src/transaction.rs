//! `MULTI` blocks.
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
//! writes go in the same put as that part's script, which is atomic even without locks.
//!
//! A block with only steps is locked together with its pipeline. One with a barrier, a move or watched keys is a
//! [program](crate::locks). A listing such as `KEYS` would not see private copies, so it ends a *section*, which is locked and
//! committed by itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use gramme_api::LockPurpose;
use gramme_object::{Command, Key, Program, RequiredVersion, Script, limits};
use gramme_redis_data::unsupported::unsupported;
use gramme_resp::{Reply, Version};
use gramme_wire::peer::LockMode;

use crate::error::{Outcome, coded, error, needs_upgrade, too_large};
use crate::executor::Executor;
use crate::listing::ClientInput;
use crate::locks::{Copies, LockRequest, is_move};
use crate::memory::RequestMemory;
use crate::operation::StepGroup;
use crate::plan::{Action, BarrierCommand, Derived, Effect, Fold, Plan, Step, as_ok};
use crate::scripts::commands::ScriptCommand;
use crate::scripts::{ReadOnly, is_script, locate, max_job_bytes, script_step};
use crate::session::{Args, ConnectionState, KeyTypes, Multi, Session};
use crate::table::CommandSpec;
use crate::unit::{BlockEffects, Work};
use crate::watch::{self, WatchedKeys, unwatch};

/// The names of the blocks that are rejected if their keys cannot be locked.
const WATCHED_BLOCK: &str = "watch|second-key";
const STORED_RESULT: &str = "exec|stored-result";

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
    let watched = watch.map(|watch| watch.into_keys(memory.session));
    let only_key = watched
        .as_ref()
        .and_then(Option::as_ref)
        .filter(|keys| keys.len() == 1)
        .and_then(|keys| keys.keys().next());
    let block = plan_block(memory, multi, only_key).await;
    let session = &mut *memory.session;
    let state = std::mem::replace(&mut session.state, before);
    debug_assert_eq!(state.version, session.state.version, "a block cannot change the protocol");
    let block = block?;
    let version = check_version(session, &block)?;
    let specs = || block.iter().filter_map(|queued| queued.call.spec).collect();
    match (&watched, only_key) {
        (Some(None), _) => {
            return Ok(Work::Watched(
                Reply::NullArray.into(),
                Box::new(BlockEffects { specs: specs(), state }),
            ));
        }
        (Some(Some(keys)), Some(key))
            if block.iter().all(|queued| watch::stays_on_key(&queued.call.plan, key)) =>
        {
            let effects = Box::new(BlockEffects { specs: specs(), state });
            return Ok(Work::Watched(watch::plan_on_one_key(session, keys, key, block, version)?, effects));
        }
        _ => {}
    }
    let to_script = |key: &Key, commands, read_only| script_steps(session, key, commands, version, read_only);
    let max_bytes = session.server.handle.shared.budget.max_collection_bytes();
    let mut transaction = Transaction::new(block, max_bytes, &to_script)?;
    let has_strict_write = || transaction.written_keys().any(Key::is_strict);
    let reason = "a strict key cannot depend on other keys; nothing was changed";
    match watched.flatten() {
        Some(keys) if keys.keys().any(Key::is_strict) || has_strict_write() => {
            return Err(unsupported(&*session, WATCHED_BLOCK, reason));
        }
        Some(keys) => transaction.guard = Some(Box::new(Guard { keys, state })),
        None if transaction.uses_result_too_late() && has_strict_write() => {
            return Err(unsupported(&*session, STORED_RESULT, reason));
        }
        None => session.state = state,
    }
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

/// Plans the commands of a block. `watched` is the watched key, if there is exactly one.
async fn plan_block(
    memory: &mut RequestMemory<'_>,
    multi: Multi,
    watched: Option<&Key>,
) -> Outcome<Vec<QueuedCall>> {
    memory.admit_exec(multi.memory)?;
    memory.session.start_planning();
    let mut block = Vec::with_capacity(multi.commands.len());
    for words in multi.commands {
        // An earlier command in the transaction may have selected another database.
        let mut call = match CommandSpec::lookup_authorized(memory.session, &words) {
            Ok(spec) => {
                Call { spec: Some(spec), plan: spec.plan(memory.session, words.clone()).among_others() }
            }
            Err(denied) => Call { spec: None, plan: denied.into() },
        };
        // The scripts of a watched block run on the watched key.
        if !watched.is_some_and(|key| watch::stays_on_key(&call.plan, key)) {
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

    fn barrier(&self) -> Option<&BarrierCommand> {
        if let Plan::Barrier(barrier) = &self.plan { Some(barrier) } else { None }
    }

    fn derived(&self) -> Option<&Arc<Derived>> {
        if let BarrierCommand::Derive(derived) = self.barrier()? { Some(derived) } else { None }
    }
}

/// A call and its request, which is needed if the call runs in a script.
pub(crate) struct QueuedCall {
    pub(crate) call: Call,
    pub(crate) words: Vec<Bytes>,
}

/// A function that converts commands on one key to the steps of a script.
type ToScript<'a> = dyn Fn(&Key, Vec<Vec<Bytes>>, Option<ReadOnly>) -> Outcome<Vec<Step>> + 'a;

/// A `MULTI` block. Its barriers divide it into parts that run one after another.
pub(crate) struct Transaction {
    parts: Vec<Part>,
    /// Whether the block moves a member from one key to another.
    is_move: bool,
    guard: Option<Box<Guard>>,
    stage: Stage,
}

/// The condition of a block after `WATCH`.
struct Guard {
    keys: WatchedKeys,
    /// The connection's state after commands such as `SELECT`, which applies only if the block runs.
    state: ConnectionState,
}

enum Stage {
    Planned,
    /// [`Transaction::run`] has given each command its reply.
    Finished,
    /// `EXEC` has this reply instead of an array.
    Failed(Reply),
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
        let is_move = is_move(block.iter().flat_map(|queued| queued.call.plan.steps()));
        let mut parts: Vec<Part> = Vec::new();
        for calls in block.split_inclusive_mut(|queued| queued.call.plan.is_barrier()) {
            let part = Part::new(calls, parts.last().and_then(Part::destination), max_bytes, to_script)?;
            parts.push(part);
        }
        Ok(Self { parts, is_move, guard: None, stage: Stage::Planned })
    }

    /// Returns `true` if the block takes its own locks, instead of sharing those of its pipeline.
    pub(crate) fn has_own_locks(&self) -> bool {
        matches!(self.stage, Stage::Planned)
            && (self.is_move || self.guard.is_some() || self.barriers().next().is_some())
    }

    /// Returns the keys that steps and derived commands may write.
    fn written_keys(&self) -> impl Iterator<Item = &Key> {
        let stored = self.calls().filter_map(Call::derived).flat_map(|derived| &derived.destinations);
        self.steps().filter(|step| step.may_write()).map(|step| &step.key).chain(stored)
    }

    /// Returns `true` if the destination of a barrier is the source of a later one, or has steps after the next part.
    fn uses_result_too_late(&self) -> bool {
        let mut stored = BTreeSet::<&Key>::new();
        let mut latest = None::<&Key>;
        for part in &self.parts {
            let sources =
                part.derived().into_iter().flat_map(|derived| &derived.sources).map(|source| &source.key);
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

    pub(crate) fn steps_mut(&mut self) -> impl Iterator<Item = &mut Step> {
        self.parts.iter_mut().flat_map(|part| part.by_key.values_mut()).flat_map(|own| &mut own.steps)
    }

    /// Returns the number of keys with steps in each part, in total.
    pub(crate) fn requests(&self) -> usize {
        self.parts.iter().map(|part| part.by_key.len()).sum()
    }

    /// Returns the pending steps that precede the first barrier.
    pub(crate) fn first_groups(&mut self) -> impl Iterator<Item = StepGroup<'_>> {
        self.parts.iter_mut().take(1).flat_map(Part::groups)
    }

    /// Fails the commands that did not run while they were planned.
    pub(crate) fn fail(&mut self, error: &Reply) {
        debug_assert!(self.steps().all(Step::is_pending), "the transaction has started");
        if self.has_own_locks() {
            return self.abort(error.clone());
        }
        for part in &mut self.parts {
            part.by_key.clear();
            for call in &mut part.calls {
                call.plan.fail(error);
            }
        }
    }

    fn abort(&mut self, reply: Reply) {
        self.parts.clear();
        self.stage = Stage::Failed(reply);
    }

    /// Runs the pending steps and the barriers.
    pub(crate) async fn run(&mut self, executor: &mut Executor<'_>, client: &mut ClientInput<'_>) {
        match self.run_sections(executor, client).await {
            Ok(()) => self.stage = Stage::Finished,
            Err(reply) => self.abort(reply),
        }
    }

    async fn run_sections(
        &mut self,
        executor: &mut Executor<'_>,
        client: &mut ClientInput<'_>,
    ) -> Outcome<()> {
        let uses_result = self.uses_result_too_late();
        let mut watched = self.guard.as_ref().map(|guard| &guard.keys);
        if self.parts.is_empty() {
            // Even an empty block checks the watched keys.
            self.parts.push(Part { calls: Vec::new(), by_key: BTreeMap::new() });
        }
        for section in self.parts.split_inclusive_mut(Part::ends_with_listing) {
            if let [part] = section
                && (part.barrier().is_none() || part.ends_with_listing())
                && !self.is_move
                && watched.is_none()
            {
                executor.run_in_order(part.groups().collect(), LockPurpose::Block, false).await;
            } else {
                let mut request = lock_request(section, watched, executor.key_types);
                request.required_by =
                    request.required_by.or_else(|| uses_result.then(|| STORED_RESULT.to_owned()));
                executor.lock(request).await?;
                let outcome = run_parts(section, watched.take(), executor, client).await;
                executor.commit().await.and(outcome)?;
            }
            if let Some(listing) = section.last_mut().and_then(|part| part.calls.last_mut()) {
                executor.run_barrier(&mut listing.plan, client).await;
            }
        }
        Ok(())
    }

    /// Returns the connection's new state if it depended on the block's running, and the commands, each with its own steps.
    ///
    /// # Errors
    /// Returns the reply to `EXEC` if the block has not run, or has failed as a whole.
    pub(crate) fn into_calls(self) -> Outcome<(Option<ConnectionState>, Vec<Call>)> {
        if let Stage::Failed(reply) = self.stage {
            return Err(reply);
        }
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
        Ok((self.guard.map(|guard| guard.state), all))
    }
}

/// Returns the locks for a section of a block, which checks the `watched` keys.
fn lock_request(section: &[Part], watched: Option<&WatchedKeys>, key_types: &KeyTypes) -> LockRequest {
    let mut request = LockRequest::default();
    request.copies = Copies::Written;
    request.required_by = watched.map(|_| WATCHED_BLOCK.to_owned());
    let mut watched_mode = LockMode::Read;
    for part in section {
        for step in part.by_key.values().flat_map(|own| &own.steps) {
            request.add_step(step);
        }
        match part.barrier() {
            Some(BarrierCommand::Derive(derived)) => request.add_derived(derived),
            Some(BarrierCommand::Script(ScriptCommand::Eval { script, bucket, read_only })) => {
                request.add_script(key_types, script, bucket, *read_only);
                // The script need not declare the watched key.
                watched_mode = LockMode::Write;
            }
            _ => {}
        }
    }
    for key in watched.into_iter().flat_map(|watched| watched.keys()) {
        request.add(key, watched_mode);
    }
    request
}

/// Runs a section of a block under its locks, except for a listing at its end.
async fn run_parts(
    mut rest: &mut [Part],
    watched: Option<&WatchedKeys>,
    executor: &mut Executor<'_>,
    client: &mut ClientInput<'_>,
) -> Outcome<()> {
    if let Some(watched) = watched {
        executor.check_watched(watched).await?;
    }
    while let Some((part, later)) = rest.split_first_mut() {
        executor.run_groups(part.groups().collect(), false).await;
        if let Some(failure) = executor.program_failure() {
            return Err(failure.clone());
        }
        if !part.ends_with_listing()
            && let Some(last) = part.calls.last_mut()
        {
            if let Some(next) = later.first_mut() {
                Box::pin(next.run_with_store(last, executor)).await;
            }
            executor.run_barrier(&mut last.plan, client).await;
        }
        rest = later;
    }
    Ok(())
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

    fn barrier(&self) -> Option<&BarrierCommand> {
        self.calls.last()?.barrier()
    }

    fn ends_with_listing(&self) -> bool {
        self.barrier().is_some_and(BarrierCommand::is_listing)
    }

    fn destination(&self) -> Option<&Key> {
        self.derived()?.only_destination()
    }

    /// Runs the preceding barrier together with the steps of this part, if it stores a result in one of their keys.
    async fn run_with_store(&mut self, barrier: &mut Call<Key>, executor: &mut Executor<'_>) {
        let Some(derived) = barrier.derived() else { return };
        let Some(key) = derived.only_destination() else { return };
        let Some(own) = self.by_key.get_mut(key) else { return };
        let Effect { mut writes, reply } = executor.compute(derived).await.unwrap_or_else(Effect::from);
        let commands = writes.pop().unwrap_or_default();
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

/// Returns one step for each command. The executor sends them as one script.
pub(crate) fn script_steps(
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
        can_lock: false,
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
pub(crate) const fn combine(one: Option<ReadOnly>, other: Option<ReadOnly>) -> Option<ReadOnly> {
    match (one, other) {
        (None, _) | (_, None) => None,
        (Some(ReadOnly::Script), reason) | (reason, _) => reason,
    }
}

pub(crate) fn with_step(read_only: Option<ReadOnly>, step: &Step) -> Option<ReadOnly> {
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
                    Script {
                        program,
                        is_resp3: false,
                        client: gramme_object::ScriptClient::default(),
                        can_lock: false,
                    },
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
                can_lock: false,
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
        let (_, calls) = transaction.into_calls().expect("the block has run");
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
    fn commands_are_split_by_key() {
        let words = |line: &'static str| line.split(' ').map(Bytes::from).collect::<Vec<_>>();
        assert_eq!(single_key_command(&words("del a b c"), 2, 3), words("del c"));
        assert_eq!(single_key_command(&words("mset a 1 b 2"), 1, 2), words("mset b 2"));
        assert_eq!(single_key_command(&words("set a 1 nx"), 0, 1), words("set a 1 nx"));
    }
}
