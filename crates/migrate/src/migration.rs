//! Runs a migration: one thread scans the source, and several threads copy the batches that it finds.
//!
//! A bounded queue connects them, so the scan is never far ahead of the writes. No position is saved. An
//! interrupted migration starts again from the beginning, which is safe because each key is replaced.

use std::fmt;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use gramme_config::exit::{USAGE, exit_error};
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use redis::{Pipeline, Value};

use crate::batch::Copier;
use crate::connection::{Connection, Failure, Retries, strings};
use crate::key::Kind;
use crate::server::Server;
use crate::state::{Database, Role, State};

/// The time for which a migration waits until the members of a cluster have each other's writes.
const MAX_REPLICATION_WAIT: Duration = Duration::from_secs(5);
/// The number of threads that copy keys. They mostly wait for the servers.
const THREADS: usize = 12;
/// The number of keys that one `SCAN` asks for.
const SCAN_COUNT: usize = 2_000;
/// The maximum number of keys that a thread copies at a time.
const BATCH_KEYS: usize = 250;
/// The number of bytes of a key's name that the report shows.
const MAX_PRINTED_NAME_BYTES: usize = 1_024;
const DOUBT_ADVICE: &str =
    "Then repeat the command, or add --skip-server-checks to accept an incomplete copy";

/// A database number and the names of some of its keys.
type Names = (u32, Vec<Vec<u8>>);
/// A batch with the outcome for each of its keys, or the error that stops the migration.
type Report = anyhow::Result<(Names, Vec<Outcome>)>;

/// The result for one key.
pub(crate) enum Outcome {
    Copied(Kind),
    /// The key expired or was deleted after the scan had found it.
    Vanished,
    /// The key cannot be copied, for this reason.
    Skipped(String),
}

/// The totals of a migration. A key that `SCAN` returns twice is counted twice.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The number of keys that cannot be copied.
    skipped: u64,
    /// The reasons that other keys may be missing.
    doubts: Vec<String>,
    /// The number of copied keys of each `Kind`.
    copied: [u64; 4],
    vanished: u64,
    elapsed: Duration,
    is_dry_run: bool,
}

impl Summary {
    /// Checks that the copy is complete.
    ///
    /// # Errors
    /// Fails if keys cannot be copied, or if the state of a server shows that keys may be missing.
    pub fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.doubts.is_empty(),
            "the copy may be incomplete: {}. {DOUBT_ADVICE}",
            self.doubts.join(". ")
        );
        ensure!(self.skipped == 0, "{} keys cannot be copied, for the reasons above", self.skipped);
        Ok(())
    }

    /// Returns the number of keys that the scan found.
    fn found(&self) -> u64 {
        self.copied.iter().sum::<u64>() + self.skipped + self.vanished
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { skipped, copied: [strings, hashes, sets, sorted_sets], vanished, .. } = *self;
        let total = self.copied.iter().sum::<u64>();
        let seconds = self.elapsed.as_secs_f64();
        let verb = if self.is_dry_run { "would copy" } else { "copied" };
        let rate = total as f64 / seconds.max(0.001);
        writeln!(
            f,
            "{verb} {total} keys: {strings} strings, {hashes} hashes, {sets} sets, {sorted_sets} sorted sets"
        )?;
        writeln!(f, "{skipped} cannot be copied, {vanished} expired or were deleted meanwhile")?;
        writeln!(f, "took {seconds:.1} s, {rate:.0} keys/s")
    }
}

/// The signs in the servers' state that fail a migration, because the copy may be incomplete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServerChecks {
    #[default]
    All,
    /// All except for those that writes to the source cause.
    AllowWrites,
    Skip,
}

/// The options of a migration.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Whether to read and check all keys, but write none.
    pub is_dry_run: bool,
    pub server_checks: ServerChecks,
}

/// A copy of the keys of one server to another.
pub struct Migration<'a> {
    pub(crate) source: &'a Server,
    pub(crate) destination: &'a Server,
    pub(crate) options: Options,
    pub(crate) may_have_written: AtomicBool,
    /// The lock that a thread holds while it copies a large key, which needs several times its size in memory.
    pub(crate) large_key: Mutex<()>,
}

impl<'a> Migration<'a> {
    /// Creates a migration.
    #[must_use]
    pub const fn new(source: &'a Server, destination: &'a Server, options: Options) -> Self {
        Self {
            source,
            destination,
            options,
            may_have_written: AtomicBool::new(false),
            large_key: Mutex::new(()),
        }
    }

    /// Returns `true` if the migration has changed the destination, or may have.
    pub fn may_have_written(&self) -> bool {
        self.may_have_written.load(Ordering::Relaxed)
    }

    /// Copies the keys of `databases`, or of all databases if it is empty, and replaces keys with the same names.
    ///
    /// Writes a line to `out` for each key that cannot be copied. Shows a progress bar if standard error is a
    /// terminal.
    ///
    /// # Errors
    /// Fails if a server is not ready for the copy, if it rejects a command for a reason that is not specific to one
    /// key, or if transient errors persist for a minute. Each key is then either copied completely or unchanged.
    /// Otherwise, [`Summary::check`] tells whether the copy is complete.
    pub fn run(&self, databases: &[u32], out: &mut dyn Write) -> anyhow::Result<Summary> {
        let Self { source, destination, options, .. } = *self;
        if source.run_id.is_some() && source.run_id == destination.run_id {
            return Err(exit_error(USAGE, "the source and the destination are the same server"));
        }
        let of_source = source.observe()?;
        let of_destination = destination.observe()?;
        let mut selected = of_source.states().next().map(State::databases).unwrap_or_default();
        selected.retain(|database| databases.is_empty() || databases.contains(&database.number));
        let source_role = match options.server_checks {
            ServerChecks::All => Role::Source,
            ServerChecks::AllowWrites => Role::LiveSource,
            ServerChecks::Skip => return self.copy(&selected, out),
        };
        let servers = [(source, &of_source, source_role), (destination, &of_destination, Role::Destination)];
        let mut doubts: Vec<String> =
            servers.into_iter().filter_map(|(server, before, role)| server.doubt(before, role)).collect();
        if doubts.is_empty() {
            doubts.extend(source.wait_for_replication(&of_source, MAX_REPLICATION_WAIT));
        }
        ensure!(doubts.is_empty(), "the copy could be incomplete: {}. {DOUBT_ADVICE}", doubts.join(". "));
        let mut summary = self.copy(&selected, out)?;
        // A dry run usually reads a server that is in use.
        if options.is_dry_run {
            return Ok(summary);
        }
        summary.doubts = servers
            .into_iter()
            .filter_map(|(server, before, role)| server.doubt_since(before, role))
            .collect();
        let found = summary.found();
        let permanent = selected.iter().map(|database| database.permanent_keys).sum::<u64>();
        if source_role == Role::Source && found < permanent {
            summary.doubts.push(format!(
                "{}: it had {permanent} keys without an expiry time, but listed only {found}; check that nothing deletes \
                 or hides keys, or accept deletions with --allow-writes",
                source.name
            ));
        }
        Ok(summary)
    }

    fn copy(&self, databases: &[Database], out: &mut dyn Write) -> anyhow::Result<Summary> {
        let style =
            ProgressStyle::with_template("{bar:40} {human_pos} of about {human_len} keys, {eta} left")?;
        let bar = ProgressBar::new(databases.iter().map(|database| database.keys).sum()).with_style(style);
        let started_at = Instant::now();
        // Each thread stops once the other end of one of its channels is dropped, so an error stops all of them.
        let summary = std::thread::scope(|scope| {
            let (batch_tx, batch_rx) = sync_channel(THREADS);
            let (report_tx, report_rx) = sync_channel(THREADS);
            let batch_rx = Arc::new(Mutex::new(batch_rx));
            for thread in 0..THREADS {
                let batches = Arc::clone(&batch_rx);
                let reports = report_tx.clone();
                scope.spawn(move || self.copy_batches(thread, &batches, &reports));
            }
            drop(batch_rx);
            scope.spawn(move || {
                if let Err(error) = self.scan(databases, &batch_tx) {
                    // If nobody receives this error, an earlier one is being reported.
                    let _ = report_tx.send(Err(error));
                }
            });
            summarize(report_rx, &bar, out)
        });
        bar.finish_and_clear();
        Ok(Summary { elapsed: started_at.elapsed(), is_dry_run: self.options.is_dry_run, ..summary? })
    }

    fn scan(&self, databases: &[Database], batches: &SyncSender<Names>) -> anyhow::Result<()> {
        let mut source = Connection::new(self.source, 0);
        for &Database { number: database, .. } in databases {
            let mut cursor = b"0".to_vec();
            loop {
                let mut retries = Retries::default();
                let (next, names) = loop {
                    match scan_page(&mut source, database, &cursor) {
                        Ok(page) => break page,
                        Err(failure) => {
                            retries
                                .wait(failure)
                                .with_context(|| format!("cannot scan database {database}"))?;
                        }
                    }
                };
                for names in names.chunks(BATCH_KEYS) {
                    if batches.send((database, names.to_vec())).is_err() {
                        return Ok(());
                    }
                }
                if next == b"0" {
                    break;
                }
                cursor = next;
            }
        }
        Ok(())
    }

    fn copy_batches(&self, thread: usize, batches: &Mutex<Receiver<Names>>, reports: &SyncSender<Report>) {
        let mut copier = Copier::new(self, thread);
        let next = || batches.lock().recv();
        while let Ok((database, names)) = next() {
            let outcomes =
                copier.copy(database, &names).with_context(|| format!("cannot copy database {database}"));
            let has_failed = outcomes.is_err();
            if reports.send(outcomes.map(|outcomes| ((database, names), outcomes))).is_err() || has_failed {
                return;
            }
        }
    }
}

/// Returns the next cursor and the names of one page of a scan.
fn scan_page(
    source: &mut Connection<'_>,
    database: u32,
    cursor: &[u8],
) -> Result<(Vec<u8>, Vec<Vec<u8>>), Failure> {
    let mut pipeline = Pipeline::new();
    pipeline.cmd("SCAN").arg(cursor).arg("COUNT").arg(SCAN_COUNT);
    let mut reply = source.send(database, &pipeline)?.pop().unwrap_or_default();
    if let Value::Array(parts) = &mut reply
        && let [Value::BulkString(next), names] = &mut parts[..]
        && let Some(names) = strings(std::mem::take(names))
    {
        return Ok((std::mem::take(next), names));
    }
    Err(source.unexpected(&reply))
}

/// Adds up the reports until all threads have finished or one has failed, and prints the skipped keys.
fn summarize(reports: Receiver<Report>, bar: &ProgressBar, out: &mut dyn Write) -> anyhow::Result<Summary> {
    let mut summary = Summary::default();
    for report in reports {
        let ((database, names), outcomes) = report?;
        bar.inc(names.len() as u64);
        for (name, outcome) in names.iter().zip(outcomes) {
            match outcome {
                Outcome::Copied(kind) => summary.copied[kind as usize] += 1,
                Outcome::Vanished => summary.vanished += 1,
                Outcome::Skipped(reason) => {
                    summary.skipped += 1;
                    let name = name[..name.len().min(MAX_PRINTED_NAME_BYTES)].escape_ascii();
                    bar.suspend(|| writeln!(out, "database {database}, key \"{name}\": {reason}"))
                        .context("cannot print the keys that cannot be copied")?;
                }
            }
        }
    }
    Ok(summary)
}
