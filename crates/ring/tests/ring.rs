//! Tests of the stable API, in which nodes have names.

use gramme_ring::{Node, Ring, RingError};

const HOSTS: [&str; 4] = ["a", "b", "c", "d"];

fn new_ring(replicas: u8, depth: u8) -> Ring {
    Ring::new(HOSTS, replicas, depth).expect("valid ring")
}

#[test]
fn lookups_agree_with_each_other() {
    let ring = new_ring(2, 4);
    for key in (0..50_u32).map(u32::to_be_bytes) {
        let owners = Vec::from_iter(ring.owners(key));
        let mut list = ring.preference_list(key);
        assert_eq!((&owners[..], owners[0]), (&list[..2], ring.owner(key)));
        assert!(ring.partition_owners(ring.partition_of(key)).expect("valid partition").eq(owners));
        list.sort_unstable();
        assert_eq!(list, HOSTS);
    }
    assert_eq!(ring.partitions(), 0..16);
    assert!(ring.partition_owners(16).is_none());
}

#[test]
fn node_order_does_not_matter() {
    assert_eq!(Ring::new(HOSTS.iter().rev(), 2, 4), Ok(new_ring(2, 4)));
}

/// The vector is from appendix A of the SipHash paper, whose hash starts with `a129`.
#[test]
fn partition_of_key_is_stable_and_survives_replanning() {
    let key: [u8; 15] = std::array::from_fn(|at| at as u8);
    let ring = new_ring(1, 8).with_hash_key(std::array::from_fn(|at| at as u8));
    assert_eq!(ring.partition_of(key), 0xa1);
    assert_eq!(ring.replan(["e"]).expect("valid ring").partition_of(key), 0xa1);
    assert_eq!(new_ring(1, 8).with_hash_key([0; 16]), new_ring(1, 8));
}

#[test]
fn removal_moves_only_partitions_of_removed_node() {
    let before = new_ring(1, 6);
    let after = before.replan(&HOSTS[1..]).expect("valid ring");
    let moves = after.moves_since(&before).expect("same partitions");
    assert_eq!((moves.len(), before.version(), after.version()), (16, 1, 2));
    for moved in moves {
        assert_eq!(moved.from, "a");
        assert!(after.partition_owners(moved.partition).expect("valid partition").eq([moved.to]));
    }
}

#[test]
fn replica_count_can_change() {
    let ring = new_ring(1, 4).replan_replicas(4).expect("valid ring");
    assert_eq!((ring.replicas(), ring.owners("key").count()), (4, 4));
    assert_eq!(ring.replan_replicas(5), Err(RingError::TooFewNodes { nodes: 4, replicas: 5 }));
}

#[test]
fn partitions_follow_weights() {
    let nodes = [Node::new("a"), Node::new("b").with_weight(300), Node::new("c").with_weight(0)];
    let ring = Ring::new(nodes, 1, 4).expect("valid ring");
    assert_eq!(Vec::from_iter(ring.partitions_per_node()), [("a", 4), ("b", 12), ("c", 0)]);
}

#[test]
fn zone_imbalance_is_reported() {
    let imbalanced = |zones: [&str; 4]| {
        let nodes = HOSTS.into_iter().zip(zones).map(|(name, zone)| Node::new(name).with_zone(zone));
        Ring::new(nodes, 4, 1).expect("valid ring").zone_imbalanced_partitions()
    };
    assert_eq!(imbalanced(["x", "x", "x", "y"]), [0, 1]);
    assert!(imbalanced(["x", "x", "y", "y"]).is_empty());
}

#[test]
fn invalid_arguments_are_rejected() {
    assert_eq!(Ring::new(["a", "b", "a"], 1, 4), Err(RingError::DuplicateNode("a".to_owned())));
    assert_eq!(Ring::new(&HOSTS[..0], 1, 4), Err(RingError::TooFewNodes { nodes: 0, replicas: 1 }));
    assert_eq!(Ring::new(HOSTS, 0, 4), Err(RingError::OutOfRange));
    assert_eq!(Ring::new(HOSTS, 1, 17), Err(RingError::OutOfRange));
    for other in [new_ring(1, 5), new_ring(1, 4).with_hash_key([1; 16])] {
        assert_eq!(new_ring(1, 4).moves_since(&other), Err(RingError::DifferentPartitions));
    }
}
