//! `gramme backup`, `restore`, `export` and `import`: copy data out of and into a running cluster.
//!
//! Copying the nodes' data directories would copy every key N times, each at a different moment, and the
//! result could only be restored to a cluster with the same layout.
//!
//! Instead, a backup contains each key once, as a read from all owners would return it. It reads only the Merkle leaves that
//! differ from the previous backup, and stores only the rows that differ. [`gramme_backup`] describes the files.

pub(crate) mod export;
mod history;
pub(crate) mod import;
mod indexes;
mod leaf_rows;
mod lines;
mod properties;
pub(crate) mod restore;
mod source;
mod users;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::Context;
use gramme_admin::backup::{Leaf, LeafDigest};
use gramme_admin::plan::format_size;
use gramme_admin::rows::Row;
use gramme_api::digest_of;
use gramme_backup::{Base, IndexKey, Lane, LaneOutput, Location, Manifest, Settings, Writer, remove_expired};
use gramme_base::ClusterVersion;
use gramme_config::exit::{NOT_FOUND, UNHEALTHY, code, exit_error};
use gramme_object::{ConflictResolution, Key, Object, Sibling, VisibleObject};
use gramme_vclock::{Actor, Context as CausalContext, Dot};
use indicatif::{ProgressBar, ProgressStyle};

use crate::cli::BackupArgs;
use crate::commands::get::write_stdout;
use crate::logging::print_stderr;
use source::Source;

pub(crate) fn run(args: &BackupArgs) -> anyhow::Result<()> {
    if args.list {
        return history::list(&Location::open(&args.location)?, args.json);
    }
    if args.verify {
        return history::verify(
            &Location::open(&args.location)?,
            args.name.as_ref(),
            args.identity.as_deref(),
        );
    }
    let began = Instant::now();
    let location = if args.create { create(&args.location)? } else { open_existing(&args.location)? };
    let mut source = Source::start(&args.endpoint, args.partial, args.max_wait)?;
    let mut taken = take(args, &source, &location);
    if taken.is_err() && source.is_split() {
        print_stderr("gramme: partitions were split during the backup; restarting");
        source = Source::start(&args.endpoint, args.partial, args.max_wait)?;
        taken = take(args, &source, &location);
    }
    let manifest = taken.context("the backup failed; earlier backups are unchanged")?;
    let Manifest { name, keys, gaps, .. } = &manifest;
    let bytes = format_size(manifest.bytes);
    let added = format_size(manifest.added_bytes);
    let read = format_size(source.bytes_read());
    let seconds = began.elapsed().as_secs_f64();
    let summary = format!(
        "{name}: {keys} keys, {bytes}; read {read} and added {added} to {location} in {seconds:.1} s\n"
    );
    write_stdout(summary.as_bytes())?;
    if !gaps.is_empty() {
        let message = format!(
            "this backup is incomplete, and may lack acknowledged writes: {gaps}. Run `gramme status`, and take \
             another backup when the cluster is healthy"
        );
        return Err(exit_error(UNHEALTHY, message));
    }
    if let Err(error) = record(&source, &location, &manifest) {
        print_stderr(&format!(
            "gramme: the backup is complete, but the cluster may not know its time: {error:#}"
        ));
    }
    if let Some(keep) = args.keep {
        let removed = remove_expired(&location, &manifest, keep)
            .context("the backup is complete, but removing expired backups failed")?;
        removed.iter().try_for_each(|name| write_stdout(format!("removed {name}\n").as_bytes()))?;
    }
    Ok(())
}

/// Tells the cluster about a complete backup. No further backup is expected in a location that has had only one.
fn record(source: &Source, location: &Location, manifest: &Manifest) -> anyhow::Result<()> {
    let is_monitored = manifest.cluster_version >= ClusterVersion::SECOND.0
        && location.names()?.iter().any(|name| *name != manifest.name);
    source.record_backup(is_monitored.then(|| location.canonical_name()).transpose()?)
}

fn create(text: &str) -> anyhow::Result<Location> {
    let location = Location::create(text)?;
    if !location.names()?.is_empty() {
        print_stderr(
            "gramme: the location exists; remove --create, so that a wrong path or an unmounted disk causes an error",
        );
    }
    Ok(location)
}

/// Opens a location that contains backups. A mistyped path or an unmounted disk must not count as a successful backup.
fn open_existing(text: &str) -> anyhow::Result<Location> {
    match Location::open(text) {
        Ok(location) if !location.names()?.is_empty() => return Ok(location),
        Err(error) if code(&error, false) != NOT_FOUND => return Err(error),
        _ => {}
    }
    let advice = match text {
        "list" => "To list backups, run `gramme backup LOCATION --list`",
        "verify" => "To verify backups, run `gramme backup LOCATION --verify`",
        _ => "Check the path, or add --create to start a new location",
    };
    Err(exit_error(
        NOT_FOUND,
        format!("the location '{text}' contains no earlier backup; nothing was written. {advice}"),
    ))
}

/// Copies the cluster to a new backup in `location`.
fn take(args: &BackupArgs, source: &Source, location: &Location) -> anyhow::Result<Manifest> {
    let recipients = args.recipient.clone();
    let base = if args.full { Base::None } else { Base::Newest };
    let cluster = source.cluster.clone();
    let index_key = IndexKey(source.index_key);
    let writer = Writer::begin(location, cluster, source.started_at_ms, recipients, index_key, base)?;
    let settings = Settings {
        properties: source.properties.clone(),
        indexes: source.indexes()?,
        users: source.users()?,
    };
    let bar = progress_bar(source.partitions.into(), "partitions")?;
    let has_failed = AtomicBool::new(false);
    let lanes = in_parallel(writer.lanes(), |lane| {
        copy_lane(source, lane, &bar, &has_failed).inspect_err(|_| has_failed.store(true, Ordering::Relaxed))
    });
    bar.finish_and_clear();
    let lanes = lanes.into_iter().filter_map(Result::transpose).collect::<anyhow::Result<_>>()?;
    // The cluster may have been upgraded during the copy.
    let cluster_version = source.cluster_version()?;
    writer.commit(lanes, &settings, source.gaps(), cluster_version, source.read_clock()?)
}

/// Copies the partitions of a lane. Returns `None` if it has stopped early because another lane has failed.
fn copy_lane(
    source: &Source,
    mut lane: Lane<'_>,
    bar: &ProgressBar,
    has_failed: &AtomicBool,
) -> anyhow::Result<Option<LaneOutput>> {
    let hashes = lane.hashes();
    for partition in source.partition_of(*hashes.start())..=source.partition_of(*hashes.end()) {
        if has_failed.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let mut leaves = source.leaves(partition)?;
        // With very few partitions, one spans several lanes.
        leaves.retain(|leaf| hashes.contains(source.leaf_hashes(partition, leaf).start()));
        copy_leaves(source, &mut lane, partition, &leaves)?;
        bar.inc(1);
    }
    lane.finish().map(Some)
}

/// Keeps the unchanged `leaves` of a partition, and reads each sequence of changed ones from the cluster.
fn copy_leaves(source: &Source, lane: &mut Lane<'_>, partition: u32, leaves: &[Leaf]) -> anyhow::Result<()> {
    let Some(all) = source.span(partition, leaves) else { return Ok(()) };
    lane.advance(all);
    let is_kept = |leaf: &Leaf| {
        let keep =
            |LeafDigest { count, sum }| lane.keep_leaf(source.leaf_hashes(partition, leaf), count, sum);
        leaf.digest.is_some_and(keep)
    };
    let changed: Vec<_> = leaves.split(is_kept).collect();
    for leaves in changed {
        leaf_rows::read(source, partition, leaves, |row| {
            let object = Object::decode(&row.object)?;
            let digest = row_digest(source, &row.key, &object);
            match values_only(&source.visible(&row.key, object)) {
                Some(object) => lane.add(&Row { object: object.encode().into(), ..row }, digest),
                None => Ok(()),
            }
        })?;
    }
    Ok(())
}

/// Returns the digest that identifies the stored form of a row. It is normally the Merkle digest.
///
/// Which of several versions are visible depends on `allow_mult`. The digest of such a row therefore does too, and never
/// matches the cluster's, so that each backup reads the row again.
fn row_digest(source: &Source, key: &Key, object: &Object) -> u128 {
    let offset = match (object.siblings().len(), source.conflict_resolution(key)) {
        (2.., ConflictResolution::Siblings) => 1,
        (2.., ConflictResolution::LastWriteWins) => 2,
        _ => 0,
    };
    digest_of(key, object).0.wrapping_add(offset)
}

/// Returns the values of a key without their random IDs, which a restore does not use and which cannot be compressed.
fn values_only(visible: &VisibleObject) -> Option<Object> {
    let values = visible.siblings().filter(|sibling| !sibling.is_tombstone());
    let versions = (1..).zip(values).map(|(number, value)| {
        let timestamp = value.timestamp;
        let expires_at_ms = value.expires_at_ms;
        let content = value.content.cloned();
        let sibling = Sibling { timestamp, write_id: 0, expires_at_ms, content, origin: None, strict: None };
        Object::from_write(&CausalContext::new(), Dot::new(Actor(number), 1), sibling)
    });
    versions.reduce(|mut all, version| {
        all.merge(&version);
        all
    })
}

/// Returns a progress bar, which is hidden unless standard error is a terminal.
fn progress_bar(length: u64, unit: &str) -> anyhow::Result<ProgressBar> {
    let style = ProgressStyle::with_template(&format!("{{bar:40}} {{pos}} of {{len}} {unit}, {{eta}} left"))?;
    Ok(ProgressBar::new(length).with_style(style))
}

/// Runs `work` for each item on a thread of its own, and returns the results in the same order.
fn in_parallel<T: Send, R: Send>(items: impl IntoIterator<Item = T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        let results = threads.into_iter().map(std::thread::ScopedJoinHandle::join);
        results.map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}
