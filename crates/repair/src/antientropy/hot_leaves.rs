//! Avoids scanning large Merkle leaves that differ only because writes are in flight.
//!
//! A key group lies in a single leaf. If it receives hundreds of writes per second, one of them is often in
//! flight while two replicas compare digests, and all its rows would be read for nothing. The digests of such
//! a leaf are therefore requested again, and one match is enough. If they never match, as between distant
//! sites, the leaf is compared and then skipped for a time that grows with its size. It is not skipped if the
//! peer is known to be missing data, or if a full sync is waiting for the comparison.

use std::collections::BTreeMap;

use gramme_ring::PartitionId;
use gramme_step::Instant;
use gramme_wire::peer::RangeDigest;

/// The minimum number of keys at which anti-entropy treats a Merkle leaf as large, and rechecks its digest
/// before scanning it. Key counts that differ by at least half this number indicate a real difference.
const LARGE_LEAF_KEYS: u64 = 256;
/// The maximum number of times that an anti-entropy exchange requests a large Merkle leaf's digest, in case
/// it differs only because of in-flight writes.
///
/// A leaf gets one request per [`LARGE_LEAF_KEYS`] keys, up to this limit. In a store with many millions of
/// keys, all leaves are large.
const MAX_RECHECKS: u8 = 16;
/// How long anti-entropy skips a large Merkle leaf after comparing it, in microseconds: the time per key and
/// the maximum.
const BACKOFF_PER_KEY_AND_MAX_US: (u64, u64) = (10_000, 600_000_000);

/// A Merkle leaf that differs: its index, the local digest and the peer's digest.
pub(super) type DifferingLeaf = (u32, RangeDigest, RangeDigest);

#[derive(Debug, Default)]
pub(super) struct HotLeaves {
    /// For each partition, the number of digest requests in the current anti-entropy exchange and the Merkle
    /// leaves that differed every time.
    rechecks: BTreeMap<PartitionId, (u8, Vec<u32>)>,
    backoff_until: BTreeMap<(PartitionId, u32), Instant>,
}

impl HotLeaves {
    /// Forgets which large Merkle leaves were being rechecked when a new anti-entropy exchange starts,
    /// because earlier results prove nothing about the current state.
    pub(super) fn start_exchange(&mut self, now: Instant) {
        self.rechecks.clear();
        self.backoff_until.retain(|_, expires_at| *expires_at > now);
    }

    /// Returns the Merkle leaves that keep differing and need a row comparison, or `None` to request the
    /// digests again because writes may be in flight.
    pub(super) fn filter_stable(
        &mut self,
        partition: PartitionId,
        mut leaves: Vec<DifferingLeaf>,
        may_back_off: bool,
        now: Instant,
    ) -> Option<Vec<DifferingLeaf>> {
        let (attempts, before) = self.rechecks.remove(&partition).unzip();
        leaves.retain(|(leaf, ..)| before.as_ref().is_none_or(|before| before.contains(leaf)));
        leaves.retain(|(leaf, ..)| !(may_back_off && self.backoff_until.contains_key(&(partition, *leaf))));
        let large = leaves.iter().filter(|(_, ours, theirs)| {
            ours.count >= LARGE_LEAF_KEYS && ours.count.abs_diff(theirs.count) < LARGE_LEAF_KEYS / 2
        });
        let attempts = attempts.unwrap_or(0) + 1;
        if attempts < MAX_RECHECKS
            && large.clone().any(|(_, ours, _)| u64::from(attempts) < ours.count / LARGE_LEAF_KEYS)
        {
            self.rechecks.insert(partition, (attempts, leaves.iter().map(|(leaf, ..)| *leaf).collect()));
            return None;
        }
        self.backoff_until.extend(large.map(|(leaf, ours, _)| {
            (
                (partition, *leaf),
                now + (ours.count * BACKOFF_PER_KEY_AND_MAX_US.0).min(BACKOFF_PER_KEY_AND_MAX_US.1),
            )
        }));
        Some(leaves)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hot_leaf_is_compared_after_repeated_mismatch_then_backs_off() {
        let (mut large, partition) = (HotLeaves::default(), PartitionId { prefix: 0, depth: 0 });
        let leaf = |number, count| (number, RangeDigest { count, sum: 1 }, RangeDigest { count, sum: 2 });
        let mut filter = |leaves: &[DifferingLeaf], may_back_off| {
            large.filter_stable(partition, leaves.to_vec(), may_back_off, Instant(0))
        };
        let (small, group) = (leaf(1, 9), leaf(2, 10_000));
        assert_eq!(filter(&[small, group], true), None);
        assert_eq!(filter(&[small, leaf(3, 9)], true), Some(vec![small]));
        assert_eq!(
            filter(&[leaf(4, 300)], true),
            Some(vec![leaf(4, 300)]),
            "comparing costs no more than a recheck"
        );
        for (may_back_off, compared) in [(true, vec![group]), (true, vec![]), (false, vec![group])] {
            assert_eq!((0..MAX_RECHECKS).find_map(|_| filter(&[group], may_back_off)), Some(compared));
        }
    }
}
