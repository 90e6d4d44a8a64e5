//! Lists the keys of a bucket or bucket type from a quorum of each partition's owners, one page at a time.
//!
//! One replica is not enough: it may lack acknowledged writes, and a flush would then report success without
//! deleting them. One quorum read per partition is too expensive, because a listing would take a thousand round
//! trips even if the cluster is empty. A page is therefore one request to each member of its site, for all hashes from the
//! cursor to the end of this shard. Each member reports the rows of its partitions until it reaches the row
//! limit (`shard/src/list.rs`). The page ends where the shortest reply ends, and is complete once every
//! partition in it has replies from R quorum-eligible owners.
//!
//! The replicas almost always agree, so the page of a single bucket begins with a *draft*: one owner lists its rows, with the
//! Merkle root of each partition. The page then ends where the draft does, and a member that has the same root reports only that.
//! The draft never counts toward a quorum by itself. If it fails or is late, all members list their rows.
//!
//! A key on which the owners agree is decided from their replies. Any other key is read with a get, which
//! merges the versions, checks whether they were superseded, and performs read repair. The union of the
//! replicas' keys would be wrong, because it includes keys that a stale replica has not yet seen deleted.
//!
//! Fallbacks never count, because they cannot tell which keys they lack. R is at least a majority.

use gramme_api::{
    BucketProperties, ClientListKeys, CoordinatorScope, Cursor, HashedKey, KeysPage, Response, ScanBound,
};
use gramme_base::{ClusterVersion, debug_panic, planted};
use gramme_cluster::ClusterState;
use gramme_object::Key;
use gramme_quorum::{GetError, GetOptions, Quorum, QuorumNotMet, ReplicaError, ReplicaSet};
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_shard::{ShardContext, request_header, to_replica_error};
use gramme_step::{ClientRequestId, Instant, RequestId, StepContext, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ListKeys, ListKeysReply, ListStep, ListedRow, ReplicaStatus};

use crate::Coordinator;
use crate::get::GetRequester;
use crate::round::Round;
use crate::site::RangeQuorum;
use crate::table::Request;

/// The maximum number of keys in one page of a listing that are read individually, which bounds the page's
/// latency.
const MAX_DIVERGENT_KEYS: usize = 256;
/// The maximum number of concurrent gets for one page of a listing.
const MAX_CONCURRENT_GETS: usize = 16;
/// The time after which a page does without its draft, in microseconds.
const DRAFT_TIMEOUT_US: u64 = 100_000;

/// An in-flight request for one page of a key listing.
#[derive(Debug)]
pub(crate) struct PendingList {
    request_id: ClientRequestId,
    request: ClientListKeys,
    quorum: RangeQuorum,
    /// The end of the page, up to which all successful replies are complete.
    through: ScanBound,
    /// The keys that are known to have a value.
    keys: Vec<Key>,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// The entry's deadline is that of the draft.
    Drafting { source: NodeId, page_deadline: Instant },
    Collecting {
        /// The rows of the draft.
        drafted: Vec<ListedRow>,
        round: Round<ListKeysReply>,
        first: PartitionId,
        /// The owners that form the quorums of the partitions from `first` on, as far as they are known to have one.
        checked: Vec<ReplicaSet>,
    },
    Reading {
        /// The keys on which the replicas disagree, and whose gets have not started.
        divergent: Vec<Key>,
        gets_in_flight: usize,
    },
}

impl Request for PendingList {
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer> = Some(Timer::List);
}

impl PendingList {
    pub(crate) fn is_waiting_for(&self, node: NodeId) -> bool {
        match &self.stage {
            Stage::Drafting { source, .. } => *source == node,
            Stage::Collecting { round, .. } => round.waiting().contains(&node),
            Stage::Reading { .. } => false,
        }
    }

    /// Returns `true` if every partition of the page has a quorum, or an error if one can no longer reach it.
    fn has_quorums(&mut self, local: &ShardContext<'_>) -> Result<bool, QuorumNotMet> {
        let Stage::Collecting { round, first, checked, .. } = &mut self.stage else { return Ok(true) };
        let last = local.cluster.map.layout().partition_of(KeyHash(self.through.hash));
        for prefix in first.prefix + checked.len() as u32..=last.prefix {
            let partition = PartitionId { prefix, ..*first };
            let owners = owner_set(local, partition, self.quorum);
            if !round.has_quorum(&owners, |reply| failure_in(reply, partition))? {
                return Ok(false);
            }
            checked.push(owners);
        }
        Ok(true)
    }

    /// Ends the round: compares the rows of each partition's quorum, and sorts their keys into `keys` and `divergent`.
    fn compare(&mut self, cluster: &ClusterState) {
        let Stage::Collecting { drafted, round, first: start, checked } = &self.stage else {
            return debug_panic!("the round has ended");
        };
        let mut divergent = Vec::new();
        let lists = round.replies().iter().map(|(node, reply)| (Source::Owner(*node), &reply.rows));
        let mut rows: Vec<(HashedKey, Source, &ListedRow)> = Vec::new();
        for (source, listed) in lists.chain([(Source::Draft, drafted)]) {
            rows.extend(listed.iter().map(|row| (cluster.map.hash_key(row.key.clone()), source, row)));
        }
        rows.retain(|(hashed_key, ..)| self.through.covers(hashed_key));
        rows.sort_by(|one, other| one.0.cmp(&other.0));
        'page: for rows in rows.chunk_by(|one, other| one.0.partition == other.0.partition) {
            let partition = rows[0].0.partition;
            // Only a faulty member lists a key from before the page.
            let Some(owners) = checked.get(partition.prefix.wrapping_sub(start.prefix) as usize) else {
                continue;
            };
            let quorum = quorum_sources(round, owners, partition);
            for rows in rows.chunk_by(|one, other| one.0 == other.0) {
                let counted =
                    || rows.iter().filter(|(_, source, _)| quorum.contains(source)).map(|(.., row)| *row);
                let Some(first) = counted().next() else { continue };
                let is_same = first.digest.is_some() && counted().all(|row| row == first);
                // An owner that lacks a value may have missed it, or may have collected its tombstone.
                if !is_same || first.has_value && counted().count() < quorum.len() {
                    divergent.push(first.key.clone());
                } else if first.has_value {
                    self.keys.push(first.key.clone());
                }
                if divergent.len() == MAX_DIVERGENT_KEYS {
                    self.through = ScanBound::at(&rows[0].0);
                    break 'page;
                }
            }
        }
        self.stage = Stage::Reading { divergent, gets_in_flight: 0 };
    }
}

/// The list that has a replica's rows of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Draft,
    Owner(NodeId),
}

/// Returns the distinct lists that have the rows of a quorum of `partition`. Prefers the owners that confirm the draft.
fn quorum_sources(round: &Round<ListKeysReply>, set: &ReplicaSet, partition: PartitionId) -> Vec<Source> {
    let source_of = |owner: NodeId| {
        let reply = round.replies().get(&owner).filter(|reply| failure_in(reply, partition).is_none())?;
        let is_confirmed =
            reply.roots.binary_search_by_key(&partition.prefix, |(other, _)| other.prefix).is_ok();
        Some(if is_confirmed { Source::Draft } else { Source::Owner(owner) })
    };
    let mut sources: Vec<Source> = set.owners.iter().copied().filter_map(source_of).collect();
    sources.sort_by_key(|source| *source != Source::Draft);
    sources.truncate(set.required.into());
    sources.dedup();
    sources
}

/// Returns the owner of `partition` that should write a draft, if one is likely to do so quickly.
fn draft_source(local: &ShardContext<'_>, partition: PartitionId, quorum: RangeQuorum) -> Option<NodeId> {
    let ShardContext { cx, cluster, store } = local;
    let is_suitable = |owner: &NodeId| {
        let link = cluster.link(*owner);
        match link.is_local() {
            true => store.check_eligible(partition).is_ok() && !link.is_slow(),
            false => {
                link.is_responsive()
                    && !link.is_distant()
                    && cluster.peers.is_eligible_for(*owner, partition, cx.now.monotonic)
            }
        }
    };
    owner_set(local, partition, quorum)
        .owners
        .into_iter()
        .filter(is_suitable)
        .min_by_key(|owner| *owner != cx.local_id())
}

/// Returns `true` if the members can list the keys from their directories.
fn lists_names(cluster: &ClusterState, request: &ClientListKeys) -> bool {
    request.bucket.is_some() && cluster.map.layout().cluster_version() >= ClusterVersion::SECOND
}

/// Returns the request for the rows from the start of a page to the hash `last`.
fn rows_request(cluster: &ClusterState, request: &ClientListKeys, last: u64, step: ListStep) -> ListKeys {
    let Cursor { hash, after } = request.after.clone().unwrap_or(Cursor::at(KeyHash(0)));
    ListKeys {
        header: request_header(cluster, cluster.map.layout().partition_of(hash)),
        layout: cluster.map.layout().id(),
        bucket_type: request.bucket_type.clone(),
        bucket: request.bucket.clone(),
        first: hash.0,
        last,
        after,
        limit: request.limit,
        step,
    }
}

fn size_of_rows(rows: &[ListedRow]) -> usize {
    rows.iter().map(|row| size_of::<ListedRow>() + row.key.as_bytes().len()).sum()
}

fn owner_set(local: &ShardContext<'_>, partition: PartitionId, quorum: RangeQuorum) -> ReplicaSet {
    let owners = quorum.owner_set(local, partition);
    if planted!(ListFromOneOwner) { ReplicaSet { required: 1, ..owners } } else { owners }
}

/// Returns the reason why `reply` does not count toward the quorum of `partition`, if any.
fn failure_in(reply: &ListKeysReply, partition: PartitionId) -> Option<ReplicaError> {
    let at = reply.unavailable.binary_search_by_key(&partition.prefix, |(other, _)| other.prefix).ok()?;
    to_replica_error(reply.unavailable[at].1)
}

/// The strongest requirements that some buckets have for a read.
#[derive(Clone, Copy, Debug)]
pub struct BucketReads {
    /// The largest R or PR.
    pub r: Quorum,
    /// `Cluster` if any of the buckets has one coordinator for all sites.
    pub coordinator: CoordinatorScope,
    pub unverified: UnverifiedReplicas,
}

/// The use that a read of many keys makes of this node's replicas while they are unverified after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnverifiedReplicas {
    /// They count, because they are provisional.
    Count,
    /// The read waits for their verification instead of using another site, which may lack this one's writes.
    Await,
    Replace,
}

impl BucketReads {
    /// Returns the requirements at the node `local_id` of one bucket, or of all buckets of a type.
    ///
    /// Returns `None` if the bucket type does not exist.
    pub fn of(
        cluster: &ClusterState,
        local_id: NodeId,
        bucket_type: &str,
        bucket: Option<&[u8]>,
    ) -> Option<Self> {
        let buckets: Vec<BucketProperties> = match bucket {
            Some(bucket) => Vec::from_iter(cluster.buckets.get(bucket_type, bucket)),
            None => cluster.buckets.all_of_type(bucket_type).collect(),
        };
        let mut coordinators = buckets.iter().map(|properties| properties.coordinator);
        let coordinator =
            coordinators.find(|scope| *scope == CoordinatorScope::Cluster).unwrap_or(CoordinatorScope::Site);
        let all = cluster.map.replication_factor();
        let local =
            if coordinator == CoordinatorScope::Cluster { all } else { cluster.map.local_replicas(local_id) };
        let count = |quorum: Quorum| {
            let replicas = if quorum == Quorum::Majority { local } else { all };
            quorum.resolve(replicas, Quorum::Majority).unwrap_or(all)
        };
        let quorums = buckets.iter().flat_map(|properties| [properties.r, properties.pr]);
        // Unlike a count, a majority adapts to the old owners of a partition while N changes. At a site, it can be lower.
        let largest = quorums.max_by_key(|quorum| (count(*quorum), *quorum != Quorum::Majority))?;
        let is_majority = largest == Quorum::Majority
            || !cluster.map.layout().has_sites() && count(largest) == count(Quorum::Majority);
        Some(Self {
            r: if is_majority { Quorum::Majority } else { Quorum::Count(count(largest)) },
            coordinator,
            unverified: match cluster.lists_provisionally(bucket_type, bucket) {
                true => UnverifiedReplicas::Count,
                false => UnverifiedReplicas::Await,
            },
        })
    }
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
        self.start_page(local, request_id, request, deadline);
    }

    /// Requests the draft of a page if it can have one, and otherwise the rows of all members.
    fn start_page(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        request: ClientListKeys,
        deadline: Instant,
    ) {
        let cluster = local.cluster;
        let local_id = local.cx.local_id();
        let Some(reads) = BucketReads::of(cluster, local_id, &request.bucket_type, request.bucket.as_deref())
        else {
            return local
                .cx
                .reply(request_id, Response::ListKeys(Err(GetError::UnknownType(request.bucket_type))));
        };
        let replicas = match reads.coordinator {
            CoordinatorScope::Cluster => cluster.map.replication_factor(),
            _ => cluster.map.local_replicas(local_id),
        };
        let is_minority = matches!(reads.r, Quorum::Count(count) if count <= replicas / 2);
        let quorum = RangeQuorum::new(
            local,
            if is_minority { BucketReads { r: Quorum::Majority, ..reads } } else { reads },
        );
        if quorum.may_change() {
            self.site_timer.set(local.cx);
        }
        // The page ends with this shard, because its gets must run on the shard of their keys.
        let last = local.cx.shard_range.range().1;
        let message = rows_request(cluster, &request, last, ListStep::Draft);
        let source = lists_names(cluster, &request)
            .then(|| draft_source(local, message.header.partition, quorum))
            .flatten();
        let cx = &mut *local.cx;
        let stage = Stage::Drafting { source: source.unwrap_or(cx.local_id()), page_deadline: deadline };
        let list = PendingList {
            request_id,
            request,
            quorum,
            through: ScanBound::end_of(last),
            keys: Vec::new(),
            stage,
        };
        let draft_deadline = cx.now.monotonic + DRAFT_TIMEOUT_US.min(deadline.since(cx.now.monotonic) / 4);
        let id = self.lists.insert(cx, draft_deadline, self.memory.acquire(0), list).id();
        match source {
            Some(source) => cx.send(source, id, DRAFT_TIMEOUT_US, PeerMessage::ListKeys(message)),
            None => self.request_rows(local, id, None),
        }
    }

    /// Requests the rows for a page from all members, under a new request ID.
    fn request_rows(&mut self, local: &mut ShardContext<'_>, id: RequestId, draft: Option<ListKeysReply>) {
        let ShardContext { cx, cluster, .. } = local;
        let Some(list) = self.lists.renumber(cx, id) else { return debug_panic!("the listing has ended") };
        let Stage::Drafting { page_deadline, .. } = list.stage else {
            return debug_panic!("the draft has ended");
        };
        list.set_deadline(cx, page_deadline);
        let (drafted, roots) = draft.map(|draft| (draft.rows, draft.roots)).unwrap_or_default();
        let step =
            if lists_names(cluster, &list.request) { ListStep::Confirm(roots) } else { ListStep::Objects };
        let message = rows_request(cluster, &list.request, list.through.hash, step);
        let members = list.quorum.members(cluster);
        let first = message.header.partition;
        list.stage = Stage::Collecting { drafted, round: Round::new(&members), first, checked: Vec::new() };
        for member in members {
            cx.send(member, list.id(), list.remaining_us(cx), PeerMessage::ListKeys(message.clone()));
        }
    }

    /// Restarts the listings that are waiting for replies, because the replies so far may no longer count.
    pub(crate) fn restart_lists(&mut self, local: &mut ShardContext<'_>) {
        for id in self.lists.ids_where(|list| !matches!(list.stage, Stage::Reading { .. })) {
            self.restart_list(local, id);
        }
    }

    fn restart_list(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(list) = self.lists.remove(local.cx, id) else { return };
        let deadline = match list.stage {
            Stage::Drafting { page_deadline, .. } => page_deadline,
            Stage::Collecting { .. } | Stage::Reading { .. } => list.deadline(),
        };
        self.start_page(local, list.request_id, list.state.request, deadline);
    }

    /// Restarts the listings whose site has changed, and lets the others do without the owners that have been excused.
    pub(crate) fn check_sites_of_lists(&mut self, local: &mut ShardContext<'_>) {
        for id in self
            .lists
            .ids_where(|list| list.quorum.may_change() && !matches!(list.stage, Stage::Reading { .. }))
        {
            self.site_timer.set(local.cx);
            let Some(list) =
                self.lists.get_mut(id).filter(|list| matches!(list.stage, Stage::Collecting { .. }))
            else {
                continue;
            };
            let is_stalled = list.has_quorums(local).is_err();
            match list.quorum.must_restart(local, is_stalled) {
                true => self.restart_list(local, id),
                false => self.try_end_list_round(local, id),
            }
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
        let Some(list) = self.lists.get_mut(id).filter(|list| list.is_waiting_for(from)) else { return };
        if reply.header.status == ReplicaStatus::StaleEpoch
            && reply.header.epoch > local.cluster.map.layout().id()
        {
            // The listing restarts once this node has the newer layout.
            return local.cluster.layouts.schedule_request(local.cx, from);
        }
        if let Some(failure) = to_replica_error(reply.header.status) {
            return self.on_list_outcome(local, id, from, Err(failure));
        }
        if !list.memory.try_grow(size_of_rows(&reply.rows), local.cx.limits.in_flight_bytes) {
            return self.on_list_outcome(local, id, from, Err(ReplicaError::Overloaded));
        }
        list.through =
            ScanBound { hash: reply.through, key: reply.last_key.clone() }.min(list.through.clone());
        self.on_list_outcome(local, id, from, Ok(reply));
    }

    /// Records a member's reply or failure, and ends the round if that decides it.
    pub(crate) fn on_list_outcome(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        outcome: Result<ListKeysReply, ReplicaError>,
    ) {
        let Some(list) = self.lists.get_mut(id) else { return debug_panic!("the listing has ended") };
        let round = match &mut list.stage {
            Stage::Drafting { source, .. } if *source == node => {
                return self.request_rows(local, id, outcome.ok());
            }
            Stage::Collecting { round, .. } => round,
            Stage::Drafting { .. } | Stage::Reading { .. } => return,
        };
        if round.record(node, outcome) {
            self.try_end_list_round(local, id);
        }
    }

    fn try_end_list_round(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(list) = self.lists.get_mut(id) else { return debug_panic!("the listing has ended") };
        match list.has_quorums(local) {
            Ok(false) => {}
            Err(not_met) if list.quorum.may_stall(&not_met) => {}
            Ok(true) => {
                list.compare(local.cluster);
                self.read_divergent(local, id);
            }
            Err(not_met) => self.complete_list(local.cx, id, Some(GetError::Unavailable(not_met))),
        }
    }

    /// Starts gets for the keys of a page on which the replicas disagree, or responds if none remain.
    fn read_divergent(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        while let Some(list) = self.lists.get_mut(id)
            && let Stage::Reading { divergent, gets_in_flight } = &mut list.stage
            && *gets_in_flight < MAX_CONCURRENT_GETS
        {
            let Some(key) = divergent.pop() else {
                if *gets_in_flight == 0 {
                    self.complete_list(local.cx, id, None);
                }
                return;
            };
            *gets_in_flight += 1;
            let timeout_ms = list.remaining_ms(local.cx);
            let options =
                GetOptions { r: list.quorum.r, sloppy: Some(false), timeout_ms, ..GetOptions::default() };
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
        let Stage::Reading { gets_in_flight, .. } = &mut list.stage else {
            return debug_panic!("a listing reads keys only once it has its quorums");
        };
        match result {
            Ok(key) => {
                *gets_in_flight -= 1;
                list.keys.extend(key);
                self.read_divergent(local, id);
            }
            Err(error) => self.complete_list(local.cx, id, Some(error)),
        }
    }

    /// Continues a page without its late draft, or fails a page whose deadline has expired.
    pub fn on_list_deadline(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(list) = self.lists.get_mut(id) else { return };
        let round = match &mut list.stage {
            Stage::Drafting { .. } => return self.request_rows(local, id, None),
            Stage::Collecting { round, .. } => round,
            // The page fails with its gets, whose deadlines are no later.
            Stage::Reading { .. } => return,
        };
        round.time_out();
        let not_met = list.has_quorums(local).err().unwrap_or_default();
        self.complete_list(local.cx, id, Some(GetError::Unavailable(not_met)));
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
