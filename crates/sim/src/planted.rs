//! Tests the checkers by planting known bugs one at a time and counting the seeds until each is detected.

use std::process::ExitCode;

use gramme_base::plant::{Bug, plant};
use gramme_sim::check::Invariant;
use gramme_sim::{
    Phase, Settings, check_premature_drop, check_premature_transfer, check_restored_value,
    check_scripted_histories, run_and_check_all,
};

/// The planted CRDT bugs that random runs must detect, even if a scripted history also does.
const RANDOM_ONLY: [Bug; 2] = [Bug::CrdtTrustLocalReplica, Bug::CrdtForgetWriters];

/// Runs simulations with each deliberately planted bug whose description contains `only`, and prints a
/// Markdown table of how each was detected.
///
/// Fails if a bug goes undetected for `seeds` seeds. Bugs with a scripted test are only listed, because
/// `cargo xtask sim` has run those tests.
pub(crate) fn run(seeds: u64, operations: u64, only: &str) -> ExitCode {
    println!("| planted bug | seeds until detected | detected by |\n|---|---|---|");
    let settings: Vec<_> = (1..=seeds).map(|seed| Settings::from_seed(seed, operations)).collect();
    if !Bug::ALL.iter().any(|bug| bug.description().contains(only)) {
        eprintln!("no planted bug has '{only}' in its description");
        return ExitCode::FAILURE;
    }
    // A scenario that fails without a bug would appear to detect any bug.
    assert_eq!(check_premature_transfer().or_else(check_premature_drop), None, "no bug is planted yet");
    assert_eq!(check_restored_value().or_else(check_scripted_histories), None, "no bug is planted yet");
    let mut missed = 0;
    for &bug in Bug::ALL.iter().filter(|bug| bug.description().contains(only)) {
        if bug.has_scripted_test() {
            println!("|{} | none | a scripted test |", bug.description());
            continue;
        }
        plant(bug);
        let is_caught_by_script = match bug {
            Bug::OneSource => check_premature_transfer().is_some(),
            Bug::DropUnconfirmed => check_premature_drop().is_some(),
            Bug::ReadUncovered => check_restored_value().is_some(),
            _ if RANDOM_ONLY.contains(&bug) => false,
            _ => {
                bug.description().contains("data types")
                    && std::panic::catch_unwind(check_scripted_histories)
                        .map_or(true, |wrong| wrong.is_some())
            }
        };
        if is_caught_by_script {
            println!("|{} | none | a scripted history |", bug.description());
            continue;
        }
        let can_matter =
            |settings: &&Settings| !bug.affects_ring() || settings.faults.has(gramme_sim::Fault::RingChange);
        let is_mostly_strict = bug.description().contains("strict keys");
        let needs_upgrade = bug.description().contains("upgrades:");
        let settings: Vec<_> = settings
            .iter()
            .filter(can_matter)
            .map(|settings| Settings {
                is_mostly_strict,
                only_phase: Phase::ALL
                    .into_iter()
                    .find(|phase| bug.description().contains(&format!("{}:", phase.name()))),
                has_mixed_versions: needs_upgrade || settings.has_mixed_versions,
                ..*settings
            })
            .collect();
        let mut caught: Option<(u64, Invariant)> = None;
        run_and_check_all(&settings, |result| {
            caught = result.violations.first().map(|violation| (result.settings.seed, violation.invariant));
            caught.is_none()
        });
        match caught {
            Some((seed, invariant)) => println!("|{} | {seed} | {} |", bug.description(), invariant.name()),
            None => {
                missed += 1;
                println!("|{} | not in {seeds} | |", bug.description());
            }
        }
    }
    if missed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
