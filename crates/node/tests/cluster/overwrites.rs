//! Tests that a key's causal context stays small when the key is overwritten repeatedly.
//!
//! The context size must depend on the number of concurrent writers, not on the number or size of writes.

use anyhow::{Context, ensure};
use gramme_testkit::{TestCluster, supervise};

/// The maximum allowed context size. A context with one entry per node takes a few hundred bytes.
const MAX_CONTEXT_BYTES: usize = 1_024;
/// The number of writes, chosen so that a growth of 16 bytes per write would exceed `MAX_CONTEXT_BYTES` many
/// times over.
const WRITES: usize = 600;

#[test]
fn context_of_a_large_value_stays_small() -> anyhow::Result<()> {
    supervise!();
    chained(&TestCluster::start(3)?, "large", 66_000)
}

#[test]
fn context_of_a_small_value_stays_small() -> anyhow::Result<()> {
    supervise!();
    chained(&TestCluster::start(3)?, "small", 10)
}

/// Overwrites a key repeatedly without reading it, passing each response's context to the next write, and
/// checks the context size.
fn chained(cluster: &TestCluster, key: &str, size: usize) -> anyhow::Result<()> {
    let path = format!("/buckets/overwritten/keys/{key}");
    let mut context = String::new();
    for number in 0..WRITES {
        let headers = [("x-gramme-context", context.as_str())];
        let headers = if context.is_empty() { &headers[..0] } else { &headers[..] };
        let mut value = number.to_string().into_bytes();
        value.resize(size, b'.');
        let put = cluster.http(number % cluster.nodes()).put(&path, headers, &value)?;
        context = put.assert_status(204).with_context(|| format!("write {number}"))?.context()?.to_owned();
        ensure!(
            context.len() <= MAX_CONTEXT_BYTES,
            "{} bytes of context after {number} writes",
            context.len()
        );
    }
    for at in 0..cluster.nodes() {
        let read = cluster.http(at).get(&path)?.assert_status(200)?;
        ensure!(read.context()?.len() <= MAX_CONTEXT_BYTES, "{} bytes of context", read.context()?.len());
        ensure!(read.body.len() == size, "{} bytes", read.body.len());
    }
    let http = cluster.http(0);
    http.send("DELETE", &path, &[("x-gramme-context", &context)], b"")?.assert_status(204)?;
    http.get(&path)?.assert_error(404, "not-found").map(drop)
}
