//! Measures how long the concurrent bases of collections take to arrive.
//!
//! If two coordinators fold the same concurrent bases, the results are concurrent again. Only the preferred one therefore folds
//! them, unless it has stopped writing the key. Behind a narrow link, its writes arrive so late that it always seems to have
//! stopped. Both would then fold without end, and their bases would keep the link saturated.
//!
//! A coordinator therefore waits for a multiple of the time that the latest concurrent base has needed. The fold of the other
//! one then arrives first.

use gramme_object::Object;
use gramme_step::{Instant, StepContext};

use super::ShardStore;

/// The multiple of a base's delay for which its writer counts as active.
const DELAY_FACTOR: u64 = 4;
/// The longest such time, in microseconds. Ranks need a full merge while a key has several bases.
const MAX_WAIT_US: u64 = 600_000_000;

/// The arrival of a shard's latest concurrent base.
#[derive(Debug, Default)]
pub(super) struct FoldDelay {
    arrived_at: Instant,
    /// The age of the base at that time, in microseconds.
    age_us: u64,
}

impl ShardStore {
    /// Records a merge that has turned the state `old` into `new`. A base can also arrive in the read of a put.
    pub fn record_arrived_bases(&mut self, cx: &StepContext, old: &Object, new: &Object) {
        if new.collection_bytes() < cx.limits.patch_base_bytes || !has_concurrent_bases(new) {
            return;
        }
        let added =
            new.siblings().iter().filter(|(dot, sibling)| sibling.is_base() && old.sibling(*dot).is_none());
        if let Some(written_ms) = added.map(|(_, sibling)| sibling.timestamp.millis()).max() {
            let age_us = cx.now.wall_clock_us.saturating_sub(written_ms.saturating_mul(1_000));
            self.fold_delay = FoldDelay { arrived_at: cx.now.monotonic, age_us };
        }
    }

    /// Returns `true` if a fold of `object` may be in transit from a node that has been reachable since `up_since`.
    #[must_use]
    pub fn awaits_fold(&self, object: &Object, up_since: Instant, now: Instant) -> bool {
        let FoldDelay { arrived_at, age_us } = self.fold_delay;
        // The time in which the node was unreachable says nothing about its link.
        let delay_us = age_us.min(arrived_at.since(up_since));
        now.since(arrived_at) < MAX_WAIT_US.min(DELAY_FACTOR * delay_us) && has_concurrent_bases(object)
    }
}

fn has_concurrent_bases(object: &Object) -> bool {
    object.versions().values().filter(|sibling| sibling.is_base()).nth(1).is_some()
}
