//! Runs the reads and writes of a pipeline.
//!
//! A put waits for disks, so one command after the other would make pipelines useless. Steps of different keys run at once. Steps
//! of one key keep their order: writes that follow each other become one put, and reads one get. So a hash and its deadline are
//! stored together, and a hot counter needs one put for many increments.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use gramme_admission::Share;
use gramme_api::{ClientGet, ClientPut};
use gramme_object::{Change, Command, Expiry, Key, Refusal, limits};
use gramme_quorum::{Blame, GetError, GetOptions, PutError};
use gramme_resp::Reply;
use gramme_runtime::driver::Holder;
use gramme_runtime::requests::{self, Failed};

use crate::error::{Outcome, done_without_room, error, may_be_stored, no_room, of_request};
use crate::plan::{Action, Entry, Fold, Query, Render, STEP, Step, as_ok};
use crate::server::Server;

/// For how many keys a connection reads its own writes, whatever R and W are.
const REMEMBERED: usize = 64;
/// How often a write is repeated at a busy node, and by how much the pauses grow: three seconds in all.
const TRIES: u32 = 16;
const PAUSE: Duration = Duration::from_millis(22);
/// Other connections get their turn between the queries of a value that has more bytes.
const LARGE: usize = 16 << 10;

/// The keys that a connection has written last, each with the context of its write.
pub(crate) type Written = VecDeque<(Key, Bytes)>;

/// The work on one batch of commands.
pub(crate) struct Executor<'a> {
    pub(crate) server: &'a Server,
    pub(crate) holder: Holder,
    pub(crate) written: &'a mut Written,
    /// The memory of large replies.
    pub(crate) shares: Vec<Share<Holder>>,
    /// Whether any write may be stored.
    pub(crate) has_written: bool,
}

/// Steps of one key that share a get or a put: either queries or commands.
struct Run {
    key: Key,
    /// How many runs of the key come before it.
    round: usize,
    multi: Option<usize>,
    /// Each step's position among all.
    positions: Vec<usize>,
    queries: Vec<Query>,
    commands: Vec<Command>,
    renders: Vec<Render>,
}

/// The outcome of a run.
#[derive(Default)]
struct Done {
    replies: Vec<Reply>,
    shares: Vec<Share<Holder>>,
    /// The context of its write. Empty if it wrote nothing.
    context: Bytes,
}

impl Run {
    /// Whether one more step fits, if a put may have about `most` bytes.
    fn takes(&self, Step { key, action, multi }: &Step, most: usize) -> bool {
        let has_room = |command: &Command| {
            self.commands.len() < limits::COMMANDS
                && (command.size() == 0 || self.commands.iter().map(Command::size).sum::<usize>() <= most)
        };
        self.key == *key
            && match action {
                Action::Read(_) => (1..limits::COMMANDS).contains(&self.queries.len()),
                Action::Write(command, _) => {
                    self.commands.last().is_some_and(|last| !last.returns_string())
                        && self.multi == *multi
                        && has_room(command)
                }
            }
    }
}

/// Groups steps into runs, sorted by round.
fn runs(steps: Vec<Step>, most: usize) -> Vec<Run> {
    let mut steps: Vec<_> = steps.into_iter().enumerate().collect();
    steps.sort_by(|(_, one), (_, other)| one.key.cmp(&other.key));
    let mut runs: Vec<Run> = Vec::with_capacity(steps.len());
    for (position, step) in steps {
        let mut run = runs.pop_if(|run| run.takes(&step, most)).unwrap_or_else(|| {
            let round = runs.last().filter(|run| run.key == step.key).map_or(0, |run| run.round + 1);
            let (positions, queries, commands, renders) = Default::default();
            Run { key: step.key, round, multi: step.multi, positions, queries, commands, renders }
        });
        run.positions.push(position);
        match step.action {
            Action::Read(query) => run.queries.push(query),
            Action::Write(command, render) => {
                run.commands.push(command);
                run.renders.push(render);
            }
        }
        runs.push(run);
    }
    runs.sort_by_key(|run| run.round);
    runs
}

impl Executor<'_> {
    /// Runs steps, and returns their replies in the same order.
    pub(crate) async fn run(&mut self, steps: Vec<Step>) -> Vec<Reply> {
        let mut replies = vec![Reply::Null; steps.len()];
        let mut runs = runs(steps, self.server.handle.shared.max_value_bytes);
        let mut rest = &mut runs[..];
        while let Some(round) = rest.first().map(|run| run.round) {
            let count = rest.partition_point(|run| run.round == round).min(self.server.at_once);
            let (wave, later) = rest.split_at_mut(count);
            let _permits = self.server.permits.acquire_many(count as u32).await;
            let outcomes = join_all(wave.iter_mut().map(|run| self.send(run)).collect::<Vec<_>>()).await;
            for (run, outcome) in wave.iter_mut().zip(outcomes) {
                let own = match outcome {
                    Err(Failed::Put(PutError::Refused(Refusal::TooLarge { .. })))
                        if run.multi.is_none() && run.commands.len() > 1 =>
                    {
                        self.one_by_one(run).await
                    }
                    outcome => self.note(run, outcome),
                };
                run.positions.iter().zip(own).for_each(|(position, reply)| replies[*position] = reply);
            }
            rest = later;
        }
        replies
    }

    /// Runs each command by itself: one that is too large must not fail those of other callers of a shared connection.
    async fn one_by_one(&mut self, run: &mut Run) -> Vec<Reply> {
        let mut replies = Vec::new();
        for (command, render) in run.commands.drain(..).zip(run.renders.drain(..)) {
            for mut single in runs(vec![Step::new(run.key.clone(), Action::Write(command, render))], 0) {
                let outcome = Box::pin(self.send(&mut single)).await;
                replies.extend(self.note(&single, outcome));
            }
        }
        replies
    }

    /// Writes the new key, and then deletes the old one.
    pub(crate) async fn rename(&mut self, old: Key, new: Key) -> Outcome {
        let entry = self.read(&old).await.map_err(|failed| self.fail(&old, &failed))?;
        let Entry { value, expires, bytes } = entry.ok_or_else(|| error("no such key"))?;
        let _share = self.take(bytes).ok_or_else(no_room)?;
        if old != new {
            let commands = Command::replace(value, expires.map_or(Expiry::Never, Expiry::At));
            self.write_all(commands.into_iter().map(|command| (new.clone(), command)).collect()).await?;
            self.write_all(vec![(old, Command::Delete)]).await?;
        }
        Ok(Reply::OK)
    }

    /// Runs commands, and returns the first error.
    pub(crate) async fn write_all(&mut self, commands: Vec<(Key, Command)>) -> Outcome<()> {
        let steps = commands.into_iter().map(|(key, command)| Step {
            key,
            action: Action::Write(command, as_ok),
            multi: Some(0),
        });
        match Fold::First.of(self.run(steps.collect()).await) {
            failed @ Reply::Error(_) => Err(failed),
            _ => Ok(()),
        }
    }

    /// Takes memory for a reply.
    pub(crate) fn take(&self, bytes: usize) -> Option<Share<Holder>> {
        let bytes = Some(bytes as u64).filter(|bytes| *bytes <= self.server.largest)?;
        self.server.handle.shared.room.take(self.holder.clone(), bytes)
    }

    /// Sends a run's get or put. Its replies are counted as soon as they arrive.
    async fn send(&self, run: &mut Run) -> Result<Done, Failed> {
        let mut done = Done::default();
        if run.commands.is_empty() {
            let entry = self.read(&run.key).await?;
            let count = if entry.is_some() { &self.server.hits } else { &self.server.misses };
            count.fetch_add(run.queries.len() as u64, Ordering::Relaxed);
            let bytes = entry.as_ref().map_or(0, |entry| entry.bytes);
            for query in run.queries.drain(..) {
                let (Ok(reply) | Err(reply)) = query(entry.as_ref());
                let has_bytes =
                    matches!(reply, Reply::Bulk(_) | Reply::Array(_) | Reply::Map(_) | Reply::Set(_));
                // The replies of a run hold on to the same bytes.
                let held = if has_bytes && done.shares.is_empty() { bytes } else { 0 };
                self.keep(&mut done, reply, held, no_room);
                if bytes > LARGE {
                    tokio::task::yield_now().await;
                }
            }
            return Ok(done);
        }
        let stored = self.write(&run.key, &run.commands).await?;
        for (render, reply) in run.renders.iter().zip(stored.replies) {
            self.keep(&mut done, render(reply), 0, done_without_room);
        }
        Ok(Done { context: stored.context, ..done })
    }

    /// Keeps a reply that holds on to `held` bytes, or an error if there is no memory for it.
    fn keep(&self, done: &mut Done, reply: Reply, held: usize, instead: fn() -> Reply) {
        let bytes = reply.size().max(held);
        let fits = bytes <= STEP / 2 || self.take(bytes).map(|share| done.shares.push(share)).is_some();
        done.replies.push(if fits { reply } else { instead() });
    }

    /// Waits while the node is busy: nothing was begun, and a client cannot repeat one command of a pipeline.
    async fn write(&self, key: &Key, commands: &[Command]) -> Result<gramme_api::Stored, Failed> {
        let mut tries = 1..=TRIES;
        loop {
            let change = Change::Commands(commands.to_vec());
            // A coordinator that lacks the connection's last write must read it first, or an increment would be lost to it.
            let reading = self.reading(key);
            let context =
                reading.session.first().filter(|_| !matches!(commands, [Command::Set { .. }, ..])).cloned();
            let put = ClientPut { change, context, reading, ..ClientPut::new(key.clone(), None) };
            match (requests::write(&self.server.handle, put).await, tries.next()) {
                (Err(Failed::Put(error)), Some(nth)) if error.blame() == Blame::Busy => {
                    Box::pin(tokio::time::sleep(PAUSE * nth)).await;
                }
                (outcome, _) => return outcome,
            }
        }
    }

    async fn read(&self, key: &Key) -> Result<Option<Entry>, Failed> {
        let found =
            requests::read(&self.server.handle, ClientGet::new(key.clone(), self.reading(key))).await?;
        Ok(found.object.siblings().iter().find_map(|(_, sibling)| {
            let content = sibling.content.as_ref()?;
            Some(Entry { value: content.value(), expires: sibling.expires, bytes: content.as_bytes().len() })
        }))
    }

    fn reading(&self, key: &Key) -> GetOptions {
        let last = self.written.iter().rfind(|(written, _)| written == key);
        GetOptions {
            session: last.map(|(_, context)| context.clone()).into_iter().collect(),
            ..GetOptions::default()
        }
    }

    /// Remembers what a run has written, and returns its replies.
    fn note(&mut self, run: &Run, outcome: Result<Done, Failed>) -> Vec<Reply> {
        let Done { replies, shares, context } = match outcome {
            Ok(done) => done,
            Err(failed) => return vec![self.fail(&run.key, &failed); run.positions.len()],
        };
        self.shares.extend(shares);
        if !context.is_empty() {
            self.has_written = true;
            if self.written.len() == REMEMBERED {
                self.written.pop_front();
            }
            self.written.push_back((run.key.clone(), context));
        }
        replies
    }

    fn fail(&mut self, key: &Key, failed: &Failed) -> Reply {
        self.has_written |= may_be_stored(failed);
        // The earlier write may be out of reach for long, and connections in a pool live for ever.
        if matches!(failed, Failed::Get(GetError::Behind) | Failed::Put(_)) {
            self.written.retain(|(written, _)| written != key);
        }
        of_request(failed)
    }
}
