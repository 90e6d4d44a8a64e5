//! Error types of the store, with one enum per operation.

use std::io;
use std::path::PathBuf;

use gramme_base::{NewerFormatError, OlderFormatError};
use gramme_engine::{EngineError, Fault};

/// Error returned if a store cannot be opened. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Another process uses the store.
    #[error("{0} is in use by another process; stop that process first")]
    Locked(PathBuf),
    /// The store does not exist. If this node had a store, its disk is lost or not mounted.
    #[error("{0} holds no store: it was never created, or its disk was lost or is not mounted")]
    Missing(PathBuf),
    /// The directory already contains a store.
    #[error("{0} already holds a store, which will not be overwritten")]
    Exists(PathBuf),
    /// A part of the store may be on another file system.
    #[error(
        "{0} is a mount point or a symbolic link, but a store must be on one file system; replace it with its contents"
    )]
    Split(PathBuf),
    /// A part of the store is missing or invalid.
    #[error("{path}: {reason}; the store may lack acknowledged writes")]
    Corrupt { path: PathBuf, reason: String },
    /// The store cannot run without a repair, for which `bytes` of disk space must be free.
    #[error("the store in {path} is corrupt, and its repair needs {} MiB of free disk space; free some space", .bytes.div_ceil(1 << 20))]
    NoSpaceToRepair { path: PathBuf, bytes: u64 },
    /// A part of the store is intact, but needs a newer version of Gramme.
    #[error(transparent)]
    NewerFormat(#[from] NewerFormatError),
    /// The store is intact, but from before the first release.
    #[error(transparent)]
    OlderFormat(#[from] OlderFormatError),
    /// The store was created with another engine.
    #[error(
        "the store in {path} uses the engine {found}, not {expected}; nothing was changed. Remove the setting `engine`, or \
         replace this node with a new one"
    )]
    OtherEngine { path: PathBuf, found: &'static str, expected: &'static str },
    /// The store was created with another size of its Merkle trees.
    #[error("the store in {path} was created with 2^{found} leaves per partition, not 2^{expected}")]
    OtherLeafBits { path: PathBuf, found: u8, expected: u8 },
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// An I/O operation failed.
    #[error("{path}: {error}")]
    Io { path: PathBuf, error: io::Error },
}

impl OpenError {
    /// Returns a function that converts a read error on `path` to a corruption error or an I/O error,
    /// depending on its cause.
    pub(crate) fn unreadable(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |error| gramme_log::OpenError::unreadable(path)(error).into()
    }

    pub(crate) fn io(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |error| Self::Io { path, error }
    }

    /// Returns the apparent cause of the error.
    #[must_use]
    pub fn fault(&self) -> Fault {
        match self {
            Self::Corrupt { .. } => Fault::Corrupt,
            Self::NoSpaceToRepair { .. } => Fault::NoSpace,
            Self::Engine(error) => error.fault,
            Self::Io { error, .. } if Fault::of(error) != Fault::Corrupt => Fault::of(error),
            Self::Io { .. }
            | Self::Locked(_)
            | Self::Missing(_)
            | Self::Exists(_)
            | Self::Split(_)
            | Self::NewerFormat(_)
            | Self::OlderFormat(_)
            | Self::OtherEngine { .. }
            | Self::OtherLeafBits { .. } => Fault::Other,
        }
    }

    pub(crate) fn corrupt(path: impl Into<PathBuf>, reason: impl Into<String>) -> Self {
        Self::Corrupt { path: path.into(), reason: reason.into() }
    }
}

impl From<gramme_log::OpenError> for OpenError {
    #[warn(clippy::wildcard_enum_match_arm)]
    fn from(error: gramme_log::OpenError) -> Self {
        match error {
            gramme_log::OpenError::Locked(path) => Self::Locked(path),
            gramme_log::OpenError::Corrupt { path, reason } => Self::Corrupt { path, reason },
            gramme_log::OpenError::NewerFormat(path) => NewerFormatError::new(path.display()).into(),
            gramme_log::OpenError::Io { path, error } => Self::Io { path, error },
            _ => Self::Io { path: PathBuf::new(), error: std::io::Error::other(error) },
        }
    }
}

impl ReadError {
    pub(crate) const fn is_corruption(&self) -> bool {
        matches!(self, Self::Corrupt(_) | Self::Engine(EngineError { fault: Fault::Corrupt, .. }))
    }
}

/// Error returned if a read fails. The caller must never treat this as an absent row.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The row exists but is corrupt.
    #[error("a stored row is corrupt: {0}")]
    Corrupt(&'static str),
    /// The row is intact, but has a format that this program does not know.
    #[error("a stored row was written by a newer version of Gramme")]
    NewerFormat,
}

/// Error reported if a write batch was not committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CommitError {
    /// The disk is full, and the batch was not stored. All later batches are rejected until the store is
    /// reopened, because they depend on this batch.
    #[error("the disk is full; this batch was not stored, and the store must be reopened")]
    DiskFull,
    /// A write or sync failed, and the batch may or may not be on disk. The store rejects all further
    /// batches, and the process must restart to recover.
    #[error("a disk write or sync failed; the process must restart to recover")]
    Fatal,
    /// A thread of the store panicked because of a bug. The process must restart to recover.
    #[error("a storage thread panicked; the process must restart to recover from disk")]
    Panicked,
}
