//! Gets that this node coordinates.
//!
//! [`Coordinator::on_get`] is the life of a get from top to bottom: all owners or their fallbacks are asked, the client is
//! answered at R, and owners are repaired that late replies show to lack something.

use bytes::Bytes;
use gramme_api::{ClientGet, Found, Properties, Response};
use gramme_cluster::{Need, Node};
use gramme_gossip::Opinion;
use gramme_object::{Key, Object, StoredObject, limits};
use gramme_quorum::{Beside, Failure, GetError, GetOptions, GetReply, GetRequest, GetVerdict, Question};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{Local, failure, request_header};
use gramme_step::{Cx, RequestId, Ticket, Timer};
use gramme_vclock::{Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{self, Read, ReadReply, Repair, ReplyHeader, Status};

use crate::range::{PageEvent, size};
use crate::put::PutEvent;
use crate::fallback::{fallbacks, stand_in, stand_in_for_silent};
use crate::pending::{Asked, Coordinator, Get, GetAsker, LINGER};

/// How long a repair is worth sending, in microseconds.
const REPAIR_TTL: u64 = 5_000_000;
/// The first and the longest pause before all are asked again for what a session needs, in microseconds.
const AGAIN: u64 = 20_000;
const LONGEST: u64 = 1_000_000;
/// How long the first node may take to send a large value before another is asked, in microseconds.
const PATIENCE: u64 = 25_000;
/// How many nodes other than owners are asked for what a session needs.
const WITNESSES: usize = 8;
/// The most contexts that a session may bring, and the most dots in them.
const CONTEXTS: usize = 64;
const DOTS: usize = 4_096;

/// From how many bytes on a value may be left out (0 for never), and what else is asked of a replica.
type Wanted = (u32, Option<Box<peer::Asked>>);

impl Asked {
    /// Tells the get of the answer.
    fn tell(&self, get: &mut GetRequest, reply: GetReply, covered: &[Dot]) -> GetVerdict {
        match self.is_for_values {
            true => get.on_values(self.question.node, reply, covered),
            false => get.on_covered(self.question.node, reply, covered),
        }
    }
}

/// The checked parameters of a get.
struct Checked {
    r: Need,
    pr: u8,
    allow_mult: bool,
    sloppy: bool,
    session: Context,
}

impl Get {
    fn found(&self, local: &Local<'_>, object: Object) -> Result<Found, GetError> {
        local.found(&self.place.key, object, self.allow_mult, self.request.owners_heard())
    }

    /// Forgets all replies.
    fn begin_anew(&mut self, node: &Node) {
        self.request = request_of(node, self.place.partition, self.r, self.pr);
        self.is_wide = false;
        self.last = StoredObject::default();
        self.span.iter_mut().for_each(|span| span.1.clear());
        self.memory.release();
    }

    /// What owners are asked beyond the key's object.
    fn asked(&self) -> Option<Box<peer::Asked>> {
        let asked = || {
            Box::new(peer::Asked {
                span: self.span.as_ref().map(|span| span.0.clone()),
                dots: Vec::new(),
                session: self.session.clone(),
            })
        };
        (!self.session.is_empty() || self.span.is_some()).then(asked)
    }
}

impl Coordinator {
    pub fn start_client_get(&mut self, local: &mut Local<'_>, ticket: Ticket, asked: ClientGet) {
        self.start_get(local, GetAsker::Client(ticket), asked.key, &asked.options);
    }

    pub(crate) fn start_get(
        &mut self,
        local: &mut Local<'_>,
        asker: GetAsker,
        key: Key,
        options: &GetOptions,
    ) {
        let checked = match self.check_get(local.cx, local.node, &key, options) {
            Ok(checked) => checked,
            Err(error) => {
                return match asker {
                    GetAsker::Put(put) => self.on_put(local, put, PutEvent::Read(Err(error))),
                    GetAsker::Span(page) | GetAsker::Item(page) => {
                        self.on_page_event(local, page, Err(error));
                    }
                    GetAsker::Client(ticket) => local.cx.reply(ticket, Response::Get(Err(error))),
                };
            }
        };
        let Checked { r, pr, allow_mult, sloppy, session } = checked;
        local.cx.stats.gets_coordinated += u64::from(matches!(asker, GetAsker::Client(_)));
        let place = local.node.map.place(key);
        let (id, deadline) = (local.cx.next_request(), local.cx.after(options.timeout));
        local.cx.timers.set(deadline, Timer::Get(id));
        let request = request_of(local.node, place.partition, r, pr);
        let (is_wide, pause) = (false, AGAIN);
        let get = Get {
            asker,
            place,
            allow_mult,
            session,
            r,
            pr,
            sloppy,
            is_wide,
            pause,
            request,
            last: StoredObject::default(),
            span: self.span_for(asker).map(|span| Box::new((span, Vec::new()))),
            deadline,
            memory: self.memory.take(0),
        };
        self.gets.insert(id, Box::new(get));
        self.ask_all(local, id);
    }

    /// Asks all owners or their fallbacks.
    fn ask_all(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(get) = self.gets.get_mut(&id) else { return };
        get.request.require(get.session.clone());
        if get.sloppy {
            get.request.allow_fallbacks(fallbacks(local.node, get.place.partition));
            stand_in_for_silent(local, get.place.partition, &mut get.request, None);
        }
        let (me, get) = (local.cx.me(), &*get);
        let full = with_values(local, get);
        for to in get.request.members() {
            let may_withhold = ![me, full].contains(&to) && get.request.is_owner(to);
            let withhold = if may_withhold { local.cx.bounds.large } else { 0 };
            send_read(local, id, get, to, (withhold, get.asked()));
        }
    }

    /// The life of a get from top to bottom, after all owners were asked. Called with what follows from each reply, failure and
    /// pause.
    fn on_get(&mut self, local: &mut Local<'_>, id: RequestId, verdict: GetVerdict) {
        let Some(get) = self.gets.get_mut(&id) else { return };
        let cx = &mut *local.cx;
        match verdict {
            GetVerdict::Wait | GetVerdict::Finished => {}
            GetVerdict::WaitForValue => cx.timers.set(cx.now.monotonic + PATIENCE, Timer::GetValue(id)),
            // A fallback that takes a seat may have what is missing.
            GetVerdict::Behind if get.request.vacant().is_some() => return self.fill_get_seats(local, id),
            GetVerdict::Behind => return self.on_behind(local, id),
            GetVerdict::Ask(questions) => {
                cx.stats.gets_asked_again += 1;
                return self.ask_questions(local, id, questions, false);
            }
            GetVerdict::AskValues(questions) => {
                cx.timers.set(cx.now.monotonic + PATIENCE, Timer::GetValue(id));
                return self.ask_questions(local, id, questions, true);
            }
            GetVerdict::Answer(object) => {
                cx.timers.cancel(get.deadline, Timer::Get(id));
                get.deadline = get.deadline.min(cx.now.monotonic + LINGER);
                cx.timers.set(get.deadline, Timer::Get(id));
                get.memory.release();
                if get.span.is_none() {
                    cx.stats.count_versions(object.siblings().len());
                }
                self.answer_get(local, id, Ok(object));
            }
            GetVerdict::Fail(shortfall) => {
                self.answer_get(local, id, Err(GetError::Unavailable(shortfall)));
            }
        }
        self.fill_get_seats(local, id);
        if self.gets.get(&id).is_some_and(|get| get.request.is_answered() && get.request.is_complete()) {
            self.finish_get(local, id);
        }
    }

    /// Notes something about a get, and does what follows.
    fn note_get(
        &mut self,
        local: &mut Local<'_>,
        id: RequestId,
        note: impl FnOnce(&mut GetRequest) -> GetVerdict,
    ) {
        if let Some(get) = self.gets.get_mut(&id) {
            let verdict = note(&mut get.request);
            self.on_get(local, id, verdict);
        }
    }

    /// No replica heard so far has all that the session needs. Asks other nodes that may keep it, and after a while all
    /// again.
    fn on_behind(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(get) = self.gets.get_mut(&id) else { return };
        if local.cx.now.monotonic >= get.deadline {
            self.answer_get(local, id, Err(GetError::Behind));
            return self.finish_get(local, id);
        }
        let mut witnesses = Vec::new();
        if get.sloppy && !std::mem::replace(&mut get.is_wide, true) {
            let all = local.node.map.fallbacks(get.place.partition);
            let me = local.cx.me();
            let is_there = |node: &NodeId| *node == me || local.node.peers.state(*node) == Opinion::Alive;
            let few = all.iter().copied().filter(is_there).take(WITNESSES);
            witnesses.extend(few.filter(|&node| get.request.add_witness(node)));
        }
        if witnesses.is_empty() {
            let at = local.cx.now.monotonic + get.pause;
            get.pause = (get.pause * 2).min(LONGEST);
            return local.cx.timers.set(at.min(get.deadline), Timer::GetAgain(id));
        }
        local.cx.stats.gets_asked_again += 1;
        witnesses.into_iter().for_each(|to| self.ask(local, id, to));
    }

    /// What a session needs may have arrived meanwhile.
    pub fn on_get_again(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(get) = self.gets.get_mut(&id).filter(|get| !get.request.is_answered()) else { return };
        if local.cx.now.monotonic >= get.deadline {
            return;
        }
        // Replies to earlier questions are dropped.
        self.questions.retain(|_, asked| asked.get != id);
        get.begin_anew(local.node);
        self.ask_all(local, id);
    }

    /// Partitions have other owners. Gets of their keys begin again under new numbers, so that late replies do not count.
    pub(crate) fn on_get_layout(&mut self, local: &mut Local<'_>, changed: &[PartitionId]) {
        let is_changed = |get: &Get| changed.binary_search(&get.place.partition).is_ok();
        let of_changed: Vec<RequestId> =
            self.gets.iter().filter(|(_, get)| is_changed(get)).map(|(id, _)| *id).collect();
        for old in of_changed {
            self.questions.retain(|_, asked| asked.get != old);
            let Some(mut get) = self.gets.remove(&old) else { continue };
            local.cx.timers.cancel(get.deadline, Timer::Get(old));
            if get.request.is_answered() {
                continue;
            }
            local.cx.stats.gets_restarted += 1;
            get.begin_anew(local.node);
            let id = local.cx.next_request();
            local.cx.timers.set(get.deadline, Timer::Get(id));
            self.gets.insert(id, get);
            self.ask_all(local, id);
        }
    }

    /// A large value has not come for a while.
    pub fn on_get_value(&mut self, local: &mut Local<'_>, id: RequestId) {
        self.note_get(local, id, GetRequest::on_patience_over);
    }

    /// Asks a node, perhaps this one, for what it has of a get's key.
    fn ask(&mut self, local: &mut Local<'_>, id: RequestId, to: NodeId) {
        if let Some(get) = self.gets.get(&id) {
            send_read(local, id, get, to, (0, get.asked()));
        }
    }

    /// Has fallbacks asked in place of owners that cannot answer.
    fn fill_get_seats(&mut self, local: &mut Local<'_>, id: RequestId) {
        while let Some(get) = self.gets.get_mut(&id).filter(|get| !get.request.is_answered())
            && let Some(seat) = get.request.vacant()
        {
            match stand_in(local, get.place.partition, &mut get.request, seat) {
                Some(to) => self.ask(local, id, to),
                None => return self.note_get(local, id, GetRequest::on_no_fallback),
            }
        }
    }

    /// A node is silent: others are asked as well.
    pub(crate) fn on_get_peer_suspect(&mut self, local: &mut Local<'_>, node: NodeId) {
        let waits = |get: &Get| get.request.awaits(node) && !get.request.is_answered();
        let waiting = self.gets.iter().filter(|(_, get)| waits(get));
        for id in waiting.map(|(id, _)| *id).collect::<Vec<_>>() {
            let Some(get) = self.gets.get_mut(&id) else { continue };
            let seat = get.request.seat_of(node);
            let to = seat.and_then(|seat| stand_in(local, get.place.partition, &mut get.request, seat));
            to.into_iter().for_each(|to| self.ask(local, id, to));
        }
        self.give_up_questions(local, node);
    }

    /// A node does not answer questions about versions. Others may.
    fn give_up_questions(&mut self, local: &mut Local<'_>, node: NodeId) {
        let asked = self.questions.iter().filter(|(_, asked)| asked.question.node == node);
        for number in asked.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.on_question_failure(local, number, Failure::Silent);
        }
    }

    fn check_get(
        &self,
        cx: &mut Cx,
        node: &Node,
        key: &Key,
        options: &GetOptions,
    ) -> Result<Checked, GetError> {
        let Some(Properties { r, pr, allow_mult, sloppy, .. }) = node.properties(key) else {
            return Err(GetError::UnknownType(key.bucket_type().to_owned()));
        };
        options.r.resolve_positive(node.map.replicas(), r)?;
        node.map.check_zones(options.zones)?;
        let r = Need::new(options.r, r).across(options.zones);
        let pr = options.pr.resolve(node.map.replicas(), pr)?;
        if self.is_overloaded(cx) {
            cx.stats.requests_busy += 1;
            return Err(GetError::Busy);
        }
        let sloppy = options.sloppy.unwrap_or(sloppy);
        let session = session_of(cx, key, &options.session)?;
        Ok(Checked { r, pr, allow_mult, sloppy, session })
    }

    pub fn on_read_reply(
        &mut self,
        local: &mut Local<'_>,
        from: NodeId,
        id: RequestId,
        mut reply: ReadReply,
    ) {
        if let Some(asked) = self.questions.remove(&id) {
            return self.on_question_reply(local, from, asked, reply);
        }
        // Replies that come after the end say nothing that is not in the next hello.
        let Some(get) = self.gets.get(&id) else { return self.on_explain_reply(local, from, id, reply) };
        let partition = get.place.partition;
        let is_behind = local.hear_reply(from, partition, &reply.header);
        if is_behind && reply.header.status == Status::Stale {
            // The get begins again once this node has that layout.
            return;
        }
        let rows = reply.told.as_ref().map_or(0, |told| size(&told.slice));
        if !self.has_room_for(local.cx, id, reply.object.as_bytes().len() + rows) {
            return self.on_get_failure(local, id, from, Failure::Busy);
        }
        let Some(get) = self.gets.get_mut(&id) else { return };
        if let (Some(span), Some(told)) = (&mut get.span, &mut reply.told)
            && get.request.awaits(from)
        {
            let is_whole = get.request.is_owner(from) && failure(reply.header.status).is_none();
            span.1.push((std::mem::take(&mut told.slice), is_whole));
        }
        // Most replicas have the same state, which is decoded once.
        if get.last != reply.object {
            get.last = reply.object;
        }
        let verdict = get.request.on_reply_with(
            from,
            reply_of(&reply.header, &mut get.last),
            beside(reply.told.as_deref()),
        );
        self.on_get(local, id, verdict);
    }

    /// Counts what a get has been sent, if there is room for it.
    fn has_room_for(&mut self, cx: &Cx, get: RequestId, bytes: usize) -> bool {
        let most = cx.bounds.under_way;
        self.gets.get_mut(&get).is_none_or(|get| get.memory.grow(bytes, most))
    }

    /// Asks for the fate of versions, or for their values.
    fn ask_questions(
        &mut self,
        local: &mut Local<'_>,
        get: RequestId,
        questions: Vec<Question>,
        is_for_values: bool,
    ) {
        local.cx.stats.versions_asked += questions.len() as u64;
        for question in questions {
            self.ask_question(local, Asked { get, question, is_for_values });
        }
    }

    fn ask_question(&mut self, local: &mut Local<'_>, asked: Asked) {
        let Some(get) = self.gets.get(&asked.get) else { return };
        let (number, to) = (local.cx.next_request(), asked.question.node);
        let dots = asked.question.dots.clone();
        let wanted = Some(Box::new(peer::Asked { span: None, dots, session: Context::new() }));
        send_read(local, number, get, to, (0, wanted));
        self.questions.insert(number, asked);
    }

    fn on_question_reply(&mut self, local: &mut Local<'_>, from: NodeId, asked: Asked, mut reply: ReadReply) {
        let Some(get) = self.gets.get_mut(&asked.get).filter(|_| asked.question.node == from) else { return };
        let partition = get.place.partition;
        if local.hear_epoch(from, partition, &reply.header) && reply.header.status == Status::Stale {
            return;
        }
        if !self.has_room_for(local.cx, asked.get, reply.object.as_bytes().len()) {
            return self.on_no_answer(local, &asked, Failure::Busy);
        }
        let covered = covered_of(reply.told.as_deref());
        self.note_get(local, asked.get, |get| {
            asked.tell(get, reply_of(&reply.header, &mut reply.object), &covered)
        });
    }

    /// If `id` is a question about versions, it will not be answered.
    pub(crate) fn on_question_failure(&mut self, local: &mut Local<'_>, id: RequestId, failure: Failure) {
        if let Some(asked) = self.questions.remove(&id) {
            self.on_no_answer(local, &asked, failure);
        }
    }

    fn on_no_answer(&mut self, local: &mut Local<'_>, asked: &Asked, failure: Failure) {
        self.note_get(local, asked.get, |get| asked.tell(get, GetReply::Failed(failure), &[]));
    }

    pub(crate) fn on_get_failure(
        &mut self,
        local: &mut Local<'_>,
        id: RequestId,
        node: NodeId,
        failure: Failure,
    ) {
        self.note_get(local, id, |request| request.on_reply(node, GetReply::Failed(failure)));
    }

    /// Answers whoever waits for a get. A client is shown what it may see, a put gets all that was found.
    fn answer_get(&mut self, local: &mut Local<'_>, id: RequestId, answer: Result<Object, GetError>) {
        let Some(get) = self.gets.get_mut(&id) else { return };
        match get.asker {
            GetAsker::Span(page) => {
                let (slices, owners) =
                    (get.span.take().map(|span| span.1).unwrap_or_default(), get.request.owners_heard());
                self.on_page_event(local, page, answer.map(|_| PageEvent::Rows(slices, owners)));
            }
            GetAsker::Item(page) => {
                let event = answer
                    .and_then(|object| get.found(local, object))
                    .map(|found| PageEvent::Item(get.place.key.clone(), found));
                self.on_page_event(local, page, event);
            }
            GetAsker::Put(put) => self.on_put(local, put, PutEvent::Read(answer)),
            GetAsker::Client(ticket) => {
                let found = answer.and_then(|object| get.found(local, object));
                local.cx.stats.gets_failed += u64::from(found.is_err());
                local.cx.reply(ticket, Response::Get(found));
            }
        }
    }

    /// Everybody has been heard: sends the replicas what they lack.
    fn finish_get(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(get) = self.gets.remove(&id) else { return };
        self.questions.retain(|_, asked| asked.get != id);
        let Local { cx, node, .. } = local;
        cx.timers.cancel(get.deadline, Timer::Get(id));
        for repair in get.request.repairs() {
            let stored = Bytes::from(repair.object.encode());
            if stored.len() as u64 > limits::STORED {
                // No replica could store it or pass it on. A reader sees all of it, and can replace it.
                cx.stats.too_large += 1;
                continue;
            }
            cx.stats.read_repairs += 1;
            let request = cx.next_request();
            let header = request_header(node, get.place.partition);
            let key = get.place.key.clone();
            let message = PeerMessage::Repair(Repair { header, key, seat: repair.seat, object: stored });
            cx.send(repair.node, request, REPAIR_TTL, message);
        }
    }

    pub fn on_get_deadline(&mut self, local: &mut Local<'_>, id: RequestId) {
        self.note_get(local, id, GetRequest::on_deadline);
    }

    pub(crate) fn discount_own_reads(&mut self, local: &mut Local<'_>) {
        let me = local.cx.me();
        for id in self.gets.keys().copied().collect::<Vec<_>>() {
            if self.gets.get(&id).is_some_and(|get| local.shard.counts(get.place.partition).is_err()) {
                self.note_get(local, id, |request| request.discount(me, Failure::Amnesiac));
            }
        }
    }
}

/// The owner that sends its values whatever their size: this node if it is an owner whose copy counts, else an owner that
/// answers.
fn with_values(local: &Local<'_>, get: &Get) -> NodeId {
    let (me, request) = (local.cx.me(), &get.request);
    let is_there = |node: &NodeId| *node != me && local.node.peers.state(*node) == Opinion::Alive;
    let counts = local.shard.counts(get.place.partition).is_ok() && !local.shard.is_crowded(local.cx);
    if request.is_owner(me) && request.awaits(me) && counts {
        return me;
    }
    // Owners in this node's own zone first, where the way is short.
    let (map, mut owners) = (&local.node.map, request.members().filter(|&node| request.is_owner(node)));
    let is_near = |node: &NodeId| map.zone(*node) == map.zone(me);
    let near = request.members().filter(|&node| request.is_owner(node)).filter(is_near).find(is_there);
    near.or_else(|| owners.find(is_there)).unwrap_or(me)
}

/// All that a session's contexts cover.
fn session_of(cx: &Cx, key: &Key, contexts: &[Bytes]) -> Result<Context, GetError> {
    let mut session = Context::new();
    for context in contexts.iter().take(CONTEXTS + 1) {
        session.join(&cx.config.secrets.open(key, context)?);
    }
    if contexts.len() > CONTEXTS || session.len() > DOTS {
        return Err(GetError::Context(gramme_quorum::ContextError::Malformed));
    }
    Ok(session)
}

/// A replica's reply, as it is counted.
pub(crate) fn reply_of(header: &ReplyHeader, object: &mut StoredObject) -> GetReply {
    match (failure(header.status), object.object()) {
        (None, Ok(object)) => GetReply::Object(object),
        (Some(why @ (Failure::Amnesiac | Failure::Unproven)), Ok(object)) => GetReply::Uncounted(object, why),
        (failure, _) => GetReply::Failed(failure.unwrap_or(Failure::Disk)),
    }
}

fn beside(told: Option<&peer::Told>) -> Beside {
    told.map(|told| Beside { seen: told.seen.clone(), withheld: told.withheld.clone() }).unwrap_or_default()
}

fn covered_of(told: Option<&peer::Told>) -> Vec<Dot> {
    told.map(|told| told.covered.clone()).unwrap_or_default()
}

fn send_read(local: &mut Local<'_>, id: RequestId, get: &Get, to: NodeId, (withhold, asked): Wanted) {
    let Local { cx, node, .. } = local;
    let ttl = get.deadline.since(cx.now.monotonic);
    let header = request_header(node, get.place.partition);
    let read = Read { header, key: get.place.key.clone(), withhold, asked };
    cx.send(to, id, ttl, PeerMessage::Read(read));
}

/// A get that asks a partition's owners for R replies, of which `pr` must come from owners themselves.
fn request_of(node: &Node, partition: PartitionId, r: Need, pr: u8) -> GetRequest {
    GetRequest::new(&node.map.read_sets(partition, r), node.map.read_primaries(partition, pr))
}
