//! Tests of when a put reads a key from every owner to compact the counts and writers of earlier runs.

use bytes::Bytes;
use gramme_api::{ClientPut, CoordinatorScope};
use gramme_base::ClusterVersion;
use gramme_cluster::MAX_WRITE_DELAY_MS;
use gramme_object::{
    Command, CommandContext, CommandOutcome, Freshness, Key, Mutation, NewVersion, Object, TimeBounds,
    Timestamp, WriteOp,
};
use gramme_ring::Layout;
use gramme_step::{Input, RequestId, StoredState};
use gramme_vclock::{Actor, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{HandoffWatermark, ReadReply, ReplicaStatus};

use crate::harness::*;

/// The number of fields that make a hash a large collection.
const MANY_FIELDS: u64 = 300;

fn increment(field: u64) -> Command {
    Command::Increment { field: Some(format!("field {field:04}").into()), by: 1 }
}

/// Returns `object` after an earlier run of this node has incremented its first `fields` with `dot`.
fn after_earlier_write(object: &Object, dot: Dot, fields: u64) -> Object {
    after_commands(object, dot, WALL_CLOCK_US / 1_000, (0..fields).map(increment).collect())
}

fn after_commands(object: &Object, dot: Dot, now_ms: u64, commands: Vec<Command>) -> Object {
    let context = CommandContext {
        time: TimeBounds::exact(now_ms),
        new_version: NewVersion { dot, stamp: Timestamp::from_millis(now_ms), random: 0 },
        node: LOCAL_ID.0,
        freshness: Freshness::Partial,
        is_replicated: true,
        stable_before_ms: 0,
        delivered_before_ms: 0,
        cluster_version: gramme_base::ClusterVersion::LATEST,
        ttl: 0,
        ttl_start_ms: 0,
        max_collection_bytes: 1 << 20,
        max_string_bytes: 1 << 20,
        patches: None,
    };
    let mutation = Mutation::new(WriteOp::Commands(commands));
    match object.apply_commands(&mutation, context) {
        Ok(CommandOutcome::Changed(result, _)) => result.state,
        other => panic!("{other:?}"),
    }
}

/// Returns a node that has incremented all `fields` of a hash in each of its earlier `runs`.
fn restarted(scope: CoordinatorScope, runs: u64, fields: u64) -> Harness {
    let mut object = Object::new();
    for run in 1..=runs {
        object = after_earlier_write(&object, Dot::new(Actor(run), 1), fields);
    }
    let mut harness = with_owners([LOCAL_ID, B, C]);
    harness.set_coordinator(&crdt_key(), scope);
    harness.verify_startup();
    harness.store_rows([(crdt_key(), Bytes::from(object.encode()))]);
    // Until then, every read goes to all owners.
    harness.now += u64::from(LIMITS.read_repair_window_ms) * 1_000;
    harness
}

/// Returns the ID of the last read that went to the other site.
fn remote_read(harness: &Harness) -> Option<RequestId> {
    harness.sent.iter().rfind(|(to, _, message)| *to == C && message.name() == "Read").map(|(_, id, _)| *id)
}

/// Acknowledges a put's writes, and returns the size of the stored hash.
fn finish_put(harness: &mut Harness) -> usize {
    for (to, id, _) in harness.take_writes() {
        harness.acknowledge(to, id, ReplicaStatus::DoneSynced);
    }
    harness.commit_all();
    harness.take_response();
    Object::decode(&harness.objects[&crdt_key()]).expect("an object").collection_bytes()
}

#[test]
fn coordinator_of_zone_waits_for_other_site_only_if_compaction_is_overdue() {
    for fields in [1, MANY_FIELDS] {
        for (scope, runs, waits) in [
            (CoordinatorScope::Cluster, 1, true),
            (CoordinatorScope::Zone, 1, false),
            (CoordinatorScope::Zone, 7, false),
            (CoordinatorScope::Zone, 8, true),
            (CoordinatorScope::Zone, 16, true),
        ] {
            let mut harness = restarted(scope, runs, fields);
            harness.put(1, commands(vec![increment(0)]));
            assert_eq!(remote_read(&harness).is_some(), waits || fields == MANY_FIELDS);
            assert_eq!(harness.take_writes().is_empty(), waits, "{scope:?}, {runs} runs, {fields} fields");
        }
    }
}

#[test]
fn one_background_read_lets_later_puts_combine_counts() {
    let mut harness = restarted(CoordinatorScope::Zone, 3, MANY_FIELDS);
    harness.put(1, commands(vec![increment(0)]));
    let id = remote_read(&harness).expect("a read");
    let mut bytes = finish_put(&mut harness);
    let replicated = harness.objects[&crdt_key()].clone();
    for field in 1..5 {
        let has_read = field >= 2;
        for from in [B, C].into_iter().filter(|_| has_read) {
            let reply = ReadReply::new(header(ReplicaStatus::DoneSynced), replicated.clone().into(), None);
            harness.step(Input::Message { from, id, message: PeerMessage::ReadReply(reply) });
        }
        harness.put(1 + field, commands(vec![increment(field)]));
        assert_eq!(remote_read(&harness), None);
        let before = std::mem::replace(&mut bytes, finish_put(&mut harness));
        assert_eq!(bytes < before, has_read, "field {field}: from {before} to {bytes} bytes");
    }
}

fn add(member: &'static str) -> Command {
    Command::AddMembers([member.into()].into())
}

/// Returns a node at `version` with a set that 20 earlier runs have written, from `age_ms` ago on.
fn with_idle_writers(version: ClusterVersion, age_ms: u64) -> Harness {
    let mut object = Object::new();
    for run in 1..=20 {
        let now_ms = WALL_CLOCK_US / 1_000 - age_ms + run;
        object = after_commands(&object, Dot::new(Actor(run), 1), now_ms, vec![add("run")]);
    }
    let layout = Layout::clone(&with_owners([LOCAL_ID, B, C]).replica.layout()).with_cluster_version(version);
    let mut harness = start_with_layout(layout, StoredState::default());
    harness.verify_startup();
    harness.connect();
    harness.store_rows([(crdt_key(), Bytes::from(object.encode()))]);
    harness.now += u64::from(LIMITS.read_repair_window_ms) * 1_000;
    // All members report that they hold no hints.
    harness.step(Input::Timer);
    harness.verify_startup();
    harness
}

#[test]
fn writers_are_dropped_only_after_upgrade_and_once_earlier_writes_are_delivered() {
    for (version, age_ms, waits) in [
        (ClusterVersion::SECOND, 60_000, true),
        (ClusterVersion::SECOND, 20_000, false),
        (ClusterVersion::FIRST, 60_000, false),
    ] {
        let mut harness = with_idle_writers(version, age_ms);
        harness.put(1, commands(vec![add("new")]));
        assert_eq!(remote_read(&harness).is_some(), waits, "version {version}, {age_ms} ms");
        assert!(waits || finish_put(&mut harness) > 21 * 24, "version {version}, {age_ms} ms");
    }
}

#[test]
pub(crate) fn floor_keeps_old_write_that_only_one_owner_has() {
    let mut harness = with_idle_writers(ClusterVersion::SECOND, 60_000);
    let stored = harness.objects[&crdt_key()].clone();
    let old_ms = WALL_CLOCK_US / 1_000 - 90_000;
    let isolated = after_commands(&Object::new(), Dot::new(Actor(99), 1), old_ms, vec![add("isolated")]);
    harness.put(1, commands(vec![add("new")]));
    // The replies differ, so a second round checks whether a version was superseded.
    while let Some(at) = harness.sent.iter().position(|(.., message)| message.name() == "Read") {
        let (from, id, PeerMessage::Read(read)) = harness.sent.remove(at) else { panic!("a read") };
        let row = if from == C { isolated.encode().into() } else { stored.clone() };
        let reply = ReadReply::new(
            header(ReplicaStatus::DoneSynced),
            row.into(),
            read.extras.map(|_| Box::default()),
        );
        harness.step(Input::Message { from, id, message: PeerMessage::ReadReply(reply) });
    }
    assert!(finish_put(&mut harness) < 16 * 24);
    assert_eq!(Object::decode(&harness.objects[&crdt_key()]).expect("an object").collection_len(), Some(3));
}

#[test]
fn patch_omits_writers_only_after_upgrade() {
    for (version, lists_all) in [(ClusterVersion::FIRST, true), (ClusterVersion::SECOND, false)] {
        let mut harness = with_idle_writers(version, 20_000);
        let members = (0..MANY_FIELDS).map(|number| format!("member {number}").into());
        for (request, command) in [(1, Command::AddMembers(members.collect())), (2, add("new"))] {
            harness.put(request, commands(vec![command]));
            finish_put(&mut harness);
        }
        let object = Object::decode(&harness.objects[&crdt_key()]).expect("an object");
        let patch = object.versions().values().find(|sibling| sibling.is_patch()).expect("a patch");
        let bytes = patch.content.as_ref().expect("a value").as_bytes().len();
        assert_eq!(bytes > 21 * 24, lists_all, "version {version}: {bytes} bytes");
    }
}

#[test]
fn background_read_leaves_memory_to_clients() {
    let mut harness = restarted(CoordinatorScope::Zone, 1, MANY_FIELDS);
    let value = "v".repeat(LIMITS.in_flight_bytes as usize / 256);
    for number in 0..17 {
        let key = Key::new("default", "b", number.to_string()).expect("valid parts");
        harness.put(10 + number, ClientPut { key, ..client_put(&value) });
        harness.commit_all();
    }
    assert_eq!(harness.take_writes().len(), 2 * 17);
    harness.put(1, commands(vec![increment(0)]));
    assert_eq!(remote_read(&harness), None);
    finish_put(&mut harness);
}

/// The floor of other nodes stays below this report, however long the write takes to leave its coordinator.
#[test]
fn fallback_reports_write_as_undelivered_before_its_disk_has_it() {
    let (mut harness, key, others) = without_owners();
    let written_ms = (WALL_CLOCK_US + harness.now) / 1_000;
    harness.put(1, ClientPut { key: key.clone(), ..client_put("slow") });
    assert!(!harness.take_writes().is_empty());
    harness.now += 4 * MAX_WRITE_DELAY_MS * 1_000;
    harness.step(Input::Timer);
    let HandoffWatermark { until_ms, exceptions } = harness.sent_heartbeat(others[0]).handoff_watermark;
    assert!(until_ms > written_ms + MAX_WRITE_DELAY_MS);
    let owners = harness.owners_of(&key);
    assert!(
        exceptions.iter().any(|(owner, ms)| owners.contains(owner) && *ms <= written_ms),
        "{exceptions:?}"
    );
}
