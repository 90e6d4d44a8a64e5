//! Refuses a store that a newer or an unreleased version of Gramme has written to, before any of its files is changed.
//!
//! Opening a store truncates its log and lets the engine rewrite files, and a repair discards what it cannot read.
//! The rows in the engine cannot be examined without that. The identity file therefore records the highest cluster
//! version of any batch, and the committer raises it durably before it appends the first such batch.
//!
//! The manifest and the log are checked as well. All checks only read, and skip whatever
//! is corrupt, so that a store that is both newer and corrupt is left for the newer version to repair.

use std::path::Path;

use bytes::{Buf, Bytes};
use gramme_base::{ClusterVersion, NewerFormatError};

use crate::batch::WriteBatch;
use crate::directory::{Identity, identity_path, log_path, manifest_path};
use crate::error::OpenError;
use crate::manifest::Manifest;

/// Checks the versions of all files of the store in `path`, if there is one.
pub(crate) fn check_all(path: &Path, supported: ClusterVersion) -> Result<(), OpenError> {
    check_recorded(path, supported)?;
    let store_id = (Identity::read(&identity_path(path), supported).map(|identity| identity.id))
        .or_else(|_| Manifest::read(&manifest_path(path)).map(|manifest| manifest.store_id));
    gramme_log::raw::inspect(&log_path(path), store_id.ok(), |segment, frame| -> Result<(), OpenError> {
        let version = frame.batch.first().copied().map(ClusterVersion).unwrap_or_default();
        NewerFormatError::check_version(segment.display(), version, supported)?;
        if WriteBatch::is_newer(&frame.batch) {
            return Err(NewerFormatError::new(segment.display()).into());
        }
        Ok(())
    })
}

/// Checks the identity file and the manifest of the store in `path`, if there is one.
pub(crate) fn check_recorded(path: &Path, supported: ClusterVersion) -> Result<(), OpenError> {
    ignore_corruption(Identity::read(&identity_path(path), supported))?;
    ignore_corruption(Manifest::read(&manifest_path(path)))
}

fn ignore_corruption<T>(read: Result<T, OpenError>) -> Result<(), OpenError> {
    match read {
        Err(error @ (OpenError::NewerFormat(_) | OpenError::OlderFormat(_))) => Err(error),
        _ => Ok(()),
    }
}

/// Verifies a file of the form `magic | u32 version | content | u32 CRC-32`, which every version must keep, and returns
/// its version and content.
pub(crate) fn open_envelope(bytes: &Bytes, magic: &[u8]) -> Option<(u32, Bytes)> {
    let (body, checksum) = bytes.split_last_chunk::<4>()?;
    if crc32fast::hash(body) != u32::from_le_bytes(*checksum) || !body.starts_with(magic) {
        return None;
    }
    let mut rest = bytes.slice(magic.len()..body.len());
    let version = rest.try_get_u32_le().ok()?;
    Some((version, rest))
}
