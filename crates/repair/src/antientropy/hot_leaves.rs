//! Large leaves that only seem to differ.
//!
//! A group lies in one leaf. If it takes hundreds of writes a second, one of them is often on its way while two replicas compare
//! their sums, and all its rows would be read for nothing. So the sums of such a leaf are asked for again: once equal is enough. If
//! they never are, as between distant sites, the leaf is compared, and then rests for a time that grows with its size. It does not
//! rest if the peer is known to lack something, or if anything waits for the comparison.

use std::collections::BTreeMap;

use gramme_ring::PartitionId;
use gramme_step::Instant;
use gramme_wire::peer::RangeDigest;

/// From how many keys on a leaf is large. If one replica has half as many more, the difference is real.
const LARGE_LEAF_KEYS: u64 = 256;
/// How often its sums are asked for at most: once for each [`LARGE_LEAF_KEYS`] keys. In a store of many millions of keys all leaves are large.
const MAX_RECHECKS: u8 = 16;
/// How long it rests for each key, and at most, in microseconds.
const BACKOFF_PER_KEY_AND_MAX_US: (u64, u64) = (10_000, 600_000_000);

/// A leaf's number, our sum, and the peer's.
pub(super) type DifferingLeaf = (u32, RangeDigest, RangeDigest);

#[derive(Debug, Default)]
pub(super) struct HotLeaves {
    /// How often the present exchange has asked for a partition, and the leaves that have differed each time.
    rechecks: BTreeMap<PartitionId, (u8, Vec<u32>)>,
    backoff_until: BTreeMap<(PartitionId, u32), Instant>,
}

impl HotLeaves {
    /// An exchange begins. Leaves that were equal before prove nothing for it.
    pub(super) fn start_exchange(&mut self, now: Instant) {
        self.rechecks.clear();
        self.backoff_until.retain(|_, expires_at| *expires_at > now);
    }

    /// The leaves whose rows must be compared. `None` if the partition's sums are to be asked for again.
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
            "it costs no more than asking again"
        );
        for (may_back_off, compared) in [(true, vec![group]), (true, vec![]), (false, vec![group])] {
            assert_eq!((0..MAX_RECHECKS).find_map(|_| filter(&[group], may_back_off)), Some(compared));
        }
    }
}
