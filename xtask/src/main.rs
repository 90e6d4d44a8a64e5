//! `cargo xtask`: the task runner for builds, lints, tests and benchmarks.
//!
//! It runs the workspace's binaries, but does not depend on any of its crates.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "command-line tool")]

mod archives;
mod bench;
mod book;
mod browser;
mod cluster;
mod doc_lint;
mod figures;
mod frozen;
mod fuzz;
mod layers;
mod lint;
mod names;
mod no_std;
mod release;
mod run;
mod sim;
mod soak;
mod test;
mod tools;
mod validate;

use clap::{Parser, Subcommand};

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
    /// Check the layers and stability markers of the crates
    Layers,
    /// Run end-to-end tests against real node processes, with fault injection
    Cluster(cluster::Args),
    Sim(sim::Args),
    /// Check that stored rows and disk usage level off under a steady load of deleted and expiring keys
    Soak(soak::Args),
    /// Benchmark a three-node cluster and print the tables for docs/benchmarks.md
    Bench(bench::Args),
    /// Fuzz every decoder (needs a C++ compiler)
    Fuzz(fuzz::Args),
    /// Test the web console in Chromium and take screenshots (needs Chromium and Node.js)
    Browser,
    /// Regenerate the figures and the Dynamo paper results in docs/
    Figures,
    /// Build the documentation of all crates, and a book of docs/ (needs mdbook)
    Doc,
    /// Regenerate the CLI reference and the metrics reference in docs/, and the interface snapshots
    Reference,
    /// Regenerate the fixtures of the current release, which later releases must be able to read
    Fixtures,
    /// Pack the crates, and compile the first example of each from its archive
    Archives,
    /// Build or test the archives, Debian packages, wheels, container image and Helm chart of a release
    Release(release::Args),
    /// Check the chart, systemd unit, metrics, workflows and other files with third-party validators (needs micromamba)
    Validate(validate::Args),
}

fn main() -> anyhow::Result<()> {
    match Cli::parse().command {
        Command::Test(args) => test::run(&args),
        Command::Lint => lint::run(),
        Command::Fix => lint::fix(),
        Command::Layers => layers::run(),
        Command::Cluster(args) => cluster::run(&args),
        Command::Sim(args) => sim::run(&args),
        Command::Soak(args) => soak::run(&args),
        Command::Bench(args) => bench::run(&args),
        Command::Fuzz(args) => fuzz::run(&args),
        Command::Browser => browser::run(),
        Command::Figures => figures::run(),
        Command::Doc => doc(),
        Command::Reference => reference(),
        Command::Fixtures => cluster::fixtures::generate::run(),
        Command::Archives => archives::run(),
        Command::Release(args) => release::run(&args),
        Command::Validate(args) => validate::run(&args),
    }
}

fn doc() -> anyhow::Result<()> {
    let doc = ["doc", "--workspace", "--no-deps", "--locked"];
    run::cargo_with(&doc, &[("RUSTDOCFLAGS", "-D warnings")])?;
    book::make()
}

/// Runs the unit tests that compare the reference pages and snapshots with the code, in the mode in which they rewrite them.
fn reference() -> anyhow::Result<()> {
    let names = ["--", "reference_page_is_current", "snapshot_is_current"];
    let test = [&["test", "--locked", "--lib"], &run::ALL_BUT_XTASK[..], &names];
    run::cargo_with(&test.concat(), &[("UPDATE_REFERENCE", "1")])
}
