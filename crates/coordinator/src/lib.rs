#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod dedup;
mod explain;
mod export;
mod fallback;
mod forward;
mod get;
mod index;
mod key_read;
mod list;
mod local_get;
mod lock;
mod memory;
mod put;
mod range;
mod read_order;
mod read_router;
mod round;
mod route;
mod silence;
mod site;
mod strict;
mod table;
mod watch;

use std::collections::{BTreeMap, BTreeSet};

use gramme_quorum::{QuorumNotMet, ReplicaError};
use gramme_ring::{Layout, NodeId, PartitionId};
use gramme_shard::ShardContext;
use gramme_step::{Instant, LoadFailed, ReplyTo, RequestId, StepContext, Timer};
use gramme_wire::peer::{PutOrder, ReadReply};

use crate::dedup::{DedupTable, PutId};
use crate::explain::PendingExplain;
use crate::export::PendingExport;
use crate::forward::PendingForward;
use crate::get::{PendingGet, PendingQuery};
use crate::index::PendingPage;
use crate::key_read::KeyReads;
use crate::list::PendingList;
use crate::local_get::LocalGets;
use crate::lock::{Gates, LockSets};
use crate::put::{CompleteReads, PendingPut, PutEvent, PutQueues, ScriptLocks};
use crate::range::PendingRange;
use crate::read_router::ReadRouter;
use crate::silence::Silence;
use crate::site::SiteTimer;
use crate::strict::{ProposalEvent, Proposals};
use crate::table::RequestTable;
use crate::watch::Watches;

pub use export::{ClientExport, ExportKind, hash_range_in};
pub use list::{BucketReads, UnverifiedReplicas};
pub use memory::InFlightMemory;
pub use route::coordinator_shares;

/// The time that a request waits for late replies after reaching its quorum, in microseconds.
const LINGER_US: u64 = 2_000_000;

/// Returns the error of a request that needed only `node`, and failed there.
fn failed_at(node: NodeId, failure: ReplicaError) -> QuorumNotMet {
    QuorumNotMet::new(1, Vec::new(), vec![(node, failure)])
}

/// The kind of a pending request, which determines its handler for each event.
///
/// Events match on the kind without a wildcard, so a new kind does not compile until each event handles or ignores it. A timer
/// carries the kind in its [`Timer`] variant. Range queries and watches have no kind, because only their gets await replies.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Get,
    LocalGet,
    Put,
    Proposal,
    Forward,
    List,
    Index,
    Export,
    Explain,
    /// A get's follow-up query to one replica.
    Query,
    /// A request for the digests that confirm local gets.
    Digests,
    Lock,
}

impl Kind {
    /// All kinds, in the order in which they are searched and notified. The frequent ones come first. Gets precede the kinds
    /// that start gets, so that an event does not restart a get that it has just caused.
    const ALL: &[Self] = &[
        Self::Get,
        Self::LocalGet,
        Self::Put,
        Self::Proposal,
        Self::Forward,
        Self::List,
        Self::Index,
        Self::Export,
        Self::Explain,
        Self::Query,
        Self::Digests,
        Self::Lock,
    ];
}

/// The state of all requests that one shard coordinates or forwards, by request ID.
#[derive(Debug, Default)]
pub struct Coordinator {
    gets: RequestTable<PendingGet>,
    local_gets: LocalGets,
    /// Chooses the owners that each get queries first.
    read_router: ReadRouter,
    /// The in-flight follow-up queries that gets sent to replicas to fetch values or check for superseded
    /// versions, by request ID.
    queries: BTreeMap<RequestId, PendingQuery>,
    puts: RequestTable<PendingPut>,
    /// Whether any put may be waiting for layers that are in transit to a replica.
    has_writes_awaiting_layers: bool,
    put_queues: PutQueues,
    script_locks: ScriptLocks,
    proposals: Proposals,
    forwards: RequestTable<PendingForward>,
    /// The puts that were sent to a silent node before they were repeated, each with that node.
    repeated_puts: BTreeMap<PutId, NodeId>,
    silence: Silence,
    site_timer: SiteTimer,
    lock_sets: LockSets,
    gates: Gates,
    /// The puts that must end before this node lowers a claim. See [`Self::is_drained`].
    draining: BTreeSet<Option<PutId>>,
    /// Whether locks must end too.
    is_draining_locks: bool,
    /// The time until which a key may have writes from its previous coordinator that this node lacks.
    routes_are_new_until: Instant,
    lists: RequestTable<PendingList>,
    index_queries: RequestTable<PendingPage>,
    key_reads: KeyReads,
    ranges: RequestTable<PendingRange>,
    watches: Watches,
    explains: RequestTable<PendingExplain>,
    exports: RequestTable<PendingExport>,
    complete_reads: CompleteReads,
    dedup: DedupTable,
    /// The peers that requested this node's replication progress, each with the puts that must finish first.
    progress_waiters: Vec<(ReplyTo, BTreeSet<PutId>)>,
    memory: InFlightMemory,
    collection_permits: memory::CollectionPermits,
}

impl Coordinator {
    /// Creates a coordinator that shares the request memory counter `memory` with the other shards.
    pub fn new(memory: InFlightMemory) -> Self {
        Self { memory, ..Self::default() }
    }

    /// Returns the number of in-flight requests, including requests that have responded and are waiting for
    /// late replies.
    pub fn in_flight(&self) -> usize {
        let reads = self.gets.len()
            + self.local_gets.len()
            + self.lists.len()
            + self.index_queries.len()
            + self.explains.len()
            + self.exports.len();
        let writes = self.puts.len() + self.put_queues.len() + self.proposals.len() + self.forwards.len();
        reads + writes + self.lock_sets.len()
    }

    /// Asserts the invariants that hold between steps.
    ///
    /// # Panics
    /// Panics if a shard without requests has state or a deadline timer left over from one.
    pub fn assert_invariants(&self, cx: &StepContext) {
        if self.in_flight() > 0 || !self.watches.is_empty() {
            return;
        }
        assert!(self.queries.is_empty() && self.ranges.len() == 0, "a query has outlived its gets");
        assert!(self.put_queues.is_idle(), "a batch has outlived its put");
        assert!(self.proposals.is_empty(), "a rewrite was never started");
        assert!(self.progress_waiters.is_empty(), "a peer waits for a put that has ended");
        assert_eq!(cx.timers.iter().find(Timer::ends_with_request), None, "a timer has outlived its request");
    }

    /// Asserts that nothing remains of any request. See `Replica::assert_idle`.
    ///
    /// # Panics
    /// Panics if this shard has a request, a request's timer or a lock, or if any shard holds request memory.
    pub fn assert_idle(&self, cx: &StepContext) {
        assert_eq!((self.in_flight(), cx.open_requests), (0, 0), "a request has not ended");
        assert!(self.watches.is_empty(), "a watch has not ended");
        assert!(self.key_reads.is_empty(), "the read of a key has not ended");
        assert!(self.dedup.is_complete(), "a put has ended without an outcome");
        assert!(self.script_locks.is_empty() && self.gates.is_empty(), "a key is still locked");
        assert!(self.repeated_puts.is_empty(), "a repeated put has no outcome");
        assert!(self.memory.is_unused(), "request memory has leaked");
        assert_eq!(cx.timers.iter().find(Timer::belongs_to_request), None, "a request's timer remains");
    }

    /// Returns `true` if new requests must be rejected because of load.
    ///
    /// Only requests that have not responded yet count fully toward the limit. One slow replica keeps many
    /// completed requests open, which must not make a healthy quorum reject work.
    fn is_overloaded(&self, cx: &StepContext) -> bool {
        let max = cx.max_requests();
        let is_full = self.memory.is_full(cx.limits.in_flight_bytes);
        cx.open_requests > max || self.in_flight() >= 4 * max || is_full
    }

    /// Like [`Self::is_overloaded`], but admits any number of puts by the holders of locks. The requests that fill the shard may
    /// be waiting for those.
    fn is_overloaded_for(&self, cx: &StepContext, order: &PutOrder) -> bool {
        match order.ticket() {
            Some(_) => self.memory.is_full(cx.limits.in_flight_bytes),
            None => self.is_overloaded(cx),
        }
    }

    /// Returns the time for which a request that responds now may wait for late replies, in microseconds.
    ///
    /// Behind a slow link, every request waits for the whole time. They stop waiting before their number
    /// [overloads](Self::is_overloaded) the shard or their values exhaust its memory, and leave the slow
    /// replicas to anti-entropy.
    fn linger_us(&self, cx: &StepContext) -> u64 {
        let has_memory = self.memory.lingering_bytes() < cx.limits.in_flight_bytes / 2;
        if has_memory && self.in_flight() < 3 * cx.max_requests() { LINGER_US } else { 0 }
    }

    /// Returns the kind of the request `id`, or `None` if it has ended, has a new ID, or is not the coordinator's.
    fn kind_of(&self, id: RequestId) -> Option<Kind> {
        Kind::ALL.iter().copied().find(|kind| match kind {
            Kind::Get => self.gets.contains(id),
            Kind::LocalGet => self.local_gets.contains(id),
            Kind::Put => self.puts.contains(id),
            Kind::Proposal => self.proposals.key_of(id).is_some(),
            Kind::Forward => self.forwards.contains(id),
            Kind::List => self.lists.contains(id),
            Kind::Index => self.index_queries.contains(id),
            Kind::Export => self.exports.contains(id),
            Kind::Explain => self.explains.contains(id),
            Kind::Query => self.queries.contains_key(&id),
            Kind::Digests => self.local_gets.contains_round_trip(id),
            Kind::Lock => self.lock_sets.contains(id),
        })
    }

    /// Handles a replica's reply to a get, a follow-up query or an explain request.
    pub fn on_read_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: ReadReply,
    ) {
        // A reply to a finished get can be ignored: the next heartbeat carries the same information.
        let Some(kind) = self.kind_of(id) else { return };
        match kind {
            Kind::Get => self.on_get_reply(local, from, id, reply),
            Kind::Explain => self.on_explain_reply(local, from, id, reply),
            Kind::Query => self.on_query_reply(local, from, id, reply),
            Kind::LocalGet
            | Kind::Put
            | Kind::Proposal
            | Kind::Forward
            | Kind::List
            | Kind::Index
            | Kind::Export
            | Kind::Digests
            | Kind::Lock => {}
        }
    }

    /// Continues the get, put or strict operation `id`, whose key has been loaded.
    pub fn on_loaded(&mut self, local: &mut ShardContext<'_>, id: RequestId, result: Result<(), LoadFailed>) {
        let Some(kind) = self.kind_of(id) else { return };
        match kind {
            Kind::LocalGet => self.on_local_get_loaded(local, id, result),
            Kind::Put => self.on_put(local, id, PutEvent::Loaded(result)),
            Kind::Proposal => self.on_proposal(local, id, ProposalEvent::Loaded(result)),
            Kind::Get
            | Kind::Forward
            | Kind::List
            | Kind::Index
            | Kind::Export
            | Kind::Explain
            | Kind::Query
            | Kind::Digests
            | Kind::Lock => {}
        }
    }

    /// Reports the failure of node `to` to the pending request `id`, typically because the message to it was
    /// not delivered.
    pub fn on_undelivered(
        &mut self,
        local: &mut ShardContext<'_>,
        to: NodeId,
        id: RequestId,
        failure: ReplicaError,
    ) {
        let Some(kind) = self.kind_of(id) else { return };
        match kind {
            Kind::Get => self.on_get_failure(local, id, to, failure),
            Kind::Put => self.on_put_failure(local, id, to, failure),
            Kind::Proposal => self.on_strict_failure(local, id, to, failure),
            Kind::Forward => self.on_forward_not_started(local, id, to, failure),
            Kind::List => self.on_list_outcome(local, id, to, Err(failure)),
            Kind::Index => self.on_index_outcome(local, id, to, Err(failure)),
            Kind::Export => self.on_export_outcome(local, id, to, Err(failure)),
            Kind::Explain => self.on_explain_failure(local, id, to, failure),
            Kind::Query => self.on_query_failure(local, id, failure),
            Kind::Digests => self.on_digests_failure(local, id, to),
            Kind::Lock => self.on_lock_undelivered(local, id, to),
            // A local get sends no message under its own ID.
            Kind::LocalGet => {}
        }
    }

    /// Includes `node`, which has probably missed writes, in gets for a while, so that they repair it.
    pub fn on_stale_replica(&mut self, cx: &StepContext, node: NodeId) {
        self.read_router.on_stale_replica(cx, node);
    }

    /// Sends the gets and puts that are waiting for a suspect node to fallbacks as well.
    pub fn on_peer_suspect(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        for kind in Kind::ALL {
            match kind {
                Kind::Get => self.on_get_peer_suspect(local, node),
                Kind::LocalGet => self.convert_gets_awaiting(local, node),
                Kind::Put => self.on_put_peer_suspect(local, node),
                Kind::Proposal => self.reroute_strict_reads(local, node),
                Kind::Index => self.end_site_waits_of_rounds(local),
                Kind::Forward
                | Kind::List
                | Kind::Export
                | Kind::Explain
                | Kind::Query
                | Kind::Digests
                | Kind::Lock => {}
            }
        }
    }

    /// Releases the requests that wait for a degraded node, which may be this one.
    pub fn on_degraded_timer(&mut self, local: &mut ShardContext<'_>) {
        let is_degraded = local.cluster.peers.is_degraded(local.cx.local_id());
        for kind in Kind::ALL {
            match kind {
                Kind::Put if is_degraded => self.hand_over_reading_puts(local),
                Kind::Proposal if is_degraded => self.hand_over_reading_proposals(local),
                Kind::Export => {
                    for id in self.exports.ids_where(|_| true) {
                        self.try_end_export_round(local, id);
                    }
                }
                Kind::Get => self.end_site_waits_of_gets(local),
                Kind::Index => self.end_site_waits_of_rounds(local),
                Kind::LocalGet
                | Kind::Put
                | Kind::Proposal
                | Kind::Forward
                | Kind::List
                | Kind::Explain
                | Kind::Query
                | Kind::Digests
                | Kind::Lock => {}
            }
        }
    }

    /// Fails all replica requests pending at a node that is down. Writes sent to it may still have been
    /// applied.
    pub fn on_peer_down(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        self.reroute_strict_reads(local, node);
        self.on_forward_peer_down(local, node);
        for id in self.proposals.ids() {
            self.on_strict_failure(local, id, node, ReplicaError::Timeout);
        }
        self.proposals.report_unanswered(local.cx, node);
        let waiting: Vec<RequestId> =
            Kind::ALL.iter().flat_map(|kind| self.waiting_for(*kind, node)).collect();
        for id in waiting {
            self.on_undelivered(local, node, id, ReplicaError::Timeout);
        }
        self.convert_gets_awaiting(local, node);
        self.wake_watches_at(local, node);
    }

    /// Returns the requests of one kind that treat the failure of `node` like an undelivered message.
    fn waiting_for(&self, kind: Kind, node: NodeId) -> Vec<RequestId> {
        match kind {
            Kind::Get => self.gets.ids_where(|get| get.fsm.is_pending(node)),
            Kind::Put => self.puts.ids_where(|put| put.is_waiting_for(node)),
            Kind::List => self.lists.ids_where(|list| list.is_waiting_for(node)),
            Kind::Index => self.index_queries.ids_where(|page| page.is_waiting_for(node)),
            Kind::Export => self.exports.ids_where(|export| export.is_waiting_for(node)),
            Kind::Query => {
                let queries = self.queries.iter().filter(|(_, pending)| pending.query.node == node);
                queries.map(|(id, _)| *id).collect()
            }
            // An explain request waits until its deadline. `on_peer_down` and `silence` handle the others.
            Kind::LocalGet | Kind::Proposal | Kind::Forward | Kind::Explain | Kind::Digests | Kind::Lock => {
                Vec::new()
            }
        }
    }

    /// Restarts the requests for partitions whose owners changed. `changed` must be sorted in ascending
    /// order.
    pub fn on_layout(&mut self, local: &mut ShardContext<'_>, changed: &[PartitionId]) {
        self.update_partitions(local.cluster.map.layout());
        for kind in Kind::ALL {
            match kind {
                Kind::Get => self.on_get_layout(local, changed),
                Kind::LocalGet => self.convert_local_gets(local),
                Kind::Put => self.on_put_layout(local, changed),
                Kind::Proposal => {
                    self.restart_proposals(local, |_, partition| changed.binary_search(&partition).is_ok());
                }
                Kind::List => self.restart_lists(local),
                Kind::Index => self.restart_index_rounds(local),
                Kind::Export => self.on_export_layout(local),
                Kind::Forward | Kind::Explain | Kind::Query | Kind::Digests | Kind::Lock => {}
            }
        }
        self.wake_watches(local, |partition| changed.binary_search(&partition).is_ok());
    }

    /// Recomputes the partition of each in-flight request, because partitions may have been split.
    fn update_partitions(&mut self, layout: &Layout) {
        let gets = self.gets.iter_mut().map(|get| &mut get.hashed_key);
        let puts = self.puts.iter_mut().map(|put| &mut put.hashed_key);
        let forwards = self.forwards.iter_mut().map(|forward| &mut forward.hashed_key);
        let explains = self.explains.iter_mut().map(|explain| &mut explain.hashed_key);
        for hashed_key in gets.chain(puts).chain(forwards).chain(explains) {
            hashed_key.partition = layout.partition_of(hashed_key.hash);
        }
    }

    /// Stops counting this node's own replies toward quorums for the partitions that are no longer
    /// quorum-eligible.
    pub fn exclude_own_replies(&mut self, local: &mut ShardContext<'_>) {
        for kind in Kind::ALL {
            match kind {
                Kind::Get => self.exclude_own_reads(local),
                Kind::LocalGet => self.convert_local_gets(local),
                Kind::Put => self.exclude_own_acks(local),
                Kind::Proposal => {
                    self.restart_proposals(local, |local, partition| {
                        local.store.check_eligible(partition).is_err()
                    });
                }
                Kind::List => self.restart_lists(local),
                Kind::Index => self.restart_index_rounds(local),
                Kind::Forward | Kind::Export | Kind::Explain | Kind::Query | Kind::Digests | Kind::Lock => {}
            }
        }
    }
}
