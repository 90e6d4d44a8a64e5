//! Serves one Redis client connection: parses all received requests, runs them as a batch, and sends the
//! replies in one write.
//!
//! Some clients send a whole pipeline before they read. If the node stopped reading while its replies are
//! blocked, both sides would deadlock. The node therefore keeps reading, and buffers the requests without
//! running them, because requests are small while replies can be of any size.
//!
//! A batch holds the memory for its replies until the client has read them. The number of reads in a batch
//! therefore follows the size of the previous replies, so that a slow client holds little memory.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use gramme_api::Role;
use gramme_resp::{Limits, Parser, Reply, Request, Version};
use gramme_runtime::access::{AUTH_FAILURE_DELAY, Permission};
use gramme_runtime::interfaces::connections::{CONNECTION_BYTES, ConnectionPermit};
use gramme_runtime::interfaces::reservation::Reservation;
use gramme_runtime::interfaces::sockets::{Stream, WRITE_TIMEOUT};
use gramme_runtime::metrics::Rejection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use crate::error::{
    Outcome, check_memory_limit, coded, error, exceeds_memory_limit, forbid_retry, out_of_memory, too_large,
    try_again,
};
use crate::executor::{Executor, RecentWrites};
use crate::plan::Plan;
use crate::session::{Multi, Session};
use crate::table::CommandSpec;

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
    /// The server never chooses to close the connection between a write and its reply, because clients would
    /// retry the write.
    pub(crate) async fn serve(
        mut self,
        mut stream: Box<dyn Stream>,
        mut stop: watch::Receiver<()>,
    ) -> io::Result<()> {
        while !self.session.is_closing {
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
                }
                self.connection_permit.activity().record_io(self.input.len());
            }
            self.parse_requests();
            if self.batch.is_empty() {
                continue;
            }
            self.memory.end_transfer();
            let reads: usize = self.batch.iter().map(|(plan, _)| plan.reads()).sum();
            self.reserve_for_batch(reads).await;
            let request_bytes = self.memory.bytes();
            let out = self.run_batch(&mut stream).await;
            self.memory.shrink_to_fit();
            if let Some(average) = (self.memory.bytes() - request_bytes).checked_div(reads) {
                self.bytes_per_read = average;
            }
            if std::mem::take(&mut self.session.has_auth_failure) {
                tokio::select! {
                    () = tokio::time::sleep(AUTH_FAILURE_DELAY) => {}
                    () = self.connection_permit.evicted() => self.session.is_closing = true,
                }
            }
            self.send(&mut stream, &out).await?;
            self.batch_bytes = 0;
            if self.has_dropped_input {
                let mut out = Vec::new();
                exceeds_memory_limit(&self.session.server, &self.session.peer.ip())
                    .encode(self.session.state.version, &mut out);
                self.send(&mut stream, &out).await?;
                break;
            }
        }
        tokio::time::timeout(AUTH_FAILURE_DELAY, stream.shutdown()).await?
    }

    /// Parses buffered Redis requests into execution plans until the connection's batch is full or the input
    /// is exhausted.
    fn parse_requests(&mut self) {
        let shared = &self.session.server.handle.shared;
        let (max_argument_bytes, mut reads) = (shared.max_value_bytes, 0);
        // The replies must fit even if all values have the maximum size.
        let max_reads = (shared.memory.max_request_bytes() / 2 / max_argument_bytes)
            .min(BATCH_REPLY_BYTES / self.bytes_per_read.max(1))
            .clamp(1, BATCH_LIMITS.1);
        while self.batch.len() < BATCH_LIMITS.0
            && reads < max_reads
            && self.batch_bytes < BATCH_REQUEST_BYTES
            && !self.session.is_closing
            && !self.session.has_auth_failure
        {
            let limits = Limits {
                max_argument_bytes,
                max_request_bytes: max_argument_bytes + REQUEST_OVERHEAD_BYTES,
                is_unauthenticated: self.session.is_unauthenticated(),
            };
            let (mut rest, before) = (&self.input[..], (self.batch.len(), self.batch_bytes));
            let parsed = self.parser.parse(&mut rest, limits);
            self.input.advance(self.input.len() - rest.len());
            let result = match parsed {
                Ok(None) => break,
                Ok(Some(Request::Command(words))) => self.plan_command(words),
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
                self.batch.truncate(before.0);
                self.batch_bytes = before.1;
                self.batch.push((error_reply.into(), self.session.state.version));
            }
            reads += self.batch[before.0..].iter().map(|(plan, _)| plan.reads()).sum::<usize>();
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
    fn plan_command(&mut self, words: Vec<Bytes>) -> Outcome<()> {
        // Any web page can make a browser send a request to this port, with commands in its body.
        if [&b"post"[..], b"host:"].iter().any(|word| words[0].eq_ignore_ascii_case(word)) {
            self.session.is_closing = true;
            return Err(error("this port speaks the Redis protocol, not HTTP"));
        }
        let spec = CommandSpec::lookup_authorized(&mut self.session, &words)?;
        let memory = words.iter().map(|word| word.len() + 2 * size_of::<Bytes>()).sum::<usize>()
            + size_of::<[Bytes; 4]>();
        match (spec.name(), &mut self.session.state.multi) {
            ("exec", multi @ Some(_)) => {
                let aborted = || coded("EXECABORT", "Transaction discarded because of previous errors.");
                let Multi { commands, memory, .. } =
                    multi.take().filter(|multi| !multi.has_failed).ok_or_else(aborted)?;
                self.push_plan(Reply::ArrayHeader(commands.len()).into(), memory)?;
                let (multi, database) = (Some(self.batch.len()), self.session.state.database);
                commands
                    .into_iter()
                    .try_for_each(|words| {
                        // An earlier command in the transaction may have selected another database.
                        let spec = CommandSpec::lookup_authorized(&mut self.session, &words);
                        let mut plan =
                            spec.map_or_else(Plan::Done, |spec| spec.plan(&mut self.session, words));
                        if let Plan::Steps(steps, _) = &mut plan {
                            steps.iter_mut().for_each(|step| step.multi = multi);
                        }
                        self.push_plan(plan, 0)
                    })
                    .inspect_err(|_| self.session.state.database = database)
            }
            ("auth" | "hello" | "subscribe" | "unsubscribe", Some(_)) => {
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

    /// Returns the memory that the connection uses for requests, or an error if that exceeds its limit.
    fn check_memory(&self) -> Outcome<usize> {
        let bytes = self.request_bytes();
        check_memory_limit(&self.session.server, &self.session.peer.ip(), bytes).map(|()| bytes)
    }

    /// Waits for the memory of the partly received request, and releases that of the previous batch.
    async fn reserve_for_input(&mut self) -> Outcome<()> {
        let bytes = self.check_memory()?;
        self.memory.resize(bytes).await.map_err(try_again)
    }

    /// Waits for the memory of the batch and of the expected replies to its `reads`. If the wait times out, the
    /// commands that have not run yet fail.
    ///
    /// Batches that got memory for only some of their replies would block each other.
    async fn reserve_for_batch(&mut self, reads: usize) {
        let bytes = self.request_bytes();
        let mut reserved = self.memory.resize(bytes).await;
        if reserved.is_ok() && reads > 1 {
            reserved = self.memory.prepare(BATCH_REPLY_BYTES.min(reads * self.bytes_per_read)).await;
        }
        if let Err(timeout) = reserved {
            self.fail_transaction();
            for (plan, _) in &mut self.batch {
                if !matches!(plan, Plan::Done(_)) {
                    *plan = try_again(timeout).into();
                }
            }
        }
    }

    /// Runs the connection's current batch of Redis commands, and returns the encoded replies.
    async fn run_batch(&mut self, stream: &mut Box<dyn Stream>) -> Vec<u8> {
        // A client retries a whole pipeline, and the pipeline's other batches may contain writes.
        let has_more = !self.input.is_empty() || self.parser.memory() > 0;
        let has_written = std::mem::replace(&mut self.had_more, has_more) || has_more;
        let (server, client_id) = (&*self.session.server, self.session.client_id());
        let mut executor = Executor {
            server,
            client_id,
            recent_writes: &mut self.recent_writes,
            memory: Mutex::new(&mut self.memory),
            memory_error: None,
            has_written,
        };
        let mut replies = Vec::with_capacity(self.batch.len());
        let mut batch = std::mem::take(&mut self.batch);
        for part in batch.split_inclusive_mut(|(plan, _)| matches!(plan, Plan::Barrier(_))) {
            let (mut steps, mut counts) = (Vec::new(), Vec::new());
            for (plan, _) in &mut *part {
                let own = if let Plan::Steps(own, _) = plan { std::mem::take(own) } else { Vec::new() };
                counts.push(own.len());
                steps.extend(own);
            }
            let mut done = executor.run(steps).await.into_iter();
            for ((plan, version), count) in part.iter_mut().zip(counts) {
                let reply = match std::mem::replace(plan, Reply::Null.into()) {
                    Plan::Done(reply) => reply,
                    Plan::Steps(_, fold) => fold.apply(done.by_ref().take(count).collect()),
                    Plan::Barrier(barrier) => {
                        let gone = client_gone(stream, &mut self.input);
                        Box::pin(executor.run_barrier(*barrier, gone)).await.unwrap_or_else(|failed| failed)
                    }
                };
                replies.push((reply, *version));
            }
        }
        let mut out = Vec::with_capacity(replies.iter().map(|(reply, _)| reply.size()).sum());
        for (mut reply, version) in replies {
            if executor.has_written {
                forbid_retry(&mut reply);
            }
            reply.encode(version, &mut out);
        }
        out
    }

    /// Writes the encoded replies to the client, and keeps buffering input while the write is blocked.
    async fn send(&mut self, stream: &mut Box<dyn Stream>, mut out: &[u8]) -> io::Result<()> {
        let ((mut reader, mut writer), mut may_read) =
            (tokio::io::split(stream), !self.session.is_unauthenticated());
        let activity = Arc::clone(self.connection_permit.activity());
        let sent = async {
            while !out.is_empty() {
                activity.record_io(tokio::time::timeout(WRITE_TIMEOUT, writer.write_buf(&mut out)).await??);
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
                () = self.connection_permit.evicted() => return Err(io::ErrorKind::ConnectionAborted.into()),
                () = async {}, if may_read && is_full && may_grow => may_grow = self.grow_input(),
                // The client can receive an error only after it has sent the rest of its pipeline.
                () = async { tokio::time::sleep(PIPELINE_STALL_TIMEOUT).await }, if may_read && is_full => {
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
        // The other half is needed to run the commands in the buffer.
        let max_bytes = self.session.server.handle.shared.memory.max_request_bytes() / 2;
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
