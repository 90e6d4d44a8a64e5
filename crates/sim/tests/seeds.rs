//! Runs the simulator on a fixed set of seeds. `cargo xtask sim` runs more.

use gramme_sim::{
    Fault, FaultCounts, FaultSet, RecoveryStats, Settings, UpgradeStats, run_and_check, run_and_check_all,
};

const OPERATIONS: u64 = 2_000;

#[test]
fn fixed_seeds_violate_no_invariant_and_fire_every_fault() {
    let seeds: Vec<_> = (1..=120).map(|seed| Settings::from_seed(seed, OPERATIONS)).collect();
    let (mut fired, mut succeeded, mut stats) = (FaultCounts::default(), 0, RecoveryStats::default());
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
    let races = [stats.restart_races, stats.broken_link_races, stats.layout_races];
    assert!(races.iter().all(|count| *count >= 3), "too few handovers were checked: {stats}");
    assert!(
        stats.index_claims > 5_000 && stats.indexes_repaired > 0,
        "indexes were checked too little: {stats}"
    );
    assert_strict_keys_checked(&stats);
    assert_upgrades_checked(&stats.upgrades);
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
/// turns the earlier seeds into ordinary runs, so a bug also needs a planted bug (`--planted`) or a test in
/// `gramme-replica`.
#[test]
fn regression_seeds_violate_no_invariant() {
    let once = |seed, operations, faults: &str| {
        let faults: FaultSet = faults.parse().expect("valid fault names");
        Settings { faults, ..Settings::from_seed(seed, operations) }
    };
    let found = [
        // A put's context omitted dots that its client had read, because they were not live on the
        // coordinator.
        Settings::from_seed(650, 2_576),
        // A version vector entry was raised past a version whose successor only the coordinator had.
        once(71, 3_481, "delay,busy,one-way-partition,freeze,sync-error,lost-request,lost-reply"),
        // Two duplicates of one put were forwarded to different owners, or a duplicate was applied after the
        // deadline.
        once(2, 2_000, "duplicate,reorder,busy,freeze,disk-full,repeated-request"),
        once(42, 2_000, "duplicate,busy,one-way-partition,power-loss,lost-request,lost-reply"),
        // Clients kept using an isolated node because it returned errors quickly.
        once(81, 2_000, "duplicate,delay,one-way-partition,partial-partition,swizzle,disk-lost"),
        // A page of a key group exceeded the new owner's staging limit, so the transfer never completed.
        Settings::from_seed(8, 5_000),
        // A partition was dropped as fast as its pages were read, regardless of how many rows were still
        // pending.
        Settings::from_seed(1_349, 5_000),
        // An unbounded number of duplicates could wait for an in-flight put.
        Settings::from_seed(519, 683),
        // Peers did not persist a newly received timeline, so the loss of its data directory went undetected.
        Settings::from_seed(4, 5_000),
        // A duplicate of a put with `returnbody` was returned the full context but not the object.
        Settings::from_seed(1_731, 2_496),
        // A node never finished recovery, because a continuously written key meant that some peer always had
        // a hint for it.
        Settings::from_seed(1_811, 5_000),
        // A leaving node reported that it had no hints, then stored one and was removed with it.
        Settings::from_seed(6_155, 3_798),
        // Like seed 1811, but after corrupt rows were lost: acknowledgements from before and after the loss
        // were indistinguishable.
        Settings::from_seed(1_483, 5_000),
        // After a restart, a node still tracked actor epochs of former owners and never retired them, so
        // contexts were never pruned.
        Settings::from_seed(42, 5_000),
        // Both the old and the new owners need one synced replica, but the coordinator requested a sync from
        // no peer.
        Settings::from_seed(7_871, 5_000),
        // All other members were removed, and the remaining node had no peer clock to compare its own with.
        Settings::from_seed(2_982, 5_000),
        // Writes waiting for a slow row load were not counted as pending batches.
        Settings::from_seed(7_412, 5_000),
        // Anti-entropy dropped a superseded version although the merge of its successor had failed.
        Settings::from_seed(1_209, 5_000),
        // An index query exceeded its timeout while the shard of a candidate was stalled.
        Settings::from_seed(66_351, 1_560),
    ];
    for settings in found {
        let settings = Settings { has_mixed_versions: false, ..settings };
        let result = run_and_check(settings);
        assert!(result.violations.is_empty(), "{:?}\nreplay: {}", result.violations, settings.command());
    }
}

#[test]
fn same_seed_gives_same_trace() {
    let trace = |seed| run_and_check(Settings::from_seed(seed, OPERATIONS)).trace;
    assert_eq!(trace(7), trace(7));
    assert_ne!(trace(7), trace(8));
}

/// A seed gives the same trace in a separate process, where hash map seeds and memory addresses differ.
#[test]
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
    let history = gramme_sim::run(Settings::from_seed(3, OPERATIONS)).history;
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
