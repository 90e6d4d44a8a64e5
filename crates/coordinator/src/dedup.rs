//! Duplicate puts.
//!
//! A put must be applied once, even if the network repeats it: a second copy would appear as a sibling that no client wrote.
//! So a node records the identity of each put that it takes until some seconds after the deadline, and answers duplicates
//! like the first. Later duplicates cannot occur: the transport repeats no message, and messages on a broken connection are
//! lost.
//!
//! Tens of thousands are remembered, and each is touched again only when it is forgotten. So they stand in one queue, whose slots are
//! used again, and keep nothing else in memory.

use std::collections::{BTreeMap, VecDeque};
use std::hash::BuildHasher;

use foldhash::quality::FixedState;
use gramme_base::planted;
use gramme_object::{Key, Reply};
use gramme_quorum::PutError;
use gramme_ring::NodeId;
use gramme_step::{ClientRequestId, Instant, RequestId};
use gramme_vclock::Context;
use gramme_wire::peer::{ForwardResult, Put};
use smallvec::SmallVec;

/// The most puts remembered at once. Beyond that the oldest are forgotten early.
const MAX_ENTRIES: usize = 1 << 16;

/// The most replies to commands that are remembered with a put.
const MAX_STORED_REPLIES: usize = 4;

/// The most entries checked at once. All those of a second would delay every request.
const EVICTION_BATCH_SIZE: usize = 4;

/// A recipient of a put's outcome.
#[derive(Clone, Debug)]
pub(crate) enum PutRequester {
    /// A client of this node, with the key that its new context is sealed for.
    Client(ClientRequestId, Key),
    /// A node that forwarded the put.
    Peer(NodeId, RequestId),
}

/// Identifies a put: its origin, the origin's start, and its number there. The number comes first, as it tells most of them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PutId {
    pub(crate) request: u64,
    pub(crate) origin: u64,
    pub(crate) boot: u64,
}

type Outcome = Result<ForwardResult, PutError>;
/// Usually one.
type Requesters = SmallVec<[PutRequester; 1]>;

#[derive(Debug)]
struct Entry {
    put_id: PutId,
    expires_at: Instant,
    /// A hash of the key. The key itself would keep the whole request in memory.
    key: u64,
    state: State,
}

#[derive(Debug)]
enum State {
    /// `read` is the writer's context, if it wants to see the new state.
    InFlight {
        writer_context: Context,
        requesters: Requesters,
    },
    Done(Outcome),
}

/// How long a put is remembered, in microseconds of monotonic time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DedupWindow {
    pub(crate) now: Instant,
    pub(crate) expires_at: Instant,
    /// Whether there is room for one more waiting request.
    pub(crate) may_wait: bool,
}

/// What is known of an incoming put.
pub(crate) enum DedupResult {
    New,
    /// It is under way. The new asker gets the same answer.
    InFlight,
    /// It is under way, and too many wait already.
    TooManyWaiters(PutRequester),
    /// Another key had this identity, so the sender is faulty or hostile.
    Reused(PutRequester),
    Done(PutRequester, Box<Outcome>),
}

/// A duplicate is answered without the object, since objects can be large and outcomes are kept. Its context must then not
/// cover the object's versions, which the writer has not seen.
/// If replies to commands are large, a duplicate learns only that the put may be stored.
fn outcome_for_duplicates(done: ForwardResult, writer_context: Context) -> Outcome {
    if done.replies.len() > MAX_STORED_REPLIES
        || done.replies.iter().any(|reply| matches!(reply, Ok(Reply::String(Some(_)))))
    {
        return Err(PutError::Other);
    }
    let Some(dot) = done.dot.filter(|_| done.object.is_some()) else { return Ok(done) };
    let mut context = writer_context;
    context.insert(dot);
    Ok(ForwardResult { context, object: None, ..done })
}

#[derive(Debug, Default)]
pub(crate) struct DedupTable {
    /// The oldest first.
    entries: VecDeque<Entry>,
    /// The number of the oldest entry, and those of all.
    first: usize,
    index: BTreeMap<PutId, usize>,
}

impl DedupTable {
    /// Looks up whether a put was seen before.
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

    /// Records the outcome, and returns its recipients. A second outcome changes nothing.
    pub(crate) fn complete(&mut self, put_id: PutId, outcome: &Outcome) -> Requesters {
        let Some(Entry { state, .. }) = self.entry(put_id) else { return Requesters::new() };
        let State::InFlight { writer_context, requesters } = state else { return Requesters::new() };
        let (writer_context, requesters) = (std::mem::take(writer_context), std::mem::take(requesters));
        *state = State::Done(outcome.clone().and_then(|done| outcome_for_duplicates(done, writer_context)));
        if planted!(EvictDedupEarly) {
            self.index.remove(&put_id);
        }
        requesters
    }

    fn entry(&mut self, put_id: PutId) -> Option<&mut Entry> {
        let at = self.index.get(&put_id)?.wrapping_sub(self.first);
        Some(&mut self.entries[at])
    }

    fn push(&mut self, entry: Entry) {
        self.index.insert(entry.put_id, self.first.wrapping_add(self.entries.len()));
        self.entries.push_back(entry);
    }

    /// Forgets concluded puts that have expired, or for which there is no room. Puts under way stay, because their askers wait. The
    /// limit on requests bounds them.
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
    use gramme_step::ClientRequestId;

    use super::*;

    /// Even if no put expires, and the oldest ones are still under way.
    #[test]
    fn dedup_table_size_is_bounded() {
        let key = Key::new("default", "b", "k").expect("valid parts");
        let put = Put {
            key: key.clone(),
            mutation: Mutation::new(WriteOp::Delete),
            read_options: GetOptions::default(),
            options: PutOptions::default(),
        };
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
            // The first ten stay under way.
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
