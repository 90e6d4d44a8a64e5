//! The rules by which a partition changes owners, tested against a model: with all of them no reader misses an acknowledged
//! write, and without any one of them some reader does.

mod model;

use model::Model;

/// A rule that is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Violation {
    /// The new owners count as soon as the change is decided: Riak's way.
    CountNewOwnersImmediately,
    /// Replicas take requests of earlier decisions: Cassandra's way.
    AcceptStaleRequests,
    /// Readers are answered even if they act on an outdated decision.
    ServeStaleReaders,
    /// A fence counts before it is synced.
    FenceUnsynced,
    /// A copy begins before its source is fenced.
    ScanUnfenced,
    /// A copy from one old owner is enough.
    OneSource,
    /// Copied data counts before it is synced.
    PushUnsynced,
    /// A copy that began under an earlier change goes on under the next.
    KeepCursor,
    /// Acknowledgements of an earlier decision count for the next.
    CarryAcknowledgements,
    /// A write is acknowledged before it is synced.
    AcknowledgeUnsynced,
    /// A replica that lost its disk counts.
    CountRecovering,
    /// An acknowledgement of a tenure that is over counts.
    CountStaleActorEpochs,
    /// An old owner drops its data when readers have left it, and then the change is undone.
    DropBeforeStable,
    /// A node that is gone for good counts as one that was copied from.
    CountLostOwners,
}

const STEPS: usize = 1_500;

/// Returns the first write that a reader would miss, and how many changes went through.
fn run(seed: u64, violation: Option<Violation>) -> (Option<String>, usize) {
    let mut model = Model::new(seed, violation);
    let missed = (0..STEPS).find_map(|_| model.step());
    (missed, model.completed_changes)
}

#[test]
fn reads_never_miss_acknowledged_writes() {
    let mut completed = 0;
    for seed in 0..400 {
        let (missed, changes) = run(seed, None);
        assert_eq!(missed, None, "seed {seed}");
        completed += changes;
    }
    assert!(completed > 400, "only {completed} changes went through");
}

#[test]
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
