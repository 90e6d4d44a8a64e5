//! `cargo xtask bench`: the benchmarks that produce the tables in `docs/benchmarks.md`.

mod admission;
mod commands;
pub(crate) mod common;
mod dataset;
mod engines;
mod etcd;
mod failover;
mod grpc;
mod indexes;
mod instructions;
mod link;
mod load;
mod memory;
mod mixed;
mod movement;
mod nodes;
mod servers;
mod strict;
mod table;
mod tail;

use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;

use clap::{Args as ClapArgs, Subcommand};
use xtask::run::build;

use self::common::RowSelection;
use self::servers::{Comparison, MAX_WORKER_THREADS, WORKER_THREADS};

#[derive(Debug, ClapArgs)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Args {
    /// Measure this `gramme` binary instead of building one
    #[arg(long, global = true, value_name = "PROGRAM")]
    binary: Option<PathBuf>,
    /// Number of worker threads per node (default: one per core, as in production)
    #[arg(long, global = true, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=i64::from(MAX_WORKER_THREADS)))]
    worker_threads: Option<u8>,
    #[command(subcommand)]
    what: Option<BenchCommand>,
    #[command(flatten)]
    rows: RowSelection,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Measure the CPU time of every Redis command, and of HTTP, the Rust client and the CLI
    Commands(commands::Options),
    /// Count the allocations and instructions of requests, and compare them with docs/benchmarks.md
    Path {
        /// Use the test build instead of the `dist` profile (the baseline requires the environment variables
        /// of .ci/run)
        #[arg(long)]
        test_build: bool,
    },
    /// Measure how a threefold overload affects clients
    Admission,
    /// Measure the repair after an outage, the recovery of a lost disk, adding a node, and a restart
    Movement(movement::Options),
    /// Measure the bytes per command between two sites, beside Valkey's replication (default: one worker per node)
    Link(link::Options),
    /// Measure the startup time and idle CPU usage of large clusters on this machine
    Nodes {
        /// Cluster sizes to measure, in sequence
        #[arg(default_values_t = [10, 40, 70])]
        nodes: Vec<usize>,
    },
    /// Measure tail latency at 4,000 requests per second, on a new cluster for each run
    Tail {
        #[command(flatten)]
        comparison: Comparison,
        /// Number of runs for each server
        #[arg(long, default_value = "3")]
        rounds: NonZeroUsize,
        /// Duration of each run, in seconds. Runs of more than 30 seconds also report background work
        #[arg(long, default_value = "6")]
        seconds: NonZeroU32,
    },
    /// Measure the CPU time of GET and SET on random keys of 1 kB, on one node
    Mixed {
        #[command(flatten)]
        comparison: Comparison,
        /// Number of keys
        #[arg(long, default_value = "200000")]
        keys: NonZeroUsize,
        /// Percentage of SET among the commands
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(0..=100))]
        write_percent: u32,
        /// Number of slices for each server
        #[arg(long, default_value = "60")]
        rounds: NonZeroUsize,
    },
    /// Measure the memory of a node after 200,000 keys of 1 kB were written, read and backed up
    Memory {
        /// Also measure this `gramme` binary
        #[arg(long, value_name = "PROGRAM")]
        against: Option<PathBuf>,
    },
    /// Compare compare-and-set on strict keys with a plain put and with etcd's transaction (needs etcd)
    Strict {
        /// The etcd server to compare with
        #[arg(long, value_name = "PROGRAM", default_value = "etcd")]
        etcd: PathBuf,
    },
    /// Measure the build time of secondary indexes, and the cost of writes and queries
    Indexes(indexes::Options),
    /// Compare the results of index queries with those of SQLite, while nodes are killed, wiped and added
    IndexesSqlite(indexes::Options),
    /// Measure client latency and errors when one node is dead, has a slow disk or loses packets, beside etcd
    Failover(failover::Options),
    /// Measure the throughput of three saturated nodes without a fault, and how often they become degraded
    Saturation {
        /// Also measure this `gramme` binary
        #[arg(long, value_name = "PROGRAM")]
        against: Option<PathBuf>,
        /// Duration of the load for each build
        #[arg(long, default_value = "10")]
        minutes: NonZeroU32,
    },
    /// Compare the storage engines by insert rate, read cost, memory, disk usage and startup time
    Engines {
        /// Number of keys
        #[arg(long, default_value_t = 1_000_000)]
        keys: u64,
        /// Measure only this engine
        #[arg(long)]
        only: Option<String>,
    },
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    if let Some(threads) = args.worker_threads {
        WORKER_THREADS.get_or_init(|| threads);
    }
    let gramme = || args.binary.clone().map_or_else(gramme, Ok);
    match &args.what {
        None => table::run(&gramme()?, &args.rows),
        Some(BenchCommand::Commands(options)) => commands::run(&gramme()?, options),
        Some(BenchCommand::Path { test_build }) => instructions::run(*test_build),
        Some(BenchCommand::Admission) => admission::run(&gramme()?),
        Some(BenchCommand::Movement(options)) => movement::run(&gramme()?, options),
        Some(BenchCommand::Link(options)) => link::run(&gramme()?, options),
        Some(BenchCommand::Nodes { nodes }) => nodes::run(&gramme()?, nodes),
        Some(BenchCommand::Indexes(options)) => indexes::cost::run(&gramme()?, options),
        Some(BenchCommand::IndexesSqlite(options)) => indexes::differential::run(&gramme()?, options),
        Some(BenchCommand::Tail { comparison, rounds, seconds }) => {
            tail::run(&comparison.programs(&gramme()?), rounds.get(), seconds.get())
        }
        Some(BenchCommand::Mixed { comparison, keys, write_percent, rounds }) => {
            mixed::run(&comparison.programs(&gramme()?), keys.get(), *write_percent, rounds.get())
        }
        Some(BenchCommand::Memory { against }) => memory::run(&gramme()?, against.as_deref()),
        Some(BenchCommand::Strict { etcd }) => strict::run(&gramme()?, etcd),
        Some(BenchCommand::Failover(options)) => failover::run(&gramme()?, options),
        Some(BenchCommand::Saturation { against, minutes }) => {
            failover::saturation::run(&gramme()?, against.as_deref(), minutes.get())
        }
        Some(BenchCommand::Engines { keys, only }) => engines::run(&gramme()?, *keys, only.as_deref()),
    }
}

fn gramme() -> anyhow::Result<PathBuf> {
    build("gramme-node", &["--bin", "gramme"], true)
}
