//! `cargo xtask`: the task runner for builds, lints, tests and benchmarks.
//!
//! It runs the workspace's binaries, but does not depend on any of its crates.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "command-line tool")]

mod archives;
mod book;
mod doc_lint;
mod fuzz;
mod layers;
mod lint;
mod names;
mod no_std;
mod sim;
mod test;
mod validate;

use clap::{Parser, Subcommand};
use xtask::{cluster, frozen, release, run, tools};

#[derive(Debug, Parser)]
#[command(name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the tests of all crates or of one (with cargo-nextest if it is installed)
    Test(test::Args),
    /// Check formatting, clippy lints, crate layers, documentation and source rules, and report all failures
    Lint,
    /// Format the code, and apply clippy's suggestions
    Fix,
    /// Run end-to-end tests against real node processes, with fault injection
    Cluster(cluster::Args),
    Sim(sim::Args),
    /// Fail each file operation of a storage workload in turn, and check that no acknowledged write is lost
    Sweep(test::SweepArgs),
    /// Check that stored rows and disk usage level off under a steady load of deleted and expiring keys
    Soak(Forwarded),
    /// Run a production cluster with gigabytes of data under load, through operations, failures and a year (needs root)
    Endurance(Forwarded),
    /// Benchmark a three-node cluster and print the tables for docs/benchmarks.md
    Bench(Forwarded),
    /// Fuzz every decoder (needs a C++ compiler)
    Fuzz(fuzz::Args),
    /// Test the web console in Chromium and take screenshots (needs Node.js 26 or micromamba)
    Browser,
    /// Build the documentation of all crates, and a book of docs/ (needs mdbook)
    Doc,
    /// Regenerate files that are derived from the code
    Generate {
        files: GeneratedFiles,
    },
    /// Pack the crates, and compile the first example of each from its archive
    Archives,
    /// Build or test the archives, Debian packages, wheels, container image and Helm chart of a release
    Release(release::Args),
    /// Check the chart, systemd unit, metrics, workflows and other files with third-party validators (needs micromamba)
    Validate(validate::Args),
}

#[derive(Clone, Debug, clap::ValueEnum)]
enum GeneratedFiles {
    /// The CLI reference and the metrics reference in docs/, and the interface snapshots
    Reference,
    /// The fixtures of the current release, which later releases must be able to read
    Fixtures,
    /// The figures and the Dynamo paper results in docs/
    Figures,
}

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
struct Forwarded {
    /// Arguments of the task; `--help` lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<String>,
}

fn main() -> anyhow::Result<()> {
    match Cli::parse().command {
        Command::Test(args) => test::run(&args),
        Command::Lint => lint::run(),
        Command::Fix => lint::fix(),
        Command::Cluster(args) => cluster::run(&args),
        Command::Sim(args) => sim::run(&args),
        Command::Sweep(args) => test::sweep(&args),
        Command::Soak(args) => measure("soak", &args.args),
        Command::Endurance(args) => measure("endurance", &args.args),
        Command::Bench(args) => measure("bench", &args.args),
        Command::Fuzz(args) => fuzz::run(&args),
        Command::Browser => cluster::run_on_demand("browser", &[]),
        Command::Generate { files: GeneratedFiles::Figures } => measure("figures", &[]),
        Command::Doc => doc(),
        Command::Generate { files: GeneratedFiles::Reference } => reference(),
        Command::Generate { files: GeneratedFiles::Fixtures } => cluster::run_on_demand(
            "fixtures::generate",
            &[cluster::path_parameter("OUTPUT", &run::root().join(frozen::FIXTURES))?],
        ),
        Command::Archives => archives::run(),
        Command::Release(args) => release::run(&args),
        Command::Validate(args) => validate::run(&args),
    }
}

/// Runs a task of the benchmark package, and exits with its exit code.
fn measure(task: &str, args: &[String]) -> anyhow::Result<()> {
    const PACKAGE: &str = "gramme-benchmarks";
    let program = if args.iter().any(|arg| arg == "--test-build") {
        // The test build includes the package. Other measurements do not need the rest of that build.
        run::build(PACKAGE, &["--bin", PACKAGE], false)?
    } else if task == "endurance" || args.iter().any(|arg| arg == "commands") {
        // The clients run in that process, and would otherwise use more CPU time than the nodes.
        run::build_as(PACKAGE, &["--bin", PACKAGE], "release")?
    } else {
        run::cargo(&["build", "--locked", "--profile", run::CI_PROFILE, "--package", PACKAGE])?;
        run::target().join(run::CI_PROFILE).join(PACKAGE)
    };
    let status = std::process::Command::new(program).arg(task).args(args).status()?;
    std::process::exit(status.code().unwrap_or(1))
}

fn doc() -> anyhow::Result<()> {
    let doc = ["doc", "--workspace", "--no-deps", "--locked"];
    run::cargo_with(&doc, &[("RUSTDOCFLAGS", "-D warnings")])?;
    book::make()
}

/// Runs the unit tests that compare the reference pages and snapshots with the code, in the mode in which they rewrite them.
fn reference() -> anyhow::Result<()> {
    let names = ["--", "reference_page_is_current", "snapshot_is_current"];
    let test = [&["test", "--locked", "--lib"][..], &names[..]];
    run::cargo_with(&test.concat(), &[("UPDATE_REFERENCE", "1")])
}
