//! No expired value is shown. The other checkers find values that disappear too early, since for them a value counts as
//! deleted only from its expiry on.

use super::causal_index::CausalIndex;
use super::violation::{Invariant, Violation, name, violation};

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) {
    for read in index.history.reads.iter().chain(&index.history.final_reads) {
        for &id in &read.values {
            // Without an answer, the time of the write is unknown, and so is the latest time of its expiry.
            let Some(write) = index.find_write(id) else { continue };
            let (Some(expires), Some(acked)) = (write.expires, write.acked()) else { continue };
            let latest = expires + (acked - write.sent) + index.history.skew;
            if latest < read.sent {
                let after = read.sent - expires;
                let description = format!("{} was shown {after} µs after it expired", name(id));
                violations.push(violation(Invariant::Expiry, read.key, read.sent, description));
            }
        }
    }
}
