//! The `gramme-sim` command, which simulates clusters and reports invariant violations.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "command-line tool")]

mod args;
#[cfg(gramme_planted)]
mod planted;
mod summary;

use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use clap::Parser;
use gramme_sim::{FaultSet, History, Phase, Settings, check, report, run_and_check, run_and_check_all};

use crate::args::Args;
use crate::summary::Summary;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const SEEDS_PER_PROGRESS_LINE: u64 = 250;

fn main() -> anyhow::Result<ExitCode> {
    let cli = Args::parse();
    if let Some(path) = &cli.check {
        return check_history(path);
    }
    // Panics are reported with their seeds, so the default hook must not print them as well.
    std::panic::set_hook(Box::new(|_| {}));
    if cli.planted {
        return planted(&cli);
    }
    let faults = cli.faults.as_deref().map(str::parse).transpose().map_err(anyhow::Error::msg)?;
    if let Some(seed) = cli.seed {
        return Ok(run_one(&cli, settings(&cli, faults, seed)));
    }
    let all: Vec<_> = (cli.from..cli.from + cli.seeds).map(|seed| settings(&cli, faults, seed)).collect();
    let started_at = std::time::Instant::now();
    let mut summary = Summary::default();
    run_and_check_all(&all, |result| {
        summary::print_violations(&result, !cli.no_shrink && !summary.has_failures());
        summary.add(&result);
        let done = result.settings.seed - cli.from + 1;
        if done.is_multiple_of(SEEDS_PER_PROGRESS_LINE) && done < cli.seeds {
            eprintln!("{done} of {} seeds after {} s", cli.seeds, started_at.elapsed().as_secs());
        }
        summary.should_continue()
    });
    println!("{}", summary.render(started_at.elapsed()));
    println!("trace {}", summary.trace());
    Ok(ExitCode::from(summary.exit_code()))
}

fn settings(cli: &Args, faults: Option<FaultSet>, seed: u64) -> Settings {
    let mut settings = Settings::from_seed(seed, cli.operations);
    settings.faults = faults.unwrap_or(settings.faults);
    settings.clients = cli.clients.unwrap_or(settings.clients).max(1);
    settings.keys = cli.keys.unwrap_or(settings.keys).max(1);
    settings.is_mostly_strict = cli.strict;
    let selected = Phase::ALL.into_iter().zip([cli.transactions, cli.backlog, cli.sites]);
    settings.only_phase = selected.filter_map(|(phase, is_selected)| is_selected.then_some(phase)).next();
    settings.has_mixed_versions = cli.mixed_versions.unwrap_or(settings.has_mixed_versions);
    settings
}

fn run_one(cli: &Args, settings: Settings) -> ExitCode {
    println!("{settings}");
    if let Some(path) = &cli.history
        && let Err(error) = write_history(settings, path)
    {
        eprintln!("cannot write {}: {error}", path.display());
        return ExitCode::FAILURE;
    }
    let result = run_and_check(settings);
    println!("fired: {}", result.counts);
    println!("{}", result.staleness);
    println!("{}", result.recovery);
    let idle = result.counts.never_fired(settings.faults);
    if !idle.is_empty() {
        println!("enabled but never fired: {}", idle.into_iter().collect::<FaultSet>());
    }
    summary::print_violations(&result, !cli.no_shrink);
    println!("{} of {} operations succeeded", result.succeeded, settings.operations);
    println!("trace {}", result.trace);
    ExitCode::from(result.violations.first().map_or(0, |violation| violation.invariant.exit_code()))
}

fn write_history(settings: Settings, path: &Path) -> std::io::Result<()> {
    gramme_sim::run(settings).history.write_to(File::create(path)?)
}

fn check_history(path: &Path) -> anyhow::Result<ExitCode> {
    let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    let history = History::read_from(BufReader::new(file))?;
    let (violations, staleness) = check::check(&history);
    println!("{} writes, {} reads; {staleness}", history.writes.len(), history.reads.len());
    for violation in violations.iter().take(summary::MAX_PRINTED_VIOLATIONS) {
        println!("{violation}");
    }
    if let Some((key, at)) = violations.iter().find_map(|violation| violation.at) {
        println!("{}", report::key_timeline(&history, key, at));
    }
    println!("{} invariant violations", violations.len());
    Ok(ExitCode::from(violations.first().map_or(0, |violation| violation.invariant.exit_code())))
}

#[cfg(gramme_planted)]
fn planted(cli: &Args) -> anyhow::Result<ExitCode> {
    Ok(planted::run(cli.seeds.max(1_000), cli.operations, cli.only.as_deref().unwrap_or_default()))
}

#[cfg(not(gramme_planted))]
fn planted(_: &Args) -> anyhow::Result<ExitCode> {
    anyhow::bail!("this build has no planted bugs: run `cargo xtask sim --planted`")
}
