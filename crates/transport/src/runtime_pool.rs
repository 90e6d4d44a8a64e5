//! Distributes connections across threads.
//!
//! All work for a connection, such as encryption, runs on one thread. In a multithreaded application, each
//! new connection is assigned to the thread that has the fewest connections.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::connection::{ConnectionEvent, EventSink};

/// The Tokio runtimes that run an endpoint's connections, each with a channel for connection events.
///
/// A pool converted from a single sender runs all connections on the current runtime, so the conversion must
/// happen within a runtime.
#[derive(Clone, Debug)]
pub struct RuntimePool {
    slots: Arc<[RuntimeSlot]>,
    /// The common start time of all connections' liveness timers. The timers are aligned so that a thread
    /// wakes once for all of its connections.
    started_at: Instant,
}

#[derive(Debug)]
struct RuntimeSlot {
    runtime: Handle,
    events: mpsc::Sender<ConnectionEvent>,
    /// A reference count of the connections on this runtime.
    connections: Arc<()>,
}

impl From<mpsc::Sender<ConnectionEvent>> for RuntimePool {
    fn from(events: mpsc::Sender<ConnectionEvent>) -> Self {
        [(Handle::current(), events)].into_iter().collect()
    }
}

/// Creates a pool from current-thread runtimes, one per thread.
impl FromIterator<(Handle, mpsc::Sender<ConnectionEvent>)> for RuntimePool {
    fn from_iter<I: IntoIterator<Item = (Handle, mpsc::Sender<ConnectionEvent>)>>(runtimes: I) -> Self {
        let slot = |(runtime, events)| RuntimeSlot { runtime, events, connections: Arc::default() };
        Self { slots: runtimes.into_iter().map(slot).collect(), started_at: Instant::now() }
    }
}

impl RuntimePool {
    /// Assigns a new connection to the runtime that has the fewest connections.
    pub(crate) fn acquire(&self) -> (Handle, EventSink) {
        let least_loaded = self.slots.iter().min_by_key(|slot| Arc::strong_count(&slot.connections));
        let RuntimeSlot { runtime, events, connections } =
            least_loaded.unwrap_or_else(|| unreachable!("the pool has at least one runtime"));
        let slot_ref = Arc::new(Arc::clone(connections));
        (runtime.clone(), EventSink { events: events.clone(), started_at: self.started_at, _slot: slot_ref })
    }
}
