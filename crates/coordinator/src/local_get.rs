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
//! A put reads its key in the same way. If it may change nothing, it also needs proof of a durable copy, so the peer must have no
//! staged write to the key. The node that has forwarded a put is often an owner, and sends its digest along. If that is equal, the put
//! needs no request.
//!
//! Anything unusual turns the get into an ordinary one (`get.rs`): different digests, a staged write, a purged CRDT
//! value, a read error, a late reply, or a change of the layout or of the local replica's eligibility.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_api::{GetResult, Response};
use gramme_base::planted;
use gramme_object::{Key, Object, ReadObject};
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
    Put(PutReader),
}

/// A put that reads its key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PutReader {
    pub(crate) put: RequestId,
    /// Whether the put may change nothing, and then relies on the copies that its read has found.
    pub(crate) needs_durability: bool,
    pub(crate) witness: Option<Witness>,
}

/// The node that has forwarded a put, with the digest that the key's Merkle leaf had there. The key was durable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Witness {
    pub(crate) node: NodeId,
    pub(crate) leaf_digest: u128,
}

impl From<LocalReader> for GetRequester {
    fn from(reader: LocalReader) -> Self {
        match reader {
            LocalReader::Client(request_id) => Self::Client(request_id),
            LocalReader::Put(reader) => Self::PendingPut(reader.put),
        }
    }
}

/// The reason that the local state of a key is that of a quorum.
#[derive(Clone, Copy, Debug)]
enum Proof {
    /// The local replica is a quorum.
    Alone,
    /// Another owner has the same state, but may not have synced it.
    Confirmed,
    /// Another owner has stored the same state durably.
    Durable,
}

#[derive(Debug)]
struct LocalGet {
    reader: LocalReader,
    get: CheckedGet,
    /// The owner that must confirm the result, if the quorum needs one.
    peer: Option<NodeId>,
    hedge: Hedge,
}

/// A get with the durable state of its key, and the digest that its Merkle leaf had at the same instant.
#[derive(Debug)]
struct Snapshot {
    local_get: LocalGet,
    object: ReadObject,
    leaf_digest: u128,
    unchanged_since: Instant,
    _memory: MemoryPermit,
}

impl LocalGet {
    const fn needs_durability(&self) -> bool {
        matches!(self.reader, LocalReader::Put(PutReader { needs_durability: true, .. }))
    }

    const fn hash(&self) -> u64 {
        self.get.hashed_key.hash.0
    }
}

impl Snapshot {
    fn matches(&self, leaf_digest: u128) -> bool {
        leaf_digest == self.leaf_digest || planted!(ConfirmAny)
    }
}

/// The gets that wait for a peer, each in the place that its digest has in the request. A get leaves its place when it ends.
type Batch = Vec<Option<Box<Snapshot>>>;

/// The gets that one peer has to confirm.
#[derive(Debug, Default)]
struct Queue {
    /// The ID and the gets of a request that has not been answered completely.
    in_flight: Option<(RequestId, Batch)>,
    /// The gets that arrived after that request was sent.
    waiting: Batch,
}

impl Queue {
    fn places(&mut self) -> impl Iterator<Item = &mut Option<Box<Snapshot>>> {
        self.in_flight.iter_mut().flat_map(|(_, batch)| batch).chain(&mut self.waiting)
    }
}

/// The gets that one shard serves from its own replicas.
#[derive(Debug, Default)]
pub(crate) struct LocalGets {
    loading: BTreeMap<RequestId, Box<LocalGet>>,
    queues: BTreeMap<NodeId, Queue>,
    /// The number of gets in `queues`.
    queued: usize,
}

impl LocalGets {
    pub(crate) fn len(&self) -> usize {
        self.loading.len() + self.queued
    }

    /// Returns `true` if `id` is a get whose key is being loaded.
    pub(crate) fn contains(&self, id: RequestId) -> bool {
        self.loading.contains_key(&id)
    }

    /// Returns `true` if `id` is a request for digests that is in flight.
    pub(crate) fn contains_round_trip(&self, id: RequestId) -> bool {
        self.queues.values().filter_map(|queue| queue.in_flight.as_ref()).any(|(other, _)| *other == id)
    }

    /// Removes the gets that wait for `peer`, and forgets the request in flight.
    fn take_queue(&mut self, peer: NodeId) -> Vec<LocalGet> {
        let mut queue = self.queues.remove(&peer).unwrap_or_default();
        let gets: Vec<_> =
            queue.places().filter_map(Option::take).map(|snapshot| snapshot.local_get).collect();
        self.queued -= gets.len();
        gets
    }
}

/// Returns the keys of those gets in `batch` that are `selected`, each in its place.
fn keys_of(batch: &Batch, selected: impl Fn(&LocalGet) -> bool) -> Vec<Option<Key>> {
    let gets = || batch.iter().flatten().map(|snapshot| &snapshot.local_get);
    let unneeded = gets().rev().take_while(|local_get| !selected(local_get)).count();
    let key = |local_get: &LocalGet| selected(local_get).then(|| local_get.get.hashed_key.key.clone());
    gets().take(batch.len() - unneeded).map(key).collect()
}

impl Coordinator {
    /// Starts a get on the local replica if that is likely to succeed, and otherwise as an ordinary get.
    pub(crate) fn start_local_get(
        &mut self,
        local: &mut ShardContext<'_>,
        mut reader: LocalReader,
        get: CheckedGet,
    ) {
        let quorum = get.plain_quorum(local.cluster);
        let route = quorum.as_ref().and_then(|quorum| self.read_router.route_locally(local, &get, quorum));
        let (Some(quorum), Some((peer, hedge))) = (quorum, route) else {
            return self.start_quorum_get(local, reader.into(), get);
        };
        let packed = match &mut reader {
            LocalReader::Client(_) => local.store.read_packed(local.cx, &get.hashed_key),
            // The put needs the key again, so it stays decoded.
            LocalReader::Put(PutReader { witness, .. }) => {
                witness.take_if(|witness| {
                    !quorum.owners.contains(&witness.node) || witness.node == local.cx.local_id()
                });
                None
            }
        };
        if let Some(object) = packed {
            self.take_snapshot(local, LocalGet { reader, get, peer, hedge }, object);
        } else if local.store.is_staged(local.cx, &get.hashed_key) && !planted!(ConfirmStaged) {
            self.start_quorum_get(local, reader.into(), get);
        } else {
            let id = local.cx.next_request_id();
            local.store.load_for_request(local.cx, &get.hashed_key, id);
            self.local_gets.loading.insert(id, Box::new(LocalGet { reader, get, peer, hedge }));
        }
    }

    /// Continues a local get whose key has been loaded.
    pub(crate) fn on_local_get_loaded(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        result: Result<(), LoadFailed>,
    ) {
        let Some(mut local_get) = self.local_gets.loading.remove(&id) else { return };
        local_get.hedge.restart(local.cx.now.monotonic);
        let cached = result.ok().and_then(|()| local.store.cached(&local_get.get.hashed_key));
        match cached.filter(|cached| !cached.is_staged(local.cx) || planted!(ConfirmStaged)) {
            Some(cached) => self.take_snapshot(local, *local_get, Object::clone(&cached.object)),
            None => self.convert(local, *local_get),
        }
    }

    /// Continues a get with `object`, the durable state of its key: finishes it, or has its peer confirm it.
    fn take_snapshot(&mut self, local: &mut ShardContext<'_>, local_get: LocalGet, object: Object) {
        let LocalGet { reader, ref get, peer, .. } = local_get;
        let hashed_key = &get.hashed_key;
        let local_id = local.cx.local_id();
        let is_busy = get.order.coordinator() == Some(local_id) && self.is_busy(local, local_id, hashed_key);
        let is_usable = !is_busy && !object.is_restorable(&hashed_key.key) && get.is_satisfied_by(&object);
        let Some(leaf_digest) = local.store.eligible_leaf_digest(hashed_key.hash).filter(|_| is_usable)
        else {
            return self.convert(local, local_get);
        };
        // A read of a few members must not hold the whole collection while it waits.
        let object = object.project(get.projection.as_ref());
        let mut memory = self.memory.acquire(0);
        if !memory.try_grow(object.size(), local.cx.limits.in_flight_bytes) {
            return self.convert(local, local_get);
        }
        let unchanged_since = local.store.unchanged_since(hashed_key.hash);
        let snapshot =
            Box::new(Snapshot { local_get, object, leaf_digest, unchanged_since, _memory: memory });
        match (peer, reader) {
            (None, _) => self.finish_local_get(local, *snapshot, Proof::Alone),
            (_, LocalReader::Put(PutReader { witness: Some(witness), .. }))
                if snapshot.matches(witness.leaf_digest) =>
            {
                self.finish_local_get(local, *snapshot, Proof::Durable);
            }
            (Some(peer), _) => {
                let queue = self.local_gets.queues.entry(peer).or_default();
                if queue.in_flight.is_none() && queue.waiting.is_empty() {
                    local.cx.out.push(Effect::Flush);
                }
                queue.waiting.push(Some(snapshot));
                self.local_gets.queued += 1;
            }
        }
    }

    /// Requests the digests for the waiting gets from each peer that has no request in flight.
    pub fn request_digests(&mut self, local: &mut ShardContext<'_>) {
        for (peer, queue) in self.local_gets.queues.iter_mut().filter(|(_, queue)| queue.in_flight.is_none())
        {
            queue.waiting.retain(Option::is_some);
            if queue.waiting.is_empty() {
                continue;
            }
            let mut batch = std::mem::take(&mut queue.waiting);
            // Each of the peer's shards then answers one part of the list.
            batch.sort_by_key(|place| place.as_ref().map(|snapshot| snapshot.local_get.hash()));
            let request = ReadDigests {
                layout: local.cluster.map.layout().id(),
                offset: 0,
                hashes: batch.iter().flatten().map(|snapshot| snapshot.local_get.hash()).collect(),
                ordered_keys: keys_of(&batch, |local_get| local_get.get.order.coordinator() == Some(*peer)),
                durable_keys: keys_of(&batch, LocalGet::needs_durability),
            };
            let id = local.cx.next_request_id();
            queue.in_flight = Some((id, batch));
            local.cx.send(*peer, id, REQUEST_TTL_US, PeerMessage::ReadDigests(request));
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
        let Some((_, batch)) = queue.in_flight.as_mut().filter(|(other, _)| *other == id) else { return };
        let places = batch.iter_mut().skip(reply.offset as usize).zip(&reply.digests);
        let mut answered: Vec<_> =
            places.filter_map(|(place, digest)| Some((place.take()?, *digest))).collect();
        queue.in_flight.take_if(|(_, batch)| batch.iter().all(Option::is_none));
        if planted!(ConfirmEarly) {
            for place in &mut queue.waiting {
                let hash = place.as_ref().map(|snapshot| snapshot.local_get.hash());
                let digest = answered
                    .iter()
                    .find(|(earlier, _)| Some(earlier.local_get.hash()) == hash)
                    .map(|(_, digest)| *digest);
                answered.extend(digest.and_then(|digest| Some((place.take()?, digest))));
            }
        }
        self.local_gets.queued -= answered.len();
        for (snapshot, digest) in answered {
            if !digest.is_some_and(|digest| snapshot.matches(digest)) {
                self.convert(local, snapshot.local_get);
            } else if snapshot.local_get.needs_durability() {
                self.finish_local_get(local, *snapshot, Proof::Durable);
            } else {
                self.finish_local_get(local, *snapshot, Proof::Confirmed);
            }
        }
        self.request_digests(local);
    }

    fn finish_local_get(&mut self, local: &mut ShardContext<'_>, snapshot: Snapshot, proof: Proof) {
        let Snapshot { local_get: LocalGet { reader, get, .. }, object, unchanged_since, .. } = snapshot;
        self.read_router.on_local_get_served();
        let request_id = match reader {
            LocalReader::Client(request_id) => request_id,
            LocalReader::Put(PutReader { put, .. }) => {
                let copies = if matches!(proof, Proof::Durable) { 2 } else { 1 };
                let current = whole(object).map(|object| CurrentValue::confirmed(object, copies));
                return self.on_put(local, put, PutEvent::ReadCompleted(current));
            }
        };
        local.cx.stats.record_siblings(object.sibling_count());
        let key = &get.hashed_key.key;
        let found = local.visible(key, object, get.allow_mult, get.order.age_us(local.cx.now.monotonic)).map(
            |object| GetResult {
                context: if get.needs_context {
                    local.cx.config.signing_keys.sign(key, object.context())
                } else {
                    Bytes::new()
                },
                owners: if matches!(proof, Proof::Alone) { 1 } else { 2 },
                validity: get.order.validity(&object, Some(unchanged_since)),
                object,
            },
        );
        local.cx.stats.gets_served_locally += 1;
        local.cx.stats.gets_failed += u64::from(found.is_err());
        local.cx.reply(request_id, Response::Get(found));
    }

    /// Starts a local get again as an ordinary get.
    fn convert(&mut self, local: &mut ShardContext<'_>, LocalGet { reader, mut get, .. }: LocalGet) {
        local.cx.stats.gets_unconfirmed += u64::from(matches!(reader, LocalReader::Client(_)));
        self.read_router.on_local_get_unconfirmed();
        // The partition may have been split.
        get.hashed_key.partition = local.cluster.map.layout().partition_of(get.hashed_key.hash);
        self.start_quorum_get(local, reader.into(), get);
    }

    /// Converts all local gets, because the owners or the local replica's eligibility may have changed.
    pub(crate) fn convert_local_gets(&mut self, local: &mut ShardContext<'_>) {
        let LocalGets { loading, mut queues, .. } = std::mem::take(&mut self.local_gets);
        let queued = queues.values_mut().flat_map(Queue::places).filter_map(Option::take);
        for local_get in
            queued.map(|snapshot| snapshot.local_get).chain(loading.into_values().map(|boxed| *boxed))
        {
            self.convert(local, local_get);
        }
    }

    /// Converts the local gets that need `peer`, which has failed.
    pub(crate) fn convert_gets_awaiting(&mut self, local: &mut ShardContext<'_>, peer: NodeId) {
        let mut gets = self.local_gets.take_queue(peer);
        let loading = self.local_gets.loading.extract_if(.., |_, local_get| local_get.peer == Some(peer));
        gets.extend(loading.map(|(_, boxed)| *boxed));
        for local_get in gets {
            self.convert(local, local_get);
        }
    }

    /// Handles the failure of the request for digests `id`, if it was sent to `peer`.
    pub(crate) fn on_digests_failure(&mut self, local: &mut ShardContext<'_>, id: RequestId, peer: NodeId) {
        let in_flight = self.local_gets.queues.get(&peer).and_then(|queue| queue.in_flight.as_ref());
        if in_flight.is_some_and(|(other, _)| *other == id) {
            self.read_router.avoid(peer);
            self.convert_gets_awaiting(local, peer);
        }
    }

    /// Converts the local gets that are late, as far as the budget for hedging allows.
    pub(crate) fn hedge_local_gets(&mut self, local: &mut ShardContext<'_>) {
        let Self { local_gets: LocalGets { loading, queues, queued }, read_router, .. } = self;
        let local_id = local.cx.local_id();
        let mut is_late = |local_get: &LocalGet, awaited| {
            read_router.should_hedge(local.cx, local_get.hedge, std::iter::once(awaited))
        };
        let mut late: Vec<_> = loading
            .extract_if(.., |_, local_get| is_late(local_get, local_id))
            .map(|(_, boxed)| *boxed)
            .collect();
        for (peer, queue) in queues {
            for snapshot in queue
                .places()
                .filter_map(|place| place.take_if(|snapshot| is_late(&snapshot.local_get, *peer)))
            {
                *queued -= 1;
                late.push(snapshot.local_get);
            }
            // A request that no get needs anymore may have been lost, and must not delay the next one.
            queue.in_flight.take_if(|(_, batch)| batch.iter().all(Option::is_none));
        }
        for local_get in late {
            self.convert(local, local_get);
        }
        self.request_digests(local);
    }
}
