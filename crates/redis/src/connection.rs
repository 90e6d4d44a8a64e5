//! Serves one Redis client connection: parses all received requests, runs them as a batch, and sends the
//! replies in one write.
//!
//! Some clients send a whole pipeline before they read. If the node stopped reading while its replies are
//! blocked, both sides would deadlock. The node therefore keeps reading, and buffers the requests without
//! running them, because requests are small while replies can be of any size.
//!
//! A batch holds the memory for its replies until the client has read them. The number of reads in a batch
//! therefore follows the size of the previous replies, so that a slow client holds little memory.
//!
//! The memory limit applies to each *unit*, which is a command or a transaction, so that errors do not depend on
//! how requests were batched. If the replies of a batch reach the limit, its remaining units run one at a time.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use gramme_api::Role;
use gramme_connections::registry::{CONNECTION_BYTES, ConnectionPermit};
use gramme_connections::reservation::Reservation;
use gramme_connections::sockets::{Stream, WRITE_TIMEOUT};
use gramme_connections::turns;
use gramme_resp::{Limits, Parser, Reply, Request, Version};
use gramme_runtime::access::{AUTH_FAILURE_DELAY, Permission};
use gramme_runtime::metrics::Rejection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, watch};

use crate::diagnostics::{BatchTrace, record_rejected};
use crate::error::{Outcome, error, exceeds_memory_limit, forbid_retry, out_of_memory, too_large, try_again};
use crate::executor::{BatchState, DeferredSteps, Executor, RecentWrites};
use crate::plan::{Plan, STEP_BYTES};
use crate::session::{ConnectionState, KeyTypes, Multi, Session};
use crate::table::CommandSpec;
use crate::{clients, pubsub, scripts, transaction};

/// The size of one socket read, in bytes.
const READ_CHUNK_BYTES: usize = 16 << 10;
/// The memory that a connection may use for requests and replies without the node's memory pool, in bytes.
const UNTRACKED_BYTES: usize = CONNECTION_BYTES / 4 * 3;
/// The number of bytes by which a whole Redis request may exceed the maximum value size.
const REQUEST_OVERHEAD_BYTES: usize = 8 << 20;
/// The maximum number of pipelined Redis requests in one batch, and the maximum number of reads among them,
/// whose replies may be large.
const BATCH_LIMITS: (usize, usize) = (128, 32);
/// The time that a listing continues after the end of the client's input. Tools such as `nc` close their side
/// of the connection and still expect the reply.
const HALF_CLOSE_GRACE: Duration = Duration::from_secs(1);
/// The size of the requests at which a batch ends, in bytes.
const BATCH_REQUEST_BYTES: usize = 4 << 20;
/// The intended total size of the replies to a batch's reads, in bytes.
const BATCH_REPLY_BYTES: usize = 1 << 20;
/// The size in bytes above which a reply that needs no key access must have memory as soon as it is planned.
const LARGE_REPLY_BYTES: usize = 1 << 10;
/// The time for which the input buffer may be full and the output blocked before the node assumes that the
/// client does not read until it has sent everything.
const PIPELINE_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A command of a running batch: its plan, the protocol version for its reply, and the indices of its steps.
type RunningCommand = (Plan, Version, Range<usize>);

pub(crate) struct Connection {
    session: Session,
    connection_permit: ConnectionPermit,
    input: BytesMut,
    parser: Parser,
    /// The execution plans of the current batch of Redis commands, each with the protocol version for its
    /// reply.
    batch: Vec<(Plan, Version)>,
    /// The memory used by the connection's current batch of Redis commands, in bytes.
    batch_bytes: usize,
    /// The part of `batch_bytes` that belongs to units before the one that is being parsed.
    earlier_bytes: usize,
    batch_state: BatchState,
    trace: BatchTrace,
    input_bytes: usize,
    memory: Reservation,
    /// The error for the partly received request that was discarded for lack of memory.
    discard_error: Option<Reply>,
    /// The average memory per read in the last batch that had reads, in bytes.
    bytes_per_read: usize,
    /// Whether input was dropped, because the client sent too much without reading its replies.
    has_dropped_input: bool,
    recent_writes: RecentWrites,
    /// Whether the connection had input left after the previous batch of Redis commands was parsed.
    had_more: bool,
    /// The state to restore if the batch's `EXEC` after `WATCH` does not run. Commands such as `SELECT` take effect
    /// when they are planned.
    state_before_exec: Option<Box<ConnectionState>>,
}

impl Connection {
    pub(crate) fn new(session: Session, connection_permit: ConnectionPermit) -> Self {
        let (input, parser, batch, recent_writes) = Default::default();
        let activity = Some(Arc::clone(connection_permit.activity()));
        let memory =
            session.server.handle.shared.memory.reservation(session.client_id(), activity, UNTRACKED_BYTES);
        Self {
            session,
            connection_permit,
            input,
            parser,
            batch,
            batch_bytes: 0,
            earlier_bytes: 0,
            batch_state: BatchState::default(),
            trace: BatchTrace::default(),
            input_bytes: 0,
            memory,
            discard_error: None,
            bytes_per_read: BATCH_REPLY_BYTES,
            has_dropped_input: false,
            recent_writes,
            had_more: false,
            state_before_exec: None,
        }
    }

    /// Serves the connection until the client disconnects, the connection is evicted, or `stop` is signaled.
    ///
    /// A client may repeat a write whose reply it did not receive. The server therefore closes the connection
    /// between the two only if the client has stopped reading, or if the reply is blocked while the connection is
    /// evicted at the connection limit.
    pub(crate) async fn serve(
        mut self,
        mut stream: Box<dyn Stream>,
        mut stop: watch::Receiver<()>,
    ) -> io::Result<()> {
        while !self.session.is_closing && !self.session.is_killed() {
            if self.input.is_empty() {
                if std::mem::replace(&mut self.input_bytes, READ_CHUNK_BYTES) != READ_CHUNK_BYTES
                    || !self.input.try_reclaim(READ_CHUNK_BYTES)
                {
                    self.input = BytesMut::with_capacity(READ_CHUNK_BYTES);
                }
                if let Err(error_reply) = self.reserve_for_input().await {
                    self.parser.discard();
                    self.discard_error = Some(error_reply);
                }
                self.memory.begin_transfer();
                tokio::select! {
                    biased;
                    _ = stop.changed() => break,
                    () = self.connection_permit.evicted() => break,
                    read = stream.read_buf(&mut self.input) => if read? == 0 { break },
                    () = pubsub::ready(&self.session), if self.session.subscriptions.is_some() => {}
                }
                if !self.input.is_empty() {
                    self.connection_permit.activity().record_io(self.input.len());
                }
            }
            if self.session.subscriptions.is_some()
                && !Box::pin(self.send_messages(&mut stream, &mut stop)).await?
            {
                break;
            }
            self.parse_requests().await;
            if self.batch.is_empty() {
                continue;
            }
            self.memory.end_transfer();
            self.reserve_for_batch().await;
            let out = self.run_batch(&mut stream).await?;
            if let Some(state) =
                self.state_before_exec.take().filter(|_| !self.batch_state.has_run_watched_block)
            {
                self.session.state = *state;
            }
            clients::update(&self.session, Some(self.memory.bytes()));
            if std::mem::take(&mut self.session.has_auth_failure) {
                tokio::select! {
                    () = tokio::time::sleep(AUTH_FAILURE_DELAY) => {}
                    () = self.connection_permit.evicted() => self.session.is_closing = true,
                }
            }
            self.send(&mut stream, &out).await?;
            (self.batch_bytes, self.earlier_bytes, self.batch_state) = Default::default();
            if self.has_dropped_input {
                let mut out = Vec::new();
                exceeds_memory_limit(&self.session.server, &self.session.peer.ip())
                    .encode(self.session.state.version, &mut out);
                self.send(&mut stream, &out).await?;
                break;
            }
        }
        let is_killed = self.session.is_killed();
        let closing = async {
            stream.shutdown().await?;
            // Closing a socket with unread input resets the connection, which can discard the last replies.
            if is_killed {
                tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
            }
            io::Result::Ok(())
        };
        tokio::time::timeout(AUTH_FAILURE_DELAY, closing).await?
    }

    /// Sends the pub/sub messages that are waiting now, so that they precede the replies to later commands. Returns
    /// `false` if the connection must close.
    async fn send_messages(
        &mut self,
        stream: &mut Box<dyn Stream>,
        stop: &mut watch::Receiver<()>,
    ) -> io::Result<bool> {
        let Some(subscriptions) = &self.session.subscriptions else { return Ok(true) };
        let inbox = Arc::clone(subscriptions.subscriber.inbox());
        let (mut due, _) = inbox.waiting();
        while let Some(out) = pubsub::encode_messages(&mut self.session, &mut due) {
            tokio::select! {
                biased;
                () = inbox.closed() => {
                    if !self.session.is_killed() {
                        let rejections = &self.session.server.handle.shared.rejections;
                        rejections.record(Rejection::SlowClient, &self.session.peer.ip());
                    }
                    break;
                }
                sent = self.send(stream, &out) => sent?,
                _ = stop.changed() => break,
            }
            if due == 0 || self.has_dropped_input {
                return Ok(!self.has_dropped_input);
            }
        }
        Ok(false)
    }

    /// Parses buffered Redis requests into execution plans until the connection's batch is full or the input
    /// is exhausted.
    async fn parse_requests(&mut self) {
        // All buffered requests were sent before this point, so none follows the acknowledgment of newer patterns.
        self.session.key_types = KeyTypes::current(&self.session.server);
        let shared = &self.session.server.handle.shared;
        let (max_argument_bytes, mut reads) = (shared.max_value_bytes, 0);
        // The values should fit even if all have the maximum size.
        let max_reads = (shared.memory.max_request_bytes() / 2 / max_argument_bytes)
            .min(BATCH_REPLY_BYTES / self.bytes_per_read.max(1))
            .clamp(1, BATCH_LIMITS.1);
        while self.batch.len() < BATCH_LIMITS.0
            && reads < max_reads
            && self.batch_bytes < BATCH_REQUEST_BYTES
            && !self.session.is_closing
            && !self.session.has_auth_failure
        {
            // Commands without keys, such as `CLIENT LIST`, run while they are planned.
            turns::yield_if_due().await;
            let limits = Limits {
                max_argument_bytes,
                max_request_bytes: max_argument_bytes + REQUEST_OVERHEAD_BYTES,
                is_unauthenticated: self.session.is_unauthenticated(),
            };
            let (mut rest, before) = (&self.input[..], (self.batch.len(), self.batch_bytes));
            self.earlier_bytes = self.batch_bytes;
            let parsed = self.parser.parse(&mut rest, limits);
            self.input.advance(self.input.len() - rest.len());
            let result = match parsed {
                Ok(None) => break,
                Ok(Some(Request::Command(words))) => self.plan_command(words).await,
                Ok(Some(Request::ArgumentTooLarge)) => Err(self.too_large(format_args!(
                    "a value must have at most {max_argument_bytes} bytes (max_value_bytes)"
                ))),
                Ok(Some(Request::TooLarge)) => Err(self.too_large(format_args!(
                    "a command must have at most {} bytes (max_value_bytes plus {REQUEST_OVERHEAD_BYTES})",
                    limits.max_request_bytes
                ))),
                Ok(Some(Request::Discarded)) => Err(self.discard_error.take().unwrap_or_else(out_of_memory)),
                Err(malformed) => {
                    self.session.is_closing = true;
                    Err(error(format_args!("Protocol error: {malformed}")))
                }
            };
            if let Err(error_reply) = self.count_connection().and(result) {
                self.fail_transaction();
                self.trace.truncate(&self.session, before.0);
                self.batch.truncate(before.0);
                self.batch_bytes = before.1;
                self.batch.push((error_reply.into(), self.session.state.version));
            }
            reads += self.batch[before.0..].iter().map(|(plan, _)| plan.reads()).sum::<usize>();
            // Later commands could not run concurrently with the batch.
            let is_subscribed = self.session.subscriptions.is_some();
            if self.batch[before.0..].iter().any(|(plan, _)| plan.ends_batch(is_subscribed)) {
                break;
            }
        }
        self.memory.set_client(self.session.client_id());
        self.session.server.commands.fetch_add(self.batch.len() as u64, Ordering::Relaxed);
    }

    fn too_large(&self, text: impl std::fmt::Display) -> Reply {
        too_large(&self.session.server, &self.session.peer.ip(), text)
    }

    /// Drops the commands of the open transaction, if any, and makes its `EXEC` fail.
    fn fail_transaction(&mut self) {
        if let Some(multi) = &mut self.session.state.multi {
            *multi = Multi { has_failed: true, ..Multi::default() };
        }
    }

    /// Counts the connection toward the connection limit once the client may run commands. Returns an error
    /// and ends the connection if the limit is reached.
    fn count_connection(&mut self) -> Outcome<()> {
        let (activity, session) = (self.connection_permit.activity(), &mut self.session);
        if activity.is_authenticated()
            || session.authorize(Permission::Cluster(Role::Read)).is_err()
            || session.server.handle.shared.connections.authenticate(activity, &session.client_id())
        {
            return Ok(());
        }
        session.is_closing = true;
        // Clients recognize this error by its text.
        Err(error("max number of clients reached"))
    }

    /// Authorizes a Redis command and adds its execution plan to the connection's batch, or queues the
    /// command inside a `MULTI` transaction.
    async fn plan_command(&mut self, mut words: Vec<Bytes>) -> Outcome<()> {
        // Any web page can make a browser send a request to this port, with commands in its body.
        if [&b"post"[..], b"host:"].iter().any(|word| words[0].eq_ignore_ascii_case(word)) {
            self.session.is_closing = true;
            return Err(error("this port speaks the Redis protocol, not HTTP"));
        }
        let mut spec = CommandSpec::lookup_authorized(&mut self.session, &words)
            .and_then(|spec| pubsub::check_mode(&self.session, spec.name(), &words).map(|()| spec))
            .inspect_err(|_| record_rejected(&self.session, CommandSpec::by_name(&words[0])))?;
        self.session.last_command = spec.name();
        if self.session.state.multi.is_none() || matches!(spec.name(), "exec" | "discard") {
            self.trace.planned(self.batch.len(), spec);
        }
        if spec.uses_scripts() {
            // The client is not the cause of any delay.
            self.memory.end_transfer();
            spec = Box::pin(scripts::commands::resolve(&self.session, spec, &mut words)).await;
        }
        let memory = words.iter().map(|word| word.len() + 2 * size_of::<Bytes>()).sum::<usize>()
            + size_of::<[Bytes; 4]>();
        match (spec.name(), &mut self.session.state.multi) {
            ("exec", Some(_)) => self.plan_exec(),
            (name, Some(_)) if matches!(name, "auth" | "hello") || pubsub::changes_subscriptions(name) => {
                Err(error("Command not allowed inside a transaction"))
            }
            ("multi" | "discard" | "watch" | "quit" | "reset", _) | (_, None) => {
                let plan = spec.plan(&mut self.session, words);
                self.push_plan(plan, memory)
            }
            (_, Some(multi)) => {
                multi.has_selected |= spec.name() == "select";
                multi.commands.push(words);
                multi.memory += memory;
                self.push_plan(Reply::SimpleString("QUEUED").into(), 0)
            }
        }
    }

    /// Adds the commands of the open transaction to the connection's batch.
    fn plan_exec(&mut self) -> Outcome<()> {
        let (multi, watch) = (self.session.state.multi.take(), self.session.state.watch.take());
        let Multi { commands, memory, .. } =
            multi.filter(|multi| !multi.has_failed).ok_or_else(transaction::aborted)?;
        let (header, before) = (self.batch.len(), self.session.state.clone());
        let planned = self.plan_block(&commands, memory).and_then(|()| match watch {
            None => transaction::make_atomic(&self.session, &mut self.batch[header + 1..], &commands),
            Some(watch) => {
                let plans = self.batch.drain(header + 1..).map(|(plan, _)| plan);
                let plan = transaction::plan_watched(&self.session, watch, plans.zip(commands))?;
                self.batch[header].0 = plan;
                Ok(())
            }
        });
        match self.batch.get(header).filter(|_| planned.is_ok()) {
            Some((Plan::Done(Reply::ArrayHeader(_)), _)) => {}
            Some((Plan::Barrier(_), _)) => self.state_before_exec = Some(Box::new(before)),
            _ => self.session.state = before,
        }
        planned
    }

    /// Adds an array header and the plan of each command to the batch. `memory` is the size of the commands.
    fn plan_block(&mut self, commands: &[Vec<Bytes>], memory: usize) -> Outcome<()> {
        self.push_plan(Reply::ArrayHeader(commands.len()).into(), memory)?;
        let multi = Some(self.batch.len());
        commands.iter().try_for_each(|words| {
            // An earlier command in the transaction may have selected another database.
            let spec = CommandSpec::lookup_authorized(&mut self.session, words);
            spec.iter().for_each(|spec| self.trace.planned(self.batch.len(), spec));
            let mut plan = spec.map_or_else(Plan::Done, |spec| spec.plan(&mut self.session, words.clone()));
            if let Plan::Steps(steps, _) = &mut plan {
                steps.iter_mut().for_each(|step| step.multi = multi);
            }
            self.push_plan(plan, 0)
        })
    }

    /// Adds a Redis command's execution plan and its `arguments` bytes to the connection's batch. Returns an
    /// error if the connection would exceed its memory limit.
    fn push_plan(&mut self, plan: Plan, arguments: usize) -> Outcome<()> {
        self.batch_bytes += plan.memory() + arguments;
        // Such a command has already modified the session, so it must not fail.
        let is_done = matches!(plan, Plan::Done(Reply::SimpleString(_) | Reply::Map(_)))
            && self.batch.len() < BATCH_LIMITS.0
            && self.session.state.multi.as_ref().is_none_or(|multi| multi.commands.is_empty());
        // Other plans are about as large as their requests, so the whole batch can wait for their memory.
        let is_amplified = matches!(plan, Plan::Done(_)) && plan.memory() > LARGE_REPLY_BYTES + arguments;
        self.batch.push((plan, self.session.state.version));
        if is_done {
            return Ok(());
        }
        let bytes = self.check_memory()?;
        if is_amplified && !self.memory.try_resize(bytes) {
            self.session.server.handle.shared.rejections.record(Rejection::Memory, &self.session.peer.ip());
            return Err(out_of_memory());
        }
        Ok(())
    }

    /// Returns the memory that the connection uses for requests, in bytes.
    fn request_bytes(&self) -> usize {
        let queued = self.session.state.multi.as_ref().map_or(0, |multi| multi.memory);
        self.input_bytes + self.parser.memory() + queued + self.batch_bytes
    }

    /// Returns the memory that the connection uses for requests, or an error if the unit that is being parsed
    /// exceeds the limit.
    fn check_memory(&self) -> Outcome<usize> {
        let bytes = self.request_bytes();
        if bytes - self.input_bytes - self.earlier_bytes > self.max_unit_bytes() {
            return Err(exceeds_memory_limit(&self.session.server, &self.session.peer.ip()));
        }
        Ok(bytes)
    }

    fn max_unit_bytes(&self) -> usize {
        self.session.server.handle.shared.memory.max_request_bytes()
    }

    /// Waits for the memory of the partly received request, and releases that of the previous batch.
    async fn reserve_for_input(&mut self) -> Outcome<()> {
        let bytes = self.check_memory()?;
        self.memory.resize(bytes).await.map_err(try_again)
    }

    /// Waits for the memory of the batch's requests. If the wait times out, the commands that have not run yet
    /// fail.
    async fn reserve_for_batch(&mut self) {
        let bytes = self.request_bytes();
        if let Err(timeout) = self.memory.resize(bytes).await {
            self.fail_transaction();
            for (plan, _) in &mut self.batch {
                if !matches!(plan, Plan::Done(_)) {
                    *plan = try_again(timeout).into();
                }
            }
        }
    }

    /// Runs the connection's current batch of Redis commands, and returns the encoded replies that it has not
    /// sent yet.
    async fn run_batch(&mut self, stream: &mut Box<dyn Stream>) -> io::Result<Vec<u8>> {
        // A client retries a whole pipeline, and the pipeline's other batches may contain writes.
        let has_more = !self.input.is_empty() || self.parser.memory() > 0;
        let mut is_split = std::mem::replace(&mut self.had_more, has_more) || has_more;
        let (started_at, mut indices) = (Instant::now(), 0..);
        let (mut commands, mut replies, mut deferred) = self.run_concurrently().await;
        let batch_bytes = self.memory.bytes().saturating_sub(self.input_bytes);
        let (mut rest, mut finished) = (&mut commands[..], Vec::new());
        while let Some((first, ..)) = rest.first() {
            let count = if let Plan::Done(Reply::ArrayHeader(count)) = first { count + 1 } else { 1 };
            let (unit, later) = rest.split_at_mut(count);
            let end = unit[count - 1].2.end;
            if deferred.first().is_some_and(|(position, _)| *position < end)
                || unit.iter().any(|(plan, ..)| plan.is_barrier())
            {
                // Release the memory of the previous unit that ran alone.
                if self.memory.bytes() > batch_bytes + self.input_bytes {
                    is_split = true;
                    let out = encode(std::mem::take(&mut finished), true);
                    Box::pin(self.send(stream, &out)).await?;
                    // Shrinking cannot fail.
                    let _ = self.memory.try_resize(batch_bytes + self.input_bytes);
                }
                Box::pin(self.run_alone(stream, unit, &mut replies, &mut deferred)).await;
            }
            for ((plan, version, steps), index) in unit.iter_mut().zip(&mut indices) {
                let own =
                    replies[steps.clone()].iter_mut().map(|reply| std::mem::replace(reply, Reply::Null));
                let reply = match std::mem::replace(plan, Reply::Null.into()) {
                    Plan::Done(reply) => reply,
                    Plan::Steps(_, fold) => fold.apply(own.collect()),
                    Plan::PubSub(command) => {
                        let Self { session, batch_state, memory, .. } = self;
                        Box::pin(command.run(session, batch_state, memory)).await
                    }
                    // `run_alone` has replaced each barrier with its reply.
                    Plan::Barrier(_) => Reply::Null,
                };
                self.trace.replied(&self.session, index, &reply);
                finished.push((reply, *version));
            }
            rest = later;
        }
        self.trace.finish(&self.session, started_at, self.batch_state.slowest.take());
        self.memory.shrink_to_fit();
        Ok(encode(finished, is_split || self.batch_state.has_written))
    }

    /// Runs the batch's steps up to its first barrier, as far as their replies fit in the memory limit together.
    /// Returns the commands, a reply for each step, and the steps that have not run.
    async fn run_concurrently(&mut self) -> (Vec<RunningCommand>, Vec<Reply>, DeferredSteps) {
        let (mut commands, mut steps) = (Vec::with_capacity(self.batch.len()), Vec::new());
        let (mut reads, mut barrier_at) = (0, None);
        for (mut plan, version) in std::mem::take(&mut self.batch) {
            let start = steps.len();
            reads += plan.reads();
            match &mut plan {
                Plan::Steps(own, _) => steps.append(own),
                Plan::Barrier(_) => barrier_at = barrier_at.or(Some(start)),
                Plan::Done(_) | Plan::PubSub(_) => {}
            }
            self.trace.started(commands.len(), &plan, start..steps.len());
            commands.push((plan, version, start..steps.len()));
        }
        let (count, request_bytes, max_bytes) = (steps.len(), self.memory.bytes(), self.max_unit_bytes());
        let later = steps.split_off(barrier_at.unwrap_or(count));
        let Self { session, recent_writes, memory, batch_state, .. } = self;
        let mut executor = Executor::new(session, recent_writes, memory, max_bytes, batch_state);
        let (mut replies, mut deferred) = executor.run_steps(steps, true).await;
        if let Some(average) = (self.memory.bytes() - request_bytes).checked_div(reads) {
            self.bytes_per_read = if deferred.is_empty() { average } else { BATCH_REPLY_BYTES };
        }
        deferred.extend((replies.len()..).zip(later));
        replies.resize(count, Reply::Null);
        (commands, replies, deferred)
    }

    /// Runs the deferred steps and the barriers of one unit. Only its own memory counts toward the limit.
    async fn run_alone(
        &mut self,
        stream: &mut Box<dyn Stream>,
        unit: &mut [RunningCommand],
        replies: &mut [Reply],
        deferred: &mut DeferredSteps,
    ) {
        let own = unit.iter().flat_map(|(.., steps)| steps.clone());
        let own_bytes: usize = own.map(|position| STEP_BYTES + replies[position].size()).sum();
        let max_bytes = self.memory.bytes() + self.max_unit_bytes().saturating_sub(own_bytes);
        let Self { session, recent_writes, memory, batch_state, input, .. } = self;
        let mut executor = Executor::new(session, recent_writes, memory, max_bytes, batch_state);
        let count = unit.len();
        for (at, (plan, _, own)) in unit.iter_mut().enumerate() {
            if plan.is_barrier() || at + 1 == count {
                let due = deferred.partition_point(|(position, _)| *position < own.end);
                let (positions, steps): (Vec<_>, Vec<_>) = deferred.drain(..due).unzip();
                let done = executor.run(steps).await;
                positions.into_iter().zip(done).for_each(|(position, reply)| replies[position] = reply);
            }
            *plan = match std::mem::replace(plan, Reply::Null.into()) {
                Plan::Barrier(barrier) => {
                    let outcome = executor.run_barrier(*barrier, client_gone(stream, input)).await;
                    Plan::Done(outcome.unwrap_or_else(|failed| failed))
                }
                other => other,
            };
        }
    }

    /// Writes the encoded replies to the client, and keeps buffering input while the write is blocked.
    async fn send(&mut self, stream: &mut Box<dyn Stream>, mut out: &[u8]) -> io::Result<()> {
        let ((mut reader, mut writer), mut may_read) =
            (tokio::io::split(stream), !self.session.is_unauthenticated());
        let activity = Arc::clone(self.connection_permit.activity());
        let progress = Notify::new();
        self.memory.set_has_written(self.batch_state.has_written);
        let sent = async {
            while !out.is_empty() {
                activity.record_io(tokio::time::timeout(WRITE_TIMEOUT, writer.write_buf(&mut out)).await??);
                progress.notify_one();
            }
            tokio::time::timeout(WRITE_TIMEOUT, writer.flush()).await?
        };
        tokio::pin!(sent);
        let mut may_grow = true;
        let result: io::Result<()> = loop {
            self.memory.begin_transfer();
            if self.has_dropped_input {
                self.input.clear();
            }
            let is_full = self.input.len() == self.input.capacity();
            tokio::select! {
                biased;
                sent = &mut sent => break sent,
                // A killed connection closes after its replies.
                () = self.connection_permit.evicted() => if !self.session.is_killed() {
                    return Err(io::ErrorKind::ConnectionAborted.into());
                },
                () = async {}, if may_read && is_full && may_grow => may_grow = self.grow_input(),
                // The client can receive an error only after it has sent the rest of its pipeline.
                () = stalled(&progress), if may_read && is_full => {
                    (self.has_dropped_input, may_grow) = (self.next_input_bytes().is_none(), true);
                }
                read = reader.read_buf(&mut self.input), if may_read && !is_full => {
                    let read = read?;
                    activity.record_io(read);
                    may_read = read > 0;
                }
            }
        };
        self.memory.end_transfer();
        self.memory.set_has_written(false);
        if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
            self.session
                .server
                .handle
                .shared
                .rejections
                .record(Rejection::SlowClient, &self.session.peer.ip());
        }
        result
    }

    /// Returns the size to which the full input buffer grows, or `None` if it is close to its limit.
    fn next_input_bytes(&self) -> Option<usize> {
        let max_bytes = self.max_unit_bytes() / 2;
        let size = (2 * self.input.len() + READ_CHUNK_BYTES).min(max_bytes);
        // Growing copies the buffer, which a small gain does not justify.
        (size > self.input.len() / 4 * 5).then_some(size)
    }

    /// Grows the input buffer of the Redis connection. Returns `false` if it is close to its limit, or if there
    /// is no memory.
    fn grow_input(&mut self) -> bool {
        let Some(size) = self.next_input_bytes() else { return false };
        let fits = self.memory.try_grow(size.saturating_sub(self.input_bytes));
        if fits {
            let unread = std::mem::replace(&mut self.input, BytesMut::with_capacity(size));
            self.input.extend_from_slice(&unread);
            self.input_bytes = size;
        }
        fits
    }
}

/// Encodes replies. If `may_have_written` is set, their errors do not allow the client to retry.
fn encode(replies: Vec<(Reply, Version)>, may_have_written: bool) -> Vec<u8> {
    let mut out = Vec::with_capacity(replies.iter().map(|(reply, _)| reply.size()).sum());
    for (mut reply, version) in replies {
        if may_have_written {
            forbid_retry(&mut reply);
        }
        reply.encode(version, &mut out);
    }
    out
}

/// Completes once `progress` has not been notified for `PIPELINE_STALL_TIMEOUT`.
async fn stalled(progress: &Notify) {
    while tokio::time::timeout(PIPELINE_STALL_TIMEOUT, progress.notified()).await.is_ok() {}
}

/// Completes shortly after the client has closed the connection. Buffers further requests in the spare capacity
/// of `input`, and never completes once that is used up.
async fn client_gone(stream: &mut Box<dyn Stream>, input: &mut BytesMut) {
    while input.len() < input.capacity() {
        if !matches!(stream.read_buf(input).await, Ok(1..)) {
            return tokio::time::sleep(HALF_CLOSE_GRACE).await;
        }
    }
    std::future::pending::<()>().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn write_progress_postpones_stall() {
        let progress = Notify::new();
        let mut stall = std::pin::pin!(stalled(&progress));
        for _ in 0..5 {
            assert!(tokio::time::timeout(PIPELINE_STALL_TIMEOUT / 2, &mut stall).await.is_err());
            progress.notify_one();
        }
        assert!(tokio::time::timeout(2 * PIPELINE_STALL_TIMEOUT, stall).await.is_ok());
    }
}
