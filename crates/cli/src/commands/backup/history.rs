//! Lists, verifies and chooses among the backups of a location.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::ensure;
use comfy_table::{Table, presets};
use gramme_admin::plan::format_size;
use gramme_admin::sanitize::{escape_json, sanitize};
use gramme_backup::{Identities, Location, Manifest, Name, Reader};
use gramme_config::exit::{NOT_FOUND, REJECTED, USAGE, code, exit_error};
use gramme_config::time::unix_time;
use serde::{Deserialize, Serialize};

use super::progress_bar;
use crate::cli::RestoreArgs;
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
    let (mut table, mut listed, mut unreadable) = (Table::new(), Vec::new(), 0);
    table.load_preset(presets::NOTHING).set_header(["name", "finished", "keys", "size", "added", "state"]);
    for name in all_names(location)? {
        let found = location.find_manifest(&name).unwrap_or_else(|error| {
            print_stderr(&format!("gramme: {error:#}"));
            unreadable += 1;
            None
        });
        let Some(manifest) = found else { continue };
        let Manifest { keys, bytes, added_bytes, ref gaps, .. } = manifest;
        let (name, finished, complete) = (name.to_string(), finished(&manifest), gaps.is_empty());
        let state = if complete { "complete".to_owned() } else { sanitize(&format!("incomplete: {gaps}")) };
        table.add_row([
            &name,
            &finished,
            &keys.to_string(),
            &format_size(bytes),
            &format_size(added_bytes),
            &state,
        ]);
        let (started, encrypted) = (format_time(manifest.started_at_ms), !manifest.recipients.is_empty());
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
    let (identities, mut verified, mut damaged, mut wrong_key) =
        (identities(identity)?, BTreeMap::new(), 0, None);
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
    let (bar, mut errors) = (progress_bar(reader.packs().len() as u64, "files")?, Vec::new());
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

/// Returns the backup to restore: the named one, or the newest one that had finished by the given time.
pub(super) fn choose(location: &Location, args: &RestoreArgs) -> anyhow::Result<Manifest> {
    let names = args.name.as_ref().map_or_else(|| all_names(location), |name| Ok(vec![name.clone()]))?;
    let mut incomplete = Vec::new();
    for name in names.iter().rev() {
        // Falling back to an older backup is the operator's decision.
        let manifest = location.manifest(name).map_err(|error| match args.name {
            Some(_) => error,
            None => error.context("nothing was restored; choose a backup with --name"),
        })?;
        if args.name.is_none() && manifest.is_in_future(unix_time().as_millis() as u64) {
            print_stderr(&format!(
                "gramme: ignoring the backup {name}, which is dated in the future; see --name"
            ));
            continue;
        }
        // A backup that was still running may contain the mistake.
        if args.at.is_some_and(|at_ms| manifest.finished_at_ms > at_ms) {
            continue;
        }
        if manifest.gaps.is_empty() || args.allow_incomplete {
            if !incomplete.is_empty() {
                let count = incomplete.len();
                print_stderr(&format!(
                    "gramme: ignoring {count} later backups that are incomplete; see --allow-incomplete"
                ));
            }
            return Ok(manifest);
        }
        incomplete.push(manifest);
    }
    Err(match incomplete.first() {
        Some(Manifest { name, gaps, .. }) => exit_error(
            REJECTED,
            format!(
                "the backup {name} is incomplete: {gaps}. Nothing was restored; to restore it anyway, add --allow-incomplete"
            ),
        ),
        None => exit_error(
            NOT_FOUND,
            format!("no backup had finished by that time; run `gramme backup {location} --list`"),
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_snapshot_is_current() {
        crate::tests::assert_json_snapshot::<Vec<Listed>>("backup");
    }
}
