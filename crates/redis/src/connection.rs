//! Serves one Redis client connection: parses all received requests, runs them as a batch, and sends the
//! replies in one write.
//!
//! Some clients send a whole pipeline before they read. If the node stopped reading while its replies are
//! blocked, both sides would deadlock. The node therefore keeps reading, and buffers the requests without
//! running them, because requests are small while replies can be of any size.
//!
//! A batch holds the memory for its replies until the client has read them. The number of reads in a batch
//! therefore follows the size of the previous replies, so that a slow client holds little memory. Each batch
//! takes at least one round trip to other nodes, so it has as many commands as memory allows.
//!
//! A batch consists of [`Unit`]s ([`crate::executor`] defines the terms). If their replies are much larger than expected, the
//! batch pauses. It resumes a few units at a time, after the earlier replies were sent. A unit whose replies still do not fit
//! runs alone.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use futures_util::FutureExt;
use gramme_api::{LockPurpose, Role};
use gramme_connections::registry::{CONNECTION_BYTES, ConnectionPermit, Credential};
use gramme_connections::reservation::Reservation;
use gramme_connections::sockets::{Stream, WRITE_TIMEOUT};
use gramme_connections::{offload, turns};
use gramme_object::limits::MAX_OBJECT_BYTES;
use gramme_object::parse_integer;
use gramme_pubsub::CloseReason;
use gramme_resp::{Limits, Parser, Reply, Request, Version};
use gramme_runtime::access::{AUTH_FAILURE_DELAY, Permission};
use gramme_runtime::metrics::Rejection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, watch};

use crate::diagnostics::{BatchTrace, record_rejected};
use crate::error::{Outcome, error, exceeds_memory_limit, forbid_retry, out_of_memory, too_large};
use crate::executor::{BatchState, Executor, Scope};
use crate::listing::ClientInput;
use crate::memory::{ReplyMemory, RequestMemory, max_unit_bytes};
use crate::plan::{Plan, Step, member_bytes};
use crate::recent_writes::RecentWrites;
use crate::session::{DATABASES, KeyTypes, Multi, Session};
use crate::table::CommandSpec;
use crate::unit::{Batch, BatchSize, SMALL_BATCH_COMMANDS, Unit, Work};
use crate::{clients, pubsub, scripts, sentinel, transaction};

/// The size of one socket read, in bytes.
const READ_CHUNK_BYTES: usize = 16 << 10;
/// The memory that a connection may use for requests and replies without the node's memory pool, in bytes.
const UNTRACKED_BYTES: usize = CONNECTION_BYTES / 4 * 3;
/// The maximum total length of a command's arguments, in bytes. A write must fit in one message to its coordinator.
const MAX_COMMAND_BYTES: usize = MAX_OBJECT_BYTES as usize;
/// The size of the requests at which a batch ends, in bytes.
const BATCH_REQUEST_BYTES: usize = 4 << 20;
/// The intended total size of the replies to a batch's reads, in bytes.
const BATCH_REPLY_BYTES: usize = 1 << 20;
/// The size of the replies to reads at which a batch pauses, in bytes.
const PAUSE_REPLY_BYTES: usize = 4 * BATCH_REPLY_BYTES;
/// The maximum number of reads that a paused batch resumes together. It limits the number that run alone after another pause.
const MAX_RESUMED_READS: usize = 32;
/// The time for which the input buffer may be full and the output blocked before the node assumes that the
/// client does not read until it has sent everything.
const PIPELINE_STALL_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Connection {
    session: Session,
    connection_permit: ConnectionPermit,
    input: BytesMut,
    parser: Parser,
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
}

impl Connection {
    pub(crate) fn new(session: Session, connection_permit: ConnectionPermit) -> Self {
        let (input, parser, recent_writes) = Default::default();
        let activity = Some(Arc::clone(connection_permit.activity()));
        let memory =
            session.server.handle.shared.memory.reservation(session.client_id(), activity, UNTRACKED_BYTES);
        Self {
            session,
            connection_permit,
            input,
            parser,
            batch_state: BatchState::default(),
            trace: BatchTrace::default(),
            input_bytes: 0,
            memory,
            discard_error: None,
            bytes_per_read: BATCH_REPLY_BYTES,
            has_dropped_input: false,
            recent_writes,
            had_more: false,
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
        let mut failovers = self.session.server.failovers.subscribe();
        while !self.session.is_closing && !self.session.is_killed() {
            if self.input.is_empty() {
                self.prepare_input().await;
                self.memory.begin_transfer();
                tokio::select! {
                    biased;
                    _ = stop.changed() => break,
                    () = self.connection_permit.evicted() => break,
                    read = stream.read_buf(&mut self.input) => if read? == 0 { break },
                    () = pubsub::ready(&self.session), if self.session.subscriber.is_some() => {}
                    _ = failovers.changed(), if sentinel::is_listening(&self.session) => {
                        let out = sentinel::switch_master(&self.session);
                        Box::pin(self.send(&mut stream, &out)).await?;
                    }
                }
                if !self.input.is_empty() {
                    self.connection_permit.activity().record_io(self.input.len());
                }
            }
            if self.session.subscriber.is_some()
                && !Box::pin(self.send_messages(&mut stream, &mut stop)).await?
            {
                break;
            }
            let mut batch = self.parse_requests(&mut stream).await;
            if batch.units.is_empty() {
                continue;
            }
            self.memory.end_transfer();
            if let Err(timeout) = self.request_memory(batch.size).reserve().await {
                self.fail_transaction();
                for unit in &mut batch.units {
                    unit.fail(&timeout);
                }
            }
            let out = self.run_batch(&mut stream, batch.units).await?;
            clients::update(&self.session, Some(self.memory.bytes()));
            if std::mem::take(&mut self.session.has_auth_failure) {
                tokio::select! {
                    () = tokio::time::sleep(AUTH_FAILURE_DELAY) => {}
                    () = self.connection_permit.evicted() => self.session.is_closing = true,
                }
            }
            self.send(&mut stream, &out).await?;
            self.batch_state = BatchState::default();
            self.connection_permit.activity().keep_last_credential();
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
        let Some(subscriber) = &self.session.subscriber else { return Ok(true) };
        let inbox = Arc::clone(subscriber.inbox());
        let (mut due, _) = inbox.waiting();
        loop {
            let out = pubsub::encode_messages(&self.session, &mut due);
            tokio::select! {
                biased;
                reason = inbox.closed() => {
                    if reason == CloseReason::Slow {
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
            turns::yield_if_due().await;
        }
        Ok(false)
    }

    /// Parses and plans buffered requests until the batch is full or the input is exhausted.
    async fn parse_requests(&mut self, stream: &mut Box<dyn Stream>) -> Batch {
        // All buffered requests were sent before this point, so none follows the acknowledgment of newer patterns.
        self.session.key_types = KeyTypes::current(&self.session.server);
        let shared = &self.session.server.handle.shared;
        let max_argument_bytes = shared.max_value_bytes;
        let mut batch = Batch::default();
        let mut reads = 0;
        let mut parsed_bytes = 0;
        let max_reads = self.max_reads();
        while reads < max_reads
            && batch.size.bytes < BATCH_REQUEST_BYTES
            && !self.session.is_closing
            && !self.session.has_auth_failure
        {
            // Commands without keys, such as `CLIENT LIST`, run while they are planned.
            turns::yield_if_due().await;
            let limits = Limits {
                max_argument_bytes,
                max_request_bytes: max_unit_bytes(&self.session),
                is_unauthenticated: self.session.is_unauthenticated(),
            };
            let mut rest = &self.input[..];
            let parsed = self.parser.parse(&mut rest, limits);
            let consumed = self.input.len() - rest.len();
            self.input.advance(consumed);
            parsed_bytes += consumed;
            let result = match parsed {
                Ok(None) if self.refill_input(stream, batch.size, parsed_bytes) => continue,
                Ok(None) => break,
                Ok(Some(Request::Command(words))) => self.plan_request(words, batch.size).await,
                Ok(Some(Request::ArgumentTooLarge)) => Err(self.too_large(format_args!(
                    "a value must have at most {max_argument_bytes} bytes (max_value_bytes)"
                ))),
                Ok(Some(Request::TooLarge)) => {
                    Err(exceeds_memory_limit(&self.session.server, &self.session.peer.ip()))
                }
                Ok(Some(Request::Discarded)) => Err(self.discard_error.take().unwrap_or_else(out_of_memory)),
                Err(malformed) => {
                    self.session.is_closing = true;
                    Err(error(format_args!("Protocol error: {malformed}")))
                }
            };
            let spec = result.as_ref().ok().and_then(|unit| unit.spec);
            let unit = self.count_connection().and(result).unwrap_or_else(|error_reply| {
                record_rejected(&self.session, spec);
                self.fail_transaction();
                Unit::rejected(error_reply, self.session.state.version)
            });
            reads += unit.reads();
            // Later commands could not run concurrently with the batch.
            let is_last = unit.ends_batch(self.session.subscriber.is_some());
            let has_steps = unit.step_bytes() > 0;
            batch.push(unit);
            if is_last || !self.may_extend(batch.size, has_steps) {
                break;
            }
        }
        self.memory.set_client(self.session.client_id());
        self.session.server.commands.fetch_add(batch.size.commands as u64, Ordering::Relaxed);
        self.session.server.input_bytes.fetch_add(parsed_bytes as u64, Ordering::Relaxed);
        batch
    }

    /// Reads more requests for a batch without waiting, if the last read filled the input buffer and there is memory.
    /// Returns `true` if it has read any. `parsed_bytes` is the input that the batch has consumed.
    fn refill_input(&mut self, stream: &mut Box<dyn Stream>, batch: BatchSize, parsed_bytes: usize) -> bool {
        // Parsing consumes the buffer's capacity together with its contents.
        let may_read = self.input.capacity() == 0
            && batch.commands > 0
            // A request that is being dropped uses no memory, but must not delay the batch either.
            && batch.bytes + self.parser.memory() + parsed_bytes < BATCH_REQUEST_BYTES
            // A subscriber's waiting messages must precede the replies to later commands.
            && self.session.subscriber.is_none()
            && !self.session.is_unauthenticated()
            && self.request_memory(batch).try_reserve()
            && self.input.try_reclaim(READ_CHUNK_BYTES);
        if !may_read {
            return false;
        }
        // After an error, the connection's next read or write fails too.
        let Some(Ok(read @ 1..)) = stream.read_buf(&mut self.input).now_or_never() else { return false };
        self.connection_permit.activity().record_io(read);
        // The new requests may follow the acknowledgment of newer patterns.
        self.session.key_types = KeyTypes::current(&self.session.server);
        true
    }

    /// Returns the number of reads that are likely to return `BATCH_REPLY_BYTES`.
    fn max_reads(&self) -> usize {
        (BATCH_REPLY_BYTES / self.bytes_per_read.max(1)).max(1)
    }

    /// Returns `true` if a batch may take another command. `has_steps` is whether its last one accesses a key.
    ///
    /// A connection holds a small batch while it waits for memory. A larger one must get its memory at once.
    fn may_extend(&mut self, batch: BatchSize, has_steps: bool) -> bool {
        batch.commands < SMALL_BATCH_COMMANDS || (has_steps && self.request_memory(batch).try_reserve())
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
        let activity = self.connection_permit.activity();
        let session = &mut self.session;
        if activity.is_authenticated() || session.authorize(Permission::Cluster(Role::Read)).is_err() {
            return Ok(());
        }
        if session.state.user.is_none() {
            activity.add_credential(Credential::Anonymous);
        }
        if session.server.handle.shared.connections.authenticate(activity, &session.client_id()) {
            return Ok(());
        }
        session.is_closing = true;
        // Clients recognize this error by its text.
        Err(error("max number of clients reached"))
    }

    /// Authorizes and plans the request that follows `batch`.
    async fn plan_request(&mut self, mut words: Vec<Bytes>, batch: BatchSize) -> Outcome<Unit> {
        // Any web page can make a browser send a request to this port, with commands in its body.
        if [&b"post"[..], b"host:"].iter().any(|word| words[0].eq_ignore_ascii_case(word)) {
            self.session.is_closing = true;
            return Err(error("this port speaks the Redis protocol, not HTTP"));
        }
        if words.iter().map(Bytes::len).sum::<usize>() > MAX_COMMAND_BYTES {
            return Err(self.too_large(format!("a command must have at most {MAX_COMMAND_BYTES} bytes")));
        }
        let mut spec = CommandSpec::lookup_authorized(&mut self.session, &words)
            .and_then(|spec| pubsub::check_mode(&self.session, spec.name(), &words).map(|()| spec))
            .inspect_err(|_| record_rejected(&self.session, CommandSpec::by_name(&words[0])))?;
        self.session.last_command = spec.name();
        let counted =
            (self.session.state.multi.is_none() || matches!(spec.name(), "exec" | "discard")).then_some(spec);
        if spec.uses_scripts() {
            // The client is not the cause of any delay.
            self.memory.end_transfer();
            spec = Box::pin(scripts::commands::resolve(&self.session, spec, &mut words)).await;
        }
        let is_pipelined = batch.commands > 0 || !self.input.is_empty();
        let mut memory = self.request_memory(batch);
        let work = plan_command(&mut memory, spec, words, is_pipelined)
            .await
            .inspect_err(|_| record_rejected(memory.session, counted))?;
        Ok(Unit {
            spec: counted,
            request_bytes: memory.unit.bytes,
            version: self.session.state.version,
            work,
        })
    }

    fn request_memory(&mut self, batch: BatchSize) -> RequestMemory<'_> {
        RequestMemory {
            session: &mut self.session,
            reservation: &mut self.memory,
            input_bytes: self.input_bytes,
            parser_bytes: self.parser.memory(),
            batch,
            unit: BatchSize::default(),
        }
    }

    /// Resets the empty input buffer, and releases the memory of the previous batch. Waits for the memory of the partly
    /// received request, and discards the request if it gets none.
    async fn prepare_input(&mut self) {
        debug_assert!(self.input.is_empty());
        if std::mem::replace(&mut self.input_bytes, READ_CHUNK_BYTES) != READ_CHUNK_BYTES
            || !self.input.try_reclaim(READ_CHUNK_BYTES)
        {
            self.input = BytesMut::with_capacity(READ_CHUNK_BYTES);
        }
        let is_idle = self.parser.memory() == 0 && self.session.state.multi.is_none();
        let memory = self.request_memory(BatchSize::default());
        let reserved = match memory.check() {
            Ok(()) => memory.reserve().await,
            too_large => too_large,
        };
        if let Err(error_reply) = reserved {
            self.parser.discard();
            self.discard_error = Some(error_reply);
        }
        debug_assert!(
            !is_idle || self.memory.bytes() == READ_CHUNK_BYTES,
            "an idle connection holds request memory"
        );
    }

    /// Runs the units of a batch, and returns the encoded replies that it has not sent yet.
    async fn run_batch(&mut self, stream: &mut Box<dyn Stream>, mut units: Vec<Unit>) -> io::Result<Vec<u8>> {
        // A client retries a whole pipeline, and the pipeline's other batches may contain writes.
        let has_more = !self.input.is_empty() || self.parser.memory() > 0;
        let mut is_split = std::mem::replace(&mut self.had_more, has_more) || has_more;
        let started_at = Instant::now();
        let barrier = units.last().and_then(Unit::name_after_batch);
        let is_complete = self.run_concurrently(&mut units).await;
        pubsub::ask_for_receivers(
            &self.session.server,
            &mut self.batch_state,
            units.iter().flat_map(Unit::messages),
        );
        let batch_bytes = self.memory.bytes().saturating_sub(self.input_bytes);
        let mut finished = Vec::with_capacity(units.len());
        // The number of units that have started but not finished, and the memory of the batch with their replies.
        let mut started_units = if is_complete { units.len() } else { 0 };
        let mut started_bytes = batch_bytes;
        let mut units = units.into_iter();
        loop {
            if started_units == 0 && units.as_slice().first().is_some_and(Unit::is_pending) {
                is_split |= Box::pin(self.release_replies(stream, &mut finished, batch_bytes)).await?;
                started_units = units_to_resume(units.as_slice(), self.max_reads().min(MAX_RESUMED_READS));
                Box::pin(self.run_concurrently(&mut units.as_mut_slice()[..started_units])).await;
                started_bytes = self.memory.bytes().saturating_sub(self.input_bytes);
            }
            let Some(mut unit) = units.next() else { break };
            started_units = started_units.saturating_sub(1);
            if unit.is_pending() {
                is_split |= Box::pin(self.release_replies(stream, &mut finished, started_bytes)).await?;
                Box::pin(self.run_alone(stream, &mut unit)).await;
            }
            self.finish_unit(unit, &mut finished).await;
        }
        self.trace.finish(&self.session, started_at, self.batch_state.slowest.take(), barrier);
        self.recent_writes.end_batch();
        self.memory.shrink_to_fit();
        let may_have_written = is_split || self.batch_state.has_written;
        let bytes = largest_collection(&finished);
        Ok(self.session.handle.shared.offload.run(bytes, move || encode(finished, may_have_written)).await)
    }

    /// If the batch holds more than `kept_bytes`, sends the `finished` replies, releases the excess and returns `true`.
    async fn release_replies(
        &mut self,
        stream: &mut Box<dyn Stream>,
        finished: &mut Vec<(Reply, Version)>,
        kept_bytes: usize,
    ) -> io::Result<bool> {
        if self.memory.bytes() <= kept_bytes + self.input_bytes {
            return Ok(false);
        }
        let replies = std::mem::take(finished);
        let bytes = largest_collection(&replies);
        let out = self.session.handle.shared.offload.run(bytes, move || encode(replies, true)).await;
        self.send(stream, &out).await?;
        // Shrinking cannot fail.
        let _ = self.memory.try_resize(kept_bytes + self.input_bytes);
        Ok(true)
    }

    /// Runs the steps of `units` up to the first barrier. Returns `false` if it paused, because the replies are too large.
    async fn run_concurrently(&mut self, units: &mut [Unit]) -> bool {
        let mut groups = Vec::with_capacity(units.len());
        let mut reads = 0;
        let request_bytes = self.memory.bytes();
        let mut has_several_readers = false;
        let count = units.len() - usize::from(units.last().is_some_and(Unit::runs_alone));
        let units = &mut units[..count];
        let purpose = if units.iter().any(Unit::writes_several_keys) {
            LockPurpose::Block
        } else {
            LockPurpose::Ordering
        };
        for unit in &mut *units {
            let own_reads = unit.reads();
            has_several_readers |= reads > 0 && own_reads > 0;
            reads += own_reads;
            unit.lend_steps(&mut groups);
        }
        let Self { session, recent_writes, memory, batch_state, .. } = self;
        let memory = ReplyMemory::for_batch(session, memory);
        let mut executor = Executor::new(session, Scope::Batch, recent_writes, memory, batch_state);
        // A single unit has no replies to send early.
        if has_several_readers {
            executor.max_read_bytes = PAUSE_REPLY_BYTES;
        }
        let is_complete = executor.run_in_order(groups, purpose, true).await;
        if let Some(average) = (self.memory.bytes() - request_bytes).checked_div(reads) {
            self.bytes_per_read = if is_complete { average } else { BATCH_REPLY_BYTES };
        }
        if !is_complete && let Some(first) = units.iter().position(Unit::is_pending) {
            // A read must not see an earlier state than one before it. It can run again unless a write follows.
            let first = units.iter().rposition(Unit::may_write).map_or(first, |last| first.max(last + 1));
            for unit in &mut units[first..] {
                unit.drop_replies();
            }
            if first == 0 {
                // Shrinking cannot fail.
                let _ = self.memory.try_resize(request_bytes);
            }
        }
        is_complete
    }

    /// Runs the pending steps and the barriers of one unit. Only its own memory counts toward the limit.
    async fn run_alone(&mut self, stream: &mut Box<dyn Stream>, unit: &mut Unit) {
        let Self { session, recent_writes, memory, batch_state, input, .. } = self;
        let memory = ReplyMemory::for_unit(session, memory, unit.step_bytes());
        let mut executor = Executor::new(session, Scope::Unit, recent_writes, memory, batch_state);
        unit.run(&mut executor, &mut ClientInput { stream, input }).await;
    }

    /// Appends the reply of a unit whose steps and barriers have run to `finished`.
    async fn finish_unit(&mut self, unit: Unit, finished: &mut Vec<(Reply, Version)>) {
        let Unit { spec, version, work, .. } = unit;
        match work {
            Work::Command(plan) => finished.push((self.finish_command(spec, plan).await, version)),
            Work::Transaction(transaction) => {
                let (state, calls) = match transaction.into_calls() {
                    Ok(ran) => ran,
                    Err(reply) => {
                        return finished.push((self.finish_command(spec, reply.into()).await, version));
                    }
                };
                if let Some(state) = state {
                    self.session.state = state;
                }
                let header = Reply::ArrayHeader(calls.len());
                self.trace.replied(&self.session, spec, &header);
                finished.push((header, version));
                for call in calls {
                    finished.push((self.finish_command(call.spec, call.plan).await, version));
                }
            }
            Work::Watched(plan, effects) => {
                let reply = self.finish_command(spec, plan).await;
                for spec in &effects.specs {
                    self.trace.succeeded(spec);
                }
                // `EXEC` replies with an array only if the block has run.
                if let Reply::Array(_) = reply {
                    self.session.state = effects.state;
                }
                finished.push((reply, version));
            }
        }
    }

    /// Returns the reply of a command, and records it. A publish/subscribe command runs only now, and a
    /// script's messages are sent.
    async fn finish_command(&mut self, spec: Option<&'static CommandSpec>, plan: Plan) -> Reply {
        debug_assert!(!plan.is_barrier(), "a barrier is replaced by its reply when it runs");
        let reply = match plan {
            Plan::Done(reply) => reply,
            Plan::Steps(mut steps, fold) => {
                for step in steps.iter_mut().filter(|step| !step.messages.is_empty()) {
                    let messages = std::mem::take(&mut step.messages);
                    Box::pin(scripts::messages::publish(
                        &self.session.server,
                        &mut self.batch_state,
                        messages,
                    ))
                    .await;
                }
                let replies: Vec<Reply> = steps.into_iter().map(Step::into_reply).collect();
                match offload::is_large(fold.collection_bytes(&replies)) {
                    true => {
                        Box::pin(self.session.handle.shared.offload.spawn(move || fold.apply(replies))).await
                    }
                    false => fold.apply(replies),
                }
            }
            Plan::PubSub(command) => {
                Box::pin(command.run(&mut self.session, &mut self.batch_state, &mut self.memory)).await
            }
            Plan::Barrier(_) => Reply::Null,
        };
        self.trace.replied(&self.session, spec, &reply);
        reply
    }

    /// Writes the encoded replies to the client, and keeps buffering input while the write is blocked.
    async fn send(&mut self, stream: &mut Box<dyn Stream>, mut out: &[u8]) -> io::Result<()> {
        self.session.server.output_bytes.fetch_add(out.len() as u64, Ordering::Relaxed);
        // Replies almost always fit in the socket's buffer, and then need no timeouts.
        if let Some(written) = stream.write(out).now_or_never().transpose()? {
            self.connection_permit.activity().record_io(written);
            out.advance(written);
            if out.is_empty() && stream.flush().now_or_never().transpose()?.is_some() {
                return Ok(());
            }
        }
        let (mut reader, mut writer) = tokio::io::split(stream);
        let mut may_read = !self.session.is_unauthenticated();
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
                    self.has_dropped_input = self.next_input_bytes().is_none();
                    may_grow = true;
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
        let max_bytes = max_unit_bytes(&self.session) / 2;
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

/// Returns the number of leading units that together have `max_reads` pending reads, or of all if they have fewer.
fn units_to_resume(units: &[Unit], max_reads: usize) -> usize {
    let mut reads = 0;
    let last = units.iter().position(|unit| {
        reads += unit.reads();
        reads >= max_reads
    });
    last.map_or(units.len(), |last| last + 1)
}

/// Returns `true` if planning a command has an effect that a failed `EXEC` could not undo.
fn acts_when_planned(name: &str, words: &[Bytes]) -> bool {
    let has_subcommand =
        |expected: &[u8]| words.get(1).is_some_and(|word| word.eq_ignore_ascii_case(expected));
    match name {
        "auth" | "hello" => true,
        "client" => has_subcommand(b"kill"),
        "slowlog" => has_subcommand(b"reset"),
        _ => false,
    }
}

/// Plans a command, or queues it inside a `MULTI` block.
async fn plan_command(
    memory: &mut RequestMemory<'_>,
    spec: &CommandSpec,
    words: Vec<Bytes>,
    is_pipelined: bool,
) -> Outcome<Work> {
    let bytes =
        words.iter().map(|word| word.len() + 2 * size_of::<Bytes>()).sum::<usize>() + size_of::<[Bytes; 4]>();
    let (plan, arguments) = match (spec.name(), &mut memory.session.state.multi) {
        ("exec", Some(_)) => return Box::pin(transaction::plan_exec(memory)).await,
        (name, Some(_)) if acts_when_planned(name, &words) || pubsub::changes_subscriptions(name) => {
            return Err(error("Command not allowed inside a transaction"));
        }
        (_, None) if spec.uses_scripts() => {
            memory.session.start_planning();
            let plan = spec.plan(memory.session, words);
            (Box::pin(scripts::locate(memory, plan, false)).await?, bytes)
        }
        ("multi" | "discard" | "watch" | "quit" | "reset", _) | (_, None) => {
            let plan = spec.plan(memory.session, words);
            (if is_pipelined { plan.among_others() } else { plan }, bytes)
        }
        (_, Some(multi)) => {
            if spec.name() == "select" {
                let number = parse_integer(&words[1]).and_then(|number| usize::try_from(number).ok());
                multi.database = number.filter(|number| *number < DATABASES.len()).or(multi.database);
            }
            multi.commands.push(words);
            multi.memory += bytes;
            (Reply::SimpleString("QUEUED").into(), 0)
        }
    };
    memory.admit(&plan, arguments)?;
    Ok(Work::Command(plan))
}

/// Returns the size of the largest collection in `replies`, in bytes. Many small ones must not wait behind large work.
fn largest_collection(replies: &[(Reply, Version)]) -> usize {
    replies.iter().map(|(reply, _)| member_bytes(reply)).max().unwrap_or(0)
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
