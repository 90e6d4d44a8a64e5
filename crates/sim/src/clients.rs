//! Simulated clients. Each does one operation at a time, and records the answer.
//!
//! Some operations work like the native client: the router picks the nodes, a slow read is also sent to a second node, and a
//! request that has certainly not begun is sent to the next. The others work like HTTP behind a load balancer: they are sent
//! once to any node, without an identity by which a node could recognise a duplicate.

use std::collections::VecDeque;

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, ClientRequest, LWW_TYPE, Response};
use gramme_base::planted;
use gramme_object::{Change, Content, Expiry, Key, Object, Refusal};
use gramme_quorum::{Blame, GetOptions, PutError, PutOptions, Receipt, Threshold};
use gramme_ring::{KeyHash, NodeId};
use gramme_router::{Call, Operation, Outcome, Router, Step, Verdict};
use gramme_step::Ticket;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::history::{Fate, History, Kind, ReadRecord, WriteId, WriteRecord};
use crate::random::Rng;
use crate::settings::EPOCH;

/// The usual timeout, in milliseconds.
pub(crate) const TIMEOUT: u32 = 1_000;
/// The longest time after which a value expires, in milliseconds.
const LONGEST_LIFE: u64 = 60_000;

/// A client's context of a key, and the writes that it covers.
#[derive(Clone, Debug, Default)]
struct Held {
    context: Bytes,
    read: Vec<WriteId>,
}

#[derive(Clone, Copy, Debug)]
enum What {
    /// The thresholds of the read, each of which sets a least number of owners.
    Reading {
        r: Threshold,
        pr: Threshold,
    },
    Writing {
        id: WriteId,
    },
}

/// An operation under way.
#[derive(Debug)]
pub(crate) struct Doing {
    /// Identifies the operation.
    pub(crate) name: Ticket,
    what: What,
    key: usize,
    /// The writes that a read's session had read or written.
    session: Vec<WriteId>,
    sent: u64,
    pub(crate) request: ClientRequest,
    /// Decides which nodes to ask, as in the native client.
    call: Call,
    /// The open requests, with their nodes and times.
    asked: Vec<(Ticket, NodeId, u64)>,
    /// The answers so far.
    refusals: Vec<(NodeId, Box<Response>)>,
}

impl Doing {
    /// Notes a request to `node`. Returns whether it is not the first.
    pub(crate) fn note_asked(&mut self, ticket: Ticket, node: NodeId, now: u64) -> bool {
        let is_first = self.asked.is_empty() && self.refusals.is_empty();
        self.asked.push((ticket, node, now));
        !is_first
    }

    /// Microseconds until the client gives up, which is longer than the request's timeout.
    pub(crate) const fn patience(&self) -> u64 {
        timeout_of(&self.request) as u64 * 1_500
    }
}

/// The timeout of a request, in milliseconds.
pub(crate) const fn timeout_of(request: &ClientRequest) -> u32 {
    match request {
        ClientRequest::Get(get) => get.options.timeout,
        ClientRequest::Page(page) => page.options.timeout,
        ClientRequest::Keys(keys) => keys.timeout,
        ClientRequest::Explain { timeout, .. }
        | ClientRequest::Leaves { timeout, .. }
        | ClientRequest::Excerpt { timeout, .. }
        | ClientRequest::SetProperties { timeout, .. } => *timeout,
        ClientRequest::Put(put) => put.options.timeout,
        // Decisions have a fixed timeout.
        ClientRequest::Plan(_) => 10_000,
        ClientRequest::Properties(_)
        | ClientRequest::Status
        | ClientRequest::Losses
        | ClientRequest::AcceptLoss
        | ClientRequest::Ring
        | ClientRequest::Forfeits(_)
        | ClientRequest::AllProperties
        | ClientRequest::Admit { .. }
        | ClientRequest::Describe(_) => 0,
        ClientRequest::Transfers | ClientRequest::HoldTransfers(_) => 1_000,
    }
}

/// A key as clients know it.
#[derive(Clone, Debug)]
pub(crate) struct NamedKey {
    pub(crate) key: Key,
    pub(crate) hash: KeyHash,
}

/// The kind of operation on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wish {
    Read,
    /// Writes with the client's context, or blindly with none.
    Write {
        blindly: bool,
    },
    Delete,
}

/// One client.
#[derive(Debug)]
pub(crate) struct Client {
    number: usize,
    held: Vec<Held>,
    router: Router,
    /// The operation under way.
    pub(crate) doing: Option<Doing>,
    /// Operations that the client must still complete.
    pub(crate) goals: VecDeque<(usize, Wish)>,
    pub(crate) last_error: Option<String>,
}

/// The type and the name of a kind's bucket.
pub(crate) const fn bucket_of(kind: Kind) -> (&'static str, &'static str) {
    match kind {
        Kind::Fsync => ("default", "fsync"),
        Kind::OneOfN => ("default", "one-of-n"),
        Kind::Buffered => ("default", "buffered"),
        Kind::Lww => ("lww", "lww"),
    }
}

/// The name of a key.
pub(crate) fn key(number: usize, kind: Kind) -> Key {
    let (bucket_type, bucket) = bucket_of(kind);
    // Cannot fail: the parts are short and not empty.
    Key::new(bucket_type, bucket, format!("key-{number}")).unwrap_or_else(|_| unreachable!("a valid key"))
}

impl Client {
    /// Gives the client's router a layout.
    pub(crate) fn learn(&mut self, layout: &gramme_ring::Layout) {
        self.router.set_layout(layout.clone());
    }

    pub(crate) fn new(number: usize, keys: usize, router: Router) -> Self {
        Self {
            number,
            held: vec![Held::default(); keys],
            router,
            doing: None,
            goals: VecDeque::new(),
            last_error: None,
        }
    }

    /// Draws the next operation and its key.
    ///
    /// Every fourth client chains writes to the key with the largest values, and hardly ever reads. Its context then comes
    /// from its own writes only, and becomes long beside siblings of other clients.
    pub(crate) fn wish(&self, keys: usize, rng: &mut Rng) -> (usize, Wish) {
        if self.number % 4 == 3 {
            let is_curious = rng.random_range(0..40) == 0;
            return (0, if is_curious { Wish::Read } else { Wish::Write { blindly: false } });
        }
        let key = rng.random_range(0..keys);
        let wish = match rng.random_range(0..20) {
            0..9 => Wish::Read,
            9 => Wish::Write { blindly: true },
            // Without a context it would replace what the client has not seen.
            10 if self.held[key].context.is_empty() => Wish::Read,
            10 => Wish::Delete,
            _ => Wish::Write { blindly: false },
        };
        (key, wish)
    }

    /// Begins an operation on a key.
    pub(crate) fn begin(
        &mut self,
        name: Ticket,
        number: usize,
        named: NamedKey,
        wish: Wish,
        now: u64,
        largest: usize,
        history: &mut History,
        rng: &mut Rng,
    ) -> &mut Doing {
        let mut others = self.router.candidates(named.hash, now);
        let is_native = rng.random_range(0..4) > 0;
        if is_native {
            if rng.random_range(0..8) == 0 {
                // Like a client with an old ring: the asked node may not be an owner, and forwards puts.
                others.shuffle(rng);
            }
        } else {
            others = others.choose(rng).copied().into_iter().collect();
        }
        let mut session = Vec::new();
        let (what, request) = match wish {
            Wish::Read => {
                let held = &self.held[number];
                let is_in_session = !held.context.is_empty() && rng.random_range(0..4) == 0;
                let (context, seen) = (held.context.clone(), held.read.clone());
                let (what, mut request) = Self::read(named.key, rng);
                if let ClientRequest::Get(get) = &mut request
                    && is_in_session
                {
                    get.options.session.push(context);
                    session = seen;
                }
                (what, request)
            }
            wish => {
                let (expiry, expires) = expiry(wish, now, rng);
                let record = WriteRecord { expires, ..self.write_record(number, wish, now) };
                let id = history.writes.len() as WriteId + 1;
                history.writes.push(record);
                let is_delete = wish == Wish::Delete;
                self.write(number, named.key, id, is_delete, is_native, expiry, largest, rng)
            }
        };
        let operation = match what {
            What::Reading { .. } => Operation::Read,
            What::Writing { .. } => Operation::Write,
        };
        let (call, asked, refusals) = (Call::new(operation, others), Vec::new(), Vec::new());
        let doing = Doing { name, what, key: number, session, sent: now, request, call, asked, refusals };
        self.doing.insert(doing)
    }

    /// The next step of an operation, if it is still under way.
    pub(crate) fn next(&mut self, name: Ticket, now: u64) -> Option<Step> {
        let doing = self.doing.as_mut().filter(|doing| doing.name == name)?;
        Some(doing.call.next(&mut self.router, now))
    }

    fn read(key: Key, rng: &mut Rng) -> (What, ClientRequest) {
        let r = threshold(rng);
        let sloppy = sloppy(&key, rng);
        let pr = if rng.random_range(0..8) == 0 { threshold(rng) } else { Threshold::Count(0) };
        // If fallbacks may answer, the number of owners that answer is not guaranteed.
        let what = What::Reading { r: if sloppy.is_none() { Threshold::Count(0) } else { r }, pr };
        // This planted bug waits for fewer replicas. The checkers use the original thresholds.
        let (r, pr) = if planted!(FirstReply) { (Threshold::One, Threshold::Count(0)) } else { (r, pr) };
        let options = GetOptions { r, pr, timeout: timeout(rng), sloppy, ..GetOptions::default() };
        (what, ClientRequest::Get(ClientGet::new(key, options)))
    }

    fn write_record(&mut self, key: usize, wish: Wish, sent: u64) -> WriteRecord {
        if wish == (Wish::Write { blindly: true }) {
            self.held[key] = Held::default();
        }
        let read = self.held[key].read.clone();
        let is_delete = wish == Wish::Delete;
        WriteRecord { client: self.number, key, read, is_delete, expires: None, sent, fate: Fate::Unknown }
    }

    fn write(
        &self,
        number: usize,
        key: Key,
        id: WriteId,
        is_delete: bool,
        is_native: bool,
        expiry: Expiry,
        largest: usize,
        rng: &mut Rng,
    ) -> (What, ClientRequest) {
        let now_and_then = |rng: &mut Rng| rng.random_range(0..8) == 0;
        let mut w = threshold(rng);
        if self.number % 5 == 2 {
            // Some clients only wait for one copy.
            w = Threshold::One;
        }
        let pw = if now_and_then(rng) { threshold(rng) } else { Threshold::Default };
        let dw = if now_and_then(rng) { Threshold::One } else { Threshold::Default };
        let sloppy = sloppy(&key, rng);
        let content = (!is_delete).then(|| Content::from_body(&body(id, number, largest, rng)));
        let context = self.held[number].context.clone();
        // Some writes are refused if there is anything that the client has not read.
        let covered_by = now_and_then(rng).then(|| context.clone()).filter(|context| !context.is_empty());
        let put = ClientPut {
            context: Some(context),
            covered_by,
            reading: GetOptions { sloppy: Some(false), ..GetOptions::default() },
            expiry,
            options: PutOptions {
                w,
                pw,
                dw,
                timeout: timeout(rng),
                return_body: now_and_then(rng),
                sloppy,
                ..PutOptions::default()
            },
            identity: is_native.then_some((self.number as u64 + 1_000, id)),
            ..ClientPut::new(key, content)
        };
        (What::Writing { id }, ClientRequest::Put(Box::new(put)))
    }

    /// Takes a node's answer to one of the client's requests.
    pub(crate) fn take(&mut self, now: u64, ticket: Ticket, response: &Response) -> Option<Ticket> {
        let doing = self.doing.as_mut()?;
        let at = doing.asked.iter().position(|(asked, ..)| *asked == ticket)?;
        let (_, node, sent) = doing.asked.remove(at);
        let outcome = outcome(response, now - sent);
        doing.refusals.push((node, Box::new(response.clone())));
        doing.call.on_outcome(&mut self.router, node, outcome, now);
        Some(doing.name)
    }

    /// Ends the operation, and records its outcome. Returns whether it succeeded.
    pub(crate) fn end(
        &mut self,
        now: u64,
        verdict: Verdict,
        partition_of: impl Fn(usize) -> u32,
        history: &mut History,
    ) -> bool {
        let Some(doing) = self.doing.take() else { return false };
        let (Verdict::Answered(node) | Verdict::Refused(node)) = verdict else {
            let said = doing.refusals.last().map(|(node, response)| (node, error_of(response)));
            self.last_error = Some(format!("{verdict:?}, {said:?}"));
            return false;
        };
        let said = doing.refusals.iter().rev().find(|(from, _)| *from == node);
        let Some(response) = said.map(|(_, response)| response.as_ref()) else { return false };
        self.write_down(now, &doing, response, partition_of, history)
    }

    fn write_down(
        &mut self,
        now: u64,
        doing: &Doing,
        response: &Response,
        partition_of: impl Fn(usize) -> u32,
        history: &mut History,
    ) -> bool {
        match (doing.what, response) {
            (What::Reading { r, pr }, Response::Get(Ok(found))) => {
                let key = doing.key;
                let (replicas, _) = history.replicas_between(doing.sent, now);
                let count = |of: Threshold| of.resolve(replicas, Threshold::Quorum).unwrap_or_default();
                let r = count(r).max(count(pr));
                note_dots(partition_of(key), &found.object, history);
                let values = values(&found.object);
                // A later write with this context replaces these values.
                self.held[key] = Held { context: found.context.clone(), read: real(values.clone()) };
                let (client, sent, by_fallbacks) = (self.number, doing.sent, found.owners == 0);
                let session = doing.session.clone();
                let read = ReadRecord { client, key, r, by_fallbacks, session, values, sent, answered: now };
                history.reads.push(read);
                true
            }
            (What::Writing { id }, Response::Put(Ok(stored))) => {
                let held = &mut self.held[doing.key];
                held.context = stored.context.clone();
                let Receipt { acks: copies, fallbacks, synced, .. } = stored.receipt;
                let fate = Fate::Acked { at: now, copies, fallbacks, synced };
                if matches!(&doing.request, ClientRequest::Put(put) if put.covered_by.is_some()) {
                    // A quorum of owners held nothing that the client had not read.
                    let (replicas, _) = history.replicas_between(doing.sent, now);
                    let r = Threshold::Quorum.resolve(replicas, Threshold::Quorum).unwrap_or_default();
                    let values = history.writes[id as usize - 1].read.clone();
                    let (client, key, sent) = (self.number, doing.key, doing.sent);
                    let view =
                        ReadRecord { client, key, r, values, sent, answered: now, ..ReadRecord::default() };
                    history.views.push(view);
                }
                match &stored.object {
                    // With a body, the context covers everything that was returned.
                    Some(object) => held.read = real(values(object)),
                    None => held.read.push(id),
                }
                history.writes[id as usize - 1].fate = fate;
                true
            }
            (What::Writing { id }, Response::Put(Err(error))) => {
                self.last_error = Some(error.to_string());
                if matches!(error.code(), "too-many-siblings" | "precondition-failed") {
                    // After these errors, read the siblings first, then write with their context.
                    let first = self.goals.front().map(|(number, _)| (*number, Wish::Read));
                    first.into_iter().for_each(|goal| self.goals.push_front(goal));
                }
                if error.blame() != Blame::Unsure {
                    history.writes[id as usize - 1].fate = Fate::Refused;
                }
                false
            }
            (What::Reading { .. }, Response::Get(Err(error))) => {
                self.last_error = Some(error.to_string());
                false
            }
            _ => false,
        }
    }

    /// Gives up an operation that is still under way. Its outcome is unknown.
    pub(crate) fn give_up(&mut self, name: Ticket, now: u64) -> bool {
        let Some(mut doing) = self.doing.take_if(|doing| doing.name == name) else { return false };
        doing.call.give_up(&mut self.router, now);
        true
    }
}

/// Returns what is wrong with an answer that no fault can excuse. The clients only send valid requests.
pub(crate) fn misconduct(request: &ClientRequest, response: &Response, replicas: u8) -> Option<String> {
    if let (ClientRequest::Put(put), Response::Put(Ok(stored))) = (request, response)
// A removal from a key that does not exist writes nothing.
&& !(stored.context.is_empty() && stored.replies == [Ok(gramme_object::Reply::Number(0))])
    {
        // All buckets of a run have a quorum as default.
        let needed = put.options.w.resolve(replicas, Threshold::Quorum).unwrap_or_default();
        if stored.receipt.acks < needed {
            return Some(format!(
                "{} acknowledgements are enough for w={}",
                stored.receipt.acks, put.options.w
            ));
        }
        let Receipt { acks, primaries, fallbacks, .. } = stored.receipt;
        let wanted = put.options.pw.resolve(replicas, Threshold::Count(0)).unwrap_or_default();
        let may_stand_in = put.options.sloppy != Some(false);
        if acks != primaries + fallbacks || primaries < wanted || fallbacks > 0 && !may_stand_in {
            return Some(format!("{:?} is no receipt for {put:?}", stored.receipt));
        }
    }
    let blame = match (request, response) {
        (ClientRequest::Get { .. }, Response::Get(answer)) => {
            answer.as_ref().err().map(gramme_quorum::GetError::blame)
        }
        (ClientRequest::Page(_), Response::Page(answer)) => {
            answer.as_ref().err().map(gramme_quorum::GetError::blame)
        }
        (ClientRequest::Keys { .. }, Response::Keys(answer)) => {
            answer.as_ref().err().map(gramme_quorum::GetError::blame)
        }
        (
            ClientRequest::Put(_),
            Response::Put(Err(PutError::Refused(
                Refusal::TooManySiblings { .. } | Refusal::SiblingsTooLarge { .. },
            ))),
        ) => None,
        (ClientRequest::Put(put), Response::Put(Err(PutError::Refused(Refusal::Unmet(_)))))
            if put.covered_by.is_some() =>
        {
            None
        }
        // The value was deleted meanwhile.
        (ClientRequest::Put(put), Response::Put(Err(PutError::Refused(Refusal::Absent))))
            if put.change == Change::Touch =>
        {
            None
        }
        (ClientRequest::Put(put), Response::Put(Err(PutError::Refused(Refusal::ExpiresAtOnce))))
            if matches!(put.expiry, Expiry::At(_)) =>
        {
            None
        }
        (ClientRequest::Put(_), Response::Put(answer)) => answer.as_ref().err().map(PutError::blame),
        (ClientRequest::SetProperties { .. }, Response::SetProperties(_))
        | (ClientRequest::Properties(_), Response::Properties(_))
        | (ClientRequest::Status, Response::Status(_))
        | (ClientRequest::Transfers, Response::Transfers(_))
        | (ClientRequest::Plan(_), Response::Plan(_))
        | (ClientRequest::Admit { .. } | ClientRequest::Describe(_), Response::Admitted)
        | (ClientRequest::Losses | ClientRequest::AcceptLoss, Response::Losses(_)) => None,
        _ => return Some(format!("{response:?} answers {request:?}")),
    };
    (blame == Some(Blame::Request)).then(|| format!("{response:?} refuses {request:?}"))
}

fn error_of(response: &Response) -> String {
    match response {
        Response::Put(Err(error)) => error.to_string(),
        Response::Get(Err(error)) => error.to_string(),
        _ => String::new(),
    }
}

/// What an answer means for the router. A node that is cut off from the others may answer fast, but cannot help.
fn outcome(response: &Response, after: u64) -> Outcome {
    let blame = match response {
        Response::Get(Err(error)) => error.blame(),
        Response::Put(Err(error)) => error.blame(),
        _ => return Outcome::Answered(after),
    };
    match blame {
        Blame::Busy => Outcome::Busy,
        Blame::Unable => Outcome::Unable,
        // This planted bug treats an unknown outcome as a request that was never sent.
        Blame::Unsure if planted!(RetryUnknown) => Outcome::NotSent,
        Blame::Unsure => Outcome::Unknown,
        Blame::Request => Outcome::Answered(after),
    }
}

/// Every eighth value expires. Returns the expiry for the request, and the instant by a correct clock. The instant may have
/// passed before the write is done.
fn expiry(wish: Wish, now: u64, rng: &mut Rng) -> (Expiry, Option<u64>) {
    if wish == Wish::Delete || rng.random_range(0..8) > 0 {
        return (Expiry::AsBucket, None);
    }
    let millis = rng.random_range(100..LONGEST_LIFE);
    let expires = now + millis * 1_000;
    let expiry = match rng.random_range(0..2) {
        0 => Expiry::After(millis),
        _ => Expiry::At((EPOCH + expires) / 1_000),
    };
    (expiry, Some(expires))
}

/// A timeout in milliseconds. It is usually long enough, but sometimes too short if anything goes wrong.
fn timeout(rng: &mut Rng) -> u32 {
    if rng.random_range(0..16) == 0 { rng.random_range(1..200) } else { TIMEOUT }
}

/// Uses the bucket's setting, or excludes fallbacks. Last-write-wins buckets always exclude them, since the checkers need
/// the answers of owners to judge which write is last.
fn sloppy(key: &Key, rng: &mut Rng) -> Option<bool> {
    let is_strict = rng.random_range(0..2) == 0 || key.bucket_type() == LWW_TYPE;
    is_strict.then_some(false)
}

fn threshold(rng: &mut Rng) -> Threshold {
    match rng.random_range(0..16) {
        0 | 1 => Threshold::One,
        2 => Threshold::All,
        _ => Threshold::Quorum,
    }
}

/// A value that contains its write's number. Some values are long, and those of the first key always are.
fn body(id: WriteId, key: usize, largest: usize, rng: &mut Rng) -> Vec<u8> {
    let is_long = rng.random_range(0..32) == 0;
    let length = if key == 0 {
        largest
    } else if is_long {
        rng.random_range(8..largest)
    } else {
        8
    };
    let mut body = vec![0; length];
    body[..8].copy_from_slice(&id.to_le_bytes());
    body
}

/// The writes of an object's values, sorted.
pub(crate) fn values(object: &Object) -> Vec<WriteId> {
    let contents = object.versions().values().filter_map(|sibling| sibling.content.as_ref());
    let mut values: Vec<_> = contents.map(value).collect();
    values.sort_unstable();
    values
}

/// Removes values that cannot be a write's. The checkers report them.
fn real(mut values: Vec<WriteId>) -> Vec<WriteId> {
    values.retain(|id| *id != 0);
    values
}

fn value(content: &Content) -> WriteId {
    content.body().first_chunk().map_or(0, |bytes| WriteId::from_le_bytes(*bytes))
}

/// Records the writes of each dot, and the dots of each write.
pub(crate) fn note_dots(partition: u32, object: &Object, history: &mut History) {
    for (dot, sibling) in object.siblings() {
        let dot = dot.to_string();
        if let Some(content) = &sibling.content {
            history.names.entry(value(content)).or_default().insert(dot.clone());
        }
        history.dots.entry((partition, dot)).or_default().insert(sibling.write_id);
    }
}
