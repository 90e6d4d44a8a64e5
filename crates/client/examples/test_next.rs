//! Uses the put option and the command of the test-only next version, and prints one line for each result.
//!
//! The cluster test `upgrade` runs this program, because only the native protocol can send them.
#![allow(clippy::print_stdout, reason = "examples print to standard output")]

use std::path::Path;

use anyhow::Context;
use gramme_client::{BucketType, Client, Command, Config};

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let cluster_json = std::env::args().nth(1).context("usage: test_next CLUSTER.JSON")?;
    let client = Client::connect(Config::from_cluster_json(Path::new(&cluster_json))?).await?;
    match client.bucket("next").put("key", "new").test_next().await {
        Ok(_) => println!("stored"),
        Err(error) => println!("{error}"),
    }
    match client.typed_bucket(BucketType::Redis, "0").execute("next", [Command::TestNext]).await {
        Ok(response) => println!("{:?}", response.replies()),
        Err(error) => println!("{error}"),
    }
    client.close().await;
    Ok(())
}
