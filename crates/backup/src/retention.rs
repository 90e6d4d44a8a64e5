//! Removes expired backups, and the data files that no backup needs.
//!
//! Other backups may be running, and there are no locks. Each running backup has a file in `pending/`, which protects
//! its own files and lists the packs that it may reuse. A backup writes that *claim* before any other file, then checks
//! that the manifest with those packs still exists, and deletes the claim only after writing its own manifest. This
//! module therefore reads in this order: data files, manifests, claims, and manifests again. Whenever a running backup needs
//! a listed file, one of the three later listings shows that.
//!
//! A restore claims all files of its backup in the same way. An additional, earlier listing of the claims also keeps that
//! backup's manifest, so that the restore can be repeated.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;
use gramme_config::time::unix_time;

use crate::location::{Directory, Location, warn};
use crate::manifest::{Manifest, Name};
use crate::pack::stem;

/// The age at which a claim is assumed to belong to a killed process, in milliseconds.
const CLAIM_LIFETIME_MS: u64 = 7 * 86_400_000;

/// Protects a backup from [`remove_expired`] until it is dropped.
#[derive(Debug)]
pub struct ReadClaim<'a> {
    location: &'a Location,
    /// The file to delete on drop.
    file: Option<String>,
}

impl<'a> ReadClaim<'a> {
    /// Claims a backup. If the location cannot be written, prints a warning and protects nothing.
    ///
    /// # Errors
    /// Fails if the backup has just been removed.
    pub fn new(location: &'a Location, manifest: &Manifest) -> anyhow::Result<Self> {
        let file = Name::generate(unix_time().as_millis() as u64).json_file();
        let mut stems = manifest.packs.clone();
        stems.push(manifest.name.to_string());
        let written = location.write_read_claim(&file, serde_json::to_vec(&stems)?);
        if let Err(error) = &written {
            warn(&format!("a backup with --keep could remove {} while it is read: {error:#}", manifest.name));
        }
        let claim = Self { location, file: written.is_ok().then_some(file) };
        // If the manifest still exists, a run that removes it later will see the claim.
        location.manifest(&manifest.name)?;
        Ok(claim)
    }

    /// Leaves the claim in place until it expires like that of a killed process, so that a failed restore can be repeated.
    pub fn persist(&mut self) {
        self.file = None;
    }
}

impl Drop for ReadClaim<'_> {
    fn drop(&mut self) {
        if let Some(file) = &self.file {
            // If this fails, the claim expires.
            let _ = self.location.delete(Directory::Pending, file);
        }
    }
}

/// The contents of all claims that have not expired.
#[derive(Default)]
struct Claims {
    /// The names of the claimed packs and backups.
    needed: BTreeSet<String>,
    /// The names of the claims, with which the files of a running backup start.
    running: BTreeSet<Name>,
}

impl Claims {
    /// Reads the claims of a location, and deletes the expired ones.
    fn read(location: &Location, storage_now_ms: u64) -> anyhow::Result<Self> {
        let mut claims = Self::default();
        for claim in location.list(Directory::Pending)? {
            let Some(name) = Name::of_file(&claim.name) else { continue };
            if claim.written_at_ms.saturating_add(CLAIM_LIFETIME_MS) < storage_now_ms {
                location.delete(Directory::Pending, &claim.name)?;
            } else if let Some(json) = location.read(Directory::Pending, &claim.name)? {
                let path = location.describe(Directory::Pending, &claim.name);
                claims.needed.extend(serde_json::from_slice::<Vec<String>>(&json).context(path)?);
                claims.running.insert(name);
            }
        }
        Ok(claims)
    }
}

/// Removes the backups that are not needed to restore the state at any time in the last `keep`, and returns their names.
///
/// `newest` is the backup that the caller has just committed. Nothing is removed unless it is complete. The last complete
/// backup before the period is kept, because it has the state at the beginning of the period.
///
/// # Errors
/// Fails if a file cannot be deleted. If a manifest is unreadable, fails without deleting a data file.
pub fn remove_expired(location: &Location, newest: &Manifest, keep: Duration) -> anyhow::Result<Vec<Name>> {
    if !newest.gaps.is_empty() {
        return Ok(Vec::new());
    }
    let files = location.list(Directory::Data)?;
    let written = files.iter().find(|file| file.name == newest.catalog.name).map(|file| file.written_at_ms);
    let storage_now_ms = written.context("the listing of the location does not show the new backup")?;
    // One clock that is ahead must not remove the history. Some services list times in whole seconds.
    let now_ms = newest.finished_at_ms.min(storage_now_ms + 1_000);
    let cutoff_ms = now_ms.saturating_sub(u64::try_from(keep.as_millis()).unwrap_or(u64::MAX));

    let mut manifests = Vec::new();
    read_new_manifests(location, &mut manifests)?;
    let is_old = |manifest: &Manifest| {
        manifest.finished_at_ms <= cutoff_ms && manifest.cluster.id == newest.cluster.id
    };
    let complete = manifests.iter().filter(|manifest| is_old(manifest) && manifest.gaps.is_empty());
    let oldest_needed = complete.map(|manifest| manifest.name.clone()).max();
    let is_expired = |manifest: &&Manifest| {
        is_old(manifest) && manifest.name != newest.name && Some(&manifest.name) != oldest_needed.as_ref()
    };
    let claimed = Claims::read(location, storage_now_ms)?.needed;
    let mut expired = Vec::new();
    for Manifest { name, .. } in manifests.iter().filter(is_expired) {
        if claimed.contains(&name.to_string()) {
            warn(&format!(
                "keeping {name}, because a restore or export of it is running or was interrupted; see {location}/pending"
            ));
        } else {
            location.delete(Directory::Manifests, &name.json_file())?;
            expired.push(name.clone());
        }
    }
    manifests.retain(|manifest| !expired.contains(&manifest.name));

    let Claims { mut needed, running } = Claims::read(location, storage_now_ms)?;
    // A manifest that has just been removed may have gained a claim since they were listed.
    if !read_new_manifests(location, &mut manifests)? {
        return Ok(expired);
    }
    for Manifest { name, packs, .. } in manifests {
        needed.extend(packs.into_iter().chain([name.to_string()]));
    }
    for file in files.iter().filter(|file| !needed.contains(stem(&file.name))) {
        if Name::of_file(&file.name).is_some_and(|name| !running.contains(&name)) {
            location.delete(Directory::Data, &file.name)?;
        }
    }
    Ok(expired)
}

/// Appends the manifests of the location that `manifests` lacks. Returns `false` if another run has removed one meanwhile.
fn read_new_manifests(location: &Location, manifests: &mut Vec<Manifest>) -> anyhow::Result<bool> {
    let known: BTreeSet<Name> = manifests.iter().map(|manifest| manifest.name.clone()).collect();
    let mut has_all = true;
    for name in location.names()?.iter().filter(|name| !known.contains(name)) {
        let advice = "cannot determine which files are needed. If a manifest is corrupt, delete it";
        let manifest = location.find_manifest(name).context(advice)?;
        has_all &= manifest.is_some();
        manifests.extend(manifest);
    }
    Ok(has_all)
}
