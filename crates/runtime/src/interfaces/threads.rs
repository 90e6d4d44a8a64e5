//! The threads that serve clients' TCP connections. Parsing and answering is a third of a request, so there is one for each lane.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::driver::deliver_mail;

pub struct Threads {
    /// A thread ends when its sender is dropped.
    all: Vec<(Handle, oneshot::Sender<()>)>,
    turn: AtomicUsize,
}

impl Threads {
    pub fn start(count: u8) -> std::io::Result<Self> {
        let start = |number| {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let (handle, (until, ended)) = (runtime.handle().clone(), oneshot::channel());
            runtime.spawn(deliver_mail());
            std::thread::Builder::new()
                .name(format!("clients-{number}"))
                .spawn(move || runtime.block_on(ended))?;
            Ok((handle, until))
        };
        Ok(Self { all: (0..count).map(start).collect::<std::io::Result<_>>()?, turn: AtomicUsize::new(0) })
    }

    /// The thread for a new connection.
    pub fn next(&self) -> &Handle {
        &self.all[self.turn.fetch_add(1, Ordering::Relaxed) % self.all.len()].0
    }

    /// Resolves when every thread has shown that it is not stuck.
    pub async fn come_round(&self) {
        for (thread, _) in &self.all {
            // It fails only while the process ends.
            let _ = thread.spawn(async {}).await;
        }
    }
}
