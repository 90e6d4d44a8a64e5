//! Creates and opens stores.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use gramme_log::raw::LogWriter;
use gramme_log::raw::create_private_dir;
use gramme_merkle::Leaf;
use gramme_ring::PartitionId;

use crate::buffer::Buffer;
use crate::corruption_marker::CorruptionMarker;
use crate::directory::{Directory, Identity};
use crate::engine::EngineKind;
use crate::error::OpenError;
use crate::events::Hooks;
use crate::manifest::Manifest;
use crate::options::Options;
use crate::recovery::RecoveredStore;
use crate::shared::Shared;
use crate::store::Store;
use crate::verify::Corruption;

/// An open store, with everything that its owner keeps in memory.
#[derive(Debug)]
pub struct OpenedStore {
    pub store: Store,
    /// The sequence of the last committed batch.
    pub last_sequence: u64,
    pub partitions: BTreeMap<PartitionId, PartitionRow>,
    /// The node's own records, by name.
    pub meta: BTreeMap<Bytes, Bytes>,
    /// Partitions that may lack acknowledged writes, and why. Their totals and leaves are those of what is left.
    pub corrupt_partitions: BTreeMap<PartitionId, Corruption>,
    /// Whether the last batches or records of the node itself may be missing too.
    pub lost_metadata: bool,
    /// The sum over the hinted objects for each target, if all rows were read. The store does not know which ones there should
    /// be.
    pub hints: Option<BTreeMap<(u64, u8), Leaf>>,
}

/// The stored record of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionRow {
    /// The sum over all keys of the partition.
    pub total: Leaf,
    /// The last complete record.
    pub record: Bytes,
    /// The notes after that record, in order. After a crash, some may be duplicated or older than the record.
    pub deltas: Vec<Bytes>,
    /// The non-empty leaves of the partition's hash tree, by number.
    pub leaves: BTreeMap<u32, Leaf>,
}

impl Store {
    /// Creates a new, empty store in the directory `path`, and closes it again.
    ///
    /// # Errors
    /// [`OpenError::Exists`] if there is already a store, or an error of the operating system.
    pub fn create(path: &Path, id: [u8; 16], options: &Options) -> Result<(), OpenError> {
        create_private_dir(path).map_err(OpenError::io(path))?;
        let directory = Directory::lock(path)?;
        match directory.read_identity() {
            Err(OpenError::Missing(_)) => {}
            Ok(_) => return Err(OpenError::Exists(path.to_owned())),
            Err(error) => return Err(error),
        }
        for part in [directory.log(), directory.engine(0)] {
            create_private_dir(&part).map_err(OpenError::io(&part))?;
        }
        // Remove the remains of an interrupted creation. They contain no data, because the identity is written last.
        for part in [directory.log(), directory.engine(0)] {
            std::fs::remove_dir_all(&part).map_err(OpenError::io(&part))?;
            create_private_dir(&part).map_err(OpenError::io(&part))?;
        }
        let log = directory.log();
        LogWriter::create(&log, id, 1, 0).map_err(OpenError::io(&log))?;
        let kind = options.engine.unwrap_or_default();
        kind.open(&directory.engine(0))?.sync()?;
        let manifest =
            Manifest { store_id: id, sequence: 0, first_segment: 1, engine: 0, totals: BTreeMap::new() };
        manifest.write(&directory.manifest()).map_err(OpenError::io(directory.manifest()))?;
        directory.create_reserve();
        // Sync the parent directory too. Otherwise the whole store could disappear after a loss of power.
        if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            gramme_log::raw::sync_directory(parent).map_err(OpenError::io(parent))?;
        }
        directory.write_identity(&Identity { id, leaf_bits: options.leaf_bits, engine: kind })
    }

    /// Checks that no other process uses the store in `path`. This does not open the store, because each opening counts as a
    /// start of the node, which it announces to the other nodes.
    ///
    /// # Errors
    /// [`OpenError::Locked`], [`OpenError::Missing`] or an error of the operating system.
    pub fn check_unused(path: &Path) -> Result<(), OpenError> {
        if !path.is_dir() {
            return Err(OpenError::Missing(path.to_owned()));
        }
        Directory::lock(path).map(drop)
    }

    /// Opens the store in `path` and replays its log. If the engine cannot prove by itself that its rows are whole, or damage
    /// was found, this also reads all rows.
    ///
    /// If something is damaged, the store opens with what can be read, and says what is missing. Call [`Store::clear_corruption_marker`] once
    /// that is recorded. Until then, every opening finds the same damage.
    ///
    /// # Errors
    /// [`OpenError`] if the store is in use or does not exist, or if too much is damaged.
    pub fn open(path: &Path, options: Options, hooks: Hooks) -> Result<OpenedStore, OpenError> {
        if !path.is_dir() {
            return Err(OpenError::Missing(path.to_owned()));
        }
        create_private_dir(path).map_err(OpenError::io(path))?;
        let directory = Directory::lock(path)?;
        let recovered = match RecoveredStore::read(&directory, &options) {
            // What is kept in memory has only its log, which cannot be mended.
            Err(error)
                if error.is_corruption()
                    && directory.read_corruption_marker().is_none()
                    && directory.read_identity()?.engine != EngineKind::Memory =>
            {
                tracing::error!(%error, "the store is damaged; reading all of it");
                let needs_rebuild = matches!(error, OpenError::Engine(_));
                let marker = CorruptionMarker { needs_rebuild, ..CorruptionMarker::new(&error.to_string()) };
                directory.write_corruption_marker(&marker).map_err(OpenError::io(path))?;
                RecoveredStore::read(&directory, &options)?
            }
            recovered => recovered?,
        };
        if !directory.is_nearly_full(options.min_free_bytes) {
            directory.create_reserve();
        }
        let RecoveredStore { identity, engine, buffer, log, verification, meta, lost_metadata } = recovered;
        let mut partitions = partition_rows(&buffer);
        for ((partition, number), leaf) in verification.leaves {
            partitions.entry(partition).or_default().leaves.insert(number, leaf);
        }
        let last_sequence = buffer.sequence;
        let store = Store::start(Shared::new(directory, options, identity.id, engine, buffer, hooks), log)?;
        Ok(OpenedStore {
            store,
            last_sequence,
            partitions,
            meta,
            corrupt_partitions: verification.corrupt_partitions,
            hints: verification.hints,
            lost_metadata,
        })
    }
}

fn partition_rows(buffer: &Buffer) -> BTreeMap<PartitionId, PartitionRow> {
    let rows = buffer.partitions.iter().map(|(partition, state)| {
        let (total, record, deltas) = (state.total, state.record.clone(), state.deltas.clone());
        (*partition, PartitionRow { total, record, deltas, leaves: BTreeMap::new() })
    });
    rows.collect()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::batch::{BatchOp, WriteBatch};
    use crate::engine::EngineOp;
    use crate::events::CommitEvent;
    use crate::rows;

    const PARTITION: PartitionId = PartitionId { prefix: 1, depth: 2 };

    fn options() -> Options {
        Options::new(EngineKind::Sled, 4)
    }

    /// Commits a row. Without a checkpoint, it is only in the log.
    fn commit(path: &Path, row: BatchOp, has_checkpoint: bool) {
        let (sender, receiver) = mpsc::channel();
        let hooks = Hooks::on_commit(move |commit| {
            if let CommitEvent::Synced { through } = commit {
                let _ = sender.send(through);
            }
        });
        let store = Store::open(path, options(), hooks).expect("a store").store;
        let sequence = store.submit(WriteBatch { ops: vec![row] }, true);
        while receiver.recv().expect("a commit") < sequence {}
        if has_checkpoint {
            store.close();
        }
    }

    /// Engines return what they were given, whatever is in it.
    #[test]
    fn corrupt_node_metadata_is_reported_once() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("data");
        Store::create(&path, [1; 16], &options()).expect("a store");
        commit(&path, BatchOp::Meta { name: "vote".into(), value: "mine".into() }, true);
        let engine = EngineKind::Sled.open(&path.join("engine")).expect("an engine");
        engine.apply(vec![EngineOp::Put(rows::meta_key(b"vote"), vec![1; 40])]).expect("a change");
        engine.sync().expect("a change");
        drop(engine);
        let open = || Store::open(&path, options(), Hooks::on_commit(|_| {}));
        let opened = open().expect("a store");
        assert!(opened.lost_metadata && opened.meta.is_empty());
        opened.store.clear_corruption_marker();
        drop(opened);
        assert!(!open().expect("a store").lost_metadata);
    }

    fn corrupt_record(path: &Path) {
        let engine = EngineKind::Sled.open(&path.join("engine")).expect("an engine");
        engine.apply(vec![EngineOp::Put(rows::partition_key(PARTITION), vec![1; 40])]).expect("a change");
        engine.sync().expect("a change");
    }

    /// A damaged record in the engine does no harm if the log contains a newer complete one.
    #[test]
    fn corrupt_partition_record_is_restored_from_log() {
        let record = |record: &str| BatchOp::Partition {
            partition: PARTITION,
            total: Leaf::default(),
            record: record.to_owned().into(),
        };
        let delta =
            BatchOp::PartitionDelta { partition: PARTITION, total: Leaf::default(), delta: "note".into() };
        for (row, is_intact) in [(record("new"), true), (delta, false)] {
            let directory = tempfile::tempdir().expect("a temporary directory");
            let path = directory.path().join("data");
            Store::create(&path, [1; 16], &options()).expect("a store");
            commit(&path, record("old"), true);
            commit(&path, row, false);
            corrupt_record(&path);
            let opened = Store::open(&path, options(), Hooks::on_commit(|_| {})).expect("a store");
            let expected: BTreeMap<_, _> =
                [(PARTITION, Corruption::Record)].into_iter().filter(|_| !is_intact).collect();
            assert_eq!(opened.corrupt_partitions, expected);
            assert!(!is_intact || opened.partitions[&PARTITION].record == "new");
        }
    }
}
