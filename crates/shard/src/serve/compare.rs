//! Replies to replicas that compare with this one. No state is kept between two requests.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_api::{HashedKey, ScanBound, digest_of};
use gramme_object::{DecodeError, Key, Object};
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_step::{CompareScan, LoadFailed, ReplyTo, RequestId, ScanPage, ScanRange, ScanWaiter};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{CompareRange, CompareRangeReply, RangeDigest, ReplicaStatus};

use crate::shard_context::{ShardContext, reply_header};
use crate::store::to_range_digest;

/// How many partitions' leaves are compared at the same time.
pub const MAX_PARTITIONS_PER_REQUEST: usize = 16;
/// Bytes of objects in one reply. A single object may be larger.
pub const MAX_REPLY_BYTES: usize = 1 << 20;

impl ShardContext<'_> {
    /// The sums of the partitions that this node and another both own, without the empty ones.
    pub fn shared_with(&self, peer: NodeId) -> Vec<(PartitionId, RangeDigest)> {
        let layout = self.cluster.map.layout();
        let owned =
            self.store.totals().filter(|(id, total)| total.count > 0 && layout.is_any_owner(*id, peer));
        owned.map(|(id, total)| (id, to_range_digest(total))).collect()
    }

    /// The partitions that this node and another both own, and whose copies here do not count.
    pub fn ineligible_shared_with(&self, peer: NodeId) -> Vec<PartitionId> {
        if self.store.all_eligible() {
            return Vec::new();
        }
        let layout = self.cluster.map.layout();
        let owned = self.store.totals().map(|(id, _)| id);
        owned.filter(|id| layout.is_any_owner(*id, peer) && self.store.check_eligible(*id).is_err()).collect()
    }

    /// Another node asks to compare its keys between two hashes.
    pub fn on_compare_range(&mut self, from: NodeId, id: RequestId, range: CompareRange) {
        let CompareRange { header, first, last, after, last_key, keys } = range;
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
        let scan = CompareScan {
            reply_to: ReplyTo { node: from, id },
            partition,
            last: ScanBound { hash: last, key: last_key },
            keys,
        };
        match admitted {
            Ok(()) => {
                let rows = ScanRange::Range { partition, first, last };
                self.store.scan(self.cx, rows, after, ScanWaiter::CompareRange(Box::new(scan)));
            }
            Err(status) => self.respond_compare_range(&scan, status, ComparisonResult::default()),
        }
    }

    /// The rows to compare with another node's keys were read.
    pub fn on_compare_page(&mut self, scan: &CompareScan, result: Result<ScanPage, LoadFailed>) {
        match result {
            // This node may have begun to drop the partition.
            Ok(_) if !self.store.is_readable(scan.partition) => {
                self.respond_compare_range(scan, ReplicaStatus::NotOwner, ComparisonResult::default());
            }
            Ok(page) => {
                let comparison = self.compare(scan, &page);
                self.respond_compare_range(scan, ReplicaStatus::DoneSynced, comparison);
            }
            Err(LoadFailed) => {
                self.respond_compare_range(scan, ReplicaStatus::DiskError, ComparisonResult::default())
            }
        }
    }

    pub fn compare(&self, scan: &CompareScan, page: &ScanPage) -> ComparisonResult {
        let theirs: BTreeMap<&Key, u128> = scan.keys.iter().map(|(key, digest)| (key, *digest)).collect();
        let is_owned = self.store.owns(scan.partition);
        let mut is_corrupt = is_owned && self.store.check_eligible(scan.partition).is_err();
        let mut through = through(page, scan.last.hash).min(scan.last.clone());
        let (mut ours, mut objects, mut bytes, mut last) = (BTreeMap::new(), Vec::new(), 0, None);
        for (hashed_key, stored) in
            page.rows.iter().take_while(|(hashed_key, _)| scan.last.covers(hashed_key))
        {
            let digest = digest(hashed_key, stored);
            is_corrupt |= digest.is_err();
            let Ok(Some(digest)) = digest else { continue };
            ours.insert(&hashed_key.key, digest);
            if theirs.get(&hashed_key.key) == Some(&digest) {
                continue;
            }
            if let Some(last) = last.filter(|_| bytes + stored.len() > MAX_REPLY_BYTES) {
                // The rest is compared in a later request.
                through = ScanBound::at(last);
                break;
            }
            last = Some(hashed_key);
            bytes += stored.len();
            objects.push((hashed_key.key.clone(), stored.clone()));
        }
        // A former owner only gives its data away.
        let is_missing = |(key, digest): &(&Key, u128)| {
            is_owned
                && ours.get(key) != Some(digest)
                && through.covers(&self.cluster.map.hash_key((*key).clone()))
        };
        let missing_keys = theirs.into_iter().filter(is_missing).map(|(key, _)| key.clone()).collect();
        ComparisonResult { objects, missing_keys, through, is_corrupt }
    }

    fn respond_compare_range(
        &mut self,
        scan: &CompareScan,
        status: ReplicaStatus,
        comparison: ComparisonResult,
    ) {
        let header = reply_header(self.cluster, self.store, scan.partition, status);
        let ComparisonResult { objects, missing_keys, through, is_corrupt } = comparison;
        let reply = CompareRangeReply {
            header,
            objects,
            missing_keys,
            through: through.hash,
            last_key: through.key,
            is_corrupt,
        };
        self.cx.respond(scan.reply_to, PeerMessage::CompareRangeReply(reply));
    }
}

/// The result of comparing a page.
#[derive(Default)]
pub struct ComparisonResult {
    pub objects: Vec<(Key, Bytes)>,
    missing_keys: Vec<Key>,
    pub through: ScanBound,
    pub is_corrupt: bool,
}

/// The digest of a row's clock; none if it has no version.
pub fn digest(hashed_key: &HashedKey, stored: &Bytes) -> Result<Option<u128>, DecodeError> {
    let object = Object::decode(stored)?;
    Ok((!object.versions().is_empty()).then(|| digest_of(&hashed_key.key, &object).0))
}

/// The mark up to which a page has all rows.
pub fn through(page: &ScanPage, last: u64) -> ScanBound {
    // The last row that was looked at, whether it still exists or not.
    page.next.as_ref().map_or(ScanBound::end_of(last), ScanBound::at)
}
