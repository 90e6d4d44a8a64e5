//! Large leaves that only seem to differ.
//!
//! A group lies in one leaf. If it takes hundreds of writes a second, one of them is often on its way while two replicas compare
//! their sums, and all its rows would be read for nothing. So the sums of such a leaf are asked for again: once equal is enough. If
//! they never are, as between distant sites, the leaf is compared, and then rests for a time that grows with its size. It does not
//! rest if the peer is known to lack something, or if anything waits for the comparison.

use std::collections::BTreeMap;

use gramme_ring::PartitionId;
use gramme_step::Instant;
use gramme_wire::peer::Sum;

/// From how many keys on a leaf is large. If one replica has half as many more, the difference is real.
const LARGE: u64 = 256;
/// How often its sums are asked for at most: once for each [`LARGE`] keys. In a store of many millions of keys all leaves are large.
const TRIES: u8 = 16;
/// How long it rests for each key, and at most, in microseconds.
const REST: (u64, u64) = (10_000, 600_000_000);

/// A leaf's number, our sum, and the peer's.
pub(super) type Differing = (u32, Sum, Sum);

#[derive(Debug, Default)]
pub(super) struct Large {
    /// How often the present exchange has asked for a partition, and the leaves that have differed each time.
    doubted: BTreeMap<PartitionId, (u8, Vec<u32>)>,
    resting: BTreeMap<(PartitionId, u32), Instant>,
}

impl Large {
    /// An exchange begins. Leaves that were equal before prove nothing for it.
    pub(super) fn begin(&mut self, now: Instant) {
        self.doubted.clear();
        self.resting.retain(|_, until| *until > now);
    }

    /// The leaves whose rows must be compared. `None` if the partition's sums are to be asked for again.
    pub(super) fn sift(
        &mut self,
        partition: PartitionId,
        mut leaves: Vec<Differing>,
        may_rest: bool,
        now: Instant,
    ) -> Option<Vec<Differing>> {
        let (tries, before) = self.doubted.remove(&partition).unzip();
        leaves.retain(|(leaf, ..)| before.as_ref().is_none_or(|before| before.contains(leaf)));
        leaves.retain(|(leaf, ..)| !(may_rest && self.resting.contains_key(&(partition, *leaf))));
        let large = leaves
            .iter()
            .filter(|(_, ours, theirs)| ours.count >= LARGE && ours.count.abs_diff(theirs.count) < LARGE / 2);
        let tries = tries.unwrap_or(0) + 1;
        if tries < TRIES && large.clone().any(|(_, ours, _)| u64::from(tries) < ours.count / LARGE) {
            self.doubted.insert(partition, (tries, leaves.iter().map(|(leaf, ..)| *leaf).collect()));
            return None;
        }
        self.resting.extend(
            large.map(|(leaf, ours, _)| ((partition, *leaf), now + (ours.count * REST.0).min(REST.1))),
        );
        Some(leaves)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_leaf_is_compared_if_it_differs_every_time_and_then_rests_unless_needed() {
        let (mut large, partition) = (Large::default(), PartitionId { prefix: 0, depth: 0 });
        let leaf = |number, count| (number, Sum { count, sum: 1 }, Sum { count, sum: 2 });
        let mut sift =
            |leaves: &[Differing], may_rest| large.sift(partition, leaves.to_vec(), may_rest, Instant(0));
        let (small, group) = (leaf(1, 9), leaf(2, 10_000));
        assert_eq!(sift(&[small, group], true), None);
        assert_eq!(sift(&[small, leaf(3, 9)], true), Some(vec![small]));
        assert_eq!(
            sift(&[leaf(4, 300)], true),
            Some(vec![leaf(4, 300)]),
            "it costs no more than asking again"
        );
        for (may_rest, compared) in [(true, vec![group]), (true, vec![]), (false, vec![group])] {
            assert_eq!((0..TRIES).find_map(|_| sift(&[group], may_rest)), Some(compared));
        }
    }
}
