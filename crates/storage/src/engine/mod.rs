//! The interface to storage engines: ordered key-value stores that need not be durable until `sync`.

#[cfg(feature = "fjall")]
mod fjall;
#[cfg(feature = "fjall")]
mod fjall_files;
mod kind;
mod memory;
#[cfg(feature = "sled")]
mod sled;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
pub(crate) use gramme_log::raw::is_corruption;

pub use kind::EngineKind;

/// The nice value of threads on which no client waits.
pub(crate) const BACKGROUND_NICE: i32 = 10;

/// A change of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EngineOp {
    /// Sets the value of a key.
    Put(Vec<u8>, Vec<u8>),
    /// Removes a key if it exists.
    Remove(Vec<u8>),
}

impl EngineOp {
    /// The key that it changes.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        match self {
            Self::Put(key, _) | Self::Remove(key) => key,
        }
    }
}

/// An engine failed or panicked. Its content is unknown until it has been reopened and verified.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the {engine} engine failed to {action}: {message}")]
pub struct EngineError {
    pub engine: &'static str,
    /// The failed operation.
    pub action: &'static str,
    pub message: String,
    /// Whether its files are damaged, as far as can be told. Otherwise the operating system refused something, such as space
    /// or an open file.
    pub is_corruption: bool,
}

impl EngineError {
    pub(crate) fn corruption(engine: &'static str, action: &'static str, message: impl Into<String>) -> Self {
        Self { engine, action, message: message.into(), is_corruption: true }
    }
}

/// An ordered map from bytes to bytes.
///
/// Until `sync` has returned, a crash may undo any of the applied changes. The log still contains them. Keys have at most
/// 2,100 bytes, values slightly more than 64 KiB.
pub trait Engine: Send + Sync + fmt::Debug {
    /// The engine's name in the configuration.
    fn name(&self) -> &'static str;

    /// The value of a key.
    ///
    /// # Errors
    /// [`EngineError`], which must not be mistaken for an absent key.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Whether the engine checks all that it reads by checksums, and notices missing files when it is opened. If not, the
    /// store reads all rows at every start. Such an engine also takes a whole checkpoint at once.
    fn verifies_checksums(&self) -> bool {
        false
    }

    /// Applies changes in order. Readers may see some of them before the others.
    ///
    /// # Errors
    /// [`EngineError`]. Some of the changes may have been applied.
    fn apply(&self, ops: Vec<EngineOp>) -> Result<(), EngineError>;

    /// Visits the rows from `from` to `to`, which is excluded, in the order of their keys, until `visit` returns false.
    ///
    /// # Errors
    /// [`EngineError`]. The rows that were visited before are valid.
    fn range(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], Bytes) -> bool,
    ) -> Result<(), EngineError>;

    /// [`Self::range`] from the last row to the first. `from` is before `to`.
    ///
    /// # Errors
    /// As there.
    fn range_rev(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(&[u8], Bytes) -> bool,
    ) -> Result<(), EngineError>;

    /// Makes all applied changes durable.
    ///
    /// # Errors
    /// [`EngineError`]. Then none of the changes may be considered durable.
    fn sync(&self) -> Result<(), EngineError>;

    /// Looks whether the engine's own threads still work, and frees what they no longer need. Returns the disk space that their
    /// next work may need. The store calls this before each checkpoint, and every minute.
    ///
    /// # Errors
    /// [`EngineError`], if a thread has failed.
    fn maintain(&self) -> Result<u64, EngineError> {
        Ok(0)
    }

    /// Drops replaced rows from the disk now, if the engine usually does that later. Needs room for a copy of all rows.
    ///
    /// # Errors
    /// [`EngineError`]. No row is lost.
    fn shrink(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Whether rows survive the end of the process. If not, the log keeps everything, and is replayed completely.
    fn is_persistent(&self) -> bool;
}

/// Calls an engine. A panic is an error like any other: damaged files can make engines panic.
#[cfg_attr(not(any(feature = "fjall", feature = "sled")), expect(dead_code, reason = "memory cannot fail"))]
fn catch_panic<T, E: fmt::Display>(
    engine: &'static str,
    action: &'static str,
    is_corruption: impl Fn(&E) -> bool,
    call: impl FnOnce() -> Result<T, E>,
) -> Result<T, EngineError> {
    let (message, is_corruption) = match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => (error.to_string(), is_corruption(&error)),
        Err(_) => ("it panicked".to_owned(), true),
    };
    Err(EngineError { engine, action, message, is_corruption })
}

/// Visits the rows whose keys begin with `prefix`.
pub(crate) fn scan_prefix(
    engine: &dyn Engine,
    prefix: &[u8],
    visit: &mut dyn FnMut(&[u8], Bytes),
) -> Result<(), EngineError> {
    engine.range(prefix, prefix_end(prefix).as_deref(), &mut |name, value| {
        visit(name, value);
        true
    })
}

/// The disk space of all files below a directory, in bytes.
pub(crate) fn disk_bytes(directory: &std::path::Path) -> std::io::Result<u64> {
    use std::os::unix::fs::MetadataExt;
    let mut bytes = 0;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        // The engine may rename and delete files at the same time.
        let Ok(metadata) = entry.metadata() else { continue };
        bytes += if metadata.is_dir() { disk_bytes(&entry.path())? } else { metadata.blocks() * 512 };
    }
    Ok(bytes)
}

/// The first key after all keys with this prefix, or `Full` if there is none.
pub(crate) fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}
