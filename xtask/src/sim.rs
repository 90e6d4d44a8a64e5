//! `cargo xtask sim`: builds and runs the simulator, optionally with planted bugs.

use std::process::{Command, Stdio};

use anyhow::Context;

use crate::run;

/// The simulator's argument definitions, included here so that `--help` and usage errors do not require
/// building it.
#[path = "../../crates/sim/src/args.rs"]
#[allow(dead_code, reason = "the fields are read by the simulator")]
mod args;

pub(crate) use args::Args;

/// The target directory for builds with planted bugs. In the default directory, their flags would cause full
/// rebuilds.
const PLANTED_TARGET_DIR: &str = "target/planted";
/// The minimum number of seeds for which an optimized build saves more time than it takes to compile.
const MIN_SEEDS_FOR_SOAK_PROFILE: u64 = 300;

/// Runs `gramme-sim` with this process's arguments, and exits with its exit code, which identifies the
/// violated invariant.
pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let mut command = if args.planted {
        run_scripted_tests(args.only.as_deref().unwrap_or_default())?;
        let mut command = planted_cargo();
        command.args(["run", "--locked", "--profile", "soak", "--package", "gramme-sim", "--"]);
        command
    } else {
        // Both profiles enable debug assertions and overflow checks, so the simulation tests those too.
        let profile = if args.seeds >= MIN_SEEDS_FOR_SOAK_PROFILE { "soak" } else { run::CI_PROFILE };
        Command::new(run::build_as("gramme-sim", &["--bin", "gramme-sim"], profile)?)
    };
    let status = command.args(std::env::args_os().skip(2)).current_dir(run::root()).status();
    std::process::exit(status.context("cannot start the simulator")?.code().unwrap_or(1))
}

/// Returns a cargo command that builds with planted bugs.
fn planted_cargo() -> Command {
    let mut command = run::cargo_command();
    command.env("RUSTFLAGS", "--cfg gramme_planted");
    command.env("CARGO_TARGET_DIR", run::root().join(PLANTED_TARGET_DIR));
    command
}

/// Checks that the scripted tests of a replica detect their planted bugs whose description contains `only`.
fn run_scripted_tests(only: &str) -> anyhow::Result<()> {
    let mut command = planted_cargo();
    command.args(["test", "--locked", "--package", "gramme-replica", "--test", "replica", "--"]);
    command.args(["--ignored", "--exact", "strict::scripts_detect_planted_bugs"]);
    command.env("GRAMME_PLANTED", only).current_dir(run::root()).stderr(Stdio::inherit());
    let output = command.output().context("cannot start cargo")?;
    let text = String::from_utf8_lossy(&output.stdout);
    // A filter that matches no test also exits with success.
    anyhow::ensure!(
        text.contains("ok. 1 passed"),
        "the scripted tests did not detect their planted bugs\n{text}"
    );
    Ok(())
}
