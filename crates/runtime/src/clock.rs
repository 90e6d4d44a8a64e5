//! The cluster's time, for code that runs outside the replica.
//!
//! If a node's clock disagrees with most other nodes, its replica expires keys by their time. An interface
//! that read the system clock would contradict it, for example with a TTL of 0 for a key that still exists.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use gramme_config::time::unix_time;

/// The system clock, corrected if it is skewed against most other nodes. Clones share the correction.
#[derive(Clone, Debug, Default)]
pub struct ClusterClock {
    correction_ms: Arc<AtomicI64>,
}

impl ClusterClock {
    /// Returns the corrected time since the Unix epoch.
    pub fn unix_time(&self) -> Duration {
        let correction_ms = self.correction_ms.load(Ordering::Relaxed);
        let correction = Duration::from_millis(correction_ms.unsigned_abs());
        if correction_ms < 0 { unix_time().saturating_sub(correction) } else { unix_time() + correction }
    }

    pub(crate) fn set_correction_ms(&self, correction_ms: i64) {
        self.correction_ms.store(correction_ms, Ordering::Relaxed);
    }
}
