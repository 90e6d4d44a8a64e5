//! Orders a key's owners as its coordinators, in the same way on nodes and clients.
//!
//! The planner balances how many partitions each node owns, but not its position among their owners. The order
//! therefore comes from rendezvous hashing (Thaler and Ravishankar, 1998) instead. A node comes first for one in N
//! of the keys that it stores, and replacing one owner does not change the order of the others.

use std::ops::RangeInclusive;

use gramme_object::{Key, REDIS_TYPE};
use gramme_ring::{NodeId, PartitionId};

/// The base-2 logarithm of the number of hash slots in Redis Cluster.
const SLOT_BITS: u8 = 14;
static SLOT_CRC: crc::Crc<u16> = crc::Crc::<u16>::new(&crc::CRC_16_XMODEM);

/// One of 1,024 groups of keys that rank the nodes in the same order.
///
/// The groups and the order are part of the protocol, because nodes and clients of all releases must agree on them.
///
/// ```
/// use gramme_ring::{NodeId, PartitionId};
/// use gramme_router::RoutingGroup;
///
/// let group = RoutingGroup::of_partition(PartitionId { prefix: 7, depth: 10 });
/// let coordinator = [1, 2, 3].map(NodeId).into_iter().min_by_key(|owner| group.rank(*owner));
/// assert!(coordinator.is_some());
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoutingGroup(u16);

impl RoutingGroup {
    /// The base-2 logarithm of the number of groups.
    pub const BITS: u8 = 10;

    /// Returns the group of a key in `partition`.
    ///
    /// The group of a plain Redis key is a range of Redis Cluster hash slots, which Redis clients can compute. That of
    /// any other key follows from its partition, because the strict keys of a partition share one promise.
    #[must_use]
    pub fn of(key: &Key, partition: PartitionId) -> Self {
        match key.bucket_type() == REDIS_TYPE {
            true => Self(hash_slot(key.key()) >> (SLOT_BITS - Self::BITS)),
            false => Self::of_partition(partition),
        }
    }

    /// Returns the group of a partition. Splitting 1,024 or more partitions changes no key's group.
    #[must_use]
    pub const fn of_partition(partition: PartitionId) -> Self {
        Self((partition.range().0 >> (64 - Self::BITS)) as u16)
    }

    /// Returns all groups, in the order of their hash slots.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..1 << Self::BITS).map(Self)
    }

    /// Returns the Redis Cluster [hash slots](hash_slot) of the group's plain Redis keys.
    #[must_use]
    pub const fn slots(self) -> RangeInclusive<u16> {
        let shift = SLOT_BITS - Self::BITS;
        (self.0 << shift)..=(((self.0 + 1) << shift) - 1)
    }

    /// Returns the rank of `node` as a coordinator of this group. The lowest is preferred, and no two nodes have the
    /// same rank.
    #[must_use]
    pub const fn rank(self, node: NodeId) -> u64 {
        mix(mix(self.0 as u64 + 1) ^ node.0)
    }
}

/// The finalizer of SplitMix64, which is a bijection.
const fn mix(x: u64) -> u64 {
    let x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}

/// Returns the Redis Cluster hash slot of a key, from 0 to 16,383. It depends only on the `{hash tag}` if the key has one.
#[must_use]
pub fn hash_slot(key: &[u8]) -> u16 {
    let after_brace = key.iter().position(|byte| *byte == b'{').map(|open| &key[open + 1..]);
    let tag = after_brace.and_then(|rest| Some(&rest[..rest.iter().position(|byte| *byte == b'}')?]));
    SLOT_CRC.checksum(tag.filter(|tag| !tag.is_empty()).unwrap_or(key)) % (1 << SLOT_BITS)
}

#[cfg(test)]
mod tests {
    use gramme_ring::{Layout, Member, PlanRequest, plan};

    use super::*;

    #[test]
    fn hash_slots_match_redis_cluster() {
        assert_eq!([&b"foo"[..], b"123456789", b""].map(hash_slot), [12_182, 0x31c3, 0]);
        assert_eq!([&b"a{foo}b"[..], b"{foo}{bar}"].map(hash_slot), [12_182; 2]);
        assert_eq!(hash_slot(b"a{{foo}}"), hash_slot(b"{foo"));
        assert_ne!(hash_slot(b"{}{foo}"), 12_182);
    }

    /// Returns the coordinator of each partition.
    fn coordinators(layout: &Layout) -> Vec<NodeId> {
        let first =
            |id| layout.read_owners(id).min_by_key(|owner| RoutingGroup::of_partition(id).rank(*owner));
        layout.partitions().filter_map(first).collect()
    }

    #[test]
    fn shares_follow_data_and_few_keys_move() {
        let member =
            |id: u64| Member::from_name(&format!("n{id}")).with_weight(if id == 5 { 200 } else { 100 });
        let mut layout = plan(&PlanRequest::new(&[member(1)], 1, 10)).expect("a plan").layout;
        for ids in [1..=3, 1..=4, 1..=8, 2..=8] {
            let members: Vec<_> = ids.map(member).collect();
            let next =
                plan(&PlanRequest::new(&members, 3, 10).with_previous(Some(&layout))).expect("a plan").layout;
            let before = coordinators(&layout);
            let after = coordinators(&next);
            for (node, partitions) in next.partitions_per_node() {
                let coordinated = after.iter().filter(|owner| **owner == node).count() as u32;
                assert!(
                    (3 * coordinated).abs_diff(partitions) < partitions / 4,
                    "{coordinated} of {partitions}"
                );
            }
            let moved = before.iter().zip(&after).filter(|(old, new)| old != new).count();
            assert!(moved <= next.moves_since(&layout).count() * 2 / 3, "{moved} coordinators have changed");
            layout = next;
        }
    }

    #[test]
    fn rank_is_same_in_every_release() {
        let key = |bucket_type| Key::new(bucket_type, "0", "foo").expect("a key");
        let partition = PartitionId { prefix: 5, depth: 12 };
        assert_eq!(RoutingGroup::of(&key(REDIS_TYPE), partition), RoutingGroup(761));
        assert_eq!(RoutingGroup::of(&key("strict"), partition), RoutingGroup(1));
        assert_eq!(RoutingGroup(761).rank(NodeId(7)), 0x1b8a_dbd8_8acf_2e85);
    }
}
