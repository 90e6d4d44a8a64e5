//! Model-based tests of the partition transfer rules.
//!
//! With all rules in force, no read misses an acknowledged write. If any single rule is violated, some read
//! does.

mod model;

use model::Model;

/// A transfer rule that the model deliberately violates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Violation {
    /// New owners count toward quorums as soon as the change is decided, as in Riak.
    CountNewOwnersImmediately,
    /// Replicas accept writes from earlier epochs, as in Cassandra.
    AcceptStaleRequests,
    /// Replicas serve reads from earlier epochs.
    ServeStaleReaders,
    /// A replica is considered fenced before the new epoch is synced to disk.
    FenceUnsynced,
    /// A scan starts before its source is fenced.
    ScanUnfenced,
    /// A new owner is considered complete after a scan of one old owner.
    OneSource,
    /// Transferred data is considered received before it is synced to disk.
    PushUnsynced,
    /// A scan that started during an earlier transfer continues during the next one.
    KeepCursor,
    /// Acknowledgments from an earlier epoch count toward the next one.
    CarryAcknowledgements,
    /// A write is acknowledged before it is synced.
    AcknowledgeUnsynced,
    /// A replica that lost its disk counts toward quorums before it has recovered.
    CountRecovering,
    /// An acknowledgment from a superseded actor epoch counts toward the quorum.
    CountStaleActorEpochs,
    /// An old owner drops its data as soon as reads have switched, although the transfer can still be
    /// canceled.
    DropBeforeStable,
    /// A permanently lost owner is counted as a completed source.
    CountLostOwners,
}

const STEPS: usize = 1_500;

/// Runs the model. Returns the first write that a read could miss, if any, and the number of completed
/// transfers.
fn run(seed: u64, violation: Option<Violation>) -> (Option<String>, usize) {
    let mut model = Model::new(seed, violation);
    let missed = (0..STEPS).find_map(|_| model.step());
    (missed, model.completed_changes)
}

#[test]
fn reads_never_miss_acknowledged_writes() {
    let mut completed = 0;
    let seeds: u64 = gramme_base::test_size!(quick: 25, full: 400);
    for seed in 0..seeds {
        let (missed, changes) = run(seed, None);
        assert_eq!(missed, None, "seed {seed}");
        completed += changes;
    }
    assert!(completed as u64 > seeds, "only {completed} transfers completed");
}

#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn violating_any_rule_loses_writes() {
    let all = [
        Violation::CountNewOwnersImmediately,
        Violation::AcceptStaleRequests,
        Violation::ServeStaleReaders,
        Violation::FenceUnsynced,
        Violation::ScanUnfenced,
        Violation::OneSource,
        Violation::PushUnsynced,
        Violation::KeepCursor,
        Violation::CarryAcknowledgements,
        Violation::AcknowledgeUnsynced,
        Violation::CountRecovering,
        Violation::CountStaleActorEpochs,
        Violation::DropBeforeStable,
        Violation::CountLostOwners,
    ];
    let harmless: Vec<Violation> = all
        .into_iter()
        .filter(|violation| (0..2_000).all(|seed| run(seed, Some(*violation)).0.is_none()))
        .collect();
    assert_eq!(harmless, []);
}
