//! Executes the reads and writes of a Redis pipeline.
//!
//! A put waits for disk I/O, so running commands sequentially would defeat pipelining. Steps on different
//! keys run concurrently, except for writes to strict keys. Steps on the same key keep their order, and share gets
//! and puts (see `operation`). A get asks for only those fields or members that its reads need. Other clients see the steps in
//! their order nevertheless (see `locks`).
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
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::{OptionFuture, join, join_all};
use gramme_admission::Permit;
use gramme_api::{ClientGet, ClientPut, ClientRequest, GetResult, PutResult, Snapshot, Validity};
use gramme_base::debug_panic;
use gramme_connections::reservation::MemoryTimeout;
use gramme_connections::{offload, turns};
use gramme_object::{Command, Key, Projection, Replies, VisibleObject, WriteOp};
use gramme_quorum::{GetError, GetOptions, Interruption, PutError};
use gramme_resp::Reply;
use gramme_runtime::driver::{Batch, ClientId, Handle};
use gramme_runtime::metrics::Rejection;
use gramme_runtime::requests::{self, RequestError};
use gramme_wire::peer::{LockMode, PutOrder};
use parking_lot::Mutex;

use crate::diagnostics::SlowestRequest;
use crate::error::{Outcome, from_request_error, may_be_stored, reply_out_of_memory, strict_write_withheld};
use crate::locks::{KeyAccess, Locks};
use crate::memory::{MemoryMark, ReplyMemory, STEP_BYTES};
use crate::operation::{KeyOperation, Reads, StepGroup, combine};
use crate::plan::{Action, Entry, Query, Step, as_ok, member_bytes, type_reply};
use crate::recent_writes::{MAX_RECENT_WRITES, RecentWrites};
use crate::scripts::messages::take_messages;
use crate::scripts::{ScriptRun, is_script};
use crate::server::Server;
use crate::session::{KeyTypes, Session};
use crate::watch::{Watch, WatchedKeys, WatchedVersion};

/// The number of scripts that a program runs together. It takes no permits for them.
const MAX_LOCKED_SCRIPTS: usize = 4;

/// The executor of one batch of commands from a connection.
pub(crate) struct Executor<'a> {
    pub(crate) session: &'a Session,
    pub(crate) server: &'a Arc<Server>,
    pub(crate) handle: &'a Handle,
    pub(crate) connection_id: u64,
    pub(crate) peer: IpAddr,
    pub(crate) key_types: &'a KeyTypes,
    /// The watched keys. No read of one may return an older version than `WATCH` did.
    pub(crate) watched: Option<WatchedKeys>,
    /// Whether the steps run only if their watched key is unchanged.
    pub(crate) is_guarded: bool,
    pub(crate) locks: Option<Locks>,
    /// The times at which the results of the gets were current, while they run without the locks that they may need.
    pub(crate) snapshot: Option<Mutex<Snapshot>>,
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

/// The gets and puts for some groups of steps.
pub(crate) struct Operations<'a> {
    pub(crate) operations: Vec<KeyOperation<'a>>,
    /// The keys of the last writes, latest first.
    last_written: Vec<Key>,
}

/// The request of an operation that needs exactly one.
enum SingleRequest {
    Get(Reads),
    Put(Option<KeyAccess>),
}

/// The result of a get or put that has not failed.
enum Progress {
    /// All steps have their replies. The causal context is empty if nothing was written.
    Done { context: Bytes },
    /// A transaction on the key was aborted with this error, and has changed nothing.
    Discarded(Reply),
    /// Some steps are still pending, because their next reply got no memory. Nothing was written.
    NeedsMemory { bytes: usize },
}

impl Progress {
    const NOTHING_WRITTEN: Self = Self::Done { context: Bytes::new() };

    const fn missing_bytes(&self) -> Option<usize> {
        match self {
            Self::Done { .. } | Self::Discarded(_) => None,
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

/// Returns the order of a put. `releases_lock` is whether no further request uses the key.
fn write_order(access: Option<KeyAccess>, releases_lock: bool) -> PutOrder {
    access.map_or(PutOrder::Queued, |access| access.write_order(releases_lock))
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
            Some(Watch::Keys(watched)) => Some(Arc::clone(watched)),
            Some(Watch::Failed) | None => None,
        };
        Self {
            session,
            server: &session.server,
            handle: &session.handle,
            connection_id: session.id,
            peer: session.peer.ip(),
            key_types: &session.key_types,
            watched,
            is_guarded: false,
            locks: None,
            snapshot: None,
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

    /// Releases the memory of the replies that have arrived since `mark`, and have been dropped.
    pub(crate) fn forget_replies(&mut self, mark: MemoryMark) {
        self.memory.release_since(mark);
        *self.read_bytes.get_mut() = 0;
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
        let mut work = self.plan_operations(groups);
        // Waiting for a permit while holding locks could deadlock.
        let max_scripts = self.locks.as_ref().map(|_| MAX_LOCKED_SCRIPTS);
        self.run_operations(&mut work, max_scripts, may_defer).await
    }

    pub(crate) fn plan_operations<'s>(&self, groups: Vec<StepGroup<'s>>) -> Operations<'s> {
        let last_written =
            groups.iter().rev().filter_map(StepGroup::written_key).take(MAX_RECENT_WRITES).cloned().collect();
        Operations { operations: combine(groups, self.server.handle.shared.max_value_bytes), last_written }
    }

    /// Waits for permits to run some of `operations` together, if any of them has scripts.
    pub(crate) fn acquire_script_permits(
        &self,
        operations: &[KeyOperation<'_>],
    ) -> OptionFuture<Pin<Box<impl Future<Output = Permit<ClientId>> + use<'a>>>> {
        let (server, client, count) = (self.server, &self.handle.client_id, operations.len() as u64);
        let acquire = || Box::pin(server.script_permits.acquire_up_to(client.clone(), count));
        operations.iter().any(KeyOperation::has_scripts).then(acquire).into()
    }

    /// Runs operations round by round, as [`Self::run_groups`] describes. `max_scripts` is the number of scripts that may run
    /// together without further permits.
    pub(crate) async fn run_operations(
        &mut self,
        work: &mut Operations<'_>,
        max_scripts: Option<usize>,
        may_defer: bool,
    ) -> bool {
        let Operations { operations, last_written } = work;
        let mut rest = &mut operations[..];
        let mut is_complete = true;
        // Later rounds must not overtake a deferred step.
        while is_complete && let Some(round) = rest.first().map(|operation| operation.round) {
            let mut count = rest.partition_point(|operation| operation.round == round);
            let mut script_permits = None;
            match max_scripts {
                Some(max) if rest[..count].iter().any(KeyOperation::has_scripts) => count = count.min(max),
                Some(_) => {}
                None => script_permits = self.acquire_script_permits(&rest[..count]).await,
            }
            count = script_permits.as_ref().map_or(count, |permits| permits.amount() as usize);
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
            self.release_finished(sent);
            rest = later;
        }
        debug_assert!(is_complete || may_defer);
        for key in last_written.iter().rev() {
            self.recent_writes.keep(key.clone());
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
        let send_all = async |operations: &mut [KeyOperation<'_>]| {
            let outcomes = match self.single_requests(operations) {
                Some(requests) => self.send_batch(operations, &requests, started_at).await,
                None => Box::pin(self.send_separately(operations, started_at)).await,
            };
            self.release_finished(operations);
            outcomes
        };
        let reads = if self.locks.is_some() {
            operations.iter().filter(|operation| !operation.may_write()).count()
        } else {
            0
        };
        if reads == 0 || reads == operations.len() {
            return send_all(operations).await;
        }
        // The keys that are only read must not stay locked while the writes wait for the disk.
        operations.sort_by_key(KeyOperation::may_write);
        let (reads, writes) = operations.split_at_mut(reads);
        let (mut outcomes, written) = Box::pin(join(send_all(reads), send_all(writes))).await;
        outcomes.extend(written);
        outcomes
    }

    /// Returns the request of each operation, unless one may need several, or none.
    fn single_requests(&self, operations: &[KeyOperation<'_>]) -> Option<Vec<SingleRequest>> {
        if self.is_in_program() || self.scope == Scope::UnsettledUnit {
            return None;
        }
        let single = |operation: &KeyOperation<'_>| match operation.steps[0].action {
            Action::Read(_) => {
                let reads = operation.next_reads();
                (reads.steps.end == operation.steps.len()).then_some(SingleRequest::Get(reads))
            }
            Action::Write(..) => {
                let is_plain =
                    !operation.commands().any(|command| is_script(command) || command.returns_string());
                is_plain.then(|| SingleRequest::Put(self.access(operation.key())))
            }
        };
        let mut requests = Vec::with_capacity(operations.len());
        for operation in operations {
            requests.push(single(operation)?);
        }
        Some(requests)
    }

    /// Sends the only request of each operation, and reserves memory for its replies as soon as they arrive.
    async fn send_batch(
        &self,
        operations: &mut [KeyOperation<'_>],
        requests: &[SingleRequest],
        started_at: Instant,
    ) -> Vec<Result<Progress, RequestError>> {
        let mut outcomes: Vec<_> = operations.iter().map(|_| Ok(Progress::NOTHING_WRITTEN)).collect();
        let mut batch = Batch::new(self.handle, operations.len());
        loop {
            // The closure must not share the steps, which are not `Sync`.
            let pending = Mutex::new(&mut *operations);
            let attempt =
                move |at: usize, timeout_ms| self.request_for(&pending.lock()[at], &requests[at], timeout_ms);
            let Some((at, response)) = batch.next(attempt).await else { return outcomes };
            let operation = &mut operations[at];
            outcomes[at] = match &requests[at] {
                SingleRequest::Get(reads) => match self.record_get(requests::get_result(response)) {
                    Ok(found) => Ok(self.answer_from(operation, reads.steps.clone(), &found.object).await),
                    Err(failed) => Err(failed),
                },
                SingleRequest::Put(access) => requests::put_result(response).map(|stored| {
                    self.record_put(*access, operation.is_last, &stored);
                    self.answer_writes(operation, stored.replies, stored.context)
                }),
            };
            operation.duration = started_at.elapsed();
        }
    }

    fn request_for(
        &self,
        operation: &KeyOperation<'_>,
        request: &SingleRequest,
        timeout_ms: u32,
    ) -> ClientRequest {
        let key = operation.key();
        match request {
            SingleRequest::Get(reads) => {
                ClientRequest::Get(self.get_request(key, reads.projection.as_ref(), timeout_ms))
            }
            SingleRequest::Put(access) => {
                let order = write_order(*access, operation.is_last);
                ClientRequest::Put(Box::new(self.put_request(key, operation.commands(), order, timeout_ms)))
            }
        }
    }

    async fn send_separately(
        &self,
        operations: &mut [KeyOperation<'_>],
        started_at: Instant,
    ) -> Vec<Result<Progress, RequestError>> {
        let outcomes = operations.iter_mut().map(|operation| async move {
            let outcome = self.send(operation).await;
            operation.duration = started_at.elapsed();
            outcome
        });
        join_all(outcomes).await
    }

    fn release_finished(&self, operations: &[KeyOperation<'_>]) {
        if let Some(locks) = &self.locks {
            locks.release_finished(operations);
        }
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

    /// Runs write commands, and returns the first error, if any.
    pub(crate) async fn write_all(&mut self, commands: Vec<(Key, Command)>) -> Outcome<()> {
        let steps = commands.into_iter().map(|(key, command)| Step::new(key, Action::Write(command, as_ok)));
        let replies = self.run(steps.collect()).await;
        replies.into_iter().find(|reply| matches!(reply, Reply::Error(_))).map_or(Ok(()), Err)
    }

    async fn wait_for_memory(&mut self, bytes: usize) -> Outcome<()> {
        self.memory.wait(bytes, &mut self.state.timeout).await.inspect_err(|error| self.fail_program(error))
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
        if let Some(failure) = self.program_failure() {
            operation.answer_pending(failure);
            return Ok(Progress::NOTHING_WRITTEN);
        }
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
            let Reads { steps, projection } = operation.next_reads();
            let object = self.get(operation.key(), projection.as_ref()).await?.object;
            let progress = self.answer_from(operation, steps, &object).await;
            if !operation.is_pending() || progress.missing_bytes().is_some() {
                return Ok(progress);
            }
        }
    }

    /// Answers the `steps` for which `object` was read, and also all later ones if it is the whole value.
    async fn answer_from(
        &self,
        operation: &mut KeyOperation<'_>,
        mut steps: Range<usize>,
        object: &VisibleObject,
    ) -> Progress {
        operation.bytes = object.size();
        if !object.is_excerpt() {
            steps.end = operation.steps.len();
        }
        self.answer_reads(&mut operation.steps[steps], operation.is_atomic, object).await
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
        let count = steps.len() as u64;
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
            if answered < count {
                turns::yield_if_due().await;
            }
        }
        if is_atomic && let Some(bytes) = missing {
            // The reads of a block must see one value, so they all run again.
            for reply in steps.iter_mut().filter_map(|step| step.reply.take()) {
                offload::discard(member_bytes(&reply), reply);
            }
            return Progress::NeedsMemory { bytes: permit.bytes() + bytes };
        }
        permit.keep();
        let counter = if object.has_value() { &self.server.hits } else { &self.server.misses };
        counter.fetch_add(answered, Ordering::Relaxed);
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
        // A script may have to run again.
        let releases_lock = operation.is_last && !has_scripts;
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
            true => match Box::pin(self.run_scripts(key, &commands, read_only, releases_lock)).await? {
                ScriptRun::Done { replies, context } => (replies, context),
                ScriptRun::Discarded(error) => return Ok(Progress::Discarded(error)),
                ScriptRun::NeedsMemory { bytes } => return Ok(Progress::NeedsMemory { bytes }),
            },
            false => self
                .write(key, &commands, releases_lock)
                .await
                .map(|stored| (stored.replies, stored.context))?,
        };
        drop(permit);
        Ok(self.answer_writes(operation, results, context))
    }

    /// Sets the replies of an operation whose put has succeeded. `context` is empty if nothing was written.
    fn answer_writes(&self, operation: &mut KeyOperation<'_>, results: Replies, context: Bytes) -> Progress {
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
        if context.is_empty()
            && operation.has_scripts()
            && (operation.steps[0].read_only.is_some() || !self.is_in_program())
        {
            // Nothing was written, so the scripts can run again once there is memory for their replies.
            let bytes = operation.steps.iter().map(|step| step.result_bytes()).sum();
            if self.memory.try_reserve(bytes) {
                return Progress::NOTHING_WRITTEN;
            }
            operation.drop_replies();
            return Progress::NeedsMemory { bytes };
        }
        for step in &mut operation.steps {
            if !self.memory.try_reserve(step.result_bytes()) {
                self.server.handle.shared.rejections.record(Rejection::Memory, &self.handle.client_id);
                step.reply = Some(reply_out_of_memory());
                step.messages = Bytes::new();
            }
        }
        Progress::Done { context }
    }

    /// Applies `commands` to a key with one put, retrying while the node is overloaded.
    pub(crate) async fn write(
        &self,
        key: &Key,
        commands: &[&Command],
        releases_lock: bool,
    ) -> Result<PutResult, RequestError> {
        let access = self.access(key);
        let order = write_order(access, releases_lock);
        self.put(key, commands, order).await.inspect(|result| self.record_put(access, releases_lock, result))
    }

    fn access(&self, key: &Key) -> Option<KeyAccess> {
        self.locks.as_ref()?.access(key)
    }

    fn record_put(&self, access: Option<KeyAccess>, releases_lock: bool, result: &PutResult) {
        if let (Some(locks), Some(access)) = (&self.locks, access) {
            locks.on_put(access, releases_lock, result);
        }
    }

    async fn put(
        &self,
        key: &Key,
        commands: &[&Command],
        order: PutOrder,
    ) -> Result<PutResult, RequestError> {
        let attempt = |timeout_ms| self.put_request(key, commands.iter().copied(), order.clone(), timeout_ms);
        requests::write_patiently(self.handle, attempt).await
    }

    fn put_request<'c>(
        &self,
        key: &Key,
        commands: impl Iterator<Item = &'c Command>,
        order: PutOrder,
        timeout_ms: u32,
    ) -> ClientPut {
        let change = WriteOp::Commands(commands.cloned().collect());
        // A coordinator that lacks the connection's last write must read it first. Otherwise, that write
        // would override an increment.
        let options = self.read_options(key);
        let starts_with_set =
            matches!(&change, WriteOp::Commands(all) if matches!(all[..], [Command::Set { .. }, ..]));
        let context = options.session.first().filter(|_| !starts_with_set).cloned();
        let mut put =
            ClientPut { change, context, read_options: options, order, ..ClientPut::new(key.clone(), None) };
        put.options.may_share_token = true;
        put.options.timeout_ms = timeout_ms;
        if let Some(version) = self.required_version(key) {
            put.precondition = version.condition.clone();
            put.covered_by = Some(version.context.clone());
        }
        put
    }

    /// Reads a key or its private copy, retrying while the node or the replicas are overloaded.
    ///
    /// With a projection, the result may be an excerpt, whose size is not that of the key.
    pub(crate) async fn get(
        &self,
        key: &Key,
        projection: Option<&Projection>,
    ) -> Result<GetResult, RequestError> {
        let access = self.access(key);
        let Some(order) = access.and_then(|access| access.read_order(projection)) else {
            let attempt = |timeout_ms| self.get_request(key, projection, timeout_ms);
            return self.record_get(requests::read_patiently(self.handle, attempt).await);
        };
        let result = Box::pin(self.put(key, &[], order)).await?;
        self.record_put(access, false, &result);
        let object = result.object.ok_or(RequestError::Get(GetError::Other))?;
        Ok(GetResult { context: Bytes::new(), object, owners: 1, validity: Validity::Unordered })
    }

    /// Like [`Self::get`], but ignores the key's private copy, and returns the signed context.
    pub(crate) async fn get_stored(
        &self,
        key: &Key,
        projection: Option<&Projection>,
    ) -> Result<GetResult, RequestError> {
        let attempt =
            |timeout_ms| ClientGet { needs_context: true, ..self.get_request(key, projection, timeout_ms) };
        self.record_get(requests::read_patiently(self.handle, attempt).await)
    }

    fn get_request(&self, key: &Key, projection: Option<&Projection>, timeout_ms: u32) -> ClientGet {
        let access = self.access(key);
        ClientGet {
            key: key.clone(),
            options: GetOptions { timeout_ms, ..self.read_options(key) },
            projection: projection.cloned(),
            ticket: access.map(|access| access.ticket),
            has_read_lock: access.is_some_and(|access| access.mode == LockMode::Read),
            needs_context: false,
        }
    }

    fn record_get(&self, result: Result<GetResult, RequestError>) -> Result<GetResult, RequestError> {
        let found = result?;
        if let Some(snapshot) = &self.snapshot {
            snapshot.lock().add(found.validity);
        }
        Ok(found)
    }

    fn read_options(&self, key: &Key) -> GetOptions {
        // Every operation on a strict key sees all earlier ones.
        if key.is_strict() {
            return GetOptions::default();
        }
        let last = self.recent_writes.get(key);
        let watched = self.watched_version(key).map(|version| &version.context);
        let session = last.into_iter().chain(watched).cloned().collect();
        GetOptions { session, ..GetOptions::default() }
    }

    fn watched_version(&self, key: &Key) -> Option<&WatchedVersion> {
        self.watched.as_ref()?.get(key)?.version.get()
    }

    /// Returns the version that `key` must have for the steps to run, if any.
    pub(crate) fn required_version(&self, key: &Key) -> Option<&WatchedVersion> {
        self.watched_version(key).filter(|_| self.is_guarded)
    }

    /// Fails the steps of an operation, or remembers its write for the connection's read-your-writes guarantee.
    fn record_outcome(&mut self, operation: &mut KeyOperation<'_>, outcome: Result<Progress, RequestError>) {
        let context = match outcome {
            Ok(Progress::Done { context }) => context,
            Ok(Progress::Discarded(error)) => {
                self.fail_program(&error);
                return operation.answer_pending(&error);
            }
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

    /// Remembers a commit for the connection's read-your-writes guarantee.
    pub(crate) fn remember_write(&mut self, key: &Key, context: Bytes) {
        if !context.is_empty() {
            self.recent_writes.record(key.clone(), context);
            self.recent_writes.keep(key.clone());
        }
    }

    /// Returns the reply for a request that has failed, and records the consequences.
    pub(crate) fn fail(&mut self, key: &Key, failed: &RequestError) -> Reply {
        // Only a commit stores a private copy.
        let lock_lost = RequestError::Put(PutError::Interrupted(Interruption::Lock));
        let is_private = self.is_in_program() && self.access(key).is_some();
        let failed = if is_private && may_be_stored(failed) { &lock_lost } else { failed };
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
        let reply = from_request_error(failed);
        self.fail_program(&reply);
        reply
    }
}
