//! Scripted tests for the rules of secondary indexes (`docs/code-map.md`) that random simulations rarely exercise.

use bytes::Bytes;
use gramme_api::{ClientPut, ClientRequest, PropertiesChange, PropertiesError, Response, Scope};
use gramme_index::{Condition, Definition, Field, FieldType, IndexName, Query};
use gramme_object::{Command, Key, Object};
use gramme_quorum::{GetError, Quorum, ReplicaPosition};
use gramme_replica::Replica;
use gramme_ring::{Member, NodeId, PlanRequest, plan};
use gramme_step::{
    BatchOp, ClientRequestId, Config, Effect, Input, Instant, Limits, Now, RequestId, StoredState,
};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    DiskPressure, DrainReply, Repair, ReplicaStatus, RequestHeader, ScanIndex, ScanIndexReply,
};

use crate::copied_pages::request_page_of;
use crate::harness::*;
use crate::hints::version;
use crate::layouts::transfer_away;
use crate::peers::SECOND;
use crate::scrub::{LARGE_STORE_ROWS, fill_large_store};

fn index_name(key: &Key) -> IndexName {
    IndexName::new(key.bucket_type(), key.bucket(), "i").expect("a name")
}

fn create(field: &str) -> PropertiesChange {
    let fields = vec![Field { name: field.to_owned(), field_type: FieldType::String }];
    PropertiesChange::CreateIndex(Definition { fields, ..Definition::default() })
}

fn numbered(number: u64) -> Key {
    Key::new("default", "b", format!("k{number}")).expect("valid parts")
}

/// Returns version `counter` of a document in which the field `a` is `term`, and `b` is `other`.
fn document(counter: u64, term: &str) -> Bytes {
    version(counter, &format!(r#"{{"a":"{term}","b":"other"}}"#)).1
}

/// Returns a node that has a ready index on the field `a`.
fn with_index(nodes: u64) -> Harness {
    let mut harness = harness(nodes);
    harness.connect();
    harness.change_index(&key(), &[create("a")]);
    harness.finish_background_work();
    harness
}

impl Harness {
    /// Applies `changes` to the index on the bucket of `key` at a peer, and delivers only the last record.
    fn change_index(&mut self, key: &Key, changes: &[PropertiesChange]) {
        let mut peer = harness(3);
        peer.connect();
        for (number, change) in (1..).zip(changes) {
            let scope = Scope::index(&index_name(key));
            let change = change.clone();
            let request = ClientRequest::SetProperties { scope, change, timeout_ms: 1_000 };
            peer.step(Input::Client { request_id: ClientRequestId(number), request });
            peer.commit_all();
            // The next change must wait until this one has timed out.
            peer.now += SECOND;
            peer.step(Input::Timer);
        }
        let (id, message) = peer.take_records_to(B).pop().expect("a record");
        self.step(Input::Message { from: C, id, message });
        self.commit_all();
    }

    fn store(&mut self, key: Key, object: Bytes) {
        let header = self.header_for(&key);
        let header = RequestHeader { epoch: self.replica.layout().epoch(header.partition), ..header };
        let repair = Repair { header, key, position: ReplicaPosition::default(), object: object.into() };
        self.step(Input::Message { from: B, id: RequestId(78), message: PeerMessage::Repair(repair) });
        self.commit_all();
    }

    pub(crate) fn finish_background_work(&mut self) {
        self.drive(3 * SECOND / 2, |_, _, _| None);
        self.sent.clear();
    }

    fn release_reads(&mut self) {
        for result in self.held_reads.take().into_iter().flatten() {
            self.step(result);
        }
    }

    /// Returns the terms of all stored rows, whichever build they belong to.
    fn stored_terms(&self) -> Vec<String> {
        let term = |row: &Bytes| {
            row[1..].split(|byte| *byte == 0).next().unwrap_or_default().escape_ascii().to_string()
        };
        let directory = self.replica.directory().map(|directory| directory.number);
        self.index_rows
            .keys()
            .filter(|stored| Some(stored.build) != directory)
            .map(|stored| term(&stored.row))
            .collect()
    }

    /// Delivers a peer's request for all rows of the index.
    fn request_rows(&mut self) {
        let index = self.replica.index_builds().remove(0).index;
        let range = index.range(&Query::new(index.name.clone())).expect("a valid query");
        let scan = ScanIndex {
            layout: self.replica.layout().id(),
            index: index.id,
            range,
            is_reversed: false,
            limit: 1_000,
            timeout_ms: 5_000,
        };
        self.step(Input::Message { from: B, id: RequestId(5), message: PeerMessage::ScanIndex(scan) });
    }

    /// Returns the number of rows in the node's reply, or the reason that it has refused the request.
    fn take_rows(&mut self) -> Result<usize, ReplicaStatus> {
        let reply = std::mem::take(&mut self.sent).into_iter().find_map(|(.., message)| match message {
            PeerMessage::ScanIndexReply(reply) => Some(reply),
            _ => None,
        });
        let ScanIndexReply { status, rows, .. } = reply.expect("a reply");
        if status == ReplicaStatus::DoneSynced { Ok(rows.len()) } else { Err(status) }
    }

    fn scan_index(&mut self) -> Result<usize, ReplicaStatus> {
        self.request_rows();
        self.take_rows()
    }

    /// Starts a query for one term, and returns the peers that are asked for rows.
    fn query(&mut self, term: &'static str) -> Vec<(NodeId, RequestId)> {
        let query =
            Query { conditions: vec![Condition::Equal(term.into())], ..Query::new(index_name(&key())) };
        self.step(Input::Client {
            request_id: ClientRequestId(1),
            request: ClientRequest::IndexQuery(Box::new(query)),
        });
        let scans = self.sent.extract_if(.., |(.., message)| matches!(message, PeerMessage::ScanIndex(_)));
        scans.map(|(to, id, _)| (to, id)).collect()
    }

    fn reply_to_scan(&mut self, (from, id): (NodeId, RequestId), status: ReplicaStatus) {
        let reply =
            ScanIndexReply { status, layout: self.replica.layout().id(), rows: Vec::new(), through: None };
        self.step(Input::Message { from, id, message: PeerMessage::ScanIndexReply(reply) });
    }

    fn restart_with_index(&self, disk: StoredState) -> Self {
        let mut harness =
            start_with_config(Config { scrub_interval_us: u64::MAX / 2, ..config(3, LIMITS) }, disk);
        harness.objects = self.objects.clone();
        harness.index_rows = self.index_rows.clone();
        harness.verify_startup();
        harness
    }
}

/// The value that this replica hides can be the result of a merge with another replica, which has deleted the other one.
#[test]
pub(crate) fn hidden_value_has_row() {
    let mut harness = harness(3);
    let key = Key::new("lww", "b", "k").expect("valid parts");
    harness.change_index(&key, &[create("a")]);
    harness.store(key.clone(), document(1, "x"));
    harness.store(key, document(2, "y"));
    assert_eq!(harness.stored_terms(), ["x", "y"]);
}

#[test]
fn copied_page_has_rows_that_a_concurrent_delete_removes() {
    let mut harness = harness(3);
    harness.connect();
    harness.change_index(&key(), &[create("a")]);
    let other = harness.key_in_other_leaf();
    let page =
        request_page_of(&mut harness, vec![(key(), document(1, "x")), (other.clone(), document(2, "y"))]);
    harness.blocked_keys = vec![key(), other];
    harness.step(page);
    let copied = Object::decode(&document(1, "x")).expect("an object");
    harness.store(key(), tombstone(version(3, "").0, copied.context()));
    assert!(harness.blocked_loads.is_empty());
    assert_eq!(harness.stored_terms(), ["y"]);
}

/// A patch changes the rows of its own fields only, so that the index adds nothing to a write of another field.
#[test]
pub(crate) fn patch_changes_only_rows_of_its_fields() {
    let set = |harness: &mut Harness, fields: Vec<(Bytes, Bytes)>| {
        let put = commands(vec![Command::SetFields(fields.into())]);
        harness.put(1, ClientPut { options: PutOptions { w: Quorum::One, ..put.options }, ..put });
        let bytes: u64 = harness.pending.iter().flatten().map(BatchOp::size).sum();
        harness.commit_all();
        assert!(matches!(harness.take_response(), Response::Put(Ok(_))));
        bytes
    };
    let [mut plain, mut indexed] = [(); 2].map(|()| harness(3));
    indexed.change_index(&crdt_key(), &[create("a")]);
    let [without, with] = [&mut plain, &mut indexed].map(|harness| {
        harness.connect();
        set(harness, (0..1_000).map(|number| (number.to_string().into(), "v".into())).collect());
        set(harness, vec![("a".into(), "x".into())]);
        set(harness, vec![("7".into(), "w".into())])
    });
    assert!(
        Object::decode(&indexed.objects[&crdt_key()]).expect("an object").siblings().len() > 1,
        "no patch"
    );
    assert_eq!(indexed.stored_terms(), ["x"]);
    assert_eq!((with, indexed.replica.stats().index_rows_written), (without, 1));
}

/// A former owner stores both its old replica and a hint for the same key. The rows belong to the replica.
#[test]
pub(crate) fn hint_does_not_affect_rows() {
    let mut harness = with_index(4);
    harness.store(key(), document(1, "x"));
    let partition = harness.partition();
    transfer_away(&mut harness, partition);
    let epoch = harness.replica.layout().epoch(partition);
    let (dot, object) = version(1, r#"{"a":"x"}"#);
    let header = RequestHeader { epoch, ..harness.header() };
    let position = ReplicaPosition::default();
    let write = gramme_wire::peer::Write {
        edited: None,
        header,
        key: key(),
        position,
        durability: gramme_wire::peer::Durability::Synced,
        dot,
        object: object.into(),
    };
    harness.step(Input::Message { from: C, id: RequestId(7), message: PeerMessage::Write(write) });
    harness.commit_all();
    assert_eq!(harness.hints.len(), 1);
    harness.step(Input::PeerDown(B));
    harness.step(Input::PeerUp(B));
    harness.drive(SECOND, |_, _, message| {
        let reply = gramme_wire::peer::HintReply {
            header: crate::harness::header(ReplicaStatus::DoneSynced),
            missing_layers: Vec::new(),
        };
        matches!(message, PeerMessage::Hint(_)).then_some(PeerMessage::HintReply(reply))
    });
    assert_eq!((harness.hints.len(), harness.stored_terms()), (0, vec!["x".to_owned()]));
}

/// A later layout can return a former partition without copying it.
#[test]
pub(crate) fn build_covers_former_partition() {
    let mut harness = harness(4);
    harness.connect();
    harness.store(key(), document(1, "x"));
    let partition = harness.partition();
    transfer_away(&mut harness, partition);
    harness.change_index(&key(), &[create("a")]);
    harness.finish_background_work();
    assert_eq!(harness.scan_index(), Ok(1));
}

#[test]
fn dropped_partition_leaves_no_rows() {
    let mut harness = harness(4);
    harness.connect();
    harness.change_index(&key(), &[create("a")]);
    harness.store(key(), document(1, "x"));
    assert_eq!(harness.stored_terms(), ["x"]);
    let partition = harness.partition();
    transfer_away(&mut harness, partition);
    harness.drive(3 * SECOND, |_, _, message| {
        let reply = DrainReply { header: header(ReplicaStatus::DoneSynced) };
        matches!(message, PeerMessage::Drain(_)).then_some(PeerMessage::DrainReply(reply))
    });
    assert_eq!((harness.objects.len(), harness.index_rows.len()), (0, 0));
}

#[test]
pub(crate) fn build_skips_key_that_changes_while_it_is_read() {
    let mut harness = harness(3);
    harness.store(key(), document(1, "x"));
    harness.held_reads = Some(Vec::new());
    harness.change_index(&key(), &[create("a")]);
    harness.finish_background_work();
    let mut read = gramme_vclock::Context::new();
    read.advance(gramme_vclock::Actor(9), 1);
    harness.store(key(), tombstone(gramme_vclock::Dot::new(gramme_vclock::Actor(9), 2), &read));
    harness.release_reads();
    harness.finish_background_work();
    assert_eq!(harness.scan_index(), Ok(0));
}

/// The node is killed whenever it has read a page and not used it yet.
#[test]
pub(crate) fn build_resumes_after_crash_and_repeats_one_page() {
    const KEYS: u64 = 200;
    let mut harness = harness(3);
    for number in 1..=KEYS {
        harness.store(numbered(number), document(number, "x"));
    }
    harness.held_reads = Some(Vec::new());
    harness.change_index(&key(), &[create("a")]);
    let mut rows_written = 0;
    let mut crashes = 0;
    while harness.scan_index().is_err() {
        harness.finish_background_work();
        for result in harness.held_reads.replace(Vec::new()).into_iter().flatten() {
            harness.step(result);
        }
        harness.finish_background_work();
        rows_written += harness.replica.stats().index_rows_written;
        harness = harness.restart_with_index(harness.disk.clone());
        assert_eq!(harness.replica.stats().index_builds, 0, "a restart starts no build");
        harness.held_reads = (harness.replica.stats().indexes_building > 0).then(Vec::new);
        crashes += 1;
    }
    assert_eq!((harness.scan_index(), rows_written), (Ok(KEYS as usize), KEYS));
    assert!(crashes >= 16, "only {crashes} crashes");
}

#[test]
pub(crate) fn any_loss_starts_new_build() {
    let mut harness = with_index(3);
    harness.store(key(), document(1, "x"));
    let mut harness = harness.restart_with_index(StoredState { has_losses: true, ..harness.disk.clone() });
    assert_eq!(harness.scan_index(), Err(ReplicaStatus::IndexBuilding));
    // The next startup no longer knows of the loss.
    let mut harness = harness.restart_with_index(StoredState { has_losses: false, ..harness.disk.clone() });
    assert_eq!(harness.scan_index(), Err(ReplicaStatus::IndexBuilding));
    harness.finish_background_work();
    assert_eq!((harness.scan_index(), harness.stored_terms().len()), (Ok(1), 1));
}

#[test]
fn check_replaces_build_that_lacks_row() {
    let mut harness = with_index(3);
    harness.store(key(), document(1, "x"));
    harness.drive(130 * SECOND, |_, _, _| None);
    assert_eq!(harness.replica.stats().index_builds, 1, "an intact build stays");
    harness.may_damage_index = true;
    harness.index_rows.clear();
    harness.drive(70 * SECOND, |_, _, _| None);
    assert_eq!((harness.replica.stats().index_builds, harness.scan_index()), (2, Ok(1)));
}

#[test]
fn check_after_restart_follows_scrub() {
    let mut before = with_index(3);
    fill_large_store(&mut before);
    let mut harness = before.restart_with_index(before.disk.clone());
    let checked_rows = |harness: &Harness| harness.scanned_rows - harness.replica.stats().scrub_rows;
    harness.drive(10 * SECOND, |_, _, _| None);
    assert!(checked_rows(&harness) < LARGE_STORE_ROWS);
    harness.drive(50 * SECOND, |_, _, _| None);
    assert!(checked_rows(&harness) >= LARGE_STORE_ROWS);
}

/// The node misses the drop, and learns only of the second index.
#[test]
pub(crate) fn index_with_same_name_is_built_again() {
    let mut harness = with_index(3);
    harness.store(key(), document(1, "x"));
    harness.change_index(&key(), &[create("a"), PropertiesChange::DropIndex, create("b")]);
    harness.finish_background_work();
    assert_eq!(harness.stored_terms(), ["other"]);
}

#[test]
fn build_waits_for_disk_space_and_drop_does_not() {
    let mut harness = harness(3);
    harness.store(key(), document(1, "x"));
    harness.step(Input::DiskPressure(DiskPressure::Low));
    harness.change_index(&key(), &[create("a")]);
    harness.finish_background_work();
    assert_eq!((harness.scan_index(), harness.stored_terms().len()), (Err(ReplicaStatus::IndexBuilding), 0));
    harness.step(Input::DiskPressure(DiskPressure::Normal));
    harness.finish_background_work();
    assert_eq!(harness.scan_index(), Ok(1));
    harness.step(Input::DiskPressure(DiskPressure::Low));
    harness.change_index(&key(), &[create("a"), PropertiesChange::DropIndex]);
    harness.finish_background_work();
    assert!(harness.stored_terms().is_empty());
}

#[test]
pub(crate) fn recovering_node_returns_no_rows() {
    let mut harness = with_index(3);
    harness.lose_data();
    assert_eq!(harness.scan_index(), Err(ReplicaStatus::Recovering));
}

#[test]
fn queued_scans_have_their_own_limit_and_do_not_fail_gets() {
    let mut harness = start_harness(3, StoredState::default(), Limits { pending_reads: 100, ..LIMITS });
    harness.verify_startup();
    harness.connect();
    harness.change_index(&key(), &[create("a")]);
    harness.finish_background_work();
    harness.held_reads = Some(Vec::new());
    for _ in 0..200 {
        harness.request_rows();
    }
    assert_eq!(harness.held_reads.as_ref().map(Vec::len), Some(128));
    assert_eq!(harness.take_rows(), Err(ReplicaStatus::Overloaded));
    harness.get(1);
    harness.commit_all();
    assert!(!harness.replies.iter().any(|(_, response)| matches!(response, Response::Get(Err(_)))));
    harness.release_reads();
    harness.sent.clear();
    assert_eq!(harness.scan_index(), Ok(0));
}

/// The rows of the dropped build may have been deleted before the scan reached them.
#[test]
pub(crate) fn scan_fails_if_build_ends_meanwhile() {
    let mut harness = with_index(3);
    harness.held_reads = Some(Vec::new());
    harness.request_rows();
    harness.change_index(&key(), &[create("a"), PropertiesChange::DropIndex]);
    harness.release_reads();
    assert_eq!(harness.take_rows(), Err(ReplicaStatus::IndexBuilding));
}

/// The scan precedes the last rows of the build, and its result follows them.
#[test]
pub(crate) fn scan_fails_if_build_finishes_meanwhile() {
    let mut harness = harness(3);
    harness.store(key(), document(1, "x"));
    harness.held_reads = Some(Vec::new());
    harness.change_index(&key(), &[create("a")]);
    harness.finish_background_work();
    let build = harness.held_reads.replace(Vec::new());
    harness.request_rows();
    let scan = std::mem::replace(&mut harness.held_reads, build);
    let replies = std::mem::take(&mut harness.sent);
    harness.release_reads();
    harness.finish_background_work();
    harness.held_reads = scan;
    harness.sent = replies;
    harness.release_reads();
    assert_eq!(harness.take_rows(), Err(ReplicaStatus::IndexBuilding));
}

/// With five nodes, any one may be building. A query fails if two are that share a partition, whichever partition that is.
#[test]
pub(crate) fn query_needs_quorum_of_every_partition() {
    for (one, other) in (2..=5).flat_map(|one| (one..=5).map(move |other| (NodeId(one), NodeId(other)))) {
        let mut harness = with_index(5);
        for scan in harness.query("x") {
            let is_building = [one, other].contains(&scan.0);
            harness.reply_to_scan(
                scan,
                if is_building { ReplicaStatus::IndexBuilding } else { ReplicaStatus::DoneSynced },
            );
        }
        let layout = harness.replica.layout();
        let shares = |partition| {
            layout.read_owners(partition).filter(|owner| [one, other].contains(owner)).count() == 2
        };
        match harness.take_response() {
            Response::IndexQuery(Ok(_)) => assert!(!layout.partitions().any(shares), "{one} and {other}"),
            Response::IndexQuery(Err(GetError::IndexBuilding(_))) => assert!(layout.partitions().any(shares)),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn query_waits_for_one_usable_owner_of_its_site() {
    let outcomes: [fn(&mut Harness, _); 4] = [
        |harness, scan| harness.reply_to_scan(scan, ReplicaStatus::DoneSynced),
        |harness, _| harness.step(Input::PeerSuspect(B)),
        |harness, _| harness.degrade_coordinator(B),
        |harness, _| {
            let timeout_ms = Query::new(index_name(&key())).timeout_ms;
            harness.run_beside_peers(u64::from(timeout_ms).div_ceil(2_000), 0);
        },
    ];
    for end_wait in outcomes {
        let mut harness = at_two_sites(2);
        // The local replica cannot reply, because its index is not ready.
        harness.held_reads = Some(Vec::new());
        harness.store(key(), document(1, "y"));
        harness.change_index(&key(), &[create("a")]);
        let [neighbor, one, other] = harness.query("x")[..] else { panic!("expected three scans") };
        harness.reply_to_scan(one, ReplicaStatus::DoneSynced);
        harness.reply_to_scan(other, ReplicaStatus::DoneSynced);
        assert!(harness.replies.is_empty(), "the other site may lack this site's writes");
        end_wait(&mut harness, neighbor);
        harness.step(Input::Timer);
        assert!(matches!(harness.take_response(), Response::IndexQuery(Ok(_))));
    }
}

/// The number of requests depends on the number of nodes, and not on that of partitions or shards.
#[test]
fn query_asks_each_member_or_owner_once() {
    let members: Vec<_> = (1..=5).map(|id| Member::new(NodeId(id))).collect();
    for (depth, shard_count, is_per_group) in
        [(6, 1, false), (6, 16, false), (12, 1, false), (12, 16, false), (12, 16, true)]
    {
        let layout = plan(&PlanRequest::new(&members, 3, depth)).expect("a plan").layout;
        let mut before = start_with_layout(layout.clone(), StoredState::default());
        let key = Key::new("grouped", "b", "g/k").expect("valid parts");
        let PropertiesChange::CreateIndex(definition) = create("a") else { unreachable!() };
        before
            .change_index(&key, &[PropertiesChange::CreateIndex(Definition { is_per_group, ..definition })]);
        let now = Now { monotonic: Instant(0), wall_clock_us: WALL_CLOCK_US };
        let mut effects = Vec::new();
        let config = Config { layout, shard_count, ..config(5, LIMITS) };
        let replica =
            Replica::start(config, before.disk.clone(), [1; 32], now, &mut effects).expect("a replica");
        let query = Query {
            conditions: vec![Condition::Equal("x".into())],
            group: is_per_group.then(|| "g".into()),
            ..Query::new(index_name(&key))
        };
        let request = ClientRequest::IndexQuery(Box::new(query));
        replica.lock_shard(replica.shard_of(&request)).step(
            now,
            Input::Client { request_id: ClientRequestId(1), request },
            &mut effects,
        );
        let recipient = |effect: &Effect| match effect {
            Effect::Send { to, message: PeerMessage::ScanIndex(_), .. } => Some(*to),
            _ => None,
        };
        let mut expected = if is_per_group { before.owners_of(&key) } else { (1..=5).map(NodeId).collect() };
        expected.retain(|node| *node != LOCAL_ID);
        assert_eq!(effects.iter().filter_map(recipient).collect::<Vec<_>>(), expected);
    }
}

fn declare_at(harness: &mut Harness, name: &str) {
    let scope = Scope::index(&IndexName::new("default", "b", name).expect("a name"));
    let change = create("a");
    let request = ClientRequest::SetProperties { scope, change, timeout_ms: 1_000 };
    harness.step(Input::Client { request_id: ClientRequestId(1), request });
}

/// An isolated node could replace an index that the others use. Concurrent declarations could exceed the limit.
#[test]
fn declaration_needs_majority_and_all_earlier_indexes() {
    let mut harness = harness(3);
    declare_at(&mut harness, "i");
    assert!(matches!(harness.take_response(), Response::SetProperties(Err(PropertiesError::NoMajority))));
    harness.step(Input::PeerUp(B));
    for name in ["i", "j"] {
        declare_at(&mut harness, name);
    }
    assert!(matches!(harness.take_response(), Response::SetProperties(Err(PropertiesError::Busy))));
}

/// This node may have missed a drop, so its own record is no proof that the index exists.
#[test]
fn repeated_declaration_waits_for_peers() {
    let mut harness = with_index(3);
    declare_at(&mut harness, "i");
    harness.commit_all();
    assert!(harness.replies.is_empty() && harness.take_records_to(B).len() == 1);
    assert_eq!(harness.replica.stats().index_builds, 1);
}

#[test]
fn equal_concurrent_declarations_keep_build() {
    let mut harness = harness(3).restart_with_index(StoredState { position: 5, ..harness(3).disk });
    harness.connect();
    declare_at(&mut harness, "i");
    harness.commit_all();
    assert_eq!(harness.replica.index_builds()[0].index, with_index(3).replica.index_builds()[0].index);
}

/// Each of these documents is read once for each of its terms.
#[test]
fn page_of_expensive_reads_ends_early() {
    let mut harness = harness(1);
    harness.change_index(&key(), &[create("a")]);
    let terms: Vec<_> = (0..100).map(|term| format!("x{term}")).collect();
    harness.store(key(), version(1, &format!(r#"{{"a":{terms:?},"b":"{}"}}"#, "b".repeat(500_000))).1);
    harness.finish_background_work();
    let request = ClientRequest::IndexQuery(Box::new(Query::new(index_name(&key()))));
    harness.step(Input::Client { request_id: ClientRequestId(1), request });
    let Response::IndexQuery(Ok(page)) = harness.take_response() else { panic!("no page") };
    assert!((1..=16).contains(&page.items.len()) && page.next.is_some(), "{} items", page.items.len());
}
