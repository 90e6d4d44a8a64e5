//! Errors, with one enum per operation.

use std::io;
use std::path::PathBuf;

use rustix::io::Errno;

/// Why a log could not be opened. No record was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{0} is in use by another process; stop that one first")]
    Locked(PathBuf),
    /// A part of the log is missing or unreadable.
    #[error("{path}: {reason}; the log may lack acknowledged records")]
    Corrupt { path: PathBuf, reason: String },
    #[error("{path}: {error}")]
    Io { path: PathBuf, error: io::Error },
}

impl OpenError {
    /// A file cannot be read, because it is damaged or for another reason.
    pub fn unreadable(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |error| {
            if is_corruption(&error) { Self::corrupt(path, error.to_string()) } else { Self::io(path)(error) }
        }
    }

    /// A file has other contents than it should.
    pub fn corrupt(path: impl Into<PathBuf>, reason: impl Into<String>) -> Self {
        Self::Corrupt { path: path.into(), reason: reason.into() }
    }

    pub(crate) fn io(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Io { path: path.into(), error }
    }
}

/// Whether an error of the operating system says that a file is damaged: it is missing or too short, a sector cannot be read,
/// or the file system has found damage itself.
pub fn is_corruption(error: &io::Error) -> bool {
    const CORRUPTION_ERRNOS: [Errno; 5] =
        [Errno::NOENT, Errno::IO, Errno::BADMSG, Errno::ILSEQ, Errno::NODATA];
    match error.raw_os_error() {
        Some(code) => CORRUPTION_ERRNOS.contains(&Errno::from_raw_os_error(code)),
        // A library has decoded something.
        None => matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData),
    }
}

/// Why records could not be appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    #[error("the disk is full, and the log is unchanged; make room, and open it again")]
    DiskFull,
    #[error("the disk failed, or a thread panicked; open the log again to see whether the record is there")]
    Poisoned,
    #[error("what is appended at once must be smaller than 4 GiB; the log is unchanged")]
    TooLarge,
}
