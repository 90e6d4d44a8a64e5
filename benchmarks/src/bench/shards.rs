//! Measures how evenly a node's work is spread over its worker threads.
//!
//! The main result is the busiest thread's CPU time per operation, which limits a node's throughput on a
//! machine with enough cores.

use std::collections::BTreeMap;

use anyhow::Context;
use gramme_testkit::TestCluster;
use xtask::run::markdown;

use super::common::{BenchResult, median, thread_cpu_times};

/// The number of requests in flight, high enough to keep every worker thread busy.
const IN_FLIGHT: &str = "600";

pub(super) fn run(
    gramme: &std::path::Path,
    shard_counts: &[u8],
    nodes: usize,
    rounds: usize,
) -> anyhow::Result<()> {
    let mut results: BTreeMap<(&str, u8), Vec<[f64; 2]>> = BTreeMap::new();
    // Each connection is served by one thread, so use one client per worker thread.
    let clients = shard_counts.iter().max().context("no worker thread counts were given")?.to_string();
    for _ in 0..rounds {
        for &count in shard_counts {
            let directory = tempfile::tempdir()?;
            let args = ["--worker-threads", &count.to_string()];
            let dev = TestCluster::builder(nodes)
                .binary(gramme)
                .directory(&directory.path().join("cluster"))
                .start_dev(&args)?;
            BenchResult::run(
                gramme,
                &dev,
                &["--workload", "insert", "--prefix", "x", "--keys", "5000", "--once"],
            )?;
            let processes: Vec<u32> = (0..nodes).map(|at| dev.node_pid(at)).collect();
            for workload in ["put", "get"] {
                let load = [
                    "--workload",
                    workload,
                    "--concurrency",
                    IN_FLIGHT,
                    "--clients",
                    &clients,
                    "--keys",
                    "5000",
                    "--duration",
                    "3s",
                ];
                let prefix: &[&str] = if workload == "get" { &["--prefix", "x"] } else { &[] };
                let before = thread_cpu_times(&processes)?;
                let result = BenchResult::run(gramme, &dev, &[&load[..], prefix].concat())?;
                let after = thread_cpu_times(&processes)?;
                let operations = result.metric("operations")?;
                let used = after.iter().map(|(thread, time)| {
                    let before = before.get(thread).copied().unwrap_or_default();
                    (thread.0, (time - before) as f64 / 1_000.0 / operations)
                });
                let mut busiest = BTreeMap::<u32, f64>::new();
                let mut all = 0.0;
                for (process, used) in used {
                    all += used;
                    let max = busiest.entry(process).or_default();
                    *max = max.max(used);
                }
                let busiest = busiest.values().sum::<f64>() / nodes as f64;
                results.entry((workload, count)).or_default().push([busiest, all]);
            }
        }
    }
    print_table(&results, shard_counts)
}

fn print_table(results: &BTreeMap<(&str, u8), Vec<[f64; 2]>>, shard_counts: &[u8]) -> anyhow::Result<()> {
    let mut table = markdown([
        "operation",
        "worker threads",
        "busiest thread of a node, µs",
        "ratio",
        "all nodes, µs",
        "ratio",
    ]);
    let median =
        |samples: &[[f64; 2]], column: usize| median(samples.iter().map(|both| both[column]).collect());
    for ((workload, count), samples) in results {
        let first = results
            .get(&(workload, shard_counts[0]))
            .context("the result for the first thread count is missing")?;
        let [busiest, all] =
            [0, 1].map(|column| (median(samples, column), median(samples, column) / median(first, column)));
        table.add_row([
            (*workload).to_owned(),
            count.to_string(),
            format!("{:.1}", busiest.0),
            format!("{:.2}", busiest.1),
            format!("{:.0}", all.0),
            format!("{:.2}", all.1),
        ]);
    }
    println!("{}", table.trim_fmt());
    Ok(())
}
