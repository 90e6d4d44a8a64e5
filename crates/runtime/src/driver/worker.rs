//! A lane's thread: takes all that has gathered, steps the replica's lanes through it, and does what they say.
//!
//! A thread gets the messages of its own links, and those may be for any lane. To wake another thread costs more than to handle a
//! message. So a thread with a few messages for another lane steps that lane itself, if it is free. With more of them, it passes them
//! to the lane's own thread, so that all processors have something to do. What concerns the whole process is news for lane 0
//! (`main_worker.rs`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use gramme_api::{ClientRequest, Response};
use gramme_replica::Replica;
use gramme_step::{BatchSeq, ClientRequestId, Effect, Input, Now};
use gramme_transport::{Connection, ConnectionEvent, RecvPermit};
use gramme_wire::PeerMessage;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::disk::Disk;
use super::handle::Shared;
use super::pause_detector::PauseDetector;
use super::peers::PeerSnapshot;
use super::readers::{ReadHandle, ReadJob};
use super::request_queue::{QueuedRequest, Reply};
use super::watchdog::{StepLabel, Watchdog};
use crate::access::Authorizer;
use crate::metrics::{Interface, Operation};

/// How many events are taken from a queue at once.
const RECV_BATCH_SIZE: usize = 256;
/// How many messages a thread handles for another lane at once.
const MAX_INLINE_MESSAGES: usize = 4;

/// Where the answer to a request goes.
pub(super) enum Requester {
    Local(Reply),
    Native { connection: Connection, id: u64 },
}

struct PendingRequest {
    requester: Requester,
    operation: Operation,
    started_at: Instant,
}

/// The time in microseconds since 1970.
pub(super) type WallClock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// What one lane's thread hands to another's.
pub(super) enum WorkerMessage {
    Input(Input),
    /// The share of a link's receive buffer that the things before it have taken. It bounds the queue.
    Permit(Arc<RecvPermit>),
    Request(ClientRequest, Requester),
    Control(ControlEvent),
    /// The lane has another timer.
    TimerChanged,
    /// Many of these. A queue costs both threads something for each entry.
    Batch(Vec<WorkerMessage>),
}

/// What only lane 0 can handle, which holds all links together and decides for the process.
pub(super) enum ControlEvent {
    Connection(ConnectionEvent),
    /// A message that says who is behind its link, or came on a link that has not been accepted.
    Message {
        connection: Connection,
        id: u64,
        message: Box<PeerMessage>,
    },
    /// As [`WorkerMessage::Permit`].
    Permit(Arc<RecvPermit>),
    /// An effect of the whole node.
    Effect(Effect),
    Fatal(&'static str),
}

/// Where a lane's work comes from.
pub(super) struct Sources {
    connection_events: mpsc::Receiver<ConnectionEvent>,
    inbox: Inbox,
    /// What was taken from them. The allocations are reused.
    events: Vec<ConnectionEvent>,
    messages: Vec<WorkerMessage>,
}

impl Sources {
    pub(super) const fn new(connection_events: mpsc::Receiver<ConnectionEvent>, inbox: Inbox) -> Self {
        Self { connection_events, inbox, events: Vec::new(), messages: Vec::new() }
    }
}

/// What other threads send to a lane.
pub(super) struct Inbox {
    pub(super) messages: mpsc::UnboundedReceiver<WorkerMessage>,
    pub(super) requests: mpsc::Receiver<QueuedRequest>,
}

/// What a lane remembers between two turns.
#[derive(Default)]
pub(super) struct ShardIoState {
    /// The last disk progress that the lane was told: batches written and synced.
    reported_progress: (u64, u64),
    timer: Option<u64>,
    pending: BTreeMap<ClientRequestId, PendingRequest>,
    next_request_id: u64,
}

pub(super) struct Worker {
    pub(super) index: usize,
    pub(super) replica: Arc<Replica>,
    pub(super) disk: Disk,
    /// The ways of all lanes to the readers.
    pub(super) reads: Arc<[ReadHandle]>,
    pub(super) shared: Arc<Shared>,
    pub(super) peer_snapshot: Arc<PeerSnapshot>,
    /// How many views there have been.
    snapshot_version: u64,
    pub(super) started_at: Instant,
    pub(super) wall_clock: WallClock,
    /// The open work of all lanes. Whoever steps a lane holds its own.
    io_states: Arc<[Mutex<ShardIoState>]>,
    /// What each lane is to get, except for this one's inputs.
    outboxes: Vec<Vec<WorkerMessage>>,
    inputs: VecDeque<Input>,
    effects: Vec<Effect>,
    pause_detector: PauseDetector,
    watchdog: Watchdog,
    /// Requests that wait until the other nodes can be reached.
    deferred_requests: Vec<QueuedRequest>,
    /// The queues of all lanes.
    pub(super) queues: Arc<[mpsc::UnboundedSender<WorkerMessage>]>,
    pub(super) control_events: VecDeque<ControlEvent>,
}

impl Worker {
    pub(super) fn new(
        index: usize,
        replica: Arc<Replica>,
        disk: Disk,
        reads: Arc<[ReadHandle]>,
        io_states: Arc<[Mutex<ShardIoState>]>,
        shared: Arc<Shared>,
        (started_at, wall_clock): (Instant, WallClock),
        queues: Arc<[mpsc::UnboundedSender<WorkerMessage>]>,
    ) -> Self {
        let peer_snapshot = shared.peer_snapshot();
        Self {
            index,
            replica,
            disk,
            reads,
            shared,
            peer_snapshot,
            snapshot_version: 0,
            started_at,
            wall_clock,
            outboxes: io_states.iter().map(|_| Vec::new()).collect(),
            io_states,
            inputs: VecDeque::new(),
            effects: Vec::new(),
            pause_detector: PauseDetector::new(Instant::now()),
            watchdog: Watchdog::default(),
            deferred_requests: Vec::new(),
            queues,
            control_events: VecDeque::new(),
        }
    }

    /// Works until it is stopped.
    pub(super) async fn run(mut self, mut sources: Sources, mut stop: watch::Receiver<bool>) {
        loop {
            tokio::select! {
                () = self.poll_sources(&mut sources) => {}
                _ = stop.changed() => return,
            }
            self.process();
            while let Some(control_event) = self.control_events.pop_front() {
                self.send_to(0, WorkerMessage::Control(control_event));
            }
        }
    }

    /// Waits for something to do, and takes all of its kind that has gathered.
    pub(super) async fn poll_sources(
        &mut self,
        Sources { connection_events, inbox, events, messages }: &mut Sources,
    ) {
        debug_assert!(self.inputs.is_empty() && self.control_events.is_empty(), "a lane sleeps on its work");
        let due = lock(&self.io_states[self.index]).timer;
        let due = due.map_or(Duration::from_secs(86_400), Duration::from_micros);
        tokio::select! {
            _ = connection_events.recv_many(events, RECV_BATCH_SIZE) => {}
            _ = inbox.messages.recv_many(messages, RECV_BATCH_SIZE) => {}
            // A turn begins with the progress.
            () = self.disk.changed(self.index) => {}
            () = self.reads[self.index].ready() => self.inputs.extend(self.reads[self.index].take()),
            _ = inbox.requests.recv_many(&mut self.deferred_requests, RECV_BATCH_SIZE) => {}
            () = tokio::time::sleep_until(self.started_at + due) => {
                lock(&self.io_states[self.index]).timer = None;
                self.inputs.push_back(Input::Timer);
            }
        }
        self.shared.refresh(&mut self.snapshot_version, &mut self.peer_snapshot);
        events.drain(..).for_each(|event| self.on_connection_event(event));
        messages.drain(..).for_each(|messages| self.dispatch(self.index, messages));
        let should_defer = self.pause_detector.tick(Instant::now(), self.shared.is_ready());
        let is_due = |queued: &mut QueuedRequest| {
            !should_defer
                || !matches!(
                    queued.request,
                    ClientRequest::Get(_) | ClientRequest::Put(_) | ClientRequest::Range(_)
                )
        };
        let due = self.deferred_requests.extract_if(.., is_due);
        let due = due
            .map(|QueuedRequest { request, reply }| WorkerMessage::Request(request, Requester::Local(reply)));
        self.outboxes[self.index].extend(due);
    }

    /// Has something handled by a lane, perhaps this one.
    pub(super) fn dispatch(&mut self, shard: usize, message: WorkerMessage) {
        match message {
            WorkerMessage::Input(input) if shard == self.index => self.inputs.push_back(input),
            WorkerMessage::Batch(batch) => {
                batch.into_iter().for_each(|message| self.dispatch(shard, message));
            }
            message => self.outboxes[shard].push(message),
        }
    }

    /// Keeps a link's share of its receive buffer until other threads have taken what was passed to them.
    pub(super) fn retain_permit(&mut self, permit: RecvPermit) {
        if self.outboxes.len() > 1 {
            let permit = Arc::new(permit);
            let waiting = self.outboxes.iter_mut().filter(|batch| !batch.is_empty());
            waiting.for_each(|batch| batch.push(WorkerMessage::Permit(Arc::clone(&permit))));
            if !self.control_events.is_empty() {
                self.control_events.push_back(ControlEvent::Permit(permit));
            }
        }
    }

    /// Has an input of the whole node handled.
    pub(super) fn push_global_input(&mut self, input: Input) {
        self.dispatch(0, WorkerMessage::Input(input));
    }

    /// Does this lane's work, and sees to that of others which has come in here.
    pub(super) fn process(&mut self) {
        let io_states = Arc::clone(&self.io_states);
        loop {
            let mut inputs = std::mem::take(&mut self.inputs);
            self.run_once(self.index, &mut lock(&io_states[self.index]), &mut inputs);
            if self.inputs.is_empty() {
                // All were handled. The allocation is reused.
                self.inputs = inputs;
            }
            let others = (0..io_states.len()).filter(|shard| *shard != self.index);
            for shard in others.filter(|shard| !self.outboxes[*shard].is_empty()).collect::<Vec<_>>() {
                let is_small = self.outboxes[shard]
                    .iter()
                    .filter(|message| !matches!(message, WorkerMessage::Permit(_)))
                    .nth(MAX_INLINE_MESSAGES)
                    .is_none();
                match io_states[shard].try_lock().ok().filter(|_| is_small) {
                    Some(mut io_state) => self.run_once(shard, &mut io_state, &mut VecDeque::new()),
                    None => {
                        let next_batch = Vec::with_capacity(self.outboxes[shard].len());
                        let batch = std::mem::replace(&mut self.outboxes[shard], next_batch);
                        self.send_to(shard, WorkerMessage::Batch(batch));
                    }
                }
            }
            if self.inputs.is_empty() && self.outboxes.iter().all(Vec::is_empty) {
                return;
            }
        }
    }

    fn send_to(&self, shard: usize, message: WorkerMessage) {
        // If the lane has ended, so will this one.
        let _ = self.queues[shard].send(message);
    }

    /// Steps a lane through `inputs` and its parcel, and performs the effects.
    fn run_once(&mut self, shard: usize, io_state: &mut ShardIoState, inputs: &mut VecDeque<Input>) {
        let started_at = Instant::now();
        for message in self.outboxes[shard].drain(..) {
            match message {
                WorkerMessage::Input(input) => inputs.push_back(input),
                // The replica's own limits apply from here on.
                WorkerMessage::Permit(permit) => drop(permit),
                WorkerMessage::Request(request, requester) => {
                    inputs.push_back(io_state.register(request, requester, started_at));
                }
                WorkerMessage::Control(control_event) => self.control_events.push_back(control_event),
                // It is set anew after the turn.
                WorkerMessage::TimerChanged => {}
                WorkerMessage::Batch(_) => unreachable!("`pass` unpacks it"),
            }
        }
        self.report_commit_progress(shard, io_state, inputs);
        if inputs.is_empty() {
            return;
        }
        let (now, replica, timer) = (self.now(started_at), Arc::clone(&self.replica), io_state.timer);
        let (mut guard, mut effects) = (replica.lock_shard(shard), std::mem::take(&mut self.effects));
        self.watchdog.before_steps();
        while let Some(input) = inputs.pop_front() {
            let label = StepLabel::from_input(&input);
            guard.step(now, input, &mut effects);
            for effect in effects.drain(..) {
                self.perform(shard, io_state, effect, inputs);
            }
            if guard.is_global() || inputs.is_empty() {
                self.disk.flush();
            }
            self.watchdog.after_step(label, &guard, &self.shared);
        }
        self.effects = effects;
        if shard != self.index && io_state.timer != timer {
            self.send_to(shard, WorkerMessage::TimerChanged);
        }
    }

    fn now(&self, now: Instant) -> Now {
        Now {
            monotonic: gramme_step::Instant((now - self.started_at).as_micros() as u64),
            wall_clock_us: (self.wall_clock)(),
        }
    }

    /// Reports the disk's progress before other inputs. Otherwise, after a pause, finished writes would look as if they had
    /// timed out.
    fn report_commit_progress(
        &self,
        shard: usize,
        io_state: &mut ShardIoState,
        inputs: &mut VecDeque<Input>,
    ) {
        let (written, synced, log) = self.disk.progress(shard);
        if self.disk.has_failed() {
            inputs.push_front(Input::CommitFailed);
        } else if std::mem::replace(&mut io_state.reported_progress, (written, synced)) != (written, synced) {
            let (written, synced) = (BatchSeq(written), BatchSeq(synced));
            inputs.push_front(Input::Committed { written, synced, log });
        }
    }

    /// Performs the effects of a start.
    pub(super) fn perform_startup_effects(&mut self, effects: Vec<Effect>) {
        let (io_states, mut inputs) = (Arc::clone(&self.io_states), VecDeque::new());
        let mut io_state = lock(&io_states[self.index]);
        for effect in effects {
            match effect {
                // Needed before the first node is dialled.
                Effect::Addresses { .. } => self.control_events.push_back(ControlEvent::Effect(effect)),
                effect => self.perform(self.index, &mut io_state, effect, &mut inputs),
            }
        }
        self.disk.flush();
        self.inputs.extend(inputs);
    }

    /// Performs an effect of a lane. Its answer may be there at once.
    fn perform(
        &mut self,
        shard: usize,
        io_state: &mut ShardIoState,
        effect: Effect,
        inputs: &mut VecDeque<Input>,
    ) {
        match effect {
            Effect::Send { to, id, ttl_us, message } => {
                inputs.extend(self.send(to, id.0, ttl_us, &message));
            }
            Effect::Reply { request_id, response } => {
                if let Some((connection, id, response)) = io_state.respond(&self.shared, request_id, response)
                {
                    self.respond_native(&connection, id, response);
                }
            }
            Effect::Load { load, hashed_key } => match self.disk.load_buffered(&hashed_key) {
                Some(row) => inputs.push_back(Input::Loaded { load, result: Ok(row) }),
                None => self.reads[shard].read(ReadJob::Load { load, hashed_key }),
            },
            Effect::Scan { scan, rows: range, after, limit } => {
                self.reads[shard].read(ReadJob::Scan { scan, rows: range, after, limit });
            }
            Effect::Commit { shard, changes, sync, .. } => self.disk.commit(shard, changes, sync),
            Effect::ForwardToShard { shard, input } => self.dispatch(shard, WorkerMessage::Input(*input)),
            Effect::SetTimer(at) => io_state.timer = Some(at.0),
            Effect::Corruption(partition) => self.disk.report_corruption(partition),
            Effect::Fatal(reason) => self.control_events.push_back(ControlEvent::Fatal(reason)),
            // Any thread may step lane 0, and an earlier state must not overtake a later one.
            Effect::Users(users) => self.shared.set_users(Authorizer::new(users)),
            Effect::Addresses { .. } | Effect::Removed { .. } | Effect::SplitBrain => {
                self.send_to(0, WorkerMessage::Control(ControlEvent::Effect(effect)));
            }
        }
    }
}

fn lock(io_state: &Mutex<ShardIoState>) -> MutexGuard<'_, ShardIoState> {
    io_state.lock().expect("no lane goes on after one has panicked")
}

impl ShardIoState {
    fn register(&mut self, request: ClientRequest, requester: Requester, started_at: Instant) -> Input {
        self.next_request_id += 1;
        let request_id = ClientRequestId(self.next_request_id);
        let operation = Operation::from_request(&request);
        self.pending.insert(request_id, PendingRequest { requester, operation, started_at });
        Input::Client { request_id, request }
    }

    /// Answers a client of this process. Returns the answer to any other.
    fn respond(
        &mut self,
        shared: &Shared,
        request_id: ClientRequestId,
        response: Response,
    ) -> Option<(Connection, u64, Response)> {
        let PendingRequest { requester, operation, started_at } = self.pending.remove(&request_id)?;
        let interface = match &requester {
            Requester::Local(reply) => reply.interface,
            Requester::Native { .. } => Some(Interface::Native),
        };
        if let Some(interface) = interface {
            shared.metrics.observe(interface, operation, &response, started_at.elapsed());
        }
        match requester {
            Requester::Local(reply) => {
                reply.send(response);
                None
            }
            Requester::Native { connection, id } => Some((connection, id, response)),
        }
    }
}
