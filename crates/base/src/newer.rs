//! The error for intact data that only a newer release can read.
//!
//! Corruption is repaired by discarding data, which would destroy what a newer release wrote. Every stored format
//! therefore has a checksum that can be verified without knowing its version. Data with a valid checksum and an
//! unknown version causes this error, and is left alone.

use alloc::format;
use alloc::string::{String, ToString};
use core::fmt::Display;

use crate::ClusterVersion;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{what} was written by a newer version of Gramme: {reason}. Nothing was changed; run the newer version again"
)]
/// Error returned if stored data is intact, but needs a newer version of Gramme. Nothing was changed.
pub struct NewerFormatError {
    what: String,
    reason: String,
}

impl NewerFormatError {
    /// Creates an error for the file or record `what`, which contains a tag or field that this program does not know.
    pub fn new(what: impl Display) -> Self {
        Self {
            what: what.to_string(),
            reason: "it uses a format that this program does not know".to_string(),
        }
    }

    /// Checks that this program supports the format number that was `found` in the file or record `what`.
    ///
    /// # Errors
    /// Returns an error if `found` is above `supported`.
    pub fn check_format(what: impl Display, found: u64, supported: u32) -> Result<(), Self> {
        if found <= u64::from(supported) {
            return Ok(());
        }
        let reason = format!("it has format {found}, but this program supports only format {supported}");
        Err(Self { what: what.to_string(), reason })
    }

    /// Checks that this program supports the cluster version that the file or record `what` is marked with.
    ///
    /// # Errors
    /// Returns an error if `required` is above `supported`.
    pub fn check_version(
        what: impl Display,
        required: ClusterVersion,
        supported: ClusterVersion,
    ) -> Result<(), Self> {
        if required <= supported {
            return Ok(());
        }
        let reason = format!(
            "it needs cluster version {required}, but this program supports at most version {supported}"
        );
        Err(Self { what: what.to_string(), reason })
    }
}
