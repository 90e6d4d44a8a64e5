//! Combines the CRDT commands that wait for one key into a single put.
//!
//! A CRDT write reads, encodes, logs and replicates the key's whole state. If each of many clients did that
//! separately, one hot key would occupy the shard, the disk and the network. A key therefore runs one *batch*
//! at a time. Commands that arrive in the meantime wait, and then run back to back as the next batch.
//!
//! If a batch fails for a reason that may concern only one of its puts, such as the size limit, nothing has
//! been written, and each put runs again by itself.
//!
//! A batch with scripts is sized to take about a tenth of a second, judging by the previous one. Its puts then
//! stay within their time limits.
//!
//! After a batch that wrote a large value, the next one is delayed in proportion to the time that it took. A
//! large hot key then gets larger batches, and leaves most of the node's time to other keys. A collection with patches
//! is not delayed, because its large writes are rare.

use gramme_api::HashedKey;
use gramme_base::debug_panic;
use gramme_object::{Key, Mutation, WriteOp};
use gramme_quorum::{GetOptions, Interruption, PutError, PutOptions};
use gramme_shard::ShardContext;
use gramme_step::{Instant, RequestId, StepContext};
use gramme_wire::peer::{Put, PutOutput};

use super::is_disk_behind;
use super::queue::{Running, WaitingPut};
use crate::Coordinator;
use crate::dedup::PutId;
use crate::forward::not_coordinator;
use crate::get::MAX_SESSION_CONTEXTS;
use crate::local_get::Witness;
use crate::table::Entry;

/// The maximum number of puts in a batch.
pub(super) const MAX_BATCH_PUTS: usize = 64;
/// The number of commands beyond which a batch accepts no more puts. One command can copy a whole value.
const MAX_BATCH_COMMANDS: usize = 1_024;
/// The total size of commands, in bytes, beyond which a batch accepts no more puts.
const MAX_BATCH_BYTES: usize = 256 << 10;
/// The time that the scripts of a batch should take, in microseconds.
const BATCH_SCRIPTS_US: u64 = 100_000;
/// The size of a written value, in bytes, from which the next batch is delayed.
const LARGE_WRITE_BYTES: usize = 64 << 10;
/// The delay after a large write, as a multiple of its duration.
const DELAY_FACTOR: u64 = 3;
const MAX_DELAY_US: u64 = 250_000;
/// The interval at which an ordered queue checks whether the disk has caught up, in microseconds.
const DISK_RETRY_US: u64 = 2_000;

/// Counts the puts of a batch against its limits.
#[derive(Default)]
pub(super) struct BatchLimits {
    max_puts: usize,
    puts: usize,
    bytes: usize,
    commands: usize,
    sessions: usize,
}

impl BatchLimits {
    pub(super) fn new(max_puts: usize) -> Self {
        Self { max_puts, ..Self::default() }
    }

    /// Returns the maximum number of puts in the batch that follows one whose `puts` had scripts that took `duration_us`.
    pub(super) fn puts_after_scripts(puts: usize, duration_us: u64) -> usize {
        ((puts as u64 * BATCH_SCRIPTS_US / duration_us.max(1)) as usize).clamp(1, MAX_BATCH_PUTS)
    }

    /// Counts a put, and returns `true` if the batch is still within its limits.
    pub(super) fn add(&mut self, put: &Put) -> bool {
        self.puts += 1;
        self.bytes += put.mutation.size();
        self.commands += put.mutation.commands().len();
        self.sessions += put.read_options.session.len();
        self.puts <= self.max_puts
            && self.bytes <= MAX_BATCH_BYTES
            && self.commands <= MAX_BATCH_COMMANDS
            && self.sessions <= MAX_SESSION_CONTEXTS
    }
}

impl Coordinator {
    /// Starts a put that this node can coordinate, unless it must wait for a lock or in its key's queue. A put that waits
    /// loses its `witness`.
    pub(crate) fn start_or_queue_put(
        &mut self,
        local: &mut ShardContext<'_>,
        put_id: PutId,
        hashed_key: HashedKey,
        put: Put,
        witness: Option<Witness>,
    ) {
        if !put.key.is_crdt() {
            return self.start_put(local, put_id, hashed_key, put, witness);
        }
        let cx = &mut *local.cx;
        if self.is_overloaded_for(cx, &put.order) {
            cx.stats.requests_overloaded += 1;
            return self.complete(cx, put_id, Err(PutError::Overloaded));
        }
        let Some(put) = self.pass_gate(cx, put_id, put) else { return };
        if put.order.is_barrier() {
            if !self.put_queues.add_barrier(cx, &self.memory, put_id, put) {
                self.complete(cx, put_id, Ok(PutOutput::default()));
            }
        } else if let Some(put) = self.put_queues.enter(cx, &self.memory, put_id, put) {
            self.start_put(local, put_id, hashed_key, put, witness);
        }
    }

    /// Starts the next batch of the key that was delayed under `id`.
    pub fn on_put_batch_timer(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(key) = self.put_queues.end_delay(id) else { return debug_panic!("no key is delayed") };
        self.hand_over_waiting_puts(local, &key);
        // A put that is rejected loses its place.
        if self.put_queues.is_ordered(&key) && is_disk_behind(local) {
            return self.advance_queue(local.cx, key, DISK_RETRY_US);
        }
        let puts = self.put_queues.take_batch(local.cx, &key);
        let Some(first) = puts.first() else { return self.advance_queue(local.cx, key, 0) };
        let put_id = first.put_id;
        let now = local.cx.now.monotonic;
        let mut put = if puts.len() == 1 { first.put.clone() } else { combine(&first.put, &puts) };
        let deadline = puts.iter().map(Entry::deadline).fold(first.deadline(), Instant::min);
        put.options.timeout_ms = (deadline.since(now) / 1_000) as u32;
        local.cx.stats.puts_combined += puts.len() as u64 - 1;
        self.put_queues.start_batch(now, key, puts);
        self.start_again(local, put_id, put, None);
    }

    /// Leaves the waiting puts of a key to its new coordinator, which cannot start any key until they have ended.
    fn hand_over_waiting_puts(&mut self, local: &mut ShardContext<'_>, key: &Key) {
        if self.draining.is_empty() {
            return;
        }
        for (id, put_id) in self.put_queues.unordered_puts(key) {
            if self.draining.remove(&Some(put_id))
                && let Some(WaitingPut { put, .. }) = self.put_queues.take(local.cx, id)
            {
                match self.dedup.is_forwarded(put_id) {
                    true => self.complete(local.cx, put_id, Err(not_coordinator(local.cx.local_id()))),
                    false => {
                        self.start_forward(local, put_id, local.cluster.map.hash_key(key.clone()), put, None);
                    }
                }
            }
        }
    }

    /// Fails a put that is still waiting at its deadline.
    pub(super) fn on_queued_put_deadline(&mut self, cx: &mut StepContext, id: RequestId) {
        if let Some(waiting) = self.put_queues.take(cx, id) {
            cx.stats.requests_overloaded += 1;
            self.complete(cx, waiting.put_id, Err(PutError::Overloaded));
        }
    }

    /// Sends each put of a batch that has ended its part of the outcome, and schedules the key's next batch.
    pub(super) fn complete_batch(
        &mut self,
        cx: &mut StepContext,
        put_id: PutId,
        batch: Running,
        outcome: Result<PutOutput, PutError>,
    ) {
        let Running { key, started_at, written_bytes, mut puts, .. } = batch;
        let now_ms = cx.now.wall_clock_us / 1_000;
        let is_late =
            |each: &Entry<WaitingPut>| each.put.options.start_by_ms.is_some_and(|limit| limit <= now_ms);
        match outcome {
            outcome if puts.is_empty() => self.complete(cx, put_id, outcome),
            Ok(mut result) => {
                let mut replies = std::mem::take(&mut result.replies).into_iter();
                for WaitingPut { put_id, put, .. } in puts.into_iter().map(|each| each.state) {
                    let replies = replies.by_ref().take(put.mutation.commands().len()).collect();
                    self.complete(cx, put_id, Ok(PutOutput { replies, ..result.clone() }));
                }
            }
            Err(PutError::Overloaded) if puts.iter().any(is_late) => {
                for late in puts.extract_if(.., |each| is_late(each)) {
                    self.complete(cx, late.put_id, Err(PutError::Overloaded));
                }
                self.put_queues.put_back(cx, &key, puts);
            }
            Err(error) if may_concern_one_put(&error) => {
                for put in &mut puts {
                    put.is_separate = true;
                }
                self.put_queues.put_back(cx, &key, puts);
            }
            Err(error) => {
                for each in puts {
                    self.complete(cx, each.put_id, Err(error.clone()));
                }
            }
        }
        let is_large = written_bytes >= LARGE_WRITE_BYTES;
        let delay_us = if is_large { DELAY_FACTOR * cx.now.monotonic.since(started_at) } else { 0 };
        self.advance_queue(cx, key, delay_us.min(MAX_DELAY_US));
    }

    /// Continues with the requests that wait for `key` after a put has left its queue.
    pub(super) fn advance_queue(&mut self, cx: &mut StepContext, key: Key, delay_us: u64) {
        for barrier in self.put_queues.advance(cx, key, delay_us) {
            self.complete(cx, barrier, Ok(PutOutput::default()));
        }
    }
}

/// Returns the put that runs the commands of all `puts`, which begin with `first`.
fn combine(first: &Put, puts: &[Entry<WaitingPut>]) -> Put {
    let puts = || puts.iter().map(|each| &each.put);
    let commands = puts().flat_map(|put| put.mutation.commands()).cloned().collect();
    let mut session: Vec<_> = puts().flat_map(|put| &put.read_options.session).cloned().collect();
    session.dedup();
    let start_by_ms = puts().filter_map(|put| put.options.start_by_ms).min();
    Put {
        key: first.key.clone(),
        mutation: Mutation::new(WriteOp::Commands(commands)),
        options: PutOptions { start_by_ms, ..first.options },
        read_options: GetOptions { session, ..first.read_options },
        // A holder's put is exempt from some limits, and so is its batch.
        order: puts().find(|put| put.order.ticket().is_some()).unwrap_or(first).order.clone(),
        timestamp_limit: puts().filter_map(|put| put.timestamp_limit).min(),
    }
}

/// Returns `true` if a batch wrote nothing, and some of its puts may succeed by themselves.
const fn may_concern_one_put(error: &PutError) -> bool {
    matches!(
        error,
        PutError::Rejected(_)
            | PutError::Context(_)
            | PutError::DiskFull
            | PutError::UnverifiedValue
            | PutError::Disk
            | PutError::NoCoordinator(_)
            | PutError::Interrupted(Interruption::Lock)
    )
}

/// Returns `true` if the put consists only of commands that can follow those of other puts.
fn can_join_batch(put: &Put) -> bool {
    !put.mutation.commands().is_empty()
        && put.mutation.is_unconditional()
        && !put.options.return_body
        && !put.order.uses_copy()
        && (put.options.may_share_token || !put.key.is_strict())
}

/// Returns `true` if the put gains from waiting for its key's next batch, because it reads the key.
pub(super) fn is_combinable(put: &Put) -> bool {
    can_join_batch(put) && put.mutation.depends_on_value()
}

pub(super) fn can_share_batch(first: &Entry<WaitingPut>, next: &Entry<WaitingPut>, now: Instant) -> bool {
    // A batch has the earliest deadline of its puts, which must not be much too early for any of them.
    let ours = first.deadline().since(now);
    let theirs = next.deadline().since(now);
    [first, next].iter().all(|each| !each.is_separate && can_join_batch(&each.put))
        && shared_options(&first.put) == shared_options(&next.put)
        // Other commands must not run at an earlier time, at which the key may not have expired yet.
        && first.put.timestamp_limit.is_some() == next.put.timestamp_limit.is_some()
        && ours.min(theirs) >= ours.max(theirs) / 2
}

/// Returns the options of a put, without those in which the puts of one batch may differ.
pub(super) fn shared_options(Put { options, read_options, .. }: &Put) -> (PutOptions, GetOptions) {
    let write = PutOptions { timeout_ms: 0, start_by_ms: None, ..*options };
    (write, GetOptions { timeout_ms: 0, session: Vec::new(), ..*read_options })
}
