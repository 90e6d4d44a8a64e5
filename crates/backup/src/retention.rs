//! Removes expired backups, and the data files that no backup needs.
//!
//! Other backups may be running, and there are no locks. Each running backup has a file in `pending/`, which protects
//! its own files and lists the packs that it may reuse. A backup writes that *claim* before any other file, then checks
//! that the manifest with those packs still exists, and deletes the claim only after writing its own manifest. This
//! module therefore reads in this order: data files, manifests, claims, and manifests again. Whenever a running backup needs
//! a listed file, one of the three later listings shows that.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;

use crate::location::{Directory, Location};
use crate::manifest::{Manifest, Name};
use crate::pack::stem;

/// The age at which a claim is assumed to belong to a killed process, in milliseconds.
const CLAIM_LIFETIME_MS: u64 = 7 * 86_400_000;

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
    let is_expired = |manifest: &mut Manifest| {
        is_old(manifest) && manifest.name != newest.name && Some(&manifest.name) != oldest_needed.as_ref()
    };
    let expired: Vec<Name> = manifests.extract_if(.., is_expired).map(|manifest| manifest.name).collect();
    for name in &expired {
        location.delete(Directory::Manifests, &name.json_file())?;
    }

    let (mut needed, mut running) = (BTreeSet::new(), BTreeSet::new());
    for claim in location.list(Directory::Pending)? {
        let Some(name) = Name::of_file(&claim.name) else { continue };
        if claim.written_at_ms.saturating_add(CLAIM_LIFETIME_MS) < storage_now_ms {
            location.delete(Directory::Pending, &claim.name)?;
        } else if let Some(json) = location.read(Directory::Pending, &claim.name)? {
            let path = location.describe(Directory::Pending, &claim.name);
            needed.extend(serde_json::from_slice::<Vec<String>>(&json).context(path)?);
            running.insert(name);
        }
    }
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
