//! Starts the simulator, on request with planted bugs.

use std::process::Command;

use anyhow::Context;

use crate::run;

/// The simulator's own arguments, so that `--help` and mistakes need no build.
#[path = "../../crates/sim/src/args.rs"]
#[allow(dead_code, reason = "the simulator reads them")]
mod args;

pub(crate) use args::Args;

/// The target directory of builds with planted bugs. In the usual directory, their flags would cause full rebuilds.
const PLANTED_TARGET_DIR: &str = "target/planted";
/// From so many seeds on, a build that is optimised pays for itself.
const MIN_SEEDS_FOR_SOAK_PROFILE: u64 = 300;

/// Runs `gramme-sim` with the arguments of this process, and ends with its exit code, which names the broken promise.
pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let mut command = if args.planted {
        let mut command = run::cargo_command();
        command.args(["run", "--locked", "--profile", "soak", "--package", "gramme-sim", "--"]);
        command.env("RUSTFLAGS", "--cfg gramme_planted");
        command.env("CARGO_TARGET_DIR", run::root().join(PLANTED_TARGET_DIR));
        command
    } else {
        // With assertions and checks for overflow. The seeds look for what breaks them, too.
        let profile = if args.seeds >= MIN_SEEDS_FOR_SOAK_PROFILE { "soak" } else { "dev" };
        Command::new(run::build_as("gramme-sim", &["--bin", "gramme-sim"], profile)?)
    };
    let status = command.args(std::env::args_os().skip(2)).current_dir(run::root()).status();
    std::process::exit(status.context("cannot start the simulator")?.code().unwrap_or(1))
}
