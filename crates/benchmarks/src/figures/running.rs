//! Repeats the Dynamo paper's measurements of running systems (table 2, figure 5 and section 6.3) on local
//! clusters.
//!
//! Only the ratios between the rows of a table are comparable with the paper.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use comfy_table::Table;
use gramme_testkit::TestCluster;
use gramme_testkit::proxy::PathFaults;
use xtask::run::{build, markdown};

use crate::bench::common::BenchResult;

/// The number of runs per table cell, of which the median is reported. Runs for different rows alternate.
const ROUNDS: usize = 3;
/// The `gramme bench` options. Concurrency is low so that latencies reflect the request path and not
/// queueing.
const LOAD: [&str; 6] = ["--concurrency", "4", "--keys", "1000", "--duration", "3s"];
const WORKLOADS: [&str; 2] = ["get", "put"];
/// The cluster size. `ISOLATED_NODES` lists the nodes on the minority side of the network partition.
const NODES: usize = 5;
const ISOLATED_NODES: [usize; 2] = [0, 1];
const CARTS: u64 = 500;
const CLIENTS: u64 = 16;

/// Runs the measurements and returns their Markdown sections for `docs/dynamo-paper-results.md`.
pub(super) fn run() -> anyhow::Result<String> {
    let gramme = build("gramme-node", &["--bin", "gramme"], true)?;
    let cluster = TestCluster::dev(&gramme, NODES)?;
    let driven = latencies(
        &gramme,
        &cluster,
        [
            ("server-driven", &["--interface", "http"], &["68.9", "3.9", "68.5", "4.02"]),
            ("client-driven", &["--interface", "native"], &["30.4", "1.55", "30.4", "1.9"]),
        ],
    )?;
    let written = latencies(
        &gramme,
        &cluster,
        [("`fsync`", &["--durability", "fsync"], &[]), ("`buffered`", &["--durability", "buffered"], &[])],
    )?;
    drop(cluster);
    let versions = versions(&gramme)?;
    Ok(format!(
        "## Table 2: server-driven and client-driven coordination\n\n\
         Latencies are in milliseconds, with {} requests in flight and {NODES} nodes on one machine. In this setup, an extra\n\
         network hop is cheap, and puts spend most of their time waiting for the disk. The runs are short, so noise can reverse\n\
         the order of two rows.\n\n\
         {driven}\n\n\
         ## Figure 5: buffered and synced writes\n\n\
         Latencies are in milliseconds, in the same setup, for each bucket `durability`. In the paper's figure, buffered\n\
         writes take between a third and a half of the time of unbuffered writes.\n\n\
         {written}\n\n\
         ## Section 6.3: divergent versions\n\n\
         {CLIENTS} clients update {CARTS} shopping carts through any node for ten seconds. For two of these seconds, a network\n\
         partition isolates {} of the {NODES} nodes. The table counts reads by the number of versions that they returned.\n\n\
         {versions}\n",
        LOAD[1],
        ISOLATED_NODES.len()
    ))
}

/// A row of a latency table: its name, its `gramme bench` options, and the paper's results for comparison.
type Row<'a> = (&'a str, &'a [&'a str], &'a [&'a str]);

fn latencies(gramme: &Path, cluster: &TestCluster, rows: [Row<'_>; 2]) -> anyhow::Result<Table> {
    let mut found = [const { [const { Vec::new() }; 4] }; 2];
    for _ in 0..ROUNDS {
        for (at, (_, options, _)) in rows.iter().enumerate() {
            for (number, workload) in WORKLOADS.iter().enumerate() {
                let options = [&LOAD[..], &["--workload", workload], options].concat();
                let result = BenchResult::run(gramme, cluster, &options)?;
                found[at][2 * number].push(result.metric("p999_us")?);
                found[at][2 * number + 1].push(result.metric("mean_us")?);
            }
        }
    }
    let mut table = markdown(["", "get, p99.9", "get, mean", "put, p99.9", "put, mean"]);
    for ((name, _, paper), samples) in rows.into_iter().zip(found) {
        let cells = samples.map(|mut samples| {
            samples.sort_by(f64::total_cmp);
            format!("{:.2}", samples[ROUNDS / 2] / 1_000.0)
        });
        table.add_row([vec![name.to_owned()], cells.to_vec()].concat());
        if !paper.is_empty() {
            let name = format!("{name}, in the paper");
            table.add_row([&[name.as_str()], paper].concat());
        }
    }
    Ok(table)
}

/// Runs a shopping cart workload with a temporary network partition, and returns a table of reads by the
/// number of versions returned.
fn versions(gramme: &Path) -> anyhow::Result<Table> {
    let cluster = TestCluster::builder(NODES).binary(gramme).proxy().start_dev(&[])?;
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..CLIENTS {
            drop(scope.spawn(|| shop(&cluster, &is_done)));
        }
        sleep(Duration::from_secs(4));
        for (one, other) in ISOLATED_NODES
            .iter()
            .flat_map(|&one| (ISOLATED_NODES.len()..NODES).map(move |other| (one, other)))
        {
            let blocked = PathFaults { is_blocked: true, ..PathFaults::default() };
            cluster.proxy().set(one, other, blocked);
            cluster.proxy().set(other, one, blocked);
        }
        sleep(Duration::from_secs(2));
        cluster.proxy().heal();
        sleep(Duration::from_secs(4));
        is_done.store(true, Ordering::Relaxed);
    });
    let names = ["one", "two", "three", "more"];
    let mut counts = [0; 4];
    for at in 0..NODES {
        for (count, siblings) in counts.iter_mut().zip(["1", "2", "3", "4+"]) {
            *count += cluster.http(at).stat(&format!("gets_by_siblings_total/{siblings}"))?;
        }
    }
    let all = counts.iter().sum::<u64>() as f64 / 100.0;
    let mut table = markdown(["versions", "reads", "share, %", "in the paper, %"]);
    for ((name, count), paper) in names.iter().zip(counts).zip(["99.94", "0.00057", "0.00047", "0.00009"]) {
        table.add_row([
            (*name).to_owned(),
            count.to_string(),
            format!("{:.3}", count as f64 / all),
            paper.to_owned(),
        ]);
    }
    Ok(table)
}

/// Reads and updates random carts through random nodes until `is_done` is set. Failed requests are not
/// retried.
fn shop(cluster: &TestCluster, is_done: &AtomicBool) {
    while !is_done.load(Ordering::Relaxed) {
        let node = cluster.http(rand::random_range(0..NODES));
        let cart = format!("/buckets/carts/keys/{}", rand::random_range(0..CARTS));
        let found = node.get(&cart);
        let context = found.as_ref().ok().and_then(|found| found.header("x-gramme-context"));
        let headers: Vec<_> = context.map(|context| ("x-gramme-context", context)).into_iter().collect();
        let _ = node.put(&cart, &headers, b"milk, bread");
    }
}
