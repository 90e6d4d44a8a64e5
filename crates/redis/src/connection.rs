//! One client's connection: takes all requests that have arrived, runs them, and sends their replies with one write.
//!
//! Some clients send a whole pipeline before they read. If the node stopped reading while its replies wait, both would wait for
//! ever. So it reads on, and keeps the bytes without running them: requests are small, while their replies may be of any size.

use std::io;
use std::sync::atomic::Ordering;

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

/// Bytes that are read at once.
const READ_CHUNK_BYTES: usize = 16 << 10;
/// Memory that each connection has without taking it from the room, in bytes.
const UNTRACKED_BYTES: usize = 3 * READ_CHUNK_BYTES;
/// The bytes of a request beside its largest value.
const REQUEST_OVERHEAD_BYTES: usize = 8 << 20;
/// The most requests in a batch, and the most of them whose replies may be large.
const BATCH_LIMITS: (usize, usize) = (128, 32);

pub(crate) struct Connection {
    session: Session,
    connection_permit: ConnectionPermit,
    input: BytesMut,
    parser: Parser,
    /// The plans of the present batch, each with the protocol of its reply.
    batch: Vec<(Plan, Version)>,
    /// The memory of the batch and that of `input`, in bytes.
    batch_bytes: usize,
    input_bytes: usize,
    memory_permit: Option<Permit<ClientId>>,
    recent_writes: RecentWrites,
    /// Whether more had arrived than the last batch took.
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

    /// The life of a connection. It never ends between a write and its reply by itself: clients would repeat the write.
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
            let (out, _permits) = self.run_batch().await;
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

    /// Plans the requests that have arrived, as many as make a batch.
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
                    Err(error(format_args!("a value has at most {max_argument_bytes} bytes")))
                }
                Ok(Some(Request::TooLarge)) => {
                    Err(error(format_args!("a command has at most {} bytes", limits.max_request_bytes)))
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

    /// Plans a command, or queues it after `MULTI`.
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
                        // An earlier one may have selected another database.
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

    /// Adds a plan to the batch, if there is memory for it and for its arguments.
    fn push_plan(&mut self, plan: Plan, arguments: usize) -> Outcome<()> {
        self.batch_bytes += plan.memory() + arguments;
        // Such a command has had its effect on the session.
        let is_done = matches!(plan, Plan::Done(Reply::SimpleString(_) | Reply::Map(_)))
            && self.batch.len() < BATCH_LIMITS.0;
        self.batch.push((plan, self.session.state.version));
        if self.reserve_memory(0) || is_done { Ok(()) } else { Err(out_of_memory()) }
    }

    /// Takes as much of the node's room as the connection needs now, and `more` bytes. Returns whether it may have that.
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

    /// Runs the batch. Returns the bytes of its replies, and the memory that was taken for them.
    async fn run_batch(&mut self) -> (Vec<u8>, Vec<Permit<ClientId>>) {
        // A client repeats a whole pipeline, whose other batches may write.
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
                        Box::pin(executor.run_barrier(*barrier)).await.unwrap_or_else(|failed| failed)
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

    /// Sends replies, and reads on while the client does not take them.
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

    /// Returns whether there was memory for it.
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
