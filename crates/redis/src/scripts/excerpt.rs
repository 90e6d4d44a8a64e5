//! Finds the part of a large collection that a read-only script needs.
//!
//! A script's reads are known only once it runs, and fetching the whole collection takes O(n) time. The script therefore
//! runs on an excerpt. A read that the excerpt does not cover sees an absent key, so that one run can find several such
//! reads. The result of that run is discarded, and the script runs again on a new excerpt for all its reads. The result
//! that counts thus comes from a single get.
//!
//! The reads of a pipeline of scripts may not fit in one excerpt. The results before the first miss are therefore kept,
//! and the next excerpt is for as many of the other scripts as fit. A transaction is one script.

use std::time::Duration;

use gramme_object::Projection;

use crate::plan::{Query, projection};

/// The number of reads beyond which scripts run on the whole value.
const MAX_READS: usize = 256;

/// The inputs that stay the same when a script runs again. With new ones, each run could read other members.
#[derive(Clone, Copy)]
pub(super) struct PinnedInputs {
    /// The seed for the next Lua script or command of a transaction.
    pub(super) seed: i32,
    /// The Unix time that `TIME` returns.
    pub(super) time: Duration,
}

/// The relation between the reads of a run and the value on which it runs.
pub(super) enum Coverage {
    /// The value is whole.
    Whole,
    /// The value is the excerpt for `fetched`, which has covered all `reads`.
    Covered { fetched: Projection, reads: Vec<Query> },
    /// The excerpt has not covered one of the `reads`.
    Missed { fetched: Projection, reads: Vec<Query> },
    /// The value is an excerpt, and no excerpt can cover the reads.
    NeedsWhole,
}

impl Coverage {
    /// Returns `true` if the result of the run must be discarded.
    pub(super) const fn has_missed(&self) -> bool {
        matches!(self, Self::Missed { .. } | Self::NeedsWhole)
    }

    /// Returns `true` if the value gives the right answer to `query`.
    pub(super) fn covers(&self, query: &Query) -> bool {
        match self {
            Self::Whole => true,
            Self::Covered { fetched, .. } | Self::Missed { fetched, .. } => {
                projection([query]).is_some_and(|Projection { names, needs_length, selectors }| {
                    (fetched.needs_length || !needs_length)
                        && names.iter().all(|name| fetched.names.contains(name))
                        && selectors.iter().all(|selector| fetched.selectors.contains(selector))
                })
            }
            Self::NeedsWhole => false,
        }
    }

    /// Records a read, given the result of [`Self::covers`].
    pub(super) fn record(&mut self, query: Query, is_covered: bool) {
        let has_missed = self.has_missed() || !is_covered;
        *self = match std::mem::replace(self, Self::Whole) {
            Self::Whole => Self::Whole,
            Self::Covered { fetched, mut reads } | Self::Missed { fetched, mut reads }
                if reads.len() < MAX_READS && projection([&query]).is_some() =>
            {
                reads.push(query);
                if has_missed { Self::Missed { fetched, reads } } else { Self::Covered { fetched, reads } }
            }
            Self::Covered { .. } | Self::Missed { .. } | Self::NeedsWhole => Self::NeedsWhole,
        };
    }

    /// Discards the reads of scripts that do not run again.
    pub(super) fn clear_reads(&mut self) {
        debug_assert!(!self.has_missed(), "a script that has missed runs again");
        if let Self::Covered { reads, .. } = self {
            reads.clear();
        }
    }

    /// Returns the projection for the next run, or `None` if it needs the whole value.
    pub(super) fn next_projection(&self) -> Option<Projection> {
        match self {
            Self::Covered { reads, .. } | Self::Missed { reads, .. } => projection(reads),
            Self::Whole | Self::NeedsWhole => None,
        }
    }
}
