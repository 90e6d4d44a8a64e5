//! Paces the threads that read all of the store's files after a disk error or for an erasure, and counts their reads toward the
//! node's budget.
//!
//! A repair waits for these reads, so they follow the operator's limit, but not the lower rate to which a busy node adapts. They
//! leave the disk time for clients by pausing in proportion to its latency instead.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use gramme_admission::ThrottleConfig;
use gramme_step::Cost;

/// The ratio of a pause to the duration of the read before it.
const PAUSE_FACTOR: u32 = 3;
/// The longest pause because of a slow read. A read can take arbitrarily long if the disk or the process stalls.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// What the readers share with the main worker.
pub(super) struct CheckPace {
    /// The highest rate of background work, in bytes per second.
    max_rate: AtomicU64,
    /// The bytes that were read since the last [`Self::exchange`].
    read_bytes: AtomicU64,
}

impl CheckPace {
    pub(super) const fn new() -> Self {
        Self { max_rate: AtomicU64::new(ThrottleConfig::DEFAULT.max_rate), read_bytes: AtomicU64::new(0) }
    }

    /// Sets the highest rate of background work, and returns the number of bytes that were read since the previous call.
    pub(super) fn exchange(&self, max_rate: u64) -> u64 {
        self.max_rate.store(max_rate, Ordering::Relaxed);
        self.read_bytes.swap(0, Ordering::Relaxed)
    }

    /// Returns a callback that pauses after each read, and fails once `should_stop` returns `true`.
    pub(super) fn reader(&self, should_stop: impl Fn() -> bool) -> impl FnMut(usize) -> io::Result<()> {
        let mut resumed_at = Instant::now();
        move |bytes| {
            self.read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
            thread::sleep(self.pause_after(bytes, resumed_at.elapsed()));
            resumed_at = Instant::now();
            if should_stop() { Err(io::Error::other("the reader was stopped")) } else { Ok(()) }
        }
    }

    fn pause_after(&self, bytes: usize, duration: Duration) -> Duration {
        let shortest_us = Cost::of_files(bytes as u64).duration_us(self.max_rate.load(Ordering::Relaxed));
        (duration * PAUSE_FACTOR).min(MAX_PAUSE).max(Duration::from_micros(shortest_us))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_leaves_most_of_any_disk_to_clients() {
        // The duration of a read of 1 MB, and the pause after it.
        for (read_ms, pause_ms) in [(0, 9), (3, 9), (8, 24), (200, 600), (3_600_000, 1_000)] {
            assert_eq!(
                CheckPace::new().pause_after(1_000_000, Duration::from_millis(read_ms)).as_millis(),
                pause_ms
            );
        }
    }

    #[test]
    fn reader_follows_operators_limit() {
        let pace = CheckPace::new();
        pace.reader(|| false)(100).expect("the reader continues");
        assert_eq!(pace.exchange(1 << 20), 100);
        assert_eq!(pace.pause_after(3 << 20, Duration::ZERO), Duration::from_secs(2));
    }
}
