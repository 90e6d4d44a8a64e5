//! The shopping cart from the Dynamo paper: two clients add items to the same cart concurrently, and no item
//! is lost.
//!
//! ```text
//! cargo dev --dir /tmp/gramme-demo   # in one terminal, from the repository root
//! cargo run --package gramme-client --example cart -- /tmp/gramme-demo/cluster.json
//! ```
#![allow(clippy::print_stdout, reason = "examples print to standard output")]

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_client::{BucketType, Client, Config};

/// A shopping cart: a set of items.
///
/// Carts are merged by union, so an added item is never lost. As the paper notes, a removed item can
/// reappear.
type Cart = BTreeSet<String>;

fn merge_and_add(carts: Vec<Cart>, item: &str) -> Cart {
    carts.into_iter().flatten().chain([item.to_owned()]).collect()
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let cluster_json = std::env::args().nth(1).context("usage: cart CLUSTER.JSON")?;
    let client = Client::connect(Config::from_cluster_json(Path::new(&cluster_json))?).await?;
    let carts = client.bucket("carts");
    let key = format!("demo-{}", std::process::id());

    carts.update(&key, |carts| merge_and_add(carts, "book")).await?;

    // Two writers read the same cart, and each adds an item without seeing the other write.
    let read = carts.get(&key).await?;
    let first_put = carts.put_json(&key, &merge_and_add(read.json()?, "pen")).context(read.context());
    let second_put = carts.put_json(&key, &merge_and_add(read.json()?, "ink")).context(read.context());
    tokio::try_join!(first_put, second_put)?;
    let siblings: Vec<Cart> = carts.get(&key).await?.json()?;
    println!("siblings: {siblings:?}");
    ensure!(siblings.len() == 2, "two concurrent writes must create two siblings");

    // The next write merges the siblings. The TTL makes an abandoned cart expire.
    let day = Duration::from_secs(86_400);
    carts.update(&key, |carts| merge_and_add(carts, "lamp")).ttl(day).await?;
    let read = carts.get(&key).await?;
    let merged: Vec<Cart> = read.json()?;
    ensure!(merged.len() == 1 && merged[0].len() == 4, "an added item was lost: {merged:?}");
    println!("merged without losing an item: {:?}", merged[0]);
    carts.touch(&key, 2 * day).await?;
    let expires_at = read.siblings()[0].expires_at().context("the cart has no expiry")?;
    ensure!(carts.get(&key).await?.siblings()[0].expires_at() > Some(expires_at));

    // Store the cart as an order, delete the cart, and count the items sold.
    let orders = client.typed_bucket(BucketType::Grouped, "orders");
    let sales = client.typed_bucket(BucketType::Redis, "0");
    orders.put_json(format!("{key}/0001"), &merged[0]).await?;
    carts.delete(&key).await?;
    sales.increment(&key, 4).await?;
    let newest = orders.range(format!("{key}/")).reverse().limit(1).await?;
    ensure!(newest.items[0].1.json::<Cart>()? == merged && sales.counter(&key).await? == 4);
    ensure!(carts.get(&key).await?.values().next().is_none(), "the cart was not deleted");
    client.close().await;
    Ok(())
}
