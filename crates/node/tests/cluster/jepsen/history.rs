//! Records the operation history of the Jepsen-style test, and verifies it with the simulator's checkers.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use gramme_testkit::programs::simulator;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// The number of keys in use at any time.
pub(super) const KEYS: usize = 6;
/// How long clients use one set of keys. A longer history for one key would take too long to check.
const KEY_ROTATION_INTERVAL: Duration = Duration::from_secs(60);

/// The history of reads and writes, shared by all clients.
pub(super) struct HistoryRecorder {
    started_at: Instant,
    writes: Mutex<Vec<Value>>,
    reads: Mutex<Vec<Value>>,
}

impl Default for HistoryRecorder {
    fn default() -> Self {
        Self { started_at: Instant::now(), writes: Mutex::default(), reads: Mutex::default() }
    }
}

impl HistoryRecorder {
    pub(super) fn now(&self) -> u64 {
        self.started_at.elapsed().as_micros() as u64
    }

    /// Maps an index below `KEYS` to the number of a key that is currently in use.
    pub(super) fn key(&self, number: usize) -> usize {
        (self.started_at.elapsed().as_secs() / KEY_ROTATION_INTERVAL.as_secs()) as usize * KEYS + number
    }

    /// Records a write before it is sent. Returns its number, which is also its value.
    pub(super) fn begin_write(&self, mut write: Value) -> u64 {
        let mut writes = self.writes.lock();
        let sent = self.now();
        if let Some(ttl) = write["expires"].as_u64() {
            // Expiry times have millisecond precision.
            write["expires"] = (sent + ttl - 1_000).into();
        }
        write["sent"] = sent.into();
        write["outcome"] = "unknown".into();
        writes.push(write);
        writes.len() as u64
    }

    pub(super) fn end_write(&self, id: u64, outcome: Value) {
        self.writes.lock()[id as usize - 1]["outcome"] = outcome;
    }

    pub(super) fn read(&self, line: Value) {
        self.reads.lock().push(line);
    }
}

pub(super) fn check_history(history: &HistoryRecorder, keep: Option<&Path>) -> anyhow::Result<()> {
    let temporary = tempfile::tempdir()?;
    let path = keep.map_or_else(|| temporary.path().join("history"), Path::to_owned);
    let mut file = File::create(&path)?;
    writeln!(file, "{}", json!({ "cluster": { "replicas": 3 } }))?;
    for _ in 0..history.key(KEYS) {
        writeln!(file, "{}", json!({ "key": { "kind": "fsync", "owners": [] } }))?;
    }
    let writes = history.writes.lock();
    let acked = writes.iter().filter(|write| write["outcome"].is_object()).count();
    ensure!(acked > 50, "only {acked} of {} writes were acknowledged", writes.len());
    for write in writes.iter() {
        writeln!(file, "{}", json!({ "write": write }))?;
    }
    for read in history.reads.lock().iter() {
        let line = if read.get("final-read").is_some() { read.clone() } else { json!({ "read": read }) };
        writeln!(file, "{line}")?;
    }
    drop(file);
    println!("{acked} of {} writes acknowledged", writes.len());
    let status = Command::new(simulator()).arg("--check").arg(&path).status()?;
    if !status.success() {
        bail!("the history violates an invariant: {status}");
    }
    Ok(())
}
