//! Tests that concurrent writes create siblings, and that a write supersedes only the versions that its
//! context covers.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use gramme_testkit::http::HttpClient;
use gramme_testkit::programs::example;
use gramme_testkit::{TestCluster, supervise};

/// Returns all sibling values of the key at `path`.
fn values(http: &HttpClient, path: &str) -> anyhow::Result<BTreeSet<String>> {
    let response = http.get(path)?;
    if response.status == 200 {
        return Ok([String::from_utf8(response.body)?].into());
    }
    let list = String::from_utf8(response.assert_status(300)?.body)?;
    let tags = list.lines().skip(1);
    tags.map(|tag| Ok(String::from_utf8(http.get(&format!("{path}?vtag={tag}"))?.assert_status(200)?.body)?))
        .collect()
}

fn set(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

#[test]
fn concurrent_writers_make_siblings() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let path = "/buckets/concurrent/keys/k";
    let writer = |number: usize| {
        let http = cluster.http(number % cluster.nodes());
        std::thread::spawn(move || {
            http.put(path, &[], format!("writer-{number}").as_bytes())?.assert_status(204).map(drop)
        })
    };
    let writers: Vec<_> = (0..12).map(writer).collect();
    for writer in writers {
        writer.join().map_err(|_| anyhow::anyhow!("a writer panicked"))??;
    }
    let expected: BTreeSet<_> = (0..12).map(|number| format!("writer-{number}")).collect();
    for at in 0..cluster.nodes() {
        ensure!(values(&cluster.http(at), path)? == expected, "unexpected values through node {at}");
    }
    let context = cluster.http(0).get(path)?.context()?.to_owned();
    cluster.http(1).put(path, &[("x-gramme-context", &context)], b"merged")?.assert_status(204)?;
    for at in 0..cluster.nodes() {
        ensure!(values(&cluster.http(at), path)? == set(&["merged"]), "unexpected values through node {at}");
    }
    Ok(())
}

#[test]
fn old_context_does_not_supersede_unread_values() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let path = "/buckets/earlier/keys/k";
    let a = cluster.http(0);
    let b = cluster.http(1);
    // The context returned by a put covers only that put.
    let own = a.put(path, &[], b"first")?.assert_status(204)?.context()?.to_owned();
    b.put(path, &[], b"stranger")?.assert_status(204)?;
    a.put(path, &[("x-gramme-context", &own)], b"second")?.assert_status(204)?;
    ensure!(values(&b, path)? == set(&["second", "stranger"]), "{:?}", values(&b, path)?);
    // The reused context covers neither of the two current values.
    b.put(path, &[("x-gramme-context", &own)], b"third")?.assert_status(204)?;
    ensure!(values(&a, path)? == set(&["second", "stranger", "third"]), "{:?}", values(&a, path)?);
    Ok(())
}

#[test]
fn chained_puts_replace_only_themselves() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let path = "/buckets/chained/keys/k";
    cluster.http(2).put(path, &[], b"stranger")?.assert_status(204)?;
    let mut context = String::new();
    for number in 0..30 {
        let http = cluster.http(number % cluster.nodes());
        let value = format!("link-{number}");
        let headers = [("x-gramme-context", context.as_str())];
        let headers = if context.is_empty() { &headers[..0] } else { &headers[..] };
        context = http.put(path, headers, value.as_bytes())?.assert_status(204)?.context()?.to_owned();
    }
    ensure!(
        values(&cluster.http(0), path)? == set(&["link-29", "stranger"]),
        "{:?}",
        values(&cluster.http(0), path)?
    );
    Ok(())
}

#[test]
fn cart_example_loses_no_item() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let output = std::process::Command::new(example("cart")).arg(cluster.cluster_json()).output();
    let output = output.context("cannot start the example")?;
    let printed = String::from_utf8_lossy(&output.stdout);
    ensure!(
        output.status.success() && printed.contains("merged without losing an item"),
        "{printed}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
