//! An in-memory summary of the buckets that have rows in each Merkle leaf, which lets listings skip leaves.
//!
//! Rows are sorted by key hash, so the keys of all buckets are interleaved. Without a summary, listing an
//! empty bucket would read every row of every other bucket. Each leaf therefore has a 64-bit Bloom filter with
//! one bit for the type and one for the bucket of each row. The filter has no false negatives.
//!
//! A write sets its key's bits. The bits are cleared when the leaf becomes empty, and recomputed whenever a
//! listing reads the whole leaf, in one page or several. The summary is not stored: after a restart or a split, each
//! non-empty leaf matches every bucket until a listing has read it.

use gramme_api::{HashedKey, leaf_range};
use gramme_base::planted;
use gramme_merkle::{Tree, leaf_of};
use gramme_object::Key;
use gramme_ring::{KeyHash, PartitionId};
use gramme_step::{KeyScan, ScanPage};

use super::ShardStore;

/// The number of filter bits for bucket names. The remaining bits are for bucket types.
const BUCKET_BITS: u32 = 53;

/// The filter bits that stand for one bucket, or for all buckets of a type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BucketFilter(u64);

impl BucketFilter {
    /// The filter that matches every bucket.
    pub(crate) const ANY: Self = Self(0);

    /// Creates the filter for a bucket, or for the whole bucket type if `bucket` is `None`.
    pub(crate) fn new(bucket_type: &str, bucket: Option<&[u8]>) -> Self {
        // The multiplier is chosen so that no two Redis databases or built-in types share a bit.
        let hash = |name: &[u8]| {
            name.iter().fold(0_u32, |hash, byte| hash.wrapping_mul(37).wrapping_add(u32::from(*byte)))
        };
        let type_bit = 1_u64 << (BUCKET_BITS + hash(bucket_type.as_bytes()) % (u64::BITS - BUCKET_BITS));
        Self(type_bit | bucket.map_or(0, |bucket| 1_u64 << (hash(bucket) % BUCKET_BITS)))
    }

    fn of(key: &Key) -> Self {
        Self::new(key.bucket_type(), Some(key.bucket()))
    }

    const fn matches(self, bits: u64) -> bool {
        bits & self.0 == self.0
    }
}

/// The buckets that may have rows in each Merkle leaf of one partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct BucketSummary {
    /// The filter bits of each leaf. Leaves beyond the end are empty.
    leaves: Vec<u64>,
    /// The union of the bits of all leaves.
    all: u64,
    partly_read: Option<Box<PartlyReadLeaf>>,
}

/// A leaf in which a page of a listing has ended.
#[derive(Clone, Debug)]
struct PartlyReadLeaf {
    leaf: u32,
    through: HashedKey,
    /// The filter bits of the leaf's rows up to `through`, and of all later writes.
    bits: u64,
}

impl BucketSummary {
    /// Creates a summary in which each non-empty leaf of `tree` matches every bucket.
    pub(super) fn new(tree: &Tree) -> Self {
        let mut summary = Self::default();
        for leaf in (0..1_u32 << tree.bits()).filter(|leaf| tree.leaf(*leaf).count > 0) {
            summary.add(leaf, u64::MAX);
        }
        summary
    }

    /// Returns `true` if any leaf may have a row that matches `filter`.
    pub(crate) const fn may_contain(&self, filter: BucketFilter) -> bool {
        filter.matches(self.all)
    }

    /// Returns `true` if `leaf` may have a row that matches `filter`.
    pub(crate) fn leaf_may_contain(&self, leaf: u32, filter: BucketFilter) -> bool {
        self.leaves.get(leaf as usize).is_some_and(|bits| filter.matches(*bits))
    }

    /// Records that the row of `key` in `leaf` has changed, and that the leaf now has `count` keys.
    pub(super) fn record(&mut self, leaf: u32, count: u64, key: &Key) {
        if let Some(read) = self.partly_read.as_mut().filter(|read| read.leaf == leaf) {
            read.bits |= BucketFilter::of(key).0;
        }
        match count {
            0 => self.clear(std::iter::once(leaf)),
            _ => self.add(leaf, BucketFilter::of(key).0),
        }
    }

    fn add(&mut self, leaf: u32, bits: u64) {
        let at = leaf as usize;
        self.leaves.resize(self.leaves.len().max(at + 1), 0);
        self.leaves[at] |= bits;
        self.all |= bits;
    }

    fn clear(&mut self, leaves: impl Iterator<Item = u32>) {
        for leaf in leaves {
            if let Some(bits) = self.leaves.get_mut(leaf as usize) {
                *bits = 0;
            }
        }
        self.all = self.leaves.iter().fold(0, |all, bits| all | bits);
    }
}

impl ShardStore {
    /// Returns the first range of hashes in `first..=last` that may have rows of a bucket in `filters`, in any stored partition.
    ///
    /// The range ends before the next leaf that has only other rows, or with its partition.
    pub(crate) fn next_rows_of(&self, filters: &[BucketFilter], first: u64, last: u64) -> Option<(u64, u64)> {
        let partitions = self.partitions.iter_from(PartitionId::from_hash(KeyHash(first), self.depth).prefix);
        let partitions = partitions.take_while(|(id, _)| id.range().0 <= last);
        partitions.filter(|(_, entry)| entry.is_owned() || !planted!(IndexBuildOwnedOnly)).find_map(
            |(id, entry)| {
                let is_match =
                    |leaf: &u32| filters.iter().any(|filter| entry.buckets.leaf_may_contain(*leaf, *filter));
                let hashes = |leaf: u32| leaf_range(*id, self.leaf_bits, leaf);
                let is_wanted = |leaf: &u32| {
                    entry.leaf(*leaf).count > 0 && hashes(*leaf).1 >= first && hashes(*leaf).0 <= last
                };
                let leaves = (0..self.leaves_per_partition()).filter(is_wanted);
                let run = leaves.skip_while(|leaf| !is_match(leaf)).take_while(is_match).map(hashes);
                run.reduce(|one, other| (one.0, other.1)).map(|(from, to)| (from.max(first), to.min(last)))
            },
        )
    }

    /// Recomputes the bucket summary of the leaves of `partition` that a listing has read completely with this page.
    ///
    /// Skips the leaves that have changed since the partition had `change_count` at the start of the scan, because the page
    /// may lack those writes.
    pub(crate) fn refresh_summary(
        &mut self,
        partition: PartitionId,
        change_count: u64,
        scan: &KeyScan,
        page: &ScanPage,
    ) {
        let bits = self.leaf_bits;
        let Some(owned) = self.owned_mut(partition) else {
            return;
        };
        let (first, last) = scan.hashes;
        // The page has only some of the rows with the hash at which it resumed or stopped.
        let after = scan.after.as_ref().filter(|after| after.hash.0 == first);
        let earlier = owned.buckets.partly_read.take_if(|read| {
            after.is_some_and(|after| *after <= read.through)
                && leaf_range(partition, bits, read.leaf).0 <= first
        });
        let scanned_at = Some((owned.disk_id(), change_count));
        let is_current: Vec<_> =
            (0..1_u32 << bits).map(|leaf| owned.is_leaf_unchanged(leaf, scanned_at)).collect();
        let has_start = |leaf: u32| {
            let start = leaf_range(partition, bits, leaf).0;
            let starts_in_page = start > first || (start == first && after.is_none());
            // Another listing may have recorded `earlier` after a write that this page lacks.
            is_current[leaf as usize] && (starts_in_page || earlier.iter().any(|read| read.leaf == leaf))
        };
        let has_end = |leaf: u32| {
            let end = leaf_range(partition, bits, leaf).1;
            page.next.as_ref().map_or(end <= last, |next| end < next.hash.0)
        };
        let leaf_at = |row: &HashedKey| leaf_of(row.hash.0 << partition.depth, bits);

        let mut found = vec![0; 1 << bits];
        if let Some(read) = &earlier {
            found[read.leaf as usize] = read.bits;
        }
        let start = page.rows.partition_point(|(row, _)| row.hash.0 < partition.range().0);
        for (row, _) in page.rows[start..].iter().take_while(|(row, _)| partition.contains(row.hash)) {
            found[leaf_at(row) as usize] |= BucketFilter::of(&row.key).0;
        }
        owned.buckets.clear((0..1_u32 << bits).filter(|leaf| has_start(*leaf) && has_end(*leaf)));
        for leaf in 0..1_u32 << bits {
            if owned.leaf(leaf).count > 0 {
                owned.buckets.add(leaf, found[leaf as usize]);
            }
        }
        if let Some(next) =
            page.next.as_ref().filter(|next| partition.contains(next.hash) && has_start(leaf_at(next)))
        {
            let leaf = leaf_at(next);
            let read = PartlyReadLeaf { leaf, through: next.clone(), bits: found[leaf as usize] };
            owned.buckets.partly_read = Some(Box::new(read));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use gramme_api::{DEFAULT_TYPE, LWW_TYPE};
    use gramme_object::{GROUPED_TYPE, REDIS_TYPE};

    use super::*;

    #[test]
    fn redis_databases_and_built_in_types_have_distinct_bits() {
        let database = |number: u8| BucketFilter::new(REDIS_TYPE, Some(number.to_string().as_bytes())).0;
        assert_eq!((0..16).map(database).collect::<BTreeSet<_>>().len(), 16);
        let types = [DEFAULT_TYPE, LWW_TYPE, GROUPED_TYPE, REDIS_TYPE];
        assert_eq!(BTreeSet::from(types.map(|name| BucketFilter::new(name, None).0)).len(), 4);
    }
}
