//! `gramme restore`: writes the values of a backup to a cluster, which can have a different layout.

use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_admin::backup::{RejectedKey, RestoreResponse};
use gramme_admin::rows::Row;

use super::manifest::{Manifest, Segment};
use super::source::{MAX_ATTEMPTS, with_retries};
use super::{in_parallel, segment, users};
use crate::cli::{Endpoint, RestoreArgs};
use crate::commands::get::write_stdout;
use crate::http_client::{HttpClient, HttpRequest, parse_json};
use crate::logging;

const BATCH_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_BATCH_ROWS: usize = 500;
const MAX_BATCH_BYTES: usize = 1 << 20;

/// The destination cluster of a restore or import, which receives rows in batches.
pub(super) struct Target {
    client: HttpClient,
}

/// The rows buffered for the next restore request, and the running totals of earlier requests.
#[derive(Default)]
pub(super) struct Batch {
    rows: usize,
    body: Vec<u8>,
    pub(super) written: u64,
    pub(super) skipped: u64,
    /// The number of keys or input lines that the restore or import rejected.
    pub(super) rejected: u64,
}

/// Fails if the restore or import rejected any keys. Called after all other keys have been written.
pub(super) fn check_rejected(rejected: u64) -> anyhow::Result<()> {
    ensure!(
        rejected == 0,
        "{rejected} keys were rejected for the reasons above; all other keys were written"
    );
    Ok(())
}

impl Target {
    pub(super) fn new(endpoint: &Endpoint) -> anyhow::Result<Self> {
        Ok(Self { client: HttpClient::new(endpoint, BATCH_TIMEOUT)? })
    }

    pub(super) fn add(&self, batch: &mut Batch, row: &Row) -> anyhow::Result<()> {
        row.write_to(&mut batch.body);
        batch.rows += 1;
        if batch.rows >= MAX_BATCH_ROWS || batch.body.len() >= MAX_BATCH_BYTES {
            self.send(batch)
        } else {
            Ok(())
        }
    }

    pub(super) fn send(&self, batch: &mut Batch) -> anyhow::Result<()> {
        if batch.rows == 0 {
            return Ok(());
        }
        let path = format!("/admin/backup/objects?timeout={}", BATCH_TIMEOUT.as_millis() / 2);
        let body = std::mem::take(&mut batch.body);
        // Retrying is safe because the node skips values that it already has.
        let headers = vec![("content-type", "application/octet-stream".to_owned())];
        let response =
            with_retries(&self.client, MAX_ATTEMPTS, &HttpRequest { method: "POST", path, headers, body })?;
        let result: RestoreResponse = parse_json(&response.body)?;
        batch.written += result.written;
        batch.skipped += result.skipped;
        for RejectedKey { key, reason } in result.rejected {
            logging::print_stderr(&format!("gramme: {key}: {reason}"));
            batch.rejected += 1;
        }
        batch.rows = 0;
        Ok(())
    }
}

pub(crate) fn run(args: &RestoreArgs) -> anyhow::Result<()> {
    let manifest =
        Manifest::read(&args.dir)?.with_context(|| format!("{} contains no backup", args.dir.display()))?;
    let description = format!("of cluster '{}', started {}", manifest.cluster, manifest.started_at);
    let segment_at = |at: u32| &manifest.segments[at as usize];
    let count = manifest.segments.len() as u32;
    if args.dry_run {
        let keys: u64 = in_parallel(count, |at| check(args, segment_at(at)))?.into_iter().sum();
        if args.users {
            users::list(&manifest.users)?;
        }
        return write_stdout(format!("{keys} keys {description}: all files are intact\n").as_bytes());
    }
    let (target, mut has_failed) = (Target::new(&args.endpoint)?, false);
    let (needed, current) = (manifest.cluster_version, target.client.status()?.cluster_version);
    ensure!(
        needed <= current,
        "the backup needs cluster version {needed}, but the cluster has version {current}; nothing was restored. \
         Upgrade the nodes, and run `gramme plan upgrade` and `gramme plan commit`"
    );
    if args.users {
        users::check_access(&target.client, &manifest.users)?;
    }
    // Buckets come first, so that a Redis database never inherits `strict_keys` that it overrides.
    let (buckets, types): (Vec<_>, Vec<_>) =
        manifest.properties.iter().partition(|saved| saved.path.contains("/buckets/"));
    for properties in buckets.into_iter().chain(types) {
        let (path, body) = (properties.path.clone(), serde_json::to_vec(&properties.body)?);
        let set = target.client.send(&HttpRequest { method: "PUT", path, body, ..HttpRequest::default() })?;
        // Without the patterns, Redis clients would not see the restored strict keys.
        ensure!(
            set.status != 400 || !set.error().to_string().contains("strict_keys"),
            "cannot restore {}: {}; no values were written",
            properties.path,
            set.error()
        );
        if set.status >= 300 {
            // This fails if the cluster is too small for the properties or a node is down. Restore the data
            // anyway.
            logging::print_stderr(&format!(
                "gramme: cannot set these properties: {}: {}",
                serde_json::to_string(properties)?,
                set.error()
            ));
            has_failed = true;
            if set.status == 503 {
                // The remaining properties would fail for the same reason.
                break;
            }
        }
    }
    let batches = in_parallel(count, |at| restore(args, &target, segment_at(at)))?;
    let written: u64 = batches.iter().map(|batch| batch.written).sum();
    let skipped: u64 = batches.iter().map(|batch| batch.skipped).sum();
    write_stdout(
        format!(
            "{written} values written, {skipped} skipped as already present or superseded, from a \
             backup {description}\n"
        )
        .as_bytes(),
    )?;
    // Users come last, so that applications cannot connect to a new cluster before it has their data.
    if args.users {
        users::restore(&target.client, &manifest.users)?;
    } else {
        users::report_missing(&target.client, &manifest.users);
    }
    check_rejected(batches.iter().map(|batch| batch.rejected).sum())?;
    ensure!(
        !has_failed,
        "some bucket properties were not restored; run this command again when all nodes are reachable"
    );
    Ok(())
}

/// Checks that every row in a partition's backup file is readable, and returns the key count.
fn check(args: &RestoreArgs, segment: &Segment) -> anyhow::Result<u64> {
    let mut rows = segment::open(&args.dir, segment)?.rows;
    Ok(rows.try_fold(0, |count, row| row.map(|_| count + 1))?)
}

fn restore(args: &RestoreArgs, target: &Target, segment: &Segment) -> anyhow::Result<Batch> {
    let mut batch = Batch::default();
    for row in segment::open(&args.dir, segment)?.rows {
        target.add(&mut batch, &row?)?;
    }
    target.send(&mut batch)?;
    Ok(batch)
}
