//! `gramme restore`: writes the values of a backup into a cluster, whose shape may differ.

use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_admin::rows::Row;
use serde_json::Value;

use super::manifest::{Manifest, Segment};
use super::source::{ATTEMPTS, patiently};
use super::{in_parallel, segment};
use crate::cli::{Endpoint, RestoreArgs};
use crate::commands::get::write_out;
use crate::commands::http_client::{Call, Remote};
use crate::logging;

/// Timeout for a batch.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Limits of a batch.
const ROWS: usize = 500;
const BYTES: usize = 1 << 20;

/// Writes rows to a cluster, in batches.
pub(super) struct Target {
    remote: Remote,
}

/// Rows to send together, and the results of the batches sent so far.
#[derive(Default)]
pub(super) struct Batch {
    rows: usize,
    body: Vec<u8>,
    pub(super) written: u64,
    pub(super) there: u64,
    /// Keys that the cluster refused.
    pub(super) refused: u64,
}

/// Says how much was refused, once all else is done.
pub(super) fn check_refused(refused: u64) -> anyhow::Result<()> {
    ensure!(refused == 0, "{refused} keys were refused, for the reasons above; all others are written");
    Ok(())
}

impl Target {
    pub(super) fn new(endpoint: &Endpoint) -> anyhow::Result<Self> {
        Ok(Self { remote: Remote::new(endpoint, TIMEOUT)? })
    }

    pub(super) fn add(&self, batch: &mut Batch, row: &Row) -> anyhow::Result<()> {
        row.write_to(&mut batch.body);
        batch.rows += 1;
        if batch.rows >= ROWS || batch.body.len() >= BYTES { self.send(batch) } else { Ok(()) }
    }

    pub(super) fn send(&self, batch: &mut Batch) -> anyhow::Result<()> {
        if batch.rows == 0 {
            return Ok(());
        }
        let path = format!("/admin/rows?timeout={}", TIMEOUT.as_millis() / 2);
        let body = std::mem::take(&mut batch.body);
        // The node skips values that it already has.
        let headers = vec![("content-type", "application/octet-stream".to_owned())];
        let answer = patiently(&self.remote, ATTEMPTS, &Call { method: "POST", path, headers, body })?;
        let said: Value = serde_json::from_slice(&answer.body)?;
        batch.written += said["written"].as_u64().unwrap_or_default();
        batch.there += said["there"].as_u64().unwrap_or_default();
        for refused in said["refused"].as_array().into_iter().flatten() {
            let text = |name: &str| refused[name].as_str().unwrap_or_default();
            logging::say(&format!("gramme: {}: {}", text("key"), text("why")));
            batch.refused += 1;
        }
        batch.rows = 0;
        Ok(())
    }
}

pub(crate) fn run(args: &RestoreArgs) -> anyhow::Result<()> {
    let manifest =
        Manifest::read(&args.dir)?.with_context(|| format!("{} contains no backup", args.dir.display()))?;
    let what = format!("of the cluster '{}', begun {}", manifest.cluster, manifest.began);
    let of = |at: u32| &manifest.segments[at as usize];
    let count = manifest.segments.len() as u32;
    if args.dry_run {
        let keys: u64 = in_parallel(count, |at| check(args, of(at)))?.into_iter().sum();
        return write_out(format!("{keys} keys {what}: all files are intact\n").as_bytes());
    }
    let (target, mut has_failed) = (Target::new(&args.endpoint)?, false);
    for properties in &manifest.properties {
        let path = properties["path"].as_str().context("the manifest names no path")?.to_owned();
        let body = properties["body"].to_string().into_bytes();
        let set = target.remote.call(&Call { method: "PUT", path, body, ..Call::default() })?;
        if set.status >= 300 {
            // A smaller cluster cannot satisfy all properties, and all nodes must answer. Restore the data anyway.
            logging::say(&format!("gramme: cannot set these properties: {properties}: {}", set.error()));
            has_failed = true;
            if set.status == 503 {
                // Nor will the others be set.
                break;
            }
        }
    }
    let batches = in_parallel(count, |at| restore(args, &target, of(at)))?;
    let written: u64 = batches.iter().map(|batch| batch.written).sum();
    let there: u64 = batches.iter().map(|batch| batch.there).sum();
    write_out(
        format!("{written} values written, {there} skipped as present or replaced: a backup {what}\n")
            .as_bytes(),
    )?;
    check_refused(batches.iter().map(|batch| batch.refused).sum())?;
    ensure!(!has_failed, "not all buckets have got their properties: run this again when all nodes answer");
    Ok(())
}

/// Checks that every row of a file can be read, and counts the keys.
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
