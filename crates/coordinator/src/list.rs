//! Lists the keys of a bucket or bucket type, one partition and one page of rows at a time.
//!
//! One owner is queried per partition: this node if possible, or else a live owner. A listing is therefore
//! weakly consistent: it reflects a single replica, and concurrent writes may or may not appear. It is also
//! expensive, because every row is read. It needs memory for only one page on each side.
//!
//! Each page is requested under a new request ID, which becomes the listing's ID. With one ID for all pages,
//! a late or duplicate reply would be mistaken for the next page, and keys would appear twice.

use bytes::Bytes;
use gramme_api::{ClientListKeys, Cursor, HashedKey, KeysPage, Response};
use gramme_cluster::ClusterState;
use gramme_gossip::MemberState;
use gramme_object::Key;
use gramme_quorum::{GetError, QuorumNotMet, ReplicaError};
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_shard::{ShardContext, request_header, to_replica_error};
use gramme_step::{ClientRequestId, Instant, PAGE_ROWS, RequestId, StepContext, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ListKeys, ListKeysReply, ReplicaStatus};

use crate::Coordinator;

/// The number of scanned rows after which a key listing returns a page, however few keys matched.
const MAX_ROWS_PER_RESPONSE: usize = 8 * PAGE_ROWS;

/// An in-flight request for one page of a key listing.
#[derive(Debug)]
pub(crate) struct PendingList {
    request_id: ClientRequestId,
    bucket_type: String,
    bucket: Option<Bytes>,
    /// The position from which the key listing continues.
    cursor: Cursor,
    /// The owners of the current partition that the key listing has not tried, in reverse order.
    candidates: Vec<NodeId>,
    pub(crate) sent_to: Option<NodeId>,
    failed: Vec<(NodeId, ReplicaError)>,
    keys: Vec<Key>,
    rows: usize,
    deadline: Instant,
}

impl PendingList {
    fn partition(&self, cluster: &ClusterState) -> PartitionId {
        cluster.map.layout().partition_of(self.cursor.hash)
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
        let ShardContext { cx, cluster, .. } = local;
        let ClientListKeys { bucket_type, bucket, after, timeout_ms } = request;
        if cluster.buckets.get(&bucket_type, b"").is_none() {
            return cx.reply(request_id, Response::ListKeys(Err(GetError::UnknownType(bucket_type))));
        }
        if self.is_overloaded(cx) {
            cx.stats.requests_overloaded += 1;
            return cx.reply(request_id, Response::ListKeys(Err(GetError::Overloaded)));
        }
        let cursor = after.unwrap_or(Cursor::at(KeyHash(0)));
        let (id, deadline) = (cx.next_request_id(), cx.deadline_after(timeout_ms));
        let (candidates, failed, keys) = (Vec::new(), Vec::new(), Vec::new());
        let list = PendingList {
            request_id,
            bucket_type,
            bucket,
            cursor,
            candidates,
            sent_to: None,
            failed,
            keys,
            rows: 0,
            deadline,
        };
        self.lists.insert(id, list);
        cx.timers.set(deadline, Timer::List(id));
        self.list_partition(local, id);
    }

    /// Starts listing the keys of the current partition at its most suitable owner, preferring this node and
    /// then live owners.
    fn list_partition(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(list) = self.lists.get_mut(&id) else { return };
        let partition = list.partition(local.cluster);
        let local_id = local.cx.local_id();
        let mut owners: Vec<NodeId> = local.cluster.map.read_owners(partition).collect();
        let is_eligible = local.store.check_eligible(partition).is_ok();
        owners.sort_by_key(|&owner| match local.cluster.peers.state(owner) {
            _ if owner == local_id && is_eligible => 4,
            MemberState::Alive if owner != local_id => 3,
            _ if owner == local_id => 2,
            MemberState::Suspect => 1,
            MemberState::Alive | MemberState::Down => 0,
        });
        list.candidates = owners;
        list.failed.clear();
        self.list_next(local, id);
    }

    /// Redirects key listings to the new owners of the partitions in `changed`.
    pub(crate) fn on_list_layout(&mut self, local: &mut ShardContext<'_>, changed: &[PartitionId]) {
        let is_changed = |list: &PendingList| changed.binary_search(&list.partition(local.cluster)).is_ok();
        let lists = self.lists.iter().filter(|(_, list)| is_changed(list));
        for id in lists.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.list_partition(local, id);
        }
    }

    /// Requests a page of keys from the next candidate owner.
    fn list_next(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(list) = self.lists.get_mut(&id) else { return };
        let Some(owner) = list.candidates.pop() else {
            let not_met = QuorumNotMet { required: 1, responded: Vec::new(), failed: list.failed.clone() };
            return self.complete_list(local.cx, id, Err(GetError::Unavailable(not_met)));
        };
        list.sent_to = Some(owner);
        self.list_page(local, id);
    }

    fn list_page(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(list) = self.lists.remove(&id) else { return };
        let ShardContext { cx, cluster, .. } = local;
        let (id, before) = (cx.next_request_id(), id);
        cx.timers.cancel(list.deadline, Timer::List(before));
        cx.timers.set(list.deadline, Timer::List(id));
        let list = &*self.lists.entry(id).or_insert(list);
        let (partition, first, after) =
            (list.partition(cluster), list.cursor.hash.0, list.cursor.after.clone());
        let Some(owner) = list.sent_to else { return };
        let header = request_header(cluster, partition);
        let (bucket_type, bucket) = (list.bucket_type.clone(), list.bucket.clone());
        let ttl = list.deadline.since(cx.now.monotonic);
        cx.send(
            owner,
            id,
            ttl,
            PeerMessage::ListKeys(ListKeys { header, bucket_type, bucket, first, after }),
        );
    }

    /// Handles an owner's page of keys for a listing.
    pub fn on_list_keys_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: ListKeysReply,
    ) {
        let Some(list) = self.lists.get_mut(&id).filter(|list| list.sent_to == Some(from)) else { return };
        let has_newer_layout = local.observe_epoch(from, list.partition(local.cluster), &reply.header);
        if has_newer_layout && reply.header.status == ReplicaStatus::StaleEpoch {
            // The page is requested again once this node has the newer layout.
            return;
        }
        if let Some(failure) = to_replica_error(reply.header.status) {
            return self.on_list_failure(local, id, from, failure);
        }
        list.keys.extend(reply.keys);
        list.rows += PAGE_ROWS;
        let next = reply.next.map(|key| local.cluster.map.hash_key(key));
        self.on_page(local, id, next);
    }

    /// Advances a key listing after a page of keys has arrived from an owner. `next` is the key to resume
    /// after, or `None` at the end of the partition.
    fn on_page(&mut self, local: &mut ShardContext<'_>, id: RequestId, next: Option<HashedKey>) {
        let Some(list) = self.lists.get_mut(&id) else { return };
        let has_more = next.is_some();
        let next_partition =
            || Some(Cursor::at(KeyHash(list.partition(local.cluster).range().1.checked_add(1)?)));
        let Some(next) =
            next.map(|HashedKey { hash, key, .. }| Cursor { hash, after: Some(key) }).or_else(next_partition)
        else {
            let keys = std::mem::take(&mut list.keys);
            return self.complete_list(local.cx, id, Ok(KeysPage { keys, next: None }));
        };
        list.cursor = next;
        // The next page may belong to another shard.
        if !local.cx.contains(list.partition(local.cluster))
            || list.rows >= MAX_ROWS_PER_RESPONSE
            || list.keys.len() >= PAGE_ROWS
        {
            let (keys, next) = (std::mem::take(&mut list.keys), Some(list.cursor.clone()));
            return self.complete_list(local.cx, id, Ok(KeysPage { keys, next }));
        }
        match has_more {
            true => self.list_page(local, id),
            false => self.list_partition(local, id),
        }
    }

    pub(crate) fn on_list_failure(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        failure: ReplicaError,
    ) {
        if let Some(list) = self.lists.get_mut(&id).filter(|list| list.sent_to == Some(node)) {
            list.failed.push((node, failure));
            // Another owner may have different rows, but in the same order, so it continues from the same
            // key.
            self.list_next(local, id);
        }
    }

    /// Fails a key listing whose deadline has expired.
    pub fn on_list_deadline(&mut self, cx: &mut StepContext, id: RequestId) {
        if let Some(list) = self.lists.get(&id) {
            let failed = list.sent_to.map(|node| (node, ReplicaError::Timeout)).into_iter().collect();
            let not_met = QuorumNotMet { required: 1, responded: Vec::new(), failed };
            self.complete_list(cx, id, Err(GetError::Unavailable(not_met)));
        }
    }

    fn complete_list(&mut self, cx: &mut StepContext, id: RequestId, result: Result<KeysPage, GetError>) {
        if let Some(list) = self.lists.remove(&id) {
            cx.timers.cancel(list.deadline, Timer::List(id));
            cx.reply(list.request_id, Response::ListKeys(result));
        }
    }
}
