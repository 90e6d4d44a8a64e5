//! Plants one known bug after the other, and counts the seeds until a checker finds it.

use std::process::ExitCode;

use gramme_base::plant::{Bug, plant};
use gramme_sim::check::Promise;
use gramme_sim::{Settings, judge_all, wrong_history, wrong_move};

/// Prints the table of `docs/testing.md` for the bugs with `only` in their name. Fails if `seeds` seeds do not find one.
pub(crate) fn run(seeds: u64, operations: u64, only: &str) -> ExitCode {
    println!("| planted | seeds until caught | by |\n|---|---|---|");
    let settings: Vec<_> = (1..=seeds).map(|seed| Settings::of_seed(seed, operations)).collect();
    let mut missed = 0;
    for &bug in Bug::ALL.iter().filter(|bug| bug.what().contains(only)) {
        plant(bug);
        let is_written = match bug {
            Bug::OneSource => wrong_move().is_some(),
            _ => {
                bug.what().contains("data types")
                    && std::panic::catch_unwind(wrong_history).map_or(true, |wrong| wrong.is_some())
            }
        };
        if is_written {
            println!("|{} | none | a written history |", bug.what());
            continue;
        }
        let can_matter =
            |settings: &&Settings| !bug.is_of_ring() || settings.faults.has(gramme_sim::Fault::RingChange);
        let settings: Vec<_> = settings.iter().filter(can_matter).copied().collect();
        let mut caught: Option<(u64, Promise)> = None;
        judge_all(&settings, |judged| {
            caught = judged.violations.first().map(|violation| (judged.settings.seed, violation.promise));
            caught.is_none()
        });
        match caught {
            Some((seed, promise)) => println!("|{} | {seed} | {} |", bug.what(), promise.name()),
            None => {
                missed += 1;
                println!("|{} | not in {seeds} | |", bug.what());
            }
        }
    }
    if missed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
