//! Deduplicates puts.
//!
//! A put must be applied only once, even if it arrives twice. Otherwise the duplicate would appear as a
//! sibling that no client wrote. A node therefore records the ID of each put that it accepts until a few
//! seconds after the deadline, and responds to duplicates with the original outcome. Later duplicates cannot
//! occur: the transport never repeats a message, and messages on a broken connection are lost.
//!
//! The table holds tens of thousands of entries, and a completed entry is usually not accessed again until it
//! is evicted. Entries are therefore stored in a single ring buffer and keep no other allocations alive.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use foldhash::quality::FixedState;
use gramme_base::planted;
use gramme_object::{Key, Reply};
use gramme_quorum::PutError;
use gramme_ring::NodeId;
use gramme_step::{ClientRequestId, Instant, RequestId, Table};
use gramme_vclock::Context;
use gramme_wire::peer::{Put, PutOutput};
use smallvec::SmallVec;

/// The maximum number of puts in the deduplication table. Beyond this, the oldest are evicted early.
const MAX_ENTRIES: usize = 1 << 16;

/// The maximum number of CRDT command replies that the deduplication table stores for one put.
const MAX_STORED_REPLIES: usize = 4;

/// The maximum number of entries in the put deduplication table that one eviction step examines. Evicting a
/// full second's entries in one step would delay all requests.
const EVICTION_BATCH_SIZE: usize = 4;

/// A client or peer that is waiting for the outcome of a put.
#[derive(Clone, Debug)]
pub(crate) enum PutRequester {
    /// A client of this node that is waiting for a put's outcome, with the key for which its new causal
    /// context is signed.
    Client(ClientRequestId, Key),
    /// A client of this node whose read of a strict key runs as a put.
    StrictReader(ClientRequestId, Key),
    /// A node that forwarded the put and is waiting for its outcome, with the key whose timestamp it receives.
    Peer(NodeId, RequestId, Key),
}

/// The unique ID that deduplicates a put: its originating node or client, the node's boot time, and a request
/// number.
///
/// The request number is the first field because it decides most comparisons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PutId {
    pub(crate) request: u64,
    pub(crate) origin: u64,
    pub(crate) boot: u64,
}

type Outcome = Result<PutOutput, PutError>;
/// The clients and peers that are waiting for the outcome of one put. There is usually only one.
type Requesters = SmallVec<PutRequester, 1>;

#[derive(Debug)]
struct Entry {
    put_id: PutId,
    expires_at: Instant,
    /// A hash of the key that the put in this deduplication entry writes. Storing the key itself would keep
    /// the whole request buffer alive.
    key: u64,
    state: State,
}

#[derive(Debug)]
enum State {
    /// The put recorded in this deduplication entry has not completed yet. `writer_context` is the writer's
    /// context if `return_body` is set, and empty otherwise.
    InFlight {
        writer_context: Context,
        requesters: Requesters,
    },
    Done(Outcome),
}

/// The retention period of a put in the deduplication table, in monotonic time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DedupWindow {
    pub(crate) now: Instant,
    pub(crate) expires_at: Instant,
    /// Whether the request limit allows one more duplicate of an in-flight put to wait for its outcome.
    pub(crate) may_wait: bool,
}

/// The result of looking up an incoming put in the deduplication table.
#[derive(Debug)]
pub(crate) enum DedupResult {
    /// The put was not in the table, and is now registered as in flight.
    New,
    /// The incoming put is a duplicate of a put that is still in flight. The new requester will receive the
    /// same outcome.
    InFlight,
    /// The incoming put duplicates an in-flight put for which too many requests are already waiting.
    TooManyWaiters(PutRequester),
    /// The put ID was already used for a different key, so the sender is faulty or malicious.
    Reused(PutRequester),
    /// The incoming put is a duplicate of a put that has completed with this outcome.
    Done(PutRequester, Box<Outcome>),
}

/// Reduces a put's result to the compact outcome that is kept to answer duplicates, or to an error if its
/// replies are too large to keep.
///
/// The object is dropped because it can be large. The context must then not cover the object's other
/// versions, which the writer has not seen. If the command replies are large, a duplicate gets an error
/// meaning that the put may have been stored.
fn outcome_for_duplicates(done: PutOutput, writer_context: Context) -> Outcome {
    if done.replies.len() > MAX_STORED_REPLIES
        || done.dot.is_none() && done.object.is_some()
        || done.copy.is_some()
        || done
            .replies
            .iter()
            .any(|reply| matches!(reply, Ok(Reply::Numbers(all)) if all.len() > MAX_STORED_REPLIES))
        || done
            .replies
            .iter()
            .any(|reply| matches!(reply, Ok(Reply::String(Some(_)) | Reply::Strings(_) | Reply::Scores(_))))
    {
        return Err(PutError::Other);
    }
    let Some(dot) = done.dot.filter(|_| done.object.is_some()) else { return Ok(done) };
    let mut context = writer_context;
    context.insert(dot);
    Ok(PutOutput { context, object: None, ..done })
}

/// The puts that a shard has accepted recently, with their outcomes or the requesters that wait for them.
#[derive(Debug, Default)]
pub(crate) struct DedupTable {
    /// The entries of the put deduplication table, oldest first.
    entries: VecDeque<Entry>,
    /// The sequence number of the oldest entry in the put deduplication table. `index` maps put IDs to these
    /// sequence numbers.
    first: usize,
    index: Table<PutId, usize>,
}

impl DedupTable {
    /// Checks whether a put is a duplicate, and registers it as in flight if it is new.
    pub(crate) fn check(
        &mut self,
        put_id: PutId,
        put: &Put,
        requester: PutRequester,
        window: DedupWindow,
    ) -> DedupResult {
        let DedupWindow { now, expires_at, may_wait } = window;
        let key = FixedState::default().hash_one(put.key.as_bytes());
        match self.entry(put_id) {
            Some(entry) if entry.key != key => DedupResult::Reused(requester),
            Some(Entry { state: State::Done(outcome), .. }) => {
                DedupResult::Done(requester, Box::new(outcome.clone()))
            }
            Some(_) if !may_wait => DedupResult::TooManyWaiters(requester),
            Some(Entry { state: State::InFlight { requesters, .. }, .. }) => {
                requesters.push(requester);
                DedupResult::InFlight
            }
            None => {
                self.evict(now);
                let writer_context =
                    put.mutation.context.as_ref().filter(|_| put.options.return_body).cloned();
                let state = State::InFlight {
                    writer_context: writer_context.unwrap_or_default(),
                    requesters: [requester].into(),
                };
                self.push(Entry { put_id, expires_at, key, state });
                DedupResult::New
            }
        }
    }

    /// Records the outcome of a put and returns the waiting requesters.
    pub(crate) fn complete(&mut self, put_id: PutId, outcome: &Outcome) -> Requesters {
        let state = self.entry(put_id).map(|entry| &mut entry.state);
        debug_assert!(
            matches!(state, Some(State::InFlight { .. })) || planted!(ForwardDuplicate),
            "a put has exactly one outcome"
        );
        let Some(state) = state else { return Requesters::new() };
        let State::InFlight { writer_context, requesters } = state else { return Requesters::new() };
        let writer_context = std::mem::take(writer_context);
        let requesters = std::mem::take(requesters);
        *state = State::Done(outcome.clone().and_then(|done| outcome_for_duplicates(done, writer_context)));
        if planted!(EvictDedupEarly) {
            self.index.remove(&put_id);
        }
        requesters
    }

    /// Returns `true` if another node has forwarded the in-flight put `put_id` to this one.
    pub(crate) fn is_forwarded(&mut self, put_id: PutId) -> bool {
        let Some(Entry { state: State::InFlight { requesters, .. }, .. }) = self.entry(put_id) else {
            return false;
        };
        matches!(requesters.first(), Some(PutRequester::Peer(..)))
    }

    /// Returns `true` if every put has an outcome. Takes linear time.
    pub(crate) fn is_complete(&self) -> bool {
        self.entries.iter().all(|entry| matches!(entry.state, State::Done(_)))
    }

    fn entry(&mut self, put_id: PutId) -> Option<&mut Entry> {
        let at = self.index.get(&put_id)?.wrapping_sub(self.first);
        Some(&mut self.entries[at])
    }

    fn push(&mut self, entry: Entry) {
        self.index.insert(entry.put_id, self.first.wrapping_add(self.entries.len()));
        self.entries.push_back(entry);
    }

    /// Evicts completed puts that have expired or exceed the capacity of the deduplication table.
    ///
    /// In-flight puts are kept because requesters are waiting for them. The request limit bounds their
    /// number.
    fn evict(&mut self, now: Instant) {
        for _ in 0..EVICTION_BATCH_SIZE {
            let is_full = self.entries.len() >= MAX_ENTRIES;
            let Some(entry) = self.entries.pop_front_if(|entry| is_full || entry.expires_at <= now) else {
                return;
            };
            self.first = self.first.wrapping_add(1);
            match entry.state {
                State::InFlight { .. } => self.push(entry),
                State::Done(_) => drop(self.index.remove(&entry.put_id)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use gramme_object::{Mutation, WriteOp};
    use gramme_quorum::{GetOptions, PutOptions};

    use super::*;

    /// The table stays bounded even if no put expires and the oldest puts are still in flight.
    #[test]
    fn dedup_table_size_is_bounded() {
        let key = Key::new("default", "b", "k").expect("valid parts");
        let put = Put::new(
            key.clone(),
            Mutation::new(WriteOp::Delete),
            PutOptions::default(),
            GetOptions::default(),
        );
        let mut dedup = DedupTable::default();
        let window = DedupWindow { now: Instant(0), expires_at: Instant(1_000), may_wait: true };
        for request in 0..MAX_ENTRIES as u64 + 100 {
            let put_id = PutId { origin: 1, boot: 1, request };
            let result = dedup.check(
                put_id,
                &put,
                PutRequester::Client(ClientRequestId(request), key.clone()),
                window,
            );
            assert!(matches!(result, DedupResult::New));
            // The first ten puts stay in flight.
            if request >= 10 {
                dedup.complete(put_id, &Err(PutError::Overloaded));
            }
        }
        assert_eq!(dedup.entries.len(), MAX_ENTRIES);
        assert_eq!(dedup.index.len(), MAX_ENTRIES);
        let is_in_flight = |request| dedup.index.contains_key(&PutId { origin: 1, boot: 1, request });
        assert!((0..10).all(is_in_flight) && !is_in_flight(10));
    }
}
