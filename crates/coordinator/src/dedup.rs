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
use gramme_step::{Instant, RequestId, Ticket};
use gramme_vclock::Context;
use gramme_wire::peer::{Put, PutDone};
use smallvec::SmallVec;

/// The most puts remembered at once. Beyond that the oldest are forgotten early.
const REMEMBERED: usize = 1 << 16;

/// The most replies to commands that are remembered with a put.
const REPLIES: usize = 4;

/// The most entries checked at once. All those of a second would delay every request.
const CHECKED: usize = 4;

/// A recipient of a put's outcome.
#[derive(Clone, Debug)]
pub enum Asker {
    /// A client of this node, with the key that its new context is sealed for.
    Client(Ticket, Key),
    /// A node that forwarded the put.
    Peer(NodeId, RequestId),
}

/// Identifies a put: its origin, the origin's start, and its number there. The number comes first, as it tells most of them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity {
    pub request: u64,
    pub origin: u64,
    pub boot: u64,
}

type Outcome = Result<PutDone, PutError>;
/// Usually one.
type Askers = SmallVec<[Asker; 1]>;

#[derive(Debug)]
struct Entry {
    identity: Identity,
    until: Instant,
    /// A hash of the key. The key itself would keep the whole request in memory.
    key: u64,
    state: State,
}

#[derive(Debug)]
enum State {
    /// `read` is the writer's context, if it wants to see the new state.
    UnderWay {
        read: Context,
        askers: Askers,
    },
    Done(Outcome),
}

/// How long a put is remembered, in microseconds of monotonic time.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    pub now: Instant,
    pub until: Instant,
    /// Whether there is room for one more waiting request.
    pub may_wait: bool,
}

/// What is known of an incoming put.
pub enum Seen {
    First,
    /// It is under way. The new asker gets the same answer.
    UnderWay,
    /// It is under way, and too many wait already.
    Crowded(Asker),
    /// Another key had this identity, so the sender is faulty or hostile.
    Reused(Asker),
    Done(Asker, Box<Outcome>),
}

/// A duplicate is answered without the object, since objects can be large and outcomes are kept. Its context must then not
/// cover the object's versions, which the writer has not seen.
/// If replies to commands are large, a duplicate learns only that the put may be stored.
fn remembered(done: PutDone, read: Context) -> Outcome {
    if done.replies.len() > REPLIES
        || done.replies.iter().any(|reply| matches!(reply, Ok(Reply::String(Some(_)))))
    {
        return Err(PutError::Other);
    }
    let Some(dot) = done.dot.filter(|_| done.object.is_some()) else { return Ok(done) };
    let mut context = read;
    context.insert(dot);
    Ok(PutDone { context, object: None, ..done })
}

#[derive(Debug, Default)]
pub struct Duplicates {
    /// The oldest first.
    entries: VecDeque<Entry>,
    /// The number of the oldest entry, and those of all.
    first: usize,
    numbers: BTreeMap<Identity, usize>,
}

impl Duplicates {
    /// Looks up whether a put was seen before.
    pub fn see(&mut self, identity: Identity, put: &Put, asker: Asker, window: Window) -> Seen {
        let Window { now, until, may_wait } = window;
        let key = FixedState::default().hash_one(put.key.as_bytes());
        match self.entry(identity) {
            Some(entry) if entry.key != key => Seen::Reused(asker),
            Some(Entry { state: State::Done(outcome), .. }) => Seen::Done(asker, Box::new(outcome.clone())),
            Some(_) if !may_wait => Seen::Crowded(asker),
            Some(Entry { state: State::UnderWay { askers, .. }, .. }) => {
                askers.push(asker);
                Seen::UnderWay
            }
            None => {
                self.forget(now);
                let read = put.mutation.read.as_ref().filter(|_| put.options.return_body).cloned();
                let state = State::UnderWay { read: read.unwrap_or_default(), askers: [asker].into() };
                self.push(Entry { identity, until, key, state });
                Seen::First
            }
        }
    }

    /// Records the outcome, and returns its recipients. A second outcome changes nothing.
    pub fn conclude(&mut self, identity: Identity, outcome: &Outcome) -> Askers {
        let Some(Entry { state, .. }) = self.entry(identity) else { return Askers::new() };
        let State::UnderWay { read, askers } = state else { return Askers::new() };
        let (read, askers) = (std::mem::take(read), std::mem::take(askers));
        *state = State::Done(outcome.clone().and_then(|done| remembered(done, read)));
        if planted!(ForgetPut) {
            self.numbers.remove(&identity);
        }
        askers
    }

    fn entry(&mut self, identity: Identity) -> Option<&mut Entry> {
        let at = self.numbers.get(&identity)?.wrapping_sub(self.first);
        Some(&mut self.entries[at])
    }

    fn push(&mut self, entry: Entry) {
        self.numbers.insert(entry.identity, self.first.wrapping_add(self.entries.len()));
        self.entries.push_back(entry);
    }

    /// Forgets concluded puts that have expired, or for which there is no room. Puts under way stay, because their askers wait. The
    /// limit on requests bounds them.
    fn forget(&mut self, now: Instant) {
        for _ in 0..CHECKED {
            let is_full = self.entries.len() >= REMEMBERED;
            let Some(entry) = self.entries.pop_front_if(|entry| is_full || entry.until <= now) else {
                return;
            };
            self.first = self.first.wrapping_add(1);
            match entry.state {
                State::UnderWay { .. } => self.push(entry),
                State::Done(_) => drop(self.numbers.remove(&entry.identity)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use gramme_object::{Change, Mutation};
    use gramme_quorum::{GetOptions, PutOptions};
    use gramme_step::Ticket;

    use super::*;

    /// Even if no put expires, and the oldest ones are still under way.
    #[test]
    fn remembered_puts_are_bounded() {
        let key = Key::new("default", "b", "k").expect("valid parts");
        let put = Put {
            key: key.clone(),
            mutation: Mutation::new(Change::Delete),
            reading: GetOptions::default(),
            options: PutOptions::default(),
        };
        let mut duplicates = Duplicates::default();
        let window = Window { now: Instant(0), until: Instant(1_000), may_wait: true };
        for request in 0..REMEMBERED as u64 + 100 {
            let identity = Identity { origin: 1, boot: 1, request };
            let seen = duplicates.see(identity, &put, Asker::Client(Ticket(request), key.clone()), window);
            assert!(matches!(seen, Seen::First));
            // The first ten stay under way.
            if request >= 10 {
                duplicates.conclude(identity, &Err(PutError::Busy));
            }
        }
        assert_eq!(duplicates.entries.len(), REMEMBERED);
        assert_eq!(duplicates.numbers.len(), REMEMBERED);
        let under_way = |request| duplicates.numbers.contains_key(&Identity { origin: 1, boot: 1, request });
        assert!((0..10).all(under_way) && !under_way(10));
    }
}
