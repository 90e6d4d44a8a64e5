#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod cli;
mod cluster_file;
mod commands;
mod endpoint;
mod http_client;
pub mod logging;
mod names;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};
use gramme_config::{environment, exit};

pub use crate::cli::NodeArgs;
use crate::cli::{Cli, Command};
use crate::commands::migrate::Direction;

/// Parses the process's arguments, runs the command and returns its exit code.
///
/// The binary supplies `run_node`, which runs `gramme node`, so that this crate does not depend on the
/// server. `--version` prints `version`.
pub fn main(version: &'static str, run_node: fn(&NodeArgs) -> anyhow::Result<()>) -> ExitCode {
    let cli = match Cli::command()
        .version(version)
        .try_get_matches()
        .and_then(|matches| Cli::from_arg_matches(&matches))
    {
        Ok(cli) => cli,
        Err(error) => {
            // Help goes to standard output, errors to standard error.
            let _ = error.print();
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(exit::USAGE));
        }
    };
    // `gramme node` reports unknown variables in its log, which may be JSON.
    if !matches!(cli.command, Command::Node(_)) {
        for variable in &environment::unknown_variables() {
            eprintln!("gramme: {variable}");
        }
    }
    let result = match cli.command {
        Command::Dev(args) => commands::dev::run(&args),
        Command::Init(args) => commands::init::run(&args),
        Command::Token(args) => commands::join::run_token(&args),
        Command::Join(args) => commands::join::run(&args),
        Command::Certificate(args) => commands::certificate::run(&args),
        Command::Node(args) => run_node(&args),
        Command::Get(args) => commands::get::run(&args),
        Command::Put(args) => commands::put::run(&args),
        Command::Touch(args) => commands::put::run_touch(&args),
        Command::Delete(args) => commands::put::run_delete(&args),
        Command::Keys(args) => commands::keys::run(&args),
        Command::Buckets(args) => commands::buckets::run(&args),
        Command::Props(args) => commands::buckets::props(&args),
        Command::Index(args) => commands::index::run(&args),
        Command::Status(args) => commands::status::run(&args),
        Command::Explain(args) => commands::explain::run(&args),
        Command::AcceptDataLoss(args) => commands::accept_data_loss::run(&args),
        Command::EraseDeleted(args) => commands::erase::run(&args),
        Command::User(args) => commands::user::run(&args),
        Command::Plan(args) => commands::plan::run(&args),
        Command::Transfers(args) => commands::plan::transfers(&args),
        Command::Backup(args) => commands::backup::run(&args),
        Command::Restore(args) => commands::backup::restore::run(&args),
        Command::LastBackup(args) => commands::last_backup::run(&args),
        Command::Export(args) => match &args.to {
            Some(url) => commands::migrate::run(Direction::Export, url, &args.migration, &args.endpoint),
            None => commands::backup::export::run(&args),
        },
        Command::Import(args) => match &args.from {
            Some(url) => commands::migrate::run(Direction::Import, url, &args.migration, &args.endpoint),
            None => commands::backup::import::run(&args),
        },
        Command::Bench(args) => commands::bench::run(&args),
        Command::Man { dir } => std::fs::create_dir_all(&dir)
            .and_then(|()| clap_mangen::generate_to(Cli::command(), &dir))
            .map_err(|error| {
                exit::exit_error(exit::USAGE, format!("cannot write to {}: {error}", dir.display()))
            }),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "gramme", &mut script);
            commands::get::write_stdout(&script)
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report(&error),
    }
}

/// Prints the error and returns the exit code.
fn report(error: &anyhow::Error) -> ExitCode {
    let message = format!("{error:#}");
    if !message.is_empty() {
        logging::print_stderr(&format!("gramme: {message}"));
    }
    logging::flush();
    ExitCode::from(exit::code(error, http_client::may_have_written()))
}
