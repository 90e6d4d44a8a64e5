//! The threads that links live on.
//!
//! All work for a link, such as its encryption, is done on one thread. A program with several threads spreads its links over them: a
//! new one goes to the thread that has the fewest.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::connection::{ConnectionEvent, EventSink};

/// Where an endpoint's links live, and who hears of them.
///
/// Made of a single sender, all links live in the present tokio runtime, in which this must be called.
#[derive(Clone, Debug)]
pub struct RuntimePool {
    slots: Arc<[RuntimeSlot]>,
    /// The beginning of all links' ticks. They come together, so a thread wakes up once for all.
    started_at: Instant,
}

#[derive(Debug)]
struct RuntimeSlot {
    runtime: Handle,
    events: mpsc::Sender<ConnectionEvent>,
    /// Each link here holds a reference.
    connections: Arc<()>,
}

impl From<mpsc::Sender<ConnectionEvent>> for RuntimePool {
    fn from(events: mpsc::Sender<ConnectionEvent>) -> Self {
        [(Handle::current(), events)].into_iter().collect()
    }
}

/// One thread each, with a current-thread runtime.
impl FromIterator<(Handle, mpsc::Sender<ConnectionEvent>)> for RuntimePool {
    fn from_iter<I: IntoIterator<Item = (Handle, mpsc::Sender<ConnectionEvent>)>>(runtimes: I) -> Self {
        let slot = |(runtime, events)| RuntimeSlot { runtime, events, connections: Arc::default() };
        Self { slots: runtimes.into_iter().map(slot).collect(), started_at: Instant::now() }
    }
}

impl RuntimePool {
    /// A place on the thread with the fewest links.
    pub(crate) fn acquire(&self) -> (Handle, EventSink) {
        let least_loaded = self.slots.iter().min_by_key(|slot| Arc::strong_count(&slot.connections));
        let RuntimeSlot { runtime, events, connections } =
            least_loaded.unwrap_or_else(|| unreachable!("links live somewhere"));
        let slot_ref = Arc::new(Arc::clone(connections));
        (runtime.clone(), EventSink { events: events.clone(), started_at: self.started_at, _slot: slot_ref })
    }
}
