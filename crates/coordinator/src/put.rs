//! Puts that this node coordinates, as an owner of the key, or as a fallback if no owner can be reached.
//!
//! [`Coordinator::on_put`] is the life of a put from top to bottom: read the present value if the write depends on it, decide
//! ([`gramme_object::Object::mutate`]), store here and at the other owners, answer at W, and go on until all have been heard.

mod admit;
mod retry;
mod response;

use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{ClientPut, Place, Properties, Response};
use gramme_base::planted;
use gramme_cluster::{Need, Node};
use gramme_object::{Knows, Minted, Mutated, Mutation, Object, Occasion, Ran, Refusal, Replies};
use gramme_quorum::{
    Ack, Failure, GetError, GetOptions, PutError, PutNeeds, PutRequest, PutVerdict, Seat, Tenure,
};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{Local, failure, request_header};
use gramme_step::{Caller, Cx, Demand, Level, LoadFailed, Notice, Ready, RequestId, Ticket, Timer, Writer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{self, Class, Durability, PutDone, ReplyHeader, Status, Write, WriteReply};

use crate::dedup::{Asker, Identity, Seen, Window};
use crate::fallback::{fallbacks, stand_in, stand_in_for_silent};
use crate::pending::{Coordinator, GetAsker, Kept, LINGER, Levels, Put};
use admit::put_needs;
use response::{answer, shortens, tell};

/// How long a put is remembered after its deadline, in microseconds: a duplicate may be late.
const REMEMBERED: u64 = 5_000_000;
/// How long a put waits for owners beyond its quorum so that its context gets shorter, in microseconds.
const PATIENCE: u64 = 100_000;

/// What a put hears.
pub enum PutEvent {
    /// It begins.
    Begun,
    /// The present value was read from R owners, or could not be.
    Read(Result<Object, GetError>),
    /// Its key is loaded, or cannot be read.
    Loaded(Result<(), LoadFailed>),
    /// A replica has answered, or will not.
    Counted(PutVerdict),
}

impl Coordinator {
    /// The life of a put, from top to bottom. Called with each event of it.
    pub fn on_put(&mut self, local: &mut Local<'_>, id: RequestId, event: PutEvent) {
        // The put may have been given up meanwhile.
        let Some(put) = self.puts.get_mut(&id) else { return };
        let verdict = match event {
            PutEvent::Begun if put.mutation.as_ref().is_some_and(Mutation::depends_on_value) => {
                return self.read_for_put(local, id);
            }
            PutEvent::Read(Err(error)) => return self.abandon_put(local.cx, id, error.into()),
            PutEvent::Begun | PutEvent::Read(Ok(_)) => {
                put.found = if let PutEvent::Read(Ok(found)) = event { Some(found) } else { None };
                return local.shard.load_for_put(local.cx, &put.place, id);
            }
            PutEvent::Loaded(Err(LoadFailed)) => return self.abandon_put(local.cx, id, PutError::Disk),
            PutEvent::Loaded(Ok(()))
                if self.memory.is_full(local.cx.bounds.under_way / 8) && swells(local, put) =>
            {
                return self.abandon_put(local.cx, id, PutError::Busy);
            }
            PutEvent::Loaded(Ok(())) => match decide(local, put) {
                Ok(Ran::Unread) => return self.read_for_put(local, id),
                Ok(Ran::Unchanged(replies)) => {
                    return self.end_unwritten(local.cx, id, Ok(PutDone { replies, ..PutDone::default() }));
                }
                Ok(Ran::Changed(mutated, replies)) => {
                    store(local, id, put, mutated, replies);
                    // A touch came without the value that it now keeps in memory.
                    let bytes = put.write.as_ref().map_or(0, |kept| kept.object.len());
                    put.memory = self.memory.take(bytes);
                    PutVerdict::Wait
                }
                Err(error) => return self.abandon_put(local.cx, id, error),
            },
            PutEvent::Counted(verdict) => verdict,
        };
        match verdict {
            PutVerdict::Wait | PutVerdict::Finished => {}
            PutVerdict::Done(receipt) => {
                put.receipt = Some(receipt);
                if put.shortens() {
                    reschedule(local.cx, id, put, PATIENCE);
                }
            }
            PutVerdict::Fail(shortfall) => {
                local.cx.stats.puts_failed += 1;
                put.memory.release();
                let identity = put.identity;
                self.conclude(local.cx, identity, Err(PutError::Unavailable(shortfall)));
            }
        }
        self.answer_put(local.cx, id);
        // Also after the client is answered, since there should be as many copies as slots.
        self.fill_put_seats(local, id);
        if self.puts.get(&id).is_some_and(|put| put.counted.is_complete() && put.receipt.is_none()) {
            self.end_put(local.cx, id);
        }
    }

    pub fn start_client_put(&mut self, local: &mut Local<'_>, ticket: Ticket, put: ClientPut) {
        let request = local.cx.next_number();
        let identity = match put.identity {
            Some((origin, request)) => Identity { origin, boot: 0, request },
            None => Identity { origin: local.cx.me().0, boot: local.cx.boot, request },
        };
        let (asker, restores) = (Asker::Client(ticket, put.key.clone()), put.restores);
        let put = match put.open(&local.cx.config.secrets) {
            Ok(put) => put,
            Err(error) => return local.cx.reply(ticket, Response::Put(Err(error.into()))),
        };
        let place = local.node.map.place(put.key.clone());
        if planted!(HandOnCopy) && !local.shard.owns(place.partition) {
            let _ = self.is_first(local.cx, identity, &put, asker);
            return self.start_forward(local, identity, place, put);
        }
        if !self.is_first(local.cx, identity, &put, asker) {
            return;
        }
        // After the duplicates: the first copy of a put may have been stored before the bucket became read-only.
        if !restores && local.node.properties(&put.key).is_some_and(|properties| properties.read_only) {
            return self.conclude(local.cx, identity, Err(PutError::ReadOnly));
        }
        match self.may_coordinate(local, &place, &put) {
            Ok(()) => self.start_put(local, identity, place, put),
            Err(_) => self.start_forward(local, identity, place, put),
        }
    }

    /// Whether a put is not a duplicate. The sender of a duplicate gets the first one's answer. This is checked before a put
    /// is coordinated and before it is forwarded: two copies of one put must not reach two owners.
    pub(crate) fn is_first(
        &mut self,
        cx: &mut Cx,
        identity: Identity,
        put: &peer::Put,
        asker: Asker,
    ) -> bool {
        let until = cx.after(put.options.timeout) + REMEMBERED;
        let window = Window { now: cx.now.monotonic, until, may_wait: !self.is_overloaded(cx) };
        match self.duplicates.see(identity, put, asker, window) {
            Seen::First => return true,
            Seen::Reused(asker) => tell(cx, asker, Err(PutError::RequestReused)),
            Seen::UnderWay => cx.stats.put_duplicates += 1,
            // Not `Busy`, which would say that nothing was begun: the first one was.
            Seen::Crowded(asker) => {
                let me = cx.me();
                tell(cx, asker, Err(PutError::Unknown(me)));
            }
            Seen::Done(asker, outcome) => {
                cx.stats.put_duplicates += 1;
                tell(cx, asker, *outcome);
            }
        }
        false
    }

    /// Coordinates a put.
    pub(crate) fn start_put(
        &mut self,
        local: &mut Local<'_>,
        identity: Identity,
        place: Place,
        asked: peer::Put,
    ) {
        let (properties, need, needs) = match self.check_put(local.cx, local.node, place.partition, &asked) {
            Ok(checked) => checked,
            Err(error) => return self.conclude(local.cx, identity, Err(error)),
        };
        local.cx.stats.puts_coordinated += 1;
        // A fallback keeps what it coordinates as a hint for the owner of the first slot.
        let place = match local.shard.owns(place.partition) {
            true => place,
            false => local.node.map.hint_place(&place, Seat::default()).unwrap_or(place),
        };
        let peer::Put { mutation, options, reading, .. } = asked;
        // While the partition moves, each set of owners needs a synced copy, and this node may be in only one of them.
        let is_in_all = local.node.map.is_in_all_sets(place.partition, local.cx.me());
        let counts = local.shard.counts(place.partition).is_ok() && is_in_all;
        let levels = match mutation.read.as_ref().is_some_and(|read| shortens(read, options.return_body)) {
            // About every sixteenth put of a chain. The answer may then be short, whatever durability the bucket has.
            true => Levels::SYNCED,
            false => Levels::of(properties.durability, needs.synced, counts),
        };
        let counted = PutRequest::new(&local.node.map.write_sets(place.partition, need), needs);
        let (id, deadline) = (local.cx.next_request(), local.cx.after(options.timeout));
        let mut put = Put {
            identity,
            place,
            memory: self.memory.take(mutation.size()),
            mutation: Some(mutation),
            found: None,
            decided_at: 0,
            properties,
            sloppy: options.sloppy.unwrap_or(properties.sloppy),
            need,
            options,
            reading,
            counted,
            levels,
            deadline,
            write: None,
            receipt: None,
        };
        put.take_seats(local);
        self.puts.insert(id, Box::new(put));
        local.cx.timers.set(deadline, Timer::Put(id));
        self.on_put(local, id, PutEvent::Begun);
    }

    fn check_put(
        &self,
        cx: &mut Cx,
        node: &Node,
        partition: PartitionId,
        put: &peer::Put,
    ) -> Result<(Properties, Need, PutNeeds), PutError> {
        let Some(properties) = node.properties(&put.key) else {
            return Err(PutError::UnknownType(put.key.bucket_type().to_owned()));
        };
        if self.is_overloaded(cx) {
            cx.stats.requests_busy += 1;
            return Err(PutError::Busy);
        }
        let needs = put_needs(put, &properties, &node.map, partition)?;
        node.map.check_zones(put.options.zones)?;
        let need = Need::new(put.options.w, properties.w).across(put.options.zones);
        Ok((properties, need, needs))
    }

    /// Reads the value that a put depends on, as a client would.
    fn read_for_put(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(put) = self.puts.get(&id) else { return };
        let timeout = (put.deadline.since(local.cx.now.monotonic) / 1_000) as u32;
        let (key, reading) = (put.place.key.clone(), GetOptions { timeout, ..put.reading.clone() });
        self.start_get(local, GetAsker::Put(id), key, &reading);
    }

    /// Ends a put that was answered.
    fn end_put(&mut self, cx: &mut Cx, id: RequestId) {
        let Some(put) = self.puts.remove(&id) else { return };
        cx.timers.cancel(put.deadline, Timer::Put(id));
        put.note_silent(cx);
        for (_, puts) in &mut self.reports {
            puts.remove(&put.identity);
        }
        self.report(cx);
    }

    /// A node asks for this node's progress. The answer waits for the writes that not all owners have acknowledged: this node may
    /// have their only copy, and an owner that lacks them is known only when they end.
    pub fn on_ask_progress(&mut self, cx: &mut Cx, caller: Caller) {
        let open = self.puts.values().filter(|put| put.write.is_some() && !put.counted.is_complete());
        let open = open.map(|put| put.identity).collect();
        self.reports.retain(|(other, _)| other.node != caller.node);
        self.reports.push((caller, open));
        self.report(cx);
    }

    fn report(&mut self, cx: &mut Cx) {
        let ready = self.reports.extract_if(.., |(_, puts)| puts.is_empty());
        ready.for_each(|(caller, _)| cx.notice(Notice::PutsEnded(caller.node, caller.id)));
    }

    fn abandon_put(&mut self, cx: &mut Cx, id: RequestId, error: PutError) {
        cx.stats.puts_too_many_siblings += u64::from(error.code() == "too-many-siblings");
        self.end_unwritten(cx, id, Err(error));
    }

    /// Ends a put of which nothing was written.
    fn end_unwritten(&mut self, cx: &mut Cx, id: RequestId, outcome: Result<PutDone, PutError>) {
        if let Some(put) = self.puts.remove(&id) {
            cx.timers.cancel(put.deadline, Timer::Put(id));
            self.conclude(cx, put.identity, outcome);
        }
    }

    pub fn on_write_reply(&mut self, local: &mut Local<'_>, from: NodeId, id: RequestId, reply: WriteReply) {
        let id = if planted!(OldReply) { self.other_put(id, from) } else { id };
        // Replies that come after the end say nothing that is not in the next hello.
        let Some(put) = self.puts.get_mut(&id) else { return };
        let partition = put.place.partition;
        let is_own = from == local.cx.me();
        if let Some(kept) = put.write.as_mut().filter(|_| is_own) {
            kept.is_stored = true;
        }
        let is_behind = local.hear_reply(from, partition, &reply.header);
        let status = failure(reply.header.status);
        // A write that was done under a later layout may have come too late for the new owners' copy.
        let is_void = is_behind && matches!(status, None | Some(Failure::Stale));
        if is_void || !put.counted.awaits(from) {
            // The put begins again once this node has that layout.
            return;
        }
        let zone = local.node.map.zone(from);
        let verdict = match status {
            None => put.counted.on_ack(ack(from, zone, put.levels.of_node(is_own), reply.header)),
            Some(failure) => {
                local.cx.note_lacking(from);
                put.counted.on_failure(from, failure)
            }
        };
        self.on_put(local, id, PutEvent::Counted(verdict));
    }

    /// With the planted bug: the put that an old reply is taken for.
    fn other_put(&self, id: RequestId, from: NodeId) -> RequestId {
        let is_old = !self.puts.contains_key(&id);
        let other = self.puts.iter().find(|(_, put)| is_old && put.counted.awaits(from));
        other.map_or(id, |(other, _)| *other)
    }

    /// Answers a put whose quorum is reached, once the state that the answer shows is durable.
    fn answer_put(&mut self, cx: &mut Cx, id: RequestId) {
        let Some(put) = self.puts.get_mut(&id) else { return };
        let Some(receipt) = put.receipt else { return };
        if put.write.is_none() || put.waits() {
            return;
        }
        let answer = answer(put, receipt);
        let identity = put.identity;
        put.receipt = None;
        put.memory.release();
        reschedule(cx, id, put, LINGER);
        if let Some(done) = answer {
            self.conclude(cx, identity, Ok(done));
        }
    }

    pub fn on_put_deadline(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(put) = self.puts.get_mut(&id) else { return };
        if put.write.is_none() {
            // The key was never loaded, so nothing was written.
            return self.abandon_put(local.cx, id, PutError::Disk);
        }
        // The quorum was reached, but the state that the answer shows did not become durable in time.
        let (late, identity) = (put.receipt.take(), put.identity);
        if let Some(receipt) = late {
            let outcome = match put.options.return_body {
                true => Err(PutError::Unknown(local.cx.me())),
                false => answer(put, receipt).ok_or(PutError::Unknown(local.cx.me())),
            };
            self.conclude(local.cx, identity, outcome);
        }
        if let Some(put) = self.puts.get_mut(&id) {
            put.note_silent(local.cx);
            let verdict = put.counted.on_deadline();
            self.on_put(local, id, PutEvent::Counted(verdict));
        }
    }

    /// Has fallbacks write in place of owners that cannot.
    fn fill_put_seats(&mut self, local: &mut Local<'_>, id: RequestId) {
        while let Some(put) = self.puts.get_mut(&id).filter(|put| put.write.is_some())
            && let Some(seat) = put.counted.vacant()
        {
            match stand_in(local, put.place.partition, &mut put.counted, seat) {
                Some(to) => send_write(local.cx, local.node, id, put, to),
                None => {
                    let verdict = put.counted.on_no_fallback();
                    return self.on_put(local, id, PutEvent::Counted(verdict));
                }
            }
        }
    }

    /// A node is silent, so a fallback writes as well.
    pub(crate) fn on_put_peer_suspect(&mut self, local: &mut Local<'_>, node: NodeId) {
        let waiting = self.puts.iter().filter(|(_, put)| put.write.is_some() && put.counted.awaits(node));
        for id in waiting.map(|(id, _)| *id).collect::<Vec<_>>() {
            let Some(put) = self.puts.get_mut(&id) else { continue };
            let seat = put.counted.seat_of(node);
            let to = seat.and_then(|seat| stand_in(local, put.place.partition, &mut put.counted, seat));
            to.into_iter().for_each(|to| send_write(local.cx, local.node, id, put, to));
        }
    }

    pub(crate) fn on_put_failure(
        &mut self,
        local: &mut Local<'_>,
        id: RequestId,
        node: NodeId,
        failure: Failure,
    ) {
        if let Some(put) = self.puts.get_mut(&id) {
            local.cx.note_lacking(node);
            let verdict = put.counted.on_failure(node, failure);
            self.on_put(local, id, PutEvent::Counted(verdict));
        }
    }

    pub(crate) fn discount_own_acks(&mut self, local: &mut Local<'_>) {
        let me = local.cx.me();
        for id in self.puts.keys().copied().collect::<Vec<_>>() {
            let uncounted = |put: &&mut Box<Put>| local.shard.counts(put.place.partition).is_err();
            let Some(put) = self.puts.get_mut(&id).filter(uncounted) else { continue };
            let verdict = put.counted.discount(me, Failure::Amnesiac);
            self.on_put(local, id, PutEvent::Counted(verdict));
        }
    }

    /// Tells everybody who waits for this put its outcome, and remembers it for duplicates.
    pub(crate) fn conclude(&mut self, cx: &mut Cx, identity: Identity, outcome: Result<PutDone, PutError>) {
        let mut askers = self.duplicates.conclude(identity, &outcome);
        let last = askers.pop();
        askers.into_iter().for_each(|asker| tell(cx, asker, outcome.clone()));
        if let Some(asker) = last {
            tell(cx, asker, outcome);
        }
    }
}

impl Put {
    /// Notes that owners which have not answered may lack the write.
    fn note_silent(&self, cx: &mut Cx) {
        let silent = self.counted.members().filter(|node| self.counted.awaits(*node));
        silent.for_each(|node| cx.note_lacking(node));
    }

    /// Has fallbacks, perhaps this node, take the seats of owners that have not answered lately.
    fn take_seats(&mut self, local: &mut Local<'_>) {
        if !self.sloppy {
            return;
        }
        let (partition, me) = (self.place.partition, local.cx.me());
        self.counted.allow_fallbacks(fallbacks(local.node, partition));
        let taken = (!local.shard.owns(partition)).then(Seat::default);
        if let Some(seat) = taken {
            self.counted.substitute(seat, me);
        }
        stand_in_for_silent(local, partition, &mut self.counted, taken);
    }
}

/// Moves a put's deadline to `within` microseconds from now, unless it is earlier.
fn reschedule(cx: &mut Cx, id: RequestId, put: &mut Put, within: u64) {
    cx.timers.cancel(put.deadline, Timer::Put(id));
    put.deadline = put.deadline.min(cx.now.monotonic + within);
    cx.timers.set(put.deadline, Timer::Put(id));
}

/// Whether a small command sends a large value. Many of them arrive faster than any network can send what they write.
fn swells(local: &Local<'_>, put: &Put) -> bool {
    let carried = put.mutation.as_ref().map_or(0, Mutation::size);
    let siblings = local.shard.ready(&put.place).into_iter().flat_map(|ready| ready.object.siblings().iter());
    let stored: usize =
        siblings.filter_map(|(_, sibling)| Some(sibling.content.as_ref()?.as_bytes().len())).sum();
    put.place.key.has_data_types() && stored > 2 * carried + (16 << 10)
}

/// The key is loaded: decides the write on its newest state.
fn decide(local: &mut Local<'_>, put: &mut Put) -> Result<Ran, PutError> {
    let Local { cx, node, shard } = local;
    let object = shard.ready(&put.place).map(|ready| Arc::clone(&ready.object));
    let (Some(mut object), Some(mutation)) = (object, put.mutation.take()) else {
        debug_assert!(false, "a put is decided twice, or its key is not loaded");
        return Err(PutError::Disk);
    };
    if cx.journal.is_flooded(&cx.bounds) {
        return Err(PutError::Busy);
    }
    let (partition, me, is_read) = (put.place.partition, cx.me(), put.found.is_some());
    if let Some(found) = put.found.take().filter(|_| !planted!(TrustOwnCopy)) {
        // What was seen here and is not live here was replaced, whoever still shows it.
        let is_news = |dot: &_| object.versions().is_live(*dot) || !shard.has_seen(partition, *dot);
        let found = found.versions_of(is_news);
        Arc::make_mut(&mut object).merge(&found);
    }
    let (time, rules) = (node.clock.time(cx.now), put.properties.rules());
    put.decided_at = time.earliest;
    cx.observe(object.newest_stamp(), time.now);
    let minted =
        Minted { dot: shard.mint(cx, partition), stamp: cx.next_stamp(time.now), random: cx.random() };
    let ran = if put.place.key.has_data_types() {
        let settled = || node.settled_by(me, partition).min(shard.settled(partition));
        let settled = if object.versions().is_empty() { settled() } else { 0 };
        let is_whole = node.map.is_in_all_sets(partition, me);
        let knows = if is_read {
            Knows::Quorum
        } else if is_whole {
            Knows::OwnCopy
        } else {
            Knows::Little
        };
        let ran = object.run(
            &mutation,
            Occasion { time, minted, knows, settled, ttl: rules.ttl, limit: cx.bounds.collection },
        );
        put.mutation = matches!(ran, Ok(Ran::Unread)).then_some(mutation);
        ran
    } else {
        object.mutate(mutation, rules, time, || minted).map(|mutated| Ran::Changed(mutated, Vec::new()))
    };
    if !matches!(ran, Ok(Ran::Changed(..))) {
        shard.unmint(partition);
    }
    // Another owner may know the time.
    ran.map_err(|refusal| if refusal == Refusal::Clock { PutError::Clock } else { refusal.into() })
}

/// Stores a key's new state here, and sends it to the other owners.
fn store(local: &mut Local<'_>, id: RequestId, put: &mut Put, mutated: Mutated, replies: Replies) {
    let (Local { cx, node, shard }, partition) = (local, put.place.partition);
    let state = Arc::new(mutated.state);
    let stored = Bytes::from(state.encode());
    let sent = mutated.sent.map_or_else(|| stored.clone(), |sent| sent.encode().into());
    let (dot, read) = (mutated.dot, mutated.read);
    put.write = Some(Kept { dot, read, object: sent, state: Arc::clone(&state), replies, is_stored: false });
    let me = cx.me();
    for to in put.counted.members().filter(|&to| to != me) {
        send_write(cx, node, id, put, to);
    }
    let seat = put.counted.seat_of(me).unwrap_or_default();
    let writer = Writer::Peer { caller: Caller { node: me, id }, partition, seat, dot: Some(dot) };
    let demand = Demand { writer, level: put.levels.own, class: Class::Foreground };
    let new = Ready { object: state, stored, digest: None, staged: None };
    shard.stage_put(cx, &put.place, new, demand);
}

fn send_write(cx: &mut Cx, node: &Node, id: RequestId, put: &Put, to: NodeId) {
    let Some(kept) = &put.write else { return };
    let durability = match put.levels.of_node(to == cx.me()) {
        Level::Synced => Durability::Synced,
        Level::Written => Durability::Buffered,
    };
    let ttl = put.deadline.since(cx.now.monotonic);
    let header = request_header(node, put.place.partition);
    let seat = put.counted.seat_of(to).unwrap_or_default();
    let (key, object) = (put.place.key.clone(), kept.object.clone());
    let write = Write { header, key, seat, durability, dot: kept.dot, object };
    cx.send(to, id, ttl, PeerMessage::Write(write));
}

fn ack(from: NodeId, zone: u16, asked: Level, header: ReplyHeader) -> Ack {
    // A version that was seen and replaced counts as durable as the write asked.
    let synced = match header.status {
        Status::Covered => asked == Level::Synced,
        status => status == Status::DoneSynced,
    };
    let tenure: Tenure = header.tenure;
    Ack { node: from, zone, synced, tenure, known: header.known }
}
