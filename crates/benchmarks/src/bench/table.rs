//! Measures throughput and latency by running `gramme bench` against a new three-node cluster.

use std::path::Path;
use std::process::Child;

use anyhow::ensure;
use gramme_testkit::TestCluster;
use xtask::run::markdown;

use super::common::{BenchResult, RowSelection};
use super::servers::start_dev;

/// The benchmark parameters for one row of the throughput table, in column order.
struct Row {
    interface: &'static str,
    workload: &'static str,
    durability: &'static str,
    size: String,
    in_flight: String,
}

pub(super) fn run(gramme: &Path, selection: &RowSelection) -> anyhow::Result<()> {
    let dev = start_dev(gramme, TestCluster::builder(3))?;
    let mut table = markdown([
        "interface",
        "operation",
        "durability",
        "value",
        "in flight",
        "ops/s",
        "p50 µs",
        "p99 µs",
        "p99.9 µs",
        "CPU µs/op",
    ]);
    for row in selection.rows()? {
        eprintln!("{}", row.name());
        let result = BenchResult::from_child(row.spawn(gramme, &dev, selection.seconds)?)?;
        let mut cells: Vec<String> = row.columns().map(str::to_owned).to_vec();
        for metric in ["operations_per_second", "p50_us", "p99_us", "p999_us", "server_cpu_us_per_operation"]
        {
            cells.push(format!("{:.0}", result.metric(metric)?));
        }
        table.add_row(cells);
    }
    println!("{}", table.trim_fmt());
    Ok(())
}

impl RowSelection {
    /// Returns the rows that match `--only`, or all rows without that option. Fails if no row matches.
    fn rows(&self) -> anyhow::Result<Vec<Row>> {
        let mut rows = all();
        let has = |row: &Row, words: &str| format!(" {} ", row.name()).contains(&format!(" {words} "));
        rows.retain(|row| self.only.as_ref().is_none_or(|only| has(row, only)));
        ensure!(
            !rows.is_empty(),
            "--only matches no row; an example of a row name is \"{}\"",
            all()[0].name()
        );
        Ok(rows)
    }
}

fn all() -> Vec<Row> {
    let mut rows = Vec::new();
    for interface in ["native", "http"] {
        for (workload, durability) in [("put", "fsync"), ("put", "buffered"), ("get", "fsync")] {
            for size in ["100", "1024"] {
                for in_flight in ["1", "16", "64", "256"] {
                    let size = size.to_owned();
                    let in_flight = in_flight.to_owned();
                    rows.push(Row { interface, workload, durability, size, in_flight });
                }
            }
        }
    }
    rows
}

impl Row {
    fn columns(&self) -> [&str; 5] {
        [self.interface, self.workload, self.durability, &self.size, &self.in_flight]
    }

    fn name(&self) -> String {
        self.columns().join(" ")
    }

    fn spawn(&self, gramme: &Path, dev: &TestCluster, seconds: u64) -> anyhow::Result<Child> {
        let [interface, workload, durability, size, in_flight] = self.columns();
        let seconds = format!("{seconds}s");
        let workload_args = ["--interface", interface, "--workload", workload, "--durability", durability];
        let load_args = ["--value-size", size, "--concurrency", in_flight, "--duration", &seconds];
        BenchResult::spawn(gramme, dev, &[workload_args, load_args].concat())
    }
}
