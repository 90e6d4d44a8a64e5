//! Detects memory and disk leaks in long runs by tracking usage under a steady load of expiring values.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::ensure;
use gramme_testkit::TestCluster;
use gramme_testkit::http::HttpClient;
use gramme_testkit::processes::{disk_usage, rss_bytes};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The maximum ratio of peak usage in the last quarter of the measurement to peak usage in the third quarter.
const MAX_GROWTH_FACTOR: f64 = 1.2;
/// The size of a commit log segment.
///
/// Filling and deleting a segment takes longer than a quarter of the measurement. To avoid mistaking that for
/// growth, the log is counted as at least one full segment.
const SEGMENT_BYTES: u64 = 32 << 20;

/// Spawns a thread that writes, overwrites and deletes values with a one-minute TTL. The results are not
/// checked.
pub(super) fn load(nodes: Vec<HttpClient>, interval: Duration, stop: Arc<AtomicBool>) -> JoinHandle<()> {
    std::thread::spawn(move || {
        let mut rng = StdRng::seed_from_u64(0);
        let value = vec![b'v'; 1_000];
        while !stop.load(Ordering::Relaxed) {
            let path = format!("/buckets/load/keys/{}", rng.random_range(0..50_000));
            let node = &nodes[rng.random_range(0..nodes.len())];
            // Many requests fail because nodes are killed.
            let _ = match rng.random_range(0..10) {
                0 => node.send("DELETE", &path, &[], b""),
                _ => node.put(&path, &[("x-gramme-expires", "60")], &value),
            };
            std::thread::sleep(interval / 8);
        }
    })
}

/// The peak memory and disk usage of the whole cluster in each quarter of the measurement, in bytes.
#[derive(Default)]
pub(super) struct Growth([(u64, u64); 4]);

impl Growth {
    /// Samples the cluster's memory and disk usage. `part` is the elapsed fraction of the measurement, from 0
    /// to 1.
    pub(super) fn record(&mut self, cluster: &TestCluster, part: f64) -> anyhow::Result<()> {
        let peak = &mut self.0[((part * 4.0) as usize).min(3)];
        let mut memory = 0;
        let mut disk = 0;
        for at in 0..cluster.nodes() {
            memory += rss_bytes(cluster.node_pid(at))?;
            let data = cluster.node_dir(at).join("data");
            disk += disk_usage(&data) + SEGMENT_BYTES.saturating_sub(disk_usage(&data.join("log")));
        }
        *peak = (peak.0.max(memory), peak.1.max(disk));
        Ok(())
    }

    /// Returns a summary of the peak usage. Fails if memory or disk usage grew by more than
    /// `MAX_GROWTH_FACTOR` in the last quarter.
    pub(super) fn check(&self) -> anyhow::Result<String> {
        let text = self.0.map(|(memory, disk)| format!("{} and {}", memory / 1_000_000, disk / 1_000_000));
        let text = format!("peak memory and disk usage in each quarter, in MB: {}", text.join(", "));
        let [.., third, last] = self.0;
        let is_flat = |third: u64, last: u64| last as f64 <= third as f64 * MAX_GROWTH_FACTOR;
        ensure!(
            is_flat(third.0, last.0) && is_flat(third.1, last.1),
            "resource usage is still growing; {text}"
        );
        Ok(text)
    }
}

#[test]
fn resident_memory_is_measured_in_whole_pages() -> anyhow::Result<()> {
    assert_eq!(rss_bytes(std::process::id())? % 4_096, 0);
    Ok(())
}
