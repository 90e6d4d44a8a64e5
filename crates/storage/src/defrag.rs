//! Defragmentation, which copies all rows to a new engine when the current engine uses far more disk space
//! than its data needs.
//!
//! Engines keep the space of deleted rows for reuse. sled's files do not shrink even after all rows are
//! deleted, and sled cannot release that space. The checkpointer therefore copies the rows in small batches
//! to a new engine in another directory. Only checkpoints modify the engine, and during a defragmentation
//! they write to both engines. When the copy is complete, the next manifest refers to the new directory.
//! After a crash before that point, the old engine is still complete, and the next open deletes the new
//! engine.
//!
//! The new engine may be of a different kind, which is how a store migrates between engines online.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gramme_engine::{Engine, EngineError, EngineKind, EngineOp, EngineSizes, Fault};
use gramme_log::raw::{create_private_dir, remove_directory, sync_directory};

use crate::directory::Directory;

/// The ratio of the storage engine's disk usage to its data size above which it is defragmented, after
/// allowing for a configured slack.
const MAX_SPACE_AMPLIFICATION: u64 = 3;
/// The maximum number of rows copied to the new storage engine in one defragmentation step. Steps are kept
/// small because engines block readers during a write.
const MAX_COPY_ROWS: usize = 64;
const MAX_COPY_BYTES: usize = 256 << 10;
/// The maximum number of bytes copied in one defragmentation step to a storage engine that ingests each step
/// as one sorted table.
const MAX_RUN_BYTES: usize = 16 << 20;
/// The bit offset of the engine kind within the number that identifies a storage engine instance, whose
/// highest byte holds the kind. Kind 0 is the kind that the store was created with.
const ENGINE_KIND_SHIFT: u32 = 56;
/// The minimum free disk space to keep for a checkpoint, even with a nearly empty buffer, because of write
/// amplification.
const MIN_FREE_BYTES: u64 = 8 << 20;
/// The delay before retrying a failed defragmentation.
const RETRY_BACKOFF: Duration = Duration::from_secs(600);
/// The data counts as shrinking for `SETTLE_TIME` after it has lost one part in `SHRINK_DIVISOR`.
const SETTLE_TIME: Duration = Duration::from_secs(60);
const SHRINK_DIVISOR: u64 = 16;

/// A defragmentation in progress.
#[derive(Debug)]
pub(crate) struct Defrag {
    pub(crate) number: u64,
    pub(crate) engine: Arc<dyn Engine>,
    /// The key at which a defragmentation continues copying rows to the new storage engine, or `None` when
    /// the copy is complete.
    next: Option<Vec<u8>>,
    /// The free disk space below which the defragmentation is canceled, so that it does not block writes by
    /// filling the disk.
    pub(crate) min_free_bytes: u64,
    path: PathBuf,
}

impl Defrag {
    /// Starts a defragmentation by creating an empty storage engine to copy the rows to.
    pub(crate) fn start(
        directory: &Directory,
        number: u64,
        kind: EngineKind,
        headroom: u64,
        sizes: EngineSizes,
    ) -> Result<Self, EngineError> {
        let path = directory.engine(number);
        // The manifest must never refer to a directory that a power loss could remove.
        let made = remove_directory(&path).and_then(|()| create_private_dir(&path));
        made.and_then(|()| sync_directory(directory.path()))
            .map_err(|error| EngineError::io(kind.name(), "create a directory", &error))?;
        let engine = kind.open(&path, sizes)?;
        Ok(Self { number, engine, next: Some(Vec::new()), min_free_bytes: headroom, path })
    }

    /// Copies the next batch of rows to the new storage engine during a defragmentation. Stops at the first
    /// unreadable row and returns its read error in `Ok`.
    pub(crate) fn copy_batch(&mut self, from: &dyn Engine) -> Result<Option<EngineError>, EngineError> {
        let Some(first) = self.next.take() else { return Ok(None) };
        let mut ops = Vec::new();
        let mut bytes = 0;
        let (rows, max_bytes) = if self.engine.verifies_checksums() {
            (usize::MAX, MAX_RUN_BYTES)
        } else {
            (MAX_COPY_ROWS, MAX_COPY_BYTES)
        };
        let read = from.range(&first, None, &mut |key, value| {
            if ops.len() >= rows || bytes >= max_bytes {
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

    /// Advances a copy between storage engines past a range of corrupt rows, and returns the bounds of the
    /// skipped key range.
    pub(crate) fn skip_unreadable(&mut self, from: &dyn Engine) -> Result<[Vec<u8>; 2], EngineError> {
        let first = self.next.take().unwrap_or_default();
        let reads_at = |key: &[u8]| match from.range(key, None, &mut |_, _| false) {
            Err(error) if error.fault != Fault::Corrupt => Err(error),
            result => Ok(result.is_ok()),
        };
        // Keys with the same hash differ only near the end. Find a key prefix that covers the corrupt range.
        let mut shared = &first[..];
        while let Some(end) = gramme_engine::prefix_end(shared)
            && !reads_at(&end)?
        {
            shared = &shared[..end.len() - 1];
        }
        // Sixteen more bytes are enough to distinguish two keys.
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
        let mut bad = 0;
        let mut good = 1;
        while good < u128::MAX - start && !reads(good)? {
            bad = good;
            good = good.saturating_mul(2);
        }
        while good - bad > 1 {
            let middle = bad + (good - bad) / 2;
            if reads(middle)? { good = middle } else { bad = middle }
        }
        let next = key_at(good);
        self.next =
            if good < u128::MAX - start { Some(next.clone()) } else { gramme_engine::prefix_end(shared) };
        Ok([first, next])
    }

    pub(crate) const fn is_copied(&self) -> bool {
        self.next.is_none()
    }

    /// Cancels the defragmentation and returns the new engine, which the caller must delete.
    pub(crate) fn cancel(self) -> ObsoleteEngine {
        ObsoleteEngine { engine: self.engine, path: self.path }
    }
}

/// Returns the kind of storage engine encoded in an engine instance's number, or `None` if this build does
/// not include that kind.
///
/// `first` is the kind that the store was created with.
pub(crate) fn engine_kind(number: u64, first: EngineKind) -> Option<EngineKind> {
    match (number >> ENGINE_KIND_SHIFT) as u8 {
        0 => Some(first),
        code => EngineKind::from_code(code),
    }
}

/// Returns the number for the next storage engine instance, which increments the counter in `number` and
/// encodes the engine `kind`. `None` keeps the current kind.
pub(crate) fn next_engine_number(number: u64, kind: Option<EngineKind>) -> u64 {
    let current = number >> ENGINE_KIND_SHIFT;
    let kind = kind.map_or(current, |kind| kind.code().into());
    kind << ENGINE_KIND_SHIFT | ((number & ((1 << ENGINE_KIND_SHIFT) - 1)) + 1)
}

/// Returns the number of bytes that a defragmentation must leave free, or `None` if there is too little disk
/// space to start.
///
/// With enough space, the defragmentation leaves all of `min_free`. With little space, when it is needed
/// most, it leaves only enough for a final checkpoint.
pub(crate) fn required_free_bytes(
    directory: &Directory,
    stored: u64,
    pending: u64,
    min_free: u64,
) -> Option<u64> {
    let needed = stored.saturating_mul(2).saturating_add(pending);
    let fits = |headroom: &u64| !directory.is_nearly_full(needed.saturating_add(*headroom));
    [min_free, min_free / 4].map(|headroom| headroom.max(MIN_FREE_BYTES)).into_iter().find(fits)
}

/// The policy that decides when to defragment the engine.
#[derive(Debug, Default)]
pub(crate) struct DefragPolicy {
    /// The engine's size right after the last defragmentation, used as a lower bound on what defragmentation
    /// can achieve.
    bytes_after_last: u64,
    /// The size of the data at the last defragmentation. The lower bound no longer applies once half of the
    /// data is deleted.
    stored_at_last: u64,
    failed_at: Option<Instant>,
    /// The size of the data against which shrinking is measured, and the time at which it was last lowered.
    reference_bytes: u64,
    shrank_at: Option<Instant>,
}

impl DefragPolicy {
    /// Returns `true` if an engine that uses `engine_bytes` of disk space for `stored` bytes of data should
    /// be defragmented.
    pub(crate) fn is_due(&self, engine_bytes: u64, stored: u64, spare: u64) -> bool {
        let max_bytes = stored.saturating_mul(MAX_SPACE_AMPLIFICATION).saturating_add(spare);
        let can_shrink = engine_bytes / 2 > self.bytes_after_last || stored < self.stored_at_last / 2;
        !self.is_paused() && engine_bytes > max_bytes && can_shrink
    }

    /// Records the size of the data, and returns `true` if it is shrinking quickly, as on a node that is being drained.
    /// A copy would then compete with requests for rows that are about to be deleted, and would soon be due again.
    ///
    /// Growth is ignored while a defragmentation `is_due`, so that a fluctuating size cannot postpone it forever.
    pub(crate) fn track_shrinking(&mut self, stored: u64, is_due: bool, now: Instant) -> bool {
        if stored < self.reference_bytes - self.reference_bytes / SHRINK_DIVISOR {
            self.reference_bytes = stored;
            self.shrank_at = Some(now);
        } else if !is_due {
            self.reference_bytes = self.reference_bytes.max(stored);
        }
        self.shrank_at.is_some_and(|shrank_at| now - shrank_at < SETTLE_TIME)
    }

    /// Returns `true` if defragmentation is paused because an attempt failed within the last ten minutes.
    pub(crate) fn is_paused(&self) -> bool {
        self.failed_at.is_some_and(|failed| failed.elapsed() < RETRY_BACKOFF)
    }

    pub(crate) fn record_success(&mut self, engine_bytes: u64, stored: u64) {
        self.bytes_after_last = engine_bytes;
        self.stored_at_last = stored;
        self.failed_at = None;
    }

    pub(crate) fn record_failure(&mut self) {
        self.failed_at = Some(Instant::now());
    }
}

/// An engine that was replaced or abandoned. It is deleted when its last reader has finished.
#[derive(Debug)]
pub(crate) struct ObsoleteEngine {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) path: PathBuf,
}

impl ObsoleteEngine {
    /// Deletes the files of a storage engine that was replaced or abandoned. Returns the engine if it still
    /// has readers.
    pub(crate) fn remove(self) -> Option<Self> {
        let Self { engine, path } = self;
        if Arc::strong_count(&engine) > 1 {
            return Some(Self { engine, path });
        }
        drop(engine);
        if let Err(error) = remove_directory(&path) {
            tracing::warn!(%error, "cannot delete an old engine; it will be deleted at the next restart");
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defrag_is_due_when_most_space_is_reclaimable() {
        let mut policy = DefragPolicy::default();
        assert!(policy.is_due(1_000, 100, 500) && !policy.is_due(800, 100, 500));
        assert!(!policy.is_due(u64::MAX, u64::MAX, 0), "the size of the data is unknown");
        policy.record_success(600, 100);
        assert!(!policy.is_due(1_000, 100, 500), "the engine cannot get smaller");
        assert!(policy.is_due(1_300, 100, 500));
        assert!(policy.is_due(1_000, 10, 500), "most of the data was deleted");
        policy.record_failure();
        assert!(!policy.is_due(1_300, 100, 500));
    }

    #[test]
    fn data_counts_as_shrinking_until_it_has_settled() {
        let mut policy = DefragPolicy::default();
        let start = Instant::now();
        for (seconds, stored, is_due, expected) in [
            (0, 1_000, false, false),
            (10, 960, false, false),
            (20, 920, false, true),
            (30, 910, true, true),
            (80, 300, true, true),
            // A fluctuation does not extend the wait.
            (100, 400, true, true),
            (140, 300, true, false),
        ] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(policy.track_shrinking(stored, is_due, now), expected, "after {seconds} s");
        }
    }
}
