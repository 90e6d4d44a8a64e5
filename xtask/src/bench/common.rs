//! What the measurements share: `gramme bench`, and the examples that measure one crate.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::Value;

use crate::cluster::dev::DevCluster;
use crate::run::build;

/// Selects rows of the table.
#[derive(Debug, Args)]
pub(super) struct RowSelection {
    /// Seconds to measure each row
    #[arg(long, default_value_t = 3)]
    pub(super) seconds: u64,
    /// Measure only rows with these words in their name, such as "http put"
    #[arg(long)]
    pub(super) only: Option<String>,
}

pub(super) fn example(package: &str, name: &str) -> anyhow::Result<()> {
    let program = build(package, &["--example", name], true)?;
    ensure!(Command::new(&program).status()?.success(), "{} has failed", program.display());
    Ok(())
}

/// The measurements of `gramme bench`.
pub(crate) struct BenchResult(Value);

impl BenchResult {
    /// Runs `gramme bench` against a cluster; every operation must succeed.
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

    /// Waits for a load that has begun.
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
        self.0[name].as_f64().with_context(|| format!("gramme bench does not say {name}"))
    }

    /// Processor time of all nodes per operation, in microseconds.
    pub(super) fn cpu(&self) -> anyhow::Result<f64> {
        self.metric("server_cpu_us_per_operation")
    }
}

/// The processor time of each thread of these processes, in nanoseconds, by process and thread.
pub(super) fn thread_cpu_times(processes: &[u32]) -> anyhow::Result<BTreeMap<(u32, String), u64>> {
    let mut all = BTreeMap::new();
    for &process in processes {
        for thread in fs::read_dir(format!("/proc/{process}/task"))? {
            let path = thread?.path();
            let times = fs::read_to_string(path.join("schedstat"))?;
            let used = times.split_whitespace().next().context("the time on a processor")?.parse()?;
            all.insert((process, path.display().to_string()), used);
        }
    }
    Ok(all)
}

pub(super) fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}
