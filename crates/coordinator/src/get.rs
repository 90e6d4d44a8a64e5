//! Coordinates get requests.
//!
//! [`Coordinator::on_get`] drives a get from start to finish. The coordinator queries the owners that
//! [`crate::read_router::ReadRouter`] chooses, responds to the client after R replies, and sends read repairs to the
//! owners whose replies, including late ones, show that they are out of date. A client's get first tries the shorter
//! path in `local_get.rs`.
//!
//! The local replica often replies last for a busy key, because it waits until its newest write is durable. A dot identifies
//! its value, so the get takes the layers that other replicas omit from the local cache, instead of having them transferred.

use std::collections::BTreeSet;

use bytes::Bytes;
use gramme_api::{BucketProperties, ClientGet, CommandOrdering, GetResult, HashedKey, Response};
use gramme_base::{Backoff, debug_panic, planted};
use gramme_cluster::{ClusterState, QuorumScope, QuorumSpec};
use gramme_object::{Excerpt, Key, MessageObject, Object, OutgoingObject, Projection, ReadObject, limits};
use gramme_quorum::{
    DotQuery, GetAction, GetError, GetFsm, GetOptions, GetReply, ReplicaError, ReplicaSet, ReplyExtras,
};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{ShardContext, request_header, to_replica_error};
use gramme_step::{Carrier, ClientRequestId, Copies, Instant, RequestId, StepContext, Timer};
use gramme_vclock::{Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{self, KeyRange, PutOrder, Read, ReadReply, ReadReplyDecoder, Repair, ReplicaStatus};
use smallvec::SmallVec;

use crate::Coordinator;
use crate::fallback::{assign_fallback, assign_fallbacks_for_unreachable, max_fallbacks};
use crate::local_get::{LocalReader, PutReader};
use crate::put::{CurrentValue, PutEvent, Reader};
use crate::range::{RangeEvent, ReplicaRows, rows_bytes};
use crate::read_order::ReadOrder;
use crate::read_router::ReadRoute;
use crate::silence::AwaitedPeers;
use crate::site::{Extent, KeyQuorum, is_usable_at_site, needs_zone_owner, site_wait_end};
use crate::table::{Entry, Request};

/// The time to live of a read repair message, in microseconds.
const READ_REPAIR_TTL_US: u64 = 5_000_000;
/// The age up to which a read repair assumes that a write to a patched collection is in flight, in milliseconds.
const WRITE_IN_FLIGHT_MS: u64 = 150;
/// The backoff before a get is retried because its session guarantee was not met, in microseconds.
const SESSION_BACKOFF_US: Backoff<u64> = Backoff::new(20_000, 1_000_000);
/// The longest wait for a large value from one replica before requesting it from another, in microseconds.
const VALUE_TIMEOUT_US: u64 = 25_000;
/// The maximum number of fallback nodes that a get additionally queries for versions that the client's
/// session has already read or written.
const MAX_OBSERVERS: usize = 8;
/// The maximum number of causal contexts that a client's session may send with one get.
pub(crate) const MAX_SESSION_CONTEXTS: usize = 64;
const MAX_SESSION_DOTS: usize = 4_096;

/// The parameters of a replica read: the byte size above which values may be omitted (0 for never), and
/// optional extras such as a key range.
type ReadParams = (u32, Option<Box<peer::ReadExtras>>);

/// An in-flight follow-up query from a get to one replica, which fetches omitted values or checks whether
/// specific versions were superseded.
#[derive(Debug)]
pub(crate) struct PendingQuery {
    get: RequestId,
    pub(crate) query: DotQuery,
    kind: QueryKind,
    sent_at: Instant,
}

/// The purpose of a follow-up query. Every query also checks whether its versions were superseded.
#[derive(Clone, Debug)]
enum QueryKind {
    Check,
    /// Fetches large values that the replica has omitted.
    Values,
    /// Fetches an excerpt of the replica's versions and these encoded replies.
    Excerpt(MessageObject),
}

impl PendingQuery {
    /// Passes a replica's reply to a follow-up query about specific versions to the get's state machine.
    fn apply_reply(
        &self,
        get: &mut GetFsm,
        reply: GetReply,
        extras: Option<&peer::ReadReplyExtras>,
    ) -> GetAction {
        let superseded = extras.map(|extras| extras.superseded.as_slice()).unwrap_or_default();
        let extras = to_reply_extras(extras);
        match self.kind {
            QueryKind::Check => get.on_dots_checked(self.query.node, reply, superseded, &extras),
            QueryKind::Values => get.on_values(self.query.node, reply, superseded, &extras),
            QueryKind::Excerpt(_) => get.on_excerpt(self.query.node, reply, superseded, &extras),
        }
    }
}

/// A get whose options have been validated and resolved.
#[derive(Clone, Debug)]
pub(crate) struct CheckedGet {
    pub(crate) hashed_key: HashedKey,
    pub(crate) projection: Option<Projection>,
    pub(crate) deadline: Instant,
    pub(crate) allow_mult: bool,
    pub(crate) ordering: CommandOrdering,
    /// Whether the get asks for one of several replicas, and therefore does not wait for another node as the coordinator.
    pub(crate) prefers_any_replica: bool,
    pub(crate) order: ReadOrder,
    pub(crate) needs_context: bool,
    pub(crate) quorum: KeyQuorum,
    zones: u8,
    read_all: bool,
    needs_zone_owner: bool,
    session: Context,
}

impl CheckedGet {
    /// Returns `true` if `object` contains or supersedes all that the client's session has read or written.
    pub(crate) fn is_satisfied_by(&self, object: &Object) -> bool {
        object.context().includes(&self.session) || planted!(IgnoreSession)
    }

    /// Returns the owners and the number of them that must reply, if the get has no other requirement.
    pub(crate) fn plain_quorum(&self, cluster: &ClusterState) -> Option<ReplicaSet> {
        if self.read_all || self.zones > 1 {
            return None;
        }
        let map = &cluster.map;
        let partition = self.hashed_key.partition;
        let ReplicaSet { owners, required } = map.read_sets(partition, self.quorum.spec).current;
        let primaries = map.read_primaries(partition, self.quorum.spec);
        Some(ReplicaSet { owners, required: required.max(primaries) })
    }
}

/// The client or operation that is waiting for the result of a get.
#[derive(Clone, Copy, Debug)]
pub(crate) enum GetRequester {
    Client(ClientRequestId),
    /// A put that is waiting for a get, because it depends on the key's current value.
    PendingPut(RequestId),
    /// The user of a read from every owner.
    CompleteRead(Reader),
    /// A range query that is waiting for a get to return the replicas' rows.
    Range(RequestId),
    /// A range query that is waiting for the get of one key on which the replicas disagree.
    Item(RequestId),
    /// A key listing that is waiting for the get of one key on which the replicas disagree.
    Listing(RequestId),
}

/// An in-flight get coordinated by this node.
#[derive(Debug)]
pub(crate) struct PendingGet {
    requester: GetRequester,
    pub(crate) hashed_key: HashedKey,
    /// Whether the read returns siblings, as opposed to only the last write.
    allow_mult: bool,
    /// The versions that the client's session has already read or written.
    session: Context,
    quorum: KeyQuorum,
    /// Whether the get must not miss a write that a quorum of owners has, while they are reachable.
    prefers_owners: bool,
    /// Whether the get must query all replicas from the start.
    read_all: bool,
    /// The time until which the get waits for an owner at this site, if it [needs one](crate::site).
    site_wait_end: Option<Instant>,
    route: ReadRoute,
    order: ReadOrder,
    /// The parameters with which an ordered get starts again after a barrier.
    parameters: Option<Box<CheckedGet>>,
    unchanged: Option<Unchanged>,
    /// Whether the get has also queried the owners at other sites, and the fallback nodes that may hold hints.
    includes_fallbacks: bool,
    /// The backoff before the get is retried to meet its session guarantee, in microseconds.
    backoff_us: Backoff<u64>,
    pub(crate) fsm: GetFsm,
    decoder: ReadReplyDecoder,
    /// The time at which a missing value is requested from another replica.
    value_due_at: Option<Instant>,
    /// For a range query, the key range to read instead of a single key, and the rows from each replica.
    key_range: Option<Box<(KeyRange, Vec<ReplicaRows>)>>,
}

/// The versions in the coordinator's reply to an ordered get, and a time since which it has had them.
#[derive(Debug)]
struct Unchanged {
    dots: SmallVec<Dot, 1>,
    since: Instant,
}

impl Request for PendingGet {
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer> = Some(Timer::Get);
}

impl PendingGet {
    /// Returns `true` if the get is ordered, and still needs the reply of its coordinator `node`.
    fn is_awaiting_coordinator(&self, node: NodeId) -> bool {
        self.order.coordinator() == Some(node) && !self.fsm.has_responded() && self.fsm.is_pending(node)
    }

    /// Adds the layers that `reply` omits and that the local replica has cached.
    fn supply_layers(&self, local: &ShardContext<'_>, reply: &mut GetReply) {
        if let GetReply::Object(object) | GetReply::Ineligible(object, _) = reply
            && !object.missing().is_empty()
            && let Some(cached) = local.store.cached(&self.hashed_key)
        {
            object.supply_layers(&cached.object);
        }
    }

    /// Returns `true` if the get is part of a CRDT write, which cannot continue until the local replica has loaded the key.
    fn is_awaiting_load(&self, local: &ShardContext<'_>) -> bool {
        matches!(self.requester, GetRequester::PendingPut(_))
            && self.hashed_key.key.is_crdt()
            && self.fsm.is_owner(local.cx.local_id())
            && self.fsm.is_pending(local.cx.local_id())
            && local.store.cached(&self.hashed_key).is_none()
    }

    /// Returns the size in bytes above which the first reply of `to` may omit a value, or 0 if it must have all values.
    fn omit_above_bytes(&self, local: &ShardContext<'_>, to: NodeId) -> u32 {
        let limits = &local.cx.limits;
        if to == local.cx.local_id() {
            return 0;
        }
        if !self.fsm.is_owner(to) {
            return if self.hashed_key.key.is_crdt() { limits.large_value_bytes } else { 0 };
        }
        let has_layers = || {
            local.store.cached(&self.hashed_key).is_some_and(|cached| cached.object.collection_bytes() > 0)
        };
        let has_other_source = self.route.value_source != Some(to)
            || self.fsm.is_owner(local.cx.local_id()) && (has_layers() || self.is_awaiting_load(local));
        if has_other_source { limits.large_value_bytes } else { limits.huge_value_bytes() }
    }
}

impl Entry<PendingGet> {
    fn set_value_timer(&mut self, cx: &mut StepContext, due_at: Instant) {
        let timer = Timer::GetValue(self.id());
        if let Some(earlier) = self.value_due_at.replace(due_at) {
            cx.timers.cancel(earlier, timer);
        }
        cx.timers.set(due_at, timer);
    }

    fn to_result(&self, local: &ShardContext<'_>, object: ReadObject) -> Result<GetResult, GetError> {
        let (owners, age_us) = (self.fsm.owners_responded(), self.order.age_us(local.cx.now.monotonic));
        let found = local.get_result(&self.hashed_key.key, object, self.allow_mult, owners, age_us)?;
        // Another replica, or a follow-up request to the coordinator, may have returned later versions.
        let unchanged = self.unchanged.as_ref().filter(|unchanged| self.fsm.replies_have(&unchanged.dots));
        let validity = self.order.validity(&found.object, unchanged.map(|unchanged| unchanged.since));
        Ok(GetResult { validity, ..found })
    }

    /// Discards all replies so that the get can be sent again.
    fn restart(&mut self, cluster: &ClusterState) {
        let projection = self.fsm.projection().cloned();
        self.fsm = new_get_fsm(cluster, self.hashed_key.partition, self.quorum.spec);
        self.fsm.set_projection(projection);
        self.includes_fallbacks = false;
        self.read_all = true;
        self.decoder = ReadReplyDecoder::default();
        if let Some(key_range) = &mut self.key_range {
            key_range.1.clear();
        }
        self.memory.release();
    }

    /// Returns the projection to send to `to`. Excerpts are needed only from remote owners, and only if the local
    /// replica does not provide the values. If that turns out to be slow or stale, the get asks for one separately.
    fn projection_for(&self, cx: &StepContext, to: NodeId) -> Option<&Projection> {
        let is_needed = to != cx.local_id() && self.route.value_source != Some(cx.local_id());
        self.fsm.projection().filter(|_| is_needed && self.fsm.is_owner(to))
    }

    /// Returns the session context, key range and projection to include in the read from `to`, if there are any.
    fn read_extras(&self, cx: &StepContext, to: NodeId) -> Option<Box<peer::ReadExtras>> {
        let projection = self.projection_for(cx, to);
        let is_ordered = self.order.coordinator() == Some(to);
        let build = || {
            Box::new(peer::ReadExtras {
                key_range: self.key_range.as_ref().map(|key_range| key_range.0.clone()),
                session: self.session.clone(),
                projection: projection.cloned(),
                is_ordered,
                ..peer::ReadExtras::default()
            })
        };
        (!self.session.is_empty() || self.key_range.is_some() || projection.is_some() || is_ordered)
            .then(build)
    }
}

impl Coordinator {
    /// Starts a get for a client of this node.
    pub fn start_client_get(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        request: ClientGet,
    ) {
        let ticket = request.ticket;
        if let Some(get) = self.admit_get(local, request_id, request) {
            self.start_ordered_get(local, request_id, get, ticket);
        }
    }

    /// Like [`Self::start_client_get`], for a get that waits neither for the key's coordinator nor for its locks.
    pub(crate) fn start_unordered_get(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        request: ClientGet,
    ) {
        if let Some(get) = self.admit_get(local, request_id, request) {
            self.start_local_get(local, LocalReader::Client(request_id), get);
        }
    }

    /// Starts the read of a put as a local get.
    pub(crate) fn confirm_for_put(
        &mut self,
        local: &mut ShardContext<'_>,
        reader: PutReader,
        key: Key,
        options: &GetOptions,
    ) {
        let put = reader.put;
        match self.check_get(local, key, options, true) {
            Ok(get) => self.start_local_get(local, LocalReader::Put(reader), get),
            Err(error) => self.on_put(local, put, PutEvent::ReadCompleted(Err(error))),
        }
    }

    /// Validates a client's get, and returns it unless it has failed or reads a strict key, which runs as a put.
    fn admit_get(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        request: ClientGet,
    ) -> Option<CheckedGet> {
        if request.key.is_strict() {
            self.start_strict_get(local, request_id, request);
            return None;
        }
        let ClientGet { key, options, projection, ticket, has_read_lock, needs_context } = request;
        match self.check_get(local, key, &options, ticket.is_some()) {
            Ok(get) => {
                local.cx.stats.gets_coordinated += 1;
                let read_lock = ticket.filter(|_| has_read_lock);
                let order = read_lock.map_or(get.order, |ticket| ReadOrder::locked(local, ticket));
                Some(CheckedGet { projection, order, needs_context, ..get })
            }
            Err(error) => {
                local.cx.reply(request_id, Response::Get(Err(error)));
                None
            }
        }
    }

    pub(crate) fn start_get(
        &mut self,
        local: &mut ShardContext<'_>,
        requester: GetRequester,
        key: Key,
        options: &GetOptions,
    ) {
        // The put has just passed the same check, or is exempt from it.
        let is_admitted = matches!(requester, GetRequester::PendingPut(_));
        let error = match self.check_get(local, key, options, is_admitted) {
            Ok(get) => return self.start_quorum_get(local, requester, get),
            Err(error) => error,
        };
        match requester {
            GetRequester::PendingPut(put) => self.on_put(local, put, PutEvent::ReadCompleted(Err(error))),
            GetRequester::CompleteRead(Reader::Put(put)) => {
                self.on_put(local, put, PutEvent::CompleteReadEnded(None));
            }
            GetRequester::CompleteRead(Reader::Actor(_)) => {}
            GetRequester::Range(page) | GetRequester::Item(page) => {
                self.on_range_event(local, page, Err(error));
            }
            GetRequester::Listing(list) => self.on_listed_key(local, list, Err(error)),
            GetRequester::Client(request_id) => local.cx.reply(request_id, Response::Get(Err(error))),
        }
    }

    /// Starts a get that reads the key from a quorum of replicas.
    pub(crate) fn start_quorum_get(
        &mut self,
        local: &mut ShardContext<'_>,
        requester: GetRequester,
        get: CheckedGet,
    ) {
        let parameters = get.order.coordinator().map(|_| Box::new(get.clone()));
        let prefers_owners = matches!(requester, GetRequester::PendingPut(_))
            || get.hashed_key.key.is_crdt() && get.ordering == CommandOrdering::Serial;
        let CheckedGet {
            order,
            hashed_key,
            projection,
            deadline,
            allow_mult,
            mut quorum,
            read_all,
            needs_zone_owner,
            session,
            ..
        } = get;
        // The get may have waited for a barrier.
        quorum.choose(local, &hashed_key);
        let mut fsm = new_get_fsm(local.cluster, hashed_key.partition, quorum.spec);
        fsm.set_projection(projection);
        let includes_fallbacks = false;
        let backoff_us = SESSION_BACKOFF_US;
        let get = PendingGet {
            requester,
            hashed_key,
            allow_mult,
            session,
            quorum,
            prefers_owners,
            // These requesters have already found that the replicas disagree.
            read_all: read_all || matches!(requester, GetRequester::Item(_) | GetRequester::Listing(_)),
            site_wait_end: (needs_zone_owner && parameters.is_none())
                .then(|| site_wait_end(local.cx.now.monotonic, deadline)),
            route: ReadRoute::default(),
            order,
            parameters,
            unchanged: None,
            includes_fallbacks,
            backoff_us,
            fsm,
            decoder: ReadReplyDecoder::default(),
            value_due_at: None,
            key_range: self.key_range_for(requester).map(|key_range| Box::new((key_range, Vec::new()))),
        };
        let id = self.gets.insert(local.cx, deadline, self.memory.acquire(0), get).id();
        self.send_reads(local, id);
    }

    /// Chooses the replicas that a get queries first, and sends them the read.
    fn send_reads(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(get) = self.gets.get_mut(id) else { return debug_panic!("the get has ended") };
        debug_assert!(!get.fsm.has_responded(), "a get that has responded starts no reads");
        get.state.fsm.require_session(get.state.session.clone());
        let partition = get.hashed_key.partition;
        if get.quorum.is_sloppy {
            get.state.fsm.allow_fallbacks(max_fallbacks(local.cluster, partition));
            assign_fallbacks_for_unreachable(local, partition, get.quorum.site(), &mut get.fsm, None);
        }
        if get.quorum.may_change() {
            self.site_timer.set(local.cx);
        }
        if get.prefers_owners {
            get.fsm.prefer_owners();
        }
        if get.quorum.is_foreign(local.cluster)
            && get.site_wait_end.is_none()
            && get.order.coordinator().is_none()
        {
            get.site_wait_end = Some(site_wait_end(local.cx.now.monotonic, get.deadline()));
        }
        let mut awaited = Vec::new();
        if let Some(end) = get.site_wait_end {
            self.read_router.set_timer(local.cx, end);
            awaited.extend(
                local.cluster.map.read_owners(partition).filter(|owner| is_usable_at_site(local, *owner)),
            );
            get.fsm.await_one_of(awaited.clone());
        }
        let read_all = get.read_all;
        let deadline = get.deadline();
        let coordinator = get.order.coordinator();
        let Some(route) =
            self.read_router.route(local, partition, &mut get.fsm, coordinator, read_all, deadline)
        else {
            return self.restart_after_barrier(local, id);
        };
        get.route = route;
        for owner in awaited {
            get.fsm.add_observer(owner);
        }
        for to in get.fsm.participants() {
            send_first_read(local, id, get, to);
        }
    }

    /// Ends an ordered get that cannot use the reply of its coordinator, and starts it again after a barrier.
    fn restart_after_barrier(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        self.queries.retain(|_, pending| pending.get != id);
        match self.gets.remove(local.cx, id).map(|get| get.state) {
            Some(PendingGet {
                requester: GetRequester::Client(request_id), parameters: Some(get), ..
            }) => {
                self.send_barrier(local, request_id, *get, PutOrder::Barrier);
            }
            _ => debug_panic!("the get is not ordered"),
        }
    }

    /// Stops the ordered gets from waiting for a reply from `coordinator`, which may have failed.
    pub(crate) fn reorder_gets_awaiting(&mut self, local: &mut ShardContext<'_>, coordinator: NodeId) {
        for id in self.gets.ids_where(|get| get.is_awaiting_coordinator(coordinator)) {
            self.restart_after_barrier(local, id);
        }
    }

    /// Sends a get's read to the replicas that it has kept in reserve.
    fn read_from_reserves(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(get) = self.gets.get_mut(id) else { return debug_panic!("the get has ended") };
        for to in get.state.route.release_reserves(local.cluster, &mut get.state.fsm) {
            send_first_read(local, id, get, to);
        }
    }

    /// Sends the gets whose replies are late to the replicas that they have kept in reserve.
    pub fn on_hedge_timer(&mut self, local: &mut ShardContext<'_>) {
        self.read_router.on_timer();
        let lacks_coordinator =
            |get: &PendingGet| get.order.coordinator().is_some_and(|node| get.is_awaiting_coordinator(node));
        let can_hedge = self.gets.iter().filter(|get| get.fsm.has_reserves() || lacks_coordinator(get));
        let late = can_hedge.filter(|get| {
            self.read_router.should_hedge(local.cx, get.route.hedge, get.fsm.pending_since_start())
        });
        for (id, lacks_coordinator) in late.map(|get| (get.id(), lacks_coordinator(get))).collect::<Vec<_>>()
        {
            match lacks_coordinator {
                true => self.restart_after_barrier(local, id),
                false => self.read_from_reserves(local, id),
            }
        }
        self.hedge_local_gets(local);
        self.end_site_waits_of_gets(local);
        self.end_site_waits_of_rounds(local);
    }

    /// Performs the next action of a get's state machine after a reply, failure or timeout.
    fn on_get(&mut self, local: &mut ShardContext<'_>, id: RequestId, action: GetAction) {
        if self.gets.get(id).is_some_and(|get| get.fsm.needs_reserves()) {
            self.read_from_reserves(local, id);
        }
        let linger_us = self.linger_us(local.cx);
        let Some(get) = self.gets.get_mut(id) else { return debug_panic!("the get has ended") };
        let cx = &mut *local.cx;
        match action {
            GetAction::Wait | GetAction::Finished => {}
            GetAction::WaitForValue => {
                let now = cx.now.monotonic;
                let due_at = get.route.hedge.due_at.clamp(now, now + VALUE_TIMEOUT_US);
                get.set_value_timer(cx, due_at);
            }
            // A fallback for an unfilled position may have the missing versions.
            GetAction::SessionNotSatisfied if get.fsm.next_unfilled().is_some() => {
                return self.assign_get_fallbacks(local, id);
            }
            GetAction::SessionNotSatisfied => return self.on_session_not_satisfied(local, id),
            GetAction::CheckDots(queries) => {
                cx.stats.gets_second_round += 1;
                return self.send_queries(local, id, queries, &QueryKind::Check);
            }
            GetAction::FetchValues(queries) => {
                let transfer_us =
                    self.read_router.max_transfer_us(get.fsm.fetched_bytes(cx.limits.string_bytes));
                let wait_us = VALUE_TIMEOUT_US + transfer_us.min(get.remaining_us(cx) / 2);
                get.set_value_timer(cx, cx.now.monotonic + wait_us);
                return self.send_queries(local, id, queries, &QueryKind::Values);
            }
            GetAction::FetchExcerpt { query, merged } => {
                get.set_value_timer(cx, cx.now.monotonic + VALUE_TIMEOUT_US);
                return self.send_queries(local, id, vec![query], &QueryKind::Excerpt(merged));
            }
            GetAction::Respond(object) => {
                get.limit_deadline(cx, linger_us);
                self.collection_permits.mark_lingering(
                    &self.memory,
                    &mut get.memory,
                    &get.state.hashed_key.key,
                );
                if get.key_range.is_none() {
                    cx.stats.record_siblings(object.sibling_count());
                }
                self.respond_get(local, id, Ok(object));
            }
            GetAction::Fail(not_met) => {
                self.respond_get(local, id, Err(GetError::Unavailable(not_met)));
            }
        }
        self.assign_get_fallbacks(local, id);
        if self.gets.get(id).is_some_and(|get| get.fsm.has_responded() && get.fsm.is_complete()) {
            self.finish_get(local, id);
        }
    }

    /// Applies `update` to a get's state machine and performs the resulting action.
    fn update_get(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        update: impl FnOnce(&mut GetFsm) -> GetAction,
    ) {
        if let Some(get) = self.gets.get_mut(id) {
            let action = update(&mut get.fsm);
            self.on_get(local, id, action);
        }
    }

    /// Handles a get whose replies lack versions that the client's session has seen, by querying fallbacks,
    /// retrying after a backoff, or failing at the deadline.
    ///
    /// Queries other nodes that may hold those versions, and then retries the whole get after a backoff.
    fn on_session_not_satisfied(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(get) = self.gets.get_mut(id) else { return debug_panic!("the get has ended") };
        if local.cx.now.monotonic >= get.deadline() {
            self.respond_get(local, id, Err(GetError::SessionNotSatisfied));
            return self.finish_get(local, id);
        }
        let mut observers = Vec::new();
        if !std::mem::replace(&mut get.includes_fallbacks, true) {
            let partition = get.hashed_key.partition;
            let is_alive = |node: &NodeId| local.cluster.link(*node).is_alive();
            let fallbacks = if get.quorum.is_sloppy { local.cluster.map.fallbacks(partition) } else { &[] };
            // The session may come from another site.
            let owners = local.cluster.map.read_owners(partition).filter(is_alive);
            let candidates = owners.chain(fallbacks.iter().copied().filter(is_alive).take(MAX_OBSERVERS));
            observers.extend(candidates.filter(|&node| get.fsm.add_observer(node)));
        }
        if observers.is_empty() {
            let at = local.cx.now.monotonic + get.backoff_us.advance();
            return local.cx.timers.set(at.min(get.deadline()), Timer::GetRetry(id));
        }
        local.cx.stats.gets_second_round += 1;
        for to in observers {
            self.read_from(local, id, to);
        }
    }

    /// Retries a get after its backoff, because the versions that its session requires may have arrived.
    pub fn on_get_retry(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(get) = self.gets.get_mut(id).filter(|get| !get.fsm.has_responded()) else { return };
        if local.cx.now.monotonic >= get.deadline() {
            return;
        }
        // Ignore replies to earlier follow-up queries.
        self.queries.retain(|_, pending| pending.get != id);
        get.restart(local.cluster);
        self.send_reads(local, id);
    }

    /// Restarts the gets whose partitions changed owners, under new request IDs so that late replies are
    /// ignored.
    pub(crate) fn on_get_layout(&mut self, local: &mut ShardContext<'_>, changed: &[PartitionId]) {
        let is_changed = |get: &PendingGet| changed.binary_search(&get.hashed_key.partition).is_ok();
        for id in self.gets.ids_where(is_changed) {
            self.restart_get(local, id);
        }
    }

    /// Starts a get again under a new request ID, or ends it if it has responded.
    fn restart_get(&mut self, local: &mut ShardContext<'_>, old: RequestId) {
        self.queries.retain(|_, pending| pending.get != old);
        let Some(mut get) = self.gets.remove(local.cx, old).filter(|get| !get.fsm.has_responded()) else {
            return;
        };
        local.cx.stats.gets_restarted += 1;
        get.state.quorum.choose(local, &get.state.hashed_key);
        get.restart(local.cluster);
        let id = self.gets.reinsert(local.cx, get).id();
        self.send_reads(local, id);
    }

    /// Restarts the gets whose quorum at a site has changed.
    pub(crate) fn check_sites_of_gets(&mut self, local: &mut ShardContext<'_>) {
        for id in self.gets.ids_where(|get| get.quorum.may_change() && !get.fsm.has_responded()) {
            let Some(Entry { state: get, .. }) = self.gets.get_mut(id) else { continue };
            self.site_timer.set(local.cx);
            if get.quorum.must_restart(local, &get.hashed_key, get.fsm.failed_owners(), get.fsm.is_stalled())
            {
                self.restart_get(local, id);
            }
        }
    }

    /// Handles the timeout of a get that is waiting for a large value from one replica, so that it can ask
    /// another.
    pub fn on_get_value_timeout(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        if let Some(get) = self.gets.get_mut(id) {
            // The local replica probably has the value.
            if get.is_awaiting_load(local) && !get.fsm.has_reserves() {
                return get.set_value_timer(local.cx, local.cx.now.monotonic + VALUE_TIMEOUT_US);
            }
            self.read_router.on_value_timeout(&get.route, &get.fsm);
        }
        self.update_get(local, id, GetFsm::on_value_timeout);
    }

    /// Sends a get's read to one node, which may be this node.
    fn read_from(&mut self, local: &mut ShardContext<'_>, id: RequestId, to: NodeId) {
        let Some(get) = self.gets.get(id) else { return debug_panic!("the get has ended") };
        send_first_read(local, id, get, to);
    }

    /// Sends a get's read to fallbacks in place of the owners that failed.
    fn assign_get_fallbacks(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        while let Some(get) = self.gets.get_mut(id).filter(|get| !get.fsm.has_responded())
            && let Some(position) = get.fsm.next_unfilled()
        {
            match assign_fallback(local, get.hashed_key.partition, get.quorum.site(), &mut get.fsm, position)
            {
                Some(to) => self.read_from(local, id, to),
                None => return self.update_get(local, id, GetFsm::on_no_fallback),
            }
        }
    }

    /// Sends the gets that are waiting for a node suspected of being down to fallback nodes as well.
    pub(crate) fn on_get_peer_suspect(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        self.reorder_gets_awaiting(local, node);
        let is_waiting = |get: &PendingGet| get.fsm.is_pending(node) && !get.fsm.has_responded();
        for id in self.gets.ids_where(is_waiting) {
            self.read_from_reserves(local, id);
            let Some(get) = self.gets.get_mut(id) else { continue };
            let position = get.fsm.position_of(node);
            let to = position.and_then(|position| {
                assign_fallback(local, get.hashed_key.partition, get.quorum.site(), &mut get.fsm, position)
            });
            if let Some(to) = to {
                self.read_from(local, id, to);
            }
        }
        self.abandon_queries(local, node);
        self.end_site_waits_of_gets(local);
    }

    /// Lets gets continue without the follow-up requests that they have sent to silent nodes.
    pub(crate) fn check_queries(&mut self, local: &mut ShardContext<'_>, awaited: &mut AwaitedPeers) {
        let mut silent = BTreeSet::new();
        for pending in self.queries.values() {
            match self.silence.is_silent(pending.query.node) {
                true => drop(silent.insert(pending.query.node)),
                false => awaited.add(local, pending.query.node, pending.sent_at),
            }
        }
        for node in silent {
            self.abandon_queries(local, node);
        }
    }

    /// Lets gets continue without the owners at this site that have become unusable, or have not replied in time.
    pub(crate) fn end_site_waits_of_gets(&mut self, local: &mut ShardContext<'_>) {
        for id in self.gets.ids_where(|get| get.site_wait_end.is_some() && get.fsm.is_awaiting_owner()) {
            let Some(get) = self.gets.get_mut(id) else { continue };
            let end = get.site_wait_end.filter(|end| local.cx.now.monotonic < *end);
            if let Some(end) = end {
                self.read_router.set_timer(local.cx, end);
            }
            let action = get.fsm.retain_awaited(|owner| end.is_some() && is_usable_at_site(local, owner));
            self.on_get(local, id, action);
        }
    }

    /// Fails the follow-up queries pending at `node`, so that the gets can query other replicas.
    fn abandon_queries(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        let pending = self.queries.iter().filter(|(_, pending)| pending.query.node == node);
        for query_id in pending.map(|(query_id, _)| *query_id).collect::<Vec<_>>() {
            self.on_query_failure(local, query_id, ReplicaError::Timeout);
        }
    }

    fn check_get(
        &self,
        local: &mut ShardContext<'_>,
        key: Key,
        options: &GetOptions,
        is_admitted: bool,
    ) -> Result<CheckedGet, GetError> {
        let cluster = local.cluster;
        let Some(properties) = cluster.properties(&key) else {
            return Err(GetError::UnknownType(key.bucket_type().to_owned()));
        };
        let BucketProperties { r, pr, allow_mult, sloppy, read_all, ordering, coordinator, .. } = properties;
        let replies = options.r.resolve_positive(cluster.map.replication_factor(), r)?;
        cluster.map.check_zones(options.zones)?;
        options.pr.resolve(cluster.map.replication_factor(), pr)?;
        if !is_admitted && self.is_overloaded(local.cx) {
            local.cx.stats.requests_overloaded += 1;
            return Err(GetError::Overloaded);
        }
        let spec = QuorumSpec::new(options.r.or(r), QuorumScope::Cluster)
            .with_primaries(options.pr.or(pr))
            .with_zones(options.zones);
        // As a fallback, this node would count its own hints.
        let is_sloppy = options.sloppy.unwrap_or(sloppy) && cluster.may_serve(&key);
        let session = session_context(local.cx, &key, &options.session)?;
        let hashed_key = cluster.map.hash_key(key);
        Ok(CheckedGet {
            session,
            quorum: KeyQuorum::new(
                local,
                &hashed_key,
                spec,
                is_sloppy,
                Extent::of_read(local, coordinator, spec),
            ),
            hashed_key,
            projection: None,
            deadline: local.cx.deadline_after(options.timeout_ms),
            allow_mult,
            ordering,
            prefers_any_replica: replies == 1 && cluster.map.replication_factor() > 1,
            order: ReadOrder::Unordered,
            needs_context: true,
            zones: options.zones,
            read_all,
            needs_zone_owner: needs_zone_owner(cluster, &properties, options.r),
        })
    }

    /// Handles a replica's reply to a get.
    pub(crate) fn on_get_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        mut reply: ReadReply,
    ) {
        let Some(get) = self.gets.get(id) else { return debug_panic!("the get has ended") };
        let partition = get.hashed_key.partition;
        let has_newer_layout = local.observe_reply(from, partition, &reply.header);
        if has_newer_layout && reply.header.status == ReplicaStatus::StaleEpoch {
            // The get restarts once this node has the newer layout.
            return;
        }
        let is_unverified = reply.header.status == ReplicaStatus::Unverified;
        if is_unverified && from == local.cx.local_id() && self.is_provisional_get(local, get) {
            reply.header.status = ReplicaStatus::DoneSynced;
        }
        let counts = to_replica_error(reply.header.status).is_none();
        let now = local.cx.now.monotonic;
        if reply.header.status != ReplicaStatus::Busy {
            self.read_router.on_reply(local, &get.route, &get.fsm, from, counts);
        }
        let is_coordinator = get.is_awaiting_coordinator(from);
        if is_coordinator && !counts {
            return self.restart_after_barrier(local, id);
        }
        if !self.reserve_memory(local, id, from, reply_bytes(&reply)) {
            return self.on_get_failure(local, id, from, ReplicaError::Overloaded);
        }
        let Some(get) = self.gets.get_mut(id) else { return debug_panic!("the get has ended") };
        let get = &mut get.state;
        if let (Some(key_range), Some(rows)) = (&mut get.key_range, reply.range_rows_mut())
            && get.fsm.is_pending(from)
        {
            key_range.1.push((std::mem::take(rows), counts && get.fsm.is_owner(from)));
        }
        let (mut reply, extras) = to_get_reply(reply, &mut get.decoder);
        get.supply_layers(local, &mut reply);
        if is_coordinator && let GetReply::Object(object) = &reply {
            let unchanged_us = extras.as_ref().map_or(0, |extras| extras.unchanged_us);
            get.unchanged = Some(Unchanged {
                dots: object.dots().collect(),
                since: Instant(now.0.saturating_sub(unchanged_us)),
            });
        }
        if matches!(&reply, GetReply::Object(object) if !object.missing().is_empty())
            && extras.as_ref().is_none_or(|extras| extras.excerpt.is_none())
            && get.omit_above_bytes(local, from) == local.cx.limits.huge_value_bytes()
        {
            get.fsm.expect_huge_value(from);
        }
        let action = get.fsm.on_reply_with(from, reply, to_reply_extras(extras.as_deref()));
        self.on_get(local, id, action);
    }

    /// Returns `true` if the local replica is provisional, and `get` needs no other reply.
    fn is_provisional_get(&self, local: &ShardContext<'_>, get: &PendingGet) -> bool {
        let is_allowed = match get.requester {
            GetRequester::Client(_)
            | GetRequester::Range(_)
            | GetRequester::Item(_)
            | GetRequester::Listing(_) => true,
            GetRequester::PendingPut(put) => self.puts.get(put).is_some_and(|put| put.state.is_provisional()),
            GetRequester::CompleteRead(_) => false,
        };
        let partition = get.hashed_key.partition;
        let sets = local.cluster.map.read_sets(partition, get.quorum.spec);
        let primaries = local.cluster.map.read_primaries(partition, get.quorum.spec);
        let required = sets.current.required.max(sets.zones.required).max(primaries);
        is_allowed && required == 1 && local.serves_provisionally(partition, &get.hashed_key.key)
    }

    /// Counts the `bytes` of a replica's reply to a get against the request memory limit. Returns `false` if
    /// that would exceed the memory limit.
    fn reserve_memory(
        &mut self,
        local: &ShardContext<'_>,
        id: RequestId,
        from: NodeId,
        bytes: usize,
    ) -> bool {
        let Some(get) = self.gets.get_mut(id) else { return true };
        let max = local.cx.limits.in_flight_bytes;
        let hashed_key = &get.state.hashed_key;
        let is_shared = bytes > local.cx.limits.inline_write_bytes()
            && from == local.cx.local_id()
            && local.store.cached(hashed_key).is_some_and(|cached| cached.object.collection_bytes() > 0);
        match is_shared {
            true => self.collection_permits.try_share(&mut get.memory, &hashed_key.key, bytes, max),
            false => get.memory.try_grow(bytes, max),
        }
    }

    /// Sends follow-up queries that check whether versions were superseded, or that fetch their values.
    fn send_queries(
        &mut self,
        local: &mut ShardContext<'_>,
        get: RequestId,
        queries: Vec<DotQuery>,
        kind: &QueryKind,
    ) {
        local.cx.stats.version_queries += queries.len() as u64;
        for query in queries {
            self.send_query(
                local,
                PendingQuery { get, query, kind: kind.clone(), sent_at: local.cx.now.monotonic },
            );
        }
    }

    fn send_query(&mut self, local: &mut ShardContext<'_>, pending: PendingQuery) {
        self.silence.set_timer(local.cx);
        let Some(get) = self.gets.get(pending.get) else { return debug_panic!("the get has ended") };
        let query_id = local.cx.next_request_id();
        let to = pending.query.node;
        let mut extras = peer::ReadExtras { dots: pending.query.dots.clone(), ..peer::ReadExtras::default() };
        match &pending.kind {
            // A check may reveal newer versions, which the earlier excerpts do not describe.
            QueryKind::Check => extras.projection = get.projection_for(local.cx, to).cloned(),
            QueryKind::Values => extras.known = Some(get.fsm.known_versions()),
            QueryKind::Excerpt(merged) => {
                extras.projection = get.fsm.projection().cloned();
                extras.merged = Some(merged.clone());
            }
        }
        let omit_above_bytes = if to == local.cx.local_id() { 0 } else { local.cx.limits.large_value_bytes };
        send_read(local, query_id, get, to, (omit_above_bytes, Some(Box::new(extras))));
        self.queries.insert(query_id, pending);
    }

    pub(crate) fn on_query_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: ReadReply,
    ) {
        let Some(pending) = self.queries.remove(&id) else { return debug_panic!("the query has ended") };
        let Some(get) = self.gets.get_mut(pending.get).filter(|_| pending.query.node == from) else {
            return;
        };
        let partition = get.hashed_key.partition;
        if local.observe_epoch(from, partition, reply.header.epoch)
            && reply.header.status == ReplicaStatus::StaleEpoch
        {
            return;
        }
        if reply.object_size() > local.cx.limits.huge_value_bytes() as usize {
            self.read_router.on_transfer(reply.object_size(), local.cx.now.monotonic.since(pending.sent_at));
        }
        if !self.reserve_memory(local, pending.get, from, reply_bytes(&reply)) {
            return self.fail_query(local, &pending, ReplicaError::Overloaded);
        }
        let (mut reply, extras) = to_get_reply(reply, &mut ReadReplyDecoder::default());
        if let Some(get) = self.gets.get(pending.get) {
            get.supply_layers(local, &mut reply);
        }
        self.update_get(local, pending.get, |get| pending.apply_reply(get, reply, extras.as_deref()));
    }

    /// Fails a get's follow-up query to a replica about specific versions, if one with ID `id` exists.
    pub(crate) fn on_query_failure(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        failure: ReplicaError,
    ) {
        if let Some(pending) = self.queries.remove(&id) {
            self.fail_query(local, &pending, failure);
        }
    }

    fn fail_query(&mut self, local: &mut ShardContext<'_>, pending: &PendingQuery, failure: ReplicaError) {
        self.update_get(local, pending.get, |get| pending.apply_reply(get, GetReply::Failed(failure), None));
    }

    pub(crate) fn on_get_failure(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        failure: ReplicaError,
    ) {
        if self.gets.get(id).is_some_and(|get| get.is_awaiting_coordinator(node)) {
            return self.restart_after_barrier(local, id);
        }
        self.update_get(local, id, |request| request.on_reply(node, GetReply::Failed(failure)));
    }

    /// Delivers the result of a get to its requester.
    ///
    /// A client receives only the visible versions. A put receives the full merged object.
    fn respond_get(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        result: Result<ReadObject, GetError>,
    ) {
        let Some(get) = self.gets.get_mut(id) else { return debug_panic!("the get has ended") };
        match get.requester {
            GetRequester::Range(page) => {
                let replica_rows = get.key_range.take().map(|key_range| key_range.1).unwrap_or_default();
                let owners = get.fsm.owners_responded();
                self.on_range_event(local, page, result.map(|_| RangeEvent::Rows(replica_rows, owners)));
            }
            GetRequester::Item(page) => {
                let event = result
                    .and_then(|object| get.to_result(local, object))
                    .map(|found| RangeEvent::Item(get.hashed_key.key.clone(), found));
                self.on_range_event(local, page, event);
            }
            GetRequester::Listing(list) => {
                let key = &get.hashed_key.key;
                let listed =
                    result.and_then(whole).map(|object| local.is_listed(key, object).then(|| key.clone()));
                self.on_listed_key(local, list, listed);
            }
            GetRequester::PendingPut(put) => {
                let found = result.and_then(whole).map(|object| CurrentValue::new(object, &get.fsm));
                self.on_put(local, put, PutEvent::ReadCompleted(found));
            }
            GetRequester::CompleteRead(reader) => {
                let found = result.and_then(whole).ok().map(|object| CurrentValue::new(object, &get.fsm));
                let key = get.hashed_key.key.clone();
                self.on_complete_read(local, reader, &key, found);
            }
            GetRequester::Client(request_id) => {
                let found = result.and_then(|object| get.to_result(local, object));
                local.cx.stats.gets_failed += u64::from(found.is_err());
                local.cx.reply(request_id, Response::Get(found));
            }
        }
    }

    /// Removes a completed get and sends read repairs to the out-of-date replicas.
    fn finish_get(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(get) = self.gets.remove(local.cx, id) else { return debug_panic!("the get has ended") };
        self.queries.retain(|_, pending| pending.get != id);
        let ShardContext { cx, cluster, .. } = local;
        // A CRDT write replicates everything that it has read.
        if matches!(get.requester, GetRequester::PendingPut(_)) && get.hashed_key.key.is_crdt() {
            return;
        }
        for repair in get.fsm.read_repairs() {
            // Anti-entropy knows which values such a replica has space for.
            if repair.object.has_data() && cluster.link(repair.node).is_low_on_space() {
                continue;
            }
            let has_received = |dot| get.fsm.has_received(repair.node, dot);
            let missing = || repair.object.versions().dots().filter(|dot| !has_received(*dot));
            let hash = get.hashed_key.hash;
            // The writes of other coordinators to a large collection are large too, and may also be in transit.
            let recent_ms = cluster.clock.now_ms(cx.now).saturating_sub(WRITE_IN_FLIGHT_MS);
            let oldest_ms =
                missing().filter_map(|dot| Some(repair.object.sibling(dot)?.timestamp.millis())).min();
            if repair.object.has_kept_layers() && oldest_ms.is_some_and(|oldest_ms| oldest_ms > recent_ms)
                || cx.transit.has_any(repair.node, hash, missing(), Copies::All, cx.now.monotonic)
            {
                continue;
            }
            let stored = OutgoingObject::without_layers(&repair.object, 0, has_received)
                .map_or_else(|| MessageObject::new(&repair.object), |outgoing| outgoing.to_message());
            if stored.len() as u64 > limits::MAX_STORED_OBJECT_BYTES {
                // No replica could store or forward the object. A reader still sees all of it and can
                // overwrite it.
                cx.stats.repairs_too_large += 1;
                continue;
            }
            cx.stats.read_repairs += 1;
            let request = cx.next_request_id();
            let header = request_header(cluster, get.hashed_key.partition);
            let key = get.hashed_key.key.clone();
            let message =
                PeerMessage::Repair(Repair { header, key, position: repair.position, object: stored });
            cx.record_in_transit(
                repair.node,
                request,
                Carrier::Notification,
                missing().map(|dot| (hash, dot)),
            );
            cx.send(repair.node, request, READ_REPAIR_TTL_US, message);
        }
    }

    /// Handles the expiry of a get's deadline.
    pub fn on_get_deadline(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        self.update_get(local, id, GetFsm::on_deadline);
    }

    pub(crate) fn exclude_own_reads(&mut self, local: &mut ShardContext<'_>) {
        let local_id = local.cx.local_id();
        for id in self.gets.ids_where(|get| local.store.check_eligible(get.hashed_key.partition).is_err()) {
            self.update_get(local, id, |request| request.exclude(local_id, ReplicaError::Recovering));
        }
    }
}

/// Verifies the signed causal contexts of a client's session and merges them into one, failing if they exceed
/// the size limits.
fn session_context(cx: &StepContext, key: &Key, contexts: &[Bytes]) -> Result<Context, GetError> {
    let mut session = Context::new();
    for context in contexts.iter().take(MAX_SESSION_CONTEXTS + 1) {
        session.join(&cx.config.signing_keys.verify(key, context)?);
    }
    if contexts.len() > MAX_SESSION_CONTEXTS || session.len() > MAX_SESSION_DOTS {
        return Err(GetError::Context(gramme_quorum::ContextError::Malformed));
    }
    Ok(session)
}

/// Returns the object of a get that had no projection.
pub(crate) fn whole(object: ReadObject) -> Result<Object, GetError> {
    let ReadObject::Whole(object) = object else {
        debug_panic!("a get without a projection returned an excerpt");
        return Err(GetError::Other);
    };
    Ok(object)
}

/// Converts a replica's reply into an input for the get state machine, and returns it with the reply's extras.
pub(crate) fn to_get_reply(
    reply: ReadReply,
    decoder: &mut ReadReplyDecoder,
) -> (GetReply, Option<Box<peer::ReadReplyExtras>>) {
    let failure = to_replica_error(reply.header.status);
    let (object, extras) = decoder.decode(reply);
    let reply = match (failure, object) {
        (None, Ok(object)) => GetReply::Object(object),
        (Some(reason @ (ReplicaError::Recovering | ReplicaError::Unverified)), Ok(object)) => {
            GetReply::Ineligible(object, reason)
        }
        (failure, _) => GetReply::Failed(failure.unwrap_or(ReplicaError::Disk)),
    };
    (reply, extras)
}

/// Returns the size of the data in a replica's reply.
fn reply_bytes(reply: &ReadReply) -> usize {
    let extras = reply.extras();
    reply.object_size()
        + extras.map_or(0, |extras| {
            rows_bytes(&extras.range_rows) + extras.excerpt.as_ref().map_or(0, Excerpt::size)
        })
}

fn to_reply_extras(extras: Option<&peer::ReadReplyExtras>) -> ReplyExtras {
    extras
        .map(|extras| ReplyExtras { seen: extras.seen.clone(), excerpt: extras.excerpt.clone() })
        .unwrap_or_default()
}

/// Sends a get's read to a replica that it has not queried yet.
fn send_first_read(local: &mut ShardContext<'_>, id: RequestId, get: &Entry<PendingGet>, to: NodeId) {
    let omit_above_bytes = get.omit_above_bytes(local, to);
    let extras = get.read_extras(local.cx, to);
    send_read(local, id, get, to, (omit_above_bytes, extras));
}

fn send_read(
    local: &mut ShardContext<'_>,
    id: RequestId,
    get: &Entry<PendingGet>,
    to: NodeId,
    (omit_above_bytes, extras): ReadParams,
) {
    let ShardContext { cx, cluster, .. } = local;
    let ttl = get.remaining_us(cx);
    let header = request_header(cluster, get.hashed_key.partition);
    let read = Read { header, key: get.hashed_key.key.clone(), omit_above_bytes, extras };
    cx.send(to, id, ttl, PeerMessage::Read(read));
}

fn new_get_fsm(cluster: &ClusterState, partition: PartitionId, r: QuorumSpec) -> GetFsm {
    GetFsm::new(&cluster.map.read_sets(partition, r), cluster.map.read_primaries(partition, r))
}
