//! Errors, with one enum per operation.

use std::io;
use std::path::PathBuf;

use crate::engine::EngineError;

/// Why a store could not be opened. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Another process uses the store.
    #[error("{0} is in use by another process; stop that one first")]
    Locked(PathBuf),
    /// There is no store. If this node had one, its disk is lost or not mounted.
    #[error("{0} holds no store: it was never created, or its disk was lost or is not mounted")]
    Missing(PathBuf),
    /// There is already a store.
    #[error("{0} already holds a store, which is never overwritten")]
    Exists(PathBuf),
    /// A part of the store is missing or unreadable.
    #[error("{path}: {reason}; the store may lack acknowledged writes")]
    Corrupt { path: PathBuf, reason: String },
    /// The store was created with other options.
    #[error("the store in {path} was created with {found}, not {expected}")]
    Mismatch { path: PathBuf, found: String, expected: String },
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The operating system failed.
    #[error("{path}: {error}")]
    Io { path: PathBuf, error: io::Error },
}

impl OpenError {
    /// A part of the store cannot be read, because it is damaged or for another reason.
    pub(crate) fn unreadable(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |error| gramme_log::OpenError::unreadable(path)(error).into()
    }

    pub(crate) fn io(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |error| Self::Io { path, error }
    }

    /// Whether a part of the store is damaged, so that the rest may still be of use.
    pub(crate) const fn is_corruption(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::Engine(EngineError { is_corruption: true, .. }))
    }

    pub(crate) fn corrupt(path: impl Into<PathBuf>, reason: impl Into<String>) -> Self {
        Self::Corrupt { path: path.into(), reason: reason.into() }
    }
}

impl From<gramme_log::OpenError> for OpenError {
    fn from(error: gramme_log::OpenError) -> Self {
        match error {
            gramme_log::OpenError::Locked(path) => Self::Locked(path),
            gramme_log::OpenError::Corrupt { path, reason } => Self::Corrupt { path, reason },
            gramme_log::OpenError::Io { path, error } => Self::Io { path, error },
        }
    }
}

impl ReadError {
    pub(crate) const fn is_corruption(&self) -> bool {
        matches!(self, Self::Corrupt(_) | Self::Engine(EngineError { is_corruption: true, .. }))
    }
}

/// Why a read failed. This must never be mistaken for an absent row.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The row exists but is damaged.
    #[error("a stored row is damaged: {0}")]
    Corrupt(&'static str),
}

/// Why a batch was not committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CommitError {
    /// The disk is full. The batch was not stored. All later batches are refused until the store is reopened, because they
    /// depend on this one.
    #[error("the disk is full; this batch was not stored, and the store must be reopened")]
    DiskFull,
    /// A write or sync failed. It is unknown whether the batch is on disk, and the store refuses all further batches. The
    /// process must restart to recover.
    #[error("the disk failed; the process must restart to recover from it")]
    Fatal,
    /// A thread of the store panicked because of a bug. The process must restart to recover.
    #[error("a thread of the store panicked; the process must restart to recover from the disk")]
    Panicked,
}
