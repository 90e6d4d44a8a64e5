//! Serves a get from the local replica, and has one other owner confirm the result.
//!
//! Most of the cost of a quorum read is the exchange with the second replica, which almost always has the same
//! versions. An owner therefore reads only its own row, and asks the other owner for the digest of the key's Merkle
//! leaf. If the digests are equal, so are the live versions of every key in the leaf, and the result is that of a
//! quorum read of these two replicas. The peer reads no row and keeps no state, and no clock is involved.
//!
//! One request covers all gets that are waiting for the peer. A get never uses a request that was sent before it
//! arrived, because a write may have been acknowledged in between. Only one request per peer is in flight, so the
//! batches grow with the load.
//!
//! The peer's digest includes writes that it has not synced, so it proves no durable copy. A put that may change nothing needs that
//! proof. The others, such as increments, use a local get for their read.
//!
//! Anything unusual turns the get into an ordinary one (`get.rs`): different digests, a staged write, a purged CRDT
//! value, a read error, a late reply, or a change of the layout or of the local replica's eligibility.

use std::collections::BTreeMap;

use gramme_api::{GetResult, Response};
use gramme_base::{debug_panic, planted};
use gramme_object::{Object, ReadObject};
use gramme_ring::NodeId;
use gramme_shard::ShardContext;
use gramme_step::{ClientRequestId, Effect, Instant, LoadFailed, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ReadDigests, ReadDigestsReply};

use crate::Coordinator;
use crate::get::{CheckedGet, GetRequester, whole};
use crate::memory::MemoryPermit;
use crate::put::{CurrentValue, PutEvent};
use crate::read_router::Hedge;

/// The time to live of a request for digests, in microseconds.
const REQUEST_TTL_US: u64 = 5_000_000;

/// The user of a local get.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LocalReader {
    Client(ClientRequestId),
    Put(RequestId),
}

impl From<LocalReader> for GetRequester {
    fn from(reader: LocalReader) -> Self {
        match reader {
            LocalReader::Client(request_id) => Self::Client(request_id),
            LocalReader::Put(put) => Self::PendingPut(put),
        }
    }
}

/// The other owner's part in a local get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Confirmation {
    /// The local replica is a quorum.
    NotNeeded,
    Awaited(NodeId),
    /// The digest of the key's Merkle leaf on the other owner.
    Received(u128),
}

/// The durable state of a key, with the digest that its Merkle leaf had at the same instant.
#[derive(Debug)]
struct Snapshot {
    object: ReadObject,
    leaf_digest: u128,
    unchanged_since: Instant,
}

#[derive(Debug)]
struct LocalGet {
    reader: LocalReader,
    get: CheckedGet,
    /// The local replica's state, or `None` while it is being loaded.
    snapshot: Option<Snapshot>,
    confirmation: Confirmation,
    hedge: Hedge,
    memory: MemoryPermit,
}

/// A request for digests that has not been answered completely.
#[derive(Debug)]
struct RoundTrip {
    id: RequestId,
    /// The get that needs each of the requested digests, until that digest arrives.
    gets: Vec<Option<RequestId>>,
}

/// The gets that one peer has to confirm.
#[derive(Debug, Default)]
struct Queue {
    in_flight: Option<RoundTrip>,
    /// The gets that arrived after the request in flight was sent, each with the hash of its key.
    waiting: Vec<(u64, RequestId)>,
}

/// The gets that one shard serves from its own replicas. A queue may name gets that have ended.
#[derive(Debug, Default)]
pub(crate) struct LocalGets {
    gets: BTreeMap<RequestId, Box<LocalGet>>,
    queues: BTreeMap<NodeId, Queue>,
}

impl LocalGets {
    pub(crate) fn len(&self) -> usize {
        self.gets.len()
    }

    pub(crate) fn contains(&self, id: RequestId) -> bool {
        self.gets.contains_key(&id)
    }

    /// Returns `true` if `id` is a request for digests that is in flight.
    pub(crate) fn contains_round_trip(&self, id: RequestId) -> bool {
        self.queues
            .values()
            .filter_map(|queue| queue.in_flight.as_ref())
            .any(|round_trip| round_trip.id == id)
    }
}

impl Coordinator {
    /// Starts a get on the local replica if that is likely to succeed, and otherwise as an ordinary get.
    pub(crate) fn start_local_get(
        &mut self,
        local: &mut ShardContext<'_>,
        reader: LocalReader,
        get: CheckedGet,
    ) {
        let route = get
            .plain_quorum(local.cluster)
            .filter(|_| !local.store.is_staged(local.cx, &get.hashed_key) || planted!(ConfirmStaged))
            .and_then(|quorum| self.read_router.route_locally(local, &get, &quorum));
        let Some((peer, hedge)) = route else {
            return self.start_quorum_get(local, reader.into(), get);
        };
        let id = local.cx.next_request_id();
        local.store.load_for_request(local.cx, &get.hashed_key, id);
        if let Some(peer) = peer {
            let queue = self.local_gets.queues.entry(peer).or_default();
            if queue.in_flight.is_none() && queue.waiting.is_empty() {
                local.cx.out.push(Effect::Flush);
            }
            queue.waiting.push((get.hashed_key.hash.0, id));
        }
        let confirmation = peer.map_or(Confirmation::NotNeeded, Confirmation::Awaited);
        let memory = self.memory.acquire(0);
        let local_get = LocalGet { reader, get, snapshot: None, confirmation, hedge, memory };
        self.local_gets.gets.insert(id, Box::new(local_get));
    }

    /// Requests the digests for the waiting gets from each peer that has no request in flight.
    pub fn request_digests(&mut self, local: &mut ShardContext<'_>) {
        let queues = self.local_gets.queues.iter_mut();
        for (peer, queue) in
            queues.filter(|(_, queue)| queue.in_flight.is_none() && !queue.waiting.is_empty())
        {
            // Each of the peer's shards then answers one part of the list.
            queue.waiting.sort_unstable();
            let ordered_key = |(_, id): &(u64, RequestId)| {
                let get = &self.local_gets.gets.get(id)?.get;
                (get.order.coordinator() == Some(*peer)).then(|| get.hashed_key.key.clone())
            };
            let mut ordered_keys: Vec<_> = queue.waiting.iter().map(ordered_key).collect();
            while ordered_keys.pop_if(|key| key.is_none()).is_some() {}
            let (hashes, gets) = queue.waiting.drain(..).map(|(hash, id)| (hash, Some(id))).unzip();
            let id = local.cx.next_request_id();
            let layout = local.cluster.map.layout().id();
            queue.in_flight = Some(RoundTrip { id, gets });
            let request = ReadDigests { layout, offset: 0, hashes, ordered_keys };
            local.cx.send(*peer, id, REQUEST_TTL_US, PeerMessage::ReadDigests(request));
        }
    }

    /// Takes the snapshot of a local get whose key has been loaded.
    pub(crate) fn on_local_get_loaded(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        result: Result<(), LoadFailed>,
    ) {
        let local_id = local.cx.local_id();
        let is_busy = |get: &CheckedGet| {
            get.order.coordinator() == Some(local_id) && self.is_busy(local, local_id, &get.hashed_key)
        };
        if self.local_gets.gets.get(&id).is_some_and(|local_get| is_busy(&local_get.get)) {
            return self.convert_local_get(local, id);
        }
        let Some(local_get) = self.local_gets.gets.get_mut(&id) else {
            return debug_panic!("the get has ended");
        };
        let ShardContext { cx, store, .. } = local;
        let hashed_key = &local_get.get.hashed_key;
        let cached = result.ok().and_then(|()| store.cached(hashed_key)).filter(|cached| {
            (!cached.is_staged(cx) || planted!(ConfirmStaged))
                && !cached.object.is_restorable(&hashed_key.key)
                && local_get.get.is_satisfied_by(&cached.object)
        });
        let Some((cached, leaf_digest)) = cached.zip(store.eligible_leaf_digest(hashed_key.hash)) else {
            return self.convert_local_get(local, id);
        };
        // A read of a few members must not hold the whole collection while it waits.
        let object = Object::clone(&cached.object).project(local_get.get.projection.as_ref());
        if !local_get.memory.try_grow(object.size(), cx.limits.in_flight_bytes) {
            return self.convert_local_get(local, id);
        }
        local_get.snapshot =
            Some(Snapshot { object, leaf_digest, unchanged_since: store.unchanged_since(hashed_key.hash) });
        if !matches!(local_get.confirmation, Confirmation::Awaited(_)) {
            self.finish_local_get(local, id);
        }
    }

    /// Passes the digests in a peer's reply to their gets, and sends the next request once all have arrived.
    pub fn on_digests_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: &ReadDigestsReply,
    ) {
        self.read_router.on_digests_reply(local.cx.now.monotonic, from);
        let Some(queue) = self.local_gets.queues.get_mut(&from) else { return };
        let Some(mut round_trip) = queue.in_flight.take_if(|round_trip| round_trip.id == id) else { return };
        let mut waiting = if planted!(ConfirmEarly) { queue.waiting.clone() } else { Vec::new() };
        for (get, digest) in round_trip.gets.iter_mut().skip(reply.offset as usize).zip(&reply.digests) {
            let Some(get) = get.take() else { continue };
            if planted!(ConfirmEarly) {
                let hash = self.local_gets.gets.get(&get).map(|get| get.get.hashed_key.hash.0);
                for (_, later) in waiting.extract_if(.., |(other, _)| Some(*other) == hash) {
                    self.on_digest(local, later, *digest);
                }
            }
            self.on_digest(local, get, *digest);
        }
        if round_trip.gets.iter().any(Option::is_some) {
            self.local_gets.queues.entry(from).or_default().in_flight = Some(round_trip);
            return;
        }
        self.request_digests(local);
    }

    fn on_digest(&mut self, local: &mut ShardContext<'_>, id: RequestId, digest: Option<u128>) {
        let Some(local_get) = self.local_gets.gets.get_mut(&id) else { return };
        let Some(digest) = digest else { return self.convert_local_get(local, id) };
        local_get.confirmation = Confirmation::Received(digest);
        if local_get.snapshot.is_some() {
            self.finish_local_get(local, id);
        }
    }

    /// Responds to a local get that has its snapshot and needs no further reply, unless the replicas may differ.
    fn finish_local_get(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(LocalGet { reader, get, snapshot: Some(snapshot), confirmation, .. }) =
            self.local_gets.gets.remove(&id).map(|local_get| *local_get)
        else {
            return debug_panic!("the get has no snapshot");
        };
        let owners = match confirmation {
            Confirmation::NotNeeded => 1,
            Confirmation::Received(digest) if digest == snapshot.leaf_digest || planted!(ConfirmAny) => 2,
            Confirmation::Received(_) | Confirmation::Awaited(_) => {
                return self.start_unconfirmed_get(local, reader, get);
            }
        };
        self.read_router.on_local_get_served();
        let (request_id, object) = match (reader, snapshot.object) {
            (LocalReader::Client(request_id), object) => (request_id, object),
            (LocalReader::Put(put), object) => {
                return self.on_put(
                    local,
                    put,
                    PutEvent::ReadCompleted(whole(object).map(CurrentValue::confirmed)),
                );
            }
        };
        local.cx.stats.record_siblings(object.sibling_count());
        let age_us = get.order.age_us(local.cx.now.monotonic);
        let found = local.get_result(&get.hashed_key.key, object, get.allow_mult, owners, age_us);
        let found = found
            .map(|found| GetResult { validity: get.order.validity(Some(snapshot.unchanged_since)), ..found });
        local.cx.stats.gets_served_locally += 1;
        local.cx.stats.gets_failed += u64::from(found.is_err());
        local.cx.reply(request_id, Response::Get(found));
    }

    /// Starts a local get again as an ordinary get, unless it has ended.
    fn convert_local_get(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        if let Some(LocalGet { reader, get, .. }) = self.local_gets.gets.remove(&id).map(|get| *get) {
            self.start_unconfirmed_get(local, reader, get);
        }
    }

    fn start_unconfirmed_get(
        &mut self,
        local: &mut ShardContext<'_>,
        reader: LocalReader,
        mut get: CheckedGet,
    ) {
        local.cx.stats.gets_unconfirmed += u64::from(matches!(reader, LocalReader::Client(_)));
        self.read_router.on_local_get_unconfirmed();
        // The partition may have been split.
        get.hashed_key.partition = local.cluster.map.layout().partition_of(get.hashed_key.hash);
        self.start_quorum_get(local, reader.into(), get);
    }

    /// Converts all local gets, because the owners or the local replica's eligibility may have changed.
    pub(crate) fn convert_local_gets(&mut self, local: &mut ShardContext<'_>) {
        for local_get in std::mem::take(&mut self.local_gets).gets.into_values() {
            self.start_unconfirmed_get(local, local_get.reader, local_get.get);
        }
    }

    /// Converts the local gets that are waiting for `peer`, which has failed.
    pub(crate) fn convert_gets_awaiting(&mut self, local: &mut ShardContext<'_>, peer: NodeId) {
        let Queue { in_flight, waiting } = self.local_gets.queues.remove(&peer).unwrap_or_default();
        let sent = in_flight.into_iter().flat_map(|round_trip| round_trip.gets).flatten();
        for id in sent.chain(waiting.into_iter().map(|(_, id)| id)) {
            self.convert_local_get(local, id);
        }
    }

    /// Handles the failure of the request for digests `id`, if it was sent to `peer`.
    pub(crate) fn on_digests_failure(&mut self, local: &mut ShardContext<'_>, id: RequestId, peer: NodeId) {
        let in_flight = self.local_gets.queues.get(&peer).and_then(|queue| queue.in_flight.as_ref());
        if in_flight.is_some_and(|round_trip| round_trip.id == id) {
            self.read_router.avoid(peer);
            self.convert_gets_awaiting(local, peer);
        }
    }

    /// Converts the local gets that are late, as far as the budget for hedging allows.
    pub(crate) fn hedge_local_gets(&mut self, local: &mut ShardContext<'_>) {
        let mut late = Vec::new();
        for (id, local_get) in &self.local_gets.gets {
            let loading = local_get.snapshot.is_none().then(|| local.cx.local_id());
            let peer =
                if let Confirmation::Awaited(peer) = local_get.confirmation { Some(peer) } else { None };
            if self.read_router.should_hedge(local.cx, local_get.hedge, loading.into_iter().chain(peer)) {
                late.push(*id);
            }
        }
        for id in late {
            self.convert_local_get(local, id);
        }
        // A request that no get needs anymore may have been lost, and must not delay the next one.
        let LocalGets { gets, queues } = &mut self.local_gets;
        for queue in queues.values_mut() {
            queue
                .in_flight
                .take_if(|round_trip| !round_trip.gets.iter().flatten().any(|id| gets.contains_key(id)));
            queue.waiting.retain(|(_, id)| gets.contains_key(id));
        }
        self.request_digests(local);
    }
}
