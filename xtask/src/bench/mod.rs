//! Benchmarks: the tables of `docs/benchmarks.md`.

mod admission;
pub(crate) mod common;
mod compare;
mod engines;
mod failover;
mod groups;
mod instructions;
mod nodes;
mod rebalance;
mod redis;
mod shards;
mod store;
mod table;

use std::path::PathBuf;

use clap::{Args as ClapArgs, Subcommand};

use self::common::{RowSelection, example};
use crate::run::build;

#[derive(Debug, ClapArgs)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    what: Option<BenchCommand>,
    #[command(flatten)]
    rows: RowSelection,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Count the allocations and instructions of a put and a get, and compare them with docs/benchmarks.md
    Path {
        /// Count in the build of the tests instead of the `dist` profile; the recorded counts need the variables of .ci/run
        #[arg(long)]
        test_build: bool,
    },
    /// Measure the cost and speed of gossip in simulations of 10, 100 and 1,000 members
    Gossip,
    /// Measure what an exchange between two replicas reads and sends, and the cost of the hash tree
    Antientropy,
    /// Measure how a full repair, and three times the load that the cluster can handle, affect clients
    Admission {
        /// Number of keys to repair
        #[arg(long, default_value_t = 50_000)]
        keys: u64,
    },
    /// Measure the cost of adding a node, and of a large ring
    Rebalance {
        /// Number of keys in the cluster
        #[arg(long, default_value_t = 50_000)]
        keys: u64,
    },
    /// Measure when many nodes on this machine have found each other, and what they cost while nothing happens
    Nodes {
        /// How many nodes, one cluster after the other
        #[arg(default_values_t = [10, 40, 100])]
        nodes: Vec<usize>,
    },
    /// Measure how the worker threads of a node share its work
    Workers {
        /// How many worker threads, one cluster after the other
        #[arg(default_values_t = [1, 2, 4])]
        worker_threads: Vec<u8>,
        /// How many nodes each cluster has
        #[arg(long, default_value_t = 3)]
        nodes: usize,
        /// Number of runs for each
        #[arg(long, default_value_t = 3)]
        rounds: usize,
    },
    /// Measure the Redis interface beside the native client, and Redis and Valkey if they are installed (needs redis-benchmark)
    Redis,
    /// Measure a page of a group beside a get and a listing, and what a busy group costs anti-entropy
    Groups {
        /// How long the group is written
        #[arg(long, default_value_t = 600)]
        seconds: u64,
    },
    /// Measure what clients notice when one of three nodes is killed or paused
    Failover,
    /// Measure what depends on the amount of data: new keys, cold reads, starting a node
    Store {
        /// Number of keys
        #[arg(long, default_value_t = 300_000)]
        keys: u64,
    },
    /// Compare the storage engines: new keys at full speed, reads, memory, disk, starts
    Engines {
        /// Number of keys
        #[arg(long, default_value_t = 1_000_000)]
        keys: u64,
        /// Measure only this engine
        #[arg(long)]
        only: Option<String>,
    },
    /// Alternate between this build and another, and print the ratios
    Against {
        /// The other build's `gramme` program
        program: PathBuf,
        /// Load the other build with its own `gramme bench`, if it does not understand this one's
        #[arg(long)]
        own_load: bool,
        /// Number of runs for each build
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        #[command(flatten)]
        rows: RowSelection,
    },
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    match &args.what {
        None => table::run(&gramme()?, &args.rows),
        Some(BenchCommand::Path { test_build }) => instructions::run(*test_build),
        Some(BenchCommand::Gossip) => example("gramme-gossip", "measure"),
        Some(BenchCommand::Antientropy) => example("gramme-replica", "repair_cost"),
        Some(BenchCommand::Admission { keys }) => admission::run(&gramme()?, *keys),
        Some(BenchCommand::Rebalance { keys }) => rebalance::run(&gramme()?, *keys),
        Some(BenchCommand::Nodes { nodes }) => nodes::run(&gramme()?, nodes),
        Some(BenchCommand::Workers { worker_threads, nodes, rounds }) => {
            shards::run(&gramme()?, worker_threads, *nodes, *rounds)
        }
        Some(BenchCommand::Groups { seconds }) => groups::run(&gramme()?, *seconds),
        Some(BenchCommand::Redis) => redis::run(&gramme()?, 3),
        Some(BenchCommand::Failover) => failover::run(&gramme()?),
        Some(BenchCommand::Store { keys }) => store::run(&gramme()?, *keys),
        Some(BenchCommand::Engines { keys, only }) => engines::run(&gramme()?, *keys, only.as_deref()),
        Some(BenchCommand::Against { program, own_load, rounds, rows }) => {
            compare::run(&gramme()?, program, *own_load, *rounds, rows)
        }
    }
}

fn gramme() -> anyhow::Result<PathBuf> {
    build("gramme-node", &["--bin", "gramme"], true)
}
