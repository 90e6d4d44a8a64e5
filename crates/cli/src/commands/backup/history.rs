//! Lists, verifies and chooses among the backups of a location.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use comfy_table::{Table, presets};
use gramme_admin::plan::format_size;
use gramme_admin::sanitize::{escape_json, sanitize};
use gramme_backup::{
    Identities, Location, Manifest, Name, ReadClaim, Reader, RestoreScope, UnfinishedRestore,
};
use gramme_config::exit::{NOT_FOUND, REJECTED, USAGE, code, exit_error};
use gramme_config::time::unix_time;
use serde::{Deserialize, Serialize};

use super::progress_bar;
use crate::cli::{BackupChoice, PastTime};
use crate::commands::get::write_stdout;
use crate::logging::print_stderr;

/// One backup in the output of `gramme backup --list --json`.
#[derive(Debug, Serialize, Deserialize)]
struct Listed {
    name: String,
    started: String,
    finished: String,
    keys: u64,
    bytes: u64,
    added_bytes: u64,
    encrypted: bool,
    complete: bool,
}

/// Formats Unix milliseconds as a time in whole seconds.
pub(super) fn format_time(millis: u64) -> String {
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_millis(millis)).to_string()
}

/// Formats the time at which a backup finished. It is rounded up, so that `--at` with this time includes the backup.
pub(super) fn finished(manifest: &Manifest) -> String {
    format_time(manifest.finished_at_ms.next_multiple_of(1_000))
}

/// Reads the private keys in the file of the option `--identity`.
pub(super) fn identities(file: Option<&Path>) -> anyhow::Result<Identities> {
    Ok(file.map(Identities::read).transpose()?.unwrap_or_default())
}

fn all_names(location: &Location) -> anyhow::Result<Vec<Name>> {
    let names = location.names()?;
    if names.is_empty() {
        return Err(exit_error(NOT_FOUND, format!("{location} contains no backup")));
    }
    Ok(names)
}

pub(super) fn list(location: &Location, is_json: bool) -> anyhow::Result<()> {
    let mut table = Table::new();
    let mut listed = Vec::new();
    let mut unreadable = 0;
    table.load_style(presets::NOTHING).set_header(["name", "finished", "keys", "size", "added", "state"]);
    for name in all_names(location)? {
        let found = location.find_manifest(&name).unwrap_or_else(|error| {
            print_stderr(&format!("gramme: {error:#}"));
            unreadable += 1;
            None
        });
        let Some(manifest) = found else { continue };
        let Manifest { keys, bytes, added_bytes, ref gaps, .. } = manifest;
        let name = name.to_string();
        let finished = finished(&manifest);
        let complete = gaps.is_empty();
        let state = if complete { "complete".to_owned() } else { sanitize(&format!("incomplete: {gaps}")) };
        table.add_row([
            &name,
            &finished,
            &keys.to_string(),
            &format_size(bytes),
            &format_size(added_bytes),
            &state,
        ]);
        let started = format_time(manifest.started_at_ms);
        let encrypted = !manifest.recipients.is_empty();
        listed.push(Listed { name, started, finished, keys, bytes, added_bytes, encrypted, complete });
    }
    let text = if is_json { escape_json(&serde_json::to_string(&listed)?) } else { table.trim_fmt() };
    write_stdout(format!("{text}\n").as_bytes())?;
    ensure!(unreadable == 0, "{unreadable} backups could not be listed");
    Ok(())
}

/// Verifies the backup `only`, or all backups. Each pack is read once, however many backups share it.
pub(super) fn verify(
    location: &Location,
    only: Option<&Name>,
    identity: Option<&Path>,
) -> anyhow::Result<()> {
    let names = only.map_or_else(|| all_names(location), |name| Ok(vec![location.manifest(name)?.name]))?;
    let identities = identities(identity)?;
    let mut verified = BTreeMap::new();
    let mut damaged = 0;
    let mut wrong_key = None;
    for name in names {
        let mut verify = |identities: &Identities| {
            verify_one(&Reader::open(location, location.manifest(&name)?, identities)?, &mut verified)
        };
        let mut result = verify(&identities);
        // Earlier backups may be encrypted to an earlier key.
        wrong_key = None;
        if result.as_ref().is_err_and(|error| code(error, false) == USAGE) {
            let state =
                verify(&Identities::default()).map(|state| format!("{state}; it needs another private key"));
            wrong_key = std::mem::replace(&mut result, state).err();
        }
        let state = match result {
            Ok(state) => state,
            Err(_) if location.find_manifest(&name).is_ok_and(|found| found.is_none()) => {
                "was removed".to_owned()
            }
            Err(error) => {
                damaged += 1;
                format!("cannot be restored completely: {error:#}")
            }
        };
        write_stdout(sanitize(&format!("{name}: {state}\n")).as_bytes())?;
    }
    ensure!(
        damaged == 0,
        "{damaged} backups failed the verification. If files are corrupt, take a backup with --full, which shares no \
         file with earlier ones"
    );
    wrong_key.map_or(Ok(()), |error| Err(error.context("cannot decrypt the newest backup")))
}

/// Returns a description of an intact backup. `verified` has the error of each pack that was read, if any.
fn verify_one(
    reader: &Reader<'_>,
    verified: &mut BTreeMap<String, Option<String>>,
) -> anyhow::Result<String> {
    reader.verify_settings()?;
    let bar = progress_bar(reader.packs().len() as u64, "files")?;
    let mut errors = Vec::new();
    for pack in bar.wrap_iter(reader.packs().iter()) {
        let verify = || reader.verify(pack).err().map(|error| format!("{error:#}"));
        errors.extend(verified.entry(pack.name().to_owned()).or_insert_with(verify).clone());
    }
    bar.finish_and_clear();
    ensure!(errors.is_empty(), "{}", errors.join("; "));
    let Manifest { keys, gaps, .. } = reader.manifest();
    let gaps =
        if gaps.is_empty() { String::new() } else { format!(", but the backup is incomplete: {gaps}") };
    Ok(format!("{keys} keys; all files are intact{gaps}"))
}

/// Returns the backup to read, and prints its name. Using another backup instead is always the operator's decision.
pub(super) fn choose(location: &Location, choice: &BackupChoice) -> anyhow::Result<Manifest> {
    // A backup that was still running may contain the mistake.
    let has_finished =
        |manifest: &Manifest| choice.at.is_none_or(|at| manifest.finished_at_ms <= at.millis());
    let manifest = match &choice.name {
        Some(name) => location.manifest(name)?,
        None => find_newest(location, has_finished)?.ok_or_else(|| {
            exit_error(
                NOT_FOUND,
                format!("no backup had finished by that time; run `gramme backup {location} --list`"),
            )
        })?,
    };
    let Manifest { name, cluster, gaps, .. } = &manifest;
    if !gaps.is_empty() && !choice.allow_incomplete {
        let mut message = format!(
            "the backup {name}, finished {}, is incomplete: {gaps}. Nothing was changed. To use it anyway, add \
             --allow-incomplete",
            finished(&manifest)
        );
        let is_alternative =
            |other: &Manifest| other.name < *name && other.gaps.is_empty() && has_finished(other);
        if let Ok(Some(earlier)) = find_newest(location, is_alternative) {
            message += &format!(
                ". The last complete backup before it finished {}; choose it with --name {}",
                finished(&earlier),
                earlier.name
            );
        }
        return Err(exit_error(REJECTED, message));
    }
    print_stderr(&format!("backup {name} of cluster '{}', finished {}", cluster.name, finished(&manifest)));
    if !gaps.is_empty() {
        print_stderr(&format!("gramme: this backup is incomplete: {gaps}"));
    }
    Ok(manifest)
}

/// Fails if an unfinished restore into the same cluster has read another backup than `chosen`, unless `--name` was given.
///
/// A scheduled backup may have saved the partly restored cluster since. Restoring that backup would add no key, and succeed.
pub(super) fn check_unfinished(
    location: &Location,
    choice: &BackupChoice,
    chosen: &Name,
    scope: &RestoreScope,
) -> anyhow::Result<()> {
    if choice.name.is_some() {
        return Ok(());
    }
    let other = scope.unfinished(location)?.into_iter().find(|restore| restore.backup != *chosen);
    let Some(UnfinishedRestore { backup, path, .. }) = other else { return Ok(()) };
    let message = format!(
        "a restore of the backup {backup} into this cluster has not finished, so {chosen} may lack its keys; nothing was \
         changed. Continue that restore with --name {backup}, or choose the other backup with --name {chosen}. To abandon \
         the unfinished restore, delete {path}"
    );
    Err(exit_error(REJECTED, message))
}

/// Fails if [`check_unfinished`] cannot know of an earlier attempt, and `chosen` may be a backup of its partial result.
pub(super) fn check_unrecorded(
    location: &Location,
    choice: &BackupChoice,
    chosen: &Manifest,
    scope: &RestoreScope,
    claim: &ReadClaim<'_>,
) -> anyhow::Result<()> {
    let is_fixed = choice.name.is_some() || matches!(choice.at, Some(PastTime::Absolute(_)));
    if is_fixed || claim.is_written() || chosen.cluster.id != scope.cluster_id || location.names()?.len() == 1
    {
        return Ok(());
    }
    let message = format!(
        "the restore cannot be recorded in {location}, so it is unknown whether the backup {} was taken after an interrupted \
         restore; nothing was changed. Run `gramme backup {location} --list`, and choose a backup with --name",
        chosen.name
    );
    Err(exit_error(REJECTED, message))
}

/// Returns the newest backup that `is_candidate` accepts. Fails if a backup of unknown age could be that one.
fn find_newest(
    location: &Location,
    is_candidate: impl Fn(&Manifest) -> bool,
) -> anyhow::Result<Option<Manifest>> {
    let advice = || {
        format!("nothing was changed; run `gramme backup {location} --list`, and choose a backup with --name")
    };
    for name in all_names(location)?.iter().rev() {
        let manifest = location.manifest(name).with_context(advice)?;
        if manifest.is_in_future(unix_time().as_millis() as u64) {
            return Err(exit_error(
                REJECTED,
                format!("the backup {name} is dated in the future, so its age is unknown; {}", advice()),
            ));
        }
        if is_candidate(&manifest) {
            return Ok(Some(manifest));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use gramme_backup::{Base, Cluster, Gaps, IndexKey, Settings, Writer, remove_expired};

    use super::*;

    fn back_up_at(location: &Location, time: Duration) -> Manifest {
        let time_ms = time.as_millis() as u64;
        let cluster = Cluster { name: "shop".to_owned(), id: "shop".to_owned() };
        let writer = Writer::begin(location, cluster, time_ms, Vec::new(), IndexKey([7; 32]), Base::None)
            .expect("begun");
        let lanes = writer.lanes().into_iter().map(|lane| lane.finish().expect("finished")).collect();
        writer.commit(lanes, &Settings::default(), Gaps::default(), 1, time_ms).expect("committed")
    }

    #[test]
    fn backup_from_future_neither_expires_others_nor_is_skipped() {
        const DAY: Duration = Duration::from_secs(86_400);
        let directory = tempfile::tempdir().expect("a directory");
        let location = Location::create(directory.path().to_str().expect("UTF-8")).expect("a location");
        let now = unix_time();
        for time in [now - 2 * DAY, now - DAY, now + 1_000 * DAY, now] {
            let newest = back_up_at(&location, time);
            assert!(remove_expired(&location, &newest, 30 * DAY).expect("an intact location").is_empty());
        }

        let choice = |name| BackupChoice { name, at: None, allow_incomplete: false, identity: None };
        let error = choose(&location, &choice(None)).expect_err("the newest is unknown").to_string();
        assert!(error.contains("dated in the future") && error.contains("--name"), "{error}");
        for name in location.names().expect("listed") {
            assert_eq!(choose(&location, &choice(Some(name.clone()))).expect("a backup").name, name);
        }
    }

    #[test]
    fn json_snapshot_is_current() {
        crate::tests::assert_json_snapshot::<Vec<Listed>>("backup");
    }
}
