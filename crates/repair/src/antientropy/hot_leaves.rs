//! Avoids scanning large Merkle leaves that differ only because writes are in flight.
//!
//! A key group lies in a single leaf. If it receives hundreds of writes per second, one of them is often in
//! flight while two replicas compare digests, and all its rows would be read for nothing. The digests of such
//! a leaf are therefore requested again, and one match is enough. If they never match, as between distant
//! sites, the leaf is compared and then skipped for a time that grows with its size. It is not skipped if the
//! peer is known to be missing data, or if a full sync is waiting for the comparison.
//!
//! Size alone does not indicate a key group, because all leaves of a large store are large. Ordinary keys are
//! spread evenly, so only the keys beyond twice the size of the partition's median leaf count.

use std::collections::BTreeMap;

use gramme_ring::PartitionId;
use gramme_step::Instant;
use gramme_wire::peer::RangeDigest;

/// The minimum number of excess keys at which anti-entropy treats a Merkle leaf as large, and rechecks its digest
/// before scanning it. Key counts that differ by at least half this number indicate a real difference.
const LARGE_LEAF_KEYS: u64 = 256;
/// The maximum number of times that an anti-entropy exchange requests a large Merkle leaf's digest, in case
/// it differs only because of in-flight writes.
///
/// A leaf gets one request per [`LARGE_LEAF_KEYS`] excess keys, up to this limit.
const MAX_RECHECKS: u8 = 16;
/// How long anti-entropy skips a large Merkle leaf after comparing it, in microseconds: the time per key and
/// the maximum.
const BACKOFF_PER_KEY_AND_MAX_US: (u64, u64) = (10_000, 600_000_000);

/// A Merkle leaf that differs: its index, the local digest and the peer's digest.
pub(super) type DifferingLeaf = (u32, RangeDigest, RangeDigest);

/// Returns the number of keys that a leaf can have without containing a large key group, given the non-empty
/// leaves of a partition with 2^`bits` leaves.
pub(super) fn ordinary_leaf_keys(leaves: &[(u32, RangeDigest)], bits: u8) -> u64 {
    let mut counts: Vec<u64> = leaves.iter().map(|(_, digest)| digest.count).collect();
    counts.resize(1 << bits, 0);
    let median = (counts.len() - 1) / 2;
    2 * *counts.select_nth_unstable(median).1
}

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
    /// digests again because writes may be in flight. `ordinary_keys` is the result of [`ordinary_leaf_keys`].
    pub(super) fn filter_stable(
        &mut self,
        partition: PartitionId,
        mut leaves: Vec<DifferingLeaf>,
        ordinary_keys: u64,
        may_back_off: bool,
        now: Instant,
    ) -> Option<Vec<DifferingLeaf>> {
        let (attempts, before) = self.rechecks.remove(&partition).unzip();
        leaves.retain(|(leaf, ..)| before.as_ref().is_none_or(|before| before.contains(leaf)));
        leaves.retain(|(leaf, ..)| !(may_back_off && self.backoff_until.contains_key(&(partition, *leaf))));
        let excess = |digest: &RangeDigest| digest.count.saturating_sub(ordinary_keys);
        let large = leaves.iter().filter(|(_, ours, theirs)| {
            excess(ours) >= LARGE_LEAF_KEYS && ours.count.abs_diff(theirs.count) < LARGE_LEAF_KEYS / 2
        });
        let attempts = attempts.unwrap_or(0) + 1;
        if attempts < MAX_RECHECKS
            && large.clone().any(|(_, ours, _)| u64::from(attempts) < excess(ours) / LARGE_LEAF_KEYS)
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
    fn ordinary_leaf_is_requested_once_and_never_skipped_at_any_size() {
        let partition = PartitionId { prefix: 0, depth: 0 };
        for keys in [260, 4_160, 1_000_000] {
            let digest = |count| RangeDigest { count, sum: 1 };
            let mut ours: Vec<_> = (0..64_u32).map(|leaf| (leaf, digest(keys + u64::from(leaf)))).collect();
            ours[0].1.count = 3 * keys + 10_000;
            let differing = |at: usize| vec![(ours[at].0, ours[at].1, digest(ours[at].1.count + 1))];
            let mut hot = HotLeaves::default();
            let mut filter =
                |leaves| hot.filter_stable(partition, leaves, ordinary_leaf_keys(&ours, 6), true, Instant(0));
            for _ in 0..2 {
                assert_eq!(filter(differing(63)), Some(differing(63)));
            }
            assert_eq!(filter(differing(0)), None, "a key group is still rechecked");
        }
    }

    #[test]
    fn hot_leaf_is_compared_after_repeated_mismatch_then_backs_off() {
        let mut large = HotLeaves::default();
        let partition = PartitionId { prefix: 0, depth: 0 };
        let leaf = |number, count| (number, RangeDigest { count, sum: 1 }, RangeDigest { count, sum: 2 });
        let mut filter = |leaves: &[DifferingLeaf], may_back_off| {
            large.filter_stable(partition, leaves.to_vec(), 0, may_back_off, Instant(0))
        };
        let small = leaf(1, 9);
        let group = leaf(2, 10_000);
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
