//! Distributes clients' TCP connections among the worker threads.
//!
//! Waking another thread costs more than parsing a request, so the workers serve the connections themselves.
//! [`turns`] keeps clients from delaying a worker's other tasks.

use std::sync::atomic::{AtomicUsize, Ordering};

use gramme_connections::turns;
use tokio::runtime::Handle;

/// The runtimes of a node's worker threads, which also serve HTTP and Redis connections.
pub struct WorkerRuntimes {
    runtimes: Vec<Handle>,
    next_index: AtomicUsize,
}

impl WorkerRuntimes {
    pub(crate) const fn new(runtimes: Vec<Handle>) -> Self {
        Self { runtimes, next_index: AtomicUsize::new(0) }
    }

    /// Spawns a task that serves clients on the next worker thread, in round-robin order.
    pub fn spawn_client(&self, task: impl Future<Output: Send + 'static> + Send + 'static) {
        let index = self.next_index.fetch_add(1, Ordering::Relaxed) % self.runtimes.len();
        self.runtimes[index].spawn(turns::client_task(task));
    }

    /// Waits until every worker thread has run a task, which shows that none is stuck.
    pub async fn ping_all(&self) {
        for runtime in &self.runtimes {
            // This fails only while the process is exiting.
            let _ = runtime.spawn(async {}).await;
        }
    }
}
