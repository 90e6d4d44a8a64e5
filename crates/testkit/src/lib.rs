#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod builder;
mod cluster;
pub mod disk_faults;
mod endpoint;
pub mod http;
pub mod openapi;
pub mod ports;
pub mod processes;
pub mod programs;
pub mod proxy;
pub mod redis;
pub mod supervisor;

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
pub use builder::Builder;
pub use cluster::TestCluster;
pub use endpoint::{Endpoint, Stream};

/// The maximum time that a test waits for a condition.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum time for all transfers and handoffs of one layout change, which are throttled on a busy machine.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Long waits poll less often, because most conditions send requests that compete with the nodes for CPU time.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the ID in the last `gramme plan commit` command that `output` suggests.
pub fn plan_id(output: &str) -> anyhow::Result<&str> {
    let id = output.rsplit_once("`gramme plan commit --id ").and_then(|(_, rest)| rest.split('`').next());
    id.with_context(|| format!("the output names no plan: {output}"))
}

/// Polls `condition` until it returns `true`. Fails after [`WAIT_TIMEOUT`].
pub fn wait_for(description: &str, condition: impl FnMut() -> bool) -> anyhow::Result<()> {
    wait_up_to(WAIT_TIMEOUT, description, condition)
}

/// Polls a `condition` that depends on partition transfers, which can take longer than [`WAIT_TIMEOUT`].
pub fn wait_for_transfers(description: &str, condition: impl FnMut() -> bool) -> anyhow::Result<()> {
    wait_up_to(TRANSFER_TIMEOUT, description, condition)
}

/// Polls `condition` until it returns `true`. Fails after `timeout`.
pub fn wait_up_to(
    timeout: Duration,
    description: &str,
    mut condition: impl FnMut() -> bool,
) -> anyhow::Result<()> {
    let started_at = Instant::now();
    while !condition() {
        ensure!(started_at.elapsed() < timeout, "timed out waiting for condition: {description}");
        std::thread::sleep((started_at.elapsed() / 20).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL));
    }
    Ok(())
}
