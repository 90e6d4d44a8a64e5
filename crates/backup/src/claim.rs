//! Claims: the files in `pending/`, which protect data that a running command needs from retention.
//!
//! A claim lists the names of packs and backups. That of a restore also records which backup the restore reads. Without
//! that record, a restore that is repeated after an interruption could choose a backup of the partly restored cluster.

use std::collections::BTreeSet;

use anyhow::Context;
use gramme_config::time::unix_time;

use crate::location::{Directory, Location, warn};
use crate::manifest::{Manifest, Name};

/// The age at which a claim is assumed to belong to a killed process, in milliseconds.
pub(crate) const CLAIM_LIFETIME_MS: u64 = 7 * 86_400_000;
/// The number of backups whose restore claims are requested by name.
const RECENT_BACKUPS: usize = 8;

/// The destination and the selected keys of a restore, which are the same when the restore is repeated.
#[derive(Clone, Debug)]
pub struct RestoreScope {
    pub cluster_id: String,
    /// An encoding of the options that select keys, or `None` if all keys are selected.
    pub selection: Option<Vec<u8>>,
}

/// The claim of a restore that is running, has failed or was killed.
#[derive(Clone, Debug)]
pub struct UnfinishedRestore {
    pub backup: Name,
    /// The full path of the claim.
    pub path: String,
    file: String,
}

impl RestoreScope {
    /// Returns the unfinished restores into the same cluster, with any selection.
    ///
    /// # Errors
    /// Fails if the location cannot be listed.
    pub fn unfinished(&self, location: &Location) -> anyhow::Result<Vec<UnfinishedRestore>> {
        self.unfinished_with(
            location,
            location.list(Directory::Pending)?.into_iter().map(|file| file.name).collect(),
        )
    }

    /// Like [`Self::unfinished`], given the `files` that a listing of the claims has returned.
    fn unfinished_with(
        &self,
        location: &Location,
        mut files: BTreeSet<String>,
    ) -> anyhow::Result<Vec<UnfinishedRestore>> {
        // A listing may lack a recent claim. Without `--name`, that claim is for a recent backup.
        for file in location.names()?.iter().rev().take(RECENT_BACKUPS).map(|backup| self.file(backup)) {
            if location.read(Directory::Pending, &file)?.is_some() {
                files.insert(file);
            }
        }
        let restores = files.into_iter().filter_map(|file| {
            let backup = Name::of_file(&file)?;
            let path = location.describe(Directory::Pending, &file);
            file.starts_with(&self.file_prefix(&backup)).then_some(UnfinishedRestore { backup, path, file })
        });
        Ok(restores.collect())
    }

    /// Deletes the claims of the unfinished restores whose keys this restore has also selected.
    ///
    /// # Errors
    /// Fails if a claim cannot be deleted.
    pub fn finish(&self, location: &Location) -> anyhow::Result<()> {
        for UnfinishedRestore { backup, file, .. } in self.unfinished(location)? {
            if self.selection.is_none() || file == self.file(&backup) {
                location.delete(Directory::Pending, &file)?;
            }
        }
        Ok(())
    }

    fn file_prefix(&self, backup: &Name) -> String {
        format!("{backup}-restore-{}-", &blake3::hash(self.cluster_id.as_bytes()).to_hex()[..16])
    }

    fn file(&self, backup: &Name) -> String {
        let selection = blake3::hash(self.selection.as_deref().unwrap_or_default());
        format!("{}{}.json", self.file_prefix(backup), &selection.to_hex()[..8])
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClaimState {
    /// The location could not be written.
    Unwritten,
    /// The file is deleted on drop.
    Temporary,
    /// The file remains until its restore has finished, or until it expires.
    Persistent,
}

/// Protects a backup from [`remove_expired`](crate::remove_expired) until it is dropped.
#[derive(Debug)]
pub struct ReadClaim<'a> {
    location: &'a Location,
    file: String,
    state: ClaimState,
}

impl<'a> ReadClaim<'a> {
    /// Claims a backup. If the location cannot be written, prints a warning and protects nothing.
    ///
    /// # Errors
    /// Fails if the backup has just been removed.
    pub fn new(location: &'a Location, manifest: &Manifest) -> anyhow::Result<Self> {
        let file = Name::generate(unix_time().as_millis() as u64).json_file();
        Self::write(location, manifest, file, ClaimState::Temporary)
    }

    /// Claims a backup like [`Self::new`], and records the restore as [unfinished](RestoreScope::unfinished). If it already
    /// is, the claim is [persistent](Self::persist).
    ///
    /// # Errors
    /// Fails if the location cannot be read, or if the backup has just been removed.
    pub fn for_restore(
        location: &'a Location,
        manifest: &Manifest,
        scope: &RestoreScope,
    ) -> anyhow::Result<Self> {
        let file = scope.file(&manifest.name);
        let state = match location.read(Directory::Pending, &file)? {
            Some(_) => ClaimState::Persistent,
            None => ClaimState::Temporary,
        };
        Self::write(location, manifest, file, state)
    }

    fn write(
        location: &'a Location,
        manifest: &Manifest,
        file: String,
        mut state: ClaimState,
    ) -> anyhow::Result<Self> {
        let stems = serde_json::to_vec(&Vec::from_iter(manifest.stems()))?;
        if let Err(error) = location.write_read_claim(&file, stems) {
            warn(&format!("a backup with --keep could remove {} while it is read: {error:#}", manifest.name));
            state = ClaimState::Unwritten;
        }
        let claim = Self { location, file, state };
        // If the manifest still exists, a run that removes it later will see the claim.
        location.manifest(&manifest.name)?;
        Ok(claim)
    }

    /// Returns `true` unless the location could not be written.
    #[must_use]
    pub fn is_written(&self) -> bool {
        self.state != ClaimState::Unwritten
    }

    /// Leaves the claim in place until [`RestoreScope::finish`] deletes it, or until it expires.
    pub fn persist(&mut self) {
        if self.is_written() {
            self.state = ClaimState::Persistent;
        }
    }
}

impl Drop for ReadClaim<'_> {
    fn drop(&mut self) {
        if self.state == ClaimState::Temporary {
            // If this fails, the claim expires.
            let _ = self.location.delete(Directory::Pending, &self.file);
        }
    }
}

/// The contents of all claims that have not expired.
#[derive(Default)]
pub(crate) struct Claims {
    /// The names of the claimed packs and backups.
    pub(crate) needed: BTreeSet<String>,
    /// The names of the claims, with which the files of a running backup start.
    pub(crate) running: BTreeSet<Name>,
}

impl Claims {
    /// Reads the listed claims of a location, and deletes the expired ones.
    pub(crate) fn read(location: &Location, storage_now_ms: u64) -> anyhow::Result<Self> {
        let mut claims = Self::default();
        for claim in location.list(Directory::Pending)? {
            let Some(name) = Name::of_file(&claim.name) else { continue };
            if claim.written_at_ms.saturating_add(CLAIM_LIFETIME_MS) < storage_now_ms {
                location.delete(Directory::Pending, &claim.name)?;
            } else {
                claims.add(location, name, &claim.name)?;
            }
        }
        Ok(claims)
    }

    /// Adds the claim in `file`, whose name starts with `name`, if it exists.
    pub(crate) fn add(&mut self, location: &Location, name: Name, file: &str) -> anyhow::Result<()> {
        if let Some(json) = location.read(Directory::Pending, file)? {
            let path = location.describe(Directory::Pending, file);
            self.needed.extend(serde_json::from_slice::<Vec<String>>(&json).context(path)?);
            self.running.insert(name);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_restore_is_found_although_listing_lacks_it() {
        let directory = tempfile::tempdir().expect("a directory");
        let location = Location::create(&directory.path().to_string_lossy()).expect("a location");
        let backup = Name::of_file("20270101-000000-868bd78d4.json").expect("a name");
        let scope = RestoreScope { cluster_id: "shop".to_owned(), selection: None };
        location.write(Directory::Manifests, &backup.json_file(), Vec::new()).expect("written");
        location.write_read_claim(&scope.file(&backup), Vec::new()).expect("written");
        let found = scope.unfinished_with(&location, BTreeSet::new()).expect("readable");
        assert_eq!(Vec::from_iter(found.into_iter().map(|restore| restore.backup)), [backup]);
    }
}
