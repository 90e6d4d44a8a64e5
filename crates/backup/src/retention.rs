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
//!
//! The listings of some services lack recent files, so absence from a listing never shows that a file is unused. A data file
//! is deleted only if this run has removed a manifest that names it, or if it is older than any claim can be. The claim and
//! the manifest of the backup that wrote it are also requested by name.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;

use crate::claim::{CLAIM_LIFETIME_MS, Claims};
use crate::location::{Directory, Location, warn};
use crate::manifest::{Manifest, Name};
use crate::pack::stem;

const CORRUPT_ADVICE: &str = "cannot determine which files are needed. If a manifest is corrupt, delete it";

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
    // If the listing lacks the new backup, an earlier time only delays the removals.
    let latest = || files.iter().map(|file| file.written_at_ms).max();
    let Some(storage_now_ms) = written.or_else(latest) else { return Ok(Vec::new()) };
    // One clock that is ahead must not remove the history. Some services list times in whole seconds.
    let now_ms = newest.finished_at_ms.min(storage_now_ms + 1_000);
    let cutoff_ms = now_ms.saturating_sub(u64::try_from(keep.as_millis()).unwrap_or(u64::MAX));

    let mut manifests = vec![newest.clone()];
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
    let mut released = BTreeSet::new();
    for manifest in manifests.iter().filter(is_expired) {
        let name = &manifest.name;
        if claimed.contains(&name.to_string()) {
            warn(&format!(
                "keeping {name}, because a restore or export of it is running or was interrupted; see {location}/pending"
            ));
        } else {
            location.delete(Directory::Manifests, &name.json_file())?;
            expired.push(name.clone());
            released.extend(manifest.stems());
        }
    }

    let mut claims = Claims::read(location, storage_now_ms)?;
    let writers: BTreeSet<Name> = files.iter().filter_map(|file| Name::of_file(&file.name)).collect();
    for name in writers {
        if !claims.running.contains(&name) && manifests.iter().all(|manifest| manifest.name != name) {
            claims.add(location, name.clone(), &name.json_file())?;
            manifests.extend(location.find_manifest(&name).context(CORRUPT_ADVICE)?);
        }
    }
    // A manifest that has just been removed may have gained a claim since they were listed.
    if !read_new_manifests(location, &mut manifests)? {
        return Ok(expired);
    }
    let Claims { mut needed, running } = claims;
    needed.extend(
        manifests.iter().filter(|manifest| !expired.contains(&manifest.name)).flat_map(Manifest::stems),
    );
    for file in files.iter().filter(|file| !needed.contains(stem(&file.name))) {
        let is_abandoned = file.written_at_ms.saturating_add(CLAIM_LIFETIME_MS) < storage_now_ms;
        if (is_abandoned || released.contains(stem(&file.name)))
            && Name::of_file(&file.name).is_some_and(|name| !running.contains(&name))
        {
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
        let manifest = location.find_manifest(name).context(CORRUPT_ADVICE)?;
        has_all &= manifest.is_some();
        manifests.extend(manifest);
    }
    Ok(has_all)
}
