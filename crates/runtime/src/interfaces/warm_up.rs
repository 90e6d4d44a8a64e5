//! Delays the first HTTP and Redis connections until the node is ready.

use std::time::Duration;

use gramme_replica::PROVISIONAL_DELAY_US;

use crate::driver::Shared;

/// The maximum time for which the first requests wait for a newly started node to become ready.
///
/// Without its peers, the node would reject requests that succeed a moment later. A node that reaches no peer
/// can become ready just after [`PROVISIONAL_DELAY_US`].
const WARM_UP_TIMEOUT: Duration = Duration::from_micros(PROVISIONAL_DELAY_US + 500_000);
/// The interval at which `warm_up` checks whether the node is ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Waits up to `WARM_UP_TIMEOUT` for a newly started node to become ready.
///
/// New connections remain in the listen backlog during this time.
pub async fn warm_up(shared: &Shared) {
    let started_at = tokio::time::Instant::now();
    while !shared.is_ready() && started_at.elapsed() < WARM_UP_TIMEOUT {
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
}
