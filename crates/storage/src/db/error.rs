//! The errors of a [`Db`](super::Db). Those of the store speak of nodes, and may change in any release.

use std::io;
use std::path::{Path, PathBuf};

use super::{MAX_BATCH_BYTES, MAX_KEY_BYTES};
use crate::raw::{OpenError, ReadError};

/// Error returned by a [`Db`](super::Db).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("{0} is already open, in this process or another; close it first")]
    Locked(PathBuf),
    #[error(
        "{0} is not empty, and holds no database; nothing was changed. Empty it, or choose another directory"
    )]
    NotADatabase(PathBuf),
    #[error("{0} was created with another engine; nothing was changed. Open it without naming an engine")]
    OtherEngine(PathBuf),
    #[error("{0} was written by a newer version; nothing was changed")]
    NewerFormat(PathBuf),
    /// Some rows were damaged. The others are intact.
    #[error(
        "{0} has lost data; restore a backup, or open it with `Config::accept_data_loss` to keep the rest"
    )]
    DataLost(PathBuf),
    /// A file is damaged. After a read, the next open determines what is lost.
    #[error("{path} is corrupt: {reason}; reopen it, and restore a backup if that fails")]
    Corrupt { path: PathBuf, reason: String },
    #[error("a key exceeds {MAX_KEY_BYTES} bytes, or a write exceeds {MAX_BATCH_BYTES}; nothing was changed")]
    TooLarge,
    /// Deletes are accepted for longer than puts.
    #[error(
        "the disk is nearly full; nothing was changed. Free some space, and reopen the database if this persists"
    )]
    DiskFull,
    #[error("a disk write failed, and the change may or may not be stored; reopen the database")]
    WriteFailed,
    #[error("{path}: {error}")]
    Io { path: PathBuf, error: io::Error },
}

impl Error {
    pub(super) fn from_open(error: OpenError, path: &Path) -> Self {
        let path = path.to_owned();
        match error {
            // Another process has just created the database.
            OpenError::Locked(_) | OpenError::Exists(_) => Self::Locked(path),
            OpenError::Missing(_) | OpenError::OlderFormat(_) | OpenError::OtherLeafBits { .. } => {
                Self::NotADatabase(path)
            }
            OpenError::OtherEngine { .. } => Self::OtherEngine(path),
            OpenError::NewerFormat(_) => Self::NewerFormat(path),
            OpenError::Corrupt { path, reason } => Self::Corrupt { path, reason },
            OpenError::NoSpaceToRepair { .. } => Self::DiskFull,
            OpenError::Engine(error) => Self::from_read(error.into(), &path),
            OpenError::Io { path, error } => Self::Io { path, error },
            OpenError::Split(_) => Self::Io { path, error: io::Error::other(error) },
        }
    }

    pub(super) fn from_read(error: ReadError, path: &Path) -> Self {
        let path = path.to_owned();
        match error {
            ReadError::NewerFormat => Self::NewerFormat(path),
            error if error.is_corruption() => Self::Corrupt { path, reason: error.to_string() },
            error => Self::Io { path, error: io::Error::other(error) },
        }
    }
}
