//! Entry points for the fuzz target `fuzz/targets/replica.rs`. Not part of the crate's API.
use bytes::Bytes;
use gramme_api::SigningKeys;
use gramme_cluster::Buckets;
use gramme_merkle::Tree;
use gramme_object::Key;
use gramme_shard::{NewEpoch, Partition};
use gramme_step::{StoredPartition, StoredState};
use gramme_vclock::{Actor, Context};

/// Fuzzing entry point that decodes `input` as stored partition, bucket property and rollback detection
/// records, and as a client's signed causal context.
pub fn records(input: &[u8]) {
    let bytes = Bytes::copy_from_slice(input);
    let id = gramme_ring::PartitionId { prefix: 0, depth: 0 };
    let new_epoch = NewEpoch { actor: Actor(1), disk_id: 1, started_at_us: 1 };
    let stored = |record, deltas| StoredPartition { record, deltas, ..StoredPartition::default() };
    for stored in [stored(bytes.clone(), Vec::new()), stored(Bytes::new(), vec![bytes.clone()])] {
        let _ = Partition::open(id, &stored, Tree::new(0), new_epoch);
    }
    let name = Bytes::from_static(b"properties/");
    let _ = Buckets::from_meta(&[(name, bytes.clone())].into(), gramme_base::ClusterVersion::TEST_NEXT);
    let mut recovered = StoredState::default();
    for name in ["lineage", "heard"] {
        recovered.meta.insert(Bytes::from_static(name.as_bytes()), bytes.clone());
    }
    let layout = gramme_ring::plan(&gramme_ring::PlanRequest::new(
        &[gramme_ring::Member::new(gramme_ring::NodeId(1))],
        1,
        0,
    ));
    if let Ok(planned) = layout {
        let map = gramme_cluster::PartitionMap::new(planned.layout, gramme_ring::Partitioner::new([1; 32]));
        let _ = gramme_cluster::RollbackDetector::new(&map, &recovered, 1);
    }
    let signing_keys = SigningKeys { current: (1, [1; 32]), previous: Some((2, [2; 32])) };
    let Ok(key) = Key::new("default", "b", "k") else { return };
    // Random input cannot forge a valid MAC.
    assert!(signing_keys.verify(&key, input).is_err() || input.is_empty());
    let mut rest = input;
    if let Ok(context) = Context::decode(&mut rest) {
        assert_eq!(signing_keys.verify(&key, &signing_keys.sign(&key, &context)), Ok(context));
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    /// Runs the fuzzer's saved corpus as a regular test.
    #[test]
    fn fuzz_corpus_causes_no_panic() {
        let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/corpus/replica");
        for entry in std::fs::read_dir(corpus).expect("a corpus") {
            super::records(&std::fs::read(entry.expect("an entry").path()).expect("an input"));
        }
    }
}
