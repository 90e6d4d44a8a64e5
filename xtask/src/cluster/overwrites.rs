//! One key is overwritten again and again. The size of its context must depend on the number of concurrent writers, and not
//! on the number or size of writes.

use anyhow::{Context, ensure};

use super::dev::DevCluster;
use super::programs::Programs;

/// The largest context: a few hundred bytes, with an entry for each node.
const MAX_CONTEXT_BYTES: usize = 1_024;
/// So many writes that sixteen more bytes with each would exceed that limit many times.
const WRITES: usize = 600;

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    let dev = DevCluster::bootstrap(&programs.gramme, 3)?;
    for (key, size) in [("large", 66_000), ("small", 10)] {
        chained(&dev, key, size)?;
    }
    Ok(())
}

/// A client that chains writes, each with the context of the last answer, and never reads.
fn chained(dev: &DevCluster, key: &str, size: usize) -> anyhow::Result<()> {
    let path = format!("/buckets/overwritten/keys/{key}");
    let mut context = String::new();
    for number in 0..WRITES {
        let headers = [("x-gramme-context", context.as_str())];
        let headers = if context.is_empty() { &headers[..0] } else { &headers[..] };
        let mut value = number.to_string().into_bytes();
        value.resize(size, b'.');
        let put = dev.http(number % dev.nodes()).put(&path, headers, &value)?;
        context = put.assert_status(204).with_context(|| format!("write {number}"))?.context()?.to_owned();
        ensure!(
            context.len() <= MAX_CONTEXT_BYTES,
            "{} bytes of context after {number} writes",
            context.len()
        );
    }
    for at in 0..dev.nodes() {
        let read = dev.http(at).get(&path)?.assert_status(200)?;
        ensure!(read.context()?.len() <= MAX_CONTEXT_BYTES, "{} bytes of context", read.context()?.len());
        ensure!(read.body.len() == size, "{} bytes", read.body.len());
    }
    let http = dev.http(0);
    http.send("DELETE", &path, &[("x-gramme-context", &context)], b"")?.assert_status(204)?;
    http.get(&path)?.assert_error(404, "not-found").map(drop)
}
