//! Erases overwritten and deleted rows from all files of the store.
//!
//! Such a row stays in the log until a checkpoint deletes its segment, and in the engine until a compaction happens to include it.
//! An erasure closes the open segment, runs a checkpoint, and then has the engine rewrite its files. Each step is one that the store
//! also takes on its own, so a crash loses nothing. The erasure keeps no state on disk, and the next one starts from the beginning.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::time::{Duration, Instant};

use gramme_engine::{Allowance, EngineError, Erasable, ErasureStep, Fault, Supervisor};
use gramme_log::raw::sync_directory;
use parking_lot::MutexGuard;

use crate::checkpoint::CheckpointRequest;
use crate::compactor;
use crate::directory::list;
use crate::shared::Shared;
use crate::unreadable::COPY_NAME;

/// The maximum time to wait for a commit, for a checkpoint to fit, or for readers to release deleted files.
const MAX_WAIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Error returned if deleted rows may remain in the store's files. No data was lost.
#[derive(Debug, thiserror::Error)]
pub enum EraseError {
    #[error(
        "the engine {0} cannot erase deleted values; replace this node with one that uses the default engine"
    )]
    Unsupported(&'static str),
    #[error("the erasure was stopped")]
    Stopped,
    #[error("the store is corrupt or has failed; wait until the node has repaired it")]
    NeedsRepair,
    #[error(
        "the disk has too little free space for a checkpoint or for the copy of a table; free some space"
    )]
    NoSpace,
    #[error("the commit log was not replaced in time; check the node's log and its free disk space")]
    LogRemains,
    #[error("{0} is obsolete, but was not deleted; restart the node")]
    FileRemains(PathBuf),
    /// All other files were erased.
    #[error("{0} holds copies of damaged files; delete it once the cluster is healthy")]
    Quarantined(PathBuf),
    #[error("{0}; check the disk")]
    Engine(EngineError),
    #[error("cannot list, change or sync a directory of the store: {0}; check the disk")]
    Io(#[from] io::Error),
}

pub(crate) struct Erasure<'a> {
    shared: &'a Arc<Shared>,
    engine: &'a dyn Erasable,
    should_stop: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl<'a> Erasure<'a> {
    pub(crate) fn new(
        shared: &'a Arc<Shared>,
        should_stop: Arc<dyn Fn() -> bool + Send + Sync>,
    ) -> Result<Self, EraseError> {
        Ok(Self { shared, engine: erasable(shared)?, should_stop })
    }

    /// Erases the rows that the batches up to `submitted` have replaced.
    pub(crate) fn run(
        &self,
        submitted: u64,
        checkpoints: &Sender<CheckpointRequest>,
        on_step: impl FnMut(ErasureStep),
    ) -> Result<(), EraseError> {
        self.delete_log(submitted, checkpoints)?;
        self.rewrite_engine(on_step)?;
        // A reader keeps the files that it uses. New files are unused only until their write has finished.
        let mut files = self.engine.unused_files().map_err(|error| self.engine_error(error))?;
        remove_abandoned_copy(&files)?;
        self.wait_until(|| {
            let unused = self.engine.unused_files().map_err(|error| self.engine_error(error))?;
            files.retain(|file| unused.contains(file));
            Ok(files.first().cloned().map(EraseError::FileRemains))
        })?;
        match self.shared.directory.leftovers(self.shared.engine.number)?.pop() {
            Some(path) => Err(EraseError::Quarantined(path)),
            None => Ok(()),
        }
    }

    fn delete_log(&self, submitted: u64, checkpoints: &Sender<CheckpointRequest>) -> Result<(), EraseError> {
        // A barrier would fail the batches that wait for disk space.
        self.wait_until(
            || Ok((self.shared.buffer().sequence < submitted).then_some(EraseError::LogRemains)),
        )?;
        let log = self.shared.directory.log();
        let mut segments = list(&log)?;
        remove_abandoned_copy(&segments)?;
        segments.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
        self.wait_until(|| {
            let (done, wait) = mpsc::channel();
            if checkpoints.send(CheckpointRequest::DeleteLog(done)).is_ok() {
                let _ = wait.recv();
            }
            Ok(list(&log)?.iter().any(|path| segments.contains(path)).then_some(EraseError::LogRemains))
        })?;
        Ok(sync_directory(&log)?)
    }

    fn rewrite_engine(&self, mut on_step: impl FnMut(ErasureStep)) -> Result<(), EraseError> {
        let limits = compactor::supervisor(Arc::clone(self.shared));
        let should_stop = Arc::clone(&self.should_stop);
        let supervisor: Supervisor = Arc::new(move |unfinished| match should_stop() {
            true => Allowance { bytes: 0, is_urgent: true },
            false => limits(unfinished),
        });
        let turn = self.shared.rewriting.lock();
        self.engine.start_erasure();
        drop(turn);
        loop {
            self.check()?;
            let turn = self.shared.rewriting.lock();
            let step = self.engine.erase(&supervisor);
            // The compactor measures it again, and handles an error.
            let _ = self.shared.measure_engine();
            self.shared.space().unfinished = 0;
            MutexGuard::unlock_fair(turn);
            match step.map_err(|error| self.engine_error(error))? {
                Some(step) => on_step(step),
                None => return self.check(),
            }
        }
    }

    /// Calls `obstacle` until it returns `None`. After [`MAX_WAIT`], fails with the error that it has returned.
    fn wait_until(
        &self,
        mut obstacle: impl FnMut() -> Result<Option<EraseError>, EraseError>,
    ) -> Result<(), EraseError> {
        let started_at = Instant::now();
        loop {
            self.check()?;
            match obstacle()? {
                None => return Ok(()),
                Some(error) if started_at.elapsed() >= MAX_WAIT => return Err(error),
                Some(_) => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn check(&self) -> Result<(), EraseError> {
        if (self.should_stop)() {
            Err(EraseError::Stopped)
        } else if self.shared.has_failed() || self.shared.repair().is_some() {
            Err(EraseError::NeedsRepair)
        } else {
            Ok(())
        }
    }

    fn engine_error(&self, error: EngineError) -> EraseError {
        self.shared.record_engine_error(&error);
        match self.check() {
            Err(cause) => cause,
            Ok(()) if error.fault == Fault::NoSpace => EraseError::NoSpace,
            Ok(()) => EraseError::Engine(error),
        }
    }
}

/// Deletes the copy of an unreadable file that a crash has left, if it is among `paths`.
fn remove_abandoned_copy(paths: &[PathBuf]) -> io::Result<()> {
    paths.iter().find(|path| path.ends_with(COPY_NAME)).map_or(Ok(()), std::fs::remove_file)
}

pub(crate) fn erasable(shared: &Shared) -> Result<&dyn Erasable, EraseError> {
    let engine = shared.engine();
    engine.as_erasable().ok_or_else(|| EraseError::Unsupported(engine.name()))
}
