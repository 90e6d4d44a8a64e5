//! Tests for the replication and garbage collection of patches (`docs/crdts.md`).

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_api::{ClientPut, Response};
use gramme_object::{
    Command, CommandContext, CommandOutcome, ConflictResolution, Expiry, Freshness, IncomingObject, Key,
    Mutation, NewVersion, Object, PatchPolicy, Program, REDIS_TYPE, Script, TimeBounds, Timestamp, Value,
    WriteOp,
};
use gramme_quorum::{
    DotQuery, GetAction, GetFsm, GetReply, PutError, Quorum, QuorumSets, ReplicaError, ReplyExtras,
};
use gramme_ring::NodeId;
use gramme_step::{ClientRequestId, Input, Limits, RequestId, ScriptJob, ScriptResult, StoredState};
use gramme_vclock::{Actor, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{DiskPressure, Heartbeat, ReplicaStatus};

use crate::copied_pages::request_page_of;
use crate::harness::*;
use crate::peers::*;

const WALL_CLOCK_MS: u64 = WALL_CLOCK_US / 1_000;
const FIELDS: usize = 500;
/// The size limit for a message with a patch of a few fields, in bytes. A base has more than 20,000.
const SMALL_BYTES: usize = 600;
/// The time between two puts, so that they have different deadlines.
const PAUSE_US: u64 = 20_000;
const TIMEOUT_MS: u32 = 200;

/// Returns a command that sets all fields of the large hash, which is too much for a patch.
fn set_all(byte: u8) -> Command {
    let field = |number| (Bytes::from(format!("field{number}")), Bytes::from(vec![byte; 40]));
    Command::SetFields((0..FIELDS).map(field).collect())
}

fn set(name: &'static str) -> Command {
    Command::SetFields(vec![(Bytes::from(name), Bytes::from("new"))])
}

const fn expire(seconds: u64) -> Command {
    Command::Expire { expiry: Expiry::After(seconds * 1_000), if_expires: None, if_later: None }
}

/// The result of a write that another node has coordinated.
#[derive(Clone)]
struct Remote {
    dot: Dot,
    state: Object,
}

impl Remote {
    /// Returns the first write of node 2, which creates the large hash and then runs `more`.
    fn base(more: &[Command]) -> Self {
        let empty = Self { dot: Dot::new(Actor(2), 1), state: Object::new() };
        empty.write(empty.dot, [&[set_all(1)], more].concat(), None)
    }

    /// Returns the next write of node 2, which creates a whole version.
    fn fold(&self, command: Command) -> Self {
        self.write(Dot::new(Actor(2), self.dot.counter + 1), vec![command], None)
    }

    /// Returns a write of `node` that creates a patch.
    fn patch(&self, node: u64, command: Command) -> Self {
        let policy = PatchPolicy { min_base_bytes: 0, max_total_bytes: LIMITS.collection_bytes, position: 1 };
        let patched = self.write(Dot::new(Actor(node), self.dot.counter + 1), vec![command], Some(policy));
        assert!(patched.state.has_patch());
        patched
    }

    fn write(&self, dot: Dot, commands: Vec<Command>, patches: Option<PatchPolicy>) -> Self {
        let now_ms = WALL_CLOCK_MS + dot.counter;
        let context = CommandContext {
            time: TimeBounds::exact(now_ms),
            new_version: NewVersion { dot, stamp: Timestamp::from_millis(now_ms), random: 1 },
            node: dot.actor.0,
            freshness: Freshness::Quorum,
            is_replicated: true,
            stable_before_ms: 0,
            ttl: 0,
            ttl_start_ms: 0,
            max_collection_bytes: LIMITS.collection_bytes,
            max_string_bytes: LIMITS.string_bytes,
            patches,
        };
        let outcome = self.state.apply_commands(&Mutation::new(WriteOp::Commands(commands)), context);
        let Ok(CommandOutcome::Changed(result, _)) = outcome else { panic!("the key should change") };
        Self { dot, state: result.state }
    }

    fn whole(&self) -> (Dot, Bytes) {
        (self.dot, self.state.encode().into())
    }

    fn without_bases(&self) -> (Dot, Bytes) {
        (self.dot, self.state.encode_without_bases().expect("a patch").into())
    }
}

/// Delivers a write, makes it durable, and returns the status of the reply.
fn deliver(harness: &mut Harness, key: &Key, write: (Dot, Bytes)) -> ReplicaStatus {
    harness.sent.clear();
    harness.receive_fallback_write(key, 0, write);
    harness.commit_all();
    let status = harness.sent.drain(..).find_map(|(.., message)| match message {
        PeerMessage::WriteReply(reply) => Some(reply.header.status),
        _ => None,
    });
    status.expect("a reply")
}

/// Returns the key's coordinator, which stores the state of `remote`. It is the last of three owners in the layout.
fn owner_with(remote: &Remote) -> Harness {
    let mut owner = with_owners([B, C, LOCAL_ID]);
    assert_eq!(deliver(&mut owner, &crdt_key(), remote.whole()), ReplicaStatus::DoneSynced);
    owner
}

fn stored(harness: &Harness) -> Object {
    Object::decode(&harness.objects[&crdt_key()]).expect("an object")
}

/// Asserts that the stored hash consists of the initial fields and `added`.
fn assert_fields(harness: &Harness, added: &[&str]) {
    let time = TimeBounds::exact(WALL_CLOCK_MS + harness.now / 1_000);
    let visible = stored(harness).visible(ConflictResolution::CrdtMerge, time).expect("an exact time");
    let value = visible.contents().next().map(gramme_object::Content::value);
    let Some(Value::Hash(fields)) = value else { panic!("not a hash: {value:?}") };
    assert_eq!(fields.len(), FIELDS + added.len());
    assert!(added.iter().all(|name| fields.contains_key(name.as_bytes())));
}

/// Starts a put and makes it durable locally. Returns the ID and the size of its writes to B and C.
fn start(harness: &mut Harness, command: Command) -> (RequestId, usize) {
    harness.now += PAUSE_US;
    harness.step(Input::Timer);
    let options = PutOptions { timeout_ms: TIMEOUT_MS, ..options() };
    harness.put(harness.now, ClientPut { options, ..commands(vec![command]) });
    harness.commit_all();
    let writes = harness.take_writes();
    assert_eq!(writes.len(), 2, "{:?}", harness.replies);
    (writes[0].1, writes[0].2.object.len())
}

/// Like [`start`], but also lets B acknowledge the write, so that the put succeeds and waits only for C.
fn write_without_c(harness: &mut Harness, command: Command) -> (RequestId, usize) {
    let (id, bytes) = start(harness, command);
    harness.acknowledge(B, id, ReplicaStatus::DoneSynced);
    assert!(matches!(harness.take_response(), Response::Put(Ok(_))));
    (id, bytes)
}

/// Drains the sent messages. Returns the IDs of the writes to C, each with `true` if it includes the bases.
fn take_writes_to_c(harness: &mut Harness) -> Vec<(RequestId, bool)> {
    let writes = harness.take_writes().into_iter().filter(|(to, ..)| *to == C);
    writes.map(|(_, id, write)| (id, Object::decode(&write.object).is_ok())).collect()
}

/// Advances time by `seconds` while `peers` report that they are in sync and have seen the writes of node 2.
fn advance_in_sync(harness: &mut Harness, seconds: u64, peers: &[NodeId], last: Dot) {
    harness.drive(seconds * SECOND, |_, to, message| match message {
        PeerMessage::Roots(roots) if peers.contains(&to) => {
            Some(same_roots_reply(roots, &seen_up_to(last.actor, last.counter)))
        }
        _ => None,
    });
}

#[test]
fn write_to_large_hash_sends_only_patch() {
    let mut harness = with_owners([LOCAL_ID, B, C]);
    assert!(write_without_c(&mut harness, set_all(1)).1 > 20_000);
    for name in ["a", "b"] {
        let (_, bytes) = write_without_c(&mut harness, set(name));
        assert!(bytes < SMALL_BYTES, "{bytes} bytes");
    }
    assert_eq!(stored(&harness).siblings().len(), 2, "a patch supersedes the previous one");
    assert_fields(&harness, &["a", "b"]);
}

#[test]
pub(crate) fn patch_without_base_is_not_stored() {
    let first = Remote::base(&[]).patch(2, set("a"));
    let second = first.patch(2, set("b"));
    for is_owner in [true, false] {
        let mut harness = start_harness(5, StoredState::default(), Limits { hint_bytes: 1 << 20, ..LIMITS });
        harness.verify_startup();
        let mut keys = (0..1_000).map(|n| Key::new(REDIS_TYPE, "0", format!("{n}")).expect("valid parts"));
        let key = keys.find(|key| harness.owners_of(key).contains(&LOCAL_ID) == is_owner).expect("a key");
        assert_eq!(deliver(&mut harness, &key, first.without_bases()), ReplicaStatus::MissingBase);
        assert!(harness.objects.is_empty() && harness.hints.is_empty());

        // The rejected patch must not count as seen, or it would now be taken as superseded.
        for (write, expected) in [(first.whole(), &first), (second.without_bases(), &second)] {
            assert_eq!(deliver(&mut harness, &key, write), ReplicaStatus::DoneSynced);
            let row = if is_owner { harness.objects.get(&key) } else { harness.hints.values().next() };
            assert!(Object::decode(row.expect("a row")).is_ok_and(|object| object == expected.state));
        }
    }
}

#[test]
fn copied_page_supplies_base_of_later_patch() {
    let first = Remote::base(&[]).patch(2, set("a"));
    let second = first.patch(2, set("b"));
    for is_durable in [false, true] {
        let mut harness = harness(3);
        harness.connect();
        let page = request_page_of(&mut harness, vec![(crdt_key(), first.whole().1)]);
        harness.blocked_keys.push(crdt_key());
        harness.step(page);
        assert!(harness.blocked_loads.is_empty());
        harness.blocked_keys.clear();
        if is_durable {
            harness.commit_all();
            assert_fields(&harness, &["a"]);
        }
        assert_eq!(deliver(&mut harness, &crdt_key(), second.without_bases()), ReplicaStatus::DoneSynced);
        assert_fields(&harness, &["a", "b"]);
    }
}

#[test]
fn patch_of_superseded_base_is_accepted() {
    let base = Remote::base(&[]);
    let mut harness = owner_with(&base.fold(set("folded")));
    let concurrent = base.patch(3, set("patched"));
    assert_eq!(deliver(&mut harness, &crdt_key(), concurrent.without_bases()), ReplicaStatus::DoneSynced);
    assert!(!stored(&harness).versions().is_live(base.dot));
    assert_fields(&harness, &["folded", "patched"]);
}

#[test]
fn coordinator_folds_concurrent_bases() {
    let base = Remote::base(&[]);
    let mut harness = owner_with(&base.fold(set("one")));
    let other = base.write(Dot::new(Actor(3), 2), vec![set("other")], None);
    assert_eq!(deliver(&mut harness, &crdt_key(), other.whole()), ReplicaStatus::DoneSynced);
    write_without_c(&mut harness, set("local"));
    assert_eq!(stored(&harness).versions().len(), 1);
}

#[test]
fn writes_wait_for_one_whole_state() {
    // C either replies to the whole state, or lets it time out.
    for reply in [Some(ReplicaStatus::DoneSynced), Some(ReplicaStatus::Overloaded), None] {
        let mut harness = owner_with(&Remote::base(&[]));
        let ids = ["a", "b", "c"].map(|name| write_without_c(&mut harness, set(name)).0);
        // The network duplicates each reply.
        for id in ids.into_iter().chain(ids) {
            harness.acknowledge(C, id, ReplicaStatus::MissingBase);
        }
        assert_eq!(take_writes_to_c(&mut harness), [(ids[0], true)]);

        if let Some(status) = reply {
            harness.acknowledge(C, ids[0], status);
        } else {
            harness.now = PAUSE_US + u64::from(TIMEOUT_MS) * 1_000;
            harness.step(Input::Timer);
        }
        assert_eq!(take_writes_to_c(&mut harness), [(ids[1], false), (ids[2], false)], "{reply:?}");

        // If C still lacks the base, the next write supplies it.
        for id in &ids[1..] {
            harness.acknowledge(C, *id, ReplicaStatus::MissingBase);
        }
        assert_eq!(take_writes_to_c(&mut harness), [(ids[1], true)], "{reply:?}");
    }
}

#[test]
fn restarted_write_does_not_wait_for_dropped_put() {
    let mut harness = owner_with(&Remote::base(&[]));
    let (sender, _) = write_without_c(&mut harness, set("a"));
    let (waiting, _) = start(&mut harness, set("b"));
    harness.acknowledge(C, sender, ReplicaStatus::MissingBase);
    harness.acknowledge(C, waiting, ReplicaStatus::MissingBase);
    assert_eq!(take_writes_to_c(&mut harness), [(sender, true)]);

    let rotated = harness.layout_with_rotated_owners(harness.partition_of(&crdt_key()));
    harness.receive_layout(B, rotated);
    harness.commit_all();
    let [(restarted, false)] = take_writes_to_c(&mut harness)[..] else { panic!("expected one patch") };
    harness.acknowledge(C, restarted, ReplicaStatus::MissingBase);
    assert_eq!(take_writes_to_c(&mut harness), [(restarted, true)]);
}

#[test]
fn patch_that_overtakes_fold_waits_for_it() {
    let mut harness = owner_with(&Remote::base(&[]));
    let (fold, _) = write_without_c(&mut harness, set_all(2));
    assert!(!stored(&harness).has_patch());
    let (patch, _) = write_without_c(&mut harness, set("a"));
    harness.acknowledge(C, patch, ReplicaStatus::MissingBase);
    assert!(take_writes_to_c(&mut harness).is_empty());
    harness.acknowledge(C, fold, ReplicaStatus::DoneSynced);
    assert_eq!(take_writes_to_c(&mut harness), [(patch, false)]);
}

#[test]
fn read_repair_leaves_out_base() {
    let base = Remote::base(&[]);
    let patched = base.patch(2, set("a"));
    let mut local = owner_with(&patched);
    let mut peers = BTreeMap::from([(B, owner_with(&patched)), (C, owner_with(&base))]);
    // A more recent patch would be assumed to be in flight.
    local.now += 500_000;
    let request = get_request_with_r(crdt_key(), Quorum::All);
    local.step(Input::Client { request_id: ClientRequestId(1), request });
    let mut repairs = Vec::new();
    while !local.sent.is_empty() {
        let (to, id, message) = local.sent.remove(0);
        match &message {
            PeerMessage::Repair(repair) => repairs.push((to, repair.object.len() < SMALL_BYTES)),
            PeerMessage::Read(_) => {}
            _ => continue,
        }
        let peer = peers.get_mut(&to).expect("an owner");
        peer.step(Input::Message { from: B, id, message });
        peer.commit_all();
        for (.., message) in peer.sent.drain(..) {
            if let PeerMessage::ReadReply(mut reply) = message {
                reply.header = header(reply.header.status);
                local.step(Input::Message { from: to, id, message: PeerMessage::ReadReply(reply) });
            }
        }
    }
    assert_eq!(repairs, [(C, true)]);
    assert_fields(&peers[&C], &["a"]);
}

#[test]
fn gc_keeps_base_whose_expiry_was_extended_and_then_removes_key() {
    for is_deleted in [true, false] {
        let extended = Remote::base(&[expire(10)]).patch(2, expire(300));
        let mut harness = owner_with(&extended);
        advance_in_sync(&mut harness, 120, &[B, C], extended.dot);
        assert_eq!(stored(&harness).siblings().len(), 2);
        assert_fields(&harness, &[]);

        if is_deleted {
            let deleted = extended.fold(Command::Delete);
            assert_eq!(deliver(&mut harness, &crdt_key(), deleted.whole()), ReplicaStatus::DoneSynced);
            advance_in_sync(&mut harness, 120, &[B, C], deleted.dot);
        } else {
            advance_in_sync(&mut harness, 300, &[B, C], extended.dot);
        }
        assert!(harness.objects.is_empty(), "deleted: {is_deleted}");
    }
}

#[test]
fn owner_with_low_disk_causes_whole_versions() {
    let mut harness = owner_with(&Remote::base(&[]).patch(2, set("a")));
    for (disk_pressure, name) in [(DiskPressure::Low, "b"), (DiskPressure::Normal, "c")] {
        harness.heartbeat_from(C, Heartbeat { disk_pressure, ..default_heartbeat() });
        write_without_c(&mut harness, set(name));
        assert_eq!(stored(&harness).has_patch(), disk_pressure == DiskPressure::Normal);
    }
    assert_fields(&harness, &["a", "b", "c"]);
}

/// C never reports what it has seen, which blocks garbage collection.
#[test]
fn expired_patched_key_is_purged_early_when_disk_is_low() {
    // The expiry is either in the base or only in the patch.
    for expiring in [Remote::base(&[expire(10)]).patch(2, set("a")), Remote::base(&[]).patch(2, expire(10))] {
        let mut harness = harness_with_daily_scrub();
        harness.connect();
        assert_eq!(deliver(&mut harness, &crdt_key(), expiring.whole()), ReplicaStatus::DoneSynced);
        advance_in_sync(&mut harness, 100, &[B], expiring.dot);
        assert!(stored(&harness).has_patch());
        harness.step(Input::DiskPressure(DiskPressure::Low));
        advance_in_sync(&mut harness, 30, &[B], expiring.dot);
        assert!(!stored(&harness).has_value());
    }
}

#[test]
fn script_patches_fold_that_replaced_its_base() {
    let base = Remote::base(&[]);
    let mut harness = owner_with(&base);
    harness.now += PAUSE_US;
    let script = Script {
        program: Program::Transaction {
            commands: Vec::new(),
            version: gramme_object::RequiredVersion::default(),
        },
        is_resp3: false,
        client: gramme_object::ScriptClient::default(),
    };
    harness.put(1, commands(vec![Command::Script(script)]));
    let ScriptJob { put, key, mutation, write, .. } = harness.script_jobs.pop().expect("a job");
    let fold = base.fold(set("folded"));
    assert_eq!(deliver(&mut harness, &key, fold.whole()), ReplicaStatus::DoneSynced);

    let outcome = write.run_all(&mutation, |_, write| {
        write.run(&set("scripted")).expect("the key should be a hash");
        Ok(Vec::new())
    });
    let result = ScriptResult { put, key, outcome: outcome.map_err(PutError::from) };
    harness.step(Input::ScriptsFinished(Box::new(result)));
    harness.commit_all();
    assert_fields(&harness, &["folded", "scripted"]);

    // The patch now depends on the fold, so a replica with only the old base must reject it.
    let (.., sent) = harness.take_writes().pop().expect("a write");
    let Ok(IncomingObject::WithoutBases(partial)) = IncomingObject::decode(sent.object.clone()) else {
        panic!("a base should be withheld")
    };
    assert!(partial.complete(&Object::new(), |dot| dot == fold.dot).is_some(), "only the fold is withheld");
    let patch = (sent.dot, sent.object);
    assert_eq!(deliver(&mut owner_with(&base), &crdt_key(), patch), ReplicaStatus::MissingBase);
}

/// An owner has purged a base, and gets it back between its first reply and the dot query.
#[test]
fn base_restored_after_first_reply_is_fetched() {
    let a = NodeId(1);
    let b = NodeId(2);
    let c = NodeId(3);
    let base = Remote::base(&[expire(10)]);
    let extended = base.patch(2, expire(1_000));
    let mut purged = base.state.clone();
    purged.purge_all();
    let dot = Dot::new(Actor(7), 1);
    let other = Remote { dot, state: Object::new() }.write(dot, vec![set("x")], None).state;
    let mut get = GetFsm::new(&QuorumSets::single(vec![a, b, c], 2), 0);
    let extras = ReplyExtras::default();
    get.on_reply(c, GetReply::Failed(ReplicaError::Down));
    get.on_reply(a, GetReply::Object(purged.into()));
    assert!(matches!(get.on_reply(b, GetReply::Object(other.clone().into())), GetAction::CheckDots(_)));
    get.on_dots_checked(b, GetReply::Object(other.into()), &[], &extras);
    let later = extended.state.omit_large_values(8_192, &[]).expect("a large base");
    assert_eq!(later.missing(), [base.dot]);
    assert_eq!(
        get.on_dots_checked(a, GetReply::Object(later), &[], &extras),
        GetAction::FetchValues(vec![DotQuery { node: a, dots: vec![base.dot] }])
    );
}
