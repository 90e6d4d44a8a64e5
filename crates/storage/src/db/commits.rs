//! Lets the threads that have submitted batches wait for their syncs.

use parking_lot::{Condvar, Mutex};

use super::Error;
use crate::raw::{CommitError, CommitEvent};

#[derive(Debug, Default)]
pub(super) struct Commits {
    progress: Mutex<Progress>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Progress {
    synced: u64,
    /// The first batch that has failed, and the reason. The store rejects all later ones too.
    failure: Option<(u64, CommitError)>,
}

impl Commits {
    pub(super) fn record(&self, event: CommitEvent) {
        let mut progress = self.progress.lock();
        match event {
            CommitEvent::Written { .. } => return,
            CommitEvent::Synced { through } => progress.synced = through,
            // A batch that was written may be failed by a later sync.
            CommitEvent::Failed { from, error, .. }
                if progress.failure.is_none_or(|(first, _)| from < first) =>
            {
                progress.failure = Some((from, error));
            }
            CommitEvent::Failed { .. } => {}
        }
        self.changed.notify_all();
    }

    /// Blocks until the batch `sequence` is synced or has failed.
    pub(super) fn wait_for(&self, sequence: u64) -> Result<(), Error> {
        let mut progress = self.progress.lock();
        loop {
            match progress.failure {
                Some((first, CommitError::DiskFull)) if first <= sequence => return Err(Error::DiskFull),
                Some((first, _)) if first <= sequence => return Err(Error::WriteFailed),
                _ if progress.synced >= sequence => return Ok(()),
                _ => self.changed.wait(&mut progress),
            }
        }
    }
}
