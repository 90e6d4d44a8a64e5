//! A steady load of values that expire, and how much memory and disk space the nodes use meanwhile.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::ensure;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::cluster::dev::rss_bytes;
use crate::cluster::http::HttpClient;
use crate::cluster::processes::ProxiedCluster;

/// By how much the last quarter may be above the one before.
const MAX_GROWTH_FACTOR: f64 = 1.2;
/// The log fills a segment and deletes it, which takes longer than a quarter. That is no growth, so it counts as a full one.
const SEGMENT_BYTES: u64 = 32 << 20;

/// Writes values that live for a minute, overwrites some of them, and deletes others. Nobody checks them.
pub(super) fn load(nodes: Vec<HttpClient>, interval: Duration, stop: Arc<AtomicBool>) -> JoinHandle<()> {
    std::thread::spawn(move || {
        let mut rng = StdRng::seed_from_u64(0);
        let value = vec![b'v'; 1_000];
        while !stop.load(Ordering::Relaxed) {
            let path = format!("/buckets/load/keys/{}", rng.random_range(0..50_000));
            let node = &nodes[rng.random_range(0..nodes.len())];
            // Many fail, since nodes are killed.
            let _ = match rng.random_range(0..10) {
                0 => node.send("DELETE", &path, &[], b""),
                _ => node.put(&path, &[("x-gramme-expires", "60")], &value),
            };
            std::thread::sleep(interval / 8);
        }
    })
}

/// The most memory and disk space that all nodes together have used in each quarter, in bytes.
#[derive(Default)]
pub(super) struct Growth([(u64, u64); 4]);

impl Growth {
    /// Measures, when this part of the time is over.
    pub(super) fn record(&mut self, cluster: &ProxiedCluster, part: f64) -> anyhow::Result<()> {
        let peak = &mut self.0[((part * 4.0) as usize).min(3)];
        let (mut memory, mut disk) = (0, 0);
        for at in 0..cluster.count() {
            memory += rss_bytes(cluster.pid(at)?)?;
            let data = cluster.directory(at).join("data");
            disk += disk_usage(&data) + SEGMENT_BYTES.saturating_sub(disk_usage(&data.join("log")));
        }
        *peak = (peak.0.max(memory), peak.1.max(disk));
        Ok(())
    }

    /// Fails if the last quarter needed much more than the one before.
    pub(super) fn check(&self) -> anyhow::Result<String> {
        let text = self.0.map(|(memory, disk)| format!("{} and {}", memory / 1_000_000, disk / 1_000_000));
        let text = format!("MB of memory and of disk space in each quarter: {}", text.join(", "));
        let [.., third, last] = self.0;
        let is_flat = |third: u64, last: u64| last as f64 <= third as f64 * MAX_GROWTH_FACTOR;
        ensure!(is_flat(third.0, last.0) && is_flat(third.1, last.1), "it grows; {text}");
        Ok(text)
    }
}

/// The space that all files take. That is not their length: fjall's journal is a long file of holes. Some may vanish meanwhile.
fn disk_usage(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.blocks() * 512),
    };
    entries.map(size).sum()
}
