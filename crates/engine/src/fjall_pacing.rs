//! Spreads the disk writes and CPU time of checkpoints and compactions over time.
//!
//! fjall syncs a table only when it is complete. The disk then receives up to 64 MiB at once, and the commit log's next
//! sync waits behind all of it. A [`Pacer`] therefore syncs a table in small steps while it is written, like RocksDB's
//! `bytes_per_sync`. A compaction also sleeps between steps, unless it is falling behind.
//!
//! fjall has no option for either, so a compaction's pacer is installed as a compaction filter that keeps every row.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};
use fjall::{AnyTree, Keyspace};

/// The size of the rows that are written in one step, in bytes.
const STEP_BYTES: usize = 256 << 10;
/// The number of bytes by which a table may grow before it is synced.
const BYTES_PER_SYNC: u64 = 1 << 20;
/// The ratio of sleep time to work time for a compaction that is not urgent.
const SLEEP_FACTOR: u32 = 3;
/// The longest sleep. A step can take arbitrarily long if the disk or the process stalls.
const MAX_SLEEP: Duration = Duration::from_millis(50);

/// The table files of a tree, each of which is named after its ID.
struct Tables {
    directory: PathBuf,
    /// Returns the ID that the next table will get.
    next_id: Box<dyn Fn() -> u64 + Send + Sync + RefUnwindSafe + UnwindSafe>,
}

#[derive(Default)]
struct Shared {
    /// Set after the tree has been opened. fjall may already compact before that.
    tables: OnceLock<Tables>,
    is_urgent: AtomicBool,
}

/// Creates the pacers of one engine.
#[derive(Clone, Default)]
pub(super) struct Pacing(Arc<Shared>);

impl Pacing {
    /// Makes later pacers sync the tables of `keyspace`.
    pub(super) fn attach(&self, keyspace: &Keyspace) {
        let AnyTree::Standard(tree) = &keyspace.tree else { return };
        let (directory, ids) = (keyspace.path().join("tables"), tree.table_id_counter.clone());
        self.0.tables.get_or_init(|| Tables { directory, next_id: Box::new(move || ids.get()) });
    }

    /// Sets whether compactions run without sleeping. This also affects the current one.
    pub(super) fn set_urgent(&self, is_urgent: bool) {
        self.0.is_urgent.store(is_urgent, Ordering::Relaxed);
    }

    /// Returns a pacer for the tables that are created from now on.
    pub(super) fn start(&self) -> Pacer {
        Pacer {
            shared: Arc::clone(&self.0),
            first_id: self.0.tables.get().map(|tables| (tables.next_id)()),
            synced_bytes: BTreeMap::new(),
            step_bytes: 0,
            step_started_at: Instant::now(),
        }
    }
}

impl Factory for Pacing {
    fn name(&self) -> &'static str {
        "pacing"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(self.start())
    }
}

/// Paces one checkpoint or compaction.
pub(super) struct Pacer {
    shared: Arc<Shared>,
    /// The lowest ID that a table of this job can have, or `None` if the tree was not attached yet.
    first_id: Option<u64>,
    /// The size of each table when this pacer last synced it, by ID.
    synced_bytes: BTreeMap<u64, u64>,
    step_bytes: usize,
    step_started_at: Instant,
}

impl Pacer {
    /// Records that a row of `bytes` bytes was written. Returns `true` if that completed a step.
    pub(super) fn advance(&mut self, bytes: usize) -> bool {
        self.step_bytes += bytes;
        if self.step_bytes < STEP_BYTES {
            return false;
        }
        self.step_bytes = 0;
        // Linux reports a write error to every open descriptor, so fjall's own sync still fails after one here.
        // Other systems may report it only once.
        if cfg!(target_os = "linux") {
            self.sync_grown_tables();
        }
        true
    }

    fn sync_grown_tables(&mut self) {
        let (Some(tables), Some(first_id)) = (self.shared.tables.get(), self.first_id) else { return };
        for id in first_id..(tables.next_id)() {
            let (path, synced) =
                (tables.directory.join(id.to_string()), self.synced_bytes.entry(id).or_default());
            if let Ok(metadata) = fs::metadata(&path)
                && metadata.len() >= *synced + BYTES_PER_SYNC
                && File::open(&path).and_then(|file| file.sync_data()).is_ok()
            {
                *synced = metadata.len();
            }
        }
    }
}

impl CompactionFilter for Pacer {
    fn filter_item(&mut self, row: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        if self.advance(row.key().len() + row.value()?.len()) {
            if !self.shared.is_urgent.load(Ordering::Relaxed) {
                std::thread::sleep(MAX_SLEEP.min(self.step_started_at.elapsed() * SLEEP_FACTOR));
            }
            self.step_started_at = Instant::now();
        }
        Ok(Verdict::Keep)
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use fjall::{Database, KeyspaceCreateOptions};

    use super::*;

    /// Also detects a change in the way that fjall names its files.
    #[test]
    fn table_is_synced_while_it_is_written() {
        let directory = tempfile::tempdir().expect("a directory");
        let db = Database::builder(directory.path()).open().expect("a database");
        let rows = db.keyspace("rows", KeyspaceCreateOptions::default).expect("a keyspace");
        let pacing = Pacing::default();
        pacing.attach(&rows);
        let mut pacer = pacing.start();
        let mut run = rows.start_ingestion().expect("an ingestion");
        let hash = |number: u32| xxhash_rust::xxh3::xxh3_128(&number.to_be_bytes()).to_be_bytes();
        let incompressible: Vec<u8> = (0..4096).flat_map(hash).collect();
        for key in 0..64_u8 {
            run.write([key].as_slice(), incompressible.as_slice()).expect("a write");
            pacer.advance(incompressible.len());
        }
        let synced: u64 = pacer.synced_bytes.values().sum();
        assert!(synced > 2 * BYTES_PER_SYNC, "only {synced} bytes of 4 MiB were synced");
    }
}
