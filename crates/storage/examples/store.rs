//! Writes an object durably, reopens the store, and reads the object: `cargo run -p gramme-storage --example store`.
#![allow(clippy::print_stdout, reason = "command-line program")]

use std::error::Error;
use std::sync::mpsc;

use bytes::Bytes;
use gramme_merkle::{Digest, Leaf, leaf_of};
use gramme_ring::{KeyHash, PartitionId};
use gramme_storage::{
    BatchOp, CommitEvent, EngineKind, Hooks, Namespace, Options, RowKey, Store, WriteBatch,
};

/// The number of leading hash bits that select the partition. The next `LEAF_BITS` bits select the Merkle
/// leaf.
const DEPTH: u8 = 4;
const LEAF_BITS: u8 = 4;

fn main() -> Result<(), Box<dyn Error>> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("store");
    let options = Options::new(EngineKind::Sled, LEAF_BITS);
    Store::create(&path, [7; 16], &options)?;

    let name = RowKey { namespace: Namespace::Data, hash: 0x1234 << 48, key: Bytes::from_static(b"cart") };
    let opened = Store::open(&path, options, Hooks::on_commit(|_| ()))?;
    println!("a new store is at batch {}", opened.last_sequence);
    opened.store.close();

    let (sender, commits) = mpsc::channel();
    let opened = Store::open(
        &path,
        options,
        Hooks::on_commit(move |commit| {
            // The receiver may already be dropped during shutdown.
            let _ = sender.send(commit);
        }),
    )?;
    let sequence = opened.store.submit(batch(&name, "book, pen"), true);
    // A write may be acknowledged only when it is durable.
    while !matches!(commits.recv()?, CommitEvent::Synced { through } if through >= sequence) {}
    println!("batch {sequence} is durable");
    opened.store.close();

    let opened = Store::open(&path, options, Hooks::on_commit(|_| ()))?;
    println!("no corruption: {}, at batch {}", opened.corrupt_partitions.is_empty(), opened.last_sequence);
    println!("{:?}", opened.store.get(&name)?.map(|row| row.value));
    opened.store.close();
    Ok(())
}

/// Builds a batch that writes an object along with its Merkle leaf and partition total, which the store uses
/// to verify the data.
fn batch(name: &RowKey, value: &'static str) -> WriteBatch {
    let partition = PartitionId::from_hash(KeyHash(name.hash), DEPTH);
    let number = leaf_of(name.hash << DEPTH, LEAF_BITS);
    let digest = Digest::new(&name.key, value.as_bytes());
    let mut leaf = Leaf::default();
    leaf.replace(None, Some(digest));
    WriteBatch::new(vec![
        BatchOp::PutObject {
            name: name.clone(),
            digest,
            value: Bytes::from_static(value.as_bytes()),
            layers: Box::default(),
        },
        BatchOp::Leaf { partition, number, leaf },
        BatchOp::Partition { partition, total: leaf, record: Bytes::from_static(b"ours") },
    ])
}
