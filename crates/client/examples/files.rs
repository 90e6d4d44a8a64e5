//! Stores files in a cluster with the native client, or compares the stored files with those on disk.
//!
//! ```text
//! git ls-files | cargo run --package gramme-client --example files -- store CLUSTER.JSON BUCKET
//! git ls-files | cargo run --package gramme-client --example files -- check CLUSTER.JSON BUCKET
//! ```
//!
//! Prints each file's name after the cluster has acknowledged it.
#![allow(clippy::print_stdout, reason = "examples print to standard output")]

use std::io::BufRead;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use gramme_client::{Bucket, Client, Config};

/// The maximum number of attempts to store a file.
const MAX_ATTEMPTS: usize = 20;

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [command, cluster_json, bucket] = args.as_slice() else {
        bail!("usage: files store|check CLUSTER.JSON BUCKET < LIST");
    };
    let client = Client::connect(Config::from_cluster_json(Path::new(cluster_json))?).await?;
    let bucket = client.bucket(bucket);
    let mut count = 0;
    for name in std::io::stdin().lock().lines() {
        let name = name?;
        match command.as_str() {
            "store" => store(&bucket, &name).await?,
            "check" => check(&bucket, &name).await?,
            other => bail!("unknown command: {other}"),
        }
        count += 1;
    }
    eprintln!("{command}: {count} files");
    client.close().await;
    Ok(())
}

async fn store(bucket: &Bucket, name: &str) -> anyhow::Result<()> {
    let bytes = std::fs::read(name).with_context(|| name.to_owned())?;
    let mut last_error = None;
    for _ in 0..MAX_ATTEMPTS {
        // Read first: a failed earlier attempt may have been stored, and its version must be replaced.
        let attempt = async {
            let read = bucket.get(name).await?;
            bucket.put(name, &bytes).context(read.context()).await
        };
        match attempt.await {
            Ok(_) => {
                println!("{name}");
                return Ok(());
            }
            Err(error) => last_error = Some(error),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Err(last_error.map_or_else(|| anyhow::anyhow!("no attempt was made"), Into::into))
        .with_context(|| name.to_owned())
}

async fn check(bucket: &Bucket, name: &str) -> anyhow::Result<()> {
    let bytes = std::fs::read(name).with_context(|| name.to_owned())?;
    let read = bucket.get(name).await.with_context(|| name.to_owned())?;
    let values: Vec<_> = read.values().collect();
    ensure!(values.len() == 1, "{name}: expected one value, got {}", values.len());
    ensure!(*values[0] == bytes, "{name}: the stored content differs from the file");
    Ok(())
}
