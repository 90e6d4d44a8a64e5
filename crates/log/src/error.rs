//! Error types for opening a log and appending to it.

use std::io;
use std::path::PathBuf;

use rustix::io::Errno;

/// Error returned if a log cannot be opened. No record was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    #[error("{0} is in use by another process; stop that process first")]
    Locked(PathBuf),
    /// A part of the log is missing or unreadable.
    #[error("{path}: {reason}; the log may lack acknowledged records")]
    Corrupt { path: PathBuf, reason: String },
    /// A file is intact, but has a format that this version does not know.
    #[error("{0} was written by a newer version or another application; nothing was changed")]
    NewerFormat(PathBuf),
    #[error("{path}: {error}")]
    Io { path: PathBuf, error: io::Error },
}

impl OpenError {
    /// Returns a function that converts a read error on `path` to a corruption error or a general I/O error,
    /// depending on its cause.
    pub fn unreadable(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |error| {
            if is_corruption(&error) { Self::corrupt(path, error.to_string()) } else { Self::io(path)(error) }
        }
    }

    /// Creates an error for a file with invalid contents.
    pub fn corrupt(path: impl Into<PathBuf>, reason: impl Into<String>) -> Self {
        Self::Corrupt { path: path.into(), reason: reason.into() }
    }

    pub(crate) fn io(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Io { path: path.into(), error }
    }
}

/// Returns `true` if an I/O error indicates file corruption.
///
/// This includes a missing or truncated file, an unreadable sector, and corruption that the file system
/// detected.
pub fn is_corruption(error: &io::Error) -> bool {
    const CORRUPTION_ERRNOS: [Errno; 5] =
        [Errno::NOENT, Errno::IO, Errno::BADMSG, Errno::ILSEQ, Errno::NODATA];
    match error.raw_os_error() {
        Some(code) => CORRUPTION_ERRNOS.contains(&Errno::from_raw_os_error(code)),
        // Errors without an OS code come from a library that decodes the file.
        None => matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData),
    }
}

/// Error returned if records cannot be appended to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AppendError {
    #[error("the disk is full; the log is unchanged. Free disk space and reopen the log")]
    DiskFull,
    #[error("the disk failed or a thread panicked; the record may still be stored. Reopen the log to check")]
    Poisoned,
    #[error("the records of one append must total less than 4 GiB; the log is unchanged")]
    TooLarge,
}
