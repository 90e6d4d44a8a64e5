//! Spreads the disk writes and CPU time of checkpoints and compactions over time.
//!
//! fjall syncs a table only when it is complete. The disk then receives up to 64 MiB at once, and the commit log's next
//! sync waits behind all of it. A [`Pacer`] therefore syncs a table in small steps while it is written, like RocksDB's
//! `bytes_per_sync`. A compaction also sleeps between steps, unless its supervisor says otherwise.
//!
//! A checkpoint and a compaction run concurrently, but take turns to change the table list, so that a failed change is
//! examined before the next one starts. fjall has no option for any of this. It is therefore built on a compaction filter
//! that keeps every row, which fjall creates before it merges tables, and finishes before it changes the list.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use fjall::Keyspace;
use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};
use lsm_tree::SequenceNumberCounter;

use super::Supervisor;
use super::fjall_files::{table_ids, table_path};

/// The size of the rows that are written in one step, in bytes.
const STEP_BYTES: usize = 256 << 10;
/// The number of bytes by which a table may grow before it is synced.
const BYTES_PER_SYNC: u64 = 1 << 20;
/// The ratio of sleep time to work time for a compaction that is not urgent.
const SLEEP_FACTOR: u32 = 3;
/// The longest sleep. A step can take arbitrarily long if the disk or the process stalls.
const MAX_SLEEP: Duration = Duration::from_millis(50);

/// Paces one checkpoint, compaction or rewrite of tables.
pub(super) struct Pacer {
    tree: PathBuf,
    ids: SequenceNumberCounter,
    /// The lowest ID that a table of this job can have.
    first_id: u64,
    /// `None` for a checkpoint, which never sleeps.
    supervisor: Option<Supervisor>,
    /// The size of each table when this pacer last synced it, by ID.
    synced_bytes: BTreeMap<u64, u64>,
    /// The size of the rows that were written. Tables can be smaller because of compression.
    row_bytes: u64,
    step_bytes: usize,
    step_started_at: Instant,
}

impl Pacer {
    /// Creates a pacer for the tables that are created from now on.
    pub(super) fn new(rows: &Keyspace, supervisor: Option<&Supervisor>) -> Self {
        Self {
            tree: rows.path().to_owned(),
            ids: table_ids(rows).clone(),
            first_id: table_ids(rows).get(),
            supervisor: supervisor.cloned(),
            synced_bytes: BTreeMap::new(),
            row_bytes: 0,
            step_bytes: 0,
            step_started_at: Instant::now(),
        }
    }

    /// Records that a row of `bytes` bytes was written. Fails if the supervisor allows no more.
    pub(super) fn advance(&mut self, bytes: usize) -> io::Result<()> {
        self.step_bytes += bytes;
        if self.step_bytes < STEP_BYTES {
            return Ok(());
        }
        self.row_bytes += std::mem::take(&mut self.step_bytes) as u64;
        // The files include those of concurrent checkpoints.
        let unfinished_bytes = self.sync_grown_tables()?.min(self.row_bytes);
        let Some(supervisor) = &self.supervisor else { return Ok(()) };
        let allowance = supervisor(unfinished_bytes);
        if allowance.bytes == 0 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if !allowance.is_urgent {
            std::thread::sleep(MAX_SLEEP.min(self.step_started_at.elapsed() * SLEEP_FACTOR));
        }
        self.step_started_at = Instant::now();
        Ok(())
    }

    /// Syncs the new tables that have grown enough. Returns the size of all new tables.
    fn sync_grown_tables(&mut self) -> io::Result<u64> {
        let mut total = 0;
        for id in self.first_id..self.ids.get() {
            let path = table_path(&self.tree, id);
            let synced = self.synced_bytes.entry(id).or_default();
            let bytes = fs::metadata(&path).map_or(0, |metadata| metadata.len());
            // The table may belong to another job. Linux reports a write error to every open descriptor, so that job's
            // own sync still fails. Other systems may report it only once.
            if cfg!(target_os = "linux")
                && bytes >= *synced + BYTES_PER_SYNC
                && let Ok(file) = File::open(&path)
            {
                file.sync_data()?;
                *synced = bytes;
            }
            total += bytes;
        }
        Ok(total)
    }
}

/// The operations that change the table list of one engine.
#[derive(Clone, Default)]
pub(super) struct Writers(Arc<Shared>);

#[derive(Default)]
struct Shared {
    list: Mutex<ListState>,
    turn_ended: Condvar,
    /// What a compaction hands to its filter, and the filter hands back.
    compaction: Mutex<Compaction>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum ListState {
    #[default]
    Free,
    Taken,
    Poisoned,
}

#[derive(Default)]
struct Compaction {
    turn: Option<Turn>,
    pacer: Option<Pacer>,
}

/// The right to change the table list.
pub(super) struct Turn(Writers);

impl Drop for Turn {
    fn drop(&mut self) {
        let mut list = self.0.list();
        if *list == ListState::Taken {
            *list = ListState::Free;
        }
        self.0.0.turn_ended.notify_all();
    }
}

impl Writers {
    /// Waits until no other operation may change the table list.
    pub(super) fn take_turn(&self) -> fjall::Result<Turn> {
        let list = self.0.turn_ended.wait_while(self.list(), |list| *list == ListState::Taken);
        let mut list = list.unwrap_or_else(PoisonError::into_inner);
        if *list == ListState::Poisoned {
            return Err(fjall::Error::Poisoned);
        }
        *list = ListState::Taken;
        Ok(Turn(self.clone()))
    }

    /// Makes the current turn the last one.
    pub(super) fn poison(&self) {
        *self.list() = ListState::Poisoned;
    }

    /// Fails after [`Self::poison`].
    pub(super) fn check(&self) -> fjall::Result<()> {
        if *self.list() == ListState::Poisoned { Err(fjall::Error::Poisoned) } else { Ok(()) }
    }

    /// Takes the turn for a compaction, which gives it up while it merges tables.
    pub(super) fn start_compaction(&self, pacer: Pacer) -> fjall::Result<()> {
        *self.compaction() = Compaction { turn: Some(self.take_turn()?), pacer: Some(pacer) };
        Ok(())
    }

    /// Returns the compaction's turn, or `None` if it failed while it merged tables.
    pub(super) fn end_compaction(&self) -> Option<Turn> {
        std::mem::take(&mut *self.compaction()).turn
    }

    fn list(&self) -> MutexGuard<'_, ListState> {
        self.0.list.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn compaction(&self) -> MutexGuard<'_, Compaction> {
        self.0.compaction.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Factory for Writers {
    fn name(&self) -> &'static str {
        "pacing"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        let Compaction { turn, pacer } = std::mem::take(&mut *self.compaction());
        drop(turn);
        Box::new(Filter { writers: self.clone(), pacer })
    }
}

struct Filter {
    writers: Writers,
    pacer: Option<Pacer>,
}

impl CompactionFilter for Filter {
    fn filter_item(&mut self, row: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        if let Some(pacer) = &mut self.pacer {
            pacer.advance(row.key().len() + row.value()?.len())?;
        }
        Ok(Verdict::Keep)
    }

    fn finish(self: Box<Self>) {
        match self.writers.take_turn() {
            Ok(turn) => self.writers.compaction().turn = Some(turn),
            // This method cannot return an error. The engine catches the unwinding, which prints nothing.
            Err(error) => std::panic::resume_unwind(Box::new(error)),
        }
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
        let mut pacer = Pacer::new(&rows, None);
        let mut run = rows.start_ingestion().expect("an ingestion");
        let hash = |number: u32| xxhash_rust::xxh3::xxh3_128(&number.to_be_bytes()).to_be_bytes();
        let incompressible: Vec<u8> = (0..4096).flat_map(hash).collect();
        for key in 0..64_u8 {
            run.write([key].as_slice(), incompressible.as_slice()).expect("a write");
            pacer.advance(incompressible.len()).expect("a sync");
        }
        let synced: u64 = pacer.synced_bytes.values().sum();
        assert!(synced > 2 * BYTES_PER_SYNC, "only {synced} bytes of 4 MiB were synced");
    }
}
