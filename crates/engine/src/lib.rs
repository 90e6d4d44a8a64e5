#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

#[cfg(feature = "fjall")]
mod fjall;
#[cfg(feature = "fjall")]
mod fjall_files;
#[cfg(feature = "fjall")]
mod fjall_pacing;
mod kind;
mod memory;
#[cfg(feature = "sled")]
mod sled;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

pub use kind::EngineKind;

/// Returns the maximum number of data files that a storage engine keeps open, which is at most a quarter of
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

/// Error returned if an engine failed or panicked. Its contents are unknown until it has been reopened and
/// verified.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the {engine} engine failed to {action}: {message}")]
pub struct EngineError {
    pub engine: &'static str,
    /// The name of the storage engine operation that failed.
    pub action: &'static str,
    pub message: String,
    /// Whether the error indicates corrupt files. Otherwise the operating system denied a resource, such as
    /// disk space or a file descriptor.
    pub is_corruption: bool,
}

impl EngineError {
    /// Creates an error that indicates corrupt files.
    pub fn corruption(engine: &'static str, action: &'static str, message: impl Into<String>) -> Self {
        Self { engine, action, message: message.into(), is_corruption: true }
    }
}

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

    /// Returns `true` if the engine verifies checksums on every read and detects missing files when it is
    /// opened.
    ///
    /// Such an engine also receives each checkpoint as a single write. For other engines, the store reads all
    /// rows at every open.
    fn verifies_checksums(&self) -> bool {
        false
    }

    /// Applies puts and removals to the storage engine's rows, in order. The write is not atomic for readers.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if the write fails. Some of the operations may have been applied.
    fn apply(&self, ops: Vec<EngineOp>) -> Result<(), EngineError>;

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
    ) -> Result<(), EngineError>;

    /// Visits the storage engine's rows from `from` (inclusive) to `to` (exclusive) in descending key order,
    /// until `visit` returns `false`. `from` must be less than `to`.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if a read fails. The rows that were already visited are valid.
    fn range_rev(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(&[u8], Bytes) -> bool,
    ) -> Result<(), EngineError>;

    /// Makes all applied changes durable.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if the sync fails. None of the changes may then be considered durable.
    fn sync(&self) -> Result<(), EngineError>;

    /// Checks the engine's background threads, deletes obsolete files, and returns the disk space that the
    /// next compaction may need.
    ///
    /// `live_bytes` is an upper bound on the size of the rows that remain after the next checkpoint. If disk
    /// space is short, this waits for running compactions, whose temporary files would distort the free
    /// space. The store calls this before each checkpoint and at least once a minute.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if a background thread has failed.
    fn maintain(&self, _live_bytes: u64) -> Result<u64, EngineError> {
        Ok(0)
    }

    /// Removes overwritten rows from disk immediately, if the engine normally defers that.
    ///
    /// Requires enough free disk space for a copy of all rows.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if the operation fails. No rows are lost.
    fn shrink(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Returns `true` if writing this number of bytes may start a compaction.
    fn may_start_merge(&self, _bytes: u64) -> bool {
        false
    }

    /// Returns `true` if rows survive a process exit. Otherwise the log is never truncated and is replayed in
    /// full.
    fn is_persistent(&self) -> bool;
}

/// Runs an engine operation and converts errors and panics to `EngineError`. Corrupt files can make engines
/// panic.
#[cfg_attr(
    not(any(feature = "fjall", feature = "sled")),
    expect(dead_code, reason = "the memory engine cannot fail")
)]
fn catch_panic<T, E: fmt::Display>(
    engine: &'static str,
    action: &'static str,
    is_corruption: impl Fn(&E) -> bool,
    call: impl FnOnce() -> Result<T, E>,
) -> Result<T, EngineError> {
    let (message, is_corruption) = match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => (error.to_string(), is_corruption(&error)),
        Err(_) => ("the engine panicked".to_owned(), true),
    };
    Err(EngineError { engine, action, message, is_corruption })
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
