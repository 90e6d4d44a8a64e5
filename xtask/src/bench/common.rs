//! Helpers shared by the benchmarks, for running `gramme bench` and the per-crate benchmark examples.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::Value;

use crate::cluster::dev::DevCluster;
use crate::run::build;

/// Command-line options that select which rows of the throughput table to measure, and for how long.
#[derive(Debug, Args)]
pub(super) struct RowSelection {
    /// Duration of each row's measurement, in seconds
    #[arg(long, default_value_t = 3)]
    pub(super) seconds: u64,
    /// Measure only rows whose name contains these words, such as "http put"
    #[arg(long)]
    pub(super) only: Option<String>,
}

pub(super) fn example(package: &str, name: &str) -> anyhow::Result<()> {
    let program = build(package, &["--example", name], true)?;
    ensure!(Command::new(&program).status()?.success(), "{} failed", program.display());
    Ok(())
}

/// The JSON result of one `gramme bench` run.
pub(crate) struct BenchResult(Value);

impl BenchResult {
    /// Runs `gramme bench` against a cluster. Fails if any operation fails.
    pub(crate) fn run(gramme: &Path, dev: &DevCluster, args: &[&str]) -> anyhow::Result<Self> {
        Self::from_child(Self::spawn(gramme, dev, args)?)
    }

    pub(super) fn spawn(gramme: &Path, dev: &DevCluster, args: &[&str]) -> anyhow::Result<Child> {
        Command::new(gramme)
            .args(["bench", "--json"])
            .args(["--cluster".as_ref(), dev.cluster_json().as_os_str()])
            .args(args)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("cannot start gramme bench")
    }

    /// Waits for a running `gramme bench` process and parses its result. Fails if any operation failed.
    pub(super) fn from_child(load: Child) -> anyhow::Result<Self> {
        let output = load.wait_with_output()?;
        ensure!(output.status.success(), "gramme bench failed: {}", String::from_utf8_lossy(&output.stderr));
        let result: Value = serde_json::from_slice(&output.stdout)?;
        ensure!(result["errors"] == 0, "{} operations failed", result["errors"]);
        Ok(Self(result))
    }

    pub(super) const fn value(&self) -> &Value {
        &self.0
    }

    pub(crate) fn metric(&self, name: &str) -> anyhow::Result<f64> {
        self.0[name].as_f64().with_context(|| format!("the output of gramme bench has no {name}"))
    }

    /// Returns the CPU time per operation, summed over all nodes, in microseconds.
    pub(super) fn cpu(&self) -> anyhow::Result<f64> {
        self.metric("server_cpu_us_per_operation")
    }
}

/// Returns the CPU time of every thread of `processes` in nanoseconds, keyed by process ID and the thread's
/// `/proc` path.
pub(super) fn thread_cpu_times(processes: &[u32]) -> anyhow::Result<BTreeMap<(u32, String), u64>> {
    let mut all = BTreeMap::new();
    for &process in processes {
        for thread in fs::read_dir(format!("/proc/{process}/task"))? {
            let path = thread?.path();
            let times = fs::read_to_string(path.join("schedstat"))?;
            let used = times.split_whitespace().next().context("schedstat has no CPU time")?.parse()?;
            all.insert((process, path.display().to_string()), used);
        }
    }
    Ok(all)
}

pub(super) fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}
