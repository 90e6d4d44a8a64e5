//! One client's connection: takes all requests that have arrived, runs them, and sends their replies with one write.
//!
//! Some clients send a whole pipeline before they read. If the node stopped reading while its replies wait, both would wait for
//! ever. So it reads on, and keeps the bytes without running them: requests are small, while their replies may be of any size.

use std::io;
use std::sync::atomic::Ordering;

use bytes::{Buf, Bytes, BytesMut};
use gramme_admission::Share;
use gramme_resp::{Limits, Parser, Reply, Request, Version};
use gramme_runtime::access::PENALTY;
use gramme_runtime::driver::Holder;
use gramme_runtime::interfaces::connections::Place;
use gramme_runtime::interfaces::sockets::{READS_WITHIN, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use crate::error::{Outcome, coded, error, forbid_retry, no_room};
use crate::executor::{Executor, Written};
use crate::plan::Plan;
use crate::session::{Multi, Session};
use crate::table::Row;

/// Bytes that are read at once.
const READ: usize = 16 << 10;
/// Memory that each connection has without taking it from the room, in bytes.
const OWN: usize = 3 * READ;
/// The bytes of a request beside its largest value.
const REQUEST: usize = 8 << 20;
/// The most requests in a batch, and the most of them whose replies may be large.
const BATCH: (usize, usize) = (128, 32);

pub(crate) struct Connection {
    session: Session,
    place: Place,
    input: BytesMut,
    parser: Parser,
    /// The plans of the present batch, each with the protocol of its reply.
    batch: Vec<(Plan, Version)>,
    /// The memory of the batch and that of `input`, in bytes.
    planned: usize,
    buffered: usize,
    share: Option<Share<Holder>>,
    written: Written,
    /// Whether more had arrived than the last batch took.
    had_more: bool,
}

impl Connection {
    pub(crate) fn new(session: Session, place: Place) -> Self {
        let (input, parser, batch, written) = Default::default();
        Self {
            session,
            place,
            input,
            parser,
            batch,
            planned: 0,
            buffered: 0,
            share: None,
            written,
            had_more: false,
        }
    }

    /// The life of a connection. It never ends between a write and its reply by itself: clients would repeat the write.
    pub(crate) async fn converse(
        mut self,
        mut stream: Box<dyn Stream>,
        mut stop: watch::Receiver<()>,
    ) -> io::Result<()> {
        while !self.session.is_ending {
            if self.input.is_empty() {
                if std::mem::replace(&mut self.buffered, READ) != READ || !self.input.try_reclaim(READ) {
                    self.input = BytesMut::with_capacity(READ);
                }
                if !self.has_room(0) {
                    self.parser.discard();
                }
                tokio::select! {
                    biased;
                    _ = stop.changed() => break,
                    () = self.place.ended() => break,
                    read = stream.read_buf(&mut self.input) => if read? == 0 { break },
                }
                self.place.note_use();
            }
            self.take_requests();
            let (out, _shares) = self.run_batch().await;
            if std::mem::take(&mut self.session.was_refused) {
                tokio::select! {
                    () = tokio::time::sleep(PENALTY) => {}
                    () = self.place.ended() => self.session.is_ending = true,
                }
            }
            self.send(&mut stream, &out).await?;
            self.planned = 0;
        }
        tokio::time::timeout(PENALTY, stream.shutdown()).await?
    }

    /// Plans the requests that have arrived, as many as make a batch.
    fn take_requests(&mut self) {
        let (argument, mut reads) = (self.session.server.handle.shared.max_value_bytes, 0);
        while self.batch.len() < BATCH.0
            && reads < BATCH.1
            && !self.session.is_ending
            && !self.session.was_refused
        {
            let limits =
                Limits { argument, request: argument + REQUEST, is_stranger: self.session.is_stranger() };
            let (mut rest, before) = (&self.input[..], (self.batch.len(), self.planned));
            let parsed = self.parser.parse(&mut rest, limits);
            self.input.advance(self.input.len() - rest.len());
            let taken = match parsed {
                Ok(None) => break,
                Ok(Some(Request::Command(words))) => self.take(words),
                Ok(Some(Request::LongArgument)) => {
                    Err(error(format_args!("a value has at most {argument} bytes")))
                }
                Ok(Some(Request::Long)) => {
                    Err(error(format_args!("a command has at most {} bytes", limits.request)))
                }
                Ok(Some(Request::Discarded)) => Err(no_room()),
                Err(malformed) => {
                    self.session.is_ending = true;
                    Err(error(format_args!("Protocol error: {malformed}")))
                }
            };
            if let Err(refusal) = taken {
                self.session
                    .chosen
                    .multi
                    .iter_mut()
                    .for_each(|multi| *multi = Multi { has_failed: true, ..Multi::default() });
                self.batch.truncate(before.0);
                self.planned = before.1;
                self.batch.push((refusal.into(), self.session.chosen.version));
            }
            reads += self.batch[before.0..].iter().map(|(plan, _)| plan.reads()).sum::<usize>();
        }
        self.session.server.commands.fetch_add(self.batch.len() as u64, Ordering::Relaxed);
    }

    /// Plans a command, or queues it after `MULTI`.
    fn take(&mut self, words: Vec<Bytes>) -> Outcome<()> {
        // Any web page can make a browser send a request to this port, with commands in its body.
        if [&b"post"[..], b"host:"].iter().any(|word| words[0].eq_ignore_ascii_case(word)) {
            self.session.is_ending = true;
            return Err(error("this port speaks the Redis protocol, not HTTP"));
        }
        let row = Row::admit(&mut self.session, &words)?;
        let memory = words.iter().map(|word| word.len() + 2 * size_of::<Bytes>()).sum::<usize>()
            + size_of::<[Bytes; 4]>();
        match (row.name(), &mut self.session.chosen.multi) {
            ("exec", multi @ Some(_)) => {
                let aborted = || coded("EXECABORT", "Transaction discarded because of previous errors.");
                let Multi { commands, memory, .. } =
                    multi.take().filter(|multi| !multi.has_failed).ok_or_else(aborted)?;
                self.add(Reply::Head(commands.len()).into(), memory)?;
                let (multi, database) = (Some(self.batch.len()), self.session.chosen.database);
                commands
                    .into_iter()
                    .try_for_each(|words| {
                        // An earlier one may have selected another database.
                        let row = Row::admit(&mut self.session, &words);
                        let mut plan = row.map_or_else(Plan::Done, |row| row.plan(&mut self.session, words));
                        if let Plan::Steps(steps, _) = &mut plan {
                            steps.iter_mut().for_each(|step| step.multi = multi);
                        }
                        self.add(plan, 0)
                    })
                    .inspect_err(|_| self.session.chosen.database = database)
            }
            ("auth" | "hello" | "subscribe" | "unsubscribe", Some(_)) => {
                Err(error("Command not allowed inside a transaction"))
            }
            ("multi" | "discard" | "watch" | "quit" | "reset", _) | (_, None) => {
                let plan = row.plan(&mut self.session, words);
                self.add(plan, memory)
            }
            (_, Some(multi)) => {
                multi.has_selected |= row.name() == "select";
                multi.commands.push(words);
                multi.memory += memory;
                self.has_room(0).then_some(()).ok_or_else(no_room)?;
                self.add(Reply::Status("QUEUED").into(), 0)
            }
        }
    }

    /// Adds a plan to the batch, if there is memory for it and for its arguments.
    fn add(&mut self, plan: Plan, arguments: usize) -> Outcome<()> {
        self.planned += plan.memory() + arguments;
        // Such a command has had its effect on the session.
        let is_done =
            matches!(plan, Plan::Done(Reply::Status(_) | Reply::Map(_))) && self.batch.len() < BATCH.0;
        self.batch.push((plan, self.session.chosen.version));
        if self.has_room(0) || is_done { Ok(()) } else { Err(no_room()) }
    }

    /// Takes as much of the node's room as the connection needs now, and `more` bytes. Returns whether it may have that.
    fn has_room(&mut self, more: usize) -> bool {
        let queued = self.session.chosen.multi.as_ref().map_or(0, |multi| multi.memory);
        let needed =
            (self.buffered + self.parser.memory() + queued + self.planned + more).saturating_sub(OWN) as u64;
        match &mut self.share {
            _ if needed == 0 => self.share = None,
            _ if needed > self.session.server.largest => return false,
            Some(share) => return share.resize(needed),
            None => self.share = self.session.server.handle.shared.room.take(self.session.holder(), needed),
        }
        needed == 0 || self.share.is_some()
    }

    /// Runs the batch. Returns the bytes of its replies, and the memory that was taken for them.
    async fn run_batch(&mut self) -> (Vec<u8>, Vec<Share<Holder>>) {
        // A client repeats a whole pipeline, whose other batches may write.
        let has_more = !self.input.is_empty() || self.parser.memory() > 0;
        let has_written = std::mem::replace(&mut self.had_more, has_more) || has_more;
        let (server, holder) = (&*self.session.server, self.session.holder());
        let mut executor =
            Executor { server, holder, written: &mut self.written, shares: Vec::new(), has_written };
        let mut replies = Vec::with_capacity(self.batch.len());
        let mut batch = std::mem::take(&mut self.batch);
        for part in batch.split_inclusive_mut(|(plan, _)| matches!(plan, Plan::Alone(_))) {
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
                    Plan::Steps(_, fold) => fold.of(done.by_ref().take(count).collect()),
                    Plan::Alone(alone) => {
                        Box::pin(executor.run_alone(*alone)).await.unwrap_or_else(|failed| failed)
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
        (out, executor.shares)
    }

    /// Sends replies, and reads on while the client does not take them.
    async fn send(&mut self, stream: &mut Box<dyn Stream>, mut out: &[u8]) -> io::Result<()> {
        let ((mut reader, mut writer), mut may_read) =
            (tokio::io::split(stream), !self.session.is_stranger());
        let sent = async {
            while !out.is_empty() {
                tokio::time::timeout(READS_WITHIN, writer.write_buf(&mut out)).await??;
            }
            tokio::time::timeout(READS_WITHIN, writer.flush()).await?
        };
        tokio::pin!(sent);
        loop {
            let is_full = self.input.len() == self.input.capacity();
            tokio::select! {
                biased;
                sent = &mut sent => return sent,
                () = self.place.ended() => return Err(io::ErrorKind::ConnectionAborted.into()),
                () = async {}, if may_read && is_full => may_read = self.grow_input(),
                read = reader.read_buf(&mut self.input), if may_read && !is_full => may_read = read? > 0,
            }
        }
    }

    /// Returns whether there was memory for it.
    fn grow_input(&mut self) -> bool {
        let size = 2 * self.input.len() + READ;
        let fits = self.has_room(size.saturating_sub(self.buffered));
        if fits {
            let unread = std::mem::replace(&mut self.input, BytesMut::with_capacity(size));
            self.input.extend_from_slice(&unread);
            self.buffered = size;
        }
        fits
    }
}
