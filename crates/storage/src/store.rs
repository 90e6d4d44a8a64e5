//! The `Store` handle, which creates, opens and closes a store, submits write batches, and reads rows.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use gramme_base::ClusterVersion;
use gramme_engine::{EngineKind, ErasureStep};
use gramme_log::raw::{Fault, LogWriter, Position, create_private_dir};
use gramme_merkle::Leaf;
use gramme_ring::PartitionId;
use parking_lot::Mutex;

use crate::batch::{RowKey, WriteBatch};
use crate::buffer::Buffer;
use crate::checkpoint::{CheckpointRequest, Checkpointer};
use crate::committer::{Committer, CommitterCommand};
use crate::compactor::Compactor;
use crate::directory::{Directory, Identity, identity_path, with_copy};
use crate::erase::{self, EraseError, Erasure};
use crate::error::{OpenError, ReadError};
use crate::events::{DiskPressure, Hooks};
use crate::index_scan::{self, IndexRange};
use crate::layers::Row;
use crate::manifest::Manifest;
use crate::object_map::BufferedRow;
use crate::options::Options;
use crate::recovery::{RecoveredStore, Repair};
use crate::rows;
use crate::scan::{self, Page};
use crate::shared::{PanicGuard, RepairCondition, Shared};
use crate::stats::{Stats, add, read};
use crate::unreadable::UnreadableFile;
use crate::verify::Corruption;
use crate::versions;

/// The time after which an engine call is considered hung.
const ENGINE_CALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The time after a full verification of the store during which reports of inconsistent rows do not trigger
/// another verification.
const MIN_VERIFY_INTERVAL: Duration = Duration::from_secs(3_600);

/// The reason that a store must be reopened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReopenReason {
    /// The store must be reopened because corruption was detected. The next open determines which data is
    /// missing.
    #[error("part of the store is corrupt")]
    Corrupt,
    #[error("the storage engine has failed or has been unresponsive for five minutes")]
    EngineFailed,
}

/// What the repair of a corrupt store is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairNeed {
    /// This many more bytes of disk space must be free.
    Space(u64),
    /// The last attempt has failed because of a disk error, and the next one is not due yet.
    Backoff,
    /// The store can be reopened, which repairs it.
    Reopen,
}

/// The result of opening a store: the handle, and the recovered state that the caller keeps in memory.
#[derive(Debug)]
pub struct OpenedStore {
    pub store: Store,
    /// The sequence number of the last committed batch.
    pub last_sequence: u64,
    pub partitions: BTreeMap<PartitionId, PartitionRow>,
    /// The node metadata records, by name.
    pub meta: BTreeMap<Bytes, Bytes>,
    /// The partitions that may lack acknowledged writes, with the cause. Their totals and leaves describe the
    /// remaining rows.
    pub corrupt_partitions: BTreeMap<PartitionId, Corruption>,
    /// Whether node metadata records or the last batches may be missing.
    pub lost_metadata: bool,
    /// Whether a repair has lost anything. The rows of secondary indexes may then differ from those of the objects.
    pub has_losses: bool,
    /// The count and digest sum of the stored hints, by target node and the top four hash bits.
    ///
    /// `None` unless the hints were read. The store has no expected values to compare these with.
    pub hints: Option<BTreeMap<(u64, u8), Leaf>>,
}

/// A partition's metadata as loaded from the store: its last full record, the incremental changes since, and
/// its Merkle leaves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionRow {
    /// The key count and digest sum of the whole partition.
    pub total: Leaf,
    /// The partition's last fully written metadata record, without the incremental changes that follow it.
    pub record: Bytes,
    /// The incremental changes to the partition's metadata that follow its last full `record`, in order.
    /// After a crash, some may be duplicated or older than the record.
    pub deltas: Vec<Bytes>,
    /// The non-empty leaves of the partition's Merkle tree, by index.
    pub leaves: BTreeMap<u32, Leaf>,
}

/// A thread-safe handle to an open store.
///
/// [`Store::close`] writes a checkpoint before closing. Dropping the store does not, so the next open has to
/// replay the log.
#[derive(Debug)]
pub struct Store {
    shared: Arc<Shared>,
    engine: EngineKind,
    submissions: Mutex<Submissions>,
    checkpoints: Sender<CheckpointRequest>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Debug)]
struct Submissions {
    next: u64,
    commands: Sender<CommitterCommand>,
}

impl Store {
    /// Creates an empty store in the directory `path` without leaving it open.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError::Exists`] if the directory already contains a store, [`OpenError::NewerFormat`] if
    /// that store needs a newer version, or an I/O error.
    pub fn create(path: &Path, id: [u8; 16], options: &Options) -> Result<(), OpenError> {
        create_private_dir(path).map_err(OpenError::io(path))?;
        let directory = Directory::lock(path)?;
        versions::check_all(path, options.supported_version)?;
        match directory.read_identity(options.supported_version) {
            Err(OpenError::Missing(_)) if !Self::exists(path) => {}
            Err(OpenError::Missing(_)) | Ok(_) => return Err(OpenError::Exists(path.to_owned())),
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
        kind.create(&directory.engine(0), options.engine_sizes())?.sync()?;
        let manifest = Manifest {
            store_id: id,
            sequence: 0,
            replay_from: Position { segment: 1, offset: 0 },
            engine: 0,
            totals: BTreeMap::new(),
        };
        manifest.write(&directory.manifest()).map_err(OpenError::io(directory.manifest()))?;

        // Sync the parent directory too. Otherwise the whole store could disappear after a power loss.
        if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            gramme_log::raw::sync_directory(parent).map_err(OpenError::io(parent))?;
        }
        let identity =
            Identity { version: ClusterVersion::FIRST, id, leaf_bits: options.leaf_bits, engine: kind };
        directory.write_identity(&identity).map_err(OpenError::io(path))
    }

    /// Returns `true` if `path` contains a store. A disk that fails may contain one.
    #[must_use]
    pub fn exists(path: &Path) -> bool {
        let exists =
            |file: &PathBuf| file.try_exists().unwrap_or_else(|error| Fault::of(&error) == Fault::Device);
        with_copy(identity_path(path)).iter().any(exists)
    }

    /// Checks that the store in `path`, if there is one, does not record a version above `supported`.
    ///
    /// This reads only a few small files and takes no lock. [`Store::open`] repeats the check, and also examines the log.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError::NewerFormat`] or [`OpenError::OlderFormat`] if the store needs another version of Gramme.
    pub fn check_version(path: &Path, supported: ClusterVersion) -> Result<(), OpenError> {
        versions::check_recorded(path, supported)
    }

    /// Checks that no other process uses the store in `path`.
    ///
    /// This does not open the store, because each open is treated as a node restart and announced to the
    /// other nodes.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError::Locked`], [`OpenError::Missing`] or an I/O error.
    pub fn check_unused(path: &Path) -> Result<(), OpenError> {
        Directory::lock(path).map(drop)
    }

    /// Reads all rows in the engine of the store in `path`, which may be open. With the LSM engine, also verifies their checksums.
    ///
    /// Calls `on_read` with the size of each read in bytes, so that the caller can throttle or stop the check.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`] if a file is unreadable or corrupt, or as soon as `on_read` fails.
    pub fn check_files(
        path: &Path,
        supported: ClusterVersion,
        on_read: impl FnMut(usize) -> io::Result<()>,
    ) -> Result<(), OpenError> {
        let kind = Identity::read(&identity_path(path), supported)?.engine;
        match kind {
            #[cfg(feature = "lsm")]
            EngineKind::Lsm => {
                let number = Manifest::read(&crate::directory::manifest_path(path))?.engine;
                Ok(gramme_engine::verify_tables(&crate::directory::engine_path(path, number), on_read)?)
            }
            _ => UnreadableFile::find(path, |_| true, on_read)
                .map_err(OpenError::io(path))?
                .pop()
                .map_or(Ok(()), |file| Err(file.into())),
        }
    }

    /// Reads all tables of the store in `path`, which may be open, and records the corrupt ones. The next repair then
    /// need not read the others. Does nothing for the other engines. Calls `on_read` like [`Self::check_files`].
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`] if a file cannot be read or written, or as soon as `on_read` fails. Nothing is then recorded,
    /// and the next repair reads all tables.
    #[cfg_attr(not(feature = "lsm"), expect(unused_variables, reason = "only the LSM engine has tables"))]
    pub fn locate_corruption(
        path: &Path,
        supported: ClusterVersion,
        on_read: impl FnMut(usize) -> io::Result<()>,
    ) -> Result<(), OpenError> {
        let kind = Identity::read(&identity_path(path), supported)?.engine;
        match kind {
            #[cfg(feature = "lsm")]
            EngineKind::Lsm => {
                let number = Manifest::read(&crate::directory::manifest_path(path))?.engine;
                let ids =
                    gramme_engine::suspect_tables(&crate::directory::engine_path(path, number), on_read)?;
                crate::directory::write_suspect_tables(path, &ids).map_err(OpenError::io(path))
            }
            _ => Ok(()),
        }
    }

    /// Opens the store in `path` and replays its log.
    ///
    /// This also reads all rows if the engine does not verify its own checksums, or if corruption was
    /// detected and cannot be attributed to blocks of a table.
    ///
    /// A corrupt store opens with its readable data, and the result reports what is missing. Call
    /// [`Store::clear_corruption_marker`] after recording the losses. Until then, every open reports the same
    /// corruption. If the repair lacks space or meets a read error, the store opens unrepaired if it can; see
    /// [`Store::repair_need`].
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`] if the store is in use, does not exist, needs a newer version, or is too corrupt
    /// to salvage, or if an I/O operation fails. Nothing is discarded because of an I/O error; see
    /// [`UnreadableFile`].
    pub fn open(path: &Path, options: Options, hooks: Hooks) -> Result<OpenedStore, OpenError> {
        let directory = Directory::lock(path)?;
        create_private_dir(path).map_err(OpenError::io(path))?;
        versions::check_all(path, options.supported_version)?;
        let RecoveredStore { identity, engine, buffer, log, verification, meta, lost_metadata, repair } =
            RecoveredStore::open(&directory, &options)?;
        let mut partitions = partition_rows(&buffer);
        for ((partition, number), leaf) in verification.leaves {
            partitions.entry(partition).or_default().leaves.insert(number, leaf);
        }
        let last_sequence = buffer.sequence;
        let mut shared = Shared::new(directory, options, identity.id, engine, buffer, hooks);
        match repair {
            Repair::NotNeeded => {}
            Repair::Done { .. } => {
                shared.is_repaired = true;
                shared.verified_at = verification.is_complete.then(Instant::now);
            }
            Repair::Postponed(condition) => {
                *shared.repair() = Some(condition);
                // The cause may be an unreadable block.
                add(&shared.disk_errors, 1);
            }
        }
        let store = Store::start(shared, identity, log)?;
        Ok(OpenedStore {
            store,
            last_sequence,
            partitions,
            meta,
            corrupt_partitions: verification.corrupt_partitions,
            hints: verification.hints,
            lost_metadata,
            has_losses: repair == Repair::Done { has_losses: true },
        })
    }

    fn start(shared: Shared, identity: Identity, log: LogWriter) -> Result<Self, OpenError> {
        let path = shared.directory.path().to_owned();
        let next = shared.buffer().sequence + 1;
        let engine = identity.engine;
        let shared = Arc::new(shared);
        shared.replay_bytes.store(log.total_bytes(), Ordering::Relaxed);
        let (commands, command_queue) = mpsc::channel();
        let (checkpoints, checkpoint_queue) = mpsc::channel();
        let committer = Committer::new(Arc::clone(&shared), identity, log, checkpoints.clone());
        shared.measure_engine()?;
        shared.adjust_reserve();
        let spawn = |name: &str, run: Box<dyn FnOnce() + Send>| {
            let guard = PanicGuard(Arc::clone(&shared));
            let run = move || {
                let _guard = guard;
                run();
            };
            std::thread::Builder::new().name(name.to_owned()).spawn(run).map_err(OpenError::io(&path))
        };
        let commit = spawn("commit", Box::new(move || committer.run(&command_queue)))?;
        let compactor = Compactor::new(Arc::clone(&shared));
        let compact = spawn("compact", Box::new(move || compactor.run()))?;
        let checkpointer = Checkpointer::new(Arc::clone(&shared), commands.clone(), compact.thread().clone());
        let threads = vec![
            commit,
            compact,
            spawn("checkpoint", Box::new(move || checkpointer.run(&checkpoint_queue)))?,
        ];
        let submissions = Mutex::new(Submissions { next, commands });
        Ok(Self { shared, engine, submissions, checkpoints, threads })
    }

    /// Submits a write batch and returns its sequence number.
    ///
    /// Batches are committed in submission order, and [`Hooks::on_commit`](crate::raw::Hooks::on_commit) receives
    /// the results. If `sync` is `true`, the log is synced immediately, otherwise within one second.
    pub fn submit(&self, batch: WriteBatch, sync: bool) -> u64 {
        let mut submissions = self.submissions.lock();
        let sequence = submissions.next;
        submissions.next += 1;
        // The committer exits early only after it has reported a failure.
        let _ = submissions.commands.send(CommitterCommand::Submit { sequence, batch, sync });
        sequence
    }

    /// Looks up a key in the store's memory only, returning its value, its known absence, or `None` if a disk
    /// read is needed.
    ///
    /// Returns `Some(Some(_))` if the object is in the object buffer, `Some(None)` if it is known not to
    /// exist, and `None` if an engine lookup is required or the object has layers.
    #[must_use]
    pub fn get_buffered(&self, name: &RowKey) -> Option<Option<Bytes>> {
        let buffered = self.shared.buffer().get(name);
        match buffered {
            Some(BufferedRow::Data { value, layers, .. }) => layers.is_empty().then_some(Some(value)),
            Some(BufferedRow::Removed) => Some(None),
            // A row leaves the buffer only after the engine has it.
            None if !self.shared.engine().may_contain(&name.engine_key()) => Some(None),
            None => None,
        }
    }

    /// Returns the object for a key as of the last committed batch. May block on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if the read fails. This does not mean that the object is absent.
    pub fn get(&self, name: &RowKey) -> Result<Option<Row>, ReadError> {
        self.read_with_retry(|| self.lookup(name))
    }

    fn lookup(&self, name: &RowKey) -> Result<Option<Row>, ReadError> {
        let engine = self.shared.engine();
        let buffered = self.shared.buffer().get(name);
        match buffered {
            Some(BufferedRow::Data { value, layers, .. }) => {
                rows::complete(engine, name, value, &layers).map(Some)
            }
            Some(BufferedRow::Removed) => Ok(None),
            None => {
                let key = name.engine_key();
                if !engine.may_contain(&key) {
                    return Ok(None);
                }
                add(&self.shared.disk_operations, 1);
                engine.get(&key)?.map(|header| rows::get_data(engine, &key, &header)).transpose()
            }
        }
    }

    /// Reads at most `limit` rows of `range` in key order, as of the last committed batch. May block on disk
    /// I/O.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if a read fails. No rows are returned in that case.
    pub fn scan(&self, range: &scan::Range, limit: usize) -> Result<Page, ReadError> {
        self.read_with_retry(|| scan::page(&self.shared, range, limit))
    }

    /// Reads at most `limit` index rows of `range`, as of the last committed batch. Deleted rows do not count toward the
    /// limit. May block on disk I/O. The page ends early once `deadline` has passed.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if a read fails. No rows are returned in that case.
    pub fn scan_index(
        &self,
        range: &IndexRange,
        limit: usize,
        deadline: Option<Instant>,
    ) -> Result<Page, ReadError> {
        self.read_with_retry(|| index_scan::page(&self.shared, range, limit, deadline))
    }

    /// Runs a read and retries it on corruption. Marks the store as corrupt if a retry confirms that.
    ///
    /// A checkpoint may remove the chunks and layers of a row that is being read, which looks like corruption. Only one that
    /// starts during the read can do so, because the read finds the rows of an earlier one in the buffer.
    fn read_with_retry<T>(&self, read: impl Fn() -> Result<T, ReadError>) -> Result<T, ReadError> {
        let mut result = read();
        let mut retried_at = None;
        while result.as_ref().is_err_and(ReadError::is_corruption) {
            let freezes = self.shared.buffer().freezes;
            if retried_at.replace(freezes) == Some(freezes) {
                break;
            }
            result = read();
        }
        match &result {
            Err(ReadError::Engine(error)) => self.shared.record_engine_error(error),
            Err(error @ ReadError::Corrupt(_)) => self.shared.mark_corrupt(error, false),
            Ok(_) | Err(ReadError::NewerFormat) => {}
        }
        result
    }

    /// Reports that the caller found inconsistent rows, so that the next open verifies the whole store.
    ///
    /// If the store was fully verified within the last hour, this only logs an error, because another
    /// verification would find nothing new.
    pub fn report_corruption(&self, reason: &str) {
        self.report_corruption_at(reason, Instant::now());
    }

    fn report_corruption_at(&self, reason: &str, now: Instant) {
        if self.shared.verified_at.is_some_and(|verified_at| now - verified_at < MIN_VERIFY_INTERVAL) {
            tracing::error!(
                reason,
                "rows are inconsistent, but a recent verification found no further corruption; please \
                 report this as a bug"
            );
        } else {
            self.shared.mark_corrupt(&reason, false);
        }
    }

    /// Reports the corruption that [`Store::check_files`] has found, so that the next open repairs it.
    pub fn report_corrupt_file(&self, reason: &str) {
        self.shared.mark_corrupt(&reason, false);
    }

    /// Returns the reason that the store must be reopened, or `None` if it need not be. Call this about once per second:
    /// a longer gap counts as a pause of the process, and delays the detection of an engine that hangs.
    #[must_use]
    pub fn reopen_reason(&self) -> Option<ReopenReason> {
        if self.shared.engine_call_elapsed() > ENGINE_CALL_TIMEOUT || self.shared.has_engine_failed() {
            Some(ReopenReason::EngineFailed)
        } else if self.repair_need() == Some(RepairNeed::Reopen) {
            Some(ReopenReason::Corrupt)
        } else {
            None
        }
    }

    /// Returns what the repair of the store is waiting for, or `None` if the store is not known to be corrupt.
    #[must_use]
    pub fn repair_need(&self) -> Option<RepairNeed> {
        let condition = (*self.shared.repair())?;
        let free = || self.shared.sizes().free;
        Some(match condition {
            RepairCondition::FreeBytes(bytes) if bytes > free() => {
                RepairNeed::Space(bytes.saturating_sub(free()))
            }
            RepairCondition::NotBefore(time) if time > Instant::now() => RepairNeed::Backoff,
            RepairCondition::FreeBytes(_) | RepairCondition::NotBefore(_) => RepairNeed::Reopen,
        })
    }

    /// Deletes the marker file that records the store's corruption, after a checkpoint has made all submitted
    /// batches durable, unless new corruption was found.
    ///
    /// Call this after submitting batches that record the losses reported at open. If one of those batches
    /// was rejected, the marker is kept and the next open reports the corruption again.
    pub fn clear_corruption_marker(&self) {
        if !self.shared.is_repaired {
            return;
        }
        let submitted = self.submissions.lock().next - 1;
        self.shared.losses_recorded_at.store(submitted, Ordering::Release);
        self.checkpoint();
    }

    /// Runs a checkpoint now, flushing the buffered writes to the storage engine. Returns when it is complete,
    /// has been postponed for lack of space, or has failed.
    pub fn checkpoint(&self) {
        let (done, wait) = mpsc::channel();
        if self.checkpoints.send(CheckpointRequest::Now(done)).is_ok() {
            let _ = wait.recv();
        }
    }

    /// Checks that the store's engine supports [`Self::erase`].
    ///
    /// # Errors
    ///
    /// Returns [`EraseError::Unsupported`] if it does not.
    pub fn check_erasable(&self) -> Result<(), EraseError> {
        erase::erasable(&self.shared).map(drop)
    }

    /// Removes the rows that the batches so far have overwritten or deleted from all files. This reads the whole store, and
    /// needs free space for a checkpoint and for one table. Reads and writes continue.
    ///
    /// Calls `on_step` after each table, so that the caller can pause, and ends soon after `should_stop` returns `true`.
    ///
    /// # Errors
    ///
    /// Returns [`EraseError`] if such rows may remain. No data is lost.
    pub fn erase(
        &self,
        should_stop: impl Fn() -> bool + Send + Sync + 'static,
        on_step: impl FnMut(ErasureStep),
    ) -> Result<(), EraseError> {
        let submitted = self.submissions.lock().next - 1;
        Erasure::new(&self.shared, Arc::new(should_stop))?.run(submitted, &self.checkpoints, on_step)
    }

    /// Commits all submitted batches, writes a checkpoint if it fits, and closes the store.
    pub fn close(mut self) {
        self.checkpoint();
        self.stop();
    }

    fn stop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Release);
        // Stop the checkpointer first, because it sends requests to the committer.
        let _ = self.checkpoints.send(CheckpointRequest::Stop);
        if let Some(checkpointer) = self.threads.pop() {
            let _ = checkpointer.join();
        }
        let _ = self.submissions.lock().commands.send(CommitterCommand::Stop);
        for thread in self.threads.drain(..) {
            thread.thread().unpark();
            let _ = thread.join();
        }
    }

    /// Returns the current disk pressure, allowing for the disk space that a checkpoint of the buffer needs.
    #[must_use]
    pub fn disk_pressure(&self) -> DiskPressure {
        self.shared.disk_pressure()
    }

    /// Returns the factor by which the caller should reduce the dead objects that it keeps, so that they do not cause disk
    /// pressure. It is 1 while the space for new data is at least a quarter of the data, and doubles whenever that space halves.
    #[must_use]
    pub fn gc_urgency(&self) -> NonZeroU64 {
        self.shared.policy.gc_urgency(&self.shared.sizes())
    }

    /// Sets the total size of the stored objects, as measured by the caller.
    ///
    /// If disk space is short, the store estimates from this how much it can reclaim.
    pub fn set_stored_bytes(&self, bytes: u64) {
        self.shared.stored_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the number of errors that the device has reported since the store was opened.
    #[must_use]
    pub fn disk_errors(&self) -> u64 {
        read(&self.shared.disk_errors)
    }

    /// Returns the kind of the store's engine.
    #[must_use]
    pub const fn engine(&self) -> EngineKind {
        self.engine
    }

    /// Returns a snapshot of the store's metrics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let disk_full = u64::from(self.disk_pressure() != DiskPressure::Normal);
        let counters = &self.shared.counters;
        let engine_bytes = self.shared.space().engine.disk_bytes;
        let disk_space = self.shared.directory.disk_space().unwrap_or_default();
        Stats {
            commitlog_batches: read(&counters.batches),
            commitlog_writes: read(&counters.log_writes),
            commitlog_written_bytes: read(&counters.log_bytes),
            commitlog_fsyncs: read(&counters.syncs),
            commitlog_throttled_us: read(&counters.throttled_us),
            checkpoints: read(&self.shared.checkpoints),
            checkpoint_rows: read(&counters.checkpoint_rows),
            object_buffer_bytes: self.shared.buffer().bytes(),
            commitlog_replay_bytes: read(&self.shared.replay_bytes),
            disk_full,
            disk_free_bytes: disk_space.0,
            disk_size_bytes: disk_space.1,
            engine_bytes,
            engine_compactions: read(&counters.compactions),
            engine_reclaims: read(&counters.reclaims),
            disk_errors: self.disk_errors(),
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.stop();
    }
}

fn partition_rows(buffer: &Buffer) -> BTreeMap<PartitionId, PartitionRow> {
    let rows = buffer.partitions.iter().map(|(partition, state)| {
        let total = state.total;
        let record = state.record.clone();
        let deltas = state.deltas.clone();
        (*partition, PartitionRow { total, record, deltas, leaves: BTreeMap::new() })
    });
    rows.collect()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::batch::{BatchOp, WriteBatch};
    use crate::events::CommitEvent;
    use crate::rows;
    use gramme_engine::EngineOp;

    const PARTITION: PartitionId = PartitionId { prefix: 1, depth: 2 };

    fn options() -> Options {
        Options::new(EngineKind::default(), 4)
    }

    /// Opens the store and commits one operation. If `has_checkpoint` is `false`, the operation is only in
    /// the log.
    fn commit(path: &Path, row: BatchOp, has_checkpoint: bool) {
        let (sender, receiver) = mpsc::channel();
        let hooks = Hooks::on_commit(move |commit| {
            if let CommitEvent::Synced { through } = commit {
                let _ = sender.send(through);
            }
        });
        let store = Store::open(path, options(), hooks).expect("a store").store;
        let sequence = store.submit(WriteBatch::new(vec![row]), true);
        while receiver.recv().expect("a commit") < sequence {}
        if has_checkpoint {
            store.close();
        }
    }

    /// A node metadata record with an invalid checksum is reported as lost until the corruption marker is
    /// cleared.
    #[test]
    fn corrupt_node_metadata_is_reported_once() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("data");
        Store::create(&path, [1; 16], &options()).expect("a store");
        commit(&path, BatchOp::Meta { name: "vote".into(), value: "mine".into() }, true);
        let engine =
            EngineKind::default().open(&path.join("engine"), options().engine_sizes()).expect("an engine");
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

    #[test]
    fn store_is_verified_again_after_one_hour() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("data");
        Store::create(&path, [1; 16], &options()).expect("a store");
        let open = || Store::open(&path, options(), Hooks::on_commit(|_| {})).expect("a store").store;
        open().report_corruption("the first mismatch");
        let store = open();
        store.clear_corruption_marker();
        for (minutes, is_due) in [(30, false), (61, true)] {
            store
                .report_corruption_at("a later mismatch", Instant::now() + Duration::from_secs(60 * minutes));
            assert_eq!(store.repair_need().is_some(), is_due);
        }
    }

    #[test]
    fn read_that_overlaps_checkpoints_is_not_corruption() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("data");
        Store::create(&path, [1; 16], &options()).expect("a store");
        let store = Store::open(&path, options(), Hooks::on_commit(|_| {})).expect("a store").store;
        let result = store.read_with_retry(|| {
            if store.stats().checkpoints >= 3 {
                return Ok(());
            }
            store.submit(WriteBatch::new(vec![BatchOp::Meta { name: "n".into(), value: "v".into() }]), false);
            store.checkpoint();
            Err(ReadError::Corrupt("a chunk is missing"))
        });
        assert!(result.is_ok() && store.repair_need().is_none());
    }

    fn corrupt_record(path: &Path) {
        let engine =
            EngineKind::default().open(&path.join("engine"), options().engine_sizes()).expect("an engine");
        engine.apply(vec![EngineOp::Put(rows::partition_key(PARTITION), vec![1; 40])]).expect("a change");
        engine.sync().expect("a change");
    }

    /// A corrupt partition record in the engine is harmless if the log contains a newer complete record.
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

    /// A row whose header type is unknown fails to read, but neither marks the store as corrupt nor is dropped by a
    /// verification.
    #[test]
    fn row_with_newer_header_is_kept() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("data");
        Store::create(&path, [1; 16], &options()).expect("a store");
        let name = RowKey { namespace: crate::raw::Namespace::Hint(1), hash: 2, key: "k".into() };
        let row = rows::append_checksum(&name.engine_key(), &[9; 17]);
        let engine =
            EngineKind::default().open(&path.join("engine"), options().engine_sizes()).expect("an engine");
        engine.apply(vec![EngineOp::Put(name.engine_key(), row)]).expect("a change");
        engine.sync().expect("a change");
        drop(engine);
        for _ in 0..2 {
            let store = Store::open(&path, options(), Hooks::on_commit(|_| {})).expect("a store").store;
            assert!(matches!(store.get(&name), Err(ReadError::NewerFormat)));
            assert_eq!(store.repair_need(), None);
            store.report_corruption("verify all rows at the next open");
        }
    }
}
