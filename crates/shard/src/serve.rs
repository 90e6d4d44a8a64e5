//! Serves the requests that this node receives as a replica, including those from its own coordinator.

use std::collections::BTreeMap;

use gramme_api::{HashedKey, Namespace, ScanBound, digest_of};
use gramme_base::{ClusterVersion, planted};
use gramme_object::{DecodeError, IncomingObject, Key, MessageObject, OutgoingObject, ReplyObject, limits};
use gramme_ring::change::LayoutId;
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_step::{
    CompareScan, Cost, DurabilityLevel, Input, LoadFailed, ObjectSnapshot, RangeReadScan, ReadWaiter,
    ReceivedWrite, Rejection, ReplyTo, RequestId, ScanPage, ScanRange, ScanWaiter, SpaceUse, WriteOptions,
    WriteWaiter, shard_for,
};
use gramme_vclock::Actor;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CompareRange, CompareRangeReply, ComparedKey, DiskPressure, DrainReply, Durability, Hint, HintReply,
    KeyRange, Priority, RangeDigest, RangeRows, Read, ReadDigests, ReadDigestsReply, ReadReply,
    ReadReplyExtras, Repair, ReplicaStatus, ReplyHeader, RequestHeader, RetireActors, RetireActorsReply,
    Write, WriteReply,
};

use crate::Ineligible;
use crate::shard_context::{
    ShardContext, known_actor_epochs, repair_durability, reply_header, request_header, status_if_eligible,
    to_replica_error,
};
use crate::space_filter::SpaceFilter;
use crate::store::to_range_digest;

/// The maximum number of partitions whose Merkle leaves are exchanged in one request.
pub const MAX_PARTITIONS_PER_REQUEST: usize = 16;
/// The maximum total size of the objects in one reply, in bytes. A single object may exceed it.
pub const MAX_REPLY_BYTES: usize = 1 << 20;
/// The most rows that one comparison reads. The requester merges them in one step, which delays its clients.
const MAX_COMPARED_ROWS: usize = 256;
/// The maximum number of a partition's actors that one request between replicas may retire.
pub const MAX_ACTORS_PER_ROUND: usize = 256;

impl ShardContext<'_> {
    /// Handles a coordinator's read of a key or key range. A fallback reads from its hints.
    ///
    /// An ordered read is rejected if its key `is_busy`.
    pub fn on_read(
        &mut self,
        from: NodeId,
        id: RequestId,
        read: Read,
        is_busy: impl Fn(&Self, &HashedKey) -> bool,
    ) {
        let Read { header, key, omit_above_bytes, extras } = read;
        let reply_to = ReplyTo { node: from, id };
        let hashed_key = self.cluster.map.hash_key(key);
        let is_ordered = extras.as_ref().is_some_and(|extras| extras.is_ordered);
        let admitted = self.admit(&header, &hashed_key).and_then(|()| {
            if self.store.is_overloaded(self.cx) {
                Err(ReplicaStatus::Overloaded)
            } else if is_ordered && is_busy(self, &hashed_key) {
                Err(ReplicaStatus::Busy)
            } else {
                Ok(())
            }
        });
        match (admitted, extras.as_ref().and_then(|extras| extras.key_range.clone())) {
            (Ok(()), Some(key_range)) => self.on_range_read(reply_to, header, hashed_key, key_range),
            (Ok(()), None) => {
                self.cx.stats.replica_reads += u64::from(from != self.cx.local_id());
                let Self { cx, store, .. } = self;
                let reader = ReadWaiter { reply_to, omit_above_bytes, extras };
                match store.owns(hashed_key.partition) {
                    true => store.read(cx, &hashed_key, reader),
                    false => store.read_hints(cx, &hashed_key, reader),
                }
            }
            (Err(status), _) => self.fail_read(reply_to, &hashed_key, status),
        }
    }

    /// Reports the Merkle leaf digests that a coordinator requests from this shard, and passes the rest of the request
    /// on to the next shard. An ordered key that `is_busy` gets no digest, and neither does a staged key that must be durable.
    pub fn on_read_digests(
        &mut self,
        from: NodeId,
        id: RequestId,
        request: ReadDigests,
        is_busy: impl Fn(&Self, &HashedKey) -> bool,
    ) {
        let ReadDigests { layout, offset, mut hashes, ordered_keys, durable_keys } = request;
        let (first, last) = self.cx.shard_range.range();
        let is_same_layout = layout == self.cluster.map.layout().id();
        let mut ordered_keys = ordered_keys.into_iter();
        let mut durable_keys = durable_keys.into_iter();
        let digest = |hash: &u64| {
            let hash = KeyHash(*hash);
            let partition = self.cluster.map.layout().partition_of(hash);
            let hashed = |key| HashedKey { namespace: Namespace::Data, partition, hash, key };
            let (ordered, durable) = (ordered_keys.next().flatten(), durable_keys.next().flatten());
            let is_usable = is_same_layout
                && !ordered.is_some_and(|key| is_busy(self, &hashed(key)))
                && !durable.is_some_and(|key| self.store.is_staged(self.cx, &hashed(key)));
            self.store.eligible_leaf_digest(hash).filter(|_| is_usable)
        };
        let digests: Vec<_> =
            hashes.iter().take_while(|hash| (first..=last).contains(hash)).map(digest).collect();
        if digests.len() < hashes.len() {
            let offset = offset.saturating_add(digests.len() as u32);
            let hashes = hashes.split_off(digests.len());
            let (ordered_keys, durable_keys) = (ordered_keys.collect(), durable_keys.collect());
            let message =
                PeerMessage::ReadDigests(ReadDigests { layout, offset, hashes, ordered_keys, durable_keys });
            let shard = shard_for(self.cx.shard_range.depth, id, &message);
            self.cx.forward_to_shard(shard, Input::Message { from, id, message });
        }
        let reply = PeerMessage::ReadDigestsReply(ReadDigestsReply { offset, digests });
        self.cx.respond(ReplyTo { node: from, id }, reply);
    }

    /// Handles a coordinator's write. A fallback stores it as a hint.
    pub fn on_write(&mut self, from: NodeId, id: RequestId, write: Write) {
        let hashed_key = self.cluster.map.hash_key(write.key.clone());
        let reply_to = ReplyTo { node: from, id };
        let partition = hashed_key.partition;
        let writer =
            WriteWaiter::Peer { reply_to, partition, position: write.position, dot: Some(write.dot) };
        let hashed_key = match self.admit_write(&hashed_key, &write) {
            Ok(hashed_key) => hashed_key,
            Err(status) => return self.respond_write(writer, status, Rejection::None),
        };
        self.cx.stats.replica_writes +=
            u64::from(hashed_key.namespace == Namespace::Data && from != self.cx.local_id());
        let level = match write.durability {
            Durability::Synced => DurabilityLevel::Synced,
            Durability::Buffered => DurabilityLevel::Written,
        };
        let received = ReceivedWrite {
            object: write.object,
            dot: write.dot,
            received_at_ms: self.cluster.clock.now_ms(self.cx.now),
        };
        let write_options = WriteOptions { writer, level, priority: Priority::Foreground };
        self.store.write(self.cx, &hashed_key, received, write.edited, write_options);
    }

    /// Handles a hint delivered by another node.
    ///
    /// The sender deletes the hint when it gets the reply, so this node replies only after the hint is
    /// synced.
    pub fn on_hint(&mut self, from: NodeId, id: RequestId, hint: Hint) {
        let Hint { header, key, object: stored } = hint;
        let hashed_key = self.cluster.map.hash_key(key);
        let writer =
            WriteWaiter::Hint { reply_to: ReplyTo { node: from, id }, partition: hashed_key.partition };
        match self.admit_state(&header, &hashed_key, stored) {
            Ok(incoming) => {
                self.cx.stats.hints_received += 1;
                let write_options =
                    WriteOptions { writer, level: DurabilityLevel::Synced, priority: Priority::Background };
                self.store.merge(self.cx, &hashed_key, incoming, write_options);
            }
            Err(status) => self.respond_write(writer, status, Rejection::None),
        }
    }

    /// Checks that this node can accept a repair or hint, and decodes its object.
    fn admit_state(
        &mut self,
        header: &RequestHeader,
        hashed_key: &HashedKey,
        stored: MessageObject,
    ) -> Result<IncomingObject, ReplicaStatus> {
        self.admit(header, hashed_key)?;
        if !self.store.owns(hashed_key.partition) {
            return Err(ReplicaStatus::NotOwner);
        }
        let incoming = decode_incoming(&hashed_key.key, stored)?;
        self.admit_bytes(Priority::Background)?;
        Ok(incoming)
    }

    /// Handles a read repair or an anti-entropy repair.
    pub fn on_repair(&mut self, from: NodeId, id: RequestId, repair: Repair) {
        let Repair { header, key, position, object: stored } = repair;
        let hashed_key = self.cluster.map.hash_key(key);
        let reply_to = ReplyTo { node: from, id };
        let partition = hashed_key.partition;
        let writer = WriteWaiter::Peer { reply_to, partition, position, dot: None };
        match self.admit_state(&header, &hashed_key, stored) {
            Ok(incoming) => {
                let level = repair_durability(self.cluster, &hashed_key.key);
                let write_options = WriteOptions { writer, level, priority: Priority::Background };
                self.store.merge(self.cx, &hashed_key, incoming, write_options);
            }
            Err(status) => self.respond_write(writer, status, Rejection::None),
        }
    }

    /// Merges a row that a peer sent in `epoch`, like a repair that needs no reply.
    pub fn merge_late_row(
        &mut self,
        epoch: LayoutId,
        key: Key,
        stored: MessageObject,
    ) -> Result<(), ReplicaStatus> {
        let hashed_key = self.cluster.map.hash_key(key);
        let header = request_header(self.cluster, hashed_key.partition);
        if epoch != header.epoch {
            return Err(ReplicaStatus::StaleEpoch);
        }
        let incoming = self.admit_state(&header, &hashed_key, stored)?;
        let level = repair_durability(self.cluster, &hashed_key.key);
        let write_options = WriteOptions { writer: WriteWaiter::None, level, priority: Priority::Background };
        self.store.merge(self.cx, &hashed_key, incoming, write_options);
        Ok(())
    }

    /// Checks that a peer's request for a key names the key's partition, is not based on an outdated layout,
    /// and can be served now.
    pub(crate) fn admit(&self, header: &RequestHeader, hashed_key: &HashedKey) -> Result<(), ReplicaStatus> {
        self.admit_partition(header)?;
        if header.partition == hashed_key.partition { Ok(()) } else { Err(ReplicaStatus::NotOwner) }
    }

    /// Rejects a peer's request if it is based on an outdated layout for its partition, or this node is still
    /// deleting its old replica.
    ///
    /// Requests from a newer epoch do not reach this check, because they are deferred until the layout
    /// arrives.
    pub fn admit_partition(&self, header: &RequestHeader) -> Result<(), ReplicaStatus> {
        let partition = header.partition;
        if header.epoch < self.cluster.map.epoch(partition) {
            // A coordinator with an old layout must not act on data that this replica no longer maintains.
            // This also applies to fallbacks.
            return Err(ReplicaStatus::StaleEpoch);
        }
        if !self.store.owns(partition)
            && self.cluster.map.layout().is_any_owner(partition, self.cx.local_id())
        {
            // This node's old replica of the partition is still being dropped.
            return Err(ReplicaStatus::Overloaded);
        }
        Ok(())
    }

    /// Checks that the disk is not full and that there is capacity for another write. The merge checks whether
    /// there is enough disk space for the write's effect.
    fn admit_bytes(&mut self, priority: Priority) -> Result<(), ReplicaStatus> {
        if !self.cx.has_disk_space_for(SpaceUse::Frees) {
            return Err(ReplicaStatus::DiskFull);
        }
        if self.store.is_full(self.cx, priority) || self.store.is_overloaded(self.cx) {
            self.cx.stats.replica_requests_overloaded += 1;
            return Err(ReplicaStatus::Overloaded);
        }
        Ok(())
    }

    /// Checks that this node can accept a coordinator's write, and returns its storage key.
    fn admit_write(&mut self, hashed_key: &HashedKey, write: &Write) -> Result<HashedKey, ReplicaStatus> {
        self.admit(&write.header, hashed_key)?;
        if hashed_key.key.is_strict() {
            return Err(ReplicaStatus::Rejected);
        }
        let hashed_key = match self.store.owns(hashed_key.partition) {
            true => hashed_key.clone(),
            false => self.cluster.map.hint_key(hashed_key, write.position).ok_or(ReplicaStatus::NotOwner)?,
        };
        self.admit_hint(&hashed_key, write.object.len() as u64)?;
        self.admit_bytes(Priority::Foreground)?;
        Ok(hashed_key)
    }

    /// Checks that this node can store `bytes` more as a hint. Always succeeds if `hashed_key` is not a hint
    /// key.
    pub fn admit_hint(&mut self, hashed_key: &HashedKey, bytes: u64) -> Result<(), ReplicaStatus> {
        let Namespace::Hints(target) = hashed_key.namespace else { return Ok(()) };
        if self.store.exceeds_hint_limit(self.cx, target, bytes)
            || self.cluster.map.is_leaving(self.cx.local_id())
        {
            self.cx.stats.hints_over_limit += 1;
            return Err(ReplicaStatus::HintsFull);
        }
        Ok(())
    }

    /// Sends the reply to a coordinator's read.
    pub fn respond_read(
        &mut self,
        reader: &ReadWaiter,
        hashed_key: &HashedKey,
        result: Result<ObjectSnapshot, LoadFailed>,
    ) {
        let ReadWaiter { reply_to, omit_above_bytes, .. } = *reader;
        let Ok(mut snapshot) = result else {
            return self.fail_read(reply_to, hashed_key, ReplicaStatus::DiskError);
        };
        let limit = self.cx.limits.large_value_bytes as usize;
        let request = reader.extras.as_deref();
        let mut partial = request.and_then(|request| snapshot.add_excerpt(limit, request));
        // A hint may be deleted before its value is fetched, so a fallback omits only layers, which the owners mostly have.
        if partial.is_none() && omit_above_bytes > 0 {
            partial = snapshot.omit_large_values(omit_above_bytes as usize, request).filter(|_| {
                self.store.owns(hashed_key.partition)
                    || snapshot.object.has_patch()
                    || snapshot.object.collection_bytes() > 0
            });
        }
        let status = status_if_eligible(self.store, hashed_key.partition, ReplicaStatus::DoneSynced);
        let header = reply_header(self.cluster, self.store, hashed_key.partition, status);
        let ObjectSnapshot { object, stored, mut extras } = snapshot;
        if request.is_some_and(|request| request.is_ordered) {
            let unchanged_us = self.cx.now.monotonic.since(self.store.unchanged_since(hashed_key.hash));
            extras.get_or_insert_default().unchanged_us = unchanged_us;
        }
        let reply = match partial {
            Some(partial) => {
                self.cx.stats.values_omitted += partial.missing().len() as u64;
                ReadReply::partial(header, partial, extras)
            }
            None => ReadReply::new(header, ReplyObject::new(object, stored.into_message()), extras),
        };
        self.cx.respond(reply_to, PeerMessage::ReadReply(reply));
    }

    fn fail_read(&mut self, reply_to: ReplyTo, hashed_key: &HashedKey, status: ReplicaStatus) {
        let header = reply_header(self.cluster, self.store, hashed_key.partition, status);
        self.cx
            .respond(reply_to, PeerMessage::ReadReply(ReadReply::new(header, ReplyObject::default(), None)));
    }

    /// Sends the reply to a write, repair, hint or other request that was waiting for a commit.
    pub fn respond_write(&mut self, writer: WriteWaiter, status: ReplicaStatus, rejection: Rejection) {
        let (superseded, object, missing_layers) = match rejection {
            Rejection::None => (Vec::new(), MessageObject::default(), Vec::new()),
            Rejection::Superseded { dots, object } => (dots, object, Vec::new()),
            Rejection::MissingLayers(dots) => (Vec::new(), MessageObject::default(), dots),
        };
        let (reply_to, partition, position) = match writer {
            WriteWaiter::Peer { reply_to, partition, position, .. } => (reply_to, partition, position),
            WriteWaiter::Hint { reply_to, partition } => {
                // The hint may have been the only replica of the write, and the sender now deletes it.
                if status == ReplicaStatus::DoneSynced {
                    for owner in self.cluster.map.all_owners(partition) {
                        self.cx.mark_stale(owner);
                    }
                }
                let header = reply_header(self.cluster, self.store, partition, status);
                return self
                    .cx
                    .respond(reply_to, PeerMessage::HintReply(HintReply { header, missing_layers }));
            }
            WriteWaiter::Strict { reply_to, partition, mut reply } => {
                let status = to_replica_error(status)
                    .map_or_else(|| status_if_eligible(self.store, partition, status), |_| status);
                reply.header = reply_header(self.cluster, self.store, partition, status);
                return self.cx.respond(reply_to, PeerMessage::StrictReply(reply));
            }
            WriteWaiter::Roots { reply_to, reply } => {
                return self.cx.respond(reply_to, PeerMessage::RootsReply(*reply));
            }
            WriteWaiter::RetireActors { reply_to, partition } => {
                return self.respond_retire_actors(reply_to, partition, status, Vec::new());
            }
            WriteWaiter::Exchange(..)
            | WriteWaiter::Properties(..)
            | WriteWaiter::Layout(_)
            | WriteWaiter::Vote
            | WriteWaiter::IndexSlice
            | WriteWaiter::Progress { .. }
            | WriteWaiter::Drain { .. }
            | WriteWaiter::None => return,
        };
        // A replica that is not quorum-eligible reports that status even if the write succeeded.
        let status = if to_replica_error(status).is_none() {
            status_if_eligible(self.store, partition, status)
        } else {
            status
        };
        let known_epochs = known_actor_epochs(self.cluster, self.store, partition);
        let header =
            ReplyHeader { known_epochs, ..reply_header(self.cluster, self.store, partition, status) };
        let reply = WriteReply { header, position, superseded, object, missing_layers };
        self.cx.respond(reply_to, PeerMessage::WriteReply(reply));
    }

    /// Replies to a former owner's request that this node fetch its data for a partition, so that the former
    /// owner can delete it.
    pub fn respond_drain(&mut self, reply_to: ReplyTo, partition: PartitionId, status: ReplicaStatus) {
        let header = reply_header(self.cluster, self.store, partition, status);
        self.cx.respond(reply_to, PeerMessage::DrainReply(DrainReply { header }));
    }
}

/// Decodes the object of a write, repair or hint.
pub fn decode_incoming(key: &Key, stored: MessageObject) -> Result<IncomingObject, ReplicaStatus> {
    match IncomingObject::decode(stored) {
        Ok(IncomingObject::WithoutLayers(_)) if key.is_strict() => Err(ReplicaStatus::Rejected),
        decoded => decoded.map_err(|_| ReplicaStatus::Rejected),
    }
}

/// Handlers for range reads on a key group. A fallback responds from its hints.
impl ShardContext<'_> {
    fn on_range_read(
        &mut self,
        reply_to: ReplyTo,
        header: RequestHeader,
        prefix: HashedKey,
        key_range: KeyRange,
    ) {
        let namespaces = match self.store.owns(prefix.partition) {
            true => vec![Namespace::Data],
            false => self.store.hint_backlogs().keys().copied().map(Namespace::Hints).collect(),
        };
        let key_range = KeyRange { limit: key_range.limit.min(limits::MAX_PAGE_KEYS + 1), ..key_range };
        let scan =
            RangeReadScan { reply_to, header, prefix, key_range, namespaces, rows: RangeRows::default() };
        self.on_range_read_page(Box::new(scan), Ok(ScanPage { rows: Vec::new(), next: None }));
    }

    /// Adds a scanned page of rows to a range read, and then scans the next set of stored hints or sends the
    /// reply.
    pub fn on_range_read_page(&mut self, mut scan: Box<RangeReadScan>, result: Result<ScanPage, LoadFailed>) {
        // The partition may have changed owners during the scan.
        let page = match self
            .admit_partition(&scan.header)
            .and(result.map_err(|LoadFailed| ReplicaStatus::DiskError))
        {
            Ok(page) => page,
            Err(status) => return self.respond_range(*scan, status),
        };
        let mut through = page.next.map(|hashed_key| hashed_key.key);
        let mut bytes = 0;
        for (hashed_key, stored) in page.rows {
            if bytes >= MAX_REPLY_BYTES {
                through = scan.rows.rows.last().map(|(key, _)| key.clone());
                break;
            }
            bytes += stored.len();
            // The coordinator fetches staged and large rows with a get, which waits for durability and
            // transfers a large value only once.
            let is_inline = stored.len() < MAX_REPLY_BYTES && !self.store.is_staged(self.cx, &hashed_key);
            scan.rows
                .rows
                .push((hashed_key.key, if is_inline { stored.into_message() } else { Default::default() }));
        }
        let ends = through.into_iter().chain(scan.rows.through.take());
        scan.rows.through = ends.min_by(|one, other| scan.key_range.order(one, other));
        let Some(namespace) = scan.namespaces.pop() else {
            let status = status_if_eligible(self.store, scan.prefix.partition, ReplicaStatus::DoneSynced);
            return self.respond_range(*scan, status);
        };
        let prefix = HashedKey { namespace, ..scan.prefix.clone() };
        let after = scan.key_range.after.clone().map(|key| HashedKey { key, ..prefix.clone() });
        let rows = ScanRange::Group { prefix: Box::new(prefix), is_reversed: scan.key_range.is_reversed };
        self.store.scan(self.cx, rows, after, ScanWaiter::RangeRead(scan));
    }

    fn respond_range(&mut self, scan: RangeReadScan, status: ReplicaStatus) {
        let header = reply_header(self.cluster, self.store, scan.prefix.partition, status);
        let extras = Some(Box::new(ReadReplyExtras { range_rows: scan.rows, ..ReadReplyExtras::default() }));
        self.cx.respond(
            scan.reply_to,
            PeerMessage::ReadReply(ReadReply::new(header, ReplyObject::default(), extras)),
        );
    }
}

/// Handlers for anti-entropy comparisons. No state is kept between requests.
impl ShardContext<'_> {
    /// Returns the Merkle roots of the non-empty partitions that both this node and `peer` own.
    pub fn shared_with(&self, peer: NodeId) -> Vec<(PartitionId, RangeDigest)> {
        let layout = self.cluster.map.layout();
        let owned =
            self.store.totals().filter(|(id, total)| total.count > 0 && layout.is_any_owner(*id, peer));
        owned.map(|(id, total)| (id, to_range_digest(total))).collect()
    }

    /// Returns the partitions shared with `peer` whose local replicas are not quorum-eligible.
    pub fn ineligible_shared_with(&self, peer: NodeId) -> Vec<PartitionId> {
        if self.store.all_eligible() {
            return Vec::new();
        }
        let layout = self.cluster.map.layout();
        let owned = self.store.totals().map(|(id, _)| id);
        owned.filter(|id| layout.is_any_owner(*id, peer) && self.store.check_eligible(*id).is_err()).collect()
    }

    /// Handles a peer's request to compare its keys in a hash range with the local rows.
    pub fn on_compare_range(&mut self, from: NodeId, id: RequestId, range: CompareRange) {
        let CompareRange { header, first, last, after, last_key, keys, disk_pressure, is_merged } = range;
        let after = after.map(|key| self.cluster.map.hash_key(key));
        let partition = header.partition;
        let admitted = self.admit_partition(&header).and_then(|()| {
            let is_overloaded = self.store.is_overloaded(self.cx);
            let is_within = |hash| self.cluster.map.layout().partition_of(KeyHash(hash)) == partition;
            if !self.store.is_readable(partition) {
                Err(ReplicaStatus::NotOwner)
            } else if first > last
                || !is_within(first)
                || !is_within(last)
                || after.iter().any(|after| after.hash.0 != first)
            {
                Err(ReplicaStatus::Rejected)
            } else if is_overloaded {
                Err(ReplicaStatus::Overloaded)
            } else {
                Ok(())
            }
        });
        // Rows that do not fit in the reply are read again for the next request, as are the peer's uncompared rows.
        let limit = MAX_REPLY_BYTES / self.store.mean_row_bytes(partition).max(1);
        let scan = CompareScan {
            limit: limit.max(keys.len()).clamp(1, MAX_COMPARED_ROWS),
            reply_to: ReplyTo { node: from, id },
            partition,
            last: ScanBound { hash: last, key: last_key },
            keys,
            disk_pressure,
            is_merged,
        };
        match admitted {
            Ok(()) => {
                let rows = ScanRange::Range { partition, first, last };
                self.store.scan(self.cx, rows, after, ScanWaiter::CompareRange(Box::new(scan)));
            }
            Err(status) => self.respond_compare_range(&scan, status, ComparisonResult::default()),
        }
    }

    /// Compares a page of local rows with a peer's keys, and sends the reply.
    pub fn on_compare_page(&mut self, scan: &CompareScan, result: Result<ScanPage, LoadFailed>) {
        match result {
            // This node may have started dropping the partition during the scan.
            Ok(_) if !self.store.is_readable(scan.partition) => {
                self.respond_compare_range(scan, ReplicaStatus::NotOwner, ComparisonResult::default());
            }
            Ok(page) => {
                if scan.reply_to.node != self.cx.local_id() {
                    let bytes = page.rows.iter().map(|(_, stored)| stored.len() as u64).sum();
                    self.cx.charge_served(Cost::of_bytes(bytes));
                }
                let comparison = self.compare(scan, &page);
                self.respond_compare_range(scan, ReplicaStatus::DoneSynced, comparison);
            }
            Err(LoadFailed) => {
                self.respond_compare_range(scan, ReplicaStatus::DiskError, ComparisonResult::default());
            }
        }
    }

    fn compare(&mut self, scan: &CompareScan, page: &ScanPage) -> ComparisonResult {
        let mut theirs: BTreeMap<&Key, &ComparedKey> = scan.keys.iter().map(|row| (&row.key, row)).collect();
        let is_owned = self.store.owns(scan.partition);
        let mut is_corrupt = is_owned && self.store.check_eligible(scan.partition).is_err();
        let mut through = through(page, scan.last.hash).min(scan.last.clone());
        let mut objects = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        let mut has_omissions = false;
        let mut space = SpaceFilter::new(self.pressure_for_repairs(scan.partition), scan.disk_pressure);
        for (hashed_key, stored) in
            page.rows.iter().take_while(|(hashed_key, _)| scan.last.covers(hashed_key))
        {
            let key = &hashed_key.key;
            let object = stored.decode();
            is_corrupt |= object.is_err();
            let Some(object) = object.ok().filter(|object| !object.versions().is_empty()) else { continue };
            space.add_local_row(key, &object);
            let is_needed = match theirs.get(key) {
                None => !self.collect_if_dead(scan.reply_to.node, hashed_key, stored),
                Some(row) if row.digest == digest_of(key, &object).0 => {
                    theirs.remove(key);
                    false
                }
                // The peer sends its newer row, and the reply names any of its versions that were superseded here.
                Some(row) => {
                    !is_owned
                        || !object.versions().dots().all(|dot| row.context.covers(dot))
                            && !planted!(WithholdDiffering)
                }
            };
            if !is_needed {
                continue;
            }
            let is_held = |dot| theirs.get(key).is_some_and(|row| row.context.covers(dot));
            let needed: Vec<_> = object.versions().dots().filter(|dot| !is_held(*dot)).collect();
            let partial =
                OutgoingObject::without_layers(&object, 0, is_held).map(|partial| partial.to_message());
            let size = partial.as_ref().map_or_else(|| stored.len(), MessageObject::len);
            if let Some(last) = last.filter(|_| bytes + size > MAX_REPLY_BYTES) {
                // The rest is compared in a later request.
                through = ScanBound::at(last);
                break;
            }
            if !space.may_send(&object, theirs.get(key).copied())
                || scan.is_merged
                    && !self.cx.try_reply_with(scan.reply_to.node, hashed_key.hash, &needed, size)
            {
                // The reply to the peer's row would include this one.
                theirs.remove(key);
                has_omissions = true;
                continue;
            }
            last = Some(hashed_key);
            bytes += size;
            objects.push((key.clone(), partial.unwrap_or_else(|| stored.clone().into_message())));
        }
        // A former owner only sends data and never requests any.
        let is_missing = |key: &Key| is_owned && through.covers(&self.cluster.map.hash_key(key.clone()));
        let missing = theirs.into_values().filter(|row| is_missing(&row.key) && space.may_request(row));
        let missing_keys = missing.map(|row| row.key.clone()).collect();
        has_omissions |= space.has_omitted;
        ComparisonResult { objects, missing_keys, through, is_corrupt, has_omissions }
    }

    /// Returns the disk pressure by which the rows of `partition` are selected for this node. A recovery has a reserve.
    pub fn pressure_for_repairs(&self, partition: PartitionId) -> DiskPressure {
        let is_recovering = self.store.check_eligible(partition) == Err(Ineligible::Recovering);
        let is_upgraded = self.cluster.map.layout().cluster_version() >= ClusterVersion::SECOND;
        if is_recovering || !is_upgraded { DiskPressure::Normal } else { self.cx.disk_pressure }
    }

    fn respond_compare_range(
        &mut self,
        scan: &CompareScan,
        status: ReplicaStatus,
        comparison: ComparisonResult,
    ) {
        let header = reply_header(self.cluster, self.store, scan.partition, status);
        let ComparisonResult { objects, missing_keys, through, is_corrupt, has_omissions } = comparison;
        let reply = CompareRangeReply {
            header,
            objects,
            missing_keys,
            through: through.hash,
            last_key: through.key,
            is_corrupt,
            has_omissions,
        };
        self.cx.respond(scan.reply_to, PeerMessage::CompareRangeReply(reply));
    }
}

/// The result of an anti-entropy comparison with a peer's keys: the objects to send, the keys to request, and
/// how far the comparison reached.
#[derive(Default)]
struct ComparisonResult {
    objects: Vec<(Key, MessageObject)>,
    missing_keys: Vec<Key>,
    through: ScanBound,
    is_corrupt: bool,
    has_omissions: bool,
}

/// Returns the digest of a stored row's versions, or `None` if it has no versions.
pub fn digest(hashed_key: &HashedKey, stored: &MessageObject) -> Result<Option<u128>, DecodeError> {
    let object = stored.decode()?;
    Ok((!object.versions().is_empty()).then(|| digest_of(&hashed_key.key, &object).0))
}

/// Returns the upper bound (a hash and optional key) up to which a page of scanned rows is complete, for a
/// scan ending at hash `last`.
pub fn through(page: &ScanPage, last: u64) -> ScanBound {
    // `next` is the last row that was examined, whether or not it still exists.
    page.next.as_ref().map_or(ScanBound::end_of(last), ScanBound::at)
}

/// Handles a peer's requests to retire actors. Anti-entropy sends these requests and documents the protocol.
impl ShardContext<'_> {
    /// Returns `true` if this node holds data for `partition` as a former owner, or holds hints for a node
    /// that may have owned it.
    ///
    /// This is either hints for a current or former owner, or its own undrained replica as a former owner.
    pub fn has_pending_handoff(&self, partition: PartitionId) -> bool {
        let owned = |target: &NodeId| self.cluster.map.may_have_owned(partition, *target);
        self.store.has_former_data(partition) || self.store.hint_backlogs().keys().any(owned)
    }

    /// Handles a peer's request to check whether actors of a partition are still in use, or to retire them if
    /// none is.
    pub fn on_retire_actors(&mut self, from: NodeId, id: RequestId, request: &RetireActors) {
        let reply_to = ReplyTo { node: from, id };
        let partition = request.header.partition;
        if let Err(status) = self.admit_partition(&request.header) {
            return self.respond_retire_actors(reply_to, partition, status, Vec::new());
        }
        if !self.cluster.map.contains(partition) {
            return self.respond_retire_actors(reply_to, partition, ReplicaStatus::NotOwner, Vec::new());
        }
        let knows_other_process = request.timelines.iter().any(|&(node, theirs)| {
            self.cluster
                .rollback_detector
                .timeline_of(self.cx.local_id(), node)
                .is_some_and(|ours| ours != theirs)
        });
        let active = match knows_other_process {
            true => request.actors.clone(),
            false => self.store.active_actors(partition, &request.actors),
        };
        if !request.commit || !active.is_empty() || request.actors.len() > MAX_ACTORS_PER_ROUND {
            let is_within_limit = request.actors.len() <= MAX_ACTORS_PER_ROUND;
            let status = if is_within_limit { ReplicaStatus::DoneSynced } else { ReplicaStatus::Rejected };
            return self.respond_retire_actors(reply_to, partition, status, active);
        }
        let writer = WriteWaiter::RetireActors { reply_to, partition };
        self.store.retire_actors(self.cx, partition, &request.actors, writer);
    }

    pub(crate) fn respond_retire_actors(
        &mut self,
        reply_to: ReplyTo,
        partition: PartitionId,
        status: ReplicaStatus,
        active: Vec<Actor>,
    ) {
        let header = reply_header(self.cluster, self.store, partition, status);
        let reply =
            RetireActorsReply { header, active, has_pending_handoff: self.has_pending_handoff(partition) };
        self.cx.respond(reply_to, PeerMessage::RetireActorsReply(reply));
    }
}
