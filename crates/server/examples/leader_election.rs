//! Leader election with a lease and a fencing token, on a cluster that runs inside this process.
//!
//! The leader is the candidate whose name is in a strict key. The key's TTL is the lease. A lease alone is not
//! enough, because a leader can be paused for longer than its lease and then continue as if it still led. The
//! leader therefore sends its fencing token with every write, and the resource rejects tokens that are lower than
//! one that it has seen.
//!
//! ```text
//! cargo run --package gramme-server --example leader_election
//! ```
#![allow(clippy::print_stdout, reason = "examples print to standard output")]

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use gramme_client::{Bucket, BucketType, Error, Key, Tag};
use gramme_server::LocalCluster;

const LEADER: &str = "scheduler";
const LONG_LEASE: Duration = Duration::from_secs(3_600);
const SHORT_LEASE: Duration = Duration::from_secs(1);

/// Acquires or renews the lease, and returns the new fencing token, or `None` if another candidate leads.
///
/// `name` must be unique to the process. The function can be called again after any error, because its read shows
/// whether a write with an unknown outcome took effect.
async fn campaign(leases: &Bucket, name: &str, lease: Duration) -> Result<Option<Tag>, Error> {
    let current = leases.get(LEADER).await?;
    if current.values().any(|leader| leader != name.as_bytes()) {
        return Ok(None);
    }
    let put = leases.put(LEADER, name).ttl(lease);
    let put = match current.tag() {
        Some(tag) => put.if_match(&tag),
        None => put.if_absent(),
    };
    match put.await {
        Ok(written) => Ok(written.tag()),
        Err(error) if error.is_condition_failed() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Campaigns until `name` leads, and returns its fencing token.
async fn lead(leases: &Bucket, name: &str, lease: Duration) -> anyhow::Result<Tag> {
    for _ in 0..600 {
        match campaign(leases, name, lease).await {
            Ok(Some(token)) => {
                println!("{name} leads with the token {token}");
                return Ok(token);
            }
            Ok(None) => {}
            Err(error) => println!("{name} tries again: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    bail!("{name} did not become the leader")
}

/// A service that only the leader may write to, such as a file server.
#[derive(Default)]
struct Resource {
    highest_token: Option<Tag>,
}

impl Resource {
    /// Returns `true` if a write with `token` is accepted.
    fn write(&mut self, token: &Tag) -> bool {
        let is_current = self.highest_token.as_ref().is_none_or(|highest| token >= highest);
        if is_current {
            self.highest_token = Some(token.clone());
        }
        is_current
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let mut cluster = LocalCluster::start(directory.path(), 3).await?;
    let client = cluster.client().await?;
    let leases = client.typed_bucket(BucketType::Strict, "leases");
    let mut resource = Resource::default();

    let first = lead(&leases, "ann", LONG_LEASE).await?;
    ensure!(resource.write(&first));
    ensure!(campaign(&leases, "bob", LONG_LEASE).await?.is_none(), "there are two leaders");

    // The lease survives the loss of the node that granted it.
    let proposer = client.route(&Key::new("strict", "leases", LEADER)?)[0];
    let index = cluster.nodes().iter().position(|node| node.id() == proposer).context("an unknown node")?;
    cluster.stop_node(index).await?;
    ensure!(!matches!(campaign(&leases, "bob", LONG_LEASE).await, Ok(Some(_))), "there are two leaders");
    let renewed = lead(&leases, "ann", SHORT_LEASE).await?;
    ensure!(renewed > first && resource.write(&renewed));

    // Ann stops renewing, as if her process were paused. Bob takes over when the lease has expired.
    let second = lead(&leases, "bob", LONG_LEASE).await?;
    ensure!(second > renewed && resource.write(&second));

    // Ann continues. She can neither write to the resource nor release Bob's lease.
    ensure!(!resource.write(&renewed), "the resource accepted a deposed leader");
    let released = leases.delete(LEADER).if_match(&renewed).await;
    ensure!(released.is_err_and(|error| error.is_condition_failed()), "a deposed leader released the lease");
    println!("ann's writes are rejected");

    leases.delete(LEADER).if_match(&second).await?;
    ensure!(lead(&leases, "ann", LONG_LEASE).await? > second, "the token did not grow across the delete");
    client.close().await;
    Ok(())
}

#[test]
fn deposed_leader_is_fenced() -> anyhow::Result<()> {
    main()
}
