//! Runs the simulator on a fixed set of seeds. `cargo xtask sim` runs more.

use gramme_sim::{
    Fault, FaultCounts, Phase, RecoveryStats, Settings, UpgradeStats, run_and_check, run_and_check_all,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const OPERATIONS: u64 = 2_000;

#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn fixed_seeds_violate_no_invariant_and_fire_every_fault() {
    let seeds: Vec<_> = (1..=120).map(|seed| Settings::from_seed(seed, OPERATIONS)).collect();
    let mut fired = FaultCounts::default();
    let mut succeeded = 0;
    let mut stats = RecoveryStats::default();
    run_and_check_all(&seeds, |result| {
        let command = result.settings.command();
        assert!(result.violations.is_empty(), "{:?}\nreplay: {command}", result.violations);
        fired.add(&result.counts);
        succeeded += result.succeeded;
        stats.add(&result.recovery);
        true
    });
    let rare: Vec<_> = Fault::ALL.into_iter().filter(|fault| fired.get(*fault) < 5).collect();
    assert!(rare.is_empty(), "these faults fired too rarely to be tested: {rare:?} of {fired}");
    assert!(succeeded > 120 * OPERATIONS / 2, "only {succeeded} operations succeeded");
    assert!(stats.linearized > 1_000, "too few routed puts were checked for linearizability: {stats}");
    assert!(stats.prompt_requests > 5_000, "availability was checked too little: {stats}");
    assert!(stats.provisional_writes > 100, "too few writes at isolated nodes after a restart: {stats}");
    let races = [
        stats.restart_races,
        stats.broken_link_races,
        stats.layout_races,
        stats.site_races,
        stats.site_crash_races,
    ];
    assert!(races.iter().all(|count| *count >= 3), "too few handovers were checked: {stats}");
    assert!(
        stats.index_claims > 5_000 && stats.indexes_repaired > 0,
        "indexes were checked too little: {stats}"
    );
    assert_strict_keys_checked(&stats);
    assert_upgrades_checked(&stats.upgrades);
}

#[test]
fn short_runs_violate_no_invariant() {
    for seed in 1..=2 {
        let result = run_and_check(Settings::from_seed(seed, gramme_base::test_size!(quick: 100, full: 300)));
        assert!(
            result.violations.is_empty(),
            "{:?}\nreplay: {}",
            result.violations,
            result.settings.command()
        );
    }
}

fn assert_upgrades_checked(stats: &UpgradeStats) {
    assert!(stats.raised_under_load > stats.runs / 4, "too few upgrades finished under load: {stats}");
    let counts = [
        stats.downgrades,
        stats.plans_refused,
        stats.starts_refused,
        stats.stopped_too_old,
        stats.features_refused,
        stats.features_used,
    ];
    assert!(!counts.contains(&0), "a part of the upgrade was not tested: {stats}");
}

#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn mostly_strict_seeds_violate_no_invariant() {
    let settings = |seed| Settings { is_mostly_strict: true, ..Settings::from_seed(seed, OPERATIONS) };
    // In this run, a node that was alone in a split brain once retired actors whose versions it had lost.
    let regression =
        Settings { is_mostly_strict: true, has_mixed_versions: false, ..Settings::from_seed(140, 5_000) };
    let seeds: Vec<_> = (121..140).map(settings).chain([regression]).collect();
    let mut stats = RecoveryStats::default();
    run_and_check_all(&seeds, |result| {
        assert!(
            result.violations.is_empty(),
            "{:?}\nreplay: {}",
            result.violations,
            result.settings.command()
        );
        stats.add(&result.recovery);
        true
    });
    assert_strict_keys_checked(&stats);
}

fn assert_strict_keys_checked(stats: &RecoveryStats) {
    assert!(stats.strict_linearized > 5_000, "too few strict operations were checked: {stats}");
    assert!(
        stats.strict_exempt < stats.strict_linearized / 2,
        "too many strict operations were exempt: {stats}"
    );
    assert!(stats.strict_undecided <= stats.strict_keys / 100, "too many searches gave up: {stats}");
}

/// Seeds that once violated an invariant still pass. Each seed's comment describes the bug that it found.
///
/// A seed reproduces its bug only while the simulator draws the same random numbers. A new fault or workload
/// turns the earlier seeds into ordinary runs, which can then be deleted. A bug therefore also needs a planted
/// bug (`--planted`) or a test in `gramme-replica`.
#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn regression_seeds_violate_no_invariant() {
    let found = [
        // An index query exceeded its timeout while the shard of a candidate was stalled.
        Settings::from_seed(66_351, 1_560),
        // Among equally slow disks, an idle one seemed fast, and the other nodes became degraded.
        Settings::from_seed(50_216, 0),
        Settings::from_seed(92_580, 0),
    ];
    for settings in found {
        let settings = Settings { has_mixed_versions: false, ..settings };
        let result = run_and_check(settings);
        assert!(result.violations.is_empty(), "{:?}\nreplay: {}", result.violations, settings.command());
    }
}

#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn regression_seeds_of_transactions_are_linearizable() {
    let found = [
        // The planned stop of one coordinator ended the locks at another, and a value that a read fetched later was taken for
        // unchanged.
        260, 333,
        // A request for locks that a stopping node did not answer ran without them, and a read waited for a silent node.
        1_388, 1_392,
        // A fallback completed the quorum of a write, and a node that could not reach the coordinator read the other owners.
        700_270,
        // A write that had released its lock met a full disk queue, and lost its place.
        700_451,
        // A node with a stalled disk stopped owning a locked key, and the write ran later at the next owner.
        701_337,
        // A read waited in vain for a handover from a stalled disk, and then skipped its locks or used any quorum.
        711_368, 741_419,
    ];
    for seed in found {
        let settings = Settings { only_phase: Some(Phase::Transactions), ..Settings::from_seed(seed, 5_000) };
        let result = run_and_check(settings);
        assert!(result.violations.is_empty(), "{:?}\nreplay: {}", result.violations, settings.command());
    }
}

#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn regression_seeds_of_sites_serve_alone() {
    let found = [
        // A site could no longer do without a node with a hung disk, because a node at another site had lost its data.
        7_100_589,
        // A restarted node read from another site, because it had yet to connect to the other node of its own.
        7_100_745,
        // A listing failed, because a witness had connected to a restarted owner first.
        7_101_101, 7_101_307,
        // The only node of a site listed the keys of another site while its own replicas were being verified.
        8_200_984, 8_201_651,
        // A provisional node stopped serving when the first other owner returned.
        8_200_194,
        // A provisional node could not list its keys, because a member that only votes had responded before the isolation.
        8_500_772,
        // A new owner copied all data from every node with which it had begun an exchange before it knew the layout.
        8_500_745,
        // A provisional node rejected a put while its returning witnesses had yet to report on its dead partner.
        8_600_144,
    ];
    for seed in found {
        let settings = Settings { only_phase: Some(Phase::Sites), ..Settings::from_seed(seed, 5_000) };
        let result = run_and_check(settings);
        assert!(result.violations.is_empty(), "{:?}\nreplay: {}", result.violations, settings.command());
    }
}

#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn same_seed_gives_same_trace() {
    let trace = |seed| run_and_check(Settings::from_seed(seed, OPERATIONS)).trace;
    assert_eq!(trace(7), trace(7));
    assert_ne!(trace(7), trace(8));
}

/// A seed gives the same trace in a separate process, where hash map seeds and memory addresses differ.
#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn same_seed_gives_same_trace_across_processes() {
    let run = || {
        let program = env!("CARGO_BIN_EXE_gramme-sim");
        let output =
            std::process::Command::new(program).args(["--seed", "7", "--operations", "2000"]).output();
        let printed = String::from_utf8(output.expect("the simulator should start").stdout).expect("text");
        printed.lines().last().expect("a last line").to_owned()
    };
    let first = run();
    assert_eq!(first, run());
    let trace = run_and_check(Settings::from_seed(7, OPERATIONS)).trace;
    assert_eq!(first, format!("trace {trace}"));
}

#[test]
fn history_round_trips_through_json() {
    let history =
        gramme_sim::run(Settings::from_seed(3, gramme_base::test_size!(quick: 50, full: OPERATIONS))).history;
    let mut written = Vec::new();
    history.write_to(&mut written).expect("writing to memory cannot fail");
    let read = gramme_sim::History::read_from(written.as_slice()).expect("a saved history should parse");
    assert_eq!(
        (&read.writes, &read.reads, &read.final_reads),
        (&history.writes, &history.reads, &history.final_reads)
    );
    assert_eq!(
        (&read.keys, &read.data_losses, read.replicas),
        (&history.keys, &history.data_losses, history.replicas)
    );
    let truncated = &written[..written.len() - 5];
    assert!(gramme_sim::History::read_from(truncated).is_err());
    let dangling = b"{\"read\":{\"client\":0,\"key\":3,\"r\":2,\"values\":[],\"sent\":1,\"responded\":2}}";
    assert!(gramme_sim::History::read_from(dangling.as_slice()).is_err());
}
