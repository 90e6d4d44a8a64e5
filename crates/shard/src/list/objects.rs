//! Lists keys from their objects. This serves the listings of a whole bucket type, and all others until the key directory is
//! ready.
//!
//! It reads only the Merkle leaves that may contain the listed bucket (`store/summary.rs`), and reads adjacent leaves with one
//! scan. An empty bucket therefore needs no disk read.

use gramme_api::{HashedKey, ScanBound, digest_of};
use gramme_object::StoredObject;
use gramme_ring::{KeyHash, PartitionId};
use gramme_step::{KeyScan, LoadFailed, ScanPage, ScanRange, ScanWaiter};
use gramme_wire::peer::{ListKeys, ListStep, ListedRow, ReplicaStatus};

use super::is_drafted;
use crate::shard_context::ShardContext;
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
    /// Starts the next scan of a listing at the hash `scan.hashes.0` or later, or sends the reply.
    pub(super) fn continue_listing(&mut self, mut scan: Box<KeyScan>) {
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
            if is_drafted(scan, partition) {
                match run {
                    Some(_) => break,
                    None => continue,
                }
            }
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

    /// Adds a scanned page of rows to a key listing, and then starts the next scan or sends the reply.
    pub fn on_list_page(&mut self, mut scan: Box<KeyScan>, result: Result<ScanPage, LoadFailed>) {
        let (_, last) = scan.hashes;
        let partitions = std::mem::take(&mut scan.partitions);
        if !self.recheck_partitions(&mut scan, &partitions, result.is_err()) {
            return self.reject_listing(&scan, ReplicaStatus::StaleEpoch);
        }
        let Ok(page) = result else { return self.respond_listing(*scan, ScanBound::end_of(last)) };
        for &(partition, change_count) in &partitions {
            self.store.refresh_summary(partition, change_count, &scan, &page);
        }
        let ListKeys { bucket_type, bucket, .. } = &scan.request;
        let wanted = page.rows.iter().filter(|(HashedKey { key, .. }, _)| {
            key.bucket_type() == bucket_type.as_str()
                && bucket.as_deref().is_none_or(|name| key.bucket() == name)
        });
        let rows: Vec<_> = wanted
            .filter_map(|(hashed_key, stored)| self.listed_row(&scan, &partitions, hashed_key, stored))
            .collect();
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
    fn listed_row(
        &self,
        scan: &KeyScan,
        scanned: &[(PartitionId, u64)],
        hashed_key: &HashedKey,
        stored: &StoredObject,
    ) -> Option<ListedRow> {
        let key = hashed_key.key.clone();
        match stored.decode() {
            Ok(object) if !self.store.is_staged(self.cx, hashed_key) => {
                let digest = match scan.request.step {
                    _ if object.versions().is_empty() => return None,
                    ListStep::Objects => Some(digest_of(&key, &object).0),
                    ListStep::Draft | ListStep::Confirm(_) => self.scanned_leaf_digest(scanned, hashed_key),
                };
                Some(ListedRow { has_value: self.is_listed(&key, object), digest, key })
            }
            // The coordinator reads the key with a get, which waits for durability and reports corruption.
            _ => Some(ListedRow { key, digest: None, has_value: false }),
        }
    }
}
