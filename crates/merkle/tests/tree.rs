//! Tests that an incrementally updated tree equals a rebuilt one, and that a diff finds exactly the differing
//! leaves.

use std::collections::{BTreeMap, BTreeSet};

use gramme_merkle::{DiffError, Digest, Leaf, Tree, TreeDiff};
use proptest::prelude::*;

const BITS: u8 = 6;

fn build_tree(keys: &BTreeMap<u64, Digest>) -> Tree {
    let mut tree = Tree::new(BITS);
    for (&hash, &digest) in keys {
        tree.replace(hash, None, Some(digest));
    }
    tree
}

proptest! {
    #[test]
    fn incremental_equals_rebuilt(writes in prop::collection::vec((0..64_u64, any::<Option<u128>>()), 0..80)) {
        let mut keys = BTreeMap::new();
        let mut tree = Tree::new(BITS);
        for (key, digest) in writes {
            let hash = key.wrapping_mul(0x0765_4321_0fed_cba9);
            let digest = digest.map(Digest);
            let old = match digest {
                Some(digest) => keys.insert(hash, digest),
                None => keys.remove(&hash),
            };
            tree.replace(hash, old, digest);
        }
        let rebuilt = build_tree(&keys);
        for depth in 0..=BITS {
            for prefix in 0..1 << depth {
                prop_assert_eq!(tree.total(depth, prefix), rebuilt.total(depth, prefix));
            }
        }
        prop_assert_eq!(tree.total(0, 0).count, keys.len() as u64);
        prop_assert_eq!(tree.total(1, 1).count, keys.keys().filter(|hash| *hash >> 63 == 1).count() as u64);
    }

    #[test]
    fn leaf_encoding_round_trips(count in any::<u64>(), sum in any::<u128>()) {
        let leaf = Leaf { count, sum };
        prop_assert_eq!(Leaf::from_bytes(&leaf.to_bytes()), Some(leaf));
        prop_assert_eq!(Leaf::from_bytes(&leaf.to_bytes()[1..]), None);
    }
}

/// Returns the leaves in which two trees differ and the number of sums that were sent.
fn diff_trees(ours: &Tree, theirs: &Tree) -> (BTreeSet<u32>, usize) {
    let mut diff = TreeDiff::new(ours);
    let mut leaves = BTreeSet::new();
    let mut sums = 0;
    while let Some(request) = diff.next_request() {
        assert!(request.subtree_count() <= 256);
        sums += request.subtree_count();
        let response = theirs.respond(request).expect("valid request");
        leaves.extend(diff.handle_response(ours, &response).expect("valid response"));
    }
    (leaves, sums)
}

proptest! {
    #[test]
    fn diff_finds_exactly_differing_leaves(
        bits in 0..=11_u8,
        ours in prop::collection::btree_map(any::<u16>(), 0..3_u8, 0..200),
        changes in prop::collection::btree_map(any::<u16>(), 0..3_u8, 0..200),
    ) {
        let mut theirs = ours.clone();
        theirs.extend(changes);
        let build_tree = |keys: &BTreeMap<u16, u8>| {
            let mut tree = Tree::new(bits);
            for (key, version) in keys {
                tree.add(&key.to_le_bytes(), &[*version]);
            }
            tree
        };
        let one = build_tree(&ours);
        let other = build_tree(&theirs);
        let changed = theirs.iter().filter(|(key, version)| ours.get(key) != Some(version));
        let leaves: BTreeSet<_> = changed.map(|(key, _)| one.leaf_of_key(&key.to_le_bytes())).collect();
        prop_assert_eq!(diff_trees(&one, &other).0, leaves);
    }
}

#[test]
fn diff_traffic_grows_with_difference() {
    let mut ours = Tree::new(12);
    for key in 0..10_000_u32 {
        ours.add(&key.to_le_bytes(), b"1");
    }
    let mut theirs = ours.clone();
    assert_eq!(diff_trees(&ours, &theirs), (BTreeSet::new(), 1));
    theirs.subtract(&7_u32.to_le_bytes(), b"1");
    theirs.add(&7_u32.to_le_bytes(), b"2");
    // One sum for the root, and 16 for each of the three rounds of four levels.
    assert_eq!(diff_trees(&ours, &theirs), (BTreeSet::from([ours.leaf_of_key(&7_u32.to_le_bytes())]), 49));
}

#[test]
fn emptied_tree_equals_new_tree() {
    let mut tree = Tree::new(4);
    tree.add(b"key", b"1");
    assert_ne!(tree, Tree::new(4));
    tree.subtract(b"key", b"1");
    assert_eq!(tree, Tree::new(4));
}

#[test]
fn trees_of_different_depths_are_rejected_by_both_sides() {
    let ours = Tree::new(12);
    let theirs = Tree::new(10);
    let mismatch = DiffError::DepthMismatch { requester: 12, responder: 10 };
    let mut diff = TreeDiff::new(&ours);
    assert_eq!(theirs.respond(diff.next_request().expect("first request")), Err(mismatch));
    let other = TreeDiff::new(&theirs);
    let response = theirs.respond(other.next_request().expect("first request")).expect("same depth");
    assert_eq!(diff.handle_response(&ours, &response), Err(mismatch));
}

#[test]
fn duplicate_response_is_rejected_and_changes_nothing() {
    let ours = Tree::new(12);
    let mut theirs = Tree::new(12);
    theirs.add(b"key", b"1");
    let mut diff = TreeDiff::new(&ours);
    let mut leaves = Vec::new();
    while let Some(request) = diff.next_request() {
        let response = theirs.respond(request).expect("valid request");
        leaves.extend(diff.handle_response(&ours, &response).expect("valid response"));
        assert_eq!(diff.handle_response(&ours, &response), Err(DiffError::UnexpectedResponse));
    }
    assert_eq!(leaves, [ours.leaf_of_key(b"key")]);
}

#[test]
fn digest_separates_key_from_clock() {
    assert_ne!(Digest::new(b"ab", b"c"), Digest::new(b"a", b"bc"));
    // Digests are persisted, so this value must never change.
    assert_eq!(Digest::new(b"key", b"clock").0, GOLDEN);
}

const GOLDEN: u128 = 324456733789575380543306136937813648278;

#[test]
fn split_trees_equal_rebuilt_trees() {
    let keys: BTreeMap<u64, Digest> = (0..64_u64).map(|key| (key << 58 | 5, Digest(1 << key))).collect();
    let halves = build_tree(&keys).split();
    for (upper, half) in (0..).zip(&halves) {
        let mut own = Tree::new(BITS - 1);
        for (hash, digest) in keys.iter().filter(|(hash, _)| *hash >> 63 == upper) {
            own.replace(hash << 1, None, Some(*digest));
        }
        assert_eq!((half, half.total(0, 0).count), (&own, 32));
    }
    let [lower, upper] = Tree::new(BITS).split();
    assert_eq!((lower.bits(), upper.total(0, 0)), (BITS - 1, Leaf::default()));
}
