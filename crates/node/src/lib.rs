#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod about;
mod access;
mod certificates;
mod cli;
mod collection;
mod commands;
mod config;
mod cut;
mod driver;
mod exit;
mod explain;
mod plan;
mod founding;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod history;
mod interfaces;
mod joining;
mod logging;
mod memory;
mod metrics;
mod names;
mod operator;
mod predecessor;
mod removal;
mod requests;
mod ring_change;
mod ring_file;
mod rows;
mod shown;
mod verdict;
mod wall;

use std::process::ExitCode;

use clap::{CommandFactory, Parser};

use crate::cli::{Cli, Command};

/// Runs the command that the process was started with.
#[must_use]
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // Help goes to standard output, errors to standard error.
            let _ = error.print();
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(exit::USAGE));
        }
    };
    let result = match cli.command {
        Command::Dev(args) => commands::dev::run(&args),
        Command::Init(args) => commands::init::run(&args),
        Command::Token(args) => commands::join::run_token(&args),
        Command::Join(args) => commands::join::run(&args),
        Command::Certificate(args) => commands::certificate::run(&args),
        Command::Node(args) => commands::node::run(&args),
        Command::Get(args) => commands::get::run(&args),
        Command::Put(args) => commands::put::run(&args),
        Command::Touch(args) => commands::put::run_touch(&args),
        Command::Delete(args) => commands::put::run_delete(&args),
        Command::Keys(args) => commands::keys::run(&args),
        Command::Buckets(args) => commands::buckets::run(&args),
        Command::Props(args) => commands::buckets::props(&args),
        Command::Status(args) => commands::status::run(&args),
        Command::Explain(args) => commands::explain::run(&args),
        Command::AcceptLoss(args) => commands::accept_loss::run(&args),
        Command::User(args) => commands::user::run(&args),
        Command::Ca { config } => commands::certificate::print_authority(&config),
        Command::Plan(args) => commands::plan::run(&args),
        Command::Transfers(args) => commands::plan::transfers(&args),
        Command::Backup(args) => commands::backup::run(&args),
        Command::Restore(args) => commands::backup::restore::run(&args),
        Command::Export(args) => commands::backup::lines::export(&args),
        Command::Import(args) => commands::backup::lines::import(&args),
        Command::Bench(args) => commands::bench::run(&args),
        Command::Man { dir } => std::fs::create_dir_all(&dir)
            .and_then(|()| clap_mangen::generate_to(Cli::command(), &dir))
            .map_err(|error| {
                exit::failure(exit::USAGE, format!("cannot write to {}: {error}", dir.display()))
            }),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "gramme", &mut script);
            commands::get::write_out(&script)
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => exit::report(&error),
    }
}
