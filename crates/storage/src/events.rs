//! Events and callbacks through which the store notifies its caller.

use std::fmt;

use crate::error::CommitError;

/// A notification that write batches were written, synced or rejected.
///
/// Events arrive in order and use the sequence numbers returned by [`Store::submit`](crate::raw::Store::submit).
/// Batches that are synced immediately are reported only as `Synced`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitEvent {
    /// All batches up to `through` survive a process crash.
    Written { through: u64 },
    /// All batches up to `through` survive a power loss.
    Synced { through: u64 },
    /// The batches from `from` to `through` were not committed.
    Failed { from: u64, through: u64, error: CommitError },
}

/// A stage of a checkpoint, reported for metrics and tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A checkpoint has started.
    CheckpointStarted,
    /// The storage engine has received all of the checkpoint's rows, but has not synced them.
    EngineFilled,
    /// The storage engine has synced the checkpoint's rows to disk. The manifest is still the old one.
    EngineSynced,
    /// The checkpoint's new manifest file is in place. The old log segments still exist.
    ManifestWritten,
    /// The checkpoint is complete.
    CheckpointDone,
}

/// Callbacks for the store's events. They run on the store's threads, so they must be fast and must not call
/// the store.
pub struct Hooks {
    /// A callback that is told when submitted write batches have been written, have been synced, or have
    /// failed.
    pub on_commit: Box<dyn Fn(CommitEvent) + Send + Sync>,
    /// Receives the stages of checkpoints.
    pub on_event: Box<dyn Fn(Event) + Send + Sync>,
}

impl Hooks {
    /// Creates hooks that receive only commit events.
    pub fn on_commit(on_commit: impl Fn(CommitEvent) + Send + Sync + 'static) -> Self {
        Self { on_commit: Box::new(on_commit), on_event: Box::new(|_| ()) }
    }
}

impl fmt::Debug for Hooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hooks")
    }
}

/// The level of disk pressure, which determines the writes that the store should accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskPressure {
    /// There is enough free disk space, so all writes are accepted.
    Normal,
    /// Disk space is low, so only writes that add no data are accepted.
    Low,
    /// The remaining disk space is reserved for deletes, because overwritten rows cannot be removed.
    Critical,
    /// The disk is too full for any writes to be accepted.
    Full,
}
