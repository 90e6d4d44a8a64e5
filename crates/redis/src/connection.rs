//! Serves one Redis client connection: parses all received requests, runs them as a batch, and sends the
//! replies in one write.
//!
//! Some clients send a whole pipeline before they read. If the node stopped reading while its replies are
//! blocked, both sides would deadlock. The node therefore keeps reading, and buffers the requests without
//! running them, because requests are small while replies can be of any size.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use gramme_admission::Permit;
use gramme_resp::{Limits, Parser, Reply, Request, Version};
use gramme_runtime::access::AUTH_FAILURE_DELAY;
use gramme_runtime::driver::ClientId;
use gramme_runtime::interfaces::connections::ConnectionPermit;
use gramme_runtime::interfaces::sockets::{Stream, WRITE_TIMEOUT};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use crate::error::{Outcome, coded, error, forbid_retry, out_of_memory};
use crate::executor::{Executor, RecentWrites};
use crate::plan::Plan;
use crate::session::{Multi, Session};
use crate::table::CommandSpec;

/// The size of one socket read, in bytes.
const READ_CHUNK_BYTES: usize = 16 << 10;
/// The memory that each connection may use without a permit from the node's memory pool, in bytes.
const UNTRACKED_BYTES: usize = 3 * READ_CHUNK_BYTES;
/// The number of bytes by which a whole Redis request may exceed the maximum value size.
const REQUEST_OVERHEAD_BYTES: usize = 8 << 20;
/// The maximum number of pipelined Redis requests in one batch, and the maximum number of reads among them,
/// whose replies may be large.
const BATCH_LIMITS: (usize, usize) = (128, 32);
/// The time that a listing continues after the end of the client's input. Tools such as `nc` close their side
/// of the connection and still expect the reply.
const HALF_CLOSE_GRACE: Duration = Duration::from_secs(1);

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
    memory_permit: Option<Permit<ClientId>>,
    recent_writes: RecentWrites,
    /// Whether the connection had input left after the previous batch of Redis commands was parsed.
    had_more: bool,
}

impl Connection {
    pub(crate) fn new(session: Session, connection_permit: ConnectionPermit) -> Self {
        let (input, parser, batch, recent_writes) = Default::default();
        Self {
            session,
            connection_permit,
            input,
            parser,
            batch,
            batch_bytes: 0,
            input_bytes: 0,
            memory_permit: None,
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
                if !self.reserve_memory(0) {
                    self.parser.discard();
                }
                tokio::select! {
                    biased;
                    _ = stop.changed() => break,
                    () = self.connection_permit.evicted() => break,
                    read = stream.read_buf(&mut self.input) => if read? == 0 { break },
                }
                self.connection_permit.mark_used();
            }
            self.parse_requests();
            let (out, _permits) = self.run_batch(&mut stream).await;
            if std::mem::take(&mut self.session.has_auth_failure) {
                tokio::select! {
                    () = tokio::time::sleep(AUTH_FAILURE_DELAY) => {}
                    () = self.connection_permit.evicted() => self.session.is_closing = true,
                }
            }
            self.send(&mut stream, &out).await?;
            self.batch_bytes = 0;
        }
        tokio::time::timeout(AUTH_FAILURE_DELAY, stream.shutdown()).await?
    }

    /// Parses buffered Redis requests into execution plans until the connection's batch is full or the input
    /// is exhausted.
    fn parse_requests(&mut self) {
        let (max_argument_bytes, mut reads) = (self.session.server.handle.shared.max_value_bytes, 0);
        while self.batch.len() < BATCH_LIMITS.0
            && reads < BATCH_LIMITS.1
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
                Ok(Some(Request::ArgumentTooLarge)) => {
                    Err(error(format_args!("a value must have at most {max_argument_bytes} bytes")))
                }
                Ok(Some(Request::TooLarge)) => {
                    Err(error(format_args!("a command must have at most {} bytes", limits.max_request_bytes)))
                }
                Ok(Some(Request::Discarded)) => Err(out_of_memory()),
                Err(malformed) => {
                    self.session.is_closing = true;
                    Err(error(format_args!("Protocol error: {malformed}")))
                }
            };
            if let Err(error_reply) = result {
                self.session
                    .state
                    .multi
                    .iter_mut()
                    .for_each(|multi| *multi = Multi { has_failed: true, ..Multi::default() });
                self.batch.truncate(before.0);
                self.batch_bytes = before.1;
                self.batch.push((error_reply.into(), self.session.state.version));
            }
            reads += self.batch[before.0..].iter().map(|(plan, _)| plan.reads()).sum::<usize>();
        }
        self.session.server.commands.fetch_add(self.batch.len() as u64, Ordering::Relaxed);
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
                self.reserve_memory(0).then_some(()).ok_or_else(out_of_memory)?;
                self.push_plan(Reply::SimpleString("QUEUED").into(), 0)
            }
        }
    }

    /// Adds a Redis command's execution plan to the connection's batch, and returns an error if there is no
    /// memory for it and its `arguments` bytes.
    fn push_plan(&mut self, plan: Plan, arguments: usize) -> Outcome<()> {
        self.batch_bytes += plan.memory() + arguments;
        // Such a command has already modified the session, so it must not fail.
        let is_done = matches!(plan, Plan::Done(Reply::SimpleString(_) | Reply::Map(_)))
            && self.batch.len() < BATCH_LIMITS.0;
        self.batch.push((plan, self.session.state.version));
        if self.reserve_memory(0) || is_done { Ok(()) } else { Err(out_of_memory()) }
    }

    /// Resizes the connection's memory permit to its current usage plus `extra` bytes. Returns `false` if
    /// that exceeds the limit.
    fn reserve_memory(&mut self, extra: usize) -> bool {
        let queued = self.session.state.multi.as_ref().map_or(0, |multi| multi.memory);
        let needed = (self.input_bytes + self.parser.memory() + queued + self.batch_bytes + extra)
            .saturating_sub(UNTRACKED_BYTES) as u64;
        match &mut self.memory_permit {
            _ if needed == 0 => self.memory_permit = None,
            _ if needed > self.session.server.max_permit_bytes => return false,
            Some(memory_permit) => return memory_permit.resize(needed),
            None => {
                self.memory_permit = self
                    .session
                    .server
                    .handle
                    .shared
                    .memory_pool
                    .try_acquire(self.session.client_id(), needed);
            }
        }
        needed == 0 || self.memory_permit.is_some()
    }

    /// Runs the connection's current batch of Redis commands, and returns the encoded replies with their
    /// memory permits.
    async fn run_batch(&mut self, stream: &mut Box<dyn Stream>) -> (Vec<u8>, Vec<Permit<ClientId>>) {
        // A client retries a whole pipeline, and the pipeline's other batches may contain writes.
        let has_more = !self.input.is_empty() || self.parser.memory() > 0;
        let has_written = std::mem::replace(&mut self.had_more, has_more) || has_more;
        let (server, client_id) = (&*self.session.server, self.session.client_id());
        let mut executor = Executor {
            server,
            client_id,
            recent_writes: &mut self.recent_writes,
            permits: Vec::new(),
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
        (out, executor.permits)
    }

    /// Writes the encoded replies to the client, and keeps buffering input while the write is blocked.
    async fn send(&mut self, stream: &mut Box<dyn Stream>, mut out: &[u8]) -> io::Result<()> {
        let ((mut reader, mut writer), mut may_read) =
            (tokio::io::split(stream), !self.session.is_unauthenticated());
        let sent = async {
            while !out.is_empty() {
                tokio::time::timeout(WRITE_TIMEOUT, writer.write_buf(&mut out)).await??;
            }
            tokio::time::timeout(WRITE_TIMEOUT, writer.flush()).await?
        };
        tokio::pin!(sent);
        loop {
            let is_full = self.input.len() == self.input.capacity();
            tokio::select! {
                biased;
                sent = &mut sent => return sent,
                () = self.connection_permit.evicted() => return Err(io::ErrorKind::ConnectionAborted.into()),
                () = async {}, if may_read && is_full => may_read = self.grow_input(),
                read = reader.read_buf(&mut self.input), if may_read && !is_full => may_read = read? > 0,
            }
        }
    }

    /// Grows the input buffer of the Redis connection. Returns `false` if that would exceed the memory limit.
    fn grow_input(&mut self) -> bool {
        let size = 2 * self.input.len() + READ_CHUNK_BYTES;
        let fits = self.reserve_memory(size.saturating_sub(self.input_bytes));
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
