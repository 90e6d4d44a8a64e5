//! Lists the keys of one bucket from the key directory.
//!
//! The directory has no digests, because every write would have to update them. A row is instead reported with the digest of its
//! Merkle leaf. If two replicas agree on that, they also agree on the key.

use gramme_api::{HashedKey, Namespace, ScanBound};
use gramme_object::Key;
use gramme_ring::{KeyHash, PartitionId};
use gramme_step::{IndexPage, IndexRead, KeyScan, LoadFailed};
use gramme_wire::peer::{ListKeys, ListStep, ListedRow, ReplicaStatus};

use super::is_drafted;
use crate::index::{BucketRows, Directory, lifetime_of};
use crate::shard_context::ShardContext;
use crate::store::BucketFilter;

/// Returns a key of the listed bucket, or `None` if the request does not name a valid one.
pub(super) fn any_key(request: &ListKeys) -> Option<Key> {
    Key::new(&request.bucket_type, request.bucket.as_ref()?, "-").ok()
}

impl ShardContext<'_> {
    /// Starts to read the names in the bucket of `key`, or sends the reply if no partition needs that.
    pub(super) fn list_names(&mut self, mut scan: Box<KeyScan>, directory: Directory, key: &Key) {
        let filter = BucketFilter::new(key.bucket_type(), Some(key.bucket()));
        let (start, end) = (scan.request.first, self.listing_end(&scan));
        let [from, to] = [start, end].map(|hash| self.cluster.map.layout().partition_of(KeyHash(hash)));
        for partition in (from.prefix..=to.prefix).map(|prefix| PartitionId { prefix, ..from }) {
            match (self.listing_status(&scan, partition), self.store.owned(partition)) {
                (ReplicaStatus::StaleEpoch, _) => {
                    return self.reject_listing(&scan, ReplicaStatus::StaleEpoch);
                }
                (ReplicaStatus::DoneSynced, Some(owned))
                    if owned.buckets.may_contain(filter) && !is_drafted(&scan, partition) =>
                {
                    scan.partitions.push((partition, owned.change_count()));
                    if scan.request.step == ListStep::Draft {
                        scan.roots.push((partition, owned.total().sum));
                    }
                }
                (ReplicaStatus::DoneSynced | ReplicaStatus::NotOwner, _) => {}
                (status, _) => scan.unavailable.push((partition, status)),
            }
        }
        let (Some((first, _)), Some((last, _))) = (scan.partitions.first(), scan.partitions.last()) else {
            return self.respond_listing(*scan, ScanBound::end_of(end));
        };
        // One read for all partitions is cheaper than one for each, although it includes those in between.
        let bucket = directory.bucket(key);
        let first = first.range().0.max(start);
        let rows = IndexRead::Range {
            from: bucket.start(first, scan.request.after.as_ref().filter(|_| first == start)),
            to: bucket.end(last.range().1.min(end)),
            is_reversed: false,
            limit: scan.rows_left as usize,
            timeout_ms: None,
        };
        self.store.indexes.read_names(self.cx, directory.number, rows, scan);
    }

    /// Sends the reply to a listing that has read the directory with the number `build`.
    pub(crate) fn on_names_page(
        &mut self,
        build: u64,
        mut scan: Box<KeyScan>,
        result: Result<IndexPage, LoadFailed>,
    ) {
        let scanned = std::mem::take(&mut scan.partitions);
        // The rows of a directory that has been replaced are being deleted.
        let directory = self.store.indexes.directory().filter(|directory| directory.number == build);
        let end = ScanBound::end_of(self.listing_end(&scan));
        let listed =
            result.ok().zip(directory).zip(any_key(&scan.request)).and_then(|((page, directory), key)| {
                let bucket = directory.bucket(&key);
                let through = match &page.through {
                    Some(row) => {
                        bucket.parse(row).map(|(hash, key)| ScanBound { hash: hash.0, key: Some(key) })?
                    }
                    None => end.clone(),
                };
                Some((self.listed_names(bucket, &scanned, &page)?, through))
            });
        if !self.recheck_partitions(&mut scan, &scanned, listed.is_none()) {
            return self.reject_listing(&scan, ReplicaStatus::StaleEpoch);
        }
        let (rows, through) = listed.unwrap_or((Vec::new(), end));
        let KeyScan { roots, unavailable, .. } = &mut *scan;
        roots.truncate(roots.partition_point(|(partition, _)| partition.range().0 <= through.hash));
        roots.retain(|(partition, _)| unavailable.iter().all(|(other, _)| other != partition));
        self.respond_listing(KeyScan { rows, ..*scan }, through);
    }

    /// Describes the rows of the `scanned` partitions in a page of the directory. Returns `None` if one is malformed.
    fn listed_names(
        &self,
        bucket: BucketRows<'_>,
        scanned: &[(PartitionId, u64)],
        page: &IndexPage,
    ) -> Option<Vec<ListedRow>> {
        // If clock skew makes it uncertain whether a key has expired, it is listed.
        let (earliest, _) = self.cluster.clock.range(self.cx.now);
        let mut rows = Vec::with_capacity(page.rows.len());
        for entry in &page.rows {
            let (hash, key) = bucket.parse(&entry.row)?;
            let partition = self.cluster.map.layout().partition_of(hash);
            if scanned.binary_search_by_key(&partition.prefix, |(other, _)| other.prefix).is_ok() {
                let hashed_key = HashedKey { namespace: Namespace::Data, partition, hash, key };
                let has_value = lifetime_of(entry).has_value_at(earliest);
                let digest = has_value.and_then(|_| self.scanned_leaf_digest(scanned, &hashed_key));
                rows.push(ListedRow { key: hashed_key.key, digest, has_value: has_value == Some(true) });
            }
        }
        Some(rows)
    }
}
