#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod explain;
mod export;
mod fallback;
mod forward;
mod get;
mod list;
mod put;
mod range;
mod route;
mod strict;
mod watch;

use std::collections::{BTreeMap, BTreeSet};

use gramme_cluster::ReadRouter;
use gramme_quorum::{QuorumNotMet, ReplicaError};
use gramme_ring::{Layout, NodeId, PartitionId};
use gramme_shard::ShardContext;
use gramme_step::{Instant, LoadFailed, ReplyTo, RequestId, StepContext, dedup, memory};

use crate::dedup::{DedupTable, PutId};
use crate::explain::PendingExplain;
use crate::export::PendingExport;
use crate::forward::PendingForward;
use crate::get::{PendingGet, PendingQuery};
use crate::list::PendingList;
use crate::put::{PendingPut, PutQueues, ScriptLocks};
use crate::range::PendingRange;
use crate::strict::{ProposalEvent, Proposals};
use crate::watch::Watches;

pub use export::{ClientExport, ExportKind, hash_range_in};
pub use memory::RequestMemory;
pub use put::{CurrentValue, PutEvent};

/// The time that a request waits for late replies after reaching its quorum, in microseconds.
const LINGER_US: u64 = 2_000_000;

/// Returns the error of a request that needed only `node`, and failed there.
fn failed_at(node: NodeId, failure: ReplicaError) -> QuorumNotMet {
    QuorumNotMet { required: 1, responded: Vec::new(), failed: vec![(node, failure)] }
}

/// The state of all requests that one shard coordinates or forwards, by request ID.
#[derive(Debug, Default)]
pub struct Coordinator {
    gets: BTreeMap<RequestId, Box<PendingGet>>,
    /// Chooses the owners that each get queries first.
    pub read_router: ReadRouter,
    /// The in-flight follow-up queries that gets sent to replicas to fetch values or check for superseded
    /// versions, by request ID.
    queries: BTreeMap<RequestId, PendingQuery>,
    puts: BTreeMap<RequestId, Box<PendingPut>>,
    /// Whether any put may be waiting for another one to send a base to a replica.
    has_writes_awaiting_base: bool,
    put_queues: PutQueues,
    script_locks: ScriptLocks,
    proposals: Proposals,
    forwards: BTreeMap<RequestId, PendingForward>,
    lists: BTreeMap<RequestId, PendingList>,
    ranges: BTreeMap<RequestId, PendingRange>,
    watches: Watches,
    explains: BTreeMap<RequestId, PendingExplain>,
    exports: BTreeMap<RequestId, PendingExport>,
    /// The earliest time at which the background throttle allows the next export response.
    next_export_at: Instant,
    dedup: DedupTable,
    /// The peers that requested this node's replication progress, each with the puts that must finish first.
    progress_waiters: Vec<(ReplyTo, BTreeSet<PutId>)>,
    memory: RequestMemory,
}

impl Coordinator {
    /// Creates a coordinator that shares the request memory counter `memory` with the other shards.
    pub fn new(memory: RequestMemory) -> Self {
        Self { memory, ..Self::default() }
    }

    /// Returns the number of in-flight requests, including requests that have responded and are waiting for
    /// late replies.
    pub fn in_flight(&self) -> usize {
        let reads = self.gets.len() + self.lists.len() + self.explains.len() + self.exports.len();
        reads + self.puts.len() + self.put_queues.len() + self.proposals.len() + self.forwards.len()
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

    /// Continues the put or the strict operation `id`, whose key has been loaded.
    pub fn on_loaded(&mut self, local: &mut ShardContext<'_>, id: RequestId, result: Result<(), LoadFailed>) {
        match self.proposals.key_of(id) {
            Some(_) => self.on_proposal(local, id, ProposalEvent::Loaded(result)),
            None => self.on_put(local, id, PutEvent::Loaded(result)),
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
        self.on_query_failure(local, id, failure);
        self.on_get_failure(local, id, to, failure);
        self.on_put_failure(local, id, to, failure);
        self.on_strict_failure(local, id, to, failure);
        self.on_forward_not_started(local, id, to, failure);
        self.on_list_failure(local, id, to, failure);
        self.on_export_failure(local, id, to, failure);
        self.on_explain_failure(local, id, to, failure);
    }

    /// Sends the gets and puts that are waiting for a suspect node to fallbacks as well.
    pub fn on_peer_suspect(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        self.on_get_peer_suspect(local, node);
        self.on_put_peer_suspect(local, node);
        self.reroute_strict_reads(local, node);
    }

    /// Fails all replica requests pending at a node that is down. Writes sent to it may still have been
    /// applied.
    pub fn on_peer_down(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        self.reroute_strict_reads(local, node);
        self.on_forward_peer_down(local, node);
        for id in self.proposals.ids().collect::<Vec<_>>() {
            self.on_strict_failure(local, id, node, ReplicaError::Timeout);
        }
        for id in self.waiting_for(node) {
            self.on_undelivered(local, node, id, ReplicaError::Timeout);
        }
        self.wake_watches_at(local, node);
    }

    /// Returns the requests that are waiting for a reply from `node`, excluding forwarded puts.
    fn waiting_for(&self, node: NodeId) -> Vec<RequestId> {
        let queries = self.queries.iter().filter(|(_, pending)| pending.query.node == node);
        let gets = self.gets.iter().filter(|(_, get)| get.fsm.is_pending(node));
        let puts = self.puts.iter().filter(|(_, put)| put.write.is_some() && put.fsm.is_pending(node));
        let lists = self.lists.iter().filter(|(_, list)| list.waiting.contains(&node));
        let exports = self.exports.iter().filter(|(_, export)| export.waiting.contains(&node));
        let ids = gets.map(|(id, _)| id).chain(puts.map(|(id, _)| id)).chain(lists.map(|(id, _)| id));
        ids.chain(exports.map(|(id, _)| id)).chain(queries.map(|(id, _)| id)).copied().collect()
    }

    /// Restarts the requests for partitions whose owners changed. `changed` must be sorted in ascending
    /// order.
    pub fn on_layout(&mut self, local: &mut ShardContext<'_>, changed: &[PartitionId]) {
        self.update_partitions(local.cluster.map.layout());
        self.on_get_layout(local, changed);
        self.on_put_layout(local, changed);
        self.restart_proposals(local, |_, partition| changed.binary_search(&partition).is_ok());
        self.restart_lists(local);
        self.on_export_layout(local);
        self.wake_watches(local, |partition| changed.binary_search(&partition).is_ok());
    }

    /// Recomputes the partition of each in-flight request, because partitions may have been split.
    fn update_partitions(&mut self, layout: &Layout) {
        let gets = self.gets.values_mut().map(|get| &mut get.hashed_key);
        let puts = self.puts.values_mut().map(|put| &mut put.hashed_key);
        let forwards = self.forwards.values_mut().map(|forward| &mut forward.hashed_key);
        let explains = self.explains.values_mut().map(|explain| &mut explain.hashed_key);
        for hashed_key in gets.chain(puts).chain(forwards).chain(explains) {
            hashed_key.partition = layout.partition_of(hashed_key.hash);
        }
    }

    /// Stops counting this node's own replies toward quorums for the partitions that are no longer
    /// quorum-eligible.
    pub fn exclude_own_replies(&mut self, local: &mut ShardContext<'_>) {
        self.exclude_own_reads(local);
        self.exclude_own_acks(local);
        self.restart_proposals(local, |local, partition| local.store.check_eligible(partition).is_err());
        self.restart_lists(local);
    }
}
