//! Starts the reads of a native client only as fast as that client receives their replies.
//!
//! Each connection has a window, which covers its running reads and its unsent replies. Further reads wait in order.
//! The size of a reply is unknown until its read has finished, so a running read counts with an estimate from the
//! connection's latest replies. The window is half of the send buffer, to leave room for a low estimate. Only a
//! reply that still does not fit is replaced with an error.
//!
//! The windows share a fair pool, in which all connections with the same certificate name have one share. A connection with
//! an empty window can always start a read, so it never waits for another connection. The node keeps receiving from a
//! connection whose reads wait, because its writes, cancellations and pings use the same stream.

use std::collections::VecDeque;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use gramme_admission::{FairPool, Permit};
use gramme_api::{ClientRequest, Response};
use gramme_quorum::GetError;
use gramme_ring::NodeId;
use gramme_transport::raw::{Connection, ConnectionId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::worker::{NativeCall, Worker, WorkerMessage};
use crate::metrics::{Interface, Operation, Rejection};

/// The maximum size of a connection's window, in bytes.
const WINDOW_BYTES: usize = 4 << 20;
/// The part of each window that needs no memory from the pool, in bytes.
const UNPOOLED_BYTES: usize = 64 << 10;
/// The estimated size of a reply on a new connection, in bytes.
const INITIAL_ESTIMATE_BYTES: usize = 256 << 10;
/// The minimum size with which a reply counts, in bytes. It limits the number of frames in the send buffer.
const MIN_REPLY_BYTES: usize = 1 << 10;
/// The maximum number of waiting reads per connection, which is the client's limit on concurrent calls.
const MAX_WAITING_READS: usize = 4_096;

/// The memory that the reads of all native clients share, by the ID of the name in their certificates.
pub(super) struct ReadPools {
    /// The share of the transport's send memory that the windows may cover.
    pub(super) windows: Arc<FairPool<NodeId>>,
    pub(super) waiting: Arc<FairPool<NodeId>>,
}

impl ReadPools {
    /// Creates the pools of a node that has `bytes` for the messages of native clients in each direction.
    pub(super) fn new(bytes: u64) -> Self {
        Self { windows: FairPool::new(bytes / 2), waiting: FairPool::new(bytes / 8) }
    }
}

/// The properties of the frame in which a request has arrived.
#[derive(Clone, Copy)]
pub(super) struct Arrival {
    pub(super) id: u64,
    pub(super) bytes: usize,
    /// The time after which the client no longer waits for the reply.
    pub(super) expires_at: Option<Instant>,
}

/// The waiting reads of one connection. It belongs to the worker that receives the connection's events.
pub(super) struct ReadQueue {
    connection: Connection,
    window: Arc<Window>,
    waiting: VecDeque<WaitingRead>,
}

struct WaitingRead {
    arrival: Arrival,
    request: ClientRequest,
    _memory: Permit<NodeId>,
}

impl ReadQueue {
    fn new(connection: &Connection, pools: &ReadPools, worker: mpsc::UnboundedSender<WorkerMessage>) -> Self {
        let usage = Usage {
            running: 0,
            unsent_bytes: 0,
            estimate: INITIAL_ESTIMATE_BYTES,
            permit: None,
            is_blocked: false,
        };
        let window = Window {
            connection: connection.id(),
            client: connection.role_id(),
            pool: Arc::clone(&pools.windows),
            worker,
            usage: Mutex::new(usage),
        };
        Self { connection: connection.clone(), window: Arc::new(window), waiting: VecDeque::new() }
    }

    /// Removes the oldest read whose client still waits, if the window has room for it.
    fn pop(&mut self) -> Option<(ClientRequest, NativeCall)> {
        let now = Instant::now();
        while self.waiting.front().is_some_and(|read| read.arrival.expires_at.is_some_and(|at| at < now)) {
            self.waiting.pop_front();
        }
        if self.waiting.is_empty() {
            self.waiting.shrink_to_fit();
            return None;
        }
        let slot = Some(self.window.try_start()?);
        let WaitingRead { arrival, request, .. } = self.waiting.pop_front()?;
        Some((request, NativeCall { connection: self.connection.clone(), id: arrival.id, slot }))
    }

    /// Removes the read with this call ID. Returns `false` if no such read is waiting.
    pub(super) fn cancel(&mut self, id: u64) -> bool {
        let position = self.waiting.iter().position(|read| read.arrival.id == id);
        position.and_then(|position| self.waiting.remove(position)).is_some()
    }
}

impl Worker {
    /// Starts or queues a native client's get or range query, or rejects it if too many are waiting.
    pub(super) fn on_native_read(
        &mut self,
        connection: &Connection,
        arrival: Arrival,
        request: ClientRequest,
    ) {
        let pools = &self.shared.read_pools;
        let queue = match self.read_queues.entry(connection.id()) {
            Entry::Occupied(entry) => entry.into_mut(),
            // Frames can arrive after the event that removes the queue.
            Entry::Vacant(_) if connection.is_closed() => return,
            Entry::Vacant(entry) => {
                entry.insert(ReadQueue::new(connection, pools, self.queues[self.index].clone()))
            }
        };
        if queue.waiting.is_empty()
            && let Some(slot) = queue.window.try_start()
        {
            return self.start_native(
                request,
                NativeCall { slot: Some(slot), ..NativeCall::new(connection, arrival.id) },
            );
        }
        let bytes = (size_of::<WaitingRead>() + arrival.bytes) as u64;
        if queue.waiting.len() < MAX_WAITING_READS
            && let Some(memory) = pools.waiting.try_acquire(connection.role_id(), bytes)
        {
            return queue.waiting.push_back(WaitingRead { arrival, request, _memory: memory });
        }
        self.shared.rejections.record(Rejection::Memory, &connection.remote_address());
        let response = match request {
            ClientRequest::Range(_) => Response::Range(Err(GetError::Overloaded)),
            ClientRequest::IndexQuery(_) => Response::IndexQuery(Err(GetError::Overloaded)),
            _ => Response::Get(Err(GetError::Overloaded)),
        };
        self.shared.record_request(
            Interface::Native,
            Operation::from_request(&request),
            &response,
            Duration::ZERO,
        );
        self.respond_native(NativeCall::new(connection, arrival.id), response);
    }

    /// Starts as many of a connection's waiting reads as its window allows.
    pub(super) fn resume_reads(&mut self, connection: ConnectionId) {
        while let Some((request, call)) = self.read_queues.get_mut(&connection).and_then(ReadQueue::pop) {
            self.start_native(request, call);
        }
    }
}

/// The running reads and unsent replies of one connection. Any thread may finish a read.
struct Window {
    connection: ConnectionId,
    client: NodeId,
    pool: Arc<FairPool<NodeId>>,
    /// The worker that owns the connection's [`ReadQueue`].
    worker: mpsc::UnboundedSender<WorkerMessage>,
    usage: Mutex<Usage>,
}

struct Usage {
    running: usize,
    unsent_bytes: usize,
    /// The expected size of a reply, in bytes. It rises immediately, and falls gradually.
    estimate: usize,
    permit: Option<Permit<NodeId>>,
    /// Whether a read could not start, so that the next change must wake the worker.
    is_blocked: bool,
}

impl Usage {
    const fn bytes(&self) -> usize {
        self.running * self.estimate + self.unsent_bytes
    }
}

impl Window {
    fn try_start(self: &Arc<Self>) -> Option<ReadSlot> {
        let mut usage = self.usage();
        let is_empty = usage.bytes() == 0;
        let bytes = usage.bytes() + usage.estimate;
        let fits = (is_empty || bytes <= WINDOW_BYTES) && self.try_reserve(&mut usage.permit, bytes);
        if !fits && !is_empty {
            usage.is_blocked = true;
            return None;
        }
        usage.running += 1;
        Some(ReadSlot { window: Arc::clone(self), stage: Stage::Running })
    }

    /// Resizes `permit` to cover a window of `bytes`. Returns `false` if the pool does not allow that.
    fn try_reserve(&self, permit: &mut Option<Permit<NodeId>>, bytes: usize) -> bool {
        let pooled = bytes.saturating_sub(UNPOOLED_BYTES) as u64;
        if pooled == 0 {
            *permit = None;
            return true;
        }
        if let Some(permit) = permit {
            return permit.resize(pooled);
        }
        *permit = self.pool.try_acquire(self.client, pooled);
        permit.is_some()
    }

    fn update(&self, change: impl FnOnce(&mut Usage)) {
        let mut usage = self.usage();
        change(&mut usage);
        let bytes = usage.bytes();
        // Replies that exceed their estimate already exist. The transport limits their memory.
        self.try_reserve(&mut usage.permit, bytes);
        let was_blocked = std::mem::take(&mut usage.is_blocked);
        drop(usage);
        if was_blocked {
            // If the worker has exited, the node is stopping.
            let _ = self.worker.send(WorkerMessage::ResumeReads(self.connection));
        }
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock()
    }
}

/// The share of one read in its connection's window, which is released when dropped.
pub(super) struct ReadSlot {
    window: Arc<Window>,
    stage: Stage,
}

#[derive(Clone, Copy)]
enum Stage {
    Running,
    Unsent { bytes: usize },
}

impl ReadSlot {
    /// Records that the read has returned `result_bytes`, or has failed if that is `None`.
    pub(super) fn finish(&mut self, result_bytes: Option<usize>) {
        debug_assert!(matches!(self.stage, Stage::Running), "a read has one reply");
        let bytes = result_bytes.unwrap_or(0).max(MIN_REPLY_BYTES);
        self.stage = Stage::Unsent { bytes };
        self.window.update(|usage| {
            usage.running -= 1;
            usage.unsent_bytes += bytes;
            // Otherwise, the errors of an overloaded node would let more reads start.
            if result_bytes.is_some() {
                usage.estimate = bytes.max(usage.estimate - usage.estimate / 8);
            }
        });
    }
}

impl Drop for ReadSlot {
    fn drop(&mut self) {
        let stage = self.stage;
        self.window.update(|usage| match stage {
            Stage::Running => usage.running -= 1,
            Stage::Unsent { bytes } => usage.unsent_bytes -= bytes,
        });
    }
}
