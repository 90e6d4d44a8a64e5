//! Serves a coordinator's request for one page of a key listing.
//!
//! One request covers a range of hashes that may span hundreds of partitions. The replica reports the rows of
//! the partitions that it owns, without their values, and names the partitions for which it does not count
//! toward a quorum. It reads only the Merkle leaves that may contain the listed bucket (`store/summary.rs`),
//! and reads adjacent leaves with one scan. An empty bucket therefore needs no disk read.
//!
//! The reply ends when the request's row limit is used up, or at the end of this shard.

use gramme_api::{HashedKey, ScanBound, digest_of};
use gramme_object::{ConflictResolution, Key, Object, StoredObject, TimeBounds};
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_step::{KeyScan, LoadFailed, PAGE_ROWS, ReplyTo, RequestId, ScanPage, ScanRange, ScanWaiter};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ListKeys, ListKeysReply, ListedRow, ReplicaStatus, ReplyHeader};

use crate::shard_context::{ShardContext, reply_header, status_if_eligible};
use crate::store::BucketFilter;

/// The cost of starting a scan, in rows. A scan reads through up to this many unwanted rows instead of ending.
const SCAN_COST_ROWS: u64 = 8;
/// The number of bytes of stored objects that count as one additional row toward a listing's row limit.
const BYTES_PER_ROW: usize = 4 << 10;

/// The next action of a replica that is serving a key listing.
enum Next {
    /// Scan an inclusive range of hashes.
    Scan(u64, u64),
    /// Send the reply, which is complete up to and including this hash.
    Reply(u64),
    /// Reject the request, because it is based on an outdated layout.
    Reject,
}

impl ShardContext<'_> {
    /// Returns `true` if a listing must include `key`, given its versions.
    ///
    /// If clock skew makes it uncertain whether the key has expired, it is listed.
    pub fn is_listed(&self, key: &Key, object: Object) -> bool {
        let (earliest, _) = self.cluster.clock.range(self.cx.now);
        let allow_mult = self.cluster.properties(key).is_none_or(|properties| properties.allow_mult);
        let visible =
            object.visible(ConflictResolution::for_key(key, allow_mult), TimeBounds::exact(earliest));
        visible.is_none_or(|visible| visible.has_value())
    }

    /// Handles a coordinator's request for a page of keys.
    pub fn on_list_keys(&mut self, from: NodeId, id: RequestId, request: ListKeys) {
        let after = request.after.clone().map(|key| self.cluster.map.hash_key(key));
        let rejection = if !self.cluster.map.contains(request.header.partition) {
            Some(ReplicaStatus::StaleEpoch)
        } else if request.first > request.last
            || !request.header.partition.contains(KeyHash(request.first))
            || after.iter().any(|after| after.hash.0 != request.first)
        {
            Some(ReplicaStatus::Rejected)
        } else {
            self.store.is_overloaded(self.cx).then_some(ReplicaStatus::Overloaded)
        };
        let scan = Box::new(KeyScan {
            reply_to: ReplyTo { node: from, id },
            after,
            hashes: (request.first, request.first),
            partitions: Vec::new(),
            rows_left: u64::from(request.limit).clamp(1, PAGE_ROWS as u64),
            rows: Vec::new(),
            unavailable: Vec::new(),
            request,
        });
        match rejection {
            Some(status) => self.reject_listing(&scan, status),
            None => self.continue_listing(scan),
        }
    }

    /// Starts the next scan of a listing at the hash `scan.hashes.0` or later, or sends the reply.
    fn continue_listing(&mut self, mut scan: Box<KeyScan>) {
        match self.plan_scan(&mut scan) {
            Next::Scan(first, last) => {
                scan.hashes = (first, last);
                let rows = ScanRange::Range { partition: self.cx.shard_range, first, last };
                let after = scan.after.clone();
                self.store.scan(self.cx, rows, after, ScanWaiter::ListKeys(scan));
            }
            Next::Reply(through) => self.respond_listing(*scan, ScanBound::end_of(through)),
            Next::Reject => self.reject_listing(&scan, ReplicaStatus::StaleEpoch),
        }
    }

    /// Finds the next run of leaves that a listing must read, and records the partitions that it touches.
    fn plan_scan(&self, scan: &mut KeyScan) -> Next {
        let filter = BucketFilter::new(&scan.request.bucket_type, scan.request.bucket.as_deref());
        let map = &self.cluster.map;
        let start = scan.hashes.0;
        let end = self.listing_end(scan);
        let from = map.layout().partition_of(KeyHash(start));
        let to = map.layout().partition_of(KeyHash(end));
        let mut run = None::<(u64, u64)>;
        let mut rows = 0;
        let mut gap = 0;
        scan.partitions.clear();
        'partitions: for partition in (from.prefix..=to.prefix).map(|prefix| PartitionId { prefix, ..from }) {
            let owned = match (self.listing_status(scan, partition), self.store.owned(partition)) {
                (ReplicaStatus::StaleEpoch, _) => return Next::Reject,
                (ReplicaStatus::DoneSynced, Some(owned)) => owned,
                _ if run.is_some() => break,
                (ReplicaStatus::NotOwner, _) => continue,
                (status, _) => {
                    scan.unavailable.push((partition, status));
                    continue;
                }
            };
            if !owned.buckets.may_contain(filter) {
                gap += owned.total().count;
                if run.is_some() && gap > SCAN_COST_ROWS {
                    break;
                }
                continue;
            }
            let leaves = || {
                (0..self.store.leaves_per_partition())
                    .map(|leaf| (leaf, owned.leaf(leaf).count, owned.buckets.leaf_may_contain(leaf, filter)))
                    .filter(|(leaf, count, _)| *count > 0 && map.leaf_range(partition, *leaf).1 >= start)
            };
            // The page ends where the first reply ends. If the owners of all large partitions in the range
            // started to read them, most of that work would be discarded.
            let wanted: u64 = leaves().filter(|(.., is_match)| *is_match).map(|(_, count, _)| count).sum();
            if partition != scan.request.header.partition && rows + wanted > scan.rows_left {
                if run.is_some() {
                    break;
                }
                return Next::Reply(partition.range().0.max(start) - 1);
            }
            scan.partitions.push((partition, owned.change_count()));
            for (leaf, count, is_match) in leaves() {
                if is_match {
                    let (first, last) = map.leaf_range(partition, leaf);
                    run = Some((run.map_or(first.max(start), |(first, _)| first), last));
                    rows += count;
                    gap = 0;
                } else {
                    gap += count;
                }
                if run.is_some() && (rows >= scan.rows_left || gap > SCAN_COST_ROWS) {
                    break 'partitions;
                }
            }
        }
        run.filter(|(first, _)| *first <= end)
            .map_or(Next::Reply(end), |(first, last)| Next::Scan(first, last.min(end)))
    }

    /// Returns the last hash that the reply to a listing request can cover.
    fn listing_end(&self, scan: &KeyScan) -> u64 {
        scan.request.last.min(self.cx.shard_range.range().1)
    }

    /// Returns `DoneSynced` if this node's rows of `partition` count toward the quorum of a listing, and
    /// otherwise the reason that they do not.
    fn listing_status(&self, scan: &KeyScan, partition: PartitionId) -> ReplicaStatus {
        let map = &self.cluster.map;
        if map.epoch(partition) > scan.request.layout {
            ReplicaStatus::StaleEpoch
        } else if self.store.owns(partition) {
            status_if_eligible(self.store, partition, ReplicaStatus::DoneSynced)
        } else if map.layout().is_any_owner(partition, self.cx.local_id()) {
            // This node's old replica of the partition is still being dropped.
            ReplicaStatus::Overloaded
        } else {
            ReplicaStatus::NotOwner
        }
    }

    /// Adds a scanned page of rows to a key listing, and then starts the next scan or sends the reply.
    pub fn on_list_page(&mut self, mut scan: Box<KeyScan>, result: Result<ScanPage, LoadFailed>) {
        let (_, last) = scan.hashes;
        let partitions = std::mem::take(&mut scan.partitions);
        // The partitions may have changed owners or lost data during the scan.
        for (partition, _) in &partitions {
            match self.listing_status(&scan, *partition) {
                ReplicaStatus::StaleEpoch => return self.reject_listing(&scan, ReplicaStatus::StaleEpoch),
                ReplicaStatus::DoneSynced if result.is_ok() => {}
                ReplicaStatus::DoneSynced => scan.unavailable.push((*partition, ReplicaStatus::DiskError)),
                status => scan.unavailable.push((*partition, status)),
            }
        }
        let Ok(page) = result else { return self.respond_listing(*scan, ScanBound::end_of(last)) };
        for (partition, change_count) in partitions {
            self.store.refresh_summary(partition, change_count, &scan, &page);
        }
        let ListKeys { bucket_type, bucket, .. } = &scan.request;
        let wanted = page.rows.iter().filter(|(HashedKey { key, .. }, _)| {
            key.bucket_type() == bucket_type.as_str()
                && bucket.as_deref().is_none_or(|name| key.bucket() == name)
        });
        let rows: Vec<_> =
            wanted.filter_map(|(hashed_key, stored)| self.listed_row(hashed_key, stored)).collect();
        scan.rows.extend(rows);
        let cost: usize = page.rows.iter().map(|(_, stored)| 1 + stored.len() / BYTES_PER_ROW).sum();
        scan.rows_left = scan.rows_left.saturating_sub(SCAN_COST_ROWS + cost as u64);
        if page.next.is_some() || scan.rows_left == 0 || last == self.listing_end(&scan) {
            return self.respond_listing(*scan, crate::serve::through(&page, last));
        }
        scan.hashes = (last + 1, last + 1);
        self.continue_listing(scan);
    }

    /// Describes a stored row for a listing, or returns `None` if it has no versions.
    fn listed_row(&self, hashed_key: &HashedKey, stored: &StoredObject) -> Option<ListedRow> {
        let key = hashed_key.key.clone();
        match stored.decode() {
            Ok(object) if !self.store.is_staged(self.cx, hashed_key) => {
                let digest = (!object.versions().is_empty()).then(|| digest_of(&key, &object).0)?;
                Some(ListedRow { has_value: self.is_listed(&key, object), digest: Some(digest), key })
            }
            // The coordinator reads the key with a get, which waits for durability and reports corruption.
            _ => Some(ListedRow { key, digest: None, has_value: false }),
        }
    }

    fn respond_listing(&mut self, scan: KeyScan, through: ScanBound) {
        let header = self.listing_header(&scan, ReplicaStatus::DoneSynced);
        let KeyScan { reply_to, rows, mut unavailable, .. } = scan;
        unavailable.sort_by_key(|(partition, _)| partition.prefix);
        let reply = ListKeysReply { header, rows, unavailable, through: through.hash, last_key: through.key };
        self.cx.respond(reply_to, PeerMessage::ListKeysReply(reply));
    }

    fn reject_listing(&mut self, scan: &KeyScan, status: ReplicaStatus) {
        let header = self.listing_header(scan, status);
        let rows = Vec::new();
        let unavailable = Vec::new();
        let reply = ListKeysReply { header, rows, unavailable, through: 0, last_key: None };
        self.cx.respond(scan.reply_to, PeerMessage::ListKeysReply(reply));
    }

    fn listing_header(&self, scan: &KeyScan, status: ReplicaStatus) -> ReplyHeader {
        let header = reply_header(self.cluster, self.store, scan.request.header.partition, status);
        ReplyHeader { epoch: self.cluster.map.layout().id(), ..header }
    }
}
