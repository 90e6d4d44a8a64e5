//! Executes the reads and writes of a Redis pipeline.
//!
//! A put waits for disk I/O, so running commands sequentially would defeat pipelining. Steps on different
//! keys run concurrently. Steps on the same key keep their order: consecutive writes become one put, and
//! consecutive reads become one get. A hash and its expiry are therefore stored together, and a hot counter
//! needs only one put for many increments. A get asks for only those fields or members that its reads need.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use gramme_api::{ClientGet, ClientPut};
use gramme_connections::reservation::{MemoryTimeout, Reservation};
use gramme_connections::turns;
use gramme_object::{Command, Expiry, Key, MutationError, Projection, WriteOp, limits};
use gramme_quorum::{GetError, GetOptions, PutError, RetryClass};
use gramme_resp::Reply;
use gramme_runtime::driver::ClientId;
use gramme_runtime::metrics::Rejection;
use gramme_runtime::requests::{self, RequestError};

use crate::diagnostics::SlowestRequest;
use crate::error::{
    Outcome, error, exceeds_memory_limit, from_request_error, is_disk_full, may_be_stored,
    reply_out_of_memory, try_again,
};
use crate::plan::{Action, Entry, Fold, Query, Render, STEP_BYTES, Step, as_ok, projection};
use crate::scripts::{ReadOnly, is_script, transaction_commands};
use crate::server::Server;
use crate::session::{KeyTypes, Session};
use crate::transaction::{Watch, WatchedKey, WatchedVersion};

/// The number of recent writes that a connection tracks to provide read-your-writes, regardless of R and W.
const MAX_RECENT_WRITES: usize = 64;
/// The maximum number of retries of a read or write on an overloaded node. With linear backoff, the retries take
/// three seconds in total.
const MAX_BUSY_RETRIES: u32 = 16;
const BUSY_BACKOFF_STEP: Duration = Duration::from_millis(22);
/// The time after which a read or write is not retried. One attempt can wait in a queue until its timeout.
const MAX_BUSY_TIME: Duration = Duration::from_secs(4);

/// The keys that a Redis connection wrote most recently, each with the causal context of its write, for
/// read-your-writes.
pub(crate) type RecentWrites = VecDeque<(Key, Bytes)>;

/// The executor of one batch of commands from a connection.
pub(crate) struct Executor<'a> {
    pub(crate) server: &'a Arc<Server>,
    pub(crate) client_id: ClientId,
    pub(crate) peer: IpAddr,
    pub(crate) key_types: &'a KeyTypes,
    /// The watched key. No read of it may return an older version than `WATCH` did.
    pub(crate) watched: Option<Arc<WatchedKey>>,
    /// Whether the steps run only if the watched key is unchanged.
    pub(crate) is_guarded: bool,
    recent_writes: &'a mut RecentWrites,
    /// The connection's memory reservation, which the concurrent gets and puts grow for their large replies.
    memory: Mutex<&'a mut Reservation>,
    /// The size to which the reservation may grow, in bytes.
    max_bytes: usize,
    /// The error of the first reply that exceeded `max_bytes`, so that the rejection is counted once.
    too_large: Option<Reply>,
    pub(crate) state: &'a mut BatchState,
}

/// The state that the executors of one batch of commands share.
#[derive(Default)]
pub(crate) struct BatchState {
    /// Whether any write in the batch may be stored.
    pub(crate) has_written: bool,
    /// Whether an `EXEC` after `WATCH` has succeeded.
    pub(crate) has_run_watched_block: bool,
    /// The slowest of the gets and puts that ran before the first barrier.
    pub(crate) slowest: Option<SlowestRequest>,
    /// The error of the first wait for memory that timed out. Later replies fail with it instead of waiting again.
    timeout: Option<MemoryTimeout>,
}

/// Steps that have not run yet, each with its index in the list of all steps, in ascending order.
pub(crate) type DeferredSteps = Vec<(usize, Step)>;

/// Consecutive Redis operations on one key that are combined into a single get (if reads) or a single put (if
/// writes).
struct KeyBatch {
    key: Key,
    /// The number of Redis command batches for the same key that must run before this one.
    round: usize,
    /// The duration of the get or put.
    duration: Duration,
    /// The size of the value that was read, or of the data that is written, in bytes.
    bytes: usize,
    multi: Option<usize>,
    read_only: Option<ReadOnly>,
    /// The index of each of this key's Redis command steps in the list of the steps for all keys.
    positions: Vec<usize>,
    queries: Vec<Query>,
    commands: Vec<Command>,
    renders: Vec<Render>,
}

/// The replies and causal context produced by running a batch of Redis operations on one
/// key.
#[derive(Default)]
struct KeyBatchResult {
    replies: Vec<Reply>,
    /// The size of the next reply, if it got no memory. Its query and all later ones, or all writes, have not run.
    missing_bytes: Option<usize>,
    /// The causal context returned by the put that ran a batch of Redis commands on one key. Empty if nothing
    /// was written.
    context: Bytes,
}

impl KeyBatch {
    /// Removes the steps that have not run, given that `finished` steps have.
    fn take_steps(&mut self, finished: usize) -> DeferredSteps {
        let writes = self.commands.drain(..).zip(self.renders.drain(..));
        let writes = writes.map(|(command, render)| Action::Write(command, render));
        let actions = self.queries.drain(..).map(Action::Read).chain(writes);
        let steps = actions.map(|action| Step {
            key: self.key.clone(),
            action,
            multi: self.multi,
            read_only: self.read_only,
        });
        self.positions[finished..].iter().copied().zip(steps).collect()
    }

    /// Returns `true` if a Redis operation can share the get or put of this single-key batch, given that a
    /// put is limited to about `max_bytes`.
    fn can_append(&self, Step { key, action, multi, read_only }: &Step, max_bytes: usize) -> bool {
        let fits = |command: &Command| {
            self.commands.len() < limits::MAX_COMMANDS
                && (command.size() == 0
                    || self.commands.iter().map(Command::size).sum::<usize>() <= max_bytes)
        };
        self.key == *key
            && match action {
                // The reads of a `MULTI` block must all see the same value.
                Action::Read(_) => {
                    !self.queries.is_empty() && (self.queries.len() < limits::MAX_COMMANDS || multi.is_some())
                }
                Action::Write(command, _) => {
                    self.commands.last().is_some_and(|last| !last.returns_string())
                        && (self.multi, self.read_only) == (*multi, *read_only)
                        // The steps of a transaction become a single command.
                        && (transaction_commands(command).is_some() || fits(command))
                }
            }
    }

    fn has_scripts(&self) -> bool {
        self.commands.iter().any(is_script)
    }

    /// Returns `true` if the batch changed nothing, and some of its commands may succeed by themselves.
    fn should_split(&self, failed: &PutError) -> bool {
        let may_concern_one = match failed {
            PutError::Rejected(
                MutationError::TooLarge { .. }
                | MutationError::ScriptTimeout { .. }
                | MutationError::RepliesTooLarge { .. },
            ) => true,
            PutError::ReadOnly => self.has_scripts(),
            other => is_disk_full(other),
        };
        may_concern_one && self.multi.is_none() && self.commands.len() > 1
    }
}

/// Returns the delays before the retries of a read or write that starts now.
fn busy_retries() -> impl Iterator<Item = Duration> {
    let started_at = Instant::now();
    (1..=MAX_BUSY_RETRIES)
        .take_while(move |_| started_at.elapsed() < MAX_BUSY_TIME)
        .map(|nth| BUSY_BACKOFF_STEP * nth)
}

fn lacks_memory(outcome: &Result<KeyBatchResult, RequestError>) -> bool {
    outcome.as_ref().is_ok_and(|result| result.missing_bytes.is_some())
}

/// Groups the single-key steps of Redis commands into per-key batches, sorted by the round in which they run.
fn group_by_key(steps: Vec<Step>, max_bytes: usize) -> Vec<KeyBatch> {
    let mut steps: Vec<_> = steps.into_iter().enumerate().collect();
    steps.sort_by(|(_, one), (_, other)| one.key.cmp(&other.key));
    let mut batches: Vec<KeyBatch> = Vec::with_capacity(steps.len());
    for (position, step) in steps {
        let mut batch = batches.pop_if(|batch| batch.can_append(&step, max_bytes)).unwrap_or_else(|| {
            let round =
                batches.last().filter(|batch| batch.key == step.key).map_or(0, |batch| batch.round + 1);
            let (positions, queries, commands, renders) = Default::default();
            KeyBatch {
                key: step.key,
                round,
                duration: Duration::ZERO,
                bytes: 0,
                multi: step.multi,
                read_only: step.read_only,
                positions,
                queries,
                commands,
                renders,
            }
        });
        batch.positions.push(position);
        match step.action {
            Action::Read(query) => batch.queries.push(query),
            Action::Write(command, render) => {
                batch.bytes += command.size();
                batch.commands.push(command);
                batch.renders.push(render);
            }
        }
        batches.push(batch);
    }
    batches.sort_by_key(|batch| batch.round);
    batches
}

/// Returns the number of gets and puts that the steps need.
#[cfg(test)]
pub(crate) fn count_requests(steps: Vec<Step>, max_bytes: usize) -> usize {
    group_by_key(steps, max_bytes).len()
}

impl<'a> Executor<'a> {
    /// Creates an executor that grows `memory` to at most `max_bytes`.
    pub(crate) fn new(
        session: &'a Session,
        recent_writes: &'a mut RecentWrites,
        memory: &'a mut Reservation,
        max_bytes: usize,
        state: &'a mut BatchState,
    ) -> Self {
        let (server, client_id) = (&session.server, session.client_id());
        let watched = match &session.state.watch {
            Some(Watch::Key(watched)) => Some(Arc::clone(watched)),
            _ => None,
        };
        Self {
            server,
            client_id,
            peer: session.peer.ip(),
            key_types: &session.key_types,
            watched,
            is_guarded: false,
            recent_writes,
            memory: Mutex::new(memory),
            max_bytes,
            too_large: None,
            state,
        }
    }

    /// Runs the single-key reads and writes (steps) of Redis commands, and returns their replies in the same
    /// order.
    pub(crate) async fn run(&mut self, steps: Vec<Step>) -> Vec<Reply> {
        self.run_steps(steps, false).await.0
    }

    /// Runs steps as [`run`](Self::run) does. If `may_defer` is set, stops instead of failing when the replies
    /// reach the memory limit, and also returns the steps that have not run. Their replies are null.
    pub(crate) async fn run_steps(
        &mut self,
        steps: Vec<Step>,
        may_defer: bool,
    ) -> (Vec<Reply>, DeferredSteps) {
        let (mut replies, mut deferred) = (vec![Reply::Null; steps.len()], DeferredSteps::new());
        let mut batches = group_by_key(steps, self.server.handle.shared.max_value_bytes);
        let mut rest = &mut batches[..];
        // Later rounds must not overtake a deferred step on the same key.
        while let Some(round) = rest.first().map(|batch| batch.round).filter(|_| deferred.is_empty()) {
            let count = rest
                .partition_point(|batch| batch.round == round)
                .min(self.server.max_permits_per_connection);
            let (wave, later) = rest.split_at_mut(count);
            let scripts = wave.iter().filter(|batch| batch.has_scripts()).count();
            let script_permits = match scripts {
                0 => None,
                _ => Some(Box::pin(self.server.script_permits.acquire_many(scripts as u32)).await),
            };
            let permits = self.server.permits.acquire_many(count as u32).await;
            let (executor, started_at) = (&*self, Instant::now());
            let requests = wave.iter_mut().map(|batch| async move {
                let outcome = executor.send(batch).await;
                batch.duration = started_at.elapsed();
                outcome
            });
            let outcomes = join_all(requests.collect::<Vec<_>>()).await;
            // Other connections must be able to run while this one waits for memory.
            drop((permits, script_permits));
            self.reservation().shrink_to_fit();
            // Connections that got memory for one reply at a time would block each other.
            let missing: usize = outcomes.iter().flatten().filter_map(|result| result.missing_bytes).sum();
            if missing > 0 && self.is_within_limit(missing) {
                // After a timeout, `finish` fails the steps that lack memory.
                let _ = self.wait_for_memory(missing).await;
            }
            for (batch, mut outcome) in wave.iter_mut().zip(outcomes) {
                if lacks_memory(&outcome) {
                    outcome = Box::pin(self.finish(batch, outcome, may_defer)).await;
                }
                let is_deferred = lacks_memory(&outcome);
                let own = match outcome {
                    // A command that exceeds a limit must not fail the commands that it is grouped with.
                    Err(RequestError::Put(failed)) if batch.should_split(&failed) => {
                        self.run_individually(batch).await
                    }
                    outcome => self.record_outcome(batch, outcome),
                };
                if is_deferred {
                    deferred.extend(batch.take_steps(own.len()));
                }
                batch.positions.iter().zip(own).for_each(|(position, reply)| replies[*position] = reply);
            }
            rest = later;
        }
        deferred.extend(rest.iter_mut().flat_map(|batch| batch.take_steps(0)));
        if may_defer {
            self.state.slowest = batches.into_iter().max_by_key(|batch| batch.duration).map(|batch| {
                let KeyBatch { key, duration, bytes, positions, .. } = batch;
                SlowestRequest { duration, position: positions[0], key, bytes }
            });
        }
        deferred.sort_by_key(|(position, _)| *position);
        (replies, deferred)
    }

    /// Runs each Redis command of a single-key batch as a separate put, after the combined put exceeded a
    /// limit or the free disk space.
    ///
    /// An oversized command must not fail the commands of other callers that share the connection.
    async fn run_individually(&mut self, batch: &mut KeyBatch) -> Vec<Reply> {
        let mut replies = Vec::new();
        for (command, render) in batch.commands.drain(..).zip(batch.renders.drain(..)) {
            let step = Step::new(batch.key.clone(), Action::Write(command, render));
            for mut single in group_by_key(vec![Step { read_only: batch.read_only, ..step }], 0) {
                let outcome = Box::pin(self.send(&mut single)).await;
                let outcome = Box::pin(self.finish(&mut single, outcome, false)).await;
                replies.extend(self.record_outcome(&single, outcome));
            }
        }
        replies
    }

    /// Renames a key by writing `new` and then deleting `old`.
    pub(crate) async fn rename(&mut self, old: Key, new: Key) -> Outcome {
        let Entry { value, expires, .. } = loop {
            let entry = self.read(&old, None).await.map_err(|failed| self.fail(&old, &failed))?;
            let entry = entry.ok_or_else(|| error("no such key"))?;
            let bytes = entry.bytes;
            if self.try_reserve(bytes) {
                break entry;
            }
            drop(entry);
            self.wait_for_memory(bytes).await?;
        };
        let commands = Command::replace(value.to_value(), expires.map_or(Expiry::Never, Expiry::At));
        self.write_all(commands.into_iter().map(|command| (new.clone(), command)).collect()).await?;
        self.write_all(vec![(old, Command::Delete)]).await.map(|()| Reply::OK)
    }

    /// Runs write commands, and returns the first error, if any.
    pub(crate) async fn write_all(&mut self, commands: Vec<(Key, Command)>) -> Outcome<()> {
        let steps = commands
            .into_iter()
            .map(|(key, command)| Step { multi: Some(0), ..Step::new(key, Action::Write(command, as_ok)) });
        match Fold::First.apply(self.run(steps.collect()).await) {
            failed @ Reply::Error(_) => Err(failed),
            _ => Ok(()),
        }
    }

    fn reservation(&mut self) -> &mut Reservation {
        self.memory.get_mut().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reserves memory for a reply until it is sent. Returns `false` if there is none, or if the connection
    /// would exceed its limit.
    fn try_reserve(&self, bytes: usize) -> bool {
        // The plan of each step includes the memory for a small reply.
        if bytes <= STEP_BYTES / 2 {
            return true;
        }
        let mut memory = self.memory.lock().unwrap_or_else(PoisonError::into_inner);
        memory.bytes() + bytes <= self.max_bytes && memory.try_grow(bytes)
    }

    fn is_within_limit(&mut self, additional: usize) -> bool {
        self.reservation().bytes() + additional <= self.max_bytes
    }

    /// Waits until `try_reserve` is certain to succeed for `bytes`.
    async fn wait_for_memory(&mut self, bytes: usize) -> Outcome<()> {
        if !self.is_within_limit(bytes) {
            let count = || exceeds_memory_limit(self.server, &self.client_id);
            return Err(self.too_large.get_or_insert_with(count).clone());
        }
        if self.state.timeout.is_none() {
            self.state.timeout = self.reservation().prepare(bytes).await.err();
        }
        self.state.timeout.map_or(Ok(()), |timeout| Err(try_again(timeout)))
    }

    /// Reserves memory for a reply until it is sent, and waits if there is none.
    pub(crate) async fn reserve_memory(&mut self, bytes: usize) -> Outcome<()> {
        while !self.try_reserve(bytes) {
            self.wait_for_memory(bytes).await?;
        }
        Ok(())
    }

    /// Runs the steps of a batch whose replies got no memory, by waiting for it and sending them again. If
    /// `may_defer` is set, leaves the steps whose replies would exceed the memory limit in the batch.
    ///
    /// Keeping the value during the wait would use the memory that is missing.
    async fn finish(
        &mut self,
        batch: &mut KeyBatch,
        outcome: Result<KeyBatchResult, RequestError>,
        may_defer: bool,
    ) -> Result<KeyBatchResult, RequestError> {
        let mut result = outcome?;
        while let Some(bytes) = result.missing_bytes {
            if may_defer && !self.is_within_limit(bytes) {
                break;
            }
            if let Err(reply) = self.wait_for_memory(bytes).await {
                result.replies.resize(batch.positions.len(), reply);
                result.missing_bytes = None;
                break;
            }
            let rest = self.send(batch).await?;
            result.replies.extend(rest.replies);
            (result.missing_bytes, result.context) = (rest.missing_bytes, rest.context);
        }
        Ok(result)
    }

    /// Sends the get or put for a batch of Redis operations on one key, and reserves memory for the replies
    /// as soon as they arrive.
    async fn send(&self, batch: &mut KeyBatch) -> Result<KeyBatchResult, RequestError> {
        let mut result = KeyBatchResult::default();
        if batch.commands.is_empty() {
            let needed = projection(&batch.queries);
            let entry = self.read(&batch.key, needed.as_ref()).await?;
            let bytes = entry.as_ref().map_or(0, |entry| entry.bytes);
            batch.bytes = bytes;
            // The replies of a batch share the same buffer, so count it only once.
            let (mut uncounted, mut reserved) = (bytes, 0);
            while result.replies.len() < batch.queries.len() {
                let reply = batch.queries[result.replies.len()].run(entry.as_ref());
                let has_bytes = matches!(
                    reply,
                    Reply::BulkString(_) | Reply::Array(_) | Reply::Map(_) | Reply::Pairs(_) | Reply::Set(_)
                );
                let size = reply.size().max(if has_bytes { std::mem::take(&mut uncounted) } else { 0 });
                if !self.try_reserve(size) {
                    result.missing_bytes = Some(size);
                    if batch.multi.is_some() && batch.key.is_strict() {
                        // The reads of a block must see one value, so they all run again.
                        self.memory.lock().unwrap_or_else(PoisonError::into_inner).undo_grow(reserved);
                        (result.replies, result.missing_bytes) = (Vec::new(), Some(reserved + size));
                    }
                    break;
                }
                reserved += if size > STEP_BYTES / 2 { size } else { 0 };
                result.replies.push(reply);
                turns::yield_if_due().await;
            }
            batch.queries.drain(..result.replies.len());
            let count = if entry.is_some() { &self.server.hits } else { &self.server.misses };
            count.fetch_add(result.replies.len() as u64, Ordering::Relaxed);
            return Ok(result);
        }
        // A write cannot run again if its reply gets no memory, so reserve the memory first.
        let mut reserved = 0;
        if let [earlier @ .., last] = &batch.commands[..]
            && last.returns_string()
        {
            reserved = self.server.handle.shared.max_value_bytes + STEP_BYTES;
            if !self.try_reserve(reserved) {
                // Most values are small, so find out the size instead of waiting for the maximum.
                let written = earlier.iter().map(Command::size).max().unwrap_or(0);
                let current = Box::pin(self.read(&batch.key, None)).await?.map_or(0, |entry| entry.bytes);
                reserved = current.max(written) + STEP_BYTES;
                if !self.try_reserve(reserved) {
                    return Ok(KeyBatchResult { missing_bytes: Some(reserved), ..result });
                }
            }
        }
        let has_scripts = batch.has_scripts();
        let stored = match has_scripts {
            true => Box::pin(self.run_scripts(&batch.key, &batch.commands, batch.read_only)).await,
            false => {
                self.write(&batch.key, &batch.commands).await.map(|stored| (stored.replies, stored.context))
            }
        };
        self.memory.lock().unwrap_or_else(PoisonError::into_inner).undo_grow(reserved);
        let (replies, context) = stored?;
        let replies = batch.renders.iter().zip(replies).map(|(render, reply)| render(reply));
        if has_scripts && context.is_empty() {
            // Nothing was written, so the scripts can run again once there is memory for their replies.
            let replies: Vec<Reply> = replies.collect();
            let bytes = replies.iter().map(Reply::size).sum();
            return Ok(match self.try_reserve(bytes) {
                true => KeyBatchResult { replies, ..result },
                false => KeyBatchResult { missing_bytes: Some(bytes), ..result },
            });
        }
        for mut reply in replies {
            if !self.try_reserve(reply.size()) {
                self.server.handle.shared.rejections.record(Rejection::Memory, &self.client_id);
                reply = reply_out_of_memory();
            }
            result.replies.push(reply);
        }
        Ok(KeyBatchResult { context, ..result })
    }

    /// Applies `commands` to a key with one put, retrying while the node is overloaded.
    ///
    /// Retrying is safe because an overloaded node has not started the write. It is needed because a client
    /// cannot retry a single command of a pipeline.
    pub(crate) async fn write(
        &self,
        key: &Key,
        commands: &[Command],
    ) -> Result<gramme_api::PutResult, RequestError> {
        let mut tries = busy_retries();
        loop {
            let change = WriteOp::Commands(commands.to_vec());
            // A coordinator that lacks the connection's last write must read it first. Otherwise, that write
            // would override an increment.
            let options = self.read_options(key);
            let context =
                options.session.first().filter(|_| !matches!(commands, [Command::Set { .. }, ..])).cloned();
            let mut put =
                ClientPut { change, context, read_options: options, ..ClientPut::new(key.clone(), None) };
            put.options.may_share_token = true;
            if let Some(version) = self.required_version() {
                (put.precondition, put.covered_by) =
                    (version.condition.clone(), Some(version.context.clone()));
            }
            match requests::write(&self.server.handle, put).await {
                Err(RequestError::Put(error)) if error.retry_class() == RetryClass::Overloaded => {
                    let backoff = tries.next().ok_or(RequestError::Put(error))?;
                    Box::pin(tokio::time::sleep(backoff)).await;
                }
                outcome => return outcome,
            }
        }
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
        let mut tries = busy_retries();
        loop {
            let get = ClientGet {
                projection: projection.cloned(),
                ..ClientGet::new(key.clone(), self.read_options(key))
            };
            match requests::read(&self.server.handle, get).await {
                Err(RequestError::Get(error)) if error.is_overload() => {
                    let backoff = tries.next().ok_or(RequestError::Get(error))?;
                    Box::pin(tokio::time::sleep(backoff)).await;
                }
                outcome => return outcome,
            }
        }
    }

    fn read_options(&self, key: &Key) -> GetOptions {
        // Every operation on a strict key sees all earlier ones.
        if key.is_strict() {
            return GetOptions::default();
        }
        let last = self.recent_writes.iter().rfind(|(written, _)| written == key);
        let watched = self.watched.as_deref().filter(|watched| watched.key == *key);
        let watched = watched.and_then(|watched| watched.version.get()).map(|version| &version.context);
        let session = last.map(|(_, context)| context).into_iter().chain(watched).cloned().collect();
        GetOptions { session, ..GetOptions::default() }
    }

    /// Returns the version that the key must have for the steps to run, if any.
    pub(crate) fn required_version(&self) -> Option<&WatchedVersion> {
        self.watched.as_deref().filter(|_| self.is_guarded)?.version.get()
    }

    /// Returns the replies of a batch of Redis operations on one key, and remembers its write for the
    /// connection's read-your-writes guarantee.
    fn record_outcome(
        &mut self,
        batch: &KeyBatch,
        outcome: Result<KeyBatchResult, RequestError>,
    ) -> Vec<Reply> {
        let KeyBatchResult { replies, context, .. } = match outcome {
            Ok(result) => result,
            Err(failed) => return vec![self.fail(&batch.key, &failed); batch.positions.len()],
        };
        self.state.has_written |= !context.is_empty();
        if !context.is_empty() && !batch.key.is_strict() {
            if self.recent_writes.len() == MAX_RECENT_WRITES {
                self.recent_writes.pop_front();
            }
            self.recent_writes.push_back((batch.key.clone(), context));
        }
        replies
    }

    pub(crate) fn fail(&mut self, key: &Key, failed: &RequestError) -> Reply {
        self.state.has_written |= may_be_stored(failed);
        // Drop the session context, because the earlier write may be unreachable for a long time and pooled
        // connections stay open indefinitely.
        if matches!(failed, RequestError::Get(GetError::SessionNotSatisfied) | RequestError::Put(_))
            && !matches!(failed, RequestError::Put(PutError::Rejected(_)))
        {
            self.recent_writes.retain(|(written, _)| written != key);
        }
        from_request_error(failed)
    }
}
