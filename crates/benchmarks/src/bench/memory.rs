//! Measures the memory of a node whose object cache is large enough for all its keys.

use std::path::Path;

use gramme_testkit::processes::rss_bytes;
use gramme_testkit::programs::text;
use xtask::run::markdown;

use super::common::wait_until_idle;
use super::dataset;
use super::movement::{addresses, poll, running};
use super::servers::start_configured;

const NODES: usize = 3;
const KEYS: usize = 200_000;
const MAX_MEMORY_MIB: usize = 8_000;

pub(super) fn run(gramme: &Path, against: Option<&Path>) -> anyhow::Result<()> {
    let mut table = markdown(["server", "after", "MB per node", "object cache, MB"]);
    for (name, program) in [("Gramme", Some(gramme)), ("other build", against)] {
        let Some(program) = program else { continue };
        let cluster = start_configured(program, NODES, Some(MAX_MEMORY_MIB))?;
        let mut report = |step: &str| -> anyhow::Result<()> {
            let processes = running(&cluster);
            wait_until_idle(&processes)?;
            let resident = processes.into_iter().map(rss_bytes).sum::<anyhow::Result<u64>>()?;
            table.add_row([
                name.to_owned(),
                step.to_owned(),
                format!("{:.0}", resident as f64 / NODES as f64 / 1e6),
                format!("{:.0}", cluster.http(0).metric("gramme_object_cache_bytes")? / 1e6),
            ]);
            Ok(())
        };
        dataset::write(&addresses(&cluster, NODES), 0..KEYS, dataset::value)?;
        let is_checkpointed =
            |at: usize| cluster.http(at).metric("gramme_object_buffer_bytes").is_ok_and(|bytes| bytes < 1e5);
        poll(&cluster, || (0..NODES).all(is_checkpointed))?;
        report("writing")?;
        // A get may read only the row of the node that receives it.
        for address in addresses(&cluster, NODES) {
            dataset::verify(&[address], 0..KEYS, dataset::value)?;
        }
        report("reading")?;
        cluster.run(&["backup", "--create", &text(&cluster.state.path().join("backup"))])?;
        report("a backup")?;
    }
    println!("{}", table.trim_fmt());
    Ok(())
}
