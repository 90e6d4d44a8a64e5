//! Issues the timestamps of a shard's writes.
//!
//! A write must get a later timestamp than the known writes of its key, even if those come from a clock that is
//! ahead. An ordinary hybrid logical clock advances to every timestamp that it observes, and then only counts
//! until the wall clock catches up. One fast clock would thus make all nodes lose the order of writes to all keys.
//!
//! This clock stores a future timestamp for its key only. Once the wall clock has passed it, it becomes part of a
//! lower bound that all keys share. The table of keys is therefore empty while clocks agree. If the table is full,
//! its earliest timestamp raises the shared bound early, which preserves the order of each key's known writes.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};

use gramme_object::{Key, Timestamp};

/// The maximum number of keys for which a shard stores a future timestamp.
const MAX_KEYS: usize = 1 << 15;

/// A hybrid logical clock that runs ahead of the wall clock only for the keys that require it.
#[derive(Debug, Default)]
pub struct HybridClock {
    /// The lower bound for all keys. It preserves the order of writes if the wall clock is set back.
    shared: Timestamp,
    /// The future timestamps, by the fingerprint of their key.
    by_key: BTreeMap<u64, Timestamp>,
    /// The entries of `by_key`, earliest first.
    by_time: BTreeSet<(Timestamp, u64)>,
}

impl HybridClock {
    /// Returns an upper bound on the timestamps that were issued or observed for `key`.
    pub fn latest(&self, key: &Key) -> Timestamp {
        if self.by_key.is_empty() {
            return self.shared;
        }
        self.by_key.get(&fingerprint(key)).map_or(self.shared, |own| self.shared.max(*own))
    }

    /// Makes further timestamps of `key` later than `timestamp`, unless that is too far ahead of `wall`.
    pub fn observe(&mut self, key: &Key, timestamp: Timestamp, wall: Timestamp) {
        self.prune(wall);
        if timestamp <= wall {
            self.shared = self.shared.max(timestamp);
        } else if timestamp > self.latest(key) && !timestamp.is_ahead(wall.millis()) {
            self.insert(key, timestamp);
        }
    }

    /// Returns a new timestamp for `key` that is at least `wall`. It is also later than those issued or observed
    /// for the key, unless they are too far ahead of `wall`.
    pub fn issue(&mut self, key: &Key, wall: Timestamp) -> Timestamp {
        self.prune(wall);
        let timestamp = self.latest(key).next().max(wall);
        self.shared = self.shared.next().max(wall);
        if timestamp > self.shared {
            self.insert(key, timestamp);
        }
        timestamp
    }

    fn insert(&mut self, key: &Key, timestamp: Timestamp) {
        let fingerprint = fingerprint(key);
        if let Some(previous) = self.by_key.insert(fingerprint, timestamp) {
            self.by_time.remove(&(previous, fingerprint));
        }
        self.by_time.insert((timestamp, fingerprint));
    }

    /// Removes the timestamps that have passed or are too far ahead of `wall`, and makes space for one more.
    fn prune(&mut self, wall: Timestamp) {
        // After the wall clock was set far back, replicas would reject the successors of these timestamps.
        if self.shared.is_ahead(wall.millis()) {
            self.shared = Timestamp::default();
        }
        while let Some(&(latest, fingerprint)) = self.by_time.last()
            && latest.is_ahead(wall.millis())
        {
            self.by_time.pop_last();
            self.by_key.remove(&fingerprint);
        }
        while let Some(&(earliest, fingerprint)) = self.by_time.first()
            && (earliest <= wall || self.by_key.len() >= MAX_KEYS)
        {
            self.by_time.pop_first();
            self.by_key.remove(&fingerprint);
            self.shared = self.shared.max(earliest);
        }
    }
}

/// Returns a hash of the whole key. The key itself would keep its request's buffer alive, and the keys of a group
/// share their ring hash.
fn fingerprint(key: &Key) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key.as_bytes());
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    const WALL: Timestamp = Timestamp::from_millis(100_000);
    const AHEAD: Timestamp = Timestamp::from_millis(103_000);

    fn key(number: usize) -> Key {
        Key::new("lww", "b", number.to_string()).expect("valid parts")
    }

    #[test]
    fn future_timestamp_affects_only_its_key() {
        let mut clock = HybridClock::default();
        clock.observe(&key(0), AHEAD, WALL);
        assert_eq!(clock.issue(&key(0), WALL), AHEAD.next());
        assert_eq!(clock.issue(&key(0), WALL), AHEAD.next().next());
        let later = Timestamp::from_millis(100_001);
        assert_eq!(clock.issue(&key(1), later), later);
    }

    #[test]
    fn table_is_bounded_and_evicted_keys_keep_their_order() {
        let mut clock = HybridClock::default();
        for number in 0..MAX_KEYS + 10 {
            clock.observe(&key(number), Timestamp(AHEAD.0 + number as u64), WALL);
        }
        assert_eq!(clock.by_key.len(), MAX_KEYS);
        assert!(clock.issue(&key(0), WALL) > AHEAD);
        clock.issue(&key(0), Timestamp::from_millis(104_000));
        assert!(clock.by_key.is_empty() && clock.by_time.is_empty());
    }

    #[test]
    fn timestamps_follow_wall_clock_that_is_set_far_back() {
        let mut clock = HybridClock::default();
        clock.observe(&key(0), AHEAD, WALL);
        clock.issue(&key(0), WALL);
        let earlier = Timestamp::from_millis(40_000);
        assert_eq!(clock.issue(&key(0), earlier), earlier);
    }
}
