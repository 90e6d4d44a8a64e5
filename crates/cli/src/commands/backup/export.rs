//! `gramme export`: prints the values of a cluster or a backup as [lines](super::lines).

use std::io::{StdoutLock, Write};
use std::time::Duration;

use anyhow::ensure;
use gramme_admin::sanitize::escape_json;
use gramme_api::StrictKeys;
use gramme_backup::{Location, ReadClaim, Reader};
use gramme_config::exit::{UNHEALTHY, exit_error};
use gramme_config::time::unix_time;
use gramme_object::{BucketType, ConflictResolution, Key, Object, TimeBounds, VisibleObject};

use super::leaf_rows;
use super::lines::Line;
use super::source::Source;
use super::{history, properties};
use crate::cli::ExportArgs;
use crate::commands::key_path::forgotten_type_error;
use crate::logging::print_stderr;

/// How long an export waits for hinted handoff and partition transfers.
const MAX_HANDOFF_WAIT: Duration = Duration::from_secs(60);

/// Prints the values of the selected bucket.
struct Printer<'a> {
    args: &'a ExportArgs,
    out: StdoutLock<'static>,
    lines: u64,
}

impl Printer<'_> {
    /// Returns `true` if `key` is to be printed. Fails if the command states no type, and only the type differs.
    fn select(&self, key: &Key, strict_keys: &StrictKeys) -> anyhow::Result<bool> {
        let ExportArgs { bucket, type_arg, .. } = self.args;
        let includes_key = |bucket_type: BucketType| {
            let is_hidden = bucket_type == BucketType::Redis && strict_keys.is_hidden(key);
            bucket_type.includes(key.bucket_type(), key.bucket()) && !is_hidden
        };
        let Some(bucket) = bucket else { return Ok(type_arg.given.is_none_or(includes_key)) };
        if key.bucket() != bucket.as_bytes() {
            return Ok(false);
        }
        if type_arg.given.is_none() && !type_arg.of(bucket).includes(key.bucket_type(), key.bucket()) {
            return Err(forgotten_type_error(key.bucket(), key.bucket_type()));
        }
        Ok(includes_key(type_arg.of(bucket)))
    }

    fn print(&mut self, key: &Key, object: &VisibleObject) -> anyhow::Result<()> {
        for line in object.siblings().filter_map(|sibling| Line::from_sibling(key, sibling)) {
            writeln!(self.out, "{}", escape_json(&serde_json::to_string(&line)?))?;
            self.lines += 1;
        }
        Ok(())
    }
}

pub(crate) fn run(args: &ExportArgs) -> anyhow::Result<()> {
    let mut printer = Printer { args, out: std::io::stdout().lock(), lines: 0 };
    match &args.location {
        Some(location) => export_backup(args, &Location::open(location)?, &mut printer)?,
        None => export_cluster(args, &mut printer)?,
    }
    if printer.lines == 0 {
        print_stderr("gramme: nothing to export");
    }
    Ok(())
}

fn export_cluster(args: &ExportArgs, printer: &mut Printer<'_>) -> anyhow::Result<()> {
    let source = Source::start(&args.endpoint, true, MAX_HANDOFF_WAIT)?;
    let strict_keys = properties::strict_keys(&source.properties);
    for partition in 0..source.partitions {
        leaf_rows::read(&source, partition, &source.leaves(partition)?, |row| {
            if printer.select(&row.key, &strict_keys)? {
                printer.print(&row.key, &source.visible(&row.key, Object::decode(&row.object)?))?;
            }
            Ok(())
        })?;
    }
    match source.gaps() {
        gaps if gaps.is_empty() => Ok(()),
        gaps => Err(exit_error(UNHEALTHY, format!("the export may lack acknowledged writes: {gaps}"))),
    }
}

/// Prints the values of a backup. A corrupt pack is reported, and does not prevent the others.
fn export_backup(args: &ExportArgs, location: &Location, printer: &mut Printer<'_>) -> anyhow::Result<()> {
    let identities = history::identities(args.backup.identity.as_deref())?;
    let manifest = history::choose(location, &args.backup)?;
    let _claim = ReadClaim::new(location, &manifest)?;
    let time_ms = if args.include_expired { manifest.started_at_ms } else { unix_time().as_millis() as u64 };
    let reader = Reader::open(location, manifest, &identities)?;
    let strict_keys = properties::strict_keys(&reader.settings()?.properties);
    let mut expired_keys = 0;
    let mut unreadable_packs = 0;
    for pack in reader.packs() {
        for row in reader.rows(pack) {
            let Ok(row) = row.inspect_err(|error| print_stderr(&format!("gramme: {error:#}"))) else {
                unreadable_packs += 1;
                break;
            };
            if printer.select(&row.key, &strict_keys)? {
                // The backup has already resolved the conflicts of last-write-wins buckets.
                let resolution = ConflictResolution::for_key(&row.key, true);
                let object = Object::decode(&row.object)?
                    .visible(resolution, TimeBounds::exact(time_ms))
                    .unwrap_or_default();
                expired_keys += u64::from(object.contents().next().is_none());
                printer.print(&row.key, &object)?;
            }
        }
    }
    if expired_keys > 0 && !args.include_expired {
        print_stderr(&format!(
            "gramme: {expired_keys} keys have expired since the backup; to print them, add --include-expired"
        ));
    }
    ensure!(
        unreadable_packs == 0,
        "{unreadable_packs} files could not be read for the reasons above; all other keys were printed"
    );
    Ok(())
}
