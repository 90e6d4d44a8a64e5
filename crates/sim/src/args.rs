//! The arguments of the simulator. `cargo xtask` compiles this file too, so that it can explain them without building the
//! simulator.

use std::path::PathBuf;

use clap::Parser;

/// Simulate whole clusters, each in one thread and from one seed.
///
/// Exits with 0 if no invariant was violated, 1 if it could not run, and otherwise with the number of the first
/// violated invariant: 10 durability, 11 freshness, 12 causality, 13 integrity, 14 siblings, 15 dot-uniqueness,
/// 16 stability, 17 convergence, 18 bounds, 19 liveness, 20 protocol, 21 panic, 22 properties, 23 clocks, 24 sessions,
/// 25 expiry.
#[derive(Debug, Parser)]
pub(crate) struct Args {
    /// Run this one seed, and print its settings
    #[arg(long, conflicts_with = "seeds")]
    pub(crate) seed: Option<u64>,
    /// Number of seeds to run
    #[arg(long, default_value_t = 100)]
    pub(crate) seeds: u64,
    /// The first seed
    #[arg(long, default_value_t = 1)]
    pub(crate) from: u64,
    /// Client operations per seed
    #[arg(long, default_value_t = 5_000)]
    pub(crate) operations: u64,
    /// Enable these faults instead of the seed's own: names separated by commas, all, or none
    #[arg(long)]
    pub(crate) faults: Option<String>,
    /// Number of clients, instead of the seed's own
    #[arg(long)]
    pub(crate) clients: Option<usize>,
    /// Number of keys, instead of the seed's own
    #[arg(long)]
    pub(crate) keys: Option<usize>,
    /// Do not search for a shorter run that breaks the same promise
    #[arg(long)]
    pub(crate) no_shrink: bool,
    /// Save the run's history to this file, as lines of JSON
    #[arg(long, requires = "seed")]
    pub(crate) history: Option<PathBuf>,
    /// Judge a saved history instead of running seeds
    #[arg(long, value_name = "HISTORY", conflicts_with_all = ["seed", "seeds"])]
    pub(crate) check: Option<PathBuf>,
    /// Plant one known bug after the other, and count the seeds until a checker finds it (needs a build with --cfg
    /// gramme_planted, which `cargo xtask sim --planted` makes)
    #[arg(long)]
    pub(crate) planted: bool,
    /// Plant only bugs with this in their name
    #[arg(long, requires = "planted")]
    pub(crate) only: Option<String>,
}
