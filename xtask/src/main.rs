//! `cargo xtask`: builds, lints, tests and measures. It runs the programs of the workspace, but links none of its crates.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "it is a command")]

mod archives;
mod bench;
mod book;
mod browser;
mod cluster;
mod doc_lint;
mod figures;
mod fuzz;
mod layers;
mod lint;
mod names;
mod no_std;
mod package;
mod run;
mod sim;
mod test;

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
    /// Check formatting, clippy, crate layers, documentation, and rules of the architecture; reports all mistakes
    Lint,
    /// Format the code, and apply clippy's suggestions
    Fix,
    /// Check the layers, sizes and stability markers of the crates
    Layers,
    /// Test real processes: store files, kill nodes, cause every error
    Cluster(cluster::Args),
    Sim(sim::Args),
    /// Measure a three-node cluster, and print the tables of docs/benchmarks.md
    Bench(bench::Args),
    /// Fuzz every decoder (needs a C++ compiler)
    Fuzz(fuzz::Args),
    /// Look at the console in Chromium while things go wrong (needs Chromium and Node.js)
    Browser,
    /// Draw the pictures of the documentation anew: what two sites do that are cut off, and the paper's figure 8
    Figures,
    /// Build the documentation of all crates, and a book of docs/ (needs mdbook)
    Doc,
    /// Regenerate the CLI reference and the metrics reference in docs/
    Reference,
    /// Pack the crates, and compile the first example of each from its archive
    Archives,
    /// Make a package for Debian and Ubuntu, an image with a compose file, and a chart for Kubernetes
    Package,
}

fn main() -> anyhow::Result<()> {
    match Cli::parse().command {
        Command::Test(args) => test::run(&args),
        Command::Lint => lint::run(),
        Command::Fix => lint::fix(),
        Command::Layers => layers::run(),
        Command::Cluster(args) => cluster::run(&args),
        Command::Sim(args) => sim::run(&args),
        Command::Bench(args) => bench::run(&args),
        Command::Fuzz(args) => fuzz::run(&args),
        Command::Browser => browser::run(),
        Command::Figures => figures::run(),
        Command::Doc => doc(),
        Command::Reference => reference(),
        Command::Archives => archives::run(),
        Command::Package => package::run(),
    }
}

fn doc() -> anyhow::Result<()> {
    let doc = ["doc", "--workspace", "--no-deps", "--locked"];
    run::cargo_with(&doc, &[("RUSTDOCFLAGS", "-D warnings")])?;
    book::make()
}

/// Runs the unit tests that compare the reference pages with the code, in the mode in which they rewrite the pages.
fn reference() -> anyhow::Result<()> {
    let test = [&["test", "--locked", "--lib"], &run::ALL_BUT_XTASK[..], &["reference_page_is_current"]];
    run::cargo_with(&test.concat(), &[("UPDATE_REFERENCE", "1")])
}
