//! The event loop of a worker thread, which collects pending events, steps shards through them and performs
//! the effects.
//!
//! A worker receives the messages and requests of its own connections, for any shard. Waking another thread
//! costs more than handling a message. A worker with only a few messages for another shard therefore steps
//! that shard itself, if the shard is idle. It passes larger batches to the shard's own worker, so that all
//! cores are used. Process-wide events go to the main worker (`main_worker.rs`).

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::OptionFuture;
use gramme_api::{ClientRequest, Response, StrictKeys};
use gramme_connections::PauseDetector;
use gramme_object::{Key, MutationError};
use gramme_quorum::{Interruption, PutError};
use gramme_replica::Replica;
use gramme_step::{BatchSeq, ClientRequestId, Effect, Input, Now, Table};
use gramme_transport::raw::{Connection, ConnectionEvent, ConnectionId, RecvPermit};
use gramme_wire::PeerMessage;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Sleep};

use super::disk::Disk;
use super::frames::DecodedFrame;
use super::handle::Shared;
use super::peers::PeerSnapshot;
use super::read_queue::{ReadQueue, ReadSlot};
use super::readers::{ReadHandle, ReadJob};
use super::request_queue::{QueuedRequest, Reply};
use super::scripts;
use super::slow_requests::Subject;
use super::watchdog::{StepLabel, Watchdog};
use crate::access::{Authorizer, NativePeer};
use crate::metrics::{Interface, Operation, Rejection};

/// The maximum number of events received from a queue in one batch.
const RECV_BATCH_SIZE: usize = 256;
/// The maximum number of messages for another idle shard that a worker thread processes itself instead of
/// waking that shard's thread.
const MAX_INLINE_MESSAGES: usize = 4;
/// The minimum interval between two searches for watches whose client has gone.
const WATCH_SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The destination of a response: a task in this process, or a native client connection.
pub(super) enum Requester {
    Local(Reply),
    Native(NativeCall),
}

/// A native client's request that has not been answered.
pub(super) struct NativeCall {
    pub(super) connection: Connection,
    pub(super) id: u64,
    /// The share of a get or range query in the connection's window.
    pub(super) slot: Option<ReadSlot>,
}

impl NativeCall {
    pub(super) fn new(connection: &Connection, id: u64) -> Self {
        Self { connection: connection.clone(), id, slot: None }
    }
}

impl Requester {
    fn is_gone(&self) -> bool {
        match self {
            Self::Local(reply) => reply.is_closed(),
            Self::Native(call) => call.connection.is_closed(),
        }
    }
}

struct PendingRequest {
    requester: Requester,
    operation: Operation,
    /// The description of a native client's request for the slow log.
    subject: Option<Subject>,
    is_watch: bool,
    database_write: Option<DatabaseWrite>,
    started_at: Instant,
}

/// A function that returns the current Unix time in microseconds.
pub(super) type WallClock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// A message from one worker thread to another.
pub(super) enum WorkerMessage {
    Input(Input),
    /// The reservation of receive buffer space for the messages queued before it to the same worker. Holding
    /// it until they are handled bounds the queue.
    Permit(Arc<RecvPermit>),
    Request(ClientRequest, Requester),
    /// A native client has canceled the call with this ID.
    Cancel(ConnectionId, u64),
    /// The window of a connection with waiting reads may have room again.
    ResumeReads(ConnectionId),
    /// Another thread has decoded a frame of one of this worker's connections.
    Decoded(Box<DecodedFrame>),
    Control(ControlEvent),
    /// Another worker has changed the shard's timer deadline.
    TimerChanged,
    /// Several messages sent as one queue entry, because each entry has a cost for both threads.
    Batch(Vec<WorkerMessage>),
}

/// An event for the main worker, which manages all peer connections and the process-wide state.
pub(super) enum ControlEvent {
    Connection(ConnectionEvent),
    /// A peer message that identifies the sending process, or that arrived on a connection that has not been
    /// accepted.
    Message {
        connection: Connection,
        id: u64,
        message: Box<PeerMessage>,
    },
    /// The reservation of receive buffer space for the events queued before it to the main worker. See
    /// [`WorkerMessage::Permit`].
    Permit(Arc<RecvPermit>),
    /// An action requested by the replica that affects the whole node, which the main worker performs.
    Effect(Box<Effect>),
    Fatal(&'static str),
}

/// The queues from which a worker receives events.
pub(super) struct Sources {
    connection_events: mpsc::Receiver<ConnectionEvent>,
    inbox: Inbox,
    /// A reusable buffer for received connection events.
    events: Vec<ConnectionEvent>,
    messages: Vec<WorkerMessage>,
    /// The shard's timer. It stays registered between iterations, because its deadline rarely changes.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Sources {
    pub(super) const fn new(connection_events: mpsc::Receiver<ConnectionEvent>, inbox: Inbox) -> Self {
        Self { connection_events, inbox, events: Vec::new(), messages: Vec::new(), timer: None }
    }
}

/// The receivers for the messages of other workers, and the requests of client tasks.
pub(super) struct Inbox {
    pub(super) messages: mpsc::UnboundedReceiver<WorkerMessage>,
    pub(super) requests: mpsc::UnboundedReceiver<QueuedRequest>,
}

/// The I/O state of a shard that persists across event loop iterations: commit progress, timer and pending
/// requests.
#[derive(Default)]
pub(super) struct ShardIoState {
    /// The numbers of the last written and last synced batch that were reported to the shard.
    reported_progress: (u64, u64),
    timer: Option<u64>,
    pending: Table<ClientRequestId, PendingRequest>,
    /// The pending watches of native clients, by connection and call ID.
    native_watches: BTreeMap<(ConnectionId, u64), ClientRequestId>,
    /// The time of the next search for watches whose client has gone, or `None` if there are no watches.
    next_watch_sweep: Option<Instant>,
    next_request_id: u64,
}

pub(super) struct Worker {
    pub(super) index: usize,
    pub(super) replica: Arc<Replica>,
    pub(super) disk: Disk,
    /// The handles to the disk reader pool, one per shard.
    pub(super) reads: Arc<[ReadHandle]>,
    pub(super) shared: Arc<Shared>,
    pub(super) peer_snapshot: Arc<PeerSnapshot>,
    /// The version of this worker's copy of the snapshot of peer connections, used to detect that a newer one
    /// was published.
    snapshot_version: u64,
    pub(super) started_at: Instant,
    pub(super) wall_clock: WallClock,
    /// The I/O state of each shard. A worker holds a shard's lock while it steps that shard.
    io_states: Arc<[Mutex<ShardIoState>]>,
    /// The pending messages for each shard, except for the inputs of this worker's own shard.
    outboxes: Vec<Vec<WorkerMessage>>,
    inputs: VecDeque<Input>,
    effects: Vec<Effect>,
    /// The point reads of the shard that is being stepped, which are submitted together after its last input.
    loads: Vec<ReadJob>,
    pause_detector: PauseDetector,
    watchdog: Watchdog,
    /// The received client requests that are not dispatched yet, where reads and writes wait briefly for
    /// peers to reconnect after a process pause.
    deferred_requests: Vec<QueuedRequest>,
    /// The read queues of this worker's open native connections.
    pub(super) read_queues: BTreeMap<ConnectionId, ReadQueue>,
    /// The parsed certificates of this worker's open native connections.
    pub(super) native_peers: BTreeMap<ConnectionId, Arc<NativePeer>>,
    /// The message queues of all workers.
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
            loads: Vec::new(),
            pause_detector: PauseDetector::new(Instant::now()),
            watchdog: Watchdog::default(),
            deferred_requests: Vec::new(),
            read_queues: BTreeMap::new(),
            native_peers: BTreeMap::new(),
            queues,
            control_events: VecDeque::new(),
        }
    }

    /// Runs the worker's event loop until `stop` is signaled.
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

    /// Waits until an event source is ready, and receives a batch of events from that source.
    pub(super) async fn poll_sources(
        &mut self,
        Sources { connection_events, inbox, events, messages, timer }: &mut Sources,
    ) {
        debug_assert!(
            self.inputs.is_empty() && self.control_events.is_empty(),
            "a worker must not sleep with pending work"
        );
        let due = lock(&self.io_states[self.index]).timer;
        let due = due.map(|due| self.started_at + Duration::from_micros(due));
        if timer.as_ref().map(|timer| timer.deadline()) != due {
            *timer = due.map(|due| Box::pin(tokio::time::sleep_until(due)));
        }
        tokio::select! {
            _ = connection_events.recv_many(events, RECV_BATCH_SIZE) => {}
            _ = inbox.messages.recv_many(messages, RECV_BATCH_SIZE) => {}
            // `run_once` starts by reading the commit progress.
            () = self.disk.changed(self.index) => {}
            () = self.reads[self.index].ready() => self.inputs.extend(self.reads[self.index].take()),
            _ = inbox.requests.recv_many(&mut self.deferred_requests, RECV_BATCH_SIZE) => {}
            Some(()) = OptionFuture::from(timer.as_mut()) => {
                lock(&self.io_states[self.index]).timer = None;
                self.inputs.push_back(Input::Timer);
            }
        }
        self.shared.refresh(&mut self.snapshot_version, &mut self.peer_snapshot);
        for event in events.drain(..) {
            self.on_connection_event(event);
        }
        for messages in messages.drain(..) {
            self.dispatch(self.index, messages);
        }
        let now = Instant::now();
        let should_defer = self.pause_detector.tick(now, self.shared.is_ready());
        if self.index == 0 && !should_defer {
            self.shared.pause_signal.renew(now);
        }
        let is_due = |queued: &mut QueuedRequest| {
            !should_defer
                || !matches!(
                    queued.request,
                    ClientRequest::Get(_)
                        | ClientRequest::Put(_)
                        | ClientRequest::Lock(_)
                        | ClientRequest::Range(_)
                        | ClientRequest::IndexQuery(_)
                        | ClientRequest::Watch(_)
                )
        };
        for QueuedRequest { shard, request, reply } in self.deferred_requests.extract_if(.., is_due) {
            self.outboxes[shard].push(WorkerMessage::Request(request, Requester::Local(reply)));
        }
    }

    /// Queues a message for `shard`, which may be this worker's own shard.
    pub(super) fn dispatch(&mut self, shard: usize, message: WorkerMessage) {
        match message {
            WorkerMessage::Input(input) if shard == self.index => self.inputs.push_back(input),
            WorkerMessage::Batch(batch) => {
                for message in batch {
                    self.dispatch(shard, message);
                }
            }
            WorkerMessage::ResumeReads(connection) => self.resume_reads(connection),
            WorkerMessage::Decoded(frame) => self.on_decoded(*frame),
            message => self.outboxes[shard].push(message),
        }
    }

    /// Keeps a connection's receive buffer space reserved until other workers have taken the messages
    /// forwarded to them, which bounds their queues.
    pub(super) fn retain_permit(&mut self, permit: RecvPermit) {
        if self.outboxes.len() > 1 {
            let permit = Arc::new(permit);
            let waiting = self.outboxes.iter_mut().filter(|batch| !batch.is_empty());
            for batch in waiting {
                batch.push(WorkerMessage::Permit(Arc::clone(&permit)));
            }
            if !self.control_events.is_empty() {
                self.control_events.push_back(ControlEvent::Permit(permit));
            }
        }
    }

    /// Queues a node-wide input, which shard 0 handles.
    pub(super) fn push_global_input(&mut self, input: Input) {
        self.dispatch(0, WorkerMessage::Input(input));
    }

    /// Processes this shard's pending inputs, and either processes or forwards the pending messages for other
    /// shards.
    pub(super) fn process(&mut self) {
        let io_states = Arc::clone(&self.io_states);
        loop {
            let mut inputs = std::mem::take(&mut self.inputs);
            self.run_once(self.index, &mut lock(&io_states[self.index]), &mut inputs);
            if self.inputs.is_empty() {
                // All inputs were handled, so reuse the allocation.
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
        // If that worker has exited, the node is stopping and this worker will also exit.
        let _ = self.queues[shard].send(message);
    }

    /// Runs a shard's state machine on `inputs` and the messages in its outbox, and performs the resulting
    /// effects.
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
                WorkerMessage::Cancel(connection, id) => {
                    inputs.extend(
                        io_state.native_watches.get(&(connection, id)).copied().map(Input::CancelWatch),
                    );
                }
                WorkerMessage::Control(control_event) => self.control_events.push_back(control_event),
                // `poll_sources` reads the new deadline in the next iteration.
                WorkerMessage::TimerChanged => {}
                WorkerMessage::Batch(_) | WorkerMessage::ResumeReads(_) | WorkerMessage::Decoded(_) => {
                    unreachable!("`dispatch` handles these")
                }
            }
        }
        io_state.cancel_abandoned_watches(started_at, inputs);
        self.report_commit_progress(shard, io_state, inputs);
        if inputs.is_empty() {
            return;
        }
        // The clock is read after the whole batch has arrived, so no write gets a timestamp from before its arrival.
        let now = self.now();
        let replica = Arc::clone(&self.replica);
        let timer = io_state.timer;
        let mut guard = replica.lock_shard(shard);
        let mut effects = std::mem::take(&mut self.effects);
        self.watchdog.before_steps();
        while let Some(input) = inputs.pop_front() {
            let label = StepLabel::from_input(&input);
            guard.step(now, input, &mut effects);
            for effect in effects.drain(..) {
                let queued = inputs.len();
                self.perform(shard, io_state, effect, inputs);
                debug_assert!(
                    !inputs
                        .range(queued..)
                        .any(|input| matches!(input, Input::Client { .. } | Input::Message { .. })),
                    "a request must not join a batch whose time has been read"
                );
            }
            if guard.is_global() || inputs.is_empty() {
                self.disk.flush();
            }
            self.watchdog.after_step(label, &guard, &self.shared);
        }
        self.effects = effects;
        self.reads[shard].read_all(&mut self.loads);
        if shard != self.index && io_state.timer != timer {
            self.send_to(shard, WorkerMessage::TimerChanged);
        }
    }

    /// Reads both clocks together, because a delay between the readings would look like clock skew.
    pub(super) fn now(&self) -> Now {
        Now {
            monotonic: gramme_step::Instant(self.started_at.elapsed().as_micros() as u64),
            wall_clock_us: (self.wall_clock)(),
        }
    }

    /// Queues an input that tells the shard which of its write batches are on disk, ahead of its other
    /// inputs.
    ///
    /// Otherwise, completed writes would appear to have timed out after a pause.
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
            let written = BatchSeq(written);
            let synced = BatchSeq(synced);
            inputs.push_front(Input::Committed { written, synced, log });
        }
    }

    /// Performs the effects that the replica produced at startup.
    pub(super) fn perform_startup_effects(&mut self, effects: Vec<Effect>) {
        let io_states = Arc::clone(&self.io_states);
        let mut inputs = VecDeque::new();
        let mut io_state = lock(&io_states[self.index]);
        for effect in effects {
            match effect {
                // The addresses are needed before the first peer is dialed.
                Effect::Addresses { .. } => {
                    self.control_events.push_back(ControlEvent::Effect(Box::new(effect)));
                }
                effect => self.perform(self.index, &mut io_state, effect, &mut inputs),
            }
        }
        self.disk.flush();
        self.reads[self.index].read_all(&mut self.loads);
        self.inputs.extend(inputs);
    }

    /// Performs one action (effect) that a shard's state machine requested. A result that is immediately
    /// available is appended to `inputs`.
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
            Effect::ProbeLink(peer) => {
                let probed = self.peer_snapshot.connection(peer).map(Connection::probe);
                inputs.extend(probed.map(|(packets, round_trip)| Input::LinkProbed {
                    peer,
                    packets,
                    round_trip_us: round_trip.as_micros() as u64,
                }));
            }
            Effect::Reply { request_id, mut response } => {
                response.name_nodes(|node| self.shared.node_name(node));
                if let Some((call, response)) = io_state.respond(&self.shared, request_id, response) {
                    self.respond_native(call, response);
                }
            }
            Effect::Load { load, hashed_key } => match self.disk.load_buffered(&hashed_key) {
                Some(row) => inputs.push_back(Input::Loaded { load, result: Ok(row) }),
                None => self.loads.push(ReadJob::Load { load, hashed_key }),
            },
            Effect::Scan { scan, rows, after, limit, priority } => {
                self.reads[shard].read(ReadJob::Scan { scan, rows, after, limit }, priority);
            }
            Effect::ReadIndex { read, rows } => self.reads[shard].read_index(read, rows),
            Effect::IndexDamaged(index) => {
                tracing::error!(%index, "an index does not match the stored objects; building it again on this node");
            }
            Effect::DirectoryDamaged => {
                tracing::error!(
                    "the key directory does not match the stored objects; building it again on this node"
                );
            }
            Effect::RunScripts(job) => scripts::submit(&self.shared, *job, self.queues[shard].clone()),
            Effect::Commit { shard, changes, version, sync, .. } => {
                self.disk.commit(shard, changes, version, sync);
            }
            Effect::ForwardToShard { shard, input } => self.dispatch(shard, WorkerMessage::Input(*input)),
            Effect::Flush => inputs.push_back(Input::Flush),
            Effect::SetTimer(at) => io_state.timer = Some(at.0),
            Effect::Corruption(partition) => self.disk.report_corruption(partition),
            Effect::Fatal(reason) => self.control_events.push_back(ControlEvent::Fatal(reason)),
            // Apply this directly, because any thread may step shard 0 and an older state must not overwrite
            // a newer one.
            Effect::Users(users) => self.shared.set_users(Authorizer::new(users, self.shared.clock.clone())),
            Effect::StrictKeys(patterns) => self.shared.set_strict_keys(patterns.into()),
            Effect::Addresses { .. } | Effect::Removed { .. } | Effect::TooOld(_) | Effect::SplitBrain => {
                self.send_to(0, WorkerMessage::Control(ControlEvent::Effect(Box::new(effect))));
            }
        }
    }
}

/// A pending write to a Redis database.
enum DatabaseWrite {
    Delete,
    Update(Key),
}

impl DatabaseWrite {
    fn of(request: &ClientRequest) -> Option<Self> {
        let ClientRequest::Put(put) = request else { return None };
        let is_database = put.key.is_crdt() && StrictKeys::database(put.key.bucket()).is_some();
        is_database.then(|| if put.change.is_delete() { Self::Delete } else { Self::Update(put.key.clone()) })
    }

    /// Returns `true` if a change of `strict_keys` could hide the written value.
    fn may_be_hidden(&self, shared: &Shared) -> bool {
        let Self::Update(key) = self else { return false };
        let now_ms = shared.clock.unix_time().as_millis() as u64;
        shared.strict_keys().is_some_and(|patterns| patterns.is_changing(key, now_ms))
    }
}

fn lock(io_state: &Mutex<ShardIoState>) -> MutexGuard<'_, ShardIoState> {
    io_state.lock().expect("no worker continues after another has panicked")
}

impl ShardIoState {
    fn register(&mut self, request: ClientRequest, mut requester: Requester, started_at: Instant) -> Input {
        if let Requester::Local(reply) = &mut requester {
            // The replica's own limits apply from here on.
            reply.leave_queue();
        }
        self.next_request_id += 1;
        let request_id = ClientRequestId(self.next_request_id);
        let operation = Operation::from_request(&request);
        let subject = matches!(requester, Requester::Native(_)).then(|| Subject::of(&request)).flatten();
        let is_watch = matches!(request, ClientRequest::Watch(_));
        let database_write = DatabaseWrite::of(&request);
        if is_watch {
            self.next_watch_sweep.get_or_insert(started_at + WATCH_SWEEP_INTERVAL);
            if let Requester::Native(NativeCall { connection, id, .. }) = &requester {
                self.native_watches.insert((connection.id(), *id), request_id);
            }
        }
        self.pending.insert(
            request_id,
            PendingRequest { requester, operation, subject, is_watch, database_write, started_at },
        );
        Input::Client { request_id, request }
    }

    /// Queues the cancellation of the watches whose client has gone, if a search is due.
    fn cancel_abandoned_watches(&mut self, now: Instant, inputs: &mut VecDeque<Input>) {
        if self.next_watch_sweep.take_if(|due| *due <= now).is_none() {
            return;
        }
        for (request_id, pending) in self.pending.iter().filter(|(_, pending)| pending.is_watch) {
            self.next_watch_sweep = Some(now + WATCH_SWEEP_INTERVAL);
            if pending.requester.is_gone() {
                inputs.push_back(Input::CancelWatch(*request_id));
            }
        }
    }

    /// Completes a pending client request and records its latency, delivering the response to a local task or
    /// returning it for a native connection.
    ///
    /// Sends the response directly to an in-process requester. For a native client, returns the response for
    /// the caller to send.
    fn respond(
        &mut self,
        shared: &Shared,
        request_id: ClientRequestId,
        mut response: Response,
    ) -> Option<(NativeCall, Response)> {
        let PendingRequest { requester, operation, subject, is_watch, database_write, started_at } =
            self.pending.remove(&request_id)?;
        if is_watch && let Requester::Native(NativeCall { connection, id, .. }) = &requester {
            self.native_watches.remove(&(connection.id(), *id));
        }
        if let Some(write) = database_write {
            shared.database_writes.fetch_add(1, Ordering::Relaxed);
            // The listing that checks the change starts only after this node has its announcement. It therefore finds every
            // write that was acknowledged here, but may have missed this one.
            if matches!(response, Response::Put(Ok(_))) && write.may_be_hidden(shared) {
                response = Response::Put(Err(PutError::Unconfirmed(Interruption::PatternChange)));
            }
        }
        let interface = match &requester {
            Requester::Local(reply) => reply.interface(),
            Requester::Native(_) => Some(Interface::Native),
        };
        // The time for which a watch waits is not latency.
        if let Some(interface) = interface.filter(|_| !is_watch) {
            let latency = started_at.elapsed();
            shared.record_request(interface, operation, &response, latency);
            if let (Some(subject), Requester::Native(NativeCall { connection, .. })) = (subject, &requester)
                && latency >= shared.slow_log.threshold()
            {
                subject.observe(shared, interface, &connection.remote_address(), None, &response, latency);
            }
            if matches!(response, Response::Put(Err(PutError::Rejected(MutationError::TooLarge { .. })))) {
                shared.rejections.record(Rejection::TooLarge, &interface.name());
            }
        }
        match requester {
            Requester::Local(reply) => {
                reply.send(response);
                None
            }
            Requester::Native(call) => Some((call, response)),
        }
    }
}
