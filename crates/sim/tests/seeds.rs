//! A fixed set of seeds. `cargo xtask sim` runs more.

use gramme_sim::{Fault, FaultCounts, FaultSet, Settings, run_and_check, run_and_check_all};

const OPERATIONS: u64 = 2_000;

#[test]
fn fixed_seeds_violate_no_invariant_and_fire_every_fault() {
    let seeds: Vec<_> = (1..=120).map(|seed| Settings::from_seed(seed, OPERATIONS)).collect();
    let (mut fired, mut succeeded) = (FaultCounts::default(), 0);
    run_and_check_all(&seeds, |result| {
        let command = result.settings.command();
        assert!(result.violations.is_empty(), "{:?}\nreplay: {command}", result.violations);
        fired.add(&result.counts);
        succeeded += result.succeeded;
        true
    });
    let rare: Vec<_> = Fault::ALL.into_iter().filter(|fault| fired.get(*fault) < 5).collect();
    assert!(rare.is_empty(), "faults that hardly fire test nothing: {rare:?} of {fired}");
    assert!(succeeded > 120 * OPERATIONS / 2, "only {succeeded} operations succeeded");
}

/// Seeds that once broke a promise. What they found is told beside each. A seed leads to the same place only as
/// long as the simulator draws the same numbers: the first four were found before it learnt to ask again, and
/// are runs like any other now. What they found is planted (`--planted`), or tested in `gramme-replica`.
#[test]
fn regression_seeds_violate_no_invariant() {
    let once = |seed, operations, faults: &str| {
        let faults: FaultSet = faults.parse().expect("names of faults");
        Settings { faults, ..Settings::from_seed(seed, operations) }
    };
    let found = [
        // A put's answer left out dots that its writer had read, because they were not live at the coordinator.
        Settings::from_seed(650, 2_576),
        // An entry was raised past a version that only the coordinator knew to be replaced.
        once(71, 3_481, "delay,busy,one-way-partition,freeze,sync-error,lost-request,lost-reply"),
        // Two copies of one put were handed on to two owners, or a copy was applied after the deadline.
        once(2, 2_000, "duplicate,reorder,busy,freeze,disk-full,repeated-request"),
        once(42, 2_000, "duplicate,busy,one-way-partition,power-loss,lost-request,lost-reply"),
        // Clients stayed with a node that was cut off and said so quickly.
        once(81, 2_000, "duplicate,delay,one-way-partition,partial-partition,swizzle,disk-lost"),
        // A page of a group was more than its new owner would stage, so the partition never arrived.
        Settings::from_seed(8, 5_000),
        // A partition was dropped as fast as its pages were read, however many rows still waited.
        Settings::from_seed(1_349, 5_000),
        // Copies of a put that was under way waited, however many.
        Settings::from_seed(519, 683),
        // Nobody remembered a directory whose name they had just heard, so its loss went unnoticed.
        Settings::from_seed(4, 5_000),
        // A copy of a put with `returnbody` was answered without the object, and with its whole context.
        Settings::from_seed(1_731, 2_496),
        // A node that had lost data never counted again, since somebody always kept a copy for it: a key was written all the time.
        Settings::from_seed(1_811, 5_000),
        // A node that was to go had said that it kept nothing for others, kept a copy after that, and was removed with it.
        Settings::from_seed(6_155, 3_798),
        // As in 1811, of a node that had lost damaged rows: what it had acknowledged before could not be told from what came after.
        Settings::from_seed(1_483, 5_000),
        // After a start a node still knew tenures of former owners, and never had them closed: keys kept their past for ever.
        Settings::from_seed(42, 5_000),
        // One synced copy is wanted of old owners and of new ones, and the coordinator asked others for none.
        Settings::from_seed(7_871, 5_000),
        // All other members were removed, and the one that was left had no clock to compare its own with.
        Settings::from_seed(2_982, 5_000),
        // Writes that wait for a slow row did not count as batches that the disk will get.
        Settings::from_seed(7_412, 5_000),
    ];
    for settings in found {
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

/// In another process, where every hash map and every address is another.
#[test]
fn same_seed_gives_same_trace_across_processes() {
    let run = || {
        let program = env!("CARGO_BIN_EXE_gramme-sim");
        let output =
            std::process::Command::new(program).args(["--seed", "7", "--operations", "2000"]).output();
        let printed = String::from_utf8(output.expect("it runs").stdout).expect("text");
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
    history.write_to(&mut written).expect("memory takes it");
    let read = gramme_sim::History::read_from(written.as_slice()).expect("its own lines");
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
