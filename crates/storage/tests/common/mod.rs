//! A test fixture that pairs a store with a model of its expected contents.
#![allow(dead_code, unreachable_pub, missing_docs, reason = "each test binary uses only part of this module")]

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};

use bytes::Bytes;
use gramme_merkle::{Digest, Leaf, leaf_of};
use gramme_ring::{KeyHash, PartitionId};
use gramme_storage::raw::{
    BatchOp, CommitError, CommitEvent, EngineKind, Event, Hooks, Layer, Namespace, OpenError, OpenedStore,
    Options, ReadError, RowKey, Store, WriteBatch,
};

pub const DEPTH: u8 = 4;
pub const LEAF_BITS: u8 = 4;

pub const fn partition(prefix: u32) -> PartitionId {
    PartitionId { prefix, depth: DEPTH }
}

pub fn name(hash: u64, key: &Bytes) -> RowKey {
    RowKey { namespace: Namespace::Data, hash, key: key.clone() }
}

/// Returns the partition and leaf index for a hash.
pub fn leaf_at(hash: u64) -> (PartitionId, u32) {
    (PartitionId::from_hash(KeyHash(hash), DEPTH), leaf_of(hash << DEPTH, LEAF_BITS))
}

/// Returns the hash and encoded key for an object name.
pub fn object(name: &str) -> (u64, Bytes) {
    let hash = blake3::hash(name.as_bytes());
    let first = hash.as_bytes().first_chunk().expect("32 bytes");
    (u64::from_be_bytes(*first), Bytes::copy_from_slice(name.as_bytes()))
}

/// Returns the offset at which a log segment's frames end and its zero padding starts.
pub fn frames_end(segment: &[u8]) -> usize {
    let mut end = 44;
    while segment.get(end..end + 4) == Some(b"GRFM") {
        let length = segment[end + 4..].first_chunk().expect("a length");
        end += 32 + u32::from_le_bytes(*length) as usize;
    }
    end
}

/// Returns a test value that differs for each object and generation.
pub fn value(hash: u64, size: usize, generation: u64) -> Bytes {
    let mut bytes = generation.to_le_bytes().to_vec();
    bytes.extend((0..size).map(|at| (hash >> (at % 57)) as u8 ^ at as u8));
    bytes.into()
}

/// Returns a value like a patched collection: a base of `size` bytes that depends only on `hash`, between two
/// short parts whose content and length depend on the generation.
pub fn patched_value(hash: u64, size: usize, generation: u64) -> Bytes {
    let mut base = vec![0; size];
    blake3::Hasher::new().update(&hash.to_le_bytes()).finalize_xof().fill(&mut base);
    let patch = |step: u64| generation.to_le_bytes().repeat(1 + (generation * step % 101) as usize);
    [patch(37), base, patch(59)].concat().into()
}

/// The text that follows the generation in a [`layered_value`].
const LAYERED: &[u8] = b"layered!";
const HEAD_BYTES: usize = 16;

/// Returns a value that [`change`] stores as a head and three layers of `size` bytes. The first layer never changes, the
/// second rarely, and the third with each generation. Each starts with its ID.
pub fn layered_value(hash: u64, size: usize, generation: u64) -> Bytes {
    let mut bytes = [&generation.to_le_bytes()[..], LAYERED].concat();
    for id in [0, 1 + 2 * (generation / 10), 2 + 2 * generation] {
        bytes.extend_from_slice(&value(hash ^ id, size - 8, id));
    }
    bytes.into()
}

fn layers_of(value: &[u8]) -> Vec<&[u8]> {
    match value.split_at_checked(HEAD_BYTES) {
        Some((head, layers)) if head.ends_with(LAYERED) => layers.chunks(layers.len() / 3).collect(),
        _ => Vec::new(),
    }
}

fn put_op(name: RowKey, old: Option<&Bytes>, value: &Bytes) -> BatchOp {
    let mut layers = Vec::new();
    for layer in layers_of(value) {
        let id = u128::from(u64::from_le_bytes(*layer.first_chunk().expect("an ID")));
        let is_kept = old.is_some_and(|old| layers_of(old).contains(&layer));
        layers.push(if is_kept {
            Layer::kept(id, layer.len())
        } else {
            Layer::new(id, value.slice_ref(layer))
        });
    }
    let head = if layers.is_empty() { value.clone() } else { value.slice(..HEAD_BYTES) };
    BatchOp::PutObject { digest: digest(&name.key, value), name, value: head, layers: layers.into() }
}

/// Reads a value, followed by its layers.
pub fn get(store: &Store, name: &RowKey) -> Result<Option<Bytes>, ReadError> {
    Ok(store
        .get(name)?
        .map(|row| std::iter::once(row.value).chain(row.layers).collect::<Vec<_>>().concat().into()))
}

pub fn digest(key: &[u8], value: &[u8]) -> Digest {
    Digest::new(key, value)
}

pub type Leaves = BTreeMap<(PartitionId, u32), Leaf>;

pub fn leaves_of(opened: &OpenedStore) -> Leaves {
    let rows = opened.partitions.iter();
    rows.flat_map(|(id, row)| row.leaves.iter().map(|(number, leaf)| ((*id, *number), *leaf))).collect()
}

fn total(leaves: &Leaves, partition: PartitionId) -> Leaf {
    let mut total = Leaf::default();
    for (_, leaf) in leaves.iter().filter(|((id, _), _)| *id == partition) {
        total.add(*leaf);
    }
    total
}

/// Returns the operations that replace or remove a key's value, and updates `leaves`.
pub fn change(
    leaves: &mut Leaves,
    hash: u64,
    key: &Bytes,
    old: Option<&Bytes>,
    new: Option<Bytes>,
) -> Vec<BatchOp> {
    let (partition, number) = leaf_at(hash);
    let name = name(hash, key);
    let leaf = leaves.entry((partition, number)).or_default();
    leaf.replace(old.map(|old| digest(key, old)), new.as_ref().map(|new| digest(key, new)));
    let leaf = BatchOp::Leaf { partition, number, leaf: *leaf };
    let row = match new {
        Some(value) => put_op(name, old, &value),
        None => BatchOp::DeleteObject { name },
    };
    vec![
        row,
        leaf,
        BatchOp::PartitionDelta { partition, total: total(leaves, partition), delta: "delta".into() },
    ]
}

#[derive(Default)]
struct Progress {
    written: u64,
    synced: u64,
    failed: Option<(u64, u64, CommitError)>,
}

/// A helper that records commit events and lets tests wait for a batch to commit.
#[derive(Clone, Default)]
pub struct CommitWatcher {
    progress: Arc<(Mutex<Progress>, Condvar)>,
}

impl CommitWatcher {
    pub fn hooks(&self, on_event: impl Fn(Event) + Send + Sync + 'static) -> Hooks {
        let progress = Arc::clone(&self.progress);
        let on_commit = move |commit| {
            let mut progress_now = progress.0.lock().expect("no panic");
            match commit {
                CommitEvent::Written { through } => progress_now.written = through,
                CommitEvent::Synced { through } => {
                    progress_now.written = through;
                    progress_now.synced = through;
                }
                CommitEvent::Failed { from, through, error } => {
                    progress_now.failed = Some((from, through, error));
                }
            }
            progress.1.notify_all();
        };
        Hooks { on_commit: Box::new(on_commit), on_event: Box::new(on_event) }
    }

    pub fn synced(&self) -> u64 {
        self.progress.0.lock().expect("no panic").synced
    }

    pub fn has_failed(&self) -> bool {
        self.progress.0.lock().expect("no panic").failed.is_some()
    }

    pub fn wait(&self, sequence: u64, sync: bool) -> Result<(), CommitError> {
        let mut progress = self.progress.0.lock().expect("no panic");
        loop {
            if let Some((from, through, error)) = progress.failed
                && (from..=through).contains(&sequence)
            {
                return Err(error);
            }
            if (if sync { progress.synced } else { progress.written }) >= sequence {
                return Ok(());
            }
            progress = self.progress.1.wait(progress).expect("no panic");
        }
    }
}

pub struct TestStore {
    directory: tempfile::TempDir,
    pub options: Options,
    store: Option<Store>,
    watcher: CommitWatcher,
    leaves: Leaves,
    expected: BTreeMap<Bytes, (u64, Bytes)>,
    generation: u64,
}

pub fn options(engine: EngineKind) -> Options {
    let mut options = Options::new(engine, LEAF_BITS);
    options.segment_bytes = 100_000;
    options.min_free_bytes = 0;
    options
}

impl TestStore {
    pub fn new(engine: EngineKind) -> Self {
        Self::with_id(engine, [7; 16])
    }

    pub fn with_id(engine: EngineKind, id: [u8; 16]) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let options = options(engine);
        Store::create(&directory.path().join("data"), id, &options).expect("a new store");
        let mut fixture = Self {
            directory,
            options,
            store: None,
            watcher: CommitWatcher::default(),
            leaves: BTreeMap::new(),
            expected: BTreeMap::new(),
            generation: 0,
        };
        fixture.reopen();
        fixture
    }

    pub fn path(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    pub fn store(&self) -> &Store {
        self.store.as_ref().expect("an open store")
    }

    pub fn expected(&self) -> &BTreeMap<Bytes, (u64, Bytes)> {
        &self.expected
    }

    pub fn try_create(&self) -> Result<(), OpenError> {
        Store::create(&self.path(), [8; 16], &self.options)
    }

    pub fn try_open(&self) -> Result<OpenedStore, OpenError> {
        Store::open(&self.path(), self.options, self.watcher.hooks(|_| ()))
    }

    /// Closes the store without a checkpoint.
    pub fn crash(&mut self) {
        self.store = None;
    }

    pub fn close(&mut self) {
        self.store.take().expect("an open store").close();
    }

    pub fn reopen_unchecked(&mut self) -> OpenedStore {
        self.crash();
        self.watcher = CommitWatcher::default();
        self.try_open().expect("a store that opens")
    }

    pub fn adopt(&mut self, opened: OpenedStore) {
        self.store = Some(opened.store);
    }

    pub fn reopen(&mut self) {
        let opened = self.reopen_unchecked();
        assert!(opened.corrupt_partitions.is_empty(), "{:?}", opened.corrupt_partitions);
        let mut found = leaves_of(&opened);
        found.retain(|_, leaf| leaf.count > 0);
        let mut expected = self.leaves.clone();
        expected.retain(|_, leaf| leaf.count > 0);
        assert_eq!(found, expected);
        self.adopt(opened);
    }

    pub fn close_and_open(&mut self) {
        self.close();
        self.reopen();
    }

    pub fn try_commit(&self, ops: Vec<BatchOp>, sync: bool) -> Result<(), CommitError> {
        let sequence = self.store().submit(WriteBatch::new(ops), sync);
        self.watcher.wait(sequence, sync)
    }

    pub fn commit(&self, rows: Vec<BatchOp>, sync: bool) {
        self.try_commit(rows, sync).expect("a commit");
    }

    pub fn wait_synced(&self, sequence: u64) {
        self.watcher.wait(sequence, true).expect("a commit");
    }

    pub fn row(&self, hash: u64, key: &Bytes, value: Bytes) -> BatchOp {
        BatchOp::PutObject {
            name: name(hash, key),
            digest: digest(key, &value),
            value,
            layers: Box::default(),
        }
    }

    /// Returns an operation that adds an object to the Merkle leaf of `hash` without storing the object.
    pub fn leaf_with(&self, hash: u64, key: &Bytes) -> BatchOp {
        let (partition, number) = leaf_at(hash);
        let mut leaf = self.leaves.get(&(partition, number)).copied().unwrap_or_default();
        leaf.replace(None, Some(digest(key, b"")));
        BatchOp::Leaf { partition, number, leaf }
    }

    pub fn total(&self, partition: PartitionId) -> Leaf {
        total(&self.leaves, partition)
    }

    pub fn put(&mut self, name: &str, size: usize, sync: bool) {
        self.put_with(name, sync, |hash, generation| value(hash, size, generation));
    }

    /// Writes and syncs a [`patched_value`].
    pub fn patch(&mut self, name: &str, size: usize) {
        self.put_with(name, true, |hash, generation| patched_value(hash, size, generation));
    }

    /// Writes and syncs a [`layered_value`].
    pub fn put_layered(&mut self, name: &str, size: usize) {
        self.put_with(name, true, |hash, generation| layered_value(hash, size, generation));
    }

    fn put_with(&mut self, name: &str, sync: bool, make: impl FnOnce(u64, u64) -> Bytes) {
        self.generation += 1;
        let (hash, key) = object(name);
        let value = make(hash, self.generation);
        let old = self.expected.insert(key.clone(), (hash, value.clone()));
        let rows = change(&mut self.leaves, hash, &key, old.as_ref().map(|(_, old)| old), Some(value));
        self.commit(rows, sync);
    }

    pub fn remove(&mut self, name: &str) {
        let (hash, key) = object(name);
        let old = self.expected.remove(&key);
        let rows = change(&mut self.leaves, hash, &key, old.as_ref().map(|(_, old)| old), None);
        self.commit(rows, true);
    }

    pub fn check(&self) {
        for (key, (hash, value)) in &self.expected {
            let stored = get(self.store(), &name(*hash, key)).expect("a readable store");
            assert!(stored.as_ref() == Some(value), "{key:?} differs from the written value");
        }
        let (hash, key) = object("never written");
        assert_eq!(self.store().get(&name(hash, &key)).expect("a readable store"), None);
    }

    pub fn newest_segment(&self) -> PathBuf {
        let entries = std::fs::read_dir(self.path().join("log")).expect("the log");
        entries.map(|entry| entry.expect("an entry").path()).max().expect("a segment")
    }
}

/// Copies a directory recursively.
pub fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    std::fs::set_permissions(to, PermissionsExt::from_mode(0o700)).expect("its mode");
    for entry in std::fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("an entry");
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).expect("a copy");
        }
    }
}

/// Returns all files under a directory, recursively and sorted.
pub fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            files.extend(files_below(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// Returns the tables of a store's original LSM engine, from the smallest to the largest.
pub fn tables(store: &Path) -> Vec<PathBuf> {
    let mut tables = files_below(&store.join("engine/tables"));
    tables.sort_by_cached_key(|table| table.metadata().map_or(0, |table| table.len()));
    tables
}

/// Flips a bit in a file, at the offset that `at` finds in its contents.
pub fn flip(path: &Path, at: impl FnOnce(&[u8]) -> usize) {
    let mut bytes = std::fs::read(path).expect("a file");
    let at = at(&bytes);
    bytes[at] ^= 0x40;
    std::fs::write(path, bytes).expect("a corrupt file");
}

/// Returns options under which a store in `path` is short of space, although everything that it writes fits.
pub fn short_of_space(options: Options, path: &Path) -> Options {
    Options { min_free_bytes: 2 * gramme_log::raw::disk_space(path).expect("a file system").0, ..options }
}
