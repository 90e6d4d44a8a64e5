//! Command-line arguments of the simulator.
//!
//! `cargo xtask` also compiles this file, so that it can print the help without building the simulator.

use std::path::PathBuf;

use clap::Parser;

/// Run deterministic cluster simulations, one thread per seed.
///
/// Exits with 0 if no invariant was violated, 1 if the simulator could not run, and otherwise with the code
/// of the first violated invariant: 10 durability, 11 freshness, 12 causality, 13 integrity, 14 siblings, 15
/// dot-uniqueness, 16 stability, 17 convergence, 18 bounds, 19 liveness, 20 protocol, 21 panic, 22
/// properties, 23 clocks, 24 sessions, 25 expiry, 26 linearizability, 27 availability.
#[derive(Debug, Parser)]
pub(crate) struct Args {
    /// Run only this seed and print its settings
    #[arg(long, conflicts_with = "seeds")]
    pub(crate) seed: Option<u64>,
    /// Number of seeds to run
    #[arg(long, default_value_t = 100)]
    pub(crate) seeds: u64,
    /// First seed to run
    #[arg(long, default_value_t = 1)]
    pub(crate) from: u64,
    /// Client operations per seed; with 0, only the availability phase runs
    #[arg(long, default_value_t = 5_000)]
    pub(crate) operations: u64,
    /// Faults to enable instead of those derived from the seed: comma-separated names, all, or none
    #[arg(long)]
    pub(crate) faults: Option<String>,
    /// Number of clients [default: derived from the seed]
    #[arg(long)]
    pub(crate) clients: Option<usize>,
    /// Number of keys [default: derived from the seed]
    #[arg(long)]
    pub(crate) keys: Option<usize>,
    /// Send almost all operations to strict keys
    #[arg(long)]
    pub(crate) strict: bool,
    /// Run only the check of transactions on several keys
    #[arg(long)]
    pub(crate) transactions: bool,
    /// Run only the check of what a backlog costs on narrow links
    #[arg(long, conflicts_with = "transactions")]
    pub(crate) backlog: bool,
    /// Run only the check of a cluster with sites
    #[arg(long, conflicts_with_all = ["transactions", "backlog"])]
    pub(crate) sites: bool,
    /// Upgrade and downgrade nodes in every run, or with `=false` in none [default: in a quarter of the seeds]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) mixed_versions: Option<bool>,
    /// Do not search for a shorter run that violates the same invariant
    #[arg(long)]
    pub(crate) no_shrink: bool,
    /// File to save the run's history to, as JSON Lines
    #[arg(long, requires = "seed")]
    pub(crate) history: Option<PathBuf>,
    /// Check a saved history instead of running seeds
    #[arg(long, value_name = "HISTORY", conflicts_with_all = ["seed", "seeds"])]
    pub(crate) check: Option<PathBuf>,
    /// Plant each known bug in turn and count the seeds until a checker detects it (requires a build with
    /// --cfg gramme_planted, which `cargo xtask sim --planted` makes)
    #[arg(long)]
    pub(crate) planted: bool,
    /// Plant only the bugs whose description contains this text
    #[arg(long, requires = "planted")]
    pub(crate) only: Option<String>,
}
