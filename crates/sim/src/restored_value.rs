//! A scenario in which a replica that was restored from a snapshot returns a value whose tombstone has been
//! garbage-collected.
//!
//! Random runs rarely reach this state, because the key must be deleted, collected and then read without being
//! written again.

use crate::scenario::Scenario;

const SECOND: u64 = 1_000_000;

/// Reads a deleted key through the restored replica and checks that the key stays deleted. Returns a
/// description of the failure, if any.
#[must_use]
pub fn check_restored_value() -> Option<String> {
    let mut cluster = Scenario::new(3);
    let put = cluster.put(0, "key", b"", 1);
    let Some(context) = cluster.wait_for_put(put) else { return Some("the put failed".to_owned()) };
    cluster.wait(3 * SECOND);
    cluster.take_snapshot(2);
    cluster.delete(0, "key", &context);
    cluster.wait(60 * SECOND);
    if cluster.stats(0).is_none_or(|stats| stats.keys > 0) {
        return Some("the tombstone was not collected".to_owned());
    }
    // Anti-entropy would remove the restored value before the read.
    for other in 0..2 {
        cluster.hold("Roots", other, 2);
        cluster.hold("Roots", 2, other);
    }
    cluster.roll_back(2);
    cluster.start(2);
    cluster.wait(SECOND);
    let get = cluster.get(2, "key", 2);
    let values = cluster.wait_for_get(get).map(|(values, _)| values);
    (values != Some(Vec::new())).then(|| format!("the read returned {values:?}"))
}
