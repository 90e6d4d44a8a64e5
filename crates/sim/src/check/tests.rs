//! Tests each checker with a history that it accepts and the most similar history that it rejects.

use super::*;
use crate::history::WriteId;
use crate::history::{
    BucketKind, DataLoss, KeyRecord, ReadRecord, RuntimeViolation, WriteOutcome, WriteRecord,
};

const ACK_COUNT: u8 = 2;

fn write(read: &[WriteId], sent: u64, acked: Option<u64>) -> WriteRecord {
    let outcome = acked.map_or(WriteOutcome::Unknown, |at| WriteOutcome::Acked {
        at,
        acks: ACK_COUNT,
        fallbacks: 0,
        synced: ACK_COUNT,
    });
    WriteRecord { read: read.to_vec(), sent, outcome, ..WriteRecord::default() }
}

fn delete(read: &[WriteId], sent: u64) -> WriteRecord {
    WriteRecord { is_delete: true, ..write(read, sent, None) }
}

fn read(values: &[WriteId], sent: u64) -> ReadRecord {
    ReadRecord { r: 2, values: values.to_vec(), sent, responded: sent + 1, ..ReadRecord::default() }
}

/// Builds a history of one key owned by nodes 0 to 2. The final reads start at time 1,000.
fn history(writes: &[WriteRecord], reads: &[ReadRecord], last: &[WriteId]) -> History {
    let last = ReadRecord { r: 3, ..read(last, 1_000) };
    History {
        replicas: 3,
        keys: vec![KeyRecord { kind: BucketKind::Fsync, owners: vec![0, 1, 2], transfers: Vec::new() }],
        writes: writes.to_vec(),
        reads: reads.to_vec(),
        final_reads: vec![last],
        ..History::default()
    }
}

fn violated(history: &History) -> Vec<Invariant> {
    let mut invariants: Vec<_> = check(history).0.into_iter().map(|violation| violation.invariant).collect();
    invariants.dedup();
    invariants
}

#[test]
fn acknowledged_write_must_survive_or_be_superseded() {
    let two = [write(&[], 1, Some(2)), write(&[], 3, Some(4))];
    assert_eq!(violated(&history(&two, &[], &[1, 2])), []);
    assert_eq!(violated(&history(&two, &[], &[2])), [Invariant::Durability]);
    let replaced = [write(&[], 1, Some(2)), write(&[1], 3, None)];
    assert_eq!(violated(&history(&replaced, &[], &[1])), []);
    assert_eq!(violated(&history(&replaced, &[], &[2])), []);
    assert_eq!(violated(&history(&replaced, &[], &[])), [Invariant::Durability]);
    let deleted = [write(&[], 1, Some(2)), delete(&[1], 3)];
    assert_eq!(violated(&history(&deleted, &[], &[])), []);
}

#[test]
fn lost_write_is_excused_only_if_all_replicas_were_destroyed() {
    let mut run = history(&[write(&[], 1, Some(2))], &[], &[]);
    let destroyed = |node, at, synced| DataLoss { node, since: at, at, key: None, synced, repaired_at: None };
    run.data_losses = vec![destroyed(0, 5, true)];
    assert_eq!(violated(&run), [Invariant::Durability], "only one of two replicas was destroyed");
    run.data_losses = vec![destroyed(0, 5, false), destroyed(1, 5, false), destroyed(2, 5, false)];
    assert_eq!(violated(&run), [Invariant::Durability], "a synced write survives any power failure");
    run.data_losses = vec![destroyed(0, 5, true), destroyed(1, 0, true)];
    assert_eq!(violated(&run), [Invariant::Durability], "the second disk was lost before the write");
    run.data_losses = vec![destroyed(0, 5, true), destroyed(1, 5, true)];
    assert_eq!(violated(&run), []);
    run.keys[0].kind = BucketKind::Buffered;
    run.writes[0].outcome = WriteOutcome::Acked { at: 2, acks: 2, fallbacks: 0, synced: 0 };
    run.data_losses = vec![destroyed(0, 5, false), destroyed(1, 5, false)];
    assert_eq!(violated(&run), [], "neither replica was synced");
}

/// A cloned node does not excuse losing writes from before the copy, which both processes have, and counts as
/// repaired after a fixed delay.
#[test]
fn cloned_node_excuses_only_writes_during_clone() {
    const LATE_US: u64 = 200_000_000;
    let outcome = |at| WriteOutcome::Acked { at, acks: 1, fallbacks: 0, synced: 1 };
    let written = |sent, at| WriteRecord { outcome: outcome(at), ..write(&[], sent, Some(at)) };
    let copied = DataLoss { node: 0, since: 50, at: 60, key: None, synced: true, repaired_at: None };
    let mut run = history(&[written(1, 2)], &[], &[]);
    run.data_losses = vec![copied];
    assert_eq!(violated(&run), [Invariant::Durability], "both processes had the write");
    run.writes = vec![written(1, 55)];
    assert_eq!(violated(&run), [], "the write may have gone to the discarded process");
    run.writes = vec![written(61, 62)];
    assert_eq!(violated(&run), [Invariant::Durability], "the clone had already stopped");
    run.writes = vec![WriteRecord {
        outcome: WriteOutcome::Acked { at: 52, acks: 2, fallbacks: 0, synced: 2 },
        ..written(51, 52)
    }];
    run.final_reads = vec![ReadRecord { r: 3, ..read(&[1], LATE_US) }];
    run.reads = vec![ReadRecord { r: 2, ..read(&[], 58) }];
    assert_eq!(violated(&run), [], "the read may reach the second process");
    run.reads = vec![ReadRecord { r: 2, ..read(&[], LATE_US) }];
    assert_eq!(violated(&run), [Invariant::Freshness], "the clone stopped long before the read");
}

#[test]
fn overlapping_read_quorum_must_return_write() {
    let one = [write(&[], 1, Some(2))];
    assert_eq!(violated(&history(&one, &[read(&[], 2), read(&[1], 3)], &[1])), []);
    assert_eq!(violated(&history(&one, &[read(&[], 3)], &[1])), [Invariant::Freshness]);
    let alone = ReadRecord { r: 1, ..read(&[], 3) };
    assert_eq!(
        violated(&history(&one, &[alone], &[1])),
        [],
        "a read from one of three replicas may miss the write"
    );
}

#[test]
fn superseded_value_must_not_reappear() {
    let two = [write(&[], 1, Some(2)), write(&[1], 3, Some(4)), write(&[], 5, None)];
    assert_eq!(
        violated(&history(&two, &[read(&[1], 4)], &[2])),
        [],
        "the read started before the acknowledgement"
    );
    assert_eq!(
        violated(&history(&two, &[read(&[1], 5)], &[2])),
        [Invariant::Freshness, Invariant::Causality]
    );
    assert_eq!(violated(&history(&two, &[], &[1, 2])), [Invariant::Causality, Invariant::Siblings]);
    let through = [write(&[], 1, Some(2)), write(&[1], 3, None), write(&[2], 5, Some(6))];
    assert_eq!(violated(&history(&through, &[], &[1, 3])), [Invariant::Causality, Invariant::Siblings]);
}

#[test]
fn read_must_return_only_written_values() {
    let one = [write(&[], 1, Some(2))];
    assert_eq!(violated(&history(&one, &[], &[1, 9])), [Invariant::Integrity]);
    let refused = [WriteRecord { outcome: WriteOutcome::Rejected, ..write(&[], 1, None) }];
    assert_eq!(violated(&history(&refused, &[], &[1])), [Invariant::Integrity]);
    assert_eq!(violated(&history(&[delete(&[], 1)], &[], &[1])), [Invariant::Integrity]);
}

#[test]
fn siblings_are_concurrent() {
    let two = [write(&[], 1, None), write(&[1], 3, None)];
    assert_eq!(violated(&history(&two, &[read(&[1, 2], 4)], &[2])), [Invariant::Siblings]);
    let mut run = history(&[write(&[], 1, None), write(&[], 3, None)], &[read(&[1, 2], 4)], &[1, 2]);
    assert_eq!(violated(&run), []);
    run.keys[0].kind = BucketKind::Lww;
    assert_eq!(violated(&run), [Invariant::Siblings]);
}

#[test]
fn dots_and_writes_must_map_one_to_one() {
    let mut run = history(&[write(&[], 1, Some(2))], &[], &[1]);
    run.dots_by_write = [(1, ["a:1".to_owned()].into())].into();
    run.dots = [((0, "a:1".to_owned()), [77].into())].into();
    assert_eq!(violated(&run), []);
    run.dots = [((0, "a:1".to_owned()), [77, 78].into())].into();
    assert_eq!(violated(&run), [Invariant::DotUniqueness]);
    run.dots.clear();
    run.dots_by_write = [(1, ["a:1".to_owned(), "b:1".to_owned()].into())].into();
    assert_eq!(violated(&run), [Invariant::DotUniqueness]);
}

#[test]
fn returned_value_must_not_disappear() {
    let one = [write(&[], 1, None)];
    assert_eq!(violated(&history(&one, &[read(&[], 2), read(&[1], 4), read(&[], 6)], &[1])), []);
    let mut run = history(&one, &[read(&[1], 4)], &[]);
    assert_eq!(violated(&run), [Invariant::Stability]);
    run.data_losses = vec![DataLoss { node: 1, since: 5, at: 5, key: None, synced: true, repaired_at: None }];
    assert_eq!(violated(&run), [], "the lost disk may have held the only replica");
    let mut twice = history(&one, &[], &[1]);
    twice.final_reads.push(ReadRecord { r: 3, ..read(&[], 2_000) });
    assert_eq!(violated(&twice), [Invariant::Stability]);
    twice.writes[0].expires = Some(3_000);
    assert_eq!(violated(&twice), [Invariant::Stability], "the value disappeared before its expiry time");
    twice.writes[0].expires = Some(1_500);
    assert_eq!(violated(&twice), [], "the value expired between the two final reads");
}

#[test]
fn runtime_violations_are_reported() {
    let mut run = history(&[], &[], &[]);
    run.violations =
        vec![RuntimeViolation::Diverged(String::new()), RuntimeViolation::Unbounded(String::new())];
    assert_eq!(violated(&run), [Invariant::Convergence, Invariant::Bounds]);
    run.violations =
        vec![RuntimeViolation::NoProgress(String::new()), RuntimeViolation::Protocol(String::new())];
    assert_eq!(violated(&run), [Invariant::Liveness, Invariant::Protocol]);
}

#[test]
fn staleness_is_measured() {
    let two = [write(&[], 1, Some(2)), write(&[], 1, Some(3))];
    let alone = ReadRecord { r: 1, ..read(&[], 5_000) };
    let (violations, staleness) = check(&history(&two, &[alone, read(&[1, 2], 6_000)], &[1, 2]));
    assert_eq!(violations, []);
    let expected = "1 of 2 reads missed an acknowledged write (at most 2 per read, up to 4 ms old)";
    assert_eq!(staleness.to_string(), expected);
}

#[test]
fn acknowledged_property_change_must_persist() {
    let change =
        |value, sent, result| crate::history::ChangeRecord { kind: BucketKind::Fsync, value, sent, result };
    let with = |changes: &[crate::history::ChangeRecord], value| History {
        changes: changes.to_vec(),
        properties: vec![(BucketKind::Fsync, Some(value))],
        ..history(&[], &[], &[])
    };
    let acked = change(7, 10, Some((20, true)));
    assert_eq!(violated(&with(std::slice::from_ref(&acked), 7)), []);
    assert_eq!(violated(&with(std::slice::from_ref(&acked), 100)), [Invariant::Properties]);
    // Only a change that was still in flight when the acknowledged change started may overwrite it.
    assert_eq!(violated(&with(&[change(6, 5, Some((15, false))), acked.clone()], 6)), []);
    assert_eq!(violated(&with(&[change(6, 5, None), acked.clone()], 6)), []);
    let mut history = with(&[change(6, 5, Some((9, false))), acked], 6);
    assert_eq!(violated(&history), [Invariant::Properties]);
    // With a cloned node, one process made the first change and the second process acknowledged the next.
    history.data_losses =
        vec![DataLoss { node: 0, since: 4, at: 30, key: None, synced: true, repaired_at: None }];
    assert_eq!(violated(&history), []);
}

#[test]
fn old_write_must_not_hide_later_write_in_lww_bucket() {
    let lww = |writes: &[WriteRecord], last: &[WriteId]| {
        let mut history = history(writes, &[], last);
        history.keys[0].kind = BucketKind::Lww;
        history.final_reads[0].sent = 90_000_000;
        history.final_reads[0].responded = 90_000_001;
        history
    };
    let long_ago = write(&[], 1, None);
    let soon_after = write(&[], 10_000_000, Some(10_000_010));
    let much_later = write(&[], 20_000_000, Some(20_000_010));
    assert_eq!(violated(&lww(&[long_ago.clone(), soon_after], &[1])), []);
    assert_eq!(violated(&lww(&[long_ago.clone(), much_later.clone()], &[2])), []);
    let mut hidden = lww(&[long_ago, much_later], &[1]);
    assert_eq!(violated(&hidden), [Invariant::Clocks]);
    hidden.permanent_fault_since = Some(10_000_000);
    assert_eq!(violated(&hidden), [], "the write may have waited in a node that was frozen for a long time");
    hidden.permanent_fault_since = Some(5_000_000);
    assert_eq!(violated(&hidden), [Invariant::Clocks], "all nodes had resumed long before");
}

#[test]
fn expired_value_must_be_hidden_and_is_not_counted_as_lost() {
    let expiring = |expires| WriteRecord { expires: Some(expires), ..write(&[], 10, Some(20)) };
    let run = |expires, reads: &[ReadRecord], last: &[WriteId]| History {
        skew: 5,
        ..history(&[expiring(expires)], reads, last)
    };
    assert_eq!(violated(&run(100, &[read(&[1], 90), read(&[1], 115), read(&[], 95)], &[])), []);
    assert_eq!(
        violated(&run(100, &[read(&[1], 116)], &[])),
        [Invariant::Expiry],
        "the TTL started at time 20 at the latest"
    );
    assert_eq!(
        violated(&run(100, &[read(&[], 93)], &[])),
        [Invariant::Freshness],
        "the value disappeared before its expiry"
    );
    assert_eq!(violated(&run(2_000, &[], &[])), [Invariant::Durability]);
    // If the superseding value has expired, neither value is visible.
    let mut replaced = run(100, &[], &[]);
    replaced.writes.insert(0, write(&[], 1, Some(2)));
    replaced.writes[1].read = vec![1];
    assert_eq!(violated(&replaced), []);
}
