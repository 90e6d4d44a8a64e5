//! A lane's thread: takes all that has gathered, steps the replica's lanes through it, and does what they say.
//!
//! A thread gets the messages of its own links, and those may be for any lane. To wake another thread costs more than to handle a
//! message. So a thread with a few messages for another lane steps that lane itself, if it is free. With more of them, it passes them
//! to the lane's own thread, so that all processors have something to do. What concerns the whole process is news for lane 0
//! (`core.rs`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use gramme_api::{ClientRequest, Response};
use gramme_replica::Replica;
use gramme_step::{Effect, Input, Now, Sequence, Ticket};
use gramme_transport::{Held, Link, LinkEvent};
use gramme_wire::PeerMessage;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::disk::Disk;
use super::handle::Shared;
use super::request_queue::{Ask, Reply};
use super::readers::{Job, Reads};
use super::pause_detector::Standstill;
use super::peer_snapshot::View;
use super::watchdog::{Doing, Watchdog};
use crate::access::Users;
use crate::metrics::Operation;

/// How many events are taken from a queue at once.
const AT_ONCE: usize = 256;
/// How many messages a thread handles for another lane at once.
const FEW: usize = 4;

/// Where the answer to a request goes.
pub(super) enum Asker {
    Local(Reply),
    Native { link: Link, id: u64 },
}

struct Pending {
    asker: Asker,
    operation: Operation,
    began: Instant,
}

/// The time in microseconds since 1970.
pub(super) type Wall = Arc<dyn Fn() -> u64 + Send + Sync>;

/// What one lane's thread hands to another's.
pub(super) enum Passed {
    Input(Input),
    /// The share of a link's receive buffer that the things before it have taken. It bounds the queue.
    Held(Arc<Held>),
    Ask(ClientRequest, Asker),
    News(News),
    /// The lane has another timer.
    Timer,
    /// Many of these. A queue costs both threads something for each entry.
    Parcel(Vec<Passed>),
}

/// What only lane 0 can handle, which holds all links together and decides for the process.
pub(super) enum News {
    Link(LinkEvent),
    /// A message that says who is behind its link, or came on a link that has not been accepted.
    Message {
        link: Link,
        id: u64,
        message: Box<PeerMessage>,
    },
    /// As [`Passed::Held`].
    Held(Arc<Held>),
    /// An effect of the whole node.
    Effect(Effect),
    Fatal(&'static str),
}

/// Where a lane's work comes from.
pub(super) struct Sources {
    links: mpsc::Receiver<LinkEvent>,
    inbox: Inbox,
    /// What was taken from them. The allocations are reused.
    events: Vec<LinkEvent>,
    passed: Vec<Passed>,
}

impl Sources {
    pub(super) const fn new(links: mpsc::Receiver<LinkEvent>, inbox: Inbox) -> Self {
        Self { links, inbox, events: Vec::new(), passed: Vec::new() }
    }
}

/// What other threads send to a lane.
pub(super) struct Inbox {
    pub(super) passed: mpsc::UnboundedReceiver<Passed>,
    pub(super) asks: mpsc::Receiver<Ask>,
}

/// What a lane remembers between two turns.
#[derive(Default)]
pub(super) struct Work {
    /// The last disk progress that the lane was told: batches written and synced.
    told: (u64, u64),
    timer: Option<u64>,
    pending: BTreeMap<Ticket, Pending>,
    next_ticket: u64,
}

pub(super) struct Lane {
    pub(super) number: usize,
    pub(super) replica: Arc<Replica>,
    pub(super) disk: Disk,
    /// The ways of all lanes to the readers.
    pub(super) reads: Arc<[Reads]>,
    pub(super) shared: Arc<Shared>,
    pub(super) view: Arc<View>,
    /// How many views there have been.
    views: u64,
    pub(super) began: Instant,
    pub(super) wall: Wall,
    /// The open work of all lanes. Whoever steps a lane holds its own.
    works: Arc<[Mutex<Work>]>,
    /// What each lane is to get, except for this one's inputs.
    parcels: Vec<Vec<Passed>>,
    inputs: VecDeque<Input>,
    effects: Vec<Effect>,
    standstill: Standstill,
    watchdog: Watchdog,
    /// Requests that wait until the other nodes can be reached.
    asks: Vec<Ask>,
    /// The queues of all lanes.
    pub(super) queues: Arc<[mpsc::UnboundedSender<Passed>]>,
    pub(super) news: VecDeque<News>,
}

impl Lane {
    pub(super) fn new(
        number: usize,
        replica: Arc<Replica>,
        disk: Disk,
        reads: Arc<[Reads]>,
        works: Arc<[Mutex<Work>]>,
        shared: Arc<Shared>,
        (began, wall): (Instant, Wall),
        queues: Arc<[mpsc::UnboundedSender<Passed>]>,
    ) -> Self {
        let view = shared.view();
        Self {
            number,
            replica,
            disk,
            reads,
            shared,
            view,
            views: 0,
            began,
            wall,
            parcels: works.iter().map(|_| Vec::new()).collect(),
            works,
            inputs: VecDeque::new(),
            effects: Vec::new(),
            standstill: Standstill::new(Instant::now()),
            watchdog: Watchdog::default(),
            asks: Vec::new(),
            queues,
            news: VecDeque::new(),
        }
    }

    /// Works until it is stopped.
    pub(super) async fn run(mut self, mut sources: Sources, mut stop: watch::Receiver<bool>) {
        loop {
            tokio::select! {
                () = self.gather(&mut sources) => {}
                _ = stop.changed() => return,
            }
            self.work();
            while let Some(news) = self.news.pop_front() {
                self.send_to(0, Passed::News(news));
            }
        }
    }

    /// Waits for something to do, and takes all of its kind that has gathered.
    pub(super) async fn gather(&mut self, Sources { links, inbox, events, passed }: &mut Sources) {
        debug_assert!(self.inputs.is_empty() && self.news.is_empty(), "a lane sleeps on its work");
        let due = lock(&self.works[self.number]).timer;
        let due = due.map_or(Duration::from_secs(86_400), Duration::from_micros);
        tokio::select! {
            _ = links.recv_many(events, AT_ONCE) => {}
            _ = inbox.passed.recv_many(passed, AT_ONCE) => {}
            // A turn begins with the progress.
            () = self.disk.changed(self.number) => {}
            () = self.reads[self.number].ready() => self.inputs.extend(self.reads[self.number].take()),
            _ = inbox.asks.recv_many(&mut self.asks, AT_ONCE) => {}
            () = tokio::time::sleep_until(self.began + due) => {
                lock(&self.works[self.number]).timer = None;
                self.inputs.push_back(Input::Timer);
            }
        }
        self.shared.refresh(&mut self.views, &mut self.view);
        events.drain(..).for_each(|event| self.on_link(event));
        passed.drain(..).for_each(|passed| self.pass(self.number, passed));
        let waits = self.standstill.turn(Instant::now(), self.shared.is_ready());
        let is_due = |ask: &mut Ask| {
            !waits
                || !matches!(
                    ask.request,
                    ClientRequest::Get(_) | ClientRequest::Put(_) | ClientRequest::Page(_)
                )
        };
        let due = self.asks.extract_if(.., is_due);
        let due = due.map(|Ask { request, reply }| Passed::Ask(request, Asker::Local(reply)));
        self.parcels[self.number].extend(due);
    }

    /// Has something handled by a lane, perhaps this one.
    pub(super) fn pass(&mut self, lane: usize, passed: Passed) {
        match passed {
            Passed::Input(input) if lane == self.number => self.inputs.push_back(input),
            Passed::Parcel(parcel) => parcel.into_iter().for_each(|passed| self.pass(lane, passed)),
            passed => self.parcels[lane].push(passed),
        }
    }

    /// Keeps a link's share of its receive buffer until other threads have taken what was passed to them.
    pub(super) fn hold(&mut self, held: Held) {
        if self.parcels.len() > 1 {
            let held = Arc::new(held);
            let waiting = self.parcels.iter_mut().filter(|parcel| !parcel.is_empty());
            waiting.for_each(|parcel| parcel.push(Passed::Held(Arc::clone(&held))));
            if !self.news.is_empty() {
                self.news.push_back(News::Held(held));
            }
        }
    }

    /// Has an input of the whole node handled.
    pub(super) fn input(&mut self, input: Input) {
        self.pass(0, Passed::Input(input));
    }

    /// Does this lane's work, and sees to that of others which has come in here.
    pub(super) fn work(&mut self) {
        let works = Arc::clone(&self.works);
        loop {
            let mut inputs = std::mem::take(&mut self.inputs);
            self.turn(self.number, &mut lock(&works[self.number]), &mut inputs);
            if self.inputs.is_empty() {
                // All were handled. The allocation is reused.
                self.inputs = inputs;
            }
            let others = (0..works.len()).filter(|lane| *lane != self.number);
            for lane in others.filter(|lane| !self.parcels[*lane].is_empty()).collect::<Vec<_>>() {
                let is_few = self.parcels[lane]
                    .iter()
                    .filter(|passed| !matches!(passed, Passed::Held(_)))
                    .nth(FEW)
                    .is_none();
                match works[lane].try_lock().ok().filter(|_| is_few) {
                    Some(mut work) => self.turn(lane, &mut work, &mut VecDeque::new()),
                    None => {
                        let room = Vec::with_capacity(self.parcels[lane].len());
                        let parcel = std::mem::replace(&mut self.parcels[lane], room);
                        self.send_to(lane, Passed::Parcel(parcel));
                    }
                }
            }
            if self.inputs.is_empty() && self.parcels.iter().all(Vec::is_empty) {
                return;
            }
        }
    }

    fn send_to(&self, lane: usize, passed: Passed) {
        // If the lane has ended, so will this one.
        let _ = self.queues[lane].send(passed);
    }

    /// Steps a lane through `inputs` and its parcel, and performs the effects.
    fn turn(&mut self, lane: usize, work: &mut Work, inputs: &mut VecDeque<Input>) {
        let began = Instant::now();
        for passed in self.parcels[lane].drain(..) {
            match passed {
                Passed::Input(input) => inputs.push_back(input),
                // The replica's own limits apply from here on.
                Passed::Held(held) => drop(held),
                Passed::Ask(request, asker) => inputs.push_back(work.ask(request, asker, began)),
                Passed::News(news) => self.news.push_back(news),
                // It is set anew after the turn.
                Passed::Timer => {}
                Passed::Parcel(_) => unreachable!("`pass` unpacks it"),
            }
        }
        self.note_progress(lane, work, inputs);
        if inputs.is_empty() {
            return;
        }
        let (now, replica, timer) = (self.now(began), Arc::clone(&self.replica), work.timer);
        let (mut turn, mut effects) = (replica.turn(lane), std::mem::take(&mut self.effects));
        self.watchdog.begin();
        while let Some(input) = inputs.pop_front() {
            let doing = Doing::of(&input);
            turn.step(now, input, &mut effects);
            for effect in effects.drain(..) {
                self.perform(lane, work, effect, inputs);
            }
            if turn.holds_all() || inputs.is_empty() {
                self.disk.flush();
            }
            self.watchdog.done(doing, &turn, &self.shared);
        }
        self.effects = effects;
        if lane != self.number && work.timer != timer {
            self.send_to(lane, Passed::Timer);
        }
    }

    fn now(&self, now: Instant) -> Now {
        Now { monotonic: gramme_step::Instant((now - self.began).as_micros() as u64), wall: (self.wall)() }
    }

    /// Reports the disk's progress before other inputs. Otherwise, after a pause, finished writes would look as if they had
    /// timed out.
    fn note_progress(&self, lane: usize, work: &mut Work, inputs: &mut VecDeque<Input>) {
        let (written, synced, log) = self.disk.progress(lane);
        if self.disk.has_failed() {
            inputs.push_front(Input::CommitFailed);
        } else if std::mem::replace(&mut work.told, (written, synced)) != (written, synced) {
            let (written, synced) = (Sequence(written), Sequence(synced));
            inputs.push_front(Input::Committed { written, synced, log });
        }
    }

    /// Performs the effects of a start.
    pub(super) fn begin(&mut self, effects: Vec<Effect>) {
        let (works, mut inputs) = (Arc::clone(&self.works), VecDeque::new());
        let mut work = lock(&works[self.number]);
        for effect in effects {
            match effect {
                // Needed before the first node is dialled.
                Effect::Addresses { .. } => self.news.push_back(News::Effect(effect)),
                effect => self.perform(self.number, &mut work, effect, &mut inputs),
            }
        }
        self.disk.flush();
        self.inputs.extend(inputs);
    }

    /// Performs an effect of a lane. Its answer may be there at once.
    fn perform(&mut self, lane: usize, work: &mut Work, effect: Effect, inputs: &mut VecDeque<Input>) {
        match effect {
            Effect::Send { to, id, ttl, message } => {
                inputs.extend(self.send(to, id.0, ttl, &message));
            }
            Effect::Reply { ticket, response } => {
                if let Some((link, id, response)) = work.answer(&self.shared, ticket, response) {
                    self.answer_native(&link, id, response);
                }
            }
            Effect::Load { load, place } => match self.disk.load_buffered(&place) {
                Some(row) => inputs.push_back(Input::Loaded { load, result: Ok(row) }),
                None => self.reads[lane].read(Job::Load { load, place }),
            },
            Effect::Scan { scan, rows, after, limit } => {
                self.reads[lane].read(Job::Scan { scan, rows, after, limit });
            }
            Effect::Commit { lane, changes, sync, .. } => self.disk.commit(lane, changes, sync),
            Effect::Pass { lane, input } => self.pass(lane, Passed::Input(*input)),
            Effect::SetTimer(at) => work.timer = Some(at.0),
            Effect::Damaged(partition) => self.disk.note_damage(partition),
            Effect::Fatal(why) => self.news.push_back(News::Fatal(why)),
            // Any thread may step lane 0, and an earlier state must not overtake a later one.
            Effect::Accounts(accounts) => self.shared.set_users(Users::new(accounts)),
            Effect::Addresses { .. } | Effect::Removed { .. } | Effect::ForeignLayout => {
                self.send_to(0, Passed::News(News::Effect(effect)));
            }
        }
    }
}

fn lock(work: &Mutex<Work>) -> MutexGuard<'_, Work> {
    work.lock().expect("no lane goes on after one has panicked")
}

impl Work {
    fn ask(&mut self, request: ClientRequest, asker: Asker, began: Instant) -> Input {
        self.next_ticket += 1;
        let ticket = Ticket(self.next_ticket);
        let operation = Operation::of(&request);
        self.pending.insert(ticket, Pending { asker, operation, began });
        Input::Client { ticket, request }
    }

    /// Answers a client of this process. Returns the answer to any other.
    fn answer(
        &mut self,
        shared: &Shared,
        ticket: Ticket,
        response: Response,
    ) -> Option<(Link, u64, Response)> {
        let Pending { asker, operation, began } = self.pending.remove(&ticket)?;
        shared.metrics.observe(operation, &response, began.elapsed());
        match asker {
            Asker::Local(reply) => {
                reply.send(response);
                None
            }
            Asker::Native { link, id } => Some((link, id, response)),
        }
    }
}
