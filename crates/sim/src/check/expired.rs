//! No expired value is shown. The other checkers find values that disappear too early, since for them a value counts as
//! deleted only from its expiry on.

use super::causal_index::Story;
use super::violation::{Promise, Violation, name, violation};

pub(super) fn check(story: &Story<'_>, found: &mut Vec<Violation>) {
    for read in story.history.reads.iter().chain(&story.history.last) {
        for &id in &read.values {
            // Without an answer, the time of the write is unknown, and so is the latest time of its expiry.
            let Some(write) = story.known(id) else { continue };
            let (Some(expires), Some(acked)) = (write.expires, write.acked()) else { continue };
            let latest = expires + (acked - write.sent) + story.history.skew;
            if latest < read.sent {
                let after = read.sent - expires;
                let what = format!("{} was shown {after} µs after it expired", name(id));
                found.push(violation(Promise::Expiry, read.key, read.sent, what));
            }
        }
    }
}
