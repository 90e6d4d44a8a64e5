//! An in-memory history of the last hour's request rates and latencies, for the web console.
//!
//! It lets an operator investigate a problem that has already passed. For a longer history, scrape `/metrics`
//! with a monitoring system.
//!
//! The latest interval is also part of the node's health report, so that any node can sum up the whole cluster.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use gramme_api::Stats;
use gramme_wire::peer::Traffic;
use parking_lot::Mutex;

use crate::metrics::{Operation, Outcome};

/// The interval between samples of the node's request rates and disk latency. `MAX_SAMPLES` samples cover one
/// hour.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const MAX_SAMPLES: usize = 360;
/// The number of latency buckets for each doubling. A percentile is at most 19 % too high. It is part of the
/// format of [`Traffic`].
const BUCKETS_PER_DOUBLING: f64 = 4.0;
/// The number of latency buckets, which cover 1 µs to about a minute.
const BUCKETS: usize = 104;

/// The request rates and latencies of one sampling interval.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sample {
    /// The number of client reads per second.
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

impl Sample {
    /// Combines the requests of `nodes`. The disk latency is 0, and so are the others if there was no request.
    pub fn of(nodes: &[&Traffic]) -> Self {
        let rate = |count: fn(&Traffic) -> u64| {
            let rates = nodes.iter().map(|node| count(node) as f64 * 1_000.0 / node.elapsed_ms.max(1) as f64);
            rates.fold(0.0, |sum, rate| sum + rate)
        };
        let mut total = 0;
        let cumulative: [u64; BUCKETS] = std::array::from_fn(|bucket| {
            let counts = nodes.iter().filter_map(|node| node.latencies.get(bucket));
            total += counts.map(|count| u64::from(*count)).sum::<u64>();
            total
        });
        let percentile = |percent: u64| {
            let bucket = cumulative.partition_point(|count| count * 100 < total * percent);
            if total == 0 { 0.0 } else { (bucket as f64 / BUCKETS_PER_DOUBLING).exp2() / 1_000.0 }
        };
        Self {
            reads: rate(|node| node.reads),
            writes: rate(|node| node.writes),
            failures: rate(|node| node.failures),
            disk_ms: 0.0,
            median_ms: percentile(50),
            p99_ms: percentile(99),
        }
    }
}

#[derive(Debug, Default)]
struct SampleBuffer {
    /// The time of the last sample.
    last: Option<Instant>,
    samples: VecDeque<Sample>,
    /// The requests behind the newest sample.
    traffic: Option<Traffic>,
}

/// A thread-safe buffer of the metric samples from the last hour.
#[derive(Debug)]
pub struct History {
    buffer: Mutex<SampleBuffer>,
    /// The number of reads since the last sample, by the logarithm of their latency.
    reads: [AtomicU32; BUCKETS],
    writes: [AtomicU32; BUCKETS],
    /// The number of those reads and writes that the cluster could not serve.
    failures: AtomicU32,
}

impl Default for History {
    fn default() -> Self {
        let histogram = || [const { AtomicU32::new(0) }; BUCKETS];
        Self {
            buffer: Mutex::default(),
            reads: histogram(),
            writes: histogram(),
            failures: AtomicU32::new(0),
        }
    }
}

impl History {
    /// Records a request that this node has received from a client, for the next sample.
    pub(crate) fn observe(&self, operation: Operation, outcome: Outcome, latency: Duration) {
        let histogram = match operation {
            Operation::get | Operation::range | Operation::list | Operation::index_query => &self.reads,
            Operation::put | Operation::delete => &self.writes,
            Operation::other => return,
        };
        match outcome {
            Outcome::ok | Outcome::rejected => {}
            // Only the last attempt counts.
            Outcome::retried => return,
            Outcome::error => {
                self.failures.fetch_add(1, Ordering::Relaxed);
            }
        }
        let bucket = ((latency.as_secs_f64() * 1e6).log2() * BUCKETS_PER_DOUBLING).ceil() as usize;
        histogram[bucket.min(BUCKETS - 1)].fetch_add(1, Ordering::Relaxed);
    }

    /// Adds a sample of the node's metrics to the history if `SAMPLE_INTERVAL` has elapsed since the previous
    /// one.
    pub fn record(&self, now: Instant, stats: &Stats) {
        let mut buffer = self.buffer.lock();
        let Some(at) = buffer.last else {
            buffer.last = Some(now);
            return;
        };
        let elapsed = now.duration_since(at);
        if elapsed < SAMPLE_INTERVAL {
            return;
        }
        let [reads, writes] = [&self.reads, &self.writes]
            .map(|histogram| histogram.each_ref().map(|count| count.swap(0, Ordering::Relaxed)));
        let traffic = Traffic {
            elapsed_ms: elapsed.as_millis() as u64,
            reads: reads.into_iter().map(u64::from).sum(),
            writes: writes.into_iter().map(u64::from).sum(),
            failures: self.failures.swap(0, Ordering::Relaxed).into(),
            latencies: reads.into_iter().zip(writes).map(|(reads, writes)| reads + writes).collect(),
        };
        let sample =
            Sample { disk_ms: stats.disk_latency_p99_us as f64 / 1_000.0, ..Sample::of(&[&traffic]) };
        buffer.traffic = Some(traffic);
        buffer.last = Some(now);
        buffer.samples.push_back(sample);
        if buffer.samples.len() > MAX_SAMPLES {
            buffer.samples.pop_front();
        }
    }

    /// Returns the requests of the latest interval, or `None` until the first one has ended.
    pub(crate) fn traffic(&self) -> Option<Traffic> {
        self.buffer.lock().traffic.clone()
    }

    /// Returns all samples in the node's metrics history, oldest first.
    pub fn samples(&self) -> Vec<Sample> {
        self.buffer.lock().samples.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a history with one interval, in which `count` reads took `millis` each.
    fn one_interval(started_at: Instant, count: u64, millis: u64) -> History {
        let history = History::default();
        history.record(started_at, &Stats::default());
        for _ in 0..count {
            history.observe(Operation::get, Outcome::ok, Duration::from_millis(millis));
        }
        history.record(started_at + SAMPLE_INTERVAL, &Stats::default());
        history
    }

    #[test]
    fn percentiles_cover_one_interval() {
        let started_at = Instant::now();
        let history = one_interval(started_at, 10, 200);
        history.record(started_at + SAMPLE_INTERVAL * 2, &Stats::default());
        let samples = history.samples();
        assert!((200.0..238.0).contains(&samples[0].p99_ms), "{samples:?}");
        assert_eq!(samples[1], Sample::default());
    }

    #[test]
    fn cluster_percentiles_weigh_each_request_equally() {
        let traffic =
            |count, millis| one_interval(Instant::now(), count, millis).traffic().expect("an interval");
        let Sample { reads, median_ms, p99_ms, .. } = Sample::of(&[&traffic(980, 1), &traffic(20, 200)]);
        assert_eq!(reads, 100.0);
        assert!((1.0..1.19).contains(&median_ms) && (200.0..238.0).contains(&p99_ms), "{median_ms} {p99_ms}");
        assert!(Sample::of(&[&traffic(995, 1), &traffic(5, 200)]).p99_ms < 1.19);
    }

    #[test]
    fn history_retains_one_hour_of_samples() {
        let history = History::default();
        let started_at = Instant::now();
        let stats = Stats::default();
        for at in 0..=MAX_SAMPLES as u32 + 5 {
            for outcome in [Outcome::retried, Outcome::error] {
                for _ in 0..50 {
                    history.observe(Operation::put, outcome, Duration::ZERO);
                }
            }
            history.record(started_at + SAMPLE_INTERVAL * at, &stats);
            history.record(started_at + SAMPLE_INTERVAL * at + SAMPLE_INTERVAL / 2, &stats);
        }
        let samples = history.samples();
        assert_eq!(samples.len(), MAX_SAMPLES);
        assert!(samples.iter().all(|sample| (sample.writes, sample.failures) == (5.0, 5.0)));
    }
}
