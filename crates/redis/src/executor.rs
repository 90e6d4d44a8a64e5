//! Executes the reads and writes of a Redis pipeline.
//!
//! A put waits for disk I/O, so running commands sequentially would defeat pipelining. Steps on different
//! keys run concurrently, except for writes to strict keys. Steps on the same key keep their order, and share gets
//! and puts (see `operation`). A get asks for only those fields or members that its reads need.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | Batch | The units that a connection parses before it runs any of them |
//! | Unit | One command, or one transaction |
//! | Step | A unit's read or write of one key |
//! | Group | The steps of a unit that must be in the same operation |
//! | Operation | One get or put, which combines consecutive groups on one key |
//! | Round | The operations that may run concurrently. They have different keys |

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::join_all;
use gramme_api::{ClientGet, ClientPut};
use gramme_base::debug_panic;
use gramme_connections::reservation::MemoryTimeout;
use gramme_connections::turns;
use gramme_object::{Command, Expiry, Key, Projection, WriteOp};
use gramme_quorum::{GetError, GetOptions, PutError};
use gramme_resp::Reply;
use gramme_runtime::driver::Handle;
use gramme_runtime::metrics::Rejection;
use gramme_runtime::requests::{self, RequestError};

use crate::diagnostics::SlowestRequest;
use crate::error::{
    Outcome, error, from_request_error, may_be_stored, reply_out_of_memory, strict_write_withheld,
};
use crate::memory::{ReplyMemory, STEP_BYTES};
use crate::operation::{KeyOperation, StepGroup, combine};
use crate::plan::{Action, Derived, Effect, Entry, Step, as_ok, projection};
use crate::recent_writes::{MAX_RECENT_WRITES, RecentWrites};
use crate::scripts::messages::take_messages;
use crate::scripts::{ScriptRun, is_script};
use crate::server::Server;
use crate::session::{KeyTypes, Session};
use crate::transaction::{Watch, WatchedKey, WatchedVersion};

/// The executor of one batch of commands from a connection.
pub(crate) struct Executor<'a> {
    pub(crate) server: &'a Arc<Server>,
    pub(crate) handle: &'a Handle,
    pub(crate) connection_id: u64,
    pub(crate) peer: IpAddr,
    pub(crate) key_types: &'a KeyTypes,
    /// The watched key. No read of it may return an older version than `WATCH` did.
    pub(crate) watched: Option<Arc<WatchedKey>>,
    /// Whether the steps run only if the watched key is unchanged.
    pub(crate) is_guarded: bool,
    scope: Scope,
    recent_writes: &'a mut RecentWrites,
    pub(crate) memory: ReplyMemory<'a>,
    pub(crate) state: &'a mut BatchState,
    /// The encoded messages of the script that has just run as a barrier.
    pub(crate) barrier_messages: Bytes,
    /// The size of the replies to gets from which further reads are deferred, in bytes.
    pub(crate) max_read_bytes: usize,
    read_bytes: AtomicUsize,
}

/// The owner of an executor's steps.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Several units. They may come from different callers that share the connection, so they fail independently.
    Batch,
    /// One command or transaction.
    Unit,
    /// One command or transaction with a write whose outcome is unknown. That write may still take effect, so the unit
    /// must not release a lock.
    UnsettledUnit,
}

/// The state that the executors of one batch of commands share.
#[derive(Default)]
pub(crate) struct BatchState {
    /// Whether any write in the batch may be stored.
    pub(crate) has_written: bool,
    /// The slowest of the gets and puts that ran before the first barrier.
    pub(crate) slowest: Option<SlowestRequest>,
    /// The error of the first wait for memory that timed out. Later replies fail with it instead of waiting again.
    timeout: Option<MemoryTimeout>,
}

/// The result of a get or put that has not failed.
enum Progress {
    /// All steps have their replies. The causal context is empty if nothing was written.
    Done { context: Bytes },
    /// Some steps are still pending, because their next reply got no memory. Nothing was written.
    NeedsMemory { bytes: usize },
}

impl Progress {
    const NOTHING_WRITTEN: Self = Self::Done { context: Bytes::new() };

    const fn missing_bytes(&self) -> Option<usize> {
        match self {
            Self::Done { .. } => None,
            Self::NeedsMemory { bytes } => Some(*bytes),
        }
    }
}

impl<'a> Executor<'a> {
    pub(crate) fn new(
        session: &'a Session,
        scope: Scope,
        recent_writes: &'a mut RecentWrites,
        memory: ReplyMemory<'a>,
        state: &'a mut BatchState,
    ) -> Self {
        let watched = match &session.state.watch {
            Some(Watch::Key(watched)) => Some(Arc::clone(watched)),
            Some(Watch::Failed | Watch::Rejected) | None => None,
        };
        Self {
            server: &session.server,
            handle: &session.handle,
            connection_id: session.id,
            peer: session.peer.ip(),
            key_types: &session.key_types,
            watched,
            is_guarded: false,
            scope,
            recent_writes,
            memory,
            state,
            barrier_messages: Bytes::new(),
            max_read_bytes: usize::MAX,
            read_bytes: AtomicUsize::new(0),
        }
    }

    fn has_read_enough(&self) -> bool {
        self.read_bytes.load(Ordering::Relaxed) >= self.max_read_bytes
    }

    /// Runs the steps of a barrier, and returns their replies in the same order. Consecutive steps on one key run
    /// atomically, and different keys run concurrently, even if they are strict.
    pub(crate) async fn run(&mut self, mut steps: Vec<Step>) -> Vec<Reply> {
        self.run_steps(&mut steps).await;
        steps.into_iter().map(Step::into_reply).collect()
    }

    /// Like [`Self::run`], but stores the replies and messages in the steps.
    pub(crate) async fn run_steps(&mut self, steps: &mut [Step]) {
        let by_key = steps.chunk_by_mut(|one, next| one.key == next.key);
        let groups =
            by_key.filter_map(|steps| StepGroup::atomic("", steps)).map(StepGroup::unordered).collect();
        self.run_groups(groups, false).await;
        // A barrier follows the rest of its batch, and `FLUSHDB` can write any number of keys.
        self.recent_writes.end_batch();
    }

    /// Runs steps, and stores their replies in them. If `may_defer` is set, stops instead of failing when the replies
    /// reach the memory limit or `max_read_bytes`. Returns `true` if no step is left pending.
    pub(crate) async fn run_groups(&mut self, groups: Vec<StepGroup<'_>>, may_defer: bool) -> bool {
        let last_written: Vec<Key> =
            groups.iter().rev().filter_map(StepGroup::written_key).take(MAX_RECENT_WRITES).cloned().collect();
        let mut operations = combine(groups, self.server.handle.shared.max_value_bytes);
        let mut rest = &mut operations[..];
        let mut is_complete = true;
        // Later rounds must not overtake a deferred step.
        while is_complete && let Some(round) = rest.first().map(|operation| operation.round) {
            let mut count = rest.partition_point(|operation| operation.round == round);
            let mut script_permits = None;
            if rest[..count].iter().any(KeyOperation::has_scripts) {
                let permits = Box::pin(
                    self.server.script_permits.acquire_up_to(self.handle.client_id.clone(), count as u64),
                )
                .await;
                count = script_permits.insert(permits).amount() as usize;
            }
            let (sent, later) = rest.split_at_mut(self.handle.concurrency(count));
            let outcomes = self.send_concurrently(sent).await;
            // Other connections must be able to run while this one waits for memory.
            drop(script_permits);
            self.memory.shrink_to_fit();
            // Connections that got memory for one reply at a time would block each other.
            let missing: usize = outcomes.iter().flatten().filter_map(Progress::missing_bytes).sum();
            if missing > 0 && !self.has_read_enough() && self.memory.is_within_limit(missing) {
                // After a timeout, `finish` fails the steps that lack memory.
                let _ = self.wait_for_memory(missing).await;
            }
            for (operation, mut outcome) in sent.iter_mut().zip(outcomes) {
                if let Ok(Progress::NeedsMemory { .. }) = outcome {
                    outcome = Box::pin(self.finish(operation, outcome, may_defer)).await;
                }
                match outcome {
                    Ok(Progress::NeedsMemory { .. }) => is_complete = false,
                    // A command that exceeds a limit must not fail the commands that it is grouped with.
                    Err(RequestError::Put(failed)) if operation.should_split(&failed) => {
                        self.run_individually(operation).await;
                    }
                    outcome => self.record_outcome(operation, outcome),
                }
            }
            rest = later;
        }
        debug_assert!(is_complete || may_defer);
        for key in last_written.into_iter().rev() {
            self.recent_writes.keep(key);
        }
        if may_defer && self.state.slowest.is_none() {
            self.state.slowest =
                operations.iter().max_by_key(|operation| operation.duration).map(|operation| {
                    let KeyOperation { name, duration, bytes, .. } = *operation;
                    SlowestRequest { duration, name, key: operation.key().clone(), bytes }
                });
        }
        is_complete
    }

    /// Sends the gets and puts of operations on different keys, and records their durations.
    async fn send_concurrently(
        &self,
        operations: &mut [KeyOperation<'_>],
    ) -> Vec<Result<Progress, RequestError>> {
        let started_at = Instant::now();
        join_all(operations.iter_mut().map(|operation| async move {
            let outcome = self.send(operation).await;
            operation.duration = started_at.elapsed();
            outcome
        }))
        .await
    }

    /// Runs each Redis command of an operation as a separate put, after the combined put exceeded a
    /// limit or the free disk space.
    ///
    /// An oversized command must not fail the commands of other callers that share the connection.
    async fn run_individually(&mut self, operation: &mut KeyOperation<'_>) {
        debug_assert!(!operation.is_atomic, "a transaction is never split");
        for step in &mut operation.steps {
            let mut single = KeyOperation::new(StepGroup::single(operation.name, step), 0);
            let outcome = Box::pin(self.send(&mut single)).await;
            let outcome = Box::pin(self.finish(&mut single, outcome, false)).await;
            self.record_outcome(&mut single, outcome);
        }
    }

    /// Fails if the data that a command copies between keys may have been deleted at the other owners.
    fn check_can_copy(&self) -> Outcome<()> {
        if self.handle.shared.client_routes().is_some_and(|routes| routes.forbids_copies) {
            return Err(from_request_error(&RequestError::Put(PutError::UnverifiedValue)));
        }
        Ok(())
    }

    /// Renames a key by writing `new` and then deleting `old`.
    pub(crate) async fn rename(&mut self, old: Key, new: Key) -> Outcome {
        self.check_can_copy()?;
        let Entry { value, expires, .. } =
            self.read_whole(&old).await?.ok_or_else(|| error("no such key"))?;
        let commands = Command::replace(value.to_value(), expires.map_or(Expiry::Never, Expiry::At));
        self.write_all(commands.into_iter().map(|command| (new.clone(), command)).collect()).await?;
        self.write_all(vec![(old, Command::Delete)]).await.map(|()| Reply::OK)
    }

    /// Runs a command on several keys, by reading each source and then writing the destination.
    pub(crate) async fn derive(&mut self, derived: Derived) -> Outcome {
        let Effect { commands, reply } = self.compute(&derived).await?;
        if let Some(key) = derived.destination {
            self.write_all(commands.into_iter().map(|command| (key.clone(), command)).collect()).await?;
        }
        Ok(reply)
    }

    /// Reads the sources of a command, and returns its effect without applying it.
    pub(crate) async fn compute(&mut self, derived: &Derived) -> Outcome<Effect> {
        if derived.destination.is_some() {
            self.check_can_copy()?;
        }
        let mut entries = Vec::with_capacity(derived.sources.len());
        for key in &derived.sources {
            entries.push(self.read_whole(key).await?);
        }
        loop {
            let effect = derived.run(&entries.iter().map(Option::as_ref).collect::<Vec<_>>())?;
            let bytes = effect.reply.size() + effect.commands.iter().map(Command::size).sum::<usize>();
            if let Some(effect) = self.reserve_or_wait(bytes, effect).await? {
                return Ok(effect);
            }
        }
    }

    /// Reads a key's whole value, and reserves memory for it until the reply is sent.
    async fn read_whole(&mut self, key: &Key) -> Outcome<Option<Entry>> {
        loop {
            let entry = self.read(key, None).await.map_err(|failed| self.fail(key, &failed))?;
            let bytes = STEP_BYTES + entry.as_ref().map_or(0, |entry| entry.bytes);
            if let Some(entry) = self.reserve_or_wait(bytes, entry).await? {
                return Ok(entry);
            }
        }
    }

    /// Runs write commands, and returns the first error, if any.
    pub(crate) async fn write_all(&mut self, commands: Vec<(Key, Command)>) -> Outcome<()> {
        let steps = commands.into_iter().map(|(key, command)| Step::new(key, Action::Write(command, as_ok)));
        let replies = self.run(steps.collect()).await;
        replies.into_iter().find(|reply| matches!(reply, Reply::Error(_))).map_or(Ok(()), Err)
    }

    async fn wait_for_memory(&mut self, bytes: usize) -> Outcome<()> {
        self.memory.wait(bytes, &mut self.state.timeout).await
    }

    /// Reserves `bytes` for `data` until the reply is sent, and returns `data`.
    ///
    /// If there is no memory, drops `data`, waits for the memory and returns `None`. The caller then produces it again.
    pub(crate) async fn reserve_or_wait<T>(&mut self, bytes: usize, data: T) -> Outcome<Option<T>> {
        if self.memory.try_reserve(bytes) {
            return Ok(Some(data));
        }
        drop(data);
        self.wait_for_memory(bytes).await.map(|()| None)
    }

    /// Runs the steps of an operation whose replies got no memory, by waiting for it and sending them again. If
    /// `may_defer` is set, leaves the steps whose replies would exceed the memory limit pending.
    ///
    /// Keeping the value during the wait would use the memory that is missing.
    async fn finish(
        &mut self,
        operation: &mut KeyOperation<'_>,
        outcome: Result<Progress, RequestError>,
        may_defer: bool,
    ) -> Result<Progress, RequestError> {
        let mut progress = outcome?;
        while let Progress::NeedsMemory { bytes } = progress {
            if may_defer && (self.has_read_enough() || !self.memory.is_within_limit(bytes)) {
                break;
            }
            if let Err(reply) = self.wait_for_memory(bytes).await {
                operation.answer_pending(&reply);
                return Ok(Progress::NOTHING_WRITTEN);
            }
            progress = self.send(operation).await?;
        }
        Ok(progress)
    }

    /// Sends the get or put for the pending steps of an operation, and reserves memory for the replies as soon as they
    /// arrive.
    async fn send(&self, operation: &mut KeyOperation<'_>) -> Result<Progress, RequestError> {
        match operation.steps[0].action {
            Action::Read(_) => self.send_get(operation).await,
            Action::Write(..)
                if self.scope == Scope::UnsettledUnit && operation.steps[0].is_strict_write() =>
            {
                operation.answer_pending(&strict_write_withheld());
                Ok(Progress::NOTHING_WRITTEN)
            }
            Action::Write(..) => self.send_put(operation).await,
        }
    }

    async fn send_get(&self, operation: &mut KeyOperation<'_>) -> Result<Progress, RequestError> {
        let first = operation.steps.partition_point(|step| !step.is_pending());
        debug_assert!(first < operation.steps.len(), "a get has a pending step");
        let needed = projection(operation.steps[first..].iter().filter_map(|step| step.action.query()));
        let entry = self.read(operation.key(), needed.as_ref()).await?;
        operation.bytes = entry.as_ref().map_or(0, |entry| entry.bytes);
        // The replies of an operation share the same buffer, so count it only once.
        let mut uncounted = operation.bytes;
        let mut permit = self.memory.permit();
        let mut answered = 0;
        let mut progress = Progress::NOTHING_WRITTEN;
        for step in &mut operation.steps[first..] {
            let reply = step.action.query().map_or(Reply::Null, |query| query.run(entry.as_ref()));
            let has_bytes = matches!(
                reply,
                Reply::BulkString(_) | Reply::Array(_) | Reply::Map(_) | Reply::Pairs(_) | Reply::Set(_)
            );
            let bytes = reply.size().max(if has_bytes { std::mem::take(&mut uncounted) } else { 0 });
            if self.has_read_enough() || !permit.try_grow(bytes) {
                if operation.is_atomic {
                    // The reads of a block must see one value, so they all run again.
                    operation.drop_replies();
                    return Ok(Progress::NeedsMemory { bytes: permit.bytes() + bytes });
                }
                progress = Progress::NeedsMemory { bytes };
                break;
            }
            step.reply = Some(reply);
            self.read_bytes.fetch_add(bytes, Ordering::Relaxed);
            answered += 1;
            turns::yield_if_due().await;
        }
        permit.keep();
        let count = if entry.is_some() { &self.server.hits } else { &self.server.misses };
        count.fetch_add(answered, Ordering::Relaxed);
        Ok(progress)
    }

    async fn send_put(&self, operation: &mut KeyOperation<'_>) -> Result<Progress, RequestError> {
        debug_assert!(operation.steps.iter().all(|step| step.is_pending()), "a write runs once");
        let key = operation.key();
        let read_only = operation.steps[0].read_only;
        let has_scripts = operation.has_scripts();
        let commands: Vec<&Command> = operation.commands().collect();
        // A write cannot run again if its reply gets no memory, so reserve the memory first.
        let mut permit = self.memory.permit();
        if let [earlier @ .., last] = &commands[..]
            && last.returns_string()
            && !permit.try_grow(self.server.handle.shared.max_value_bytes + STEP_BYTES)
        {
            // Most values are small, so find out the size instead of waiting for the maximum.
            let written = earlier.iter().copied().map(Command::size).max().unwrap_or(0);
            let current = Box::pin(self.read(key, None)).await?.map_or(0, |entry| entry.bytes);
            let bytes = current.max(written) + STEP_BYTES;
            if !permit.try_grow(bytes) {
                return Ok(Progress::NeedsMemory { bytes });
            }
        }
        let (results, context) = match has_scripts {
            true => match Box::pin(self.run_scripts(key, &commands, read_only)).await? {
                ScriptRun::Done { replies, context } => (replies, context),
                ScriptRun::Discarded(error) => {
                    operation.answer_pending(&error);
                    return Ok(Progress::NOTHING_WRITTEN);
                }
                ScriptRun::NeedsMemory { bytes } => return Ok(Progress::NeedsMemory { bytes }),
            },
            false => self.write(key, &commands).await.map(|stored| (stored.replies, stored.context))?,
        };
        drop(permit);
        for (step, mut result) in operation.steps.iter_mut().zip(results) {
            if step.action.command().is_some_and(is_script) {
                step.messages = take_messages(&mut result);
            }
            if let Action::Write(_, render) = step.action {
                step.reply = Some(render(result));
            }
        }
        // Another node may have sent too few results. The writes must not run again.
        operation.answer_pending(&Reply::Null);
        if has_scripts && context.is_empty() {
            // Nothing was written, so the scripts can run again once there is memory for their replies.
            let bytes = operation.steps.iter().map(|step| step.result_bytes()).sum();
            if self.memory.try_reserve(bytes) {
                return Ok(Progress::NOTHING_WRITTEN);
            }
            operation.drop_replies();
            return Ok(Progress::NeedsMemory { bytes });
        }
        for step in &mut operation.steps {
            if !self.memory.try_reserve(step.result_bytes()) {
                self.server.handle.shared.rejections.record(Rejection::Memory, &self.handle.client_id);
                step.reply = Some(reply_out_of_memory());
                step.messages = Bytes::new();
            }
        }
        Ok(Progress::Done { context })
    }

    /// Applies `commands` to a key with one put, retrying while the node is overloaded.
    pub(crate) async fn write(
        &self,
        key: &Key,
        commands: &[&Command],
    ) -> Result<gramme_api::PutResult, RequestError> {
        let attempt = |timeout_ms| {
            let change = WriteOp::Commands(commands.iter().copied().cloned().collect());
            // A coordinator that lacks the connection's last write must read it first. Otherwise, that write
            // would override an increment.
            let options = self.read_options(key);
            let context =
                options.session.first().filter(|_| !matches!(commands, [Command::Set { .. }, ..])).cloned();
            let mut put =
                ClientPut { change, context, read_options: options, ..ClientPut::new(key.clone(), None) };
            put.options.may_share_token = true;
            put.options.timeout_ms = timeout_ms;
            if let Some(version) = self.required_version() {
                put.precondition = version.condition.clone();
                put.covered_by = Some(version.context.clone());
            }
            put
        };
        requests::write_patiently(self.handle, attempt).await
    }

    async fn read(&self, key: &Key, projection: Option<&Projection>) -> Result<Option<Entry>, RequestError> {
        Ok(Entry::from_object(&self.get(key, projection).await?.object))
    }

    /// Reads a key with one get, retrying while the node or the replicas are overloaded.
    ///
    /// With a projection, the result may be an excerpt, whose size and ETag are not those of the key.
    pub(crate) async fn get(
        &self,
        key: &Key,
        projection: Option<&Projection>,
    ) -> Result<gramme_api::GetResult, RequestError> {
        let attempt = |timeout_ms| {
            let options = GetOptions { timeout_ms, ..self.read_options(key) };
            ClientGet { projection: projection.cloned(), ..ClientGet::new(key.clone(), options) }
        };
        requests::read_patiently(self.handle, attempt).await
    }

    fn read_options(&self, key: &Key) -> GetOptions {
        // Every operation on a strict key sees all earlier ones.
        if key.is_strict() {
            return GetOptions::default();
        }
        let last = self.recent_writes.get(key);
        let watched = self.watched.as_deref().filter(|watched| watched.key == *key);
        let watched = watched.and_then(|watched| watched.version.get()).map(|version| &version.context);
        let session = last.into_iter().chain(watched).cloned().collect();
        GetOptions { session, ..GetOptions::default() }
    }

    /// Returns the version that the key must have for the steps to run, if any.
    pub(crate) fn required_version(&self) -> Option<&WatchedVersion> {
        self.watched.as_deref().filter(|_| self.is_guarded)?.version.get()
    }

    /// Fails the steps of an operation, or remembers its write for the connection's read-your-writes guarantee.
    fn record_outcome(&mut self, operation: &mut KeyOperation<'_>, outcome: Result<Progress, RequestError>) {
        let context = match outcome {
            Ok(Progress::Done { context }) => context,
            Ok(Progress::NeedsMemory { .. }) => {
                return debug_panic!("a deferred operation has no outcome");
            }
            Err(failed) => {
                operation.drop_replies();
                return operation.answer_pending(&self.fail(operation.key(), &failed));
            }
        };
        self.state.has_written |= !context.is_empty();
        if !context.is_empty() && !operation.key().is_strict() {
            self.recent_writes.record(operation.key().clone(), context);
        }
    }

    pub(crate) fn fail(&mut self, key: &Key, failed: &RequestError) -> Reply {
        self.state.has_written |= may_be_stored(failed);
        if self.scope == Scope::Unit && may_be_stored(failed) {
            self.scope = Scope::UnsettledUnit;
        }
        // Drop the session context, because the earlier write may be unreachable for a long time and pooled
        // connections stay open indefinitely.
        if matches!(failed, RequestError::Get(GetError::SessionNotSatisfied) | RequestError::Put(_))
            && !matches!(failed, RequestError::Put(PutError::Rejected(_)))
        {
            self.recent_writes.forget(key);
        }
        from_request_error(failed)
    }
}
