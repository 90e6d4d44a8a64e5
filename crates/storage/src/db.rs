//! [`Db`], which makes the store usable without a node.
//!
//! All keys have the hash 0, so the store orders them by their bytes. They form one partition with one Merkle leaf, whose digest lets
//! the store detect missing rows, as it does for a node.

mod commits;
mod error;
mod scan;

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gramme_engine::EngineKind;
use gramme_merkle::{Digest, Leaf};
use gramme_ring::PartitionId;
use parking_lot::Mutex;

use self::commits::Commits;
pub use self::error::Error;
pub use self::scan::Scan;
use crate::raw::{BatchOp, DiskPressure, Hooks, Namespace, Options, RowKey, Store, WriteBatch};

/// The maximum length of a key.
pub const MAX_KEY_BYTES: usize = 16 << 10;
/// The maximum total length of the keys and values in one write.
pub const MAX_BATCH_BYTES: usize = 64 << 20;

/// The time for which a write waits if the disk fills under it. A checkpoint may free enough space meanwhile.
const MAX_SPACE_WAIT: Duration = Duration::from_secs(5);
const PARTITION: PartitionId = PartitionId { prefix: 0, depth: 0 };

/// The engine to which checkpoints move the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Engine {
    /// Gramme's own LSM tree, which is the default.
    #[cfg(feature = "lsm")]
    Lsm,
    /// sled 0.34. Opening reads all keys, its files never shrink, and it does not survive some disk errors.
    #[cfg(feature = "sled")]
    Sled,
}

impl Engine {
    const fn kind(self) -> EngineKind {
        match self {
            #[cfg(feature = "lsm")]
            Self::Lsm => EngineKind::Lsm,
            #[cfg(feature = "sled")]
            Self::Sled => EngineKind::Sled,
        }
    }
}

/// The settings with which a database is opened.
#[derive(Clone, Copy, Debug, Default)]
#[must_use]
pub struct Config {
    engine: Option<Engine>,
    accepts_data_loss: bool,
}

impl Config {
    /// Sets the engine of a new database. An existing one must have the same. By default, it keeps its engine.
    pub const fn engine(self, engine: Engine) -> Self {
        Self { engine: Some(engine), ..self }
    }

    /// Opens a damaged database with the data that is still readable, instead of returning [`Error::DataLost`].
    pub const fn accept_data_loss(self) -> Self {
        Self { accepts_data_loss: true, ..self }
    }

    /// Opens the database in the directory `path`, or creates one if that directory is missing or empty. Only its owner may have
    /// access to the directory.
    ///
    /// # Errors
    ///
    /// Returns [`Error`] if the directory is in use, has other contents, is damaged or cannot be read.
    pub fn open(self, path: impl AsRef<Path>) -> Result<Db, Error> {
        let path = path.as_ref();
        let options = Options {
            initial_depth: Some(0),
            max_space_wait: Some(MAX_SPACE_WAIT),
            ..Options::new(self.engine.map(Engine::kind), 0)
        };
        if !Store::exists(path) {
            prepare_directory(path)?;
            Store::create(path, rand::random(), &options).map_err(|error| Error::from_open(error, path))?;
        }
        let commits = Arc::new(Commits::default());
        let listener = Arc::clone(&commits);
        let hooks = Hooks::on_commit(move |event| listener.record(event));
        let opened = Store::open(path, options.fit_to_disk(path), hooks)
            .map_err(|error| Error::from_open(error, path))?;
        let has_lost_data =
            opened.has_losses || opened.lost_metadata || !opened.corrupt_partitions.is_empty();
        if has_lost_data && !self.accepts_data_loss {
            return Err(Error::DataLost(path.to_owned()));
        }
        let total = opened.partitions.get(&PARTITION).map(|row| row.total).unwrap_or_default();
        let writer = Mutex::new(Writer { total, uncommitted: BTreeMap::new() });
        let db = Db { path: path.to_owned(), store: opened.store, commits, writer };
        if has_lost_data {
            // An empty batch records the total of the remaining rows.
            db.write(Batch::default())?;
        }
        db.store.clear_corruption_marker();
        Ok(db)
    }
}

/// Makes `path` private if it is an empty directory. Any contents would be taken for the remains of an interrupted creation.
fn prepare_directory(path: &Path) -> Result<(), Error> {
    match path.read_dir().map(|mut entries| entries.next()) {
        Ok(Some(_)) => Err(Error::NotADatabase(path.to_owned())),
        Ok(None) => std::fs::set_permissions(path, Permissions::from_mode(0o700))
            .map_err(|error| Error::Io { path: path.to_owned(), error }),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Error::Io { path: path.to_owned(), error }),
    }
}

/// Puts and deletes that take effect together. If several name one key, the last one counts.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Batch {
    changes: BTreeMap<Bytes, Option<Bytes>>,
}

impl Batch {
    /// Adds a put.
    pub fn put(mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.changes
            .insert(Bytes::copy_from_slice(key.as_ref()), Some(Bytes::copy_from_slice(value.as_ref())));
        self
    }

    /// Adds a delete.
    pub fn delete(mut self, key: impl AsRef<[u8]>) -> Self {
        self.changes.insert(Bytes::copy_from_slice(key.as_ref()), None);
        self
    }

    fn check_size(&self) -> Result<(), Error> {
        let bytes: usize =
            self.changes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len)).sum();
        let has_long_key = self.changes.keys().any(|key| key.len() > MAX_KEY_BYTES);
        if has_long_key || bytes > MAX_BATCH_BYTES { Err(Error::TooLarge) } else { Ok(()) }
    }
}

/// An ordered map of bytes on disk. Any number of threads can use it at once, and their writes share disk syncs.
///
/// A write has been synced when it returns. Other threads can read it a moment earlier.
#[derive(Debug)]
pub struct Db {
    path: PathBuf,
    store: Store,
    commits: Arc<Commits>,
    writer: Mutex<Writer>,
}

/// The state after all submitted batches.
#[derive(Debug)]
struct Writer {
    total: Leaf,
    /// The keys that reads of the store may not reflect yet.
    uncommitted: BTreeMap<Bytes, Uncommitted>,
}

#[derive(Debug)]
struct Uncommitted {
    sequence: u64,
    /// `None` for a delete.
    digest: Option<Digest>,
}

fn row_key(key: Bytes) -> RowKey {
    RowKey { namespace: Namespace::Data, hash: 0, key }
}

impl Db {
    /// Opens or creates a database with the default [`Config`].
    ///
    /// # Errors
    ///
    /// As for [`Config::open`].
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        Config::default().open(path)
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    ///
    /// Returns [`Error`] if the key is too long or the read fails, which does not mean that the key is absent.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        if key.as_ref().len() > MAX_KEY_BYTES {
            return Err(Error::TooLarge);
        }
        Ok(self.read(Bytes::copy_from_slice(key.as_ref()))?.map(Vec::from))
    }

    fn read(&self, key: Bytes) -> Result<Option<Bytes>, Error> {
        let row = self.store.get(&row_key(key)).map_err(|error| Error::from_read(error, &self.path))?;
        Ok(row.map(|row| row.value))
    }

    /// Returns the keys that start with `prefix`, with their values, in ascending order.
    pub fn scan(&self, prefix: impl AsRef<[u8]>) -> Scan<'_> {
        Scan::new(self, prefix.as_ref())
    }

    /// Sets the value of `key`.
    ///
    /// # Errors
    ///
    /// As for [`Self::write`].
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Error> {
        self.write(Batch::default().put(key, value))
    }

    /// Removes `key`, if it exists.
    ///
    /// # Errors
    ///
    /// As for [`Self::write`].
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<(), Error> {
        self.write(Batch::default().delete(key))
    }

    /// Applies all changes of `batch`, or none. That also holds after a crash.
    ///
    /// If the disk fills during the write, it waits for five seconds, and then returns [`Error::DiskFull`]. So do all later writes,
    /// until the database is reopened. Reads continue.
    ///
    /// # Errors
    ///
    /// Returns [`Error::WriteFailed`] if the batch may or may not be stored. After any other error, nothing was changed.
    pub fn write(&self, batch: Batch) -> Result<(), Error> {
        batch.check_size()?;
        let has_values = batch.changes.values().any(Option::is_some);
        match self.store.disk_pressure() {
            DiskPressure::Normal => {}
            DiskPressure::Low | DiskPressure::Critical if !has_values => {}
            _ => return Err(Error::DiskFull),
        }
        let keys: Vec<Bytes> = batch.changes.keys().cloned().collect();
        let sequence = self.submit(batch)?;
        let outcome = self.commits.wait_for(sequence);
        let uncommitted = &mut self.writer.lock().uncommitted;
        for key in keys {
            if uncommitted.get(&key).is_some_and(|latest| latest.sequence == sequence) {
                uncommitted.remove(&key);
            }
        }
        outcome
    }

    /// Submits `batch` together with the new digest of all rows, and returns its sequence number.
    fn submit(&self, batch: Batch) -> Result<u64, Error> {
        let digest_of = |key: &Bytes, value: Option<Bytes>| value.map(|value| Digest::new(key, &value));
        let digests: Vec<_> =
            batch.changes.iter().map(|(key, value)| (key.clone(), digest_of(key, value.clone()))).collect();
        let mut writer = self.writer.lock();
        let mut total = writer.total;
        let mut ops = Vec::with_capacity(digests.len() + 2);
        for ((key, value), (_, digest)) in batch.changes.into_iter().zip(&digests) {
            let old = match writer.uncommitted.get(&key) {
                Some(latest) => latest.digest,
                None => digest_of(&key, self.read(key.clone())?),
            };
            total.replace(old, *digest);
            let name = row_key(key);
            ops.push(match value.zip(*digest) {
                Some((value, digest)) => BatchOp::PutObject { name, digest, value, layers: Box::default() },
                None => BatchOp::DeleteObject { name },
            });
        }
        ops.push(BatchOp::Leaf { partition: PARTITION, number: 0, leaf: total });
        ops.push(BatchOp::Partition { partition: PARTITION, total, record: Bytes::new() });
        let sequence = self.store.submit(WriteBatch::new(ops), true);
        writer.total = total;
        writer
            .uncommitted
            .extend(digests.into_iter().map(|(key, digest)| (key, Uncommitted { sequence, digest })));
        Ok(sequence)
    }

    /// Moves all data from the log to the engine, so that the next open is fast. This also happens in the background.
    pub fn checkpoint(&self) {
        self.store.checkpoint();
    }
}
