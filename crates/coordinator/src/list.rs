//! Lists the keys of a bucket or bucket type from a quorum of each partition's owners, one page at a time.
//!
//! One replica is not enough: it may lack acknowledged writes, and a flush would then report success without
//! deleting them. One quorum read per partition is too expensive, because a listing would take a thousand round
//! trips even if the cluster is empty. A page is therefore one request to each member, for all hashes from the
//! cursor to the end of this shard. Each member reports the rows of its partitions until it reaches the row
//! limit (`shard/src/list.rs`). The page ends where the shortest reply ends, and is complete once every
//! partition in it has replies from R quorum-eligible owners.
//!
//! A key on which these owners agree is decided from their replies. Any other key is read with a get, which
//! merges the versions, checks whether they were superseded, and performs read repair. The union of the
//! replicas' keys would be wrong, because it includes keys that a stale replica has not yet seen deleted.
//!
//! Fallbacks never count, because they cannot tell which keys they lack. R is at least a majority.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::{BucketProperties, ClientListKeys, Cursor, HashedKey, KeysPage, Response, ScanBound};
use gramme_base::{debug_panic, planted};
use gramme_cluster::{ClusterState, QuorumSpec};
use gramme_object::Key;
use gramme_quorum::{GetError, GetOptions, Quorum, QuorumNotMet, ReplicaError, ReplicaSet};
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_shard::{ShardContext, request_header, to_replica_error};
use gramme_step::{ClientRequestId, Instant, RequestId, StepContext, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ListKeys, ListKeysReply, ListedRow, ReplicaStatus};

use crate::Coordinator;
use crate::get::GetRequester;
use crate::table::Request;

/// The maximum number of keys in one page of a listing that are read individually, which bounds the page's
/// latency.
const MAX_DIVERGENT_KEYS: usize = 256;
/// The maximum number of concurrent gets for one page of a listing.
const MAX_CONCURRENT_GETS: usize = 16;

/// An in-flight request for one page of a key listing.
#[derive(Debug)]
pub(crate) struct PendingList {
    request_id: ClientRequestId,
    request: ClientListKeys,
    r: Quorum,
    /// The members that have not replied. Empty once the page has its quorums.
    pub(crate) waiting: BTreeSet<NodeId>,
    replies: BTreeMap<NodeId, Result<ListKeysReply, ReplicaError>>,
    /// The end of the page, up to which all successful replies are complete.
    through: ScanBound,
    /// The first partition of the page that is not known to have a quorum.
    unchecked: PartitionId,
    /// The keys that are known to have a value.
    keys: Vec<Key>,
    /// The keys on which the replicas disagree, and whose gets have not started.
    divergent: Vec<Key>,
    /// The number of gets in flight.
    reading: usize,
}

impl Request for PendingList {
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer> = Some(Timer::List);
}

impl PendingList {
    fn owners(&self, cluster: &ClusterState, partition: PartitionId) -> ReplicaSet {
        let owners = cluster.map.read_sets(partition, QuorumSpec::new(self.r, Quorum::Majority)).current;
        if planted!(ListFromOneOwner) { ReplicaSet { required: 1, ..owners } } else { owners }
    }

    /// Returns whether the reply of `owner` counts toward the quorum of `partition`, or `None` if it has not
    /// replied.
    fn outcome(&self, owner: NodeId, partition: PartitionId) -> Option<Result<(), ReplicaError>> {
        Some(self.replies.get(&owner)?.as_ref().map_err(|failure| *failure).and_then(|reply| {
            let found = reply.unavailable.binary_search_by_key(&partition.prefix, |(other, _)| other.prefix);
            found.ok().and_then(|at| to_replica_error(reply.unavailable[at].1)).map_or(Ok(()), Err)
        }))
    }

    /// Returns the `owners` whose replies count toward the quorum of `partition`.
    fn responded(&self, owners: &[NodeId], partition: PartitionId) -> impl Iterator<Item = NodeId> {
        owners.iter().copied().filter(move |owner| self.outcome(*owner, partition) == Some(Ok(())))
    }

    /// Returns `true` if every partition of the page has a quorum, or an error if one can no longer reach it.
    fn has_quorums(&mut self, cluster: &ClusterState) -> Result<bool, QuorumNotMet> {
        let last = cluster.map.layout().partition_of(KeyHash(self.through.hash));
        while self.unchecked.prefix <= last.prefix {
            let partition = self.unchecked;
            let outcome = |owner| {
                let unasked = (!self.waiting.contains(&owner)).then_some(Err(ReplicaError::Down));
                self.outcome(owner, partition).or(unasked)
            };
            if !check_quorum(&self.owners(cluster, partition), outcome)? {
                return Ok(false);
            }
            self.unchecked.prefix += 1;
        }
        Ok(true)
    }

    /// Compares the rows of each partition's quorum, and sorts their keys into `keys` and `divergent`.
    fn compare(&mut self, cluster: &ClusterState) {
        let mut rows: Vec<(HashedKey, NodeId, &ListedRow)> = Vec::new();
        for (node, reply) in &self.replies {
            let own = reply.iter().flat_map(|reply| &reply.rows);
            rows.extend(own.map(|row| (cluster.map.hash_key(row.key.clone()), *node, row)));
        }
        rows.retain(|(hashed_key, ..)| self.through.covers(hashed_key));
        rows.sort_by(|one, other| one.0.cmp(&other.0));
        'page: for rows in rows.chunk_by(|one, other| one.0.partition == other.0.partition) {
            let partition = rows[0].0.partition;
            let ReplicaSet { owners, required } = self.owners(cluster, partition);
            let quorum: Vec<NodeId> = self.responded(&owners, partition).take(required.into()).collect();
            for rows in rows.chunk_by(|one, other| one.0 == other.0) {
                let counted =
                    || rows.iter().filter(|(_, node, _)| quorum.contains(node)).map(|(.., row)| *row);
                let Some(first) = counted().next() else { continue };
                let is_same = first.digest.is_some() && counted().all(|row| row == first);
                // An owner that lacks a value may have missed it, or may have collected its tombstone.
                if !is_same || first.has_value && counted().count() < quorum.len() {
                    self.divergent.push(first.key.clone());
                } else if first.has_value {
                    self.keys.push(first.key.clone());
                }
                if self.divergent.len() == MAX_DIVERGENT_KEYS {
                    self.through = ScanBound::at(&rows[0].0);
                    break 'page;
                }
            }
        }
        self.waiting.clear();
        self.replies.clear();
    }
}

/// Returns whether `set` has its quorum, given the outcome for each owner, or `None` while the owner's reply is pending.
///
/// Returns an error if the quorum can no longer be reached.
pub(crate) fn check_quorum(
    set: &ReplicaSet,
    outcome: impl Fn(NodeId) -> Option<Result<(), ReplicaError>>,
) -> Result<bool, QuorumNotMet> {
    let with = |wanted| {
        set.owners.iter().copied().filter({
            let outcome = &outcome;
            move |owner| outcome(*owner) == wanted
        })
    };
    let missing = usize::from(set.required).saturating_sub(with(Some(Ok(()))).count());
    if missing == 0 || with(None).count() >= missing {
        return Ok(missing == 0);
    }
    let failed = set.owners.iter().filter_map(|owner| Some((*owner, outcome(*owner)?.err()?))).collect();
    Err(QuorumNotMet::new(set.required, with(Some(Ok(()))).collect(), failed))
}

/// Returns the read quorum of a listing or an index query: the largest R or PR of the bucket, or of all buckets of the type,
/// and at least a majority.
///
/// Returns `None` if the bucket type does not exist.
pub fn bucket_read_quorum(
    cluster: &ClusterState,
    bucket_type: &str,
    bucket: Option<&[u8]>,
) -> Option<Quorum> {
    let replicas = cluster.map.replication_factor();
    let count = |quorum: Quorum| quorum.resolve(replicas, Quorum::Majority).unwrap_or(replicas);
    let owners = |properties: BucketProperties| count(properties.r).max(count(properties.pr));
    let largest = match bucket {
        Some(bucket) => cluster.buckets.get(bucket_type, bucket).map(owners),
        None => cluster.buckets.all_of_type(bucket_type).map(owners).max(),
    }?;
    // Unlike a count, a majority adapts to the old owners of a partition while N changes.
    Some(if largest > count(Quorum::Majority) { Quorum::Count(largest) } else { Quorum::Majority })
}

impl Coordinator {
    /// Starts a client's request for one page of a key listing.
    pub fn start_list(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        request: ClientListKeys,
    ) {
        if self.is_overloaded(local.cx) {
            local.cx.stats.requests_overloaded += 1;
            return local.cx.reply(request_id, Response::ListKeys(Err(GetError::Overloaded)));
        }
        let deadline = local.cx.deadline_after(request.timeout_ms);
        self.request_rows(local, request_id, request, deadline);
    }

    /// Requests the rows for a page of a listing from all members, under a new request ID.
    fn request_rows(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        request: ClientListKeys,
        deadline: Instant,
    ) {
        let ShardContext { cx, cluster, .. } = local;
        let Some(r) = bucket_read_quorum(cluster, &request.bucket_type, request.bucket.as_deref()) else {
            return cx.reply(request_id, Response::ListKeys(Err(GetError::UnknownType(request.bucket_type))));
        };
        let Cursor { hash, after } = request.after.clone().unwrap_or(Cursor::at(KeyHash(0)));
        // The page ends with this shard, because its gets must run on the shard of their keys.
        let partition = cluster.map.layout().partition_of(hash);
        let last = cx.shard_range.range().1;
        let message = ListKeys {
            header: request_header(cluster, partition),
            layout: cluster.map.layout().id(),
            bucket_type: request.bucket_type.clone(),
            bucket: request.bucket.clone(),
            first: hash.0,
            last,
            after,
            limit: request.limit,
        };
        let waiting: BTreeSet<NodeId> = cluster.map.members().iter().map(|member| member.id).collect();
        let list = PendingList {
            request_id,
            request,
            r,
            waiting,
            replies: BTreeMap::new(),
            through: ScanBound::end_of(last),
            unchecked: partition,
            keys: Vec::new(),
            divergent: Vec::new(),
            reading: 0,
        };
        let list = self.lists.insert(cx, deadline, self.memory.acquire(0), list);
        for member in &list.waiting {
            cx.send(*member, list.id(), list.remaining_us(cx), PeerMessage::ListKeys(message.clone()));
        }
    }

    /// Restarts the listings that are waiting for replies, because the replies so far may no longer count.
    pub(crate) fn restart_lists(&mut self, local: &mut ShardContext<'_>) {
        for id in self.lists.ids_where(|list| !list.waiting.is_empty()) {
            let Some(list) = self.lists.remove(local.cx, id) else { continue };
            let deadline = list.deadline();
            self.request_rows(local, list.request_id, list.state.request, deadline);
        }
    }

    /// Handles a member's rows for a page of a listing.
    pub fn on_list_keys_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: ListKeysReply,
    ) {
        let Some(list) = self.lists.get_mut(id).filter(|list| list.waiting.contains(&from)) else { return };
        if reply.header.status == ReplicaStatus::StaleEpoch
            && reply.header.epoch > local.cluster.map.layout().id()
        {
            // The listing restarts once this node has the newer layout.
            return local.cluster.layouts.schedule_request(local.cx, from);
        }
        if let Some(failure) = to_replica_error(reply.header.status) {
            return self.on_list_failure(local, id, from, failure);
        }
        let bytes = reply.rows.iter().map(|row| size_of::<ListedRow>() + row.key.as_bytes().len()).sum();
        if !list.memory.try_grow(bytes, local.cx.limits.in_flight_bytes) {
            return self.on_list_failure(local, id, from, ReplicaError::Overloaded);
        }
        list.through =
            ScanBound { hash: reply.through, key: reply.last_key.clone() }.min(list.through.clone());
        list.waiting.remove(&from);
        list.replies.insert(from, Ok(reply));
        self.check_quorums(local, id);
    }

    pub(crate) fn on_list_failure(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        failure: ReplicaError,
    ) {
        if let Some(list) = self.lists.get_mut(id)
            && list.waiting.remove(&node)
        {
            list.replies.insert(node, Err(failure));
            self.check_quorums(local, id);
        }
    }

    fn check_quorums(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(list) = self.lists.get_mut(id) else { return debug_panic!("the listing has ended") };
        match list.has_quorums(local.cluster) {
            Ok(false) => {}
            Ok(true) => {
                list.compare(local.cluster);
                self.read_divergent(local, id);
            }
            Err(not_met) => self.complete_list(local.cx, id, Some(GetError::Unavailable(not_met))),
        }
    }

    /// Starts gets for the keys of a page on which the replicas disagree, or responds if none remain.
    fn read_divergent(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        while let Some(list) = self.lists.get_mut(id).filter(|list| list.reading < MAX_CONCURRENT_GETS) {
            let Some(key) = list.divergent.pop() else {
                if list.reading == 0 {
                    self.complete_list(local.cx, id, None);
                }
                return;
            };
            list.reading += 1;
            let timeout_ms = list.remaining_ms(local.cx);
            let options = GetOptions { r: list.r, sloppy: Some(false), timeout_ms, ..GetOptions::default() };
            self.start_get(local, GetRequester::Listing(id), key, &options);
        }
    }

    /// Handles the outcome of a listing's get, which is the key if it has a value.
    pub(crate) fn on_listed_key(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        result: Result<Option<Key>, GetError>,
    ) {
        let Some(list) = self.lists.get_mut(id) else { return };
        debug_assert!(list.waiting.is_empty(), "a listing reads keys only once it has its quorums");
        match result {
            Ok(key) => {
                list.keys.extend(key);
                list.reading -= 1;
                self.read_divergent(local, id);
            }
            Err(error) => self.complete_list(local.cx, id, Some(error)),
        }
    }

    /// Fails a key listing whose deadline has expired.
    pub fn on_list_deadline(&mut self, cx: &mut StepContext, cluster: &ClusterState, id: RequestId) {
        // A listing that is not waiting for rows fails with its gets, whose deadlines are no later.
        let Some(list) = self.lists.get_mut(id).filter(|list| !list.waiting.is_empty()) else { return };
        let unresponsive = std::mem::take(&mut list.waiting);
        list.replies.extend(unresponsive.into_iter().map(|node| (node, Err(ReplicaError::Timeout))));
        let not_met = list.has_quorums(cluster).err().unwrap_or_default();
        self.complete_list(cx, id, Some(GetError::Unavailable(not_met)));
    }

    fn complete_list(&mut self, cx: &mut StepContext, id: RequestId, error: Option<GetError>) {
        let Some(list) = self.lists.remove(cx, id).map(|list| list.state) else {
            return debug_panic!("the listing has ended");
        };
        let next = list.through.next(u64::MAX).map(|(hash, after)| Cursor { hash: KeyHash(hash), after });
        let page = KeysPage { keys: list.keys, next };
        cx.reply(list.request_id, Response::ListKeys(error.map_or(Ok(page), Err)));
    }
}
