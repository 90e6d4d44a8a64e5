//! The threads that serve clients' TCP connections. Parsing and answering is a third of a request, so there is one for each lane.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::driver::run_request_queue;

pub struct ClientThreads {
    /// A thread ends when its sender is dropped.
    threads: Vec<(Handle, oneshot::Sender<()>)>,
    next_index: AtomicUsize,
}

impl ClientThreads {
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

    /// The thread for a new connection.
    pub fn next(&self) -> &Handle {
        &self.threads[self.next_index.fetch_add(1, Ordering::Relaxed) % self.threads.len()].0
    }

    /// Resolves when every thread has shown that it is not stuck.
    pub async fn ping_all(&self) {
        for (thread, _) in &self.threads {
            // It fails only while the process ends.
            let _ = thread.spawn(async {}).await;
        }
    }
}
