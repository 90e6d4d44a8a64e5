//! Measures the CPU time that a short slice causes.
//!
//! Heartbeats, anti-entropy and compactions also use CPU time without requests. In a slice of a few milliseconds, that can
//! exceed the cost of the requests, so it is measured before each case and subtracted.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::bench::common::{median, thread_cpu_times};
use crate::bench::servers::Cluster;

/// The time that replicas outside the quorum get to finish their work after the last reply.
const SETTLE_TIME: Duration = Duration::from_millis(10);
const IDLE_WINDOW: Duration = Duration::from_millis(15);
const IDLE_WINDOWS: usize = 3;
/// The background usage of a cluster, in cores, above which it is measured again.
const BUSY_CORES: f64 = 0.1;
/// The maximum number of measurements of the background usage. Compactions can continue for minutes.
const MAX_IDLE_ATTEMPTS: usize = 4;

/// The CPU time of each thread of a cluster at one instant, in nanoseconds.
struct Reading {
    taken_at: Instant,
    threads: BTreeMap<(u32, String), u64>,
}

impl Reading {
    fn take(cluster: &Cluster) -> anyhow::Result<Self> {
        Ok(Self { taken_at: Instant::now(), threads: thread_cpu_times(&cluster.process_ids())? })
    }

    /// Returns the CPU time since `earlier`, without that of threads that have exited.
    fn used_since(&self, earlier: &Self) -> Duration {
        let before = |thread: &(u32, String)| earlier.threads.get(thread).copied().unwrap_or(0);
        Duration::from_nanos(
            self.threads.iter().map(|(thread, now)| now.saturating_sub(before(thread))).sum(),
        )
    }
}

/// A meter of one cluster's CPU time.
pub(super) struct CpuMeter<'a> {
    cluster: &'a Cluster,
    /// The usage without requests.
    idle_cores: f64,
}

impl<'a> CpuMeter<'a> {
    /// Measures the background usage of all clusters at the same time, and returns a meter for each.
    pub(super) fn calibrate(clusters: &'a [Cluster]) -> anyhow::Result<Vec<Self>> {
        let mut cores = idle_cores(clusters)?;
        for _ in 1..MAX_IDLE_ATTEMPTS {
            if cores.iter().all(|used| *used < BUSY_CORES) {
                break;
            }
            cores = idle_cores(clusters)?;
        }
        Ok(clusters.iter().zip(cores).map(|(cluster, idle_cores)| Self { cluster, idle_cores }).collect())
    }

    /// Returns the result of `work`, and the CPU time that it has caused in the cluster.
    pub(super) fn measure<T>(
        &self,
        work: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<(T, Duration)> {
        let before = Reading::take(self.cluster)?;
        let result = work()?;
        std::thread::sleep(SETTLE_TIME);
        let after = Reading::take(self.cluster)?;
        let used = after.used_since(&before);
        // The estimate is too high if the background work has ended since it was measured.
        let idle = (after.taken_at - before.taken_at).mul_f64(self.idle_cores).min(used / 2);
        Ok((result, used - idle))
    }
}

/// Returns the median usage of each cluster over a few short windows, in cores.
fn idle_cores(clusters: &[Cluster]) -> anyhow::Result<Vec<f64>> {
    let mut readings = clusters.iter().map(Reading::take).collect::<anyhow::Result<Vec<_>>>()?;
    let mut samples = vec![Vec::new(); clusters.len()];
    for _ in 0..IDLE_WINDOWS {
        std::thread::sleep(IDLE_WINDOW);
        for ((cluster, before), samples) in clusters.iter().zip(&mut readings).zip(&mut samples) {
            let after = Reading::take(cluster)?;
            samples.push(after.used_since(before).div_duration_f64(after.taken_at - before.taken_at));
            *before = after;
        }
    }
    Ok(samples.into_iter().map(median).collect())
}
