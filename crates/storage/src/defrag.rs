//! Compaction: if the engine uses far more disk space than its data needs, its rows are copied to a new engine.
//!
//! Engines keep the space of removed rows for later use. Even after everything was deleted, the files of sled are as large as
//! before, and it cannot return this space. So the checkpointer copies the rows to a new engine in another directory, a few at a time. Only checkpoints change the engine, and during a
//! compaction they write to both engines. When the copy is complete, the next manifest names the new directory. After an
//! earlier crash, the old engine is still complete, and the next start deletes the new one.
//!
//! The new engine may be of another kind. That is how a store changes its engine while it is in use.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gramme_log::raw::{make_private, remove_directory, sync_directory};

use crate::directory::Directory;
use crate::engine::{Engine, EngineError, EngineKind, EngineOp};

/// The engine may use this many times the size of the data, plus [`Options::spare_bytes`](crate::Options::spare_bytes).
const MOST: u64 = 3;
/// Limits for copying rows in one step. They are small, because engines block readers during a write.
const ROWS: usize = 64;
const BYTES: usize = 256 << 10;
/// The bytes of a step for an engine that takes sorted runs.
const RUN: usize = 16 << 20;
/// The highest byte of an engine's number names its kind. It is 0 for the kind with which the store was created.
const KIND: u32 = 56;
/// The minimum space for a checkpoint, however little is in the buffer, because engines write more than they are given.
const LEAST_FREE: u64 = 8 << 20;
/// The pause after a failed compaction.
const PAUSE: Duration = Duration::from_secs(600);

/// A compaction in progress.
#[derive(Debug)]
pub(crate) struct Compaction {
    pub(crate) number: u64,
    pub(crate) engine: Arc<dyn Engine>,
    /// Where the next step begins, or `None` when the copy is complete.
    next: Option<Vec<u8>>,
    /// The compaction is cancelled if less than this is free on the disk, so that it does not stop the writes that it should
    /// make room for.
    pub(crate) floor: u64,
    path: PathBuf,
}

impl Compaction {
    /// Creates an empty engine to copy to.
    pub(crate) fn begin(
        directory: &Directory,
        number: u64,
        kind: EngineKind,
        floor: u64,
    ) -> Result<Self, EngineError> {
        let path = directory.engine(number);
        // The manifest must never name a directory that a loss of power could remove.
        let made = remove_directory(&path).and_then(|()| make_private(&path));
        made.and_then(|()| sync_directory(directory.path())).map_err(|error| EngineError {
            engine: kind.name(),
            action: "make a directory",
            message: error.to_string(),
            is_damage: false,
        })?;
        let engine = kind.open(&path)?;
        Ok(Self { number, engine, next: Some(Vec::new()), floor, path })
    }

    /// Copies the next rows, up to the first one that cannot be read. Returns the error of that one.
    pub(crate) fn copy_some(&mut self, from: &dyn Engine) -> Result<Option<EngineError>, EngineError> {
        let Some(first) = self.next.take() else { return Ok(None) };
        let (mut ops, mut bytes) = (Vec::new(), 0);
        let (rows, most) = if self.engine.proves_itself() { (usize::MAX, RUN) } else { (ROWS, BYTES) };
        let read = from.range(&first, None, &mut |key, value| {
            if ops.len() >= rows || bytes >= most {
                self.next = Some(key.to_vec());
                return false;
            }
            bytes += key.len() + value.len();
            ops.push(EngineOp::Put(key.to_vec(), value.to_vec()));
            true
        });
        if read.is_err() {
            let after = |last: &EngineOp| [last.key(), &[0]].concat();
            self.next = Some(ops.last().map_or(first, after));
        }
        self.engine.apply(ops)?;
        Ok(read.err())
    }

    /// Leaves out rows that cannot be read, and returns the keys between which they are.
    pub(crate) fn skip(&mut self, from: &dyn Engine) -> Result<[Vec<u8>; 2], EngineError> {
        let first = self.next.take().unwrap_or_default();
        let reads_at = |key: &[u8]| match from.range(key, None, &mut |_, _| false) {
            Err(error) if !error.is_damage => Err(error),
            result => Ok(result.is_ok()),
        };
        // Keys of one hash differ only near their ends. The damage lies within the keys that have this beginning.
        let mut shared = &first[..];
        while let Some(end) = crate::engine::end_of(shared)
            && !reads_at(&end)?
        {
            shared = &shared[..end.len() - 1];
        }
        // Sixteen more bytes are enough to tell two keys apart.
        let start = first[shared.len()..]
            .iter()
            .chain(&[0; 16])
            .take(16)
            .fold(0, |number, byte| number << 8 | u128::from(*byte));
        let key_at = |distance: u128| {
            let bytes = start.saturating_add(distance).to_be_bytes();
            let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            [shared, &bytes[..end]].concat()
        };
        let reads = |distance| reads_at(&key_at(distance));
        let (mut bad, mut good) = (0, 1);
        while good < u128::MAX - start && !reads(good)? {
            (bad, good) = (good, good.saturating_mul(2));
        }
        while good - bad > 1 {
            let middle = bad + (good - bad) / 2;
            if reads(middle)? { good = middle } else { bad = middle }
        }
        let next = key_at(good);
        self.next = if good < u128::MAX - start { Some(next.clone()) } else { crate::engine::end_of(shared) };
        Ok([first, next])
    }

    pub(crate) const fn is_copied(&self) -> bool {
        self.next.is_none()
    }

    /// Cancels the compaction. The new engine must be deleted.
    pub(crate) fn abandon(self) -> Retired {
        Retired { engine: self.engine, path: self.path }
    }
}

/// The kind of the engine with this number; `first` is that with which the store was created. `None` if this build does not
/// have it.
pub(crate) fn kind_of(number: u64, first: EngineKind) -> Option<EngineKind> {
    match (number >> KIND) as u8 {
        0 => Some(first),
        code => EngineKind::from_code(code),
    }
}

/// The number of the engine after `number`, if it is of this kind; `None` is the kind of the present engine.
pub(crate) fn next_number(number: u64, kind: Option<EngineKind>) -> u64 {
    let present = number >> KIND;
    let kind = kind.map_or(present, |kind| kind.code().into());
    kind << KIND | ((number & ((1 << KIND) - 1)) + 1)
}

/// How many bytes a compaction must leave free, or `None` if there is too little space to begin. With enough space, it stays
/// far from the limit. With little space, when a compaction is needed most, it only leaves what a last checkpoint needs.
pub(crate) fn floor(directory: &Directory, stored: u64, pending: u64, min_free: u64) -> Option<u64> {
    let needed = stored.saturating_mul(2).saturating_add(pending);
    let fits = |floor: &u64| !directory.is_nearly_full(needed.saturating_add(*floor));
    [min_free, min_free / 4].map(|floor| floor.max(LEAST_FREE)).into_iter().find(fits)
}

/// Decides when to compact.
#[derive(Debug, Default)]
pub(crate) struct Due {
    /// The engine's size right after the last compaction, which it cannot get below.
    after: u64,
    failed: Option<Instant>,
}

impl Due {
    /// Whether to compact an engine that uses `taken` bytes for `stored` bytes of data.
    pub(crate) fn is_due(&self, taken: u64, stored: u64, spare: u64) -> bool {
        let most = stored.saturating_mul(MOST).saturating_add(spare);
        !self.is_paused() && taken > most && taken / 2 > self.after
    }

    /// Whether a compaction has failed a short time ago.
    pub(crate) fn is_paused(&self) -> bool {
        self.failed.is_some_and(|failed| failed.elapsed() < PAUSE)
    }

    pub(crate) fn note_done(&mut self, taken: u64) {
        *self = Self { after: taken, failed: None };
    }

    pub(crate) fn note_failed(&mut self) {
        self.failed = Some(Instant::now());
    }
}

/// An engine that was replaced or abandoned. It is deleted when its last reader has finished.
#[derive(Debug)]
pub(crate) struct Retired {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) path: PathBuf,
}

impl Retired {
    /// Deletes the engine's files. Returns the engine if it still has readers.
    pub(crate) fn remove(self) -> Option<Self> {
        let Self { engine, path } = self;
        if Arc::strong_count(&engine) > 1 {
            return Some(Self { engine, path });
        }
        drop(engine);
        if let Err(error) = remove_directory(&path) {
            tracing::warn!(%error, "cannot delete an old engine; the next start will do that");
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_due_when_most_of_the_space_is_for_nothing_and_a_compaction_would_help() {
        let mut due = Due::default();
        assert!(due.is_due(1_000, 100, 500) && !due.is_due(800, 100, 500));
        assert!(!due.is_due(u64::MAX, u64::MAX, 0), "the size of the data is unknown");
        due.note_done(600);
        assert!(!due.is_due(1_000, 100, 500), "the engine cannot get smaller");
        assert!(due.is_due(1_300, 100, 500));
        due.note_failed();
        assert!(!due.is_due(1_300, 100, 500));
    }
}
