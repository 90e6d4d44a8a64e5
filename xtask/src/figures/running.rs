//! The paper's measurements of running systems, repeated on clusters of this machine: table 2, figure 5 and section 6.3. What
//! can be compared is how the rows of a table relate to each other.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use comfy_table::Table;

use crate::bench::common::BenchResult;
use crate::cluster::dev::DevCluster;
use crate::cluster::processes::ProxiedCluster;
use crate::cluster::proxy::PathFaults;
use crate::run::{build, markdown};

/// Each figure is the median of so many runs, which alternate with those of the other rows.
const ROUNDS: usize = 3;
/// Few requests at a time: latencies then show the way of a request, and no queue.
const LOAD: [&str; 6] = ["--concurrency", "4", "--keys", "1000", "--duration", "3s"];
const WORKLOADS: [&str; 2] = ["get", "put"];
/// A cluster, and the nodes that are cut off from the others for a while.
const NODES: usize = 5;
const ISOLATED_NODES: [usize; 2] = [0, 1];
const CARTS: u64 = 500;
const CLIENTS: u64 = 16;

/// The tables, as the page shows them.
pub(super) fn run() -> anyhow::Result<String> {
    let gramme = build("gramme-node", &["--bin", "gramme"], true)?;
    let cluster = DevCluster::bootstrap(&gramme, NODES)?;
    let driven = latencies(
        &gramme,
        &cluster,
        [
            ("by any node", &["--interface", "http"], &["68.9", "3.9", "68.5", "4.02"]),
            (
                "by a client that knows the owners",
                &["--interface", "native"],
                &["30.4", "1.55", "30.4", "1.9"],
            ),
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
        "## Table 2: who coordinates\n\n\
         Latencies in milliseconds with {} requests at a time, over {NODES} nodes on one machine. There a\n\
         further hop costs little, and puts wait for the disk most of the time.\n\n{driven}\n\n\
         ## Figure 5: buffered and synced writes\n\n\
         The same, by the `durability` of the bucket. In the paper's figure, buffered writes take\n\
         a half to a third of the time.\n\n{written}\n\n\
         ## Section 6.3: how many versions a read sees\n\n\
         {CLIENTS} clients change {CARTS} carts at any node for ten seconds, and for two of these {} of the {NODES} nodes are cut \
         off.\n\n{versions}\n",
        LOAD[1],
        ISOLATED_NODES.len()
    ))
}

/// A row's name, the options of its requests, and the paper's figures for it.
type Row<'a> = (&'a str, &'a [&'a str], &'a [&'a str]);

fn latencies(gramme: &Path, cluster: &DevCluster, rows: [Row<'_>; 2]) -> anyhow::Result<Table> {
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

/// How many versions the reads of a shop have seen, with a cut in the run.
fn versions(gramme: &Path) -> anyhow::Result<Table> {
    let cluster = ProxiedCluster::start(gramme, NODES)?;
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        (0..CLIENTS).for_each(|_| drop(scope.spawn(|| shop(&cluster, &is_done))));
        sleep(Duration::from_secs(4));
        for (one, other) in ISOLATED_NODES
            .iter()
            .flat_map(|&one| (ISOLATED_NODES.len()..NODES).map(move |other| (one, other)))
        {
            let blocked = PathFaults { is_blocked: true, ..PathFaults::default() };
            cluster.proxy.set(one, other, blocked);
            cluster.proxy.set(other, one, blocked);
        }
        sleep(Duration::from_secs(2));
        cluster.proxy.heal();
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

/// Reads carts and changes them, at any node. What fails during the cut is left.
fn shop(cluster: &ProxiedCluster, is_done: &AtomicBool) {
    while !is_done.load(Ordering::Relaxed) {
        let node = cluster.http(rand::random_range(0..NODES));
        let cart = format!("/buckets/carts/keys/{}", rand::random_range(0..CARTS));
        let found = node.get(&cart);
        let context = found.as_ref().ok().and_then(|found| found.header("x-gramme-context"));
        let headers: Vec<_> = context.map(|context| ("x-gramme-context", context)).into_iter().collect();
        let _ = node.put(&cart, &headers, b"milk, bread");
    }
}
