//! Runs work on a whole large collection outside the worker threads.
//!
//! Such work cannot [yield](crate::turns), and would delay every other key of its thread. It therefore runs on Tokio's
//! blocking threads. Small work runs in place, because a switch between threads would cost more than the work.
//!
//! Only a few jobs run at once, which bounds their temporary memory. The caller must have reserved the memory that a
//! waiting job holds.

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::task::{JoinError, spawn_blocking};

/// Returns `true` if a pass over `bytes` of a collection takes too long for a worker thread.
#[must_use]
pub const fn is_large(bytes: usize) -> bool {
    bytes > 256 << 10
}

/// Drops a value that has `bytes` of a collection. Does not wait in a queue, so the value needs no reservation.
pub fn discard(bytes: usize, value: impl Send + 'static) {
    if is_large(bytes) {
        spawn_blocking(move || drop(value));
    }
}

/// A queue of jobs that start in order of arrival.
#[derive(Debug)]
pub struct Offload {
    permits: Arc<Semaphore>,
}

impl Offload {
    /// Creates a queue that runs up to `threads` jobs at once, and at least one.
    #[must_use]
    pub fn new(threads: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(threads.max(1))) }
    }

    /// Runs `work`, which visits `bytes` of a collection, on another thread if that [is large](is_large).
    pub async fn run<T: Send + 'static>(&self, bytes: usize, work: impl FnOnce() -> T + Send + 'static) -> T {
        if is_large(bytes) { Box::pin(self.spawn(work)).await } else { work() }
    }

    /// Runs `work` on another thread, and passes on its panic. Dropping the future cancels a job that is still waiting.
    pub async fn spawn<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        // The semaphore is never closed. The permit covers the result until the caller can account for it.
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        match spawn_blocking(move || (work(), permit)).await.map_err(JoinError::try_into_panic) {
            Ok((result, _permit)) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down, and will drop this task.
            Err(Err(_)) => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn abandoned_job_delays_only_large_work() {
        let offload = Offload::new(1);
        let (finish, finished) = std::sync::mpsc::channel::<()>();
        assert!(offload.run(usize::MAX, move || finished.recv()).now_or_never().is_none());
        assert_eq!(offload.permits.available_permits(), 0);
        let thread = || std::thread::current().id();
        assert_eq!(offload.run(1, thread).now_or_never(), Some(thread()));
        drop(finish);
        assert_ne!(offload.run(usize::MAX, thread).await, thread());
    }
}
