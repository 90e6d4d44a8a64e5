//! The error for intact data from before the first release, whose formats no later version reads.

use alloc::string::{String, ToString};
use core::fmt::Display;

const ADVICE: &str = "Nothing was changed. Start the old binary, run its `gramme backup`, and restore that backup into a \
                      new cluster with `gramme restore`";

/// Error returned if a node's files are intact, but older than format version 1. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what} was written by an older version of Gramme, from before the first release. {ADVICE}")]
pub struct OlderFormatError {
    what: String,
}

impl OlderFormatError {
    /// Creates an error for the file `what`.
    pub fn new(what: impl Display) -> Self {
        Self { what: what.to_string() }
    }
}
