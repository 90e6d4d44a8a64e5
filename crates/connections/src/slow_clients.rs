//! Chooses the connections to close if requests wait for memory that slow clients hold.
//!
//! A *transfer* is the time during which a connection holds shared memory and the node waits for its client. That
//! time uses up the connection's *credit*, and each transferred byte adds to it. A transfer without credit is slow.
//!
//! Closing a connection fails its requests, so it is the last resort. The node closes only enough connections for
//! the requests that have already waited for a while. A client cannot cause the eviction of one that holds less
//! memory. A client may repeat a write whose reply it did not receive, so such a reply is slow only if it has
//! stalled completely, and is evicted last.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gramme_admission::FairPool;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::registry::Activity;
use crate::ClientId;

/// The minimum interval between two searches for slow transfers.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The time without any progress after which the reply to a write is slow, in microseconds.
const WRITE_REPLY_STALL_US: u64 = 10_000_000;

/// A request that holds or needs `bytes` of shared memory.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) client: ClientId,
    pub(super) bytes: u64,
    /// The transfer that holds the memory, or `None` if the request waits for it.
    pub(super) transfer: Option<Transfer>,
}

/// A connection that cannot release its memory until the client has sent or received more data.
#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) connection: Arc<Activity>,
    /// The part of the memory that is outside the pool, in bytes.
    pub(super) overflow_bytes: u64,
    /// Whether the data includes the reply to a write that may be stored.
    pub(super) has_written: bool,
}

impl Transfer {
    fn is_slow(&self) -> bool {
        if self.has_written {
            self.connection.idle_us() >= WRITE_REPLY_STALL_US
        } else {
            self.connection.credit_us() == 0
        }
    }
}

/// The transfers in progress, and the requests that have waited long enough to evict them.
#[derive(Debug, Default)]
pub(super) struct Claims(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last_id: u64,
    by_id: BTreeMap<u64, Claim>,
    checked_at: Option<Instant>,
}

/// A guard that removes its [`Claim`] when it is dropped.
#[derive(Debug)]
pub(super) struct ClaimGuard(Arc<Claims>, u64);

impl Drop for ClaimGuard {
    fn drop(&mut self) {
        self.0.lock().by_id.remove(&self.1);
    }
}

impl Claims {
    pub(super) fn insert(self: &Arc<Self>, claim: Claim) -> ClaimGuard {
        let mut state = self.lock();
        state.last_id += 1;
        let id = state.last_id;
        state.by_id.insert(id, claim);
        ClaimGuard(Arc::clone(self), id)
    }

    /// Returns the connections to close for the waiting requests. Returns none if it was called very recently.
    pub(super) fn select_evictions(&self, pool: &FairPool<ClientId>) -> Vec<Arc<Activity>> {
        let mut state = self.lock();
        if state.checked_at.is_some_and(|at| at.elapsed() < CHECK_INTERVAL) {
            return Vec::new();
        }
        state.checked_at = Some(Instant::now());
        let mut held: BTreeMap<&ClientId, u64> = BTreeMap::new();
        let mut slow = Vec::new();
        for claim in state.by_id.values() {
            let own = held.entry(&claim.client).or_insert_with(|| pool.used_by(&claim.client));
            if let Some(transfer) = &claim.transfer {
                *own += transfer.overflow_bytes;
                if transfer.is_slow() {
                    slow.push((
                        (transfer.has_written, Reverse(transfer.connection.idle_us())),
                        claim,
                        transfer,
                    ));
                }
            }
        }
        slow.sort_by_key(|(order, ..)| *order);
        // The bytes that each client still needs, starting with the client that holds the least.
        let mut needed: BTreeMap<(u64, &ClientId), u64> = BTreeMap::new();
        for claim in state.by_id.values().filter(|claim| claim.transfer.is_none()) {
            *needed.entry((held[&claim.client], &claim.client)).or_default() += claim.bytes;
        }
        let mut evictions = Vec::new();
        for (_, claim, transfer) in slow {
            let own = (held[&claim.client], &claim.client);
            let waiter = needed.keys().next().copied().filter(|lightest| lightest.0 < own.0).unwrap_or(own);
            let Some(bytes) = needed.remove(&waiter) else { continue };
            if bytes > claim.bytes {
                needed.insert(waiter, bytes - claim.bytes);
            }
            evictions.push(Arc::clone(&transfer.connection));
        }
        evictions
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}
