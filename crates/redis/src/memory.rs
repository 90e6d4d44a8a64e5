//! The memory rules for Redis requests and replies.
//!
//! A connection has a single reservation, because a task that waits for one reservation while it holds another can
//! deadlock. Before the connection reads input or runs a batch, it resizes the reservation to what it then owns:
//! its input, its open `MULTI` block, and the units of the batch. A unit that was dropped therefore needs no release.
//!
//! The limit applies to each unit, so that errors do not depend on how requests were batched. [`RequestMemory`]
//! enforces it while a unit is planned, and [`ReplyMemory`] while it runs.

use gramme_connections::reservation::{MemoryTimeout, Reservation};
use gramme_resp::Reply;
use gramme_runtime::metrics::Rejection;
use parking_lot::{Mutex, MutexGuard};

use crate::error::{Outcome, exceeds_memory_limit, out_of_memory, try_again};
use crate::plan::Plan;
use crate::session::Session;
use crate::unit::{BatchSize, SMALL_BATCH_COMMANDS};

/// The estimated memory for one step and its small reply, in bytes.
pub(crate) const STEP_BYTES: usize = 512;
/// The size of a reply that the memory of its step includes, in bytes.
const SMALL_REPLY_BYTES: usize = STEP_BYTES / 2;
/// The size in bytes above which a reply that needs no key access must have memory as soon as it is planned.
const LARGE_REPLY_BYTES: usize = 1 << 10;

/// Returns the memory limit of a unit and its replies, in bytes.
pub(crate) fn max_unit_bytes(session: &Session) -> usize {
    session.server.handle.shared.memory.max_request_bytes()
}

/// Counts a request that cannot wait for memory, and returns its error.
fn reject(session: &Session) -> Reply {
    session.server.handle.shared.rejections.record(Rejection::Memory, &session.peer.ip());
    out_of_memory()
}

/// Reserves memory for a reply that cannot be dropped and computed again, and therefore does not wait.
pub(crate) fn reserve_now(session: &Session, reservation: &mut Reservation, reply: Reply) -> Outcome {
    let bytes = reply.size().saturating_sub(STEP_BYTES);
    let fits = reservation.bytes() + bytes <= max_unit_bytes(session) && reservation.try_grow(bytes);
    if fits { Ok(reply) } else { Err(reject(session)) }
}

/// The memory of a connection's requests, including the unit that is being received or planned.
pub(crate) struct RequestMemory<'a> {
    pub(crate) session: &'a mut Session,
    pub(crate) reservation: &'a mut Reservation,
    pub(crate) input_bytes: usize,
    pub(crate) parser_bytes: usize,
    /// The earlier units of the batch.
    pub(crate) batch: BatchSize,
    /// The admitted commands of the unit.
    pub(crate) unit: BatchSize,
}

impl RequestMemory<'_> {
    fn unit_bytes(&self) -> usize {
        let queued = self.session.state.multi.as_ref().map_or(0, |multi| multi.memory);
        self.parser_bytes + queued + self.unit.bytes
    }

    fn total_bytes(&self) -> usize {
        self.input_bytes + self.batch.bytes + self.unit_bytes()
    }

    /// Returns an error if the unit exceeds the limit.
    pub(crate) fn check(&self) -> Outcome<()> {
        if self.unit_bytes() > max_unit_bytes(self.session) {
            return Err(exceeds_memory_limit(&self.session.server, &self.session.peer.ip()));
        }
        Ok(())
    }

    /// Adds an `EXEC` to the unit, whose queued commands have `arguments` bytes.
    pub(crate) fn admit_exec(&mut self, arguments: usize) -> Outcome<()> {
        self.unit += BatchSize { commands: 1, bytes: Reply::NullArray.size() + arguments };
        self.check()
    }

    /// Adds a command's plan and its `arguments` bytes to the unit. Returns an error if the unit exceeds the limit, or
    /// if there is no memory for a large reply.
    pub(crate) fn admit(&mut self, plan: &Plan, arguments: usize) -> Outcome<()> {
        let (bytes, reply) = match plan {
            Plan::Done(reply) => (reply.size(), Some(reply)),
            Plan::Steps(steps, _) => (steps.len() * STEP_BYTES, None),
            Plan::Barrier(barrier) => (STEP_BYTES + barrier.reply_bytes(), None),
            Plan::PubSub(_) => (STEP_BYTES, None),
        };
        self.unit += BatchSize { commands: 1, bytes: bytes + arguments };
        // Such a command has already modified the session, so it must not fail.
        if matches!(reply, Some(Reply::SimpleString(_) | Reply::Map(_)))
            && self.batch.commands + self.unit.commands <= SMALL_BATCH_COMMANDS
            && self.session.state.multi.as_ref().is_none_or(|multi| multi.commands.is_empty())
        {
            return Ok(());
        }
        self.check()?;
        // Other plans are about as large as their requests, so the whole batch can wait for their memory.
        // A barrier ends its batch, so only a block can have many.
        let holds_reply = reply.is_some() || (plan.is_barrier() && self.unit.commands > 1);
        let is_amplified = holds_reply && bytes > LARGE_REPLY_BYTES + arguments;
        if is_amplified && !self.reservation.try_resize(self.total_bytes()) {
            return Err(reject(self.session));
        }
        Ok(())
    }

    /// Reserves the memory of the requests. Returns `false` if there is none.
    pub(crate) fn try_reserve(self) -> bool {
        self.reservation.try_resize(self.total_bytes())
    }

    /// Waits for the memory of the requests, and releases all other memory.
    pub(crate) async fn reserve(self) -> Outcome<()> {
        self.reservation.resize(self.total_bytes()).await.map_err(try_again)
    }
}

/// The memory for the replies of concurrent gets and puts.
pub(crate) struct ReplyMemory<'a> {
    session: &'a Session,
    reservation: Mutex<&'a mut Reservation>,
    /// The size to which the reservation may grow, in bytes.
    max_bytes: usize,
    /// The error of the first reply that exceeded `max_bytes`, so that the rejection is counted once.
    too_large: Option<Reply>,
}

/// The size of a connection's reservation at some time, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct MemoryMark(usize);

impl<'a> ReplyMemory<'a> {
    /// Creates the memory for units that run together, and share the limit of one unit.
    pub(crate) fn for_batch(session: &'a Session, reservation: &'a mut Reservation) -> Self {
        Self {
            session,
            reservation: Mutex::new(reservation),
            max_bytes: max_unit_bytes(session),
            too_large: None,
        }
    }

    /// Creates the memory for a unit that runs alone. Only its `own_bytes` count toward the limit.
    pub(crate) fn for_unit(session: &'a Session, reservation: &'a mut Reservation, own_bytes: usize) -> Self {
        let max_bytes = reservation.bytes() + max_unit_bytes(session).saturating_sub(own_bytes);
        Self { max_bytes, ..Self::for_batch(session, reservation) }
    }

    fn lock(&self) -> MutexGuard<'_, &'a mut Reservation> {
        self.reservation.lock()
    }

    fn reservation(&mut self) -> &mut Reservation {
        self.reservation.get_mut()
    }

    /// Creates an empty permit.
    pub(crate) const fn permit(&self) -> ReplyPermit<'_, 'a> {
        ReplyPermit { memory: self, bytes: 0 }
    }

    /// Reserves memory for a reply until it is sent. Returns `false` if there is none, or if it would exceed the limit.
    pub(crate) fn try_reserve(&self, bytes: usize) -> bool {
        let mut permit = self.permit();
        let fits = permit.try_grow(bytes);
        permit.keep();
        fits
    }

    pub(crate) fn is_within_limit(&mut self, additional: usize) -> bool {
        self.reservation().bytes() + additional <= self.max_bytes
    }

    /// Waits until `try_reserve` is certain to succeed for `bytes`. Records a timeout in `timeout`, and fails without
    /// waiting if one is recorded.
    pub(crate) async fn wait(&mut self, bytes: usize, timeout: &mut Option<MemoryTimeout>) -> Outcome<()> {
        if !self.is_within_limit(bytes) {
            let count = || exceeds_memory_limit(&self.session.server, &self.session.client_id());
            return Err(self.too_large.get_or_insert_with(count).clone());
        }
        if timeout.is_none() {
            *timeout = self.reservation().prepare(bytes).await.err();
        }
        timeout.map_or(Ok(()), |timeout| Err(try_again(timeout)))
    }

    /// Returns the memory in use, for [`Self::release_since`].
    pub(crate) fn mark(&mut self) -> MemoryMark {
        MemoryMark(self.reservation().bytes())
    }

    /// Releases the memory of the replies that were reserved after `mark`, and have been dropped.
    pub(crate) fn release_since(&mut self, mark: MemoryMark) {
        let bytes = self.reservation().bytes();
        self.reservation().undo_grow(bytes.saturating_sub(mark.0));
    }

    /// Returns the memory that no reply uses to the node's pool.
    pub(crate) fn shrink_to_fit(&mut self) {
        self.reservation().shrink_to_fit();
    }
}

/// Memory for replies that becomes available to the connection's other replies when it is dropped.
pub(crate) struct ReplyPermit<'m, 'a> {
    memory: &'m ReplyMemory<'a>,
    bytes: usize,
}

impl ReplyPermit<'_, '_> {
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds the memory for one reply. Returns `false` if there is none, or if it would exceed the limit.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        if bytes <= SMALL_REPLY_BYTES {
            return true;
        }
        let mut reservation = self.memory.lock();
        let fits = reservation.bytes() + bytes <= self.memory.max_bytes && reservation.try_grow(bytes);
        self.bytes += if fits { bytes } else { 0 };
        fits
    }

    /// Keeps the memory until the replies are sent.
    pub(crate) fn keep(mut self) {
        self.bytes = 0;
    }
}

impl Drop for ReplyPermit<'_, '_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.memory.lock().undo_grow(self.bytes);
        }
    }
}
