//! The load of `cargo xtask bench watch`: measures how quickly watches return, and then holds many idle watches.
//!
//! Prints the delays from the response to a put until a watcher has the value, as a JSON array of microseconds. Then
//! starts the idle watches, prints `idle`, and runs until it is killed.
#![allow(clippy::print_stdout, reason = "examples print to standard output")]

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use gramme_client::{BucketType, Client, Config};
use tokio::task::JoinSet;

const KEYS: usize = 20;
const PUTS_PER_KEY: usize = 100;

/// Overwrites one key at random intervals, and returns the delay of its watcher for each put.
async fn measure(writer: Client, watcher: Client, key: String) -> anyhow::Result<Vec<u64>> {
    let (bucket, mut watch) = (
        writer.typed_bucket(BucketType::Lww, "watched"),
        watcher.typed_bucket(BucketType::Lww, "watched").watch(&key),
    );
    watch.next().await?;
    let mut delays = Vec::new();
    for number in 0..PUTS_PER_KEY {
        let value = number.to_string();
        let written = async {
            tokio::time::sleep(Duration::from_millis(rand::random_range(5..200))).await;
            bucket.put(&key, &value).await?;
            anyhow::Ok(Instant::now())
        };
        let received = async {
            while !watch.next().await?.values().any(|found| *found == value) {}
            anyhow::Ok(Instant::now())
        };
        let (written_at, received_at) = tokio::try_join!(written, received)?;
        delays.push(received_at.saturating_duration_since(written_at).as_micros() as u64);
    }
    Ok(delays)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let argument = |at| std::env::args().nth(at).context("usage: watch_load CLUSTER.JSON IDLE_WATCHES");
    let (cluster_json, idle_watches) = (argument(1)?, argument(2)?.parse::<u32>()?);
    let config = || Config::from_cluster_json(Path::new(&cluster_json));
    let (writer, watcher) = (Client::connect(config()?).await?, Client::connect(config()?).await?);

    let measurements: JoinSet<_> =
        (0..KEYS).map(|key| measure(writer.clone(), watcher.clone(), key.to_string())).collect();
    let delays = measurements.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    println!("{}", serde_json::to_string(&delays.concat())?);

    let (bucket, mut idle) = (watcher.bucket("idle"), JoinSet::new());
    for key in (0..idle_watches).map(|number| number.to_string()) {
        bucket.put(&key, [b'x'; 100]).await?;
        let mut watch = bucket.watch(&key);
        watch.next().await?;
        idle.spawn(async move { watch.next().await });
    }
    println!("idle");
    anyhow::bail!("an idle watch ended: {:?}", idle.join_next().await)
}
