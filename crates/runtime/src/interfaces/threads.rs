//! The threads that serve clients' TCP connections.
//!
//! Parsing and responding account for a third of a request's cost, so there is one such thread per worker.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::driver::run_request_queue;

/// A pool of threads that serve HTTP and Redis connections, each with a single-threaded runtime.
pub struct ClientThreads {
    /// The runtime and stop signal of each thread. A thread exits when its sender is dropped.
    threads: Vec<(Handle, oneshot::Sender<()>)>,
    next_index: AtomicUsize,
}

impl ClientThreads {
    /// Starts `count` client threads.
    pub fn start(count: u8) -> std::io::Result<Self> {
        let start = |number| {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let (handle, (stop_tx, stop_rx)) = (runtime.handle().clone(), oneshot::channel());
            runtime.spawn(run_request_queue());
            std::thread::Builder::new()
                .name(format!("clients-{number}"))
                .spawn(move || runtime.block_on(stop_rx))?;
            Ok((handle, stop_tx))
        };
        Ok(Self {
            threads: (0..count).map(start).collect::<std::io::Result<_>>()?,
            next_index: AtomicUsize::new(0),
        })
    }

    /// Returns the runtime on which to serve a new connection, chosen round-robin.
    pub fn next(&self) -> &Handle {
        &self.threads[self.next_index.fetch_add(1, Ordering::Relaxed) % self.threads.len()].0
    }

    /// Waits until every client thread has run a task, which shows that none is stuck.
    pub async fn ping_all(&self) {
        for (thread, _) in &self.threads {
            // This fails only while the process is exiting.
            let _ = thread.spawn(async {}).await;
        }
    }
}
