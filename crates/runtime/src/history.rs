//! An in-memory history of the last hour's request rates and latencies, for the web console.
//!
//! It lets an operator investigate a problem that has already passed. For a longer history, scrape `/metrics`
//! with a monitoring system.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use gramme_api::Stats;

/// The interval between samples of the node's request rates and disk latency. `MAX_SAMPLES` samples cover one
/// hour.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const MAX_SAMPLES: usize = 360;
/// The number of latency buckets for each doubling. A percentile is at most 19 % too high.
const BUCKETS_PER_DOUBLING: f64 = 4.0;
/// The number of latency buckets, which cover 1 µs to about a minute.
const BUCKETS: usize = 104;

/// The request rates and latencies of one sampling interval.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sample {
    /// The number of client reads per second that this node coordinated.
    pub reads: f64,
    pub writes: f64,
    pub failures: f64,
    /// The 99th percentile latency of this node's disk reads and writes, in milliseconds.
    pub disk_ms: f64,
    /// The median latency of client requests, in milliseconds.
    pub median_ms: f64,
    /// The 99th percentile latency of client requests, in milliseconds.
    pub p99_ms: f64,
}

#[derive(Debug, Default)]
struct SampleBuffer {
    /// The time and raw counter values of the last sample in the metrics history.
    last: Option<(Instant, [u64; 3])>,
    samples: VecDeque<Sample>,
}

/// A thread-safe buffer of the metric samples from the last hour.
#[derive(Debug)]
pub struct History {
    buffer: Mutex<SampleBuffer>,
    /// The number of requests since the last sample, by the logarithm of their latency.
    latencies: [AtomicU32; BUCKETS],
}

impl Default for History {
    fn default() -> Self {
        Self { buffer: Mutex::default(), latencies: [const { AtomicU32::new(0) }; BUCKETS] }
    }
}

impl History {
    /// Records the latency of a client request for the next sample.
    pub fn observe(&self, latency: Duration) {
        let bucket = ((latency.as_secs_f64() * 1e6).log2() * BUCKETS_PER_DOUBLING).ceil() as usize;
        self.latencies[bucket.min(BUCKETS - 1)].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the given percentiles of the latencies since the last call, in milliseconds. They are 0 if there
    /// was no request.
    fn take_percentiles(&self, percentiles: [u64; 2]) -> [f64; 2] {
        let mut total = 0;
        let cumulative = self.latencies.each_ref().map(|count| {
            total += u64::from(count.swap(0, Ordering::Relaxed));
            total
        });
        percentiles.map(|percentile| {
            let bucket = cumulative.partition_point(|count| count * 100 < total * percentile);
            if total == 0 { 0.0 } else { (bucket as f64 / BUCKETS_PER_DOUBLING).exp2() / 1_000.0 }
        })
    }

    /// Adds a sample of the node's metrics to the history if `SAMPLE_INTERVAL` has elapsed since the previous
    /// one.
    pub fn record(&self, now: Instant, stats: &Stats) {
        let mut buffer = self.buffer.lock().unwrap_or_else(PoisonError::into_inner);
        let counts = [stats.gets_coordinated, stats.puts_coordinated, stats.gets_failed + stats.puts_failed];
        let Some((at, before)) = buffer.last else {
            buffer.last = Some((now, counts));
            return;
        };
        let elapsed = now.duration_since(at);
        if elapsed < SAMPLE_INTERVAL {
            return;
        }
        let rate = |index: usize| counts[index].saturating_sub(before[index]) as f64 / elapsed.as_secs_f64();
        let disk_ms = stats.disk_latency_p99_us as f64 / 1_000.0;
        let [median_ms, p99_ms] = self.take_percentiles([50, 99]);
        let sample =
            Sample { reads: rate(0), writes: rate(1), failures: rate(2), disk_ms, median_ms, p99_ms };
        buffer.last = Some((now, counts));
        buffer.samples.push_back(sample);
        if buffer.samples.len() > MAX_SAMPLES {
            buffer.samples.pop_front();
        }
    }

    /// Returns all samples in the node's metrics history, oldest first.
    pub fn samples(&self) -> Vec<Sample> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner).samples.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_cover_one_interval() {
        let history = History::default();
        (0..98).for_each(|_| history.observe(Duration::from_millis(1)));
        (0..2).for_each(|_| history.observe(Duration::from_millis(200)));
        let [median, p99] = history.take_percentiles([50, 99]);
        assert!((1.0..1.19).contains(&median) && (200.0..238.0).contains(&p99), "{median} {p99}");
        assert!(history.take_percentiles([50, 99]).iter().all(|millis| *millis == 0.0));
    }

    #[test]
    fn history_retains_one_hour_of_samples() {
        let (history, started_at) = (History::default(), Instant::now());
        let mut stats = Stats::default();
        for at in 0..=MAX_SAMPLES as u32 + 5 {
            stats.gets_coordinated += 50;
            history.record(started_at + SAMPLE_INTERVAL * at, &stats);
            history.record(started_at + SAMPLE_INTERVAL * at + SAMPLE_INTERVAL / 2, &stats);
        }
        let samples = history.samples();
        assert_eq!(samples.len(), MAX_SAMPLES);
        assert!(samples.iter().all(|sample| *sample == Sample { reads: 5.0, ..Sample::default() }));
    }
}
