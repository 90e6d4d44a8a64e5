//! Tests for the replication and garbage collection of patches (`docs/crdts.md`).

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, ClientRequest, CoordinatorScope, Response};
use gramme_object::{
    Command, CommandContext, CommandOutcome, ConflictResolution, Expiry, Freshness, IncomingObject, Key,
    MessageObject, Mutation, NewVersion, Object, OutgoingObject, PatchPolicy, Program, Projection,
    REDIS_TYPE, Score, ScoreCondition, Script, StoredObject, TimeBounds, Timestamp, Value, WriteOp,
};
use gramme_quorum::{
    DotQuery, GetAction, GetFsm, GetOptions, GetReply, PutError, Quorum, QuorumSets, ReplicaError,
    ReplyExtras,
};
use gramme_ring::NodeId;
use gramme_router::RoutingGroup;
use gramme_step::{BatchOp, ClientRequestId, Input, Limits, RequestId, ScriptJob, ScriptResult, StoredState};
use gramme_vclock::{Actor, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{CoordinationState, DiskPressure, Heartbeat, HintReply, ReplicaStatus, WriteReply};

use crate::bulk_copy::compare_with;
use crate::copied_pages::request_page_of;
use crate::harness::*;
use crate::peers::*;

const WALL_CLOCK_MS: u64 = WALL_CLOCK_US / 1_000;
const FIELDS: usize = 500;
/// The size limit for a message with a patch of a few fields, in bytes. A base has more than 20,000.
const SMALL_BYTES: usize = 600;
/// The time between two puts, so that they have different deadlines.
const PAUSE_US: u64 = 20_000;
/// The size limit for a message with a few patches of [`set_large`], in bytes.
const MEDIUM_BYTES: usize = 8_000;
/// The dot of [`Remote::base`].
const BASE: Dot = Dot::new(Actor(2), 1);
const TIMEOUT_MS: u32 = 200;

/// Returns a command that sets all fields of the large hash, which is too much for a patch.
fn set_all(byte: u8) -> Command {
    let field = |number| (Bytes::from(format!("field{number}")), Bytes::from(vec![byte; 40]));
    Command::SetFields((0..FIELDS).map(field).collect())
}

fn set(name: &'static str) -> Command {
    Command::SetFields([(Bytes::from(name), Bytes::from("new"))].into())
}

/// Returns a command whose patch is large enough to be withheld or omitted.
fn set_large(name: &'static str) -> Command {
    Command::SetFields([(Bytes::from(name), Bytes::from(vec![7; 1_800]))].into())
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
        let empty = Self { dot: BASE, state: Object::new() };
        empty.write(empty.dot, [&[set_all(1)], more].concat(), None)
    }

    /// Returns the next write of node 2, which creates a whole version.
    fn fold(&self, command: Command) -> Self {
        self.write(Dot::new(Actor(2), self.dot.counter + 1), vec![command], None)
    }

    /// Returns a write of `node` that creates a patch.
    fn patch(&self, node: u64, command: Command) -> Self {
        let policy = PatchPolicy { min_base_bytes: 0, ..PatchPolicy::DEFAULT };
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
            delivered_before_ms: 0,
            cluster_version: gramme_base::ClusterVersion::LATEST,
            ttl: 0,
            ttl_start_ms: 0,
            max_collection_bytes: Limits::DEFAULT.collection_bytes,
            max_string_bytes: Limits::DEFAULT.string_bytes,
            patches,
        };
        let outcome = self.state.apply_commands(&Mutation::new(WriteOp::Commands(commands)), context);
        let Ok(CommandOutcome::Changed(result, _)) = outcome else { panic!("the key should change") };
        Self { dot, state: result.state }
    }

    fn whole(&self) -> (Dot, Bytes) {
        (self.dot, self.state.encode().into())
    }

    fn without_layers(&self) -> (Dot, Bytes) {
        let outgoing = OutgoingObject::without_layers(&self.state, 0, |dot| dot != self.dot);
        (self.dot, outgoing.expect("a patch").to_message().to_bytes())
    }

    /// Returns this write after its coordinator has received `other`.
    fn merged_with(mut self, other: &Self) -> Self {
        self.state.merge(&other.state);
        self
    }
}

/// Delivers a write, makes it durable, and returns the status of the reply.
fn deliver(harness: &mut Harness, key: &Key, write: (Dot, Bytes)) -> ReplicaStatus {
    reply_to_write(harness, key, write).header.status
}

fn reply_to_write(harness: &mut Harness, key: &Key, write: (Dot, Bytes)) -> WriteReply {
    harness.sent.clear();
    harness.receive_fallback_write(key, 0, write);
    harness.commit_all();
    let reply = harness.sent.drain(..).find_map(|(.., message)| match message {
        PeerMessage::WriteReply(reply) => Some(reply),
        _ => None,
    });
    reply.expect("a reply")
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
    writes.map(|(_, id, write)| (id, write.object.decode().is_ok())).collect()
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
        assert_eq!(deliver(&mut harness, &key, first.without_layers()), ReplicaStatus::MissingLayers);
        assert!(harness.objects.is_empty() && harness.hints.is_empty());

        // The rejected patch must not count as seen, or it would now be taken as superseded.
        for (write, expected) in [(first.whole(), &first), (second.without_layers(), &second)] {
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
        assert_eq!(deliver(&mut harness, &crdt_key(), second.without_layers()), ReplicaStatus::DoneSynced);
        assert_fields(&harness, &["a", "b"]);
    }
}

#[test]
fn patch_of_superseded_base_is_accepted() {
    let base = Remote::base(&[]);
    let mut harness = owner_with(&base.fold(set("folded")));
    let concurrent = base.patch(3, set("patched"));
    assert_eq!(deliver(&mut harness, &crdt_key(), concurrent.without_layers()), ReplicaStatus::DoneSynced);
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

/// The preferred coordinator is behind a narrow link, and its fold of the same bases is probably in transit.
#[test]
fn late_base_that_put_reads_is_not_folded() {
    let mut local = at_two_sites(2);
    let is_remote_preferred = |key: &Key| {
        let group = RoutingGroup::of(key, local.partition_of(key));
        group.rank(C) < group.rank(LOCAL_ID)
    };
    let mut keys = (0..).map(|number| Key::new(REDIS_TYPE, "0", format!("{number}")).expect("valid parts"));
    let key = keys.find(is_remote_preferred).expect("a key");
    local.set_coordinator(&key, CoordinatorScope::Zone);
    let layout = local.replica.layout().id();
    local.peer_states.insert(C, CoordinationState { layout, ..CoordinationState::default() });
    local.receive_state(C);

    let base = Remote::base(&[]);
    deliver(&mut local, &key, base.fold(set("one")).whole());
    let mut peer = replica_with(&key, &base.write(Dot::new(Actor(3), 2), vec![set("other")], None));
    local.drive(3 * SECOND, |_, _, _| None);
    local.verify_startup();
    let mut put = ClientPut { key: key.clone(), ..commands(vec![set("local")]) };
    put.read_options.r = Quorum::Count(2);
    put.options.w = Quorum::Count(2);
    local.put(1, put);
    while let Some(at) = local.sent.iter().position(|sent| matches!(sent.2, PeerMessage::Read(_))) {
        let (to, id, message) = local.sent.remove(at);
        peer.step(Input::Message { from: B, id, message });
        let Some((.., PeerMessage::ReadReply(mut reply))) = peer.sent.pop() else { panic!("no reply") };
        reply.header = header(reply.header.status);
        local.step(Input::Message { from: to, id, message: PeerMessage::ReadReply(reply) });
    }
    local.commit_all();
    assert!(!local.take_writes().is_empty());
    assert!(Object::decode(&local.objects[&key]).expect("an object").has_patch());
}

#[test]
fn writes_wait_for_one_whole_state() {
    for reply in [ReplicaStatus::DoneSynced, ReplicaStatus::Overloaded] {
        let mut harness = owner_with(&Remote::base(&[]));
        let ids = ["a", "b", "c"].map(|name| write_without_c(&mut harness, set(name)).0);
        // The network duplicates each reply.
        for id in ids.into_iter().chain(ids) {
            harness.request_layers(C, id, &[BASE]);
        }
        assert_eq!(take_writes_to_c(&mut harness), [(ids[0], true)]);

        harness.acknowledge(C, ids[0], reply);
        assert_eq!(take_writes_to_c(&mut harness), [(ids[1], false), (ids[2], false)], "{reply:?}");

        // If C still lacks the base, the next write supplies it.
        for id in &ids[1..] {
            harness.request_layers(C, *id, &[BASE]);
        }
        assert_eq!(take_writes_to_c(&mut harness), [(ids[1], true)], "{reply:?}");
    }
}

#[test]
fn base_in_transit_is_not_resent() {
    let mut harness = owner_with(&Remote::base(&[]));
    harness.held_barriers = Some(Vec::new());
    for (name, is_released, has_base) in [("a", false, true), ("b", false, false), ("c", true, true)] {
        harness.now += 1_000_000;
        let (id, _) = write_without_c(&mut harness, set(name));
        if is_released {
            harness.release_barriers();
        }
        harness.request_layers(C, id, &[BASE]);
        assert_eq!(take_writes_to_c(&mut harness).contains(&(id, true)), has_base, "{name}");
    }
}

#[test]
fn write_waits_for_layers_of_put_that_has_ended() {
    let mut harness = owner_with(&Remote::base(&[]));
    let (sender, _) = write_without_c(&mut harness, set("a"));
    let (waiting, _) = start(&mut harness, set("b"));
    harness.request_layers(C, sender, &[BASE]);
    harness.request_layers(C, waiting, &[BASE]);
    assert_eq!(take_writes_to_c(&mut harness), [(sender, true)]);

    let rotated = harness.layout_with_rotated_owners(harness.partition_of(&crdt_key()));
    harness.receive_layout(B, rotated);
    harness.commit_all();
    let [(restarted, false)] = take_writes_to_c(&mut harness)[..] else { panic!("expected one patch") };
    harness.request_layers(C, restarted, &[BASE]);
    assert!(take_writes_to_c(&mut harness).is_empty());
    harness.acknowledge(C, sender, ReplicaStatus::StaleEpoch);
    assert_eq!(take_writes_to_c(&mut harness), [(restarted, false)]);
    harness.request_layers(C, restarted, &[BASE]);
    assert_eq!(take_writes_to_c(&mut harness), [(restarted, true)]);
}

#[test]
fn patch_that_overtakes_fold_waits_for_it() {
    let mut harness = owner_with(&Remote::base(&[]));
    let (fold, _) = write_without_c(&mut harness, set_all(2));
    assert!(!stored(&harness).has_patch());
    let folded: Vec<Dot> = stored(&harness).versions().dots().collect();
    let (patch, _) = write_without_c(&mut harness, set("a"));
    harness.request_layers(C, patch, &folded);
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
fn low_disk_of_other_owner_does_not_prevent_patches() {
    let mut harness = owner_with(&Remote::base(&[]).patch(2, set("a")));
    for (disk_pressure, name) in [(DiskPressure::Low, "b"), (DiskPressure::Normal, "c")] {
        harness.heartbeat_from(C, Heartbeat { disk_pressure, ..default_heartbeat() });
        harness.now += PAUSE_US;
        harness.step(Input::Timer);
        harness.put(harness.now, commands(vec![set(name)]));
        harness.commit_all();
        let id = harness.last_id("Write");
        harness.acknowledge(B, id, ReplicaStatus::DoneSynced);
        assert!(stored(&harness).has_patch());
    }
    assert_fields(&harness, &["a", "b", "c"]);
}

#[test]
fn low_disk_accepts_patches_that_add_no_field() {
    let base = Remote::base(&[set("a"), set("b")]);
    let mut harness = owner_with(&base);
    harness.step(Input::DiskPressure(DiskPressure::Low));
    let changed = base.patch(2, set("a"));
    let removed = changed.patch(2, Command::RemoveFields([Bytes::from("b")].into()));
    let added = removed.patch(2, set("c"));
    let statuses =
        [changed, removed, added].map(|write| deliver(&mut harness, &crdt_key(), write.without_layers()));
    assert_eq!(statuses, [ReplicaStatus::DoneSynced, ReplicaStatus::DoneSynced, ReplicaStatus::DiskFull]);
}

#[test]
fn low_disk_accepts_new_scores_and_removals_but_no_new_members() {
    let name = |number: usize| Bytes::from(format!("{number:05}"));
    let set_scores = |numbers: std::ops::Range<usize>, score: f64| Command::SetScores {
        members: numbers.map(|number| (name(number), Score::new(score).expect("a number"))).collect(),
        condition: ScoreCondition::default(),
        count_changed: false,
    };
    // The metadata of two more writers takes one of the small sets to the size at which it stores its order.
    for members in (120..160).chain([5_000]) {
        let empty = Remote { dot: BASE, state: Object::new() };
        let base = empty.write(BASE, vec![set_scores(0..members, 1.0)], None);
        let mut harness = owner_with(&base);
        harness.step(Input::DiskPressure(DiskPressure::Low));
        let changed = base.write(Dot::new(Actor(3), 1), vec![set_scores(0..1, 2.0)], None);
        let changed = changed.write(Dot::new(Actor(4), 1), vec![set_scores(1..2, 2.0)], None);
        let removed = changed.fold(Command::RemoveScores([name(0)].into()));
        let added = removed.fold(set_scores(0..1, 1.0));
        let statuses =
            [changed, removed, added].map(|write| deliver(&mut harness, &crdt_key(), write.whole()));
        assert_eq!(
            statuses,
            [ReplicaStatus::DoneSynced, ReplicaStatus::DoneSynced, ReplicaStatus::DiskFull],
            "{members}"
        );
    }
}

#[test]
fn stalled_log_pins_limited_number_of_uncached_collections() {
    for cache_bytes in [0, 16 << 20] {
        let limits = Limits { staged_bytes: 50_000, collection_bytes: 50_000, cache_bytes, ..LIMITS };
        let mut harness = start_harness(3, StoredState::default(), limits);
        harness.verify_startup();
        let key_of = |number: u64| Key::new(REDIS_TYPE, "0", number.to_string()).expect("valid parts");
        let mut patches = Vec::new();
        for number in 0..10 {
            let empty = Remote { dot: Dot::new(Actor(2), 10 * number + 1), state: Object::new() };
            let base = empty.fold(set_all(1));
            assert_eq!(deliver(&mut harness, &key_of(number), base.whole()), ReplicaStatus::DoneSynced);
            patches.push(base.patch(2, set("a")));
        }
        let mut is_staged = |number: u64, patch: &Remote| {
            let before = harness.pending.len();
            harness.receive_fallback_write(&key_of(number), 0, patch.without_layers());
            harness.pending.len() > before
        };
        for (number, patch) in (0..9).zip(&patches) {
            assert!(is_staged(number, patch) || cache_bytes == 0 && number > 1);
        }
        assert_eq!(is_staged(9, &patches[9]), cache_bytes > 0);
        assert!(is_staged(0, &patches[0].patch(2, set("b"))), "the collection is already pinned");
        harness.commit_all();
        assert_eq!(deliver(&mut harness, &key_of(9), patches[9].without_layers()), ReplicaStatus::DoneSynced);
    }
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
        can_lock: false,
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
    let Ok(IncomingObject::WithoutLayers(partial)) = IncomingObject::decode(sent.object.clone()) else {
        panic!("a base should be withheld")
    };
    assert!(partial.complete(&Object::new(), |dot| dot == fold.dot).is_ok(), "only the fold is withheld");
    let patch = (sent.dot, sent.object.to_bytes());
    assert_eq!(deliver(&mut owner_with(&base), &crdt_key(), patch), ReplicaStatus::MissingLayers);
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

fn stored_form(harness: &Harness) -> StoredObject {
    harness.layered.values().next().expect("an object with layers").clone()
}

#[test]
fn writes_neither_commit_nor_copy_kept_layer() {
    let base = Remote::base(&[]);
    let mut owner = owner_with(&base);
    let before = stored_form(&owner);
    owner.receive_fallback_write(&crdt_key(), 0, base.patch(2, set("a")).whole());
    let bytes: u64 = owner.pending.iter().flatten().map(BatchOp::size).sum();
    assert!((1..2_000).contains(&bytes), "{bytes}");
    owner.commit_all();
    owner.sent.clear();
    start(&mut owner, set("b"));
    assert_fields(&owner, &["a", "b"]);
    assert_eq!(stored_form(&owner).layers()[0].bytes.as_ptr(), before.layers()[0].bytes.as_ptr());
}

fn address_of_base(object: &MessageObject) -> *const u8 {
    let object = object.decode().expect("a whole object");
    object.siblings()[0].1.content.as_ref().expect("a base").as_bytes().as_ptr()
}

/// Returns a base of more than 3 MB.
fn huge_base() -> Remote {
    Remote::base(&[Command::SetFields((0..6).map(|n| (vec![n].into(), vec![n; 500_000].into())).collect())])
}

#[test]
fn fold_is_sent_without_a_copy() {
    let mut owner = owner_with(&Remote::base(&[]));
    owner.put(1, commands(vec![set_all(2)]));
    owner.commit_all();
    let (.., write) = owner.take_writes().remove(0);
    assert_eq!(address_of_base(&write.object), stored_form(&owner).layers()[0].bytes.as_ptr());
    assert_eq!(write.object.to_bytes().len(), PeerMessage::Write(write).deferred_bytes());
}

#[test]
fn prepared_collection_is_stored_without_a_copy() {
    let state = Remote::base(&[]).state;
    let encoded = Bytes::from(state.encode());
    for (frame_bytes, keeps_frame) in [(encoded.len(), true), (2 * encoded.len(), false)] {
        let mut received = MessageObject::from(encoded.clone());
        assert_eq!(received.as_unprepared().collection_bytes(), encoded.len());
        received.as_unprepared().prepare(frame_bytes);
        let mut object = received.decode().expect("an object").into();
        let stored = StoredObject::default().replaced_by(&mut object, None, LIMITS.patch_base_bytes);
        let layer = stored.layers()[0].bytes.clone();
        assert_eq!(layer.as_ptr(), address_of_base(&received));
        assert_eq!(encoded.is_unique(), !keeps_frame);
        assert_eq!(StoredObject::from_rows(stored.head().clone(), vec![layer]).decode().as_ref(), Ok(&state));
    }
    let mut damaged = state.encode();
    damaged[1_000] ^= 1;
    let mut damaged = MessageObject::from(damaged);
    damaged.as_unprepared().prepare(encoded.len());
    assert!(damaged.decode().is_err());
}

/// The delays of the replies to a get of [`huge_base`], in milliseconds.
#[derive(Clone, Copy)]
struct Delays {
    transfer: u64,
    /// The delay of the small replies of all owners but the value source.
    others: u64,
}

/// Runs a get at a node that is not an owner. Returns the source and the start of each transfer, in milliseconds.
fn huge_transfers(
    local: &mut Harness,
    key: &Key,
    projection: Option<Projection>,
    delays: Delays,
) -> Vec<(NodeId, u64)> {
    let mut peer = replica_with(key, &huge_base());
    let options = GetOptions { r: Quorum::One, timeout_ms: 2_000, ..GetOptions::default() };
    let request = ClientRequest::Get(ClientGet { projection, ..ClientGet::new(key.clone(), options) });
    local.step(Input::Client { request_id: ClientRequestId(local.now), request });
    let mut source = None;
    let mut transfers = Vec::new();
    let mut replies = Vec::new();
    for now_ms in 0..delays.transfer + 10 {
        for (to, id, message) in std::mem::take(&mut local.sent) {
            let PeerMessage::Read(read) = &message else { continue };
            if read.omit_above_bytes > LIMITS.large_value_bytes {
                source = Some(to);
            }
            peer.step(Input::Message { from: B, id, message });
            let Some((.., PeerMessage::ReadReply(mut reply))) = peer.sent.pop() else { panic!("no reply") };
            reply.header = header(reply.header.status);
            let mut delay = if source == Some(to) { 0 } else { delays.others };
            if reply.object_size() > MEDIUM_BYTES {
                transfers.push((to, now_ms));
                delay = delays.transfer;
            }
            replies.push((
                now_ms + delay,
                Input::Message { from: to, id, message: PeerMessage::ReadReply(reply) },
            ));
        }
        for (_, reply) in replies.extract_if(.., |(due_ms, _)| *due_ms <= now_ms) {
            local.step(reply);
        }
        local.now += 1_000;
        local.step(Input::Timer);
    }
    assert!(matches!(local.take_response(), Response::Get(Ok(_))));
    transfers
}

#[test]
fn huge_value_is_transferred_once() {
    let selectors = vec![gramme_object::Selector::Sample { count: -10_000, seed: 1 }];
    let too_large = Projection { selectors, ..Projection::default() };
    for projection in [None, Some(too_large)] {
        let (mut local, key) = non_owner();
        local.connect();
        let transfers = huge_transfers(&mut local, &key, projection, Delays { transfer: 150, others: 10 });
        assert!(matches!(transfers[..], [(_, 1)]), "{transfers:?}");
    }
}

#[test]
fn slow_transfer_is_hedged_until_its_rate_is_known() {
    let (mut local, key) = non_owner();
    local.connect();
    let delays = Delays { transfer: 300, others: 0 };
    let first = huge_transfers(&mut local, &key, None, delays);
    assert!(matches!(first[..], [(_, 1), (_, 150..)]), "{first:?}");
    let second = huge_transfers(&mut local, &key, None, delays);
    assert!(matches!(second[..], [(source, 1)] if source != first[0].0), "{second:?}");
}

#[test]
fn slow_transfer_is_hedged_at_owner_that_replies_late() {
    let (mut local, key) = non_owner();
    local.connect();
    let transfers = huge_transfers(&mut local, &key, None, Delays { transfer: 450, others: 200 });
    assert_eq!(transfers.len(), 2, "{transfers:?}");
}

#[test]
fn stored_collection_does_not_retain_message() {
    let (dot, message) = Remote::base(&[]).patch(2, set("a")).whole();
    let mut owner = with_owners([B, C, LOCAL_ID]);
    deliver(&mut owner, &crdt_key(), (dot, message.clone()));
    assert_eq!(stored_form(&owner).len(), message.len());
    assert!(message.is_unique());
}

#[test]
fn head_decodes_only_with_its_own_layers() {
    let base = Remote::base(&[]);
    let patched = base.patch(2, set("a"));
    let written = stored_form(&owner_with(&patched));
    let read = |layers: Vec<Bytes>| StoredObject::from_rows(written.head().clone(), layers);
    let own = written.layers()[0].bytes.clone();
    assert_eq!(read(vec![own.clone()]).decode(), Ok(patched.state));
    let other = stored_form(&owner_with(&base.fold(set_all(2)))).layers()[0].bytes.clone();
    for layers in [Vec::new(), vec![other], vec![own.slice(1..)], vec![own; 2]] {
        let damaged = read(layers);
        assert!(damaged.decode().is_err_and(gramme_object::DecodeError::is_corruption));
        assert!(IncomingObject::decode(damaged.into_message()).is_err());
    }
}

#[test]
pub(crate) fn patch_without_lower_patch_is_not_stored() {
    let base = Remote::base(&[]);
    let lower = base.patch(3, set_large("a"));
    let upper = base.patch(2, set("b")).merged_with(&lower);
    let mut harness = owner_with(&base);
    let reply = reply_to_write(&mut harness, &crdt_key(), upper.without_layers());
    assert_eq!((reply.header.status, reply.missing_layers), (ReplicaStatus::MissingLayers, vec![lower.dot]));
    assert_eq!(stored(&harness), base.state);
    for write in [lower, upper] {
        assert_eq!(deliver(&mut harness, &crdt_key(), write.without_layers()), ReplicaStatus::DoneSynced);
    }
    assert_fields(&harness, &["a", "b"]);
}

#[test]
fn purged_layer_is_missing() {
    let base = Remote::base(&[expire(10)]);
    let incoming =
        IncomingObject::decode(base.patch(2, expire(1_000)).without_layers().1.into()).expect("an object");
    let mut purged = base.state;
    purged.purge_all();
    assert_eq!(incoming.complete(&purged, |_| false), Err(vec![BASE]));
}

#[test]
fn overtaken_patch_is_awaited_and_then_sent_without_base() {
    let mut harness = owner_with(&Remote::base(&[]));
    let (large, _) = write_without_c(&mut harness, set_large("a"));
    let lower: Vec<Dot> = stored(&harness).versions().dots().filter(|dot| *dot != BASE).collect();
    let (small, bytes) = write_without_c(&mut harness, set("b"));
    assert!(bytes < SMALL_BYTES, "{bytes} bytes");
    harness.request_layers(C, small, &lower);
    assert!(take_writes_to_c(&mut harness).is_empty());
    harness.acknowledge(C, large, ReplicaStatus::Overloaded);
    assert_eq!(take_writes_to_c(&mut harness), [(small, false)]);
    harness.request_layers(C, small, &lower);
    let (.., write) = harness.take_writes().pop().expect("a write");
    assert_eq!(withheld(&write.object), [BASE]);
}

fn withheld(object: &MessageObject) -> Vec<Dot> {
    match IncomingObject::decode(object.clone()).expect("an object") {
        IncomingObject::Whole(_) => Vec::new(),
        IncomingObject::WithoutLayers(partial) => partial.withheld().collect(),
    }
}

/// Returns a node of a cluster of five, and a CRDT key that it does not own.
fn non_owner() -> (Harness, Key) {
    let mut harness = start_harness(5, StoredState::default(), Limits { hint_bytes: 1 << 20, ..LIMITS });
    harness.verify_startup();
    let mut keys = (0..1_000).map(|n| Key::new(REDIS_TYPE, "0", format!("{n}")).expect("valid parts"));
    let key = keys.find(|key| !harness.owners_of(key).contains(&LOCAL_ID)).expect("a key");
    (harness, key)
}

#[test]
fn hint_has_only_layers_that_owner_requests() {
    let patched = Remote::base(&[]).patch(2, set_large("a"));
    let (mut harness, key) = non_owner();
    assert_eq!(deliver(&mut harness, &key, patched.whole()), ReplicaStatus::DoneSynced);
    let owner = harness.owners_of(&key)[0];
    harness.step(Input::PeerUp(owner));
    let (_, id, object) = harness.take_sent_hints().pop().expect("a hint");
    assert_eq!(withheld(&object.into()), [BASE, patched.dot]);

    let reply = HintReply { header: header(ReplicaStatus::MissingLayers), missing_layers: vec![patched.dot] };
    harness.step(Input::Message { from: owner, id, message: PeerMessage::HintReply(reply) });
    harness.commit_all();
    let (_, id, object) = harness.take_sent_hints().pop().expect("a second attempt");
    assert_eq!(withheld(&object.into()), [BASE]);
    assert!(!harness.hints.is_empty());
    harness.reply_to_hint(owner, id, ReplicaStatus::DoneSynced);
    harness.commit_all();
    assert!(harness.hints.is_empty());
}

/// Returns an owner of all keys, which stores the state of `remote` under `key`.
fn replica_with(key: &Key, remote: &Remote) -> Harness {
    let mut replica = harness(3);
    assert_eq!(deliver(&mut replica, key, remote.whole()), ReplicaStatus::DoneSynced);
    replica
}

fn take_repair(harness: &mut Harness) -> (RequestId, gramme_wire::peer::Repair) {
    let repair = harness.sent.drain(..).find_map(|(_, id, message)| match message {
        PeerMessage::Repair(repair) => Some((id, repair)),
        _ => None,
    });
    repair.expect("a repair")
}

#[test]
fn exchange_transfers_only_missing_layers_in_both_directions() {
    let base = Remote::base(&[]);
    let ours = base.patch(2, set_large("a"));
    let mut peer = replica_with(&crdt_key(), &base.patch(3, set_large("b")));
    let compared = compare_with(&mut peer, &crdt_key(), BASE);
    assert_eq!(withheld(&compared.objects[0].1), [BASE]);

    let mut local = replica_with(&crdt_key(), &ours);
    local.connect();
    let rows = compared.objects.into_iter().map(|(key, object)| (key, object.to_bytes())).collect();
    let mut page = request_page_of(&mut local, rows);
    if let Input::Message { message: PeerMessage::CompareRangeReply(reply), .. } = &mut page {
        reply.missing_keys = compared.missing_keys;
    }
    local.step(page);
    local.commit_all();
    assert_fields(&local, &["a", "b"]);
    let (id, repair) = take_repair(&mut local);
    assert_eq!(withheld(&repair.object), [BASE, ours.dot]);
    local.request_layers(B, id, &[ours.dot]);
    assert_eq!(withheld(&take_repair(&mut local).1.object), [BASE]);
}

#[test]
fn reply_to_outdated_repair_names_withheld_layer_and_has_only_its_successor() {
    let old = Remote::base(&[]).patch(2, set("a"));
    let mut replica = replica_with(&crdt_key(), &old.patch(2, set("b")));
    let repair = gramme_wire::peer::Repair {
        header: replica.header_for(&crdt_key()),
        key: crdt_key(),
        position: gramme_quorum::ReplicaPosition::default(),
        object: OutgoingObject::without_layers(&old.state, 0, |_| true)
            .expect("a patch")
            .to_message()
            .to_bytes()
            .into(),
    };
    replica.step(Input::Message { from: B, id: RequestId(9), message: PeerMessage::Repair(repair) });
    replica.commit_all();
    let Some((.., PeerMessage::WriteReply(reply))) = replica.sent.pop() else { panic!("no reply") };
    assert_eq!(reply.superseded, [old.dot]);
    assert_eq!(withheld(&reply.object), [BASE]);
}

/// Lets `peers` answer the reads of `local`, each after `delay_us`, and asserts that no read or reply has a base.
fn answer_reads(local: &mut Harness, peers: &mut BTreeMap<NodeId, Harness>, delay_us: u64) {
    while !local.sent.is_empty() {
        let (to, id, PeerMessage::Read(read)) = local.sent.remove(0) else { continue };
        let Some(peer) = peers.get_mut(&to) else { continue };
        let merged = read.extras.as_ref().and_then(|extras| extras.merged.as_ref());
        assert!(merged.is_none_or(|merged| merged.len() < MEDIUM_BYTES));
        peer.step(Input::Message { from: B, id, message: PeerMessage::Read(read) });
        let Some((.., PeerMessage::ReadReply(mut reply))) = peer.sent.pop() else { panic!("no reply") };
        assert!(reply.object_size() < MEDIUM_BYTES, "{} bytes", reply.object_size());
        reply.header = header(reply.header.status);
        local.now += delay_us;
        local.step(Input::Timer);
        local.step(Input::Message { from: to, id, message: PeerMessage::ReadReply(reply) });
    }
}

#[test]
fn excerpt_of_concurrent_patches_transfers_no_base() {
    let names = ["a", "b", "c"];
    let base = Remote::base(&[]);
    // With the longer delay, every fetch is hedged.
    for (command, delay_us) in [(set as fn(&'static str) -> Command, 0), (set_large, 0), (set_large, 25_000)]
    {
        let (mut local, key) = non_owner();
        local.connect();
        let mut peers = BTreeMap::new();
        for (at, owner) in local.owners_of(&key).into_iter().enumerate() {
            peers.insert(owner, replica_with(&key, &base.patch(at as u64 + 2, command(names[at]))));
        }
        let projection = Projection { names: names.map(Bytes::from).to_vec(), ..Projection::default() };
        let options = GetOptions { r: Quorum::All, timeout_ms: 1_000, ..GetOptions::default() };
        let request =
            ClientRequest::Get(ClientGet { projection: Some(projection), ..ClientGet::new(key, options) });
        local.step(Input::Client { request_id: ClientRequestId(1), request });
        answer_reads(&mut local, &mut peers, delay_us);
        let Response::Get(Ok(found)) = local.take_response() else { panic!("no value") };
        let value = found.object.contents().next().map(gramme_object::Content::value);
        let Some(Value::Hash(fields)) = value else { panic!("not a hash: {value:?}") };
        assert!(names.iter().all(|name| fields.contains_key(name.as_bytes())));
        assert!((2..5).all(|node| found.object.context().covers(Dot::new(Actor(node), 2))));
    }
}

#[test]
fn get_takes_layers_from_cache_while_local_write_is_staged() {
    let patched = Remote::base(&[]).patch(2, set("a"));
    let mut local = owner_with(&patched);
    let mut peers = BTreeMap::from([(B, owner_with(&patched)), (C, owner_with(&patched))]);
    local.receive_fallback_write(&crdt_key(), 0, patched.patch(2, set("staged")).without_layers());
    let request = get_request_with_r(crdt_key(), Quorum::Majority);
    local.step(Input::Client { request_id: ClientRequestId(1), request });
    answer_reads(&mut local, &mut peers, 25_000);
    let Response::Get(Ok(found)) = local.take_response() else { panic!("no value") };
    assert_eq!(found.object.context(), patched.state.context());
}

/// Reads the field `a` at `local` while both other owners have the state of `remote`, and asserts that they send no base.
fn assert_point_read_transfers_no_base(mut local: Harness, remote: &Remote, r: Quorum) {
    let mut peers = BTreeMap::from([(B, owner_with(remote)), (C, owner_with(remote))]);
    let projection = Some(Projection { names: vec![Bytes::from("a")], ..Projection::default() });
    let options = GetOptions { r, timeout_ms: 1_000, ..GetOptions::default() };
    let request = ClientRequest::Get(ClientGet { projection, ..ClientGet::new(crdt_key(), options) });
    local.step(Input::Client { request_id: ClientRequestId(1), request });
    answer_reads(&mut local, &mut peers, 25_000);
    // The get first waits briefly for the local replica.
    local.now += 25_000;
    local.step(Input::Timer);
    answer_reads(&mut local, &mut peers, 25_000);
    let Response::Get(Ok(found)) = local.take_response() else { panic!("no value") };
    let value = found.object.contents().next().map(gramme_object::Content::value);
    assert!(matches!(value, Some(Value::Hash(fields)) if fields.contains_key(b"a".as_slice())));
}

#[test]
fn point_read_at_cold_owner_transfers_no_base() {
    let mut local = with_owners([B, C, LOCAL_ID]);
    local.blocked_keys.push(crdt_key());
    assert_point_read_transfers_no_base(local, &Remote::base(&[set("a")]), Quorum::Majority);
}

#[test]
fn read_without_excerpt_does_not_wait_for_stalled_owner() {
    let omitted = Remote::base(&[]).state.omit_large_values(SMALL_BYTES, &[]).expect("a large base");
    let reply = || GetReply::Object(omitted.clone());
    let mut get = GetFsm::new(&QuorumSets::single(vec![B, C], 2), 0);
    get.set_projection(Some(Projection::default()));
    assert_eq!(get.on_reply(B, reply()), GetAction::Wait);
    assert!(matches!(get.on_reply(C, reply()), GetAction::FetchExcerpt { .. }));
    assert!(matches!(get.on_value_timeout(), GetAction::FetchExcerpt { .. }));
    let action = get.on_excerpt(C, reply(), &[], &ReplyExtras::default());
    assert!(matches!(action, GetAction::FetchValues(_)), "{action:?}");
}

#[test]
fn point_read_at_stale_owner_transfers_no_base() {
    let base = Remote::base(&[]);
    let folded = base.fold(set("a"));
    for r in [Quorum::Majority, Quorum::All] {
        assert_point_read_transfers_no_base(with_owners([B, C, LOCAL_ID]), &folded, r);
        assert_point_read_transfers_no_base(owner_with(&base), &folded, r);
        // No owner has all versions.
        assert_point_read_transfers_no_base(owner_with(&base.patch(3, set("b"))), &folded, r);
    }
}

#[test]
fn fallback_does_not_request_layers_beyond_hint_limit() {
    let (_, key) = non_owner();
    let write = Remote::base(&[]).patch(2, set("a")).without_layers();
    assert_eq!(deliver(&mut harness(5), &key, write), ReplicaStatus::HintsFull);
}

#[test]
fn replica_with_low_disk_requests_only_layers_that_it_can_store() {
    let base = Remote::base(&[set_large("a")]);
    let larger = base.fold(set_large("b"));
    let smaller = base.fold(set("a"));
    for ((mut replica, key), remote, status) in [
        (non_owner(), &base, ReplicaStatus::DiskFull),
        ((owner_with(&base), crdt_key()), &larger, ReplicaStatus::DiskFull),
        ((owner_with(&base), crdt_key()), &smaller, ReplicaStatus::MissingLayers),
    ] {
        replica.step(Input::DiskPressure(DiskPressure::Low));
        assert_eq!(deliver(&mut replica, &key, remote.patch(2, set("c")).without_layers()), status);
    }
}

#[test]
fn put_does_not_copy_resent_layers() {
    let mut harness = owner_with(&Remote::base(&[]));
    let (id, _) = write_without_c(&mut harness, set("a"));
    harness.request_layers(C, id, &[BASE]);
    let (.., write) = harness.take_writes().pop().expect("a write");
    assert_eq!(write.object.deferred_bytes(), write.object.len());
}

#[test]
fn fallback_omits_unpatched_base() {
    let (mut fallback, key) = non_owner();
    assert_eq!(deliver(&mut fallback, &key, Remote::base(&[]).whole()), ReplicaStatus::DoneSynced);
    let header = fallback.header_for(&key);
    let read =
        gramme_wire::peer::Read { header, key, omit_above_bytes: LIMITS.large_value_bytes, extras: None };
    fallback.step(Input::Message { from: B, id: RequestId(9), message: PeerMessage::Read(read) });
    let Some((.., PeerMessage::ReadReply(reply))) = fallback.sent.pop() else { panic!("no reply") };
    assert!((1..SMALL_BYTES).contains(&reply.object_size()), "{} bytes", reply.object_size());
}
