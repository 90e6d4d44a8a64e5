//! `cargo xtask cluster`: end-to-end tests with real node processes.
//!
//! The tests check that clusters behave as documented while nodes are killed, isolated and restarted.

mod address_change;
mod auth;
mod backup;
mod causality;
mod cloned_node;
mod command_line;
pub(crate) mod containers;
pub(crate) mod dev;
mod disaster_recovery;
mod disks;
mod errors;
mod files;
pub(crate) mod fixtures;
pub(crate) mod groups;
mod healing;
mod hostile_clients;
pub(crate) mod http;
mod interface;
mod jepsen;
mod lifecycle;
mod linearizability;
mod openapi;
mod operations;
mod overwrites;
mod own_certificate;
pub(crate) mod packages;
pub(crate) mod ports;
pub(crate) mod processes;
mod production_guide;
pub(crate) mod programs;
mod protocol;
pub(crate) mod proxy;
mod recipes;
pub(crate) mod redis;
mod riak;
mod ring;
mod small_disk;
mod split_brain;
mod strict_http;
mod syscalls;
mod tombstone_gc;
mod unsafe_recovery;
mod upgrade;
mod watches;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args as ClapArgs;

pub(crate) use programs::Programs;

use crate::run::build;

#[derive(Debug, ClapArgs)]
#[command(group = clap::ArgGroup::new("timed").args(["jepsen", "linearizability"]))]
#[command(group = clap::ArgGroup::new("with_redis").args(["differential", "migration"]))]
pub(crate) struct Args {
    /// Test optimized builds (the `dist` profile)
    #[arg(long)]
    release: bool,
    /// Test this `gramme` binary instead of building one
    #[arg(long, value_name = "PROGRAM")]
    binary: Option<std::path::PathBuf>,
    /// Run only tests whose name contains NAME
    #[arg(long, value_name = "NAME")]
    only: Option<String>,
    /// Print the names of the tests
    #[arg(long)]
    list: bool,
    /// Run only the Jepsen-style test, which records and checks a client history while nodes are killed,
    /// paused and isolated
    #[arg(long, conflicts_with = "only")]
    jepsen: bool,
    /// Run only the test that checks strict keys for linearizability under kills, pauses, network partitions,
    /// disk loss and rebalancing
    #[arg(long, conflicts_with_all = ["only", "recipes", "differential", "upgrade_from"])]
    linearizability: bool,
    /// Use plain keys instead of strict keys, and succeed only if a history is not linearizable
    #[arg(long, requires = "linearizability")]
    plain: bool,
    /// Duration of the run, in seconds. With --jepsen and an hour or more, no node is killed in the second half,
    /// and memory and disk usage must stop growing
    #[arg(long, requires = "timed", default_value_t = 60)]
    seconds: u64,
    /// Number of nodes
    #[arg(long, requires = "jepsen", default_value_t = 5)]
    nodes: usize,
    /// Storage engine of the nodes
    #[arg(long, requires = "jepsen", default_value = "fjall")]
    engine: String,
    /// Number of recorded client requests per second
    #[arg(long, requires = "jepsen", default_value_t = 200)]
    rate: u32,
    /// File to save the history to
    #[arg(long, requires = "jepsen")]
    history: Option<std::path::PathBuf>,
    /// Run only the recipes and the tests of third-party Redis libraries (needs Python, Node.js, their package
    /// registries, redis-cli, and Debian's PHP packages)
    #[arg(long, conflicts_with_all = ["only", "jepsen"])]
    recipes: bool,
    /// Run only the differential test, which compares the replies to random commands and to a corpus of
    /// scripts with those of Redis or Valkey
    #[arg(long, conflicts_with_all = ["only", "jepsen", "recipes", "upgrade_from"])]
    differential: bool,
    /// Run only the migration of many keys from Redis or Valkey to Gramme and back
    #[arg(long, conflicts_with_all = ["only", "jepsen", "linearizability", "recipes", "upgrade_from"])]
    migration: bool,
    /// Redis or Valkey server to compare with
    #[arg(long, requires = "with_redis", value_name = "PROGRAM", default_value = "redis-server")]
    reference: String,
    /// Seed of the random commands (default: a random seed)
    #[arg(long, requires = "differential")]
    seed: Option<u64>,
    /// Number of keys that receive random commands in each version of the protocol (default: 300), or that
    /// are migrated (default: 1,000,000)
    #[arg(long, requires = "with_redis")]
    keys: Option<usize>,
    /// Run only a rolling upgrade from this `gramme` binary, tag or commit, under client load
    #[arg(long, value_name = "PROGRAM|REVISION", conflicts_with_all = ["only", "jepsen"])]
    upgrade_from: Option<String>,
}

type Test = fn(&Programs) -> anyhow::Result<()>;

const TESTS: &[(&str, Test)] = &[
    ("interface", interface::run),
    ("readme", operations::readme),
    ("quick-start", operations::quick_start),
    ("riak", riak::run),
    ("redis-replies", redis::replies::run),
    ("redis-limits", redis::limits::run),
    ("redis-diagnostics", redis::diagnostics::run),
    ("redis-races", redis::races::run),
    ("redis-failover", redis::races::failover),
    ("redis-sentinel", redis::sentinel::run),
    ("redis-migration", redis::migration::short),
    ("redis-pubsub", redis::pubsub::run),
    ("redis-scripts", redis::scripts::run),
    ("redis-script-limits", redis::scripts::limits),
    ("one-client", redis::limits::one_client),
    ("hostile-clients", hostile_clients::run),
    ("redis-network-partitions", redis::network_partitions::run),
    ("redis-own-writes", redis::network_partitions::own_writes),
    ("redis-strict-keys", redis::strict_keys::run),
    ("data-types", operations::data_types),
    ("groups", groups::run),
    ("groups-docs", operations::groups),
    ("watches", watches::run),
    ("protocol", protocol::run),
    ("errors", errors::run),
    ("causality", causality::run),
    ("overwrites", overwrites::run),
    ("cloned-node", cloned_node::run),
    ("command-line", command_line::run),
    ("files", files::run),
    ("fixtures", fixtures::run),
    ("healing", healing::run),
    ("tombstone-gc", tombstone_gc::run),
    ("lifecycle", lifecycle::run),
    ("address-change", address_change::run),
    ("ring", ring::run),
    ("upgrade", upgrade::run),
    ("production-guide", production_guide::run),
    ("access", operations::access),
    ("containers", containers::run),
    ("packages", packages::run),
    ("backup", backup::run),
    ("strict-http", strict_http::run),
    ("backup-docs", operations::backup),
    ("unsafe-recovery", unsafe_recovery::run),
    ("disaster-recovery", disaster_recovery::run),
    ("split-brain", split_brain::run),
    ("operations", operations::run),
    ("recovery-docs", operations::losses),
    ("two-sites", operations::two_sites),
    ("auth", auth::run),
    ("own-certificate", own_certificate::run),
    ("syscalls", syscalls::run),
    ("disks", disks::run),
    ("small-disk", small_disk::run),
    ("jepsen", jepsen::short),
    ("linearizability", linearizability::short),
];

/// Tests that spend most of their time waiting for timeouts. They run on a second thread, in parallel with
/// the other tests.
const MOSTLY_IDLE_TESTS: [&str; 8] = [
    "protocol",
    "healing",
    "tombstone-gc",
    "unsafe-recovery",
    "disaster-recovery",
    "split-brain",
    "disks",
    "fixtures",
];

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let is_wanted = |name: &str| args.only.as_ref().is_none_or(|only| name.contains(only.as_str()));
    let tests: Vec<_> = TESTS.iter().copied().filter(|(name, _)| is_wanted(name)).collect();
    let names = |tests: &[(&'static str, Test)]| tests.iter().map(|(name, _)| *name).collect::<Vec<_>>();
    ensure!(!tests.is_empty(), "--only matches no test; available tests: {}", names(TESTS).join(", "));
    if args.list {
        println!("{}", names(&tests).join("\n"));
        return Ok(());
    }
    let previous = args.upgrade_from.as_deref().map(upgrade::previous_binary).transpose()?;
    let programs = Programs {
        gramme: match &args.binary {
            Some(binary) => binary.canonicalize()?,
            None => build("gramme-node", &["--bin", "gramme"], args.release)?,
        },
        files: build("gramme-client", &["--example", "files"], args.release)?,
        cart: build("gramme-client", &["--example", "cart"], args.release)?,
        sim: build("gramme-sim", &["--bin", "gramme-sim"], args.release)?,
        test_next: (!args.release && args.binary.is_none())
            .then(|| build("gramme-client", &["--example", "test_next"], false))
            .transpose()?,
        is_filtered: args.only.is_some(),
    };
    if args.recipes {
        return recipes::run(&programs);
    }
    if args.differential {
        let seed = args.seed.unwrap_or_else(rand::random);
        return redis::differential::run(&programs, &args.reference, seed, args.keys.unwrap_or(300));
    }
    if args.migration {
        return redis::migration::long(&programs, &args.reference, args.keys.unwrap_or(1_000_000));
    }
    if args.jepsen {
        let (duration, keep) = (Duration::from_secs(args.seconds), args.history.as_deref());
        return jepsen::run(&programs, args.nodes, &args.engine, duration, args.rate, keep);
    }
    if args.linearizability {
        return linearizability::run(&programs, Duration::from_secs(args.seconds), args.plain);
    }
    if let Some(previous) = previous {
        return upgrade::run_from(&previous, &programs.gramme);
    }
    let (waiting, others): (Vec<_>, Vec<_>) =
        tests.iter().partition(|(name, _)| MOSTLY_IDLE_TESTS.contains(name));
    let has_failed = AtomicBool::new(false);
    let run_all = |tests: &[&(&str, Test)]| {
        for (name, test) in tests.iter().take_while(|_| !has_failed.load(Ordering::Relaxed)) {
            let started_at = Instant::now();
            println!("cluster test {name}");
            let result = test(&programs).with_context(|| format!("cluster test {name} failed"));
            result.inspect_err(|_| has_failed.store(true, Ordering::Relaxed))?;
            println!("cluster test {name} passed in {:.1} s", started_at.elapsed().as_secs_f64());
        }
        anyhow::Ok(())
    };
    std::thread::scope(|scope| {
        let background = scope.spawn(|| run_all(&waiting));
        run_all(&others)?;
        background.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    println!("{} passed, 0 failed", tests.len());
    Ok(())
}
