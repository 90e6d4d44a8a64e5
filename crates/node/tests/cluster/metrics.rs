//! Saves a node's metrics for `cargo xtask validate`.

use gramme_testkit::{TestCluster, supervise};
use xtask::cluster::parameter;

#[test]
#[ignore = "run by `cargo xtask validate`"]
fn metrics_are_saved() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(1)?;
    // A request creates the series that have labels.
    dev.http(0).get("/buckets/fruit/keys/apple")?.assert_status(404)?;
    Ok(std::fs::write(parameter::<String>("OUTPUT")?, dev.http(0).metrics()?)?)
}
