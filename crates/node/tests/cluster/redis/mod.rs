//! Tests of the Redis interface: reply compatibility, atomicity, scripts, limits, and network partitions.

mod coordinators;
mod diagnostics;
mod differential;
mod failover;
mod layers;
mod limits;
mod migration;
mod network_partitions;
mod pubsub;
mod races;
mod replies;
mod scripts;
mod strict_keys;
pub(super) mod strict_lock;
mod transactions;

use gramme_testkit::TestCluster;
use gramme_testkit::redis::RawClient;

/// Adds a user with the arguments of `gramme user add`, and connects to a node as that user.
fn log_in(dev: &TestCluster, at: usize, args: &[&str]) -> anyhow::Result<RawClient> {
    let secret = dev.admin(at, &[&["user", "add"], args].concat())?;
    RawClient::connect(dev.redis(at).with_secret(Some(&secret)))
}

/// Connects to each of the given nodes.
fn connect(dev: &TestCluster, nodes: impl Iterator<Item = usize>) -> anyhow::Result<Vec<RawClient>> {
    nodes.map(|at| RawClient::connect(dev.redis(at))).collect()
}
