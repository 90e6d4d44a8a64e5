//! Range queries, which return a page of adjacent keys and their values from a key group
//! (`docs/key-groups.md`).
//!
//! One owner's rows may lack acknowledged writes, and a separate get for each key would cost fifty times as
//! much. A page is therefore read by a single get that requests rows instead of a key. R, fallbacks and
//! ownership changes apply as for any other get. Rows on which the replicas agree are returned directly. Each
//! remaining key is read by its own get, which merges versions, checks whether they were superseded, and
//! performs read repair.

use std::collections::VecDeque;

use gramme_api::{GetResult, RangeResult, Response};
use gramme_base::{debug_panic, planted};
use gramme_object::{Key, MessageObject, Object, ReadObject, limits};
use gramme_quorum::{GetError, GetOptions};
use gramme_shard::ShardContext;
use gramme_step::{ClientRequestId, RequestId, Timer};
use gramme_wire::client::RangeQuery;
use gramme_wire::peer::{KeyRange, RangeRows};

use crate::Coordinator;
use crate::get::GetRequester;
use crate::table::{Entry, Request};

/// The size in bytes after which a range query page ends early.
const MAX_PAGE_BYTES: usize = 1 << 20;
const MAX_ROUNDS: u32 = 20;
/// The maximum number of concurrent gets that one range query uses to resolve keys on which the replicas
/// disagree.
const MAX_CONCURRENT_GETS: usize = 16;

/// An in-flight range query for one page of a key group.
#[derive(Debug)]
pub(crate) struct PendingRange {
    request_id: ClientRequestId,
    /// The client's range query, with its key range advanced past the keys that were already processed.
    query: RangeQuery,
    items: Vec<(Key, GetResult)>,
    /// The total size of the values collected for the range query's page, in bytes.
    bytes: usize,
    rounds: u32,
    /// The keys that the range query has yet to process, each with its resolution state. The list is complete
    /// up to `through`.
    rows: VecDeque<(Key, RangeRowState)>,
    through: Option<Key>,
}

impl Request for PendingRange {
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer> = None;
}

impl Entry<PendingRange> {
    fn on_event(&mut self, local: &ShardContext<'_>, event: RangeEvent) -> Result<(), GetError> {
        let more = match &event {
            RangeEvent::Rows(replica_rows, _) => {
                replica_rows.iter().map(|(range_rows, _)| rows_bytes(range_rows)).sum()
            }
            RangeEvent::Item(_, result) => bytes(result),
        };
        if !self.memory.try_grow(more, local.cx.limits.in_flight_bytes) {
            return Err(GetError::Overloaded);
        }
        match event {
            RangeEvent::Rows(replica_rows, owners) => self.compare(local, replica_rows, owners)?,
            RangeEvent::Item(key, result) => {
                if let Some((_, row)) = self.rows.iter_mut().find(|(query, _)| *query == key) {
                    *row = RangeRowState::Resolved(result);
                }
            }
        }
        Ok(())
    }
}

impl PendingRange {
    /// Compares the replicas' rows for a range query, up to the last key that all replies cover, and queues
    /// each key as agreed or divergent.
    fn compare(
        &mut self,
        local: &ShardContext<'_>,
        mut replica_rows: Vec<ReplicaRows>,
        owners: u8,
    ) -> Result<(), GetError> {
        replica_rows.truncate(if planted!(RangeFromOneOwner) { 1 } else { usize::MAX });
        let key_range = &self.query.key_range;
        let owner_count = replica_rows.iter().filter(|(_, is_eligible_owner)| *is_eligible_owner).count();
        debug_assert!(owners > 0, "at least one owner must respond: fallbacks cannot detect missing keys");
        self.through = replica_rows
            .iter()
            .filter_map(|(range_rows, _)| range_rows.through.clone())
            .min_by(|one, other| key_range.order(one, other));
        let replicas = replica_rows.iter().flat_map(|(range_rows, is_eligible_owner)| {
            range_rows.rows.iter().map(|(key, stored)| (key, stored, *is_eligible_owner))
        });
        let is_within =
            |key| self.through.as_ref().is_none_or(|through| key_range.order(key, through).is_le());
        let mut replicas: Vec<_> = replicas.filter(|(key, ..)| is_within(key)).collect();
        replicas.sort_by(|one, other| key_range.order(one.0, other.0));
        let allow_mult =
            local.cluster.properties(&self.query.prefix).is_none_or(|properties| properties.allow_mult);
        for replicas in replicas.chunk_by(|one, other| one.0 == other.0) {
            // A key that is missing on a fallback is not a divergence.
            let key = replicas[0].0;
            let is_everywhere =
                replicas.iter().filter(|(.., is_eligible_owner)| *is_eligible_owner).count() == owner_count;
            let object =
                agreed_object(replicas.iter().map(|(_, stored, _)| *stored)).filter(|_| is_everywhere);
            let result = object
                .map(|object| local.get_result(key, ReadObject::Whole(object), allow_mult, owners, 0))
                .transpose()?;
            self.rows
                .push_back((key.clone(), result.map_or(RangeRowState::Divergent, RangeRowState::Resolved)));
        }
        Ok(())
    }

    /// Returns the range query's next keys on which replicas disagree, and marks them as being read
    /// individually.
    fn take_divergent(&mut self) -> Vec<Key> {
        let unresolved = self
            .rows
            .iter_mut()
            .filter(|(_, row)| !matches!(row, RangeRowState::Resolved(_)))
            .take(MAX_CONCURRENT_GETS);
        unresolved
            .filter_map(|(key, row)| {
                matches!(std::mem::replace(row, RangeRowState::Reading), RangeRowState::Divergent)
                    .then(|| key.clone())
            })
            .collect()
    }
}

/// The state of one key in a range query: the replicas disagree on it, it is being read individually, or its
/// result is known.
#[derive(Debug)]
enum RangeRowState {
    Divergent,
    Reading,
    Resolved(GetResult),
}

/// A replica's rows for a range query, and whether the replica is a quorum-eligible owner.
pub(crate) type ReplicaRows = (RangeRows, bool);

pub(crate) enum RangeEvent {
    /// The rows that R replicas returned for a range query, and the number of owners among those replicas.
    Rows(Vec<ReplicaRows>, u8),
    /// The result of individually reading one key of a range query on which the replicas disagreed.
    Item(Key, GetResult),
}

impl Coordinator {
    /// Starts a client's range query on a key group.
    pub fn start_range(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        mut query: RangeQuery,
    ) {
        let is_other_group = query
            .key_range
            .after
            .as_ref()
            .is_some_and(|after| after.partition_key() != query.prefix.partition_key());
        if query.prefix.group().is_none()
            || is_other_group
            || !(1..=limits::MAX_PAGE_KEYS).contains(&query.key_range.limit)
        {
            return local.cx.reply(request_id, Response::Range(Err(GetError::InvalidRange)));
        }
        local.cx.stats.range_queries_coordinated += 1;
        // A session context applies to a single key.
        query.options.session.clear();
        let deadline = local.cx.deadline_after(query.options.timeout_ms);
        let prefix = query.prefix.clone();
        let items = Vec::new();
        let rows = VecDeque::new();
        let page = PendingRange { request_id, query, items, bytes: 0, rounds: 0, rows, through: None };
        let id = self.ranges.insert(local.cx, deadline, self.memory.acquire(0), page).id();
        self.read_for_range(local, GetRequester::Range(id), prefix);
    }

    /// Advances a range query with the outcome of one of its gets.
    pub(crate) fn on_range_event(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        event: Result<RangeEvent, GetError>,
    ) {
        // An earlier key may have filled the page.
        let Some(page) = self.ranges.get_mut(id) else { return };
        if let Err(error) = event.and_then(|event| page.on_event(local, event)) {
            return self.complete_range(local, id, Err(error));
        }
        while let Some((key, RangeRowState::Resolved(result))) =
            page.rows.pop_front_if(|(_, row)| matches!(row, RangeRowState::Resolved(_)))
        {
            if !result.object.has_value() {
                continue;
            }
            if page.items.len() == page.query.key_range.limit as usize || page.bytes >= MAX_PAGE_BYTES {
                let last = page.items.last().map(|(key, _)| key.clone());
                return self.complete_range(local, id, Ok(last));
            }
            page.bytes += bytes(&result);
            page.items.push((key, result));
        }
        if !page.rows.is_empty() {
            for key in page.take_divergent() {
                self.read_for_range(local, GetRequester::Item(id), key);
            }
            return;
        }
        let through = page.through.take();
        let prefix = page.query.prefix.clone();
        page.rounds += 1;
        if through.is_none() || page.rounds == MAX_ROUNDS {
            return self.complete_range(local, id, Ok(through));
        }
        page.query.key_range.after = through;
        page.memory = self.memory.acquire(page.bytes);
        self.read_for_range(local, GetRequester::Range(id), prefix);
    }

    /// Returns the key range that a range query's next get must request.
    ///
    /// The limit is one more than the page still needs, to detect whether it is the last page. The limit
    /// doubles with each round to skip past deleted keys.
    pub(crate) fn key_range_for(&self, requester: GetRequester) -> Option<KeyRange> {
        let GetRequester::Range(id) = requester else { return None };
        let PendingRange { query, items, bytes, rounds, .. } = &self.ranges.get(id)?.state;
        let remaining = if *bytes < MAX_PAGE_BYTES { query.key_range.limit - items.len() as u32 } else { 0 };
        Some(KeyRange { limit: (remaining + 1) << rounds, ..query.key_range.clone() })
    }

    fn read_for_range(&mut self, local: &mut ShardContext<'_>, requester: GetRequester, key: Key) {
        if let GetRequester::Range(id) | GetRequester::Item(id) = requester
            && let Some(page) = self.ranges.get(id)
        {
            let timeout_ms = page.remaining_ms(local.cx);
            self.start_get(local, requester, key, &GetOptions { timeout_ms, ..page.query.options.clone() });
        }
    }

    fn complete_range(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        next: Result<Option<Key>, GetError>,
    ) {
        let Some(page) = self.ranges.remove(local.cx, id) else { return debug_panic!("the query has ended") };
        let PendingRange { request_id, items, .. } = page.state;
        local.cx.reply(request_id, Response::Range(next.map(|next| RangeResult { items, next })));
    }
}

/// Returns the merged object if all replicas have the same versions.
fn agreed_object<'a>(mut replicas: impl Iterator<Item = &'a MessageObject>) -> Option<Object> {
    let first = replicas.next()?;
    let mut object = first.decode().ok()?;
    for other in replicas.filter(|other| *other != first) {
        object.merge(
            &other.decode().ok().filter(|other| other.versions().dots().eq(object.versions().dots()))?,
        );
    }
    Some(object)
}

pub(crate) fn rows_bytes(range_rows: &RangeRows) -> usize {
    range_rows.rows.iter().map(|(key, stored)| key.as_bytes().len() + stored.len()).sum()
}

/// Returns the total size of the values in `result`, in bytes.
pub(crate) fn bytes(result: &GetResult) -> usize {
    result.object.size()
}
