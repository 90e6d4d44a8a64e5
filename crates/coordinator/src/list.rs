//! Listing the keys of a bucket, or of a type: partition by partition, a page of rows at a time.
//!
//! For each partition one owner is asked: this node, or one that is alive. So a listing is weak: it shows what one replica
//! has, and concurrent writes may or may not appear. It is also costly, because every row is read. It needs no more memory
//! than one page at either end.
//!
//! Each page is requested under a new number, which becomes the listing's number. Under one number for all pages, a late or
//! repeated reply would pass for the next page, and keys would show twice.

use gramme_api::{ClientKeys, Cursor, KeysPage, Place, Response};
use gramme_cluster::Node;
use gramme_gossip::Opinion;
use gramme_quorum::{Failure, GetError, Shortfall};
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_shard::{Local, failure, request_header};
use gramme_step::{Cx, PAGE_ROWS, RequestId, Ticket, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Keys, KeysReply, Status};

use crate::pending::{Coordinator, List};

/// Rows after which a page of keys is returned, however few of them match.
const ANSWER_ROWS: usize = 8 * PAGE_ROWS;

impl List {
    fn partition(&self, node: &Node) -> PartitionId {
        node.map.layout().partition_of(self.cursor.hash)
    }
}

impl Coordinator {
    pub fn start_list(&mut self, local: &mut Local<'_>, ticket: Ticket, asked: ClientKeys) {
        let Local { cx, node, .. } = local;
        let ClientKeys { bucket_type, bucket, after, timeout } = asked;
        if node.buckets.get(&bucket_type, b"").is_none() {
            return cx.reply(ticket, Response::Keys(Err(GetError::UnknownType(bucket_type))));
        }
        if self.is_overloaded(cx) {
            cx.stats.requests_busy += 1;
            return cx.reply(ticket, Response::Keys(Err(GetError::Busy)));
        }
        let cursor = after.unwrap_or(Cursor::at(KeyHash(0)));
        let (id, deadline) = (cx.next_request(), cx.after(timeout));
        let (candidates, failed, keys) = (Vec::new(), Vec::new(), Vec::new());
        let list = List {
            ticket,
            bucket_type,
            bucket,
            cursor,
            candidates,
            asked: None,
            failed,
            keys,
            rows: 0,
            deadline,
        };
        self.lists.insert(id, list);
        cx.timers.set(deadline, Timer::List(id));
        self.list_partition(local, id);
    }

    /// Begins with the present partition: sorts its owners, the best one last.
    fn list_partition(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(list) = self.lists.get_mut(&id) else { return };
        let partition = list.partition(local.node);
        let me = local.cx.me();
        let mut owners: Vec<NodeId> = local.node.map.owners(partition).collect();
        let counts = local.shard.counts(partition).is_ok();
        owners.sort_by_key(|&owner| match local.node.peers.state(owner) {
            _ if owner == me && counts => 4,
            Opinion::Alive if owner != me => 3,
            _ if owner == me => 2,
            Opinion::Suspect => 1,
            Opinion::Alive | Opinion::Down => 0,
        });
        list.candidates = owners;
        list.failed.clear();
        self.list_next(local, id);
    }

    /// Adapts listings to a new layout. In partitions with new owners, these are asked.
    pub(crate) fn on_list_layout(&mut self, local: &mut Local<'_>, changed: &[PartitionId]) {
        let is_changed = |list: &List| changed.binary_search(&list.partition(local.node)).is_ok();
        let lists = self.lists.iter().filter(|(_, list)| is_changed(list));
        for id in lists.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.list_partition(local, id);
        }
    }

    /// Asks the next owner for a page.
    fn list_next(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(list) = self.lists.get_mut(&id) else { return };
        let Some(owner) = list.candidates.pop() else {
            let shortfall = Shortfall { needed: 1, answered: Vec::new(), failed: list.failed.clone() };
            return self.conclude_list(local.cx, id, Err(GetError::Unavailable(shortfall)));
        };
        list.asked = Some(owner);
        self.list_page(local, id);
    }

    fn list_page(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(list) = self.lists.remove(&id) else { return };
        let Local { cx, node, .. } = local;
        let (id, before) = (cx.next_request(), id);
        cx.timers.cancel(list.deadline, Timer::List(before));
        cx.timers.set(list.deadline, Timer::List(id));
        let list = &*self.lists.entry(id).or_insert(list);
        let (partition, first, after) = (list.partition(node), list.cursor.hash.0, list.cursor.after.clone());
        let Some(owner) = list.asked else { return };
        let header = request_header(node, partition);
        let (bucket_type, bucket) = (list.bucket_type.clone(), list.bucket.clone());
        let ttl = list.deadline.since(cx.now.monotonic);
        cx.send(owner, id, ttl, PeerMessage::Keys(Keys { header, bucket_type, bucket, first, after }));
    }

    pub fn on_keys_reply(&mut self, local: &mut Local<'_>, from: NodeId, id: RequestId, reply: KeysReply) {
        let Some(list) = self.lists.get_mut(&id).filter(|list| list.asked == Some(from)) else { return };
        let is_behind = local.hear_epoch(from, list.partition(local.node), &reply.header);
        if is_behind && reply.header.status == Status::Stale {
            // This page is requested again once this node has that layout.
            return;
        }
        if let Some(failure) = failure(reply.header.status) {
            return self.on_list_failure(local, id, from, failure);
        }
        list.keys.extend(reply.keys);
        list.rows += PAGE_ROWS;
        let next = reply.next.map(|key| local.node.map.place(key));
        self.on_page(local, id, next);
    }

    /// A page has arrived. `next` is where the partition continues, if it does.
    fn on_page(&mut self, local: &mut Local<'_>, id: RequestId, next: Option<Place>) {
        let Some(list) = self.lists.get_mut(&id) else { return };
        let has_more = next.is_some();
        let next_partition =
            || Some(Cursor::at(KeyHash(list.partition(local.node).range().1.checked_add(1)?)));
        let Some(next) =
            next.map(|Place { hash, key, .. }| Cursor { hash, after: Some(key) }).or_else(next_partition)
        else {
            let keys = std::mem::take(&mut list.keys);
            return self.conclude_list(local.cx, id, Ok(KeysPage { keys, next: None }));
        };
        list.cursor = next;
        // The next page may be for another lane.
        if !local.cx.has(list.partition(local.node))
            || list.rows >= ANSWER_ROWS
            || list.keys.len() >= PAGE_ROWS
        {
            let (keys, next) = (std::mem::take(&mut list.keys), Some(list.cursor.clone()));
            return self.conclude_list(local.cx, id, Ok(KeysPage { keys, next }));
        }
        match has_more {
            true => self.list_page(local, id),
            false => self.list_partition(local, id),
        }
    }

    pub(crate) fn on_list_failure(
        &mut self,
        local: &mut Local<'_>,
        id: RequestId,
        node: NodeId,
        failure: Failure,
    ) {
        if let Some(list) = self.lists.get_mut(&id).filter(|list| list.asked == Some(node)) {
            list.failed.push((node, failure));
            // Another owner has other rows, but in the same order, so it continues from the same key.
            self.list_next(local, id);
        }
    }

    pub fn on_list_deadline(&mut self, cx: &mut Cx, id: RequestId) {
        if let Some(list) = self.lists.get(&id) {
            let failed = list.asked.map(|node| (node, Failure::Silent)).into_iter().collect();
            let shortfall = Shortfall { needed: 1, answered: Vec::new(), failed };
            self.conclude_list(cx, id, Err(GetError::Unavailable(shortfall)));
        }
    }

    fn conclude_list(&mut self, cx: &mut Cx, id: RequestId, result: Result<KeysPage, GetError>) {
        if let Some(list) = self.lists.remove(&id) {
            cx.timers.cancel(list.deadline, Timer::List(id));
            cx.reply(list.ticket, Response::Keys(result));
        }
    }
}
