//! `gramme backup`, `restore`, `export` and `import`: copy data out of and into a running cluster.
//!
//! Copying the nodes' data directories would copy every key N times, each at a different moment, and the
//! result could only be restored to a cluster with the same layout.
//!
//! Instead, a backup contains each key once, with the versions merged from all owners, in one file per
//! partition. A later run compares Merkle leaf digests and reads only the changed leaves. It writes new files
//! next to the old ones and then replaces the manifest, so the directory always holds one complete backup.

pub(crate) mod lines;
mod manifest;
pub(crate) mod restore;
mod segment;
mod source;
mod users;

use std::fs::File;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::{Context, bail};
use gramme_config::files::create_private_dir;
use indicatif::{ProgressBar, ProgressStyle};
use rustix::fs::FlockOperation;

use crate::cli::BackupArgs;
use crate::commands::dev::lock;
use crate::commands::get::write_stdout;
use manifest::Manifest;
use segment::PartitionBackupResult;
use source::Source;

const MAX_CONCURRENT_PARTITIONS: usize = 4;

pub(crate) fn run(args: &BackupArgs) -> anyhow::Result<()> {
    let started_at = Instant::now();
    create_private_dir(&args.dir)?;
    let _lock = lock(&args.dir.join("LOCK"), FlockOperation::NonBlockingLockExclusive)
        .with_context(|| format!("another backup is writing to {}", args.dir.display()))?;
    let mut source = Source::new(&args.endpoint, args.partial)?;
    let previous = Manifest::read(&args.dir)?;
    let is_other_cluster = |previous: &&Manifest| previous.cluster_id != source.cluster_id;
    if let Some(previous) = previous.as_ref().filter(is_other_cluster) {
        let (directory, cluster) = (args.dir.display(), &previous.cluster);
        bail!("{directory} contains a backup of another cluster, '{cluster}'; choose another directory");
    }
    if args.partial && previous.is_some() {
        let directory = args.dir.display();
        bail!(
            "{directory} contains a backup that may be more complete; choose another directory for a \
             partial backup"
        );
    }
    let mut copied = copy_all(&source, &args.dir, previous.as_ref());
    if copied.is_err() && source.is_split() {
        eprintln!("gramme: partitions were split during the backup; restarting");
        source = Source::new(&args.endpoint, args.partial)?;
        copied = copy_all(&source, &args.dir, previous.as_ref());
    }
    let (manifest, changed, bytes) = copied.context(
        "backup failed; any previous backup in this directory is unchanged (to copy all readable data, \
         use `--partial` with another directory)",
    )?;
    sync_files(&args.dir).context("cannot sync the backup to disk")?;
    manifest.write(&args.dir)?;
    manifest.remove_unreferenced_files(&args.dir)?;
    let keys: u64 = manifest.segments.iter().map(|segment| segment.keys).sum();
    let seconds = started_at.elapsed().as_secs_f64();
    write_stdout(
        format!("{keys} keys; {changed} partitions changed, {bytes} bytes copied in {seconds:.1} s\n")
            .as_bytes(),
    )?;
    source.check_all_responded()
}

/// Makes all files in `directory` durable.
#[cfg(target_os = "linux")]
fn sync_files(directory: &Path) -> std::io::Result<()> {
    // One `syncfs` call replaces an fsync for each of about a thousand files.
    Ok(rustix::fs::syncfs(File::open(directory)?)?)
}

/// Makes all files in `directory` durable.
#[cfg(not(target_os = "linux"))]
fn sync_files(directory: &Path) -> std::io::Result<()> {
    for entry in directory.read_dir()? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_files(&entry.path())?;
        } else {
            // On macOS, this only sends the data to the drive. The `sync_all` below flushes the drive's cache.
            rustix::fs::fsync(File::open(entry.path())?)?;
        }
    }
    File::open(directory)?.sync_all()
}

/// Copies all partitions that changed since the previous backup to the backup directory. Returns the
/// manifest, the number of changed partitions and the bytes read.
fn copy_all(
    source: &Source,
    directory: &Path,
    previous: Option<&Manifest>,
) -> anyhow::Result<(Manifest, usize, u64)> {
    let mut manifest = Manifest::new(source, previous)?;
    let number = manifest.run;
    // After a split, the files of the previous backup no longer match the partitions.
    let previous = previous.filter(|previous| previous.partitions == source.partitions);
    let copied = in_parallel(source.partitions, |partition| {
        let previous = previous.and_then(|previous| previous.segment(partition));
        segment::copy(source, directory, partition, number, previous)
    })?;
    let (mut changed, mut bytes) = (0, 0);
    for PartitionBackupResult { segment, bytes_read } in copied {
        changed += usize::from(bytes_read > 0);
        bytes += bytes_read;
        manifest.segments.extend(segment);
    }
    // The cluster may have been upgraded during the copy.
    manifest.cluster_version = source.cluster_version()?;
    Ok((manifest, changed, bytes))
}

/// Runs `work` for each partition, a few at a time, with a progress bar. Stops at the first error.
fn in_parallel<T: Send>(
    count: u32,
    work: impl Fn(u32) -> anyhow::Result<T> + Sync,
) -> anyhow::Result<Vec<T>> {
    let style = ProgressStyle::with_template("{bar:40} {pos} of {len} partitions, {eta} left")?;
    // The bar is hidden when standard error is not a terminal.
    let bar = ProgressBar::new(u64::from(count)).with_style(style);
    let (next, done) = (AtomicUsize::new(0), Mutex::new(Ok(Vec::new())));
    let worker = || {
        loop {
            let partition = next.fetch_add(1, Ordering::Relaxed);
            if partition >= count as usize {
                return;
            }
            let result = work(partition as u32);
            bar.inc(1);
            let mut done = done.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            match (&mut *done, result) {
                (Ok(all), Ok(one)) => all.push((partition, one)),
                (Ok(_), Err(error)) => {
                    *done = Err(error);
                    next.store(count as usize, Ordering::Relaxed);
                }
                (Err(_), _) => return,
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..MAX_CONCURRENT_PARTITIONS {
            scope.spawn(worker);
        }
    });
    bar.finish_and_clear();
    let mut done = done.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner)?;
    done.sort_by_key(|(partition, _)| *partition);
    Ok(done.into_iter().map(|(_, one)| one).collect())
}
