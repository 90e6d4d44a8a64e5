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
use gramme_connections::{offload, turns};
use gramme_object::{Command, Expiry, Key, Projection, VisibleObject, WriteOp};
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
use crate::operation::{KeyOperation, Reads, StepGroup, combine};
use crate::plan::{Action, Derived, Effect, Entry, Query, Step, as_ok, member_bytes, type_reply};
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
    /// The latest query for the receivers that the batch's messages have at other nodes.
    pub(crate) receivers: Option<Box<gramme_pubsub::ReceiverQuery>>,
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

/// The reply to a read, with its size in bytes, which takes a pass over it to compute.
struct Answer {
    reply: Reply,
    bytes: usize,
}

impl Answer {
    fn new(read: &Action, entry: Option<&Entry>) -> Self {
        let reply = read.query().map_or(Reply::Null, |query| query.run(entry));
        Self { bytes: reply.size(), reply }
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
        let entry = self.read_source(&old, None).await?.ok_or_else(|| error("no such key"))?;
        let bytes = entry.collection_bytes();
        let copy =
            move || Command::replace(entry.value.to_value(), entry.expires.map_or(Expiry::Never, Expiry::At));
        let commands = self.handle.shared.offload.run(bytes, copy).await;
        self.write_all(commands.into_iter().map(|command| (new.clone(), command)).collect()).await?;
        self.write_all(vec![(old, Command::Delete)]).await.map(|()| Reply::OK)
    }

    /// Runs a command on several keys, by reading each source and then writing the destination.
    pub(crate) async fn derive(&mut self, derived: &Arc<Derived>) -> Outcome {
        let Effect { commands, reply } = self.compute(derived).await?;
        if let Some(key) = &derived.destination {
            self.write_all(commands.into_iter().map(|command| (key.clone(), command)).collect()).await?;
        }
        Ok(reply)
    }

    /// Reads the sources of a command, and returns its effect without applying it.
    pub(crate) async fn compute(&mut self, derived: &Arc<Derived>) -> Outcome<Effect> {
        if derived.destination.is_some() {
            self.check_can_copy()?;
        }
        let mut entries = Vec::with_capacity(derived.sources.len());
        for key in &derived.sources {
            entries.push(self.read_source(key, derived.projection.as_ref()).await?);
        }
        let source_bytes: usize = entries.iter().flatten().map(Entry::collection_bytes).sum();
        loop {
            let derived = Arc::clone(derived);
            let entries = entries.clone();
            let work = move || -> Outcome<(Effect, usize)> {
                let effect = derived.run(&entries.iter().map(Option::as_ref).collect::<Vec<_>>())?;
                let bytes = effect.reply.size() + effect.commands.iter().map(Command::size).sum::<usize>();
                Ok((effect, bytes))
            };
            let (effect, bytes) = self.handle.shared.offload.run(source_bytes, work).await?;
            if let Some(effect) = self.reserve_or_wait(bytes, effect).await? {
                return Ok(effect);
            }
        }
    }

    /// Reads a key's value or its excerpt, and reserves memory for it until the reply is sent.
    async fn read_source(&mut self, key: &Key, projection: Option<&Projection>) -> Outcome<Option<Entry>> {
        loop {
            let object = self.get(key, projection).await.map_err(|failed| self.fail(key, &failed))?.object;
            if let Some(object) = self.reserve_or_wait(STEP_BYTES + object.size(), object).await? {
                let bytes = object.collection_bytes();
                return Ok(self.handle.shared.offload.run(bytes, move || Entry::from_object(&object)).await);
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
        loop {
            let Reads { mut steps, projection } = operation.next_reads();
            let object = self.get(operation.key(), projection.as_ref()).await?.object;
            operation.bytes = object.size();
            if !object.is_excerpt() {
                steps.end = operation.steps.len();
            }
            let is_last = steps.end == operation.steps.len();
            let progress = self.answer_reads(&mut operation.steps[steps], operation.is_atomic, &object).await;
            if is_last || progress.missing_bytes().is_some() {
                return Ok(progress);
            }
        }
    }

    /// Sets the replies of reads for as long as they get memory. If `is_atomic` is set, sets all replies or none.
    async fn answer_reads(
        &self,
        steps: &mut [&mut Step],
        is_atomic: bool,
        object: &VisibleObject,
    ) -> Progress {
        let is_large = offload::is_large(object.collection_bytes());
        let entry = if is_large { None } else { Entry::from_object(object) };
        // The replies share the same buffer, so count it only once.
        let mut uncounted = object.size();
        let mut permit = self.memory.permit();
        let mut answered = 0;
        let mut missing = None;
        for step in &mut *steps {
            let answer = match is_large {
                true => Box::pin(self.answer_large_read(&mut step.action, object, uncounted)).await,
                false => Some(Answer::new(&step.action, entry.as_ref())),
            };
            let Some(Answer { reply, bytes }) = answer else {
                missing = Some(uncounted);
                break;
            };
            let has_bytes = matches!(
                reply,
                Reply::BulkString(_) | Reply::Array(_) | Reply::Map(_) | Reply::Pairs(_) | Reply::Set(_)
            );
            let bytes = bytes.max(if has_bytes { std::mem::take(&mut uncounted) } else { 0 });
            if self.has_read_enough() || !permit.try_grow(bytes) {
                offload::discard(member_bytes(&reply), reply);
                missing = Some(bytes);
                break;
            }
            step.reply = Some(reply);
            self.read_bytes.fetch_add(bytes, Ordering::Relaxed);
            answered += 1;
            turns::yield_if_due().await;
        }
        if is_atomic && let Some(bytes) = missing {
            // The reads of a block must see one value, so they all run again.
            for reply in steps.iter_mut().filter_map(|step| step.reply.take()) {
                offload::discard(member_bytes(&reply), reply);
            }
            return Progress::NeedsMemory { bytes: permit.bytes() + bytes };
        }
        permit.keep();
        let count = if object.has_value() { &self.server.hits } else { &self.server.misses };
        count.fetch_add(answered, Ordering::Relaxed);
        missing.map_or(Progress::NOTHING_WRITTEN, |bytes| Progress::NeedsMemory { bytes })
    }

    /// Runs a read on another thread. Returns `None` if there is no memory for the `uncounted` bytes of the value, which
    /// it holds while it waits for the thread.
    async fn answer_large_read(
        &self,
        read: &mut Action,
        object: &VisibleObject,
        uncounted: usize,
    ) -> Option<Answer> {
        let mut permit = self.memory.permit();
        if self.has_read_enough() || !permit.try_grow(uncounted) {
            return None;
        }
        // The thread must own the read, and returns it because it may have to run again.
        let lent = std::mem::replace(read, Action::Read(Query::summary(type_reply)));
        let object = object.clone();
        let work = move || (Answer::new(&lent, Entry::from_object(&object).as_ref()), lent);
        let (answer, returned) = self.handle.shared.offload.spawn(work).await;
        *read = returned;
        Some(answer)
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
            let current = Box::pin(self.get(key, Some(&Projection::default()))).await?.object.size();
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

    /// Reads a key with one get, retrying while the node or the replicas are overloaded.
    ///
    /// With a projection, the result may be an excerpt, whose size is not that of the key.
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
