//! Limits what a single address may hold open.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

/// Counts connections by address.
#[derive(Debug, Default)]
pub(crate) struct PerIpLimiter {
    counts: Mutex<BTreeMap<IpAddr, usize>>,
}

impl PerIpLimiter {
    /// Counts a connection from `address`, unless there are already `most`. Dropping the returned guard uncounts it.
    pub(crate) fn try_acquire(self: &Arc<Self>, address: IpAddr, max: usize) -> Option<IpPermit> {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.entry(address).or_default();
        if *count >= max {
            return None;
        }
        *count += 1;
        Some(IpPermit { limiter: Arc::clone(self), address })
    }
}

/// A counted connection.
pub(crate) struct IpPermit {
    limiter: Arc<PerIpLimiter>,
    address: IpAddr,
}

impl Drop for IpPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.counts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = counts.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}
