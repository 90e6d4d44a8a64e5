//! Checks that no read returns an expired value.
//!
//! The remaining checkers detect values that disappear too early, because they treat a value as deleted only
//! from its expiry time.

use super::causal_index::CausalIndex;
use super::violation::{Invariant, Violation, name, violation};

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) {
    for read in index.history.reads.iter().chain(&index.history.final_reads) {
        for &id in &read.values {
            // Without an acknowledgement, the time of the write is unknown, and so is its latest possible
            // expiry.
            let Some(write) = index.find_write(id) else { continue };
            let (Some(expires), Some(acked)) = (write.expires, write.acked()) else { continue };
            let latest = expires + (acked - write.sent) + index.history.skew;
            if latest < read.sent {
                let after = read.sent - expires;
                let description = format!("{} was returned {after} µs after it expired", name(id));
                violations.push(violation(Invariant::Expiry, read.key, read.sent, description));
            }
        }
    }
}
