#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod kind;
#[cfg(feature = "lsm")]
mod lsm;
mod memory;
#[cfg(feature = "sled")]
mod sled;

use std::fmt;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

pub use gramme_log::raw::Fault;
pub use kind::EngineKind;
#[cfg(feature = "lsm")]
pub use lsm::{LostKeys, TableRepair, suspect_tables, verify_tables};

/// The maximum number of data files that a compaction reads at once, in addition to [`max_engine_files`].
///
/// A merge opens one table of each of its runs.
pub const MAX_COMPACTION_FILES: u64 = 256;

/// Returns the maximum number of data files that a storage engine keeps open for reads, which is at most a quarter of
/// the process's limit.
#[must_use]
pub fn max_engine_files() -> u64 {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    (limit.unwrap_or(u64::MAX) / 4).clamp(16, 900)
}

/// Lowers the CPU priority of the current thread and of the threads that it starts, so that threads that serve
/// clients take precedence over checkpoints and compactions.
///
/// Does nothing on systems other than Linux, where a priority applies to the whole process.
pub fn lower_thread_priority() {
    const NICE: i32 = 10;
    if cfg!(target_os = "linux") {
        // If this fails, the thread keeps its normal priority.
        let _ = rustix::process::setpriority_process(None, NICE);
    }
}

/// A write operation on one row of an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EngineOp {
    /// Sets the value of a key.
    Put(Vec<u8>, Vec<u8>),
    /// Removes a key if it exists.
    Remove(Vec<u8>),
}

impl EngineOp {
    /// Returns the key that this operation changes.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        match self {
            Self::Put(key, _) | Self::Remove(key) => key,
        }
    }
}

/// Error returned if an engine failed or panicked.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the {engine} engine failed to {action}: {message}")]
pub struct EngineError {
    pub engine: &'static str,
    /// The name of the storage engine operation that failed.
    pub action: &'static str,
    pub message: String,
    /// The apparent cause. A panic also looks like corruption, so a repair needs its own evidence.
    /// After [`Fault::NoSpace`], the engine is unchanged and still usable.
    pub fault: Fault,
}

impl EngineError {
    /// Creates an error that indicates corrupt files.
    pub fn corruption(engine: &'static str, action: &'static str, message: impl Into<String>) -> Self {
        Self { engine, action, message: message.into(), fault: Fault::Corrupt }
    }

    /// Creates an error for a failed file operation.
    #[must_use]
    pub fn io(engine: &'static str, action: &'static str, error: &std::io::Error) -> Self {
        Self { engine, action, message: error.to_string(), fault: Fault::of(error) }
    }
}

/// The sizes with which an engine is opened, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct EngineSizes {
    pub cache_bytes: u64,
    /// The largest size at which an LSM tree starts another table.
    pub table_bytes: u64,
    /// The size of one [`Engine::apply`] under load. An LSM tree sizes its first tier accordingly.
    pub write_bytes: u64,
}

/// The disk space that an engine uses and needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The size of the engine's files.
    pub disk_bytes: u64,
    /// The size of what a repair has to copy if one block is corrupt.
    pub repair_bytes: u64,
    /// The size of all tables. This and the following fields are zero unless the engine is an LSM tree.
    pub bytes: u64,
    /// The size of the largest table, which is the space that [`Engine::reclaim`] may need.
    pub table_bytes: u64,
    /// An estimate of the space that [`Engine::compact`] may need.
    pub compaction_bytes: u64,
    /// The number of runs that wait for a compaction. Every write adds a run, and a read may consult all of them.
    pub pending_runs: u64,
}

/// The limits within which background work may continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// The number of further bytes that may be written. At 0, the work fails with [`Fault::NoSpace`].
    pub bytes: u64,
    /// Whether to work without pauses.
    pub is_urgent: bool,
}

/// A function that background work calls after each step, with the size of its unfinished files in bytes.
pub type Supervisor = Arc<dyn Fn(u64) -> Allowance + Send + Sync>;

/// The keys from `from` (inclusive) to `to` (exclusive), and the order in which to visit them.
#[derive(Clone, Copy, Debug)]
pub struct ScanRange<'a> {
    pub from: &'a [u8],
    /// `None` if the range is unbounded. Otherwise it must not be less than `from`.
    pub to: Option<&'a [u8]>,
    pub is_reversed: bool,
    /// Whether the rows are likely to be read again, and have no other cache.
    pub is_cached: bool,
}

impl<'a> ScanRange<'a> {
    fn bounds(self) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
        (Bound::Included(self.from), self.to.map_or(Bound::Unbounded, Bound::Excluded))
    }

    /// Takes the next item in scan order from an ascending sequence.
    fn next<T>(self, items: &mut impl DoubleEndedIterator<Item = T>) -> Option<T> {
        if self.is_reversed { items.next_back() } else { items.next() }
    }
}

/// A function that receives a row's key, and its value unless it is deleted. Returns `false` to end the scan.
pub type Visit<'a> = &'a mut dyn FnMut(&[u8], Option<Bytes>) -> bool;

/// A storage engine: an ordered map from byte keys to byte values.
///
/// Until `sync` has returned, a crash may undo any applied change. The log still contains those changes. Keys
/// are at most 2,100 bytes long, and values are at most slightly more than 64 KiB.
pub trait Engine: Send + Sync + fmt::Debug {
    /// Returns the engine's name as used in the configuration.
    fn name(&self) -> &'static str;

    /// Returns the value of a key.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if the read fails. The caller must not treat this as an absent key.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Returns `false` if a key certainly has no value. Never waits for the disk.
    fn may_contain(&self, _key: &[u8]) -> bool {
        true
    }

    /// Returns `true` if the engine verifies checksums on every read and detects missing files when it is
    /// opened.
    ///
    /// For other engines, the store reads all rows at every open.
    fn verifies_checksums(&self) -> bool {
        false
    }

    /// Applies puts and removals to the storage engine's rows, in order. The write is not atomic for readers.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if the write fails. Some of the operations may have been applied.
    fn apply(&self, ops: Vec<EngineOp>) -> Result<(), EngineError>;

    /// Returns the free space that [`Self::apply`] may need for rows of the given total size.
    fn write_space(&self, row_bytes: u64) -> u64;

    /// Visits the rows from `from` (inclusive) to `to` (exclusive) in key order, until `visit` returns
    /// `false`.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if a read fails. The rows that were already visited are valid.
    fn range(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], Bytes) -> bool,
    ) -> Result<(), EngineError> {
        let range = ScanRange { from, to, is_reversed: false, is_cached: false };
        self.scan(range, &mut |key, value| value.is_none_or(|value| visit(key, value)))
    }

    /// Visits the rows of `range`, including the deleted ones that the engine has to step over, so that the caller can
    /// limit the work.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if a read fails. The rows that were already visited are valid.
    fn scan(&self, range: ScanRange<'_>, visit: Visit<'_>) -> Result<(), EngineError>;

    /// Makes all applied changes durable.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if the sync fails. None of the changes may then be considered durable.
    fn sync(&self) -> Result<(), EngineError>;

    /// Returns the engine's use of disk space.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if the engine has failed and must be reopened.
    fn usage(&self) -> Result<Usage, EngineError> {
        Ok(Usage::default())
    }

    /// Runs one step of a compaction that needs at most `space` bytes of free space. Returns `false` if none was due or fit.
    ///
    /// This method and [`Self::reclaim`] must be called by one thread at a time.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if the compaction fails. No rows are lost, but its earlier steps may have left garbage.
    fn compact(&self, _space: u64, _supervisor: &Supervisor) -> Result<bool, EngineError> {
        Ok(false)
    }

    /// Rewrites one table without its overwritten and deleted rows. Unlike a compaction, this needs space only for the
    /// current rows of that table.
    ///
    /// `queue` holds the tables that a pass over the engine has yet to visit. If it is empty, a pass starts. A table is
    /// skipped if it does not fit, or would shrink by less than the fraction `min_gain`.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if a table cannot be rewritten. No rows are lost, and the pass can continue.
    fn reclaim(
        &self,
        queue: &mut Vec<u64>,
        _min_gain: f64,
        _supervisor: &Supervisor,
    ) -> Result<(), EngineError> {
        queue.clear();
        Ok(())
    }

    /// Returns the operations that erase rows from the engine's files, or `None` if the engine has none.
    fn as_erasable(&self) -> Option<&dyn Erasable> {
        None
    }

    /// Returns `true` if rows survive a process exit. Otherwise the log is never truncated and is replayed in
    /// full.
    fn is_persistent(&self) -> bool;
}

/// The progress that one call of [`Erasable::erase`] has made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErasureStep {
    /// The number of bytes that the step has read and written.
    pub processed_bytes: u64,
    /// The size of the files that remain. Compactions can increase it.
    pub remaining_bytes: u64,
}

/// An engine that can remove all overwritten and deleted rows, including their keys, from its files.
///
/// Neither [`Self::start_erasure`] nor [`Self::erase`] may run at the same time as [`Engine::compact`] or [`Engine::reclaim`].
pub trait Erasable {
    /// Starts an erasure of the rows that have been overwritten or deleted so far. It includes any unfinished one.
    fn start_erasure(&self);

    /// Runs one step of the erasure, which needs space for at most one table. Returns `None` once the erased rows are only in
    /// [unused files](Self::unused_files).
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if a table cannot be read, or its copy does not fit. No rows are lost, and the step can be repeated.
    fn erase(&self, supervisor: &Supervisor) -> Result<Option<ErasureStep>, EngineError>;

    /// Returns the files that wait for their deletion or are being written. The deletion of all others is durable.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if the directory cannot be listed or synced.
    fn unused_files(&self) -> Result<Vec<PathBuf>, EngineError>;
}

/// Runs an engine operation and converts errors and panics to `EngineError`. Corrupt files can make engines
/// panic.
#[cfg_attr(
    not(any(feature = "lsm", feature = "sled")),
    expect(dead_code, reason = "the memory engine cannot fail")
)]
fn catch_panic<T, E: fmt::Display>(
    engine: &'static str,
    action: &'static str,
    fault: impl Fn(&E) -> Fault,
    call: impl FnOnce() -> Result<T, E>,
) -> Result<T, EngineError> {
    let (message, fault) = match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => (error.to_string(), fault(&error)),
        Err(_) => ("the engine panicked".to_owned(), Fault::Corrupt),
    };
    Err(EngineError { engine, action, message, fault })
}

/// Visits the rows whose keys begin with `prefix`.
///
/// # Errors
///
/// Returns [`EngineError`] if a row cannot be read.
pub fn scan_prefix(
    engine: &dyn Engine,
    prefix: &[u8],
    visit: &mut dyn FnMut(&[u8], Bytes),
) -> Result<(), EngineError> {
    engine.range(prefix, prefix_end(prefix).as_deref(), &mut |name, value| {
        visit(name, value);
        true
    })
}

/// Returns the disk space used by all files under a directory, in bytes.
///
/// # Errors
///
/// Returns an error if a directory cannot be listed.
pub fn disk_bytes(directory: &std::path::Path) -> std::io::Result<u64> {
    use std::os::unix::fs::MetadataExt;
    let mut bytes = 0;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        // The engine may rename and delete files concurrently.
        let Ok(metadata) = entry.metadata() else { continue };
        bytes += if metadata.is_dir() { disk_bytes(&entry.path())? } else { metadata.blocks() * 512 };
    }
    Ok(bytes)
}

/// Returns the smallest key that is greater than all keys with this prefix, or `None` if there is no such
/// key.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}
