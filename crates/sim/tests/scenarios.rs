//! Tests that reproduce specific interleavings of messages and faults.

use gramme_object::{Command, Content, Expiry, MutationError, Replies, Reply, Value, WriteOp, limits};
use gramme_quorum::PutError;
use gramme_sim::Scenario;

const INCREMENT: Command = Command::Increment { field: None, by: 1 };

/// Returns the result of a put whose only command replied with `number`.
fn replied(number: i64) -> Option<Result<Replies, PutError>> {
    Some(Ok(vec![Ok(Reply::Number(number))]))
}

/// A write that arrives after its coordinator has crashed becomes a sibling, and does not affect reads and
/// writes made in between.
#[test]
fn late_write_from_crashed_coordinator_becomes_sibling() {
    let mut cluster = Scenario::new(3);
    cluster.hold("Write", 0, 1);
    cluster.hold("Write", 0, 2);
    let lost = cluster.put(0, "key", b"", 1);
    cluster.wait(10_000);
    cluster.crash(0);
    assert_eq!(cluster.wait_for_put(lost), None);
    let second = cluster.put(1, "key", b"", 2);
    let context = cluster.wait_for_put(second).expect("two nodes are up");
    assert_eq!(cluster.release(), 2);
    cluster.wait(10_000);
    // The second writer had not read the first value, so both exist. A write with the context of both
    // supersedes both.
    let read = cluster.get(2, "key", 2);
    let (values, both) = cluster.wait_for_get(read).expect("two nodes are up");
    assert_eq!(values, [1, 2]);
    let stale = cluster.put(1, "key", &context, 3);
    cluster.wait_for_put(stale).expect("two nodes are up");
    let merged = cluster.put(2, "key", &both, 4);
    cluster.wait_for_put(merged).expect("two nodes are up");
    cluster.start(0);
    let read = cluster.get(0, "key", 3);
    assert_eq!(cluster.wait_for_get(read).expect("all nodes are up").0, [3, 4]);
}

/// A reply to a put from an earlier run of the coordinator does not count for a put of the current run.
#[test]
fn reply_to_previous_run_is_ignored() {
    let mut cluster = Scenario::new(3);
    cluster.hold("WriteReply", 1, 0);
    cluster.hold("WriteReply", 2, 0);
    let first = cluster.put(0, "key", b"", 1);
    cluster.wait(50_000);
    cluster.crash(0);
    cluster.start(0);
    assert_eq!(cluster.wait_for_put(first), None);
    cluster.hold("Write", 0, 1);
    cluster.hold("Write", 0, 2);
    let second = cluster.put(0, "other", b"", 2);
    cluster.wait(50_000);
    // Only the replies are delivered. The writes reach no running node, so no peer has the second value.
    cluster.crash(1);
    cluster.crash(2);
    cluster.release();
    assert_eq!(cluster.wait_for_put(second), None);
}

/// An acknowledged value survives if all nodes lose power immediately after the acknowledgement.
#[test]
fn acknowledged_value_survives_cluster_power_loss() {
    let mut cluster = Scenario::new(3);
    for value in 1..=20 {
        let put = cluster.put(value as usize % 3, "key", b"", value);
        cluster.wait_for_put(put).expect("all nodes are up");
        for node in 0..3 {
            cluster.lose_power(node);
        }
        for node in 0..3 {
            cluster.start(node);
        }
    }
    let read = cluster.get(0, "key", 2);
    assert_eq!(cluster.wait_for_get(read).expect("all nodes are up").0, (1..=20).collect::<Vec<_>>());
}

/// A node that restarts with an empty disk reports that it is recovering and does not count toward quorums.
#[test]
fn lost_disk_is_detected() {
    let mut cluster = Scenario::new(3);
    let put = cluster.put(0, "key", b"", 1);
    cluster.wait_for_put(put).expect("all nodes are up");
    cluster.wait(3_000_000);
    cluster.lose_disk(1);
    cluster.start(1);
    assert!(cluster.stats(1).expect("the node is running").partitions_recovering > 0);
    cluster.crash(2);
    // One of the two remaining nodes is recovering, so the read fails instead of returning a wrong result.
    let read = cluster.get(0, "key", 2);
    assert_eq!(cluster.wait_for_get(read), None);
    let read = cluster.get(0, "key", 1);
    assert_eq!(cluster.wait_for_get(read).expect("one node is healthy").0, [1]);
}

/// A peer restored from an old snapshot does not restart recovery on node 2 by reporting a timeline from
/// before a loss that node 2 has already recovered from.
#[test]
fn old_peer_snapshot_does_not_restart_recovery() {
    let mut cluster = Scenario::new(3);
    let recovering = |cluster: &Scenario, node| {
        cluster.stats(node).expect("the node is running").partitions_recovering > 0
    };
    cluster.wait(3_000_000);
    cluster.take_snapshot(1);
    for (node, end) in
        [(2, Scenario::crash as fn(&mut _, _)), (2, Scenario::lose_disk), (1, Scenario::roll_back)]
    {
        end(&mut cluster, node);
        cluster.start(node);
        cluster.wait(60_000_000);
        assert!((0..3).all(|node| !recovering(&cluster, node)), "after restarting node {node}");
    }
    // The restored node now has node 2's new timeline history, and detects the next loss without node 0.
    cluster.crash(0);
    cluster.lose_disk(2);
    cluster.start(2);
    assert!(recovering(&cluster, 2));
}

/// A write held only by fallbacks does not reappear after a later last-write-wins delete.
///
/// This holds after the tombstone is garbage-collected, and also if some owners have the write while others
/// collect the tombstone before an exchange.
#[test]
fn lww_delete_outlives_hints_on_fallbacks() {
    for is_exchange_blocked in [false, true] {
        let mut cluster = Scenario::last_write_wins(5);
        let (owners, fallbacks) = cluster.owners_and_others();
        for owner in &owners {
            cluster.crash(*owner);
        }
        cluster.wait(10_000_000);
        let put = cluster.put(fallbacks[0], "key", b"", 1);
        cluster.wait_for_put(put).expect("two fallbacks accept the write");
        for fallback in &fallbacks {
            cluster.crash(*fallback);
        }
        for owner in &owners {
            cluster.start(*owner);
        }
        cluster.wait(10_000_000);
        let delete = cluster.delete(owners[0], "key", b"");
        cluster.wait_for_put(delete).expect("all owners are up");
        cluster.wait(120_000_000);
        for (from, to) in owners.iter().flat_map(|from| owners.iter().map(move |to| (*from, *to))) {
            if is_exchange_blocked {
                cluster.hold("Roots", from, to);
            }
        }
        for fallback in &fallbacks {
            cluster.start(*fallback);
        }
        cluster.wait(120_000_000);
        cluster.release();
        cluster.wait(90_000_000);
        let read = cluster.get(owners[1], "key", 3);
        assert_eq!(
            cluster.wait_for_get(read).expect("all nodes are up").0,
            [0_u64; 0],
            "the later delete wins"
        );
        let collected = |node: &usize| cluster.stats(*node).expect("the node is running").gc_keys_collected;
        assert!(owners.iter().map(collected).sum::<u64>() > 0, "the tombstone is eventually collected");
    }
}

/// Owners collect a deleted key at the same time, so anti-entropy finds nothing to repair.
#[test]
fn collection_causes_no_repairs() {
    const KEYS: u64 = 400;
    for new in [Scenario::new, Scenario::last_write_wins] {
        let mut cluster = new(3);
        for number in 0..KEYS {
            let node = number as usize % 3;
            let key = format!("key{number}");
            let put = cluster.put(node, &key, b"", number);
            let context = cluster.wait_for_put(put).expect("all nodes are up");
            let delete = cluster.delete(node, &key, &context);
            cluster.wait_for_put(delete).expect("all nodes are up");
            cluster.wait(300_000);
        }
        cluster.wait(90_000_000);
        for node in 0..3 {
            let stats = cluster.stats(node).expect("the node is running");
            // An exchange can still find a write that is in transit.
            assert!(stats.keys == 0 && stats.anti_entropy_keys_repaired <= KEYS / 100, "{stats:?}");
        }
    }
}

/// A delete wins over a concurrent touch on another node, so a session renewal does not undo a logout.
#[test]
fn delete_wins_over_concurrent_touch() {
    for new in [Scenario::new, Scenario::last_write_wins] {
        let mut cluster = new(3).without_routing();
        let put = cluster.put(0, "session", b"", 1);
        cluster.wait_for_put(put).expect("all nodes are up");
        for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2)] {
            cluster.hold("Write", from, to);
        }
        let touch = cluster.touch(0, "session");
        let delete = cluster.delete(1, "session", b"");
        cluster.wait(100_000);
        cluster.release();
        assert!(cluster.wait_for_put(touch).is_some() && cluster.wait_for_put(delete).is_some());
        for r in 1..=3 {
            let read = cluster.get(2, "session", r);
            assert_eq!(cluster.wait_for_get(read).expect("all nodes are up").0, [0_u64; 0], "r={r}");
        }
        // A new login after the logout succeeds.
        let put = cluster.put(2, "session", b"", 2);
        cluster.wait_for_put(put).expect("all nodes are up");
        let read = cluster.get(0, "session", 2);
        assert_eq!(cluster.wait_for_get(read).expect("all nodes are up").0, [2]);
    }
}

/// A touched value survives a concurrent delete whose context does not cover that value.
#[test]
fn touch_loses_only_to_delete_covering_touched_value() {
    let mut cluster = Scenario::new(3).without_routing();
    let put = cluster.put(0, "key", b"", 1);
    let context = cluster.wait_for_put(put).expect("all nodes are up");
    cluster.hold("Write", 1, 0);
    cluster.hold("Write", 1, 2);
    let delete = cluster.delete(1, "key", &context);
    let put = cluster.put(0, "key", &context, 2);
    cluster.wait_for_put(put).expect("two are enough");
    let touch = cluster.touch(0, "key");
    cluster.wait_for_put(touch).expect("two are enough");
    cluster.release();
    cluster.wait_for_put(delete).expect("all nodes are up");
    let read = cluster.get(2, "key", 3);
    assert_eq!(cluster.wait_for_get(read).expect("all nodes are up").0, [2]);
}

/// A session stays readable and renewable after two concurrent touches on different nodes.
#[test]
fn touch_succeeds_after_concurrent_touches() {
    let mut cluster = Scenario::new(3).without_routing();
    let put = cluster.put(0, "session", b"", 1);
    cluster.wait_for_put(put).expect("all nodes are up");
    for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2)] {
        cluster.hold("Write", from, to);
    }
    let touches = [cluster.touch(0, "session"), cluster.touch(1, "session")];
    cluster.wait(100_000);
    cluster.release();
    for touch in touches {
        drop(cluster.wait_for_put(touch).expect("all nodes are up"));
    }
    let read = cluster.get(2, "session", 3);
    assert_eq!(cluster.wait_for_get(read).expect("all nodes are up").0, [1]);
    let touch = cluster.touch(2, "session");
    assert!(cluster.wait_for_put(touch).is_some());
}

#[test]
fn transfer_does_not_complete_from_single_old_owner() {
    assert_eq!(gramme_sim::check_premature_transfer(), None);
}

#[test]
fn former_owner_hands_over_write_before_dropping_partition() {
    assert_eq!(gramme_sim::check_premature_drop(), None);
}

/// Commands that wait for one key run as a single put, each exactly once and in order of arrival.
#[test]
fn combined_puts_reply_in_order() {
    let mut cluster = Scenario::crdts(3).without_routing();
    let puts: Vec<_> = (0..20).map(|_| cluster.command(0, "key", INCREMENT, 1_000)).collect();
    for (number, put) in (1..).zip(puts) {
        assert_eq!(cluster.wait_for_replies(put), replied(number));
    }
    // The first put starts immediately, and the other 19 form one batch.
    assert_eq!(cluster.stats(0).expect("the node is running").puts_combined, 18);
    let put = cluster.command(1, "key", INCREMENT, 1_000);
    assert_eq!(cluster.wait_for_replies(put), replied(21));
}

/// The commands of all nodes, including non-owners, wait at the first owner and share its batches.
#[test]
fn routed_puts_are_combined_across_nodes() {
    let mut cluster = Scenario::crdts(5);
    let (owners, _) = cluster.owners_and_others();
    let puts: Vec<_> = (0..20).map(|number| cluster.command(number % 5, "key", INCREMENT, 1_000)).collect();
    let results: Vec<_> = puts.into_iter().map(|put| cluster.wait_for_replies(put)).collect();
    assert!((1..=20).all(|number| results.contains(&replied(number))), "{results:?}");
    for node in 0..5 {
        let stats = cluster.stats(node).expect("the node is running");
        assert_eq!(
            [stats.puts_coordinated > 0, stats.puts_combined > 0],
            [node == owners[0]; 2],
            "node {node}"
        );
    }
}

/// A command that would exceed the size limit fails alone, although it was combined with others.
#[test]
fn oversized_command_does_not_fail_its_batch() {
    let set = |field: &'static str, bytes: usize| {
        Command::SetFields([(field.into(), vec![0; bytes].into())].into())
    };
    let mut cluster = Scenario::crdts(3).without_routing();
    let fill = cluster.command(0, "key", set("fill", limits::DEFAULT_MAX_VALUE_BYTES - 50_000), 1_000);
    assert_eq!(cluster.wait_for_replies(fill), replied(1));
    let [running, before, oversized, after] =
        [("running", 1), ("before", 1), ("oversized", 100_000), ("after", 1)]
            .map(|(field, bytes)| cluster.command(0, "key", set(field, bytes), 2_000));
    // Each reply reports a new field, so the failed batch has written nothing.
    for put in [running, before, after] {
        assert_eq!(cluster.wait_for_replies(put), replied(1));
    }
    let result = cluster.wait_for_replies(oversized);
    assert!(matches!(result, Some(Err(PutError::Rejected(MutationError::TooLarge { .. })))), "{result:?}");
    assert_eq!(cluster.stats(0).expect("the node is running").puts_combined, 2);
}

#[test]
fn counter_does_not_grow_with_rolling_restarts() {
    let mut cluster = Scenario::crdts(3).without_routing();
    for number in 0..60 {
        let node = number as usize % 3;
        cluster.crash(node);
        cluster.start(node);
        cluster.wait(1_200_000);
        let put = cluster.command(node, "key", INCREMENT, 1_000);
        assert_eq!(cluster.wait_for_replies(put), replied(number + 1));
        cluster.wait(100_000);
    }
    // The key's causal context adds 16 bytes per restart. Each further count and its writer would add 37.
    let bytes = cluster.stats(0).expect("the node is running").object_bytes;
    assert!(bytes < 600 + 60 * 16, "{bytes}");
}

/// The retry of a removal finds nothing to remove on its coordinator, and must still reach W replicas.
#[test]
fn retried_removal_is_replicated_before_it_is_acknowledged() {
    let remove = || Command::RemoveMembers(["eve".into()].into());
    let mut cluster = Scenario::crdts(3).without_routing();
    let put = cluster.command(0, "key", Command::AddMembers(["eve".into()].into()), 1_000);
    assert_eq!(cluster.wait_for_replies(put), replied(1));
    cluster.wait(100_000);
    for (name, from, to) in
        [("Write", 0, 1), ("Write", 0, 2), ("Roots", 0, 1), ("Roots", 0, 2), ("Roots", 1, 0), ("Roots", 2, 0)]
    {
        cluster.hold(name, from, to);
    }
    for attempt in 0..2 {
        let put = cluster.command(0, "key", remove(), 200);
        let result = cluster.wait_for_replies(put);
        assert!(matches!(result, Some(Err(PutError::Unavailable(_)))), "attempt {attempt}: {result:?}");
    }
}

#[test]
fn only_one_put_waits_for_optional_read_from_late_owner() {
    let mut cluster = Scenario::crdts(3).without_routing();
    let increment = || WriteOp::Commands(vec![INCREMENT]);
    assert_written(&mut cluster, 0, "key", increment());
    cluster.wait(3_000_000);
    cluster.lose_power(0);
    cluster.start(0);
    cluster.wait(10_000_000);
    cluster.hold("Read", 0, 2);
    for is_prompt in [false, true] {
        let started_at = cluster.now_us();
        assert_written(&mut cluster, 0, "key", increment());
        assert_eq!(cluster.now_us() - started_at < 100_000, is_prompt);
    }
}

/// A put whose deadline passes while it waits for its key is reported as not started, and never runs.
#[test]
fn queued_put_times_out_as_not_started() {
    let mut cluster = Scenario::crdts(3).without_routing();
    cluster.hold("Write", 0, 1);
    cluster.hold("Write", 0, 2);
    let running = cluster.command(0, "key", INCREMENT, 2_000);
    let queued = cluster.command(0, "key", INCREMENT, 200);
    assert_eq!(cluster.wait_for_replies(queued), Some(Err(PutError::Overloaded)));
    cluster.release();
    assert_eq!(cluster.wait_for_replies(running), replied(1));
    let put = cluster.command(0, "key", INCREMENT, 1_000);
    assert_eq!(cluster.wait_for_replies(put), replied(2));
}

/// A forwarded put that waits in a paused owner does not undo the put or delete that its client sends next.
#[test]
fn late_forwarded_put_does_not_undo_next_write() {
    for is_redis in [true, false] {
        for next in [Some(2), None] {
            let mut cluster = if is_redis { Scenario::crdts(5) } else { Scenario::last_write_wins(5) };
            let (owners, others) = cluster.owners_and_others();
            cluster.pause(owners[0], 4_000_000);
            let late = cluster.put(others[0], "key", b"", 1);
            let result = cluster.wait_for_replies(late);
            // A plain `SET` is repeated at another owner.
            match is_redis {
                true => assert!(matches!(result, Some(Ok(_))), "{result:?}"),
                false => assert!(matches!(result, Some(Err(PutError::OutcomeUnknown(_)))), "{result:?}"),
            }
            // Wait until the owner counts as down, so that the next write goes to another one.
            cluster.wait(2_100_000);
            let write = match next {
                Some(value) => cluster.put(others[0], "key", b"", value),
                None => cluster.delete(others[0], "key", b""),
            };
            cluster.wait_for_put(write).expect("two owners are running");
            cluster.wait(3_000_000);
            let read = cluster.get(others[0], "key", 3);
            assert_eq!(cluster.wait_for_get(read).expect("all nodes are up").0, Vec::from_iter(next));
        }
    }
}

/// An owner that receives a forwarded put too late to start it gets a second attempt, and applies it once.
#[test]
fn second_attempt_of_slow_forward_succeeds() {
    let mut cluster = Scenario::crdts(5);
    let (owners, others) = cluster.owners_and_others();
    cluster.hold("Forward", others[0], owners[0]);
    let put = cluster.command(others[0], "key", INCREMENT, 3_000);
    cluster.wait(1_200_000);
    assert_eq!(cluster.release(), 1);
    // Only the first owner can complete the put.
    for owner in &owners[1..] {
        cluster.hold("Forward", others[0], *owner);
    }
    assert_eq!(cluster.wait_for_replies(put), replied(1));
    let put = cluster.command(owners[1], "key", INCREMENT, 1_000);
    assert_eq!(cluster.wait_for_replies(put), replied(2));
}

#[test]
fn restored_replica_does_not_return_collected_value() {
    assert_eq!(gramme_sim::check_restored_value(), None);
}

/// Enough time for recovery, anti-entropy and tombstone GC, in microseconds.
const SETTLE_US: u64 = 180_000_000;

fn put_text(text: &str) -> WriteOp {
    WriteOp::Put(Content::from_body(text.as_bytes()))
}

fn add_member(member: &'static str) -> WriteOp {
    WriteOp::Commands(vec![Command::AddMembers([member.into()].into())])
}

#[track_caller]
fn assert_written(cluster: &mut Scenario, node: usize, key: &str, change: WriteOp) {
    let result = cluster.write_one(node, key, change);
    assert!(matches!(result, Some(Ok(_))), "{key}: {result:?}");
}

/// Checks the sorted strings or set members that a read with R = 1 returns at each of `nodes`.
#[track_caller]
fn assert_texts(cluster: &mut Scenario, nodes: std::ops::Range<usize>, key: &str, expected: &[&str]) {
    for node in nodes {
        let mut texts = Vec::new();
        for value in cluster.read_values(node, key, 1).expect("one replica is enough") {
            match value {
                Value::String(content) => texts.push(content.body()),
                Value::Set(members) => texts.extend(members),
                other => panic!("unexpected value {other:?}"),
            }
        }
        texts.sort();
        assert_eq!(texts, expected, "{key} at node {node}");
    }
}

/// Restarts `node`, and waits until it can read a key from every owner.
fn restart(cluster: &mut Scenario, node: usize) {
    cluster.crash(node);
    cluster.start(node);
    cluster.wait(1_200_000);
}

/// Adds a member to the set `key`, and waits until all owners have it.
fn add_everywhere(cluster: &mut Scenario, node: usize, member: &'static str) {
    assert_written(cluster, node, "key", add_member(member));
    cluster.wait(100_000);
}

/// Adds the member `run` to the set `key` in each of `runs` runs of node 1.
fn add_in_runs(cluster: &mut Scenario, runs: usize) {
    for _ in 0..runs {
        restart(cluster, 1);
        add_everywhere(cluster, 1, "run");
    }
}

fn stored_bytes(cluster: &Scenario, node: usize) -> u64 {
    cluster.stats(node).expect("the node is running").object_bytes
}

/// A script's private copy has a member whose writer is dropped while the script runs. No read can find that copy.
#[test]
fn slow_script_does_not_restore_member_of_dropped_writer() {
    let mut cluster = Scenario::crdts(3).without_routing();
    add_everywhere(&mut cluster, 1, "banned");
    add_in_runs(&mut cluster, 14);
    restart(&mut cluster, 1);
    cluster.wait(SETTLE_US);
    let script = cluster.slow_script(0, "key", Command::AddMembers(["script".into()].into()), 1_000_000);
    cluster.wait(100_000);
    let removal = cluster.command(2, "key", Command::RemoveMembers(["banned".into()].into()), 1_000);
    assert_eq!(cluster.wait_for_replies(removal), replied(1));
    cluster.wait(100_000);
    let with_16_writers = stored_bytes(&cluster, 1);
    add_everywhere(&mut cluster, 1, "third");
    assert!(stored_bytes(&cluster, 1) < with_16_writers - 100, "the idle writers should be dropped");
    cluster.wait_for_replies(script).expect("a response").expect("the script succeeds");
    cluster.wait(100_000);
    assert_texts(&mut cluster, 0..3, "key", &["run", "script", "third"]);
}

/// A script's write has the timestamp of its copy, which the floor passes if the script waits for long enough.
#[test]
fn very_slow_script_is_not_lost_below_floor() {
    let mut cluster = Scenario::crdts(3).without_routing();
    add_everywhere(&mut cluster, 1, "run");
    let script = Command::AddMembers(["script".into()].into());
    let script = cluster.slow_script(0, "key", script, SETTLE_US / 2);
    let ends_at = cluster.now_us() + SETTLE_US / 2;
    add_in_runs(&mut cluster, 16);
    cluster.wait(ends_at - 1_000_000 - cluster.now_us());
    add_everywhere(&mut cluster, 1, "run");
    cluster.wait_for_replies(script).expect("a response").expect("the script succeeds");
    cluster.wait(100_000);
    assert_texts(&mut cluster, 0..3, "key", &["run", "script"]);
}

/// Tombstone GC waits until a key is quiet, and this one never is.
#[test]
fn context_of_frequently_written_key_does_not_grow_with_restarts() {
    let mut cluster = Scenario::crdts(3).without_routing();
    let write_for_half_a_minute = |cluster: &mut Scenario| {
        for number in 0..300 {
            assert_written(cluster, number % 3, "key", put_text("v"));
            cluster.wait(100_000);
        }
        [0, 1, 2].map(|node| stored_bytes(cluster, node))
    };
    let before = write_for_half_a_minute(&mut cluster);
    for node in (0..3).cycle().take(30) {
        restart(&mut cluster, node);
        assert_written(&mut cluster, node, "key", put_text("v"));
    }
    let after = write_for_half_a_minute(&mut cluster);
    assert!(after.iter().all(|bytes| *bytes <= before[0] + 16), "from {before:?} to {after:?} bytes");
}

/// Restarts node 0 in isolation, from a snapshot in which `keys` have a `value` that was since deleted and collected.
fn roll_back_deletes(cluster: &mut Scenario, keys: &[&str], value: &WriteOp) {
    for key in keys {
        assert_written(cluster, 0, key, value.clone());
    }
    cluster.wait(3_000_000);
    cluster.take_snapshot(0);
    for key in keys {
        assert_written(cluster, 0, key, WriteOp::Delete);
    }
    cluster.wait(SETTLE_US);
    assert_eq!(cluster.stats(1).expect("the node is running").keys, 0);
    cluster.roll_back(0);
    cluster.start_isolated(0);
}

#[test]
fn provisional_updates_of_intact_disk_merge_with_other_side() {
    let increment = || WriteOp::Commands(vec![INCREMENT]);
    let mut cluster = Scenario::crdts(3).with_quorums_of_one();
    assert_written(&mut cluster, 0, "count", increment());
    assert_written(&mut cluster, 0, "set", add_member("old"));
    cluster.wait(3_000_000);
    cluster.lose_power(0);
    cluster.allow_provisional_updates(0);
    cluster.start_isolated(0);
    assert_written(&mut cluster, 1, "set", WriteOp::Delete);
    cluster.wait(SETTLE_US);
    assert_written(&mut cluster, 0, "set", add_member("new"));
    for node in 0..2 {
        assert_eq!(cluster.write_one(node, "count", increment()), replied(2));
    }
    cluster.reconnect(0);
    cluster.wait(SETTLE_US);
    assert_texts(&mut cluster, 0..3, "count", &["3"]);
    assert_texts(&mut cluster, 0..3, "set", &["new"]);
}

#[test]
fn provisional_writes_survive_recovery_and_restore_nothing() {
    for new in [Scenario::new, Scenario::last_write_wins, Scenario::crdts] {
        let mut cluster = new(3).with_quorums_of_one();
        roll_back_deletes(&mut cluster, &["read", "put", "deleted"], &put_text("old"));
        assert_texts(&mut cluster, 0..1, "read", &["old"]);
        assert!(cluster.read_values(0, "read", 2).is_none());
        assert_written(&mut cluster, 0, "put", put_text("new"));
        assert_written(&mut cluster, 0, "deleted", WriteOp::Delete);
        cluster.wait(1_000_000);
        assert_written(&mut cluster, 1, "deleted", put_text("other"));
        cluster.reconnect(0);
        cluster.wait(SETTLE_US);
        let stats = cluster.stats(0).expect("the node is running");
        assert!(stats.data_loss_events > 0 && stats.partitions_recovering == 0, "{stats:?}");
        assert_texts(&mut cluster, 0..3, "read", &[]);
        assert_texts(&mut cluster, 0..3, "put", &["new"]);
        assert_texts(&mut cluster, 0..3, "deleted", &["other"]);
    }
}

#[test]
fn provisional_increments_add_to_count_that_rollback_lost() {
    let increment = || WriteOp::Commands(vec![INCREMENT]);
    let mut cluster = Scenario::crdts(3).with_quorums_of_one().without_routing();
    cluster.wait(3_000_000);
    cluster.take_snapshot(0);
    assert_written(&mut cluster, 0, "key", increment());
    cluster.wait(3_000_000);
    cluster.roll_back(0);
    cluster.start_isolated(0);
    for number in 1..=2 {
        assert_eq!(cluster.write_one(0, "key", increment()), replied(number));
    }
    cluster.reconnect(0);
    cluster.wait(SETTLE_US);
    assert_texts(&mut cluster, 0..3, "key", &["3"]);
}

/// This is the reason for `PutError::UnverifiedValue`.
#[test]
fn update_after_rollback_restores_deleted_data_only_if_allowed() {
    // A short member would be written as a patch, which copies nothing.
    let long: &str = "new".repeat(200).leak();
    for is_allowed in [false, true] {
        for (cluster, value, update, restored) in [
            (Scenario::new(3), put_text("old"), WriteOp::Touch, vec!["old"]),
            (Scenario::crdts(3), add_member("old"), add_member(long), vec![long, "old"]),
            (Scenario::crdts(3), put_text("7"), WriteOp::Commands(vec![INCREMENT]), vec!["8"]),
        ] {
            let mut cluster = cluster.with_quorums_of_one();
            if is_allowed {
                cluster.allow_provisional_updates(0);
            }
            roll_back_deletes(&mut cluster, &["key"], &value);
            let error = cluster.write_one(0, "key", update).expect("a response").err();
            assert_eq!(error, (!is_allowed).then_some(PutError::UnverifiedValue));
            cluster.reconnect(0);
            cluster.wait(SETTLE_US);
            let expected = if is_allowed { restored } else { Vec::new() };
            assert_texts(&mut cluster, 0..3, "key", &expected);
        }
    }
}

#[test]
fn empty_fallback_does_not_vouch_for_rolled_back_owner() {
    let mut cluster = Scenario::crdts(4).with_quorums_of_one();
    let (owners, others) = cluster.owners_and_others();
    let (restored, fallback) = (owners[0], others[0]);
    assert_written(&mut cluster, restored, "key", put_text("7"));
    cluster.wait(3_000_000);
    cluster.take_snapshot(restored);
    assert_written(&mut cluster, restored, "key", WriteOp::Delete);
    cluster.wait(SETTLE_US);
    cluster.crash(owners[1]);
    cluster.crash(owners[2]);
    cluster.roll_back(restored);
    cluster.start(restored);
    cluster.wait(10_000_000);
    assert!(cluster.stats(restored).expect("the node is running").partitions_recovering > 0);
    for node in [restored, fallback] {
        assert_eq!(cluster.read_values(node, "key", 1), None);
        let increment = WriteOp::Commands(vec![INCREMENT]);
        assert!(cluster.write_one(node, "key", increment).expect("a response").is_err());
    }
    cluster.start(owners[1]);
    cluster.start(owners[2]);
    cluster.wait(SETTLE_US);
    assert_texts(&mut cluster, 0..4, "key", &[]);
}

#[test]
fn update_after_rollback_does_not_apply_outdated_expiry() {
    let expire = |expiry| WriteOp::Commands(vec![Command::expire(expiry)]);
    for (is_allowed, expected) in [(false, &["old"][..]), (true, &["new", "old"])] {
        let mut cluster = Scenario::crdts(3).with_quorums_of_one();
        if is_allowed {
            cluster.allow_provisional_updates(0);
        }
        assert_written(&mut cluster, 0, "key", add_member("old"));
        assert_written(&mut cluster, 0, "key", expire(Expiry::After(10_000)));
        cluster.wait(3_000_000);
        cluster.take_snapshot(0);
        assert_written(&mut cluster, 0, "key", expire(Expiry::Never));
        cluster.wait(10_000_000);
        cluster.roll_back(0);
        cluster.start_isolated(0);
        assert_eq!(cluster.write_one(0, "key", add_member("new")).expect("a response").is_ok(), is_allowed);
        cluster.reconnect(0);
        cluster.wait(SETTLE_US);
        assert_texts(&mut cluster, 0..3, "key", expected);
    }
}
