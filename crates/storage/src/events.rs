//! The store's reports to its owner.

use std::fmt;

use crate::error::CommitError;

/// A report of the committer. Reports arrive in order, and their sequences are those that
/// [`Store::submit`](crate::Store::submit) returned. Batches that are synced at once are only reported as synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitEvent {
    /// All batches up to `through` survive the end of the process.
    Written { through: u64 },
    /// All batches up to `through` survive a loss of power.
    Synced { through: u64 },
    /// The batches from `from` to `through` were not committed.
    Failed { from: u64, through: u64, error: CommitError },
}

/// Stages of the store's background work, for metrics and tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A checkpoint has begun.
    CheckpointStarted,
    /// The engine has received all rows, but has not synced them.
    EngineFilled,
    /// The engine has synced. The manifest is still the old one.
    EngineSynced,
    /// The new manifest is in place. The old log segments still exist.
    ManifestWritten,
    /// The checkpoint is complete.
    CheckpointDone,
    /// A compaction has begun, because the engine uses too much disk space.
    DefragStarted,
    /// All rows are copied. The next checkpoint replaces the old engine with the new one.
    DefragCopied,
    /// The new engine has replaced the old one.
    DefragDone,
}

/// Callbacks for the store's reports. The store's threads call them, so they must be fast, and must not call the store.
pub struct Hooks {
    /// Receives the results of submitted batches.
    pub on_commit: Box<dyn Fn(CommitEvent) + Send + Sync>,
    /// Receives the stages of the background work.
    pub on_event: Box<dyn Fn(Event) + Send + Sync>,
}

impl Hooks {
    /// Only reports commits.
    pub fn on_commit(on_commit: impl Fn(CommitEvent) + Send + Sync + 'static) -> Self {
        Self { on_commit: Box::new(on_commit), on_event: Box::new(|_| ()) }
    }
}

impl fmt::Debug for Hooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hooks")
    }
}

/// What the free disk space allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskPressure {
    /// All writes.
    Normal,
    /// Only deletes, which free space.
    Low,
    /// No writes.
    Full,
}
