//! Scripted tests for the rules of strict keys (`docs/strict-protocol.md`), in which the test plays the other owners.
//!
//! Many rules matter only in an interleaving that random runs rarely produce. Each script describes such an
//! interleaving, and plays it for the node whose decision prevents the violation. [`SCRIPTS`] names the planted bug
//! with which each script must fail.

use std::collections::BTreeSet;

use gramme_api::{ClientGet, ClientPut, ClientRequest, Response};
use gramme_base::plant::{Bug, plant};
use gramme_object::{
    Ballot, Command, Content, CrdtOutcome, Expiry, Key, Mutation, MutationError, Object, Rank, Reply,
    STRICT_TYPE, Value, WriteOp,
};
use gramme_quorum::{GetOptions, Interruption, PutError, RetryClass};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{ClientRequestId, Input, RequestId, ScriptJob, ScriptResult};
use gramme_vclock::{Actor, SeenSet};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    PartitionBallots, PartitionSeenSet, Read, ReplicaStatus, RequestHeader, Roots, RootsReply, StrictReply,
    StrictRequest,
};

use crate::harness::*;
use crate::peers::*;

/// The planted bugs that a script detects, each with that script.
const SCRIPTS: &[(Bug, fn())] = &[
    (Bug::WakeAtStage, crate::watches::replica_reports_change_once_it_is_durable),
    (Bug::IgnoreWakeDuringRead, crate::watches::change_during_read_causes_another_read),
    (Bug::CrdtEarlyFloor, crate::compaction::floor_keeps_old_write_that_only_one_owner_has),
    (Bug::PatchWithoutBase, crate::patches::patch_without_base_is_not_stored),
    (Bug::PatchWithoutLowerPatch, crate::patches::patch_without_lower_patch_is_not_stored),
    (Bug::ConfirmEarly, crate::local_gets::later_gets_share_next_round_trip),
    (Bug::ConfirmStaged, crate::local_gets::staged_key_or_distant_peer_needs_quorum_read),
    (Bug::KeepActorEpoch, ballot_is_not_reused_after_restart),
    (Bug::StrictOwnPromiseLate, proposer_promises_before_it_sends),
    (Bug::StrictNoGuard, write_below_promise_is_rejected),
    (Bug::StrictUnsyncedPromise, promise_is_synced_before_reply),
    (Bug::StrictVersionKeepsPromise, repaired_version_raises_promise),
    (Bug::StrictIgnoreOwnCopy, proposer_builds_on_version_that_arrived_during_read),
    (Bug::StrictSkipReadAlways, write_reads_unless_local_version_has_current_ballot),
    (Bug::StrictTrustMinority, read_rewrites_version_of_minority),
    (Bug::StrictTrustOldBallot, read_rewrites_version_of_older_ballot),
    (Bug::StrictRetryBlindly, rejected_write_takes_effect_once),
    (Bug::StrictFailAfterWrite, failure_after_write_has_unknown_outcome),
    (Bug::StrictReadOneSet, read_needs_both_owner_sets),
    (Bug::StrictWriteOneSet, write_needs_both_owner_sets),
    (Bug::StrictSyncKeepsPromise, full_sync_adopts_promise),
    (Bug::StrictCountRecovering, recovering_owner_does_not_count),
    (Bug::StrictNoFloor, floor_rises_only_on_reports_of_eligible_owners),
    (Bug::StrictSyncKeepsFloor, full_sync_adopts_floor),
    (Bug::StrictSyncIgnoresStale, full_sync_fails_if_version_below_floor_arrives),
    (Bug::StrictFloorFromRecovering, floor_rises_only_on_reports_of_eligible_owners),
    (Bug::StrictGcUnseen, tombstone_stays_until_every_owner_has_seen_it),
    (Bug::StrictGcUnpromised, tombstone_stays_if_an_owner_has_promised_higher_ballot),
    (Bug::StrictGcUnfloored, tombstone_stays_until_every_floor_has_reached_it),
    (Bug::IndexVisibleOnly, crate::indexes::hidden_value_has_row),
    (Bug::IndexIgnorePatches, crate::indexes::patch_changes_only_rows_of_its_fields),
    (Bug::IndexRemoveForHint, crate::indexes::hint_does_not_affect_rows),
    (Bug::IndexBuildOwnedOnly, crate::indexes::build_covers_former_partition),
    (Bug::IndexBuildFromScan, crate::indexes::build_skips_key_that_changes_while_it_is_read),
    (Bug::IndexPositionFirst, crate::indexes::build_resumes_after_crash_and_repeats_one_page),
    (Bug::IndexKeepAfterLoss, crate::indexes::any_loss_starts_new_build),
    (Bug::IndexMatchByName, crate::indexes::index_with_same_name_is_built_again),
    (Bug::IndexCountRecovering, crate::indexes::recovering_node_returns_no_rows),
    (Bug::IndexCheckBeforeOnly, crate::indexes::scan_fails_if_build_ends_meanwhile),
    (Bug::IndexCheckAfterOnly, crate::indexes::scan_fails_if_build_finishes_meanwhile),
    (Bug::IndexOneOwnerSet, crate::indexes::query_needs_quorum_of_every_partition),
];

#[test]
fn every_bug_that_simulator_skips_has_script() {
    for bug in Bug::ALL.iter().filter(|bug| bug.has_scripted_test()) {
        assert!(SCRIPTS.iter().any(|(other, _)| other == bug), "{bug:?} has no script");
    }
}

/// Plants each bug whose description contains `GRAMME_PLANTED`, and requires that its script fails.
///
/// A planted bug is active in the whole process, so this test must run alone. In a build without planted bugs, it is
/// compiled but is not a test, because `cargo xtask test --full` also runs the ignored tests.
#[cfg_attr(gramme_planted, test, ignore = "run by `cargo xtask sim --planted`")]
#[cfg_attr(not(gramme_planted), expect(dead_code, reason = "a test only with planted bugs"))]
fn scripts_detect_planted_bugs() {
    let only = std::env::var("GRAMME_PLANTED").unwrap_or_default();
    let selected = || SCRIPTS.iter().filter(|(bug, _)| bug.description().contains(&only));
    // A script that always fails would detect nothing.
    for (_, script) in selected() {
        script();
    }
    let mut missed = Vec::new();
    for &(bug, script) in selected() {
        plant(bug);
        if std::panic::catch_unwind(script).is_ok() {
            missed.push(bug);
        }
    }
    assert!(missed.is_empty(), "the scripts pass with these bugs: {missed:?}");
}

/// Returns the ballot of another proposer, which outranks those that the node derives from its clock. Each round has
/// its own actor.
const fn ballot(round: u64) -> Ballot {
    Ballot { round: WALL_CLOCK_US / 1_000 + 3_600_000 + round, actor: Actor(100 + round) }
}

const fn ballots(promise: u64, floor: u64) -> PartitionBallots {
    PartitionBallots { promise: ballot(promise), floor: ballot(floor) }
}

/// Returns the first version of `round`, which results from running `command` on `base`.
fn written(round: u64, base: &Object, command: Command) -> Object {
    written_at(Rank { ballot: ballot(round), counter: 1 }, base, command)
}

fn written_at(rank: Rank, base: &Object, command: Command) -> Object {
    let mutation = Mutation::new(WriteOp::Commands(vec![command]));
    let now_ms = WALL_CLOCK_US / 1_000;
    let write = base
        .begin_strict_write(&mutation, now_ms, 0, 1 << 20, 1 << 20, rank.ballot.round)
        .expect("a valid write");
    let outcome = write.run_all(&mutation, |_, _| Err(MutationError::ScriptTimeout { limit_ms: 0 }));
    let Ok(CrdtOutcome::Changed(version, _)) = outcome else { panic!("the command should change the key") };
    Object::new().with_strict_write(rank, version, now_ms)
}

fn counter(round: u64, value: i64) -> Object {
    written(round, &Object::new(), Command::Increment { field: None, by: value })
}

/// Returns an owner's reply to [`Roots`], according to which it has the same rows as the node under test.
fn report(partitions: &[PartitionId], dots: &SeenSet, ballots: PartitionBallots) -> RootsReply {
    let epoch = LayoutId::new(1, 1);
    let seen =
        |&partition: &_| PartitionSeenSet { partition, disk_id: 0, dots: dots.clone(), epoch, ballots };
    let seen = partitions.iter().map(seen).collect();
    RootsReply { is_same: true, roots: Vec::new(), ineligible: Vec::new(), seen, fenced: epoch }
}

/// The first of three owners, and two strict keys of one partition.
struct Owner {
    node: Harness,
    key: Key,
    other_key: Key,
}

impl Owner {
    fn new() -> Self {
        let node = with_owners([LOCAL_ID, B, C]);
        let keys = (0..).map(|number| Key::new(STRICT_TYPE, "b", format!("{number}")).expect("valid parts"));
        let keys: Vec<_> = keys.filter(|key| node.partition_of(key) == node.partition()).take(2).collect();
        Self { node, key: keys[0].clone(), other_key: keys[1].clone() }
    }

    /// Returns an owner that has promised round 5, so that its own ballot outranks the versions of earlier rounds.
    fn with_promise() -> Self {
        let mut owner = Self::new();
        owner.vote(5, None);
        owner
    }

    /// Returns an owner that has accepted a tombstone in round 5.
    fn with_tombstone() -> Self {
        let mut owner = Self::new();
        let reply = owner.vote(5, Some(&written(5, &counter(2, 1), Command::Delete)));
        assert_eq!(reply.header.status, ReplicaStatus::DoneSynced);
        owner
    }

    /// Returns an owner whose partition is being transferred to it and C. B and it are a majority of only the old owners.
    fn in_transfer() -> Self {
        let mut owner = Self::with_promise();
        let layout = owner.node.layout_with_move(owner.node.partition(), vec![LOCAL_ID, C]);
        owner.node.receive_layout(B, layout);
        owner.sync();
        owner
    }

    /// Returns an owner that has lost data, and the requests with which it has started full syncs from B and C.
    fn recovering() -> (Self, Vec<(NodeId, RequestId)>) {
        let mut owner = Self::new();
        owner.node.lose_data();
        for node in [B, C] {
            owner.node.receive_hint_targets(node, &[]);
        }
        let requests = owner.node.collect_roots_requests(3 * SECOND);
        (owner, requests)
    }

    fn finish_full_syncs(&mut self, requests: Vec<(NodeId, RequestId)>, theirs: PartitionBallots) {
        let partitions: Vec<_> = self.node.replica.layout().partitions().collect();
        for (from, id) in requests {
            let message = PeerMessage::RootsReply(report(&partitions, &SeenSet::new(), theirs));
            self.node.step(Input::Message { from, id, message });
        }
        self.sync();
    }

    fn sync(&mut self) {
        self.node.commit_all();
        while !self.node.pending.is_empty() {
            self.node.commit_all();
        }
    }

    fn advance(&mut self, micros: u64) {
        self.node.now += micros;
        self.node.step(Input::Timer);
        self.sync();
    }

    /// Advances time, during which the other owners stay alive.
    fn wait(&mut self, micros: u64) {
        const STEP_US: u64 = SECOND / 10;
        for _ in 0..micros / STEP_US {
            self.advance(STEP_US);
            for peer in [B, C] {
                self.node.step(Input::PeerUp(peer));
            }
        }
    }

    /// Stores `count` keys that expire in a second.
    fn store_expiring_keys(&mut self, count: u64) {
        let set = Command::set(Content::from_body(b"v"), Expiry::After(1_000));
        let keys =
            (0..).map(|number| Key::new(STRICT_TYPE, "expiring", format!("{number}")).expect("valid parts"));
        let keys = keys.filter(|key| self.node.partition_of(key) == self.node.partition());
        let keys: Vec<Key> = keys.take(count as usize).collect();
        for (counter, key) in (1..).zip(keys) {
            let version = written_at(Rank { ballot: ballot(2), counter }, &Object::new(), set.clone());
            assert!(self.repair(&key, &version));
        }
    }

    /// Accepts the requests to B, which has no versions, until the node sends no more.
    fn accept_all(&mut self) {
        loop {
            let requests = self.take_requests(B);
            if requests.is_empty() {
                return;
            }
            for (id, StrictRequest { ballot: promise, .. }) in requests {
                self.reply(
                    B,
                    id,
                    StrictReply { header: header(ReplicaStatus::DoneSynced), promise, version: None },
                );
            }
        }
    }

    /// Delivers a request of another proposer, without syncing.
    fn request(&mut self, round: u64, write: Option<&Object>) {
        let header = self.node.header();
        let key = self.key.clone();
        let write = write.map(|object| object.encode().into());
        let message =
            PeerMessage::Strict(Box::new(StrictRequest { header, key, ballot: ballot(round), write }));
        self.node.step(Input::Message { from: B, id: RequestId(7), message });
    }

    fn take_vote(&mut self) -> Option<StrictReply> {
        std::mem::take(&mut self.node.sent).into_iter().find_map(|(.., message)| match message {
            PeerMessage::StrictReply(reply) => Some(*reply),
            _ => None,
        })
    }

    /// Delivers a request of another proposer, and returns the reply.
    fn vote(&mut self, round: u64, write: Option<&Object>) -> StrictReply {
        self.request(round, write);
        self.sync();
        self.take_vote().expect("a reply")
    }

    /// Delivers a repair of `key` from C, and returns `true` if it is stored.
    fn repair(&mut self, key: &Key, version: &Object) -> bool {
        let sent = std::mem::take(&mut self.node.sent);
        self.node.state_from(C, RequestId(8), key, version);
        self.sync();
        self.node.sent.extend(sent);
        let stored = self.node.objects.get(key).map(|stored| Object::decode(stored).expect("an object"));
        stored.is_some_and(|stored| stored.rank() == version.rank())
    }

    fn start_get(&mut self) {
        let request = get_request(self.key.clone());
        self.node.step(Input::Client { request_id: ClientRequestId(1), request });
        self.sync();
    }

    fn start_increment(&mut self) {
        self.node.put(2, ClientPut { key: self.key.clone(), ..commands(vec![INCREMENT]) });
        self.sync();
    }

    /// Removes and returns the requests that the node has sent to `peer` as a proposer.
    fn take_requests(&mut self, peer: NodeId) -> Vec<(RequestId, StrictRequest)> {
        let sent = self.node.sent.extract_if(.., |(to, ..)| *to == peer);
        let requests = sent.filter_map(|(_, id, message)| match message {
            PeerMessage::Strict(request) => Some((id, *request)),
            _ => None,
        });
        requests.collect()
    }

    fn take_request(&mut self, peer: NodeId) -> (RequestId, StrictRequest) {
        self.take_requests(peer).pop().expect("a request")
    }

    fn reply(&mut self, from: NodeId, id: RequestId, reply: StrictReply) {
        self.node.step(Input::Message { from, id, message: PeerMessage::StrictReply(Box::new(reply)) });
        self.sync();
    }

    /// Accepts the latest request to `peer`, which shows `version` if it is a read.
    fn accept(&mut self, peer: NodeId, version: Option<&Object>) {
        let (id, request) = self.take_request(peer);
        let version = version.map(|object| (object.rank().expect("a rank"), object.encode().into()));
        let header = header(ReplicaStatus::DoneSynced);
        self.reply(peer, id, StrictReply { header, promise: request.ballot, version });
    }

    fn assert_waiting(&self) {
        assert!(self.node.replies.is_empty(), "answered too early: {:?}", self.node.replies);
    }

    /// Returns the number with which the node has answered a get or an increment.
    fn take_number(&mut self) -> i64 {
        match self.node.take_response() {
            Response::Put(Ok(done)) => match done.replies.first() {
                Some(Ok(Reply::Number(number))) => *number,
                other => panic!("not a number: {other:?}"),
            },
            Response::Get(Ok(found)) => {
                let value = found.object.contents().next().map(gramme_object::Content::value);
                let Some(Value::String(content)) = value else { panic!("not a string: {value:?}") };
                String::from_utf8_lossy(content.as_body()).parse().expect("a number")
            }
            other => panic!("the operation failed: {other:?}"),
        }
    }

    /// Runs an increment that only this node stores, until it times out.
    fn abandon_increment(&mut self) -> Response {
        self.start_increment();
        self.accept(B, None);
        self.advance(SECOND + 1_000);
        self.node.sent.clear();
        self.node.take_response()
    }
}

/// A proposer may have sent a write that its disk has lost. With the same ballot, the next version would outrank
/// that write without building on it.
#[test]
fn ballot_is_not_reused_after_restart() {
    let mut owner = Owner::new();
    owner.start_increment();
    let before = owner.take_request(B).1.ballot;
    owner.node = start_with_layout((*owner.node.replica.layout()).clone(), owner.node.disk.clone());
    owner.node.verify_startup();
    owner.node.connect();
    owner.start_increment();
    assert!(owner.take_request(B).1.ballot > before);
}

/// B promises, loses its disk, and recovers from the proposer, whose own replica has not handled the request yet.
/// Unless B learns the ballot again, it accepts the write of an older proposer.
#[test]
fn proposer_promises_before_it_sends() {
    let mut owner = Owner::new();
    owner.node.blocked_keys.push(owner.key.clone());
    owner.start_increment();
    let proposed = owner.take_request(B).1.ballot;
    let seen_set_partitions = vec![owner.node.partition()];
    let shard_range = PartitionId { prefix: 0, depth: 0 };
    let message = PeerMessage::Roots(Roots { digest: 0, seen_set_partitions, shard_range });
    owner.node.step(Input::Message { from: B, id: RequestId(9), message });
    owner.sync();
    let reported = owner.node.sent.iter().find_map(|(.., message)| match message {
        PeerMessage::RootsReply(reply) => Some(reply.seen.first()?.ballots.promise),
        _ => None,
    });
    assert_eq!(reported, Some(proposed));
}

#[test]
fn write_below_promise_is_rejected() {
    let mut owner = Owner::with_promise();
    let reply = owner.vote(3, Some(&counter(3, 1)));
    assert_eq!((reply.header.status, reply.promise), (ReplicaStatus::Rejected, ballot(5)));
    assert!(owner.node.objects.is_empty());
}

#[test]
fn promise_is_synced_before_reply() {
    let mut owner = Owner::new();
    owner.request(5, None);
    owner.node.write_all();
    assert!(owner.take_vote().is_none(), "a power failure could still undo the promise");
    owner.sync();
    assert_eq!(owner.take_vote().map(|reply| reply.header.status), Some(ReplicaStatus::DoneSynced));
}

/// A stale proposer receives a version of a higher ballot by repair. If it built on that version, it would hide it
/// behind a lower rank, which a delayed write of a ballot in between would replace.
#[test]
fn repaired_version_raises_promise() {
    let mut owner = Owner::new();
    owner.start_get();
    assert!(owner.repair(&owner.key.clone(), &counter(5, 100)));
    owner.accept(B, None);
    assert!(owner.take_requests(B).iter().all(|(_, request)| request.write.is_none()));
    assert_eq!(owner.vote(3, Some(&counter(3, 10))).header.status, ReplicaStatus::Rejected);
}

#[test]
fn anti_entropy_withholds_version_that_peer_has_replaced() {
    let mut owner = Owner::new();
    let version = counter(5, 100);
    assert!(owner.repair(&owner.key.clone(), &version));
    let dot = version.rank().expect("a strict version").dot();
    let reply = crate::bulk_copy::compare_with(&mut owner.node, &owner.key, dot);
    assert_eq!((reply.objects.len(), reply.missing_keys), (0, vec![owner.key]));
}

#[test]
fn proposer_builds_on_version_that_arrived_during_read() {
    let mut owner = Owner::with_promise();
    owner.start_increment();
    assert!(owner.repair(&owner.key.clone(), &counter(2, 10)));
    owner.accept(B, None);
    owner.accept(B, None);
    assert_eq!(owner.take_number(), 11);
}

/// The proposer meets this overload only after its read, so another attempt would repeat the read without a pause.
#[test]
fn script_that_meets_overload_is_not_started_again() {
    let mut owner = Owner::new();
    owner.node.put(1, ClientPut { key: owner.key.clone(), ..crate::scripts::script() });
    owner.sync();
    owner.accept(B, None);
    let ScriptJob { put, key, .. } = owner.node.script_jobs.pop().expect("a job");
    let outcome = Err(PutError::Overloaded);
    owner.node.step(Input::ScriptsFinished(Box::new(ScriptResult { put, key, outcome })));
    owner.sync();
    owner.node.assert_overloaded();
}

/// B and C have chosen a version that the proposer has missed.
#[test]
fn write_reads_unless_local_version_has_current_ballot() {
    let mut owner = Owner::new();
    owner.vote(2, Some(&counter(2, 1)));
    owner.vote(5, None);
    owner.start_increment();
    owner.accept(B, Some(&counter(3, 10)));
    owner.assert_waiting();
    owner.accept(B, None);
    assert_eq!(owner.take_number(), 11);
    // The next write takes one round trip.
    owner.start_increment();
    owner.accept(B, None);
    assert_eq!(owner.take_number(), 12);
    // So does a write after reads of other keys have made the cache pack the row.
    for number in 0..50_u64 {
        let key = Key::new("default", "b", number.to_string()).expect("valid parts");
        let partition = owner.node.partition_of(&key);
        let header = RequestHeader { partition, ..owner.node.header() };
        let message = PeerMessage::Read(Read { header, key, omit_above_bytes: 0, extras: None });
        owner.node.step(Input::Message { from: B, id: RequestId(number), message });
    }
    owner.node.sent.clear();
    owner.start_increment();
    owner.accept(B, None);
    assert_eq!(owner.take_number(), 13);
}

/// Only the proposer has stored a write, so a later read of B and C would miss it.
#[test]
fn read_rewrites_version_of_minority() {
    let mut owner = Owner::new();
    owner.abandon_increment();
    owner.start_get();
    owner.accept(B, None);
    owner.assert_waiting();
    owner.accept(B, None);
    assert_eq!(owner.take_number(), 1);
}

/// Repair has copied a version to a majority, but C may have one of round 3 that would replace it.
#[test]
fn read_rewrites_version_of_older_ballot() {
    let mut owner = Owner::with_promise();
    let version = counter(2, 10);
    assert!(owner.repair(&owner.key.clone(), &version));
    owner.start_get();
    owner.accept(B, Some(&version));
    owner.assert_waiting();
    owner.accept(B, None);
    assert_eq!(owner.take_number(), 10);
}

#[test]
fn rejected_write_takes_effect_once() {
    let mut owner = Owner::new();
    owner.start_increment();
    owner.accept(B, None);
    let (id, _) = owner.take_request(B);
    owner.reply(
        B,
        id,
        StrictReply { header: header(ReplicaStatus::Rejected), promise: ballot(5), version: None },
    );
    owner.advance(SECOND / 100);
    owner.accept(B, None);
    owner.accept(B, None);
    assert_eq!(owner.take_number(), 1);
}

#[test]
fn failure_after_write_has_unknown_outcome() {
    let response = Owner::new().abandon_increment();
    assert!(matches!(response, Response::Put(Err(PutError::Unavailable(_)))), "{response:?}");
}

#[test]
fn writes_that_wait_for_newer_layout_are_bounded_in_bytes() {
    let Owner { mut node, key, .. } = Owner::new();
    let mut header = node.header();
    header.epoch.version += 1;
    let request = StrictRequest { header, key, ballot: ballot(1), write: Some(vec![0; 1 << 20].into()) };
    for id in 0..100 {
        let message = PeerMessage::Strict(Box::new(request.clone()));
        node.step(Input::Message { from: B, id: RequestId(id), message });
    }
    assert_eq!(node.replica.stats().requests_deferred, 64);
}

#[test]
fn reply_beyond_request_memory_does_not_count() {
    let mut owner = Owner::with_promise();
    owner.start_get();
    let (id, StrictRequest { ballot: promise, .. }) = owner.take_request(B);
    let rank = Rank { ballot: ballot(2), counter: 1 };
    let version = Some((rank, vec![0_u8; LIMITS.in_flight_bytes as usize + 1].into()));
    owner.reply(B, id, StrictReply { header: header(ReplicaStatus::DoneSynced), promise, version });
    owner.assert_waiting();
    owner.accept(C, Some(&counter(2, 10)));
    owner.accept(C, None);
    assert_eq!(owner.take_number(), 10);
}

/// A client whose `ETag` also covered another client's write could overwrite that write without having seen it.
#[test]
fn waiting_writes_share_token_only_if_they_allow_it() {
    for (may_share_token, expected) in [(false, 3), (true, 2)] {
        let mut owner = Owner::new();
        let options = PutOptions { may_share_token, ..options() };
        for request in 1..=3 {
            owner
                .node
                .put(request, ClientPut { key: owner.key.clone(), options, ..commands(vec![INCREMENT]) });
        }
        owner.sync();
        // Each batch needs at most a read and a write.
        for _ in 0..4 {
            for (id, StrictRequest { ballot: promise, .. }) in owner.take_requests(B) {
                let header = header(ReplicaStatus::DoneSynced);
                owner.reply(B, id, StrictReply { header, promise, version: None });
            }
            owner.advance(1);
        }
        assert_eq!(owner.node.replies.len(), 3);
        let token = |(_, response): &(ClientRequestId, Response)| match response {
            Response::Put(Ok(done)) => done.token.expect("a token"),
            other => panic!("the increment failed: {other:?}"),
        };
        let tokens: BTreeSet<Rank> = owner.node.replies.iter().map(token).collect();
        assert_eq!(tokens.len(), expected);
    }
}

/// A version that has reached only old owners must not be shown, because the new owners may never get it.
#[test]
fn read_needs_both_owner_sets() {
    let mut owner = Owner::in_transfer();
    owner.start_increment();
    owner.accept(C, None);
    let stored = owner.take_request(C).1.write.expect("a write");
    owner.advance(SECOND + 1_000);
    owner.node.take_response();
    owner.start_get();
    owner.accept(B, Some(&stored.decode().expect("an object")));
    owner.assert_waiting();
    // C lacks the version, so it is written again.
    owner.accept(C, None);
    owner.assert_waiting();
    owner.accept(C, None);
    assert_eq!(owner.take_number(), 1);
}

#[test]
fn write_needs_both_owner_sets() {
    let mut owner = Owner::in_transfer();
    owner.start_increment();
    for peer in [B, C, B] {
        owner.accept(peer, None);
    }
    owner.assert_waiting();
    owner.accept(C, None);
    assert_eq!(owner.take_number(), 1);
}

/// The node may have promised round 5 before it lost its disk.
#[test]
fn full_sync_adopts_promise() {
    let (mut owner, requests) = Owner::recovering();
    owner.finish_full_syncs(requests, PartitionBallots { promise: ballot(5), floor: Ballot::default() });
    assert_eq!(owner.node.replica.stats().partitions_recovering, 0);
    assert_eq!(owner.vote(3, Some(&counter(3, 1))).header.status, ReplicaStatus::Rejected);
}

#[test]
fn recovering_owner_does_not_count() {
    let mut owner = Owner::with_promise();
    owner.start_get();
    let (id, StrictRequest { ballot: promise, .. }) = owner.take_request(B);
    owner.reply(B, id, StrictReply { header: header(ReplicaStatus::Recovering), promise, version: None });
    owner.assert_waiting();
    owner.accept(C, Some(&counter(2, 10)));
    owner.accept(C, None);
    assert_eq!(owner.take_number(), 10);
}

/// A former owner hands a version that no owner has seen to an empty replica, after the key was deleted and
/// collected.
#[test]
fn full_sync_adopts_floor() {
    let (mut owner, requests) = Owner::recovering();
    owner.finish_full_syncs(requests, ballots(5, 5));
    assert!(!owner.repair(&owner.key.clone(), &counter(2, 10)), "a deleted key has returned");
    assert!(owner.repair(&owner.key.clone(), &counter(5, 1)));
}

/// Such a version arrives after the peers have compared their rows, but before the floor is adopted.
#[test]
fn full_sync_fails_if_version_below_floor_arrives() {
    let (mut owner, requests) = Owner::recovering();
    assert!(owner.repair(&owner.key.clone(), &counter(2, 10)));
    owner.finish_full_syncs(requests, ballots(5, 5));
    assert_eq!(owner.node.replica.stats().partitions_recovering, 1);
}

/// One reply can finish the syncs of all partitions, however many batches are waiting for the disk.
#[test]
fn full_sync_commits_one_batch_per_partition() {
    let (mut owner, requests) = Owner::recovering();
    owner.sync();
    let partitions: Vec<_> = owner.node.replica.layout().partitions().collect();
    let (from, id) = requests[0];
    let reply = report(&partitions, &seen_up_to(ballot(5).actor, 1), ballots(6, 5));
    owner.node.step(Input::Message { from, id, message: PeerMessage::RootsReply(reply) });
    assert_eq!(owner.node.pending.len(), partitions.len());
}

/// The node has missed a key, and hears from each other owner only while that one is empty after a data loss. A
/// floor based on those reports would reject the key.
#[test]
fn floor_rises_only_on_reports_of_eligible_owners() {
    for is_recovering in [true, false] {
        // The tombstone makes the node ask for reports.
        let mut owner = Owner::with_tombstone();
        let theirs = PartitionBallots { promise: ballot(5), floor: Ballot::default() };
        owner.node.drive(60 * SECOND, |node, _, message| {
            let PeerMessage::Roots(roots) = message else { return None };
            let ineligible = if is_recovering { vec![node.partition()] } else { Vec::new() };
            let reply = report(&roots.seen_set_partitions, &SeenSet::new(), theirs);
            Some(PeerMessage::RootsReply(RootsReply { ineligible, ..reply }))
        });
        assert_eq!(owner.repair(&owner.other_key.clone(), &counter(2, 10)), is_recovering);
    }
}

/// Returns `true` if a tombstone of round 5 is collected. B's report allows it, and the arguments are C's report.
fn is_collected(has_seen: bool, of_c: PartitionBallots) -> bool {
    let mut owner = Owner::with_tombstone();
    owner.node.drive(60 * SECOND, |_, to, message| {
        let PeerMessage::Roots(roots) = message else { return None };
        let dots = if to == B || has_seen { seen_up_to(ballot(5).actor, 1) } else { SeenSet::new() };
        let theirs = if to == B { ballots(5, 5) } else { of_c };
        Some(PeerMessage::RootsReply(report(&roots.seen_set_partitions, &dots, theirs)))
    });
    !owner.node.objects.contains_key(&owner.key)
}

#[test]
fn tombstone_stays_until_every_owner_has_seen_it() {
    assert!(!is_collected(false, ballots(5, 5)));
    assert!(is_collected(true, ballots(5, 5)));
}

/// Repair has spread a tombstone that was never chosen, while a write of round 7 is in flight. Without the row, a
/// read would report the key as absent without a rewrite, and the write would then bring the old value back.
#[test]
fn tombstone_stays_if_an_owner_has_promised_higher_ballot() {
    assert!(!is_collected(true, ballots(7, 5)));
}

/// C would drop its tombstone on the word of this node before it has a floor, and then accept a repair from a lost
/// disk.
#[test]
fn tombstone_stays_until_every_floor_has_reached_it() {
    assert!(!is_collected(true, ballots(5, 1)));
}

const EXPIRED_KEYS: u64 = 300;

/// With a fixed number of concurrent rewrites, enough clients create garbage faster than it is collected.
#[test]
fn write_starts_two_waiting_rewrites() {
    let mut owner = Owner::new();
    owner.store_expiring_keys(EXPIRED_KEYS);
    owner.wait(25 * SECOND);
    owner.node.sent.clear();
    let rewrites = owner.node.replica.requests_in_flight();
    assert!(rewrites > 0);
    owner.start_increment();
    owner.accept(B, None);
    assert_eq!(owner.node.replica.requests_in_flight(), rewrites + 1 + 2);
}

#[test]
fn failed_rewrites_are_repeated() {
    let mut owner = Owner::new();
    owner.store_expiring_keys(10);
    owner.wait(28 * SECOND);
    assert_eq!(owner.node.replica.stats().strict_rewrites, 0);
    for _ in 0..15 {
        owner.wait(SECOND);
        owner.accept_all();
    }
    let stats = owner.node.replica.stats();
    assert!(stats.strict_rewrites >= 10 && stats.gc_keys_pending == 10, "{stats:?}");
}

#[test]
fn expired_keys_are_reported_without_repeated_scans() {
    let mut owner = Owner::new();
    // The node then leaves all rewrites to its peers.
    owner.node.step(Input::Stop);
    owner.store_expiring_keys(EXPIRED_KEYS);
    owner.wait(30 * SECOND);
    let scanned = owner.node.replica.stats().scrub_rows;
    owner.wait(60 * SECOND);
    let stats = owner.node.replica.stats();
    assert_eq!(stats.gc_keys_pending, EXPIRED_KEYS);
    assert!(stats.gc_lag_us >= 60 * SECOND, "{}", stats.gc_lag_us);
    // The periodic scrub also reads each row.
    assert!(stats.scrub_rows - scanned <= 2 * EXPIRED_KEYS, "{scanned} rows, then {}", stats.scrub_rows);
}

/// Starts a read, and then an increment whose write is still in flight when the read has its replies. Returns the
/// request of that write.
fn read_during_write(owner: &mut Owner) -> (RequestId, StrictRequest) {
    owner.start_increment();
    owner.accept(B, None);
    let first = owner.take_request(C).1.write.expect("a write").decode().expect("an object");
    owner.accept(B, None);
    assert_eq!(owner.take_number(), 1);
    let options = GetOptions { timeout_ms: 5_000, ..GetOptions::default() };
    let request = ClientRequest::Get(ClientGet::new(owner.key.clone(), options));
    owner.node.step(Input::Client { request_id: ClientRequestId(1), request });
    owner.sync();
    owner.start_increment();
    let [(read, StrictRequest { ballot: promise, .. }), write] =
        <[_; 2]>::try_from(owner.take_requests(B)).expect("a read and a write");
    let version = Some((first.rank().expect("a rank"), first.encode().into()));
    owner.reply(B, read, StrictReply { header: header(ReplicaStatus::DoneSynced), promise, version });
    owner.assert_waiting();
    write
}

#[test]
fn read_waits_for_write_in_flight() {
    let mut owner = Owner::new();
    let (id, StrictRequest { ballot: promise, .. }) = read_during_write(&mut owner);
    assert!(owner.take_requests(B).is_empty(), "the read has written");
    owner.reply(B, id, StrictReply { header: header(ReplicaStatus::DoneSynced), promise, version: None });
    assert!(matches!(owner.node.replies.remove(0).1, Response::Put(Ok(_))));
    assert_eq!(owner.take_number(), 2);
}

#[test]
fn read_rewrites_after_awaited_write_fails() {
    let mut owner = Owner::new();
    read_during_write(&mut owner);
    owner.advance(SECOND + 1_000);
    assert!(matches!(owner.node.take_response(), Response::Put(Err(PutError::Unavailable(_)))));
    owner.advance(1);
    owner.accept(B, None);
    owner.assert_waiting();
    owner.accept(B, None);
    assert_eq!(owner.take_number(), 2);
}

/// A cluster that is restored from a backup knows none of the old cluster's ballots.
#[test]
fn later_cluster_has_higher_round() {
    let first_round = |micros| {
        let mut owner = Owner::new();
        owner.wait(micros);
        owner.start_increment();
        owner.take_request(B).1.ballot.round
    };
    assert!(first_round(SECOND) > first_round(0));
}

impl Owner {
    /// Rejects the latest request to B because of a higher ballot.
    fn reject(&mut self, round: u64) {
        let (id, _) = self.take_request(B);
        let header = header(ReplicaStatus::Rejected);
        self.reply(B, id, StrictReply { header, promise: ballot(round), version: None });
    }

    fn take_error(&mut self) -> PutError {
        match self.node.take_response() {
            Response::Put(Err(error)) => error,
            other => panic!("the put did not fail: {other:?}"),
        }
    }
}

#[test]
fn error_after_conflict_names_other_proposer() {
    let mut owner = Owner::new();
    owner.start_increment();
    owner.reject(5);
    owner.advance(SECOND + 1_000);
    let error = owner.take_error();
    assert!(error.to_string().contains("another node"), "{error}");
    assert_eq!(error.retry_class(), RetryClass::Retryable);

    // The other proposer's write hides whether this one took effect.
    let mut owner = Owner::new();
    owner.start_increment();
    owner.accept(B, None);
    owner.reject(5);
    owner.advance(SECOND / 100);
    owner.accept(B, Some(&counter(5, 10)));
    let error = owner.take_error();
    assert!(error.to_string().contains("another node"), "{error}");
    assert_eq!(error.retry_class(), RetryClass::Indeterminate);
}

#[test]
fn error_at_deadline_names_running_script() {
    let mut owner = Owner::new();
    owner.node.put(2, ClientPut { key: owner.key.clone(), ..crate::scripts::script() });
    owner.sync();
    owner.accept(B, None);
    owner.advance(SECOND + 1_000);
    assert_eq!(owner.take_error(), PutError::Interrupted(Interruption::Scripts));
}
