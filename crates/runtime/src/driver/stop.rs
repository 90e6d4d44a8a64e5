//! Limits the time that a node takes to stop.
//!
//! A thread that waits for a hung disk cannot be interrupted, and several steps of a stop wait for such threads. One
//! deadline therefore covers all steps. After it, the threads are abandoned, so that the process can exit. To the store
//! this is a crash, even in the middle of a checkpoint: the next start replays the commit log.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The maximum duration of a stop. It exceeds the timeouts for draining the client ports and for the handover together.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The work that a stopping node is waiting for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StopStage {
    /// The handover, and the end of the worker threads.
    #[default]
    Workers,
    /// The checkpoint without which unreadable blocks must not be discarded.
    RepairCheckpoint,
    /// The disk reads in progress.
    Reads,
    /// The last sync and checkpoint.
    Checkpoint,
}

impl std::fmt::Display for StopStage {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Workers => "its worker threads",
            Self::RepairCheckpoint => "the checkpoint before a repair",
            Self::Reads => "a disk read",
            Self::Checkpoint => "the last sync and checkpoint",
        })
    }
}

/// The current stage of a stop, shared with the thread that waits for it.
#[derive(Debug, Default)]
pub(super) struct StopProgress(Mutex<StopStage>);

impl StopProgress {
    pub(super) fn enter(&self, stage: StopStage) {
        *self.0.lock() = stage;
    }

    /// Waits until `thread` has finished. Fails with the current stage at `deadline`.
    pub(super) fn wait<T>(&self, thread: &JoinHandle<T>, deadline: Instant) -> Result<(), StopStage> {
        while !thread.is_finished() {
            if Instant::now() >= deadline {
                return Err(*self.0.lock());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}
