//! Answers one page of a query on a secondary index.
//!
//! A page alternates between two stages:
//!
//! 1. A *round* asks every member for the first rows in the remaining range, or only the owners of a key group. It is complete
//!    once every partition has replies from R owners, as in a listing. An acknowledged write is then on a node that has replied.
//!    The candidates are the union of the replies, up to the end of the shortest one.
//! 2. Each candidate is read with a client's get, on the shard of its key. It becomes an item only if the visible value has the
//!    candidate's own term. This removes the rows of stale replicas, former partitions, hidden versions and expired values.
//!
//! If either stage lacks a quorum, the whole page fails. A page that takes too much work or time ends early, with a cursor.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{ClientGet, GetResult, IndexItem, IndexResult, Response, shard_of};
use gramme_base::{debug_panic, planted};
use gramme_index::{Condition, Index, Query, QueryError, RowRange, Term};
use gramme_object::Key;
use gramme_quorum::{GetError, GetOptions, QuorumNotMet, ReplicaError, ReplicaSet};
use gramme_ring::{KeyHash, NodeId};
use gramme_shard::{ShardContext, to_replica_error};
use gramme_step::{Candidate, ClientRequestId, Input, Instant, RequestId, StepContext, Timer, Verdict};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ReplicaStatus, ScanIndex, ScanIndexReply};

use crate::Coordinator;
use crate::key_read::KeyReader;
use crate::list::BucketReads;
use crate::round::Round;
use crate::site::{RangeQuorum, is_usable_at_site, needs_zone_owner, site_wait_end};
use crate::table::Request;

/// The maximum number of candidates of one query that are being read, or wait for an earlier one.
const MAX_CONCURRENT_GETS: usize = 16;
/// The number of concurrent gets for values of unknown size, most of which a page of large values would discard.
const INITIAL_VALUE_GETS: usize = 4;
/// The numbers of rounds and rejected candidates, and the size of the values, at which a page ends.
const MAX_ROUNDS: u32 = 20;
const MAX_REJECTED: u32 = 1_000;
const PAGE_BYTES: usize = 1 << 20;
/// The [`Verdict::cost_bytes`] at which a page ends. This bounds the time for which local gets can occupy a shard.
const MAX_COST_BYTES: usize = 4 << 20;

/// An in-flight request for one page of an index.
#[derive(Debug)]
pub(crate) struct PendingPage {
    request_id: ClientRequestId,
    query: Query,
    index: Arc<Index>,
    /// The query's conditions, which its candidates share.
    conditions: Arc<[Condition]>,
    quorum: RangeQuorum,
    /// The time until which rounds wait for an owner at this site, if they [need one](crate::site).
    site_wait_end: Option<Instant>,
    /// The hash of the key group, if the index is per group.
    group: Option<KeyHash>,
    /// The rows that no round has covered yet.
    range: RowRange,
    stage: Stage,
    items: Vec<IndexItem>,
    /// The size of the items' values.
    value_bytes: usize,
    cost_bytes: usize,
    rounds: u32,
    rejected: u32,
}

impl Request for PendingPage {
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer> = Some(Timer::IndexQuery);
}

#[derive(Debug)]
enum Stage {
    Collecting {
        round: Round<ScanIndexReply>,
        /// The number of owner sets that are known to have a quorum.
        checked: usize,
    },
    Confirming(Candidates),
}

#[derive(Debug)]
struct Candidates {
    /// The undecided rows in the order of the query. The gets of the first `started` rows have been sent.
    rows: VecDeque<CandidateRow>,
    started: usize,
    /// The end of the round that has found the rows.
    through: Option<Bytes>,
}

#[derive(Debug)]
struct CandidateRow {
    row: Bytes,
    term: Term,
    key: Key,
    /// The [`Verdict::outcome`], once it has arrived.
    outcome: Option<Option<GetResult>>,
}

impl PendingPage {
    fn new(
        local: &ShardContext<'_>,
        request_id: ClientRequestId,
        query: Query,
        site_wait_end: Instant,
    ) -> Result<Self, GetError> {
        let cluster = local.cluster;
        let name = &query.index;
        let reads = BucketReads::of(cluster, local.cx.local_id(), &name.bucket_type, Some(&name.bucket));
        let reads = reads.ok_or_else(|| GetError::UnknownType(name.bucket_type.clone()))?;
        let index =
            cluster.buckets.index(name).cloned().ok_or_else(|| match cluster.buckets.has_records() {
                true => GetError::UnknownIndex(name.name.clone()),
                false => GetError::Overloaded,
            })?;
        let range = index.range(&query).map_err(|error| match error {
            QueryError::StaleCursor => GetError::StaleCursor,
            error => GetError::InvalidQuery(error.to_string()),
        })?;
        let group = query.group.as_ref().and_then(|group| name.key(group).ok());
        let properties = cluster.buckets.get(&name.bucket_type, &name.bucket);
        let needs_site_owner =
            properties.is_some_and(|properties| needs_zone_owner(cluster, &properties, reads.r));
        Ok(Self {
            request_id,
            index,
            conditions: query.conditions.as_slice().into(),
            quorum: RangeQuorum::new(local, reads),
            site_wait_end: needs_site_owner.then_some(site_wait_end),
            group: group.map(|group| cluster.map.hash_key(group).hash),
            range,
            stage: Stage::Collecting { round: Round::new(&[]), checked: 0 },
            items: Vec::new(),
            value_bytes: 0,
            cost_bytes: 0,
            rounds: 0,
            rejected: 0,
            query,
        })
    }

    /// Returns owner set number `at` among those that must each have a quorum, or `None` if there are no more.
    fn owner_set(&self, local: &ShardContext<'_>, at: usize) -> Option<ReplicaSet> {
        let cluster = local.cluster;
        let partition = match self.group {
            Some(hash) => (at == 0).then(|| cluster.map.layout().partition_of(hash)),
            None => cluster.map.representative_partitions().get(at).copied(),
        };
        let partition = partition.filter(|_| at == 0 || !planted!(IndexOneOwnerSet))?;
        let owners = self.quorum.owner_set(local, partition);
        Some(if planted!(IndexOneOwner) { ReplicaSet { required: 1, ..owners } } else { owners })
    }

    pub(crate) fn is_waiting_for(&self, node: NodeId) -> bool {
        matches!(&self.stage, Stage::Collecting { round, .. } if round.waiting().contains(&node))
    }

    fn missing_items(&self) -> usize {
        self.query.limit as usize - self.items.len()
    }

    /// Starts a round, and returns the nodes to ask and the request.
    fn start_round(&mut self, local: &ShardContext<'_>, timeout_ms: u32) -> (Vec<NodeId>, ScanIndex) {
        let cluster = local.cluster;
        self.quorum = self.quorum.chosen(local);
        let nodes: Vec<NodeId> = match self.group {
            Some(_) => self.owner_set(local, 0).map(|set| set.owners).unwrap_or_default(),
            None => self.quorum.members(cluster),
        };
        // Surplus rows are often adjacent, so a page that has met some asks for more.
        let wanted = self.missing_items() + self.rejected as usize;
        // A node has about N / M of the rows. Twice that rarely leaves the round short.
        let share = 2 * wanted * usize::from(cluster.map.local_replicas(local.cx.local_id()))
            / nodes.len().max(1)
            + 8;
        self.stage = Stage::Collecting { round: Round::new(&nodes), checked: 0 };
        let request = ScanIndex {
            layout: cluster.map.layout().id(),
            index: self.index.id,
            range: self.range.clone(),
            is_reversed: self.query.is_reversed,
            limit: wanted.min(share) as u32,
            timeout_ms,
        };
        (nodes, request)
    }

    /// Moves on to the candidates if every partition has a quorum. Returns `false` if the round must wait for more replies.
    fn try_end_round(&mut self, local: &ShardContext<'_>) -> Result<bool, QuorumNotMet> {
        let cluster = local.cluster;
        while let Stage::Collecting { round, checked } = &self.stage
            && let Some(owners) = self.owner_set(local, *checked)
        {
            let at_site = owners.owners.iter().copied().filter(|owner| is_usable_at_site(local, *owner));
            if !round.has_quorum(&owners, |_| None)?
                || self.site_wait_end.is_some() && round.awaits_first_of(at_site)
            {
                return Ok(false);
            }
            if let Stage::Collecting { checked, .. } = &mut self.stage {
                *checked += 1;
            }
        }
        let Stage::Collecting { round, .. } = &self.stage else { return Ok(true) };
        let found: BTreeSet<Bytes> =
            round.replies().values().flat_map(|reply| &reply.rows).cloned().collect();
        // A reply without an end covers the whole range.
        let ends = round.replies().values().filter_map(|reply| reply.through.clone());
        let through =
            if self.query.is_reversed != planted!(IndexLongestReply) { ends.max() } else { ends.min() };
        let searched = self.range.clone();
        match &through {
            Some(through) => self.range.skip_through(through, self.query.is_reversed),
            None => self.range.from = self.range.to.clone(),
        }
        let candidate = |row: Bytes| {
            let (term, key) = self.index.split_row(&row)?;
            let is_hidden = self.index.name.is_database()
                && cluster.buckets.strict_keys().is_some_and(|patterns| patterns.is_hidden(&key));
            (!is_hidden).then_some(CandidateRow { row, term, key, outcome: None })
        };
        let covered = found.into_iter().filter(|row| searched.contains(row) && !self.range.contains(row));
        let rows = covered.filter_map(candidate);
        let rows = if self.query.is_reversed { rows.rev().collect() } else { rows.collect() };
        self.rounds += 1;
        self.stage = Stage::Confirming(Candidates { rows, started: 0, through });
        Ok(true)
    }

    /// Turns the leading candidates whose reads have finished into items. Returns the end of the page, if it has ended.
    fn decide(&mut self, remaining_ms: u32) -> Option<PageEnd> {
        // A short page lets the client continue, whereas a timeout would discard the work.
        let is_spent = self.cost_bytes >= MAX_COST_BYTES || remaining_ms < self.query.timeout_ms / 2;
        let Stage::Confirming(candidates) = &mut self.stage else { return None };
        while let Some(CandidateRow { row, term, key, outcome }) =
            candidates.rows.pop_front_if(|row| row.outcome.is_some())
        {
            candidates.started -= 1;
            match outcome.flatten() {
                Some(found) => {
                    let value = self.query.with_values.then_some(found);
                    self.value_bytes += value.as_ref().map_or(0, value_bytes);
                    self.items.push(IndexItem { key, term, value });
                }
                None => self.rejected += 1,
            }
            let is_full = self.items.len() == self.query.limit as usize
                || self.value_bytes >= PAGE_BYTES
                || self.rejected >= MAX_REJECTED
                || is_spent && candidates.rows.front().is_none_or(|next| next.outcome.is_none());
            if is_full {
                let last = if candidates.rows.is_empty() { candidates.through.take() } else { Some(row) };
                return Some(PageEnd(last));
            }
        }
        let is_over =
            candidates.rows.is_empty() && (self.range.is_empty() || self.rounds == MAX_ROUNDS || is_spent);
        is_over.then(|| PageEnd(candidates.through.take().filter(|_| !self.range.is_empty())))
    }

    /// Returns the number of gets that may be undecided. Each of them can become an item of this page.
    fn window(&self) -> usize {
        let by_size = match self.value_bytes.checked_div(self.items.len()) {
            _ if !self.query.with_values => MAX_CONCURRENT_GETS,
            Some(mean) => (PAGE_BYTES - self.value_bytes).div_ceil(mean.max(1)),
            None => INITIAL_VALUE_GETS,
        };
        // A rejected candidate pays for another get, so that surplus rows are not read one at a time.
        by_size.min(self.missing_items() + self.rejected as usize).min(MAX_CONCURRENT_GETS)
    }
}

/// The last row that a page has decided, or `None` if no row can follow.
struct PageEnd(Option<Bytes>);

fn value_bytes(found: &GetResult) -> usize {
    found.context.len() + found.object.size()
}

fn unavailable(not_met: QuorumNotMet) -> GetError {
    match not_met.failed.iter().any(|(_, failure)| *failure == ReplicaError::IndexBuilding) {
        true => GetError::IndexBuilding(not_met),
        false => GetError::Unavailable(not_met),
    }
}

impl Coordinator {
    /// Starts a client's request for one page of an index.
    pub fn start_index_query(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        query: Query,
    ) {
        let deadline = local.cx.deadline_after(query.timeout_ms);
        let site_wait_end = site_wait_end(local.cx.now.monotonic, deadline);
        let response = match PendingPage::new(local, request_id, query, site_wait_end) {
            Ok(_) if self.is_overloaded(local.cx) => {
                local.cx.stats.requests_overloaded += 1;
                Err(GetError::Overloaded)
            }
            Ok(page) if page.range.is_empty() => Ok(IndexResult { items: Vec::new(), next: None }),
            Ok(page) => {
                if let Some(end) = page.site_wait_end {
                    self.read_router.set_timer(local.cx, end);
                }
                let id = self.index_queries.insert(local.cx, deadline, self.memory.acquire(0), page).id();
                return self.start_round(local, id);
            }
            Err(error) => Err(error),
        };
        local.cx.reply(request_id, Response::IndexQuery(response));
    }

    /// Starts a round under a new request ID, so that late replies to earlier rounds are ignored.
    fn start_round(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(page) = self.index_queries.renumber(local.cx, id) else { return };
        let timeout_ms = page.remaining_ms(local.cx);
        let (nodes, request) = page.start_round(local, timeout_ms);
        if page.quorum.may_change() {
            self.site_timer.set(local.cx);
        }
        for node in nodes {
            local.cx.send(
                node,
                page.id(),
                page.remaining_us(local.cx),
                PeerMessage::ScanIndex(request.clone()),
            );
        }
    }

    /// Restarts the rounds that are waiting for replies, because the replies so far may no longer count.
    pub(crate) fn restart_index_rounds(&mut self, local: &mut ShardContext<'_>) {
        for id in self.index_queries.ids_where(|page| matches!(page.stage, Stage::Collecting { .. })) {
            self.start_round(local, id);
        }
    }

    /// Restarts the rounds whose site has changed, and lets the others do without the owners that have been excused.
    pub(crate) fn check_sites_of_rounds(&mut self, local: &mut ShardContext<'_>) {
        let is_affected =
            |page: &PendingPage| page.quorum.may_change() && matches!(page.stage, Stage::Collecting { .. });
        for id in self.index_queries.ids_where(is_affected) {
            let Some(page) = self.index_queries.get_mut(id) else { continue };
            self.site_timer.set(local.cx);
            match page.try_end_round(local) {
                Ok(true) => self.advance_index_query(local, id),
                waiting if page.quorum.must_restart(local, waiting.is_err()) => self.start_round(local, id),
                _ => {}
            }
        }
    }

    /// Lets rounds end without the owners at this site that have become unusable, or have not replied in time.
    pub(crate) fn end_site_waits_of_rounds(&mut self, local: &mut ShardContext<'_>) {
        let now = local.cx.now.monotonic;
        for id in self.index_queries.ids_where(|page| page.site_wait_end.is_some()) {
            let Some(page) = self.index_queries.get_mut(id) else { continue };
            page.site_wait_end.take_if(|end| *end <= now);
            if let Some(end) = page.site_wait_end {
                self.read_router.set_timer(local.cx, end);
            }
            if matches!(page.stage, Stage::Collecting { .. }) {
                self.advance_index_query(local, id);
            }
        }
    }

    /// Handles a node's rows for a round.
    pub fn on_scan_index_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: ScanIndexReply,
    ) {
        let Some(page) = self.index_queries.get_mut(id).filter(|page| page.is_waiting_for(from)) else {
            return;
        };
        if reply.status == ReplicaStatus::StaleEpoch && reply.layout > local.cluster.map.layout().id() {
            // The round restarts once this node has the newer layout.
            return local.cluster.layouts.schedule_request(local.cx, from);
        }
        let bytes = reply.rows.iter().map(|row| size_of::<CandidateRow>() + 2 * row.len()).sum();
        let fits = page.memory.try_grow(bytes, local.cx.limits.in_flight_bytes);
        let failure = to_replica_error(reply.status).or((!fits).then_some(ReplicaError::Overloaded));
        self.on_index_outcome(local, id, from, failure.map_or(Ok(reply), Err));
    }

    /// Records a node's reply or failure, and ends the round if that decides it.
    pub(crate) fn on_index_outcome(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        outcome: Result<ScanIndexReply, ReplicaError>,
    ) {
        if let Some(page) = self.index_queries.get_mut(id)
            && let Stage::Collecting { round, .. } = &mut page.stage
            && round.record(node, outcome)
        {
            self.advance_index_query(local, id);
        }
    }

    /// Takes the next step of a page after a reply or a verdict: it waits, reads candidates, starts a round, or responds.
    fn advance_index_query(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(page) = self.index_queries.get_mut(id) else {
            return debug_panic!("the query has ended");
        };
        match page.try_end_round(local) {
            Ok(true) => {}
            Ok(false) => return,
            Err(not_met) if page.quorum.may_stall(&not_met) && page.remaining_us(local.cx) > 0 => return,
            Err(not_met) => return self.complete_index_query(local.cx, id, Err(unavailable(not_met))),
        }
        let remaining_ms = page.remaining_ms(local.cx);
        if let Some(end) = page.decide(remaining_ms) {
            return self.complete_index_query(local.cx, id, Ok(end));
        }
        // A get times out before the query does, so that the error can name the replicas.
        let window = page.window();
        let timeout_ms = remaining_ms - remaining_ms / 16;
        let PendingPage {
            stage: Stage::Confirming(Candidates { rows, started, .. }),
            index,
            conditions,
            query,
            quorum: RangeQuorum { r, .. },
            ..
        } = &mut page.state
        else {
            return debug_panic!("the round has not ended");
        };
        if rows.is_empty() {
            return self.start_round(local, id);
        }
        let candidate = |CandidateRow { row, key, .. }: &CandidateRow| {
            let options = GetOptions { r: *r, sloppy: Some(false), timeout_ms, ..GetOptions::default() };
            let projection = (key.is_crdt() && !query.with_values).then(|| index.projection());
            let get = ClientGet { projection, ..ClientGet::new(key.clone(), options) };
            Candidate {
                query: id,
                index: Arc::clone(index),
                conditions: Arc::clone(conditions),
                row: row.clone(),
                get,
            }
        };
        let candidates: Vec<_> = rows.iter().take(window).skip(*started).map(candidate).collect();
        *started += candidates.len();
        local.cx.stats.index_candidates += candidates.len() as u64;
        for candidate in candidates {
            self.read_candidate(local, candidate);
        }
    }

    /// Starts the get of a candidate, or passes the candidate to the shard of its key.
    pub fn read_candidate(&mut self, local: &mut ShardContext<'_>, candidate: Candidate) {
        let partition = local.cluster.map.hash_key(candidate.get.key.clone()).partition;
        if !local.cx.contains(partition) {
            let shard = shard_of(partition, local.cx.shard_range.depth);
            return local.cx.forward_to_shard(shard, Input::Candidate(candidate.into()));
        }
        let get = candidate.get.clone();
        self.start_key_read(local, KeyReader::Index(Box::new(candidate)), get);
    }

    /// Decides whether the value that a candidate's get has returned has the candidate's term.
    pub(crate) fn on_candidate_read(
        &mut self,
        local: &mut ShardContext<'_>,
        candidate: Candidate,
        result: Result<GetResult, GetError>,
    ) {
        let Candidate { query, index, conditions, row, get } = candidate;
        let rows = result
            .as_ref()
            .map(|found| index.visible_rows(&get.key, &found.object, &conditions))
            .unwrap_or_default();
        let cost_bytes = result.as_ref().map_or(0, value_bytes) + rows.iter().map(Bytes::len).sum::<usize>();
        let has_term =
            rows.contains(&row) || planted!(IndexTrustRows) || planted!(IndexAnyTerm) && !rows.is_empty();
        let outcome = match result {
            Err(_) if planted!(IndexSkipFailedGet) => Ok(None),
            result => result.map(|found| has_term.then_some(found)),
        };
        self.on_verdict(local, Verdict { query, row, outcome, cost_bytes });
    }

    /// Records the outcome of a candidate's get, or passes it to the shard of its query.
    pub fn on_verdict(&mut self, local: &mut ShardContext<'_>, verdict: Verdict) {
        let id = verdict.query;
        let shard = verdict.query.shard(local.cx.shard_range.depth);
        if shard != local.cx.shard_index() {
            return local.cx.forward_to_shard(shard, Input::Verdict(verdict.into()));
        }
        let Some(page) = self.index_queries.get_mut(id) else { return };
        let found = match verdict.outcome {
            Ok(found) => found,
            Err(error) => return self.complete_index_query(local.cx, id, Err(error)),
        };
        if !page.memory.try_grow(
            found.as_ref().filter(|_| page.state.query.with_values).map_or(0, value_bytes),
            local.cx.limits.in_flight_bytes,
        ) {
            return self.complete_index_query(local.cx, id, Err(GetError::Overloaded));
        }
        page.cost_bytes += verdict.cost_bytes;
        local.cx.stats.index_candidates_rejected += u64::from(found.is_none());
        let Stage::Confirming(candidates) = &mut page.stage else {
            return debug_panic!("a round has no gets");
        };
        let Some(candidate) = candidates.rows.iter_mut().find(|candidate| candidate.row == verdict.row)
        else {
            return debug_panic!("the candidate was already decided");
        };
        candidate.outcome = Some(found);
        self.advance_index_query(local, id);
    }

    /// Fails a query at its deadline.
    pub fn on_index_query_deadline(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(page) = self.index_queries.get_mut(id) else { return };
        let Stage::Collecting { round, .. } = &mut page.stage else {
            // The gets have earlier deadlines, so the shard of one of them is stalled.
            return self.complete_index_query(local.cx, id, Err(GetError::Overloaded));
        };
        round.time_out();
        self.advance_index_query(local, id);
    }

    fn complete_index_query(&mut self, cx: &mut StepContext, id: RequestId, end: Result<PageEnd, GetError>) {
        let Some(page) = self.index_queries.remove(cx, id) else {
            return debug_panic!("the query has ended");
        };
        let PendingPage { request_id, index, items, .. } = page.state;
        let result = end.map(|PageEnd(last)| IndexResult { items, next: last.map(|row| index.cursor(&row)) });
        cx.reply(request_id, Response::IndexQuery(result));
    }
}
