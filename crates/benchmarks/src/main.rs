#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "command-line tool")]

mod bench;
mod endurance;
mod figures;
mod soak;

use clap::Parser;

#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask")]
enum Command {
    /// Benchmark a three-node cluster and print the tables for docs/benchmarks.md
    Bench(bench::Args),
    Endurance(endurance::Args),
    Figures,
    Soak(soak::Args),
}

fn main() -> anyhow::Result<()> {
    match Command::parse() {
        Command::Bench(args) => bench::run(&args),
        Command::Endurance(args) => endurance::run(&args),
        Command::Figures => figures::run(),
        Command::Soak(args) => soak::run(&args),
    }
}
